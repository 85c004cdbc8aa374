//! The commands in the log, the requests between members, and openraft's types.

pub use kube_vip_holds::{Assignment, ConsensusView, EntryId, MemberList, NodeId};
use kube_vip_sys::runtime::SmolRuntime;
use kube_vip_common::spread::SpreadChange;
pub use openraft::ServerState;
use openraft::alias;
use openraft::impls::leader_id_adv;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::IpAddr;

openraft::declare_raft_types!(
    pub TypeConfig:
        D = LoggedCommand,
        R = (),
        NodeId = NodeId,
        Node = (),
        Term = u64,
        LeaderId = LeaderId,
        AsyncRuntime = SmolRuntime,
);

/// Term and node. They are totally ordered, so two nodes can win the same term one after the other.
pub type LeaderId = leader_id_adv::LeaderId<u64, NodeId>;
/// Term, node, and whether a majority has granted the vote.
pub type Vote = alias::VoteOf<TypeConfig>;
/// Leader and index of a log entry.
pub type LogId = alias::LogIdOf<TypeConfig>;
/// A log entry: blank, a command, or a list of members.
pub type LogEntry = alias::EntryOf<TypeConfig>;
pub type Membership = openraft::Membership<NodeId, ()>;
/// The members, and the log entry that they come from.
pub type StoredMembership = alias::StoredMembershipOf<TypeConfig>;
/// The last log entry in a snapshot, and the members at that point.
pub type SnapshotMeta = alias::SnapshotMetaOf<TypeConfig>;
pub type RaftSnapshot = alias::SnapshotOf<TypeConfig, super::ClusterState>;
pub type RaftMetrics = openraft::RaftMetrics<TypeConfig>;
/// A member can't be reached.
pub type Unreachable = openraft::errors::Unreachable<TypeConfig>;
pub type RPCError = openraft::errors::RPCError<TypeConfig>;
pub type StreamingError = openraft::errors::StreamingError<TypeConfig>;
/// A heartbeat, or new log entries.
pub type AppendEntriesRequest = openraft::raft::AppendEntriesRequest<TypeConfig>;
pub type AppendEntriesResponse = openraft::raft::AppendEntriesResponse<TypeConfig>;
/// Asks for a vote, or (pre-vote) whether the member would give it.
pub type VoteRequest = openraft::raft::VoteRequest<TypeConfig>;
pub type VoteResponse = openraft::raft::VoteResponse<TypeConfig>;
pub type SnapshotResponse = openraft::raft::SnapshotResponse<TypeConfig>;

/// The nodes that should belong to the cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ConfiguredNodes {
    pub ids: BTreeSet<NodeId>,
    /// `None`: all of them vote.
    pub voter_choice: Option<VoterChoice>,
}

/// How the leader chooses the voters. The other nodes hold addresses without a vote.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct VoterChoice {
    /// The voters of a new cluster.
    ///
    /// Must be empty on a node that had the log of this cluster before, and lost it. Otherwise, it
    /// could elect a leader together with a node that doesn't know the newest voters.
    pub founders: BTreeSet<NodeId>,
    /// Nodes that should vote if they can, for example those of the control plane.
    pub preferred: BTreeSet<NodeId>,
}

impl ConfiguredNodes {
    /// Returns the voters of a new cluster.
    pub fn founders(&self) -> &BTreeSet<NodeId> {
        self.voter_choice.as_ref().map_or(&self.ids, |choice| &choice.founders)
    }
}

impl From<Vec<NodeId>> for ConfiguredNodes {
    fn from(ids: Vec<NodeId>) -> Self {
        Self { ids: ids.into_iter().collect(), voter_choice: None }
    }
}

/// A command that the leader writes to the log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ClusterCommand {
    /// Assigns addresses to a node.
    Assign {
        addresses: Vec<IpAddr>,
        to: NodeId,
        /// The random number of the daemon's process that should hold them.
        run: u64,
        reason: AssignmentReason,
    },
    /// These addresses were removed from the configuration.
    RemoveAddresses(Vec<IpAddr>),
    /// Cordons or uncordons a node.
    SetCordon { node: NodeId, is_cordoned: bool },
    /// Gives all nodes a new configuration file.
    ChangeConfig(ConfigChange),
    /// Ends the trial of the configuration from log entry `id`.
    EndTrial {
        id: EntryId,
        /// Why all nodes return to the previous configuration. `None`: they keep the new one.
        failed: Option<String>,
    },
    /// The node that requested this command holds these addresses.
    ConfirmHolds(Vec<HoldReport>),
    /// Changes which nodes serve which clients of an address.
    ChangeSlots(Vec<SpreadChange>),
}

