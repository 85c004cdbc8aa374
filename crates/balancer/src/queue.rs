//! A bounded queue for messages to the forwarder's thread. No thread ever waits for another.
//!
//! The channels of std and smol can make one thread spin until another, preempted in the middle of
//! an operation, continues. On a machine with one processor, a real-time thread would spin forever,
//! because the other thread never gets to run.

use std::sync::Mutex;
use std::sync::atomic::{
    AtomicBool, AtomicUsize,
    Ordering::{AcqRel, Acquire, Relaxed, Release},
};

/// A power of two, so that the counters can wrap around.
const QUEUE_CAPACITY: usize = 128;

/// A queue with several senders and one receiver.
#[derive(Debug)]
pub(crate) struct BoundedQueue<T> {
    slots: Box<[QueueSlot<T>]>,
    /// Number of messages pushed so far.
    pushed: AtomicUsize,
    /// Number of messages popped so far.
    popped: AtomicUsize,
}

/// A place for one message.
///
/// The lock is never contended: only one sender uses the slot while `full` is false, and only the
/// receiver while it is true.
#[derive(Debug)]
struct QueueSlot<T> {
    full: AtomicBool,
    message: Mutex<Option<T>>,
}

impl<T> BoundedQueue<T> {
    pub(crate) fn new() -> Self {
        let slot = |_| QueueSlot { full: AtomicBool::new(false), message: Mutex::new(None) };
        Self {
            slots: (0..QUEUE_CAPACITY).map(slot).collect(),
            pushed: AtomicUsize::new(0),
            popped: AtomicUsize::new(0),
        }
    }

    /// Adds a message, or returns it if the queue is full. The caller must wake the receiver
    /// afterwards.
    pub(crate) fn push(&self, message: T) -> Result<(), T> {
        let next = |pushed: usize| {
            // Negative if another sender has changed `pushed`. The update is then tried again.
            let waiting = pushed.wrapping_sub(self.popped.load(Acquire)) as isize;
            (waiting < QUEUE_CAPACITY as isize).then_some(pushed.wrapping_add(1))
        };
        let Ok(index) = self.pushed.fetch_update(AcqRel, Acquire, next) else {
            return Err(message);
        };
        let slot = &self.slots[index % QUEUE_CAPACITY];
        if let Ok(mut place) = slot.message.lock() {
            *place = Some(message);
        }
        slot.full.store(true, Release);
        Ok(())
    }

    /// Removes the oldest message.
    ///
    /// Also returns None while a sender is still writing that message. The sender wakes the
    /// receiver again afterwards.
    pub(crate) fn pop(&self) -> Option<T> {
        let index = self.popped.load(Relaxed);
        let slot = &self.slots[index % QUEUE_CAPACITY];
        if !slot.full.load(Acquire) {
            return None;
        }
        let message = slot.message.lock().ok().and_then(|mut place| place.take());
        slot.full.store(false, Release);
        self.popped.store(index.wrapping_add(1), Release);
        message
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::thread;

    #[test]
    fn the_queue_is_bounded_and_keeps_the_order() {
        let queue = BoundedQueue::new();
        for round in 0..3 {
            assert!((0..QUEUE_CAPACITY).all(|i| queue.push(round * QUEUE_CAPACITY + i).is_ok()));
            assert_eq!(queue.push(7), Err(7));
            assert!((0..QUEUE_CAPACITY).all(|i| queue.pop() == Some(round * QUEUE_CAPACITY + i)));
            assert_eq!(queue.pop(), None);
        }
    }

    #[test]
    fn messages_of_several_threads_arrive_once_and_in_each_senders_order() {
        let queue = BoundedQueue::new();
        let mut next = [0; 3];
        thread::scope(|scope| {
            for sender in 0..next.len() {
                let queue = &queue;
                scope.spawn(move || {
                    for i in 0..20_000 {
                        while queue.push((sender, i)).is_err() {
                            thread::yield_now();
                        }
                    }
                });
            }
            while next != [20_000; 3] {
                let Some((sender, i)) = queue.pop() else { continue };
                assert_eq!(i, next[sender]);
                next[sender] += 1;
            }
        });
        assert!(queue.pop().is_none());
    }
}
