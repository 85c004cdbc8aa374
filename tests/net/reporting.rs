//! Any node can report where a VIP is, also if no node has it, and why.

use kube_vip_status::{ChangeStatus, NodeStatus};

use lab::net::VIP4;
use lab::node::kube_vip;
use lab::{Cluster, CommandOutput, Lab, Node, NodeConfig, Prober, secs, wait_for, wait_until};
use nix::sys::signal::Signal;
use std::net::TcpListener;

const LONG: std::time::Duration = secs(60);

/// Runs a command on the node's host and returns its exit code and output.
fn output_of(node: &Node, words: &[&str]) -> (i32, String) {
    let out = node.host.run(kube_vip().args(words).arg("-c").arg(node.file()));
    (out.status.code().unwrap_or(-1), String::from_utf8_lossy(&out.stdout).trim_end().to_owned())
}

#[test]
#[needs(Namespaces)]
fn any_node_reports_the_holder_or_that_there_is_none() {
    let cluster = Cluster::start(&Lab::new(), 3);
    let holder = cluster.wait_settled();
    let id = cluster.nodes[holder].id();
    for (i, node) in cluster.nodes.iter().enumerate() {
        wait_until("it knows the holder", LONG, || {
            output_of(node, &["status"]).1.contains(&format!("\n10.99.0.100  {id} "))
        });
        assert_eq!(
            output_of(node, &["status", "--holder"]),
            (i32::from(i != holder), id.to_owned())
        );
        let asked_at = std::time::Instant::now();
        let s = node.wait_status();
        assert_eq!((s.vips[0].holder.as_deref(), s.quorum), (Some(id), true));
        let held_since = |s: &NodeStatus| s.vips[0].held_since.expect("it is held").cast_signed();
        let difference = held_since(&s) - held_since(&cluster.nodes[holder].wait_status());
        let inaccuracy = 1 + (asked_at.elapsed() + lab::ms(900)).as_secs();
        assert!(difference.unsigned_abs() <= inaccuracy, "the nodes differ by {difference} s");
    }

    let left = &cluster.nodes[(holder + 1) % 3];
    // A slow start is in the log too.
    let start_log = left.log().len();
    let count_lines = |text| left.log()[start_log..].matches(text).count();
    let lost: Vec<&Node> = cluster.nodes.iter().filter(|node| node.id() != left.id()).collect();
    for node in lost.iter() {
        node.kill_both();
    }
    wait_until("it knows no holder", LONG, || {
        output_of(left, &["status", "--holder"]) == (2, String::new())
    });
    wait_until("and who is missing", LONG, || {
        let (code, text) = output_of(left, &["status"]);
        let text = text.split_whitespace().collect::<Vec<_>>().join(" ");
        let missing = format!("kube-vip isn't running on {} and {}", lost[0].id(), lost[1].id());
        let why = format!(": 2 of 3 nodes are needed, but {missing}");
        code == 2 && text.contains("Down: this node has no quorum") && text.contains(&why)
    });
    let mut s = left.wait_status();
    let address = s.vips.remove(0);
    assert_eq!((address.holder, address.held_since, s.leader, s.quorum), (None, None, None, false));
    wait_until("the log says so", LONG, || count_lines("is unknown here") > 0);
    let CommandOutput { success: done, stderr: why, .. } = left.run_command(&["handover"]);
    assert!(
        !done
            && why.contains(
                "can't agree on anything now, because this node has no quorum: 2 of 3 nodes are needed"
            ),
        "{why}"
    );
    // Without a configuration file the command finds the only node that runs here.
    let out = left.host.run(kube_vip().args(["status", "--json"]));
    assert!(
        out.status.code() == Some(2)
            && String::from_utf8_lossy(&out.stdout).contains(&format!("\"id\": \"{}\"", left.id()))
    );

    lost[0].restart();
    wait_until("the log names a holder", LONG, || count_lines("didn't know the holder") > 0);
    let (code, text) = output_of(left, &["status", "--holder"]);
    assert!(code < 2, "{text}\n{}", left.log());
    assert_eq!(count_lines("is unknown here"), 1, "{}", left.log());
}

