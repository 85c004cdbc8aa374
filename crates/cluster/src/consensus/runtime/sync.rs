//! Channels and a mutex for the tasks of one thread.
//!
//! They implement the traits that openraft expects of its runtime. They read no clock, so a
//! simulation always repeats exactly.

use event_listener::Event;
use futures_channel::oneshot;
use openraft::async_runtime as rt;
use rt::watch::RecvError;
use rt::{SendError, TryRecvError};
use smol::channel::{self, Receiver, Sender};
use smol::lock::{Semaphore, SemaphoreGuard};
use std::cell::{Cell, Ref, RefCell, RefMut};
use std::ops::{Deref, DerefMut, RangeInclusive};
use std::rc::{Rc, Weak};

/// A mutex that a task may keep locked across an await.
///
/// `smol::lock::Mutex` would do, but it reads the clock.
pub struct AsyncMutex<T> {
    value: RefCell<T>,
    permit: Semaphore,
}

impl<T: 'static> rt::Mutex<T> for AsyncMutex<T> {
    type Guard<'a> = AsyncMutexGuard<'a, T>;

    fn new(value: T) -> Self {
        Self { value: RefCell::new(value), permit: Semaphore::new(1) }
    }

    async fn lock(&self) -> AsyncMutexGuard<'_, T> {
        let permit = self.permit.acquire().await;
        AsyncMutexGuard { value: self.value.borrow_mut(), _permit: permit }
    }
}

/// Access to a locked value. Dropping it unlocks the mutex.
pub struct AsyncMutexGuard<'a, T> {
    // declared first, so that the borrow ends before the next task gets the permit
    value: RefMut<'a, T>,
    _permit: SemaphoreGuard<'a>,
}

impl<T> Deref for AsyncMutexGuard<'_, T> {
    type Target = T;
    fn deref(&self) -> &T {
        &self.value
    }
}

impl<T> DerefMut for AsyncMutexGuard<'_, T> {
    fn deref_mut(&mut self) -> &mut T {
        &mut self.value
    }
}

/// A channel for one value.
pub struct OneshotChannel;

impl rt::Oneshot for OneshotChannel {
    type Sender<T> = OneshotSender<T>;
    type Receiver<T> = oneshot::Receiver<T>;
    type ReceiverError = oneshot::Canceled;

    fn channel<T>() -> (OneshotSender<T>, oneshot::Receiver<T>) {
        let (sender, receiver) = oneshot::channel();
        (OneshotSender(sender), receiver)
    }
}

pub struct OneshotSender<T>(oneshot::Sender<T>);

impl<T> rt::OneshotSender<T> for OneshotSender<T> {
    fn send(self, value: T) -> Result<(), T> {
        self.0.send(value)
    }
}

/// A bounded queue with several senders and one receiver.
///
/// smol's own weak senders can't be upgraded after the receiver is gone, which openraft expects.
///
/// Messages are boxed, because smol allocates all slots at once. openraft asks for about 3,000 slots,
/// which would otherwise take 360 KiB on an idle node.
pub struct MpscChannel;

impl rt::Mpsc for MpscChannel {
    type Sender<T> = Rc<Sender<Box<T>>>;
    type Receiver<T> = MpscReceiver<T>;
    type WeakSender<T> = Weak<Sender<Box<T>>>;

    fn channel<T>(buffer: usize) -> (Rc<Sender<Box<T>>>, MpscReceiver<T>) {
        let (sender, receiver) = channel::bounded(buffer.max(1));
        (sender.into(), MpscReceiver(receiver))
    }

    /// Limits the size of a queue, because smol allocates the whole buffer at once.
    fn buffer_size_range() -> RangeInclusive<usize> {
        1..=1 << 16
    }
}

impl<T> rt::MpscSender<MpscChannel, T> for Rc<Sender<Box<T>>> {
    async fn send(&self, message: T) -> Result<(), SendError<T>> {
        Sender::send(self, Box::new(message)).await.map_err(|error| SendError(*error.0))
    }

    fn downgrade(&self) -> Weak<Sender<Box<T>>> {
        Rc::downgrade(self)
    }
}

impl<T> rt::MpscWeakSender<MpscChannel, T> for Weak<Sender<Box<T>>> {
    fn upgrade(&self) -> Option<Rc<Sender<Box<T>>>> {
        // This is no recursion: `Weak`'s own `upgrade` takes precedence over the trait's method.
        self.upgrade()
    }
}

/// Receives messages in the order in which they were sent.
pub struct MpscReceiver<T>(Receiver<Box<T>>);

impl<T> rt::MpscReceiver<T> for MpscReceiver<T> {
    async fn recv(&mut self) -> Option<T> {
        self.0.recv().await.ok().map(|message| *message)
    }

