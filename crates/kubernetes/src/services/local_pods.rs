//! Which Services have a Pod on this machine, according to their EndpointSlices.

use crate::api::ObjectEvent;
use kube_vip_status::Obstacle;
use serde::Deserialize;
use std::collections::BTreeMap;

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
    /// Like `ready`, but also true while the Pod terminates. `None`: the same as `ready`.
    serving: Option<bool>,
}

/// The keys of Services with a serving Pod on this machine, each with the names of EndpointSlices. The
/// value is true if one of these Pods is ready.
#[derive(Clone, Debug, Default)]
pub struct LocalPods(BTreeMap<(String, String), bool>);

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
            let here =
                endpoints.iter().flatten().filter(|pod| pod.node_name.as_deref() == Some(node));
            let is_ready = here.filter_map(|pod| {
                let is_ready = pod.conditions.ready != Some(false);
                (is_ready || pod.conditions.serving == Some(true)).then_some(is_ready)
            });
            match is_ready.max().filter(|_| !is_deleted) {
                Some(is_ready) => self.0.insert(entry, is_ready),
                None => self.0.remove(&entry),
            };
        }
    }

    /// Returns `None` if the Service has a ready Pod here.
    pub fn find_obstacle(&self, service: &str) -> Option<Obstacle> {
        let first = (service.to_owned(), String::new());
        let slices = self.0.range(first..).take_while(|((key, _), _)| key == service);
        match slices.map(|(_, is_ready)| *is_ready).max() {
            Some(true) => None,
            Some(false) => Some(Obstacle::EndingPod),
            None => Some(Obstacle::NoPod),
        }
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
        let ending = r#"[{"nodeName": "n1", "conditions": {"ready": false, "serving": true}}]"#;
        let (no_pod, mut pods) = (Some(Obstacle::NoPod), LocalPods::default());
        for (event, expected) in [
            (ObjectEvent::Listed(vec![slice("a", here), slice("b", "null")]), None),
            (ObjectEvent::Changed(slice("a", not_ready)), no_pod),
            (ObjectEvent::Changed(slice("a", ending)), Some(Obstacle::EndingPod)),
            (ObjectEvent::Changed(slice("b", here)), None),
            (ObjectEvent::Deleted(slice("a", here)), None),
            (ObjectEvent::Deleted(slice("b", here)), no_pod),
        ] {
            pods.handle_event(event, "n1");
            assert_eq!(pods.find_obstacle("x/web"), expected);
            assert_eq!(["x/we", "x/web2"].map(|other| pods.find_obstacle(other)), [no_pod; 2]);
        }
    }
}
