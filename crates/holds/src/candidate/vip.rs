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
pub(super) enum VipState {
    /// The VIP is not on this machine.
    #[default]
    Idle,
    /// The caller was told to add the VIP.
    Acquired,
    /// The caller has reported that the VIP is on its interface.
    Added,
    /// The VIP may be on this machine until its removal is confirmed.
    Releasing(Reason),
}

#[derive(Clone, Debug, Default, Hash)]
pub(super) struct Vip {
    pub state: VipState,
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
    /// Handovers up to this number no longer count.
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

impl Quorum<'_> {
    /// Returns true if the voters for which `agrees` is true are enough.
    fn is_reached(self, agrees: impl Fn(&NodeId) -> bool) -> bool {
        self.members.has_quorum(&agrees) || self.tie_broken_by.is_some_and(&agrees)
    }
}

impl Granted {
    fn is_recalled_for_move(&self) -> bool {
        matches!(self.recall, Some(Recall::Move { .. }))
    }

    /// Returns the departure that the voter has reported, with its age as of `now`.
    fn departure(&self, now: Instant) -> Option<Departure> {
        let mut departure = self.previous.clone()?;
        departure.ago = departure.ago.saturating_add(now - self.arrived_at);
        Some(departure)
    }
}

impl Vip {
    pub(crate) fn is_held(&self) -> bool {
        matches!(self.state, VipState::Acquired | VipState::Added)
    }

    pub(crate) fn anchor(&self) -> Option<IpAddr> {
        self.offer?.anchor
    }

    pub(crate) fn needs_partner(&self) -> bool {
        self.offer.is_some_and(|offer| offer.needs_partner)
    }

    pub(crate) fn fitness(&self) -> Fitness {
        self.offer.map_or(Fitness::Unable, |offer| offer.fitness)
    }

    /// Returns true if this node is fit enough to take the VIP.
    fn is_eligible(&self) -> bool {
        self.fitness() >= Fitness::Poor
    }

    /// Returns the number of the handover that names this node, or 0.
    fn handover(&self) -> u64 {
        self.offer.map_or(0, |offer| offer.handover)
    }

    /// Returns true if a quorum of fresh voters have each given a grant that `counts`.
    fn is_granted(&self, quorum: Quorum, view: &QuorumView, counts: fn(&Granted) -> bool) -> bool {
        quorum.is_reached(|voter| {
            view.fresh.contains(voter) && self.grants.get(voter).is_some_and(counts)
        })
    }

    pub(crate) fn should_acquire(&self, quorum: Quorum, view: &QuorumView) -> bool {
        self.state == VipState::Idle
            && self.is_eligible()
            && view.urgency == Urgency::Calm
            && self.is_granted(quorum, view, |grant| grant.recall.is_none())
    }

    /// Returns the release that has to begin now, or `None` if the VIP may stay or isn't here. For
    /// a VIP that is being released already, only the loss of the quorum is returned, and only
    /// once.
    pub(crate) fn find_release(&self, quorum: Quorum, view: &QuorumView) -> Option<Release> {
        if matches!(self.state, VipState::Idle | VipState::Releasing(Reason::NoQuorum)) {
            return None;
        }

        // Count all grants, including recalled ones: a grant is valid until this node returns it.
        let is_granted = self.is_granted(quorum, view, |_| true);
        // The urgency says how close the deadline is at which this node has to remove its VIPs.
        let is_lost = match view.urgency {
            Urgency::Calm => false,
            // All VIPs share one deadline. If a quorum answers but doesn't grant this VIP, give the
            // VIP up, so that the deadline can be extended for the others.
            Urgency::Near => view.has_quorum && !is_granted,
            Urgency::Expired => true,
        };
        if is_lost {
            return Some(Release { reason: Reason::NoQuorum, to: None });
        }

        // The remaining reasons only start a release. They don't replace one that is in progress.
        if matches!(self.state, VipState::Releasing(_)) {
            return None;
        }
        if let Some(reason) = self.own_reason_to_release() {
            return Some(Release { reason, to: None });
        }
        // Only consider a handover while a quorum grants the VIP. Otherwise, missing grants would
        // be mistaken for recalled ones.
        if is_granted { self.find_successor(quorum, view) } else { None }
    }

