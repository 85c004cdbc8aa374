//! Checks the nodes, and how they decide who has a VIP: with heartbeats between them, or with
//! a Lease in a Kubernetes cluster.

use crate::compat::LocalNode;
use crate::diagnostics::{Diagnostics, item_path, key_path};
use crate::schema::keys::{Election, FileKeys, NodeKeys};
use crate::schema::validators::BUILT_WITHOUT_KUBERNETES;
use crate::types::{ClusterNode, Config, ConfigOverrides, DEFAULT_NODE_PORT, HolderChoice};
use kube_vip_holds::NodeId;

/// Finds out who decides which node has a VIP, and refuses keys that contradict each other.
pub(crate) fn check_holder_choice(
    file: &FileKeys,
    local_node: LocalNode,
    overrides: &ConfigOverrides,
    diagnostics: &mut Diagnostics,
) -> HolderChoice {
    if !file.nodes.is_empty() {
        if file.election == Election::Lease {
            let text = "lease can't be combined with a list of nodes, which decide by themselves who has the VIP. Remove election, or remove the nodes to let Kubernetes decide";
            diagnostics.add_problem("election", text);
        }
        return match &file.nodes[..] {
            [node] if node.address.is_none() || local_node.is_single => HolderChoice::SingleNode,
            _ => HolderChoice::ListedNodes,
        };
    }

    let is_kubernetes = file.kubeconfig.is_some() || overrides.is_pod;
    if file.election == Election::Lease && !is_kubernetes {
        let text = "lease needs a Kubernetes cluster. Add kubeconfig, or run kube-vip in a Pod. Without Kubernetes, remove election and list the nodes in `nodes`";
        diagnostics.add_problem("election", text);
    }

    match file.election {
        // `check_nodes` reports that the list is missing.
        Election::Nodes if !is_kubernetes => HolderChoice::ListedNodes,
        Election::Nodes if file.services.is_some() || has_spread(file) => HolderChoice::FoundNodes,
        Election::Nodes | Election::Lease => HolderChoice::Lease,
    }
}

/// Returns true if the file or one of its VIPs has ports in `spread`.
fn has_spread(file: &FileKeys) -> bool {
    let mut lists_of_vips = file.vip.iter().filter_map(|vip| vip.spread.as_ref());
    !file.spread.is_empty() || lists_of_vips.any(|ports| !ports.is_empty())
}

/// Checks all listed nodes.
pub(crate) fn check_nodes(nodes: &[NodeKeys], diagnostics: &mut Diagnostics) {
    if nodes.is_empty() {
        let text = "missing; list all nodes with their id and address, e.g. `nodes: [pi1:192.168.0.11, pi2:192.168.0.12]`";
        diagnostics.add_problem("nodes", text);
        return;
    }

    for (index, node) in nodes.iter().enumerate() {
        if nodes.len() > 1 && node.address.is_none() {
            let text = "needs both a name and the machine's own address, like `{id: server1, address: 192.168.0.11}`";
            diagnostics.add_problem(&item_path("nodes", index), text);
        }
        check_duplicate(node, &nodes[..index], diagnostics);
    }

    check_length(nodes, diagnostics);

    if nodes.iter().all(|node| node.witness) {
        let text = "all are witnesses, so nobody would ever have the VIP. Remove `witness` from at least one";
        diagnostics.add_problem("nodes", text);
    }

    // Warn about an even number of nodes, which survives no more failures than one node fewer. A
    // pair gets no warning, because a tiebreaker can give it a third vote.
    let count = nodes.len();
    if count > 2 && count.is_multiple_of(2) {
        let text = format!(
            "the cluster has {count} nodes. {} of them may fail, the same as with {} nodes: an odd number is better",
            count / 2 - 1,
            count - 1
        );
        diagnostics.add_warning("nodes", text);
    }
}

