//! Paths between the nodes that drop long packets without an error, as some tunnels and switches
//! do.

use lab::{Host, Lab, Node, NodeConfig, secs, sh, wait_until};
use std::net::Ipv6Addr;

/// Heartbeats for this many addresses don't fit into one packet.
const ADDRESS_COUNT: u16 = 50;

#[test]
#[needs(Namespaces)]
fn many_addresses_are_held_if_only_short_packets_arrive() {
    let lab = Lab::new();
    let hosts: Vec<Host> = (1..=3).map(|n| lab.host(&format!("n{n}"))).collect();
    for n in 1..=3 {
        // Otherwise the kernel passes several packets on as one, and their length isn't checked.
        sh(&format!("ip -n n{n} link set eth0 gso_max_segs 1; ip link set p{n} mtu 1280"));
    }
    let vips: Vec<Ipv6Addr> =
        (0..ADDRESS_COUNT).map(|n| Ipv6Addr::new(0xfd00, 0x99, 0, 0, 0, 0, 0, 0x100 + n)).collect();
    let start = |host: &Host| {
        let mut config = NodeConfig::member(host, &hosts, true);
        config.vips = vips.iter().map(|vip| format!("\"{vip}\"")).collect();
        Node::start(host, &config)
    };
    let _nodes: Vec<Node> = hosts.iter().map(start).collect();
    wait_until("each address is on a node", secs(60), || {
        let held: String =
            hosts.iter().map(|host| host.sh("ip -6 -o addr show dev eth0")).collect();
        vips.iter().all(|vip| held.contains(&format!(" {vip}/128 ")))
    });
}
