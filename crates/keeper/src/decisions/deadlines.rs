//! The deadline of each source of holds: which one the keeper follows, and what the kernel fence
//! needs to enforce it. Nothing here depends on the number of VIPs.
//!
//! The fence has one timer for each source. It must never run longer than the deadline. With each
//! new deadline it is renewed without a transaction, for the longest of the [`renewal_timeouts`] that
//! fits, but only while it runs. Otherwise a transaction starts it, which also blocks the VIPs of
//! all expired holds.
//!
//! A fence that doesn't work delays nothing: then only the lifetime of the VIPs limits them, so
//! the kernel gets a shorter one, and the daemon asks the voters to wait for longer.

use crate::family::PerFamily;
use crate::messages::{HoldId, HoldSource};
use kube_vip_holds::Deadline;
use kube_vip_sys::clock::Instant;
use std::time::Duration;

const fn ms(millis: u64) -> Duration {
    Duration::from_millis(millis)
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
/// Pause between attempts to take VIPs out of a fence that has failed.
const CLEARING_INTERVAL: Duration = ms(50);

/// A time that has always passed.
const AT_ONCE: Instant = Instant::from_nanos(0);

/// One value for each [`HoldSource`].
pub type PerSource<T> = [T; HoldSource::ALL.len()];

/// Returns for how long the timer of a source can be renewed: equal steps up to its `max_hold`.
pub(crate) fn renewal_timeouts(max_hold: Duration) -> impl Iterator<Item = Duration> {
    // The kernel takes timeouts in whole milliseconds.
    let step_millis = (max_hold / RENEWAL_RULES).as_millis() as u64;
    let step = ms(step_millis).max(MIN_TIMEOUT);

    (1..=RENEWAL_RULES).map(move |count| step * count).take_while(move |time| *time <= max_hold)
}

/// What a source means for its VIPs. A renewal changes none of it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SourceLimits {
    /// This hold and all earlier ones have expired.
    pub expired: HoldId,
    /// Decides whether a VIP may be added now.
    pub protection: Protection,
    /// The fence ends the holds in time, so the VIPs needn't expire soon by themselves.
    pub has_long_lifetime: bool,
}

/// What would end a new VIP of a source if the keeper froze.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Protection {
    /// Nothing, so the VIP has to wait.
    #[default]
    Missing,
    /// The fence's timer, once the VIP is in the fence.
    Timer,
    /// The VIP's lifetime. The fence has failed, and the deadline doesn't rely on the fence.
    Lifetime,
}

/// When the fence's timer of a source ends. Each protocol has its own, and the time isn't exact.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TimerEnd {
    /// The fence is certainly open until this time.
    pub earliest: Instant,
    /// The fence is certainly closed from this time on.
    pub latest: Instant,
}

/// A request to renew the timer of a source without a transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Renewal {
    /// Whose timer is renewed.
    pub source: HoldSource,
    /// One of the `renewal_timeouts`.
    pub timeout: Duration,
    /// The families in which the source has VIPs.
    pub families: PerFamily<bool>,
}

/// What a transaction does with the VIPs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TransactionKind {
    /// Changes the entries that are outdated.
    Update,
    /// Creates the tables again, with all VIPs.
    Recreate,
    /// Takes VIPs that rely only on their lifetime out of a failed fence, which would block them.
    Clear,
}

/// A change of the fence's tables.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Transaction {
    /// What happens to the entries of the VIPs.
    pub kind: TransactionKind,
    /// The timers to start, each with its end.
    pub timers: PerSource<Option<Instant>>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum FenceHealth {
    /// The next transaction shows whether the fence works.
    #[default]
    Untested,
    Working,
    Failed {
        /// When to create the tables again.
        retry_at: Instant,
        /// No [`TransactionKind::Clear`] before this time.
        clear_at: Instant,
    },
}

