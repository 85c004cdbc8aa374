//! The holds of one node, for all its addresses: what happens when messages arrive or facts change.
//!
//! Each event only updates the state. [`QuorumHolds::tick`] in `tick.rs` then decides what the node
//! does, and [`QuorumHolds::take_actions`] returns it.

use super::context::HoldContext;
use super::faults::{HoldFault, has_fault};
use super::promise::{AddressPromise, PromiseRequest};
use super::quiet_start::QuietStart;
use super::quorum_address::{Holder, QuorumAddress};
use super::received_heartbeats::BatchState;
use super::{
    AckBatch, AddressPreference, ConsensusView, Fitness, Heartbeat, HeartbeatAck, HeartbeatBatch,
    HoldAction, HoldEvent, HoldId, HoldMessage, HoldSettings, NodeId, OtherAcks, ReleaseProof,
    SavedPromises, SenderInfo,
};
use crate::sys::clock::Instant;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::rc::Rc;
use std::time::Duration;

/// This member's promises, and the holds of this node that depend on promises of a majority.
#[derive(Clone, Debug)]
pub struct QuorumHolds {
    pub(super) context: HoldContext,
    pub(super) addresses: BTreeMap<IpAddr, Box<QuorumAddress>>,
    pub(super) actions: Vec<HoldAction>,
    /// Proofs that haven't been sent yet.
    pub(super) release_proofs: Vec<ReleaseProof>,
    /// [`HoldId::number`] of the newest hold.
    pub(super) last_hold_number: u64,
    /// When the newest heartbeats were sent. No two batches have the same time.
    pub(super) last_heartbeat_sent: Instant,
    /// Number of heartbeats in that batch.
    pub(super) last_heartbeat_count: usize,
    /// When the newest batch was sent that has heartbeats of ended holds. It can't be the base of
    /// another one.
    pub(super) last_outdated_batch: Instant,
    /// When the next regular heartbeat is due.
    pub(super) next_heartbeat: Instant,
    /// A promise to another node isn't in the file yet.
    pub(super) must_save_promises: bool,
    /// When the last reply with such a promise was added to `actions`.
    save_promises_at: Option<Instant>,
    /// The log has changed since the last review.
    pub(super) consensus_changed: bool,
    /// Something has changed since the last review, not only the end of promises and holds.
    pub(super) must_review: bool,
    pub(super) review: Review,
    /// The next look at all addresses has to wait until then.
    pub(super) earliest_review: Instant,
    /// Increases whenever the holder of an address or the fitness of a node may have changed.
    pub news_count: u64,
    /// Where the next round of heartbeats starts in the list of members. Normally only some of them
    /// get each one.
    pub(super) recipient_offset: usize,
    /// [`SenderInfo::fitness_version`]
    pub(super) fitness_version: u64,
    /// The part of [`QuorumHolds::sender_info`] that all addresses are needed for.
    pub(super) own_fitness: SenderInfo,
    /// When the others must get a message from this node, even if there is no news.
    pub(super) next_keepalive: Instant,
}

/// What the last look at all addresses has found.
#[derive(Clone, Debug, Default)]
pub(super) struct Review {
    /// When the next one is due, even if nothing changes.
    pub(super) next: Option<Instant>,
    /// This member hasn't promised an address, or the promise has ended.
    pub(super) has_free_address: bool,
    /// This node holds or requests an address.
    pub(super) has_heartbeats: bool,
    /// The other members have to be notified immediately.
    pub(super) has_urgent_heartbeats: bool,
    /// This node requests an address. Until that is decided, each tick reviews all addresses.
    pub(super) is_requesting: bool,
    /// This node holds or requests [as many addresses as it may](super::HoldLimits::node_addresses).
    pub(super) is_full: bool,
}

