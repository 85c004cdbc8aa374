//! Collects what `kube-vip status` shows. Log lines and systemd use the same information.
//!
//! Nothing here changes the node.

pub(crate) mod facts; // what this node says about itself
pub(crate) mod log_lines; // the log lines about VIPs
pub(crate) mod own_files; // what is wrong with this node's files
pub(crate) mod peers; // counters, and what the others say

use crate::Node;
use crate::context::cluster::Cluster;
use crate::core::vip::LocalVip;
use crate::core::{FenceState, probation};
use crate::inventory::{Vip, Voters};
use kube_vip_holds::{Bidder, Instant, NodeId};
use kube_vip_keeper::frames::format_mac;
use kube_vip_status::{
    ChangeStatus, MachineStatus, NodeStatus, RaftRole, ReturnDelay, VipStatus, judge,
};
use kube_vip_sys::clock::wall_time;
use kube_vip_sys::pod::adapt_advice;
use kube_vip_sys::runtime::now;
use peers::Reports;
pub(crate) use peers::own_report;
use std::time::Duration;

/// Returns the status without waiting for anything. It has no counters and no history.
pub fn node_status(node: &Node) -> NodeStatus {
    status_from(node, peers::last_facts(node))
}

/// Builds the status from this node's state and the `reports` of the nodes, without the history.
pub(crate) fn status_from(node: &Node, mut reports: Reports) -> NodeStatus {
    let core = node.core();
    let inventory = node.inventory();
    let leases =
        node.parts.extension.as_ref().map(|extension| extension.report(node)).unwrap_or_default();

    // `raft_role` starts with the value for a node without a cluster.
    let mut status = NodeStatus {
        id: node.me.clone(),
        at: wall_time().as_secs(),
        raft_role: RaftRole::Single,
        quorum: node.has_quorum(),
        is_lease_tiebreaker: leases.could_break_ties,
        only_api_server: leases.only_api_server,
        witness: node.config().witness,
        loop_delay_ms: to_millis(node.loop_delay.borrow().longest(now())),
        machine: MachineStatus {
            id: node.me.clone(),
            address: inventory.local.address,
            last_contact_ms: Some(0),
            is_reachable: true,
            ..MachineStatus::default()
        },
        ..NodeStatus::default()
    };
    if let Some(cluster) = node.cluster() {
        add_cluster(&mut status, node, cluster);
    } else if let Some(holder) = leases.first_holder {
        // With a Kubernetes Lease, its holder counts as the leader.
        status.raft_role = if holder == node.me { RaftRole::Leader } else { RaftRole::Follower };
        status.leader = Some(holder);
    }

    for vip in &inventory.vips {
        let Some(local) = core.vip(vip.address()) else { continue };
        let lease = leases.sources.get(&vip.source).copied();
        status.vips.push(VipStatus { lease, ..vip_status(node, vip, local, &reports, status.at) });
    }
    for machine in status.peers.iter_mut().chain([&mut status.machine]) {
        let Some(report) = reports.remove(&machine.id) else { continue };
        machine.facts = Some(report.facts);
        machine.balancers = report.balancers;
        machine.drain = report.drain;
    }

    // Without the counters, each cordon would seem to match no backend.
    if !status.machine.balancers.is_empty() || node.config().balancers.is_empty() {
        status.backend_cordons = node.cordons.get().in_force().cloned().collect();
    }

    // Add the conclusions that follow from the facts above and from the bids for each VIP.
    judge(&mut status, &|vip| core.bidders(vip));
    status.verdict = adapt_advice(&status.verdict);
    for finding in &mut status.problems {
        finding.text.detail = finding.text.detail.as_deref().map(adapt_advice);
        finding.text.advice = finding.text.advice.as_deref().map(adapt_advice);
    }
    status
}

/// Adds the history.
pub fn add_history(node: &Node, status: &mut NodeStatus) {
    let history = node.history.recorded.borrow();
    status.history = history.changes().iter().map(ChangeStatus::from).collect();
}