fn start_with_short_lease() -> Cluster {
    Cluster::start_with(&Lab::new(), 3, false, |config| config.lease = lab::SHORT_LEASE.into())
}

/// Waits until these nodes all report the same newest move and how long the address was
/// unreachable. Returns that move.
fn agreed_move(nodes: &[&Node], to: &Node) -> ChangeStatus {
    wait_for("all tell the same of the move, with its outage", LONG, || {
        let mut all = nodes.iter().map(|node| node.status()?.last_move(VIP4.into()).cloned());
        let first = all.next()?.filter(|newest| {
            newest.change.node == to.id() && newest.change.event.outage_ms().is_some()
        })?;
        all.all(|newest| newest.as_ref() == Some(&first)).then_some(first)
    })
}

#[test]
#[needs(Namespaces)]
fn timed_every_node_tells_why_it_moved_and_for_how_long_nobody_answered_also_after_a_restart() {
    let cluster = start_with_short_lease();
    let all: Vec<&Node> = cluster.nodes.iter().collect();
    let first = cluster.wait_settled();
    let pings = Prober::start(&cluster.client, cluster.vip);
    pings.wait_answer(LONG);
    let CommandOutput { success: done, stderr: why, .. } = all[(first + 1) % 3].hand_over(&[]);
    assert!(done, "{why}");
    let second = cluster.wait_settled();
    let moved = agreed_move(&all, all[second]);
    assert_eq!(moved.code.as_deref(), Some("handover"));
    let (ms, seen) =
        (moved.change.event.outage_ms().unwrap_or_default(), pings.longest_outage().as_millis());
    assert!(u128::from(ms) <= seen + 50, "{ms} ms are told, and {seen} ms were seen");

    pings.wait_answer(LONG);
    let pings = Prober::start(&cluster.client, cluster.vip);
    pings.wait_answer(LONG);
    all[second].host.unplug();
    let others: Vec<&Node> =
        all.iter().copied().filter(|node| node.id() != all[second].id()).collect();
    let third = cluster.wait_holder_other_than(second);
    pings.wait_answer(LONG);
    let moved = agreed_move(&others, all[third]);
    assert_eq!(moved.code.as_deref(), Some("lease-expired"));
    // The others measure the outage by the heartbeats that they received, at least every
    // second one.
    let (ms, seen) = (
        moved.change.event.outage_ms().unwrap_or_default(),
        pings.longest_outage().as_millis() as u32,
    );
    println!("{ms} ms are told, and {seen} ms were seen");
    assert!(
        (seen.saturating_sub(200)..seen + 600).contains(&ms),
        "{ms} ms are told, and {seen} ms were seen"
    );

    others[0].kill_both();
    others[0].restart();
    all[second].host.plug();
    for node in all {
        wait_until("it tells the same, and that the cable was the cause", LONG, || {
            let last = node.status().and_then(|status| status.last_move(VIP4.into()).cloned());
            last.is_some_and(|last| {
                last.change.event.outage_ms() == Some(ms) && last.text.contains("link")
            })
        });
    }
}

