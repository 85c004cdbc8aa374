//! Describes in one sentence where a VIP is, or why nobody has it and what to do. `status`,
//! the log and the service manager all show the same text.

use crate::redundancy::list_obstacles;
use crate::{
    Health, LeaseStatus, MachineStatus, NoConnectionKind, NodeStatus, Problem, RaftRole,
    ReturnDelay, ServerStatus, Severity, VipState, VipStatus,
};
use kube_vip_common::text::{join_all, join_with};
use kube_vip_holds::NodeId;
use serde::{Deserialize, Serialize};
use std::fmt::Display;
use std::net::IpAddr;
use std::time::{Duration, UNIX_EPOCH};

/// A start and a failover are shorter than this many seconds.
pub(crate) const SETTLING_SECS: u64 = 5;

/// Returns the first three items, and how many more there are.
pub(crate) fn join_few(items: &[impl Display]) -> String {
    const SHOWN: usize = 3;

    // List a fourth item too if it is the last: "and 1 more" would be no shorter.
    if items.len() <= SHOWN + 1 {
        return join_all(items);
    }
    format!("{} and {} more", join_all(&items[..SHOWN]), items.len() - SHOWN)
}

/// Returns the last line of `status`. It is a warning unless the exit code is 0.
pub(crate) fn conclude(status: &NodeStatus) -> String {
    let unserved = list_vips(status, &[VipState::NoHolder, VipState::Failing]);
    if !unserved.is_empty() {
        return format!("WARNING: clients of {} get no answer", join_few(&unserved));
    }
    let unknown = list_vips(status, &[VipState::Unknown]);
    if !unknown.is_empty() {
        return format!(
            "WARNING: this node doesn't know who has {}. If no other node knows that either, this is an outage",
            join_few(&unknown)
        );
    }

    let is_healthy = status.health == Health::Healthy;
    // Always show a warning about the redundancy. Show good news about it only if the cluster is
    // healthy, because the last line must otherwise be a warning.
    if let Some(redundancy) = &status.redundancy
        && (is_healthy || !redundancy.is_safe)
    {
        return redundancy.to_sentence();
    }
    if is_healthy {
        return "Nothing needs attention".to_owned();
    }

    match status.problems.iter().filter(|problem| problem.severity > Severity::Note).count() {
        1 => "WARNING: clients get answers, but 1 problem needs attention".to_owned(),
        count => format!("WARNING: clients get answers, but {count} problems need attention"),
    }
}

pub(crate) fn list_vips(status: &NodeStatus, states: &[VipState]) -> Vec<IpAddr> {
    status.vips.iter().filter(|vip| states.contains(&vip.state)).map(|vip| vip.address).collect()
}

/// Describes all VIPs without times, so that the text only changes if something happens.
pub fn summarize_vips(status: &NodeStatus) -> String {
    const MAX_NAMED: usize = 20;

    let mut parts = Vec::new();
    for state in [VipState::NoHolder, VipState::Unknown] {
        if let Some(first) = status.vips.iter().find(|vip| vip.state == state) {
            let vips = join_few(&list_vips(status, &[state]));
            parts.push(format!("{vips}: {}", explain_no_holder(status, first)));
        }
    }

    for vip in status.vips.iter().take(MAX_NAMED) {
        if let Some(holder) = &vip.holder {
            let fails = if vip.state == VipState::Failing { ", but FAILS" } else { "" };
            parts.push(format!("{} is on {holder}{fails}", vip.address));
        }
    }

    if status.cordoned {
        parts.push(format!("{} is cordoned", status.id));
    }
    parts.join("; ")
}

/// Returns a sentence about a VIP without a known holder.
pub fn describe_no_holder(status: &NodeStatus, vip: &VipStatus) -> String {
    format!("{}: {}", vip.address, explain_no_holder(status, vip))
}

/// Returns why no holder of the VIP is known, and what to do.
pub(crate) fn explain_no_holder(status: &NodeStatus, vip: &VipStatus) -> String {
    explain_ignorance(status, vip)
        .unwrap_or_else(|| format!("NOBODY HOLDS IT. {}", explain_vacancy(status, vip)))
}

