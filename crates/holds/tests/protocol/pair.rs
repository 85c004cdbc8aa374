//! Two machines and their tiebreaker.

use kube_vip_holds::{EntryId, Fitness, Members, Offer, OwnVote, RouterProblem, Tiebreaker};
use kube_vip_holds_simulator::pair::{LOCK, calm_pair, router, run_pair};
use kube_vip_holds_simulator::{
    CUT, FIRST, FIT, MS, Random, SECOND, World, members, name, timing, vip,
};
use std::time::Duration;

/// Returns a pair with a router, its holder and its standby.
fn pair(seed: u64) -> (World, usize, usize) {
    let mut world = calm_pair(seed, 1, Tiebreaker::Router(router(250)));
    world.run_for(seed * 7 * MS);
    let holder = world.holder(FIRST).expect("a calm pair has a holder");
    (world.router.writes, world.router.pings) = (0, 0);
    world.router.entries.clear();
    (world, holder, 1 - holder)
}

/// Returns a pair in which each node has the VIP with its own number.
fn two_servers() -> World {
    let mut world = calm_pair(1, 2, Tiebreaker::Router(router(250)));
    for node in 0..2 {
        world.set_offer(node, vip(node as u32), Some(Offer { handover: 1, ..FIT }));
    }
    world.run_for(SECOND);
    world.released.clear();
    world
}

fn wait_for_entry(world: &mut World, node: usize) {
    while world.router.entries.get(&LOCK) != Some(&node) {
        world.run_for(MS);
    }
}

/// Returns the list after these nodes have gone on without a quorum.
fn recovered(voters: &[usize]) -> Members {
    let version = EntryId { term: 1_000_000, leader: name(voters[0]), index: 1 };
    Members { version: Some(version), ..members(0, 0, &[voters]) }
}

#[test]
fn random_faults_of_a_pair_break_no_rule() {
    for seed in 0..searches::size(40, 300) {
        assert_eq!(run_pair(seed).failure, None, "seed {seed}");
    }
}

#[test]
fn the_lock_changes_while_the_holder_depends_on_it() {
    for (seed, proposer) in (0..20).flat_map(|seed| [(seed, 0), (seed, 1)]) {
        let mut world = calm_pair(seed, 1, Tiebreaker::Router(router(600)));
        for node in 0..2 {
            world.set_timing(node, timing(600, true));
        }
        world.run_for(3 * SECOND);
        let holder = world.holder(FIRST).expect("a holder");
        world.cut_between(0, 1);
        world.run_for(3 * SECOND + seed * 7 * MS);
        // They can agree again, but get no sessions.
        for node in 0..2 {
            world.paths[node][1 - node].drops_datagrams = false;
        }
        let mut other = router(100);
        other.entry.lock = vip(0xfffc);
        world.propose(proposer, Tiebreaker::Router(other));
        world.run_for(seed * 20 * MS);
        world.freeze(holder, 2 * SECOND);
        world.run_for(3 * SECOND);
    }
}

/// The lock's lease ends before the partner's last grant does.
#[test]
fn a_second_vip_is_taken_with_the_lock_and_its_holder_freezes() {
    let (mut world, second) = (calm_pair(1, 1, Tiebreaker::Router(router(100))), vip(1));
    for node in 0..2 {
        world.set_timing(node, timing(5000, true));
    }
    world.set_fitness(1, Fitness::Unable);
    world.run_for(10 * SECOND);
    world.cut_between(0, 1);
    for node in 0..2 {
        world.set_offer(node, second, Some(FIT));
    }
    let has_come = (0..5000).any(|_| {
        world.run_for(MS);
        world.holder(second) == Some(0)
    });
    assert!(has_come);
    world.freeze(0, 5 * SECOND);
    world.run_for(4 * SECOND);
    assert_eq!(world.holder(second), Some(1));
}

#[test]
fn a_calm_pair_leaves_the_router_alone() {
    let (mut world, ..) = pair(0);
    world.run_for(60 * SECOND);
    assert_eq!((world.router.writes, world.router.pings), (0, 0));
}

