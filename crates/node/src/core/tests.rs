//! One or three nodes whose keepers, disks and peers reply at once.

use super::*;
use kube_vip_holds::{CandidateMessage, Epoch, RouterEntry, Tiebreaker};
use kube_vip_keeper::Rival;

const HOST: MacAddress = [2; 6];
const TIMING: Timing =
    Timing { heartbeat: ms(50), lease: ms(250), removal_time: Duration::ZERO, is_fenced: true };
const LONG_TIMING: Timing = Timing { lease: ms(5000), ..TIMING };

const fn ms(count: u64) -> Duration {
    Duration::from_millis(count)
}

fn ip(last: u8) -> IpAddr {
    [10, 0, 0, last].into()
}

fn id(node: usize) -> NodeId {
    (node as u64).into()
}

fn plain(last: u8) -> VipSettings {
    VipSettings {
        address: ip(last),
        source: HoldSource::Sessions,
        has_hooks: true,
        has_unable_hook: true,
        is_service: false,
        anchor: None,
        preference: 0,
        needs_partner: false,
        patience: Duration::ZERO, // these tests use a missing link as the simplest obstacle
    }
}

fn group() -> [VipSettings; 2] {
    [1, 2].map(|last| VipSettings { anchor: Some(ip(1)), ..plain(last) })
}

fn report(address: IpAddr, report: KeeperReport) -> Input {
    Input::Vip(address, VipInput::Keeper(report))
}

fn link(last: u8, up: bool) -> Input {
    report(ip(last), KeeperReport::Link { up })
}

fn service(found: Option<(Obstacle, Scope)>) -> Input {
    Input::Health([(ip(1), found.into_iter().collect())].into())
}

struct Scene {
    cores: Vec<Core>,
    now: Instant,
    /// Another machine answers for this VIP.
    in_use: Option<IpAddr>,
    are_keepers_frozen: bool,
    is_udp_blocked: bool,
    /// Messages from the first node to the second one are lost.
    cuts: Vec<(usize, NodeId)>,
    probe_count: usize,
    /// The nodes that have repeated their announcements.
    announcers: Vec<usize>,
    /// The keys of the hooks that have run, except those that announce a move.
    hooks: Vec<&'static str>,
}

impl Scene {
    /// Starts nodes that can have three VIPs each. No time has passed yet.
    fn new(count: usize, vips: &[VipSettings]) -> Self {
        let now = Instant::from_nanos(1 << 50);
        let voter_sets = vec![(0..count).map(id).collect()];
        let members = Members { voter_sets, ..Members::default() };
        let start = |node| {
            let settings = CoreSettings {
                me: id(node),
                run: RunId([node as u64, 7]),
                timing: Timings { fenced: TIMING, unfenced: TIMING },
                saved_lease: Some(TIMING.lease),
                max_vips: 3,
            };
            let mut core = Core::new(settings, now);
            core.handle(Input::Vips(vips.to_vec()), now);
            core.handle(Input::Members(members.clone()), now);
            for peer in (0..count).filter(|peer| *peer != node) {
                core.handle(Input::Peer(id(peer), PeerEvent::Connected), now);
            }
            core
        };
        let cores = (0..count).map(start).collect();
        Self {
            cores,
            now,
            in_use: None,
            are_keepers_frozen: false,
            is_udp_blocked: false,
            cuts: Vec::new(),
            probe_count: 0,
            announcers: Vec::new(),
            hooks: Vec::new(),
        }
    }

    fn settled(count: usize, vips: &[VipSettings]) -> Self {
        let mut scene = Self::new(count, vips);
        scene.after(2000);
        scene
    }

    fn tell(&mut self, node: usize, input: Input) -> &mut Self {
        self.cores[node].handle(input, self.now);
        self
    }

