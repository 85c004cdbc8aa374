//! Addresses that move to a node where the service works, tested with real DNS servers.

use lab::net::VIP4;
use lab::{
    ArpWatch, Backend, Cluster, CommandOutput, Dns, Host, Kind, LAB_DIR, Lab, Node, NodeConfig,
    Process, never_within, secs, wait_for, wait_until,
};
use nix::sys::signal::Signal;
use std::io::{Read, Write};
use std::net::{Ipv4Addr, TcpListener, TcpStream, UdpSocket};
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::thread;
use std::time::Duration;

const MOVE: Duration = secs(30);
/// A DNS query for the A record of `server.lan`.
pub const QUESTION: &[u8] = b"me\x01\0\0\x01\0\0\0\0\0\0\x06server\x03lan\0\0\x01\0\x01";

/// Starts a DNS server that answers with its own host's address, so that clients see which node
/// they reached.
pub fn dnsmasq(host: &Host) -> Process {
    let own = format!("--address=/server.lan/pi.hole/{}", host.ip4());
    let mut command = Command::new("dnsmasq");
    command.args(["--no-daemon", "--conf-file=/dev/null", "--no-resolv", "--no-hosts", &own]);
    host.spawn(&format!("dns-{}", host.name()), &command)
}

/// Returns the address of the node that answers a client of the VIP.
pub fn answering_node(cluster: &Cluster) -> Option<Ipv4Addr> {
    ask_once(cluster, Duration::from_millis(500))
}

/// Like [`answering_node`], and waits up to `limit` for the answer.
pub fn ask_once(cluster: &Cluster, limit: Duration) -> Option<Ipv4Addr> {
    cluster.client.enter(|| {
        let socket = UdpSocket::bind("0.0.0.0:0").expect("a free port");
        socket.set_read_timeout(Some(limit)).expect("an option");
        socket.connect((VIP4, 53)).and_then(|()| socket.send(QUESTION)).ok()?;
        let mut answer = [0; 512];
        let len = socket.recv(&mut answer).ok()?;
        let address: [u8; 4] = answer[..len].last_chunk().copied()?;
        Some(address.into())
    })
}

/// Starts two nodes with a DNS server each, and a witness.
fn start_pair(follow: &str, more: &str) -> (Cluster, Vec<Option<Process>>) {
    let cluster = Cluster::start_with(&Lab::new(), 3, false, |config| {
        config.witness = config.id == "n3";
        config.extra.extend([format!("healthCheck: {follow}"), more.into()]);
    });
    let servers = cluster.nodes[..2].iter().map(|node| Some(dnsmasq(&node.host))).collect();
    wait_until("both DNS servers are known to work", MOVE, || {
        (0..2).all(|i| problem(&cluster, i).is_none())
    });
    cluster.wait_settled();
    (cluster, servers)
}

fn problem(cluster: &Cluster, node: usize) -> Option<String> {
    cluster.nodes[node].service_problem()
}

#[track_caller]
fn wait_answer_of(cluster: &Cluster, node: usize) {
    let own = cluster.nodes[node].host.ip4();
    wait_until("its DNS server answers clients", MOVE, || answering_node(cluster) == Some(own));
}

#[test]
#[needs(Namespaces, Program("dnsmasq"))]
fn an_address_moves_to_a_working_dns_server_and_stays_if_none_works() {
    let (cluster, mut servers) = start_pair("{dns: server.lan}", "");
    let watch = ArpWatch::start(&cluster.client, VIP4);
    let first = cluster.wait_settled();
    let other = 1 - first;
    wait_answer_of(&cluster, first);

    let begun = std::time::Instant::now();
    servers[first] = None;
    wait_answer_of(&cluster, other);
    println!("killed: clients have an answer again after {:?}", begun.elapsed());
    assert!(
        cluster.nodes[first].log().contains("the DNS check fails on this node: connection refused")
    );

    // The service fails there too. No other node is better, and the status says so.
    servers[other].take().expect("it runs").signal(Signal::SIGKILL);
    let why = wait_for("the holder knows", MOVE, || problem(&cluster, other));
    assert_eq!(why, "the DNS check fails on this node: connection refused");
    never_within("it moves to a node that is no better", secs(2), || {
        (cluster.holders() != [other]).then_some(())
    });
    let CommandOutput { stdout: table, .. } = cluster.nodes[other].run_command(&["status"]);
    let words = table.split_whitespace().collect::<Vec<_>>().join(" ");
    assert!(words.contains("NO ANSWER") && words.contains("the DNS check fails on"), "{table}");

    // A service that hangs is no better. The first one that answers gets the VIP.
    servers[other] = Some(dnsmasq(&cluster.nodes[other].host));
    wait_until("it works again", MOVE, || problem(&cluster, other).is_none());
    servers[first] = Some(dnsmasq(&cluster.nodes[first].host));
    wait_until("so does the other", MOVE, || problem(&cluster, first).is_none());
    assert_eq!(cluster.wait_settled(), other, "it stays where it is");
    let begun = std::time::Instant::now();
    servers[other].as_ref().expect("it runs").signal(Signal::SIGSTOP);
    wait_answer_of(&cluster, first);
    println!("hangs: clients have an answer again after {:?}", begun.elapsed());
    watch.assert_one_holder();
}

