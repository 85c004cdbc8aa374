//! Lists each problem of the cluster once, with the nodes that have it and what to do. Pure.

use crate::explanation::{self, UNREACHABLE_SERVER, format_elapsed, join_few};
use crate::{
    BackendState, Cause, FileFacts, MachineStatus, NoConnectionKind, NodeStatus, Obstacle,
    VipState, redundancy,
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
    pub severity: Severity,
    /// The nodes that have the problem. Empty if it is the whole cluster's.
    pub nodes: Vec<NodeId>,
    /// The VIPs that it concerns, if any.
    pub vips: Vec<IpAddr>,
    /// What is wrong, and what to do.
    pub text: String,
}

/// From least bad to worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Severity {
    /// Worth knowing, but the cluster is healthy.
    Note,
    Warning,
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
    /// Adds a finding, or only the node if the finding is there already.
    fn add(&mut self, severity: Severity, node: Option<&NodeId>, text: String) {
        // The reason why no holder is known may end with the same words.
        if let Some(known) = self.findings.iter_mut().find(|known| known.text.ends_with(&text)) {
            let new_node = node.filter(|node| !known.nodes.contains(node));
            known.nodes.extend(new_node.cloned());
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

    fn add_missing_peer(&mut self, peer: &MachineStatus) {
        if let Some(text) = explanation::explain_refusal(self.status, peer) {
            return self.add(Severity::Error, None, text);
        }
        // Without a link, this node misses all peers, and that says nothing about them.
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
        // Then its checks say nothing about the backends.
        let lacks_link = self
            .status
            .vips
            .iter()
            .any(|vip| machine.obstacle(vip.address) == Some(Obstacle::NoLink));
        if lacks_link {
            return;
        }

        for balancer in &machine.balancers {
            let has_backend = balancer.backends.iter().any(|backend| backend.takes_clients());
            let mut vips =
                self.status.vips.iter().filter(|vip| vip.balancers.contains(&balancer.name));
            let is_listed = !has_backend
                && vips.any(|vip| machine.obstacle(vip.address) == Some(Obstacle::NoBackend));
            if is_listed {
                continue;
            }

            for backend in
                balancer.backends.iter().filter(|backend| backend.state == BackendState::Down)
            {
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

/// Returns each obstacle of a machine once. Leaves out those that other lines of the status explain.
fn group_obstacles(status: &NodeStatus, machine: &MachineStatus) -> Vec<SharedObstacle> {
    let mut groups = BTreeMap::new();
    for vip in &status.vips {
        let Some(Cause { obstacle, detail }) = machine.cause(vip.address) else { continue };
        let severity = if machine.fault(vip).is_some() { Severity::Error } else { Severity::Note };
        let is_explained = match obstacle {
            Obstacle::Group | Obstacle::DuplicateNode => true,
            Obstacle::NoPod | Obstacle::EndingPod => severity == Severity::Note,
            Obstacle::NoLink => {
                machine.id == status.id && vip.state == VipState::Unknown && vip.lease.is_none()
            }
            Obstacle::AddressConflict => vip.holder.is_none() && vip.last_conflict.is_some(),
            _ => obstacle.is_intended(),
        };
        if is_explained {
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
    pub node: &'a NodeId,
    pub files: &'a FileFacts,
}

/// Returns a paragraph if the nodes run with different files, and one if they have different secrets.
/// `now` is in seconds since 1970.
pub fn describe_differences(nodes: &[NodeFiles], now: u64) -> Vec<String> {
    let mut texts = Vec::new();

    let camps = split_into_camps(nodes, |a, b| a.settings.differences(&b.settings).is_empty());
    if let [first, others @ ..] = &camps[..]
        && !others.is_empty()
    {
        let keys: BTreeSet<&str> = others
            .iter()
            .flat_map(|camp| first[0].files.settings.differences(&camp[0].files.settings))
            .collect();
        // A file with `localPeer` only fits its own machine.
        let can_copy = nodes.iter().all(|node| node.files.is_shared);
        texts.push(format!(
            "the files differ in {}: {}.{} {} the others, and run `sudo kube-vip reload` there",
            join_all(keys),
            describe_camps(&camps),
            describe_newest(nodes, |files| files.changed_at.file, now),
            if can_copy { "Copy the right file to" } else { "Make the same change on" }
        ));
    }

    let camps = split_into_camps(nodes, |a, b| a.secrets_fingerprint == b.secrets_fingerprint);
    if camps.len() > 1 {
        texts.push(format!(
            "the lists of secrets differ: {}.{} Copy the right list to the others, and run `sudo kube-vip reload` there, before you remove a secret",
            describe_camps(&camps),
            describe_newest(nodes, |files| files.changed_at.secrets, now),
        ));
    }
    texts
}

/// Puts nodes that `agree` into the same camp.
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

/// Returns a sentence with a space before it, or nothing if the times don't tell.
fn describe_newest(
    nodes: &[NodeFiles],
    changed_at: fn(&FileFacts) -> Option<u64>,
    now: u64,
) -> String {
    let times: Option<Vec<u64>> = nodes.iter().map(|node| changed_at(node.files)).collect();
    let Some(last) = times.into_iter().flatten().max() else { return String::new() };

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