/// If the VIP may have a holder of which this node knows nothing, returns why, and what to do.
pub(crate) fn explain_ignorance(status: &NodeStatus, vip: &VipStatus) -> Option<String> {
    const UNKNOWN: &str = "so it doesn't know the holder";

    match vip.lease {
        Some(LeaseStatus::Watched) => return None,
        Some(LeaseStatus::NoApiServer) => {
            return Some(format!(
                "this node can't read the Lease, {UNKNOWN}. Check the API servers; the log has their last error"
            ));
        }
        None => {}
    }

    // Check the link before the quorum: for a moment after this node's cable was pulled, the other
    // nodes still count as connected.
    if status.lacks_link(vip) && !status.peers.is_empty() {
        return Some(format!(
            "this node has no link on {}, {UNKNOWN}. Check its cable, and `ip link`",
            vip.interface
        ));
    }
    if !status.quorum {
        return Some(format!("this node has no quorum, {UNKNOWN}. {}", explain_no_quorum(status)));
    }
    if let Some(reason) = explain_exclusion(status) {
        return Some(reason);
    }
    if let Some(holder) = status.reported_holders(vip.address).next() {
        return Some(format!("this node hasn't heard from {holder}, which may have it"));
    }

    // This node can only be sure that there is no holder if it has current facts from more than
    // half of the voters.
    let heard = status.voters.iter().filter(|voter| hears_voter(status, voter)).count();
    if !status.voters.is_empty() && heard * 2 <= status.voters.len() {
        return Some(format!("this node has too few answers from the others, {UNKNOWN}"));
    }
    None
}

/// Returns true if this node has current facts from a voter.
fn hears_voter(status: &NodeStatus, voter: &NodeId) -> bool {
    let Some(machine) = status.find_machine(voter) else { return false };

    // Also require that the voter acknowledges this node's heartbeats. When a voter fails, the
    // acknowledgements stop before its connection is known to be broken.
    let acknowledges = status.machine.votes().is_none_or(|votes| votes.voters.contains(voter));
    machine.is_running && machine.facts.is_some() && acknowledges
}

/// Returns why this node can't take part although the others may run, and what to do.
pub(crate) fn explain_exclusion(status: &NodeStatus) -> Option<String> {
    let mut problems = status.machine.problems().iter();
    if let Some(lost) = problems.find(|problem| matches!(problem, Problem::LostNodeAddress { .. }))
    {
        return Some(lost.describe(&status.id));
    }

    let is_joining = status.raft_role == RaftRole::Joining;
    let mut unreachable = status.peers.iter().filter(|peer| !peer.is_reachable);
    if (is_joining || !status.quorum)
        && let Some(refusal) = unreachable.find_map(|peer| explain_refusal(status, peer))
    {
        return Some(refusal);
    }
    if let Some(exclusion) = status.machine.exclusion() {
        return Some(exclusion.describe(&status.id));
    }

    if is_joining && status.peers.iter().any(|peer| peer.is_reachable) {
        let text = "this node has no vote yet, so it doesn't know who has the VIP. It gets one when all running nodes have it in `nodes`: copy the file there, and run `sudo kube-vip reload`";
        return Some(text.to_owned());
    }
    None
}

/// Returns why a peer refuses this node. The text names all peers that give this reason.
pub(crate) fn explain_refusal(status: &NodeStatus, peer: &MachineStatus) -> Option<String> {
    let refusal = peer.refusal()?;
    let alike: Vec<&NodeId> = status
        .peers
        .iter()
        .filter(|other| other.refusal() == Some(refusal))
        .map(|other| &other.id)
        .collect();
    let verb = if alike.len() == 1 { "refuses" } else { "refuse" };
    let mut text = format!("{} {verb} this node: {}", join_few(&alike), refusal.error);

    // If the secrets differ, add when this node's secret was changed, to help find the outdated
    // one. The peer's time is unknown, because nodes without a common secret exchange no facts.
    let changed_at = status.machine.facts.as_ref().and_then(|facts| facts.files.changed_at.secrets);
    if let Some(changed_at) = changed_at
        && refusal.kind == NoConnectionKind::OtherSecret
    {
        let time = humantime::format_rfc3339_seconds(
            UNIX_EPOCH + Duration::from_secs(changed_at.min(status.at)),
        );
        text += &format!(". The secret on {} was last changed at {time}", status.id);
    }
    Some(text)
}

