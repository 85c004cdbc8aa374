//! Describes the third vote of a pair, and which failures the pair would survive. Pure.

use crate::explanation::format_elapsed;
use crate::picture::MachineStatus;
use crate::{AddressStatus, NodeRole, NodeStatus, ThirdVoteStatus};
use kube_vip_common::text::join_first;

pub const RECOVER_ADVICE: &str = "Start it; or if you are sure that it is off, run `sudo kube-vip node recover` here to go on alone";

/// Returns the other node of a pair.
pub fn partner(s: &NodeStatus) -> Option<&MachineStatus> {
    let is_pair = s.addresses.iter().any(|a| a.third_vote.is_some());
    s.peers.iter().find(|peer| is_pair && s.voters.contains(&peer.id))
}

/// Returns one line for each group of addresses that have the same third vote.
pub fn describe_votes(s: &NodeStatus) -> Vec<String> {
    let mut groups: Vec<(String, Vec<&str>, Option<u64>)> = Vec::new();
    for (a, vote) in s.addresses.iter().filter_map(|a| Some((a, a.third_vote.as_ref()?))) {
        let text = match (&vote.router, &vote.node, &vote.problem) {
            (Some(router), ..) => format!("the router {router}"),
            (_, Some(node), Some(problem)) => format!("{node}, because {problem}"),
            (_, Some(node), None) => node.clone(),
            _ => "nobody, until both nodes have agreed on that".to_owned(),
        };
        let age = vote.tested_secs_ago.filter(|_| vote.router.is_some());
        match groups.iter_mut().find(|(known, ..)| *known == text) {
            Some((_, addresses, oldest)) => {
                addresses.push(&a.address);
                *oldest = age.max(*oldest);
            }
            None => groups.push((text, vec![&a.address], age)),
        }
    }
    let describe = |(text, addresses, age): &(String, Vec<&str>, Option<u64>)| {
        let tested = match age {
            None => String::new(),
            Some(secs) => format!(" (tested {} ago)", format_elapsed((secs + 1) * 1000)),
        };
        format!("the third vote for {} belongs to {text}{tested}", join_first(addresses, ", "))
    };
    groups.iter().map(describe).collect()
}

/// Returns why a node that is alone doesn't have the address.
pub fn explain_no_holder(s: &NodeStatus, a: &AddressStatus) -> Option<String> {
    let (other, vote) = (&partner(s)?.id, a.third_vote.as_ref()?);
    let could_take = vote.router.is_some() || vote.node.as_ref() == Some(&s.id);
    Some(match (&a.obstacle, &vote.router) {
        (Some(obstacle), _) if could_take => {
            format!("{other} doesn't answer, and this node can't have it: {obstacle}")
        }
        _ if could_take && s.role == NodeRole::Quiet => {
            "This node has just started, and takes it in a moment".to_owned()
        }
        (_, Some(router)) => format!(
            "{other} doesn't answer, and this node hasn't got the vote of the router {router}. Either that is down, \
             or {other} has the address, and the two can't reach each other. {RECOVER_ADVICE}"
        ),
        _ if could_take => "This node is about to take it".to_owned(),
        _ => format!("{other} doesn't answer, and may still have it. {RECOVER_ADVICE}"),
    })
}

/// Returns why the machine that is left after a failure would lack the third vote.
pub(crate) fn explain_missing_vote(s: &NodeStatus) -> Option<String> {
    let peer = partner(s)?;
    s.addresses.iter().find_map(|a| {
        let ThirdVoteStatus { router, node, .. } = a.third_vote.as_ref()?;
        let missing = || format!("{} is already missing", peer.id);
        let (failing, reason) = match (router, node) {
            (Some(_), _) if !peer.is_running => (format!("{} or the router", s.id), missing()),
            _ if !peer.is_running => (s.id.clone(), missing()),
            (Some(_), _) => return None,
            (None, None) => {
                ("either machine".into(), "they haven't agreed on the third vote yet".into())
            }
            (None, Some(node)) => {
                let other = if *node == s.id { &peer.id } else { &s.id };
                let reason = format!(
                    "no router votes, so {other} would wait for `sudo kube-vip node recover`"
                );
                (node.clone(), reason)
            }
        };
        Some(format!("if {failing} fails, nobody has {}: {reason}", a.address))
    })
}

/// Returns why the vote of a router can't be relied on yet.
pub(crate) fn explain_unproved(s: &NodeStatus) -> Option<String> {
    s.addresses.iter().find_map(|a| {
        let router = a.third_vote.as_ref().filter(|vote| !vote.is_proved)?.router.as_ref()?;
        Some(format!(
            "no move has shown yet that the router {router} follows {}. Run `sudo kube-vip drill`",
            a.address
        ))
    })
}

/// Returns the addresses whose routers no move has proved yet. `None` until the tests have ended and
/// the nodes have agreed.
pub fn find_unproved(s: &NodeStatus) -> Option<Vec<&str>> {
    let mut unproved = Vec::new();
    for a in &s.addresses {
        let vote =
            a.third_vote.as_ref().filter(|vote| vote.router.is_some() || vote.problem.is_some())?;
        if vote.router.is_some() && !vote.is_proved {
            unproved.push(a.address.as_str());
        }
    }
    Some(unproved)
}
