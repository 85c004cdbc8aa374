//! Predicts what happens to the VIPs if one machine fails now. Finds weaknesses that nobody
//! notices while all machines run: a firewall between two of them, or a failing health check on a standby.
//! Pure.
//!
//! For each machine, it asks [`Bidder::choose`] who gets a VIP without it, and then the status
//! whether clients would get an answer there.

use crate::explanation::{join_few, list_vips};
use crate::{MachineStatus, NodeStatus, VipState, VipStatus, pair};
use kube_vip_common::text::join_with;
use kube_vip_holds::{Bid, Bidder, Fitness, NodeId, RunId, Stance};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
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
    /// The prediction in one sentence, with the reason and what to do.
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

/// A machine that is left after another one has failed.
struct Survivor<'a> {
    machine: &'a MachineStatus,
    /// Set if the machine would find no quorum: the first voter whose vote it lacks.
    missing_voter: Option<&'a MachineStatus>,
}

/// Predicts whether clients still get answers if any one machine fails. Returns `None` if this node
/// is the only one or is cut off from its cluster, or if it doesn't know enough about the holders.
pub(crate) fn predict(status: &NodeStatus, bids: Bids) -> Option<Redundancy> {
    let has_cluster =
        pair::partner(status).is_some() || (!status.voters.is_empty() && status.quorum);
    let is_only_node =
        status.are_nodes_listed && status.peers.is_empty() && status.voters.len() == 1;
    if !has_cluster || is_only_node || status.vips.iter().all(|vip| vip.holder.is_none()) {
        return None;
    }

    let unserved = list_vips(status, &[VipState::NoHolder, VipState::Failing]);
    if !unserved.is_empty() {
        let text = format!("clients of {} get no answer", join_few(&unserved));
        return Some(Redundancy { is_safe: false, text });
    }
    if status.vips.iter().any(|vip| vip.state == VipState::Unknown) {
        return None;
    }

    let weakness = pair::explain_missing_vote(status)
        .or_else(|| describe_first_loss(status, bids))
        .or_else(|| explain_changing_voters(status));
    if let Some(text) = weakness {
        return Some(Redundancy { is_safe: false, text });
    }

    // A Lease can only break the tie while an API server answers. This node can't predict that: an
    // etcd on just these two machines stops when one fails, but the database may run elsewhere.
    let condition =
        if status.is_lease_tiebreaker { ", if an API server still answers then" } else { "" };
    let text = format!("survives the loss of any one machine{condition}");
    Some(Redundancy { is_safe: true, text })
}

/// Returns a warning if a running voter uses a different set of voters than this node.
///
/// The prediction only considers this node's set. While the voters change, a failover needs a
/// quorum of both the old and the new set.
fn explain_changing_voters(status: &NodeStatus) -> Option<String> {
    for machine in running_machines(status).filter(|machine| has_vote(status, machine)) {
        let Some(votes) = machine.votes() else { continue };
        if votes.voter_sets.iter().any(|voters| voters.iter().ne(&status.voters)) {
            return Some(format!(
                "a failover is uncertain until {} has completed the change of the voters",
                machine.id
            ));
        }
    }
    None
}

/// Simulates the failure of each machine in turn, and describes the first reason found why clients
/// would get no answer. The sentence names all machines and VIPs to which that reason applies.
fn describe_first_loss(status: &NodeStatus, bids: Bids) -> Option<String> {
    // Try the holders first, because only the first loss is described, and theirs matters most.
    let (holders, standbys): (Vec<_>, Vec<_>) = running_machines(status)
        .partition(|machine| status.vips.iter().any(|vip| machine.holds(vip)));

    let mut first_loss = None;
    let mut critical_machines = BTreeSet::new();
    let mut lost_vips = BTreeSet::new();
    for failing in holders.into_iter().chain(standbys) {
        for (vip, loss) in find_losses(status, failing, bids) {
            let first = first_loss.get_or_insert_with(|| loss.clone());
            if loss == *first {
                critical_machines.insert(&failing.id);
                lost_vips.insert(vip);
            }
        }
    }
    let loss = first_loss?;

    // Name machines and VIPs in the order of the status.
    let machines = status.machines().map(|machine| &machine.id);
    let machines = join_with(machines.filter(|id| critical_machines.contains(id)), "or");
    let vips = status.vips.iter().map(|vip| vip.address).filter(|vip| lost_vips.contains(vip));
    let vips = join_few(&vips.collect::<Vec<_>>());

    Some(match loss {
        Loss::NoHolder(reason) => format!("if {machines} fails, nobody has {vips}: {reason}"),
        Loss::NoAnswer(reason) => {
            format!("if {machines} fails, clients of {vips} get no answer: {reason}")
        }
    })
}

