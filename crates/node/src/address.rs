//! One address on this node. Pure: events come in, actions come out.
//!
//! ```text
//! hold source: hold until a deadline, release ─▶ ┌──────────────┐ ─▶ balancer: serve, reset
//! keeper: reports about the address ───────────▶ │ LocalAddress │ ─▶ keeper: hold, release
//! link, cordon, service health, stop ──────────▶ └──────────────┘ ─▶ hold source: fitness
//! ```

#[cfg(test)]
mod tests;

pub use super::event_log::AddressLogEvent;

use super::conflict_check::ConflictCheck;
use kube_vip_holds::faults::{HoldFault, has_fault};
use kube_vip_holds::{Fitness, Hold, HoldId};
use kube_vip_keeper::frames::MacAddress;
use kube_vip_keeper::{KeeperOrder, KeeperReport, RefusalReason, RemovalReason};
use kube_vip_common::log_once::LogOnce;
use kube_vip_sys::clock::Instant;
use std::fmt;
use std::net::IpAddr;
use std::time::Duration;

/// How long a release waits until the clients' connections are reset. The resets are sent from the
/// address, so they have to leave first. On an idle machine that takes less than a millisecond. On
/// a busy one, the forwarder has to wait for the CPU.
const CLIENT_RESET_TIMEOUT: Duration = Duration::from_millis(20);
/// How long a node doesn't ask for an address again after the keeper refused to add it. The time
/// doubles with each refusal, up to [`MAX_REFUSAL_BACKOFF`].
const MIN_REFUSAL_BACKOFF: Duration = Duration::from_secs(5);
const MAX_REFUSAL_BACKOFF: Duration = Duration::from_secs(60);
/// How often the log repeats that a host claims the address.
const ADDRESS_CLAIM_LOG_INTERVAL: Duration = Duration::from_secs(3600);
/// Maximum number of hosts in these log lines per interval.
const MAX_LOGGED_CLAIMANTS: usize = 16;
/// How long after the start there may be no results of health checks yet.
const FIRST_CHECKS_TIME: Duration = Duration::from_millis(500);
/// How long this process may take to apply a new configuration after the keeper has applied it.
const KEEPER_RELOAD_TIME: Duration = Duration::from_secs(1);
/// If the address's unit has failed, and no other node is a better choice, it is started again after
/// this time. The time doubles with each failure, up to [`MAX_UNIT_BACKOFF`].
const MIN_UNIT_BACKOFF: Duration = Duration::from_secs(60);
const MAX_UNIT_BACKOFF: Duration = Duration::from_secs(3600);

/// Something that happened to the address, or to the node as far as it concerns the address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AddressEvent {
    /// This node may hold the address until the hold's deadline.
    Hold(Hold),
    /// This node has to release the address.
    Release(HoldId),
    /// The balancer has reset the connections to the address.
    ClientsReset,
    /// The program for this hook has ended.
    HookEnded(AddressHook, HoldId),
    /// The unit doesn't run any more, as [`UnitOrder::Stop`] demands.
    UnitStopped(HoldId),
    /// The unit can't run on this node.
    UnitFailed,
    /// An administrator has corrected that.
    UnitRepaired,
    KeeperReport(KeeperReport),
    /// A host answers a probe for the address.
    Answered {
        mac: MacAddress,
        /// It may be a node that this one doesn't know as the holder.
        may_be_member: bool,
    },
    /// A node had the address until now, so a host that has answered for it may be that node.
    WasHeld,
    /// The address doesn't return after an unplanned loss: another node has it now, or it was
    /// removed from the configuration.
    GoneForGood,
    /// `kube-vip cordon` (true) or `uncordon` (false).
    Cordoned(bool),
    /// The Go program kube-vip may hold the addresses of this Kubernetes cluster, or doesn't any more.
    GoProgram(bool),
    /// Another machine claims this node's own address, or has stopped doing so.
    OwnAddressClaimed(bool),
    /// How well the services work that the address depends on.
    ServiceFitness {
        /// Applies if this node holds the address.
        as_holder: Fitness,
        /// Applies if this node doesn't hold it. May be lower: a service in doubt is no reason to
        /// release an address, but a reason not to take one.
        as_candidate: Fitness,
    },
    /// If this node hears the others in the network of the address.
    LanContact {
        /// Applies if this node holds the address.
        as_holder: bool,
        /// Applies if this node doesn't hold it.
        as_candidate: bool,
    },
    GroupChanged(GroupFitness),
    /// This node stops and takes no more addresses.
    Stop,
}

