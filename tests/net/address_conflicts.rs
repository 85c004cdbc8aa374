//! Other machines that use one of the cluster's addresses: a typing mistake, a copied SD card, or
//! an administrator's own command.

use kube_vip_keeper::frames::{self, FrameKind};
use lab::net::mac_text;
use lab::packet::{Arp, PacketSocket};
use lab::{Cluster, Host, Lab, Node, NodeConfig, ms, secs, wait_until};
use nix::sys::signal::Signal;
use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Instant;

fn remove(host: &Host, address: IpAddr) {
    host.sh(&format!(
        "ip address del {address}/{} dev eth0",
        if address.is_ipv6() { 64 } else { 24 }
    ));
}

/// The configured VIP is already that of the router.
fn a_new_cluster_leaves_it_alone(v6: bool) {
    let lab = Lab::new();
    let router = lab.host("router");
    let vip: IpAddr = if v6 { lab::net::VIP6.into() } else { lab::net::VIP4.into() };
    router.add_address(vip);
    let cluster = Cluster::start_with(&lab, 3, v6, |_| {});
    for node in &cluster.nodes {
        let line = node.wait_for_log("uses the VIP, so no node holds", secs(20));
        assert!(
            line.contains(&vip.to_string()) && line.contains(&mac_text(router.mac())),
            "{line}"
        );
        assert_eq!(node.wait_status().vips[0].gains, 0, "{}", node.log());
    }
    assert!(cluster.holders().is_empty());
    remove(&router, vip);
    wait_until("a node takes the VIP, now that it is free", secs(60), || {
        cluster.holders().len() == 1
    });
}

#[test]
#[needs(Namespaces)]
fn a_new_cluster_leaves_an_address_in_use_alone() {
    a_new_cluster_leaves_it_alone(false);
}

#[test]
#[needs(Namespaces)]
fn a_new_cluster_leaves_an_ipv6_address_in_use_alone() {
    a_new_cluster_leaves_it_alone(true);
}

/// Gives the address to another machine while no node has it. After `resume`, the nodes must leave
/// it alone until that machine has given it up.
fn assert_left_alone(stranger: &Host, nodes: &[Node], resume: impl FnOnce()) {
    let vip = nodes[0].config.vip;
    stranger.add_address(vip);
    resume();
    let mac = Some(mac_text(stranger.mac()));
    wait_until("a node has found the other machine", secs(30), || {
        assert!(!nodes.iter().any(Node::has_vip), "a node took the address of another machine");
        let status = nodes[0].status();
        status.is_some_and(|s| !s.vips[0].held && s.vips[0].last_conflict == mac)
    });
    remove(stranger, vip);
    wait_until("a node takes the VIP, now that it is free", secs(40), || {
        nodes.iter().any(Node::has_vip)
    });
}

/// Waits until the node doesn't rely on the last holder any more. It does for the lease of 4 s and
/// 3 s more, and `status` rounds to whole seconds.
fn wait_unconfirmed(node: &Node) {
    wait_until("the address has had no holder for a while", secs(20), || {
        let status = node.wait_status();
        status.vips[0].nobody_since.is_some_and(|since| status.at > since + 8)
    });
}

#[test]
#[needs(Namespaces)]
fn restarted_nodes_leave_the_address_to_a_machine_that_got_it_meanwhile() {
    let lab = Lab::new();
    let cluster = Cluster::start(&lab, 3);
    cluster.wait_settled();
    for node in &cluster.nodes {
        node.stop(Signal::SIGTERM);
    }
    assert_left_alone(&lab.host("stranger"), &cluster.nodes, || {
        cluster.nodes.iter().for_each(Node::restart)
    });
}

#[test]
#[needs(Namespaces)]
fn a_quorum_that_returns_leaves_an_ipv6_address_to_a_machine_that_got_it() {
    let lab = Lab::new();
    let cluster = Cluster::start_with(&lab, 3, true, |_| {});
    cluster.wait_settled();
    cluster.nodes[1..].iter().for_each(|node| node.host.detach());
    wait_until("nobody has the VIP", secs(20), || cluster.holders().is_empty());
    cluster.nodes.iter().for_each(wait_unconfirmed);
    let attach = || cluster.nodes[1..].iter().for_each(|node| node.host.attach());
    assert_left_alone(&lab.host("stranger"), &cluster.nodes, attach);
}

