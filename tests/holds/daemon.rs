//! One run of a daemon: the rules under test, a simple raft, and the raft leader's decision where
//! each address should be.

use crate::clock::{Chance, MS, Time};
use crate::node::Node;
use crate::raft::{self, EntryContent, LogPosition, Raft};
use crate::setup::{SMALL_LIMITS, Setup};
use kube_vip::hold::release_proof::ReleaseKey;
use kube_vip::hold::{
    AddressPreference, Assignment, ConsensusView, EntryId, Fitness, HoldSettings, MemberList,
    NodeId, QuorumHolds, SenderInfo,
};
use kube_vip::sys::clock::Instant;
use std::net::{IpAddr, Ipv4Addr};
use std::rc::Rc;
use std::time::Duration;

#[derive(Clone, Debug)]
pub enum MessageBody {
    Hold(kube_vip::hold::HoldMessage),
    Raft(raft::Message),
}

#[derive(Clone, Default)]
struct Peer {
    heard: Time,
    sender: SenderInfo,
}

pub struct Daemon {
    pub holds: QuorumHolds,
    pub raft: Raft,
    pub me: u8,
    pub run: u64,
    /// The operator wants to move this address to that node.
    pub want_move: Option<(usize, u8)>,
    peers: Vec<Peer>,
    /// Since when no holder of each address has been known.
    unheld: Vec<Time>,
    /// The newest assignment of each address, and when it was first seen.
    assigned: Vec<(LogPosition, Time)>,
}

pub fn name(node: u8) -> NodeId {
    NodeId::new(["a", "b", "c", "d", "e"][node as usize]).unwrap()
}

pub fn number(node: &NodeId) -> u8 {
    node.as_str().as_bytes()[0] - b'a'
}

pub fn ip(address: usize) -> IpAddr {
    Ipv4Addr::new(10, 0, 0, address as u8).into()
}

pub fn index(ip: IpAddr) -> usize {
    match ip {
        IpAddr::V4(v4) => v4.octets()[3] as usize,
        IpAddr::V6(_) => usize::MAX,
    }
}

pub fn entry(at: LogPosition) -> EntryId {
    match at.index {
        0 => EntryId::default(),
        index => {
            EntryId { term: at.term.into(), leader: name(at.leader), index: u64::from(index) - 1 }
        }
    }
}

/// Returns the longest possible promise, like `HoldSettings::promise_duration`. The simulated world
/// needs it for its own time limits.
pub fn longest(setup: &Setup) -> Time {
    settings(setup, 0, 1, [0; 32]).max_promise.as_nanos() as Time
}

fn settings(setup: &Setup, me: u8, run: u64, key: [u8; 32]) -> HoldSettings {
    let time = Duration::from_nanos;
    let mut set = HoldSettings {
        me: name(me),
        run,
        key: ReleaseKey::from_bytes(key),
        heartbeat: time(setup.heartbeat),
        lease: time(setup.lease),
        max_promise: time(setup.lease),
        kernel_removal_delay: time(crate::setup::UNFENCED_DELAY),
        limits: setup.limits,
    };
    if setup.fences {
        set.max_promise = set.promise_duration(false);
    }
    set
}

impl Daemon {
    pub fn new(setup: &Setup, me: u8, run: u64, machine: &Node, now: Time) -> Self {
        let (key, disk, memory) = (machine.key, machine.disk.clone(), machine.memory.clone());
        let wish = |address| AddressPreference {
            releases_slowly: setup.lingers,
            // Some limits only apply to the addresses of Services.
            is_service: setup.limits == SMALL_LIMITS && address > 0,
            ..AddressPreference::default()
        };
        let addresses: Vec<_> = (0..setup.addresses).map(|a| (ip(a), wish(a))).collect();
        let holds = QuorumHolds::new(
            settings(setup, me, run, key),
            memory,
            &addresses,
            Instant::from_nanos(now),
        );
        let raft = Raft::new(me, setup, machine.file, disk, now);
        let peers = vec![Peer::default(); setup.nodes as usize];
        let (unheld, assigned) =
            (vec![now; setup.addresses], vec![(LogPosition::default(), now); setup.addresses]);
        Self { holds, raft, me, run, want_move: None, peers, unheld, assigned }
    }

