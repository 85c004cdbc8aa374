//! What this node says about itself: what it can't serve and why, and what else is wrong with it.

use super::to_millis;
use crate::context::cluster::Cluster;
use crate::context::loop_delay::LoopDelay;
use crate::core::silences::Steadiness;
use crate::core::vip::LocalVip;
use crate::core::{FenceState, Scope};
use crate::health::{Failure, Standing};
use crate::inventory::{Origin, Vip, Voters};
use crate::{Node, settings};
use kube_vip_common::secret;
use kube_vip_holds::NodeId;
use kube_vip_keeper::frames::format_mac;
use kube_vip_status::{Cause, FileFacts, NodeFacts, Obstacle, Problem, RaftRole, UsableVotes};
use kube_vip_sys::clock::wall_time;
use kube_vip_sys::host;
use kube_vip_sys::runtime::now;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// How long another machine's claim of a VIP is a problem.
const CONFLICT_LIFETIME: Duration = Duration::from_mins(10);
/// Maximum number of problems that a node reports.
pub(super) const MAX_PROBLEMS: usize = 20;

/// Collects the facts about this node that its peers receive and that `status` shows.
pub(crate) fn collect(node: &Node) -> NodeFacts {
    let core = node.core();
    let mut holders = BTreeMap::new();
    let mut obstacles = BTreeMap::new();
    let mut partly_served = BTreeSet::new();
    for vip in &node.inventory().vips {
        let Some(local) = core.vip(vip.address()) else { continue };
        holders.insert(vip.address(), local.known_holder(&node.me).map(|(holder, _)| holder));

        let Some(cause) = find_cause(node, vip) else { continue };
        if cause.balancer().is_some() && node.health.borrow().has_working_port(&node.config(), vip)
        {
            partly_served.insert(vip.address());
        }
        obstacles.insert(vip.address(), cause);
    }

    let mut version = env!("CARGO_PKG_VERSION").to_owned();
    if let Some(commit) = node.parts.revision {
        version += &format!("+{commit:.7}");
    }

    NodeFacts {
        version,
        connected: node
            .peers()
            .into_iter()
            .filter(|peer| peer.is_present)
            .map(|peer| peer.id)
            .collect(),
        quiet: core.is_quiet(),
        has_raft_log: node
            .cluster()
            .is_some_and(|cluster| !cluster.consensus.raft_status().has_no_log),
        votes: usable_votes(node),
        holders,
        obstacles,
        partly_served,
        far_vips: node.parts.extension.iter().flat_map(|extension| extension.far_vips()).collect(),
        other_vips: node
            .parts
            .extension
            .iter()
            .flat_map(|extension| extension.other_vips())
            .collect(),
        working_balancers: node.health.borrow().working_balancers(),
        problems: list_problems(node).iter().map(|problem| problem.report(&node.me)).collect(),
        files: describe_files(node),
        is_steady: core.silences.steadiness == Steadiness::Steady,
        knows_backend_cordons: true,
    }
}

fn describe_files(node: &Node) -> FileFacts {
    let config = node.config();
    let inventory = node.inventory();
    // Only nodes that the file lists read their secrets from a file, which may differ between
    // nodes.
    let has_own_secrets = inventory.voters == Voters::Listed;
    FileFacts {
        settings: config.digest.clone(),
        is_shared: config.is_shared,
        secrets_fingerprint: has_own_secrets.then(|| secret::fingerprint(&inventory.secrets)),
        changed_at: node.files_changed_at.get(),
        is_blamed: node.is_file_blamed.get(),
    }
}

/// Returns `None` without a cluster.
fn usable_votes(node: &Node) -> Option<UsableVotes> {
    Some(UsableVotes {
        voter_sets: node.cluster()?.consensus.members().voter_sets,
        voters: node.core().candidate()?.usable_votes(),
        has_router: node.pair.can_use_router(node),
    })
}

