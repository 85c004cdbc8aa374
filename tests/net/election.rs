//! Three nodes elect one holder. Whatever stops it, another one takes over, and the LAN never sees
//! two.

use kube_vip_status::RaftRole;
use lab::process::{alive, cpu_time};
use lab::{
    A_WHILE, ArpWatch, Cluster, CommandOutput, Lab, Node, NodeConfig, never_within, secs,
    wait_until,
};
use nix::sys::signal::Signal;
use std::time::Duration;

/// Time limit for a move. Generous, because test machines are busy; the benchmark measures the real
/// times.
const MOVE: std::time::Duration = secs(20);

fn watch(cluster: &Cluster) -> ArpWatch {
    ArpWatch::start(&cluster.client, lab::net::VIP4)
}

#[test]
#[needs(Namespaces)]
fn three_nodes_elect_one_holder() {
    let cluster = Cluster::start(&Lab::new(), 3);
    let watch = watch(&cluster);
    let holder = cluster.wait_settled();
    watch.wait_answer_by(&cluster.nodes[holder].host, MOVE);
    let leader = cluster.nodes[holder].wait_status().leader.expect("it was settled");
    for (i, node) in cluster.nodes.iter().enumerate() {
        let status = node.wait_status();
        assert_eq!(
            status.raft_role,
            if leader == node.id() { RaftRole::Leader } else { RaftRole::Follower },
            "{}",
            node.id()
        );
        assert_eq!(
            (status.vips[0].held, status.vips[0].hold_left_ms.is_some()),
            (i == holder, i == holder),
            "{}",
            node.id()
        );
        assert!(
            status.term > 0
                && status.vips[0].wanted_on.as_deref() == Some(cluster.nodes[holder].id())
        );
        assert_eq!(status.peers.len(), 2);
        assert!(status.is_disk_ok());
    }
    watch.assert_one_holder();
}

/// A task that wakes itself breaks nothing else. `scripts/bench` has the real figure.
#[test]
#[needs(Namespaces)]
fn no_idle_node_spins() {
    let cluster = Cluster::start(&Lab::new(), 3);
    cluster.wait_settled();
    let read = || cluster.nodes.iter().map(|node| cpu_time(node.daemon_pid())).sum();
    let before: Duration = read();
    never_within("the nodes use a quarter of a core", secs(4), || {
        Some(read() - before).filter(|used| *used > secs(1))
    });
}

/// Stops the holder four times, each time in a different way, and restarts it.
#[test]
#[needs(Namespaces)]
fn a_stop_signal_to_either_process_hands_over() {
    let cluster = Cluster::start(&Lab::new(), 3);
    let watch = watch(&cluster);
    for (signal, to_daemon) in [
        (Signal::SIGTERM, false),
        (Signal::SIGINT, false),
        (Signal::SIGTERM, true),
        (Signal::SIGINT, true),
    ] {
        let what = format!("{signal} to the {}", if to_daemon { "daemon" } else { "keeper" });
        let old = cluster.wait_settled();
        let node = &cluster.nodes[old];
        let daemon = node.daemon_pid();
        if to_daemon {
            node.signal_daemon(signal)
        } else {
            node.signal(signal)
        }
        let status = node.wait_exit(MOVE);
        assert!(status.success(), "{what}: exit 0 expected, not {status}");
        assert!(!node.has_vip(), "{what}: the VIP stayed behind");
        wait_until("the daemon ends with its keeper", secs(5), || !alive(daemon));
        let new = cluster.wait_holder_other_than(old);
        watch.wait_answer_by(&cluster.nodes[new].host, MOVE);
        node.restart();
        assert_eq!(cluster.wait_settled(), new, "{what}: the VIP moved a second time");
    }
    watch.assert_one_holder();
}

#[test]
#[needs(Namespaces)]
fn a_killed_daemon_loses_the_vip_to_another_node() {
    let cluster = Cluster::start(&Lab::new(), 3);
    let watch = watch(&cluster);
    let old = cluster.wait_settled();
    cluster.nodes[old].signal_daemon(Signal::SIGKILL);
    // The keeper survives: it removes the VIP and then exits.
    cluster.nodes[old].wait_exit(MOVE);
    assert!(!cluster.nodes[old].has_vip(), "the keeper ended before the VIP was gone");
    let new = cluster.wait_holder_other_than(old);
    watch.wait_answer_by(&cluster.nodes[new].host, MOVE);
    cluster.nodes[old].restart();
    cluster.wait_settled();
    watch.assert_one_holder();
}

