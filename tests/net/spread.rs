//! Addresses that all nodes serve at the same time.

use crate::forwarder::rig::{read_out, set_outage, with_timeouts};
use crate::net::redirect::{ask, echo};
use kube_vip_keeper::frames::{build_packet, build_ping};
use kube_vip_status::ServerStatus;
use kube_vip_status::metrics::render_metrics;
use lab::net::{VIP4, VIP6};
use lab::packet::PacketSocket;
use lab::sessions::{
    NameService, Session, SessionLoad, add_crowd, crowd_address, crowd_socket, forget_connections,
    letter, route_to_crowd,
};
use lab::{
    Backend, Cluster, CommandOutput, Host, Kind, LAB_DIR, Lab, Node, NodeConfig, ms, secs, sh,
    wait_for, wait_until,
};
use nix::sys::signal::Signal;
use socket2::Type;
use std::collections::BTreeSet;
use std::io::{ErrorKind, Write};
use std::net::{
    IpAddr, Ipv4Addr, Ipv6Addr, Shutdown, SocketAddr, TcpListener, TcpStream, UdpSocket,
};
use std::time::Duration;

const PORT: u16 = 80;
const OTHER_PORT: u16 = 81;
const UDP_PORT: u16 = 53;
const VIPS: [IpAddr; 2] = [IpAddr::V4(VIP4), IpAddr::V6(VIP6)];
/// Length of a download.
const LENGTH: u64 = 300_000;
const FAR4: Ipv4Addr = Ipv4Addr::new(10, 98, 0, 1);

fn configure(config: &mut NodeConfig) {
    config.vips = VIPS.map(|vip| format!("{{address: \"{vip}\", group: both}}")).into();
    let spread = format!("spread: [{PORT}, {OTHER_PORT}, {UDP_PORT}/udp]");
    config.extra = vec![spread, format!("healthCheck: {{tcp: {PORT}}}"), "drainTimeout: 3s".into()];
}

/// Starts three nodes. Their client has many addresses.
fn start_cluster(lab: &Lab, configure: impl Fn(&mut NodeConfig)) -> Cluster {
    let cluster = Cluster::start_with(lab, 3, false, configure);
    add_crowd(&cluster.client, cluster.nodes.iter().map(|node| &node.host));
    cluster
}

/// Opens a UDP socket with the next address of the client.
fn client_socket(client: &Host, to: SocketAddr) -> UdpSocket {
    let socket = UdpSocket::from(client.enter(|| crowd_socket(to, Type::DGRAM)).expect("a socket"));
    socket.set_read_timeout(Some(secs(5))).and_then(|()| socket.connect(to)).expect("a socket");
    socket
}

/// Starts three nodes, and waits until all of them serve both addresses.
fn start_servers(lab: &Lab) -> (Cluster, Vec<NameService>) {
    start_services(start_cluster(lab, configure))
}

fn start_services(cluster: Cluster) -> (Cluster, Vec<NameService>) {
    let start = |node: &Node| {
        echo(&node.host, (Ipv6Addr::UNSPECIFIED, UDP_PORT).into());
        // Like a host with containers.
        node.host.sh("cd /proc/sys/net; echo 1 | tee ipv4/ip_forward ipv4/conf/all/rp_filter ipv6/conf/all/forwarding");
        NameService::start(&node.host, PORT)
    };
    let services = cluster.nodes.iter().map(start).collect();
    wait_shares(&cluster, &[33, 33, 33]);
    (cluster, services)
}

/// Waits until all running nodes report these shares for both addresses, in percent.
fn wait_shares(cluster: &Cluster, shares: &[u32]) {
    let share = |servers: &[ServerStatus], node: &Node| {
        servers.iter().find(|server| server.node == node.id()).map_or(0, |server| server.percent)
    };
    let reports = |node: &Node| {
        let is_right = |servers: &[ServerStatus]| {
            cluster.nodes.iter().map(|n| share(servers, n)).eq(shares.to_vec())
        };
        node.status().is_some_and(|s| s.vips.iter().all(|a| is_right(&a.servers)))
    };
    let running = || cluster.nodes.iter().filter(|node| !node.ended());
    wait_until(&format!("the shares are {shares:?}"), secs(40), || running().all(reports));
}

/// Opens connections to both addresses until each node of `count` has served one of each.
fn open_sessions(client: &Host, count: usize) -> Vec<Session> {
    let mut sessions = Vec::new();
    for vip in VIPS {
        let mut nodes = BTreeSet::new();
        while nodes.len() < count || sessions.len() % 8 != 0 {
            let session = Session::open(client, (vip, PORT)).expect("a new connection");
            nodes.insert(session.node);
            sessions.push(session);
            assert!(sessions.len() < 200, "only {nodes:?} serve {vip}");
        }
    }
    sessions
}

