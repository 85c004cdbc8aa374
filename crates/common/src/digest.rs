//! Lets nodes compare their files without sending them.

use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The number of the encoding from which the hashes are made. Only a change that gives a frozen sample
/// another hash needs a new one.
const FORMAT: &str = "1";

/// A hash for each key that should have the same value on all nodes.
///
/// It is made from the checked values, so spelling and order don't matter. Keys that describe one
/// machine, such as `interface` and `stateDir`, are left out.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SettingsDigest {
    /// The writer's [`FORMAT`]. Digests of different formats aren't compared.
    version: String,
    keys: BTreeMap<String, u64>,
}

impl SettingsDigest {
    /// Takes the hash of each key's value.
    pub fn new(keys: BTreeMap<String, u64>) -> Self {
        Self { version: FORMAT.to_owned(), keys }
    }

    /// Returns true if `key` is known to have the same value in both digests.
    pub fn agrees_on(&self, key: &str, other: &Self) -> bool {
        self.version == other.version && self.keys.get(key) == other.keys.get(key)
    }

    /// Returns the keys that both digests contain with different hashes, sorted. Returns no keys if
    /// the digests have different formats.
    pub fn differences(&self, other: &Self) -> Vec<&str> {
        if self.version != other.version {
            return Vec::new();
        }

        let mut differing = Vec::new();
        for (key, own_hash) in &self.keys {
            if let Some(other_hash) = other.keys.get(key)
                && other_hash != own_hash
            {
                differing.push(key.as_str());
            }
        }
        differing
    }
}
