//! What the daemon knows about the keeper's holds. No I/O: it only uses the shared deadlines.
//!
//! It detects that the kernel has ended holds without the keeper. A healthy keeper follows a new
//! deadline long before the old one. If that has passed, the keeper is frozen, or so late that the
//! kernel fence has blocked the VIPs. The daemon must know that immediately, because nothing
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
/// A keeper that removes many VIPs reports one after the other. It only counts as frozen after
/// this time without an answer.
const MIN_ANSWER_GAP: Duration = Duration::from_millis(50);
/// How often to check whether the kernel has removed VIPs at the end of their lifetime.
const REMOVAL_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Sorts the holds of one VIP together, the oldest first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct HoldKey {
    vip: IpAddr,
    id: HoldId,
}

/// A hold that has not been reported as ended.
#[derive(Clone, Copy, Debug)]
struct OrderedHold {
    source: HoldSource,
    /// The keeper has reported that it has the VIP.
    was_held: bool,
    is_released: bool,
}

impl OrderedHold {
    /// Returns true if the keeper owes a `Held` or a `Removed`.
    const fn is_unanswered(self) -> bool {
        !self.was_held || self.is_released
    }
}

/// How many holds a source has.
#[derive(Clone, Copy, Debug, Default)]
struct HoldCounts {
    all: usize,
    /// Holds that the keeper has begun, so that it has to follow the deadline.
    begun: usize,
    /// Holds about which the keeper owes a report.
    unanswered: usize,
}

impl HoldCounts {
    fn add(&mut self, hold: OrderedHold) {
        self.all += 1;
        self.begun += usize::from(hold.was_held);
        self.unanswered += usize::from(hold.is_unanswered());
    }

    fn remove(&mut self, hold: OrderedHold) {
        debug_assert!(self.all > 0, "each stored hold has been counted");
        self.all -= 1;
        self.begun -= usize::from(hold.was_held);
        self.unanswered -= usize::from(hold.is_unanswered());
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
    /// `None`: the kernel blocks the VIPs at the deadline.
    unfenced_until: Option<Instant>,
    /// When the holds end even if the keeper never responds. `None` while they are being renewed.
    ends_by: Option<Instant>,
}

/// The holds that the daemon has ordered, until their end is reported.
#[derive(Debug)]
pub struct KeeperView {
    shared: Arc<SharedDeadlines>,
    holds: BTreeMap<HoldKey, OrderedHold>,
    sources: [SourceView; HoldSource::ALL.len()],
    /// When the keeper last reported the beginning or end of a hold.
    last_answer: Instant,
    /// The host's addresses aren't read again before this time.
    next_poll: Instant,
    has_keeper_ended: bool,
}

impl KeeperView {
    /// Creates a view without holds, which writes the deadlines to `shared`.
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

    /// Returns true after [`Self::on_keeper_ended`].
    pub const fn has_keeper_ended(&self) -> bool {
        self.has_keeper_ended
    }

    /// Passes a deadline on to the keeper. Returns true if [`Self::next_check`] may be earlier now.
    pub fn set_deadline(&mut self, source: HoldSource, deadline: Deadline, now: Instant) -> bool {
        let is_overdue = self.is_overdue(source, now);
        if is_overdue {
            self.give_up(source);
        }

        self.sources[source as usize].deadline = deadline;
        self.publish_deadline(source);
        is_overdue
    }

    /// Writes the source's deadline to shared memory, unless its holds have been given up.
    fn publish_deadline(&mut self, source: HoldSource) {
        let view = &mut self.sources[source as usize];
        if view.ends_by.is_some() {
            return;
        }

        // Forget the last unfenced deadline once the keeper follows a later deadline, or the source
        // has no holds. Until then, a VIP may be present that the fence wouldn't block.
        let followed = self.shared.followed(source);
        let is_superseded = view.unfenced_until.is_some_and(|until| followed > until);
        if is_superseded || view.counts.all == 0 {
            view.unfenced_until = None;
        }
        if !view.deadline.is_fenced {
            view.unfenced_until = view.unfenced_until.max(Some(view.deadline.until));
        }

        view.latest = view.latest.max(view.deadline.until);
        self.shared.write(source, view.deadline);
    }

