//! Rules for the list of members: which node writes the first one, and how the leader adapts it to
//! the configuration, one voter at a time. Pure.
//!
//! If the nodes are listed in the configuration, all of them vote. If they find each other, 1, 3 or
//! 5 of them vote, and the others only have the Raft log. Of two nodes both vote, and a Lease
//! breaks ties.

use super::types::{ConfiguredNodes, MemberInfo, Membership, NodeId, VoterChoice};
use kube_vip_holds::{MAX_LEASE, fingerprint, time_to_outlast};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// Maximum number of voters that the leader chooses. Each one costs every node a heartbeat.
const MAX_CHOSEN_VOTERS: usize = 5;
/// The only even number of voters that the leader chooses, because a pair has a tiebreaker.
pub(super) const PAIR: usize = 2;

/// Returns true if `me` should write the first list of members now.
///
/// `answers` has what each node that answers has just reported, including `me`.
pub(crate) fn is_bootstrap_node(
    me: &NodeId,
    configured: &ConfiguredNodes,
    answers: &BTreeMap<NodeId, MemberInfo>,
) -> bool {
    let bootstrap_nodes = configured.bootstrap_nodes();
    let mut answering = answers.iter().filter(|(id, _)| bootstrap_nodes.contains(*id));
    if !is_quorum(answering.clone().count(), bootstrap_nodes.len()) {
        return false;
    }

    // Start no new cluster while any node has, or may have, the Raft log of an existing one. See
    // docs/safety.md, "A node that has met a node with a Raft log never bootstraps".
    let has_any_log = answers.values().any(|info| info.last_entry.is_some());
    if has_any_log || may_met_log_exist(bootstrap_nodes, answers) {
        return false;
    }

    // The node with the lowest id writes the list, if all expect the same voters.
    let Some((lowest_id, lowest)) = answering.next() else { return false };
    lowest_id == me && answering.all(|(_, info)| info.accepted_voters() == lowest.accepted_voters())
}

/// Returns true if an answering node has once seen another node with a Raft log (the log's owner),
/// and that log may still exist on a node that doesn't answer.
fn may_met_log_exist(
    bootstrap_nodes: &BTreeSet<NodeId>,
    answers: &BTreeMap<NodeId, MemberInfo>,
) -> bool {
    // Besides the owner, any silent node may have a copy.
    let is_any_silent = bootstrap_nodes.iter().any(|id| !answers.contains_key(id));
    let mut owners = answers.values().filter_map(|info| info.awaited_log.as_ref());
    owners.any(|owner| is_any_silent || !answers.contains_key(owner))
}

/// Returns true if `count` nodes are more than half of `total`.
pub(super) fn is_quorum(count: usize, total: usize) -> bool {
    count * 2 > total
}

/// A change to the list of members.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum MembershipChange {
    /// Finishes a change that an earlier leader began.
    FinishChange(BTreeSet<NodeId>),
    /// The nodes get the Raft log, but no vote yet.
    AddLearners(BTreeSet<NodeId>),
    /// The node has the Raft log and gets a vote.
    AddVoter(NodeId),
    RemoveVoter(NodeId),
    /// The node has no vote and is no longer configured.
    RemoveLearner(NodeId),
}

/// Returns the next change that the leader `me` should make to `list`, if one is needed.
///
/// - `list_index` is the position of `list` in the Raft log.
/// - `answers` has what the nodes have just reported, including `me`.
/// - `lost` are the nodes that have been silent for a long time, or are about to stop.
pub(crate) fn next_change(
    me: &NodeId,
    list_index: u64,
    list: &Membership,
    configured: &ConfiguredNodes,
    answers: &BTreeMap<NodeId, MemberInfo>,
    lost: &BTreeSet<NodeId>,
) -> Option<MembershipChange> {
    let voters = match list.get_joint_config().as_slice() {
        [] => return None,
        [voters] => voters,
        // A list has the old and the new voters while a change is half done.
        [.., new_voters] => return Some(MembershipChange::FinishChange(new_voters.clone())),
    };
    if !voters.contains(me) {
        return None;
    }

    if !is_configured_on_quorum(&configured.ids, voters, answers) {
        // No quorum shares the leader's configuration, so the only possible change is that the
        // leader leaves. It does so if a quorum lists the same nodes except for the leader. The
        // leader's own file can't ask for that, because a file always lists its own node.
        let others = configured.ids.iter().filter(|id| *id != me).cloned().collect();
        let must_leave =
            configured.are_listed() && is_configured_on_quorum(&others, voters, answers);
        return must_leave.then(|| MembershipChange::RemoveVoter(me.clone()));
    }

    let facts = VoterFacts { me, list, voters, configured: &configured.ids, answers, lost };
    let change = match &configured.voter_choice {
        None => facts.next_change_of_listed_nodes(),
        Some(choice) => facts.next_change_of_found_nodes(choice, list_index),
    };
    change.or_else(|| facts.surplus_learner().map(MembershipChange::RemoveLearner))
}

