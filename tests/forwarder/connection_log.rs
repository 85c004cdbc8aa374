//! What the log and the counters say about the end of each kind of connection.
use super::limits::collect_log;
use super::rig::*;
use super::slow_transfer::{assert_receives, pattern, send, send_fin};
use kube_vip_balancer::ForwarderOptions;
use kube_vip_config::{BackendTarget, LoggedConnections};
use std::io::{ErrorKind, Read, Write};
use std::net::{TcpStream, UdpSocket};
use std::sync::mpsc::Receiver;
use std::time::Duration;

/// A forwarder that holds the VIP, with one backend that the test plays.
struct Logged {
    rig: Rig,
    accepted: Receiver<TcpStream>,
    log: Box<dyn Fn() -> Vec<String>>,
}

impl Logged {
    fn start(log: LoggedConnections, configure: impl FnOnce(&mut ForwarderOptions)) -> Self {
        lab::sh("ip link set lo up");
        let (address, accepted) = manual_backend();
        let mut options = spec(vec![balancer(80, true, &[address])]);
        options.config.balancers[0].log = log;
        configure(&mut options);

        let log = Box::new(collect_log());
        let rig = Rig::with(options);
        rig.hold(true);
        Self { rig, accepted, log }
    }

    /// Returns the client and the backend of a new connection, after a request of 6 bytes.
    fn request(&self) -> (TcpStream, TcpStream) {
        let mut client = self.rig.connect();
        client.write_all(b"hello\n").expect("write");
        let mut server = self.accepted.recv_timeout(LONG).expect("the forwarder connects");
        server.read_exact(&mut [0; 6]).expect("the request arrives");
        (client, server)
    }

    /// Waits until no client is left, and returns the lines about connections, from `in=` on.
    fn ends(&self) -> Vec<String> {
        self.rig.until("no client is left", |status| status.accepted > 0 && status.open == 0);
        let lines = (self.log)();
        lines.iter().filter_map(|line| Some(line[line.find(" in=")? + 1..].to_owned())).collect()
    }

    #[track_caller]
    fn assert_last(&self, end: &str) {
        assert_eq!(self.ends().last().map(String::as_str), Some(end));
    }
}

#[test]
#[needs(Namespaces, NoEmulator)]
fn each_line_says_who_has_ended_the_connection_after_how_many_bytes() {
    const SPLICED: u64 = 20 << 20;
    let logged = Logged::start(LoggedConnections::All, |_| {});

    let (mut client, mut server) = logged.request();
    let (from, to) = (client.local_addr().expect("bound"), server.local_addr().expect("bound"));
    std::thread::scope(|scope| {
        scope.spawn(move || pattern().write(&mut server, 0, SPLICED).expect("the client reads"));
        assert_receives(&mut client, SPLICED, Ok(()));
    });
    drop(client);
    logged.assert_last(&format!("in=6 out={SPLICED} end=closed"));
    let start = format!("balancer=b80 client={from} backend={to} seconds=");
    assert!((logged.log)().iter().any(|line| line.starts_with(&start)), "{:?}", (logged.log)());

    let (client, _server) = logged.request();
    rst(client);
    logged.assert_last("in=6 out=0 end=client-reset");

    let (_client, server) = logged.request();
    rst(server);
    logged.assert_last("in=6 out=0 end=backend-reset");

    let _connection = logged.request();
    logged.rig.hold(false);
    logged.assert_last("in=6 out=0 end=moved");

    let ends = logged.rig.counters().backends[0].ends;
    assert_eq!((ends.ended, ends.resets, ends.timeouts), (4, 1, 0));
    assert!(ends.duration_us > 0);
}

/// As with TLS, whose client sends a last record after the server has closed.
#[test]
#[needs(Namespaces)]
fn a_backend_that_has_answered_and_closed_is_not_blamed_for_what_the_client_still_sends() {
    let logged = Logged::start(LoggedConnections::All, |_| {});
    let (mut client, mut server) = logged.request();
    send(&mut server, 3);
    drop(server);
    assert_receives(&mut client, 3, Ok(()));

    client.write_all(b"bye").expect("write");
    logged.assert_last("in=9 out=3 end=closed");
}

