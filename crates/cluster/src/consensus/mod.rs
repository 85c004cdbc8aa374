//! The Raft log that all members share, kept by openraft.
//!
//! It records what administrators have decided: the members, cordons and handovers. Only the list
//! of members is needed to keep a VIP on one node, because holders count their quorum by it. No VIP
//! waits for the Raft log when it moves.
//!
//! ```text
//! commands, membership ─▶ openraft ◀─▶ raft_client ─▶ other members
//!                           │ ▲ validate ◀──────── their requests
//!                           ▼ │
//!                          store (vote and log on disk) ─▶ cluster_state
//! ```

pub mod cluster_state; // the result of all log entries
mod error; // why something about the Raft log has failed
mod membership; // creates and updates the list of members
mod membership_rules; // decides how that list changes (pure)
mod raft_client; // sends openraft's requests to the other members
mod raft_supervisor; // runs openraft and restarts it
mod recovery; // `kube-vip node recover`
pub mod runtime; // tasks, timers and channels for openraft
pub mod store; // the state directory on disk
pub mod types; // commands, requests and openraft's types
mod validate; // rejects data that would crash openraft

pub use cluster_state::ClusterState;
pub use error::{RecoveryError, RequestError, StorageError, WriteError};
pub use raft_supervisor::Consensus;
pub use recovery::RecoveryAction;
pub use store::RemovalEvidence;
pub use types::{
    ClusterCommand, ConfiguredNodes, ConsensusRequest, ConsensusResponse, MemberInfo, VoterChoice,
};

use kube_vip_holds::{EntryId, Instant, Members, NodeId};
use kube_vip_status::RaftRole;
use kube_vip_sys::runtime::{LocalFuture, now, sleep};
use kube_vip_sys::state_writer::StateWriter;
use log::{info, warn};
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;
use store::Removal;

/// How long to wait until a quorum has confirmed a command. It may still be executed later.
const LOG_WRITE_TIMEOUT: Duration = Duration::from_secs(5);
/// A new leader is elected within this time, even if the first attempt fails.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(8);
/// Pause between two attempts to write a command during an election.
const COMMAND_RETRY_INTERVAL: Duration = Duration::from_millis(200);
/// Without a leader for longer than this, the members are stuck.
const STUCK_TIMEOUT: Duration = Duration::from_secs(60);
/// The usual [`ConsensusSettings::lost_voter_timeout`]. Large servers need several minutes to
/// restart.
pub const LOST_VOTER_TIMEOUT: Duration = Duration::from_mins(10);

/// What [`Consensus::start`] needs to know.
#[derive(Clone, Debug)]
pub struct ConsensusSettings {
    /// This node's id, one of `members`.
    pub me: NodeId,
    /// All nodes in the configuration, including this one.
    pub members: ConfiguredNodes,
    /// Writes the vote, the Raft log and the snapshot to the state directory.
    pub state_writer: StateWriter,
    /// The longest lease that a session may have. The list of members changes more slowly than this.
    pub longest_lease: Duration,
    /// If the leader chooses the voters, it replaces one that has been silent for this long.
    pub lost_voter_timeout: Duration,
}

/// Sends requests to the other members.
pub trait ConsensusTransport {
    /// Sends a request to one member and waits up to `limit` for the response.
    fn send_request(
        &self,
        to: &NodeId,
        request: ConsensusRequest,
        limit: Duration,
    ) -> LocalFuture<Result<ConsensusResponse, RequestError>>;

    /// Returns how long a running member may need to answer: one lease.
    fn request_timeout(&self) -> Duration;

    /// Returns true if a running node refuses this one because their files list other nodes or
    /// addresses, or if that isn't known yet.
    fn may_be_refused(&self) -> bool {
        false
    }

    /// Returns true if a node has a working connection to this one, or refuses one.
    fn is_running(&self, _: &NodeId) -> bool {
        false
    }
}

/// The state of Raft on this node, for `status`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RaftStatus {
    /// `Stopped` while openraft doesn't run, and `Joining` for a learner.
    pub role: RaftRole,
    /// The current term, or the last saved one while openraft doesn't run.
    pub term: u64,
    /// `None` while this node knows no leader.
    pub leader: Option<NodeId>,
    /// True if the vote and the Raft log can be written to the disk.
    pub is_disk_ok: bool,
    /// True until this node has written or received its first entry.
    pub has_no_log: bool,
}

