//! Rules for the list of members: which node writes the first one, and how the leader adapts it to
//! the configuration, one voter at a time. Pure.
//!
//! If the nodes are listed in the configuration, all of them vote. If they find each other, 1, 3 or
//! 5 of them vote, and the others only have the log. Of two nodes both vote, and a Lease breaks ties.

use super::types::{ConfiguredNodes, MemberInfo, Membership, NodeId, VoterChoice};
use kube_vip_holds::{MAX_LEASE, fingerprint};

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// Maximum number of voters that the leader chooses. Each one costs every node a heartbeat.
const MAX_CHOSEN_VOTERS: usize = 5;

/// Returns true if `me` should write the first list of members now.
///
/// That is the case if
/// - a quorum of the bootstrap nodes answered (including `me`),
/// - no node that answered has a log,
/// - none of them has met a node with a log that may still exist,
/// - all have the same bootstrap nodes in their configuration, and
/// - `me` has the lowest id of them.
pub(crate) fn is_bootstrap_node(
    me: &NodeId,
    configured: &ConfiguredNodes,
    answers: &BTreeMap<NodeId, MemberInfo>,
) -> bool {
    let bootstrap_nodes = configured.bootstrap_nodes();
    let own = answers.get(me).map(MemberInfo::accepted_voters);
    let mut answering = answers.iter().filter(|(id, _)| bootstrap_nodes.contains(*id));
    let quorum = answering.clone().count() * 2 > bootstrap_nodes.len();

    // Any silent node may have a copy of that log.
    let have_all_answered = bootstrap_nodes.iter().all(|id| answers.contains_key(id));
    let is_gone = |owner: &NodeId| have_all_answered && answers.contains_key(owner);
    let may_log_exist =
        answers.values().filter_map(|info| info.awaited_log.as_ref()).any(|owner| !is_gone(owner));

    quorum
        && answers.values().all(|info| info.last_entry.is_none())
        && !may_log_exist
        && answering.clone().all(|(_, info)| Some(info.accepted_voters()) == own)
        && answering.next().is_some_and(|(id, _)| id == me)
}

/// A change to the list of members.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum MembershipChange {
    /// Finishes a change that an earlier leader began.
    FinishChange(BTreeSet<NodeId>),
    /// The nodes get the log, but no vote yet.
    AddLearners(BTreeSet<NodeId>),
    /// The node has the log and gets a vote.
    AddVoter(NodeId),
    RemoveVoter(NodeId),
    /// The node has no vote and is no longer configured.
    RemoveLearner(NodeId),
}

/// Returns the leader's next change, if one is needed. `answers`: what the nodes reported just now,
/// including this one. `index`: that of the list's entry. `lost`: the nodes that have been silent for
/// a long time.
pub(crate) fn next_change<'a>(
    me: &NodeId,
    index: u64,
    list: &Membership,
    configured: &'a ConfiguredNodes,
    answers: &BTreeMap<NodeId, MemberInfo>,
    lost: &BTreeSet<NodeId>,
) -> Option<MembershipChange> {
    let [voters] = list.get_joint_config().as_slice() else {
        return list.get_joint_config().last().cloned().map(MembershipChange::FinishChange);
    };
    if !voters.contains(me) {
        return None;
    }
    if !has_quorum_with(&configured.ids, voters, answers) {
        // The file of a node that leaves still lists it.
        let others = configured.ids.iter().filter(|id| *id != me).cloned().collect();
        let must_leave =
            configured.voter_choice.is_none() && has_quorum_with(&others, voters, answers);
        return must_leave.then(|| MembershipChange::RemoveVoter(me.clone()));
    }
    let change = match configured.voter_choice.as_ref() {
        None => next_listed_voter(list, voters, &configured.ids, answers),
        Some(choice) => {
            // A third node takes the tiebreaker away, so it should get a vote soon.
            let is_welcome = |id| voters.len() != 2 || answers.contains_key(id);
            let is_new = |id: &&'a NodeId| list.get_node(id).is_none() && is_welcome(*id);
            let new: BTreeSet<_> = configured.ids.iter().filter(is_new).cloned().collect();
            let facts = VoterFacts { me, list, voters, ids: &configured.ids, answers, lost };
            (!new.is_empty()).then_some(MembershipChange::AddLearners(new)).or_else(|| {
                facts.next_chosen_voter(choice).filter(|_| choice.published_index == index)
            })
        }
    };
    let learner_removal = || {
        let is_surplus = |id: &NodeId| !configured.ids.contains(id);
        list.non_write_voter_ids().find(is_surplus).map(MembershipChange::RemoveLearner)
    };
    change.or_else(learner_removal)
}

