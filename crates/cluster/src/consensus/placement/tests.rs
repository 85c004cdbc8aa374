//! Which node gets an address, case by case.
#![allow(clippy::unwrap_used)]

use super::*;
use crate::consensus::types::{LeaderId, LogId, LoggedCommand};

const RULES: PlacementRules = PlacementRules {
    lease: Duration::from_millis(250),
    max_promise: Duration::from_millis(250),
    first_assignment_delay: Duration::ZERO,
};

fn id(name: &str) -> NodeId {
    NodeId::new(name).unwrap()
}

fn address(number: u8) -> IpAddr {
    IpAddr::from([192, 168, 0, number])
}

/// Three members and their addresses. `a` is the leader. `after` advances the clock.
struct Scene {
    nodes: Vec<PlacementNode>,
    addresses: Vec<PlacementAddress>,
    state: ClusterState,
    rules: PlacementRules,
    now: Instant,
    placement: Placement,
    entries: u64,
}

impl Scene {
    fn new(addresses: u8) -> Self {
        let node = |name: &str| PlacementNode {
            id: id(name),
            votes: true,
            run: 1,
            awake: true,
            stopped_run: None,
        };
        let one = |number| PlacementAddress {
            address: address(number),
            preferred_nodes: Vec::new(),
            group: None,
            is_service: false,
            max_release_time: Duration::ZERO,
            holder: None,
            held_assignment: EntryId::default(),
            is_promised: false,
            fitness: vec![Fitness::Fit; 3],
            is_settled: false,
        };
        let now = Instant::from_nanos(1 << 40);
        Self {
            nodes: ["a", "b", "c"].map(node).into(),
            addresses: (1..=addresses).map(one).collect(),
            state: ClusterState::default(),
            rules: RULES,
            now,
            placement: Placement::default(),
            entries: 0,
        }
    }

    /// The address has been assigned to this node and held there for a long time.
    fn held_by(name: &str, why: AssignmentReason) -> Self {
        let mut scene = Self::new(1);
        scene.commit(ClusterCommand::Assign {
            addresses: vec![address(1)],
            to: id(name),
            run: 1,
            reason: why,
        });
        scene.holder(name);
        assert_eq!(scene.after(0), "");
        assert_eq!(scene.after(60_000), "");
        scene
    }

    fn holder(&mut self, name: &str) {
        self.addresses[0].holder = (!name.is_empty()).then(|| id(name));
    }

    fn fitness(&mut self, of: [Fitness; 3]) {
        self.addresses[0].fitness = of.to_vec();
    }

    fn commit(&mut self, command: ClusterCommand) {
        self.entries += 1;
        let leader_id = LeaderId { term: 1, node_id: id("a") };
        let unix_secs = self.now.as_nanos() / 1_000_000_000;
        self.state.apply_command(
            &LogId { leader_id, index: self.entries },
            LoggedCommand { unix_secs, requested_by: id("a"), command },
        );
    }

    /// Returns short descriptions of the commands that are due after this many milliseconds, and
    /// commits them.
    fn after(&mut self, ms: u64) -> String {
        self.now += Duration::from_millis(ms);
        let newest = self
            .state
            .assignments
            .iter()
            .map(|(address, placed)| (*address, Assignment::from(placed)))
            .collect();
        let (me, state) = (id("a"), self.state.clone());
        let facts = PlacementFacts {
            me: &me,
            nodes: &self.nodes,
            addresses: &self.addresses,
            state: &state,
            newest_assignments: &newest,
        };
        let commands = self.placement.plan_assignments(&self.rules, self.now, &facts);
        let short = |command: &ClusterCommand| match command {
            ClusterCommand::Assign { addresses, to, run, reason: why } => {
                let mark = if *run == 1 { "" } else { "'" };
                let short = |ip: &IpAddr| {
                    let text = ip.to_string();
                    format!("{}→{to}{mark} {why:?}", text.rsplit('.').next().unwrap_or_default())
                };
                addresses.iter().map(short).collect()
            }
            other => vec![format!("{other:?}")],
        };
        let mut all: Vec<String> = commands.iter().flat_map(short).collect();
        all.sort();
        commands.into_iter().for_each(|command| self.commit(command));
        all.join(", ")
    }
}

#[test]
fn new_addresses_go_to_preferred_nodes_or_spread_from_the_leader() {
    let mut scene = Scene::new(5);
    scene.addresses[1].preferred_nodes = vec![id("b")];
    assert_eq!(scene.after(0), "1→a First, 2→b First, 3→c First, 4→a First, 5→b First");
    assert_eq!(scene.after(10), "", "it is on its way");
}

