//! A new holder tickles the clients of the last one, so that those that only wait get a reset.

use kube_vip_common::connections::MAX_CONNECTIONS;
use kube_vip_keeper::frames::build_packet;
use kube_vip_sys::packet::PacketSender;
use lab::net::{VIP4, VIP6, mac_text};
use lab::sessions::{NameService, Session, add_crowd, letter};
use lab::{Backend, Cluster, Host, Kind, Lab, Node, NodeConfig, Prober};
use lab::{ms, patient, secs, wait_for, wait_until};
use nix::sys::signal::Signal;
use std::io::{ErrorKind, Read, Write};
use std::net::{IpAddr, Ipv6Addr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::time::{Duration, Instant};

const PATIENCE: Duration = secs(30);
const SERVICE_PORT: u16 = 81;
const CONTAINER_PORT: u16 = 82;
const REDIRECTED_PORT: u16 = 83;
const BALANCED_PORT: u16 = 80;
const CHECKED_PORT: u16 = 84;

/// A connection on which nothing has been sent.
struct Waiting {
    client: TcpStream,
    server: TcpStream,
}

impl Waiting {
    /// Connects to `to`, which leads to `listener`.
    fn open(listener: &TcpListener, client: &Host, to: impl Into<SocketAddr>) -> Self {
        let to = to.into();
        let client = client.enter(|| TcpStream::connect(to)).expect("an answer");
        client.set_read_timeout(Some(patient(PATIENCE))).expect("a socket");
        let (server, _) = listener.accept().expect("a client");
        Self { client, server }
    }

    #[track_caller]
    fn wait_reset(&self) {
        let what = format!("{:?}", self.client);
        let end = (&self.client).read(&mut [0]).map_err(|e| e.kind());
        assert_eq!(end, Err(ErrorKind::ConnectionReset), "{what}");
    }
}

/// Starts nodes that log what they learn about clients. Their client is also the tiebreaker.
fn start_cluster(lab: &Lab, count: usize, extra: &str) -> Cluster {
    let hosts: Vec<Host> = (1..=count).map(|number| lab.host(&format!("n{number}"))).collect();
    let client = lab.host("client");

    let mut nodes = Vec::new();
    for host in &hosts {
        let mut config = NodeConfig::member(host, &hosts, false);
        config.vips = vec![
            format!("{{address: {VIP4}, group: both}}"),
            format!("{{address: '{VIP6}', group: both}}"),
        ];
        config.extra = vec![extra.to_owned(), format!("tiebreaker: {}", client.ip4())];
        nodes.push(Node::start_with(host, &config, &["--log", "trace"]));
    }
    Cluster { nodes, client, vip: VIP4.into() }
}

fn wait_holder(cluster: &Cluster) -> &Node {
    for node in &cluster.nodes {
        node.wait_status_says("survives");
    }
    wait_for("a node has both VIPs", PATIENCE, || {
        cluster.nodes.iter().find(|node| node.has_vip() && node.host.has(VIP6))
    })
}

/// Waits until the other nodes know exactly so many connections.
#[track_caller]
fn wait_known(cluster: &Cluster, server: &Node, count: usize) {
    for node in cluster.nodes.iter().filter(|node| node.id() != server.id()) {
        wait_until(&format!("{} knows {count} connections", node.id()), PATIENCE, || {
            let log = node.log();
            let last = log.lines().rfind(|line| line.contains("the peers have"));
            last.is_some_and(|line| line.contains(&format!(" {count} connections")))
        });
    }
}

fn listen(host: &Host, port: u16) -> TcpListener {
    host.enter(|| TcpListener::bind((Ipv6Addr::UNSPECIFIED, port))).expect("a free port")
}

/// Adds a container behind NAT and a stateful firewall, with [`CONTAINER_PORT`] published.
fn add_container(host: &Host) -> Host {
    let container = Lab::separate_host(&format!("{}-container", host.name()));
    host.sh(&format!(
        "echo 1 > /proc/sys/net/ipv4/ip_forward
         ip link add docker0 up type veth peer name eth0 netns {}; ip address add 172.17.0.1/24 dev docker0
         nft 'table ip docker {{
            chain in {{ type nat hook prerouting priority -100; iif eth0 tcp dport {CONTAINER_PORT} dnat to 172.17.0.2; }}
            chain out {{ type nat hook postrouting priority 100; ip saddr 172.17.0.2 masquerade; }}
            chain through {{ type filter hook forward priority 0; ct state invalid drop; }}
         }}'",
        container.name()
    ));
    container.sh("ip address add 172.17.0.2/24 dev eth0; ip link set eth0 up; ip route add default via 172.17.0.1");
    container
}