/// What the holder of an address reports.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HoldReport {
    pub address: IpAddr,
    /// The assignment under which it holds the address.
    pub assignment: EntryId,
    /// For how many seconds it has held the address.
    pub held_secs: u64,
    /// For how many ms no node held it before, if another node had it earlier.
    pub outage_ms: Option<u32>,
}

/// A new configuration file for all nodes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConfigChange {
    pub text: String,
    /// The previous configuration. All nodes return to it if they can't work with the new one.
    pub previous_text: String,
}

/// Why an address was assigned to a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum AssignmentReason {
    /// No node had it before.
    First,
    /// A user moved it on the command line.
    Order,
    /// The configuration prefers this node.
    Preferred,
    /// The holder couldn't serve it any more.
    Unfit,
    Cordoned,
    Silent,
    /// The holder was lost, and the node took the address over without an assignment. This one
    /// records it.
    TookOver,
    /// The same after the holder was stopped.
    Stopped,
    /// The other addresses of its group are there.
    Together,
    /// A reason that only newer versions know.
    #[serde(other)]
    Unknown,
}

impl AssignmentReason {
    /// Returns true if the address moved because its holder failed.
    pub fn is_failure(self) -> bool {
        matches!(self, Self::Unfit | Self::Silent | Self::TookOver)
    }

    /// Describes why an address went from one node to another. `by` requested the assignment.
    pub fn describe(self, from: Option<&NodeId>, to: &NodeId, by: &NodeId) -> String {
        match (self, from) {
            (Self::Order, _) => format!("ordered with a command on {by}"),
            (Self::Unfit, Some(from)) => format!("{from} could not serve it any more"),
            (Self::Cordoned, Some(from)) => format!("{from} was cordoned"),
            (Self::TookOver, None) => Self::First.to_string(),
            (Self::TookOver, Some(from)) if from == to => "it was restarted".to_owned(),
            (Self::TookOver, Some(from)) => format!("{from} was lost"),
            (Self::Stopped, Some(from)) => format!("{from} was stopped"),
            _ => self.to_string(),
        }
    }
}

impl fmt::Display for AssignmentReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            AssignmentReason::First => "first assignment",
            AssignmentReason::Order => "ordered with a command",
            AssignmentReason::Preferred => "preferred node",
            AssignmentReason::Unfit => "the holder was unfit",
            AssignmentReason::Cordoned => "the holder was cordoned",
            AssignmentReason::Silent => "nobody held it",
            AssignmentReason::TookOver => "it took over by itself",
            AssignmentReason::Stopped => "it took over from a node that was stopped",
            AssignmentReason::Together => "the other addresses of its group are there",
            AssignmentReason::Unknown => "a newer version knows why",
        })
    }
}

/// A command in the log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LoggedCommand {
    /// Seconds since 1970, according to the leader's clock. For display only.
    pub unix_secs: u64,
    /// The node that the leader received the command from.
    pub requested_by: NodeId,
    pub command: ClusterCommand,
}

impl fmt::Display for LoggedCommand {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}", self.command)
    }
}

/// A change in the history that `status` shows.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HistoryEntry {
    /// Seconds since 1970, according to the clock of the leader at that time.
    pub unix_secs: u64,
    /// The node that requested the change, or on which a user ordered it.
    pub requested_by: NodeId,
    pub event: HistoryEvent,
    /// For how many ms no node had the address, as its new holder reported. `None` if there was no
    /// earlier holder, or no report.
    pub outage_ms: Option<u32>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum HistoryEvent {
    /// An address was assigned to another node, or to the same one again.
    Assigned {
        address: IpAddr,
        /// The node that it was assigned to before.
        from: Option<NodeId>,
        to: NodeId,
        reason: AssignmentReason,
        /// More addresses that were assigned together with this one.
        others: Vec<IpAddr>,
    },
    /// An address was removed from the configuration.
    AddressRemoved { address: IpAddr, from: NodeId },
    /// A node was cordoned or uncordoned.
    CordonSet { node: NodeId, is_cordoned: bool },
}

