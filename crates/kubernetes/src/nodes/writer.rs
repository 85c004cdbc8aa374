//! What a node writes into the Secret, and when. Pure.
//!
//! Each write names the version that it replaces. So a node with an outdated view changes nothing.
//!
//! # Bootstrap anew
//!
//! A voter is *gone* if it has left, has lost its log, or has no entry because its Node was deleted.
//! It only returns by a write of its own. If the others are no quorum, one node writes a new
//! bootstrap, in which it is the only voter. The old one can't have a holder then:
//!
//! 1. The Secret was the same for longer than any lease, so no grant of a gone voter is left.
//! 2. The real voters differ from those in the Secret by one at most. Less than half of the latter
//!    are no quorum of such a list.
//! 3. Exactly half can be one, but only all of them together. So the bootstrap node has to be among them:
//!    it remembers its grants, and grants nothing to the others again, because the secret is new.
//!
//! While the voters change, a quorum of the old and of the new list is needed. If the new one has
//! lost it, one node more than half may be left of the old one. Rule 3 covers that: without the bootstrap node,
//! they are no quorum of any list that differs by one.
//!
//! This believes the administrator: a machine whose Node is deleted, and that can't reach the API
//! server to learn that, has to be off.

use super::node_list::{FoundNode, FoundNodes, LogState, Voters};
use kube_vip_common::secret::ClusterSecret;
use std::collections::BTreeSet;
use std::time::Duration;

/// How long the first nodes wait for others before they bootstrap a cluster.
const BOOTSTRAP_DELAY: Duration = Duration::from_secs(2);
/// The same if the control plane's nodes are still missing.
const LONG_BOOTSTRAP_DELAY: Duration = Duration::from_secs(20);
/// More voters would only make the cluster slower.
const MAX_BOOTSTRAP_NODES: usize = 5;
/// How long a gone voter may need to notice that. Most Pods that are replaced are back by then, too.
const NOTICE_TIME: Duration = Duration::from_secs(5);
/// A node that has left is forgotten when the Secret has been the same for this long.
const FORGET_DELAY: Duration = Duration::from_secs(60);

/// The log on this node's disk.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct OwnLog {
    pub bootstrap: Option<u64>,
    /// `None` until it has caught up. While the voters change, `names` is empty.
    pub voters: Option<Voters>,
    /// The voters after the last change in the log, which may never be committed.
    pub next_voters: BTreeSet<String>,
    /// The longest lease that any node can have.
    pub longest_lease: Duration,
}

/// Random values for a new bootstrap.
#[derive(Clone, Debug)]
pub struct Fresh {
    pub bootstrap: u64,
    pub secret: ClusterSecret,
}

/// Decides what this node writes into the Secret.
#[derive(Debug)]
pub struct SecretWriter {
    pub me: String,
    /// This node's entry, without regard to its log.
    pub own: FoundNode,
    pub log: OwnLog,
    /// The nodes that Kubernetes has deleted or taken out of service. This one may be among them.
    pub deleted: BTreeSet<String>,
    /// True once this process has had an entry. Only before that does it remove the entries of other
    /// nodes with its address, so that two running nodes don't keep removing each other.
    pub was_registered: bool,
    /// What this node has found last. It is written again if somebody deletes the Secret.
    pub last: FoundNodes,
}

impl SecretWriter {
    /// Returns what should replace `found`, which has been the same for the time `unchanged`.
    ///
    /// # Errors
    /// There is nothing to write. Returns how much longer to wait if nothing changes.
    pub fn next_content(
        &self,
        found: &FoundNodes,
        unchanged: Duration,
        fresh: Fresh,
    ) -> Result<FoundNodes, Duration> {
        let mut new = found.clone();
        if !found.is_complete() && self.last.is_complete() {
            self.restore(&mut new);
        }
        self.update_entries(&mut new);
        self.update_voters(&mut new);
        if new != *found {
            return Ok(new);
        }
        let delay = if found.nodes.get(&self.me).is_none_or(|own| own.has_left) {
            Duration::MAX
        } else if !found.is_complete() {
            bootstrap_with(&mut new, choose_bootstrap_nodes(found), fresh);
            let has_preferred = found.nodes.values().any(|node| node.is_preferred);
            if has_preferred { BOOTSTRAP_DELAY } else { LONG_BOOTSTRAP_DELAY }
        } else if let Some(delay) = self.delay_before_new_bootstrap(found) {
            bootstrap_with(&mut new, [self.me.clone()].into(), fresh);
            delay
        } else {
            new.nodes.retain(|_, node| !node.has_left);
            if new == *found { Duration::MAX } else { FORGET_DELAY }
        };
        if unchanged < delay { Err(delay - unchanged) } else { Ok(new) }
    }

