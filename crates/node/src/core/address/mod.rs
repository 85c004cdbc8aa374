//! The life of one VIP on this node. Pure.
//!
//! ```text
//! Idle ─▶ Probing ─▶ Gaining ─▶ Adding ─▶ Held ─▶ Losing ─▶ Resetting ─▶ Removing
//! ```
//!
//! Stages that aren't needed are left out. Without a quorum, the next one is always `Removing`.

use crate::core::event::LogEvent;
use crate::core::{Obstacles, Scope};
use kube_vip_common::log_once::LogOnce;
use kube_vip_config::Hooks;
use kube_vip_holds::{Departure, HoldInput, Instant, NodeId, Reason, Release};
use kube_vip_keeper::frames::MacAddress;
use kube_vip_keeper::{
    HoldId, HoldSource, InterfaceName, KeeperOrder, KeeperReport, RefusalReason, RemovalReason,
    Rival,
};
use kube_vip_status::Obstacle;
use kube_vip_status::history::Silence;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::ops::RangeInclusive;
use std::time::Duration;

/// How long after a hold or an unanswered probe no other machine is expected to use the VIP. So
/// a failover never waits for a probe, and after any longer gap the network is asked first.
const FREE_TIME: Duration = Duration::from_secs(3);
/// How long other hosts may take to answer a probe. The keeper asks twice in this time, because a
/// frame can get lost and a host can be asleep.
pub(crate) const PROBE_TIME: Duration = Duration::from_millis(900);
/// The same for a host that has answered before, and for the keeper's reply to the order.
const LONG_PROBE_TIME: Duration = Duration::from_secs(3);
/// Pause before such a host is asked again.
const IN_USE_PAUSE: Duration = Duration::from_secs(10);

/// Pause before a node that has given way to a rival probes, if it goes first and if it doesn't. The
/// difference lets the first one finish its probe and its `gaining` hook.
const FIRST_RIVAL_PAUSE: Duration = Duration::from_millis(500);
const SECOND_RIVAL_PAUSE: Duration = Duration::from_secs(6);

/// How long a release waits until the clients' connections are reset. The resets are sent from the
/// VIP, so they have to leave first. On an idle machine that takes less than a millisecond.
const CLIENT_RESET_TIMEOUT: Duration = Duration::from_millis(20);

/// Shortest and longest pause after the keeper refused to add the VIP. It doubles each time.
const REFUSAL_BACKOFF: RangeInclusive<Duration> = Duration::from_secs(5)..=Duration::from_secs(60);
/// How long this process may take to apply a new configuration after the keeper has applied it.
const KEEPER_RELOAD_TIME: Duration = Duration::from_secs(1);
/// A host that claims the VIP is logged again if it hasn't done so for this long.
const CLAIM_LOG_INTERVAL: Duration = Duration::from_secs(3600);

/// What the configuration says about a VIP.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct AddressSettings {
    pub address: IpAddr,
    pub source: HoldSource,
    /// A program is configured for some [`Hook`]. All hooks are reported then, because each one ends the
    /// state that the last one described.
    pub has_hooks: bool,
    pub has_unable_hook: bool,
    /// It belongs to a Kubernetes Service.
    pub is_service: bool,
    /// The first VIP of its group.
    pub anchor: Option<IpAddr>,
    /// Greater the earlier this node comes in `prefer`, and 0 if it isn't listed.
    pub preference: u8,
    /// In a pair, the router's vote isn't enough to take it.
    pub needs_partner: bool,
    /// How long a holder bears it if its interface has no link or no address.
    pub patience: Duration,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Stage {
    Idle,
    /// It is acquired, and the network is asked whether another machine uses it.
    Probing,
    /// The `gaining` program runs.
    Gaining,
    Adding,
    Held,
    /// The `losing` program runs.
    Losing,
    /// The load balancer resets its clients.
    Resetting,
    Removing,
}

impl Stage {
    fn describe(self) -> &'static str {
        match self {
            Self::Idle => "it isn't on this node",
            Self::Probing => {
                "no node has had it lately, so the network is asked whether it is free"
            }
            Self::Gaining => "waiting for that hook",
            Self::Adding => "this node may hold it, so the keeper adds it",
            Self::Held => "it is on its interface",
            Self::Losing => "it has to go, after that hook",
            Self::Resetting => "it has to go, so the load balancers reset their clients",
            Self::Removing => "the keeper removes it",
        }
    }
}

