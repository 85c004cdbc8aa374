//! The VIP on its interface: announced with the right bytes, restored when somebody removes it,
//! never taken from another machine, never left behind.

use kube_vip_status::RaftRole;
use lab::fence::{has_nf_tables, lifetime};
use lab::net::{VIP4, VIP6, mac_text};
use lab::packet::{Arp, BROADCAST, unsolicited_na};
use lab::{
    ArpWatch, Backend, Capture, Cluster, Kind, Lab, Node, NodeConfig, Prober, never_within, secs,
    wait_for, wait_until,
};
use nix::sys::signal::Signal;
use std::io::Read;
use std::net::{IpAddr, Ipv6Addr, SocketAddr, TcpStream};
use std::process::Command;
use std::time::{Duration, Instant};

const SOON: Duration = secs(15);

fn gratuitous(op: u16, mac: [u8; 6]) -> Vec<u8> {
    // RFC 5944 section 4.6: the request form has an empty target MAC. The reply form has our own,
    // because Linux otherwise ignores it for new entries.
    let tha = if op == 1 { [0; 6] } else { mac };
    Arp { op, sha: mac, spa: VIP4, tha, tpa: VIP4 }.frame(BROADCAST, mac)
}

#[test]
#[needs(Namespaces)]
fn the_address_is_added_as_documented() {
    let lab = Lab::new();
    let host = lab.host("n1");
    let node = Node::start(&host, &NodeConfig::single(&host));
    wait_until("the VIP is held", SOON, || node.has_vip());
    let shown = host.show(VIP4);
    assert!(shown.contains(&format!("{VIP4}/32")), "{shown}");
    assert!(shown.contains("preferred_lft 0sec"), "source selection could choose the VIP: {shown}");
    assert!(
        !shown.contains("valid_lft forever"),
        "nothing ends the VIP if both processes die: {shown}"
    );
    let status = node.wait_status();
    assert_eq!((status.raft_role, status.term), (RaftRole::Single, 0));
    wait_until("status says held", SOON, || node.held());
    assert!(node.stop(Signal::SIGTERM).success());
    assert!(!node.has_vip(), "the VIP stayed behind");
}

/// A third host that sends nothing learns the new MAC when the holder changes.
#[test]
#[needs(Namespaces)]
fn gratuitous_arp_updates_a_silent_hosts_entry() {
    let lab = Lab::new();
    let cluster = Cluster::start(&lab, 3);
    let third = lab.host("third");
    let old = cluster.wait_settled();
    let old = &cluster.nodes[old];
    Prober::start(&third, VIP4).wait_answer(SOON);
    assert_eq!(third.neighbour(VIP4), mac_text(old.host.mac()));
    let capture = Capture::start(&third);
    assert!(old.stop(Signal::SIGTERM).success());
    let new = &cluster.nodes[cluster.wait_holder()].host;
    wait_until("the silent host's entry has moved", SOON, || {
        third.neighbour(VIP4) == mac_text(new.mac())
    });
    capture.wait_frame("gratuitous ARP, request form", &gratuitous(1, new.mac()), SOON);
    capture.wait_frame("gratuitous ARP, reply form", &gratuitous(2, new.mac()), SOON);
}

#[test]
#[needs(Namespaces)]
fn neighbour_advertisement_updates_a_silent_hosts_entry() {
    let lab = Lab::new();
    let cluster = Cluster::start_with(&lab, 3, true, |_| {});
    let third = lab.host("third");
    let old = cluster.wait_settled();
    let old = &cluster.nodes[old];
    Prober::start(&third, VIP6).wait_answer(SOON);
    assert_eq!(third.neighbour(VIP6), mac_text(old.host.mac()));
    let capture = Capture::start(&third);
    assert!(old.stop(Signal::SIGTERM).success());
    let new = &cluster.nodes[cluster.wait_holder()].host;
    wait_until("the silent host's entry has moved", SOON, || {
        third.neighbour(VIP6) == mac_text(new.mac())
    });
    // RFC 4861 section 4.4: the source is an address of the interface. The sender chooses which
    // one.
    let addresses = &unsolicited_na(new.mac(), VIP6, VIP6)[..12];
    let frame = wait_for("an advertisement to all nodes is seen", SOON, || {
        capture
            .frames()
            .into_iter()
            .map(|frame| frame.bytes)
            .find(|bytes| bytes.starts_with(addresses))
    });
    let source = Ipv6Addr::from(<[u8; 16]>::try_from(&frame[22..38]).expect("16 bytes"));
    assert!(
        source == VIP6 || source.is_unicast_link_local() || source == new.ip6(),
        "source {source}"
    );
    assert_eq!(
        lab::observe::hex(&frame),
        lab::observe::hex(&unsolicited_na(new.mac(), source, VIP6))
    );
}