/// The deadline that the keeper follows while a source has holds.
#[derive(Clone, Copy, Debug)]
struct Followed {
    deadline: Deadline,
    /// The daemon's newest deadline relies on the fence, whether or not it is followed.
    is_fence_wanted: bool,
    /// The kernel may keep a VIP for longer than the voters wait without a fence.
    had_long_lifetime: bool,
    families: PerFamily<bool>,
    /// When to read the daemon's deadline again.
    look_at: Instant,
    /// When the fence closes, or has closed. `None` until its timer has run for these holds.
    closes_at: Option<Instant>,
}

#[derive(Clone, Copy, Debug, Default)]
struct SourceState {
    followed: Option<Followed>,
    /// The newest hold that was ordered.
    newest: HoldId,
    /// This hold and all earlier ones have expired.
    expired: HoldId,
    /// `None` if the timer doesn't run, or its end is unknown.
    timer: Option<TimerEnd>,
    /// The last renewal didn't work, so a transaction has to start the timer.
    needs_start: bool,
    /// For how long the fence was closed during holds, until that is reported.
    silence: Duration,
}

/// A transaction whose result hasn't arrived yet.
#[derive(Clone, Copy, Debug)]
struct PendingTransaction {
    transaction: Transaction,
    started_at: Instant,
}

/// The deadlines of all sources, and the state of the fence.
#[derive(Debug, Default)]
pub struct Deadlines {
    max_holds: PerSource<Duration>,
    sources: PerSource<SourceState>,
    health: FenceHealth,
    /// A transaction has succeeded once, so this kernel supports the fence.
    has_worked: bool,
    /// There is at most one transaction at a time.
    pending: Option<PendingTransaction>,
}

impl Deadlines {
    /// Creates the state without holds. `max_holds` limits for how long the keeper follows a
    /// source's deadline without reading it again.
    pub fn new(max_holds: PerSource<Duration>) -> Self {
        Self { max_holds, ..Self::default() }
    }

    /// Sets for how long the keeper follows each source's deadline without reading it again. A
    /// deadline that is further away still applies, but is followed in several steps.
    pub(crate) const fn set_max_holds(&mut self, max_holds: PerSource<Duration>) {
        self.max_holds = max_holds;
    }

    /// Handles the daemon's signal that it has written a deadline.
    pub fn on_new_deadline(&mut self) {
        for state in &mut self.sources {
            state.plan_look(AT_ONCE);
        }
    }

    /// Records a new hold, and starts to follow the deadline of its source.
    pub fn begin_hold(&mut self, source: HoldSource, hold: HoldId, is_ipv6: bool) {
        let state = &mut self.sources[source as usize];
        state.newest = state.newest.max(hold);

        // Plan to read the daemon's deadline at once, even if the source is already followed: the
        // new hold may come with an earlier deadline. `NEVER` is a placeholder until that read.
        let followed = state.followed.get_or_insert(Followed {
            deadline: Deadline { until: Instant::NEVER, is_fenced: false },
            is_fence_wanted: false,
            had_long_lifetime: false,
            families: PerFamily::default(),
            look_at: AT_ONCE,
            closes_at: None,
        });
        followed.look_at = AT_ONCE;

        let is_family_used =
            if is_ipv6 { &mut followed.families.ipv6 } else { &mut followed.families.ipv4 };
        if !*is_family_used {
            *is_family_used = true;
            // The fence's timer is only renewed for IP families that are in use. Forget its end, so
            // that it gets renewed for the new family too.
            state.timer = None;
        }
    }

    /// Handles the end of the last hold of a source.
    pub fn on_source_unused(&mut self, source: HoldSource) {
        self.sources[source as usize].followed = None;
    }

    /// Records that no VIP of a source has a long lifetime in the kernel any more. Has no effect
    /// while the source's limits still allow long lifetimes.
    pub fn on_lifetimes_short(&mut self, source: HoldSource) {
        let allows_long_lifetime = self.limits_of(source).has_long_lifetime;
        let Some(followed) = &mut self.sources[source as usize].followed else { return };

        if followed.had_long_lifetime && !allows_long_lifetime {
            followed.had_long_lifetime = false;
            // Read the daemon's deadline again at once. If it doesn't rely on the fence, it
            // couldn't be followed while VIPs had long lifetimes.
            followed.look_at = AT_ONCE;
        }
    }

