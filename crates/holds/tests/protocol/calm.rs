//! Events that must not move a VIP needlessly.

use crate::{PREFERRED, scene};
use kube_vip_holds::{Fitness, Offer};
use kube_vip_holds_simulator::trials::cluster;
use kube_vip_holds_simulator::{CUT, FIRST, FIT, MS, SECOND, World, members, timing, vip};
use std::time::Duration;

#[track_caller]
fn expect_releases(world: &World, allowed: usize) {
    let releases: Vec<_> = world.released.iter().filter(|released| released.vip == FIRST).collect();
    assert!(releases.len() <= allowed, "needless move: {releases:?}");
    assert!(world.holder(FIRST).is_some());
}

#[test]
fn the_other_voters_restart_as_soon_as_the_last_one_votes_again() {
    for is_fenced in [true, false] {
        let mut world = scene((3, 3));
        world.set_timing(1, timing(250, is_fenced));
        world.run_for(SECOND);
        for node in [2, 1, 2, 1, 2, 1] {
            world.kill_daemon(node);
            world.start(node);
            let back_at = world.now + world.longest_lease + 10 * MS;
            while world.machines[node].process.as_ref().unwrap().voter.is_quiet() {
                world.run_for(5 * MS);
                assert!(world.now <= back_at, "the quiet start is too long");
            }
            world.run_for(5 * MS);
        }
        expect_releases(&world, 0);
    }
}

#[test]
fn all_connections_break() {
    let mut world = scene((3, 3));
    for _ in 0..20 {
        for pair in 0..9 {
            world.break_between(pair / 3, pair % 3, MS);
        }
        world.run_for(SECOND + 7 * MS);
    }
    expect_releases(&world, 0);
}

#[test]
fn one_voter_becomes_five_and_then_another_one() {
    let mut world = scene((5, 1));
    let mut old = vec![0];
    for step in 0..8 {
        let new = Vec::from_iter(if step < 4 { 0..step + 2 } else { step - 3..5 });
        let version = 2 * step as u64;
        for list in [members(version + 1, 5, &[&old, &new]), members(version + 2, 5, &[&new])] {
            for node in (0..5).rev() {
                world.set_members(node, list.clone());
                world.run_for(10 * MS);
            }
        }
        world.run_for(2 * SECOND);
        old = new;
    }
    expect_releases(&world, 0);
}

#[test]
fn a_joint_list_is_dropped_again() {
    let mut world = scene((4, 3));
    for list in [members(1, 4, &[&[0, 1, 2], &[0, 1, 2, 3]]), members(0, 4, &[&[0, 1, 2]])] {
        world.set_members(0, list.clone());
        world.set_members(1, list);
        world.run_for(2 * SECOND);
    }
    world.cut_power(2);
    world.run_for(2 * SECOND);
    expect_releases(&world, 0);
}

#[test]
fn the_lease_changes_to_3_s_and_back() {
    for (is_fenced, is_disk_full) in [(true, false), (true, true), (false, true)] {
        let mut world = scene((3, 3));
        for node in 0..3 {
            world.set_timing(node, timing(250, is_fenced));
        }
        world.run_for(5 * SECOND);
        for lease_ms in [3000, 250, 3000, 250] {
            for node in 0..3 {
                world.machines[node].is_disk_full = is_disk_full;
                world.set_timing(node, timing(lease_ms, is_fenced));
            }
            world.run_for(5 * SECOND);
        }
        expect_releases(&world, 0);
        assert!(world.machines.iter().all(|machine| machine.saved_lease == machine.timing.lease));
    }
}

#[test]
fn the_fence_of_the_holder_fails_and_returns() {
    let mut world = scene((3, 3));
    for round in 0..40 {
        world.set_timing(0, timing(250, round % 2 == 1));
        world.run_for(3 * SECOND + 7 * MS);
    }
    expect_releases(&world, 0);
}

#[test]
fn the_successor_dies_just_before_it_is_needed() {
    let mut world = scene((3, 3));
    world.set_fitness(2, Fitness::Unable);
    world.run_for(MS);
    world.isolate(1);
    world.set_fitness(0, Fitness::Poor);
    world.run_for(2 * SECOND);
    expect_releases(&world, 0);
}

#[test]
fn the_successor_reaches_no_quorum() {
    let mut world = scene((6, 5));
    for from_voter in &mut world.paths[2..5] {
        from_voter[5] = CUT;
    }
    world.run_for(2 * SECOND);
    world.set_offer(5, FIRST, Some(Offer { handover: 1, ..FIT }));
    world.run_for(2 * SECOND);
    expect_releases(&world, 0);
}

