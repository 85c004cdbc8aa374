//! What `status` and the log tell somebody who comes after an outage.

use kube_vip_status::history::Event;
use lab::{
    Backend, Cluster, Kind, Lab, Node, NodeConfig, never_within, secs, wait_for, wait_until,
};
use nix::sys::signal::Signal;
use std::io::Read;
use std::net::{TcpListener, TcpStream};
use std::process::Command;
use std::time::{Duration, Instant};

const PATIENCE: Duration = secs(30);
const BLOCK_BACKEND: &str = "rule add ipproto tcp dport 8080 prohibit";

fn start_shop(lab: &Lab) -> Cluster {
    let backend = Backend::start(&lab.host("web"), 8080, Kind::Name).address();
    let balancers = format!(
        "loadBalancers: [{{listen: 80, healthCheck: {{tcp: true, interval: 200ms}}, backends: ['{backend}']}}]"
    );
    Cluster::start_with(lab, 3, false, |config| config.extra.push(balancers.clone()))
}

#[test]
#[needs(Namespaces)]
fn a_vip_follows_the_backends_while_nobody_asks_for_the_status() {
    let cluster = start_shop(&Lab::new());
    let old = &cluster.nodes[cluster.wait_settled()];

    old.host.sh(&format!("ip {BLOCK_BACKEND}"));
    wait_until("it has moved", PATIENCE, || !old.has_vip());
    wait_until("the history has the cause", PATIENCE, || {
        old.wait_status().last_move(cluster.vip).is_some_and(|last| last.text.contains("backend"))
    });
}

#[test]
#[needs(Namespaces)]
fn a_time_without_any_backend_is_one_problem_and_then_in_the_history() {
    let cluster = start_shop(&Lab::new());
    let holder = cluster.wait_settled();
    let nodes = [1, 2, 0].map(|offset| &cluster.nodes[(holder + offset) % 3]);

    let before = Instant::now();
    for node in nodes {
        node.host.sh(&format!("ip {BLOCK_BACKEND}"));
    }
    nodes[0].wait_status_says("on n1, n2 and n3 has no working backend");
    for node in nodes.iter().rev() {
        node.host.sh(&format!("ip {}", BLOCK_BACKEND.replace("add", "del")));
    }

    let outage = wait_for("another node has heard of it", PATIENCE, || {
        let mut history = nodes[0].wait_status().history.into_iter();
        history.find(|entry| matches!(entry.change.event, Event::Outage { .. }))
    });
    assert!(outage.text.contains("backend"), "{outage:?}");
    let since_last_pass = before.elapsed() + Duration::from_millis(250);
    assert!(outage.change.event.outage_ms() <= Some(since_last_pass.as_millis() as u32));
}

#[test]
#[needs(Namespaces)]
fn a_time_without_any_backend_counts_from_the_last_passed_check() {
    let lab = Lab::new();
    let host = lab.host("n1");
    let backend = Backend::start(&lab.host("web"), 8080, Kind::Name).address();
    let check = "{tcp: true, interval: 500ms, fall: 8, rise: 1}";
    let extra = vec![format!(
        "loadBalancers: [{{listen: 80, healthCheck: {check}, backends: ['{backend}']}}]"
    )];
    let node = Node::start(&host, &NodeConfig { extra, ..NodeConfig::single(&host) });
    wait_until("it has the VIP", PATIENCE, || node.has_vip() && node.held());
    node.wait_status_says("8080  up");

    host.sh(&format!("ip {BLOCK_BACKEND}"));
    node.wait_status_says("on n1 has no working backend");
    host.sh(&format!("ip {}", BLOCK_BACKEND.replace("add", "del")));

    let find_outage = || node.wait_status().history.pop().filter(|entry| entry.is_failure);
    let outage = wait_for("it is in the history", PATIENCE, find_outage);
    assert!(
        outage.change.event.outage_ms() > Some(2500),
        "seven more checks have failed: {outage:?}"
    );
}

