//! Everything that a node decides about its VIPs. Pure: inputs and the time go in, outputs come
//! out.
//!
//! ```text
//! peers ◀─▶ Sessions ── acquire, release ──▶ VIP ◀─▶ keeper, balancer, hooks
//!              ▲                               │
//!              └─── offer ◀── obstacles ◀──────┘
//! ```
//!
//! A Kubernetes Lease can take the place of the sessions. It runs outside of the core, and
//! exchanges the same [`HoldInput`]s and [`HoldEvent`]s with it.

pub(crate) mod address; // the life of one VIP on this node
pub(crate) mod backends; // whether a VIP should go where its backends can be reached
pub(crate) mod event; // what the log is told
mod sessions;
mod story; // the lines of `--log debug` // this node's voter and candidate

use crate::core::address::{Action, Address, AddressInput, AddressSettings, Hook, Stage};
use crate::core::backends::{BackendComparison, DeadPool};
use crate::core::event::LogEvent;
use crate::core::sessions::{SessionOutput, Sessions};
use kube_vip_cluster::peers::{PeerEvent, PeerMessage, Route};
use kube_vip_holds::{
    Bidder, Candidate, CandidateInput, Deadline, Fitness, HoldEvent, HoldInput, Instant, Members,
    NodeId, Offer, OwnVote, Router, RouterFrame, RunId, Timing, Voter, VoterInput,
};
use kube_vip_keeper::frames::MacAddress;
use kube_vip_keeper::{HoldId, HoldSource, KeeperOrder, KeeperReport, RemovalReason};
use kube_vip_status::{NodeFacts, Obstacle};
use log::debug;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

/// How long a claim of this node's address counts. The keeper checks for claims every 10 s.
const DUPLICATE_LIFETIME: Duration = Duration::from_secs(30);

/// While holds rest only on the router, this node asks this often whether another machine answers,
/// for each [`VIPS_PER_RIVAL_CHECK`] that it holds.
const RIVAL_CHECK_INTERVAL: Duration = Duration::from_secs(5);
const VIPS_PER_RIVAL_CHECK: usize = 16;

/// How long after the start of a VIP there may be no results of health checks yet.
const FIRST_CHECKS_TIME: Duration = Duration::from_millis(500);

/// How long a preferred node must be ready before a VIP moves there from another node.
const PROBATION: Duration = Duration::from_secs(10);

/// When an obstacle counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Scope {
    /// It is a reason not to take the VIP, but none to give it up: a doubt, for example.
    Taking,
    Always,
}

pub(crate) type Obstacles = BTreeMap<Obstacle, Scope>;

pub(crate) enum Input {
    /// Replaces what a peer has said about itself. That counts until its connection ends.
    PeerFacts(NodeId, Arc<NodeFacts>),
    /// Replaces the load balancers whose backends all fail their checks on this node.
    DeadPools(Vec<DeadPool>),
    Peer(NodeId, PeerEvent),
    /// The keeper of this process has proved that it has ended.
    Exited(RunId),
    Members(Members),
    /// The limits of the last [`Output::Save`] are on disk (true), or certainly aren't.
    Saved(bool),
    Timing(Timings),
    Fence(FenceState),
    /// Another machine claims this node's address. It may be a copy of this one: an SD card or
    /// a disk image that was used twice.
    NodeAddressConflict(MacAddress),
    /// Replaces the VIPs. One that is missing stays until it is released.
    Addresses(Vec<AddressSettings>),
    /// Replaces all wishes.
    Placements(BTreeMap<IpAddr, Placement>),
    /// Replaces what the checks of services have found.
    Services(BTreeMap<IpAddr, Obstacles>),
    /// Sets or removes an obstacle for all VIPs, including those that are added later.
    Obstacle(Obstacle, bool),
    /// Replaces the obstacle for all VIPs whose holder this source elects.
    SourceObstacle(HoldSource, Option<Obstacle>),
    Address(IpAddr, AddressInput),
    /// News about the tiebreaker of a pair.
    Tiebreaker(CandidateInput),
    /// The cluster was bootstrapped again. A holder of the old one may still answer.
    Bootstrapped,
    Lease(HoldSource, HoldEvent),
    Timeout,
}

