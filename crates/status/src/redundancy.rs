//! Predicts what happens to the VIPs if one machine fails now. Finds weaknesses that nobody
//! notices while all machines run: a firewall between two of them, or a dead service on a standby.
//! Pure.
//!
//! For each machine, it asks [`Bidder::choose`] who gets a VIP without it, and then the status
//! whether clients would get an answer there.

use crate::explanation::{join_few, list_vips};
use crate::{MachineStatus, NodeStatus, VipState, VipStatus, pair};
use kube_vip_common::text::join_with;
use kube_vip_holds::{Bid, Bidder, Fitness, NodeId, RunId, Stance};
use serde::{Deserialize, Serialize};
use std::net::IpAddr;

const NO_API_SERVER: &str = "it has the only API server. Without that, Services need three nodes";

/// Returns the bids for a VIP that this node knows.
pub type Bids<'a> = &'a dyn Fn(IpAddr) -> Vec<Bidder<'a>>;

/// What happens to the VIPs if one machine fails now.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Redundancy {
    /// True if clients get an answer at each VIP, now and whichever machine fails.
    pub is_safe: bool,
    /// The same in one sentence, with the reason and what to do.
    pub text: String,
}

impl Redundancy {
    /// Returns the text as a sentence about this cluster.
    pub fn to_sentence(&self) -> String {
        if self.is_safe {
            format!("This cluster {}", self.text)
        } else {
            format!("WARNING: {}", self.text)
        }
    }
}

/// Why clients of a VIP get no answer after the loss of a machine.
#[derive(Clone, PartialEq)]
enum Loss {
    NoHolder(String),
    NoAnswer(String),
}

/// A machine that is left, and a voter whose vote it lacks if it finds no quorum because of that.
type Survivor<'a> = (&'a MachineStatus, Option<&'a MachineStatus>);

/// Returns the redundancy. `None` for the only node, for one that is cut off from it, and
/// while no VIP has a holder.
pub(crate) fn predict(status: &NodeStatus, bids: Bids) -> Option<Redundancy> {
    let has_cluster = pair::partner(status).is_some() || !status.voters.is_empty() && status.quorum;
    let is_only_node =
        status.are_nodes_listed && status.peers.is_empty() && status.voters.len() == 1;
    if !has_cluster || is_only_node || status.vips.iter().all(|vip| vip.holder.is_none()) {
        return None;
    }
    let weakness = match &list_vips(status, &[VipState::NoHolder, VipState::Failing])[..] {
        [] if status.vips.iter().any(|vip| vip.state == VipState::Unknown) => return None,
        [] => pair::explain_missing_vote(status)
            .or_else(|| describe_first_loss(status, bids))
            .or_else(|| explain_changing_voters(status)),
        failing => Some(format!("clients of {} get no answer", join_few(failing))),
    };
    let is_safe = weakness.is_none();
    // An etcd of two members doesn't survive the loss of one, but the database may be elsewhere.
    let condition = if status.lease_votes { ", if an API server still answers then" } else { "" };
    let text =
        weakness.unwrap_or_else(|| format!("survives the loss of any one machine{condition}"));
    Some(Redundancy { is_safe, text })
}

/// The prediction counts by one set of voters. While that changes, a quorum of the old set is needed too.
fn explain_changing_voters(status: &NodeStatus) -> Option<String> {
    let counts_otherwise = |machine: &&MachineStatus| {
        let mut sets = machine.votes().into_iter().flat_map(|votes| &votes.voter_sets);
        machine.is_running
            && has_vote(status, machine)
            && sets.any(|set| set.iter().ne(&status.voters))
    };

    let machine = status.machines().find(counts_otherwise)?;
    Some(format!(
        "a failover is uncertain until {} has completed the change of the voters",
        machine.id
    ))
}

/// Describes the first loss that it finds, with all machines and VIPs that have the same reason.
fn describe_first_loss(status: &NodeStatus, bids: Bids) -> Option<String> {
    // The loss of a holder is the most interesting one.
    let is_holder = |machine: &&MachineStatus| {
        status.vips.iter().any(|vip| vip.holder.as_ref() == Some(&machine.id))
    };
    let (holders, others): (Vec<_>, Vec<_>) =
        status.machines().filter(|machine| machine.is_running).partition(is_holder);
    let (mut first, mut machines, mut is_affected) =
        (None, Vec::new(), vec![false; status.vips.len()]);
    for failing in holders.into_iter().chain(others) {
        let survivors = find_survivors(status, failing);
        for (vip, is_affected) in status.vips.iter().zip(&mut is_affected) {
            let loss = match &survivors {
                _ if vip.lease.is_some() && has_only_api_server(status, failing) => {
                    Some(Loss::NoHolder(NO_API_SERVER.to_owned()))
                }
                _ if vip.lease.is_some() => {
                    let left = status
                        .machines()
                        .filter(|machine| machine.is_running && machine.id != failing.id);
                    find_loss(
                        vip,
                        failing,
                        &left.map(|machine| (machine, None)).collect::<Vec<_>>(),
                        bids,
                    )
                }
                Ok(survivors) => find_loss(vip, failing, survivors, bids),
                Err(loss) => Some(loss.clone()),
            };
            if loss.is_some_and(|loss| *first.get_or_insert_with(|| loss.clone()) == loss) {
                machines.push(&failing.id);
                *is_affected = true;
            }
        }
    }
    let machines = status.machines().map(|machine| &machine.id).filter(|id| machines.contains(id));
    let addresses = status.vips.iter().zip(is_affected).filter(|(_, is_affected)| *is_affected);
    let addresses: Vec<&IpAddr> = addresses.map(|(vip, _)| &vip.address).collect();
    let (machines, addresses) = (join_with(machines, "or"), join_few(&addresses));
    Some(match first? {
        Loss::NoHolder(reason) => format!("if {machines} fails, nobody has {addresses}: {reason}"),
        Loss::NoAnswer(reason) => {
            format!("if {machines} fails, clients of {addresses} get no answer: {reason}")
        }
    })
}

