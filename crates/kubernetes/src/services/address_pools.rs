//! The ConfigMap `kubevip`, in which clusters with kube-vip's cloud provider configure ranges for
//! each namespace, and where Services may share an address.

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
    fn get(&self, name: &str, namespace: &str) -> Option<&String> {
        let get = |end| self.data.get(&format!("{name}-{end}"));
        get(namespace).or_else(|| get("global"))
    }

    /// Returns true if Services in this namespace may share addresses, also with those of other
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
        let is_allowed = |range: &AddressRange| {
            allowed.iter().any(|other| other.contains(range.first) && other.contains(range.last))
        };
        self.data
            .iter()
            .filter(|(key, _)| key.starts_with("cidr-") || key.starts_with("range-"))
            .filter(|(_, text)| {
                !AddressRange::parse_list(text).is_ok_and(|all| all.iter().all(is_allowed))
            })
            .map(|(key, text)| format!("{key}: {text}"))
            .collect()
    }
}