/// How well this node could serve the other addresses of the group.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct GroupFitness {
    /// The one that it could serve worst, unless it could serve all well.
    pub worst: Option<(IpAddr, Fitness)>,
    /// Another node could have the whole group.
    pub can_move: bool,
}

impl GroupFitness {
    /// Returns an address that this node can't have.
    fn missing(self) -> Option<IpAddr> {
        self.worst.filter(|(_, fitness)| *fitness == Fitness::Broken).map(|(address, _)| address)
    }
}

/// What has to be done for the address, in order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AddressAction {
    OrderKeeper(KeeperOrder),
    /// True: let the balancer serve clients of the address. False: reset these clients, and report
    /// [`AddressEvent::ClientsReset`] when that is done.
    Serve(bool),
    /// Run the configured program and report [`AddressEvent::HookEnded`] when it has ended.
    RunHook(AddressHook, HoldId),
    /// Tell the hold source how well this node could serve the address.
    SetFitness(Fitness),
    /// Tell the hold source that the address was removed and this hold has ended.
    Removed(HoldId),
    Log(AddressLogEvent),
}

/// When a configured program runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AddressHook {
    /// This node may hold the address. It is added after the program has ended.
    Gaining,
    Gained,
    /// The address has to go. It is removed after the program has ended, or when the hold ends.
    Losing,
    /// The address was removed, or was never added after `Gaining`.
    Lost,
    /// A fault prevents this node from having the address, which it could have before.
    Unable,
}

/// Why a node can't have an address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Obstacle {
    Stopping,
    NoKeeper,
    /// Its interface is missing, is turned off or has no carrier.
    NoLink,
    FrozenKeeper,
    /// Another program added the address to this machine.
    Foreign,
    /// The keeper refused to add the address a moment ago.
    Refused,
    /// Another host may be using the address.
    Unconfirmed,
    Witness,
    Cordoned,
    /// The Go program kube-vip may hold it.
    GoProgram,
    /// A service that the address depends on fails on this node.
    Service,
    /// The address's unit has failed on this node.
    Unit,
}

impl fmt::Display for Obstacle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Stopping => "it is stopping",
            Self::NoKeeper => "it is a witness, or was started with --disable-vip",
            Self::NoLink => "its interface has no link",
            Self::FrozenKeeper => "its keeper process doesn't respond",
            Self::Foreign => "another program added the address there",
            Self::Refused => "it couldn't add the address, and its log says why",
            Self::Unconfirmed => "another machine may be using the address",
            Self::Witness => "it only votes",
            Self::Cordoned => "it is cordoned",
            Self::GoProgram => "the Go program kube-vip still has a Lease for it",
            Self::Service => "the service that the address follows fails there",
            Self::Unit => "the unit of the address has failed there",
        })
    }
}

#[derive(Clone, Copy, Debug)]
pub struct AddressSettings {
    pub address: IpAddr,
    /// For which [`AddressHook`]s a program is configured.
    pub hooks: [bool; 5],
    /// A systemd unit runs only where the address is.
    pub has_unit: bool,
    /// This node has no keeper (`disableVIP`), so it never holds the address.
    pub never_holds: bool,
    /// This node votes but takes no address. It keeps one that it already has.
    pub is_witness: bool,
    /// The first address of its group.
    pub group: Option<IpAddr>,
}

/// A hold that hasn't ended yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct LocalHold {
    hold: Hold,
    /// [`AddressHook::Gaining`] or [`AddressHook::Losing`], while its program runs.
    pending_hook: Option<AddressHook>,
    /// When to order the release, even if the clients aren't reset by then. `None` before the
    /// release was decided and after it was ordered.
    reset_deadline: Option<Instant>,
    /// The release waits for [`AddressEvent::UnitStopped`].
    is_stopping_unit: bool,
    is_releasing: bool,
}

/// What the systemd unit of an address has to do now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum UnitOrder {
    /// Run as long as this order is the same.
    Run(HoldId),
    /// The release of this hold waits until the unit has stopped.
    Stop(HoldId),
}

