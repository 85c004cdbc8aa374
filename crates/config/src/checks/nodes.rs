//! Checks the nodes, and how they decide who has an address: with heartbeats between them, or with
//! a Lease in a Kubernetes cluster.

use crate::diagnostics::{Diagnostics, SectionLocation};
use crate::schema::file::{Election, FileKeys, NodeKeys};
use crate::schema::section::ConfigEntry;
use crate::schema::validators::{BUILT_WITHOUT_KUBERNETES, format_duration};
use crate::types::{ClusterNode, HolderChoice, LeaseTiming, VoterNames};
use kube_vip_sys::host;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

/// The preset `pod`.
const POD_TIMING: LeaseTiming =
    LeaseTiming { heartbeat: Duration::from_millis(150), lease: Duration::from_millis(900) };

/// How to find out which node of the file this machine is.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum LocalNodeRule {
    /// The first in the list: `localPeer`, or the only node.
    First,
    /// The one whose address this machine has.
    ByAddress,
    /// The file doesn't list this node: `singleNode`, or a Lease decides.
    #[default]
    Unnamed,
}

/// Finds out who decides which node has an address, and refuses keys that contradict each other.
pub(crate) fn check_holder_choice(
    file_keys: &ConfigEntry<FileKeys>,
    diagnostics: &mut Diagnostics,
) -> HolderChoice {
    let location = &file_keys.location;
    let has_key = |key: &&str| location.key_line(key).is_some();
    let node_list = ["peers", "remotePeers", "localPeer"].into_iter().find(has_key);
    let is_kubernetes = has_key(&"kubeconfig") || host::is_pod();
    let has_spread = file_keys.vip.iter().any(|vip| !vip.spread.is_empty());
    let needs_nodes = has_key(&"services") || has_spread || !file_keys.spread.is_empty();
    let mut refuse_lease = |why: &str| diagnostics.add_problem(location, "election", why);
    match (file_keys.election, file_keys.single_node, node_list) {
        (Election::Nodes, true, _) => HolderChoice::SingleNode,
        (Election::Nodes, false, None) if is_kubernetes && needs_nodes => {
            HolderChoice::FoundNodes(VoterNames::default())
        }
        (Election::Nodes, false, None) if is_kubernetes => HolderChoice::Lease,
        (Election::Nodes, false, _) => HolderChoice::ListedNodes,
        (Election::Lease, true, _) => {
            refuse_lease(
                "lease can't be combined with singleNode, which takes the address without asking anybody. Remove one of the two",
            );
            HolderChoice::SingleNode
        }
        (Election::Lease, false, Some(key)) => {
            refuse_lease(&format!(
                "lease can't be combined with {key}: listed nodes decide by themselves who has the address. Remove election, or remove the list of nodes to let Kubernetes decide"
            ));
            HolderChoice::ListedNodes
        }
        (Election::Lease, false, None) => {
            if !is_kubernetes {
                refuse_lease(
                    "lease needs a Kubernetes cluster. Add kubeconfig, or run kube-vip in a Pod. Without Kubernetes, remove election and list the nodes in `peers`",
                );
            }
            HolderChoice::Lease
        }
    }
}

/// Checks all listed nodes. The returned list is only complete if there is no problem.
pub(crate) fn check_nodes(
    file_keys: &ConfigEntry<FileKeys>,
    diagnostics: &mut Diagnostics,
) -> (Vec<ConfigEntry<NodeKeys>>, LocalNodeRule) {
    let uses_peers = file_keys.location.key_line("peers").is_some();
    let (nodes, local) = if uses_peers {
        check_peers(file_keys, diagnostics)
    } else {
        check_local_and_remotes(file_keys, diagnostics)
    };
    let single_node = file_keys.single_node;
    for node in &nodes {
        diagnostics.add_missing_if(
            node.id.is_empty(),
            &node.location,
            "id",
            "give each node a unique name, e.g. `id: server1`",
        );
        diagnostics.add_missing_if(
            node.address.is_none() && !single_node,
            &node.location,
            "address",
            "write the node's own IP address",
        );
    }
    check_duplicates(&nodes, diagnostics);
    let nodes_of_this_file = if uses_peers { &nodes } else { &nodes[..nodes.len().min(1)] };
    check_witnesses(file_keys, nodes_of_this_file, diagnostics);
    if !single_node && diagnostics.problems.is_empty() {
        let key = if uses_peers { "peers" } else { "remotePeers" };
        warn_even_count(&nodes, &file_keys.location, key, diagnostics);
    }
    (nodes, local)
}

