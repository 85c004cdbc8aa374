//! A healthy node logs nothing, and a lasting fault is logged once. Logs are often on SD cards.

use lab::kubernetes::{Kubernetes, service};
use lab::node::{assert_quiet, use_program_with_kubernetes};
use lab::{Backend, Cluster, Kind, Lab, Node, NodeConfig, secs, wait_until};
use nix::sys::signal::Signal;
use std::net::Ipv4Addr;

fn assert_nodes_quiet(nodes: &[Node]) {
    assert_quiet(|| nodes.iter().map(Node::log).collect());
}

/// A holder and its standbys, with a load balancer and health checks.
fn healthy_cluster_is_quiet(count: usize) {
    let lab = Lab::new();
    let web = lab.host("web");
    let _backend = Backend::start(&web, 80, Kind::Name);
    let cluster = Cluster::start_with(&lab, count, false, |config| {
        config.extra.push(format!(
            "loadBalancers: {{listen: 80, backends: {}, healthCheck: tcp}}",
            web.ip4()
        ));
        config.extra.push(format!("tiebreaker: {}", web.ip4()));
    });
    cluster.wait_holder();
    assert_nodes_quiet(&cluster.nodes);
}

#[test]
#[needs(Namespaces)]
fn three_nodes() {
    healthy_cluster_is_quiet(3);
}

#[test]
#[needs(Namespaces)]
fn a_pair() {
    healthy_cluster_is_quiet(2);
}

/// Without the third node, the first two wait for a whole lease before they vote.
#[test]
#[needs(Namespaces)]
fn timed_a_first_start_of_two_nodes_of_three() {
    let lab = Lab::new();
    let hosts = ["n1", "n2", "n3"].map(|name| lab.host(name));
    let start = |host| Node::start(host, &NodeConfig::member(host, &hosts, false));
    let nodes = [start(&hosts[0]), start(&hosts[1])];

    for node in &nodes {
        node.wait_for_log("first start", secs(30));
        let log = node.log();
        assert!(!log.contains("no node holds"), "{log}");
    }
}

#[test]
#[needs(Namespaces)]
fn a_restart_of_a_peer() {
    let lab = Lab::new();
    let hosts = ["n1", "n2"].map(|name| lab.host(name));
    let start = |host| Node::start(host, &NodeConfig::member(host, &hosts, false));

    // A node logs each error only once, so the observer must not find the port closed at its start.
    let peer = start(&hosts[0]);
    wait_until("the peer listens", secs(30), || peer.host.sh("ss -lnt").contains(":10000 "));
    let observer = start(&hosts[1]);
    observer.wait_for_log("first start", secs(30));

    peer.stop(Signal::SIGTERM);
    let line = observer.wait_for_log("Connection refused", secs(30));

    assert!(line.contains("INFO"), "{line}");
}

#[test]
#[needs(Namespaces)]
fn a_restart_of_the_only_node() {
    let host = Lab::new().host("n1");
    let node = Node::start(&host, &NodeConfig::single(&host));
    node.wait_for_log("taken by n1: first start", secs(30));

    node.stop(Signal::SIGTERM);
    node.restart();
    let line = node.wait_for_log("downtime unknown", secs(30));

    assert!(line.contains("INFO") && line.contains("taken by n1"), "{line}");
}

#[test]
#[needs(Namespaces)]
fn a_single_node_with_a_dead_backend_and_a_failing_hook() {
    let host = Lab::new().host("n1");
    let mut config = NodeConfig::single(&host);
    config
        .extra
        .push("loadBalancers: {listen: 80, backends: '127.0.0.1:81', healthCheck: tcp}".into());
    config.extra.push("hooks: {gained: /bin/false}".into());
    let nodes = [Node::start(&host, &config)];

    nodes[0].wait_for_log("hook `gained`", secs(30));
    assert_nodes_quiet(&nodes);
    assert_eq!(nodes[0].log().matches("hook `gained`").count(), 1);
}

/// In this binary, Raft's library could log too.
#[test]
#[needs(Namespaces)]
fn a_node_and_a_witness_without_the_third_in_the_binary_for_kubernetes() {
    use_program_with_kubernetes();
    let lab = Lab::new();
    let hosts = ["n1", "n2", "n3"].map(|name| lab.host(name));
    let nodes = hosts.each_ref().map(|host| {
        let flags: &[&str] = if host.name() == "n3" { &["--disable-vip"] } else { &[] };
        Node::start_with(host, &NodeConfig::member(host, &hosts, false), flags)
    });
    nodes[0].wait_status_says("survives");

    nodes[1].kill_both();
    wait_until("n1 has the VIP", secs(30), || nodes[0].has_vip());
    assert_nodes_quiet(&nodes);
}

#[test]
#[needs(Namespaces, Kubernetes)]
fn a_server_and_a_worker_with_and_without_their_api_server() {
    let lab = Lab::new();
    let mut cluster = Kubernetes::start(&lab, 1);
    cluster.join(lab.host("n2"));
    cluster.create(&service("a", "", &cluster.hosts[0], None));
    let nodes = cluster.pods("10.99.0.200", "");
    wait_until("the VIPs are held", secs(60), || {
        nodes[0].has_vip() && nodes.iter().any(|node| node.host.has(Ipv4Addr::new(10, 99, 0, 200)))
    });
    assert_nodes_quiet(&nodes);
    for log in nodes.iter().map(Node::log) {
        assert!(!log.contains("has a secret"), "{log}");
    }
    nodes[1].wait_status_says(
        "n1 has the only API server. If n1 fails, 10.99.0.100 and 10.99.0.200 will go down",
    );

    cluster.servers[0].signal(Signal::SIGKILL);
    nodes[1].wait_for_log("WARN  can't", secs(30));
    assert_nodes_quiet(&nodes);
}
