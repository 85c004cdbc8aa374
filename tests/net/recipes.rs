//! What works as intended is healthy: the recipes in docs/ and the files in configs/, as printed.
//!
//! The recipe for BIRD is in routed.rs, and that for a fixed MAC address in fixed_mac.rs. The one
//! that needs systemd is in scripts/lib/systemd-test.sh.

use crate::net::second_network::connect;
use kube_vip_status::BackendState::{self, Down, Passive, Up};
use kube_vip_status::metrics::render_metrics;
use lab::node::write_config;
use lab::{Dns, Host, LEASE, Lab, Node, NodeConfig, Process, secs, wait_until};
use std::io::{Read, Write};
use std::net::TcpListener;
use std::path::Path;
use std::process::Command;

const OK: &[u8] = b"HTTP/1.1 200 OK\r\n\r\n";
const UNAVAILABLE: &[u8] = b"HTTP/1.1 503 Service Unavailable\r\n\r\n";
const TLS_SERVER_HELLO: &[u8] = b"\x16\x03\x03\0\x7a\x02\0\0\x76\x03\x03";

fn read(file: &str) -> String {
    std::fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join(file)).expect(file)
}

/// Returns the first block of YAML on a page that contains `words`.
fn find_block(page: &str, words: &str) -> String {
    let text = read(page);
    let mut blocks = text.split("```").filter_map(|block| block.strip_prefix("yaml"));
    blocks.find(|block| block.contains(words)).expect(words).to_owned()
}

/// Returns the sample configuration together with the recipe that contains `words`.
fn with_recipe(words: &str) -> String {
    read("configs/config.yaml") + &find_block("docs/recipes.md", words)
}

/// Adds the machine 192.168.0.`number`.
fn add_machine(lab: &Lab, name: &str, number: u8) -> Host {
    let host = lab.host(name);
    host.sh(&format!("ip address add 192.168.0.{number}/24 dev eth0"));
    host
}

/// Adds the machines of the sample configuration.
fn add_servers(lab: &Lab) -> [Host; 3] {
    [1, 2, 3].map(|n| add_machine(lab, &format!("server{n}"), 10 + n))
}

fn add_backend(lab: &Lab, number: u8) -> Host {
    add_machine(lab, &format!("b{number}"), number)
}

/// Answers each request at a port with `response`, until the test ends.
fn serve(host: &Host, port: u16, response: &'static [u8]) {
    let listener = host.enter(|| TcpListener::bind(("0.0.0.0", port))).expect("a free port");
    std::thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            let _ = stream.read(&mut [0; 4096]);
            let _ = stream.write_all(response);
        }
    });
}

fn start_dnsmasq(host: &Host) -> Process {
    let mut command = Command::new("dnsmasq");
    command.args(["--no-daemon", "--conf-file=/dev/null", "--no-resolv", "--address=/#/127.0.0.1"]);
    host.spawn(&format!("dns-{}", host.name()), &command)
}

fn start(machines: &[Host], yaml: &str) -> Vec<Node> {
    let file = write_config("recipe", &format!("{yaml}lease: {LEASE}\n"));
    machines.iter().map(|host| Node::start_file(host, &NodeConfig::single(host), &file)).collect()
}

/// Waits until each node shows these states for the backends of all its load balancers.
#[track_caller]
fn wait_backends(nodes: &[Node], states: &[BackendState]) {
    for node in nodes {
        wait_until(&format!("the backends of {} are {states:?}", node.id()), secs(30), || {
            let balancers = node.wait_status().machine.balancers;
            let backends = balancers.iter().flat_map(|balancer| &balancer.backends);
            backends.map(|backend| &backend.state).eq(states)
        });
    }
}

fn count_failing_backends(node: &Node) -> usize {
    let metrics = render_metrics(&node.wait_status());
    let series = metrics.lines().filter(|line| line.starts_with("kube_vip_backend_failing"));
    series.filter(|line| line.ends_with(" 1")).count()
}

/// Expects exit code 0 on each node, and no reason for the alerts that don't follow from that.
#[track_caller]
fn expect_healthy(nodes: &[Node]) {
    for node in nodes {
        node.wait_healthy();
        assert_eq!(count_failing_backends(node), 0);
        assert!(node.wait_status().vips.iter().all(|vip| vip.fence_armed || !vip.held));
    }
}

#[test]
#[needs(Namespaces, NfTables)]
fn a_checked_service_with_redirect_and_a_hook_is_healthy() {
    let servers = add_servers(&Lab::new());
    for server in &servers {
        serve(server, 443, OK);
    }

    let redirect = find_block("docs/recipes.md", "redirect:");
    let hook = find_block("docs/recipes.md", "/tell").replace("/usr/local/bin/tell", "/bin/true");
    expect_healthy(&start(&servers, &(with_recipe("tcp: 443") + &redirect + &hook)));
}

#[test]
#[needs(Namespaces, Root, NfTables)]
fn nodes_that_all_serve_are_healthy() {
    let servers = add_servers(&Lab::new());
    for server in &servers {
        serve(server, 80, OK);
        serve(server, 443, OK);
    }
    expect_healthy(&start(&servers, &with_recipe("spread:")));
}

#[test]
#[needs(Namespaces, NfTables)]
fn a_floating_address_is_healthy() {
    let yaml = with_recipe("assign-address")
        .replace("/usr/local/bin/assign-address", "/bin/true")
        .replace("192.168.0.100", "203.0.113.10");
    expect_healthy(&start(&add_servers(&Lab::new()), &yaml));
}

