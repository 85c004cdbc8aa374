//! The status of a running node and its cluster as one value, [`NodeStatus`], and all views of it:
//! text, JSON and metrics. Pure.
#![warn(unreachable_pub)]

pub mod alarm; // what the log says when VIPs get no answer, or are at risk
pub mod cluster_status; // for each VIP and machine: could it serve now?
pub mod explanation; // describes in one sentence where a VIP is, or why nobody has it
pub mod metrics; // for Prometheus
pub mod pair; // what is different with two nodes
pub mod redundancy; // what happens to the VIPs if a machine fails now
pub mod table; // the output of `kube-vip status`

use cluster_status::{Health, MachineStatus};
use redundancy::Redundancy;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// Everything that a node knows about itself and its cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct NodeStatus {
    pub version: String,
    pub id: String,
    /// Time of this snapshot, in seconds since 1970.
    pub at: u64,
    pub raft_role: RaftRole,
    /// Current raft term; 0 on a single node.
    pub term: u64,
    /// The leader of the Raft log. `None` without a quorum.
    pub leader: Option<String>,
    /// True if more than half of the nodes are connected, including this one.
    pub quorum: bool,
    /// True if this node hasn't had a leader for a minute despite a quorum. `kube-vip node recover`
    /// fixes that.
    pub stuck: bool,
    /// The nodes that have a vote. Empty until the nodes have agreed on them.
    pub voters: Vec<String>,
    /// False if the nodes find each other through Kubernetes.
    pub are_nodes_listed: bool,
    /// `None` unless two nodes are listed.
    pub tiebreaker: Option<TiebreakerStatus>,
    /// A Lease in Kubernetes is the tiebreaker of the two voters.
    pub lease_votes: bool,
    /// The only node of the Kubernetes control plane. Without it, nobody gets a Lease.
    pub only_api_server: Option<String>,
    pub health: Health,
    /// What happens to the VIPs if a machine fails now. `None` if this node can't know that.
    pub redundancy: Option<Redundancy>,
    pub vips: Vec<VipStatus>,
    /// The last changes that the members agreed on, the newest at the end.
    pub history: Vec<ChangeStatus>,
    /// True after `kube-vip cordon`: the node votes, but doesn't hold VIPs.
    pub cordoned: bool,
    /// True if its configuration makes it a witness: it votes, but never holds VIPs.
    pub witness: bool,
    /// This node's own IP address, if the machine doesn't have it any more.
    pub lost_address: Option<String>,
    /// How late the daemon reacted to a deadline at most in the last minute, in ms.
    pub loop_delay_ms: u64,
    /// Milliseconds since the daemon started.
    pub uptime_ms: u64,
    /// False if the state directory can't be written.
    pub disk_ok: bool,
    /// This machine, as the others see it too.
    pub machine: MachineStatus,
    /// The other machines, sorted by name.
    pub peers: Vec<MachineStatus>,
}

/// The part that a node has in the cluster's decisions. With a Lease, the holder is the leader.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum RaftRole {
    Leader,
    Follower,
    Candidate,
    /// It has just started, and doesn't vote until its earlier grants have expired.
    Quiet,
    /// It has no vote yet.
    Joining,
    /// There are no other nodes.
    Single,
    #[default]
    Stopped,
}

/// A VIP, as this node knows it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct VipStatus {
    pub address: String,
    pub interface: String,
    /// The node that has it. `None`: nobody, as far as this node knows.
    pub holder: Option<String>,
    /// Since when the holder has it, in seconds since 1970.
    pub held_since: Option<u64>,
    /// Since when this node has known of no holder. `None` if the others don't let it take part.
    pub nobody_since: Option<u64>,
    /// Why its clients get no answer, and what to do.
    pub problem: Option<String>,
    /// The names of the load balancers that serve its clients.
    pub balancers: Vec<String>,
    /// Its last moves, the newest at the end.
    pub moves: Vec<MoveStatus>,
    /// Until when and why it doesn't return to the node that `prefer` names. Only set if that node
    /// failed repeatedly.
    pub return_delay: Option<String>,
    /// The first VIP of its group, if that is another one. Both are always on the same node.
    pub moves_with: Option<String>,
    /// The node that should have it, according to the members.
    pub wanted_on: Option<String>,
    /// True if this node has it, according to the keeper.
    pub held: bool,
    /// How long this node may keep it without another acknowledged heartbeat, in ms.
    pub hold_left_ms: Option<u64>,
    /// How often this node has got it since the start.
    pub gains: u64,
    /// For how many ms it was silent on this node without a move, by cause.
    pub silent_ms: BTreeMap<String, u64>,
    /// Why this node can't have it.
    pub obstacle: Option<String>,
    /// True if its interface has no link on this node, or is missing.
    pub link_down: bool,
    /// True if there is no interface with this name any more.
    pub interface_missing: bool,
    /// Why its clients get no answer from this node, or would get none.
    pub service_problem: Option<String>,
    /// True if the kernel disables it at the deadline (nf_tables), even if no process runs any
    /// more.
    pub fence_armed: bool,
    /// How often another machine has claimed it.
    pub conflicts: u64,
    /// MAC address of that machine. Set if this node has the VIP, or if no node takes it
    /// because of that machine.
    pub last_conflict: Option<String>,
    /// How often one of its `hooks` failed on this node, or took too long.
    pub hook_failures: u64,
    /// With `spread`: the nodes that serve its clients, or want to. Sorted by name.
    pub servers: Vec<ServerStatus>,
    /// `None` unless a Lease in Kubernetes chooses its holder.
    pub lease: Option<LeaseStatus>,
}

