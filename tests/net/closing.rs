//! Connections to an address end on both sides when the address has left for good, also those on
//! which only the server talks.

use kube_vip_keeper::kernel::nft::Nft;
use kube_vip_keeper::rules::resets::EndingConnections;
use kube_vip_keeper::worker::closing::{ClosingMethod, ConnectionCloser};
use kube_vip_sys::tcp;
use lab::net::{VIP4, VIP6};
use lab::{Cluster, CommandOutput, Host, Lab, Node, NodeConfig, secs, wait_until};
use nix::sys::signal::Signal;
use std::io::{ErrorKind, Read, Write};
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream};

const PORT: u16 = 81;

/// A connection whose client only receives.
struct NewsConnection {
    what: String,
    server: TcpStream,
    client: TcpStream,
}

impl NewsConnection {
    /// Connects to a service that listens at `at` on the host `server`.
    fn open(server: &Host, at: SocketAddr, client: &Host, to: SocketAddr) -> Self {
        let listener = server.enter(|| TcpListener::bind(at).expect("a free port"));
        Self::open_through(&listener, client, to)
    }

    /// Connects to `to`, which leads to `listener`.
    fn open_through(listener: &TcpListener, client: &Host, to: SocketAddr) -> Self {
        let client = client.enter(|| TcpStream::connect_timeout(&to, secs(10)).expect("an answer"));
        let (server, _) = listener.accept().expect("a client");
        for stream in [&server, &client] {
            stream.set_read_timeout(Some(secs(20))).expect("a socket");
        }
        let at = listener.local_addr().expect("a listener");
        let mut connection = Self { what: format!("{to} at {at}"), server, client };
        connection.send_news();
        connection
    }

    #[track_caller]
    fn send_news(&mut self) {
        self.server.write_all(b"news").expect("the connection is open");
        self.client.read_exact(&mut [0; 4]).unwrap_or_else(|e| panic!("{}: {e}", self.what));
    }

    #[track_caller]
    fn wait_end(mut self) {
        let end = self.client.read(&mut [0; 9]).map_err(|e| e.kind());
        assert_eq!(end, Err(ErrorKind::ConnectionReset), "the client of {}", self.what);
        self.wait_server_end();
    }

    #[track_caller]
    fn wait_server_end(&mut self) {
        let end = self.server.read(&mut [0; 9]).map_err(|e| e.kind());
        let is_over =
            matches!(end, Err(ErrorKind::ConnectionReset | ErrorKind::ConnectionAborted) | Ok(0));
        assert!(is_over, "the service of {}: {end:?}", self.what);
    }
}

/// Services listen in every possible way, behind a firewall that drops packets which don't belong
/// to a connection. Connections to the host's node addresses continue.
fn both_ends_notice(method: ClosingMethod) {
    let lab = Lab::new();
    let (host, client) = (lab.host("n1"), lab.host("client"));
    host.sh("nft 'table inet host { chain input { type filter hook input priority 0; ct state invalid drop; }; }'");
    let mut config = NodeConfig::single(&host);
    config.vips = vec![VIP4.to_string(), format!("\"{VIP6}\"")];
    config.extra = vec![format!("redirect: [{}, {}]", PORT + 2, PORT + 6)]; // on the node addresses
    let node = Node::start(&host, &config);
    wait_until("it has both", secs(20), || node.has_vip() && host.has(VIP6));
    // The keeper would delete the rules for resets as those of a stranger. Its translations stay.
    node.kill_both();
    host.sh(&format!(
        "nft delete table arp kube-vip_{VIP4}; nft delete table inet kube-vip_{VIP4}
         ip addr replace {VIP4}/32 dev eth0; ip addr replace {VIP6}/128 dev eth0 nodad preferred_lft 0"
    ));
    let (any4, any6) = (IpAddr::from([0; 4]), IpAddr::from([0u8; 16]));
    let (own4, own6) = (IpAddr::from(host.ip4()), IpAddr::from(host.ip6()));
    let (vip4, vip6) = (IpAddr::from(VIP4), IpAddr::from(VIP6));
    let ways = [
        (any4, vip4),
        (vip4, vip4),
        (own4, vip4),
        (any6, vip4),
        (any6, vip6),
        (vip6, vip6),
        (own6, vip6),
    ];
    let mut ports = PORT..;
    let mut open = |at, to| {
        let port = ports.next().expect("a port");
        NewsConnection::open(&host, (at, port).into(), &client, (to, port).into())
    };
    let over = ways.map(|(at, to)| open(at, to));
    let mut others = [(any4, own4), (own4, own4), (own6, own6)].map(|(at, to)| open(at, to));
    host.enter(|| {
        let mut nft = Nft::open();
        let mut closer = ConnectionCloser::open(Some(method), &mut nft).expect("it is supported");
        for (address, own) in [(vip4, own4), (vip6, own6)] {
            let ending = EndingConnections {
                vip: address,
                is_present: true,
                redirected_to: Some(own),
                lasting_ports: Vec::new(),
            };
            closer.close_all(&[ending], &mut nft, secs(10));
        }
    });
    over.into_iter().for_each(NewsConnection::wait_end);
    others.iter_mut().for_each(NewsConnection::send_news);
    let has_rules = host.sh("nft list tables").contains("_resets");
    assert!(!has_rules, "the rules for resets are temporary");
}

