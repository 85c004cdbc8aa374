//! `cordon --backend` and `uncordon --backend`, on real nodes.

use lab::net::VIP4;
use lab::{Backend, Cluster, Host, Kind, Lab, Node, NodeConfig, secs, wait_until};
use nix::sys::signal::Signal;
use std::io::{Read, Write};
use std::net::TcpStream;

/// No check may fail for being slow.
const CHECK: &str = "{tcp: true, interval: 200ms, timeout: 20s}";

/// Two servers. The VIP's port 80 leads to one that says its name, and port 81 to an echo.
struct Farm {
    hosts: [Host; 2],
    names: Vec<Backend>,
    _echoes: [Backend; 2],
}

impl Farm {
    fn start(lab: &Lab) -> Self {
        let hosts = ["web1", "web2"].map(|name| lab.host(name));
        let names = hosts.iter().map(|host| Backend::start(host, 80, Kind::Name)).collect();
        let _echoes = hosts.each_ref().map(|host| Backend::start(host, 81, Kind::Echo));
        Self { hosts, names, _echoes }
    }

    fn configure(&self, config: &mut NodeConfig, drain_timeout: &str) {
        let [one, other] = self.hosts.each_ref().map(Host::ip4);
        for (name, port) in [("web", 80), ("echo", 81)] {
            config.balancers.push(format!(
                "{{name: {name}, listen: 'vip:{port}', healthCheck: {CHECK}, backends: [{one}, {other}]}}"
            ));
        }
        config.extra.push(format!("drainTimeout: {drain_timeout}"));
    }

    fn ip(&self, index: usize) -> String {
        self.hosts[index].ip4().to_string()
    }
}

/// Runs a command, and returns all that it has printed.
#[track_caller]
fn run(node: &Node, line: &str, code: i32) -> String {
    let output = node.run_command(&Vec::from_iter(line.split(' ')));
    assert_eq!(output.code, Some(code), "{line}: {output:?}");
    output.stdout + &output.stderr
}

#[track_caller]
fn assert_says(text: &str, words: &str) {
    assert!(text.contains(words), "no {words:?} in {text}");
}

/// Returns the servers that answer some new clients.
fn servers(client: &Host) -> Vec<String> {
    let visit = |_| {
        let stream = client.enter(|| TcpStream::connect((VIP4, 80))).expect("the VIP answers");
        std::io::read_to_string(stream).expect("a backend answers").trim().to_owned()
    };
    let mut names: Vec<String> = (0..6).map(visit).collect();
    names.sort();
    names.dedup();
    names
}

fn is_alive(mut stream: &TcpStream) -> bool {
    stream.write_all(b"x").and_then(|()| stream.read_exact(&mut [0])).is_ok()
}

fn open_echo(client: &Host) -> TcpStream {
    let stream = client.enter(|| TcpStream::connect((VIP4, 81))).expect("the VIP answers");
    assert!(is_alive(&stream));
    stream
}

fn wait_for_backends(node: &Node) {
    wait_until("all backends are checked", secs(20), || {
        node.status().is_some_and(|status| !status.is_checking)
    });
}

fn start_single(lab: &Lab, configure: impl FnOnce(&mut NodeConfig)) -> Node {
    let host = lab.host("n1");
    let mut config = NodeConfig::single(&host);
    configure(&mut config);
    let node = Node::start(&host, &config);
    wait_until("the VIP is held", secs(20), || node.has_vip());
    wait_for_backends(&node);
    node
}

