//! The status page: what it shows, who may see it, what it costs the cluster, and how browsers
//! display it.
//!
//! `KUBE_VIP_SCREENSHOT=FILE` saves a screenshot of it; see scripts/pictures.

use kube_vip_sys::process::raise_fd_limit;
use lab::browser::http;
use lab::node::{SECRET_FILE, write_config};
use lab::process::cpu_time;
use lab::{Backend, Browser, CommandOutput, Host, Kind, Lab, Node, NodeConfig, secs, wait_until};
use std::io::{Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

const LONG: Duration = secs(60);

/// Starts three nodes with a status page, and a host with a browser. `edit` changes their
/// configurations.
fn nodes(lab: &Lab, edit: impl Fn(&mut NodeConfig)) -> (Vec<Node>, Host) {
    let hosts = ["pi1", "pi2", "pi3"].map(|name| lab.host(name));
    let start = |host: &Host| {
        let mut config = NodeConfig { ..NodeConfig::member(host, &hosts, false) };
        config.extra.push("statusPage: 8080".to_owned());
        edit(&mut config);
        Node::start(host, &config)
    };
    (hosts.iter().map(start).collect(), lab.host("desk"))
}

fn page(node: &Node) -> SocketAddr {
    (node.host.ip4(), 8080).into()
}

/// Returns the status code and body.
fn get(from: &Host, node: &Node, path: &str) -> (String, String) {
    let (head, body) = http(
        from,
        page(node),
        &format!("GET {path} HTTP/1.1\r\nHost: {}\r\n\r\n", node.host.ip4()),
    );
    (head.split(' ').nth(1).unwrap_or_default().to_owned(), body)
}

fn holder(nodes: &[Node]) -> usize {
    lab::wait_for("one has the VIP", LONG, || nodes.iter().position(Node::has_vip))
}

#[test]
#[needs(Namespaces)]
fn the_page_shows_the_status_and_nothing_else() {
    let lab = Lab::new();
    let (host, desk) = (lab.host("n1"), lab.host("desk"));
    let node = Node::start(
        &host,
        &NodeConfig { extra: vec!["statusPage: 8080".to_owned()], ..NodeConfig::single(&host) },
    );
    wait_until("the address is held", LONG, || node.has_vip() && node.held());
    wait_until("Prometheus is told", LONG, || {
        get(&desk, &node, "/metrics").1.contains("kube_vip_vip_held{vip=\"10.99.0.100\"} 1\n")
    });
    let json = get(&desk, &node, "/status.json").1;
    assert!(json.contains("\"holder\": \"n1\""), "{json}");
    assert_eq!(get(&desk, &node, "/healthz"), ("200".to_owned(), "ok\n".to_owned()));
    assert!(get(&desk, &node, "/").1.ends_with("</script>\n"));
    assert_eq!(get(&desk, &node, "/../etc/passwd").0, "404");

    // A request that never ends is neither buffered nor waited for: it is answered at the limit.
    let mut endless = String::from("GET / HTTP/1.1\r\nHost: n1\r\nCookie: ");
    endless += &"x".repeat((16 << 10) - endless.len());
    let (status_line, _) = http(&desk, page(&node), &endless);
    assert!(status_line.contains(" 200 "), "{status_line:?}");
}

#[test]
#[needs(Namespaces)]
fn monitors_get_the_verdict_as_a_status_code() {
    let (nodes, desk) = nodes(&Lab::new(), |_| {});
    let expect = |code: &str, verdict: &str| {
        wait_until(&format!("/healthy says {verdict}"), LONG, || {
            let answer = get(&desk, &nodes[0], "/healthy");
            answer.0 == code && answer.1.starts_with(verdict) && answer.1.lines().count() == 1
        });
        assert_eq!(get(&desk, &nodes[0], "/healthz").0, "200");
    };

    expect("200", "Healthy");
    nodes[1].kill_both();
    expect("503", "Degraded");
    nodes[2].kill_both();
    expect("503", "Down");
}

#[test]
#[needs(Namespaces)]
fn head_gets_the_status_code_and_no_body() {
    let (nodes, desk) = nodes(&Lab::new(), |_| {});
    wait_until("the cluster is healthy", LONG, || get(&desk, &nodes[0], "/healthy").0 == "200");
    let place = page(&nodes[0]);

    for path in ["/", "/healthy", "/healthz", "/metrics", "/status.json", "/none"] {
        let mut stream = desk.enter(|| TcpStream::connect(place)).expect("it listens");
        write!(stream, "HEAD {path} HTTP/1.1\r\n\r\n").expect("it reads");
        let answer = std::io::read_to_string(stream).expect("it answers");

        let code = if path == "/none" { "404" } else { "200" };
        assert!(answer.starts_with(&format!("HTTP/1.1 {code} ")), "{answer}");
        assert!(answer.ends_with("\r\n\r\n") && !answer.contains("Length: 0"), "{answer}");
    }
}

#[test]
#[needs(Namespaces)]
fn a_taken_port_turns_off_only_the_page() {
    let lab = Lab::new();
    let (host, desk) = (lab.host("n1"), lab.host("desk"));
    let other = host.enter(|| TcpListener::bind(("0.0.0.0", 8080))).expect("free");
    let node = Node::start(
        &host,
        &NodeConfig { extra: vec!["statusPage: 8080".to_owned()], ..NodeConfig::single(&host) },
    );
    wait_until("the address is held", LONG, || node.has_vip() && node.held());
    let status = node.run_command(&["status"]).stdout;
    assert!(
        status.contains("WARNING   on n1, the status page is off: `statusPage` can't listen"),
        "{status}"
    );
    drop(other);
    wait_until("the page is off no more", LONG, || !node.has_problem("partIsOff"));
    assert_eq!(get(&desk, &node, "/healthz").0, "200");
}

#[test]
#[needs(Namespaces)]
fn a_reload_starts_moves_and_ends_the_page() {
    let lab = Lab::new();
    let (host, desk) = (lab.host("n1"), lab.host("desk"));
    let node = Node::start(&host, &NodeConfig::single(&host));
    node.wait_status();
    let is_open = |port| desk.enter(|| TcpStream::connect((host.ip4(), port)).is_ok());
    for (line, open) in
        [("statusPage: 80", [true, false]), ("statusPage: 81", [false, true]), ("", [false; 2])]
    {
        std::fs::write(node.file(), node.config.yaml() + line).expect("writable");
        let CommandOutput { success: has_worked, stderr: why, .. } = node.run_command(&["reload"]);
        assert!(has_worked, "{why}");
        wait_until(&format!("`{line}` is in force"), LONG, || [80, 81].map(is_open) == open);
    }
    let _other = host.enter(|| TcpListener::bind(("0.0.0.0", 82))).expect("free");
    std::fs::write(node.file(), node.config.yaml() + "statusPage: 82").expect("writable");
    let CommandOutput { success: has_worked, stderr: why, .. } = node.run_command(&["reload"]);
    assert!(!has_worked && why.contains("`sudo ss -ltnp 'sport = :82'`"), "{why}");
}

#[test]
#[needs(Namespaces, Processor)]
fn a_thousand_connections_to_the_page_disturb_nobody() {
    raise_fd_limit().expect("more descriptors");
    let (nodes, desk) = nodes(&Lab::new(), |_| {});
    let holder = &nodes[holder(&nodes)];
    let gains = || holder.wait_status().vips[0].gains;
    assert_eq!(gains(), 1);
    let place = page(holder);
    let connect = || TcpStream::connect(place).expect("it listens");
    desk.enter(|| {
        let silent: Vec<TcpStream> = (0..1000).map(|_| connect()).collect();
        let mut answered = 0;
        for n in 0..1000 {
            let mut stream = connect();
            let path = ["/", "/metrics", "/status.json"][n % 3];
            // Connections that came long before the others may have been closed without a
            // response.
            let asked = write!(stream, "GET {path} HTTP/1.1\r\nHost: pi\r\n\r\n");
            let mut answer = String::new();
            answered += usize::from(
                asked.is_ok()
                    && stream.read_to_string(&mut answer).is_ok()
                    && answer.contains(" 200 OK"),
            );
        }
        assert!(
            answered > 900,
            "{answered} of 1000 had an answer beside {} who say nothing",
            silent.len()
        );
    });
    assert!(holder.has_vip() && gains() == 1, "the address went away: {}", holder.log());
    println!(
        "deadlines of heartbeats fired at most {:?} ms late",
        holder.wait_status().loop_delay_ms
    );
}

#[test]
#[needs(Namespaces)]
fn open_pages_cost_a_node_almost_nothing() {
    let (nodes, desk) = nodes(&Lab::new(), |_| {});
    let node = &nodes[holder(&nodes)];
    const LOOKS: u32 = 300;
    for (path, who, seconds) in [("/metrics", "Prometheus", 5), ("/status.json", "an open page", 1)]
    {
        let (before, begun) = (cpu_time(node.daemon_pid()), Instant::now());
        std::thread::sleep(secs(2));
        let idle =
            (cpu_time(node.daemon_pid()) - before).as_secs_f64() / begun.elapsed().as_secs_f64();
        let (before, begun) = (cpu_time(node.daemon_pid()), Instant::now());
        (0..LOOKS).for_each(|_| assert_eq!(get(&desk, node, path).0, "200"));
        let spent = (cpu_time(node.daemon_pid()) - before).as_secs_f64()
            - idle * begun.elapsed().as_secs_f64();
        let each = spent.max(0.0) / f64::from(LOOKS);
        let share = each / f64::from(seconds);
        println!(
            "{who}: {:.0} µs each time, {:.4} % of a core every {seconds} s; idle {:.2} %",
            each * 1e6,
            share * 100.0,
            idle * 100.0
        );
        assert!(share < 0.02, "{who} costs {share} of a core");
    }
}

/// Waits until the text of the page has all these words.
fn expect_page(browser: &Browser, words: &[&str]) {
    wait_until(&format!("the page shows {words:?}"), LONG, || {
        let text = browser.evaluate("document.body.innerText");
        words.iter().all(|word| text.contains(word))
    });
}

/// The cluster in the screenshot. It has the addresses that the documentation uses.
const EXAMPLE_FILE: &str = "\
nodes:
- {id: pi1, address: 192.168.0.11}
- {id: pi2, address: 192.168.0.12}
- {id: pi3, address: 192.168.0.13, witness: true}
vip: 192.168.0.100
prefer: pi1
healthCheck: {tcp: 443}
statusPage: 8080
loadBalancers:
- name: web
  listen: vip:80
  healthCheck: tcp
  backends: [192.168.0.70:8080, 192.168.0.71:8080]
";
const EXAMPLE_VIP: Ipv4Addr = Ipv4Addr::new(192, 168, 0, 100);

/// Connects a host that also has the address 192.168.0.`number`.
fn example_host(lab: &Lab, name: &str, number: u8) -> Host {
    let host = lab.host(name);
    host.sh(&format!("ip addr add 192.168.0.{number}/24 dev eth0"));
    host
}

// Without root, the nodes can't lock their memory, and the screenshot would warn of that.
#[test]
#[needs(Namespaces, Root, Program("chromedriver"), Program("chromium"), Processor)]
fn a_browser_sees_a_dead_service_a_move_and_an_outage() {
    let lab = Lab::new();
    let desk = example_host(&lab, "desk", 50);
    let _backends = [("web1", 70), ("web2", 71)].map(|(name, number)| {
        let host = example_host(&lab, name, number);
        Backend::start_on(&host, [192, 168, 0, number].into(), 8080, Kind::Web)
    });

    let hosts = [("pi1", 11), ("pi2", 12), ("pi3", 13)]
        .map(|(name, number)| example_host(&lab, name, number));
    let listen = |host: &Host| host.enter(|| TcpListener::bind(("0.0.0.0", 443)));
    let _service = listen(&hosts[0]);
    let standby_service = listen(&hosts[1]);

    let file = write_config("example", &format!("{EXAMPLE_FILE}secretFile: {SECRET_FILE}\n"));
    let [first, second, watched] = &hosts.map(|host| {
        let config = NodeConfig { vip: EXAMPLE_VIP.into(), ..NodeConfig::single(&host) };
        Node::start_file(&host, &config, &file)
    });

    let browser = Browser::start(&desk);
    wait_until("pi1 has the VIP", LONG, || first.has_vip());
    browser.open(&format!("http://{}/", page(watched)));
    browser.evaluate("window.neverLoadedAgain = true");
    expect_page(&browser, &["Healthy"]);
    let _clients = [(); 3].map(|()| desk.enter(|| TcpStream::connect((EXAMPLE_VIP, 80))));
    expect_page(&browser, &["Healthy", "Holder", "Standby", "2 open", "Timeline"]);
    assert_eq!(browser.evaluate("document.title"), "pi1 holds 192.168.0.100");

    drop(standby_service);
    expect_page(&browser, &["Degraded", "If pi1 fails", "the TCP check fails on pi2"]);
    if let Some(file) = std::env::var_os("KUBE_VIP_SCREENSHOT") {
        browser.screenshot(900, Path::new(&file));
    }
    assert!(browser.evaluate("document.querySelector('td.bad').innerText").contains("Failing"));

    let _standby_service = listen(&second.host);
    first.kill_both();
    expect_page(&browser, &["on pi2 for", "failover from pi1 to pi2", "Unreachable"]);
    second.kill_both();
    expect_page(&browser, &["holder unknown", "isn't running on pi1 and pi2"]);
    watched.stop(nix::sys::signal::Signal::SIGKILL);
    expect_page(&browser, &["pi3 doesn't answer"]);
    assert_eq!(browser.evaluate("window.neverLoadedAgain"), "true");
}

#[test]
#[needs(Namespaces, Root, NfTables, Program("chromedriver"), Program("chromium"), Processor)]
fn a_browser_sees_a_drain() {
    let (nodes, desk) = nodes(&Lab::new(), |config| config.extra.push("spread: [443]".to_owned()));
    let _services: Vec<_> =
        nodes.iter().map(|node| Backend::start(&node.host, 443, Kind::Echo)).collect();
    let browser = Browser::start(&desk);
    holder(&nodes);
    browser.open(&format!("http://{}/", page(&nodes[0])));
    expect_page(&browser, &["Healthy", "33 % of new clients"]);
    let _clients = [(); 3].map(|()| desk.enter(|| TcpStream::connect((lab::net::VIP4, 443))));
    let has_clients = |node: &&Node| {
        node.host.sh("ss -tnH state established sport = :443").contains(&desk.ip4().to_string())
    };
    let server = lab::wait_for("a node has the clients", LONG, || nodes.iter().find(has_clients));
    let _cordon = server
        .host
        .spawn("cordon", lab::node::kube_vip().args(["cordon", "-c"]).arg(server.file()));
    expect_page(&browser, &["Draining", "3 open, ", " left", "50 % of new clients"]);
}

#[test]
#[needs(Namespaces, Root, Program("chromedriver"), Program("chromium"), Processor)]
fn a_browser_sees_which_backends_get_no_clients() {
    let lab = Lab::new();
    let web = lab.host("web");
    let [serving, cordoned, weightless, backup] =
        [80, 81, 82, 83].map(|port| Backend::start(&web, port, Kind::Echo).address());
    let (nodes, desk) = nodes(&lab, |config| {
        config.balancers.push(format!(
            "{{listen: 'vip:80', healthCheck: tcp, backends: [{{address: '{serving}', maxConnections: 1}}, \
             '{cordoned}', {{address: '{weightless}', weight: 0}}, {{address: '{backup}', backup: true}}]}}"
        ));
    });
    let browser = Browser::start(&desk);
    holder(&nodes);
    browser.open(&format!("http://{}/", page(&nodes[0])));
    expect_page(&browser, &["Healthy", "✓ Up", "Weight 0", "another backend comes first"]);

    assert!(nodes[1].run_command(&["cordon", "--backend", &cordoned.to_string()]).success);
    expect_page(&browser, &["Healthy", "Cordoned\non pi2, "]);

    let connect = || desk.enter(|| TcpStream::connect((lab::net::VIP4, 80)));
    drop(connect());
    let _clients = [(); 3].map(|()| connect());
    expect_page(&browser, &["Degraded", "2 waiting", "wait for a place", "s on average"]);
    if let Some(file) = std::env::var_os("KUBE_VIP_NARROW_SCREENSHOT") {
        browser.screenshot(375, Path::new(&file));
    }
}

/// Runs promtool(1) with these arguments and this input.
fn promtool(words: &[&str], input: &str) {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let mut tool = Command::new("promtool");
    let tool = tool
        .args(words)
        .current_dir(root)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn();
    let mut tool = tool.expect("it was there a moment ago");
    tool.stdin.take().expect("piped").write_all(input.as_bytes()).expect("it reads");
    let out = tool.wait_with_output().expect("it ends");
    let said = [out.stdout, out.stderr].concat();
    assert!(
        out.status.success(),
        "promtool {words:?}: {}\n{input}",
        String::from_utf8_lossy(&said)
    );
}

#[test]
#[needs(Namespaces, Program("promtool"))]
fn prometheus_understands_metrics_rules_and_dashboard() {
    let lab = Lab::new();
    let web = Backend::start(&lab.host("web"), 80, Kind::Web);
    let (nodes, desk) = nodes(&lab, |config| config.balancer("web", 80, true, &[web.yaml()]));
    wait_until("the page is served", LONG, || get(&desk, &nodes[0], "/healthz").0 == "200");
    let metrics = lab::wait_for("the VIP has a holder", LONG, || {
        Some(get(&desk, &nodes[0], "/metrics").1)
            .filter(|metrics| metrics.contains("survives_failure"))
    });
    promtool(&["check", "metrics"], &metrics);
    promtool(&["test", "rules", "tests/alerts.yaml"], "");

    // Check the dashboard's queries as if they were rules. They must only use metrics that
    // exist.
    let board: serde_json::Value =
        serde_json::from_str(include_str!("../../configs/monitoring/dashboard.json"))
            .expect("JSON");
    let targets = board["panels"]
        .as_array()
        .expect("panels")
        .iter()
        .flat_map(|panel| panel["targets"].as_array());
    let asked: Vec<&str> = targets.flatten().filter_map(|target| target["expr"].as_str()).collect();
    let rules: String =
        asked.iter().map(|expr| format!("  - {{record: asked, expr: '{expr}'}}\n")).collect();
    std::fs::write("/run/lab/asked.yaml", format!("groups:\n- name: board\n  rules:\n{rules}"))
        .expect("writable");
    promtool(&["check", "rules", "/run/lab/asked.yaml"], "");
    let rules = include_str!("../../configs/monitoring/alerts.yaml");
    let words = asked
        .iter()
        .copied()
        .chain([rules])
        .flat_map(|text| text.split(|c: char| !c.is_alphanumeric() && c != '_'));
    for name in words.filter(|word| word.starts_with("kube_vip_")) {
        assert!(metrics.contains(&format!("# TYPE {name} ")), "there is no {name}");
    }
}

#[test]
fn the_dashboard_tells_clusters_apart() {
    let board: serde_json::Value =
        serde_json::from_str(include_str!("../../configs/monitoring/dashboard.json"))
            .expect("JSON");
    for panel in board["panels"].as_array().expect("panels") {
        for target in panel["targets"].as_array().expect("targets") {
            let query = target["expr"].as_str().expect("a query");
            let legend = target["legendFormat"].as_str().expect("a legend");

            let keeps_label = query.starts_with("kube_vip_") || query.contains(" by (cluster, ");
            assert!(keeps_label && legend.contains("{{cluster}}"), "{target}");
        }
    }
}