/// When a configured program runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Hook {
    /// This node may hold the VIP. It is added after the program has ended.
    Gaining,
    Gained,
    /// The VIP has to go. It is removed after the program has ended, or when the hold ends.
    Losing,
    /// The VIP isn't on this node: it was removed, it was never added after `Gaining`, or the node has
    /// just started.
    Lost,
    /// A fault prevents this node from having the VIP, which it could have before.
    Unable,
}

/// Something that happened to a VIP.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum AddressInput {
    /// With the longest lease: a holder that is lost may have had the VIP that much longer.
    Acquire(HoldId, Option<Departure>, Duration),
    Release(Release),
    /// Which other node has the VIP, as far as this one knows.
    Holder(Option<NodeId>),
    Keeper(KeeperReport),
    /// The load balancer has reset the connections to the VIP.
    ClientsReset,
    HookEnded(Hook, HoldId),
    /// Run `gained` or `lost`, whichever is true, although the VIP hasn't moved.
    RepeatHook,
    /// It was silent for this time without a move.
    Silent(Duration, Silence),
    /// Release it because another holder answers too, and only take it again if nobody does.
    GiveWay(Rival),
    /// Ask the network anew. After [`PROBE_TIME`], [`Tally::conflicting_mac`] is the answer.
    Probe,
    Timeout,
}

/// What has to be done for a VIP, in order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Action {
    Keeper(KeeperOrder),
    /// True: let the load balancer serve clients of the VIP. False: reset these clients, and report
    /// [`AddressInput::ClientsReset`] when that is done.
    Serve(bool),
    /// Run the program. For `gaining` and `losing`, report [`AddressInput::HookEnded`].
    RunHook(Hook, Box<Hold>),
    /// For the source of its holds.
    Source(HoldSource, HoldInput),
    /// The VIP is on its interface. The history has to know that. With the time since its last
    /// hold here, unless another node is known to have had it.
    Record(Box<Hold>, Option<(Duration, Silence)>),
    /// The VIP was silent for this time during its hold.
    RecordSilence(Duration, Silence),
    Log(LogEvent),
}

/// One stay of the VIP on this node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Hold {
    pub id: HoldId,
    /// The last holder, why it left, and when.
    pub previous: Option<(NodeId, Reason, Instant)>,
    pub added_at: Option<Instant>,
    pub release: Option<Release>,
}

/// The newest question whether another machine uses the VIP.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Probe {
    /// The keeper hasn't replied yet. Silence means nothing while it doesn't run.
    Ordered,
    /// Nobody has answered. If that stays so until this time, the VIP is free.
    Unanswered(Instant),
    /// It was answered, or the link failed.
    Void,
}

/// The connections of the load balancer's clients.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Clients {
    None,
    Served,
    /// The VIP was lost. They continue if it returns before another node has had it.
    Waiting,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Timer {
    /// The current stage ends.
    Stage,
    /// The obstacle ends.
    Obstacle(Obstacle),
    /// The holder has borne the obstacle long enough, and it begins to count.
    Patience(Obstacle),
}

/// What has happened to a VIP since the start.
#[derive(Debug, Default)]
pub(crate) struct Tally {
    pub gains: u64,
    /// How often other hosts claimed the VIP while this node held it, and when last.
    pub conflicts: (u64, Option<Instant>),
    /// The last of them, or the machine that has answered a probe instead of a holder.
    pub conflicting_mac: Option<MacAddress>,
    /// For how long it was silent on this node without a move.
    pub silences: BTreeMap<Silence, Duration>,
    /// Refusals by the keeper since the VIP was last held.
    refusals: u32,
    /// Another node was seen with the VIP.
    knows_holder: bool,
}

