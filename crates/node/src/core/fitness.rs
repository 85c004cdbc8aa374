//! Why a node can't serve a VIP, or not well. The worst obstacle gives both its [`Fitness`]
//! and the reason that people read.

use kube_vip_holds::Fitness;
use std::collections::BTreeMap;
use std::fmt;

/// From worst to least bad.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Obstacle {
    Stopping,
    NoKeeper,
    /// Its interface is missing, is turned off or has no carrier.
    NoLink,
    FrozenKeeper,
    /// Another program added the VIP to this machine.
    Foreign,
    /// The keeper refused to add the VIP a moment ago.
    Refused,
    /// The Go program kube-vip may hold it.
    GoProgram,
    /// A service fails without which no node may have the VIP (`strict`).
    RequiredService,
    /// This machine belongs to the control plane, and its API server refuses connections.
    NoApiServer,
    /// A machine outside the cluster answered for it a moment ago.
    AddressConflict,
    /// It belongs to a Kubernetes Service, and this node has too many VIPs.
    Full,
    Witness,
    /// The VIP is the control plane's, and this machine has never had an API server.
    Worker,
    Cordoned,
    /// Its interface has lost its own address, for example because its DHCP lease has ended.
    NoAddress,
    /// This node has no quorum, and its node address or its route to the other nodes is gone.
    NoRoute,
    Service,
    /// A load balancer has no working backend here, but on another node.
    NoBackend,
    /// The Kubernetes Service only uses Pods on the holder, and this node has none.
    NoPod,
    /// Those on this node terminate. They still serve the clients that they have.
    EndingPod,
    /// This node's Node in Kubernetes isn't ready, or has no network.
    NodeNotReady,
    /// It is cordoned, or has the label `exclude-from-external-load-balancers`.
    NodeExcluded,
    /// Another machine claims this node's address, so it needs more grants than others.
    DuplicateNode,
    /// Another VIP of the group has an obstacle.
    Group,
}

/// When an obstacle counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Scope {
    /// It is a reason not to take the VIP, but none to give it up: a doubt, for example.
    Taking,
    Always,
}

pub(crate) type Obstacles = BTreeMap<Obstacle, Scope>;

impl Obstacle {
    /// Returns its fixed name in JSON and in `KUBE_VIP_REASON`.
    pub fn code(self) -> &'static str {
        match self {
            Self::Stopping => "stopped",
            Self::NoKeeper | Self::Witness => "witness",
            Self::NoLink => "no-link",
            Self::FrozenKeeper => "keeper-unresponsive",
            Self::Foreign | Self::AddressConflict => "address-conflict",
            Self::Refused => "kernel-error",
            Self::GoProgram => "go-program",
            Self::RequiredService | Self::Service => "health-check",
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
        }
    }

    pub fn fitness(self) -> Fitness {
        match self {
            Self::Stopping => Fitness::Stopping,
            _ if self < Self::Witness => Fitness::Unable,
            Self::Witness | Self::Worker | Self::Cordoned => Fitness::Cordoned,
            _ => Fitness::Poor,
        }
    }

    pub fn is_service(self) -> bool {
        matches!(
            self,
            Self::RequiredService
                | Self::NoApiServer
                | Self::Service
                | Self::NoBackend
                | Self::NoPod
        )
    }

    /// Returns true if something is broken on this machine. The `unable` hook reports that.
    pub fn is_fault(self) -> bool {
        use Obstacle::{Foreign, FrozenKeeper, NoLink, Refused};
        self.is_service() || matches!(self, NoLink | FrozenKeeper | Foreign | Refused)
    }
}

impl fmt::Display for Obstacle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Stopping => "it is stopping",
            Self::NoKeeper => "it is a witness, or was started with --disable-vip",
            Self::NoLink => "its interface has no link",
            Self::FrozenKeeper => "its keeper process doesn't respond",
            Self::Foreign => {
                "another program added the VIP there. Remove it, or stop a second kube-vip"
            }
            Self::Refused => "it couldn't add the VIP, and its log says why",
            Self::GoProgram => "the Go program kube-vip still has a Lease for it",
            Self::RequiredService | Self::Service => "its health check fails",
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
            Self::Group => "it can't serve another VIP of the group",
        })
    }
}
