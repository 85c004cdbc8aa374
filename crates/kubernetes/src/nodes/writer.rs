//! What a node writes into the Secret, and when. Pure.
//!
//! Each write names the version that it replaces. So a node with an outdated view changes nothing.
//!
//! # Bootstrap anew
//!
//! A voter is *gone* if it has left, has lost its Raft log, or has no entry because its Node was deleted.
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
//! server to learn that, has to be off (docs/safety.md, "In a Kubernetes cluster").

use super::node_list::{FoundNode, FoundNodes, LogState, Voters};
use kube_vip_common::secret::ClusterSecret;
use kube_vip_holds::time_to_outlast;
use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

/// How long the first nodes wait for others before they bootstrap a cluster.
const BOOTSTRAP_DELAY: Duration = Duration::from_secs(2);
/// Replaces [`BOOTSTRAP_DELAY`] while the control plane's nodes are still missing.
const LONG_BOOTSTRAP_DELAY: Duration = Duration::from_secs(20);
/// More voters would only make the cluster slower.
const MAX_BOOTSTRAP_NODES: usize = 5;
/// How long a voter may need to notice that it counts as gone. Most Pods that are replaced are back
/// by then, too.
const NOTICE_TIME: Duration = Duration::from_secs(5);
/// A node that has left is forgotten when the Secret has been the same for this long.
const FORGET_DELAY: Duration = Duration::from_secs(60);

/// The Raft log on this node's disk.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct OwnLog {
    /// The [`FoundNodes::bootstrap`] that the Raft log belongs to.
    pub bootstrap: Option<u64>,
    /// `None` until the Raft log has caught up. While the voters change, `names` is empty.
    pub voters: Option<Voters>,
    /// The voters after the last change in the Raft log, which may never be committed.
    pub next_voters: BTreeSet<String>,
    /// The longest lease that any node can have.
    pub longest_lease: Duration,
}

/// Random values for a new bootstrap.
#[derive(Clone, Debug)]
pub struct Fresh {
    /// The next [`FoundNodes::bootstrap`].
    pub bootstrap: u64,
    /// Shuts out the nodes that still belong to the previous bootstrap.
    pub secret: ClusterSecret,
}

/// Decides what this node writes into the Secret.
#[derive(Debug)]
pub struct SecretWriter {
    /// This node's id.
    pub me: String,
    /// This node's entry. [`FoundNode::log`] is ignored, and derived from [`Self::log`].
    pub own: FoundNode,
    /// What this node's Raft log says.
    pub log: OwnLog,
    /// The nodes that Kubernetes has deleted or taken out of service. This one may be among them.
    pub deleted: BTreeSet<String>,
    /// True once this process has had an entry. Only before that does it remove the entries of other
    /// nodes with its address, so that two running nodes don't keep removing each other.
    pub was_registered: bool,
    /// What this node has found last. It is written again if somebody deletes the Secret.
    pub last: FoundNodes,
    /// The VIPs that other installations have on this machine now.
    pub other_vips: BTreeSet<IpAddr>,
}

/// The decision of [`SecretWriter::next_write`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum NextWrite {
    /// Replace the content of the Secret by this.
    Now(FoundNodes),
    /// A write is due if the Secret stays unchanged for this much longer.
    After(Duration),
    /// There is nothing to write until something changes.
    Nothing,
}

impl NextWrite {
    /// Decides to write `content` if the Secret has been unchanged for at least `delay`. Otherwise
    /// returns the time that is left to wait.
    fn delayed(content: FoundNodes, delay: Duration, unchanged_for: Duration) -> Self {
        if unchanged_for < delay { Self::After(delay - unchanged_for) } else { Self::Now(content) }
    }
}

