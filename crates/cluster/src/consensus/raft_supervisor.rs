//! Runs openraft. Restarts it after disk errors, and if this node's log conflicts with the other
//! members' logs.

use super::membership_rules::node_set_fingerprint;
use super::raft_client::{RaftClient, RaftPeerFactory};
use super::recovery::{RecoveryAction, quorums_overlap};
use super::runtime::AsyncMutex;
use super::store::{RETAINED_LOG_ENTRIES, Raft, RaftStore};
use super::types::{
    AppendError, ClusterCommand, ConsensusRequest, ConsensusResponse, EntryId, MemberInfo, NodeId,
    RaftMetrics, RaftRequest, RaftSnapshot, ServerState, SnapshotResponse, StoredMembership, Vote,
    VoteRequest,
};
use super::{
    ConsensusSettings, ConsensusTransport, LOG_WRITE_TIMEOUT, RaftStatus, StorageError, WriteError,
    validate,
};
use kube_vip_common::log_once::LogOnce;
use kube_vip_status::RaftRole;
use kube_vip_sys::clock::Instant;
use kube_vip_sys::runtime::{self, Notify, now};
use log::{error, info, warn};
use openraft::async_runtime::Mutex as _;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::{Config, SnapshotPolicy};
use smol::future::FutureExt;
use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

/// Pause between attempts to write to a disk that returned an error.
const DISK_RETRY_INTERVAL: Duration = Duration::from_secs(5);
/// How often a node that can't write to its disk asks the others what was decided.
const BORROW_INTERVAL: Duration = Duration::from_millis(250);

/// Pause before a command that raft didn't accept is tried again.
const WRITE_RETRY_INTERVAL: Duration = Duration::from_millis(20);
/// A leader counts as lost if it was silent, or not confirmed by a quorum, for longer than this.
const LEADER_TIMEOUT: Duration = Duration::from_secs(10);

/// This node's part in the consensus, whether or not raft is running.
pub struct Consensus {
    pub(super) client: Rc<RaftClient>,
    /// Notified when other nodes are configured.
    pub(super) reconfigured: Notify,
    pub(super) longest_lease: Cell<Duration>,
    pub(super) lost_voter_timeout: Duration,
    /// This node is about to stop, and wants no vote.
    pub(super) is_leaving: Cell<bool>,
    /// The nodes that answered the last query of all members.
    pub(super) last_answered: RefCell<BTreeSet<NodeId>>,
    /// When this node last received something from a leader whose entries it has.
    last_followed: Cell<Instant>,
    raft: RefCell<Option<Raft>>,
    /// The leader according to the other members, while raft doesn't run here.
    reported_leader: RefCell<Option<NodeId>>,
    /// Serializes requests, because each is checked against the result of the one before.
    request_lock: AsyncMutex<()>,
    recovery: Cell<Option<RecoveryAction>>,
    stopping: Cell<bool>,
}

impl Consensus {
    /// Opens the state directory and starts raft on the current executor.
    ///
    /// If there is a log already, this also succeeds if the disk can't be written. Until it can,
    /// this node only reads what was agreed on.
    ///
    /// # Errors
    /// The directory can't be used.
    pub async fn start(
        settings: ConsensusSettings,
        transport: Rc<dyn ConsensusTransport>,
    ) -> Result<Rc<Self>, StorageError> {
        let store = RaftStore::open(&settings.state_dir, &settings.me)?;
        let client = Rc::new(RaftClient {
            me: settings.me,
            transport,
            store,
            configured: RefCell::new(settings.members),
            refusals: LogOnce::new(Duration::from_secs(600), 64),
            membership_wakeup: Notify::default(),
        });
        let supervisor = Rc::new(Self {
            client,
            reconfigured: Notify::default(),
            longest_lease: Cell::new(settings.longest_lease),
            lost_voter_timeout: settings.lost_voter_timeout,
            is_leaving: Cell::new(false),
            last_answered: RefCell::default(),
            last_followed: Cell::new(now() - LEADER_TIMEOUT),
            raft: RefCell::default(),
            reported_leader: RefCell::default(),
            request_lock: AsyncMutex::new(()),
            recovery: Cell::default(),
            stopping: Cell::new(false),
        });
        // With an existing log, this node can work before raft runs. So `keep_running` starts raft
        // later, and it may wait for the disk.
        if supervisor.client.store.is_empty() && supervisor.client.has_current_log() {
            supervisor.start_raft().await?;
        }
        runtime::spawn(supervisor.clone().keep_running());
        runtime::spawn(supervisor.clone().maintain_membership());
        Ok(supervisor)
    }

