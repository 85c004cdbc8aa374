//! The peers' port is open to the network. Nothing that arrives there may disturb the holder or
//! flood the log, and only configured members of the same cluster are accepted.

use lab::node::RAFT_PORT;
use lab::{
    A_WHILE, ArpWatch, Cluster, CommandOutput, Host, Lab, Node, NodeConfig, never_within, secs, sh,
    wait_until,
};
use nix::sys::signal::Signal;
use std::io::{ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpStream};

fn steady(lab: &Lab) -> Cluster {
    Cluster::start(lab, 3)
}

fn connect(from: &Host, node: &Node) -> TcpStream {
    let to = SocketAddr::from((node.host.ip4(), RAFT_PORT));
    let stream =
        from.enter(|| TcpStream::connect_timeout(&to, secs(5))).expect("the raft port listens");
    stream.set_read_timeout(Some(secs(30))).expect("a timeout can be set");
    stream
}

/// Reads until the other side closes the connection with FIN or RST. Fails after 30 s.
fn wait_closed(mut stream: TcpStream, what: &str) {
    let mut buffer = [0; 4096];
    loop {
        match stream.read(&mut buffer) {
            Ok(0) => return,
            Ok(_) => {}
            Err(e) if matches!(e.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut) => {
                panic!("{what}: never closed")
            }
            Err(_) => return,
        }
    }
}

fn lines_about(node: &Node, who: &Host) -> usize {
    let ip = format!("{}:", who.ip4());
    let alone = who.ip4().to_string();
    node.log()
        .lines()
        .filter(|l| l.contains(&ip) || l.split([' ', ',', ')', '(']).any(|w| w == alone))
        .count()
}

#[test]
#[needs(Namespaces)]
fn garbage_closes_its_own_connection_only() {
    let lab = Lab::new();
    let cluster = steady(&lab);
    let stranger = lab.host("stranger");
    let before = cluster.wait_settled();
    let holder = &cluster.nodes[before];
    let noise: Vec<u8> =
        (0..100_000u32).map(|n| (n.wrapping_mul(2_654_435_761) >> 24) as u8).collect();
    let cases: [(&str, &[u8]); 7] = [
        ("a wrong greeting", b"GET / HTTP/1.1\r\nHost: x\r\n\r\n"),
        ("noise", &noise),
        ("an oversized length", &[0xff; 64]),
        ("zeros", &[0; 4096]),
        ("a length with nothing behind it", &[0, 0, 0, 16]),
        ("a TLS greeting", &[0x16, 3, 1, 2, 0, 1, 0, 1, 0xfc, 3, 3]),
        ("nothing at all", &[]),
    ];
    for (what, bytes) in cases {
        let seen = lines_about(holder, &stranger);
        let mut stream = connect(&stranger, holder);
        // The connection may be refused while we are still writing. That counts as closed too.
        let _ = stream.write_all(bytes);
        wait_closed(stream, what);
        wait_until(&format!("{what}: a log line names the stranger"), secs(10), || {
            lines_about(holder, &stranger) > seen
        });
        let lines = lines_about(holder, &stranger) - seen;
        assert!(lines <= 2, "{what}: {lines} log lines for one connection\n{}", holder.log());
    }
    assert_eq!(cluster.wait_settled(), before, "the holder changed");
    assert_eq!(holder.wait_status().vips[0].gains, 1);
}

#[test]
#[needs(Namespaces)]
fn slow_connections_and_port_scans_disturb_nobody() {
    let lab = Lab::new();
    let cluster = steady(&lab);
    let stranger = lab.host("stranger");
    let before = cluster.wait_settled();
    let holder = &cluster.nodes[before];
    let watch = ArpWatch::start(&cluster.client, lab::net::VIP4);
    let resident = lab::process::rss_kib(holder.daemon_pid());
    // Many connections to every node that send one byte and then nothing.
    let slow: Vec<TcpStream> = (0..300)
        .map(|i| {
            let mut stream = connect(&stranger, &cluster.nodes[i % 3]);
            let _ = stream.write_all(&[0]);
            stream
        })
        .collect();
    for _ in 0..500 {
        drop(connect(&stranger, holder));
    }
    never_within("the holder changed under a port scan", A_WHILE, || {
        let holders = cluster.holders();
        (holders != [before]).then_some(holders)
    });
    for stream in slow {
        wait_closed(stream, "a connection that never finishes its greeting");
    }
    assert_eq!(cluster.wait_settled(), before, "the holder changed");
    let lines = lines_about(holder, &stranger);
    assert!(lines <= 900, "{lines} log lines for 800 connections");
    let what = format!("800 connections, {lines} log lines");
    lab::process::assert_growth_below(8 << 10, holder.daemon_pid(), resident, &what);
    watch.assert_one_holder();
}

