use super::VipInput::{ClientsReset, Keeper, Timeout};
use super::*;

const HOST: MacAddress = [2; 6];
const TOOK: Duration = Duration::ZERO;
const PROBING: VipInput = Keeper(KeeperReport::Probing);
const CLAIMED: VipInput = Keeper(KeeperReport::Conflict { mac: HOST });
const PLAIN: VipSettings = VipSettings {
    address: IpAddr::V4(std::net::Ipv4Addr::new(10, 0, 0, 100)),
    source: HoldSource::Sessions,
    has_hooks: false,
    has_unable_hook: false,
    is_service: false,
    anchor: None,
    preference: 0,
    needs_partner: false,
    patience: Duration::from_secs(3),
};

fn at(ms: u64) -> Instant {
    Instant::from_nanos(1 << 50) + Duration::from_millis(ms)
}

/// No holder is known.
fn acquire(hold: u64) -> VipInput {
    VipInput::Acquire { id: HoldId(hold), departure: None, longest_lease: Duration::ZERO }
}

/// The last holder has left this many ms ago.
fn take_over(hold: u64, ms: u64) -> VipInput {
    let ago = Duration::from_millis(ms);
    let departure =
        Some(Departure { node: 2.into(), reason: Reason::Lost, ago, unproven: Duration::ZERO });
    VipInput::Acquire { id: HoldId(hold), departure, longest_lease: Duration::ZERO }
}

fn release(reason: Reason) -> VipInput {
    VipInput::Release(Release { reason, to: None })
}

fn held(hold: u64) -> VipInput {
    Keeper(KeeperReport::Held { hold: HoldId(hold), took: TOOK })
}

fn removed(hold: u64, why: RemovalReason) -> VipInput {
    Keeper(KeeperReport::Removed { hold: HoldId(hold), why, took: TOOK })
}

fn refused(hold: u64, why: RefusalReason) -> VipInput {
    Keeper(KeeperReport::Refused { hold: HoldId(hold), why })
}

fn link(up: bool) -> VipInput {
    Keeper(KeeperReport::Link { up })
}

fn ended(hook: Hook, hold: u64) -> VipInput {
    VipInput::HookEnded(hook, HoldId(hold))
}

fn describe(action: Action) -> Option<String> {
    Some(match action {
        Action::Keeper(KeeperOrder::Hold { hold, .. }) => format!("add {}", hold.0),
        Action::Keeper(KeeperOrder::Release { hold }) => format!("remove {}", hold.0),
        Action::Keeper(KeeperOrder::Expire { hold }) => format!("expire {}", hold.0),
        Action::Keeper(KeeperOrder::Probe) => "probe".into(),
        Action::Keeper(KeeperOrder::CloseConnections) => "close".into(),
        Action::StartServing(_) => "serve".into(),
        Action::PauseServing => "pause".into(),
        Action::ResetClients => "reset".into(),
        Action::RunHook(hook, hold) => format!("{hook:?} {}", hold.id.0),
        Action::Source(_, HoldInput::Added(_)) => "is here".into(),
        Action::Source(_, HoldInput::Removed(_)) => "is gone".into(),
        Action::Source(_, offer) => format!("{offer:?}"),
        Action::Log(LogEvent::Conflict(_)) => "warn".into(),
        Action::Log(_)
        | Action::RecordArrival(..)
        | Action::RecordDeparture(..)
        | Action::RecordSilence(..) => return None,
    })
}

impl LocalVip {
    fn started(settings: VipSettings) -> Self {
        let mut vip = Self::new(settings, at(0));
        vip.expect([(0, Timeout, "probe")]);
        vip
    }

    fn holding(settings: VipSettings) -> Self {
        let mut vip = Self::started(settings);
        vip.expect([(1, take_over(1, 0), "serve, add 1"), (2, held(1), "is here")]);
        vip
    }

    /// Passes each input at its time in ms, and expects exactly these actions.
    #[track_caller]
    fn expect<const N: usize>(&mut self, steps: [(u64, VipInput, &str); N]) -> &mut Self {
        for (ms, input, expected) in steps {
            self.handle(input.clone(), at(ms));
            let actions: Vec<String> = self.actions.drain(..).filter_map(describe).collect();
            assert_eq!(actions.join(", "), expected, "{input:?} after {ms} ms");
        }
        self
    }

