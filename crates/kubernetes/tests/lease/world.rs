//! An hour in a cluster of three nodes.

use super::node::{Node, UNFENCED_DELAY, VIP};
use super::store::Store;
use kube_vip_holds::Fitness;
use kube_vip_kubernetes::lease::{LeaseRequest, LeaseResponse};
use std::collections::BTreeMap;
use std::net::Ipv4Addr;

pub const MS: u64 = 1_000_000;
const SEC: u64 = 1000 * MS;
const HOUR: u64 = 3600 * SEC;
/// How long a node waits for a reply.
const ANSWER_TIMEOUT: u64 = 12 * SEC;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scene {
    /// No faults.
    Good,
    /// Occasional faults.
    Bad,
    /// Constant faults, for rules that only matter when several faults coincide.
    Worst,
    /// After a minute the holder's machine dies.
    Dies,
    /// After a minute the holder is stopped normally.
    Stops,
    /// After a minute the holder hands over its VIPs.
    Gives,
    /// After a minute, each write takes 3 s for a minute.
    SlowWrites,
    /// After a minute, the database stalls for 20 s.
    Stall,
}

#[derive(Debug, Default)]
pub struct Outcome {
    /// When two nodes answered for the VIP.
    pub split_brain: Option<String>,
    /// Fraction of the time in which a node answered.
    pub held: f64,
    /// The longest time in ms without a holder, after the first one.
    pub gap: u64,
    pub gains: u64,
    /// Gains by another node than the last holder.
    pub moves: u64,
    last_holder: Option<usize>,
    pub writes: u64,
}

enum Event {
    /// The node has something to do, unless its timer has changed since.
    Wake(u64),
    /// A request reaches the API server.
    Arrives(u64, LeaseRequest),
    /// A reply reaches the node: its run, the number of the request, and the reply.
    Answers(u64, u64, LeaseResponse),
    /// A fault begins.
    Fault,
}

struct World {
    now: u64,
    chance: fastrand::Rng,
    scene: Scene,
    queue: BTreeMap<(u64, u64), (usize, Box<Event>)>,
    count: u64,
    store: Store,
    nodes: Vec<Node>,
    /// The request for which each node is waiting.
    pending_request: Vec<u64>,
    waking: [u64; 3],
    /// The API server doesn't reply until then.
    stalls: u64,
    /// Until then, each write takes 3 s.
    slow_until: u64,
    deleted_at: u64,
    held_until: u64,
    /// A node has found no Lease at its start. Until this time, that may only be safe because of probes.
    probes_until: u64,
    outcome: Outcome,
    traced: bool,
}

pub fn run(seed: u64, scene: Scene) -> Outcome {
    let mut world = World {
        now: 0,
        chance: fastrand::Rng::with_seed(seed << 8 | scene as u64),
        scene,
        queue: BTreeMap::new(),
        count: 0,
        store: Store::default(),
        nodes: Vec::new(),
        pending_request: vec![0; 3],
        waking: [0; 3],
        stalls: 0,
        slow_until: 0,
        deleted_at: 0,
        held_until: 0,
        probes_until: 0,
        outcome: Outcome::default(),
        traced: std::env::var_os("LEASE_TRACE").is_some(),
    };
    world.begin();
    let end =
        if matches!(scene, Scene::Good | Scene::Bad | Scene::Worst) { HOUR } else { 150 * SEC };
    while let Some(((at, _), (node, event))) = world.queue.pop_first() {
        if at > end || world.outcome.split_brain.is_some() {
            break;
        }
        world.now = at;
        world.happens(node, *event);
    }
    world.outcome.held /= end as f64;
    world.outcome.writes = world.store.writes;
    world.outcome
}

impl World {
    fn below(&mut self, n: u64) -> u64 {
        self.chance.u64(..n.max(1))
    }

    fn is_bad(&self) -> bool {
        matches!(self.scene, Scene::Bad | Scene::Worst)
    }

    fn one_in(&mut self, n: u64) -> bool {
        self.is_bad() && self.below(n) == 0
    }

