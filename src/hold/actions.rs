//! What [`QuorumHolds`](super::QuorumHolds) and [`HoldGroup`](super::HoldGroup) want to be done.

use super::{EntryId, Hold, HoldId, HoldMessage, NodeId, SavedPromises};
use std::fmt;
use std::net::IpAddr;
use std::time::Duration;

/// An action for the caller. Actions have to be carried out in order.
#[derive(Clone, Debug, PartialEq)]
pub enum HoldAction {
    /// Write the promises to the file in `/run`. If that fails, none of the following messages may
    /// be sent.
    SavePromises(SavedPromises),
    Send {
        to: NodeId,
        message: HoldMessage,
    },
    /// Order the keeper to have the address until the hold's deadline. Repeated with each later
    /// deadline.
    Hold {
        address: IpAddr,
        hold: Hold,
    },
    /// Order the keeper to remove the address. It reports when the address is gone.
    Release {
        address: IpAddr,
        hold: HoldId,
        reason: ReleaseReason,
    },
    Log(HoldEvent),
}

/// Why a holder releases an address.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ReleaseReason {
    /// The address was assigned to this node, which now requests it.
    Reassigned(NodeId),
    /// No majority acknowledged a heartbeat in time.
    NoMajority,
    /// [`Fitness::Broken`](super::Fitness::Broken)
    NodeUnfit,
    /// The address was removed from the configuration.
    NotConfigured,
}

impl fmt::Display for ReleaseReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Reassigned(to) => write!(f, "it was assigned to {to}"),
            Self::NoMajority => f.write_str("no majority of the members acknowledged in time"),
            Self::NodeUnfit => f.write_str("this node can't have it now"),
            Self::NotConfigured => f.write_str("it was removed from the configuration"),
        }
    }
}

/// An event for the log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum HoldEvent {
    /// This member has lost its saved promises and makes no new ones for this long.
    QuietStartBegan(Duration),
    QuietStartEnded {
        /// The quiet start was shortened, because no node can hold anything.
        early: bool,
    },
    /// This node requests an address.
    Requested {
        address: IpAddr,
        /// The lost holder that this node wants to replace. `None` if the address was assigned to
        /// this node or never had a holder.
        lost_holder: Option<NodeId>,
    },
    /// A majority has promised the address to this node.
    Acquired {
        address: IpAddr,
        assignment: EntryId,
    },
    Releasing {
        address: IpAddr,
        reason: ReleaseReason,
    },
}