/// Returns true if the list is what the configuration asks for, as long as no node fails.
pub(crate) fn is_complete(list: &Membership, configured: &ConfiguredNodes) -> bool {
    let voters: BTreeSet<NodeId> = list.voter_ids().collect();
    match configured.voter_choice.as_ref() {
        None => voters == configured.ids,
        Some(_) => {
            list.nodes().map(|(id, ())| id).eq(&configured.ids)
                && voters.len() == voter_count_for(configured.ids.len())
        }
    }
}

/// Returns the next change if all configured nodes vote.
fn next_listed_voter(
    list: &Membership,
    voters: &BTreeSet<NodeId>,
    configured: &BTreeSet<NodeId>,
    answers: &BTreeMap<NodeId, MemberInfo>,
) -> Option<MembershipChange> {
    let missing = configured.difference(voters).find(|id| answers.contains_key(*id)).cloned();
    let addition = missing.map(|id| {
        if list.get_node(&id).is_some() {
            MembershipChange::AddVoter(id)
        } else {
            MembershipChange::AddLearners([id].into())
        }
    });
    // A member that lost its state accepts a leader only if the leader's voters are the nodes in
    // its own configuration, or if it has no vote itself. So it loses its vote for a while.
    let is_lost =
        |id: &&NodeId| voters != configured && answers.get(*id).is_some_and(|info| !info.caught_up);
    let surplus = voters.difference(configured).next().or_else(|| voters.iter().find(is_lost));
    addition.or_else(|| surplus.cloned().map(MembershipChange::RemoveVoter))
}

/// What the leader knows when it chooses the voters.
struct VoterFacts<'a> {
    me: &'a NodeId,
    list: &'a Membership,
    voters: &'a BTreeSet<NodeId>,
    /// All configured nodes.
    ids: &'a BTreeSet<NodeId>,
    answers: &'a BTreeMap<NodeId, MemberInfo>,
    lost: &'a BTreeSet<NodeId>,
}

