//! Decides which node should have each address. The raft leader writes the result to the log.
//!
//! An address stays where it is unless its holder fails, a user moves it, or the configuration
//! prefers another node. Pure: it takes facts and the time, and returns commands.

use super::cluster_state::ClusterState;
use super::types::{Assignment, AssignmentReason, ClusterCommand, EntryId, NodeId};
use kube_vip_holds::{Fitness, MAX_NODE_ADDRESSES};
use kube_vip_sys::clock::Instant;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

/// How long the first assignment waits for a preferred node that can't have the address yet. It may
/// still be starting.
const PREFERRED_NODE_WAIT: Duration = Duration::from_millis(500);

/// How long a preferred node must be ready before an address moves there from another node. The
/// time doubles each time that the node fails again.
const PREFERRED_READY_TIME: Duration = Duration::from_secs(10);
/// Maximum number of doublings.
const MAX_DOUBLINGS: u32 = 6;

/// A running node sends something at least this often, or within two leases.
const MIN_NODE_TIMEOUT: Duration = Duration::from_millis(1500);

/// Settings for the placement.
#[derive(Clone, Copy, Debug)]
pub struct PlacementRules {
    pub lease: Duration,
    /// The longest promise. A lost holder may keep an address for this long.
    pub max_promise: Duration,
    /// How long a new leader waits before it assigns an address for the first time. Meanwhile, the
    /// nodes check if another machine on the network is using it.
    pub first_assignment_delay: Duration,
}

impl PlacementRules {
    /// Returns how long a node may send nothing before it counts as lost.
    pub fn node_timeout(&self) -> Duration {
        MIN_NODE_TIMEOUT.max(self.lease * 2)
    }
}

/// What the leader knows at the moment.
#[derive(Clone, Debug)]
pub struct PlacementFacts<'a> {
    pub me: &'a NodeId,
    /// All members, with and without a vote.
    pub nodes: &'a [PlacementNode],
    pub addresses: &'a [PlacementAddress],
    pub state: &'a ClusterState,
    /// The newest assignments in the log, committed or not.
    pub newest_assignments: &'a BTreeMap<IpAddr, Assignment>,
}

impl PlacementFacts<'_> {
    /// Returns the other addresses of its group.
    pub fn rest_of_group(&self, address: IpAddr) -> impl Iterator<Item = IpAddr> {
        let known = self.addresses.iter().find(|known| known.address == address);
        let group = known.and_then(|known| known.group);
        let is_together = move |other: &&PlacementAddress| {
            group.is_some() && other.group == group && other.address != address
        };
        self.addresses.iter().filter(is_together).map(|other| other.address)
    }
}

#[derive(Clone, Debug)]
pub struct PlacementNode {
    pub id: NodeId,
    /// A voter takes over an address from a lost holder by itself. Other nodes only request what is
    /// assigned to them.
    pub votes: bool,
    pub run: u64,
    /// It sent something within [`PlacementRules::node_timeout`], and its quiet start is over.
    pub awake: bool,
    /// Its last process that was stopped in order.
    pub stopped_run: Option<u64>,
}

#[derive(Clone, Debug)]
pub struct PlacementAddress {
    pub address: IpAddr,
    /// The preferred nodes, in order of preference.
    pub preferred_nodes: Vec<NodeId>,
    /// The first address of its group. All addresses of a group belong on the same node.
    pub group: Option<IpAddr>,
    /// It belongs to a Kubernetes Service, so it isn't assigned to a node that has
    /// [`MAX_NODE_ADDRESSES`].
    pub is_service: bool,
    /// How long a holder may take to finish its connections before it gives up the address.
    pub max_release_time: Duration,
    /// The node that reported itself as the holder within the last lease.
    pub holder: Option<NodeId>,
    /// The assignment that the holder refers to.
    pub held_assignment: EntryId,
    /// This node has promised it to a node. Without a holder, that is the promise to the last one.
    pub is_promised: bool,
    /// How well each node could serve the address, in the order of `nodes`. May be empty if the
    /// address is settled.
    pub fitness: Vec<Fitness>,
    /// The assigned node holds it, is fit, and no node is preferred to it. Then nothing has to be
    /// decided, and most addresses are in this state.
    pub is_settled: bool,
}

/// Decides where addresses should be, while this node is the leader. Remembers how long the current
/// situation has lasted.
#[derive(Clone, Debug, Default)]
pub struct Placement {
    history: BTreeMap<IpAddr, Box<PlacementHistory>>,
}