    /// Writes the state to the disk and starts raft with it.
    async fn start_raft(&self) -> Result<(), StorageError> {
        let store = &self.client.store;
        store.save_all().await?;
        let new_raft = || {
            let config = raft_config(self.can_lead());
            Raft::new(
                self.client.me.clone(),
                config,
                RaftPeerFactory(self.client.clone()),
                store.clone(),
                store.clone(),
            )
        };
        let raft = match new_raft().await {
            Ok(raft) => raft,
            Err(error) => {
                error!(
                    "the log in the state directory is inconsistent ({error}): discarding it and copying the other nodes' log"
                );
                store.reset();
                store.save_all().await?;
                new_raft().await.map_err(|error| StorageError::Raft(error.to_string()))?
            }
        };
        self.raft.replace(Some(raft));
        store.notify_change();
        Ok(())
    }

    /// Starts raft whenever it isn't running, until this node stops.
    async fn keep_running(self: Rc<Self>) {
        while !self.stopping.get() {
            let Some(raft) = self.raft.borrow().clone() else {
                self.start_raft_or_wait().await;
                continue;
            };
            self.watch_raft(&raft).await;
            self.raft.replace(None);
            self.client.store.notify_change();
        }
    }

    /// Returns false if there is no bootstrap to take part in, or the disk can't be written.
    async fn enter_bootstrap(&self) -> bool {
        let bootstrap =
            self.client.configured.borrow().voter_choice.as_ref().and_then(|it| it.bootstrap);
        if bootstrap.is_some() && !self.client.has_current_log() {
            self.recovery.take();
            self.client.store.enter_bootstrap(bootstrap, self.client.bootstraps_alone()).await;
        }
        self.client.has_current_log()
    }

    async fn start_raft_or_wait(&self) {
        if !self.enter_bootstrap().await {
            return self.reconfigured.wait().or(runtime::sleep(DISK_RETRY_INTERVAL)).await;
        }
        let (store, voters) = (&self.client.store, self.voters_after_recovery());
        let action = self.recovery.take();
        // The log or the configuration may have changed since this was ordered.
        match (&action, store.newest_membership()) {
            (Some(RecoveryAction::StartLog), None) => {
                store.create_log(&self.client.configured.borrow())
            }
            (Some(RecoveryAction::CopyFromOthers), _) => store.reset(),
            (Some(RecoveryAction::ContinueLog), Some(list))
                if quorums_overlap(list.membership(), &voters) =>
            {
                store.continue_log(&voters).await
            }
            (Some(RecoveryAction::GoOnWithout { voters, .. }), list) => {
                if list.is_none() {
                    store.create_log(&self.client.configured.borrow());
                }
                store.go_on_with(voters).await
            }
            _ => {}
        }
        let was_writable = self.client.store.is_writable();
        match self.start_raft().await {
            Ok(()) if was_writable => {}
            Ok(()) => {
                info!("the disk works again: this node takes part in the cluster's decisions again")
            }
            Err(why) => {
                if was_writable {
                    warn!(
                        "{why}: this node takes no part in the cluster's decisions until this works"
                    );
                }
                let _ = runtime::timeout(DISK_RETRY_INTERVAL, self.borrow_decisions()).await;
                return;
            }
        }
        if action.is_some_and(|action| action != RecoveryAction::CopyFromOthers)
            && let Some(raft) = self.raft()
        {
            // the others wait for this election. It only fails if raft has ended again
            let _ = raft.trigger().elect(true).await;
        }
    }