fn check_peers(
    file_keys: &ConfigEntry<FileKeys>,
    diagnostics: &mut Diagnostics,
) -> (Vec<ConfigEntry<NodeKeys>>, LocalNodeRule) {
    let location = &file_keys.location;
    if location.key_line("localPeer").or(location.key_line("remotePeers")).is_some() {
        diagnostics.add_problem(
            location,
            "peers",
            "can't be combined with localPeer and remotePeers. Remove those two, and list all nodes in `peers`",
        );
    }
    match (file_keys.peers.len(), file_keys.single_node) {
        _ if location.valid_key_line("peers").is_none() => {}
        (2.., true) => diagnostics.add_problem(
            location,
            "peers",
            "lists several nodes, but singleNode is true: each of them would take the address. Remove singleNode, or the other nodes",
        ),
        (0, _) | (1, false) => diagnostics.add_problem(
            location,
            "peers",
            "must list at least two nodes. List all of them, or set singleNode: true",
        ),
        _ => {}
    }
    let local = match file_keys.single_node {
        true => LocalNodeRule::First,
        false => LocalNodeRule::ByAddress,
    };
    (file_keys.peers.clone(), local)
}

/// Checks `localPeer` and `remotePeers`. Samples from 2020 contain `remotePeers` even for a single
/// node, which ignores them.
fn check_local_and_remotes(
    file_keys: &ConfigEntry<FileKeys>,
    diagnostics: &mut Diagnostics,
) -> (Vec<ConfigEntry<NodeKeys>>, LocalNodeRule) {
    let location = &file_keys.location;
    let mut nodes: Vec<ConfigEntry<NodeKeys>> = file_keys.local.iter().cloned().collect();
    let local = if nodes.is_empty() { LocalNodeRule::Unnamed } else { LocalNodeRule::First };
    if file_keys.single_node {
        if !file_keys.remotes.is_empty() {
            diagnostics.add_warning(
                location,
                "remotePeers",
                "has no effect, because singleNode is true: this node takes the address without asking them. If they run kube-vip too, remove singleNode",
            );
        }
        return (nodes, local);
    }
    if location.key_line("localPeer").or(location.key_line("remotePeers")).is_none() {
        diagnostics.require_key(
            location,
            "peers",
            "list all nodes with their id and address, or set singleNode: true if there is only one",
        );
    } else {
        diagnostics.require_key(
            location,
            "localPeer",
            "write this node's id and address, or list all nodes in `peers` instead",
        );
        diagnostics.require_key(
            location,
            "remotePeers",
            "list the other nodes, or set singleNode: true if there are none",
        );
    }
    if file_keys.remotes.is_empty() && location.valid_key_line("remotePeers").is_some() {
        diagnostics.add_problem(
            location,
            "remotePeers",
            "is empty. List the other nodes, or set singleNode: true if there are none",
        );
    }
    nodes.extend(file_keys.remotes.iter().cloned());
    (nodes, local)
}

/// Checks that no two nodes have the same id, or the same address and port.
fn check_duplicates(nodes: &[ConfigEntry<NodeKeys>], diagnostics: &mut Diagnostics) {
    for (n, node) in nodes.iter().enumerate() {
        let find_earlier = |is_same: &dyn Fn(&ConfigEntry<NodeKeys>) -> bool| {
            nodes[..n].iter().find(|other| is_same(other))
        };
        if let Some(other) = find_earlier(&|other| !node.id.is_empty() && other.id == node.id) {
            let text = format!(
                "{} is also the id of {} (line {}). {}",
                node.id,
                other.location.path,
                other.location.line,
                duplicate_advice(node, other)
            );
            diagnostics.add_problem(&node.location, "id", text);
        }
        let Some(address) = node.address else { continue };
        let Some(other) = find_earlier(&|other| other.address == Some(address)) else { continue };
        let other_node = format!("{} (line {})", other.location.path, other.location.line);
        if other.port == node.port {
            let text = format!(
                "{address} is also the address of {other_node}. {}",
                duplicate_advice(node, other)
            );
            diagnostics.add_problem(&node.location, "address", text);
        } else if !address.is_loopback() {
            let text = format!(
                "{address} is also the address of {other_node}. If that machine fails, both nodes are lost"
            );
            diagnostics.add_warning(&node.location, "address", text);
        }
    }
}

fn duplicate_advice(node: &NodeKeys, other: &ConfigEntry<NodeKeys>) -> &'static str {
    if other.location.path == "localPeer" && node.id == other.id && node.address == other.address {
        "remotePeers must only list the other nodes. Remove this entry"
    } else {
        "Each node needs its own"
    }
}

/// Checks that not all nodes are witnesses. `nodes` are those whose `witness` key this file sets.
fn check_witnesses(
    file_keys: &ConfigEntry<FileKeys>,
    nodes: &[ConfigEntry<NodeKeys>],
    diagnostics: &mut Diagnostics,
) {
    for node in file_keys.remotes.iter().filter(|node| node.witness) {
        diagnostics.add_warning(
            &node.location,
            "witness",
            "has no effect here. Set it in that node's own file",
        );
    }
    let Some(witness) = nodes.iter().rfind(|node| node.witness) else { return };
    if file_keys.single_node {
        diagnostics.add_problem(
            &witness.location,
            "witness",
            "is true, and so is singleNode: nobody would ever have the address. Remove one of the two",
        );
    } else if nodes.len() > 1 && nodes.iter().all(|node| node.witness) {
        diagnostics.add_problem(
            &witness.location,
            "witness",
            "is true for all nodes: nobody would ever have the address. Remove it from at least one node, better from two",
        );
    }
}

