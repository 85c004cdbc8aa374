//! Short simulations of whole nodes. `scripts/simulate` runs longer ones, and `scripts/mutation-test`
//! checks that these fail without the rules in `rules.toml`.

#[path = "mod.rs"]
mod sim;

use sim::clock::{MS, SEC, Time};
use sim::faults::{CABLE_CUT, REBOOTS, RESTARTS, SERVICE_FAILS};
use sim::phases::{COLD_START, EVENTS};
use sim::run::{self, Totals};
use sim::setup::{Plan, Setup};
use std::collections::BTreeSet;
use std::io::{BufRead, BufReader};
use std::os::unix::process::ExitStatusExt;
use std::process::Stdio;

/// Simulates the worlds with these numbers. If one fails, repeats its end with the product's log,
/// and panics.
fn simulate(count: u64, make: impl Fn(u64) -> Setup) -> Totals {
    let mut sum = Totals::default();
    for setup in (0..count).map(make) {
        let outcome = run::run_world(setup.clone(), None);
        if let Some(failure) = &outcome.failure {
            run::run_world(setup.clone(), Some(failure.at.saturating_sub(SEC)));
            panic!("{}\n{setup:?}\n{}", failure.violation, failure.nodes.join("\n"));
        }
        sum.add(setup, outcome);
    }
    sum
}

/// Lets each of the events happen in the world.
fn go_through(events: &'static [&'static str], setup: Setup) {
    let length = (events.len() as Time + 1) * 40 * SEC;
    let sum = simulate(1, |_| Setup { plan: Plan::Events(events), length, ..setup.clone() });
    let names = BTreeSet::from_iter(events);
    let total: u64 =
        names.into_iter().map(|name| sum.counts.get(name).expect("it has happened")).sum();
    assert!(total > events.len() as u64, "the last one wasn't checked: {:?}", sum.counts);
}

/// Simulates worlds with only these faults. A brief search only has the first one.
fn suffer(faults: &'static [&'static str], worlds: u64, change: impl Fn(Setup) -> Setup) {
    let worlds = searches::size(1, worlds);
    let sum = simulate(worlds, |n| change(Setup::plain(n, Plan::Faults(faults))));
    assert!(faults.iter().all(|name| sum.counts.contains_key(name)), "{:?}", sum.counts);
}

fn plain(seed: u64) -> Setup {
    Setup::plain(seed, Plan::Usual)
}

#[test]
fn the_same_seed_gives_the_same_events() {
    for nodes in searches::size(vec![3], vec![3, 5]) {
        let setup = Setup { length: 30 * SEC, ..Setup::new(7, nodes) };
        let (one, two) = (run::run_world(setup.clone(), None), run::run_world(setup, None));
        assert_eq!((one.hash, one.events), (two.hash, two.events), "{nodes} nodes");
        assert!(one.failure.is_none() && one.events > 1000, "{} events", one.events);
    }
}

/// `scripts/simulate … | head`: this test runs itself again, as a world that prints every event.
#[test]
fn closed_output_ends_it_quietly() {
    const NAME: &str = "closed_output_ends_it_quietly";
    if std::env::var_os(NAME).is_some() {
        run::exit_when_output_closes();
        run::run_world(Setup { length: 90 * SEC, ..Setup::new(7, 3) }, Some(0));
        return;
    }
    let mut again = lab::process::this_program();
    again
        .args(["--exact", NAME, "--nocapture"])
        .env(NAME, "1")
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    let mut world = again.spawn().expect("this program can be started");
    let disks = run::disks_of(world.id());
    let head = BufReader::new(world.stdout.take().expect("a pipe"));
    assert_eq!(head.lines().take(9).map_while(Result::ok).count(), 9);
    let end = world.wait_with_output().expect("it ends");
    assert_eq!(
        (end.status.signal(), String::from_utf8_lossy(&end.stderr).as_ref()),
        (Some(libc::SIGPIPE), "")
    );
    std::fs::remove_dir_all(disks).expect("as after any signal, they are still there");
}

#[test]
fn no_rule_is_broken_in_some_minutes_of_faults() {
    simulate(searches::size(2, 5), |n| Setup {
        length: 60 * SEC,
        ..Setup::new(1000 + n, [2, 3, 3, 3, 5][n as usize])
    });
}

