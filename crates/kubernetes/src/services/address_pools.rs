//! The ConfigMap `kubevip`, in which clusters with kube-vip's cloud provider configure ranges for
//! each namespace, and where Services may share a VIP.

use kube_vip_config::AddressRange;
use serde::Deserialize;
use std::collections::BTreeMap;

/// The ConfigMap. A key ends with the name of a namespace, or with `global` for all others.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct AddressPools {
    data: BTreeMap<String, String>,
}

impl AddressPools {
    /// Returns the setting `name` for a namespace, or else the global one.
    fn get(&self, name: &str, namespace: &str) -> Option<&String> {
        let specific = self.data.get(&format!("{name}-{namespace}"));
        specific.or_else(|| self.data.get(&format!("{name}-global")))
    }

    /// Returns true if Services in this namespace may share VIPs, also with those of other
    /// namespaces that may.
    pub(crate) fn allows_sharing(&self, namespace: &str) -> bool {
        self.get("allow-share", namespace)
            .is_some_and(|text| matches!(text.to_ascii_lowercase().as_str(), "true" | "t" | "1"))
    }

    /// Returns the ranges for a namespace. Without any, all addresses can be used.
    pub fn ranges(&self, namespace: &str) -> Vec<AddressRange> {
        let text = self.get("cidr", namespace).or_else(|| self.get("range", namespace));
        text.and_then(|text| AddressRange::parse_list(text).ok()).unwrap_or_default()
    }

    /// Returns the ranges that aren't completely within `allowed`, as `key: value`.
    pub(crate) fn ranges_outside(&self, allowed: &[AddressRange]) -> Vec<String> {
        let mut outside = Vec::new();
        for (key, text) in &self.data {
            let lists_ranges = key.starts_with("cidr-") || key.starts_with("range-");
            if lists_ranges && !is_within(text, allowed) {
                outside.push(format!("{key}: {text}"));
            }
        }
        outside
    }
}

/// Returns true if `list` is valid, and each of its ranges is a part of an allowed one.
fn is_within(list: &str, allowed: &[AddressRange]) -> bool {
    let Ok(ranges) = AddressRange::parse_list(list) else { return false };
    ranges.iter().all(|range| {
        allowed.iter().any(|outer| outer.contains(range.first) && outer.contains(range.last))
    })
}
