//! Lists each problem of the cluster once, with the nodes that have it and what to do. Pure.

mod balancers; // dead, full and cordoned backends

use crate::explanation::{self, Explanation, UNREACHABLE_SERVER, format_elapsed, join_few};
use crate::machine::Absence;
use crate::redundancy::{self, Weakness};
use crate::{
    BackendStatus, BalancerStatus, Cause, FileFacts, MachineStatus, NodeFacts, NodeStatus,
    Obstacle, Problem, ReportedProblem, ServicePods, Subject, VipState, VipStatus,
};
use kube_vip_common::ip_network::format_node_address;
use kube_vip_common::text::join_with;
use kube_vip_holds::NodeId;
use serde::{Deserialize, Serialize};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

/// Maximum number of findings, however many a peer reports.
const MAX_FINDINGS: usize = 200;
/// Maximum number of different errors that one finding quotes.
const MAX_DETAILS: usize = 3;

const ADD_CHECK_ADVICE: &str = "Check that the backends run, and that no firewall is in the way. With a `healthCheck` for this load balancer, the VIP would move to a node that reaches a backend";

/// A paragraph in the list of problems. Only for display.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Finding {
    /// Decides the label, and the place in the list.
    pub severity: Severity,
    /// The nodes that have the problem. Empty if it is the whole cluster's.
    pub nodes: Vec<NodeId>,
    /// The VIPs that the problem concerns, if any.
    pub vips: Vec<IpAddr>,
    /// What is wrong on which nodes, and what to do.
    #[serde(flatten)]
    pub text: Explanation,
}

/// How bad a problem is. Ordered from least bad to worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Severity {
    /// Worth knowing, but the cluster is healthy.
    Note,
    /// Needs an administrator, unless it passes by itself.
    Warning,
    /// Something is broken. A severity that this version doesn't know is read as this one.
    #[serde(other)]
    Error,
}

/// Returns the findings, the worst first.
pub(crate) fn list(status: &NodeStatus, weakness: Option<&Weakness>) -> Vec<Finding> {
    let mut list =
        List { status, differing_keys: list_differing_keys(status), findings: Vec::new() };
    list.add_obstacles();
    list.add_services();
    list.add_far_vips();
    list.add_cordons();
    list.add_vips_without_holder();
    list.add_missing_peers();
    list.add_differences();
    list.add_problems();
    list.add_last_resorts();
    list.add_dead_backends();
    list.add_full_balancers();
    list.add_waiting_clients();
    list.add_notes();
    list.add_backend_cordons();

    if !has_root_cause(status) {
        for link in redundancy::broken_links(status) {
            list.add(Severity::Warning, &[], link);
        }
        // The verdict has the bare fact of a weakness.
        if let Some(Weakness { reason, .. }) = weakness
            && (reason.detail.is_some() || reason.advice.is_some())
        {
            list.add(Severity::Warning, &[], reason.clone());
        }
    }

    list.findings.sort_by_key(|finding| Reverse(finding.severity));
    list.findings
}

/// Returns true if one finding explains why connections and votes are missing.
pub(crate) fn has_root_cause(status: &NodeStatus) -> bool {
    status.machine.has_problem(Problem::LOST_ADDRESS)
        || list_differing_keys(status).contains("nodes")
}

fn list_files(status: &NodeStatus) -> Vec<NodeFiles<'_>> {
    let files = status.machines().filter_map(|machine| {
        Some(NodeFiles::new(
            &machine.id,
            machine.address,
            machine.facts.as_ref()?,
            &machine.balancers,
        ))
    });
    files.collect()
}

/// Returns the keys in which the file of any peer differs from this node's.
fn list_differing_keys(status: &NodeStatus) -> BTreeSet<&str> {
    let Some(own) = &status.machine.facts else { return BTreeSet::new() };
    let peers = status.peers.iter().filter_map(|peer| peer.facts.as_ref());
    peers.flat_map(|peer| own.files.settings.differences(&peer.files.settings)).collect()
}

struct List<'a> {
    status: &'a NodeStatus,
    differing_keys: BTreeSet<&'a str>,
    findings: Vec<Finding>,
}

