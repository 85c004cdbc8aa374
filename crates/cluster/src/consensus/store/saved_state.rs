//! The state that a member must not forget, and its file format. Pure.

use crate::consensus::cluster_state::ClusterState;
use crate::consensus::types::{
    ConfiguredNodes, LeaderId, LogEntry, LogId, Membership, NodeId, RaftSnapshot, SnapshotMeta,
    StoredMembership, Vote,
};
use crate::consensus::validate::{are_consecutive, is_valid_membership, is_valid_snapshot};
use kube_vip_common::encoding;
use kube_vip_sys::runtime;
use openraft::EntryPayload;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeBounds;
use std::rc::Rc;

/// Number of applied entries that stay in the Raft log, for members that lack only a few. Up to
/// twice as many are there before the next ones are purged. Each change rewrites the whole file.
pub(crate) const RETAINED_LOG_ENTRIES: u64 = 16;
/// A recovery skips this many indexes: more than any other node can have in uncommitted entries.
const RECOVERY_INDEX_GAP: u64 = 1 << 16;
/// Nodes that go on without a quorum skip this many terms. The others may return together and hold
/// elections, but never get that far.
const RECOVERY_TERM_GAP: u64 = 1_000_000;
/// How many of the lowest bits of a new cluster's first term are random.
const RANDOM_TERM_BITS: u32 = 16;
/// Higher than the first term of any log that [`SavedRaftState::create_log`] starts.
const TERM_BEYOND_ALL_DATES: u64 = 1 << (u32::BITS + RANDOM_TERM_BITS);

/// The Raft log entries that haven't been purged, in order.
///
/// There are only a few, because openraft purges the entries that a snapshot contains.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct RaftLog {
    purged: Option<LogId>,
    entries: Vec<LogEntry>,
}

impl RaftLog {
    /// Creates a Raft log in which everything up to this entry has been purged.
    fn starting_after(purged: LogId) -> Self {
        Self { purged: Some(purged), entries: Vec::new() }
    }

    /// Returns the last purged entry.
    pub(crate) fn last_purged(&self) -> Option<&LogId> {
        self.purged.as_ref()
    }

    /// Returns the last entry, purged or not.
    pub fn last(&self) -> Option<&LogId> {
        self.entries.last().map(|entry| &entry.log_id).or(self.purged.as_ref())
    }

    pub fn is_empty(&self) -> bool {
        self.last().is_none()
    }

    /// Returns the entries that haven't been purged, in order.
    pub fn entries(&self) -> &[LogEntry] {
        &self.entries
    }

    /// Returns the entries in `range` that haven't been purged.
    pub fn range(&self, range: impl RangeBounds<u64>) -> Vec<LogEntry> {
        self.entries.iter().filter(|entry| range.contains(&entry.log_id.index)).cloned().collect()
    }

    /// Returns the id of the entry at this index, if it hasn't been purged or was the last purged
    /// one.
    pub(crate) fn id_at(&self, index: u64) -> Option<&LogId> {
        if let Some(purged) = &self.purged
            && purged.index == index
        {
            return Some(purged);
        }

        let first_index = self.entries.first()?.log_id.index;
        let offset = usize::try_from(index.checked_sub(first_index)?).ok()?;
        self.entries.get(offset).map(|entry| &entry.log_id)
    }

    /// Returns the lists of members in the Raft log, the newest first.
    fn memberships(&self) -> impl Iterator<Item = StoredMembership> {
        self.entries.iter().rev().filter_map(|entry| match &entry.payload {
            EntryPayload::Membership(list) => {
                Some(StoredMembership::new(Some(entry.log_id.clone()), list.clone()))
            }
            _ => None,
        })
    }

    pub fn append(&mut self, entries: impl IntoIterator<Item = LogEntry>) {
        self.entries.extend(entries);
    }

    /// Removes all entries after this index. `None`: removes all.
    pub(crate) fn truncate_after(&mut self, last: Option<u64>) {
        match last {
            Some(last) => self.entries.retain(|entry| entry.log_id.index <= last),
            None => self.entries.clear(),
        }
    }

