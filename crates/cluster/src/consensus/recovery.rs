//! `kube-vip node recover`: lets the members agree again after disks were lost or restored from a
//! backup, or after the list of members changed at a bad moment. It never runs on its own.
//!
//! Meanwhile each VIP stays on one node, because every member grants it to one node only,
//! whatever the lists of members are. But holders count their quorum according to the list of
//! members. So a new list is only used if
//! - it has a node in common with every quorum of the last list,
//! - no quorum has agreed on a newer list, and
//! - no node holds a VIP according to an older list any more.
//!
//! Nodes without a quorum can't know any of that. They rely on the administrator's promise that the
//! others are off.

use super::membership_rules::{is_quorum, time_to_outlast_holds};
use super::raft_supervisor::Consensus;
use super::types::{MemberInfo, Membership, NodeId};
use super::{LOG_WRITE_TIMEOUT, RecoveryError};
use kube_vip_common::text::join_all;
use kube_vip_sys::runtime::{now, sleep};
use log::warn;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// How often a recovery checks whether its list of members is in use.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// What to do with this node's log before Raft starts again.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RecoveryAction {
    /// No node has a Raft log: start one, with the members in this node's configuration.
    StartLog,
    /// The others agree, but this node can't follow them: discard its Raft log and copy theirs.
    CopyFromOthers,
    /// No node can become leader: continue this node's Raft log so that it is newer than all
    /// others, with the members in its configuration.
    ContinueLog,
    /// There is no quorum: continue this node's Raft log with fewer voters. The other nodes are
    /// added again when they answer, like any configured node.
    GoOnWithout {
        /// The nodes that don't answer. The administrator promises that they are off.
        off: BTreeSet<NodeId>,
        /// The voters from now on, including this node.
        voters: BTreeSet<NodeId>,
    },
}

impl RecoveryAction {
    fn describe(&self) -> String {
        match self {
            Self::CopyFromOthers => {
                "this node's log conflicts with the cluster's; discarding it and copying theirs".to_owned()
            }
            Self::StartLog => "no node has a Raft log; starting a new one".to_owned(),
            Self::GoOnWithout { off, .. } => {
                format!("going on without {}. Each gets its vote back when it returns", join_all(off))
            }
            Self::ContinueLog => "continuing this node's log with the members in its configuration. Handovers and cordons that only other nodes had are lost. \
             Check `sudo kube-vip status` in a minute: if the others agree without this node, run `sudo kube-vip node recover` again to copy their log".to_owned(),
        }
    }
}

/// Decides how to recover. `configured`: the nodes in this node's configuration. `answers`: what
/// the nodes report about themselves, including this one.
///
/// # Errors
/// There is nothing to recover, or another node has to do it.
fn find_recovery_action(
    me: &NodeId,
    configured: &BTreeSet<NodeId>,
    list: Option<&Membership>,
    answers: &BTreeMap<NodeId, MemberInfo>,
) -> Result<RecoveryAction, RecoveryError> {
    let own = answers.get(me).ok_or(RecoveryError::NoOwnState)?;
    if own.has_leader {
        return Err(RecoveryError::NotNeeded);
    }

    let agreeing: BTreeMap<_, _> = answers
        .iter()
        .filter(|(_, info)| info.configured_fingerprint == own.configured_fingerprint)
        .collect();
    let with_leader = agreeing.values().filter(|info| info.has_leader).count();
    if is_quorum(with_leader, configured.len()) {
        return Ok(RecoveryAction::CopyFromOthers);
    }

    let Some(list) = list else {
        return match find_newer_log(me, answers) {
            Some(newest) => Err(RecoveryError::NewerLog(newest)),
            None => Err(RecoveryError::NoLog),
        };
    };
    if !is_quorum(agreeing.len(), configured.len()) {
        return Err(RecoveryError::NoQuorum { answering: agreeing.len(), all: configured.len() });
    }

    if let Some(newest) = find_newer_log(me, answers) {
        // Normally, the error tells the user to run `recover` on the node with the newest log. If
        // that node has a leader, `recover` would refuse to run there, so copy the log instead.
        if agreeing.get(&newest).is_some_and(|info| info.has_leader) {
            return Ok(RecoveryAction::CopyFromOthers);
        }
        return Err(RecoveryError::NewerLog(newest));
    }

    if !quorums_overlap(list, configured) {
        return Err(RecoveryError::OtherMembers(list.voter_ids().collect()));
    }
    Ok(RecoveryAction::ContinueLog)
}

