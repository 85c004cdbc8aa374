//! `kube-vip node`: lists the nodes of the cluster and checks changes of that list. The members
//! with a vote follow the list in the configuration.

use super::daemon::Daemon;
use super::error::{CommandError, NodeChangeError};
use super::settings;
use kube_vip_cluster::consensus::Consensus;
use kube_vip_common::gather::Gather;

use kube_vip_config::{ClusterNode, NodeChange};
use std::collections::BTreeSet;
use std::fmt::Write as _;

type NodeNames = BTreeSet<String>;

impl Daemon {
    /// Returns a table with one line for each node.
    pub(super) async fn list_nodes(&self) -> Result<String, CommandError> {
        let cluster = self.node.cluster().ok_or(CommandError::NoCluster)?;
        let consensus = &cluster.consensus;
        let running = self.running.borrow().clone();
        let (reachable, voters) = (consensus.query_members().await, voter_names(consensus));
        let fingerprints = || reachable.values().map(|info| info.configured_fingerprint);
        let count = |fingerprint| fingerprints().filter(|other| *other == fingerprint).count();
        let most_common = fingerprints().max_by_key(|fingerprint| count(*fingerprint));
        let mut ids = voters.clone();
        ids.extend(settings::all_nodes(&running).map(|node| node.id.clone()));
        let mut table = String::new();

        cluster.update_reports(&self.node).await;
        let reports = cluster.reports.borrow();
        for id in ids {
            let address = settings::all_nodes(&running)
                .find(|node| node.id == id)
                .map_or_else(|| "leaving".to_owned(), |node| node.address.ip().to_string());
            let fingerprint = reachable
                .iter()
                .find(|(node, _)| node.as_str() == id)
                .map(|(_, info)| info.configured_fingerprint);
            // This node may have no connection to it, but another one may.
            let is_reported = reports
                .values()
                .any(|(it, _)| it.machine.connected.iter().any(|it| it.contains(&id)));
            let is_here = if fingerprint.is_some() || is_reported { "here" } else { "not here" };
            let votes = match (voters.contains(&id), running.voter_names().is_some()) {
                (true, _) => "votes",
                (false, true) => "no vote",
                (false, false) => "no vote yet",
            };
            let file = if fingerprint.is_some()
                && running.voter_names().is_none()
                && fingerprint != most_common
            {
                "its configuration file is outdated"
            } else {
                ""
            };
            let line = format!("{id:<12}  {address:<15}  {is_here:<8}  {votes:<11}  {file}");
            let _ = writeln!(table, "{}", line.trim_end());
        }
        Ok(table.trim_end().to_owned())
    }

    /// Checks whether the list of nodes can be changed like this now.
    pub(super) async fn check_node_change(
        &self,
        consensus: &Consensus,
        change: &NodeChange,
    ) -> Result<(), NodeChangeError> {
        let reachable = consensus.query_members().await.keys().map(ToString::to_string).gather();
        let running = self.running.borrow();
        let mut nodes: Vec<ClusterNode> = settings::all_nodes(&running).cloned().collect();
        let ids = |nodes: &[ClusterNode]| nodes.iter().map(|node| node.id.clone()).gather();
        let before = ids(&nodes);
        change.apply(&mut nodes);
        let mut used = Vec::new();
        for status in self.node_snapshot().addresses {
            let servers = status.servers.into_iter().filter(|server| server.percent > 0);
            for node in status.holder.into_iter().chain(servers.map(|server| server.node)) {
                used.push((node, status.address.clone()));
            }
        }
        let state = NodeListState {
            me: running.local.id.clone(),
            voters: voter_names(consensus),
            before,
            after: ids(&nodes),
            reachable,
            used,
        };
        state.check_change(change)
    }
}

fn voter_names(consensus: &Consensus) -> NodeNames {
    consensus.members().voters().iter().map(ToString::to_string).gather()
}

/// The state of the cluster when the list of nodes is about to change.
struct NodeListState {
    me: String,
    voters: NodeNames,
    /// The nodes in the configuration before and after the change.
    before: NodeNames,
    after: NodeNames,
    /// The nodes that respond, including this one.
    reachable: NodeNames,
    /// The nodes that hold an address or get new clients of it, each with the address.
    used: Vec<(String, String)>,
}

