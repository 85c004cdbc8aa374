//! Checks changes that concern the other nodes: those of `nodes`, and of the secrets.
//!
//! The leader adapts the voters, one at a time, when a quorum has the same `nodes`. A reload makes
//! these checks, and so does `kube-vip install`, whose restart would force the change.

use crate::error::NodeChangeError;
use kube_vip_cluster::peers::joining::find_secret_mismatches;
use kube_vip_common::digest::SettingsDigest;
use kube_vip_common::secret::ClusterSecret;
use kube_vip_config::Config;
use kube_vip_holds::NodeId;
use kube_vip_status::explanation::explain_no_quorum;
use kube_vip_status::{MachineStatus, NodeStatus, VipStatus};
use std::collections::BTreeSet;
use std::net::SocketAddr;

/// Checks whether the node with this `status` and the `old` settings can apply the `nodes` of a
/// `new` configuration now.
///
/// # Errors
/// The change would harm a connected peer, or needs a quorum.
pub fn check_node_change(
    status: &NodeStatus,
    old: &SettingsDigest,
    new: &Config,
) -> Result<(), NodeChangeError> {
    // The status can't show this: it still has the peers that an earlier reload has dropped.
    if !status.are_nodes_listed || old.agrees_on("nodes", &new.digest) {
        return Ok(());
    }

    // A connected peer must keep its address, and may only be removed if it serves no VIP.
    for peer in connected_peers(status) {
        let same_machine = new.remotes.iter().find(|node| node.address == peer.address);
        if let Some(renamed) = same_machine.filter(|node| node.id != peer.id) {
            return Err(NodeChangeError::Renamed { old: peer.id.clone(), new: renamed.id.clone() });
        }

        if let Some(listed) = new.remotes.iter().find(|node| node.id == peer.id) {
            if listed.address != peer.address {
                return Err(NodeChangeError::Running(peer.id.clone(), peer.address));
            }
        } else if let Some(vip) = status.vips.iter().find(|vip| is_served_by(vip, &peer.id)) {
            return Err(NodeChangeError::Serving(peer.id.clone(), vip.address));
        }
    }

    // If only addresses change, require no quorum, because the voters stay the same. A node of
    // a pair couldn't even have a quorum before it knows its partner's new address.
    let old_ids: BTreeSet<&NodeId> = status.peers.iter().map(|peer| &peer.id).collect();
    let new_ids: BTreeSet<&NodeId> = new.remotes.iter().map(|node| &node.id).collect();
    if old_ids == new_ids {
        return Ok(());
    }

    // A node without a Raft log needs no quorum. It hasn't joined yet, maybe because of a mistake
    // in its `nodes`, and must be able to correct that mistake.
    let has_raft_log = !status.voters.is_empty();
    if has_raft_log && !status.quorum {
        return Err(NodeChangeError::NoQuorum(explain_no_quorum(status).to_string()));
    }
    Ok(())
}

/// Returns true if the node with this `status` has connected peers, and none of them accepts any of
/// the `secrets`. Blocks while it asks them.
pub fn would_cut_off(status: &NodeStatus, secrets: &[ClusterSecret]) -> bool {
    let peers: Vec<SocketAddr> = connected_peers(status).map(|peer| peer.address).collect();
    !peers.is_empty() && find_secret_mismatches(&peers, secrets).len() == peers.len()
}

fn connected_peers(status: &NodeStatus) -> impl Iterator<Item = &MachineStatus> {
    status.peers.iter().filter(|peer| peer.problem.is_none())
}

/// Returns true if `node` holds the VIP, or has a share of its clients.
fn is_served_by(vip: &VipStatus, node: &NodeId) -> bool {
    vip.holder.as_ref() == Some(node) || vip.has_clients_on(node)
}
