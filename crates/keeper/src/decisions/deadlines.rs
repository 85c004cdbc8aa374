//! The deadline of each source of holds: which one the keeper follows, and what the kernel fence
//! needs to enforce it. Nothing here depends on the number of addresses.
//!
//! The fence has one timer for each source. It must never run longer than the deadline. With each
//! new deadline it is renewed without a transaction, for the longest of the [`renewal_timeouts`] that
//! fits, but only while it runs. Otherwise a transaction starts it, which also blocks the addresses of all expired holds.
//!
//! A fence that doesn't work delays nothing: then only the lifetime of the addresses limits them, so
//! the kernel gets a shorter one, and the daemon asks the voters to wait for longer.

use crate::messages::{HoldId, HoldSource};
use kube_vip_holds::Deadline;
use kube_vip_sys::clock::Instant;
use std::time::Duration;

const fn ms(n: u64) -> Duration {
    Duration::from_millis(n)
}

/// A renewal needs a rule with its timeout. With this many, the fence closes at most 50 ms before a
/// deadline of the default lease.
const RENEWAL_RULES: u32 = 32;
/// With the kernel's coarsest tick (100 Hz), a shorter timeout could become 0, which means none.
pub(crate) const MIN_TIMEOUT: Duration = ms(10);
/// How much later than the deadline the timer may end. The daemon allows for a bit more.
const MAX_TIMER_DELAY: Duration = ms(5);
/// How much earlier than requested the kernel may end a timer, because of its ticks.
const MAX_TICK: Duration = ms(20);
/// Pause before retrying a fence that has worked before.
const FENCE_RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// Pause before retrying a fence that has never worked. This kernel may not have nf_tables.
const UNSUPPORTED_FENCE_RETRY_INTERVAL: Duration = Duration::from_secs(60);
/// Pause between attempts to take addresses out of a fence that has failed.
const CLEARING_INTERVAL: Duration = ms(50);

/// One value for each [`HoldSource`].
pub type PerSource<T> = [T; HoldSource::ALL.len()];

/// Returns for how long the timer of a source can be renewed: equal steps up to its `max_hold`.
pub(crate) fn renewal_timeouts(max_hold: Duration) -> impl Iterator<Item = Duration> {
    let step = ms((max_hold / RENEWAL_RULES).as_millis() as u64).max(MIN_TIMEOUT);
    (1..=RENEWAL_RULES).map(move |count| step * count).take_while(move |time| *time <= max_hold)
}

/// What a source means for its VIPs. A renewal changes none of it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SourceLimits {
    /// This hold and all earlier ones have expired.
    pub expired: HoldId,
    pub protection: Protection,
    /// The fence ends the holds in time, so the addresses needn't expire soon by themselves.
    pub has_long_lifetime: bool,
}

/// What would end a new address of a source if the keeper froze.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Protection {
    /// Nothing, so it has to wait.
    #[default]
    Missing,
    /// The fence's timer, once the address is in the fence.
    Timer,
    /// Its lifetime. The fence has failed, and the deadline doesn't rely on it.
    Lifetime,
}

/// When the fence's timer of a source ends. Each protocol has its own, and the time isn't exact.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TimerEnd {
    pub earliest: Instant,
    pub latest: Instant,
}

/// A request to renew the timer of a source without a transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Renewal {
    pub source: HoldSource,
    /// One of the `renewal_timeouts`.
    pub timeout: Duration,
    /// The source has IPv4 addresses, and IPv6 addresses.
    pub families: [bool; 2],
}

/// What a transaction does with the VIPs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TransactionKind {
    /// Makes the changes that they need.
    Update,
    /// Creates the tables again, with all of them.
    Recreate,
    /// Takes those out of a failed fence that don't rely on it. It must not block them.
    Clear,
}

/// A change of the fence's tables.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Transaction {
    pub kind: TransactionKind,
    /// The timers to start, each with its end.
    pub timers: PerSource<Option<Instant>>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum FenceHealth {
    /// The next transaction shows whether it works.
    #[default]
    Untested,
    Working,
    Failed {
        retry_at: Instant,
        clear_at: Instant,
    },
}

