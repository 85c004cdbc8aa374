//! Nodes with a secret, and attackers: some use a node's own address, others sit between two nodes.

use crate::recorder::{id, question, spec};
use crate::virtual_time::{LEASE, MEMBERS, Node, hosts, until_heard};
use crate::world::{Host, Port, World};
use kube_vip_cluster::consensus::{ClusterCommand, ConsensusRequest};
use kube_vip_cluster::peers::frame::{self, FrameBody, PREAMBLE};
use kube_vip_cluster::peers::{PeerHello, PeerStream, PeerTransport};
use kube_vip_common::secret::ClusterSecret;
use kube_vip_holds::SenderInfo;
use kube_vip_sys::runtime::spawn;
use std::cell::{Cell, RefCell};
use std::net::IpAddr;
use std::rc::Rc;
use std::time::Duration;

const ONE: ClusterSecret = ClusterSecret::new([1; 32]);
const OTHER: ClusterSecret = ClusterSecret::new([2; 32]);
const A: IpAddr = MEMBERS[0].1;
const B: IpAddr = MEMBERS[1].1;

fn start(world: &Rc<World>, secrets: [&[ClusterSecret]; 3]) -> [Node; 3] {
    [0, 1, 2].map(|me| Node::start_with(world, me, me as u64 + 1, secrets[me]))
}

fn cluster(world: &Rc<World>, secrets: &[ClusterSecret]) -> [Node; 3] {
    let nodes = start(world, [secrets; 3]);
    world.run(&hosts(nodes.each_ref()), || nodes.iter().all(|node| node.problems() == 0));
    nodes
}