impl SecretWriter {
    /// Decides what to write into the Secret, and when. `found` is the Secret's current content,
    /// and `unchanged_for` says how long the Secret has had this content.
    pub fn next_write(
        &self,
        found: &FoundNodes,
        unchanged_for: Duration,
        fresh: Fresh,
    ) -> NextWrite {
        // First correct the content: restore it if it was deleted, and update the nodes' entries
        // and the voters. If that changes anything, write the result at once.
        let mut new = self.restore_if_deleted(found);
        self.update_entries(&mut new);
        self.update_voters(&mut new);
        new.other_vips.extend(&self.other_vips);
        if new != *found {
            return NextWrite::Now(new);
        }

        let is_registered = found.nodes.get(&self.me).is_some_and(|own| !own.has_left);
        if !is_registered {
            return NextWrite::Nothing;
        }

        // An incomplete Secret means that there is no cluster yet. Bootstrap the first one, after a
        // delay in which more nodes can register. Wait longer while no preferred voter is there.
        if !found.is_complete() {
            bootstrap_with(&mut new, choose_bootstrap_nodes(found), fresh);
            let has_preferred = found.nodes.values().any(|node| node.is_preferred);
            let delay = if has_preferred { BOOTSTRAP_DELAY } else { LONG_BOOTSTRAP_DELAY };
            return NextWrite::delayed(new, delay, unchanged_for);
        }

        // If this node's cluster has lost too many voters, replace the cluster by a new one in
        // which this node is the only voter.
        if self.has_this_bootstrap(found) && self.may_bootstrap_anew(found) {
            bootstrap_with(&mut new, BTreeSet::from([self.me.clone()]), fresh);
            return NextWrite::delayed(new, self.delay_before_new_bootstrap(found), unchanged_for);
        }

        // Remove the entries of nodes that have left, after a delay in which they may return.
        if found.nodes.values().any(|node| node.has_left) {
            new.nodes.retain(|_, node| !node.has_left);
            return NextWrite::delayed(new, FORGET_DELAY, unchanged_for);
        }
        NextWrite::Nothing
    }

    /// Returns the Secret's content `found`, repaired if necessary. If the Secret was complete
    /// before and no longer is, somebody has deleted it or a part of it. The result is then the
    /// last complete content, plus the nodes that have registered since.
    fn restore_if_deleted(&self, found: &FoundNodes) -> FoundNodes {
        let was_deleted = self.last.is_complete() && !found.is_complete();
        if !was_deleted {
            return found.clone();
        }

        let mut restored = self.last.clone();
        for (id, node) in found.nodes.clone() {
            restored.nodes.entry(id).or_insert(node);
        }
        restored
    }

    /// Updates this node's entry, and removes the entries of deleted and replaced machines.
    fn update_entries(&self, content: &mut FoundNodes) {
        let has_entry = content.nodes.contains_key(&self.me);
        let may_register = !self.own.has_left && !self.deleted.contains(&self.me);
        if has_entry || may_register {
            let entry = FoundNode { log: self.own_log_state(content), ..self.own.clone() };
            if !self.was_registered {
                // Remove entries with this node's address: they belong to machines that this one
                // replaces. This is only done at the first registration, so that two running nodes
                // with one address don't keep removing each other.
                content.nodes.retain(|_, node| node.address != self.own.address);
            }
            content.nodes.insert(self.me.clone(), entry);
        }

        content.nodes.retain(|id, _| !self.deleted.contains(id));
    }

    /// Returns what this node's entry should say about its Raft log.
    fn own_log_state(&self, found: &FoundNodes) -> LogState {
        let state_in_secret = found.nodes.get(&self.me).map_or(LogState::Never, |own| own.log);
        // A disk that belongs to another bootstrap says nothing about the current Raft log.
        if !self.has_this_bootstrap(found) {
            return state_in_secret;
        }
        // The voters are known once this node has the Raft log and has caught up.
        if self.log.voters.is_some() {
            return LogState::Kept;
        }

        // This node has no usable Raft log now. If it had one earlier, it has lost the log.
        let had_log = state_in_secret == LogState::Kept || self.vote_proves_log(found);
        if had_log { LogState::Lost } else { state_in_secret }
    }

