//! Rejects data that openraft would accept without a check.
//!
//! openraft ends the process if its Raft log is inconsistent, immediately or at every start. So
//! damaged data, and the logs of another cluster or of an older disk, must not reach it. Pure.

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

const SELF_CONTRADICTION: RaftRefusal = "the message contradicts itself";
const LOG_CONFLICT: RaftRefusal = "the message contradicts committed entries in this node's log (`sudo kube-vip node recover` on this node discards its log)";

/// Checks a request from member `from` to this node's openraft. `committed` is the last log entry
/// that can't be replaced any more.
///
/// # Errors
/// The request must not be passed on.
pub(crate) fn check_request(
    from: &NodeId,
    request: &RaftRequest,
    saved: &SavedRaftState,
    committed: Option<&LogId>,
) -> Result<(), RaftRefusal> {
    if !is_valid_request(from, request) {
        return Err(SELF_CONTRADICTION);
    }

    let Some(committed) = committed else { return Ok(()) };
    let has_conflict = match request {
        RaftRequest::Append(rpc) => {
            let mut ids = entry_ids(rpc).chain(&rpc.leader_commit);
            ids.any(|id| contradicts_committed(id, saved, committed))
        }
        RaftRequest::Snapshot(_, meta, _) => {
            let mut ids = meta.last_log_id.iter().chain(meta.last_membership.log_id());
            ids.any(|id| contradicts_committed(id, saved, committed))
        }
        RaftRequest::Vote(_) | RaftRequest::PreVote(_) => false,
    };
    if has_conflict { Err(LOG_CONFLICT) } else { Ok(()) }
}

/// Returns true if a correct node `from` can have sent this request, whatever its Raft log is.
fn is_valid_request(from: &NodeId, request: &RaftRequest) -> bool {
    // A leader's vote is `committed`, and a candidate's isn't.
    match request {
        RaftRequest::Append(rpc) => {
            rpc.vote.committed
                && is_vote_for(from, &rpc.vote)
                && can_know_entry(entry_ids(rpc).last(), &rpc.vote)
                && is_valid_append(rpc)
        }
        RaftRequest::Snapshot(vote, meta, state) => {
            vote.committed
                && is_vote_for(from, vote)
                && can_know_entry(meta.last_log_id.as_ref(), vote)
                && is_valid_snapshot(meta, state)
        }
        RaftRequest::Vote(rpc) | RaftRequest::PreVote(rpc) => {
            !rpc.vote.committed
                && is_vote_for(from, &rpc.vote)
                && can_know_entry(rpc.last_log_id.as_ref(), &rpc.vote)
        }
    }
}

fn is_vote_for(node: &NodeId, vote: &Vote) -> bool {
    vote.leader_id.node_id == *node && is_valid_term(vote.leader_id.term)
}

/// Returns true if a Raft log with the entry `id` can't have this node's entries up to `committed`.
fn contradicts_committed(id: &LogId, saved: &SavedRaftState, committed: &LogId) -> bool {
    if !are_consistent(id, committed) {
        return true;
    }
    id.index <= committed.index && saved.log.id_at(id.index).is_some_and(|own| own != id)
}

/// Returns the id of the entry before the new ones, and then the ids of the new ones.
fn entry_ids(rpc: &AppendEntriesRequest) -> impl Iterator<Item = &LogId> {
    rpc.prev_log_id.iter().chain(rpc.entries.iter().map(|entry| &entry.log_id))
}

/// Returns true if these can be two entries of one log.
fn are_consistent(one: &LogId, other: &LogId) -> bool {
    // In one log, comparing the indexes gives the same result as comparing the whole ids. Ids are
    // compared by their leader first, and a later leader only writes at later indexes.
    one.index.cmp(&other.index) == one.cmp(other)
}

/// Returns true if a node with this `vote` can have the entry `id` in its Raft log. No node has
/// entries of a leader that is newer than its vote.
fn can_know_entry(id: Option<&LogId>, vote: &Vote) -> bool {
    id.is_none_or(|id| id.leader_id <= vote.leader_id && id.index < MAX_TERM_OR_INDEX)
}

/// Returns true if the entries and the leader's last committed entry can be part of one Raft log.
fn is_valid_append(rpc: &AppendEntriesRequest) -> bool {
    if !are_consecutive(rpc.prev_log_id.as_ref(), &rpc.entries) {
        return false;
    }

    if let Some(commit) = &rpc.leader_commit {
        let fits_entries = entry_ids(rpc).all(|id| are_consistent(id, commit));
        if !fits_entries || !can_know_entry(Some(commit), &rpc.vote) {
            return false;
        }
    }

    rpc.entries.iter().all(|entry| match &entry.payload {
        EntryPayload::Membership(list) => is_valid_membership(list),
        _ => true,
    })
}

/// Returns true if `entries` can follow `last` in a Raft log.
pub(crate) fn are_consecutive<'a>(mut last: Option<&'a LogId>, entries: &'a [LogEntry]) -> bool {
    for LogEntry { log_id: next, .. } in entries {
        let follows = match last {
            None => next.index == 0,
            Some(last) => {
                last.index.checked_add(1) == Some(next.index) && last.leader_id <= next.leader_id
            }
        };
        if !follows {
            return false;
        }
        last = Some(next);
    }
    true
}

/// Returns true if a leader can be elected with this list of members.
pub(crate) fn is_valid_membership(list: &Membership) -> bool {
    // There are two sets while the voters change.
    let voter_sets = list.get_joint_config();
    matches!(voter_sets.len(), 1 | 2)
        && voter_sets.iter().all(|voters| !voters.is_empty())
        && voter_sets.iter().flatten().all(|voter| list.get_node(voter).is_some())
}

/// Returns true if the snapshot is consistent.
pub(crate) fn is_valid_snapshot(meta: &SnapshotMeta, state: &ClusterState) -> bool {
    let Some(last) = &meta.last_log_id else { return false };
    let members = &meta.last_membership;
    let Some(list_id) = members.log_id() else { return false };

    let includes_list = list_id.index <= last.index && list_id.leader_id <= last.leader_id;
    includes_list && is_valid_membership(members.membership()) && state.is_within_limits()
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
        // A success must name the request's last entry, because kube-vip never accepts only some of
        // the entries.
        Ok(last) => last.as_ref() == entry_ids(request).last(),
        Err(AppendError::Conflict(id)) => request.prev_log_id.as_ref() == Some(id),
        Err(AppendError::HigherVote(vote)) => {
            *vote > request.vote && is_valid_term(vote.leader_id.term)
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
