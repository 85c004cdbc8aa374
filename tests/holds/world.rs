//! Machines with their daemons and keepers on one virtual clock. It fails if two machines ever
//! answer for the same address.

use crate::clock::{Chance, MS, SEC, Time};
use crate::daemon::{Daemon, MessageBody, index, longest, name};
use crate::node::{Node, Vip};
use crate::queue::{Event, Queue};
use crate::raft::{self, Disk, Entry, EntryContent, LogPosition};
use crate::setup::{Event as SingleEvent, Scenario, Setup, WorldFault};
use kube_vip::hold::release_proof::ReleaseKey;
use kube_vip::hold::{HoldAction, HoldId, HoldMessage, ReleaseProof, ReleaseReason, SenderInfo};
use kube_vip::sys::clock::Instant;

/// Statistics of a run.
#[derive(Clone, Debug, Default)]
pub struct Statistics {
    pub simulated: Time,
    pub events: u64,
    pub frames: u64,
    /// How many of the frames are raft's.
    pub raft: u64,
    pub faults: u64,
    /// Time from the end of an address on one machine until another one answers, for addresses that
    /// the event affects.
    pub outages: Vec<Time>,
    /// The same for all other addresses, which shouldn't be affected.
    pub others: Vec<Time>,
    /// Number of worlds that ended early without a holder, because most members had lost their
    /// disks while the list changed.
    pub lost: u64,
    /// Time from the end of all faults until every address has a holder.
    pub recovered: Vec<Time>,
    /// Time from the first start until the first holder.
    pub first: Vec<Time>,
}

pub struct World {
    pub setup: Setup,
    pub chance: Chance,
    pub now: Time,
    pub nodes: Vec<Node>,
    /// Connections on which all frames are lost, at `from * nodes + to`.
    pub cut: Vec<bool>,
    /// Percentage of frames that are lost.
    pub loss: u64,
    /// Maximum additional delay of frames.
    pub slow: Time,
    pub slow_to: Option<u8>,
    /// Half of the later parts of long batches of heartbeats get lost.
    pub loses_parts: bool,
    /// When the last message arrives, if it was a part of a batch and the next part follows.
    last_part: Option<Time>,
    /// Replies to the questions of a quiet start are lost between these two nodes.
    pub unanswered: Option<(u8, u8)>,
    pub failure: Option<String>,
    pub sum: Statistics,
    /// Proofs that have been sent. They can be repeated later.
    pub proofs: Vec<ReleaseProof>,
    /// Counts the beginnings and ends of faults.
    pub calm: u64,
    pub healed: Time,
    /// The addresses affected by the current event.
    pub hit: Vec<bool>,
    pub last_end: Vec<Time>,
    /// From this time on, events are printed.
    pub trace: Time,
    queue: Queue,
}

impl World {
    pub fn new(setup: Setup) -> Self {
        let mut chance = Chance::new(setup.seed);
        let first = Entry {
            at: LogPosition { term: 1, leader: 0, index: 1 },
            what: EntryContent::Members(setup.members, 0),
        };
        let disk = Disk { joined: true, term: 1, voted: None, log: vec![first] };
        let mut nodes: Vec<Node> =
            (0..setup.nodes).map(|_| Node::new(&setup, disk.clone(), &mut chance)).collect();
        if setup.scenario == Scenario::Faults && chance.one_in(3) {
            // it has a new disk
            nodes[1].disk = Disk { joined: false, term: 0, voted: None, log: Vec::new() };
        }
        let (all, addresses) = (usize::from(setup.nodes), setup.addresses);
        let mut new = Self {
            chance,
            now: 0,
            nodes,
            cut: vec![false; all * all],
            loss: 0,
            slow: 0,
            slow_to: None,
            loses_parts: false,
            last_part: None,
            unanswered: None,
            failure: None,
            sum: Statistics::default(),
            proofs: Vec::new(),
            calm: 0,
            healed: 0,
            hit: vec![false; addresses],
            last_end: vec![0; addresses],
            trace: Time::MAX,
            queue: Queue::default(),
            setup,
        };
        for node in 0..new.setup.nodes {
            let at = new.chance.below(200 * MS);
            new.at(at, Event::Start { node, run: 0 });
        }
        new.at(0, Event::Sync);
        match new.setup.scenario {
            Scenario::Faults => new.at(new.bound() + SEC, Event::Faults),
            Scenario::Each(_) => new.at(12 * SEC, Event::Scenario),
            Scenario::Calm => {}
        }
        new
    }

