//! What candidates and voters send to each other.
//!
//! A connection delivers messages in order. It may break at any time, and lose the last ones.
//! Datagrams may be lost, delayed, repeated and reordered.

use crate::{Bid, Departure, EntryId, Instant, Members, NodeId, Reason, RunId, SessionId};
use serde::{Deserialize, Serialize};
use std::net::IpAddr;
use std::time::Duration;

/// A message from a candidate, over its connection to a voter.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum CandidateMessage {
    /// The first message of each connection. Replaces all earlier bids.
    Hello {
        /// The sender's process. If it still has a session, that is resumed.
        run: RunId,
        /// This process has never had a session with the voter's node, and its list of members is
        /// the first one.
        is_newcomer: bool,
        /// All current bids, by VIP.
        bids: Vec<(IpAddr, Bid)>,
    },
    /// Makes, changes or withdraws a bid.
    Bid {
        /// The VIP that the bid is for.
        vip: IpAddr,
        /// `None` withdraws the bid.
        bid: Option<Bid>,
    },
    /// Ends a grant. The VIP is not on the sender's machine.
    Return {
        /// The VIP that the voter may grant again.
        vip: IpAddr,
        /// The session that got the grant. The voter ignores a return from an earlier one.
        session: SessionId,
    },
}

/// A message from a voter, over the connection from a candidate.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum VoterMessage {
    /// The reply to `Hello`, also sent when a session has expired. Replaces all earlier grants.
    Welcome {
        /// The session that heartbeats and returns have to name from now on.
        session: SessionId,
        /// All grants of the session, each with its recall.
        grants: Vec<(Grant, Option<Recall>)>,
        /// No earlier acknowledgement binds the voter any more.
        has_expired: bool,
        /// The voter's list of members.
        members: Members,
    },
    /// The voter's list of members has changed.
    Members(Members),
    /// Adds a grant to the current session.
    Grant(Grant),
    /// Asks the candidate to return a grant, or withdraws that request.
    Recall {
        /// The VIP of the grant.
        vip: IpAddr,
        /// `None` withdraws the request.
        recall: Option<Recall>,
    },
}

/// No other session gets this VIP until it is returned, or until this session expires.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Grant {
    /// The VIP that is granted.
    pub vip: IpAddr,
    /// How the VIP's last hold ended, if the voter knows.
    pub previous: Option<Departure>,
}

/// Why a voter wants a grant back.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Recall {
    /// As far as the voter knows, the candidate doesn't hold the VIP. A holder ignores this.
    Unused,
    /// The candidate holds the VIP, but a better one is ready.
    Move {
        /// The better candidate.
        to: NodeId,
        /// Why that candidate is better.
        reason: Reason,
    },
}

/// A datagram that renews a session, and with it all its grants.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Heartbeat {
    /// The session from the voter's last `Welcome`.
    pub session: SessionId,
    /// The time on the candidate's clock.
    pub sent_at: Instant,
    /// How long the session should last after this heartbeat has arrived.
    pub lease: Duration,
    /// Version of the list that the candidate uses to count a quorum.
    pub members_version: Option<EntryId>,
    /// The candidate reaches a quorum of the voters, and could use their grants now.
    pub can_acquire: bool,
    /// The candidate has no VIP.
    pub is_standby: bool,
    /// While the answers of a quorum are overdue: `sent_at` of the last heartbeat that got them.
    /// The candidate may not have heard its clients since then either. Only for the history.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub deaf_since: Option<Instant>,
}

/// The datagram that acknowledges a [`Heartbeat`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Ack {
    /// The session that was renewed.
    pub session: SessionId,
    /// Copied from the heartbeat.
    pub sent_at: Instant,
    /// May be shorter than the heartbeat asked for.
    pub lease: Duration,
}