/// What a frozen node says or reads when it continues is old, and doesn't show that the address is free.
#[test]
#[needs(Namespaces)]
fn a_frozen_node_that_continues_leaves_the_address_to_a_machine_that_got_it() {
    let lab = Lab::new();
    let cluster = Cluster::start(&lab, 2);
    let stranger = lab.host("stranger");
    let frozen = cluster.wait_settled();
    cluster.nodes[frozen].signal_daemon(Signal::SIGSTOP);
    wait_until("nobody has the VIP", secs(20), || !cluster.nodes.iter().any(Node::has_vip));
    wait_unconfirmed(&cluster.nodes[1 - frozen]);
    let resume = || cluster.nodes[frozen].signal_daemon(Signal::SIGCONT);
    assert_left_alone(&stranger, &cluster.nodes, resume);
}

#[test]
#[needs(Namespaces)]
fn a_single_node_that_starts_leaves_an_address_in_use_alone() {
    let lab = Lab::new();
    let host = lab.host("n1");
    let nodes = [Node::start(&host, &NodeConfig::single(&host))];
    wait_until("it has the VIP", secs(20), || nodes[0].has_vip());
    nodes[0].stop(Signal::SIGTERM);
    assert_left_alone(&lab.host("stranger"), &nodes, || nodes[0].restart());
}

/// Like a sleeping phone or a busy router, the owner answers only after half a second.
#[test]
#[needs(Namespaces)]
fn a_new_cluster_leaves_an_address_alone_whose_owner_answers_late() {
    let lab = Lab::new();
    let owner = lab.host("owner");
    let (vip, mac) = (IpAddr::from(lab::net::VIP4), owner.mac());
    let answer = frames::build_frame(FrameKind::AnnounceReply, mac, vip).expect("a frame");
    let (done, end) = (AtomicBool::new(false), Instant::now() + secs(60));
    std::thread::scope(|scope| {
        scope.spawn(|| {
            owner.enter(|| {
                let (socket, mut buffer, mut asked) = (PacketSocket::open(), [0; 256], Vec::new());
                while !done.load(Relaxed) && Instant::now() < end {
                    let heard = socket.receive(&mut buffer, Instant::now() + ms(10));
                    let question = heard
                        .and_then(|n| Arp::parse(&buffer[..n]))
                        .filter(|arp| IpAddr::from(arp.tpa) == vip);
                    asked.extend(question.filter(|arp| arp.sha != mac).map(|_| Instant::now()));
                    let due = asked.iter().filter(|at| at.elapsed() >= ms(500)).count();
                    asked.drain(..due).for_each(|_| socket.send(answer.as_bytes()));
                }
            });
        });
        let cluster = Cluster::start(&lab, 3);
        for node in &cluster.nodes {
            node.wait_for_log("uses the VIP, so no node holds", secs(20));
            assert_eq!(node.wait_status().vips[0].gains, 0, "{}", node.log());
        }
        done.store(true, Relaxed);
    });
}

/// Another machine has a node's address, e.g. because an SD card was copied.
fn a_nodes_node_address_elsewhere_is_reported(v6: bool) {
    let lab = Lab::new();
    let cluster = Cluster::start_with(&lab, 3, v6, |_| {});
    let copy = lab.host("copy");
    let before = cluster.wait_settled();
    let node = &cluster.nodes[(before + 1) % 3];
    copy.add_address(node.config.address);
    let line = node.wait_for_log("has the same address as this node", secs(30));
    let mac = mac_text(copy.mac());
    assert!(line.contains(&mac) && line.contains(&node.config.address.to_string()), "{line}");
    wait_until("status names it", secs(10), || {
        node.run_command(&["status"]).stdout.contains(&format!("another machine ({mac})"))
    });
    remove(&copy, node.config.address);
    wait_until("status forgets it", secs(60), || !node.has_problem("nodeAddressClaimed"));
    assert_eq!(node.log().matches("has the same address").count(), 1, "{}", node.log());
    assert_eq!(cluster.nodes[before].wait_status().vips[0].gains, 1, "the address stayed");
}

