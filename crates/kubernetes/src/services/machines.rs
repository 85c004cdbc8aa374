//! The fields of Nodes that kube-vip uses.

use crate::api::ObjectEvent;
use kube_vip_status::Obstacle;
use serde::Deserialize;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

/// kubeadm gives this label to the nodes of the control plane.
const EXCLUDED_LABEL: &str = "node.kubernetes.io/exclude-from-external-load-balancers";
const CONTROL_PLANE_LABEL: &str = "node-role.kubernetes.io/control-plane";
/// The administrator's promise that the machine is off.
const OUT_OF_SERVICE_TAINT: &str = "node.kubernetes.io/out-of-service";

/// A Node, as the API server describes it.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct KubernetesNode {
    metadata: NodeMeta,
    spec: NodeSpec,
    status: NodeStatus,
}

impl KubernetesNode {
    /// Returns true if `address` is the first `InternalIP` of its IP version. Later ones may be VIPs.
    pub(crate) fn has_internal_ip(&self, address: IpAddr) -> bool {
        let internal = self.status.addresses.iter().filter(|entry| entry.r#type == "InternalIP");
        let mut internal = internal.filter_map(|entry| entry.address.parse::<IpAddr>().ok());
        internal.find(|first| first.is_ipv6() == address.is_ipv6()) == Some(address)
    }
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct NodeSpec {
    taints: Vec<Taint>,
    /// Set by `kubectl cordon`.
    unschedulable: bool,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Taint {
    key: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct NodeMeta {
    name: String,
    labels: BTreeMap<String, String>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct NodeStatus {
    addresses: Vec<NodeAddress>,
    conditions: Vec<NodeCondition>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct NodeAddress {
    r#type: String,
    address: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct NodeCondition {
    r#type: String,
    status: String,
}

impl NodeCondition {
    fn is_problem(&self) -> bool {
        match self.r#type.as_str() {
            "Ready" => self.status != "True",
            "NetworkUnavailable" => self.status == "True",
            _ => false,
        }
    }
}

#[derive(Clone, Debug, Default)]
struct Machine {
    /// The node addresses: the first of each type and IP version.
    own: Vec<IpAddr>,
    /// Some kubelets report all addresses of their machine, also those that kube-vip has added.
    further: Vec<IpAddr>,
    is_ready: bool,
    drawbacks: Drawbacks,
    is_control_plane: bool,
    is_out_of_service: bool,
}

/// Why a ready machine should rather not hold VIPs. Less is better, and the first field decides.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Drawbacks {
    is_cordoned: bool,
    is_excluded: bool,
}

/// The machines of the cluster, by their names.
#[derive(Clone, Debug, Default)]
pub(crate) struct Machines(BTreeMap<String, Machine>);

impl Machines {
    pub(crate) fn handle_event(&mut self, event: ObjectEvent<KubernetesNode>) {
        match event {
            ObjectEvent::Listed(nodes) => {
                self.0.clear();
                for node in nodes {
                    self.insert(node);
                }
            }
            ObjectEvent::Changed(node) => self.insert(node),
            ObjectEvent::Deleted(node) => {
                self.0.remove(&node.metadata.name);
            }
        }
    }

    fn insert(&mut self, node: KubernetesNode) {
        self.0.insert(node.metadata.name.clone(), Machine::from(node));
    }

    pub(crate) fn node_addresses(&self) -> BTreeSet<IpAddr> {
        self.0.values().flat_map(|machine| &machine.own).copied().collect()
    }

    /// Returns what the machines report beside their node addresses, which may include VIPs.
    pub(crate) fn further_addresses(&self) -> BTreeSet<IpAddr> {
        self.0.values().flat_map(|machine| &machine.further).copied().collect()
    }

    /// Returns the name of this machine's Node. That is `expected` if such a Node exists. Otherwise
    /// it is the first Node whose node address is among `local`, the addresses of this machine.
    pub(crate) fn find_name(&self, expected: &str, local: &[IpAddr]) -> Option<&String> {
        if let Some((name, _)) = self.0.get_key_value(expected) {
            return Some(name);
        }

        for (name, machine) in &self.0 {
            if machine.own.iter().any(|address| local.contains(address)) {
                return Some(name);
            }
        }
        None
    }

    /// Returns true if there is such a Node, and it isn't out of service.
    pub(crate) fn is_in_service(&self, name: &str) -> bool {
        self.0.get(name).is_some_and(|machine| !machine.is_out_of_service)
    }

    /// Returns true if the machine `name` is preferred as a voter, because it belongs to the
    /// control plane. While no Node has the control plane's label, as during `kubeadm init`, every
    /// machine is preferred.
    pub(crate) fn should_vote(&self, name: Option<&str>) -> bool {
        let machine = name.and_then(|name| self.0.get(name));
        let has_control_plane = self.0.values().any(|machine| machine.is_control_plane);
        !has_control_plane || machine.is_some_and(|machine| machine.is_control_plane)
    }

    /// Returns why other machines are a better choice for Services than the machine `name`. It is
    /// only compared with `candidates`, the names of the other machines that run kube-vip.
    pub(crate) fn find_obstacle(&self, name: &str, candidates: &[String]) -> Option<Obstacle> {
        let machine = self.0.get(name)?;
        if !machine.is_ready {
            return Some(Obstacle::NodeNotReady);
        }

        // A drawback, such as being cordoned or labelled as excluded from load balancers, is only
        // an obstacle if another ready machine is better off. `NodeExcluded` stands for both.
        let mut others = candidates.iter().filter_map(|name| self.0.get(name));
        let has_better = others.any(|other| other.is_ready && other.drawbacks < machine.drawbacks);
        has_better.then_some(Obstacle::NodeExcluded)
    }
}

impl From<KubernetesNode> for Machine {
    fn from(KubernetesNode { metadata, spec, status }: KubernetesNode) -> Self {
        let mut machine = Self {
            is_ready: !status.conditions.iter().any(NodeCondition::is_problem),
            drawbacks: Drawbacks {
                is_cordoned: spec.unschedulable,
                is_excluded: metadata.labels.contains_key(EXCLUDED_LABEL),
            },
            is_control_plane: metadata.labels.contains_key(CONTROL_PLANE_LABEL),
            is_out_of_service: spec.taints.iter().any(|taint| taint.key == OUT_OF_SERVICE_TAINT),
            ..Self::default()
        };

        // Only the first address of each type and IP version counts as the machine's own. Further
        // addresses may be VIPs, which some kubelets report too. Host names don't parse, and are
        // skipped.
        let mut seen_kinds = BTreeSet::new();
        for NodeAddress { r#type, address } in status.addresses {
            let Ok(address) = address.parse::<IpAddr>() else { continue };
            let is_first_of_kind = seen_kinds.insert((r#type, address.is_ipv6()));
            if is_first_of_kind {
                machine.own.push(address);
            } else {
                machine.further.push(address);
            }
        }
        machine
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(name: &str, label: &str, status: &str) -> KubernetesNode {
        let json = format!(
            r#"{{"metadata": {{"name": "{name}", "labels": {{"{label}": ""}}}}, "status": {{{status}}}}}"#
        );
        serde_json::from_str(&json).expect(&json)
    }

    #[test]
    fn a_node_is_a_worse_choice_if_kubernetes_says_so() {
        use Obstacle::{NodeExcluded, NodeNotReady};
        let mut machines = Machines::default();
        machines.handle_event(ObjectEvent::Changed(node("server", EXCLUDED_LABEL, "")));
        for (kind, status, expected) in [
            ("Ready", "True", [Some(NodeExcluded), None]),
            ("Ready", "Unknown", [None, Some(NodeNotReady)]),
            ("NetworkUnavailable", "True", [None, Some(NodeNotReady)]),
            ("DiskPressure", "False", [Some(NodeExcluded), None]),
        ] {
            let conditions =
                format!(r#""conditions": [{{"type": "{kind}", "status": "{status}"}}]"#);
            machines.handle_event(ObjectEvent::Changed(node("worker", "other", &conditions)));
            assert_eq!(
                ["server", "worker"].map(|name| machines.find_obstacle(name, &["worker".into()])),
                expected,
                "{kind}"
            );
        }
        assert_eq!(machines.find_obstacle("server", &[]), None);
    }

    #[test]
    fn the_first_address_of_each_kind_is_a_machines_own() {
        let all = [
            ("InternalIP", "10.0.0.1"),
            ("InternalIP", "10.0.0.9"),
            ("InternalIP", "::1"),
            ("ExternalIP", "10.0.0.2"),
            ("Hostname", "a"),
        ];
        let all = all.map(|(kind, ip)| format!(r#"{{"type": "{kind}", "address": "{ip}"}}"#));
        let mut machines = Machines::default();
        let status = format!(r#""addresses": [{}]"#, all.join(","));
        machines.handle_event(ObjectEvent::Listed(vec![node("a", "other", &status)]));
        assert_eq!(
            format!("{:?}", [machines.node_addresses(), machines.further_addresses()]),
            "[{10.0.0.1, 10.0.0.2, ::1}, {10.0.0.9}]"
        );
    }
}
