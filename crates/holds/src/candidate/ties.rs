//! How a candidate uses the [tiebreaker](crate::tiebreaker) of a pair.

use super::lock::{Lock, Rank};
use super::vip::Vip;
use super::{Candidate, CandidateOutput, OwnVote};
use crate::{Epoch, Fitness, Instant, NodeId, Tiebreaker};
use std::net::IpAddr;

impl Candidate {
    /// Switches to another epoch. Nothing that a router has answered before counts in it.
    pub(super) fn record_epoch(&mut self, epoch: Option<Epoch>, now: Instant) {
        if epoch == self.epoch {
            return;
        }

        // Fold this process's random id into one number, by which it recognizes its own pings.
        let asker = self.run.0[0] ^ self.run.0[1];
        let router = epoch.as_ref().and_then(|epoch| epoch.tiebreaker.router());
        self.lock = router.map(|router| Lock::new(router.clone(), asker, now));
        self.epoch = epoch;
    }

    fn may_break_ties(&self) -> bool {
        self.members.is_pair() && self.own_vote != OwnVote::Void
    }

    /// Returns the tiebreaker of the epoch in force, if this node may use it.
    fn tiebreaker(&self) -> Option<&Tiebreaker> {
        let epoch = self.epoch.as_ref()?;
        let is_for_this_list = epoch.members == self.members.version;
        (is_for_this_list && self.may_break_ties()).then_some(&epoch.tiebreaker)
    }

    /// Returns the lock, if the router votes.
    pub(super) fn lock(&self) -> Option<&Lock> {
        match self.tiebreaker()? {
            Tiebreaker::Router(_) => self.lock.as_ref(),
            Tiebreaker::NoRouter => None,
        }
    }

    /// Returns true if the router would vote for this node, should its partner fail.
    pub fn has_router(&self) -> bool {
        self.lock().is_some() && self.own_vote == OwnVote::Counts
    }

    /// Returns true if the cluster is a pair.
    pub fn is_in_pair(&self) -> bool {
        self.members.is_pair()
    }

    /// Returns true if a further voter or the router answers this node while one peer is silent.
    pub fn has_third_party(&self) -> bool {
        self.lock().is_some() || self.members.voter_sets.iter().any(|voters| voters.len() > 2)
    }

    /// Returns true if this node's holds rest only on the router, because its partner doesn't vote.
    pub fn rests_on_router(&self) -> bool {
        self.lock().is_some() && !self.view.has_quorum
    }

    /// Returns until when this node has the tiebreaker's vote for keeping VIPs. Until then, the
    /// grant of its own voter is enough.
    pub(super) fn tiebreaker_limit(&self) -> Instant {
        if let Some(lock) = self.lock() {
            return lock.keep_until - self.timing.removal_time;
        }

        // A tiebreaker without a lock is `NoRouter`: the pair has agreed that neither node takes a
        // VIP alone. So this node may keep its VIPs without a time limit.
        if self.tiebreaker().is_some() {
            return Instant::NEVER;
        }

        // The pair has no usable agreement, so only a Kubernetes Lease can break the tie.
        if self.may_break_ties() { self.lease_until } else { Instant::LONG_AGO }
    }

    /// Returns true if this node's own vote is enough to take VIPs, or may soon be.
    pub(super) fn could_take_alone(&self) -> bool {
        // If this node has a tiebreaker's vote although the pair hasn't agreed on a tiebreaker, the
        // vote comes from a Kubernetes Lease.
        let has_kubernetes_lease = self.tiebreaker().is_none() && self.view.has_tiebreaker;
        self.lock().is_some() || has_kubernetes_lease
    }

    /// Returns true if this node's own vote is enough to take this VIP now.
    ///
    /// docs/safety.md: "For two nodes, the router counts as a third".
    pub(super) fn may_take_alone(&self, vip: &Vip, now: Instant) -> bool {
        // Refuse while a copy of this machine is suspected: the copy would have the tiebreaker,
        // too.
        if self.own_vote != OwnVote::Counts {
            return false;
        }
        // This node needs the tiebreaker's vote now, and the tiebreaker must be of a kind that
        // allows taking VIPs: a router or a Kubernetes Lease.
        if !self.view.has_tiebreaker || !self.could_take_alone() {
            return false;
        }

        let Some(lock) = self.lock() else {
            // The tiebreaker is a Kubernetes Lease, which only one node has at a time.
            return true;
        };
        if vip.needs_partner() {
            return false;
        }

        // `won_at` is when this node last sent a read that proved a whole lease with the router's
        // lock. The proof must not have expired. And this node must have had its own voter's grant
        // by then, so that the partner could no longer rely on that voter (rule "Take" in
        // lock/mod.rs).
        let Some(won_at) = lock.won_at else { return false };
        let Some(own_grant) = vip.grants.get(&self.node) else { return false };
        let expires_at = won_at + lock.hold_time() - self.timing.removal_time;
        own_grant.arrived_at <= won_at && now < expires_at
    }

