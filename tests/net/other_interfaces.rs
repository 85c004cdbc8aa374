//! Machines that have the VIP on another interface too: kube-proxy in IPVS mode adds it
//! to `kube-ipvs0`, and direct routing by LVS needs it on `lo`.

use lab::net::VIP4;
use lab::{ArpWatch, Cluster, Lab, secs, wait_until};

fn one_node_has_it_on_the_network(interface: &str) {
    let lab = Lab::new();
    let cluster = Cluster::start_with(&lab, 3, false, |config| {
        // A bridge without ports is like a dummy interface, which some kernels don't have.
        lab::sh(&format!(
            "ip -n {0} link add kube-ipvs0 type bridge; ip -n {0} addr add {VIP4}/32 dev {interface}
             ip netns exec {0} sh -c 'echo 1 > /proc/sys/net/ipv4/conf/all/arp_ignore'", // as both require
            config.id
        ));
    });
    let arp = ArpWatch::start(&cluster.client, VIP4);
    let holders = || -> Vec<usize> {
        let is_holder = |n: &usize| cluster.nodes[*n].held();
        (0..3).filter(is_holder).collect()
    };
    wait_until("a node holds the VIP", secs(30), || holders().len() == 1);
    let old = holders()[0];
    arp.wait_answer_by(&cluster.nodes[old].host, secs(10));
    let next = &cluster.nodes[(old + 1) % 3];
    wait_until("the VIP moves", secs(30), || {
        next.run_command(&["handover", "--to", next.id()]).success
    });
    arp.wait_answer_by(&next.host, secs(10));
    next.host.unplug();
    wait_until("another node takes it", secs(30), || {
        arp.last().is_some_and(|answer| answer.mac != next.host.mac())
    });
    arp.assert_one_holder();
    for node in &cluster.nodes {
        let copy = node.host.sh(&format!("ip addr show dev {interface}"));
        assert!(copy.contains(&VIP4.to_string()), "the copy was removed: {copy}");
    }
}

/// With `arp_ignore=0`, only the kernel fence keeps the copies silent.
#[test]
#[needs(Namespaces, NfTables)]
fn copies_stay_silent_while_the_address_moves() {
    let cluster = Cluster::start_with(&Lab::new(), 3, false, |config| {
        lab::sh(&format!("ip -n {} addr add {VIP4}/32 dev lo", config.id));
    });
    wait_until("a node holds the VIP", secs(30), || cluster.nodes.iter().any(lab::Node::held));
    let arp = ArpWatch::start_every(&cluster.client, VIP4, lab::ms(2));
    let first = cluster.nodes.iter().position(lab::Node::held).expect("a holder");
    for n in first + 1..first + 9 {
        let next = &cluster.nodes[n % 3];
        wait_until("the VIP moves", secs(30), || {
            next.run_command(&["handover", "--to", next.id()]).success
        });
        arp.wait_answer_by(&next.host, secs(10));
    }
    let moves = arp.answers().windows(2).filter(|pair| pair[0].mac != pair[1].mac).count();
    assert_eq!(moves, 8, "a copy answered\n{}", arp.story());
}

#[test]
#[needs(Namespaces)]
fn one_node_answers_if_all_have_the_address_on_lo() {
    one_node_has_it_on_the_network("lo");
}

#[test]
#[needs(Namespaces)]
fn one_node_answers_if_kube_proxy_added_the_address_to_all() {
    one_node_has_it_on_the_network("kube-ipvs0");
}
