//! UDP through an address that moves: real DNS servers, and sessions that identify clients by the
//! content of their packets.

use crate::net::vip_health_checks::{answering_node, ask_once, dnsmasq};
use lab::net::VIP4;
use lab::{
    Cluster, CommandOutput, Host, Lab, Node, NodeConfig, Process, secs, wait_until, with_margin,
};
use nix::sys::signal::Signal;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, UdpSocket};
use std::time::{Duration, Instant};

const PORT: u16 = 5182;

/// Starts three nodes with one balancer of type udp.
fn cluster(lab: &Lab, port: u16, servers: &[Host], more: &str) -> Cluster {
    let backends: Vec<String> = servers.iter().map(|host| host.ip4().to_string()).collect();
    let backends = backends.join(", ");
    Cluster::start_with(lab, 3, false, |config| {
        config
            .balancers
            .push(format!("{{listen: vip:{port}/udp, backends: [{backends}], {more}}}"));
    })
}

#[test]
#[needs(Namespaces, Program("dnsmasq"))]
fn dns_servers_share_an_address_and_one_of_them_can_die() {
    let lab = Lab::new();
    let hosts = ["dns1", "dns2"].map(|name| lab.host(name));
    let servers: Vec<Process> = hosts.iter().map(dnsmasq).collect();
    let cluster = cluster(&lab, 53, &hosts, "healthCheck: {dns: server.lan}");
    let holder = cluster.wait_settled();
    let both = BTreeSet::from(hosts.each_ref().map(Host::ip4));
    let seen = |n: usize| -> BTreeSet<Option<Ipv4Addr>> {
        (0..n).map(|_| answering_node(&cluster)).collect()
    };
    wait_until("both answer", secs(30), || seen(8) == both.iter().copied().map(Some).collect());

    servers[0].signal(Signal::SIGKILL);
    wait_until("it has ended", secs(10), || servers[0].exited().is_some());
    for _ in 0..50 {
        let answer = ask_once(&cluster, with_margin(secs(1)));
        assert_eq!(answer, Some(hosts[1].ip4()), "no question needs to be repeated");
    }

    let CommandOutput { success: moved, stdout: said, stderr: errors, .. } =
        cluster.nodes[holder].hand_over(&[]);
    assert!(moved, "{said}{errors}");
    let other = cluster.wait_holder_other_than(holder);
    wait_until("the next holder answers", secs(10), || {
        answering_node(&cluster) == Some(hosts[1].ip4())
    });
    let balancer = cluster.nodes[other].wait_balancer();
    assert!(
        balancer.open == 0 && balancer.accepted > 0,
        "each question was over with its answer: {balancer:?}"
    );
}

/// The server has no upstream, so it refuses all but its local names.
#[test]
#[needs(Namespaces, Program("dnsmasq"))]
fn status_reports_no_outage_while_failing_dns_servers_answer_local_names() {
    let lab = Lab::new();
    let host = lab.host("dns");
    let server = dnsmasq(&host);
    let cluster = cluster(&lab, 53, std::slice::from_ref(&host), "healthCheck: {dns: example.org}");
    let holder = &cluster.nodes[cluster.wait_settled()];

    wait_until("the local name resolves", secs(30), || answering_node(&cluster).is_some());
    holder.wait_status_says("on n1, n2 and n3, and get the clients anyway");
    wait_until("status is Degraded", secs(30), || holder.status_text().0 == 3);
    let (_, text) = holder.status_text();
    assert!(!text.contains("get no answer") && !text.contains("all working backends"), "{text}");

    server.signal(Signal::SIGKILL);
    holder.wait_status_says("has no working backend, so its clients get no answer");
}

#[test]
#[needs(Namespaces)]
fn status_reports_an_outage_when_a_failing_dns_server_leaves_its_clients_waiting() {
    let lab = Lab::new();
    let host = lab.host("dns");
    let _hung = host.enter(|| UdpSocket::bind((host.ip4(), 53)).expect("a fresh host"));
    let cluster = cluster(&lab, 53, &[host], "healthCheck: dns");
    let holder = &cluster.nodes[cluster.wait_settled()];

    holder.wait_status_says("get the clients anyway");
    assert_eq!(answering_node(&cluster), None);
    holder.wait_status_says("has no working backend, so its clients get no answer");
}

