//! What the Secret contains, and what this node has to write into it. Pure.

use kube_vip_common::secret::{self, ClusterSecret};
use kube_vip_holds::NodeId;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

const SECRET_KEY: &str = "secret";
const FOUNDERS_KEY: &str = "founders";
/// Comes before the name of a node.
pub const NODE_PREFIX: &str = "node.";
/// Comes after the address of a node that should vote.
const PREFERRED: &str = "preferred";
/// The same for a node that has the cluster's log, or had it before it lost its disk.
const MEMBER: &str = "member";
/// How long the first nodes wait for others before they found a cluster.
const FOUNDING_DELAY: Duration = Duration::from_secs(2);
/// The same if the control plane's nodes are still missing.
const LONG_FOUNDING_DELAY: Duration = Duration::from_secs(20);
/// More voters would only make the cluster slower.
const MAX_FOUNDERS: usize = 5;

/// The texts in a Secret.
pub type SecretData = BTreeMap<String, String>;

/// A node that has registered.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FoundNode {
    /// Where it listens for other nodes.
    pub address: SocketAddr,
    /// It should vote if possible, because it belongs to the control plane.
    pub is_preferred: bool,
    /// It has the cluster's log, or had it before it lost its disk. It never founds a cluster again.
    pub is_member: bool,
}

/// The valid part of a Secret.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FoundNodes {
    pub nodes: BTreeMap<String, FoundNode>,
    /// The voters of a new cluster. Empty until somebody has chosen them.
    pub founders: BTreeSet<String>,
    pub secrets: Vec<ClusterSecret>,
}

/// Something to write into the Secret.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SecretChange {
    /// Create it without data, if it doesn't exist.
    Create,
    /// Add or replace these texts. `None` removes one.
    Write {
        data: BTreeMap<String, Option<String>>,
        /// Only if nobody else has changed the Secret in the meantime.
        is_exclusive: bool,
    },
}

/// Decides what this node writes into the Secret.
#[derive(Debug)]
pub struct SecretWriter {
    pub me: String,
    /// This node's entry.
    pub own: FoundNode,
    /// What this node has found last. It is written again if somebody deletes the Secret.
    pub last: FoundNodes,
    /// Used if the nodes have no secret yet.
    pub new_secret: ClusterSecret,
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
            founders: text(FOUNDERS_KEY).split(',').filter_map(parse_id).collect(),
            secrets: secret::parse_secrets(text(SECRET_KEY), SECRET_KEY).unwrap_or_default(),
        }
    }

    /// Returns the texts that [`FoundNodes::parse`] reads.
    pub fn to_data(&self) -> SecretData {
        let nodes =
            self.nodes.iter().map(|(id, node)| (format!("{NODE_PREFIX}{id}"), node.to_text()));
        let founders: Vec<&str> = self.founders.iter().map(String::as_str).collect();
        let secrets: Vec<String> = self.secrets.iter().map(ClusterSecret::to_hex).collect();
        nodes
            .chain([
                (FOUNDERS_KEY.to_owned(), founders.join(",")),
                (SECRET_KEY.to_owned(), secrets.join("\n")),
            ])
            .collect()
    }

    /// Returns true if the nodes can work with it. Until then, it may lack some of them.
    pub fn is_complete(&self) -> bool {
        !self.founders.is_empty() && !self.secrets.is_empty()
    }

    /// Returns true if the nodes of both lists can talk to each other.
    pub fn shares_secret(&self, other: &Self) -> bool {
        self.secrets.iter().any(|secret| other.secrets.contains(secret))
    }

    /// Chooses an odd number of voters for a new cluster, preferred ones first.
    fn choose_founders(&self) -> BTreeSet<String> {
        let mut ids: Vec<&String> = self.nodes.keys().collect();
        ids.sort_by_key(|id| !self.nodes[*id].is_preferred);
        let count = ids.len().min(MAX_FOUNDERS);
        ids.truncate(count.saturating_sub(1) / 2 * 2 + 1); // an odd number
        ids.into_iter().cloned().collect()
    }
}

fn parse_id(text: &str) -> Option<String> {
    NodeId::new(text).is_ok().then(|| text.to_owned())
}

