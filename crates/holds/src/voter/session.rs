//! What a voter knows about one process of a candidate.

use super::MAX_VIPS;
use crate::{Bid, Heartbeat, Instant, MAX_LEASE, NodeId, SessionId, time_to_outlast};
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

#[derive(Clone, Debug, Hash)]
pub(super) struct Session {
    pub id: SessionId,
    pub node: NodeId,
    /// `None` until the first heartbeat.
    pub validity: Option<Validity>,
    /// The candidate is connected, and its newest heartbeat says that it reaches a quorum.
    pub can_acquire: bool,
    /// When the newest heartbeat was sent, on the candidate's clock.
    pub newest_heartbeat: Instant,
    /// When a heartbeat last renewed the session, or else when that was opened. A deaf holder goes on
    /// sending heartbeats long after its VIPs have fallen silent.
    pub heard_at: Instant,
    /// When the newest heartbeat was sent at the latest, on this voter's clock.
    sent_by: Instant,
    /// When the candidate is last known to have reached the network, in both directions.
    pub proven_at: Instant,
    pub bids: BTreeMap<IpAddr, Bid>,
    /// VIPs to recall for this candidate once its next heartbeat shows that it is alive.
    pub pending_moves: BTreeSet<IpAddr>,
}

/// How long a session lasts. The one that ends later is greater.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct Validity {
    pub until: Instant,
    /// The lease that the candidate asked for.
    pub lease: Duration,
}

impl Session {
    pub(crate) fn new(id: SessionId, node: NodeId, now: Instant) -> Self {
        Self {
            id,
            node,
            validity: None,
            can_acquire: false,
            newest_heartbeat: Instant::LONG_AGO,
            heard_at: now,
            sent_by: now,
            proven_at: now,
            bids: BTreeMap::new(),
            pending_moves: BTreeSet::new(),
        }
    }

    /// Returns `None` until the first heartbeat.
    pub(crate) fn expires_at(&self) -> Option<Instant> {
        self.validity.map(|validity| validity.until)
    }

    pub(crate) fn has_expired(&self, now: Instant) -> bool {
        self.expires_at().is_some_and(|expiry| expiry <= now)
    }

    /// Returns the lease that the candidate asked for, or `None` until the first heartbeat.
    pub(crate) fn requested_lease(&self) -> Option<Duration> {
        self.validity.map(|validity| validity.lease)
    }

    /// Records a heartbeat, and lets the session last for at least `lease` from now.
    pub(crate) fn renew(&mut self, heartbeat: &Heartbeat, lease: Duration, now: Instant) {
        // A heartbeat may have waited in the network, or while this voter was frozen.
        let interval = (heartbeat.sent_at - self.newest_heartbeat).min(MAX_LEASE);
        let is_first = self.validity.is_none();
        self.sent_by =
            if is_first { now } else { now.min(self.sent_by + time_to_outlast(interval)) };

        // Never shorten the session: the candidate relies on the earlier acknowledgements.
        let validity = Validity { until: now + lease, lease: heartbeat.lease.min(MAX_LEASE) };
        self.validity = self.validity.max(Some(validity));

        self.can_acquire = heartbeat.can_acquire;
        self.newest_heartbeat = heartbeat.sent_at;
        if !lease.is_zero() {
            self.heard_at = now;

            // A candidate that still holds a VIP after a whole lease hears its tiebreaker.
            let deaf_for = heartbeat.sent_at - heartbeat.deaf_since.unwrap_or(heartbeat.sent_at);
            self.proven_at = self.sent_by - deaf_for.min(time_to_outlast(lease));
        }
    }

    /// Replaces or withdraws the bid for a VIP. Bids beyond [`MAX_VIPS`] are ignored.
    pub(crate) fn set_bid(&mut self, vip: IpAddr, bid: Option<Bid>) {
        self.bids.remove(&vip);
        if let Some(bid) = bid
            && self.bids.len() < MAX_VIPS
        {
            self.bids.insert(vip, bid);
        }
    }

    /// Returns the bid for a VIP, if the candidate holds it or could get a quorum for it.
    pub(crate) fn valid_bid(&self, vip: IpAddr) -> Option<Bid> {
        let bid = *self.bids.get(&vip)?;
        let has_sent_heartbeat = self.validity.is_some();
        let can_use_grant = self.can_acquire || bid.is_holding();
        (has_sent_heartbeat && can_use_grant).then_some(bid)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_heartbeat_that_renews_nothing_does_not_shorten_the_reported_outage() {
        let lease = Duration::from_secs(3);
        let start = Instant::default() + lease;
        let mut session = Session::new(SessionId(1), NodeId::from(1), start);
        let heartbeat = Heartbeat {
            session: session.id,
            sent_at: start,
            lease,
            members_version: None,
            can_acquire: false,
            is_standby: true,
            deaf_since: None,
        };

        session.renew(&heartbeat, lease, start);
        session.renew(&heartbeat, Duration::ZERO, start + lease / 2);
        assert_eq!(session.heard_at, start);
    }
}