    /// Checks that this obstacle is there until exactly this time.
    #[track_caller]
    fn expect_obstacle(&mut self, obstacle: Obstacle, until: u64) -> &mut Self {
        for (ms, is_there) in [(until - 1, true), (until, false)] {
            self.expect([(ms, Timeout, "")]);
            assert_eq!(self.obstacles.contains_key(&obstacle), is_there, "after {ms} ms");
        }
        self
    }
}

#[test]
fn clients_are_served_before_the_address_is_added_and_reset_before_it_is_removed() {
    let mut vip = LocalVip::holding(PLAIN);
    vip.expect([
        (60, release(Reason::Handover), "reset"),
        (62, ClientsReset, "remove 1"),
        (63, ClientsReset, ""),
        (63, release(Reason::NoQuorum), ""),
    ]);
    assert_eq!(vip.held_since(), Some(at(2)));
    vip.expect([(64, removed(1, RemovalReason::Released), "is gone")]);
    assert_eq!((vip.tally.gains, vip.held_since()), (1, None));
    vip.expect([(70, take_over(2, 6), "serve, add 2")]);
}

#[test]
fn a_slow_balancer_does_not_delay_the_release_for_long() {
    let mut vip = LocalVip::holding(PLAIN);
    vip.expect([(60, release(Reason::Handover), "reset"), (79, Timeout, "")]);
    assert_eq!(vip.next_deadline(), Some(at(80)));
    vip.expect([(80, Timeout, "remove 1")]);
}

#[test]
fn connections_continue_after_a_loss_until_another_node_has_the_address() {
    let other = || VipInput::Holder(Some(2.into()));
    LocalVip::holding(PLAIN).expect([
        (200, release(Reason::NoQuorum), "pause, expire 1"),
        (201, removed(1, RemovalReason::Deadline), "is gone"),
        (300, take_over(2, 100), "serve, add 2"),
        (301, held(2), "is here"),
        (302, other(), ""), // outdated
        (303, VipInput::Holder(None), ""),
        (499, removed(2, RemovalReason::Deadline), "pause, is gone"),
        (499, release(Reason::NoQuorum), ""), // the keeper was first
        (600, other(), "reset, close"),
        (601, other(), ""),
    ]);
}

#[test]
fn the_address_is_gone_only_when_the_keeper_says_that_of_this_hold() {
    LocalVip::holding(PLAIN).expect([
        (3, removed(1, RemovalReason::Released), "reset, is gone"),
        (4, removed(1, RemovalReason::Released), ""),
        (5, take_over(2, 2), "serve, add 2"),
        (6, held(1), ""),
        (7, removed(1, RemovalReason::Released), ""),
        (8, refused(2, RefusalReason::KeepsDisappearing), ""),
        (9, release(Reason::Unable), "reset"),
        (10, ClientsReset, "remove 2"),
        (99_000, Timeout, ""),
        (99_001, removed(2, RemovalReason::Refused), "is gone"),
    ]);
}

#[test]
fn the_pause_doubles_with_each_refusal() {
    let mut vip = LocalVip::started(PLAIN);
    let mut ms = 1;
    for (hold, secs) in [(1, 5), (2, 10), (3, 20), (4, 40), (5, 60), (6, 60)] {
        vip.expect([
            (ms, take_over(hold, 0), &format!("serve, add {hold}")),
            (ms, refused(hold, RefusalReason::Foreign), ""),
            (ms, removed(hold, RemovalReason::Refused), "reset, is gone"),
        ]);
        ms += secs * 1000;
        vip.expect_obstacle(Obstacle::Refused, ms);
    }
    vip.expect([
        (ms, take_over(7, 0), "serve, add 7"),
        (ms, held(7), "is here"),
        (ms, refused(7, RefusalReason::NoInterface), ""),
    ]);
    vip.expect_obstacle(Obstacle::Refused, ms + 5000);
}

