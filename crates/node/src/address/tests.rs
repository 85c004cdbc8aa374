use super::AddressAction::{Log, OrderKeeper, Removed, Serve, SetFitness};
use super::*;

const VIP: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(10, 0, 0, 100));
const TOOK: Duration = Duration::from_micros(300);
const SETTINGS: AddressSettings = AddressSettings {
    address: VIP,
    hooks: [false; 5],
    has_unit: false,
    never_holds: false,
    is_witness: false,
    group: None,
};

fn at(ms: u64) -> Instant {
    Instant::from_nanos(ms * 1_000_000)
}

fn hold(number: u64) -> HoldId {
    HoldId { node: 1, run: 2, number }
}

fn may_hold(number: u64, until: u64) -> AddressEvent {
    AddressEvent::Hold(Hold { id: hold(number), until: at(until), fenced: true })
}

fn service(as_holder: Fitness, as_candidate: Fitness) -> AddressEvent {
    AddressEvent::ServiceFitness { as_holder, as_candidate }
}

fn hold_ordered(number: u64, until: u64) -> AddressAction {
    OrderKeeper(KeeperOrder::Hold(Hold { id: hold(number), until: at(until), fenced: true }))
}

fn release_ordered(number: u64) -> AddressAction {
    OrderKeeper(KeeperOrder::Release { hold: hold(number) })
}

fn held(number: u64) -> AddressEvent {
    AddressEvent::KeeperReport(KeeperReport::Held { hold: hold(number), took: TOOK })
}

fn removed(number: u64, why: RemovalReason) -> AddressEvent {
    AddressEvent::KeeperReport(KeeperReport::Removed { hold: hold(number), why, took: TOOK })
}

fn refused(number: u64, why: RefusalReason) -> AddressEvent {
    AddressEvent::KeeperReport(KeeperReport::Refused { hold: hold(number), why })
}

fn log_released(reason: RemovalReason, held_for: u64) -> AddressAction {
    Log(AddressLogEvent::Released { reason, took: TOOK, held_for: Duration::from_millis(held_for) })
}

/// Passes each event at its time (in ms) and expects exactly these actions.
fn run_steps(
    settings: AddressSettings,
    steps: &[(u64, AddressEvent, &[AddressAction])],
) -> LocalAddress {
    let mut address = LocalAddress::new(settings, at(0));
    address.handle_event(at(0), AddressEvent::WasHeld);
    address.take_actions();
    for (n, (time, event, expected)) in steps.iter().enumerate() {
        address.handle_event(at(*time), *event);
        assert_eq!(address.take_actions(), *expected, "step {n}: {event:?}");
    }
    address
}

#[test]
fn clients_are_served_before_the_address_is_added_and_reset_before_it_is_removed() {
    let address = run_steps(
        SETTINGS,
        &[
            (1, may_hold(1, 200), &[Serve(true), hold_ordered(1, 200)]),
            (2, held(1), &[Log(AddressLogEvent::Held { took: TOOK })]),
            (50, may_hold(1, 250), &[hold_ordered(1, 250)]),
            (60, AddressEvent::Release(hold(1)), &[Serve(false)]),
            (61, may_hold(1, 260), &[]),
            (62, AddressEvent::ClientsReset, &[release_ordered(1)]),
            (63, AddressEvent::ClientsReset, &[]),
            (
                64,
                removed(1, RemovalReason::Released),
                &[log_released(RemovalReason::Released, 62), Removed(hold(1))],
            ),
            (70, may_hold(2, 270), &[Serve(true), hold_ordered(2, 270)]),
        ],
    );
    assert_eq!((address.gain_count, address.held_until(), address.is_idle()), (1, None, false));
}