/// Warns if the number of nodes is even: one node less would survive as many failures. A pair has
/// a tie-breaker.
fn warn_even_count(
    nodes: &[ConfigEntry<NodeKeys>],
    location: &SectionLocation,
    key: &str,
    diagnostics: &mut Diagnostics,
) {
    let text = match nodes.len() {
        n if n % 2 == 1 || n == 2 => return,
        n => format!(
            "the cluster has {n} nodes. {} of them may fail, the same as with {} nodes: an odd number is better",
            n / 2 - 1,
            n - 1
        ),
    };
    diagnostics.add_warning(location, key, text);
}

impl From<&NodeKeys> for ClusterNode {
    fn from(node: &NodeKeys) -> Self {
        let address = node.address.unwrap_or(IpAddr::from([0; 4]));
        let address = SocketAddr::new(address, node.port);
        Self { id: node.id.clone(), address, witness: node.witness }
    }
}

/// Checks that heartbeat and lease fit together.
pub(crate) fn check_timing(timing: &ConfigEntry<LeaseTiming>, diagnostics: &mut Diagnostics) {
    let location = &timing.location;
    if location.line == 0 {
        return; // The file doesn't set them.
    }
    diagnostics.require_key(
        location,
        "heartbeat",
        "heartbeat and lease must be set together, e.g. `heartbeat: 50ms`",
    );
    diagnostics.require_key(
        location,
        "lease",
        "heartbeat and lease must be set together, e.g. `lease: 250ms`",
    );
    if location.valid_key_line("heartbeat").is_none() || location.valid_key_line("lease").is_none()
    {
        return;
    }
    let (heartbeat, lease) = (timing.heartbeat, timing.lease);
    // After each acknowledged heartbeat, the holder keeps the address for 0.8 × lease − 10 ms. The
    // next heartbeat must be sent within this time.
    let hold = LeaseTiming { heartbeat, lease }.hold_time();
    if lease < heartbeat * 3 {
        let text = format!(
            "{} is less than 3 heartbeats ({} each), so a single late heartbeat could move the address. Raise lease to {} or more, or lower heartbeat",
            format_duration(lease),
            format_duration(heartbeat),
            format_duration(heartbeat * 3)
        );
        diagnostics.add_problem(location, "lease", text);
    } else if hold <= heartbeat {
        let needed = ((heartbeat + Duration::from_millis(11)) * 5 / 4).as_millis() as u64 + 1;
        let text = format!(
            "{} is too short for a heartbeat of {}: a node may only keep the address for 0.8 × lease − 10ms after a heartbeat, which is {}. Raise lease to {} or more",
            format_duration(lease),
            format_duration(heartbeat),
            format_duration(hold),
            format_duration(Duration::from_millis(needed))
        );
        diagnostics.add_problem(location, "lease", text);
    }
}

/// Checks a file without a list of nodes, and fills in this node's name, port and timing.
pub(crate) fn check_kubernetes(
    file_keys: &mut ConfigEntry<FileKeys>,
    diagnostics: &mut Diagnostics,
) {
    if !kube_vip_kubernetes::ENABLED {
        let has_kubeconfig = file_keys.location.key_line("kubeconfig").is_some();
        let key = if has_kubeconfig { "kubeconfig" } else { "peers" };
        return diagnostics.add_problem_on_line(
            file_keys.location.key_line(key).unwrap_or_default(),
            key,
            format!("{BUILT_WITHOUT_KUBERNETES}. Or list the nodes in `peers`"),
        );
    }
    let location = &file_keys.location;
    if file_keys.config.kubernetes_lease.subsec_nanos() > 0 {
        diagnostics.add_problem(location, "kubernetesLease", "must be whole seconds, e.g. 5s");
    }
    if file_keys.config.holder_choice == HolderChoice::Lease
        && location.key_line("timing").is_some()
    {
        let text = "has no effect on a Lease. Set kubernetesLease, or list the nodes in `peers`";
        diagnostics.add_warning(location, "timing", text);
    }
    let sections = file_keys.vip.iter().map(|vip| &vip.location).chain([location]);
    for location in sections.filter(|it| it.key_line("prefer").is_some()) {
        let text =
            "has no effect on a Lease: the first node that asks gets it. List the nodes in `peers`";
        diagnostics.add_warning(location, "prefer", text);
    }
    let (has_timing, port) = (location.key_line("timing").is_some(), file_keys.peer_port);
    if !has_timing {
        *file_keys.timing = POD_TIMING;
    }
    file_keys.config.local.address.set_port(port);
    file_keys.config.local.id = host::node_name();
}