    /// Returns the time after the last fault within which every address must have a holder.
    pub fn bound(&self) -> Time {
        longest(&self.setup) * 5 / 2 + 26 * self.setup.lease + 3 * SEC
    }

    pub fn at(&mut self, time: Time, event: Event) {
        self.queue.push(time.max(self.now), event);
    }

    pub fn run(&mut self) {
        while self.failure.is_none() {
            let Some((time, event)) =
                self.queue.pop().filter(|(time, _)| *time <= self.setup.length)
            else {
                break;
            };
            self.now = time;
            self.sum.events += 1;
            self.handle(event);
        }
        self.sum.simulated = self.now;
    }

    pub fn fail(&mut self, why: String) {
        self.failure.get_or_insert(format!("{} at {} ms", why, self.now / MS));
    }

    pub fn trace_event(&self, what: impl FnOnce() -> String) {
        if self.now >= self.trace {
            println!("{:>10.2} {}", self.now as f64 / MS as f64, what());
        }
    }

    pub fn holder(&self, address: usize) -> Option<u8> {
        (0..self.setup.nodes).find(|node| self.nodes[*node as usize].vips[address].is_some())
    }

    pub fn leader(&self) -> Option<u8> {
        let raft =
            |node: &u8| self.nodes[*node as usize].daemon.as_ref().map(|daemon| &daemon.raft);
        (0..self.setup.nodes)
            .filter(|n| raft(n).is_some_and(|raft| raft.is_leader()))
            .max_by_key(|n| raft(n).map(|raft| raft.term))
    }

    /// Returns when the event happens: a frozen process handles it later.
    fn thaws(&self, event: &Event) -> Time {
        match event {
            Event::Arrive { to: node, .. } | Event::Leave { from: node, .. } => self.runs_at(*node),
            Event::Timer { node, .. }
            | Event::Gone { node, .. }
            | Event::Disk { node, .. }
            | Event::Fence { node, .. } => self.runs_at(*node),
            Event::Order { node, .. } | Event::Removed { node, .. } | Event::Until { node, .. } => {
                self.nodes[*node as usize].frozen
            }
            _ => 0,
        }
    }

    pub fn runs_at(&self, node: u8) -> Time {
        let node = &self.nodes[node as usize];
        node.stopped.max(node.frozen)
    }

    fn handle(&mut self, event: Event) {
        let thaws = self.thaws(&event);
        if self.now < thaws {
            let late = self.chance.below(MS / 10);
            return self.at(thaws + late, event);
        }
        if !matches!(event, Event::Timer { .. } | Event::Leave { .. } | Event::Sync) {
            self.trace_event(|| format!("{event:?}"));
        }
        if matches!(
            event,
            Event::Cut { .. } | Event::Kill { .. } | Event::Wipe { .. } | Event::Freeze { .. }
        ) {
            self.calm += 1; // a fault that began later than the others
        }
        match event {
            Event::Leave { from, run, to, body } => self.leave(from, run, to, body),
            Event::Arrive { from, to, sender, body } => {
                self.step(to, |daemon, now| daemon.receive(now, from, sender, body))
            }
            Event::Timer { node, timer } if self.nodes[node as usize].timer == timer => {
                self.step(node, |_, _| ())
            }
            Event::Timer { .. } => {}
            Event::Order { node, run, order } if self.nodes[node as usize].run == run => {
                self.order(node, order)
            }
            Event::Order { .. } => {}
            Event::Removed { node, address, hold } => self.removed(node, address, hold),
            Event::Until { node, address, until } => self.until(node, address, until),
            Event::Gone { node, run, address, hold } => {
                self.step_run(node, run, |daemon, now| {
                    daemon.holds.on_address_removed(
                        Instant::from_nanos(now),
                        crate::daemon::ip(address),
                        hold,
                    )
                });
            }
            Event::Fence { node, run, fenced } => {
                self.step_run(node, run, |daemon, _| daemon.holds.set_fenced(fenced));
            }
            Event::Answered => self.unanswered = None,
            Event::FenceChanges { node } => self.fence(node),
            Event::Disk { node, run, term, voted, then } => {
                self.written(node, run, term, voted, then)
            }
            Event::Start { node, run } if self.nodes[node as usize].run == run => self.start(node),
            Event::Start { .. } => {}
            Event::Sync => self.sync(),
            Event::Kill { node, power, back } => self.kill(node, power, Some(back)),
            Event::Cut { from, to, cut } => {
                self.cut[usize::from(from) * self.nodes.len() + usize::from(to)] = cut
            }
            Event::Move { address, to } => self.order_move(address, to),
            Event::Wipe { node } => self.wipe(node),
            Event::Freeze { node } => self.nodes[node as usize].frozen = self.now + 5 * SEC,
            Event::LongTiming { node } => self.long_timing(node),
            Event::Faults => self.faults(),
            Event::Heal => self.heal(),
            Event::Check { calm, missed } if calm == self.calm => self.check_holders(missed),
            Event::Check { .. } => {}
            Event::Scenario => self.scenario(),
            Event::Restart => self.restart(),
        }
    }

