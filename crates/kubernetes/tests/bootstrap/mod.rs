//! Nodes that come and go, with the real [`SecretWriter`] and outdated views of the Secret. Two
//! bootstraps must never have a holder at once, and one of them must have one in the end.
//!
//! Raft and the sessions are reduced to what they promise: a list changes by one voter, which needs a
//! quorum of the old and of the new list, and a voter grants to one bootstrap at a time.

use kube_vip_common::secret::ClusterSecret;
use kube_vip_kubernetes::nodes::{
    FoundNode, FoundNodes, Fresh, LogState, NextWrite, OwnLog, SecretWriter, Voters,
};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// All times are seconds.
const LEASE: u64 = 8;
const NODES: usize = 6;

struct Node {
    writer: SecretWriter,
    runs: bool,
    /// Its machine is off for ever.
    is_dead: bool,
    reaches_api: bool,
    /// The version of the Secret that it sees, and since when.
    view: (usize, u64),
    /// Its watch brings nothing until then, while its writes still arrive.
    stale_until: u64,
    /// The bootstrap that it has granted the VIP to, and until when. `None`: it doesn't know.
    grant: (Option<u64>, u64),
}

/// What the nodes of one bootstrap have agreed on.
struct Log {
    voters: Voters,
    /// The voters after the change that has begun.
    next: Option<BTreeSet<String>>,
    held_until: u64,
}

impl Log {
    fn has_quorum<'a>(&self, nodes: impl Iterator<Item = &'a Node> + Clone) -> bool {
        self.next.iter().chain([&self.voters.names]).all(|voters| is_quorum(nodes.clone(), voters))
    }

    fn has_vote(&self, id: &String) -> bool {
        self.next.iter().chain([&self.voters.names]).any(|voters| voters.contains(id))
    }
}

struct World {
    now: u64,
    random: fastrand::Rng,
    /// All versions.
    secret: Vec<FoundNodes>,
    deleted: BTreeSet<String>,
    nodes: Vec<Node>,
    logs: BTreeMap<u64, Log>,
}

impl Node {
    fn new(number: usize) -> Self {
        let address = ([10, 0, 0, number as u8], 10000).into();
        let writer = SecretWriter {
            me: format!("n{number}"),
            own: FoundNode {
                address,
                node_name: None,
                is_preferred: true,
                log: LogState::Never,
                has_left: false,
            },
            log: OwnLog { longest_lease: Duration::from_secs(LEASE), ..OwnLog::default() },
            deleted: BTreeSet::new(),
            was_registered: false,
            last: FoundNodes::default(),
            other_vips: BTreeSet::new(),
        };
        let (view, grant) = ((0, 0), (None, 0));
        Self { writer, runs: false, is_dead: false, reaches_api: true, view, stale_until: 0, grant }
    }

    /// Returns the bootstrap in which it takes part.
    fn bootstrap(&self) -> Option<u64> {
        self.writer
            .last
            .bootstrap
            .filter(|_| self.runs && self.writer.last.takes_part(&self.writer.me))
    }

    fn forget_log(&mut self, bootstrap: Option<u64>) {
        let log = &mut self.writer.log;
        *log = OwnLog { bootstrap, longest_lease: log.longest_lease, ..OwnLog::default() };
    }

    fn has_log_of(&self, bootstrap: u64) -> bool {
        self.bootstrap() == Some(bootstrap) && self.writer.log.voters.is_some()
    }

    fn may_grant(&self, bootstrap: u64, now: u64) -> bool {
        self.has_log_of(bootstrap) && (self.grant.0 == Some(bootstrap) || self.grant.1 <= now)
    }
}

fn is_quorum<'a>(nodes: impl Iterator<Item = &'a Node>, voters: &BTreeSet<String>) -> bool {
    nodes.filter(|node| voters.contains(&node.writer.me)).count() * 2 > voters.len()
}

impl World {
    fn below(&mut self, limit: u64) -> u64 {
        self.random.u64(..limit)
    }

    fn start(&mut self, index: usize) {
        let node = &mut self.nodes[index];
        if !node.runs && !node.is_dead {
            (node.runs, node.writer.own.has_left) = (true, false);
            node.grant = (None, self.now + LEASE);
            // A new process begins with a consistent read, so it never sees an older version.
            node.view = (self.secret.len() - 1, self.now);
        }
    }