impl VoterFacts<'_> {
    /// Returns the next change if only some of the nodes vote.
    fn next_chosen_voter(&self, choice: &VoterChoice) -> Option<MembershipChange> {
        let chosen = self.choose_voters(choice);
        let is_silent = |id: &NodeId| !self.answers.contains_key(id);
        let addition = chosen.difference(self.voters).next().cloned();

        // A voter that can't grant anything goes before its successor comes. Otherwise, a quorum
        // would need the successor in between.
        let is_useless = |id: &&NodeId| {
            self.has_lost_state(id) || is_silent(id) && !chosen.is_empty() && !chosen.contains(*id)
        };
        if let Some(useless) = self.voters.iter().find(is_useless) {
            return Some(MembershipChange::RemoveVoter(useless.clone()));
        }
        // All others wait until every voter is there, so that votes don't wander in a bad network.
        if chosen.is_empty() || self.voters.iter().any(is_silent) {
            return None;
        }
        let removal = || self.voters.difference(&chosen).next().cloned();
        addition
            .map(MembershipChange::AddVoter)
            .or_else(|| removal().map(MembershipChange::RemoveVoter))
    }

    /// Returns true if a voter has neither the log nor these voters in its configuration. It then
    /// accepts no leader until it has lost its vote.
    fn has_lost_state(&self, voter: &NodeId) -> bool {
        let voters = || node_set_fingerprint(self.voters.iter().cloned());
        let info = self.answers.get(voter);
        info.is_some_and(|info| !info.caught_up && info.accepted_voters() != voters())
    }

    /// Returns the nodes that should vote: an odd number of those that have a vote or could get one
    /// now.
    ///
    /// Silence never reduces their number, only a smaller cluster does.
    fn choose_voters(&self, choice: &VoterChoice) -> BTreeSet<NodeId> {
        let is_learner = |id: &NodeId| self.list.get_node(id).is_some();
        let has_log = |id: &NodeId| self.answers.get(id).is_some_and(|info| info.caught_up);
        let is_candidate = |id: &&NodeId| {
            self.voters.contains(*id)
                || is_learner(id) && has_log(id) && !choice.absent.contains(*id)
        };
        let mut candidates: Vec<&NodeId> = self.ids.iter().filter(is_candidate).collect();
        let ready_count = candidates.iter().filter(|id| !self.lost.contains(**id)).count();
        let voter_count = candidates.iter().filter(|id| self.voters.contains(**id)).count();

        let count = match self.ids.len() {
            2 => ready_count.max(1),
            all => voter_count.clamp(odd_voter_count(ready_count), odd_voter_count(all)),
        };
        candidates.sort_unstable_by_key(|id| {
            (
                self.lost.contains(*id),
                !choice.preferred.contains(*id),
                !self.voters.contains(*id),
                !self.answers.contains_key(*id),
                *id != self.me,
                *id,
            )
        });
        candidates.into_iter().take(count).cloned().collect()
    }
}

/// Returns how many of `count` nodes should vote.
fn voter_count_for(count: usize) -> usize {
    if count == 2 { count } else { odd_voter_count(count) }
}

/// The same without a tiebreaker. An even number tolerates no more failures than the odd one below it.
fn odd_voter_count(count: usize) -> usize {
    let count = count.min(MAX_CHOSEN_VOTERS);
    count - usize::from(count > 0 && count.is_multiple_of(2))
}

/// Returns true if more than half of the voters have exactly these nodes in their configuration.
fn has_quorum_with(
    nodes: &BTreeSet<NodeId>,
    voters: &BTreeSet<NodeId>,
    answers: &BTreeMap<NodeId, MemberInfo>,
) -> bool {
    let fingerprint = node_set_fingerprint(nodes.clone());
    let is_same =
        |id: &&NodeId| answers.get(*id).is_some_and(|it| it.configured_fingerprint == fingerprint);
    voters.iter().filter(is_same).count() * 2 > voters.len()
}

/// Returns the fingerprint of all voters, for a request to member `id`. Returns `None` if that
/// member has no vote in this list.
///
/// A member that lost its state doesn't know how the list has changed since. So it accepts a leader
/// or candidate only if the voters are the nodes in its own configuration. A member without a vote
/// may accept any.
pub(crate) fn voters_fingerprint_for(list: &Membership, id: &NodeId) -> Option<u64> {
    list.voter_ids().any(|voter| voter == *id).then(|| node_set_fingerprint(list.voter_ids()))
}

/// Returns a fingerprint that differs for different sets of nodes.
pub(crate) fn node_set_fingerprint(ids: impl IntoIterator<Item = NodeId>) -> u64 {
    let ids: BTreeSet<NodeId> = ids.into_iter().collect();
    fingerprint(ids.iter().flat_map(|id| id.as_str().bytes().chain([0])))
}

/// Returns how long a holder may still count its quorum by a list of members that was replaced.
///
/// A node that has missed a change of `lease` may have a lease that only some voters know of. But
/// every quorum that answers includes one of them.
pub(crate) fn time_to_outlast_holds(answers: &BTreeMap<NodeId, MemberInfo>) -> Duration {
    let longest = answers.values().map(|info| info.longest_lease).max();
    longest.unwrap_or(MAX_LEASE).min(MAX_LEASE) * 5 / 4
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
        answers.values_mut().for_each(|info| info.bootstrap_nodes_fingerprint = Some(0));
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
        /// Nodes that answer: id, whether the log is empty, fingerprint of the configuration.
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
