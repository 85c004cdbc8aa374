//! UDP: each client has a session with one backend, and replies come from the address that it used.
use super::rig::*;
use kube_vip_balancer::BackendHealth;
use kube_vip_config::{BalancePolicy, BalancerConfig, BindAddress, HealthCheck, HealthCheckKind};
use kube_vip_status::BackendState;
use socket2::SockRef;
use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::net::{IpAddr, SocketAddr, SocketAddrV6, TcpListener, UdpSocket};
use std::thread;
use std::time::Duration;

/// Starts a backend that replies with its letter and the received data.
fn letter_backend(c: char) -> SocketAddr {
    serve(UdpSocket::bind("127.0.0.1:0").expect("bind"), c)
}

fn serve(socket: UdpSocket, c: char) -> SocketAddr {
    let address = socket.local_addr().expect("address");
    thread::spawn(move || {
        let mut buf = [0; 1 << 16];
        buf[0] = c as u8;
        while let Ok((n, peer)) = socket.recv_from(&mut buf[1..]) {
            let _ = socket.send_to(&buf[..=n], peer);
        }
    });
    address
}

fn udp(bind: BindAddress, backends: &[SocketAddr]) -> BalancerConfig {
    let plain = balancer(0, false, backends);
    let idle =
        kube_vip_config::BalancerTimeouts { idle: Duration::from_secs(120), ..plain.timeouts };
    BalancerConfig { name: "b".into(), udp: true, bind, timeouts: idle, ..plain }
}

/// Returns a client socket that only accepts replies from `to`.
fn client(to: impl Into<IpAddr>, port: u16) -> UdpSocket {
    let socket = UdpSocket::bind("127.0.0.1:0").expect("bind");
    socket.connect((to.into(), port)).expect("connect");
    socket.set_read_timeout(Some(LONG)).expect("option");
    socket
}

fn ask(client: &UdpSocket, words: &[u8]) -> (char, Vec<u8>) {
    client.send(words).expect("send");
    receive(client)
}

fn receive(client: &UdpSocket) -> (char, Vec<u8>) {
    let mut buf = vec![0; 1 << 16];
    let n = client.recv(&mut buf).expect("an answer");
    (char::from(buf[0]), buf[1..n].to_vec())
}

#[test]
fn clients_are_spread_and_stay_with_their_backend() {
    let rig =
        Rig::with(spec(vec![udp(BindAddress::All, &[letter_backend('a'), letter_backend('b')])]));
    let clients: Vec<_> = (0..10).map(|i| client([127, 0, 0, 1 + i % 3], rig.ports[0])).collect();
    let homes: Vec<_> = clients.iter().map(|c| ask(c, b"").0).collect();
    assert_eq!(homes.iter().collect::<String>(), "ababababab");
    for (i, (c, home)) in clients.iter().zip(&homes).enumerate().cycle().take(200) {
        let words = vec![i as u8; 1 + i * 6000];
        assert_eq!(ask(c, &words), (*home, words));
    }
    let s = rig.counters();
    assert_eq!((s.open, s.accepted, s.backends[0].open, s.no_backend), (10, 10, 5, 0));
    assert!(s.listen.starts_with("UDP ") && s.bytes_out == s.bytes_in + 210, "{s:?}");
}

/// Starts a backend that sends every datagram back `times` times, changed like the answer to a DNS
/// query.
fn answering_backend(times: usize) -> SocketAddr {
    let socket = UdpSocket::bind("127.0.0.1:0").expect("bind");
    let address = socket.local_addr().expect("address");
    thread::spawn(move || {
        let mut buf = [0; 512];
        while let Ok((n, peer)) = socket.recv_from(&mut buf) {
            buf[2] |= 0x80;
            for _ in 0..times {
                let _ = socket.send_to(&buf[..n], peer);
            }
        }
    });
    address
}

/// The header of RTP, for example, can look like that of a DNS query.
const LIKE_A_DNS_QUERY: [u8; 12] = [0x80, 96, 0x10, 0, 0, 0, 0, 0, 0, 0, 0, 0];

#[test]
fn datagrams_that_look_like_dns_keep_their_session() {
    let rig = Rig::with(spec(vec![udp(BindAddress::All, &[answering_backend(1)])]));
    let c = client([127, 0, 0, 1], rig.ports[0]);
    ask(&c, &LIKE_A_DNS_QUERY);
    ask(&c, &LIKE_A_DNS_QUERY);
    let counters = rig.counters();
    assert_eq!((counters.accepted, counters.open), (1, 1));
}