    /// Records an order to hold a VIP. The caller sends the order.
    pub fn order_hold(&mut self, vip: IpAddr, id: HoldId, source: HoldSource, now: Instant) {
        self.store(
            HoldKey { vip, id },
            OrderedHold { source, was_held: false, is_released: false },
            now,
        );
        let view = &mut self.sources[source as usize];
        view.newest_hold = view.newest_hold.max(id);

        // Give the new hold up at once if the keeper has ended, or if the source's other holds have
        // been given up. The kernel can only end all holds of a source together.
        if view.ends_by.is_some() || self.has_keeper_ended {
            self.give_up(source);
        }
    }

    /// Records an order to release a VIP. Returns false if there is no hold left to release.
    pub fn order_release(&mut self, vip: IpAddr, now: Instant) -> bool {
        let Some((key, hold)) = self.newest_hold(vip, HoldId(u64::MAX)) else { return false };

        self.store(key, OrderedHold { is_released: true, ..hold }, now);
        true
    }

    /// Records a report. Returns false if it is outdated, because the end of its hold has been reported.
    pub fn handle_report(&mut self, vip: IpAddr, report: KeeperReport, now: Instant) -> bool {
        match report {
            KeeperReport::Held { hold: id, .. } => {
                self.last_answer = now;
                let Some(&hold) = self.holds.get(&HoldKey { vip, id }) else { return false };
                self.store(HoldKey { vip, id }, OrderedHold { was_held: true, ..hold }, now);
                true
            }
            KeeperReport::Refused { hold, .. } => {
                self.holds.contains_key(&HoldKey { vip, id: hold })
            }
            KeeperReport::Removed { hold, .. } => {
                self.last_answer = now;

                // The report also covers all earlier holds of the VIP.
                let is_news = self.newest_hold(vip, hold).is_some();
                while let Some((key, _)) = self.newest_hold(vip, hold) {
                    self.forget(key);
                }
                is_news
            }
            _ => true,
        }
    }

    /// Gives up all holds. [`Self::take_kernel_removals`] will report their end.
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
        HoldSource::ALL.into_iter().filter_map(|source| self.next_check_of(source)).min()
    }

    fn next_check_of(&self, source: HoldSource) -> Option<Instant> {
        let Some(due) = self.response_due(source) else { return self.removal_due(source) };

        let view = &self.sources[source as usize];
        if view.counts.unanswered > 0 {
            return Some(due);
        }

        // The keeper owes no report, so the check is put off until after the deadline.
        // `set_deadline` checks the keeper too, and a wake-up is only needed if it isn't called
        // again.
        Some(due.max(view.deadline.until + UNASKED_REPORT_TIMEOUT))
    }

    /// Returns a report for each hold that the kernel has ended without the keeper.
    ///
    /// With a fence, the holds count as ended shortly after their deadline. Without a fence, the
    /// VIP must also have disappeared from the host, or its lifetime must have ended.
    pub fn take_kernel_removals(
        &mut self,
        now: Instant,
        mut is_present: impl FnMut(IpAddr) -> bool,
    ) -> Vec<(IpAddr, KeeperReport)> {
        let mut ended = Vec::new();
        for source in HoldSource::ALL {
            if self.is_overdue(source, now) {
                self.give_up(source);
            }

            let SourceView { ends_by, unfenced_until, .. } = self.sources[source as usize];
            let Some(ends_by) = ends_by else { continue };
            let is_due = self.removal_due(source).is_some_and(|due| now >= due);
            if !is_due {
                continue;
            }

            // The fence has blocked the VIPs by now. Without a fence, they are only certain to be
            // gone after their longest lifetime ("The kernel enforces the deadline" in
            // docs/safety.md).
            let took = now - (ends_by + FENCE_TOLERANCE);
            let is_fenced = unfenced_until.is_none();
            let are_all_silent = is_fenced || took >= VIP_CERTAINLY_GONE;
            for (key, hold) in &self.holds {
                if hold.source == source && (are_all_silent || !is_present(key.vip)) {
                    ended.push((*key, took));
                }
            }
        }
        self.next_poll = now + REMOVAL_POLL_INTERVAL;

        let mut reports = Vec::with_capacity(ended.len());
        for (key, took) in ended {
            self.forget(key);
            let why = RemovalReason::KeeperUnresponsive;
            reports.push((key.vip, KeeperReport::Removed { hold: key.id, why, took }));
        }
        reports
    }

