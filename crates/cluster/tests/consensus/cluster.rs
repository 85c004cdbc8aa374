//! Members that elect a leader, write, restart, and lose contact or their disks.

use crate::consensus::world::{ADDRESS, World, hand_over, id, ids};
use kube_vip_cluster::consensus::ClusterCommand;
use std::time::Duration;

impl World {
    pub fn write(&mut self, name: &str, command: ClusterCommand) -> Result<u64, String> {
        let agree = self.agree(name);
        self.on(&id(name), async move { agree.write_command(command).await })
            .map(|id| id.index)
            .map_err(|e| e.to_string())
    }

    pub fn until_leader(&mut self) -> (String, Duration) {
        let took = self.until("somebody leads", |w| w.leader().is_some());
        (self.leader().unwrap(), took)
    }

    /// Returns the node of the last handover that this member knows.
    pub fn handed_to(&self, name: &str) -> Option<String> {
        self.agree(name).state().handovers.get(&ADDRESS).map(|handover| handover.node.to_string())
    }

    pub fn until_handed_to(&mut self, names: &str, to: &str) {
        for name in ids(names) {
            self.until("all know of it", |w| w.handed_to(name.as_str()).as_deref() == Some(to));
        }
    }

    /// Returns the members, e.g. `"abc"`, `"abc+abcd"` while the list changes, or an empty string.
    pub fn members(&self, name: &str) -> String {
        let sets = self.agree(name).members().voter_sets;
        let names = sets.iter().map(|set| set.iter().map(|id| id.as_str()).collect::<String>());
        names.collect::<Vec<_>>().join("+")
    }

    pub fn until_members(&mut self, names: &str, list: &str) -> Duration {
        let began = self.now();
        for name in ids(names) {
            self.until(&format!("{name} knows the list {list}"), |w| {
                w.members(name.as_str()) == list
            });
        }
        self.now() - began
    }
}

pub fn three() -> World {
    let mut world = World::new();
    world.start("abc", "abc");
    world.until_leader();
    world.until_members("abc", "abc");
    world
}

#[test]
fn a_fresh_cluster_has_a_leader_as_soon_as_a_quorum_is_there() {
    let mut world = World::new();
    world.start("c", "abc");
    world.run(Duration::from_secs(60));
    assert_eq!(
        (world.leader(), world.members("c")),
        (None, String::new()),
        "one of three is no quorum"
    );
    let alone = world.frames();
    world.start("b", "abc");
    let (leader, took) = world.until_leader();
    assert_eq!(leader, "b", "the lowest id of those that are there");
    assert!(took < Duration::from_millis(400), "{took:?}");
    assert_eq!(alone, 0);
    world.start("a", "abc");
    world.until_members("abc", "abc");
    assert_eq!(world.leader().as_deref(), Some("b"));
}

#[test]
fn new_nodes_bootstrap_no_cluster_beside_a_node_that_refuses_them() {
    let mut world = World::new();
    world.refuse("bc");
    world.start("bc", "abc");
    world.run(Duration::from_secs(60));
    assert_eq!(world.members("b"), "", "a may belong to a cluster already");
    world.refuse("");
    world.until_members("bc", "abc");
}

#[test]
fn writes_reach_all_members_and_survive_a_power_cut() {
    let mut world = three();
    world.write("a", hand_over(ADDRESS, "b")).unwrap();
    world.write("b", hand_over(ADDRESS, "c")).unwrap();
    world.write("c", ClusterCommand::SetCordon { node: id("b"), is_cordoned: true }).unwrap();
    world.until_handed_to("abc", "c");
    world.run(Duration::from_secs(1));
    let state = world.agree("a").state();
    assert_eq!(state.cordoned, [id("b")].into());
    world.kill("abc");
    world.start("abc", "abc");
    for name in ["a", "b", "c"] {
        assert_eq!(
            (world.handed_to(name).as_deref(), world.members(name).as_str()),
            (Some("c"), "abc"),
            "before any election"
        );
        assert_eq!(world.agree(name).state(), state);
    }
    let (leader, took) = world.until_leader();
    assert!(took < Duration::from_secs(7), "{took:?}");
    world.until("it is settled", |w| w.agree(&leader).raft_status().leader.is_some());
    assert!(world.write(&leader, hand_over(ADDRESS, "a")).unwrap() >= 4);
}