impl QuorumHolds {
    /// Creates the state of a node that has no addresses. All addresses that an earlier run left on
    /// this machine must have been removed.
    ///
    /// `saved` contains the promises that this member made since the machine was booted. Without
    /// it, the member begins with a quiet start.
    pub fn new(
        settings: HoldSettings,
        saved: Option<SavedPromises>,
        addresses: &[(IpAddr, AddressPreference)],
        now: Instant,
    ) -> Self {
        let quiet_until = if saved.is_some() { now } else { now + settings.max_promise };
        let mut promises = saved.unwrap_or_default().promises;
        // Promises to this node itself have no purpose any more: its addresses have been removed.
        promises.retain(|_, promise| promise.hold.node != settings.me.fingerprint());
        let mut holds = Self {
            context: HoldContext {
                quiet_start: QuietStart::new(
                    settings.me.clone(),
                    settings.run,
                    quiet_until,
                    promises.is_empty(),
                ),
                settings,
                consensus: Rc::default(),
                other_voters: Vec::new(),
                listeners: Vec::new(),
                peers: BTreeMap::new(),
                promised_batches: BTreeMap::new(),
                fenced: false,
                was_nonvoting: false,
                last_tick: None,
                backlog_end: Instant::default(),
                first_takeover: now,
                own_promise_doubted_until: Instant::default(),
                own_holds_doubted_until: Instant::default(),
            },
            addresses: BTreeMap::new(),
            actions: Vec::new(),
            release_proofs: Vec::new(),
            last_hold_number: 0,
            last_heartbeat_sent: now,
            last_heartbeat_count: 0,
            last_outdated_batch: now,
            next_heartbeat: now,
            must_save_promises: false,
            save_promises_at: None,
            consensus_changed: true,
            must_review: true,
            review: Review::default(),
            earliest_review: now,
            news_count: 0,
            recipient_offset: 0,
            fitness_version: 0,
            own_fitness: SenderInfo::default(),
            next_keepalive: now,
        };
        for (ip, promise) in promises {
            holds.address_or_insert(ip).promise = AddressPromise::restore(promise, now);
        }
        if quiet_until > now {
            let event = HoldEvent::QuietStartBegan(holds.context.settings.max_promise);
            holds.actions.push(HoldAction::Log(event));
        }
        holds.set_addresses(now, addresses);
        holds
    }

    fn address_or_insert(&mut self, ip: IpAddr) -> &mut QuorumAddress {
        self.addresses.entry(ip).or_insert_with(|| Box::new(QuorumAddress::new(ip)))
    }

    /// Replaces the addresses after the configuration has changed.
    pub fn set_addresses(&mut self, now: Instant, addresses: &[(IpAddr, AddressPreference)]) {
        self.consensus_changed = true;
        self.fitness_version += 1;
        let preferences: BTreeMap<IpAddr, &AddressPreference> =
            addresses.iter().map(|(ip, preference)| (*ip, preference)).collect();
        for address in self.addresses.values_mut() {
            if !preferences.contains_key(&address.ip) {
                address.preference = None;
            }
        }
        for (ip, preference) in preferences {
            let address = self.address_or_insert(ip);
            if address.preference.replace(preference.clone()).is_none() {
                address.configured_since = now;
            }
        }
        // Late heartbeats could renew a promise that was forgotten too early.
        let max_promise = self.context.settings.max_promise;
        self.addresses.retain(|_, address| {
            address.preference.is_some()
                || address.own_hold.is_some()
                || address.promise.ends_at().is_some_and(|end| now < end + max_promise)
        });
    }

    /// Must be called whenever the log has changed.
    pub fn set_consensus(&mut self, consensus: Rc<ConsensusView>) {
        let context = &mut self.context;
        let mut others = consensus.members.unique_voters();
        others.retain(|node| *node != context.settings.me);
        if context.consensus.members.id != consensus.members.id {
            // Members refuse heartbeats with an older list than their own.
            self.next_heartbeat = Instant::default();
        }
        context.consensus = consensus;
        let listeners = if context.has_vote() {
            context.consensus.members.nonvoting.clone()
        } else {
            Vec::new()
        };
        if (&context.other_voters, &context.listeners) != (&others, &listeners) {
            (context.other_voters, context.listeners) = (others, listeners);
            self.next_keepalive = Instant::default(); // so that new members learn about this node
        }
        self.consensus_changed = true;
    }

