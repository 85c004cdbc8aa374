//! Which backend gets a connection: weights, backups, sticky clients, and backends that reset
//! connections.
use super::rig::*;
use kube_vip_balancer::BackendHealth;
use kube_vip_config::{BackendConfig, BackendTarget, BalancePolicy, BalancerConfig, BindAddress};
use std::collections::BTreeMap;
use std::io::{ErrorKind, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};

/// Starts a backend that sends its letter and closes.
fn letter_backend(c: char) -> SocketAddr {
    backend(move |mut s| drop(s.write_all(&[c as u8])))
}

fn response(rig: &Rig) -> String {
    String::from_utf8(read_out(&mut rig.connect()).0).expect("text")
}

fn with(backends: Vec<BackendConfig>) -> BalancerConfig {
    BalancerConfig {
        health_checks: vec![check()],
        ..BalancerConfig::new("b".into(), 0, BindAddress::All, backends)
    }
}

#[test]
fn weights_give_exact_shares() {
    let weigh = |c, weight| BackendConfig { weight, ..letter_backend(c).into() };
    let rig = Rig::with(spec(vec![with(vec![
        weigh('a', 5),
        weigh('b', 2),
        weigh('c', 1),
        weigh('d', 0),
    ])]));
    let mut seen = BTreeMap::new();
    (0..80).for_each(|_| *seen.entry(response(&rig)).or_insert(0) += 1);
    assert_eq!(seen, BTreeMap::from([("a".into(), 50), ("b".into(), 20), ("c".into(), 10)]));
}

#[test]
fn a_backup_takes_over_and_gives_back() {
    let (main, standby) = (letter_backend('m'), letter_backend('s'));
    let rig = Rig::with(spec(vec![with(vec![
        main.into(),
        BackendConfig { backup: true, ..standby.into() },
    ])]));
    assert_eq!(response(&rig), "m");
    rig.ask(move |c| {
        c.engine().on_health_result(&member("b", main), BackendHealth::Down("status 500"))
    });
    let s = rig.counters();
    assert_eq!(
        (s.backends[0].state.name(), s.backends[0].why.as_deref()),
        ("down", Some("status 500"))
    );
    assert_eq!((response(&rig), response(&rig)), ("s".into(), "s".into()));
    rig.ask(move |c| c.engine().on_health_result(&member("b", main), BackendHealth::Up));
    assert_eq!((response(&rig), rig.counters().backends[0].why.clone()), ("m".into(), None));
    rig.ask(move |c| {
        c.engine().on_health_result(&member("b", main), BackendHealth::Down("status 500"));
        c.engine().on_health_result(&member("b", standby), BackendHealth::Down("status 500"));
    });
    assert_eq!(
        read_out(&mut rig.connect()),
        (vec![], Err(ErrorKind::ConnectionReset)),
        "all are down by checks"
    );
    let s = rig.counters();
    assert_eq!(
        (s.no_backend, s.backends[0].failed, s.backends[1].failed),
        (1, 0, 0),
        "nobody was even asked"
    );
}

#[test]
fn a_client_stays_with_its_backend() {
    let backends: Vec<_> = "abcde".chars().map(letter_backend).collect();
    let one =
        BalancerConfig { balance: BalancePolicy::SourceHash, ..balancer(0, false, &backends) };
    let rig = Rig::with(spec(vec![one]));
    let home = |i: u8| {
        let socket = socket2::Socket::new(socket2::Domain::IPV4, socket2::Type::STREAM, None)
            .expect("socket");
        socket.bind(&SocketAddr::from(([127, 0, 7, i], 0)).into()).expect("bind");
        socket
            .connect(&SocketAddr::from(([127, 0, 0, 1], rig.ports[0])).into())
            .expect("the forwarder listens");
        read_out(&mut with_timeouts(socket.into())).0
    };
    let homes: Vec<_> = (1..60).map(|i| (i, home(i))).collect();
    assert!(homes.iter().all(|(i, first)| home(*i) == *first));
    let mut used: Vec<_> = homes.iter().map(|(_, home)| home.clone()).collect();
    used.sort_unstable();
    used.dedup();
    assert_eq!(used.len(), 5, "each backend has clients");
}