pub(crate) enum Output {
    Send(NodeId, PeerMessage, Route),
    Deadline(HoldSource, Deadline),
    /// Write this to disk, and report [`Input::Saved`].
    Save(Duration),
    ToRouter(Router, RouterFrame),
    Address(IpAddr, Action),
}

/// What the log and the history say about a VIP on this node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Placement {
    /// Number of the handover that names this process, or 0.
    pub handover: u64,
    /// How often in a row this node has failed with the VIP.
    pub failures: u32,
}

/// Whether the kernel silences this node's addresses at their deadline.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FenceState {
    Untried,
    Armed,
    Unavailable { errno: i32 },
}

/// Without a fence, a VIP takes longer to go, so the node needs a longer lease.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Timings {
    pub fenced: Timing,
    pub unfenced: Timing,
}

pub(crate) struct CoreSettings {
    pub me: NodeId,
    pub run: RunId,
    pub timing: Timings,
    /// What the voter has saved. `None` if Leases choose the holders.
    pub saved_lease: Option<Duration>,
    /// With this many VIPs, the node takes no more of Services.
    pub max_addresses: usize,
}

/// A machine that claims this node's address.
#[derive(Clone, Copy)]
struct DuplicateNode {
    mac: MacAddress,
    until: Instant,
    /// It has also defended a VIP that this node holds.
    holds_too: bool,
}

/// A VIP, and what was last concluded from its obstacles.
struct Entry {
    address: Address,
    is_configured: bool,
    /// The worst obstacle of this VIP itself. Those of other VIPs in its group aren't included.
    obstacle: Option<Obstacle>,
    offer: Option<Offer>,
    fault_report: FaultReport,
    /// The longest lease when the holder last changed. The voter forgets it with that session.
    last_lease: Duration,
}

/// What the hooks of a VIP have been told about faults of this node.
#[derive(Clone, Copy)]
enum FaultReport {
    /// A fault that begins at `counts_from` or later deserves the `unable` hook.
    NoFault { counts_from: Instant },
    /// The fault has been there since the start, so nothing has changed.
    Untold,
    /// `unable` was the last hook.
    Told,
}

impl Entry {
    /// Runs `unable` when a fault begins to keep the VIP away, and `lost` when it ends. A holder isn't
    /// unable, even if it only has the VIP because no other node is better.
    fn report_fault(&mut self, has_fault: bool, now: Instant) {
        let is_away = self.address.stage <= Stage::Probing;
        let is_unable = has_fault && is_away && self.address.settings.has_unable_hook;

        self.fault_report = match self.fault_report {
            FaultReport::NoFault { counts_from } if is_unable && now < counts_from => {
                FaultReport::Untold
            }
            FaultReport::NoFault { .. } if is_unable => {
                self.address.run_hook(Hook::Unable);
                FaultReport::Told
            }
            FaultReport::Told if !is_unable => {
                if is_away {
                    self.address.repeat_hook();
                }
                FaultReport::NoFault { counts_from: now }
            }
            FaultReport::Untold if !is_unable => FaultReport::NoFault { counts_from: now },
            unchanged => unchanged,
        };
    }
}