    pub fn receive(&mut self, now: Time, from: u8, sender: SenderInfo, body: MessageBody) {
        let at = Instant::from_nanos(now);
        match body {
            MessageBody::Hold(message) => {
                self.holds.handle_message(at, &name(from), &sender, message)
            }
            MessageBody::Raft(message) => self.raft.receive(now, from, message),
        }
        self.peers[from as usize] = Peer { heard: now, sender };
    }

    /// Sets this node's fitness for all addresses.
    pub fn set_fitness(&mut self, fitness: Fitness) {
        (0..self.assigned.len()).for_each(|address| self.holds.set_fitness(ip(address), fitness));
    }

    pub fn turn(&mut self, now: Time, setup: &Setup, chance: &mut Chance) -> Time {
        let next = self.raft.turn(now);
        if self.raft.is_established() {
            self.raft.change_members(now, longest(setup));
            (0..setup.addresses).for_each(|address| self.place(now, setup, address));
        }
        if std::mem::take(&mut self.raft.changed) || setup.raft_is_random && chance.one_in(50) {
            let agreed = if setup.raft_is_random {
                self.random_view(setup, chance)
            } else {
                self.agreed(setup)
            };
            self.holds.set_consensus(Rc::new(agreed));
        }
        let holds = self.holds.tick(Instant::from_nanos(now)).as_nanos();
        assert!(holds > now, "it would be called again and again");
        next.min(holds)
    }

    fn members(&self, setup: &Setup) -> MemberList {
        let (at, one, two) = match self.raft.members() {
            (LogPosition { index: 1.., .. }, ..) if self.raft.has_joined() => self.raft.members(),
            _ => (LogPosition::default(), setup.members, 0), // as in the configuration file
        };
        let names =
            |set: u8| (0..setup.nodes).filter(|node| set >> node & 1 == 1).map(name).collect();
        MemberList {
            id: entry(at),
            voters: [one, two].into_iter().filter(|set| *set != 0).map(names).collect(),
            nonvoting: if setup.nonvoting { names(!(one | two)) } else { Vec::new() },
        }
    }

    fn agreed(&self, setup: &Setup) -> ConsensusView {
        let mut agreed = ConsensusView { members: self.members(setup), ..ConsensusView::default() };
        for (entry, index) in self.raft.log.iter().zip(0..) {
            if let EntryContent::Assign { address, to, run } = entry.what {
                let assignment = Assignment { id: self::entry(entry.at), to: name(to), run };
                if index < self.raft.commit {
                    agreed.committed_assignments.insert(ip(address), assignment.clone());
                }
                agreed.newest_assignments.insert(ip(address), assignment);
            }
        }
        agreed
    }

    /// Returns random nonsense, except for the list of members.
    fn random_view(&self, setup: &Setup, chance: &mut Chance) -> ConsensusView {
        let mut agreed = ConsensusView { members: self.members(setup), ..ConsensusView::default() };
        for address in 0..setup.addresses {
            let at = LogPosition {
                term: chance.below(9) as u32,
                leader: chance.below(3) as u8,
                index: 2 + chance.below(99) as u32,
            };
            let to =
                if chance.one_in(2) { self.me } else { chance.below(setup.nodes.into()) as u8 };
            if !chance.one_in(5) {
                agreed.committed_assignments.insert(
                    ip(address),
                    Assignment { id: entry(at), to: name(to), run: self.run_of(to) },
                );
            }
        }
        agreed
    }

    fn run_of(&self, node: u8) -> u64 {
        if node == self.me { self.run } else { self.peers[node as usize].sender.run }
    }