/// Without a group, the second address would go to another node.
#[test]
fn a_group_is_on_one_node() {
    let mut scene = Scene::new(3);
    scene.addresses[1..].iter_mut().for_each(|member| member.group = Some(address(2)));
    assert_eq!(scene.after(0), "1→a First, 2→b First, 3→b First");
    for (address, holder) in scene.addresses.iter_mut().zip(["a", "b", "b"]) {
        address.holder = Some(id(holder));
    }
    assert_eq!(scene.after(1000), "");
    // Another address joins the group.
    scene.addresses[0].group = Some(address(2));
    assert_eq!(scene.after(0), "2→a Together, 3→a Together");
    scene.addresses.iter_mut().for_each(|address| address.holder = Some(id("a")));
    assert_eq!(scene.after(1000), "");
    let fitness = |fitness: [Fitness; 3], scene: &mut Scene| {
        scene.addresses.iter_mut().for_each(|address| address.fitness = fitness.to_vec());
    };
    fitness([Fitness::Poor, Fitness::Fit, Fitness::Fit], &mut scene);
    assert_eq!(scene.after(0), "1→b Unfit, 2→b Unfit, 3→b Unfit");
    // b can't have one of them, so only that one is elsewhere.
    scene.addresses.iter_mut().for_each(|address| address.holder = Some(id("b")));
    fitness([Fitness::Fit; 3], &mut scene);
    scene.addresses[2].fitness = vec![Fitness::Fit, Fitness::Broken, Fitness::Fit];
    scene.addresses[2].holder = Some(id("c"));
    assert_eq!(scene.after(1000), "");
    assert_eq!(scene.after(1000), "3→c Unfit");
    assert_eq!(scene.after(1000), "");
}

#[test]
fn the_first_assignment_waits_briefly_for_a_preferred_node() {
    for (comes, first) in [(true, "1→c First"), (false, "1→a First")] {
        let mut scene = Scene::new(1);
        scene.addresses[0].preferred_nodes = vec![id("c")];
        scene.nodes[2].awake = false;
        assert_eq!(scene.after(0), "");
        assert_eq!(scene.after(400), "");
        scene.nodes[2].awake = comes;
        assert_eq!(scene.after(100), first);
    }
}

/// Meanwhile the nodes check if another machine uses the address. A node that hasn't got the new
/// configuration yet counts as fit.
#[test]
fn an_address_that_is_added_later_is_assigned_after_a_delay() {
    let mut scene = Scene::held_by("a", AssignmentReason::First);
    scene.rules.first_assignment_delay = Duration::from_millis(700);
    let added = PlacementAddress {
        address: address(2),
        preferred_nodes: vec![id("a")],
        holder: None,
        ..scene.addresses[0].clone()
    };
    scene.addresses.push(PlacementAddress {
        fitness: vec![Fitness::Broken, Fitness::Fit, Fitness::Fit],
        ..added.clone()
    });
    assert_eq!(scene.after(0), "");
    assert_eq!(scene.after(300), "");
    scene.addresses[1] = added;
    assert_eq!(scene.after(399), "");
    assert_eq!(scene.after(1), "2→a First", "the preferred node is not passed over");
}

/// The assigned node was cut off for a moment, and another node took over under the same
/// assignment. Only a new assignment ends that.
#[test]
fn an_address_returns_from_a_less_fit_node() {
    let mut scene = Scene::held_by("c", AssignmentReason::First);
    scene.fitness([Fitness::Poor, Fitness::Barred, Fitness::Fit]);
    scene.holder("a");
    assert_eq!(scene.after(1000), "", "it was assigned later");
    scene.addresses[0].held_assignment = scene.state.assignments[&address(1)].id.clone();
    assert_eq!(scene.after(0), "1→c Unfit");
    assert_eq!(scene.after(1000), "", "it is on its way");
}

#[test]
fn an_address_stays_with_a_healthy_holder() {
    let mut scene = Scene::held_by("c", AssignmentReason::Silent);
    scene.fitness([Fitness::Poor, Fitness::Barred, Fitness::Poor]);
    assert_eq!(scene.after(60_000), "", "nobody could do better");
    scene.nodes[0].awake = false;
    scene.fitness([Fitness::Fit, Fitness::Barred, Fitness::Poor]);
    assert_eq!(scene.after(60_000), "", "the better one does not answer");
}

