//! Several addresses: each has one holder, they are spread over the nodes, and moving one doesn't
//! affect the others.

use lab::{
    ArpWatch, Cluster, CommandOutput, Host, Lab, Node, NodeConfig, Prober, secs, sh, wait_for,
    wait_until,
};
use nix::sys::signal::Signal;
use std::io::{ErrorKind, Read};
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::time::Duration;

const MOVE: Duration = secs(40);
const ALL: [Ipv4Addr; 3] =
    [Ipv4Addr::new(10, 99, 0, 101), Ipv4Addr::new(10, 99, 0, 102), Ipv4Addr::new(10, 99, 0, 103)];

fn start(lab: &Lab, prefer: bool) -> Cluster {
    Cluster::start_with(lab, 3, false, |config| {
        for (n, address) in ALL.iter().enumerate() {
            let prefer = if prefer { format!(", prefer: n{}", n + 1) } else { String::new() };
            config.vips.push(format!("{{address: {address}{prefer}}}"));
        }
    })
}

/// Waits until each address is on exactly one node, and returns the index of each node.
#[track_caller]
fn wait_holders(cluster: &Cluster) -> [usize; 3] {
    wait_for("each address is on one node", MOVE, || {
        let on = |address: &Ipv4Addr| {
            let all: Vec<usize> = (0..3).filter(|&i| cluster.nodes[i].host.has(*address)).collect();
            <[usize; 1]>::try_from(all).ok().map(|[one]| one)
        };
        Some([on(&ALL[0])?, on(&ALL[1])?, on(&ALL[2])?])
    })
}

const INSIDE: Ipv4Addr = Ipv4Addr::new(10, 99, 0, 100);
const OUTSIDE: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 100);
/// Also outside, but not in the group.
const SINGLE: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 101);

/// Three routers with an interface in a second network, and a client in both networks.
fn start_routers(lab: &Lab) -> Cluster {
    sh(
        "ip link add br1 type bridge stp_state 0 forward_delay 0 mcast_snooping 0; ip link set br1 up",
    );
    let hosts = ["n1", "n2", "n3", "client"].map(|name| {
        let host = lab.host(name);
        let number = host.ip4().octets()[3];
        sh(&format!(
            "ip link add outside{number} type veth peer name eth1 netns {name}
             ip link set outside{number} master br1 up
             ip -n {name} addr add 192.0.2.{number}/24 dev eth1; ip -n {name} link set eth1 up"
        ));
        host
    });
    let start = |host: &Host| {
        let vips = [
            format!("{{address: {INSIDE}, group: router}}"),
            format!("{{address: {OUTSIDE}, interface: eth1, group: router}}"),
            format!("{{address: {SINGLE}, interface: eth1}}"),
        ];
        let config = NodeConfig::member(host, &hosts[..3], false);
        Node::start(host, &NodeConfig { vips: vips.into(), ..config })
    };
    let nodes = hosts[..3].iter().map(start).collect();
    Cluster { nodes, client: hosts[3].clone(), vip: INSIDE.into() }
}

/// Waits until this address is on exactly one node, and returns the index of that node.
#[track_caller]
fn wait_router(cluster: &Cluster, address: Ipv4Addr) -> usize {
    wait_for(&format!("{address} is on one node"), MOVE, || {
        let has = |node: &Node| !node.host.sh(&format!("ip -o addr show to {address}")).is_empty();
        let on: Vec<usize> = (0..3).filter(|&i| has(&cluster.nodes[i])).collect();
        <[usize; 1]>::try_from(on).ok().map(|[one]| one)
    })
}

