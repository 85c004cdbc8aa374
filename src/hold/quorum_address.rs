//! The state of one address on one node: its promise, its holder, and this node's own hold.

use super::context::HoldContext;
use super::faults::{HoldFault, has_fault};
use super::promise::{AddressPromise, Decision, PromiseRequest};
use super::release_proof::ReleaseHash;
use super::{
    AddressPreference, Assignment, EntryId, Fitness, Heartbeat, HeartbeatAck, Hold, HoldAction,
    HoldEvent, HoldId, NodeId, Rank, ReleaseReason,
};
use crate::sys::clock::Instant;
use std::net::IpAddr;
use std::time::Duration;

#[derive(Clone, Debug)]
pub struct QuorumAddress {
    pub ip: IpAddr,
    /// `None` if the address isn't in this node's configuration. The node then only promises it to
    /// others.
    pub preference: Option<AddressPreference>,
    pub configured_since: Instant,
    /// The newest assignment in the log, and when this node first saw it.
    pub newest_assignment: Option<(Assignment, Instant)>,
    /// How well this node could serve the address.
    pub fitness: Fitness,
    /// What this member has promised.
    pub promise: AddressPromise,
    /// The other node that holds the address, according to the newest heartbeat or reply.
    pub holder: Option<Holder>,
    /// The last node that is known to have released the address, which can be this one, and when.
    pub last_release: Option<(NodeId, Instant)>,
    /// The hold whose release proof arrived last, and when.
    pub last_proven_end: Option<(HoldId, Instant)>,
    /// This node's own hold or request. Boxed, because most addresses are on other nodes.
    pub own_hold: Option<Box<OwnHold>>,
    /// This node doesn't request the address before then.
    pub retry_after: Instant,
}

/// The node that holds an address, according to a heartbeat or reply.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Holder {
    pub node: NodeId,
    pub run: u64,
    /// When the heartbeat or reply arrived.
    pub heard_at: Instant,
    /// The assignment that the hold is based on.
    pub assignment: EntryId,
}

impl QuorumAddress {
    /// Creates the state of an address that nothing is known about.
    pub fn new(ip: IpAddr) -> Self {
        Self {
            ip,
            preference: None,
            configured_since: Instant::default(),
            newest_assignment: None,
            fitness: Fitness::Broken,
            promise: AddressPromise::default(),
            holder: None,
            last_release: None,
            last_proven_end: None,
            own_hold: None,
            retry_after: Instant::default(),
        }
    }

    /// Returns true if the address belongs to a Kubernetes Service.
    pub fn is_service(&self) -> bool {
        self.preference.as_ref().is_some_and(|preference| preference.is_service)
    }

    /// Stores the newest assignment in the log, committed or not.
    ///
    /// A node without a vote doesn't hear other holders. For it, the new assignment also shows how
    /// long the previous node had the address.
    pub fn record_assignment(
        &mut self,
        now: Instant,
        newest: Option<&Assignment>,
        is_nonvoting: bool,
    ) {
        if self.newest_assignment.as_ref().map(|(known, _)| known) == newest {
            return;
        }
        let newest = newest.map(|newest| (newest.clone(), now));
        let previous = std::mem::replace(&mut self.newest_assignment, newest);
        if let Some((previous, _)) = previous.filter(|_| is_nonvoting) {
            self.last_release = Some((previous.to, now));
        }
    }

    /// Stores which node holds the address, unless it proved its release at `stale_before` or
    /// later.
    ///
    /// Late heartbeats, and members that haven't seen the proof yet, still name that node.
    /// Believing them would delay requests for an address that is free. Only its own heartbeats
    /// contain the `number` of its hold, which shows if it has taken the address again.
    pub fn record_holder(&mut self, holder: Holder, number: Option<u64>, stale_before: Instant) {
        let has_released = self.last_proven_end.is_some_and(|(ended, proven_at)| {
            ended.run == holder.run && number <= Some(ended.number) && proven_at >= stale_before
        });
        if !has_released {
            self.holder = Some(holder);
        }
    }

    /// Returns the other node that holds the address, if there was news of it at `since` or later.
    pub fn holder_heard_since(&self, since: Instant) -> Option<&Holder> {
        self.holder.as_ref().filter(|holder| holder.heard_at >= since)
    }

    /// Returns the last known holder, which can be this node.
    pub fn known_holder(&self, now: Instant, context: &HoldContext) -> Option<Holder> {
        match self.own_hold.as_ref().filter(|own| !own.is_requesting()) {
            Some(own_hold) => Some(Holder {
                node: context.settings.me.clone(),
                run: context.settings.run,
                heard_at: now,
                assignment: own_hold.rank.assignment.clone(),
            }),
            None if context.is_nonvoting() => self.logged_holder(now, context),
            None => self.holder.clone(),
        }
    }