#[test]
#[needs(Namespaces)]
fn history_tells_a_stop_from_a_loss_and_from_an_outage_of_all_nodes() {
    let cluster = Cluster::start(&Lab::new(), 3);
    let first = cluster.wait_settled();
    assert!(cluster.nodes[first].stop(Signal::SIGTERM).success());
    let second = cluster.wait_holder_other_than(first);
    let others: Vec<&Node> =
        cluster.nodes.iter().filter(|node| node.id() != cluster.nodes[first].id()).collect();
    let first_id = cluster.nodes[first].id();
    let moved = agreed_move(&others, &cluster.nodes[second]);
    assert_eq!(moved.code.as_deref(), Some("stopped"));
    assert!(cluster.nodes[second].log().contains(&format!("on eth0: {first_id} was stopped")));

    let is_saved = |node: &&Node| {
        let file = std::fs::read(node.state_dir().join("history")).unwrap_or_default();
        String::from_utf8_lossy(&file).contains(cluster.nodes[second].id())
    };
    wait_until("the move is on disk", LONG, || others.iter().all(is_saved));
    for node in others.iter() {
        node.kill_both();
    }
    cluster.nodes.iter().for_each(Node::restart);
    let last = wait_for("the outage is in the history", LONG, || {
        let s = cluster.nodes[cluster.settled()?].status()?;
        s.last_move(VIP4.into()).cloned().filter(|last| *last != moved)
    });
    assert_eq!((last.code.as_deref(), last.change.event.outage_ms()), (Some("restart"), None));
}

#[test]
#[needs(Namespaces)]
fn any_node_tells_that_a_firewall_makes_the_holder_vital() {
    let cluster = Cluster::start(&Lab::new(), 3);
    let holder = cluster.wait_settled();
    let last_line = |node: &Node| output_of(node, &["status"]).1.lines().last().map(str::to_owned);
    let all_say = |text: &str| {
        wait_until(text, LONG, || {
            cluster.nodes.iter().all(|node| last_line(node).as_deref() == Some(text))
        });
    };
    all_say("Healthy: this cluster survives the loss of any one machine.");
    let standbys: Vec<&Node> =
        cluster.nodes.iter().filter(|node| node.id() != cluster.nodes[holder].id()).collect();
    standbys[0].host.block_frames_from(&standbys[1].host);
    let holder = cluster.nodes[holder].id();
    let broken_link = format!(
        "{} and {} can't reach each other. Both are running. Allow TCP and UDP port 10000",
        standbys[0].id(),
        standbys[1].id()
    );
    wait_until_all_say(&cluster, 3, &broken_link);
    wait_until_all_say(&cluster, 3, &format!("If {holder} fails, 10.99.0.100 will go down"));
    standbys[0].host.unblock_frames();
    all_say("Healthy: this cluster survives the loss of any one machine.");
}

#[test]
#[needs(Namespaces)]
fn timed_an_unplugged_cable_is_reported_at_once_with_the_time_since() {
    let cluster = start_with_short_lease();
    let first = cluster.wait_settled();
    cluster.nodes[first].host.unplug();
    // it took over without help, and remembers the previous holder
    let second = cluster.wait_holder_other_than(first);
    cluster.nodes[first].host.plug();
    let node = &cluster.nodes[second];
    let pulled = wait_for("it has it for a while, and all are back", LONG, || {
        let s = node.status()?;
        (s.peers.iter().all(|peer| peer.is_reachable) && s.at >= s.vips[0].held_since? + 5)
            .then_some(s.at)
    });
    node.host.unplug();
    let s =
        wait_for("it has lost it", LONG, || node.status().filter(|s| s.vips[0].holder.is_none()));
    assert!(s.vips[0].nobody_since >= Some(pulled), "{:?}, pulled at {pulled}", s.vips[0]);
    let text = output_of(node, &["status"]).1;
    assert!(text.contains("no link on eth0") && text.matches("ERROR").count() == 1, "{text}");

    let third = cluster.wait_holder_other_than(second);
    let others: Vec<&Node> = cluster.nodes.iter().filter(|other| other.id() != node.id()).collect();
    let outage = agreed_move(&others, &cluster.nodes[third]).change.event.outage_ms();
    // Without the fence, the others wait until the address has expired.
    let longest = if lab::fence::has_nf_tables() { 5000 } else { 15_000 };
    assert!(outage < Some(longest), "{outage:?} ms are told");
}