/// The deadline that the keeper follows while a source has holds.
#[derive(Clone, Copy, Debug)]
struct Followed {
    deadline: Deadline,
    /// The daemon's newest deadline relies on the fence, whether or not it is followed.
    is_fence_wanted: bool,
    /// The kernel may keep an address for longer than the voters wait without a fence.
    had_long_lifetime: bool,
    families: [bool; 2],
    look_at: Instant,
    /// When the fence closes, or has closed. `None` until its timer has run for these holds.
    closes_at: Option<Instant>,
}

#[derive(Clone, Copy, Debug, Default)]
struct SourceState {
    followed: Option<Followed>,
    newest: HoldId,
    expired: HoldId,
    /// `None` if unknown, or if it doesn't run.
    timer: Option<TimerEnd>,
    /// The last renewal didn't work.
    needs_start: bool,
    /// For how long the fence was closed during holds, until that is reported.
    silence: Duration,
}

/// The deadlines of all sources, and the state of the fence.
#[derive(Debug, Default)]
pub struct Deadlines {
    max_holds: PerSource<Duration>,
    sources: PerSource<SourceState>,
    health: FenceHealth,
    has_worked: bool,
    /// The transaction that is in progress, and when it began.
    pending: Option<(Transaction, Instant)>,
}

impl Deadlines {
    /// No deadline is followed for longer than its source's `max_holds` without being read again.
    pub fn new(max_holds: PerSource<Duration>) -> Self {
        Self { max_holds, ..Self::default() }
    }

    /// A longer deadline of the daemon is still followed to its end, but has to be read more often.
    pub(crate) const fn set_max_holds(&mut self, max_holds: PerSource<Duration>) {
        self.max_holds = max_holds;
    }

    /// Handles the daemon's signal that it has written a deadline.
    pub fn on_new_deadline(&mut self) {
        let all = self.sources.iter_mut().flat_map(|state| &mut state.followed);
        all.for_each(|followed| followed.look_at = Instant::default());
    }

    /// Handles an order to hold a VIP. The deadline is due now, because it may be earlier.
    pub fn begin_hold(&mut self, source: HoldSource, hold: HoldId, is_ipv6: bool) {
        let state = &mut self.sources[source as usize];
        state.newest = state.newest.max(hold);
        let followed = state.followed.get_or_insert(Followed {
            deadline: Deadline { until: Instant::NEVER, is_fenced: false },
            is_fence_wanted: false,
            had_long_lifetime: false,
            families: [false; 2],
            look_at: Instant::default(),
            closes_at: None,
        });
        followed.look_at = Instant::default();
        if !std::mem::replace(&mut followed.families[usize::from(is_ipv6)], true) {
            state.timer = None; // it wasn't renewed for this family
        }
    }

    /// Handles the end of the last hold of a source.
    pub fn on_source_unused(&mut self, source: HoldSource) {
        self.sources[source as usize].followed = None;
    }

    /// Must be called when a source has no VIP with a long lifetime, and its terms forbid one.
    pub fn on_lifetimes_short(&mut self, source: HoldSource) {
        let is_allowed = self.limits_of(source).has_long_lifetime;
        if let Some(followed) = &mut self.sources[source as usize].followed
            && followed.had_long_lifetime
            && !is_allowed
        {
            (followed.had_long_lifetime, followed.look_at) = (false, Instant::default());
        }
    }

    /// Returns true if [`Self::follow`] is due, and then [`Self::renew`].
    pub fn is_due(&self, source: HoldSource, now: Instant) -> bool {
        self.sources[source as usize].followed.is_some_and(|followed| now >= followed.look_at)
    }

    /// Returns when the next source is due. No hold expires before.
    pub fn next_look(&self) -> Option<Instant> {
        self.sources.iter().filter_map(|state| Some(state.followed?.look_at)).min()
    }

