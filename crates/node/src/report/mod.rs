//! Collects what `kube-vip status` shows. The log and systemd use the same information.

pub(crate) mod log_lines; // what the log says about VIPs
pub(crate) mod machine; // what this node reports about itself
pub(crate) mod peers; // what the others report

use crate::context::cluster::Cluster;
use crate::core::address::{Address, Silence};
use crate::history::change_status;
use crate::inventory::{Origin, Vip, Voters};
use crate::{Node, core, settings};
use kube_vip_cluster::consensus::NodeReport;
use kube_vip_cluster::history::{Arrival, Change};
use kube_vip_cluster::peers::PeerView;
use kube_vip_config::VipConfig;
use kube_vip_holds::{Bidder, Instant, NodeId};
use kube_vip_keeper::frames::format_mac;
use kube_vip_status::cluster_status::{
    self, Impact, MachineStatus, ObstacleStatus, Problem, Severity,
};
use kube_vip_status::explanation::{self, format_elapsed};
use kube_vip_status::{MoveStatus, NodeStatus, RaftRole, VipStatus};
use kube_vip_sys::clock::wall_time;
use kube_vip_sys::runtime::now;
use peers::explain_other_settings;
use std::net::IpAddr;
use std::rc::Rc;
use std::time::Duration;

/// Returns the status of a node and its VIPs, without their moves. `lost_address` is the
/// node's address, if its machine doesn't have it any more.
pub fn node_status(node: &Rc<Node>, lost_address: Option<IpAddr>) -> NodeStatus {
    let (now, config, core) = (now(), node.config(), node.core());
    let leases =
        node.parts.extension.as_ref().map(|extension| extension.report(node)).unwrap_or_default();

    let mut status = NodeStatus {
        lease_votes: leases.could_break_ties,
        only_api_server: leases.only_api_server,
        id: node.me.to_string(),
        at: wall_time().as_secs(),
        raft_role: RaftRole::Single,
        quorum: node.has_quorum(),
        disk_ok: true,
        witness: config.witness,
        lost_address: lost_address.map(|address| address.to_string()),
        machine: machine::describe(node),
        loop_delay_ms: to_millis(node.loop_delay.borrow().longest(now)),
        history: node.history.log.borrow().changes().iter().map(change_status).collect(),
        ..NodeStatus::default()
    };
    if let Some(cluster) = node.cluster() {
        add_cluster(&mut status, node, cluster);
    } else if let Some(holder) = leases.first_holder {
        // With a Kubernetes Lease, its holder counts as the leader.
        status.raft_role = if holder == node.me { RaftRole::Leader } else { RaftRole::Follower };
        status.leader = Some(holder.to_string());
    }
    for vip in &node.inventory().vips {
        let Some(local) = core.address(vip.address()) else { continue };
        let lease = leases.sources.get(&vip.source).copied();
        status.vips.push(VipStatus { lease, ..address_status(node, vip, local, &status) });
    }
    cluster_status::judge(&mut status, &|address| core.bidders(address));
    status
}

/// Adds the last moves of each VIP to a [`node_status`].
pub fn add_moves(node: &Node, status: &mut NodeStatus) {
    let to_move = |(change, arrival): (&Change, &Arrival)| MoveStatus {
        at: change.unix_secs,
        from: arrival.from.as_ref().map(|(id, _)| id.to_string()),
        to: change.node.to_string(),
        reason: arrival.code().to_owned(),
        why: arrival.describe(&change.node),
        outage_ms: arrival.outage_ms,
    };
    for (status, address) in status.vips.iter_mut().zip(node.inventory().addresses()) {
        status.moves = node.history.log.borrow().moves(address).map(to_move).collect();
    }
}

/// Returns what the other nodes can only learn from this one.
pub(crate) fn own_report(node: &Rc<Node>, cluster: &Cluster) -> NodeReport {
    let (now, config, core) = (now(), node.config(), node.core());
    let holder = |address| {
        let (holder, since) = core.address(address)?.known_holder(&node.me)?;
        Some((holder, (now - since).as_secs()))
    };
    NodeReport {
        addresses: node.inventory().addresses().map(|address| (address, holder(address))).collect(),
        machine: machine::describe(node),
        has_log: !cluster.consensus.raft_status().has_no_log,
        settings: config.digest.clone(),
    }
}

