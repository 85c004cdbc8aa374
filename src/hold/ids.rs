//! Names of nodes, holds and log entries.

use crate::sys::clock::Instant;
use serde::de::Error;
use serde::{Deserialize, Deserializer, Serialize};
use std::fmt;
use std::rc::Rc;

/// A node's name, as configured. Cheap to clone.
///
/// The default is an empty name, which no node has.
#[derive(Clone, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
#[serde(transparent)]
pub struct NodeId(Rc<str>);

/// Identifies one attempt of a node to have one address.
///
/// Promises, orders to the keeper and proofs of release all refer to it.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct HoldId {
    /// [`NodeId::fingerprint`] of the node.
    pub node: u64,
    /// Random number of the daemon process.
    pub run: u64,
    /// Increases with each attempt of the process, across all addresses.
    pub number: u64,
}

/// Permission for this node to have an address until a deadline.
///
/// It goes unchanged from the promises to the keeper, and is repeated with a later deadline
/// whenever a majority has acknowledged a heartbeat.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hold {
    /// A hold that has ended never becomes valid again. The next one has another id.
    pub id: HoldId,
    /// When the address must be gone (CLOCK_BOOTTIME).
    pub until: Instant,
    /// The promises are so short that the kernel fence has to end the address in time.
    ///
    /// A keeper that can't update the fence keeps the earlier deadline and reports the failure. The
    /// node then requests longer promises and repeats the hold with `fenced: false`.
    pub fenced: bool,
}

/// Identifies an entry of the raft log. Later entries are greater; the default is the least.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct EntryId {
    /// Term of the leader that wrote the entry.
    pub term: u64,
    #[serde(deserialize_with = "deserialize_leader")]
    pub leader: NodeId,
    /// Position in the log.
    pub index: u64,
}

impl EntryId {
    /// Returns a number that grows from entry to entry, also if the log was lost and created again,
    /// or continued with `kube-vip recover`.
    ///
    /// The term of a new log is the time of its creation, in 1/65536 s. A recovery skips 65536
    /// positions. So both exceed what the lost log can have reached.
    pub fn fencing_token(&self) -> u64 {
        self.term.saturating_add(self.index)
    }
}

/// If several nodes request an address, the one with the greatest rank gets it.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Rank {
    /// The assignment that the request is based on.
    pub assignment: EntryId,
    /// 0 if the address is assigned to this node. A node that replaces a lost holder uses that
    /// holder's count plus one.
    pub takeover_count: u32,
    pub node: NodeId,
}

impl NodeId {
    /// Maximum length of a name.
    pub const MAX_ID_BYTES: usize = 64;

    /// Checks a name. It becomes part of file names and log lines, so `/`, control characters, and
    /// a dot or dash at the beginning are not allowed.
    ///
    /// # Errors
    /// What is wrong with the name, as the rest of a sentence that begins with it.
    pub fn new(name: &str) -> Result<Self, String> {
        let is_allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '_' | '-');
        if name.is_empty() {
            Err("is empty; name the node, e.g. server1".to_owned())
        } else if name.len() > Self::MAX_ID_BYTES {
            Err(format!("has {} bytes; an id has at most {}", name.len(), Self::MAX_ID_BYTES))
        } else if let Some(c) = name.chars().find(|c| !is_allowed(*c)) {
            Err(format!(
                "contains {c:?}; an id consists of letters A-Z a-z, digits, '.', '_' and '-'"
            ))
        } else if name.starts_with(['.', '-']) {
            Err("starts with a dot or dash; an id starts with a letter, a digit or '_'".to_owned())
        } else {
            Ok(Self(name.into()))
        }
    }

    /// Returns a number that stands for the name in messages of fixed length.
    pub fn fingerprint(&self) -> u64 {
        fingerprint(self.0.bytes())
    }

    pub fn as_str(&self) -> &str {
        &self.0
    }
}

/// Returns a 64-bit hash (FNV-1a) that detects mistakes, but not forgery.
pub fn fingerprint(bytes: impl Iterator<Item = u8>) -> u64 {
    bytes.fold(0xcbf2_9ce4_8422_2325, |hash, byte| {
        (hash ^ u64::from(byte)).wrapping_mul(0x0000_0100_0000_01b3)
    })
}

/// openraft's test suites name nodes by number.
impl From<u64> for NodeId {
    fn from(number: u64) -> Self {
        Self(number.to_string().into())
    }
}

impl fmt::Display for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&self.0)
    }
}

impl fmt::Debug for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&self.0)
    }
}

impl<'de> Deserialize<'de> for NodeId {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Self::new(&String::deserialize(deserializer)?).map_err(D::Error::custom)
    }
}

/// Accepts an empty name too, because [`EntryId::default`] has one.
fn deserialize_leader<'de, D: Deserializer<'de>>(deserializer: D) -> Result<NodeId, D::Error> {
    let name = String::deserialize(deserializer)?;
    if name.is_empty() {
        Ok(NodeId::default())
    } else {
        NodeId::new(&name).map_err(D::Error::custom)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::encoding;

    #[test]
    fn node_ids_are_sent_as_strings_and_checked_when_received() {
        let bytes = |name: &str| encoding::encode(name).unwrap();
        for valid in ["server1", "_", "pi-1.lan", &"x".repeat(64)] {
            let id = NodeId::new(valid).unwrap();
            assert_eq!(encoding::encode(&id).unwrap(), bytes(valid));
            assert_eq!(encoding::decode::<NodeId>(&bytes(valid)).unwrap(), id);
        }
        for invalid in ["", "a\0", "a\n", "a b", "ä", "../a", "-a", &"x".repeat(65)] {
            assert!(
                NodeId::new(invalid).is_err()
                    && encoding::decode::<NodeId>(&bytes(invalid)).is_err(),
                "{invalid:?}"
            );
        }
    }

    #[test]
    fn entries_are_ordered_by_term_leader_and_index() {
        let entry =
            |term, node: &str, index| EntryId { term, leader: NodeId::new(node).unwrap(), index };
        let entries = [
            EntryId::default(),
            entry(0, "a", 0),
            entry(1, "a", 9),
            entry(1, "b", 1),
            entry(2, "a", 0),
        ];
        assert!(entries.is_sorted_by(|a, b| a < b));
        for entry in entries {
            let bytes = encoding::encode(&entry).unwrap();
            assert_eq!(encoding::decode::<EntryId>(&bytes).unwrap(), entry);
        }
        let long_name = encoding::encode(&(69u8, 1u64, "x".repeat(65), 1u64)).unwrap();
        assert!(encoding::decode::<EntryId>(&long_name).is_err());
    }

    #[test]
    fn fingerprints_are_fnv_1a() {
        for (text, hash) in [
            ("", 0xcbf2_9ce4_8422_2325),
            ("a", 0xaf63_dc4c_8601_ec8c),
            ("foobar", 0x8594_4171_f739_67e8),
        ] {
            assert_eq!(fingerprint(text.bytes()), hash, "{text:?}");
        }
    }
}