    /// Handles the daemon's deadline, which isn't valid for `withdrawn` and earlier holds. Returns
    /// the time that the keeper follows from now on.
    pub fn follow(
        &mut self,
        source: HoldSource,
        ordered: Deadline,
        withdrawn: HoldId,
        now: Instant,
    ) -> Instant {
        let state = &mut self.sources[source as usize];
        state.expired = state.expired.max(withdrawn);
        let Some(followed) = &mut state.followed else { return Instant::default() };
        let until = ordered.until.min(now + self.max_holds[source as usize]);
        let is_enforced = if ordered.is_fenced {
            self.health == FenceHealth::Working
        } else {
            !followed.had_long_lifetime
        };
        followed.is_fence_wanted = ordered.is_fenced;
        followed.deadline = if is_enforced {
            Deadline { until, ..ordered }
        } else {
            let is_fenced = followed.deadline.is_fenced || ordered.is_fenced;
            Deadline { until: until.min(followed.deadline.until), is_fenced }
        };
        followed.had_long_lifetime |= followed.deadline.is_fenced && is_enforced;
        if now < followed.deadline.until && state.expired < state.newest {
            return followed.deadline.until;
        }
        (state.followed, state.expired) = (None, state.expired.max(state.newest));
        Instant::default()
    }

    /// Renews the timer of a source if that is useful, and plans the next look.
    ///
    /// `send` returns the end of the timer afterwards, or `None` if it doesn't run.
    pub fn renew(
        &mut self,
        source: HoldSource,
        now: Instant,
        send: impl FnOnce(Renewal) -> Option<TimerEnd>,
    ) {
        let state = &mut self.sources[source as usize];
        let Some(Followed { deadline: Deadline { until, .. }, families, .. }) = state.followed
        else {
            return;
        };
        let fits = |timeout: &Duration| now + *timeout <= until;
        let timeout = renewal_timeouts(self.max_holds[source as usize]).take_while(fits).last();
        if let Some(timeout) = timeout.filter(|_| self.has_worked)
            && !state.is_timer_past(now + timeout - MAX_TIMER_DELAY)
        {
            state.set_timer(send(Renewal { source, timeout, families }));
            state.needs_start = !state.is_timer_past(now + timeout - MAX_TICK);
        }
        // Usually the next deadline comes first. But the daemon's may be beyond `max_holds`.
        let look_at = until.min(now + ((until - now) / 2).max(MIN_TIMEOUT));
        state.followed.iter_mut().for_each(|followed| followed.look_at = look_at);
    }

    /// Returns for how long the fence has blocked the addresses of a source although their holds went
    /// on, since the last call.
    pub(crate) fn take_silence(&mut self, source: HoldSource) -> Duration {
        std::mem::take(&mut self.sources[source as usize].silence)
    }

    pub fn limits(&self) -> PerSource<SourceLimits> {
        HoldSource::ALL.map(|source| self.limits_of(source))
    }

    fn limits_of(&self, source: HoldSource) -> SourceLimits {
        let state = &self.sources[source as usize];
        let expired = state.expired;
        let Some(followed) = state.followed else {
            return SourceLimits { expired, ..SourceLimits::default() };
        };
        let is_starting = self.pending.is_some_and(|(t, _)| t.timers[source as usize].is_some());
        let protection = match self.health {
            FenceHealth::Working if state.is_timer_past(Instant::default()) && !is_starting => {
                Protection::Timer
            }
            FenceHealth::Failed { .. } if !followed.deadline.is_fenced => Protection::Lifetime,
            _ => Protection::Missing,
        };
        let has_long_lifetime = self.health == FenceHealth::Working
            && followed.is_fence_wanted
            && followed.had_long_lifetime;
        SourceLimits { expired, protection, has_long_lifetime }
    }

    /// Returns true if a timer needs a transaction.
    pub fn needs_transaction(&self) -> bool {
        let is_possible = self.health == FenceHealth::Working && self.pending.is_none();
        is_possible && self.sources.iter().any(|s| s.needs_start && s.followed.is_some())
    }

