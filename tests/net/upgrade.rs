//! A cluster in which some nodes run an earlier build, as during an upgrade. This needs that build, so it
//! is no test: `.ci/run upgrade` makes one, and runs `cargo test --test system -- --upgrade-from PROGRAM`.

use super::secrets::keygen;
use lab::net::VIP4;
use lab::node::{binary, write_config};
use lab::{
    ArpWatch, Backend, Cluster, CommandOutput, Dns, Host, Kind, Lab, Node, NodeConfig, Prober,
    SHORT_LEASE, Users, isolated_program, secs, wait_until,
};
use nix::sys::signal::Signal;
use std::ffi::{OsStr, OsString};
use std::net::{SocketAddr, TcpListener, UdpSocket};
use std::process::ExitCode;
use std::time::Duration;

/// A move that nobody has announced takes longer: the others wait for the lease of [`SHORT_LEASE`].
const LONGEST_GAP: Duration = Duration::from_secs(1);
const PAGE_PORT: u16 = 8081;

pub fn main(earlier: &str) -> ExitCode {
    isolated_program(Users::usual(), secs(600), || upgrade_and_roll_back(earlier.into()));
    println!("the nodes were upgraded and rolled back one after the other");
    ExitCode::SUCCESS
}

fn upgrade_and_roll_back(earlier: OsString) {
    let lab = Lab::new();
    let backend = Backend::start(&lab.host("web"), 8080, Kind::Name);
    let dns_server = lab.host("dns");
    let _dns = Dns::start(&dns_server, &[VIP4]);
    let cluster = start_cluster(&lab, &backend, &dns_server, &earlier);
    let watch = ArpWatch::start(&cluster.client, VIP4);
    let client = Prober::tcp(&cluster.client, SocketAddr::from((VIP4, 80)));
    client.wait_answer(secs(10));
    for program in [&binary(), &earlier] {
        for index in 0..cluster.nodes.len() {
            replace_program(&cluster, index, program);
            demand_health(&cluster);
            work_together(&cluster, index);
            share_warning(&cluster, index);
            client.wait_answer(secs(10));
        }
    }
    let gap = client.longest_outage();
    println!("{} connections, longest gap {gap:?}", client.probes().len());
    assert!(gap < LONGEST_GAP, "no answer for {gap:?}:\n{}", watch.story());
    for program in [&binary(), &earlier] {
        replace_all_at_once(&cluster, program);
        demand_health(&cluster);
    }
    replace_all_at_once(&cluster, &binary());
    roll_back_with_cordon(&cluster, &backend, &earlier);
    watch.assert_one_holder();
}

/// Starts three nodes with a secret, and load balancers that leave most keys at their defaults.
fn start_cluster(lab: &Lab, backend: &Backend, dns_server: &Host, program: &OsStr) -> Cluster {
    let (hosts, client) = (["n1", "n2", "n3"].map(|name| lab.host(name)), lab.host("client"));
    let nodes = hosts.each_ref().map(|host| format!("{}:{}", host.name(), host.ip4()));
    let text = format!(
        "nodes: {nodes:?}\nvip: {VIP4}\ninterface: eth0\nlease: {SHORT_LEASE}\nsecretFile: {}\n\
         statusPage: {PAGE_PORT}\n\
         loadBalancers:\n\
         - {{name: web, port: 80, bindToVip: true, backends: [\"{}\"]}}\n\
         - {{listen: vip:53/udp, healthCheck: dns, backends: [{}]}}\n",
        keygen(&client, "secret").display(),
        backend.address(),
        dns_server.ip4(),
    );
    let nodes = hosts.iter().map(|host| {
        let config = NodeConfig::member(host, &hosts, false);
        Node::start_program(program, host, &config, &write_config(host.name(), &text))
    });
    let cluster = Cluster { nodes: nodes.collect(), client, vip: VIP4.into() };
    cluster.wait_settled();
    demand_health(&cluster);
    cluster
}

/// Administrators only go on with the next node if `status` says Healthy.
fn demand_health(cluster: &Cluster) {
    for node in &cluster.nodes {
        node.wait_status_says("Healthy");
    }

    let query = b"\0\x07\x01\0\0\x01\0\0\0\0\0\0\x03web\0\0\x01\0\x01";
    let socket = cluster.client.enter(|| UdpSocket::bind("0.0.0.0:0")).expect("a free port");
    socket.set_read_timeout(Some(secs(10))).expect("a valid time");
    socket.send_to(query, (VIP4, 53)).expect("it has a route");
    socket.recv(&mut [0; 512]).expect("the load balancer for UDP answers");
}

