//! Cards that are read-only, full or stalled, programs that hang, and threads that must not wait for
//! any of them.

use kube_vip_status::Obstacle;
use lab::net::VIP4;
use lab::process::{children, threads};
use lab::wear::{FrozenThread, StalledFiles, find_thread, set_read_only};
use lab::{
    A_WHILE, Backend, Cluster, Host, Kind, LAB_DIR, Lab, Node, NodeConfig, Process, never_within,
    secs, sh, wait_for, wait_until,
};
use std::io::Read;
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::Command;

/// Gives the nodes n1 to n3 a small card each.
pub fn insert_cards() {
    sh("for id in n1 n2 n3; do
            mkdir -p /var/lib/kube-vip/$id
            mount -t tmpfs -o size=1m,mode=700 tmpfs /var/lib/kube-vip/$id
        done");
}

/// Writes a shell script, and returns its path.
fn write_script(name: &str, lines: &str) -> PathBuf {
    let path = Path::new(LAB_DIR).join(name);
    std::fs::write(&path, format!("#!/bin/sh\n{lines}\n")).expect("the lab is writable");
    sh(&format!("chmod 755 {}", path.display()));
    path
}

fn read_lines(name: &str) -> Vec<String> {
    let text = std::fs::read_to_string(Path::new(LAB_DIR).join(name)).unwrap_or_default();
    text.lines().map(str::to_owned).collect()
}

/// Adds a second VIP that the node gives up when `check` fails. Its hook `lost` then writes a line to the
/// file `hooks`.
fn add_checked_vip(config: &mut NodeConfig, check: &Path, keys: &str) {
    let hook = write_script(
        "hook",
        &format!("test $KUBE_VIP_REASON = standby || echo >> {LAB_DIR}/hooks"),
    );
    let check = format!("healthCheck: {{command: {}, strict: true, {keys}}}", check.display());
    let hooks = format!("hooks: {{lost: {}}}", hook.display());
    config.vips = vec![VIP4.to_string(), format!("{{address: 10.99.0.101, {check}, {hooks}}}")];
}

fn is_served(client: &Host) -> bool {
    let ask = || {
        let mut stream = TcpStream::connect_timeout(&(VIP4, 80).into(), secs(2))?;
        stream.set_read_timeout(Some(secs(2)))?;
        stream.read(&mut [0])
    };
    client.enter(ask).is_ok_and(|length| length > 0)
}

#[test]
#[needs(Namespaces)]
fn a_calm_cluster_reports_a_bad_card_until_it_works_again() {
    insert_cards();
    let cluster = Cluster::start(&Lab::new(), 3);
    let holder = cluster.wait_settled();
    let worn = &cluster.nodes[holder];
    let other = &cluster.nodes[(holder + 1) % 3];
    let card = worn.state_dir();

    let expect_problem = |words: &str| {
        other.wait_status_says(words);
        let (exit_code, text) = worn.status_text();
        assert!(exit_code > 0 && text.contains(words), "{text}");
        assert_eq!(text.matches("ERROR").count(), 1, "{text}");
        worn.wait_for_log(words, secs(10));
    };

    other.wait_healthy();
    set_read_only(&card, true);
    expect_problem("the disk is read-only");
    set_read_only(&card, false);

    other.wait_healthy();
    sh(&format!("! cat /dev/zero > {}/filler", card.display()));
    expect_problem("the disk is full");
    sh(&format!("rm {}/filler", card.display()));

    other.wait_healthy();
    let stall = StalledFiles::new(&card);
    expect_problem("the disk hangs");
    drop(stall);

    other.wait_healthy();
    assert_eq!(worn.wait_status().vips[0].gains, 1);
    assert!(worn.has_vip());
}

#[test]
#[needs(Namespaces)]
fn a_file_that_could_not_be_written_follows_when_the_card_works_and_no_other_one() {
    insert_cards();
    let cluster = Cluster::start(&Lab::new(), 3);
    let worn = &cluster.nodes[cluster.wait_settled()];
    let card = worn.state_dir();
    let describe = |name: &str| sh(&format!("stat -c '%i %y' {}/{name} || true", card.display()));
    wait_until("it has saved its move", secs(20), || card.join("history").exists());
    let lease_file = describe("longest-lease");
    let history = describe("history");

    set_read_only(&card, true);
    cluster.wait_settled();
    let other = cluster.nodes.iter().find(|node| node.id() != worn.id()).expect("three nodes");
    wait_until("the VIP has moved", secs(60), || {
        !worn.has_vip() || other.run_command(&["handover", "--to", other.id()]).success
    });
    wait_until("it knows of the move", secs(20), || {
        worn.wait_status().history.iter().filter(|entry| entry.code.is_some()).count() > 1
    });
    worn.wait_status_says("the disk is read-only");

    set_read_only(&card, false);
    wait_until("the history was written", secs(20), || describe("history") != history);
    worn.wait_healthy();
    assert_eq!(describe("longest-lease"), lease_file);
}

#[test]
#[needs(Namespaces)]
fn a_check_whose_script_can_not_be_read_stops_neither_clients_nor_hooks() {
    let lab = Lab::new();
    let host = lab.host("n1");
    let client = lab.host("client");
    let backend = Backend::start(&lab.host("server"), 80, Kind::Name);
    let check = write_script("check", "true");

    let mut config = NodeConfig::single(&host);
    config.balancer("web", 80, true, &[backend.address().to_string()]);
    add_checked_vip(&mut config, &check, "interval: 3s, timeout: 3s, fall: 2");
    let node = Node::start(&host, &config);
    node.wait_healthy();

    let stall = StalledFiles::new(&check);
    wait_until("the hook has run", secs(20), || !read_lines("hooks").is_empty());
    wait_until("a client is served", secs(20), || is_served(&client));
    assert!(node.status_text().1.contains("no answer within"), "the stall has ended by itself");

    drop(stall);
    node.wait_healthy();
}

#[test]
#[needs(Namespaces, NoEmulator)]
fn a_check_that_can_not_be_killed_is_not_started_again_and_blocks_no_hook() {
    let host = Lab::new().host("n1");
    let check = write_script(
        "check",
        &format!(
            "test -e {LAB_DIR}/hang || exit 0\ntimeout 1000 sh -c 'echo $$ >> {LAB_DIR}/checks; exec sleep 1000' & wait"
        ),
    );
    let mut config = NodeConfig::single(&host);
    add_checked_vip(&mut config, &check, "interval: 6s, timeout: 6s, fall: 2");
    let node = Node::start(&host, &config);
    node.wait_healthy();

    sh(&format!("touch {LAB_DIR}/hang"));
    let pid = wait_for("the check hangs", secs(20), || read_lines("checks").pop()?.parse().ok());
    let unkillable = FrozenThread::new(pid);
    node.wait_status_says("still hangs in the kernel");
    wait_until("the hook has run", secs(20), || !read_lines("hooks").is_empty());
    assert_eq!(read_lines("checks").len(), 1);

    sh(&format!("rm {LAB_DIR}/hang"));
    drop(unkillable);
    node.wait_healthy();
}

#[test]
#[needs(Namespaces, NoEmulator)]
fn the_vip_leaves_a_node_whose_forwarder_does_not_answer() {
    let lab = Lab::new();
    let backend = Backend::start(&lab.host("server"), 80, Kind::Name);
    let cluster = Cluster::start_with(&lab, 3, false, |config| {
        config.balancer("web", 80, true, &[backend.address().to_string()]);
    });
    let first = cluster.wait_settled();
    let node = &cluster.nodes[first];
    node.wait_healthy();

    let frozen = FrozenThread::new(find_thread(node.daemon_pid(), "forwarder"));
    let second = &cluster.nodes[cluster.wait_holder_other_than(first)];
    wait_until("a client is served", secs(20), || is_served(&cluster.client));
    assert_eq!(node.obstacle().map(|cause| cause.obstacle), Some(Obstacle::FrozenForwarder));
    second.wait_status_says("load balancers and health checks hang");
    assert_ne!(node.status_text().0, 0);

    drop(frozen);
    node.wait_healthy();
}

#[test]
#[needs(Namespaces)]
fn requests_for_the_status_leave_no_threads_while_the_file_hangs() {
    let host = Lab::new().host("n1");
    let node = Node::start(&host, &NodeConfig::single(&host));
    node.wait_healthy();
    let daemon = node.daemon_pid();
    let before = threads(daemon);

    let _stall = StalledFiles::new(node.file());
    for _ in 0..8 {
        node.wait_status();
    }
    assert!(threads(daemon) <= before + 1, "{before} threads, and then {}", threads(daemon));
}

#[test]
#[needs(Namespaces)]
fn a_removed_control_socket_leaves_no_descriptors() {
    let host = Lab::new().host("n1");
    let node = Node::start(&host, &NodeConfig::single(&host));
    node.wait_healthy();
    let count_sockets =
        || sh(&format!("ls -l /proc/{}/fd", node.daemon_pid())).matches("socket:").count();
    let before = count_sockets();

    sh("rm /run/kube-vip/n1.sock");
    wait_until("the socket is back", secs(20), || Path::new("/run/kube-vip/n1.sock").exists());
    node.wait_healthy();
    wait_until("the old socket is closed", secs(10), || count_sockets() <= before);
}

/// The system calls that may wait for a disk, or that start a process or a thread.
const WAITING_CALLS: &str = "%file,%process,fsync,fdatasync,flock";
/// These have no disk behind them.
const KERNEL_PATHS: [&str; 2] = ["\"/proc/", "\"/sys/"];

/// Starts strace(1) for the threads of the heartbeats and of the forwarder.
fn trace_threads(node: &Node) -> Process {
    let mut strace = Command::new("strace");
    strace.args(["-e", &format!("trace={WAITING_CALLS}"), "-e", "signal=none"]);
    for thread in [node.daemon_pid(), find_thread(node.daemon_pid(), "forwarder")] {
        strace.args(["-p", &thread.to_string()]);
    }

    let process = Process::start(strace, &format!("strace-{}", node.id()));
    wait_until("strace has begun", secs(20), || process.output().matches("attached").count() == 2);
    process
}

#[test]
#[needs(Namespaces, NfTables, NoEmulator, Program("strace"))]
fn the_threads_of_heartbeats_and_clients_wait_for_no_file_and_start_nothing() {
    let lab = Lab::new();
    let router = lab.host("router");
    let backend = Backend::start(&lab.host("server"), 80, Kind::Name);
    let hook = write_script("hook", &format!("echo $KUBE_VIP_HOOK >> {LAB_DIR}/hooks"));
    let cluster = Cluster::start_with(&lab, 2, false, |config| {
        config.balancer("web", 80, true, &[backend.address().to_string()]);
        config.balancer("named", 81, true, &["localhost:82".to_owned()]);
        config.extra.push("healthCheck: {command: \"true\"}".to_owned());
        config.extra.push(format!("hooks: {{gained: {0}, lost: {0}}}", hook.display()));
    });
    cluster.wait_settled();
    let traces: Vec<Process> = cluster.nodes.iter().map(trace_threads).collect();

    for node in &cluster.nodes {
        node.host.sh(&format!("ip route add default via {}", router.ip4()));
        node.reload_with(|text| text + "drainTimeout: 7s\n").expect("a valid file");
        sh(&format!("rm {}/longest-lease", node.state_dir().display()));
    }
    let holder = &cluster.nodes[cluster.wait_settled()];
    let hooks_before = read_lines("hooks").len();
    assert!(holder.hand_over(&[]).success);
    wait_until("both hooks have run", secs(20), || read_lines("hooks").len() >= hooks_before + 2);
    wait_until("a client is served", secs(20), || is_served(&cluster.client));
    for node in &cluster.nodes {
        node.wait_for_log("restored missing files", secs(20));
        wait_until("the router votes", secs(100), || {
            node.wait_status().tiebreaker.is_some_and(|vote| vote.router.is_some())
        });
    }

    // Names are looked up again within this time.
    never_within("a thread makes a call that may wait", A_WHILE, || {
        let output: String = traces.iter().map(Process::output).collect();
        // The calls with an empty path concern a file that is open already.
        let has_no_disk = |line: &str| {
            KERNEL_PATHS.iter().any(|path| line.contains(path)) || line.contains(", \"\",")
        };
        let mut calls = output.lines().filter(|line| line.contains("(") && line.contains(" = "));
        calls.find(|line| !has_no_disk(line)).map(str::to_owned)
    });
    assert_eq!(children(holder.daemon_pid()).len(), 1, "only the launcher");
}
