//! Lists each problem of the cluster once, with the nodes that have it and what to do. Pure.

use crate::explanation::{self, UNREACHABLE_SERVER, format_elapsed, join_few};
use crate::{
    Cause, FileFacts, MachineStatus, NoConnectionKind, NodeStatus, Obstacle, VipState, VipStatus,
    redundancy,
};
use kube_vip_common::text::{join_all, join_with};
use kube_vip_holds::NodeId;
use serde::{Deserialize, Serialize};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

/// Maximum number of findings, however many a peer reports.
const MAX_FINDINGS: usize = 200;
/// Maximum number of different errors that one finding quotes.
const MAX_DETAILS: usize = 3;

/// A paragraph in the list of problems. Only for display.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Finding {
    /// Decides the label, and the place in the list.
    pub severity: Severity,
    /// The nodes that have the problem. Empty if it is the whole cluster's.
    pub nodes: Vec<NodeId>,
    /// The VIPs that the problem concerns, if any.
    pub vips: Vec<IpAddr>,
    /// What is wrong, and what to do.
    pub text: String,
}

/// How bad a problem is. Ordered from least bad to worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Severity {
    /// Worth knowing, but the cluster is healthy.
    Note,
    /// Needs an administrator, unless it passes by itself.
    Warning,
    /// Something is broken.
    Error,
}

/// Returns the findings, the worst first.
pub(crate) fn list(status: &NodeStatus) -> Vec<Finding> {
    let mut list = List { status, findings: Vec::new() };
    list.add_vips_without_holder();
    list.add_obstacles();
    for peer in &status.peers {
        list.add_missing_peer(peer);
    }
    for link in redundancy::broken_links(status) {
        list.add(Severity::Warning, None, link);
    }
    list.add_differences();
    for machine in status.machines() {
        list.add_problems(machine);
        list.add_dead_backends(machine);
    }
    list.add_vip_notes();

    list.findings.sort_by_key(|finding| Reverse(finding.severity));
    list.findings
}

struct List<'a> {
    status: &'a NodeStatus,
    findings: Vec<Finding>,
}

/// One obstacle, which some nodes have for the same VIPs.
struct SharedObstacle {
    obstacle: Obstacle,
    severity: Severity,
    nodes: Vec<NodeId>,
    vips: Vec<IpAddr>,
    details: BTreeSet<String>,
}

