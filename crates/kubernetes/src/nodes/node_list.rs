//! What the Secret contains. Pure.

use kube_vip_common::secret::{self, ClusterSecret};
use kube_vip_holds::NodeId;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

const SECRET_KEY: &str = "secret";
const BOOTSTRAP_KEY: &str = "bootstrap";
const VOTERS_KEY: &str = "voters";
/// Comes before the name of a node.
const NODE_PREFIX: &str = "node.";
/// The words that may come after the address of a node.
const PREFERRED: &str = "preferred";
const MEMBER: &str = "member";
const LOST: &str = "lost";
const LEFT: &str = "left";
const NODE_NAME: &str = "node=";

/// The texts in a Secret.
pub(crate) type SecretData = BTreeMap<String, String>;

/// A node that has registered.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FoundNode {
    /// Where it listens for other nodes.
    pub address: SocketAddr,
    /// The name of its Node, if it has found one.
    pub node_name: Option<String>,
    /// It should vote if possible, because it belongs to the control plane.
    pub is_preferred: bool,
    pub log: LogState,
    /// Its Pod has ended in order. It takes no part until it has taken that back.
    pub has_left: bool,
}

/// Whether a node has the log of this bootstrap.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum LogState {
    #[default]
    Never,
    Kept,
    /// It doesn't know how it has voted, so it has to lose its vote before it gets the log again.
    Lost,
}

/// A list of voters that a quorum has stored.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Voters {
    /// The index of its entry in the log. 0: the bootstrap nodes.
    pub index: u64,
    pub names: BTreeSet<String>,
}

/// The valid part of a Secret.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FoundNodes {
    pub nodes: BTreeMap<String, FoundNode>,
    /// Tells the log that the nodes share from earlier ones.
    pub bootstrap: Option<u64>,
    /// The real list differs by one voter at most, because it only changes when this one is current.
    pub voters: Voters,
    pub secrets: Vec<ClusterSecret>,
}

impl FoundNodes {
    /// Reads the texts of a Secret. Ignores invalid ones: they may come from a newer version.
    pub fn parse(data: &SecretData) -> Self {
        let nodes = data.iter().filter_map(|(key, text)| {
            Some((parse_id(key.strip_prefix(NODE_PREFIX)?)?, FoundNode::parse(text)?))
        });
        let text = |key| data.get(key).map_or("", String::as_str);
        Self {
            nodes: nodes.collect(),
            bootstrap: u64::from_str_radix(text(BOOTSTRAP_KEY), 16).ok(),
            voters: Voters::parse(text(VOTERS_KEY)).unwrap_or_default(),
            secrets: secret::parse_secrets(text(SECRET_KEY), SECRET_KEY).unwrap_or_default(),
        }
    }

    /// Returns the texts that [`FoundNodes::parse`] reads.
    pub(crate) fn to_data(&self) -> SecretData {
        let nodes =
            self.nodes.iter().map(|(id, node)| (format!("{NODE_PREFIX}{id}"), node.to_text()));
        let voters: Vec<&str> = self.voters.names.iter().map(String::as_str).collect();
        let secrets: Vec<String> = self.secrets.iter().map(ClusterSecret::to_hex).collect();
        let others = [
            (BOOTSTRAP_KEY, self.bootstrap.map(|it| format!("{it:016x}"))),
            (
                VOTERS_KEY,
                voters.first().map(|_| format!("{} {}", self.voters.index, voters.join(","))),
            ),
            (SECRET_KEY, secrets.first().map(|_| secrets.join("\n"))),
        ];
        let others = others.into_iter().filter_map(|(key, text)| Some((key.to_owned(), text?)));
        nodes.chain(others).collect()
    }

    /// Returns true if the nodes can work with it. Until then, it may lack some of them.
    pub fn is_complete(&self) -> bool {
        self.bootstrap.is_some() && !self.voters.names.is_empty() && !self.secrets.is_empty()
    }

    /// Returns true if this node may use the log of this bootstrap, vote and hold addresses.
    pub fn takes_part(&self, id: &str) -> bool {
        self.is_complete() && self.nodes.get(id).is_some_and(|node| !node.has_left)
    }