#[test]
#[needs(Namespaces, NoEmulator)]
fn a_backend_that_falls_silent_is_a_timeout_and_no_reset() {
    let logged = Logged::start(LoggedConnections::Errors, |options| {
        options.limits.user_timeout = Duration::from_secs(4);
    });
    let (mut client, server) = logged.request();
    set_outage(&server, true);
    client.write_all(b"more").expect("write");

    logged.assert_last("in=10 out=0 end=timeout");
    let ends = logged.rig.counters().backends[0].ends;
    assert_eq!((ends.resets, ends.timeouts), (0, 1));
}

#[test]
#[needs(Namespaces)]
fn by_default_only_the_first_error_of_each_kind_is_logged_at_once() {
    let logged = Logged::start(LoggedConnections::Errors, |options| {
        options.config.balancers[0].timeouts.idle = Duration::from_secs(3);
    });
    drop(logged.request());
    let (client, _server) = logged.request();
    rst(client);
    assert_eq!(logged.ends(), [""; 0]);

    for _ in 0..20 {
        let (mut client, server) = logged.request();
        rst(server);
        assert_eq!(read_out(&mut client).1, Err(ErrorKind::ConnectionReset));
    }
    let _idle = logged.request();
    assert_eq!(logged.ends(), ["in=6 out=0 end=backend-reset", "in=6 out=0 end=idle"]);
    assert_eq!(logged.rig.counters().backends[0].ends.timeouts, 1);

    let (_client, mut server) = logged.request();
    send(&mut server, 3);
    logged.assert_last("in=6 out=3 end=idle");
    assert_eq!(logged.rig.counters().backends[0].ends.timeouts, 1, "this one had answered");

    let _moved = logged.request();
    logged.rig.hold(false);
    assert_eq!(logged.ends().len(), 3);

    logged.rig.ask(|forwarder| forwarder.engine().close_all());
    let lines = (logged.log)();
    assert!(lines.iter().any(|line| line.ends_with("end=backend-reset skipped=18")), "{lines:?}");
}

#[test]
#[needs(Namespaces)]
fn a_client_without_a_backend_is_logged_unless_the_log_is_off() {
    let logged = Logged::start(LoggedConnections::None, |options| {
        let quiet = &mut options.config.balancers[0];
        quiet.backends[0].weight = 0;
        let loud = balancer(81, true, &[]);
        options.config.balancers.push(loud);
    });
    for port in [80, 81] {
        assert!(read_out(&mut connect_to(VIP, port)).1.is_err());
    }

    logged.assert_last("in=0 out=0 end=no-backend");
    let lines = (logged.log)();
    let [line] = &lines[..] else { panic!("{lines:?}") };
    assert!(line.starts_with("balancer=b81 ") && line.contains(" backend=- "), "{line}");
}

#[test]
#[needs(Namespaces)]
fn a_udp_session_gets_a_line_too() {
    lab::sh("ip link set lo up");
    let server = UdpSocket::bind("127.0.0.1:0").expect("bind");
    let logged = Logged::start(LoggedConnections::All, |options| {
        let config = &mut options.config.balancers[0];
        config.udp = true;
        config.timeouts.idle = Duration::from_secs(3);
        config.backends[0].target = BackendTarget::Address(server.local_addr().expect("bound"));
    });

    let client = UdpSocket::bind("127.0.0.1:0").expect("bind");
    client.send_to(b"hello", (VIP, 80)).expect("send");
    let (_, session) = server.recv_from(&mut [0; 9]).expect("it is forwarded");
    server.send_to(b"hi", session).expect("send");
    logged.assert_last("in=5 out=2 end=idle");
    assert_eq!(logged.rig.counters().backends[0].ends.timeouts, 0, "that is a session's usual end");
}

#[test]
#[needs(Namespaces, NoEmulator)]
fn clients_that_wait_for_a_place_are_counted_and_timed() {
    let logged = Logged::start(LoggedConnections::All, |options| {
        options.config.balancers[0].backends[0].max_connections = Some(1);
    });
    let _served = logged.request();
    let mut waiting = [(); 3].map(|()| logged.rig.connect());
    logged
        .rig
        .until("three wait for long", |status| status.waiting == 3 && status.waited_secs >= 2);

    // After a move, only a finished request still waits.
    send(&mut waiting[0], 10);
    send_fin(&waiting[0]);
    logged.rig.hold(false);
    drop(logged.accepted.recv_timeout(LONG).expect("the request is delivered"));
    assert_eq!(logged.ends().len(), 4, "those that have only waited get a line too");
    let status = logged.rig.counters();
    assert_eq!((status.waiting, status.waited_secs), (0, 0));
}
