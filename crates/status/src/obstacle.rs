//! Why a node can't serve a VIP, or not well. The worst obstacle gives both its [`Fitness`]
//! and the reason that people read.

use kube_vip_holds::Fitness;
use serde::{Deserialize, Serialize};
use std::fmt;

/// Why a node can't serve a VIP, or not well. Ordered from worst to least bad.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Obstacle {
    /// The node is shutting down.
    Stopping,
    /// The node runs without a keeper: as a witness, or with `--disable-vip`.
    NoKeeper,
    /// The node doesn't know the VIP. Only other nodes can see that.
    NotConfigured,
    /// The VIP's interface is missing.
    NoInterface,
    /// The VIP's interface is turned off, or has no carrier.
    NoLink,
    /// The keeper doesn't respond.
    FrozenKeeper,
    /// Another program added the VIP to this machine.
    Foreign,
    /// The keeper refused to add the VIP a moment ago.
    Refused,
    /// The Go program kube-vip may hold the VIP.
    GoProgram,
    /// A health check fails without which no node may have the VIP (`strict`).
    StrictCheck,
    /// This machine belongs to the control plane, and its API server refuses connections.
    NoApiServer,
    /// A machine outside the cluster answered for the VIP a moment ago.
    AddressConflict,
    /// The VIP belongs to a Kubernetes Service, and this node has too many VIPs.
    Full,
    /// The node only votes.
    Witness,
    /// The VIP is the control plane's, and this machine has never had an API server.
    Worker,
    /// `kube-vip cordon` keeps all VIPs away from the node.
    Cordoned,
    /// The VIP's interface has lost its own address, for example because its DHCP lease has ended.
    NoAddress,
    /// This node has no quorum, and its node address or its route to the other nodes is gone.
    NoRoute,
    /// The thread of the load balancers and health checks doesn't respond.
    FrozenForwarder,
    /// A health check fails.
    HealthCheck,
    /// A load balancer can't listen on its port.
    NoListener,
    /// A load balancer has no working backend here. That only lowers the bid if another node has one.
    NoBackend,
    /// The Kubernetes Service only uses Pods on the holder, and this node has none.
    NoPod,
    /// The Service's Pods on this node terminate. They still serve the clients that they have.
    EndingPod,
    /// This node's Node in Kubernetes isn't ready, or has no network.
    NodeNotReady,
    /// This node's Node is cordoned, or has the label `exclude-from-external-load-balancers`.
    NodeExcluded,
    /// Another machine claims this node's address, so it needs more grants than others.
    DuplicateNode,
    /// Another VIP of the group has an obstacle.
    Group,
    /// The node keeps falling silent for moments, while another one is steady.
    Unsteady,
}