#[test]
fn connections_continue_after_a_loss_until_another_node_has_the_address() {
    run_steps(
        SETTINGS,
        &[
            (1, may_hold(1, 200), &[Serve(true), hold_ordered(1, 200)]),
            (2, held(1), &[Log(AddressLogEvent::Held { took: TOOK })]),
            (200, AddressEvent::Release(hold(1)), &[release_ordered(1)]), // there is no majority
            (
                201,
                removed(1, RemovalReason::Deadline),
                &[log_released(RemovalReason::Deadline, 199), Removed(hold(1))],
            ),
            (300, may_hold(2, 500), &[hold_ordered(2, 500)]),
            (301, held(2), &[Log(AddressLogEvent::Held { took: TOOK })]),
            (302, AddressEvent::GoneForGood, &[]), // too late
            (
                499,
                removed(2, RemovalReason::Deadline),
                &[log_released(RemovalReason::Deadline, 198), Removed(hold(2))],
            ),
            (499, AddressEvent::Release(hold(2)), &[release_ordered(2)]), // after the keeper's report
            (
                499,
                AddressEvent::GoneForGood,
                &[Serve(false), OrderKeeper(KeeperOrder::CloseConnections)],
            ),
            (499, AddressEvent::GoneForGood, &[]),
        ],
    );
}

#[test]
fn a_slow_balancer_does_not_delay_the_release_for_long() {
    let mut address = run_steps(
        SETTINGS,
        &[
            (1, may_hold(1, 200), &[Serve(true), hold_ordered(1, 200)]),
            (60, AddressEvent::Release(hold(1)), &[Serve(false)]),
        ],
    );
    assert_eq!(address.tick(at(61)), Some(at(80)));
    assert_eq!(address.take_actions(), []);
    assert_eq!(address.tick(at(80)), Some(at(500)));
    assert_eq!(address.take_actions(), [release_ordered(1)]);
}

#[test]
fn every_ended_hold_is_reported_but_only_the_newest_ends_serving() {
    run_steps(
        SETTINGS,
        &[
            (1, may_hold(1, 200), &[Serve(true), hold_ordered(1, 200)]),
            (2, may_hold(2, 200), &[hold_ordered(2, 200)]),
            (3, removed(1, RemovalReason::Released), &[Removed(hold(1))]),
            (4, held(1), &[]),
            (5, held(2), &[Log(AddressLogEvent::Held { took: TOOK })]),
            (
                205,
                removed(2, RemovalReason::Deadline),
                &[log_released(RemovalReason::Deadline, 200), Removed(hold(2))],
            ),
            (206, removed(0, RemovalReason::Released), &[Removed(hold(0))]),
        ],
    );
}

#[test]
fn the_backoff_doubles_with_each_refusal() {
    let mut address = LocalAddress::new(SETTINGS, at(0));
    let mut now = 600_000;
    address.handle_event(at(now), AddressEvent::WasHeld);
    address.take_actions();
    for (number, wait) in [(1, 5), (2, 10), (3, 20), (4, 40), (5, 60), (6, 60)] {
        address.handle_event(at(now), may_hold(number, now + 200));
        address.handle_event(at(now), refused(number, RefusalReason::Foreign));
        address.handle_event(at(now), removed(number, RemovalReason::Refused));
        let out = address.take_actions();
        let tail = [
            Serve(false),
            Log(AddressLogEvent::Refused { reason: RefusalReason::Foreign }),
            SetFitness(Fitness::Broken),
            Removed(hold(number)),
        ];
        assert!(out.ends_with(&tail), "{out:?}");
        let next = at(now + wait * 1000);
        address.set_cluster_facts(at(now), Some(next), true); // another node has it meanwhile
        assert_eq!(address.tick(at(now + 1000)), Some(next));
        address.tick(next);
        assert_eq!(address.take_actions(), [SetFitness(Fitness::Fit)]);
        now += wait * 1000;
    }
    address.handle_event(at(now), may_hold(7, now + 200));
    address.handle_event(at(now), held(7));
    address.handle_event(at(now), refused(7, RefusalReason::NoInterface));
    address.set_cluster_facts(at(now), Some(at(now + 5000)), true);
    assert_eq!(address.tick(at(now)), Some(at(now + 5000)), "a successful hold resets the backoff");
}

#[test]
fn the_refusal_of_an_ended_hold_causes_no_backoff() {
    run_steps(
        SETTINGS,
        &[
            (1, may_hold(1, 200), &[Serve(true), hold_ordered(1, 200)]),
            (2, refused(1, RefusalReason::AlreadyEnded), &[Serve(false)]),
            (3, removed(1, RemovalReason::Deadline), &[Removed(hold(1))]),
        ],
    );
}