/// Opens a connection to a container on the holder. All nodes get such a container.
fn connect_to_container(cluster: &Cluster, holder: &Node) -> Waiting {
    for node in cluster.nodes.iter().filter(|node| node.id() != holder.id()) {
        add_container(&node.host);
    }
    let listener = listen(&add_container(&holder.host), CONTAINER_PORT);
    Waiting::open(&listener, &cluster.client, (VIP4, CONTAINER_PORT))
}

#[test]
#[needs(Namespaces, NfTables)]
fn all_kinds_of_waiting_clients_are_reset_after_a_power_cut() {
    let lab = Lab::new();
    let web = lab.host("web");
    let backend = listen(&web, BALANCED_PORT);
    let extra = format!(
        "redirect: [{REDIRECTED_PORT}]\nloadBalancers: {{listen: 'vip:{BALANCED_PORT}', backends: {}}}",
        web.ip4()
    );
    let cluster = start_cluster(&lab, 3, &extra);
    let holder = wait_holder(&cluster);
    let client = &cluster.client;

    let service = listen(&holder.host, SERVICE_PORT);
    let own_port = (holder.host.ip4(), REDIRECTED_PORT);
    let redirected = holder.host.enter(|| TcpListener::bind(own_port)).expect("a free port");
    let connections = [
        connect_to_container(&cluster, holder),
        Waiting::open(&service, &add_container(client), (VIP4, SERVICE_PORT)),
        Waiting::open(&service, client, (VIP4, SERVICE_PORT)),
        Waiting::open(&service, client, (VIP6, SERVICE_PORT)),
        Waiting::open(&redirected, client, (VIP4, REDIRECTED_PORT)),
        Waiting::open(&backend, client, (VIP4, BALANCED_PORT)),
    ];
    wait_known(&cluster, holder, connections.len());

    holder.host.power_off();
    for connection in &connections {
        connection.wait_reset();
    }
}

#[test]
#[needs(Namespaces, NfTables)]
fn idle_clients_stay_on_the_list_when_a_firewall_deletes_all_rules() {
    let cluster = start_cluster(&Lab::new(), 3, "");
    let holder = wait_holder(&cluster);
    let service = listen(&holder.host, SERVICE_PORT);
    let open = |vip: IpAddr| Waiting::open(&service, &cluster.client, (vip, SERVICE_PORT));
    let mut before = [open(VIP4.into()), open(VIP6.into())];
    before[0].server.write_all(b"hello").expect("it is open");
    wait_known(&cluster, holder, 2);

    // A saved ruleset includes the list, and must still load.
    holder.host.sh("nft list ruleset | ip netns exec client nft --check --file -");
    holder.host.sh("nft flush ruleset");
    wait_until("the tables are back", PATIENCE, || {
        holder.host.sh("nft list tables").matches("_clients").count() == 2
    });
    let _after = open(VIP4.into());
    wait_known(&cluster, holder, 3);
}

#[test]
#[needs(Namespaces, NfTables)]
fn a_holder_that_reboots_and_gets_the_vip_back_resets_its_clients() {
    let cluster = start_cluster(
        &Lab::new(),
        3,
        &format!("healthCheck: {{tcp: {CHECKED_PORT}, localhost: true, strict: true}}"),
    );
    let holder = &cluster.nodes[0];
    let serve =
        || Backend::start_on(&holder.host, Ipv6Addr::UNSPECIFIED.into(), CHECKED_PORT, Kind::Name);
    let _checked = serve();
    wait_until("only this node can hold the VIP", PATIENCE, || holder.has_vip());
    let service = listen(&holder.host, SERVICE_PORT);
    let connection = Waiting::open(&service, &cluster.client, (VIP4, SERVICE_PORT));
    wait_known(&cluster, holder, 1);

    holder.host.power_off();
    holder.wait_exit(PATIENCE);
    holder.host.power_on();
    let _checked = serve();
    holder.restart();
    connection.wait_reset();
}

