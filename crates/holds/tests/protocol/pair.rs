//! Two machines and their tie-breaker.

use kube_vip_holds::{OwnVote, TieBreaker};
use kube_vip_holds_simulator::pair::{calm_pair, router, run_pair};
use kube_vip_holds_simulator::{
    CUT, FIRST, FIT, MS, Random, SECOND, World, address, members, name, timing,
};
use std::time::Duration;

/// Returns a pair with a router, its holder and its spare.
fn pair(seed: u64) -> (World, usize, usize) {
    let mut world = calm_pair(seed, 1, router(250));
    world.run_for(seed * 7 * MS);
    let holder = world.holder(FIRST).expect("a calm pair has a holder");
    (world.router.writes, world.router.pings) = (0, 0);
    (world, holder, 1 - holder)
}

#[test]
fn random_faults_of_a_pair_break_no_rule() {
    for seed in 0..300 {
        assert_eq!(run_pair(seed).failure, None, "seed {seed}");
    }
}

#[test]
fn a_calm_pair_leaves_the_router_alone() {
    let (mut world, ..) = pair(0);
    world.run_for(60 * SECOND);
    assert_eq!((world.router.writes, world.router.pings), (0, 0));
}

#[test]
fn the_spare_takes_over_within_two_leases_and_a_knock() {
    for seed in 0..10 {
        let (mut world, holder, spare) = pair(seed);
        world.cut_power(holder);
        world.run_for(560 * MS);
        assert_eq!(world.holder(FIRST), Some(spare), "too slow");
        world.run_for(10 * SECOND);
        assert_eq!(world.released.len(), 0);
    }
}

#[test]
fn the_loss_of_the_spare_costs_nothing_even_if_the_router_forgets() {
    let (mut world, _, spare) = pair(0);
    world.cut_power(spare);
    for _ in 0..20 {
        world.run_for(530 * MS);
        world.router.entries.insert(FIRST, spare);
    }
    world.start(spare);
    world.run_for(5 * SECOND);
    assert!(world.released.is_empty(), "the holder gave up");
}

#[test]
fn a_split_takes_no_client_from_the_holder() {
    let (mut world, ..) = pair(0);
    world.cut_between(0, 1);
    world.run_for(20 * SECOND);
    assert!(world.released.is_empty() && world.router.writes <= 1, "the spare writes");
}

#[test]
fn a_spare_that_does_not_hear_the_router_does_not_write() {
    let (mut world, _, spare) = pair(0);
    world.cut_between(0, 1);
    world.router.cables[spare].loss[1] = 100;
    world.run_for(20 * SECOND);
    assert!(world.released.is_empty() && world.router.writes <= 1, "the spare writes");
}

/// The holder's last read is answered just before a slow write arrives.
#[test]
fn a_late_write_does_not_shorten_the_wait() {
    for seed in 0..20 {
        let (mut world, holder, spare) = pair(seed);
        world.cut_between(0, 1);
        world.router.drops_objections = true;
        world.router.cables[spare].delay[0] = 190 * MS;
        while world.router.entries[&FIRST] != spare {
            world.run_for(MS);
        }
        world.router.cables[holder].loss[0] = 100;
        world.router.cables[spare].repair();
        world.run_for(3 * SECOND);
        assert_eq!(world.holder(FIRST), Some(spare));
    }
}

#[test]
fn a_deaf_holder_is_replaced_before_its_connections_end() {
    let (mut world, holder, spare) = pair(0);
    world.paths[spare][holder] = CUT;
    world.paths[holder][spare].stalls_streams = true;
    world.router.cables[holder].loss[1] = 100;
    world.run_for(900 * MS);
    assert_eq!(world.holder(FIRST), Some(spare), "too slow");
}

#[test]
fn one_machine_starts_alone_after_a_power_cut() {
    let (mut world, _, spare) = pair(0);
    (0..2).for_each(|node| world.cut_power(node));
    world.router.entries.clear();
    world.start(spare);
    world.run_for(2 * SECOND);
    assert_eq!(world.holder(FIRST), Some(spare));
}

#[test]
fn eight_addresses_need_fewer_than_ten_writes_a_second() {
    let mut world = calm_pair(1, 8, router(250));
    world.cut_between(0, 1);
    world.router.drops_objections = true;
    world.router.cables.iter_mut().for_each(|cable| cable.loss[1] = 30);
    let (writes, holds) = (world.router.writes, world.tally.acquired);
    world.run_for(20 * SECOND);
    let announcements = world.tally.acquired - holds;
    assert!(world.router.writes - writes - announcements < 2 * 20 * 10, "too many writes");
}

