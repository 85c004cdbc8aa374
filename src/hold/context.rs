//! What a node needs to know to decide about any of its addresses: settings, members and peers.

use super::faults::{HoldFault, has_fault};
use super::quiet_start::QuietStart;
use super::received_heartbeats::ReceivedHeartbeats;
use super::release_proof::ReleaseKey;
use super::{Assignment, ConsensusView, Fitness, HoldLimits, MemberList, NodeId, SenderInfo};
use crate::sys::clock::Instant;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::rc::Rc;
use std::time::Duration;

/// Nobody waits for a node that has been silent for this long. Every node sends a message each
/// second.
const PEER_TIMEOUT: Duration = Duration::from_millis(2500);
/// How long a process that was frozen may need to read the messages that have waited for it.
const BACKLOG_TIME: Duration = Duration::from_millis(500);

/// Settings of this node.
#[derive(Clone, Debug)]
pub struct HoldSettings {
    pub me: NodeId,
    /// Random number of this daemon process. Never 0.
    pub run: u64,
    /// Key for the secrets that prove releases.
    pub key: ReleaseKey,
    /// Interval between heartbeats.
    pub heartbeat: Duration,
    /// Minimum duration of a promise.
    pub lease: Duration,
    /// Maximum duration of any promise that this member makes or made in an earlier run.
    ///
    /// At least [`HoldSettings::promise_duration`] without a fence. Must be on disk before the
    /// first promise.
    pub max_promise: Duration,
    /// How long after the end of a hold the kernel may keep an address that nobody removes.
    pub kernel_removal_delay: Duration,
    /// How much the node handles at once.
    pub limits: HoldLimits,
}

impl HoldSettings {
    /// Returns how long this node may hold an address after it sent an acknowledged heartbeat.
    pub fn hold_duration(&self) -> Duration {
        hold_duration(self.lease)
    }

    /// Returns how long the promises for an address of this node have to last.
    ///
    /// Without a kernel fence the address may outlive its hold, so they last longer. One quarter is
    /// added for members with a faster clock.
    pub fn promise_duration(&self, fenced: bool) -> Duration {
        if fenced || has_fault(HoldFault::ShortUnfencedPromise) {
            self.lease
        } else {
            self.lease.max((self.hold_duration() + self.kernel_removal_delay) * 5 / 4)
        }
    }
}

/// Returns how long a node may hold an address that others granted for `lease`, measured from when
/// it sent the request.
///
/// One fifth of the lease allows for clocks that run up to 10 % fast or slow. 10 ms are for
/// removing the address.
pub fn hold_duration(lease: Duration) -> Duration {
    (lease * 4 / 5).saturating_sub(Duration::from_millis(10))
}

/// Settings of one address.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AddressPreference {
    /// Nodes that should have the address if possible, the best one first.
    pub preferred_nodes: Vec<NodeId>,
    /// The first address of its group. Nodes that replace a lost holder take over all addresses of a
    /// group in the same order.
    pub group: Option<IpAddr>,
    /// The holder has work to finish before it removes the address. Until then it renews the
    /// promises.
    pub releases_slowly: bool,
    /// It belongs to a Kubernetes Service, so [`HoldLimits::node_addresses`] applies.
    pub is_service: bool,
}

/// What another node last reported.
#[derive(Clone, Debug)]
pub struct HoldPeer {
    pub info: SenderInfo,
    /// When its newest message arrived.
    pub last_seen: Instant,
    /// When the newest heartbeat that it acknowledged was sent.
    pub last_acked: Instant,
    /// When the newest batch was sent that it remembers, so that the next one can refer to it.
    pub known_batch: Instant,
    /// When it was last sent so many heartbeats that it needs a while for them.
    pub last_long_batch: Instant,
    /// The heartbeats that it sent.
    pub received: ReceivedHeartbeats,
}

impl HoldPeer {
    /// Returns true unless the node has been silent for too long.
    pub fn is_active(&self, now: Instant) -> bool {
        self.last_seen >= now - PEER_TIMEOUT
    }
}

