//! A voter grants each VIP to one session at a time.
//!
//! It needs no configuration: it learns the VIPs from the bids.

mod holders;
mod ledger;
mod session;
mod windows;

use crate::{
    Ack, Bid, Bidder, CandidateMessage, Grant, Heartbeat, Instant, Members, NodeId, Recall, RunId,
    SessionId, Stance, VoterMessage,
};
use holders::Holders;
use ledger::Ledger;
use session::Session;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::IpAddr;
use std::time::Duration;
use std::{iter, mem};
use windows::Windows;

/// After this many VIPs, the caller gets a turn. So heartbeats never wait behind a failover.
const REVIEWS_PER_INPUT: u32 = 16;

/// A bidding window lasts one lease, but no longer than this.
const MAX_WINDOW: Duration = Duration::from_secs(1);
/// The same if the last holder was cut off. After a switch has rebooted, its ports return one by one.
const MAX_WINDOW_AFTER_OUTAGE: Duration = Duration::from_secs(3);

/// No table has more VIPs. This leaves room to replace the largest configuration at once.
const MAX_ADDRESSES: usize = 65_536;

/// A node with more sessions gets no answer until one has expired. Each restart leaves one behind.
const MAX_SESSIONS_PER_NODE: usize = 8;

/// An event for a [`Voter`].
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum VoterInput {
    Message(NodeId, CandidateMessage),
    Heartbeat(NodeId, Heartbeat),
    /// The connection has ended. This must come before any message of the node's next connection.
    Disconnected(NodeId),
    /// This process has ended, and it was verified that all its VIPs are gone.
    Exited(RunId),
    /// The newest list that this node has stored.
    Members(Members),
    /// The lease of the last [`VoterOutput::Save`] is on disk.
    Saved,
    /// It couldn't be written, and the disk certainly has the earlier one.
    NotSaved,
    Timeout,
}

/// An action for the caller of a [`Voter`].
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum VoterOutput {
    Message(NodeId, VoterMessage),
    Ack(NodeId, Ack),
    /// Write this lease to disk, and retry until it works. Other outputs don't wait for it.
    Save(Duration),
    /// [`Voter::holder`] has changed.
    Holder(IpAddr, Option<NodeId>),
}

/// The voting side of a node.
#[derive(Clone, Debug, Hash)]
pub struct Voter {
    members: Members,
    /// A restarted voter grants nothing until then, because its earlier grants may still be in use.
    quiet_until: Option<Instant>,
    /// The nodes that have never had a session with this node, and so use no earlier grant.
    newcomers: BTreeSet<NodeId>,
    ledger: Ledger,
    last_session: SessionId,
    sessions: BTreeMap<RunId, Session>,
    connections: BTreeMap<NodeId, RunId>,
    grants: BTreeMap<IpAddr, Granted>,
    windows: Windows,
    holders: Holders,
    /// VIPs for which the choice may have changed.
    changed: BTreeSet<IpAddr>,
    outputs: VecDeque<VoterOutput>,
}

#[derive(Clone, Debug, Hash)]
struct Granted {
    to: RunId,
    recall: Option<Recall>,
}

impl Voter {
    /// Creates a voter, which acknowledges nothing until it has a list of members.
    ///
    /// `saved` is the lease on its disk. If that was lost, it needs the longest lease in use.
    pub fn new(run: RunId, saved: Duration, now: Instant) -> Self {
        Self {
            members: Members::default(),
            quiet_until: Some(now + saved),
            newcomers: BTreeSet::new(),
            ledger: Ledger::new(saved),
            last_session: SessionId(run.0[0]),
            sessions: BTreeMap::new(),
            connections: BTreeMap::new(),
            grants: BTreeMap::new(),
            windows: Windows::default(),
            holders: Holders::default(),
            changed: BTreeSet::new(),
            outputs: VecDeque::new(),
        }
    }