fn find_loss(
    vip: &VipStatus,
    failing: &MachineStatus,
    survivors: &[Survivor],
    bids: Bids,
) -> Option<Loss> {
    let able = || survivors.iter().filter(|(_, cut)| cut.is_none()).map(|(machine, _)| *machine);
    let holder = able().find(|machine| vip.holder.as_ref() == Some(&machine.id));
    let next = holder.or_else(|| choose_successor(vip, able(), bids));
    let Some(next) = next.or_else(|| able().find(|machine| machine.awaits_check(vip))) else {
        return Some(Loss::NoHolder(explain_no_successor(vip, survivors)));
    };
    if let Some(cause) = next.fault(vip) {
        return Some(Loss::NoAnswer(format!("it fails on {} ({})", next.id, cause.obstacle)));
    }

    let name = &next.find_balancer_that_needs(failing, vip)?.name;
    Some(Loss::NoAnswer(format!(
        "the load balancer {name} has no working backend on another machine"
    )))
}

/// Returns the machine that the voters would choose. If its bid isn't known here, a plain one stands
/// in for it.
fn choose_successor<'a>(
    vip: &VipStatus,
    machines: impl Iterator<Item = &'a MachineStatus>,
    bids: Bids,
) -> Option<&'a MachineStatus> {
    let anchor = vip.address;
    let known = bids(anchor);
    let able: Vec<&MachineStatus> =
        machines.filter(|machine| machine.can_hold(vip.address)).collect();

    let mut bidders = Vec::new();
    for machine in &able {
        let node = &machine.id;
        let is_fit = machine.obstacle(vip.address).is_none();
        let plain = Bid {
            fitness: if is_fit { Fitness::Fit } else { Fitness::Poor },
            anchor,
            has_anchor: false,
            handover: 0,
            preference: 0,
            stance: Stance::Standby,
        };
        let bid =
            known.iter().find(|bidder| bidder.node == node).map_or(plain, |bidder| bidder.bid);
        bidders.push(Bidder { node, run: RunId([0; 2]), bid });
    }
    let best = Bidder::choose(&bidders)?;
    able.into_iter().find(|machine| machine.id == *best.node)
}

fn explain_no_successor(vip: &VipStatus, survivors: &[Survivor]) -> String {
    match survivors.iter().find(|(machine, _)| machine.can_hold(vip.address)) {
        Some((machine, Some(voter))) => describe_missing_vote(machine, voter),
        _ => list_obstacles(vip, survivors.iter().map(|(machine, _)| *machine)),
    }
}

/// Returns e.g. `pi2 can't have it (it is cordoned), nas can't have it (it only votes)`.
pub(crate) fn list_obstacles<'a>(
    vip: &VipStatus,
    machines: impl Iterator<Item = &'a MachineStatus>,
) -> String {
    let explain = |machine: &MachineStatus| {
        Some(format!("{} can't have it ({})", machine.id, machine.obstacle(vip.address)?))
    };
    match &machines.filter_map(explain).collect::<Vec<_>>()[..] {
        [] => "no other node can have it".to_owned(),
        reasons => join_few(reasons),
    }
}

/// Returns the machines that are left after the loss of this one, or why their votes are too few.
fn find_survivors<'a>(
    status: &'a NodeStatus,
    failing: &MachineStatus,
) -> Result<Vec<Survivor<'a>>, Loss> {
    if status.lease_votes && has_only_api_server(status, failing) {
        return Err(Loss::NoHolder(NO_API_SERVER.to_owned()));
    }

    let has_tiebreaker = status.lease_votes || pair::partner(status).is_some();
    let needed = status.voters.len() / 2 + usize::from(!has_tiebreaker);
    let left =
        || status.machines().filter(|machine| machine.is_running && machine.id != failing.id);
    let (quiet, voters): (Vec<_>, Vec<_>) =
        left().filter(|machine| has_vote(status, machine)).partition(|machine| machine.is_quiet());
    if voters.len() + quiet.len() < needed {
        return Err(Loss::NoHolder(explain_too_few(status)));
    }
    if voters.len() < needed {
        let quiet = join_with(quiet.iter().map(|machine| &machine.id), "and");
        return Err(Loss::NoHolder(format!("{quiet} has just started. Wait a few seconds")));
    }
    let survivor = |machine| {
        let cut = || voters.iter().copied().filter(|voter| !gets_vote(machine, voter));
        (machine, cut().next().filter(|_| voters.len() - cut().count() < needed))
    };
    Ok(left().map(survivor).collect())
}

