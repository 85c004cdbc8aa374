//! Backends that die, fail and come back, and backends with host names: what clients notice, and
//! what the status shows.

use kube_vip_config::MAX_PARALLEL_CHECKS;
use kube_vip_status::{BackendState, BackendStatus};
use kube_vip_sys::tcp;
use lab::net::VIP4;
use lab::{
    A_WHILE, Backend, Cluster, CommandOutput, Dns, Host, Kind, LAB_DIR, Lab, Node, NodeConfig, ms,
    never_within, secs, wait_for, wait_until,
};
use std::collections::BTreeMap;
use std::fmt::Display;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

// No check may fail for being slow.
const TCP: &str = "{tcp: true, interval: 200ms, timeout: 20s, rise: 2, fall: 2}";
const HTTP: &str = "{http: /healthz, interval: 200ms, timeout: 20s, rise: 2, fall: 2}";

/// Adds a load balancer on VIP:80 with a health check. `backends` are in YAML.
fn web(config: &mut NodeConfig, backends: &[String], check: &str) {
    let backends = backends.join(", ");
    config.balancers.push(format!(
        "{{name: web, listen: vip:80, healthCheck: {check}, backends: [{backends}]}}"
    ));
}

fn yaml(backends: &[Backend]) -> Vec<String> {
    backends.iter().map(Backend::yaml).collect()
}

/// Starts a single node that holds the VIP.
fn single(host: &Host, edit: impl Fn(&mut NodeConfig)) -> Node {
    let mut config = NodeConfig::single(host);
    edit(&mut config);
    let node = Node::start(host, &config);
    wait_until("the VIP is held", secs(20), || {
        node.has_vip() && node.status().is_some_and(|s| s.vips[0].held)
    });
    node
}

fn state_of(node: &Node, backend: impl Display) -> Option<BackendStatus> {
    let wanted = backend.to_string();
    node.status()?
        .machine
        .balancers
        .into_iter()
        .flat_map(|b| b.backends)
        .find(|backend| backend.address.is_some_and(|address| address.to_string() == wanted))
}

/// Waits until the status shows this state for a backend.
#[track_caller]
fn wait_state(node: &Node, backend: impl Display, state: BackendState) -> BackendStatus {
    wait_for(&format!("{} says that {backend} is {state:?}", node.id()), secs(20), || {
        state_of(node, &backend).filter(|b| b.state == state)
    })
}

/// Returns the response to one connection to the VIP.
fn visit(client: &Host, words: &str) -> std::io::Result<String> {
    let mut stream =
        client.enter(|| TcpStream::connect_timeout(&SocketAddr::from((VIP4, 80)), secs(5)))?;
    stream.set_read_timeout(Some(secs(20)))?;
    stream.write_all(words.as_bytes())?;
    let mut text = String::new();
    stream.read_to_string(&mut text).map(|_| text)
}

/// Counts the responses, including errors, of `n` connections.
fn visits(client: &Host, n: usize) -> BTreeMap<String, usize> {
    let mut seen = BTreeMap::new();
    for _ in 0..n {
        let answer = visit(client, "").unwrap_or_else(|e| format!("({})", e.kind()));
        *seen.entry(answer.trim().to_owned()).or_default() += 1;
    }
    seen
}

fn seen(list: &[(&str, usize)]) -> BTreeMap<String, usize> {
    list.iter().map(|(name, n)| ((*name).to_owned(), *n)).collect()
}

