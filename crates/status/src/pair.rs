//! Describes the tiebreaker of a pair, and which failures the pair would survive. Pure.

use crate::{MachineStatus, NodeStatus, TiebreakerStatus};
use kube_vip_holds::NodeId;

/// Why a new pair doesn't survive a failure yet.
const TESTING: &str = "the nodes are testing whether their router can be the tiebreaker";

/// A single failure that a pair wouldn't survive.
struct Weakness {
    /// What would have to fail, for example "pi1 or the router".
    failing: String,
    reason: String,
}

/// Returns the other node of a pair. `None` unless two nodes are listed.
pub fn partner(status: &NodeStatus) -> Option<&MachineStatus> {
    match status.tiebreaker {
        Some(_) => status.peers.iter().find(|peer| status.voters.contains(&peer.id)),
        None => None,
    }
}

/// Returns a warning if, after one failure, the rest of a pair would have too few votes for a VIP.
pub(crate) fn explain_missing_vote(status: &NodeStatus) -> Option<String> {
    // All VIPs depend on the same votes, so one serves as the example.
    let vip = status.vips.iter().find(|vip| vip.holder.is_some())?;
    let Weakness { failing, reason } = find_weakness(status, vip.holder.as_ref()?)?;
    Some(format!("if {failing} fails, nobody has {}: {reason}", vip.address))
}

/// Returns a single failure that the pair wouldn't survive. Returns `None` if the nodes are no
/// pair, or if each of them could go on alone with the router's vote.
fn find_weakness(status: &NodeStatus, holder: &NodeId) -> Option<Weakness> {
    let partner = partner(status)?;
    let TiebreakerStatus { is_agreed, router, problem } = status.tiebreaker.as_ref()?;

    if !partner.is_running {
        let failing = match router {
            Some(_) => format!("{holder} or the router"),
            None => holder.to_string(),
        };
        return Some(Weakness { failing, reason: format!("{} is already missing", partner.id) });
    }

    let Some(router) = router else {
        let reason = match problem {
            Some(why) if *is_agreed => {
                format!("{why}. Without a router, add a third node, such as a witness")
            }
            _ => TESTING.to_owned(),
        };
        return Some(Weakness { failing: holder.to_string(), reason });
    };
    if let Some(why) = problem {
        return Some(Weakness { failing: "either machine".to_owned(), reason: why.clone() });
    }

    // A machine without the router's vote depends on the other machine.
    let dependent =
        status.machines().find(|machine| machine.votes().is_some_and(|votes| !votes.has_router))?;
    let other = if dependent.id == status.id { &partner.id } else { &status.id };
    Some(Weakness {
        failing: other.to_string(),
        reason: format!("{} can't use the vote of the router {router} now", dependent.id),
    })
}
