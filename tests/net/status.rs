//! What an operator sees: the status table, clear errors and a useful log. Also the privileges of
//! the processes.

use kube_vip_control::protocol::{ControlRequest, OutputFormat};
use lab::net::{VIP4, mac_text};
use lab::packet::{Arp, PacketSocket};
use lab::process::{emulated, proc_status, threads};
use lab::{
    Backend, Cluster, CommandOutput, Kind, Lab, Node, NodeConfig, never_within, secs, wait_until,
};
use nix::sys::signal::Signal;
use std::io::Write;
use std::net::Shutdown;
use std::os::unix::net::UnixStream;

/// Bits from linux/capability.h.
const NET_BIND_SERVICE: u64 = 1 << 10;
const NET_ADMIN: u64 = 1 << 12;
const NET_RAW: u64 = 1 << 13;

fn capabilities(pid: i32, which: &str) -> u64 {
    u64::from_str_radix(&proc_status(pid, which), 16).expect("capability sets are hexadecimal")
}

#[test]
#[needs(Namespaces)]
fn status_shows_leader_holder_and_traffic() {
    let lab = Lab::new();
    let web = lab.host("web");
    let backend = Backend::start(&web, 8080, Kind::Name);
    let cluster =
        Cluster::start_with(&lab, 3, false, |c| c.balancer("shop", 80, true, &[backend.yaml()]));
    let holder = cluster.wait_settled();
    let leader = cluster.nodes[holder].wait_status().leader;
    for (i, node) in cluster.nodes.iter().enumerate() {
        let json = node.wait_status();
        assert_eq!((json.id.as_str(), &json.leader), (node.id(), &leader));
        let name = leader.as_ref().expect("a leader");
        node.wait_for_log(&format!("{name} is the Raft leader"), secs(10));

        let vip = &json.vips[0];
        assert_eq!((vip.address, vip.interface.as_str()), (VIP4.into(), "eth0"));
        assert_eq!(
            node.wait_balancer().serving,
            i == holder,
            "VIP:80 is served by the holder alone"
        );
        assert!(json.version().starts_with(env!("CARGO_PKG_VERSION")));

        assert!(
            vip.fence_armed != node.has_problem("noFence"),
            "fenced, or the reason why not: {json:?}"
        );
        assert!(json.peers.iter().all(|p| p.can_hold(vip.address)), "{json:?}");
        assert_eq!((json.cordoned, json.witness, vip.conflicts), (false, false, 0));
        let CommandOutput { success: ok, stdout: table, stderr: error, .. } =
            node.run_command(&["status"]);
        assert!(ok, "{error}");
        for word in [cluster.nodes[holder].id(), "10.99.0.100", "shop", "n1", "n2", "n3"] {
            assert!(table.contains(word), "no {word:?} in\n{table}");
        }
    }
    let index = holder;
    let holder = &cluster.nodes[index];
    wait_until("connections are counted", secs(20), || {
        let _ = cluster.client.enter(|| std::net::TcpStream::connect(("10.99.0.100", 80)));
        let b = holder.wait_balancer();
        b.accepted > 0 && b.bytes_out >= 4 && b.backends[0].connected > 0
    });
    // The status shows when a peer dies.
    let dead = &cluster.nodes[(index + 1) % 3];
    dead.kill_both();
    wait_until("the dead peer's last contact grows old", secs(20), || {
        let peers = holder.wait_status().peers;
        peers.iter().any(|p| {
            p.id == dead.id()
                && (p.problem.is_some() || p.last_contact_ms.is_none_or(|ms| ms > 1000))
        })
    });
}

#[test]
#[needs(Namespaces)]
fn status_without_a_daemon_says_so() {
    let host = Lab::new().host("n1");
    let node = Node::start(&host, &NodeConfig::single(&host));
    node.wait_status();
    assert!(node.stop(Signal::SIGTERM).success());
    let CommandOutput { success: ok, stdout: out, stderr: error, .. } =
        node.run_command(&["status"]);
    assert!(!ok, "{out}");
    assert!(
        error.contains("n1") && error.to_lowercase().contains("running"),
        "not a helpful error: {error:?}"
    );
    assert_eq!(
        error.trim().lines().count().min(4),
        error.trim().lines().count(),
        "an error, not an essay: {error}"
    );
}