    fn inject_fault(&mut self) {
        let index = self.below(NODES as u64) as usize;
        let (kind, length) = (self.below(16), self.below(60));
        let node = &mut self.nodes[index];
        match kind {
            0..=4 => self.start(index),
            5..=7 if node.runs && node.reaches_api => self.leave(index),
            8 => node.runs = false,
            9 => {
                (node.runs, node.writer.last) = (false, FoundNodes::default());
                node.forget_log(None);
            }
            10 if index > 0 && length < 15 => {
                (node.runs, node.is_dead) = (false, true);
                self.deleted.insert(node.writer.me.clone());
            }
            11 | 12 => node.reaches_api = false,
            13 => node.reaches_api = true,
            _ => node.stale_until = self.now + length,
        }
    }

    fn leave(&mut self, index: usize) {
        let (fresh, newest) = (self.fresh(), self.secret[self.secret.len() - 1].clone());
        let node = &mut self.nodes[index];
        (node.runs, node.writer.own.has_left) = (false, true);
        if let NextWrite::Now(new) = node.writer.next_write(&newest, Duration::ZERO, fresh) {
            node.writer.last = new.clone();
            node.view.0 = self.secret.len();
            self.secret.push(new);
        }
    }

    fn fresh(&mut self) -> Fresh {
        Fresh { bootstrap: self.below(u64::MAX), secret: ClusterSecret::new([1; 32]) }
    }

    fn use_secret(&mut self, index: usize) {
        let (fresh, newest) = (self.fresh(), self.secret.len() - 1);
        let node = &mut self.nodes[index];
        if !node.runs || !node.reaches_api {
            return;
        }
        if node.stale_until <= self.now && node.view.0 != newest {
            node.view = (newest, self.now);
        }
        let (seen, writer) = (&self.secret[node.view.0], &mut node.writer);
        if seen.is_complete() {
            writer.last = seen.clone();
        }
        writer.deleted.clone_from(&self.deleted);
        let unchanged = Duration::from_secs(self.now - node.view.1);
        if let NextWrite::Now(new) = writer.next_write(seen, unchanged, fresh)
            && node.view.0 == newest
        {
            self.secret.push(new);
        }
    }

    /// A node discards the log of another bootstrap, and starts the new one with the other bootstrap nodes.
    fn enter_bootstrap(&mut self, index: usize) {
        let Some(bootstrap) = self.nodes[index].bootstrap() else { return };
        if self.nodes[index].writer.log.bootstrap != Some(bootstrap) {
            self.nodes[index].forget_log(Some(bootstrap));
        }
        let writer = &self.nodes[index].writer;
        let bootstrap_nodes = writer.last.bootstrap_nodes_for(&writer.me);
        let agrees = |node: &&Node| {
            node.bootstrap() == Some(bootstrap)
                && node.writer.last.bootstrap_nodes_for(&node.writer.me) == bootstrap_nodes
        };
        if is_quorum(self.nodes.iter().filter(agrees), &bootstrap_nodes) {
            let voters = Voters { index: 0, names: bootstrap_nodes.clone() };
            let log =
                self.logs.entry(bootstrap).or_insert(Log { voters, next: None, held_until: 0 });
            if !self.nodes.iter().any(|node| node.has_log_of(bootstrap)) {
                (log.voters, log.next) =
                    (Voters { index: 0, names: bootstrap_nodes.clone() }, None);
            }
            if log.voters.names == bootstrap_nodes && agrees(&&self.nodes[index]) {
                self.nodes[index].writer.log.voters = Some(log.voters.clone());
            }
        }
    }

