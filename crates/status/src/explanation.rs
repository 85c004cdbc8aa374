//! Describes in one sentence where a VIP is, or why nobody has it and what to do. `status`,
//! the log and the service manager all show the same text.

use crate::cluster_status::MachineStatus;
use crate::redundancy::list_obstacles;
use crate::{LeaseStatus, NodeStatus, RaftRole, ServerStatus, VipStatus};
use kube_vip_common::text::{join_all, join_first, join_with};
use serde::{Deserialize, Serialize};
use std::net::IpAddr;

/// A start and a failover are shorter than this many seconds.
pub(crate) const SETTLING_SECS: u64 = 5;

/// What to do if the nodes can't agree on changes any more.
pub const STUCK_ADVICE: &str = "most nodes are connected, but this one hasn't had a leader for a minute, so `handover` and `cordon` don't work. Run `sudo kube-vip node recover` \
                         on this node";

/// Returns e.g. `10.0.0.100 has been on pi1 for 3 d 4 h`.
pub fn describe_address(s: &NodeStatus, a: &VipStatus) -> String {
    let duration_since = |since: Option<u64>| {
        since.map(|since| format!(" for {}", format_elapsed(s.at.saturating_sub(since) * 1000)))
    };
    let group = match &a.moves_with {
        Some(first) => format!(", and moves together with {first}"),
        None => String::new(),
    };
    match a.holder.as_ref().filter(|_| s.lost_address.is_none()) {
        Some(holder) => {
            let place = match duration_since(a.held_since) {
                Some(duration) => format!("{} has been on {holder}{duration}{group}", a.address),
                None => format!("{} is on {holder}{group}", a.address),
            };
            match &a.problem {
                Some(problem) => format!("{place}. CLIENTS GET NO ANSWER: {problem}"),
                None => place,
            }
        }
        None if a.lease.is_none() && explain_isolation(s).is_some() => {
            format!("{}: {}", a.address, explain_no_holder(s, a))
        }
        None => {
            format!(
                "{}: NOBODY HOLDS IT{}. {}",
                a.address,
                duration_since(a.nobody_since).unwrap_or_default(),
                explain_no_holder(s, a)
            )
        }
    }
}

/// Describes all VIPs without times, so that the text only changes if something happens.
pub fn summarize_addresses(s: &NodeStatus) -> String {
    let (held, lost): (Vec<_>, Vec<_>) = s.vips.iter().partition(|a| a.holder.is_some());
    let describe_lost = |a: &&VipStatus| match explain_isolation(s).filter(|_| a.lease.is_none()) {
        Some(reason) => format!("{}: {reason}", join_addresses(&lost)),
        None => format!("NOBODY HOLDS {}. {}", join_addresses(&lost), explain_no_holder(s, a)),
    };
    let mut parts: Vec<String> = lost.iter().take(1).map(describe_lost).collect();
    parts.extend(held.iter().take(20).map(|a| {
        let fails = if a.problem.is_some() { ", but FAILS" } else { "" };
        format!("{} is on {}{fails}", a.address, a.holder.as_deref().unwrap_or_default())
    }));
    parts.extend(s.cordoned.then(|| format!("{} is cordoned", s.id)));
    parts.join("; ")
}

fn join_addresses(addresses: &[&VipStatus]) -> String {
    join_first(&addresses.iter().map(|a| &a.address).collect::<Vec<_>>(), ", ")
}

/// Returns why clients of the VIP get no answer, and what to do. `None`: they do.
pub(crate) fn explain_no_answer(s: &NodeStatus, a: &VipStatus) -> Option<String> {
    let Some(holder) = a.holder.as_ref().filter(|_| s.lost_address.is_none()) else {
        return Some(explain_no_holder(s, a));
    };
    let find_fault = |id: &str| s.find_machine(id)?.fault(&a.address);
    let servers = || a.servers.iter().filter(|server| server.percent > 0);
    if servers().next().is_none() {
        return Some(format!("it fails on {holder} ({})", find_fault(holder)?));
    }
    let describe = |ServerStatus { node, percent, .. }: &ServerStatus| {
        Some(format!("on {node} ({}), which gets {percent} % of them", find_fault(node)?))
    };
    let faults: Vec<String> = servers().filter_map(describe).collect();
    (!faults.is_empty()).then(|| format!("it fails {}", join_first(&faults, "; ")))
}

