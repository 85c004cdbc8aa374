//! Configurations, member lists and disks that change at a bad moment: what the members solve
//! themselves, and what needs `kube-vip node recover`.

use crate::consensus::world::{World, hand_over, id, ids};
use kube_vip_cluster::consensus::RemovalEvidence;
use kube_vip_sys::runtime;
use std::time::Duration;

/// Configures all running members for `members`.
fn configure(world: &World, names: &str, members: &str) {
    for name in ids(names) {
        world.agree(name.as_str()).set_configured_members(ids(members));
    }
}

/// Writes a decision about the address that ends with this number.
fn write(world: &mut World, number: u8) {
    let leader = world.until_leader().0;
    world.write(&leader, hand_over([10, 0, 0, number].into(), &leader)).unwrap();
}

/// Waits until all of these members use this list.
fn agree_on(world: &mut World, names: &str, list: &str) {
    for name in ids(names) {
        world.until(&format!("{name} goes by {list}"), |w| {
            w.members(name.as_str()) == list && w.leader().is_some()
        });
    }
    write(world, 1);
}

fn begin(names: &str) -> World {
    let mut world = World::new();
    world.start(names, names);
    agree_on(&mut world, names, names);
    world
}

/// Runs `kube-vip node recover` on a member.
fn recover(world: &mut World, name: &str) -> Result<String, String> {
    let agree = world.agree(name);
    world
        .on(&id(name), async move { agree.recover(agree.plan_recovery().await?).await })
        .map_err(|e| e.to_string())
}

fn is_stuck(world: &mut World, name: &str) -> bool {
    let agree = world.agree(name);
    world.on(&id(name), async move { agree.is_stuck(Default::default()) })
}

/// Checks that each of these members reports after a minute that it is stuck. Then recovers them on
/// this node, as an administrator would.
fn recover_from(world: &mut World, names: &str, name: &str) {
    world.run(Duration::from_secs(70));
    for id in ids(names) {
        assert!(is_stuck(world, id.as_str()), "{id}");
    }
    recover(world, name).unwrap();
}

#[test]
fn a_new_disk_gets_a_log_of_any_length() {
    let mut world = begin("ab");
    let leader = world.until_leader().0;
    let agree = world.agree(&leader);
    world.on(&id(&leader), async move {
        for _ in 0..42 {
            let start_write = |number| {
                let (agree, command) = (agree.clone(), hand_over([10, 0, 0, number].into(), "a"));
                runtime::spawn(async move { agree.write_command(command).await })
            };
            let all: Vec<_> = (0..100).map(start_write).collect();
            for one in all {
                one.await.unwrap().unwrap();
            }
        }
    });
    world.kill("b");
    world.wipe("b");
    world.start("b", "ab");
    agree_on(&mut world, "ab", "ab");
}

#[test]
fn one_member_is_away_while_another_is_added_and_removed() {
    let mut world = begin("abc");
    world.kill("c");
    configure(&world, "ab", "abcd");
    world.start("d", "abcd");
    agree_on(&mut world, "abd", "abcd");
    world.kill("d");
    configure(&world, "ab", "abc");
    world.start("c", "abc");
    agree_on(&mut world, "abc", "abc");
}

#[test]
fn a_disk_is_lost_while_three_members_become_two() {
    let mut world = begin("abc");
    configure(&world, "ab", "ab");
    let leader = world.until_leader().0;
    world.until("the change has begun", |w| w.members(&leader) == "abc+ab");
    world.kill("abc");
    let (stays, lost) = if leader == "a" { ("a", "b") } else { ("b", "a") };
    world.wipe(lost);
    world.start(stays, "ab");
    world.start(lost, "ab");
    assert!(
        recover(&mut world, lost).unwrap_err().starts_with(&format!("{stays} has a newer log"))
    );
    recover_from(&mut world, "ab", stays);
    agree_on(&mut world, "ab", "ab");
}

#[test]
fn two_of_three_lose_their_disks_after_the_list_has_changed() {
    let mut world = begin("abcd");
    configure(&world, "abcd", "abc");
    agree_on(&mut world, "abc", "abc");
    write(&mut world, 2);
    world.until("a has it", |w| w.agree("a").state().handovers.len() == 2);
    world.kill("abcd");
    world.wipe("b");
    world.wipe("c");
    world.start("abc", "abc");
    agree_on(&mut world, "abc", "abc");
    world.until("a's log goes on", |w| w.agree("b").state().handovers.len() == 2);
}

