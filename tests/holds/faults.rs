//! Random faults and their repair.

use crate::clock::{MS, SEC, Time};
use crate::daemon::{MessageBody, longest};
use crate::queue::Event;
use crate::raft::{Disk, Entry, EntryContent, NodeSet, is_majority, newest_members};
use crate::setup::{Fault, all};
use crate::world::World;
use kube_vip::hold::{Fitness, HoldMessage, ReleaseProof, SenderInfo};

impl World {
    /// Injects one to four faults and plans their repair.
    pub fn faults(&mut self) {
        self.calm += 1;
        for _ in 0..1 + self.chance.below(4) {
            self.fault();
        }
        let short = self.chance.one_in(2);
        let lasts = self.chance.below(if short { 4 * self.setup.lease } else { 6 * SEC });
        self.at(self.now + lasts, Event::Heal);
    }

    pub fn heal(&mut self) {
        self.cut.fill(false);
        (self.loss, self.slow, self.slow_to, self.loses_parts) = (0, 0, None, false);
        let thaw = (0..self.setup.nodes).map(|node| self.runs_at(node)).max().unwrap_or(0);
        if thaw >= self.now {
            return self.at(thaw + MS, Event::Heal);
        }
        self.restart();
        self.calm += 1;
        let held = (0..self.setup.addresses).all(|address| self.holder(address).is_some());
        self.healed = if held { 0 } else { self.now };
        let (bound, calm) = (self.bound(), self.calm);
        let patient = self.chance.one_in(2);
        let next = if patient { bound + 6 * self.setup.lease } else { self.chance.below(2 * SEC) };
        self.at(self.now + bound, Event::Check { calm, missed: 0 });
        self.at(self.now + next, Event::Faults);
    }

    /// Starts all nodes and makes them fit.
    pub fn restart(&mut self) {
        self.cut.fill(false);
        for node in 0..self.setup.nodes {
            let machine = &self.nodes[node as usize];
            let run = machine.run;
            if machine.daemon.is_none() {
                self.at(self.now, Event::Start { node, run });
            } else if machine.keeper {
                let (fitness, timing) = (self.setup.fitness(node), self.setup.timing(1));
                self.step(node, |daemon, _| {
                    daemon.set_fitness(fitness);
                    daemon.holds.set_timing(timing.0, timing.1);
                });
            }
        }
    }

    fn some_time(&mut self) -> Time {
        let short = self.chance.one_in(2);
        self.chance.below(if short { 2 * self.setup.lease } else { 5 * SEC })
    }

    pub fn cut_off(&mut self, node: u8, from_it: bool, to_it: bool) {
        let all = self.nodes.len();
        for other in (0..all).filter(|other| *other != node as usize) {
            self.cut[node as usize * all + other] |= from_it;
            self.cut[other * all + node as usize] |= to_it;
        }
    }

    fn fault(&mut self) {
        self.sum.faults += 1;
        let nodes = self.setup.nodes;
        let address = self.chance.below(self.setup.addresses as u64) as usize;
        let any = self.chance.below(nodes.into()) as u8;
        let node = self.holder(address).filter(|_| self.chance.one_in(2)).unwrap_or(any);
        let fault = self.chance.pick(&self.setup.faults);
        self.trace_event(|| format!("FAULT {fault:?} at {}", crate::daemon::name(node)));
        match fault {
            Fault::End => self.end_one(node),
            Fault::Freeze => self.nodes[node as usize].frozen = self.now + self.some_time(),
            Fault::Stop => self.nodes[node as usize].stopped = self.now + self.some_time(),
            Fault::CutSome => self.cut_some(node),
            Fault::CutOff => self.cut_off(node, true, true),
            Fault::Split => self.split(),
            Fault::Loss => self.loss = 5 + self.chance.below(50),
            Fault::Slow => self.slow = self.chance.below(2 * self.setup.lease),
            Fault::SlowTo => self.slow_to = Some(node),
            Fault::Unfit => self.unfit(node),
            Fault::HolderAlone => self.holder_alone(node),
            Fault::Forge => self.forge(node),
            Fault::Move => self.order_move(address, any),
            Fault::PowerFails => self.power_fails(),
            Fault::LoseSight => self.lose_sight(node),
            Fault::KeeperDies => self.kill_keeper(node),
            Fault::MostStartAnew => self.most_start_anew(node),
            Fault::AllStartAnew => self.all_start_anew(node),
            Fault::SlowThenCut => self.slow_then_cut(node),
            Fault::ColdStart => self.cold_start(),
            Fault::UnluckyStart => self.unlucky_start(),
            Fault::FullRun => self.full_run(node),
            Fault::Fence => self.fence(node),
            Fault::Timing => self.short_timing(node),
            Fault::Members => self.change_members(),
            Fault::ReplaceTwo => self.replace_two(),
            Fault::LeaveBehind => self.leave_behind(node),
            Fault::EmptyTwo => self.empty_two(),
            Fault::VotersStartAnew => self.voters_start_anew(node),
            Fault::LoseParts => self.lose_parts(node),
        }
    }