#[test]
fn a_dns_session_ends_with_its_answer_and_late_ones_reach_nobody_else() {
    let kind = HealthCheckKind::Dns("example.com".into());
    let mut dns = udp(BindAddress::All, &[answering_backend(3)]);
    dns.health_checks = vec![HealthCheck { kind, port: None, ..check() }];
    let rig = Rig::with(spec(vec![dns]));
    let clients = [0; 5].map(|_| client([127, 0, 0, 1], rig.ports[0]));
    for (number, c) in (0..).zip(&clients) {
        let query = [&LIKE_A_DNS_QUERY[..], &[number]].concat();
        assert_eq!(ask(c, &query).1.last(), Some(&number));
    }
    assert_eq!(rig.counters().open, 0);
}

#[test]
fn another_backend_answers_what_a_dead_one_refuses() {
    let dead = UdpSocket::bind("127.0.0.1:0").expect("bind");
    let address = dead.local_addr().expect("address");
    drop(dead);
    let rig = Rig::with(spec(vec![udp(BindAddress::All, &[address, letter_backend('b')])]));
    for _ in 0..4 {
        let c = client([127, 0, 0, 1], rig.ports[0]);
        c.send(b"one").expect("send");
        c.send(b"two").expect("send");
        assert_eq!(
            [receive(&c), receive(&c)],
            [('b', b"one".to_vec()), ('b', b"two".to_vec())],
            "nothing is lost"
        );
    }
    let s = rig.counters();
    assert_eq!(
        (s.backends[0].state.name(), s.backends[0].open, s.backends[1].open),
        ("down", 0, 4),
        "{s:?}"
    );
    assert!(s.backends[0].why.as_ref().is_some_and(|why| why.contains("refused")));
}

#[test]
fn a_backend_that_dies_or_fails_its_checks_loses_its_clients() {
    let socket = UdpSocket::bind("127.0.0.1:0").expect("bind");
    let (a, b) = (serve(socket.try_clone().expect("a copy"), 'a'), letter_backend('b'));
    let checked = BalancerConfig { health_checks: vec![check()], ..udp(BindAddress::All, &[a, b]) };
    let rig = Rig::with(spec(vec![checked]));
    let c = client([127, 0, 0, 1], rig.ports[0]);
    assert_eq!(ask(&c, b"x").0, 'a');
    rig.ask(move |f| {
        f.engine().on_health_result(&member("b", a), BackendHealth::Down("no answer"))
    });
    assert_eq!(ask(&c, b"x").0, 'b', "nobody closes a session, so it would go on there");
    rig.ask(move |f| f.engine().on_health_result(&member("b", a), BackendHealth::Up));
    assert_eq!(ask(&c, b"x").0, 'b', "it stays");
}

#[test]
fn with_close_when_down_a_session_ends_without_another_datagram() {
    let a = letter_backend('a');
    let mut checked = udp(BindAddress::All, &[a]);
    (checked.health_checks, checked.close_when_down) = (vec![check()], true);
    let rig = Rig::with(spec(vec![checked]));
    let c = client([127, 0, 0, 1], rig.ports[0]);
    assert_eq!((ask(&c, b"x").0, rig.counters().open), ('a', 1));
    rig.ask(move |f| {
        f.engine().on_health_result(&member("b", a), BackendHealth::Down("no answer"))
    });
    assert_eq!(rig.counters().open, 0);
}

#[test]
fn sessions_end_with_their_address() {
    let rig = Rig::with(spec(vec![
        udp(BindAddress::Vips, &[letter_backend('a')]),
        udp(BindAddress::All, &[letter_backend('b')]),
    ]));
    let c = client(VIP, rig.ports[0]);
    c.send(b"early").expect("send");
    assert_eq!(
        ask(&client([127, 0, 0, 1], rig.ports[1]), b"x").0,
        'b',
        "what came later was seen, so that was, too"
    );
    assert!(!rig.counters().serving);
    rig.hold(true);
    assert_eq!(ask(&c, b"now"), ('a', b"now".to_vec()), "what came before was not for this node");
    assert_eq!(rig.counters().open, 1);
    rig.hold(false);
    assert_eq!((rig.counters().open, rig.counters().backends[0].open), (0, 0));
    rig.hold(true);
    assert_eq!(ask(&c, b"again"), ('a', b"again".to_vec()));
}

