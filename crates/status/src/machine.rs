//! One machine in the status: what this node sees of it, and what it says about itself.

use crate::{
    BackendStatus, BalancerStatus, Cause, DrainStatus, NodeFacts, Obstacle, ReportedProblem,
    Subject, UsableVotes, VipStatus,
};
use kube_vip_holds::NodeId;
use serde::{Deserialize, Serialize};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;

/// One machine. The fields up to `is_running` are what this node sees of it, the others its own words.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct MachineStatus {
    /// The name of the machine's node.
    pub id: NodeId,
    /// The node address, with the port for other nodes. The IP address is unspecified if the node
    /// needs none.
    pub address: SocketAddr,
    /// Time since the machine's last message. `None` if there was none.
    pub last_contact_ms: Option<u64>,
    /// True if the machine's last message is recent.
    pub is_reachable: bool,
    /// Why the machine isn't connected.
    pub problem: Option<NoConnection>,
    /// True if the machine's last message said that kube-vip is stopping.
    pub was_stopped: bool,
    /// True if the machine runs, as far as any node knows. Set by [`judge`](crate::judge()).
    pub is_running: bool,
    /// `None` without a connection, and if the machine hasn't answered the request for a report.
    pub facts: Option<Arc<NodeFacts>>,
    /// The load balancers in the machine's report.
    pub balancers: Vec<BalancerStatus>,
    /// With `spread`: set while the machine takes no new clients, but still has some.
    pub drain: Option<DrainStatus>,
}

/// Why this node has no connection to a peer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NoConnection {
    /// How far the last attempt has come.
    pub kind: NoConnectionKind,
    /// The error of the last attempt.
    pub error: String,
}

/// How far an attempt to connect has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum NoConnectionKind {
    /// Nothing has answered, or the connection has ended.
    NoAnswer,
    /// The machine answers, but nothing listens on the port.
    PortClosed,
    /// The nodes have no secret in common.
    OtherSecret,
    /// One of the nodes rejects the other, for another reason.
    Refused,
}

/// In which way a peer is missing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Absence {
    /// One of the nodes rejects the other.
    Refusing,
    /// The machine is off, or cut off.
    Unreachable,
    /// The machine answers, but kube-vip doesn't.
    NotRunning,
    /// kube-vip has stopped in an orderly way. The machine may be rebooting.
    Stopped,
}

impl NoConnection {
    /// Returns true if the peer can be reached, but one of the two nodes rejects the other.
    pub fn is_refusal(&self) -> bool {
        matches!(self.kind, NoConnectionKind::OtherSecret | NoConnectionKind::Refused)
    }
}

impl Default for MachineStatus {
    fn default() -> Self {
        Self {
            id: NodeId::default(),
            address: (Ipv4Addr::UNSPECIFIED, 0).into(),
            last_contact_ms: None,
            is_reachable: false,
            problem: None,
            was_stopped: false,
            is_running: false,
            facts: None,
            balancers: Vec::new(),
            drain: None,
        }
    }
}

impl MachineStatus {
    /// Returns why the machine refuses this node, or is refused by it.
    pub fn refusal(&self) -> Option<&NoConnection> {
        self.problem.as_ref().filter(|problem| problem.is_refusal())
    }

    /// Returns true if the machine has just started, and doesn't vote until its earlier grants have expired.
    pub fn is_quiet(&self) -> bool {
        self.facts.as_ref().is_some_and(|facts| facts.quiet)
    }

    /// Returns the problems that the machine reports: none if its facts are unknown.
    pub fn problems(&self) -> &[ReportedProblem] {
        self.facts.as_ref().map_or(&[], |facts| &facts.problems)
    }

    /// Returns true if the machine reports a problem with this [`ReportedProblem::code`].
    pub fn has_problem(&self, code: &str) -> bool {
        self.facts.as_ref().is_some_and(|facts| facts.has_problem(code))
    }

    /// Returns in which way the machine is missing, if it isn't connected.
    pub(crate) fn absence(&self) -> Absence {
        match self.problem.as_ref().map(|problem| problem.kind) {
            Some(NoConnectionKind::OtherSecret | NoConnectionKind::Refused) => Absence::Refusing,
            _ if self.was_stopped => Absence::Stopped,
            Some(NoConnectionKind::PortClosed) => Absence::NotRunning,
            Some(NoConnectionKind::NoAnswer) | None => Absence::Unreachable,
        }
    }