    fn try_recv(&mut self) -> Result<T, TryRecvError> {
        self.0.try_recv().map(|message| *message).map_err(|error| match error {
            channel::TryRecvError::Empty => TryRecvError::Empty,
            channel::TryRecvError::Closed => TryRecvError::Disconnected,
        })
    }
}

impl<T> Drop for MpscReceiver<T> {
    /// Drops the queued messages even if a sender still exists, because a message may contain the
    /// sender of a reply, and the task that waits for this reply must see that none will come.
    fn drop(&mut self) {
        self.0.close();
        while self.0.try_recv().is_ok() {}
    }
}

/// A value with several observers, which see only its newest version.
pub struct WatchChannel;

impl rt::Watch for WatchChannel {
    type Sender<T> = WatchSender<T>;
    type Receiver<T> = WatchReceiver<T>;
    /// Must not be held across an await or a send.
    type Ref<'a, T: 'a> = Ref<'a, T>;

    fn channel<T>(init: T) -> (WatchSender<T>, WatchReceiver<T>) {
        let shared = Rc::new(WatchState {
            value: RefCell::new(init),
            version: Cell::new(0),
            senders: Cell::new(1),
            receivers: Cell::new(1),
            changed: Event::new(),
        });
        (WatchSender(shared.clone()), WatchReceiver { shared, seen_version: 0 })
    }
}

struct WatchState<T> {
    value: RefCell<T>,
    version: Cell<u64>,
    senders: Cell<usize>,
    receivers: Cell<usize>,
    /// Fires when the value changes and when the last sender is dropped.
    changed: Event,
}

impl<T> WatchState<T> {
    fn notify_receivers(&self) {
        self.version.set(self.version.get() + 1);
        self.changed.notify(usize::MAX);
    }
}

pub struct WatchSender<T>(Rc<WatchState<T>>);

impl<T> Clone for WatchSender<T> {
    fn clone(&self) -> Self {
        self.0.senders.set(self.0.senders.get() + 1);
        Self(self.0.clone())
    }
}

impl<T> Drop for WatchSender<T> {
    fn drop(&mut self) {
        self.0.senders.set(self.0.senders.get() - 1);
        if self.0.senders.get() == 0 {
            self.0.changed.notify(usize::MAX);
        }
    }
}

impl<T> rt::WatchSender<WatchChannel, T> for WatchSender<T> {
    /// Replaces the value. Without a receiver this fails and the old value stays.
    fn send(&self, value: T) -> Result<(), rt::watch::SendError<T>> {
        if self.0.receivers.get() == 0 {
            return Err(rt::watch::SendError(value));
        }
        let old = self.0.value.replace(value);
        self.0.notify_receivers();
        drop(old);
        Ok(())
    }

    fn send_if_modified<F>(&self, modify: F) -> bool
    where
        F: FnOnce(&mut T) -> bool,
    {
        let modified = modify(&mut self.0.value.borrow_mut());
        if modified {
            self.0.notify_receivers();
        }
        modified
    }

    fn borrow_watched(&self) -> Ref<'_, T> {
        self.0.value.borrow()
    }

    /// Returns a receiver that has already seen the current value.
    fn subscribe(&self) -> WatchReceiver<T> {
        WatchReceiver::new(&self.0, self.0.version.get())
    }
}

pub struct WatchReceiver<T> {
    shared: Rc<WatchState<T>>,
    seen_version: u64,
}

impl<T> WatchReceiver<T> {
    fn new(shared: &Rc<WatchState<T>>, seen_version: u64) -> Self {
        shared.receivers.set(shared.receivers.get() + 1);
        Self { shared: shared.clone(), seen_version }
    }
}

impl<T> Clone for WatchReceiver<T> {
    fn clone(&self) -> Self {
        Self::new(&self.shared, self.seen_version)
    }
}

impl<T> Drop for WatchReceiver<T> {
    fn drop(&mut self) {
        self.shared.receivers.set(self.shared.receivers.get() - 1);
    }
}

impl<T> rt::WatchReceiver<WatchChannel, T> for WatchReceiver<T> {
    /// Waits for a value that this receiver hasn't seen.
    ///
    /// Fails when the last sender is gone, but reports its last value first.
    async fn changed(&mut self) -> Result<(), RecvError> {
        while self.seen_version == self.shared.version.get() {
            if self.shared.senders.get() == 0 {
                return Err(RecvError(()));
            }
            self.shared.changed.listen().await;
        }
        self.seen_version = self.shared.version.get();
        Ok(())
    }

    fn borrow_watched(&self) -> Ref<'_, T> {
        self.shared.value.borrow()
    }

    fn borrow_and_update(&mut self) -> Ref<'_, T> {
        self.seen_version = self.shared.version.get();
        self.shared.value.borrow()
    }
}