/// Returns each VIP whose clients would get no answer without the machine `failing`, and why.
fn find_losses(status: &NodeStatus, failing: &MachineStatus, bids: Bids) -> Vec<(IpAddr, Loss)> {
    let grant_survivors = find_survivors(status, failing);
    let lease_survivors = find_lease_survivors(status, failing);

    let mut losses = Vec::new();
    for vip in &status.vips {
        let survivors = if vip.lease.is_some() { &lease_survivors } else { &grant_survivors };
        let loss = match survivors {
            Ok(survivors) => find_loss(vip, failing, survivors, bids),
            Err(loss) => Some(loss.clone()),
        };
        if let Some(loss) = loss {
            losses.push((vip.address, loss));
        }
    }
    losses
}

/// Returns why the `survivors` wouldn't serve a VIP, or `None` if they would.
fn find_loss(
    vip: &VipStatus,
    failing: &MachineStatus,
    survivors: &[Survivor],
    bids: Bids,
) -> Option<Loss> {
    let Some(holder) = find_next_holder(vip, survivors, bids) else {
        return Some(Loss::NoHolder(explain_no_successor(vip, survivors)));
    };
    if let Some(cause) = holder.fault(vip) {
        return Some(Loss::NoAnswer(format!("it fails on {} ({})", holder.id, cause.obstacle)));
    }

    let name = &holder.find_balancer_that_needs(failing, vip)?.name;
    Some(Loss::NoAnswer(format!(
        "the load balancer {name} has no working backend on another machine"
    )))
}

/// Returns which of the `survivors` would keep or get a VIP.
fn find_next_holder<'a>(
    vip: &VipStatus,
    survivors: &[Survivor<'a>],
    bids: Bids,
) -> Option<&'a MachineStatus> {
    let mut with_quorum = survivors
        .iter()
        .filter(|survivor| survivor.missing_voter.is_none())
        .map(|survivor| survivor.machine);

    if let Some(holder) = with_quorum.clone().find(|machine| machine.holds(vip)) {
        return Some(holder);
    }
    if let Some(successor) = choose_successor(vip, with_quorum.clone(), bids) {
        return Some(successor);
    }

    // No survivor can take the VIP now. Fall back to one that waits for its `strict` health check:
    // on a database replica, for example, that check may only pass once the holder is gone.
    with_quorum.find(|machine| machine.awaits_check(vip))
}

/// Returns the machine that the voters would choose.
fn choose_successor<'a>(
    vip: &VipStatus,
    machines: impl Iterator<Item = &'a MachineStatus>,
    bids: Bids,
) -> Option<&'a MachineStatus> {
    let known_bidders = bids(vip.address);
    let able: Vec<&MachineStatus> =
        machines.filter(|machine| machine.can_hold(vip.address)).collect();

    let mut bidders = Vec::new();
    for machine in &able {
        let bid = match known_bidders.iter().find(|bidder| *bidder.node == machine.id) {
            Some(bidder) => bidder.bid,
            None => plain_bid(vip, machine),
        };
        // `run` only decides between two processes of one node, so any value will do.
        bidders.push(Bidder { node: &machine.id, run: RunId([0; 2]), bid });
    }

    let best = Bidder::choose(&bidders)?;
    able.into_iter().find(|machine| machine.id == *best.node)
}

