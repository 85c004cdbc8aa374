//! Creates the list of members, and adapts it to the configuration.

use super::membership_rules::{self, MembershipChange, PAIR};
use super::raft_supervisor::{Consensus, run_to_completion};
use super::recovery::{RecoveryAction, find_log_to_copy};
use super::store::Raft;
use super::types::{
    ConfiguredNodes, ConsensusRequest, ConsensusResponse, MemberInfo, Membership, NodeId,
    StoredMembership, entry_index,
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

/// First interval between checks on a node without a Raft log. It grows with each check.
const FIRST_MEMBERSHIP_INTERVAL: Duration = Duration::from_millis(50);
/// Longest interval while the list has to change.
const BUSY_MEMBERSHIP_INTERVAL: Duration = Duration::from_secs(1);
/// Interval while the list matches the configuration. A member may still lose its state.
const IDLE_MEMBERSHIP_INTERVAL: Duration = Duration::from_secs(30);
/// How long to wait until a quorum has confirmed a change.
const MEMBERSHIP_CHANGE_TIMEOUT: Duration = Duration::from_secs(10);

/// What the leader needs to change the list of members.
struct Leadership {
    raft: Raft,
    term: u64,
    /// The newest list, committed or not.
    list: StoredMembership,
}

/// What this node has observed as the leader.
struct MembershipHistory {
    term: u64,
    list: StoredMembership,
    /// Since when the list has had the same quorums.
    same_quorums_since: Instant,
    /// When each node last answered.
    last_answers: BTreeMap<NodeId, Instant>,
    /// Since when each node has answered every time.
    answering_since: BTreeMap<NodeId, Instant>,
    term_start: Instant,
}

impl MembershipHistory {
    fn new(term: u64, list: StoredMembership) -> Self {
        let now = now();
        Self {
            term,
            list,
            same_quorums_since: now,
            last_answers: BTreeMap::new(),
            answering_since: BTreeMap::new(),
            term_start: now,
        }
    }

    /// Records the newest `list` of members. The leader has to pause between two changes of the
    /// list. That pause starts again now if `list` has changed, or isn't committed yet.
    fn record_list(
        &mut self,
        list: &StoredMembership,
        is_committed: bool,
        configured: &ConfiguredNodes,
    ) {
        // If the nodes find each other, a list with the same quorums counts as unchanged, so that
        // new learners don't delay other changes. `required_delay` makes each learner wait for its
        // own vote.
        let is_unchanged =
            self.list == *list || (!configured.are_listed() && have_same_quorums(&self.list, list));
        if !is_unchanged || !is_committed {
            self.list = list.clone();
            self.same_quorums_since = now();
        }
    }

    fn record_answers(&mut self, answers: &BTreeMap<NodeId, MemberInfo>) {
        let now = now();
        self.answering_since.retain(|id, _| answers.contains_key(id));
        for id in answers.keys() {
            self.last_answers.insert(id.clone(), now);
            self.answering_since.entry(id.clone()).or_insert(now);
        }
    }

    /// Returns the nodes that have been silent for `timeout`.
    fn silent_nodes(&self, ids: &BTreeSet<NodeId>, timeout: Duration) -> BTreeSet<NodeId> {
        ids.iter().filter(|id| now() - self.last_answer(id) >= timeout).cloned().collect()
    }

    /// Returns when a node last answered, or the start of the term if it hasn't answered yet.
    fn last_answer(&self, id: &NodeId) -> Instant {
        self.last_answers.get(id).copied().unwrap_or(self.term_start)
    }

    /// Returns true if a node has answered every query for at least this `duration`.
    fn has_answered_for(&self, id: &NodeId, duration: Duration) -> bool {
        self.answering_since.get(id).is_some_and(|since| now() >= *since + duration)
    }

    /// Returns how long to wait if it is too early for this change of `list`.
    fn required_delay(
        &self,
        raft: &Raft,
        list: &StoredMembership,
        change: &MembershipChange,
        configured: &ConfiguredNodes,
        min_pause: Duration,
    ) -> Option<Duration> {
        let needs_pause = match change {
            // After the pause, every holder that counted its quorum by the previous list has given
            // up its VIP, or uses `list`. See docs/safety.md, "Nodes join and leave one at a time".
            MembershipChange::AddVoter(_) | MembershipChange::RemoveVoter(_) => true,
            // Nodes that find each other keep the cluster's first list (index 0) for one pause. A
            // voter that has just started waits before it grants VIPs, and can only cut that wait
            // short while the first list is in use.
            MembershipChange::AddLearners(_) => entry_index(list) == 0 && !configured.are_listed(),
            MembershipChange::FinishChange(_) | MembershipChange::RemoveLearner(_) => false,
        };
        let pause_left = (self.same_quorums_since + min_pause).since(now());
        if needs_pause && !pause_left.is_zero() {
            return Some(pause_left.min(BUSY_MEMBERSHIP_INTERVAL));
        }

        let MembershipChange::AddVoter(id) = change else { return None };
        if !is_learner_caught_up(raft, id, list) {
            return Some(BUSY_MEMBERSHIP_INTERVAL);
        }

        // A node that has just started grants nothing yet, but the holders may need its grants as
        // soon as it has a vote.
        if !configured.are_listed() && !self.has_answered_for(id, min_pause) {
            return Some(BUSY_MEMBERSHIP_INTERVAL);
        }
        None
    }
}

impl Consensus {
    /// Creates the list of members and keeps it up to date, until this node stops.
    pub(crate) async fn maintain_membership(self: Rc<Self>) {
        let mut history = None;
        let mut backoff = FIRST_MEMBERSHIP_INTERVAL;

        while !self.is_stopping() {
            let pause = if self.client.store.is_empty() {
                self.bootstrap_cluster().await;
                backoff = (backoff + backoff / 4).min(BUSY_MEMBERSHIP_INTERVAL);
                backoff
            } else if self.is_alone_among_listed_nodes() {
                self.join_listed_nodes(&mut history).await
            } else {
                self.apply_next_change(&mut history).await
            };
            self.sleep_unless_woken(pause).await;
        }
    }

    /// Sleeps for `pause`, or until something happens that may affect the list of members.
    async fn sleep_unless_woken(&self, pause: Duration) {
        // Without a minimum, two nodes could wake each other with their queries all the time.
        let minimum = FIRST_MEMBERSHIP_INTERVAL.min(pause);
        sleep(minimum).await;

        let rest = async { sleep(pause - minimum).await };
        self.client.membership_wakeup.wait().or(rest).await;
    }

    /// Asks all nodes for their state at once. Returns the answers, including this node's own.
    pub async fn query_members(&self) -> BTreeMap<NodeId, MemberInfo> {
        let mut others = self.configured_ids();
        if let Some(list) = self.client.store.newest_membership() {
            others.extend(list.nodes().map(|(id, ())| id.clone()));
        }
        others.remove(&self.client.me);

        let transport = &self.client.transport;
        let mut queries = Vec::new();
        for id in others {
            let timeout = transport.request_timeout();
            let response = transport.send_request(&id, ConsensusRequest::GetMemberInfo, timeout);
            queries.push((id, runtime::spawn(response)));
        }

        let mut answers = BTreeMap::from([(self.client.me.clone(), self.member_info())]);
        for (id, query) in queries {
            if let Ok(Ok(ConsensusResponse::MemberInfo(info))) = query.await {
                answers.insert(id, info);
            }
        }

        self.last_answered.replace(answers.keys().cloned().collect());
        answers
    }

    /// Writes the first list of members if that is up to this node. The others get it from Raft.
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
        // Refresh this node's own answer. During the query or just above, this node may have learnt
        // that another node has a Raft log.
        answers.insert(self.client.me.clone(), self.member_info());

        if membership_rules::is_bootstrap_node(&self.client.me, &configured, &answers)
            && self.client.store.is_empty()
            && !self.must_stay_out()
        {
            let count = configured.bootstrap_nodes().len();
            info!("bootstrapping a new cluster of {count} members");
            self.restart(RecoveryAction::StartLog);
        }
    }

    /// Returns true if this node is the only voter, although its file lists others.
    fn is_alone_among_listed_nodes(&self) -> bool {
        let configured = self.client.configured.borrow();
        let is_only_voter = self.client.store.members().voters().iter().eq([&self.client.me]);
        is_only_voter && configured.are_listed() && configured.ids.len() > 1
    }

    /// Adds the other nodes to this node's list, or copies their log. Returns when to check again.
    async fn join_listed_nodes(&self, history: &mut Option<MembershipHistory>) -> Duration {
        if self.is_leader() {
            return self.apply_next_change(history).await;
        }

        // This node is its own only voter, yet not the leader. The leader of a cluster with another
        // Raft log may have deposed it. That leader can't overwrite this node's committed entries,
        // so this node has to discard its log itself.
        self.give_up_log_if_outranked(&self.query_members().await);
        BUSY_MEMBERSHIP_INTERVAL
    }

    /// Discards this node's Raft log if that of another node takes precedence. Returns true then.
    ///
    /// See docs/safety.md, "A node that once ran alone discards its Raft log".
    fn give_up_log_if_outranked(&self, answers: &BTreeMap<NodeId, MemberInfo>) -> bool {
        if !self.is_alone_among_listed_nodes() {
            return false;
        }

        let has_recovered = self.client.store.saved().has_recovered;
        let Some(other) = find_log_to_copy(&self.client.me, has_recovered, answers) else {
            return false;
        };

        warn!(
            "joining the cluster of {other}. This node was a cluster of its own, and discards its Raft log with its cordons and handovers"
        );
        self.restart(RecoveryAction::CopyFromOthers);
        true
    }

    /// Makes the next change to the list, if this node is the leader. Returns when to check again.
    async fn apply_next_change(&self, history: &mut Option<MembershipHistory>) -> Duration {
        let Some(Leadership { raft, term, list }) = self.leadership() else {
            *history = None;
            return IDLE_MEMBERSHIP_INTERVAL;
        };
        let history = match history {
            Some(history) if history.term == term => history,
            _ => history.insert(MembershipHistory::new(term, list.clone())),
        };

        let is_committed = self.client.store.decisions().members.log_id() >= list.log_id();
        let configured = self.client.configured.borrow().clone();
        history.record_list(&list, is_committed, &configured);

        let answers = self.query_members().await;
        if self.give_up_log_if_outranked(&answers) {
            return BUSY_MEMBERSHIP_INTERVAL;
        }

        // Only nodes that find each other replace a voter by themselves.
        let mut lost = BTreeSet::new();
        if !configured.are_listed() {
            history.record_answers(&answers);
            lost = history.silent_nodes(&configured.ids, self.lost_voter_timeout);
            let leaving = answers.iter().filter(|(_, info)| info.is_leaving);
            lost.extend(leaving.map(|(id, _)| id.clone()));
        }

        let change = membership_rules::next_change(
            &self.client.me,
            entry_index(&list),
            list.membership(),
            &configured,
            &answers,
            &lost,
        );
        let Some(change) = change else {
            let is_complete = membership_rules::is_complete(list.membership(), &configured);
            return if is_complete { IDLE_MEMBERSHIP_INTERVAL } else { BUSY_MEMBERSHIP_INTERVAL };
        };

        let min_pause = membership_rules::time_to_outlast_holds(&answers);
        if let Some(delay) = history.required_delay(&raft, &list, &change, &configured, min_pause) {
            return delay;
        }
        attempt_change(raft, list, change, &configured).await
    }

    /// Returns `None` unless this node is the leader.
    fn leadership(&self) -> Option<Leadership> {
        let term = self.raft_status().leading_term();
        if term == 0 {
            return None;
        }
        Some(Leadership { raft: self.raft()?, term, list: self.client.store.newest_membership()? })
    }
}