/// c was away while a and b agreed on something. b has lost that, and has since agreed on more with
/// c.
#[test]
fn a_member_left_behind_by_the_quorum_copies_its_log() {
    let mut world = begin("abc");
    world.kill("c");
    write(&mut world, 2);
    write(&mut world, 2);
    world.kill("ab");
    world.wipe("b");
    world.start("bc", "abc");
    (0..8).for_each(|_| write(&mut world, 3));
    world.start("a", "abc");
    recover_from(&mut world, "a", "a");
    world.until("a has the same past", |w| w.agree("a").state() == w.agree("c").state());
    agree_on(&mut world, "abc", "abc");
    assert!(recover(&mut world, "a").unwrap_err().starts_with("nothing to recover"));
}

/// a started both logs, so only the random first term distinguishes their entries.
#[test]
fn a_log_from_before_a_disk_loss_is_distinguished_from_the_new_one() {
    let mut world = begin("abc");
    (0..4).for_each(|_| write(&mut world, 2));
    world.kill("abc");
    world.wipe("a");
    world.wipe("c");
    world.start("ac", "abc");
    write(&mut world, 3);
    world.start("b", "abc");
    // If b's term is higher, b is elected but the others reject its entries, so there is no leader.
    // If it continues with its log, the others may agree without it, and it must then copy their
    // log.
    for name in ["a", "b", "c", "b"] {
        world.run(Duration::from_secs(70));
        if is_stuck(&mut world, name) {
            let _ = recover(&mut world, name);
        }
    }
    agree_on(&mut world, "abc", "abc");
    let state = |w: &World, name: &str| w.agree(name).state();
    world.until("all have the same past", |w| {
        state(w, "a") == state(w, "b") && state(w, "b") == state(w, "c")
    });
}

/// a is one of a pair, so it can hold VIPs with its router. b has lost its disk, and c is new.
fn pair_that_grows_after_a_lost_disk() -> World {
    let mut world = begin("ab");
    world.kill("ab");
    world.wipe("b");
    world.start("abc", "abc");
    world.run(Duration::from_secs(10));
    world
}

#[test]
fn empty_nodes_that_have_met_a_log_never_bootstrap() {
    let mut world = pair_that_grows_after_a_lost_disk();
    world.kill("abc");
    world.wipe("c");
    world.start("bc", "abc");
    world.run(Duration::from_secs(60));
    assert_eq!([world.members("b"), world.members("c")], ["", ""], "a second cluster");
    assert_eq!(world.agree("b").awaited_log(), Some(id("a")));

    world.start("a", "abc");
    world.run(Duration::from_secs(10));
    assert!(recover(&mut world, "b").unwrap_err().starts_with("a has a newer log"));
    recover(&mut world, "a").unwrap();
    agree_on(&mut world, "abc", "abc");
}

#[test]
fn recover_goes_on_if_the_only_log_is_gone_for_good() {
    let mut world = pair_that_grows_after_a_lost_disk();
    world.kill("a");
    assert!(recover(&mut world, "c").unwrap().starts_with("going on without a"));
    agree_on(&mut world, "bc", "bc");
}

#[test]
fn nodes_bootstrap_again_if_all_answer_and_none_has_a_log() {
    let mut world = pair_that_grows_after_a_lost_disk();
    world.kill("a");
    world.wipe("a");
    world.start("a", "abc");
    agree_on(&mut world, "abc", "abc");
}

#[test]
fn recover_starts_a_log_if_the_awaited_node_is_no_longer_listed() {
    let mut world = pair_that_grows_after_a_lost_disk();
    world.kill("a");
    configure(&world, "bc", "bc");
    world.run(Duration::from_secs(60));
    assert_eq!(world.leader(), None);

    recover(&mut world, "b").unwrap();
    agree_on(&mut world, "bc", "bc");
}

/// Lets a node be a cluster of its own for a while, and ends it.
fn run_alone(world: &mut World, name: &str) {
    world.start(name, name);
    world.until_members(name, name);
    world.kill(name);
}

#[test]
fn a_node_that_once_ran_alone_is_added_to_a_cluster() {
    // The first term of a log is random, so either log may have the higher one.
    for seed in 0..8 {
        let mut world = World::new();
        world.seed = seed * 100;
        run_alone(&mut world, "c");
        world.start("ab", "ab");
        agree_on(&mut world, "ab", "ab");
        let decisions = world.agree("a").state();

        configure(&world, "ab", "abc");
        world.start("c", "abc");
        world.until_members("abc", "abc");
        assert_eq!(world.agree("c").state(), decisions);
    }
}

#[test]
fn a_node_that_once_ran_alone_replaces_one_with_its_name() {
    let mut world = begin("ab");
    world.kill("b");
    world.wipe("b");
    world.cut("a");
    run_alone(&mut world, "b");
    world.run(Duration::from_secs(20));
    world.cut("");

    world.start("b", "ab");
    world.until("both have one log", |w| w.agree("a").members() == w.agree("b").members());
    agree_on(&mut world, "ab", "ab");
}

