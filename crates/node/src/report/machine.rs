//! This machine's row in the status of the cluster: what it can't serve and why, and what else is
//! wrong with it. The other nodes show it as it is.

use super::to_millis;
use crate::context::loop_delay::LoopDelay;
use crate::core::FenceState;
use crate::core::fitness::{Obstacle, Scope};
use crate::inventory::{Inventory, Voters};
use crate::{Node, settings};
use kube_vip_common::text::join_with;
use kube_vip_holds::{Fitness, NodeId};
use kube_vip_keeper::frames::format_mac;
use kube_vip_status::cluster_status::{
    Exclusion, Impact, MachineStatus, ObstacleStatus, Problem, Severity, UsableVotes,
};
use kube_vip_status::{BalancerStatus, explanation};
use kube_vip_sys::host;
use kube_vip_sys::runtime::now;
use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::rc::Rc;
use std::time::Duration;

/// How long another machine's claim of a VIP is a problem.
const CONFLICT_LIFETIME: Duration = Duration::from_secs(600);
/// Maximum number of problems in a row of the status.
const MAX_PROBLEMS: usize = 20;

fn list_own_backends(balancers: &[BalancerStatus]) -> Vec<String> {
    let own = if balancers.is_empty() { Vec::new() } else { host::list_addresses() };
    let is_own = |at: SocketAddr| at.ip().is_loopback() || own.contains(&at.ip());
    let backends = balancers.iter().flat_map(|it| &it.backends).map(|it| &it.address);
    backends.filter(|address| address.parse().is_ok_and(is_own)).cloned().collect()
}

pub(crate) fn describe(node: &Rc<Node>) -> MachineStatus {
    let inventory = node.inventory();
    let obstacle = |address: IpAddr| Some((address.to_string(), find_obstacle(node, address)?));
    let present = node.peers().into_iter().filter(|peer| peer.is_present);
    MachineStatus {
        id: node.me.to_string(),
        address: inventory.local.address.to_string(),
        last_contact_ms: Some(0),
        is_reachable: true,
        connected: Some(present.map(|peer| peer.id.to_string()).collect()),
        quiet: node.core().is_quiet(),
        votes: usable_votes(node),
        exclusion: find_exclusion(node),
        obstacles: inventory.addresses().filter_map(obstacle).collect(),
        problems: list_problems(node),
        balancers: node.services.balancers.borrow().clone(),
        own_backends: list_own_backends(&node.services.balancers.borrow()),
        drain: node.spread().and_then(|spread| spread.drain_status()),
        ..MachineStatus::default()
    }
}

/// Returns `None` without a cluster.
fn usable_votes(node: &Node) -> Option<UsableVotes> {
    let members = node.cluster()?.consensus.members();
    let voters = node.core().candidate()?.usable_votes();
    Some(UsableVotes {
        voters: voters.iter().map(NodeId::to_string).collect(),
        has_router: node.pair.can_use_router(node),
        voter_sets: members
            .voter_sets
            .iter()
            .map(|set| set.iter().map(NodeId::to_string).collect())
            .collect(),
    })
}

fn find_exclusion(node: &Node) -> Option<Exclusion> {
    let consensus = &node.cluster()?.consensus;
    if let Some(other) = consensus.awaited_log() {
        return Some(Exclusion::AwaitsLogOf(other.to_string()));
    }
    if let Some(other) = consensus.removed_by() {
        return Some(Exclusion::RemovedBy(other.to_string()));
    }
    let other = node.core().candidate()?.superseded_by()?.to_string();
    Some(Exclusion::LeftBehindBy(other))
}

/// Returns why this node can't serve the VIP, or not well.
pub(crate) fn find_obstacle(node: &Node, address: IpAddr) -> Option<ObstacleStatus> {
    let core = node.core();
    let local = core.address(address)?;
    // On the holder, it matters more that clients get no answer than that it is cordoned.
    let failing = || core.obstacles(local, Scope::Always).find(|it| it.impact() == Impact::Failing);
    let own = local.held_since().and_then(|_| failing()).or_else(|| core.obstacle(local));
    // Nor does a keeper that is only late: new bids would add to an overload.
    let is_frozen = local.held_since().is_none() && node.is_keeper_silent();
    if let Some(obstacle) = is_frozen.then_some(Obstacle::FrozenKeeper).or(own) {
        let mut status = describe_obstacle(node, address, obstacle);
        // A standby may get a Pod when the holder's is gone. That is up to Kubernetes.
        if obstacle == Obstacle::NoPod && local.held_since().is_some() {
            status.impact = Impact::Failing;
        }
        if obstacle == Obstacle::RequiredService
            && local.held_since().is_none()
            && !local.is_leased()
        {
            status.impact = Impact::Waiting;
        }
        return Some(status);
    }
    let (other, obstacle) = core.group_obstacle(local)?;
    let reason = describe_obstacle(node, other, obstacle).reason;
    let reason = format!("it moves together with {other}, and {reason}");
    Some(ObstacleStatus::new(Impact::LastChoice, Obstacle::Group.code(), reason))
}