#[test]
#[needs(Namespaces, Root, NfTables)]
fn both_ends_notice_that_the_kernel_closed_their_connection() {
    both_ends_notice(ClosingMethod::Destroy);
}

/// As on a Raspberry Pi.
#[test]
#[needs(Namespaces, Root, NfTables)]
fn both_ends_are_reset_if_the_kernel_cannot_close_connections() {
    both_ends_notice(ClosingMethod::Reset);
}

/// After a reset, `nc` would discard what it hasn't read yet.
#[test]
#[needs(Namespaces, Root, NfTables)]
fn a_client_that_has_its_whole_download_is_not_reset() {
    let lab = Lab::new();
    let (host, client) = (lab.host("n1"), lab.host("client"));
    host.sh(&format!("ip addr add {VIP4}/32 dev eth0; ip addr add {VIP6}/128 dev eth0 nodad"));

    let methods = [ClosingMethod::Destroy, ClosingMethod::Reset];
    let ways = [VIP4.into(), VIP6.into()].map(|vip| methods.map(|method| (vip, method)));
    for (port, &(vip, method)) in (PORT..).zip(ways.as_flattened()) {
        let address = SocketAddr::new(vip, port);
        let listener = host.enter(|| TcpListener::bind(address).expect("a free port"));
        let open = NewsConnection::open_through(&listener, &client, address);
        let NewsConnection { server, client: finished, .. } =
            NewsConnection::open_through(&listener, &client, address);
        drop(server);
        wait_until("the FIN is acknowledged", secs(20), || {
            !host.sh(&format!("ss -Htn state fin-wait-2 sport = {port}")).trim().is_empty()
        });

        host.enter(|| {
            let mut nft = Nft::open();
            let mut closer = ConnectionCloser::open(Some(method), &mut nft).expect("supported");
            let ending = EndingConnections {
                vip,
                is_present: true,
                redirected_to: None,
                lasting_ports: Vec::new(),
            };
            closer.close_all(&[ending], &mut nft, secs(10));
        });

        open.wait_end();
        assert!(!tcp::is_closed(&finished), "{vip}, {method:?}");
    }
}

/// Opens a connection to each node's service, and one through its load balancer.
fn open_both(cluster: &Cluster, holder: usize) -> [NewsConnection; 2] {
    let host = &cluster.nodes[holder].host;
    let backend = host.enter(|| TcpListener::bind((host.ip4(), 8080)).expect("a free port"));
    let to = |port| SocketAddr::from((cluster.vip, port));
    [
        NewsConnection::open(host, ([0; 4], PORT).into(), &cluster.client, to(PORT)),
        NewsConnection::open_through(&backend, &cluster.client, to(80)),
    ]
}

/// Starts a cluster in which each node balances connections to port 8080 of the first one.
fn start_with_balancers() -> Cluster {
    Cluster::start_with(&Lab::new(), 3, false, |config| {
        let backend = format!("{{address: {}, port: 8080}}", config.address);
        config.balancer("news", 80, true, &[backend]);
    })
}

/// The move doesn't wait longer for that than `MAX_CLOSING_TIME`.
#[test]
#[needs(Namespaces, NfTables)]
fn timed_a_planned_move_ends_connections_on_which_the_client_only_receives() {
    let cluster = start_with_balancers();
    let before = cluster.wait_settled();
    let connections = open_both(&cluster, before);
    let CommandOutput { success: good, stderr: why, .. } = cluster.nodes[before].hand_over(&[]);
    assert!(good, "{why}");
    connections.into_iter().for_each(NewsConnection::wait_end);
}

/// The holder is cut off, so it can only close its own end.
fn old_connections_end(silence: fn(&Host), restore: fn(&Host)) {
    let cluster = start_with_balancers();
    let before = cluster.wait_settled();
    let mut connections = open_both(&cluster, before);
    silence(&cluster.nodes[before].host);
    cluster.wait_holder_other_than(before);
    restore(&cluster.nodes[before].host);
    connections.iter_mut().for_each(NewsConnection::wait_server_end);
}

#[test]
#[needs(Namespaces, NfTables)]
fn a_holder_that_was_replaced_closes_its_old_connections() {
    old_connections_end(Host::detach, Host::attach);
}

#[test]
#[needs(Namespaces, NfTables)]
fn a_holder_that_lost_its_cable_closes_its_old_connections() {
    old_connections_end(Host::unplug, Host::plug);
}

#[test]
#[needs(Namespaces)]
fn connections_continue_if_the_same_node_gets_the_address_back() {
    let cluster = start_with_balancers();
    let before = cluster.wait_settled();
    let mut connections = open_both(&cluster, before);
    let others = || cluster.nodes.iter().enumerate().filter(|(node, _)| *node != before);
    for (_, node) in others() {
        let CommandOutput { success: good, stderr: why, .. } = node.run_command(&["cordon"]);
        assert!(good, "{why}");
    }
    others().for_each(|(_, node)| node.signal_daemon(Signal::SIGSTOP));
    wait_until("it has no quorum", secs(20), || !cluster.nodes[before].has_vip());
    others().for_each(|(_, node)| node.signal_daemon(Signal::SIGCONT));
    assert_eq!(cluster.wait_settled(), before);
    connections.iter_mut().for_each(NewsConnection::send_news);
}