#[test]
fn a_late_extension_does_not_begin_an_ended_hold_again() {
    run_steps(
        SETTINGS,
        &[
            (1, may_hold(1, 200), &[Serve(true), hold_ordered(1, 200)]),
            (2, removed(1, RemovalReason::Released), &[Serve(false), Removed(hold(1))]),
            (3, may_hold(1, 250), &[]),
        ],
    );
}

#[test]
fn a_frozen_keeper_gets_no_hold_until_it_answers_again() {
    run_steps(
        SETTINGS,
        &[
            (1, may_hold(1, 200), &[Serve(true), hold_ordered(1, 200)]),
            (2, held(1), &[Log(AddressLogEvent::Held { took: TOOK })]),
            (
                210,
                removed(1, RemovalReason::KeeperUnresponsive),
                &[
                    log_released(RemovalReason::KeeperUnresponsive, 208),
                    Removed(hold(1)),
                    OrderKeeper(KeeperOrder::Probe),
                    SetFitness(Fitness::Broken),
                ],
            ),
            (211, may_hold(2, 400), &[Removed(hold(2))]),
            (
                300,
                AddressEvent::KeeperReport(KeeperReport::Probing),
                &[Log(AddressLogEvent::KeeperAnswers), SetFitness(Fitness::Fit)],
            ),
        ],
    );
}

#[test]
fn each_reason_against_holding_lowers_the_fitness() {
    use Fitness::{Barred, Broken, Poor};
    let link = |up| AddressEvent::KeeperReport(KeeperReport::Link { up });
    for (settings, event, fitness) in [
        (SETTINGS, link(false), Broken),
        (SETTINGS, AddressEvent::Stop, Broken),
        (SETTINGS, AddressEvent::Cordoned(true), Barred),
        (SETTINGS, AddressEvent::GoProgram(true), Broken),
        (SETTINGS, service(Poor, Poor), Poor),
        (SETTINGS, AddressEvent::OwnAddressClaimed(true), Poor),
        (SETTINGS, AddressEvent::KeeperReport(KeeperReport::Foreign { present: true }), Broken),
        (SETTINGS, service(Broken, Broken), Broken),
        (AddressSettings { is_witness: true, ..SETTINGS }, service(Broken, Broken), Broken),
        (
            AddressSettings { is_witness: true, ..SETTINGS },
            service(Fitness::Fit, Fitness::Fit),
            Barred,
        ),
        (
            AddressSettings { never_holds: true, ..SETTINGS },
            service(Fitness::Fit, Fitness::Fit),
            Broken,
        ),
    ] {
        let mut address = LocalAddress::new(settings, at(0));
        address.handle_event(at(0), AddressEvent::WasHeld);
        address.handle_event(at(1), event);
        assert_eq!(address.reported_fitness, fitness, "{settings:?} {event:?}");
    }
    run_steps(
        SETTINGS,
        &[
            (1, service(Poor, Poor), &[SetFitness(Poor)]),
            (2, AddressEvent::Cordoned(true), &[SetFitness(Barred)]),
            (3, link(false), &[Log(AddressLogEvent::Link { up: false }), SetFitness(Broken)]),
            (4, link(true), &[Log(AddressLogEvent::Link { up: true }), SetFitness(Barred)]),
            (5, AddressEvent::Cordoned(false), &[SetFitness(Poor)]),
            (6, service(Fitness::Fit, Fitness::Fit), &[SetFitness(Fitness::Fit)]),
            (7, AddressEvent::Stop, &[SetFitness(Broken)]),
            (8, link(true), &[]),
        ],
    );
}

/// A slow answer is no reason to release an address, but a reason not to take one.
#[test]
fn a_node_with_a_service_in_doubt_keeps_its_address_but_takes_none() {
    let mut address = LocalAddress::new(SETTINGS, at(0));
    address.handle_event(at(0), AddressEvent::WasHeld);
    address.handle_event(at(1), service(Fitness::Fit, Fitness::Poor));
    assert_eq!(address.reported_fitness, Fitness::Poor);
    address.handle_event(at(2), may_hold(1, 100));
    assert_eq!(address.reported_fitness, Fitness::Fit);
    address.handle_event(at(3), service(Fitness::Poor, Fitness::Poor));
    assert_eq!(address.reported_fitness, Fitness::Poor);
}