#[test]
#[needs(Namespaces)]
fn the_addresses_of_a_router_move_together() {
    let cluster = start_routers(&Lab::new());
    let is_known = |node: &Node| {
        let status = node.wait_status();
        status.vips.iter().all(|vip| status.last_move(vip.address).is_some())
    };
    wait_until("every node knows the first places", MOVE, || cluster.nodes.iter().all(is_known));
    let first = wait_router(&cluster, INSIDE);
    assert_eq!(wait_router(&cluster, OUTSIDE), first);

    let next = (first + 1) % 3;
    let id = cluster.nodes[next].id();
    // At first, the nodes don't know yet if they hear each other in both networks.
    let hand_over = |address: &str| {
        wait_until("it moves", MOVE, || {
            cluster.nodes[0].run_command(&["handover", address, "--to", id]).success
        });
    };
    hand_over("10.99.0.100");
    assert_eq!([INSIDE, OUTSIDE].map(|address| wait_router(&cluster, address)), [next; 2]);
    if wait_router(&cluster, SINGLE) != next {
        hand_over("192.0.2.101");
    }
    let text = run_ok(&cluster.nodes[0], &["status"]);
    assert!(text.contains(" moves together with 10.99.0.100.\n"), "{text}");

    // The outside cable of the holder is cut.
    let probers = [INSIDE, OUTSIDE, SINGLE].map(|to| Prober::start(&cluster.client, to));
    for prober in probers.iter() {
        prober.wait_answer(MOVE);
    }
    sh(&format!("ip link set outside{} down", next + 1));
    wait_until("both are on another node", MOVE, || {
        let now = [INSIDE, OUTSIDE].map(|address| wait_router(&cluster, address));
        now[0] != next && now[0] == now[1]
    });
    for prober in probers.iter() {
        prober.wait_answer(MOVE);
    }
    let outages = probers.each_ref().map(Prober::longest_outage);
    println!("nobody answered for {outages:?}: inside, outside, an address without a group");

    let lost = &cluster.nodes[next];
    let left = &cluster.nodes[wait_router(&cluster, INSIDE)];
    lost.wait_for_log("of the group: for 192.0.2.100, eth1 has no link", MOVE);
    let why = &format!("eth1 has no link on {}", lost.id());
    let flat = |text: String| text.split_whitespace().collect::<Vec<_>>().join(" ");
    wait_until("the others know why, and where the VIPs are", MOVE, || {
        let CommandOutput { success: is_ok, stdout: text, .. } = left.run_command(&["status"]);
        is_ok && flat(text).contains(why)
    });
    wait_until("the history has the reason of both", MOVE, || {
        let status = left.wait_status();
        let mut moves = status.vips[..2].iter().map(|vip| status.last_move(vip.address));
        moves.all(|last| {
            last.is_some_and(|last| matches!(last.code.as_deref(), Some("unable" | "unhealthy")))
        })
    });
}

fn run_ok(node: &Node, words: &[&str]) -> String {
    let CommandOutput { success: ok, stdout: out, stderr: error, .. } = node.run_command(words);
    assert!(ok, "{words:?} to {}: {out}{error}\n{}", node.id(), node.log());
    out
}

#[test]
#[needs(Namespaces)]
fn each_node_has_the_address_that_prefers_it_and_gets_it_back() {
    let cluster = start(&Lab::new(), true);
    let watches = ALL.map(|address| ArpWatch::start(&cluster.client, address));
    wait_until("each is where it is preferred", MOVE, || wait_holders(&cluster) == [0, 1, 2]);
    // One node dies: the others keep their addresses, and one of them takes over the dead
    // node's.
    cluster.nodes[1].kill_both();
    let moved = wait_for("the dead node's address is taken over", MOVE, || {
        (0..3).find(|&i| i != 1 && cluster.nodes[i].host.has(ALL[1]))
    });
    assert!(cluster.nodes[0].host.has(ALL[0]) && cluster.nodes[2].host.has(ALL[2]));
    watches[1].wait_answer_by(&cluster.nodes[moved].host, MOVE);
    cluster.nodes[1].restart();
    wait_until("it has its VIP again", MOVE, || wait_holders(&cluster) == [0, 1, 2]);
    assert_eq!(
        cluster.nodes[0].wait_status().vips[0].gains,
        1,
        "an address that had nothing to do with it moved"
    );
    watches.iter().for_each(ArpWatch::assert_one_holder);
}

#[test]
#[needs(Namespaces)]
fn addresses_come_and_go_with_a_reload() {
    let cluster = start(&Lab::new(), true);
    wait_until("each is where it is preferred", MOVE, || wait_holders(&cluster) == [0, 1, 2]);
    // Remove n2's address and add one that prefers n1.
    for node in &cluster.nodes {
        let mut config = node.config.clone();
        config.vips[1] = "{address: 10.99.0.104, prefer: n1}".into();
        let said = node.reload_with(|_| config.yaml()).expect("applied");
        assert!(said.contains("was applied: prefer, vip"), "{said}");
    }
    let new = Ipv4Addr::new(10, 99, 0, 104);
    wait_until("the new one is on n1 alone", MOVE, || {
        let on: Vec<bool> = cluster.nodes.iter().map(|node| node.host.has(new)).collect();
        on == [true, false, false]
    });
    wait_until("the old one is nowhere", MOVE, || {
        cluster.nodes.iter().all(|node| !node.host.has(ALL[1]))
    });
    let status = cluster.nodes[0].wait_status();
    assert!(status.vips[0].gains == 1 && cluster.nodes[2].host.has(ALL[2]), "the others noticed");
}

