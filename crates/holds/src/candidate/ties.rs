//! How a candidate uses the [tie-breakers](crate::tie_breaker) of its addresses.

use super::address::AddressState;
use super::router::{Echo, Role, RouterLock};
use super::{Candidate, CandidateOutput, OwnVote};
use crate::{Fitness, Instant, Reason, Terms, TieBreaker, fingerprint};
use std::net::IpAddr;

/// Terms in force, and the lock if they name a router.
#[derive(Clone, Debug, Hash)]
pub(super) struct Tie {
    terms: Terms,
    lock: Option<RouterLock>,
}

impl Candidate {
    pub(super) fn record_terms(&mut self, id: IpAddr, terms: Option<Terms>) {
        if self.ties.get(&id).map(|tie| &tie.terms) == terms.as_ref() {
            return;
        }
        let asker = fingerprint(self.run.0.into_iter().flat_map(u64::to_le_bytes));
        self.ties.remove(&id);
        self.ties.extend(terms.map(|terms| {
            let lock = match terms.tie_breaker {
                TieBreaker::Router(router) => Some(RouterLock::new(router, asker)),
                TieBreaker::Node(_) => None,
            };
            (id, Tie { terms, lock })
        }));
        self.changed.insert(id);
    }

    pub(super) fn record_echo(&mut self, id: IpAddr, echo: Echo, from: IpAddr, now: Instant) {
        if let Some(lock) = self.ties.get_mut(&id).and_then(|tie| tie.lock.as_mut())
            && lock.handle_echo(echo, from, now)
        {
            self.outputs.push_back(CandidateOutput::RouterFollows(id, lock.router));
        }
    }

    /// Called when an address arrives from the other node.
    pub(super) fn prove_router(&mut self, id: IpAddr, now: Instant) {
        if self.ties.get(&id).is_some_and(|tie| self.could_break(tie))
            && let Some(lock) = self.ties.get_mut(&id).and_then(|tie| tie.lock.as_mut())
        {
            lock.prove_writes(&mut self.write_budget, now);
        }
    }

    /// Returns true if this node has a tie-breaker for some address, or could get one.
    pub(super) fn could_break_a_tie(&self) -> bool {
        self.outlook.has_lease || self.ties.values().any(|tie| self.could_break(tie))
    }

    /// Returns until when this node may rely on the lease that breaks all ties.
    pub(super) fn lease_limit(&self) -> Instant {
        let counts = self.members.is_pair() && self.own_vote != OwnVote::Void;
        if counts { self.lease_until } else { Instant::default() }
    }

    /// Without a kernel fence, an address that is given up may still write the router's entry.
    fn could_break(&self, tie: &Tie) -> bool {
        let is_possible = match &tie.terms.tie_breaker {
            TieBreaker::Router(_) => self.timing.is_fenced,
            TieBreaker::Node(node) => *node == self.node,
        };
        is_possible
            && self.own_vote != OwnVote::Void
            && self.members.is_pair()
            && tie.terms.members == self.members.version
    }

    /// Returns until when this node may rely on the tie-breaker of an address.
    pub(super) fn tie_limit(&self, id: IpAddr) -> Instant {
        match self.ties.get(&id).filter(|tie| self.could_break(tie)) {
            Some(Tie { lock: Some(lock), .. }) => lock.valid_until() - self.timing.removal_time,
            Some(_) => Instant::NEVER,
            None => Instant::default(),
        }
    }

    /// Returns until when the tie-breaker lasts for at least one more read.
    pub(super) fn tie_freshness(&self, id: IpAddr) -> Instant {
        let lock = self.ties.get(&id).and_then(|tie| tie.lock.as_ref());
        self.tie_limit(id) - lock.map(|it| it.router.read_interval()).unwrap_or_default()
    }

    pub(super) fn fresh_ties(&self, now: Instant) -> Vec<IpAddr> {
        self.ties.keys().copied().filter(|id| self.tie_freshness(*id) > now).collect()
    }

    fn is_sole_voter(&self) -> bool {
        self.members.has_majority(|voter| *voter == self.node)
    }

    /// Returns the addresses that a node which goes on alone must not take yet, because its old
    /// partner may have got them from the router.
    pub(super) fn disputed_ties(&self, now: Instant) -> Vec<IpAddr> {
        let is_disputed = |tie: &Tie| tie.lock.as_ref().is_some_and(|it| !it.is_unopposed(now));
        let disputed = self.ties.iter().filter(|(_, tie)| is_disputed(tie) && self.is_sole_voter());
        disputed.map(|(id, _)| *id).collect()
    }

    /// Sends the frames that are due. Returns when the next ones are.
    pub(super) fn use_routers(&mut self, now: Instant) -> Instant {
        let roles: Vec<Role> = self.ties.iter().map(|(id, tie)| self.role(*id, tie)).collect();
        let mut next = Instant::NEVER;
        for ((id, tie), role) in self.ties.iter_mut().zip(roles) {
            let Some(lock) = &mut tie.lock else { continue };
            next = next.min(lock.act(role, &mut self.write_budget, now));
            let frames = lock.frames.drain(..);
            self.outputs.extend(frames.map(|it| CandidateOutput::ToRouter(*id, lock.router, it)));
        }
        next
    }

    /// A node that was told to go on alone defends the entry without needing it: its old partner may
    /// return, and would be a majority with the router.
    fn role(&self, id: IpAddr, tie: &Tie) -> Role {
        let Some(address) = self.addresses.get(&id) else { return Role::Idle };

        match address.state {
            _ if !self.could_break(tie) && !self.is_sole_voter() => Role::Idle,
            AddressState::Releasing(Reason::NoMajority) => Role::Idle,
            AddressState::Idle => {
                let has_own_vote = self.own_vote == OwnVote::Counts
                    && self.outlook.fresh.contains(&self.node)
                    && address.grants.contains_key(&self.node);
                let is_able = address.fitness() >= Fitness::Poor;
                if has_own_vote && is_able { Role::Challenger } else { Role::Idle }
            }
            _ => {
                let other = address.grants.keys().find(|voter| **voter != self.node);
                let acked_at = other.and_then(|it| self.links.get(it)).map(|link| link.acked_at);
                let alone_at = acked_at.map(|at| at + self.heartbeat_interval() * 3 / 2);
                Role::Holder { alone_at: alone_at.unwrap_or_default() }
            }
        }
    }
}