/// n3 restarts with a configuration changed by `edit`: the log must name it as refused, it must
/// never hold the VIP, and it must not disturb the others.
fn refused(edit: impl Fn(&mut NodeConfig), words: &[&str]) {
    let mut cluster = Cluster::start(&Lab::new(), 3);
    cluster.wait_settled();
    let old = &cluster.nodes[2];
    assert!(old.stop(Signal::SIGTERM).success());
    let mut config = old.config.clone();
    edit(&mut config);
    cluster.nodes[2] = Node::start(&old.host, &config);
    let odd = &cluster.nodes[2];
    let good = &cluster.nodes[..2];
    wait_until("n1 or n2 holds", secs(30), || good.iter().any(Node::has_vip));
    let told = |n: &Node| {
        n.log()
            .to_lowercase()
            .lines()
            .any(|l| l.contains("refus") && words.iter().any(|w| l.contains(&w.to_lowercase())))
    };
    wait_until(&format!("a log says refused and one of {words:?}"), secs(20), || {
        cluster.nodes.iter().any(told)
    });
    let holder = good.iter().find(|n| n.has_vip()).expect("a holder");
    never_within("the odd node took a VIP", A_WHILE, || odd.has_vip().then_some(()));
    assert_eq!(
        (holder.wait_status().vips[0].gains, holder.held()),
        (1, true),
        "the odd node disturbed the cluster"
    );
    // Check levels info and above, which are the default. At debug each attempt is logged.
    for node in &cluster.nodes {
        let log = node.log();
        let refusals: Vec<_> = log
            .lines()
            .filter(|l| !l.contains("DEBUG") && l.to_lowercase().contains("refus"))
            .collect();
        assert!(
            refusals.len() <= 12,
            "{}: {} lines about refusals: {refusals:#?}",
            node.id(),
            refusals.len()
        );
    }
    assert!(odd.stop(Signal::SIGTERM).success());
}

#[test]
#[needs(Namespaces)]
fn a_node_with_an_unknown_id_is_refused() {
    refused(|c| c.id = "n7".into(), &["n7", "10.99.0.3", "unknown"]);
}

/// Each node asks for a lease of its own.
#[test]
#[needs(Namespaces)]
fn a_node_with_another_lease_takes_part() {
    let cluster = Cluster::start_with(&Lab::new(), 3, false, |c| {
        if c.id == "n3" {
            c.lease = "3s".into();
        }
    });
    let watch = ArpWatch::start(&cluster.client, lab::net::VIP4);
    cluster.wait_settled();
    let CommandOutput { success: done, stderr: why, .. } =
        cluster.nodes[0].hand_over(&["--to", "n3"]);
    assert!(done, "{why}");
    watch.wait_answer_by(&cluster.nodes[2].host, secs(10));
    cluster.nodes[2].kill_both();
    wait_until("another node has it", secs(30), || cluster.nodes[..2].iter().any(Node::has_vip));
    watch.assert_one_holder();
}

/// Drops the datagrams for the peers' port that match `filter`.
fn the_address_stays_without_datagrams(filter: &str) {
    let cluster = steady(&Lab::new());
    let first = cluster.wait_settled();
    let filter = filter.replace("HOLDER", &cluster.nodes[first].host.ip4().to_string());
    sh(&format!(
        "nft 'table bridge firewall {{ chain forward {{
            type filter hook forward priority 0; {filter} udp dport {RAFT_PORT} drop; }}; }}'"
    ));

    // If each unanswered datagram counted as a silence, the holder would give way after three leases.
    never_within("the address moved", secs(30), || (cluster.holders() != [first]).then_some(()));
    for node in &cluster.nodes {
        node.wait_healthy();
    }

    cluster.nodes[first].host.unplug();
    cluster.wait_holder_other_than(first);
}

#[test]
#[needs(Namespaces, NfTables)]
fn nodes_work_behind_firewalls_that_are_only_open_for_tcp() {
    the_address_stays_without_datagrams("");
}

#[test]
#[needs(Namespaces, NfTables)]
fn a_holder_keeps_the_address_if_no_datagram_reaches_it() {
    the_address_stays_without_datagrams("ip daddr HOLDER");
}

/// The host disappears without closing its connections, so they time out in different ways.
#[test]
#[needs(Namespaces)]
fn timed_a_silent_peer_costs_a_few_log_lines() {
    let cluster = Cluster::start_with(&Lab::new(), 3, false, |c| c.lease = "700ms".into());
    let leader = cluster.wait_settled();
    let silent = (leader + 1) % 3;
    let others = [leader, (leader + 2) % 3].map(|i| &cluster.nodes[i]);
    let before = others.map(|n| n.log().lines().count());
    cluster.nodes[silent].host.detach();
    let words = format!(" to {}", cluster.nodes[silent].id());
    never_within("another node took over", secs(8), || {
        (!cluster.holders().contains(&leader)).then(|| cluster.holders())
    });
    for (node, before) in others.iter().zip(before) {
        let log = node.log();
        let told = log.lines().skip(before).filter(|l| l.contains(&words) && !l.contains("DEBUG"));
        let told: Vec<&str> = told.collect();
        assert!(
            (1..=6).contains(&told.len()),
            "{}: {} lines in 8 s\n{}",
            node.id(),
            told.len(),
            told.join("\n")
        );
    }
    cluster.nodes[silent].host.attach();
    wait_until("the silent node is heard again", secs(20), || {
        cluster.nodes[leader].wait_status().peers.iter().all(|p| p.problem.is_none())
    });
}