#[test]
fn idle_sessions_end_and_those_with_a_single_query_first() {
    let mut one = udp(BindAddress::All, &[letter_backend('a')]);
    one.timeouts.idle = Duration::from_secs(4);
    let rig = Rig::with(spec(vec![one]));
    let c = client([127, 0, 0, 1], rig.ports[0]);
    assert_eq!(ask(&c, b"1").0, 'a');
    rig.until("it ends", |s| s.open == 0 && s.backends[0].open == 0);
    assert_eq!(ask(&c, b"2").0, 'a');
    assert_eq!(rig.counters().accepted, 2);
}

#[test]
fn a_client_has_the_same_backend_on_each_node() {
    let backends: Vec<_> = "abcde".chars().map(letter_backend).collect();
    let node = || {
        Rig::with(spec(vec![BalancerConfig {
            balance: BalancePolicy::SourceHash,
            ..udp(BindAddress::All, &backends)
        }]))
    };
    let (one, other) = (node(), node());
    let homes = |rig: &Rig| -> Vec<char> {
        let home = |i: u8| {
            let socket = UdpSocket::bind((IpAddr::from([127, 0, 7, i]), 0)).expect("bind");
            socket.connect(("127.0.0.1", rig.ports[0])).expect("connect");
            ask(&socket, b"x").0
        };
        (1..40).map(home).collect()
    };
    let first = homes(&one);
    assert_eq!(first, homes(&other));
    assert_eq!(first.into_iter().collect::<BTreeSet<_>>().len(), 5, "each backend has clients");
}

#[test]
fn tcp_and_udp_share_a_port_and_a_reload_keeps_both() {
    let free = || {
        let port = TcpListener::bind("[::]:0").ok()?.local_addr().ok()?.port();
        UdpSocket::bind(("::", port)).ok().map(|_| port)
    };
    let port = (0..100).find_map(|_| free()).expect("a port that is free for both");
    let (tcp, letter) = (backend(echo), letter_backend('u'));
    let both = move || {
        vec![
            balancer(port, false, &[tcp]),
            BalancerConfig { port, ..udp(BindAddress::All, &[letter]) },
        ]
    };
    let rig = Rig::with(spec(both()));
    let (c, t) = (client([127, 0, 0, 1], port), rig.connect());
    assert_eq!(ask(&c, b"x").0, 'u');
    rig.ask(move |f| apply(f, both())).expect("nothing is in the way");
    assert_eq!((ask(&c, b"x").0, rig.ask(counters)[1].accepted), ('u', 1), "the session went on");
    check_echo(&Pattern::new(3), t, 0, 1000);
    rig.ask(move |f| apply(f, vec![both().remove(0)])).expect("one less");
    let refused = || {
        c.send(b"x")
            .and_then(|_| c.recv(&mut [0; 8]))
            .is_err_and(|e| e.kind() == ErrorKind::ConnectionRefused)
    };
    c.set_read_timeout(Some(Duration::from_millis(100))).expect("option");
    assert!((0..600).any(|_| refused()), "nobody listens there any more");
}

#[test]
#[needs(Namespaces)]
fn clients_of_a_link_local_address_get_replies() {
    lab::sh("ip link set lo up; ip addr add fe80::1/64 dev lo nodad");
    let rig = Rig::with(spec(vec![udp(BindAddress::All, &[letter_backend('a')])]));
    // lo is the first interface
    let local = |port| SocketAddrV6::new("fe80::1".parse().expect("an address"), port, 0, 1);
    // The kernel may not have a route to a new address yet, and a socket connected at that time
    // never gets one.
    let answered = || {
        let c = UdpSocket::bind(local(0)).expect("bind");
        c.connect(local(rig.ports[0])).expect("connect");
        c.set_read_timeout(Some(Duration::from_millis(100))).expect("option");
        c.send(b"x").and_then(|_| c.recv(&mut [0; 8])).is_ok()
    };
    assert!((0..600).any(|_| answered()), "nobody answers");
}

