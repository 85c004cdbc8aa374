//! Rejects data that openraft would accept without a check.
//!
//! openraft ends the process if its log is inconsistent, immediately or at every start. So damaged
//! data, and the logs of another cluster or of an older disk, must not reach it. Pure.

use super::cluster_state::ClusterState;
use super::store::SavedRaftState;
use super::types::{
    AppendEntriesRequest, AppendEntriesResponse, AppendError, LogEntry, LogId, Membership, NodeId,
    RaftRequest, SnapshotMeta, Vote, VoteResponse,
};
use openraft::EntryPayload;

/// No cluster reaches such a term or index, and openraft can still add to them without an overflow.
const MAX_TERM_OR_INDEX: u64 = 1 << 52;

/// Why something isn't passed on to openraft.
pub(crate) type RaftRefusal = &'static str;

const SELF_CONTRADICTION: RaftRefusal = "it contradicts itself";
const LOG_CONFLICT: RaftRefusal = "it contradicts committed entries in this node's log (`kube-vip node recover` on this node discards its log)";

/// Checks a request from member `from` to this node's openraft. `committed` is the last log entry
/// that can't be replaced any more.
///
/// # Errors
/// The request must not be passed on.
pub(crate) fn check_request(
    from: &NodeId,
    sent: &RaftRequest,
    saved: &SavedRaftState,
    committed: Option<&LogId>,
) -> Result<(), RaftRefusal> {
    let (vote, is_leader, last) = match sent {
        RaftRequest::Append(rpc) => (
            &rpc.vote,
            true,
            rpc.entries.last().map(|entry| &entry.log_id).or(rpc.prev_log_id.as_ref()),
        ),
        RaftRequest::Snapshot(vote, meta, _) => (vote, true, meta.last_log_id.as_ref()),
        RaftRequest::Vote(rpc) | RaftRequest::PreVote(rpc) => {
            (&rpc.vote, false, rpc.last_log_id.as_ref())
        }
    };
    let is_its_own = vote.leader_id.node_id == *from
        && vote.committed == is_leader
        && vote.leader_id.term < MAX_TERM_OR_INDEX;
    let is_complete = match sent {
        RaftRequest::Append(rpc) => is_valid_append(rpc),
        RaftRequest::Snapshot(_, meta, state) => is_valid_snapshot(meta, state),
        RaftRequest::Vote(_) | RaftRequest::PreVote(_) => true,
    };
    if !is_its_own || !is_complete || !can_know_entry(last, vote) {
        return Err(SELF_CONTRADICTION);
    }
    // Both nodes have the same entries up to `committed`, and in the same order.
    let conflicts = |id: &LogId| {
        committed.is_some_and(|committed| {
            !are_consistent(id, committed)
                || id.index <= committed.index
                    && saved.log.id_at(id.index).is_some_and(|own| own != id)
        })
    };
    let conflict = match sent {
        RaftRequest::Append(rpc) => entry_ids(rpc).chain(&rpc.leader_commit).any(conflicts),
        RaftRequest::Snapshot(_, meta, _) => {
            last.into_iter().chain(meta.last_membership.log_id()).any(conflicts)
        }
        RaftRequest::Vote(_) | RaftRequest::PreVote(_) => false,
    };
    if conflict { Err(LOG_CONFLICT) } else { Ok(()) }
}

fn entry_ids(rpc: &AppendEntriesRequest) -> impl Iterator<Item = &LogId> {
    rpc.prev_log_id.iter().chain(rpc.entries.iter().map(|entry| &entry.log_id))
}

/// Returns true if these can be two entries of one log.
fn are_consistent(a: &LogId, b: &LogId) -> bool {
    a.index.cmp(&b.index) == a.cmp(b)
}

/// Returns true if a node with this vote can know that entry.
fn can_know_entry(id: Option<&LogId>, vote: &Vote) -> bool {
    id.is_none_or(|id| id.leader_id <= vote.leader_id && id.index < MAX_TERM_OR_INDEX)
}

fn is_valid_append(rpc: &AppendEntriesRequest) -> bool {
    let commit = rpc.leader_commit.as_ref();
    are_consecutive(rpc.prev_log_id.as_ref(), &rpc.entries)
        && can_know_entry(commit, &rpc.vote)
        && commit.is_none_or(|commit| entry_ids(rpc).all(|id| are_consistent(id, commit)))
        && rpc.entries.iter().all(|entry| match &entry.payload {
            EntryPayload::Membership(list) => is_valid_membership(list),
            _ => true,
        })
}

/// Returns true if `entries` can follow `last` in a log.
pub(crate) fn are_consecutive<'a>(mut last: Option<&'a LogId>, entries: &'a [LogEntry]) -> bool {
    let follows = |last: Option<&LogId>, next: &LogId| match last {
        None => next.index == 0,
        Some(last) => {
            last.index.checked_add(1) == Some(next.index) && last.leader_id <= next.leader_id
        }
    };
    entries.iter().all(|entry| follows(last.replace(&entry.log_id), &entry.log_id))
}

/// Returns true if a leader can be elected with this list of members.
pub(crate) fn is_valid_membership(list: &Membership) -> bool {
    let sets = list.get_joint_config();
    let is_known = |id: &NodeId| list.get_node(id).is_some();
    (1..=2).contains(&sets.len())
        && sets.iter().all(|set| !set.is_empty() && set.iter().all(is_known))
}

/// Returns true if the snapshot is consistent.
pub(crate) fn is_valid_snapshot(meta: &SnapshotMeta, state: &ClusterState) -> bool {
    let Some(last) = &meta.last_log_id else { return false };
    let members = &meta.last_membership;
    let is_before = |id: &LogId| id.index <= last.index && id.leader_id <= last.leader_id;
    members.log_id().as_ref().is_some_and(is_before)
        && is_valid_membership(members.membership())
        && state.is_within_limits()
}

/// Checks the response to a heartbeat or new entries.
///
/// # Errors
/// The response must not be passed on.
pub(crate) fn check_append_response(
    request: &AppendEntriesRequest,
    response: &AppendEntriesResponse,
) -> Result<(), RaftRefusal> {
    let is_valid = match response {
        // No version of this program accepts only some of the entries.
        Ok(last) => last.as_ref() == entry_ids(request).last(),
        Err(AppendError::Conflict(id)) => request.prev_log_id.as_ref() == Some(id),
        Err(AppendError::HigherVote(vote)) => {
            *vote > request.vote && vote.leader_id.term < MAX_TERM_OR_INDEX
        }
    };
    if is_valid { Ok(()) } else { Err(SELF_CONTRADICTION) }
}

/// Checks the response to a vote or pre-vote request.
///
/// # Errors
/// The response must not be passed on.
pub(crate) fn check_vote_response(response: &VoteResponse) -> Result<(), RaftRefusal> {
    if can_know_entry(response.last_log_id.as_ref(), &response.vote) {
        check_vote(&response.vote)
    } else {
        Err(SELF_CONTRADICTION)
    }
}

/// Checks the vote in a response.
///
/// # Errors
/// The response must not be passed on.
pub(crate) fn check_vote(vote: &Vote) -> Result<(), RaftRefusal> {
    if is_valid_term(vote.leader_id.term) { Ok(()) } else { Err(SELF_CONTRADICTION) }
}

/// Returns true if a cluster can have reached this term.
pub(crate) fn is_valid_term(term: u64) -> bool {
    term < MAX_TERM_OR_INDEX
}