    /// Returns true if this node has a vote, or could use one.
    pub fn can_vote(&self, id: &str) -> bool {
        self.nodes.get(id).is_some_and(|node| !node.has_left && node.log != LogState::Lost)
    }

    /// Returns the voters with which this node may start the log, or accept it. A node that has lost
    /// it gets none: it could elect a leader together with one that doesn't know the newest voters.
    pub fn bootstrap_nodes_for(&self, id: &str) -> BTreeSet<String> {
        let is_new = self.nodes.get(id).is_some_and(|node| node.log == LogState::Never);
        self.voters.names.iter().filter(|_| is_new && self.voters.index == 0).cloned().collect()
    }
}

fn parse_id(text: &str) -> Option<String> {
    NodeId::new(text).is_ok().then(|| text.to_owned())
}

/// It becomes part of a request, and of a command that people copy.
fn parse_node_name(text: &str) -> Option<String> {
    let is_valid = text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b".-".contains(&byte));
    (is_valid && !text.is_empty()).then(|| text.to_owned())
}

impl Voters {
    fn parse(text: &str) -> Option<Self> {
        let (index, names) = text.split_once(' ')?;
        Some(Self {
            index: index.parse().ok()?,
            names: names.split(',').filter_map(parse_id).collect(),
        })
    }
}

impl FoundNode {
    fn parse(text: &str) -> Option<Self> {
        let (address, words) = text.split_once(' ').unwrap_or((text, ""));
        let has_word = |wanted| words.split(' ').any(|word| word == wanted);
        let address: SocketAddr = address.parse().ok()?;
        let ip = address.ip();
        let is_usable = !ip.is_unspecified() && !ip.is_multicast() && address.port() > 0;
        let log = match (has_word(LOST), has_word(MEMBER)) {
            (true, _) => LogState::Lost,
            (false, true) => LogState::Kept,
            (false, false) => LogState::Never,
        };
        let (is_preferred, has_left) = (has_word(PREFERRED), has_word(LEFT));
        let node_name =
            words.split(' ').find_map(|word| parse_node_name(word.strip_prefix(NODE_NAME)?));
        is_usable.then_some(Self { address, node_name, is_preferred, log, has_left })
    }

    fn to_text(&self) -> String {
        let words = [
            (self.is_preferred, PREFERRED),
            (self.log == LogState::Kept, MEMBER),
            (self.log == LogState::Lost, LOST),
            (self.has_left, LEFT),
        ];
        let words = words.into_iter().filter(|(applies, _)| *applies);
        let name =
            self.node_name.as_ref().map_or(String::new(), |name| format!(" {NODE_NAME}{name}"));
        words.fold(format!("{}{name}", self.address), |text, (_, word)| format!("{text} {word}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_valid_texts_count() {
        let valid = [
            ("node.a", "10.0.0.1:10000 node=a.lan preferred member"),
            ("node.b", "10.0.0.2:10000 lost left"),
            ("node.c", "10.0.0.3:10000"),
            ("bootstrap", "00000000000000ff"),
            ("voters", "7 a,b,c"),
            ("secret", &"01".repeat(32)),
        ];
        let mut data: SecretData = valid.map(|(key, text)| (key.into(), text.into())).into();
        let known = FoundNodes::parse(&data);
        assert!(known.is_complete());
        assert_eq!(known.to_data(), data);
        for (key, text) in [
            ("node.", "10.0.0.4:10000"),
            ("node./x", "10.0.0.4:10000"),
            ("node.d", "10.0.0.4"),
            ("node.e", "10.0.0.4:0"),
            ("node.f", "0.0.0.0:10000"),
            ("node.g", "224.0.0.1:10000"),
            ("node.h", ""),
            ("something", "new"),
            ("voters", "7 a,b,,../c,c"),
            ("node.a", "10.0.0.1:10000 member a-new-word node=a.lan preferred"),
            ("node.c", "10.0.0.3:10000 node=c&x"),
        ] {
            data.insert(key.into(), text.into());
        }
        assert_eq!(FoundNodes::parse(&data), known);
        for key in ["secret", "bootstrap", "voters"] {
            let mut data = data.clone();
            data.insert(key.into(), "short".into());
            assert!(!FoundNodes::parse(&data).is_complete(), "{key}");
        }
    }
}
