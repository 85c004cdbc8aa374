//! What the Secret contains. Pure.

use kube_vip_common::secret::{self, ClusterSecret};
use kube_vip_holds::NodeId;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

const SECRET_KEY: &str = "secret";
const BOOTSTRAP_KEY: &str = "bootstrap";
const VOTERS_KEY: &str = "voters";
const OTHER_VIPS_KEY: &str = "other-vips";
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
    /// Where the node listens for other nodes.
    pub address: SocketAddr,
    /// The name of the machine's Node in Kubernetes, if the node has found one.
    pub node_name: Option<String>,
    /// The node should vote if possible, because it belongs to the control plane.
    pub is_preferred: bool,
    /// What the node has last said about its Raft log.
    pub log: LogState,
    /// The node's Pod has ended in order. The node takes no part until it has cleared this flag.
    pub has_left: bool,
}

/// Whether a node has the Raft log of the current bootstrap.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum LogState {
    /// The node hasn't got the Raft log yet.
    #[default]
    Never,
    /// The node has the Raft log on its disk.
    Kept,
    /// The node doesn't know how it has voted, so it has to lose its vote before it gets the Raft
    /// log again.
    Lost,
}

/// A list of voters that a quorum has stored.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Voters {
    /// The index of the list's entry in the Raft log. 0: the bootstrap nodes.
    pub index: u64,
    /// The ids of the voters.
    pub names: BTreeSet<String>,
}

/// The valid part of a Secret.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FoundNodes {
    /// The registered nodes, by their ids.
    pub nodes: BTreeMap<String, FoundNode>,
    /// A random number that tells the Raft log that the nodes share from earlier ones.
    pub bootstrap: Option<u64>,
    /// A copy from the Raft log. The real list differs by one voter at most, because it only
    /// changes while this copy is current.
    pub voters: Voters,
    /// The secrets by which the nodes recognize each other.
    pub secrets: Vec<ClusterSecret>,
    /// The VIPs that any node has seen in the file of another installation. Only an administrator
    /// removes them.
    pub other_vips: BTreeSet<IpAddr>,
}

impl FoundNodes {
    /// Reads the texts of a Secret. Ignores invalid ones: they may come from a newer version.
    pub fn parse(data: &SecretData) -> Self {
        let mut found = Self::default();
        for (key, text) in data {
            if let Some(id) = key.strip_prefix(NODE_PREFIX).and_then(parse_id)
                && let Some(node) = FoundNode::parse(text)
            {
                found.nodes.insert(id, node);
            }
        }

        if let Some(text) = data.get(BOOTSTRAP_KEY) {
            found.bootstrap = u64::from_str_radix(text, 16).ok();
        }
        if let Some(text) = data.get(VOTERS_KEY)
            && let Some(voters) = Voters::parse(text)
        {
            found.voters = voters;
        }
        if let Some(text) = data.get(SECRET_KEY)
            && let Ok(secrets) = secret::parse_secrets(text, SECRET_KEY)
        {
            found.secrets = secrets;
        }
        if let Some(text) = data.get(OTHER_VIPS_KEY) {
            found.other_vips = text.split_whitespace().filter_map(|vip| vip.parse().ok()).collect();
        }
        found
    }

    /// Returns the texts that [`FoundNodes::parse`] reads.
    pub(crate) fn to_data(&self) -> SecretData {
        let mut data = SecretData::new();
        for (id, node) in &self.nodes {
            data.insert(format!("{NODE_PREFIX}{id}"), node.to_text());
        }

        if let Some(bootstrap) = self.bootstrap {
            data.insert(BOOTSTRAP_KEY.to_owned(), format!("{bootstrap:016x}"));
        }
        if !self.voters.names.is_empty() {
            data.insert(VOTERS_KEY.to_owned(), self.voters.to_text());
        }
        if !self.secrets.is_empty() {
            let lines: Vec<String> = self.secrets.iter().map(ClusterSecret::to_hex).collect();
            data.insert(SECRET_KEY.to_owned(), lines.join("\n"));
        }
        if !self.other_vips.is_empty() {
            let lines: Vec<String> = self.other_vips.iter().map(IpAddr::to_string).collect();
            data.insert(OTHER_VIPS_KEY.to_owned(), lines.join("\n"));
        }
        data
    }

