//! Describes the tiebreaker of a pair, and which failures the pair would survive. Pure.

use crate::{MachineStatus, NodeStatus, TiebreakerStatus, VipStatus};

/// Part of the redundancy of a new pair, until the result is known.
const TESTING: &str = "the nodes are testing whether their router can be the tiebreaker";

/// Returns the other node of a pair.
pub fn partner(status: &NodeStatus) -> Option<&MachineStatus> {
    status.peers.iter().find(|peer| status.tiebreaker.is_some() && status.voters.contains(&peer.id))
}

/// Returns why the machine that is left after a failure couldn't go on alone.
pub(crate) fn explain_missing_vote(status: &NodeStatus) -> Option<String> {
    let (peer, TiebreakerStatus { is_agreed, router, problem }) =
        (partner(status)?, status.tiebreaker.as_ref()?);
    let missing = format!("{} is already missing", peer.id);
    let explain = |vip: &VipStatus| {
        let holder = vip.holder.as_ref()?.to_string();
        let (failing, reason) = match (router, problem) {
            (Some(_), _) if !peer.is_running => (holder + " or the router", missing.clone()),
            _ if !peer.is_running => (holder, missing.clone()),
            (None, Some(why)) if *is_agreed => {
                (holder, format!("{why}. Without a router, add a third node, such as a witness"))
            }
            (None, _) => (holder, TESTING.to_owned()),
            (Some(_), Some(why)) => ("either machine".to_owned(), why.clone()),
            (Some(router), None) => {
                let lacks_router = |machine: &&MachineStatus| {
                    machine.votes().is_some_and(|votes| !votes.has_router)
                };
                let machine = status.machines().find(lacks_router)?;
                let other = if machine.id == status.id { &peer.id } else { &status.id };
                (
                    other.to_string(),
                    format!("{} can't use the vote of the router {router} now", machine.id),
                )
            }
        };
        Some(format!("if {failing} fails, nobody has {}: {reason}", vip.address))
    };
    status.vips.iter().find_map(explain)
}
