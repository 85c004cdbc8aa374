//! A candidate bids for VIPs, and holds those that a quorum of the voters grant to it.

mod address;
mod fence;
mod link;
mod lock;
mod sweep;
mod ties;

use crate::{
    Ack, CandidateMessage, Deadline, Epoch, Grant, Heartbeat, HoldEvent, HoldInput, Instant,
    Members, NodeId, Offer, Reason, Recall, Router, RunId, Timing, VoterMessage, time_to_outlast,
    usable_part,
};
use address::{Address, AddressState, Granted, Lapse, Quorum};
use fence::Fence;
use link::{Link, LinkState};
use lock::Lock;
pub use lock::{Echo, Rank, RouterFrame};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::IpAddr;
use std::time::Duration;
use sweep::Sweep;

/// While heartbeats aren't answered, this many are sent in the time of one.
const REPEATS_PER_HEARTBEAT: u32 = 8;

/// Minimum time between two heartbeats, even if there is news.
const MIN_HEARTBEAT_GAP: Duration = Duration::from_millis(1);

/// An event for a [`Candidate`].
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum CandidateInput {
    /// A new connection to a node. Nothing may arrive from an earlier one after this.
    Connected(NodeId),
    /// The connection has ended. The caller has to end one that stalls, even while it is idle.
    Disconnected(NodeId),
    Message(NodeId, VoterMessage),
    Ack(NodeId, Ack),
    Hold(HoldInput),
    Members(Members),
    OwnVote(OwnVote),
    Timing(Timing),
    /// The epoch that is in force in a pair.
    Epoch(Option<Epoch>),
    /// Until then this node has a Kubernetes Lease that is the tiebreaker. Both nodes of a pair must use
    /// the same one, and no [`Epoch`]. The partner must not get it before [`Timing::removal_time`] has
    /// passed, too.
    Lease(Instant),
    /// A reply of the router.
    Echo(Echo),
    /// This node is about to write the lock, for a test of the router.
    TestWrite,
    /// An interface of this machine has got its link back.
    LinkUp,
    Timeout,
}

/// An action for the caller of a [`Candidate`].
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum CandidateOutput {
    Message(NodeId, CandidateMessage),
    Heartbeat {
        to: NodeId,
        heartbeat: Heartbeat,
        /// The last one wasn't answered. If there is another way to the voter, use that too.
        is_repeat: bool,
    },
    Hold(HoldEvent),
    ToRouter(Router, RouterFrame),
}

/// Whether the vote of the candidate's own node counts.
///
/// A copy of the machine would have the same name and a voter of its own, so each of the two could
/// find a quorum. A quorum of the *other* voters exists only once. This keeps the two copies
/// apart. It doesn't help two other nodes, of which each gets the vote of another copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum OwnVote {
    Counts,
    /// There may be a copy. The vote helps to keep VIPs, but not to acquire one.
    OnlyKeeps,
    /// The copy seems to have one of this node's addresses.
    Void,
}

/// The side of a node that holds VIPs.
#[derive(Clone, Debug, Hash)]
pub struct Candidate {
    node: NodeId,
    run: RunId,
    members: Members,
    own_vote: OwnVote,
    /// The voters that count for keeping a VIP, and for acquiring one.
    keeping: Members,
    acquiring: Members,
    timing: Timing,
    links: BTreeMap<NodeId, Link>,
    addresses: BTreeMap<IpAddr, Address>,
    /// The other VIPs of each anchor's group.
    groups: BTreeMap<IpAddr, BTreeSet<IpAddr>>,
    /// The list that each voter has last reported. It still counts after the connection has ended.
    lists_of_voters: BTreeMap<NodeId, Members>,
    /// A voter whose list [supersedes](Members::is_superseded_by) this node's. No VIP is acquired then.
    superseded_by: Option<NodeId>,
    epoch: Option<Epoch>,
    lock: Option<Lock>,
    /// The last [`CandidateInput::Lease`].
    lease_until: Instant,
    /// The VIPs that this node doesn't hold, and that only its own voter grants.
    wanted: BTreeSet<IpAddr>,
    fence: Fence,
    /// When the newest [`Lapse`] ends.
    may_resume_until: Instant,
    view: QuorumView,
    last_heartbeat: Instant,
    pace: Pace,
    /// VIPs to review now, and later.
    changed: BTreeSet<IpAddr>,
    sweep: Sweep,
    timers: BTreeSet<(Instant, IpAddr)>,
    outputs: VecDeque<CandidateOutput>,
}

