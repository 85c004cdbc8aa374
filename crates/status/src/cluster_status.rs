//! The status of the cluster: for each VIP and machine, whether it could serve now, and if not,
//! why. Pure.
//!
//! Each machine describes itself as a [`MachineStatus`], and sends that to the others. So all nodes
//! have the same rows, and [`judge`] draws the same conclusions from them everywhere.

use crate::redundancy::{self, Bids};
use crate::{BackendState, BackendStatus, BalancerStatus, NodeStatus, VipStatus, explanation};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// After this many ms without a message from a node, the others have noticed its failure too.
const LONG_SILENCE_MS: u64 = 6000;

/// One machine. The fields up to `problem` are what this node sees of it, the others its own words.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct MachineStatus {
    pub id: String,
    /// Its node address, with the port for other nodes.
    pub address: String,
    /// Time since its last message, in ms. `None` if there was none.
    pub last_contact_ms: Option<u64>,
    /// True if that message is recent.
    pub is_reachable: bool,
    /// True if it rejects connections from this node. `problem` contains the reason.
    pub refuses: bool,
    /// Why it isn't connected.
    pub problem: Option<String>,
    /// True if it runs, as far as any node knows. Set by [`judge`].
    pub is_running: bool,
    /// The nodes that it is connected to. `None` if it didn't answer the last request for a report.
    /// The other fields are empty then.
    pub connected: Option<BTreeSet<String>>,
    /// True if it has just started, and doesn't vote until its earlier grants have expired.
    pub quiet: bool,
    /// The votes with which it could take a VIP now. `None` without a report, and without a cluster.
    pub votes: Option<UsableVotes>,
    /// Why it takes no VIP, whichever nodes it reaches.
    pub exclusion: Option<Exclusion>,
    /// The VIPs that it couldn't serve now, or only as the last choice. It can serve all others.
    pub obstacles: BTreeMap<String, ObstacleStatus>,
    /// What else is wrong with it.
    pub problems: Vec<Problem>,
    pub balancers: Vec<BalancerStatus>,
    /// The addresses of the backends that run on this machine.
    pub own_backends: Vec<String>,
    /// With `spread`: set while it takes no new clients, but still has some.
    pub drain: Option<DrainStatus>,
}

/// What a node really counts when it takes a VIP. A connection alone gives no vote.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct UsableVotes {
    /// The voters that acknowledge its heartbeats.
    pub voters: BTreeSet<String>,
    /// In a pair, the router would vote for it.
    pub has_router: bool,
    /// It needs a quorum of each of these sets. There are two while the voters change.
    #[serde(default)]
    pub voter_sets: Vec<BTreeSet<String>>,
}

/// Why a node takes no VIP, whichever nodes it reaches. Each variant names another node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Exclusion {
    /// It has no Raft log, and has met this node with one.
    AwaitsLogOf(String),
    /// This node has a newer list of members, and its file doesn't list it.
    RemovedBy(String),
    /// This node has a list of members whose quorums needn't overlap with its own.
    LeftBehindBy(String),
}

impl Exclusion {
    /// Returns what that means for the node `id`, and what to do.
    pub fn describe(&self, id: &str) -> String {
        match self {
            Self::AwaitsLogOf(other) => format!(
                "{id} waits for the Raft log of {other}, and starts no new cluster. {other} must run, with the same `nodes`. If it is off for good or has lost its disk, or if this lasts, run `sudo kube-vip node recover`"
            ),
            Self::RemovedBy(other) => format!(
                "{id} was removed or replaced: {other} has gone on without it. Stop kube-vip on {id}, or add it to `nodes` on the others again"
            ),
            Self::LeftBehindBy(other) => format!(
                "{other} has gone on with other voters, so {id} takes no VIP until it has that Raft log. If this lasts, run `sudo kube-vip node recover` on {other}, or else on {id}. If {other} is off for good, restart kube-vip on {id}"
            ),
        }
    }
}

/// Why a machine can't serve a VIP.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ObstacleStatus {
    pub impact: Impact,
    /// A fixed name, such as `no-link`.
    pub code: String,
    pub reason: String,
    /// Time since the first check that has failed, or since the loss of the link, in ms. `None` for other obstacles.
    pub failing_ms: Option<u64>,
}

/// What an obstacle means for clients.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Impact {
    /// The machine doesn't take the VIP, and an administrator wants it so.
    Excluded,
    /// It takes the VIP when its `strict` check passes, like the replica of a database.
    Waiting,
    /// It can't take the VIP.
    Unable,
    /// It may take the VIP, but clients would get no answer.
    Failing,
    /// It only takes the VIP if no other one can, and would answer.
    LastChoice,
}

/// Something that is wrong with a machine, apart from its obstacles.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Problem {
    pub severity: Severity,
    /// One word, for example `disk`.
    pub topic: String,
    /// What is wrong, and what to do on that machine.
    pub text: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Severity {
    /// Worth knowing, but the cluster is healthy.
    Note,
    Warning,
    Error,
}

/// The connections that a machine finishes before it stops.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct DrainStatus {
    /// `None` until they are counted.
    pub open: Option<u32>,
    /// For how many more seconds `cordon` or a stop waits for them.
    pub left_secs: u64,
}

/// The whole cluster in one word, from best to worst.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Health {
    /// Clients get answers, and nothing is wrong.
    Healthy,
    /// Clients get answers, but something needs an administrator.
    Degraded,
    /// Clients of a VIP get no answer, or this node can't know.
    #[default]
    Down,
}