/// Returns the bid of an ordinary standby, for a machine whose real bid this node doesn't know.
fn plain_bid(vip: &VipStatus, machine: &MachineStatus) -> Bid {
    let is_fit = machine.obstacle(vip.address).is_none();
    Bid {
        fitness: if is_fit { Fitness::Fit } else { Fitness::Poor },
        anchor: vip.address,
        has_anchor: false,
        handover: 0,
        preference: 0,
        stance: Stance::Standby,
    }
}

/// Returns why none of the `survivors` would get a VIP: either a survivor that could hold the VIP
/// lacks votes, or each survivor has an obstacle.
fn explain_no_successor(vip: &VipStatus, survivors: &[Survivor]) -> String {
    let able = survivors.iter().find(|survivor| survivor.machine.can_hold(vip.address));
    if let Some(Survivor { machine, missing_voter: Some(voter) }) = able {
        return describe_missing_vote(machine, voter);
    }
    list_obstacles(vip, survivors.iter().map(|survivor| survivor.machine))
}

/// Returns e.g. `pi2 can't have it (it is cordoned), nas can't have it (it only votes)`.
pub(crate) fn list_obstacles<'a>(
    vip: &VipStatus,
    machines: impl Iterator<Item = &'a MachineStatus>,
) -> String {
    let mut reasons = Vec::new();
    for machine in machines {
        if let Some(obstacle) = machine.obstacle(vip.address) {
            reasons.push(format!("{} can't have it ({obstacle})", machine.id));
        }
    }

    if reasons.is_empty() { "no other node can have it".to_owned() } else { join_few(&reasons) }
}

/// Returns the machines that could get a Lease without the machine `failing`, or why none could.
fn find_lease_survivors<'a>(
    status: &'a NodeStatus,
    failing: &MachineStatus,
) -> Result<Vec<Survivor<'a>>, Loss> {
    if has_only_api_server(status, failing) {
        return Err(Loss::NoHolder(NO_API_SERVER.to_owned()));
    }

    let left = running_machines(status).filter(|machine| machine.id != failing.id);
    Ok(left.map(|machine| Survivor { machine, missing_voter: None }).collect())
}

/// Returns the machines that are left after the loss of `failing`, or why their votes are too few.
fn find_survivors<'a>(
    status: &'a NodeStatus,
    failing: &MachineStatus,
) -> Result<Vec<Survivor<'a>>, Loss> {
    if status.is_lease_tiebreaker && has_only_api_server(status, failing) {
        return Err(Loss::NoHolder(NO_API_SERVER.to_owned()));
    }

    let has_tiebreaker = status.is_lease_tiebreaker || pair::partner(status).is_some();
    let half = status.voters.len() / 2;
    // A quorum is more than half of the voters. A tiebreaker supplies one of these votes.
    let needed = if has_tiebreaker { half } else { half + 1 };

    let left = running_machines(status).filter(|machine| machine.id != failing.id);
    // A quiet voter has just started, and doesn't vote until its earlier grants have expired.
    let (quiet, voters): (Vec<_>, Vec<_>) = left
        .clone()
        .filter(|machine| has_vote(status, machine))
        .partition(|machine| machine.is_quiet());
    if voters.len() + quiet.len() < needed {
        return Err(Loss::NoHolder(explain_too_few(status)));
    }
    if voters.len() < needed {
        let quiet = join_with(quiet.iter().map(|machine| &machine.id), "and");
        return Err(Loss::NoHolder(format!("{quiet} has just started. Wait a few seconds")));
    }

    let mut survivors = Vec::new();
    for machine in left {
        let vote_count = voters.iter().filter(|voter| gets_vote(machine, voter)).count();
        let missing_voter = if vote_count < needed {
            voters.iter().copied().find(|voter| !gets_vote(machine, voter))
        } else {
            None
        };
        survivors.push(Survivor { machine, missing_voter });
    }
    Ok(survivors)
}