/// Writes a change of `list`, and logs the outcome. Returns when to check the list again.
async fn attempt_change(
    raft: Raft,
    list: StoredMembership,
    change: MembershipChange,
    configured: &ConfiguredNodes,
) -> Duration {
    let description = change.to_string();
    let keeps_learners = !configured.are_listed();
    let task = run_to_completion(write_change(raft, list, change, keeps_learners));

    let Ok(outcome) = runtime::timeout(MEMBERSHIP_CHANGE_TIMEOUT, task).await else {
        info!("members: waiting for a quorum to confirm a change ({description})");
        return BUSY_MEMBERSHIP_INTERVAL;
    };
    match outcome {
        Ok(Ok(())) => {
            info!("members: {description}");
            FIRST_MEMBERSHIP_INTERVAL
        }
        Ok(Err(why)) => {
            debug!("members: {description}: {why}");
            BUSY_MEMBERSHIP_INTERVAL
        }
        Err(_canceled) => BUSY_MEMBERSHIP_INTERVAL,
    }
}

/// Returns true if both lists are sure to have the same quorums. Equal voters are enough for that,
/// except in a pair, where adding a learner turns off the tiebreaker.
fn have_same_quorums(old: &StoredMembership, new: &StoredMembership) -> bool {
    let has_same_voters =
        old.membership().get_joint_config() == new.membership().get_joint_config();
    has_same_voters && new.voter_ids().count() != PAIR
}

