//! One VIP at a candidate: what to bid for it, and when to acquire or release it.

use super::{QuorumView, Urgency};
use crate::{
    Bid, Departure, Fitness, Instant, Members, NodeId, Offer, Reason, Recall, Release, Stance,
};
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

/// How long a handover counts after the VIP has arrived. Then `prefer` decides again.
const HANDOVER_TIME: Duration = Duration::from_secs(10);

/// Whose grants are enough for a VIP.
#[derive(Clone, Copy)]
pub(super) struct Quorum<'a> {
    pub members: &'a Members,
    /// This node, if it has the tiebreaker. Its own grant is then enough.
    pub tie_broken_by: Option<&'a NodeId>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) enum AddressState {
    /// It is not on this machine.
    #[default]
    Idle,
    Acquired,
    Added,
    /// It may be on this machine until its removal is confirmed.
    Releasing(Reason),
}

#[derive(Clone, Debug, Default, Hash)]
pub(super) struct Address {
    pub state: AddressState,
    /// `None` once the VIP has left the configuration.
    pub offer: Option<Offer>,
    /// The voters that grant the VIP.
    pub grants: BTreeMap<NodeId, Granted>,
    /// The bid that the voters have got.
    pub sent_bid: Option<Bid>,
    /// When the VIP has to be reviewed again.
    pub timer: Option<Instant>,
    /// Since when this node has been fit and has reached a quorum.
    ready_since: Option<Instant>,
    /// The last hold ended for lack of a quorum, and the probation isn't over yet.
    was_cut_off: bool,
    /// Set for a moment after the deadline has ended a hold.
    pub lapse: Option<Lapse>,
    spent_handover: u64,
    /// When the handover that has brought the VIP here is spent.
    handover_end: Option<Instant>,
}

/// The time between a holder's deadline and the end of its sessions.
///
/// The holder stops a fifth of a lease before its voters give up on it. It has removed the VIP, but it
/// keeps its bid and its grants. So one acknowledged heartbeat lets it *resume*, by the usual rule for
/// acquiring.
#[derive(Clone, Copy, Debug, Hash)]
pub(super) struct Lapse {
    /// The deadline that has passed.
    pub since: Instant,
    pub until: Instant,
}

/// The grant of one voter.
#[derive(Clone, Debug, Hash)]
pub(super) struct Granted {
    pub recall: Option<Recall>,
    pub previous: Option<Departure>,
    pub arrived_at: Instant,
}

impl Address {
    pub(crate) fn is_held(&self) -> bool {
        matches!(self.state, AddressState::Acquired | AddressState::Added)
    }

    pub(crate) fn anchor(&self) -> Option<IpAddr> {
        self.offer?.anchor
    }

    pub(crate) fn needs_partner(&self) -> bool {
        self.offer.is_some_and(|offer| offer.needs_partner)
    }

    pub(crate) fn fitness(&self) -> Fitness {
        self.offer.unwrap_or_default().fitness
    }

    /// Returns true if a quorum grants the VIP now, without a recall that `counts`.
    fn is_granted(&self, quorum: Quorum, view: &QuorumView, counts: fn(&Recall) -> bool) -> bool {
        let agrees = |voter: &NodeId| {
            let grant = self.grants.get(voter).filter(|_| view.fresh.contains(voter));
            grant.is_some_and(|grant| !grant.recall.as_ref().is_some_and(counts))
        };
        quorum.members.has_quorum(agrees) || quorum.tie_broken_by.is_some_and(agrees)
    }

    pub(crate) fn should_acquire(&self, quorum: Quorum, view: &QuorumView) -> bool {
        self.state == AddressState::Idle
            && self.fitness() >= Fitness::Poor
            && view.urgency == Urgency::Calm
            && self.is_granted(quorum, view, |_| true)
    }

    /// Returns a new reason to release the VIP.
    pub(crate) fn find_release(&self, quorum: Quorum, view: &QuorumView) -> Option<Release> {
        let is_granted = self.is_granted(quorum, view, |_| false);
        let is_lost = match view.urgency {
            Urgency::Calm => false,
            // This VIP holds back the deadline of the others.
            Urgency::Near => view.has_quorum && !is_granted,
            Urgency::Expired => true,
        };
        let reason = match self.state {
            AddressState::Idle | AddressState::Releasing(Reason::NoQuorum) => return None,
            _ if is_lost => Reason::NoQuorum,
            AddressState::Releasing(_) => return None,
            _ if self.offer.is_none() => Reason::Removed,
            _ if self.fitness() == Fitness::Stopping => Reason::Stopped,
            _ if self.fitness() == Fitness::Unable => Reason::Unable,
            _ if is_granted => return self.find_successor(quorum, view),
            _ => return None,
        };
        Some(Release { reason, to: None })
    }

    /// Returns a handover once so many voters have recalled their grants that the rest are no quorum.
    fn find_successor(&self, quorum: Quorum, view: &QuorumView) -> Option<Release> {
        if self.is_granted(quorum, view, |recall| *recall != Recall::Unused) {
            return None;
        }
        view.fresh.iter().find_map(|voter| match &self.grants.get(voter)?.recall {
            Some(Recall::Move { to, reason }) => {
                Some(Release { reason: *reason, to: Some(to.clone()) })
            }
            _ => None,
        })
    }

