//! Nodes that find each other: the leader chooses the voters, and the other nodes get the log.

use crate::world::{ADDRESS, LOST_VOTER_TIMEOUT, World, hand_over, ids};
use kube_vip_cluster::consensus::{ConfiguredNodes, VoterChoice};
use std::time::Duration;

/// After this time, the leader has certainly noticed that a voter is silent.
const LONG_SILENCE: Duration = LOST_VOTER_TIMEOUT.saturating_add(Duration::from_secs(40));

/// Returns a configuration in which the nodes of `preferred` should vote.
fn found(names: &str, founders: &str, preferred: &str) -> ConfiguredNodes {
    let set = |names| ids(names).into_iter().collect();
    let choice = VoterChoice { founders: set(founders), preferred: set(preferred) };
    ConfiguredNodes { ids: set(names), voter_choice: Some(choice) }
}

impl World {
    fn configure(&self, names: &str, members: &ConfiguredNodes) {
        ids(names)
            .iter()
            .for_each(|id| self.agree(id.as_str()).set_configured_members(members.clone()));
    }

    fn learners(&self, name: &str) -> String {
        self.agree(name).members().others.iter().map(|id| id.as_str()).collect()
    }
}

/// Starts nodes that were founded by a, b and c.
fn cluster(names: &str, preferred: &str) -> World {
    let mut world = World::new();
    world.start_with(names, &found(names, "abc", preferred));
    world.until_leader();
    world
}

#[test]
fn up_to_five_nodes_vote_and_all_have_the_log() {
    let mut world = World::new();
    let nodes = found("abcdefg", "bcd", "bcdg");
    world.start_with("aefg", &nodes);
    world.run(Duration::from_secs(10));
    assert_eq!(world.leader(), None, "only founders start a cluster");
    world.start_with("cdb", &nodes);
    let (leader, took) = world.until_leader();
    assert!(took < Duration::from_secs(1), "{took:?}");
    world.write(&leader, hand_over(ADDRESS, "f")).unwrap();
    world.until_handed_to("abcdefg", "f");
    assert_eq!((world.members("f"), world.learners("f")), ("bcd".into(), "aefg".into()));
    world.until_members("abcdefg", "abcdg");
    assert_eq!(world.learners("f"), "ef");
}

#[test]
fn the_first_node_is_not_stuck_while_it_is_alone() {
    let mut world = World::new();
    world.start_with("a", &found("a", "a", "a"));
    world.until_leader();
    world.run(Duration::from_secs(120));
    let consensus = world.agree("a").clone();
    assert!(!world.on(&ids("a")[0], async move { consensus.is_stuck() }));
}

#[test]
fn a_voter_is_replaced_after_a_long_silence_and_returns_without_a_vote() {
    let mut world = cluster("abcd", "abcd");
    world.run(Duration::from_secs(60));
    assert_eq!((world.members("a"), world.learners("a")), ("abc".into(), "d".into()));
    world.kill("b");
    world.run(LOST_VOTER_TIMEOUT / 2);
    world.until_leader();
    assert_eq!(world.members("a"), "abc", "it may only restart");
    world.until("the list changes", |w| w.members("a") != "abc");
    assert_eq!(world.members("a"), "abc+ac", "no majority needs the successor");
    world.until_members("acd", "acd");
    world.kill("c");
    let (leader, _) = world.until_leader();
    world.write(&leader, hand_over(ADDRESS, "d")).unwrap();
    let nodes = found("abcd", "abc", "abcd");
    world.start_with("bc", &nodes);
    world.until_handed_to("abcd", "d");
    world.run(LONG_SILENCE);
    assert_eq!((world.members("b"), world.learners("b")), ("acd".into(), "b".into()));
}

/// A node that was restarted waits before it grants anything, and the holders need its grants as
/// soon as it has a vote.
#[test]
fn a_new_voter_has_run_for_longer_than_any_lease() {
    let (mut world, nodes) = (World::new(), found("abc", "a", "abc"));
    world.start_with("a", &nodes);
    world.run(Duration::from_secs(20));
    world.start_with("bc", &nodes);
    let took = world.until("another node votes", |w| w.members("a") != "a");
    assert!(took >= Duration::from_secs(5), "it votes after {took:?}");
    world.until_members("abc", "abc");
}

#[test]
fn silence_alone_never_reduces_the_number_of_votes() {
    let mut world = cluster("abc", "abc");
    world.run(Duration::from_secs(20));
    world.kill("c");
    world.run(LONG_SILENCE * 2);
    assert_eq!(world.members("a"), "abc", "c is only silent");
    world.configure("ab", &found("ab", "abc", "ab"));
    world.until("only one node votes", |w| w.members("a").len() == 1);
}

/// The leader's API server is outdated or broken.
#[test]
fn what_only_the_leader_has_found_changes_nothing() {
    let mut world = cluster("abcde", "abc");
    world.until_members("abcde", "abcde");
    let (leader, _) = world.until_leader();
    world.configure(&leader, &found(&leader, "abc", &leader));
    world.run(Duration::from_secs(60));
    assert_eq!(world.members("a"), "abcde", "the others have found all nodes");
}

/// b missed that d has replaced it. Together with c, which was in the first list too, it would be a
/// second majority. So a node that had the log doesn't accept the founders any more.
#[test]
fn a_founder_that_lost_its_state_elects_no_outdated_leader() {
    for (founders, is_elected) in [("", false), ("abc", true)] {
        let mut world = cluster("abcd", "abcd");
        world.run(Duration::from_secs(20));
        world.kill("b");
        world.run(LONG_SILENCE);
        world.until_members("acd", "acd");
        world.kill("acd");
        world.wipe("c");
        let nodes = found("abcd", founders, "abcd");
        world.start_with("bc", &nodes);
        world.run(Duration::from_secs(60));
        assert_eq!(world.leader().is_some(), is_elected, "founders: {founders}");
        if !is_elected {
            world.start_with("ad", &nodes);
            world.until_leader();
            world.until_members("abcd", "abd");
        }
    }
}
