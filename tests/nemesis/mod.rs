//! The nemesis: real nodes with many features, under random faults that overlap. It judges only
//! what clients and administrators see. `judge::Check` lists the checks.
//!
//! ```text
//!   seed ─▶ plan ─▶ faults ─▶ world: machines with the setup, clients, observers ─▶ judge
//!   `run` gives each plan its own namespaces, and shrinks one that fails.
//! ```
//!
//! `life` has plans of another kind, in which the cluster grows and shrinks.
//!
//! The tests here play a few short plans, and `.ci/run plans` some random ones.
//! `scripts/test nemesis --help` tells how to play more.

mod bounds;
mod clients;
mod faults;
mod history;
mod judge;
mod life;
mod listeners;
mod machine;
mod plan;
#[allow(dead_code)]
#[path = "../sim/rng.rs"]
mod rng;
pub mod run;
mod scenario;
mod setup;
mod world;

use judge::Check;

/// Plays a file in `plans`. Each has once made the program fail.
fn assert_passes(name: &str) {
    let file = format!("{}/tests/nemesis/plans/{name}.plan", env!("CARGO_MANIFEST_DIR"));
    let plan = run::read_plan(file.as_ref()).expect("a plan");
    let mut outcome = run::run(name, &plan);

    // A busy machine causes gaps by itself.
    if !lab::is_timed_run() {
        outcome.findings.retain(|finding| !finding.check.depends_on_speed());
    }
    assert!(outcome.findings.is_empty(), "{}", outcome.report());
}

#[test]
#[needs(Namespaces, NfTables)]
fn a_removed_partner_stays_out() {
    assert_passes("removed-partner");
}

#[test]
#[needs(Namespaces, NfTables)]
fn two_removed_machines_stay_out_although_they_are_a_quorum() {
    assert_passes("two-removed-are-a-quorum");
}

#[test]
#[needs(Namespaces, NfTables)]
fn timed_the_split_brain_of_a_partner_with_an_old_secret_ends() {
    assert_passes("partner-with-old-secret");
}

#[test]
#[needs(Namespaces, NfTables)]
fn timed_a_handover_from_a_hung_keeper_has_no_exact_downtime() {
    assert_passes("handover-from-hung-keeper");
}

#[test]
#[needs(Namespaces, NfTables)]
fn a_growing_pair_with_a_lost_disk_stays_one_cluster() {
    assert_passes("growing-pair");
}

#[test]
#[needs(Namespaces, NfTables)]
fn a_cluster_with_two_new_disks_still_fails_over() {
    assert_passes("two-reflashed");
}

#[test]
#[needs(Namespaces, NfTables, Program("cc"))]
fn a_node_that_has_recovered_from_nothing_is_no_second_cluster() {
    assert_passes("recovered-from-nothing");
}

#[test]
#[needs(Namespaces, NfTables)]
fn timed_a_split_pair_records_no_outage_for_the_time_that_the_partner_served() {
    assert_passes("split-pair-takes-turns");
}

#[test]
#[needs(Namespaces, NfTables)]
fn timed_clients_on_both_sides_are_served_when_a_partition_heals() {
    assert_passes("partition-heals");
}

#[test]
#[needs(Namespaces, NfTables)]
fn timed_a_holder_with_a_bad_cable_gives_way() {
    assert_passes("bad-cable");
}

#[test]
#[needs(Namespaces, NfTables)]
fn timed_clients_are_served_while_the_wifi_hangs_beside_a_cable() {
    assert_passes("wifi-hangs-beside-a-cable");
}

#[test]
#[needs(Namespaces, NfTables)]
fn timed_clients_that_only_listen_learn_of_a_power_cut() {
    assert_passes("power-cut");
}

/// Plays a plan that does harm behind the judge's back. Each check must fail with these words.
fn assert_finds(name: &str, plan: &str, expected: &[(Check, &str)]) {
    let plan = format!("spread no\n{plan}"); // which would need root
    let outcome = run::run(name, &plan.parse().expect("a plan"));
    assert!(outcome.has_begun(), "{}", outcome.report());
    for (check, words) in expected {
        let is_found = outcome.findings.iter().any(|f| f.check == *check && f.text.contains(words));
        assert!(is_found, "{check:?} should fail with `{words}`\n{}", outcome.report());
    }
}

#[test]
#[needs(Namespaces, NfTables, Processor)]
fn a_second_holder_and_a_crash_are_found() {
    let plan = "round
        0 0 server sh for a in 10.99.0.100 fd00:99::101; do ip addr add $a dev eth0; done
        2 1 n1 sh kill -KILL $(ip netns pids n3)";
    let expected = [
        (Check::OneHolder, "a stranger answered for 10.99.0.100"),
        (Check::OneHolder, "a stranger answered for fd00:99::101"),
        (Check::NoCrash, "n3 ended by itself"),
    ];
    assert_finds("second-holder", plan, &expected);
}

#[test]
#[needs(Namespaces, NfTables)]
fn timed_a_move_during_a_hiccup_is_found() {
    let plan = "round\n0 hiccup 10.99.0.100 kill daemon";
    assert_finds("hiccup", plan, &[(Check::Stays, "but it lost 10.99.0.100")]);
}

#[test]
#[needs(Namespaces, NfTables, Processor)]
fn a_missing_failover_is_found() {
    let plan = "patience 1\nround
        0 0 n2 sh ip link set eth0 down
        0 failover n1 power";
    assert_finds("no-failover", plan, &[(Check::Failover, "without n1, ")]);
}

/// The nodes can't see a route that only concerns clients.
#[test]
#[needs(Namespaces, NfTables, Processor)]
fn a_broken_promise_is_found() {
    let plan = "patience 1\nwitness n3\nround
        0 0 n2 sh ip route add blackhole 10.99.0.201
        1 15 n1 trust status";
    assert_finds("broken-promise", plan, &[(Check::Promise, "without n1, client 10.99.0.201")]);
}

#[test]
#[needs(Namespaces, NfTables)]
fn timed_a_long_wait_beside_a_healthy_status_is_found() {
    let plan = "round
        0 0 n1 sh ip route add blackhole 10.98.0.2; sleep 15; ip route del blackhole 10.98.0.2";
    let expected = [(Check::Served, "the remote client"), (Check::Noticed, "the remote client")];
    assert_finds("long-wait", plan, &expected);
}

/// This VIP is tried first, so that no slow answer for another one can hide it.
#[test]
#[needs(Namespaces, NfTables, Processor)]
fn a_client_without_an_answer_is_found() {
    let plan = "patience 1\nround
        0 0 server sh ip -n client route add prohibit 10.99.0.100";
    assert_finds("no-answer", plan, &[(Check::Heals, "isn't served at 10.99.0.100:80")]);
}

#[test]
#[needs(Namespaces, NfTables, Processor)]
fn a_status_that_is_not_content_is_found() {
    let plan = format!(
        "patience 15\nround
        0 0 n3 sh mount -n --bind /run/lab/n3/run /run/kube-vip; {:?} cordon",
        lab::node::kube_vip()
    );
    assert_finds("cordoned", &plan, &[(Check::Status, "cordoned is true")]);
}