    /// Returns true if the Secret describes a bootstrapped cluster. Until then, nodes may be
    /// missing.
    pub fn is_complete(&self) -> bool {
        self.bootstrap.is_some() && !self.voters.names.is_empty() && !self.secrets.is_empty()
    }

    /// Returns true if the node `id` may use the Raft log of this bootstrap, vote and hold VIPs.
    pub fn takes_part(&self, id: &str) -> bool {
        self.is_complete() && self.nodes.get(id).is_some_and(|node| !node.has_left)
    }

    /// Returns true if the node `id` has a vote, or could use one.
    pub fn can_vote(&self, id: &str) -> bool {
        self.nodes.get(id).is_some_and(|node| !node.has_left && node.log != LogState::Lost)
    }

    /// Returns the initial voters, with which the node `id` may start or accept a new Raft log. The
    /// result is empty if the voters have changed since the bootstrap, or if the node has had the
    /// log before. A node that has lost its log must not start over with the initial voters: it
    /// could elect a leader together with another node that doesn't know the newest voters.
    pub fn bootstrap_nodes_for(&self, id: &str) -> BTreeSet<String> {
        let is_new = self.nodes.get(id).is_some_and(|node| node.log == LogState::Never);
        if is_new && self.voters.are_bootstrap_nodes() {
            self.voters.names.clone()
        } else {
            BTreeSet::new()
        }
    }
}

fn parse_id(text: &str) -> Option<String> {
    NodeId::new(text).is_ok().then(|| text.to_owned())
}

/// Returns `text` if it consists of letters, digits, dots and dashes. Other characters are refused
/// because the name becomes part of a request, and of a command that people copy.
fn parse_node_name(text: &str) -> Option<String> {
    let is_valid = text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b".-".contains(&byte));
    (is_valid && !text.is_empty()).then(|| text.to_owned())
}

impl Voters {
    pub(super) fn are_bootstrap_nodes(&self) -> bool {
        self.index == 0
    }

    fn to_text(&self) -> String {
        let names: Vec<&str> = self.names.iter().map(String::as_str).collect();
        format!("{} {}", self.index, names.join(","))
    }

    /// Parses a text like `12 n1,n2,n3`.
    fn parse(text: &str) -> Option<Self> {
        let (index, names) = text.split_once(' ')?;
        Some(Self {
            index: index.parse().ok()?,
            names: names.split(',').filter_map(parse_id).collect(),
        })
    }
}

impl FoundNode {
    /// Parses a text like `10.0.0.1:10000 node=n1 member`. Ignores unknown words.
    fn parse(text: &str) -> Option<Self> {
        let mut words = text.split(' ');
        let address: SocketAddr = words.next()?.parse().ok()?;
        if address.ip().is_unspecified() || address.ip().is_multicast() || address.port() == 0 {
            return None;
        }

        let words: Vec<&str> = words.collect();
        let node_name =
            words.iter().filter_map(|word| word.strip_prefix(NODE_NAME)).find_map(parse_node_name);
        let log = if words.contains(&LOST) {
            LogState::Lost
        } else if words.contains(&MEMBER) {
            LogState::Kept
        } else {
            LogState::Never
        };

        Some(Self {
            address,
            node_name,
            is_preferred: words.contains(&PREFERRED),
            log,
            has_left: words.contains(&LEFT),
        })
    }

    fn to_text(&self) -> String {
        let mut words = vec![self.address.to_string()];
        if let Some(name) = &self.node_name {
            words.push(format!("{NODE_NAME}{name}"));
        }
        if self.is_preferred {
            words.push(PREFERRED.to_owned());
        }
        match self.log {
            LogState::Never => {}
            LogState::Kept => words.push(MEMBER.to_owned()),
            LogState::Lost => words.push(LOST.to_owned()),
        }
        if self.has_left {
            words.push(LEFT.to_owned());
        }
        words.join(" ")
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
