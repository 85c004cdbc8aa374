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
/// How long to wait for a host that has answered an earlier probe, and for the keeper's reply to
/// the order to probe.
const LONG_PROBE_TIME: Duration = Duration::from_secs(3);
/// Pause before a host that has answered a probe is asked again.
const IN_USE_PAUSE: Duration = Duration::from_secs(10);

/// Pause before a node that has given way to a rival probes, if this node goes first.
const SHORT_RIVAL_PAUSE: Duration = Duration::from_millis(500);
/// The pause if the rival goes first. It lets the rival finish its probe and its `gaining` hook.
const LONG_RIVAL_PAUSE: Duration = Duration::from_secs(6);

/// How long a release waits until the clients' connections are reset. The resets are sent from the
/// VIP, so they have to leave first. On an idle machine that takes less than a millisecond.
const CLIENT_RESET_TIMEOUT: Duration = Duration::from_millis(20);

/// Shortest and longest pause after the keeper refused to add the VIP. It doubles each time.
const REFUSAL_BACKOFF: RangeInclusive<Duration> = Duration::from_secs(5)..=Duration::from_secs(60);
/// How long this process may take to apply a new configuration after the keeper has applied it.
const KEEPER_RELOAD_TIME: Duration = Duration::from_secs(1);
/// A host that claims a VIP or the node address is logged again if it hasn't done so for this long.
const CLAIM_LOG_INTERVAL: Duration = Duration::from_hours(1);
/// How many hosts are remembered for [`CLAIM_LOG_INTERVAL`].
const MAX_LOGGED_CLAIMANTS: usize = 16;

/// What the configuration says about a VIP.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct VipSettings {
    pub address: IpAddr,
    pub source: HoldSource,
    /// A program is configured for some [`Hook`]. All hooks are reported then, because each one ends the
    /// state that the last one described.
    pub has_hooks: bool,
    pub has_unable_hook: bool,
    /// The VIP belongs to a Kubernetes Service.
    pub is_service: bool,
    /// The first VIP of its group.
    pub anchor: Option<IpAddr>,
    /// Greater the earlier this node comes in `prefer`, and 0 if it isn't listed.
    pub preference: u8,
    /// In a pair, the router's vote isn't enough to take the VIP.
    pub needs_partner: bool,
    /// How long a holder keeps the VIP while the interface has no link or no address.
    pub patience: Duration,
}

/// Where a VIP is in its life on this node. Later stages compare as greater.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Stage {
    Idle,
    /// The VIP is acquired, and the network is asked whether another machine uses it.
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
    /// Returns true until the first step that has to be undone: running `gaining`, or adding the VIP.
    pub(crate) fn is_standby(self) -> bool {
        matches!(self, Self::Idle | Self::Probing)
    }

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
pub(crate) enum VipInput {
    /// This node may hold the VIP.
    Acquire {
        id: HoldId,
        departure: Option<Departure>,
        /// A holder that is lost may have had the VIP for this long after its `departure`.
        longest_lease: Duration,
    },
    Release(Release),
    /// Which other node has the VIP, as far as this one knows.
    Holder(Option<NodeId>),
    Keeper(KeeperReport),
    /// The load balancer has reset the connections to the VIP.
    ClientsReset,
    HookEnded(Hook, HoldId),
    /// Run `gained` or `lost`, whichever is true, although the VIP hasn't moved.
    RepeatHook,
    /// The VIP was silent for this time without a move.
    Silent(Duration, Silence),
    /// Release the VIP because another holder answers too, and only take it again if nobody does.
    GiveWay(Rival),
    /// Ask the network anew. After [`PROBE_TIME`], [`Tally::conflicting_mac`] is the answer.
    Probe,
    Timeout,
}

/// What has to be done for a VIP, in order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Action {
    Keeper(KeeperOrder),
    /// Let the load balancer serve clients of the VIP, until the deadline of this source.
    StartServing(HoldSource),
    /// Let the load balancer hold back the clients' requests, because another node may take the VIP.
    PauseServing,
    /// Let the load balancer stop serving and reset its clients. Then report [`VipInput::ClientsReset`].
    ResetClients,
    /// Run the program. For `gaining` and `losing`, report [`VipInput::HookEnded`].
    RunHook(Hook, Box<Hold>),
    /// Pass this on to the source of the VIP's holds.
    Source(HoldSource, HoldInput),
    /// Tell the history that the VIP is on its interface. With the time since its last hold here,
    /// unless another node is known to have had it.
    RecordArrival(Box<Hold>, Option<(Duration, Silence)>),
    /// Tell the history that the VIP has left its interface.
    RecordDeparture(Reason, Silence),
    /// The VIP was silent for this time during its hold.
    RecordSilence(Duration, Silence),
    Log(LogEvent),
}