/// The facts that all VIPs depend on. Unless they change, a heartbeat touches no VIP.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct QuorumView {
    /// The voters whose grants last for at least one more heartbeat.
    fresh: BTreeSet<NodeId>,
    /// The tiebreaker lasts for at least one more heartbeat.
    has_tie: bool,
    has_quorum: bool,
    urgency: Urgency,
}

/// How close the deadline is.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
enum Urgency {
    #[default]
    Calm,
    /// Less than one heartbeat is left, or the kernel fence has come or gone since it was set.
    Near,
    Expired,
}

/// How soon the next heartbeat follows the last one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Pace {
    Regular,
    /// No quorum has answered for a while.
    Repeating,
    /// A voter waits for what the heartbeat says.
    AtOnce,
}

impl Candidate {
    /// Creates a candidate, which holds nothing until it has a list of members.
    pub fn new(node: NodeId, run: RunId, timing: Timing) -> Self {
        Self {
            node,
            run,
            members: Members::default(),
            own_vote: OwnVote::Counts,
            keeping: Members::default(),
            acquiring: Members::default(),
            timing,
            links: BTreeMap::new(),
            addresses: BTreeMap::new(),
            groups: BTreeMap::new(),
            lists_of_voters: BTreeMap::new(),
            superseded_by: None,
            epoch: None,
            lock: None,
            lease_until: Instant::default(),
            wanted: BTreeSet::new(),
            fence: Fence::default(),
            may_resume_until: Instant::default(),
            view: QuorumView::default(),
            last_heartbeat: Instant::default(),
            pace: Pace::Regular,
            changed: BTreeSet::new(),
            sweep: Sweep::default(),
            timers: BTreeSet::new(),
            outputs: VecDeque::new(),
        }
    }

    /// Handles one event at the time `now` of this machine's monotonic clock, and then acquires,
    /// renews and releases VIPs as the grants allow.
    ///
    /// It can't fail: without a quorum the deadline isn't extended, and the holds end by themselves.
    pub fn handle(&mut self, input: CandidateInput, now: Instant) {
        let could_acquire = (self.can_acquire(), self.could_take_alone());
        self.record_input(input, now);
        self.update_view(now);
        self.changed.extend(self.sweep.take_some(&self.addresses));
        while let Some(address) = self.changed.pop_first() {
            self.review_address(address, now);
        }
        self.greet_voters();
        self.use_lock(now);
        self.extend_deadline();
        if (self.can_acquire(), self.could_take_alone()) != could_acquire {
            self.pace = Pace::AtOnce;
        }
        if now >= self.next_heartbeat() {
            self.send_heartbeats(now);
        }
    }

    /// Returns the next action. Call it until it returns `None` after each input.
    pub fn poll_output(&mut self) -> Option<CandidateOutput> {
        self.outputs.pop_front()
    }

    /// Returns when the caller has to pass `Timeout`. That may be in the past.
    pub fn next_deadline(&self) -> Instant {
        // The view still has the deadline of a VIP that has just gone, and this node may resume at once.
        let is_view_outdated =
            self.fence.deadline().is_none() && self.view.urgency != Urgency::Calm;
        if self.sweep.is_running() || is_view_outdated {
            return Instant::default();
        }
        let interval = self.heartbeat_interval();
        let fence = self.fence.deadline().and_then(|deadline| match self.view.urgency {
            Urgency::Calm => Some(deadline.until - interval),
            Urgency::Near => Some(deadline.until),
            Urgency::Expired => None,
        });
        let voters = self.view.fresh.iter().map(|voter| self.grant_limit(voter) - interval);
        let timer = self.timers.first().map(|(at, _)| *at);
        let tie = self.view.has_tie.then(|| self.tie_limit() - interval);
        let others = [fence, timer, tie, self.next_frame()].into_iter().flatten();
        voters.chain(others).fold(self.next_heartbeat(), Instant::min)
    }

    /// Returns true if this node reaches a quorum of the voters, and could use their grants now.
    pub fn can_acquire(&self) -> bool {
        self.view.urgency != Urgency::Expired
            && self.superseded_by.is_none()
            && self.acquiring.has_quorum(|voter| self.view.fresh.contains(voter))
    }

