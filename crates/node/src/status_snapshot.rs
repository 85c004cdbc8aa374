//! Collects what `kube-vip status` shows. The log and systemd use the same information.

use super::Node;
use super::address::{LocalAddress, Obstacle};
use super::cluster::Cluster;
use super::core::NodeCore;
use super::daemon::Daemon;
use super::settings;
use kube_vip_config::VipConfig;
use kube_vip_cluster::consensus::placement;
use kube_vip_cluster::consensus::{
    AssignmentReason, ClusterState, Consensus, HistoryEntry, HistoryEvent, NodeReport,
};
use kube_vip_holds::{Fitness, MAX_NODE_ADDRESSES, NodeId};
use kube_vip_keeper::frames::format_mac;
use kube_vip_cluster::peers::PeerView;
use kube_vip_cluster::peers::frame::to_printable;
use kube_vip_sys::runtime::{self, now};
use kube_vip_status::{
    AddressStatus, ChangeStatus, MoveStatus, NodeStatus, PeerStatus, explanation, outlook,
};
use kube_vip_sys::clock::{Instant, wall_time};
use kube_vip_sys::host;
use std::net::IpAddr;
use std::time::Duration;

/// How long to wait for the balancer's counters. If it is too busy, the status lacks them.
const COUNTERS_TIMEOUT: Duration = Duration::from_secs(1);
/// A holder from which nothing was received for this time is lost.
const HOLDER_CONTACT_TIMEOUT: Duration = Duration::from_secs(3);

impl Daemon {
    /// Returns the complete status.
    pub(super) async fn status_snapshot(&self) -> NodeStatus {
        let balancers =
            runtime::timeout(COUNTERS_TIMEOUT, self.balancer.counters()).await.unwrap_or_default();
        self.node.update_reports().await;
        let mut status = self.node_snapshot();
        status.version = env!("CARGO_PKG_VERSION").to_string();
        status.witness = self.config.witness;
        status.off_parts = self.off_parts.describe();
        self.node.add_moves(&mut status);
        for address in &mut status.addresses {
            let problems: Vec<String> = self
                .failing_services
                .borrow()
                .iter()
                .filter(|failing| failing.address.to_string() == address.address)
                .filter_map(|failing| failing.reason.clone())
                .chain(self.node.unit_problem(&address.address))
                .collect();
            address.service_problem = (!problems.is_empty()).then(|| problems.join("; "));
        }
        #[cfg(feature = "kubernetes")]
        {
            let without_pod = self.addresses_without_local_pod();
            for address in status.addresses.iter_mut().filter(|address| address.held) {
                if address.address.parse().is_ok_and(|ip| without_pod.contains(&ip)) {
                    address.service_problem = Some("this node has no ready Pod of it".to_owned());
                }
            }
        }
        status.uptime_ms = to_millis(now() - self.started);
        status.balancers = balancers;
        if status.config_problem.is_none() || self.running.borrow().file_problem.is_some() {
            status.config_problem = self.unused_changes().await;
        }
        status
    }

    /// Returns the status without the balancer's counters and other slow parts.
    pub(super) fn node_snapshot(&self) -> NodeStatus {
        let status = self.node.node_snapshot(now());
        let is_lost = |address: &IpAddr| {
            !status.majority && self.had_own_address && !host::list_addresses().contains(address)
        };
        let lost_address = Some(self.node.address).filter(is_lost);
        if self.node.lost_address.replace(lost_address) == lost_address {
            return status;
        }
        self.node.node_snapshot(now())
    }
}

/// The holder of an address as far as this node knows, and since when.
pub(super) struct KnownHolder {
    holder: Option<NodeId>,
    since: Instant,
}

impl KnownHolder {
    /// `last_held` is when an earlier holder was last known to hold the address.
    fn update(&mut self, now: Instant, holder: Option<&NodeId>, last_held: Option<Instant>) {
        if self.holder.as_ref() != holder {
            let since = last_held.filter(|_| holder.is_none()).unwrap_or(now);
            *self = Self { holder: holder.cloned(), since };
        }
    }
}