    /// Removes the entries up to this one. Members that lack them get a snapshot.
    pub(crate) fn purge(&mut self, upto: LogId) {
        self.entries.retain(|entry| entry.log_id.index > upto.index);
        self.purged = self.purged.take().max(Some(upto));
    }
}

/// Everything in the file.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct SavedRaftState {
    /// The node that has written the file. No other one may use it.
    pub node: NodeId,
    /// The bootstrap that the Raft log belongs to, if the nodes find each other.
    pub bootstrap: Option<u64>,
    /// The Raft log has contained all committed entries at least once. Before that, the lists of
    /// members in it are outdated.
    pub caught_up: bool,
    /// The node's last vote in an election of the leader.
    pub vote: Option<Vote>,
    /// The recent entries, committed or not.
    pub log: RaftLog,
    /// The result of the committed entries.
    pub applied: AppliedState,
    /// A listed node that had a Raft log while this one had none. This node doesn't bootstrap while
    /// that log may exist.
    pub met_log_of: Option<NodeId>,
    /// `node recover` has made this node go on with its log but without other voters, now or earlier.
    pub has_recovered: bool,
    /// The last news of a removal. It may no longer count: see [`RemovalEvidence`].
    pub removal: Option<Removal>,
}

/// Another node has refused this one, and has shown that the cluster goes on without it.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Removal {
    /// The node that has refused this one.
    pub told_by: NodeId,
    /// Decides for how long the removal counts.
    pub evidence: RemovalEvidence,
}

/// How a node that refuses this one shows that the cluster has gone on.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub enum RemovalEvidence {
    /// The refusing node's list of members was written after the end of this node's Raft log. This
    /// counts until the Raft log has got as far, which only happens to a member.
    NewerList {
        /// The term in which the list was written.
        term: u64,
    },
    /// The refusing node is connected to another machine with this node's name. No Raft log shows
    /// that, so it counts until the refusing node accepts this one again.
    Namesake,
}

/// The result of all log entries up to a committed one. Members that lack many entries get this as
/// Raft's snapshot.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct AppliedState {
    /// The last applied entry.
    pub last: Option<LogId>,
    /// The last applied list of members.
    pub members: StoredMembership,
    /// The result of the applied commands.
    pub state: Rc<ClusterState>,
}

impl AppliedState {
    pub(crate) fn apply_entry(&mut self, entry: LogEntry) {
        Rc::make_mut(&mut self.state).apply_entry(&entry);
        if let EntryPayload::Membership(list) = entry.payload {
            self.members = StoredMembership::new(Some(entry.log_id.clone()), list);
        }
        self.last = Some(entry.log_id);
    }

    pub(super) fn is_valid(&self) -> bool {
        let RaftSnapshot { meta, snapshot } = self.snapshot();
        *self == Self::default() || is_valid_snapshot(&meta, &snapshot)
    }

    /// Returns a copy in openraft's format.
    pub fn snapshot(&self) -> RaftSnapshot {
        let meta =
            SnapshotMeta { last_log_id: self.last.clone(), last_membership: self.members.clone() };
        RaftSnapshot { meta, snapshot: (*self.state).clone() }
    }
}

impl From<RaftSnapshot> for AppliedState {
    fn from(RaftSnapshot { meta, snapshot }: RaftSnapshot) -> Self {
        Self { last: meta.last_log_id, members: meta.last_membership, state: Rc::new(snapshot) }
    }
}

impl SavedRaftState {
    /// Creates the state of a node that has never run.
    pub fn new(node: NodeId) -> Self {
        Self {
            node,
            bootstrap: None,
            caught_up: false,
            vote: None,
            log: RaftLog::default(),
            applied: AppliedState::default(),
            met_log_of: None,
            has_recovered: false,
            removal: None,
        }
    }

    /// Deletes everything except the node's name and the number of the bootstrap.
    pub fn forget(&mut self) {
        *self = Self { bootstrap: self.bootstrap, ..Self::new(self.node.clone()) };
    }

