//! Tests the rules that allow only one holder (`src/hold`), in simulated worlds where everything
//! else fails. `scripts/simulate --rules` runs more of them.
#![allow(clippy::unwrap_used)]
#![allow(dead_code)] // the example `holds` uses the rest

mod clock;
mod daemon;
mod faults;
mod keeper;
mod members;
mod node;
mod queue;
mod raft;
#[path = "../sim/rng.rs"]
mod rng;
mod rules;
mod run;
mod scenario;
mod setup;
mod slots; // nodes that serve an address together
mod world;

use clock::{MS, SEC, Time};
use kube_vip::hold::faults::HoldFault;
use rules::Rule;
use setup::{Event, Setup, WorldFault};

/// Twelve consecutive seeds cover all kinds of worlds: three and five nodes, different timings,
/// changing members and fences, small limits, and a raft that returns nonsense.
#[test]
fn never_two_holders_and_soon_one_again() {
    for seed in 0..12 {
        let world = run::run_world(Setup { length: 90 * SEC, ..Setup::faults(seed) }, None);
        assert_eq!((world.failure, world.sum.lost), (None, 0), "{:?}", world.setup);
        assert!(
            world.sum.faults > 0 || world.setup.lease > SEC,
            "nothing went wrong: {:?}",
            world.setup
        );
    }
}

#[test]
fn the_same_seed_gives_the_same_events() {
    let run = || run::run_world(Setup { length: 60 * SEC, ..Setup::faults(11) }, None).sum;
    let (one, two) = (run(), run());
    assert_eq!((one.events, one.frames, one.recovered), (two.events, two.frames, two.recovered));
    assert!(one.events > 1000);
}

/// The longest outage in ms that each event may cause for the addresses that it affects. Other
/// addresses must not notice it.
#[test]
fn an_outage_is_as_short_as_promised() {
    let table = [
        (Event::Move, 2),
        (Event::Daemon, 3),
        (Event::Both, 300),
        (Event::Machine, 300),
        (Event::Leader, 300),
        (Event::Stop, 150),
        (Event::Cut, 150),
        (Event::AllMachines, 500),
        (Event::MoveToDead, 0),
        (Event::Fence, 0),
        (Event::Others, 0),
        (Event::Deaf, 0),
        (Event::Voters, 0),
    ];
    for (event, most) in table {
        let world = run::run_world(Setup { length: 60 * SEC, ..Setup::scenario(1, event) }, None);
        assert_eq!(world.failure, None, "{event:?}");
        let longest = world.sum.outages.iter().max().copied();
        assert_eq!(longest.is_some(), most > 0, "{event:?}");
        assert!(longest.is_none_or(|longest| longest <= most * MS), "{event:?}: {longest:?}");
        assert!(
            world.sum.others.iter().all(|outage| *outage <= 2 * MS),
            "{event:?}: {:?}",
            world.sum.others
        );
    }
}

#[test]
fn a_new_cluster_soon_has_a_holder_and_sends_few_frames() {
    for (nodes, addresses, frames) in [(3, 1, 70), (3, 8, 70), (5, 1, 150)] {
        let world = run::run_world(Setup::calm(1, nodes, addresses), None);
        assert!(
            world.sum.first.len() == addresses
                && world.sum.first.iter().all(|first| *first < 1500 * MS),
            "{:?}",
            world.sum.first
        );
        let per_second = world.sum.frames * SEC / world.setup.length;
        assert!(
            per_second <= frames,
            "{nodes} nodes, {addresses} addresses: {per_second} frames a second"
        );
    }
}

/// Verifies that breaking this rule leads to a failure within some simulated minutes, and that
/// nothing fails in the same world with the rule intact.
fn is_needed(rule: Rule, seed: u64) {
    let found = rule.find(seed, 900 * SEC);
    assert!(
        found.failure.is_some(),
        "{rule:?} is not missed in {} simulated seconds",
        found.simulated / SEC
    );
    let sound = Setup { hold_fault: None, world_fault: None, ..rule.world(found.seed) };
    assert_eq!(
        run::run_world(Setup { length: Time::min(sound.length, found.at + SEC), ..sound }, None)
            .failure,
        None,
        "{rule:?}"
    );
}

macro_rules! needed {
    ($($name:ident: $rule:expr, $seed:expr;)*) => { $(#[test] fn $name() { is_needed($rule, $seed) })* }
}

needed! {
    rule_1_an_address_is_promised_once: Rule::InHold(HoldFault::PromiseToAnyone), 1;
    rule_1_only_promises_of_voters_count: Rule::InHold(HoldFault::CountWithoutVote), 1;
    rule_2_a_heartbeat_counts_from_its_sending: Rule::InHold(HoldFault::CountFromReply), 1;
    rule_2_a_reply_counts_for_the_holds_in_its_heartbeats: Rule::InHold(HoldFault::AckForNewHold), 1;
    rule_2_short_heartbeats_need_a_known_base: Rule::InHold(HoldFault::UnknownBase), 1;
    rule_2_a_part_of_a_batch_is_no_base: Rule::InHold(HoldFault::PartAsBase), 1;
    rule_3_a_promise_is_longer_without_a_fence: Rule::InHold(HoldFault::ShortUnfencedPromise), 1;
    rule_3_a_lost_fence_needs_new_promises: Rule::InHold(HoldFault::IgnoreFenceLoss), 1;
    rule_3_a_longer_lease_needs_new_promises: Rule::InHold(HoldFault::IgnoreLeaseChange), 1;
    rule_4_only_the_right_secret_releases: Rule::InHold(HoldFault::UnprovenRelease), 1;
    rule_4_each_hold_has_its_own_secret: Rule::InHold(HoldFault::ReusedSecret), 1;
    rule_5_the_proof_is_sent_after_the_address_is_gone: Rule::InWorld(WorldFault::EarlyProof), 1;
    rule_6_an_ended_hold_never_holds_again: Rule::InWorld(WorldFault::SpentHold), 4;
    rule_7_lost_memory_needs_a_quiet_start: Rule::InHold(HoldFault::NoQuietStart), 1;
    rule_7_two_rounds_end_the_quiet_start_early: Rule::InHold(HoldFault::OneQuietRound), 3;
    rule_7_nodes_without_a_vote_prevent_an_early_end: Rule::InHold(HoldFault::BlankVotersOnly), 1;
    rule_7_unsaved_promises_replace_saved_ones: Rule::InWorld(WorldFault::KeepsOldPromises), 1;
    rule_8_survivors_ask_for_themselves: Rule::InHold(HoldFault::NoTakeOver), 1;
    rule_8_survivors_use_the_newest_assignment: Rule::InHold(HoldFault::OutdatedRank), 1;
    rule_9_a_holder_yields_only_to_an_assignment: Rule::InHold(HoldFault::YieldToAnyone), 1;
    rule_10_leftover_addresses_are_removed: Rule::InWorld(WorldFault::NotSwept), 1;
    rule_11_old_member_lists_do_not_count: Rule::InHold(HoldFault::OutdatedMemberList), 1;
    rule_11_an_incomplete_log_does_not_count: Rule::InWorld(WorldFault::JoinsEarly), 1;
    rule_12_a_pause_follows_each_change: Rule::InWorld(WorldFault::NoPause), 1;
    rule_12_one_voter_changes_at_a_time: Rule::InWorld(WorldFault::TwoChanges), 1;
    rule_13_member_lists_are_on_the_disk_first: Rule::InWorld(WorldFault::LostMembers), 1;
    rule_14_a_node_without_log_is_no_member: Rule::InHold(HoldFault::UseConfiguredMembers), 1;
}
