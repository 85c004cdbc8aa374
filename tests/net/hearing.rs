//! The nodes talk to each other over eth0. The address is on eth1, in another network, which can
//! fail by itself.

use kube_vip_holds::{NodeId, RunId};
use kube_vip_keeper::LanHello;
use kube_vip_keeper::frames::{self, HELLO_ETHERTYPE};
use kube_vip_sys::clock;
use lab::packet::PacketSocket;
use lab::{Cluster, Lab, isolated, ms, never_within, secs, sh, wait_for, wait_until};
use nix::sys::signal::Signal;
use std::time::Instant;

const VIP: &str = "10.98.0.100";

/// Connects `interface` of a host to the second switch. It has no address of its own there.
pub fn connect(host: &str, interface: &str) {
    sh(&format!(
        "ip link show br1 >/dev/null 2>&1 || ip link add br1 up type bridge mcast_snooping 0
         ip link add {host}-1 up master br1 type veth peer name {interface} netns {host}
         ip -n {host} link set {interface} up"
    ));
}

/// Sets options of a node's port at the second switch.
fn set_port(node: usize, options: &str) {
    sh(&format!("bridge link set dev n{}-1 {options}", node + 1));
}

/// Disables the port. Its light stays on.
const DEAD: &str = "state 0";

fn start(count: usize, extra: &str) -> Cluster {
    Cluster::start_with(&Lab::new(), count, false, |config| {
        connect(&config.id, "eth1");
        config.vip = VIP.parse().expect("an address");
        config.interface = "eth1".into();
        config.extra.push(extra.into());
    })
}

/// Returns the node that has the address, if there is exactly one.
fn holder(cluster: &Cluster) -> Option<usize> {
    let has_address = |n: &usize| {
        !cluster.nodes[*n].host.sh(&format!("ip -o addr show dev eth1 to {VIP}")).is_empty()
    };
    let holders: Vec<usize> = (0..cluster.nodes.len()).filter(has_address).collect();
    if let [one] = holders[..] { Some(one) } else { None }
}

/// Waits until all nodes hear each other, and returns the holder.
fn wait_contact(cluster: &Cluster) -> usize {
    wait_for("a node has the address, and all hear each other", secs(40), || {
        let hears_all = |node: &lab::Node| {
            let status = node.wait_status();
            status.leader.is_some() && status.addresses[0].unheard_nodes.is_empty()
        };
        holder(cluster).filter(|_| cluster.nodes.iter().all(hears_all))
    })
}

#[test]
fn an_address_leaves_a_node_that_nobody_hears_in_its_network() {
    isolated("an_address_leaves_a_node_that_nobody_hears_in_its_network", || {
        let cluster = start(3, "");
        let first = wait_contact(&cluster);
        set_port(first, DEAD);
        wait_until("another node has it", secs(30), || {
            holder(&cluster).is_some_and(|now| now != first)
        });
        let node = &cluster.nodes[first];
        node.wait_for_log("doesn't hear most others in the network of", secs(5));
        wait_until("status says why", secs(10), || {
            let (_, text, _) = node.run_command(&["status"]);
            text.contains(&format!("{} doesn't hear the other nodes on eth1", node.id()))
        });
        let (done, _, why) =
            cluster.nodes[(first + 1) % 3].run_command(&["handover", "--to", node.id()]);
        assert!(!done && why.contains("doesn't hear the holder"), "{why}");
    });
}

/// At first it has heard nobody for a long time, and nobody has heard it.
#[test]
fn a_spare_that_returns_takes_nothing() {
    isolated("a_spare_that_returns_takes_nothing", || {
        let cluster = start(3, "");
        let first = wait_contact(&cluster);
        let (holder, spare) = (&cluster.nodes[first], &cluster.nodes[(first + 1) % 3]);
        spare.signal_daemon(Signal::SIGSTOP);
        wait_until("it is missed", secs(30), || {
            holder.wait_status().peers.iter().any(|peer| !peer.is_reachable())
        });
        spare.signal_daemon(Signal::SIGCONT);
        never_within("it moved", secs(5), || (self::holder(&cluster) != Some(first)).then_some(()));
        assert_eq!((wait_contact(&cluster), holder.wait_status().addresses[0].gains), (first, 1));
    });
}