/// What this node knows and has decided about one VIP.
#[derive(Debug)]
pub(crate) struct Address {
    pub settings: AddressSettings,
    pub stage: Stage,
    /// The current hold, or the last one.
    pub hold: Hold,
    /// Those that only concern this VIP.
    pub obstacles: Obstacles,
    /// The other node that has it as far as this one knows, and since when that is so.
    pub holder: (Option<NodeId>, Instant),
    pub tally: Tally,
    /// `None` while its interface has a link.
    pub link_lost_at: Option<Instant>,
    /// The keeper's choice, if the configuration names no interface.
    pub chosen_interface: Option<InterfaceName>,
    /// When and why the last hold ended. `None` if another node has had the VIP since.
    pub silent_since: Option<(Instant, Silence)>,
    probe: Probe,
    /// The last holder that the voters know may not have stopped.
    must_probe: bool,
    clients: Clients,
    timers: BTreeMap<Timer, Instant>,
    claim_log: LogOnce<MacAddress>,
    pub actions: Vec<Action>,
}

impl Address {
    /// Probes at once. That usually ends before the voters have chosen the first holder.
    pub(crate) fn new(settings: AddressSettings, now: Instant) -> Self {
        Self {
            settings,
            stage: Stage::Idle,
            hold: Hold::default(),
            obstacles: Obstacles::new(),
            holder: (None, now),
            tally: Tally::default(),
            link_lost_at: None,
            chosen_interface: None,
            silent_since: None,
            probe: Probe::Ordered,
            must_probe: false,
            clients: Clients::None,
            timers: BTreeMap::new(),
            claim_log: LogOnce::new(CLAIM_LOG_INTERVAL, 16),
            actions: vec![Action::Keeper(KeeperOrder::Probe)],
        }
    }

    pub(crate) fn handle(&mut self, input: AddressInput, now: Instant) {
        match (input, self.stage) {
            (AddressInput::Acquire(id, departure, lease), Stage::Idle) => {
                self.acquire(id, departure, lease, now)
            }
            (AddressInput::Release(release), Stage::Probing | Stage::Gaining) => {
                self.hold.release = Some(release);
                self.finish();
            }
            (AddressInput::Release(release), stage) if stage != Stage::Idle => {
                self.release(release, now)
            }
            (AddressInput::Holder(holder), _) => self.on_holder(holder, now),
            (AddressInput::Keeper(report), _) => self.on_report(report, now),
            (AddressInput::ClientsReset, Stage::Resetting) => self.remove(),
            (AddressInput::HookEnded(Hook::Gaining, id), Stage::Gaining) if id == self.hold.id => {
                self.add()
            }
            (AddressInput::HookEnded(Hook::Losing, id), Stage::Losing) if id == self.hold.id => {
                self.reset_clients(now);
            }
            (AddressInput::RepeatHook, _) => self.repeat_hook(),
            (AddressInput::Silent(time, why), _) => {
                *self.tally.silences.entry(why).or_default() += time;
            }
            (AddressInput::GiveWay(rival), Stage::Held) => self.give_way(rival, now),
            (AddressInput::Probe, _) => {
                self.tally.conflicting_mac = None;
                self.actions.push(Action::Keeper(KeeperOrder::Probe));
            }
            (AddressInput::Timeout, _) => self.on_timeout(now),
            _ => {} // it belongs to an earlier stage
        }
    }

    /// Makes this node ask the network before it takes the VIP, until that has had a new holder.
    pub(crate) fn require_probe(&mut self) {
        self.must_probe = self.stage == Stage::Idle && !self.is_leased();
    }

    pub(crate) fn next_deadline(&self) -> Option<Instant> {
        self.timers.values().copied().min()
    }

    /// Returns the node that has the VIP as far as this one knows, and since when.
    pub(crate) fn known_holder(&self, me: &NodeId) -> Option<(NodeId, Instant)> {
        match (self.held_since(), &self.holder) {
            (Some(since), _) => Some((me.clone(), since)),
            (None, (holder, since)) => Some((holder.clone()?, *since)),
        }
    }

    /// Returns when the VIP was added to this machine, if it is there.
    pub(crate) fn held_since(&self) -> Option<Instant> {
        self.hold.added_at.filter(|_| self.stage != Stage::Idle)
    }

    /// Returns true if a Lease in Kubernetes chooses its holder.
    pub(crate) fn is_leased(&self) -> bool {
        self.settings.source != HoldSource::Sessions
    }

