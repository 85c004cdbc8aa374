//! The interface between a node and a *source of holds*, which decides when it may have a VIP.
//!
//! A [`Candidate`](crate::Candidate) is one source, and a Kubernetes Lease is the other.

use crate::{Fitness, Instant, NodeId, Reason};
use serde::{Deserialize, Serialize};
use std::net::IpAddr;
use std::time::Duration;

/// News for a source of holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum HoldInput {
    /// Adds, changes or removes a VIP.
    Offer(IpAddr, Option<Offer>),
    /// An acquired VIP is on its interface now.
    Added(IpAddr),
    /// An acquired VIP is certainly gone, whether or not it was released. Reported once.
    ///
    /// It may be acquired again at once, unless the offer has become [`Fitness::Unable`] before.
    Removed(IpAddr),
}

/// A decision of a source of holds.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum HoldEvent {
    /// Replaces the last deadline, and may be earlier. It has to be in force before any later
    /// `Acquire`.
    Deadline(Deadline),
    /// This node may have the VIP until the deadline. With its last holder, if that is known.
    Acquire(IpAddr, Option<Departure>),
    /// Remove the VIP. [`Reason::NoQuorum`] may follow another reason.
    Release(IpAddr, Release),
}

/// When all VIPs from one source have to go. The source allows for the time to remove them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Deadline {
    /// When the removal has to begin, on this machine's clock.
    pub until: Instant,
    /// The next holder waits only one lease, so the kernel fence has to end the VIPs in time.
    pub is_fenced: bool,
}

/// What this node's own checks and its copy of the configuration say about a VIP.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Offer {
    /// How well this node could serve the VIP.
    pub fitness: Fitness,
    /// The first VIP of the group, if this VIP is in one.
    pub anchor: Option<IpAddr>,
    /// See [`Bid::handover`](crate::Bid::handover). It counts until this node fails.
    pub handover: u64,
    /// See [`Bid::preference`](crate::Bid::preference).
    pub preference: u8,
    /// How long this node must be ready before its preference displaces a holder.
    pub probation: Duration,
    /// In a pair, the router's vote isn't enough to take the VIP.
    pub needs_partner: bool,
}

/// Why a holder has to remove a VIP.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Release {
    /// Why the hold ends.
    pub reason: Reason,
    /// The node that is expected to get the VIP.
    pub to: Option<NodeId>,
}

/// How the last hold of a VIP ended. Safety doesn't depend on it.
///
/// A hold counts from [`HoldInput::Added`]. Voters that have restarted, or were cut off, may only
/// know an earlier one.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Departure {
    /// The last holder.
    pub node: NodeId,
    /// Why the hold ended.
    pub reason: Reason,
    /// How long ago the holder last had the VIP. This may be too small by one lease, and by the
    /// delay of two messages.
    pub ago: Duration,
    /// The last proof that the VIP was served is older than `ago` by this time.
    pub unproven: Duration,
}