/// What this node knows and has decided about one address.
#[derive(Debug)]
pub struct LocalAddress {
    settings: AddressSettings,
    actions: Vec<AddressAction>,
    current: Option<LocalHold>,
    /// The newest hold whose removal the keeper has reported.
    last_removed: Option<HoldId>,
    is_serving: bool,
    /// When the address was added to this machine, if it is there.
    pub held_since: Option<Instant>,
    /// When the last hold ended, if this node didn't release it. Its connections stay open, because
    /// they continue if this node gets the address back.
    pub lost_at: Option<Instant>,
    /// An earlier hook has to be followed by [`AddressHook::Lost`].
    needs_lost_hook: bool,
    /// This node could have the address, or didn't because somebody decided so.
    was_able: bool,
    /// The unit has failed here, so other nodes are a better choice.
    pub has_failed_unit: bool,
    /// When to start it again if the address is still here.
    unit_retry_at: Option<Instant>,
    /// Number of its failures in a row, and the last one.
    unit_failure_count: u32,
    unit_failed_at: Instant,
    /// How often this node got the address.
    pub gain_count: u64,
    /// Number of refusals by the keeper since the address was last held.
    refusal_count: u32,
    /// How often other hosts claimed the address while this node held it. At other times, a host
    /// that answers may be the holder.
    pub claim_count: u64,
    pub last_claimant: Option<MacAddress>,
    claimant_log: LogOnce<MacAddress>,
    /// Until then, the node may only seem to be able, because no service was checked yet.
    first_checks_at: Option<Instant>,

    // Reasons not to hold the address:
    /// The keeper process doesn't respond, and the kernel has stopped answering for the address.
    is_keeper_frozen: bool,
    /// The interface is up and has a carrier.
    pub has_link: bool,
    /// The keeper's last [`KeeperReport::Lan`].
    pub lan: Option<u32>,
    has_contact_as_holder: bool,
    has_contact_as_candidate: bool,
    backoff_until: Option<Instant>,
    conflict_check: ConflictCheck,
    /// The address may belong to another host, according to `conflict_check`.
    is_unconfirmed: bool,
    /// This node reaches those who would have to agree to its hold.
    can_get_hold: bool,
    /// Another program added the address to this machine.
    pub is_foreign: bool,
    is_cordoned: bool,
    has_go_program: bool,
    is_own_address_claimed: bool,
    service_fitness_as_holder: Fitness,
    service_fitness_as_candidate: Fitness,
    is_stopping: bool,
    pub group_fitness: GroupFitness,
    /// The other address of the group that this node lost. This one moves to another node with it.
    pub missing_in_group: Option<IpAddr>,
    /// How well this node could serve the address, as the hold source knows it.
    pub reported_fitness: Fitness,
}

impl LocalAddress {
    /// Creates the state of an address when the node starts, or when the address is added.
    pub fn new(settings: AddressSettings, now: Instant) -> Self {
        let mut address = Self {
            settings,
            actions: Vec::new(),
            current: None,
            last_removed: None,
            is_serving: false,
            held_since: None,
            lost_at: None,
            needs_lost_hook: false,
            was_able: false,
            has_failed_unit: false,
            unit_retry_at: None,
            unit_failure_count: 0,
            unit_failed_at: Instant::default(),
            gain_count: 0,
            refusal_count: 0,
            claim_count: 0,
            last_claimant: None,
            claimant_log: LogOnce::new(ADDRESS_CLAIM_LOG_INTERVAL, MAX_LOGGED_CLAIMANTS),
            first_checks_at: Some(now + FIRST_CHECKS_TIME),
            is_keeper_frozen: false,
            has_link: true,
            lan: None,
            has_contact_as_holder: true,
            has_contact_as_candidate: true,
            backoff_until: None,
            conflict_check: ConflictCheck::new(),
            is_unconfirmed: true,
            can_get_hold: true,
            is_foreign: false,
            is_cordoned: false,
            has_go_program: false,
            is_own_address_claimed: false,
            service_fitness_as_holder: Fitness::Fit,
            service_fitness_as_candidate: Fitness::Fit,
            is_stopping: false,
            group_fitness: GroupFitness::default(),
            missing_in_group: None,
            reported_fitness: Fitness::Broken,
        };
        address.report_fitness();
        address
    }

    pub fn configure(&mut self, settings: AddressSettings) {
        self.settings = settings;
        if settings.group.is_none() {
            (self.group_fitness, self.missing_in_group) = Default::default();
        }
    }

    /// Updates what the hold source knows: until when another node had the address, and whether
    /// this node reaches those who would have to agree to its hold.
    pub fn set_cluster_facts(
        &mut self,
        now: Instant,
        held_until: Option<Instant>,
        can_get_hold: bool,
    ) {
        self.can_get_hold = can_get_hold;
        if let Some(until) = held_until {
            self.conflict_check.on_held(now, until);
        }
    }

