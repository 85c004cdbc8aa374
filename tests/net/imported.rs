//! Configurations of keepalived and HAProxy, as people have them: converted by kube-vip-import, they
//! do the same work with the real services, and survive failures.
//!
//! The files are in tests/imported. The tests only add what the converted file asks for.

use crate::net::second_network::connect;
use crate::net::vip_health_checks;
use lab::kubernetes::Kubernetes;
use lab::net::VIP4;
use lab::node::write_config;
use lab::{
    Backend, Cluster, Host, Kind, LAB_DIR, LEASE, Lab, Node, NodeConfig, Process, secs, sh,
    wait_for, wait_until,
};
use nix::sys::signal::Signal;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::process::Command;
use std::time::{Duration, Instant};

const FILES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/imported");
/// Time limit for a move, including the checks that notice the failure.
const MOVE: Duration = secs(30);

/// Converts files, fills in what only their owner knows, and starts the program on all machines.
fn start(lab: &Lab, machines: &[Host], files: &[&str]) -> Cluster {
    let names: Vec<String> = files.iter().map(|name| format!("{FILES}/{name}")).collect();
    let made = kube_vip_import::convert_files(&names).unwrap_or_else(|why| panic!("{why}"));
    // The suggested addresses end like those of the machines in this network.
    let text = made.config.replace("#nodes:", "nodes:").replace("#- {id: ", "- {id: ");
    let text = text.replace("#vip: ", "vip: ").replace("192.168.0.", "10.99.0.");
    let third =
        machines.get(2).map(Host::ip4).filter(|ip| !text.contains(&format!("address: {ip}}}")));
    let third = third.map(|ip| {
        format!("- {{id: third, address: {ip}, witness: {}}}\n", machines[2].name() == "witness")
    });
    let text = text.replace("nodes:\n", &format!("nodes:\n{}", third.unwrap_or_default()));
    println!("{text}\n{}", made.summary);
    let file = write_config("converted", &format!("{text}lease: {LEASE}\n"));
    let start = |host: &Host| Node::start_file(host, &NodeConfig::single(host), &file);
    let nodes = machines.iter().map(start).collect();
    Cluster { nodes, client: lab.host("client"), vip: VIP4.into() }
}

fn wait_healthy(cluster: &Cluster) {
    for node in &cluster.nodes {
        node.wait_healthy();
    }
}

/// Gives the test an /etc of its own with a script of keepalived, and with the user of the unit.
fn install_script(name: &str) {
    sh(&format!(
        "cp -a /etc {LAB_DIR}/etc; mount --bind {LAB_DIR}/etc /etc
         mkdir -p /etc/keepalived; install {FILES}/{name} /etc/keepalived/
         grep -q ^kube-vip: /etc/passwd || echo kube-vip:x:64999:64999::/:/bin/false >>/etc/passwd
         grep -q ^kube-vip: /etc/group || echo kube-vip:x:64999: >>/etc/group"
    ));
}

/// Returns what a program on this machine prints, if it succeeds.
fn output(host: &Host, program: &str, arguments: &str) -> Option<String> {
    let out = host.run(Command::new(program).args(arguments.split(' ')));
    out.status.success().then(|| String::from_utf8_lossy(&out.stdout).into_owned())
}

#[test]
#[needs(Namespaces, Root, NfTables, Program("dnsmasq"), Program("dig"))]
fn pi_holes_of_keepalived_answer_after_each_failure() {
    install_script("pihole/check-dns.sh");
    let lab = Lab::new();
    let machines = ["pi1", "pi2"].map(|name| lab.host(name));
    let router = lab.host("router").ip4();
    for machine in machines.iter() {
        machine.sh(&format!("ip route add default via {router}"));
    }
    let first = vip_health_checks::dnsmasq(&machines[0]);
    let _second = vip_health_checks::dnsmasq(&machines[1]);
    let cluster = start(&lab, &machines, &["pihole/pi1.conf", "pihole/pi2.conf"]);
    let wait_answer_of = |machine: &Host| {
        wait_until(&format!("{} answers the clients", machine.name()), MOVE, || {
            vip_health_checks::answering_node(&cluster) == Some(machine.ip4())
        });
    };
    wait_answer_of(&machines[0]); // the MASTER
    drop(first);
    wait_answer_of(&machines[1]);
    let _first = vip_health_checks::dnsmasq(&machines[0]);
    let has_router =
        |node: &Node| node.run_command(&["status"]).stdout.contains("is the tiebreaker");
    wait_until("the router votes", MOVE, || cluster.nodes.iter().all(has_router));
    wait_healthy(&cluster);
    machines[1].unplug();
    wait_answer_of(&machines[0]);
}

