//! A candidate bids for VIPs, and holds those that a quorum of the voters grant to it.

mod fence;
mod link;
mod lock;
mod sweep;
mod ties;
mod vip;

use crate::{
    Ack, CandidateMessage, Deadline, Epoch, Grant, Heartbeat, HoldEvent, HoldInput, Instant,
    Members, NodeId, Offer, Reason, Recall, Router, RunId, Timing, VoterMessage, time_to_outlast,
    usable_part,
};
use fence::Fence;
use link::{Link, LinkState};
use lock::Lock;
pub use lock::{Echo, Rank, RouterFrame};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::IpAddr;
use std::time::Duration;
use sweep::Sweep;
use vip::{Granted, Lapse, Quorum, Vip, VipState};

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
    /// A message has arrived over the current connection to this voter.
    Message(NodeId, VoterMessage),
    /// This voter has acknowledged a heartbeat.
    Ack(NodeId, Ack),
    /// News about a VIP on this machine.
    Hold(HoldInput),
    /// The newest list that this node has stored.
    Members(Members),
    /// A copy of this machine is suspected, or no longer.
    OwnVote(OwnVote),
    /// Replaces the timing. The voters learn a new lease with the next heartbeat.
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
    /// The keeper is removing all VIPs, because it hasn't got a new deadline in time. They may be
    /// resumed once all of them are gone, as after any deadline that has passed.
    DeadlineMissed,
    /// The time of [`Candidate::next_deadline`] has come.
    Timeout,
}

/// An action for the caller of a [`Candidate`].
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum CandidateOutput {
    /// Send the message over the connection to this voter.
    Message(NodeId, CandidateMessage),
    /// Send a heartbeat. It may get lost.
    Heartbeat {
        /// The voter's node.
        to: NodeId,
        /// The content of the datagram.
        heartbeat: Heartbeat,
        /// The last heartbeat wasn't answered. If there is another way to the voter, use that too.
        is_repeat: bool,
    },
    /// Add or remove a VIP, or move the deadline.
    Hold(HoldEvent),
    /// Send the frame to the router, in order with earlier frames.
    ToRouter(Router, RouterFrame),
}

/// Whether the vote of the candidate's own node counts.
///
/// A copy of the machine would have the same name and a voter of its own, so each of the two could
/// find a quorum. A quorum of the *other* voters exists only once. This keeps the two copies
/// apart. It doesn't help two other nodes, of which each gets the vote of another copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum OwnVote {
    /// There is no sign of a copy.
    Counts,
    /// There may be a copy. The vote helps to keep VIPs, but not to acquire one.
    OnlyKeeps,
    /// The copy seems to have one of this node's VIPs. The vote doesn't count at all.
    Void,
}

/// The side of a node that holds VIPs.
#[derive(Clone, Debug, Hash)]
pub struct Candidate {
    node: NodeId,
    run: RunId,
    members: Members,
    own_vote: OwnVote,
    /// The voters that count for keeping a VIP.
    keeping: Members,
    /// The voters that count for acquiring a VIP.
    acquiring: Members,
    timing: Timing,
    links: BTreeMap<NodeId, Link>,
    vips: BTreeMap<IpAddr, Vip>,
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
    /// The VIPs to review before the current input is done.
    changed: BTreeSet<IpAddr>,
    sweep: Sweep,
    /// When to review the VIPs whose bids change with time.
    timers: BTreeSet<(Instant, IpAddr)>,
    outputs: VecDeque<CandidateOutput>,
}