    fn after(&mut self, millis: u64) -> &mut Self {
        let end = self.now + ms(millis);
        for _ in 0..1_000_000 {
            let mut nodes = 0..self.cores.len();
            if let Some((node, output)) =
                nodes.find_map(|n| Some((n, self.cores[n].poll_output()?)))
            {
                self.carry_out(node, output);
                continue;
            }
            let deadlines = self.cores.iter().map(Core::next_deadline).zip(0..);
            let (deadline, node) = deadlines.min().unwrap();
            self.now = deadline.clamp(self.now, end);
            if deadline > end {
                return self;
            }
            self.tell(node, Input::Timeout);
        }
        panic!("the nodes never come to rest");
    }

    fn carry_out(&mut self, node: usize, output: Output) {
        match output {
            Output::Send(to, ..) if self.cuts.contains(&(node, to.clone())) => {}
            Output::Send(.., Route::Datagram) if self.is_udp_blocked => {}
            Output::Send(to, message, route) => {
                let event = PeerEvent::Message(message, route);
                self.tell(to.as_str().parse().unwrap(), Input::Peer(id(node), event));
            }
            // Each node has a lock of its own, like a machine that was removed from its pair.
            Output::ToRouter(_, RouterFrame::Read(echo)) => {
                self.tell(node, Input::Tiebreaker(CandidateInput::Echo(echo)));
            }
            Output::ToRouter(_, RouterFrame::Write) => {}
            Output::Announce => self.announcers.push(node),
            Output::SaveLease(_) => _ = self.tell(node, Input::LeaseSaved),
            Output::Vip(address, Action::Keeper(order)) => self.obey(node, address, order),
            Output::Vip(address, Action::ResetClients) => {
                self.tell(node, Input::Vip(address, VipInput::ClientsReset));
            }
            Output::Vip(vip, Action::RunHook(hook @ (Hook::Gaining | Hook::Losing), hold)) => {
                self.tell(node, Input::Vip(vip, VipInput::HookEnded(hook, hold.id)));
            }
            Output::Vip(_, Action::RunHook(hook, _)) => self.hooks.push(hook.key()),
            Output::Vip(..) | Output::Deadline(..) => {}
        }
    }

    fn obey(&mut self, node: usize, address: IpAddr, order: KeeperOrder) {
        let (why, took) = (RemovalReason::Released, Duration::ZERO);
        self.probe_count += usize::from(order == KeeperOrder::Probe);
        let reply = match order {
            _ if self.are_keepers_frozen => return,
            KeeperOrder::Hold { hold, .. } => KeeperReport::Held { hold, took },
            KeeperOrder::Release { hold } => KeeperReport::Removed { hold, why, took },
            KeeperOrder::Expire { hold } => {
                KeeperReport::Removed { hold, why: RemovalReason::Deadline, took }
            }
            KeeperOrder::Probe => KeeperReport::Probing,
            KeeperOrder::CloseConnections => return,
        };
        self.tell(node, report(address, reply));
        if order == KeeperOrder::Probe && self.in_use == Some(address) {
            self.tell(node, report(address, KeeperReport::Conflict { mac: HOST }));
        }
    }

    /// Loses all messages from and to these nodes for half a lease, so many times.
    fn drop_out(&mut self, nodes: &[usize], times: usize) -> &mut Self {
        for _ in 0..times {
            self.share_steadiness();
            for &node in nodes {
                self.cut_off(node);
            }
            self.after(125).cuts.clear();
            self.after(170);
        }
        self
    }

    /// Loses every fourth heartbeat of a node, for 20 leases.
    fn lose_single_heartbeats(&mut self, node: usize) -> &mut Self {
        let lasting_cuts = self.cuts.len();
        for _ in 0..25 {
            self.share_steadiness();
            self.cut_off(node);
            self.after(50).cuts.truncate(lasting_cuts);
            self.after(150);
        }
        self
    }

    fn cut_off(&mut self, node: usize) {
        for other in 0..self.cores.len() {
            self.cuts.extend([(node, id(other)), (other, id(node))]);
        }
    }

    fn share_steadiness(&mut self) {
        for node in 0..self.cores.len() {
            let is_steady = self.cores[node].silences.steadiness == Steadiness::Steady;
            let facts =
                NodeFacts { is_steady, holders: [(ip(1), None)].into(), ..Default::default() };
            for other in (0..self.cores.len()).filter(|other| *other != node) {
                self.tell(other, Input::PeerFacts(id(node), facts.clone().into()));
            }
        }
    }

