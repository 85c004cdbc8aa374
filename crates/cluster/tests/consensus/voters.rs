//! Nodes that find each other: the leader chooses the voters, and the other nodes get the log.

use crate::consensus::world::{ADDRESS, LOST_VOTER_TIMEOUT, World, hand_over, ids};
use kube_vip_cluster::consensus::{ConfiguredNodes, VoterChoice};
use std::time::Duration;

/// After this time, the leader has certainly noticed that a voter is silent.
const LONG_SILENCE: Duration = LOST_VOTER_TIMEOUT.saturating_add(Duration::from_secs(40));

/// Returns a configuration in which the nodes of `preferred` should vote.
fn found(names: &str, bootstrap_nodes: &str, preferred: &str) -> ConfiguredNodes {
    let set = |names| ids(names).into_iter().collect();
    let (bootstrap_nodes, preferred) = (set(bootstrap_nodes), set(preferred));
    let choice =
        VoterChoice { bootstrap: Some(1), bootstrap_nodes, preferred, ..VoterChoice::default() };
    ConfiguredNodes { ids: set(names), voter_choice: Some(choice) }
}

fn with_choice(
    mut nodes: ConfiguredNodes,
    change: impl FnOnce(&mut VoterChoice),
) -> ConfiguredNodes {
    nodes.voter_choice.as_mut().map(change);
    nodes
}

impl World {
    fn configure(&self, names: &str, members: &ConfiguredNodes) {
        for id in ids(names) {
            self.agree(id.as_str()).set_configured_members(members.clone());
            self.configured.borrow_mut().insert(id, members.clone());
        }
    }

    fn learners(&self, name: &str) -> String {
        self.agree(name).members().others.iter().map(|id| id.as_str()).collect()
    }
}

/// Starts nodes that were bootstrapped by a, b and c.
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
    assert_eq!(world.leader(), None, "only bootstrap nodes start a cluster");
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
    assert!(!world.on(&ids("a")[0], async move { consensus.is_stuck(Default::default()) }));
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
    assert_eq!(world.members("a"), "abc+ac", "no quorum needs the successor");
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
    world.until_members("ab", "ab");
    world.until("they are a pair", |w| w.agree("a").members().is_pair());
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
/// second quorum. So a node that had the log doesn't accept the bootstrap nodes any more.
#[test]
fn a_founder_that_lost_its_state_elects_no_outdated_leader() {
    for (bootstrap_nodes, is_elected) in [("", false), ("abc", true)] {
        let mut world = cluster("abcd", "abcd");
        world.run(Duration::from_secs(20));
        world.kill("b");
        world.run(LONG_SILENCE);
        world.until_members("acd", "acd");
        world.kill("acd");
        world.wipe("c");
        let nodes = found("abcd", bootstrap_nodes, "abcd");
        world.start_with("bc", &nodes);
        world.run(Duration::from_secs(60));
        assert_eq!(world.leader().is_some(), is_elected, "bootstrap nodes: {bootstrap_nodes}");
        if !is_elected {
            world.start_with("ad", &nodes);
            world.until_leader();
            world.until_members("abcd", "abd");
        }
    }
}

#[test]
fn the_list_is_never_more_than_one_step_ahead_of_the_published_one() {
    let mut world = World::new();
    world.start_with("abc", &found("abc", "a", "abc"));
    world.until("the first change begins", |w| w.members("a").contains('b'));
    world.publishes_voters = false;
    world.run(LONG_SILENCE);
    assert_eq!(world.members("a"), "ab", "a second step");
    world.publishes_voters = true;
    world.until_members("abc", "abc");
}

/// The leader's API server is outdated. The Secret may have any of the lists in between.
#[test]
fn an_earlier_list_with_the_same_voters_is_not_current() {
    let mut world = cluster("abcde", "abc");
    world.until_members("abcde", "abcde");
    world.configure("abc", &found("abc", "abc", "abc"));
    world.until_members("abc", "abc");
    world.publishes_voters = false;
    world.configure("abcde", &found("abcde", "abc", "abc")); // names the first list
    world.run(Duration::from_secs(60));
    assert_eq!(world.members("a"), "abc", "a step from an outdated copy");
    world.publishes_voters = true;
    world.until_members("abcde", "abcde");
}

#[test]
fn a_node_that_counts_as_gone_gets_no_vote() {
    let (mut world, absent) = (World::new(), ids("b").into_iter().collect());
    world.start_with("ab", &with_choice(found("ab", "a", "ab"), |choice| choice.absent = absent));
    world.run(LONG_SILENCE);
    assert_eq!(world.members("b"), "a", "an absent node votes");
}

#[test]
fn either_node_of_a_pair_can_give_up_its_vote() {
    for (leaving, staying) in [("a", "b"), ("b", "a")] {
        let mut world = World::new();
        world.start_with("ab", &found("ab", "a", "ab"));
        world.until_members("ab", "ab");
        world.run(Duration::from_secs(20));
        let consensus = world.agree(leaving);
        consensus.give_up_vote();
        world.on(&ids(leaving)[0], async move { consensus.query_members().await });
        let took = world.until("one node votes", |w| w.members(staying) == staying);
        assert!(took < Duration::from_secs(1), "{took:?}");
    }
}

#[test]
fn the_founder_continues_its_log_and_the_others_discard_theirs() {
    let mut world = cluster("abcd", "abc");
    let (leader, _) = world.until_leader();
    world.write(&leader, hand_over(ADDRESS, "d")).unwrap();
    world.until_handed_to("abcd", "d");
    world.kill("bc");
    let anew =
        |bootstrap| with_choice(found("ad", "a", "ad"), |choice| choice.bootstrap = bootstrap);

    world.configure("d", &with_choice(found("d", "", ""), |choice| choice.bootstrap = None));
    assert_eq!(world.members("d"), "", "it takes no part");
    world.run(Duration::from_secs(10));
    world.configure("d", &found("abcd", "", "abc"));
    assert_eq!(world.members("d"), "abc", "it has kept its log");

    world.configure("d", &anew(Some(2)));
    assert_eq!(world.members("d"), "", "it counts by the old list");
    world.configure("a", &anew(Some(2)));
    world.until("a goes on alone", |w| {
        assert_ne!(w.members("a"), "", "it would lose its VIPs");
        w.members("a") == "a"
    });
    world.until_members("ad", "ad");
    world.until_handed_to("ad", "d");
}