    /// Returns the voters whose grants would count now if this node were to acquire a VIP.
    pub fn usable_votes(&self) -> BTreeSet<NodeId> {
        if self.superseded_by.is_some() {
            return BTreeSet::new();
        }

        let mut votes = self.view.fresh.clone();
        if self.own_vote != OwnVote::Counts {
            votes.remove(&self.node);
        }
        votes
    }

    /// Returns a voter that has gone on with other members. This node acquires nothing until both
    /// have lists whose quorums overlap.
    pub fn superseded_by(&self) -> Option<&NodeId> {
        self.superseded_by.as_ref()
    }

    fn record_input(&mut self, input: CandidateInput, now: Instant) {
        match input {
            CandidateInput::Connected(node) => {
                self.links.entry(node).or_default().state = LinkState::Unused;
            }
            CandidateInput::Disconnected(node) => {
                self.links.entry(node).and_modify(|link| link.state = LinkState::Closed);
                self.links.retain(|_, link| link.was_welcomed || link.state != LinkState::Closed);
            }
            CandidateInput::Message(voter, message) => self.record_message(voter, message, now),
            CandidateInput::Ack(voter, ack) => {
                let Some(link) = self.links.get_mut(&voter) else { return };
                if ack.sent_at <= self.last_heartbeat {
                    link.handle_ack(&ack);
                }
            }
            CandidateInput::Hold(HoldInput::Offer(id, offer)) => self.record_offer(id, offer),
            CandidateInput::Hold(HoldInput::Added(id)) => {
                let address = self.address_mut(id);
                if address.state == AddressState::Acquired {
                    address.state = AddressState::Added;
                }
            }
            CandidateInput::Hold(HoldInput::Removed(id)) => self.record_removal(id, now),
            CandidateInput::Members(members) => self.count_by(members, self.own_vote),
            CandidateInput::OwnVote(own_vote) => self.count_by(self.members.clone(), own_vote),
            CandidateInput::Timing(timing) => (self.timing, self.pace) = (timing, Pace::AtOnce),
            CandidateInput::Epoch(epoch) => self.record_epoch(epoch, now),
            CandidateInput::Lease(until) => self.lease_until = until,
            CandidateInput::Echo(echo) => {
                self.lock.iter_mut().for_each(|lock| lock.handle_echo(echo, now));
                self.changed.extend(&self.wanted);
            }
            CandidateInput::TestWrite => self.lock.iter_mut().for_each(Lock::reset),
            CandidateInput::LinkUp => {
                self.pace = Pace::AtOnce;
                if let Some(lock) = &mut self.lock {
                    lock.end_pause();
                }
            }
            CandidateInput::Timeout => {
                while self.timers.first().is_some_and(|(at, _)| *at <= now) {
                    self.changed.extend(self.timers.pop_first().map(|(_, address)| address));
                }
            }
        }
    }

    fn count_by(&mut self, members: Members, own_vote: OwnVote) {
        let list = |counts| if counts { members.clone() } else { members.doubting(&self.node) };
        self.keeping = list(own_vote != OwnVote::Void);
        self.acquiring = list(own_vote == OwnVote::Counts);
        (self.members, self.own_vote) = (members, own_vote);
        self.changed.extend(self.addresses.keys());
        self.pace = Pace::AtOnce;
        self.compare_lists();
    }

    fn record_list(&mut self, voter: NodeId, members: Members) {
        self.lists_of_voters.insert(voter, members);
        self.compare_lists();
    }

    fn compare_lists(&mut self) {
        let superseding = self.lists_of_voters.iter().find(|(voter, list)| {
            self.members.has_vote(voter) && self.members.is_superseded_by(list)
        });
        let superseded_by = superseding.map(|(voter, _)| voter.clone());

        if superseded_by != self.superseded_by {
            self.superseded_by = superseded_by;
            self.changed.extend(self.addresses.keys());
        }
    }

    /// Sends `Hello` once per connection. A second `Welcome` could arrive after a `Return`, and bring
    /// back a grant that the voter has given to another node.
    fn greet_voters(&mut self) {
        for (voter, link) in &mut self.links {
            if link.state == LinkState::Unused && self.members.has_vote(voter) {
                link.state = LinkState::Opening;
                let bids = self.addresses.iter().filter_map(|(id, it)| Some((*id, it.sent_bid?)));
                let is_newcomer = !link.was_welcomed && self.members.version.is_none();
                let hello =
                    CandidateMessage::Hello { run: self.run, is_newcomer, bids: bids.collect() };
                self.outputs.push_back(CandidateOutput::Message(voter.clone(), hello));
            }
        }
    }

