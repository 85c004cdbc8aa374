//! How long things take, and how much is sent. A message needs 0.25 ms, and a removal up to 2 ms.

use crate::scene;
use kube_vip_holds::{
    Candidate, CandidateInput, CandidateOutput, Fitness, Instant, Members, Offer, Reason, RunId,
    SessionId, VoterMessage,
};
use kube_vip_holds_simulator::trials::{FAILOVERS, MOVES};
use kube_vip_holds_simulator::{FIRST, FIT, MS, SECOND, World, members, name, timing, vip};
use std::time::Duration;

#[test]
fn a_failover_needs_one_lease() {
    for (trial, seed) in FAILOVERS.iter().flat_map(|trial| (0..10).map(move |seed| (trial, seed))) {
        let outcome = trial.run(seed);
        assert!(outcome.took <= 251 * MS, "too slow: {}", trial.name);
        assert_eq!(outcome.moves, 1, "needless move: {}", trial.name);
    }
}

#[test]
fn a_planned_move_has_a_gap_of_two_messages() {
    for (trial, seed) in MOVES.iter().flat_map(|trial| (0..10).map(move |seed| (trial, seed))) {
        let outcome = trial.run(seed);
        // If only the holder's bid has changed, the successor has to show that it is alive.
        let waits = matches!(trial.reason, Reason::Cordoned | Reason::Fitter);
        let limit = if waits { 253 * MS } else { 3 * MS };
        assert!(outcome.gap <= MS / 2 && outcome.took <= limit, "too slow: {}", trial.name);
        assert_eq!(outcome.moves, 1, "needless move: {}", trial.name);
    }
}

#[test]
fn a_group_follows_its_first_vip_at_once() {
    let (mut world, second) = (scene((3, 3)), vip(1));
    for node in 0..3 {
        world.set_offer(node, second, Some(Offer { anchor: Some(FIRST), ..FIT }));
    }
    for handover in 1..4 {
        let node = handover as usize % 3;
        world.run_for(SECOND);
        world.set_offer(node, FIRST, Some(Offer { handover, ..FIT }));
        world.run_for(10 * MS);
        assert_eq!([FIRST, second].map(|vip| world.holder(vip)), [Some(node); 2], "apart");
    }
}

#[test]
fn a_new_cluster_waits_for_nothing() {
    let mut world = World::new(1, 4, 3);
    for node in 0..4 {
        world.set_offer(node, FIRST, Some(FIT));
        world.start(node);
    }
    world.run_for(5 * MS);
    assert!(world.holder(FIRST).is_some(), "too slow");
}

#[test]
fn three_idle_nodes_send_12_datagrams_for_each_heartbeat() {
    let mut world = scene((3, 3));
    world.run_for(60 * SECOND);
    let tally = world.tally;
    assert!(tally.datagrams <= 12 * 20 * 60, "too much: {tally:?}");
    assert_eq!((tally.messages, tally.writes), (0, 0));
}

#[test]
fn a_node_that_hears_no_quorum_repeats_no_faster_than_eight_times() {
    let mut world = scene((3, 3));
    for from_voter in &mut world.paths[1..3] {
        from_voter[0].drops_datagrams = true;
    }
    world.run_for(2 * SECOND);
    world.tally = Default::default();
    world.run_for(10 * SECOND);
    // At most 8 × 20 heartbeats a second go to two voters, which answer. The others need 160.
    assert!(world.tally.datagrams <= (160 * 4 + 160) * 10, "too much: {:?}", world.tally);
}

#[test]
fn moves_never_wait_for_a_disk() {
    let mut world = scene((3, 3));
    world.set_fitness(2, Fitness::Unable);
    for machine in &mut world.machines {
        machine.is_disk_full = true;
    }
    for handover in 1..=20 {
        world.set_offer(handover as usize % 2, FIRST, Some(Offer { handover, ..FIT }));
        world.run_for(105 * MS);
        assert_eq!(world.holder(FIRST), Some(handover as usize % 2), "too slow");
    }
}

#[test]
fn the_voters_are_asked_for_a_new_lease_at_once() {
    let mut candidate = Candidate::new(name(0), RunId([0, 0]), timing(250, true));
    let start = Instant::default() + Duration::from_secs(10);
    let welcome = VoterMessage::Welcome {
        members: Members::default(),
        session: SessionId(1),
        grants: Vec::new(),
        has_expired: false,
    };
    candidate.handle(CandidateInput::Members(members(0, 2, &[&[1]])), start);
    candidate.handle(CandidateInput::Connected(name(1)), start);
    candidate.handle(CandidateInput::Message(name(1), welcome), start);

    // Returns the lease that a heartbeat asks for, if the input causes one.
    let mut handle = |input, ms| {
        while candidate.poll_output().is_some() {}
        candidate.handle(input, start + Duration::from_millis(ms));
        std::iter::from_fn(|| candidate.poll_output()).find_map(|output| match output {
            CandidateOutput::Heartbeat { heartbeat, .. } => Some(heartbeat.lease),
            _ => None,
        })
    };
    assert_eq!(handle(CandidateInput::Timeout, 100), Some(Duration::from_millis(250)));
    assert_eq!(handle(CandidateInput::Timeout, 102), None, "no heartbeat is due yet");

    let longer = timing(5000, true);
    assert_eq!(handle(CandidateInput::Timing(longer), 102), Some(longer.lease), "too slow");
}