    /// Returns why this node can't keep the VIP, whatever the voters say.
    fn own_reason_to_release(&self) -> Option<Reason> {
        let Some(offer) = self.offer else { return Some(Reason::Removed) };
        match offer.fitness {
            Fitness::Stopping => Some(Reason::Stopped),
            Fitness::Unable => Some(Reason::Unable),
            Fitness::Cordoned | Fitness::Poor | Fitness::Unsteady | Fitness::Fit => None,
        }
    }

    /// Returns a release in favour of the node to which the voters want to move the VIP. Returns
    /// `None` while the grants that aren't recalled for a move still form a quorum.
    fn find_successor(&self, quorum: Quorum, view: &QuorumView) -> Option<Release> {
        if self.is_granted(quorum, view, |grant| !grant.is_recalled_for_move()) {
            return None;
        }

        for voter in &view.fresh {
            if let Some(grant) = self.grants.get(voter)
                && let Some(Recall::Move { to, reason }) = &grant.recall
            {
                return Some(Release { reason: *reason, to: Some(to.clone()) });
            }
        }
        None
    }

    /// Records that the VIP is on its interface, unless its release has begun meanwhile.
    pub(crate) fn finish_adding(&mut self) {
        if self.state == VipState::Acquired {
            self.state = VipState::Added;
        }
    }

    /// Marks the VIP as being removed, and remembers a failure for this node's later bids.
    pub(crate) fn start_release(&mut self, reason: Reason) {
        if self.is_held() {
            self.was_cut_off = reason == Reason::NoQuorum;
        }
        if reason.is_failure() {
            self.record_failure();
        }
        self.state = VipState::Releasing(reason);
    }

    /// Records that the VIP is gone from this machine.
    pub(crate) fn finish_release(&mut self) {
        if self.state == VipState::Idle {
            return;
        }

        self.state = VipState::Idle;
        // Give up the grants, except during a lapse: the short time after the deadline in which
        // this node may use them to resume its hold.
        if self.lapse.is_none() {
            self.give_up_grants();
        }
    }

    /// Ends the lapse, which is the short time after a missed deadline in which this node keeps its
    /// grants in order to resume its hold. The lapse ends when its time is over, or when this node
    /// is no longer fit enough to take the VIP.
    pub(crate) fn update_lapse(&mut self, now: Instant) {
        let Some(lapse) = self.lapse else { return };
        if now < lapse.until && self.is_eligible() {
            return;
        }

        self.lapse = None;
        self.give_up_grants();
    }

    /// Treats all grants as recalled, so that no new hold rests on them. They are returned once the
    /// VIP is gone.
    pub(crate) fn give_up_grants(&mut self) {
        for grant in self.grants.values_mut() {
            grant.recall = Some(Recall::Unused);
        }
    }

    /// Stops counting the handover to this node, and restarts the probation, so that the VIP
    /// doesn't come straight back after a failure.
    fn record_failure(&mut self) {
        self.spent_handover = self.handover();
        self.ready_since = None;
    }

    /// Returns how the most recent hold of the VIP has ended, according to the voters' grants. If a
    /// hold of this node (`me`) has just lapsed, that hold is considered too.
    ///
    /// Only the grants of fresh voters count. Another grant may have been queued while this process
    /// was frozen, which would make its departure look too recent.
    pub(crate) fn last_departure(
        &self,
        me: &NodeId,
        view: &QuorumView,
        now: Instant,
    ) -> Option<Departure> {
        let known = view.fresh.iter().filter_map(|voter| self.grants.get(voter)?.departure(now));
        let own = self.lapse.map(|lapse| Departure {
            node: me.clone(),
            reason: Reason::NoQuorum,
            ago: now - lapse.since,
            unproven: Duration::ZERO,
        });
        known.chain(own).min_by_key(|departure| departure.ago)
    }

    /// Starts or resets the probation: the time for which this node must be eligible and reach a
    /// quorum before its preference can displace a holder.
    pub(crate) fn update_probation(&mut self, view: &QuorumView, now: Instant) {
        let is_ready = view.has_quorum && self.is_eligible();
        if !is_ready {
            self.ready_since = None;
        } else if self.ready_since.is_none() {
            self.ready_since = Some(now);
        }

        // A former holder that was cut off goes first among equals, but only during its probation.
        if self.has_passed_probation(now) {
            self.was_cut_off = false;
        }
    }

