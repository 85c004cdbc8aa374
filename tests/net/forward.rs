//! TCP through the VIP of real nodes. The load balancer's own tests cover half-closes, resets and large
//! transfers.

use lab::net::VIP4;
use lab::{Backend, Cluster, CommandOutput, Host, Kind, Lab, Node, NodeConfig, secs, wait_until};
use nix::sys::signal::Signal;
use std::collections::BTreeMap;
use std::io::{ErrorKind, Read, Write};
use std::net::{IpAddr, SocketAddr, TcpStream};

/// A single node that holds the VIP, with one balancer on VIP:80.
struct Single {
    node: Node,
    client: Host,
}

impl Single {
    fn start(lab: &Lab, backends: &[&Backend]) -> Single {
        Self::start_with(lab, |c| {
            c.balancer("web", 80, true, &backends.iter().map(|b| b.yaml()).collect::<Vec<_>>())
        })
    }

    fn start_with(lab: &Lab, edit: impl Fn(&mut NodeConfig)) -> Single {
        let (host, client) = (lab.host("n1"), lab.host("client"));
        let mut config = NodeConfig::single(&host);
        edit(&mut config);
        let single = Single { node: Node::start(&host, &config), client };
        wait_until("the VIP is held", secs(20), || {
            single.node.has_vip() && single.node.status().is_some_and(|s| s.vips[0].held)
        });
        wait_until("VIP:80 accepts", secs(10), || connect(&single.client, VIP4, 80).is_ok());
        single
    }
}

pub fn connect(from: &Host, to: impl Into<IpAddr>, port: u16) -> std::io::Result<TcpStream> {
    let to = SocketAddr::new(to.into(), port);
    let stream = from.enter(|| TcpStream::connect_timeout(&to, secs(5)))?;
    stream.set_read_timeout(Some(secs(60)))?;
    stream.set_write_timeout(Some(secs(60)))?;
    Ok(stream)
}

pub fn read_text(mut stream: impl Read) -> std::io::Result<String> {
    let mut text = String::new();
    stream.read_to_string(&mut text).map(|_| text)
}

/// Returns how often each backend answered in `n` connections.
fn names(n: usize, connect: impl Fn() -> std::io::Result<TcpStream>) -> BTreeMap<String, usize> {
    let mut seen = BTreeMap::new();
    for _ in 0..n {
        let name = connect().and_then(read_text).unwrap_or_else(|e| format!("({})", e.kind()));
        *seen.entry(name.trim().to_owned()).or_default() += 1;
    }
    seen
}

fn hosts_with(lab: &Lab, kind: Kind, names: &[&str]) -> Vec<(Host, Backend)> {
    let start = |name: &&str| {
        let host = lab.host(name);
        let backend = Backend::start(&host, 8080, kind);
        (host, backend)
    };
    names.iter().map(start).collect()
}

#[test]
#[needs(Namespaces)]
fn connections_are_spread_evenly_and_around_a_dead_backend() {
    let lab = Lab::new();
    let mut backends = hosts_with(&lab, Kind::Name, &["b1", "b2", "b3"]);
    let single = Single::start(&lab, &backends.iter().map(|b| &b.1).collect::<Vec<_>>());
    let seen = names(30, || connect(&single.client, VIP4, 80));
    assert_eq!(seen.values().copied().collect::<Vec<_>>(), [10, 10, 10], "{seen:?}");
    let (host, dead) = backends.remove(0);
    dead.kill(&host);
    let seen = names(30, || connect(&single.client, VIP4, 80));
    assert_eq!(
        seen.len(),
        2,
        "the dead backend's turns go to the living ones, no client notices: {seen:?}"
    );
    let (host, dead) = backends.remove(0);
    dead.kill(&host);
    assert_eq!(
        names(10, || connect(&single.client, VIP4, 80)),
        BTreeMap::from([("b3".to_owned(), 10)])
    );
    let (host, dead) = backends.remove(0);
    dead.kill(&host);
    // The reset may arrive before connect returns.
    let reset = connect(&single.client, VIP4, 80).and_then(read_text);
    assert_eq!(reset.expect_err("no backend is left").kind(), ErrorKind::ConnectionReset);
    let balancer = single.node.wait_balancer();
    assert!(balancer.no_backend >= 1, "{balancer:?}");
    // A backend that comes back is used again.
    let _back = Backend::start(&host, 8080, Kind::Name);
    wait_until("the returned backend answers", secs(30), || {
        connect(&single.client, VIP4, 80).and_then(read_text).is_ok_and(|t| t == "b3\n")
    });
}