impl Node {
    /// Adds the last moves of each address to a [`Node::node_snapshot`].
    pub fn add_moves(&self, status: &mut NodeStatus) {
        let Some(state) = self.consensus().map(Consensus::state) else { return };
        for (status, vip) in status.addresses.iter_mut().zip(&*self.vips.borrow()) {
            status.moves = address_moves(&state, vip.address);
        }
    }

    /// Returns the status of this node and its addresses, without their moves.
    pub fn node_snapshot(&self, now: Instant) -> NodeStatus {
        let mut status = NodeStatus {
            id: self.me.to_string(),
            at: wall_time().as_secs(),
            role: "single".to_string(),
            disk_ok: true,
            ..NodeStatus::default()
        };
        if let Some(cluster) = &self.cluster {
            let differences = cluster.config_differences.borrow();
            let reports = cluster.reports.borrow();
            let peer_status = |peer: &PeerView| PeerStatus {
                file: differences.get(&peer.id).map(|difference| (**difference).clone()),
                ..peer_status(peer, reports.get(&peer.id).map(|peer| &peer.report), now)
            };
            status.peers = self.peers().iter().map(peer_status).collect();
        }
        status.majority = self.has_majority(&status, now);
        if let Some(raft) = self.cluster.as_ref().and_then(Cluster::raft_status) {
            status.role = if self.sender_info().awake { raft.role } else { "quiet" }.to_string();
            if raft.role == "learner" && self.is_joining() {
                status.role = "joining".to_string();
            }
            status.term = raft.term;
            status.leader = raft.leader.map(|id| id.to_string()).filter(|_| status.majority);
            status.disk_ok = raft.is_disk_ok;
            status.stuck = status.majority
                && status.role != "joining"
                && self.consensus().is_some_and(Consensus::is_stuck);
        } else if let Some(vip) = self.vips.borrow().first()
            && let Some(holder) = self.core.borrow().holder(now, vip.address)
        {
            // With a Kubernetes Lease, its holder counts as the leader.
            status.role = if holder.node == self.me { "leader" } else { "follower" }.to_string();
            status.leader = Some(holder.node.to_string());
        }
        status.voters = match self.consensus().map(Consensus::consensus_view) {
            Some(view) if view.members.is_agreed() => {
                view.members.unique_voters().iter().map(ToString::to_string).collect()
            }
            _ => Vec::new(),
        };
        status.lost_address = self.lost_address.get().map(|address| address.to_string());
        status.copy = self.core.borrow().duplicate_mac().map(format_mac);
        status.config_problem =
            self.cluster.as_ref().and_then(|cluster| cluster.config_problem.borrow().clone());
        let loop_delay = self.loop_delay.borrow();
        status.loop_delay_ms = Some(to_millis(loop_delay.longest(now)));
        status.last_delay_us = Some(loop_delay.last().as_micros() as u64);
        let state = self.consensus().map(Consensus::state).unwrap_or_default();
        status.cordoned = state.cordoned.contains(&self.me);
        status.history = state.history.iter().map(change_status).collect();
        status.addresses = self
            .vips
            .borrow()
            .iter()
            .map(|vip| self.address_status(vip, &state, now, &status))
            .collect();
        status.outlook = outlook::predict(&status);
        status
    }

    /// Returns what the other nodes can only learn from this one.
    pub(super) fn own_report(&self) -> NodeReport {
        let (now, core, vips) = (now(), self.core.borrow(), self.vips.borrow());

        let is_connected = |peer: &PeerView| peer_status(peer, None, now).is_reachable();
        let obstacle = |vip: &VipConfig| Some((vip.address, describe_obstacle(&core, &vips, vip)?));
        let held_secs = |(address, local): (&IpAddr, &LocalAddress)| {
            Some((*address, (now - local.held_since?).as_secs()))
        };
        NodeReport {
            connected: self.peers().into_iter().filter(is_connected).map(|p| p.id).collect(),
            obstacles: vips.iter().filter_map(obstacle).collect(),
            held_secs: core.addresses().filter_map(held_secs).collect(),
            held_before_start: self.held_before_start.get(),
            without_holder: vips
                .iter()
                .map(|vip| vip.address)
                .filter(|address| find_holder(&core, now, *address).is_none())
                .collect(),
        }
    }