impl FoundNode {
    fn parse(text: &str) -> Option<Self> {
        let (address, words) = text.split_once(' ').unwrap_or((text, ""));
        let has_word = |wanted| words.split(' ').any(|word| word == wanted);
        let address: SocketAddr = address.parse().ok()?;
        let ip = address.ip();
        let is_usable = !ip.is_unspecified() && !ip.is_multicast() && address.port() > 0;
        is_usable.then(|| Self {
            address,
            is_preferred: has_word(PREFERRED),
            is_member: has_word(MEMBER),
        })
    }

    fn to_text(&self) -> String {
        let words = [(self.is_preferred, PREFERRED), (self.is_member, MEMBER)];
        let words = words.into_iter().filter(|(applies, _)| *applies);
        words.fold(self.address.to_string(), |text, (_, word)| format!("{text} {word}"))
    }
}

impl SecretWriter {
    /// Returns what has to be written now. `found`: the Secret, if it exists; `waited`: for how long
    /// this node could have founded a cluster.
    ///
    /// # Errors
    /// There is nothing to write. Returns how much longer to wait if nothing changes.
    pub fn next_change(
        &self,
        found: Option<&FoundNodes>,
        waited: Duration,
    ) -> Result<SecretChange, Duration> {
        let Some(found) = found else { return Ok(SecretChange::Create) };
        let own_key = format!("{NODE_PREFIX}{}", self.me);
        if found.nodes.get(&self.me) != Some(&self.own) {
            // A machine with the same address was there before.
            let is_gone = |(_, node): &(&String, &FoundNode)| node.address == self.own.address;
            let gone = found.nodes.iter().filter(is_gone);
            let mut data: BTreeMap<String, Option<String>> =
                gone.map(|(id, _)| (format!("{NODE_PREFIX}{id}"), None)).collect();
            data.insert(own_key, Some(self.own.to_text()));
            return Ok(SecretChange::Write { data, is_exclusive: false });
        }
        if found.is_complete() {
            return Err(Duration::MAX);
        }
        let mut complete = found.clone();
        if self.last.is_complete() {
            // Somebody has deleted the Secret or a part of it.
            for (id, node) in &self.last.nodes {
                complete.nodes.entry(id.clone()).or_insert_with(|| node.clone());
            }
            complete.founders.clone_from(&self.last.founders);
            complete.secrets.clone_from(&self.last.secrets);
        } else {
            let has_preferred = found.nodes.values().any(|node| node.is_preferred);
            let delay = if has_preferred { FOUNDING_DELAY } else { LONG_FOUNDING_DELAY };
            if waited < delay {
                return Err(delay - waited);
            }
            if complete.founders.is_empty() {
                complete.founders = found.choose_founders();
            }
            if complete.secrets.is_empty() {
                complete.secrets = vec![self.new_secret.clone()];
            }
        }
        let (old, new) = (found.to_data(), complete.to_data());
        let is_new = |(key, text): &(String, String)| old.get(key) != Some(text);
        let data = new.into_iter().filter(is_new).map(|(key, text)| (key, Some(text)));
        Ok(SecretChange::Write { data: data.collect(), is_exclusive: true })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(number: u8, is_preferred: bool) -> FoundNode {
        FoundNode { address: ([10, 0, 0, number], 10000).into(), is_preferred, is_member: false }
    }

    /// `abC`: the nodes a, b and C, of which C is preferred. Their numbers are 1, 2 and 3.
    fn found(nodes: &str, founders: &str) -> FoundNodes {
        let nodes = nodes.bytes().map(|name| {
            let id = char::from(name).to_lowercase().to_string();
            (id, node(name.to_ascii_lowercase() - b'a' + 1, name.is_ascii_uppercase()))
        });
        let founders: BTreeSet<String> = founders.chars().map(String::from).collect();
        let secrets = founders.iter().take(1).map(|_| ClusterSecret::new([1; 32])).collect();
        FoundNodes { nodes: nodes.collect(), founders, secrets }
    }

    fn writer(own: FoundNode, last: FoundNodes) -> SecretWriter {
        SecretWriter { me: "a".into(), own, last, new_secret: ClusterSecret::new([1; 32]) }
    }

    /// Returns the changed texts, without the secret.
    fn change(
        writer: &SecretWriter,
        found: &FoundNodes,
        waited: Duration,
    ) -> Result<String, Duration> {
        match writer.next_change(Some(found), waited)? {
            SecretChange::Write { data, is_exclusive } => {
                let data = data.iter().filter(|(key, _)| *key != SECRET_KEY);
                let texts = data
                    .map(|(key, text)| format!("{key}={}", text.as_deref().unwrap_or("nothing")));
                let end = if is_exclusive { "!" } else { "" };
                Ok(texts.collect::<Vec<_>>().join("; ") + end)
            }
            SecretChange::Create => panic!("it exists"),
        }
    }

    #[test]
    fn a_node_registers_and_the_first_ones_found_a_cluster() {
        let (own, none, done) = (node(1, true), FoundNodes::default(), Duration::MAX);
        let first = writer(own.clone(), none.clone());
        assert_eq!(first.next_change(None, Duration::ZERO), Ok(SecretChange::Create));
        let table: [(&str, &str, u64, Result<&str, Duration>); 9] = [
            ("", "", 9, Ok("node.a=10.0.0.1:10000 preferred")),
            ("a", "", 9, Ok("node.a=10.0.0.1:10000 preferred")),
            ("A", "", 0, Err(FOUNDING_DELAY)),
            ("A", "", 2, Ok("founders=a!")),
            ("ABcd", "", 2, Ok("founders=a,b,c!")),
            ("AbcDEfg", "", 2, Ok("founders=a,b,c,d,e!")),
            ("Abcdefgh", "", 2, Ok("founders=a,b,c,d,e!")),
            ("bcd", "bcd", 0, Ok("node.a=10.0.0.1:10000 preferred")),
            ("Abcd", "bcd", 99, Err(done)),
        ];
        for (nodes, founders, waited, expected) in table {
            let result = change(&first, &found(nodes, founders), Duration::from_secs(waited));
            assert_eq!(result.as_deref(), expected.as_ref().copied(), "{nodes}, {founders}");
        }
        let worker = writer(node(1, false), none);
        let wait = LONG_FOUNDING_DELAY - FOUNDING_DELAY;
        assert_eq!(change(&worker, &found("ab", ""), FOUNDING_DELAY), Err(wait));
        assert_eq!(
            change(&worker, &found("ab", ""), LONG_FOUNDING_DELAY),
            Ok("founders=a!".into())
        );
    }

    #[test]
    fn a_deleted_secret_gets_its_content_back() {
        let writer = writer(node(1, true), found("ABC", "abc"));
        for (nodes, expected) in [
            (
                "A",
                "founders=a,b,c; node.b=10.0.0.2:10000 preferred; node.c=10.0.0.3:10000 preferred!",
            ),
            ("ABCd", "founders=a,b,c!"),
        ] {
            assert_eq!(change(&writer, &found(nodes, ""), Duration::ZERO), Ok(expected.into()));
        }
    }

    #[test]
    fn a_machine_replaces_the_one_that_had_its_address() {
        let mut known = found("Bc", "bc");
        known.nodes.insert("old".into(), node(1, true));
        let writer = writer(node(1, false), FoundNodes::default());
        let expected = "node.a=10.0.0.1:10000; node.old=nothing";
        assert_eq!(change(&writer, &known, Duration::ZERO), Ok(expected.into()));
    }

    #[test]
    fn only_valid_texts_count() {
        let known = found("Abc", "abc");
        let mut data = known.to_data();
        assert_eq!(FoundNodes::parse(&data), known);
        for (key, text) in [
            ("node.", "10.0.0.4:10000"),
            ("node./x", "10.0.0.4:10000"),
            ("node.d", "10.0.0.4"),
            ("node.e", "10.0.0.4:0"),
            ("node.f", "0.0.0.0:10000"),
            ("node.g", "224.0.0.1:10000"),
            ("node.h", ""),
            ("something", "new"),
        ] {
            data.insert(key.into(), text.into());
        }
        data.insert("founders".into(), "a,b,,../c,c".into());
        assert_eq!(FoundNodes::parse(&data), known);
        data.insert("node.a".into(), "10.0.0.1:10000 a-new-word preferred".into());
        assert_eq!(FoundNodes::parse(&data), known);
        data.insert("secret".into(), "short".into());
        assert!(!FoundNodes::parse(&data).is_complete());
    }
}
