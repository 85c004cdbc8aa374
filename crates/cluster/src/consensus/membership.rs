//! Creates the list of members, and adapts it to the configuration.

use super::membership_rules::{self, MembershipChange};
use super::raft_supervisor::{Consensus, run_to_completion};
use super::recovery::{RecoveryAction, find_log_to_copy};
use super::store::Raft;
use super::types::{
    ConsensusRequest, ConsensusResponse, MemberInfo, Membership, NodeId, StoredMembership,
};
use kube_vip_sys::clock::Instant;
use kube_vip_sys::runtime::{self, now, sleep};
use log::{debug, info, warn};
use openraft::async_runtime::watch::WatchReceiver;
use openraft::{ChangeMembers, EntryPayload, Precondition};
use smol::future::FutureExt;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

/// First interval between checks on a node without a log. It grows with each check.
const FIRST_MEMBERSHIP_INTERVAL: Duration = Duration::from_millis(50);
/// Longest interval while the list has to change.
const BUSY_MEMBERSHIP_INTERVAL: Duration = Duration::from_secs(1);
/// Interval while the list matches the configuration. A member may still lose its state.
const IDLE_MEMBERSHIP_INTERVAL: Duration = Duration::from_secs(30);
/// How long to wait until a quorum has confirmed a change.
const MEMBERSHIP_CHANGE_TIMEOUT: Duration = Duration::from_secs(10);

/// What this node has observed as the leader.
struct MembershipHistory {
    term: u64,
    list: StoredMembership,
    /// Since when the list has had the same quorums.
    since: Instant,
    /// When each node last answered. Before the first answer, this is the start of the term.
    last_answers: BTreeMap<NodeId, Instant>,
    /// Since when each node has answered every time.
    answering_since: BTreeMap<NodeId, Instant>,
    term_start: Instant,
}

impl MembershipHistory {
    fn new(term: u64, list: StoredMembership) -> Self {
        let now = now();
        let (last_answers, answering_since) = Default::default();
        Self { term, list, since: now, last_answers, answering_since, term_start: now }
    }

    fn record_answers(&mut self, answers: &BTreeMap<NodeId, MemberInfo>) {
        let now = now();
        self.last_answers.extend(answers.keys().map(|id| (id.clone(), now)));
        self.answering_since.retain(|id, _| answers.contains_key(id));
        for id in answers.keys() {
            self.answering_since.entry(id.clone()).or_insert(now);
        }
    }

    /// Returns the nodes that have been silent for `timeout`.
    fn silent_nodes(&self, ids: &BTreeSet<NodeId>, timeout: Duration) -> BTreeSet<NodeId> {
        let last_answer = |id| *self.last_answers.get(id).unwrap_or(&self.term_start);
        ids.iter().filter(|id| now() - last_answer(*id) >= timeout).cloned().collect()
    }
}

impl Consensus {
    /// Runs until this node stops.
    pub(crate) async fn maintain_membership(self: Rc<Self>) {
        let (mut history, mut interval) = (None, FIRST_MEMBERSHIP_INTERVAL);
        while !self.is_stopping() {
            let pause = if self.client.store.is_empty() {
                self.bootstrap_cluster().await;
                interval = (interval * 5 / 4).min(BUSY_MEMBERSHIP_INTERVAL);
                interval
            } else if self.is_alone_among_listed_nodes() {
                self.join_listed_nodes(&mut history).await
            } else {
                self.apply_next_change(&mut history).await
            };
            // a minimum pause, or this node and another one could wake each other with their
            // queries all the time
            sleep(FIRST_MEMBERSHIP_INTERVAL.min(pause)).await;
            let woken = self.client.membership_wakeup.wait();
            woken.or(async { sleep(pause.saturating_sub(FIRST_MEMBERSHIP_INTERVAL)).await }).await;
        }
    }

    /// Asks all nodes for their state. Returns what those that answer report, including this one.
    pub async fn query_members(&self) -> BTreeMap<NodeId, MemberInfo> {
        let mut ids = self.configured_ids();
        ids.extend(
            self.client
                .store
                .newest_membership()
                .iter()
                .flat_map(|list| list.nodes().map(|(id, _)| id.clone())),
        );
        let query = |id: &NodeId| {
            let (transport, request) = (&self.client.transport, ConsensusRequest::GetMemberInfo);
            let response = transport.send_request(id, request, transport.request_timeout());
            let id = id.clone();
            runtime::spawn(async move { response.await.ok().map(|response| (id, response)) })
        };
        let queries: Vec<_> = ids.iter().filter(|id| **id != self.client.me).map(query).collect();
        let mut answers = BTreeMap::from([(self.client.me.clone(), self.member_info())]);
        for answer in queries {
            if let Ok(Some((id, ConsensusResponse::MemberInfo(info)))) = answer.await {
                answers.insert(id, info);
            }
        }
        self.last_answered.replace(answers.keys().cloned().collect());
        answers
    }