#[test]
fn an_address_that_only_the_keeper_has_dropped_is_not_requested_at_once() {
    LocalVip::holding(PLAIN)
        .expect([(9, removed(1, RemovalReason::NotConfigured), "reset, is gone")])
        .expect_obstacle(Obstacle::Refused, 1009);
}

#[test]
fn only_a_holder_counts_claims() {
    let mut idle = LocalVip::started(PLAIN);
    idle.expect([(1, PROBING, ""), (2, CLAIMED, "")]);
    assert_eq!((idle.tally.conflicts, idle.tally.conflicting_mac), (0, Some(HOST)));
    idle.expect([(3, VipInput::Holder(Some(2.into())), "")]);
    assert_eq!(idle.tally.conflicting_mac, None, "it was another node");
    let mut holder = LocalVip::holding(PLAIN);
    holder.expect([(3, CLAIMED, "warn"), (4, CLAIMED, "")]);
    assert_eq!((holder.tally.conflicts, holder.tally.conflicting_mac), (2, Some(HOST)));
    assert_eq!((holder.stage, holder.obstacles.len()), (Stage::Held, 0));
}

#[test]
fn hooks_end_before_the_address_is_added_and_before_it_is_removed() {
    LocalVip::started(VipSettings { has_hooks: true, ..PLAIN }).expect([
        (1, take_over(1, 0), "Gaining 1"),
        (60, ended(Hook::Gaining, 1), "serve, add 1"),
        (61, held(1), "is here, Gained 1"),
        (110, release(Reason::Handover), "Losing 1"),
        (155, ended(Hook::Gained, 1), ""),
        (160, ended(Hook::Losing, 1), "reset"),
        (162, ClientsReset, "remove 1"),
        (163, removed(1, RemovalReason::Released), "Lost 1, is gone"),
        // The keeper doesn't get a hold that ends before its `gaining` program.
        (200, take_over(2, 0), "Gaining 2"),
        (300, release(Reason::NoQuorum), "Lost 2, is gone"),
        (301, take_over(3, 0), "Gaining 3"),
        (302, ended(Hook::Gaining, 2), ""),
        (303, ended(Hook::Gaining, 3), "serve, add 3"),
        (304, held(3), "is here, Gained 3"),
        // Without a quorum, nothing waits for `losing`.
        (305, release(Reason::Handover), "Losing 3"),
        (306, ended(Hook::Losing, 1), ""),
        (307, release(Reason::NoQuorum), "pause, expire 3"),
        (308, ended(Hook::Losing, 3), ""),
    ]);
}

#[test]
fn without_a_link_nothing_waits_and_connections_stay_open() {
    let mut vip = LocalVip::holding(PLAIN);
    vip.settings.has_hooks = true;
    vip.expect([
        (3, link(false), ""),
        (4, release(Reason::Unable), "remove 1"),
        (5, removed(1, RemovalReason::Released), "pause, Lost 1, is gone"),
    ]);

    // The next holder can only ask for the start of the outage when the link is back.
    let lost_at = vip.link_lost_at.expect("it has no link");
    vip.handle(link(true), lost_at + Duration::from_secs(1));
    assert_eq!(vip.silent_since, Some((lost_at, Silence::NoLink)));
}

#[test]
fn only_a_true_hook_is_repeated() {
    LocalVip::holding(PLAIN).expect([
        (3, VipInput::RepeatHook, "Gained 1"),
        (4, release(Reason::NoQuorum), "pause, expire 1"),
        (5, VipInput::RepeatHook, ""),
        (6, removed(1, RemovalReason::Deadline), "is gone"),
        (7, VipInput::RepeatHook, "Lost 0"),
    ]);
}

#[test]
fn the_network_is_asked_only_after_a_gap() {
    for (input, expected) in
        [(take_over(1, 2999), "serve, add 1"), (take_over(1, 3000), "probe"), (acquire(1), "probe")]
    {
        LocalVip::started(PLAIN).expect([(1, PROBING, ""), (60_000, input, expected)]);
    }
}