/// How wrong the date is of a node that recovers without a log, in seconds.
const DATE_ERRORS: [i64; 5] = [-1_800_000_000, -86_400, 0, 86_400, 2_000_000_000];

/// Ends all `members`, and lets a go on alone, without its state and with a wrong date.
fn recover_from_nothing(world: &mut World, members: &str, date_error: i64) {
    world.kill(members);
    world.wipe("a");
    world.date = Duration::from_secs(world.date.as_secs().saturating_add_signed(date_error));
    world.start("a", members);
    recover(world, "a").unwrap();
    assert_eq!(world.members("a"), "a");
}

/// Waits until all `members` vote and have the same log.
fn become_one_cluster(world: &mut World, members: &str) {
    world.until_members(members, members);
    world.until("all have one log", |w| {
        ids(members).iter().all(|id| w.agree(id.as_str()).members() == w.agree("a").members())
    });
    write(world, 2);
}

#[test]
fn a_log_from_nothing_yields_to_that_of_the_old_partner_whatever_the_date_is() {
    for date_error in DATE_ERRORS {
        let mut world = begin("ab");
        // An earlier recovery has made the old log long.
        world.kill("a");
        recover(&mut world, "b").unwrap();
        world.start("a", "ab");
        agree_on(&mut world, "ab", "ab");
        let decisions = world.agree("b").state();

        recover_from_nothing(&mut world, "ab", date_error);
        world.start("b", "ab");
        world.until("a has the old decisions", |w| w.agree("a").state() == decisions);
        become_one_cluster(&mut world, "ab");
    }
}

#[test]
fn a_log_from_nothing_with_two_voters_overrides_the_old_one_whatever_the_date_is() {
    for date_error in DATE_ERRORS {
        let mut world = begin("abcd");
        configure(&world, "abcd", "abcde");
        world.start("e", "abcde");
        agree_on(&mut world, "abcde", "abcde");

        recover_from_nothing(&mut world, "abcde", date_error);
        world.wipe("b");
        world.start("b", "abcde");
        agree_on(&mut world, "ab", "ab");

        world.start("cde", "abcde");
        become_one_cluster(&mut world, "abcde");
    }
}

/// Tells a member that the file of a doesn't list it, as a refused connection does.
fn exclude(world: &mut World, name: &str, term: u64) {
    let agree = world.agree(name);
    world.on(&id(name), async move {
        agree.record_exclusion(&id("a"), RemovalEvidence::NewerList { term })
    });
    world.run(Duration::from_secs(1));
}

fn members_term(world: &World, name: &str) -> u64 {
    world.agree(name).members().version.expect("the list has changed").term
}

#[test]
fn removed_nodes_use_no_list_although_they_are_a_quorum() {
    let mut world = begin("abc");
    world.kill("bc");
    recover(&mut world, "a").unwrap();
    let term = members_term(&world, "a");
    world.kill("a");

    world.start("bc", "abc");
    exclude(&mut world, "b", term);
    exclude(&mut world, "c", term);
    world.kill("bc");
    world.start("bc", "abc");
    world.run(Duration::from_secs(30));
    assert_eq!([world.members("b"), world.members("c")], ["", ""], "a second cluster");

    // a is gone for good.
    if recover(&mut world, "b").is_err() {
        recover(&mut world, "c").unwrap();
    }
    agree_on(&mut world, "bc", "bc");
}

#[test]
fn a_mistake_in_one_file_removes_no_member() {
    let mut world = begin("abcd");
    configure(&world, "abcd", "abc");
    agree_on(&mut world, "abc", "abc");
    let term = members_term(&world, "a");
    exclude(&mut world, "b", term);
    assert_eq!(world.members("b"), "abc");
}

#[test]
fn a_node_of_another_cluster_removes_no_member() {
    let mut world = World::new();
    world.start("bc", "bc");
    agree_on(&mut world, "bc", "bc");
    let later_term = world.agree("b").raft_status().term + 1;
    exclude(&mut world, "b", later_term);
    assert_eq!(world.members("b"), "bc", "a stranger has removed it");
}

/// An overlay root has kept the state of a's time as the only node.
#[test]
fn a_state_from_before_the_cluster_has_grown_is_replaced() {
    let mut world = begin("a");
    let file = world.state_dir(&id("a")).join("agreed");
    let old_state = std::fs::read(&file).unwrap();
    configure(&world, "a", "abc");
    world.start("bc", "abc");
    agree_on(&mut world, "abc", "abc");

    world.kill("a");
    std::fs::write(&file, old_state).unwrap();
    world.start("a", "abc");
    agree_on(&mut world, "abc", "abc");
}
