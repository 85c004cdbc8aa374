//! Waits until a node that has just started does its part, and says what it waits for.

use crate::cli::{Outcome, advise, print};
use kube_vip_common::text::{join_with, to_printable};
use kube_vip_control::protocol::OutputFormat;
use kube_vip_control::socket;
use kube_vip_status::{NodeStatus, VipState, VipStatus};
use kube_vip_sys::clock::now;
use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// What a cluster still lacks.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Awaited {
    Nodes,
    Holder,
    RouterTest,
    Standby,
    Share,
}

impl Awaited {
    fn find(status: &NodeStatus) -> Option<Self> {
        let is_testing_router = status.tiebreaker.as_ref().is_some_and(|tiebreaker| {
            let has_result = tiebreaker.router.is_some() || tiebreaker.problem.is_some();
            !tiebreaker.is_agreed || !has_result
        });
        let is_safe = status.redundancy.as_ref().is_some_and(|redundancy| redundancy.is_safe);

        if status.peers.iter().any(|peer| !peer.is_running) {
            Some(Self::Nodes)
        } else if status.vips.iter().any(|vip| vip.holder.is_none()) {
            Some(Self::Holder)
        } else if is_testing_router {
            Some(Self::RouterTest)
        } else if !is_safe && !status.peers.is_empty() {
            Some(Self::Standby)
        } else if status.vips.iter().any(|vip| lacks_share(status, vip)) {
            Some(Self::Share)
        } else {
            None
        }
    }

    /// Returns how long to wait. What is still lacking then is unlikely to come by itself.
    fn patience(self) -> Duration {
        Duration::from_secs(match self {
            Self::Nodes => 3, // systemd has waited for them already
            Self::Holder | Self::Standby | Self::Share => 10,
            Self::RouterTest => 50,
        })
    }

    fn describe(self, status: &NodeStatus) -> String {
        match self {
            Self::Nodes => format!("Waiting for {}.", list_missing(status)),
            Self::Holder => "Waiting until a node holds the VIP.".to_owned(),
            Self::RouterTest => {
                "Waiting for the test of whether the router can be the tiebreaker.".to_owned()
            }
            Self::Standby => "Waiting until another node could take over.".to_owned(),
            Self::Share => "Waiting until this node gets its share of the clients.".to_owned(),
        }
    }
}

/// Returns true if this node could serve a VIP with `spread`, but the holder hasn't reached it yet.
fn lacks_share(status: &NodeStatus, vip: &VipStatus) -> bool {
    let me = &status.machine;
    let could_serve = !vip.servers.is_empty() && me.obstacle(vip.address).is_none();
    let is_reached = vip.servers.iter().any(|server| server.node == me.id && server.reachable);
    could_serve && !is_reached
}

/// Returns the names of the nodes that don't answer.
fn list_missing(status: &NodeStatus) -> String {
    let missing = status.peers.iter().filter(|peer| !peer.is_running);
    let names: Vec<&str> = missing.map(|peer| peer.id.as_str()).collect();
    to_printable(&join_with(names, "and"))
}

/// Waits until the cluster is complete enough that another node may be restarted. Gives up if this
/// node doesn't answer, or if something is still lacking after its [`Awaited::patience`].
pub(super) fn wait_for_cluster(socket: &Path) {
    let mut deadlines = BTreeMap::new();
    while let Ok(status) = socket::query_node_status(socket) {
        let Some(awaited) = Awaited::find(&status) else { return };

        match deadlines.get(&awaited) {
            Some(deadline) if now() >= *deadline => return,
            Some(_) => {}
            None => {
                print(&awaited.describe(&status));
                deadlines.insert(awaited, now() + awaited.patience());
            }
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Waits a moment until the VIPs that a reload has added have holders.
pub(super) fn wait_for_holders(socket: &Path) {
    let deadline = now() + Awaited::Holder.patience();
    while let Ok(status) = socket::query_node_status(socket)
        && status.vips.iter().any(|vip| vip.state == VipState::NoHolder)
        && now() < deadline
    {
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Prints where the VIPs are, and whether they survive the loss of a machine.
pub(super) fn print_summary(socket: &Path) -> Outcome {
    // The first node of a new cluster has no quorum yet, and nothing is wrong with that.
    let status = socket::query_node_status(socket)?;
    if status.voters.is_empty() && Awaited::find(&status) == Some(Awaited::Nodes) {
        return Ok(advise(&format!(
            "This node waits for {}. Install kube-vip there. If it runs already, `sudo kube-vip status` says what is wrong.",
            list_missing(&status)
        )));
    }

    Ok(advise(&socket::query_status(socket, OutputFormat::Summary)?.text))
}
