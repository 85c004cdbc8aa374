//! What has to be true some time after the last fault.
//!
//! Dead nodes, cut paths, full disks and outdated wishes stay. Loss, delays and doubts end.

use super::Chaos;
use crate::{MS, Path, Released, SECOND, World, name, number};
use kube_vip_holds::{Fitness, Offer, OwnVote, Reason};
use std::net::IpAddr;

impl Chaos {
    pub(super) fn check_liveness(&mut self) {
        self.calm_down();
        let world = &self.world;
        let (start, keeper) = (world.now, 2 * (world.probe + world.removal + world.slow_stop));
        // A stalled connection, a quiet start, a bidding window and a slow keeper may come first.
        let end = start + 3 * SECOND + keeper + 2 * world.longest_lease;
        while self.world.now < end && self.world.failure.is_none() {
            self.world.advance(100 * MS);
            if self.find_neglected(false).is_some() {
                self.recovery = self.world.now - start;
            }
        }
        // An address may be on its way to a preferred node right now.
        let first = self.find_complaint();
        self.world.advance(SECOND + keeper);
        if let Some(complaint) = first.and(self.find_complaint()) {
            self.world.fail(complaint);
        }
        self.world.released.clear();
        self.world
            .advance(2 * SECOND + if self.placements.prefer == 0 { 0 } else { self.probation });
        if let Some(released) = self.world.released.iter().find(|it| !self.is_due(it)) {
            self.world.fail(format!("needless move: {released:?}"));
        }
    }

    fn calm_down(&mut self) {
        let world = &mut self.world;
        world.trace(|| "=== no more faults".into());
        (world.loss, world.echoes, world.refusals) = (0, 0, 0);
        world.paths.iter_mut().flatten().for_each(|path| path.extra_delay = 0);
        let thawed = world.machines.iter().map(|it| it.frozen_until).fold(world.now, Ord::max);
        world.advance(thawed - world.now);
        (0..world.machines.len()).for_each(|node| world.set_own_vote(node, OwnVote::Counts));
    }

    fn find_complaint(&self) -> Option<String> {
        let neglected = self.find_neglected(true).map(|(address, node)| {
            let holder = self.world.holder(address);
            format!("neglected: {node} could have {address}, holder: {holder:?}")
        });
        neglected.or_else(|| self.find_wrong_report())
    }

    /// In the end, a VIP only moves to a more preferred node whose probation is over, or to a node
    /// that was named by a handover and never learns of a later one, when that is spent.
    fn is_due(&self, Released { node, address, release }: &Released) -> bool {
        let World { machines, released, .. } = &self.world;
        let rank = |node: usize| machines[node].offers.get(address).map(|it| it.preference);
        let is_outdated = |node: usize| {
            let handover = machines[node].offers.get(address).map_or(0, |it| it.handover);
            (1..self.placements.handover.0).contains(&handover)
        };
        let is_only =
            released.iter().filter(|it| (it.node, it.address) == (*node, *address)).count() == 1;
        match (release.reason, &release.to) {
            (Reason::Preferred, Some(to)) => is_only && rank(number(to)) > rank(*node),
            (Reason::Handover, Some(to)) => is_only && is_outdated(number(to)),
            (Reason::Together, _) => {
                is_only && (self.placements.prefer != 0 || (0..machines.len()).any(is_outdated))
            }
            _ => false,
        }
    }

    /// Returns true if a voter can give a node a long enough lease.
    fn can_vote_for(&self, voter: usize, node: usize) -> bool {
        let World { machines, paths, .. } = &self.world;
        let (own, machine) = (&machines[node], &machines[voter]);
        let is_cut = |path: Path| path.drops_datagrams || path.stalls_streams;
        let limit = machine.saved_lease.min(machine.saving.unwrap_or(machine.saved_lease));
        let is_too_short = machine.is_disk_full && limit < own.timing.removal_time * 7 / 5;
        own.process.is_some()
            && machine.process.is_some()
            && !is_cut(paths[node][voter])
            && !is_cut(paths[voter][node])
            && machine.members.version <= own.members.version
            && !is_too_short
    }

    /// Returns an address whose holder is missing, or (if `is_strict`) not the best one.
    fn find_neglected(&self, is_strict: bool) -> Option<(IpAddr, usize)> {
        self.world.machines.iter().enumerate().find_map(|(node, machine)| {
            if !machine.members.has_quorum(|voter| self.can_vote_for(number(voter), node)) {
                return None;
            }
            let mut offers = machine.offers.iter().filter(|(_, it)| it.fitness >= Fitness::Poor);
            let neglected = offers.find(|(address, offer)| {
                let is_worse = |holder| is_strict && self.is_worse(holder, node, **address, offer);
                self.world.holder(**address).is_none_or(is_worse)
            });
            neglected.map(|(address, _)| (*address, node))
        })
    }

    /// Returns true if `node` is fitter than the holder, or as fit and has the anchor.
    fn is_worse(&self, holder: usize, node: usize, address: IpAddr, offer: &Offer) -> bool {
        let Some(held) = self.world.machines[holder].offers.get(&address) else { return true };
        let is_apart = holder != node
            && (held.anchor, held.fitness) == (offer.anchor, offer.fitness)
            && offer.anchor.and_then(|anchor| self.world.holder(anchor)) == Some(node);
        held.fitness < offer.fitness || is_apart
    }

    /// A voter reports each holder that it has a session with, and no node that isn't the holder.
    fn find_wrong_report(&self) -> Option<String> {
        let World { machines, .. } = &self.world;
        let most = self.copies.iter().map(|placements| placements.addresses).max()?;
        machines.iter().enumerate().find_map(|(voter, machine)| {
            let reports = &machine.process.as_ref()?.holders;
            let hears = |holder: usize| {
                machines[holder].members.has_vote(&name(voter)) && self.can_vote_for(voter, holder)
            };
            let mut addresses = (0..most).map(crate::address).chain(reports.keys().copied());
            addresses.find_map(|address| {
                let (reported, holder) =
                    (reports.get(&address).map(number), self.world.holder(address));
                let is_wrong =
                    reported != holder && (reported.is_some() || holder.is_some_and(hears));
                is_wrong.then(|| {
                    format!("wrong report: {voter} says {reported:?} has {address}, not {holder:?}")
                })
            })
        })
    }
}