/// Each balancer has its own position in its list of backends. (The program of 2020 shared one.)
#[test]
#[needs(Namespaces)]
fn each_balancer_has_its_own_round_robin() {
    let lab = Lab::new();
    let backends = hosts_with(&lab, Kind::Name, &["b1", "b2"]);
    let yaml: Vec<String> = backends.iter().map(|b| b.1.yaml()).collect();
    let single = Single::start_with(&lab, |c| {
        c.balancer("one", 80, true, &yaml);
        c.balancer("two", 81, true, &yaml);
    });
    let mut seen = [BTreeMap::new(), BTreeMap::new()];
    for turn in 0..20 {
        let name = names(1, || connect(&single.client, VIP4, 80 + turn % 2)).into_keys().next();
        *seen[usize::from(turn % 2)].entry(name).or_insert(0) += 1;
    }
    for seen in seen {
        assert_eq!(seen.values().copied().collect::<Vec<_>>(), [5, 5], "{seen:?}");
    }
}

#[test]
#[needs(Namespaces)]
fn peers_can_be_backends_and_ports_have_a_default() {
    let lab = Lab::new();
    let cluster = Cluster::start_with(&lab, 3, false, |c| {
        c.extra.push("addPeersAsBackends: true".into());
        c.balancers
            .push("{name: api, type: TCP, port: 80, bindToVip: true, backendPort: 6443}".into());
    });
    let _servers: Vec<Backend> =
        cluster.nodes.iter().map(|n| Backend::start(&n.host, 6443, Kind::Name)).collect();
    cluster.wait_settled();
    wait_until("VIP:80 answers", secs(20), || {
        connect(&cluster.client, VIP4, 80).and_then(read_text).is_ok()
    });
    // This checks which nodes serve, not how evenly: the node itself may or may not be among
    // the peers.
    let seen = names(30, || connect(&cluster.client, VIP4, 80));
    assert!(
        seen.keys().all(|k| ["n1", "n2", "n3"].contains(&k.as_str())) && seen.len() >= 2,
        "{seen:?}"
    );
}

#[test]
#[needs(Namespaces)]
fn without_bind_to_vip_every_node_balances_always() {
    let lab = Lab::new();
    let web = lab.host("web");
    let backend = Backend::start(&web, 8080, Kind::Name);
    let cluster =
        Cluster::start_with(&lab, 3, false, |c| c.balancer("web", 80, false, &[backend.yaml()]));
    let ask = |ip: IpAddr| {
        connect(&cluster.client, ip, 80).and_then(read_text).is_ok_and(|t| t == "web\n")
    };
    // Even before the first election: the quiet start alone takes longer than this test needs.
    for node in &cluster.nodes {
        wait_until(&format!("{} balances", node.id()), secs(20), || ask(node.host.ip4().into()));
    }
    cluster.wait_settled();
    wait_until("the VIP balances", secs(10), || ask(VIP4.into()));
    cluster.nodes.iter().for_each(|n| assert!(ask(n.host.ip4().into()), "{}", n.id()));
}

/// Connections to the VIP are closed when the hold ends, so that clients reconnect to the next
/// holder instead of waiting for a silent one.
#[test]
#[needs(Namespaces)]
fn losing_the_vip_closes_its_connections() {
    let lab = Lab::new();
    let web = lab.host("web");
    let backend = Backend::start(&web, 8080, Kind::Echo);
    let cluster =
        Cluster::start_with(&lab, 3, false, |c| c.balancer("web", 80, true, &[backend.yaml()]));
    let old = cluster.wait_settled();
    wait_until("VIP:80 accepts", secs(10), || connect(&cluster.client, VIP4, 80).is_ok());
    let mut stream = connect(&cluster.client, VIP4, 80).expect("VIP:80 accepts");
    stream.write_all(b"x").expect("goes out");
    stream.read_exact(&mut [0]).expect("comes back");
    wait_until("status counts it", secs(10), || cluster.nodes[old].wait_balancer().open >= 1);
    cluster.nodes[old].signal(Signal::SIGTERM);
    cluster.wait_holder_other_than(old);
    // Closed by the old holder while it could still send, or reset by the new one, which
    // doesn't know the connection.
    let ended =
        |stream: &mut TcpStream| match stream.write(b"y").and_then(|_| stream.read(&mut [0])) {
            Ok(n) => n == 0,
            Err(e) => !matches!(e.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut),
        };
    stream.set_read_timeout(Some(secs(20))).expect("an option");
    assert!(ended(&mut stream), "a connection outlived its VIP");
    wait_until("a new connection works", secs(10), || {
        let mut back = [0];
        connect(&cluster.client, VIP4, 80)
            .is_ok_and(|mut s| s.write_all(b"z").and_then(|()| s.read_exact(&mut back)).is_ok())
    });
}

