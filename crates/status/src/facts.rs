//! What a node tells the others about itself.
//!
//! It sends its [`NodeFacts`] whenever they change, and other nodes decide from them. What changes all the
//! time is in a [`NodeReport`], which is only sent on request, and only shown.

use crate::{BalancerStatus, Cause, Obstacle, Problem};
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
    /// That of its binary, with the commit if that is known.
    pub version: String,
    /// The nodes from which it has heard recently.
    pub connected: BTreeSet<NodeId>,
    /// It has just started, and doesn't vote until its earlier grants have expired.
    pub quiet: bool,
    pub has_raft_log: bool,
    /// The votes with which it could take a VIP now. `None` without a cluster.
    pub votes: Option<UsableVotes>,
    /// All its VIPs, each with the holder that it knows.
    pub holders: BTreeMap<IpAddr, Option<NodeId>>,
    /// The VIPs that it couldn't serve now, or only as the last choice.
    pub obstacles: BTreeMap<IpAddr, Cause>,
    /// The names of its load balancers that have a backend which is up.
    pub working_balancers: BTreeSet<String>,
    pub problems: Vec<Problem>,
    pub files: FileFacts,
}

impl NodeFacts {
    pub fn obstacle(&self, vip: IpAddr) -> Option<Obstacle> {
        if !self.holders.contains_key(&vip) {
            return Some(Obstacle::NotConfigured);
        }
        self.obstacles.get(&vip).map(|cause| cause.obstacle)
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
    /// The voters that acknowledge its heartbeats.
    pub voters: BTreeSet<NodeId>,
    /// In a pair, the router would vote for it.
    pub has_router: bool,
    /// It needs a quorum of each of these sets. There are two while the voters change.
    pub voter_sets: Vec<BTreeSet<NodeId>>,
}

/// The file and the secrets that a node runs with.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct FileFacts {
    pub settings: SettingsDigest,
    /// The file would fit other machines, because it has no `localPeer`.
    pub is_shared: bool,
    /// See [`kube_vip_common::secret::fingerprint`]. `None` if no administrator looks after the secrets.
    pub secrets_fingerprint: Option<u32>,
    pub changed_at: ChangeTimes,
}

/// When the files that a node has read were last written, in seconds since 1970. `None` if unknown.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChangeTimes {
    pub file: Option<u64>,
    pub secrets: Option<u64>,
}

/// A node's counters, with its facts of the same moment.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeReport {
    pub facts: Arc<NodeFacts>,
    pub balancers: Vec<BalancerStatus>,
    /// With `spread`: set while it takes no new clients, but still has some.
    pub drain: Option<DrainStatus>,
    /// For how long it has had each VIP that it holds.
    pub held_secs: BTreeMap<IpAddr, u64>,
    /// For each VIP that has failed during its last hold there: how long ago that began.
    pub failing_ms: BTreeMap<IpAddr, u64>,
}

/// The connections that a node finishes before it stops.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct DrainStatus {
    /// `None` until they are counted.
    pub open: Option<u32>,
    /// For how many more seconds `cordon` or a stop waits for them.
    pub left_secs: u64,
}