    fn short_timing(&mut self, first: u8) {
        let (heartbeat, lease) = self.setup.timing(4);
        for node in
            (0..self.setup.nodes).filter(|node| self.now >= self.runs_at(*node)).collect::<Vec<_>>()
        {
            self.step(node, |daemon, _| daemon.holds.set_timing(heartbeat, lease));
        }
        let soon = self.chance.below(2 * self.setup.lease);
        self.at(self.now + soon, Event::LongTiming { node: first });
    }

    pub fn long_timing(&mut self, node: u8) {
        if self.now < self.runs_at(node) {
            return;
        }
        let (heartbeat, lease) = self.setup.timing(1);
        self.step(node, |daemon, _| daemon.holds.set_timing(heartbeat, lease));
        if self.chance.one_in(2) {
            self.cut_off(node, true, true);
        }
    }

    fn end_one(&mut self, node: u8) {
        let (power, soon) = (self.chance.one_in(2), self.chance.one_in(2));
        let back = self.chance.below(if soon { 50 * MS } else { 6 * SEC });
        self.kill(node, power, Some(back));
        if power && self.chance.one_in(4) {
            self.wipe(node);
        }
    }

    fn cut_some(&mut self, node: u8) {
        let all = self.nodes.len();
        for other in 0..all {
            self.cut[node as usize * all + other] |= self.chance.one_in(2);
            self.cut[other * all + node as usize] |= self.chance.one_in(2);
        }
    }

    fn split(&mut self) {
        let (side, all) = (self.chance.next(), self.nodes.len());
        for (from, to) in (0..all).flat_map(|from| (0..all).map(move |to| (from, to))) {
            self.cut[from * all + to] |= (side >> from ^ side >> to) & 1 == 1;
        }
    }

    fn unfit(&mut self, node: u8) {
        let fitness = self.chance.pick(&[Fitness::Broken, Fitness::Barred, Fitness::Poor]);
        if self.now >= self.runs_at(node) {
            self.step(node, |daemon, _| daemon.set_fitness(fitness));
        }
    }

    /// Cuts off the holder while other nodes restart.
    fn holder_alone(&mut self, node: u8) {
        self.cut_off(node, true, true);
        for other in (0..self.setup.nodes).filter(|other| *other != node) {
            if !self.chance.one_in(4) {
                let (power, back) =
                    (self.chance.one_in(2), self.chance.below(self.setup.lease / 4));
                self.kill(other, power, Some(back));
            }
        }
    }

    /// Delays replies to the holder by half a lease. Then it is cut off, and it may lose its fence
    /// and freeze.
    fn slow_then_cut(&mut self, node: u8) {
        self.slow_to = Some(node);
        let then = self.now + 3 * self.setup.lease;
        for other in (0..self.setup.nodes).filter(|other| *other != node) {
            self.at(then, Event::Cut { from: node, to: other, cut: true });
            self.at(then, Event::Cut { from: other, to: node, cut: !self.setup.fences });
        }
        if self.setup.fences {
            self.at(then, Event::FenceChanges { node });
            let soon = self.chance.below(self.setup.lease / 2);
            self.at(then + soon, Event::Freeze { node });
        }
    }