#[test]
fn an_unfit_or_cordoned_holder_is_replaced_once() {
    for unfit in [Fitness::Barred, Fitness::Poor] {
        let mut scene = Scene::held_by("c", AssignmentReason::First);
        scene.fitness([Fitness::Poor, Fitness::Fit, unfit]);
        assert_eq!(scene.after(0), "1→b Unfit");
        assert_eq!(scene.after(1), "", "it is on its way");
        assert_eq!(
            scene.after(60_000),
            "",
            "it is assigned already, whatever keeps it from taking it"
        );
        scene.holder("b");
        assert_eq!(scene.after(60_000), "");
    }
    let mut scene = Scene::held_by("a", AssignmentReason::First);
    scene.fitness([Fitness::Broken, Fitness::Fit, Fitness::Fit]);
    assert_eq!(
        scene.after(0),
        "",
        "it is already releasing the address, and another takes it over"
    );
    scene.fitness([Fitness::Fit; 3]);
    scene.state.cordoned.insert(id("a"));
    assert_eq!(scene.after(0), "1→b Cordoned");
    scene.holder("b");
    scene.state.cordoned.clear();
    assert_eq!(scene.after(60_000), "", "nothing comes back by itself");
}

#[test]
fn a_holder_that_still_finishes_its_work_loses_the_address() {
    let mut scene = Scene::held_by("a", AssignmentReason::First);
    scene.addresses[0].max_release_time = Duration::from_secs(10);
    scene.commit(ClusterCommand::Assign {
        addresses: vec![address(1)],
        to: id("b"),
        run: 1,
        reason: AssignmentReason::Order,
    });
    assert_eq!(scene.after(0), "");
    assert_eq!(scene.after(10_499), "", "it is on its way");
    assert_eq!(scene.after(1), "1→a TookOver", "it never let go");
}

#[test]
fn a_takeover_is_recorded_after_two_leases() {
    let mut scene = Scene::held_by("a", AssignmentReason::First);
    scene.nodes[0].awake = false;
    scene.holder("");
    assert_eq!(scene.after(250), "", "the others see to it themselves");
    scene.holder("b");
    assert_eq!(scene.after(10), "");
    assert_eq!(scene.after(499), "");
    assert_eq!(scene.after(1), "1→b TookOver");
    assert_eq!(scene.after(60_000), "");
    scene.nodes[1].run = 2;
    assert_eq!(scene.after(0), "1→b' TookOver", "a new run of the same daemon");
}

#[test]
fn a_takeover_is_recorded_with_its_reason() {
    for (stopped_run, awake, fitness, reason) in [
        (Some(1), false, Fitness::Broken, "Stopped"),
        (Some(1), true, Fitness::Fit, "Stopped"), // it has been started again
        (Some(7), false, Fitness::Fit, "TookOver"), // an earlier process was stopped
        (None, true, Fitness::Broken, "Unfit"),
        (None, true, Fitness::Fit, "TookOver"), // it was lost for a moment
    ] {
        let mut scene = Scene::held_by("a", AssignmentReason::First);
        (scene.nodes[0].stopped_run, scene.nodes[0].awake) = (stopped_run, awake);
        scene.fitness([fitness, Fitness::Fit, Fitness::Fit]);
        scene.holder("b");
        assert_eq!(scene.after(0), "");
        assert_eq!(scene.after(500), format!("1→b {reason}"));
    }
}

#[test]
fn an_address_that_no_node_takes_is_reassigned() {
    let mut scene = Scene::held_by("a", AssignmentReason::First);
    scene.holder("");
    assert_eq!(scene.after(0), "");
    assert_eq!(scene.after(2249), "");
    assert_eq!(scene.after(1), "1→b Silent");
    scene.nodes.iter_mut().for_each(|node| node.awake = false);
    assert_eq!(scene.after(60_000), "", "there is nobody");
}

/// For example, because the service behind the address runs only there.
#[test]
fn an_address_that_only_nodes_without_a_vote_can_serve_is_assigned_at_once() {
    let mut scene = Scene::held_by("c", AssignmentReason::First);
    (scene.nodes[1].votes, scene.nodes[2].votes) = (false, false);
    scene.fitness([Fitness::Poor, Fitness::Fit, Fitness::Fit]);
    scene.holder("");
    scene.addresses[0].is_promised = true;
    assert_eq!(scene.after(250), "", "c may still have it");
    scene.addresses[0].is_promised = false;
    assert_eq!(scene.after(0), "1→b TookOver");
    assert_eq!(scene.after(0), "");
    assert_eq!(scene.after(499), "", "it is on its way");
    assert_eq!(scene.after(1), "1→c TookOver", "b doesn't take it");
    assert_eq!(scene.after(0), "");
    scene.fitness([Fitness::Fit; 3]);
    assert_eq!(scene.after(500), "", "a takes it by itself");
}

