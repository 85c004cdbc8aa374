//! Tasks, sleeping and timeouts in this thread's [`RuntimeEnv`](super::RuntimeEnv).

use super::env::{self, BlockingJob, LocalFuture};
use super::workers;
use crate::clock::Instant;
use futures_channel::oneshot;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

/// Starts a task on this thread. The task continues if the handle is dropped.
pub fn spawn<F>(future: F) -> JoinHandle<F::Output>
where
    F: Future + 'static,
    F::Output: 'static,
{
    // Without the box, the block below would have room for the future twice.
    let future = Box::pin(future);

    let (sender, receiver) = oneshot::channel();
    env::current_env().spawn(Box::pin(async move {
        let _ = sender.send(future.await); // fails if the handle was dropped
    }));
    JoinHandle(receiver)
}

/// Waits for a task's result. There is none if its executor was dropped.
pub struct JoinHandle<T>(oneshot::Receiver<T>);

impl<T> Future for JoinHandle<T> {
    type Output = Result<T, oneshot::Canceled>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        Pin::new(&mut self.0).poll(cx)
    }
}

/// Completes after `duration`, which begins with this call and not with the first poll.
pub fn sleep(duration: Duration) -> LocalFuture<()> {
    sleep_until(env::now() + duration)
}

/// Completes at `deadline`, or at once if that has passed.
pub fn sleep_until(deadline: Instant) -> LocalFuture<()> {
    sleep_between(deadline, deadline)
}

/// Completes between `deadline` and `latest`, if possible when this thread is awake anyway.
pub fn sleep_between(deadline: Instant, latest: Instant) -> LocalFuture<()> {
    Box::pin(async move {
        // A task must not own its environment while it waits: the environment owns the executor,
        // which owns the task, so neither would ever be dropped.
        let timer = env::current_env().sleep_between(deadline, latest);
        timer.await;
    })
}

/// Runs `future` for at most `duration`, starting now.
///
/// A result that is ready counts even if the deadline has passed.
pub fn timeout<F: Future>(duration: Duration, future: F) -> Timeout<F> {
    timeout_at(env::now() + duration, future)
}

/// Runs `future` until `deadline` at the latest.
pub fn timeout_at<F: Future>(deadline: Instant, future: F) -> Timeout<F> {
    Timeout { future: Box::pin(future), sleep: sleep_until(deadline) }
}

/// A future with a deadline.
pub struct Timeout<F> {
    future: Pin<Box<F>>,
    sleep: LocalFuture<()>,
}

impl<F: Future> Future for Timeout<F> {
    type Output = Result<F::Output, TimedOut>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        if let Poll::Ready(output) = self.future.as_mut().poll(cx) {
            return Poll::Ready(Ok(output));
        }
        self.sleep.as_mut().poll(cx).map(|()| Err(TimedOut))
    }
}

/// The deadline passed before the future completed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the deadline passed")]
pub struct TimedOut;

/// Blocking work couldn't be started.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("can't start a thread: too many are running")]
pub struct NoResult;

/// Runs `work` on the disk thread, after all earlier work, and returns its result. Only for the state
/// directory: Raft can't save its votes while something else hangs there.
///
/// The work runs to its end even if this future is dropped.
pub async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, NoResult> {
    run_job(work, |job| env::current_env().run_blocking(job)).await
}

/// Runs `work` on a thread of its own, and returns its result. The calling thread doesn't start that
/// thread itself.
///
/// The work runs to its end even if this future is dropped. A caller that gives up must not start
/// the same work again before that, or threads would pile up.
pub async fn run_in_thread<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, NoResult> {
    run_job(work, |job| workers::DISPATCHER.submit(job)).await
}

async fn run_job<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
    submit: impl FnOnce(BlockingJob) -> LocalFuture<()>,
) -> Result<T, NoResult> {
    let (sender, mut receiver) = oneshot::channel();
    let job = Box::new(move || {
        let _ = sender.send(work()); // fails if this future was dropped
    });
    submit(job).await;

    // The channel isn't awaited: the other thread must not wake a task (see `reactor::relay`).
    receiver.try_recv().ok().flatten().ok_or(NoResult)
}