#[test]
fn a_lost_leader_is_replaced_and_comes_back_as_a_follower() {
    let mut world = three();
    let lost = world.leader().unwrap();
    world.kill(&lost);
    let (leader, took) = world.until_leader();
    assert!(took < Duration::from_secs(7), "{took:?}");
    world.write(&leader, hand_over(ADDRESS, "c")).unwrap();
    world.start(&lost, "abc");
    world.until_handed_to("abc", "c");
    assert_eq!(world.leader(), Some(leader));
}

#[test]
fn a_leader_without_a_quorum_writes_nothing() {
    let mut world = three();
    let cut_off = world.leader().unwrap();
    world.cut(&cut_off);
    let why = world.write(&cut_off, hand_over(ADDRESS, "a")).unwrap_err();
    assert!(why.contains("no quorum has confirmed this within 5 s"), "{why}");
    assert_eq!(world.handed_to(&cut_off), None);
    let find_leader = |world: &World| {
        let is_leader = |name: &&str| world.agree(name).raft_status().leading_term() > 0;
        ["a", "b", "c"].into_iter().filter(|name| *name != cut_off).find(is_leader)
    };
    world.until("the others have a leader", |world| find_leader(world).is_some());
    world.write(find_leader(&world).unwrap(), hand_over(ADDRESS, "b")).unwrap();
    world.cut("");
    world.until_handed_to("abc", "b");
}

#[test]
fn the_list_of_members_follows_the_configuration_one_voter_at_a_time() {
    let mut world = three();
    world.start("d", "abcd");
    world.run(Duration::from_secs(5));
    assert_eq!(world.members("a"), "abc", "one file is not enough");
    let wanted = |world: &World, names: &str, members| {
        for id in ids(names) {
            world.agree(id.as_str()).set_configured_members(ids(members));
        }
    };
    wanted(&world, "ab", "abcd");
    let took = world.until_members("abcd", "abcd");
    assert!(
        took >= Duration::from_secs(5),
        "a pause of 5/4 of the longest lease comes before a change: {took:?}"
    );
    wanted(&world, "abcd", "abd");
    world.until_members("abd", "abd");
    world.kill("c");
    world.write("d", hand_over(ADDRESS, "d")).unwrap();
    world.until_handed_to("abd", "d");

    world.kill("d");
    world.wipe("d");
    world.start("d", "abd");
    assert_eq!(world.members("d"), "");
    world.until_members("abd", "abd");
    world.until_handed_to("abd", "d");
}

#[test]
fn a_change_of_members_waits_for_a_lease_that_the_leader_does_not_know() {
    let mut world = three();
    let (leader, _) = world.until_leader();
    world.agree(if leader == "a" { "b" } else { "a" }).set_longest_lease(Duration::from_secs(60));
    world.start("d", "abcd");
    for name in ["a", "b", "c"] {
        world.agree(name).set_configured_members(ids("abcd"));
    }
    let took = world.until_members("abcd", "abcd");
    assert!(took >= Duration::from_secs(60), "{took:?}");
}

#[test]
fn a_member_without_state_rejoins_if_the_list_never_changed() {
    let mut world = three();
    world.write("a", hand_over(ADDRESS, "c")).unwrap();
    for name in ["a", "b", "c"] {
        world.kill(name);
        world.wipe(name);
        world.start(name, "abc");
        let took = world.until_members(name, "abc");
        assert!(took < Duration::from_secs(8), "{took:?}");
        world.until_handed_to("abc", "c");
    }
}

/// The member that has lost its state is needed for the quorum, because no other node could send
/// it the log.
#[test]
fn a_member_without_state_can_vote_while_another_is_missing() {
    for (members, back) in [("ab", "ab"), ("abc", "bc")] {
        let mut world = World::new();
        world.start(members, members);
        let (leader, _) = world.until_leader();
        world.write(&leader, hand_over(ADDRESS, "a")).unwrap();
        world.run(Duration::from_secs(1));
        world.kill(members);
        world.wipe(&back[1..]);
        world.start(back, members);
        world.until_leader();
        world.until_handed_to(back, "a");
        world.until_members(back, members);
    }
}