#[derive(Clone, Debug)]
struct PlacementHistory {
    /// When this leader learned of the address.
    known_since: Instant,
    holder: Option<NodeId>,
    holder_since: Instant,
    assigned: Option<EntryId>,
    assigned_since: Instant,
    /// The nodes that the configuration prefers to the holder, and since when each has been ready.
    ready_since: BTreeMap<NodeId, Instant>,
}

/// One address with everything that is known about it.
struct PlacementCase<'a, 'l> {
    facts: &'a PlacementFacts<'a>,
    address: &'a PlacementAddress,
    /// Number of addresses assigned to each node.
    address_counts: &'l BTreeMap<NodeId, usize>,
    /// Where the rest of its group is or goes, and why this address has to follow.
    group_node: Option<(&'a PlacementNode, AssignmentReason)>,
}

impl Placement {
    /// Returns the assignments to write now. Call this whenever something has changed, and every
    /// lease.
    pub fn plan_assignments(
        &mut self,
        rules: &PlacementRules,
        now: Instant,
        facts: &PlacementFacts,
    ) -> Vec<ClusterCommand> {
        let voters = || facts.nodes.iter().filter(|node| node.votes);
        if voters().filter(|node| node.awake).count() * 2 <= voters().count() {
            // this leader may be cut off, so it can't conclude anything from a missing holder
            self.history.clear();
            return Vec::new();
        }
        let known: BTreeSet<IpAddr> = facts.addresses.iter().map(|a| a.address).collect();
        self.history.retain(|address, _| known.contains(address));
        let mut address_counts = BTreeMap::new();
        facts
            .newest_assignments
            .values()
            .for_each(|assignment| *address_counts.entry(assignment.to.clone()).or_default() += 1);
        // Addresses that go to the same node for the same reason share a command.
        let mut moves = BTreeMap::<_, Vec<IpAddr>>::new();
        // The first address of a group that has a holder decides where the others go.
        let held = facts.addresses.iter().filter(|address| address.holder.is_some());
        let free = facts.addresses.iter().filter(|address| address.holder.is_none());
        let mut group_nodes: Vec<(IpAddr, (&PlacementNode, AssignmentReason))> = Vec::new();
        for address in held.chain(free) {
            let mut case =
                PlacementCase { facts, address, address_counts: &address_counts, group_node: None };
            let group_node = group_nodes
                .iter()
                .find(|(group, _)| address.group == Some(*group))
                .map(|(_, group_node)| *group_node);
            case.group_node =
                group_node.filter(|(node, _)| node.awake && case.fitness(node) > Fitness::Barred);
            let plan = self.plan_address(rules, now, &case);
            if let (Some(group), None) = (address.group, group_node) {
                let holder = case.find_node(address.holder.as_ref());
                let node = plan.or(holder.map(|holder| (holder, AssignmentReason::Together)));
                group_nodes.extend(node.map(|node| (group, node)));
            }
            let Some((to, reason)) = plan else { continue };
            if let Some(previous) = facts.newest_assignments.get(&address.address) {
                address_counts.entry(previous.to.clone()).and_modify(|count| *count -= 1);
            }
            *address_counts.entry(to.id.clone()).or_default() += 1;
            moves.entry((reason, to.id.clone(), to.run)).or_default().push(address.address);
        }
        let command =
            |((reason, to, run), addresses)| ClusterCommand::Assign { addresses, to, run, reason };
        moves.into_iter().map(command).collect()
    }