impl HistoryEvent {
    /// Returns from where to where, and why, this event assigned the address.
    pub fn assignment_of(
        &self,
        wanted: IpAddr,
    ) -> Option<(Option<&NodeId>, &NodeId, AssignmentReason)> {
        match self {
            Self::Assigned { address, from, to, reason, others }
                if *address == wanted || others.binary_search(&wanted).is_ok() =>
            {
                Some((from.as_ref(), to, *reason))
            }
            _ => None,
        }
    }

    /// Returns how many addresses it concerns.
    pub fn address_count(&self) -> usize {
        if let Self::Assigned { others, .. } = self { others.len() + 1 } else { 1 }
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
    /// Asks the leader to write a command to the log.
    Write(ClusterCommand),
    /// Asks if the member can use this configuration file.
    CheckConfig {
        text: String,
        /// A random number, and the names of the sender's secrets for it. See
        /// `peers::authentication`.
        nonce: [u8; 32],
        secrets: Vec<u8>,
    },
    /// Asks if the member uses the configuration from this log entry.
    HasAdoptedConfig(EntryId),
    /// Waits until this address is on the member's interface.
    AwaitAddress(IpAddr),
    /// Asks which addresses are in the member's configuration file, if it has a problem, and for a
    /// [`NodeReport`].
    GetConfigStatus,
    /// Waits until the member's kernel has this version of the slots for `spread`.
    AwaitSlots(u64),
    /// A request that only newer versions know. Refused.
    #[serde(other)]
    Unknown,
}

/// A request from one openraft to another.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[allow(clippy::large_enum_variant)] // snapshots are rare, and few of these exist at a time
pub enum RaftRequest {
    Append(AppendEntriesRequest),
    Vote(VoteRequest),
    PreVote(VoteRequest),
    Snapshot(Vote, SnapshotMeta, super::ClusterState),
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum ConsensusResponse {
    MemberInfo(MemberInfo),
    Append(AppendEntriesResponse),
    Vote(VoteResponse),
    Snapshot(SnapshotResponse),
    /// This member hasn't received the whole log yet, and the nodes in its configuration are not
    /// the sender's voters.
    DifferentMembers,
    /// Answers `Write`: the command's log entry, or why it wasn't written.
    Written(Result<EntryId, String>),
    /// The member can't or won't answer, for this reason.
    Refused(String),
    /// Answers `CheckConfig`, `AwaitAddress` and `AwaitSlots`.
    Done,
    /// Answers `CheckConfig`: the node has a configuration file of its own, in the format from
    /// before shared configurations, and keeps it.
    KeepsOwnConfig,
    /// Answers `HasAdoptedConfig`. `None`: the node is still working on it. An error: why it can't
    /// use the configuration.
    ConfigAdopted(Option<Result<(), String>>),
    ConfigStatus {
        addresses: Vec<IpAddr>,
        /// Why the node doesn't use the configuration that the members agreed on.
        problem: Option<String>,
        report: NodeReport,
    },
    /// A response that only newer versions know.
    #[serde(other)]
    Unknown,
}

/// What only the node itself knows, for `status` on the other nodes. Nothing else depends on it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeReport {
    /// The nodes that it received something from in the last seconds.
    pub connected: BTreeSet<NodeId>,
    /// Why it can't have an address now. Addresses that it can have are not listed.
    pub obstacles: BTreeMap<IpAddr, String>,
    /// For how many seconds it has had each of its addresses.
    pub held_secs: BTreeMap<IpAddr, u64>,
    /// When it last knew that an address had a holder, before this process started. In seconds
    /// since 1970.
    pub held_before_start: Option<u64>,
    /// Addresses in its configuration that have no holder, as far as it knows.
    pub without_holder: BTreeSet<IpAddr>,
}

/// What a node reports about itself while the list of members is created or changed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberInfo {
    /// Its log has contained all committed entries at least once.
    pub caught_up: bool,
    /// It follows a leader, or is one that a majority follows.
    pub has_leader: bool,
    /// The last entry in its log, if it has any.
    pub last_entry: Option<LogId>,
    /// Fingerprint of the node ids in its configuration.
    pub configured_fingerprint: u64,
    /// Fingerprint of the voters of a new cluster, if those are chosen. See [`VoterChoice`].
    pub founders_fingerprint: Option<u64>,
}

impl MemberInfo {
    /// Returns the fingerprint of the only voters that the node accepts before it has the log.
    pub fn accepted_voters(&self) -> u64 {
        self.founders_fingerprint.unwrap_or(self.configured_fingerprint)
    }
}