/// Like WireGuard and QUIC, this server identifies clients by what they send and not by their
/// address. It only answers clients that have greeted it before.
fn session_server(host: &Host) {
    let socket = host.enter(|| UdpSocket::bind((host.ip4(), PORT)).expect("a fresh host"));
    std::thread::spawn(move || {
        let (mut known, mut said) = (BTreeMap::<u8, u8>::new(), [0; 2]);
        while let Ok((2, from)) = socket.recv_from(&mut said) {
            let [client, number] = said;
            if number == 0 {
                known.insert(client, 0);
            }
            if let Some(count) = known.get_mut(&client) {
                *count = count.wrapping_add(1);
                let _ = socket.send_to(&[client, number], from);
            }
        }
    });
}

/// One of several clients, each with its node address.
struct Client {
    socket: UdpSocket,
    id: u8,
    number: u8,
}

impl Client {
    fn new(host: &Host, id: u8) -> Self {
        let own = Ipv4Addr::new(10, 99, 0, 200 + id);
        host.sh(&format!("ip addr add {own}/24 dev eth0"));
        let socket = host.enter(|| UdpSocket::bind((own, 0)).expect("its node address"));
        socket.connect((VIP4, PORT)).expect("a route");
        socket.set_read_timeout(Some(Duration::from_millis(20))).expect("an option");
        Self { socket, id, number: 0 }
    }

    fn greet(&mut self) {
        self.ask();
    }

    /// Repeats a message until the answer arrives, and returns how long that took.
    fn ask(&mut self) -> Duration {
        let begun = Instant::now();
        let mut answer = [0; 2];
        while answer != [self.id, self.number] {
            assert!(
                begun.elapsed() < secs(20),
                "client {} is unknown after {} words",
                self.id,
                self.number
            );
            let _ = self.socket.send(&[self.id, self.number]);
            let _ = self.socket.recv(&mut answer);
        }
        self.number = if self.number == u8::MAX { 1 } else { self.number + 1 };
        begun.elapsed()
    }
}

#[test]
#[needs(Namespaces, Root, NoEmulator)]
fn a_client_goes_on_after_another_program_has_closed_its_session() {
    let lab = Lab::new();
    let server = [lab.host("s1")];
    session_server(&server[0]);
    let cluster = cluster(&lab, PORT, &server, "balance: sourceHash");
    let holder = &cluster.nodes[cluster.wait_settled()];
    let mut client = Client::new(&cluster.client, 1);
    client.greet();

    let closed = holder.host.sh("ss --kill --udp --all --numeric");
    assert!(closed.contains(&format!("{}:{PORT}", server[0].ip4())), "{closed}");
    client.ask();
}

#[test]
#[needs(Namespaces)]
fn sessions_survive_a_move_of_their_address() {
    let lab = Lab::new();
    let hosts = ["s1", "s2", "s3"].map(|name| lab.host(name));
    hosts.iter().for_each(session_server);
    let cluster = cluster(&lab, PORT, &hosts, "balance: sourceHash");
    let mut holder = cluster.wait_settled();
    let mut clients: Vec<Client> = (1..=12).map(|id| Client::new(&cluster.client, id)).collect();
    clients.iter_mut().for_each(Client::greet);
    let used = cluster.nodes[holder]
        .wait_balancer()
        .backends
        .iter()
        .filter(|backend| backend.open > 0)
        .count();
    assert!(used > 1, "they are spread");
    for _ in 0..3 {
        let CommandOutput { success: moved, stdout: said, stderr: errors, .. } =
            cluster.nodes[holder].hand_over(&[]);
        assert!(moved, "{said}{errors}");
        let longest = clients.iter_mut().map(Client::ask).max();
        println!("the longest wait of a client over the move: {longest:?}");
        holder = cluster.wait_holder_other_than(holder);
        clients.iter_mut().for_each(Client::greet);
    }
    cluster.nodes[holder].signal(Signal::SIGKILL);
    clients.iter_mut().for_each(Client::greet);
}

#[test]
#[needs(Namespaces)]
fn status_is_degraded_while_full_backends_make_it_drop_datagrams() {
    let lab = Lab::new();
    let [host, server, clients] = ["n1", "server", "client"].map(|name| lab.host(name));
    session_server(&server);
    let mut config = NodeConfig::single(&host);
    let backend = format!("{{address: {}, maxConnections: 1}}", server.ip4());
    config.balancers.push(format!("{{listen: vip:{PORT}/udp, backends: [{backend}]}}"));
    let node = Node::start(&host, &config);
    wait_until("it has the VIP", secs(20), || node.has_vip());

    Client::new(&clients, 1).greet();
    node.wait_healthy();

    Client::new(&clients, 2).socket.send(&[2, 0]).expect("a route");
    node.wait_status_says("are full, so new clients get no answer");
    assert!(node.status_text().1.contains("Degraded"));

    node.reload_with(|file| file.replace("maxConnections: 1", "maxConnections: 2")).expect("valid");
    node.wait_healthy();
}