    pub(crate) fn has_link(&self) -> bool {
        self.link_lost_at.is_none()
    }

    fn has_or_bears(&self, obstacle: Obstacle) -> bool {
        self.obstacles.contains_key(&obstacle)
            || self.timers.contains_key(&Timer::Patience(obstacle))
    }

    /// Returns true if the caller has to wait for [`AddressInput::HookEnded`].
    pub(crate) fn run_hook(&mut self, hook: Hook) -> bool {
        if self.settings.has_hooks {
            self.actions.push(Action::RunHook(hook, self.hold.clone().into()));
        }
        self.settings.has_hooks
    }

    /// Runs `gained` or `lost`, whichever is true. A move that is under way ends with one of them anyway.
    pub(crate) fn repeat_hook(&mut self) {
        let action = match self.stage {
            Stage::Idle | Stage::Probing => Action::RunHook(Hook::Lost, Box::default()),
            Stage::Held => Action::RunHook(Hook::Gained, self.hold.clone().into()),
            _ => return,
        };
        self.actions.push(action);
    }

    /// Closes the connections that a lost VIP has left open.
    pub(crate) fn close_old_connections(&mut self) {
        if self.clients == Clients::Waiting {
            self.stop_serving();
            self.actions.push(Action::Keeper(KeeperOrder::CloseConnections));
        }
    }

    // The way in.

    fn acquire(&mut self, id: HoldId, departure: Option<Departure>, lease: Duration, now: Instant) {
        let previous = departure.map(|Departure { node, reason, ago }| (node, reason, now - ago));
        let was_held = previous.as_ref().is_some_and(|(.., at)| now < *at + lease + FREE_TIME);
        self.hold = Hold { id, previous, ..Hold::default() };
        match self.probe {
            _ if was_held && !self.must_probe => self.begin(),
            Probe::Unanswered(end) if now < end => self.enter(Stage::Probing, Some(end)),
            Probe::Unanswered(end) if now < end + FREE_TIME => self.begin(),
            _ => {
                self.probe = Probe::Ordered;
                self.actions.push(Action::Keeper(KeeperOrder::Probe));
                self.enter(Stage::Probing, Some(now + LONG_PROBE_TIME));
            }
        }
    }

    fn begin(&mut self) {
        self.must_probe = false;
        self.tally.conflicting_mac = None;
        self.actions.push(Action::Log(LogEvent::Taking(self.hold.clone().into())));
        if self.run_hook(Hook::Gaining) { self.enter(Stage::Gaining, None) } else { self.add() }
    }

    /// The load balancer serves first, so that clients that arrive with the first announcement are served.
    fn add(&mut self) {
        if std::mem::replace(&mut self.clients, Clients::Served) == Clients::None {
            self.actions.push(Action::Serve(true));
        }
        let order = KeeperOrder::Hold { hold: self.hold.id, source: self.settings.source };
        self.actions.push(Action::Keeper(order));
        self.enter(Stage::Adding, None);
    }

    fn on_added(&mut self, took: Duration, now: Instant) {
        self.enter(Stage::Held, None);
        self.hold.added_at = Some(now);
        (self.tally.gains, self.tally.refusals) = (self.tally.gains + 1, 0);
        self.tell_source(HoldInput::Added);
        self.actions.push(Action::Log(LogEvent::Held { took }));
        self.run_hook(Hook::Gained);
        let silence = self.silent_since.take().map(|(since, why)| (now - since, why));
        self.actions.push(Action::Record(self.hold.clone().into(), silence));
    }

    // The way out. The hold continues until the VIP is gone.

    /// The obstacle makes the source of the hold release the VIP.
    fn give_way(&mut self, rival: Rival, now: Instant) {
        self.actions.push(Action::Log(LogEvent::GivingWay(rival.mac)));
        self.tally.conflicting_mac = Some(rival.mac);
        self.must_probe = true;
        self.probe = Probe::Void;

        let pause = if rival.goes_first { SECOND_RIVAL_PAUSE } else { FIRST_RIVAL_PAUSE };
        self.obstruct_until(Obstacle::AddressConflict, now + pause);
    }

