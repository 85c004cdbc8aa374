//! Nodes with a secret, and attackers: some use a node's address, others sit between two nodes.

use crate::peers::recorder::{ack, greeting, id, note, plain_frame, spec};
use crate::peers::virtual_time::{LEASE, MEMBERS, Node, cluster, hosts, start, until_heard};
use crate::peers::world::{Host, Port, World};
use kube_vip_cluster::peers::frame::{FrameBody, PREAMBLE};
use kube_vip_cluster::peers::{PeerStream, PeerTransport, Route};
use kube_vip_cluster::requests::PeerRequest;
use kube_vip_common::encoding::encode;
use kube_vip_common::secret::ClusterSecret;
use kube_vip_sys::runtime::spawn;
use std::cell::{Cell, RefCell};
use std::net::IpAddr;
use std::rc::Rc;
use std::time::Duration;

const ONE: ClusterSecret = ClusterSecret::new([1; 32]);
const OTHER: ClusterSecret = ClusterSecret::new([2; 32]);
const A: IpAddr = MEMBERS[0].1;
const B: IpAddr = MEMBERS[1].1;

/// Another program connects from a node's address and sends these messages. Returns what it receives.
fn pose(
    world: &Rc<World>,
    nodes: &[Node; 3],
    (from, to): (IpAddr, IpAddr),
    sender: Vec<Vec<u8>>,
) -> Vec<u8> {
    let (host, heard) = (world.host(), Rc::new(RefCell::new(Vec::new())));
    let (into, port) = (heard.clone(), Port::stolen(world, from));
    host.inside(|| {
        spawn(async move {
            let Ok(stream) = port.connect((to, 10000).into()).await else { return };
            for part in sender {
                let _ = stream.write(&part).await;
            }
            let mut bytes = Vec::new();
            while stream.read(&mut bytes).await.is_ok() {
                into.borrow_mut().append(&mut bytes);
            }
        });
    });
    let [a, b, c] = hosts(nodes.each_ref());
    world.run_for(&[a, b, c, &host], Duration::from_secs(10));
    heard.take()
}

/// Returns the first message from b to a if there is no secret.
fn greeting_of_b() -> Vec<u8> {
    greeting(&spec("b", &MEMBERS, LEASE), "a")
}

fn assert_undisturbed(world: &Rc<World>, nodes: &[Node; 3]) {
    let all = hosts(nodes.each_ref());
    assert_eq!(nodes.each_ref().map(Node::problems), [0; 3]);
    until_heard(world, &nodes[1], &nodes[0], &all);
    assert!(!nodes[0].has_heard("b disconnected"), "the connection of b is the old one");
}

#[test]
fn a_nodes_address_is_useless_without_the_secret() {
    let world = Rc::new(World::default());
    let nodes = cluster(&world, &[ONE]);
    let harmful = [greeting_of_b(), plain_frame(FrameBody::Message(note(666)))].concat();
    for attempt in [
        harmful.clone(),
        [&PREAMBLE[..], &[1; 32], &harmful[40..]].concat(),
        [&PREAMBLE[..], &[1; 32], &[0, 0, 16, 0], &[0xff; 4096]].concat(),
        harmful[..40].to_vec(),
    ] {
        let heard = pose(&world, &nodes, (B, A), vec![attempt]);
        assert!(heard.len() <= 8 + 32 + 4, "more than a challenge and an empty frame");
    }
    let heard = |nodes: &[Node; 3]| nodes[0].has_heard("b note 666");
    assert!(!heard(&nodes));
    assert_undisturbed(&world, &nodes);

    let world = Rc::new(World::default());
    let open = cluster(&world, &[]);
    pose(&world, &open, (B, A), vec![harmful]);
    assert!(heard(&open), "without a secret the address is all that counts");
}

