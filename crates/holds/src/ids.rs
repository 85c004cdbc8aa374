//! Names of nodes, processes and sessions.

use serde::de::Error;
use serde::{Deserialize, Deserializer, Serialize};
use std::fmt;
use std::ops::Deref;
use std::sync::Arc;

/// A node's name, as configured. Cheap to clone.
///
/// The default is an empty name, which no node has.
#[derive(Clone, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
#[serde(transparent)]
pub struct NodeId(Arc<str>);

/// A random number that identifies one process of a node.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct RunId(pub [u64; 2]);

/// Identifies a session. A voter never uses the same one twice.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct SessionId(pub u64);

/// What is wrong with a name. Its text is the rest of a sentence that begins with the name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NodeIdError {
    /// The name has no characters.
    Empty,
    /// The name has this many bytes, which is more than 64.
    TooLong(usize),
    /// The name contains this forbidden character.
    Contains(char),
    /// The name starts with a dot or a dash.
    WrongStart,
}

impl NodeId {
    /// Maximum length of a name.
    const MAX_ID_BYTES: usize = 64;
    /// Maximum length of the names of all listed nodes, as a list in JSON.
    pub const MAX_LIST_BYTES: usize = 4000;

    /// Checks a name.
    ///
    /// # Errors
    /// The name can't be part of file names and log lines.
    pub fn new(name: &str) -> Result<Self, NodeIdError> {
        if name.is_empty() {
            Err(NodeIdError::Empty)
        } else if name.len() > Self::MAX_ID_BYTES {
            Err(NodeIdError::TooLong(name.len()))
        } else if let Some(character) = name.chars().find(|character| !is_allowed(*character)) {
            Err(NodeIdError::Contains(character))
        } else if name.starts_with(['.', '-']) {
            Err(NodeIdError::WrongStart)
        } else {
            Ok(Self(name.into()))
        }
    }

    /// Returns a number that stands for the name.
    pub fn fingerprint(&self) -> u64 {
        fingerprint(self.0.bytes())
    }

    /// Returns the name as configured.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl SessionId {
    pub(crate) fn next(self) -> Self {
        Self(self.0.wrapping_add(1))
    }
}

fn is_allowed(character: char) -> bool {
    character.is_ascii_alphanumeric() || matches!(character, '.' | '_' | '-')
}

/// SplitMix64's output function: each bit of the input changes half of the output's bits.
pub const fn mix_bits(mut bits: u64) -> u64 {
    bits = (bits ^ (bits >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    bits = (bits ^ (bits >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    bits ^ (bits >> 31)
}

/// Returns a 64-bit hash (FNV-1a) that detects mistakes, but not forgery.
pub fn fingerprint(bytes: impl Iterator<Item = u8>) -> u64 {
    const OFFSET_BASIS: u64 = 0xcbf2_9ce4_8422_2325;
    const PRIME: u64 = 0x0000_0100_0000_01b3;

    bytes.fold(OFFSET_BASIS, |hash, byte| (hash ^ u64::from(byte)).wrapping_mul(PRIME))
}

/// Simulators name nodes by number.
impl From<u64> for NodeId {
    fn from(number: u64) -> Self {
        Self(number.to_string().into())
    }
}

impl Deref for NodeId {
    type Target = str;

    fn deref(&self) -> &str {
        &self.0
    }
}

impl AsRef<str> for NodeId {
    fn as_ref(&self) -> &str {
        &self.0
    }
}

impl PartialEq<str> for NodeId {
    fn eq(&self, name: &str) -> bool {
        self.as_str() == name
    }
}

impl PartialEq<&str> for NodeId {
    fn eq(&self, name: &&str) -> bool {
        self.as_str() == *name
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

impl fmt::Display for NodeIdError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Empty => f.write_str("is empty; name the node, e.g. server1"),
            Self::TooLong(bytes) => {
                write!(f, "has {bytes} bytes; an id has at most {}", NodeId::MAX_ID_BYTES)
            }
            Self::Contains(character) => write!(
                f,
                "contains {character:?}; an id consists of letters A-Z a-z, digits, '.', '_' and '-'"
            ),
            Self::WrongStart => {
                f.write_str("starts with a dot or dash; an id starts with a letter, a digit or '_'")
            }
        }
    }
}

impl std::error::Error for NodeIdError {}