/// Returns the node with the newest Raft log, unless this node's is as new.
fn find_newer_log(me: &NodeId, answers: &BTreeMap<NodeId, MemberInfo>) -> Option<NodeId> {
    // Among equal Raft logs, that of `me` wins.
    let (newest, _) = answers.iter().max_by_key(|(id, info)| (&info.last_entry, *id == me))?;
    (newest != me).then(|| newest.clone())
}

/// Decides how listed nodes go on if none of those that answer has a Raft log.
fn plan_without_log(
    me: &NodeId,
    configured: &BTreeSet<NodeId>,
    answers: &BTreeMap<NodeId, MemberInfo>,
) -> RecoveryAction {
    let off: BTreeSet<NodeId> =
        configured.iter().filter(|id| !answers.contains_key(id)).cloned().collect();
    if off.is_empty() {
        return RecoveryAction::StartLog;
    }
    RecoveryAction::GoOnWithout { off, voters: [me.clone()].into() }
}

/// Plans to go on with only the voters of `list` that answer. This is for nodes that a file lists,
/// if those that answer are no quorum, or if this node was removed from the cluster.
fn plan_without_quorum(
    me: &NodeId,
    list: &Membership,
    answers: &BTreeMap<NodeId, MemberInfo>,
) -> Result<RecoveryAction, RecoveryError> {
    if let Some(newest) = find_newer_log(me, answers) {
        return Err(RecoveryError::NewerLog(newest));
    }

    // Only nodes that have the whole Raft log keep their vote. A voter without the log would accept
    // no leader, because the new voters differ from its configured nodes. The leader adds such a
    // node again soon after the recovery.
    let mut voters: BTreeSet<NodeId> =
        list.voter_ids().filter(|id| answers.get(id).is_some_and(|info| info.caught_up)).collect();
    voters.insert(me.clone());

    let off = list.nodes().map(|(id, ())| id.clone()).filter(|id| !answers.contains_key(id));
    Ok(RecoveryAction::GoOnWithout { off: off.collect(), voters })
}

/// If `me` is the only voter in its own list of members, returns a node whose Raft log must replace
/// the log of `me`. One log has to go, because Raft can't merge two logs, and as its own quorum
/// `me` could take VIPs without asking anybody.
///
/// `has_recovered`: an administrator has told `me` to go on with its log, without other voters.
pub(crate) fn find_log_to_copy<'a>(
    me: &NodeId,
    has_recovered: bool,
    answers: &'a BTreeMap<NodeId, MemberInfo>,
) -> Option<&'a NodeId> {
    let own = answers.get(me)?;
    if !own.has_only_voter(me) {
        return None;
    }

    for (id, other) in answers {
        if other.voters.is_empty() || other.voters == own.voters {
            continue;
        }

        let takes_precedence = if other.has_only_voter(id) {
            // Both nodes are alone. The newer Raft log stays.
            other.last_writer() > own.last_writer()
        } else if other.voters.contains(me) {
            // The other node counts `me` as a voter. After a recovery, `me` has left that node
            // behind on purpose, and keeps its log. Otherwise the log of `me` dates from
            // before the two were a cluster, or began from nothing, and has to go.
            !has_recovered
        } else {
            // `me` once ran alone, and is being added to a cluster that works.
            other.has_leader
        };
        if takes_precedence {
            return Some(id);
        }
    }
    None
}

/// Returns true if every quorum of `configured` has a node in common with every quorum of the
/// list.
pub(crate) fn quorums_overlap(list: &Membership, configured: &BTreeSet<NodeId>) -> bool {
    list.get_joint_config().iter().all(|voters| {
        let old_quorum = voters.len() / 2 + 1;
        let new_quorum = configured.len() / 2 + 1;
        // Two quorums share a node if there aren't enough nodes for both.
        old_quorum + new_quorum > voters.union(configured).count()
    })
}