    fn sync(&mut self) {
        for node in &mut self.nodes {
            if let Some(daemon) = &mut node.daemon {
                daemon.raft.synced = daemon.raft.log.len();
            }
        }
        self.at(self.now + 5 * SEC, Event::Sync);
    }

    pub fn order_move(&mut self, address: usize, to: u8) {
        if let Some(leader) = self.leader().filter(|leader| self.now >= self.runs_at(*leader)) {
            self.step(leader, |daemon, _| daemon.want_move = Some((address, to)));
        }
    }

    fn step_run(&mut self, node: u8, run: u64, input: impl FnOnce(&mut Daemon, Time)) {
        if self.nodes[node as usize].run == run {
            self.step(node, input);
        }
    }

    /// Gives the daemon something to do, and carries out the resulting actions.
    pub fn step(&mut self, node: u8, input: impl FnOnce(&mut Daemon, Time)) {
        let machine = &mut self.nodes[node as usize];
        let now = machine.local(self.now);
        let Some(daemon) = machine.daemon.as_mut() else { return };
        input(daemon, now);
        let next = daemon.turn(now, &self.setup, &mut self.chance);
        let (run, term, voted) = (daemon.run, daemon.raft.term, daemon.raft.voted);
        let (orders, raft) = (daemon.holds.take_actions(), std::mem::take(&mut daemon.raft.out));
        machine.timer += 1;
        let (timer, at) =
            (machine.timer, machine.real(next).clamp(self.now + 1000, self.now + 10 * SEC));
        self.at(at, Event::Timer { node, timer });
        for out in raft {
            match out {
                raft::RaftAction::Send(to, message) => self.at(
                    self.now,
                    Event::Leave { from: node, run, to, body: MessageBody::Raft(message) },
                ),
                raft::RaftAction::AfterDisk(then) => {
                    let most = if self.chance.one_in(200) { 200 * MS } else { 5 * MS };
                    let done =
                        self.nodes[node as usize].written.max(self.now) + self.chance.below(most);
                    self.nodes[node as usize].written = done;
                    self.at(done, Event::Disk { node, run, term, voted, then });
                }
            }
        }
        orders.into_iter().for_each(|order| self.obey(node, run, order));
    }

    fn obey(&mut self, node: u8, run: u64, order: HoldAction) {
        match order {
            HoldAction::Send { to, message } => {
                let to = crate::daemon::number(&to);
                self.at(
                    self.now,
                    Event::Leave { from: node, run, to, body: MessageBody::Hold(message) },
                );
            }
            HoldAction::SavePromises(memory) => {
                let machine = &mut self.nodes[node as usize];
                if !machine.is_run_full {
                    machine.memory = Some(memory);
                } else if self.setup.world_fault != Some(WorldFault::KeepsOldPromises) {
                    machine.memory = None;
                }
            }
            HoldAction::Log(note) => self.trace_event(|| format!("{} {note:?}", name(node))),
            HoldAction::Release { reason: ref why, .. }
                if self.setup.lingers && *why != ReleaseReason::NoMajority =>
            {
                // the hold continues meanwhile
                let at = self.now + self.chance.below(2 * self.setup.lease);
                self.at(at, Event::Order { node, run, order });
            }
            HoldAction::Hold { address, .. } | HoldAction::Release { address, .. } => {
                let new =
                    self.nodes[node as usize].vips.get(index(address)).is_some_and(Option::is_none);
                let mut takes = if new {
                    MS / 10 + self.chance.below(MS / 2)
                } else {
                    self.chance.below(MS / 10)
                };
                if self.setup.scenario == Scenario::Faults && self.chance.one_in(500) {
                    takes += self.chance.below(self.setup.lease / 2); // the keeper is busy
                }
                let at = (self.now + takes).max(self.nodes[node as usize].ordered + 1);
                self.nodes[node as usize].ordered = at;
                self.at(at, Event::Order { node, run, order });
            }
        }
    }

