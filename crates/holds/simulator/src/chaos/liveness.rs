//! What has to be true some time after the last fault.
//!
//! Dead nodes, cut paths, full disks and outdated placements stay. Loss, delays and doubts end.

use super::Chaos;
use crate::{MS, Path, Released, SECOND, World, name, number};
use kube_vip_holds::{Fitness, Offer, OwnVote, Reason};
use std::net::IpAddr;

/// A node is fit enough for a VIP, and reaches a quorum.
struct PossibleHold {
    node: usize,
    vip: IpAddr,
    offer: Offer,
}

impl Chaos {
    pub(super) fn check_liveness(&mut self) {
        self.calm_down();
        let world = &self.world;
        let start = world.now;
        let keeper_time = 2 * (world.probe + world.removal + world.slow_stop);

        // A stalled connection, a quiet start, a bidding window and a slow keeper may come first.
        let end = start + 3 * SECOND + keeper_time + 2 * world.longest_lease;
        while self.world.now < end && self.world.failure.is_none() {
            self.world.advance(100 * MS);
            if self.possible_holds().any(|hold| self.world.holder(hold.vip).is_none()) {
                self.recovery = self.world.now - start;
            }
        }

        // A VIP may be on its way to a preferred node right now.
        let first = self.find_complaint();
        self.world.advance(SECOND + keeper_time);
        if let Some(complaint) = first.and(self.find_complaint()) {
            self.world.fail(complaint);
        }

        self.world.released.clear();
        let probation = if self.placements.prefer == 0 { 0 } else { self.probation };
        self.world.advance(2 * SECOND + probation);
        if let Some(released) = self.world.released.iter().find(|released| !self.is_due(released)) {
            self.world.fail(format!("needless move: {released:?}"));
        }
    }

    fn calm_down(&mut self) {
        let world = &mut self.world;
        world.trace(|| "=== no more faults".into());
        world.loss = 0;
        world.echoes = 0;
        world.refusals = 0;
        for path in world.paths.iter_mut().flatten() {
            path.extra_delay = 0;
        }

        let thawed =
            world.machines.iter().map(|machine| machine.frozen_until).fold(world.now, Ord::max);
        world.advance(thawed - world.now);
        for node in 0..world.machines.len() {
            world.set_own_vote(node, OwnVote::Counts);
        }
    }

    /// Describes a VIP that lacks its best holder, or else a voter's wrong report.
    fn find_complaint(&self) -> Option<String> {
        for PossibleHold { node, vip, offer } in self.possible_holds() {
            let holder = self.world.holder(vip);
            if holder.is_none_or(|holder| self.is_worse(holder, node, vip, &offer)) {
                return Some(format!("neglected: {node} could have {vip}, holder: {holder:?}"));
            }
        }
        (0..self.world.machines.len()).find_map(|voter| self.find_wrong_report(voter))
    }

    /// Returns true if a move is justified although the faults have long ended.
    fn is_due(&self, released: &Released) -> bool {
        let Released { node, vip, ref release } = *released;
        let alike =
            self.world.released.iter().filter(|other| other.node == node && other.vip == vip);
        if alike.count() != 1 {
            return false;
        }

        match (release.reason, &release.to) {
            // The probation of a more preferred node is over.
            (Reason::Preferred, Some(to)) => {
                self.preference(number(to), vip) > self.preference(node, vip)
            }
            // The last handover is spent, and an earlier one counts again. Or it is only spent for
            // the anchor.
            (Reason::Handover, Some(to)) => {
                self.has_outdated_handover(number(to), vip) || self.is_detour(number(to), vip)
            }
            // The anchor may have moved for either reason.
            (Reason::Together, _) => {
                let mut nodes = 0..self.world.machines.len();
                self.placements.prefer != 0
                    || nodes.any(|node| self.has_outdated_handover(node, vip))
            }
            _ => false,
        }
    }

    fn preference(&self, node: usize, vip: IpAddr) -> Option<u8> {
        self.world.machines[node].offers.get(&vip).map(|offer| offer.preference)
    }