#[test]
#[needs(Namespaces)]
fn without_checks_an_outage_ends_with_the_last_refused_client_of_its_own_balancer() {
    let lab = Lab::new();
    let host = lab.host("n1");
    let web = lab.host("web");
    let mut config = NodeConfig::single(&host);
    config.balancer("dead", 79, true, &[format!("{}:79", web.ip4())]);
    config.balancer("shop", 80, true, &[format!("{}:80", web.ip4())]);
    let node = Node::start(&host, &config);
    wait_until("it has the VIP", PATIENCE, || node.has_vip() && node.held());

    let visit = |port| _ = web.enter(|| TcpStream::connect((config.vip, port))?.read(&mut [0]));
    let find_outage = || node.wait_status().history.pop().filter(|entry| entry.is_failure);
    visit(79);
    let before = Instant::now();
    visit(80);
    let longest = before.elapsed() + secs(2);
    let _backend = Backend::start(&web, 80, Kind::Name);
    never_within("the node knows that it is over", secs(3), find_outage);

    visit(80);
    let outage = wait_for("it is in the history", PATIENCE, find_outage);
    assert!(
        outage.text.contains("or more: shop")
            && outage.change.event.outage_ms() < Some(longest.as_millis() as u32),
        "{outage:?}"
    );
}

#[test]
#[needs(Namespaces)]
fn timed_a_time_without_a_primary_is_one_event_at_its_end_and_the_hook_gets_the_same() {
    let told = format!("{}/told", lab::LAB_DIR);
    let cluster = Cluster::start_with(&Lab::new(), 3, false, |config| {
        config.extra.push("healthCheck: {tcp: 5432, strict: true, interval: 200ms}".into());
        config.extra.push(format!("hooks: {{gained: [sh, -c, 'echo $KUBE_VIP_TEXT >> {told}']}}"));
    });
    let promote =
        |node: &Node| node.host.enter(|| TcpListener::bind("0.0.0.0:5432")).expect("a free port");
    let history = || cluster.nodes[2].wait_status().history;
    let mut primary = promote(&cluster.nodes[0]);
    cluster.wait_settled();

    // First the same node returns, and then another one takes over.
    for next in &cluster.nodes[..2] {
        let count = history().len();
        drop(primary);
        let stopped_at = Instant::now();
        wait_until("the VIP is released", PATIENCE, || cluster.holders().is_empty());
        never_within("the outage seems over", secs(1), || history().get(count).cloned());

        let down_ms = stopped_at.elapsed().as_millis() as u32;
        primary = promote(next);
        let entry = wait_for("it is in the history", PATIENCE, || history().get(count).cloned());
        assert!(entry.text.contains("refused"), "{entry:?}");
        assert!(entry.change.event.outage_ms() >= Some(down_ms), "{down_ms} ms: {entry:?}");
        wait_until("the hook tells the same", PATIENCE, || {
            std::fs::read_to_string(&told).is_ok_and(|text| text.contains(&entry.text))
        });
    }
}

#[test]
#[needs(Namespaces)]
fn a_crash_loop_is_one_event_that_spares_the_logs_and_the_disks() {
    const CRASHES: u32 = 12;

    let check = "healthCheck: {tcp: 5432, strict: true, interval: 100ms, rise: 1, fall: 1}";
    let cluster =
        Cluster::start_with(&Lab::new(), 3, false, |config| config.extra.push(check.into()));
    let primary = &cluster.nodes[0];
    let start = || primary.host.enter(|| TcpListener::bind("0.0.0.0:5432")).expect("a free port");
    let count_on = |node: &Node| Some(node.wait_status().history.pop()?.change.repeats?.count);
    let mut service = start();
    cluster.wait_settled();

    for _ in 0..CRASHES {
        drop(service);
        wait_until("the VIP is released", PATIENCE, || !primary.held());
        service = start();
        wait_until("the VIP is back", PATIENCE, || primary.held());
    }
    primary.wait_status_says("Degraded: on n1, a backend or a checked service keeps failing");

    // Nothing accepts the connections of the checks, so the listener wouldn't pass them for long.
    drop(service);
    for node in &cluster.nodes {
        wait_until("all know the count", secs(60), || count_on(node) >= Some(CRASHES));
        assert_eq!(node.log().matches(" outages on n1").count(), 1);
        let file = std::fs::read_to_string(node.state_dir().join("history")).expect("a file");
        assert!(!file.contains(&format!("\"count\":{CRASHES}")), "{file}");
    }
}