    fn record_offer(&mut self, id: IpAddr, offer: Option<Offer>) {
        if let Some(old) = self.address_mut(id).anchor() {
            let group = self.groups.entry(old).or_default();
            group.remove(&id);
            if group.is_empty() {
                self.groups.remove(&old);
            }
        }
        if let Some(anchor) = offer.and_then(|offer| offer.anchor).filter(|anchor| *anchor != id) {
            self.groups.entry(anchor).or_default().insert(id);
        }
        self.address_mut(id).set_offer(offer);
    }

    /// If the VIP wasn't released, the deadline has come first. The voters learn that reason.
    fn record_removal(&mut self, id: IpAddr, now: Instant) {
        if let Some(mut address) = self.addresses.remove(&id) {
            if address.is_held() {
                self.start_release(&mut address, Reason::NoQuorum, now);
                self.send_bid(id, &mut address, now);
                self.changed.extend(self.groups.get(&id).into_iter().flatten());
            }
            address.finish_release();
            *self.address_mut(id) = address;
        }
    }

    fn start_release(&mut self, address: &mut Address, reason: Reason, now: Instant) {
        if address.state == AddressState::Added
            && let Some(lapse) = self.current_lapse(now)
        {
            address.lapse = Some(lapse);
            self.may_resume_until = lapse.until;
        }
        address.start_release(reason);
    }

    /// Returns `None` unless the deadline has passed, and this node's sessions may still be valid.
    fn current_lapse(&self, now: Instant) -> Option<Lapse> {
        let since = self.fence.deadline()?.until;
        let unused_part = self.timing.lease - usable_part(self.timing.lease);
        let until = since + time_to_outlast(unused_part);
        (since..until).contains(&now).then_some(Lapse { since, until })
    }

    fn record_message(&mut self, voter: NodeId, message: VoterMessage, now: Instant) {
        let Some(link) = self.links.get_mut(&voter).filter(|link| link.has_bids()) else { return };
        match message {
            VoterMessage::Welcome { session, grants, has_expired, members } => {
                let was_open = link.session().is_some();
                (link.state, link.was_welcomed) = (LinkState::Open(session), true);
                if has_expired && now < link.valid_until {
                    self.on_clock_stopped(now);
                }
                if was_open {
                    self.repeat_holding_bids();
                }
                self.pace = Pace::AtOnce;
                self.record_list(voter.clone(), members);
                self.forget_grants(&voter);
                for (grant, recall) in grants {
                    self.record_grant(voter.clone(), grant, recall, now);
                }
            }
            VoterMessage::Members(members) => self.record_list(voter, members),
            VoterMessage::Grant(grant) => self.record_grant(voter, grant, None, now),
            // If the grant is missing, this message has crossed its return.
            VoterMessage::Recall { vip: address, recall } => {
                self.address_mut(address).grants.entry(voter).and_modify(|it| it.recall = recall);
            }
        }
    }

    /// A voter has expired a session that is still valid by this machine's clock. So the machine was
    /// paused together with its clock, as a VM can be. No
    /// deadline can be trusted, and another node may have the VIPs.
    fn on_clock_stopped(&mut self, now: Instant) {
        self.links.values_mut().for_each(|link| link.valid_until = now);

        // An acknowledgement from before the pause may still arrive. This node must not resume with it.
        for address in self.addresses.values_mut() {
            address.give_up_grants();
        }
        self.changed.extend(self.addresses.keys());

        if let Some(deadline) = self.fence.deadline() {
            let deadline = self.fence.tighten_to(Deadline { until: now, ..deadline });
            self.emit_deadline(deadline);
        }
    }

    fn record_grant(&mut self, voter: NodeId, grant: Grant, recall: Option<Recall>, now: Instant) {
        let granted = Granted { recall, previous: grant.previous, arrived_at: now };
        self.address_mut(grant.vip).grants.insert(voter, granted);
    }