    /// Sets how well this node could serve the address. It starts with [`Fitness::Broken`].
    pub fn set_fitness(&mut self, address: IpAddr, fitness: Fitness) {
        let Some(address) = self.addresses.get_mut(&address) else { return };
        if std::mem::replace(&mut address.fitness, fitness) != fitness {
            self.fitness_version += 1;
            self.must_review = true;
            // The leader may be about to assign the address.
            self.next_keepalive = Instant::default();
        }
    }

    /// Sets whether the kernel fence works. It starts with `false`.
    pub fn set_fenced(&mut self, fenced: bool) {
        if std::mem::replace(&mut self.context.fenced, fenced) && !fenced {
            self.require_longer_promises();
        }
    }

    /// Ignores all promises up to now, because they are too short.
    fn require_longer_promises(&mut self) {
        self.must_review = true;
        for own_hold in self.addresses.values_mut().filter_map(|a| a.own_hold.as_mut()) {
            own_hold.require_longer_promises(self.last_heartbeat_sent);
        }
    }

    pub fn handle_message(
        &mut self,
        now: Instant,
        from: &NodeId,
        sender: &SenderInfo,
        message: HoldMessage,
    ) {
        let context = &mut self.context;
        self.must_review |= context.record_sender_info(now, from, sender);
        match message {
            HoldMessage::KeepAlive | HoldMessage::Unknown => {}
            HoldMessage::Heartbeats(batch) => self.handle_heartbeats(now, from, sender.run, batch),
            HoldMessage::Acks(batch) if batch.run == context.settings.run => {
                self.handle_acks(now, from, batch)
            }
            HoldMessage::Acks(_) => {} // for an earlier process of this node
            HoldMessage::ReleaseProofs(proofs) => {
                proofs.iter().for_each(|proof| self.on_release_proof(now, proof))
            }
            HoldMessage::QuietQuestion(asked_at) => {
                let reply = context.quiet_start.make_reply(asked_at, &context.consensus.members);
                self.actions.push(HoldAction::Send {
                    to: from.clone(),
                    message: HoldMessage::QuietReply(reply),
                });
            }
            HoldMessage::QuietReply(reply) => context.quiet_start.record_reply(
                now,
                from,
                sender.run,
                reply,
                &context.consensus.members,
            ),
        }
    }

    fn handle_heartbeats(
        &mut self,
        now: Instant,
        from: &NodeId,
        run: u64,
        mut batch: HeartbeatBatch,
    ) {
        let limits = self.context.settings.limits;
        let Some(peer) = self.context.peers.get_mut(from) else { return };
        self.must_review |= !batch.heartbeats.is_empty();
        let mut acks = AckBatch { run, sent_at: batch.sent_at, ..AckBatch::default() };
        match peer.received.add(run, &mut batch, limits.promised_addresses) {
            BatchState::Complete => acks.others = OtherAcks::Promised,
            BatchState::Ignored => return,
            BatchState::UnknownBase => {
                acks.others = OtherAcks::UnknownBase;
                return self.send_acks(now, from, acks);
            }
        }
        std::mem::swap(&mut batch.heartbeats, &mut peer.received.heartbeats);
        for heartbeat in &batch.heartbeats {
            let ack = self.answer_heartbeat(now, from, run, &batch, heartbeat);
            if !ack.is_undisputed() {
                acks.acks.push(ack);
            }
        }
        if let Some(peer) = self.context.peers.get_mut(from) {
            peer.received.heartbeats = batch.heartbeats;
        }
        self.must_review |= !acks.acks.is_empty() || self.must_save_promises;
        for ack in acks.acks.iter_mut().skip(limits.detailed_acks) {
            (ack.best_refused, ack.holder) = (None, None);
        }
        self.send_acks(now, from, acks);
    }