#[test]
fn only_a_holder_counts_claims() {
    let mac = [2, 0, 0, 0, 0, 1];
    let claimed = AddressEvent::KeeperReport(KeeperReport::Claimed { mac });
    let address = run_steps(SETTINGS, &[(501, claimed, &[])]);
    assert_eq!(address.claim_count, 0, "the host may be a node that this one can't reach");
    let holds = (1, may_hold(1, 900), &[Serve(true), hold_ordered(1, 900)][..]);
    let mut holder = run_steps(
        SETTINGS,
        &[
            holds,
            (2, held(1), &[Log(AddressLogEvent::Held { took: TOOK })]),
            (3, claimed, &[Log(AddressLogEvent::Claimed { mac })]),
            (4, claimed, &[]),
        ],
    );
    holder.tick(at(600));
    assert_eq!(
        (holder.take_actions(), holder.claim_count, holder.last_claimant),
        (vec![], 2, Some(mac)),
        "a holder sends no probe"
    );
}

#[test]
fn hooks_end_before_the_address_is_added_and_before_it_is_removed() {
    let settings = AddressSettings { hooks: [true, true, true, true, false], ..SETTINGS };
    let hook = |hook, number| AddressAction::RunHook(hook, hold(number));
    let ended = |hook, number| AddressEvent::HookEnded(hook, hold(number));
    let release = |number| AddressEvent::Release(hold(number));
    let log_held = Log(AddressLogEvent::Held { took: TOOK });
    run_steps(
        settings,
        &[
            (1, may_hold(1, 200), &[hook(AddressHook::Gaining, 1)]),
            (50, may_hold(1, 250), &[]),
            (60, ended(AddressHook::Gaining, 1), &[Serve(true), hold_ordered(1, 250)]),
            (61, held(1), &[log_held.clone(), hook(AddressHook::Gained, 1)]),
            (100, may_hold(1, 300), &[hold_ordered(1, 300)]),
            (110, release(1), &[hook(AddressHook::Losing, 1)]),
            (150, may_hold(1, 350), &[hold_ordered(1, 350)]), // the hold is still extended
            (155, ended(AddressHook::Gained, 1), &[]),        // nothing waits for it
            (160, ended(AddressHook::Losing, 1), &[Serve(false)]),
            (161, may_hold(1, 400), &[]),
            (162, AddressEvent::ClientsReset, &[release_ordered(1)]),
            (
                163,
                removed(1, RemovalReason::Released),
                &[
                    log_released(RemovalReason::Released, 102),
                    hook(AddressHook::Lost, 1),
                    Removed(hold(1)),
                ],
            ),
            // The keeper doesn't get a hold that ends before its `gaining` program.
            (200, may_hold(2, 300), &[hook(AddressHook::Gaining, 2)]),
            (300, ended(AddressHook::Lost, 1), &[hook(AddressHook::Lost, 2), Removed(hold(2))]),
            (301, ended(AddressHook::Gaining, 2), &[]),
            (302, may_hold(3, 500), &[hook(AddressHook::Gaining, 3)]),
            (303, release(3), &[hook(AddressHook::Lost, 3), Removed(hold(3))]),
        ],
    );
    // Without a link no client reaches the address, so `losing` is skipped.
    run_steps(
        AddressSettings { hooks: [false, false, true, false, false], ..SETTINGS },
        &[
            (1, may_hold(1, 200), &[Serve(true), hold_ordered(1, 200)]),
            (2, held(1), &[log_held]),
            (
                3,
                AddressEvent::KeeperReport(KeeperReport::Link { up: false }),
                &[Log(AddressLogEvent::Link { up: false }), SetFitness(Fitness::Broken)],
            ),
            (4, release(1), &[release_ordered(1)]),
        ],
    );
}

