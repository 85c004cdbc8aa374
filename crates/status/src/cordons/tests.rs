use super::survey::{BackendSurvey, Consent, Objection, Surveys};
use super::*;
use std::collections::VecDeque;

const SECOND: Duration = Duration::from_secs(1);

fn name(host: usize, port: Option<u16>) -> BackendName {
    BackendName { host: format!("web{host}"), port }
}

fn order(cordons: &mut Cordons, backend: BackendName, is_cordoned: bool, time: Duration) {
    assert!(cordons.merge(cordons.make_order(backend, is_cordoned, 1.into(), time)));
}

#[test]
fn an_order_outranks_those_that_its_node_knows_and_older_ones_that_it_has_missed() {
    let mut one_node = Cordons::default();
    order(&mut one_node, name(1, None), true, SECOND * 1000);
    order(&mut one_node, name(1, None), false, SECOND);
    assert_eq!(one_node.backends(), [], "although the clock was set back");

    // This node has missed both orders.
    let mut other_node = Cordons::default();
    order(&mut other_node, name(1, None), true, SECOND * 1001);
    assert!(one_node.merge(other_node.clone()) && !other_node.merge(one_node.clone()));
    assert_eq!(one_node.backends(), [name(1, None)]);
}

#[test]
fn no_number_of_lifted_cordons_pushes_out_one_in_force() {
    let mut cordons = Cordons::default();
    order(&mut cordons, name(0, None), true, SECOND);
    for host in 1..MAX_ORDERS + 10 {
        order(&mut cordons, name(host, None), false, SECOND);
    }
    assert_eq!((cordons.orders.len(), cordons.backends()), (MAX_ORDERS, vec![name(0, None)]));
}

/// Nodes that pass their lists on as the daemon does: on each new connection, and after each change.
struct World {
    nodes: Vec<Cordons>,
    disks: Vec<Cordons>,
    /// The messages on each open connection, for each direction.
    links: Vec<Link>,
}

struct Link {
    from: usize,
    to: usize,
    messages: VecDeque<Cordons>,
}

impl World {
    fn merge(&mut self, node: usize, orders: Cordons) {
        if self.nodes[node].merge(orders) {
            for link in self.links.iter_mut().filter(|link| link.from == node) {
                link.messages.push_back(self.nodes[node].clone());
            }
        }
    }

    fn connect(&mut self, one_node: usize, other_node: usize) {
        self.links.retain(|link| {
            ![[one_node, other_node], [other_node, one_node]].contains(&[link.from, link.to])
        });
        for (from, to) in [(one_node, other_node), (other_node, one_node)] {
            self.links.push(Link { from, to, messages: [self.nodes[from].clone()].into() });
        }
    }

    fn deliver(&mut self, index: usize) {
        let Some(link) = self.links.get_mut(index) else { return };
        let Some(orders) = link.messages.pop_front() else { return };
        let to = link.to;
        self.merge(to, orders);
    }
}

#[test]
fn after_partitions_and_restarts_all_nodes_have_the_same_cordons() {
    for seed in 0..300 {
        let mut random = fastrand::Rng::with_seed(seed);
        let count = random.usize(2..=5);
        let empty = vec![Cordons::default(); count];
        let mut world = World { nodes: empty.clone(), disks: empty, links: Vec::new() };

        for _ in 0..200 {
            let node = random.usize(..count);
            match random.u8(..10) {
                0 | 1 => {
                    // Boards without a battery start with the same wrong time.
                    let time = SECOND * random.u32(..2);
                    let backend = name(random.usize(..3), random.bool().then_some(80));
                    let id = (node as u64).into();
                    world.merge(
                        node,
                        world.nodes[node].make_order(backend, random.bool(), id, time),
                    );
                }
                2 => world.connect(node, (node + random.usize(1..count)) % count),
                3 => world.links.retain(|link| link.from != node && link.to != node),
                4 => world.disks[node] = world.nodes[node].clone(),
                5 => {
                    // A power cut loses what wasn't saved yet.
                    world.links.retain(|link| link.from != node && link.to != node);
                    world.nodes[node] = world.disks[node].clone();
                }
                _ => world.deliver(random.usize(..=world.links.len())),
            }
        }

        // Only neighbours are connected in the end.
        let known = world.nodes.clone();
        for node in 1..count {
            world.connect(node - 1, node);
        }
        while let Some(index) = world.links.iter().position(|link| !link.messages.is_empty()) {
            world.deliver(index);
        }

        let result = &world.nodes[0];
        assert!(world.nodes.iter().all(|cordons| cordons == result), "seed {seed}");
        for lost in known.iter().flat_map(|cordons| &cordons.orders) {
            let mut winners = result.orders.iter().filter(|order| order.backend == lost.backend);
            assert!(winners.any(|winner| winner.counter >= lost.counter), "seed {seed}: {lost:?}");
        }
    }
}

fn surveys(of_second_node: BackendSurvey) -> Surveys {
    let by_node = [(1.into(), BackendSurvey::default()), (2.into(), of_second_node)].into();
    Surveys { backend: name(1, Some(80)), by_node, silent: Vec::new() }
}

#[test]
fn each_flag_only_lifts_its_own_objection_of_any_node() {
    let surveys = surveys(BackendSurvey {
        dependent_balancers: ["web".into()].into(),
        switching_balancers: ["db".into()].into(),
        ..BackendSurvey::default()
    });
    let objection = |force, close| surveys.find_objection(Consent { force, close });

    assert_eq!(objection(false, true), Some(Objection::LastBackend("web".into())));
    assert_eq!(objection(true, false), Some(Objection::CutsConnections("db".into())));
    assert_eq!(objection(true, true), None);
}

#[test]
fn an_uncordon_lifts_no_cordon_of_another_backend() {
    let [own, other_spelling, whole_machine, foreign] =
        [name(1, Some(80)), name(2, Some(80)), name(1, None), name(3, None)];
    let surveys = surveys(BackendSurvey {
        cordons: [other_spelling.clone(), whole_machine.clone()].into(),
        other_cordons: [whole_machine.clone()].into(),
        ..BackendSurvey::default()
    });

    let in_force = vec![own.clone(), other_spelling.clone(), whole_machine, foreign];
    assert_eq!(surveys.list_cordons_to_lift(in_force), [own, other_spelling]);
}