    /// Returns true if it is time to call [`Self::follow`] and then [`Self::renew`] for a source.
    pub fn is_due(&self, source: HoldSource, now: Instant) -> bool {
        self.sources[source as usize].followed.is_some_and(|followed| now >= followed.look_at)
    }

    /// Returns the earliest time at which a source's deadline has to be read again. No hold expires
    /// before that time.
    pub fn next_look(&self) -> Option<Instant> {
        self.sources.iter().filter_map(|state| Some(state.followed?.look_at)).min()
    }

    /// Handles the deadline that the daemon has `ordered` for a source. The hold `withdrawn` and
    /// all earlier holds end regardless of the deadline. Returns until when the keeper keeps the
    /// source's VIPs from now on, or zero if no hold is left.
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

        // Find out whether the kernel would enforce the ordered deadline if the keeper froze
        // (docs/safety.md, "The idea"). A fenced deadline needs a working fence. An unfenced
        // deadline needs all VIPs to have a short lifetime.
        let is_enforced = if ordered.is_fenced {
            self.health == FenceHealth::Working
        } else {
            !followed.had_long_lifetime
        };

        let until = ordered.until.min(now + self.max_holds[source as usize]);
        followed.is_fence_wanted = ordered.is_fenced;
        followed.deadline = if is_enforced {
            Deadline { until, ..ordered }
        } else {
            // A deadline that the kernel wouldn't enforce can shorten the holds, but not extend them.
            let is_fenced = followed.deadline.is_fenced || ordered.is_fenced;
            Deadline { until: until.min(followed.deadline.until), is_fenced }
        };
        debug_assert!(followed.deadline.until <= ordered.until, "only the daemon extends a hold");

        // An enforced, fenced deadline allows long lifetimes. Assume that the VIPs get them.
        if is_enforced && followed.deadline.is_fenced {
            followed.had_long_lifetime = true;
        }

        let has_valid_hold = state.expired < state.newest;
        if has_valid_hold && now < followed.deadline.until {
            return followed.deadline.until;
        }