    /// Returns true if the list of voters in the Secret (`found`) proves that this node once had
    /// the Raft log.
    fn vote_proves_log(&self, found: &FoundNodes) -> bool {
        if !found.voters.names.contains(&self.me) {
            return false;
        }
        // The voters have changed since the bootstrap. Unlike the initial list, such a later list
        // only names nodes that have had the Raft log.
        if !found.voters.are_bootstrap_nodes() {
            return true;
        }

        // If this node is the only initial voter, only it can have created the Raft log. So if any
        // node has the log, this node has had it, too.
        let log_exists = found.nodes.values().any(|node| node.log == LogState::Kept);
        found.voters.names.len() == 1 && log_exists
    }

    /// Returns true if this node's disk belongs to the bootstrap that the Secret names.
    fn has_this_bootstrap(&self, found: &FoundNodes) -> bool {
        found.bootstrap.is_some() && self.log.bootstrap == found.bootstrap
    }

    /// Copies the list of voters from this node's Raft log (`own`) into the Secret's next content
    /// (`new`), if the log's list is newer. A node only does so if it is a voter itself, so that
    /// fewer nodes write at the same time.
    fn update_voters(&self, new: &mut FoundNodes) {
        let Some(own) = &self.log.voters else { return };

        let is_newer = own.index > new.voters.index;
        let is_voter = own.names.contains(&self.me);
        if is_newer && is_voter && self.has_this_bootstrap(new) {
            new.voters = own.clone();
        }
    }

    /// Returns true if this node may replace a stuck cluster by a new one. That is only safe if the
    /// old cluster's remaining voters can't form a quorum without this node.
    ///
    /// The voters in the Secret (`found`) are a copy. The real list, in the Raft log, may have one
    /// voter more or one fewer. The top of this file has the whole proof.
    fn may_bootstrap_anew(&self, found: &FoundNodes) -> bool {
        let voters = found.voters.names.len();
        let remaining = found.voters.names.iter().filter(|id| found.can_vote(id)).count();

        // Rule 2: if fewer than half of the Secret's voters remain, the real list has no quorum
        // either, even with one voter more or fewer. Any node may bootstrap.
        if remaining * 2 < voters {
            return true;
        }

        // Rule 3: if exactly half remain, the real list may have a quorum: 2 of 4 in the Secret may
        // really be 2 of 3. But such a quorum needs every remaining voter. So a remaining voter may
        // bootstrap, because it thereby stops voting in the old cluster.
        let is_remaining = self.is_remaining_voter(found);
        if is_remaining && remaining * 2 == voters {
            return true;
        }

        // If a bare majority remains, such as 2 of 3, each quorum again needs every remaining
        // voter. But such a cluster normally works. It is only stuck if a change of voters is under
        // way, and the new voters have no quorum.
        let is_needed = is_remaining && remaining * 2 == voters + 1;
        is_needed && self.is_change_stuck(found)
    }

    fn is_remaining_voter(&self, found: &FoundNodes) -> bool {
        found.voters.names.contains(&self.me) && found.can_vote(&self.me)
    }

    /// Returns how long the Secret must stay unchanged before this node bootstraps anew.
    fn delay_before_new_bootstrap(&self, found: &FoundNodes) -> Duration {
        // `turn` is an extra delay that lets better suited nodes bootstrap first.
        let mut turn = Duration::ZERO;
        // A node that isn't a remaining voter waits longer. A voter should bootstrap first, because
        // a voter can keep its VIPs.
        if !self.is_remaining_voter(found) {
            turn += BOOTSTRAP_DELAY;
        }
        // A node that hasn't received the Raft log, and so knows no voters, also waits longer. The
        // missing log may mean that the other nodes can't reach this node.
        if self.log.voters.is_none() {
            turn += BOOTSTRAP_DELAY;
        }

        // Wait until the voters that count as gone have noticed that (`NOTICE_TIME`), and until the
        // longest lease that they may have granted before has expired (rule 1).
        time_to_outlast(self.log.longest_lease) + NOTICE_TIME + turn
    }

