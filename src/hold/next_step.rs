//! Decides what a node does about one address: request it, release it, yield or wait.
//!
//! The node that the address is assigned to requests it immediately. Any other node does so when
//! its own promise has ended and no holder is left: replacing a lost holder needs neither an
//! election nor a raft leader. The nodes follow a fixed order, and each waits a little for every
//! node before it, so that they don't all ask at the same time.

use super::context::{HoldContext, HoldPeer};
use super::faults::{HoldFault, has_fault};
use super::quorum_address::{HoldStage, QuorumAddress};
use super::release_proof::ipv6_mapped;
use super::{Assignment, Fitness, HoldSettings, NodeId, Rank, ReleaseReason, fingerprint};
use crate::sys::clock::Instant;
use std::cmp::Reverse;
use std::time::Duration;

/// How long nodes leave a new address to the raft leader, which can choose the best node for it.
const FIRST_ASSIGNMENT_WAIT: Duration = Duration::from_secs(2);
/// Extra wait for a new Service, in leases, even if it is already assigned. The leader and the assigned
/// node may learn about it later than this one. That delay grows with the number of Services, like the
/// lease.
const SERVICE_WAIT_LEASES: u32 = 6;

/// What a node does about an address.
#[derive(Clone, Debug, PartialEq)]
pub enum HoldStep {
    Request(Rank),
    /// Order the keeper to remove the address.
    Release(ReleaseReason),
    /// Stop requesting the address, because another node goes first.
    Yield,
    /// Do nothing before this time, or before something else changes.
    Wait(Option<Instant>),
}

impl QuorumAddress {
    /// Returns what to do now. `assigned` is the newest committed assignment.
    pub fn next_step(
        &mut self,
        now: Instant,
        assigned: Option<&Assignment>,
        context: &HoldContext,
    ) -> HoldStep {
        self.update_rank(assigned, context);
        let Some(own_hold) = &mut self.own_hold else {
            return self.next_request_step(now, assigned, context);
        };
        let stage = own_hold.stage;
        match stage {
            HoldStage::Holding { until } if own_hold.is_finishing => {
                if now >= until {
                    own_hold.stage = HoldStage::Releasing; // the keeper removes it by itself
                }
                HoldStep::Wait(Some(until).filter(|until| now < *until))
            }
            HoldStage::Requesting if self.should_yield(now, assigned, context) => HoldStep::Yield,
            HoldStage::Holding { until } => self
                .release_reason(now, until, context)
                .map_or(HoldStep::Wait(Some(until)), HoldStep::Release),
            HoldStage::Requesting | HoldStage::Releasing => HoldStep::Wait(None),
        }
    }

    /// Bases this node's hold or request on a newer assignment.
    fn update_rank(&mut self, assigned: Option<&Assignment>, context: &HoldContext) {
        let Some(own_hold) = &mut self.own_hold else { return };
        let Some(newest) = assigned.filter(|newest| newest.id > own_hold.rank.assignment) else {
            return;
        };
        // Members refuse requests that are based on an older assignment than the newest one they
        // know. So a changed request is urgent.
        if context.is_assigned_here(newest) {
            own_hold.rank = Rank {
                assignment: newest.id.clone(),
                takeover_count: 0,
                node: context.settings.me.clone(),
            };
            own_hold.is_urgent |= own_hold.is_requesting();
        } else if own_hold.is_requesting()
            && own_hold.rank.takeover_count > 0
            && !has_fault(HoldFault::OutdatedRank)
        {
            own_hold.rank.assignment = newest.id.clone();
            own_hold.is_urgent = true;
        }
    }

    /// Returns the highest-ranked request of another node that this member or others refused
    /// recently.
    fn best_competitor(&self, now: Instant, context: &HoldContext) -> Option<&Rank> {
        let refused_here =
            self.promise.refused_since(context.stale_before(now)).map(|r| &r.request.rank);
        let refused_elsewhere = self.own_hold.as_ref().and_then(|own| own.best_refused.as_ref());
        refused_here.max(refused_elsewhere).filter(|rank| rank.node != context.settings.me)
    }