/// Returns true if the learner `id` has received the Raft log up to the entry that contains `list`.
fn is_learner_caught_up(raft: &Raft, id: &NodeId, list: &StoredMembership) -> bool {
    let receiver = raft.metrics();
    let metrics = receiver.borrow_watched();
    let Some(progress) = &metrics.replication else { return false };
    let Some(Some(last_received)) = progress.get(id) else { return false };
    Some(last_received) >= list.log_id().as_ref()
}

/// Writes a change of the list `old`, and waits until it is committed.
///
/// With `keeps_learners`, a node that loses its vote stays a member.
async fn write_change(
    raft: Raft,
    old: StoredMembership,
    change: MembershipChange,
    keeps_learners: bool,
) -> Result<(), Box<dyn std::error::Error>> {
    let mut voters: BTreeSet<NodeId> = old.voter_ids().collect();
    let change = match change {
        MembershipChange::AddVoter(id) => {
            debug_assert!(!voters.contains(&id), "only a learner gets a vote");
            voters.insert(id);
            write_joint_list(&raft, &old, &voters).await?;
            ChangeMembers::ReplaceAllVoters(voters)
        }
        MembershipChange::RemoveVoter(id) => {
            debug_assert!(voters.contains(&id), "only a voter loses a vote");
            voters.remove(&id);
            write_joint_list(&raft, &old, &voters).await?;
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

/// Writes a list that needs a quorum of both the voters of `old` and the `new_voters`.
///
/// openraft skips this joint list when only one voter joins or leaves, because Raft doesn't need it
/// then. But a pair may only become a single node when both nodes have stored the change: see
/// [`Members`](kube_vip_holds::Members).
async fn write_joint_list(
    raft: &Raft,
    old: &StoredMembership,
    new_voters: &BTreeSet<NodeId>,
) -> Result<(), Box<dyn std::error::Error>> {
    let nodes: BTreeMap<_, _> = old.nodes().map(|(id, ())| (id.clone(), ())).collect();
    let joint = Membership::new(vec![old.voter_ids().collect(), new_voters.clone()], nodes)?;

    let is_unchanged =
        Precondition::LastMembershipLogId { last_membership_log_id: old.log_id().clone() };
    raft.append_membership(joint, EntryPayload::Blank, [is_unchanged]).await?;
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
                write!(f, "sending the Raft log to {}", ids.join(", "))
            }
            MembershipChange::AddVoter(id) => write!(f, "{id} has a vote now"),
            MembershipChange::RemoveVoter(id) => write!(f, "{id} has no vote any more"),
            MembershipChange::RemoveLearner(id) => {
                write!(f, "{id} no longer receives the Raft log")
            }
        }
    }
}
