//! Which Services have a ready Pod on this machine, according to their EndpointSlices.

use crate::api::ObjectEvent;
use serde::Deserialize;
use std::collections::{BTreeMap, BTreeSet};

/// Some addresses of a Service's Pods, as the API server describes them.
#[derive(Debug, Deserialize)]
pub struct EndpointSlice {
    metadata: SliceMeta,
    /// `None` for an empty list, which Go writes as null.
    endpoints: Option<Vec<Endpoint>>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct SliceMeta {
    name: String,
    namespace: String,
    labels: BTreeMap<String, String>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct Endpoint {
    node_name: Option<String>,
    conditions: EndpointConditions,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct EndpointConditions {
    /// `None` counts as ready.
    ready: Option<bool>,
}

/// The keys of Services with a ready Pod on this machine, each with the names of EndpointSlices.
#[derive(Clone, Debug, Default)]
pub struct LocalPods(BTreeSet<(String, String)>);

impl LocalPods {
    /// `node`: the name of this machine in Kubernetes.
    pub fn handle_event(&mut self, event: ObjectEvent<EndpointSlice>, node: &str) {
        let (slices, is_deleted) = match event {
            ObjectEvent::Listed(slices) => {
                self.0.clear();
                (slices, false)
            }
            ObjectEvent::Changed(slice) => (vec![slice], false),
            ObjectEvent::Deleted(slice) => (vec![slice], true),
        };
        for EndpointSlice { metadata, endpoints } in slices {
            let Some(service) = metadata.labels.get("kubernetes.io/service-name") else { continue };
            let entry = (format!("{}/{service}", metadata.namespace), metadata.name);
            let is_ready_here = |pod: &Endpoint| {
                pod.node_name.as_deref() == Some(node) && pod.conditions.ready != Some(false)
            };
            if !is_deleted && endpoints.iter().flatten().any(is_ready_here) {
                self.0.insert(entry);
            } else {
                self.0.remove(&entry);
            }
        }
    }

    /// Returns true if the Service has a ready Pod here.
    pub fn contains(&self, service: &str) -> bool {
        let first = (service.to_owned(), String::new());
        self.0.range(first..).next().is_some_and(|(key, _)| key == service)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pod_counts_on_its_own_node_while_it_is_ready() {
        let slice = |name: &str, endpoints: &str| -> EndpointSlice {
            let json = format!(
                r#"{{"metadata": {{"name": "{name}", "namespace": "x", "labels": {{"kubernetes.io/service-name": "web"}}}},
                    "endpoints": {endpoints}}}"#
            );
            serde_json::from_str(&json).expect(&json)
        };
        let here = r#"[{"nodeName": "n2"}, {"nodeName": "n1", "conditions": {"ready": true}}]"#;
        let not_ready = r#"[{"nodeName": "n1", "conditions": {"ready": false}}]"#;
        let mut pods = LocalPods::default();
        for (event, expected) in [
            (ObjectEvent::Listed(vec![slice("a", here), slice("b", "null")]), true),
            (ObjectEvent::Changed(slice("a", not_ready)), false),
            (ObjectEvent::Changed(slice("b", here)), true),
            (ObjectEvent::Deleted(slice("a", here)), true),
            (ObjectEvent::Deleted(slice("b", here)), false),
        ] {
            pods.handle_event(event, "n1");
            assert_eq!(pods.contains("x/web"), expected);
            assert!(!pods.contains("x/we") && !pods.contains("x/web2"));
        }
    }
}