    /// Learns from the voters what this node can't write to its own log.
    async fn borrow_decisions(&self) {
        let RaftClient { me, transport, store, .. } = &*self.client;
        loop {
            let mut leader = None;
            for voter in store.members().voters().iter().filter(|voter| *voter != me) {
                let request = ConsensusRequest::GetDecisions(store.decisions().last);
                let response =
                    transport.send_request(voter, request, transport.request_timeout()).await;
                if let Ok(ConsensusResponse::Decisions(decisions, its_leader)) = response {
                    decisions.into_iter().for_each(|decisions| store.borrow_decisions(decisions));
                    leader = leader.or(its_leader);
                }
            }
            if leader.is_some() {
                self.last_followed.set(now());
            }
            if self.reported_leader.replace(leader.clone()) != leader {
                store.notify_change();
            }
            runtime::sleep(BORROW_INTERVAL).await;
        }
    }

    async fn watch_raft(&self, raft: &Raft) {
        let mut metrics = raft.metrics();
        let mut last_view = None;
        while self.client.has_current_log() {
            let (view, has_all) = {
                let m = metrics.borrow_watched();
                if m.running_state.is_err() {
                    return;
                }
                (Some((m.state, m.current_term, m.current_leader.clone())), has_all_committed(&m))
            };
            if has_all {
                self.client.store.mark_caught_up().await;
            }
            // This call changes the metrics, so without the condition the loop would never rest.
            if raft.runtime_config().is_elect_enabled() != self.can_lead() {
                raft.runtime_config().elect(self.can_lead());
            }
            if last_view != view {
                last_view = view;
                self.client.store.notify_change();
                self.client.membership_wakeup.notify();
            }
            let is_reconfigured = async {
                self.reconfigured.wait().await;
                Ok(())
            };
            if metrics.changed().or(is_reconfigured).await.is_err() {
                return;
            }
        }
        let raft = raft.clone();
        let _ = run_to_completion(async move { raft.shutdown().await }).await;
    }

    /// Restarts raft after changing the log in this way.
    pub(crate) fn restart(&self, action: RecoveryAction) {
        self.recovery.set(Some(action));
        if let Some(raft) = self.raft() {
            runtime::spawn(async move { raft.shutdown().await }); // then `keep_running` continues
        }
    }

    /// Stops raft and waits until everything is on the disk.
    pub async fn stop(&self) {
        self.stopping.set(true);
        self.client.membership_wakeup.notify();
        if let Some(raft) = self.raft() {
            // an error means that it has ended already
            let _ = run_to_completion(async move { raft.shutdown().await }).await;
        }
        self.client.store.flush().await;
    }

    pub(crate) fn is_stopping(&self) -> bool {
        self.stopping.get()
    }

    pub(crate) fn raft(&self) -> Option<Raft> {
        self.raft.borrow().clone().filter(|_| self.client.has_current_log())
    }

    fn metrics(&self) -> Option<RaftMetrics> {
        self.raft().map(|raft| raft.metrics().borrow_watched().clone())
    }

    pub fn raft_status(&self) -> RaftStatus {
        let metrics = self.metrics().filter(|m| m.running_state.is_ok());
        let saved = self.client.store.saved().vote.as_ref().map_or(0, |vote| vote.leader_id.term);
        RaftStatus {
            role: metrics.as_ref().map_or(RaftRole::Stopped, |m| to_role(m.state)),
            term: metrics.as_ref().map_or(saved, |m| m.current_term),
            leader: metrics
                .map_or_else(|| self.reported_leader.borrow().clone(), |m| m.current_leader),
            is_disk_ok: self.client.store.is_writable(),
            has_no_log: self.client.store.is_empty(),
        }
    }

