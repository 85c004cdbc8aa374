//! The holder's address next to the shared one.

use lab::net::VIP4;
use lab::{Lab, Node, NodeConfig, secs, wait_until};

/// The kernel uses the first address of an interface as the source of multicast (mDNS, SSDP).
#[test]
#[needs(Namespaces)]
fn multicast_comes_from_the_node_address_after_it_was_set_again() {
    let lab = Lab::new();
    let host = lab.host("n1");
    let node = Node::start(&host, &NodeConfig::single(&host));
    wait_until("the node holds the VIP", secs(20), || node.held());
    let own = host.ip4().to_string();
    let comes_from =
        |source: &str| host.sh("ip -o route get 224.0.0.251 oif eth0").contains(source);
    assert!(comes_from(&format!("src {own} ")));
    host.sh(&format!("ip addr del {own}/24 dev eth0; ip addr add {own}/24 dev eth0"));
    wait_until("it comes from the node address again", secs(5), || {
        comes_from(&format!("src {own} "))
    });
    assert!(host.has(VIP4) && node.held());
    assert!(!node.log().contains("another program removed"), "{}", node.log());
    assert_eq!(node.wait_status().vips[0].gains, 1, "the hold went on");
}
