//! `kube-vip node recover`: lets the members agree again after disks were lost or restored from a
//! backup, or after the list of members changed at a bad moment. It never runs on its own.
//!
//! Meanwhile each address stays on one node, because every member grants it to one node only,
//! whatever the lists of members are. But holders count their quorum according to the list of
//! members. So a new list is only used if
//! - it has a node in common with every quorum of the last list,
//! - no quorum has agreed on a newer list, and
//! - no node holds a VIP according to an older list any more.
//!
//! Nodes without a quorum can't know any of that. They rely on the administrator's promise that the
//! others are off.

use super::membership_rules::time_to_outlast_holds;
use super::raft_supervisor::Consensus;
use super::types::{MemberInfo, Membership, NodeId};
use super::{LOG_WRITE_TIMEOUT, RecoveryError};
use kube_vip_common::text::join_all;
use kube_vip_sys::runtime::{now, sleep};
use log::warn;
use std::collections::{BTreeMap, BTreeSet};

/// What to do with this node's log before raft starts again.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RecoveryAction {
    /// No node has a log: start one, with the members in this node's configuration.
    StartLog,
    /// The others agree, but this node can't follow them: discard its log and copy theirs.
    CopyFromOthers,
    /// No node can become leader: continue this node's log so that it is newer than all others,
    /// with the members in its configuration.
    ContinueLog,
    /// There is no quorum, and the nodes in `off` have no connection: the same, with these voters. The
    /// others are added again when they answer, like any configured node.
    GoOnWithout { off: BTreeSet<NodeId>, voters: BTreeSet<NodeId> },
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
    let same_config: Vec<_> = answers
        .iter()
        .filter(|(_, info)| info.configured_fingerprint == own.configured_fingerprint)
        .collect();
    if same_config.iter().filter(|(_, info)| info.has_leader).count() * 2 > configured.len() {
        return Ok(RecoveryAction::CopyFromOthers);
    }
    let Some(list) = list else {
        return Err(
            find_newer_log(me, answers).map_or(RecoveryError::NoLog, RecoveryError::NewerLog)
        );
    };
    if same_config.len() * 2 <= configured.len() {
        let (answering, all) = (same_config.len(), configured.len());
        return Err(RecoveryError::NoQuorum { answering, all });
    }

    if let Some((id, newest)) = answers
        .iter()
        .filter(|(_, info)| info.last_entry > own.last_entry)
        .max_by_key(|(_, info)| &info.last_entry)
    {
        // If that node has a leader, `recover` refuses to run there.
        let is_followed = newest.has_leader && same_config.iter().any(|(other, _)| *other == id);
        return match is_followed {
            true => Ok(RecoveryAction::CopyFromOthers),
            false => Err(RecoveryError::NewerLog(id.clone())),
        };
    }
    if !quorums_overlap(list, configured) {
        return Err(RecoveryError::OtherMembers(list.voter_ids().collect()));
    }
    Ok(RecoveryAction::ContinueLog)
}

/// Returns the node with the newest log, unless this node's is as new.
fn find_newer_log(me: &NodeId, answers: &BTreeMap<NodeId, MemberInfo>) -> Option<NodeId> {
    let (newest, _) = answers.iter().max_by_key(|(id, info)| (&info.last_entry, *id == me))?;
    (newest != me).then(|| newest.clone())
}

/// Decides how listed nodes go on if none of those that answer has a log.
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

/// Decides how listed nodes go on that are no quorum of the `list`, or were removed from a newer one.
fn plan_without_quorum(
    me: &NodeId,
    list: &Membership,
    answers: &BTreeMap<NodeId, MemberInfo>,
) -> Result<RecoveryAction, RecoveryError> {
    if let Some(newest) = find_newer_log(me, answers) {
        return Err(RecoveryError::NewerLog(newest));
    }
    // A node without the log would accept no leader with these voters. It gets its vote soon after.
    let has_log = |id: &NodeId| answers.get(id).is_some_and(|info| info.caught_up);
    let voters = list.voter_ids().filter(has_log).chain([me.clone()]).collect();
    let off = list.nodes().map(|(id, ())| id.clone()).filter(|id| !answers.contains_key(id));
    Ok(RecoveryAction::GoOnWithout { off: off.collect(), voters })
}