/// The unit starts after the address has arrived, and stops before it leaves.
#[test]
fn a_unit_runs_only_while_the_address_is_here() {
    let settings = AddressSettings { has_unit: true, ..SETTINGS };
    let mut address =
        run_steps(settings, &[(1, may_hold(1, 200), &[Serve(true), hold_ordered(1, 200)])]);
    let mut check = |time, event, expected: &[AddressAction], order| {
        address.handle_event(at(time), event);
        assert_eq!(address.take_actions(), expected, "{event:?}");
        assert_eq!(address.unit_order(at(time)), order, "{event:?}");
    };
    let release = |number| AddressEvent::Release(hold(number));
    let stopped = AddressEvent::UnitStopped(hold(1));
    let log_held = [Log(AddressLogEvent::Held { took: TOOK })];
    check(2, held(1), &log_held, Some(UnitOrder::Run(hold(1))));
    check(3, stopped, &[], Some(UnitOrder::Run(hold(1)))); // nobody has asked for it
    check(60, release(1), &[], Some(UnitOrder::Stop(hold(1))));
    check(70, may_hold(1, 270), &[hold_ordered(1, 270)], Some(UnitOrder::Stop(hold(1))));
    check(80, release(1), &[], Some(UnitOrder::Stop(hold(1))));
    check(90, stopped, &[Serve(false)], None);
    check(91, AddressEvent::ClientsReset, &[release_ordered(1)], None);
    let released = [log_released(RemovalReason::Released, 90), Removed(hold(1))];
    check(92, removed(1, RemovalReason::Released), &released, None);
    // Without a majority, the unit has to go when the hold ends, whatever the keeper does.
    check(100, may_hold(2, 200), &[Serve(true), hold_ordered(2, 200)], None);
    check(101, held(2), &log_held, Some(UnitOrder::Run(hold(2))));
    assert_eq!(address.tick(at(102)), Some(at(200)));
    assert_eq!(address.unit_order(at(200)), None);
}

#[test]
fn after_a_failure_of_the_unit_other_nodes_are_better() {
    let settings = AddressSettings { has_unit: true, ..SETTINGS };
    let hour = 3_600_000;
    let mut address = run_steps(
        settings,
        &[
            (1, may_hold(1, 9 * hour), &[Serve(true), hold_ordered(1, 9 * hour)]),
            (2, held(1), &[Log(AddressLogEvent::Held { took: TOOK })]),
        ],
    );
    address.tick(at(600));
    address.take_actions();
    let mut time = 1000;
    for (works_for, minutes) in
        [(0, 1), (0, 2), (5, 4), (0, 8), (0, 16), (0, 32), (0, 60), (0, 60), (60, 1), (0, 2)]
    {
        time += works_for * 60_000;
        address.handle_event(at(time), AddressEvent::UnitFailed);
        assert_eq!(address.take_actions(), [SetFitness(Fitness::Poor)]);
        assert_eq!(address.unit_order(at(time)), None);
        time += minutes * 60_000;
        assert_eq!(address.tick(at(time - 1)), Some(at(time)));
        address.tick(at(time));
        assert_eq!(address.take_actions(), [SetFitness(Fitness::Fit)]);
        assert_eq!(address.unit_order(at(time)), Some(UnitOrder::Run(hold(1))));
    }
    // On a node without the address, time alone repairs nothing.
    address.handle_event(at(time), removed(1, RemovalReason::Released));
    address.handle_event(at(time), AddressEvent::UnitFailed);
    address.take_actions();
    address.handle_event(at(time + hour), AddressEvent::WasHeld);
    assert_eq!((address.take_actions(), address.reported_fitness), (vec![], Fitness::Poor));
    address.handle_event(at(time + hour), AddressEvent::UnitRepaired);
    assert_eq!(address.reported_fitness, Fitness::Fit);
}

