//! Services that run on every node, and their clients, when the VIP moves.

use lab::{Cluster, CommandOutput, Host, Lab, secs, wait_until};
use std::io::{ErrorKind, Read, Write};
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream};
use std::thread::{self, JoinHandle};

const PORT: u16 = 81;

/// Starts a service that sends news to its first client. Returns why that ends.
fn send_news(host: &Host, at: IpAddr) -> JoinHandle<ErrorKind> {
    let listener = host.enter(|| TcpListener::bind((at, PORT)).expect("a free port"));
    thread::spawn(move || {
        let (mut stream, _) = listener.accept().expect("a client");
        stream.write_all(b"news").expect("the client is connected");
        stream.set_read_timeout(Some(secs(20))).expect("a socket");
        stream.read(&mut [0; 9]).expect_err("the client sends nothing").kind()
    })
}

/// A client only receives. When the VIP moves, both it and the service notice at once that the
/// connection is over. `at` returns where the service on a node listens.
///
/// The move waits for that no longer than `MAX_CLOSING_TIME`, so these are tests about time.
fn a_move_ends_connections(v6: bool, at: impl Fn(&Host) -> IpAddr) {
    let cluster = Cluster::start_with(&Lab::new(), 3, v6, |_| {});
    let before = cluster.wait_settled();
    let service = send_news(&cluster.nodes[before].host, at(&cluster.nodes[before].host));
    let to = SocketAddr::from((cluster.vip, PORT));
    let mut client = cluster.client.enter(|| TcpStream::connect(to).expect("the service answers"));
    client.set_read_timeout(Some(secs(20))).expect("a socket");
    client.read_exact(&mut [0; 4]).expect("news");
    let CommandOutput { success: good, stderr: why, .. } = cluster.nodes[before].hand_over(&[]);
    assert!(good, "{why}");
    let end = client.read(&mut [0; 9]).map_err(|e| e.kind());
    assert_eq!(end, Err(ErrorKind::ConnectionReset), "the client");
    assert_eq!(service.join().expect("the service ends"), ErrorKind::ConnectionAborted);
    cluster.wait_holder_other_than(before);
}

#[test]
#[needs(Namespaces, NfTables)]
fn timed_a_move_ends_connections_on_which_the_client_only_receives() {
    a_move_ends_connections(false, |_| [0; 4].into());
}

/// The socket of an IPv4 connection is then an IPv6 socket.
#[test]
#[needs(Namespaces, NfTables)]
fn timed_a_move_ends_ipv4_connections_to_a_service_that_listens_on_ipv6() {
    a_move_ends_connections(false, |_| [0u8; 16].into());
}

#[test]
#[needs(Namespaces, NfTables)]
fn timed_a_move_ends_ipv6_connections() {
    a_move_ends_connections(true, |_| [0u8; 16].into());
}

/// The services start before the VIP arrives, as at boot. The recipes name the sysctl for that.
fn a_service_on_the_shared_address_alone_answers_after_a_move(v6: bool) {
    let cluster = Cluster::start_with(&Lab::new(), 3, v6, |_| {});
    let before = cluster.wait_settled();
    let to = SocketAddr::from((cluster.vip, PORT));
    for node in &cluster.nodes {
        let family = if v6 { "ipv6" } else { "ipv4" };
        node.host.sh(&format!("echo 1 > /proc/sys/net/{family}/ip_nonlocal_bind"));
        let listener = node.host.enter(|| TcpListener::bind(to).expect("the service can start"));
        let name = node.id().to_owned();
        thread::spawn(move || {
            for stream in listener.incoming() {
                let _ = stream.expect("a client").write_all(name.as_bytes());
            }
        });
    }
    let answered_by = |node: usize| {
        wait_until("the holder's service answers", secs(20), || {
            let mut name = String::new();
            let stream = cluster.client.enter(|| TcpStream::connect_timeout(&to, secs(1)));
            stream.is_ok_and(|mut stream| stream.read_to_string(&mut name).is_ok())
                && name == cluster.nodes[node].id()
        });
    };
    answered_by(before);
    let CommandOutput { success: good, stderr: why, .. } = cluster.nodes[before].hand_over(&[]);
    assert!(good, "{why}");
    answered_by(cluster.wait_holder_other_than(before));
}

#[test]
#[needs(Namespaces)]
fn a_service_that_listens_only_on_the_shared_address_answers_after_a_move() {
    a_service_on_the_shared_address_alone_answers_after_a_move(false);
}

#[test]
#[needs(Namespaces)]
fn a_service_that_listens_only_on_the_shared_ipv6_address_answers_after_a_move() {
    a_service_on_the_shared_address_alone_answers_after_a_move(true);
}