#[test]
fn the_standby_takes_over_within_a_lease_and_one_and_a_half_heartbeats() {
    for seed in 0..10 {
        let (mut world, holder, standby) = pair(seed);
        world.cut_power(holder);
        world.run_for(330 * MS);
        assert_eq!(world.holder(FIRST), Some(standby), "too slow");
        world.run_for(10 * SECOND);
        assert_eq!(world.released.len(), 0);
    }
}

/// During a split, the standby gives way to the holder, or its writes get no answer. Either would
/// keep it from writing the lock, if it remembered that after its partner has returned.
#[test]
fn an_earlier_split_does_not_delay_a_failover() {
    for (seed, router_loss) in (0..10).flat_map(|seed| [(seed, 0), (seed, 100)]) {
        let (mut world, holder, standby) = pair(seed);
        world.cut_between(0, 1);
        world.router.cables[standby].loss = [router_loss; 2];
        world.run_for(200 * MS + seed * 50 * MS);

        world.heal_network();
        world.router.cables[standby].repair();
        world.run_for(3 * SECOND);
        assert_eq!(world.holder(FIRST), Some(holder));

        world.cut_power(holder);
        world.run_for(330 * MS);
        assert_eq!(world.holder(FIRST), Some(standby), "too slow: seed {seed}");
    }
}

#[test]
fn one_lost_reply_does_not_restart_the_wait() {
    let (mut world, holder, standby) = pair(0);
    world.cut_power(holder);
    wait_for_entry(&mut world, standby);
    world.run_for(100 * MS);
    world.router.cables[standby].loss[1] = 100;
    world.run_for(20 * MS);
    world.router.cables[standby].repair();
    world.run_for(135 * MS);
    assert_eq!(world.holder(FIRST), Some(standby), "too slow");
}

#[test]
fn the_survivor_keeps_its_own_vip_even_if_the_router_forgets() {
    let mut world = two_servers();
    world.cut_power(0);
    for _ in 0..20 {
        world.run_for(530 * MS);
        world.router.entries.clear();
    }
    assert_eq!([0, 1].map(|number| world.holder(vip(number))), [Some(1); 2], "the holder gave up");
    // At first, its partner acknowledges heartbeats but grants nothing.
    world.machines[0].saved_lease = Duration::from_secs(2);
    world.set_offer(0, FIRST, Some(FIT));
    world.start(0);
    world.run_for(1900 * MS);
    assert!(world.released.is_empty(), "the holder gave up");
}

#[test]
fn a_lock_with_a_shorter_lease_than_the_nodes_is_enough() {
    let (mut world, holder, standby) = pair(0);
    for node in 0..2 {
        world.set_timing(node, timing(5000, true));
    }
    world.run_for(10 * SECOND);
    world.cut_power(holder);
    world.run_for(20 * SECOND);
    assert_eq!((world.holder(FIRST), world.released.len()), (Some(standby), 0));
}

#[test]
fn a_lasting_split_moves_nothing() {
    for mut world in [pair(0).0, pair(3).0, two_servers()] {
        world.cut_between(0, 1);
        world.run_for(20 * SECOND);
        assert!(world.released.is_empty(), "the holder gave up");
    }
}

#[test]
fn of_two_nodes_that_start_in_a_split_one_gets_the_vip() {
    let (mut world, ..) = pair(0);
    for node in 0..2 {
        world.cut_power(node);
    }
    world.cut_between(0, 1);
    for node in 0..2 {
        world.start(node);
    }
    world.run_for(SECOND);
    assert!(world.holder(FIRST).is_some(), "neither gives way");
}

/// The lock would be of no use to node 0, however many such VIPs it could serve.
#[test]
fn vips_that_need_the_partner_do_not_count_in_a_race_for_the_lock() {
    let (mut world, ..) = pair(0);
    for node in 0..2 {
        world.cut_power(node);
    }
    world.set_offer(0, FIRST, None);
    for number in 1..3 {
        world.set_offer(0, vip(number), Some(Offer { needs_partner: true, ..FIT }));
    }

    world.cut_between(0, 1);
    for node in 0..2 {
        world.start(node);
    }
    world.run_for(SECOND);
    assert_eq!(world.holder(FIRST), Some(1), "the wrong node gives way");
}