    fn holder(&self, last: u8) -> Option<usize> {
        let holds = |core: &Core| core.vip(ip(last)).and_then(LocalVip::held_since).is_some();
        let mut holders = (0..self.cores.len()).filter(|node| holds(&self.cores[*node]));
        holders.next().inspect(|_| assert_eq!(holders.next(), None, "split brain"))
    }

    fn fitness(&self, node: usize, last: u8) -> Fitness {
        self.cores[node].entries[&ip(last)].offer.unwrap().fitness
    }

    /// Lets the keeper of the only node remove the first VIP by itself.
    fn lose(&mut self, why: RemovalReason) -> &mut Self {
        let hold = self.cores[0].vip(ip(1)).unwrap().hold.id;
        self.tell(0, report(ip(1), KeeperReport::Removed { hold, why, took: Duration::ZERO }))
    }
}

#[test]
fn a_single_node_does_not_take_an_address_that_another_machine_uses() {
    let mut scene = Scene::new(1, &[plain(1)]);
    scene.in_use = Some(ip(1));
    assert_eq!(scene.after(60_000).holder(1), None);
    assert!(scene.probe_count <= 8, "{} probes", scene.probe_count);
    scene.in_use = None;
    assert_eq!(scene.after(14_000).holder(1), Some(0));
    scene.tell(0, report(ip(1), KeeperReport::Conflict { mac: HOST }));
    assert_eq!(scene.after(1000).holder(1), Some(0), "a claim doesn't end a hold");
}

/// A hold that was ordered sooner could expire with the others, again and again.
#[test]
fn after_a_missed_deadline_no_vip_resumes_until_all_are_gone() {
    let mut scene = Scene::settled(1, &[plain(1), plain(2)]);
    scene.are_keepers_frozen = true;
    scene.lose(RemovalReason::Deadline).after(10);
    assert_eq!(scene.cores[0].vip(ip(1)).unwrap().stage, Stage::Idle);

    scene.are_keepers_frozen = false;
    let hold = scene.cores[0].vip(ip(2)).unwrap().hold.id;
    scene.obey(0, ip(2), KeeperOrder::Expire { hold });
    scene.after(10);
    assert_eq!([scene.holder(1), scene.holder(2)], [Some(0); 2]);
}

#[test]
fn a_failover_does_not_wait_for_a_probe() {
    let mut scene = Scene::settled(3, &[plain(1)]);
    let first = scene.after(10_000).holder(1).unwrap();
    let next = scene.tell(first, link(1, false)).after(1).holder(1);
    assert!(next.is_some_and(|next| next != first), "{next:?}");
    assert_eq!(scene.probe_count, 3, "one at each start");
}

/// A node without a fence has such a lease. Its session ends earlier on one voter than on the other.
#[test]
fn a_failover_from_the_only_node_with_a_long_lease_does_not_wait_for_a_probe() {
    for order in [[1, 2], [2, 1]] {
        let mut scene = Scene::settled(3, &[plain(1)]);
        let first = scene.holder(1).unwrap();
        for node in 0..3 {
            scene.tell(node, Input::Timing(Timings { fenced: TIMING, unfenced: LONG_TIMING }));
        }
        scene
            .tell(first, Input::Timing(Timings { fenced: LONG_TIMING, unfenced: LONG_TIMING }))
            .after(10_000);
        for step in order {
            scene.after(300).cuts.push((first, id((first + step) % 3)));
        }
        assert!(scene.after(10_000).holder(1).is_some_and(|next| next != first));
        assert_eq!(scene.probe_count, 3, "one at each start");
    }
}

#[test]
fn a_voter_grants_no_longer_lease_than_its_own_file_has() {
    let mut scene = Scene::settled(3, &[plain(1)]);
    let holder = scene.holder(1).unwrap();
    scene
        .tell(holder, Input::Timing(Timings { fenced: LONG_TIMING, unfenced: LONG_TIMING }))
        .after(10_000);
    let core = &scene.cores[holder];
    let deadline = core.deadline(core.vip(ip(1)).unwrap());
    assert!(deadline <= scene.now + TIMING.lease, "it relies on the lease of its own file");
}