    /// Returns true if this node can reach a majority of the members. Until they have agreed on a
    /// list of members, half of the configured peers are enough.
    fn has_majority(&self, status: &NodeStatus, now: Instant) -> bool {
        let is_reachable = |id: &str| {
            id == status.id || status.peers.iter().any(|peer| peer.id == id && peer.is_reachable())
        };
        match self.consensus().map(Consensus::consensus_view) {
            Some(view) if view.members.is_agreed() => view
                .members
                .reached_by_majority(|node| is_reachable(node.as_str()).then_some(now))
                .is_some(),
            _ => {
                let reachable = status.peers.iter().filter(|peer| peer.is_reachable()).count();
                reachable * 2 >= status.peers.len()
            }
        }
    }

    /// Returns true if this node waits for the log of its peers, or for a vote that it should get.
    fn is_joining(&self) -> bool {
        let has_log = |peer: &PeerView| peer.says.as_ref().is_some_and(|info| !info.has_no_log);
        self.peers().iter().any(has_log)
            && !self.consensus().is_some_and(Consensus::is_permanent_learner)
    }

    /// Returns true if the leader reports that nobody has the address. A node without a vote doesn't
    /// hear the holders itself.
    fn is_reported_without_holder(&self, address: IpAddr) -> bool {
        let Some(cluster) = &self.cluster else { return false };
        let leader = cluster.raft_status().and_then(|raft| raft.leader);
        let reports = cluster.reports.borrow();
        let report = leader.and_then(|leader| reports.get(&leader)).map(|peer| &peer.report);
        self.consensus().is_some_and(Consensus::is_permanent_learner)
            && report.is_some_and(|report| report.without_holder.contains(&address))
    }

    fn address_status(
        &self,
        vip: &VipConfig,
        state: &ClusterState,
        now: Instant,
        node: &NodeStatus,
    ) -> AddressStatus {
        let core = self.core.borrow();
        let local = core.address(vip.address);
        let other_holder = core.holder(now, vip.address).filter(|holder| holder.node != self.me);
        let holder = if local.is_some_and(|local| local.held_since.is_some()) {
            Some(self.me.clone())
        } else {
            other_holder
                .as_ref()
                .filter(|other| node.majority && now < other.heard_at + HOLDER_CONTACT_TIMEOUT)
                .filter(|_| !self.is_reported_without_holder(vip.address))
                .map(|other| other.node.clone())
        };
        let since = {
            let mut known_holders = self.known_holders.borrow_mut();
            let known = known_holders
                .entry(vip.address)
                .or_insert(KnownHolder { holder: None, since: now });
            let previous_until = core.previous_holder(vip.address).map(|(_, until)| until);
            let last_held = previous_until.max(other_holder.map(|other| other.heard_at));
            known.update(now, holder.as_ref(), last_held);
            node.at.saturating_sub((now - known.since).as_secs())
        };
        let mut status = AddressStatus {
            address: vip.address.to_string(),
            interface: vip.interface.clone(),
            holder: holder.map(|id| id.to_string()),
            moves_with: vip.moves_with().map(|first| first.to_string()),
            wanted_on: state.assignments.get(&vip.address).map(|assigned| assigned.to.to_string()),
            ..AddressStatus::default()
        };
        status.return_delay = self.describe_return_delay(vip, state, node.at, &status);
        // Without a holder, no client reaches any of the servers.
        if !vip.spread.ports.is_empty() && status.holder.is_some() {
            (status.servers, status.spread_problem) = self.spread_status(vip.address);
        }
        match &status.holder {
            Some(id) => {
                // The holder's own measure is right even if clocks were changed since.
                let reported = || {
                    let reports = self.cluster.as_ref()?.reports.borrow();
                    let peer = reports.iter().find(|(peer, _)| peer.as_str() == id)?.1;
                    let held_secs = peer.report.held_secs.get(&vip.address)?;
                    Some(held_secs + (now - peer.received_at).as_secs())
                };
                let held_since = local.and_then(|local| local.held_since);
                let held_secs = held_since.map(|since| (now - since).as_secs()).or_else(reported);
                status.held_since =
                    Some(held_secs.map_or(since, |secs| node.at.saturating_sub(secs)));
            }
            // An isolated node can't know whether another node holds the address.
            None if explanation::explain_isolation(node).is_some() => {}
            None => status.nobody_since = Some(since),
        }
        if let Some(local) = local {
            fill_local_status(&mut status, local, core.fence_errno, now);
            status.obstacle = describe_obstacle(&core, &self.vips.borrow(), vip);
            status.interface_missing = status.link_down && is_interface_missing(vip);
            let unheard = core.unheard_nodes(now, vip.address);
            status.unheard_nodes = unheard.iter().map(ToString::to_string).collect();
            let claimant = match local.held_since {
                Some(_) => local.last_claimant,
                // Until this node has contact with the others, the host may be one of them.
                None => {
                    local.in_use_by().filter(|_| node.leader.is_some() || core.is_single_node())
                }
            };
            status.last_claim = claimant.map(format_mac);
            status.hook_failures =
                self.hook_queues.borrow().get(&vip.address).map_or(0, |queue| queue.failure_count);
        }
        status
    }