#[test]
fn new_connections_go_to_the_backend_with_the_fewest() {
    let (a, from_a) = manual_backend();
    let (b, from_b) = manual_backend();
    let one =
        BalancerConfig { balance: BalancePolicy::LeastConnections, ..balancer(0, false, &[a, b]) };
    let rig = Rig::with(spec(vec![one]));
    let mut held: Vec<(TcpStream, TcpStream)> = Vec::new();
    for _ in 0..3 {
        held.push((rig.connect(), from_a.recv_timeout(LONG).expect("in turn")));
        held.push((rig.connect(), from_b.recv_timeout(LONG).expect("in turn")));
    }
    held.retain(|(_, s)| s.local_addr().expect("address") != b);
    rig.until("three have ended", |s| s.open == 3 && s.backends[1].open == 0);
    for _ in 0..3 {
        held.push((rig.connect(), from_b.recv_timeout(LONG).expect("it has the fewest")));
    }
}

#[test]
fn a_reset_by_the_backend_is_passed_on() {
    let (bad, taken) = manual_backend();
    let (other, others) = manual_backend();
    let rig = Rig::new(&[bad, other]);
    let mut c = rig.connect();
    c.write_all(b"once only").expect("write");
    let mut s = taken.recv_timeout(LONG).expect("connected");
    std::io::Read::read_exact(&mut s, &mut [0; 9]).expect("read");
    rst(s);
    assert_eq!(read_out(&mut c).1, Err(ErrorKind::ConnectionReset));
    let (c, s) = (rig.connect(), others.recv_timeout(LONG).expect("the next in turn"));
    drop((c, s));
    assert!(others.try_recv().is_err(), "nobody else got the bytes");
}

#[test]
fn clients_wait_for_the_first_check_of_a_new_backend() {
    let [old, replica, primary, backup] = ['o', 'r', 'p', 'b'].map(letter_backend);
    let backup = BackendConfig { backup: true, ..backup.into() };
    let rig = Rig::with(spec(vec![with(vec![old.into(), backup.clone()])]));
    let new = wanted(vec![with(vec![replica.into(), primary.into(), backup])]);
    rig.ask(|forwarder| forwarder.apply_config(new)).expect("the same port");
    let mut client = rig.connect();
    rig.ask(move |forwarder| {
        forwarder.engine().on_health_result(&member("b", replica), BackendHealth::Down("a replica"))
    });
    assert_eq!(rig.counters().accepted, 0);
    rig.ask(move |forwarder| {
        forwarder.engine().on_health_result(&member("b", primary), BackendHealth::Up)
    });
    assert_eq!(read_out(&mut client).0, b"p");
}

#[test]
fn clients_wait_through_a_restart_of_the_only_backend() {
    let address = TcpListener::bind("127.0.0.77:0")
        .and_then(|listener| listener.local_addr())
        .expect("a port");
    let rig = Rig::new(&[address]);
    let mut client = rig.connect();
    rig.until("it was refused", |status| status.backends[0].failed > 0);
    let restarted = TcpListener::bind(address).expect("the same port");
    restarted.set_nonblocking(true).expect("an option");
    rig.until("it is connected", |status| status.backends[0].connected == 1);
    restarted.accept().and_then(|(mut stream, _)| stream.write_all(b"r")).expect("a client");
    assert_eq!(read_out(&mut client).0, b"r");
}

#[test]
fn a_name_that_leads_to_the_balancer_is_down() {
    let port = TcpListener::bind("0.0.0.0:0")
        .and_then(|listener| listener.local_addr())
        .expect("a port")
        .port();
    let target = BackendTarget::Name { host: "localhost".into(), port };
    let backends = vec![BackendConfig { target, ..letter_backend('a').into() }];
    let rig =
        Rig::with(spec(vec![BalancerConfig::new("b".into(), port, BindAddress::All, backends)]));
    rig.until("it is down", |status| {
        status.backends[0].why.as_ref().is_some_and(|why| why.contains("itself"))
    });
    assert_eq!((response(&rig).as_str(), rig.counters().accepted), ("", 1));
}

/// After a failover all clients return at once, and the listen queue of a small server overflows.
#[test]
fn a_connect_that_has_timed_out_is_tried_again() {
    let server = TcpListener::bind("127.0.0.1:0").expect("a free port");
    socket2::SockRef::from(&server).listen(0).expect("a shorter queue");
    let address = server.local_addr().expect("it is bound");
    let _fills_the_queue = TcpStream::connect(address).expect("there is one place");

    let mut spec = spec(vec![balancer(0, false, &[address])]);
    spec.config.balancers[0].timeouts.connect = lab::ms(300);
    let rig = Rig::with(spec);
    let mut client = rig.connect();
    lab::wait_until("a connect has timed out", LONG, || rig.counters().backends[0].failed > 0);

    std::thread::spawn(move || {
        for mut stream in server.incoming().flatten().take(2) {
            let _ = stream.write_all(b"a");
        }
    });
    assert_eq!(read_out(&mut client), (b"a".to_vec(), Ok(())));
}