#[track_caller]
fn assert_alive(sessions: &mut [Session], when: &str) {
    for session in sessions {
        assert_eq!(session.ask().map_err(|e| e.kind()), Ok(session.node), "{when}: {session:?}");
    }
}

#[track_caller]
fn run(node: &Node, words: &[&str]) -> String {
    let CommandOutput { success: has_worked, stdout: output, stderr: error, .. } =
        node.run_command(words);
    assert!(has_worked, "{words:?}: {error}");
    output
}

fn hand_over(cluster: &Cluster, to: usize) {
    let vip = cluster.nodes[to].config.vip.to_string();
    let words = ["handover", &vip, "--to", cluster.nodes[to].id()];
    let has_moved = || cluster.nodes[to].has_vip() || cluster.nodes[0].run_command(&words).success;
    wait_until("the VIP moves", secs(20), has_moved);
}

/// A program that keeps logins in its memory needs that.
#[test]
#[needs(Namespaces, Root, NfTables, Processor)]
fn all_connections_of_a_client_reach_one_node() {
    let lab = Lab::new();
    let (_servers, browser) = (start_servers(&lab), lab.host("browser"));
    for vip in VIPS {
        let open = |_| Session::open(&browser, (vip, PORT)).expect("a new connection").node;
        assert_eq!((0..20).map(open).collect::<BTreeSet<_>>().len(), 1, "{vip}");
    }
}

/// Connections stay with their node while the addresses move, while nodes are cordoned, and while
/// kube-vip is restarted or killed there.
#[test]
#[needs(Namespaces, Root, NfTables, Processor)]
fn no_move_and_no_restart_breaks_a_connection() {
    let (cluster, _services) = start_servers(&Lab::new());
    let (nodes, client) = (&cluster.nodes, &cluster.client);
    let mut load = SessionLoad::default();
    for vip in VIPS {
        for node in nodes.iter() {
            load.add(&node.host, (vip, PORT), 1, Duration::MAX);
        }
        load.add(client, (vip, PORT), 2, ms(50));
    }
    let (mut sessions, mut holder) = (open_sessions(client, 3), cluster.wait_settled());
    for _ in 0..3 {
        holder = (holder + 1) % 3;
        hand_over(&cluster, holder);
        assert_alive(&mut sessions, "after a move");
        for vip in VIPS {
            // The longer question has three fragments.
            let answer = |n: usize| {
                ask(&client_socket(client, (vip, UDP_PORT).into()), &vec![0; n % 2 * 4000])
            };
            let names: BTreeSet<_> = (0..40).map(|n| answer(n).expect("an answer")).collect();
            assert_eq!(names.len(), 3, "{vip}");
        }
    }
    let mut without_holder = [50; 3];
    without_holder[holder] = 0;
    let node = &nodes[holder];
    assert!(run(node, &["cordon"]).contains("still has connections"));
    wait_shares(&cluster, &without_holder);
    assert!(run(node, &["status"]).contains(&format!("{} (0 %, draining)", node.id())));
    sessions.extend(open_sessions(client, 2));
    run(node, &["uncordon"]);
    wait_shares(&cluster, &[33; 3]);
    assert_alive(&mut sessions, "after a cordon");

    for signal in [Signal::SIGTERM, Signal::SIGKILL] {
        hand_over(&cluster, holder);
        match signal {
            Signal::SIGKILL => node.kill_both(),
            _ => assert!(node.stop(signal).success()),
        }
        wait_shares(&cluster, &without_holder);
        assert_alive(&mut sessions, "while others have its slots");
        let new = open_sessions(client, 2);
        assert!(new.iter().all(|session| session.node != letter(&node.host)));
        sessions.extend(new);
        node.restart();
        wait_shares(&cluster, &[33; 3]);
        assert_alive(&mut sessions, "after its return");
    }
    let counts = load.finish();
    assert!(counts.broken.is_empty() && counts.refused.is_empty(), "{counts:?}");
}