#[test]
fn a_leader_that_was_cut_off_moves_nothing() {
    let mut scene = Scene::held_by("b", AssignmentReason::First);
    scene.holder("");
    assert_eq!(scene.after(1500), "");
    (scene.nodes[1].awake, scene.nodes[2].awake) = (false, false);
    assert_eq!(scene.after(60_000), "");
    (scene.nodes[1].awake, scene.nodes[2].awake) = (true, true);
    assert_eq!(scene.after(2000), "", "the holder is heard again in a moment");
}

#[test]
fn only_the_configuration_moves_an_address_from_a_healthy_holder_and_only_after_a_while() {
    let mut scene = Scene::held_by("a", AssignmentReason::TookOver);
    scene.addresses[0].preferred_nodes = vec![id("c")];
    assert_eq!(scene.after(0), "");
    assert_eq!(scene.after(9999), "");
    scene.nodes[2].awake = false;
    assert_eq!(scene.after(1), "", "it went again");
    scene.nodes[2].awake = true;
    assert_eq!(scene.after(0), "");
    assert_eq!(scene.after(10_000), "1→c Preferred");
}

#[test]
fn the_first_preferred_node_that_is_ready_gets_the_address() {
    let mut scene = Scene::new(1);
    scene.addresses[0].preferred_nodes = vec![id("c"), id("b")];
    scene.nodes[2].awake = false;
    assert_eq!(scene.after(0), "", "the first one may be starting");
    assert_eq!(scene.after(500), "1→b First");
    scene.holder("b");
    assert_eq!(scene.after(60_000), "");
    scene.nodes[2].awake = true;
    assert_eq!(scene.after(0), "");
    assert_eq!(scene.after(10_000), "1→c Preferred");
    scene.holder("c");
    assert_eq!(scene.after(60_000), "", "the others are no better");
    scene.fitness([Fitness::Fit, Fitness::Fit, Fitness::Poor]);
    assert_eq!(scene.after(0), "1→b Unfit");
    scene.holder("b");
    assert_eq!(scene.after(60_000), "", "a node that is not listed is never preferred");
}

#[test]
fn an_address_returns_later_after_each_failure() {
    let mut scene = Scene::held_by("a", AssignmentReason::First);
    scene.addresses[0].preferred_nodes = vec![id("a")];
    let away = |scene: &mut Scene| {
        scene.fitness([Fitness::Poor, Fitness::Fit, Fitness::Barred]);
        assert_eq!(scene.after(1000), "1→b Unfit");
        scene.holder("b");
        scene.fitness([Fitness::Fit, Fitness::Fit, Fitness::Barred]);
        assert_eq!(scene.after(1000), "");
        let steps = (1..1000).find(|_| scene.after(1000) == "1→a Preferred");
        scene.holder("a"); // and it fails at once
        steps
    };
    assert_eq!(
        [(); 9].map(|()| away(&mut scene)),
        [10, 20, 40, 80, 160, 320, 640, 640, 640].map(Some)
    );
    scene.after(3_600_000);
    assert_eq!(away(&mut scene), Some(10), "after a calm hour it counts from the start");
}

/// A bad cable: the node is lost for a moment, another takes over, and a new leader may follow.
#[test]
fn an_address_settles_on_the_steadiest_node() {
    let mut scene = Scene::held_by("a", AssignmentReason::First);
    scene.addresses[0].preferred_nodes = vec![id("a"), id("b")];
    for seconds in [10, 20, 40] {
        scene.nodes[0].awake = false;
        scene.holder("b");
        assert_eq!(scene.after(0), "");
        assert_eq!(scene.after(500), "1→b TookOver");
        scene.nodes[0].awake = true;
        scene.placement = Placement::default();
        assert_eq!(scene.after(0), "");
        assert_eq!(scene.after(seconds * 1000 - 1), "");
        assert_eq!(scene.after(1), "1→a Preferred");
        scene.holder("a");
        assert_eq!(scene.after(0), "");
    }
    scene.fitness([Fitness::Poor, Fitness::Poor, Fitness::Fit]);
    assert_eq!(scene.after(1000), "1→c Unfit");
    scene.holder("c");
    scene.fitness([Fitness::Fit; 3]);
    assert_eq!(scene.after(0), "");
    assert_eq!(scene.after(10_000), "1→b Preferred", "it doesn't wait for a");
    scene.holder("b");
    scene.fitness([Fitness::Fit, Fitness::Poor, Fitness::Fit]);
    assert_eq!(scene.after(1000), "1→c Unfit", "a is preferred, but failed too often");
}