/// Access points often keep their clients apart. Nobody can know then which node clients reach.
#[test]
fn nothing_moves_if_no_node_hears_another() {
    isolated("nothing_moves_if_no_node_hears_another", || {
        let cluster = start(3, "prefer: n1");
        let first = wait_contact(&cluster);
        (0..3).for_each(|node| set_port(node, "isolated on"));
        for node in &cluster.nodes {
            wait_until("it hears nobody", secs(10), || {
                node.wait_status().addresses[0].unheard_nodes == [node.id()]
            });
        }
        never_within("it moved", secs(6), || holder(&cluster).filter(|now| *now != first));
        cluster.nodes[first].kill_both();
        wait_until("a failure still moves it", secs(20), || {
            holder(&cluster).is_some_and(|now| now != first)
        });
    });
}

/// A switch with spanning tree blocks a port for up to 30 s after its link comes up. With two
/// nodes, the holder can't hear anybody else in that time.
#[test]
fn a_port_that_is_blocked_after_link_up_gets_nothing() {
    isolated("a_port_that_is_blocked_after_link_up_gets_nothing", || {
        let cluster = start(2, "prefer: n1");
        wait_until("it is on the preferred node", secs(40), || wait_contact(&cluster) == 0);
        sh("ip link set n1-1 down");
        wait_until("the other node has it", secs(20), || holder(&cluster) == Some(1));
        sh("ip link set n1-1 nomaster; ip link set n1-1 up");
        let preferred = &cluster.nodes[0];
        wait_until("the link is up", secs(5), || !preferred.wait_status().addresses[0].link_down);
        let (done, _, why) = cluster.nodes[1].run_command(&["handover", "--to", "n1"]);
        assert!(!done && why.contains("doesn't hear the holder"), "{why}");
        // A preferred node gets its address back after 10 s.
        never_within("it moved", secs(13), || holder(&cluster).filter(|now| *now != 1));
        sh("ip link set n1-1 master br1");
        wait_until("it is back", secs(40), || holder(&cluster) == Some(0));
    });
}

/// A machine in the address's network repeats what the holder sent, and invents more. It doesn't
/// know the random number of the holder's process, which is only sent between the nodes.
#[test]
fn forged_hellos_change_nothing() {
    isolated("forged_hellos_change_nothing", || {
        let cluster = start(3, "");
        let stranger = Lab::separate_host("stranger");
        connect("stranger", "eth0");
        let first = wait_contact(&cluster);
        let id = |node: usize| NodeId::new(cluster.nodes[node].id()).expect("a name");
        let socket = stranger.enter(PacketSocket::open);
        let is_hello = |frame: &[u8]| frame[12..14] == HELLO_ETHERTYPE.to_be_bytes();
        let mut recorded = Vec::new();
        while recorded.len() < 9 {
            let mut frame = [0; 1500];
            let deadline = Instant::now() + secs(10);
            let length = socket.receive(&mut frame, deadline).expect("the nodes say hello");
            recorded.extend(Some(frame[..length].to_vec()).filter(|frame| is_hello(frame)));
        }
        set_port(first, DEAD);
        wait_until("another node has it", secs(30), || {
            recorded.iter().for_each(|frame| socket.send(frame));
            let all = [0, 1, 2].map(id);
            let later = clock::Instant::from_nanos(u64::MAX / 2);
            let forged = LanHello::new(
                &id(first),
                RunId([1, 0]),
                later,
                all.iter().map(|node| (node, true)),
            );
            let frame = frames::build_hello(socket.mac, &forged).expect("it fits");
            socket.send(frame.as_bytes());
            std::thread::sleep(ms(50)); // between two attempts
            holder(&cluster).is_some_and(|now| now != first)
        });
    });
}

/// Real hellos get lost in a socket that is full of copies.
#[test]
fn a_flood_of_hellos_moves_nothing() {
    isolated("a_flood_of_hellos_moves_nothing", || {
        let cluster = start(3, "");
        let (first, stranger) = (wait_contact(&cluster), Lab::separate_host("stranger"));
        connect("stranger", "eth0");
        let socket = stranger.enter(PacketSocket::open);
        let id = NodeId::new("n1").expect("a name");
        let hello = LanHello::new(&id, RunId([1, 0]), clock::now(), std::iter::empty());
        let mut frame =
            frames::build_hello(socket.mac, &hello).expect("it fits").as_bytes().to_vec();
        let mac = cluster.nodes[first].host.sh("ip -br link show eth1 | awk '{print $3}'");
        let mac = mac.trim().split(':').map(|byte| u8::from_str_radix(byte, 16).expect("hex"));
        frame.splice(..6, mac);
        // That is longer than a holder may stay unheard.
        never_within("it moved", secs(10), || {
            (0..5000).for_each(|_| socket.send(&frame));
            (!cluster.nodes[first].held()).then_some(())
        });
    });
}
