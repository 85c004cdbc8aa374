//! The last moves and outages of VIPs, and the sentences about them. Pure.
//!
//! The node that causes a change records it, and the nodes pass on what is new to them. So this
//! needs neither a leader nor a disk. No hold depends on it.

use crate::Cause;
use crate::explanation::format_outage;
use kube_vip_holds::{NodeId, Reason};
use serde::{Deserialize, Serialize};
use std::fmt;
use std::net::IpAddr;
use std::time::Duration;

/// Maximum number of changes in the history.
const MAX_CHANGES: usize = 200;
/// Maximum number of VIPs in all changes together.
const MAX_VIPS: usize = 8192;
/// A node that has had a VIP for this long works again: its earlier failures no longer count.
pub const STEADY_HOLD_TIME: Duration = Duration::from_secs(3600);

/// No clock gives a [`Change::order`] this high. A peer that sends one must not use up the numbers.
const ABSURD_ORDER: u64 = u64::MAX / 2;
/// A planned move that leaves clients without an answer for longer has failed.
const MAX_HANDOVER_MS: u32 = 5000;

/// The last changes, the newest one at the end.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct History(Vec<Change>);

/// An entry of the [`History`]. `order` and `node` identify it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Change {
    /// Sorts the changes: ms since 1970, but later than all that its node knew. Clocks can be wrong.
    pub order: u64,
    /// The node that has recorded the change.
    pub node: NodeId,
    /// Seconds since 1970, on the clock of `node`.
    pub at: u64,
    /// What has happened on `node`.
    pub event: Event,
}

/// What has happened on the node of a [`Change`]. Lists of VIPs are sorted.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", rename_all_fields = "camelCase")]
pub enum Event {
    /// The node has got VIPs.
    Moved {
        /// All VIPs that have arrived together, for the same reason.
        vips: Vec<IpAddr>,
        /// From where and why the VIPs have come.
        arrival: Arrival,
    },
    /// Clients have got no answer until now, although no other node has had their VIPs.
    Outage {
        /// The VIPs that answer again.
        vips: Vec<IpAddr>,
        /// Why clients got no answer.
        cause: OutageCause,
        /// The longest outage of any of the `vips`.
        outage_ms: u32,
    },
    /// A command has cordoned or uncordoned `node`.
    CordonSet {
        /// The target of the command, not the node on which it was typed.
        node: NodeId,
        /// False for `uncordon`.
        is_cordoned: bool,
    },
}

/// How a VIP has come to a node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Arrival {
    /// The last holder. `None` if there was none.
    pub from: Option<NodeId>,
    /// Why the last hold has ended. `None` if no running node has seen that.
    pub reason: Option<Reason>,
    /// The node on which a user has ordered the move.
    pub ordered_by: Option<NodeId>,
    /// What was broken on the last holder.
    pub cause: Option<Cause>,
    /// The new holder had no quorum for most of the outage.
    pub lacked_quorum: bool,
    /// The last holder had the VIP for [`STEADY_HOLD_TIME`]. The dates of two changes can't show that,
    /// because they come from two clocks.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub was_steady: bool,
    /// For how many ms clients got no answer. `None` if that isn't known.
    pub outage_ms: Option<u32>,
}

/// Why clients got no answer without a move.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum OutageCause {
    /// The VIP itself didn't answer.
    Silence(Silence),
    /// What runs behind the VIP has failed, and no other node was better.
    Failure(Cause),
}

/// Why a VIP was silent without a move.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Silence {
    /// The daemon or the keeper didn't run in time.
    Stall,
    /// No quorum acknowledged the holder's heartbeats in time.
    NoQuorum,
    /// The VIP's interface had no link.
    NoLink,
    /// Another program removed the VIP.
    Removed,
    /// The holder released the VIP for another reason.
    Released,
}

impl Silence {
    /// Returns the value of the label `cause` in the metrics.
    pub fn label(self) -> &'static str {
        match self {
            Self::Stall => "stall",
            Self::NoQuorum => "no_quorum",
            Self::NoLink => "no_link",
            Self::Removed => "removed",
            Self::Released => "released",
        }
    }
}

impl fmt::Display for OutageCause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Failure(cause) => return f.write_str(&cause.describe("the holder")),
            Self::Silence(Silence::Stall) => "kube-vip or its machine was paused or overloaded",
            Self::Silence(Silence::NoQuorum) => "no quorum of the nodes answered in time",
            Self::Silence(Silence::NoLink) => "its interface had no link",
            Self::Silence(Silence::Removed) => "another program removed the VIP",
            Self::Silence(Silence::Released) => "it released the VIP, and no other node took it",
        })
    }
}