        // All holds of the source have ended, and no later deadline brings them back.
        state.followed = None;
        state.expired = state.expired.max(state.newest);
        Instant::default()
    }

    /// Renews the fence's timer of a source unless it is up to date, and plans when to read the
    /// daemon's deadline again.
    ///
    /// `send` carries the renewal out. It returns the timer's new end, or `None` if the timer isn't
    /// running.
    pub fn renew(
        &mut self,
        source: HoldSource,
        now: Instant,
        send: impl FnOnce(Renewal) -> Option<TimerEnd>,
    ) {
        let state = &mut self.sources[source as usize];
        let Some(Followed { deadline, families, .. }) = state.followed else { return };
        let until = deadline.until;

        // The fence only offers a fixed set of timeouts. Choose the longest that ends by the
        // deadline, because the timer must never outlast the deadline (docs/safety.md).
        let longest_timeout = renewal_timeouts(self.max_holds[source as usize])
            .take_while(|timeout| now + *timeout <= until)
            .last();
        if self.has_worked
            && let Some(timeout) = longest_timeout
        {
            let wanted_end = now + timeout;
            let is_up_to_date = state.is_timer_valid_beyond(wanted_end - MAX_TIMER_DELAY);
            if !is_up_to_date {
                state.set_timer(send(Renewal { source, timeout, families }));
                // If the renewal didn't have the wanted effect, a transaction must start the timer.
                state.needs_start = !state.is_timer_valid_beyond(wanted_end - MAX_TICK);
            }
        }

        // Read the deadline again when half of the time is left. Usually the daemon signals a new
        // deadline earlier. But `until` may have been capped by `max_holds`, and then has to be
        // extended without a signal.
        let pause = ((until - now) / 2).max(MIN_TIMEOUT);
        state.plan_look(until.min(now + pause));
    }

    /// Returns for how long the fence has blocked the VIPs of a source although their holds went
    /// on, since the last call.
    pub(crate) fn take_silence(&mut self, source: HoldSource) -> Duration {
        std::mem::take(&mut self.sources[source as usize].silence)
    }

    /// Returns what the VIPs have to know: see [`KeeperInput::Limits`](super::KeeperInput::Limits).
    pub fn limits(&self) -> PerSource<SourceLimits> {
        HoldSource::ALL.map(|source| self.limits_of(source))
    }

    /// Returns which holds of a source have expired, what would end a new VIP if the keeper froze,
    /// and whether the VIPs may have long lifetimes.
    fn limits_of(&self, source: HoldSource) -> SourceLimits {
        let state = &self.sources[source as usize];
        let expired = state.expired;
        let Some(followed) = state.followed else {
            return SourceLimits { expired, ..SourceLimits::default() };
        };

        // While a transaction starts the timer, it is unknown when the timer will end.
        let is_starting = self
            .pending
            .is_some_and(|pending| pending.transaction.timers[source as usize].is_some());
        // A timer is safe if it ends by the deadline. It may end however early, so the lower bound
        // is time zero.
        let has_safe_timer = state.is_timer_valid_beyond(Instant::default()) && !is_starting;
        let protection = match self.health {
            FenceHealth::Working if has_safe_timer => Protection::Timer,
            FenceHealth::Failed { .. } if !followed.deadline.is_fenced => Protection::Lifetime,
            _ => Protection::Missing,
        };

        // Long lifetimes need a working fence, and a deadline that relies on the fence. `follow`
        // sets `had_long_lifetime` once it has accepted such a deadline.
        let has_long_lifetime = self.health == FenceHealth::Working
            && followed.is_fence_wanted
            && followed.had_long_lifetime;
        SourceLimits { expired, protection, has_long_lifetime }
    }

    /// Returns true if a timer needs a transaction.
    pub fn needs_transaction(&self) -> bool {
        let is_possible = self.health == FenceHealth::Working && self.pending.is_none();
        is_possible
            && self.sources.iter().any(|state| state.needs_start && state.followed.is_some())
    }

    /// Returns the next transaction, if one is due and the last has ended. The VIPs must know the
    /// newest [`Self::limits`] before they choose their entries.
    ///
    /// `has_changes` returns true if a kind of transaction would change the entry of a VIP.
    pub fn start_transaction(
        &mut self,
        has_tables: bool,
        has_changes: impl FnOnce(TransactionKind) -> bool,
        now: Instant,
    ) -> Option<Transaction> {
        if self.pending.is_some() {
            return None;
        }

        let kind = self.due_transaction(has_tables, has_changes, now)?;
        // Recreating the tables gives a failed fence a new chance. The result decides its health.
        if kind == TransactionKind::Recreate && self.health != FenceHealth::Working {
            self.health = FenceHealth::Untested;
        }

        // Choose the timers that the transaction starts. New tables need all of them. In existing
        // tables, only timers whose renewal has failed are started, because a slow transaction
        // makes a timer end too late.
        let creates_tables = kind == TransactionKind::Recreate || !has_tables;
        let timers = self.sources.map(|state| {
            let followed = state.followed?;
            let must_start =
                creates_tables || (kind == TransactionKind::Update && state.needs_start);
            must_start.then_some(followed.deadline.until)
        });

        let transaction = Transaction { kind, timers };
        self.pending = Some(PendingTransaction { transaction, started_at: now });
        Some(transaction)
    }

    /// Returns the kind of transaction that the fence needs now, if any.
    fn due_transaction(
        &self,
        has_tables: bool,
        has_changes: impl FnOnce(TransactionKind) -> bool,
        now: Instant,
    ) -> Option<TransactionKind> {
        match self.health {
            FenceHealth::Working if has_tables => {
                let is_due = self.needs_transaction() || has_changes(TransactionKind::Update);
                is_due.then_some(TransactionKind::Update)
            }
            FenceHealth::Failed { retry_at, clear_at } if now < retry_at => {
                let is_due = now >= clear_at && has_changes(TransactionKind::Clear);
                is_due.then_some(TransactionKind::Clear)
            }
            // The tables are missing, or it is time to test whether the fence works.
            _ => Some(TransactionKind::Recreate),
        }
    }

    /// Handles the result of the transaction: 0, an errno, or `None` if it has to be repeated.
    ///
    /// Returns `errno` if the result shows whether the fence works, and otherwise `None`.
    pub fn finish_transaction(&mut self, errno: Option<i32>, now: Instant) -> Option<i32> {
        let PendingTransaction { transaction, started_at } = self.pending.take()?;
        let has_succeeded = errno == Some(0);

        for (state, timer_end) in self.sources.iter_mut().zip(transaction.timers) {
            if has_succeeded && let Some(until) = timer_end {
                state.count_silence(now);
                state.on_timer_started(until, now - started_at);
            }
            // Read the deadline again at once. A slow transaction may have made the timer end too
            // late, and the fence's new health may change which deadline can be followed.
            state.plan_look(now);
        }

        // A `Clear` only takes VIPs out of a failed fence, and doesn't show whether the fence
        // works. Leave the fence marked as failed, and only delay the next `Clear`.
        if transaction.kind == TransactionKind::Clear
            && let FenceHealth::Failed { clear_at, .. } = &mut self.health
        {
            *clear_at = now + CLEARING_INTERVAL;
            return None;
        }

        if has_succeeded {
            self.has_worked = true;
            self.health = FenceHealth::Working;
        } else if errno.is_some() {
            let pause = if self.has_worked {
                FENCE_RETRY_INTERVAL
            } else {
                UNSUPPORTED_FENCE_RETRY_INTERVAL
            };
            self.health = FenceHealth::Failed { retry_at: now + pause, clear_at: now };
        }
        errno
    }

    /// Returns when a failed fence may need its next transaction: to take VIPs out (`clear_at`), or
    /// to create the tables again (`retry_at`). `None` if the fence hasn't failed, or while a
    /// transaction is pending.
    pub fn next_transaction_time(&self, now: Instant) -> Option<Instant> {
        let FenceHealth::Failed { retry_at, clear_at } = self.health else { return None };
        let next = if now < clear_at { clear_at.min(retry_at) } else { retry_at };
        self.pending.is_none().then_some(next)
    }
}

