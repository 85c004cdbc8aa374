//! Ways to split brain that random faults rarely take. The world itself looks for split brain.

use crate::scene;
use kube_vip_holds::{Fitness, Offer, OwnVote};
use kube_vip_holds_simulator::{
    CUT, FIRST, FIT, MS, Random, SECOND, Time, World, members, timing, vip,
};

#[test]
fn a_return_arrives_in_the_next_session() {
    let mut world = scene((3, 1));
    world.set_fitness(2, Fitness::Poor);
    world.run_for(MS);
    world.set_fitness(0, Fitness::Unable);
    world.run_for(2 * SECOND);
    world.paths[1][0] = CUT;
    world.set_fitness(1, Fitness::Unable);
    world.run_for(10 * MS);
    world.set_fitness(1, Fitness::Fit);
    world.run_for(300 * MS);
    world.paths[1][0].drops_datagrams = false;
    world.run_for(400 * MS);
    assert_eq!(world.holder(FIRST), Some(1));

    world.paths[1][0].stalls_streams = false;
    world.run_for(SECOND);
}

#[test]
fn a_return_arrives_over_an_old_connection() {
    let mut world = scene((3, 1));
    world.set_fitness(0, Fitness::Unable);
    world.set_fitness(2, Fitness::Poor);
    for _ in 0..50 {
        world.run_for(2 * SECOND);
        assert_eq!(world.holder(FIRST), Some(1));
        world.paths[1][0].extra_delay = 400 * MS;
        world.set_fitness(1, Fitness::Unable);
        world.run_for(5 * MS);
        world.paths[1][0].extra_delay = 0;
        world.break_between(1, 0, 800 * MS);
        world.set_fitness(1, Fitness::Fit);
    }
}

#[test]
fn a_new_vip_has_an_older_quorum_and_its_holder_freezes() {
    let second = vip(1);
    for wait in 5..14 {
        let mut world = scene((5, 3));
        world.set_offer(3, second, Some(FIT));
        world.run_for(2 * SECOND);
        // Node 4 needs voter 2, which doesn't get the bid of node 0.
        world.set_offer(4, second, Some(Offer { fitness: Fitness::Poor, ..FIT }));
        world.paths[0][2].stalls_streams = true;
        world.set_offer(0, second, Some(FIT));
        world.paths[0][1].drops_datagrams = true;
        world.run_for(wait * 10 * MS);
        world.set_offer(3, second, None);
        world.run_for(5 * MS);
        world.freeze(0, 500 * MS);
        world.run_for(600 * MS);
    }
}

#[test]
fn one_of_two_vips_loses_a_voter_unnoticed() {
    let (mut world, second) = (scene((4, 3)), vip(1));
    world.set_offer(3, second, Some(Offer { fitness: Fitness::Poor, ..FIT }));
    world.run_for(2 * SECOND);
    world.paths[0][2].stalls_streams = true;
    world.set_offer(0, second, Some(FIT));
    world.run_for(20 * MS);
    assert_eq!(world.holder(second), Some(0));
    world.cut_between(0, 1);
    world.run_for(500 * MS);
    assert_eq!((world.holder(FIRST), world.holder(second)), (Some(0), Some(3)));
}

#[test]
fn a_former_voter_restarts_and_has_no_list_yet() {
    let mut world = scene((3, 1));
    world.set_fitness(0, Fitness::Unable);
    world.set_offer(1, FIRST, Some(Offer { handover: 1, ..FIT }));
    // Node 2 learns nothing of this.
    for (version, voters) in [(1, &[0, 1][..]), (2, &[1])] {
        for node in 0..2 {
            world.set_members(node, members(version, 3, &[voters]));
        }
        world.run_for(2 * SECOND);
    }
    world.machines[0].list_delay = 5 * SECOND;
    world.kill_daemon(0);
    world.start(0);
    world.run_for(4 * SECOND);
    assert_eq!(world.holder(FIRST), Some(1));
}

#[test]
fn a_holder_does_not_learn_that_its_voter_was_replaced() {
    let mut world = scene((3, 1));
    world.set_fitness(0, Fitness::Unable);
    world.set_offer(2, FIRST, Some(Offer { handover: 1, ..FIT }));
    world.run_for(SECOND);
    assert_eq!(world.holder(FIRST), Some(2));

    for (version, voters) in [(1, &[0, 1][..]), (2, &[1])] {
        for node in 0..2 {
            world.set_members(node, members(version, 3, &[voters]));
        }
        world.run_for(2 * SECOND);
    }
    assert_eq!(world.holder(FIRST), Some(1));
}