/// Returns true if the list is what the configuration asks for, as long as no node fails.
pub(crate) fn is_complete(list: &Membership, configured: &ConfiguredNodes) -> bool {
    let voters: BTreeSet<NodeId> = list.voter_ids().collect();
    if configured.are_listed() {
        return voters == configured.ids;
    }

    let has_all_nodes = list.nodes().map(|(id, ())| id).eq(&configured.ids);
    has_all_nodes && voters.len() == voter_count_for(configured.ids.len())
}

/// What the leader knows when it decides on the next change. See [`next_change`].
struct VoterFacts<'a> {
    me: &'a NodeId,
    list: &'a Membership,
    voters: &'a BTreeSet<NodeId>,
    configured: &'a BTreeSet<NodeId>,
    answers: &'a BTreeMap<NodeId, MemberInfo>,
    lost: &'a BTreeSet<NodeId>,
}

/// Orders the candidates for a vote. The first field that differs decides, and `false` wins.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct VoterRank<'a> {
    is_lost: bool,
    is_second_choice: bool,
    /// Among equals, a vote stays where it is.
    is_learner: bool,
    is_silent: bool,
    /// The leader keeps its vote if it can, which saves an election.
    is_follower: bool,
    id: &'a NodeId,
}

impl VoterFacts<'_> {
    /// Returns the next change if all configured nodes should vote.
    fn next_change_of_listed_nodes(&self) -> Option<MembershipChange> {
        if self.voters == self.configured {
            return None;
        }

        let mut without_vote = self.configured.difference(self.voters);
        if let Some(id) = without_vote.find(|id| !self.is_silent(id)) {
            if self.is_member(id) {
                return Some(MembershipChange::AddVoter(id.clone()));
            }
            return Some(MembershipChange::AddLearners([id.clone()].into()));
        }

        if let Some(surplus) = self.voters.difference(self.configured).next() {
            return Some(MembershipChange::RemoveVoter(surplus.clone()));
        }

        // The remaining nodes are silent and can't be made voters, so the voters may differ from
        // the configured nodes for a long time.
        //
        // That would strand a voter that has lost its Raft log: it only accepts a leader whose
        // voters equal the configured nodes, so it would never get the log back. Remove such a
        // voter. A later call adds it as a learner, and a learner accepts any leader.
        let without_log = self.voters.iter().find(|id| !self.is_silent(id) && !self.has_log(id))?;
        Some(MembershipChange::RemoveVoter(without_log.clone()))
    }

    /// Returns the next change if the nodes find each other, and only some of them vote.
    fn next_change_of_found_nodes(
        &self,
        choice: &VoterChoice,
        list_index: u64,
    ) -> Option<MembershipChange> {
        let mut newcomers: BTreeSet<NodeId> =
            self.configured.iter().filter(|id| !self.is_member(id)).cloned().collect();
        if self.voters.len() == PAIR {
            // A pair only adds nodes that answer. The pair loses its tiebreaker as soon as it has a
            // third member, so the new member must be able to vote soon.
            newcomers.retain(|id| !self.is_silent(id));
        }
        if !newcomers.is_empty() {
            return Some(MembershipChange::AddLearners(newcomers));
        }

        // Change no voter until Kubernetes has a copy of the current list, because that copy must
        // never be more than one change behind.
        if choice.published_index != list_index {
            return None;
        }
        self.next_step_towards(&self.choose_voters(choice))
    }

    /// Returns the change that brings the voters one step closer to the `chosen` ones.
    fn next_step_towards(&self, chosen: &BTreeSet<NodeId>) -> Option<MembershipChange> {
        // First remove a voter that can't grant VIPs, because it has lost its state, or is silent
        // and due to be replaced. Adding its successor first would enlarge the quorum, which would
        // then depend on the successor.
        for voter in self.voters {
            let is_replaced = !chosen.is_empty() && !chosen.contains(voter);
            if self.has_lost_state(voter) || (is_replaced && self.is_silent(voter)) {
                return Some(MembershipChange::RemoveVoter(voter.clone()));
            }
        }

        // Other changes wait until every voter answers, so that votes don't wander in a bad network.
        if chosen.is_empty() || self.voters.iter().any(|id| self.is_silent(id)) {
            return None;
        }

        if let Some(successor) = chosen.difference(self.voters).next() {
            return Some(MembershipChange::AddVoter(successor.clone()));
        }
        let surplus = self.voters.difference(chosen).next()?;
        Some(MembershipChange::RemoveVoter(surplus.clone()))
    }

    /// Returns true if a voter lacks the Raft log, and expects other voters than the current ones.
    /// It then accepts no leader until it has lost its vote.
    fn has_lost_state(&self, voter: &NodeId) -> bool {
        let Some(info) = self.answers.get(voter) else { return false };
        !info.caught_up && info.accepted_voters() != node_set_fingerprint(self.voters.clone())
    }

    /// Returns the nodes that should vote, out of those that have a vote or could get one now.
    fn choose_voters(&self, choice: &VoterChoice) -> BTreeSet<NodeId> {
        let mut candidates: Vec<&NodeId> = self
            .configured
            .iter()
            .filter(|id| self.voters.contains(*id) || self.can_get_vote(id, choice))
            .collect();
        let count = self.wanted_voter_count(&candidates);

        candidates.sort_unstable_by_key(|&id| VoterRank {
            is_lost: self.lost.contains(id),
            is_second_choice: !choice.preferred.contains(id),
            is_learner: !self.voters.contains(id),
            is_silent: self.is_silent(id),
            is_follower: id != self.me,
            id,
        });
        candidates.into_iter().take(count).cloned().collect()
    }

    /// Returns how many of the `candidates` should vote.
    fn wanted_voter_count(&self, candidates: &[&NodeId]) -> usize {
        let ready_count = candidates.iter().filter(|id| !self.lost.contains(**id)).count();
        if self.configured.len() == PAIR {
            return ready_count.max(1);
        }

        // Keep the current number of voters, within two limits. The lower limit rises with the
        // nodes that are ready. The upper limit depends on all configured nodes, so the number only
        // falls when the cluster shrinks, and not when nodes are silent.
        let voter_count = candidates.iter().filter(|id| self.voters.contains(**id)).count();
        let at_least = odd_voter_count(ready_count);
        let at_most = odd_voter_count(self.configured.len());
        voter_count.clamp(at_least, at_most)
    }

    /// Returns a learner that is no longer configured.
    fn surplus_learner(&self) -> Option<NodeId> {
        self.list.non_write_voter_ids().find(|id| !self.configured.contains(id))
    }

    fn can_get_vote(&self, id: &NodeId, choice: &VoterChoice) -> bool {
        self.is_member(id) && self.has_log(id) && !choice.absent.contains(id)
    }

    fn is_member(&self, id: &NodeId) -> bool {
        self.list.get_node(id).is_some()
    }

    fn is_silent(&self, id: &NodeId) -> bool {
        !self.answers.contains_key(id)
    }

    fn has_log(&self, id: &NodeId) -> bool {
        self.answers.get(id).is_some_and(|info| info.caught_up)
    }
}

