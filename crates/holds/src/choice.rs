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
    /// Takes the VIP only if no fit node does: a health check fails here, for example.
    Poor,
    /// Serves the VIP, but may not last: the node keeps falling silent, for example.
    Unsteady,
    /// Nothing speaks against this node.
    Fit,
}

/// A candidate's application for one VIP.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Bid {
    /// How well the candidate could serve the VIP. This counts before all else.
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
    /// Whether the candidate has the VIP, or waits for it.
    pub stance: Stance,
}

/// The relation of a candidate to the VIP that it bids for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Stance {
    /// Became ready only recently, so its preference doesn't count against a holder.
    Probation,
    /// On probation, but held the VIP until it lost its quorum. Goes first among equals.
    Returning,
    /// Has passed its probation, so its preference counts against a holder.
    Standby,
    /// Holds the VIP, but hasn't added it to its interface yet.
    Acquiring,
    /// Has the VIP on its interface.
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
    /// The holder was asked to stop.
    Stopped,
    /// The holder can't serve the VIP any more, for example because its link is down.
    Unable,
    /// The VIP has left the holder's configuration.
    Removed,
    /// The holder is cordoned, and another node is ready.
    Cordoned,
    /// Another node can serve the VIP better.
    Fitter,
    /// Another node has the anchor of the VIP's group.
    Together,
    /// A handover names another node.
    Handover,
    /// Another node comes earlier in `prefer`.
    Preferred,
}

/// A process with its bid.
#[derive(Clone, Copy, Debug)]
pub struct Bidder<'a> {
    /// The candidate's node.
    pub node: &'a NodeId,
    /// The candidate's process. After a restart, a voter may know several of one node.
    pub run: RunId,
    /// The newest bid of the process.
    pub bid: Bid,
}

/// Orders the bidders for a VIP. The first field that differs decides, and the greater one wins.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Priority {
    fitness: Fitness,
    /// Keeps a `group` together.
    has_anchor: bool,
    /// The newest `kube-vip handover` wins.
    handover: u64,
    /// From `prefer`; 0 while the bidder may not displace the holder.
    preference: u8,
    /// Among equals, the VIP stays where it is.
    is_holder: bool,
    /// Without a holder, the VIP returns to where it was.
    is_incumbent: bool,
    /// Distributes VIPs evenly.
    hash: u64,
    /// Decides between two processes of one node.
    run: RunId,
}

/// What all bids for a VIP together say about it.
#[derive(Clone, Copy)]
struct Occupancy {
    /// Some bidder is the holder, even if it is still adding the VIP or already removing it.
    is_held: bool,
    /// Some bidder has the VIP on its interface.
    is_on_an_interface: bool,
}

impl Reason {
    /// Returns the reason's fixed name in log lines, in JSON and in `KUBE_VIP_REASON`.
    pub fn code(self) -> &'static str {
        match self {
            Self::Lost => "lease-expired",
            Self::NoQuorum => "no-quorum",
            Self::Stopped => "stopped",
            Self::Unable => "unable",
            Self::Removed => "removed",
            Self::Cordoned => "cordoned",
            // Another node was fitter, so the last holder was the unhealthy one.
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
    /// Returns true if the VIP may be on the candidate's machine.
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
        if holder.fitness == Fitness::Cordoned {
            Reason::Cordoned
        } else if holder.fitness < self.fitness {
            Reason::Fitter
        } else if holder.handover < self.handover {
            Reason::Handover
        } else if self.has_anchor {
            Reason::Together
        } else {
            Reason::Preferred
        }
    }
}

impl<'a> Bidder<'a> {
    /// Returns the bidder that should hold a VIP.
    pub fn choose(bidders: &[Self]) -> Option<Self> {
        let occupancy = Occupancy {
            is_held: bidders.iter().any(|bidder| bidder.bid.has_tenure()),
            is_on_an_interface: bidders.iter().any(|bidder| bidder.bid.stance == Stance::Holding),
        };
        bidders.iter().copied().max_by_key(|bidder| bidder.priority(occupancy))
    }

    /// Returns this bidder's rank among all bidders for a VIP. The greatest rank wins the VIP.
    fn priority(&self, occupancy: Occupancy) -> Priority {
        let bid = self.bid;

        // An `Acquiring` bidder doesn't count as the holder if another node has the VIP on its
        // interface. Such a bid is left over from an expired session.
        let is_outdated = occupancy.is_on_an_interface && bid.stance == Stance::Acquiring;
        let is_holder = bid.has_tenure() && !is_outdated;

        // While another node holds the VIP, this bidder's preference counts as 0, unless the bidder
        // is `Fit` and a `Standby`. A node only bids as `Standby` after it has been ready for a
        // while, so a flapping node can't displace the holder.
        let may_displace = bid.stance == Stance::Standby && bid.fitness == Fitness::Fit;
        let ignores_preference = occupancy.is_held && !is_holder && !may_displace;

        Priority {
            fitness: bid.fitness,
            has_anchor: bid.has_anchor,
            handover: bid.handover,
            preference: if ignores_preference { 0 } else { bid.preference },
            is_holder,
            is_incumbent: bid.is_incumbent(),
            hash: rendezvous(bid.anchor, self.node),
            run: self.run,
        }
    }
}

/// Returns the weight for rendezvous hashing, which spreads VIPs evenly over equal nodes.
///
/// All versions of the program have to use the same function.
fn rendezvous(vip: IpAddr, node: &NodeId) -> u64 {
    let octets = match vip {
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