    /// One member restarts, so the holder repeats all heartbeats. Replies are slow, and parts of the
    /// batches get lost. Then the holder needs that member for its majority.
    fn lose_parts(&mut self, node: u8) {
        (self.slow_to, self.loses_parts) = (Some(node), true);
        let (others, back) = (self.others(node), self.chance.below(MS));
        self.kill(others[0], false, Some(back));
        for other in &others[others.len() / 2..] {
            let cut = Event::Cut { from: node, to: *other, cut: true };
            self.at(self.now + 3 * self.setup.lease, cut);
        }
    }

    /// All machines lose power. While they start, some lose it again, and some can't reach each
    /// other for a while.
    fn cold_start(&mut self) {
        let span = longest(&self.setup);
        for node in 0..self.setup.nodes {
            let back = self.chance.below(span / 2);
            self.kill(node, true, Some(back));
        }
        for _ in 0..self.setup.nodes {
            let (from, to) = (
                self.chance.below(self.setup.nodes.into()) as u8,
                self.chance.below(self.setup.nodes.into()) as u8,
            );
            let (begin, end) =
                (self.now + self.chance.below(span), self.now + self.chance.below(2 * span));
            self.at(begin, Event::Cut { from, to, cut: true });
            self.at(end, Event::Cut { from, to, cut: false });
            let (at, back) = (self.now + self.chance.below(2 * span), self.chance.below(MS));
            self.at(at, Event::Kill { node: to, power: true, back });
        }
    }

    /// The daemon and keeper of this node restart, and at the same time all other machines reboot.
    fn all_start_anew(&mut self, node: u8) {
        self.nodes[node as usize].keeper = false;
        for one in 0..self.setup.nodes {
            let back = self.chance.below(MS);
            self.kill(one, one != node, Some(back));
        }
    }

    /// All machines with a vote reboot at the same time, while the holder is cut off.
    fn voters_start_anew(&mut self, node: u8) {
        self.cut_off(node, true, true);
        let members = self.members();
        for voter in (0..self.setup.nodes).filter(|voter| members >> voter & 1 == 1) {
            let back = self.chance.below(MS);
            self.kill(voter, true, Some(back));
        }
    }

    /// All machines boot at the same time. The first node gets no reply from the second, and only
    /// the first reply from the others, so it is still in its quiet start when they begin. Then the
    /// second reboots and is the only one that the first can reach.
    pub fn unlucky_start(&mut self) {
        for node in 0..self.setup.nodes {
            let back = self.chance.below(MS);
            self.kill(node, true, Some(back));
        }
        self.unanswered = Some((1, 0));
        for node in 2..self.setup.nodes {
            self.at(
                self.now + 3 * MS + self.setup.heartbeat / 2,
                Event::Cut { from: node, to: 0, cut: true },
            );
        }
        let then = self.now + self.setup.heartbeat * 4 + self.chance.below(self.setup.lease);
        self.at(then, Event::Answered);
        self.at(then, Event::Kill { node: 1, power: true, back: 0 });
    }

    /// Cuts off the holder, and sends an invalid or old proof for its current hold to the others.
    fn forge(&mut self, node: u8) {
        self.cut_off(node, true, true);
        for address in 0..self.setup.addresses {
            let Some(vip) = self.nodes[node as usize].vips[address] else { continue };
            let old = self
                .proofs
                .iter()
                .rev()
                .find(|proof| proof.hold.run == vip.hold.run && proof.hold != vip.hold)
                .copied();
            let secret = old.unwrap_or(self.proof(node, address, Default::default())).secret;
            let release =
                ReleaseProof { address: crate::daemon::ip(address), hold: vip.hold, secret };
            for to in (0..self.setup.nodes).filter(|to| *to != node) {
                let (sender, body) = (
                    SenderInfo { run: vip.hold.run, ..SenderInfo::default() },
                    MessageBody::Hold(HoldMessage::ReleaseProofs(vec![release])),
                );
                self.at(self.now, Event::Arrive { from: node, to, sender, body });
            }
        }
    }

    fn power_fails(&mut self) {
        for node in 0..self.setup.nodes {
            if self.chance.one_in(2) {
                let back = self.chance.below(100 * MS);
                self.kill(node, true, Some(back));
            }
        }
    }