    /// After a session has expired, its voter no longer believes that a VIP is here.
    fn repeat_holding_bids(&mut self) {
        for (id, address) in &mut self.addresses {
            if address.state == AddressState::Added {
                address.sent_bid = None;
                self.changed.insert(*id);
            }
        }
    }

    fn forget_grants(&mut self, voter: &NodeId) {
        for (id, address) in &mut self.addresses {
            if address.grants.remove(voter).is_some() {
                self.changed.insert(*id);
            }
        }
    }

    /// Returns a VIP, and marks it for review.
    fn address_mut(&mut self, id: IpAddr) -> &mut Address {
        self.changed.insert(id);
        self.addresses.entry(id).or_default()
    }

    /// Returns the time between heartbeats. A voter with a full disk may need more of them, and
    /// the lock may have a shorter lease.
    fn heartbeat_interval(&self) -> Duration {
        let Timing { heartbeat, removal_time, .. } = self.timing;
        let links = self.members.voter_sets.iter().flatten().filter_map(|it| self.links.get(it));
        let needed = links.filter_map(|link| link.needed_interval(removal_time));
        needed
            .chain(self.lock().map(Lock::longest_heartbeat_interval))
            .fold(heartbeat, Duration::min)
    }

    fn next_heartbeat(&self) -> Instant {
        let gap = match self.pace {
            Pace::Regular => self.heartbeat_interval(),
            Pace::Repeating => self.heartbeat_interval() / REPEATS_PER_HEARTBEAT,
            Pace::AtOnce => Duration::ZERO,
        };
        self.last_heartbeat + gap.max(MIN_HEARTBEAT_GAP)
    }

    /// Returns until when this node may rely on the grants of a voter.
    fn grant_limit(&self, voter: &NodeId) -> Instant {
        let valid_until = self.links.get(voter).map(|link| link.valid_until);
        valid_until.unwrap_or_default() - self.timing.removal_time
    }

    /// Returns until when this node may hold a VIP that these voters grant.
    fn hold_limit(&self, voters: &[NodeId]) -> Deadline {
        let limit = |voter: &NodeId| voters.contains(voter).then(|| self.grant_limit(voter));
        let with_tie = Some(self.tie_limit()).min(limit(&self.node));
        let until = self.keeping.quorum_value(limit).max(with_tie).unwrap_or_default();
        Deadline { until, is_fenced: self.timing.is_fenced }
    }

    fn update_view(&mut self, now: Instant) {
        let soon = now + self.heartbeat_interval();
        let mut fresh = self.members.voters();
        fresh.retain(|voter| self.grant_limit(voter) > soon);
        let has_quorum = self.keeping.has_quorum(|voter| fresh.contains(voter));
        let urgency = match self.fence.deadline() {
            Some(deadline) if deadline.until <= now => Urgency::Expired,
            Some(deadline) if deadline.until <= soon => Urgency::Near,
            Some(deadline) if deadline.is_fenced != self.timing.is_fenced => Urgency::Near,
            _ => Urgency::Calm,
        };
        let view = QuorumView { fresh, has_tie: self.tie_limit() > soon, has_quorum, urgency };
        if view != self.view {
            self.view = view;
            self.sweep.restart();
        }
    }

    /// Acquires or releases a VIP, and sends what the voters need to know about it.
    fn review_address(&mut self, id: IpAddr, now: Instant) {
        let Some(mut address) = self.addresses.remove(&id) else { return };
        address.update_lapse(now);

        let was_held = address.is_held();
        let cohort: Vec<NodeId> = address.grants.keys().cloned().collect();
        let tie_broken_by = self.view.has_tie.then_some(&self.node);
        let keeping = Quorum { members: &self.keeping, tie_broken_by };
        let tie_broken_by = self.may_take_alone(&address, now).then_some(&self.node);
        let acquiring = Quorum { members: &self.acquiring, tie_broken_by };
        let is_left_behind = self.superseded_by.is_some();
        if let Some(release) = address.find_release(keeping, &self.view) {
            self.start_release(&mut address, release.reason, now);
            self.emit(HoldEvent::Release(id, release));
        } else if address.should_acquire(acquiring, &self.view) && !is_left_behind {
            address.state = AddressState::Acquired;
            let deadline = self.fence.tighten_to(self.hold_limit(&cohort));
            self.emit_deadline(deadline);
            self.emit(HoldEvent::Acquire(id, address.previous(&self.node, &self.view, now)));
            address.lapse = None;
        }
        if was_held != address.is_held() {
            self.changed.extend(self.groups.get(&id).into_iter().flatten());
        }
        address.update_readiness(&self.view, now);
        self.send_bid(id, &mut address, now);
        self.wanted.remove(&id);
        if address.state == AddressState::Idle {
            self.return_grants(id, &mut address);
            self.want_if_only_own_grant(id, &address);
        }
        self.fence.track_address(id, (address.state != AddressState::Idle).then_some(cohort));
        if let Some(at) = address.timer {
            self.timers.remove(&(at, id));
        }
        address.timer = address.next_change(now);
        self.timers.extend(address.timer.map(|at| (at, id)));
        if address.offer.is_some() || address.state != AddressState::Idle {
            self.addresses.insert(id, address);
        }
    }