#[test]
#[needs(Namespaces)]
fn a_standby_deploys_a_backend_for_all_nodes() {
    let lab = Lab::new();
    let mut farm = Farm::start(&lab);
    let cluster = Cluster::start_with(&lab, 3, false, |config| farm.configure(config, "5m"));
    let standby = &cluster.nodes[(cluster.wait_settled() + 1) % 3];
    cluster.nodes.iter().for_each(wait_for_backends);
    let ip = farm.ip(1);
    let connections = [(); 2].map(|()| open_echo(&cluster.client));

    let mut command = lab::node::kube_vip();
    command.args(["cordon", "--backend", &ip, "-c"]).arg(standby.file());
    let cordon = standby.host.spawn("cordon", &command);
    cordon.wait_for_log("still has 1 connection", secs(20));
    assert_eq!(servers(&cluster.client), ["web1"]);
    assert!(connections.iter().all(is_alive) && cordon.exited().is_none());
    drop(connections);
    assert!(cordon.wait_exit(secs(20)).success(), "{}", cordon.output());

    farm.names.remove(1).kill(&farm.hosts[1]);
    standby.wait_status_says("down, cordoned");
    standby.wait_status_says(&format!("the backend {ip} was cordoned on {}", standby.id()));
    standby.wait_healthy();
    assert_says(
        &run(standby, &format!("cordon --backend {}", farm.ip(0)), 1),
        "last working backend of echo and web",
    );

    let _restarted = Backend::start(&farm.hosts[1], 80, Kind::Name);
    assert_says(&run(standby, &format!("uncordon --backend {ip}"), 0), "is up");
    assert_eq!(servers(&cluster.client), ["web1", "web2"]);
}

#[test]
#[needs(Namespaces)]
fn cordons_on_two_nodes_at_once_leave_a_backend() {
    let lab = Lab::new();
    let farm = Farm::start(&lab);
    let cluster = Cluster::start_with(&lab, 3, false, |config| farm.configure(config, "1s"));
    cluster.wait_settled();
    cluster.nodes.iter().for_each(wait_for_backends);

    // Each command has the answer of the other's node while it waits for this one.
    cluster.nodes[2].signal_daemon(Signal::SIGSTOP);
    let commands = [0, 1].map(|index| {
        let mut command = lab::node::kube_vip();
        command.args(["cordon", "--backend", &farm.ip(index), "-c"]);
        cluster.nodes[index].host.spawn("cordon", command.arg(cluster.nodes[index].file()))
    });

    let successes = commands.iter().filter(|command| command.wait_exit(secs(30)).success()).count();
    let output = commands[0].output() + &commands[1].output();
    assert_eq!(successes, 1, "{output}");
    assert_says(&output, "last working backend");
}

#[test]
#[needs(Namespaces)]
fn a_cordon_needs_no_quorum_and_outlasts_all_nodes() {
    let lab = Lab::new();
    let farm = Farm::start(&lab);
    let cluster = Cluster::start_with(&lab, 2, false, |config| farm.configure(config, "1s"));
    cluster.wait_settled();
    let [first, second] = &cluster.nodes[..] else { unreachable!() };
    let is_cordoned =
        |node: &Node| node.status().is_some_and(|status| !status.backend_cordons.is_empty());

    second.stop(Signal::SIGTERM);
    wait_for_backends(first);
    assert_says(
        &run(first, &format!("cordon --backend {}:80", farm.ip(1)), 0),
        "No answer from n2",
    );
    second.restart();
    wait_until("the returning node learns of it", secs(20), || is_cordoned(second));

    // It has saved what it has learned.
    for node in &cluster.nodes {
        node.stop(Signal::SIGTERM);
    }
    second.restart();
    wait_until("it remembers the cordon", secs(20), || is_cordoned(second));
    run(second, &format!("uncordon --backend {}", farm.ip(1)), 0);

    first.restart();
    cluster.wait_settled();
    wait_until("the later order wins", secs(20), || {
        first.log().contains("is no longer cordoned") && !is_cordoned(second)
    });
}

#[test]
#[needs(Namespaces)]
fn connections_that_outlast_the_wait_are_only_cut_on_request() {
    let lab = Lab::new();
    let (farm, client) = (Farm::start(&lab), lab.host("client"));
    let node = start_single(&lab, |config| farm.configure(config, "1s"));
    let connections = [(); 4].map(|()| open_echo(&client));
    let cordon = format!("cordon --backend {}", farm.ip(1));

    let said = run(&node, &cordon, 3);
    assert_says(&said, "still has 2 connections");
    assert_says(&said, "`--close`");
    assert!(connections.iter().all(is_alive));

    assert_says(&run(&node, &format!("{cordon} --close"), 0), "2 connections reset");
    assert_eq!(connections.each_ref().map(is_alive), [true, false, true, false]);
    assert_says(&node.log(), " end=cordoned");

    node.kill_both();
    node.restart();
    wait_until("the VIP is held", secs(20), || node.has_vip());
    wait_for_backends(&node);
    assert_eq!(servers(&client), ["web1"]);
}

