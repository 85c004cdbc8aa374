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

/// A Pod that answers requests. The greater state is the better one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum PodState {
    Ending,
    Ready,
}

impl Endpoint {
    /// Returns `None` if the Pod doesn't answer requests.
    fn state(&self) -> Option<PodState> {
        match self.conditions.ready {
            Some(true) | None => Some(PodState::Ready),
            Some(false) if self.conditions.serving == Some(true) => Some(PodState::Ending),
            Some(false) => None,
        }
    }
}

/// Names an EndpointSlice. The slices of one Service sort next to each other.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct SliceKey {
    /// `namespace/name`.
    service: String,
    slice: String,
}

impl SliceMeta {
    /// Returns `None` if the slice belongs to no Service.
    fn into_key(self) -> Option<SliceKey> {
        let service = self.labels.get("kubernetes.io/service-name")?;
        Some(SliceKey { service: format!("{}/{service}", self.namespace), slice: self.name })
    }
}

/// The best Pod on this machine, for each EndpointSlice that has a serving one here.
#[derive(Clone, Debug, Default)]
pub struct LocalPods(BTreeMap<SliceKey, PodState>);

impl LocalPods {
    /// Applies a change of EndpointSlices. `node` is the name of this machine in Kubernetes.
    pub fn handle_event(&mut self, event: ObjectEvent<EndpointSlice>, node: &str) {
        match event {
            ObjectEvent::Listed(slices) => {
                self.0.clear();
                for slice in slices {
                    self.update(slice, node);
                }
            }
            ObjectEvent::Changed(slice) => self.update(slice, node),
            ObjectEvent::Deleted(slice) => {
                if let Some(key) = slice.metadata.into_key() {
                    self.0.remove(&key);
                }
            }
        }
    }

    /// Stores the best state among the slice's Pods on the machine `node`. Forgets the slice if
    /// none of its Pods there answers requests.
    fn update(&mut self, slice: EndpointSlice, node: &str) {
        let Some(key) = slice.metadata.into_key() else { return };

        let pods = slice.endpoints.iter().flatten();
        let local_pods = pods.filter(|pod| pod.node_name.as_deref() == Some(node));
        match local_pods.filter_map(Endpoint::state).max() {
            Some(best) => self.0.insert(key, best),
            None => self.0.remove(&key),
        };
    }

    /// Returns why this machine's Pods make it a bad holder for `service` (`namespace/name`), or
    /// `None` if the Service has a ready Pod here.
    pub fn find_obstacle(&self, service: &str) -> Option<Obstacle> {
        // Keys sort by Service first, and the empty name sorts before all slices of the Service.
        let first = SliceKey { service: service.to_owned(), slice: String::new() };
        let slices = self.0.range(first..).take_while(|(key, _)| key.service == service);

        match slices.map(|(_, state)| *state).max() {
            Some(PodState::Ready) => None,
            Some(PodState::Ending) => Some(Obstacle::EndingPod),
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
        let no_pod = Some(Obstacle::NoPod);
        let mut pods = LocalPods::default();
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