    /// Handles an event, and does the same as [`LocalAddress::tick`].
    pub fn handle_event(&mut self, now: Instant, event: AddressEvent) -> Option<Instant> {
        match event {
            AddressEvent::Hold(hold) => self.start_hold(now, hold),
            AddressEvent::Release(hold) => self.release(now, hold),
            AddressEvent::ClientsReset => self.on_clients_reset(),
            AddressEvent::HookEnded(hook, hold) => self.on_hook_ended(now, hook, hold),
            AddressEvent::UnitStopped(hold) => {
                if self.unit_order(now) == Some(UnitOrder::Stop(hold)) {
                    self.reset_clients(now, hold);
                }
            }
            AddressEvent::UnitFailed => self.on_unit_failed(now),
            AddressEvent::UnitRepaired => self.has_failed_unit = false,
            AddressEvent::KeeperReport(report) => self.on_keeper_report(now, report),
            AddressEvent::Answered { mac, may_be_member } => {
                self.conflict_check.on_answer(now, mac, may_be_member)
            }
            AddressEvent::WasHeld => self.conflict_check.on_held(now, now),
            AddressEvent::GoneForGood => self.close_old_connections(),
            AddressEvent::Cordoned(is_cordoned) => self.is_cordoned = is_cordoned,
            AddressEvent::GoProgram(may_hold) => self.has_go_program = may_hold,
            AddressEvent::OwnAddressClaimed(is_claimed) => self.is_own_address_claimed = is_claimed,
            AddressEvent::ServiceFitness { as_holder, as_candidate } => {
                self.service_fitness_as_holder = as_holder;
                self.service_fitness_as_candidate = as_candidate;
            }
            AddressEvent::LanContact { as_holder, as_candidate } => {
                if std::mem::replace(&mut self.has_contact_as_holder, as_holder) != as_holder
                    && self.held_since.is_some()
                {
                    self.log_event(AddressLogEvent::LanContact { lost: !as_holder });
                }
                self.has_contact_as_candidate = as_candidate;
            }
            AddressEvent::GroupChanged(group) => self.on_group_changed(group),
            AddressEvent::Stop => self.is_stopping = true,
        }
        self.tick(now)
    }

    /// Does what is due and returns the deadline for the next call.
    pub fn tick(&mut self, now: Instant) -> Option<Instant> {
        let is_due = |deadline: Option<Instant>| deadline.is_some_and(|at| now >= at);
        if is_due(self.current.and_then(|current| current.reset_deadline)) {
            self.on_clients_reset();
        }
        // A hold that is still waiting for its `gaining` program ends without the keeper.
        let gaining = self
            .current
            .filter(|current| current.pending_hook == Some(AddressHook::Gaining))
            .map(|current| current.hold);
        if let Some(expired) = gaining.filter(|hold| now >= hold.until) {
            self.cancel_hold(expired.id);
        }
        if is_due(self.backoff_until) {
            self.backoff_until = None;
        }
        if is_due(self.unit_retry_at) {
            self.unit_retry_at = None;
            self.has_failed_unit &= self.held_since.is_none();
        }
        if is_due(self.first_checks_at) {
            self.first_checks_at = None;
        }
        let next_conflict_check = self.check_conflicts(now);
        self.report_fitness();
        self.report_fault();
        let deadlines = [
            self.running_hold(now).map(|hold| hold.hold.until).filter(|_| self.settings.has_unit),
            self.current.and_then(|current| current.reset_deadline),
            gaining.map(|hold| hold.until).filter(|until| now < *until),
            self.backoff_until,
            self.unit_retry_at,
            self.first_checks_at,
            next_conflict_check,
        ];
        deadlines.into_iter().flatten().min()
    }

    /// Returns what has to be done, in order.
    pub fn take_actions(&mut self) -> Vec<AddressAction> {
        std::mem::take(&mut self.actions)
    }

    // Orders of the hold source.

    /// Starts or extends a hold.
    ///
    /// The balancer serves before the address is added, so that clients that arrive with the first
    /// announcement are served.
    fn start_hold(&mut self, now: Instant, hold: Hold) {
        if Some(hold.id) <= self.last_removed {
            return; // the hold source extended it just before the keeper's report
        }
        let known = self.current.filter(|current| current.hold.id == hold.id);
        // If this process was frozen, the hold source doesn't know that yet.
        let is_unconfirmed = known.is_none() && !self.conflict_check.is_free(now);
        if self.is_keeper_frozen || self.settings.never_holds || is_unconfirmed {
            return self.actions.push(AddressAction::Removed(hold.id)); // it was never added
        }
        self.conflict_check.on_held(now, hold.until);
        if known.is_some_and(|current| current.is_releasing) {
            return;
        }
        let pending_hook = match known {
            Some(current) => current.pending_hook,
            None => self.run_hook(AddressHook::Gaining, hold.id),
        };
        self.current = Some(LocalHold {
            hold,
            pending_hook,
            reset_deadline: None,
            is_stopping_unit: known.is_some_and(|current| current.is_stopping_unit),
            is_releasing: false,
        });
        if pending_hook != Some(AddressHook::Gaining) {
            self.lost_at = None;
            self.set_serving(true);
            self.actions.push(AddressAction::OrderKeeper(KeeperOrder::Hold(hold)));
        }
    }