impl Consensus {
    /// Returns the voters after a recovery: the listed nodes, or the same as before if the leader
    /// chooses them.
    pub(crate) fn voters_after_recovery(&self) -> BTreeSet<NodeId> {
        let configured = self.client.configured.borrow();
        match self.client.store.newest_membership() {
            Some(list) if !configured.are_listed() => {
                list.membership().get_joint_config().last().cloned().unwrap_or_default()
            }
            _ => configured.bootstrap_nodes().clone(),
        }
    }

    /// Returns what `kube-vip node recover` would do. Changes nothing.
    ///
    /// # Errors
    /// Why it isn't possible, and what to do instead.
    pub async fn plan_recovery(&self) -> Result<RecoveryAction, RecoveryError> {
        let me = &self.client.me;
        let mut answers = self.query_members().await;
        let list = self.client.store.newest_membership();
        let members = self.client.store.members();
        let voters = self.voters_after_recovery();
        let are_nodes_listed = self.client.configured.borrow().are_listed();

        // Refuse to recover if a voter runs, but hasn't answered. A recovery would treat that voter
        // as switched off.
        let possible_voters = if members.is_empty() { voters.clone() } else { members.voters() };
        for id in possible_voters {
            if !answers.contains_key(&id) && self.client.transport.is_running(&id) {
                return Err(RecoveryError::Unable(id));
            }
        }

        let list = list.as_ref().map(|list| list.membership());
        if !are_nodes_listed {
            // Nodes that find each other only recover with a quorum of their voters.
            answers.retain(|id, _| voters.contains(id) || id == me);
            return find_recovery_action(me, &voters, list, &answers);
        }

        if answers.values().all(|info| info.last_entry.is_none()) {
            return Ok(plan_without_log(me, &voters, &answers));
        }

        if let Some(list) = list {
            // A quorum also exists if another node has a leader. That node may reach voters that
            // this node can't reach.
            let has_peer_with_leader = answers.iter().any(|(id, info)| id != me && info.has_leader);
            let has_quorum =
                members.has_quorum(|id| answers.contains_key(id)) || has_peer_with_leader;
            if self.removed_by().is_some() || !has_quorum {
                return plan_without_quorum(me, list, &answers);
            }
        }
        find_recovery_action(me, &voters, list, &answers)
    }

    /// Carries out a plan of [`Self::plan_recovery`], and returns a description for the user.
    ///
    /// # Errors
    /// The plan is outdated, or the disk can't be written.
    pub async fn recover(&self, action: RecoveryAction) -> Result<String, RecoveryError> {
        let list = self.client.store.newest_membership();
        if action == RecoveryAction::ContinueLog {
            // After this pause, no node holds a VIP according to an older list.
            sleep(time_to_outlast_holds(&self.query_members().await)).await;
        }

        let current_plan = self.plan_recovery().await?;
        if current_plan != action || self.client.store.newest_membership() != list {
            return Err(RecoveryError::Overtaken);
        }

        let description = action.describe();
        warn!("recover: {description}");
        self.restart(action.clone());

        if let RecoveryAction::GoOnWithout { voters, .. } = &action {
            self.wait_for_voters(voters).await?;
        }
        Ok(description)
    }