    /// Returns true if the voters after the last change in this node's Raft log have no quorum.
    fn is_change_stuck(&self, found: &FoundNodes) -> bool {
        let next_voters = &self.log.next_voters;
        if next_voters.is_empty() {
            return false;
        }

        let remaining = next_voters.iter().filter(|id| can_vote_after_change(found, id)).count();
        remaining * 2 <= next_voters.len()
    }
}

/// Returns true if the node `id` could vote after the pending change of voters. A node that the
/// change adds only counts if it has the Raft log, because otherwise it accepts no leader.
fn can_vote_after_change(found: &FoundNodes, id: &str) -> bool {
    let is_old_voter = found.voters.names.contains(id);
    let has_log = found.nodes.get(id).is_some_and(|node| node.log == LogState::Kept);
    found.can_vote(id) && (is_old_voter || has_log)
}

/// Rewrites the Secret's `content` to describe a new cluster, whose voters are `bootstrap_nodes`
/// and whose Raft log no node has yet. `fresh` supplies a random id and secret for the cluster.
fn bootstrap_with(content: &mut FoundNodes, bootstrap_nodes: BTreeSet<String>, fresh: Fresh) {
    debug_assert!(!bootstrap_nodes.is_empty(), "only a registered node bootstraps");

    // A secret that exists before the first bootstrap is kept, because an administrator may have
    // chosen it. Each later bootstrap gets a new secret, which shuts out the old cluster.
    let is_first_bootstrap = !content.is_complete();
    let has_chosen_secret = is_first_bootstrap && !content.secrets.is_empty();
    if !has_chosen_secret {
        content.secrets = vec![fresh.secret];
    }
    content.bootstrap = Some(fresh.bootstrap);
    content.voters = Voters { index: 0, names: bootstrap_nodes };

    content.nodes.retain(|_, node| !node.has_left);
    for node in content.nodes.values_mut() {
        node.log = LogState::Never;
    }
}

/// Chooses an odd number of voters for a new cluster, preferred ones first.
fn choose_bootstrap_nodes(found: &FoundNodes) -> BTreeSet<String> {
    let mut candidates: Vec<_> = found.nodes.iter().filter(|(_, node)| !node.has_left).collect();
    candidates.sort_by_key(|(_, node)| Reverse(node.is_preferred));

    candidates.truncate(MAX_BOOTSTRAP_NODES);
    if candidates.len().is_multiple_of(2) {
        candidates.pop();
    }
    candidates.into_iter().map(|(id, _)| id.clone()).collect()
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
            other_vips: BTreeSet::new(),
        }
    }

    /// Checks what is written, and after how many seconds.
    #[track_caller]
    fn check(writer: &SecretWriter, old: &str, expected: Option<(u64, &str)>) {
        let fresh = Fresh { bootstrap: 1, secret: ClusterSecret::new([1; 32]) };
        let next = |unchanged| writer.next_write(&found(old), unchanged, fresh.clone());
        let result = match next(Duration::ZERO) {
            NextWrite::Nothing => None,
            NextWrite::After(delay) => Some((delay.as_secs(), next(delay))),
            write => Some((0, write)),
        };
        assert_eq!(
            result,
            expected.map(|(delay, new)| (delay, NextWrite::Now(found(new)))),
            "{old}"
        );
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
            let new = writer.next_write(&found("a b / 0 b"), Duration::ZERO, fresh.clone());
            let NextWrite::Now(new) = new else { panic!("{new:?}") };
            assert_eq!(new.nodes.into_keys().collect::<String>(), expected);
        }
    }
}