    /// Runs the program for this hook. Returns `None` if none is configured.
    fn run_hook(&mut self, hook: AddressHook, hold: HoldId) -> Option<AddressHook> {
        let is_configured = self.settings.hooks[hook as usize];
        if is_configured {
            self.actions.push(AddressAction::RunHook(hook, hold));
        }
        self.needs_lost_hook = hook != AddressHook::Lost;
        is_configured.then_some(hook)
    }

    /// Continues with what had to wait for a program.
    fn on_hook_ended(&mut self, now: Instant, hook: AddressHook, hold: HoldId) {
        let Some(current) = self
            .current
            .as_mut()
            .filter(|current| current.hold.id == hold && current.pending_hook == Some(hook))
        else {
            return;
        };
        current.pending_hook = None;
        let current_hold = current.hold;
        match hook {
            AddressHook::Gaining if now < current_hold.until => self.start_hold(now, current_hold),
            AddressHook::Gaining => self.cancel_hold(hold),
            _ => self.stop_unit(now, hold),
        }
    }

    /// Ends a hold that the keeper never got.
    fn cancel_hold(&mut self, hold: HoldId) {
        self.current = None;
        self.run_lost_hook(hold);
        self.actions.push(AddressAction::Removed(hold));
    }

    fn run_lost_hook(&mut self, hold: HoldId) {
        if self.needs_lost_hook {
            self.run_hook(AddressHook::Lost, hold);
        }
    }

    /// Releases the address. If a `losing` program is configured, it runs first, and the hold
    /// continues meanwhile. Without a link it is skipped: no client reaches the address anyway.
    fn release(&mut self, now: Instant, hold: HoldId) {
        let is_reachable = self.held_since.is_some() && self.has_link;
        let current = self.current.as_mut().filter(|current| {
            current.hold.id == hold && !current.is_releasing && now < current.hold.until
        });
        match current {
            Some(LocalHold { pending_hook: Some(AddressHook::Gaining), .. }) => {
                self.cancel_hold(hold)
            }
            Some(LocalHold { pending_hook: Some(_), .. }) => {} // `losing` is already running
            Some(LocalHold { is_stopping_unit: true, .. }) => {}
            Some(current) if is_reachable && self.settings.hooks[AddressHook::Losing as usize] => {
                current.pending_hook = Some(AddressHook::Losing);
                self.run_hook(AddressHook::Losing, hold);
            }
            _ => self.stop_unit(now, hold),
        }
    }

    /// Lets the address's unit stop before the address leaves. The hold continues meanwhile.
    fn stop_unit(&mut self, now: Instant, hold: HoldId) {
        let may_run = self.settings.has_unit
            && self.held_since.is_some()
            && !has_fault(HoldFault::UnitOutlastsAddress);
        let current = self.current.as_mut().filter(|current| {
            may_run && current.hold.id == hold && !current.is_releasing && now < current.hold.until
        });
        match current {
            Some(current) => current.is_stopping_unit = true,
            None => self.reset_clients(now, hold),
        }
    }

    /// Resets the connections to the address, then orders the keeper to release it, after
    /// [`CLIENT_RESET_TIMEOUT`] at the latest. If clients wouldn't notice it, because the hold has
    /// expired or the cable is unplugged, the connections stay open.
    fn reset_clients(&mut self, now: Instant, hold: HoldId) {
        let has_expired = self.current.is_none_or(|current| now >= current.hold.until);
        let was_serving = !has_expired && self.has_link && self.set_serving(false);
        self.current = Some(LocalHold {
            hold: Hold { id: hold, until: now, fenced: false },
            pending_hook: None,
            reset_deadline: Some(now + CLIENT_RESET_TIMEOUT),
            is_stopping_unit: false,
            is_releasing: true,
        });
        if !was_serving {
            self.on_clients_reset();
        }
    }

    fn on_clients_reset(&mut self) {
        if let Some(current) = &mut self.current
            && current.reset_deadline.take().is_some()
        {
            let hold = current.hold.id;
            self.actions.push(AddressAction::OrderKeeper(KeeperOrder::Release { hold }));
        }
    }

    /// Closes the connections that an unplanned loss has left open.
    fn close_old_connections(&mut self) {
        if self.lost_at.take().is_some() {
            self.set_serving(false);
            self.actions.push(AddressAction::OrderKeeper(KeeperOrder::CloseConnections));
        }
    }