impl History {
    /// Returns all changes, the newest one at the end.
    pub fn changes(&self) -> &[Change] {
        &self.0
    }

    /// Adds what has just happened on `node`, and returns it for the other nodes.
    pub fn record(&mut self, node: NodeId, event: Event, wall_time: Duration) -> Vec<Change> {
        // Drop changes whose order no clock can have given. A faulty peer could otherwise leave no
        // higher number for the new change.
        self.0.retain(|change| change.order < ABSURD_ORDER);

        // Give the new change a higher order than all known changes, even if this node's clock is
        // behind the clocks of other nodes.
        let after_newest = self.0.last().map_or(0, |last| last.order.saturating_add(1));
        let order = after_newest.max(wall_time.as_millis() as u64);
        self.merge(vec![Change { order, node, at: wall_time.as_secs(), event }])
    }

    /// Adds the changes of another node, and returns those that were new.
    pub fn merge(&mut self, changes: Vec<Change>) -> Vec<Change> {
        let mut added = Vec::new();
        for change in changes.into_iter().take(MAX_CHANGES) {
            let fits = change.event.vips().len() <= MAX_VIPS;
            if fits && let Err(place) = self.binary_search(&change) {
                self.0.insert(place, change.clone());
                added.push(change);
            }
        }

        while self.is_too_large() {
            self.0.remove(0);
        }

        // Don't return changes that were dropped again right away. They would count as new each
        // time they arrive, and the nodes would pass them on for ever.
        added.retain(|change| self.binary_search(change).is_ok());
        added
    }

    fn is_too_large(&self) -> bool {
        let vip_count: usize = self.0.iter().map(|change| change.event.vips().len()).sum();
        self.0.len() > MAX_CHANGES || vip_count > MAX_VIPS
    }

    /// Returns where a change is, or else where it belongs, like [`slice::binary_search`].
    fn binary_search(&self, change: &Change) -> Result<usize, usize> {
        let key = (change.order, &change.node);
        self.0.binary_search_by_key(&key, |known| (known.order, &known.node))
    }

    /// Returns the moves of a VIP, the newest one at the end.
    pub fn moves(&self, vip: IpAddr) -> impl DoubleEndedIterator<Item = (&Change, &Arrival)> {
        self.0.iter().filter_map(move |change| match &change.event {
            Event::Moved { vips, arrival } if vips.binary_search(&vip).is_ok() => {
                Some((change, arrival))
            }
            _ => None,
        })
    }

    /// Returns the node that a VIP has last moved to. That node may have lost it since.
    pub fn last_holder(&self, vip: IpAddr) -> Option<&NodeId> {
        self.moves(vip).next_back().map(|(change, _)| &change.node)
    }

    /// Returns how often in a row the node has failed soon after it got the VIP.
    pub fn failures(&self, vip: IpAddr, node: &NodeId) -> u32 {
        let mut count = 0;
        for (change, arrival) in self.moves(vip) {
            let has_left_node = arrival.from.as_ref() == Some(node) && change.node != *node;
            if !has_left_node {
                continue;
            }

            if arrival.was_steady {
                count = 0;
            }
            if arrival.reason.is_some_and(Reason::is_failure) {
                count += 1;
            }
        }
        count
    }
}

/// Adds `new` to `events`, which all belong to one moment. If a listed event differs from `new`
/// only in its VIPs and in the length of the outage, the two are merged.
pub fn collect(events: &mut Vec<Event>, new: Event) {
    for known in events.iter_mut() {
        if known.absorb(&new) {
            return;
        }
    }
    events.push(new);
}

/// Converts the length of an outage to ms. Saturates at 49 days.
pub fn to_outage_ms(length: Duration) -> u32 {
    u32::try_from(length.as_millis()).unwrap_or(u32::MAX)
}

impl Event {
    /// Returns the VIPs that the event concerns, sorted. A cordon has none.
    pub fn vips(&self) -> &[IpAddr] {
        match self {
            Self::Moved { vips, .. } | Self::Outage { vips, .. } => vips,
            Self::CordonSet { .. } => &[],
        }
    }

    /// Returns for how many ms clients got no answer. `None` if that isn't known.
    pub fn outage_ms(&self) -> Option<u32> {
        match self {
            Self::Moved { arrival, .. } => arrival.outage_ms,
            Self::Outage { outage_ms, .. } => Some(*outage_ms),
            Self::CordonSet { .. } => None,
        }
    }