/// Returns why this node can't serve the VIP, or can't serve it well. If there are several causes,
/// the first of the following checks decides.
pub(crate) fn find_cause(node: &Node, vip: &Vip) -> Option<Cause> {
    let core = node.core();
    let local = core.vip(vip.address())?;
    let is_holder = local.is_held();

    // On a standby, report a keeper that doesn't answer pings. The core sets no obstacle for a
    // silent keeper, because the machine may just be overloaded, and new bids would add load.
    if !is_holder && node.is_keeper_silent() {
        return Some(Obstacle::FrozenKeeper.into());
    }
    // Report a holder's missing link at once, because clients get no answer. The core only makes it
    // an obstacle after a while.
    if is_holder && !local.has_link() {
        return Some(add_detail(node, vip, Obstacle::NoLink));
    }

    // On a standby, an obstacle that keeps the node from taking the VIP at all comes next.
    let worst = core.obstacle(local);
    if !is_holder
        && let Some(obstacle) = worst
        && obstacle.keeps_away()
    {
        return Some(add_detail(node, vip, obstacle));
    }

    // Report a failure that clients notice in preference to the remaining obstacles, such as a
    // cordon.
    if let Some(failure) = list_failures(node, vip, local).into_iter().next() {
        return Some(failure.cause);
    }
    if let Some(obstacle) = worst {
        return Some(add_detail(node, vip, obstacle));
    }

    // The VIP itself is fine, but another one in its group may not be.
    let (member, obstacle) = core.group_obstacle(local)?;
    let cause = add_detail(node, node.inventory().vip(member)?, obstacle);
    let detail = format!("for {member}, {}", cause.summarize(&node.me));
    Some(Cause { obstacle: Obstacle::Group, name: None, detail: Some(detail) })
}

/// Turns an obstacle into the cause that users see, with the interface or the failed health checks.
pub(crate) fn add_detail(node: &Node, vip: &Vip, obstacle: Obstacle) -> Cause {
    match obstacle {
        // A witness has no keeper on purpose, so show its role instead.
        Obstacle::NoKeeper if node.config().witness => Obstacle::Witness.into(),
        // The core also says `NoLink` if the interface is unknown or missing. Tell those cases
        // apart.
        Obstacle::NoLink => {
            let name = node.interface_of(&vip.config);
            if name.is_empty() {
                return Obstacle::NoInterface.into();
            }
            let exists = host::find_interface_name(&name).is_some();
            Cause {
                obstacle: if exists { obstacle } else { Obstacle::NoInterface },
                name: Some(name),
                detail: None,
            }
        }
        Obstacle::NoAddress if vip.address().is_ipv6() => {
            let name = node.interface_of(&vip.config);
            let detail =
                host::is_ipv6_disabled(&name).then(|| format!("IPv6 is turned off on {name}"));
            Cause { obstacle, name: None, detail }
        }
        _ => node.health.borrow().explain(vip.address(), obstacle),
    }
}

/// Returns why clients of the VIP would get no answer from this node. A missing address or Pod,
/// or a frozen forwarder, is returned as the only failure. Otherwise the health checks and load
/// balancers decide.
fn list_failures(node: &Node, vip: &Vip, local: &LocalVip) -> Vec<Failure> {
    let core = node.core();
    let mut obstacles = core.obstacles(local, Scope::Always);
    if let Some(obstacle) = obstacles.find(|obstacle| {
        matches!(
            obstacle,
            Obstacle::NoAddress
                | Obstacle::NoPod
                | Obstacle::NoPodOfOneService
                | Obstacle::FrozenForwarder
        )
    }) {
        // An obstacle has no start time, so go back by the time that it takes to appear.
        let delay = match obstacle {
            Obstacle::NoAddress => local.settings.patience,
            Obstacle::FrozenForwarder => crate::daemon::FORWARDER_DETECTION_TIME,
            _ => Duration::ZERO,
        };
        return vec![Failure {
            cause: add_detail(node, vip, obstacle),
            since: now() - delay,
            balancer: None,
        }];
    }

    let has_better_peer =
        core.obstacles(local, Scope::Always).any(|obstacle| obstacle == Obstacle::NoBackend);
    let standing = Standing { is_holder: local.is_held(), has_better_peer };
    node.health.borrow().list_failures(&node.config(), vip, standing)
}

/// Returns the current failures of a VIP, counting only the time since this node last added the VIP
/// to its interface. Returns nothing if the latest hold hasn't added the VIP.
pub(crate) fn list_failures_of_hold(node: &Node, vip: &Vip) -> Vec<Failure> {
    let core = node.core();
    let Some(local) = core.vip(vip.address()) else { return Vec::new() };
    let Some(added_at) = local.hold.added_at else { return Vec::new() };

    let mut failures = list_failures(node, vip, local);
    for failure in &mut failures {
        failure.since = failure.since.max(added_at);
    }
    failures
}