/// The facts that all VIPs depend on. Unless they change, a heartbeat touches no VIP.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct QuorumView {
    /// The voters whose grants last for at least one more heartbeat.
    fresh: BTreeSet<NodeId>,
    /// The tiebreaker lasts for at least one more heartbeat.
    has_tiebreaker: bool,
    /// The fresh voters are enough to keep a VIP.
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
            vips: BTreeMap::new(),
            groups: BTreeMap::new(),
            lists_of_voters: BTreeMap::new(),
            superseded_by: None,
            epoch: None,
            lock: None,
            lease_until: Instant::LONG_AGO,
            wanted: BTreeSet::new(),
            fence: Fence::default(),
            may_resume_until: Instant::LONG_AGO,
            view: QuorumView::default(),
            last_heartbeat: Instant::LONG_AGO,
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
        let could_acquire = self.can_acquire();
        let could_take_alone = self.could_take_alone();

        self.record_input(input, now);
        self.update_view(now);

        // Review the VIPs that the input has marked. If all VIPs need a review, the sweep adds a
        // few of them on each call, so that heartbeats aren't delayed.
        self.changed.extend(self.sweep.next_batch(&self.vips));
        while let Some(ip) = self.changed.pop_first() {
            self.review_vip(ip, now);
        }

        self.greet_voters();
        self.use_lock(now);
        self.extend_deadline();

        // Send a heartbeat at once if this node has gained or lost the ability to acquire VIPs.
        // Heartbeats report that ability, and voters ignore the bids of a standby that lacks it.
        if self.can_acquire() != could_acquire || self.could_take_alone() != could_take_alone {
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
        // Ask for an immediate timeout if VIPs still wait for their review, or if the view is
        // outdated. The view is outdated if it reports an urgent deadline that has gone with the
        // last VIP. No VIP could be acquired until the view is updated.
        let is_view_outdated =
            self.fence.deadline().is_none() && self.view.urgency != Urgency::Calm;
        if self.sweep.is_running() || is_view_outdated {
            return Instant::LONG_AGO;
        }

        let mut next = self.next_heartbeat().min(self.next_view_change());
        if let Some(&(review_at, _)) = self.timers.first() {
            next = next.min(review_at);
        }
        if let Some(frame_at) = self.next_frame() {
            next = next.min(frame_at);
        }
        next
    }

    /// Returns when the [`QuorumView`] changes if nothing arrives.
    fn next_view_change(&self) -> Instant {
        let interval = self.heartbeat_interval();
        // The urgency becomes `Near` one heartbeat before the deadline, and `Expired` at the
        // deadline.
        let mut next = match (self.fence.deadline(), self.view.urgency) {
            (Some(deadline), Urgency::Calm) => deadline.until - interval,
            (Some(deadline), Urgency::Near) => deadline.until,
            (Some(_), Urgency::Expired) | (None, _) => Instant::NEVER,
        };

        // A vote stops counting one heartbeat before its end.
        for voter in &self.view.fresh {
            next = next.min(self.grant_limit(voter) - interval);
        }
        if self.view.has_tiebreaker {
            next = next.min(self.tiebreaker_limit() - interval);
        }
        next
    }

    /// Returns true if this node reaches a quorum of the voters, and could use their grants now.
    pub fn can_acquire(&self) -> bool {
        self.view.urgency != Urgency::Expired
            && self.superseded_by.is_none()
            && self.acquiring.has_quorum(|voter| self.view.fresh.contains(voter))
    }

    /// Returns the voters whose grants would count now if this node were to acquire a VIP. No voter
    /// counts while this node's list of members is superseded by that of a voter.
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

    /// Stores what an input says, and marks the VIPs that it concerns for review.
    fn record_input(&mut self, input: CandidateInput, now: Instant) {
        match input {
            CandidateInput::Connected(node) => {
                // The link is unused until `greet_voters` sends `Hello` over it.
                self.links.entry(node).or_default().state = LinkState::Unused;
            }
            CandidateInput::Disconnected(node) => self.record_disconnect(&node),
            CandidateInput::Message(voter, message) => self.record_message(voter, message, now),
            CandidateInput::Ack(voter, ack) => {
                let Some(link) = self.links.get_mut(&voter) else { return };
                // Accept only a time at which a heartbeat can have been sent. A time in the future
                // would extend the deadline without limit.
                if ack.sent_at <= self.last_heartbeat {
                    link.handle_ack(&ack);
                }
            }
            CandidateInput::Hold(HoldInput::Offer(ip, offer)) => self.record_offer(ip, offer),
            CandidateInput::Hold(HoldInput::Added(ip)) => self.vip_mut(ip).finish_adding(),
            CandidateInput::Hold(HoldInput::Removed(ip)) => self.record_removal(ip, now),
            CandidateInput::Members(members) => {
                self.members = members;
                self.update_quorums();
            }
            CandidateInput::OwnVote(own_vote) => {
                self.own_vote = own_vote;
                self.update_quorums();
            }
            CandidateInput::Timing(timing) => {
                self.timing = timing;
                self.pace = Pace::AtOnce;
            }
            CandidateInput::Epoch(epoch) => self.record_epoch(epoch, now),
            CandidateInput::Lease(until) => self.lease_until = until,
            CandidateInput::Echo(echo) => {
                if let Some(lock) = &mut self.lock {
                    lock.handle_echo(echo, now);
                }
                // The reply may have won the lock, so review the VIPs that wait for the router's
                // vote.
                self.changed.extend(&self.wanted);
            }
            // Like any write of the lock, a test's write restarts the wait to win the lock.
            CandidateInput::TestWrite => self.reset_lock(),
            CandidateInput::LinkUp => {
                self.pace = Pace::AtOnce;
                if let Some(lock) = &mut self.lock {
                    lock.end_pause();
                }
            }
            CandidateInput::DeadlineMissed => self.expire_deadline(now),
            CandidateInput::Timeout => self.fire_timers(now),
        }
    }

    /// Marks the link to a node as closed.
    fn record_disconnect(&mut self, node: &NodeId) {
        if let Some(link) = self.links.get_mut(node) {
            link.state = LinkState::Closed;
        }

        // Forget the closed links that have never had a session. A link that has had one is kept,
        // because it records how long the voter's grants remain valid, and that this process is no
        // newcomer to the voter.
        self.links.retain(|_, link| link.was_welcomed || link.state != LinkState::Closed);
    }

    /// Marks the VIPs whose timers are due for review.
    fn fire_timers(&mut self, now: Instant) {
        while let Some(&(due_at, ip)) = self.timers.first()
            && due_at <= now
        {
            self.timers.pop_first();
            self.changed.insert(ip);
        }
    }

    /// Decides whose votes count, after a change of the members or of [`OwnVote`].
    ///
    /// docs/safety.md: "If another machine claims its node address, a node needs a quorum of the
    /// *other* voters".
    fn update_quorums(&mut self) {
        // `doubting` returns a list that also requires a quorum without this node's own vote.
        self.keeping = match self.own_vote {
            OwnVote::Counts | OwnVote::OnlyKeeps => self.members.clone(),
            OwnVote::Void => self.members.doubting(&self.node),
        };
        self.acquiring = match self.own_vote {
            OwnVote::Counts => self.members.clone(),
            OwnVote::OnlyKeeps | OwnVote::Void => self.members.doubting(&self.node),
        };

        self.changed.extend(self.vips.keys());
        self.pace = Pace::AtOnce;
        self.compare_lists();
    }

    fn record_list(&mut self, voter: NodeId, members: Members) {
        self.lists_of_voters.insert(voter, members);
        self.compare_lists();
    }

    /// Updates `superseded_by`: a voter whose list of members supersedes this node's list. If the
    /// result changes, all VIPs are marked for review.
    ///
    /// docs/safety.md: "A node takes no VIP while a voter has a conflicting list of members".
    fn compare_lists(&mut self) {
        let superseding = self.lists_of_voters.iter().find(|(voter, list)| {
            self.members.has_vote(voter) && self.members.is_superseded_by(list)
        });
        let superseded_by = superseding.map(|(voter, _)| voter.clone());

        if superseded_by != self.superseded_by {
            self.superseded_by = superseded_by;
            self.changed.extend(self.vips.keys());
        }
    }

    /// Sends `Hello`, with all current bids, to each voter whose connection is still unused.
    fn greet_voters(&mut self) {
        for (voter, link) in &mut self.links {
            if link.state != LinkState::Unused || !self.members.has_vote(voter) {
                continue;
            }
            // Never greet twice on one connection. The voter's second reply could list a grant that
            // this node has returned meanwhile, and that another node has by now.
            link.state = LinkState::Opening;

            let bids =
                self.vips.iter().filter_map(|(ip, vip)| Some((*ip, vip.sent_bid?))).collect();
            // A starting voter may grant at once if all nodes are newcomers: they have never had a
            // session with it, and use the cluster's first list of members, which has no version.
            let is_newcomer = !link.was_welcomed && self.members.version.is_none();
            let hello = CandidateMessage::Hello { run: self.run, is_newcomer, bids };
            self.outputs.push_back(CandidateOutput::Message(voter.clone(), hello));
        }
    }

    /// Replaces the offer for a VIP, which may move it to another group.
    fn record_offer(&mut self, ip: IpAddr, offer: Option<Offer>) {
        let vip = self.vip_mut(ip);
        let old_anchor = vip.anchor();
        vip.set_offer(offer);
        let new_anchor = vip.anchor();

        // Leave the old group. A group is stored under its first VIP, the anchor.
        if let Some(anchor) = old_anchor
            && let Some(group) = self.groups.get_mut(&anchor)
        {
            group.remove(&ip);
            if group.is_empty() {
                self.groups.remove(&anchor);
            }
        }

        // Join the new group. The anchor itself isn't listed in its group.
        if let Some(anchor) = new_anchor
            && anchor != ip
        {
            self.groups.entry(anchor).or_default().insert(ip);
        }
    }

    /// Records that a VIP is gone from this machine.
    fn record_removal(&mut self, ip: IpAddr, now: Instant) {
        // Take the VIP out of the map until the end, so that both it and `self` can be changed.
        let Some(mut vip) = self.vips.remove(&ip) else { return };

        // If this node hasn't asked for the removal, assume that the deadline has passed for lack
        // of a quorum. Start a release anyway, so that a bid tells the voters this reason.
        if vip.is_held() {
            self.start_release(&mut vip, Reason::NoQuorum, now);
            self.send_bid(ip, &mut vip, now);
            self.mark_group_for_review(ip);
        }

        vip.finish_release();
        self.vips.insert(ip, vip);
        self.changed.insert(ip);
    }

    /// Marks the VIPs that follow an anchor, because their bids say whether this node holds it.
    fn mark_group_for_review(&mut self, anchor: IpAddr) {
        if let Some(group) = self.groups.get(&anchor) {
            self.changed.extend(group);
        }
    }

    /// Begins to release a VIP. If the VIP was on its interface and the deadline has only just
    /// passed, this also records a lapse: a short time in which this node may resume the hold.
    fn start_release(&mut self, vip: &mut Vip, reason: Reason, now: Instant) {
        if vip.state == VipState::Added
            && let Some(lapse) = self.current_lapse(now)
        {
            vip.lapse = Some(lapse);
            self.may_resume_until = lapse.until;
        }
        vip.start_release(reason);
    }

    /// Returns the period between this node's deadline and the end of its sessions, if `now` is in
    /// that period. Within the period, the node may still resume its holds.
    fn current_lapse(&self, now: Instant) -> Option<Lapse> {
        let since = self.fence.deadline()?.until;
        // This node only relies on a part of each lease. The voters keep its sessions for the rest,
        // which is lengthened here by a margin for clock drift.
        let unused_part = self.timing.lease - usable_part(self.timing.lease);
        let until = since + time_to_outlast(unused_part);
        (since..until).contains(&now).then_some(Lapse { since, until })
    }

    /// Stores the session, grants, recalls or list of members that a voter has sent.
    fn record_message(&mut self, voter: NodeId, message: VoterMessage, now: Instant) {
        let Some(link) = self.links.get_mut(&voter) else { return };
        // Ignore the message unless this node has sent `Hello`, with its bids, on this connection.
        if !link.has_bids() {
            return;
        }

        match message {
            VoterMessage::Welcome { session, grants, has_expired, members } => {
                let was_open = link.session().is_some();
                link.state = LinkState::Open(session);
                link.was_welcomed = true;

                // If the voter has expired a session that is still valid by this machine's clock,
                // the clock must have stood still.
                if has_expired && now < link.valid_until {
                    self.on_clock_stopped(now);
                }
                // Tell a voter that has ended the old session again which VIPs this node has. A
                // `Welcome` on a link that was open already always means such an end.
                if was_open || has_expired {
                    self.repeat_holding_bids();
                }
                self.pace = Pace::AtOnce;
                self.record_list(voter.clone(), members);

                // Replace all grants of this voter with those in the message. Otherwise, heartbeats
                // of a new session would seem to renew the grants of an earlier session.
                self.forget_grants(&voter);
                for (grant, recall) in grants {
                    self.record_grant(voter.clone(), grant, recall, now);
                }
            }
            VoterMessage::Members(members) => self.record_list(voter, members),
            VoterMessage::Grant(grant) => self.record_grant(voter, grant, None, now),
            // A recall of an unknown grant is ignored: this node has returned the grant while the
            // recall was on its way.
            VoterMessage::Recall { vip, recall } => {
                if let Some(grant) = self.vip_mut(vip).grants.get_mut(&voter) {
                    grant.recall = recall;
                }
            }
        }
    }

    /// Ends all holds, because a voter has expired a session that is still valid by this clock.
    ///
    /// That happens if the machine was paused together with its clock, as a VM can be. Another node
    /// may have the VIPs by now. docs/safety.md: "A holder that learns that its clock has stopped
    /// doesn't resume".
    fn on_clock_stopped(&mut self, now: Instant) {
        for link in self.links.values_mut() {
            link.valid_until = now;
        }

        // Give up all grants. Otherwise, a delayed acknowledgement from before the pause could let
        // this node acquire the VIPs again.
        for vip in self.vips.values_mut() {
            vip.give_up_grants();
        }
        self.changed.extend(self.vips.keys());

        self.expire_deadline(now);
    }

    /// Lets the deadline pass now, which ends all holds.
    fn expire_deadline(&mut self, now: Instant) {
        if let Some(deadline) = self.fence.deadline() {
            let deadline = self.fence.tighten_to(Deadline { until: now, ..deadline });
            self.emit_deadline(deadline);
        }
    }

    fn record_grant(&mut self, voter: NodeId, grant: Grant, recall: Option<Recall>, now: Instant) {
        let granted = Granted { recall, previous: grant.previous, arrived_at: now };
        self.vip_mut(grant.vip).grants.insert(voter, granted);
    }

    /// Marks the bids for all added VIPs as unsent, so that the next review sends them again. A
    /// voter that has expired this node's session no longer believes that the VIPs are here.
    fn repeat_holding_bids(&mut self) {
        for (ip, vip) in &mut self.vips {
            if vip.state == VipState::Added {
                vip.sent_bid = None;
                self.changed.insert(*ip);
            }
        }
    }

    fn forget_grants(&mut self, voter: &NodeId) {
        for (ip, vip) in &mut self.vips {
            if vip.grants.remove(voter).is_some() {
                self.changed.insert(*ip);
            }
        }
    }

    /// Returns a VIP, and marks it for review.
    fn vip_mut(&mut self, ip: IpAddr) -> &mut Vip {
        self.changed.insert(ip);
        self.vips.entry(ip).or_default()
    }

    /// Returns the time between heartbeats: the configured one, unless a shorter lease is in use.
    fn heartbeat_interval(&self) -> Duration {
        let mut interval = self.timing.heartbeat;

        // A voter with a full disk may acknowledge a shorter lease than this node asks for.
        for voter in self.members.voter_sets.iter().flatten() {
            if let Some(link) = self.links.get(voter)
                && let Some(needed) = link.needed_interval(self.timing.removal_time)
            {
                interval = interval.min(needed);
            }
        }

        if let Some(lock) = self.lock() {
            interval = interval.min(lock.longest_heartbeat_interval());
        }
        interval
    }

    /// Returns how old the last acknowledged heartbeat may be before a voter counts as late: one
    /// interval until the next heartbeat, and half an interval for the answer.
    fn ack_timeout(&self) -> Duration {
        self.heartbeat_interval() * 3 / 2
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
        match self.links.get(voter) {
            Some(link) => link.valid_until - self.timing.removal_time,
            None => Instant::LONG_AGO,
        }
    }

    /// Returns until when this node may hold a VIP that these voters grant.
    ///
    /// docs/safety.md: "The holder stops first".
    fn hold_limit(&self, voters: &[NodeId]) -> Deadline {
        // Find the last instant at which the grants of `voters` still form a quorum.
        let by_quorum = self
            .keeping
            .quorum_time(|voter| voters.contains(voter).then(|| self.grant_limit(voter)));
        let mut until = by_quorum.unwrap_or(Instant::LONG_AGO);

        // In a pair, the tiebreaker and this node's own grant form a quorum too, until either of
        // them ends. Use whichever quorum lasts longer.
        if voters.contains(&self.node) {
            let by_tiebreaker = self.tiebreaker_limit().min(self.grant_limit(&self.node));
            until = until.max(by_tiebreaker);
        }

        Deadline { until, is_fenced: self.timing.is_fenced }
    }

    /// Recomputes the [`QuorumView`]. If it has changed, all VIPs get a review.
    fn update_view(&mut self, now: Instant) {
        // A vote only counts ("is fresh") if it lasts beyond the next heartbeat.
        let soon = now + self.heartbeat_interval();
        let mut fresh = self.members.voters();
        fresh.retain(|voter| self.grant_limit(voter) > soon);
        let has_quorum = self.keeping.has_quorum(|voter| fresh.contains(voter));
        let has_tiebreaker = self.tiebreaker_limit() > soon;

        let urgency = match self.fence.deadline() {
            Some(deadline) if deadline.until <= now => Urgency::Expired,
            Some(deadline) if deadline.until <= soon => Urgency::Near,
            // The kernel fence has come or gone, so the deadline allows for the wrong removal time.
            // `Near` keeps this node from acquiring VIPs until the deadline is replaced.
            Some(deadline) if deadline.is_fenced != self.timing.is_fenced => Urgency::Near,
            _ => Urgency::Calm,
        };

        let view = QuorumView { fresh, has_tiebreaker, has_quorum, urgency };
        if view != self.view {
            self.view = view;
            self.sweep.restart();
        }
    }

    /// Acquires or releases a VIP, and sends what the voters need to know about it.
    fn review_vip(&mut self, ip: IpAddr, now: Instant) {
        // Take the VIP out of the map until the end, so that both it and `self` can be changed.
        let Some(mut vip) = self.vips.remove(&ip) else { return };
        vip.update_lapse(now);

        let was_held = vip.is_held();
        // The cohort of a VIP is the list of voters that grant it.
        let cohort: Vec<NodeId> = vip.grants.keys().cloned().collect();
        if let Some(release) = vip.find_release(self.quorum_to_keep(), &self.view) {
            self.start_release(&mut vip, release.reason, now);
            self.emit(HoldEvent::Release(ip, release));
        } else if self.should_acquire(&vip, now) {
            self.acquire(ip, &mut vip, &cohort, now);
        }
        if was_held != vip.is_held() {
            self.mark_group_for_review(ip);
        }

        vip.update_probation(&self.view, now);
        vip.update_handover(now);
        self.send_bid(ip, &mut vip, now);

        // Decide anew whether the VIP is `wanted`, which means that it lacks only the tiebreaker's
        // vote. Only a VIP that may be on this machine counts towards the fence's deadline.
        self.wanted.remove(&ip);
        if vip.state == VipState::Idle {
            self.return_grants(ip, &mut vip);
            self.want_if_only_own_grant(ip, &vip);
            self.fence.forget_vip(ip);
        } else {
            self.fence.track_vip(ip, cohort);
        }
        self.update_timer(ip, &mut vip, now);

        let is_obsolete = vip.offer.is_none() && vip.state == VipState::Idle;
        if !is_obsolete {
            self.vips.insert(ip, vip);
        }
    }

    /// Returns whose grants are enough to keep a VIP.
    fn quorum_to_keep(&self) -> Quorum<'_> {
        let tie_broken_by = self.view.has_tiebreaker.then_some(&self.node);
        Quorum { members: &self.keeping, tie_broken_by }
    }

    /// Returns true if this node may become the holder of a VIP now.
    ///
    /// docs/safety.md: "A quorum of grants makes a node the holder".
    fn should_acquire(&self, vip: &Vip, now: Instant) -> bool {
        // Acquire nothing while a voter has a list of members that supersedes this node's list.
        // Another node could get a separate quorum from that list.
        if self.superseded_by.is_some() {
            return false;
        }

        let tie_broken_by = self.may_take_alone(vip, now).then_some(&self.node);
        let quorum = Quorum { members: &self.acquiring, tie_broken_by };
        vip.should_acquire(quorum, &self.view)
    }

    /// Makes this node the holder of a VIP that these voters grant.
    fn acquire(&mut self, ip: IpAddr, vip: &mut Vip, voters: &[NodeId], now: Instant) {
        let limit = self.hold_limit(voters);
        debug_assert!(now < limit.until, "only unexpired grants count towards a quorum");

        // The deadline comes first: the keeper must have it before it adds the VIP.
        let deadline = self.fence.tighten_to(limit);
        self.emit_deadline(deadline);

        let previous = vip.last_departure(&self.node, &self.view, now);
        vip.state = VipState::Acquired;
        vip.lapse = None;
        self.emit(HoldEvent::Acquire(ip, previous));
    }

    /// Schedules the next review of a VIP for when its bid changes by itself.
    fn update_timer(&mut self, ip: IpAddr, vip: &mut Vip, now: Instant) {
        if let Some(old_time) = vip.timer {
            self.timers.remove(&(old_time, ip));
        }

        vip.timer = vip.next_change(now);
        if let Some(new_time) = vip.timer {
            self.timers.insert((new_time, ip));
        }
    }

    /// Sends the bid for a VIP to the voters, if it has changed.
    fn send_bid(&mut self, ip: IpAddr, vip: &mut Vip, now: Instant) {
        // The bid says whether this node holds the anchor (the first VIP of the group), but only if
        // the anchor is another VIP. The caller has taken `vip` out of `self.vips`, so the lookup
        // below can't find `vip` itself.
        debug_assert!(!self.vips.contains_key(&ip), "a VIP must not find itself as its anchor");
        let anchor = vip.anchor().and_then(|anchor| self.vips.get(&anchor));
        let has_anchor = anchor.is_some_and(Vip::is_held);
        let bid = vip.current_bid(ip, has_anchor, now);
        if bid == vip.sent_bid {
            return;
        }

        vip.sent_bid = bid;
        for (voter, link) in &self.links {
            if link.has_bids() {
                let message = CandidateMessage::Bid { vip: ip, bid };
                self.outputs.push_back(CandidateOutput::Message(voter.clone(), message));
            }
        }
    }

    /// Gives back the recalled grants of a VIP, or all of them if this node doesn't bid for it.
    fn return_grants(&mut self, ip: IpAddr, vip: &mut Vip) {
        debug_assert_eq!(vip.state, VipState::Idle, "grants are kept until the VIP is gone");

        let is_bidding = vip.sent_bid.is_some();
        vip.grants.retain(|voter, grant| {
            if is_bidding && grant.recall.is_none() {
                return true;
            }

            // Without a session, forget the grant without telling the voter. If the grant still
            // exists after reconnecting, the voter's `Welcome` lists it, and it can be returned
            // then.
            if let Some(session) = self.links.get(voter).and_then(Link::session) {
                let message = CandidateMessage::Return { vip: ip, session };
                self.outputs.push_back(CandidateOutput::Message(voter.clone(), message));
            }
            false
        });
    }

    /// Moves the deadline as far as the grants of every VIP on this machine allow.
    fn extend_deadline(&mut self) {
        // A deadline that has passed stays as it is, until all VIPs are removed.
        if self.view.urgency == Urgency::Expired {
            return;
        }

        // All VIPs share one deadline, so the earliest limit counts. VIPs that are granted by the
        // same voters (a cohort) have the same limit.
        let limits = self.fence.cohorts().map(|cohort| self.hold_limit(cohort));
        let Some(earliest) = limits.min_by_key(|limit| limit.until) else { return };
        let deadline = self.fence.extend_to(earliest);
        self.emit_deadline(deadline);
    }

    fn emit_deadline(&mut self, changed: Option<Deadline>) {
        if let Some(deadline) = changed {
            self.emit(HoldEvent::Deadline(deadline));
        }
    }

    fn emit(&mut self, event: HoldEvent) {
        self.outputs.push_back(CandidateOutput::Hold(event));
    }

    /// Sends a heartbeat to each voter, and decides how soon the next ones follow.
    fn send_heartbeats(&mut self, now: Instant) {
        // A voter is late if it has acknowledged no heartbeat that was sent after this instant.
        let overdue = now - self.ack_timeout();
        let can_acquire = self.can_acquire();
        // With a tiebreaker, the grant of this node's own voter is enough to take a VIP. That voter
        // is then told that this node can acquire, even without a quorum.
        let own_is_enough = self.view.urgency != Urgency::Expired && self.could_take_alone();
        // This node is a standby if it has no VIP (and so no deadline), and no hold to resume.
        let is_standby = self.fence.deadline().is_none() && self.may_resume_until <= now;
        let deaf_since = self.quorum_acked_at().filter(|acked_at| *acked_at <= overdue);

        for (voter, link) in &mut self.links {
            // Skip links without an open session. Grants can't be returned over such a link, so
            // they have to expire, which heartbeats would prevent.
            let Some(session) = link.session() else { continue };
            if !self.members.has_vote(voter) {
                continue;
            }

            let heartbeat = Heartbeat {
                session,
                sent_at: now,
                lease: self.timing.lease,
                members_version: self.members.version.clone(),
                can_acquire: can_acquire || (own_is_enough && *voter == self.node),
                is_standby,
                deaf_since,
            };
            let is_unanswered = link.acked_at < link.sent_at;
            let is_repeat = is_unanswered && link.acked_at <= overdue;
            link.sent_at = now;
            self.outputs.push_back(CandidateOutput::Heartbeat {
                to: voter.clone(),
                heartbeat,
                is_repeat,
            });
        }

        // Send heartbeats more often while the acknowledgements of a quorum are overdue.
        let is_late = deaf_since.is_some();
        self.pace = if is_late { Pace::Repeating } else { Pace::Regular };
        self.last_heartbeat = now;
    }

    /// Returns when the newest heartbeat was sent that a quorum has acknowledged, or `None` if the
    /// open links are no quorum.
    fn quorum_acked_at(&self) -> Option<Instant> {
        self.keeping.quorum_time(|voter| {
            let link = self.links.get(voter)?;
            let is_open = link.session().is_some();
            is_open.then_some(link.acked_at)
        })
    }
}
