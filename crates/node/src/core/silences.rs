//! Notices when this node was silent, and when a silent peer returns. Pure.
//!
//! A holder bears each short silence, because a move breaks connections. But a node whose silences
//! add up is *unsteady*, and leaves its VIPs to a steady one. Standbys count their silences in the
//! same way, so a fault of all nodes leaves no steady node, and moves nothing.

use kube_vip_holds::{Instant, NodeId, Timing};
use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::time::Duration;

/// A silence counts for this many leases: a minute, by default.
const WINDOW_LEASES: u32 = 20;
/// A node keeps failing if its silences add up to this many of the longest hiccups: two leases.
const FAILING_HICCUPS: u32 = 3;
/// Limits the memory for a link that flaps very fast.
const MAX_SILENCES: usize = 256;

/// What follows from a node's recent silences.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Steadiness {
    /// The silences are no more than one hiccup.
    #[default]
    Steady,
    /// They are no reason to give a VIP up, but no other node gives way to this one.
    Doubtful,
    /// The node keeps failing, but no peer is better off.
    Failing,
    /// The node has kept failing while a peer was steady. This lasts until the node is steady too.
    GivingWay,
}

/// The recent times in which this node couldn't have answered a client.
#[derive(Default)]
pub(crate) struct Silences {
    pub steadiness: Steadiness,
    /// The oldest comes first. They don't overlap.
    recent: VecDeque<Range<Instant>>,
    answered_at: Option<Instant>,
    /// Until then, even a single unanswered heartbeat is a silence.
    strict_until: Instant,
}

impl Silences {
    /// Counts even single unanswered heartbeats until `time`.
    pub(crate) fn be_strict_until(&mut self, time: Instant) {
        self.strict_until = time;
    }

    /// Records an answer that shows that this node runs, and can send and receive. A late one ends
    /// a silence.
    pub(crate) fn on_answer(&mut self, timing: Timing, now: Instant) {
        let Some(last_answer) = self.answered_at.replace(now) else { return };

        let has_missed_several = now > last_answer + timing.heartbeat * 5 / 2;
        let is_strict = now < self.strict_until;
        if has_missed_several || (is_strict && is_late(last_answer, timing, now)) {
            // It began somewhere between two heartbeats.
            self.record(last_answer + timing.heartbeat / 2, now);
        }
    }

    /// Records an answer of a pair's router. A late one ends no silence: the router answers a split
    /// pair in turns, and that is one fault, not many.
    pub(crate) fn on_router_answer(&mut self, timing: Timing, now: Instant) {
        if self.answered_at.is_some_and(|last_answer| !is_late(last_answer, timing, now)) {
            self.answered_at = Some(now);
        }
    }

    /// Records a silence that ends now. One that is noticed in several ways only counts once.
    pub(crate) fn record(&mut self, mut since: Instant, now: Instant) {
        while let Some(last) = self.recent.back()
            && last.end >= since
        {
            since = since.min(last.start);
            self.recent.pop_back();
        }

        if self.recent.len() == MAX_SILENCES {
            self.recent.pop_front();
        }
        self.recent.push_back(since..now);
    }

    pub(crate) fn was_silent_after(&self, time: Instant) -> bool {
        self.recent.back().is_some_and(|last| last.end > time)
    }

    /// Forgets old silences, and updates [`Self::steadiness`].
    pub(crate) fn judge(
        &mut self,
        has_steady_peer: impl FnOnce() -> bool,
        lease: Duration,
        now: Instant,
    ) {
        self.recent.retain(|silence| now < silence.end + lease * WINDOW_LEASES);

        // One long outage, such as the reboot of a switch, isn't a fault that keeps coming back.
        let hiccup = longest_hiccup(lease);
        let lengths = self.recent.iter().map(|silence| hiccup.min(silence.end - silence.start));
        let total: Duration = lengths.sum();
        // After a fault of all nodes, one of them is the first to be steady again. By then, a move
        // would cure nothing.
        let has_just_failed = self.recent.back().is_some_and(|last| now < last.end + hiccup);

        self.steadiness = if total <= hiccup {
            Steadiness::Steady
        } else if self.steadiness == Steadiness::GivingWay {
            Steadiness::GivingWay
        } else if total < hiccup * FAILING_HICCUPS {
            Steadiness::Doubtful
        } else if has_just_failed && has_steady_peer() {
            Steadiness::GivingWay
        } else {
            Steadiness::Failing
        };
    }
}

/// When each connected peer was last heard.
#[derive(Default)]
pub(crate) struct PeerContacts(BTreeMap<NodeId, Instant>);

impl PeerContacts {
    /// Records a peer's heartbeat or acknowledgement. Returns true if it is the first of its
    /// connection, or ends a silence.
    pub(crate) fn on_heard(&mut self, peer: &NodeId, lease: Duration, now: Instant) -> bool {
        let last_heard = self.0.insert(peer.clone(), now);
        last_heard.is_none_or(|heard_at| now > heard_at + longest_hiccup(lease))
    }

    pub(crate) fn forget(&mut self, peer: &NodeId) {
        self.0.remove(peer);
    }
}

/// One of a pair asks its router when its partner is late by half a heartbeat. If the router
/// answers, the silence was the partner's.
fn is_late(last_answer: Instant, timing: Timing, now: Instant) -> bool {
    let grace = timing.heartbeat * 3 / 4;
    now > last_answer + timing.heartbeat + grace
}

/// Returns the longest silence that never moves a VIP by itself.
fn longest_hiccup(lease: Duration) -> Duration {
    lease * 2 / 3
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_split_pair_counts_one_silence() {
        let lease = Duration::from_secs(3);
        let timing =
            Timing { heartbeat: lease / 5, lease, removal_time: Duration::ZERO, is_fenced: true };
        let at = |seconds| Instant::default() + Duration::from_secs(seconds);

        let mut silences = Silences::default();
        silences.on_answer(timing, at(0));
        for seconds in [4, 8, 12, 16] {
            silences.on_router_answer(timing, at(seconds));
        }
        silences.on_answer(timing, at(20));

        silences.judge(|| true, timing.lease, at(20));
        assert_eq!(silences.steadiness, Steadiness::Steady);
    }
}
