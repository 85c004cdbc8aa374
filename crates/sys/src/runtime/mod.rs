//! Time, tasks, random numbers and blocking work.
//!
//! All of this goes through one trait, [`RuntimeEnv`], which a simulator implements with a virtual
//! clock.

mod env;
mod notify;
mod tasks;
#[cfg(test)]
mod tests;
mod workers;

pub use env::{
    BlockingJob, EnvGuard, LocalFuture, RuntimeEnv, block_on, enter_env, now, random_jitter,
    random_u64, real_env, wall_time,
};
pub use notify::Notify;
pub use tasks::{
    JoinHandle, NoResult, TimedOut, Timeout, run_blocking, run_in_thread, sleep, sleep_between,
    sleep_until, spawn, timeout, timeout_at,
};
pub use workers::start_workers;
