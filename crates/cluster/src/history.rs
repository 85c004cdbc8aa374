//! The last moves of VIPs, and other changes that `status` shows. Pure.
//!
//! The node that causes a change records it, and the nodes pass on what is new to them. So this
//! needs neither a leader nor a disk. No hold depends on it.

use kube_vip_holds::{NodeId, Reason};
use serde::{Deserialize, Serialize};
use std::net::IpAddr;
use std::time::Duration;

/// Maximum number of changes.
const MAX_CHANGES: usize = 48;
/// Maximum number of VIPs in all of them together.
const MAX_ADDRESSES: usize = 8192;
/// A node that has had a VIP for this long works again: its earlier failures no longer count.
const STEADY_HOLD_SECS: u64 = 3600;

/// The last changes, the newest one at the end.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct History(Vec<Change>);

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Change {
    /// Sorts the changes: ms since 1970, but later than all that its node knew. Clocks can be wrong.
    pub order: u64,
    /// The node that has recorded it.
    pub node: NodeId,
    /// Seconds since 1970, on that node's clock.
    pub unix_secs: u64,
    pub event: Event,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Event {
    /// The node has got these VIPs, which are sorted.
    Moved(Vec<IpAddr>, Arrival),
    /// A command on the node has cordoned or uncordoned `node`.
    CordonSet { node: NodeId, is_cordoned: bool },
}

/// How a VIP has come to a node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Arrival {
    /// The last holder, and why its hold has ended. `None` if there was none.
    pub from: Option<(NodeId, Reason)>,
    /// The node on which a user has ordered the move.
    pub ordered_by: Option<NodeId>,
    /// What was broken on the last holder, in its own words. If that is the same node: why the VIP
    /// was silent.
    pub cause: Option<String>,
    /// The new holder had no quorum for most of the outage.
    pub lacked_quorum: bool,
    /// For how many ms clients got no answer. `None` if that isn't known.
    pub outage_ms: Option<u32>,
}

impl History {
    pub fn changes(&self) -> &[Change] {
        &self.0
    }

    /// Adds what has just happened on `node`, and returns it for the other nodes.
    pub fn record(&mut self, node: NodeId, event: Event, wall_time: Duration) -> Vec<Change> {
        let next = self.0.last().map_or(0, |last| last.order.saturating_add(1));
        let order = next.max(wall_time.as_millis() as u64);
        self.merge(vec![Change { order, node, unix_secs: wall_time.as_secs(), event }])
    }

    /// Adds the changes of another node, and returns those that were new.
    pub fn merge(&mut self, mut changes: Vec<Change>) -> Vec<Change> {
        changes.truncate(MAX_CHANGES);
        changes.retain(|change| {
            let place = self.find(change).err().filter(|_| change.address_count() <= MAX_ADDRESSES);
            place.map(|place| self.0.insert(place, change.clone())).is_some()
        });
        while self.0.len() > MAX_CHANGES
            || self.0.iter().map(Change::address_count).sum::<usize>() > MAX_ADDRESSES
        {
            self.0.remove(0);
        }
        changes.retain(|change| self.find(change).is_ok());
        changes
    }

    fn find(&self, change: &Change) -> Result<usize, usize> {
        self.0.binary_search_by_key(&(change.order, &change.node), |it| (it.order, &it.node))
    }

    /// Returns the moves of a VIP, the newest one at the end.
    pub fn moves(&self, address: IpAddr) -> impl DoubleEndedIterator<Item = (&Change, &Arrival)> {
        self.0.iter().filter_map(move |change| match &change.event {
            Event::Moved(addresses, arrival) if addresses.binary_search(&address).is_ok() => {
                Some((change, arrival))
            }
            _ => None,
        })
    }

    pub fn last_holder(&self, address: IpAddr) -> Option<&NodeId> {
        self.moves(address).next_back().map(|(change, _)| &change.node)
    }

    /// Returns how often in a row the node has failed soon after it got the VIP, and when it
    /// last failed, in seconds since 1970.
    pub fn failures(&self, address: IpAddr, node: &NodeId) -> (u32, u64) {
        let (mut count, mut last_failed, mut got_at) = (0, 0, 0);
        for (change, arrival) in self.moves(address) {
            match &arrival.from {
                _ if change.node == *node => got_at = change.unix_secs,
                Some((from, reason)) if from == node => {
                    if change.unix_secs.saturating_sub(got_at) >= STEADY_HOLD_SECS {
                        count = 0;
                    }
                    if reason.is_failure() {
                        (count, last_failed) = (count + 1, change.unix_secs);
                    }
                }
                _ => {}
            }
        }
        (count, last_failed)
    }
}

impl Change {
    fn address_count(&self) -> usize {
        match &self.event {
            Event::Moved(addresses, _) => addresses.len(),
            Event::CordonSet { .. } => 0,
        }
    }
}

impl Arrival {
    /// Returns the fixed name of its reason.
    pub fn code(&self) -> &'static str {
        self.from.as_ref().map_or("first-holder", |(_, reason)| reason.code())
    }

    /// Says why the VIP has come to the node `to`.
    pub fn describe(&self, to: &NodeId) -> String {
        let Some((from, reason)) = &self.from else { return "first holder".to_owned() };
        let cause = self.cause.as_ref().map(|it| format!(" ({it})")).unwrap_or_default();
        match (reason, &self.ordered_by) {
            _ if self.outage_ms.is_none() => "the nodes were off, or had no quorum".to_owned(),
            _ if from == to && self.cause.is_some() => format!("no move, but silent{cause}"),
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
            (Reason::Lost, _) => format!("{from} was lost"),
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

    const ADDRESS: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(10, 0, 0, 9));

    fn moved(history: &mut History, secs: u64, from: u64, reason: Reason, to: u64) -> Vec<Change> {
        let arrival = Arrival { from: Some((from.into(), reason)), ..Arrival::default() };
        history.record(to.into(), Event::Moved(vec![ADDRESS], arrival), Duration::from_secs(secs))
    }

    #[test]
    fn a_wrong_clock_does_not_change_the_order() {
        let (mut first, mut second) = (History::default(), History::default());
        second.merge(moved(&mut first, 1_800_000_000, 2, Reason::Lost, 1));
        first.merge(moved(&mut second, 5, 1, Reason::Lost, 2));
        assert_eq!((first.last_holder(ADDRESS), &first), (Some(&2.into()), &second));
    }

    #[test]
    fn only_news_that_is_kept_is_passed_on() {
        let mut history = History::default();
        let oldest = moved(&mut history, 1, 1, Reason::Lost, 2);
        assert_eq!(history.merge(oldest.clone()), []);
        (2..60).for_each(|secs| drop(moved(&mut history, secs, 1, Reason::Lost, 2)));
        assert_eq!((history.merge(oldest), history.changes().len()), (vec![], MAX_CHANGES));
    }

    #[test]
    fn failures_count_until_a_hold_has_lasted() {
        let mut history = History::default();
        for (secs, reason) in [(100, Reason::Lost), (200, Reason::Cordoned), (300, Reason::Unable)]
        {
            moved(&mut history, secs - 50, 2, Reason::Preferred, 1);
            moved(&mut history, secs, 1, reason, 2);
        }
        assert_eq!(history.failures(ADDRESS, &1.into()), (2, 300));
        moved(&mut history, 400, 2, Reason::Preferred, 1);
        moved(&mut history, 4000, 1, Reason::Lost, 2);
        assert_eq!(history.failures(ADDRESS, &1.into()), (1, 4000));
    }
}