#[test]
#[needs(Namespaces, NfTables)]
fn two_routers_and_a_witness_are_healthy() {
    let lab = Lab::new();
    let machines = [
        add_machine(&lab, "router1", 12),
        add_machine(&lab, "router2", 13),
        add_machine(&lab, "nas", 14),
    ];
    connect("router1", "eth1");
    connect("router2", "eth1");
    expect_healthy(&start(&machines, &find_block("docs/recipes.md", "group: router")));
}

#[test]
#[needs(Namespaces, NfTables)]
fn replicas_on_the_nodes_are_healthy() {
    let servers = add_servers(&Lab::new());
    for (server, response) in servers.iter().zip([UNAVAILABLE, OK, UNAVAILABLE]) {
        serve(server, 8008, response);
    }
    expect_healthy(&start(&servers, &with_recipe("strict: true")));
}

#[test]
#[needs(Namespaces, NfTables)]
fn a_replica_is_healthy_while_it_answers_and_there_is_a_primary() {
    let lab = Lab::new();
    let primary = add_backend(&lab, 70);
    let replica = add_backend(&lab, 71);
    serve(&primary, 8008, OK);
    serve(&replica, 8008, UNAVAILABLE);
    let nodes = start(&add_servers(&lab), &with_recipe("closeWhenDown"));
    wait_backends(&nodes, &[Up, Passive]);

    replica.unplug();
    wait_backends(&nodes, &[Up, Down]);
    wait_until("status warns", secs(30), || nodes[0].status_text().0 == 3);
    assert_eq!(count_failing_backends(&nodes[0]), 1);
    replica.plug();
    wait_backends(&nodes, &[Up, Passive]);

    primary.unplug();
    wait_backends(&nodes, &[Down, Down]);
    primary.plug();
    wait_backends(&nodes, &[Up, Passive]);
    expect_healthy(&nodes);
}

/// The databases run on the nodes, so the loss of a node takes the primary with it.
#[test]
#[needs(Namespaces, NfTables)]
fn a_pool_of_replicas_is_healthy_beside_one_with_close_when_down() {
    let servers = add_servers(&Lab::new());
    for (server, role) in servers.iter().zip(["role:master", "role:slave", "role:slave"]) {
        serve(server, 6379, role.as_bytes());
    }
    let backends = "backends: [192.168.0.11:6379, 192.168.0.12:6379, 192.168.0.13:6379]";
    let balancers = format!(
        "loadBalancers:
- {{listen: vip:5000, healthCheck: {{tcp: true, send: INFO, text: master}}, {backends}}}
- {{listen: vip:5001, healthCheck: {{tcp: true, send: INFO, text: slave}}, {backends}}}
"
    );
    let nodes = start(&servers, &(read("configs/config.yaml") + &balancers));
    wait_backends(&nodes, &[Up, Down, Down, Down, Up, Up]);

    // The nodes share one file.
    let add_key = |text: String| text.replace("5000, health", "5000, closeWhenDown: true, health");
    for node in &nodes {
        node.reload_with(add_key).expect("a valid file");
    }
    wait_backends(&nodes, &[Up, Passive, Passive, Passive, Up, Up]);
    expect_healthy(&nodes);
}

#[test]
#[needs(Namespaces, NfTables)]
fn a_stopped_backend_with_weight_0_is_healthy() {
    let lab = Lab::new();
    serve(&add_backend(&lab, 70), 8080, OK);

    let yaml = read("configs/config.yaml") + &find_block("docs/load-balancing.md", "weight: 0");
    let nodes = start(&add_servers(&lab), &yaml);
    wait_backends(&nodes, &[Up, Down]);
    expect_healthy(&nodes);
}

#[test]
#[needs(Namespaces, NfTables, Root, Program("dnsmasq"))]
fn the_example_of_a_dns_pair_is_healthy() {
    let lab = Lab::new();
    let _router = add_machine(&lab, "router", 1);
    let machines = [add_machine(&lab, "pi1", 11), add_machine(&lab, "pi2", 12)];
    for machine in &machines {
        machine.sh("ip route add default via 192.168.0.1");
    }
    let _servers = machines.each_ref().map(start_dnsmasq);
    expect_healthy(&start(&machines, &read("configs/dns-pair.yaml")));
}

#[test]
#[needs(Namespaces, NfTables)]
fn the_example_for_api_servers_is_healthy() {
    let servers = add_servers(&Lab::new());
    for server in &servers {
        serve(server, 6443, TLS_SERVER_HELLO);
    }

    let nodes = start(&servers, &read("configs/kubernetes-api.yaml"));
    wait_backends(&nodes, &[Up; 3]);
    expect_healthy(&nodes);
}

#[test]
#[needs(Namespaces, NfTables)]
fn the_example_without_health_checks_is_healthy() {
    let server = add_machine(&Lab::new(), "server1", 11);
    expect_healthy(&start(&[server], &read("configs/single-node.yaml")));
}

#[test]
#[needs(Namespaces, NfTables, Root, Program("dnsmasq"))]
fn the_example_with_a_backup_is_healthy() {
    let lab = Lab::new();
    for number in [70, 71, 72, 75] {
        serve(&add_backend(&lab, number), 8080, OK);
    }
    let _resolver = Dns::start(&lab.host("resolver"), &[[192, 168, 0, 75].into()]);
    let _servers = [73, 74].map(|number| start_dnsmasq(&add_backend(&lab, number)));

    let nodes = start(&[add_machine(&lab, "server1", 11)], &read("configs/balancing.yaml"));
    wait_backends(&nodes, &[Up; 8]);
    expect_healthy(&nodes);
}
