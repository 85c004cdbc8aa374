//! Configuration changes while connections are open.
use super::rig::*;
use kube_vip_balancer::BackendHealth;
use kube_vip_balancer::health::CheckedBackendId;
use kube_vip_config::{BackendConfig, BackendTarget, BalancerConfig, BindAddress};
use std::io::{ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::time::{Duration, Instant};

fn echoes(c: &mut TcpStream) {
    c.write_all(b"still").expect("write");
    c.read_exact(&mut [0; 5]).expect("read");
}

/// Returns the inode of the socket that listens on `port`, from /proc/net/tcp6.
fn inode(port: u16) -> String {
    let table = std::fs::read_to_string("/proc/net/tcp6").expect("procfs");
    let mut lines = table.lines().map(|l| l.split_whitespace().collect::<Vec<_>>());
    let own = lines
        .find(|l| l[1].ends_with(&format!(":{port:04X}")) && l[3] == "0A")
        .expect("it listens");
    own[9].to_string()
}

fn free_port() -> u16 {
    TcpListener::bind("[::]:0").expect("bind").local_addr().expect("address").port()
}

fn connect(port: u16) -> TcpStream {
    with_timeouts(TcpStream::connect(("127.0.0.1", port)).expect("the forwarder listens"))
}

#[test]
fn a_reload_keeps_sockets_and_connections() {
    let (old, new) = (backend(echo), backend(echo));
    let rig = Rig::new(&[old]);
    let (mut c, before) = (rig.connect(), inode(rig.ports[0]));
    echoes(&mut c);
    let more = free_port();
    rig.ask(move |c| {
        apply(
            c,
            vec![
                balancer(more, false, &[new]),
                BalancerConfig { name: "renamed".into(), ..balancer(0, false, &[new]) },
            ],
        )
    })
    .expect("the new port is free");
    echoes(&mut c);
    let s = rig.ask(counters);
    assert_eq!(
        (s[0].listen.clone(), s[1].name.as_str()),
        (format!("[::]:{more}"), "renamed"),
        "as configured now"
    );
    assert_eq!((s[1].open, s[1].accepted, s[1].bytes_in), (1, 1, 10), "its counters go on");
    let states: Vec<_> = s[1]
        .backends
        .iter()
        .map(|b| (b.address.expect("address"), b.state.name(), b.open))
        .collect();
    assert_eq!(states, [(new, "up", 0), (old, "draining", 1)]);
    assert_eq!(inode(rig.ports[0]), before, "the very same socket");
    for port in [more, rig.ports[0]] {
        echoes(&mut connect(port));
    }
    drop(c);
    let end = Instant::now() + LONG;
    while rig.ask(counters).remove(1).backends.len() > 1 {
        assert!(Instant::now() < end, "one that is empty is listed no more");
        std::thread::sleep(Duration::from_millis(2));
    }
}

#[test]
fn a_reload_that_cannot_open_all_changes_nothing() {
    let rig = Rig::new(&[backend(echo)]);
    let taken = TcpListener::bind("[::]:0").expect("bind");
    let (port, free) = (taken.local_addr().expect("address").port(), free_port());
    let before = rig.ask(counters);
    let both = vec![
        balancer(free, false, &[unused_address()]),
        balancer(port, false, &[unused_address()]),
    ];
    let problem =
        rig.ask(move |c| apply(c, both).map_err(|e| e.to_string())).expect_err("one is taken");
    assert!(
        problem.starts_with(&format!("balancer b{port}: can't listen on [::]:{port}")),
        "{problem}"
    );
    assert_eq!(rig.ask(counters), before);
    assert!(TcpStream::connect(("127.0.0.1", free)).is_err(), "the free one is closed again");
    echoes(&mut rig.connect());
}

#[test]
fn the_wildcard_of_ipv4_gets_a_socket_of_ipv4() {
    let only_ipv4 =
        BalancerConfig { bind: BindAddress::AllIpv4, ..balancer(0, false, &[backend(echo)]) };
    let rig = Rig::with(spec(vec![only_ipv4]));
    let port = rig.ports[0];

    echoes(&mut rig.connect());
    assert_eq!(rig.ask(counters)[0].listen, format!("0.0.0.0:{port}"));
}

#[test]
fn a_reload_does_not_pretend_to_close_a_port_to_ipv6() {
    let both = balancer(free_port(), false, &[backend(echo)]);
    let only_ipv4 = BalancerConfig { bind: BindAddress::AllIpv4, ..both.clone() };
    let rig = Rig::with(spec(vec![both]));

    let result = rig.ask(move |c| apply(c, vec![only_ipv4]).map_err(|e| e.to_string()));

    let problem = result.expect_err("the old socket has the port");
    assert!(problem.contains("can't listen on 0.0.0.0:"), "{problem}");
    echoes(&mut rig.connect());
}

#[test]
fn connections_of_a_removed_balancer_continue() {
    let rig = Rig::new(&[backend(echo)]);
    let mut old = rig.connect();
    echoes(&mut old);
    rig.ask(|c| apply(c, Vec::new()).expect("nothing to open"));
    echoes(&mut old);
    assert!(TcpStream::connect(("127.0.0.1", rig.ports[0])).is_err(), "nobody listens there");
    assert_eq!(rig.ask(counters), []);
    drop(old);
    let end = Instant::now() + LONG;
    while rig.ask(|c| c.engine().open_connections()) > 0 {
        assert!(Instant::now() < end, "connections of a removed listener end as others");
        std::thread::sleep(Duration::from_millis(2));
    }
    let again = vec![balancer(free_port(), false, &[backend(echo)])];
    let port = again[0].port;
    rig.ask(move |c| apply(c, again)).expect("the port is free");
    echoes(&mut connect(port));
}

#[test]
fn host_names_add_and_remove_backends() {
    let server = backend(echo);
    let target = BackendTarget::Name { host: "app.example".into(), port: server.port() };
    let named = BackendConfig { target: target.clone(), ..server.into() };
    let config = BalancerConfig {
        health_checks: vec![check()],
        ..BalancerConfig::new("web".into(), 0, BindAddress::All, vec![named])
    };
    let rig = Rig::with(spec(vec![config.clone()]));
    assert_eq!(read_out(&mut rig.connect()).1, Err(ErrorKind::ConnectionReset), "no address yet");
    rig.ask(move |c| c.engine().on_name_resolved("app.example", Ok(vec![server.ip()])));
    let id = CheckedBackendId { target: target.clone(), ..member("web", server) };
    rig.ask(move |c| c.engine().on_health_result(&id, BackendHealth::Up));
    let mut c = rig.connect();
    echoes(&mut c);
    let members = rig.ask(|c| c.engine().backends_to_check());
    assert_eq!(members.len(), 1);
    let view = &members[0];
    assert_eq!(
        (view.balancer.as_str(), view.address, &view.target, &view.checks),
        ("web", server, &target, &vec![check()])
    );
    let other: SocketAddr = ([127, 0, 0, 99], server.port()).into();
    rig.ask(move |c| c.engine().on_name_resolved("app.example", Ok(vec![other.ip()])));
    let s = rig.counters();
    let listed: Vec<_> = s.backends.iter().map(|b| (b.address, b.host.clone(), b.open)).collect();
    let host = Some("app.example".to_string());
    assert_eq!(listed, [(Some(other), host.clone(), 0), (Some(server), host, 1)]);
    echoes(&mut c);
}

#[test]
#[needs(Processor)]
fn all_clients_are_served_and_counted_during_changes() {
    let backends = [backend(echo), backend(echo), backend(echo)];
    let capped = move |i: usize, weight| BackendConfig {
        max_connections: Some(2),
        weight,
        ..backends[i].into()
    };
    let config = move |backends| BalancerConfig {
        health_checks: vec![check()],
        ..BalancerConfig::new("b".into(), 0, BindAddress::All, backends)
    };
    let all = move || config(vec![capped(0, 1), capped(1, 3), capped(2, 1)]);
    let rig = Rig::with(spec(vec![all()]));
    let pattern = Pattern::new(3);
    let left = std::sync::atomic::AtomicUsize::new(400);
    std::thread::scope(|scope| {
        for _ in 0..16 {
            scope.spawn(|| {
                let next = || left.fetch_sub(1, std::sync::atomic::Ordering::SeqCst) as isize > 0;
                while next() {
                    check_echo(&pattern, rig.connect(), 7, 5000);
                }
            });
        }
        // Backend 1 always stays. The others are added and removed in different ways.
        let busy = || (left.load(std::sync::atomic::Ordering::SeqCst) as isize) > 0;
        for round in (0..4).cycle().take_while(|_| busy()) {
            rig.ask(move |c| match round {
                0 => c
                    .engine()
                    .on_health_result(&member("b", backends[0]), BackendHealth::Down("status 500")),
                1 => apply(c, vec![config(vec![capped(1, 2), capped(2, 1)])])
                    .expect("nothing to open"),
                2 => apply(c, vec![all()]).expect("nothing to open"),
                _ => c.engine().on_health_result(&member("b", backends[0]), BackendHealth::Up),
            });
        }
    });
    rig.until("all have ended", |s| s.open == 0);
    let s = rig.counters();
    assert_eq!((s.accepted, s.no_backend), (400, 0));
    assert!(s.backends.iter().all(|b| b.open == 0), "{s:?}");
}

#[test]
fn a_name_that_can_not_be_looked_up_is_a_backend_that_is_down() {
    let mut web = balancer(0, false, &[unused_address()]);
    web.backends[0].target = BackendTarget::Name { host: "nas.invalid".into(), port: 80 };
    let rig = Rig::with(spec(vec![web]));
    let shown = rig.counters().backends.remove(0);
    assert_eq!((&*shown.to_string(), shown.state.name()), ("nas.invalid:80", "down"));
    assert!(shown.why.is_some_and(|why| why.starts_with("name lookup failed: ")));
    rig.ask(|f| f.engine().on_name_resolved("nas.invalid", Ok(vec![VIP])));
    assert!(
        rig.counters().backends.iter().all(|backend| backend.address == Some((VIP, 80).into()))
    );
}