    fn answer_heartbeat(
        &mut self,
        now: Instant,
        from: &NodeId,
        run: u64,
        batch: &HeartbeatBatch,
        heartbeat: &Heartbeat,
    ) -> HeartbeatAck {
        let ip = heartbeat.address;
        let is_full = self.addresses.len() >= self.context.settings.limits.promised_addresses;
        if is_full && !self.addresses.contains_key(&ip) {
            return HeartbeatAck {
                address: ip,
                hold_number: heartbeat.hold_number,
                is_promised: false,
                best_refused: None,
                holder: None,
            };
        }
        let address = self.addresses.entry(ip).or_insert_with(|| Box::new(QuorumAddress::new(ip)));
        if heartbeat.is_holder {
            let assignment = heartbeat.assignment.clone();
            let holder = Holder { node: from.clone(), run, heard_at: now, assignment };
            let stale_before = self.context.stale_before(now);
            address.record_holder(holder, Some(heartbeat.hold_number), stale_before);
        }
        let request = PromiseRequest::from_heartbeat(heartbeat, batch, from, run);
        let ack = address.answer_request(now, &request, &mut self.context);
        self.must_save_promises |= ack.is_promised && address.promise.needs_saving();
        ack
    }

    /// Sends replies. New promises are saved before.
    pub(super) fn send_acks(&mut self, now: Instant, to: &NodeId, batch: AckBatch) {
        if std::mem::take(&mut self.must_save_promises) {
            self.save_promises_at = Some(now);
        }
        self.actions.push(HoldAction::Send { to: to.clone(), message: HoldMessage::Acks(batch) });
    }

    fn handle_acks(&mut self, now: Instant, from: &NodeId, batch: AckBatch) {
        let Some(peer) = self.context.peers.get_mut(from) else { return };
        self.must_review |= !batch.acks.is_empty();
        match batch.others {
            OtherAcks::UnknownBase => {
                if peer.known_batch < batch.sent_at {
                    (peer.known_batch, peer.last_acked, peer.last_long_batch) = Default::default();
                    self.next_heartbeat = now; // with all heartbeats
                }
                return;
            }
            OtherAcks::Promised => peer.known_batch = peer.known_batch.max(batch.sent_at),
            OtherAcks::None => {}
        }
        peer.last_acked = peer.last_acked.max(batch.sent_at);
        let counted = if has_fault(HoldFault::CountFromReply) { now } else { batch.sent_at };
        for ack in batch.acks {
            if let Some(address) = self.addresses.get_mut(&ack.address) {
                address.on_heartbeat_acked(now, from, counted, ack, &self.context);
            }
        }
        if batch.others == OtherAcks::Promised {
            self.record_promises(from, counted);
        }
        self.extend_holds(now);
    }

    /// Stores that a member, which can be this one, has promised all addresses in the heartbeats that
    /// were sent at `sent_at`, except those with a separate reply.
    pub(super) fn record_promises(&mut self, from: &NodeId, sent_at: Instant) {
        let newest = self.context.promised_batches.entry(from.clone()).or_default();
        *newest = sent_at.max(*newest);
    }

    /// Extends the holds of this node, as far as the promises of the members allow it.
    pub(super) fn extend_holds(&mut self, now: Instant) {
        let (context, actions) = (&self.context, &mut self.actions);
        let is_replaced = |node: &NodeId| {
            has_fault(HoldFault::CountWithoutVote)
                && context.is_nonvoting()
                && context.other_voters.first() == Some(node)
        };
        let promised_by = |node: &NodeId| match is_replaced(node) {
            true => Some(self.last_heartbeat_sent),
            false => context.promised_batches.get(node).copied(),
        };
        let common = context.consensus.members.reached_by_majority(promised_by);
        for address in self.addresses.values_mut() {
            address.extend_hold(now, common, context, actions);
        }
    }

