//! Lists the nodes of the cluster, and checks changes of `nodes`.
//!
//! The leader adapts the voters, one at a time, when a quorum has the same `nodes`.

use super::Daemon;
use super::commands::cluster_with_quorum;
use crate::error::{CommandError, NodeChangeError};
use crate::report;
use kube_vip_config::Config;
use std::collections::BTreeSet;
use std::fmt::Write as _;

impl Daemon {
    /// `kube-vip node list`: returns a table with one line for each node.
    pub(super) async fn list_nodes(&self) -> Result<String, CommandError> {
        self.node.cluster().ok_or(CommandError::NoCluster)?;
        report::peers::update_reports(&self.node).await;
        let inventory = self.node.inventory();
        let status = self.node_snapshot();
        let configured = inventory.nodes().map(|node| &node.id);
        let mut table = String::new();
        for id in configured.chain(&status.voters).collect::<BTreeSet<_>>() {
            let address = inventory
                .nodes()
                .find(|node| node.id == *id)
                .map_or_else(|| "leaving".to_owned(), |node| node.address.ip().to_string());
            // This node may have no connection to it, but another one may.
            let is_here = status.machines().flat_map(|it| &it.connected).any(|it| it.contains(id));
            let place = if is_here || *id == status.id { "running" } else { "missing" };
            let votes = match (status.voters.contains(id), inventory.voter_choice().is_some()) {
                (true, _) => "votes",
                (false, true) => "no vote",
                (false, false) => "no vote yet",
            };
            let _ = writeln!(table, "{id:<12}  {address:<15}  {place:<8}  {votes}");
        }
        Ok(table.trim_end().to_owned())
    }

    /// Checks that a change of the members has a quorum, and takes no node away that is in use.
    pub(super) fn check_node_change(&self, new: &Config) -> Result<(), NodeChangeError> {
        let old = self.config();
        if !old.digest.differences(&new.digest).contains(&"nodes") {
            return Ok(());
        }
        let (status, peers) = (self.node_snapshot(), self.node.peers());
        for peer in peers.iter().filter(|peer| peer.problem.is_none()) {
            let id = peer.id.as_str();
            let served = status.vips.iter().find(|address| {
                address.holder.as_deref() == Some(id)
                    || address.servers.iter().any(|it| it.node == id && it.percent > 0)
            });
            match (new.remotes.iter().find(|node| node.id == id), served) {
                (Some(node), _) if node.address != peer.address => {
                    return Err(NodeChangeError::Running(id.to_owned(), peer.address));
                }
                (None, Some(served)) => {
                    return Err(NodeChangeError::Serving(id.to_owned(), served.address.clone()));
                }
                _ => {}
            }
        }

        // The voters stay the same if only addresses change. One of a pair has no quorum until it
        // knows the new address of the other.
        let ids = |config: &Config| -> BTreeSet<String> {
            config.remotes.iter().map(|node| node.id.clone()).collect()
        };
        if ids(&old) == ids(new) {
            return Ok(());
        }

        match cluster_with_quorum(&self.node) {
            // A node without a log may be refused because of a mistake in its list.
            Err(CommandError::NoQuorum(why)) if !status.voters.is_empty() => {
                Err(NodeChangeError::NoQuorum(why))
            }
            _ => Ok(()),
        }
    }
}
