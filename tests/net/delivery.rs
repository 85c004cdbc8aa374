//! Uploads to a slow backend, when real nodes hand the VIP over or stop. `tests/forwarder` has the
//! rules; these tests show that the daemon and the keeper play their parts.

use crate::forwarder::rig::{LONG, read_out, with_timeouts};
use crate::forwarder::slow_transfer::{
    EXCEEDS_SEND_QUEUE, READER_BUFFER_BYTES, SET_BUFFER_SIZES, assert_receives, send, send_fin,
    wait_for_error,
};
use crate::net::forward::connect;
use kube_vip_sys::tcp;
use lab::net::VIP4;
use lab::{Cluster, CommandOutput, Host, Lab, Node, NodeConfig, never_within, secs, wait_until};
use nix::sys::signal::Signal;
use socket2::SockRef;
use std::io::{ErrorKind, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::os::fd::AsFd;

const WAITING: &str = "waiting for a backend to take an upload";

/// An upload that a node has acknowledged, and that the server hasn't begun to read.
struct Upload {
    client: TcpStream,
    server: TcpStream,
}

impl Upload {
    fn start(client: &Host, server: &Host) -> Self {
        let listener = server.enter(|| TcpListener::bind((server.ip4(), 8080)).expect("a port"));
        SockRef::from(&listener).set_recv_buffer_size(READER_BUFFER_BYTES).expect("option");

        let mut client = lab::wait_for("the VIP answers", LONG, || connect(client, VIP4, 80).ok());
        let server = with_timeouts(listener.accept().expect("the node connects").0);
        send(&mut client, EXCEEDS_SEND_QUEUE);
        server.peek(&mut [0]).expect("the node forwards");
        Self { client, server }
    }
}

fn add_balancer(config: &mut NodeConfig, server: &Host) {
    config.balancer("upload", 80, true, &[format!("{{address: {}, port: 8080}}", server.ip4())]);
}

/// Starts a single node and an upload through it.
fn start_single(drain_timeout: &str) -> (Node, Upload) {
    let lab = Lab::new();
    let [host, client, server] = ["n1", "client", "server"].map(|name| lab.host(name));
    host.sh(SET_BUFFER_SIZES);

    let mut config = NodeConfig::single(&host);
    add_balancer(&mut config, &server);
    config.extra.push(format!("drainTimeout: {drain_timeout}"));
    let node = Node::start(&host, &config);
    wait_until("it has the VIP", LONG, || node.has_vip());

    (node, Upload::start(&client, &server))
}

/// Hands the VIP of three nodes over during an unfinished upload.
fn cut_by_handover() -> (Cluster, Upload) {
    let lab = Lab::new();
    let server = lab.host("server");
    let cluster = Cluster::start_with(&lab, 3, false, |config| add_balancer(config, &server));
    let holder = &cluster.nodes[cluster.wait_settled()];
    holder.host.sh(SET_BUFFER_SIZES);
    let upload = Upload::start(&cluster.client, &server);

    let CommandOutput { success, stderr, .. } = holder.hand_over(&[]);
    assert!(success, "{stderr}");
    (cluster, upload)
}

#[test]
#[needs(Namespaces)]
fn a_former_holder_delivers_what_it_has_acknowledged() {
    let (_cluster, mut upload) = cut_by_handover();
    assert_receives(&mut upload.server, EXCEEDS_SEND_QUEUE, Err(ErrorKind::ConnectionReset));
}

/// The forwarder can't reset the client without losing its data, so the keeper does.
#[test]
#[needs(Namespaces, NfTables)]
fn timed_a_client_is_reset_although_its_data_still_waits() {
    let (_cluster, upload) = cut_by_handover();
    assert!(tcp::is_closed(&upload.client), "the reset comes before the VIP moves");
    assert_eq!(wait_for_error(&upload.client), ErrorKind::ConnectionReset);
}

/// The client would repeat its command at the next holder, and then send a newer one. The former
/// holder wakes up without its network, so it can't learn of the move at once.
#[test]
#[needs(Namespaces)]
fn a_holder_that_thaws_after_a_move_forwards_no_old_command() {
    let cluster = Cluster::start_with(&Lab::new(), 3, false, |config| {
        config.balancer("cache", 80, true, &["{address: 127.0.0.1, port: 8080}".to_owned()]);
    });
    let old = cluster.wait_settled();
    let holder = &cluster.nodes[old];
    let listener = holder.host.enter(|| TcpListener::bind("127.0.0.1:8080").expect("a port"));
    let mut client = connect(&cluster.client, VIP4, 80).expect("the VIP answers");
    let mut server = with_timeouts(listener.accept().expect("the node connects").0);
    server.write_all(b"+PONG").expect("write");
    client.read_exact(&mut [0; 5]).expect("read");

    holder.signal_daemon(Signal::SIGSTOP);
    wait_until("it is frozen", LONG, || is_frozen(holder.daemon_pid()));
    send(&mut client, 10);
    cluster.wait_holder_other_than(old);

    holder.host.detach();
    holder.signal_daemon(Signal::SIGCONT);
    holder.wait_status();
    never_within("the command", secs(2), || (tcp::count_unread(server.as_fd()) > 0).then_some(()));

    holder.host.attach();
    assert_eq!(read_out(&mut server), (vec![], Err(ErrorKind::ConnectionReset)));
}

/// Returns true if all threads of a process have stopped.
fn is_frozen(pid: i32) -> bool {
    let states = lab::sh(&format!("grep -h State: /proc/{pid}/task/*/status"));
    states.lines().all(|state| state.contains("(stopped)"))
}

#[test]
#[needs(Namespaces)]
fn a_stop_releases_the_vip_and_then_waits_for_a_finished_upload() {
    let (node, mut upload) = start_single("1h");
    send_fin(&upload.client);

    node.signal(Signal::SIGTERM);
    node.wait_for_log(WAITING, LONG);
    assert!(!node.has_vip());
    never_within("the exit", secs(5), || node.ended().then_some(()));

    assert_receives(&mut upload.server, EXCEEDS_SEND_QUEUE, Ok(()));
    assert!(node.wait_exit(LONG).success());
}

#[test]
#[needs(Namespaces)]
fn drain_timeout_ends_the_wait_and_the_cut_stream_gets_no_fin() {
    let (node, mut upload) = start_single("1s");
    send_fin(&upload.client);

    node.signal(Signal::SIGTERM);
    assert!(node.wait_exit(LONG).success());
    assert!(node.log().contains("A longer `drainTimeout`"), "{}", node.log());
    assert_eq!(read_out(&mut upload.server).1, Err(ErrorKind::ConnectionReset));
}

#[test]
#[needs(Namespaces)]
fn a_second_signal_ends_the_wait_and_the_cut_stream_gets_no_fin() {
    second_signal_cuts_the_stream(Signal::SIGTERM);
}

/// `docker stop` does that after 10 s.
#[test]
#[needs(Namespaces)]
fn a_kill_during_the_wait_fakes_no_fin() {
    second_signal_cuts_the_stream(Signal::SIGKILL);
}

fn second_signal_cuts_the_stream(signal: Signal) {
    let (node, mut upload) = start_single("1h");
    send_fin(&upload.client);
    node.signal(Signal::SIGTERM);
    node.wait_for_log(WAITING, LONG);

    // A signal that is repeated at once doesn't count, and the socket's options need a sweep.
    never_within("the exit", secs(5), || node.ended().then_some(()));
    node.signal_daemon(signal);

    node.wait_exit(LONG);
    assert_eq!(read_out(&mut upload.server).1, Err(ErrorKind::ConnectionReset));
}