impl SourceState {
    /// Returns true if the timer ends after `time`, but not after the deadline.
    fn is_timer_valid_beyond(&self, time: Instant) -> bool {
        let Some(timer) = self.timer else { return false };
        let Some(followed) = self.followed else { return false };

        timer.earliest > time && timer.latest <= followed.deadline.until + MAX_TIMER_DELAY
    }

    /// Sets when to read the daemon's deadline again, if the source has holds.
    fn plan_look(&mut self, time: Instant) {
        if let Some(followed) = &mut self.followed {
            followed.look_at = time;
        }
    }

    /// Adds to `silence` how long the fence has been blocking held VIPs. Called when a transaction
    /// has restarted the fence's timer.
    fn count_silence(&mut self, now: Instant) {
        if let Some(followed) = self.followed
            && let Some(closes_at) = followed.closes_at
        {
            // The subtraction saturates at zero if `closes_at` is still in the future.
            self.silence += now - closes_at;
        }
    }

    /// Records that a transaction has started the fence's timer. `until` is the timer's intended
    /// end, and `took` is the duration of the transaction.
    fn on_timer_started(&mut self, until: Instant, took: Duration) {
        // The kernel began to count the timeout at some moment during the transaction, so the timer
        // may end up to `took` late.
        let mut end = TimerEnd { earliest: until, latest: until + took };

        // Widen the range to include the end that was known before. That end may be from a renewal
        // which reached the kernel after the transaction.
        if let Some(renewed) = self.timer {
            end.earliest = end.earliest.min(renewed.earliest);
            end.latest = end.latest.max(renewed.latest);
        }

        self.set_timer(Some(end));
        self.needs_start = false;
    }

    /// Stores when the fence's timer ends. If the timer doesn't run (`None`), `closes_at` keeps its
    /// value, which tells since when the fence has been closed.
    fn set_timer(&mut self, timer: Option<TimerEnd>) {
        self.timer = timer;
        if let Some(timer) = timer
            && let Some(followed) = &mut self.followed
        {
            followed.closes_at = Some(timer.earliest);
        }
    }
}