/// The state of all VIPs on this node.
pub(crate) struct Core {
    sessions: Option<Sessions>,
    timing: Timings,
    max_addresses: usize,
    entries: BTreeMap<IpAddr, Entry>,
    /// The VIPs of each group, by its anchor.
    groups: BTreeMap<IpAddr, Vec<IpAddr>>,
    /// The VIPs that aren't idle.
    active: BTreeSet<IpAddr>,
    /// The obstacles that concern all VIPs, such as a cordon.
    obstacles: Obstacles,
    source_obstacles: BTreeMap<HoldSource, Obstacle>,
    services: BTreeMap<IpAddr, Obstacles>,
    pub peer_facts: BTreeMap<NodeId, Arc<NodeFacts>>,
    backends: BackendComparison,
    placements: BTreeMap<IpAddr, Placement>,
    pub fence: FenceState,
    duplicate: Option<DuplicateNode>,
    /// When to probe for the held VIPs. `None` unless their holds rest only on the router.
    rival_check_at: Option<Instant>,
    /// When [`Core::can_acquire`] last became true.
    pub quorum_since: Instant,
    last_hold: HoldId,
    deadlines: BTreeMap<HoldSource, Instant>,
    timers: BTreeSet<(Instant, IpAddr)>,
    /// VIPs whose offer may have changed.
    changed: BTreeSet<IpAddr>,
    /// Inputs for the sources of holds. They are delivered after all changed offers, so that a source
    /// never acquires a VIP on the basis of an outdated offer.
    news: VecDeque<(HoldSource, HoldInput)>,
    /// Increases whenever something has changed, but not with each heartbeat.
    pub version: u64,
    /// These overtake the others, so that a thousand VIPs can't delay a heartbeat.
    urgent_outputs: VecDeque<Output>,
    outputs: VecDeque<Output>,
}

/// Returns how long a preferred node must be ready if it has failed this many times in a row.
pub(crate) fn probation(failures: u32) -> Duration {
    PROBATION * (1 << failures.saturating_sub(1).min(6))
}

impl Core {
    pub(crate) fn new(settings: CoreSettings, now: Instant) -> Self {
        let CoreSettings { me, run, timing, saved_lease, max_addresses } = settings;
        Self {
            sessions: saved_lease.map(|saved| Sessions::new(me, run, timing.fenced, saved, now)),
            timing,
            max_addresses,
            entries: BTreeMap::new(),
            groups: BTreeMap::new(),
            active: BTreeSet::new(),
            obstacles: Obstacles::new(),
            source_obstacles: BTreeMap::new(),
            services: BTreeMap::new(),
            peer_facts: BTreeMap::new(),
            backends: BackendComparison::default(),
            placements: BTreeMap::new(),
            fence: FenceState::Untried,
            duplicate: None,
            rival_check_at: None,
            quorum_since: now,
            last_hold: HoldId::default(),
            deadlines: Default::default(),
            timers: BTreeSet::new(),
            changed: BTreeSet::new(),
            news: VecDeque::new(),
            version: 0,
            urgent_outputs: VecDeque::new(),
            outputs: VecDeque::new(),
        }
    }

    /// Handles one event at the time `now` of this machine's monotonic clock, and everything that
    /// follows from it. It performs no I/O and can't fail; [`Self::poll_output`] returns what to do.
    pub(crate) fn handle(&mut self, input: Input, now: Instant) {
        let was_quiet = self.is_quiet();
        let had_quorum = self.can_acquire();

        self.record_input(input, now);
        self.compare_backends(now);
        loop {
            if let Some(output) = self.sessions.as_mut().and_then(Sessions::poll_output) {
                self.on_session_output(output, now);
            } else if let Some(address) = self.changed.pop_first() {
                self.update_offer(address, now);
            } else if let Some((source, input)) = self.news.pop_front() {
                self.tell_source(source, input, now);
            } else {
                break;
            }
        }
        self.look_for_rivals(now);

        if was_quiet != self.is_quiet() {
            debug!("this node votes now: no grant of its last run can still be in use");
            self.version += 1;
        }
        if had_quorum != self.can_acquire() {
            story::tell_quorum(self.candidate());
            self.version += 1;
        }
        if !had_quorum && self.can_acquire() {
            self.quorum_since = now;
        }
    }

    /// Returns the next action. Call it until it returns `None` after each input.
    pub(crate) fn poll_output(&mut self) -> Option<Output> {
        self.urgent_outputs.pop_front().or_else(|| self.outputs.pop_front())
    }

    pub(crate) fn has_outputs(&self) -> bool {
        !self.urgent_outputs.is_empty() || !self.outputs.is_empty()
    }

    /// Returns when the caller has to pass `Timeout`. That may be in the past.
    pub(crate) fn next_deadline(&self) -> Instant {
        let sessions = self.sessions.as_ref().map(Sessions::next_deadline);
        let timers = [
            sessions,
            self.timers.first().map(|(at, _)| *at),
            self.duplicate.map(|duplicate| duplicate.until),
            self.rival_check_at,
            self.backends.next_deadline(),
        ];
        timers.into_iter().flatten().min().unwrap_or(Instant::NEVER)
    }

