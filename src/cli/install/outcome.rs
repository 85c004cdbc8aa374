//! Finds out whether an installation or a reload has left this node unable to serve.

use super::wait::POLL_INTERVAL;
use crate::cli::additions::{CONNECT_TIMEOUT, list_like};
use crate::cli::print;
use kube_vip_common::encoding;
use kube_vip_config::{BalancerConfig, Config, text_fingerprint};
use kube_vip_control::socket;
use kube_vip_status::{
    BackendState, BalancerStatus, Cause, NodeStatus, Obstacle, VipState, VipStatus,
};
use kube_vip_sys::clock::now;
use kube_vip_sys::file::replace_private_file;
use std::net::{SocketAddr, TcpStream};
use std::path::PathBuf;
use std::thread::sleep;
use std::time::Duration;

/// The longest wait for the first verdicts of the health checks.
const CHECKS_TIMEOUT: Duration = Duration::from_mins(2);
/// A new fault only counts if it lasts this long. A service may start together with kube-vip.
const RECOVERY_TIME: Duration = Duration::from_secs(5);
/// Limits the wait for a load balancer whose backends don't answer at all.
const MAX_TRIED_BACKENDS: usize = 8;

/// Waits until each health check of the running node has passed once, or has failed for good.
pub(super) fn wait_for_checks(config: &Config) {
    let is_checking =
        || socket::query_node_status(&config.control_socket).is_ok_and(|status| status.is_checking);

    if is_checking() {
        print("Waiting for the first health checks.");
        let deadline = now() + CHECKS_TIMEOUT;
        while is_checking() && now() < deadline {
            sleep(POLL_INTERVAL);
        }
    }
    // The last verdict may still be on its way from the thread of the checks.
    sleep(POLL_INTERVAL);
}

/// Returns the file that has the status from before a change that has broken the node. Only root can
/// write there, and each of a machine's nodes has its own.
fn last_good_file(config: &Config) -> PathBuf {
    let node = text_fingerprint(&config.control_socket.to_string_lossy());
    format!("/run/kube-vip-{node:016x}.before").into()
}

/// Makes the next change compare with `last_good`.
pub(super) fn remember(last_good: &NodeStatus, config: &Config) {
    // Without the file, a second wrong attempt merely isn't noticed.
    if let Ok(json) = encoding::encode(last_good) {
        let _ = replace_private_file(&last_good_file(config), &json);
    }
}

/// Makes the next change compare with the status that it finds.
pub(super) fn forget(config: &Config) {
    let _ = std::fs::remove_file(last_good_file(config));
}

/// Returns the status from before the last change, if the node still has the fault that it got then.
pub(super) fn recall(current: &NodeStatus, config: &Config) -> Option<NodeStatus> {
    let last_good = encoding::decode(&std::fs::read(last_good_file(config)).ok()?).ok()?;
    compare(&last_good, current, config).map(|_| last_good)
}

/// Returns a lasting fault of this node that it didn't have `before` it got `config`.
pub(super) fn find_new_fault(before: &NodeStatus, config: &Config) -> Option<String> {
    let deadline = now() + RECOVERY_TIME;
    loop {
        let fault = match socket::query_node_status(&config.control_socket) {
            Ok(after) => compare(before, &after, config)?,
            Err(error) => error.to_string(),
        };
        if now() >= deadline {
            return Some(fault);
        }
        sleep(POLL_INTERVAL);
    }
}

fn compare(before: &NodeStatus, after: &NodeStatus, config: &Config) -> Option<String> {
    let is_cut_off = |status: &NodeStatus| {
        !status.quorum && status.vips.iter().any(|vip| vip.state == VipState::Unknown)
    };
    // The first node with a secret is cut off until the others have it too.
    let has_secret = |status: &NodeStatus| {
        status.machine.facts.as_ref().is_some_and(|facts| facts.files.has_secret())
    };
    let has_first_secret = has_secret(after) && !has_secret(before);
    if is_cut_off(after) && !is_cut_off(before) && !has_first_secret {
        return Some("it has lost its quorum".to_owned());
    }

    // The VIPs of Kubernetes Services come and go with their Pods.
    let is_in_file = |vip: &&VipStatus| config.vips.iter().any(|own| own.address == vip.address);
    let mut vips = after.vips.iter().filter(is_in_file);
    if let Some(cause) = vips.find_map(|vip| find_new_cause(before, after, vip)) {
        return Some(cause.describe(&after.id));
    }

    let dead =
        config.balancers.iter().find(|balancer| has_lost_backends(before, after, balancer))?;
    Some(format!("no backend of the load balancer {} works", dead.name))
}

fn find_new_cause(before: &NodeStatus, after: &NodeStatus, vip: &VipStatus) -> Option<Cause> {
    if vip.holder.is_none() && vip.last_conflict.is_some() {
        let is_new_vip = before.vips.iter().all(|old| old.address != vip.address);
        return is_new_vip.then(|| Obstacle::AddressConflict.into());
    }
    let cause = after.machine.cause(vip.address).filter(|cause| cause.obstacle.is_fault())?;

    // Only a failed check has a name. The others are merely in doubt.
    let is_check = matches!(cause.obstacle, Obstacle::HealthCheck | Obstacle::StrictCheck);
    if is_check && cause.name.is_none() {
        return None;
    }

    let is_new = match before.machine.cause(vip.address) {
        None => true,
        // A replica has never served the new VIP of its primary.
        Some(old) if old.obstacle == Obstacle::NotConfigured => after.machine.fault(vip).is_some(),
        // Before, only one load balancer was dead.
        Some(old) if old.balancer().is_some() => cause.balancer().is_none(),
        // A cordon hides the faults behind it.
        Some(old) => !old.obstacle.is_fault() && !old.obstacle.keeps_away(),
    };
    is_new.then_some(cause)
}

/// Returns true if a load balancer had a working backend, and has none now.
fn has_lost_backends(before: &NodeStatus, after: &NodeStatus, balancer: &BalancerConfig) -> bool {
    let mut running = after.machine.balancers.iter();
    let Some(running) = running.find(|running| running.name == balancer.name) else { return false };
    let old = list_backends(before, running);
    let new = list_backends(after, running);
    if old == new || old.is_empty() {
        return false;
    }
    if new.is_empty() {
        return true;
    }

    // Without health checks, the node would only learn it from its next client.
    let is_unchecked = balancer.health_checks.is_empty() && !balancer.udp;
    is_unchecked && !any_accepts(&new) && any_accepts(&old)
}

/// Returns the backends that this node would use for a load balancer with this name or port.
fn list_backends(status: &NodeStatus, like: &BalancerStatus) -> Vec<SocketAddr> {
    list_like(status, like)
        .flat_map(|balancer| &balancer.backends)
        .filter(|backend| backend.takes_clients() && backend.state != BackendState::Passive)
        .filter_map(|backend| backend.address)
        .collect()
}

fn any_accepts(backends: &[SocketAddr]) -> bool {
    let mut tried = backends.iter().take(MAX_TRIED_BACKENDS);
    tried.any(|backend| TcpStream::connect_timeout(backend, CONNECT_TIMEOUT).is_ok())
}
