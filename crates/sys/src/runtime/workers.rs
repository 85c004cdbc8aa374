//! Two threads that do what may block, so that no thread with a reactor has to.
//!
//! Both start with the daemon. Handing them a job takes neither a new thread nor a file.

use super::{BlockingJob, LocalFuture};
use crate::reactor;
use futures_channel::oneshot;
use std::collections::VecDeque;
use std::io;
use std::sync::{Condvar, Mutex, PoisonError};
use std::thread::Builder;

/// Works on the state directory, one job after the other.
pub(super) static DISK: Worker = Worker::new("disk", |job| job());

/// Starts a thread for each job, so that a job that hangs delays no other. If no thread can be
/// started, the job is dropped.
pub(super) static DISPATCHER: Worker =
    Worker::new("dispatcher", |job| drop(Builder::new().name("job".into()).spawn(job)));

/// Starts both threads. Otherwise each starts with its first job.
///
/// # Errors
/// A thread can't be started.
pub fn start_workers() -> io::Result<()> {
    DISK.start()?;
    DISPATCHER.start()
}

/// A thread with a queue of jobs.
///
/// The queue is no channel, because a channel spins while another sender is preempted in it. On a
/// machine with one processor, a real-time thread would spin forever.
pub(super) struct Worker {
    name: &'static str,
    run_job: fn(BlockingJob),
    is_started: Mutex<bool>,
    jobs: Mutex<VecDeque<BlockingJob>>,
    has_jobs: Condvar,
}

impl Worker {
    const fn new(name: &'static str, run_job: fn(BlockingJob)) -> Self {
        Self {
            name,
            run_job,
            is_started: Mutex::new(false),
            jobs: Mutex::new(VecDeque::new()),
            has_jobs: Condvar::new(),
        }
    }

    /// Queues a job. The future completes when the job has ended, or was dropped for lack of a
    /// thread.
    pub(super) fn submit(&'static self, job: BlockingJob) -> LocalFuture<()> {
        // Nothing is sent: dropping `running` completes `ended`.
        let (running, ended) = oneshot::channel::<()>();
        let job = Box::new(move || {
            job();
            drop(running);
        });

        if self.start().is_ok() {
            self.jobs.lock().unwrap_or_else(PoisonError::into_inner).push_back(job);
            self.has_jobs.notify_one();
        }
        Box::pin(async { _ = reactor::relay(ended).await })
    }

    fn start(&'static self) -> io::Result<()> {
        let mut is_started = self.is_started.lock().unwrap_or_else(PoisonError::into_inner);
        if *is_started {
            return Ok(());
        }

        Builder::new().name(self.name.into()).spawn(|| {
            loop {
                (self.run_job)(self.wait_for_job());
            }
        })?;
        *is_started = true;
        Ok(())
    }

    fn wait_for_job(&self) -> BlockingJob {
        let mut jobs = self.jobs.lock().unwrap_or_else(PoisonError::into_inner);
        loop {
            match jobs.pop_front() {
                Some(job) => return job,
                None => jobs = self.has_jobs.wait(jobs).unwrap_or_else(PoisonError::into_inner),
            }
        }
    }
}