#[test]
fn the_program_unable_runs_once_for_each_fault_but_not_for_decisions() {
    let settings = AddressSettings { hooks: [false, false, false, false, true], ..SETTINGS };
    let link = |up| AddressEvent::KeeperReport(KeeperReport::Link { up });
    let log_link = |up| Log(AddressLogEvent::Link { up });
    let unable = AddressAction::RunHook(AddressHook::Unable, HoldId::default());
    use Fitness::{Barred, Broken, Fit, Poor};
    run_steps(
        settings,
        &[
            // At the start, no service has been checked yet.
            (1, service(Poor, Poor), &[SetFitness(Poor)]),
            (500, service(Fit, Fit), &[SetFitness(Fit)]),
            (600, link(false), &[log_link(false), SetFitness(Broken), unable.clone()]),
            (601, service(Broken, Broken), &[]),
            (602, link(true), &[log_link(true)]),
            (603, service(Fit, Fit), &[SetFitness(Fit)]),
            (604, AddressEvent::Cordoned(true), &[SetFitness(Barred)]),
            (605, AddressEvent::Cordoned(false), &[SetFitness(Fit)]),
            (606, service(Fit, Poor), &[SetFitness(Poor)]), // in doubt
            (607, service(Poor, Poor), &[unable]),
            (608, service(Fit, Fit), &[SetFitness(Fit)]),
            (609, AddressEvent::Stop, &[SetFitness(Broken)]),
        ],
    );
}

#[test]
fn an_address_is_probed_before_it_is_taken() {
    let mut address = LocalAddress::new(SETTINGS, at(0));
    address.tick(at(0));
    assert_eq!(address.take_actions(), [OrderKeeper(KeeperOrder::Probe)]);
    address.handle_event(at(1), AddressEvent::KeeperReport(KeeperReport::Probing));
    assert_eq!(address.tick(at(900)), Some(at(901)));
    address.tick(at(901));
    assert_eq!(address.take_actions(), [SetFitness(Fitness::Fit)]);
    // This process was frozen for long, and a single node gives itself a hold at once.
    address.handle_event(at(60_000), may_hold(1, 62_000));
    assert_eq!(
        address.take_actions(),
        [Removed(hold(1)), OrderKeeper(KeeperOrder::Probe), SetFitness(Fitness::Broken)]
    );
}

#[test]
fn an_address_that_only_the_keeper_has_dropped_is_not_requested_at_once() {
    run_steps(
        SETTINGS,
        &[
            (1, may_hold(1, 200), &[Serve(true), hold_ordered(1, 200)]),
            (2, held(1), &[Log(AddressLogEvent::Held { took: TOOK })]),
            (
                9,
                removed(1, RemovalReason::NotConfigured),
                &[
                    log_released(RemovalReason::NotConfigured, 7),
                    Serve(false),
                    Removed(hold(1)),
                    SetFitness(Fitness::Broken),
                ],
            ),
        ],
    );
}

#[test]
fn an_address_leaves_with_its_group_if_another_node_can_have_all() {
    use Fitness::{Broken, Poor};
    let other = IpAddr::from([192, 0, 2, 1]);
    let mut address = LocalAddress::new(SETTINGS, at(0));
    address.handle_event(at(0), AddressEvent::WasHeld);
    let mut fitness = |ms, event: Option<AddressEvent>, worst: Fitness, can_move| {
        if let Some(event) = event {
            address.handle_event(at(ms), event);
        }
        let worst = (worst < Fitness::Fit).then_some((other, worst));
        address.handle_event(at(ms), AddressEvent::GroupChanged(GroupFitness { worst, can_move }));
        (address.reported_fitness, address.missing_in_group.is_some())
    };
    assert_eq!(fitness(1, None, Broken, true), (Poor, false), "better than nothing");
    assert_eq!(fitness(2, None, Fitness::Fit, true), (Fitness::Fit, false));
    assert_eq!(fitness(3, Some(may_hold(1, 900)), Broken, false), (Poor, false));
    assert_eq!(fitness(4, None, Broken, true), (Poor, false), "the leader moves it");
    assert_eq!(fitness(5, None, Poor, true), (Poor, false));
    assert_eq!(fitness(6, None, Broken, true), (Broken, true));
    let gone = removed(1, RemovalReason::Released);
    assert_eq!(fitness(7, Some(gone), Broken, true), (Broken, true), "another node takes it");
    assert_eq!(fitness(8, None, Broken, false), (Poor, false), "no other node could have all");
}