    fn plan_address<'a>(
        &mut self,
        rules: &PlacementRules,
        now: Instant,
        case: &PlacementCase<'a, '_>,
    ) -> Option<(&'a PlacementNode, AssignmentReason)> {
        let new_history = || {
            Box::new(PlacementHistory {
                known_since: now,
                holder: None,
                holder_since: now,
                assigned: case.assigned().map(|assignment| assignment.id.clone()),
                assigned_since: now,
                ready_since: BTreeMap::new(),
            })
        };
        let history = self.history.entry(case.address.address).or_insert_with(new_history);
        history.record_changes(now, case);
        if case.address.is_settled || case.is_being_written() {
            return None;
        }
        let Some(holder) = case.find_node(case.address.holder.as_ref()) else {
            return case.plan_without_holder(rules, now, history);
        };
        if case.fitness(holder) == Fitness::Broken {
            // It releases the address by itself, and the next node takes it over faster than it could
            // be assigned. An assignment now would move the address a second time.
            return None;
        }
        let release_time = if case.is_held_under_newest() {
            Duration::ZERO
        } else {
            case.address.max_release_time
        };
        let is_recent = now - history.assigned_since < rules.lease * 2 + release_time;
        if is_recent && !case.is_assigned_to(holder) && case.can_assigned_take() {
            return None; // the address is still moving there
        }
        let preferred = history.settled_preferred(now, case, holder);
        let better = match case.group_node {
            Some(group_node) => Some(group_node).filter(|(node, _)| node.id != holder.id),
            None => case.find_fitter(holder).or(preferred),
        };
        match better {
            // The assigned node gets the address as soon as it asks for it. A holder that took it
            // over under this very assignment isn't asked to give it up, so that needs a new one.
            Some((node, _)) if case.is_assigned_to(node) && !case.is_held_under_newest() => None,
            Some(better) => Some(better),
            None if case.is_assigned_to(holder) || now - history.holder_since < rules.lease * 2 => {
                None
            }
            None => Some((holder, case.takeover_reason())),
        }
    }
}

impl PlacementHistory {
    fn record_changes(&mut self, now: Instant, case: &PlacementCase) {
        if self.holder != case.address.holder {
            (self.holder, self.holder_since) = (case.address.holder.clone(), now);
        }
        let assigned = case.assigned().map(|assigned| assigned.id.clone());
        if self.assigned != assigned {
            (self.assigned, self.assigned_since) = (assigned, now);
        }
    }

    /// Returns the best preferred node, once it has been ready for long enough.
    ///
    /// A node that just started may fail again. The more often that has happened, the longer this
    /// waits. Meanwhile, the address may move to the next node in the list.
    fn settled_preferred<'a>(
        &mut self,
        now: Instant,
        case: &PlacementCase<'a, '_>,
        holder: &PlacementNode,
    ) -> Option<(&'a PlacementNode, AssignmentReason)> {
        let preferred = case.find_preferred(holder);
        let since = |node: &PlacementNode| self.ready_since.get(&node.id).copied().unwrap_or(now);
        self.ready_since = preferred.iter().map(|node| (node.id.clone(), since(node))).collect();
        let is_settled = |node: &PlacementNode| {
            now - self.ready_since[&node.id] >= ready_time(case.failure_count(node))
        };
        preferred
            .into_iter()
            .find(|node| case.failure_count(node) < 2 || is_settled(node))
            .filter(|node| is_settled(node))
            .map(|node| (node, AssignmentReason::Preferred))
    }
}

/// Returns how long a preferred node must be ready before an address returns there, if it has failed
/// this many times in a row.
pub fn ready_time(failure_count: u32) -> Duration {
    PREFERRED_READY_TIME * (1 << failure_count.saturating_sub(1).min(MAX_DOUBLINGS))
}

