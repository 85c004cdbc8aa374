//! What the daemon knows about the keeper's holds. No I/O: it only uses the shared deadlines.
//!
//! It detects that the kernel has ended holds without the keeper. A healthy keeper follows a new
//! deadline long before the old one. If that has passed, the keeper is frozen, or so late that the
//! kernel fence has blocked the addresses. The daemon must know that immediately, because nothing
//! answers for them any more.
//!
//! The kernel can only end all holds of a source together. So if the keeper doesn't respond, the
//! deadline is withdrawn until each of them has been reported as ended.

use kube_vip_holds::Deadline;
use kube_vip_keeper::decisions::VIP_CERTAINLY_GONE;
use kube_vip_keeper::messages::{HoldId, HoldSource, KeeperReport, RemovalReason};
use kube_vip_keeper::shared_deadlines::SharedDeadlines;
use kube_vip_sys::clock::Instant;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

/// A healthy keeper notices the end of a deadline within this time.
const EXPIRY_REPORT_TIMEOUT: Duration = Duration::from_millis(10);
/// How long to wait for the keeper's reports if the daemon lets a deadline pass without an order.
const UNASKED_REPORT_TIMEOUT: Duration = Duration::from_millis(500);
/// How much later than the deadline the kernel fence may take effect.
///
/// Its timeout starts when the kernel processes the message, not when the keeper reads the clock. A
/// keeper that was killed in between can't correct that. In addition, the kernel's tick can be 10
/// ms long, and this machine's clock one tenth fast.
const FENCE_TOLERANCE: Duration = Duration::from_millis(20);
/// A healthy keeper reads the first order of a source within this time after its last answer.
const FIRST_ORDER_TIMEOUT: Duration = Duration::from_secs(1);
/// A keeper that follows the deadline is stuck if it answers no order for this long. Other programs
/// can delay it for a second with their changes of addresses or firewall rules.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);
/// A keeper that removes many addresses reports one after the other. It only counts as frozen after
/// this time without an answer.
const MIN_ANSWER_GAP: Duration = Duration::from_millis(50);
/// How often to check whether the kernel has removed addresses at the end of their lifetime.
const REMOVAL_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// A hold that has not been reported as ended.
#[derive(Clone, Copy, Debug)]
struct OrderedHold {
    source: HoldSource,
    /// The keeper has reported that it has the VIP.
    was_held: bool,
    is_released: bool,
}

/// How many holds a source has.
#[derive(Clone, Copy, Debug, Default)]
struct HoldCounts {
    all: isize,
    /// The keeper has begun them, so it has to follow the deadline.
    begun: isize,
    /// The keeper owes a report about them.
    unanswered: isize,
}

impl HoldCounts {
    fn add(&mut self, hold: OrderedHold, count: isize) {
        self.all += count;
        self.begun += count * isize::from(hold.was_held);
        self.unanswered += count * isize::from(!hold.was_held || hold.is_released);
    }
}

#[derive(Clone, Copy, Debug, Default)]
struct SourceView {
    counts: HoldCounts,
    newest_hold: HoldId,
    /// Since when the keeper has owed a report.
    waiting_since: Instant,
    deadline: Deadline,
    /// The latest time that the keeper may know.
    latest: Instant,
    /// The latest time that didn't rely on the kernel fence, until the keeper follows a later one.
    /// `None`: the kernel blocks the addresses at the deadline.
    unfenced_until: Option<Instant>,
    /// When the holds end even if the keeper never responds. `None` while they are being renewed.
    ends_by: Option<Instant>,
}

#[derive(Debug)]
pub struct KeeperView {
    shared: Arc<SharedDeadlines>,
    holds: BTreeMap<(IpAddr, HoldId), OrderedHold>,
    sources: [SourceView; HoldSource::ALL.len()],
    /// When the keeper last reported the beginning or end of a hold.
    last_answer: Instant,
    /// The host's addresses aren't read again before this time.
    next_poll: Instant,
    has_keeper_ended: bool,
}