/// One stay of the VIP on this node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Hold {
    pub id: HoldId,
    pub previous: Option<PreviousHolder>,
    pub added_at: Option<Instant>,
    pub release: Option<Release>,
}

impl Hold {
    fn has_lost_quorum(&self) -> bool {
        matches!(self.release, Some(Release { reason: Reason::NoQuorum, .. }))
    }
}

/// The node that had the VIP before a [`Hold`], and why the VIP left it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct PreviousHolder {
    pub node: NodeId,
    pub reason: Reason,
    pub left_at: Instant,
    /// The time of the last proof that the node served the VIP.
    pub proven_at: Instant,
}

/// Which other node has the VIP, as far as this one knows.
#[derive(Debug)]
pub(crate) struct OtherHolder {
    pub node: Option<NodeId>,
    /// Since when `node` has the VIP, or since when nobody has it.
    pub since: Instant,
}

/// The newest question whether another machine uses the VIP.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Probe {
    /// The keeper hasn't replied yet. Silence means nothing while it doesn't run.
    Ordered,
    /// Nobody has answered. If that stays so until this time, the VIP is free.
    Unanswered(Instant),
    /// A host has answered, or the link failed.
    Void,
}

/// The connections of the load balancer's clients.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Clients {
    None,
    Served,
    /// The VIP was lost. The connections continue if it returns before another node has had it.
    Waiting,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Timer {
    /// The current stage ends.
    Stage,
    /// The obstacle ends.
    Obstacle(Obstacle),
    /// The holder has tolerated the obstacle long enough, and it begins to count.
    Patience(Obstacle),
}

/// What has happened to a VIP since the start.
#[derive(Debug, Default)]
pub(crate) struct Tally {
    pub gains: u64,
    /// How often other hosts claimed the VIP while this node held it.
    pub conflicts: u64,
    pub last_conflict_at: Option<Instant>,
    /// The last host that has claimed the VIP, or the machine that has answered a probe instead of a holder.
    pub conflicting_mac: Option<MacAddress>,
    /// For how long the VIP was silent on this node without a move.
    pub silences: BTreeMap<Silence, Duration>,
    /// Refusals by the keeper since the VIP was last held.
    refusals: u32,
}

/// What this node knows and has decided about one VIP.
#[derive(Debug)]
pub(crate) struct LocalVip {
    pub settings: VipSettings,
    pub stage: Stage,
    /// The current hold, or the last one.
    pub hold: Hold,
    /// The obstacles that only concern this VIP.
    pub obstacles: Obstacles,
    pub holder: OtherHolder,
    has_logged_holder: bool,
    pub tally: Tally,
    /// `None` while the VIP's interface has a link.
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

impl LocalVip {
    /// Creates an idle VIP, and orders a probe for other machines that use its address. The probe
    /// usually ends before the voters have chosen the first holder, and then causes no delay.
    pub(crate) fn new(settings: VipSettings, now: Instant) -> Self {
        Self {
            settings,
            stage: Stage::Idle,
            hold: Hold::default(),
            obstacles: Obstacles::new(),
            holder: OtherHolder { node: None, since: now },
            has_logged_holder: false,
            tally: Tally::default(),
            link_lost_at: None,
            chosen_interface: None,
            silent_since: None,
            probe: Probe::Ordered,
            must_probe: false,
            clients: Clients::None,
            timers: BTreeMap::new(),
            claim_log: new_claim_log(),
            actions: vec![Action::Keeper(KeeperOrder::Probe)],
        }
    }

    /// Handles one input, and appends what has to be done to [`Self::actions`].
    pub(crate) fn handle(&mut self, input: VipInput, now: Instant) {
        match (input, self.stage) {
            (VipInput::Acquire { id, departure, longest_lease }, Stage::Idle) => {
                self.acquire(id, departure, longest_lease, now)
            }
            (VipInput::Release(release), _) => self.release(release, now),
            (VipInput::Holder(holder), _) => self.on_holder(holder, now),
            (VipInput::Keeper(report), _) => self.on_report(report, now),
            (VipInput::ClientsReset, Stage::Resetting) => self.remove(),
            (VipInput::HookEnded(Hook::Gaining, id), Stage::Gaining) if id == self.hold.id => {
                self.add()
            }
            (VipInput::HookEnded(Hook::Losing, id), Stage::Losing) if id == self.hold.id => {
                self.reset_clients(now);
            }
            (VipInput::RepeatHook, _) => self.repeat_hook(),
            (VipInput::Silent(time, why), _) => {
                *self.tally.silences.entry(why).or_default() += time;
            }
            (VipInput::GiveWay(rival), Stage::Held) => self.give_way(rival, now),
            (VipInput::Probe, _) => {
                // Forget the last host that has answered, so that only a new answer shows up.
                self.tally.conflicting_mac = None;
                self.actions.push(Action::Keeper(KeeperOrder::Probe));
            }
            (VipInput::Timeout, _) => self.on_timeout(now),
            _ => {} // the input belongs to an earlier stage
        }
    }

