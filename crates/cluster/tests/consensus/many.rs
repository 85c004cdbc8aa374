//! Thousands of addresses.

use crate::world::{World, id};
use kube_vip_cluster::consensus::{AssignmentReason, ClusterCommand};
use std::net::IpAddr;

fn assign(numbers: std::ops::Range<u32>, to: &str) -> ClusterCommand {
    ClusterCommand::Assign {
        addresses: numbers.map(|n| IpAddr::from(n.to_be_bytes())).collect(),
        to: id(to),
        run: 7,
        reason: AssignmentReason::First,
    }
}

#[test]
fn one_command_assigns_thousands_of_addresses() {
    let mut world = World::new();
    world.start("abc", "abc");
    let (leader, _) = world.until_leader();
    world.write(&leader, assign(0..4000, "a")).unwrap();
    world.until("all know the addresses", |w| {
        ["a", "b", "c"].iter().all(|name| w.agree(name).state().assignments.len() == 4000)
    });
    world.write(&leader, assign(4000..5000, "b")).unwrap();
    let why = world.write(&leader, assign(5000..21_000, "c")).unwrap_err();
    assert!(why.contains("are too many addresses"), "{why}");
    let removed = (0..300_u32).map(|n| IpAddr::from(n.to_be_bytes()));
    world.write(&leader, ClusterCommand::RemoveAddresses(removed.collect())).unwrap();
    world.until("all know the rest", |w| {
        ["a", "b", "c"].iter().all(|name| w.agree(name).state().assignments.len() == 4700)
    });
    world.kill("abc");
    world.start("abc", "abc");
    world.until("it has read them", |w| w.agree("b").state().assignments.len() == 4700);
}
