//! A small pool of threads for work that may block, such as disk writes and name look-ups.
//!
//! A thread is started when all others are busy. Idle threads sleep and are never ended.

use std::collections::VecDeque;
use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};

/// Work that may block, for another thread.
pub type BlockingJob = Box<dyn FnOnce() + Send>;

/// Maximum number of threads. One isn't enough: a name look-up that hangs must not delay disk
/// writes.
const MAX_BLOCKING_THREADS: usize = 4;

struct BlockingPool {
    state: Mutex<BlockingPoolState>,
    job_ready: Condvar,
}

#[derive(Default)]
struct BlockingPoolState {
    queue: VecDeque<BlockingJob>,
    threads: usize,
    idle: usize,
}

static BLOCKING_POOL: BlockingPool = BlockingPool {
    state: Mutex::new(BlockingPoolState { queue: VecDeque::new(), threads: 0, idle: 0 }),
    job_ready: Condvar::new(),
};

/// Runs `job` on a thread of the pool.
///
/// If no thread can be started at all, the job runs on the calling thread: better late than never.
pub(super) fn start_job(job: impl FnOnce() + Send + 'static) {
    let mut state = BLOCKING_POOL.lock();
    state.queue.push_back(Box::new(job));
    if state.idle >= state.queue.len() || state.threads == MAX_BLOCKING_THREADS {
        return BLOCKING_POOL.job_ready.notify_one();
    }
    state.threads += 1;
    if std::thread::Builder::new()
        .name("disk".to_string())
        .spawn(|| BLOCKING_POOL.run_jobs())
        .is_ok()
    {
        return;
    }
    state.threads -= 1;
    let own_job = if state.threads == 0 { state.queue.pop_back() } else { None };
    drop(state);
    match own_job {
        Some(job) => job(),
        None => BLOCKING_POOL.job_ready.notify_one(),
    }
}

impl BlockingPool {
    fn lock(&self) -> MutexGuard<'_, BlockingPoolState> {
        // Jobs run without the lock, so a panic can't leave the state half changed.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn run_jobs(&self) {
        let _guard = ThreadCountGuard;
        let mut state = self.lock();
        loop {
            if let Some(job) = state.queue.pop_front() {
                drop(state);
                job();
                state = self.lock();
                continue;
            }
            state.idle += 1;
            state = self.job_ready.wait(state).unwrap_or_else(PoisonError::into_inner);
            state.idle -= 1;
        }
    }
}

/// Corrects the number of threads when a job panics and ends its thread.
struct ThreadCountGuard;

impl Drop for ThreadCountGuard {
    fn drop(&mut self) {
        BLOCKING_POOL.lock().threads -= 1;
    }
}