    /// Returns why a holder has to release the address now.
    ///
    /// It yields only to the node of a newer assignment, and only when that node requests the
    /// address.
    fn release_reason(
        &self,
        now: Instant,
        until: Instant,
        context: &HoldContext,
    ) -> Option<ReleaseReason> {
        let own_rank = self.own_hold.as_ref().map(|own| &own.rank)?;
        let is_reassigned = |rank: &&Rank| {
            rank.takeover_count == 0 && rank.assignment > own_rank.assignment
                || has_fault(HoldFault::YieldToAnyone) && *rank > own_rank
        };
        match self.best_competitor(now, context).filter(is_reassigned) {
            _ if self.preference.is_none() => Some(ReleaseReason::NotConfigured),
            _ if self.fitness == Fitness::Broken => Some(ReleaseReason::NodeUnfit),
            _ if now >= until => Some(ReleaseReason::NoMajority),
            Some(rank) => Some(ReleaseReason::Reassigned(rank.node.clone())),
            None => None,
        }
    }

    /// Returns true if this node should stop requesting the address.
    fn should_yield(
        &self,
        now: Instant,
        assigned: Option<&Assignment>,
        context: &HoldContext,
    ) -> bool {
        let Some(rank) = self.own_hold.as_ref().map(|own| &own.rank) else { return false };
        let is_outranked = self.best_competitor(now, context).is_some_and(|other| other > rank);
        let has_new_holder =
            rank.takeover_count > 0 && self.holder_heard_since(context.stale_before(now)).is_some();
        let is_reassigned = rank.takeover_count == 0
            && !assigned.is_some_and(|assigned| context.is_assigned_here(assigned));
        is_outranked || has_new_holder || is_reassigned || !self.can_request(now, context)
    }

    /// Returns true if this node may request the address at all.
    fn can_request(&self, now: Instant, context: &HoldContext) -> bool {
        self.preference.is_some() && self.fitness > Fitness::Barred && context.may_request(now)
    }

    fn next_request_step(
        &self,
        now: Instant,
        assigned: Option<&Assignment>,
        context: &HoldContext,
    ) -> HoldStep {
        if !self.can_request(now, context) {
            return HoldStep::Wait(None);
        }
        let (due, rank) = match assigned.filter(|assigned| context.is_assigned_here(assigned)) {
            Some(own_assignment) => self.plan_assigned_request(now, own_assignment, context),
            None if has_fault(HoldFault::NoTakeOver) && assigned.is_some() => {
                return HoldStep::Wait(None);
            }
            // It doesn't hear other holders, so it can't know that one is lost.
            None if context.is_nonvoting() => return HoldStep::Wait(None),
            // The usual case, in which nothing else has to be calculated.
            None if now < self.free_at(context) => {
                return HoldStep::Wait(Some(self.free_at(context)));
            }
            None => self.plan_takeover(now, assigned, context),
        };
        let due = due.max(self.retry_after);
        if now >= due { HoldStep::Request(rank) } else { HoldStep::Wait(Some(due)) }
    }

    /// Returns when to request an address that is assigned to this node: immediately, unless the
    /// node of a newer assignment has or requests it.
    fn plan_assigned_request(
        &self,
        now: Instant,
        own_assignment: &Assignment,
        context: &HoldContext,
    ) -> (Instant, Rank) {
        let stale_before = context.stale_before(now);
        let holder = self
            .holder_heard_since(stale_before)
            .filter(|holder| holder.assignment >= own_assignment.id)
            .map(|holder| holder.heard_at);
        let competitor = self
            .promise
            .refused_since(stale_before)
            .filter(|refused| refused.request.rank.assignment > own_assignment.id)
            .map(|refused| refused.refused_at);
        let due = holder.max(competitor).map(|at| at + context.heartbeat_timeout());
        let rank = Rank {
            assignment: own_assignment.id.clone(),
            takeover_count: 0,
            node: context.settings.me.clone(),
        };
        (due.unwrap_or_default(), rank)
    }

    /// Returns when to replace a lost holder: once the promise to it has ended and no other node
    /// requests the address.
    fn plan_takeover(
        &self,
        now: Instant,
        assigned: Option<&Assignment>,
        context: &HoldContext,
    ) -> (Instant, Rank) {
        let last_holder = self.promise.promised_rank();
        let competitor = self.promise.refused_since(context.stale_before(now));
        let others_done_at = self
            .holder
            .as_ref()
            .map(|holder| holder.heard_at)
            .max(competitor.map(|refused| refused.refused_at))
            .map(|at| at + context.heartbeat_timeout())
            .max(self.reserved_until(now, context));
        let due = (self.free_at(context) + self.takeover_delay(now, context))
            .max(others_done_at.unwrap_or_default());
        // The last holder may have known a newer committed assignment than this node does. An
        // assignment that isn't even in the log was made up.
        let newest_known = self
            .newest_assignment
            .as_ref()
            .map(|(newest, _)| newest.id.clone())
            .unwrap_or_default();
        let inherited =
            last_holder.map(|rank| rank.assignment.clone().min(newest_known)).unwrap_or_default();
        let committed = assigned.map(|assigned| assigned.id.clone()).unwrap_or_default();
        let rank = Rank {
            assignment: committed.max(inherited),
            takeover_count: last_holder.map_or(0, |rank| rank.takeover_count).saturating_add(1),
            node: context.settings.me.clone(),
        };
        (due, rank)
    }