fn explain_too_few(status: &NodeStatus) -> String {
    let is_missing =
        |id: &&NodeId| !status.find_machine(id).is_some_and(|machine| machine.is_running);
    let missing: Vec<&NodeId> = status.voters.iter().filter(is_missing).collect();
    let waiting: Vec<&MachineStatus> =
        status.peers.iter().filter(|machine| !has_vote(status, machine)).collect();
    match (&missing[..], &waiting[..]) {
        ([], [other]) if status.voters.len() == 1 && !other.is_running => {
            format!("{} is already missing", other.id)
        }
        ([], [other]) if status.voters.len() == 1 => format!(
            "{} has no vote. A node in `nodes` gets one within seconds; otherwise, add a third node",
            other.id
        ),
        ([], waiting) if status.voters.len() + waiting.len() < 3 => {
            "only a cluster of three or more nodes survives that. Add another one".to_owned()
        }
        ([], waiting) => {
            format!(
                "{} has no vote yet",
                join_with(waiting.iter().map(|machine| &machine.id), "and")
            )
        }
        ([missing], []) if status.voters.len() == 3 && could_be_a_pair(status) => format!(
            "{missing} is already missing. If it stays away, remove it from `nodes` and reload: the other two are then a pair, which survives another loss if its router votes"
        ),
        (missing, _) => format!("{} is already missing", join_with(missing, "and")),
    }
}

/// Only listed nodes use their router, and a witness can't.
fn could_be_a_pair(status: &NodeStatus) -> bool {
    let can_hold_any =
        |machine: &MachineStatus| status.vips.iter().any(|vip| machine.can_hold(vip.address));
    status.are_nodes_listed
        && status.peers.iter().all(|peer| peer.refusal().is_none())
        && status.machines().filter(|machine| machine.is_running).all(can_hold_any)
}

/// Returns a sentence for each pair of running nodes that can't reach each other. Nodes without a
/// vote need no connection between them.
pub(crate) fn broken_links(status: &NodeStatus) -> Vec<String> {
    let running: Vec<&MachineStatus> = status
        .machines()
        .filter(|machine| machine.is_running && machine.refusal().is_none())
        .collect();
    let pairs = running
        .iter()
        .enumerate()
        .flat_map(|(n, other)| running[..n].iter().map(move |one| (*one, *other)));
    let needs_link =
        |one, other| status.voters.is_empty() || has_vote(status, one) || has_vote(status, other);
    pairs
        .filter(|(one, other)| needs_link(one, other) && !is_linked(one, other))
        .map(|(one, other)| describe_broken_link(one, other))
        .collect()
}

fn describe_broken_link(one: &MachineStatus, other: &MachineStatus) -> String {
    let port = other.address.port();
    format!(
        "{} and {} can't reach each other on port {port}. Check their firewalls",
        one.id, other.id
    )
}

fn describe_missing_vote(machine: &MachineStatus, voter: &MachineStatus) -> String {
    if !is_linked(machine, voter) {
        return format!("{} has no connection to {}", machine.id, voter.id);
    }
    if let Some(exclusion) = machine.exclusion() {
        return exclusion.describe(&machine.id);
    }
    format!(
        "{} doesn't get the vote of {1}. If that lasts, their Raft logs differ: run `sudo kube-vip node recover` on {1}",
        machine.id, voter.id
    )
}

/// Returns true if the machine could count on this voter, by its own word if it has sent a report.
fn gets_vote(machine: &MachineStatus, voter: &MachineStatus) -> bool {
    let is_counted = machine.votes().is_none_or(|votes| votes.voters.contains(&voter.id));
    is_linked(machine, voter) && is_counted
}

/// Returns true if the nodes can exchange messages. One connection is enough for both directions.
fn is_linked(one: &MachineStatus, other: &MachineStatus) -> bool {
    let known = [(one, other), (other, one)].map(|(from, to)| from.hears(&to.id));
    one.id == other.id || known.contains(&Some(true)) || known == [None, None]
}

fn has_vote(status: &NodeStatus, machine: &MachineStatus) -> bool {
    status.voters.contains(&machine.id)
}

fn has_only_api_server(status: &NodeStatus, machine: &MachineStatus) -> bool {
    status.only_api_server.as_ref() == Some(&machine.id)
}