#[test]
#[needs(Namespaces)]
fn a_vip_added_by_hand_is_reported_and_left_alone() {
    let lab = Lab::new();
    let host = lab.host("n1");
    for prefix in [32, 24] {
        host.sh(&format!("ip addr add {VIP4}/{prefix} dev eth0"));
        let before = host.show(VIP4);
        let node = Node::start(&host, &NodeConfig::single(&host));
        let mentioned = || {
            node.log().lines().any(|line| {
                line.contains(&VIP4.to_string()) && line.contains("another program has")
            })
        };
        wait_until("the log says that somebody else put the VIP there", SOON, mentioned);
        never_within("the foreign address was touched or claimed", secs(2), || {
            let now = host.show(VIP4);
            (now != before || node.status().is_some_and(|s| s.vips[0].held)).then_some(now)
        });
        node.stop(Signal::SIGTERM);
        host.run(lab::node::kube_vip().args(["node", "cleanup"]).arg("-c").arg(node.file()));
        assert_eq!(host.show(VIP4), before, "stopping or cleaning up touched a foreign address");
        host.sh(&format!("ip addr del {VIP4}/{prefix} dev eth0"));
    }
}

#[test]
#[needs(Namespaces)]
fn a_removed_vip_is_restored_and_announced() {
    let lab = Lab::new();
    for (v6, vip) in [(false, IpAddr::V4(VIP4)), (true, IpAddr::V6(VIP6))] {
        let (host, third) =
            (lab.host(if v6 { "m1" } else { "n1" }), lab.host(if v6 { "t6" } else { "t4" }));
        let node = Node::start(&host, &NodeConfig { vip, ..NodeConfig::single(&host) });
        wait_until("the VIP is held", SOON, || node.has_vip());
        wait_until("status says held", SOON, || node.held());
        // Wait until the first announcements are over, so that the next one is caused by the
        // removal.
        let capture = Capture::start(&third);
        let frame =
            if v6 { unsolicited_na(host.mac(), VIP6, VIP6) } else { gratuitous(1, host.mac()) };
        let heard_since = |since: Instant| {
            capture.frames().iter().any(|f| f.at >= since && f.bytes[..14] == frame[..14])
        };
        let capturing_since = Instant::now();
        wait_until("the first announcements are over", secs(20), || {
            capturing_since.elapsed() > secs(2) && !heard_since(Instant::now() - secs(2))
        });
        for round in 0..3 {
            let before = Instant::now();
            host.sh(&format!(
                "ip addr del {} dev eth0",
                if v6 { format!("{vip}/128") } else { format!("{vip}/32") }
            ));
            let removed = Instant::now();
            wait_until("the VIP is back", secs(5), || node.has_vip());
            println!(
                "{vip} back within {:?} of its removal, ip(8) calls included",
                removed.elapsed()
            );
            if round == 0 {
                wait_until("it is announced again", secs(5), || heard_since(before));
            }
        }
        assert_eq!(
            node.wait_status().vips[0].gains,
            1,
            "a removal by a third party is not a loss of the hold"
        );
        assert!(node.stop(Signal::SIGTERM).success());
        assert!(!node.has_vip());
    }
}

#[test]
#[needs(Namespaces)]
fn an_ipv6_vip_works_end_to_end() {
    let lab = Lab::new();
    let web = lab.host("web");
    let backend = Backend::start_on(&web, web.ip6().into(), 8080, Kind::Name);
    let cluster =
        Cluster::start_with(&lab, 3, true, |c| c.balancer("web", 80, true, &[backend.yaml()]));
    let ask = || -> Option<String> {
        let to = SocketAddr::from((VIP6, 80));
        let mut stream = cluster.client.enter(|| TcpStream::connect_timeout(&to, secs(1))).ok()?;
        stream.set_read_timeout(Some(secs(2))).ok()?;
        let mut text = String::new();
        stream.read_to_string(&mut text).ok()?;
        Some(text)
    };
    let old = cluster.wait_settled();
    assert!(cluster.nodes[old].host.show(VIP6).contains(&format!("{VIP6}/128")));
    wait_until("the backend answers through the VIP", SOON, || ask().as_deref() == Some("web\n"));
    assert!(cluster.nodes[old].stop(Signal::SIGTERM).success());
    cluster.wait_holder_other_than(old);
    wait_until("it answers through the next holder", SOON, || ask().as_deref() == Some("web\n"));
}