/// Which of the other two stands for election first is a matter of timing.
#[test]
fn a_member_without_state_elects_nobody_who_lacks_what_it_had() {
    for lead in (0..1500).step_by(250).map(Duration::from_millis) {
        let mut world = three();
        world.run(Duration::from_secs(1));
        world.kill("c");
        world.write("a", hand_over(ADDRESS, "b")).unwrap();
        world.until_handed_to("ab", "b");
        world.kill("ab");
        world.wipe("a");
        world.start("c", "abc");
        world.run(Duration::from_secs(10) + lead);
        world.start("ba", "abc");
        assert_eq!(world.until_leader().0, "b", "only b has the handover");
        world.until_handed_to("abc", "b");
    }
}

/// a and b would be a quorum of the members in a's list. But according to b's configuration there
/// are more members now, and those may have moved on.
#[test]
fn a_member_without_state_ignores_lists_that_differ_from_its_file() {
    let mut world = three();
    world.kill("abc");
    world.wipe("b");
    world.start("ab", "abcde");
    world.run(Duration::from_secs(60));
    assert_eq!((world.leader(), world.members("b")), (None, String::new()));
    world.start("cde", "abcde");
    world.until_members("abcde", "abcde");
}

#[test]
fn one_of_two_may_lose_its_state_before_a_third_returns() {
    let mut world = three();
    let wanted = |world: &World, members: &str| {
        for id in ids("ab") {
            world.agree(id.as_str()).set_configured_members(ids(members));
        }
    };
    world.kill("c");
    world.wipe("c");
    wanted(&world, "ab");
    world.until_members("ab", "ab");
    world.kill("b");
    world.wipe("b");
    world.start("b", "ab");
    world.until_members("b", "ab");
    world.start("c", "abc");
    wanted(&world, "abc");
    world.until_members("abc", "abc");
}

#[test]
fn the_power_may_fail_while_the_first_list_is_written() {
    let mut world = World::new();
    world.start("abc", "abc");
    world.until("one has a log", |w| {
        ids("abc").iter().any(|id| !w.agree(id.as_str()).raft_status().has_no_log)
    });
    world.kill("abc");
    world.start("abc", "abc");
    world.until_leader();
    world.until_members("abc", "abc");
}

#[test]
fn the_member_that_wrote_the_first_list_can_be_lost() {
    let mut world = World::new();
    world.start("abc", "abc");
    world.until("another has the list", |w| !w.agree("b").raft_status().has_no_log);
    world.kill("a");
    world.wipe("a");
    world.until_leader();
    world.start("a", "abc");
    world.until_members("abc", "abc");
}

#[test]
fn snapshots_update_members_that_were_away_for_long() {
    let mut world = three();
    let away = if world.leader().as_deref() == Some("c") { "b" } else { "c" };
    world.kill(away);
    let leader = world.leader().unwrap();
    for number in 0..500 {
        let to = if number % 2 == 0 { "a" } else { "b" };
        world.write(&leader, hand_over(ADDRESS, to)).unwrap();
    }
    world.start(away, "abc");
    world.until_handed_to("abc", "b");
    world.until("it has caught up", |w| w.agree(away).state() == w.agree(&leader).state());
    world.kill("abc");
    world.start("abc", "abc");
    assert_eq!(
        ["a", "b", "c"].map(|name| world.handed_to(name)),
        [(); 3].map(|()| Some("b".to_string()))
    );
}

#[test]
fn idle_members_send_little() {
    let mut world = three();
    world.run(Duration::from_secs(10));
    let before = world.frames();
    world.run(Duration::from_secs(60));
    let each_second = (world.frames() - before) as f64 / 60.0;
    println!("{each_second:.1} frames a second");
    assert!(each_second < 9.0, "{each_second}");
}
