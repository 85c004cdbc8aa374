//! A simulation of nodes that serve a VIP together. The slots change by the rules in
//! `crates/spread`, while the log, the kernels and the clients are late by random times.

use kube_vip_holds::NodeId;
use kube_vip_spread::{
    BusySlots, ProbeHistory, SLOT_COUNT, Slots, SpreadChange, SpreadState, VipFacts,
};
use std::collections::VecDeque;
use std::net::IpAddr;
use std::rc::Rc;

const VIP: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(10, 0, 0, 100));
/// The last node is behind a filter, so the holder can never pass packets on to it.
const NODES: usize = 5;
const FILTERED: usize = NODES - 1;
/// All times are in ms.
const STEP: u64 = 20;
const PROBE_INTERVAL: u64 = 100;
const NODE_TIMEOUT: u64 = 2000;
const CONFIRM_TIMEOUT: u64 = 3000;
/// Nothing happens before the first time and after the second one.
const EVENTS: [u64; 2] = [4000, 60_000];
const END: u64 = 80_000;

#[derive(Default)]
struct Node {
    weight: u8,
    /// Since when its daemon is dead, and since when it has no network.
    dead_since: Option<u64>,
    cut_since: Option<u64>,
    /// The newest log entry that it has, and when it gets more.
    log: Rc<SpreadState>,
    log_at: u64,
    /// What the daemon has ordered, what the kernel has, and when that is written next.
    ordered: SpreadState,
    kernel: SpreadState,
    kernel_at: u64,
    losses: Vec<SpreadChange>,
    probes: [ProbeHistory; NODES],
    busy: Option<BusySlots>,
    is_writing: bool,
    /// The slot of each connection, and when it ends.
    connections: Vec<(Slots, u64)>,
}

struct World {
    rng: Rng,
    now: u64,
    ids: Vec<NodeId>,
    nodes: Vec<Node>,
    log: Rc<SpreadState>,
    /// When they arrive, who has sent them unless it is the leader, and the changes.
    writes: VecDeque<(u64, Option<usize>, Vec<SpreadChange>)>,
    /// The version that the leader asks all nodes for, and since when.
    confirming: Option<(u64, u64)>,
    leaderless_until: u64,
    holder: usize,
    last_holder: usize,
    moved_at: u64,
    /// The node that has failed, and when it is repaired. The VIP doesn't move until a little later.
    failure: Option<(usize, u64)>,
    calm_until: u64,
    connection_count: u64,
}

struct Rng(fastrand::Rng);

impl Rng {
    fn below(&mut self, bound: u64) -> u64 {
        self.0.u64(..bound.max(1))
    }

    fn within(&mut self, low: u64, high: u64) -> u64 {
        low + self.below(high - low + 1)
    }

    fn unit(&mut self) -> f64 {
        self.0.f64()
    }

    fn chance(&mut self, probability: f64) -> bool {
        self.unit() < probability
    }

    /// Like `within`, but each order of magnitude is equally likely.
    fn spread(&mut self, low: u64, high: u64) -> u64 {
        (low as f64 * (high as f64 / low as f64).powf(self.unit())) as u64
    }
}

fn node_address(node: usize) -> IpAddr {
    [10, 0, 0, node as u8].into()
}

/// Returns how many connections there were, or what has gone wrong.
fn simulate(seed: u64) -> Result<u64, String> {
    let id = |n| NodeId::new(&format!("n{n}")).expect("a valid name");
    let mut world = World {
        rng: Rng(fastrand::Rng::with_seed(seed)),
        now: 0,
        ids: (0..NODES).map(id).collect(),
        nodes: (0..NODES).map(|_| Node { weight: 1, ..Node::default() }).collect(),
        log: Rc::default(),
        writes: VecDeque::new(),
        confirming: None,
        leaderless_until: 0,
        holder: 0,
        last_holder: 0,
        moved_at: 0,
        failure: None,
        calm_until: EVENTS[0],
        connection_count: 0,
    };
    while world.now < END {
        world.now += STEP;
        world.cause_events();
        for node in 0..NODES {
            world.run_node(node);
        }
        world.run_leader();
        world.run_clients().map_err(|what| format!("seed {seed}, {} ms: {what}", world.now))?;
    }
    let table = &world.log.tables[0];
    let is_idle = table.is_known && table.shared_slots() == 0;
    let has_share =
        |n: usize| table.server(&world.ids[n]).is_some_and(|s| s.owned.count_ones() == 15);
    if is_idle && (0..FILTERED).all(has_share) {
        Ok(world.connection_count)
    } else {
        Err(format!("seed {seed}: the slots don't come to rest: {table:?}"))
    }
}

