//! The commands in the Raft log, the requests between members, and openraft's types.

use super::WriteError;
use super::runtime::SmolRuntime;
use super::store::AppliedState;
use kube_vip_holds::RunId;
pub use kube_vip_holds::{EntryId, NodeId};
use kube_vip_spread::SpreadChange;
pub use openraft::ServerState;
use openraft::alias;
use openraft::impls::leader_id_adv;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::fmt;
use std::net::IpAddr;
use std::time::Duration;

openraft::declare_raft_types!(
    /// The types with which kube-vip uses openraft.
    pub TypeConfig:
        D = ClusterCommand,
        R = (),
        NodeId = NodeId,
        Node = (),
        Term = u64,
        LeaderId = LeaderId,
        AsyncRuntime = SmolRuntime,
);

/// Term and node. They are totally ordered, so two nodes can win the same term one after the other.
pub type LeaderId = leader_id_adv::LeaderId<u64, NodeId>;
/// Term, node, and whether a quorum has granted the vote.
pub type Vote = alias::VoteOf<TypeConfig>;
/// Leader and index of a Raft log entry.
pub type LogId = alias::LogIdOf<TypeConfig>;
/// A log entry: blank, a command, or a list of members.
pub type LogEntry = alias::EntryOf<TypeConfig>;
/// A list of members: the learners, and one set of voters, or two while the voters change.
pub type Membership = openraft::Membership<NodeId, ()>;
/// The members, and the Raft log entry that they come from.
pub type StoredMembership = alias::StoredMembershipOf<TypeConfig>;
/// The last log entry in a snapshot, and the members at that point.
pub type SnapshotMeta = alias::SnapshotMetaOf<TypeConfig>;
/// Replaces the entries of the Raft log that were purged.
pub type RaftSnapshot = alias::SnapshotOf<TypeConfig, super::ClusterState>;
/// What openraft reports about its state.
pub type RaftMetrics = openraft::RaftMetrics<TypeConfig>;
/// A member can't be reached.
pub type Unreachable = openraft::errors::Unreachable<TypeConfig>;
/// A request for a vote, or with entries, has failed.
pub type RPCError = openraft::errors::RPCError<TypeConfig>;
/// Sending a snapshot has failed.
pub type StreamingError = openraft::errors::StreamingError<TypeConfig>;
/// A heartbeat, or new log entries.
pub type AppendEntriesRequest = openraft::raft::AppendEntriesRequest<TypeConfig>;
/// The last entry that the member has accepted, or why it hasn't.
pub type AppendEntriesResponse = openraft::raft::StreamAppendResult<TypeConfig>;
/// A member has refused entries: it lacks earlier ones, or has a higher vote.
pub type AppendError = openraft::raft::StreamAppendError<TypeConfig>;
/// Asks for a vote, or (pre-vote) whether the member would give it.
pub type VoteRequest = openraft::raft::VoteRequest<TypeConfig>;
/// Answers a [`VoteRequest`].
pub type VoteResponse = openraft::raft::VoteResponse<TypeConfig>;
/// Answers a snapshot with the member's vote.
pub type SnapshotResponse = openraft::raft::SnapshotResponse<TypeConfig>;

/// Returns the position of a list of members in the Raft log: 0 for the first list, and for the
/// empty one of a node without a Raft log.
pub(crate) fn entry_index(list: &StoredMembership) -> u64 {
    list.log_id().as_ref().map_or(0, |id| id.index)
}

/// The nodes that should belong to the cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ConfiguredNodes {
    /// All nodes, including this one.
    pub ids: BTreeSet<NodeId>,
    /// `None` if a file lists the nodes. Then all of them vote.
    pub voter_choice: Option<VoterChoice>,
}

/// How the leader chooses the voters. The other nodes hold VIPs without a vote.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct VoterChoice {
    /// Identifies the Raft log. A node discards the log of another bootstrap, unless it is the only
    /// bootstrap node: then it continues that log. With `None`, it takes no part, and keeps its
    /// log.
    pub bootstrap: Option<u64>,
    /// The index of the list of members that Kubernetes has a copy of. The voters only change while
    /// that is the newest list. Names wouldn't do: an earlier list may have had the same voters.
    pub published_index: u64,
    /// Nodes that must not get a vote, because they have left or lost the Raft log.
    pub absent: BTreeSet<NodeId>,
    /// The voters of a new cluster.
    ///
    /// Must be empty on a node that had the Raft log of this cluster before, and lost it.
    /// Otherwise, it could elect a leader together with a node that doesn't know the newest voters.
    pub bootstrap_nodes: BTreeSet<NodeId>,
    /// Nodes that should vote if they can, for example those of the control plane.
    pub preferred: BTreeSet<NodeId>,
}

impl ConfiguredNodes {
    /// Returns true if a file lists the nodes, and false if they find each other through Kubernetes.
    pub(crate) fn are_listed(&self) -> bool {
        self.voter_choice.is_none()
    }