/// If this node can't know who has a VIP, although other nodes may know it, returns the reason
/// and what to do.
fn explain_isolation(s: &NodeStatus) -> Option<String> {
    let explain_no_quorum = || {
        let why = s.vips.iter().find(|a| a.link_down).map(explain_no_link);
        let why = why.unwrap_or_else(|| explain_no_quorum(s));
        format!("this node has no quorum, so it doesn't know the holder. {why}")
    };
    explain_exclusion(s).or_else(|| (!s.quorum && !s.peers.is_empty()).then(explain_no_quorum))
}

/// Returns why this node can't take part although the others may run, and what to do.
pub fn explain_exclusion(s: &NodeStatus) -> Option<String> {
    if let Some(address) = s.lost_address.as_ref().filter(|_| !s.quorum) {
        // Network managers remove the addresses of an interface without a link.
        if let Some(a) = s.vips.iter().find(|a| a.link_down && !a.interface_missing) {
            return Some(format!("{}. Another node may have the VIP", explain_no_link(a)));
        }
        return Some(format!(
            "this machine has lost its node address, {address}. Give it back, or write the new one into `nodes` on every machine, restart kube-vip here, and run `sudo kube-vip reload` on the others. If all machines have new addresses (a new router), restart kube-vip on each"
        ));
    }
    let is_left_out = !s.quorum || s.raft_role == RaftRole::Joining;
    if let Some(peer) = s.peers.iter().find(|it| is_left_out && !it.is_reachable && it.refuses) {
        return Some(format!(
            "{} refuses this node: {}",
            peer.id,
            peer.problem.as_deref().unwrap_or_default()
        ));
    }
    if let Some(exclusion) = &s.machine.exclusion {
        return Some(exclusion.describe(&s.id));
    }
    (s.raft_role == RaftRole::Joining && s.peers.iter().any(|peer| peer.is_reachable)).then(|| {
        "this node has no vote yet, so it doesn't know who has the VIP. It gets one when all running nodes have it in `nodes`: copy the file there, and run `sudo kube-vip reload`"
            .to_owned()
    })
}

/// Returns why another node shouldn't stop yet, as far as that depends on this one. `None`: it is ready.
pub fn explain_not_ready(s: &NodeStatus) -> Option<String> {
    if s.vips.iter().any(|a| a.lease == Some(LeaseStatus::NoApiServer)) {
        return Some("it can't read the Lease".to_owned());
    }
    match s.raft_role {
        RaftRole::Quiet | RaftRole::Joining => Some("it has just started".to_owned()),
        // Without that port, the role only says who has the Lease.
        RaftRole::Single | RaftRole::Leader | RaftRole::Follower
            if !s.quorum && s.voters.is_empty() =>
        {
            Some("it has no port for other nodes".to_owned())
        }
        // A cluster that replaces a Lease is only bootstrapped when the last old Pod has ended.
        _ if !s.quorum && !s.voters.is_empty() => Some(explain_no_quorum(s)),
        _ => None,
    }
}

/// Returns why no holder of the VIP is known, and what to do.
fn explain_no_holder(s: &NodeStatus, a: &VipStatus) -> String {
    if let Some(reason) = explain_isolation(s).filter(|_| a.lease.is_none()) {
        return reason;
    }
    // The other nodes still count as connected for a moment after the cable was pulled, so check
    // this first.
    if a.link_down {
        return format!("{}. Another node may have the VIP", explain_no_link(a));
    }
    if a.lease == Some(LeaseStatus::NoApiServer) {
        return "This node can't read its Lease. Check the API servers; the log has their last error".to_owned();
    }
    if a.lease.is_none() && !s.quorum {
        return explain_no_quorum(s);
    }
    if let Some(mac) = &a.last_conflict {
        return format!(
            "Another machine ({mac}) uses it, so no node takes it. Give that machine another address, or choose one for kube-vip that your router doesn't assign to anybody"
        );
    }
    if a.lease.is_some() {
        return match &a.obstacle {
            Some(obstacle) => {
                format!("No node has its Lease, and this one can't have it: {obstacle}")
            }
            None => {
                "A node takes it as soon as no earlier holder of its Lease can have it".to_owned()
            }
        };
    }
    match &a.wanted_on {
        _ if s.raft_role == RaftRole::Quiet => {
            "The nodes have just started. They wait for a few seconds, because another node may still have it from before".to_owned()
        }
        _ if !s.machines().any(|machine| machine.can_hold(&a.address)) => {
// Nodes that have just started, or just got this VIP, can't have it yet.
            if a.nobody_since.is_some_and(|since| s.at < since + SETTLING_SECS) {
                return "A node takes it in a few seconds".to_owned();
            }
            if let (true, Some(obstacle)) = (s.peers.is_empty(), &a.obstacle) {
                return format!("This node can't have it: {obstacle}");
            }
            format!("None of the connected nodes can have it: {}", list_obstacles(a, s.machines()))
        }
        Some(node) => format!("{node} is about to take it"),
        None => "A node is about to take it".to_owned(),
    }
}