    /// Requires a probe before this node takes the VIP, even if the VIP had a holder a moment ago.
    /// This only applies to an idle VIP that no Lease elects, and ends when the VIP gets a holder.
    pub(crate) fn require_probe(&mut self) {
        self.must_probe = self.stage == Stage::Idle && !self.is_leased();
    }

    pub(crate) fn next_deadline(&self) -> Option<Instant> {
        self.timers.values().copied().min()
    }

    /// Returns the node that has the VIP as far as this one knows, and since when.
    pub(crate) fn known_holder(&self, me: &NodeId) -> Option<(NodeId, Instant)> {
        if let Some(since) = self.held_since() {
            return Some((me.clone(), since));
        }
        let other = self.holder.node.clone()?;
        Some((other, self.holder.since))
    }

    /// Returns when the VIP was added to this machine, if it is there.
    pub(crate) fn held_since(&self) -> Option<Instant> {
        if self.stage == Stage::Idle { None } else { self.hold.added_at }
    }

    /// Returns true if the VIP is on this machine, even if it is about to leave.
    pub(crate) fn is_held(&self) -> bool {
        self.hold.added_at.is_some() && self.stage != Stage::Idle
    }

    /// Returns true if the keeper was ordered to begin this hold, and no release has begun since.
    pub(crate) fn is_meant_to_stay(&self, hold: HoldId) -> bool {
        self.is_current(hold) && self.hold.release.is_none()
    }

    /// Returns true if a Lease in Kubernetes chooses its holder.
    pub(crate) fn is_leased(&self) -> bool {
        self.settings.source != HoldSource::Sessions
    }

    pub(crate) fn has_link(&self) -> bool {
        self.link_lost_at.is_none()
    }

    /// Returns true if the obstacle counts already, or if the holder still tolerates it until
    /// [`Timer::Patience`] expires.
    fn has_or_tolerates(&self, obstacle: Obstacle) -> bool {
        self.obstacles.contains_key(&obstacle)
            || self.timers.contains_key(&Timer::Patience(obstacle))
    }

    /// Queues a hook for the driver to run, unless the VIP has no program for any hook.
    pub(crate) fn run_hook(&mut self, hook: Hook) {
        if self.settings.has_hooks {
            self.actions.push(Action::RunHook(hook, self.hold.clone().into()));
        }
    }

    /// Runs the hook for the VIP's current state: `gained` on the holder, or `lost` on a standby.
    /// The hook gets an empty hold, because nothing has moved. Does nothing during a move, which
    /// ends with one of these hooks anyway.
    pub(crate) fn repeat_hook(&mut self) {
        let action = match self.stage {
            Stage::Idle | Stage::Probing => Action::RunHook(Hook::Lost, Box::default()),
            Stage::Held => {
                Action::RunHook(Hook::Gained, Hold { id: self.hold.id, ..Hold::default() }.into())
            }
            _ => return,
        };
        self.actions.push(action);
    }

    /// Closes the clients' connections if they were kept open in case the VIP returns to this node.
    pub(crate) fn close_old_connections(&mut self) {
        if self.clients == Clients::Waiting {
            self.stop_serving();
            self.actions.push(Action::Keeper(KeeperOrder::CloseConnections));
        }
    }

    // The way in.

