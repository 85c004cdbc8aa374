//! The nodes of a cluster, and what a quorum of them is.

use crate::{Instant, NodeId};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// Identifies an entry of the Raft log. Later entries are greater.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct EntryId {
    /// The Raft term in which the entry was written.
    pub term: u64,
    /// The node that wrote the entry. Two nodes can lead in one term, one after the other.
    pub leader: NodeId,
    /// The position in the Raft log.
    pub index: u64,
}

/// The nodes of a cluster. The default is an empty list, with which nothing is granted or held.
///
/// Only one voter may join or leave at a time. The next change has to wait until a quorum of the
/// new list has stored it, and then for the longest lease. A third voter is first listed under
/// `others`, which is such a change too: it takes the tiebreaker away. A pair only becomes a single
/// node if both have stored that, or if the other one is off for good.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Members {
    /// The entry that contains the list. `None` for the first list of a cluster.
    pub version: Option<EntryId>,
    /// One set of voters. While the list changes there are two, and a quorum of each is needed.
    pub voter_sets: Vec<BTreeSet<NodeId>>,
    /// Nodes that hold VIPs, but have no vote.
    pub others: BTreeSet<NodeId>,
}

impl Members {
    /// Returns true for the default list, which a node has until it knows the members.
    pub fn is_empty(&self) -> bool {
        self.voter_sets.is_empty()
    }

    /// Returns true if a quorum of this list proves nothing any more: the `other` list is at least as
    /// new, and can make a holder without any node of that quorum.
    ///
    /// An ordinary change of the voters never does that. `node recover` does, and so may a second
    /// bootstrap.
    pub(crate) fn is_superseded_by(&self, other: &Self) -> bool {
        let has_same_nodes = self.voter_sets == other.voter_sets && self.others == other.others;
        if has_same_nodes || other.version < self.version || other.is_empty() {
            return false;
        }

        !self.quorums_overlap(other)
    }

    /// Returns true if each quorum of this list certainly shares a voter with each of the `other`.
    fn quorums_overlap(&self, other: &Self) -> bool {
        for ours in &self.voter_sets {
            for theirs in &other.voter_sets {
                // If two quorums need more votes than there are voters, one voter is in both.
                let votes = self.votes_needed(ours) + other.votes_needed(theirs);
                if votes > ours.union(theirs).count() {
                    return true;
                }
            }
        }
        false
    }

    /// Returns how many of these voters a holder needs at least. In a pair one voter is enough,
    /// because a tiebreaker may supply the second vote.
    fn votes_needed(&self, voters: &BTreeSet<NodeId>) -> usize {
        if self.is_pair() { 1 } else { majority(voters) }
    }

    /// Returns true if the node is in any set of voters.
    pub fn has_vote(&self, node: &NodeId) -> bool {
        self.voter_sets.iter().any(|set| set.contains(node))
    }

    /// Returns true if there are two voters and no other nodes. Only they can have a tiebreaker.
    pub fn is_pair(&self) -> bool {
        matches!(&self.voter_sets[..], [voters] if voters.len() == 2) && self.others.is_empty()
    }

    /// Returns the voters of all sets.
    pub fn voters(&self) -> BTreeSet<NodeId> {
        let mut voters = BTreeSet::new();
        voters.extend(self.voter_sets.iter().flatten().cloned());
        voters
    }

    /// Returns true if `agrees` is true for a quorum of the voters.
    pub fn has_quorum(&self, agrees: impl Fn(&NodeId) -> bool) -> bool {
        if self.is_empty() {
            return false;
        }

        self.voter_sets.iter().all(|set| {
            let votes = set.iter().filter(|voter| agrees(voter)).count();
            votes >= majority(set)
        })
    }

    /// Returns true if `agrees` is true for every node, with or without a vote.
    pub(crate) fn is_unanimous(&self, agrees: impl Fn(&NodeId) -> bool) -> bool {
        !self.is_empty() && self.voter_sets.iter().flatten().chain(&self.others).all(agrees)
    }

    /// Returns the latest instant T for which `time_of` is T or later for a quorum of the voters.
    /// Returns `None` if the voters that have a time are no quorum.
    pub(crate) fn quorum_time(
        &self,
        time_of: impl Fn(&NodeId) -> Option<Instant>,
    ) -> Option<Instant> {
        if self.is_empty() {
            return None;
        }

        let mut reached_in_all_sets = Instant::NEVER;
        for set in &self.voter_sets {
            let mut times: Vec<Instant> = set.iter().filter_map(&time_of).collect();
            times.sort_unstable();

            // The last `majority(set)` entries of the sorted times form a quorum. All voters of
            // that quorum have reached the time in the first of these entries.
            let first_of_majority = times.len().checked_sub(majority(set))?;
            reached_in_all_sets = reached_in_all_sets.min(times[first_of_majority]);
        }
        Some(reached_in_all_sets)
    }

    /// Returns a list whose quorums are also quorums of the voters other than `node`.
    ///
    /// The sets without `node` are added to the original sets, and don't replace them. Otherwise,
    /// two nodes that each leave out their own vote could both have a quorum.
    pub(crate) fn doubting(&self, node: &NodeId) -> Self {
        let mut members = self.clone();
        for set in self.voter_sets.iter().filter(|set| set.len() > 1) {
            let mut others = set.clone();
            others.remove(node);
            members.voter_sets.push(others);
        }
        members
    }
}

/// Returns the smallest number that is more than half of the voters. So any two majorities have a
/// voter in common (docs/safety.md, "The idea", point 1).
fn majority(voters: &BTreeSet<NodeId>) -> usize {
    voters.len() / 2 + 1
}