#[derive(Clone, Debug)]
pub struct HoldContext {
    pub settings: HoldSettings,
    pub consensus: Rc<ConsensusView>,
    /// All members with a vote, except this node. They get its heartbeats.
    pub other_voters: Vec<NodeId>,
    /// The members without a vote, if this node has one. They get keep-alives, but no heartbeats.
    pub listeners: Vec<NodeId>,
    pub peers: BTreeMap<NodeId, HoldPeer>,
    /// When the newest heartbeats were sent for which each member, including this one, has promised
    /// all addresses. Some replies [differ](super::quorum_address::OwnHold) for single addresses.
    pub promised_batches: BTreeMap<NodeId, Instant>,
    pub quiet_start: QuietStart,
    /// The kernel fence works, so the kernel blocks each address when its hold ends.
    pub fenced: bool,
    /// At the last tick, this node was a member without a vote.
    pub was_nonvoting: bool,
    /// This node doesn't replace lost holders before then. When it gets a vote, it hasn't heard the
    /// present holders yet.
    pub first_takeover: Instant,
    /// Until then, another machine may have this node's own address and id.
    pub own_promise_doubted_until: Instant,
    /// Until then, that machine may also hold a shared address.
    pub own_holds_doubted_until: Instant,
    /// When the last tick was.
    pub last_tick: Option<Instant>,
    /// See [`HoldContext::backlog_end`].
    pub backlog_end: Instant,
}

impl HoldContext {
    /// Returns until when messages may be much older than their arrival shows, because they have
    /// waited for this process while it was frozen.
    pub fn backlog_end(&self, now: Instant) -> Instant {
        let was_frozen = self.last_tick.is_some_and(|at| now > at + PEER_TIMEOUT);
        if was_frozen { now + BACKLOG_TIME } else { self.backlog_end }
    }

    /// Returns true if this node may make promises. It needs a member list from the log for that.
    pub fn may_promise(&self, now: Instant) -> bool {
        (self.consensus.members.is_agreed() || has_fault(HoldFault::UseConfiguredMembers))
            && !self.quiet_start.is_quiet(now)
    }

    /// Returns true if this node may ask for promises.
    ///
    /// A node without a vote needn't wait for the end of its quiet start, because its own promise
    /// doesn't count.
    pub fn may_request(&self, now: Instant) -> bool {
        self.is_nonvoting() || self.has_vote() && self.may_promise(now)
    }

    pub fn has_vote(&self) -> bool {
        self.consensus.members.contains(&self.settings.me)
    }

    /// Returns true if this node is a member without a vote.
    pub fn is_nonvoting(&self) -> bool {
        self.consensus.members.nonvoting.contains(&self.settings.me)
    }

    /// Returns true if the address is assigned to this process. An assignment to an earlier process
    /// of this node doesn't count.
    pub fn is_assigned_here(&self, assignment: &Assignment) -> bool {
        assignment.run == self.settings.run && assignment.to == self.settings.me
    }

    /// Returns the other members if this node needs a majority of them too, not only one that
    /// includes itself.
    ///
    /// Another machine that claims this node's own address may be a copy with the same id, and each
    /// of the other members may talk to either of the two. If both counted their own promise, each
    /// could find a majority. It is enough if one of them doesn't count it. So a node that already
    /// holds an address keeps it, unless the other machine claims that shared address as well.
    pub fn extra_majority(&self, now: Instant, is_requesting: bool) -> Option<MemberList> {
        let doubted_until = if is_requesting {
            self.own_promise_doubted_until.max(self.own_holds_doubted_until)
        } else {
            self.own_holds_doubted_until
        };
        (now < doubted_until).then(|| self.consensus.members.without(&self.settings.me))
    }

    /// Returns true if another node says that it could take the address. So it knows a holder, or
    /// nobody has answered its probe.
    pub fn has_able_peer(&self, now: Instant, address: IpAddr) -> bool {
        let is_able = |peer: &HoldPeer| peer.info.fitness_for(address) > Fitness::Barred;
        self.peers.values().any(|peer| peer.is_active(now) && is_able(peer))
    }

    /// Returns how long information from a heartbeat is valid. Its sender repeats it within half of
    /// that time.
    pub fn heartbeat_timeout(&self) -> Duration {
        self.settings.heartbeat * 2
    }

    /// Returns the time before which information from a heartbeat is outdated at `now`.
    pub fn stale_before(&self, now: Instant) -> Instant {
        now - self.heartbeat_timeout()
    }

    /// Stores what a message contains about its sender. Returns true if it's news.
    pub fn record_sender_info(&mut self, now: Instant, from: &NodeId, info: &SenderInfo) -> bool {
        if let Some(peer) = self.peers.get_mut(from) {
            let is_news = !peer.is_active(now) || peer.info != *info;
            peer.last_seen = now;
            if is_news {
                peer.info = info.clone();
            }
            is_news
        } else {
            let peer = HoldPeer {
                info: info.clone(),
                last_seen: now,
                last_acked: Instant::default(),
                known_batch: Instant::default(),
                last_long_batch: Instant::default(),
                received: ReceivedHeartbeats::default(),
            };
            self.peers.insert(from.clone(), peer);
            true
        }
    }
}
