//! Time: instants on CLOCK_BOOTTIME, a timer, and the wall clock for people.
//!
//! CLOCK_BOOTTIME also runs while the machine is suspended, and it doesn't change when somebody
//! sets the wall clock.

use nix::sys::time::TimeSpec;
use nix::sys::timerfd::{ClockId, Expiration, TimerFd, TimerFlags, TimerSetTimeFlags};
use nix::time;
use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::time::{Duration, SystemTime};

/// All processes of a machine share this clock, so they can send each other instants.
pub use kube_vip_holds::Instant;

/// Returns the time on CLOCK_BOOTTIME. Code that a simulator runs needs [`crate::runtime::now`].
pub fn now() -> Instant {
    let time = time::ClockId::CLOCK_BOOTTIME.now().expect("this clock exists since Linux 2.6.39");
    Instant::from_nanos(Duration::from(time).as_nanos() as u64)
}

/// Returns the time since 1970 on the wall clock, only for people to read.
///
/// `SystemTime::now` alone would panic on 32-bit machines with musl if the clock is past 2038,
/// which happens on machines without a clock battery.
pub fn wall_time() -> Duration {
    #[cfg(target_pointer_width = "32")]
    {
        // Exists on all 32-bit machines since Linux 5.1. Before, clocks can't go past 2038.
        const CLOCK_GETTIME64: libc::c_long = 403;
        let mut ts = [0i64; 2]; // struct __kernel_timespec
        // SAFETY: `ts` is as long as what the kernel writes, and outlives the call.
        if unsafe { libc::syscall(CLOCK_GETTIME64, libc::CLOCK_REALTIME, ts.as_mut_ptr()) } == 0 {
            return Duration::new(ts[0] as u64, ts[1] as u32);
        }
    }
    SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default()
}

/// Formats a time since 1970 like `2026-11-22T18:36:58.123Z`.
pub fn format_utc(since_1970: Duration) -> String {
    humantime::format_rfc3339_millis(SystemTime::UNIX_EPOCH + since_1970).to_string()
}

/// A timer on CLOCK_BOOTTIME. If its instant passes while the machine is suspended, it fires right
/// after that.
#[derive(Debug)]
pub struct Timer {
    fd: TimerFd,
    armed: Option<Instant>,
}

/// The latest instant that fits into a 32-bit `time_t` (68 years). A later one would overflow into
/// the past, and the timer would fire all the time.
const MAX_TIMER_NANOS: u64 = i32::MAX as u64 * 1_000_000_000;

impl Timer {
    /// Opens a timer that isn't armed.
    ///
    /// # Errors
    /// No descriptor or no kernel memory is left.
    pub fn open() -> io::Result<Self> {
        let fd = TimerFd::new(
            ClockId::CLOCK_BOOTTIME,
            TimerFlags::TFD_CLOEXEC | TimerFlags::TFD_NONBLOCK,
        )?;
        Ok(Self { fd, armed: None })
    }

    /// Makes the timer fire at `at` or earlier.
    ///
    /// A timer that is already set to an earlier instant is left alone, which saves a system call
    /// whenever a deadline is postponed. `None` changes nothing either: it doesn't disarm the
    /// timer.
    pub fn arm(&mut self, at: Option<Instant>) -> io::Result<()> {
        let Some(at) = at else { return Ok(()) };
        if self.armed.is_some_and(|armed| armed <= at) {
            return Ok(());
        }

        // 0 would disarm the timer
        let when = TimeSpec::from(Duration::from_nanos(at.as_nanos().clamp(1, MAX_TIMER_NANOS)));
        self.fd.set(Expiration::OneShot(when), TimerSetTimeFlags::TFD_TIMER_ABSTIME)?;
        self.armed = Some(at);
        Ok(())
    }

    /// Must be called after the timer has fired.
    ///
    /// Reading the descriptor isn't necessary. In edge-triggered epoll, each expiry is a new event.
    /// With poll(2), call [`Timer::arm`] before waiting again.
    pub fn on_expired(&mut self) {
        self.armed = None;
    }
}

impl AsFd for Timer {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.fd.as_fd()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::epoll::{self, PollInterest};

    #[test]
    fn arithmetic_saturates_instead_of_panicking() {
        let t = Instant::from_nanos(5);
        assert_eq!(t - Duration::from_secs(1), Instant::from_nanos(0));
        assert_eq!(Instant::from_nanos(3) - t, Duration::ZERO);
        assert_eq!(
            Instant::from_nanos(u64::MAX) + Duration::from_secs(1),
            Instant::from_nanos(u64::MAX)
        );
    }

    #[test]
    fn time_never_goes_back() {
        let a = now();
        assert!(now() >= a && a > Instant::default());
    }

    #[test]
    fn the_wall_clock_agrees_with_the_standard_library() {
        let std = || SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).expect("after 1970");
        let (before, wall, after) = (std(), wall_time(), std());
        assert!(before <= wall && wall <= after, "{before:?} {wall:?} {after:?}");
    }

    #[test]
    fn a_timer_accepts_the_far_future_and_fires_in_time() {
        let mut timer = Timer::open().expect("a timer");
        timer.arm(Some(Instant::from_nanos(u64::MAX))).expect("armed");
        // these seconds are negative in 32 bits
        timer.arm(Some(Instant::from_nanos(3_000_000_000 * 1_000_000_000))).expect("armed");
        assert!(nix::unistd::read(&timer.fd, &mut [0; 8]).is_err(), "the timer must not fire");
        for _ in 0..2 {
            timer.arm(Some(Instant::from_nanos(1))).expect("armed");
            epoll::wait_ready([Some((timer.as_fd(), PollInterest::Read))]).expect("poll");
            timer.on_expired();
        }
        timer.arm(Some(Instant::from_nanos(u64::MAX))).expect("armed");
        assert!(
            nix::unistd::read(&timer.fd, &mut [0; 8]).is_err(),
            "arming the timer again clears its expiry"
        );
    }
}