#[test]
fn an_order_has_priority_until_the_holder_fails() {
    let mut scene = Scene::held_by("b", AssignmentReason::Order);
    scene.addresses[0].preferred_nodes = vec![id("a")];
    assert_eq!(scene.after(0), "");
    assert_eq!(scene.after(60_000), "");
    scene.holder("c");
    assert_eq!(scene.after(0), "");
    assert_eq!(scene.after(500), "1→c TookOver");
    assert_eq!(scene.after(0), "");
    assert_eq!(scene.after(10_000), "1→a Preferred");
}

#[test]
fn a_holder_may_not_leave_if_no_other_node_can_serve_the_address() {
    let mut scene = Scene::held_by("a", AssignmentReason::First);
    let newest = BTreeMap::new();
    for (fitness, leaves, serves) in [
        ([Fitness::Fit, Fitness::Barred, Fitness::Broken], false, false),
        ([Fitness::Fit, Fitness::Barred, Fitness::Poor], true, false),
        ([Fitness::Poor, Fitness::Barred, Fitness::Poor], true, true),
        ([Fitness::Fit, Fitness::Fit, Fitness::Poor], true, true),
    ] {
        scene.fitness(fitness);
        let facts = PlacementFacts {
            me: &id("b"),
            nodes: &scene.nodes,
            addresses: &scene.addresses,
            state: &scene.state,
            newest_assignments: &newest,
        };
        let may = |serves| can_leave(&facts, address(1), &id("a"), serves);
        assert_eq!((may(false), may(true)), (leaves, serves), "{fitness:?}");
    }
}

#[test]
fn orders_are_refused_with_the_reason() {
    let mut scene = Scene::held_by("a", AssignmentReason::First);
    scene.fitness([Fitness::Fit, Fitness::Broken, Fitness::Barred]);
    let newest = BTreeMap::new();
    let ask = |scene: &Scene, number, to: Option<&str>| {
        let facts = PlacementFacts {
            me: &id("a"),
            nodes: &scene.nodes,
            addresses: &scene.addresses,
            state: &scene.state,
            newest_assignments: &newest,
        };
        plan_ordered_move(&facts, address(number), to.map(id).as_ref())
            .map_err(|why| why.replace("192.168.0.", ""))
    };
    let refused = |why: &str| Err(why.to_string());
    assert_eq!(ask(&scene, 1, Some("a")), refused("a already has 1"));
    assert_eq!(ask(&scene, 1, Some("x")), refused("x is not a member of this cluster"));
    assert_eq!(ask(&scene, 2, None), refused("2 is not in the configuration of the leader, a"));
    assert_eq!(ask(&scene, 1, None), refused("no other node can take 1 at the moment"));
    assert_eq!(
        ask(&scene, 1, Some("b")),
        refused(
            "b can't take 1: its network link is down, a required service fails, or it is stopping"
        )
    );
    scene.state.cordoned.insert(id("c"));
    assert_eq!(ask(&scene, 1, Some("c")), refused("c is cordoned"));
    scene.nodes[1].awake = false;
    assert_eq!(
        ask(&scene, 1, Some("b")),
        refused("b does not answer, or has just started: try again in a few seconds")
    );
    scene.state.cordoned.clear();
    scene.fitness([Fitness::Fit, Fitness::Fit, Fitness::Poor]);
    let no_service = "c can't serve 1: the service behind it doesn't answer there, or that node doesn't hear the holder in the network of the address. `kube-vip status` there says which";
    assert_eq!(
        [None, Some("c")].map(|to| ask(&scene, 1, to)),
        [refused(no_service), refused(no_service)]
    );
    scene.fitness([Fitness::Poor; 3]);
    assert_eq!(
        ask(&scene, 1, None),
        Ok((id("c"), 1)),
        "the service answers nowhere, so all nodes are equal"
    );
}

#[test]
fn a_full_node_gets_no_more_addresses_of_services() {
    let mut scene = Scene::new(2);
    scene.commit(ClusterCommand::Assign {
        addresses: (0..MAX_NODE_ADDRESSES as u32).map(|n| n.to_be_bytes().into()).collect(),
        to: id("a"),
        run: 1,
        reason: AssignmentReason::First,
    });
    for address in &mut scene.addresses {
        address.fitness = vec![Fitness::Fit, Fitness::Poor, Fitness::Broken];
    }
    scene.addresses[0].is_service = true;
    assert_eq!(scene.after(0), "1→b First, 2→a First");
}