    /// Handles one event at the time `now` of this machine's monotonic clock. Sessions that have
    /// expired by then end first, so a late heartbeat never revives a grant.
    ///
    /// It can't fail: a message from an unknown or outdated session is ignored.
    pub fn handle(&mut self, input: VoterInput, now: Instant) {
        self.handle_time(now);
        match input {
            VoterInput::Message(from, message) => self.handle_message(from, message, now),
            VoterInput::Heartbeat(from, heartbeat) => self.handle_heartbeat(from, &heartbeat, now),
            VoterInput::Disconnected(node) => self.handle_disconnect(&node),
            VoterInput::Exited(run) => self.end_session(run, now, now),
            VoterInput::Members(members) => self.set_members(members),
            VoterInput::Saved => self.ledger.finish_saving(),
            VoterInput::NotSaved => self.ledger.cancel_saving(),
            VoterInput::Timeout => {}
        }
        self.update_quiet_start(now);
        for _ in 0..REVIEWS_PER_INPUT {
            let Some(address) = self.changed.pop_first() else { break };
            self.review_address(address, None, now);
        }
    }

    /// Returns the next action. Call it until it returns `None` after each input.
    pub fn poll_output(&mut self) -> Option<VoterOutput> {
        self.outputs.pop_front()
    }

    /// Returns when the caller has to pass `Timeout`. That may be in the past.
    pub fn next_deadline(&self) -> Option<Instant> {
        let expiries = self.sessions.values().filter_map(|session| Some(session.validity?.until));
        let at_once = self.changed.first().map(|_| Instant::default());
        expiries.chain(self.quiet_until).chain(self.windows.next_end()).chain(at_once).min()
    }

    /// Returns true while this voter can't grant yet. A rolling restart has to wait for that.
    pub fn is_quiet(&self) -> bool {
        self.quiet_until.is_some()
    }

    /// Returns the longest lease that this voter may have acknowledged.
    pub fn longest_lease(&self) -> Duration {
        self.ledger.lease()
    }

    /// Returns the node that has the VIP on its interface, according to its bid. Only a node
    /// with a vote gets bids.
    pub fn holder(&self, address: IpAddr) -> Option<&NodeId> {
        self.holders.holder(address)
    }