#[test]
fn an_address_without_the_tie_breaker_does_not_take_the_others_with_it() {
    let mut world = calm_pair(1, 2, TieBreaker::Node(name(0)));
    world.propose(0, address(1), Some(TieBreaker::Node(name(1))));
    world.set_offer(1, FIRST, None);
    world.set_offer(1, address(1), None);
    world.run_for(4 * SECOND);
    world.released.clear();
    world.cut_power(1);
    world.run_for(2 * SECOND);
    let released = Vec::from_iter(world.released.iter().map(|it| it.address));
    assert_eq!(released, [address(1)], "both were lost");
}

#[test]
fn only_the_node_with_the_third_vote_goes_on_alone() {
    for lost in 0..2 {
        let mut world = calm_pair(1, 1, TieBreaker::Node(name(0)));
        world.cut_power(lost);
        world.run_for(2 * SECOND);
        assert_eq!(world.holder(FIRST), (lost == 1).then_some(0));
    }
}

#[test]
fn the_router_has_no_vote_under_another_list_or_without_a_fence_or_beside_a_copy() {
    let changes: [fn(&mut World, usize); 3] = [
        |world, node| world.set_members(node, members(1, 2, &[&[0, 1]])),
        |world, node| world.set_timing(node, timing(250, false)),
        |world, node| world.set_own_vote(node, OwnVote::OnlyKeeps),
    ];
    for change in changes {
        let (mut world, holder, spare) = pair(0);
        world.cut_power(holder);
        change(&mut world, spare);
        world.run_for(5 * SECOND);
        assert_eq!(world.holder(FIRST), None, "the router has voted");
    }
}

#[test]
fn a_node_that_goes_on_alone_keeps_its_old_partner_from_the_router() {
    let (mut world, holder, spare) = pair(0);
    world.cut_power(spare);
    world.propose(0, FIRST, None);
    world.set_members(holder, members(1, 0, &[&[holder]]));
    world.run_for(2 * SECOND);
    world.cut_between(0, 1);
    world.router.drops_objections = true;

    world.start(spare);
    world.run_for(20 * SECOND);
    assert_eq!(world.holder(FIRST), Some(holder));
    // It restarts, and its partner is faster.
    world.router.drops_objections = false;
    world.cut_power(holder);
    world.run_for(2 * SECOND);
    world.start(holder);
    world.run_for(20 * SECOND);
    assert_eq!(world.holder(FIRST), Some(spare));
    // It needs no router.
    world.cut_power(spare);
    world.router.cables[holder].loss = [100; 2];
    world.run_for(2 * SECOND);
    assert_eq!(world.holder(FIRST), Some(holder));
}

/// Returns a calm pair without terms.
fn pair_without_terms(seed: u64) -> World {
    let mut world = World::new(seed, 2, 2);
    for node in 0..2 {
        world.set_offer(node, FIRST, Some(FIT));
        world.start(node);
    }
    world.run_for(4 * SECOND);
    world
}

/// Renews the lease of a node for some time, and then lets it expire.
fn lend_lease(world: &mut World, node: usize, renewals: u64) {
    for _ in 0..renewals {
        world.give_lease(node, Duration::from_millis(100));
        world.run_for(20 * MS);
    }
    world.run_for(110 * MS);
}

#[test]
fn a_lease_from_outside_is_one_vote_whatever_fails() {
    let mut acquired = 0;
    for seed in 0..40 {
        let (mut world, mut random) = (pair_without_terms(seed), Random::new(seed));
        for _ in 0..40 {
            let node = random.index(2);
            match random.below(8) {
                0 => world.cut_power(node),
                1 => world.freeze(node, random.below(SECOND)),
                2 => world.heal_network(),
                3 | 4 => world.cut_between(0, 1),
                _ => world.start(node),
            }
            lend_lease(&mut world, random.index(2), random.below(60));
        }
        acquired += world.tally.acquired;
    }
    assert!(acquired > 100, "the address has only moved {acquired} times");
}

#[test]
fn a_lease_from_outside_only_helps_a_pair() {
    for (nodes, is_held) in [(2, true), (3, false)] {
        let mut world = pair_without_terms(0);
        let holder = world.holder(FIRST).expect("a calm pair has a holder");
        world.set_members(1 - holder, members(1, nodes, &[&[0, 1]]));
        world.cut_power(holder);
        world.give_lease(1 - holder, Duration::from_secs(9));
        world.run_for(2 * SECOND);
        assert_eq!(world.holder(FIRST).is_some(), is_held, "the lease with {nodes} nodes");
    }
}