#[test]
fn the_probe_at_the_start_counts_for_a_while() {
    let started = || {
        let mut vip = LocalVip::started(PLAIN);
        vip.expect([(100, PROBING, "")]);
        vip
    };
    started().expect([(500, acquire(1), ""), (999, Timeout, ""), (1000, Timeout, "serve, add 1")]);
    started().expect([(3999, acquire(1), "serve, add 1")]);
    started().expect([(4000, acquire(1), "probe")]);
    started().expect([(1500, CLAIMED, ""), (2000, acquire(1), "probe")]);
    // This process was frozen.
    started().expect([(500, acquire(1), ""), (60_000, Timeout, "is gone")]);
}

#[test]
fn a_stranger_keeps_the_address_until_it_is_silent_for_longer() {
    let mut vip = LocalVip::started(PLAIN);
    vip.expect([(1, acquire(1), "probe"), (2, PROBING, ""), (100, CLAIMED, "")]);
    assert_eq!(vip.tally.conflicting_mac, Some(HOST));
    vip.expect([(902, Timeout, "is gone")])
        .expect_obstacle(Obstacle::AddressConflict, 10_100)
        .expect([
            (10_100, acquire(2), "probe"),
            (10_100, PROBING, ""),
            (13_099, Timeout, ""),
            (13_100, Timeout, "serve, add 2"),
        ]);
    assert_eq!(vip.tally.conflicting_mac, None);
}

#[test]
fn news_of_a_holder_ends_a_conflict() {
    let mut vip = LocalVip::started(PLAIN);
    vip.expect([
        (1, PROBING, ""),
        (2, acquire(1), ""),
        (3, CLAIMED, ""),
        (4, release(Reason::Unable), "is gone"),
        (5, VipInput::Holder(Some(2.into())), ""),
    ]);
    assert_eq!((vip.tally.conflicting_mac, vip.obstacles.len()), (None, 0));
}

#[test]
fn silence_means_nothing_without_a_keeper_or_a_link() {
    LocalVip::started(PLAIN)
        .expect([(1, acquire(1), "probe"), (3001, Timeout, "")])
        .expect([(3002, release(Reason::Unable), "is gone")])
        .expect_obstacle(Obstacle::FrozenKeeper, 8001);
    LocalVip::started(PLAIN).expect([
        (1, PROBING, ""),
        (2, acquire(1), ""),
        (3, link(false), ""),
        (4, link(true), ""),
        (901, Timeout, "is gone"),
        (902, acquire(2), "probe"),
    ]);
}

#[test]
fn only_a_holder_bears_a_missing_link_or_address_and_only_for_a_lease() {
    let own_address = |is_there: bool| Keeper(KeeperReport::OwnAddress { missing: !is_there });
    for (obstacle, report) in
        [(Obstacle::NoLink, link as fn(_) -> _), (Obstacle::NoAddress, own_address)]
    {
        let mut standby = LocalVip::started(PLAIN);
        standby.expect([(10, report(false), "")]);
        assert!(standby.obstacles.contains_key(&obstacle));

        let mut holder = LocalVip::holding(PLAIN);
        holder.expect([
            (10, report(false), ""),
            (2010, report(true), ""),
            (2500, report(false), ""),
        ]);
        holder.expect([(5499, Timeout, "")]);
        assert!(holder.obstacles.is_empty(), "the holder gives up too early");
        holder.expect([(5500, Timeout, "")]);
        assert!(holder.obstacles.contains_key(&obstacle));
    }
}

#[test]
fn a_repeated_hook_is_told_of_no_move() {
    let mut vip = LocalVip::holding(PLAIN);
    vip.handle(VipInput::RepeatHook, at(9));
    let empty = Hold { id: vip.hold.id, ..Hold::default() };
    assert_eq!(vip.actions, [Action::RunHook(Hook::Gained, empty.into())]);
}

/// The keeper reports the link for each VIP in turn, and the first report can make all VIPs leave.
#[test]
fn a_link_that_returns_while_the_vip_leaves_is_still_an_outage() {
    let mut vip = LocalVip::holding(PLAIN);
    vip.handle(link(false), at(1000));
    vip.handle(release(Reason::Fitter), at(2500));
    vip.handle(link(true), at(2500));

    let outage = Action::RecordSilence(Duration::from_millis(1500), Silence::NoLink);
    assert!(vip.actions.contains(&outage), "{:?}", vip.actions);
}