#[test]
#[needs(Namespaces)]
fn a_killed_keeper_loses_the_vip_to_another_node() {
    let cluster = Cluster::start(&Lab::new(), 3);
    let watch = watch(&cluster);
    let old = cluster.wait_settled();
    let daemon = cluster.nodes[old].daemon_pid();
    cluster.nodes[old].signal(Signal::SIGKILL);
    let new = cluster.wait_holder_other_than(old);
    watch.wait_answer_by(&cluster.nodes[new].host, MOVE);
    wait_until("the daemon without a keeper ends", MOVE, || !alive(daemon));
    cluster.nodes[old].wait_exit(secs(5));
    cluster.nodes[old].restart();
    cluster.wait_settled();
    watch.assert_one_holder();
}

/// When the keeper dies, a service manager stops the rest. The daemon must not hand over an address
/// that the kernel still has.
#[test]
#[needs(Namespaces)]
fn a_stop_after_the_keepers_death_waits_for_the_kernel() {
    let cluster = Cluster::start(&Lab::new(), 3);
    let watch = watch(&cluster);
    let old = cluster.wait_settled();
    let daemon = cluster.nodes[old].daemon_pid();
    cluster.nodes[old].signal(Signal::SIGKILL);
    nix::sys::signal::kill(nix::unistd::Pid::from_raw(daemon), Signal::SIGTERM)
        .expect("the daemon outlives its keeper");
    let new = cluster.wait_holder_other_than(old);
    watch.wait_answer_by(&cluster.nodes[new].host, MOVE);
    wait_until("the daemon without a keeper ends", MOVE, || !alive(daemon));
    watch.assert_one_holder();
}

#[test]
#[needs(Namespaces)]
fn a_frozen_keeper_loses_the_vip_to_another_node() {
    let cluster = Cluster::start(&Lab::new(), 3);
    let watch = watch(&cluster);
    let old = cluster.wait_settled();
    cluster.nodes[old].signal(Signal::SIGSTOP);
    let new = cluster.wait_holder_other_than(old);
    watch.wait_answer_by(&cluster.nodes[new].host, MOVE);
    assert!(!cluster.nodes[old].held(), "the daemon knows that its keeper did not keep the VIP");
    cluster.nodes[old].signal(Signal::SIGCONT);
    cluster.nodes[old].wait_for_log("the keeper answers again", MOVE);
    let holder = cluster.wait_settled();
    assert_eq!(holder, new, "the thawed keeper took the VIP back");
    watch.assert_one_holder();
}

#[test]
#[needs(Namespaces)]
fn a_frozen_daemon_loses_the_vip_and_cannot_take_it_back() {
    let cluster = Cluster::start(&Lab::new(), 3);
    let watch = watch(&cluster);
    let old = cluster.wait_settled();
    cluster.nodes[old].signal_daemon(Signal::SIGSTOP);
    let new = cluster.wait_holder_other_than(old);
    watch.wait_answer_by(&cluster.nodes[new].host, MOVE);
    cluster.nodes[old].signal_daemon(Signal::SIGCONT);
    let holder = cluster.wait_settled();
    assert_eq!(holder, new, "the thawed daemon deposed its successor");
    watch.assert_one_holder();
}

#[test]
#[needs(Namespaces)]
fn a_holder_without_a_cable_is_replaced() {
    silent_holder(lab::Host::unplug, lab::Host::plug);
}

/// Like the test above, but the holder keeps its carrier: it only notices that acknowledgements are
/// missing.
#[test]
#[needs(Namespaces)]
fn a_holder_behind_a_dead_switch_port_is_replaced() {
    silent_holder(lab::Host::detach, lab::Host::attach);
}

fn silent_holder(silence: fn(&lab::Host), restore: fn(&lab::Host)) {
    let cluster = Cluster::start(&Lab::new(), 3);
    let watch = watch(&cluster);
    let old = cluster.wait_settled();
    silence(&cluster.nodes[old].host);
    wait_until("the cut-off holder drops the VIP by itself", MOVE, || {
        !cluster.nodes[old].has_vip()
    });
    let new = cluster.wait_holder_other_than(old);
    watch.wait_answer_by(&cluster.nodes[new].host, MOVE);
    restore(&cluster.nodes[old].host);
    assert_eq!(cluster.wait_settled(), new, "the returning node disturbed its successor");
    assert_eq!(
        cluster.nodes[new].wait_status().vips[0].gains,
        1,
        "the VIP was dropped and taken again"
    );
    watch.assert_one_holder();
}

