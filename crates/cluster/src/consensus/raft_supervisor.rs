//! Runs openraft. Restarts it after disk errors, and if this node's Raft log conflicts with the
//! other members' logs.

use super::membership_rules::node_set_fingerprint;
use super::raft_client::{RaftClient, RaftPeerFactory};
use super::recovery::{RecoveryAction, quorums_overlap};
use super::runtime::{AsyncMutex, RaftInstant};
use super::store::{RETAINED_LOG_ENTRIES, Raft, RaftStore};
use super::types::{
    AppendError, ClusterCommand, ConsensusRequest, ConsensusResponse, EntryId, MemberInfo, NodeId,
    RaftMetrics, RaftRequest, RaftSnapshot, ServerState, SnapshotResponse, TypeConfig, Vote,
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
use log::{error, warn};
use openraft::async_runtime::Mutex as _;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::RaftError;
use openraft::{Config, ConfigError, SnapshotPolicy};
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

/// Pause before a command that Raft didn't accept is tried again.
const WRITE_RETRY_INTERVAL: Duration = Duration::from_millis(20);
/// A leader counts as lost if it was silent, or not confirmed by a quorum, for longer than this.
const LEADER_TIMEOUT: Duration = Duration::from_secs(10);

/// Refused data of a member is logged again if the reason hasn't occurred for this long.
const REFUSAL_LOG_INTERVAL: Duration = Duration::from_mins(10);
const MAX_LOGGED_REFUSALS: usize = 64;

/// The part of openraft's metrics whose changes other tasks wait for.
#[derive(PartialEq)]
struct ElectionState {
    role: ServerState,
    term: u64,
    leader: Option<NodeId>,
}

impl From<&RaftMetrics> for ElectionState {
    fn from(metrics: &RaftMetrics) -> Self {
        Self {
            role: metrics.state,
            term: metrics.current_term,
            leader: metrics.current_leader.clone(),
        }
    }
}

/// This node's part in the consensus, whether or not Raft is running.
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
    /// When this node last received something from a leader whose entries it has, or was one.
    last_followed: Cell<Instant>,
    raft: RefCell<Option<Raft>>,
    /// The leader according to the other members, while Raft doesn't run here.
    reported_leader: RefCell<Option<NodeId>>,
    /// Serializes requests, because each is checked against the result of the one before.
    request_lock: AsyncMutex<()>,
    recovery: Cell<Option<RecoveryAction>>,
    stopping: Cell<bool>,
}