#[test]
#[needs(Namespaces)]
fn mistakes_are_refused_and_a_dead_backend_fails_the_uncordon() {
    let lab = Lab::new();
    let mut farm = Farm::start(&lab);
    let (one, other) = (farm.ip(0), farm.ip(1));
    let node = start_single(&lab, |config| {
        config.extra.push("drainTimeout: 1s".to_owned());
        config.balancers.push(format!(
            "{{name: db, listen: 'vip:80', closeWhenDown: true, healthCheck: {{tcp: true, interval: 100ms, timeout: 1s}}, \
             backends: [{one}, {{address: {other}, backup: true}}]}}"
        ));
    });

    for (line, code, words) in [
        (format!("cordon --backend {one}:81"), 1, "no load balancer has"),
        ("uncordon --backend 10.99.0.222".to_owned(), 1, "no load balancer has"),
        ("cordon --backend 10.99.0".to_owned(), 64, "is not an IP address"),
        (format!("cordon n1 --backend {one}"), 64, "not both"),
        ("cordon --close".to_owned(), 64, "only works with `--backend`"),
        (format!("cordon --backend {one}"), 1, "Use `--close`"),
    ] {
        assert_says(&run(&node, &line, code), words);
    }
    assert_eq!(node.wait_status().backend_cordons, []);

    run(&node, &format!("cordon --backend {one} --close"), 0);
    assert_says(&run(&node, &format!("cordon --backend {other}"), 1), "Use `--force`");
    run(&node, &format!("cordon --backend {other} --force"), 0);
    node.wait_status_says("(cordoned)");
    assert_eq!(node.status_text().0, 2);

    farm.names.remove(1).kill(&farm.hosts[1]);
    assert_says(&run(&node, &format!("uncordon --backend {other}"), 3), "connection refused");

    node.reload_with(|text| text.replace(&format!("[{one}, "), "[")).expect("a valid file");
    node.wait_status_says("no load balancer has it any more");
    run(&node, &format!("uncordon --backend {one}"), 0);
    assert_eq!(node.wait_status().backend_cordons, []);
}

#[test]
#[needs(Namespaces)]
fn the_number_of_cordons_is_limited_and_a_damaged_file_is_named() {
    let lab = Lab::new();
    let backends = Vec::from_iter((1000..1258).map(|port| format!("127.0.0.1:{port}")));
    let node = start_single(&lab, |config| {
        config.balancers.push(format!("{{name: web, listen: 'vip:80', backends: {backends:?}}}"));
    });

    for backend in &backends[..256] {
        run(&node, &format!("cordon --backend {backend}"), 0);
    }
    let one_more = format!("cordon --backend {}", backends[256]);
    assert_says(&run(&node, &one_more, 1), "256 backends are cordoned already");

    node.stop(Signal::SIGTERM);
    std::fs::write(node.state_dir().join("cordons"), "{").expect("the file can be written");
    node.restart();
    wait_until("the log warns", secs(20), || node.log().contains("cordons is damaged"));
    assert_eq!(node.wait_status().backend_cordons, []);
}

#[test]
#[needs(Namespaces)]
fn a_replica_only_counts_as_back_after_a_new_check() {
    let lab = Lab::new();
    let hosts = ["primary", "replica"].map(|name| lab.host(name));
    let [primary, replica] = hosts.each_ref().map(|host| Backend::start(host, 80, Kind::Web));
    replica.set_health(503);
    let node = start_single(&lab, |config| {
        config.balancers.push(format!(
            "{{listen: 'vip:80', closeWhenDown: true, healthCheck: {{http: /healthz, interval: 1h}}, backends: [{}, {}]}}",
            primary.yaml(),
            replica.yaml()
        ));
    });
    let backend = format!("--backend {}", replica.address());

    run(&node, &format!("cordon {backend}"), 0);
    assert_says(&run(&node, &format!("uncordon {backend}"), 0), "answers, but is passive");

    run(&node, &format!("cordon {backend}"), 0);
    replica.kill(&hosts[1]);
    let mut command = lab::node::kube_vip();
    command.arg("uncordon").args(backend.split(' ')).arg("-c").arg(node.file());
    node.host.spawn("uncordon", &command).wait_for_log("connection refused", secs(20));
}