    /// Returns true if `evidence` shows that this node was removed from its cluster. A node without
    /// a Raft log has no cluster to be removed from. Another node's list of members only counts if
    /// it is from a later term than this node's last entry.
    pub(crate) fn is_convincing(&self, evidence: RemovalEvidence) -> bool {
        let Some(last) = self.log.last() else { return false };
        match evidence {
            RemovalEvidence::NewerList { term } => last.leader_id.term < term,
            RemovalEvidence::Namesake => true,
        }
    }

    /// Returns the removal of this node, while it counts.
    pub(crate) fn current_removal(&self) -> Option<&Removal> {
        self.removal.as_ref().filter(|removal| self.is_convincing(removal.evidence))
    }

    /// Returns the entries that may not be committed yet.
    fn uncommitted_entries(&self) -> impl Iterator<Item = &LogEntry> {
        self.log.entries().iter().filter(|entry| Some(&entry.log_id) > self.applied.last.as_ref())
    }

    /// Returns the result of the whole Raft log, committed or not.
    pub(crate) fn newest_state(&self) -> ClusterState {
        let mut state = ClusterState::clone(&self.applied.state);
        for entry in self.uncommitted_entries() {
            state.apply_entry(entry);
        }
        state
    }

    /// Returns the newest list of members, committed or not.
    ///
    /// It may come from a snapshot that is newer than the whole Raft log, until openraft removes
    /// that log.
    pub(crate) fn newest_membership(&self) -> Option<StoredMembership> {
        let applied = &self.applied.members;
        if let Some(in_log) = self.log.memberships().next()
            && in_log.log_id() > applied.log_id()
        {
            return Some(in_log);
        }

        // The applied list has no id until the first list is applied.
        applied.log_id().is_some().then(|| applied.clone())
    }

    /// Returns the last entry that can't be replaced any more.
    pub(crate) fn last_committed(&self) -> Option<LogId> {
        // The second newest list of members is committed even if it isn't applied yet, because a
        // leader only writes a new list after the previous one was committed.
        let previous_list = self.log.memberships().nth(1).and_then(|list| list.log_id().clone());
        self.applied.last.clone().max(previous_list)
    }

    /// Starts a Raft log with these members, of which the bootstrap nodes vote. A leader still has
    /// to commit it.
    ///
    /// The term of the first election comes from the clock, and its lowest bits are random, so that
    /// it differs from the terms of any earlier cluster. A node may still have the log of such a
    /// cluster, and Raft would mistake entries with equal terms and indexes for the same entry.
    pub(crate) fn create_log(&mut self, members: &ConfiguredNodes, unix_secs: u64) {
        let clock_part = u64::from(unix_secs as u32) << RANDOM_TERM_BITS;
        let random_part = runtime::random_u64() >> (u64::BITS - RANDOM_TERM_BITS);
        let term = (clock_part | random_part).max(self.term() + 1);

        let log_id =
            LogId { leader_id: LeaderId { term: 0, node_id: self.node.clone() }, index: 0 };
        let list = membership_of(members.bootstrap_nodes(), &members.ids);
        self.log.append([LogEntry { log_id, payload: EntryPayload::Membership(list) }]);
        self.vote = Some(Vote::new(term, self.node.clone()));
    }

    /// Replaces the Raft log by a snapshot of all its entries, committed or not, in which `members`
    /// are the voters. The new log counts as newer than the logs of all other nodes.
    pub(crate) fn continue_log(&mut self, members: &BTreeSet<NodeId>) {
        self.continue_at(members, self.term() + 1, self.index_after_gap());
    }

