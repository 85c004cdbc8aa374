//! What a voter knows about one process of a candidate.

use super::MAX_ADDRESSES;
use crate::{Bid, Heartbeat, Instant, MAX_LEASE, NodeId, SessionId};
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

#[derive(Clone, Debug, Hash)]
pub(super) struct Session {
    pub id: SessionId,
    pub node: NodeId,
    /// `None` until the first heartbeat.
    pub validity: Option<Validity>,
    pub can_acquire: bool,
    /// When the newest heartbeat was sent, on the candidate's clock.
    pub newest_heartbeat: Instant,
    /// When it arrived, or else when the session was opened.
    pub heard_at: Instant,
    pub bids: BTreeMap<IpAddr, Bid>,
    /// VIPs to recall for this candidate once its next heartbeat shows that it is alive.
    pub successions: BTreeSet<IpAddr>,
}

/// How long a session lasts.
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
            newest_heartbeat: Instant::default(),
            heard_at: now,
            bids: BTreeMap::new(),
            successions: BTreeSet::new(),
        }
    }

    /// Extends the session, but never shortens it. Returns true if that changes which of its
    /// bids are valid.
    pub(crate) fn renew(&mut self, heartbeat: &Heartbeat, lease: Duration, now: Instant) -> bool {
        let is_news = self.validity.is_none() || self.can_acquire != heartbeat.can_acquire;
        let validity = Validity { until: now + lease, lease: heartbeat.lease.min(MAX_LEASE) };
        self.validity = self.validity.max(Some(validity));
        self.can_acquire = heartbeat.can_acquire;
        (self.newest_heartbeat, self.heard_at) = (heartbeat.sent_at, now);
        is_news
    }

    pub(crate) fn set_bid(&mut self, address: IpAddr, bid: Option<Bid>) {
        self.bids.remove(&address);
        if let Some(bid) = bid.filter(|_| self.bids.len() < MAX_ADDRESSES) {
            self.bids.insert(address, bid);
        }
    }

    /// Returns the bid for a VIP, if the candidate holds it or could get a quorum for it.
    pub(crate) fn valid_bid(&self, address: IpAddr) -> Option<Bid> {
        let bid = self.validity.and(self.bids.get(&address))?;
        (self.can_acquire || bid.is_holding()).then_some(*bid)
    }
}