    /// Returns when this node may request an address that isn't assigned to it, if no other node
    /// does: when the promise to the last holder has ended.
    fn free_at(&self, context: &HoldContext) -> Instant {
        self.promise.ends_at().unwrap_or_default().max(self.earliest_request(context))
    }

    /// Returns when this node may first request an address that isn't assigned to it.
    fn earliest_request(&self, context: &HoldContext) -> Instant {
        let ready_at =
            self.configured_since.max(context.quiet_start.until()).max(context.first_takeover);
        let is_new =
            || self.promise.ends_at().is_none() && !context.consensus.ever_held.contains(&self.ip);
        if self.is_service() && is_new() {
            ready_at + FIRST_ASSIGNMENT_WAIT + context.settings.lease * SERVICE_WAIT_LEASES
        } else if self.newest_assignment.is_some()
            || self.preference_index(&context.settings.me) == 0
        {
            ready_at
        } else {
            ready_at + FIRST_ASSIGNMENT_WAIT
        }
    }

    /// Returns until when the address is reserved for the assigned node.
    ///
    /// A node that is reachable and fit gets one lease after the assignment, or after the address
    /// was added to the configuration.
    fn reserved_until(&self, now: Instant, context: &HoldContext) -> Option<Instant> {
        let (assigned, first_seen) = self.newest_assignment.as_ref()?;
        let peer = active_peer(&assigned.to, now, context)?;
        let can_take_it =
            peer.info.run == assigned.run && peer.info.fitness_for(self.ip) > Fitness::Barred;
        can_take_it.then_some(self.configured_since.max(*first_seen) + context.settings.lease)
    }

    /// Returns how long this node waits for others that could replace the lost holder.
    fn takeover_delay(&self, now: Instant, context: &HoldContext) -> Duration {
        let HoldSettings { me, heartbeat, lease, .. } = &context.settings;
        let lost_holder = self.promise.promised_rank().map(|rank| &rank.node);
        let own_order = self.takeover_order(me, self.fitness);
        let goes_first = |other: &&NodeId| {
            let fitness = active_peer(other, now, context)
                .filter(|peer| peer.info.awake)
                .map_or(Fitness::Broken, |peer| peer.info.fitness_for(self.ip));
            fitness > Fitness::Barred
                && Some(*other) != lost_holder
                && self.takeover_order(other, fitness) < own_order
        };
        let nodes_before = context.other_voters.iter().filter(goes_first).count() as u32;
        let mut delay = *heartbeat / 5 * nodes_before;
        if lost_holder == Some(me) {
            delay += *lease / 2;
        }
        if self.fitness == Fitness::Poor {
            delay += *lease;
        }
        delay
    }

    /// Returns a key that sorts the nodes that could replace a lost holder. The least goes first.
    ///
    /// Fitness counts most, then the configured preference, then the assignment. The hash at the
    /// end spreads the addresses of a lost node over the others, but keeps groups together.
    fn takeover_order(
        &self,
        node: &NodeId,
        fitness: Fitness,
    ) -> (Reverse<Fitness>, usize, bool, u64) {
        let is_assigned =
            self.newest_assignment.as_ref().is_some_and(|(assigned, _)| assigned.to == *node);
        let group = self.preference.as_ref().and_then(|preference| preference.group);
        let address_and_node =
            ipv6_mapped(group.unwrap_or(self.ip)).octets().into_iter().chain(node.as_str().bytes());
        let hash = fingerprint(address_and_node);
        (Reverse(fitness), self.preference_index(node), !is_assigned, hash)
    }

    /// Returns the node's position in the list of preferred nodes. Other nodes come after them.
    fn preference_index(&self, node: &NodeId) -> usize {
        self.preference
            .as_ref()
            .and_then(|preference| preference.preferred_nodes.iter().position(|id| id == node))
            .unwrap_or(usize::MAX)
    }
}

/// Returns what `node` last reported, unless it has been silent for too long.
fn active_peer<'a>(node: &NodeId, now: Instant, context: &'a HoldContext) -> Option<&'a HoldPeer> {
    context.peers.get(node).filter(|peer| peer.is_active(now))
}