    /// Returns until when another node is known to have had the address, or to have it.
    pub fn held_until(&self, now: Instant, context: &HoldContext) -> Option<Instant> {
        let since = context.backlog_end(now);
        let heard = self.holder_heard_since(since).map(|holder| {
            let is_promised = self.promise.promised_rank().is_some_and(|r| r.node == holder.node);
            // The promise also goes on while that node only requests the address again.
            let latest = holder.heard_at + context.settings.promise_duration(false);
            let promised = self.promise.ends_at().filter(|_| is_promised);
            promised.map_or(holder.heard_at + context.settings.lease, |end| end.min(latest))
        });
        if !context.is_nonvoting() {
            let release = self.last_release.iter().find(|(node, _)| *node != context.settings.me);
            return heard.max(release.map(|(_, at)| *at).filter(|at| *at >= since));
        }
        // An assignment alone doesn't count: its node may have found that the address is in use.
        let is_held = |holder: &Holder| match context.peers.get(&holder.node) {
            Some(peer) => peer.is_active(now) && peer.info.fitness_for(self.ip) > Fitness::Broken,
            // It has no vote either. A Service may have endpoints on none of the voters.
            None => self.is_service() || context.has_able_peer(now, self.ip),
        };
        heard.max(self.logged_holder(now, context).filter(is_held).map(|_| now))
    }

    /// Returns the other node that holds the address according to the log.
    ///
    /// A node without a vote gets no heartbeats of other holders. Takeovers appear in the log too,
    /// a little later. If it knows that the assigned process has ended, there is no holder.
    pub fn logged_holder(&self, now: Instant, context: &HoldContext) -> Option<Holder> {
        let (assigned, _) = self.newest_assignment.as_ref()?;
        let peer = context.peers.get(&assigned.to);
        let has_ended = peer.is_some_and(|peer| peer.info.run != assigned.run);
        (assigned.to != context.settings.me && !has_ended).then(|| Holder {
            node: assigned.to.clone(),
            run: assigned.run,
            heard_at: peer.map_or(now, |peer| peer.last_seen),
            assignment: assigned.id.clone(),
        })
    }

    /// Starts to request the address. The next heartbeat contains the request.
    pub fn start_request(
        &mut self,
        id: HoldId,
        rank: Rank,
        release_hash: ReleaseHash,
    ) -> HoldEvent {
        let lost_holder = self
            .promise
            .promised_rank()
            .filter(|_| rank.takeover_count > 0)
            .map(|last| last.node.clone());
        self.own_hold = Some(Box::new(OwnHold::new(id, rank, release_hash)));
        HoldEvent::Requested { address: self.ip, lost_holder }
    }

    /// Ends this node's own hold. Returns the order to the keeper.
    pub fn start_release(&mut self, reason: ReleaseReason) -> Option<HoldAction> {
        let own_hold = self.own_hold.as_mut()?;
        own_hold.is_finishing = reason != ReleaseReason::NoMajority
            && self.preference.as_ref().is_some_and(|preference| preference.releases_slowly);
        if !own_hold.is_finishing {
            own_hold.stage = HoldStage::Releasing;
        }
        Some(HoldAction::Release { address: self.ip, hold: own_hold.id, reason })
    }

    /// Stops requesting the address. Returns the id of the hold that will never begin.
    ///
    /// The node never had the address under this hold, so the release proof may be sent right away.
    pub fn withdraw_request(&mut self, now: Instant) -> Option<HoldId> {
        let hold = self.own_hold.take()?.id;
        self.promise.end_promise(hold, now);
        Some(hold)
    }

    /// Makes or refuses a promise and returns the reply.
    pub fn answer_request(
        &mut self,
        now: Instant,
        request: &PromiseRequest,
        context: &mut HoldContext,
    ) -> HeartbeatAck {
        let consensus = &context.consensus;
        let has_current_members = request.member_list >= consensus.members.version()
            || has_fault(HoldFault::OutdatedMemberList);
        let may_promise = has_current_members
            && request.duration <= context.settings.max_promise
            && context.may_promise(now);
        let newest_assignment = || {
            let assignment = consensus.committed_assignments.get(&self.ip);
            assignment.map(|assignment| assignment.id.clone()).unwrap_or_default()
        };
        let stale_before = context.stale_before(now);
        let is_promised = may_promise
            && self.promise.handle_request(request, newest_assignment, now, stale_before)
                == Decision::Promised;
        let best_refused = self.promise.refused_since(stale_before).map(|r| r.request.rank.clone());
        let holder = if is_promised {
            context.quiet_start.mark_not_blank();
            None
        } else {
            self.known_holder(now, context).filter(|holder| {
                holder.heard_at >= stale_before && holder.node != request.rank.node
            })
        };
        HeartbeatAck {
            address: self.ip,
            hold_number: request.hold.number,
            is_promised,
            best_refused,
            holder: holder.map(|Holder { node, run, assignment, .. }| Assignment {
                id: assignment,
                to: node,
                run,
            }),
        }
    }

