//! What a node does on its own when time passes or something has changed: it answers requests that
//! had to wait, requests and releases addresses, and sends heartbeats.

use super::context::HoldPeer;
use super::next_step::HoldStep;
use super::promise::PromiseRequest;
use super::quorum_address::SentHeartbeat;
use super::quorum_holds::{QuorumHolds, Review};
use super::{
    AckBatch, Heartbeat, HeartbeatBatch, HoldAction, HoldEvent, HoldId, HoldMessage, NodeId, Rank,
};
use crate::sys::clock::Instant;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

/// Time between two looks at all addresses, for each address, up to one heartbeat. Without it, a node
/// with a thousand addresses would be busy with nothing else while messages about them arrive.
const REVIEW_INTERVAL_PER_ADDRESS: Duration = Duration::from_micros(40);

/// Other members get a message from this node at least this often.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(1);

impl QuorumHolds {
    /// Does everything that is due and returns when to call it again.
    ///
    /// Must also be called after every other method that changes something.
    pub fn tick(&mut self, now: Instant) -> Instant {
        self.context.backlog_end = self.context.backlog_end(now);
        self.context.last_tick = Some(now);
        let next_question = self.continue_quiet_start(now);
        let mut next_review = self.review_if_due(now);
        if self.send_heartbeats(now) {
            next_review = self.review_if_due(now);
        }
        let next_heartbeat = self.review.has_heartbeats.then_some(self.next_heartbeat);
        let next_keepalive = self.send_keepalive(now);
        [next_question, next_review, next_heartbeat]
            .into_iter()
            .flatten()
            .fold(next_keepalive, Instant::min)
    }

    /// Looks at all addresses, unless nothing has happened since the last time but renewals of
    /// promises and holds. That is the normal state, and a thousand addresses take a while.
    ///
    /// Returns when to call it again.
    fn review_if_due(&mut self, now: Instant) -> Option<Instant> {
        let has_news = self.must_review || self.consensus_changed || self.review.is_requesting;
        if !has_news && self.review.next.is_none_or(|next| now < next) {
            return self.review.next;
        }
        if now < self.earliest_review {
            return Some(self.earliest_review);
        }
        self.must_review = false;
        if self.addresses.len() > self.context.settings.limits.quick_addresses {
            let count = self.addresses.len() as u32; // see `HoldLimits::promised_addresses`
            let interval = REVIEW_INTERVAL_PER_ADDRESS * count;
            self.earliest_review = now + interval.min(self.context.settings.heartbeat);
        }
        if std::mem::take(&mut self.consensus_changed) {
            let newest = &self.context.consensus.newest_assignments;
            let is_nonvoting = self.context.is_nonvoting();
            for address in self.addresses.values_mut() {
                address.record_assignment(now, newest.get(&address.ip), is_nonvoting);
            }
            if std::mem::replace(&mut self.context.was_nonvoting, is_nonvoting) && !is_nonvoting {
                self.context.first_takeover = now + self.context.settings.lease;
            }
        }
        if self.own_fitness.fitness_version != self.fitness_version {
            self.update_own_fitness();
        }
        let next_expiry = self.grant_waiting_requests(now);
        self.review = self.run_next_steps(now);
        self.review.next = self.review.next.into_iter().chain(next_expiry).min();
        self.news_count += u64::from(has_news || self.review.has_free_address);
        self.review.next
    }

    /// Ends the quiet start if possible. Otherwise asks the other members whether they are blank, if
    /// that could end it early.
    fn continue_quiet_start(&mut self, now: Instant) -> Option<Instant> {
        let (quiet_start, members) =
            (&mut self.context.quiet_start, &self.context.consensus.members);
        if let Some(early) = quiet_start.check_end(now, members) {
            self.actions.push(HoldAction::Log(HoldEvent::QuietStartEnded { early }));
            self.must_review = true;
        }
        if !quiet_start.is_quiet(now) {
            return None;
        }
        let quiet_until = quiet_start.until();
        if !members.is_initial() || self.context.is_nonvoting() {
            return Some(quiet_until);
        }
        if now >= self.next_heartbeat {
            self.next_heartbeat = now + self.context.settings.heartbeat;
            self.send_to_all(now, &HoldMessage::QuietQuestion(now));
        }
        Some(self.next_heartbeat.min(quiet_until))
    }

