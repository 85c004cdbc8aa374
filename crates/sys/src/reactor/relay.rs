//! Lets a task wait for something that another thread completes.
//!
//! The other thread must not wake the task itself, because the queue of an executor spins while a
//! thread is preempted in it. On a machine with one processor, a real-time thread would spin
//! forever. So the other thread only wakes this thread's reactor, which then wakes the task.

use super::current_reactor;
use crate::epoll::EpollWaker;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::task::{Context, Poll, Wake, Waker};

/// The waker that other threads get instead of a task's.
#[derive(Debug)]
pub(super) struct RelaySignal {
    pub reactor: Arc<EpollWaker>,
    /// The reactor has to wake all tasks in [`relay`]. Each checks whether it was meant.
    pub is_due: AtomicBool,
}

impl Wake for RelaySignal {
    fn wake(self: Arc<Self>) {
        self.is_due.store(true, SeqCst);
        self.reactor.notify();
    }
}

/// Waits for a future that another thread wakes, such as the receiver of a channel.
///
/// # Panics
/// If this thread has no reactor yet and can't create one.
pub async fn relay<T>(future: impl Future<Output = T>) -> T {
    let reactor = current_reactor().expect("epoll, eventfd and timerfd can be opened");
    let waker = Waker::from(reactor.relay_signal.clone());
    let mut future = pin!(future);

    loop {
        // Listen before the poll, so that no wake-up in between is lost.
        let woken = reactor.relayed.listen();
        if let Poll::Ready(value) = future.as_mut().poll(&mut Context::from_waker(&waker)) {
            return value;
        }
        woken.await;
    }
}
