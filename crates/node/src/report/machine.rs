//! This machine's row in the picture of the cluster: what it can't serve and why, and what else is
//! wrong with it. The other nodes show it as it is.

use crate::core::address::AddressInput;
use crate::core::fitness::{Obstacle, Scope};
use crate::report::log_lines::LoopDelay;
use crate::report::to_millis;
use crate::spread::Spread;
use crate::{Node, settings, unit};
use kube_vip_balancer::FailingService;
use kube_vip_config::{BalancerConfig, Config, VipConfig};
use kube_vip_holds::{Fitness, Instant, NodeId};
use kube_vip_keeper::frames::format_mac;
use kube_vip_status::picture::{Impact, MachineStatus, ObstacleStatus, Problem, Severity};
use kube_vip_status::{BackendState, BackendStatus, BalancerStatus, explanation};
use kube_vip_sys::host;
use kube_vip_sys::runtime::{self, now};
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::rc::Rc;
use std::time::Duration;

/// How long another machine's claim of an address is a problem.
const CLAIM_LIFETIME: Duration = Duration::from_secs(600);
/// How long to wait for the balancer's counters. If it is too busy, the last ones are shown.
const COUNTERS_TIMEOUT: Duration = Duration::from_millis(200);
/// Maximum number of problems in a row of the picture.
const MAX_PROBLEMS: usize = 20;

/// What the forwarder's thread has last said.
#[derive(Default)]
pub struct Services {
    /// The services that fail or are in doubt, and since when.
    failing: RefCell<Vec<(FailingService, Instant)>>,
    balancers: RefCell<Vec<BalancerStatus>>,
    /// The addresses whose backends only other nodes reach, and since when.
    without_backend: RefCell<BTreeMap<IpAddr, Instant>>,
}

impl Services {
    pub fn set_failing(&self, failing: &[FailingService]) {
        let before = self.failing.take();
        let with_time = |new: &FailingService| {
            let known = before.iter().find(|(old, _)| old.address == new.address);
            (new.clone(), known.map_or_else(now, |(_, since)| *since))
        };
        self.failing.replace(failing.iter().map(with_time).collect());
    }

    /// Returns why the services of an address fail, and since when.
    fn explain(&self, address: IpAddr) -> Option<(String, Instant)> {
        let failing = self.failing.borrow();
        let own = || failing.iter().filter(|(it, _)| it.address == address);
        let reasons: Vec<&str> = own().filter_map(|(it, _)| it.reason.as_deref()).collect();
        let text =
            if reasons.is_empty() { "its last check has failed" } else { &reasons.join("; ") };
        Some((text.to_owned(), own().next()?.1))
    }
}

/// Gets the state of the balancers, for the next [`describe`].
pub async fn refresh(node: &Node) {
    let config = node.config();
    let counters = match config.balancers.is_empty() {
        true => Ok(Vec::new()),
        false => runtime::timeout(COUNTERS_TIMEOUT, node.parts.balancer.counters()).await,
    };
    let Ok(mut balancers) = counters else { return };
    // Without checks and clients, nothing would ever show that a backend works again.
    let is_spare = config.has_cluster() && node.core().is_idle();
    let is_blind = |it: &&mut BalancerStatus| {
        (!it.serving || is_spare && it.open == 0)
            && config.balancers.iter().any(|b| b.name == it.name && b.health_checks.is_empty())
    };
    for backend in balancers.iter_mut().filter(is_blind).flat_map(|it| &mut it.backends) {
        if backend.state == BackendState::Up
            || backend.state == BackendState::Down && backend.failed > 0
        {
            (backend.state, backend.why) = (BackendState::Unknown, None);
        }
    }
    node.services.balancers.replace(balancers);
}