/// Another program with b's address connects to a and sends these messages. Returns what it
/// receives.
fn pose_as_b(world: &Rc<World>, nodes: &[Node; 3], sender: Vec<Vec<u8>>) -> Vec<u8> {
    let (host, heard) = (world.host(), Rc::new(RefCell::new(Vec::new())));
    let (into, port) = (heard.clone(), Port::stolen(world, B));
    host.inside(|| {
        spawn(async move {
            let Ok(stream) = port.connect((A, 10000).into()).await else { return };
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
    let spec = spec("b", &MEMBERS, LEASE);
    let mut bytes = [&PREAMBLE[..], &[0; 32]].concat();
    let sender = SenderInfo { run: 666, ..SenderInfo::default() };
    assert!(frame::append_frame(
        &mut bytes,
        None,
        &sender,
        &FrameBody::Hello(PeerHello::new(&spec, &spec.members, &id("a")))
    ));
    bytes
}

fn assert_undisturbed(world: &Rc<World>, nodes: &[Node; 3]) {
    let all = hosts(nodes.each_ref());
    assert_eq!(nodes.each_ref().map(Node::problems), [0; 3]);
    assert_eq!(
        until_heard(world, &nodes[1], &nodes[0], &all),
        Duration::from_millis(1),
        "the connection of b is the old one"
    );
}

#[test]
fn a_nodes_address_is_useless_without_the_secret() {
    let world = Rc::new(World::default());
    let nodes = cluster(&world, &[ONE]);
    let mut harmful = greeting_of_b();
    assert!(frame::append_frame(
        &mut harmful,
        None,
        &SenderInfo::default(),
        &FrameBody::Message(question(666))
    ));
    for attempt in [
        harmful.clone(),
        [&harmful[..40], &[0, 0, 16, 0], &[0xff; 4096]].concat(),
        harmful[..40].to_vec(),
    ] {
        let heard = pose_as_b(&world, &nodes, vec![attempt]);
        assert_eq!(heard.len(), 4 + 32 + 16, "a random number and a name that says nothing");
    }
    let heard =
        |nodes: &[Node; 3]| nodes[0].heard.borrow().iter().any(|(_, heard)| heard.contains("666"));
    assert!(!heard(&nodes));
    assert_undisturbed(&world, &nodes);

    let world = Rc::new(World::default());
    let open = cluster(&world, &[]);
    pose_as_b(&world, &open, vec![harmful]);
    assert!(heard(&open), "without a secret the address is all that counts");
}

/// Records what b sends to a and sends it again. Returns true if a accepts the same question twice.
fn can_be_replayed(secrets: &[ClusterSecret]) -> bool {
    let world = Rc::new(World::default());
    let nodes = cluster(&world, secrets);
    nodes[1].send_question("a", 7);
    world.run(&hosts(nodes.each_ref()), || nodes[0].has_heard("b question 7"));
    let all = world.writes.take();
    let call = all
        .iter()
        .rfind(|(from, to, bytes, _)| (*from, *to) == (B, A) && bytes.starts_with(&PREAMBLE));
    let call = call.expect("b calls a").3;
    let said = all
        .into_iter()
        .filter(|(from, .., on)| (*from, *on) == (B, call))
        .map(|(_, _, bytes, _)| bytes)
        .collect();
    pose_as_b(&world, &nodes, said);
    let heard = nodes[0].heard.borrow().iter().filter(|(_, heard)| heard == "b question 7").count();
    if !secrets.is_empty() {
        assert_undisturbed(&world, &nodes);
    }
    heard > 1
}

#[test]
fn a_recorded_connection_can_not_be_replayed() {
    assert!(!can_be_replayed(&[ONE]));
    assert!(can_be_replayed(&[]), "without a secret it is");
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
        for nth in 0..6 {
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
                nodes[1].send_question("a", number);
                world.run_for(&all, LEASE / 5);
            }
            world.run(&all, || nodes.iter().all(|node| node.problems() == 0));
            let heard = nodes[0].heard.borrow();
            let questions: Vec<u64> = heard
                .iter()
                .filter_map(|(_, heard)| heard.strip_prefix("b question ")?.parse().ok())
                .collect();
            assert!(
                questions.is_sorted_by(|one, next| one < next) && questions.ends_with(&[19]),
                "{what}, {nth}: {questions:?}"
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
        let peers = nodes[node].links.peers();
        peers
            .into_iter()
            .find(|peer| peer.id == id(of))
            .and_then(|peer| peer.problem)
            .expect("no connection")
    };
    for (node, of) in [(0, "b"), (1, "a")] {
        assert!(why(node, of).starts_with("it has a different secret: copy"), "{}", why(node, of));
    }
    assert!(
        why(0, "c").starts_with("this node has a secret and it has none: copy"),
        "{}",
        why(0, "c")
    );
    assert!(
        why(2, "a").starts_with("it has a secret and this node has none: copy"),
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
            node.host.inside(|| node.links.set_secrets(secrets.clone()));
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
            nodes[0].host.inside(|| nodes[0].links.set_secrets(new.clone()));
            world.run_for(&all, Duration::from_secs(1));
            nodes[0].send_question("b", 7);
            nodes[1].send_question("a", 7);
            world.run_for(&all, Duration::from_millis(10));
            let heard = [nodes[0].has_heard("b question 7"), nodes[1].has_heard("a question 7")];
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
        let never_answered =
            ConsensusRequest::Write(ClusterCommand::SetCordon { node: id("a"), is_cordoned: true });
        assert!(frame::append_frame(
            &mut asks,
            None,
            &SenderInfo::default(),
            &FrameBody::Request(number, never_answered)
        ));
    }
    for _ in 0..5 {
        pose_as_b(&world, &nodes, vec![asks.clone()]);
    }
    let asked = nodes[0].heard.borrow().iter().filter(|(_, heard)| heard == "b asks").count();
    assert!((1..=16).contains(&asked), "{asked}");
}

#[test]
fn a_flood_of_connections_is_accepted_slowly() {
    let world = Rc::new(World::default());
    let nodes = cluster(&world, &[]);
    let (flood, ended) = (world.host(), Rc::new(Cell::new(0)));
    flood.inside(|| {
        for _ in 0..5000 {
            let (port, ended) = (Port::stolen(&world, [10, 0, 0, 66].into()), ended.clone());
            spawn(async move {
                let Ok(stream) = port.connect((A, 10000).into()).await else { return };
                let _ = stream.read(&mut Vec::new()).await;
                ended.set(ended.get() + 1); // it was disconnected because it sent nothing
            });
        }
    });
    let [a, b, c] = hosts(nodes.each_ref());
    world.run_for(&[a, b, c, &flood], Duration::from_millis(2100));
    assert!((1..500).contains(&ended.get()), "{} were let in within 100 ms", ended.get());
}