fn describe_obstacle(node: &Node, address: IpAddr, obstacle: Obstacle) -> ObstacleStatus {
    let mut status = ObstacleStatus::new(obstacle.impact(), obstacle.code(), obstacle.to_string());
    let config = node.config();
    match obstacle {
        Obstacle::NoLink => {
            let lost_at = node.core().address(address).and_then(|local| local.link_lost_at);
            status.failing_ms = lost_at.map(|since| to_millis(now() - since));

            let interface = node
                .inventory()
                .vip(address)
                .map(|vip| node.interface_of(&vip.config))
                .unwrap_or_default();
            status.reason = match interface.as_str() {
                "" => "no interface there is in its network".to_owned(),
                name if is_interface_missing(name) => format!("there is no interface {name}"),
                name => format!("{name} has no link"),
            }
        }
        Obstacle::NoKeeper if config.witness => status.reason = Obstacle::Witness.to_string(),
        Obstacle::Service | Obstacle::RequiredService => {
            if let Some((reason, since)) = node.services.explain(address) {
                (status.reason, status.failing_ms) = (reason, Some(to_millis(now() - since)));
            }
        }
        _ => {}
    }
    status
}

pub(crate) fn is_interface_missing(name: &str) -> bool {
    !name.is_empty() && host::find_interface_name(name).is_none()
}

fn list_problems(node: &Rc<Node>) -> Vec<Problem> {
    use Severity::{Error, Note, Warning};
    let (config, core, mut problems) = (node.config(), node.core(), Vec::new());
    let mut add = |severity, topic: &str, text: String| {
        let problem = Problem { severity, topic: topic.to_owned(), text };
        if problems.len() < MAX_PROBLEMS && !problems.contains(&problem) {
            problems.push(problem);
        }
    };
    if let Some(cluster) = node.cluster() {
        if let Some(exclusion) = find_exclusion(node) {
            add(Warning, "log", exclusion.describe(node.me.as_str()));
        }
        if let Some(text) =
            explain_node_change(&node.inventory(), &cluster.consensus.members().voters())
        {
            add(Warning, "nodes", text);
        }
        if !cluster.consensus.raft_status().is_disk_ok {
            add(Error, "disk", "can't write to the state directory. The log has details; the disk may be full or defective".into());
        }
        if crate::report::is_stuck(node, cluster) {
            add(Error, "log", explanation::STUCK_ADVICE.into());
        }
    }
    node.failed_components.describe().into_iter().for_each(|part| add(Error, "off", part));
    if let Some(mac) = core.duplicate().map(format_mac) {
        let text = format!(
            "another machine ({mac}) has the same address as {}. Give that machine another one",
            node.me
        );
        add(Error, "copy", text);
    }
    let delay = node.loop_delay.borrow().longest(now());
    if LoopDelay::is_risky(delay, settings::hold_margin(&node.inventory())) && !core.is_idle() {
        let text = format!(
            "the daemon reacted up to {} ms late in the last minute, because the machine is busy",
            delay.as_millis()
        );
        add(Note, "delay", text);
    }
    if !node.parts.is_memory_locked && config.can_hold() {
        let text = "its memory isn't locked, so a slow disk can cost it the VIPs. Give kube-vip the capability IPC_LOCK";
        add(Note, "memory", text.to_owned());
    }
    if let FenceState::Unavailable { errno } = core.fence {
        let reason = std::io::Error::from_raw_os_error(errno);
        add(
            Note,
            "fence",
            format!(
                "the kernel can't disable a VIP if kube-vip crashes, because nf_tables doesn't work: {reason}"
            ),
        );
    }
    for vip in node.inventory().vips.iter().map(|vip| &vip.config) {
        let Some(local) = core.address(vip.address) else { continue };
        if let (Some(mac), (count, Some(at))) = (local.tally.conflicting_mac, local.tally.conflicts)
            && local.held_since().is_some()
            && now() < at + CONFLICT_LIFETIME
        {
            let (mac, address) = (format_mac(mac), vip.address);
            add(
                Error,
                "claims",
                format!(
                    "another machine ({mac}) uses {address}, too (seen {count} times). Give that machine another address"
                ),
            );
        }
        if let Some(text) = node.hooks.find_problem(vip.address) {
            add(Warning, "hook", text);
        }
        if let Some(reason) = node.spread().and_then(|spread| spread.find_problem(vip)) {
            add(
                Warning,
                "clients",
                format!("it only serves {} while it has it: {reason}", vip.address),
            );
        }
    }
    problems
}

/// Returns what to do if the voters aren't the nodes that the file lists.
fn explain_node_change(inventory: &Inventory, voters: &BTreeSet<NodeId>) -> Option<String> {
    if voters.is_empty() || inventory.voters != Voters::Listed {
        return None;
    }
    let listed = settings::configured_nodes(inventory).ids;

    // The change needs a quorum with the same `nodes`, and a file always lists its own node.
    let leaving: Vec<&str> = voters.difference(&listed).map(NodeId::as_str).collect();
    if leaving.len() * 2 >= voters.len() {
        return Some(format!(
            "a change of `nodes` is incomplete: too few voters stay to take the vote from {}. Stop kube-vip there, and run `sudo kube-vip node recover` on {}",
            join_with(leaving, "and"),
            inventory.local.id
        ));
    }

    let id = listed.symmetric_difference(voters).next()?;
    let state = if voters.contains(id) { "still has a vote" } else { "has no vote yet" };
    Some(format!(
        "a change of `nodes` is incomplete: {id} {state}. All nodes in the file must run, with the same `nodes`"
    ))
}

impl Obstacle {
    fn impact(self) -> Impact {
        match self {
            Self::Stopping | Self::NoKeeper | Self::Witness | Self::Worker | Self::Cordoned => {
                Impact::Excluded
            }
            _ if self.fitness() < Fitness::Poor => Impact::Unable,
            Self::Service | Self::NoBackend | Self::NoAddress => Impact::Failing,
            _ => Impact::LastChoice,
        }
    }
}