    /// Returns true if a node was named by a handover, and hasn't learned of a later one.
    fn has_outdated_handover(&self, node: usize, vip: IpAddr) -> bool {
        let Some(offer) = self.world.machines[node].offers.get(&vip) else { return false };
        (1..self.placements.handover.number).contains(&offer.handover)
    }

    /// Returns true if a VIP visits the target of a handover while its anchor moves elsewhere.
    ///
    /// Each VIP spends a handover by itself. If faults have spent it only for the anchor, it counts
    /// for the other VIPs of the group whenever the anchor is between two holders.
    fn is_detour(&self, target: usize, vip: IpAddr) -> bool {
        let Some(offer) = self.world.machines[target].offers.get(&vip) else { return false };
        let Some(anchor) = offer.anchor.filter(|anchor| *anchor != vip) else { return false };

        let has_anchor_moved = self.world.released.iter().any(|released| released.vip == anchor);
        offer.handover > 0 && has_anchor_moved
    }

    /// Returns true if a voter can give a node a long enough lease.
    fn can_vote_for(&self, voter: usize, node: usize) -> bool {
        let World { machines, paths, .. } = &self.world;
        let own = &machines[node];
        let machine = &machines[voter];
        let limit = machine.saved_lease.min(machine.saving.unwrap_or(machine.saved_lease));
        let is_too_short = machine.is_disk_full && limit < own.timing.removal_time * 7 / 5;

        own.process.is_some()
            && machine.process.is_some()
            && !is_cut(paths[node][voter])
            && !is_cut(paths[voter][node])
            && machine.members.version <= own.members.version
            && !is_too_short
    }

    /// Returns each VIP with each node that could hold it now.
    fn possible_holds(&self) -> impl Iterator<Item = PossibleHold> {
        let nodes = (0..self.world.machines.len()).filter(|node| self.reaches_quorum(*node));
        nodes.flat_map(|node| {
            let offers = self.world.machines[node].offers.iter();
            offers
                .filter(|(_, offer)| offer.fitness >= Fitness::Poor)
                .map(move |(&vip, &offer)| PossibleHold { node, vip, offer })
        })
    }

    fn reaches_quorum(&self, node: usize) -> bool {
        let members = &self.world.machines[node].members;
        members.has_quorum(|voter| self.can_vote_for(number(voter), node))
    }

    /// Returns true if `node` is fitter than the holder, or as fit and has the anchor.
    fn is_worse(&self, holder: usize, node: usize, vip: IpAddr, offer: &Offer) -> bool {
        let Some(held) = self.world.machines[holder].offers.get(&vip) else { return true };
        let is_apart = holder != node
            && (held.anchor, held.fitness) == (offer.anchor, offer.fitness)
            && offer.anchor.and_then(|anchor| self.world.holder(anchor)) == Some(node);
        held.fitness < offer.fitness || is_apart
    }

    /// A voter reports each holder that it has a session with, and no node that isn't the holder.
    fn find_wrong_report(&self, voter: usize) -> Option<String> {
        let reports = &self.world.machines[voter].process.as_ref()?.holders;
        let vip_count = self.copies.iter().map(|placements| placements.vips).max()?;
        let configured = (0..vip_count).map(crate::vip);

        for vip in configured.chain(reports.keys().copied()) {
            let reported = reports.get(&vip).map(number);
            let holder = self.world.holder(vip);
            let is_wrong = match reported {
                Some(_) => reported != holder,
                None => holder.is_some_and(|holder| self.has_session(voter, holder)),
            };
            if is_wrong {
                return Some(format!(
                    "wrong report: {voter} says {reported:?} has {vip}, not {holder:?}"
                ));
            }
        }
        None
    }

    fn has_session(&self, voter: usize, node: usize) -> bool {
        self.world.machines[node].members.has_vote(&name(voter)) && self.can_vote_for(voter, node)
    }
}

fn is_cut(path: Path) -> bool {
    path.drops_datagrams || path.stalls_streams
}