/// Records what a sends to b and sends it again. Returns true if b accepts the same note twice.
fn can_be_replayed(secrets: &[ClusterSecret]) -> bool {
    let world = Rc::new(World::default());
    let nodes = cluster(&world, secrets);
    nodes[0].send_note("b", 7);
    world.run(&hosts(nodes.each_ref()), || nodes[1].has_heard("a note 7"));
    let mut writes = world.writes.take();
    let connection = writes.last().expect("the note").3;
    writes.retain(|(from, .., on)| (*from, *on) == (A, connection));
    assert!(writes[0].2.starts_with(&PREAMBLE), "a has called b");
    pose(&world, &nodes, (A, B), writes.into_iter().map(|(_, _, bytes, _)| bytes).collect());
    if !secrets.is_empty() {
        assert_undisturbed(&world, &nodes);
    }
    nodes[1].count("a note 7") > 1
}

#[test]
fn a_recorded_connection_can_not_be_replayed() {
    assert!(!can_be_replayed(&[ONE]));
    assert!(can_be_replayed(&[]), "without a secret it is");
}

#[test]
fn nodes_with_a_secret_send_nothing_readable() {
    let is_readable = |secrets| {
        let world = Rc::new(World::default());
        let nodes = cluster(&world, secrets);
        let datagram = record_datagram(&world, &nodes, 1, "a");
        let writes = world.writes.take().into_iter().map(|(_, _, bytes, _)| bytes);
        [writes.flatten().collect(), datagram]
            .map(|bytes| bytes.windows(4).any(|text| text == b"\":{\""))
    };
    assert_eq!((is_readable(&[]), is_readable(&[ONE])), ([true; 2], [false; 2]));
}

/// Applies each of these changes to the 1st, 2nd, 3rd … message from b to a.
#[test]
fn an_attacker_in_the_middle_can_only_break_the_connection() {
    let flip = |at: usize| {
        move |mut bytes: Vec<u8>| {
            let at = at % bytes.len();
            bytes[at] ^= 1;
            bytes
        }
    };
    type Change = Box<dyn Fn(Vec<u8>) -> Vec<u8>>;
    let changes: [(&str, Change); 6] = [
        ("cut", Box::new(|bytes| bytes[..bytes.len() - 1].to_vec())),
        ("left out", Box::new(|_| Vec::new())),
        ("repeated", Box::new(|bytes| bytes.repeat(2))),
        ("a bit of its length", Box::new(flip(3))),
        ("a bit of its mark", Box::new(flip(9))),
        ("a bit of its end", Box::new(flip(usize::MAX / 2))),
    ];
    for (what, change) in changes {
        let change = Rc::new(change);
        for nth in 0..8 {
            let world = Rc::new(World::default());
            let (seen, change) = (Cell::new(0), change.clone());
            let meddle = move |from, to, bytes: Vec<u8>| {
                let count = seen.get();
                seen.set(count + usize::from((from, to) == (B, A)));
                if (from, to, count) == (B, A, nth) { change(bytes) } else { bytes }
            };
            world.attacker.replace(Some(Box::new(meddle)));
            let nodes = start(&world, [&[ONE]; 3]);
            let all = hosts(nodes.each_ref());
            for number in 0..20 {
                nodes[1].send_note("a", number);
                world.run_for(&all, LEASE / 5);
            }
            world.run_for(&all, LEASE * 4);
            nodes[1].send_note("a", 20);
            world.run_for(&all, LEASE);
            let heard = nodes[0].heard.borrow();
            let notes: Vec<u64> = heard
                .iter()
                .filter_map(|heard| heard.strip_prefix("b note ")?.parse().ok())
                .collect();
            assert!(
                notes.is_sorted_by(|one, next| one < next) && notes.ends_with(&[20]),
                "{what}, {nth}: {notes:?}"
            );
        }
    }
}

#[test]
fn different_and_missing_secrets_are_reported_on_both_nodes() {
    let world = Rc::new(World::default());
    let nodes = start(&world, [&[ONE], &[OTHER], &[]]);
    world.run_for(&hosts(nodes.each_ref()), Duration::from_secs(5));
    let why = |node: usize, of: &str| {
        let peers = nodes[node].peers();
        peers
            .into_iter()
            .find(|peer| peer.id == id(of))
            .and_then(|peer| peer.problem)
            .expect("no connection")
            .error
    };
    for (node, of) in [(0, "b"), (1, "a")] {
        assert!(
            why(node, of).starts_with("the peer has a different secret. Copy"),
            "{}",
            why(node, of)
        );
    }
    assert!(why(0, "c").starts_with("only this node has a secret. Copy"), "{}", why(0, "c"));
    assert!(
        why(2, "a").starts_with("the peer has a secret and this node has none. Copy"),
        "{}",
        why(2, "a")
    );
    assert!(nodes.iter().all(|node| node.heard.borrow().is_empty()));
}

