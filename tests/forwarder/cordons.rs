//! Which backends a cordon takes out, and what a node says about them. `net::cordons` has the commands.
use super::rig::*;
use kube_vip_balancer::{BackendHealth, ForwarderOptions};
use kube_vip_common::backend_name::BackendName;
use kube_vip_config::values::parse_backend_name;
use kube_vip_config::{BackendConfig, BackendTarget, BalancerConfig};
use kube_vip_status::cordons::survey::BackendSurvey;
use kube_vip_sys::reactor;
use std::io::{Read, Write};
use std::net::{SocketAddr, UdpSocket};

fn name(text: impl ToString) -> BackendName {
    parse_backend_name(&text.to_string()).expect("a valid name")
}

fn survey(rig: &Rig, text: impl ToString, close: bool) -> BackendSurvey {
    reactor::block_on(rig.control.survey_backends(name(text), close)).expect("epoll works")
}

/// Returns the weights of the backends of all load balancers.
fn weights(rig: &Rig) -> Vec<u16> {
    let backends = rig.ask(counters).into_iter().flat_map(|balancer| balancer.backends);
    backends.map(|backend| backend.weight).collect()
}

fn letter_backend(letter: u8) -> SocketAddr {
    backend(move |mut stream| {
        let _ = stream.write_all(&[letter]);
        echo(stream)
    })
}

fn visit(rig: &Rig) -> u8 {
    let mut letter = [0];
    rig.connect().read_exact(&mut letter).expect("a backend answers");
    letter[0]
}

fn checked(backends: &[SocketAddr]) -> BalancerConfig {
    BalancerConfig { health_checks: vec![check()], ..balancer(0, false, backends) }
}

#[test]
#[needs(Namespaces)]
fn a_machine_is_cordoned_in_all_load_balancers_however_they_name_it() {
    lab::sh(
        "ip link set lo up; echo '127.0.1.1 self' >/run/lab/hosts; mount --bind /run/lab/hosts /etc/hosts",
    );
    let address = |text: &str| text.parse::<SocketAddr>().expect("an address");
    let target = BackendTarget::Name { host: "self".into(), port: 8080 };
    let mut by_name = balancer(80, true, &[address("192.0.2.2:8080")]);
    by_name.backends.push(BackendConfig { target, ..address("192.0.2.9:1").into() });
    let by_address = balancer(81, true, &[address("192.0.2.1:8080"), address("192.0.2.1:8081")]);

    let mut options = spec(vec![by_name, by_address]);
    options.config.node_addresses = vec![address("192.0.2.1:1").ip()];
    let rig = Rig::with(options);
    rig.until("the name is resolved", |status| status.backends[1].address.is_some());

    for (cordon, expected) in [
        ("192.0.2.1", [1, 0, 0, 0]),
        ("192.0.2.1:8080", [1, 0, 0, 1]),
        ("127.0.1.1", [1, 1, 1, 1]),
        ("SELF", [1, 0, 0, 0]),
        ("self:8081", [1, 1, 1, 0]),
        ("192.0.2.2:8081", [1, 1, 1, 1]),
    ] {
        rig.control.set_cordons(vec![name(cordon)]);
        assert_eq!(weights(&rig), expected, "{cordon}");
        assert_eq!(survey(&rig, cordon, false).balancers.is_empty(), !expected.contains(&0));
    }
}

#[test]
fn a_cordon_applies_from_the_start_and_after_a_reload() {
    let backends = [letter_backend(b'a'), letter_backend(b'b')];
    let config = balancer(0, false, &backends);
    let rig = Rig::with(ForwarderOptions {
        cordons: vec![name(backends[0])],
        ..spec(vec![config.clone()])
    });
    assert_eq!([visit(&rig), visit(&rig)], *b"bb");

    let added = BalancerConfig { name: "added".into(), udp: true, ..config.clone() };
    rig.ask(|forwarder| apply(forwarder, vec![config, added])).expect("the port is free");
    assert_eq!(weights(&rig), [0, 1, 0, 1]);
}

/// A quick restart ends before the health check has noticed it.
#[test]
fn an_uncordoned_backend_gets_no_client_before_its_next_check() {
    let backends = [letter_backend(b'a'), letter_backend(b'b')];
    let rig = Rig::with(spec(vec![checked(&backends)]));
    rig.control.set_cordons(vec![name(backends[0])]);
    rig.control.set_cordons(Vec::new());

    assert!(survey(&rig, backends[0], false).not_up_because.is_some());
    assert_eq!([visit(&rig), visit(&rig)], *b"bb");
    assert_eq!(survey(&rig, backends[1], false).dependent_balancers.len(), 1);

    rig.ask(move |forwarder| {
        forwarder.engine().on_health_result(&member("b0", backends[0]), BackendHealth::Up)
    });
    assert_eq!(survey(&rig, backends[0], false).not_up_because, None);
    assert!([visit(&rig), visit(&rig)].contains(&b'a'));
}

#[test]
fn a_node_knows_when_a_cordon_would_leave_no_backend_or_cut_connections() {
    let [primary, backup] = [unused_address(), unused_address()];
    for close_when_down in [false, true] {
        let mut config = BalancerConfig { close_when_down, ..checked(&[primary, backup]) };
        config.backends[1].backup = true;
        let rig = Rig::with(spec(vec![config]));

        let of_primary = survey(&rig, primary, false);
        assert_eq!(of_primary.switching_balancers.len(), usize::from(close_when_down));
        assert!(of_primary.dependent_balancers.is_empty());
        assert!(survey(&rig, backup, false).switching_balancers.is_empty());
        assert_eq!(survey(&rig, primary.ip(), false).dependent_balancers.len(), 1, "both ports");

        rig.ask(move |forwarder| {
            forwarder.engine().on_health_result(&member("b0", backup), health(false))
        });
        assert_eq!(survey(&rig, primary, false).dependent_balancers.len(), 1);
        assert!(survey(&rig, backup, false).dependent_balancers.is_empty());
    }
}

#[test]
fn a_udp_session_stays_with_a_cordoned_backend_until_that_is_closed() {
    let servers = [(); 2].map(|()| UdpSocket::bind("127.0.0.1:0").expect("bind"));
    let backends = servers.each_ref().map(|server| server.local_addr().expect("bound"));
    let rig = Rig::with(spec(vec![BalancerConfig { udp: true, ..balancer(0, false, &backends) }]));
    let client = UdpSocket::bind("127.0.0.1:0").expect("bind");
    let assert_reaches = |server: &UdpSocket| {
        client.send_to(b"hi", (VIP, rig.ports[0])).expect("send");
        server.set_read_timeout(Some(LONG)).expect("option");
        server.recv(&mut [0; 9]).expect("this backend gets it");
    };

    assert_reaches(&servers[0]);
    survey(&rig, backends[0], true);
    assert_eq!(survey(&rig, backends[0], false).sessions, 1, "only a cordoned backend is closed");

    rig.control.set_cordons(vec![name(backends[0])]);
    assert_eq!(weights(&rig), [0, 1]);
    assert_reaches(&servers[0]);
    assert_eq!(survey(&rig, backends[0], true).sessions, 1);
    assert_reaches(&servers[1]);
}
