//! Checks changes of `nodes`.
//!
//! The leader adapts the voters, one at a time, when a quorum has the same `nodes`.

use super::Daemon;
use super::commands::{cluster_with_quorum, holder_of};
use crate::error::{CommandError, NodeChangeError};
use kube_vip_config::Config;
use kube_vip_holds::NodeId;
use std::collections::BTreeSet;

impl Daemon {
    /// Checks that a change of the members has a quorum, and takes no node away that is in use.
    pub(super) fn check_node_change(&self, new: &Config) -> Result<(), NodeChangeError> {
        let old = self.config();
        if !old.digest.differences(&new.digest).contains(&"nodes") {
            return Ok(());
        }

        for peer in self.node.peers().iter().filter(|peer| peer.problem.is_none()) {
            let id = &peer.id;
            let served = self.node.inventory().addresses().find(|vip| {
                holder_of(&self.node, *vip).as_ref() == Some(id)
                    || self.node.spread().is_some_and(|spread| spread.has_share(*vip, id))
            });
            match (new.remotes.iter().find(|node| node.id == *id), served) {
                (Some(node), _) if node.address != peer.address => {
                    return Err(NodeChangeError::Running(id.to_owned(), peer.address));
                }
                (None, Some(served)) => {
                    return Err(NodeChangeError::Serving(id.to_owned(), served));
                }
                _ => {}
            }
        }

        // The voters stay the same if only addresses change. One of a pair has no quorum until it
        // knows the new address of the other.
        let ids = |config: &Config| -> BTreeSet<NodeId> {
            config.remotes.iter().map(|node| node.id.clone()).collect()
        };
        if ids(&old) == ids(new) {
            return Ok(());
        }

        let has_raft_log = self
            .node
            .cluster()
            .is_some_and(|cluster| !cluster.consensus.members().voters().is_empty());
        match cluster_with_quorum(&self.node) {
            // A node without a log may be refused because of a mistake in its list.
            Err(CommandError::NoQuorum(why)) if has_raft_log => Err(NodeChangeError::NoQuorum(why)),
            _ => Ok(()),
        }
    }
}