#[test]
#[needs(Namespaces, Root, NfTables, Processor)]
fn a_reboot_waits_for_clients_and_a_power_loss_only_breaks_its_own() {
    // This drain ends with the last client, however long that takes on a busy machine.
    let (cluster, mut services) = start_services(start_cluster(&Lab::new(), |config| {
        configure(config);
        config.extra.retain(|line| !line.starts_with("drainTimeout"));
    }));
    let (nodes, client) = (&cluster.nodes, &cluster.client);
    let mut load = SessionLoad::default();
    for vip in VIPS {
        load.add(client, (vip, PORT), 8, ms(700));
    }
    let rebooted = cluster.wait_settled();
    let node = &nodes[rebooted];
    assert!(run(node, &["node", "drain"]).contains("has no clients any more"));
    services[rebooted].stop();
    assert!(node.stop(Signal::SIGTERM).success());
    forget_connections(&node.host);
    // These are in the slots that it gets back.
    let mut sessions = open_sessions(client, 2);
    services[rebooted] = NameService::start(&node.host, PORT);
    node.restart();
    wait_shares(&cluster, &[33; 3]);
    let counts = load.finish();
    assert!(counts.broken.is_empty() && counts.refused.is_empty(), "{counts:?}");

    sessions.extend((0..4).flat_map(|_| open_sessions(client, 3)));
    hand_over(&cluster, (rebooted + 1) % 3);
    node.host.detach();
    node.kill_both();
    let (mut lost, mut others): (Vec<_>, Vec<_>) =
        sessions.into_iter().partition(|session| session.node == letter(&node.host));
    let mut shares = [50; 3];
    shares[rebooted] = 0;
    wait_shares(&cluster, &shares);
    others.extend(open_sessions(client, 2));
    std::thread::scope(|scope| {
        // Also in slots that other nodes still share.
        for session in &mut lost {
            let reset = Err(ErrorKind::ConnectionReset);
            scope.spawn(move || assert_eq!(session.ask().map_err(|e| e.kind()), reset));
        }
    });
    assert_alive(&mut others, "after another node was lost");
}

/// The kernel only asks again after a second, and the first packets for that server wait meanwhile.
#[test]
#[needs(Namespaces, Root, NfTables, Processor)]
fn a_lost_neighbour_solicitation_after_a_handover_resets_no_connection() {
    // The nodes know each other by IPv4, so nothing else resolves their IPv6 addresses.
    let (cluster, _services) = start_services(start_cluster(&Lab::new(), |config| {
        config.vip = VIP6.into();
        config.extra = vec![format!("spread: [{PORT}]")];
    }));
    let holder = cluster.wait_settled();
    let next = (holder + 1) % 3;
    let next_holder = &cluster.nodes[next].host;
    let server = &cluster.nodes[(holder + 2) % 3].host;
    next_holder.sh(&format!("ip neighbour flush to {} dev eth0", server.ip6()));
    drop_first_solicitation(next_holder, server);

    let mut load = SessionLoad::default();
    load.add(&cluster.client, (VIP6, PORT), 24, ms(100));
    wait_until("the clients are busy", secs(10), || load.counts().opened > 50);
    hand_over(&cluster, next);
    wait_until("the holder has asked again", secs(10), || {
        !next_holder.neighbour(server.ip6()).is_empty()
    });
    let opened = load.counts().opened;
    wait_until("the clients have gone on", secs(10), || load.counts().opened > opened + 100);

    let counts = load.finish();
    assert!(sh("nft list table bridge loss").contains("packets 1 "), "none was dropped");
    assert!(counts.broken.is_empty() && counts.refused.is_empty(), "{counts:?}");

    let open = |_| Session::open(&cluster.client, (VIP6, PORT)).expect("a new connection").node;
    let servers: BTreeSet<u8> = (0..64).map(open).collect();
    assert!(servers.contains(&letter(server)), "the server has lost its share");
}

/// Makes the switch drop the next neighbour solicitation of a host for `target`.
fn drop_first_solicitation(from: &Host, target: &Host) {
    let port = from.port();
    let group = format!("ff02::1:ff00:{:x}", target.ip6().segments()[7]);
    sh(&format!(
        "nft -f - <<E
table bridge loss {{ chain ports {{ type filter hook prerouting priority 0
  iif {port} ip6 daddr {group} numgen inc mod 1000 == 0 counter drop; }}; }}
E"
    ));
}