#[test]
fn a_cluster_that_was_founded_anew_leaves_alone_what_still_answers() {
    let mut scene = Scene::settled(3, &[plain(1)]);
    let first = scene.after(10_000).holder(1).unwrap();
    for node in 0..3 {
        scene.tell(node, Input::Bootstrapped);
    }
    scene.in_use = Some(ip(1));
    assert_eq!(scene.tell(first, link(1, false)).after(5000).holder(1), None);
}

#[test]
fn an_address_that_was_removed_and_configured_again_is_taken() {
    for is_keeper_first in [false, true] {
        let mut scene = Scene::settled(1, &[plain(1)]);
        if is_keeper_first {
            assert_eq!(scene.lose(RemovalReason::NotConfigured).after(10).holder(1), None);
        }
        scene.tell(0, Input::Vips(Vec::new())).after(5000);
        assert!(scene.cores[0].is_idle() && scene.cores[0].vip(ip(1)).is_none());
        assert_eq!(scene.tell(0, Input::Vips(vec![plain(1)])).after(2000).holder(1), Some(0));
    }
}

#[test]
fn a_cordoned_node_keeps_its_address_but_takes_no_new_one() {
    let mut scene = Scene::settled(1, &[plain(1)]);
    scene.tell(0, Input::Obstacle(Obstacle::Cordoned, true));
    scene.tell(0, Input::Vips(vec![plain(1), plain(2)])).after(2000);
    assert_eq!((scene.holder(1), scene.holder(2)), (Some(0), None));
    scene.tell(0, Input::Obstacle(Obstacle::Cordoned, false));
    assert_eq!(scene.after(2000).holder(2), Some(0));
}

#[test]
fn the_worst_obstacle_gives_the_fitness() {
    let mut scene = Scene::settled(1, &[plain(1)]);
    let foreign = |present| report(ip(1), KeeperReport::Foreign { present });
    for (step, (input, fitness, holder)) in [
        (service(Some((Obstacle::HealthCheck, Scope::Taking))), Fitness::Fit, Some(0)),
        (service(Some((Obstacle::HealthCheck, Scope::Always))), Fitness::Poor, Some(0)),
        (Input::Obstacle(Obstacle::Witness, true), Fitness::Cordoned, Some(0)),
        (link(1, false), Fitness::Unable, None),
        (link(1, true), Fitness::Cordoned, None),
        (service(Some((Obstacle::StrictCheck, Scope::Taking))), Fitness::Unable, None),
        (service(None), Fitness::Cordoned, None),
        (foreign(true), Fitness::Unable, None),
        (Input::Obstacle(Obstacle::Witness, false), Fitness::Unable, None),
        (foreign(false), Fitness::Fit, Some(0)),
        (
            Input::SourceObstacle(HoldSource::Sessions, Some(Obstacle::GoProgram)),
            Fitness::Unable,
            None,
        ),
        (Input::Obstacle(Obstacle::Stopping, true), Fitness::Stopping, None),
    ]
    .into_iter()
    .enumerate()
    {
        scene.tell(0, input).after(2000);
        assert_eq!((scene.fitness(0, 1), scene.holder(1)), (fitness, holder), "step {step}");
    }
    assert!(scene.cores[0].is_idle());
}

