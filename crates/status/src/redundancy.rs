//! Predicts what happens to the VIPs if one machine fails now. Finds weaknesses that nobody
//! notices while all machines run: a firewall between two of them, or a dead service on a standby.
//! Pure.
//!
//! For each machine, it asks [`Bidder::choose`] who gets a VIP without it, and then the status
//! whether clients would get an answer there.

use crate::cluster_status::{Impact, MachineStatus};
use crate::{NodeStatus, VipStatus, pair};
use kube_vip_common::text::{join_first, join_with};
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
pub(crate) fn predict(s: &NodeStatus, bids: Bids) -> Option<Redundancy> {
    let has_cluster = pair::partner(s).is_some() || !s.voters.is_empty() && s.quorum;
    let is_only_node = s.are_nodes_listed && s.peers.is_empty() && s.voters.len() == 1;
    if !has_cluster || is_only_node || s.vips.iter().all(|a| a.holder.is_none()) {
        return None;
    }
    let failing = s.vips.iter().filter(|a| a.problem.is_some()).map(|a| &a.address);
    let weakness = match &failing.collect::<Vec<_>>()[..] {
        [] => pair::explain_missing_vote(s)
            .or_else(|| describe_first_loss(s, bids))
            .or_else(|| explain_changing_voters(s)),
        failing => Some(format!("clients of {} get no answer", join_first(failing, ", "))),
    };
    let is_safe = weakness.is_none();
    // An etcd of two members doesn't survive the loss of one, but the database may be elsewhere.
    let condition = if s.lease_votes { ", if an API server still answers then" } else { "" };
    let text =
        weakness.unwrap_or_else(|| format!("survives the loss of any one machine{condition}"));
    Some(Redundancy { is_safe, text })
}

/// The prediction counts by one set of voters. While that changes, a quorum of the old set is needed too.
fn explain_changing_voters(s: &NodeStatus) -> Option<String> {
    let counts_otherwise = |machine: &&MachineStatus| {
        let mut sets = machine.votes.iter().flat_map(|votes| &votes.voter_sets);
        machine.is_running && has_vote(s, machine) && sets.any(|set| set.iter().ne(&s.voters))
    };

    let machine = s.machines().find(counts_otherwise)?;
    Some(format!(
        "a failover is uncertain until {} has completed the change of the voters",
        machine.id
    ))
}

/// Describes the first loss that it finds, with all machines and VIPs that have the same reason.
fn describe_first_loss(s: &NodeStatus, bids: Bids) -> Option<String> {
    // The loss of a holder is the most interesting one.
    let is_holder = |it: &&MachineStatus| s.vips.iter().any(|a| a.holder.as_ref() == Some(&it.id));
    let (holders, others): (Vec<_>, Vec<_>) =
        s.machines().filter(|it| it.is_running).partition(is_holder);
    let (mut first, mut machines, mut is_affected) = (None, Vec::new(), vec![false; s.vips.len()]);
    for failing in holders.into_iter().chain(others) {
        let survivors = find_survivors(s, failing);
        for (a, is_affected) in s.vips.iter().zip(&mut is_affected) {
            let loss = match &survivors {
                _ if a.lease.is_some() && has_only_api_server(s, failing) => {
                    Some(Loss::NoHolder(NO_API_SERVER.to_owned()))
                }
                _ if a.lease.is_some() => {
                    let left = s.machines().filter(|it| it.is_running && it.id != failing.id);
                    find_loss(a, failing, &left.map(|it| (it, None)).collect::<Vec<_>>(), bids)
                }
                Ok(survivors) => find_loss(a, failing, survivors, bids),
                Err(loss) => Some(loss.clone()),
            };
            if loss.is_some_and(|loss| *first.get_or_insert_with(|| loss.clone()) == loss) {
                machines.push(&failing.id);
                *is_affected = true;
            }
        }
    }
    let machines = s.machines().map(|it| &it.id).filter(|id| machines.contains(id));
    let addresses = s.vips.iter().zip(is_affected).filter(|(_, is_affected)| *is_affected);
    let addresses: Vec<&String> = addresses.map(|(a, _)| &a.address).collect();
    let (machines, addresses) = (join_with(machines, "or"), join_first(&addresses, ", "));
    Some(match first? {
        Loss::NoHolder(reason) => format!("if {machines} fails, nobody has {addresses}: {reason}"),
        Loss::NoAnswer(reason) => {
            format!("if {machines} fails, clients of {addresses} get no answer: {reason}")
        }
    })
}