    /// Tells the balancer whether to serve the address, if that changes. Returns the old value.
    fn set_serving(&mut self, serve: bool) -> bool {
        let was_serving = std::mem::replace(&mut self.is_serving, serve);
        if was_serving != serve {
            self.actions.push(AddressAction::Serve(serve));
        }
        was_serving
    }

    // Reports of the keeper.

    fn on_keeper_report(&mut self, now: Instant, report: KeeperReport) {
        let is_frozen =
            matches!(report, KeeperReport::Removed { why: RemovalReason::KeeperUnresponsive, .. });
        if std::mem::replace(&mut self.is_keeper_frozen, is_frozen) && !is_frozen {
            self.log_event(AddressLogEvent::KeeperAnswers);
        }
        if is_frozen {
            // It may have nothing to report when it runs again: it ignores orders that have expired.
            self.conflict_check.ask_keeper();
        } else {
            self.conflict_check.on_keeper_report(now);
        }
        match report {
            KeeperReport::Held { hold, took } if self.is_current_hold(hold) => {
                self.held_since = Some(now);
                self.has_failed_unit = false; // no other node was better
                self.gain_count += 1;
                self.refusal_count = 0;
                self.log_event(AddressLogEvent::Held { took });
                self.run_hook(AddressHook::Gained, hold);
            }
            KeeperReport::Removed { hold, why, took } => self.on_removed(now, hold, why, took),
            KeeperReport::Refused { hold, why } if self.is_current_hold(hold) => {
                self.on_refused(now, why)
            }
            KeeperReport::Restored { took } => self.log_event(AddressLogEvent::Restored { took }),
            KeeperReport::Link { up } if self.has_link != up => {
                self.has_link = up;
                self.log_event(AddressLogEvent::Link { up });
            }
            KeeperReport::Lan { interface } if self.lan != interface => {
                self.lan = interface;
                (self.has_contact_as_holder, self.has_contact_as_candidate) = (true, true);
            }
            KeeperReport::Claimed { mac } if self.held_since.is_some() => {
                self.claim_count += 1;
                self.last_claimant = Some(mac);
                if self.claimant_log.should_log(now, mac) {
                    self.log_event(AddressLogEvent::Claimed { mac });
                }
            }
            KeeperReport::Foreign { present } if self.is_foreign != present => {
                self.is_foreign = present;
                self.log_event(AddressLogEvent::Foreign { present });
            }
            KeeperReport::KernelError { task, errno } => {
                self.log_event(AddressLogEvent::KeeperError { task, errno })
            }
            _ => {}
        }
    }

    /// Ends a hold after the keeper has seen that the address is gone.
    ///
    /// The hold source needs to know about each hold that has ended. Everything else depends on the
    /// newest hold only.
    fn on_removed(&mut self, now: Instant, hold: HoldId, reason: RemovalReason, took: Duration) {
        self.last_removed = self.last_removed.max(Some(hold));
        if self.current.is_none_or(|current| current.hold.id <= hold) {
            self.current = None;
            self.conflict_check.on_removed(now);
            if let Some(since) = self.held_since.take() {
                self.log_event(AddressLogEvent::Released { reason, took, held_for: now - since });
                self.lost_at = (!reason.ends_connections() || !self.has_link).then_some(now);
            }
            if self.lost_at.is_none() {
                self.set_serving(false);
            }
            self.run_lost_hook(hold);
        }
        if reason == RemovalReason::NotConfigured {
            self.backoff_until = Some(now + KEEPER_RELOAD_TIME);
        }
        self.actions.push(AddressAction::Removed(hold));
    }

    /// Handles a refusal of the keeper.
    ///
    /// This doesn't end the hold: the address may still be on this machine, and then no other node
    /// may get it. Only [`KeeperReport::Removed`], which comes too, ends the hold.
    fn on_refused(&mut self, now: Instant, reason: RefusalReason) {
        self.set_serving(false);
        if reason == RefusalReason::AlreadyEnded {
            return;
        }
        self.log_event(AddressLogEvent::Refused { reason });
        if reason != RefusalReason::Stopping && self.backoff_until.is_none() {
            let backoff = MIN_REFUSAL_BACKOFF
                .saturating_mul(1 << self.refusal_count.min(8))
                .min(MAX_REFUSAL_BACKOFF);
            self.refusal_count += 1;
            self.backoff_until = Some(now + backoff);
        }
    }

    /// Returns false for an earlier hold: reports about it no longer matter.
    fn is_current_hold(&self, hold: HoldId) -> bool {
        self.current.is_some_and(|current| current.hold.id == hold)
    }

