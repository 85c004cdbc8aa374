//! Machines that have the shared address on another interface too: kube-proxy in IPVS mode adds it
//! to `kube-ipvs0`, and direct routing by LVS needs it on `lo`.
use crate::fence::{is_solicited, start_keeper};

use kube_vip::keeper::{HoldId, frames};
use lab::net::{VIP4, VIP6};
use lab::packet::PacketSocket;
use lab::{ArpWatch, Cluster, Host, Lab, isolated, secs, wait_until};
use nix::sys::signal::Signal;
use std::time::Instant;

fn one_node_has_it_on_the_network(name: &str, interface: &str) {
    isolated(name, || {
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
        wait_until("a node holds the address", secs(30), || holders().len() == 1);
        let old = holders()[0];
        arp.wait_answer_by(&cluster.nodes[old].host, secs(10));
        let next = &cluster.nodes[(old + 1) % 3];
        wait_until("the address moves", secs(30), || {
            next.run_command(&["handover", "--to", next.id()]).0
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
    });
}

/// With `arp_ignore=0`, only the kernel fence keeps the copies silent.
#[test]
fn copies_stay_silent_while_the_address_moves() {
    if lab::emulator_has_no_nftables() {
        return;
    }
    isolated("copies_stay_silent_while_the_address_moves", || {
        let cluster = Cluster::start_with(&Lab::new(), 3, false, |config| {
            lab::sh(&format!("ip -n {} addr add {VIP4}/32 dev lo", config.id));
        });
        wait_until("a node holds the address", secs(30), || {
            cluster.nodes.iter().any(lab::Node::held)
        });
        let arp = ArpWatch::start_every(&cluster.client, VIP4, lab::ms(2));
        let first = cluster.nodes.iter().position(lab::Node::held).expect("a holder");
        for n in first + 1..first + 9 {
            let next = &cluster.nodes[n % 3];
            wait_until("the address moves", secs(30), || {
                next.run_command(&["handover", "--to", next.id()]).0
            });
            arp.wait_answer_by(&next.host, secs(10));
        }
        let moves = arp.answers().windows(2).filter(|pair| pair[0].mac != pair[1].mac).count();
        assert_eq!(moves, 8, "a copy answered\n{}", arp.story());
    });
}

/// Asks one host for the VIP, like a neighbour that has known it before. Returns true if it answers.
fn is_asked_directly(from: &Host, to: &Host) -> bool {
    from.enter(|| {
        let socket = PacketSocket::open();
        let probe = frames::build_frame(frames::FrameKind::Probe, socket.mac, VIP4.into());
        let mut question = probe.expect("an ARP request").as_bytes().to_vec();
        question[..6].copy_from_slice(&to.mac());
        socket.send(&question);
        let (end, mut buffer) = (Instant::now() + lab::ms(300), [0; 2048]);
        while let Some(n) = socket.receive(&mut buffer, end) {
            if frames::parse_claim(&buffer[..n], VIP4.into()).is_some_and(|mac| mac == to.mac()) {
                return true;
            }
        }
        false
    })
}

/// kube-proxy adds the address of a new Service to all nodes at once, whether or not a keeper runs.
#[test]
fn only_local_clients_find_a_copy_without_a_hold() {
    isolated("copies::only_local_clients_find_a_copy_without_a_hold", || {
        if lab::emulator_has_no_nftables() {
            return;
        }
        let lab = Lab::new();
        let (host, client) = (lab.host("n1"), lab.host("client"));
        lab::sh(
            "ip netns add pod; ip link add pod0 netns n1 type veth peer name eth0 netns pod
             ip -n n1 link set pod0 address 02:99:99:00:00:01 up; ip -n n1 addr add 10.98.0.1/24 dev pod0
             ip -n pod addr add 10.98.0.2/24 dev eth0; ip -n pod link set eth0 up
             ip -n pod route add default via 10.98.0.1",
        );
        let ask_as_pod = || lab::sh(&format!("ip netns exec pod ping -c 1 -W 5 {VIP4}"));
        let mut k = start_keeper(&host, VIP4.into());
        let watch = ArpWatch::start(&client, VIP4);
        host.sh(&format!(
            "ip link add kube-ipvs0 type bridge; ip addr add {VIP4}/32 dev kube-ipvs0
             ip addr add {VIP6}/128 dev kube-ipvs0"
        ));
        let assert_hidden = |when: &str| {
            assert!(!is_asked_directly(&client, &host), "{when}: a neighbour was answered");
            assert!(!is_solicited(&client, lab::ms(100)), "{when}: answered with IPv6");
            let round = watch.rounds();
            wait_until("20 more questions are asked", secs(10), || watch.rounds() > round + 20);
            assert_eq!(watch.answers().len(), 0, "{when}: the copy answered\n{}", watch.story());
            ask_as_pod();
        };
        assert_hidden("beside a keeper");
        k.signal(Signal::SIGKILL);
        k.wait_exit();
        assert_hidden("after the keeper was killed");
        k = start_keeper(&host, VIP4.into());
        drop(k.link.take()); // like a daemon that was killed
        k.wait_exit();
        assert_hidden("after the daemon was killed");
        k = start_keeper(&host, VIP4.into());
        assert_hidden("after a restart");
        k.expect_held(HoldId { node: 7, run: 1, number: 1 });
        watch.wait_answer_by(&host, secs(10));
        k.signal(Signal::SIGSTOP);
        watch.wait_silence(20, secs(10));
        ask_as_pod();
        k.signal(Signal::SIGKILL);
    });
}

#[test]
fn one_node_answers_if_all_have_the_address_on_lo() {
    one_node_has_it_on_the_network("one_node_answers_if_all_have_the_address_on_lo", "lo");
}

#[test]
fn one_node_answers_if_kube_proxy_added_the_address_to_all() {
    one_node_has_it_on_the_network(
        "one_node_answers_if_kube_proxy_added_the_address_to_all",
        "kube-ipvs0",
    );
}