    /// Starts a hold, and either takes the VIP at once or first waits for a probe, which asks the
    /// network whether another machine uses the address.
    ///
    /// docs/safety.md: "A node checks that no host answers for a VIP before it takes it".
    fn acquire(
        &mut self,
        id: HoldId,
        departure: Option<Departure>,
        longest_lease: Duration,
        now: Instant,
    ) {
        let previous = departure.map(|Departure { node, reason, ago, unproven }| PreviousHolder {
            node,
            reason,
            left_at: now - ago,
            proven_at: now - ago - unproven,
        });
        // A holder that has vanished may have kept the VIP for up to a lease after `left_at`.
        let was_just_held = previous
            .as_ref()
            .is_some_and(|previous| now < previous.left_at + longest_lease + FREE_TIME);
        self.hold = Hold { id, previous, ..Hold::default() };

        // Skip the probe if a node of this cluster had the VIP a moment ago, so that a failover
        // isn't delayed. No outside machine is expected to have taken the address in that time.
        if was_just_held && !self.must_probe {
            self.take();
            return;
        }

        match self.probe {
            // A probe is under way: wait for its end.
            Probe::Unanswered(end) if now < end => self.enter(Stage::Probing, Some(end)),
            // A probe has ended without an answer so recently that the VIP still counts as free.
            Probe::Unanswered(end) if now < end + FREE_TIME => self.take(),
            // There is no usable result, so order a new probe.
            _ => {
                self.probe = Probe::Ordered;
                self.actions.push(Action::Keeper(KeeperOrder::Probe));
                self.enter(Stage::Probing, Some(now + LONG_PROBE_TIME));
            }
        }
    }

    /// Begins to take a VIP that no other machine uses. If the VIP has hooks, `gaining` runs first,
    /// and the VIP is added when that hook has ended. Otherwise the VIP is added at once.
    fn take(&mut self) {
        debug_assert!(self.stage.is_standby(), "a hold takes its VIP only once");
        self.must_probe = false;
        self.tally.conflicting_mac = None;
        self.actions.push(Action::Log(LogEvent::Taking(self.hold.clone().into())));

        if self.settings.has_hooks {
            self.run_hook(Hook::Gaining);
            self.enter(Stage::Gaining, None);
        } else {
            self.add();
        }
    }

    /// Orders the keeper to add the VIP.
    fn add(&mut self) {
        debug_assert!(self.hold.release.is_none(), "a released hold never adds its VIP");

        // Start the load balancer before the VIP is added, because clients arrive as soon as the
        // keeper announces the VIP.
        self.actions.push(Action::StartServing(self.settings.source));
        self.clients = Clients::Served;

        let order = KeeperOrder::Hold { hold: self.hold.id, source: self.settings.source };
        self.actions.push(Action::Keeper(order));
        self.enter(Stage::Adding, None);
    }

    /// Handles the keeper's report that the VIP is on its interface. `took` is the time that the
    /// keeper needed to add the VIP.
    fn on_added(&mut self, took: Duration, now: Instant) {
        self.enter(Stage::Held, None);
        self.hold.added_at = Some(now);
        self.tally.gains += 1;
        self.tally.refusals = 0;

        self.tell_source(HoldInput::Added);
        self.actions.push(Action::Log(LogEvent::Held { took }));

        // If the VIP returns without another node having held it, tell the history for how long and
        // why the VIP didn't answer.
        let silence = self.silent_since.take().map(|(since, why)| (now - since, why));
        self.actions.push(Action::RecordArrival(self.hold.clone().into(), silence));
        // The hook comes second, because it is told what the history records.
        self.run_hook(Hook::Gained);
    }

    // The way out. The hold continues until the VIP is gone.

    /// Gives the VIP up because a rival holds it too. This sets a temporary obstacle, which makes
    /// the source of the hold release the VIP.
    ///
    /// docs/safety.md: "A holder that has only a router's vote gives way to another holder".
    fn give_way(&mut self, rival: Rival, now: Instant) {
        self.actions.push(Action::Log(LogEvent::GivingWay(rival.mac)));
        self.tally.conflicting_mac = Some(rival.mac);

        // Require a new probe before taking the VIP again, to find out whether the rival has gone.
        self.must_probe = true;
        self.probe = Probe::Void;

        // The rival may give way too, and the two must not take the VIP again at the same time. If
        // the rival goes first, this node therefore waits longer.
        let pause = if rival.goes_first { LONG_RIVAL_PAUSE } else { SHORT_RIVAL_PAUSE };
        self.obstruct_until(Obstacle::AddressConflict, now + pause);
    }