/// Builds a frame with a packet that no connection expects. `kind` chooses protocol, port, flags, hop
/// limit and IP version.
fn stray_frame(from: &Host, to: &Host, number: u32, kind: u32) -> Vec<u8> {
    let vip = VIPS[kind as usize % 2];
    let source = crowd_address(vip, (number / 7) as u8);
    let hop_limit = [64, 255, 171, 170, 1][(kind / 2 % 5) as usize];
    let build = |protocol, body| build_packet([source, vip], hop_limit, protocol, body);
    let ports = |port: u16| [(number as u16 | 1024).to_be_bytes(), port.to_be_bytes()].concat();
    let tcp = |port, flags| {
        let rest = [0, 0, 0, 1, 0x50, flags, 0x10, 0, 0, 0, 0, 0];
        build(6, [&ports(port)[..], &number.to_be_bytes(), &rest].concat())
    };
    let packet = match kind / 10 % 10 {
        flags @ 0..6 => tcp(PORT, [0x10, 0x18, 0x11, 0x04, 0x12, 0][flags as usize]),
        6 => tcp(OTHER_PORT, 0x02), // nothing listens there
        7 => build(17, [&ports(UDP_PORT)[..], &[0, 8, 0, 0]].concat()),
        8 => {
            let inner =
                build_packet([vip, source], 64, 6, [&PORT.to_be_bytes()[..], &[0; 18]].concat());
            let (protocol, start) = if vip.is_ipv4() { (1, [3, 4]) } else { (58, [2, 0]) };
            build(protocol, [&start[..], &[0, 0, 0, 0, 5, 0], &inner].concat())
        }
        _ => build_ping(vip, source, hop_limit, b"kvip"), // like a probe
    };
    let ethertype = if vip.is_ipv4() { [8, 0] } else { [0x86, 0xdd] };
    [&to.mac()[..], &from.mac(), &ethertype, &packet].concat()
}

/// A prototype once made 3 million packets out of 60. Here the nodes disagree about the slots, and
/// each would pass everything on to another one. `$STRAY_PACKETS` says how many to send.
#[test]
#[needs(Namespaces, Root, NfTables, Processor)]
fn stray_packets_take_at_most_one_step_between_nodes() {
    let (cluster, _services) = start_servers(&Lab::new());
    let (nodes, client) = (&cluster.nodes, &cluster.client);
    let _sessions: Vec<_> = (0..4).map(|_| open_sessions(client, 3)).collect();
    // The rules of n1 stay as they are while it drains, and then those of n2 while it does.
    for (n, node) in nodes[..2].iter().enumerate() {
        assert!(node.run_command(&["node", "drain"]).stderr.contains("still has connections"));
        node.signal_daemon(Signal::SIGSTOP);
        if n == 0 {
            node.host.sh(&format!("nft list ruleset > {LAB_DIR}/rules"));
            node.signal_daemon(Signal::SIGCONT);
            run(node, &["uncordon"]);
        }
    }
    nodes.iter().for_each(Node::kill_both);
    nodes[0].host.sh(&format!("nft flush ruleset; nft -f {LAB_DIR}/rules"));
    for node in nodes {
        // Counts what other nodes pass on, and what this one passes on or returns of that.
        let rules = |family: &str, vip, limit: &str| {
            format!(
                "add rule inet count in ether saddr != {mac} {family} daddr {vip} counter name passed meta mark set 7
                 add rule inet count in ether saddr != {mac} {family} daddr {vip} {limit} != 170-171 counter name again
                 add rule inet count out {family} daddr {vip} meta mark 7 counter name again\n",
                mac = lab::net::mac_text(client.mac())
            )
        };
        let text =
            "add table inet count\nadd counter inet count passed\nadd counter inet count again
            add chain inet count in { type filter hook prerouting priority -600; }
            add chain inet count out { type filter hook postrouting priority 600; }\n"
                .to_owned()
                + &rules("ip", VIPS[0], "ip ttl")
                + &rules("ip6", VIPS[1], "ip6 hoplimit");
        node.host.sh(&format!("nft -f - <<E\n{text}\nE"));
    }
    let count: u32 = std::env::var("STRAY_PACKETS").map_or(9000, |n| n.parse().expect("a number"));
    let socket = client.enter(PacketSocket::open);
    for n in 0..count {
        socket.send(&stray_frame(client, &nodes[n as usize % 3].host, n, n / 3));
    }
    let total = |name: &str| -> u32 {
        let read = |node: &Node| {
            let text = node.host.sh(&format!("nft list counter inet count {name}"));
            let mut words = text.split_whitespace().skip_while(|word| *word != "packets");
            words.nth(1).and_then(|count| count.parse::<u32>().ok()).expect("a number")
        };
        nodes.iter().map(read).sum()
    };
    let mut last = u32::MAX;
    wait_until("no packets circle", secs(10), || {
        std::mem::replace(&mut last, total("passed")) == last
    });
    println!("{count} stray packets: {last} passed on, {} of them twice", total("again"));
    assert!(last > count / 4 && last < count * 2 && total("again") == 0);
}