/// Returns what is wrong with this node, up to [`MAX_PROBLEMS`] entries.
fn list_problems(node: &Node) -> Vec<Problem> {
    let core = node.core();
    let inventory = node.inventory();
    let mut problems = node.problems.borrow().clone();
    problems.extend(node.state_writer.fault().map(Problem::UnwritableDisk));

    if let Some(cluster) = node.cluster() {
        problems.extend(find_exclusion(node, cluster));
        problems.extend(find_node_change(node, cluster));
        if is_stuck(node, cluster) {
            problems.push(Problem::NoLeader);
        }
    }

    // A duplicate is another machine that uses this node's address.
    if let Some(mac) = core.duplicate() {
        problems.push(Problem::NodeAddressClaimed { mac: format_mac(mac) });
    }
    if matches!(core.silences.steadiness, Steadiness::Failing | Steadiness::GivingWay) {
        problems.push(Problem::KeepsFailing);
    }
    if has_recurring_outage(node) {
        problems.push(Problem::RecurringOutage);
    }
    let checked_at = now();
    let delay = node.loop_delay.borrow().longest(checked_at);
    if LoopDelay::is_risky(delay, settings::hold_margin(&inventory)) {
        problems.push(Problem::Late { ms: to_millis(delay) });
    }
    if !node.parts.is_memory_locked && node.config().can_hold() {
        problems.push(Problem::MemoryUnlocked);
    }
    if let FenceState::Unavailable { errno } = core.fence {
        problems.push(Problem::NoFence { errno });
    }

    let spread = node.spread();
    for vip in &inventory.vips {
        problems.extend(core.vip(vip.address()).and_then(find_claim));
        problems.extend(node.hooks.borrow().find_problem(vip.address(), checked_at));
        // Nobody has asked for the `spread` of a Service, which also works without it.
        if vip.origin == Origin::File
            && let Some(reason) =
                spread.as_ref().and_then(|spread| spread.find_problem(&vip.config))
        {
            problems.push(Problem::NoShare { vip: vip.address(), reason });
        }
    }

    problems.truncate(MAX_PROBLEMS);
    problems
}

fn has_recurring_outage(node: &Node) -> bool {
    let date = wall_time().as_secs();
    let history = node.history.recorded.borrow();
    history.changes().iter().any(|change| change.keeps_recurring(date) && change.node == node.me)
}

/// Returns a problem if another host has recently claimed a VIP that this node holds.
fn find_claim(local: &LocalVip) -> Option<Problem> {
    let mac = format_mac(local.tally.conflicting_mac?);
    let claimed_at = local.tally.last_conflict_at?;
    let is_current = local.is_held() && now() < claimed_at + CONFLICT_LIFETIME;
    is_current.then_some(Problem::VipClaimed { vip: local.settings.address, mac })
}

/// Returns why this node takes no part in the cluster, if another node has shown it a reason.
fn find_exclusion(node: &Node, cluster: &Cluster) -> Option<Problem> {
    if let Some(other) = cluster.consensus.awaited_log() {
        return Some(Problem::AwaitsLogOf(other));
    }
    if let Some(other) = cluster.consensus.removed_by() {
        return Some(Problem::RemovedBy(other));
    }
    let other = node.core().candidate()?.superseded_by()?.clone();
    Some(Problem::LeftBehindBy(other))
}

/// Returns a problem if the voters aren't the nodes that the file lists.
fn find_node_change(node: &Node, cluster: &Cluster) -> Option<Problem> {
    let inventory = node.inventory();
    let voters = cluster.consensus.members().voters();
    if voters.is_empty() || inventory.voters != Voters::Listed {
        return None;
    }
    let listed = settings::configured_nodes(&inventory).ids;

    // Report a change that can never finish, because half of the voters or more would leave. More
    // than half of the voters must have the new `nodes` in their files. A leaving voter can't be
    // among them, because a node's file must list the node itself.
    let leaving: Vec<NodeId> = voters.difference(&listed).cloned().collect();
    if leaving.len() * 2 >= voters.len() {
        return Some(Problem::TooFewVotersStay(leaving));
    }

    // Report the first node that votes without being listed, or is listed without voting.
    let id = listed.symmetric_difference(&voters).next()?.clone();
    Some(if voters.contains(&id) { Problem::StillVotes(id) } else { Problem::HasNoVote(id) })
}

/// Returns true if this node is still joining an existing cluster, one in which a peer has a Raft
/// log. A permanent learner isn't meant to get a vote, so it never counts as joining.
pub(super) fn is_joining(node: &Node, cluster: &Cluster) -> bool {
    cluster.consensus.raft_status().role == RaftRole::Joining
        && node.core().peer_facts.values().any(|facts| facts.has_raft_log)
        && !cluster.consensus.is_permanent_learner()
}

/// Returns true if the cluster has had no Raft leader for a long time without a known reason. Known
/// reasons are a missing quorum, that this node is still joining, and an unwritable disk.
fn is_stuck(node: &Node, cluster: &Cluster) -> bool {
    cluster.consensus.is_stuck(cluster.no_quorum_at.get())
        && node.has_quorum()
        && !is_joining(node, cluster)
        && cluster.consensus.raft_status().is_disk_ok
        && !has_peer_without_disk(node)
}

fn has_peer_without_disk(node: &Node) -> bool {
    node.core().peer_facts.values().any(|facts| facts.has_problem(Problem::UNWRITABLE_DISK))
}
