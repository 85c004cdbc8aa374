//! Machines like a Raspberry Pi at home: a cable and Wi-Fi in one network, addresses that come and go,
//! and links that flap. Their files have neither `interface` nor `lease`.

use lab::fence::lifetime;
use lab::net::{VIP4, VIP6, mac_text};
use lab::{
    ArpWatch, Backend, Cluster, Host, Kind, Lab, Node, NodeConfig, ms, never_within, secs, sh,
    wait_for, wait_until,
};
use nix::sys::signal::Signal;
use std::io::{ErrorKind, Read, Write};
use std::net::{Ipv4Addr, Ipv6Addr, TcpStream};
use std::thread::sleep;
use std::time::Duration;

const ECHO_PORT: u16 = 7;
const PATIENCE: Duration = secs(60);

struct Home {
    /// The first one is the first holder.
    nodes: Vec<Node>,
    client: Host,
    watch: ArpWatch,
}

impl Home {
    /// Returns when the cluster survives the loss of a machine. The client is also the router.
    fn start(count: usize) -> Self {
        let lab = Lab::new();
        let client = lab.host("client");
        let hosts: Vec<Host> = (1..=count).map(|number| lab.pi(&format!("n{number}"))).collect();

        let mut nodes = Vec::new();
        for host in &hosts {
            host.sh(&format!("ip route add default via {} dev eth0", client.ip4()));
            Backend::start_on(host, Ipv4Addr::UNSPECIFIED.into(), ECHO_PORT, Kind::Echo);

            let mut config = NodeConfig::member(host, &hosts, false);
            config.interface.clear();
            config.lease.clear();
            nodes.push(Node::start(host, &config));
        }

        let holder =
            wait_for("a node holds the VIP", PATIENCE, || nodes.iter().position(Node::has_vip));
        nodes.swap(0, holder);

        let watch = ArpWatch::start_every(&client, VIP4, ms(50));
        let home = Self { nodes, client, watch };
        home.wait_until_safe();
        home
    }

    fn wait_until_safe(&self) {
        let is_safe = |node: &Node| {
            node.status()
                .and_then(|status| status.redundancy)
                .is_some_and(|redundancy| redundancy.is_safe)
        };
        wait_until("all is well", PATIENCE, || {
            self.nodes.len() == 1 || self.nodes.iter().all(is_safe)
        });
    }

    fn connect(&self) -> TcpStream {
        let stream =
            self.client.enter(|| TcpStream::connect((VIP4, ECHO_PORT))).expect("an answer");
        stream.set_read_timeout(Some(PATIENCE)).expect("it is not zero");
        assert_echoes(&stream);
        stream
    }

    #[track_caller]
    fn wait_answer_from(&self, mac: [u8; 6]) {
        wait_until("that interface answers", PATIENCE, || self.watch.wait_answer(PATIENCE) == mac);
    }

    #[track_caller]
    fn assert_never_moved(&self) {
        for node in &self.nodes[1..] {
            assert_eq!(node.wait_status().vips[0].gains, 0, "the VIP has moved");
        }
    }
}

#[track_caller]
fn assert_echoes(mut stream: &TcpStream) {
    stream
        .write_all(b"?")
        .and_then(|()| stream.read_exact(&mut [0]))
        .expect("the connection lasts");
}

fn end_dhcp_lease(host: &Host) {
    host.sh(&format!("ip address del {}/24 dev eth0", host.ip4()));
}

fn renew_dhcp_lease(host: &Host) {
    host.sh(&format!("ip address add {}/24 dev eth0", host.ip4()));
}

#[test]
#[needs(Namespaces, NfTables)]
fn only_the_best_interface_answers_arp_and_a_change_keeps_the_hold() {
    let home = Home::start(1);
    let node = &home.nodes[0];
    let connection = home.connect();
    wait_until("the observer has asked", PATIENCE, || home.watch.rounds() > 3);
    home.watch.assert_one_holder();
    home.wait_answer_from(node.host.mac());

    end_dhcp_lease(&node.host);
    home.wait_answer_from(node.host.wifi_mac());
    node.wait_for_log("on wlan0 from now on", PATIENCE);
    assert_echoes(&connection);
    assert!(node.reload_with(|text| text).is_ok_and(|text| text.contains("nothing has changed")));

    renew_dhcp_lease(&node.host);
    home.wait_answer_from(node.host.mac());
    assert_echoes(&connection);
    wait_until("status names the cable", PATIENCE, || {
        node.wait_status().vips[0].interface == "eth0"
    });
    assert_eq!(node.wait_status().vips[0].gains, 1);
    assert_eq!(node.host.sh(&format!("ip -o address show to {VIP4}")).lines().count(), 1);
}