/// With real API servers.
#[test]
#[needs(Namespaces, Root, Kubernetes)]
fn kubeadm_clusters_are_reachable_without_keepalived_and_haproxy() {
    let lab = Lab::new();
    let kubernetes = Kubernetes::start(&lab, 3);
    sh("rm -r /run/secrets"); // the program is a service here, not a Pod
    install_script("kubeadm/check_apiserver.sh");
    let files = ["kubeadm/keepalived.conf", "kubeadm/haproxy.cfg"];
    let cluster = start(&lab, &kubernetes.hosts, &files);
    let wait_answer = |when: &str| {
        wait_until(&format!("kubectl works {when}"), MOVE, || {
            let arguments = format!(
                "--kubeconfig {LAB_DIR}/super-admin.conf --server https://{VIP4}:8443 --request-timeout 2s get nodes"
            );
            output(&cluster.client, "kubectl", &arguments).is_some_and(|text| text.contains("n3"))
        });
    };
    wait_answer("through the address");
    wait_healthy(&cluster);
    let holder = cluster.wait_holder();
    kubernetes.servers[holder].signal(Signal::SIGKILL);
    wait_answer("without the holder's API server");
    kubernetes.hosts[holder].unplug();
    wait_answer("without the holder");
}

/// An open connection goes through the router. It continues on the other machine.
#[test]
#[needs(Namespaces)]
fn both_addresses_of_a_router_move_if_one_cable_is_cut() {
    let lab = Lab::new();
    let machines = ["router1", "router2", "witness"].map(|name| lab.host(name));
    for (n, router) in machines[..2].iter().enumerate() {
        connect(router.name(), "eth1");
        router.sh(&format!(
            "ip address add 10.98.0.{}/24 dev eth1; echo 1 >/proc/sys/net/ipv4/ip_forward",
            n + 1
        ));
    }
    let internet = Lab::separate_host("internet");
    connect("internet", "eth0");
    internet.sh("ip address add 10.98.0.50/24 dev eth0; ip route add 10.99.0.0/24 via 10.98.0.100");
    let cluster = start(&lab, &machines, &["router/router1.conf", "router/router2.conf"]);
    cluster.client.sh(&format!("ip route add default via {VIP4}"));
    let has_both = |router: &Host| {
        router.has(VIP4) && !router.sh("ip -o address show dev eth1 to 10.98.0.100").is_empty()
    };
    wait_until("the first router has both", MOVE, || has_both(&machines[0]));
    wait_healthy(&cluster);

    let server = Backend::start_on(&internet, [10, 98, 0, 50].into(), 80, Kind::Echo);
    let connect = || TcpStream::connect_timeout(&server.address(), secs(5));
    let mut connection = cluster.client.enter(connect).expect("the router forwards");
    connection.set_read_timeout(Some(MOVE)).expect("an option");
    let mut exchange = |text: &[u8; 5]| {
        let mut answer = [0; 5];
        connection.write_all(text).and_then(|()| connection.read_exact(&mut answer))?;
        std::io::Result::Ok(answer == *text)
    };
    assert!(exchange(b"first").expect("an answer"));
    sh("ip link set router1-1 down");
    assert!(exchange(b"again").expect("an answer through the other router"));
    assert!(has_both(&machines[1]) && !machines[0].has(VIP4));
}