    /// Gives promises that have ended to the best request that was refused in the meantime.
    ///
    /// Returns when the next promise ends that a request is waiting for.
    fn grant_waiting_requests(&mut self, now: Instant) -> Option<Instant> {
        let stale_before = self.context.stale_before(now);
        let mut next_expiry: Option<Instant> = None;
        let mut requests: Vec<(IpAddr, PromiseRequest)> = Vec::new();
        for address in self.addresses.values_mut() {
            if address.promise.refused_since(stale_before).is_none() {
                continue;
            }
            if address.promise.is_available(now) {
                requests.extend(address.promise.take_refused().map(|r| (address.ip, r)));
            } else {
                next_expiry = next_expiry.into_iter().chain(address.promise.ends_at()).min();
            }
        }
        // One message for all requests of one heartbeat.
        let mut has_own_ack = false;
        let mut batches: BTreeMap<(NodeId, u64, Instant), AckBatch> = BTreeMap::new();
        for (ip, request) in requests {
            let (node, run, sent_at) =
                (request.rank.node.clone(), request.hold.run, request.sent_at);
            let Some(address) = self.addresses.get_mut(&ip) else { continue };
            let ack = address.answer_request(now, &request, &mut self.context);
            if node == self.context.settings.me {
                address.on_heartbeat_acked(now, &node, sent_at, ack, &self.context);
                has_own_ack = true;
            } else {
                self.must_save_promises |= ack.is_promised && address.promise.needs_saving();
                batches
                    .entry((node, run, sent_at))
                    .or_insert_with(|| AckBatch { run, sent_at, ..AckBatch::default() })
                    .acks
                    .push(ack);
            }
        }
        for ((node, ..), batch) in batches {
            self.send_acks(now, &node, batch);
        }
        if has_own_ack {
            self.extend_holds(now);
        }
        next_expiry
    }

    /// Requests, releases or yields addresses.
    fn run_next_steps(&mut self, now: Instant) -> Review {
        let context = &mut self.context;
        let mut review = Review::default();
        // Both maps are sorted by address. That is faster than to search thousands of addresses.
        let mut assignments = context.consensus.committed_assignments.iter().peekable();
        let (mut requests, mut own_count) = (Vec::new(), 0);
        for address in self.addresses.values_mut() {
            while assignments.next_if(|(ip, _)| **ip < address.ip).is_some() {}
            let assigned = assignments.peek().filter(|(ip, _)| **ip == address.ip);
            let assigned = assigned.map(|(_, assignment)| *assignment);
            let wait_until = match address.next_step(now, assigned, context) {
                HoldStep::Wait(until) => until,
                HoldStep::Request(rank) => {
                    requests.push((address.ip, rank));
                    None
                }
                HoldStep::Release(reason) => {
                    self.actions.extend(address.start_release(reason));
                    None
                }
                HoldStep::Yield => {
                    address.retry_after = now + context.settings.lease / 2;
                    if let Some(hold) = address.withdraw_request(now) {
                        let proof = context.settings.key.prove_release(address.ip, hold);
                        self.release_proofs.push(proof);
                    }
                    Some(address.retry_after)
                }
            };
            review.next = wait_until.into_iter().chain(review.next).min();
            review.has_free_address |=
                address.preference.is_some() && address.promise.is_available(now);
            review.has_heartbeats |= address.is_heartbeat_due(true);
            review.has_urgent_heartbeats |= address.is_heartbeat_due(false);
            review.is_requesting |=
                address.own_hold.as_ref().is_some_and(|own_hold| own_hold.is_requesting());
            own_count += usize::from(address.own_hold.is_some());
        }
        let limits = context.settings.limits;
        let room = limits.node_addresses.saturating_sub(own_count);
        review.is_full = room == 0;
        if self.start_requests(requests, room.min(limits.requests_per_review)) {
            // The next review follows soon, and finds those that had to wait.
            (review.has_heartbeats, review.has_urgent_heartbeats) = (true, true);
            review.is_requesting = true;
        }
        if !self.release_proofs.is_empty() {
            let proofs = std::mem::take(&mut self.release_proofs);
            self.send_to_voters(now, &HoldMessage::ReleaseProofs(proofs));
        }
        review
    }