    /// Like [`Self::continue_log`], for `voters` that are no quorum. The term jumps so far that the
    /// result overrides whatever the absent nodes have agreed on.
    pub(crate) fn go_on_with(&mut self, voters: &BTreeSet<NodeId>) {
        let removal_term = match self.removal.take().map(|removal| removal.evidence) {
            Some(RemovalEvidence::NewerList { term }) => term,
            Some(RemovalEvidence::Namesake) | None => 0,
        };
        let term = self.term().max(removal_term) + RECOVERY_TERM_GAP;

        // The new index must lie beyond the end of every other node's log. A node that never had
        // the whole log doesn't know where that is, and uses the term as the index. The term is
        // derived from the clock, which makes it far larger than any log's number of entries.
        let least_index = if self.caught_up { 0 } else { term };
        self.continue_at(voters, term, self.index_after_gap().max(least_index));
        self.caught_up = true;
        self.has_recovered = true;
    }

    /// Starts a Raft log in which only this node votes, although the `members` may have one.
    ///
    /// This node knows neither that log's terms nor the date. So the new log yields to the other one
    /// while this node is its only voter: see `find_log_to_copy`. Once there are more voters, it
    /// overrides the other one, because its terms are higher than any that come from a clock.
    pub(crate) fn go_on_from_nothing(&mut self, members: &ConfiguredNodes, unix_secs: u64) {
        self.create_log(members, unix_secs);
        self.vote = Some(Vote::new(self.term() | TERM_BEYOND_ALL_DATES, self.node.clone()));
        self.go_on_with(&[self.node.clone()].into());
        self.has_recovered = false;
    }

    fn index_after_gap(&self) -> u64 {
        self.log.last().map_or(0, |last| last.index + RECOVERY_INDEX_GAP)
    }

    /// Returns the term of the last vote, or 0 before the first one.
    pub(crate) fn term(&self) -> u64 {
        self.vote.as_ref().map_or(0, |vote| vote.leader_id.term)
    }

    /// Replaces the Raft log by a snapshot at this term and index, in which all `members` vote.
    fn continue_at(&mut self, members: &BTreeSet<NodeId>, term: u64, index: u64) {
        let vote = Vote::new(term, self.node.clone());
        let last = LogId { leader_id: vote.leader_id.clone(), index };
        let members = StoredMembership::new(Some(last.clone()), membership_of(members, members));

        self.applied =
            AppliedState { last: Some(last.clone()), members, state: self.newest_state().into() };
        self.log = RaftLog::starting_after(last);
        self.vote = Some(vote);
    }

    /// Encodes the file's contents.
    pub fn encode(&self) -> Vec<u8> {
        encoding::encode_file(self).expect("it contains no path")
    }

    /// Parses the file's contents.
    ///
    /// # Errors
    /// What is wrong with the file.
    pub fn decode(file: &[u8]) -> Result<Self, &'static str> {
        let mut saved: Self = encoding::decode_file(file).ok_or("the file is damaged")?;
        if !saved.is_valid() {
            return Err("its contents are inconsistent");
        }

        saved.purge_old_entries();
        Ok(saved)
    }

    fn is_valid(&self) -> bool {
        self.applied.is_valid()
            && self.log.last_purged() <= self.applied.last.as_ref()
            && are_consecutive(self.log.last_purged(), self.log.entries())
            && self.log.memberships().all(|list| is_valid_membership(list.membership()))
    }

    /// Removes old log entries.
    ///
    /// openraft does so only after many new entries, and a node may restart each time before there
    /// are enough.
    fn purge_old_entries(&mut self) {
        let Some(last_applied) = &self.applied.last else { return };
        let Some(index) = last_applied.index.checked_sub(RETAINED_LOG_ENTRIES) else { return };
        if let Some(upto) = self.log.id_at(index).cloned() {
            self.log.purge(upto);
        }
    }
}