    /// Begins to give up the VIP. A regular release runs the `losing` hook, resets the load
    /// balancer's clients, and then removes the VIP.
    fn release(&mut self, release: Release, now: Instant) {
        if matches!(self.stage, Stage::Idle | Stage::Removing) {
            return;
        }

        if matches!(self.stage, Stage::Probing | Stage::Gaining) {
            // The keeper has no order to add the VIP yet, so there is nothing to remove.
            self.hold.release = Some(release);
            self.end_hold();
            return;
        }

        self.actions.push(Action::Log(LogEvent::Releasing(release.clone())));
        self.hold.release = Some(release);
        // Without a quorum, another node may soon take the VIP. Remove the VIP at once, even if a
        // regular release is already under way.
        if self.hold.has_lost_quorum() {
            self.pause_serving();
            self.remove();
            return;
        }

        match self.stage {
            // Run the `losing` hook first, but only if the interface has a link. Otherwise no
            // client reaches the VIP, and the hook would only prolong the outage.
            Stage::Held if self.settings.has_hooks && self.has_link() => {
                self.run_hook(Hook::Losing);
                self.enter(Stage::Losing, None);
            }
            Stage::Adding | Stage::Held => self.reset_clients(now),
            _ => {} // the VIP is on its way out already
        }
    }

    /// Resets the connections of the load balancer's clients. The VIP is removed when the stage
    /// `Resetting` ends. If there are no clients, or no link over which a reset could reach them,
    /// the VIP is removed at once instead.
    fn reset_clients(&mut self, now: Instant) {
        if self.has_link() && self.clients != Clients::None {
            self.stop_serving();
            self.enter(Stage::Resetting, Some(now + CLIENT_RESET_TIMEOUT));
        } else {
            self.remove();
        }
    }

    /// Keeps the clients' connections in case the VIP returns. Must happen before the source renews
    /// its deadline, which then only applies to other VIPs.
    fn pause_serving(&mut self) {
        if self.clients == Clients::Served {
            self.clients = Clients::Waiting;
            self.actions.push(Action::PauseServing);
        }
    }

    /// Lets the load balancer reset the clients of the VIP, if it may have any.
    fn stop_serving(&mut self) {
        if self.clients != Clients::None {
            self.clients = Clients::None;
            self.actions.push(Action::ResetClients);
        }
    }

    /// Orders the keeper to remove the VIP. The hold lasts until the keeper confirms the removal.
    fn remove(&mut self) {
        debug_assert!(self.hold.release.is_some(), "only a released hold removes its VIP");

        let hold = self.hold.id;
        // Both orders remove the VIP. `Expire` leaves the clients' connections open, because this
        // node may get the VIP back when the quorum returns.
        let order = if self.hold.has_lost_quorum() {
            KeeperOrder::Expire { hold }
        } else {
            KeeperOrder::Release { hold }
        };
        self.actions.push(Action::Keeper(order));
        self.enter(Stage::Removing, None);
    }

    /// Ends the hold, now that the VIP is gone from this machine. `took` is how long the removal
    /// took.
    fn on_removed(&mut self, why: RemovalReason, took: Duration, now: Instant) {
        // If this node hasn't ordered the removal, fill in a reason for it. The keeper removes a
        // VIP by itself when the deadline passes, or when it can't keep the VIP.
        let unordered =
            if why == RemovalReason::Deadline { Reason::NoQuorum } else { Reason::Unable };
        let reason =
            self.hold.release.get_or_insert(Release { reason: unordered, to: None }).reason;

        if let Some(added_at) = self.hold.added_at {
            let held_for = now - added_at;
            self.actions.push(Action::Log(LogEvent::Released { why, took, held_for }));

            // Record when the outage began: when the link was lost, or else when the removal
            // started.
            let last_answered_at = self.link_lost_at.unwrap_or(now - took);
            let silence = self.explain_silence(why);
            self.silent_since = Some((last_answered_at, silence));
            self.actions.push(Action::RecordDeparture(reason, silence));

            // If no other node has the VIP, `holder.since` says since when nobody has had it.
            if self.holder.node.is_none() {
                self.holder.since = now;
            }
        }

        self.keep_or_close_connections(why);
        // `NotConfigured` means that the keeper has reloaded a configuration without this VIP. In
        // that case, don't take the VIP again until this process has had time to reload too.
        if why == RemovalReason::NotConfigured {
            self.obstruct_until(Obstacle::Refused, now + KEEPER_RELOAD_TIME);
        }
        self.end_hold();
    }

    /// Returns the cause that the history gives for the outage after this removal.
    fn explain_silence(&self, why: RemovalReason) -> Silence {
        if why == RemovalReason::KeeperUnresponsive {
            Silence::Stall
        } else if !self.has_link() {
            Silence::NoLink
        } else if self.hold.has_lost_quorum() {
            Silence::NoQuorum
        } else {
            Silence::Released
        }
    }