    /// Returns the processes that hold the VIP, or could get it now.
    pub fn bidders(&self, address: IpAddr) -> Vec<Bidder<'_>> {
        list_bidders(&self.sessions, address)
    }

    fn handle_time(&mut self, now: Instant) {
        self.changed.extend(iter::from_fn(|| self.windows.close_next(now)));
        let has_expired =
            |session: &Session| session.validity.is_some_and(|validity| validity.until <= now);
        while let Some((&run, session)) = self.sessions.iter().find(|(_, it)| has_expired(it)) {
            log::debug!(
                "the session of {} has expired here, with all its grants: no heartbeat for {:.1?}",
                session.node,
                now - session.heard_at
            );
            self.end_session(run, session.heard_at, now);
        }
    }

    fn set_members(&mut self, members: Members) {
        if members == self.members {
            return;
        }

        for node in self.connections.keys() {
            let message = VoterMessage::Members(members.clone());
            self.outputs.push_back(VoterOutput::Message(node.clone(), message));
        }
        self.members = members;
    }

    /// The quiet start ends early if no node can be using a grant of an earlier process.
    fn update_quiet_start(&mut self, now: Instant) {
        let is_over = |until: &mut Instant| {
            *until <= now
                || self.members.version.is_none()
                    && self.members.is_unanimous(|node| self.newcomers.contains(node))
        };
        if self.quiet_until.take_if(is_over).is_some() {
            self.changed.extend(self.sessions.values().flat_map(|session| session.bids.keys()));
        }
    }

    fn handle_message(&mut self, from: NodeId, message: CandidateMessage, now: Instant) {
        match message {
            CandidateMessage::Hello { run, is_newcomer, bids } => {
                self.handle_disconnect(&from);
                if self.sessions.get(&run).is_some_and(|session| session.node != from) {
                    return;
                }
                self.newcomers.extend((is_newcomer && self.is_quiet()).then(|| from.clone()));
                let mut by_address = BTreeMap::new();
                by_address.extend(bids.into_iter().take(MAX_ADDRESSES));
                self.open_session(from, run, by_address, now);
            }
            CandidateMessage::Bid { vip: address, bid } => {
                let Some((run, session)) = self.connected_session(&from) else { return };
                session.set_bid(address, bid);
                self.review_address(address, Some(run), now);
            }
            CandidateMessage::Return { vip: address, session: id } => {
                let Some((run, session)) = self.connected_session(&from) else { return };
                if session.id == id && self.grants.get(&address).is_some_and(|it| it.to == run) {
                    self.grants.remove(&address);
                    self.review_address(address, None, now);
                }
            }
        }
    }

    fn handle_heartbeat(&mut self, from: NodeId, heartbeat: &Heartbeat, now: Instant) {
        let Some(&run) = self.connections.get(&from) else { return };
        let sessions = self.sessions.values().filter(|session| session.node == from).count();
        let Some(session) = self.sessions.get_mut(&run) else { return };
        if heartbeat.session != session.id
            || sessions > MAX_SESSIONS_PER_NODE
            || self.members.is_empty()
            || heartbeat.members_version < self.members.version
            || heartbeat.sent_at <= session.newest_heartbeat
        {
            return;
        }
        // The first heartbeat, and the bids, may have waited while this process was frozen.
        if session.validity.is_none() && now > session.heard_at + heartbeat.lease {
            return self.end_session(run, now, now);
        }
        let lease = self.ledger.admit(heartbeat.lease);
        // A standby without a quorum may be unable to receive, and would never return its grants.
        // Its session isn't renewed, so they expire.
        let is_blocking = heartbeat.is_standby
            && !heartbeat.can_acquire
            && self.grants.values().any(|granted| granted.to == run);
        if session.renew(heartbeat, if is_blocking { Duration::ZERO } else { lease }, now) {
            self.changed.extend(session.bids.keys());
        }
        if is_blocking {
            return;
        }
        let ack = Ack { session: session.id, sent_at: heartbeat.sent_at, lease };
        self.outputs.push_back(VoterOutput::Ack(from, ack));
        for address in mem::take(&mut session.successions) {
            self.review_address(address, Some(run), now);
        }
        self.save_longest_lease();
    }

    fn connected_session(&mut self, node: &NodeId) -> Option<(RunId, &mut Session)> {
        let run = *self.connections.get(node)?;
        Some((run, self.sessions.get_mut(&run)?))
    }

    /// Resumes the session of a process, or opens a new one.
    fn open_session(
        &mut self,
        node: NodeId,
        run: RunId,
        bids: BTreeMap<IpAddr, Bid>,
        now: Instant,
    ) {
        self.connections.insert(node.clone(), run);
        let has_expired = !self.sessions.contains_key(&run) && !self.is_quiet();
        let session = self.sessions.entry(run).or_insert_with(|| {
            self.last_session.0 = self.last_session.0.wrapping_add(1);
            Session::new(self.last_session, node.clone(), now)
        });
        let old_bids = mem::replace(&mut session.bids, bids);
        self.changed.extend(old_bids.keys().chain(session.bids.keys()));
        let session = session.id;
        let own = self.grants.iter().filter(|(_, granted)| granted.to == run);
        let grants = own.map(|(address, it)| (self.make_grant(*address, now), it.recall.clone()));
        let grants = grants.collect();
        let members = self.members.clone();
        let welcome = VoterMessage::Welcome { session, grants, has_expired, members };
        self.outputs.push_back(VoterOutput::Message(node, welcome));
        let sessions = self.sessions.values();
        self.holders.keep_only(|address| sessions.clone().any(|it| it.bids.contains_key(address)));
    }

    /// The session keeps its grants until it expires, but gets no new ones.
    fn handle_disconnect(&mut self, node: &NodeId) {
        let Some((run, session)) = self.connected_session(node) else { return };
        session.can_acquire = false;
        if session.validity.is_none() {
            self.sessions.remove(&run);
        } else {
            self.changed.extend(self.sessions[&run].bids.keys());
        }
        self.connections.remove(node);
    }

    /// Ends a session with all its grants. A process that is still connected gets a new one.
    fn end_session(&mut self, run: RunId, last_seen: Instant, now: Instant) {
        let Some(Session { node, mut bids, .. }) = self.sessions.remove(&run) else { return };
        self.changed.extend(bids.keys());
        self.grants.retain(|address, granted| {
            self.changed.extend((granted.to == run).then_some(address));
            granted.to != run
        });
        let left = self.holders.end_run(run, last_seen);
        self.outputs.extend(left.into_iter().map(|address| VoterOutput::Holder(address, None)));
        if self.connections.get(&node) == Some(&run) {
            // The VIP may be long gone when the process is heard again. If not, it says so.
            for bid in bids.values_mut().filter(|bid| bid.stance == Stance::Holding) {
                bid.stance = Stance::Acquiring;
                bid.handover = 0;
            }
            self.open_session(node, run, bids, now);
        }
    }

    /// Grants a free VIP to the best bidder, or recalls it from another one.
    ///
    /// `alive` is the process from which something has just arrived.
    fn review_address(&mut self, address: IpAddr, alive: Option<RunId>, now: Instant) {
        self.update_holder(address, now);
        let bidders = list_bidders(&self.sessions, address);
        let best = Bidder::choose(&bidders);
        let may_get_better = match best {
            Some(best) => {
                let lease =
                    self.sessions[&best.run].validity.map_or(MAX_WINDOW, |validity| validity.lease);
                let has_bid = |node: &NodeId| bidders.iter().any(|bidder| bidder.node == node);
                let longest = if self.holders.was_cut_off(address) {
                    MAX_WINDOW_AFTER_OUTAGE
                } else {
                    MAX_WINDOW
                };
                self.windows.open(address, now + lease.min(longest))
                    && !best.bid.is_incumbent()
                    && !self.members.is_unanimous(has_bid)
            }
            None => {
                self.windows.forget(address);
                false
            }
        };
        let Some(granted) = self.grants.get_mut(&address) else {
            let may_grant =
                !may_get_better && !self.is_quiet() && self.grants.len() < MAX_ADDRESSES;
            if let Some(to) = best.map(|it| it.run).filter(|_| may_grant) {
                self.grants.insert(address, Granted { to, recall: None });
                self.send_message(to, VoterMessage::Grant(self.make_grant(address, now)));
            }
            return;
        };
        let holder = bidders.iter().find(|it| it.run == granted.to && it.bid.is_holding());
        let recall = match (best, holder) {
            (Some(best), _) if best.run == granted.to => None,
            (Some(best), Some(holder)) if alive == Some(best.run) => Some(Recall::Move {
                to: best.node.clone(),
                reason: best.bid.reason_against(&holder.bid),
            }),
            (Some(Bidder { run, .. }), Some(_)) => {
                self.sessions.entry(run).and_modify(|it| _ = it.successions.insert(address));
                return;
            }
            _ => Some(Recall::Unused),
        };
        if recall != granted.recall {
            granted.recall.clone_from(&recall);
            let to = granted.to;
            self.send_message(to, VoterMessage::Recall { vip: address, recall });
        }
    }

    fn update_holder(&mut self, address: IpAddr, now: Instant) {
        let heard_at = |run| Some(self.sessions.get(&run)?.heard_at);
        let before = self.holders.holder(address).cloned();
        self.holders.update(address, &list_bidders(&self.sessions, address), heard_at, now);
        let holder = self.holders.holder(address);
        if holder != before.as_ref() {
            self.outputs.push_back(VoterOutput::Holder(address, holder.cloned()));
        }
    }

    fn make_grant(&self, address: IpAddr, now: Instant) -> Grant {
        Grant { vip: address, previous: self.holders.departure(address, now) }
    }

    /// Without a connection the message is dropped, because the next `Welcome` repeats all grants.
    fn send_message(&mut self, run: RunId, message: VoterMessage) {
        if let Some((node, _)) = self.connections.iter().find(|(_, it)| **it == run) {
            self.outputs.push_back(VoterOutput::Message(node.clone(), message));
        }
    }

    fn save_longest_lease(&mut self) {
        let leases = self.sessions.values().filter_map(|session| Some(session.validity?.lease));
        if let Some(longest) = leases.max().filter(|_| !self.is_quiet()) {
            // Don't shorten the saved lease without a quorum: the absent nodes may need the longer one,
            // and the disk may be full when they return.
            let is_there = |node: &NodeId| self.connections.contains_key(node);
            let is_alone = !self.members.has_quorum(is_there);
            let longest = if is_alone { longest.max(self.ledger.lease()) } else { longest };
            self.outputs.extend(self.ledger.start_saving(longest).map(VoterOutput::Save));
        }
    }
}

fn list_bidders(sessions: &BTreeMap<RunId, Session>, address: IpAddr) -> Vec<Bidder<'_>> {
    let bids = sessions.iter().filter_map(|(&run, session)| {
        Some(Bidder { node: &session.node, run, bid: session.valid_bid(address)? })
    });
    bids.collect()
}