    /// Returns true if `proof` ends a hold that this member made a promise to, or refused one.
    ///
    /// Any machine can send proofs, and send the same one repeatedly.
    pub fn is_valid_proof(&self, proof: &ReleaseProof) -> bool {
        self.addresses
            .get(&proof.address)
            .is_some_and(|address| address.promise.is_released_by(proof))
    }

    /// Handles a proof of release. It is valid regardless of its sender.
    pub fn on_release_proof(&mut self, now: Instant, proof: &ReleaseProof) {
        if !self.is_valid_proof(proof) {
            return;
        }
        self.must_review = true;
        let longest = self.context.settings.promise_duration(false);
        let address = self.address_or_insert(proof.address);
        address.promise.release_hold(proof.hold, now);
        address.last_proven_end = Some((proof.hold, now));
        if let Some(holder) = address.holder.take_if(|holder| holder.run == proof.hold.run) {
            // A frozen holder sends the proof long after its hold has expired.
            address.last_release = Some((holder.node, now.min(holder.heard_at + longest)));
        }
    }

    /// Ends a hold: the keeper reports that the address is gone, or that it never had it.
    pub fn on_address_removed(&mut self, now: Instant, address: IpAddr, hold: HoldId) {
        let Some(address) = self.addresses.get_mut(&address) else { return };
        self.must_review = true;
        address.promise.end_promise(hold, now);
        if let Some(ended) = address.own_hold.take_if(|own| own.id == hold) {
            if !ended.is_requesting() {
                address.last_release = Some((self.context.settings.me.clone(), now));
            }
            // The keeper sends the proof too, but its datagram can get lost.
            self.release_proofs.push(self.context.settings.key.prove_release(address.ip, hold));
        }
    }

    /// Returns what has to be done since the last call, in order.
    pub fn take_actions(&mut self) -> Vec<HoldAction> {
        // Once for all replies, because a thousand promises take a while.
        if let Some(now) = self.save_promises_at.take() {
            let promises = self
                .addresses
                .values_mut()
                .filter_map(|address| Some((address.ip, address.promise.save(now)?)))
                .collect();
            self.actions.insert(0, HoldAction::SavePromises(SavedPromises { promises }));
        }
        std::mem::take(&mut self.actions)
    }

    /// Returns this node's state, which is part of every message. The caller sets `has_no_log`
    /// and `is_stopping`.
    pub fn sender_info(&self, now: Instant) -> SenderInfo {
        SenderInfo {
            run: self.context.settings.run,
            awake: !self.context.quiet_start.is_quiet(now) || self.context.is_nonvoting(),
            ..self.own_fitness.clone()
        }
    }

    /// Updates what the others get to know about the fitness of this node.
    pub(super) fn update_own_fitness(&mut self) {
        let all = self.addresses.values().filter(|address| address.preference.is_some());
        let best_fitness = all.clone().map(|address| address.fitness).max().unwrap_or_default();
        let less_fit = all.filter(|address| address.fitness < best_fitness);
        self.own_fitness = SenderInfo {
            best_fitness,
            less_fit: less_fit.map(|address| (address.ip, address.fitness)).collect(),
            fitness_version: self.fitness_version,
            ..SenderInfo::default()
        };
    }

    /// Returns true if this node has so many addresses that it takes no more of Services.
    pub fn is_full(&self) -> bool {
        self.review.is_full
    }

    /// Returns this node, and the random number of its process.
    pub fn identity(&self) -> (&NodeId, u64) {
        (&self.context.settings.me, self.context.settings.run)
    }

    /// Returns the other nodes that have sent something recently, and what they reported.
    pub fn active_peers(&self, now: Instant) -> impl Iterator<Item = (&NodeId, &SenderInfo)> {
        let peers = self.context.peers.iter();
        peers.filter(move |(_, peer)| peer.is_active(now)).map(|(id, peer)| (id, &peer.info))
    }