    /// Probes for the address if that is due, and returns the deadline for the next call.
    fn check_conflicts(&mut self, now: Instant) -> Option<Instant> {
        if self.settings.never_holds {
            self.is_unconfirmed = false;
            return None;
        }
        let could_take = self.can_get_hold
            && self.is_idle()
            && matches!(self.obstacle(), None | Some(Obstacle::Unconfirmed));
        if self.conflict_check.tick(now, self.has_link, could_take) {
            self.actions.push(AddressAction::OrderKeeper(KeeperOrder::Probe));
        }
        self.is_unconfirmed = !self.conflict_check.is_free(now);
        self.conflict_check.next_deadline(now, self.has_link, could_take)
    }

    // The systemd unit.

    /// Returns what the address's unit has to do now. `None`: it must not run.
    pub fn unit_order(&self, now: Instant) -> Option<UnitOrder> {
        let current = self.running_hold(now)?;
        match current.hold.id {
            hold if current.is_stopping_unit => Some(UnitOrder::Stop(hold)),
            hold => (!self.has_failed_unit).then_some(UnitOrder::Run(hold)),
        }
    }

    /// Returns the hold if the address is on this machine and isn't about to leave.
    pub fn steady_hold(&self, now: Instant) -> Option<HoldId> {
        let current = self.running_hold(now)?;
        (current.pending_hook.is_none() && !current.is_stopping_unit).then_some(current.hold.id)
    }

    fn running_hold(&self, now: Instant) -> Option<LocalHold> {
        self.current.filter(|current| {
            self.held_since.is_some() && !current.is_releasing && now < current.hold.until
        })
    }

    /// Lets another node have the address, if the unit hasn't failed there, too. If it stays here,
    /// the unit is started again after a while. It doesn't return because of a preference before the
    /// unit was repaired: each move stops the unit on the other node.
    fn on_unit_failed(&mut self, now: Instant) {
        if now - std::mem::replace(&mut self.unit_failed_at, now) >= MAX_UNIT_BACKOFF * 2 {
            self.unit_failure_count = 0; // it has worked since
        }
        let backoff = MIN_UNIT_BACKOFF * (1 << self.unit_failure_count.min(6));
        self.unit_failure_count += 1;
        self.unit_retry_at = Some(now + backoff.min(MAX_UNIT_BACKOFF));
        self.has_failed_unit = true;
    }

    // Fitness.

    /// Runs the `unable` program when a fault prevents this node from having the address.
    fn report_fault(&mut self) {
        let is_able = match self.obstacle() {
            // Decisions. They don't show whether the node would be able.
            Some(
                Obstacle::Stopping
                | Obstacle::NoKeeper
                | Obstacle::Unconfirmed
                | Obstacle::GoProgram
                | Obstacle::Witness
                | Obstacle::Cordoned,
            ) => return,
            _ => self.fault().is_none() && self.first_checks_at.is_none(),
        };
        if std::mem::replace(&mut self.was_able, is_able)
            && !is_able
            && self.settings.hooks[AddressHook::Unable as usize]
        {
            self.actions.push(AddressAction::RunHook(AddressHook::Unable, HoldId::default()));
        }
    }

    /// Returns why another node should have the address, even if this one could keep it.
    pub fn fault(&self) -> Option<Obstacle> {
        let failing_service =
            (self.service_fitness_as_holder < Fitness::Fit).then_some(Obstacle::Service);
        let failing_unit = self.has_failed_unit.then_some(Obstacle::Unit);
        self.obstacle().or(failing_service).or(failing_unit)
    }

    /// Returns why this node can't have the address now.
    pub fn obstacle(&self) -> Option<Obstacle> {
        let is_idle = self.is_idle();
        [
            (self.is_stopping, Obstacle::Stopping),
            (self.settings.never_holds, Obstacle::NoKeeper),
            (!self.has_link, Obstacle::NoLink),
            (self.is_keeper_frozen, Obstacle::FrozenKeeper),
            (self.is_foreign && is_idle, Obstacle::Foreign),
            (self.backoff_until.is_some(), Obstacle::Refused),
            (self.has_go_program, Obstacle::GoProgram),
            (self.settings.is_witness, Obstacle::Witness),
            (self.is_cordoned, Obstacle::Cordoned),
            (self.service_fitness() == Fitness::Broken, Obstacle::Service),
            // Last, because the network is only probed when nothing else is in the way.
            (self.is_unconfirmed, Obstacle::Unconfirmed),
        ]
        .into_iter()
        .find_map(|(applies, obstacle)| applies.then_some(obstacle))
    }