/// One obstacle, which some nodes have for the same VIPs.
struct SharedObstacle {
    obstacle: Obstacle,
    name: Option<String>,
    severity: Severity,
    nodes: Vec<NodeId>,
    vips: Vec<IpAddr>,
    details: BTreeSet<String>,
}

impl List<'_> {
    /// Adds a finding, unless one with this text is listed already.
    fn add(&mut self, severity: Severity, nodes: &[&NodeId], text: Explanation) {
        if !self.has(&text) && self.findings.len() < MAX_FINDINGS {
            let nodes = nodes.iter().copied().cloned().collect();
            self.findings.push(Finding { severity, nodes, vips: Vec::new(), text });
        }
    }

    fn has(&self, text: &Explanation) -> bool {
        self.findings.iter().any(|known| known.text == *text)
    }

    /// Adds why VIPs have no known holder, unless the listed obstacles and cordons say that.
    fn add_vips_without_holder(&mut self) {
        let serious = self.findings.iter().filter(|finding| finding.severity > Severity::Note);
        let obstructed: BTreeSet<&IpAddr> = serious.flat_map(|finding| &finding.vips).collect();

        let mut by_reason: BTreeMap<Explanation, Vec<IpAddr>> = BTreeMap::new();
        for vip in self.status.vips.iter().filter(|vip| vip.holder.is_none()) {
            let is_explained = vip.state == VipState::NoHolder
                && explanation::find_stranger(self.status, vip).is_none()
                && obstructed.contains(&vip.address);
            if !is_explained && vip.state != VipState::NoPods {
                let reason = explanation::explain_no_holder(self.status, vip);
                by_reason.entry(reason).or_default().push(vip.address);
            }
        }

        for (text, vips) in by_reason {
            self.findings
                .insert(0, Finding { severity: Severity::Error, nodes: Vec::new(), vips, text });
        }
    }

    /// Adds a finding for each obstacle. Nodes that have an equal obstacle share one finding.
    fn add_obstacles(&mut self) {
        let mut all: Vec<SharedObstacle> = Vec::new();
        for new in self.status.machines().flat_map(|machine| group_obstacles(self.status, machine))
        {
            if new.obstacle == Obstacle::NotConfigured && self.differing_keys.contains("vip") {
                continue;
            }

            let same = all.iter_mut().find(|known| {
                known.obstacle == new.obstacle
                    && known.name == new.name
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

        for shared in all {
            let needs_check = shared.would_move_with_check(self.status);
            let mut finding = shared.into_finding();
            if needs_check {
                finding.text.advice = Some(ADD_CHECK_ADVICE.to_owned());
            }
            self.findings.push(finding);
        }
    }

    /// Adds each Kubernetes Service whose Pods can't answer, and one note for all that have none.
    fn add_services(&mut self) {
        let mut failures: BTreeMap<Explanation, Vec<IpAddr>> = BTreeMap::new();
        for vip in &self.status.vips {
            for failure in vip.service_failures() {
                failures.entry(failure).or_default().push(vip.address);
            }
        }
        for (text, vips) in failures.into_iter().take(MAX_FINDINGS / 2) {
            self.findings.push(Finding {
                severity: Severity::Error,
                nodes: Vec::new(),
                vips,
                text,
            });
        }

        let services = self.status.vips.iter().flat_map(|vip| &vip.services);
        if services.clone().any(|service| service.is_local && service.pods == ServicePods::Unknown)
        {
            let fact = "this node doesn't know where Pods run, so Services with externalTrafficPolicy: Local may not answer";
            let advice =
                "It needs a Node, and the permission to watch EndpointSlices. See `kubectl logs`";
            self.add(Severity::Warning, &[], Explanation::new(fact).with_advice(advice));
        }

        let without_pods = services.filter(|service| service.pods == ServicePods::Absent);
        let names: BTreeSet<&String> = without_pods.map(|service| &service.name).collect();
        if !names.is_empty() {
            let fact = format!("no Pod is ready for {}", join_few(&Vec::from_iter(names)));
            let advice =
                "If that isn't intended, check the Service's selector, and `kubectl get pods`";
            self.add(Severity::Note, &[], Explanation::new(fact).with_advice(advice));
        }
    }

    /// Warns about VIPs for which their holder had to guess the interface.
    fn add_far_vips(&mut self) {
        for machine in self.status.machines() {
            let far = self.status.vips.iter().filter(|vip| machine.holds_far_vip(vip));
            let vips: Vec<IpAddr> = far.map(|vip| vip.address).collect();
            if vips.is_empty() {
                continue;
            }

            let fact = format!(
                "{} holds {} outside of its networks, where clients may get no answer",
                machine.id,
                join_few(&vips)
            );
            let advice = "Correct `services`, or give the nodes an address or a route without a gateway in that network. If clients do get answers, set `interface`";
            self.add(Severity::Warning, &[&machine.id], Explanation::new(fact).with_advice(advice));
        }
    }

    /// Warns about each cordoned machine that might end an outage by taking a VIP.
    fn add_cordons(&mut self) {
        for machine in self.status.machines() {
            let vips: Vec<IpAddr> = self
                .status
                .vips
                .iter()
                .filter(|vip| vip.state < VipState::NoPods && vip.state != VipState::Unknown)
                .map(|vip| vip.address)
                .filter(|vip| machine.obstacle(*vip) == Some(Obstacle::Cordoned))
                .collect();
            if vips.is_empty() {
                continue;
            }

            let text = Explanation::new(Cause::from(Obstacle::Cordoned).summarize(&machine.id))
                .with_advice(redundancy::advise_uncordon(&machine.id));
            let nodes = vec![machine.id.clone()];
            self.findings.push(Finding { severity: Severity::Warning, nodes, vips, text });
        }
    }

    /// Adds the peers that refuse this node, or don't seem to run.
    fn add_missing_peers(&mut self) {
        let status = self.status;
        // The interface without a link may not be the one to the peers.
        let hears_peer = status.peers.iter().any(|peer| peer.is_reachable && peer.facts.is_some());
        let is_holder = status.vips.iter().any(|vip| vip.held && !status.lacks_link(vip));
        let has_network =
            (hears_peer || is_holder) && !status.machine.has_problem(Problem::LOST_ADDRESS);
        if is_cut_off(status, &status.machine) && !has_network {
            return;
        }

        let mut missing = Vec::new();
        for peer in &status.peers {
            if let Some(text) = explanation::explain_refusal(status, peer) {
                self.add(Severity::Error, &[], text);
            } else if !peer.is_running {
                missing.push(&peer.id);
            }
        }

        let are_named_with_quorum = !status.quorum
            && explanation::explain_exclusion(status).is_none()
            && self.has(&explanation::explain_no_quorum(status));
        if are_named_with_quorum {
            return;
        }

        for (absence, nodes) in explanation::group_by_absence(status, &missing) {
            let mut text = explanation::explain_missing(status, &nodes);
            if redundancy::could_be_a_pair(status) {
                text = text.with_advice(
                    "If it stays away, remove it from `nodes`, so that the other two can fail over as a pair",
                );
            }
            let severity =
                if absence == Absence::Stopped { Severity::Warning } else { Severity::Error };
            self.add(severity, &nodes, text);
        }
    }

    fn add_differences(&mut self) {
        let nodes = list_files(self.status);
        // A pending reload may well make the files equal.
        let needs_reload = self.status.machine.has_problem(Problem::UNAPPLIED_FILE);
        if !needs_reload && let Some(mut text) = describe_different_files(&nodes, self.status.at) {
            if !self.status.are_nodes_listed {
                let advice = "That is normal during an update. If it lasts, run `kubectl rollout restart` for kube-vip's DaemonSet";
                text.advice = Some(advice.to_owned());
            }
            self.add(Severity::Warning, &[], text);
        }

        if let Some(text) = describe_different_secrets(&nodes, self.status.at) {
            self.add(Severity::Warning, &[], text);
        }
    }

    /// Adds the problems that the nodes report. Nodes that have an equal one share a finding.
    fn add_problems(&mut self) {
        let mut all: Vec<(&ReportedProblem, Vec<&NodeId>)> = Vec::new();
        for machine in self.status.machines() {
            for problem in machine.problems().iter().take(MAX_FINDINGS) {
                match all.iter_mut().find(|(known, _)| *known == problem) {
                    Some((_, nodes)) => nodes.push(&machine.id),
                    None => all.push((problem, vec![&machine.id])),
                }
            }
        }

        for (problem, nodes) in all {
            if self.is_symptom(problem) {
                continue;
            }

            let mut text = problem.text.clone();
            if problem.subject == Subject::Machine {
                text.fact = format!("on {}, {}", join_few(&nodes), text.fact);
            }
            self.add(problem.severity, &nodes, text);
        }
    }

    /// Returns true if a problem only follows from something that has its own finding.
    fn is_symptom(&self, problem: &ReportedProblem) -> bool {
        let peers = &self.status.peers;
        let do_nodes_disagree = self.differing_keys.contains("nodes")
            || peers.iter().any(|peer| peer.refusal().is_some());
        let is_newcomer_missing =
            peers.iter().any(|peer| !peer.is_running && !self.status.voters.contains(&peer.id));

        match problem.code.as_str() {
            Problem::RECURRING_OUTAGE => {
                self.status.vips.iter().any(|vip| vip.state < VipState::NoPods)
            }
            Problem::HAS_NO_VOTE => do_nodes_disagree || is_newcomer_missing,
            Problem::STILL_VOTES | Problem::AWAITS_LOG => do_nodes_disagree,
            _ => false,
        }
    }

    fn add_notes(&mut self) {
        for machine in self.status.machines() {
            let Some(drain) = machine.drain else { continue };
            let open = drain.open.map_or("its".to_owned(), |count| count.to_string());
            let left = format_elapsed(drain.left_secs.saturating_mul(1000));
            let fact = format!("{} is draining {open} connections, for up to {left}", machine.id);
            self.add(Severity::Note, &[&machine.id], Explanation::new(fact));
        }

        for vip in &self.status.vips {
            // Nobody has asked for the `spread` of a Service.
            let severity = if vip.services.is_empty() { Severity::Warning } else { Severity::Note };
            for server in vip.servers.iter().filter(|server| server.is_cut_off()) {
                let node = &server.node;
                let is_missing =
                    self.status.find_machine(node).is_some_and(|peer| !peer.is_running);
                if !is_missing {
                    let text =
                        Explanation::new(format!("the holder can't pass clients on to {node}"));
                    self.add(severity, &[node], text.with_detail(UNREACHABLE_SERVER));
                }
            }
            if let Some(delay) = &vip.return_delay {
                self.add(
                    Severity::Note,
                    &[],
                    explanation::describe_return_delay(vip.address, delay),
                );
            }
        }
    }
}

/// Returns true if a machine has lost its link or its address. To such a machine, all peers and
/// backends seem to be down.
fn is_cut_off(status: &NodeStatus, machine: &MachineStatus) -> bool {
    let mut obstacles = status.vips.iter().filter_map(|vip| machine.obstacle(vip.address));
    machine.has_problem(Problem::LOST_ADDRESS)
        || obstacles.any(|obstacle| matches!(obstacle, Obstacle::NoLink | Obstacle::NoRoute))
}

/// Groups the VIPs by the obstacle that the machine has for them. Leaves out obstacles that are
/// intended, or that other lines of the status explain.
fn group_obstacles(status: &NodeStatus, machine: &MachineStatus) -> Vec<SharedObstacle> {
    let mut groups = BTreeMap::new();
    for vip in &status.vips {
        let Some(Cause { obstacle, name, detail }) = machine.cause(vip.address) else { continue };
        let causes_vacancy = vip.state == VipState::NoHolder && obstacle.keeps_away();
        let is_broken =
            machine.fault(vip).is_some() || causes_vacancy || obstacle == Obstacle::NoRoute;
        let severity = if is_broken { Severity::Error } else { Severity::Note };
        if !needs_finding(status, machine, vip, obstacle) {
            continue;
        }

        let group =
            groups.entry((obstacle, name.clone(), severity)).or_insert_with(|| SharedObstacle {
                obstacle,
                name,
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
    if machine.has_problem(Problem::LOST_ADDRESS) {
        return false;
    }

    match obstacle {
        Obstacle::Group | Obstacle::DuplicateNode | Obstacle::Unsteady | Obstacle::NewPod => false,
        Obstacle::NoPod | Obstacle::NoPodOfOneService | Obstacle::EndingPod => {
            machine.fault(vip).is_some()
        }
        Obstacle::NoLink => {
            let explains_unknown_holder =
                machine.id == status.id && vip.state == VipState::Unknown && vip.lease.is_none();
            !explains_unknown_holder
        }
        Obstacle::AddressConflict => {
            let explains_vacancy = vip.holder.is_none() && explanation::is_in_use(status, vip);
            !explains_vacancy
        }
        _ => !obstacle.is_intended(),
    }
}

impl SharedObstacle {
    /// Returns true if a holder keeps its VIP without a backend, only because the load balancer has
    /// no health check.
    fn would_move_with_check(&self, status: &NodeStatus) -> bool {
        if self.obstacle != Obstacle::NoBackend {
            return false;
        }

        let lacks_check = |machine: &MachineStatus| {
            let mut unchecked = machine.balancers.iter().filter(|balancer| balancer.is_unchecked);
            self.nodes.contains(&machine.id)
                && unchecked.any(|balancer| self.name.as_ref() == Some(&balancer.name))
        };

        // A Lease doesn't follow the backends.
        let voted_on = status.vips.iter().filter(|vip| vip.lease.is_none());
        voted_on.filter(|vip| self.vips.contains(&vip.address)).any(|vip| {
            let mut standbys = status.machines().filter(|machine| !machine.holds(vip));
            status.machines().any(|machine| machine.holds(vip) && lacks_check(machine))
                && standbys.any(|standby| standby.can_hold(vip.address))
        })
    }

    fn into_finding(self) -> Finding {
        let Self { obstacle, name, severity, nodes, vips, details } = self;
        let lacks_bus = details.contains(Cause::NO_BUS);
        let details: Vec<String> = details.into_iter().take(MAX_DETAILS).collect();
        let advice = match (obstacle, severity) {
            _ if lacks_bus => Some(Cause::NO_BUS_ADVICE),
            (Obstacle::StrictCheck, Severity::Note) => {
                Some("With `strict`, that is normal for a standby")
            }
            // Only a check that has failed has a name.
            (Obstacle::HealthCheck, _) if name.is_none() => Some(
                "That is normal just after a start. If it lasts, repair the checked service there",
            ),
            _ => obstacle.advice(),
        };

        let text = Explanation {
            fact: Cause { obstacle, name, detail: None }.summarize(&join_few(&nodes)),
            detail: (!details.is_empty()).then(|| details.join("; ")),
            advice: advice.map(str::to_owned),
        };
        Finding { severity, nodes, vips, text }
    }
}

/// The files of one node.
#[derive(Clone, Copy)]
pub struct NodeFiles<'a> {
    node: &'a NodeId,
    address: SocketAddr,
    files: &'a FileFacts,
    /// Clients wouldn't be served on the node, perhaps because of its file.
    is_failing: bool,
}

impl<'a> NodeFiles<'a> {
    /// Reads what a node has reported. It listens for other nodes at `address`.
    pub fn new(
        node: &'a NodeId,
        address: SocketAddr,
        facts: &'a NodeFacts,
        balancers: &[BalancerStatus],
    ) -> Self {
        let has_fault = facts.obstacles.values().any(|Cause { obstacle, .. }| {
            let is_normal_for_standby =
                *obstacle == Obstacle::StrictCheck || obstacle.is_missing_pod();
            obstacle.is_fault() && !is_normal_for_standby
        });
        // A cordon hides the obstacles, but not the backends.
        let has_dead_balancer = balancers.iter().any(|BalancerStatus { backends, .. }| {
            backends.iter().any(BackendStatus::is_failing)
                && !backends.iter().any(BackendStatus::takes_clients)
        });

        let is_failing = has_fault || has_dead_balancer || facts.files.is_blamed;
        Self { node, address, files: &facts.files, is_failing }
    }

    /// Returns true if the node's file works, and `join` can bring it to other machines. A node only
    /// gives its file to a machine that knows its secret.
    pub fn can_be_joined(&self) -> bool {
        !self.is_failing && self.files.is_shared && self.files.has_secret()
    }
}

/// Returns a paragraph if the nodes run with different files, and one if they have different secrets.
/// `now` is in seconds since 1970.
pub fn describe_differences(nodes: &[NodeFiles], now: u64) -> Vec<Explanation> {
    let files = describe_different_files(nodes, now);
    let secrets = describe_different_secrets(nodes, now);
    files.into_iter().chain(secrets).collect()
}

fn describe_different_files(nodes: &[NodeFiles], now: u64) -> Option<Explanation> {
    let camps =
        split_into_camps(nodes, |one, other| one.settings.differences(&other.settings).is_empty());
    if camps.len() < 2 {
        return None;
    }

    // A camp is a group of nodes with equal settings, so comparing one node of each is enough.
    let mut settings = camps.iter().map(|camp| &camp[0].files.settings);
    let first = settings.next()?;
    let keys: BTreeSet<&str> = settings.flat_map(|other| first.differences(other)).collect();

    let keys = join_with(keys.iter().map(|key| format!("`{key}`")), "and");
    let text = Explanation {
        fact: format!("the configuration files differ in {keys}"),
        detail: Some(describe_camps(&camps)),
        advice: describe_newest(nodes, |files| files.changed_at.file, now),
    };
    Some(text.with_advice(advise_same_file(&camps)?))
}

/// Says how the other nodes get the newest file, if it works.
fn advise_same_file(camps: &[Vec<NodeFiles>]) -> Option<String> {
    const RELOAD: &str = "and run `sudo kube-vip reload` there";

    let source =
        camps.iter().flatten().max_by_key(|node| (node.files.changed_at.file, node.is_failing))?;
    if source.is_failing {
        return Some(format!(
            "Don't copy the file of {} while that node fails. Repair it or undo the change, and reload there",
            source.node
        ));
    }

    // `localPeer` ties a file to one machine.
    if !camps.iter().flatten().all(|node| node.files.is_shared) {
        return Some(format!("Make the same change on the others, {RELOAD}"));
    }

    let other_camps = camps.iter().filter(|camp| camp.iter().all(|node| node.node != source.node));
    let is_tie = other_camps
        .clone()
        .flatten()
        .any(|node| node.files.changed_at.file == source.files.changed_at.file);
    let others = join_few(&other_camps.flatten().map(|node| node.node).collect::<Vec<_>>());

    if !source.can_be_joined() {
        return Some(format!("Copy the right file to the others, {RELOAD}"));
    }
    if is_tie {
        return Some("Run `sudo kube-vip join ADDRESS` on the others, with the address of a node that has the right file".to_owned());
    }

    let address = format_node_address(source.address);
    Some(format!(
        "To use the file of {}, run `sudo kube-vip join {address}` on {others}",
        source.node
    ))
}

fn describe_different_secrets(nodes: &[NodeFiles], now: u64) -> Option<Explanation> {
    let camps =
        split_into_camps(nodes, |one, other| one.secrets_fingerprint == other.secrets_fingerprint);
    if camps.len() < 2 {
        return None;
    }

    let text = Explanation {
        fact: "the lists of secrets differ".to_owned(),
        detail: Some(describe_camps(&camps)),
        advice: describe_newest(nodes, |files| files.changed_at.secrets, now),
    };
    Some(text.with_advice(
        "Before you remove a secret, give all nodes the same lines in their secret files, and run `sudo kube-vip reload` there",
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

/// Returns e.g. `one version is on pi1 and pi2, another on pi3`.
fn describe_camps(camps: &[Vec<NodeFiles>]) -> String {
    let mut parts = Vec::new();
    for camp in camps {
        let start = if parts.is_empty() { "one version is" } else { "another" };
        let names: Vec<&NodeId> = camp.iter().map(|member| member.node).collect();
        parts.push(format!("{start} on {}", join_few(&names)));
    }
    parts.join(", ")
}

/// Says which nodes have the newest file. Returns `None` if a time is unknown, or if all are equal.
fn describe_newest(
    nodes: &[NodeFiles],
    changed_at: fn(&FileFacts) -> Option<u64>,
    now: u64,
) -> Option<String> {
    let times: Option<Vec<u64>> = nodes.iter().map(|node| changed_at(node.files)).collect();
    let last = times?.into_iter().max()?;

    let newest: Vec<&NodeId> = nodes
        .iter()
        .filter(|node| changed_at(node.files) == Some(last))
        .map(|node| node.node)
        .collect();
    if newest.len() == nodes.len() {
        return None;
    }
    let ago = format_elapsed(now.saturating_sub(last).saturating_mul(1000));
    Some(format!("The newest is on {}, changed {ago} ago", join_few(&newest)))
}