/// All DNS servers forward to the same upstream servers, and those are slow or unreachable for a
/// while.
#[test]
#[needs(Namespaces)]
fn timed_an_address_stays_while_all_dns_servers_are_slow() {
    let cluster = Cluster::start_with(&Lab::new(), 3, false, |config| {
        config.extra.push("healthCheck: {dns: server.lan, localhost: true}".into());
    });
    let servers: Vec<Dns> =
        cluster.nodes.iter().map(|node| Dns::start(&node.host, &[node.host.ip4()])).collect();
    wait_until("all are known to work", MOVE, || (0..3).all(|i| problem(&cluster, i).is_none()));
    let first = cluster.wait_settled();
    thread::sleep(secs(9)); // every failure is followed by a period of doubt
    let failures = || cluster.nodes[first].log().matches("check fails on this node").count();
    let (before, gains) = (failures(), cluster.nodes[first].wait_status().vips[0].gains);
    for slow in [3000, 9000] {
        // Nothing else happens meanwhile: on a busy machine, that would lengthen the delay.
        let looked_up: Vec<_> = servers.iter().map(Dns::delay_replies).collect();
        thread::sleep(Duration::from_millis(slow));
        drop(looked_up);
        never_within("it moves", secs(4), || (cluster.holders() != [first]).then_some(()));
        assert_eq!(cluster.nodes[first].wait_status().vips[0].gains, gains, "it has stayed");
        assert_eq!(failures() > before, slow > 3000, "one slow answer is no failure");
    }
}

#[test]
#[needs(Namespaces, Program("dnsmasq"))]
fn a_strict_address_needs_a_working_service() {
    let (cluster, mut servers) = start_pair("{dns: server.lan, tcp: 53, strict: true}", "");
    servers.fill_with(|| None);
    wait_until("nobody has it", MOVE, || cluster.holders().is_empty());
    servers[0] = Some(dnsmasq(&cluster.nodes[0].host));
    wait_answer_of(&cluster, 0);
}

/// It doesn't move back immediately, because each move disturbs clients.
#[test]
#[needs(Namespaces, Program("dnsmasq"))]
fn a_preferred_node_gets_its_address_back_once_its_service_has_worked_for_a_while() {
    let (cluster, mut servers) = start_pair("{dns: server.lan, interval: 100ms}", "prefer: n1");
    wait_answer_of(&cluster, 0);
    servers[0] = None;
    wait_answer_of(&cluster, 1);
    let begun = std::time::Instant::now();
    servers[0] = Some(dnsmasq(&cluster.nodes[0].host));
    wait_answer_of(&cluster, 0);
    assert!(begun.elapsed() >= secs(10), "{:?}", begun.elapsed());
}

/// The command runs without privileges and inherits none of the daemon's file descriptors.
#[test]
#[needs(Namespaces)]
fn a_check_command_runs_without_privileges() {
    let host = Lab::new().host("n1");
    let mut config = NodeConfig::single(&host);
    config.extra.push("healthCheck: {command: [sh, -c, \"ls /proc/self/fd; grep CapEff /proc/self/status; exit 3\"]}".into());
    let node = Node::start(&host, &config);
    let checked = |why: &String| !why.contains("hasn't passed yet");
    let why = wait_for("it has ended", MOVE, || node.service_problem().filter(checked));
    assert_eq!(
        why,
        "the command check fails on this node: exit code 3: 0 1 2 3 CapEff: 0000000000000000"
    );
    wait_until("a node alone has the VIP all the same", MOVE, || node.has_vip());
}