impl List<'_> {
    /// Adds a finding. If a listed finding already has this text, only adds `node` to that finding.
    fn add(&mut self, severity: Severity, node: Option<&NodeId>, text: String) {
        // Compare with `ends_with`, because the finding about a VIP without a known holder may
        // quote `text` at its end, as the reason.
        if let Some(known) = self.findings.iter_mut().find(|known| known.text.ends_with(&text)) {
            if let Some(node) = node
                && !known.nodes.contains(node)
            {
                known.nodes.push(node.clone());
            }
        } else if self.findings.len() < MAX_FINDINGS {
            self.findings.push(Finding {
                severity,
                nodes: Vec::from_iter(node.cloned()),
                vips: Vec::new(),
                text,
            });
        }
    }

    fn add_vips_without_holder(&mut self) {
        let mut by_reason: BTreeMap<String, Vec<IpAddr>> = BTreeMap::new();
        for vip in self.status.vips.iter().filter(|vip| vip.holder.is_none()) {
            by_reason
                .entry(explanation::explain_no_holder(self.status, vip))
                .or_default()
                .push(vip.address);
        }
        for (text, vips) in by_reason {
            self.findings.push(Finding {
                severity: Severity::Error,
                nodes: Vec::new(),
                vips,
                text,
            });
        }
    }

    /// Adds a finding for each obstacle. Nodes that have an equal obstacle share one finding.
    fn add_obstacles(&mut self) {
        let mut all: Vec<SharedObstacle> = Vec::new();
        for new in self.status.machines().flat_map(|machine| group_obstacles(self.status, machine))
        {
            let same = all.iter_mut().find(|known| {
                known.obstacle == new.obstacle
                    && known.severity == new.severity
                    && known.vips == new.vips
            });
            match same {
                Some(known) => {
                    known.nodes.extend(new.nodes);
                    known.details.extend(new.details);
                }
                None => all.push(new),
            }
        }
        self.findings.extend(all.into_iter().map(SharedObstacle::into_finding));
    }

    /// Adds a finding if the peer refuses this node, or doesn't seem to run.
    fn add_missing_peer(&mut self, peer: &MachineStatus) {
        if let Some(text) = explanation::explain_refusal(self.status, peer) {
            self.add(Severity::Error, None, text);
            return;
        }
        // Don't report a peer that runs. Don't report any peer while this node's own interface has
        // no link, because all peers then seem to be missing.
        if peer.is_running || self.status.vips.iter().any(|vip| self.status.lacks_link(vip)) {
            return;
        }

        let port = peer.address.port();
        let text = match peer.problem.as_ref().map(|problem| problem.kind) {
            Some(NoConnectionKind::PortClosed) => format!(
                "the machine answers, but port {port} is closed. Start kube-vip there; `journalctl -eu kube-vip` shows why it has ended"
            ),
            _ => format!(
                "no answer. Check power and cable, and that no firewall blocks TCP and UDP port {port}"
            ),
        };
        self.add(Severity::Error, Some(&peer.id), text);
    }

    fn add_differences(&mut self) {
        let files = self.status.machines().filter_map(|machine| {
            Some(NodeFiles { node: &machine.id, files: &machine.facts.as_ref()?.files })
        });
        for text in describe_differences(&files.collect::<Vec<_>>(), self.status.at) {
            self.add(Severity::Warning, None, text);
        }
    }

    fn add_problems(&mut self, machine: &MachineStatus) {
        for problem in machine.problems().iter().take(MAX_FINDINGS) {
            self.add(problem.severity(), Some(&machine.id), problem.describe(&machine.id));
        }

        // Warn about a cordon only while a VIP is unserved, because the cordoned machine might then
        // end the outage by taking that VIP.
        let mut unserved = self
            .status
            .vips
            .iter()
            .filter(|vip| matches!(vip.state, VipState::NoHolder | VipState::Failing));
        if unserved.any(|vip| machine.obstacle(vip.address) == Some(Obstacle::Cordoned)) {
            let text = format!(
                "it is cordoned. To let it take over, run `sudo kube-vip uncordon {}`",
                machine.id
            );
            self.add(Severity::Warning, Some(&machine.id), text);
        }

        if let Some(drain) = machine.drain {
            let open = drain.open.map_or("its".to_owned(), |count| count.to_string());
            let left = format_elapsed(drain.left_secs.saturating_mul(1000));
            self.add(
                Severity::Note,
                Some(&machine.id),
                format!("it finishes {open} connections, {left} left"),
            );
        }
    }

    fn add_dead_backends(&mut self, machine: &MachineStatus) {
        // Without a link, the machine's health checks say nothing about the backends.
        let lacks_link = self
            .status
            .vips
            .iter()
            .any(|vip| machine.obstacle(vip.address) == Some(Obstacle::NoLink));
        if lacks_link {
            return;
        }

        for balancer in &machine.balancers {
            // Skip a load balancer without any working backend if the machine reports the obstacle
            // `NoBackend`, which has a finding of its own.
            let has_backend = balancer.backends.iter().any(|backend| backend.takes_clients());
            let mut vips =
                self.status.vips.iter().filter(|vip| vip.balancers.contains(&balancer.name));
            let is_covered = !has_backend
                && vips.any(|vip| machine.obstacle(vip.address) == Some(Obstacle::NoBackend));
            if is_covered {
                continue;
            }

            for backend in balancer.backends.iter().filter(|backend| backend.is_failing()) {
                let why = backend.why.as_ref().map(|why| format!(": {why}")).unwrap_or_default();
                let text = format!(
                    "the backend {backend} of {} is down{why}. Start it, or remove it from `backends`",
                    balancer.name
                );
                self.add(Severity::Warning, Some(&machine.id), text);
            }
        }
    }

    fn add_vip_notes(&mut self) {
        for vip in &self.status.vips {
            for server in vip.servers.iter().filter(|server| server.is_cut_off()) {
                let text =
                    format!("the holder can't pass any clients on to it: {UNREACHABLE_SERVER}");
                self.add(Severity::Warning, Some(&server.node), text);
            }
            if let Some(delay) = &vip.return_delay {
                self.add(
                    Severity::Note,
                    None,
                    explanation::describe_return_delay(vip.address, delay),
                );
            }
        }
    }
}

/// Groups the VIPs by the obstacle that the machine has for them. Leaves out obstacles that are
/// intended, or that other lines of the status explain.
fn group_obstacles(status: &NodeStatus, machine: &MachineStatus) -> Vec<SharedObstacle> {
    let mut groups = BTreeMap::new();
    for vip in &status.vips {
        let Some(Cause { obstacle, detail }) = machine.cause(vip.address) else { continue };
        let severity = if machine.fault(vip).is_some() { Severity::Error } else { Severity::Note };
        if !needs_finding(status, machine, vip, obstacle) {
            continue;
        }

        let group = groups.entry((obstacle, severity)).or_insert_with(|| SharedObstacle {
            obstacle,
            severity,
            nodes: vec![machine.id.clone()],
            vips: Vec::new(),
            details: BTreeSet::new(),
        });
        group.vips.push(vip.address);
        group.details.extend(detail);
    }
    groups.into_values().collect()
}

/// Returns false if a machine's obstacle is intended, or if another line of the status explains it.
fn needs_finding(
    status: &NodeStatus,
    machine: &MachineStatus,
    vip: &VipStatus,
    obstacle: Obstacle,
) -> bool {
    match obstacle {
        Obstacle::Group | Obstacle::DuplicateNode | Obstacle::Unsteady => false,
        Obstacle::NoPod | Obstacle::EndingPod => machine.fault(vip).is_some(),
        Obstacle::NoLink => {
            let explains_unknown_holder =
                machine.id == status.id && vip.state == VipState::Unknown && vip.lease.is_none();
            !explains_unknown_holder
        }
        Obstacle::AddressConflict => {
            let explains_vacancy = vip.holder.is_none() && vip.last_conflict.is_some();
            !explains_vacancy
        }
        _ => !obstacle.is_intended(),
    }
}

