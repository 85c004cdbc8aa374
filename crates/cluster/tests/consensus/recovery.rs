//! Configurations, member lists and disks that change at a bad moment: what the members solve
//! themselves, and what needs `kube-vip node recover`.

use crate::world::{World, hand_over, id, ids};
use kube_vip_sys::runtime;
use std::time::Duration;

/// Configures all running members for `members`.
fn configure(world: &World, names: &str, members: &str) {
    ids(names)
        .iter()
        .for_each(|name| world.agree(name.as_str()).set_configured_members(ids(members)));
}

/// Writes a decision about the address that ends with this number.
fn write(world: &mut World, number: u8) {
    let leader = world.until_leader().0;
    world.write(&leader, hand_over([10, 0, 0, number].into(), "a")).unwrap();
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
    ids(names).iter().for_each(|id| assert!(is_stuck(world, id.as_str()), "{id}"));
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
        recover(&mut world, lost)
            .unwrap_err()
            .contains("run `kube-vip node recover` on a node that has one")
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
