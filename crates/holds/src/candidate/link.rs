//! A candidate's connection and session with one voter.

use crate::{Ack, Instant, MAX_LEASE, SessionId, time_to_outlast, usable_part};
use std::time::Duration;

/// No lease, however short, leads to more frequent heartbeats.
const MIN_INTERVAL: Duration = Duration::from_millis(5);

/// A lease is renewed at least this often before it would end.
const RENEWALS_PER_LEASE: u32 = 4;

#[derive(Clone, Copy, Debug, Default, Hash)]
pub(super) struct Link {
    pub state: LinkState,
    /// This process has had a session with the voter's node.
    pub was_welcomed: bool,
    /// The voter grants this node's VIPs to no other node before then, even if it restarts.
    pub valid_until: Instant,
    /// When the newest heartbeat was sent.
    pub sent_at: Instant,
    /// When the newest acknowledged heartbeat was sent.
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

    /// Returns the time between heartbeats that is needed to renew the lease that the voter has
    /// acknowledged. Returns `None` if the link isn't open, or nothing has been acknowledged yet.
    pub(crate) fn needed_interval(&self, removal_time: Duration) -> Option<Duration> {
        let LinkState::Open(_) = self.state else { return None };
        let lease = self.lease?;

        // The end of the lease is reserved for removing the VIPs, so all renewals have to fit into
        // the rest. The reserve includes a margin for clocks that run at different speeds.
        let removal_reserve = time_to_outlast(removal_time);
        let time_to_hold = lease.saturating_sub(removal_reserve);
        let interval = time_to_hold / RENEWALS_PER_LEASE;
        if interval >= MIN_INTERVAL {
            return Some(interval);
        }

        // Too little of the lease is left to hold a VIP. Ignore the reserve, and renew just often
        // enough to keep the session alive.
        Some(MIN_INTERVAL.max(lease / RENEWALS_PER_LEASE))
    }

    /// Extends the time for which this node may rely on the voter's grants.
    ///
    /// docs/safety.md: "The holder stops first".
    pub(crate) fn handle_ack(&mut self, ack: &Ack) {
        let is_for_this_session = self.session() == Some(ack.session);
        if !is_for_this_session || ack.sent_at < self.acked_at {
            return;
        }

        // The voter counts the whole lease from when the heartbeat arrived. This node counts only
        // a part of it, from when the heartbeat was sent.
        let lease = ack.lease.min(MAX_LEASE);
        self.valid_until = self.valid_until.max(ack.sent_at + usable_part(lease));
        self.acked_at = ack.sent_at;
        self.lease = Some(lease);
    }
}