#[test]
#[needs(Namespaces)]
fn another_machine_with_a_nodes_node_address_is_reported() {
    a_nodes_node_address_elsewhere_is_reported(false);
}

#[test]
#[needs(Namespaces)]
fn another_machine_with_a_nodes_own_ipv6_address_is_reported() {
    a_nodes_node_address_elsewhere_is_reported(true);
}

fn a_shared_address_added_by_hand_is_reported(v6: bool) {
    let lab = Lab::new();
    let cluster = Cluster::start_with(&lab, 3, v6, |_| {});
    let before = cluster.wait_settled();
    let node = &cluster.nodes[(before + 1) % 3];
    node.host.add_address(cluster.vip);
    node.wait_for_log(&format!("another program has {}", cluster.vip), secs(5));
    wait_until("status names it", secs(5), || {
        node.run_command(&["status"]).stdout.contains("another program has added the VIP")
    });

    // Neither the holder's own address nor a copy for direct routing is a reason to refuse.
    let holder = &cluster.nodes[before];
    holder.host.sh(&format!("ip address add {} dev lo", cluster.vip));
    let checked = holder.run_command(&["check", "--here"]);
    assert!(checked.success, "{}", checked.stderr);
    holder.host.sh(&format!("ip address flush dev lo to {}", cluster.vip));

    let refused = node.run_command(&["check", "--here"]);
    let remedy = refused.stderr.lines().last().and_then(|line| line.trim().strip_prefix("sudo "));
    assert!(!refused.success && node.host.has(cluster.vip), "{}", refused.stderr);
    node.host.sh(remedy.expect("a command"));
    node.wait_for_log("no other program has ", secs(5));
    wait_until("the node can take the VIP again", secs(30), || {
        node.run_command(&["handover", "--to", node.id()]).success
    });
    assert_eq!(cluster.wait_holder_other_than(before), (before + 1) % 3);
}

#[test]
#[needs(Namespaces)]
fn a_shared_address_added_by_hand_is_reported_at_once() {
    a_shared_address_added_by_hand_is_reported(false);
}

#[test]
#[needs(Namespaces)]
fn a_shared_ipv6_address_added_by_hand_is_reported_at_once() {
    a_shared_address_added_by_hand_is_reported(true);
}

/// Anybody on the network can send such frames. They must not move the VIP, because no other
/// machine can become its holder.
fn claims_of_all_nodes_addresses_move_nothing(nodes: usize, v6: bool) {
    let lab = Lab::new();
    let cluster = Cluster::start_with(&lab, nodes, v6, |_| {});
    let stranger = lab.host("stranger");
    let before = cluster.wait_settled();
    // An earlier claim would mean that the other machine had the VIP first.
    std::thread::sleep(secs(3));
    // While a slow cluster starts, the address may have been on another node.
    let gains = || Vec::from_iter(cluster.nodes.iter().map(|n| n.wait_status().vips[0].gains));
    let gains_before = gains();
    let claim = |node: &lab::Node| {
        frames::build_frame(FrameKind::Announce, stranger.mac(), node.config.address)
            .expect("a frame")
    };
    let claims: Vec<_> = cluster.nodes.iter().map(claim).collect();
    stranger.enter(|| {
        let socket = PacketSocket::open();
        for _ in 0..3 {
            for claim in claims.iter() {
                socket.send(claim.as_bytes());
            }
            std::thread::sleep(secs(1));
        }
    });
    for node in &cluster.nodes {
        node.wait_for_log("has the same address as this node", secs(5));
    }
    assert_eq!(gains(), gains_before);
    assert_eq!(cluster.holders(), [before]);
}

#[test]
#[needs(Namespaces)]
fn claims_of_the_nodes_node_addresses_move_nothing() {
    claims_of_all_nodes_addresses_move_nothing(3, false);
}

#[test]
#[needs(Namespaces)]
fn claims_of_the_nodes_own_ipv6_addresses_move_nothing() {
    claims_of_all_nodes_addresses_move_nothing(3, true);
}

#[test]
#[needs(Namespaces)]
fn claims_of_both_nodes_node_addresses_move_nothing() {
    claims_of_all_nodes_addresses_move_nothing(2, false);
}