    /// Replicates the log, and changes the list like a leader that wants this node to vote or not.
    fn run_raft(&mut self, bootstrap: u64) {
        let [leader, other] = [(); 2].map(|()| self.below(NODES as u64) as usize);
        let wants_change = self.below(3) == 0;
        let Some(log) = self.logs.get_mut(&bootstrap) else { return };
        let has_log = |node: &&Node| node.has_log_of(bootstrap);
        let lacks_change = |node: &&Node| Some(&node.writer.log.next_voters) != log.next.as_ref();
        // They elect a leader that overwrites the change.
        if is_quorum(self.nodes.iter().filter(has_log).filter(lacks_change), &log.voters.names) {
            log.next = None;
        }
        if !log.has_quorum(self.nodes.iter().filter(has_log)) {
            return;
        }
        let Log { voters, next, .. } = log;
        if let Some(names) = next.take_if(|_| wants_change) {
            *voters = Voters { index: voters.index + 1, names };
        }
        let (view, id) = (&self.nodes[leader].writer.last, &self.nodes[other].writer.me);
        let mut names = voters.names.clone();
        if !names.remove(id) && self.nodes[other].has_log_of(bootstrap) && view.can_vote(id) {
            names.insert(id.clone());
        }
        if wants_change
            && self.nodes[leader].has_log_of(bootstrap)
            && view.voters.index == voters.index
            && is_quorum(self.nodes.iter().filter(has_log), &names)
        {
            *next = Some(names);
        }
        for node in self.nodes.iter_mut().filter(|node| node.bootstrap() == Some(bootstrap)) {
            let SecretWriter { me, log, last, .. } = &mut node.writer;
            let accepts =
                !voters.names.contains(me) || last.bootstrap_nodes_for(me) == voters.names;
            if log.bootstrap == Some(bootstrap) && (accepts || log.voters.is_some()) {
                log.voters = Some(voters.clone());
                log.next_voters.clone_from(next.as_ref().unwrap_or(&voters.names));
            }
        }
    }

    fn renew_hold(&mut self, bootstrap: u64) {
        let Some(log) = self.logs.get_mut(&bootstrap) else { return };
        let now = self.now;
        let may_grant = |node: &Node| node.may_grant(bootstrap, now);
        if log.has_quorum(self.nodes.iter().filter(|node| may_grant(node))) {
            log.held_until = now + LEASE;
            let is_asked = |node: &Node| may_grant(node) && log.has_vote(&node.writer.me);
            let asked = self.nodes.iter_mut().filter(|node| is_asked(node));
            for node in asked {
                node.grant = (Some(bootstrap), now + LEASE);
            }
        }
    }

    /// Lets a second pass. Returns how many bootstraps have a holder.
    fn step(&mut self) -> usize {
        self.now += 1;
        let first = self.below(NODES as u64) as usize;
        for index in (0..NODES).map(|offset| (first + offset) % NODES) {
            self.use_secret(index);
            self.enter_bootstrap(index);
        }
        let bootstraps: BTreeSet<u64> = self.nodes.iter().filter_map(Node::bootstrap).collect();
        for bootstrap in bootstraps {
            self.run_raft(bootstrap);
            self.renew_hold(bootstrap);
        }
        self.logs.values().filter(|log| log.held_until > self.now).count()
    }
}

/// Returns how often the cluster was bootstrapped.
fn simulate(seed: u64) -> usize {
    let nodes = (1..=NODES).map(Node::new).collect();
    let (secret, deleted, logs) = (vec![FoundNodes::default()], BTreeSet::new(), BTreeMap::new());
    let mut world =
        World { now: 0, random: fastrand::Rng::with_seed(seed), secret, deleted, nodes, logs };
    let pace = 1 + world.below(8);
    for _ in 0..600 {
        if world.below(pace) == 0 {
            world.inject_fault();
        }
        assert!(world.step() < 2, "seed {seed}: split brain at {} s", world.now);
    }
    for index in 0..NODES {
        world.start(index);
        (world.nodes[index].reaches_api, world.nodes[index].stale_until) = (true, 0);
    }
    let counts: Vec<usize> = (0..90).map(|_| world.step()).collect();
    assert!(!counts.contains(&2), "seed {seed}: split brain after the faults");
    assert!(counts[60..].contains(&1), "seed {seed}: no holder with {:?}", world.secret.last());
    world.logs.len()
}

#[test]
fn no_fault_causes_split_brain_or_none() {
    let worlds = std::env::var("WORLDS")
        .map_or(searches::size(40, 300), |count| count.parse().expect("a number"));
    let bootstraps: usize = (0..worlds).map(simulate).sum();
    assert!(bootstraps as u64 > worlds * 2, "only {bootstraps} bootstraps");
}