/// Returns true if the node waits for the log of its peers, or for a vote that it should get.
fn is_joining(cluster: &Cluster) -> bool {
    cluster.consensus.raft_status().role == RaftRole::Joining
        && cluster.reports.borrow().values().any(|(report, _)| report.has_log)
        && !cluster.consensus.is_permanent_learner()
}

/// Returns true if the node has had no leader for long, although it has had a quorum, and no disk is to
/// blame.
fn is_stuck(node: &Node, cluster: &Cluster) -> bool {
    let reports = cluster.reports.borrow();
    let mut problems = reports.values().flat_map(|(report, _)| &report.machine.problems);
    cluster.consensus.is_stuck(cluster.no_quorum_at.get())
        && node.has_quorum()
        && !is_joining(cluster)
        && cluster.consensus.raft_status().is_disk_ok
        && !problems.any(|problem| problem.topic == "disk")
}

fn add_cluster(status: &mut NodeStatus, node: &Node, cluster: &Cluster) {
    let raft = cluster.consensus.raft_status();
    let reports = cluster.reports.borrow();
    for peer in node.peers() {
        let row = peer_status(node, &peer, reports.get(&peer.id).map(|(report, _)| report));
        status.peers.insert(status.peers.partition_point(|other| other.id < row.id), row);
    }
    let members = cluster.consensus.members();
    let is_quiet = node.core().is_quiet() && !members.others.contains(&node.me);
    status.raft_role = if is_joining(cluster) {
        RaftRole::Joining
    } else if is_quiet {
        RaftRole::Quiet
    } else {
        raft.role
    };
    status.term = raft.term;
    // After a restart, raft names the last leader, even if nobody follows that one.
    let has_leader = status.quorum && cluster.consensus.has_leader();
    status.leader = raft.leader.filter(|_| has_leader).map(|id| id.to_string());
    status.disk_ok = raft.is_disk_ok;
    status.stuck = is_stuck(node, cluster);
    status.voters = members.voters().iter().map(NodeId::to_string).collect();
    status.tiebreaker = node.pair.status(node);
    status.are_nodes_listed = node.inventory().voters == Voters::Listed;
    status.cordoned = cluster.consensus.state().cordoned.contains(&node.me);
}