/// What a node knows about the Lease of a VIP.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum LeaseStatus {
    /// It sees each change.
    Watched,
    NoApiServer,
}

/// The tiebreaker of two nodes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct TiebreakerStatus {
    /// Until both nodes have agreed on the router, or on having none, the VIPs need both.
    pub is_agreed: bool,
    /// The address of the router that votes.
    pub router: Option<String>,
    /// Why the last test has failed. A router that is only silent keeps its vote.
    pub problem: Option<String>,
}

/// A node that serves a VIP together with others.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ServerStatus {
    pub node: String,
    /// Its share of the new clients, rounded.
    pub percent: u32,
    /// It wants no new clients, but may still have connections.
    pub draining: bool,
    /// The holder can pass packets on to it.
    pub reachable: bool,
}

impl ServerStatus {
    /// Returns true if it wants clients, but can't get any.
    pub fn is_cut_off(&self) -> bool {
        !self.reachable && !self.draining
    }
}

/// A move of a VIP to another node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct MoveStatus {
    /// Seconds since 1970, on the clock of the node that recorded it.
    pub at: u64,
    pub from: Option<String>,
    pub to: String,
    /// A fixed code, such as `lease-expired`.
    pub reason: String,
    /// The same for people.
    pub why: String,
    /// How long nobody had the VIP, in ms. `None` if the new holder didn't know.
    pub outage_ms: Option<u32>,
}

/// A change that the members agreed on.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ChangeStatus {
    /// Seconds since 1970, on the clock of the node that recorded it.
    pub at: u64,
    pub text: String,
    /// False if it was planned.
    pub is_failure: bool,
}

/// A load balancer and its counters.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct BalancerStatus {
    pub name: String,
    pub listen: String,
    pub serving: bool,
    pub open: u64,
    /// Connections accepted since the start.
    pub accepted: u64,
    /// Connections reset because no backend could be reached.
    pub no_backend: u64,
    /// Bytes from clients to backends.
    pub bytes_in: u64,
    /// Bytes from backends to clients.
    pub bytes_out: u64,
    /// One entry per address of a backend, in the order of the configuration. After them come
    /// backends that were removed but still have open connections.
    pub backends: Vec<BackendStatus>,
}

/// One address of a backend and its counters.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct BackendStatus {
    pub address: String,
    /// The host name in the configuration, if it isn't an IP address.
    pub host: Option<String>,
    pub state: BackendState,
    pub why: Option<String>,
    /// Its share of the connections, relative to the other backends.
    pub weight: u16,
    /// True if it only gets connections while no other backend can take any.
    pub backup: bool,
    pub open: u64,
    /// Successful connections since the start.
    pub connected: u64,
    /// Failed connections since the start.
    pub failed: u64,
}

/// The state of a backend. Nodes send it to each other by its name.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum BackendState {
    Up,
    /// Health checks fail, or the last connect failed.
    Down,
    /// Removed from the configuration. Open connections continue.
    Draining,
    #[default]
    #[serde(other, rename = "")]
    Unknown,
}

impl BackendState {
    pub fn name(self) -> &'static str {
        match self {
            Self::Up => "up",
            Self::Down => "down",
            Self::Draining => "draining",
            Self::Unknown => "",
        }
    }
}

impl BackendStatus {
    /// Returns true if it may get new connections.
    pub fn takes_clients(&self) -> bool {
        self.weight > 0 && matches!(self.state, BackendState::Up | BackendState::Unknown)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Generated samples of a report only have a name that no state has.
    #[test]
    fn the_names_of_states_are_compatible() {
        use BackendState as State;
        let states = compatibility::all![State::Up, State::Down, State::Draining, State::Unknown];
        compatibility::check_values("backend-states", states);
    }
}