/// Returns how many nodes of a cluster of this size should vote.
fn voter_count_for(node_count: usize) -> usize {
    if node_count == PAIR { PAIR } else { odd_voter_count(node_count) }
}

/// Returns how many nodes should vote if there is no tiebreaker. An even number of voters tolerates
/// no more failures than the odd number below it.
fn odd_voter_count(node_count: usize) -> usize {
    let count = node_count.min(MAX_CHOSEN_VOTERS);
    if count.is_multiple_of(2) { count.saturating_sub(1) } else { count }
}

/// Returns true if more than half of the `voters` have exactly these `nodes` in their configuration.
fn is_configured_on_quorum(
    nodes: &BTreeSet<NodeId>,
    voters: &BTreeSet<NodeId>,
    answers: &BTreeMap<NodeId, MemberInfo>,
) -> bool {
    let fingerprint = node_set_fingerprint(nodes.clone());
    let agreeing = voters
        .iter()
        .filter_map(|id| answers.get(id))
        .filter(|info| info.configured_fingerprint == fingerprint);
    is_quorum(agreeing.count(), voters.len())
}

/// Returns the fingerprint of all voters, for a request to member `id`. Returns `None` if that
/// member has no vote in this list.
///
/// A member that lost its state doesn't know how the list has changed since. So it accepts a leader
/// or candidate only if the voters are the nodes in its own configuration. A member without a vote
/// may accept any.
pub(crate) fn voters_fingerprint_for(list: &Membership, id: &NodeId) -> Option<u64> {
    let is_voter = list.voter_ids().any(|voter| voter == *id);
    is_voter.then(|| node_set_fingerprint(list.voter_ids()))
}

