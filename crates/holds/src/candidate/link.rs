//! A candidate's connection and session with one voter.

use crate::{Ack, Instant, MAX_LEASE, SessionId};
use std::time::Duration;

/// No lease, however short, leads to more frequent heartbeats.
const MIN_INTERVAL: Duration = Duration::from_millis(5);

#[derive(Clone, Copy, Debug, Default, Hash)]
pub(super) struct Link {
    pub state: LinkState,
    /// This process has had a session with the voter's node.
    pub was_welcomed: bool,
    /// The voter grants this node's addresses to no other before then, even if it restarts.
    pub valid_until: Instant,
    /// When the newest heartbeat was sent, and the newest acknowledged one.
    pub sent_at: Instant,
    pub acked_at: Instant,
    /// The lease in the newest acknowledgement.
    lease: Option<Duration>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) enum LinkState {
    #[default]
    Closed,
    /// There is a connection, but the other node has had no vote since it began.
    Unused,
    /// `Hello` was sent, and `Welcome` hasn't arrived yet.
    Opening,
    Open(SessionId),
}

impl Link {
    pub(crate) fn session(&self) -> Option<SessionId> {
        match self.state {
            LinkState::Open(session) => Some(session),
            LinkState::Closed | LinkState::Unused | LinkState::Opening => None,
        }
    }

    /// Returns true if the voter has got this node's bids, and needs their changes.
    pub(crate) fn has_bids(&self) -> bool {
        matches!(self.state, LinkState::Opening | LinkState::Open(_))
    }

    /// Returns how often the acknowledged lease has to be renewed. If it is too short to hold an
    /// VIP with, the session is only kept alive.
    pub(crate) fn needed_interval(&self, removal_time: Duration) -> Option<Duration> {
        let lease = self.session().and(self.lease)?;
        let to_hold = lease.saturating_sub(removal_time * 5 / 4) / 4;
        Some(if to_hold >= MIN_INTERVAL { to_hold } else { MIN_INTERVAL.max(lease / 4) })
    }

    /// The session counts from when the heartbeat was sent. A fifth of the lease allows for clocks
    /// that run 10 % fast or slow.
    pub(crate) fn handle_ack(&mut self, ack: &Ack) {
        if self.session() == Some(ack.session) && ack.sent_at >= self.acked_at {
            let lease = ack.lease.min(MAX_LEASE);
            self.valid_until = self.valid_until.max(ack.sent_at + lease * 4 / 5);
            self.acked_at = ack.sent_at;
            self.lease = Some(lease);
        }
    }
}