    /// Returns what this node reports about itself to the others.
    pub(crate) fn member_info(&self) -> MemberInfo {
        let (store, configured) = (&self.client.store, self.client.configured.borrow());
        let bootstrap_nodes =
            configured.voter_choice.as_ref().map(|choice| choice.bootstrap_nodes.clone());
        MemberInfo {
            voters: store.members().voters(),
            is_leaving: self.is_leaving.get(),
            caught_up: store.has_caught_up(),
            has_leader: self.has_leader(),
            awaited_log: self.awaited_log(),
            last_entry: store.saved().log.last().cloned(),
            configured_fingerprint: node_set_fingerprint(configured.ids.clone()),
            bootstrap_nodes_fingerprint: bootstrap_nodes.map(node_set_fingerprint),
            longest_lease: self.longest_lease.get(),
        }
    }

    /// Returns how long ago this node followed a leader, or was one with a quorum.
    ///
    /// An elected leader that can't commit anything doesn't count.
    pub(crate) fn leaderless_time(&self) -> Duration {
        let last_acked = |m: RaftMetrics| {
            // The only voter gets no replies, so openraft doesn't update that time.
            let is_alone = m.membership_config.voter_ids().count() == 1;
            m.last_quorum_acked.map(|acked| if is_alone { now() } else { acked.into_inner().0 })
        };
        let acked = self.metrics().filter(has_all_committed).and_then(last_acked);
        now() - acked.max(Some(self.last_followed.get())).unwrap_or_default()
    }

    /// Returns true if this node follows a leader, or is one that a quorum follows.
    pub fn has_leader(&self) -> bool {
        self.leaderless_time() < LEADER_TIMEOUT
    }

    pub(crate) fn configured_ids(&self) -> BTreeSet<NodeId> {
        self.client.configured.borrow().ids.clone()
    }

    /// Returns true if this node accepts a leader or candidate with these voters. See
    /// [`voters_fingerprint_for`](super::membership_rules::voters_fingerprint_for).
    fn accepts_voters(&self, voters: Option<u64>) -> bool {
        voters.is_none_or(|voters| {
            self.client.store.has_caught_up() || voters == self.member_info().accepted_voters()
        })
    }

    /// Returns true if this node is new, and a running node doesn't list it at its address.
    ///
    /// That node may belong to a cluster that new nodes would bootstrap a second time. Or it still
    /// accepts the machine that this one replaces, and then two machines could vote in one name.
    pub(crate) fn must_stay_out(&self) -> bool {
        !self.client.store.has_caught_up() && self.client.transport.may_be_refused()
    }

    /// Returns true if a candidate may lack an entry that this node had before it lost its state.
    ///
    /// This node's own log can't tell, so those of the other voters take its place. It doesn't wait
    /// for absent ones: they may be dead, and the addresses need this node's grants.
    async fn may_lack_lost_entry(&self, candidate: &VoteRequest) -> bool {
        if self.client.store.has_caught_up() {
            return false;
        }
        let answers = self.query_members().await;
        let configured = self.client.configured.borrow();
        let mut voters = configured.bootstrap_nodes().iter().filter_map(|id| answers.get(id));
        voters.any(|voter| voter.caught_up && voter.last_entry > candidate.last_log_id)
    }

    /// Returns true if this node may stand for election. Like others, it may not if it lost its
    /// state and its voters aren't the nodes in its configuration.
    fn can_lead(&self) -> bool {
        let is_configured = |list: StoredMembership| {
            node_set_fingerprint(list.voter_ids()) == self.member_info().accepted_voters()
        };
        self.client.store.has_caught_up()
            || self.client.store.newest_membership().is_some_and(is_configured)
    }

    /// Writes a command on the leader.
    pub(crate) async fn write_as_leader(
        &self,
        command: ClusterCommand,
    ) -> Result<EntryId, WriteError> {
        self.client.store.check_command(&command)?;
        let written = runtime::timeout(LOG_WRITE_TIMEOUT, self.try_write_command(command)).await;
        written.unwrap_or(Err(WriteError::Unconfirmed))
    }