    /// Returns the next transaction, if one is due and the last has ended. The addresses must know the
    /// newest [`Self::limits`] before they choose their entries.
    ///
    /// `has_changes` returns true if a kind of transaction would change one of them.
    pub fn start_transaction(
        &mut self,
        has_tables: bool,
        has_changes: impl FnOnce(TransactionKind) -> bool,
        now: Instant,
    ) -> Option<Transaction> {
        use TransactionKind::{Clear, Recreate, Update};
        let kind = match self.health {
            _ if self.pending.is_some() => return None,
            FenceHealth::Working if has_tables => {
                (self.needs_transaction() || has_changes(Update)).then_some(Update)?
            }
            FenceHealth::Working => Recreate,
            FenceHealth::Failed { retry_at, clear_at } if now < retry_at => {
                (now >= clear_at && has_changes(Clear)).then_some(Clear)?
            }
            FenceHealth::Failed { .. } | FenceHealth::Untested => {
                self.health = FenceHealth::Untested;
                Recreate
            }
        };
        // A transaction may be late. So it doesn't touch a timer that can be renewed.
        let timers = self.sources.map(|state| {
            let must_start = kind == Recreate || !has_tables || kind == Update && state.needs_start;
            Some(state.followed.filter(|_| must_start)?.deadline.until)
        });
        self.pending = Some((Transaction { kind, timers }, now));
        Some(Transaction { kind, timers })
    }

    /// Handles the result of the transaction: 0, an errno, or `None` if it has to be repeated.
    /// Returns the same if that is the new state of the fence.
    pub fn finish_transaction(&mut self, errno: Option<i32>, now: Instant) -> Option<i32> {
        let (Transaction { kind, timers }, started_at) = self.pending.take()?;
        for (state, until) in self.sources.iter_mut().zip(timers) {
            if let Some(until) = until.filter(|_| errno == Some(0)) {
                let closes_at = state.followed.and_then(|followed| followed.closes_at);
                state.silence += now - closes_at.unwrap_or(now);
                state.on_timer_started(until, now - started_at);
            }
            // The timer may be late, and the fence may now allow another deadline.
            state.followed.iter_mut().for_each(|followed| followed.look_at = now);
        }
        let clear_at = now + CLEARING_INTERVAL;
        if let (TransactionKind::Clear, FenceHealth::Failed { retry_at, .. }) = (kind, self.health)
        {
            self.health = FenceHealth::Failed { retry_at, clear_at };
            return None; // this doesn't show that the fence works again
        }
        self.has_worked |= errno? == 0;
        let pause =
            if self.has_worked { FENCE_RETRY_INTERVAL } else { UNSUPPORTED_FENCE_RETRY_INTERVAL };
        self.health = match errno? {
            0 => FenceHealth::Working,
            _ => FenceHealth::Failed { retry_at: now + pause, clear_at: now },
        };
        errno
    }

    /// Returns when a fence that has failed may need its next transaction.
    pub fn next_transaction_time(&self, now: Instant) -> Option<Instant> {
        let FenceHealth::Failed { retry_at, clear_at } = self.health else { return None };
        let next = if now < clear_at { clear_at.min(retry_at) } else { retry_at };
        self.pending.is_none().then_some(next)
    }
}

impl SourceState {
    /// Returns true if the timer ends after `time`, but not after the deadline.
    fn is_timer_past(&self, time: Instant) -> bool {
        self.timer.zip(self.followed).is_some_and(|(timer, followed)| {
            timer.earliest > time && timer.latest <= followed.deadline.until + MAX_TIMER_DELAY
        })
    }

    /// The kernel got a relative time, so it ends the timer later if the transaction `took` long. A
    /// renewal may have come after it, and made the timer shorter or longer.
    fn on_timer_started(&mut self, until: Instant, took: Duration) {
        let earliest = self.timer.map_or(until, |renewed| renewed.earliest.min(until));
        let latest = self.timer.map_or(until + took, |renewed| renewed.latest.max(until + took));
        self.set_timer(Some(TimerEnd { earliest, latest }));
        self.needs_start = false;
    }

    fn set_timer(&mut self, timer: Option<TimerEnd>) {
        self.timer = timer;
        if let Some((followed, timer)) = self.followed.as_mut().zip(timer) {
            followed.closes_at = Some(timer.earliest);
        }
    }
}
