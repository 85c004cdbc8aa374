//! What can be wrong with a node, apart from the [`Obstacle`](crate::Obstacle)s for its VIPs.

use crate::Severity;
use kube_vip_common::disk_fault::DiskFault;
use kube_vip_common::text::{join_first, join_with};
use kube_vip_holds::NodeId;
use serde::{Deserialize, Serialize};
use std::net::IpAddr;
use std::{fmt, io};

/// Something that an administrator should know about a node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Problem {
    /// The node has no Raft log, and has met the named node with one.
    AwaitsLogOf(NodeId),
    /// The named node has a newer list of members, and a file without the reporting node.
    RemovedBy(NodeId),
    /// The named node has a list of members whose quorums needn't overlap with the reporting
    /// node's.
    LeftBehindBy(NodeId),
    /// The machine no longer has the address at which its peers expect it.
    LostNodeAddress {
        /// The node address.
        address: IpAddr,
        /// False if the nodes find each other through Kubernetes.
        is_listed: bool,
    },
    /// The file lists the named node, which is no voter.
    HasNoVote(NodeId),
    /// The file lacks the named voter.
    StillVotes(NodeId),
    /// The file lacks the named voters, which are half of all or more.
    TooFewVotersStay(Vec<NodeId>),
    /// The state directory can't be written.
    UnwritableDisk(DiskFault),
    /// The node has had a quorum for a minute, but no Raft leader.
    NoLeader,
    /// The file at this path has changes that the node doesn't run with.
    UnappliedFile(String),
    /// A part has failed, and the node goes on without it.
    PartIsOff {
        /// What doesn't run.
        part: Part,
        /// Why the part doesn't run.
        error: String,
    },
    /// The holder of a Lease lacks these VIPs, so nobody has them.
    SharedLease {
        /// The name of the Lease.
        lease: String,
        /// The node that has the Lease.
        holder: NodeId,
        /// The VIPs that the holder's configuration lacks.
        vips: Vec<IpAddr>,
    },
    /// The holder of a Lease has another `loadBalancerClass`.
    SharedServicesLease {
        /// The name of the Lease.
        lease: String,
        /// The node that has the Lease.
        holder: NodeId,
    },
    /// Other nodes have closed the Lease of Services, to vote on these themselves.
    ClosedLease {
        /// The namespace of the Lease.
        namespace: String,
        /// The name of the Lease.
        name: String,
    },
    /// Another machine claims the node address.
    NodeAddressClaimed {
        /// The other machine's MAC address.
        mac: String,
    },
    /// Another machine claims a VIP that the node holds.
    VipClaimed {
        /// The claimed VIP.
        vip: IpAddr,
        /// The other machine's MAC address.
        mac: String,
    },
    /// The daemon's timers were late in the last minute.
    Late {
        /// The longest delay.
        ms: u64,
    },
    /// The node's memory isn't locked, so a slow disk can stall it.
    MemoryUnlocked,
    /// nf_tables doesn't work, so the node has no fence.
    NoFence {
        /// The kernel's error number.
        errno: i32,
    },
    /// The newest hook of a VIP hasn't succeeded.
    Hook {
        /// The VIP for which the hook ran.
        vip: IpAddr,
        /// The hook's key in the configuration.
        hook: String,
        /// Continues a sentence that begins with the hook.
        state: String,
    },
    /// The node isn't among those that serve a VIP with `spread`.
    NoShare {
        /// The VIP, which the node only serves as its holder.
        vip: IpAddr,
        /// Why the node has no share, for people.
        reason: String,
    },
    /// The node's recent silences add up to two leases.
    KeepsFailing,
    /// A VIP has one interface, but heartbeats reach its network by another one.
    UnprovenInterface {
        /// The interface in the file, or else that of the VIP's route.
        named: String,
        /// The interface of the heartbeats.
        routed: String,
    },
}

/// A part of a node that its other parts can work without.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Part {
    /// The socket for commands such as `kube-vip status`.
    ControlSocket,
    /// The HTTP server with the status and the metrics.
    StatusPage,
    /// The port for other nodes, `clusterPort`.
    PeerPort,
    /// Finding the other nodes through Kubernetes.
    NodeSearch,
    /// The VIPs of Kubernetes Services.
    Services,
}

impl fmt::Display for Part {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::ControlSocket => "the control socket",
            Self::StatusPage => "the status page",
            Self::PeerPort => "the port for other nodes (`clusterPort`)",
            Self::NodeSearch => "the search for other nodes",
            Self::Services => "`services`",
        })
    }
}

impl Problem {
    /// Returns true if the problem bars the node from all VIPs, even if it reaches all other nodes.
    pub fn is_exclusion(&self) -> bool {
        matches!(self, Self::AwaitsLogOf(_) | Self::RemovedBy(_) | Self::LeftBehindBy(_))
    }