#[test]
fn a_secret_is_replaced_without_a_pause() {
    let world = Rc::new(World::default());
    let nodes = cluster(&world, &[ONE]);
    let all: [&Rc<Host>; 3] = hosts(nodes.each_ref());
    for secrets in [vec![ONE, OTHER], vec![OTHER]] {
        for node in &nodes {
            node.configure(|settings| settings.secrets = secrets.clone());
            for (from, to) in [(0, 1), (1, 2), (2, 0)] {
                let took = until_heard(&world, &nodes[from], &nodes[to], &all);
                assert!(took <= Duration::from_millis(50), "{took:?}");
            }
        }
    }
    world.run(&all, || nodes.iter().all(|node| node.problems() == 0));
    let stranger = Node::start_with(&world, 2, 9, &[ONE]);
    world.run_for(&[all[0], all[1], &stranger.host], Duration::from_secs(2));
    assert_eq!(stranger.problems(), 2, "the old one has no meaning any more");
}

/// The secret changes at every possible moment of the first messages.
#[test]
fn a_handshake_fails_if_its_secret_is_removed_meanwhile() {
    for (old, new) in [(vec![ONE], vec![OTHER]), (vec![], vec![ONE])] {
        for micros in (0..2000).step_by(100) {
            let world = Rc::new(World::default());
            let nodes = start(&world, [&old; 3]);
            let all = hosts(nodes.each_ref());
            world.run_for(&all, Duration::from_micros(micros));
            nodes[0].configure(|settings| settings.secrets = new.clone());
            world.run_for(&all, LEASE);
            nodes[0].send_note("b", 7);
            nodes[1].send_note("a", 7);
            world.run_for(&all, Duration::from_millis(10));
            let heard = [nodes[0].has_heard("b note 7"), nodes[1].has_heard("a note 7")];
            assert_eq!(heard, [false; 2], "the secret went after {micros} µs");
        }
    }
}

#[test]
fn reconnecting_does_not_allow_more_requests_at_once() {
    let world = Rc::new(World::default());
    let nodes = cluster(&world, &[]);
    let mut asks = greeting_of_b();
    for number in 0..100 {
        let never_answered = PeerRequest::GetReport;
        asks.extend(plain_frame(FrameBody::Request(number, never_answered.into())));
    }
    for _ in 0..5 {
        pose(&world, &nodes, (B, A), vec![asks.clone()]);
    }
    let asked = nodes[0].count("b asks");
    assert!((1..=16).contains(&asked), "{asked}");
}

/// Counts the connections of a flood.
#[derive(Default)]
struct Flood {
    accepted: Cell<u32>,
    ended: Cell<u32>,
}

/// Opens connections to a that never send anything.
fn start_flood(world: &Rc<World>, host: &Rc<Host>, from: IpAddr, count: u32) -> Rc<Flood> {
    let flood = Rc::new(Flood::default());
    host.inside(|| {
        for _ in 0..count {
            let (port, flood) = (Port::stolen(world, from), flood.clone());
            spawn(async move {
                let Ok(stream) = port.connect((A, 10000).into()).await else { return };
                let _ = stream.read(&mut Vec::new()).await;
                flood.accepted.set(flood.accepted.get() + 1);

                while stream.read(&mut Vec::new()).await.is_ok() {}
                flood.ended.set(flood.ended.get() + 1);
            });
        }
    });
    flood
}

#[test]
fn a_flood_of_connections_is_accepted_slowly() {
    let world = Rc::new(World::default());
    let (nodes, attacker) = (cluster(&world, &[]), world.host());
    let flood = start_flood(&world, &attacker, [10, 0, 0, 66].into(), 5000);

    let [a, b, c] = hosts(nodes.each_ref());
    world.run_for(&[a, b, c, &attacker], Duration::from_millis(100));
    assert!((1..500).contains(&flood.accepted.get()), "{} were let in", flood.accepted.get());
}