/// Each entry of a list runs as its own user, and can move the VIP alone.
#[test]
#[needs(Namespaces, Root)]
fn a_vip_needs_all_entries_of_a_list() {
    let users = [("disk", 0), ("database", 65534)];
    for (name, uid) in users {
        // The second argument names the node.
        let script =
            format!("#!/bin/sh\ntest $(id -u) = {uid} -a ! -e {LAB_DIR}/$2-{name}-fails\n");
        std::fs::write(format!("{LAB_DIR}/{name}"), script)
            .expect("the lab's directory is writable");
        lab::sh(&format!("chmod 755 {LAB_DIR}/{name}"));
    }
    let cluster = Cluster::start_with(&Lab::new(), 3, false, |config| {
        config.extra.push("user: \"65533\"\nhealthCheck:".into());
        for (name, uid) in users {
            let command = format!("{LAB_DIR}/{name} sesame {}", config.id);
            config.extra.push(format!("- {{command: {command}, user: \"{uid}\", fall: 1}}"));
        }
    });
    wait_until("all checks pass", MOVE, || (0..3).all(|node| problem(&cluster, node).is_none()));

    for (name, _) in users {
        let holder = cluster.wait_settled();
        let node = &cluster.nodes[holder];
        lab::sh(&format!("touch {LAB_DIR}/{}-{name}-fails", node.id()));

        cluster.wait_holder_other_than(holder);
        let failure = format!("the {name} check fails on this node: exit code 1");
        node.wait_for_log(&failure, MOVE);
        assert_eq!(problem(&cluster, holder), Some(failure));
        assert!(!node.log().contains("sesame"), "{}", node.log());
    }
}

fn exit_code(node: &Node) -> i32 {
    let (code, text) = node.status_text();
    let last = text.lines().last().unwrap_or_default();
    let word = match code {
        0 => "Healthy: ",
        3 => "Degraded: ",
        _ => "Down: ",
    };
    assert!(last.starts_with(word), "exit code {code}: {text}");
    code
}

fn follow_with(lines: &[&str]) -> Cluster {
    Cluster::start_with(&Lab::new(), 3, false, |config| {
        config.extra.extend(lines.iter().map(|line| line.to_string()));
    })
}

fn listen(node: &Node, ip: Ipv4Addr) -> TcpListener {
    node.host.sh("echo 1 > /proc/sys/net/ipv4/ip_nonlocal_bind");
    node.host.enter(|| TcpListener::bind((ip, 80)).expect("a free port"))
}

#[test]
#[needs(Namespaces)]
fn a_service_may_listen_only_on_the_shared_address() {
    let cluster = follow_with(&["healthCheck: {tcp: 80, interval: 200ms}"]);
    let mut services: Vec<_> = cluster.nodes.iter().map(|node| listen(node, VIP4)).collect();
    let first = cluster.wait_settled();
    wait_until("all is well", MOVE, || exit_code(&cluster.nodes[first]) == 0);
    let first = cluster.wait_settled();
    services.remove(first);
    let second = cluster.wait_holder_other_than(first);
    let line = format!("{VIP4}: failover from n{} to n{}, downtime up to", first + 1, second + 1);
    cluster.nodes.iter().for_each(|node| _ = node.wait_for_log(&line, MOVE));
    assert_ne!(exit_code(&cluster.nodes[second]), 0);
}

#[test]
#[needs(Namespaces)]
fn an_address_does_not_circle_among_services_that_ignore_it() {
    let cluster = follow_with(&["healthCheck: {tcp: 80, interval: 100ms}", "prefer: n1"]);
    let _services: Vec<_> =
        cluster.nodes.iter().map(|node| listen(node, node.host.ip4())).collect();
    let is_deaf = |i| problem(&cluster, i).is_some_and(|problem| problem.contains("VIP"));
    wait_until("each has tried", MOVE, || (0..3).all(is_deaf));
    let last = cluster.wait_settled();
    never_within("it moves", secs(12), || (cluster.holders() != [last]).then_some(()));
}