/// Waits until `status` on all nodes has this exit code and contains this text.
fn wait_until_all_say(cluster: &Cluster, code: i32, text: &str) {
    for node in &cluster.nodes {
        wait_until(&format!("{} says {text:?} with {code}", node.id()), LONG, || {
            let (found, status) = output_of(node, &["status"]);
            found == code && status.contains(text)
        });
    }
}

/// Starts n1, which is preferred, n2 and a witness. They follow a service, which is returned too.
fn start_with_service() -> (Cluster, Vec<TcpListener>) {
    let cluster = Cluster::start_with(&Lab::new(), 3, false, |config| {
        (config.witness, config.own_file) = (config.id == "n3", true);
        config
            .extra
            .push("healthCheck: {tcp: 443, interval: 500ms, fall: 4}\nprefer: n1".to_owned());
    });
    let listen = |node: &Node| node.host.enter(|| TcpListener::bind(("0.0.0.0", 443)));
    let services = cluster.nodes[..2].iter().map(|node| listen(node).expect("free")).collect();
    wait_until_all_say(&cluster, 0, "10.99.0.100  n1");
    (cluster, services)
}

#[test]
#[needs(Namespaces)]
fn all_nodes_show_a_dead_service_on_the_standby_and_on_the_holder() {
    let (cluster, mut services) = start_with_service();
    services.pop();
    wait_until_all_say(&cluster, 3, "the TCP check fails on n2: connection refused");
    wait_until_all_say(&cluster, 3, "Degraded: the TCP check fails on n2, so it can't take over");

    services.pop();
    wait_until_all_say(&cluster, 2, "Down: the TCP check fails on n1 and n2, so clients");
}

/// Waits until `status` has this verdict, and checks that it lists a single problem.
fn expect_one_finding(node: &Node, verdict: &str) -> String {
    let text = wait_for(verdict, LONG, || {
        Some(output_of(node, &["status"]).1).filter(|text| text.contains(verdict))
    });
    let is_finding = |line: &&str| line.starts_with("ERROR") || line.starts_with("WARNING");
    assert_eq!(text.lines().filter(is_finding).count(), 1, "{text}");
    text
}

#[test]
#[needs(Namespaces)]
fn a_clean_stop_is_told_from_a_crash() {
    let cluster = Cluster::start(&Lab::new(), 3);
    let [watcher, _, other] = &cluster.nodes[..] else { panic!("three nodes run") };
    wait_until_all_say(&cluster, 0, "Healthy");

    other.stop(Signal::SIGTERM);
    other.host.unplug();
    let text = expect_one_finding(watcher, "Degraded: kube-vip was stopped on n3");
    assert!(!text.contains("cable"), "{text}");

    other.host.plug();
    other.restart();
    wait_until_all_say(&cluster, 0, "Healthy");
    other.kill_both();
    expect_one_finding(watcher, "Degraded: kube-vip isn't running on n3");
}

#[test]
#[needs(Namespaces)]
fn one_dead_load_balancer_is_no_dead_vip() {
    let host = Lab::new().host("n1");
    let listen = |port| host.enter(|| TcpListener::bind(("0.0.0.0", port))).expect("free");
    let _other_program = listen(80);
    let service = listen(443);

    let extra = vec!["healthCheck: {tcp: 443, interval: 200ms}".to_owned()];
    let mut config = NodeConfig { extra, ..NodeConfig::single(&host) };
    config.balancer("web", 80, true, &["10.99.0.77:81".to_owned()]);
    let node = Node::start(&host, &config);
    expect_one_finding(&node, "Degraded: the load balancer web can't open its port on n1");

    drop(service);
    node.wait_status_says("Down: ");
}

#[test]
#[needs(Namespaces)]
fn all_nodes_show_a_frozen_keeper_on_the_standby() {
    let (cluster, _services) = start_with_service();
    cluster.nodes[1].signal(Signal::SIGSTOP);
    wait_until_all_say(&cluster, 3, "keeper process hangs on n2");
    wait_until_all_say(&cluster, 3, "If n1 fails");
    cluster.nodes[1].signal(Signal::SIGCONT);
    wait_until_all_say(&cluster, 0, "Healthy: this cluster survives the loss of any one machine.");
}