impl KeeperView {
    pub fn new(shared: Arc<SharedDeadlines>) -> Self {
        Self {
            shared,
            holds: BTreeMap::new(),
            sources: Default::default(),
            last_answer: Instant::default(),
            next_poll: Instant::default(),
            has_keeper_ended: false,
        }
    }

    pub const fn has_keeper_ended(&self) -> bool {
        self.has_keeper_ended
    }

    /// Passes a deadline on to the keeper. Returns true if [`Self::next_check`] may be earlier now.
    pub fn set_deadline(&mut self, source: HoldSource, deadline: Deadline, now: Instant) -> bool {
        let is_overdue = self.response_due(source).is_some_and(|due| now >= due);
        if is_overdue {
            self.give_up(source);
        }
        self.sources[source as usize].deadline = deadline;
        self.publish_deadline(source);
        is_overdue
    }

    fn publish_deadline(&mut self, source: HoldSource) {
        let view = &mut self.sources[source as usize];
        if view.ends_by.is_some() {
            return;
        }
        let followed = self.shared.followed(source);
        view.unfenced_until.take_if(|until| followed > *until || view.counts.all == 0);
        if !view.deadline.is_fenced {
            view.unfenced_until = view.unfenced_until.max(Some(view.deadline.until));
        }
        view.latest = view.latest.max(view.deadline.until);
        self.shared.write(source, view.deadline);
    }

    pub fn order_hold(&mut self, address: IpAddr, id: HoldId, source: HoldSource, now: Instant) {
        self.store((address, id), OrderedHold { source, was_held: false, is_released: false }, now);
        let view = &mut self.sources[source as usize];
        view.newest_hold = view.newest_hold.max(id);
        if view.ends_by.is_some() || self.has_keeper_ended {
            self.give_up(source);
        }
    }

    /// Returns false if the address has no hold whose end is still to be reported.
    pub fn order_release(&mut self, address: IpAddr, now: Instant) -> bool {
        let newest = self.newest_hold(address, HoldId(u64::MAX));
        if let Some((key, hold)) = newest {
            self.store(key, OrderedHold { is_released: true, ..hold }, now);
        }
        newest.is_some()
    }

    /// Returns false if the report is about a hold whose end has been reported.
    pub fn handle_report(&mut self, address: IpAddr, report: KeeperReport, now: Instant) -> bool {
        match report {
            KeeperReport::Held { hold: id, .. } => {
                self.last_answer = now;
                let Some(&hold) = self.holds.get(&(address, id)) else { return false };
                self.store((address, id), OrderedHold { was_held: true, ..hold }, now);
                true
            }
            KeeperReport::Refused { hold, .. } => self.holds.contains_key(&(address, hold)),
            KeeperReport::Removed { hold, .. } => {
                self.last_answer = now;
                let is_news = self.newest_hold(address, hold).is_some();
                while let Some((key, _)) = self.newest_hold(address, hold) {
                    self.forget(key);
                }
                is_news
            }
            _ => true,
        }
    }

    pub fn on_keeper_ended(&mut self) {
        self.has_keeper_ended = true;
        for source in HoldSource::ALL {
            if self.sources[source as usize].counts.all > 0 {
                self.give_up(source);
            }
        }
    }

    /// Returns when [`Self::take_kernel_removals`] is due. `None` if there is no hold.
    pub fn next_check(&self) -> Option<Instant> {
        let next = |source| {
            let SourceView { counts, deadline, .. } = self.sources[source as usize];
            let Some(due) = self.response_due(source) else { return self.removal_due(source) };
            // The next deadline comes before that, and leads to the same check.
            let is_calm = counts.unanswered == 0;
            Some(if is_calm { due.max(deadline.until + UNASKED_REPORT_TIMEOUT) } else { due })
        };
        HoldSource::ALL.into_iter().filter_map(next).min()
    }