#[test]
#[needs(Namespaces)]
fn the_loss_of_a_holder_that_was_already_failing_has_no_figure() {
    let check = "healthCheck: {tcp: 5432, interval: 200ms}";
    let cluster =
        Cluster::start_with(&Lab::new(), 3, false, |config| config.extra.push(check.into()));
    let old = cluster.wait_settled();
    for node in &cluster.nodes {
        node.wait_status_says("Down: the TCP check fails on n1, n2 and n3");
    }

    cluster.nodes[old].host.unplug();
    let new = &cluster.nodes[cluster.wait_holder_other_than(old)];
    new.wait_for_log("downtime unknown", PATIENCE);
}

#[test]
#[needs(Namespaces)]
fn a_standby_whose_strict_http_check_gets_no_answer_is_no_replica() {
    let check = "healthCheck: {http: 'http://localhost:8008/', interval: 200ms, strict: true}";
    let cluster =
        Cluster::start_with(&Lab::new(), 3, false, |config| config.extra.push(check.into()));
    let _primary = Backend::start(&cluster.nodes[0].host, 8008, Kind::Web);
    cluster.nodes[0].wait_status_says("Degraded: the HTTP check fails on n2 and n3");
}

#[test]
#[needs(Namespaces)]
fn a_power_cut_of_all_machines_is_no_handover() {
    let cluster = Cluster::start_with(&Lab::new(), 3, false, |_| {});
    cluster.wait_settled();

    for node in &cluster.nodes {
        node.signal_daemon(Signal::SIGSTOP);
    }
    cluster.nodes.iter().for_each(Node::kill_both);
    cluster.nodes.iter().for_each(Node::restart);

    let (_, text) = cluster.nodes[cluster.wait_settled()].status_text();
    assert!(!text.contains("handover"), "{text}");
}

#[test]
#[needs(Namespaces)]
fn the_debug_log_tells_a_failover_step_by_step() {
    let cluster = Cluster::start_with(&Lab::new(), 3, false, |_| {});
    let old = cluster.wait_settled();
    let lengths: Vec<usize> = cluster.nodes.iter().map(|node| node.log().len()).collect();

    cluster.nodes[old].kill_both();
    let new = wait_for("another node has it", PATIENCE, || {
        (0..3).find(|&n| n != old && cluster.nodes[n].has_vip())
    });
    cluster.nodes[new].wait_for_log("failover from", PATIENCE);

    let story = cluster.nodes[new].log().split_off(lengths[new]);
    for word in ["expired", "bid", "grant", "stage"] {
        assert!(
            story.lines().any(|line| line.contains("DEBUG") && line.contains(word)),
            "no {word:?} in\n{story}"
        );
    }
}

#[test]
#[needs(Namespaces)]
fn only_a_terminal_gets_colours() {
    let host = Lab::new().host("n1");
    let node = Node::start(&host, &NodeConfig::single(&host));
    node.wait_status();
    assert!(!node.run_command(&["status"]).stdout.contains('\x1b'));

    let program = lab::node::kube_vip();
    let words: Vec<_> = [program.get_program()]
        .into_iter()
        .chain(program.get_args())
        .map(|word| word.to_string_lossy())
        .collect();
    for (no_color, has_colours) in [("", true), ("1", false)] {
        let line = format!("TERM=xterm NO_COLOR={no_color} {} status", words.join(" "));
        let output = host.run(Command::new("script").args(["-qc", &line, "/dev/null"]));
        let text = String::from_utf8_lossy(&output.stdout);
        assert!(text.contains("HOLDER") && text.contains('\x1b') == has_colours, "{text}");
    }
}