#[track_caller]
fn run(node: &Node, words: &[&str]) {
    let CommandOutput { success: has_worked, stderr: why, .. } = node.run_command(words);
    assert!(has_worked, "{words:?} on {}: {why}", node.id());
}

/// Replaces the program of a node while that has the VIP.
fn replace_program(cluster: &Cluster, index: usize, program: &OsStr) {
    let node = &cluster.nodes[index];
    // Until the restart, commands and daemon are of different builds.
    node.install(program);
    move_address(cluster, index);
    reload(node);
    assert!(node.stop(Signal::SIGTERM).success());
    node.restart();
    cluster.wait_settled();
}

/// Lets a node that has just got its program vote, hold the VIP, follow the log and crash.
fn work_together(cluster: &Cluster, index: usize) {
    let (node, other) = (&cluster.nodes[index], &cluster.nodes[(index + 1) % 3]);
    for command in ["cordon", "uncordon"] {
        run(other, &[command, node.id()]);
        wait_until("the node follows the log", secs(10), || {
            node.wait_status().cordoned == (command == "cordon")
        });
    }
    reload(node);
    move_address(cluster, index);
    node.signal_daemon(Signal::SIGKILL); // its keeper tells the others
    node.wait_exit(secs(10));
    cluster.wait_holder_other_than(index);
    node.restart();
    cluster.wait_settled();
    wait_until("each node understands the reports of the others", secs(20), || {
        cluster
            .nodes
            .iter()
            .all(|node| node.wait_status().redundancy.is_some_and(|redundancy| redundancy.is_safe))
    });
}

/// Gives a node cause for a warning, which the others may not know. They must show it, and still let
/// that node hold the VIP.
fn share_warning(cluster: &Cluster, index: usize) {
    let node = &cluster.nodes[index];
    assert!(node.stop(Signal::SIGTERM).success());
    let squatter = node.host.enter(|| TcpListener::bind(("0.0.0.0", PAGE_PORT)));
    let squatter = squatter.expect("a free port");
    node.restart();

    for observer in &cluster.nodes {
        observer.wait_status_says("status page is off");
    }
    move_address(cluster, index);

    drop(squatter);
    demand_health(cluster);
}

fn move_address(cluster: &Cluster, to: usize) {
    let node = &cluster.nodes[to];
    if cluster.wait_settled() != to {
        let handover = node.hand_over(&["--to", node.id()]);
        assert!(handover.success, "{}", handover.stderr);
    }
    assert_eq!(cluster.wait_settled(), to);
}

fn reload(node: &Node) {
    let text = std::fs::read_to_string(node.file()).expect("its configuration");
    write_config(node.id(), &(text + "# one more line\n"));
    run(node, &["reload"]);
}

/// A node that can't read its state copies that of the others. Here there are no others.
fn replace_all_at_once(cluster: &Cluster, program: &OsStr) {
    let cordoned = &cluster.nodes[0];
    run(cordoned, &["cordon"]);
    for node in &cluster.nodes {
        assert!(node.stop(Signal::SIGTERM).success());
        node.install(program);
    }
    cluster.nodes.iter().for_each(Node::restart);
    cluster.wait_settled();
    assert!(cordoned.wait_status().cordoned, "the nodes remember what they have decided");
    run(cordoned, &["uncordon"]);
}

/// An earlier build may not know cordons of backends. It must run beside them, and leave them alone.
fn roll_back_with_cordon(cluster: &Cluster, backend: &Backend, earlier: &OsStr) {
    let address = backend.address().to_string();
    let cordon = ["cordon", "--force", "--backend", &address];
    let [first, second, _] = &cluster.nodes[..] else { unreachable!("there are three nodes") };
    let replace = |node: &Node, program: &OsStr| {
        assert!(node.stop(Signal::SIGTERM).success());
        node.install(program);
        node.restart();
        cluster.wait_settled();
    };
    run(first, &cordon);

    replace(second, earlier);
    let knows_cordons =
        second.wait_status().machine.facts.is_some_and(|facts| facts.knows_backend_cordons);
    if !knows_cordons {
        first.wait_status_says("on n2 is too old to spare cordoned backends");
        assert!(first.run_command(&cordon).stderr.contains("on n2 is too old"));
    }

    for program in [earlier, &binary()] {
        for node in &cluster.nodes {
            replace(node, program);
        }
    }
    wait_until("the cordon is back", secs(10), || second.wait_status().backend_cordons.len() == 1);
    run(second, &["uncordon", "--backend", &address]);
    second.wait_status_says("Healthy");
}