impl<'a> PlacementCase<'a, '_> {
    fn find_node(&self, id: Option<&NodeId>) -> Option<&'a PlacementNode> {
        self.facts.nodes.iter().find(|node| Some(&node.id) == id)
    }

    fn assigned(&self) -> Option<&'a Assignment> {
        self.facts.newest_assignments.get(&self.address.address)
    }

    /// Returns why the assigned node doesn't have the address any more.
    fn takeover_reason(&self) -> AssignmentReason {
        let Some(assigned) = self.assigned() else { return AssignmentReason::TookOver };
        match self.find_node(Some(&assigned.to)) {
            Some(node) if node.stopped_run == Some(assigned.run) => AssignmentReason::Stopped,
            Some(node)
                if node.awake
                    && node.run == assigned.run
                    && self.fitness(node) == Fitness::Broken =>
            {
                AssignmentReason::Unfit
            }
            _ => AssignmentReason::TookOver,
        }
    }

    /// Returns true if the assigned node is able to take the address.
    fn can_assigned_take(&self) -> bool {
        self.candidates().into_iter().any(|node| self.is_assigned_to(node))
    }

    /// Returns true if the newest assignment isn't committed yet.
    fn is_being_written(&self) -> bool {
        let newest = self.assigned().map(|newest| &newest.id);
        newest != self.facts.state.assignments.get(&self.address.address).map(|record| &record.id)
    }

    fn is_held_under_newest(&self) -> bool {
        self.assigned().is_some_and(|newest| newest.id <= self.address.held_assignment)
    }

    fn is_assigned_to(&self, node: &PlacementNode) -> bool {
        self.assigned().is_some_and(|a| a.to == node.id && a.run == node.run)
    }

    fn fitness(&self, node: &PlacementNode) -> Fitness {
        let index = self.facts.nodes.iter().position(|other| other.id == node.id);
        index.map_or(Fitness::Broken, |index| self.fitness_at(index, node))
    }

    /// Does the same for the node at this index.
    fn fitness_at(&self, index: usize, node: &PlacementNode) -> Fitness {
        let own = self.address.fitness.get(index).copied().unwrap_or_default();
        let is_barred = self.facts.state.cordoned.contains(&node.id) || self.lacks_room(node);
        if is_barred { own.min(Fitness::Barred) } else { own }
    }

    /// Returns true if the node has too many other addresses to take this one.
    fn lacks_room(&self, node: &PlacementNode) -> bool {
        self.address.is_service
            && self.address_count(node) >= MAX_NODE_ADDRESSES
            && self.address.holder.as_ref() != Some(&node.id)
            && self.assigned().is_none_or(|assigned| assigned.to != node.id)
    }

    /// Returns the number of addresses that are assigned to the node.
    fn address_count(&self, node: &PlacementNode) -> usize {
        self.address_counts.get(&node.id).copied().unwrap_or(0)
    }

    /// Returns how often in a row the node has failed soon after it got the address.
    fn failure_count(&self, node: &PlacementNode) -> u32 {
        self.facts.state.failures(self.address.address, &node.id).0
    }

    /// Returns the node's position in the list of preferred nodes. Others come after all of those.
    fn preference_index(&self, node: &PlacementNode) -> usize {
        self.address.preferred_nodes.iter().position(|id| *id == node.id).unwrap_or(usize::MAX)
    }

    /// Returns the nodes that could take the address, best first.
    ///
    /// The order is: fitness, the rest of its group, repeated failures, preference, number of
    /// addresses, the leader itself, node id.
    fn candidates(&self) -> Vec<&'a PlacementNode> {
        let has_failed = self.facts.state.has_failed(self.address.address);
        let rank = |(index, node): (usize, &'a PlacementNode)| {
            let fitness = self.fitness_at(index, node);
            let failure_count = if has_failed { self.failure_count(node) } else { 0 };
            let rank = (
                Reverse(fitness),
                self.group_node.is_none_or(|(group_node, _)| group_node.id != node.id),
                ready_time(failure_count),
                self.preference_index(node),
                self.address_count(node),
                node.id != *self.facts.me,
                &node.id,
            );
            (node.awake && fitness > Fitness::Barred).then_some((rank, node))
        };
        let mut all: Vec<_> = self.facts.nodes.iter().enumerate().filter_map(rank).collect();
        all.sort_unstable_by_key(|(rank, _)| *rank);
        all.into_iter().map(|(_, node)| node).collect()
    }

    /// Finds a node for an address without a holder.
    fn plan_without_holder(
        &self,
        rules: &PlacementRules,
        now: Instant,
        history: &PlacementHistory,
    ) -> Option<(&'a PlacementNode, AssignmentReason)> {
        let Some(assigned) = self.assigned() else {
            let known = now - history.known_since;
            if known < rules.first_assignment_delay {
                return None;
            }
            let best = self.candidates().first().copied()?;
            let is_better_starting = self
                .facts
                .nodes
                .iter()
                .any(|node| self.preference_index(node) < self.preference_index(best));
            return (!is_better_starting || known >= PREFERRED_NODE_WAIT)
                .then_some((best, AssignmentReason::First));
        };
        let is_other = |node: &PlacementNode| node.id != assigned.to || node.run != assigned.run;
        let has_waited = now - history.holder_since
            >= rules.node_timeout() + rules.lease * 2 + rules.max_promise;
        let is_fit_voter = |node: &PlacementNode| {
            node.votes && node.awake && is_other(node) && self.fitness(node) == Fitness::Fit
        };
        if !has_waited && self.facts.nodes.iter().any(is_fit_voter) {
            return None; // the usual case, which has to be fast with a thousand addresses
        }
        let mut candidates = self.candidates();
        candidates.retain(|node| is_other(node));
        let best = candidates.first().copied()?;
        // Voters take the address as soon as the promises to the last holder have expired. But if
        // only nodes without a vote can serve it well, they wait for an assignment.
        let can_voter_take =
            candidates.iter().any(|node| node.votes && self.fitness(node) == self.fitness(best));
        if !can_voter_take
            && !self.address.is_promised
            && now - history.assigned_since >= rules.lease * 2
        {
            return Some((best, self.takeover_reason()));
        }
        has_waited.then_some((best, AssignmentReason::Silent))
    }

    /// Finds a node that can serve the address better than the holder.
    fn find_fitter(&self, holder: &PlacementNode) -> Option<(&'a PlacementNode, AssignmentReason)> {
        if self.fitness(holder) == Fitness::Fit {
            return None;
        }
        let best = self
            .candidates()
            .into_iter()
            .next()
            .filter(|best| self.fitness(best) > self.fitness(holder))?;
        let cordoned = self.facts.state.cordoned.contains(&holder.id);
        Some((best, if cordoned { AssignmentReason::Cordoned } else { AssignmentReason::Unfit }))
    }

    /// Finds the nodes that can serve the address as well as the holder, and that the configuration
    /// prefers, best first. A user's order has priority over the configuration.
    fn find_preferred(&self, holder: &PlacementNode) -> Vec<&'a PlacementNode> {
        let ordered = self
            .facts
            .state
            .assignments
            .get(&self.address.address)
            .is_some_and(|record| record.reason == AssignmentReason::Order);
        if self.address.preferred_nodes.is_empty() || ordered && self.is_assigned_to(holder) {
            return Vec::new();
        }
        let mut preferred = self.candidates();
        preferred.retain(|node| {
            self.fitness(node) >= self.fitness(holder)
                && self.preference_index(node) < self.preference_index(holder)
        });
        preferred.sort_by_key(|node| self.preference_index(node));
        preferred
    }
}