    /// Returns true if the next heartbeats must include this address. If `all` is false, only urgent
    /// ones count.
    pub fn is_heartbeat_due(&self, all: bool) -> bool {
        self.own_hold
            .as_ref()
            .is_some_and(|own| own.stage != HoldStage::Releasing && (all || own.is_urgent))
    }

    /// Returns the heartbeat for the batch that is sent at `sent_at`.
    pub fn make_heartbeat(
        &mut self,
        sent_at: Instant,
        context: &HoldContext,
    ) -> Option<SentHeartbeat> {
        let own_hold = self.own_hold.as_mut()?;
        own_hold.is_urgent = false;
        let heartbeat = Heartbeat {
            address: self.ip,
            hold_number: own_hold.id.number,
            assignment: own_hold.rank.assignment.clone(),
            takeover_count: own_hold.rank.takeover_count,
            release_hash: own_hold.release_hash,
            duration: context.settings.promise_duration(context.fenced),
            is_holder: !own_hold.is_requesting(),
        };
        let sent = own_hold.sent.get_or_insert_with(|| SentHeartbeat {
            heartbeat: heartbeat.clone(),
            first_sent: sent_at,
            changed_at: sent_at,
        });
        if sent.heartbeat != heartbeat {
            (sent.heartbeat, sent.changed_at) = (heartbeat, sent_at);
        }
        Some(sent.clone())
    }

    /// Handles the separate reply of a member, which can be this one, to one heartbeat of this node.
    pub fn on_heartbeat_acked(
        &mut self,
        now: Instant,
        from: &NodeId,
        sent_at: Instant,
        ack: HeartbeatAck,
        context: &HoldContext,
    ) {
        if self.own_hold.as_ref().is_none_or(|own| own.id.number != ack.hold_number) {
            return;
        }
        if let Some(held) = ack.holder.filter(|held| held.to != context.settings.me) {
            let holder =
                Holder { node: held.to, run: held.run, heard_at: now, assignment: held.id };
            self.record_holder(holder, None, context.stale_before(now));
        }
        if let Some(own_hold) = &mut self.own_hold {
            own_hold.best_refused = own_hold.best_refused.take().max(ack.best_refused);
            own_hold.record_ack(from, sent_at, ack.is_promised, context);
        }
    }

