//! Starts tasks on the forwarder's thread, such as health checks and DNS lookups.

use smol::{LocalExecutor, Task};
use std::rc::{Rc, Weak};
use std::time::Duration;

/// A weak reference to the forwarder's executor.
///
/// Tasks own a copy, and with a strong reference they would keep the executor alive.
#[derive(Clone, Debug)]
pub struct TaskSpawner {
    executor: Weak<LocalExecutor<'static>>,
}

impl TaskSpawner {
    pub fn new(executor: &Rc<LocalExecutor<'static>>) -> Self {
        Self { executor: Rc::downgrade(executor) }
    }

    /// Starts a task, which is cancelled when the returned handle is dropped. Returns None if the
    /// forwarder is shutting down.
    pub fn spawn(&self, task: impl Future<Output = ()> + 'static) -> Option<Task<()>> {
        Some(self.executor.upgrade()?.spawn(task))
    }
}

/// Varies the interval of a periodic task by up to 10 %, so that tasks don't stay in step.
pub(crate) fn with_jitter(interval: Duration) -> Duration {
    interval.mul_f64(0.9 + 0.2 * fastrand::f64())
}
