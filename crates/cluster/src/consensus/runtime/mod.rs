//! What openraft needs from a runtime, built on this thread's
//! [`RuntimeEnv`](kube_vip_sys::runtime::RuntimeEnv). So a simulator can run it, too.

mod sync;
#[cfg(test)]
mod tests;

pub use sync::AsyncMutex;

use futures_channel::oneshot::Canceled;
use kube_vip_sys::clock::Instant;
use kube_vip_sys::runtime::{
    JoinHandle, LocalFuture, TimedOut, Timeout, now, random_u64, sleep_between, spawn, timeout,
    timeout_at,
};
use openraft::async_runtime::AsyncRuntime;
use rand_core::TryRng;
use std::convert::Infallible;
use std::ops::{Add, AddAssign, Sub, SubAssign};
use std::time::Duration;
use sync::{MpscChannel, OneshotChannel, WatchChannel};

/// openraft's runtime, which uses this thread's environment.
///
/// openraft needs only the type. Its tests also create a value.
#[derive(Debug)]
pub struct SmolRuntime;

/// How much later than requested Raft's timers may fire.
///
/// Raft's elections take seconds, so its timers can wait until a heartbeat wakes the thread anyway.
const RAFT_TIMER_SLACK: Duration = Duration::from_millis(400);

/// An [`Instant`] with openraft's trait.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct RaftInstant(pub Instant);

impl openraft::async_runtime::Instant for RaftInstant {
    fn now() -> Self {
        Self(now())
    }

    fn checked_add(&self, duration: Duration) -> Option<Self> {
        // The addition saturates, so an overflow shows as a shorter distance.
        let later = *self + duration;
        (later - *self == duration).then_some(later)
    }

    fn checked_sub(&self, duration: Duration) -> Option<Self> {
        // The subtraction saturates, so an overflow shows as a shorter distance.
        let earlier = *self - duration;
        (*self - earlier == duration).then_some(earlier)
    }
}

impl Add<Duration> for RaftInstant {
    type Output = Self;

    fn add(self, duration: Duration) -> Self {
        Self(self.0 + duration)
    }
}

impl Sub<Duration> for RaftInstant {
    type Output = Self;

    fn sub(self, duration: Duration) -> Self {
        Self(self.0 - duration)
    }
}

impl Sub for RaftInstant {
    type Output = Duration;

    fn sub(self, earlier: Self) -> Duration {
        self.0 - earlier.0
    }
}

impl AddAssign<Duration> for RaftInstant {
    fn add_assign(&mut self, duration: Duration) {
        self.0 += duration;
    }
}

impl SubAssign<Duration> for RaftInstant {
    fn sub_assign(&mut self, duration: Duration) {
        self.0 -= duration;
    }
}

impl AsyncRuntime for SmolRuntime {
    type JoinError = Canceled;
    type JoinHandle<T: 'static> = JoinHandle<T>;
    type Sleep = LocalFuture<()>;
    type Instant = RaftInstant;
    type TimeoutError = TimedOut;
    type Timeout<R, T: Future<Output = R>> = Timeout<T>;
    type ThreadLocalRng = RuntimeRng;
    type Mpsc = MpscChannel;
    type Watch = WatchChannel;
    type Oneshot = OneshotChannel;
    type Mutex<T: 'static> = AsyncMutex<T>;

    fn spawn<T>(future: T) -> JoinHandle<T::Output>
    where
        T: Future + 'static,
        T::Output: 'static,
    {
        spawn(future)
    }

    fn sleep(duration: Duration) -> LocalFuture<()> {
        Self::sleep_until(RaftInstant(now() + duration))
    }

    fn sleep_until(RaftInstant(deadline): RaftInstant) -> LocalFuture<()> {
        // The timer may fire up to `slack` late, to share a wake-up with other timers. The slack is
        // at most twice the remaining time, so that a short timer stays short.
        let slack = RAFT_TIMER_SLACK.min((deadline - now()) * 2);
        sleep_between(deadline, deadline + slack)
    }

    fn timeout<R, F: Future<Output = R>>(duration: Duration, future: F) -> Timeout<F> {
        timeout(duration, future)
    }

    fn timeout_at<R, F: Future<Output = R>>(
        RaftInstant(deadline): RaftInstant,
        future: F,
    ) -> Timeout<F> {
        timeout_at(deadline, future)
    }

    fn is_panic(_: &Canceled) -> bool {
        false // a panic ends the process or the test; it is never caught here
    }

    fn thread_rng() -> RuntimeRng {
        RuntimeRng
    }

    fn new(_threads: usize) -> Self {
        Self
    }

    fn block_on<F, T>(&mut self, future: F) -> T
    where
        F: Future<Output = T>,
    {
        kube_vip_sys::runtime::block_on(future).expect("epoll works")
    }
}

/// Random numbers from this thread's environment.
#[derive(Clone, Copy, Debug)]
pub struct RuntimeRng;

impl TryRng for RuntimeRng {
    type Error = Infallible;

    fn try_next_u32(&mut self) -> Result<u32, Infallible> {
        Ok((random_u64() >> 32) as u32)
    }

    fn try_next_u64(&mut self) -> Result<u64, Infallible> {
        Ok(random_u64())
    }

    fn try_fill_bytes(&mut self, dst: &mut [u8]) -> Result<(), Infallible> {
        for chunk in dst.chunks_mut(8) {
            chunk.copy_from_slice(&random_u64().to_le_bytes()[..chunk.len()]);
        }
        Ok(())
    }
}