fn address_status(node: &Rc<Node>, vip: &Vip, local: &Address, of: &NodeStatus) -> VipStatus {
    let Vip { config: vip, origin, .. } = vip;
    let (now, core, holder) = (now(), node.core(), local.known_holder(&node.me));
    let to_unix_secs = |at: Instant| of.at.saturating_sub((now - at).as_secs());
    // The holder's own measure is right even if this node has started later.
    let reported_since = |id: &NodeId| {
        let reports = node.cluster()?.reports.borrow();
        let (report, at) = reports.get(id)?;
        let (_, secs) = report.addresses.get(&vip.address)?.as_ref().filter(|(it, _)| it == id)?;
        Some(to_unix_secs(*at).saturating_sub(*secs))
    };
    let is_nobodys =
        holder.is_none() && (local.is_leased() || explanation::explain_exclusion(of).is_none());
    let (address, config) = (vip.address.to_string(), node.config());
    let own = of.machine.obstacles.get(&address);
    let obstacle = own.filter(|it| it.keeps_away()).map(|it| it.reason.clone());
    let is_service = |found: &&ObstacleStatus| {
        found.impact == Impact::Failing || found.failing_ms.is_some() && local.has_link()
    };
    let balancers = config
        .balancers
        .iter()
        .filter(|it| it.bind.includes(vip.address) && *origin == Origin::File);
    let to_silent_ms = |(why, time): (&Silence, &_)| (why.names().0.to_owned(), to_millis(*time));
    // Without a holder, no client reaches any of the servers.
    let spread = node.spread().filter(|_| !vip.spread.is_empty() && holder.is_some());
    VipStatus {
        address,
        balancers: balancers.map(|it| it.name.clone()).collect(),
        service_problem: own.filter(is_service).map(|it| it.reason.clone()),
        interface: node.interface_of(vip),
        holder: holder.as_ref().map(|(id, _)| id.to_string()),
        held_since: holder.as_ref().map(|(id, at)| reported_since(id).unwrap_or(to_unix_secs(*at))),
        nobody_since: is_nobodys.then(|| to_unix_secs(local.holder.1)),
        return_delay: holder
            .as_ref()
            .and_then(|(id, _)| describe_return_delay(node, vip, id, of.at)),
        moves_with: vip.moves_with().map(|first| first.to_string()),
        wanted_on: Bidder::choose(&core.bidders(vip.address)).map(|best| best.node.to_string()),
        held: local.held_since().is_some(),
        hold_left_ms: local.held_since().map(|_| to_millis(core.deadline(local) - now)),
        gains: local.tally.gains,
        silent_ms: local.tally.silences.iter().map(to_silent_ms).collect(),
        obstacle,
        link_down: !local.has_link(),
        interface_missing: !local.has_link()
            && machine::is_interface_missing(&node.interface_of(vip)),
        fence_armed: core.fence == core::FenceState::Armed,
        conflicts: local.tally.conflicts.0,
        last_conflict: local
            .tally
            .conflicting_mac
            .filter(|_| is_nobodys || local.tally.conflicts.0 > 0)
            .map(format_mac),
        hook_failures: node.hooks.failure_count(vip.address),
        servers: spread.map(|it| it.servers(vip.address)).unwrap_or_default(),
        ..VipStatus::default()
    }
}

/// Describes until when and why the VIP doesn't return to a preferred node that failed
/// repeatedly.
fn describe_return_delay(
    node: &Node,
    vip: &VipConfig,
    holder: &NodeId,
    unix_secs: u64,
) -> Option<String> {
    let (address, history) = (vip.address, node.history.log.borrow());
    let better = vip.prefer.0.iter().take_while(|id| *id != holder.as_str());
    let mut failed = better.map(|id| (id, history.failures(address, &settings::node_id(id))));
    let (id, (count, failed_at)) = failed.find(|(_, (count, _))| *count > 1)?;
    let probation = core::probation(count).as_secs();
    let earliest =
        match failed_at.saturating_add(probation).saturating_sub(unix_secs).min(probation) {
            0 => String::new(),
            left => format!(", in {} at the earliest", format_elapsed(left * 1000)),
        };
    Some(format!(
        "{address} returns to {id} when that has worked for {}{earliest}, because it failed {count} times in a row. `kube-vip handover {address} --to {id}` moves it at once",
        format_elapsed(probation * 1000),
    ))
}

fn peer_status(node: &Node, peer: &PeerView, report: Option<&NodeReport>) -> MachineStatus {
    let report = report.filter(|it| it.machine.connected.is_some());
    let mut row = MachineStatus {
        id: peer.id.to_string(),
        address: peer.address.to_string(),
        last_contact_ms: peer.last_contact.map(|at| to_millis(now() - at)),
        is_reachable: peer.is_present,
        refuses: peer.refuses,
        problem: peer.problem.clone(),
        ..report.map(|it| it.machine.clone()).unwrap_or_default()
    };
    if let Some(text) = report.and_then(|it| explain_other_settings(&node.config(), &row.id, it)) {
        row.problems.push(Problem {
            severity: Severity::Warning,
            topic: "config".to_owned(),
            text,
        });
    }
    for address in node.inventory().addresses() {
        if report.is_some_and(|it| !it.addresses.contains_key(&address)) {
            let lack =
                ObstacleStatus::new(Impact::Unable, "not-configured", "its configuration lacks it");
            row.obstacles.insert(address.to_string(), lack);
        }
    }
    row
}

pub(crate) fn to_millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}
