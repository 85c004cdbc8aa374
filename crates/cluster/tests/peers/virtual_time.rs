//! Measures exactly how long things take and how much is sent, on a virtual clock.

use crate::recorder::{Recorder, answer, id, question, spec};
use crate::world::{Host, Port, World};
use kube_vip_cluster::peers::{PeerNetwork, PeerNetworkSettings};
use kube_vip_common::secret::ClusterSecret;
use kube_vip_holds::SenderInfo;
use kube_vip_sys::clock::Instant;
use std::cell::RefCell;
use std::net::IpAddr;
use std::rc::Rc;
use std::time::Duration;

pub const LEASE: Duration = Duration::from_millis(250);
pub const MEMBERS: [(&str, IpAddr); 3] = [
    ("a", IpAddr::V4(std::net::Ipv4Addr::new(10, 0, 0, 1))),
    ("b", IpAddr::V4(std::net::Ipv4Addr::new(10, 0, 0, 2))),
    ("c", IpAddr::V4(std::net::Ipv4Addr::new(10, 0, 0, 3))),
];

pub struct Node {
    pub host: Rc<Host>,
    pub links: Rc<PeerNetwork>,
    pub heard: Rc<RefCell<Vec<(Instant, String)>>>,
}

impl Node {
    pub fn start(world: &Rc<World>, me: usize, run: u64) -> Self {
        Self::start_with(world, me, run, &[])
    }

    pub fn start_with(world: &Rc<World>, me: usize, run: u64, secrets: &[ClusterSecret]) -> Self {
        let spec = PeerNetworkSettings {
            secrets: secrets.to_vec(),
            ..spec(MEMBERS[me].0, &MEMBERS, LEASE)
        };
        Self::start_as(world, me, SenderInfo { run, ..SenderInfo::default() }, spec)
    }

    fn start_as(
        world: &Rc<World>,
        me: usize,
        sender: SenderInfo,
        spec: PeerNetworkSettings,
    ) -> Self {
        let (host, heard) = (world.host(), Rc::<RefCell<Vec<_>>>::default());
        let (told, clock) = (heard.clone(), world.clone());
        let recorder =
            Recorder { sender, on_event: move |what| told.borrow_mut().push((clock.now(), what)) };
        let port = Port::open(world, MEMBERS[me].1);
        let links = host.inside(|| PeerNetwork::start_with(port, spec, Rc::new(recorder)));
        Self { host, links, heard }
    }

    pub fn send_question(&self, to: &str, number: u64) {
        self.host.inside(|| self.links.send(&id(to), question(number)));
    }

    pub fn has_heard(&self, what: &str) -> bool {
        self.heard.borrow().iter().any(|(_, heard)| heard == what)
    }

    pub fn problems(&self) -> usize {
        self.links.peers().iter().filter(|peer| peer.problem.is_some()).count()
    }
}

pub fn hosts<const N: usize>(nodes: [&Node; N]) -> [&Rc<Host>; N] {
    nodes.map(|node| &node.host)
}

/// Starts three nodes and waits until they are connected.
fn cluster(world: &Rc<World>) -> [Node; 3] {
    let nodes = [0, 1, 2].map(|me| Node::start(world, me, me as u64 + 1));
    world.run(&hosts(nodes.each_ref()), || nodes.iter().all(|node| node.problems() == 0));
    nodes
}

/// Sends a question with each heartbeat until one arrives. Returns how long that took.
pub fn until_heard(world: &World, from: &Node, to: &Node, all: &[&Rc<Host>]) -> Duration {
    let (since, name) = (world.now(), to.links_name());
    let number = since.as_nanos();
    let heard = format!("{} question {number}", from.links_name());
    while !to.has_heard(&heard) {
        from.send_question(name, number);
        world.run_for(all, Duration::from_millis(1));
    }
    world.now() - since
}

impl Node {
    pub fn links_name(&self) -> &'static str {
        let others: Vec<String> =
            self.links.peers().iter().map(|peer| peer.id.to_string()).collect();
        MEMBERS
            .iter()
            .map(|(name, _)| *name)
            .find(|name| !others.iter().any(|other| other == name))
            .expect("one is missing")
    }
}

#[test]
fn a_starting_node_connects_at_once_however_long_it_was_away() {
    let world = Rc::new(World::default());
    let [a, b, c] = cluster(&world);
    let two = hosts([&a, &b]);
    drop(c.host); // closes its sockets
    world.run_for(&two, Duration::from_secs(60));
    assert_eq!((a.problems(), b.problems()), (1, 1));
    let c = Node::start(&world, 2, 9);
    let all = hosts([&a, &b, &c]);
    let took = [(&c, &a), (&a, &c), (&b, &c)].map(|(from, to)| until_heard(&world, from, to, &all));
    assert!(took.iter().sum::<Duration>() <= Duration::from_millis(6), "{took:?}");
    assert_eq!([&a, &b, &c].map(Node::problems), [0; 3]);
}