impl Consensus {
    /// Opens the state directory and starts Raft on the current executor.
    ///
    /// If there is a Raft log already, this also succeeds if the disk can't be written. Until it
    /// can, this node only reads what was agreed on.
    ///
    /// # Errors
    /// The directory can't be used.
    pub async fn start(
        settings: ConsensusSettings,
        transport: Rc<dyn ConsensusTransport>,
    ) -> Result<Rc<Self>, StorageError> {
        let store = RaftStore::open(settings.state_writer, &settings.me).await?;
        let client = Rc::new(RaftClient {
            me: settings.me,
            transport,
            store,
            configured: RefCell::new(settings.members),
            refusals: LogOnce::new(REFUSAL_LOG_INTERVAL, MAX_LOGGED_REFUSALS),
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

        // A node without a Raft log starts Raft here, so that a disk error fails the start. A node
        // that has a log can work before Raft runs, and leaves the start of Raft to `keep_running`,
        // which retries until the disk can be written.
        if supervisor.client.store.is_empty() && supervisor.client.has_current_log() {
            supervisor.start_raft().await?;
        }
        runtime::spawn(supervisor.clone().keep_running());
        runtime::spawn(supervisor.clone().maintain_membership());
        Ok(supervisor)
    }

    /// Writes the state to the disk and starts Raft with it.
    async fn start_raft(&self) -> Result<(), StorageError> {
        let store = &self.client.store;
        store.save_all().await?;

        let raft = match self.new_raft().await {
            Ok(raft) => raft,
            Err(error) => {
                error!(
                    "the Raft log in the state directory is inconsistent ({error}); discarding it and copying the other nodes' log"
                );
                store.reset();
                store.save_all().await?;
                self.new_raft().await.map_err(|error| StorageError::Raft(error.to_string()))?
            }
        };

        self.raft.replace(Some(raft));
        store.notify_change();
        Ok(())
    }

    async fn new_raft(&self) -> Result<Raft, RaftError<TypeConfig, ConfigError>> {
        let config = raft_config(self.can_lead());
        let network = RaftPeerFactory(self.client.clone());
        let log_store = self.client.store.clone();
        let state_machine = self.client.store.clone();
        Raft::new(self.client.me.clone(), config, network, log_store, state_machine).await
    }

    /// Starts Raft whenever it isn't running, until this node stops.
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

    /// Moves this node to the bootstrap (the start of a new cluster) that Kubernetes names, if its
    /// Raft log belongs to another one. Cancels any recovery that was ordered for the old log.
    async fn enter_bootstrap(&self) {
        let bootstrap = self
            .client
            .configured
            .borrow()
            .voter_choice
            .as_ref()
            .and_then(|choice| choice.bootstrap);
        if bootstrap.is_some() && !self.client.has_current_log() {
            self.recovery.set(None);
            self.client.store.enter_bootstrap(bootstrap, self.client.bootstraps_alone()).await;
        }
    }

    /// Tries once to start Raft. After a failure, returns when the next attempt is due.
    async fn start_raft_or_wait(&self) {
        self.enter_bootstrap().await;
        if !self.client.has_current_log() {
            // Either Kubernetes names no bootstrap for this node, or `enter_bootstrap` couldn't
            // write to the disk.
            self.reconfigured.wait().or(runtime::sleep(DISK_RETRY_INTERVAL)).await;
            return;
        }

        let recovery = self.recovery.take();
        if let Some(action) = &recovery {
            self.apply_recovery(action).await;
        }

        if let Err(why) = self.start_raft().await {
            // The node reports a disk that fails, whichever file has shown that.
            if self.client.store.is_writable() {
                warn!("{why}. This node stays out of Raft, and keeps trying");
            }
            // Until the next attempt is due, learn the cluster's decisions from the other voters.
            let _ = runtime::timeout(DISK_RETRY_INTERVAL, self.poll_decisions()).await;
            return;
        }

        let should_lead = recovery.is_some_and(|action| action != RecoveryAction::CopyFromOthers);
        if should_lead && let Some(raft) = self.raft() {
            // Start an election at once, because the other nodes need this node as their leader to
            // receive the recovered log. The call only fails if Raft has ended again.
            let _ = raft.trigger().elect(true).await;
        }
    }

    /// Changes the Raft log while Raft is stopped.
    ///
    /// Checks the conditions of the `action` again, because the Raft log or the configuration may
    /// have changed since it was ordered.
    async fn apply_recovery(&self, action: &RecoveryAction) {
        debug_assert!(self.raft.borrow().is_none(), "openraft would miss the change");
        let store = &self.client.store;
        let list = store.newest_membership();

        match action {
            RecoveryAction::StartLog => {
                if list.is_none() {
                    store.create_log(&self.client.configured.borrow());
                }
            }
            RecoveryAction::CopyFromOthers => store.reset(),
            RecoveryAction::ContinueLog => {
                let voters = self.voters_after_recovery();
                if list.is_some_and(|list| quorums_overlap(list.membership(), &voters)) {
                    store.continue_log(&voters).await;
                }
            }
            RecoveryAction::GoOnWithout { .. } if list.is_none() => {
                let configured = self.client.configured.borrow().clone();
                store.go_on_from_nothing(&configured).await;
            }
            RecoveryAction::GoOnWithout { voters, .. } => store.go_on_with(voters).await,
        }
    }

    /// Keeps learning from the voters what this node can't write to its own disk. Never returns.
    async fn poll_decisions(&self) {
        loop {
            let leader = self.fetch_decisions().await;
            if leader.is_some() {
                self.last_followed.set(now());
            }

            let previous_leader = self.reported_leader.replace(leader.clone());
            if previous_leader != leader {
                self.client.store.notify_change();
            }
            runtime::sleep(BORROW_INTERVAL).await;
        }
    }

    /// Asks each other voter for newer decisions. Returns the first leader that any of them names.
    async fn fetch_decisions(&self) -> Option<NodeId> {
        let RaftClient { me, transport, store, .. } = &*self.client;
        let mut first_leader = None;

        for voter in store.members().voters().iter().filter(|voter| *voter != me) {
            let request = ConsensusRequest::GetDecisions(store.decisions().last);
            let response =
                transport.send_request(voter, request, transport.request_timeout()).await;
            let Ok(ConsensusResponse::Decisions(newer, leader)) = response else { continue };

            if let Some(decisions) = newer {
                store.borrow_decisions(decisions);
            }
            first_leader = first_leader.or(leader);
        }
        first_leader
    }

    /// Reacts to openraft's changes until it ends. Shuts it down if its Raft log becomes outdated.
    async fn watch_raft(&self, raft: &Raft) {
        let mut metrics = raft.metrics();
        let mut last_election = None;

        while self.client.has_current_log() {
            if metrics.borrow_watched().running_state.is_err() {
                return;
            }
            let election = ElectionState::from(&*metrics.borrow_watched());

            if has_all_committed(&metrics.borrow_watched()) {
                self.client.store.mark_caught_up().await;
            }
            // openraft forgets this time when the node ceases to lead.
            if let Some(last_led) = self.last_led() {
                self.last_followed.set(last_led.max(self.last_followed.get()));
            }
            // Allow or forbid this node to stand for election, but only if the setting differs.
            // Each call of `elect` changes the metrics, which would wake this loop again.
            if raft.runtime_config().is_elect_enabled() != self.can_lead() {
                raft.runtime_config().elect(self.can_lead());
            }
            if last_election.as_ref() != Some(&election) {
                last_election = Some(election);
                self.client.store.notify_change();
                self.client.membership_wakeup.notify();
            }

            let reconfigured = async {
                self.reconfigured.wait().await;
                Ok(())
            };
            let has_ended = metrics.changed().or(reconfigured).await.is_err();
            if has_ended {
                return;
            }
        }

        shut_down(raft.clone()).await;
    }

    /// Begins to shut Raft down. `keep_running` then applies `action` to the Raft log, and starts
    /// Raft again.
    pub(crate) fn restart(&self, action: RecoveryAction) {
        self.recovery.set(Some(action));
        if let Some(raft) = self.raft() {
            runtime::spawn(async move { raft.shutdown().await });
        }
    }

    /// Stops Raft and waits until everything is on the disk.
    pub async fn stop(&self) {
        self.stopping.set(true);
        self.client.membership_wakeup.notify();
        if let Some(raft) = self.raft() {
            shut_down(raft).await;
        }
        self.client.store.flush().await;
    }

    pub(crate) fn is_stopping(&self) -> bool {
        self.stopping.get()
    }

    /// Returns openraft while it runs with a Raft log that may be used.
    pub(crate) fn raft(&self) -> Option<Raft> {
        let raft = self.raft.borrow().clone()?;
        self.client.has_current_log().then_some(raft)
    }

    fn metrics(&self) -> Option<RaftMetrics> {
        self.raft().map(|raft| raft.metrics().borrow_watched().clone())
    }

    /// Returns this node's role, term and leader, also while openraft doesn't run.
    pub fn raft_status(&self) -> RaftStatus {
        let store = &self.client.store;
        let election = match self.metrics() {
            Some(metrics) if metrics.running_state.is_ok() => ElectionState::from(&metrics),
            _ => ElectionState {
                role: ServerState::Shutdown,
                term: store.saved().term(),
                leader: self.reported_leader.borrow().clone(),
            },
        };

        RaftStatus {
            role: to_role(election.role),
            term: election.term,
            leader: election.leader,
            is_disk_ok: store.is_writable(),
            has_no_log: store.is_empty(),
        }
    }

    /// Returns what this node reports about itself to the others.
    pub(crate) fn member_info(&self) -> MemberInfo {
        let store = &self.client.store;
        let configured = self.client.configured.borrow();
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
        let last_followed = self.last_followed.get();
        let last_with_leader = match self.last_led() {
            Some(last_led) => last_led.max(last_followed),
            None => last_followed,
        };
        now() - last_with_leader
    }

    /// Returns when a quorum last confirmed this node, if it is a leader that has committed an entry.
    fn last_led(&self) -> Option<Instant> {
        let metrics = self.metrics().filter(has_all_committed)?;
        let RaftInstant(acknowledged_at) = metrics.last_quorum_acked?.into_inner();

        // The only voter gets no replies, so openraft doesn't update the time.
        let is_alone = metrics.membership_config.voter_ids().count() == 1;
        Some(if is_alone { now() } else { acknowledged_at })
    }

    /// Returns true if this node follows a leader, or is one that a quorum follows.
    pub fn has_leader(&self) -> bool {
        self.leaderless_time() < LEADER_TIMEOUT
    }

    pub(crate) fn configured_ids(&self) -> BTreeSet<NodeId> {
        self.client.configured.borrow().ids.clone()
    }

    /// Returns true if this node accepts a leader or candidate whose set of voters has this
    /// `fingerprint`. The fingerprint is `None` if this node isn't one of those voters. See
    /// [`voters_fingerprint_for`](super::membership_rules::voters_fingerprint_for).
    fn accepts_voters(&self, fingerprint: Option<u64>) -> bool {
        fingerprint.is_none_or(|theirs| {
            self.client.store.has_caught_up() || theirs == self.member_info().accepted_voters()
        })
    }

    /// Returns true if this node has never had the whole Raft log, and a running node refuses its
    /// connections or hasn't been tried yet.
    ///
    /// The refusing node may belong to an existing cluster, next to which new nodes would start a
    /// second one. Or it may still accept the machine that this node replaces, and then two
    /// machines could vote in one name. See docs/safety.md, "A new node takes no part while a
    /// running node refuses it".
    pub(crate) fn must_stay_out(&self) -> bool {
        !self.client.store.has_caught_up() && self.client.transport.may_be_refused()
    }

    /// Returns true if a candidate may lack an entry that this node had before it lost its state.
    ///
    /// This node no longer knows which entries it had, so it compares the candidate's Raft log with
    /// the logs of the other voters instead. Voters that don't answer are left out: they may be
    /// dead, and this node can't grant VIPs until a leader has sent it the log.
    async fn may_lack_lost_entry(&self, candidate: &VoteRequest) -> bool {
        if self.client.store.has_caught_up() {
            return false;
        }

        let answers = self.query_members().await;
        let configured = self.client.configured.borrow();
        let mut voters = configured.bootstrap_nodes().iter().filter_map(|id| answers.get(id));
        voters.any(|voter| voter.caught_up && voter.last_entry > candidate.last_log_id)
    }

    /// Returns true if this node may stand for election.
    fn can_lead(&self) -> bool {
        if self.client.store.has_caught_up() {
            return true;
        }

        // This node hasn't caught up, so its list of members may be outdated. It only stands for
        // election if the list has the voters that the configuration expects.
        let Some(list) = self.client.store.newest_membership() else { return false };
        node_set_fingerprint(list.voter_ids()) == self.member_info().accepted_voters()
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
    async fn try_write_command(&self, command: ClusterCommand) -> Result<EntryId, WriteError> {
        loop {
            let raft = self.raft().ok_or(WriteError::NoDisk)?;
            let command = command.clone();
            let written = run_to_completion(async move { raft.client_write(command).await }).await;
            if let Ok(Ok(response)) = written {
                return Ok(super::cluster_state::entry_id(&response.log_id));
            }

            if !self.is_leader() {
                return Err(WriteError::FormerLeader(self.client.me.clone()));
            }
            runtime::sleep(WRITE_RETRY_INTERVAL).await;
        }
    }

    pub(super) fn is_leader(&self) -> bool {
        self.raft_status().leading_term() > 0
    }

    /// Answers a member's request. Refuses requests that would crash openraft.
    pub async fn handle_request(
        &self,
        from: &NodeId,
        request: ConsensusRequest,
    ) -> ConsensusResponse {
        if *from == self.client.me {
            return ConsensusResponse::Refused(
                "this request comes from the node itself".to_string(),
            );
        }
        if !self.client.has_current_log() {
            return ConsensusResponse::Refused("the peer's Raft log is outdated".to_string());
        }
        if self.must_stay_out() {
            return ConsensusResponse::Refused(
                "the peer waits until all running nodes have it in `nodes`".to_string(),
            );
        }

        match request {
            ConsensusRequest::GetMemberInfo => self.answer_member_query(from),
            ConsensusRequest::GetDecisions(last_known) => {
                let decisions = self.client.store.decisions();
                let is_newer = decisions.last > last_known;
                let leader = self.metrics().and_then(|metrics| metrics.current_leader);
                ConsensusResponse::Decisions(is_newer.then_some(decisions), leader)
            }
            ConsensusRequest::Write(command) => {
                ConsensusResponse::Written(self.write_as_leader(command).await)
            }
            ConsensusRequest::Raft(fingerprint, _) if !self.accepts_voters(fingerprint) => {
                ConsensusResponse::DifferentMembers
            }
            ConsensusRequest::Raft(_, request) => self.forward_to_raft(from, request).await,
        }
    }

    fn answer_member_query(&self, from: &NodeId) -> ConsensusResponse {
        // A node that can't write what was agreed on doesn't count as available.
        if self.raft().is_none() {
            return ConsensusResponse::Refused("the peer can't write to its disk".to_string());
        }

        // Check the list of members now. A sender that was silent may have just started, and be the
        // node that a bootstrap or a change of the list waits for. A leader checks after every
        // query, because the sender may want to give up its vote.
        let was_silent = !self.last_answered.borrow().contains(from);
        if was_silent || self.is_leader() {
            self.client.membership_wakeup.notify();
        }
        ConsensusResponse::MemberInfo(self.member_info())
    }

    /// Checks a request of another member's openraft, and lets this node's openraft answer it.
    async fn forward_to_raft(&self, from: &NodeId, request: RaftRequest) -> ConsensusResponse {
        if let RaftRequest::Vote(candidate) | RaftRequest::PreVote(candidate) = &request
            && self.may_lack_lost_entry(candidate).await
        {
            return ConsensusResponse::Refused("another voter has a newer log".to_string());
        }

        let _turn = self.request_lock.lock().await;
        let Some(raft) = self.raft() else {
            return ConsensusResponse::Refused("the peer can't write to its disk".to_string());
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

        // This node only counts as following the leader if it also has the committed entries. A
        // successful `Append` isn't enough: heartbeats succeed even while entries are refused.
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
        if let Some(response) = answer_outvoted(request, saved.vote.as_ref()) {
            return Some(response);
        }

        // openraft may know newer committed entries than the applied ones.
        let committed_in_raft = raft.metrics().borrow_watched().local_committed.clone();
        let committed = saved.last_committed().max(committed_in_raft);
        match validate::check_request(from, request, &saved, committed.as_ref()) {
            Ok(()) => None,
            Err(reason) => Some(ConsensusResponse::Refused(self.client.log_refusal(from, reason))),
        }
    }
}

/// Returns true if this node has everything that was committed before the current leader.
///
/// A leader first commits an entry of its own, which comes after all earlier ones.
fn has_all_committed(metrics: &RaftMetrics) -> bool {
    metrics.local_committed.as_ref().is_some_and(|id| id.leader_id == metrics.vote.leader_id)
}

/// Stops openraft, and waits until it has ended.
async fn shut_down(raft: Raft) {
    // An error means that openraft has ended already.
    let _ = run_to_completion(async move { raft.shutdown().await }).await;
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

/// If `request` comes from a leader whose vote is older than this node's `own` vote, returns the
/// response that tells the leader so. openraft would give the same response, but only after
/// examining other parts of the request.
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

/// Returns openraft's settings. Its times are in ms.
///
/// No outage waits for these times, because a lost holder is replaced without Raft.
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
        // Allows a member that lost its state to receive the Raft log again.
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