    /// Merges `other` into this event if both are moves, or both are outages, with equal causes.
    /// This event then has the VIPs of both, and the longer outage. Returns true if it has merged.
    fn absorb(&mut self, other: &Self) -> bool {
        let vips = match (self, other) {
            (Self::Moved { vips, arrival }, Self::Moved { arrival: other_arrival, .. })
                if arrival.is_like(other_arrival) =>
            {
                arrival.outage_ms = arrival.outage_ms.max(other_arrival.outage_ms);
                vips
            }
            (
                Self::Outage { vips, cause, outage_ms },
                Self::Outage { cause: other_cause, outage_ms: other_ms, .. },
            ) if cause == other_cause => {
                *outage_ms = (*outage_ms).max(*other_ms);
                vips
            }
            _ => return false,
        };

        for vip in other.vips() {
            if let Err(place) = vips.binary_search(vip) {
                vips.insert(place, *vip);
            }
        }
        true
    }

    /// Returns the sentence about this event on `node`. `status`, the log and hooks all use it.
    pub fn describe(&self, node: &NodeId) -> String {
        let vips = match self.vips() {
            [] => String::new(),
            [only] => only.to_string(),
            [first, others @ ..] => format!("{first} and {} more", others.len()),
        };
        match self {
            Self::Moved { arrival, .. } => format!("{vips}: {}", arrival.describe_move(node)),
            Self::Outage { cause, outage_ms, .. } => {
                format!(
                    "{vips}: back after no answer for {} on {node} ({cause})",
                    format_outage((*outage_ms).into())
                )
            }
            Self::CordonSet { node: other, is_cordoned } => {
                let done = if *is_cordoned { "cordoned" } else { "uncordoned" };
                format!("{other} was {done} with a command on {node}")
            }
        }
    }
}

impl Change {
    /// Returns false if the change was planned.
    pub fn is_failure(&self) -> bool {
        match &self.event {
            Event::Moved { arrival, .. } => arrival.is_failure(),
            Event::Outage { .. } => true,
            Event::CordonSet { .. } => false,
        }
    }
}

impl fmt::Display for Change {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.event.describe(&self.node))
    }
}

