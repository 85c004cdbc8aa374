//! Checks changes of `nodes`.
//!
//! The leader adapts the voters, one at a time, when a quorum has the same `nodes`.

use super::Daemon;
use super::commands::cluster_with_quorum;
use crate::error::{CommandError, NodeChangeError};
use kube_vip_config::Config;
use kube_vip_holds::NodeId;
use std::collections::BTreeSet;
use std::net::IpAddr;

impl Daemon {
    /// Checks whether the `nodes` of the `new` configuration can be applied now.
    pub(super) fn check_node_change(&self, new: &Config) -> Result<(), NodeChangeError> {
        let old = self.config();
        if !old.digest.differences(&new.digest).contains(&"nodes") {
            return Ok(());
        }

        // A connected peer (one without a `problem`) must keep its address, and may only be removed
        // if it serves no VIP.
        for peer in self.node.peers().iter().filter(|peer| peer.problem.is_none()) {
            let same_machine = new.remotes.iter().find(|node| node.address == peer.address);
            if let Some(renamed) = same_machine.filter(|node| node.id != peer.id) {
                return Err(NodeChangeError::Renamed {
                    old: peer.id.clone(),
                    new: renamed.id.clone(),
                });
            }

            if let Some(listed) = new.remotes.iter().find(|node| node.id == peer.id) {
                if listed.address != peer.address {
                    return Err(NodeChangeError::Running(peer.id.clone(), peer.address));
                }
            } else if let Some(vip) = self.find_vip_served_by(&peer.id) {
                return Err(NodeChangeError::Serving(peer.id.clone(), vip));
            }
        }

        // If only addresses change, require no quorum, because the voters stay the same. A node of
        // a pair couldn't even have a quorum before it knows its partner's new address.
        if peer_ids(&old) == peer_ids(new) {
            return Ok(());
        }

        let has_raft_log = self
            .node
            .cluster()
            .is_some_and(|cluster| !cluster.consensus.members().voters().is_empty());
        match cluster_with_quorum(&self.node) {
            // Refuse the change if this node has a Raft log but no quorum.
            Err(CommandError::NoQuorum(why)) if has_raft_log => Err(NodeChangeError::NoQuorum(why)),
            // A node without a Raft log needs no quorum. It hasn't joined yet, maybe because of a
            // mistake in its `nodes`, and must be able to correct that mistake.
            _ => Ok(()),
        }
    }

    /// Returns a VIP that the node `id` holds, or of whose clients it has a share.
    fn find_vip_served_by(&self, id: &NodeId) -> Option<IpAddr> {
        self.node.inventory().vip_addresses().find(|vip| {
            self.node.holder_of(*vip).as_ref() == Some(id)
                || self.node.spread().is_some_and(|spread| spread.has_share(*vip, id))
        })
    }
}

fn peer_ids(config: &Config) -> BTreeSet<NodeId> {
    config.remotes.iter().map(|node| node.id.clone()).collect()
}