#[test]
#[needs(Namespaces)]
fn a_dead_backend_leaves_and_comes_back_without_an_error_in_between() {
    let lab = Lab::new();
    let (host, client) = (lab.host("n1"), lab.host("client"));
    let hosts = ["b1", "b2", "b3"].map(|name| lab.host(name));
    let mut backends: Vec<Backend> =
        hosts.iter().map(|host| Backend::start(host, 80, Kind::Name)).collect();
    // The checks use another port, so that the test decides when they notice a death.
    let mut checked: Vec<Backend> =
        hosts.iter().map(|host| Backend::start(host, 81, Kind::Name)).collect();
    let node = single(&host, |c| web(c, &yaml(&backends), &TCP.replace("true", "81")));
    for b in backends.iter() {
        wait_state(&node, b.address(), BackendState::Up);
    }
    assert_eq!(visits(&client, 9), seen(&[("b1", 3), ("b2", 3), ("b3", 3)]));

    let dying = backends.remove(1);
    let address = dying.address();
    dying.kill(&hosts[1]);
    let answers = visits(&client, 6);
    assert!(answers.keys().eq(["b1", "b3"]), "before any check has failed: {answers:?}");

    checked.remove(1).kill(&hosts[1]);
    node.wait_for_log(&format!("backend {address} is down"), secs(20));
    // Until the check fails, the reason is that of a client's connection.
    node.wait_status_says("is down: connection refused");
    let failed = wait_state(&node, address, BackendState::Down).failed;
    assert!(failed > 0, "no client was sent to the dead backend");
    assert_eq!(visits(&client, 20), seen(&[("b1", 10), ("b3", 10)]));
    assert_eq!(
        wait_state(&node, address, BackendState::Down).failed,
        failed,
        "no client's connect was spent on it"
    );

    backends.push(Backend::start(&hosts[1], 80, Kind::Name));
    checked.push(Backend::start(&hosts[1], 81, Kind::Name));
    wait_state(&node, address, BackendState::Up);
    assert_eq!(visits(&client, 9), seen(&[("b1", 3), ("b2", 3), ("b3", 3)]));
    let told = |what: &str| {
        node.log().lines().filter(|l| l.contains(&address.to_string()) && l.contains(what)).count()
    };
    assert_eq!((told("down"), told("is up")), (1, 1), "{}", node.log());
}

#[test]
#[needs(Namespaces)]
fn a_backend_that_fails_its_http_checks_leaves_and_no_client_notices() {
    let lab = Lab::new();
    let (host, client) = (lab.host("n1"), lab.host("client"));
    let backends = ["b1", "b2", "b3"].map(|name| Backend::start(&lab.host(name), 8080, Kind::Web));
    let node = single(&host, |c| web(c, &yaml(&backends), HTTP));
    for b in backends.iter() {
        wait_state(&node, b.address(), BackendState::Up);
    }
    let stop = AtomicBool::new(false);
    thread::scope(|scope| {
        let visitor = scope.spawn(|| {
            let mut visits = 0;
            while !stop.load(Ordering::SeqCst) {
                let answer = visit(&client, "GET / HTTP/1.1\r\nHost: web\r\n\r\n")
                    .expect("no client notices");
                assert!(answer.starts_with("HTTP/1.1 200 "), "{answer}");
                visits += 1;
            }
            visits
        });
        let (all, one) = (|| backends.iter().map(Backend::served).sum::<usize>(), &backends[1]);
        let more = |n: usize| {
            let from = all();
            wait_until("clients come", secs(20), || all() >= from + n);
        };
        one.set_health(503);
        assert_eq!(
            wait_state(&node, one.address(), BackendState::Down).why.as_deref(),
            Some("status 503")
        );
        more(2); // requests that were under way when it was marked as down
        let before = one.served();
        more(30);
        assert_eq!(one.served(), before, "it gets no client any more");
        one.set_health(500);
        wait_until("the status has the new reason", secs(10), || {
            state_of(&node, one.address()).is_some_and(|b| b.why.as_deref() == Some("status 500"))
        });
        one.set_health(204);
        wait_state(&node, one.address(), BackendState::Up);
        wait_until("it gets clients again", secs(20), || one.served() > before);
        stop.store(true, Ordering::SeqCst);
        assert!(visitor.join().expect("no client noticed") > 30);
    });
}

/// Like PostgreSQL with Patroni: only the primary's check succeeds, on another port.
#[test]
#[needs(Namespaces)]
fn clients_of_an_old_primary_reconnect_and_reach_the_new_one() {
    let lab = Lab::new();
    let (host, client) = (lab.host("n1"), lab.host("client"));
    let servers = ["b1", "b2"].map(|name| lab.host(name));
    let databases = servers.each_ref().map(|host| Backend::start(host, 5432, Kind::Echo));
    let managers = servers.each_ref().map(|host| Backend::start(host, 8008, Kind::Web));
    let check = HTTP.replace("http:", "port: 8008, http:") + ", closeWhenDown: true";
    let node = single(&host, |c| web(c, &yaml(&databases), &check));
    let [old, new] = databases.each_ref().map(Backend::address);
    managers[1].set_health(503);
    wait_state(&node, new, BackendState::Passive);
    let connect = || {
        let vip = SocketAddr::from((VIP4, 80));
        let mut stream = client.enter(|| TcpStream::connect(vip)).expect("the VIP serves");
        stream.set_read_timeout(Some(secs(20))).expect("an option");
        stream.write_all(b"!").expect("connected");
        stream.read_exact(&mut [0]).expect("an echo");
        stream
    };
    let mut stream = connect();
    managers[0].set_health(503);
    managers[1].set_health(200);
    let end = stream.read(&mut [0]).map_err(|e| e.kind());
    assert_eq!(end, Err(std::io::ErrorKind::ConnectionReset));
    wait_state(&node, new, BackendState::Up);
    let _stream = connect();
    assert_eq!(databases.each_ref().map(Backend::accepted), [1, 1]);
    node.wait_for_log(&format!("closing 1 open connections to {old}"), secs(5));
}