    /// Somebody has deleted the Secret or a part of it.
    fn restore(&self, new: &mut FoundNodes) {
        let registered = std::mem::replace(new, self.last.clone()).nodes;
        for (id, node) in registered {
            new.nodes.entry(id).or_insert(node);
        }
    }

    fn update_entries(&self, new: &mut FoundNodes) {
        let known = new.nodes.get(&self.me).map(|own| own.log);
        // Only a bootstrap node votes without the log, and a single one has it before anybody else.
        let Voters { index, names } = &new.voters;
        let is_shared = new.nodes.values().any(|node| node.log == LogState::Kept);
        let had_log = known == Some(LogState::Kept)
            || names.contains(&self.me) && (*index > 0 || names.len() == 1 && is_shared);
        let log = match (self.has_this_bootstrap(new), &self.log.voters) {
            (true, Some(_)) => LogState::Kept,
            (true, None) if had_log => LogState::Lost,
            _ => known.unwrap_or_default(),
        };
        if known.is_some() || !self.own.has_left && !self.deleted.contains(&self.me) {
            // A machine with the same address was there before.
            new.nodes.retain(|_, node| self.was_registered || node.address != self.own.address);
            new.nodes.insert(self.me.clone(), FoundNode { log, ..self.own.clone() });
        }
        new.nodes.retain(|id, _| !self.deleted.contains(id));
    }

    fn has_this_bootstrap(&self, found: &FoundNodes) -> bool {
        found.bootstrap.is_some() && self.log.bootstrap == found.bootstrap
    }

    /// Only voters copy the list, so that fewer writes conflict.
    fn update_voters(&self, new: &mut FoundNodes) {
        let is_news = |own: &&Voters| own.index > new.voters.index && own.names.contains(&self.me);
        if let Some(own) = self.log.voters.as_ref().filter(is_news)
            && self.has_this_bootstrap(new)
        {
            new.voters = own.clone();
        }
    }

    /// Returns `None` if a quorum of the voters may still be there, or may return.
    fn delay_before_new_bootstrap(&self, found: &FoundNodes) -> Option<Duration> {
        let voters = &found.voters.names;
        let remaining: Vec<&String> = voters.iter().filter(|id| found.can_vote(id)).collect();
        let is_remaining = remaining.contains(&&self.me);
        let is_quorum_lost = remaining.len() * 2 < voters.len() + usize::from(is_remaining);
        let is_needed = is_remaining && remaining.len() * 2 <= voters.len() + 1;
        let is_stuck = is_quorum_lost || is_needed && self.is_change_stuck(found);
        // A voter goes first: it can keep its addresses. A node that never got the log goes last: the
        // others may not reach it.
        let turn =
            BOOTSTRAP_DELAY * (u32::from(!is_remaining) + u32::from(self.log.voters.is_none()));
        (is_stuck && self.has_this_bootstrap(found))
            .then(|| self.log.longest_lease * 5 / 4 + NOTICE_TIME + turn)
    }

    /// Returns true if the voters that this node's log leads to have no quorum. A new voter only
    /// counts with the log: without it, it would accept no leader.
    fn is_change_stuck(&self, found: &FoundNodes) -> bool {
        let has_log = |id| found.voters.names.contains(id) || found.nodes[id].log == LogState::Kept;
        let next = &self.log.next_voters;
        let remaining = next.iter().filter(|id| found.can_vote(id) && has_log(*id));
        !next.is_empty() && remaining.count() * 2 <= next.len()
    }
}