/// Checks that all names fit into the message with which a node introduces itself.
fn check_length(nodes: &[NodeKeys], diagnostics: &mut Diagnostics) {
    // Each name comes with two quotes and a comma.
    let bytes: usize = nodes.iter().map(|node| node.id.as_str().len() + 3).sum();
    if bytes > NodeId::MAX_LIST_BYTES {
        let text = format!(
            "is too long: the names need {bytes} bytes in the messages between nodes, but only {} fit. List fewer nodes, or shorten their names",
            NodeId::MAX_LIST_BYTES
        );
        diagnostics.add_problem("nodes", text);
    }
}

/// Checks that no earlier node has the same id, or the same address and port.
fn check_duplicate(node: &NodeKeys, earlier: &[NodeKeys], diagnostics: &mut Diagnostics) {
    let path = item_path("nodes", earlier.len());
    if let Some(index) = earlier.iter().position(|other| other.id == node.id) {
        let other = diagnostics.places.describe_item("nodes", index);
        let text = format!("{} is also the id of {other}. Each node needs its own", node.id);
        diagnostics.add_problem(&key_path(&path, "id"), text);
        return;
    }

    let Some(ip) = node.ip() else { return };
    if let Some(index) = earlier.iter().position(|other| other.address == node.address) {
        let other = diagnostics.places.describe_item("nodes", index);
        let text = format!("{ip} is also the address of {other}. Each node needs its own");
        diagnostics.add_problem(&key_path(&path, "address"), text);
        return;
    }

    // Warn if two nodes differ only in their port. Loopback addresses get no warning, because such
    // nodes share a machine on purpose.
    if !ip.is_loopback()
        && let Some(index) = earlier.iter().position(|other| other.ip() == Some(ip))
    {
        let other = diagnostics.places.describe_item("nodes", index);
        let text = format!(
            "{ip} is also the address of {other}. If that machine fails, both nodes are lost"
        );
        diagnostics.add_warning(&key_path(&path, "address"), text);
    }
}

impl From<&NodeKeys> for ClusterNode {
    fn from(node: &NodeKeys) -> Self {
        let address = node.address.unwrap_or(Self::default().address);
        Self { id: node.id.clone(), address, witness: node.witness }
    }
}

/// Checks a file without a list of nodes, and fills in this node's name and port.
pub(crate) fn check_kubernetes(
    file: &FileKeys,
    config: &mut Config,
    diagnostics: &mut Diagnostics,
) {
    if !crate::HAS_KUBERNETES {
        let key = if file.kubeconfig.is_some() { "kubeconfig" } else { "nodes" };
        let text = format!("{BUILT_WITHOUT_KUBERNETES}. Or list the nodes in `nodes`");
        diagnostics.add_problem(key, text);
        return;
    }

    if !file.prefer.is_empty() || file.vip.iter().any(|vip| !vip.prefer.is_empty()) {
        let text =
            "has no effect on a Lease: the first node that asks gets it. List the nodes in `nodes`";
        diagnostics.add_warning("prefer", text);
    }

    if file.election != Election::Lease && !config.services_lease.awaited.is_empty() {
        let text = "can only have several names with `election: lease`. Stop the Go program on all machines, and keep the first name";
        diagnostics.add_problem("servicesLeaseName", text);
    }
    if file.election != Election::Lease && config.services_lease.own == config.vip_lease.own {
        let text = format!(
            "{} is also `servicesLeaseName`. Choose another name for one of them",
            config.vip_lease.own
        );
        diagnostics.add_problem("leaseName", text);
    }

    config.local.address.set_port(file.cluster_port.unwrap_or(DEFAULT_NODE_PORT));
    let Some(name) = &config.overrides.node_name else { return };
    match crate::parse_node_id(name) {
        Ok(id) => config.local.id = id,
        Err(why) => {
            let text =
                format!("this machine's name {why}. Set another one in the variable NODE_NAME");
            diagnostics.add_problem("nodes", text);
        }
    }
}