    /// Decides what happens to the connections of the load balancer's clients after the VIP was
    /// removed. They stay open if the VIP was lost by accident and no other node has it, because
    /// they can continue if the VIP returns.
    fn keep_or_close_connections(&mut self, why: RemovalReason) {
        let was_added = self.hold.added_at.is_some();
        // `ends_connections` is true if this node has given the VIP up. But if the link is down,
        // the node had no choice, and the VIP may return together with the link.
        let is_deliberate = why.ends_connections() && self.has_link();
        if was_added && !is_deliberate {
            self.pause_serving();
        } else {
            self.stop_serving();
        }

        // If another node already has the VIP, no connection can continue here. Close all waiting
        // connections, including any that were marked as waiting just above.
        if self.holder.node.is_some() {
            self.close_old_connections();
        }
    }

    /// Ends the hold and makes the VIP idle. Tells the source that has granted the hold that the
    /// VIP isn't on this machine, so that another node may have it.
    fn end_hold(&mut self) {
        debug_assert!(self.stage != Stage::Idle, "a hold ends only once");

        // A holder tolerates some obstacles for a while, such as a lost link. Stop tolerating them
        // now that this node is no holder any more. The exception is a hold that has ended for lack
        // of a quorum, because this node may get the VIP back soon.
        let may_resume = self.hold.has_lost_quorum();
        if !may_resume {
            self.stop_tolerating_obstacles();
        }

        // Run `lost` only if this hold got past the probe. Before that, no hook has run whose work
        // `lost` would have to undo.
        if !self.stage.is_standby() {
            self.run_hook(Hook::Lost);
        }
        self.enter(Stage::Idle, None);
        self.tell_source(HoldInput::Removed);
    }

    // News.

    /// Records which other node has the VIP, if any.
    fn on_holder(&mut self, holder: Option<NodeId>, now: Instant) {
        if holder.is_some() && self.stage == Stage::Idle {
            // Forget any address conflict: answers to this node's probes are now explained by the
            // other node that holds the VIP.
            self.tally.conflicting_mac = None;
            self.obstacles.remove(&Obstacle::AddressConflict);

            // The other node serves the VIP now. That ends the outage that began when this node
            // lost the VIP, and connections that were kept open here can't continue.
            self.silent_since = None;
            self.close_old_connections();
        }

        if holder == self.holder.node {
            return;
        }

        if let Some(node) = &holder {
            // The VIP has a new holder in this cluster, so the next failover needs no probe.
            self.must_probe = false;

            // Log only the first holder. The history logs every later move.
            if !self.has_logged_holder {
                self.has_logged_holder = true;
                self.actions.push(Action::Log(LogEvent::HeldBy(node.clone())));
            }
        }
        self.holder = OtherHolder { node: holder, since: now };
    }

    /// Returns true if a keeper's report about `hold` concerns the current hold: the id isn't that
    /// of an earlier hold, and the keeper has been ordered to add the VIP.
    fn is_current(&self, hold: HoldId) -> bool {
        hold >= self.hold.id && self.stage >= Stage::Adding
    }

    /// Handles the keeper's report about this VIP. Reports about earlier holds are ignored.
    fn on_report(&mut self, report: KeeperReport, now: Instant) {
        match report {
            KeeperReport::Held { hold, took }
                if self.is_current(hold) && self.stage == Stage::Adding =>
            {
                self.on_added(took, now)
            }
            KeeperReport::Removed { hold, why, took } if self.is_current(hold) => {
                self.on_removed(why, took, now)
            }
            KeeperReport::Refused { hold, why } if self.is_current(hold) => {
                self.on_refused(why, now)
            }
            KeeperReport::Probing if self.probe == Probe::Ordered => self.on_probing(now),
            KeeperReport::Conflict { mac } => self.on_claimed(mac, now),
            KeeperReport::Link { up } if up != self.has_link() => {
                self.on_link_changed(up, now);
                self.actions.push(Action::Log(LogEvent::Link { up }));
            }
            KeeperReport::OwnAddress { missing } => {
                self.set_tolerable_obstacle(Obstacle::NoAddress, missing, now)
            }
            KeeperReport::InterfaceChosen(name) => self.on_interface_chosen(name),
            KeeperReport::Foreign { present } => self.on_foreign_copy(present),
            KeeperReport::Restored { took } => {
                // The VIP was deleted, and the keeper has added it again. Repeat `gained`, so that
                // the hook can restore the routes that the kernel deleted with the VIP.
                self.actions.push(Action::RecordSilence(took, Silence::Removed));
                if self.settings.has_hooks {
                    self.repeat_hook();
                }
            }
            KeeperReport::KernelError { task, errno } => {
                self.actions.push(Action::Log(LogEvent::KeeperError { task, errno }))
            }
            _ => {} // outdated, no change, or handled by the core
        }
    }

