//! Nodes a to e in one network, in which frames between some of them are lost.

use super::*;

const LAN: u32 = 7;

fn at(ms: u64) -> Instant {
    Instant::from_nanos(1_000_000_000_000 + ms * 1_000_000)
}

fn id(n: usize) -> NodeId {
    NodeId::new(["a", "b", "c", "d", "e"][n]).expect("a good name")
}

fn run(n: usize) -> RunId {
    RunId([100 + n as u64, 7])
}

struct Scene {
    nodes: Vec<LanContacts>,
    now: Instant,
}

impl Scene {
    fn new(count: usize) -> Self {
        Self { nodes: vec![LanContacts::default(); count], now: at(0) }
    }

    /// Lets some seconds pass. `passes` tells whether frames from one node reach another.
    fn after(&mut self, seconds: u64, passes: impl Fn(usize, usize) -> bool) -> &mut Self {
        let peers: Vec<NodeId> = (0..self.nodes.len()).map(id).collect();
        for _ in 0..seconds {
            for from in 0..self.nodes.len() {
                // the nodes don't send at the same time
                self.now += Duration::from_millis(1000 / self.nodes.len() as u64);
                let hello = self.nodes[from].make_hello(self.now, LAN, &id(from), run(from));
                for to in (0..self.nodes.len()).filter(|to| *to != from && passes(from, *to)) {
                    let peers = peers.iter().enumerate().map(|(n, id)| (id, run(n)));
                    self.nodes[to].on_hello(self.now, LAN, hello, &id(to), peers);
                }
            }
        }
        self
    }

    /// Returns the nodes that could take an address from the holder.
    fn takers(&self, holder: usize) -> String {
        let ids: Vec<NodeId> = (0..self.nodes.len()).map(id).collect();
        let can_take = |n: &usize| {
            let others = others(&ids, *n);
            self.nodes[*n].can_take(self.now, LAN, &others, Some(&ids[holder]))
        };
        (0..ids.len())
            .filter(|n| *n != holder)
            .filter(can_take)
            .map(|n| ids[n].to_string())
            .collect()
    }

    /// An unheard holder keeps the address if no other node is better off.
    fn keeps(&self, holder: usize) -> bool {
        let ids: Vec<NodeId> = (0..self.nodes.len()).map(id).collect();
        self.nodes[holder].can_keep(self.now, LAN, &others(&ids, holder))
            || self.takers(holder).is_empty()
    }
}

fn others(ids: &[NodeId], me: usize) -> Vec<LanNode> {
    let others = ids.iter().filter(|id| **id != ids[me]);
    others.map(|id| LanNode { id: id.clone(), present_since: at(0) }).collect()
}

const ALL: fn(usize, usize) -> bool = |_, _| true;

/// Frames pass only between nodes on the same side.
fn split(sides: &'static str) -> impl Fn(usize, usize) -> bool {
    move |a, b| sides.as_bytes()[a] == sides.as_bytes()[b]
}

#[test]
fn an_address_leaves_a_holder_that_nobody_hears() {
    // The sides of the nodes, the nodes that could take the address, and whether a keeps it.
    for (sides, takers, keeps) in [
        ("111", "bc", true),
        ("122", "bc", false),
        ("123", "", true), // e.g. Wi-Fi with client isolation
        ("112", "b", true),
        ("11", "b", true),
        ("12", "", true),   // either of the two may have the problem
        ("1122", "", true), // no side is better off
        ("1222", "bcd", false),
        ("11222", "cde", false),
        ("11122", "bc", true),
        ("12345", "", true),
    ] {
        let mut scene = Scene::new(sides.len());
        scene.after(9, ALL).after(9, split(sides));
        assert_eq!((scene.takers(0).as_str(), scene.keeps(0)), (takers, keeps), "{sides}");
        scene = Scene::new(sides.len());
        scene.after(9, split(sides));
        assert_eq!(
            (scene.takers(0).as_str(), scene.keeps(0)),
            (takers, keeps),
            "{sides}, since the start"
        );
    }
}

#[test]
fn both_directions_count() {
    let deaf = |_, to| to != 0;
    let mute = |from, _| from != 0;
    for passes in [deaf, mute] as [fn(usize, usize) -> bool; 2] {
        let mut scene = Scene::new(3);
        scene.after(9, ALL).after(9, passes);
        assert_eq!((scene.takers(0).as_str(), scene.keeps(0)), ("bc", false));
        assert_eq!(scene.takers(1), "c", "the holder is b");
    }
}

/// c hears the holder, b doesn't.
#[test]
fn a_node_that_does_not_hear_the_holder_gets_nothing() {
    let mut scene = Scene::new(3);
    scene.after(9, ALL).after(9, |a, b| a + b != 1);
    assert_eq!((scene.takers(0).as_str(), scene.keeps(0)), ("c", true));
}

/// At any time, an address moves only if the holder doesn't keep it, although others could take it.
#[test]
fn nothing_moves_while_contact_begins_or_returns() {
    for count in 2..=5 {
        for sides in ["11111", "12222", "12345"] {
            let mut scene = Scene::new(count);
            scene.after(9, split(sides));
            let had_reason = !scene.keeps(0);
            for second in 0..9 {
                scene.after(1, ALL);
                assert!(had_reason && second < 2 || scene.keeps(0), "{count}, {sides}, {second} s");
            }
        }
    }
}

#[test]
fn a_node_that_has_just_returned_does_not_count_against_the_holder() {
    let others = [LanNode { id: id(1), present_since: at(0) }];
    let can_keep = |ms| LanContacts::default().can_keep(at(ms), LAN, &others);
    assert!(can_keep(3000) && !can_keep(9000));
}

#[test]
fn a_link_that_was_down_has_no_contact_at_first() {
    let mut scene = Scene::new(3);
    scene.after(9, ALL);
    scene.nodes[1].keep_only(&BTreeSet::new());
    assert_eq!(scene.takers(0), "c");
    assert_eq!(scene.after(1, ALL).takers(0), "c", "contact has to last");
    assert_eq!(scene.after(5, ALL).takers(0), "bc");
}

#[test]
fn forged_and_repeated_hellos_are_ignored() {
    let (a, b) = (id(0), id(1));
    let hears = |hellos: &[(u64, LanHello)]| {
        let mut contacts = LanContacts::default();
        for (second, hello) in hellos {
            contacts.on_hello(at(second * 1000), LAN, *hello, &a, [(&b, run(1))].into_iter());
        }
        contacts.hears(at(hellos.last().map_or(0, |(second, _)| second * 1000)), LAN, &b)
    };
    let hello = |run, ms| LanHello::new(&b, run, at(ms), std::iter::once((&a, true)));
    assert!(hears(&[(0, hello(run(1), 0))]));
    assert!(!hears(&[(0, hello(run(2), 0))]), "the sender doesn't know b's random number");
    assert!(hears(&[(0, hello(run(1), 0)), (60, hello(run(1), 60_000))]));
    assert!(!hears(&[(0, hello(run(1), 0)), (60, hello(run(1), 0))]), "recorded");
    let to_another = LanHello::new(&b, run(1), at(0), std::iter::once((&b, true)));
    assert!(!hears(&[(0, to_another)]), "b doesn't hear a");
}