/// Kills both processes of a holder at a moment when its VIP has seconds left to live.
fn kill_and_leave_the_vip(node: &Node) {
    // Without a fence, lifetimes are always short.
    wait_until("the VIP has a long lifetime", SOON, || {
        !has_nf_tables() || lifetime(&node.host, VIP4.into()) >= secs(6)
    });
    node.kill_both();
    assert!(node.has_vip(), "nothing was left to remove");
}

/// Both processes of a holder die at once, and the address is still there when the program starts
/// again. Without a fence, it could expire before that.
#[test]
#[needs(Namespaces, NfTables)]
fn leftover_addresses_are_removed_at_start() {
    // A long lease gives the address a long lifetime, so that the cleanup at start removes it and not
    // the kernel.
    let cluster = Cluster::start_with(&Lab::new(), 3, false, |c| c.lease = "10s".into());
    let node = &cluster.nodes[cluster.wait_settled()];
    kill_and_leave_the_vip(node);

    // The daemon only starts when the keeper has cleaned up.
    node.restart();
    node.wait_status();
    assert!(!node.has_vip(), "the leftover is still there");
    node.wait_for_log("an earlier run left behind", SOON);
    cluster.wait_settled();
}

#[test]
#[needs(Namespaces)]
fn cleanup_removes_only_our_addresses() {
    let lab = Lab::new();
    let host = lab.host("n1");
    let node = Node::start(&host, &NodeConfig::single(&host));
    wait_until("the VIP is held", SOON, || node.has_vip());
    host.sh("ip addr add 10.99.0.200/32 dev eth0");
    kill_and_leave_the_vip(&node);
    let out = host.run(lab::node::kube_vip().args(["node", "cleanup"]).arg("-c").arg(node.file()));
    assert!(out.status.success(), "{}", String::from_utf8_lossy(&out.stderr));
    assert!(!node.has_vip(), "cleanup left the VIP");
    assert!(host.has([10, 99, 0, 200]) && host.has(host.ip4()), "cleanup took a foreign address");
    let again =
        host.run(lab::node::kube_vip().args(["node", "cleanup"]).arg("-c").arg(node.file()));
    assert!(again.status.success(), "cleaning twice is no error");
}

#[test]
#[needs(Namespaces)]
fn disable_vip_balances_without_an_address() {
    let lab = Lab::new();
    let (host, web, client) = (lab.host("n1"), lab.host("web"), lab.host("client"));
    let backend = Backend::start(&web, 8080, Kind::Name);
    let mut config = NodeConfig::single(&host);
    config.balancer("web", 80, false, &[backend.yaml()]);
    let node = Node::start_with(&host, &config, &["-d"]);
    let ask = || {
        client.enter(|| TcpStream::connect_timeout(&SocketAddr::from((host.ip4(), 80)), secs(1)))
    };
    wait_until("it balances", SOON, || {
        let mut text = String::new();
        ask().is_ok_and(|mut s| s.read_to_string(&mut text).is_ok()) && text == "web\n"
    });
    assert!(!node.has_vip() && !node.held(), "disableVIP took the VIP");
    assert!(node.stop(Signal::SIGTERM).success());
}

#[test]
#[needs(Namespaces)]
fn a_second_node_on_the_machine_leaves_the_vip_alone() {
    let lab = Lab::new();
    let (host, client) = (lab.host("n1"), lab.host("client"));
    let first = Node::start(&host, &NodeConfig::single(&host));
    wait_until("the VIP is held", SOON, || first.has_vip());
    let watch = ArpWatch::start(&client, VIP4);
    let second = NodeConfig { id: "second".into(), port: 10001, ..NodeConfig::single(&host) };
    let second = Node::start(&host, &second);
    wait_until("the second one shows the reason", SOON, || {
        second.run_command(&["status"]).stdout.contains("another program has added the VIP")
    });
    assert!(!second.held());
    assert!(first.has_vip() && first.held() && !first.ended(), "the first was disturbed");
    watch.wait_answer_by(&host, SOON);
}

/// A network manager that doesn't know the address may remove it whenever it sees it.
#[test]
#[needs(Namespaces)]
fn an_address_that_keeps_being_removed_goes_to_another_node() {
    let cluster = Cluster::start(&Lab::new(), 3);
    let first = cluster.wait_settled();
    let host = &cluster.nodes[first].host;
    let remove = format!("ip addr del {}/32 dev eth0 2>/dev/null", cluster.vip);
    let line = format!("while :; do {remove}; sleep 0.02; done");
    let _remover = host.spawn("remover", Command::new("sh").args(["-c", &line]));
    cluster.wait_holder_other_than(first);
    cluster.nodes[first]
        .wait_for_log("another program on this host keeps removing the VIP", secs(5));
}
