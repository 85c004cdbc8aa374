//! Checks the nodes, and how they decide who has an address: with heartbeats between them, or with
//! a Lease in a Kubernetes cluster.

use crate::diagnostics::Diagnostics;
use crate::schema::file::{Election, FileKeys, NodeKeys};
use crate::schema::section::Section;
use crate::schema::validators::BUILT_WITHOUT_KUBERNETES;
use crate::types::{ClusterNode, HolderChoice, VoterNames};
use kube_vip_sys::host;

/// Finds out who decides which node has an address, and refuses keys that contradict each other.
pub(crate) fn check_holder_choice(
    file: &Section<FileKeys>,
    diagnostics: &mut Diagnostics,
) -> HolderChoice {
    let location = &file.location;
    let is_kubernetes = location.has("kubeconfig") || host::is_pod();
    let mut settings = file.vip.iter().map(|vip| &vip.settings).chain([&file.settings]);
    let needs_nodes = location.has("services") || settings.any(|it| !it.spread.is_empty());
    let mut refuse_lease = |why: &str| {
        if file.election == Election::Lease {
            diagnostics.add_problem(location, "election", why);
        }
    };
    if location.has("nodes") {
        refuse_lease(&format!(
            "lease can't be combined with {}: listed nodes decide by themselves who has the address. Remove election, or remove the list of nodes to let Kubernetes decide",
            location.place_of("nodes").path
        ));
        return if file.nodes.len() == 1 {
            HolderChoice::SingleNode
        } else {
            HolderChoice::ListedNodes
        };
    }
    if !is_kubernetes {
        refuse_lease(
            "lease needs a Kubernetes cluster. Add kubeconfig, or run kube-vip in a Pod. Without Kubernetes, remove election and list the nodes in `nodes`",
        );
    }
    match file.election {
        Election::Nodes if !is_kubernetes => HolderChoice::ListedNodes,
        Election::Nodes if needs_nodes => HolderChoice::FoundNodes(VoterNames::default()),
        Election::Nodes | Election::Lease => HolderChoice::Lease,
    }
}

/// Checks all listed nodes.
pub(crate) fn check_nodes(file: &Section<FileKeys>, diagnostics: &mut Diagnostics) {
    let nodes = &file.nodes;
    let advice = "list all nodes with their id and address, e.g. `nodes: [pi1:192.168.0.1, pi2:192.168.0.2]`";
    diagnostics.require_items(nodes, &file.location, "nodes", advice);
    for (n, node) in nodes.iter().enumerate() {
        let advice = "give each node a unique name, e.g. `id: server1`";
        diagnostics.require_key(&node.location, "id", advice);
        if nodes.len() > 1 {
            let advice =
                "write the node's own IP address, e.g. `{id: server1, address: 192.168.0.1}`";
            diagnostics.require_key(&node.location, "address", advice);
        }
        check_duplicate(node, &nodes[..n], diagnostics);
    }
    if let Some(last) = nodes.last().filter(|_| nodes.iter().all(|node| node.witness)) {
        let text = "is true for all nodes: nobody would ever have the address. Remove it from at least one node";
        diagnostics.add_problem(&last.location, "witness", text);
    }
    // A pair has a tie-breaker.
    if let count @ 3.. = nodes.len()
        && count.is_multiple_of(2)
    {
        let text = format!(
            "the cluster has {count} nodes. {} of them may fail, the same as with {} nodes: an odd number is better",
            count / 2 - 1,
            count - 1
        );
        diagnostics.add_warning(&file.location, "nodes", text);
    }
}

/// Checks that no earlier node has the same id, or the same address and port.
fn check_duplicate(
    node: &Section<NodeKeys>,
    earlier: &[Section<NodeKeys>],
    diagnostics: &mut Diagnostics,
) {
    let same_id = earlier.iter().find(|other| !node.id.is_empty() && other.id == node.id);
    if let Some(other) = same_id {
        let is_same = other.address == node.address;
        let advice = if is_same { "Remove this entry" } else { "Each node needs its own" };
        let text = format!("{} is also the id of {}. {advice}", node.id, other.location.place);
        diagnostics.add_problem(&node.location, "id", text);
    }
    let Some(address) = node.ip().filter(|_| same_id.is_none()) else { return };
    let find = |is_same: &dyn Fn(&NodeKeys) -> bool| {
        let other = earlier.iter().find(|other| is_same(other))?;
        Some(format!("{address} is also the address of {}", other.location.place))
    };
    if let Some(start) = find(&|other| other.address == node.address) {
        diagnostics.add_problem(
            &node.location,
            "address",
            format!("{start}. Each node needs its own"),
        );
    } else if let Some(start) = find(&|other| other.ip() == node.ip() && !address.is_loopback()) {
        let text = format!("{start}. If that machine fails, both nodes are lost");
        diagnostics.add_warning(&node.location, "address", text);
    }
}

impl From<&NodeKeys> for ClusterNode {
    fn from(node: &NodeKeys) -> Self {
        let address = node.address.unwrap_or(Self::default().address);
        Self { id: node.id.clone(), address, witness: node.witness }
    }
}

/// Checks a file without a list of nodes, and fills in this node's name and port.
pub(crate) fn check_kubernetes(file: &mut Section<FileKeys>, diagnostics: &mut Diagnostics) {
    let location = &file.location;
    if !kube_vip_kubernetes::ENABLED {
        let key = if location.has("kubeconfig") { "kubeconfig" } else { "nodes" };
        let text = format!("{BUILT_WITHOUT_KUBERNETES}. Or list the nodes in `nodes`");
        return diagnostics.add_problem(location, key, text);
    }
    if file.config.kubernetes_lease.subsec_nanos() > 0 {
        diagnostics.add_problem(location, "kubernetesLease", "must be whole seconds, e.g. 5s");
    }
    if file.config.holder_choice == HolderChoice::Lease && location.has("lease") {
        let text = "has no effect on a Lease in Kubernetes. Set kubernetesLease, or list the nodes in `nodes`";
        diagnostics.add_warning(location, "lease", text);
    }
    let sections = file.vip.iter().map(|vip| &vip.location).chain([location]);
    for location in sections.filter(|it| it.has("prefer")) {
        let text =
            "has no effect on a Lease: the first node that asks gets it. List the nodes in `nodes`";
        diagnostics.add_warning(location, "prefer", text);
    }
    let port = file.cluster_port;
    file.config.local.address.set_port(port);
    file.config.local.id = host::node_name();
}