/// The number of heartbeats doesn't depend on that of the addresses.
#[test]
fn an_idle_cluster_sends_few_packets() {
    const SPAN: Time = 10 * SEC;
    for addresses in [1, 200] {
        let sent = |length| {
            let setup = Setup { length, skew: 0, vips: vec![None], ..Setup::plain(7, Plan::Peace) };
            simulate(1, |_| setup.clone().with_addresses(addresses)).counts["packets"]
        };
        let packets = sent(20 * SEC + SPAN) - sent(20 * SEC);
        // Each node asks both peers, which acknowledge. Raft and reports need a few more.
        let heartbeats = 3 * 2 * 2 * SPAN / (50 * MS);
        let expected = heartbeats..=heartbeats + 12 * SPAN / SEC;
        assert!(expected.contains(&packets), "{addresses} addresses: {packets}");
    }
}

#[test]
fn an_event_only_affects_the_addresses_that_it_concerns() {
    go_through(&EVENTS, plain(1));
}

/// The wait for the old holder is no reason to ask the network for strangers, which takes a second.
#[test]
fn a_failover_after_a_long_lease_begins_at_once() {
    go_through(&["machine dead"], Setup { fenced: vec![false; 3], ..plain(1) });
}

#[test]
fn hundreds_of_addresses_move_and_do_not_delay_the_configured_ones() {
    go_through(&["machine dead", "cordoned"], plain(1).with_addresses(searches::size(200, 300)));
    simulate(1, |_| {
        Setup { plan: Plan::Faults(&["power cut", "both stopped", "loss"]), ..plain(2) }
            .with_addresses(searches::size(20, 200))
    });
}

#[test]
fn addresses_move_although_all_disks_are_full() {
    let setup = Setup { full_disks: 3, grouped: true, ..plain(1) };
    go_through(&["machine dead", SERVICE_FAILS, "stopped", COLD_START], setup);
}

/// The address prefers that node, so it is there.
#[test]
fn decisions_reach_a_node_whose_disk_is_full() {
    let setup = Setup { full_disks: 1, vips: vec![Some(0)], ..plain(1) };
    go_through(&["cordoned", "handover"], setup);
}

#[test]
fn with_one_of_three_machines_off_some_loss_moves_nothing() {
    let sum = simulate(1, |n| Setup { length: 300 * SEC, ..Setup::plain(n, Plan::Loss(5)) });
    assert!(sum.counts["packets lost"] > 500, "{:?}", sum.counts);
}

/// As if somebody had configured the router's address.
#[test]
fn a_new_cluster_leaves_an_address_in_use_alone() {
    let usual = |n| Setup::new(n, 2 + n as usize % 2);
    simulate(searches::size(4, 20), |n| Setup {
        in_use: true,
        plan: Plan::Peace,
        length: 12 * SEC,
        ..usual(n)
    });
}

#[test]
fn a_group_stays_together() {
    let setup = Setup { grouped: true, ..plain(1) };
    go_through(&[CABLE_CUT], setup.clone());

    // Each failure hits a random VIP. The group follows its first VIP anyway, so the second one
    // has to get a turn.
    go_through(&[SERVICE_FAILS; 6], setup);
}

#[test]
fn what_hooks_switch_on_stays_on_only_at_the_holder() {
    let faults = &["handover", "node cut off", "power cut"];
    suffer(faults, 2, |setup| Setup { hooks: true, ..setup });
}

#[test]
fn the_next_holder_waits_until_the_address_is_gone() {
    suffer(&["handover", "address changes stall"], 2, |setup| setup);
}

/// With a long lease, a restart can fit into it.
#[test]
fn a_restarted_voter_waits_for_its_old_grants() {
    let slow = |setup| Setup { lease_ms: 3000, length: 300 * SEC, ..setup };
    suffer(&[RESTARTS, REBOOTS], 3, slow);
}

#[test]
fn the_fence_ends_the_holds_of_a_frozen_node() {
    suffer(&["both stopped", "keeper stopped"], 2, |setup| setup);
}

#[test]
fn without_a_fence_the_keeper_or_the_lifetime_ends_the_holds() {
    let unfenced = |setup| Setup { fenced: vec![false; 3], ..setup };
    suffer(&["daemon stopped", "daemon killed"], 1, unfenced);
    go_through(&["both frozen"; 4], unfenced(plain(1)));
}

#[test]
fn a_fence_may_come_and_go() {
    suffer(&["fence lost", "both stopped"], 3, |setup| setup);
}

#[test]
fn a_power_cut_costs_no_node_its_state() {
    suffer(&["power cut", "handover"], 2, |setup| Setup { length: 120 * SEC, ..setup });
}