/// A node that stops waits half a second for its last list.
#[test]
#[needs(Namespaces, NfTables)]
fn timed_a_holder_that_stops_reports_its_newest_client() {
    let cluster = start_cluster(&Lab::new(), 3, "");
    let holder = wait_holder(&cluster);
    let connection = connect_to_container(&cluster, holder);

    holder.stop(Signal::SIGTERM);
    connection.wait_reset();
}

#[test]
#[needs(Namespaces, NfTables)]
fn a_reset_that_gets_lost_after_a_handover_is_repeated() {
    let cluster = start_cluster(&Lab::new(), 3, "");
    let first = wait_holder(&cluster);
    let connection = Waiting::open(&listen(&first.host, 2049), &cluster.client, (VIP4, 2049));
    wait_known(&cluster, first, 1);

    cluster.client.sh(&format!(
        "nft 'table ip lossy {{
            chain in {{ type filter hook input priority 0; ether saddr {} tcp flags rst drop; }}
         }}'",
        mac_text(first.host.mac())
    ));
    assert!(first.hand_over(&[&VIP4.to_string()]).success);
    connection.wait_reset();
}

/// The container stands for the network behind a gateway.
#[test]
#[needs(Namespaces, NfTables)]
fn a_gateway_lists_its_incoming_connections_but_not_its_outgoing_ones() {
    let cluster = start_cluster(&Lab::new(), 3, "");
    let holder = wait_holder(&cluster);
    let inside = add_container(&holder.host);
    holder.host.sh(&format!("nft insert rule ip docker out ip saddr 172.17.0.2 snat to {VIP4}"));

    let remote = listen(&cluster.client, SERVICE_PORT);
    let mut outgoing = Waiting::open(&remote, &inside, (cluster.client.ip4(), SERVICE_PORT));
    assert_eq!(outgoing.server.peer_addr().expect("a peer").ip().to_canonical(), VIP4);
    outgoing.client.write_all(b"?").expect("it is open");
    outgoing.server.read_exact(&mut [0]).expect("it is open");

    // The FIN takes this one off the list, so only forwarded data can bring it back.
    let published = listen(&inside, CONTAINER_PORT);
    let mut incoming = Waiting::open(&published, &cluster.client, (VIP4, CONTAINER_PORT));
    incoming.client.shutdown(Shutdown::Write).expect("it is open");
    assert_eq!(incoming.server.read(&mut [0]).expect("a FIN"), 0);
    incoming.server.write_all(b"!").expect("it is open");
    incoming.client.read_exact(&mut [0]).expect("it is open");

    let listed =
        holder.host.sh(&format!("nft list set ip kube-vip_{VIP4}_clients established_connections"));
    let client = cluster.client.ip4();
    assert!(listed.contains(&format!("{VIP4} . {CONTAINER_PORT} . {client} . ")), "{listed}");
    assert_eq!(listed.matches(&format!("{VIP4} . ")).count(), 1, "{listed}");
}

#[test]
#[needs(Namespaces, NfTables)]
fn a_former_holder_learns_of_a_client_that_uses_its_port_again() {
    let cluster = start_cluster(&Lab::new(), 2, "");
    let first = wait_holder(&cluster);
    let second = cluster.nodes.iter().find(|node| node.id() != first.id()).expect("a standby");
    cluster.client.sh("echo 40000 40000 > /proc/sys/net/ipv4/ip_local_port_range");

    let connection = Waiting::open(&listen(&first.host, 2049), &cluster.client, (VIP4, 2049));
    wait_known(&cluster, first, 1);
    assert!(first.hand_over(&[&VIP4.to_string()]).success);
    connection.wait_reset();
    drop(connection);

    let _connection = Waiting::open(&listen(&second.host, 2049), &cluster.client, (VIP4, 2049));
    wait_known(&cluster, second, 1);
}