/// Opens a connection to an echo server and sends one byte both ways.
fn echoing(from: &Host, to: impl Into<IpAddr>, port: u16) -> TcpStream {
    let mut stream = connect(from, to, port).expect("it accepts");
    echo(&mut stream).expect("a byte comes back");
    stream
}

fn echo(stream: &mut TcpStream) -> std::io::Result<()> {
    stream.write_all(b"x")?;
    stream.read_exact(&mut [0])
}

#[track_caller]
fn is_reset(mut stream: TcpStream, what: &str) {
    let error = stream
        .read(&mut [0])
        .and_then(|n| if n == 0 { Err(ErrorKind::UnexpectedEof.into()) } else { Ok(()) });
    assert_eq!(error.map_err(|e| e.kind()), Err(ErrorKind::ConnectionReset), "{what}");
}

/// Starts three nodes with port 80 on all their addresses and port 81 only on the VIP.
fn on_both(lab: &Lab, backend: &Backend) -> Cluster {
    let cluster = Cluster::start_with(lab, 3, false, |c| {
        c.balancer("own", 80, false, &[backend.yaml()]);
        c.balancer("vip", 81, true, &[backend.yaml()]);
    });
    cluster.wait_settled();
    wait_until("VIP:81 accepts", secs(10), || connect(&cluster.client, VIP4, 81).is_ok());
    cluster
}

#[test]
#[needs(Namespaces)]
fn timed_a_cordon_resets_only_connections_that_need_the_vip() {
    let lab = Lab::new();
    let backend = Backend::start(&lab.host("web"), 8080, Kind::Echo);
    let cluster = on_both(&lab, &backend);
    let old = cluster.wait_settled();
    let mut own = echoing(&cluster.client, cluster.nodes[old].host.ip4(), 80);
    let (on_vip, through_vip) =
        (echoing(&cluster.client, VIP4, 81), echoing(&cluster.client, VIP4, 80));
    let CommandOutput { success: ok, stdout: out, stderr: error, .. } =
        cluster.nodes[old].run_command(&["cordon"]);
    assert!(ok, "{out}{error}");
    is_reset(on_vip, "a connection to the VIP's own listener");
    is_reset(through_vip, "a connection to the VIP through a listener on all addresses");
    cluster.wait_holder_other_than(old);
    echo(&mut own).expect("the node itself goes on");
    echo(&mut echoing(&cluster.client, cluster.nodes[old].host.ip4(), 80)).expect("and accepts");
}

/// `ss -K` closes the listening sockets too, and accept(2) then fails for good.
#[test]
#[needs(Namespaces, Root, NoEmulator)]
fn ports_that_another_program_has_closed_listen_again() {
    let lab = Lab::new();
    let backend = Backend::start(&lab.host("web"), 8080, Kind::Name);
    let cluster = Cluster::start_with(&lab, 3, false, |config| {
        config.balancer("web", 80, true, &[backend.yaml()]);
    });
    let holder = &cluster.nodes[cluster.wait_settled()];
    let count_listeners = || holder.host.sh("ss --listening --tcp --no-header").lines().count();
    assert_eq!(count_listeners(), 2, "the load balancer, and the port for other nodes");

    let closed = holder.host.sh("ss --kill --listening --tcp --no-header");
    assert!(closed.contains("LISTEN"), "the kernel can close sockets");
    wait_until("both listen again", secs(20), || count_listeners() == 2);

    // Each needs a new connection that works in both directions.
    let standby = cluster.nodes.iter().find(|node| node.id() != holder.id()).expect("a standby");
    standby.stop(Signal::SIGTERM);
    standby.restart();
    standby.wait_healthy();
    let mut stream = cluster.client.enter(|| TcpStream::connect((VIP4, 80))).expect("an answer");
    let mut answer = String::new();
    stream.read_to_string(&mut answer).expect("the backend's name");
    assert!(answer.contains("web"), "{answer}");
}
