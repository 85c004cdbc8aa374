//! Instants, and how often a candidate sends heartbeats.

use serde::{Deserialize, Serialize};
use std::ops::{Add, AddAssign, Sub, SubAssign};
use std::time::Duration;

/// No voter acknowledges a longer lease.
pub const MAX_LEASE: Duration = Duration::from_secs(90);

/// A hold ends this much earlier than it must, because the kernel fence may let a VIP answer for so
/// long after its deadline.
pub const REMOVAL_TIME: Duration = Duration::from_millis(10);

/// Returns how long this machine may rely on a `lease` that another machine times.
///
/// Each clock may be 10 % fast or slow. At worst the other machine's lease ends when
/// 0.9 / 1.1 = 82 % of it has passed here (Gray and Cheriton, 1989).
pub fn usable_part(lease: Duration) -> Duration {
    lease * 4 / 5
}

/// Returns how long to wait here until `time` has certainly passed on every other machine.
pub fn time_to_outlast(time: Duration) -> Duration {
    time * 5 / 4
}

/// A time on the monotonic clock of one machine, which may run up to 10 % fast or slow.
///
/// Calculations saturate instead of overflowing.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct Instant(u64);

/// The timing of one candidate. Candidates needn't agree on it, and it may change at any time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Timing {
    /// Interval between heartbeats.
    pub heartbeat: Duration,
    /// How long a session lasts after a heartbeat has arrived.
    pub lease: Duration,
    /// How long a VIP may still answer after the deadline: seconds without a kernel fence.
    pub removal_time: Duration,
    /// `removal_time` relies on the kernel fence.
    pub is_fenced: bool,
}

impl Instant {
    /// The start of the clock. A deadline at this time has always passed.
    pub(crate) const LONG_AGO: Self = Self(0);

    /// Later than any time that a clock shows.
    pub const NEVER: Self = Self(u64::MAX);

    /// Nanoseconds since the clock started.
    pub const fn as_nanos(self) -> u64 {
        self.0
    }

    /// Returns the time this many nanoseconds after the clock started.
    pub const fn from_nanos(nanos: u64) -> Self {
        Self(nanos)
    }

    /// Returns the time from `earlier` to `self`, or zero if `earlier` is later.
    pub const fn since(self, earlier: Self) -> Duration {
        Duration::from_nanos(self.0.saturating_sub(earlier.0))
    }
}

fn saturating_nanos(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)
}

impl Add<Duration> for Instant {
    type Output = Self;

    fn add(self, duration: Duration) -> Self {
        Self(self.0.saturating_add(saturating_nanos(duration)))
    }
}

impl Sub<Duration> for Instant {
    type Output = Self;

    fn sub(self, duration: Duration) -> Self {
        Self(self.0.saturating_sub(saturating_nanos(duration)))
    }
}

impl Sub for Instant {
    type Output = Duration;

    fn sub(self, earlier: Self) -> Duration {
        self.since(earlier)
    }
}

impl AddAssign<Duration> for Instant {
    fn add_assign(&mut self, duration: Duration) {
        *self = *self + duration;
    }
}

impl SubAssign<Duration> for Instant {
    fn sub_assign(&mut self, duration: Duration) {
        *self = *self - duration;
    }
}