/// Starts nginx with a site for each frontend.
fn nginx(host: &Host) -> Process {
    let (name, dir) = (host.name(), format!("{LAB_DIR}/nginx-{}", host.name()));
    let text = format!(
        "user root; daemon off; master_process off; pid nginx.pid; events {{}}
         http {{
             access_log off; ssl_certificate ../web.crt; ssl_certificate_key ../web.key;
             client_body_temp_path a; proxy_temp_path b; fastcgi_temp_path c; uwsgi_temp_path d; scgi_temp_path e;
             server {{ listen 8080; location / {{ return 200 \"{name} http\"; }} }}
             server {{ listen 8443 ssl; location / {{ return 200 \"{name} https\"; }} }}
             server {{ listen 8001 proxy_protocol; location / {{ return 200 \"{name} $proxy_protocol_addr\"; }} }}
         }}"
    );
    std::fs::create_dir(&dir).expect("the lab's directory is writable");
    std::fs::write(format!("{dir}/nginx.conf"), text).expect("the lab's directory is writable");
    let mut command = Command::new("nginx");
    command.args(["-e", "stderr", "-p", &dir, "-c", "nginx.conf"]);
    host.spawn(&format!("nginx-{name}"), &command)
}

#[test]
#[needs(Namespaces, Program("nginx"), Program("openssl"), Program("curl"))]
fn frontends_of_haproxy_survive_the_loss_of_a_server_and_of_the_holder() {
    sh(&format!(
        "cd {LAB_DIR}; openssl req -x509 -subj /CN=web -nodes -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 \\
         -keyout web.key -out web.crt 2>/dev/null"
    ));
    let lab = Lab::new();
    let machines = ["lb1", "lb2", "witness"].map(|name| lab.host(name));
    let servers = ["web1", "web2"].map(|name| lab.host(name));
    let [first, _second] = [nginx(&servers[0]), nginx(&servers[1])];
    let cluster = start(&lab, &machines, &["web/haproxy.cfg"]);
    // All three ways to each of these servers work.
    let wait_answers_of = |servers: &[&str]| {
        let own = cluster.client.ip4();
        for (url, site) in [
            (format!("http://{VIP4}/"), "http".to_owned()),
            (format!("https://{VIP4}/"), "https".to_owned()),
            (format!("http://{VIP4}:8000/"), own.to_string()),
        ] {
            for server in servers {
                wait_until(&format!("{server} answers at {url}"), MOVE, || {
                    output(&cluster.client, "curl", &format!("-sk -m 2 {url}"))
                        == Some(format!("{server} {site}"))
                });
            }
        }
    };
    wait_answers_of(&["web1", "web2"]);
    wait_healthy(&cluster);
    drop(first);
    wait_answers_of(&["web2"]);
    let holder = cluster.wait_holder();
    machines[holder].unplug();
    wait_answers_of(&["web2"]);
}

/// Starts Patroni, which starts PostgreSQL. Neither runs as root.
fn patroni(host: &Host) -> Process {
    let file = format!("{LAB_DIR}/{}.yml", host.name());
    let text = std::fs::read_to_string(format!("{FILES}/patroni/patroni.yml")).expect("our file");
    let text = text.replace("NAME", host.name()).replace("ADDRESS", &host.ip4().to_string());
    std::fs::write(&file, text).expect("the lab's directory is writable");
    let mut command = Command::new("sh");
    command.args([
        "-c",
        "PATH=$(ls -d /usr/lib/postgresql/*/bin | tail -n1):$PATH
        exec setpriv --reuid=postgres --regid=postgres --clear-groups patroni $0",
        &file,
    ]);
    command.current_dir("/"); // its user may not be allowed into this checkout
    host.spawn(&format!("patroni-{}", host.name()), &command)
}

/// The old primary runs on without Patroni and accepts writes, until its clients are disconnected.
#[test]
#[needs(Namespaces, Root, Program("patroni"), Program("etcd"), Processor)]
fn clients_of_postgresql_lose_no_write_when_patroni_chooses_a_new_primary() {
    let lab = Lab::new();
    let machines = ["db1", "db2", "witness"].map(|name| lab.host(name));
    sh(&format!("install -d -o postgres {LAB_DIR}/data"));
    let mut etcd = Command::new("etcd");
    etcd.args(["--data-dir", "/run/lab/etcd", "--listen-client-urls=http://0.0.0.0:2379"]);
    etcd.args(["--advertise-client-urls=http://10.99.0.3:2379"]);
    let _etcd = machines[2].spawn("etcd", &etcd);
    let databases = [patroni(&machines[0]), patroni(&machines[1])];
    let cluster = start(&lab, &machines, &["patroni/haproxy.cfg"]);
    let query = |port: u16, sql: &str| {
        let server = format!("host={VIP4} port={port} user=postgres connect_timeout=3");
        let out = cluster.client.run(Command::new("psql").args(["-qAt", "-c", sql, &server]));
        out.status.success().then(|| String::from_utf8_lossy(&out.stdout).trim().to_owned())
    };
    let create = "create table orders (id serial, at inet default inet_server_addr())";
    wait_until("clients can write", secs(90), || query(5000, create).is_some());
    wait_until("there is a replica", secs(90), || {
        query(5001, "select count(*) from orders").is_some()
    });
    wait_healthy(&cluster);

    // One connection for many orders. The log has what the server has confirmed.
    let orders = format!(
        "while sleep 0.02; do echo 'insert into orders default values returning id, at;'; done |
         psql -qAt -v ON_ERROR_STOP=1 'host={VIP4} port=5000 user=postgres connect_timeout=3'"
    );
    let mut client = Command::new("sh");
    client.args(["-c", &format!("while sleep 0.1; do {orders}; done")]);
    let client = cluster.client.spawn("orders", &client);
    let confirmed = || -> Vec<(String, String)> {
        let log = client.output();
        let lines = log.lines().filter_map(|line| line.split_once('|'));
        lines.map(|(id, at)| (id.to_owned(), at.to_owned())).collect()
    };
    let old = wait_for("orders are confirmed", MOVE, || confirmed().pop()).1;
    let is_old = |machine: &Host| machine.ip4().to_string() == old;
    let primary = machines.iter().position(is_old).expect("one of them");
    databases[primary].signal(Signal::SIGKILL);
    let killed = Instant::now();
    let is_moved = || confirmed().last().is_some_and(|(_, at)| *at != old);
    wait_until("the client has reached the new primary", secs(90), is_moved);
    println!("the new primary has confirmed an order after {:?}", killed.elapsed());
    let mut lost = confirmed();
    let count = lost.len();
    let stored = query(5000, "select id from orders").expect("the new primary answers");
    let stored: Vec<&str> = stored.lines().collect();
    lost.retain(|(id, _)| !stored.contains(&&**id));
    assert!(lost.is_empty(), "{count} orders were confirmed, but these are lost: {lost:?}");

    cluster.nodes[cluster.wait_holder()].kill_both();
    wait_until("orders go on at another holder", secs(60), || confirmed().len() > count + 100);
}