fn membership_of(voters: &BTreeSet<NodeId>, others: &BTreeSet<NodeId>) -> Membership {
    let nodes: BTreeMap<_, _> = voters.iter().chain(others).map(|id| (id.clone(), ())).collect();
    Membership::new(vec![voters.clone()], nodes).unwrap_or_default() // only fails without voters
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn node(name: &str) -> NodeId {
        NodeId::new(name).unwrap()
    }

    fn id(term: u64, index: u64) -> LogId {
        LogId { leader_id: LeaderId { term, node_id: node("a") }, index }
    }

    fn blank(term: u64, index: u64) -> LogEntry {
        LogEntry { log_id: id(term, index), payload: EntryPayload::Blank }
    }

    fn members(names: &[&str]) -> Membership {
        Membership::from(names.iter().map(|name| (node(name), ())).collect::<BTreeMap<_, _>>())
    }

    /// Returns a state with a list of members and entries up to `last`, of which the first
    /// `applied` are applied.
    fn saved(last: u64, applied: u64) -> SavedRaftState {
        let first =
            LogEntry { log_id: id(0, 0), payload: EntryPayload::Membership(members(&["a", "b"])) };
        let mut saved = SavedRaftState {
            caught_up: true,
            vote: Some(Vote::new(3, node("b"))),
            ..SavedRaftState::new(node("a"))
        };
        saved.log.append([first].into_iter().chain((1..=last).map(|index| blank(2, index))));
        saved.log.range(..applied).into_iter().for_each(|entry| saved.applied.apply_entry(entry));
        saved
    }

    #[test]
    fn a_file_can_be_read() {
        for saved in [saved(3, 0), saved(3, 2)] {
            assert_eq!(SavedRaftState::decode(&saved.encode()), Ok(saved));
        }
    }

    #[test]
    fn inconsistent_contents_are_rejected() {
        let changes: [fn(&mut SavedRaftState); 4] = [
            |saved| saved.log.append([blank(2, 9)]),
            |saved| saved.log.append([blank(1, 4)]),
            |saved| saved.log.purge(id(2, 3)),
            |saved| saved.applied.members = StoredMembership::default(),
        ];
        for (n, change) in changes.into_iter().enumerate() {
            let mut saved = saved(3, 2);
            change(&mut saved);
            assert_eq!(
                SavedRaftState::decode(&saved.encode()),
                Err("its contents are inconsistent"),
                "change {n}"
            );
        }
    }

    #[test]
    fn old_entries_are_removed_at_each_start() {
        let read = |saved: &SavedRaftState| SavedRaftState::decode(&saved.encode()).unwrap().log;
        assert_eq!(
            read(&saved(RETAINED_LOG_ENTRIES, RETAINED_LOG_ENTRIES)).entries().len() as u64,
            RETAINED_LOG_ENTRIES + 1
        );
        let log = read(&saved(1000, 900));
        assert_eq!(
            (log.last_purged(), log.last()),
            (Some(&id(2, 899 - RETAINED_LOG_ENTRIES)), Some(&id(2, 1000)))
        );
        let purged = 899 - RETAINED_LOG_ENTRIES;
        assert_eq!(
            (log.id_at(purged - 1), log.id_at(purged), log.id_at(purged + 1)),
            (None, Some(&id(2, purged)), Some(&id(2, purged + 1)))
        );
    }

    #[test]
    fn the_newest_list_may_come_from_a_snapshot() {
        let mut saved = saved(3, 2);
        let newer = StoredMembership::new(Some(id(3, 9)), members(&["a", "c"]));
        saved.applied =
            AppliedState { last: Some(id(3, 9)), members: newer.clone(), ..saved.applied };
        assert_eq!(saved.newest_membership(), Some(newer));
    }

    #[test]
    fn a_continued_log_is_newer_than_all_others() {
        let mut saved = saved(3, 2);
        saved.continue_log(&[node("a"), node("c")].into());
        let last = id(4, 3 + RECOVERY_INDEX_GAP);
        assert_eq!((saved.log.last(), saved.last_committed().as_ref()), (Some(&last), Some(&last)));
        assert_eq!(
            saved.newest_membership(),
            Some(StoredMembership::new(Some(last), members(&["a", "c"])))
        );
        assert_eq!(SavedRaftState::decode(&saved.encode()), Ok(saved));
    }

    #[test]
    fn the_file_is_compatible() {
        compatibility::check_type::<SavedRaftState>("state-agreed-content");
        let read = |file: &[u8]| SavedRaftState::decode(file).ok();
        compatibility::check_bytes("state-agreed", [saved(3, 2)], SavedRaftState::encode, read);
    }
}