/// Node 0 has the only vote, and node 1 holds the VIP.
fn holder_without_a_vote() -> World {
    let mut world = scene((2, 1));
    world.set_offer(0, FIRST, Some(FIT)); // or it returns when the handover is spent
    world.set_offer(1, FIRST, Some(Offer { handover: 1, ..FIT }));
    world.run_for(2 * SECOND);
    assert_eq!(world.holder(FIRST), Some(1));
    world
}

/// The holder runs for 3 s and reboots. What is sent on a path in its `last` moments has a `delay`.
fn reboot_holder((from, to): (usize, usize), last: Time, delay: Time) -> World {
    let mut world = holder_without_a_vote();
    world.cut_power(1);
    world.start(1);
    world.run_for(3 * SECOND - last);
    world.paths[from][to].extra_delay = delay;
    world.run_for(last);
    world.heal_network();
    world.cut_power(1);
    world.start(1);
    world
}

/// A voter that accepted them would count its lease from their arrival. The holder would count from
/// the time in them, which its new clock only reaches while the acknowledgements are on their way.
#[test]
fn heartbeats_from_before_a_reboot_arrive_just_before_their_time() {
    for early in [70, 80, 100, 120].map(|ms| ms * MS) {
        // An acknowledgement only counts once the holder has sent a heartbeat that is as new.
        for late in [10, 25, 40, 55].map(|ms| ms * MS) {
            let mut world = reboot_holder((1, 0), 100 * MS, 3 * SECOND - early);
            world.run_for(2900 * MS - early);
            assert_eq!(world.holder(FIRST), Some(1));
            world.paths[0][1].extra_delay = early + late;
            world.run_for(100 * MS);
            world.paths[1][0] = CUT;
            world.run_for(SECOND);
        }
    }
}

#[test]
fn acknowledgements_from_before_a_reboot_arrive_just_after_their_time() {
    let mut world = reboot_holder((0, 1), 150 * MS, 3010 * MS);
    world.run_for(2850 * MS);
    assert_eq!(world.holder(FIRST), Some(1));
    world.isolate(1);
    world.run_for(SECOND);
}

#[test]
fn the_only_voter_restarts_after_it_could_not_save_a_long_lease() {
    let mut world = holder_without_a_vote();
    world.machines[0].is_disk_full = true;
    world.set_timing(1, timing(5000, true));
    world.run_for(3 * SECOND);
    world.machines[0].saving = None;
    world.isolate(1);
    world.cut_power(0);
    world.start(0);
    world.run_for(7 * SECOND);
    assert_eq!(world.holder(FIRST), Some(0));
}

#[test]
fn the_only_voter_restarts_while_the_holder_is_cut_off() {
    let mut world = holder_without_a_vote();
    world.isolate(1);
    world.cut_power(0);
    world.start(0);
    world.run_for(3 * SECOND);
    assert_eq!(world.holder(FIRST), Some(0));
}

#[test]
fn the_only_voter_restarts_after_the_holder_has_left_the_list() {
    let mut world = holder_without_a_vote();
    world.set_members(0, members(1, 1, &[&[0]]));
    world.isolate(1);
    world.cut_power(0);
    world.start(0);
    world.run_for(3 * SECOND);
    assert_eq!(world.holder(FIRST), Some(0));
}

#[test]
fn the_only_voter_restarts_and_its_welcome_is_slow() {
    let mut world = holder_without_a_vote();
    world.set_timing(1, timing(5000, true));
    world.run_for(3 * SECOND);
    world.kill_daemon(0);
    world.paths[0][1].extra_delay = 10 * SECOND;
    world.start(0);
    world.run_for(3 * SECOND);
}

#[test]
fn the_only_voter_loses_its_disk_while_the_holder_has_a_long_lease() {
    let mut world = holder_without_a_vote();
    world.set_timing(1, timing(5000, true));
    world.run_for(3 * SECOND);
    world.isolate(1);
    world.lose_disk(0);
    world.start(0);
    world.run_for(7 * SECOND);
    assert_eq!(world.holder(FIRST), Some(0));
}

#[test]
fn the_only_voter_restarts_twice_while_the_holder_has_a_long_lease() {
    let mut world = holder_without_a_vote();
    world.set_timing(1, timing(5000, true));
    world.run_for(3 * SECOND);
    world.isolate(1);
    for pause in [200 * MS, 7 * SECOND] {
        world.cut_power(0);
        world.start(0);
        world.run_for(pause);
    }
    assert_eq!(world.holder(FIRST), Some(0));
}