#[test]
fn the_preferred_node_learns_of_a_new_vip_late() {
    let mut world = cluster(1, (3, 3), 0, |_, _| None);
    for node in 1..3 {
        world.set_offer(node, FIRST, Some(FIT));
    }
    world.run_for(100 * MS);
    world.set_offer(0, FIRST, Some(PREFERRED));
    world.run_for(12 * SECOND);
    expect_releases(&world, 0);
}

#[test]
fn another_vip_of_the_holder_loses_its_quorum() {
    let (mut world, second) = (scene((3, 3)), vip(1));
    // Voter 2 doesn't get the bid for the second VIP in time, and voter 1 fails.
    world.paths[0][2].stalls_streams = true;
    world.set_offer(0, second, Some(FIT));
    world.run_for(400 * MS);
    assert_eq!(world.holder(second), Some(0));
    world.isolate(1);
    world.run_for(300 * MS);
    assert_eq!(world.holder(second), None);
    world.paths[0][2].stalls_streams = false;
    world.run_for(SECOND);
    expect_releases(&world, 0);
}

#[test]
fn the_cable_of_the_preferred_node_fails_every_30_s() {
    let mut world = scene((3, 3));
    for _ in 0..20 {
        world.isolate(0);
        world.run_for(2 * SECOND);
        // The caller doubles the probation with each failure.
        let failures = world.released.iter().filter(|released| released.node == 0).count() as u32;
        let probation = Duration::from_secs(5 << failures);
        world.set_offer(0, FIRST, Some(Offer { probation, ..PREFERRED }));
        world.heal_network();
        world.run_for(28 * SECOND);
    }
    expect_releases(&world, 5);
    assert_eq!(world.released.len(), 5, "the preferred node doesn't come back");
}

#[test]
fn a_node_that_returns_takes_nothing() {
    let mut world = cluster(1, (3, 3), 30, |_, _| Some(FIT));
    world.cut_power(1);
    world.run_for(2 * SECOND);
    world.start(1);
    world.run_for(15 * SECOND);
    assert!(world.released.is_empty(), "needless move: {:?}", world.released);
}

#[test]
fn one_of_three_machines_is_off_and_5_percent_are_lost_for_two_hours() {
    let mut world = scene((3, 3));
    world.cut_power(2);
    world.loss = 5;
    world.run_for(2 * 3600 * SECOND);
    expect_releases(&world, 0);
}

#[test]
fn only_the_connections_carry_heartbeats() {
    let mut world = scene((3, 3));
    world.repeats_over_streams = true;
    for to_voter in &mut world.paths[0][1..3] {
        to_voter.drops_datagrams = true;
    }
    world.run_for(60 * SECOND);
    expect_releases(&world, 0);
}

#[test]
fn the_switch_reboots() {
    let holders = |world: &World| Vec::from_iter((0..100).map(|number| world.holder(vip(number))));
    for seed in 0..10 {
        let mut world = cluster(seed, (5, 3), 100, |_, _| Some(FIT));
        // Now the VIPs are not where the hash would put them.
        world.kill_daemon(1);
        world.start(1);
        world.run_for(2 * SECOND);
        let before = holders(&world);
        for node in 0..5 {
            world.isolate(node);
        }
        world.run_for(5 * SECOND);
        world.heal_network();
        world.run_for(2 * SECOND);
        assert!(holders(&world) == before, "needless move: seed {seed}");
    }
}

/// While every node has a VIP, the voters have only the short lease on their disks.
#[test]
fn becoming_a_holder_or_a_standby_costs_no_session() {
    for (is_fenced, is_disk_full) in [(true, false), (true, true), (false, false), (false, true)] {
        let mut world = World::new(1, 3, 3);
        for node in 0..3 {
            world.set_timing(node, timing(250, is_fenced));
            world.set_offer(node, vip(node as u32), Some(FIT));
            world.start(node);
        }
        world.run_for(8 * SECOND);
        for machine in &mut world.machines {
            assert_eq!(machine.saved_lease, machine.timing.lease);
            machine.is_disk_full = is_disk_full;
        }
        world.tally = Default::default();
        for round in 0..40 {
            world.set_fitness(0, [Fitness::Unable, Fitness::Fit][round % 2]);
            world.run_for([3, 17, 120, 1300, 3100][round % 5] * MS);
        }
        let tally = world.tally;
        assert_eq!((tally.welcomes, tally.not_ready), (0, 0), "a session has suffered");
        assert_eq!(world.holder(FIRST), Some(0));
    }
}