impl ObstacleStatus {
    pub fn new(impact: Impact, code: &str, reason: impl Into<String>) -> Self {
        Self { impact, code: code.to_owned(), reason: reason.into(), failing_ms: None }
    }

    /// Returns true if the machine doesn't bid for the VIP.
    pub fn keeps_away(&self) -> bool {
        matches!(self.impact, Impact::Excluded | Impact::Waiting | Impact::Unable)
    }

    /// Returns true if something is broken.
    pub fn is_fault(&self) -> bool {
        matches!(self.impact, Impact::Unable | Impact::Failing)
    }
}

impl MachineStatus {
    /// Returns true if it runs and bids for the VIP.
    pub fn can_hold(&self, address: &str) -> bool {
        self.is_running && !self.obstacles.get(address).is_some_and(ObstacleStatus::keeps_away)
    }

    /// Returns what is broken on it for the VIP.
    pub fn fault(&self, address: &str) -> Option<&str> {
        self.obstacles.get(address).filter(|it| it.is_fault()).map(|it| it.reason.as_str())
    }

    /// Returns why a load balancer of the VIP has no backend here, or would have none without the
    /// machine `lost`.
    pub(crate) fn explain_no_backend(&self, a: &VipStatus, lost: Option<&Self>) -> Option<String> {
        let is_lost = |backend: &BackendStatus| {
            // Each machine has its own 127.0.0.1.
            let runs_on = |machine: &Self| machine.own_backends.contains(&backend.address);
            lost.is_some_and(runs_on) && !runs_on(self)
        };
        let mut balancers = self.balancers.iter().filter(|it| a.balancers.contains(&it.name));
        let BalancerStatus { name, backends, .. } = balancers
            .find(|it| !it.backends.iter().any(|it| it.takes_clients() && !is_lost(it)))?;
        let describe = |backend: &BackendStatus| {
            let state = backend.why.as_deref().unwrap_or(backend.state.name());
            let state = match backend.weight {
                _ if is_lost(backend) => "on that machine",
                0 => "weight 0",
                _ => state,
            };
            format!("{} ({state})", backend.host.as_ref().unwrap_or(&backend.address))
        };
        let backends: Vec<String> = backends.iter().take(3).map(describe).collect();
        Some(format!("no backend of the load balancer {name} works: {}", backends.join(", ")))
    }

    fn needs_attention(&self) -> bool {
        let mut backends = self.balancers.iter().flat_map(|balancer| &balancer.backends);
        !self.is_running
            || self.obstacles.values().any(ObstacleStatus::is_fault)
            || self.problems.iter().any(|problem| problem.severity != Severity::Note)
            || backends.any(|backend| backend.state == BackendState::Down)
    }
}

impl NodeStatus {
    /// Returns all machines, sorted by name.
    pub fn machines(&self) -> impl Iterator<Item = &MachineStatus> + Clone {
        let (before, after) = self.peers.split_at(self.peers.partition_point(|it| it.id < self.id));
        before.iter().chain([&self.machine]).chain(after)
    }

    pub fn find_machine(&self, id: &str) -> Option<&MachineStatus> {
        self.machines().find(|machine| machine.id == id)
    }
}

/// Draws all conclusions from the machines' rows: which of them run, which VIPs get no answer,
/// what happens if a machine fails, and the health of the whole.
pub fn judge(s: &mut NodeStatus, bids: Bids) {
    let running: Vec<bool> = s.peers.iter().map(|peer| is_running(s, peer)).collect();
    s.peers.iter_mut().zip(running).for_each(|(peer, runs)| peer.is_running = runs);
    s.machine.is_running = true;
    for machine in s.peers.iter_mut().chain([&mut s.machine]) {
        for a in &s.vips {
            if let Some(reason) =
                machine.explain_no_backend(a, None).filter(|_| machine.can_hold(&a.address))
            {
                machine.obstacles.insert(
                    a.address.clone(),
                    ObstacleStatus::new(Impact::Failing, "no-backend", reason),
                );
            }
        }
    }
    for n in 0..s.vips.len() {
        s.vips[n].problem = explanation::explain_no_answer(s, &s.vips[n]);
    }
    s.redundancy = redundancy::predict(s, bids);
    s.health = if s.vips.iter().any(|a| a.problem.is_some()) {
        Health::Down
    } else if s.redundancy.as_ref().is_some_and(|redundancy| !redundancy.is_safe)
        || s.machines().any(MachineStatus::needs_attention)
        || s.vips.iter().flat_map(|a| &a.servers).any(|server| server.is_cut_off())
        || !redundancy::broken_links(s).is_empty()
    {
        Health::Degraded
    } else {
        Health::Healthy
    };
}

/// Others only vouch for a peer that this node has no contact with. If it has just fallen silent,
/// they may not have noticed that yet.
fn is_running(s: &NodeStatus, peer: &MachineStatus) -> bool {
    let is_known_to =
        |other: &MachineStatus| other.connected.as_ref().is_some_and(|it| it.contains(&peer.id));
    let has_no_contact = peer.last_contact_ms.is_none_or(|ms| ms > LONG_SILENCE_MS);
    peer.connected.is_some() && peer.is_reachable
        || has_no_contact && s.peers.iter().any(is_known_to)
}

#[cfg(test)]
pub(crate) mod tests;
