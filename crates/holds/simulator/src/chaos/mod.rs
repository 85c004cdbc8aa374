//! Random faults. Then the faults stay as they are, and each VIP must find its best holder.

mod liveness;
mod raft;

use crate::{FIRST, MS, Path, Random, SECOND, Time, World, timing, vip};
use kube_vip_holds::{Fitness, Offer, OwnVote};
use raft::Raft;
use std::time::Duration;

#[derive(Clone, Copy, Debug)]
pub enum Fault {
    Kill,
    PowerCut,
    /// All but the holder.
    AllRestart,
    LostDisk,
    FullDisk,
    Freeze,
    Cut,
    Isolate,
    Slow,
    Break,
    Loss,
    Health,
    /// A keeper removes its VIPs unasked.
    Expire,
    Fence,
    /// A node suspects that it has a copy.
    Doubt,
    Placement,
    Lease,
    Members,
}

use Fault::*;
pub const FAULTS: [Fault; 18] = [
    Kill, PowerCut, AllRestart, LostDisk, FullDisk, Freeze, Cut, Isolate, Slow, Break, Loss,
    Health, Expire, Fence, Doubt, Placement, Lease, Members,
];

/// Restricts the random worlds.
#[derive(Default)]
pub struct Plan {
    pub nodes: Option<usize>,
    pub vips: Option<u32>,
    /// If this is empty, each world draws its own.
    pub faults: Vec<Fault>,
    pub skips_liveness: bool,
}

/// What the administrator has decided. Each node has its own copy, which may be outdated for ever.
#[derive(Clone, Default)]
struct Placements {
    vips: u32,
    /// How many VIPs follow each anchor.
    followers: u32,
    /// Seed for the lists of preferred nodes, or 0.
    prefer: u64,
    /// One bit for each node.
    cordoned: u64,
    /// The last handover of the first VIP.
    handover: Handover,
    lease_ms: u64,
}

#[derive(Clone, Copy, Default)]
struct Handover {
    /// 0 before the first handover.
    number: u64,
    to: usize,
}

pub struct Chaos {
    pub world: World,
    /// How long it took after the last fault until all VIPs had a holder.
    pub recovery: Time,
    random: Random,
    raft: Raft,
    placements: Placements,
    copies: Vec<Placements>,
    /// Seed for the fitness of each node, or 0 if it is fit for all VIPs.
    health: Vec<u64>,
    is_fenced: Vec<bool>,
    /// One bit for each node that offers nothing.
    witnesses: u64,
    probation: Time,
}

impl Chaos {
    /// Simulates one world. What has gone wrong is in [`World::failure`].
    pub fn run(seed: u64, plan: &Plan) -> Self {
        let mut chaos = Self::new(seed, plan);
        let faults = if plan.faults.is_empty() { chaos.draw_faults() } else { plan.faults.clone() };
        let pace = chaos.random.pick(&[20 * MS, 100 * MS, 300 * MS, SECOND, 3 * SECOND]);
        let is_large = plan.nodes.is_some() || plan.vips.is_some();
        let end = if is_large { 5 * SECOND } else { (15 * SECOND).max(20 * pace) };

        while chaos.world.now < end && chaos.world.failure.is_none() {
            let fault = chaos.random.pick(&faults);
            chaos.inject(fault);
            chaos.repair();
            chaos.world.advance(chaos.random.below(pace));
        }

        if !plan.skips_liveness && chaos.world.failure.is_none() {
            chaos.check_liveness();
        }
        chaos
    }