    fn after(&mut self, wait: u64, node: usize, event: Event) {
        self.count += 1;
        self.queue.insert((self.now + wait, self.count), (node, Box::new(event)));
    }

    fn begin(&mut self) {
        for index in 0..3 {
            // Sometimes two machines have the same name, like after cloning a disk.
            let name = if self.one_in(4) { "n0".to_owned() } else { format!("n{index}") };
            let (rate, offset) = (900 + self.below(201), self.below(100) * SEC);
            let fenced = !self.one_in(3);
            let run = self.below(1 << 40) + 1;
            self.nodes.push(Node::new(&name, run, rate, offset, fenced, 0));
            self.after(0, index, Event::Wake(0));
        }
        let first = if self.is_bad() { SEC } else { 60 * SEC };
        self.after(first, 0, Event::Fault);
    }

    /// Returns the delay between node and API server: usually short, sometimes long. `None` if the
    /// message is lost.
    fn network_delay(&mut self) -> Option<u64> {
        if self.one_in(300) {
            return None;
        }
        let longest = if self.one_in(40) { 5000 } else { 8 };
        Some((1 + self.below(longest)) * MS)
    }

    /// With `LEASE_TRACE=1`, prints what leads to a failure.
    fn trace(&self, text: impl FnOnce() -> String) {
        if self.traced {
            println!("{:12.6} {}", self.now as f64 / SEC as f64, text());
        }
    }

    fn happens(&mut self, index: usize, event: Event) {
        match event {
            Event::Wake(id) if self.waking[index] != id => return,
            Event::Wake(_) => {}
            Event::Fault => return self.fault(),
            Event::Arrives(id, ask) => return self.arrives(index, id, &ask),
            Event::Answers(run, id, answer) => {
                if self.nodes[index].run != run || self.pending_request[index] != id {
                    return;
                }
                self.pending_request[index] = 0;
                if let LeaseResponse::Found(found) = &answer
                    && !std::mem::replace(&mut self.nodes[index].has_read, true)
                    && found.is_none()
                {
                    self.probes_until = self.now + 30 * SEC;
                }
                self.nodes[index].on_response(self.now, answer);
            }
        }
        self.turn(index);
    }

    fn turn(&mut self, index: usize) {
        let before = self.nodes[index].present.contains_key(&VIP);
        // At other times, the rules have to be safe without probes.
        let is_answered =
            self.now < self.probes_until && self.holder().is_some_and(|holder| holder != index);
        let (asks, gained) = self.nodes[index].turn(self.now, is_answered);
        if !gained.is_empty() {
            self.outcome.gains += u64::from(!before);
            let last = self.outcome.last_holder.replace(index);
            self.outcome.moves += u64::from(last.is_some_and(|last| last != index));
            self.trace(|| format!("n{index} holds: {:?}", self.nodes[index].present));
            self.holds(index);
        }
        for ask in asks {
            self.count += 1;
            let (id, run) = (self.count, self.nodes[index].run);
            self.pending_request[index] = id;
            if let Some(way) = self.network_delay() {
                let is_slow = self.now < self.slow_until && ask != LeaseRequest::Get;
                self.after(way + 3 * SEC * u64::from(is_slow), index, Event::Arrives(id, ask));
            }
            self.after(
                ANSWER_TIMEOUT,
                index,
                Event::Answers(run, id, LeaseResponse::Unknown(std::time::Duration::ZERO)),
            );
        }
        let wake = self.nodes[index].wake.max(self.now + MS);
        if wake < u64::MAX {
            self.waking[index] = self.count + 1;
            self.after(wake - self.now, index, Event::Wake(self.waking[index]));
        }
    }

    /// Checks the only thing that must never happen: split brain.
    fn holds(&mut self, index: usize) {
        let answers = |node: &Node| node.answers_until(VIP).is_some_and(|until| until > self.now);
        if let Some(other) = (0..3).find(|other| *other != index && answers(&self.nodes[*other])) {
            let seconds = self.now as f64 / SEC as f64;
            self.outcome.split_brain =
                Some(format!("after {seconds:.3} s, by nodes {index} and {other}"));
        }
        let until = self.nodes[index].answers_until(VIP).unwrap_or_default();
        let held = self.held_until;
        if held > 0 && self.now > held {
            self.outcome.gap = self.outcome.gap.max((self.now - held) / MS);
        }
        self.outcome.held += until.saturating_sub(held.max(self.now)) as f64;
        self.held_until = until.max(held);
    }

