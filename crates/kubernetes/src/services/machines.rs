//! The fields of Nodes that kube-vip uses.

use crate::api::ObjectEvent;
use kube_vip_status::Obstacle;
use serde::Deserialize;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

/// kubeadm gives it to the nodes of the control plane.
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

#[derive(Clone, Debug, Default)]
struct Machine {
    /// The first of each type and IP version.
    own: Vec<IpAddr>,
    /// Some kubelets report all addresses of their machine, also those that kube-vip has added.
    further: Vec<IpAddr>,
    is_ready: bool,
    is_cordoned: bool,
    is_excluded: bool,
    is_control_plane: bool,
    is_out_of_service: bool,
}

/// The machines of the cluster, by their names.
#[derive(Clone, Debug, Default)]
pub(crate) struct Machines(BTreeMap<String, Machine>);

impl Machines {
    pub(crate) fn handle_event(&mut self, event: ObjectEvent<KubernetesNode>) {
        let entry = |node: KubernetesNode| (node.metadata.name.clone(), Machine::from(node));
        match event {
            ObjectEvent::Listed(all) => self.0 = all.into_iter().map(entry).collect(),
            ObjectEvent::Changed(node) => self.0.extend([entry(node)]),
            ObjectEvent::Deleted(node) => _ = self.0.remove(&node.metadata.name),
        }
    }

    /// Returns the machines' node addresses, and the further ones that they report.
    pub(crate) fn addresses(&self) -> [BTreeSet<IpAddr>; 2] {
        let own = self.0.values().flat_map(|machine| &machine.own);
        let further = self.0.values().flat_map(|machine| &machine.further);
        [own.copied().collect(), further.copied().collect()]
    }

    /// Returns the name of this machine: `expected` if there is such a Node, or the one with a
    /// local address.
    pub(crate) fn find_name(&self, expected: &str, local: &[IpAddr]) -> Option<&String> {
        let is_here =
            |(_, machine): &(_, &Machine)| machine.own.iter().any(|ip| local.contains(ip));
        let (name, _) = self.0.get_key_value(expected).or_else(|| self.0.iter().find(is_here))?;
        Some(name)
    }

    /// Returns true if there is such a Node, and it isn't out of service.
    pub(crate) fn is_in_service(&self, name: &str) -> bool {
        self.0.get(name).is_some_and(|machine| !machine.is_out_of_service)
    }

    /// Returns true if the machine belongs to the control plane, or if there are no such Nodes. The
    /// latter is the case while `kubeadm init` runs.
    pub(crate) fn should_vote(&self, name: Option<&str>) -> bool {
        name.and_then(|name| self.0.get(name)).is_some_and(|machine| machine.is_control_plane)
            || !self.0.values().any(|machine| machine.is_control_plane)
    }

    /// Returns why other machines are a better choice for Services than this one. Only `candidates`
    /// run kube-vip.
    pub(crate) fn find_obstacle(&self, name: &str, candidates: &[String]) -> Option<Obstacle> {
        let machine = self.0.get(name)?;
        let others = || candidates.iter().filter_map(|name| self.0.get(name));
        let drawbacks = |it: &Machine| (it.is_cordoned, it.is_excluded);
        if !machine.is_ready {
            return Some(Obstacle::NodeNotReady);
        }
        let has_better = others().any(|it| it.is_ready && drawbacks(it) < drawbacks(machine));
        has_better.then_some(Obstacle::NodeExcluded)
    }
}

impl From<KubernetesNode> for Machine {
    fn from(KubernetesNode { metadata, spec, status }: KubernetesNode) -> Self {
        let is_problem = |it: &NodeCondition| match &it.r#type[..] {
            "Ready" => it.status != "True",
            "NetworkUnavailable" => it.status == "True",
            _ => false,
        };
        let mut machine = Self {
            is_ready: !status.conditions.iter().any(is_problem),
            is_cordoned: spec.unschedulable,
            is_excluded: metadata.labels.contains_key(EXCLUDED_LABEL),
            is_control_plane: metadata.labels.contains_key(CONTROL_PLANE_LABEL),
            is_out_of_service: spec.taints.iter().any(|taint| taint.key == OUT_OF_SERVICE_TAINT),
            ..Self::default()
        };
        let mut kinds = BTreeSet::new();
        for NodeAddress { r#type, address } in status.addresses {
            let Ok(address) = address.parse::<IpAddr>() else { continue };
            match kinds.insert((r#type, address.is_ipv6())) {
                true => machine.own.push(address),
                false => machine.further.push(address),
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
                ["server", "worker"].map(|it| machines.find_obstacle(it, &["worker".into()])),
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
            format!("{:?}", machines.addresses()),
            "[{10.0.0.1, 10.0.0.2, ::1}, {10.0.0.9}]"
        );
    }
}