#[test]
#[needs(Namespaces, NfTables)]
fn the_vip_follows_the_route_and_one_on_lo_answers_everywhere() {
    let lab = Lab::new();
    let hosts = [lab.pi("n1"), lab.pi("n2")];
    let on_lo = Ipv4Addr::new(10, 99, 0, 101);
    let nodes = hosts.each_ref().map(|host| {
        host.sh(&format!(
            "ip address del {0}/24 dev eth0; ip address add {0}/24 dev wlan0; ip address add {0}0/24 dev eth0 metric 100",
            host.ip4()
        ));
        let mut config = NodeConfig::member(host, &hosts, false);
        config.interface.clear();
        config.vips = vec![VIP4.to_string(), format!("{{address: {on_lo}, interface: lo}}")];
        Node::start(host, &config)
    });

    let client = lab.host("client");
    let watch = ArpWatch::start(&client, VIP4);
    let answering = watch.wait_answer(PATIENCE);
    let holder = nodes.iter().find(|node| node.host.mac() == answering).expect("a cable answers");
    ArpWatch::start(&client, on_lo).wait_answer(PATIENCE);

    holder.host.sh("ip route add 10.99.0.0/24 dev wlan0 metric 50");
    wait_until("Wi-Fi answers", secs(5), || watch.wait_answer(PATIENCE) == holder.host.wifi_mac());
}

#[test]
#[needs(Namespaces)]
fn status_warns_while_heartbeats_bypass_the_named_interface() {
    let lab = Lab::new();
    let hosts = [lab.pi("n1"), lab.pi("n2"), lab.pi("n3")];
    let nodes =
        hosts.each_ref().map(|host| Node::start(host, &NodeConfig::member(host, &hosts, false)));
    let warns = || nodes[1].status_text().1.contains("heartbeats leave by wlan0");
    nodes[1].wait_status_says("survives");
    assert!(!warns());

    hosts[0].sh("ip route replace 10.99.0.0/24 dev wlan0");
    wait_until("status warns", PATIENCE, warns);
    hosts[0].sh("ip route replace 10.99.0.0/24 dev eth0");
    wait_until("the warning ends", PATIENCE, || !warns());
}

#[test]
#[needs(Namespaces)]
fn status_warns_if_only_the_route_of_an_ipv6_vip_prefers_wifi() {
    let lab = Lab::new();
    let hosts = [lab.pi("n1"), lab.pi("n2"), lab.pi("n3")];
    hosts[0].sh("ip route add fd00:99::/64 dev wlan0 metric 1");

    let nodes = hosts.each_ref().map(|host| {
        let mut config = NodeConfig::member(host, &hosts, false);
        config.vip = VIP6.into();
        config.interface.clear();
        Node::start(host, &config)
    });
    nodes[1].wait_status_says("uses wlan0, but heartbeats leave by eth0");
}

#[test]
#[needs(Namespaces)]
fn a_standby_without_ipv6_promises_no_failover_of_an_ipv6_vip() {
    let cluster = Cluster::start_with(&Lab::new(), 3, false, |config| {
        config.vips = vec![VIP4.to_string(), format!("'{VIP6}'")];
    });
    let holder =
        wait_for("a holder", PATIENCE, || cluster.nodes.iter().find(|node| node.host.has(VIP6)));
    let set_disable_ipv6 = |value: u8| {
        for node in cluster.nodes.iter().filter(|node| node.id() != holder.id()) {
            node.host.sh(&format!("echo {value} > /proc/sys/net/ipv6/conf/all/disable_ipv6"));
        }
    };

    set_disable_ipv6(1);
    holder.wait_status_says("IPv6 is turned off on eth0");
    holder.wait_status_says(&format!("If {} fails", holder.id()));
    set_disable_ipv6(0);
    holder.wait_status_says("survives");
}

#[test]
#[needs(Namespaces, NfTables)]
fn a_container_in_a_macvlan_network_reaches_the_vip_on_its_own_host() {
    let home = Home::start(1);
    let container = Lab::separate_host("container");
    home.nodes[0].host.sh(
        "ip link add link eth0 name eth1 netns container type macvlan mode bridge
         ip link add link eth0 name shim up type macvlan mode bridge
         ip address add 10.99.0.60/32 dev shim; ip route add 10.99.0.61 dev shim",
    );
    container.sh("ip address add 10.99.0.61/24 dev eth1; ip link set eth1 up");

    container
        .enter(|| TcpStream::connect_timeout(&(VIP4, ECHO_PORT).into(), PATIENCE))
        .expect("an answer");
}

/// Wi-Fi answers ARP for the node address too, and sometimes first.
#[test]
#[needs(Namespaces, NfTables)]
fn the_peers_find_the_cable_when_the_wifi_goes() {
    let home = Home::start(3);
    let holder = &home.nodes[0].host;
    let peer = &home.nodes[1].host;
    peer.sh(&format!(
        "ip neighbour replace {} lladdr {} nud reachable dev eth0",
        holder.ip4(),
        mac_text(holder.wifi_mac())
    ));

    sh(&format!("ip link set {} down", holder.wifi_port()));
    wait_until("the peer sends to the cable", secs(3), || {
        peer.neighbour(holder.ip4()) == mac_text(holder.mac())
    });
}

fn flaps_move_nothing(count: usize) {
    let home = Home::start(count);
    let connection = home.connect();
    let holder = &home.nodes[0].host;

    for time in [ms(300), ms(2000)] {
        holder.unplug();
        sleep(time);
        holder.plug();
        home.wait_until_safe();
        assert_echoes(&connection);
    }
    home.assert_never_moved();
    home.nodes[0].wait_status_says("n1 lost its link");
    home.watch.assert_one_holder();
}