    /// Starts these requests, but only `max_services` for addresses of Services. Returns false if none
    /// was started.
    fn start_requests(&mut self, mut requests: Vec<(IpAddr, Rank)>, max_services: usize) -> bool {
        let (context, before) = (&mut self.context, self.last_hold_number);
        if requests.len() > max_services {
            // Assigned addresses come first. Other nodes may want the rest too, so each begins at
            // another place.
            let (assigned, mut others): (Vec<_>, Vec<_>) =
                requests.into_iter().partition(|(_, rank)| rank.takeover_count == 0);
            let first = context.settings.run % others.len().max(1) as u64;
            others.rotate_left(first as usize);
            requests = [assigned, others].concat();
        }
        let mut service_count = 0;
        for (ip, rank) in requests {
            let Some(address) = self.addresses.get_mut(&ip) else { continue };
            service_count += usize::from(address.is_service());
            if address.is_service() && service_count > max_services {
                continue;
            }
            self.last_hold_number += 1;
            let id = HoldId {
                node: context.settings.me.fingerprint(),
                run: context.settings.run,
                number: self.last_hold_number,
            };
            let secret = context.settings.key.derive_secret(ip, id);
            context.quiet_start.mark_not_blank();
            let event = address.start_request(id, rank, secret.release_hash());
            self.actions.push(HoldAction::Log(event));
        }
        self.last_hold_number > before
    }

    /// Sends the heartbeats of all addresses if they are due, or if one of them is urgent. Returns
    /// true if there were any.
    fn send_heartbeats(&mut self, now: Instant) -> bool {
        let is_urgent = std::mem::take(&mut self.review.has_urgent_heartbeats);
        if !self.review.has_heartbeats || !is_urgent && now < self.next_heartbeat {
            return false;
        }
        // Each part of a batch has a time of its own, which is later than that of the previous batch.
        let parts = self.addresses.len().div_ceil(self.context.settings.limits.heartbeats_per_part);
        let sent_at = now.max(self.last_heartbeat_sent + Duration::from_nanos(parts as u64));
        let heartbeats = self.make_heartbeats(now, sent_at);
        if heartbeats.is_empty() {
            return false;
        }
        self.last_heartbeat_sent = sent_at;
        self.next_heartbeat = now + self.context.settings.heartbeat;
        // The voters that are left out get one of the next heartbeats, well before their keep-alive.
        self.postpone_keepalive(now);
        let recipients =
            if is_urgent { self.context.other_voters.clone() } else { self.pick_recipients(now) };
        recipients.iter().for_each(|to| self.send_batch(to, sent_at, &heartbeats));
        true
    }

    /// Returns the heartbeats of all addresses that this node holds or requests. If it has a vote,
    /// its own promise counts too.
    fn make_heartbeats(&mut self, now: Instant, sent_at: Instant) -> Vec<SentHeartbeat> {
        let context = &mut self.context;
        let (me, run) = (context.settings.me.clone(), context.settings.run);
        let has_vote = context.has_vote();
        let member_list = context.consensus.members.version();
        let batch = HeartbeatBatch { sent_at, member_list, ..HeartbeatBatch::default() };
        let mut heartbeats = Vec::with_capacity(self.last_heartbeat_count);
        for address in self.addresses.values_mut().filter(|address| address.is_heartbeat_due(true))
        {
            let Some(sent) = address.make_heartbeat(sent_at, context) else { continue };
            if has_vote {
                let request = PromiseRequest::from_heartbeat(&sent.heartbeat, &batch, &me, run);
                let ack = address.answer_request(now, &request, context);
                if !ack.is_undisputed() {
                    self.must_review = true;
                    address.on_heartbeat_acked(now, &me, sent_at, ack, context);
                }
            }
            heartbeats.push(sent);
        }
        if has_vote {
            self.record_promises(&me, sent_at);
            self.extend_holds(now);
        }
        let repeated = heartbeats.iter().filter(|sent| sent.first_sent < sent_at).count();
        if repeated < self.last_heartbeat_count {
            self.last_outdated_batch = self.last_heartbeat_sent;
        }
        self.last_heartbeat_count = heartbeats.len();
        heartbeats
    }