    /// Describes until when and why the address doesn't return to a preferred node that failed
    /// repeatedly. The leader decides when it does.
    fn describe_return_delay(
        &self,
        vip: &VipConfig,
        state: &ClusterState,
        unix_secs: u64,
        status: &AddressStatus,
    ) -> Option<String> {
        let (holder, assigned) = (status.holder.as_ref()?, state.assignments.get(&vip.address)?);
        if assigned.reason == AssignmentReason::Order && assigned.to.as_str() == holder {
            return None; // it stays there
        }
        let preferred = settings::preferred_nodes(vip);
        let (node, (count, failed_at)) = preferred
            .iter()
            .take_while(|id| id.as_str() != holder)
            .map(|id| (id, state.failures(vip.address, id)))
            .find(|(_, (count, _))| *count > 1)?;
        let ready_time = placement::ready_time(count).as_secs();
        let left = (failed_at + ready_time).saturating_sub(unix_secs).min(ready_time);
        let earliest = match left {
            0 => String::new(),
            left => format!(", in {} at the earliest", explanation::format_elapsed(left * 1000)),
        };
        Some(format!(
            "{} returns to {node} when that has worked for {}{earliest}, because it failed {count} times in a row. `kube-vip handover {} --to {node}` moves it at once",
            vip.address,
            explanation::format_elapsed(ready_time * 1000),
            vip.address
        ))
    }
}

/// Returns the node that has the address, as far as this one knows.
fn find_holder(core: &NodeCore, now: Instant, address: IpAddr) -> Option<NodeId> {
    let holder = core.holder(now, address)?;
    (now < holder.heard_at + HOLDER_CONTACT_TIMEOUT).then_some(holder.node)
}

fn is_interface_missing(vip: &VipConfig) -> bool {
    !vip.interface.is_empty() && host::find_interface_name(&vip.interface).is_none()
}

/// Returns why this node can't have the address now.
fn describe_obstacle(core: &NodeCore, vips: &[VipConfig], vip: &VipConfig) -> Option<String> {
    let describe = |vip: &VipConfig| {
        let local = core.address(vip.address).filter(|local| !local.only_lacks_probe())?;
        Some(match (local.obstacle()?, &vip.interface[..]) {
            (Obstacle::NoLink, "") => "no interface there is in its network".to_owned(),
            (Obstacle::NoLink, name) if is_interface_missing(vip) => {
                format!("there is no interface {name}")
            }
            (Obstacle::NoLink, name) => format!("{name} has no link"),
            (obstacle, _) => obstacle.to_string(),
        })
    };
    if vip.spread.is_service && core.is_full() && find_holder(core, now(), vip.address).is_none() {
        return Some(format!("it has {MAX_NODE_ADDRESSES} other addresses, the maximum"));
    }
    describe(vip).or_else(|| {
        let missing = core.address(vip.address)?.missing_in_group?;
        let reason = describe(vips.iter().find(|other| other.address == missing)?)?;
        Some(format!("it moves together with {missing}, and {reason}"))
    })
}

