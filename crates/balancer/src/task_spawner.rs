//! Starts tasks on the forwarder's thread, such as health checks and DNS lookups.

use kube_vip_common::random::SeededRandom;
use kube_vip_sys::clock;
use smol::{LocalExecutor, Task};
use std::cell::RefCell;
use std::rc::{Rc, Weak};

/// A weak reference to the forwarder's executor.
///
/// Tasks own a copy, and with a strong reference they would keep the executor alive.
#[derive(Clone, Debug)]
pub struct TaskSpawner {
    executor: Weak<LocalExecutor<'static>>,
    random: Rc<RefCell<SeededRandom>>,
}

impl TaskSpawner {
    pub fn new(executor: &Rc<LocalExecutor<'static>>) -> Self {
        let random = Rc::new(RefCell::new(SeededRandom::new(clock::now().as_nanos())));
        Self { executor: Rc::downgrade(executor), random }
    }

    /// Starts a task, which is cancelled when the returned handle is dropped. Returns None if the
    /// forwarder is shutting down.
    pub fn spawn(&self, task: impl Future<Output = ()> + 'static) -> Option<Task<()>> {
        Some(self.executor.upgrade()?.spawn(task))
    }

    /// Returns a random number from 0 to 1. It spreads the checks of several nodes over time.
    pub fn random_fraction(&self) -> f64 {
        self.random.borrow_mut().next_below(1 << 32) as f64 / (1u64 << 32) as f64
    }
}