/// Describes until when and why a VIP doesn't return to a preferred node.
pub(crate) fn describe_return_delay(vip: IpAddr, delay: &ReturnDelay) -> String {
    let ReturnDelay { node, failures, probation_secs, left_secs } = delay;
    let earliest = match left_secs {
        0 => String::new(),
        _ => format!(", in {} at the earliest", format_elapsed(left_secs * 1000)),
    };
    format!(
        "{vip} returns to {node} when that has worked for {}{earliest}, because it failed {failures} times in a row. While {node} works, `kube-vip handover {vip} --to {node}` moves it at once",
        format_elapsed(probation_secs * 1000),
    )
}

/// Returns why this node couldn't stand in yet if another one stopped. `None` if it is ready.
pub fn explain_not_ready(status: &NodeStatus) -> Option<String> {
    if status.vips.iter().any(|vip| vip.lease == Some(LeaseStatus::NoApiServer)) {
        return Some("it can't read the Lease".to_owned());
    }
    if matches!(status.raft_role, RaftRole::Quiet | RaftRole::Joining) {
        return Some("it has just started".to_owned());
    }
    if status.quorum {
        return None;
    }
    if !status.voters.is_empty() {
        return Some(explain_no_quorum(status));
    }

    match status.raft_role {
        // These roles without any voters mean that the node has no port for other nodes. `Leader`
        // and `Follower` then only tell whether it has the Kubernetes Lease.
        RaftRole::Single | RaftRole::Leader | RaftRole::Follower => {
            Some("it has no port for other nodes".to_owned())
        }
        // The cluster has no voters yet, and this node counts as ready anyway. A cluster that
        // replaces a Kubernetes Lease only forms after the last old Pod has ended, and a rolling
        // update only ends the old Pods if the new ones are ready.
        _ => None,
    }
}

/// Returns why a VIP has no holder, and what to do.
fn explain_vacancy(status: &NodeStatus, vip: &VipStatus) -> String {
    if let Some(mac) = &vip.last_conflict {
        return format!(
            "Another machine ({mac}) uses it, so no node takes it. Give that machine another address, or choose one for kube-vip that your router doesn't assign to anybody"
        );
    }

    if vip.lease.is_some() {
        return match status.machine.obstacle(vip.address).filter(|obstacle| obstacle.keeps_away()) {
            Some(obstacle) => {
                format!("No node has its Lease, and this one can't have it: {obstacle}")
            }
            None => {
                "A node takes it as soon as no earlier holder of its Lease can have it".to_owned()
            }
        };
    }
    if status.raft_role == RaftRole::Quiet {
        return "The nodes have just started. They wait for a few seconds, because another node may still have it from before".to_owned();
    }
    if status.machines().any(|machine| machine.can_hold(vip.address)) {
        return format!("{} is about to take it", vip.wanted_on.as_deref().unwrap_or("A node"));
    }

    // Don't list obstacles in the first seconds without a holder. It is normal that nodes can't
    // hold a VIP right after their start, or right after the VIP was configured.
    if vip.nobody_since.is_some_and(|since| status.at < since + SETTLING_SECS) {
        return "A node takes it in a few seconds".to_owned();
    }
    format!("None of the connected nodes can have it: {}", list_obstacles(vip, status.machines()))
}

/// Through which nodes a drill moves a VIP.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DrillPlan {
    /// The VIP.
    pub vip: IpAddr,
    /// The node that has the VIP before the drill.
    pub holder: NodeId,
    /// The other nodes that could serve the VIP.
    pub others: Vec<NodeId>,
    /// A sentence for each node that should be able to serve the VIP, but isn't.
    pub faults: Vec<String>,
}

/// Plans the drill of a VIP.
///
/// # Errors
/// Why this isn't a good time to move the VIP.
pub fn plan_drill(status: &NodeStatus, vip: &VipStatus) -> Result<DrillPlan, String> {
    let address = vip.address;
    let Some(holder) = vip.holder.clone() else { return Err(describe_no_holder(status, vip)) };
    if vip.lease.is_some() {
        return Err(format!(
            "a Lease chooses who gets {address}. Try `kube-vip handover` on {holder}"
        ));
    }
    if let Some(lost) = status.peers.iter().find(|peer| !peer.is_running) {
        return Err(format!("{} doesn't answer. Wait until all nodes are connected", lost.id));
    }

    let mut others = Vec::new();
    let mut faults = Vec::new();
    for machine in status.machines() {
        if let Some(fault) = machine.fault(vip) {
            faults.push(format!("{} can't serve {address}: {fault}", machine.id));
        }
        if machine.id != holder && machine.obstacle(address).is_none() {
            others.push(machine.id.clone());
        }
    }

    if others.is_empty() && faults.is_empty() {
        return Err(format!("no other node can have {address} at the moment"));
    }
    Ok(DrillPlan { vip: address, holder, others, faults })
}