    /// Removes the node's fence, or brings it back.
    pub fn fence(&mut self, node: u8) {
        let machine = &mut self.nodes[node as usize];
        machine.fence = !machine.fence;
        if !machine.fence {
            machine.lose_fence();
        }
        let (run, fenced) = (machine.run, machine.fence);
        let late = self.chance.below(MS);
        self.at(self.now + late, Event::Fence { node, run, fenced });
    }

    /// Returns all other nodes in a random rotation.
    fn others(&mut self, node: u8) -> Vec<u8> {
        let mut others: Vec<u8> = (0..self.setup.nodes).filter(|other| *other != node).collect();
        let turn = self.chance.below(others.len() as u64) as usize;
        others.rotate_left(turn);
        others
    }

    /// Two nodes lose contact with the holder, and the first asks the second for the address. The
    /// second restarts just when a third node loses contact, too.
    fn lose_sight(&mut self, node: u8) {
        let others = self.others(node);
        let (lease, all) = (self.setup.lease, self.nodes.len());
        let third = others[2 % others.len()];
        for other in &others[..2] {
            self.cut[node as usize * all + *other as usize] = true;
        }
        let first = self.now + 2 * lease + self.chance.below(lease);
        self.at(first, Event::Cut { from: node, to: third, cut: true });
        let then = first + lease / 5 + self.chance.below(lease * 6 / 10);
        self.at(then, Event::Cut { from: node, to: others[1], cut: false });
        let (power, back) = (self.chance.one_in(2), self.chance.below(5 * MS));
        self.at(then, Event::Kill { node: others[1], power, back });
    }

    /// The nodes can't save promises any more, or they can again. The address moves to another node,
    /// which the old holder doesn't hear. Then a third node restarts.
    fn full_run(&mut self, node: u8) {
        self.nodes.iter_mut().for_each(|node| node.is_run_full ^= true);
        let (others, lease) = (self.others(node), self.setup.lease);
        for address in 0..self.setup.addresses {
            self.order_move(address, others[0]);
        }
        let unheard = self.now + self.chance.below(lease);
        self.at(unheard, Event::Cut { from: others[0], to: node, cut: true });
        let (then, back) = (unheard + self.chance.below(4 * lease), self.chance.below(MS));
        self.at(then, Event::Kill { node: others[1], power: false, back });
    }

    /// The holder is cut off, most of the others restart at once, and the operator tries to move
    /// its addresses.
    fn most_start_anew(&mut self, node: u8) {
        let others = self.others(node);
        self.cut_off(node, true, true);
        let most = &others[..others.len() / 2 + 1];
        for other in most {
            let (power, back) = (self.chance.one_in(2), self.chance.below(MS));
            self.kill(*other, power, Some(back));
        }
        for step in 1..5 {
            let to = self.chance.pick(most);
            for address in 0..self.setup.addresses {
                self.at(self.now + step * self.setup.lease / 8, Event::Move { address, to });
            }
        }
    }

    pub fn want_members(&mut self, to: NodeSet) {
        if self.is_left(to) && !(0..self.setup.nodes).all(|node| self.has_disk(node)) {
            return;
        }
        for node in 0..self.setup.nodes {
            self.nodes[node as usize].file = to;
            if let Some(daemon) = &mut self.nodes[node as usize].daemon {
                daemon.raft.file = to;
            }
            if self.now >= self.runs_at(node) {
                self.step(node, |daemon, _| daemon.raft.want_members = Some(to));
            }
        }
    }

    fn change_members(&mut self) {
        let mut to: NodeSet = 0;
        while to == 0 || to.count_ones().is_multiple_of(2) || to.count_ones() == 1 {
            to = self.chance.next() as NodeSet & all(self.setup.nodes);
        }
        self.want_members(to);
    }

    fn members(&self) -> NodeSet {
        let leader = self.leader().and_then(|leader| self.nodes[leader as usize].daemon.as_ref());
        leader.map_or(0, |daemon| daemon.raft.members().1)
    }

