//! Two machines and a router under random faults. Then the faults end, one machine loses power, and
//! the other one must get all VIPs.

use crate::{FIT, MS, Path, Random, SECOND, Time, World, timing, vip};
use kube_vip_holds::{Fitness, Offer, OwnVote, Router, RouterEntry, Tiebreaker};
use std::net::IpAddr;
use std::time::Duration;

#[derive(Clone, Copy, Debug)]
enum Fault {
    Kill,
    PowerCut,
    LostDisk,
    FullDisk,
    Freeze,
    Split,
    OneWay,
    /// Between a machine and the router.
    Loss,
    Delay,
    Forget,
    /// Another device writes the lock in a node's name.
    Stray,
    /// A node writes the lock to test the router.
    Test,
    Health,
    Expire,
    Doubt,
    /// A node proposes another tiebreaker.
    Proposal,
    Lease,
}

use Fault::*;
const FAULTS: [Fault; 17] = [
    Kill, PowerCut, LostDisk, FullDisk, Freeze, Split, OneWay, Loss, Delay, Forget, Test, Health,
    Expire, Doubt, Proposal, Lease, Stray,
];

pub const LOCK: IpAddr = vip(0xfffd);

pub fn router(lease_ms: u64) -> Router {
    let host = vip(0xfffe);
    let lease = Duration::from_millis(lease_ms);
    let entry = RouterEntry { lock: LOCK, router: host, mac: [2; 6] };
    Router { host, entry, interfaces: Default::default(), lease }
}

/// Returns a calm pair that has agreed on this tiebreaker.
pub fn calm_pair(seed: u64, vips: u32, tiebreaker: Tiebreaker) -> World {
    let mut world = World::new(seed, 2, 2);
    for number in 0..vips {
        for node in 0..2 {
            world.set_offer(node, vip(number), Some(FIT));
        }
    }

    world.propose(0, tiebreaker);
    for node in 0..2 {
        world.start(node);
    }
    world.advance(4 * SECOND);
    world
}

/// Simulates one world. What has gone wrong is in [`World::failure`].
pub fn run_pair(seed: u64) -> World {
    let mut random = Random::new(seed ^ 0x5eed);
    let count = random.pick(&[1, 1, 2, 3]);
    let vips: Vec<IpAddr> = (0..count).map(vip).collect();
    let mut world = calm_pair(seed, count, Tiebreaker::Router(router(250)));

    for node in 0..2 {
        world.cut_power(node);
        world.machines[node].rate = random.pick(&[900, 1000, 1100]);
    }
    world.jitter = random.pick(&[0, MS, 8 * MS]);
    world.echoes = random.pick(&[0, 20]);
    world.removal = random.pick(&[MS, 10 * MS, 300 * MS]);

    let mut faults = random.subset(&FAULTS, 40);
    faults.extend([Split, Split, Health]);
    let pace = random.pick(&[20 * MS, 100 * MS, 300 * MS, SECOND]);

    while world.now < 30 * SECOND && world.failure.is_none() {
        for node in 0..2 {
            if random.percent(50) {
                world.start(node);
            }
        }
        inject(&mut world, random.pick(&faults), random.pick(&vips));
        if random.percent(10) {
            world.heal_network();
        } else if random.percent(20) {
            let node = random.index(2);
            world.router.cables[node].repair();
            world.report_link(node);
        }
        world.advance(random.below(pace));
    }

    check_liveness(&mut world, &vips);
    world
}

fn inject(world: &mut World, fault: Fault, vip: IpAddr) {
    let mut random = Random::new(world.random.number());
    let node = random.index(2);
    let way = random.index(2);
    world.trace(|| format!("=== {fault:?} {node} {vip}"));

    match fault {
        Kill | Expire | Doubt | Lease | Test if world.machines[node].frozen_until > world.now => {}
        Kill if random.percent(50) => world.kill_daemon(node),
        Kill => world.kill_both(node),
        PowerCut => world.cut_power(node),
        LostDisk => world.lose_disk(node),
        FullDisk => world.machines[node].is_disk_full = random.percent(30),
        Freeze => world.freeze(node, random.below(SECOND)),
        Split => world.cut_between(0, 1),
        OneWay => world.paths[node][1 - node] = Path { drops_datagrams: true, ..Path::default() },
        Loss => world.router.cables[node].loss[way] = random.pick(&[10, 30, 100]),
        Delay => world.router.cables[node].delay[way] = random.pick(&[20, 100, 400]) * MS,
        Forget => world.router.entries.clear(),
        Stray => write_stray(world, node),
        Test => world.write_for_test(node, &router(250)),
        Health => {
            let fitness =
                random.pick(&[Fitness::Unable, Fitness::Poor, Fitness::Fit, Fitness::Fit]);
            world.set_offer(node, vip, Some(Offer { fitness, ..FIT }));
        }
        Expire => world.expire(node),
        Doubt => world.set_own_vote(node, random.pick(&[OwnVote::Counts, OwnVote::OnlyKeeps])),
        Proposal if random.percent(40) => world.propose(node, Tiebreaker::NoRouter),
        Proposal => {
            let mut router = router(random.pick(&[100, 250, 600]));
            router.entry.lock = random.pick(&[LOCK, crate::vip(0xfffc)]);
            world.propose(node, Tiebreaker::Router(router));
        }
        Lease => world.set_timing(node, timing(random.pick(&[100, 250, 600]), true)),
    }
}

/// A stray write is only survived if the two nodes reach the router for the next two reads. A holder
/// that falls silent just after its own write can't be heard: see `docs/two-nodes.md`.
fn write_stray(world: &mut World, node: usize) {
    const TWO_READS: Time = 300 * MS;
    let is_frozen = world.machines[1 - node].frozen_until > world.now;
    if is_frozen || !world.router.cables.iter().all(|cable| cable.is_sound(world.now)) {
        return;
    }

    world.write_stray(node);
    world.advance(TWO_READS);
}

fn check_liveness(world: &mut World, vips: &[IpAddr]) {
    const FAILOVER_TIME: Time = 2 * SECOND;

    world.heal_network();
    for cable in &mut world.router.cables {
        cable.repair();
    }
    world.advance(SECOND);

    for node in 0..2 {
        world.machines[node].is_disk_full = false;
        world.set_timing(node, timing(250, true));
        world.set_own_vote(node, OwnVote::Counts);
        for &vip in vips {
            world.set_offer(node, vip, Some(FIT));
        }
        world.start(node);
    }
    world.propose(0, Tiebreaker::Router(router(250)));
    world.advance(8 * SECOND);

    let lost = world.random.index(2);
    world.cut_power(lost);
    world.advance(FAILOVER_TIME);
    if let Some(vip) = vips.iter().find(|vip| world.holder(**vip) != Some(1 - lost)) {
        world.fail(format!("no holder: {vip}, after {lost} has lost power"));
    }
}