/// Returns a fingerprint that differs for different sets of nodes.
pub(crate) fn node_set_fingerprint(ids: impl IntoIterator<Item = NodeId>) -> u64 {
    let ids: BTreeSet<NodeId> = ids.into_iter().collect();
    // A zero byte ends each name, so that "ab", "c" differs from "a", "bc".
    fingerprint(ids.iter().flat_map(|id| id.as_str().bytes().chain([0])))
}

/// Returns how long a holder may still count its quorum by a list of members that was replaced.
///
/// The time follows from the longest lease in any of the `answers`, because a holder that has
/// missed a change of the setting `lease` may use a lease that this node doesn't know. A quorum has
/// granted that lease, so the answers of any quorum include a voter that knows it.
pub(crate) fn time_to_outlast_holds(answers: &BTreeMap<NodeId, MemberInfo>) -> Duration {
    let longest = answers.values().map(|info| info.longest_lease).max();
    time_to_outlast(longest.unwrap_or(MAX_LEASE).min(MAX_LEASE))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::consensus::types::{LeaderId, LogId};

    fn set(ids: &str) -> BTreeSet<NodeId> {
        ids.chars().map(|id| NodeId::new(&id.to_string()).unwrap()).collect()
    }

    fn list(sets: &[&str], learners: &str) -> Membership {
        let nodes: BTreeMap<NodeId, ()> =
            set(&(sets.concat() + learners)).into_iter().map(|id| (id, ())).collect();
        Membership::new(sets.iter().map(|ids| set(ids)).collect(), nodes).unwrap()
    }

    /// State of the nodes that answer, with the nodes in their configuration. `x` has lost its
    /// state.
    fn answers(all: &[(&str, &str)]) -> BTreeMap<NodeId, MemberInfo> {
        let info = |id, configured| MemberInfo {
            voters: BTreeSet::new(),
            is_leaving: false,
            awaited_log: None,
            longest_lease: Duration::ZERO,
            caught_up: id != "x",
            has_leader: true,
            last_entry: None,
            configured_fingerprint: node_set_fingerprint(set(configured)),
            bootstrap_nodes_fingerprint: None,
        };
        all.iter()
            .map(|(id, configured)| (NodeId::new(id).unwrap(), info(*id, configured)))
            .collect()
    }

    #[test]
    fn the_list_follows_the_configuration_one_voter_at_a_time() {
        let id = |id: &str| NodeId::new(id).unwrap();
        let all = [("a", "abc"), ("b", "abc"), ("c", "abc")];
        let more = [("a", "abcd"), ("b", "abcd"), ("c", "abcd"), ("d", "abcd")];
        type Answering<'a> = &'a [(&'a str, &'a str)];
        let table: [(&str, Membership, &str, Answering, Option<MembershipChange>); 12] = [
            ("nothing to do", list(&["abc"], ""), "abc", &all, None),
            (
                "a new member learns first",
                list(&["abc"], ""),
                "abcd",
                &more,
                Some(MembershipChange::AddLearners(set("d"))),
            ),
            (
                "then it votes",
                list(&["abc"], "d"),
                "abcd",
                &more,
                Some(MembershipChange::AddVoter(id("d"))),
            ),
            (
                "only then another goes",
                list(&["abcd"], ""),
                "abd",
                &[("a", "abd"), ("b", "abd"), ("d", "abd")],
                Some(MembershipChange::RemoveVoter(id("c"))),
            ),
            ("it does not answer", list(&["abc"], ""), "abcd", &more[..3], None),
            (
                "one file has changed so far",
                list(&["abc"], ""),
                "abcd",
                &[more[0], all[1], all[2], more[3]],
                None,
            ),
            (
                "two have",
                list(&["abc"], ""),
                "abcd",
                &[more[0], more[1], all[2], more[3]],
                Some(MembershipChange::AddLearners(set("d"))),
            ),
            (
                "one lost its state, and the new one doesn't answer",
                list(&["abcx"], ""),
                "abcdx",
                &[("a", "abcdx"), ("b", "abcdx"), ("c", "abcdx"), ("x", "abcdx")],
                Some(MembershipChange::RemoveVoter(id("x"))),
            ),
            (
                "one lost its state, but the list is right",
                list(&["abcx"], ""),
                "abcx",
                &[("a", "abcx"), ("b", "abcx"), ("c", "abcx"), ("x", "abcx")],
                None,
            ),
            (
                "a member that stays doesn't answer",
                list(&["abc"], ""),
                "abcd",
                &[more[0], more[1], more[3]],
                Some(MembershipChange::AddLearners(set("d"))),
            ),
            (
                "a learner that is no longer configured",
                list(&["abc"], "d"),
                "abc",
                &all,
                Some(MembershipChange::RemoveLearner(id("d"))),
            ),
            (
                "a change is half done",
                list(&["abc", "abcd"], ""),
                "abc",
                &all,
                Some(MembershipChange::FinishChange(set("abcd"))),
            ),
        ];
        for (name, list, configured, answering, step) in table {
            assert_eq!(
                next_change(
                    &id("a"),
                    0,
                    &list,
                    &ConfiguredNodes { ids: set(configured), voter_choice: None },
                    &answers(answering),
                    &BTreeSet::new()
                ),
                step,
                "{name}"
            );
        }
    }

    /// Every change of the voters, until nothing is left to do. `silent` nodes don't answer, `lost`
    /// ones have been silent for a long time, and `x` has lost its state.
    fn voters_over_time(
        (mut voters, learners): (BTreeSet<NodeId>, &str),
        preferred: &str,
        (silent, lost): (&str, &str),
    ) -> String {
        let ids = voters.union(&set(learners)).cloned().collect::<BTreeSet<_>>();
        let all: String = ids.iter().map(NodeId::as_str).collect();

        let mut answers: BTreeMap<_, _> = ids
            .iter()
            .filter(|id| !silent.contains(id.as_str()) && !lost.contains(id.as_str()))
            .map(|id| (id.clone(), answers(&[(id.as_str(), &all)])[id].clone()))
            .collect();
        for info in answers.values_mut() {
            info.bootstrap_nodes_fingerprint = Some(0);
        }
        let nodes: BTreeMap<NodeId, ()> = ids.iter().map(|id| (id.clone(), ())).collect();
        let mut steps = Vec::new();
        for _ in 0..20 {
            let list = Membership::new(vec![voters.clone()], nodes.clone()).unwrap();

            let choice = VoterChoice { preferred: set(preferred), ..VoterChoice::default() };
            let configured = ConfiguredNodes { ids: ids.clone(), voter_choice: Some(choice) };
            let me = NodeId::new("a").unwrap();
            match next_change(&me, 0, &list, &configured, &answers, &set(lost)) {
                Some(MembershipChange::AddVoter(id)) => {
                    steps.push(format!("+{id}"));
                    voters.insert(id);
                }
                Some(MembershipChange::RemoveVoter(id)) => {
                    steps.push(format!("-{id}"));
                    voters.remove(&id);
                }
                None => return steps.join(" "),
                other => panic!("{other:?}"),
            }
            let answering = voters.iter().filter(|id| answers.contains_key(*id)).count();
            assert!(answering * 2 > voters.len(), "the quorum isn't alive: {voters:?}");
        }
        panic!("the votes wander: {steps:?}");
    }

    #[test]
    fn chosen_voters_are_an_odd_number_of_living_nodes() {
        let table = [
            ("nothing to do", ("abc", ""), "abc", ("", ""), ""),
            ("a pair", ("a", "b"), "ab", ("", ""), "+b"),
            ("two of three would have no tiebreaker", ("a", "bc"), "abc", ("c", ""), ""),
            ("three votes", ("a", "bc"), "abc", ("", ""), "+b +c"),
            ("a fourth vote doesn't help", ("abc", "d"), "abcd", ("", ""), ""),
            ("up to five", ("abc", "defgh"), "abc", ("", ""), "+d +e"),
            ("the second one isn't there yet", ("abc", "de"), "abc", ("e", ""), ""),
            ("control plane first", ("aef", "bc"), "abc", ("", ""), "+b +c"),
            ("control plane instead of others", ("adefg", "bc"), "abc", ("", ""), "+b +c -f -g"),
            ("a voter restarts", ("abc", "d"), "abc", ("b", ""), ""),
            ("no growth meanwhile", ("abc", "de"), "abc", ("b", ""), ""),
            (
                "a lost voter goes before its successor comes",
                ("abc", "d"),
                "abc",
                ("", "b"),
                "-b +d",
            ),
            ("nobody could replace it", ("abc", ""), "abc", ("", "b"), ""),
            ("two lost voters", ("abcde", "fg"), "", ("", "de"), "-d -e +f +g"),
            ("a voter without its log", ("abx", ""), "abx", ("", ""), "-x"),
        ];
        for (name, (voters, learners), preferred, missing, steps) in table {
            let changes = voters_over_time((set(voters), learners), preferred, missing);
            assert_eq!(changes, steps, "{name}");
        }
    }

    #[test]
    fn voters_get_the_fingerprint_of_all_voters() {
        let table = [
            ("a voter", list(&["abc"], ""), Some("abc")),
            ("while the list changes", list(&["abc", "abcd"], ""), Some("abcd")),
            ("of two", list(&["ab"], "c"), Some("ab")),
            ("of two that become three", list(&["ab", "abc"], ""), Some("abc")),
            ("a learner", list(&["acd"], "b"), None),
            ("a stranger", list(&["acd"], ""), None),
        ];
        for (name, list, by) in table {
            assert_eq!(
                voters_fingerprint_for(&list, &NodeId::new("b").unwrap()),
                by.map(|ids| node_set_fingerprint(set(ids))),
                "{name}"
            );
        }
    }

    #[test]
    fn the_lowest_id_writes_the_first_list() {
        /// Nodes that answer: id, whether the Raft log is empty, fingerprint of the configuration.
        type Said<'a> = &'a [(&'a str, bool, u64)];

        fn answers(all: Said) -> BTreeMap<NodeId, MemberInfo> {
            let entry = LogId {
                leader_id: LeaderId { term: 1, node_id: NodeId::new("a").unwrap() },
                index: 1,
            };
            let last = |empty: bool| (!empty).then(|| entry.clone());
            let info = |empty, configured| MemberInfo {
                voters: BTreeSet::new(),
                is_leaving: false,
                awaited_log: None,
                longest_lease: Duration::ZERO,
                caught_up: true,
                has_leader: false,
                last_entry: last(empty),
                configured_fingerprint: configured,
                bootstrap_nodes_fingerprint: None,
            };
            all.iter()
                .map(|(id, empty, configured)| {
                    (NodeId::new(id).unwrap(), info(*empty, *configured))
                })
                .collect()
        }

        let (e, no) = (true, false);
        let table: [(&str, usize, Said, &str); 7] = [
            ("all empty", 3, &[("a", e, 1), ("b", e, 1), ("c", e, 1)], "a"),
            ("lowest id silent", 3, &[("b", e, 1), ("c", e, 1)], "b"),
            ("no quorum", 3, &[("a", e, 1)], ""),
            ("half is no quorum", 4, &[("a", e, 1), ("b", e, 1)], ""),
            ("a member has a log", 3, &[("a", e, 1), ("b", no, 1), ("c", e, 1)], ""),
            ("two nodes", 2, &[("a", e, 1), ("b", e, 1)], "a"),
            ("other members are configured", 3, &[("a", e, 1), ("b", e, 2), ("c", e, 1)], ""),
        ];
        for (name, count, answering, writer) in table {
            let configured = ConfiguredNodes { ids: set(&"abcd"[..count]), voter_choice: None };
            let answering = answers(answering);
            for id in answering.keys() {
                assert_eq!(
                    is_bootstrap_node(id, &configured, &answering),
                    id.as_str() == writer,
                    "{name}: {id}"
                );
            }
        }
    }

    #[test]
    fn the_fingerprint_of_nodes_is_compatible() {
        let nodes = ["n2", "n1"].map(|name| NodeId::new(name).expect("a name"));
        compatibility::check_constant(
            "fingerprint-of-nodes",
            &node_set_fingerprint(nodes).to_be_bytes(),
        );
    }
}