/// Lowers the bid for each address with a balancer that has no working backend here, but on one of
/// the `peers`.
///
/// If a backend fails or recovers, the nodes notice that one after another. So an address only leaves
/// when the difference has outlasted two more checks.
pub fn compare_backends(node: &Node, peers: &[&MachineStatus]) {
    let (config, own) = (node.config(), node.services.balancers.borrow());
    let before = node.services.without_backend.take();
    let is_listed = |vip: &&VipConfig| !vip.spread.is_service && !config.has_lease();
    for VipConfig { address, .. } in config.vips.iter().filter(is_listed) {
        let find_patience = |balancer: &BalancerConfig| {
            let check =
                balancer.health_checks.first().filter(|_| balancer.bind.includes(*address))?;
            let find = |all: &'_ [BalancerStatus], condition: fn(&BackendStatus) -> bool| {
                let found = all.iter().find(|it| it.name == balancer.name)?;
                Some(found.backends.iter().any(condition))
            };
            let works_on = |peer: &&MachineStatus| {
                !peer.obstacles.get(&address.to_string()).is_some_and(ObstacleStatus::keeps_away)
                    && find(&peer.balancers, |it| it.weight > 0 && it.state == BackendState::Up)
                        == Some(true)
            };
            let is_worse = !find(&own, BackendStatus::takes_clients)? && peers.iter().any(works_on);
            is_worse.then(|| check.interval * 2 + check.timeout)
        };
        let scope = config.balancers.iter().filter_map(find_patience).min().map(|patience| {
            let since = before.get(address).copied().unwrap_or_else(now);
            node.services.without_backend.borrow_mut().insert(*address, since);
            if now() < since + patience { Scope::Taking } else { Scope::Always }
        });
        if scope.is_some() || before.contains_key(address) {
            node.handle_address(*address, AddressInput::Obstacle(Obstacle::NoBackend, scope));
        }
    }
}

fn list_own_backends(balancers: &[BalancerStatus]) -> Vec<String> {
    let own = if balancers.is_empty() { Vec::new() } else { host::list_addresses() };
    let is_own = |at: SocketAddr| at.ip().is_loopback() || own.contains(&at.ip());
    let backends = balancers.iter().flat_map(|it| &it.backends).map(|it| &it.address);
    backends.filter(|address| address.parse().is_ok_and(is_own)).cloned().collect()
}

pub fn describe(node: &Rc<Node>) -> MachineStatus {
    let config = node.config();
    let obstacle =
        |vip: &VipConfig| Some((vip.address.to_string(), find_obstacle(node, vip.address)?));
    let present = node.peers().into_iter().filter(|peer| peer.is_present);
    MachineStatus {
        id: node.me.to_string(),
        address: config.local.address.to_string(),
        last_contact_ms: Some(0),
        is_reachable: true,
        connected: Some(present.map(|peer| peer.id.to_string()).collect()),
        quiet: node.core().is_quiet(),
        obstacles: config.vips.iter().filter_map(obstacle).collect(),
        problems: list_problems(node),
        balancers: node.services.balancers.borrow().clone(),
        own_backends: list_own_backends(&node.services.balancers.borrow()),
        drain: Spread::of(node).and_then(|spread| spread.drain_status()),
        ..MachineStatus::default()
    }
}