    /// Waits until a list with these `voters` is on the disk, and they have elected a leader.
    async fn wait_for_voters(&self, voters: &BTreeSet<NodeId>) -> Result<(), RecoveryError> {
        let deadline = now() + LOG_WRITE_TIMEOUT;
        loop {
            if self.client.store.members().voters() == *voters && self.has_leader() {
                return Ok(());
            }
            if now() >= deadline {
                return Err(RecoveryError::NotSaved);
            }
            sleep(POLL_INTERVAL).await;
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::consensus::types::{LeaderId, LogId};

    fn set(ids: &str) -> BTreeSet<NodeId> {
        ids.chars().map(|id| NodeId::new(&id.to_string()).unwrap()).collect()
    }

    /// Nodes that answer: id, whether it has a leader, the term of its last entry (0: none),
    /// fingerprint of its configuration.
    type Answering<'a> = &'a [(&'a str, bool, u64, u64)];

    fn answers(all: Answering) -> BTreeMap<NodeId, MemberInfo> {
        let last = |at| {
            (at > 0).then(|| LogId {
                leader_id: LeaderId { term: at, node_id: NodeId::default() },
                index: at,
            })
        };
        let info = |has_leader, at, configured| MemberInfo {
            longest_lease: Duration::ZERO,
            voters: BTreeSet::new(),
            is_leaving: false,
            awaited_log: None,
            caught_up: true,
            has_leader,
            last_entry: last(at),
            configured_fingerprint: configured,
            bootstrap_nodes_fingerprint: None,
        };
        all.iter()
            .map(|(id, has_leader, at, file)| {
                (NodeId::new(id).unwrap(), info(*has_leader, *at, *file))
            })
            .collect()
    }

    #[test]
    fn the_newest_log_continues_or_one_node_copies_the_others() {
        let (yes, no) = (true, false);
        type Case<'a> = (&'a str, &'a [&'a str], Answering<'a>, Result<RecoveryAction, &'a str>);
        let table: [Case; 12] = [
            (
                "abc",
                &["abc"],
                &[("a", yes, 9, 1), ("b", yes, 9, 1), ("c", yes, 9, 1)],
                Err("nothing to recover"),
            ),
            ("abc", &["abc"], &[("a", no, 9, 1), ("b", no, 8, 1)], Ok(RecoveryAction::ContinueLog)),
            ("abc", &["abc"], &[("a", no, 9, 1), ("b", no, 9, 1)], Ok(RecoveryAction::ContinueLog)),
            ("abc", &["abc"], &[("a", no, 9, 1), ("b", no, 10, 1)], Err("b has a newer log")),
            (
                "abc",
                &["abc"],
                &[("a", no, 9, 1), ("b", yes, 10, 1)],
                Ok(RecoveryAction::CopyFromOthers),
            ),
            (
                "abc",
                &["abc"],
                &[("a", no, 9, 1), ("b", no, 0, 1), ("c", yes, 0, 1)],
                Ok(RecoveryAction::ContinueLog),
            ),
            ("abc", &["abc"], &[("a", no, 9, 1)], Err("1 of 3 nodes answer")),
            ("abc", &["abc"], &[("a", no, 9, 1), ("b", no, 8, 2)], Err("1 of 3 nodes answer")),
            ("ac", &["ab"], &[("a", no, 1, 1), ("c", no, 0, 1)], Ok(RecoveryAction::ContinueLog)),
            (
                "ab",
                &["abc", "ab"],
                &[("a", no, 9, 1), ("b", no, 0, 1)],
                Ok(RecoveryAction::ContinueLog),
            ),
            (
                "abcde",
                &["abc"],
                &[("a", no, 9, 1), ("d", no, 0, 1), ("e", no, 0, 1)],
                Err("the members were a, b, c"),
            ),
            (
                "abc",
                &["abc"],
                &[("a", no, 9, 1), ("b", yes, 5, 1), ("c", yes, 5, 1)],
                Ok(RecoveryAction::CopyFromOthers),
            ),
        ];
        for (file, sets, answering, action) in table {
            let nodes: BTreeMap<_, _> =
                sets.iter().flat_map(|ids| set(ids)).map(|id| (id, ())).collect();
            let list = Membership::new(sets.iter().map(|ids| set(ids)).collect(), nodes).unwrap();
            let found = find_recovery_action(
                &NodeId::new("a").unwrap(),
                &set(file),
                Some(&list),
                &answers(answering),
            );
            match (&found, action) {
                (Ok(found), Ok(action)) => assert_eq!(*found, action, "{answering:?}"),
                (Err(why), Err(starts)) => {
                    assert!(why.to_string().starts_with(starts), "{answering:?}: {why}")
                }
                _ => panic!("{answering:?}: {found:?}"),
            }
        }
    }
}