    /// Extends this node's hold if a majority has promised the address again. `common` is the newest
    /// batch of heartbeats to which a majority has replied with a promise for all addresses.
    pub fn extend_hold(
        &mut self,
        now: Instant,
        common: Option<Instant>,
        context: &HoldContext,
        actions: &mut Vec<HoldAction>,
    ) {
        let Some(own_hold) = &mut self.own_hold else { return };
        let is_newest =
            |ack: &SeparateAck| context.promised_batches.get(&ack.from) <= Some(&ack.batch);
        own_hold.separate_acks.retain(is_newest);
        let was_requesting = own_hold.is_requesting();
        let extra_majority = context.extra_majority(now, was_requesting);
        let sent_at = if own_hold.separate_acks.is_empty() && extra_majority.is_none() {
            common
        } else {
            let lists = std::iter::once(&context.consensus.members).chain(&extra_majority);
            let promised_by = |node: &NodeId| own_hold.promised_by(node, context);
            lists.map(|list| list.reached_by_majority(promised_by)).min().flatten()
        };
        let hold_duration = context.settings.hold_duration();
        let Some(until) =
            sent_at.and_then(|sent_at| own_hold.extend_deadline(now, sent_at, hold_duration))
        else {
            return;
        };
        if was_requesting {
            actions.push(HoldAction::Log(HoldEvent::Acquired {
                address: self.ip,
                assignment: own_hold.rank.assignment.clone(),
            }));
        }
        let hold = Hold { id: own_hold.id, until, fenced: context.fenced };
        actions.push(HoldAction::Hold { address: self.ip, hold });
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HoldStage {
    /// The node requests the address, but doesn't have a majority yet.
    Requesting,
    /// The promises of a majority are valid until then.
    Holding { until: Instant },
    /// The keeper is removing the address.
    Releasing,
}

/// The newest heartbeat of a hold.
#[derive(Clone, Debug)]
pub struct SentHeartbeat {
    pub heartbeat: Heartbeat,
    /// When the hold's first heartbeat was sent.
    pub first_sent: Instant,
    /// When it was first sent as it is now.
    pub changed_at: Instant,
}

/// The reply of a member about one address.
#[derive(Clone, Debug)]
struct SeparateAck {
    from: NodeId,
    /// When the heartbeats were sent. The common reply to later ones replaces this one.
    batch: Instant,
    /// When the newest heartbeat was sent for which this member has promised the address.
    promised: Option<Instant>,
}

/// This node's own hold of an address, from the first request until the address is gone again.
#[derive(Clone, Debug)]
pub struct OwnHold {
    pub id: HoldId,
    pub rank: Rank,
    /// Hash of the secret that proves the release.
    pub release_hash: ReleaseHash,
    pub stage: HoldStage,
    /// The highest-ranked request that members refused because of this hold.
    pub best_refused: Option<Rank>,
    /// `None` until the first heartbeat is sent.
    sent: Option<SentHeartbeat>,
    /// The node has to release the address, but may finish its work first.
    pub is_finishing: bool,
    /// The members have to be notified immediately, not with the next regular heartbeat.
    pub is_urgent: bool,
    /// Replies that differ from a member's reply for the other addresses.
    separate_acks: Vec<SeparateAck>,
    /// The promises for this heartbeat and earlier ones are too short.
    last_too_short: Instant,
}

impl OwnHold {
    fn new(id: HoldId, rank: Rank, release_hash: ReleaseHash) -> Self {
        Self {
            id,
            rank,
            release_hash,
            stage: HoldStage::Requesting,
            best_refused: None,
            sent: None,
            is_finishing: false,
            is_urgent: true,
            separate_acks: Vec::new(),
            last_too_short: Instant::default(),
        }
    }

    /// Returns true if there is no majority yet.
    pub fn is_requesting(&self) -> bool {
        self.stage == HoldStage::Requesting
    }

    /// Stores if a member promised the address in reply to the heartbeat sent at `sent_at`.
    fn record_ack(
        &mut self,
        from: &NodeId,
        sent_at: Instant,
        is_promised: bool,
        context: &HoldContext,
    ) {
        let before = self.promised_by(from, context);
        let promised = if is_promised { before.max(Some(sent_at)) } else { before };
        let index = self.separate_acks.iter().position(|ack| ack.from == *from);
        let known = index.map(|index| self.separate_acks.swap_remove(index));
        let batch = known.map_or(sent_at, |known| known.batch.max(sent_at));
        self.separate_acks.push(SeparateAck { from: from.clone(), batch, promised });
    }

    /// Returns when the newest heartbeat was sent for which this member has promised the address.
    fn promised_by(&self, node: &NodeId, context: &HoldContext) -> Option<Instant> {
        match self.separate_acks.iter().find(|ack| ack.from == *node) {
            Some(separate) => separate.promised,
            None => context.promised_batches.get(node).copied(),
        }
    }

    /// Ignores all promises up to the heartbeat sent at `last_heartbeat`, because they are too
    /// short now: the kernel fence failed, or the lease changed. The hold keeps the deadline it
    /// has.
    pub fn require_longer_promises(&mut self, last_heartbeat: Instant) {
        if !has_fault(HoldFault::IgnoreFenceLoss) {
            self.last_too_short = last_heartbeat;
        }
        self.is_urgent = true;
    }

    /// Returns the new deadline if the promises for the heartbeat sent at `sent_at` allow a later one.
    ///
    /// A hold that has ended is never extended.
    fn extend_deadline(
        &mut self,
        now: Instant,
        sent_at: Instant,
        hold_duration: Duration,
    ) -> Option<Instant> {
        let deadline = match self.stage {
            HoldStage::Requesting => now,
            HoldStage::Holding { until } if now < until => until,
            HoldStage::Holding { .. } | HoldStage::Releasing => return None,
        };
        let first_sent = self.sent.as_ref()?.first_sent;
        let was_included = first_sent <= sent_at || has_fault(HoldFault::AckForNewHold);
        let until = sent_at.min(now) + hold_duration;
        if !was_included || sent_at <= self.last_too_short || until <= deadline {
            return None;
        }
        // Other nodes should learn immediately that the address has a holder.
        self.is_urgent |= self.is_requesting();
        self.stage = HoldStage::Holding { until };
        Some(until)
    }
}