fn find_loss(
    a: &VipStatus,
    failing: &MachineStatus,
    survivors: &[Survivor],
    bids: Bids,
) -> Option<Loss> {
    let able = || survivors.iter().filter(|(_, cut)| cut.is_none()).map(|(machine, _)| *machine);
    let holder = able().find(|it| a.holder.as_ref() == Some(&it.id));
    let is_waiting = |it: &&MachineStatus| {
        it.obstacles.get(&a.address).is_some_and(|it| it.impact == Impact::Waiting)
    };
    let next = holder.or_else(|| choose_successor(a, able(), bids));
    let Some(next) = next.or_else(|| able().find(is_waiting)) else {
        return Some(Loss::NoHolder(explain_no_successor(a, survivors)));
    };
    let fault = next.fault(&a.address).map(|reason| format!("it fails on {} ({reason})", next.id));
    fault.or_else(|| next.explain_no_backend(a, Some(failing))).map(Loss::NoAnswer)
}

/// Returns the machine that the voters would choose. If its bid isn't known here, a plain one stands
/// in for it.
fn choose_successor<'a>(
    a: &VipStatus,
    machines: impl Iterator<Item = &'a MachineStatus>,
    bids: Bids,
) -> Option<&'a MachineStatus> {
    let anchor: IpAddr = a.address.parse().ok()?;
    let known = bids(anchor);
    let with_name = |machine: &'a MachineStatus| Some((machine, NodeId::new(&machine.id).ok()?));
    let named: Vec<_> =
        machines.filter(|it| it.can_hold(&a.address)).filter_map(with_name).collect();
    let mut bidders = Vec::new();
    for (machine, node) in &named {
        let is_fit = !machine.obstacles.contains_key(&a.address);
        let plain = Bid {
            fitness: if is_fit { Fitness::Fit } else { Fitness::Poor },
            anchor,
            has_anchor: false,
            handover: 0,
            preference: 0,
            stance: Stance::Standby,
        };
        let bid = known.iter().find(|it| it.node == node).map_or(plain, |it| it.bid);
        bidders.push(Bidder { node, run: RunId([0; 2]), bid });
    }
    let best = Bidder::choose(&bidders)?;
    named.iter().find(|(_, node)| node == best.node).map(|(machine, _)| *machine)
}

fn explain_no_successor(a: &VipStatus, survivors: &[Survivor]) -> String {
    match survivors.iter().find(|(machine, _)| machine.can_hold(&a.address)) {
        Some((machine, Some(voter))) => describe_missing_vote(machine, voter),
        _ => list_obstacles(a, survivors.iter().map(|(machine, _)| *machine)),
    }
}

/// Returns e.g. `pi2 can't have it (it is cordoned), nas can't have it (it only votes)`.
pub(crate) fn list_obstacles<'a>(
    a: &VipStatus,
    machines: impl Iterator<Item = &'a MachineStatus>,
) -> String {
    let explain = |it: &MachineStatus| {
        Some(format!("{} can't have it ({})", it.id, it.obstacles.get(&a.address)?.reason))
    };
    match &machines.filter_map(explain).collect::<Vec<_>>()[..] {
        [] => "no other node can have it".to_owned(),
        reasons => join_first(reasons, ", "),
    }
}

/// Returns the machines that are left after the loss of this one, or why their votes are too few.
fn find_survivors<'a>(
    s: &'a NodeStatus,
    failing: &MachineStatus,
) -> Result<Vec<Survivor<'a>>, Loss> {
    if s.lease_votes && has_only_api_server(s, failing) {
        return Err(Loss::NoHolder(NO_API_SERVER.to_owned()));
    }

    let has_tiebreaker = s.lease_votes || pair::partner(s).is_some();
    let needed = s.voters.len() / 2 + usize::from(!has_tiebreaker);
    let left = || s.machines().filter(|it| it.is_running && it.id != failing.id);
    let (quiet, voters): (Vec<_>, Vec<_>) =
        left().filter(|it| has_vote(s, it)).partition(|it| it.quiet);
    if voters.len() + quiet.len() < needed {
        return Err(Loss::NoHolder(explain_too_few(s)));
    }
    if voters.len() < needed {
        let quiet = join_with(quiet.iter().map(|it| &it.id), "and");
        return Err(Loss::NoHolder(format!("{quiet} has just started. Wait a few seconds")));
    }
    let survivor = |machine| {
        let cut = || voters.iter().copied().filter(|voter| !gets_vote(machine, voter));
        (machine, cut().next().filter(|_| voters.len() - cut().count() < needed))
    };
    Ok(left().map(survivor).collect())
}