    fn leave(&mut self, from: u8, run: u64, to: u8, body: MessageBody) {
        let machine = &self.nodes[from as usize];
        let now = Instant::from_nanos(machine.local(self.now));
        if let Some(daemon) = machine.daemon.as_ref().filter(|_| machine.run == run) {
            let sender = daemon.holds.sender_info(now);
            self.send(from, to, sender, body);
        }
    }

    pub fn send(&mut self, from: u8, to: u8, sender: SenderInfo, body: MessageBody) {
        self.sum.frames += 1;
        self.sum.raft += u64::from(matches!(body, MessageBody::Raft(_)));
        let answer = matches!(body, MessageBody::Hold(HoldMessage::QuietReply(_)))
            && self.unanswered == Some((from, to));
        let is_later_part = matches!(&body, MessageBody::Hold(HoldMessage::Heartbeats(batch))
            if batch.base.is_some() && !batch.heartbeats.is_empty());
        let previous_part = self.last_part.take();
        if answer
            || self.loses_parts && is_later_part && self.chance.one_in(2)
            || self.cut[usize::from(from) * self.nodes.len() + usize::from(to)]
            || self.chance.below(100) < self.loss
        {
            return;
        }
        let mut takes = MS / 10 + self.chance.below(MS / 5) + self.chance.below(self.slow);
        if self.slow_to == Some(to) {
            takes += self.setup.lease / 2;
        }
        if self.setup.scenario == Scenario::Faults {
            if self.chance.one_in(2000) {
                takes += self.chance.below(3 * SEC);
            }
            if self.chance.one_in(100) {
                let late = self.chance.below(2 * self.setup.lease);
                self.at(
                    self.now + takes + late,
                    Event::Arrive { from, to, sender: sender.clone(), body: body.clone() },
                );
            }
        }
        // The parts of a batch are written to one connection together, so they stay in order.
        let arrival = previous_part.map_or(self.now + takes, |previous| previous + 1);
        if matches!(&body, MessageBody::Hold(HoldMessage::Heartbeats(batch)) if batch.is_partial) {
            self.last_part = Some(arrival);
        }
        self.at(arrival, Event::Arrive { from, to, sender, body });
    }

    fn written(
        &mut self,
        node: u8,
        run: u64,
        term: u32,
        voted: Option<u8>,
        then: Vec<(u8, raft::Message)>,
    ) {
        let machine = &mut self.nodes[node as usize];
        if machine.run != run || machine.daemon.is_none() {
            return;
        }
        if term >= machine.disk.term {
            (machine.disk.term, machine.disk.voted) = (term, voted);
        }
        for (to, message) in then {
            self.at(
                self.now,
                Event::Leave { from: node, run, to, body: MessageBody::Raft(message) },
            );
        }
    }

    /// Starts the unit: the keeper removes what an earlier run left, then the daemon begins.
    fn start(&mut self, node: u8) {
        if self.nodes[node as usize].daemon.is_some() {
            return;
        }
        for address in 0..self.setup.addresses {
            if self.setup.world_fault != Some(WorldFault::NotSwept) {
                self.end(node, address, false);
            } else if let Some(vip) = &mut self.nodes[node as usize].vips[address] {
                vip.until = Time::MAX; // this keeper doesn't know about the address
            }
        }
        let word = self.chance.next().to_be_bytes();
        let machine = &mut self.nodes[node as usize];
        machine.run = u64::from_be_bytes(word) | 1;
        machine.key = [word, word, word, word].concat().try_into().unwrap();
        machine.keeper = true;
        let now = machine.local(self.now);
        let mut daemon = Daemon::new(&self.setup, node, machine.run, machine, now);
        for address in 0..self.setup.addresses {
            daemon.holds.set_fitness(crate::daemon::ip(address), self.setup.fitness(node));
        }
        daemon.holds.set_fenced(machine.fence);
        machine.daemon = Some(daemon);
        self.step(node, |_, _| ());
    }