fn bootstrap_with(
    new: &mut FoundNodes,
    bootstrap_nodes: BTreeSet<String>,
    Fresh { bootstrap, secret }: Fresh,
) {
    // An administrator may have chosen the first secret.
    if new.is_complete() || new.secrets.is_empty() {
        new.secrets = vec![secret];
    }
    (new.bootstrap, new.voters) = (Some(bootstrap), Voters { index: 0, names: bootstrap_nodes });
    new.nodes.retain(|_, node| !node.has_left);
    new.nodes.values_mut().for_each(|node| node.log = LogState::Never);
}

/// Chooses an odd number of voters for a new cluster, preferred ones first.
fn choose_bootstrap_nodes(found: &FoundNodes) -> BTreeSet<String> {
    let mut ids: Vec<&String> =
        found.nodes.keys().filter(|id| !found.nodes[*id].has_left).collect();
    ids.sort_by_key(|id| !found.nodes[*id].is_preferred);
    let count = ids.len().min(MAX_BOOTSTRAP_NODES);
    ids.truncate(count.saturating_sub(1) / 2 * 2 + 1); // an odd number
    ids.into_iter().cloned().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Reads `a B,member c,left / 3 a,b`: entries, of which capitals are preferred, and the voters.
    fn found(text: &str) -> FoundNodes {
        let (nodes, voters) = text.split_once(" / ").unwrap_or((text, ""));
        let entry = |text: &str| {
            let name = text[..1].to_lowercase();
            let preferred = if name == text[..1] { "" } else { "preferred" };
            let words = text[1..].replace(',', " ");
            (
                format!("node.{name}"),
                format!("10.0.0.{}:10000 {preferred} {words}", name.as_bytes()[0]),
            )
        };
        let rest = [("voters", voters), ("bootstrap", "1"), ("secret", &"01".repeat(32))];
        let rest = rest.iter().filter(|_| !voters.is_empty());
        let rest = rest.map(|(key, text)| (key.to_string(), text.to_string()));
        FoundNodes::parse(&nodes.split_whitespace().map(entry).chain(rest).collect())
    }

    /// Returns the writer of node `a`, whose log has these voters.
    fn writer(own: &str, voters: Option<&str>) -> SecretWriter {
        let voters = voters.map(|voters| found(&format!("a / {voters}")).voters);
        SecretWriter {
            me: "a".into(),
            own: found(own).nodes["a"].clone(),
            was_registered: false,
            log: OwnLog {
                bootstrap: Some(1),
                voters,
                longest_lease: Duration::from_secs(4),
                ..OwnLog::default()
            },
            deleted: BTreeSet::new(),
            last: FoundNodes::default(),
        }
    }

    /// Checks what is written, and after how many seconds.
    #[track_caller]
    fn check(writer: &SecretWriter, old: &str, expected: Option<(u64, &str)>) {
        let fresh = Fresh { bootstrap: 1, secret: ClusterSecret::new([1; 32]) };
        let next = |unchanged| writer.next_content(&found(old), unchanged, fresh.clone());
        let delay = next(Duration::ZERO).err().unwrap_or_default();
        let result = (delay < Duration::MAX).then(|| (delay.as_secs(), next(delay)));
        assert_eq!(result, expected.map(|(delay, new)| (delay, Ok(found(new)))), "{old}");
    }

    #[test]
    fn a_node_registers_and_the_first_ones_bootstrap_a_cluster() {
        let first = writer("A", None);
        check(&first, "", Some((0, "A")));
        check(&first, "a", Some((0, "A")));
        check(&first, "A", Some((2, "A / 0 a")));
        check(&first, "A B c d", Some((2, "A B c d / 0 a,b,c")));
        check(&first, "A b c D E f G", Some((2, "A b c D E f G / 0 a,b,d,e,g")));
        check(&first, "b c d / 0 b,c,d", Some((0, "A b c d / 0 b,c,d")));
        check(&first, "A b c d / 0 b,c,d", None);
        check(&writer("a", None), "a b", Some((20, "a b / 0 a")));
    }

    #[test]
    fn a_node_says_what_it_has_and_when_it_leaves() {
        let member = writer("a", Some("5 a,b,c"));
        check(&member, "a b c / 0 a,b,c", Some((0, "a,member b c / 5 a,b,c")));
        check(&member, "a,lost b c / 3 b,c", Some((0, "a,member b c / 5 a,b,c")));
        check(&member, "a,member b c / 7 b,c", None);
        check(&member, "a,member b c / 3 a,b,c", Some((0, "a,member b c / 5 a,b,c")));
        check(&writer("a", None), "a,member b c / 5 a,b,c", Some((0, "a,lost b c / 5 a,b,c")));
        let leaving = writer("a,left", Some("5 a,b,c"));
        check(&leaving, "a,member / 5 a,b,c", Some((0, "a,member,left / 5 a,b,c")));
        check(&leaving, "a,member,left / 5 a,b,c", None);
        check(&leaving, "b / 5 a,b,c", None);
    }

    #[test]
    fn the_cluster_is_bootstrapped_again_if_no_quorum_can_return() {
        let voter = writer("a", Some("0 a"));
        check(&voter, "a,member b,left c,lost / 5 a,b,c", Some((10, "a c / 0 a")));
        check(&voter, "a,member / 5 a,b", Some((10, "a / 0 a")));
        check(&voter, "a,member b / 5 b,c,d", Some((12, "a b / 0 a")));
        check(&voter, "a,member b / 5 b,c", None);
        check(&voter, "a,member b c,left / 5 a,b,c", Some((60, "a,member b / 5 a,b,c")));
        check(&writer("a", None), "a,lost / 0 a", Some((14, "a / 0 a")));
    }

    #[test]
    fn the_cluster_is_bootstrapped_again_if_a_change_of_voters_can_never_end() {
        for (next, old, expected) in [
            ("abcd", "a,member b,member / 5 a,b,c", Some((10, "a b / 0 a"))),
            ("ab", "a,member c,member / 5 a,b,c", Some((10, "a c / 0 a"))),
            ("ab", "a,member / 5 a", Some((10, "a / 0 a"))),
            ("ab", "a,member b / 5 a", Some((10, "a b / 0 a"))),
            ("abcd", "a,member b,member d,member / 5 a,b,c", None),
            ("abcd", "a,member b,member c,member / 5 a,b,c", None),
            // This log is outdated, and the others don't need this node.
            ("ade", "a,member b,member c,member / 5 a,b,c", None),
            ("bcde", "a,member b,member c,member / 5 b,c,d", None),
        ] {
            let mut voter = writer("a", Some("0 a"));
            voter.log.next_voters = next.chars().map(String::from).collect();
            check(&voter, old, expected);
        }
    }

    #[test]
    fn a_deleted_node_loses_its_entry_and_writes_none() {
        let mut writer = writer("a", None);
        writer.deleted.insert("b".into());
        check(&writer, "a b c / 0 a,b,c", Some((0, "a c / 0 a,b,c")));
        writer.deleted.insert("a".into());
        check(&writer, "a c / 0 a,b,c", Some((0, "c / 0 a,b,c")));
        check(&writer, "c / 0 a,b,c", None);
    }

    #[test]
    fn a_deleted_secret_gets_its_content_back() {
        let mut writer = writer("a", Some("4 a,b,c"));
        writer.last = found("a,member b,member c / 4 a,b,c");
        check(&writer, "b d", Some((0, "a,member b,member c d / 4 a,b,c")));
    }

    #[test]
    fn a_machine_replaces_the_one_that_had_its_address() {
        let mut writer = writer("a", None);
        writer.me = "z".into();
        let fresh = Fresh { bootstrap: 2, secret: ClusterSecret::new([2; 32]) };
        for (was_registered, expected) in [(false, "bz"), (true, "abz")] {
            writer.was_registered = was_registered;
            let new = writer.next_content(&found("a b / 0 b"), Duration::ZERO, fresh.clone());
            assert_eq!(new.map(|new| new.nodes.into_keys().collect()), Ok(expected.to_owned()));
        }
    }
}