    /// Returns a report for each hold that the kernel has ended without the keeper.
    ///
    /// With a fence, that is the case as soon as it is due. Otherwise the address must have
    /// disappeared, or its lifetime must have ended.
    pub fn take_kernel_removals(
        &mut self,
        now: Instant,
        mut is_present: impl FnMut(IpAddr) -> bool,
    ) -> Vec<(IpAddr, KeeperReport)> {
        let mut ended = Vec::new();
        for source in HoldSource::ALL {
            if self.response_due(source).is_some_and(|due| now >= due) {
                self.give_up(source);
            }
            let SourceView { ends_by, unfenced_until, .. } = self.sources[source as usize];
            let is_due = self.removal_due(source).is_some_and(|due| now >= due);
            let Some(end) = ends_by.filter(|_| is_due) else { continue };
            let took = now - (end + FENCE_TOLERANCE);
            let is_certain = unfenced_until.is_none() || took >= VIP_CERTAINLY_GONE;
            let own = self.holds.iter().filter(|(_, hold)| hold.source == source);
            let gone = own.filter(|((address, _), _)| is_certain || !is_present(*address));
            ended.extend(gone.map(|(key, _)| (*key, took)));
        }
        self.next_poll = now + REMOVAL_POLL_INTERVAL;
        let why = RemovalReason::KeeperUnresponsive;
        let report = |((address, hold), took)| {
            self.forget((address, hold));
            (address, KeeperReport::Removed { hold, why, took })
        };
        ended.into_iter().map(report).collect()
    }

    /// Returns when the keeper counts as frozen, unless it does something before. `None` if the
    /// source has no holds, or if they have been given up.
    fn response_due(&self, source: HoldSource) -> Option<Instant> {
        let SourceView { counts, waiting_since, ends_by, .. } = self.sources[source as usize];
        let silent_since = waiting_since.max(self.last_answer);
        let mut due = self.shared.followed(source) + EXPIRY_REPORT_TIMEOUT;
        if counts.begun == 0 {
            due = due.max(silent_since + FIRST_ORDER_TIMEOUT);
        }
        if counts.unanswered > 0 {
            due = due.min(silent_since + ANSWER_TIMEOUT);
        }
        (counts.all > 0 && ends_by.is_none()).then_some(due)
    }

    /// Returns when to check whether the kernel has ended the holds that were given up.
    fn removal_due(&self, source: HoldSource) -> Option<Instant> {
        let SourceView { ends_by, unfenced_until, waiting_since, .. } =
            self.sources[source as usize];
        let silent_since = waiting_since.max(self.last_answer);
        let is_frozen_at = (!self.has_keeper_ended).then(|| silent_since + MIN_ANSWER_GAP);
        let next_poll = unfenced_until.map(|_| self.next_poll);
        Some(ends_by? + FENCE_TOLERANCE).max(is_frozen_at).max(next_poll)
    }

    /// Stops renewing all holds that the source has now.
    fn give_up(&mut self, source: HoldSource) {
        let view = &mut self.sources[source as usize];
        let end = self.shared.withdraw(source, view.newest_hold, view.latest);
        view.ends_by.get_or_insert(end.max(view.waiting_since));
    }

    /// Returns the newest hold of an address that isn't newer than `last`.
    fn newest_hold(
        &self,
        address: IpAddr,
        last: HoldId,
    ) -> Option<((IpAddr, HoldId), OrderedHold)> {
        let newest = self.holds.range((address, HoldId(0))..=(address, last)).next_back();
        newest.map(|(key, hold)| (*key, *hold))
    }

    fn store(&mut self, key: (IpAddr, HoldId), hold: OrderedHold, now: Instant) {
        let view = &mut self.sources[hold.source as usize];
        if view.counts.unanswered == 0 {
            view.waiting_since = now;
        }
        view.counts.add(hold, 1);
        if let Some(old) = self.holds.insert(key, hold) {
            self.sources[old.source as usize].counts.add(old, -1);
        }
    }

    fn forget(&mut self, key: (IpAddr, HoldId)) {
        let Some(hold) = self.holds.remove(&key) else { return };
        let view = &mut self.sources[hold.source as usize];
        view.counts.add(hold, -1);
        if view.counts.all == 0 && view.ends_by.take().is_some() {
            self.publish_deadline(hold.source);
        }
    }
}

#[cfg(test)]
mod tests;