#[test]
fn a_group_leaves_a_node_that_has_lost_a_cable_and_its_partner() {
    let mut world = two_servers();
    world.cut_between(0, 1);
    world.set_offer(0, vip(1), Some(Offer { fitness: Fitness::Unable, ..FIT }));
    world.run_for(SECOND);
    assert_eq!([0, 1].map(|number| world.holder(vip(number))), [Some(1); 2], "neither gives way");
}

#[test]
fn a_deaf_holder_is_replaced() {
    let (mut world, holder, standby) = pair(0);
    world.paths[standby][holder] = CUT;
    world.paths[holder][standby].stalls_streams = true;
    world.router.cables[holder].loss[1] = 100;
    world.run_for(1100 * MS);
    assert_eq!(world.holder(FIRST), Some(standby), "too slow");
}

/// The holder's last read is answered just before a slow write arrives.
#[test]
fn a_late_write_does_not_shorten_the_wait() {
    for seed in 0..40 {
        let (mut world, holder, standby) = pair(seed);
        world.cut_between(0, 1);
        world.router.cables[standby].delay[0] = 90 * MS;
        wait_for_entry(&mut world, standby);
        world.router.cables[holder].loss[0] = 100;
        world.router.cables[standby].repair();
        world.run_for(3 * SECOND);
        assert_eq!(world.holder(FIRST), Some(standby));
    }
}

/// Between two reads of the standby, the holder gets the entry and an answer.
#[test]
fn a_write_for_a_test_restarts_the_wait() {
    for seed in 0..10 {
        let (mut world, holder, standby) = pair(seed);
        world.cut_between(0, 1);
        world.router.hides_partner = true;
        for _ in 0..1000 {
            world.run_for(MS);
            if world.router.entries.get(&LOCK) == Some(&holder) {
                world.write_for_test(standby, &router(250));
            }
        }
    }
}

#[test]
fn one_machine_starts_alone_after_a_power_cut() {
    let (mut world, _, standby) = pair(0);
    for node in 0..2 {
        world.cut_power(node);
    }
    world.start(standby);
    world.run_for(SECOND);
    assert_eq!(world.holder(FIRST), Some(standby));
}

#[test]
fn without_a_router_the_holder_keeps_the_vip_and_nobody_takes_it() {
    for is_holder_lost in [false, true] {
        let mut world = calm_pair(1, 1, Tiebreaker::NoRouter);
        let holder = world.holder(FIRST).expect("a calm pair has a holder");
        world.cut_power(if is_holder_lost { holder } else { 1 - holder });
        world.run_for(2 * SECOND);
        assert_eq!(world.holder(FIRST), (!is_holder_lost).then_some(holder));
    }
}

#[test]
fn the_router_has_no_vote_under_another_list_or_if_it_is_switched_off_or_beside_a_copy() {
    let changes: [fn(&mut World, usize); 3] = [
        |world, node| world.set_members(node, members(1, 2, &[&[0, 1]])),
        |world, node| world.set_offer(node, FIRST, Some(Offer { needs_partner: true, ..FIT })),
        |world, node| world.set_own_vote(node, OwnVote::OnlyKeeps),
    ];
    for change in changes {
        let (mut world, holder, standby) = pair(0);
        world.cut_power(holder);
        change(&mut world, standby);
        world.run_for(5 * SECOND);
        assert_eq!(world.holder(FIRST), None, "the router has voted");
    }
}

#[test]
fn a_router_that_answers_whoever_asks_loses_its_vote() {
    let (mut world, ..) = pair(0);
    assert_eq!(world.test_router(&router(250)), Ok(()));
    world.router.is_mirror = true;
    let result = world.test_router(&router(250));
    world.run_for(SECOND);
    world.cut_between(0, 1);
    world.run_for(2 * SECOND);
    assert!(matches!(result, Err(RouterProblem::Misdirects(_))) && world.released.is_empty());
}

#[test]
fn a_silent_router_keeps_its_vote() {
    let (mut world, holder, standby) = pair(0);
    for cable in &mut world.router.cables {
        cable.loss = [100; 2];
    }
    assert!(matches!(world.test_router(&router(250)), Err(RouterProblem::Silent(_))));
    world.run_for(SECOND);
    world.cut_power(holder);
    world.run_for(SECOND);
    world.router.cables[standby].repair();
    world.run_for(2 * SECOND);
    assert_eq!(world.holder(FIRST), Some(standby), "the router has lost its vote");
}