    /// Returns true if the keeper counts as frozen, and the source's holds haven't been given up yet.
    fn is_overdue(&self, source: HoldSource, now: Instant) -> bool {
        self.response_due(source).is_some_and(|due| now >= due)
    }

    /// Returns when the keeper counts as frozen, unless it does something before. `None` if the
    /// source has no holds, or if they have been given up.
    fn response_due(&self, source: HoldSource) -> Option<Instant> {
        let view = &self.sources[source as usize];
        if view.counts.all == 0 || view.ends_by.is_some() {
            return None;
        }

        // A healthy keeper follows a new deadline or reports the end of the old one.
        let mut due = self.shared.followed(source) + EXPIRY_REPORT_TIMEOUT;

        let silent_since = view.waiting_since.max(self.last_answer);
        if view.counts.begun == 0 {
            // The keeper follows no deadline until it has read the first order.
            due = due.max(silent_since + FIRST_ORDER_TIMEOUT);
        }
        if view.counts.unanswered > 0 {
            // The keeper's loop may be stuck while its other thread still follows the deadlines.
            due = due.min(silent_since + ANSWER_TIMEOUT);
        }
        Some(due)
    }

    /// Returns when to check whether the kernel has ended the holds that were given up.
    fn removal_due(&self, source: HoldSource) -> Option<Instant> {
        let view = &self.sources[source as usize];
        let mut due = view.ends_by? + FENCE_TOLERANCE;

        if !self.has_keeper_ended {
            // Wait until the keeper has been silent for a moment. It may still be reporting one
            // removal after the other.
            let silent_since = view.waiting_since.max(self.last_answer);
            due = due.max(silent_since + MIN_ANSWER_GAP);
        }
        if view.unfenced_until.is_some() {
            // Limit the rate of checks, because without a fence each reads the host's addresses.
            due = due.max(self.next_poll);
        }
        Some(due)
    }

    /// Stops renewing all holds that the source has now.
    fn give_up(&mut self, source: HoldSource) {
        let view = &mut self.sources[source as usize];
        let end = self.shared.withdraw(source, view.newest_hold, view.latest);
        view.ends_by.get_or_insert(end.max(view.waiting_since));
    }

    /// Returns the newest hold of a VIP that isn't newer than `last`.
    fn newest_hold(&self, vip: IpAddr, last: HoldId) -> Option<(HoldKey, OrderedHold)> {
        let keys = HoldKey { vip, id: HoldId(0) }..=HoldKey { vip, id: last };
        let newest = self.holds.range(keys).next_back();
        newest.map(|(key, hold)| (*key, *hold))
    }

    /// Adds or replaces a hold, and keeps the counts right.
    fn store(&mut self, key: HoldKey, hold: OrderedHold, now: Instant) {
        let view = &mut self.sources[hold.source as usize];
        if view.counts.unanswered == 0 {
            view.waiting_since = now;
        }

        view.counts.add(hold);
        if let Some(old) = self.holds.insert(key, hold) {
            self.sources[old.source as usize].counts.remove(old);
        }
    }

    fn forget(&mut self, key: HoldKey) {
        let Some(hold) = self.holds.remove(&key) else { return };
        let view = &mut self.sources[hold.source as usize];
        view.counts.remove(hold);

        // When all holds that were given up have ended, the keeper may have a deadline again.
        if view.counts.all == 0 && view.ends_by.is_some() {
            view.ends_by = None;
            self.publish_deadline(hold.source);
        }
    }
}

#[cfg(test)]
mod tests;
