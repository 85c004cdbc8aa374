//! Describes in one sentence where a VIP is, or why nobody has it and what to do. `status`,
//! the log and the service manager all show the same text.

use crate::redundancy::{Redundancy, list_obstacles};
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
    match items.split_at_checked(3) {
        Some((first, others)) if others.len() > 1 => {
            format!("{} and {} more", join_all(first), others.len())
        }
        _ => join_all(items),
    }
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

    let redundancy = status.redundancy.as_ref();
    if status.health == Health::Healthy || redundancy.is_some_and(|redundancy| !redundancy.is_safe)
    {
        return redundancy.map_or("Nothing needs attention".to_owned(), Redundancy::to_sentence);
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

    // The other nodes still count as connected for a moment after the cable was pulled.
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

    // A quorum can only say that there is no holder if each of its nodes says so.
    let is_heard = |id: &&NodeId| {
        let has_facts = status
            .find_machine(id)
            .is_some_and(|machine| machine.is_running && machine.facts.is_some());
        // A broken connection is noticed later than missing acknowledgements.
        let acknowledges = status.machine.votes().is_none_or(|votes| votes.voters.contains(*id));
        has_facts && acknowledges
    };
    let heard = status.voters.iter().filter(is_heard).count();
    let lacks_answers = !status.voters.is_empty() && heard * 2 <= status.voters.len();
    lacks_answers.then(|| format!("this node has too few answers from the others, {UNKNOWN}"))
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

    (is_joining && status.peers.iter().any(|peer| peer.is_reachable)).then(|| {
        "this node has no vote yet, so it doesn't know who has the VIP. It gets one when all running nodes have it in `nodes`: copy the file there, and run `sudo kube-vip reload`"
            .to_owned()
    })
}

/// Returns why a peer refuses this node. It also names all others that give the same reason.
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

    // Without a common secret, each node can only tell its own time.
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
        "{vip} returns to {node} when that has worked for {}{earliest}, because it failed {failures} times in a row. `kube-vip handover {vip} --to {node}` moves it at once",
        format_elapsed(probation_secs * 1000),
    )
}

/// Returns why another node shouldn't stop yet, as far as that depends on this one. `None`: it is ready.
pub fn explain_not_ready(status: &NodeStatus) -> Option<String> {
    if status.vips.iter().any(|vip| vip.lease == Some(LeaseStatus::NoApiServer)) {
        return Some("it can't read the Lease".to_owned());
    }
    match status.raft_role {
        RaftRole::Quiet | RaftRole::Joining => Some("it has just started".to_owned()),
        // Without that port, the role only says who has the Lease.
        RaftRole::Single | RaftRole::Leader | RaftRole::Follower
            if !status.quorum && status.voters.is_empty() =>
        {
            Some("it has no port for other nodes".to_owned())
        }
        // A cluster that replaces a Lease is only bootstrapped when the last old Pod has ended.
        _ if !status.quorum && !status.voters.is_empty() => Some(explain_no_quorum(status)),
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

    // Nodes that have just started, or just got this VIP, can't have it yet.
    if vip.nobody_since.is_some_and(|since| status.at < since + SETTLING_SECS) {
        return "A node takes it in a few seconds".to_owned();
    }
    format!("None of the connected nodes can have it: {}", list_obstacles(vip, status.machines()))
}

/// Through which nodes a drill moves a VIP.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DrillPlan {
    pub address: IpAddr,
    pub holder: NodeId,
    /// The other nodes that could serve it.
    pub others: Vec<NodeId>,
    /// Why the remaining ones couldn't, although they should.
    pub faults: Vec<String>,
}

/// Plans the drill of a VIP.
///
/// # Errors
/// Why it isn't a good time to move it.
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
    let describe_fault = |machine: &MachineStatus| {
        Some(format!("{} can't serve {address}: {}", machine.id, machine.fault(vip)?))
    };
    let faults: Vec<String> = status.machines().filter_map(describe_fault).collect();
    let is_ready =
        |machine: &&MachineStatus| machine.id != holder && machine.obstacle(address).is_none();
    let others: Vec<NodeId> =
        status.machines().filter(is_ready).map(|machine| machine.id.clone()).collect();
    if others.is_empty() && faults.is_empty() {
        return Err(format!("no other node can have {address} at the moment"));
    }
    Ok(DrillPlan { address, holder, others, faults })
}

/// Returns e.g. `1 of 3 nodes is available, but 2 are needed. pi1 and pi3 don't answer: start one
/// of them`.
pub fn explain_no_quorum(status: &NodeStatus) -> String {
    if let Some(reason) = explain_exclusion(status) {
        return reason;
    }
    // Until the nodes have agreed on the members, the configured ones count.
    let configured: Vec<&str> =
        status.peers.iter().map(|peer| &peer.id[..]).chain([&status.id[..]]).collect();
    let voters: Vec<&str> = status.voters.iter().map(NodeId::as_str).collect();
    let members = if voters.is_empty() { &configured } else { &voters };
    let is_available = |id: &str| {
        status.id == id || status.peers.iter().any(|peer| peer.id == id && peer.is_reachable)
    };
    let silent: Vec<&str> = members.iter().copied().filter(|id| !is_available(id)).collect();
    let (available, needed) = (members.len() - silent.len(), members.len() / 2 + 1);
    let advice = match &silent[..] {
        [] if status.peers.is_empty() => {
            return "This node hasn't found its cluster yet".to_owned();
        }
        [] => return "The nodes have just connected to each other".to_owned(),
        [id] => format!("{id} doesn't answer: start it"),
        silent => {
            let count = match needed.saturating_sub(available) {
                0 | 1 => "one".to_owned(),
                count => count.to_string(),
            };
            format!("{} don't answer: start {count} of them", join_with(silent, "and"))
        }
    };
    let removed: Vec<&&str> = silent.iter().filter(|id| !configured.contains(id)).collect();
    let removed = match removed.is_empty() {
        true => String::new(),
        false => format!(
            ". {} left the configuration, but can only lose the vote when {needed} nodes run",
            join_with(removed, "and")
        ),
    };
    let port = status.machine.address.port();
    let recover = match status.are_nodes_listed {
        true => {
            ". Only if you are sure that the missing nodes are off, go on without them: run `sudo kube-vip node recover`"
        }
        false => "",
    };
    format!(
        "{available} of {} nodes {} available, but {needed} are needed. {advice}, or check that no firewall blocks port {port}{removed}{recover}",
        members.len(),
        if available == 1 { "is" } else { "are" }
    )
}

/// Formats a duration, e.g. `3 d 4 h`.
pub fn format_elapsed(ms: u64) -> String {
    let secs = ms / 1000;
    match (secs / 86400, secs / 3600 % 24, secs / 60 % 60, secs % 60) {
        (0, 0, 0, secs) => format!("{secs} s"),
        (0, 0, m, secs) => format!("{m} min {secs} s"),
        (0, h, m, _) => format!("{h} h {m} min"),
        (d, h, _, _) => format!("{d} d {h} h"),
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
    let describe = |server: &ServerStatus| {
        let state = match (server.reachable, server.draining) {
            (false, _) => ", unreachable",
            (true, true) if server.percent > 0 => ", not ready", // and no other node is
            (true, true) => ", draining",
            (true, false) => "",
        };
        format!("{} ({} %{state})", server.node, server.percent)
    };
    join_all(servers.iter().map(describe))
}