    /// Returns a problem that bars the machine from all VIPs, even if it reaches all other nodes.
    pub fn exclusion(&self) -> Option<&ReportedProblem> {
        self.problems().iter().find(|problem| problem.subject == Subject::Exclusion)
    }

    pub(crate) fn votes(&self) -> Option<&UsableVotes> {
        self.facts.as_ref()?.votes.as_ref()
    }

    /// Returns whether the machine has heard from `other` recently. `None` if that isn't known.
    pub(crate) fn hears(&self, other: &NodeId) -> Option<bool> {
        Some(self.facts.as_ref()?.connected.contains(other))
    }

    /// Returns the machine's worst obstacle for a VIP. Also `None` if its facts are unknown.
    pub fn obstacle(&self, vip: IpAddr) -> Option<Obstacle> {
        self.facts.as_ref()?.obstacle(vip)
    }

    /// Returns the machine's obstacle for the VIP, with the details.
    pub fn cause(&self, vip: IpAddr) -> Option<Cause> {
        let reported = self.facts.as_ref()?.obstacles.get(&vip).cloned();
        reported.or_else(|| self.obstacle(vip).map(Cause::from))
    }

    /// Returns true if the machine runs, and would take the VIP.
    pub fn can_hold(&self, vip: IpAddr) -> bool {
        self.is_running && !self.obstacle(vip).is_some_and(Obstacle::keeps_away)
    }

    pub(crate) fn holds(&self, vip: &VipStatus) -> bool {
        vip.holder.as_ref() == Some(&self.id)
    }

    /// Returns true if the machine is a standby that waits for its `strict` health check to pass,
    /// like the replica of a database. Always false for a VIP whose holder a Lease chooses.
    pub(crate) fn awaits_check(&self, vip: &VipStatus) -> bool {
        self.obstacle(vip.address) == Some(Obstacle::StrictCheck)
            && !self.holds(vip)
            && vip.lease.is_none()
    }

    /// Returns true if the machine is a standby without a Pod of the VIP's Service. That is no fault,
    /// because Kubernetes may start one there when the holder's Pod is gone.
    pub(crate) fn awaits_pod(&self, vip: &VipStatus) -> bool {
        self.obstacle(vip.address).is_some_and(Obstacle::is_missing_pod) && !self.holds(vip)
    }

    /// Returns true if the machine holds a VIP that is in none of its networks.
    pub(crate) fn holds_far_vip(&self, vip: &VipStatus) -> bool {
        self.holds(vip)
            && self.facts.as_ref().is_some_and(|facts| facts.far_vips.contains(&vip.address))
    }

    /// Returns the machine's obstacle for the VIP, if that means that something is broken.
    pub fn fault(&self, vip: &VipStatus) -> Option<Cause> {
        let obstacle = self.obstacle(vip.address)?;
        if obstacle.is_intended() || self.awaits_pod(vip) || self.awaits_check(vip) {
            return None;
        }

        let would_serve = !obstacle.keeps_away() && !obstacle.fails_clients();
        if would_serve { None } else { self.cause(vip.address) }
    }

    /// Returns one of this machine's load balancers for the VIP that would be left without a
    /// working backend if the machine `lost` failed.
    pub(crate) fn find_balancer_that_needs(
        &self,
        lost: &Self,
        vip: &VipStatus,
    ) -> Option<&BalancerStatus> {
        for balancer in &self.balancers {
            // A last resort has no working backend to lose.
            if !vip.balancers.contains(&balancer.name) || balancer.is_last_resort {
                continue;
            }

            // Leave out the backends that run on `lost`. A backend on this machine remains even if
            // `lost` has one with an equal address, because each machine has its own 127.0.0.1.
            let mut remaining =
                balancer.backends.iter().filter(|backend| backend.is_local || !lost.runs(backend));
            if !remaining.any(BackendStatus::takes_clients) {
                return Some(balancer);
            }
        }
        None
    }

    /// Returns true if the backend runs on this machine, according to this machine's load
    /// balancers.
    fn runs(&self, backend: &BackendStatus) -> bool {
        let mut known = self.balancers.iter().flat_map(|balancer| &balancer.backends);
        known.any(|own| own.is_local && own.address == backend.address)
    }
}
