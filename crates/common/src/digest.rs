//! Lets nodes compare their files without sending them.

use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// A hash for each key that should have the same value on all nodes.
///
/// It is made from the checked values, so spelling and order don't matter. Keys that describe one
/// machine, such as `interface` and `stateDir`, are left out.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SettingsDigest {
    /// Another version of kube-vip may hash the same value differently.
    version: String,
    keys: BTreeMap<String, u64>,
}

impl SettingsDigest {
    pub fn new(keys: BTreeMap<String, u64>) -> Self {
        Self { version: env!("CARGO_PKG_VERSION").to_owned(), keys }
    }

    /// Returns the keys that are known to have other values in `other`, sorted.
    pub fn differences(&self, other: &Self) -> Vec<&str> {
        if self.version != other.version {
            return Vec::new();
        }

        let differing = self
            .keys
            .iter()
            .filter(|(key, own)| other.keys.get(*key).is_some_and(|theirs| theirs != *own));
        differing.map(|(key, _)| key.as_str()).collect()
    }
}