    /// Writes a command. Retries while this node is the leader, because a leader accepts nothing
    /// until a quorum has answered it, for example just after its election.
    async fn try_write_command(&self, written: ClusterCommand) -> Result<EntryId, WriteError> {
        loop {
            let raft = self.raft().ok_or(WriteError::NoDisk)?;
            let written = written.clone();
            match run_to_completion(async move { raft.client_write(written).await }).await {
                Ok(Ok(answer)) => return Ok(super::cluster_state::entry_id(&answer.log_id)),
                _ if self.raft_status().leading_term() > 0 => {
                    runtime::sleep(WRITE_RETRY_INTERVAL).await
                }
                _ => return Err(WriteError::FormerLeader(self.client.me.clone())),
            }
        }
    }

    /// Answers a member's request. Refuses requests that would crash openraft.
    pub async fn handle_request(
        &self,
        from: &NodeId,
        request: ConsensusRequest,
    ) -> ConsensusResponse {
        match request {
            _ if *from == self.client.me => {
                ConsensusResponse::Refused("this request comes from the node itself".to_string())
            }
            _ if !self.client.has_current_log() => {
                ConsensusResponse::Refused("its log is outdated".to_string())
            }
            _ if self.must_stay_out() => {
                ConsensusResponse::Refused("it waits until all running nodes list it".to_string())
            }
            // A node that can't write what was agreed on doesn't count as available.
            ConsensusRequest::GetMemberInfo if self.raft().is_none() => {
                ConsensusResponse::Refused("it can't write to its disk".to_string())
            }
            ConsensusRequest::GetMemberInfo => {
                // It may have just started and be the one that others wait for, or want to leave.
                if !self.last_answered.borrow().contains(from)
                    || self.raft_status().leading_term() > 0
                {
                    self.client.membership_wakeup.notify();
                }
                ConsensusResponse::MemberInfo(self.member_info())
            }
            ConsensusRequest::GetDecisions(known) => {
                let newer = Some(self.client.store.decisions()).filter(|own| own.last > known);
                ConsensusResponse::Decisions(newer, self.metrics().and_then(|m| m.current_leader))
            }
            ConsensusRequest::Write(command) => {
                ConsensusResponse::Written(self.write_as_leader(command).await)
            }

            ConsensusRequest::Raft(voters, _) if !self.accepts_voters(voters) => {
                ConsensusResponse::DifferentMembers
            }
            ConsensusRequest::Raft(_, request) => self.forward_to_raft(from, request).await,
        }
    }

    async fn forward_to_raft(&self, from: &NodeId, request: RaftRequest) -> ConsensusResponse {
        if let RaftRequest::Vote(candidate) | RaftRequest::PreVote(candidate) = &request
            && self.may_lack_lost_entry(candidate).await
        {
            return ConsensusResponse::Refused("another voter has a newer log".to_string());
        }
        let _turn = self.request_lock.lock().await;
        let Some(raft) = self.raft() else {
            return ConsensusResponse::Refused("it can't write to its disk".to_string());
        };
        if let Some(answer) = self.refuse_request(from, &request, &raft) {
            return answer;
        }
        let answer = match request {
            RaftRequest::Append(rpc) => {
                let answer = raft.append_entries(rpc).await;
                answer.map(|answer| ConsensusResponse::Append(answer.map_err(Into::into)))
            }
            RaftRequest::Vote(rpc) => raft.vote(rpc).await.map(ConsensusResponse::Vote),
            RaftRequest::PreVote(rpc) => raft.pre_vote(rpc).await.map(ConsensusResponse::Vote),
            RaftRequest::Snapshot(vote, meta, snapshot) => raft
                .install_full_snapshot(vote, RaftSnapshot { meta, snapshot })
                .await
                .map(ConsensusResponse::Snapshot)
                .map_err(Into::into),
        };
        // A leader's heartbeats succeed even if its entries are refused, so this isn't enough.
        if matches!(answer, Ok(ConsensusResponse::Append(Ok(_))))
            && has_all_committed(&raft.metrics().borrow_watched())
        {
            self.last_followed.set(now());
        }
        answer.unwrap_or_else(|error| ConsensusResponse::Refused(error.to_string()))
    }