    pub(crate) fn address(&self, address: IpAddr) -> Option<&Address> {
        self.entries.get(&address).map(|entry| &entry.address)
    }

    pub(crate) fn addresses(&self) -> impl Iterator<Item = &Address> {
        self.entries.values().map(|entry| &entry.address)
    }

    /// Returns true if no VIP is held or being released.
    pub(crate) fn is_idle(&self) -> bool {
        self.active.is_empty()
    }

    /// Returns until when this node may have a VIP that it has.
    pub(crate) fn deadline(&self, address: &Address) -> Instant {
        self.deadlines.get(&address.settings.source).copied().unwrap_or_default()
    }

    pub(crate) fn voter(&self) -> Option<&Voter> {
        self.sessions.as_ref().map(|sessions| &sessions.voter)
    }

    pub(crate) fn candidate(&self) -> Option<&Candidate> {
        self.sessions.as_ref().map(|sessions| &sessions.candidate)
    }

    fn rests_on_router(&self) -> bool {
        self.candidate().is_some_and(Candidate::rests_on_router)
    }

    /// Returns true if a quorum of the voters has answered within the last lease.
    pub(crate) fn can_acquire(&self) -> bool {
        self.sessions.as_ref().is_some_and(|sessions| sessions.candidate.can_acquire())
    }

    /// Returns true if this obstacle concerns all VIPs.
    pub(crate) fn has_obstacle(&self, obstacle: Obstacle) -> bool {
        self.obstacles.contains_key(&obstacle)
    }

    pub(crate) fn is_quiet(&self) -> bool {
        self.voter().is_some_and(Voter::is_quiet)
    }

