//! The only place that decides which node should hold a VIP.
//!
//! The choice depends on nothing but the bids. So all voters put the candidates in the same order,
//! however outdated their own configuration is. The best candidate that reaches a quorum is
//! then the choice of that quorum, and votes can't stay split.

use crate::{NodeId, RunId, fingerprint, mix_bits};
use serde::{Deserialize, Serialize};
use std::net::IpAddr;

/// How well a node could serve a VIP, from worst to best.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub enum Fitness {
    /// Releases the VIP immediately, because the node was asked to stop.
    Stopping,
    /// Releases the VIP immediately, for example because the link is down.
    #[default]
    Unable,
    /// Doesn't take the VIP, but keeps it until another node is ready.
    Cordoned,
    /// Takes the VIP only if no fit node does: the service behind it fails here.
    Poor,
    Fit,
}

/// A candidate's application for one VIP.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Bid {
    pub fitness: Fitness,
    /// The first VIP of the group, according to this candidate's configuration.
    pub anchor: IpAddr,
    /// The candidate holds the anchor, and that is another VIP.
    pub has_anchor: bool,
    /// Number of the handover that names this node, or 0. Later ones have greater numbers.
    pub handover: u64,
    /// Greater for nodes that come earlier in `prefer`, and 0 for others. It only displaces a holder
    /// if this candidate is fit.
    pub preference: u8,
    pub stance: Stance,
}

/// The relation of a candidate to the VIP that it bids for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Stance {
    /// Became ready only recently, so its preference doesn't count against a holder.
    Probation,
    /// The same, but it held the VIP until it lost its quorum. It goes first among equals.
    Returning,
    Standby,
    /// Holds the VIP, but hasn't added it to its interface yet.
    Acquiring,
    Holding,
    /// Holds the VIP until it has removed it. For lack of a quorum, this lasts while it may resume.
    Leaving(Reason),
}

/// Why a hold ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Reason {
    /// The holder's session has expired: it has crashed, or is cut off.
    Lost,
    /// The holder reaches no quorum, and its deadline is near or has passed.
    NoQuorum,
    Stopped,
    Unable,
    /// The VIP has left the holder's configuration.
    Removed,
    Cordoned,
    /// Another node can serve it better.
    Fitter,
    /// Another node has the anchor of its group.
    Together,
    Handover,
    Preferred,
}

/// A process with its bid.
#[derive(Clone, Copy, Debug)]
pub struct Bidder<'a> {
    pub node: &'a NodeId,
    pub run: RunId,
    pub bid: Bid,
}

impl Reason {
    /// Returns its fixed name in the log, in JSON and in `KUBE_VIP_REASON`.
    pub fn code(self) -> &'static str {
        match self {
            Self::Lost => "lease-expired",
            Self::NoQuorum => "no-quorum",
            Self::Stopped => "stopped",
            Self::Unable => "unable",
            Self::Removed => "removed",
            Self::Cordoned => "cordoned",
            Self::Fitter => "unhealthy",
            Self::Together => "group",
            Self::Handover => "handover",
            Self::Preferred => "preferred",
        }
    }

    /// Returns true if something went wrong on the holder.
    pub fn is_failure(self) -> bool {
        matches!(self, Self::Lost | Self::NoQuorum | Self::Unable | Self::Fitter)
    }
}

impl Bid {
    pub fn is_holding(&self) -> bool {
        matches!(self.stance, Stance::Acquiring | Stance::Holding | Stance::Leaving(_))
    }

    /// Returns true if the candidate holds the VIP, unless it is leaving for lack of a quorum: then
    /// another node may have it already.
    fn has_tenure(&self) -> bool {
        self.is_holding() && self.stance != Stance::Leaving(Reason::NoQuorum)
    }

    /// Returns true if the candidate holds the VIP, or did so until it was cut off.
    pub(crate) fn is_incumbent(&self) -> bool {
        self.is_holding() || self.stance == Stance::Returning
    }

    /// Returns why this bid beats that of the holder.
    pub(crate) fn reason_against(&self, holder: &Self) -> Reason {
        match holder.fitness {
            Fitness::Cordoned => Reason::Cordoned,
            fitness if fitness < self.fitness => Reason::Fitter,
            _ if holder.handover < self.handover => Reason::Handover,
            _ if self.has_anchor => Reason::Together,
            _ => Reason::Preferred,
        }
    }
}

impl<'a> Bidder<'a> {
    /// Returns the bidder that should hold a VIP.
    pub fn choose(bidders: &[Self]) -> Option<Self> {
        let is_held = bidders.iter().any(|bidder| bidder.bid.has_tenure());
        // A bid from an expired session may still say `Acquiring`.
        let is_added = bidders.iter().any(|bidder| bidder.bid.stance == Stance::Holding);
        bidders.iter().copied().max_by_key(|&Bidder { node, run, bid }| {
            let has_tenure = bid.has_tenure() && !(is_added && bid.stance == Stance::Acquiring);
            let may_displace = bid.stance == Stance::Standby && bid.fitness == Fitness::Fit;
            let has_to_wait = is_held && !has_tenure && !may_displace;
            let preference = if has_to_wait { 0 } else { bid.preference };
            let tenure = (has_tenure, bid.is_incumbent());
            let weight = rendezvous(bid.anchor, node);
            (bid.fitness, bid.has_anchor, bid.handover, preference, tenure, weight, run)
        })
    }
}

/// Returns the weight for rendezvous hashing, which spreads VIPs evenly over equal nodes.
///
/// All versions of the program have to use the same function.
fn rendezvous(address: IpAddr, node: &NodeId) -> u64 {
    let octets = match address {
        IpAddr::V4(v4) => v4.to_ipv6_mapped().octets(),
        IpAddr::V6(v6) => v6.octets(),
    };
    mix_bits(fingerprint(node.as_str().bytes().chain(octets)))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns true if a preferred node with this bid gets the VIP from a holder.
    fn displaces(fitness: Fitness, stance: Stance) -> bool {
        let (anchor, nodes) = ([10, 0, 0, 9].into(), [1, 2].map(NodeId::from));
        let bid = Bid { fitness, anchor, has_anchor: false, handover: 0, preference: 1, stance };
        let holding = Bid { preference: 0, stance: Stance::Holding, ..bid };
        let bidder = |node, bid| Bidder { node, run: RunId([0; 2]), bid };
        let best = Bidder::choose(&[bidder(&nodes[0], bid), bidder(&nodes[1], holding)]);
        best.is_some_and(|best| best.bid == bid)
    }

    #[test]
    fn only_a_fit_node_that_has_passed_its_probation_displaces_a_holder() {
        assert!(displaces(Fitness::Fit, Stance::Standby));
        assert!(!displaces(Fitness::Poor, Stance::Standby));
        assert!(!displaces(Fitness::Fit, Stance::Probation));
        assert!(!displaces(Fitness::Fit, Stance::Acquiring));
        assert!(!displaces(Fitness::Fit, Stance::Leaving(Reason::NoQuorum)));
    }
}