#[test]
#[needs(Namespaces, NfTables)]
fn timed_link_flaps_move_nothing_in_a_pair() {
    flaps_move_nothing(2);
}

#[test]
#[needs(Namespaces, NfTables)]
fn timed_link_flaps_move_nothing_with_three_nodes() {
    flaps_move_nothing(3);
}

#[test]
#[needs(Namespaces, NfTables)]
fn timed_a_switch_that_reboots_moves_nothing() {
    let mut home = Home::start(3);
    // Now the VIP is not where the hash would put it.
    assert!(home.nodes[0].hand_over(&["--to", home.nodes[1].id()]).success);
    home.nodes.swap(0, 1);
    let connection = home.connect();

    let set_ports = |state: &str| {
        let lines =
            home.nodes.iter().map(|node| format!("link set {} {state}\n", node.host.port()));
        sh(&format!("ip -batch - <<END\n{}END", lines.collect::<String>()));
    };
    set_ports("down");
    wait_until("it has given up", PATIENCE, || home.nodes[0].obstacle().is_some());
    set_ports("up");

    home.wait_until_safe();
    assert!(home.nodes[0].has_vip(), "the VIP has moved");
    assert_echoes(&connection);
}

/// TCP would wait about as long again as the outage has lasted. Here it stays silent altogether.
#[test]
#[needs(Namespaces, NfTables)]
fn timed_the_first_datagram_after_an_outage_replaces_the_connection() {
    let home = Home::start(3);
    let standby = &home.nodes[1].host;
    standby.sh("nft 'table inet outage {
            chain in { type filter hook input priority 0; meta l4proto { tcp, udp } drop; }
        }'");
    sleep(ms(3200));
    standby.sh("nft insert rule inet outage in meta l4proto udp accept");

    home.nodes[1].wait_for_log("the peer was silent for a whole lease", secs(10));
}

#[test]
#[needs(Namespaces, NfTables)]
fn timed_a_holder_without_its_address_gives_way_but_only_to_a_better_partner() {
    let home = Home::start(2);
    for node in &home.nodes {
        end_dhcp_lease(&node.host);
    }
    for node in &home.nodes {
        node.wait_for_log("which takes over if it can", PATIENCE);
    }
    never_within("the VIP moves", secs(7), || (!home.nodes[0].held()).then_some(()));

    renew_dhcp_lease(&home.nodes[1].host);
    home.wait_answer_from(home.nodes[1].host.mac());
    home.watch.assert_one_holder();
}

#[test]
#[needs(Namespaces, NfTables)]
fn a_holder_gives_way_if_a_vpn_takes_its_route() {
    let home = Home::start(2);
    home.nodes[0]
        .host
        .sh("ip link add vpn0 up arp off type bridge; ip address add 100.64.0.1/32 dev vpn0
         ip route add 10.99.0.0/24 dev vpn0 table 52; ip rule add lookup 52");

    wait_until("the standby takes over", secs(30), || home.nodes[1].has_vip());
    home.connect();

    let lock_entry = home.client.sh("ip neighbour show to fe80::6b76:6970:0:0/96");
    assert!(lock_entry.contains("REACHABLE"), "the router will soon drop {lock_entry}");
}

#[test]
#[needs(Namespaces, NfTables)]
fn a_long_lease_gives_the_address_a_longer_lifetime() {
    let cluster = Cluster::start_with(&Lab::new(), 3, false, |config| config.lease = "10s".into());
    let holder = &cluster.nodes[cluster.wait_holder()].host;

    wait_until("no stall would end it", secs(10), || lifetime(holder, VIP4.into()) >= secs(8));
}

#[test]
#[needs(Namespaces)]
fn the_port_of_a_link_local_vip_can_be_checked() {
    let host = Lab::new().pi("n1");
    let mut config = NodeConfig::single(&host);
    config.vip = "fe80::53".parse().expect("an address");
    config.extra.push(format!("healthCheck: {{tcp: {ECHO_PORT}, interval: 200ms}}"));
    let node = Node::start(&host, &config);
    let fails = || node.service_problem().is_some();
    wait_until("the holder misses its service", PATIENCE, || node.held() && fails());

    Backend::start_on(&host, Ipv6Addr::UNSPECIFIED.into(), ECHO_PORT, Kind::Echo);
    wait_until("the check passes", secs(20), || !fails());
}

#[test]
#[needs(Namespaces, Root, NfTables, NoEmulator)]
fn timed_clients_are_reset_without_sock_destroy() {
    assert!(lab::kernel::deny_sock_destroy());
    let home = Home::start(1);
    let raw_sockets = home.nodes[0].host.sh("tail -n +2 /proc/net/raw");
    assert!(raw_sockets.contains(":00FF"), "the keeper doesn't use its fallback");

    let mut connection = home.connect();
    home.nodes[0].stop(Signal::SIGTERM);
    assert_eq!(connection.read(&mut [0]).map_err(|e| e.kind()), Err(ErrorKind::ConnectionReset));
}