impl World {
    /// Mostly short, but sometimes long.
    fn delay(&mut self) -> u64 {
        self.now + if self.rng.chance(0.1) { self.rng.below(600) } else { self.rng.below(60) }
    }

    fn cause_events(&mut self) {
        let (now, node) = (self.now, self.rng.below(FILTERED as u64) as usize);
        if let Some((failed, _)) = self.failure.take_if(|(_, until)| now >= *until) {
            (self.nodes[failed].dead_since, self.nodes[failed].cut_since) = (None, None);
        }
        if now > EVENTS[1] {
            for node in &mut self.nodes {
                node.weight = 1;
            }
            return;
        }
        if now > EVENTS[0] && self.rng.chance(0.03) {
            // Node 0 always serves: the last one would keep its clients.
            self.nodes[node].weight = self.rng.within(u64::from(node == 0), 3) as u8;
        }
        if now < self.calm_until {
            return;
        }
        if self.rng.chance(0.05) {
            self.move_vip(node);
        } else if node != 0 && now > self.moved_at + 700 && self.rng.chance(0.03) {
            self.fail(node);
        }
    }

    fn move_vip(&mut self, to: usize) {
        if to != self.holder {
            (self.last_holder, self.holder, self.moved_at) = (self.holder, to, self.now);
            self.nodes[to].probes = Default::default();
        }
    }

    fn fail(&mut self, failed: usize) {
        let (now, node) = (self.now, &mut self.nodes[failed]);
        let length = match self.rng.below(3) {
            // Its cable is pulled for a moment.
            0 => {
                node.cut_since = Some(now);
                self.rng.within(200, 1500)
            }
            // Its daemon is killed.
            1 => {
                (node.dead_since, node.busy, node.losses) = (Some(now), None, Vec::new());
                self.rng.within(1000, 12_000)
            }
            // It loses power.
            _ => {
                let (dead_since, cut_since) = (Some(now), Some(now));
                *node = Node { weight: node.weight, dead_since, cut_since, ..Node::default() };
                self.rng.within(1000, 8000)
            }
        };
        if self.rng.chance(0.4) {
            self.leaderless_until = now + self.rng.within(1500, 3000); // it was the leader
        }
        (self.failure, self.calm_until) =
            (Some((failed, now + length)), now + length.max(3000) + 3000);
        if failed == self.holder {
            self.move_vip(0);
            self.last_holder = 0;
        }
    }

    fn run_node(&mut self, n: usize) {
        let (now, delays) = (self.now, [self.delay(), self.delay(), self.delay()]);
        let answers: Vec<bool> =
            (0..NODES).map(|m| m != FILTERED && self.nodes[m].cut_since.is_none()).collect();
        let (me, node) = (&self.ids[n], &mut self.nodes[n]);
        if node.dead_since.is_some() {
            return;
        }
        if now >= node.log_at && node.cut_since.is_none() {
            (node.log, node.log_at) = (self.log.clone(), delays[0]);
        }
        if now >= node.kernel_at {
            (node.kernel, node.kernel_at) = (node.ordered.clone(), delays[1]);
            if node.kernel.needs_busy_slots(me, VIP) {
                let slots = node.connections.iter().fold(0, |slots, (slot, _)| slots | slot);
                node.busy = Some(BusySlots {
                    version: node.kernel.tables[0].version,
                    slots,
                    connections: 0,
                });
            }
        }
        if n == self.holder && now.is_multiple_of(PROBE_INTERVAL) {
            for (probe, answers) in node.probes.iter_mut().zip(answers) {
                probe.record(answers);
            }
        }
        let contact = |m: usize| Some((node_address(m), node.probes[m].contact(30)?));
        let contacts: Vec<_> = (0..NODES).filter_map(contact).collect();
        let facts = VipFacts {
            address: VIP,
            node_address: Some(node_address(n)),
            weight: node.weight,
            has_service: true,
            is_holder: n == self.holder,
            contacts: &contacts,
            busy: node.busy,
        };
        let mut changes = Vec::new();
        SpreadState::clone(&node.log).plan_vip(me, &facts, &mut changes);
        node.ordered = node.log.with_losses(&mut node.losses, &changes);
        changes.extend(node.losses.iter().cloned());
        if !changes.is_empty() && !node.is_writing && node.cut_since.is_none() {
            node.is_writing = true;
            self.writes.push_back((delays[2], Some(n), changes));
        }
    }

