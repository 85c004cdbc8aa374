//! How a candidate uses the [tiebreaker](crate::tiebreaker) of a pair.

use super::address::Address;
use super::lock::{Lock, Rank};
use super::{Candidate, CandidateOutput, OwnVote};
use crate::{Epoch, Fitness, Instant, NodeId, Tiebreaker};
use std::net::IpAddr;

impl Candidate {
    pub(super) fn record_epoch(&mut self, epoch: Option<Epoch>, now: Instant) {
        if epoch != self.epoch {
            let router = epoch.as_ref().and_then(|it| it.tiebreaker.router()).cloned();
            self.lock = router.map(|router| Lock::new(router, self.run.0[0] ^ self.run.0[1], now));
            self.epoch = epoch;
        }
    }

    fn may_break_ties(&self) -> bool {
        self.members.is_pair() && self.own_vote != OwnVote::Void
    }

    fn tiebreaker(&self) -> Option<&Tiebreaker> {
        let epoch = self.epoch.as_ref().filter(|it| it.members == self.members.version)?;
        self.may_break_ties().then_some(&epoch.tiebreaker)
    }

    /// Returns the lock, if the router votes.
    pub(super) fn lock(&self) -> Option<&Lock> {
        self.tiebreaker().and(self.lock.as_ref())
    }

    /// Returns true if the router would vote for this node, should its partner fail.
    pub fn has_router(&self) -> bool {
        self.lock().is_some() && self.own_vote == OwnVote::Counts
    }

    /// Returns true if this node's holds rest only on the router, because its partner doesn't vote.
    pub fn rests_on_router(&self) -> bool {
        self.lock().is_some() && !self.view.has_quorum
    }

    /// Returns until when this node's own vote is enough to keep a VIP.
    pub(super) fn tie_limit(&self) -> Instant {
        match (self.lock(), self.tiebreaker()) {
            (Some(lock), _) => lock.keep_until - self.timing.removal_time,
            (None, Some(_)) => Instant::NEVER,
            (None, None) if self.may_break_ties() => self.lease_until,
            (None, None) => Instant::default(),
        }
    }

    /// Returns true if this node's own vote is enough to take VIPs, or may soon be.
    pub(super) fn could_take_alone(&self) -> bool {
        self.lock().is_some() || self.tiebreaker().is_none() && self.view.has_tie
    }

    /// Returns true if this node's own vote is enough to take this VIP now.
    pub(super) fn may_take_alone(&self, address: &Address, now: Instant) -> bool {
        let has_won = |lock: &Lock| {
            let (won_at, grant) = (lock.won_at?, address.grants.get(&self.node)?);
            let limit = won_at + lock.hold_time() - self.timing.removal_time;
            Some(grant.arrived_at <= won_at && now < limit && !address.needs_partner())
        };
        // A copy of this machine would have the tiebreaker, too.
        self.own_vote == OwnVote::Counts
            && self.could_take_alone()
            && self.view.has_tie
            && self.lock().is_none_or(|lock| has_won(lock) == Some(true))
    }

    /// Notes an idle VIP for which this node needs the tiebreaker.
    pub(super) fn want_if_only_own_grant(&mut self, id: IpAddr, address: &Address) {
        let Some(own_grant) = address.grants.get(&self.node) else { return };
        if address.grants.len() > 1 {
            return;
        }

        // Only the first VIP hastens a read, so that a thousand don't flood the router.
        if self.wanted.is_empty()
            && let Some(lock) = &mut self.lock
        {
            lock.own_vote_since = lock.own_vote_since.max(own_grant.arrived_at);
        }
        self.wanted.insert(id);
    }

    /// Returns when the partner's vote is half a heartbeat late. A partner that has restarted
    /// acknowledges heartbeats before it grants anything.
    fn alone_at(&self) -> Instant {
        let is_granting = |partner: &NodeId| {
            self.wanted.is_empty() && self.fence.cohorts().all(|voters| voters.contains(partner))
        };
        let mut voters = self.links.iter().filter(|(node, _)| self.members.has_vote(node));
        match voters.find(|(node, _)| **node != self.node) {
            Some((partner, link)) if link.session().is_some() && is_granting(partner) => {
                link.acked_at + self.heartbeat_interval() * 3 / 2
            }
            _ => Instant::default(),
        }
    }

    /// Returns when the next frame for the router is due.
    pub(super) fn next_frame(&self) -> Option<Instant> {
        Some(self.lock()?.next_deadline().max(self.alone_at()))
    }

    pub(super) fn use_lock(&mut self, now: Instant) {
        if self.lock().is_none() || now < self.alone_at() {
            self.lock.iter_mut().for_each(Lock::reset);
        } else if self.next_frame().is_some_and(|at| at <= now) {
            let rank = self.rank();
            let Some(lock) = &mut self.lock else { return };
            for frame in lock.act(rank, now) {
                self.outputs.push_back(CandidateOutput::ToRouter(lock.router.clone(), frame));
            }
        }
    }

    fn rank(&self) -> Rank {
        let weight = |address: &Address| match address.fitness() {
            _ if address.needs_partner() && !address.is_held() => 0,
            Fitness::Fit => 2,
            Fitness::Poor => 1,
            _ => 0,
        };
        let holds_any = self.addresses.values().any(Address::is_held);
        let tenure = if holds_any { Rank::HOLDER } else { self.node.fingerprint() };
        Rank { fitness: self.addresses.values().map(weight).sum(), tenure }
    }
}
