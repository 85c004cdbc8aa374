//! Pauses, link flaps and power cuts with the default lease, at every moment between two heartbeats.

use kube_vip_holds::{CandidateInput, Fitness, Offer, Reason, Tiebreaker};
use kube_vip_holds_simulator::pair::router;
use kube_vip_holds_simulator::{CUT, FIRST, FIT, MS, SECOND, Time, World, name, timing, vip};

const LEASE_MS: u64 = 3000;
const HEARTBEAT: Time = LEASE_MS * MS / 5;

/// Returns calm clusters, each at another time after a heartbeat. Node 0 holds the VIP, although it isn't
/// preferred. Two nodes have a router.
fn clusters(nodes: usize) -> impl Iterator<Item = World> {
    (0..12).map(move |step| {
        let mut world = World::new(step, nodes, nodes);
        if nodes == 2 {
            world.propose(0, Tiebreaker::Router(router(2000)));
        }
        for node in 0..nodes {
            world.set_timing(node, timing(LEASE_MS, true));
            world.set_offer(node, FIRST, Some(Offer { handover: (node == 0).into(), ..FIT }));
            world.start(node);
        }

        world.run_for(25 * SECOND + HEARTBEAT * step / 12);
        assert_eq!(world.holder(FIRST), Some(0));
        world.acquired.clear();
        world.released.clear();
        world
    })
}

/// The link of node 0 is down for a time. Its connections survive, as with TCP.
fn flap(world: &mut World, time: Time) {
    for other in 1..world.machines.len() {
        world.paths[0][other].drops_datagrams = true;
        world.paths[other][0].drops_datagrams = true;
    }
    world.router.cables[0].loss = [100; 2];
    world.run_for(time);

    world.heal_network();
    world.router.cables[0].repair();
    world.report_link(0);
}

#[test]
fn a_holder_that_is_back_within_its_lease_resumes() {
    let pause = |world: &mut World, time| {
        world.freeze(0, time);
        world.run_for(time);
    };
    for trouble in [flap, pause] {
        let mut resumed = 0;
        for mut world in clusters(2).chain(clusters(3)) {
            trouble(&mut world, 2300 * MS);
            world.run_for(20 * MS);
            assert_eq!(world.holder(FIRST), Some(0), "it doesn't resume");

            world.run_for(10 * SECOND);
            for acquired in &world.acquired {
                assert_eq!(acquired.node, 0, "it doesn't resume");
                let previous = acquired.previous.as_ref().expect("its own departure");
                assert_eq!((&previous.node, previous.reason), (&name(0), Reason::NoQuorum));
                resumed += 1;
            }
        }
        assert!(resumed > 12, "the deadline has only passed {resumed} times");
    }
}

/// The holder extends its deadline at the last moment, but too late for its keeper.
#[test]
fn a_holder_whose_keeper_misses_the_new_deadline_gets_the_vip_back() {
    for (mut world, step) in clusters(2).zip(0..).chain(clusters(3).zip(0..)) {
        world.freeze(0, 1750 * MS);
        world.run_for(1750 * MS + step * MS / 4);
        world.deliver(0, CandidateInput::DeadlineMissed);
        world.run_for(1);
        world.expire(0);

        world.run_for(50 * MS);
        assert_eq!(world.holder(FIRST), Some(0), "needless move");
    }
}

#[test]
fn a_power_cut_costs_at_most_a_lease_with_two_nodes_as_with_three() {
    for mut world in clusters(2).chain(clusters(3)) {
        world.cut_power(0);
        world.run_for((LEASE_MS + 10) * MS);
        assert!(world.holder(FIRST).is_some(), "too slow");
    }
}

#[test]
fn the_holders_port_returns_last_after_a_reboot_of_the_switch() {
    for mut world in clusters(3) {
        for node in 0..3 {
            world.isolate(node);
        }
        world.run_for(30 * SECOND);

        world.heal_network();
        world.isolate(0);
        world.run_for(2 * SECOND);
        world.heal_network();
        world.run_for(5 * SECOND);
        assert_eq!(world.holder(FIRST), Some(0), "needless move");
    }
}

/// Its heartbeats keep its sessions alive, so it has to resign by itself.
#[test]
fn a_deaf_holder_does_not_hope_for_ever() {
    for mut world in clusters(3) {
        for from_other in &mut world.paths[1..3] {
            from_other[0].drops_datagrams = true;
        }
        world.run_for(3200 * MS);
        assert!(world.holder(FIRST).is_some_and(|holder| holder != 0), "too slow");
    }
}

#[test]
fn a_holder_that_stops_after_its_deadline_hands_over_at_once() {
    for mut world in clusters(3) {
        for from_other in &mut world.paths[1..3] {
            from_other[0].drops_datagrams = true;
        }
        while world.holder(FIRST).is_some() {
            world.run_for(MS);
        }

        world.set_fitness(0, Fitness::Stopping);
        world.run_for(20 * MS);
        assert!(world.holder(FIRST).is_some(), "too slow");
    }
}

/// One voter tells the holder that its session has ended. Then the other one's last acknowledgement
/// arrives, which has waited during the pause.
#[test]
fn a_holder_whose_clock_has_stopped_does_not_resume() {
    for mut world in clusters(3) {
        for other in 1..3 {
            world.set_fitness(other, Fitness::Unable);
        }
        world.run_for(MS);
        world.paths[0][2] = CUT;
        world.paths[2][0] = CUT;
        let late_ack = world.last_ack(0, 2);

        world.pause_with_clock(0, 5 * SECOND);
        while world.released.is_empty() {
            world.run_for(MS / 10);
        }
        world.isolate(0);
        world.run_for(5 * MS);
        world.deliver(0, late_ack);
        world.run_for(SECOND);
        assert!(world.acquired.is_empty(), "it resumes with an expired grant");
    }
}

#[test]
fn the_last_node_of_a_pair_only_waits_for_the_lock_after_a_flap() {
    for (mut world, step) in clusters(2).zip(0..) {
        world.cut_power(1);
        world.run_for(5 * SECOND);

        flap(&mut world, 3 * SECOND + step * 700 * MS);
        world.router.entries.clear();
        world.run_for(2500 * MS);
        assert_eq!(world.holder(FIRST), Some(0), "too slow");
    }
}

#[test]
fn a_split_needs_fewer_than_five_pings_a_second() {
    let one_holder = |_: &mut World| {};
    let two_holders = |world: &mut World| {
        world.set_offer(0, vip(1), Some(FIT));
        world.set_offer(1, vip(1), Some(Offer { handover: 1, ..FIT }));
    };
    let no_replies = |world: &mut World| {
        for cable in &mut world.router.cables {
            cable.loss[1] = 100;
        }
    };
    let scenes = [(one_holder as fn(&mut World), 3.2), (two_holders, 4.6), (no_replies, 4.6)];

    for (prepare, most_per_second) in scenes {
        for mut world in clusters(2).step_by(3) {
            prepare(&mut world);
            world.run_for(2 * SECOND);
            world.router.pings = 0;
            world.cut_between(0, 1);
            world.run_for(60 * SECOND);

            let per_second = world.router.pings as f64 / 60.0;
            assert!(per_second <= most_per_second, "too many pings: {per_second} a second");
            let has_replies = world.router.cables[0].loss[1] == 0;
            assert_eq!(world.released.is_empty(), has_replies);
        }
    }
}