#[test]
#[needs(Namespaces)]
fn death_and_return_of_another_node_do_not_move_the_vip() {
    let cluster = Cluster::start(&Lab::new(), 3);
    let watch = watch(&cluster);
    let before = cluster.wait_settled();
    let other = &cluster.nodes[(before + 1) % 3];
    for _ in 0..2 {
        other.kill_both();
        never_within("the holder changed while another node was dead", A_WHILE, || {
            let holders = cluster.holders();
            (holders != [before]).then_some(holders)
        });
        other.restart();
        assert_eq!(cluster.wait_settled(), before, "the holder changed by another node's return");
    }
    assert_eq!(
        cluster.nodes[before].wait_status().vips[0].gains,
        1,
        "the VIP was dropped and taken again"
    );
    watch.assert_one_holder();
}

#[test]
#[needs(Namespaces)]
fn without_a_quorum_nobody_holds() {
    let cluster = Cluster::start(&Lab::new(), 3);
    let watch = watch(&cluster);
    let old = cluster.wait_settled();
    let others = [(old + 1) % 3, (old + 2) % 3];
    for &i in others.iter() {
        cluster.nodes[i].kill_both();
    }
    wait_until("the lone holder drops the VIP", secs(5), || !cluster.nodes[old].has_vip());
    watch.wait_silence(20, secs(5));
    never_within("a lone node held the VIP", A_WHILE, || {
        (!cluster.holders().is_empty()).then_some(())
    });
    cluster.nodes[others[0]].restart();
    let holder = cluster.wait_holder();
    watch.wait_answer_by(&cluster.nodes[holder].host, MOVE);
    cluster.nodes[others[1]].restart();
    cluster.wait_settled();
    watch.assert_one_holder();
}

#[test]
#[needs(Namespaces)]
fn all_restarted_at_once_elect_again() {
    let cluster = Cluster::start(&Lab::new(), 3);
    let watch = watch(&cluster);
    for signal in [Signal::SIGTERM, Signal::SIGKILL] {
        let old = cluster.wait_settled();
        let term = cluster.nodes[old].term();
        for node in &cluster.nodes {
            if signal == Signal::SIGTERM { node.signal(signal) } else { node.kill_both() }
        }
        for node in &cluster.nodes {
            node.wait_exit(MOVE);
        }
        for node in &cluster.nodes {
            node.restart();
        }
        let holder = cluster.wait_settled();
        watch.wait_answer_by(&cluster.nodes[holder].host, MOVE);
        let newer = cluster.nodes[holder].term();
        assert!(newer > term, "{signal}: term {newer} after {term}: terms must survive a restart");
    }
    // After SIGKILL of all processes of a node, the LAN may see split brain for a moment: only
    // the address lifetime removes that VIP.
}

#[test]
#[needs(Namespaces)]
fn a_node_that_lost_its_state_returns_without_disturbance() {
    let cluster = Cluster::start(&Lab::new(), 3);
    let watch = watch(&cluster);
    let before = cluster.wait_settled();
    let other = &cluster.nodes[(before + 1) % 3];
    assert!(other.stop(Signal::SIGTERM).success());
    std::fs::remove_dir_all(other.state_dir())
        .expect("the node kept its state where the documentation says");
    other.restart();
    assert_eq!(cluster.wait_settled(), before, "the holder changed by an amnesiac's return");
    // Now the holder itself loses its state.
    let holder = &cluster.nodes[before];
    assert!(holder.stop(Signal::SIGTERM).success());
    std::fs::remove_dir_all(holder.state_dir())
        .expect("the node kept its state where the documentation says");
    let new = cluster.wait_holder_other_than(before);
    holder.restart();
    assert_eq!(cluster.wait_settled(), new);
    watch.assert_one_holder();
}