    /// Without a link, the `losing` program is skipped: no client reaches the VIP anyway.
    fn release(&mut self, release: Release, now: Instant) {
        let is_urgent = release.reason == Reason::NoQuorum;
        if self.stage < Stage::Removing {
            self.actions.push(Action::Log(LogEvent::Releasing(release.clone())));
            self.hold.release = Some(release);
        }
        match self.stage {
            Stage::Removing => {}
            _ if is_urgent => self.remove(),
            Stage::Adding => self.reset_clients(now),
            Stage::Held => match self.has_link() && self.run_hook(Hook::Losing) {
                true => self.enter(Stage::Losing, None),
                false => self.reset_clients(now),
            },
            _ => {}
        }
    }

    /// If clients wouldn't notice it, because the cable is unplugged, their connections stay open.
    fn reset_clients(&mut self, now: Instant) {
        if self.has_link() && self.stop_serving() {
            self.enter(Stage::Resetting, Some(now + CLIENT_RESET_TIMEOUT));
        } else {
            self.remove();
        }
    }

    /// Returns false if the load balancer wasn't serving the VIP.
    fn stop_serving(&mut self) -> bool {
        let was_serving = std::mem::replace(&mut self.clients, Clients::None) != Clients::None;
        self.actions.extend(was_serving.then_some(Action::Serve(false)));
        was_serving
    }

    fn remove(&mut self) {
        let hold = self.hold.id;
        let order = match self.hold.release {
            Some(Release { reason: Reason::NoQuorum, .. }) => KeeperOrder::Expire { hold },
            _ => KeeperOrder::Release { hold },
        };
        self.actions.push(Action::Keeper(order));
        self.enter(Stage::Removing, None);
    }

    /// The keeper may be first: at the deadline, or if it can't keep the VIP.
    fn on_removed(&mut self, why: RemovalReason, took: Duration, now: Instant) {
        let reason = if why == RemovalReason::Deadline { Reason::NoQuorum } else { Reason::Unable };
        self.hold.release.get_or_insert(Release { reason, to: None });
        if let Some(since) = self.hold.added_at {
            self.actions.push(Action::Log(LogEvent::Released { why, took, held_for: now - since }));
            let silence = match (why, self.hold.release.as_ref().map(|it| it.reason)) {
                (RemovalReason::KeeperUnresponsive, _) => Silence::Stall,
                _ if !self.has_link() => Silence::NoLink,
                (_, Some(Reason::NoQuorum)) => Silence::NoQuorum,
                _ => Silence::Released,
            };
            self.silent_since = Some((self.link_lost_at.unwrap_or(now - took), silence));
        }
        let is_given_up = why.ends_connections() && self.has_link();
        if self.hold.added_at.is_some() && self.clients == Clients::Served && !is_given_up {
            self.clients = Clients::Waiting;
        } else {
            self.stop_serving();
        }
        match self.holder.0 {
            Some(_) => self.close_old_connections(),
            None if self.hold.added_at.is_some() => self.holder.1 = now,
            None => {}
        }
        if why == RemovalReason::NotConfigured {
            self.obstruct_until(Obstacle::Refused, now + KEEPER_RELOAD_TIME);
        }
        self.finish();
    }

    fn finish(&mut self) {
        let may_resume =
            matches!(self.hold.release, Some(Release { reason: Reason::NoQuorum, .. }));
        if !may_resume {
            self.end_patience();
        }

        if self.stage > Stage::Probing {
            self.run_hook(Hook::Lost);
        }
        self.enter(Stage::Idle, None);
        self.tell_source(HoldInput::Removed);
    }

    // News.

    fn on_holder(&mut self, holder: Option<NodeId>, now: Instant) {
        if holder.is_some() && self.stage == Stage::Idle {
            (self.tally.conflicting_mac, self.silent_since) = (None, None);
            self.obstacles.remove(&Obstacle::AddressConflict);
            self.close_old_connections();
        }
        if holder != self.holder.0 {
            // Later, each move has its own line.
            if let Some(holder) =
                holder.clone().filter(|_| !std::mem::replace(&mut self.tally.knows_holder, true))
            {
                self.actions.push(Action::Log(LogEvent::HeldBy(holder)));
            }
            self.must_probe &= holder.is_none();
            self.holder = (holder, now);
        }
    }