    /// Two of three members are replaced. Then exactly these two lose power, lose unsynced data,
    /// and can reach only each other.
    fn replace_two(&mut self) {
        let old = self.members();
        if old.count_ones() != 3 {
            return;
        }
        let of = |set: NodeSet| (0..8u8).filter(move |node| set >> node & 1 == 1);
        let stays = of(old).nth(self.chance.below(3) as usize).unwrap();
        let gone = old & !(1 << stays);
        self.want_members(all(self.setup.nodes) & !gone);
        let when =
            self.now + longest(&self.setup) * 5 / 2 + self.chance.below(longest(&self.setup) * 4);
        for node in of(gone) {
            for other in of(all(self.setup.nodes) & !gone) {
                self.at(when, Event::Cut { from: node, to: other, cut: true });
                self.at(when, Event::Cut { from: other, to: node, cut: true });
            }
            let back = self.chance.below(MS);
            self.at(when, Event::Kill { node, power: true, back });
        }
    }

    /// The holder can only reach one other member, and the remaining members continue without these
    /// two.
    fn leave_behind(&mut self, node: u8) {
        let members = self.members();
        let Some(friend) =
            (0..self.setup.nodes).find(|other| *other != node && members >> other & 1 == 1)
        else {
            return;
        };
        let all_nodes = self.nodes.len();
        self.cut_off(node, true, true);
        self.cut[node as usize * all_nodes + friend as usize] = false;
        self.cut[friend as usize * all_nodes + node as usize] = false;
        self.want_members(all(self.setup.nodes) & !(1 << node) & !(1 << friend));
    }

    /// Two of the first members are replaced. Later they lose their disks and get only the
    /// beginning of the log.
    pub fn empty_two(&mut self) {
        self.want_members(all(self.setup.nodes) & !0b11);
        let then = self.now + 6 * SEC;
        let cut = then + self.chance.below(200 * MS);
        for node in [0, 1] {
            self.at(then, Event::Wipe { node });
            for from in 2..self.setup.nodes {
                self.at(cut, Event::Cut { from, to: node, cut: true });
            }
        }
    }

    /// Returns true if the members have moved on from this list to another one. While a node has an
    /// empty disk, nobody may return to such a configuration, and until the list is in use again,
    /// nobody may lose a disk (docs/how-it-stays-safe.md): that node could start a second cluster.
    fn is_left(&self, list: NodeSet) -> bool {
        let of = |entry: &Entry| match entry.what {
            EntryContent::Members(one, two) => Some(one | two),
            _ => None,
        };
        let log = self.logs().max_by_key(|log| newest_members(log));
        let mut lists = log.into_iter().flatten().rev().filter_map(of);
        lists.next() != Some(list) && lists.any(|old| old == list)
    }

    fn logs(&self) -> impl Iterator<Item = &Vec<Entry>> {
        self.nodes
            .iter()
            .map(|node| node.daemon.as_ref().map_or(&node.disk.log, |daemon| &daemon.raft.log))
    }

    fn has_disk(&self, node: u8) -> bool {
        let node = &self.nodes[node as usize];
        node.daemon.as_ref().map_or(node.disk.joined, |daemon| daemon.raft.joined)
    }

    /// Replaces the disk with an empty one. Only if all other members still have theirs and are a
    /// majority, because otherwise the cluster would be lost.
    pub fn wipe(&mut self, node: u8) {
        let (voters, majority) = self.without(1 << node);
        if voters && majority && !self.is_left(self.nodes[node as usize].file) {
            self.kill(node, true, Some(MS));
            let disk = &mut self.nodes[node as usize].disk;
            *disk = Disk { joined: false, term: 0, voted: None, log: Vec::new() };
        }
    }

    /// Returns two results for the newest list of members: true if all members except `lost` have
    /// their disks, and true if the nodes with disks are a majority.
    pub fn without(&self, lost: NodeSet) -> (bool, bool) {
        let (_, one, two) = self.logs().map(|log| newest_members(log)).max().unwrap_or_default();
        let keeps = |node: &u8| lost >> node & 1 == 0 && self.has_disk(*node);
        let kept = (0..self.setup.nodes).filter(keeps).fold(0, |set, node| set | 1 << node);
        ((one | two) & !lost & !kept == 0, is_majority(one, kept) && is_majority(two, kept))
    }
}
