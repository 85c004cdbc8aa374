//! Configurations, and nodes whose disks are full.

use crate::consensus::world::{ADDRESS, World, hand_over, id, ids};
use kube_vip_cluster::consensus::ClusterCommand;
use kube_vip_status::RaftRole;
use std::time::Duration;

#[test]
#[needs(Namespaces)]
fn a_node_whose_disk_is_full_learns_decisions_and_sends_commands() {
    // a is the first leader.
    for full in ["c", "a"] {
        let mut world = World::new();
        let disk = world.state_dir(&id(full)).display().to_string();
        lab::sh(&format!("mkdir {disk}; mount -t tmpfs -o size=64k none {disk}"));
        world.start("abc", "abc");
        world.until_members("abc", "abc");
        world.run(Duration::from_secs(1));
        lab::sh(&format!("cat /dev/zero > {disk}/fill || true"));
        let write = |world: &mut World, name: &str, command| {
            let agree = world.agree(name);
            world.on(&id(name), async move { agree.write_with_retry(command).await }).unwrap();
        };

        write(&mut world, "b", ClusterCommand::SetCordon { node: id("b"), is_cordoned: true });
        let is_cordoned = |w: &World| w.agree(full).state().cordoned.contains(&id("b"));
        let took = world.until("the cordon is known", is_cordoned);
        assert!(took < Duration::from_secs(1), "{took:?}");
        assert!(!world.agree(full).raft_status().is_disk_ok);

        write(&mut world, full, hand_over(ADDRESS, "c"));
        world.until_handed_to("abc", "c");

        world.start("d", "abcd");
        for name in ["a", "b", "c"] {
            world.agree(name).set_configured_members(ids("abcd"));
        }
        world.until_members("abcd", "abcd");
        assert_eq!(world.agree(full).members(), world.agree("b").members());

        world.kill(full);
        world.start(full, "abcd");
        world.until("it knows all that again", |w| is_cordoned(w) && w.members(full) == "abcd");
        world.run(Duration::from_secs(70));
        let agree = world.agree(full);
        assert!(!world.on(&id(full), async move { agree.is_stuck(Default::default()) }));

        lab::sh(&format!("rm {disk}/fill"));
        write(&mut world, "b", hand_over(ADDRESS, "d"));
        world.until("it follows again", |w| w.agree(full).raft_status().role == RaftRole::Follower);
        world.until_handed_to("abcd", "d");
        world.kill(full);
        lab::sh(&format!("umount -l {disk}"));
    }
}