#[test]
#[needs(Namespaces, NfTables)]
fn a_client_with_one_port_is_known_after_a_move_there_and_back() {
    let cluster = start_cluster(&Lab::new(), 2, "");
    let first = wait_holder(&cluster);
    let second = cluster.nodes.iter().find(|node| node.id() != first.id()).expect("a standby");
    cluster.client.sh("echo 40000 40000 > /proc/sys/net/ipv4/ip_local_port_range");
    let service = listen(&first.host, 2049);

    let connection = Waiting::open(&service, &cluster.client, (VIP4, 2049));
    wait_known(&cluster, first, 1);
    assert!(first.hand_over(&[&VIP4.to_string()]).success);
    connection.wait_reset();
    drop(connection);
    second.wait_for_log("tickling 1 clients", PATIENCE);

    let earlier_log = second.log().len();
    wait_until("the VIP may go back", PATIENCE, || second.hand_over(&[&VIP4.to_string()]).success);
    let _connection = Waiting::open(&service, &cluster.client, (VIP4, 2049));
    wait_until("the standby learns of it", PATIENCE, || {
        second.log()[earlier_log..].contains("the peers have 1 connections")
    });
}

#[test]
#[needs(Namespaces, NfTables)]
fn a_restarted_standby_learns_the_clients_and_resets_them_after_a_handover() {
    let cluster = start_cluster(&Lab::new(), 3, "");
    let holder = wait_holder(&cluster);
    let connection = connect_to_container(&cluster, holder);
    wait_known(&cluster, holder, 1);

    let standby = cluster.nodes.iter().find(|node| node.id() != holder.id()).expect("a standby");
    standby.stop(Signal::SIGTERM);
    standby.restart();
    wait_holder(&cluster);
    assert!(holder.hand_over(&["--to", standby.id(), &VIP4.to_string()]).success);
    connection.wait_reset();
}

#[test]
#[needs(Namespaces, NfTables, Processor)]
fn floods_and_ended_connections_leave_only_real_clients_on_the_list() {
    const SYN: u8 = 0x02;
    const ACK: u8 = 0x10;

    let cluster = start_cluster(&Lab::new(), 3, "");
    let holder = wait_holder(&cluster);
    let service = listen(&holder.host, SERVICE_PORT);
    let open = || Waiting::open(&service, &cluster.client, (VIP4, SERVICE_PORT));
    let before = open();
    for _ in 0..50 {
        open().server.write_all(b"bye").expect("it is open");
    }

    // The answers go to a host that drops them.
    let forged = IpAddr::from([10, 98, 0, 1]);
    holder.host.sh(&format!("ip route add {forged} via {}", cluster.client.ip4()));
    let sender = cluster.client.enter(|| PacketSender::open(forged)).expect("a raw socket");
    for port in 1..30_000u16 {
        let ports = [port, SERVICE_PORT].map(u16::to_be_bytes).concat();
        let flags = if port % 10 == 0 { ACK } else { SYN };
        let segment = [&ports[..], &[1; 8], &[5 << 4, flags, 1, 0, 0, 0, 0, 0]].concat();
        let packet = build_packet([forged, VIP4.into()], 64, libc::IPPROTO_TCP as u8, segment);
        wait_until("the packet is sent", PATIENCE, || sender.send(VIP4.into(), &packet).is_ok());
    }

    let mut during = open();
    during
        .server
        .write_all(b"!")
        .and_then(|()| during.client.read_exact(&mut [0]))
        .expect("it is open");
    wait_known(&cluster, holder, 2);
    holder.host.power_off();
    before.wait_reset();
    during.wait_reset();
}

#[test]
#[needs(Namespaces, NfTables)]
fn a_connection_leaves_the_list_although_data_is_retransmitted_after_its_fin() {
    let cluster = start_cluster(&Lab::new(), 3, "");
    let holder = wait_holder(&cluster);
    let service = listen(&holder.host, SERVICE_PORT);
    let Waiting { mut client, mut server } =
        Waiting::open(&service, &cluster.client, (VIP4, SERVICE_PORT));
    wait_known(&cluster, holder, 1);

    cluster.client.sh(
        "nft 'table ip loss { chain in { type filter hook input priority 0; tcp flags & psh != 0 drop; }; }'",
    );
    server.write_all(b"bye").expect("it is open");
    drop(server);
    cluster.client.sh("nft delete table ip loss");
    client.read_to_end(&mut Vec::new()).expect("an orderly end");
    drop(client);

    // A list from between the FIN and the retransmission wouldn't have the connection either.
    let _later = [0, 1].map(|_| Waiting::open(&service, &cluster.client, (VIP4, SERVICE_PORT)));
    wait_known(&cluster, holder, 2);
}