    fn new(seed: u64, plan: &Plan) -> Self {
        let mut random = Random::new(seed ^ 0x5eed);
        let voters = random.pick(&[1, 2, 3, 3, 3, 3, 4, 5, 5]);
        let nodes = plan.nodes.unwrap_or(voters + random.pick(&[0, 0, 1, 2, 3]));
        let voters = voters.min(nodes);

        let mut world = World::new(seed, nodes, voters);
        world.jitter = random.pick(&[0, MS, 8 * MS]);
        world.echoes = random.pick(&[0, 2, 20]);
        world.repeats_over_streams = random.percent(50);
        world.probe = random.pick(&[0, MS, 300 * MS]);
        world.removal = random.pick(&[MS, 10 * MS, 10 * MS, 300 * MS]);
        world.slow_stop = random.pick(&[0, 0, 0, 600 * MS]);
        world.refusals = random.pick(&[0, 0, 20]);

        let placements = Placements {
            vips: plan.vips.unwrap_or(random.pick(&[1, 1, 2, 3, 8, 30])),
            followers: random.pick(&[0, 0, 1, 3]),
            lease_ms: 250,
            ..Placements::default()
        };
        let mut chaos = Self {
            world,
            recovery: 0,
            raft: Raft::new(nodes, voters),
            copies: vec![placements.clone(); nodes],
            placements,
            health: vec![0; nodes],
            is_fenced: vec![true; nodes],
            witnesses: random.pick(&[0, 0, 1, 0b110]),
            probation: random.pick(&[SECOND, 10 * SECOND]),
            random,
        };

        for node in 0..nodes {
            chaos.world.machines[node].rate = chaos.random.pick(&[900, 900, 1000, 1100, 1100]);
            chaos.world.machines[node].list_delay = chaos.random.pick(&[0, 0, 0, 500 * MS]);
            chaos.update_offers(node);
            chaos.world.start(node);
        }
        chaos
    }

    /// Each world has only some kinds of faults, so that rare combinations become frequent.
    fn draw_faults(&mut self) -> Vec<Fault> {
        let share = self.random.pick(&[20, 40, 90]);
        let mut faults = self.random.subset(&FAULTS, share);
        faults.push(self.random.pick(&[Cut, Isolate, Health, Break]));
        faults
    }

    fn inject(&mut self, fault: Fault) {
        let world = &mut self.world;
        let random = &mut self.random;
        let nodes = world.machines.len();

        // Half of the faults aim at the holder.
        let holder = match world.holder(FIRST) {
            Some(holder) if random.percent(50) => Some(holder),
            _ => None,
        };
        let node = holder.unwrap_or(random.index(nodes));
        let other = random.index(nodes);
        let (from, to) = if random.percent(50) { (node, other) } else { (other, node) };
        world.trace(|| format!("=== {fault:?} {node} ({from} to {to})"));

        let is_awake = world.machines[node].frozen_until <= world.now;
        match fault {
            Kill | PowerCut | LostDisk => self.kill(fault, from),
            AllRestart => {
                for machine in (0..nodes).filter(|machine| Some(*machine) != holder) {
                    world.cut_power(machine);
                }
                for machine in 0..nodes {
                    world.start(machine);
                }
            }
            FullDisk => world.machines[other].is_disk_full = true,
            Freeze => {
                let longest = random.pick(&[1, 1, 2, 10]) * SECOND;
                world.freeze(node, random.below(longest));
            }
            Cut if from != to => self.cut(from, to),
            Isolate => {
                let side = [node, random.pick(&[node, other])];
                for outside in (0..nodes).filter(|machine| !side.contains(machine)) {
                    for inside in &side {
                        world.cut_between(*inside, outside);
                    }
                }
            }
            Slow if from != to => {
                world.paths[from][to].extra_delay = random.pick(&[30, 100, 180, 400]) * MS;
            }
            Break => world.break_between(from, to, random.pick(&[MS, 300 * MS])),
            Loss => world.loss = random.pick(&[0, 5, 30, 60]),
            Health => {
                self.health[node] = if random.percent(40) { 0 } else { random.number() };
                self.update_offers(node);
            }
            Expire if is_awake && world.machines[node].process.is_some() => world.expire(node),
            Fence if is_awake => {
                self.is_fenced[node] = random.percent(50);
                self.update_timing(node);
            }
            Doubt if is_awake => {
                let all = [OwnVote::Counts, OwnVote::OnlyKeeps, OwnVote::Void];
                world.set_own_vote(node, random.pick(&all));
            }
            Placement => self.change_placements(node, other),
            Lease => self.placements.lease_ms = random.pick(&[150, 250, 500, 1000, 2000]),
            Members => self.raft.change(other, world),
            Cut | Slow | Expire | Fence | Doubt => {}
        }
    }

    fn kill(&mut self, fault: Fault, node: usize) {
        match fault {
            PowerCut => self.world.cut_power(node),
            LostDisk => self.world.lose_disk(node),
            _ if self.random.percent(50) => self.world.kill_daemon(node),
            _ => self.world.kill_both(node),
        }
        if self.random.percent(60) {
            self.world.start(node);
        }
    }