/// Returns why this node can't serve the address, or not well.
pub fn find_obstacle(node: &Node, address: IpAddr) -> Option<ObstacleStatus> {
    let core = node.core();
    let local = core.address(address)?;
    // On the holder, it matters more that clients get no answer than that it is cordoned.
    let failing = || core.obstacles(local, Scope::Always).find(|it| it.impact() == Impact::Failing);
    let own = local.held_since().and_then(|_| failing()).or_else(|| core.obstacle(local));
    // A unit that restarts doesn't lower the bid.
    let own = own.or_else(|| unit::find_problem(node, address).map(|_| Obstacle::Unit));
    // Nor does a keeper that is only late: new bids would add to an overload.
    let is_frozen = local.held_since().is_none() && node.is_keeper_silent();
    if let Some(obstacle) = is_frozen.then_some(Obstacle::FrozenKeeper).or(own) {
        let mut status = describe_obstacle(node, address, obstacle);
        // A spare may get a Pod when the holder's is gone. That is up to Kubernetes.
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
    Some(ObstacleStatus::new(Impact::LastChoice, reason))
}

fn describe_obstacle(node: &Node, address: IpAddr, obstacle: Obstacle) -> ObstacleStatus {
    let mut status = ObstacleStatus::new(obstacle.impact(), obstacle.to_string());
    let config = node.config();
    match obstacle {
        Obstacle::NoLink => {
            let vip = config.vips.iter().find(|vip| vip.address == address);
            status.reason = match vip.map_or("", |vip| &vip.interface) {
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
        Obstacle::Unit => {
            status.reason = unit::find_problem(node, address).unwrap_or(status.reason)
        }
        _ => {}
    }
    status
}

pub fn is_interface_missing(name: &str) -> bool {
    !name.is_empty() && host::find_interface_name(name).is_none()
}

/// Returns why the kernel can't disable the addresses if this program crashes.
pub fn find_fence_problem(node: &Node) -> Option<String> {
    let errno = node.core().fence_errno.filter(|errno| *errno != 0)?;
    Some(std::io::Error::from_raw_os_error(errno).to_string())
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
    if let Some(problem) = &config.file_problem {
        add(Error, "config", explanation::describe_last_config(problem));
    }
    if let Some(cluster) = node.cluster() {
        if let Some(text) = explain_node_change(&config, &cluster.consensus.members().voters()) {
            add(Warning, "nodes", text);
        }
        if !cluster.consensus.raft_status().is_disk_ok {
            add(Error, "disk", "can't write to the state directory. The log has details; the disk may be full or defective".into());
        }
        if crate::report::is_stuck(node, cluster) {
            add(Error, "log", explanation::STUCK_ADVICE.into());
        }
    }
    node.off_parts.describe().into_iter().for_each(|part| add(Error, "off", part));
    if let Some(mac) = core.twin().map(format_mac) {
        let text = format!(
            "another machine ({mac}) has the same address as {}. Give that machine another one",
            node.me
        );
        add(Error, "copy", text);
    }
    let delay = node.loop_delay.borrow().longest(now());
    if LoopDelay::is_risky(delay, settings::hold_margin(&node.config())) && !core.is_idle() {
        let text = format!(
            "the daemon reacted up to {} ms late in the last minute, because the machine is busy",
            delay.as_millis()
        );
        add(Note, "delay", text);
    }
    if let Some(reason) = find_fence_problem(node) {
        add(
            Note,
            "fence",
            format!("the kernel can't disable an address if kube-vip crashes: {reason}"),
        );
    }
    for vip in &config.vips {
        let Some(local) = core.address(vip.address) else { continue };
        if let (Some(mac), (count, Some(at))) = (local.tally.stranger, local.tally.claims)
            && local.held_since().is_some()
            && now() < at + CLAIM_LIFETIME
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
        if let Some(reason) = Spread::of(node).and_then(|spread| spread.find_problem(vip)) {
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
fn explain_node_change(config: &Config, voters: &BTreeSet<NodeId>) -> Option<String> {
    let listed = settings::configured_nodes(config).ids;
    let id = listed.symmetric_difference(voters).next()?;
    let state = if voters.contains(id) { "still has a vote" } else { "has no vote yet" };
    (!voters.is_empty() && config.voter_names().is_none()).then(|| {
        format!(
            "a change of `nodes` is incomplete: {id} {state}. All nodes in the file must run, with the same `nodes`"
        )
    })
}

impl Obstacle {
    fn impact(self) -> Impact {
        match self {
            Self::Stopping | Self::NoKeeper | Self::Witness | Self::Worker | Self::Cordoned => {
                Impact::Excluded
            }
            _ if self.fitness() < Fitness::Poor => Impact::Unable,
            Self::Service | Self::NoBackend | Self::Unit => Impact::Failing,
            _ => Impact::LastChoice,
        }
    }
}