    fn is_good(&self, now: Time, setup: &Setup, node: u8, address: usize, within: Time) -> bool {
        let (_, one, two) = self.raft.members();
        let own = self.holds.sender_info(Instant::from_nanos(now));
        let peer = &self.peers[node as usize];
        let sender = if node == self.me { &own } else { &peer.sender };
        let heard = node == self.me || peer.heard > 0 && now <= peer.heard + within;
        (setup.nonvoting || (one | two) >> node & 1 == 1)
            && heard
            && sender.awake
            && sender.fitness_for(ip(address)) == Fitness::Fit
    }

    /// Decides where an address should be, as the raft leader, and writes that to the log.
    fn place(&mut self, now: Time, setup: &Setup, address: usize) {
        let newest = self.raft.log.iter().rev().find_map(|entry| match entry.what {
            EntryContent::Assign { address: of, to, run } if of == address => {
                Some((entry.at, to, run))
            }
            _ => None,
        });
        let at = newest.map_or(LogPosition::default(), |(at, ..)| at);
        if self.assigned[address].0 != at {
            self.assigned[address] = (at, now);
        }
        let age = now - self.assigned[address].1;
        let within = 1500 * MS;
        let holder = self
            .holds
            .holder(Instant::from_nanos(now), ip(address))
            .map(|h| (number(&h.node), h.heard_at.as_nanos()));
        let holder = holder
            .filter(|(_, heard)| now <= heard + setup.lease.max(5 * setup.heartbeat / 2))
            .map(|(node, _)| node);
        let promised = self
            .holds
            .promised_until(Instant::from_nanos(now), ip(address))
            .map_or(0, |until| until.as_nanos() - now);
        let patience = 2 * setup.lease + promised;
        if holder.is_some() || self.unheld[address] < self.raft.led_since {
            self.unheld[address] = now;
        }
        let moved = self.want_move.take_if(|(of, _)| *of == address).map(|(_, to)| to);
        // If only others receive the holder's heartbeats, assume that it works.
        let unheard = |node: u8| node != self.me && now > self.peers[node as usize].heard + within;
        let good = |node: u8| self.is_good(now, setup, node, address, within);
        let to = match (moved.filter(|to| good(*to)), holder, newest) {
            (Some(to), _, _) => Some(to),
            (_, Some(holder), Some(_)) if unheard(holder) => None,
            (_, Some(holder), Some((_, to, run))) if good(holder) => (age > 2 * setup.lease
                && (to, run) != (holder, self.run_of(holder)))
                .then_some(holder),
            (_, Some(holder), None) if good(holder) => Some(holder),
            (_, None, Some(_)) if setup.witness || now < self.unheld[address] + patience => None,
            (_, _, Some((_, to, run))) if age < patience && good(to) && run == self.run_of(to) => {
                None
            }
            _ => {
                let failed = newest.map(|(_, to, _)| to);
                let mut all: Vec<u8> = (0..setup.nodes).filter(|node| good(*node)).collect();
                all.sort_by_key(|node| (Some(*node) == failed, *node != self.me));
                all.first().copied()
            }
        };
        let as_it_is =
            |to: u8| newest.is_some_and(|(_, old, run)| (old, run) == (to, self.run_of(to)));
        if let Some(to) = to.filter(|to| !as_it_is(*to) || age >= patience) {
            self.raft.write(now, EntryContent::Assign { address, to, run: self.run_of(to) });
        }
    }

    /// Returns what is left on the disk when the daemon exits. If the power fails, some of the
    /// unsynced data is lost too.
    pub fn disk(&self, old: &raft::Disk, power: bool, chance: &mut Chance) -> raft::Disk {
        let unsynced = self.raft.log.len().saturating_sub(self.raft.synced) as u64;
        let all = chance.one_in(2);
        let lost = if !power {
            0
        } else if all {
            unsynced
        } else {
            chance.below(unsynced + 1)
        } as usize;
        let log = self.raft.log[..self.raft.log.len() - lost].to_vec();
        raft::Disk { joined: self.raft.joined, log, ..*old }
    }
}
