//! The nodes of a cluster, and what a quorum of them is.

use crate::NodeId;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// Identifies an entry of the Raft log. Later entries are greater.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct EntryId {
    pub term: u64,
    /// The node that wrote the entry. Two nodes can lead in one term, one after the other.
    pub leader: NodeId,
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

        let always_overlap = |ours: &BTreeSet<NodeId>, theirs: &BTreeSet<NodeId>| {
            self.votes_needed(ours) + other.votes_needed(theirs) > ours.union(theirs).count()
        };
        let shares_a_voter = self
            .voter_sets
            .iter()
            .any(|ours| other.voter_sets.iter().any(|theirs| always_overlap(ours, theirs)));
        !shares_a_voter
    }

    /// Returns how many of these voters a holder needs at least. A pair may have a tiebreaker.
    fn votes_needed(&self, voters: &BTreeSet<NodeId>) -> usize {
        if self.is_pair() { 1 } else { voters.len() / 2 + 1 }
    }

    pub fn has_vote(&self, node: &NodeId) -> bool {
        self.voter_sets.iter().any(|set| set.contains(node))
    }

    /// Returns true if there are two voters and no other nodes. Only they can have a tiebreaker.
    pub fn is_pair(&self) -> bool {
        matches!(&self.voter_sets[..], [voters] if voters.len() == 2) && self.others.is_empty()
    }

    pub fn voters(&self) -> BTreeSet<NodeId> {
        let mut voters = BTreeSet::new();
        voters.extend(self.voter_sets.iter().flatten().cloned());
        voters
    }

    /// Returns true if `agrees` is true for a quorum of the voters.
    pub fn has_quorum(&self, agrees: impl Fn(&NodeId) -> bool) -> bool {
        let is_quorum = |set: &BTreeSet<NodeId>| {
            set.iter().filter(|voter| agrees(voter)).count() > set.len() / 2
        };
        !self.is_empty() && self.voter_sets.iter().all(is_quorum)
    }

    /// Returns true if `agrees` is true for every node, with or without a vote.
    pub(crate) fn is_unanimous(&self, agrees: impl Fn(&NodeId) -> bool) -> bool {
        !self.is_empty() && self.voter_sets.iter().flatten().chain(&self.others).all(agrees)
    }

    /// Returns the greatest value that a quorum of the voters has reached.
    pub(crate) fn quorum_value<T: Ord>(&self, value: impl Fn(&NodeId) -> Option<T>) -> Option<T> {
        let of_set = |set: &BTreeSet<NodeId>| {
            let mut values: Vec<T> = set.iter().filter_map(&value).collect();
            values.sort_unstable();
            values.into_iter().nth_back(set.len() / 2)
        };
        self.voter_sets.iter().map(of_set).min().flatten()
    }

    /// Returns a list whose quorums are also quorums of the voters other than `node`.
    ///
    /// The whole sets stay. Otherwise, two nodes that each leave out their own vote could both win.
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