/// On a busy machine, the command may get no processor time after it has connected.
#[test]
#[needs(Namespaces)]
fn a_command_that_is_late_still_gets_its_answer() {
    let host = Lab::new().host("n1");
    let node = Node::start(&host, &NodeConfig::single(&host));
    node.wait_status();

    let mut socket = UnixStream::connect("/run/kube-vip/n1.sock").expect("it listens");
    std::thread::sleep(lab::ms(1500));
    let request = serde_json::to_vec(&ControlRequest::Status(OutputFormat::Table)).expect("JSON");
    socket.write_all(&request).expect("the daemon has waited");
    socket.shutdown(Shutdown::Write).expect("it is connected");

    let answer = std::io::read_to_string(socket).expect("an answer");
    assert!(answer.contains("HOLDER"), "{answer}");
}

/// When a configuration file is broken, people need the commands for the running node most.
#[test]
#[needs(Namespaces)]
fn commands_work_while_the_configuration_file_is_invalid() {
    let lab = Lab::new();
    let (host, server) = (lab.host("n1"), lab.host("web"));
    let backend = Backend::start(&server, 8080, Kind::Name);
    let mut config = NodeConfig::single(&host);
    config.balancer("shop", 80, true, &[backend.yaml()]);
    let node = Node::start(&host, &config);
    wait_until("the VIP is held", secs(20), || node.has_vip() && node.held());
    let sound = config.yaml();
    for bad in [
        format!("{sound}nonsense: 1\n"),
        sound.replace("interface", "inter face"),
        format!("{sound}- {{broken"),
    ] {
        std::fs::write(node.file(), &bad).expect("the lab's directory is writable");
        for words in [&["status"][..], &["status", "--json"]] {
            // The daemon only warns if it has read the file in time.
            wait_until(&format!("{words:?} warns of the file"), secs(10), || {
                let out = host.run(lab::node::kube_vip().args(words));
                assert!(
                    !out.stdout.is_empty() && out.stderr.is_empty(),
                    "{words:?}: {out:?}\n{bad}"
                );
                out.status.code() == Some(3)
            });
        }
        let CommandOutput { success: ok, stderr: error, .. } = node.run_command(&["reload"]);
        assert!(!ok && error.contains("n1.yaml:"), "what needs the file refuses it: {error}");
    }
    let by_socket = |words: &[&str]| {
        host.run(lab::node::kube_vip().args(words).args(["-c", "/run/kube-vip/n1.sock"]))
    };
    wait_until("it warns of the file", secs(10), || {
        by_socket(&["status"]).status.code() == Some(3)
    });
    assert!(node.stop(Signal::SIGTERM).success());
    let gone = by_socket(&["status"]);
    assert!(
        !gone.status.success() && String::from_utf8_lossy(&gone.stderr).contains("isn't running"),
        "{gone:?}"
    );
}

#[test]
#[needs(Namespaces)]
fn each_process_may_do_only_its_own_part() {
    let lab = Lab::new();
    let host = lab.host("n1");
    let node = Node::start(&host, &NodeConfig::single(&host));
    wait_until("the VIP is held", secs(20), || node.has_vip());
    let (keeper, daemon) = (node.keeper_pid(), node.daemon_pid());
    for which in ["CapEff", "CapPrm"] {
        let (k, d) = (capabilities(keeper, which), capabilities(daemon, which));
        assert_eq!(k & !(NET_ADMIN | NET_RAW | NET_BIND_SERVICE), 0, "keeper {which} {k:#x}");
        assert_ne!(k & NET_ADMIN, 0, "keeper {which} {k:#x}");
        assert_eq!(d & !NET_BIND_SERVICE, 0, "daemon {which} {d:#x}");
    }
    for pid in [keeper, daemon] {
        assert_eq!(
            capabilities(pid, "CapInh") | capabilities(pid, "CapAmb"),
            0,
            "nothing to pass on to a program it starts"
        );
        assert_eq!(proc_status(pid, "NoNewPrivs"), "1");
    }
    assert_eq!(threads(keeper), 3, "its loop, the thread for the deadlines, and the worker");
    assert!(emulated(keeper) || proc_status(keeper, "Seccomp") == "2");
    assert!(threads(daemon) <= 6, "{} threads in the daemon", threads(daemon));
}

#[test]
#[needs(Namespaces)]
fn the_log_shows_what_happened_without_repetition() {
    let cluster = Cluster::start(&Lab::new(), 3);
    let holder = &cluster.nodes[cluster.wait_settled()];
    holder.wait_for_log(&format!("now holding {VIP4}"), secs(10));
    for node in &cluster.nodes {
        node.wait_for_log(&format!("{VIP4}: taken by {}: first start", holder.id()), secs(10));
    }

    never_within("a line is repeated", secs(3), || {
        cluster.nodes.iter().find_map(|node| find_repeated_line(&node.log()))
    });
    for node in &cluster.nodes {
        assert!(!node.log().contains("panicked"), "{}", node.log());
    }
}