/// Returns e.g. `1 of 3 nodes is available, but 2 are needed. pi1 and pi3 don't answer: start one
/// of them`.
pub fn explain_no_quorum(status: &NodeStatus) -> String {
    if let Some(reason) = explain_exclusion(status) {
        return reason;
    }

    // Until the nodes have agreed on the voters, the configured nodes count.
    let configured: Vec<&NodeId> =
        status.peers.iter().map(|peer| &peer.id).chain([&status.id]).collect();
    let voters =
        if status.voters.is_empty() { configured.clone() } else { status.voters.iter().collect() };
    let silent: Vec<&NodeId> =
        voters.iter().copied().filter(|id| !is_available(status, id)).collect();
    if silent.is_empty() {
        if status.peers.is_empty() {
            return "This node hasn't found its cluster yet".to_owned();
        }
        return "The nodes have just connected to each other".to_owned();
    }

    let total = voters.len();
    let available = total - silent.len();
    let needed = total / 2 + 1;
    let verb = if available == 1 { "is" } else { "are" };
    let advice = advise_start(&silent, needed.saturating_sub(available));
    let port = status.machine.address.port();
    let mut text = format!(
        "{available} of {total} nodes {verb} available, but {needed} are needed. {advice}, or check that no firewall blocks port {port}"
    );

    let removed: Vec<&NodeId> = silent.into_iter().filter(|id| !configured.contains(id)).collect();
    if !removed.is_empty() {
        text += &format!(
            ". {} left the configuration, but can only lose the vote when {needed} nodes run",
            join_with(removed, "and")
        );
    }
    if status.are_nodes_listed {
        text += ". Only if you are sure that the missing nodes are off, go on without them: run `sudo kube-vip node recover`";
    }
    text
}

/// Returns true for this node, and for the peers that it reaches.
fn is_available(status: &NodeStatus, id: &NodeId) -> bool {
    status.id == *id || status.peers.iter().any(|peer| peer.id == *id && peer.is_reachable)
}

/// Tells the user to start `count` of the `silent` nodes, but at least one.
fn advise_start(silent: &[&NodeId], count: usize) -> String {
    if let [only] = silent {
        return format!("{only} doesn't answer: start it");
    }

    let count = if count <= 1 { "one".to_owned() } else { count.to_string() };
    format!("{} don't answer: start {count} of them", join_with(silent, "and"))
}

/// Formats a duration, e.g. `3 d 4 h`.
pub fn format_elapsed(ms: u64) -> String {
    let secs = ms / 1000;
    let minutes = secs / 60;
    let hours = minutes / 60;
    let days = hours / 24;

    if days > 0 {
        format!("{days} d {} h", hours % 24)
    } else if hours > 0 {
        format!("{hours} h {} min", minutes % 60)
    } else if minutes > 0 {
        format!("{minutes} min {} s", secs % 60)
    } else {
        format!("{secs} s")
    }
}

/// Formats the length of an outage, e.g. `243 ms` or `3 h 2 min`.
pub fn format_outage(ms: u64) -> String {
    match ms {
        0 => "less than 1 ms".to_owned(),
        1..10_000 => format!("{ms} ms"),
        _ => format_elapsed(ms),
    }
}

/// What to check if the holder can't reach a node that wants to serve.
pub const UNREACHABLE_SERVER: &str = "it is down, or not in the same layer-2 network, or a switch or \
    hypervisor doesn't let it send packets from the VIP";

/// Returns each node's share of the clients, e.g. `a (50 %), b (50 %), c (0 %, draining)`.
pub fn describe_servers(servers: &[ServerStatus]) -> String {
    join_all(servers.iter().map(describe_server))
}

fn describe_server(server: &ServerStatus) -> String {
    let state = if !server.reachable {
        ", unreachable"
    } else if server.draining && server.percent > 0 {
        // The node wants no new clients, but gets some because no other node is ready either.
        ", not ready"
    } else if server.draining {
        ", draining"
    } else {
        ""
    };
    format!("{} ({} %{state})", server.node, server.percent)
}