#[test]
#[needs(Namespaces)]
fn a_stop_during_the_quiet_start_is_clean() {
    let cluster = Cluster::start(&Lab::new(), 3);
    for node in &cluster.nodes {
        node.wait_status();
        let status = node.stop(Signal::SIGTERM);
        assert!(status.success() && !node.has_vip(), "{}: {status}", node.id());
    }
}

#[test]
#[needs(Namespaces)]
fn five_nodes_survive_two_deaths() {
    let cluster = Cluster::start(&Lab::new(), 5);
    let watch = watch(&cluster);
    let first = cluster.wait_settled();
    cluster.nodes[first].host.power_off();
    let second = cluster.wait_holder_other_than(first);
    cluster.nodes[second].host.power_off();
    let third = cluster.wait_holder_other_than(second);
    watch.wait_answer_by(&cluster.nodes[third].host, MOVE);
    assert_ne!(third, first);
    watch.assert_one_holder();
}

/// Follows the README: `sample config` with its flags, `check`, `start`.
#[test]
#[needs(Namespaces)]
fn sample_configurations_start_as_printed() {
    let lab = Lab::new();
    let hosts = ["n1", "n2", "n3"].map(|n| lab.host(n));
    let client = lab.host("client");
    let peer = |h: &lab::Host| format!("{}:{}:10000", h.name(), h.ip4());
    let nodes: Vec<Node> = hosts
        .iter()
        .map(|host| {
            let others: Vec<String> =
                hosts.iter().filter(|h| h.name() != host.name()).map(peer).collect();
            let vip = lab::net::VIP4.to_string();
            let mut sample = lab::node::kube_vip();
            sample.args([
                "sample",
                "config",
                "--interface",
                "eth0",
                "--vip",
                &vip,
                "--arp",
                "--localPeer",
                &peer(host),
            ]);
            sample.args([
                "--remotePeers",
                &others.join(","),
                "--lbBindToVip",
                "--lbPort",
                "80",
                "--lbName",
                "web",
            ]);
            sample.args(["--lbBackends", &format!("{}:8080", client.ip4())]);
            let out = host.run(&sample);
            assert!(out.status.success(), "{}", String::from_utf8_lossy(&out.stderr));
            let yaml = String::from_utf8(out.stdout).expect("YAML is text");
            let file = lab::node::write_config(&format!("sample-{}", host.name()), &yaml);
            let check = host.run(lab::node::kube_vip().arg("check").arg("-c").arg(&file));
            assert!(check.status.success(), "{yaml}\n{}", String::from_utf8_lossy(&check.stderr));
            Node::start_file(host, &NodeConfig::member(host, &hosts, false), &file)
        })
        .collect();
    let cluster = Cluster { nodes, client, vip: lab::net::VIP4.into() };
    let watch = watch(&cluster);
    let holder = cluster.wait_settled();
    watch.wait_answer_by(&cluster.nodes[holder].host, MOVE);
}

/// Runs a command on a node. It must succeed. Returns its output.
#[track_caller]
fn run_ok(node: &Node, words: &[&str]) -> String {
    let CommandOutput { success: ok, stdout: out, stderr: error, .. } = node.run_command(words);
    assert!(ok && error.is_empty(), "{words:?} to {}: {out}{error}\n{}", node.id(), node.log());
    out
}

/// Runs a command on a node. It must fail. Returns the error.
#[track_caller]
fn run_err(node: &Node, words: &[&str]) -> String {
    let CommandOutput { success: ok, stdout: out, stderr: error, .. } = node.run_command(words);
    assert!(!ok && out.is_empty(), "{words:?} to {}: {out}{error}", node.id());
    error
}

#[test]
#[needs(Namespaces)]
fn handover_moves_the_vip_to_the_given_or_the_best_node() {
    let cluster = Cluster::start(&Lab::new(), 3);
    let watch = watch(&cluster);
    let old = cluster.wait_settled();
    let named = (old + 1) % 3;
    let CommandOutput { success: is_moved, stdout: words, stderr: error, .. } =
        cluster.nodes[old].hand_over(&["--to", cluster.nodes[named].id()]);
    assert!(is_moved, "{error}");
    assert!(words.starts_with(cluster.nodes[named].id()) && words.contains(" ms"), "{words}");
    assert_eq!(cluster.wait_holder_other_than(old), named);
    watch.wait_answer_by(&cluster.nodes[named].host, MOVE);
    assert_eq!(cluster.wait_settled(), named);
    // The command works on any node.
    run_ok(&cluster.nodes[old], &["handover", "10.99.0.100"]);
    let best = cluster.wait_holder_other_than(named);
    watch.wait_answer_by(&cluster.nodes[best].host, MOVE);
    cluster.wait_settled();
    assert!(cluster.nodes.iter().all(|n| !n.ended()), "a hand-over ends nobody");
    watch.assert_one_holder();
}