    /// Returns the response to a request that must not, or need not, reach openraft.
    fn refuse_request(
        &self,
        from: &NodeId,
        request: &RaftRequest,
        raft: &Raft,
    ) -> Option<ConsensusResponse> {
        let saved = self.client.store.saved();
        // openraft may know newer committed entries than the applied ones.
        let committed =
            saved.last_committed().max(raft.metrics().borrow_watched().local_committed.clone());
        answer_outvoted(request, saved.vote.as_ref()).or_else(|| {
            let reason =
                validate::check_request(from, request, &saved, committed.as_ref()).err()?;
            Some(ConsensusResponse::Refused(self.client.log_refusal(from, reason)))
        })
    }
}

/// Returns true if this node has everything that was committed before the current leader.
///
/// A leader first commits an entry of its own, which comes after all earlier ones.
fn has_all_committed(m: &RaftMetrics) -> bool {
    m.local_committed.as_ref().is_some_and(|id| id.leader_id == m.vote.leader_id)
}

/// Runs a call to openraft to its end, even if the caller stops waiting.
///
/// If a call were dropped while openraft ends, the next caller would panic
/// (`RaftInner::join_core_task`).
pub(crate) fn run_to_completion<T: 'static>(
    call: impl Future<Output = T> + 'static,
) -> runtime::JoinHandle<T> {
    runtime::spawn(call)
}

/// Returns what openraft would answer to a leader with an outdated vote. openraft itself examines
/// more than the vote first.
fn answer_outvoted(request: &RaftRequest, own: Option<&Vote>) -> Option<ConsensusResponse> {
    let own = own?;
    match request {
        RaftRequest::Append(rpc) if rpc.vote < *own => {
            Some(ConsensusResponse::Append(Err(AppendError::HigherVote(own.clone()))))
        }
        RaftRequest::Snapshot(vote, ..) if vote < own => {
            Some(ConsensusResponse::Snapshot(SnapshotResponse { vote: own.clone() }))
        }
        _ => None,
    }
}

fn to_role(state: ServerState) -> RaftRole {
    match state {
        ServerState::Leader => RaftRole::Leader,
        ServerState::Candidate => RaftRole::Candidate,
        ServerState::Follower => RaftRole::Follower,
        ServerState::Learner => RaftRole::Joining,
        ServerState::Shutdown => RaftRole::Stopped,
    }
}

/// Returns openraft's settings.
///
/// No outage waits for these times, because a lost holder is replaced without raft.
fn raft_config(can_lead: bool) -> Arc<Config> {
    Arc::new(Config {
        cluster_name: "kube-vip".to_string(),
        heartbeat_interval: 1000,
        election_timeout_min: 1500,
        election_timeout_max: 3000,
        enable_elect: can_lead,
        enable_pre_vote: Some(true),
        // A restarted leader has to be elected like any other node.
        enable_leader_restore: Some(false),
        // Allows a member that lost its state to receive the log again.
        allow_log_reversion: Some(true),
        quorum_loss_probe_interval: Some(6000),
        snapshot_policy: SnapshotPolicy::LogsSinceLast(RETAINED_LOG_ENTRIES),
        max_in_snapshot_log_to_keep: RETAINED_LOG_ENTRIES,
        max_payload_entries: 64,
        install_snapshot_timeout: 2000,
        backoff: Some("50ms 100ms 200ms ...1s".to_string()),
        api_channel_size: Some(256),
        notification_channel_size: Some(256),
        state_machine_channel_size: Some(256),
        ..Config::default()
    })
}