/// Any version of TLS will do, but no other protocol, and no server that refuses the name.
#[test]
#[needs(Namespaces, Program("openssl"))]
fn a_tls_check_needs_a_tls_server() {
    let (lab, dir) = (Lab::new(), LAB_DIR);
    lab::sh(&format!(
        "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes \
         -subj /CN=db.lan -keyout {dir}/key -out {dir}/cert 2>&1"
    ));
    let start_tls = |name: &str, version: &str| {
        let host = lab.host(name);
        let mut server = Command::new("openssl");
        server.args(["s_server", "-quiet", "-accept", "443", version]);
        server.args(["-cert", &format!("{dir}/cert"), "-key", &format!("{dir}/key")]);
        let address = SocketAddr::from((host.ip4(), 443));
        (host.spawn(name, &server), address)
    };
    let servers = [start_tls("b1", "-tls1_2"), start_tls("b2", "-tls1_3")];
    let other = Backend::start(&lab.host("b3"), 443, Kind::Name);
    let backends =
        [servers[0].1, servers[1].1, other.address()].map(|address| format!("\"{address}\""));
    let host = lab.host("n1");
    let node = single(&host, |c| web(c, &backends, &TCP.replace("true", "true, tls: true")));
    for (_, address) in servers.iter() {
        wait_state(&node, address, BackendState::Up);
    }
    let why = wait_state(&node, other.address(), BackendState::Down).why;
    assert_eq!(why.as_deref(), Some("not TLS: \"b3\""));
}

/// Reloads and commands that change the checks.
#[test]
#[needs(Namespaces)]
fn a_reload_changes_the_checks() {
    let lab = Lab::new();
    let host = lab.host("n1");
    let backends = ["b1", "b2"].map(|name| Backend::start(&lab.host(name), 8080, Kind::Web));
    let node = single(&host, |c| web(c, &yaml(&backends), HTTP));
    let two = &backends[1];
    for b in backends.iter() {
        wait_state(&node, b.address(), BackendState::Up);
    }
    let run = |words: &[&str]| {
        let CommandOutput { success: ok, stderr: error, .. } = node.run_command(words);
        assert!(ok, "{words:?}: {error}");
    };
    let address = two.address().to_string();
    two.set_health(503);
    assert_eq!(wait_state(&node, &address, BackendState::Down).why.as_deref(), Some("status 503"));

    // First the checks use another path, which works; then checks are switched off.
    let reload = |check: &str| {
        let mut config = node.config.clone();
        config.balancers.clear();
        web(&mut config, &yaml(&backends), check);
        std::fs::write(node.file(), config.yaml()).expect("the lab's directory is writable");
        run(&["reload"]);
    };
    reload(&HTTP.replace("/healthz", "/"));
    wait_state(&node, &address, BackendState::Up);
    reload(HTTP);
    wait_state(&node, &address, BackendState::Down);
    let served = two.served();
    reload("tcp");
    wait_state(&node, &address, BackendState::Up);
    assert_eq!(two.served(), served, "a connect is enough");
}

