//! The fields of a Service that kube-vip uses.

use super::Refusal;
use crate::api::ObjectMeta;
use kube_vip_config::ServiceClasses;
use kube_vip_spread::SpreadPort;
use serde::Deserialize;
use std::collections::BTreeMap;
use std::net::IpAddr;

/// Cloud providers add this, and remove it when they have removed their load balancer.
const CLEANUP_FINALIZER: &str = "service.kubernetes.io/load-balancer-cleanup";
/// Prefixes of the annotations that kube-vip reads. Charts are often written for MetalLB.
const ANNOTATION_PREFIXES: [&str; 3] = ["kube-vip.io", "metallb.io", "metallb.universe.tf"];

/// The annotations that kube-vip reads, and those in which other programs only note what they did.
const KNOWN_ANNOTATIONS: [&str; 9] = [
    "loadBalancerIPs",
    "allow-shared-ip",
    "address-pool",
    "ignore",
    "spread",
    "ip-allocated-from-pool",
    "vipHost",
    "active-endpoint",
    "active-endpoint-ipv6",
];

/// A Service, as the API server describes it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct KubernetesService {
    pub metadata: ObjectMeta,
    spec: ServiceSpec,
    status: ServiceStatus,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct ServiceSpec {
    r#type: String,
    load_balancer_class: Option<String>,
    #[serde(rename = "loadBalancerIP")]
    load_balancer_ip: Option<String>,
    ip_families: Vec<String>,
    ip_family_policy: String,
    ports: Vec<ServicePort>,
    external_traffic_policy: String,
    session_affinity: String,
    selector: BTreeMap<String, String>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct ServicePort {
    pub port: u16,
    pub protocol: String,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct ServiceStatus {
    load_balancer: LoadBalancerStatus,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
struct LoadBalancerStatus {
    ingress: Option<Vec<LoadBalancerIngress>>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
struct LoadBalancerIngress {
    ip: Option<String>,
}

impl KubernetesService {
    /// `namespace/name`.
    pub fn key(&self) -> String {
        format!("{}/{}", self.metadata.namespace, self.metadata.name)
    }

    /// Returns the annotation with this name, after any of the known prefixes. MetalLB writes some
    /// names with other capital letters.
    fn annotation(&self, name: &str) -> Option<&str> {
        self.metadata.annotations.iter().find_map(|(key, text)| {
            let (prefix, other) = key.split_once('/')?;
            (ANNOTATION_PREFIXES.contains(&prefix) && other.eq_ignore_ascii_case(name))
                .then(|| text.trim())
                .filter(|text| !text.is_empty())
        })
    }

    /// Returns true if kube-vip should give this Service an address.
    pub fn is_ours(&self, classes: &ServiceClasses) -> bool {
        self.is_load_balancer()
            && self.annotation("ignore") != Some("true")
            && self.metadata.deletion_timestamp.is_none()
            && self.has_class(classes)
    }

    pub(crate) fn has_class(&self, classes: &ServiceClasses) -> bool {
        classes.contains(self.spec.load_balancer_class.as_deref())
    }

    /// Returns true if the Service should be deleted, but still waits for a cloud provider.
    pub(crate) fn waits_for_cleanup(&self) -> bool {
        self.metadata.deletion_timestamp.is_some()
            && self.metadata.finalizers.iter().any(|name| name == CLEANUP_FINALIZER)
    }

    /// Returns true if the Service's type is LoadBalancer, whichever program serves it.
    pub(crate) fn is_load_balancer(&self) -> bool {
        self.spec.r#type == "LoadBalancer"
    }

    /// Returns the addresses that the Service's owner has requested.
    ///
    /// # Errors
    /// One of them is invalid.
    pub(crate) fn requested_addresses(&self) -> Result<Vec<IpAddr>, Refusal> {
        let text = self.annotation("loadBalancerIPs").or(self.spec.load_balancer_ip.as_deref());
        let parts = text.unwrap_or_default().split(',').map(str::trim);
        let mut addresses = Vec::new();
        for part in parts.filter(|part| !part.is_empty()) {
            match part.parse::<IpAddr>() {
                Ok(address) if address.is_unspecified() => return Err(Refusal::Dhcp(address)),
                Ok(address) if addresses.contains(&address) => {}
                Ok(address) => addresses.push(address),
                Err(_) => return Err(Refusal::NotAnAddress(part.into())),
            }
        }
        Ok(addresses)
    }

    /// Returns the addresses in the Service's status.
    pub(crate) fn status_addresses(&self) -> Vec<IpAddr> {
        let addresses = self.status.load_balancer.ingress.iter().flatten();
        addresses.filter_map(|ingress| ingress.ip.as_ref()?.parse().ok()).collect()
    }

    #[cfg(test)]
    pub(crate) fn set_status_addresses(&mut self, addresses: &[IpAddr]) {
        let to_ingress = |ip: &IpAddr| LoadBalancerIngress { ip: Some(ip.to_string()) };
        self.status.load_balancer.ingress = Some(addresses.iter().map(to_ingress).collect());
    }

    /// Returns one element for each IP family of the Service: true for IPv6.
    pub(crate) fn ip_families(&self) -> Vec<bool> {
        if self.spec.ip_families.is_empty() {
            vec![false]
        } else {
            self.spec.ip_families.iter().map(|f| f == "IPv6").collect()
        }
    }

    /// Returns true if the Service is useless without an address of each family.
    pub(crate) fn requires_dual_stack(&self) -> bool {
        self.spec.ip_family_policy == "RequireDualStack"
    }

    /// Returns the name of the pool that its addresses have to be from.
    pub fn pool(&self) -> Option<&str> {
        self.annotation("address-pool")
    }

    /// Returns the annotations for the Go program kube-vip or MetalLB that have no effect.
    pub(crate) fn ignored_annotations(&self) -> Vec<String> {
        let is_ignored = |key: &&String| {
            key.split_once('/').is_some_and(|(prefix, name)| {
                ANNOTATION_PREFIXES.contains(&prefix)
                    && !KNOWN_ANNOTATIONS.iter().any(|known| known.eq_ignore_ascii_case(name))
            })
        };
        self.metadata.annotations.keys().filter(is_ignored).cloned().collect()
    }

    /// Returns the key that Services of different owners need to share an address.
    pub(crate) fn sharing_key(&self) -> Option<&str> {
        self.annotation("allow-shared-ip")
    }

    pub fn ports(&self) -> &[ServicePort] {
        &self.spec.ports
    }

    /// Returns true if only machines with a ready Pod can serve the traffic.
    pub(crate) fn needs_local_pod(&self) -> bool {
        self.spec.external_traffic_policy == "Local"
    }

    /// Returns the ports that all nodes with a ready Pod serve.
    pub fn spread_ports(&self) -> impl Iterator<Item = SpreadPort> {
        // Whenever a node gets its first Pod, some clients would be given to that one.
        let is_sticky = self.spec.session_affinity == "ClientIP";
        let is_spread =
            self.needs_local_pod() && !is_sticky && self.annotation("spread") != Some("false");
        let ports = self.spec.ports.iter().filter(move |port| is_spread && port.protocol != "SCTP");
        ports.map(|port| SpreadPort { port: port.port, is_udp: port.protocol == "UDP" })
    }

    /// Returns true if both Services have the same Pods.
    pub(crate) fn has_same_pods(&self, other: &Self) -> bool {
        self.metadata.namespace == other.metadata.namespace
            && self.spec.selector == other.spec.selector
    }

    /// Removes fields that kube-vip never uses. With a thousand Services, these are most of their
    /// memory.
    pub(crate) fn without_unused_fields(mut self) -> Self {
        let is_known =
            |key: &str| ANNOTATION_PREFIXES.contains(&key.split('/').next().unwrap_or(""));
        self.metadata.annotations.retain(|key, _| is_known(key));
        self
    }
}