    /// Ends the daemon, or the machine. A surviving keeper removes the addresses and proves it.
    pub fn kill(&mut self, node: u8, power: bool, back: Option<Time>) {
        if !power && self.setup.scenario == Scenario::Faults && self.chance.one_in(4) {
            self.nodes[node as usize].keeper = false;
        }
        let machine = &mut self.nodes[node as usize];
        let Some(daemon) = machine.daemon.take() else { return };
        machine.disk = daemon.disk(&machine.disk, power, &mut self.chance);
        if power {
            (machine.stopped, machine.frozen, machine.memory) = (0, 0, None);
        }
        machine.keeper &= !power;
        let keeper = machine.keeper;
        for address in 0..self.setup.addresses {
            if power {
                self.end(node, address, false);
            } else if let Some(vip) = self.nodes[node as usize].vips[address].filter(|_| keeper) {
                self.remove(node, address, vip);
            }
        }
        if let Some(back) = back {
            let machine = &self.nodes[node as usize];
            let at = self.now.max(machine.frozen) + 3 * MS + back;
            let run = machine.run;
            self.at(at, Event::Start { node, run });
        }
    }

    /// Creates the proof that a hold has ended, which only the node itself can do.
    pub fn proof(&self, node: u8, address: usize, hold: HoldId) -> ReleaseProof {
        ReleaseKey::from_bytes(self.nodes[node as usize].key)
            .prove_release(crate::daemon::ip(address), hold)
    }

    /// Sends the keeper's proof that the address is gone to the others.
    pub fn publish(&mut self, node: u8, address: usize, hold: HoldId) {
        let release = self.proof(node, address, hold);
        self.proofs.push(release);
        let sender = SenderInfo { run: hold.run, ..SenderInfo::default() };
        for to in (0..self.setup.nodes).filter(|to| *to != node) {
            self.send(
                node,
                to,
                sender.clone(),
                MessageBody::Hold(HoldMessage::ReleaseProofs(vec![release])),
            );
        }
    }

    /// The address starts to answer on this machine, or its hold is renewed.
    pub fn answers(&mut self, node: u8, address: usize, vip: Vip) {
        let new = self.nodes[node as usize].vips[address].replace(vip).is_none();
        let (now, others) = (self.now, 0..self.setup.nodes);
        let two = others
            .into_iter()
            .find(|other| *other != node && self.nodes[*other as usize].answers(now, address));
        if let Some(other) = two {
            self.fail(format!(
                "{} and {} both answer for address {address}",
                name(node),
                name(other)
            ));
        }
        if new {
            self.measure(address);
        }
    }

    fn measure(&mut self, address: usize) {
        let outage = self.now.saturating_sub(self.last_end[address]);
        let scenario = !matches!(
            self.setup.scenario,
            Scenario::Faults
                | Scenario::Each(
                    SingleEvent::AllMachines | SingleEvent::UnluckyStart | SingleEvent::EmptyTwo
                )
        );
        // The last candidate must receive the newest assignment from a new leader first.
        let behind = self.setup.scenario == Scenario::Each(SingleEvent::Behind);
        let bound = if behind { 3 * SEC } else { self.setup.lease * 3 / 2 };
        if scenario && self.last_end[address] > 0 && outage > bound {
            self.fail(format!("nobody had address {address} for {} ms", outage / MS));
        }
        match self.last_end[address] {
            0 => self.sum.first.push(self.now),
            _ if self.hit[address] => self.sum.outages.push(outage),
            _ => self.sum.others.push(outage),
        }
        if self.healed > 0
            && (0..self.setup.addresses).all(|address| self.holder(address).is_some())
        {
            self.sum.recovered.push(self.now - self.healed);
            self.healed = 0;
        }
    }

    /// A holder may be missing for a moment, so it is only an error if that happens several times
    /// in a row.
    fn check_holders(&mut self, missed: u32) {
        let missing = (0..self.setup.addresses).find(|address| self.holder(*address).is_none());
        let Some(address) = missing.filter(|_| !self.setup.raft_is_random) else { return };
        if missed == 4 && !self.without(0).1 {
            (self.sum.lost, self.setup.length) = (1, self.now);
            return;
        }
        if missed == 4 {
            let nodes = self.nodes.iter().filter_map(|node| node.daemon.as_ref()).map(|daemon| {
                let raft = &daemon.raft;
                format!(
                    "{}: joined {}, file {:b}, {:?}",
                    name(raft.me),
                    raft.joined,
                    raft.file,
                    raft.newest
                )
            });
            let nodes: Vec<String> = nodes.collect();
            let bound = self.bound() / MS;
            return self.fail(format!(
                "nobody holds address {address} {bound} ms after all is well ({})",
                nodes.join("; ")
            ));
        }
        self.at(self.now + self.setup.lease, Event::Check { calm: self.calm, missed: missed + 1 });
    }
}