#[test]
fn unable_is_the_last_hook_only_while_a_fault_keeps_the_vip_away() {
    let failing = || service(Some((Obstacle::HealthCheck, Scope::Always)));
    let strict = |scope| service(Some((Obstacle::StrictCheck, scope)));
    let steps = [
        (strict(Scope::Always), ""), // it hasn't been checked yet
        (service(None), "gained"),
        (failing(), ""), // no other node is better
        (link(1, false), "lost unable"),
        (link(1, true), "gained"),
        (strict(Scope::Taking), ""),
        (strict(Scope::Always), "lost unable"),
        (link(1, false), ""),
        (link(1, true), ""),
        (strict(Scope::Taking), "lost"),
        (Input::Obstacle(Obstacle::Cordoned, true), ""),
        (Input::Obstacle(Obstacle::NoAddress, true), "unable"),
        (Input::Obstacle(Obstacle::NoAddress, false), "lost"),
        (Input::Obstacle(Obstacle::NoRoute, true), "unable"),
        (Input::Obstacle(Obstacle::Stopping, true), ""),
    ];

    let mut scene = Scene::new(1, &[plain(1)]);
    for (step, (input, expected)) in steps.into_iter().enumerate() {
        scene.tell(0, input).after(2000);
        assert_eq!(std::mem::take(&mut scene.hooks).join(" "), expected, "step {step}");
    }
}

#[test]
fn a_frozen_keeper_gets_no_hold_until_it_replies_again() {
    let mut scene = Scene::settled(1, &[plain(1)]);
    (scene.are_keepers_frozen, scene.probe_count) = (true, 0);
    scene.lose(RemovalReason::KeeperUnresponsive).after(60_000);
    assert_eq!((scene.cores[0].is_idle(), scene.probe_count), (true, 1));
    scene.are_keepers_frozen = false;
    assert_eq!(scene.tell(0, report(ip(1), KeeperReport::Probing)).after(2000).holder(1), Some(0));
}

#[test]
fn a_keeper_that_does_not_reply_to_a_probe_gives_up_the_grant() {
    let mut scene = Scene::new(1, &[plain(1)]);
    scene.are_keepers_frozen = true;
    scene.after(5000);
    assert_eq!((scene.cores[0].is_idle(), scene.fitness(0, 1)), (true, Fitness::Unable));
    scene.are_keepers_frozen = false;
    assert_eq!(scene.after(7000).holder(1), Some(0));
}

#[test]
fn a_group_leaves_together_if_another_node_can_have_all() {
    for broken in [1, 2] {
        let mut scene = Scene::settled(3, &group());
        let first = scene.after(2000).holder(1).unwrap();
        assert_eq!(scene.holder(2), Some(first));
        let next = scene.tell(first, link(broken, false)).after(2000).holder(1).unwrap();
        assert_eq!((scene.holder(2), next == first), (Some(next), false));
    }
}

#[test]
fn a_node_without_others_keeps_what_is_left_of_a_group() {
    let mut scene = Scene::settled(1, &group());
    scene.tell(0, link(2, false)).after(2000);
    assert_eq!((scene.holder(1), scene.holder(2)), (Some(0), None));
}

#[test]
fn an_address_that_a_stranger_uses_does_not_count_against_its_group() {
    let mut scene = Scene::new(1, &group());
    scene.in_use = Some(ip(2));
    assert_eq!(scene.after(2000).fitness(0, 1), Fitness::Fit);
    assert_eq!(scene.tell(0, link(2, false)).fitness(0, 1), Fitness::Poor);
    assert_eq!(scene.tell(0, link(2, true)).fitness(0, 1), Fitness::Fit);
}

#[test]
fn a_full_node_takes_no_more_addresses_of_services() {
    let mut all: Vec<_> = (1..=5).map(|n| VipSettings { is_service: true, ..plain(n) }).collect();
    let held = |scene: &Scene| (1..=6).filter(|n| scene.holder(*n).is_some()).collect::<Vec<_>>();
    let mut scene = Scene::settled(1, &all);
    let first = held(&scene);
    assert_eq!(first.len(), 3);
    all.retain(|settings| settings.address != ip(first[0]));
    assert_eq!(held(scene.tell(0, Input::Vips(all.clone())).after(3000)).len(), 3);
    all.push(plain(6));
    assert_eq!(scene.tell(0, Input::Vips(all)).after(3000).holder(6), Some(0), "no Service");
}