impl RaftStatus {
    /// Returns the term in which this node is the leader, or 0 if it isn't.
    pub fn leading_term(&self) -> u64 {
        if self.role == RaftRole::Leader { self.term } else { 0 }
    }
}

impl Consensus {
    /// Returns the newest list of members, committed or not. It is empty until this node has the
    /// Raft log, and after it was removed.
    pub fn members(&self) -> Members {
        // A removed node gets an empty list, with which it holds no VIP. Otherwise, removed nodes
        // could form a second quorum. See docs/safety.md, "A node that learns of its removal holds
        // no VIP".
        if self.removed_by().is_some() {
            return Members::default();
        }

        let client = &self.client;
        // A Raft log from an earlier bootstrap is normally not used. The exception is a node that
        // is the only voter of the new bootstrap: it is about to continue its old log, and keeps
        // its VIPs in the meantime.
        let may_use = client.has_current_log() || client.bootstraps_alone();
        if may_use { client.store.members() } else { Members::default() }
    }

    /// Records that `node` has a Raft log, if this node has none yet. This node then starts no new
    /// cluster while that log may exist, because `node` may go on running the old cluster even when
    /// it can't be reached.
    ///
    /// Does nothing if the nodes find each other through Kubernetes, because Kubernetes then names
    /// the nodes that may start a cluster.
    pub fn record_log_met(&self, node: &NodeId) {
        let store = &self.client.store;
        let are_nodes_listed = self.client.configured.borrow().are_listed();
        if are_nodes_listed && store.is_empty() && self.awaited_log().is_none() {
            info!("{node} already has a cluster; waiting for a copy of its Raft log");
            store.record_log_met(node.clone());
        }
    }

    /// Returns the node that [`Self::record_log_met`] has recorded as having a Raft log. Returns
    /// `None` as soon as this node has a log of its own.
    pub fn awaited_log(&self) -> Option<NodeId> {
        let saved = self.client.store.saved();
        if saved.log.is_empty() { saved.met_log_of.clone() } else { None }
    }

    /// Handles a refusal by `node`, whose configuration doesn't list this node at its address. If
    /// the `evidence` is convincing, records that this node was removed from the cluster.
    ///
    /// A refusal alone may be a mistake in one file. The `evidence` shows that the cluster has gone
    /// on without this node, which will never receive a log entry about its removal.
    pub fn record_exclusion(&self, node: &NodeId, evidence: RemovalEvidence) {
        if let RemovalEvidence::NewerList { term } = evidence
            && !validate::is_valid_term(term)
        {
            return;
        }

        // Only believe the voters of this node's cluster. A machine that is about to be added may
        // still run in another cluster, whose newer list of members says nothing about this node.
        let store = &self.client.store;
        if !store.members().has_vote(node) {
            return;
        }

        if self.removed_by().is_none() && store.saved().is_convincing(evidence) {
            warn!(
                "{node} reports that this node was removed from the cluster, so this node can't hold VIPs"
            );
            store.set_removal(Some(Removal { told_by: node.clone(), evidence }));
        }
    }

    /// Records that `node` has accepted this node's connection. Cancels this node's removal if it
    /// was based on a report by `node` that another machine runs under this node's name.
    pub fn record_acceptance(&self, node: &NodeId) {
        let refuted = Removal { told_by: node.clone(), evidence: RemovalEvidence::Namesake };
        let store = &self.client.store;
        if store.saved().removal == Some(refuted) {
            store.set_removal(None);
        }
    }

    /// Returns the node that has told this one of its removal, until it is a member again.
    pub fn removed_by(&self) -> Option<NodeId> {
        let saved = self.client.store.saved();
        saved.current_removal().map(|removal| removal.told_by.clone())
    }