    /// Returns how bad the problem is. Anything above a note makes the cluster degraded.
    pub fn severity(&self) -> Severity {
        match self {
            Self::Late { .. } | Self::MemoryUnlocked | Self::NoFence { .. } => Severity::Note,
            Self::AwaitsLogOf(_)
            | Self::RemovedBy(_)
            | Self::LeftBehindBy(_)
            | Self::HasNoVote(_)
            | Self::StillVotes(_)
            | Self::TooFewVotersStay(_)
            | Self::Hook { .. }
            | Self::KeepsFailing
            | Self::UnprovenInterface { .. }
            | Self::NoShare { .. } => Severity::Warning,
            Self::LostNodeAddress { .. }
            | Self::UnwritableDisk(_)
            | Self::NoLeader
            | Self::UnappliedFile(_)
            | Self::PartIsOff { .. }
            | Self::SharedLease { .. }
            | Self::SharedServicesLease { .. }
            | Self::ClosedLease { .. }
            | Self::NodeAddressClaimed { .. }
            | Self::VipClaimed { .. } => Severity::Error,
        }
    }

    /// Returns what is wrong with `node`, and what to do.
    pub fn describe(&self, node: &NodeId) -> String {
        const INCOMPLETE: &str = "a change of `nodes` is incomplete";
        const ALL_MUST_RUN: &str =
            "That takes a few seconds once all nodes in the file run, with the same `nodes`";

        match self {
            Self::AwaitsLogOf(other) => format!(
                "{node} waits for the Raft log of {other}, and starts no new cluster. {other} must run, with the same `nodes`. If it is off for good or has lost its disk, or if this lasts, run `sudo kube-vip node recover`"
            ),
            Self::RemovedBy(other) => format!(
                "{node} was removed or replaced: {other} has gone on without it. Uninstall kube-vip on {node}, or add it to `nodes` on the others again"
            ),
            Self::LeftBehindBy(other) => format!(
                "{other} has gone on with other voters, so {node} takes no VIP until it has that Raft log. If this lasts, run `sudo kube-vip node recover` on {other}, or else on {node}. If {other} is off for good, restart kube-vip on {node}"
            ),
            Self::LostNodeAddress { address, is_listed: false } => format!(
                "this machine has lost its node address, {address}. Restart its Pod of kube-vip, so that the other nodes find it again"
            ),
            Self::LostNodeAddress { address, is_listed: true } => format!(
                "this machine has lost its node address, {address}. Give it back, or write the new one into `nodes` on every machine, restart kube-vip here, and run `sudo kube-vip reload` on the others. If all machines have new addresses (a new router), restart kube-vip on each"
            ),
            Self::HasNoVote(other) => format!("{INCOMPLETE}: {other} has no vote yet. {ALL_MUST_RUN}"),
            Self::StillVotes(other) => format!("{INCOMPLETE}: {other} still has a vote. {ALL_MUST_RUN}"),
            Self::TooFewVotersStay(leaving) => format!(
                "{INCOMPLETE}: too few voters stay to take the vote from {}. Stop kube-vip there, and run `sudo kube-vip node recover` on {node}",
                join_with(leaving, "and")
            ),
            Self::UnwritableDisk(fault) => format!("can't write to the state directory: {fault}"),
            Self::NoLeader => "most nodes are connected, but it hasn't had a leader for a minute, so `handover` and `cordon` don't work. Run `sudo kube-vip node recover` there".to_owned(),
            Self::UnappliedFile(file) => format!("{file} has changes that aren't applied yet: run `sudo kube-vip reload`"),
            Self::PartIsOff { part, error } => format!("{part} is off: {error}"),
            Self::SharedLease { lease, holder, vips } => format!(
                "{holder} has the Lease {lease}, but its configuration lacks {}. If there are two installations, give each its own `leaseName` (`vip_leasename` in the Go program's manifest)",
                join_first(vips, ", ")
            ),
            Self::SharedServicesLease { lease, holder } => format!(
                "{holder} has the Lease {lease}, but another `loadBalancerClass`. If there are two installations, give each its own `servicesLeaseName` (`svc_leasename` in the Go program's manifest)"
            ),
            Self::ClosedLease { namespace, name } => format!(
                "this node takes no VIP of a Service, because the nodes agreed to decide without a Lease. Remove `election: lease`. Or stop kube-vip on all nodes, run `kubectl -n {namespace} delete lease {name}`, and start it again"
            ),
            Self::NodeAddressClaimed { mac } => format!("another machine ({mac}) has the same address as {node}. Give that machine another one"),
            Self::VipClaimed { vip, mac } => format!("another machine ({mac}) uses {vip}, too. Give that machine another address"),
            Self::Late { ms } => format!("the daemon reacted up to {ms} ms late in the last minute, because the machine was busy or paused"),
            Self::MemoryUnlocked => "kube-vip's memory isn't locked, so a slow disk can cause a failover. Give kube-vip the capability IPC_LOCK".to_owned(),
            Self::NoFence { errno } => format!(
                "the kernel can't disable a VIP if kube-vip crashes, because nf_tables doesn't work: {}",
                io::Error::from_raw_os_error(*errno)
            ),
            Self::Hook { vip, hook, state } => format!("the hook `{hook}` of {vip} {state}"),
            Self::KeepsFailing => "it keeps dropping off the network, or stalling, so it leaves the VIPs to a steady node if there is one. Check its cable or Wi-Fi, its power supply and its load".to_owned(),
            Self::UnprovenInterface { named, routed } => format!(
                "the interface of a VIP is {named}, but heartbeats leave by {routed}, which is in the same network. If {named} hangs, there is no failover. Remove `interface` if the file has it, and let the routes of IPv4 and IPv6 prefer the same interface"
            ),
            Self::NoShare { vip, reason } => format!("it only serves {vip} while it has it: {reason}"),
        }
    }
}