fn fill_local_status(
    status: &mut AddressStatus,
    local: &LocalAddress,
    fence_errno: Option<i32>,
    now: Instant,
) {
    status.held = local.held_since.is_some();
    status.hold_left_ms = local.held_until().map(|until| to_millis(until - now));
    status.gains = local.gain_count;
    status.fit = local.reported_fitness >= Fitness::Poor || local.only_lacks_probe();
    status.link_down = !local.has_link;
    status.foreign = local.is_foreign;
    status.fenced = fence_errno == Some(0);
    status.fence_problem = fence_errno
        .filter(|errno| *errno != 0)
        .map(|errno| std::io::Error::from_raw_os_error(errno).to_string());
    status.claims = local.claim_count;
}

/// Returns when and why the address went to another node.
fn address_moves(state: &ClusterState, wanted: IpAddr) -> Vec<MoveStatus> {
    let to_move = |entry: &HistoryEntry| {
        let (from, to, reason) = entry.event.assignment_of(wanted)?;
        (from != Some(to) || entry.outage_ms.is_some()).then(|| MoveStatus {
            at: entry.unix_secs,
            why: reason.describe(from, to, &entry.requested_by),
            from: from.map(ToString::to_string),
            to: to.to_string(),
            outage_ms: entry.outage_ms,
        })
    };
    state.history.iter().filter_map(to_move).collect()
}

fn peer_status(peer: &PeerView, report: Option<&NodeReport>, now: Instant) -> PeerStatus {
    let to_obstacle =
        |(address, reason): (&IpAddr, &String)| (address.to_string(), to_printable(reason));
    PeerStatus {
        connected: report.map(|report| report.connected.iter().map(NodeId::to_string).collect()),
        obstacles: report.iter().flat_map(|report| &report.obstacles).map(to_obstacle).collect(),
        id: peer.id.to_string(),
        address: peer.address.to_string(),
        refuses: peer.refuses,
        last_contact_ms: peer.last_contact.map(|at| to_millis(now - at)),
        fit: peer.says.as_ref().map(|info| info.best_fitness >= Fitness::Poor),
        quiet: peer.says.as_ref().is_some_and(|info| !info.awake),
        problem: peer.problem.clone(),
        file: None,
    }
}

fn change_status(entry: &HistoryEntry) -> ChangeStatus {
    let by = &entry.requested_by;
    let text = match &entry.event {
        HistoryEvent::Assigned { address, from, to, reason, others } => {
            let before = match from {
                Some(from) if from != to => format!("{from} "),
                _ => String::new(),
            };
            let outage = entry.outage_ms.map_or(String::new(), |ms| {
                format!("; {} without an answer", explanation::format_outage(ms.into()))
            });
            let others = match others.len() {
                0 => String::new(),
                count => format!(" and {count} more"),
            };
            let reason = reason.describe(from.as_ref(), to, by);
            format!("{address}{others}: {before}→ {to}, {reason}{outage}")
        }
        HistoryEvent::AddressRemoved { address, from } => {
            format!("{address}: removed from the configuration, was on {from}")
        }
        HistoryEvent::CordonSet { node, is_cordoned: true } => {
            format!("{node} was cordoned with a command on {by}")
        }
        HistoryEvent::CordonSet { node, is_cordoned: false } => {
            format!("{node} was uncordoned with a command on {by}")
        }
    };
    ChangeStatus { at: entry.unix_secs, text }
}

fn to_millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}