/// Starts nodes that follow this HTTP `check`, and waits until n1 holds the VIP and is healthy. Its
/// server listens at `ip`. From then on, `serve_badly` gets the requests.
fn break_server_of_holder(check: &str, ip: Ipv4Addr, serve_badly: fn(TcpStream)) -> Cluster {
    let cluster = follow_with(&[&format!("healthCheck: {check}"), "prefer: n1"]);
    let is_broken = Arc::new(AtomicBool::new(false));
    for (index, node) in cluster.nodes.iter().enumerate() {
        let listener = listen(node, ip);
        let is_broken = is_broken.clone();
        thread::spawn(move || {
            for stream in listener.incoming().map_while(Result::ok) {
                let is_bad = index == 0 && is_broken.load(SeqCst);
                let serve = if is_bad { serve_badly } else { answer_ok };
                thread::spawn(move || serve(stream));
            }
        });
    }

    wait_until("all checks pass", MOVE, || (0..3).all(|node| problem(&cluster, node).is_none()));
    wait_until("n1 has the VIP", MOVE, || cluster.settled() == Some(0));
    is_broken.store(true, SeqCst);
    cluster
}

fn answer_ok(mut stream: TcpStream) {
    let _ = stream.read(&mut [0; 1024]);
    let _ = stream.write_all(b"HTTP/1.0 200 OK\r\n\r\n");
}

/// Asserts that n1 loses the VIP, and remembers why although its checks pass as a standby.
fn assert_failure_at_vip_is_kept(cluster: &Cluster) {
    cluster.wait_holder_other_than(0);
    never_within("n1 forgets its failure", secs(10), || {
        let problem = problem(cluster, 0).unwrap_or_default();
        (!problem.contains("at the VIP")).then_some(problem)
    });
}

/// The timeout is longer than the interval, so a check is under way when the VIP leaves.
#[test]
#[needs(Namespaces)]
fn a_server_that_hangs_at_the_vip_does_not_get_it_back_at_once() {
    let check = "{http: /, interval: 100ms, timeout: 3s, fall: 2}";
    let hang = |mut stream: TcpStream| drop(stream.read_to_end(&mut Vec::new()));
    assert_failure_at_vip_is_kept(&break_server_of_holder(check, VIP4, hang));
}

/// Here the VIP leaves while the holder asks at its node address.
#[test]
#[needs(Namespaces)]
fn timed_a_server_that_only_answers_at_the_node_address_does_not_get_the_vip_back_at_once() {
    let ignore_vip = |stream: TcpStream| {
        if stream.local_addr().expect("a socket").ip() != VIP4 {
            thread::sleep(Duration::from_millis(500));
            answer_ok(stream);
        }
    };
    let check = "{http: /, interval: 100ms}";
    assert_failure_at_vip_is_kept(&break_server_of_holder(
        check,
        Ipv4Addr::UNSPECIFIED,
        ignore_vip,
    ));
}

#[test]
#[needs(Namespaces)]
fn with_strict_a_failing_standby_is_normal() {
    let cluster = follow_with(&["healthCheck: {tcp: 80, localhost: true, strict: true}"]);
    let _primary = listen(&cluster.nodes[1], Ipv4Addr::LOCALHOST);
    assert_eq!(cluster.wait_settled(), 1);
    wait_until("all is well", MOVE, || cluster.nodes.iter().all(|node| exit_code(node) == 0));
}

#[test]
#[needs(Namespaces)]
fn prefer_counts_again_after_a_handover() {
    let cluster = follow_with(&["prefer: [n1, n2]"]);
    wait_until("n1 has it", MOVE, || cluster.settled() == Some(0));
    let CommandOutput { stdout: text, .. } = cluster.nodes[0].hand_over(&["--to", "n3"]);
    assert!(text.contains("kube-vip cordon n1"), "{text}");
    never_within("it returns at once", secs(3), || (cluster.holders() != [2]).then_some(()));
    assert_eq!(cluster.wait_holder_other_than(2), 0);
}

#[test]
#[needs(Namespaces)]
fn an_address_moves_to_a_node_that_reaches_a_backend_and_stays_if_none_does() {
    let lab = Lab::new();
    let server = lab.host("server");
    let backend = Backend::start(&server, 90, Kind::Name);
    let cluster = Cluster::start_with(&lab, 3, false, |config| {
        config.extra.push(format!(
            "loadBalancers: [{{listen: 'vip:80', healthCheck: {{tcp: true, interval: 200ms}}, backends: ['{}']}}]",
            backend.address()
        ));
    });
    let first = cluster.wait_settled();
    server.sh(&format!("ip route add blackhole {}", cluster.nodes[first].host.ip4()));
    let second = cluster.wait_holder_other_than(first);
    backend.kill(&server);
    never_within("it moves", secs(14), || (cluster.holders() != [second]).then_some(()));
}
