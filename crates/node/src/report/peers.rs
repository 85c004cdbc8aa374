//! Reports, which a node only writes when somebody asks. They are shown, and change nothing.

use super::{facts, own_files};
use crate::Node;
use kube_vip_common::ip_network::format_node_address;
use kube_vip_holds::NodeId;
use kube_vip_status::findings::{NodeFiles, describe_differences};
use kube_vip_status::{BackendState, BalancerStatus, NodeReport, Problem};
use kube_vip_sys::clock::wall_time;
use kube_vip_sys::host;
use kube_vip_sys::runtime::{self, now};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// How long to wait for the counters of the load balancers. If they are too busy, none are shown.
const COUNTERS_TIMEOUT: Duration = Duration::from_millis(700);

/// The reports of this node and of those peers that have answered.
pub(crate) type Reports = BTreeMap<NodeId, NodeReport>;

/// Asks all peers for their reports in parallel, and adds this node's own. Peers that don't answer
/// are left out.
pub(crate) async fn fetch_reports(node: &Node) -> Reports {
    let mut queries = BTreeMap::new();
    if let Some(cluster) = node.cluster() {
        for peer in node.peers() {
            let query = runtime::spawn(cluster.ask_for_report(&peer.id));
            queries.insert(peer.id, query);
        }
    }

    let mut reports = Reports::new();
    // Read the local counters while the peers' answers are on their way.
    let balancers = read_balancers(node).await;
    let file_problems = own_files::find_problems(node).await;
    for (id, query) in queries {
        if let Ok(Some(report)) = query.await {
            reports.insert(id, report);
        }
    }
    reports.insert(node.me.clone(), build_report(node, balancers, &file_problems));
    reports
}

/// Returns what can be said without asking anybody: the last facts of each node, and no counters.
pub(super) fn last_facts(node: &Node) -> Reports {
    let mut all = node.core().peer_facts.clone();
    all.insert(node.me.clone(), Arc::new(facts::collect(node)));
    all.into_iter().map(|(id, facts)| (id, NodeReport { facts, ..NodeReport::default() })).collect()
}

pub(crate) async fn own_report(node: &Node) -> NodeReport {
    let file_problems = own_files::find_problems_for_peer(node).await;
    build_report(node, read_balancers(node).await, &file_problems)
}

/// Builds this node's report: its facts, and for how long each VIP has been held or failing.
fn build_report(
    node: &Node,
    balancers: Vec<BalancerStatus>,
    file_problems: &[Problem],
) -> NodeReport {
    let mut facts = facts::collect(node);
    facts.problems.extend(file_problems.iter().map(|problem| problem.report(&node.me)));
    facts.problems.truncate(facts::MAX_PROBLEMS);

    let mut report = NodeReport {
        facts: Arc::new(facts),
        balancers,
        drain: node.spread().and_then(|spread| spread.drain_status()),
        ..NodeReport::default()
    };

    let core = node.core();
    for vip in &node.inventory().vips {
        let Some(local) = core.vip(vip.address()) else { continue };
        if let Some(since) = local.held_since() {
            report.held_secs.insert(vip.address(), (now() - since).as_secs());
        }

        if let Some(ended) = node.history.describe_ended_hold(local) {
            report.ended_holds.insert(vip.address(), ended);
        }
    }
    report
}

/// Returns the state of this node's load balancers, or nothing if they don't answer in time.
async fn read_balancers(node: &Node) -> Vec<BalancerStatus> {
    let config = node.config();
    if config.balancers.is_empty() {
        return Vec::new();
    }
    let Ok(mut balancers) =
        runtime::timeout(COUNTERS_TIMEOUT, node.parts.balancer.counters()).await
    else {
        return Vec::new();
    };

    let own_addresses = host::list_addresses();
    let is_standby = node.cluster().is_some() && node.core().is_idle();
    for balancer in &mut balancers {
        let has_checks = config
            .balancers
            .iter()
            .any(|listed| listed.name == balancer.name && !listed.health_checks.is_empty());
        // Find out whether clients use this load balancer. `serving` only says that it isn't
        // waiting for its VIP. A standby gets no new clients, so there it must also have open
        // connections.
        let is_in_use = balancer.serving && (!is_standby || balancer.open > 0);

        for backend in &mut balancer.backends {
            let Some(address) = backend.address else { continue };
            backend.is_local = address.ip().is_loopback() || own_addresses.contains(&address.ip());

            // Show the state as unknown if neither health checks nor client connections keep it up
            // to date. Otherwise a backend that has recovered would still appear to be down.
            if !has_checks && !is_in_use && backend.state != BackendState::Draining {
                backend.state = BackendState::Unknown;
                backend.why = None;
            }
        }
    }
    balancers
}

/// After a reload: returns what is left to do on the other nodes.
pub(crate) async fn list_outdated_peers(node: &Node) -> Vec<String> {
    let reports = fetch_reports(node).await;
    let config = node.config();
    let mut files = Vec::new();
    for (id, report) in &reports {
        let mut listed = config.remotes.iter().chain([&config.local]);
        if let Some(listed) = listed.find(|listed| listed.id == *id) {
            files.push(NodeFiles::new(id, listed.address, &report.facts, &report.balancers));
        }
    }

    let differences = describe_differences(&files, wall_time().as_secs());
    let mut lines: Vec<String> = differences.iter().map(ToString::to_string).collect();

    let can_be_joined = reports.get(&node.me).is_some_and(|own| {
        NodeFiles::new(&node.me, config.local.address, &own.facts, &own.balancers).can_be_joined()
    });
    let advice = if can_be_joined {
        format!(
            "If it lacks this file, run `sudo kube-vip join {}` there, with `./kube-vip` on a new machine",
            format_node_address(config.local.address)
        )
    } else {
        "It needs the same settings as the other nodes".to_owned()
    };
    for peer in config.remotes.iter().filter(|peer| !reports.contains_key(&peer.id)) {
        lines.push(format!("{} doesn't answer. {advice}", peer.id));
    }
    lines
}