    fn on_report(&mut self, report: KeeperReport, now: Instant) {
        let is_ordered = |hold| hold >= self.hold.id && self.stage >= Stage::Adding;
        let event = match report {
            KeeperReport::Held { hold, took }
                if is_ordered(hold) && self.stage == Stage::Adding =>
            {
                return self.on_added(took, now);
            }
            KeeperReport::Removed { hold, why, took } if is_ordered(hold) => {
                return self.on_removed(why, took, now);
            }
            KeeperReport::Refused { hold, why } if is_ordered(hold) => {
                return self.on_refused(why, now);
            }
            KeeperReport::Probing if self.probe == Probe::Ordered => return self.on_probing(now),
            KeeperReport::Conflict { mac } => return self.on_claimed(mac, now),
            KeeperReport::Link { up } if up != self.has_link() => {
                self.on_link_changed(up, now);
                LogEvent::Link { up }
            }
            KeeperReport::OwnAddress { missing } => {
                return self.set_bearable_obstacle(Obstacle::NoAddress, missing, now);
            }
            KeeperReport::InterfaceChosen(name) => return self.on_interface_chosen(name),
            KeeperReport::Foreign { present }
                if self.set_obstacle(Obstacle::Foreign, present.then_some(Scope::Taking)) =>
            {
                LogEvent::Foreign { present }
            }
            KeeperReport::Restored { took } => {
                // The kernel has deleted the routes that depended on it.
                self.run_hook(Hook::Gained);
                return self.actions.push(Action::RecordSilence(took, Silence::Removed));
            }
            KeeperReport::KernelError { task, errno } => LogEvent::KeeperError { task, errno },
            _ => return,
        };
        self.actions.push(Action::Log(event));
    }

    fn on_interface_chosen(&mut self, name: InterfaceName) {
        let Some(old) = self.chosen_interface.replace(name) else { return };
        if old == name {
            return;
        }

        self.actions.push(Action::Log(LogEvent::NewInterface { old }));
        if self.stage == Stage::Held {
            // The kernel has deleted the routes that depended on the VIP.
            self.run_hook(Hook::Gained);
        }
    }

    /// This doesn't end the hold: the VIP may be on this machine until its removal is reported.
    fn on_refused(&mut self, why: RefusalReason, now: Instant) {
        self.actions.push(Action::Log(LogEvent::Refused(why)));
        let pause = match why {
            RefusalReason::NotConfigured => KEEPER_RELOAD_TIME,
            _ => backoff(REFUSAL_BACKOFF, self.tally.refusals),
        };
        self.tally.refusals += 1;
        self.obstruct_until(Obstacle::Refused, now + pause);
    }

    fn on_probing(&mut self, now: Instant) {
        let end =
            now + if self.tally.conflicting_mac.is_some() { LONG_PROBE_TIME } else { PROBE_TIME };
        self.probe = if self.has_link() { Probe::Unanswered(end) } else { Probe::Void };
        if self.stage == Stage::Probing {
            self.enter(Stage::Probing, Some(end));
        }
    }

    /// While this node may hold the VIP, no other node does. So whoever answers is a stranger.
    fn on_claimed(&mut self, mac: MacAddress, now: Instant) {
        if self.probe != Probe::Ordered {
            self.probe = Probe::Void;
        }
        if self.stage == Stage::Probing && self.probe == Probe::Void {
            self.tally.conflicting_mac = Some(mac);
            self.obstruct_until(Obstacle::AddressConflict, now + IN_USE_PAUSE);
        } else if self.held_since().is_some() {
            self.tally.conflicts = (self.tally.conflicts.0 + 1, Some(now));
            self.tally.conflicting_mac = Some(mac);
            if self.claim_log.should_log(now, mac) {
                self.actions.push(Action::Log(LogEvent::Conflict(mac)));
            }
        } else if self.holder.0.is_none() {
            self.tally.conflicting_mac = Some(mac);
        }
    }