    /// Writes the first list of members if that is up to this node. The others get it from raft.
    async fn bootstrap_cluster(&self) {
        let configured = self.client.configured.borrow().clone();
        if !configured.bootstrap_nodes().contains(&self.client.me) || !self.client.has_current_log()
        {
            return;
        }
        let mut answers = self.query_members().await;
        if let Some((node, _)) = answers.iter().find(|(_, info)| info.last_entry.is_some()) {
            self.record_log_met(node);
        }
        // This node may have met a log while it waited for the answers.
        answers.insert(self.client.me.clone(), self.member_info());

        if membership_rules::is_bootstrap_node(&self.client.me, &configured, &answers)
            && self.client.store.is_empty()
            && !self.must_stay_out()
        {
            let count = configured.bootstrap_nodes().len();
            info!("new cluster: this node writes the first list of {count} members");
            self.restart(RecoveryAction::StartLog);
        }
    }

    /// Returns true if this node is the only voter, although its file lists others.
    fn is_alone_among_listed_nodes(&self) -> bool {
        let configured = self.client.configured.borrow();
        let is_only_voter = self.client.store.members().voters().iter().eq([&self.client.me]);
        is_only_voter && configured.voter_choice.is_none() && configured.ids.len() > 1
    }

    /// Adds the other nodes to this node's list, or copies their log. Returns when to check again.
    async fn join_listed_nodes(&self, history: &mut Option<MembershipHistory>) -> Duration {
        if self.raft_status().leading_term() > 0 {
            return self.apply_next_change(history).await;
        }

        // The leader of another log may have deposed this node, and can't replace its entries.
        self.gives_up_own_log(&self.query_members().await);
        BUSY_MEMBERSHIP_INTERVAL
    }

    /// Discards this node's log if that of another node takes precedence. Returns true then.
    fn gives_up_own_log(&self, answers: &BTreeMap<NodeId, MemberInfo>) -> bool {
        if !self.is_alone_among_listed_nodes() {
            return false;
        }
        let has_recovered = self.client.store.saved().has_recovered;
        let Some(other) = find_log_to_copy(&self.client.me, has_recovered, answers) else {
            return false;
        };

        warn!(
            "this node has been a cluster of its own, and {other} has another Raft log. This node copies that, and forgets its own cordons and handovers"
        );
        self.restart(RecoveryAction::CopyFromOthers);
        true
    }

    /// Makes the next change to the list, if this node is the leader. Returns when to check again.
    async fn apply_next_change(&self, history: &mut Option<MembershipHistory>) -> Duration {
        let leading_term = self.raft_status().leading_term();
        let (Some(raft), Some(stored)) =
            (self.raft().filter(|_| leading_term > 0), self.client.store.newest_membership())
        else {
            *history = None;
            return IDLE_MEMBERSHIP_INTERVAL;
        };
        let history = match history {
            Some(history) if history.term == leading_term => history,
            _ => history.insert(MembershipHistory::new(leading_term, stored.clone())),
        };
        // The pause after a change begins when a quorum has it.
        let is_committed = self.client.store.decisions().members.log_id() >= stored.log_id();
        let (list, configured) = (stored.membership(), self.client.configured.borrow().clone());
        // Nodes that find each other wait for a new voter in another way, below.
        let is_same = history.list == stored
            || configured.voter_choice.is_some() && have_same_quorums(&history.list, &stored);
        if !is_same || !is_committed {
            (history.list, history.since) = (stored.clone(), now());
        }
        let answers = self.query_members().await;
        if self.gives_up_own_log(&answers) {
            return BUSY_MEMBERSHIP_INTERVAL;
        }
        let mut lost = BTreeSet::new();
        if configured.voter_choice.is_some() {
            history.record_answers(&answers);
            lost = history.silent_nodes(&configured.ids, self.lost_voter_timeout);
            lost.extend(answers.iter().filter(|(_, it)| it.is_leaving).map(|(id, _)| id.clone()));
        }
        let index = stored.log_id().as_ref().map_or(0, |id| id.index);
        let Some(change) = membership_rules::next_change(
            &self.client.me,
            index,
            list,
            &configured,
            &answers,
            &lost,
        ) else {
            return if membership_rules::is_complete(list, &configured) {
                IDLE_MEMBERSHIP_INTERVAL
            } else {
                BUSY_MEMBERSHIP_INTERVAL
            };
        };
        // By then, every holder that counted its quorum according to the previous list has given
        // up its address or uses this list. The first list stays for as long, because the nodes of a
        // new cluster are only sure of each other's start while it is in use.
        let min_pause = membership_rules::time_to_outlast_holds(&answers);
        let pause = (history.since + min_pause).since(now());

        match &change {
            MembershipChange::AddVoter(_) | MembershipChange::RemoveVoter(_)
                if !pause.is_zero() =>
            {
                return pause.min(BUSY_MEMBERSHIP_INTERVAL);
            }
            MembershipChange::AddLearners(_)
                if !pause.is_zero() && index == 0 && configured.voter_choice.is_some() =>
            {
                return pause.min(BUSY_MEMBERSHIP_INTERVAL);
            }
            MembershipChange::AddVoter(id) if !is_learner_caught_up(&raft, id, &stored) => {
                return BUSY_MEMBERSHIP_INTERVAL;
            }
            // A node that has just started grants nothing yet, but the holders may need its grants as
            // soon as it has a vote.
            MembershipChange::AddVoter(id)
                if configured.voter_choice.is_some()
                    && history.answering_since.get(id).is_none_or(|at| now() < *at + min_pause) =>
            {
                return BUSY_MEMBERSHIP_INTERVAL;
            }
            _ => {}
        }
        let description = change.to_string();
        let keeps_learners = configured.voter_choice.is_some();
        let written = write_change(raft, stored, change, keeps_learners);
        match runtime::timeout(MEMBERSHIP_CHANGE_TIMEOUT, run_to_completion(written)).await {
            Ok(Ok(Ok(_))) => {
                info!("members: {description}");
                return FIRST_MEMBERSHIP_INTERVAL;
            }
            Ok(Ok(Err(why))) => debug!("members: {description}: {why}"),
            Ok(Err(_)) => {}
            Err(_) => {
                info!("members: waiting for a quorum to confirm that {description}")
            }
        }
        BUSY_MEMBERSHIP_INTERVAL
    }
}