#[test]
#[needs(Namespaces)]
fn one_address_can_be_moved_and_any_node_knows_all_holders() {
    let cluster = start(&Lab::new(), false);
    let watches = ALL.map(|address| ArpWatch::start(&cluster.client, address));
    // Until then, a node may take the first holder for a foreign machine.
    let knows_moves = |node: &Node| {
        let status = node.wait_status();
        status.vips.iter().all(|vip| status.last_move(vip.address).is_some())
    };
    wait_until("every node knows the first places", MOVE, || cluster.nodes.iter().all(knows_moves));
    let before = wait_holders(&cluster);
    let CommandOutput { success: ok, stderr: error, .. } =
        cluster.nodes[0].run_command(&["handover"]);
    assert!(!ok && error.contains("which address?"), "{error}");
    let to = (before[1] + 1) % 3;
    let successor = cluster.nodes[to].id();
    let output = cluster.nodes[0].hand_over(&["10.99.0.102", "--to", successor]);
    assert!(output.success, "{}", output.stderr);
    let confirmation = format!("{successor} now holds 10.99.0.102");
    assert!(output.stdout.contains(&confirmation), "{}", output.stdout);
    let after = wait_holders(&cluster);
    assert_eq!(after, [before[0], to, before[2]]);
    for node in &cluster.nodes {
        wait_until("it knows where all are", MOVE, || {
            let status = node.wait_status();
            let on =
                |i: usize| status.vips[i].holder.as_deref() == Some(cluster.nodes[after[i]].id());
            (0..3).all(on)
        });
        let text = run_ok(node, &["status"]);
        assert!(
            text.lines()
                .nth(2)
                .is_some_and(|line| line
                    .starts_with(&format!("10.99.0.102  {}", cluster.nodes[after[1]].id()))),
            "{text}"
        );
    }
    // A node that stops hands over all its addresses.
    assert!(cluster.nodes[to].stop(Signal::SIGTERM).success());
    assert!(!wait_holders(&cluster).contains(&to));
    watches.iter().for_each(ArpWatch::assert_one_holder);
}

/// The keeper searches the connections of many addresses together, and removes them in several turns.
#[test]
#[needs(Namespaces, NfTables)]
fn timed_a_node_with_many_addresses_stops_and_ends_their_connections() {
    let addresses: Vec<Ipv4Addr> = (100..250).map(|n| Ipv4Addr::new(10, 99, 0, n)).collect();
    let cluster = Cluster::start_with(&Lab::new(), 3, false, |config| {
        config.vips = addresses.iter().map(|ip| format!("{{address: {ip}, prefer: n1}}")).collect();
    });
    let held = |node: &Node| node.host.sh("ip -o -4 addr | grep /32 || true").lines().count();
    let (first, others) = cluster.nodes.split_first().expect("three nodes");
    wait_until("n1 has all", secs(60), || held(first) == addresses.len());
    let listener = first.host.enter(|| TcpListener::bind("0.0.0.0:80").expect("a free port"));
    let connect = |address: &Ipv4Addr| {
        let client =
            cluster.client.enter(|| TcpStream::connect((*address, 80)).expect("it answers"));
        client.set_read_timeout(Some(secs(20))).expect("a socket");
        (client, listener.accept().expect("a client"))
    };
    let connections: Vec<_> = addresses.iter().step_by(37).map(connect).collect();
    assert!(first.stop(Signal::SIGTERM).success());
    for (mut client, _server) in connections {
        assert_eq!(client.read(&mut [0]).map_err(|e| e.kind()), Err(ErrorKind::ConnectionReset));
    }
    wait_until("others have all", MOVE, || {
        others.iter().map(held).sum::<usize>() == addresses.len()
    });
    assert!(!first.log().contains("the keeper process doesn't respond"), "{}", first.log());
}