    fn cut(&mut self, from: usize, to: usize) {
        let (drops_datagrams, stalls_streams) =
            self.random.pick(&[(true, true), (true, false), (false, true)]);
        let path = Path { drops_datagrams, stalls_streams, extra_delay: 0 };
        self.world.paths[from][to] = path;
        if self.random.percent(50) {
            self.world.paths[to][from] = path;
        }
    }

    fn change_placements(&mut self, node: usize, other: usize) {
        let placements = &mut self.placements;
        let random = &mut self.random;
        match random.below(5) {
            0 => placements.prefer = random.number(),
            1 => placements.cordoned ^= 1 << node,
            2 => {
                placements.handover = Handover { number: placements.handover.number + 1, to: other }
            }
            3 => placements.followers = random.below(3) as u32,
            // One VIP more or less, but at least one.
            _ => placements.vips = (placements.vips + random.pick(&[0, 2])).max(2) - 1,
        }
    }

    /// Heals some faults, and lets Raft reach some nodes.
    fn repair(&mut self) {
        let nodes = self.world.machines.len();
        if self.random.percent(12) {
            self.world.trace(|| "=== network healed".into());
            self.world.heal_network();
        }

        for node in 0..nodes {
            let machine = &mut self.world.machines[node];
            if self.random.percent(5) {
                machine.is_disk_full = false;
            }

            let cuts = self.world.paths[node].iter().filter(|path| path.stalls_streams).count();
            let can_store = !machine.is_disk_full && machine.frozen_until <= self.world.now;
            let reaches_most = cuts * 2 < nodes;
            let chance = if reaches_most { 50 } else { 2 };
            if can_store && self.random.percent(chance) {
                self.raft.replicate_to(node, &mut self.world);
                self.copies[node] = self.placements.clone();
                self.update_timing(node);
                self.update_offers(node);
            }

            if self.random.percent(20) {
                self.world.start(node);
            }
        }
        self.raft.advance(&self.world, &mut self.random);
    }

    fn update_timing(&mut self, node: usize) {
        let timing = timing(self.copies[node].lease_ms, self.is_fenced[node]);
        if timing != self.world.machines[node].timing {
            self.world.set_timing(node, timing);
        }
    }

    fn update_offers(&mut self, node: usize) {
        let known = self.world.machines[node].offers.len() as u32;
        for number in 0..self.copies[node].vips.max(known) {
            self.world.set_offer(node, vip(number), self.make_offer(node, number));
        }
    }

    /// Returns what a node offers for the VIP with this number, by its own copy of the placements.
    fn make_offer(&self, node: usize, number: u32) -> Option<Offer> {
        let placements = &self.copies[node];
        let is_witness = self.witnesses & (1 << node) != 0;
        if is_witness || number >= placements.vips {
            return None;
        }

        let group_size = placements.followers + 1;
        let anchor = number - number % group_size;
        let is_named = anchor == 0 && node == placements.handover.to;
        let preference = match placements.prefer {
            0 => 0,
            seed => random_for_group(seed, node, anchor).below(3) as u8,
        };

        Some(Offer {
            fitness: self.fitness(node, anchor),
            anchor: Some(vip(anchor)),
            handover: if is_named { placements.handover.number } else { 0 },
            preference,
            probation: Duration::from_micros(self.probation),
            needs_partner: false,
        })
    }

    /// Returns the fitness of a node for all VIPs of a group.
    fn fitness(&self, node: usize, anchor: u32) -> Fitness {
        use Fitness::{Cordoned, Fit, Poor, Stopping, Unable};
        let fitness = match self.health[node] {
            0 => Fit,
            seed => {
                random_for_group(seed, node, anchor).pick(&[Fit, Fit, Poor, Poor, Unable, Stopping])
            }
        };

        let is_cordoned = self.copies[node].cordoned & (1 << node) != 0;
        if is_cordoned { fitness.min(Cordoned) } else { fitness }
    }
}

/// Returns random numbers that are the same for all VIPs of a group on one node.
fn random_for_group(seed: u64, node: usize, anchor: u32) -> Random {
    Random::new(seed ^ (u64::from(anchor) << 20) ^ node as u64)
}