/// Learners don't change what a quorum is, except in a pair: there they turn off the tiebreaker.
fn have_same_quorums(old: &StoredMembership, new: &StoredMembership) -> bool {
    let has_same_voters =
        old.membership().get_joint_config() == new.membership().get_joint_config();
    has_same_voters && new.voter_ids().count() != 2
}

/// Returns true if this learner has received the log entry that added it.
fn is_learner_caught_up(raft: &Raft, id: &NodeId, list: &StoredMembership) -> bool {
    let metrics = raft.metrics();
    let matched = metrics
        .borrow_watched()
        .replication
        .as_ref()
        .and_then(|all| all.get(id).cloned().flatten());
    matched.is_some_and(|matched| Some(&matched) >= list.log_id().as_ref())
}

/// Writes a change of the list `old`, and waits until it is committed.
///
/// If a voter joins or leaves, a joint list comes first. Raft wouldn't need that, and openraft leaves it
/// out. But a pair may only become a single node when both have stored that: see
/// [`Members`](kube_vip_holds::Members).
async fn write_change(
    raft: Raft,
    old: StoredMembership,
    change: MembershipChange,
    keeps_learners: bool,
) -> Result<(), Box<dyn std::error::Error>> {
    let old_voters: BTreeSet<NodeId> = old.voter_ids().collect();
    let change = match change {
        MembershipChange::AddVoter(id) | MembershipChange::RemoveVoter(id) => {
            let voters = &old_voters ^ &[id].into();
            let nodes: BTreeMap<_, _> = old.nodes().map(|(id, ())| (id.clone(), ())).collect();
            let joint = Membership::new(vec![old_voters, voters.clone()], nodes)?;
            let last_membership_log_id = old.log_id().clone();
            let is_unchanged = Precondition::LastMembershipLogId { last_membership_log_id };
            raft.append_membership(joint, EntryPayload::Blank, [is_unchanged]).await?;
            ChangeMembers::ReplaceAllVoters(voters)
        }
        MembershipChange::FinishChange(voters) => ChangeMembers::ReplaceAllVoters(voters),
        MembershipChange::AddLearners(ids) => {
            ChangeMembers::SetNodes(ids.into_iter().map(|id| (id, ())).collect())
        }
        MembershipChange::RemoveLearner(id) => ChangeMembers::RemoveNodes([id].into()),
    };
    raft.change_membership(change, keeps_learners).await?;
    Ok(())
}

impl std::fmt::Display for MembershipChange {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            MembershipChange::FinishChange(_) => {
                f.write_str("a change by an earlier leader is complete")
            }
            MembershipChange::AddLearners(ids) => {
                let ids: Vec<&str> = ids.iter().map(NodeId::as_str).collect();
                write!(f, "sending the log to {}", ids.join(", "))
            }
            MembershipChange::AddVoter(id) => write!(f, "{id} has a vote now"),
            MembershipChange::RemoveVoter(id) => write!(f, "{id} has no vote any more"),
            MembershipChange::RemoveLearner(id) => write!(f, "{id} no longer receives the log"),
        }
    }
}