#[test]
#[needs(Namespaces, Root, NfTables, Processor)]
fn the_kernel_keeps_no_more_connections_than_fit_on_the_list() {
    kube_vip_sys::process::raise_fd_limit().expect("anybody may raise the soft limit");
    let cluster = start_cluster(&Lab::new(), 3, "");
    let holder = &wait_holder(&cluster).host;
    let set = format!("ip kube-vip_{VIP4}_clients established_connections");

    let service = listen(holder, SERVICE_PORT);
    let open = |_| Waiting::open(&service, &cluster.client, (VIP4, SERVICE_PORT));
    let _connections: Vec<Waiting> = (0..MAX_CONNECTIONS + 600).map(open).collect();

    wait_until("the set has room again", PATIENCE, || {
        holder.sh(&format!("nft list set {set}")).matches("expires").count() == MAX_CONNECTIONS
    });
}

#[test]
#[needs(Namespaces, Root, NfTables)]
fn a_pair_with_spread_resets_the_clients_of_the_dead_node_only() {
    let cluster = start_cluster(&Lab::new(), 2, &format!("spread: [{SERVICE_PORT}]"));
    let hosts = || cluster.nodes.iter().map(|node| &node.host);
    add_crowd(&cluster.client, hosts());
    let _services: Vec<_> = hosts().map(|host| NameService::start(host, SERVICE_PORT)).collect();
    let holder = wait_holder(&cluster);

    let open_session = |is_on_holder: bool| {
        wait_for("that node serves a client", PATIENCE, || {
            let session = Session::open(&cluster.client, (VIP4, SERVICE_PORT))?;
            ((session.node == letter(&holder.host)) == is_on_holder).then_some(session)
        })
    };
    let mut lasting = open_session(false);
    let mut lost = open_session(true);
    wait_known(&cluster, holder, 1);

    holder.host.power_off();
    lost.stream.set_read_timeout(Some(patient(PATIENCE))).expect("a socket");
    assert_eq!(lost.stream.read(&mut [0]).map_err(|e| e.kind()), Err(ErrorKind::ConnectionReset));
    assert_eq!(lasting.ask().ok(), Some(lasting.node));
}

/// Half a pair has no Raft leader that could take the dead node's share away.
#[test]
#[needs(Namespaces, Root, NfTables)]
fn timed_a_pair_with_spread_serves_all_clients_soon_after_a_failover() {
    let cluster = start_cluster(&Lab::new(), 2, &format!("spread: [{SERVICE_PORT}]"));
    let hosts = || cluster.nodes.iter().map(|node| &node.host);
    add_crowd(&cluster.client, hosts());
    let _services: Vec<_> = hosts().map(|host| NameService::start(host, SERVICE_PORT)).collect();
    let holder = wait_holder(&cluster);
    let standby = cluster.nodes.iter().find(|node| node.id() != holder.id()).expect("two nodes");
    standby.wait_status_says(&format!("{VIP4} is served by n1 (50 %), n2 (50 %)"));

    holder.host.power_off();
    wait_until("the standby has the VIP", PATIENCE, || standby.has_vip());
    let taken_at = Instant::now();
    for _ in 0..20 {
        Session::open(&cluster.client, (VIP4, SERVICE_PORT)).expect("an answer");
    }

    let took = taken_at.elapsed();
    println!("all clients were served {took:?} after the failover");
    assert!(took < secs(4));
}

#[test]
#[needs(Namespaces, NfTables, Processor)]
fn timed_thousands_of_clients_are_reset_within_seconds() {
    kube_vip_sys::process::raise_fd_limit().expect("anybody may raise the soft limit");
    let cluster = start_cluster(&Lab::new(), 3, "");
    let holder = wait_holder(&cluster);
    let service = listen(&holder.host, SERVICE_PORT);
    let open = |_| Waiting::open(&service, &cluster.client, (VIP4, SERVICE_PORT));
    let connections: Vec<Waiting> = (0..3000).map(open).collect();
    wait_known(&cluster, holder, connections.len());

    holder.host.power_off();
    let cut_at = Instant::now();
    let pings = Prober::start_every(&cluster.client, VIP4, ms(20));
    for connection in &connections {
        connection.wait_reset();
    }

    let took = pings.first_answer_after(cut_at).expect("the VIP answers").elapsed();
    println!("all clients were reset {took:?} after the first answered ping");
    assert!(took < secs(3));
}