    fn send_bid(&mut self, id: IpAddr, address: &mut Address, now: Instant) {
        let anchor = address.anchor().and_then(|anchor| self.addresses.get(&anchor));
        let bid = address.current_bid(id, anchor.is_some_and(Address::is_held), now);
        if bid != address.sent_bid {
            address.sent_bid = bid;
            for (voter, _) in self.links.iter().filter(|(_, link)| link.has_bids()) {
                let message = CandidateMessage::Bid { vip: id, bid };
                self.outputs.push_back(CandidateOutput::Message(voter.clone(), message));
            }
        }
    }

    /// Returns the grants that are recalled or useless.
    ///
    /// Without an open link, a grant is only forgotten. The next `Welcome` brings it back.
    fn return_grants(&mut self, id: IpAddr, address: &mut Address) {
        let is_useless = address.sent_bid.is_none();
        address.grants.retain(|voter, grant| {
            let keeps = !is_useless && grant.recall.is_none();
            if !keeps && let Some(session) = self.links.get(voter).and_then(Link::session) {
                let message = CandidateMessage::Return { vip: id, session };
                self.outputs.push_back(CandidateOutput::Message(voter.clone(), message));
            }
            keeps
        });
    }

    /// A deadline that has passed stays as it is, until all VIPs are removed.
    fn extend_deadline(&mut self) {
        if self.view.urgency != Urgency::Expired {
            let limits = self.fence.cohorts().map(|cohort| self.hold_limit(cohort));
            let limit = limits.min_by_key(|limit| limit.until);
            let deadline = limit.and_then(|limit| self.fence.extend_to(limit));
            self.emit_deadline(deadline);
        }
    }

    fn emit_deadline(&mut self, changed: Option<Deadline>) {
        if let Some(deadline) = changed {
            self.emit(HoldEvent::Deadline(deadline));
        }
    }

    fn emit(&mut self, event: HoldEvent) {
        self.outputs.push_back(CandidateOutput::Hold(event));
    }

    /// Only open links get heartbeats. Otherwise, a grant that can't be returned would never end.
    fn send_heartbeats(&mut self, now: Instant) {
        let (overdue, can_acquire) = (now - self.heartbeat_interval() * 3 / 2, self.can_acquire());
        // With a tiebreaker, this node's own grant is enough.
        let own_is_enough = self.view.urgency != Urgency::Expired && self.could_take_alone();
        let is_standby = self.fence.deadline().is_none() && self.may_resume_until <= now;
        let is_asked = |node: &NodeId| self.members.has_vote(node);
        for (voter, link) in self.links.iter_mut().filter(|(node, _)| is_asked(node)) {
            let Some(session) = link.session() else { continue };
            let heartbeat = Heartbeat {
                session,
                sent_at: now,
                lease: self.timing.lease,
                members_version: self.members.version.clone(),
                can_acquire: can_acquire || own_is_enough && *voter == self.node,
                is_standby,
            };
            let is_repeat = link.acked_at < link.sent_at && link.acked_at <= overdue;
            link.sent_at = now;
            let to = voter.clone();
            self.outputs.push_back(CandidateOutput::Heartbeat { to, heartbeat, is_repeat });
        }
        let open = |voter: &NodeId| self.links.get(voter).filter(|link| link.session().is_some());
        let acked_at = self.keeping.quorum_value(|voter| Some(open(voter)?.acked_at));
        let is_late = acked_at.is_some_and(|at| at <= overdue);
        self.pace = if is_late { Pace::Repeating } else { Pace::Regular };
        self.last_heartbeat = now;
    }
}