#[test]
#[needs(Namespaces)]
fn a_backend_that_is_switched_off_loses_its_sessions() {
    lab::sh("ip link set lo up; ip link add v0 type veth peer name v1; ip link set v1 up");
    lab::sh(
        "ip link set v0 up; ip addr add 10.0.0.1/24 dev v0; ip addr add fd00::1/64 dev v0 nodad",
    );
    for off in ["10.0.0.2:514", "[fd00::2]:514"] {
        let backends = [off.parse().expect("an address"), letter_backend('b')];
        let rig = Rig::with(spec(vec![udp(BindAddress::All, &backends)]));
        assert_eq!(ask(&client(VIP, rig.ports[0]), b"x"), ('b', b"x".to_vec()), "{off}");
        assert_eq!(rig.counters().backends[0].state, BackendState::Down);
    }
}

#[test]
fn sessions_return_from_the_backup_together() {
    let (a, b) = (letter_backend('a'), letter_backend('b'));
    let mut both =
        BalancerConfig { health_checks: vec![check()], ..udp(BindAddress::All, &[a, b]) };
    both.backends[1].backup = true;
    let rig = Rig::with(spec(vec![both]));
    let old = client(VIP, rig.ports[0]);
    for (is_up, home) in [(false, 'b'), (true, 'a'), (false, 'b'), (true, 'a')] {
        rig.ask(move |f| f.engine().on_health_result(&member("b", a), health(is_up)));
        assert_eq!([ask(&old, b"x").0, ask(&client(VIP, rig.ports[0]), b"x").0], [home; 2]);
    }
}

#[test]
fn without_checks_new_sessions_join_the_old_ones_at_the_backup() {
    let a = UdpSocket::bind("127.0.0.1:0").and_then(|gone| gone.local_addr()).expect("bind");
    let mut both = udp(BindAddress::All, &[a, letter_backend('b')]);
    both.backends[1].backup = true;
    let rig = Rig::with(spec(vec![both]));
    let old = client(VIP, rig.ports[0]);
    assert_eq!([ask(&old, b"x").0, ask(&old, b"x").0], ['b'; 2]);
    serve(UdpSocket::bind(a).expect("bind"), 'a');
    thread::sleep(Duration::from_secs(6)); // until the first one is worth another try
    assert_eq!(ask(&client(VIP, rig.ports[0]), b"x").0, 'b');
    rig.hold(true);
    rig.hold(false); // ends all sessions
    assert_eq!(ask(&old, b"x").0, 'a');
}

#[test]
fn junk_takes_no_session_from_other_clients() {
    // from one address and with dialogues, or from many addresses
    for (addresses, datagrams) in [(1, 2), (200, 1)] {
        let server = UdpSocket::bind("127.0.0.1:0").expect("bind");
        let mut spec = spec(vec![udp(BindAddress::All, &[serve(server, 'a')])]);
        spec.limits.max_connections = 64;
        let rig = Rig::with(spec);
        let old = client(VIP, rig.ports[0]);
        assert_eq!([ask(&old, b"x").0, ask(&old, b"x").0], ['a'; 2]);
        let send_junk = |n: u8| {
            let junk =
                UdpSocket::bind((IpAddr::from([127, 0, 8, 1 + n % addresses]), 0)).expect("bind");
            junk.connect((VIP, rig.ports[0])).expect("connect");
            junk.set_read_timeout(Some(LONG)).expect("option");
            (0..datagrams).for_each(|_| drop(ask(&junk, b"junk")));
            junk
        };
        let _ports: Vec<_> = (0..200).map(send_junk).collect();
        let new = client(VIP, rig.ports[0]);
        assert_eq!([ask(&old, b"x").0, ask(&new, b"x").0], ['a'; 2]);
        let counters = rig.counters();
        assert!(counters.accepted == 202 && counters.open <= 64, "{counters:?}");
    }
}

/// Like a key frame of a video. The kernel's default buffer takes about 90 such datagrams, and the
/// lowest usual `net.core.rmem_max` allows twice that.
#[test]
fn a_burst_from_a_backend_arrives() {
    const BURST: u8 = 150;

    let server = UdpSocket::bind("127.0.0.1:0").expect("bind");
    let rig = Rig::with(spec(vec![udp(BindAddress::All, &[server.local_addr().expect("bound")])]));
    let viewer = client(VIP, rig.ports[0]);
    SockRef::from(&viewer).set_recv_buffer_size(1 << 20).expect("option");
    viewer.send(b"play").expect("send");
    let (_, session) = server.recv_from(&mut [0; 4]).expect("the request");

    let stopped = rig.stop();
    for number in 0..BURST {
        server.send_to(&[number; 1200], session).expect("send");
    }
    drop(stopped);

    let arrived: BTreeSet<char> = (0..BURST).map(|_| receive(&viewer).0).collect();
    assert_eq!(arrived.len(), usize::from(BURST));
}