    /// Returns the last known holder of the address, which can be this node.
    pub fn holder(&self, now: Instant, address: IpAddr) -> Option<Holder> {
        self.addresses.get(&address)?.known_holder(now, &self.context)
    }

    /// Returns true if another node is known to have held the address at `since` or later.
    pub fn is_held_elsewhere(&self, address: IpAddr, since: Instant) -> bool {
        self.addresses.get(&address).is_some_and(|address| {
            address.holder_heard_since(since).is_some()
                || self.context.is_nonvoting()
                    && address.logged_holder(since, &self.context).is_some()
        })
    }

    /// Returns the last node that is known to have had the address, and until when. A current hold
    /// of this node doesn't count.
    pub fn previous_holder(&self, address: IpAddr) -> Option<(NodeId, Instant)> {
        let address = self.addresses.get(&address)?;
        let holder = address.holder.as_ref().map(|holder| (holder.node.clone(), holder.heard_at));
        address.last_release.clone().into_iter().chain(holder).max_by_key(|(_, at)| *at)
    }

    /// Returns until when another node is known to have had the address, or to have it.
    pub fn held_until(&self, now: Instant, address: IpAddr) -> Option<Instant> {
        self.addresses.get(&address)?.held_until(now, &self.context)
    }

    /// Returns true if a node may answer for the address, although this one knows of no holder.
    pub fn may_have_unknown_holder(&self, now: Instant, address: IpAddr) -> bool {
        let context = &self.context;
        let is_promised_away = self.addresses.get(&address).is_some_and(|address| {
            let node = address.promise.promised_rank().map(|rank| &rank.node);
            !address.promise.is_available(now) && node != Some(&context.settings.me)
        });
        is_promised_away
            || context.quiet_start.is_quiet(now)
            || !self.hears_majority(now)
            || context.has_able_peer(now, address)
    }

    /// Returns true if this node is in contact with a majority of the members.
    pub fn hears_majority(&self, now: Instant) -> bool {
        let context = &self.context;
        let is_there = |node: &NodeId| {
            *node == context.settings.me
                || context.peers.get(node).is_some_and(|peer| peer.is_active(now))
        };
        context
            .consensus
            .members
            .reached_by_majority(|node| is_there(node).then_some(now))
            .is_some()
    }

    /// Raises [`HoldSettings::max_promise`]. The new value must be on disk before.
    pub fn raise_max_promise(&mut self, max_promise: Duration) {
        self.context.settings.max_promise = self.context.settings.max_promise.max(max_promise);
    }

    /// Changes heartbeat and lease. A hold keeps its deadline until a majority has promised the
    /// address for the new lease.
    pub fn set_timing(&mut self, heartbeat: Duration, lease: Duration) {
        let settings = &mut self.context.settings;
        if (settings.heartbeat, settings.lease) == (heartbeat, lease) {
            return;
        }
        (settings.heartbeat, settings.lease) = (heartbeat, lease);
        if !has_fault(HoldFault::IgnoreLeaseChange) {
            self.require_longer_promises();
        }
        self.next_heartbeat = Instant::default();
    }

    /// Stops counting this node's own promise for new holds until `until`, because another machine
    /// claims or may claim this node's own address. See `HoldContext::extra_majority`.
    pub fn doubt_own_promise(&mut self, until: Instant) {
        self.context.own_promise_doubted_until = self.context.own_promise_doubted_until.max(until);
    }

    /// Like [`QuorumHolds::doubt_own_promise`], but for existing holds as well: the other machine
    /// also claims an address that this node holds.
    pub fn doubt_own_holds(&mut self, until: Instant) {
        self.context.own_holds_doubted_until = self.context.own_holds_doubted_until.max(until);
    }

    /// Returns when this member's promise for the address expires, or `None` if there is none.
    pub fn promised_until(&self, now: Instant, address: IpAddr) -> Option<Instant> {
        self.addresses.get(&address)?.promise.ends_at().filter(|end| now < *end)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests;