    /// Stops counting a handover to this node once the VIP has been here for [`HANDOVER_TIME`].
    pub(crate) fn update_handover(&mut self, now: Instant) {
        if self.handover_end.is_some_and(|end| end <= now) {
            self.spent_handover = self.handover();
        }

        // The timer runs while the VIP is on its interface and the handover isn't spent yet.
        // Handovers are numbered, and all numbers up to `spent_handover` no longer count.
        let has_arrived = self.state == VipState::Added && self.handover() > self.spent_handover;
        if !has_arrived {
            self.handover_end = None;
        } else if self.handover_end.is_none() {
            self.handover_end = Some(now + HANDOVER_TIME);
        }
    }

    /// Returns when the bid changes by itself.
    pub(crate) fn next_change(&self, now: Instant) -> Option<Instant> {
        let times = [self.probation_end(), self.handover_end, self.lapse.map(|lapse| lapse.until)];
        times.into_iter().flatten().filter(|at| *at > now).min()
    }

    /// Replaces the offer. The probation starts again if the fitness has changed.
    pub(crate) fn set_offer(&mut self, offer: Option<Offer>) {
        let fitness = offer.map_or(Fitness::Unable, |offer| offer.fitness);
        if fitness < self.fitness() {
            self.record_failure();
        } else if fitness > self.fitness() {
            self.ready_since = None;
        }
        self.offer = offer;
    }

    /// Returns when the probation ends. Returns `None` if no probation is running, or if its end
    /// wouldn't change the bid.
    fn probation_end(&self) -> Option<Instant> {
        let offer = self.offer?;
        let ready_since = self.ready_since?;
        let changes_bid = self.was_cut_off || offer.preference > 0;
        changes_bid.then_some(ready_since + offer.probation)
    }

    fn has_passed_probation(&self, now: Instant) -> bool {
        self.probation_end().is_some_and(|end| end <= now)
    }

    /// Returns this node's bid for the VIP, or `None` if it neither has the VIP nor could take it.
    pub(crate) fn current_bid(&self, ip: IpAddr, has_anchor: bool, now: Instant) -> Option<Bid> {
        let stance = match self.state {
            VipState::Acquired => Stance::Acquiring,
            VipState::Added => Stance::Holding,
            VipState::Releasing(reason) => Stance::Leaving(reason),
            VipState::Idle if !self.is_eligible() => return None,
            // The hold has only just lapsed. Go on bidding as its holder, in order to resume it.
            VipState::Idle if self.lapse.is_some() => Stance::Leaving(Reason::NoQuorum),
            VipState::Idle if self.has_passed_probation(now) => Stance::Standby,
            VipState::Idle if self.was_cut_off => Stance::Returning,
            VipState::Idle => Stance::Probation,
        };

        // A VIP that has left the configuration has no offer. The default offer says `Unable`.
        let Offer { fitness, anchor, handover, preference, .. } = self.offer.unwrap_or_default();
        // Leave out a handover that no longer counts. The number 0 means that there is none.
        let handover = if handover > self.spent_handover { handover } else { 0 };
        Some(Bid {
            fitness,
            // A VIP that is in no group is its own anchor.
            anchor: anchor.unwrap_or(ip),
            has_anchor,
            handover,
            preference,
            stance,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The keeper may remove a VIP although the candidate has never seen its quorum go.
    #[test]
    fn the_probation_begins_again_after_a_failed_hold_but_not_after_a_handover() {
        let probation = Duration::from_secs(10);
        let offer = Offer { fitness: Fitness::Fit, preference: 1, probation, ..Offer::default() };
        let view = QuorumView { has_quorum: true, ..QuorumView::default() };
        let start = Instant::default();

        for (reason, may_displace) in [(Reason::NoQuorum, false), (Reason::Handover, true)] {
            let mut vip = Vip { state: VipState::Added, offer: Some(offer), ..Vip::default() };
            vip.update_probation(&view, start);
            vip.start_release(reason);
            vip.finish_release();

            let mut is_standby = |now| {
                vip.update_probation(&view, now);
                let bid = vip.current_bid([10, 0, 0, 9].into(), false, now).expect("it is fit");
                bid.stance == Stance::Standby
            };
            assert_eq!(is_standby(start + probation), may_displace, "wrong probation");
            assert!(is_standby(start + probation * 2));
        }
    }
}