/// Checks a move that a user ordered, to node `to` or to the best other one. Returns that node, and
/// the random number of its process.
///
/// # Errors
/// Why the address can't move there. The text is for the user.
pub fn plan_ordered_move(
    facts: &PlacementFacts,
    address: IpAddr,
    to: Option<&NodeId>,
) -> Result<(NodeId, u64), String> {
    let known = facts.addresses.iter().find(|known| known.address == address);
    let known = known.ok_or_else(|| {
        format!("{address} is not in the configuration of the leader, {}", facts.me)
    })?;
    let case =
        PlacementCase { facts, address: known, address_counts: &BTreeMap::new(), group_node: None };
    let holder = known.holder.as_ref();
    let found = match to {
        Some(to) if holder == Some(to) => return Err(format!("{to} already has {address}")),
        Some(to) => case
            .find_node(Some(to))
            .ok_or_else(|| format!("{to} is not a member of this cluster"))?,
        None => {
            let other = case.candidates().into_iter().find(|node| Some(&node.id) != holder);
            other.ok_or_else(|| format!("no other node can take {address} at the moment"))?
        }
    };
    if !found.awake {
        return Err(format!(
            "{} does not answer, or has just started: try again in a few seconds",
            found.id
        ));
    }
    match case.fitness(found) {
        Fitness::Broken => Err(format!(
            "{} can't take {address}: its network link is down, a required service fails, or it is stopping",
            found.id
        )),
        Fitness::Barred if facts.state.cordoned.contains(&found.id) => {
            Err(format!("{} is cordoned", found.id))
        }
        Fitness::Barred => {
            Err(format!("{} takes no addresses: its configuration says so", found.id))
        }
        Fitness::Poor
            if case
                .find_node(holder)
                .is_some_and(|holder| case.fitness(holder) > Fitness::Poor) =>
        {
            Err(format!(
                "{} can't serve {address}: the service behind it doesn't answer there, or that node doesn't \
                 hear the holder in the network of the address. `kube-vip status` there says which",
                found.id
            ))
        }
        _ => Ok((found.id.clone(), found.run)),
    }
}

/// Returns true if a node other than `holder` could take the address.
///
/// `serves`: it must also be able to serve the address, unless the holder can't either.
pub fn can_leave(facts: &PlacementFacts, address: IpAddr, holder: &NodeId, serves: bool) -> bool {
    facts.addresses.iter().filter(|known| known.address == address).any(|address| {
        let case =
            PlacementCase { facts, address, address_counts: &BTreeMap::new(), group_node: None };
        let can_serve = |node: &PlacementNode| case.fitness(node) > Fitness::Poor;
        let must_serve = serves && case.find_node(Some(holder)).is_some_and(can_serve);
        case.candidates()
            .into_iter()
            .any(|node| node.id != *holder && (can_serve(node) || !must_serve))
    })
}

#[cfg(test)]
mod tests;
