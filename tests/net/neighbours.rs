//! Every neighbour follows the address, also if that is a router's.

use lab::net::{VIP4, VIP6, mac_text};
use lab::{Cluster, Host, Lab, Node, NodeConfig, secs, wait_until};
use std::net::IpAddr;

/// Makes a host believe that an address is elsewhere, and never ask again.
fn mislead(host: &Host, address: IpAddr) {
    host.sh(&format!("ip neigh replace {address} lladdr 02:00:00:00:00:77 dev eth0 nud stale"));
}

fn start_single(host: &Host, vips: &[&str]) -> Node {
    let vips = vips.iter().map(|vip| format!("\"{vip}\"")).collect();
    Node::start(host, &NodeConfig { vips, ..NodeConfig::single(host) })
}

#[test]
#[needs(Namespaces)]
fn a_new_mac_address_is_announced() {
    let lab = Lab::new();
    let (host, client) = (lab.host("n1"), lab.host("client"));
    mislead(&client, VIP6.into());
    let _node = start_single(&host, &[&VIP6.to_string()]);
    // The third announcement is the last one for 45 s.
    for _ in 0..3 {
        let is_told = || client.neighbour(VIP6).contains(&mac_text(host.mac()));
        wait_until("it is announced", secs(60), is_told);
        mislead(&client, VIP6.into());
    }
    host.sh("ip link set eth0 address 02:00:00:00:00:42");
    wait_until("the client knows", secs(20), || client.neighbour(VIP6).contains(":42"));
}

#[test]
#[needs(Namespaces)]
fn a_router_that_ignores_announcements_follows() {
    let lab = Lab::new();
    let (host, router) = (lab.host("n1"), lab.host("router"));
    router.sh("cd /proc/sys/net; echo 1 | tee ipv4/conf/*/drop_gratuitous_arp ipv6/conf/*/drop_unsolicited_na");
    host.sh(&format!(
        "ip route add default via {}; ip route add default via {}",
        router.ip4(),
        router.ip6()
    ));
    let vips: [IpAddr; 2] = [VIP4.into(), VIP6.into()];
    for vip in vips.iter() {
        mislead(&router, *vip);
    }
    let _node = start_single(&host, &[&VIP4.to_string(), &VIP6.to_string()]);
    let is_told = |vip: &IpAddr| router.neighbour(*vip).contains(&mac_text(host.mac()));
    wait_until("the router knows both", secs(20), || vips.iter().all(is_told));
}

/// Otherwise its clients would drop their default route.
#[test]
#[needs(Namespaces)]
fn a_link_local_address_of_a_router_is_announced_as_one() {
    let lab = Lab::new();
    let (host, client, address) = (lab.host("n1"), lab.host("client"), "fe80::1");
    let vip: IpAddr = address.parse().expect("an address");
    host.sh("echo 1 > /proc/sys/net/ipv6/conf/all/forwarding");
    mislead(&client, vip);
    let _node = start_single(&host, &[address]);
    let entry = || client.sh("ip neigh show fe80::1");
    wait_until("the client knows", secs(20), || entry().contains(&mac_text(host.mac())));
    assert!(entry().contains("router"), "{}", entry());
}

#[test]
#[needs(Namespaces)]
fn an_address_that_is_alone_in_its_network_has_a_route() {
    let host = Lab::new().host("n1");
    let (public, own) = ([203, 0, 113, 10], [203, 0, 113, 11]);
    let node = start_single(&host, &["203.0.113.10/29", "10.99.0.100/24"]);
    wait_until("it has both", secs(20), || host.has(public) && node.has_vip());
    assert!(host.sh("ip route get 203.0.113.9").contains("dev eth0 src 203.0.113.10"));
    assert!(host.show(VIP4).contains("/32"), "its network has a route already");
    // The kernel makes that a secondary address, which would be removed with the shared one.
    host.sh("ip addr add 203.0.113.11/29 dev eth0");
    wait_until("it steps back", secs(20), || host.show(public).contains("/32"));
    assert!(host.has(own) && host.sh("ip route get 203.0.113.9").contains("src 203.0.113.11"));
}

/// As on a host that starts its containers. The kernel drops events if they come faster than they are read.
#[test]
#[needs(Namespaces, Processor)]
fn hundreds_of_new_interfaces_move_nothing() {
    let cluster = Cluster::start(&Lab::new(), 3);
    let first = cluster.wait_settled();
    let node = &cluster.nodes[first];
    node.host.sh("echo 1 > /proc/sys/net/ipv6/conf/default/disable_ipv6 
         for n in $(seq 300); do echo link add v$n up type veth peer w$n; done | ip -batch -
         for n in $(seq 300); do echo link set w$n up; done | ip -batch -");
    assert_eq!((cluster.wait_settled(), node.wait_status().vips[0].gains), (first, 1));
    node.host.unplug();
    node.wait_for_log("link is down", secs(20));
}