#[test]
fn a_former_partner_stays_out_once_it_has_had_contact() {
    let (mut world, holder, former) = pair(0);
    world.cut_power(former);
    world.set_members(holder, recovered(&[holder]));
    world.run_for(SECOND);
    world.start(former);
    world.run_for(200 * MS);
    world.cut_power(former);
    world.cut_between(0, 1);
    world.start(former);
    world.run_for(20 * SECOND);
    assert_eq!(world.holder(FIRST), Some(holder));
}

#[test]
fn two_of_three_that_return_together_are_no_quorum() {
    let mut world = World::new(0, 3, 3);
    for node in 0..3 {
        world.set_offer(node, FIRST, Some(FIT));
    }
    world.set_members(0, recovered(&[0]));
    world.start(0);
    world.run_for(SECOND);
    for node in 1..3 {
        world.start(node);
    }
    world.run_for(5 * SECOND);
    assert_eq!(world.holder(FIRST), Some(0));
}

/// Two nodes have lost their disks and bootstrapped again. The third still has its old log.
#[test]
fn a_later_list_with_the_same_voters_stops_no_failover() {
    let mut world = World::new(0, 3, 3);
    world.set_members(2, recovered(&[0, 1, 2]));
    for node in 0..3 {
        world.start(node);
    }
    world.run_for(SECOND);

    world.cut_power(2);
    world.set_offer(0, FIRST, Some(FIT));
    world.run_for(2 * SECOND);
    assert_eq!(world.holder(FIRST), Some(0), "nobody takes it");
}

#[test]
fn a_node_is_only_left_behind_until_that_voter_has_its_list() {
    let mut world = World::new(0, 3, 3);
    world.set_members(2, members(0, 0, &[&[2]]));
    world.set_offer(0, FIRST, Some(FIT));
    for node in 0..3 {
        world.start(node);
    }
    world.run_for(2 * SECOND);
    assert_eq!(world.holder(FIRST), None);

    world.set_members(2, members(0, 3, &[&[0, 1, 2]]));
    world.run_for(SECOND);
    assert_eq!(world.holder(FIRST), Some(0), "nobody takes it");
}

#[test]
fn an_ordinary_change_of_the_voters_leaves_nobody_behind() {
    let mut world = World::new(0, 4, 3);
    world.set_members(2, members(1, 4, &[&[0, 1, 2], &[0, 1, 2, 3]]));
    for node in 0..3 {
        world.start(node);
    }
    world.run_for(SECOND);

    // The leader dies before any other node has its new list.
    world.cut_power(2);
    world.set_offer(0, FIRST, Some(FIT));
    world.run_for(2 * SECOND);
    assert_eq!(world.holder(FIRST), Some(0), "nobody takes it");
}

/// Like an access point that answers whenever the router asks for the lock's address.
#[test]
fn stray_writes_do_not_win_the_lock() {
    for seed in 0..40 {
        let (mut world, holder, standby) = pair(seed);
        world.cut_between(0, 1);
        for _ in 0..20 {
            world.run_for((130 + seed * 9) * MS);
            world.write_stray(standby);
        }
        assert_eq!(world.holder(FIRST), Some(holder));
    }
}

/// Returns a calm pair without an epoch.
fn pair_without_epoch(seed: u64) -> World {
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
        let (mut world, mut random) = (pair_without_epoch(seed), Random::new(seed));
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
    assert!(acquired > 100, "the VIP has only moved {acquired} times");
}

#[test]
fn a_lease_from_outside_only_helps_a_pair() {
    for (nodes, is_held) in [(2, true), (3, false)] {
        let mut world = pair_without_epoch(0);
        let holder = world.holder(FIRST).expect("a calm pair has a holder");
        world.set_members(1 - holder, members(1, nodes, &[&[0, 1]]));
        world.cut_power(holder);
        world.give_lease(1 - holder, Duration::from_secs(9));
        world.run_for(2 * SECOND);
        assert_eq!(world.holder(FIRST).is_some(), is_held, "the lease with {nodes} nodes");
    }
}