    fn arrives(&mut self, index: usize, id: u64, ask: &LeaseRequest) {
        if self.now < self.stalls {
            let wait = self.stalls - self.now + self.below(20) * MS;
            return self.after(wait, index, Event::Arrives(id, ask.clone()));
        }
        let run = self.nodes[index].run;
        let answer = self.store.answer(ask);
        self.trace(|| format!("n{index} {ask:?} -> {answer:?}"));
        if let Some(way) = self.network_delay() {
            self.after(way, index, Event::Answers(run, id, answer));
        }
    }

    fn holder(&self) -> Option<usize> {
        (0..3).find(|index| self.nodes[*index].answers_until(VIP) > Some(self.now))
    }

    fn fault(&mut self) {
        let now = self.now;
        if !self.is_bad() {
            let Some(holder) = self.holder().filter(|_| self.scene != Scene::Good) else { return };
            if matches!(self.scene, Scene::Stops | Scene::Gives) {
                self.held_until = now; // from now on, measure how long there is no holder
            }
            match self.scene {
                Scene::Dies => self.nodes[holder].frozen = u64::MAX,
                Scene::Stops => self.nodes[holder].offer(now, Fitness::Stopping),
                Scene::SlowWrites => self.slow_until = now + 60 * SEC,
                Scene::Stall => self.stalls = now + 20 * SEC,
                _ => self.nodes[holder].step_aside(now),
            }
            return self.turn(holder);
        }
        let index = self.below(3) as usize;
        let fault = self.below(10);
        self.trace(|| format!("fault {fault} n{index}"));
        match fault {
            0 => self.stalls = now + self.below(20_000) * MS,
            1 => self.slow_until = now + self.below(10_000) * MS,
            2 | 3 => self.nodes[index].frozen = now + self.below(8000) * MS,
            4 | 5 => self.restart(index),
            6 => {
                let fitness = [Fitness::Fit, Fitness::Poor, Fitness::Cordoned, Fitness::Unable]
                    [self.below(4) as usize];
                self.nodes[index].offer(now, fitness);
            }
            // A deletion is only safe if the others see it.
            7 if self.one_in(3) && now > self.deleted_at + 120 * SEC => {
                (self.store.lease, self.deleted_at) = (None, now)
            }
            8 if self.one_in(2) => {
                let foreign = Ipv4Addr::from_bits(self.chance.u32(..)).into();
                self.nodes[index].rules.set_other_vips([foreign].into());
            }
            _ => {
                (0..3).for_each(|index| self.nodes[index].offer(now, Fitness::Fit));
                self.nodes[index].step_aside(now);
            }
        }
        self.turn(index);
        let next = self.below(if self.scene == Scene::Bad { 20_000 } else { 4000 }) * MS;
        self.after(next, 0, Event::Fault);
    }

    /// Restarts the machine or only the daemon. In the second case its keeper removes the VIPs
    /// first.
    fn restart(&mut self, index: usize) {
        let old = &self.nodes[index];
        let ((rate, offset), fenced, name) = (old.clock(), old.fenced, old.name.clone());
        // Addresses of an earlier run are removed, or have expired, before the next run takes part.
        let outlives = if fenced || old.left { 0 } else { UNFENCED_DELAY.as_nanos() as u64 };
        let left = old.left_from(self.now, outlives);
        let run = self.below(1 << 40) + 1;
        let mut node = Node::new(&name, run, rate, offset, fenced, self.now);
        if let Some(last) = left.values().map(|present| present.until).max()
            && self.below(2) == 0
        {
            (node.present, node.left, node.frozen) = (left, true, last + MS);
        }
        self.nodes[index] = node;
        self.pending_request[index] = 0;
    }
}