#[test]
#[needs(Namespaces)]
fn a_drill_finds_a_firewall_that_only_the_standby_has() {
    let (cluster, _services) = start_with_service();
    // A rule of routing works without nf_tables.
    let rule = format!("ipproto tcp sport 443 to {} blackhole", cluster.nodes[0].host.ip4());
    cluster.nodes[1].host.sh(&format!("ip rule add from 10.99.0.100 {rule}"));
    let CommandOutput { success: has_worked, stderr: why, .. } =
        cluster.nodes[1].run_command(&["drill"]);
    assert!(!has_worked && why.contains("n1 gets no answer at TCP port 443"), "{why}");
}

#[test]
#[needs(Namespaces)]
fn a_drill_fails_if_the_only_backend_is_switched_off() {
    let cluster = Cluster::start_with(&Lab::new(), 3, false, |config| {
        config.balancer("web", 80, true, &["10.99.0.77:81".to_owned()]);
    });
    wait_until_all_say(&cluster, 0, "Healthy: ");
    let CommandOutput { success: has_worked, stderr: why, .. } =
        cluster.nodes[0].run_command(&["drill"]);
    assert!(!has_worked && why.contains("the load balancer finds no backend"), "{why}");
}

#[test]
#[needs(Namespaces)]
fn check_does_not_call_a_machine_ready_whose_service_fails() {
    let host = Lab::new().host("n1");
    let service = host.enter(|| TcpListener::bind(("0.0.0.0", 443)));
    let extra = vec!["healthCheck: {tcp: 443}".to_owned()];
    let node = Node::start(&host, &NodeConfig { extra, ..NodeConfig::single(&host) });
    wait_until("it has the VIP", LONG, || node.has_vip());
    let check = || node.run_command(&["check", "--here"]);
    assert!(check().stdout.contains("n1 and ready"), "{:?}", check());
    drop(service);
    assert!(check().stdout.contains("but see the warnings above"), "{:?}", check());
}

#[test]
#[needs(Namespaces, NfTables)]
fn check_warns_that_firewalld_lets_spread_ports_pass() {
    let lab = Lab::new();
    let cluster = Cluster::start_with(&lab, 3, false, |c| c.extra.push("spread: [80]".into()));
    let warns =
        || cluster.nodes[0].run_command(&["check", "--here"]).stderr.contains("firewalld lets");
    assert!(!warns());
    lab::sh("mkdir /run/firewalld");
    assert!(warns());
}

#[test]
#[needs(Namespaces)]
fn history_names_a_failed_service_and_counts_from_its_last_passed_check() {
    let (cluster, mut services) = start_with_service();
    services.remove(0);
    let moved = agreed_move(&Vec::from_iter(&cluster.nodes), &cluster.nodes[1]);
    assert!(
        moved.code.as_deref() == Some("unhealthy") && moved.text.contains("refused"),
        "{moved:?}"
    );
    assert!(
        moved.change.event.outage_ms() > Some(1000),
        "three more checks have failed: {moved:?}"
    );
}

#[test]
#[needs(Namespaces)]
fn history_tells_a_lost_quorum_from_a_lost_holder() {
    let cluster = Cluster::start(&Lab::new(), 3);
    let holder = &cluster.nodes[cluster.wait_settled()];
    let before = holder.wait_status().history.len();
    let others = || cluster.nodes.iter().filter(|node| node.id() != holder.id());
    others().for_each(Node::kill_both);
    holder.wait_for_log("is unknown here", LONG);
    others().for_each(Node::restart);
    let moved = wait_for("the outage is in the history", LONG, || {
        holder.status()?.history.get(before).cloned()
    });
    assert!(
        moved.text.contains("no quorum") && moved.change.event.outage_ms() > Some(4000),
        "{moved:?}"
    );
}
