//! The deadlines in the kernel's fence.
//!
//! Addresses whose holds are extended together have a common deadline there, because that can be
//! renewed without a transaction. It can only be renewed for certain times
//! ([`common_fence_timeouts`]). An address whose hold ends earlier needs a deadline of its own before.

use kube_vip_sys::clock::Instant;
use std::time::Duration;

/// Minimum duration of a common deadline. The kernel's ticks may be 10 ms apart, so shorter ones
/// aren't exact enough.
const MIN_COMMON_TIMEOUT: Duration = Duration::from_millis(50);
/// Duration of a common deadline that no address depends on.
const UNUSED_TIMEOUT: Duration = Duration::from_secs(1);

/// How long a transaction may take without being repeated. The daemon allows for a bit more
/// ([`crate::keeper_view`]).
const MAX_TRANSACTION_DELAY: Duration = Duration::from_millis(5);

/// Returns how long after a renewal the common deadline ends: normally, and if heartbeats were lost.
///
/// If that would be too short, it ends long after any hold, so each address gets a deadline of its
/// own.
pub fn common_fence_timeouts(max_hold: Duration) -> [Duration; 2] {
    let timeouts = [max_hold * 4 / 5, max_hold * 2 / 5];
    if timeouts[1] < MIN_COMMON_TIMEOUT { [UNUSED_TIMEOUT; 2] } else { timeouts }
}

/// When the kernel blocks an address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FenceDeadline {
    pub until: FenceTime,
    /// Only ARP packets are blocked.
    pub only_arp: bool,
}

/// The time of a [`FenceDeadline`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FenceTime {
    /// The common deadline.
    Common,
    At(Instant),
}

impl FenceDeadline {
    /// Replaces the time with the common deadline `common`, unless that is later.
    fn or_common(self, common: Instant) -> Self {
        match self.until {
            FenceTime::At(until) if until >= common => Self { until: FenceTime::Common, ..self },
            _ => self,
        }
    }
}

/// The deadline that the kernel has for one address. `None` stands for an address that is never
/// blocked.
///
/// In all methods, `wanted` is when it should be blocked, and `common` is the common deadline after a
/// renewal.
#[derive(Clone, Copy, Debug, Default)]
pub struct KernelDeadline {
    current: Option<FenceDeadline>,
    /// The same after the transaction that is in progress.
    next: Option<FenceDeadline>,
}

impl KernelDeadline {
    /// Returns true if the common deadline can be renewed without outlasting the hold of this
    /// address.
    pub fn allows_renewal(&self, wanted: Option<FenceDeadline>, common: Instant) -> bool {
        match wanted.map(|wanted| wanted.until) {
            Some(FenceTime::At(until)) if is_common(self.current) || is_common(self.next) => {
                until >= common
            }
            _ => true,
        }
    }

    /// Returns true if the kernel never blocks the address.
    pub fn is_absent(&self) -> bool {
        self.current.is_none() && self.next.is_none()
    }

    /// Returns true if a renewal of the common deadline concerns this address.
    pub fn is_common(&self) -> bool {
        is_common(self.current) && is_common(self.next)
    }

    /// Returns true if the kernel needs no transaction for this address.
    pub fn is_right(&self, wanted: Option<FenceDeadline>, common: Instant) -> bool {
        self.current == wanted || self.current == wanted.map(|wanted| wanted.or_common(common))
    }

    /// Chooses the deadline for the next transaction, which [`KernelDeadline::next`] returns.
    pub fn start_change(&mut self, wanted: Option<FenceDeadline>, common: Instant) {
        self.next = wanted.map(|wanted| wanted.or_common(common));
    }

    /// Returns true if the transaction that is in progress changes something for this address.
    pub fn is_changing(&self) -> bool {
        self.next != self.current
    }

    /// Returns the deadline before the transaction that is in progress.
    pub fn current(&self) -> Option<FenceDeadline> {
        self.current
    }

    /// Returns the deadline after the transaction that is in progress.
    pub fn next(&self) -> Option<FenceDeadline> {
        self.next
    }

    /// Handles the end of a transaction that began at `started_at`. Returns false if it has to be
    /// repeated: the kernel got relative times, so after a delay, it would block the address too
    /// late.
    pub fn finish_change(
        &mut self,
        has_succeeded: bool,
        started_at: Instant,
        now: Instant,
    ) -> bool {
        if !has_succeeded {
            self.next = self.current;
            return true;
        }
        let delay = now - started_at;
        let is_late = |until| until > started_at && delay > MAX_TRANSACTION_DELAY;
        let mut is_exact = true;
        if let Some(FenceDeadline { until: FenceTime::At(until), .. }) = &mut self.next
            && is_late(*until)
        {
            *until += delay;
            is_exact = false;
        }
        self.current = self.next;
        is_exact
    }
}

fn is_common(deadline: Option<FenceDeadline>) -> bool {
    deadline.is_some_and(|deadline| deadline.until == FenceTime::Common)
}