    fn on_timeout(&mut self, now: Instant) {
        while let Some((&timer, _)) = self.timers.iter().find(|(_, at)| **at <= now) {
            self.timers.remove(&timer);
            match (timer, self.stage, self.probe) {
                (Timer::Obstacle(obstacle), ..) => _ = self.obstacles.remove(&obstacle),
                (Timer::Patience(obstacle), ..) => {
                    self.obstacles.insert(obstacle, Scope::Always);
                }
                (Timer::Stage, Stage::Resetting, _) => self.remove(),
                (Timer::Stage, _, Probe::Unanswered(end)) if now < end + FREE_TIME => self.begin(),
                (Timer::Stage, _, Probe::Ordered) => {
                    self.obstruct_until(Obstacle::FrozenKeeper, now + *REFUSAL_BACKOFF.start());
                }
                (Timer::Stage, ..) => self.finish(),
            }
        }
    }

    /// Begins a stage, which ends by itself at `end`.
    fn enter(&mut self, stage: Stage, end: Option<Instant>) {
        if stage != self.stage {
            log::debug!("{}: stage {stage:?}: {}", self.settings.address, stage.describe());
        }

        self.stage = stage;
        self.timers.remove(&Timer::Stage);
        self.timers.extend(end.map(|end| (Timer::Stage, end)));
    }

    /// Returns true if that is a change.
    fn set_obstacle(&mut self, obstacle: Obstacle, scope: Option<Scope>) -> bool {
        scope
            != match scope {
                Some(scope) => self.obstacles.insert(obstacle, scope),
                None => self.obstacles.remove(&obstacle),
            }
    }

    /// For an obstacle that often ends by itself, like a link that flaps. It keeps a standby from taking
    /// the VIP at once. A holder bears it as long as any other loss of frames.
    fn set_bearable_obstacle(&mut self, obstacle: Obstacle, is_there: bool, now: Instant) {
        if is_there == self.has_or_bears(obstacle) {
            return;
        }

        if !is_there {
            self.obstacles.remove(&obstacle);
            self.timers.remove(&Timer::Patience(obstacle));
        } else if self.stage == Stage::Held {
            self.timers.insert(Timer::Patience(obstacle), now + self.settings.patience);
        } else {
            self.obstacles.insert(obstacle, Scope::Always);
        }
    }

    fn on_link_changed(&mut self, is_up: bool, now: Instant) {
        self.probe = Probe::Void;
        self.set_bearable_obstacle(Obstacle::NoLink, !is_up, now);
        if !is_up {
            self.link_lost_at = Some(now);
            return;
        }

        // The voters have seen no gap in this hold, so only the holder can tell the history.
        let lost_at = self.link_lost_at.take();
        if let (Some(since), Stage::Held) = (lost_at, self.stage) {
            self.actions.push(Action::RecordSilence(now - since, Silence::NoLink));
        }
    }

    /// Lets all obstacles count that this node has borne as the holder.
    fn end_patience(&mut self) {
        for timer in self.timers.keys() {
            if let Timer::Patience(obstacle) = timer {
                self.obstacles.insert(*obstacle, Scope::Always);
            }
        }
    }

    fn obstruct_until(&mut self, obstacle: Obstacle, end: Instant) {
        self.obstacles.insert(obstacle, Scope::Always);
        self.timers.insert(Timer::Obstacle(obstacle), end);
    }

    fn tell_source(&mut self, input: fn(IpAddr) -> HoldInput) {
        self.actions.push(Action::Source(self.settings.source, input(self.settings.address)));
    }
}

/// Returns a pause that doubles each time.
pub(crate) fn backoff(range: RangeInclusive<Duration>, earlier_count: u32) -> Duration {
    (*range.start() * (1 << earlier_count.min(8))).min(*range.end())
}

impl Hook {
    /// Returns the hook's key in the configuration.
    pub(crate) fn key(self) -> &'static str {
        ["gaining", "gained", "losing", "lost", "unable"][self as usize]
    }

    /// Returns the configured program with its arguments. Empty if there is none.
    pub(crate) fn command(self, hooks: &Hooks) -> &[String] {
        [&hooks.gaining, &hooks.gained, &hooks.losing, &hooks.lost, &hooks.unable][self as usize]
    }
}

#[cfg(test)]
mod tests;
