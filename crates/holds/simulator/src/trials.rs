//! Calm clusters, and how long a single event takes in them.

use crate::{FIRST, FIT, MS, SECOND, Time, World, vip};
use kube_vip_holds::{Departure, Fitness, Offer, Reason};

/// The numbers of nodes and of voters.
pub type Size = (usize, usize);

/// Something that happens to the holder of the first VIP, and moves it.
pub struct Trial {
    pub name: &'static str,
    pub size: Size,
    /// What the next holder should learn.
    pub reason: Reason,
    /// Gets the holder.
    pub event: fn(&mut World, usize),
}

pub struct Outcome {
    pub old_holder: usize,
    /// From the event to the acquisition.
    pub took: Time,
    /// From the last removal to the acquisition.
    pub gap: Time,
    pub moves: usize,
    pub previous: Option<Departure>,
}

const fn trial(
    name: &'static str,
    size: Size,
    reason: Reason,
    event: fn(&mut World, usize),
) -> Trial {
    Trial { name, size, reason, event }
}

/// The holder says nothing any more.
pub const FAILOVERS: [Trial; 5] = [
    trial("power cut", (3, 3), Reason::Lost, World::cut_power),
    trial("power cut, 5 voters", (5, 5), Reason::Lost, World::cut_power),
    trial("power cut, 8 nodes", (8, 3), Reason::Lost, World::cut_power),
    trial("cable", (3, 3), Reason::Lost, World::isolate),
    trial("cable, all disks full", (3, 3), Reason::Lost, |world, holder| {
        for machine in &mut world.machines {
            machine.is_disk_full = true;
        }
        world.isolate(holder);
    }),
];

/// The holder removes the VIP, and says so.
pub const MOVES: [Trial; 8] = [
    trial("daemon killed", (3, 3), Reason::Lost, World::kill_daemon),
    trial("stop", (3, 3), Reason::Stopped, |world, holder| {
        world.set_fitness(holder, Fitness::Stopping)
    }),
    trial("link down, 5 voters", (5, 5), Reason::Unable, |world, holder| {
        world.set_fitness(holder, Fitness::Unable);
    }),
    trial("cordon", (3, 3), Reason::Cordoned, |world, holder| {
        world.set_fitness(holder, Fitness::Cordoned)
    }),
    trial("handover", (3, 3), Reason::Handover, |world, holder| {
        world.set_offer(1 - holder, FIRST, Some(Offer { handover: 1, ..FIT }));
    }),
    trial("prefer", (3, 3), Reason::Preferred, |world, holder| {
        let probation = Default::default();
        world.set_offer(1 - holder, FIRST, Some(Offer { preference: 1, probation, ..FIT }));
    }),
    trial("follow fails, all disks full", (3, 3), Reason::Fitter, |world, holder| {
        for machine in &mut world.machines {
            machine.is_disk_full = true;
        }
        world.set_fitness(holder, Fitness::Poor);
    }),
    trial("follow fails, the two are cut apart", (3, 3), Reason::Fitter, |world, holder| {
        world.cut_between(0, 1);
        world.run_for(2 * SECOND);
        world.set_fitness(holder, Fitness::Poor);
    }),
];

/// Returns a cluster in which all VIPs are held. `offer` gets the node and the VIP.
pub fn cluster(
    seed: u64,
    (nodes, voters): Size,
    vips: u32,
    offer: impl Fn(usize, u32) -> Option<Offer>,
) -> World {
    let mut world = World::new(seed, nodes, voters);
    for node in 0..nodes {
        for number in 0..vips {
            world.set_offer(node, vip(number), offer(node, number));
        }
        world.start(node);
        let pause = world.random.below(50 * MS / nodes as u64);
        world.run_for(pause);
    }

    let pause = 3 * SECOND + world.random.below(250 * MS);
    world.run_for(pause);
    assert!((0..vips).all(|number| world.holder(vip(number)).is_some()), "no first holder");
    world
}

impl Trial {
    /// The last voter is a witness.
    pub fn run(&self, seed: u64) -> Outcome {
        let (_, voters) = self.size;
        let witness = voters - 1;
        let mut world = cluster(seed, self.size, 1, |node, _| (node != witness).then_some(FIT));
        let old_holder = world.holder(FIRST).expect("the cluster has a holder");

        world.acquired.clear();
        (self.event)(&mut world, old_holder);
        let start = world.now;
        world.run_for(2 * SECOND);

        let acquired = world.acquired.first().filter(|acquired| acquired.node != old_holder);
        let acquired = acquired.unwrap_or_else(|| panic!("no move: {}, seed {seed}", self.name));
        Outcome {
            old_holder,
            took: acquired.at - start,
            gap: acquired.at.saturating_sub(world.last_removed),
            moves: world.acquired.len(),
            previous: acquired.previous.clone(),
        }
    }
}