    pub(crate) fn start_release(&mut self, reason: Reason) {
        if self.is_held() {
            self.was_cut_off = reason == Reason::NoQuorum;
        }
        if reason.is_failure() {
            self.record_failure();
        }
        self.state = AddressState::Releasing(reason);
    }

    pub(crate) fn finish_release(&mut self) {
        if self.state == AddressState::Idle {
            return;
        }

        self.state = AddressState::Idle;
        if self.lapse.is_none() {
            self.give_up_grants();
        }
    }

    /// Ends the lapse if its time is over, or if this node couldn't resume anyway.
    pub(crate) fn update_lapse(&mut self, now: Instant) {
        let Some(lapse) = self.lapse else { return };
        if now < lapse.until && self.fitness() >= Fitness::Poor {
            return;
        }

        self.lapse = None;
        self.give_up_grants();
    }

    /// No new hold will rest on today's grants. They are returned once the VIP is gone.
    pub(crate) fn give_up_grants(&mut self) {
        for grant in self.grants.values_mut() {
            grant.recall = Some(Recall::Unused);
        }
    }

    fn record_failure(&mut self) {
        self.spent_handover = self.offer.unwrap_or_default().handover;
        self.ready_since = None;
    }

    /// Returns the newest departure that a voter knows, or that of this node (`me`) if it resumes.
    ///
    /// Only fresh grants count. Others may have waited for long while this process was frozen.
    pub(crate) fn previous(
        &self,
        me: &NodeId,
        view: &QuorumView,
        now: Instant,
    ) -> Option<Departure> {
        let known = view.fresh.iter().filter_map(|voter| {
            let Granted { previous, arrived_at, .. } = self.grants.get(voter)?;
            let departure = previous.clone()?;
            Some(Departure { ago: departure.ago.saturating_add(now - *arrived_at), ..departure })
        });
        let own = self.lapse.map(|lapse| Departure {
            node: me.clone(),
            reason: Reason::NoQuorum,
            ago: now - lapse.since,
        });
        known.chain(own).min_by_key(|departure| departure.ago)
    }

    pub(crate) fn update_readiness(&mut self, view: &QuorumView, now: Instant) {
        let is_ready = view.has_quorum && self.fitness() >= Fitness::Poor;
        self.ready_since = is_ready.then(|| self.ready_since.unwrap_or(now));
        self.was_cut_off &= !self.has_passed_probation(now);
        let handover = self.offer.unwrap_or_default().handover;
        if self.handover_end.is_some_and(|end| end <= now) {
            self.spent_handover = handover;
        }
        let has_arrived = self.state == AddressState::Added && handover > self.spent_handover;
        self.handover_end = has_arrived.then(|| self.handover_end.unwrap_or(now + HANDOVER_TIME));
    }

    /// Returns when the bid changes by itself.
    pub(crate) fn next_change(&self, now: Instant) -> Option<Instant> {
        let times = [self.probation_end(), self.handover_end, self.lapse.map(|lapse| lapse.until)];
        times.into_iter().flatten().filter(|at| *at > now).min()
    }

    /// Starts the probation again if the fitness has changed.
    pub(crate) fn set_offer(&mut self, offer: Option<Offer>) {
        let fitness = offer.unwrap_or_default().fitness;
        if fitness < self.fitness() {
            self.record_failure();
        } else if fitness > self.fitness() {
            self.ready_since = None;
        }
        self.offer = offer;
    }

    /// Returns when the probation ends, if that changes the bid.
    fn probation_end(&self) -> Option<Instant> {
        let offer = self.offer.filter(|offer| self.was_cut_off || offer.preference > 0)?;
        Some(self.ready_since? + offer.probation)
    }

    fn has_passed_probation(&self, now: Instant) -> bool {
        self.probation_end().is_some_and(|end| end <= now)
    }

    pub(crate) fn current_bid(&self, id: IpAddr, has_anchor: bool, now: Instant) -> Option<Bid> {
        let Offer { fitness, anchor, handover, preference, .. } = self.offer.unwrap_or_default();
        let stance = match self.state {
            AddressState::Acquired => Stance::Acquiring,
            AddressState::Added => Stance::Holding,
            AddressState::Releasing(reason) => Stance::Leaving(reason),
            AddressState::Idle if fitness < Fitness::Poor => return None,
            AddressState::Idle if self.lapse.is_some() => Stance::Leaving(Reason::NoQuorum),
            AddressState::Idle if self.has_passed_probation(now) => Stance::Standby,
            AddressState::Idle if self.was_cut_off => Stance::Returning,
            AddressState::Idle => Stance::Probation,
        };
        let handover = if handover > self.spent_handover { handover } else { 0 };
        Some(Bid {
            fitness,
            anchor: anchor.unwrap_or(id),
            has_anchor,
            handover,
            preference,
            stance,
        })
    }
}