#[test]
fn a_long_lease_is_wanted_again_while_a_short_one_is_written() {
    // The write reaches the disk in some of these.
    for seed in 0..8 {
        let mut world = holder_without_a_vote();
        world.random = Random::new(seed);
        world.set_timing(1, timing(5000, true));
        world.run_for(3 * SECOND);
        world.machines[0].is_disk_full = true;
        for lease_ms in [250, 5000] {
            world.set_timing(1, timing(lease_ms, true));
            world.run_for(6 * SECOND);
        }
        world.isolate(1);
        world.cut_power(0);
        world.start(0);
        world.run_for(7 * SECOND);
        assert_eq!(world.holder(FIRST), Some(0));
    }
}

#[test]
fn the_fence_fails_just_before_a_second_vip_is_granted() {
    let (mut world, second) = (holder_without_a_vote(), vip(1));
    world.set_timing(0, timing(250, false));
    world.run_for(SECOND + 10 * MS);
    for node in 0..2 {
        world.set_offer(node, second, Some(Offer { preference: node as u8, ..FIT }));
    }
    world.run_for(MS / 10);
    world.set_timing(1, timing(250, false));
    world.run_for(SECOND);
    assert!(world.holder(second).is_some());
}

#[test]
fn two_nodes_doubt_their_own_votes_and_get_those_of_each_other() {
    let mut world = World::new(1, 2, 2);
    for node in 0..2 {
        world.paths[node][node] = CUT;
        world.set_own_vote(node, OwnVote::Void);
        world.set_offer(node, FIRST, Some(FIT));
        world.start(node);
    }
    world.run_for(3 * SECOND);
}

/// Machine 3 is a copy of node 0, and off. Only these two offer the VIP.
fn with_a_copy() -> World {
    let mut world = World::new(1, 4, 3);
    world.machines[3].node = 0;
    for machine in 0..4 {
        world.machines[machine].members = members(0, 3, &[&[0, 1, 2]]);
        world.set_offer(machine, FIRST, (machine % 3 == 0).then_some(FIT));
    }
    for node in 0..3 {
        world.start(node);
    }
    world.run_for(3 * SECOND);
    assert_eq!(world.holder(FIRST), Some(0));
    world
}

#[test]
fn a_machine_and_its_copy_each_reach_one_other_voter() {
    let mut world = with_a_copy();
    world.cut_between(0, 2);
    world.cut_between(3, 1);
    for machine in [0, 3] {
        world.set_own_vote(machine, OwnVote::OnlyKeeps);
    }
    world.start(3);
    world.run_for(10 * SECOND);
    assert_eq!((world.holder(FIRST), world.released.len()), (Some(0), 0));
}

#[test]
fn a_holder_whose_own_vote_is_void_needs_the_other_voters() {
    let mut world = with_a_copy();
    world.set_own_vote(0, OwnVote::Void);
    world.run_for(SECOND);
    assert_eq!(world.holder(FIRST), Some(0));
    world.cut_between(0, 2);
    world.run_for(250 * MS);
    assert_eq!(world.holder(FIRST), None, "the void vote has counted");
}

#[test]
fn a_holder_whose_clock_has_stopped_gives_up_at_the_first_answer() {
    for pause in [400 * MS, 5 * SECOND] {
        let mut world = scene((3, 3));
        let holder = world.holder(FIRST).expect("a holder");
        // Otherwise two nodes answer for a moment, which nothing can prevent.
        for step in 1..3 {
            world.set_fitness((holder + step) % 3, Fitness::Unable);
        }
        world.pause_with_clock(holder, pause);
        world.released.clear();
        world.run_for(20 * MS);
        assert!(
            world.released.iter().any(|released| released.node == holder),
            "it still trusts its clock"
        );
    }
}

/// It connects again, and says that it has the VIP. Then its heartbeats overtake the correction.
#[test]
fn a_holder_whose_clock_has_stopped_does_not_displace_its_successor() {
    let mut world = scene((3, 3));
    let holder = world.holder(FIRST).expect("a holder");
    let others = [1, 2].map(|step| (holder + step) % 3);
    for other in others {
        world.break_between(holder, other, MS);
    }
    world.pause_with_clock(holder, 5 * SECOND);

    world.released.clear();
    while world.released.is_empty() {
        world.run_for(1);
    }
    for other in others {
        world.paths[holder][other].stalls_streams = true;
    }
    world.run_for(200 * MS);
    world.heal_network();
    world.run_for(SECOND);
    assert!(world.released.iter().all(|released| released.node == holder), "needless move");
}