/// One server for several sites may serve one and fail another. Each backend's state depends only
/// on its own checks, even if another balancer, or another name in the same balancer, has the same
/// address.
#[test]
#[needs(Namespaces)]
fn backends_with_the_same_address_follow_their_own_checks() {
    let lab = Lab::new();
    let (host, server) = (lab.host("n1"), lab.host("b1"));
    let _dns = Dns::start(&lab.host("dns"), &[server.ip4()]);
    let backend = Backend::start(&server, 80, Kind::Web);
    let node = single(&host, |c| {
        web(c, &["a.lan:80".into(), "b.lan:80".into()], HTTP);
        let other = HTTP.replace("/healthz", "http://c.lan/healthz");
        let yaml = backend.yaml();
        c.balancers
            .push(format!("{{name: other, listen: 81, healthCheck: {other}, backends: [{yaml}]}}"));
    });
    let states = || -> Option<Vec<&str>> {
        Some(
            node.status()?
                .machine
                .balancers
                .into_iter()
                .flat_map(|b| b.backends)
                .map(|b| b.state.name())
                .collect(),
        )
    };
    let are = |wanted: [&str; 3]| {
        wait_until(&format!("they are {wanted:?}"), secs(20), || {
            states().is_some_and(|states| states == wanted)
        });
        let asked = backend.accepted();
        never_within("a state changed without a reason", ms(500), || {
            states().filter(|states| states != &wanted)
        });
        wait_until("all were asked again and again", secs(20), || backend.accepted() > asked + 9);
    };
    are(["up", "up", "up"]);
    for (failing, wanted) in [
        ("a.lan", ["down", "up", "up"]),
        ("b.lan", ["up", "down", "up"]),
        ("c.lan", ["up", "up", "down"]),
    ] {
        backend.fail_host(Some(failing));
        are(wanted);
    }
    backend.fail_host(None);
    are(["up", "up", "up"]);
    let told = |who: &str| {
        node.log()
            .matches(&format!("backend {}{who} is down (status 503)", backend.address()))
            .count()
    };
    assert_eq!([told(" (a.lan)"), told(" (b.lan)"), told("")], [1, 1, 1], "{}", node.log());
}

#[test]
#[needs(Namespaces)]
fn local_resource_shortages_mark_no_backend_as_down() {
    let lab = Lab::new();
    let host = lab.host("n1");
    let backend = Backend::start(&lab.host("b1"), 8080, Kind::Web);
    let node = single(&host, |c| web(c, &[backend.yaml()], HTTP));
    wait_state(&node, backend.address(), BackendState::Up);
    let limit =
        |soft: u32| lab::sh(&format!("prlimit --pid {} --nofile={soft}:", node.daemon_pid()));
    limit(3);
    node.wait_for_log("can't run health checks", secs(20));
    never_within("a shortage counted as an answer", secs(2), || {
        node.log().contains("is down").then(|| node.log())
    });
    limit(1024);
    let asked = backend.accepted();
    wait_until("checks go on", secs(20), || backend.accepted() > asked + 2);
    assert_eq!(wait_state(&node, backend.address(), BackendState::Up).failed, 0);
    assert!(
        !node.log().contains("is down")
            && node.log().matches("can't run health checks").count() == 1,
        "{}",
        node.log()
    );
}

#[test]
#[needs(Namespaces)]
fn a_new_holder_knows_which_backends_are_dead() {
    let lab = Lab::new();
    let alive = Backend::start(&lab.host("b1"), 80, Kind::Name);
    let dead = lab.host("b2");
    let backends = [alive.yaml(), format!("{{address: {}, port: 80}}", dead.ip4())];
    let cluster = Cluster::start_with(&lab, 3, false, |c| web(c, &backends, TCP));
    let holder = cluster.wait_settled();
    let address = SocketAddr::from((dead.ip4(), 80));
    for node in &cluster.nodes {
        assert_eq!(
            wait_state(node, address, BackendState::Down).why.as_deref(),
            Some("connection refused"),
            "{}",
            node.id()
        );
        wait_state(node, alive.address(), BackendState::Up);
    }
    cluster.nodes[holder].kill_both();
    let next = cluster.wait_holder_other_than(holder);
    wait_until("the VIP serves", secs(20), || visit(&cluster.client, "").is_ok());
    assert_eq!(visits(&cluster.client, 10), seen(&[("b1", 10)]));
    let failed = wait_state(&cluster.nodes[next], address, BackendState::Down).failed;
    assert_eq!(failed, 0, "its clients never had to find out");
}

#[test]
#[needs(Namespaces)]
fn a_host_name_is_resolved_and_a_changed_answer_moves_connections() {
    let lab = Lab::new();
    let (host, client, server) = (lab.host("n1"), lab.host("client"), lab.host("dns"));
    let hosts = ["b1", "b2", "b3"].map(|name| lab.host(name));
    let backends = hosts.each_ref().map(|host| Backend::start(host, 80, Kind::Name));
    let [one, two, three] = hosts.each_ref().map(Host::ip4);
    let dns = Dns::start(&server, &[two, one]);
    let node = single(&host, |c| web(c, &["api.lan:80".into()], TCP));
    backends[..2].iter().for_each(|b| drop(wait_state(&node, b.address(), BackendState::Up)));
    assert_eq!(visits(&client, 10), seen(&[("b1", 5), ("b2", 5)]));
    node.wait_for_log(&format!("resolved api.lan to {one}, {two}"), secs(10));

    dns.set(Some(&[three, two]));
    wait_state(&node, backends[2].address(), BackendState::Up);
    node.wait_for_log(&format!("resolved api.lan to {two}, {three} (was {one}, {two})"), secs(20));
    assert_eq!(visits(&client, 10), seen(&[("b2", 5), ("b3", 5)]));
    wait_until("the first has left", secs(10), || state_of(&node, backends[0].address()).is_none());

    // First the name has no VIPs any more, then the DNS server doesn't respond at all. The
    // known addresses stay in use.
    dns.set(Some(&[]));
    node.wait_for_log("can't resolve api.lan", secs(20));
    dns.set(None);
    let asked = dns.asked();
    wait_until("it is asked again", secs(20), || dns.asked() > asked + 4);
    assert_eq!(visits(&client, 10), seen(&[("b2", 5), ("b3", 5)]));
    dns.set(Some(&[two, three]));
    node.wait_for_log("api.lan can be resolved again", secs(30));
    assert_eq!(node.log().matches("can't resolve").count(), 1, "{}", node.log());
}