    /// Returns the processes that hold the VIP or could get it. Only voters know them.
    pub(crate) fn bidders(&self, address: IpAddr) -> Vec<Bidder<'_>> {
        self.voter().map_or(Vec::new(), |voter| voter.bidders(address))
    }

    /// Returns the MAC address of the machine that claims this node's address.
    pub(crate) fn duplicate(&self) -> Option<MacAddress> {
        self.duplicate.map(|duplicate| duplicate.mac)
    }

    /// Returns what keeps this node from taking the VIP, or from keeping it, without regard to
    /// its group.
    pub(crate) fn obstacles<'a>(
        &'a self,
        address: &'a Address,
        scope: Scope,
    ) -> impl Iterator<Item = Obstacle> {
        let AddressSettings { address: ip, is_service, source, .. } = address.settings;
        let all = self
            .obstacles
            .iter()
            .chain(&address.obstacles)
            .chain(self.services.get(&ip).into_iter().flatten());
        let is_full = is_service && address.stage == Stage::Idle && self.is_full();
        all.filter(move |(_, own)| **own >= scope)
            .map(|(obstacle, _)| *obstacle)
            .chain(self.source_obstacles.get(&source).copied())
            .chain(self.backends.counts(ip, scope).then_some(Obstacle::NoBackend))
            .chain(is_full.then_some(Obstacle::Full))
    }

    /// Returns the worst of them that counts now.
    pub(crate) fn obstacle(&self, address: &Address) -> Option<Obstacle> {
        let scope = if address.stage > Stage::Probing { Scope::Always } else { Scope::Taking };
        self.obstacles(address, scope).min()
    }

    /// Returns another VIP of the group that has an obstacle. The others don't move because of
    /// one that no node can have.
    pub(crate) fn group_obstacle(&self, address: &Address) -> Option<(IpAddr, Obstacle)> {
        let group = self.groups.get(&address.settings.anchor?)?;
        let found = group.iter().filter_map(|ip| Some((*ip, self.obstacle(self.address(*ip)?)?)));
        found.filter(|(_, it)| *it != Obstacle::AddressConflict).min_by_key(|(_, it)| *it)
    }

    /// Returns what is broken on this machine, so that another node should have the VIP.
    pub(crate) fn fault(&self, address: &Address) -> Option<Obstacle> {
        let foreign = self.obstacle(address).filter(|it| *it == Obstacle::Foreign);
        self.obstacles(address, Scope::Always).chain(foreign).filter(|it| it.is_fault()).min()
    }

    fn is_full(&self) -> bool {
        self.active.len() >= self.max_addresses
    }

    fn compare_backends(&mut self, now: Instant) {
        if self.backends.is_idle() {
            return;
        }

        // The connection to a peer without power lasts longer than its acknowledgements.
        let alive = self.candidate().map(Candidate::usable_votes).unwrap_or_default();
        let mut peers = self.peer_facts.clone();
        peers.retain(|peer, _| alive.contains(peer));
        self.changed.extend(self.backends.update(&peers, now));
    }

    fn record_input(&mut self, input: Input, now: Instant) {
        if let Input::Peer(peer, PeerEvent::Connected) = &input {
            // A `Hello`, a grant or a return is only valid on the connection that it was meant for.
            self.outputs.retain(|output| !matches!(output, Output::Send(to, ..) if to == peer));
        }
        if let Input::Peer(peer, PeerEvent::Disconnected) = &input {
            self.peer_facts.remove(peer);
        }

        match (input, &mut self.sessions) {
            (Input::PeerFacts(peer, facts), _) => {
                self.peer_facts.insert(peer, facts);
                self.version += 1;
            }
            (Input::DeadPools(pools), _) => self.backends.dead_pools = pools,
            (Input::Peer(peer, event), Some(sessions)) => sessions.handle_peer(peer, event, now),
            (Input::Exited(run), Some(sessions)) => {
                sessions.handle_voter(VoterInput::Exited(run), now)
            }
            (Input::Members(members), Some(sessions)) => sessions.set_members(members, now),
            (Input::Saved(is_saved), Some(sessions)) => {
                let input = if is_saved { VoterInput::Saved } else { VoterInput::NotSaved };
                sessions.handle_voter(input, now)
            }
            (Input::Peer(..) | Input::Exited(_) | Input::Members(_) | Input::Saved(_), None) => {}
            (Input::Timing(timing), _) => self.set_timing(timing, self.fence, now),
            (Input::Fence(fence), _) => self.set_timing(self.timing, fence, now),
            (Input::NodeAddressConflict(mac), _) => {
                let holds_too = self.duplicate.is_some_and(|duplicate| duplicate.holds_too);
                self.set_duplicate(
                    Some(DuplicateNode { mac, until: now + DUPLICATE_LIFETIME, holds_too }),
                    now,
                );
            }
            (Input::Addresses(all), _) => self.set_addresses(&all, now),
            (Input::Placements(placements), _) => {
                replace_map(&mut self.placements, placements, &mut self.changed)
            }
            (Input::Services(found), _) => {
                replace_map(&mut self.services, found, &mut self.changed)
            }
            (Input::Obstacle(obstacle, is_there), _) => {
                self.set_obstacle(obstacle, is_there.then_some(Scope::Always));
            }
            (Input::SourceObstacle(source, obstacle), _) => {
                self.set_source_obstacle(source, obstacle)
            }
            (Input::Address(address, input), _) => {
                if let AddressInput::Keeper(report) = input {
                    self.on_keeper_report(address, report, now);
                }
                self.tell_address(address, input, now);
            }
            (Input::Tiebreaker(input), _) => self.tell_candidate(input, now),
            (Input::Bootstrapped, _) => {
                self.entries.values_mut().for_each(|it| it.address.require_probe())
            }
            (Input::Lease(source, event), _) => self.on_hold_event(source, event, now),
            (Input::Timeout, _) => self.on_timeout(now),
        }
    }

    fn on_timeout(&mut self, now: Instant) {
        if self.duplicate.is_some_and(|duplicate| duplicate.until <= now) {
            self.set_duplicate(None, now);
        }
        // Holds that have expired end first, so that no VIP goes on to its next stage.
        self.sessions.iter_mut().for_each(|sessions| sessions.handle_timeout(now));
        while let Some(output) = self.sessions.as_mut().and_then(Sessions::poll_output) {
            self.on_session_output(output, now);
        }
        while let Some(&(_, address)) = self.timers.first().filter(|(at, _)| *at <= now) {
            self.timers.pop_first();
            self.tell_address(address, AddressInput::Timeout, now);
        }
    }

    /// Until the keeper has tried it, the fence is expected to work. The keeper adds no VIP
    /// that depends on a fence which it doesn't have.
    fn set_timing(&mut self, timing: Timings, fence: FenceState, now: Instant) {
        (self.timing, self.fence, self.version) = (timing, fence, self.version + 1);
        self.sessions.iter_mut().for_each(|it| it.max_lease = timing.unfenced.lease);
        let timing = match fence {
            FenceState::Untried | FenceState::Armed => timing.fenced,
            FenceState::Unavailable { .. } => timing.unfenced,
        };
        self.tell_candidate(CandidateInput::Timing(timing), now);
    }

    fn set_duplicate(&mut self, duplicate: Option<DuplicateNode>, now: Instant) {
        self.duplicate = duplicate;
        self.set_obstacle(Obstacle::DuplicateNode, duplicate.map(|_| Scope::Taking));
        let own_vote = match duplicate {
            None => OwnVote::Counts,
            Some(DuplicateNode { holds_too: false, .. }) => OwnVote::OnlyKeeps,
            Some(DuplicateNode { holds_too: true, .. }) => OwnVote::Void,
        };
        self.tell_candidate(CandidateInput::OwnVote(own_vote), now);
    }

    fn set_source_obstacle(&mut self, source: HoldSource, obstacle: Option<Obstacle>) {
        let old = match obstacle {
            Some(obstacle) => self.source_obstacles.insert(source, obstacle),
            None => self.source_obstacles.remove(&source),
        };
        if old != obstacle {
            self.changed.extend(self.entries.keys());
        }
    }

    fn set_obstacle(&mut self, obstacle: Obstacle, scope: Option<Scope>) {
        if self.obstacles.remove(&obstacle) != scope {
            self.changed.extend(self.entries.keys());
        }
        self.obstacles.extend(scope.map(|scope| (obstacle, scope)));
    }

    /// A router also votes for a machine that was removed from its pair, and hasn't learned that. So
    /// a holder that has no other vote keeps asking the network.
    fn look_for_rivals(&mut self, now: Instant) {
        if self.is_idle() || !self.rests_on_router() {
            self.rival_check_at = None;
            return;
        }

        let rounds = self.active.len().div_ceil(VIPS_PER_RIVAL_CHECK) as u32;
        let next_check = now + RIVAL_CHECK_INTERVAL * rounds;
        let check_at = self.rival_check_at.get_or_insert(next_check);
        if now < *check_at {
            return;
        }
        *check_at = next_check;

        for &ip in &self.active {
            if self.entries.get(&ip).is_some_and(|entry| entry.address.stage == Stage::Held) {
                self.outputs.push_back(Output::Address(ip, Action::Keeper(KeeperOrder::Probe)));
            }
        }
    }

    /// Handles what a report about one VIP means for all of them.
    fn on_keeper_report(&mut self, address: IpAddr, report: KeeperReport, now: Instant) {
        let is_frozen =
            matches!(report, KeeperReport::Removed { why: RemovalReason::KeeperUnresponsive, .. });
        let action = match (self.obstacles.contains_key(&Obstacle::FrozenKeeper), is_frozen) {
            // Ask the keeper something, so that its reply shows when it runs again.
            (false, true) => Some(Action::Keeper(KeeperOrder::Probe)),
            (true, false) => Some(Action::Log(LogEvent::KeeperIsBack)),
            _ => None,
        };
        self.outputs.extend(action.map(|action| Output::Address(address, action)));
        self.set_obstacle(Obstacle::FrozenKeeper, is_frozen.then_some(Scope::Always));

        let had_no_link = self.address(address).is_some_and(|vip| !vip.has_link());
        if had_no_link && matches!(report, KeeperReport::Link { up: true }) {
            self.tell_candidate(CandidateInput::LinkUp, now);
        }

        let is_held = self.address(address).is_some_and(|vip| vip.held_since().is_some());
        if !is_held {
            return;
        }
        // A mere claim proves nothing: some devices answer ARP for all addresses.
        let KeeperReport::Rival(rival) = report else { return };

        if self.rests_on_router() {
            self.tell_address(address, AddressInput::GiveWay(rival), now);
        }
        if let Some(duplicate) = self.duplicate.filter(|duplicate| duplicate.mac == rival.mac) {
            self.set_duplicate(Some(DuplicateNode { holds_too: true, ..duplicate }), now);
        }
    }

    fn set_addresses(&mut self, all: &[AddressSettings], now: Instant) {
        self.groups.clear();
        self.entries.values_mut().for_each(|entry| entry.is_configured = false);
        for &settings in all {
            let ip = settings.address;
            let entry = self.entries.entry(ip).or_insert_with(|| {
                let mut address = Address::new(settings, now);
                let holder = self.sessions.as_ref().and_then(|it| it.voter.holder(ip)).cloned();
                address.handle(AddressInput::Holder(holder), now);
                Entry {
                    address,
                    is_configured: true,
                    obstacle: None,
                    offer: None,
                    fault_report: FaultReport::NoFault { counts_from: now + FIRST_CHECKS_TIME },
                    last_lease: Duration::ZERO,
                }
            });
            let source = entry.address.settings.source;
            (entry.address.settings, entry.is_configured) =
                (AddressSettings { source, ..settings }, true);
            settings.anchor.into_iter().for_each(|it| self.groups.entry(it).or_default().push(ip));
            self.collect_actions(ip);
        }
        self.changed.extend(self.entries.keys());
    }

    fn on_session_output(&mut self, output: SessionOutput, now: Instant) {
        match output {
            SessionOutput::Send(to, message, route @ Route::Datagram) => {
                self.urgent_outputs.push_back(Output::Send(to, message, route));
            }
            SessionOutput::Send(to, message, route) => {
                self.outputs.push_back(Output::Send(to, message, route))
            }
            SessionOutput::Hold(event) => self.on_hold_event(HoldSource::Sessions, event, now),
            SessionOutput::ToRouter(router, frame) => {
                self.urgent_outputs.push_back(Output::ToRouter(router, frame))
            }
            SessionOutput::Save(lease) => self.outputs.push_back(Output::Save(lease)),
            SessionOutput::Holder(address, it) => {
                let lease = self.longest_lease();
                self.entries.entry(address).and_modify(|entry| entry.last_lease = lease);
                self.tell_address(address, AddressInput::Holder(it), now)
            }
        }
    }

    /// Returns the longest lease that this node may have acknowledged. Zero without a voter.
    pub(crate) fn longest_lease(&self) -> Duration {
        self.voter().map(Voter::longest_lease).unwrap_or_default()
    }

    fn on_hold_event(&mut self, source: HoldSource, event: HoldEvent, now: Instant) {
        match event {
            HoldEvent::Deadline(deadline) => {
                self.deadlines.insert(source, deadline.until);
                self.urgent_outputs.push_back(Output::Deadline(source, deadline));
            }
            // The source may not have the newest offer yet.
            HoldEvent::Acquire(ip, _)
                if self.entries.get(&ip).is_none_or(|it| self.own_fitness(it) < Fitness::Poor) =>
            {
                self.news.push_back((source, HoldInput::Removed(ip)));
            }
            HoldEvent::Acquire(ip, departure) => {
                self.last_hold.0 += 1;
                let last_lease = self.entries.get(&ip).map(|entry| entry.last_lease);
                let lease = self.longest_lease().max(last_lease.unwrap_or_default());
                self.tell_address(ip, AddressInput::Acquire(self.last_hold, departure, lease), now);
            }
            HoldEvent::Release(ip, it) => self.tell_address(ip, AddressInput::Release(it), now),
        }
    }

    fn tell_address(&mut self, ip: IpAddr, input: AddressInput, now: Instant) {
        if let Some(entry) = self.entries.get_mut(&ip) {
            entry.address.handle(input, now);
            self.collect_actions(ip);
        }
    }

    /// Passes on what a VIP has decided.
    fn collect_actions(&mut self, ip: IpAddr) {
        let was_full = self.is_full();
        let Some(Entry { address, .. }) = self.entries.get_mut(&ip) else { return };
        // A daemon that was frozen learns late that a hold has expired.
        if let Some((since, _)) = &mut address.silent_since {
            *since = self
                .deadlines
                .get(&address.settings.source)
                .copied()
                .unwrap_or_default()
                .min(*since);
        }
        for action in std::mem::take(&mut address.actions) {
            match action {
                Action::Source(source, input) => self.news.push_back((source, input)),
                action => self.outputs.push_back(Output::Address(ip, action)),
            }
        }
        self.timers.extend(address.next_deadline().map(|at| (at, ip)));
        match address.stage {
            Stage::Idle => self.active.remove(&ip),
            _ => self.active.insert(ip),
        };
        self.changed.insert(ip);
        if was_full != self.is_full() {
            self.changed.extend(self.entries.keys());
        }
    }

    fn own_fitness(&self, entry: &Entry) -> Fitness {
        self.obstacle(&entry.address).map_or(Fitness::Fit, Obstacle::fitness)
    }

    /// Tells the source of a VIP what this node offers for it, and forgets one that is gone.
    fn update_offer(&mut self, ip: IpAddr, now: Instant) {
        let Some(entry) = self.entries.get(&ip) else { return };
        let AddressSettings { source, anchor, preference, needs_partner, .. } =
            entry.address.settings;
        let (obstacle, fault) = (self.obstacle(&entry.address), self.fault(&entry.address));
        let takes_part = obstacle.is_none_or(|it| it > Obstacle::NoKeeper);
        let group =
            anchor.and_then(|anchor| self.groups.get(&anchor)).map_or(&[][..], Vec::as_slice);
        if obstacle != entry.obstacle {
            story::tell_obstacle(ip, obstacle);
            self.changed.extend(group);
        }
        let limit = self.group_obstacle(&entry.address).map(|_| Obstacle::Group);
        let fitness = self.own_fitness(entry).min(limit.map_or(Fitness::Fit, Obstacle::fitness));
        let Placement { handover, failures } =
            self.placements.get(&ip).copied().unwrap_or_default();
        let probation = probation(failures);
        let offer = Offer { fitness, anchor, handover, preference, probation, needs_partner };

        self.version += 1;
        let Some(entry) = self.entries.get_mut(&ip) else { return };
        let offer = entry.is_configured.then_some(offer);
        let old_offer = std::mem::replace(&mut entry.offer, offer);
        entry.obstacle = obstacle;
        if takes_part {
            entry.report_fault(fault.is_some(), now);
        }
        let is_gone = offer.is_none() && entry.address.stage == Stage::Idle;
        if is_gone {
            entry.address.close_old_connections();
        }
        if !entry.address.actions.is_empty() {
            self.collect_actions(ip);
        }
        if is_gone {
            self.entries.remove(&ip);
        }
        if offer != old_offer {
            self.tell_source(source, HoldInput::Offer(ip, offer), now);
        }
    }

    fn tell_source(&mut self, source: HoldSource, input: HoldInput, now: Instant) {
        let (HoldInput::Offer(ip, _) | HoldInput::Added(ip) | HoldInput::Removed(ip)) = input;
        match source {
            HoldSource::Sessions => self.tell_candidate(CandidateInput::Hold(input), now),
            _ => self.outputs.push_back(Output::Address(ip, Action::Source(source, input))),
        }
    }

    fn tell_candidate(&mut self, input: CandidateInput, now: Instant) {
        if let Some(sessions) = &mut self.sessions {
            sessions.handle_candidate(input, now);
        }
    }
}

/// Replaces a map, and adds the VIPs whose values differ to `changed`.
fn replace_map<T: PartialEq>(
    old: &mut BTreeMap<IpAddr, T>,
    new: BTreeMap<IpAddr, T>,
    changed: &mut BTreeSet<IpAddr>,
) {
    changed.extend(old.keys().chain(new.keys()).filter(|ip| old.get(ip) != new.get(ip)));
    *old = new;
}

#[cfg(test)]
mod tests;