    /// Records whether another program has added the VIP to this machine.
    fn on_foreign_copy(&mut self, present: bool) {
        let was_present = self.obstacles.contains_key(&Obstacle::Foreign);
        if present == was_present {
            return;
        }

        if present {
            self.obstacles.insert(Obstacle::Foreign, Scope::Taking);
        } else {
            self.obstacles.remove(&Obstacle::Foreign);
        }
        self.actions.push(Action::Log(LogEvent::Foreign { present }));
    }

    /// Records which interface the keeper has chosen for the VIP. The keeper's first choice is only
    /// stored. A later change is also logged and reported to the hooks.
    fn on_interface_chosen(&mut self, name: InterfaceName) {
        let Some(old) = self.chosen_interface.replace(name) else { return };
        if old == name {
            return;
        }

        self.actions.push(Action::Log(LogEvent::NewInterface { old }));
        if self.stage == Stage::Held && self.settings.has_hooks {
            // Repeat `gained`, so that the hook can restore its routes. The kernel deleted them
            // when the VIP left the old interface.
            self.repeat_hook();
        }
    }

    /// Handles the keeper's refusal to add the VIP, by setting an obstacle that keeps this node
    /// from trying again for a while.
    ///
    /// The hold doesn't end here, but only when the keeper reports that the VIP is removed.
    fn on_refused(&mut self, why: RefusalReason, now: Instant) {
        self.actions.push(Action::Log(LogEvent::Refused(why)));
        let pause = match why {
            // Pause only briefly: during a reload, the keeper applies the new configuration a
            // moment before this process does.
            RefusalReason::NotConfigured => KEEPER_RELOAD_TIME,
            _ => backoff(REFUSAL_BACKOFF, self.tally.refusals),
        };
        self.tally.refusals += 1;
        self.obstruct_until(Obstacle::Refused, now + pause);
    }

    /// Starts the wait for answers, now that the keeper has sent the probe.
    fn on_probing(&mut self, now: Instant) {
        // If a host has claimed the VIP before, wait longer before concluding that it has gone.
        let was_answered_before = self.tally.conflicting_mac.is_some();
        let wait = if was_answered_before { LONG_PROBE_TIME } else { PROBE_TIME };
        let end = now + wait;

        // The probe only counts if the interface has a link. Otherwise no answer could arrive, and
        // the VIP would wrongly seem free.
        self.probe = if self.has_link() { Probe::Unanswered(end) } else { Probe::Void };
        // If a hold is waiting for this probe, enter its stage again to move the timeout to `end`.
        if self.stage == Stage::Probing {
            self.enter(Stage::Probing, Some(end));
        }
    }

    /// Handles a frame in which another host says that it has the VIP.
    fn on_claimed(&mut self, mac: MacAddress, now: Instant) {
        // Void the last probe, which no longer shows that the VIP is free. The exception is a probe
        // that the keeper hasn't sent yet (`Ordered`), because its result is still to come.
        if self.probe != Probe::Ordered {
            self.probe = Probe::Void;
        }

        if self.stage == Stage::Probing && self.probe == Probe::Void {
            // The host has answered the probe that this node sent before taking the VIP. Don't take
            // the VIP for a while: the cluster has granted it to this node, so the host must be an
            // outside machine that uses the same address.
            self.tally.conflicting_mac = Some(mac);
            self.obstruct_until(Obstacle::AddressConflict, now + IN_USE_PAUSE);
        } else if self.is_held() {
            // Count and log the claim, but keep the VIP: some devices answer for all addresses.
            self.tally.conflicts += 1;
            self.tally.last_conflict_at = Some(now);
            self.tally.conflicting_mac = Some(mac);
            if self.claim_log.should_log(now, mac) {
                self.actions.push(Action::Log(LogEvent::Conflict(mac)));
            }
        } else if self.holder.node.is_none() {
            // No node is known to hold the VIP, so remember the host as a possible conflict.
            self.tally.conflicting_mac = Some(mac);
        }
    }

    /// Handles all timers of this VIP that are due.
    fn on_timeout(&mut self, now: Instant) {
        while let Some((&timer, _)) = self.timers.iter().find(|(_, at)| **at <= now) {
            self.timers.remove(&timer);
            match timer {
                // A temporary obstacle has expired.
                Timer::Obstacle(obstacle) => {
                    self.obstacles.remove(&obstacle);
                }
                // The holder has tolerated this obstacle long enough, so it counts from now on.
                Timer::Patience(obstacle) => {
                    self.obstacles.insert(obstacle, Scope::Always);
                }
                // Resetting the clients takes too long. Remove the VIP without waiting further.
                Timer::Stage if self.stage == Stage::Resetting => self.remove(),
                // `Probing` is the only other stage that has a timer.
                Timer::Stage => self.on_probe_ended(now),
            }
        }
    }