#[test]
#[needs(Namespaces)]
fn a_name_is_resolved_although_the_dns_server_ignores_ipv6() {
    let lab = Lab::new();
    let (host, server) = (lab.host("n1"), lab.host("b1"));
    let backend = Backend::start(&server, 80, Kind::Name);
    Dns::start(&lab.host("dns"), &[server.ip4()]).ignore_ipv6();
    let node = single(&host, |c| web(c, &["api.lan:80".into()], TCP));
    wait_state(&node, backend.address(), BackendState::Up);
}

/// The system's resolver can block for seconds. Heartbeats must not wait for it.
#[test]
#[needs(Namespaces)]
fn a_silent_dns_server_blocks_nothing() {
    let lab = Lab::new();
    let server = lab.host("dns");
    let backend = Backend::start(&lab.host("b1"), 80, Kind::Name);
    let dns = Dns::start(&server, &[]);
    dns.set(None);
    let backends = [backend.yaml(), "a.lan:80".into(), "b.lan:80".into()];
    let cluster = Cluster::start_with(&lab, 2, false, |c| web(c, &backends, TCP));
    let holder = cluster.wait_settled();
    wait_until("names are asked for", secs(20), || dns.asked() > 2);
    never_within("the address moved", A_WHILE, || (cluster.holders() != [holder]).then_some(()));
    assert_eq!(visits(&cluster.client, 10), seen(&[("b1", 10)]));
    cluster.nodes[holder].wait_for_log("can't resolve a.lan", secs(20));
    let delay = cluster.nodes[holder].wait_status().loop_delay_ms;
    println!("longest delay of the loop: {delay:?} ms");
}

/// No check that hangs ever ends here, so one that waited for its place would never run.
#[test]
#[needs(Namespaces, Processor)]
fn a_failure_is_noticed_beside_many_checks_and_programs_that_hang() {
    const SILENT_BACKENDS: u8 = 200;
    const FOR_EVER: &str = "interval: 10m, timeout: 10m";

    let lab = Lab::new();
    let (host, server) = (lab.host("n1"), lab.host("b1"));
    let working = Backend::start(&server, 8080, Kind::Name);
    let silent = host.enter(|| tcp::listen(([0, 0, 0, 0], 81).into(), false, 1024));
    let _silent = silent.expect("a free port");
    let started = format!("{LAB_DIR}/started");
    std::fs::write(&started, "").expect("the lab's directory is writable");

    let backends: Vec<_> = (1..=SILENT_BACKENDS).map(|n| format!("127.0.1.{n}:81")).collect();
    let backends = backends.join(", ");
    let program = format!("command: [sh, -c, 'echo >> {started}; exec sleep 600']");
    let mut config = NodeConfig::single(&host);
    web(&mut config, &[working.yaml()], TCP);
    for (port, check) in [(82, "http: /"), (83, &program)] {
        config.balancers.push(format!(
            "{{listen: vip:{port}, healthCheck: {{{check}, {FOR_EVER}}}, backends: [{backends}]}}"
        ));
    }
    let node = Node::start(&host, &config);

    let count_programs = || std::fs::read(&started).expect("the file").len();
    wait_until("all checks hang", secs(20), || {
        let open = host.sh("ss --tcp --no-header state established dport 81").lines().count();
        open == usize::from(SILENT_BACKENDS) && count_programs() >= MAX_PARALLEL_CHECKS
    });
    let address = working.address();
    wait_state(&node, address, BackendState::Up);
    working.kill(&server);
    wait_state(&node, address, BackendState::Down);
    assert_eq!(count_programs(), MAX_PARALLEL_CHECKS);
}
