//! What a node tells the others about itself.
//!
//! It sends its [`NodeFacts`] whenever they change, and other nodes decide from them. What changes all the
//! time is in a [`NodeReport`], which is only sent on request, and only shown.

use crate::{BalancerStatus, Cause, Obstacle, ReportedProblem};
use kube_vip_common::digest::SettingsDigest;
use kube_vip_holds::NodeId;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

/// What only the node itself knows. It may change where a VIP is, but no hold depends on it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct NodeFacts {
    /// The version of the node's binary, with the commit if that is known.
    pub version: String,
    /// The peers from which the node has heard recently.
    pub connected: BTreeSet<NodeId>,
    /// The node has just started, and doesn't vote until its earlier grants have expired.
    pub quiet: bool,
    /// False until the node has written or received its first entry.
    pub has_raft_log: bool,
    /// The votes with which the node could take a VIP now. `None` without a cluster.
    pub votes: Option<UsableVotes>,
    /// All VIPs of the node, each with the holder that it knows.
    pub holders: BTreeMap<IpAddr, Option<NodeId>>,
    /// The VIPs that the node couldn't serve now, or only as the last choice.
    pub obstacles: BTreeMap<IpAddr, Cause>,
    /// The VIPs at which a load balancer fails on the node, while another port works.
    pub partly_served: BTreeSet<IpAddr>,
    /// The VIPs of Services that the node only reaches through a router, or not at all.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub far_vips: BTreeSet<IpAddr>,
    /// The names of the node's load balancers that have a backend which is up.
    pub working_balancers: BTreeSet<String>,
    /// What is wrong with the node, apart from its `obstacles`.
    pub problems: Vec<ReportedProblem>,
    /// Shows whether the node runs with other files than its peers.
    pub files: FileFacts,
    /// The node has lately been silent for no more than one hiccup.
    pub is_steady: bool,
    /// False for a build without `cordon --backend`.
    #[serde(default)]
    pub knows_backend_cordons: bool,
    /// The VIPs of other installations on the node's machine, which no Service gets.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub other_vips: BTreeSet<IpAddr>,
}

impl NodeFacts {
    /// Returns the node's worst obstacle for a VIP: `NotConfigured` if the node doesn't know the
    /// VIP.
    pub fn obstacle(&self, vip: IpAddr) -> Option<Obstacle> {
        // `holders` has an entry for each VIP of the node, even for a VIP without a holder.
        if !self.holders.contains_key(&vip) {
            return Some(Obstacle::NotConfigured);
        }
        self.obstacles.get(&vip).map(|cause| cause.obstacle)
    }

    /// Returns true if the node reports a problem with this [`ReportedProblem::code`].
    pub fn has_problem(&self, code: &str) -> bool {
        self.problems.iter().any(|problem| problem.code == code)
    }

    /// Returns true if the node has begun an orderly stop.
    pub fn is_stopping(&self) -> bool {
        self.obstacles.values().any(|cause| cause.obstacle == Obstacle::Stopping)
    }

    /// Returns true if a node that keeps failing should leave VIPs to this one.
    pub fn is_steady_candidate(&self) -> bool {
        let can_serve_any = self.obstacles.len() < self.holders.len();
        self.is_steady && !self.quiet && can_serve_any
    }

    /// Returns true if the node would take the VIP, if only as the last choice.
    pub fn can_hold(&self, vip: IpAddr) -> bool {
        !self.obstacle(vip).is_some_and(Obstacle::keeps_away)
    }
}

/// What a node really counts when it takes a VIP. A connection alone gives no vote.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct UsableVotes {
    /// The voters that acknowledge the node's heartbeats.
    pub voters: BTreeSet<NodeId>,
    /// In a pair, the router would vote for the node.
    pub has_router: bool,
    /// The node needs a quorum of each of these sets. There are two while the voters change.
    pub voter_sets: Vec<BTreeSet<NodeId>>,
}

/// The file and the secrets that a node runs with.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct FileFacts {
    /// Tells in which keys the files of two nodes differ.
    pub settings: SettingsDigest,
    /// The file would fit other machines, because it has no `localPeer`.
    pub is_shared: bool,
    /// See [`kube_vip_common::secret::fingerprint`]. `None` if no administrator looks after the secrets.
    pub secrets_fingerprint: Option<u32>,
    /// Tells which node has the newer file, if they differ.
    pub changed_at: ChangeTimes,
    /// The command that has applied the file found that the node could no longer serve.
    pub is_blamed: bool,
}

impl FileFacts {
    /// Returns true if an administrator has given the node a secret.
    pub fn has_secret(&self) -> bool {
        let none = kube_vip_common::secret::fingerprint(&[]);
        self.secrets_fingerprint.is_some_and(|secrets| secrets != none)
    }
}

/// When the files that a node has read were last written or replaced, in seconds since 1970. `None` if unknown.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChangeTimes {
    /// The last change of the configuration file.
    pub file: Option<u64>,
    /// The last change of the secrets.
    pub secrets: Option<u64>,
}

/// A node's counters, with its facts of the same moment.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeReport {
    /// The node's facts when it read the counters.
    pub facts: Arc<NodeFacts>,
    /// The counters of each load balancer on the node.
    pub balancers: Vec<BalancerStatus>,
    /// With `spread`: set while the node takes no new clients, but still has some.
    pub drain: Option<DrainStatus>,
    /// For how long the node has had each VIP that it holds.
    pub held_secs: BTreeMap<IpAddr, u64>,
    /// The VIPs that have left the node, until their next holder has had time to ask.
    pub ended_holds: BTreeMap<IpAddr, crate::history::EndedHold>,
}

/// The connections that a node finishes before it stops.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct DrainStatus {
    /// The number of connections. `None` until they are counted.
    pub open: Option<u32>,
    /// For how many more seconds `cordon` or a stop waits for the connections.
    pub left_secs: u64,
}