    fn service_fitness(&self) -> Fitness {
        let followed = if self.is_idle() {
            self.service_fitness_as_candidate
        } else {
            self.service_fitness_as_holder
        };
        if self.has_failed_unit { followed.min(Fitness::Poor) } else { followed }
    }

    /// Returns true if the service for ports that all nodes serve works here. If the node `is_serving`,
    /// a doubt doesn't count.
    pub fn has_service(&self, is_serving: bool) -> bool {
        Fitness::Fit
            == if is_serving {
                self.service_fitness_as_holder
            } else {
                self.service_fitness_as_candidate
            }
    }

    /// Returns true if this node should get new clients of these ports. One that `is_serving` continues
    /// while it only can't have the address.
    pub fn can_serve(&self, is_serving: bool) -> bool {
        let is_willing = !(self.is_cordoned || self.settings.is_witness);
        self.has_service(is_serving) && is_willing && (is_serving || self.obstacle().is_none())
    }

    /// Returns false if clients in the address's network may not reach this node.
    fn has_contact(&self) -> bool {
        if self.is_idle() { self.has_contact_as_candidate } else { self.has_contact_as_holder }
    }

    fn fitness(&self) -> Fitness {
        let service_fitness = self.service_fitness();
        match self.obstacle() {
            Some(Obstacle::Witness | Obstacle::Cordoned) => service_fitness.min(Fitness::Barred),
            Some(_) => Fitness::Broken,
            // Clients may not reach this node, or it needs more promises than others to get the
            // address: it is the last choice.
            None if !self.has_contact() || self.is_own_address_claimed && self.is_idle() => {
                service_fitness.min(Fitness::Poor)
            }
            None => service_fitness,
        }
    }

    /// Returns the address's group, and how well this node could serve the address, as far as that
    /// concerns the others of the group.
    ///
    /// They don't move because of an address that no node can have: another host may use it, or it is
    /// being removed from the configuration.
    pub fn fitness_in_group(&self) -> Option<(IpAddr, Fitness)> {
        let group = self.settings.group?;
        let fitness = match self.obstacle() {
            Some(Obstacle::Unconfirmed) => Fitness::Fit,
            Some(Obstacle::Refused) if self.refusal_count == 0 => Fitness::Fit,
            _ => self.fitness(),
        };
        Some((group, fitness))
    }

    /// Updates how well this node could serve the others of the group.
    ///
    /// If the node loses one of them while it has this one, it releases both, so that they move
    /// together. If no other node could have all, it is worth having some of them.
    fn on_group_changed(&mut self, group: GroupFitness) {
        let before = std::mem::replace(&mut self.group_fitness, group);
        let is_new =
            !self.is_idle() && self.fitness() > Fitness::Broken && before.missing().is_none();
        let missing = group.missing().filter(|_| group.can_move);
        if let Some(with) = missing.filter(|_| is_new) {
            self.log_event(AddressLogEvent::GroupMoves { with });
        }
        self.missing_in_group = missing.filter(|_| is_new || self.missing_in_group.is_some());
    }

    fn report_fitness(&mut self) {
        let limit = match self.group_fitness.worst {
            _ if self.missing_in_group.is_some() => Fitness::Broken,
            Some((_, worst)) => worst.max(Fitness::Poor),
            None => Fitness::Fit,
        };
        let fitness = self.fitness().min(limit);
        if std::mem::replace(&mut self.reported_fitness, fitness) != fitness {
            self.actions.push(AddressAction::SetFitness(fitness));
        }
    }

    fn log_event(&mut self, event: AddressLogEvent) {
        self.actions.push(AddressAction::Log(event));
    }

    // State for `NodeCore` and for `kube-vip status`.

    /// Returns true if nothing is held or being released, so the node may stop.
    pub fn is_idle(&self) -> bool {
        self.current.is_none() && self.held_since.is_none()
    }

    /// Returns true while the address may belong to another host.
    pub const fn is_unconfirmed(&self) -> bool {
        self.is_unconfirmed
    }

    /// Returns true if only a probe is missing. That is no fault: it is made as soon as this node
    /// could get the address.
    pub fn only_lacks_probe(&self) -> bool {
        self.obstacle() == Some(Obstacle::Unconfirmed) && self.in_use_by().is_none()
    }

    /// Returns the machine outside the cluster that uses the address.
    pub const fn in_use_by(&self) -> Option<MacAddress> {
        self.conflict_check.in_use_by()
    }

    /// Returns the deadline of the hold if the address is on this machine.
    pub fn held_until(&self) -> Option<Instant> {
        self.held_since.and(self.current).map(|current| current.hold.until)
    }
}