impl Obstacle {
    /// Returns the obstacle's fixed name in `KUBE_VIP_REASON`.
    pub fn code(self) -> &'static str {
        match self {
            Self::Stopping => "stopped",
            Self::NoKeeper | Self::Witness => "witness",
            Self::NotConfigured => "not-configured",
            Self::NoInterface | Self::NoLink => "no-link",
            Self::FrozenKeeper => "keeper-unresponsive",
            Self::FrozenForwarder => "forwarder-unresponsive",
            Self::Foreign | Self::AddressConflict => "address-conflict",
            Self::Refused => "kernel-error",
            Self::GoProgram => "go-program",
            Self::StrictCheck | Self::HealthCheck | Self::NoListener => "health-check",
            Self::NoApiServer | Self::Worker => "no-api-server",
            Self::NoAddress => "no-address",
            Self::NoRoute => "no-route",
            Self::Full => "full",
            Self::Cordoned | Self::NodeExcluded => "cordoned",
            Self::NoBackend => "no-backend",
            Self::NoPod | Self::EndingPod => "no-pod",
            Self::NodeNotReady => "node-not-ready",
            Self::DuplicateNode => "duplicate-node",
            Self::Group => "group",
            Self::Unsteady => "unsteady",
        }
    }

    /// Returns the best bid of a node with this obstacle.
    pub fn fitness(self) -> Fitness {
        match self {
            Self::Stopping => Fitness::Stopping,
            Self::NoKeeper
            | Self::NotConfigured
            | Self::NoInterface
            | Self::NoLink
            | Self::FrozenKeeper
            | Self::Foreign
            | Self::Refused
            | Self::GoProgram
            | Self::StrictCheck
            | Self::NoApiServer
            | Self::AddressConflict
            | Self::Full => Fitness::Unable,
            Self::Witness | Self::Worker | Self::Cordoned => Fitness::Cordoned,
            Self::NoAddress
            | Self::NoRoute
            | Self::FrozenForwarder
            | Self::HealthCheck
            | Self::NoListener
            | Self::NoBackend
            | Self::NoPod
            | Self::EndingPod
            | Self::NodeNotReady
            | Self::NodeExcluded
            | Self::DuplicateNode
            | Self::Group => Fitness::Poor,
            Self::Unsteady => Fitness::Unsteady,
        }
    }

    /// Returns true if the node doesn't take the VIP, even if no other one does.
    pub fn keeps_away(self) -> bool {
        self.fitness() < Fitness::Poor
    }

    /// Returns true if an administrator wants the node to stay without the VIP.
    pub fn is_intended(self) -> bool {
        matches!(
            self,
            Self::Stopping | Self::NoKeeper | Self::Witness | Self::Worker | Self::Cordoned
        )
    }

    /// Returns true if the node may hold the VIP, but its clients then get no answer.
    pub fn fails_clients(self) -> bool {
        matches!(
            self,
            Self::FrozenForwarder
                | Self::HealthCheck
                | Self::NoListener
                | Self::NoBackend
                | Self::NoAddress
                | Self::NoPod
        )
    }

    /// Returns what an administrator should do about the obstacle. `None` if nothing is broken.
    pub fn advice(self) -> Option<&'static str> {
        Some(match self {
            Self::NotConfigured => "Give all nodes the same `vip`",
            Self::NoInterface => {
                "See `ip address`. If the network has changed, correct `vip`. If the interface was renamed, correct `interface`, and restart kube-vip"
            }
            Self::NoLink => "Check its cable, and `ip link`",
            Self::FrozenKeeper | Self::FrozenForwarder => "If this lasts, restart kube-vip there",
            Self::Foreign => "Remove it, or stop a second kube-vip",
            Self::Refused => "Its log says why",
            Self::GoProgram => "Replace or stop all Pods of that program",
            Self::StrictCheck | Self::HealthCheck => {
                "Start or repair the service that `healthCheck` tests on that node"
            }
            Self::NoListener => "kube-vip keeps trying",
            Self::NoApiServer => "Start or repair the API server",
            Self::AddressConflict | Self::DuplicateNode => "Give that machine another address",
            Self::Full => "Add a node, or delete Services",
            Self::NoAddress => "Check its DHCP client or its network settings, and `ip address`",
            Self::NoRoute => "See `ip address` and `ip rule`",
            Self::NoBackend => {
                "Start a backend, or check the route, the firewall and the `healthCheck`"
            }
            Self::NoPod => "Start a Pod of the Service",
            Self::Unsteady => "Check its cable or Wi-Fi, its power supply and its load",
            Self::NodeNotReady => "See `kubectl describe node`",
            Self::Stopping
            | Self::NoKeeper
            | Self::Witness
            | Self::Worker
            | Self::Cordoned
            | Self::EndingPod
            | Self::NodeExcluded
            | Self::Group => return None,
        })
    }

    /// Returns true if the obstacle concerns what runs behind the VIP, and not the VIP itself.
    pub fn is_behind_vip(self) -> bool {
        matches!(
            self,
            Self::StrictCheck
                | Self::NoApiServer
                | Self::FrozenForwarder
                | Self::HealthCheck
                | Self::NoListener
                | Self::NoBackend
                | Self::NoPod
        )
    }

    /// Returns true if something is broken on this machine. The `unable` hook reports that.
    pub fn is_fault(self) -> bool {
        use Obstacle::{Foreign, FrozenKeeper, NoLink, Refused};
        self.is_behind_vip() || matches!(self, NoLink | FrozenKeeper | Foreign | Refused)
    }
}

impl fmt::Display for Obstacle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Stopping => "it is stopping",
            Self::NoKeeper => "it is a witness, or was started with --disable-vip",
            Self::NotConfigured => "its configuration lacks the VIP",
            Self::NoInterface => "it has no interface for the VIP",
            Self::NoLink => "its interface has no link",
            Self::FrozenKeeper => "its keeper process doesn't respond",
            Self::FrozenForwarder => {
                "its thread for load balancers and health checks doesn't respond"
            }
            Self::Foreign => "another program added the VIP there",
            Self::Refused => "it couldn't add the VIP",
            Self::GoProgram => "the Go program kube-vip still has a Lease for it",
            Self::StrictCheck | Self::HealthCheck => "its health check fails",
            Self::NoListener => "its load balancer has no port",
            Self::NoBackend => "its load balancer reaches no backend",
            Self::NoApiServer => "its API server refuses connections",
            Self::Worker => "it has no API server",
            Self::AddressConflict => "another machine uses the VIP",
            Self::Full => "it has as many other VIPs as a node can have",
            Self::NoAddress => {
                "its interface has lost its address, and with it the route to the clients"
            }
            Self::NoRoute => "it has lost its node address, or its route to the other nodes",
            Self::Witness => "it only votes",
            Self::Cordoned => "it is cordoned",
            Self::NoPod | Self::EndingPod => "it has no ready Pod of the Service",
            Self::NodeNotReady => "its Node isn't ready",
            Self::NodeExcluded => "its Node is cordoned, or excluded from load balancers",
            Self::DuplicateNode => "another machine claims its node address",
            Self::Unsteady => "it keeps dropping off the network, or stalling",
            Self::Group => "it can't serve another VIP of the group",
        })
    }
}

/// An obstacle with the words of its source: the error of a check, or the name of an interface.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cause {
    /// The part that the program decides by.
    pub obstacle: Obstacle,
    /// Only for people.
    pub detail: Option<String>,
}

impl From<Obstacle> for Cause {
    fn from(obstacle: Obstacle) -> Self {
        Self { obstacle, detail: None }
    }
}

impl fmt::Display for Cause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (self.obstacle, &self.detail) {
            (Obstacle::NoLink, Some(name)) => write!(f, "{name} has no link"),
            (Obstacle::NoInterface, Some(name)) => write!(f, "there is no interface {name}"),
            (obstacle, Some(detail)) => write!(f, "{obstacle}: {detail}"),
            (obstacle, None) => obstacle.fmt(f),
        }
    }
}