    /// Sends heartbeats to a voter. If it remembers an earlier batch, it only gets what has changed
    /// since.
    fn send_batch(&mut self, to: &NodeId, sent_at: Instant, heartbeats: &[SentHeartbeat]) {
        let peer = self.context.peers.get(to);
        let known_batch = peer.map(|peer| peer.known_batch);
        // The connection may have been lost, and the batch with it.
        let is_busy = |peer: &HoldPeer| {
            peer.last_acked < peer.last_long_batch
                && sent_at < peer.last_long_batch + self.context.settings.lease * 2
        };
        if peer.is_some_and(is_busy) {
            return;
        }
        let mut base = known_batch.filter(|known| *known > self.last_outdated_batch);
        let is_new = |sent: &&SentHeartbeat| base.is_none_or(|base| sent.changed_at > base);
        let news: Vec<Heartbeat> =
            heartbeats.iter().filter(is_new).map(|sent| sent.heartbeat.clone()).collect();
        let limits = self.context.settings.limits;
        let max_length = limits.heartbeats_per_part;
        if let Some(peer) = self.context.peers.get_mut(to)
            && news.len() > limits.quick_heartbeats
        {
            peer.last_long_batch = sent_at;
        }
        let mut rest = &news[..];
        loop {
            let part;
            (part, rest) = rest.split_at(rest.len().min(max_length));
            let later_batches = rest.len().div_ceil(max_length) as u64;
            let batch = HeartbeatBatch {
                sent_at: sent_at - Duration::from_nanos(later_batches),
                member_list: self.context.consensus.members.version(),
                heartbeats: part.to_vec(),
                base,
                is_partial: !rest.is_empty(),
            };
            base = Some(batch.sent_at);
            let message = HoldMessage::Heartbeats(batch);
            self.actions.push(HoldAction::Send { to: to.clone(), message });
            if rest.is_empty() {
                return;
            }
        }
    }

    /// Returns the voters that get the next regular heartbeat.
    ///
    /// While everything is stable, only as many as a majority needs, in turn. The death of one of
    /// them then costs one heartbeat, so this requires a hold that lasts for at least three.
    fn pick_recipients(&mut self, now: Instant) -> Vec<NodeId> {
        let others = &self.context.other_voters;
        let acked_since = now - self.context.settings.heartbeat * 5 / 2;
        let is_responsive = |node: &NodeId| {
            self.context.peers.get(node).is_some_and(|peer| peer.last_acked > acked_since)
        };
        let settings = &self.context.settings;
        if settings.hold_duration() < settings.heartbeat * 3
            || self.review.is_requesting
            || self.context.extra_majority(now, true).is_some()
            || self.context.consensus.members.voters.len() != 1
            || !others.iter().all(is_responsive)
        {
            return others.clone();
        }
        // A majority of all voters. If this node is one of them, its own promise is part of it.
        let own_vote = usize::from(self.context.has_vote());
        let count = (others.len() + own_vote) / 2 + 1 - own_vote;
        self.recipient_offset += count;
        let first = self.recipient_offset % others.len().max(1);
        others.iter().cycle().skip(first).take(count).cloned().collect()
    }

    /// Sends a message without news if the others haven't received any for a while. Returns when
    /// the next one is due.
    fn send_keepalive(&mut self, now: Instant) -> Instant {
        if now >= self.next_keepalive {
            self.send_to_all(now, &HoldMessage::KeepAlive);
        }
        self.next_keepalive
    }

    fn send_to_all(&mut self, now: Instant, message: &HoldMessage) {
        self.send_to_voters(now, message);
        let send = |to: &NodeId| HoldAction::Send { to: to.clone(), message: message.clone() };
        self.actions.extend(self.context.listeners.iter().map(send));
        self.next_keepalive = now + KEEPALIVE_INTERVAL;
    }

    fn send_to_voters(&mut self, now: Instant, message: &HoldMessage) {
        self.postpone_keepalive(now);
        let send = |to: &NodeId| HoldAction::Send { to: to.clone(), message: message.clone() };
        self.actions.extend(self.context.other_voters.iter().map(send));
    }

    /// After another message to all voters, they need no keep-alive for a while. But nodes without
    /// a vote get nothing else.
    fn postpone_keepalive(&mut self, now: Instant) {
        if self.context.listeners.is_empty() {
            self.next_keepalive = now + KEEPALIVE_INTERVAL;
        }
    }
}