/// One of the other two voters grants nothing, so the node needs its own vote.
#[test]
fn a_node_with_a_duplicate_does_not_count_on_its_own_vote() {
    let mut scene = Scene::settled(3, &[plain(1)]);
    let holder = scene.holder(1).unwrap();
    let (other, absent) = ((holder + 1) % 3, (holder + 2) % 3);
    scene.tell(other, link(1, false)).tell(absent, link(1, false));
    scene.tell(absent, Input::Members(Members::default()));
    scene.tell(holder, Input::NodeAddressConflict(HOST));
    scene.tell(holder, report(ip(1), KeeperReport::Conflict { mac: HOST }));
    scene.tell(holder, report(ip(1), KeeperReport::Rival(Rival { mac: [4; 6], goes_first: true })));
    assert_eq!(scene.after(2000).holder(1), Some(holder), "it keeps what it has");
    scene.tell(holder, rival(true));
    assert_eq!(scene.after(27_000).holder(1), None, "the twin has the VIP too");
    assert_eq!(scene.after(4000).holder(1), Some(holder), "the twin is gone");
    scene.tell(holder, Input::NodeAddressConflict(HOST)).tell(holder, link(1, false)).after(1);
    assert_eq!(scene.tell(holder, link(1, true)).after(5000).holder(1), None, "it takes nothing");
}

#[test]
fn heartbeats_wake_no_task() {
    let mut scene = Scene::settled(3, &[plain(1), plain(2)]);
    let versions = |scene: &Scene| scene.cores.iter().map(|core| core.version).collect::<Vec<_>>();
    let before = versions(scene.after(5000));
    assert_eq!(versions(scene.after(60_000)), before);
    assert_ne!(versions(scene.tell(0, link(1, false))), before);
}

/// A connection can be replaced before the driver has sent anything.
#[test]
fn nothing_for_an_earlier_connection_is_sent_on_a_newer_one() {
    let mut scene = Scene::new(2, &[plain(1)]);
    scene.tell(0, Input::Peer(id(1), PeerEvent::Disconnected));
    scene.tell(0, Input::Peer(id(1), PeerEvent::Connected));
    let hellos = std::iter::from_fn(|| scene.cores[0].poll_output()).filter(|output| {
        matches!(output, Output::Send(_, PeerMessage::Candidate(CandidateMessage::Hello { .. }), _))
    });
    assert_eq!(hellos.count(), 1, "a message has outlived its connection");
}

/// Returns a node of a pair that holds a VIP with the router's vote. Its partner is off.
fn alone_with_the_router() -> Scene {
    let mut scene = Scene::new(2, &[plain(1)]);
    scene.cores.truncate(1);
    scene.cuts.push((0, id(1)));

    let entry = RouterEntry { lock: ip(99), router: ip(254), mac: [9; 6] };
    let router = Router { host: ip(254), entry, interfaces: BTreeMap::new(), lease: TIMING.lease };
    let epoch = Epoch { number: 1, members: None, tiebreaker: Tiebreaker::Router(router) };
    scene.tell(0, Input::Tiebreaker(CandidateInput::Epoch(Some(epoch))));
    assert_eq!(scene.after(3000).holder(1), Some(0));
    scene
}

fn rival(goes_first: bool) -> Input {
    report(ip(1), KeeperReport::Rival(Rival { mac: HOST, goes_first }))
}

#[test]
fn a_holder_on_the_router_gives_way_for_as_long_as_its_rival_answers() {
    let mut scene = alone_with_the_router();
    let probes_before = scene.probe_count;
    assert_eq!(scene.after(10_000).probe_count, probes_before + 2, "it doesn't look for rivals");

    scene.in_use = Some(ip(1));
    scene.tell(0, rival(false));
    for _ in 0..600 {
        assert_eq!(scene.after(100).holder(1), None, "split brain");
    }

    scene.in_use = None;
    assert_eq!(scene.after(14_000).holder(1), Some(0), "a lasting outage");
}

#[test]
fn of_two_rivals_that_give_way_one_is_back_before_the_other_probes() {
    let mut first = alone_with_the_router();
    assert_eq!(first.tell(0, rival(false)).after(4000).holder(1), Some(0));

    let mut second = alone_with_the_router();
    let probes_before = second.probe_count;
    assert_eq!(second.tell(0, rival(true)).after(5000).probe_count, probes_before, "both return");
    assert_eq!(second.after(5000).holder(1), Some(0), "a lasting outage");
}