/// Returns a message that the log has twice at the usual levels.
fn find_repeated_line(log: &str) -> Option<String> {
    let mut seen = std::collections::BTreeSet::new();
    for line in log.lines().filter(|line| !line.contains(" DEBUG ")) {
        let (_time, message) = line.split_once(' ')?;
        if !seen.insert(message) {
            return Some(message.to_owned());
        }
    }
    None
}

/// Returns the scheduling policy of each thread of a process, starting with the first: 0 is the
/// normal one, 2 is SCHED_RR (proc(5), field 41 of stat).
fn policies(pid: i32) -> Vec<u32> {
    let mut threads: Vec<i32> = std::fs::read_dir(format!("/proc/{pid}/task"))
        .expect("the process runs")
        .map(|entry| {
            entry.expect("an entry").file_name().to_string_lossy().parse().expect("a number")
        })
        .collect();
    threads.sort_by_key(|thread| *thread != pid);
    let policy = |thread: &i32| {
        let stat = std::fs::read_to_string(format!("/proc/{pid}/task/{thread}/stat")).ok()?;
        stat.rsplit(')').next()?.split_whitespace().nth(38)?.parse().ok()
    };
    threads.iter().filter_map(policy).collect()
}

#[test]
#[needs(Namespaces)]
fn the_daemon_runs_without_real_time_priority_if_it_must() {
    assert_priority_is_as_high_as_allowed();
}

/// The runner only allows real-time priority on a quiet machine.
#[test]
#[needs(Namespaces, Root)]
fn timed_the_daemon_runs_in_real_time_if_the_machine_allows_it() {
    assert_priority_is_as_high_as_allowed();
}

fn assert_priority_is_as_high_as_allowed() {
    let host = Lab::new().host("n1");
    let node = Node::start(&host, &NodeConfig::single(&host));
    wait_until("the VIP is held", secs(20), || node.has_vip());
    let is_allowed = lab::sh("chrt --rr 20 echo yes || true").contains("yes");
    let policies = self::policies(node.daemon_pid());
    println!("daemon's threads: {policies:?}");
    assert_eq!(policies[0], if is_allowed { 2 } else { 0 }, "{}", node.log());
    assert!(policies[1..].iter().all(|p| *p == 0), "helper threads run as usual: {policies:?}");
}

#[test]
#[needs(Namespaces)]
fn the_log_level_changes_nothing_else() {
    let lab = Lab::new();
    let host = lab.host("n1");
    let config = NodeConfig::single(&host);
    let file = lab::node::write_config("n1", &config.yaml());
    let keeper =
        host.spawn("n1", lab::node::kube_vip().args(["start", "--log", "2", "-c"]).arg(file));
    wait_until("it holds", secs(10), || host.has(config.vip));
    never_within("it ended by itself", secs(1), || keeper.exited());
    assert!(host.has(config.vip));
    keeper.signal(Signal::SIGTERM);
    assert!(keeper.wait_exit(secs(10)).success());
    assert!(!host.has(config.vip));
    assert_eq!(keeper.output(), "");
}

#[test]
#[needs(Namespaces)]
fn foreign_claims_of_the_vip_are_counted_and_logged_once() {
    let lab = Lab::new();
    let (host, stranger) = (lab.host("n1"), lab.host("stranger"));
    let node = Node::start(&host, &NodeConfig::single(&host));
    wait_until("the VIP is held", secs(20), || node.has_vip() && node.held());
    let mac = stranger.mac();
    let announce = Arp { op: 1, sha: mac, spa: VIP4, tha: [0; 6], tpa: VIP4 }.frame([0xff; 6], mac);
    // The keeper reports one claim per 10 s, so the second takes a while.
    wait_until("two claims are counted", secs(40), || {
        stranger.enter(|| PacketSocket::open().send(&announce));
        let status = node.wait_status();
        status.vips[0].conflicts > 1 && status.vips[0].last_conflict == Some(mac_text(mac))
    });
    let told = format!("another host ({}) claims 10.99.0.100", mac_text(mac));
    assert_eq!(node.log().matches(&told).count(), 1, "{}", node.log());
    let CommandOutput { stdout: table, .. } = node.run_command(&["status"]);
    assert!(
        table.contains("ERROR     another machine") && table.contains(&mac_text(mac)),
        "{table}"
    );
    assert!(node.has_vip(), "a stranger alone takes nothing away");
}