impl Arrival {
    /// Returns the fixed name of the move's reason, for scripts.
    pub fn code(&self) -> &'static str {
        match (&self.from, self.reason) {
            (None, _) => "first-holder",
            (Some(_), None) => "restart",
            (Some(_), Some(reason)) => reason.code(),
        }
    }

    fn is_failure(&self) -> bool {
        // The VIP has come to its first holder, so no earlier holder can have failed.
        if self.from.is_none() {
            return false;
        }

        let was_unplanned = self.reason.is_none_or(Reason::is_failure);
        let was_slow = self.outage_ms.is_some_and(|ms| ms > MAX_HANDOVER_MS);
        was_unplanned || was_slow || self.lacked_quorum
    }

    /// Returns true if the real outage may have been shorter than `outage_ms`. When a holder is
    /// lost, the outage counts from its last message, but it may have served clients after that.
    pub fn is_upper_bound(&self) -> bool {
        self.reason == Some(Reason::Lost) && self.outage_ms.is_some()
    }

    /// Returns true if both arrivals differ at most in the length of the outage.
    fn is_like(&self, other: &Self) -> bool {
        // Compare with a copy of `other` whose outage is made equal to this arrival's.
        *self == Self { outage_ms: self.outage_ms, ..other.clone() }
    }

    fn describe_move(&self, to: &NodeId) -> String {
        let code = self.code();
        let Some(from) = &self.from else { return format!("on {to} ({code})") };

        let what = match self.reason {
            None => format!("on {to}"),
            Some(_) if from == to => format!("back on {to}"),
            Some(_) if self.is_failure() => format!("failover from {from} to {to}"),
            Some(_) => format!("handover from {from} to {to}"),
        };
        let outage =
            self.outage_ms.map_or("an unknown time".to_owned(), |ms| format_outage(ms.into()));
        let bound = if self.is_upper_bound() { " at most" } else { "" };
        format!("{what} ({code}): {}; no answer for {outage}{bound}", self.describe(to))
    }

    /// Says why the VIP has come to the node `to`.
    pub fn describe(&self, to: &NodeId) -> String {
        let Some(from) = &self.from else { return "first holder".to_owned() };
        let Some(reason) = self.reason else {
            return format!("{from} had it last, and then the nodes were off or had no quorum");
        };

        let cause = self
            .cause
            .as_ref()
            .map(|cause| format!(" ({})", cause.describe(from)))
            .unwrap_or_default();
        match (reason, &self.ordered_by) {
            (Reason::Handover | Reason::Together, Some(by)) => {
                format!("ordered with a command on {by}")
            }
            (Reason::Handover, None) => "ordered with a command".to_owned(),
            (Reason::NoQuorum, _) => format!("{from} had no quorum"),
            (Reason::Stopped, _) if self.lacked_quorum && from != to => {
                format!("{from} was stopped, and the others had no quorum")
            }
            (Reason::Lost, _) if self.lacked_quorum => {
                format!("there was no quorum, and {from} was off or cut off")
            }
            (Reason::Stopped, _) if from == to => "it was restarted".to_owned(),
            (Reason::Stopped, _) => format!("{from} was stopped"),
            (Reason::Lost, _) if from == to => "it was lost, and is back".to_owned(),
            (Reason::Lost, _) => {
                format!("{from} was lost (power, network, a crash or a long pause)")
            }
            (Reason::Unable, _) if from == to => "it can serve it again".to_owned(),
            (Reason::Unable | Reason::Fitter, _) => {
                format!("{from} could not serve it any more{cause}")
            }
            (Reason::Removed, _) => format!("it was removed from the configuration of {from}"),
            (Reason::Cordoned, _) => format!("{from} was cordoned"),
            (Reason::Together, None) => "the other VIPs of its group are there".to_owned(),
            (Reason::Preferred, _) => "preferred node".to_owned(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const VIP: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(10, 0, 0, 9));

    fn moved(history: &mut History, secs: u64, from: u64, reason: Reason, to: u64) -> Vec<Change> {
        let arrival =
            Arrival { from: Some(from.into()), reason: Some(reason), ..Arrival::default() };
        history.record(
            to.into(),
            Event::Moved { vips: vec![VIP], arrival },
            Duration::from_secs(secs),
        )
    }

    #[test]
    fn a_wrong_clock_does_not_change_the_order() {
        let mut first = History::default();
        let mut second = History::default();
        second.merge(moved(&mut first, 1_800_000_000, 2, Reason::Lost, 1));
        first.merge(moved(&mut second, 5, 1, Reason::Lost, 2));
        assert_eq!((first.last_holder(VIP), &first), (Some(&2.into()), &second));
    }

    #[test]
    fn a_peer_can_not_use_up_the_numbers() {
        let mut history = History::default();
        let first = moved(&mut history, 1, 1, Reason::Lost, 2).remove(0);
        history.merge(vec![Change { order: u64::MAX, ..first }]);
        assert_eq!(moved(&mut history, 2, 1, Reason::Lost, 2).len(), 1);
    }

    #[test]
    fn only_news_that_is_kept_is_passed_on() {
        let mut history = History::default();
        let oldest = moved(&mut history, 1, 1, Reason::Lost, 2);
        assert_eq!(history.merge(oldest.clone()), []);
        for secs in 2..300 {
            moved(&mut history, secs, 1, Reason::Lost, 2);
        }
        assert_eq!((history.merge(oldest), history.changes().len()), (vec![], MAX_CHANGES));
    }

    #[test]
    fn the_first_hold_is_no_failure_but_one_after_a_restart_is() {
        let first = Arrival::default();
        let after_restart = Arrival { from: Some(1.into()), ..Arrival::default() };
        assert_eq!((first.code(), first.is_failure()), ("first-holder", false));
        assert_eq!((after_restart.code(), after_restart.is_failure()), ("restart", true));
    }

    #[test]
    fn failures_count_until_a_hold_has_lasted() {
        let mut history = History::default();
        for (secs, reason) in [(100, Reason::Lost), (200, Reason::Cordoned), (300, Reason::Unable)]
        {
            moved(&mut history, secs - 50, 2, Reason::Preferred, 1);
            moved(&mut history, secs, 1, reason, 2);
        }
        assert_eq!(history.failures(VIP, &1.into()), 2);

        moved(&mut history, 400, 2, Reason::Preferred, 1);
        moved(&mut history, 90_000, 1, Reason::Lost, 2);
        assert_eq!(history.failures(VIP, &1.into()), 3, "a wrong date is no steady hold");

        moved(&mut history, 90_100, 2, Reason::Preferred, 1);
        let from = Some(1.into());
        let arrival =
            Arrival { from, reason: Some(Reason::Lost), was_steady: true, ..Arrival::default() };
        history.record(2.into(), Event::Moved { vips: vec![VIP], arrival }, Duration::ZERO);
        assert_eq!(history.failures(VIP, &1.into()), 1);
    }
}