fn explain_too_few(s: &NodeStatus) -> String {
    let is_missing = |id: &&String| !s.find_machine(id).is_some_and(|it| it.is_running);
    let missing: Vec<&String> = s.voters.iter().filter(is_missing).collect();
    let waiting: Vec<&MachineStatus> = s.peers.iter().filter(|it| !has_vote(s, it)).collect();
    match (&missing[..], &waiting[..]) {
        ([], [other]) if s.voters.len() == 1 && !other.is_running => {
            format!("{} is already missing", other.id)
        }
        ([], [other]) if s.voters.len() == 1 => format!(
            "{} has no vote. A node in `nodes` gets one within seconds; otherwise, add a third node",
            other.id
        ),
        ([], waiting) if s.voters.len() + waiting.len() < 3 => {
            "only a cluster of three or more nodes survives that. Add another one".to_owned()
        }
        ([], waiting) => {
            format!("{} has no vote yet", join_with(waiting.iter().map(|it| &it.id), "and"))
        }
        ([missing], []) if s.voters.len() == 3 && could_be_a_pair(s) => format!(
            "{missing} is already missing. If it stays away, remove it from `nodes` and reload: the other two are then a pair, which survives another loss if its router votes"
        ),
        (missing, _) => format!("{} is already missing", join_with(missing, "and")),
    }
}

/// Only listed nodes use their router, and a witness can't.
fn could_be_a_pair(s: &NodeStatus) -> bool {
    let can_hold_any =
        |machine: &MachineStatus| s.vips.iter().any(|vip| machine.can_hold(&vip.address));
    s.are_nodes_listed && s.machines().filter(|machine| machine.is_running).all(can_hold_any)
}

/// Returns a sentence for each pair of running nodes that can't reach each other. Nodes without a
/// vote need no connection between them.
pub(crate) fn broken_links(s: &NodeStatus) -> Vec<String> {
    let running: Vec<&MachineStatus> = s.machines().filter(|it| it.is_running).collect();
    let pairs =
        running.iter().enumerate().flat_map(|(n, b)| running[..n].iter().map(move |a| (*a, *b)));
    let needs_link = |a, b| s.voters.is_empty() || has_vote(s, a) || has_vote(s, b);
    pairs
        .filter(|(a, b)| needs_link(a, b) && !is_linked(a, b))
        .map(|(a, b)| describe_broken_link(a, b))
        .collect()
}

fn describe_broken_link(a: &MachineStatus, b: &MachineStatus) -> String {
    if let Some(why) = b.problem.as_ref().filter(|_| b.refuses) {
        return format!("{} refuses this node: {why}", b.id);
    }
    let port = b.address.rsplit(':').next().unwrap_or_default();
    format!("{} and {} can't reach each other on port {port}. Check their firewalls", a.id, b.id)
}

fn describe_missing_vote(machine: &MachineStatus, voter: &MachineStatus) -> String {
    if !is_linked(machine, voter) {
        return describe_broken_link(machine, voter);
    }
    if let Some(exclusion) = &machine.exclusion {
        return exclusion.describe(&machine.id);
    }
    format!(
        "{} doesn't get the vote of {1}. If that lasts, their Raft logs differ: run `sudo kube-vip node recover` on {1}",
        machine.id, voter.id
    )
}

/// Returns true if the machine could count on this voter, by its own word if it has sent a report.
fn gets_vote(machine: &MachineStatus, voter: &MachineStatus) -> bool {
    let is_counted = machine.votes.as_ref().is_none_or(|votes| votes.voters.contains(&voter.id));
    is_linked(machine, voter) && is_counted
}

/// Returns true if the nodes can exchange messages. One connection is enough for both directions.
fn is_linked(a: &MachineStatus, b: &MachineStatus) -> bool {
    let known =
        [(a, b), (b, a)].map(|(from, to)| from.connected.as_ref().map(|it| it.contains(&to.id)));
    a.id == b.id || known.contains(&Some(true)) || known == [None, None]
}

fn has_vote(s: &NodeStatus, machine: &MachineStatus) -> bool {
    s.voters.contains(&machine.id)
}

fn has_only_api_server(s: &NodeStatus, machine: &MachineStatus) -> bool {
    s.only_api_server.as_ref() == Some(&machine.id)
}