/// The connections of the old machine were never closed.
#[test]
fn a_rebooted_machine_connects_at_once_though_its_peers_did_not_notice() {
    let world = Rc::new(World::default());
    let [a, b, c] = cluster(&world);
    world.run_for(&hosts([&a, &b]), Duration::from_secs(1)); // c's host is frozen
    let again = Node::start(&world, 2, 9);
    let all = hosts([&a, &b, &again]);
    world.run_for(&all, Duration::from_millis(3));
    assert!([&a, &b, &again].iter().all(|node| node.problems() == 0));
    let took = [(&again, &a), (&a, &again), (&b, &again)]
        .map(|(from, to)| until_heard(&world, from, to, &all));
    assert!(took.iter().sum::<Duration>() <= Duration::from_millis(6), "{took:?}");
    drop(c);
}

#[test]
fn after_any_interruption_nodes_reconnect_within_two_leases() {
    for cut in [100, 300, 1000, 3200, 5000, 60_000].map(Duration::from_millis) {
        let world = Rc::new(World::default());
        let nodes = cluster(&world);
        let [a, b, _] = &nodes;
        let all = hosts(nodes.each_ref());
        world.cut.replace(vec![[MEMBERS[0].1, MEMBERS[1].1]]);
        let healed = world.now() + cut;
        while world.now() < healed {
            a.send_question("b", 1);
            b.send_question("a", 1);
            world.run_for(&all, LEASE / 5);
        }
        world.cut.take();
        let took = [(a, b), (b, a)].map(|(from, to)| until_heard(&world, from, to, &all));
        println!("cut for {cut:?}: {took:?}");
        assert!(took.iter().all(|took| *took <= LEASE * 2), "cut for {cut:?}: {took:?}");
    }
}

#[test]
fn only_idle_connections_carry_a_few_pings() {
    let world = Rc::new(World::default());
    let nodes = cluster(&world);
    let [a, b, _] = &nodes;
    let all = hosts(nodes.each_ref());
    world.writes.take();
    world.run_for(&all, Duration::from_secs(60));
    let idle = world.writes.take().len();
    assert!(
        (2 * 6 * 8..=2 * 6 * 12).contains(&idle),
        "{idle} writes on six idle connections in a minute"
    );

    for number in 0..1200 {
        a.send_question("b", number);
        world.run(&all, || b.has_heard(&format!("a question {number}")));
        b.host.inside(|| b.links.send(&id("a"), answer(number)));
        world.run_for(&all, LEASE / 5);
    }
    let writes = world.writes.take();
    let between = writes.iter().filter(|(from, to, ..)| {
        [MEMBERS[0].1, MEMBERS[1].1].iter().all(|ip| ip == from || ip == to)
    });
    let between = between.count();
    assert!(
        (2400..=2400 + 2 * 12).contains(&between),
        "{between} writes between two that talk: the other connection is idle"
    );
}

/// It may have lost its log and only knows the members in its configuration file. So it must not
/// even hear from a leader with a different list.
#[test]
fn a_node_without_a_log_accepts_only_peers_with_its_members() {
    for (empty, problems) in [(false, 0), (true, 1)] {
        let world = Rc::new(World::default());
        let two = spec("a", &MEMBERS[..2], LEASE);
        let a = Node::start_as(&world, 0, SenderInfo { run: 1, ..SenderInfo::default() }, two);
        let b = Node::start_as(
            &world,
            1,
            SenderInfo { run: 2, has_no_log: empty, ..SenderInfo::default() },
            spec("b", &MEMBERS, LEASE),
        );
        world.run_for(&hosts([&a, &b]), Duration::from_secs(5));
        assert_eq!(a.problems(), problems, "empty: {empty}");
    }
}

#[test]
fn adding_and_removing_members_does_not_disturb_the_others() {
    let world = Rc::new(World::default());
    let [a, b, c] = cluster(&world);
    let all = hosts([&a, &b, &c]);
    let without_c = spec("a", &MEMBERS[..2], LEASE).members;
    let before = a.links.peers()[0].last_contact;
    a.host.inside(|| a.links.set_members(without_c));
    world.run(&all, || c.problems() == 1);
    a.send_question("c", 1);
    assert_eq!((a.links.peers().len(), a.problems(), b.problems()), (1, 0, 0));
    assert_eq!(a.links.peers()[0].last_contact, before, "no new greeting");
    a.host.inside(|| a.links.set_members(spec("a", &MEMBERS, LEASE).members));
    world.run(&all, || a.problems() == 0 && c.problems() == 0);
    a.send_question("c", 2);
    world.run(&all, || c.has_heard("a question 2"));
    assert!(!c.has_heard("a question 1"));
}