    fn run_leader(&mut self) {
        let now = self.now;
        for (at, from, changes) in std::mem::take(&mut self.writes) {
            if now < at {
                self.writes.push_back((at, from, changes));
                continue;
            }
            if let Some(from) = from {
                self.nodes[from].is_writing = false;
            }
            if now >= self.leaderless_until {
                for change in &changes {
                    _ = Rc::make_mut(&mut self.log).apply(change);
                }
            }
        }
        if now < self.leaderless_until || self.writes.iter().any(|(_, from, _)| from.is_none()) {
            return;
        }
        let is_silent = |node: &Node| {
            let since = node.dead_since.or(node.cut_since);
            since.is_some_and(|since| now > since.max(self.leaderless_until) + NODE_TIMEOUT)
        };
        let mut changes = Vec::new();
        let is_silent_id =
            |id: &NodeId| self.ids.iter().zip(&self.nodes).any(|(i, n)| i == id && is_silent(n));
        self.log.plan_as_leader(&is_silent_id, &|_| false, &|_| true, &mut changes);
        if let Some((version, since)) = self.confirming {
            let knows = |node: &Node| node.kernel.version >= version || node.dead_since.is_some();
            if self.nodes.iter().all(knows) || now > since + CONFIRM_TIMEOUT {
                changes.push(SpreadChange::Known(version));
                self.confirming = None;
            }
        } else if self.log.tables.iter().any(|table| !table.is_known) {
            self.confirming = Some((self.log.version, now));
        }
        if !changes.is_empty() {
            let at = self.delay();
            self.writes.push_back((at, None, changes));
        }
    }

    /// Returns the owner of a slot according to a node's kernel, and whether `to` gets its packets.
    fn route(&self, from: usize, slot: Slots, to: usize) -> (usize, bool) {
        let table = self.nodes[from].kernel.table(VIP);
        let server = |n: usize| table.and_then(|table| table.server(&self.ids[n]));
        let owner = (0..NODES).find(|n| server(*n).is_some_and(|s| s.owned & slot != 0));
        let owner = owner.unwrap_or(from);
        let is_shared = table.is_some_and(|table| table.shared_slots() & slot != 0);
        let is_copied = to == from || server(to).is_some_and(|s| s.copied() & slot != 0);
        (owner, to == owner || is_shared && is_copied)
    }

    fn run_clients(&mut self) -> Result<(), String> {
        let now = self.now;
        // Some clients haven't heard of the last move yet.
        let is_late = now < self.moved_at + 100 && self.rng.chance(0.3);
        let entry = if is_late { self.last_holder } else { self.holder };
        for node in &mut self.nodes {
            node.connections.retain(|(_, end)| now < *end);
        }
        for (n, node) in self.nodes.iter().enumerate() {
            if node.connections.iter().any(|(slot, _)| !self.route(entry, *slot, n).1) {
                return Err(format!("a connection of n{n} breaks: n{entry} doesn't pass it on"));
            }
        }
        if now < 1000 || now > EVENTS[1] {
            return Ok(());
        }
        let slot = 1 << self.rng.below(SLOT_COUNT.into());
        let end = now + self.rng.spread(STEP, 10_000);
        let (owner, _) = self.route(entry, slot, entry);
        // A known limit: a holder that takes no clients has no entry. If another node is lost then, it
        // serves that one's slots without a record, and these connections don't survive a move.
        let table = self.nodes[entry].kernel.table(VIP);
        let has_record = table.is_none_or(|table| table.server(&self.ids[owner]).is_some());
        let node = &mut self.nodes[owner];
        let for_longer = |since: Option<u64>, limit| since.is_some_and(|since| now > since + limit);
        // Three probes and the slowest kernel; or an election, a timeout and two slow steps.
        if owner == FILTERED
            || for_longer(node.cut_since, 1100)
            || for_longer(node.dead_since, 10_000)
        {
            return Err(format!("n{owner} gets a new client, but can't serve it"));
        }
        if node.cut_since.is_none() && has_record {
            node.connections.push((slot, end));
            self.connection_count += 1;
        }
        Ok(())
    }
}

/// Returns the number of worlds: `$SLOT_WORLDS`, or a few.
fn world_count() -> u64 {
    std::env::var("SLOT_WORLDS").map_or(4, |count| count.parse().expect("a number"))
}

#[test]
fn no_change_of_slots_breaks_a_connection() {
    let counts =
        (0..world_count()).map(|seed| simulate(seed).unwrap_or_else(|why| panic!("{why}")));
    println!("{} connections", counts.sum::<u64>());
}
