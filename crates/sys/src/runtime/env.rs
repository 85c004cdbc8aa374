//! The environment of a thread's tasks: time, timers, an executor, random numbers and blocking
//! work.
//!
//! The daemon enters [`real_env`]. A simulator enters its own [`RuntimeEnv`] with a virtual clock
//! and runs the same code.

use super::workers;
use crate::clock::{self, Instant};
use crate::reactor;
use smol::LocalExecutor;
use std::cell::RefCell;
use std::hash::{BuildHasher, RandomState};
use std::marker::PhantomData;
use std::pin::Pin;
use std::rc::Rc;
use std::time::Duration;

/// A boxed future that stays on its thread.
pub type LocalFuture<T> = Pin<Box<dyn Future<Output = T>>>;

/// Work that may block, for another thread.
pub type BlockingJob = Box<dyn FnOnce() + Send>;

/// What tasks need from their surroundings. Everything stays on one thread, so nothing is `Send`.
pub trait RuntimeEnv {
    /// Returns the current time. It never goes back.
    fn now(&self) -> Instant;
    /// Completes between `deadline` and `latest`: as soon as this thread is awake anyway, or at
    /// `latest`. Completes at once if `latest` has passed.
    fn sleep_between(&self, deadline: Instant, latest: Instant) -> LocalFuture<()>;
    /// Starts a task on this thread. Dropping the executor drops the task unfinished.
    fn spawn(&self, task: LocalFuture<()>);
    /// Returns 64 random bits. They are good enough for jitter, but not for secrets.
    fn random_u64(&self) -> u64;
    /// Returns the time since 1970. It may be wrong by any amount.
    fn wall_time(&self) -> Duration {
        clock::wall_time()
    }
    /// Runs `job` where it may wait for the disk, and completes when it has ended. The job runs even
    /// if the future is dropped.
    fn run_blocking(&self, job: BlockingJob) -> LocalFuture<()>;
}

thread_local! {
    static CURRENT_ENV: RefCell<Option<Rc<dyn RuntimeEnv>>> = const { RefCell::new(None) };
}

/// Makes `env` this thread's environment. Dropping the guard restores the previous one.
pub fn enter_env(env: Rc<dyn RuntimeEnv>) -> EnvGuard {
    EnvGuard {
        previous: CURRENT_ENV.with(|current| current.replace(Some(env))),
        not_send: PhantomData,
    }
}

/// Restores the previous environment when it is dropped. Drop guards in reverse order.
#[must_use = "dropping the guard leaves the environment"]
pub struct EnvGuard {
    previous: Option<Rc<dyn RuntimeEnv>>,
    not_send: PhantomData<Rc<()>>,
}

impl Drop for EnvGuard {
    fn drop(&mut self) {
        let left = CURRENT_ENV.with(|current| current.replace(self.previous.take()));
        drop(left); // this may drop tasks that use the environment, so it comes last
    }
}

/// Returns this thread's environment.
///
/// # Panics
/// If the thread hasn't entered one.
pub(super) fn current_env() -> Rc<dyn RuntimeEnv> {
    CURRENT_ENV
        .with(|current| current.borrow().clone())
        .expect("this thread must call runtime::enter_env first")
}

/// Returns the time of this thread's environment, or CLOCK_BOOTTIME without an environment.
pub fn now() -> Instant {
    CURRENT_ENV.with(|current| match &*current.borrow() {
        Some(env) => env.now(),
        None => clock::now(),
    })
}

/// Returns the time since 1970 in this thread's environment.
pub fn wall_time() -> Duration {
    current_env().wall_time()
}

/// Returns 64 random bits from this thread's environment.
pub fn random_u64() -> u64 {
    current_env().random_u64()
}

/// Returns a random duration up to `max`, so that nodes don't act at the same instant.
pub fn random_jitter(max: Duration) -> Duration {
    let random_u32 = (random_u64() >> 32) as u32;
    let fraction = f64::from(random_u32) / f64::from(u32::MAX);
    max.mul_f64(fraction)
}

/// Returns the environment of the daemon: CLOCK_BOOTTIME, this thread's reactor, `executor`, and
/// the disk thread.
pub fn real_env(executor: Rc<LocalExecutor<'static>>) -> Rc<dyn RuntimeEnv> {
    // RandomState serves as a source of a random seed: its keys come from the kernel, and differ
    // for each instance.
    fastrand::seed(RandomState::new().hash_one(0));
    Rc::new(RealEnv { executor })
}

/// Runs `future` and the tasks that it spawns in a new [`real_env`], until `future` completes.
///
/// # Errors
/// As for [`reactor::block_on`].
pub fn block_on<T>(future: impl Future<Output = T>) -> std::io::Result<T> {
    let executor = Rc::new(LocalExecutor::new());
    let _entered = enter_env(real_env(executor.clone()));
    reactor::block_on(executor.run(future))
}

struct RealEnv {
    executor: Rc<LocalExecutor<'static>>,
}

impl RuntimeEnv for RealEnv {
    fn now(&self) -> Instant {
        clock::now()
    }

    fn sleep_between(&self, deadline: Instant, latest: Instant) -> LocalFuture<()> {
        Box::pin(reactor::sleep_between(deadline, latest))
    }

    fn spawn(&self, task: LocalFuture<()>) {
        self.executor.spawn(task).detach();
    }

    fn random_u64(&self) -> u64 {
        fastrand::u64(..)
    }

    fn run_blocking(&self, job: BlockingJob) -> LocalFuture<()> {
        workers::DISK.submit(job)
    }
}