    /// Adds an idle VIP to `wanted` if only this node's own voter grants it. To take such a VIP,
    /// this node needs the tiebreaker.
    pub(super) fn want_if_only_own_grant(&mut self, ip: IpAddr, vip: &Vip) {
        let Some(own_grant) = vip.grants.get(&self.node) else { return };
        if vip.grants.len() > 1 {
            return;
        }

        // Tell the lock when the grant arrived. Only a later read of the lock can take the VIP, so
        // the lock schedules an early read. Do this only for the first wanted VIP, so that a
        // thousand VIPs don't flood the router with reads.
        if self.wanted.is_empty()
            && let Some(lock) = &mut self.lock
        {
            lock.own_vote_since = lock.own_vote_since.max(own_grant.arrived_at);
        }
        self.wanted.insert(ip);
    }

    /// Returns the time at which the partner's vote counts as missing, and this node begins to ask
    /// the router. `LONG_AGO` means that the vote is missing already.
    fn alone_at(&self) -> Instant {
        let partner =
            self.links.iter().find(|(node, _)| **node != self.node && self.members.has_vote(node));
        let Some((partner, link)) = partner.filter(|(_, link)| link.acked_at > Instant::LONG_AGO)
        else {
            // A process that has just started first tries to reach its partner. In a crash loop,
            // its writes would otherwise restart the partner's wait for the lock again and again.
            let started_at = self.lock().map_or(Instant::LONG_AGO, |lock| lock.created_at);
            return started_at + self.ack_timeout();
        };

        // The partner's acknowledgements only count if it also grants the VIPs. After a restart, it
        // acknowledges heartbeats for a while without granting anything.
        if link.session().is_some() && self.is_granting(partner) {
            link.acked_at + self.ack_timeout()
        } else {
            Instant::LONG_AGO
        }
    }

    /// Returns true if the partner grants every VIP that this node has or wants.
    fn is_granting(&self, partner: &NodeId) -> bool {
        // `wanted` contains only VIPs that lack the partner's grant. Each cohort lists the voters
        // that grant some VIP on this machine.
        self.wanted.is_empty() && self.fence.cohorts().all(|voters| voters.contains(partner))
    }

    /// Returns when the next frame for the router is due.
    pub(super) fn next_frame(&self) -> Option<Instant> {
        Some(self.lock()?.next_deadline().max(self.alone_at()))
    }

    /// Sends the frames that are due to the router, while the partner's vote is missing.
    pub(super) fn use_lock(&mut self, now: Instant) {
        // Stop trying to get the router's lock if no router votes, or if the partner still votes.
        if self.lock().is_none() || now < self.alone_at() {
            self.reset_lock();
            return;
        }

        let is_due = self.next_frame().is_some_and(|due_at| due_at <= now);
        if !is_due {
            return;
        }

        let rank = self.rank();
        let Some(lock) = &mut self.lock else { return };
        for frame in lock.act(rank, now) {
            self.outputs.push_back(CandidateOutput::ToRouter(lock.router.clone(), frame));
        }
    }

    /// Ends the current attempt to get the lock.
    pub(super) fn reset_lock(&mut self) {
        if let Some(lock) = &mut self.lock {
            lock.reset();
        }
    }

    /// Returns how much this node deserves the lock, should its partner want it too.
    fn rank(&self) -> Rank {
        let fitness = self.vips.values().map(weight_in_rank).sum();
        let holds_any = self.vips.values().any(Vip::is_held);
        let tenure = if holds_any { Rank::HOLDER } else { self.node.fingerprint() };
        Rank { fitness, tenure }
    }
}

/// Returns what a VIP adds to [`Rank::fitness`].
fn weight_in_rank(vip: &Vip) -> u32 {
    // A VIP that can only be taken with the partner's vote adds nothing, unless this node has it
    // already. Winning the router's lock wouldn't help this node to get that VIP.
    if vip.needs_partner() && !vip.is_held() {
        return 0;
    }

    match vip.fitness() {
        Fitness::Fit | Fitness::Unsteady => 2,
        Fitness::Poor => 1,
        Fitness::Cordoned | Fitness::Unable | Fitness::Stopping => 0,
    }
}
