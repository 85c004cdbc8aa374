//! The rules for holders elected by a Lease, in a simulated cluster: thousands of hours with lost
//! replies, stalls, slow writes, freezes and wrong clocks.

mod events; // what a node is told about its VIPs
mod node; // a machine: its clock, the rules and its keeper
mod store; // the API server and its database
mod world; // all faults, and the check for split brain

use world::{Outcome, Scene, run};

/// Number of hours to simulate. To simulate more: `LEASE_HOURS=1000 cargo test --profile simulate
/// -p kube-vip-kubernetes --test kubernetes lease::`
fn hours() -> u64 {
    std::env::var("LEASE_HOURS")
        .ok()
        .and_then(|text| text.parse().ok())
        .unwrap_or(searches::size(4, 24))
}

#[test]
fn no_fault_causes_split_brain() {
    let mut held = 0.0;
    for seed in 0..hours() {
        let Outcome { split_brain, held: share, .. } = run(seed, Scene::Bad);
        assert_eq!(split_brain, None, "seed {seed}");
        assert_eq!(run(seed, Scene::Worst).split_brain, None, "seed {seed}, the worst");
        held += share / hours() as f64;
    }
    println!(
        "{} h without split brain; there was a holder for {:.1} % of the time",
        hours(),
        held * 100.0
    );
    assert!(held > 0.5, "there is a holder for too little of the time: {held}");
}

#[test]
fn without_faults_there_is_always_one_holder() {
    for seed in 0..5 {
        let outcome = run(seed, Scene::Good);
        assert_eq!((&outcome.split_brain, outcome.gains), (&None, 1), "seed {seed}");
        assert!(outcome.held > 0.998, "{outcome:?}");
        assert!(outcome.writes < 4000, "a write each second: {outcome:?}");
    }
}

#[test]
fn a_dead_node_is_replaced_after_a_lease_and_a_stopped_one_at_once() {
    for seed in 0..20 {
        let died = run(seed, Scene::Dies).gap;
        assert!((0..3_500).contains(&died), "seed {seed}: {died} ms");
        let stopped = run(seed, Scene::Stops).gap;
        assert!(stopped < 700, "seed {seed}: {stopped} ms");
        let given = run(seed, Scene::Gives);
        assert!(given.gap < 700 && given.gains == 2, "seed {seed}: {given:?}");
    }
}

#[test]
fn a_slow_database_moves_nothing() {
    for seed in 0..20 {
        let slow = run(seed, Scene::SlowWrites);
        assert!(slow.gap < 3_500 && slow.held > 0.95, "seed {seed}: {slow:?}");
        let stall = run(seed, Scene::Stall);
        assert!(stall.gap < 18_500 && stall.moves == 0, "seed {seed}: {stall:?}");
    }
}

/// To see one hour in detail: `LEASE_SEED=7 LEASE_TRACE=1 cargo test -p kube-vip-kubernetes --test
/// kubernetes one_hour -- --nocapture`
#[test]
fn one_hour() {
    let seed = std::env::var("LEASE_SEED").ok().and_then(|text| text.parse().ok()).unwrap_or(1);
    let scene = match std::env::var("LEASE_SCENE").as_deref() {
        Ok("worst") => Scene::Worst,
        Ok("stops") => Scene::Stops,
        Ok("gives") => Scene::Gives,
        _ => Scene::Bad,
    };
    assert_eq!(run(seed, scene).split_brain, None);
}