/// Returns why this node can't have a VIP whose interface doesn't work.
fn explain_no_link(a: &VipStatus) -> String {
    match &a.interface[..] {
        name if a.interface_missing => format!(
            "There is no {name} here. If it was renamed, correct `interface`, and restart kube-vip"
        ),
        "" => "No interface here is in its network".to_owned(),
        name => format!("{name} has no link here. Check its cable, and `ip link`"),
    }
}

/// Through which nodes a drill moves a VIP.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DrillPlan {
    pub address: IpAddr,
    pub holder: String,
    /// The other nodes that could serve it.
    pub others: Vec<String>,
    /// Why the remaining ones couldn't, although they should.
    pub faults: Vec<String>,
}

/// Plans the drill of a VIP.
///
/// # Errors
/// Why it isn't a good time to move it.
pub fn plan_drill(s: &NodeStatus, a: &VipStatus) -> Result<DrillPlan, String> {
    let (Some(holder), Ok(address)) = (a.holder.clone(), a.address.parse()) else {
        return Err(describe_address(s, a));
    };
    if a.lease.is_some() {
        return Err(format!(
            "a Lease chooses who gets {address}. Try `kube-vip handover` on {holder}"
        ));
    }
    if let Some(lost) = s.peers.iter().find(|peer| !peer.is_running) {
        return Err(format!("{} doesn't answer. Wait until all nodes are connected", lost.id));
    }
    let describe_fault = |it: &MachineStatus| {
        Some(format!("{} can't serve {address}: {}", it.id, it.fault(&a.address)?))
    };
    let faults: Vec<String> = s.machines().filter_map(describe_fault).collect();
    let is_ready = |it: &&MachineStatus| it.id != holder && !it.obstacles.contains_key(&a.address);
    let others: Vec<String> = s.machines().filter(is_ready).map(|it| it.id.clone()).collect();
    if others.is_empty() && faults.is_empty() {
        return Err(format!("no other node can have {address} at the moment"));
    }
    Ok(DrillPlan { address, holder, others, faults })
}

/// Returns e.g. `1 of 3 nodes is available, but 2 are needed. pi1 and pi3 don't answer: start one
/// of them`.
pub fn explain_no_quorum(s: &NodeStatus) -> String {
    if let Some(reason) = explain_exclusion(s) {
        return reason;
    }
    // Until the nodes have agreed on the members, the configured ones count.
    let configured: Vec<&str> =
        s.peers.iter().map(|peer| &peer.id[..]).chain([&s.id[..]]).collect();
    let voters: Vec<&str> = s.voters.iter().map(String::as_str).collect();
    let members = if voters.is_empty() { &configured } else { &voters };
    let is_available =
        |id: &str| id == s.id || s.peers.iter().any(|peer| peer.id == id && peer.is_reachable);
    let silent: Vec<&str> = members.iter().copied().filter(|id| !is_available(id)).collect();
    let (available, needed) = (members.len() - silent.len(), members.len() / 2 + 1);
    let advice = match &silent[..] {
        [] if s.peers.is_empty() => return "This node hasn't found its cluster yet".to_owned(),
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
    let port = s.machine.address.rsplit(':').next().unwrap_or_default();
    let recover = match s.are_nodes_listed {
        true => ". To go on without nodes that are off, run `sudo kube-vip node recover`",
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
    let s = ms / 1000;
    match (s / 86400, s / 3600 % 24, s / 60 % 60, s % 60) {
        (0, 0, 0, s) => format!("{s} s"),
        (0, 0, m, s) => format!("{m} min {s} s"),
        (0, h, m, _) => format!("{h} h {m} min"),
        (d, h, _, _) => format!("{d} d {h} h"),
    }
}

/// Formats the length of an outage, e.g. `243 ms` or `3 h 2 min`.
pub fn format_outage(ms: u64) -> String {
    if ms < 10_000 { format!("{ms} ms") } else { format_elapsed(ms) }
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

#[cfg(test)]
mod tests;