    /// Returns the bootstrap that the Raft log belongs to, and the index and the voters of the last
    /// committed list of members.
    ///
    /// The list is `None` until the Raft log has caught up. Its voters are empty during a change.
    pub fn log_summary(&self) -> (Option<u64>, Option<(u64, BTreeSet<NodeId>)>) {
        let store = &self.client.store;
        let list = store.decisions().members;
        let voters = match list.membership().get_joint_config().as_slice() {
            [voters] => voters.clone(),
            _ => BTreeSet::new(),
        };

        let committed = store.has_caught_up().then_some((types::entry_index(&list), voters));
        (store.saved().bootstrap, committed)
    }

    /// Returns the result of all committed log entries, also of those that only other members could
    /// write to their disks.
    pub fn state(&self) -> Rc<ClusterState> {
        self.client.store.decisions().state
    }

    /// Waits until [`members`](Self::members), [`state`](Self::state) or
    /// [`raft_status`](Self::raft_status) may have changed since the last call. Only one task may
    /// use it.
    pub async fn wait_for_change(&self) {
        self.client.store.wait_for_change().await;
    }

    /// Returns true if this node has the Raft log and needs no vote. See [`VoterChoice`].
    pub fn is_permanent_learner(&self) -> bool {
        !self.client.configured.borrow().are_listed()
            && self.members().others.contains(&self.client.me)
    }

    /// Writes a command to the Raft log and waits until a quorum has it. If another node is the
    /// leader, the command is sent there.
    ///
    /// # Errors
    /// There is no leader, or no quorum answered.
    pub async fn write_command(&self, command: ClusterCommand) -> Result<EntryId, WriteError> {
        let leader = self.raft_status().leader.ok_or(WriteError::NoLeader)?;
        if leader == self.client.me {
            return self.write_as_leader(command).await;
        }

        let request = ConsensusRequest::Write(command);
        match self.client.transport.send_request(&leader, request, LOG_WRITE_TIMEOUT).await? {
            ConsensusResponse::Written(result) => result,
            _ => Err(WriteError::UnexpectedResponse(leader)),
        }
    }

    /// Does the same as [`write_command`](Self::write_command), but retries until an election
    /// should be over. Only for commands that may be written twice.
    ///
    /// # Errors
    /// The error of the last attempt.
    pub async fn write_with_retry(&self, command: ClusterCommand) -> Result<EntryId, WriteError> {
        let deadline = now() + ELECTION_TIMEOUT;
        loop {
            match self.write_command(command.clone()).await {
                Err(_) if now() < deadline => sleep(COMMAND_RETRY_INTERVAL).await,
                done => return done,
            }
        }
    }

    /// Sets the configured nodes after a reload.
    ///
    /// The leader adapts the list of members, one node at a time, as soon as a quorum has the
    /// same nodes configured.
    pub fn set_configured_members(&self, members: impl Into<ConfiguredNodes>) {
        self.client.configured.replace(members.into());
        self.reconfigured.notify();
        self.client.store.notify_change();
        self.client.membership_wakeup.notify();
    }

    /// Announces that this node is about to stop, so that a leader that chooses the voters gives
    /// its vote to another node. Returns how long that takes at most.
    pub fn give_up_vote(&self) -> Duration {
        self.is_leaving.set(true);
        self.client.membership_wakeup.notify();
        // Allow for the pause before each change of the voters, and for a new leader's election.
        self.longest_lease.get() * 3 + ELECTION_TIMEOUT
    }

    /// Returns true if this node has a vote neither in the newest list of members, nor in the committed one.
    pub fn has_given_up_vote(&self) -> bool {
        let me = &self.client.me;
        let committed = self.client.store.decisions().members;
        !self.members().has_vote(me) && committed.voter_ids().all(|id| id != *me)
    }

    /// Changes [`ConsensusSettings::longest_lease`].
    pub fn set_longest_lease(&self, lease: Duration) {
        self.longest_lease.set(lease);
    }

    /// Returns true if there has been no working leader for so long that [`recover`](Self::recover)
    /// is needed. Only the time after `quorum_since` counts, which is the instant since which a
    /// quorum of the members has been running.
    pub fn is_stuck(&self, quorum_since: Instant) -> bool {
        self.leaderless_time().min(now() - quorum_since) > STUCK_TIMEOUT
    }
}