/// A router sends "packet too big" to the VIP, but another node than the holder has to
/// know it.
#[test]
#[needs(Namespaces, Root, NfTables, Processor)]
fn clients_behind_a_narrow_link_can_download_from_all_nodes() {
    let lab = Lab::new();
    let (cluster, _services) = start_servers(&lab);
    let (client, router) = (&cluster.client, lab.host("router"));
    // The client's addresses are only reachable through the router.
    router.sh("echo 0 | tee /proc/sys/net/ipv4/conf/*/send_redirects
         echo 1 | tee /proc/sys/net/ipv4/ip_forward /proc/sys/net/ipv6/conf/all/forwarding");
    route_to_crowd(&router, client, "mtu lock 1280");
    cluster.nodes.iter().for_each(|node| route_to_crowd(&node.host, &router, ""));
    let any = Ipv6Addr::UNSPECIFIED.into();
    let start = |node: &Node| Backend::start_on(&node.host, any, OTHER_PORT, Kind::Source(LENGTH));
    let _servers: Vec<Backend> = cluster.nodes.iter().map(start).collect();
    for n in 0..24 {
        let to = SocketAddr::new(VIPS[n % 2], OTHER_PORT);
        let socket = client.enter(|| crowd_socket(to, Type::STREAM)).expect("a socket");
        socket.connect(&to.into()).expect("a new connection");
        let mut stream = TcpStream::from(socket);
        stream.set_read_timeout(Some(secs(10))).expect("a socket");
        let length = std::io::copy(&mut stream, &mut std::io::sink());
        assert_eq!(length.ok(), Some(LENGTH), "download {n}");
    }
}

/// The nodes have rules like those of Docker or of a NodePort, and a firewall that drops everything
/// else. It is reloaded from a file that has old rules of kube-vip.
#[test]
#[needs(Namespaces, Root, NfTables, Processor)]
fn containers_are_served_behind_a_firewall_and_cleanup_removes_the_rules() {
    let (cluster, _services) = start_servers(&Lab::new());
    let (nodes, client) = (&cluster.nodes, &cluster.client);
    let mut containers = Vec::new();
    for node in nodes {
        let name = format!("in-{}", node.id());
        let container = Lab::separate_host(&name);
        node.host.sh(&format!(
            "ip link add docker0 type veth peer name eth0 netns {name}
             ip addr add 172.17.0.1/16 dev docker0; ip link set docker0 up
             nft -f - <<E
table inet host {{
  chain published {{ fib daddr type local tcp dport {OTHER_PORT} dnat ip to 172.17.0.2:8080; }}
  chain arriving {{ type nat hook prerouting priority -100; jump published; }}
  chain local {{ type nat hook output priority -100; jump published; }}
  chain leaving {{ type nat hook postrouting priority 100; oif eth0 masquerade; }}
  chain input {{ type filter hook input priority 0; policy drop; ct state established,related accept
    iif lo accept; meta l4proto icmpv6 accept; th dport {{ {PORT}, 10000 }} accept; }}
  chain forward {{ type filter hook forward priority 0; policy drop; ct state invalid drop
    iif docker0 accept; oif docker0 accept; }}
}}
E"
        ));
        container.sh("ip addr add 172.17.0.2/16 dev eth0; ip link set eth0 up; ip route add default via 172.17.0.1");
        containers.push((NameService::start(&container, 8080), container));
    }
    let open = |_| Session::open(client, (VIP4, OTHER_PORT)).expect("a new connection");
    let mut sessions: Vec<Session> = (0..40).map(open).collect();
    assert_eq!(sessions.iter().map(|s| s.node).collect::<BTreeSet<_>>().len(), 3);
    for (node, (_, container)) in nodes.iter().zip(&containers) {
        sessions.push(Session::open(&node.host, (VIP4, OTHER_PORT)).expect("from a node"));
        sessions.push(Session::open(container, (VIP4, PORT)).expect("from a container"));
    }
    let holder = (cluster.wait_settled() + 1) % 3;
    hand_over(&cluster, holder);
    assert_alive(&mut sessions, "after a move");

    let (node, cordoned) = (&nodes[holder], &nodes[(holder + 1) % 3]);
    node.host.sh(&format!("(echo flush ruleset; nft list ruleset) > {LAB_DIR}/saved"));
    run(cordoned, &["cordon"]);
    node.host.sh(&format!("nft -f {LAB_DIR}/saved"));
    let is_open =
        |_| Session::open(client, (VIP4, PORT)).is_some_and(|s| s.node != letter(&cordoned.host));
    wait_until("the rules are new again", secs(20), || (0..30).all(is_open));
    assert_alive(&mut sessions, "after the firewall was reloaded");

    let tables = || cordoned.host.sh("nft list tables").matches("kube-vip").count();
    cordoned.stop(Signal::SIGTERM);
    assert_eq!(tables(), 2, "they outlive their process");
    run(cordoned, &["node", "cleanup"]);
    assert_eq!(tables(), 0);
}

/// Makes the switch drop packets from the VIPs at a port, like a hypervisor.
fn filter_shared_addresses(port: &str) {
    sh(&format!(
        "nft -f - <<E
table bridge filter {{ chain ports {{ type filter hook prerouting priority 0
  iif {port} ip saddr {VIP4} drop; iif {port} ip6 saddr {VIP6} drop; }}; }}
E"
    ));
}

#[test]
#[needs(Namespaces, Root, NfTables, Processor)]
fn only_nodes_serve_that_can_and_status_says_why() {
    let (cluster, services) = start_servers(&Lab::new());
    let nodes = &cluster.nodes;
    hand_over(&cluster, 0);
    filter_shared_addresses("p2");
    wait_shares(&cluster, &[50, 0, 50]);
    assert!(run(&nodes[2], &["status"]).contains("the holder can't pass clients on to n2"));
    services[2].stop();
    wait_shares(&cluster, &[100, 0, 0]);
    open_sessions(&cluster.client, 1);
    let uses_others = || Session::open(&nodes[2].host, (VIP4, PORT)).is_some();
    wait_until("programs on a node without the service use another", secs(10), uses_others);

    sh("nft flush ruleset");
    let _service = NameService::start(&nodes[2].host, PORT);
    let reload = |from, to| {
        for node in nodes {
            node.reload_with(|text| text.replace(from, to)).expect("applied");
        }
    };
    reload("id: n3,", "id: n3, weight: 3,");
    wait_shares(&cluster, &[20, 20, 60]);
    let metrics = render_metrics(&nodes[1].wait_status());
    let line = format!("kube_vip_server_share_percent{{vip=\"{VIP4}\",server=\"n3\"}} 60");
    assert!(metrics.contains(&line), "{metrics}");

    reload("spread:", "#");
    let has_rules = |node: &Node| node.host.sh("nft list tables").contains("_spread");
    wait_until("the rules are gone", secs(20), || !nodes.iter().any(has_rules));
    wait_until("the address is single", secs(20), || nodes[0].host.show(VIP4).contains("/32"));
    assert!(open_sessions(&cluster.client, 1).iter().all(|session| session.node == b'1'));
}

/// Like a Raspberry Pi with a cable and Wi-Fi. Both interfaces answer ARP requests for all VIPs.
#[test]
#[needs(Namespaces, Root, NfTables, Processor)]
fn clients_may_arrive_on_a_second_interface_in_the_same_network() {
    let (cluster, _services) = start_servers(&Lab::new());
    hand_over(&cluster, 0);
    for n in 1..=2 {
        sh(&format!(
            "ip link add w{n} type veth peer name wlan0 netns n{n} address 02:99:00:00:01:0{n}
             ip link set w{n} master br0 up; ip -n n{n} link set wlan0 up
             ip netns exec n{n} sh -c 'echo 2 > /proc/sys/net/ipv4/conf/all/rp_filter'
             ip -n n{n} addr add 10.99.0.2{n}/24 dev wlan0 metric 600"
        ));
    }
    let send_to = |from: &Host, address: Ipv4Addr, n: u8| {
        from.sh(&format!("ip neigh replace {address} lladdr 02:99:00:00:01:0{n} dev eth0"))
    };
    send_to(&cluster.client, VIP4, 1);
    send_to(&cluster.nodes[0].host, cluster.nodes[1].host.ip4(), 2);
    for node in *b"23" {
        let open = || Session::open(&cluster.client, (VIP4, PORT));
        wait_for("it gets clients", secs(20), || open().filter(|session| session.node == node));
    }
    let mut sessions = open_sessions(&cluster.client, 3);
    cluster.client.sh(&format!("ip neigh del {VIP4} dev eth0"));
    hand_over(&cluster, 2);
    assert_alive(&mut sessions, "after the move");
}

/// Without `healthCheck`, all ports are checked.
#[test]
#[needs(Namespaces, Root, NfTables, Processor)]
fn nodes_that_are_unwilling_stopped_or_removed_leave_no_client_without_a_service() {
    let cluster = start_cluster(&Lab::new(), |config| {
        config.extra = vec![format!("spread: [{PORT}, {UDP_PORT}/udp]"), "drainTimeout: 0s".into()];
    });
    let (nodes, client) = (&cluster.nodes, &cluster.client);
    let start = |node: &Node| {
        let bind = || UdpSocket::bind(("0.0.0.0", UDP_PORT)).expect("a free port");
        (NameService::start(&node.host, PORT), Some(node.host.enter(bind)))
    };
    let mut services: Vec<_> = nodes.iter().map(start).collect();
    wait_shares(&cluster, &[33; 3]);
    let on_n3 = || Session::open(client, (VIP4, PORT)).filter(|session| session.node == b'3');
    let _session = wait_for("n3 has a client", secs(10), on_n3);
    hand_over(&cluster, 0);
    let remove = |node: &Node| node.reload_with(|text| lab::node::without_node(text, "n3"));
    let why = remove(&nodes[0]).expect_err("n3 has clients");
    assert!(why.contains("run `sudo kube-vip cordon n3`"), "{why}");
    assert!(nodes[2].stop(Signal::SIGTERM).success());
    services[2].0.stop();
    wait_shares(&cluster, &[50, 50, 0]);
    assert!(Session::open(&nodes[2].host, (VIP4, PORT)).is_some(), "n3 uses its own service");

    nodes[..2].iter().for_each(|node| drop(remove(node).expect("applied")));
    let has_n3 = || run(&nodes[0], &["status"]).contains("n3 (0 %");
    wait_until("n3 gets no more packets", secs(20), || !has_n3());

    // With a `drainTimeout` of 0, the command may end before the connections are counted.
    nodes[0].run_command(&["node", "drain"]);
    assert!(run(&nodes[0], &["status"]).contains("the node was drained"));
    wait_shares(&cluster, &[0, 100, 0]);
    services[1].1 = None;
    wait_shares(&cluster, &[100, 0, 0]);
    assert!(run(&nodes[1], &["status"]).contains("connection refused on UDP port 53"));

    // Clients don't reach services on the loopback address. A published port needs no socket.
    let bind = |address| nodes[1].host.enter(|| UdpSocket::bind(address).expect("a free port"));
    let _stub = bind((Ipv4Addr::new(127, 0, 0, 53), UDP_PORT));
    let has_warning = |text| nodes[1].run_command(&["check", "--here"]).stderr.contains(text);
    assert!(has_warning("fails on this machine now: connection refused on UDP port"));
    let _container = bind((nodes[1].host.ip4(), 5353));
    nodes[1].host.sh(&format!(
        "nft 'add table t; add chain t c {{ type nat hook output priority -100; }};
              add rule t c udp dport {UDP_PORT} dnat to :5353'"
    ));
    wait_shares(&cluster, &[0, 100, 0]);
}

/// systemd signals both processes, so the daemon learns twice that it has to stop.
#[test]
#[needs(Namespaces, Root, NfTables, Processor)]
fn a_node_that_stops_waits_for_its_client() {
    let cluster = start_cluster(&Lab::new(), |config| {
        config.extra = vec![format!("spread: [{PORT}]"), "drainTimeout: 60s".into()];
    });
    let _services: Vec<_> =
        cluster.nodes.iter().map(|node| NameService::start(&node.host, PORT)).collect();
    wait_shares(&cluster, &[33; 3]);
    let on_n3 =
        || Session::open(&cluster.client, (VIP4, PORT)).filter(|session| session.node == b'3');
    let (mut session, node) = (wait_for("n3 has a client", secs(10), on_n3), &cluster.nodes[2]);
    node.signal(Signal::SIGTERM);
    node.signal_daemon(Signal::SIGTERM);
    wait_shares(&cluster, &[50, 50, 0]);
    assert!(!node.ended() && session.ask().is_ok());
    drop(session);
    assert!(node.wait_exit(secs(30)).success());
    assert!(!node.log().contains("connections are still open"));
}

/// A connection whose client has sent its FIN, and waits for the answer.
struct HalfClosed {
    client: TcpStream,
    server: TcpStream,
}

/// Opens connections until one reaches the `listener`, on `node` or behind it. Its client then sends
/// a FIN and gets no ACK, because an outage begins. Connection tracking takes the repeated FIN for
/// that of the server.
fn repeat_fin(cluster: &Cluster, node: &Node, listener: &TcpListener) -> HalfClosed {
    let to = SocketAddr::from((VIP4, OTHER_PORT));
    listener.set_nonblocking(true).expect("an option");
    let mut clients = Vec::new();
    let (server, from) = wait_for("the node has a client", secs(20), || {
        let socket = cluster.client.enter(|| crowd_socket(to, Type::STREAM)).expect("a socket");
        if socket.connect_timeout(&to.into(), secs(60)).is_ok() {
            clients.push(TcpStream::from(socket));
        }
        listener.accept().ok()
    });
    let is_its_client = |client: &TcpStream| client.local_addr().expect("a socket") == from;
    let client = clients.into_iter().find(is_its_client).expect("it is connected");

    node.host.sh(&format!(
        "nft 'add table count; add counter count fins
         add chain count in {{ type filter hook prerouting priority 0; }}
         add rule count in ip saddr {} tcp flags & fin != 0 counter name fins'",
        from.ip()
    ));
    set_outage(&client, true);
    client.shutdown(Shutdown::Write).expect("it is connected");
    wait_until("the FIN is repeated twice", secs(20), || {
        let counter = node.host.sh("nft list counter count fins");
        !(0..3).any(|few| counter.contains(&format!("packets {few} ")))
    });
    HalfClosed { client: with_timeouts(client), server }
}

#[track_caller]
fn assert_drain_times_out(node: &Node) {
    let CommandOutput { stdout, stderr, .. } = node.run_command(&["node", "drain"]);
    assert!(stderr.contains("still has connections"), "{stdout}{stderr}");
}

#[test]
#[needs(Namespaces, Root, NfTables, Processor)]
fn a_drain_waits_for_the_answer_to_a_client_that_has_repeated_its_fin() {
    let (cluster, _services) = start_servers(&Lab::new());
    let node = &cluster.nodes[(cluster.wait_settled() + 1) % 3];
    let bind = || TcpListener::bind((Ipv4Addr::UNSPECIFIED, OTHER_PORT)).expect("a free port");
    let HalfClosed { mut client, mut server } = repeat_fin(&cluster, node, &node.host.enter(bind));
    set_outage(&client, false);

    assert_drain_times_out(node);
    server.write_all(b"the answer").expect("it is connected");
    drop(server);
    assert_eq!(read_out(&mut client), (b"the answer".to_vec(), Ok(())));
}

/// The node has no socket for such a connection.
#[test]
#[needs(Namespaces, Root, NfTables, Processor)]
fn a_drain_waits_for_the_last_byte_of_a_container() {
    let (cluster, _services) = start_servers(&Lab::new());
    let node = &cluster.nodes[(cluster.wait_settled() + 1) % 3];
    let container = Lab::separate_host("container");
    node.host.sh(&format!(
        "ip link add docker0 type veth peer name eth0 netns container
         ip addr add 172.17.0.1/16 dev docker0; ip link set docker0 up
         nft 'add table docker; add chain docker in {{ type nat hook prerouting priority -100; }}
              add rule docker in fib daddr type local tcp dport {OTHER_PORT} dnat to 172.17.0.2:8080'"
    ));
    container.sh("ip addr add 172.17.0.2/16 dev eth0; ip link set eth0 up; ip route add default via 172.17.0.1");

    let bind = || TcpListener::bind((Ipv4Addr::UNSPECIFIED, 8080)).expect("a free port");
    let HalfClosed { mut client, mut server } = repeat_fin(&cluster, node, &container.enter(bind));
    server.write_all(b"the end").expect("it is connected");
    drop(server);

    assert_drain_times_out(node);
    set_outage(&client, false);
    assert_eq!(read_out(&mut client), (b"the end".to_vec(), Ok(())));
}

/// Otherwise anybody could send packets into other networks of a node, past its firewall.
#[test]
#[needs(Namespaces, Root, NfTables, Processor)]
fn a_probe_is_only_returned_to_a_neighbour() {
    let (cluster, _services) = start_servers(&Lab::new());
    let (host, client) = (&cluster.nodes[0].host, &cluster.client);
    host.sh(&format!(
        "ip route add {FAR4} dev eth0; nft 'add table count; add counter count sent
         add chain count out {{ type filter hook postrouting priority 0; }}
         add rule count out ip daddr {{ {FAR4}, {} }} ip ttl 199 counter name sent'",
        client.ip4()
    ));
    let socket = client.enter(PacketSocket::open);
    for to in [FAR4, FAR4, client.ip4()] {
        let probe = build_ping(VIP4.into(), to.into(), 171, b"kvip");

        socket.send(&[&host.mac()[..], &client.mac(), &[8, 0], &probe].concat());
    }
    let counter = || host.sh("nft list counter count sent");
    wait_until("one is returned", secs(10), || counter().contains("packets 1 "));
}

/// Recent kernels don't let such a container change packets. Its holder then serves alone.
#[test]
#[needs(Namespaces, NfTables)]
fn in_a_user_namespace_all_clients_are_served() {
    let cluster = start_cluster(&Lab::new(), configure);
    let _services: Vec<_> =
        cluster.nodes.iter().map(|n| NameService::start(&n.host, PORT)).collect();
    let node = &cluster.nodes[0];
    let is_refused = wait_for("the kernel has answered", secs(30), || {
        let status = node.status()?;
        let address = &status.vips[0];
        let is_refused =
            status.problems.iter().any(|problem| problem.text.to_string().contains("refuses"));
        (is_refused || !address.servers.is_empty()).then_some(is_refused)
    });

    let holder = letter(&cluster.nodes[cluster.wait_settled()].host);
    let is_served = |_| {
        let session = Session::open(&cluster.client, (VIP4, PORT));
        session.is_some_and(|session| !is_refused || session.node == holder)
    };
    wait_until("each connection is served", secs(20), || (0..9).all(is_served));
}
