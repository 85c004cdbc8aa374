//! What a new holder learns about the last one, and what the voters report.

use crate::scene;
use kube_vip_holds::{Departure, Fitness, Reason};
use kube_vip_holds_simulator::trials::{FAILOVERS, MOVES};
use kube_vip_holds_simulator::{FIRST, MS, Random, SECOND, Time, World, micros, name};

/// Expects that the newest holder has learned this, with an error of at most 300 ms.
#[track_caller]
fn expect_departure(world: &World, node: usize, reason: Reason, left_at: Time) {
    let acquired = world.acquired.last().expect("there was a holder");
    let is_right = |departure: &Departure| {
        let error = micros(departure.ago).abs_diff(acquired.at - left_at);
        (&departure.node, departure.reason) == (&name(node), reason) && error <= 300 * MS
    };
    assert!(acquired.previous.as_ref().is_some_and(is_right), "wrong departure: {acquired:?}");
}

/// Node 0 holds the VIP, and no other wants it.
fn only_bidder(size: (usize, usize)) -> World {
    let mut world = scene(size);
    for node in 1..size.0 {
        world.set_fitness(node, Fitness::Unable);
    }
    world.run_for(SECOND);
    world
}

#[test]
fn the_new_holder_knows_the_last_one_and_its_reason() {
    for (trial, seed) in
        FAILOVERS.iter().chain(&MOVES).flat_map(|trial| [(trial, 1), (trial, 2), (trial, 3)])
    {
        let outcome = trial.run(seed);
        let previous = outcome.previous.filter(|departure| micros(departure.ago) <= 251 * MS);
        let (known, expected) = (
            previous.map(|departure| (departure.node, departure.reason)),
            (name(outcome.old_holder), trial.reason),
        );
        assert_eq!(known, Some(expected), "wrong departure: {}", trial.name);
    }
}

#[test]
fn a_vip_that_was_not_configured_for_a_while_has_no_last_holder() {
    let mut world = only_bidder((3, 3));
    world.set_offer(0, FIRST, None);
    world.run_for(100 * MS);
    world.set_fitness(1, Fitness::Fit);
    world.run_for(2 * SECOND);
    assert_eq!(world.holder(FIRST), Some(1));
    assert!(world.acquired.iter().all(|acquired| acquired.previous.is_none()));
}

#[test]
fn the_keeper_has_removed_the_vip_unasked() {
    let mut world = scene((3, 3));
    let left_at = world.now;
    world.expire(0);
    world.run_for(SECOND);
    assert_eq!(world.acquired.len(), 2);
    expect_departure(&world, 0, Reason::NoQuorum, left_at);
}

#[test]
fn a_node_that_never_added_the_vip_was_no_holder() {
    let mut world = only_bidder((3, 3));
    let left_at = world.now;
    world.set_fitness(0, Fitness::Stopping);
    world.probe = 1 << 50;
    world.set_fitness(1, Fitness::Fit);
    world.run_for(10 * SECOND);
    assert_eq!(world.holder(FIRST), Some(1));
    world.set_fitness(1, Fitness::Unable);
    world.set_fitness(2, Fitness::Fit);
    world.run_for(2 * SECOND);
    assert_eq!(world.holder(FIRST), Some(2));
    expect_departure(&world, 0, Reason::Stopped, left_at);
}

#[test]
fn the_only_holder_was_frozen_and_its_heartbeat_overtakes_its_bid() {
    for seed in 0..8 {
        let mut world = only_bidder((3, 3));
        let left_at = world.now;
        world.random = Random::new(seed);
        world.freeze(0, 10 * SECOND);
        world.run_for(10 * SECOND - MS);
        for to_voter in &mut world.paths[0][1..3] {
            to_voter.stalls_streams = true;
        }
        world.run_for(100 * MS);
        world.heal_network();
        world.run_for(2 * SECOND);
        assert!(world.acquired.len() > 1);
        // The first of them came by the bid from before the freeze.
        world.acquired.truncate(2);
        expect_departure(&world, 0, Reason::Lost, left_at);
    }
}

#[test]
fn the_successor_was_frozen_while_a_grant_waited() {
    let mut world = only_bidder((5, 3));
    world.set_fitness(3, Fitness::Fit);
    world.run_for(SECOND);
    world.freeze(3, 10 * SECOND);
    let left_at = world.now;
    world.set_fitness(0, Fitness::Stopping);
    world.run_for(100 * MS);
    // Nothing replaces the grant of this voter.
    world.freeze(1, 20 * SECOND);
    world.run_for(12 * SECOND);
    assert_eq!(world.holder(FIRST), Some(3));
    expect_departure(&world, 0, Reason::Stopped, left_at);
}

#[test]
fn all_others_were_frozen_when_the_holder_died() {
    let mut world = scene((3, 3));
    let left_at = world.now;
    for node in 1..3 {
        world.freeze(node, 10 * SECOND);
    }
    world.run_for(100 * MS);
    world.cut_power(0);
    world.run_for(12 * SECOND);
    expect_departure(&world, 0, Reason::Lost, left_at);
}

#[test]
fn a_voter_was_frozen_between_its_welcome_and_the_first_heartbeat() {
    let mut world = only_bidder((3, 3));
    world.cut_power(2);
    world.paths[0][2].extra_delay = 20 * MS;
    world.start(2);
    while world.tally.welcomes < 5 {
        world.run_for(MS);
    }
    world.freeze(2, 10 * SECOND);
    world.run_for(10 * MS);
    let left_at = world.now;
    world.cut_power(0);
    world.set_fitness(1, Fitness::Fit);
    world.run_for(13 * SECOND);
    assert_eq!(world.holder(FIRST), Some(1));
    expect_departure(&world, 0, Reason::Lost, left_at);
}

#[test]
fn a_voter_has_granted_long_before_the_holder_leaves() {
    let mut world = scene((5, 5));
    for node in 2..5 {
        world.set_fitness(node, Fitness::Unable);
    }
    // Voter 4 takes node 0 for lost. Its vote will be needed.
    world.cut_between(0, 4);
    for voter in 2..4 {
        world.cut_between(1, voter);
    }
    world.run_for(10 * SECOND);
    let left_at = world.now;
    world.set_fitness(0, Fitness::Stopping);
    world.run_for(SECOND);
    expect_departure(&world, 0, Reason::Stopped, left_at);
}

#[test]
fn a_voter_knows_the_holder_again_after_its_session_has_expired() {
    let mut world = scene((3, 3));
    for (drops_datagrams, expected) in [(true, None), (false, Some(name(0)))] {
        world.paths[0][2].drops_datagrams = drops_datagrams;
        world.run_for(SECOND);
        let process = world.machines[2].process.as_ref().unwrap();
        assert_eq!(process.holders.get(&FIRST), expected.as_ref(), "wrong report");
        assert_eq!(process.voter.holder(FIRST), expected.as_ref());
    }
}

#[test]
fn the_heartbeats_of_a_deaf_holder_do_not_prove_that_it_serves() {
    let mut world = scene((3, 3));
    let deaf_since = world.now;
    for from_voter in &mut world.paths[1..3] {
        from_voter[0].drops_datagrams = true;
        from_voter[0].stalls_streams = true;
    }
    world.run_for(2 * SECOND);

    let acquired = world.acquired.last().expect("there was a holder");
    let departure = acquired.previous.as_ref().expect("the VIP has moved");
    let downtime = micros(departure.ago + departure.unproven);
    assert!(downtime + 5 * MS >= acquired.at - deaf_since, "too short: {acquired:?}");
}