#[test]
fn a_flood_only_displaces_its_own_handshakes() {
    for from in [[10, 0, 0, 66].into(), MEMBERS[2].1] {
        let world = Rc::new(World::default());
        let (nodes, attacker) = (cluster(&world, &[ONE]), world.host());
        let [a, b, c] = hosts(nodes.each_ref());
        let slow_peer = start_flood(&world, &attacker, B, 1);
        world.run_for(&[a, b, c, &attacker], Duration::from_millis(100));

        let flood = start_flood(&world, &attacker, from, 1000);
        world.run_for(&[a, b, c, &attacker], Duration::from_secs(1));
        assert_eq!(flood.accepted.get(), 1000);
        assert!(flood.ended.get() >= 930, "only {} of {from} were ended", flood.ended.get());
        assert_eq!((slow_peer.accepted.get(), slow_peer.ended.get()), (1, 0));
    }
}

/// Sends a datagram to a. Returns what a makes of it.
fn inject(world: &World, nodes: &[Node; 3], from: IpAddr, datagram: &[u8]) -> Vec<String> {
    nodes[0].heard.take();
    world.send_datagram(from, A, datagram);
    world.run_for(&hosts(nodes.each_ref()), Duration::from_millis(2));
    nodes[0].heard.take()
}

/// Returns a datagram that one node has sent to another.
fn record_datagram(world: &World, nodes: &[Node; 3], from: usize, to: &str) -> Vec<u8> {
    nodes[from].send_datagram(to, 7);
    world.run_for(&hosts(nodes.each_ref()), Duration::from_millis(1));
    world.last_datagram.take()
}

#[test]
fn forged_datagrams_are_ignored() {
    let world = Rc::new(World::default());
    let nodes = cluster(&world, &[ONE]);
    let good = record_datagram(&world, &nodes, 1, "a");
    assert_eq!(inject(&world, &nodes, B, &good), ["b ack 7 by Datagram"]);
    let from_a = record_datagram(&world, &nodes, 0, "b");
    let mut forged = vec![
        (MEMBERS[2].1, good.clone()),
        (B, record_datagram(&world, &nodes, 1, "c")),
        (B, [&good[..8], &from_a[8..]].concat()), // sent back
        (B, [&good[..8], &encode(&ack(7)).unwrap()].concat()), // not encrypted
    ];
    forged.extend((0..good.len()).map(|length| (B, good[..length].to_vec())));
    for bit in 0..good.len() * 8 {
        let mut flipped = good.clone();
        flipped[bit / 8] ^= 1 << (bit % 8);
        forged.push((B, flipped));
    }
    for (from, datagram) in forged {
        let heard = inject(&world, &nodes, from, &datagram);
        assert!(heard.is_empty(), "a forged datagram counts: {datagram:?} from {from}");
    }
}

#[test]
fn a_datagram_from_an_earlier_connection_is_ignored() {
    let world = Rc::new(World::default());
    let nodes = cluster(&world, &[ONE]);
    let old = record_datagram(&world, &nodes, 1, "a");
    nodes[1].configure(|settings| drop(settings.members.remove(0)));
    nodes[1].configure(|_| {});
    world.run_for(&hosts(nodes.each_ref()), LEASE);
    assert_eq!(inject(&world, &nodes, B, &old), [""; 0]);
    let new = record_datagram(&world, &nodes, 1, "a");
    assert_eq!(inject(&world, &nodes, B, &new), ["b ack 7 by Datagram"]);
}

/// Anybody can repeat a datagram, and a repeated return would end a later grant.
#[test]
fn only_heartbeats_and_their_acknowledgements_count_as_datagrams() {
    let world = Rc::new(World::default());
    let nodes = cluster(&world, &[ONE]);
    nodes[1].host.inside(|| nodes[1].links.send(&id("a"), note(1), Route::Datagram));
    nodes[1].send_datagram("a", 2);
    world.run_for(&hosts(nodes.each_ref()), LEASE);
    assert_eq!(nodes[0].heard.take(), ["b ack 2 by Datagram"], "another datagram counts");
}