#[test]
#[needs(Namespaces)]
fn an_impossible_handover_says_why_and_changes_nothing() {
    let cluster = Cluster::start(&Lab::new(), 3);
    let old = cluster.wait_settled();
    let (holder, other) = (&cluster.nodes[old], &cluster.nodes[(old + 1) % 3]);
    let error = run_err(holder, &["handover", "--to", "n9"]);
    assert!(error.contains("n9 is not a node of this cluster. Its nodes: n"), "{error}");
    let error = run_err(other, &["handover", "--to", holder.id()]);
    assert!(error.contains("already has 10.99.0.100"), "{error}");
    let error = run_err(other, &["handover", "10.99.0.7"]);
    assert!(error.contains("not in the configuration"), "{error}");
    assert_eq!(cluster.wait_settled(), old);
    assert_eq!(holder.wait_status().vips[0].gains, 1);
}

#[test]
#[needs(Namespaces)]
fn a_cordoned_holder_hands_over_and_stays_away_until_uncordoned() {
    let cluster = Cluster::start(&Lab::new(), 3);
    let watch = watch(&cluster);
    let old = cluster.wait_settled();
    let node = &cluster.nodes[old];
    let words = run_ok(node, &["cordon"]);
    let new = cluster.wait_holder_other_than(old);
    assert!(words.contains(&format!("{} is cordoned: it holds nothing", node.id())), "{words}");
    assert!(node.wait_status().cordoned);
    // It votes, but doesn't take over the VIP while another node can.
    cluster.wait_settled();
    assert!(cluster.nodes[new].stop(Signal::SIGTERM).success());
    let third = cluster.wait_holder_other_than(new);
    assert_ne!(third, old, "a cordoned node took the VIP");
    cluster.nodes[new].restart();
    cluster.wait_settled();
    // It stays cordoned after a restart. (During the quiet start all nodes also learn that
    // `new` is cordoned now.)
    run_ok(&cluster.nodes[new], &["cordon"]);
    assert!(node.stop(Signal::SIGTERM).success());
    node.restart();
    assert!(node.wait_status().cordoned, "the restart forgot it");
    cluster.wait_settled();
    // If no other node may hold the VIP either, it stays.
    let error = run_err(&cluster.nodes[third], &["cordon"]);
    assert!(error.contains("no other node could take 10.99.0.100"), "{error}");
    let words = run_ok(&cluster.nodes[third], &["cordon", "--force"]);
    assert!(words.contains("keeps 10.99.0.100"), "{words}");
    assert_eq!(cluster.holders(), [third]);
    run_ok(node, &["uncordon"]);
    assert_eq!(cluster.wait_holder_other_than(third), old);
    assert!(!node.wait_status().cordoned);
    watch.assert_one_holder();
}

#[test]
#[needs(Namespaces)]
fn a_witness_votes_and_never_holds() {
    let cluster = Cluster::start_with(&Lab::new(), 3, false, |c| {
        // Without its witness role, this node would become the first holder.
        c.witness = c.id == "n1";
    });
    let watch = watch(&cluster);
    let first = cluster.wait_settled();
    assert_ne!(first, 0, "the witness holds");
    assert!(cluster.nodes[0].wait_status().witness && !cluster.nodes[1].wait_status().witness);
    // With one of the other two gone, the witness's vote completes the quorum.
    cluster.nodes[first].kill_both();
    let second = cluster.wait_holder_other_than(first);
    assert_eq!(second, 3 - first);
    watch.wait_answer_by(&cluster.nodes[second].host, MOVE);
    // Handing over to the witness is refused, so it never holds the VIP, even as the only
    // candidate.
    let error = run_err(&cluster.nodes[second], &["handover", "--to", "n1"]);
    assert!(error.contains("n1 is only a witness"), "{error}");
    assert!(!cluster.nodes[0].has_vip());
    assert_eq!(cluster.nodes[0].wait_status().vips[0].gains, 0);
}