/// Datagrams that wait for ARP count against the send buffer that all clients share.
#[test]
#[needs(Namespaces)]
fn two_vanished_clients_do_not_stop_the_answers_to_others() {
    let lab = lab::Lab::new();
    let [node, gone @ ..] = ["n1", "gone1", "gone2"].map(|name| lab.host(name));
    node.join_namespace();
    node.sh("sysctl -qw net.ipv4.neigh.eth0.mcast_solicit=1000"); // ARP doesn't give up

    let server = UdpSocket::bind("127.0.0.1:0").expect("bind");
    let rig = Rig::with(spec(vec![udp(BindAddress::All, &[server.local_addr().expect("bound")])]));
    let sessions = gone.map(|host| {
        let viewer = host.enter(|| UdpSocket::bind((host.ip4(), 0)).expect("bind"));
        viewer.send_to(b"play", (node.ip4(), rig.ports[0])).expect("send");
        let (_, session) = server.recv_from(&mut [0; 4]).expect("the request");
        host.sh("ip addr flush dev eth0");
        session
    });

    node.sh("ip neigh flush dev eth0");
    for (sent, session) in (1..=400).zip(sessions.iter().cycle()) {
        server.send_to(&[0; 1200], session).expect("send");
        rig.until("it is forwarded", |status| status.bytes_out == sent * 1200);
    }

    serve(server, 'a');
    assert_eq!(ask(&client(VIP, rig.ports[0]), b"x"), ('a', b"x".to_vec()));
}

/// Two clients in dialogues with the backend `a`, beside a backend `b`.
struct Dialogues {
    rig: Rig,
    /// The test answers for `a`.
    server: UdpSocket,
    clients: [UdpSocket; 2],
    /// Where `a` sees the clients come from.
    sessions: [SocketAddr; 2],
}

impl Dialogues {
    fn start() -> Self {
        lab::sh("ip link set lo up");
        let server = UdpSocket::bind("127.0.0.1:5000").expect("bind");
        server.set_read_timeout(Some(LONG)).expect("option");
        let backends = [server.local_addr().expect("bound"), letter_backend('b')];
        let rig = Rig::with(spec(vec![udp(BindAddress::All, &backends)]));

        let clients = [0; 2].map(|_| client(VIP, rig.ports[0]));
        let sessions = clients.each_ref().map(|own| {
            own.send(b"hello").expect("send");
            let (_, session) = server.recv_from(&mut [0; 5]).expect("the greeting");
            server.send_to(b"a", session).expect("send");
            assert_eq!(receive(own).0, 'a');
            assert_eq!(ask(&client(VIP, rig.ports[0]), b"x").0, 'b');
            session
        });
        Self { rig, server, clients, sessions }
    }
}

#[test]
#[needs(Namespaces)]
fn a_stranger_whom_a_backend_refuses_moves_no_other_session() {
    let Dialogues { rig, server, clients, sessions } = Dialogues::start();

    // From now on, the kernel refuses all others, as a firewall would.
    server.connect(sessions[0]).expect("connect");
    assert_eq!(ask(&client(VIP, rig.ports[0]), b"stranger").0, 'b');
    assert_eq!(rig.counters().backends[0].failed, 1);

    for command in [b"first", b"other"] {
        clients[0].send(command).expect("send");
        let mut received = [0; 5];
        server.recv(&mut received).expect("the dialogue goes on");
        assert_eq!(&received, command, "each arrives once");
    }
}

/// They can't wait for a refusal each, because Linux sends only one a second.
#[test]
#[needs(Namespaces)]
fn a_backend_that_refuses_one_of_its_dialogues_loses_the_others() {
    let Dialogues { rig, server, clients, .. } = Dialogues::start();

    drop(server);
    clients[0].send(b"lost").expect("send");
    rig.until("it is refused", |status| status.backends[0].failed == 1);

    assert_eq!(ask(&clients[1], b"x").0, 'b');
}