/// Returns why the cluster has no vote to spare, and what to do.
fn explain_too_few(status: &NodeStatus) -> String {
    let missing: Vec<&NodeId> = status
        .voters
        .iter()
        .filter(|id| !status.find_machine(id).is_some_and(|machine| machine.is_running))
        .collect();
    let without_vote: Vec<&MachineStatus> =
        status.peers.iter().filter(|machine| !has_vote(status, machine)).collect();

    let has_three_nodes = status.voters.len() == 3 && without_vote.is_empty();
    if let [missing] = missing[..]
        && has_three_nodes
        && could_be_a_pair(status)
    {
        return format!(
            "{missing} is already missing. If it stays away, remove it from `nodes` and reload: the other two are then a pair, which survives another loss if its router votes"
        );
    }
    if !missing.is_empty() {
        let verb = if missing.len() == 1 { "is" } else { "are" };
        return format!("{} {verb} already missing", join_with(missing, "and"));
    }

    // All voters run, but there are too few of them.
    if let [other] = without_vote[..]
        && status.voters.len() == 1
    {
        if !other.is_running {
            return format!("{} is already missing", other.id);
        }
        return format!(
            "{} has no vote. A node in `nodes` gets one within seconds; otherwise, add a third node",
            other.id
        );
    }
    if status.voters.len() + without_vote.len() < 3 {
        return "only a cluster of three or more nodes survives that. Add another one".to_owned();
    }

    let names = join_with(without_vote.iter().map(|machine| &machine.id), "and");
    format!("{names} has no vote yet")
}

/// Returns true if the running machines could form a pair with their router as the tiebreaker. The
/// configuration must list the nodes, no peer may refuse this node, and each running machine must
/// be able to hold a VIP, which rules out a witness.
fn could_be_a_pair(status: &NodeStatus) -> bool {
    let has_refusal = status.peers.iter().any(|peer| peer.refusal().is_some());
    if !status.are_nodes_listed || has_refusal {
        return false;
    }
    running_machines(status)
        .all(|machine| status.vips.iter().any(|vip| machine.can_hold(vip.address)))
}

/// Returns a sentence for each pair of running nodes that can't reach each other. Nodes without a
/// vote need no connection between them.
pub(crate) fn broken_links(status: &NodeStatus) -> Vec<String> {
    let running: Vec<&MachineStatus> =
        running_machines(status).filter(|machine| machine.refusal().is_none()).collect();

    let mut sentences = Vec::new();
    for (index, other) in running.iter().enumerate() {
        for one in &running[..index] {
            let needs_link =
                status.voters.is_empty() || has_vote(status, one) || has_vote(status, other);
            if needs_link && !is_linked(one, other) {
                sentences.push(describe_broken_link(one, other));
            }
        }
    }
    sentences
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

/// Returns true if `machine` would get the vote of `voter`. The two must be linked. If `machine`
/// has reported which votes it can use, `voter` must also be among those.
fn gets_vote(machine: &MachineStatus, voter: &MachineStatus) -> bool {
    let is_counted = machine.votes().is_none_or(|votes| votes.voters.contains(&voter.id));
    is_linked(machine, voter) && is_counted
}

/// Returns true if the nodes can exchange messages. One connection is enough for both directions.
fn is_linked(one: &MachineStatus, other: &MachineStatus) -> bool {
    if one.id == other.id {
        return true;
    }

    match (one.hears(&other.id), other.hears(&one.id)) {
        (Some(true), _) | (_, Some(true)) => true,
        // Without facts from either machine, nothing speaks against a link.
        (None, None) => true,
        _ => false,
    }
}

fn running_machines(status: &NodeStatus) -> impl Iterator<Item = &MachineStatus> + Clone {
    status.machines().filter(|machine| machine.is_running)
}

fn has_vote(status: &NodeStatus, machine: &MachineStatus) -> bool {
    status.voters.contains(&machine.id)
}

fn has_only_api_server(status: &NodeStatus, machine: &MachineStatus) -> bool {
    status.only_api_server.as_ref() == Some(&machine.id)
}