    /// Handles the timeout of the stage `Probing`. Takes the VIP if no host has answered the probe,
    /// and the probe has ended less than [`FREE_TIME`] ago.
    fn on_probe_ended(&mut self, now: Instant) {
        debug_assert_eq!(self.stage, Stage::Probing);

        match self.probe {
            Probe::Unanswered(end) if now < end + FREE_TIME => self.take(),
            // The keeper hasn't reported sending the probe, so it seems to be frozen. Leave the VIP
            // to other nodes for as long as after a first refusal by the keeper.
            Probe::Ordered => {
                self.obstruct_until(Obstacle::FrozenKeeper, now + *REFUSAL_BACKOFF.start())
            }
            // End the hold without taking the VIP. Either the result is too old to trust, or the
            // probe is void because a host has answered or the link has changed.
            Probe::Unanswered(_) | Probe::Void => self.end_hold(),
        }
    }

    /// Switches to `stage`, and replaces the stage's timer. If `end` is `None`, there is no
    /// timeout.
    fn enter(&mut self, stage: Stage, end: Option<Instant>) {
        if stage != self.stage {
            log::debug!("{}: stage {stage:?}: {}", self.settings.address, stage.describe());
        }

        self.stage = stage;
        self.timers.remove(&Timer::Stage);
        if let Some(end) = end {
            self.timers.insert(Timer::Stage, end);
        }
    }

    /// Sets or removes an obstacle that often ends by itself, like a link that flaps.
    ///
    /// On a standby, the obstacle counts at once. On the holder, it only counts after
    /// `settings.patience`, so that a short interruption doesn't move the VIP.
    fn set_tolerable_obstacle(&mut self, obstacle: Obstacle, is_there: bool, now: Instant) {
        if is_there == self.has_or_tolerates(obstacle) {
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

    /// Handles the news that the VIP's interface has lost or regained its link.
    fn on_link_changed(&mut self, is_up: bool, now: Instant) {
        // Void the last probe, because the probe or an answer may be lost while the link is down.
        self.probe = Probe::Void;
        self.set_tolerable_obstacle(Obstacle::NoLink, !is_up, now);
        if !is_up {
            self.link_lost_at = Some(now);
            return;
        }

        // The link is back. If the VIP is still here, even on its way out, add the time without a
        // link to the history. Otherwise that time is recorded with the move.
        let lost_at = self.link_lost_at.take();
        if let Some(since) = lost_at
            && self.is_held()
        {
            self.actions.push(Action::RecordSilence(now - since, Silence::NoLink));
        }
    }

    /// Makes the obstacles that this node has tolerated as the holder count at once, without
    /// waiting for their [`Timer::Patience`].
    fn stop_tolerating_obstacles(&mut self) {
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

/// Returns a pause that starts at the shortest of `range`, and doubles with each earlier failure.
pub(crate) fn backoff(range: RangeInclusive<Duration>, earlier_failures: u32) -> Duration {
    const MAX_DOUBLINGS: u32 = 8; // prevents an overflow

    let (shortest, longest) = range.into_inner();
    let factor = 2_u32.pow(earlier_failures.min(MAX_DOUBLINGS));
    (shortest * factor).min(longest)
}

/// Limits how often a host that claims a VIP or the node address is logged.
pub(crate) fn new_claim_log() -> LogOnce<MacAddress> {
    LogOnce::new(CLAIM_LOG_INTERVAL, MAX_LOGGED_CLAIMANTS)
}

impl Hook {
    /// Returns the hook's key in the configuration.
    pub(crate) fn key(self) -> &'static str {
        match self {
            Self::Gaining => "gaining",
            Self::Gained => "gained",
            Self::Losing => "losing",
            Self::Lost => "lost",
            Self::Unable => "unable",
        }
    }

    /// Returns the configured program with its arguments. Empty if there is none.
    pub(crate) fn command(self, hooks: &Hooks) -> &[String] {
        match self {
            Self::Gaining => &hooks.gaining,
            Self::Gained => &hooks.gained,
            Self::Losing => &hooks.losing,
            Self::Lost => &hooks.lost,
            Self::Unable => &hooks.unable,
        }
    }
}

#[cfg(test)]
mod tests;