    /// Returns the voters of a new cluster.
    pub fn bootstrap_nodes(&self) -> &BTreeSet<NodeId> {
        self.voter_choice.as_ref().map_or(&self.ids, |choice| &choice.bootstrap_nodes)
    }
}

impl From<Vec<NodeId>> for ConfiguredNodes {
    fn from(ids: Vec<NodeId>) -> Self {
        Self { ids: ids.into_iter().collect(), voter_choice: None }
    }
}

/// A command that the leader writes to the Raft log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ClusterCommand {
    /// Moves a VIP to a process.
    Handover {
        /// The VIP, or the first one of its group.
        vip: IpAddr,
        /// The process that should hold the VIP.
        to: RunId,
        /// The node that runs the process `to`.
        node: NodeId,
        /// The node on which the user has typed the command.
        ordered_by: NodeId,
    },
    /// Cordons or uncordons a node.
    SetCordon {
        /// The node that VIPs should stay away from, or may return to.
        node: NodeId,
        /// False to uncordon.
        is_cordoned: bool,
    },
    /// Changes which nodes serve which clients of a VIP.
    ChangeSlots(Vec<SpreadChange>),
}

impl fmt::Display for ClusterCommand {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{self:?}")
    }
}

/// A request from one member to another.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[allow(clippy::large_enum_variant)] // nearly all requests are of the largest kind
pub enum ConsensusRequest {
    /// Asks for the member's state. Used before there is a list of members, and before that list
    /// changes.
    GetMemberInfo,
    /// A request for openraft. The number is a fingerprint of all voters according to the sender's
    /// list of members, if the receiver is one of them. See
    /// `membership_rules::voters_fingerprint_for`.
    Raft(Option<u64>, RaftRequest),
    /// Asks the leader to write a command to the Raft log.
    Write(ClusterCommand),
    /// Asks for the result of the Raft log, if that is newer than this entry.
    GetDecisions(Option<LogId>),
}

/// A request from one openraft to another.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[allow(clippy::large_enum_variant)] // snapshots are rare, and few of these exist at a time
pub enum RaftRequest {
    /// A heartbeat, or new entries.
    Append(AppendEntriesRequest),
    /// Asks for the member's vote in an election.
    Vote(VoteRequest),
    /// Asks whether the member would give its vote, without starting a term.
    PreVote(VoteRequest),
    /// For a member that lacks entries which the leader has purged.
    Snapshot(Vote, SnapshotMeta, super::ClusterState),
}

/// Answers a [`ConsensusRequest`].
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum ConsensusResponse {
    /// Answers [`ConsensusRequest::GetMemberInfo`].
    MemberInfo(MemberInfo),
    /// Answers [`RaftRequest::Append`].
    Append(AppendEntriesResponse),
    /// Answers [`RaftRequest::Vote`] and [`RaftRequest::PreVote`].
    Vote(VoteResponse),
    /// Answers [`RaftRequest::Snapshot`].
    Snapshot(SnapshotResponse),
    /// This member hasn't received the whole Raft log yet, and the nodes in its configuration are
    /// not the sender's voters.
    DifferentMembers,
    /// Answers `Write`: the command's log entry, or why it wasn't written.
    Written(Result<EntryId, WriteError>),
    /// The member can't or won't answer, for this reason.
    Refused(String),
    /// Answers `GetDecisions`, and names the leader that the member follows.
    Decisions(Option<AppliedState>, Option<NodeId>),
}

/// What a node reports about itself while the list of members is created or changed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberInfo {
    /// The voters in the node's list. Empty until its Raft log has caught up.
    pub voters: BTreeSet<NodeId>,
    /// The node is about to stop, and wants no vote.
    pub is_leaving: bool,
    /// The node's Raft log has contained all committed entries at least once.
    pub caught_up: bool,
    /// The node follows a leader, or is one that a quorum follows.
    pub has_leader: bool,
    /// Another node that had a Raft log when the reporting node, which has none, met it.
    pub awaited_log: Option<NodeId>,
    /// The last entry in the node's Raft log, if it has any.
    pub last_entry: Option<LogId>,
    /// Fingerprint of the ids in the node's configuration.
    pub configured_fingerprint: u64,
    /// Fingerprint of the voters of a new cluster, if those are chosen. See [`VoterChoice`].
    pub bootstrap_nodes_fingerprint: Option<u64>,
    /// The longest lease that a session with the node may have.
    pub longest_lease: Duration,
}

impl MemberInfo {
    /// Returns true if `id` is the only voter in the node's list of members.
    pub(crate) fn has_only_voter(&self, id: &NodeId) -> bool {
        self.voters.len() == 1 && self.voters.contains(id)
    }

    /// Returns the term and the leader of the last entry in the node's Raft log.
    pub(crate) fn last_writer(&self) -> Option<&LeaderId> {
        self.last_entry.as_ref().map(|entry| &entry.leader_id)
    }

    /// Returns the fingerprint of the only voters that the node accepts before it has the Raft log.
    pub(crate) fn accepted_voters(&self) -> u64 {
        self.bootstrap_nodes_fingerprint.unwrap_or(self.configured_fingerprint)
    }
}