/// Returns a listed node whose log `me` has to copy, if `me` is the only voter of its own. Raft can't
/// join two logs, and `me` could take VIPs without asking anybody.
///
/// `has_recovered`: an administrator has told `me` to go on without other voters.
pub(crate) fn find_log_to_copy<'a>(
    me: &NodeId,
    has_recovered: bool,
    answers: &'a BTreeMap<NodeId, MemberInfo>,
) -> Option<&'a NodeId> {
    let own = answers.get(me).filter(|own| own.voters.iter().eq([me]))?;
    let writer = |info: &MemberInfo| info.last_entry.as_ref().map(|entry| entry.leader_id.clone());

    let takes_precedence = |id: &NodeId, other: &MemberInfo| {
        if other.voters.is_empty() || other.voters == own.voters {
            return false;
        }
        // Both are alone. The newer log stays.
        if other.voters.iter().eq([id]) {
            return writer(other) > writer(own);
        }
        // Either `me` has left that node behind, or its state is from before they were a cluster.
        if other.voters.contains(me) {
            return !has_recovered;
        }
        // `me` once ran alone, and is being added to a cluster that works.
        other.has_leader
    };
    answers.iter().find(|(id, other)| takes_precedence(id, other)).map(|(id, _)| id)
}

/// Returns true if every quorum of `configured` has a node in common with every quorum of the
/// list.
pub(crate) fn quorums_overlap(list: &Membership, configured: &BTreeSet<NodeId>) -> bool {
    let overlaps = |set: &BTreeSet<NodeId>| {
        set.len() / 2 + configured.len() / 2 + 2 > set.union(configured).count()
    };
    list.get_joint_config().iter().all(overlaps)
}

impl Consensus {
    /// Returns the voters after a recovery: the listed nodes, or the same as before if the leader
    /// chooses them.
    pub(crate) fn voters_after_recovery(&self) -> BTreeSet<NodeId> {
        let configured = self.client.configured.borrow();
        match self.client.store.newest_membership() {
            Some(list) if configured.voter_choice.is_some() => {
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
        let is_listed = self.client.configured.borrow().voter_choice.is_none();

        // A node that runs isn't off, whatever an administrator promises.
        let may_vote = if members.is_empty() { voters.clone() } else { members.voters() };
        let is_unable =
            |id: &NodeId| !answers.contains_key(id) && self.client.transport.is_running(id);
        if let Some(id) = may_vote.into_iter().find(is_unable) {
            return Err(RecoveryError::Unable(id));
        }

        if !is_listed {
            answers.retain(|id, _| voters.contains(id) || id == me);
        } else if answers.values().all(|info| info.last_entry.is_none()) {
            return Ok(plan_without_log(me, &voters, &answers));
        } else if let Some(list) = &list {
            if self.removed_by().is_some() {
                return plan_without_quorum(me, list.membership(), &answers);
            }
            // Another node may reach more voters, and follow a leader.
            let is_any_led = answers.iter().any(|(id, info)| id != me && info.has_leader);
            if !members.has_quorum(|id| answers.contains_key(id)) && !is_any_led {
                return plan_without_quorum(me, list.membership(), &answers);
            }
        }
        find_recovery_action(
            &self.client.me,
            &voters,
            list.as_ref().map(|list| list.membership()),
            &answers,
        )
    }

    /// Carries out such a plan, and returns a description of it.
    ///
    /// # Errors
    /// The plan is outdated, or the disk can't be written.
    pub async fn recover(&self, action: RecoveryAction) -> Result<String, RecoveryError> {
        let list = self.client.store.newest_membership();
        if action == RecoveryAction::ContinueLog {
            // after this, no node holds a VIP according to an older list
            sleep(time_to_outlast_holds(&self.query_members().await)).await;
        }
        if self.plan_recovery().await? != action || self.client.store.newest_membership() != list {
            return Err(RecoveryError::Overtaken);
        }
        let description = match &action {
            RecoveryAction::CopyFromOthers => {
                "this node's log conflicts with the cluster's: discarding it and copying theirs".to_owned()
            }
            RecoveryAction::StartLog => "no node has a Raft log: starting a new one".to_owned(),
            RecoveryAction::GoOnWithout { off, .. } => {
                format!("going on without {}. Each gets its vote back when it returns", join_all(off))
            }
            RecoveryAction::ContinueLog => "continuing this node's log with the members in its configuration. Handovers and cordons that only other nodes had are lost. \
             Check `kube-vip status` in a minute: if the others agree without this node, run `kube-vip node recover` again to copy their log".to_owned(),
        };
        warn!("recover: {description}");
        self.restart(action.clone());
        // The new list is only used once it is on the disk.
        let end = now() + LOG_WRITE_TIMEOUT;
        while let RecoveryAction::GoOnWithout { voters, .. } = &action
            && !(self.client.store.members().voters() == *voters && self.has_leader())
        {
            if now() >= end {
                return Err(RecoveryError::NotSaved);
            }
            sleep(LOG_WRITE_TIMEOUT / 100).await;
        }
        Ok(description)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::consensus::types::{LeaderId, LogId};
    use std::time::Duration;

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
