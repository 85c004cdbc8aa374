//! The nodes talk to each other over eth0. The address is on eth1, in another network.

use lab::{Cluster, Lab, Node, secs, sh, wait_for, wait_until};
use std::net::TcpListener;

const VIP: &str = "10.98.0.100";

/// Connects `interface` of a host to the second switch. It has no address of its own there.
pub fn connect(host: &str, interface: &str) {
    sh(&format!(
        "ip link show br1 >/dev/null 2>&1 || ip link add br1 up type bridge mcast_snooping 0
         ip link add {host}-1 up master br1 type veth peer name {interface} netns {host}
         ip -n {host} link set {interface} up"
    ));
}

/// A provider routes the address to one of its rented servers, and passes no frames between them.
#[test]
#[needs(Namespaces)]
fn an_address_follows_its_service_where_the_nodes_are_isolated() {
    let cluster = Cluster::start_with(&Lab::new(), 3, false, |config| {
        connect(&config.id, "eth1");
        sh(&format!("bridge link set dev {}-1 isolated on", config.id));
        config.vip = VIP.parse().expect("an address");
        config.interface = "eth1".into();
        config.extra.push("healthCheck: {tcp: 81}".into());
    });
    let listen = |node: &Node| node.host.enter(|| TcpListener::bind(("0.0.0.0", 81)));
    let mut services: Vec<_> = cluster.nodes.iter().map(listen).collect();
    let holder = || cluster.nodes.iter().position(Node::held);
    let first = wait_for("status is green", secs(60), || {
        holder().filter(|_| cluster.nodes.iter().all(|node| node.run_command(&["status"]).success))
    });
    drop(services.remove(first));
    wait_until("another node has it", secs(30), || holder().is_some_and(|now| now != first));
}