impl SharedObstacle {
    fn into_finding(self) -> Finding {
        let Self { obstacle, severity, nodes, vips, details } = self;
        let details: Vec<String> = details.into_iter().take(MAX_DETAILS).collect();
        let cause = Cause { obstacle, detail: (!details.is_empty()).then(|| details.join("; ")) };

        let advice = match (obstacle, severity) {
            (Obstacle::StrictCheck, Severity::Note) => Some("It can take the VIP when that passes"),
            _ => obstacle.advice(),
        };
        let text = match advice {
            Some(advice) => format!("{cause}. {advice}"),
            None => cause.to_string(),
        };
        Finding { severity, nodes, vips, text }
    }
}

/// The files of one node.
#[derive(Clone, Copy)]
pub struct NodeFiles<'a> {
    /// The node that runs with the `files`.
    pub node: &'a NodeId,
    /// What the node reports about its configuration and its secrets.
    pub files: &'a FileFacts,
}

/// Returns a paragraph if the nodes run with different files, and one if they have different secrets.
/// `now` is in seconds since 1970.
pub fn describe_differences(nodes: &[NodeFiles], now: u64) -> Vec<String> {
    let files = describe_different_files(nodes, now);
    let secrets = describe_different_secrets(nodes, now);
    files.into_iter().chain(secrets).collect()
}

fn describe_different_files(nodes: &[NodeFiles], now: u64) -> Option<String> {
    let camps =
        split_into_camps(nodes, |one, other| one.settings.differences(&other.settings).is_empty());
    if camps.len() < 2 {
        return None;
    }

    // A camp is a group of nodes with equal settings, so comparing one node of each is enough.
    let mut settings = camps.iter().map(|camp| &camp[0].files.settings);
    let first = settings.next()?;
    let keys: BTreeSet<&str> = settings.flat_map(|other| first.differences(other)).collect();

    // Advise copying only if no file has `localPeer`, a key that ties the file to one machine.
    let can_copy = nodes.iter().all(|node| node.files.is_shared);
    let advice = if can_copy { "Copy the right file to" } else { "Make the same change on" };

    let keys = join_all(keys);
    let camps = describe_camps(&camps);
    let newest = describe_newest(nodes, |files| files.changed_at.file, now);
    Some(format!(
        "the files differ in {keys}: {camps}.{newest} {advice} the others, and run `sudo kube-vip reload` there"
    ))
}

fn describe_different_secrets(nodes: &[NodeFiles], now: u64) -> Option<String> {
    let camps =
        split_into_camps(nodes, |one, other| one.secrets_fingerprint == other.secrets_fingerprint);
    if camps.len() < 2 {
        return None;
    }

    let camps = describe_camps(&camps);
    let newest = describe_newest(nodes, |files| files.changed_at.secrets, now);
    Some(format!(
        "the lists of secrets differ: {camps}.{newest} Copy the right list to the others, and run `sudo kube-vip reload` there, before you remove a secret"
    ))
}

/// Splits the nodes into camps: groups of nodes whose files `agree` with each other.
fn split_into_camps<'a>(
    nodes: &[NodeFiles<'a>],
    agree: fn(&FileFacts, &FileFacts) -> bool,
) -> Vec<Vec<NodeFiles<'a>>> {
    let mut camps: Vec<Vec<NodeFiles>> = Vec::new();
    for node in nodes {
        match camps.iter_mut().find(|camp| agree(camp[0].files, node.files)) {
            Some(camp) => camp.push(*node),
            None => camps.push(vec![*node]),
        }
    }
    camps
}

/// Returns e.g. `one is on pi1, pi2 and another on pi3`.
fn describe_camps(camps: &[Vec<NodeFiles>]) -> String {
    let mut parts = Vec::new();
    for camp in camps {
        let start = if parts.is_empty() { "one is" } else { "another" };
        let names: Vec<&NodeId> = camp.iter().map(|member| member.node).collect();
        parts.push(format!("{start} on {}", join_few(&names)));
    }
    join_with(parts, "and")
}

/// Says which nodes have the newest file, with a space before the sentence. Returns an empty text
/// if a time is unknown, or if all are equal.
fn describe_newest(
    nodes: &[NodeFiles],
    changed_at: fn(&FileFacts) -> Option<u64>,
    now: u64,
) -> String {
    let times: Option<Vec<u64>> = nodes.iter().map(|node| changed_at(node.files)).collect();
    let Some(all_times) = times else { return String::new() };
    let Some(last) = all_times.into_iter().max() else { return String::new() };

    let newest: Vec<&NodeId> = nodes
        .iter()
        .filter(|node| changed_at(node.files) == Some(last))
        .map(|node| node.node)
        .collect();
    if newest.len() == nodes.len() {
        return String::new();
    }
    let ago = format_elapsed(now.saturating_sub(last).saturating_mul(1000));
    format!(" The one on {} was changed last, {ago} ago.", join_few(&newest))
}
