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

/// Number of applied entries that stay in the log, for members that lack only a few. Up to twice as
/// many are there before the next ones are purged. Each change rewrites the whole file.
pub(crate) const RETAINED_LOG_ENTRIES: u64 = 16;
/// More entries than another node may have that nobody followed.
const RECOVERY_INDEX_GAP: u64 = 1 << 16;
/// Nodes that go on without a quorum skip this many terms. The others may return together and hold
/// elections, but never get that far.
const RECOVERY_TERM_GAP: u64 = 1_000_000;

/// The log entries that haven't been purged, in order.
///
/// There are only a few, because openraft purges the entries that a snapshot contains.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct RaftLog {
    purged: Option<LogId>,
    entries: Vec<LogEntry>,
}

impl RaftLog {
    /// Creates a log in which everything up to this entry has been purged.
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
        let purged = self.purged.as_ref().filter(|purged| purged.index == index);
        let first = self.entries.first().map_or(u64::MAX, |entry| entry.log_id.index);
        let at = index.checked_sub(first).and_then(|at| usize::try_from(at).ok());
        purged.or_else(|| at.and_then(|at| self.entries.get(at)).map(|entry| &entry.log_id))
    }

    /// Returns the lists of members in the log, the newest first.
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
        self.entries.retain(|entry| last.is_some_and(|last| entry.log_id.index <= last));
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
    pub node: NodeId,
    /// The bootstrap that the log belongs to, if the nodes find each other.
    pub bootstrap: Option<u64>,
    /// The log has contained all committed entries at least once. Before that, the lists of members
    /// in it are outdated.
    pub caught_up: bool,
    pub vote: Option<Vote>,
    pub log: RaftLog,
    pub applied: AppliedState,
    /// A listed node that had a log while this one had none. This node doesn't bootstrap while that
    /// log may exist.
    pub met_log_of: Option<NodeId>,
    /// `node recover` has made this node go on without other voters, now or earlier.
    pub has_recovered: bool,
    /// The last news of a removal. It may no longer count: see [`RemovalEvidence`].
    pub removal: Option<Removal>,
}

/// Another node has refused this one, and has shown that the cluster goes on without it.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Removal {
    pub told_by: NodeId,
    pub evidence: RemovalEvidence,
}

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub enum RemovalEvidence {
    /// That node has got its list of members in this term, after the end of this node's log. It counts
    /// until the log has got as far, which only happens to a member.
    NewerList { term: u64 },
    /// That node is connected to another machine with this node's name. No log shows that, so it counts
    /// until that node accepts this one again.
    Namesake,
}

/// The result of all log entries up to a committed one. Members that lack many entries get this as
/// raft's snapshot.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct AppliedState {
    pub last: Option<LogId>,
    pub members: StoredMembership,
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

    /// Deletes everything, as if the disk were new.
    pub fn forget(&mut self) {
        *self = Self { bootstrap: self.bootstrap, ..Self::new(self.node.clone()) };
    }

    /// Returns true unless this node's log has overtaken the evidence.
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

    /// Returns the result of the whole log, committed or not.
    pub(crate) fn newest_state(&self) -> ClusterState {
        let mut state = ClusterState::clone(&self.applied.state);
        self.uncommitted_entries().for_each(|entry| state.apply_entry(entry));
        state
    }

    /// Returns the newest list of members, committed or not.
    ///
    /// It may come from a snapshot that is newer than the whole log, until openraft removes that
    /// log.
    pub(crate) fn newest_membership(&self) -> Option<StoredMembership> {
        let applied = Some(&self.applied.members).filter(|list| list.log_id().is_some()).cloned();
        self.log
            .memberships()
            .next()
            .into_iter()
            .chain(applied)
            .max_by_key(|list| list.log_id().clone())
    }

    /// Returns the last entry that can't be replaced any more.
    pub(crate) fn last_committed(&self) -> Option<LogId> {
        // A new list is written only after the previous one was committed.
        let before_last = self.log.memberships().nth(1).and_then(|list| list.log_id().clone());
        self.applied.last.clone().max(before_last)
    }

    /// Starts a log with these members, of which the bootstrap nodes vote. A leader still has to commit it.
    ///
    /// The term of the first election comes from the clock, and its last digits are random. Raft
    /// takes entries with the same term and index for the same entry, and a node that kept its disk
    /// may still have the log of an earlier cluster.
    pub(crate) fn create_log(&mut self, members: &ConfiguredNodes, unix_secs: u64) {
        let next_term = self.term() + 1;
        let from_clock = u64::from(unix_secs as u32) << 16 | runtime::random_u64() >> 48;
        let term = next_term.max(from_clock);
        let log_id =
            LogId { leader_id: LeaderId { term: 0, node_id: self.node.clone() }, index: 0 };
        let list = membership_of(members.bootstrap_nodes(), &members.ids);
        self.log.append([LogEntry { log_id, payload: EntryPayload::Membership(list) }]);
        self.vote = Some(Vote::new(term, self.node.clone()));
    }

    /// Replaces the log by its result, committed or not, with these members. It then counts as
    /// newer than the logs of all other nodes.
    pub(crate) fn continue_log(&mut self, members: &BTreeSet<NodeId>) {
        self.continue_at(members, self.term() + 1, self.index_after_gap());
    }

    /// Does the same for `voters` that are no quorum, whatever the absent nodes have agreed on.
    pub(crate) fn go_on_with(&mut self, voters: &BTreeSet<NodeId>) {
        let removal_term = match self.removal.take().map(|removal| removal.evidence) {
            Some(RemovalEvidence::NewerList { term }) => term,
            Some(RemovalEvidence::Namesake) | None => 0,
        };
        let term = self.term().max(removal_term) + RECOVERY_TERM_GAP;

        // A node that never had the whole log can't know its length. Terms come from the clock, and
        // grow faster than any log.
        let least_index = if self.caught_up { 0 } else { term };
        self.continue_at(voters, term, self.index_after_gap().max(least_index));
        self.caught_up = true;
        self.has_recovered = true;
    }

    fn index_after_gap(&self) -> u64 {
        self.log.last().map_or(0, |last| last.index + RECOVERY_INDEX_GAP)
    }

    fn term(&self) -> u64 {
        self.vote.as_ref().map_or(0, |vote| vote.leader_id.term)
    }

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
        let saved: Self = encoding::decode_file(file).ok_or("it is damaged")?;
        let mut saved =
            Some(saved).filter(Self::is_valid).ok_or("its contents are inconsistent")?;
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
        let oldest = self
            .applied
            .last
            .as_ref()
            .and_then(|last| last.index.checked_sub(RETAINED_LOG_ENTRIES));
        if let Some(upto) = oldest.and_then(|index| self.log.id_at(index)).cloned() {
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