/// Adds the peers and the state of Raft to the status.
fn add_cluster(status: &mut NodeStatus, node: &Node, cluster: &Cluster) {
    for peer in node.peers() {
        status.peers.push(MachineStatus {
            was_stopped: cluster
                .last_facts
                .borrow()
                .get(&peer.id)
                .is_some_and(|facts| facts.is_stopping()),
            id: peer.id,
            address: peer.address,
            last_contact_ms: peer.last_contact.map(|at| to_millis(now() - at)),
            is_reachable: peer.is_present,
            problem: peer.problem,
            ..MachineStatus::default()
        });
    }
    status.peers.sort_by_key(|peer| peer.id.clone());

    let raft = cluster.consensus.raft_status();
    let members = cluster.consensus.members();
    // After a start, a voter is quiet: it grants nothing for a while. Don't show that role for a
    // node in `members.others`, which has no vote anyway.
    let is_quiet = node.core().is_quiet() && !members.others.contains(&node.me);
    status.raft_role = if facts::is_joining(node, cluster) {
        RaftRole::Joining
    } else if is_quiet {
        RaftRole::Quiet
    } else if raft.role == RaftRole::Joining && cluster.consensus.is_permanent_learner() {
        RaftRole::Follower
    } else {
        raft.role
    };

    // Only show the leader if it is working now. After a restart, `raft.leader` still names the
    // last known leader, even if no node follows that leader any more.
    if status.quorum && cluster.consensus.has_leader() {
        status.leader = raft.leader;
    }
    status.term = raft.term;
    status.voters = Vec::from_iter(members.voters());
    status.tiebreaker = node.pair.status(node);
    status.are_nodes_listed = node.inventory().voters == Voters::Listed;
    status.cordoned = cluster.consensus.state().cordoned.contains(&node.me);
}

/// Describes one VIP. `unix_now` is the time of the status, in seconds since 1970.
fn vip_status(
    node: &Node,
    vip: &Vip,
    local: &LocalVip,
    reports: &Reports,
    unix_now: u64,
) -> VipStatus {
    let core = node.core();
    let config = node.config();
    let address = vip.address();
    let balancers = config.balancers.iter().filter(|balancer| vip.is_served_by(balancer));
    let conflicts = local.tally.conflicts;

    let mut status = VipStatus {
        balancers: balancers.map(|balancer| balancer.name.clone()).collect(),
        interface: node.interface_of(&vip.config),
        moves_with: vip.config.moves_with(),
        wanted_on: Bidder::choose(&core.bidders(address)).map(|best| best.node.clone()),
        held: local.is_held(),
        hold_left_ms: local.is_held().then(|| to_millis(core.deadline(local) - now())),
        gains: local.tally.gains,
        silent_ms: local
            .tally
            .silences
            .iter()
            .map(|(why, time)| (*why, to_millis(*time)))
            .collect(),
        fence_armed: core.fence == FenceState::Armed,
        conflicts,
        last_conflict: local.tally.conflicting_mac.map(format_mac),
        hook_failures: node.hooks.borrow().failure_count(address),
        ..VipStatus::new(address)
    };
    if let Some(extension) = &node.parts.extension {
        status.services = extension.services(address);
    }

    let Some((holder, known_since)) = local.known_holder(&node.me) else {
        // No holder is known. Count the vacancy from the last change of the holder, but not from
        // before this node got its quorum: until then, it may have missed a holder.
        let vacant_since = local.holder.since.max(core.quorum_since);
        status.nobody_since = Some(unix_now.saturating_sub(seconds_since(vacant_since)));
        return status;
    };

    // Prefer the duration that the holder reports. `known_since` is only when this node learned of
    // the hold, which is too late if this node has started after the hold began.
    let reported_secs =
        reports.get(&holder).and_then(|report| report.held_secs.get(&address).copied());
    let held_secs = reported_secs.unwrap_or(seconds_since(known_since));
    status.held_since = Some(unix_now.saturating_sub(held_secs));
    status.return_delay = find_return_delay(node, vip, &holder, held_secs);
    status.holder = Some(holder);

    if conflicts == 0 {
        // Hide the MAC address that was set above. `conflicts` counts claims while this node held
        // the VIP. Without any, the address is presumably just the holder's answer to a probe.
        status.last_conflict = None;
    }
    if !vip.config.spread.is_empty()
        && let Some(spread) = node.spread()
    {
        status.servers = spread.servers(address);
    }
    status
}

/// Explains why a VIP doesn't return to a node that comes before its `holder` in `prefer`. Finds
/// the first such node that has failed more than once, and returns its probation: the time that the
/// node has to stay healthy before it gets the VIP back.
fn find_return_delay(
    node: &Node,
    vip: &Vip,
    holder: &NodeId,
    held_secs: u64,
) -> Option<ReturnDelay> {
    let history = node.history.recorded.borrow();
    for better in vip.config.prefer.0.iter().take_while(|id| *id != holder) {
        let failures = history.failures(vip.address(), better, wall_time());
        if failures > 1 {
            let probation_secs = probation(failures).as_secs();
            let left_secs = probation_secs.saturating_sub(held_secs);
            return Some(ReturnDelay { node: better.clone(), failures, probation_secs, left_secs });
        }
    }
    None
}

fn seconds_since(time: Instant) -> u64 {
    (now() - time).as_secs()
}

pub(crate) fn to_millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}