#[test]
fn a_device_that_answers_for_all_addresses_costs_a_holder_on_the_router_nothing() {
    let mut scene = alone_with_the_router();
    scene.in_use = Some(ip(1));
    for _ in 0..60 {
        scene.tell(0, Input::NodeAddressConflict(HOST));
        assert_eq!(scene.after(1000).holder(1), Some(0));
    }
}

#[test]
fn a_holder_with_a_quorum_does_not_give_way() {
    let mut scene = Scene::settled(2, &[plain(1)]);
    let holder = scene.holder(1).unwrap();
    assert_eq!(scene.tell(holder, rival(true)).after(100).holder(1), Some(holder));
}

#[test]
fn a_holder_that_keeps_dropping_out_gives_way_once() {
    let mut scene = Scene::settled(3, &group());
    let first = scene.holder(1).unwrap();
    assert_eq!(scene.drop_out(&[first], 3).holder(1), Some(first));

    let next = scene.drop_out(&[first], 3).holder(1).unwrap();
    assert_ne!(next, first);
    assert_eq!(scene.holder(2), Some(next));
    assert_eq!(scene.fitness(first, 1), Fitness::Unsteady, "better than a dead service");

    assert_eq!(scene.drop_out(&[first], 30).after(5000).holder(1), Some(next));
    assert_eq!(scene.fitness(first, 1), Fitness::Fit);
}

#[test]
fn a_holder_that_loses_many_single_heartbeats_gives_way() {
    let mut scene = Scene::settled(3, &[plain(1)]);
    let first = scene.holder(1).unwrap();

    let next = scene.lose_single_heartbeats(first).holder(1).unwrap();
    assert_ne!(next, first);
}

#[test]
fn with_only_one_peer_left_a_node_does_not_blame_itself_for_single_heartbeats() {
    let mut scene = Scene::settled(3, &[plain(1)]);
    let holder = scene.holder(1).unwrap();
    scene.cut_off((holder + 1) % 3);

    scene.after(1000).lose_single_heartbeats(holder);
    assert_eq!(scene.cores[holder].silences.steadiness, Steadiness::Steady);
}

#[test]
fn nodes_stay_steady_if_udp_is_blocked() {
    let mut scene = Scene::settled(3, &[plain(1)]);
    scene.is_udp_blocked = true;

    scene.after(10_000);
    assert_eq!(scene.cores[0].silences.steadiness, Steadiness::Steady);
}

#[test]
fn rare_dropouts_of_the_holder_move_nothing() {
    let mut scene = Scene::settled(3, &[plain(1)]);
    let first = scene.holder(1).unwrap();
    for _ in 0..20 {
        assert_eq!(scene.drop_out(&[first], 1).after(1500).holder(1), Some(first));
    }
}

#[test]
fn dropouts_of_a_standby_or_of_all_nodes_move_nothing() {
    for count in [2, 3] {
        let mut scene = Scene::settled(count, &[plain(1)]);
        let first = scene.holder(1).unwrap();
        scene.drop_out(&[(first + 1) % count], 20);
        assert_eq!(scene.cores[first].silences.steadiness, Steadiness::Steady);

        scene.after(5000).drop_out(&Vec::from_iter(0..count), 20);
        for _ in 0..100 {
            scene.after(100).share_steadiness();
            assert_eq!((scene.holder(1), scene.fitness(first, 1)), (Some(first), Fitness::Fit));
        }
    }
}

#[test]
fn the_holder_announces_again_when_a_silent_peer_returns() {
    let mut scene = Scene::settled(3, &[plain(1)]);
    let holder = scene.holder(1).unwrap();
    scene.cut_off((holder + 1) % 3);
    scene.after(200).cuts.clear();
    assert_eq!(scene.announcers, [0; 0]);
    assert_eq!(scene.after(1000).announcers, [holder]);
}
