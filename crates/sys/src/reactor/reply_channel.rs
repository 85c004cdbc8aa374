//! A channel for one reply from another thread.
//!
//! The other thread stores the reply and wakes this thread's reactor, which then wakes the waiting
//! task. The other thread must not wake the task itself: that uses a lock of this thread's
//! executor. If the other thread were preempted while it holds the lock, a real-time thread could
//! wait for it forever on a machine with one processor.

use super::{Reactor, current_reactor};
use crate::epoll::EpollWaker;
use std::cell::RefCell;
use std::io;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Waker};

/// The tasks of a thread that wait for replies.
#[derive(Debug)]
pub(super) struct ReplyWaiters {
    signal: Arc<ReplySignal>,
    wakers: RefCell<Vec<Waker>>,
}

/// The part that other threads use to announce a reply.
#[derive(Debug)]
struct ReplySignal {
    waker: Arc<EpollWaker>,
    has_reply: AtomicBool,
}

impl ReplyWaiters {
    pub(super) fn new(waker: Arc<EpollWaker>) -> Self {
        Self {
            signal: Arc::new(ReplySignal { waker, has_reply: AtomicBool::new(false) }),
            wakers: RefCell::default(),
        }
    }

    /// Wakes all waiting tasks if a reply has arrived. Each checks whether it is its own.
    pub(super) fn wake_all(&self) {
        if self.signal.has_reply.swap(false, SeqCst) {
            self.wakers.take().into_iter().for_each(Waker::wake);
        }
    }

    fn add_waiter(&self, cx: &Context<'_>) {
        let mut wakers = self.wakers.borrow_mut();
        if !wakers.iter().any(|waker| waker.will_wake(cx.waker())) {
            wakers.push(cx.waker().clone());
        }
    }
}

/// Sends the reply. If it is dropped without one, the receiver gets None.
#[derive(Debug)]
pub struct ReplySender<T> {
    /// Must be dropped before `_signal`: the receiver takes the value when it is the only owner.
    value: Arc<Mutex<Option<T>>>,
    _signal: SignalOnDrop,
}

#[derive(Debug)]
struct SignalOnDrop(Arc<ReplySignal>);

impl Drop for SignalOnDrop {
    fn drop(&mut self) {
        self.0.has_reply.store(true, SeqCst);
        self.0.waker.notify();
    }
}

/// Completes with the reply, or with None if the sender was dropped without one.
///
/// Must be awaited on the thread that called [`reply_channel`].
#[derive(Debug)]
#[must_use = "it does nothing unless awaited"]
pub struct ReplyReceiver<T> {
    value: Arc<Mutex<Option<T>>>,
    reactor: Rc<Reactor>,
}

/// Creates a channel for a reply to this thread.
///
/// # Errors
/// Returns an error if this thread's reactor can't be created.
pub fn reply_channel<T>() -> io::Result<(ReplySender<T>, ReplyReceiver<T>)> {
    let (reactor, value) = (current_reactor()?, Arc::new(Mutex::new(None)));
    let signal = SignalOnDrop(reactor.reply_waiters.signal.clone());
    Ok((ReplySender { value: value.clone(), _signal: signal }, ReplyReceiver { value, reactor }))
}

impl<T> ReplySender<T> {
    pub fn send(self, reply: T) {
        if let Ok(mut value) = self.value.lock() {
            *value = Some(reply);
        }
    }

    /// Returns true if the receiver still exists.
    pub fn is_awaited(&self) -> bool {
        Arc::strong_count(&self.value) > 1
    }
}

impl<T> Future for ReplyReceiver<T> {
    type Output = Option<T>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<T>> {
        if let Some(value) = Arc::get_mut(&mut self.value) {
            return Poll::Ready(value.get_mut().ok().and_then(Option::take));
        }
        // A reply that arrives from here on keeps this thread from going to sleep.
        self.reactor.reply_waiters.add_waiter(cx);
        Poll::Pending
    }
}