impl NodeListState {
    /// Checks that a majority remains, that no node with clients is removed, and that no other change is still
    /// in progress.
    fn check_change(&self, change: &NodeChange) -> Result<(), NodeChangeError> {
        let (id, voters) = (change.node_id(), &self.voters);
        if let Some(other) = voters.difference(&self.reachable).next().filter(|_| voters.len() == 2)
        {
            return Err(NodeChangeError::NoPartner(other.clone()));
        }
        let removes_node = !matches!(change, NodeChange::Add(_));
        if removes_node {
            if id == self.me {
                return Err(NodeChangeError::ThisNode(id.into()));
            }
            if !voters.contains(id) && !self.before.contains(id) {
                return Err(NodeChangeError::Unknown(id.into(), voters.clone()));
            }
            if matches!(change, NodeChange::Replace(..)) && self.reachable.contains(id) {
                return Err(NodeChangeError::Running(id.into()));
            }
            if let Some((_, address)) = self.used.iter().find(|(node, _)| node == id) {
                return Err(NodeChangeError::Serving { id: id.into(), address: address.clone() });
            }
        }
        let mut remaining = voters & &self.reachable;
        if removes_node {
            remaining.remove(id);
        }
        if remaining.len() * 2 <= voters.len() {
            return Err(NodeChangeError::NoMajority { remaining, voters: voters.clone() });
        }
        let mut unfinished = voters ^ &self.after;
        unfinished.remove(id);
        if !unfinished.is_empty() {
            return Err(NodeChangeError::Unfinished(unfinished));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_change_needs_a_majority_and_spares_the_holder() {
        let ids = |ids: &str| ids.chars().map(String::from).collect::<NodeNames>();
        // On node a: the change, the voters, the configured nodes, the reachable nodes and the
        // result. Node b holds the address.
        let table = [
            ("add d:10.0.0.4", "abc", "abc", "abc", Ok(())),
            ("add d:10.0.0.4", "abc", "abcd", "ab", Ok(())),
            ("add d:10.0.0.4", "abc", "abc", "a", Err("only a of a, b, c would be running")),
            ("add e:10.0.0.5", "abc", "abcd", "abc", Err("the change of d isn't complete yet")),
            ("remove d", "abc", "abcd", "abc", Ok(())),
            ("remove c", "abc", "abc", "ab", Ok(())),
            ("remove c", "abcd", "abcd", "abc", Err("only a, b of a, b, c, d would be running")),
            ("remove c", "ab", "ab", "ab", Err("c is not a node of this cluster. Its nodes: a, b")),
            (
                "remove b",
                "abc",
                "abc",
                "abc",
                Err("b serves 10.0.0.9: run `kube-vip cordon b` first"),
            ),
            ("remove a", "abc", "abc", "abc", Err("a is this node")),
            ("replace c:10.0.0.7", "abc", "abc", "ab", Ok(())),
            ("replace c", "abc", "abc", "abc", Err("c is still running: stop it first")),
        ];
        for (change, voters, before, reachable, expected) in table {
            let change = NodeChange::parse(change).expect(change);
            let mut nodes: Vec<ClusterNode> = before
                .chars()
                .map(|id| ClusterNode { id: id.into(), ..ClusterNode::default() })
                .collect();
            change.apply(&mut nodes);
            let (before, after) = (ids(before), nodes.into_iter().map(|node| node.id).collect());
            let used = vec![("b".to_owned(), "10.0.0.9".to_owned())];
            let state = NodeListState {
                me: "a".to_owned(),
                voters: ids(voters),
                before,
                after,
                reachable: ids(reachable),
                used,
            };
            match (state.check_change(&change), expected) {
                (Ok(()), Ok(())) => {}
                (Err(why), Err(start)) if why.to_string().starts_with(start) => {}
                (result, _) => panic!("{change:?}: {result:?}"),
            }
        }
    }
}
