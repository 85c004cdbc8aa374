//! Which node has each VIP on its interface, or had it last, according to the bids.
//!
//! This is for people, and for the next holder. Safety doesn't depend on it.

use super::MAX_ADDRESSES;
use crate::{Bidder, Departure, Instant, NodeId, Reason, RunId, Stance};
use std::collections::BTreeMap;
use std::net::IpAddr;

#[derive(Clone, Debug, Default, Hash)]
pub(super) struct Holders(BTreeMap<IpAddr, Tenure>);

#[derive(Clone, Debug, Hash)]
struct Tenure {
    node: NodeId,
    run: RunId,
    /// Why it ends, as far as is known.
    reason: Reason,
    ended_at: Option<Instant>,
}

impl Holders {
    pub(crate) fn holder(&self, address: IpAddr) -> Option<&NodeId> {
        self.0.get(&address).filter(|tenure| tenure.ended_at.is_none()).map(|tenure| &tenure.node)
    }

    /// Returns how the last hold has ended. If it seems to go on, another voter will know better.
    pub(crate) fn departure(&self, address: IpAddr, now: Instant) -> Option<Departure> {
        let Tenure { node, reason, ended_at, .. } = self.0.get(&address)?;
        Some(Departure { node: node.clone(), reason: *reason, ago: now - (*ended_at)? })
    }

    /// Returns true if the last hold has ended, although nobody wanted that.
    pub(crate) fn was_cut_off(&self, address: IpAddr) -> bool {
        let ended = self.0.get(&address).filter(|tenure| tenure.ended_at.is_some());
        ended.is_some_and(|tenure| matches!(tenure.reason, Reason::Lost | Reason::NoQuorum))
    }

    /// Follows the bids for a VIP. If two contradict, the node that was heard last is right.
    pub(crate) fn update(
        &mut self,
        address: IpAddr,
        bidders: &[Bidder],
        heard_at: impl Fn(RunId) -> Option<Instant>,
        now: Instant,
    ) {
        let has_room = self.0.len() < MAX_ADDRESSES || self.0.contains_key(&address);
        let current = self.0.get_mut(&address).filter(|tenure| tenure.ended_at.is_none());
        let has_address = |bidder: &&Bidder| match bidder.bid.stance {
            Stance::Holding => has_room,
            Stance::Leaving(_) => current.as_ref().is_some_and(|tenure| tenure.run == bidder.run),
            _ => false,
        };
        let newest = bidders.iter().filter(has_address).max_by_key(|bidder| heard_at(bidder.run));
        match (newest.map(|it| (*it, it.bid.stance)), current) {
            (Some((Bidder { node, run, .. }, Stance::Holding)), _) => {
                let tenure =
                    Tenure { node: node.clone(), run, reason: Reason::Lost, ended_at: None };
                self.0.insert(address, tenure);
            }
            (Some((_, Stance::Leaving(reason))), Some(tenure)) => {
                tenure.reason = reason;
                // It stops answering at the deadline, however long the removal takes.
                tenure.ended_at = (reason == Reason::NoQuorum).then_some(now);
            }
            (_, Some(Tenure { reason: Reason::Removed, .. })) => _ = self.0.remove(&address),
            (_, Some(tenure)) => tenure.ended_at = Some(now),
            (_, None) => {}
        }
    }

    /// Ends the holds of a process that was last known to run at `at`. Returns their VIPs.
    pub(crate) fn end_run(&mut self, run: RunId, at: Instant) -> Vec<IpAddr> {
        let own = self.0.iter_mut().filter(|(_, it)| it.run == run && it.ended_at.is_none());
        let end = |(address, tenure): (&IpAddr, &mut Tenure)| {
            tenure.ended_at = Some(at);
            *address
        };
        own.map(end).collect()
    }

    pub(crate) fn keep_only(&mut self, is_known: impl Fn(&IpAddr) -> bool) {
        self.0.retain(|address, tenure| tenure.ended_at.is_none() || is_known(address));
    }
}
