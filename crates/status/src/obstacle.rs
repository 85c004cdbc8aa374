//! Why a node can't serve a VIP, or not well. The worst obstacle gives both its [`Fitness`]
//! and the reason that people read.

use kube_vip_holds::Fitness;
use serde::{Deserialize, Serialize};

/// Why a node can't serve a VIP, or not well. Ordered from worst to least bad.
///
/// No variant may have content, or older versions couldn't read it as [`Self::Unknown`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Obstacle {
    /// The node is shutting down.
    Stopping,
    /// The node runs without a keeper: as a witness, or with `--disable-vip`.
    NoKeeper,
    /// The node doesn't know the VIP. Only other nodes can see that.
    NotConfigured,
    /// The VIP of a Kubernetes Service is in a network that only other nodes are in, such as a DMZ.
    OtherNetwork,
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
    /// A `strict` HTTP check gets no answer that a working replica would give.
    DeadReplica,
    /// A health check fails without which no node may have the VIP (`strict`).
    StrictCheck,
    /// This machine belongs to the control plane, and its API server refuses connections.
    NoApiServer,
    /// A machine outside the cluster answered for the VIP a moment ago.
    AddressConflict,
    /// The VIP belongs to a Kubernetes Service, and this node has too many VIPs.
    Full,
    /// The Kubernetes Service only uses Pods on the holder, and this node has none.
    NoPod,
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
    /// Like `NoPod`, but another Service shares the VIP, and would work on this node.
    NoPodOfOneService,
    /// The Service's Pods on this node terminate. They still serve the clients that they have.
    EndingPod,
    /// The node has just got a Pod of the Service, and its kube-proxy may not know that yet.
    NewPod,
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
    /// A node with a newer version has sent another name. It counts as unable to hold the VIP.
    #[serde(other)]
    Unknown,
}

/// All that follows from an obstacle.
struct Meaning {
    code: &'static str,
    fitness: Fitness,
    kind: Kind,
    /// `NODE` stands for one node if the obstacle is intended, and otherwise for any number.
    fact: &'static str,
    advice: Option<&'static str>,
}

/// What an obstacle says about its node.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    /// An administrator wants the node to stay without the VIP.
    Intended,
    /// Nothing is known to be broken on the machine right now.
    Circumstance,
    /// The machine can't reach its peers, but may still reach clients.
    Isolation,
    /// The VIP itself wouldn't answer there.
    MachineFault,
    /// What runs behind the VIP wouldn't answer there.
    ServiceFault,
}

impl Obstacle {
    fn meaning(self) -> Meaning {
        match self {
            Self::Stopping => Meaning {
                code: "stopped",
                fitness: Fitness::Stopping,
                kind: Kind::Intended,
                fact: "kube-vip is stopping on NODE",
                advice: None,
            },
            Self::NoKeeper => Meaning {
                code: "witness",
                fitness: Fitness::Unable,
                kind: Kind::Intended,
                fact: "NODE runs with --disable-vip",
                advice: None,
            },
            Self::NotConfigured => Meaning {
                code: "not-configured",
                fitness: Fitness::Unable,
                kind: Kind::Circumstance,
                fact: "the VIP isn't configured on NODE",
                advice: Some("Give all nodes the same `vip`"),
            },
            Self::OtherNetwork => Meaning {
                code: "other-network",
                fitness: Fitness::Unable,
                kind: Kind::Intended,
                fact: "NODE isn't in the VIP's network",
                advice: None,
            },
            Self::NoInterface => Meaning {
                code: "no-link",
                fitness: Fitness::Unable,
                kind: Kind::MachineFault,
                fact: "there is no interface for the VIP on NODE",
                advice: Some(
                    "See `ip address` there. If the network has changed, correct `vip`. If the interface was renamed, correct `interface`, and restart kube-vip",
                ),
            },
            Self::NoLink => Meaning {
                code: "no-link",
                fitness: Fitness::Unable,
                kind: Kind::MachineFault,
                fact: "the link is down on NODE",
                advice: Some("Check the cable, and `ip link`"),
            },
            Self::FrozenKeeper => Meaning {
                code: "keeper-unresponsive",
                fitness: Fitness::Unable,
                kind: Kind::MachineFault,
                fact: "kube-vip's keeper process hangs on NODE",
                advice: Some("If this lasts, restart kube-vip there"),
            },
            Self::Foreign => Meaning {
                code: "address-conflict",
                fitness: Fitness::Unable,
                kind: Kind::MachineFault,
                fact: "another program has added the VIP on NODE",
                advice: Some(
                    "Remove the address there, or stop a second kube-vip. `sudo kube-vip check --here` there prints the command",
                ),
            },
            Self::Refused => Meaning {
                code: "kernel-error",
                fitness: Fitness::Unable,
                kind: Kind::MachineFault,
                fact: "the VIP couldn't be added on NODE",
                advice: Some("The log there says why"),
            },
            Self::GoProgram => Meaning {
                code: "go-program",
                fitness: Fitness::Unable,
                kind: Kind::Circumstance,
                fact: "a Lease of the Go program kube-vip blocks the VIP on NODE",
                advice: Some("Replace or stop all Pods of that program"),
            },
            Self::DeadReplica | Self::StrictCheck => Meaning {
                code: "health-check",
                fitness: Fitness::Unable,
                kind: Kind::ServiceFault,
                fact: "the health check hasn't passed yet on NODE",
                advice: Some("Start or repair the checked service there"),
            },
            Self::NoApiServer => Meaning {
                code: "no-api-server",
                fitness: Fitness::Unable,
                kind: Kind::ServiceFault,
                fact: "the API server refuses connections on NODE",
                advice: Some("Start or repair the API server"),
            },
            Self::AddressConflict => Meaning {
                code: "address-conflict",
                fitness: Fitness::Unable,
                kind: Kind::Circumstance,
                fact: "NODE found another machine that uses the VIP",
                advice: Some("Give that machine another address"),
            },
            Self::Full => Meaning {
                code: "full",
                fitness: Fitness::Unable,
                kind: Kind::Circumstance,
                fact: "there is no room for more VIPs on NODE",
                advice: Some("Add a node, or delete Services"),
            },
            Self::Witness => Meaning {
                code: "witness",
                fitness: Fitness::Cordoned,
                kind: Kind::Intended,
                fact: "NODE is only a witness",
                advice: None,
            },
            Self::Worker => Meaning {
                code: "no-api-server",
                fitness: Fitness::Cordoned,
                kind: Kind::Intended,
                fact: "no API server runs on NODE",
                advice: None,
            },
            Self::Cordoned => Meaning {
                code: "cordoned",
                fitness: Fitness::Cordoned,
                kind: Kind::Intended,
                fact: "NODE is cordoned",
                advice: None,
            },
            Self::NoAddress => Meaning {
                code: "no-address",
                fitness: Fitness::Unable,
                kind: Kind::MachineFault,
                fact: "the interface has lost its IP address on NODE",
                advice: Some("Check the DHCP client or the network settings, and `ip address`"),
            },
            Self::NoRoute => Meaning {
                code: "no-route",
                fitness: Fitness::Poor,
                kind: Kind::Isolation,
                fact: "there is no route from NODE to the other nodes",
                advice: Some("See `ip address` and `ip rule` there"),
            },
            Self::FrozenForwarder => Meaning {
                code: "forwarder-unresponsive",
                fitness: Fitness::Poor,
                kind: Kind::ServiceFault,
                fact: "the load balancers and health checks hang on NODE",
                advice: Some("If this lasts, restart kube-vip there"),
            },
            Self::HealthCheck => Meaning {
                code: "health-check",
                fitness: Fitness::Poor,
                kind: Kind::ServiceFault,
                fact: "the health check hasn't passed yet on NODE",
                advice: Some("Start or repair the checked service there"),
            },
            Self::NoListener => Meaning {
                code: "health-check",
                fitness: Fitness::Poor,
                kind: Kind::ServiceFault,
                fact: "a load balancer can't open its port on NODE",
                advice: Some("kube-vip keeps trying"),
            },
            Self::NoBackend => Meaning {
                code: "no-backend",
                fitness: Fitness::Poor,
                kind: Kind::ServiceFault,
                fact: "a load balancer on NODE has no working backend",
                advice: Some(
                    "Check that the backends run, that `backends` and `healthCheck` match them, and that no firewall is in the way",
                ),
            },
            Self::NoPod => Meaning {
                code: "no-pod",
                fitness: Fitness::Unable,
                kind: Kind::ServiceFault,
                fact: "the Service has no ready Pod on NODE",
                advice: Some("Start a Pod of the Service"),
            },
            Self::NoPodOfOneService => Meaning {
                fitness: Fitness::Poor,
                fact: "one of the VIP's Services has no ready Pod on NODE",
                ..Self::NoPod.meaning()
            },
            Self::EndingPod => Meaning {
                code: "no-pod",
                fitness: Fitness::Poor,
                kind: Kind::Circumstance,
                fact: "the Service's Pod is terminating on NODE",
                advice: None,
            },
            Self::NewPod => Meaning {
                fact: "the Service's Pod has just started on NODE",
                ..Self::EndingPod.meaning()
            },
            Self::NodeNotReady => Meaning {
                code: "node-not-ready",
                fitness: Fitness::Poor,
                kind: Kind::Circumstance,
                fact: "Kubernetes reports NODE as not ready",
                advice: Some("See `kubectl describe node`"),
            },
            Self::NodeExcluded => Meaning {
                code: "cordoned",
                fitness: Fitness::Poor,
                kind: Kind::Circumstance,
                fact: "Kubernetes has NODE cordoned or excluded from load balancers",
                advice: None,
            },
            Self::DuplicateNode => Meaning {
                code: "duplicate-node",
                fitness: Fitness::Poor,
                kind: Kind::Circumstance,
                fact: "another machine uses the address of NODE",
                advice: Some("Give that machine another address"),
            },
            Self::Group => Meaning {
                code: "group",
                fitness: Fitness::Poor,
                kind: Kind::Circumstance,
                fact: "NODE can't serve another VIP of the group",
                advice: None,
            },
            Self::Unsteady => Meaning {
                code: "unsteady",
                fitness: Fitness::Unsteady,
                kind: Kind::Circumstance,
                fact: "the network keeps dropping out or the machine keeps stalling on NODE",
                advice: Some("Check the cable or Wi-Fi, the power supply and the load"),
            },
            Self::Unknown => Meaning {
                code: "unknown",
                fitness: Fitness::Unable,
                kind: Kind::Circumstance,
                fact: "a newer kube-vip on NODE reports a problem that this version doesn't know",
                advice: Some("Run `sudo kube-vip status` there"),
            },
        }
    }

    /// Returns the obstacle's fixed name in `KUBE_VIP_REASON`.
    pub fn code(self) -> &'static str {
        self.meaning().code
    }

    /// Returns the best bid of a node with this obstacle.
    pub fn fitness(self) -> Fitness {
        self.meaning().fitness
    }

    /// Returns true if the node doesn't take the VIP, even if no other one does.
    pub fn keeps_away(self) -> bool {
        self.fitness() < Fitness::Poor
    }

    /// Returns true if a Kubernetes Service needs a Pod on the node, and has none there.
    pub fn is_missing_pod(self) -> bool {
        matches!(self, Self::NoPod | Self::NoPodOfOneService)
    }

    /// Returns true if an administrator wants the node to stay without the VIP.
    pub fn is_intended(self) -> bool {
        self.meaning().kind == Kind::Intended
    }

    /// Returns true if clients would get no answer from the node.
    pub fn fails_clients(self) -> bool {
        self.meaning().kind == Kind::MachineFault || self.is_behind_vip()
    }

    /// Returns what an administrator should do about the obstacle. `None` if nothing is broken.
    pub fn advice(self) -> Option<&'static str> {
        self.meaning().advice
    }

    /// Returns true if the obstacle concerns what runs behind the VIP, and not the VIP itself.
    pub fn is_behind_vip(self) -> bool {
        self.meaning().kind == Kind::ServiceFault
    }

    /// Returns true if something is broken on this machine. The `unable` hook reports that.
    pub fn is_fault(self) -> bool {
        self.meaning().kind == Kind::Isolation || self.fails_clients()
    }
}

/// An obstacle with the words of its source.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cause {
    /// The part that the program decides by.
    pub obstacle: Obstacle,
    /// What has failed: an interface, a load balancer, or a kind of health check, such as `DNS`.
    pub name: Option<String>,
    /// The error, for people.
    pub detail: Option<String>,
}

impl From<Obstacle> for Cause {
    fn from(obstacle: Obstacle) -> Self {
        Self { obstacle, name: None, detail: None }
    }
}

impl Cause {
    /// The [`Self::detail`] of a check that can't ask systemd.
    pub const NO_BUS: &str = "kube-vip can't ask systemd about the unit, because D-Bus doesn't run";
    /// What to do about [`Self::NO_BUS`].
    pub const NO_BUS_ADVICE: &str = "Run `sudo apt install dbus && sudo systemctl unmask dbus.socket dbus && sudo systemctl start dbus`, or check the service's port instead";

    /// Returns the load balancer that has failed, if the cause concerns nothing else.
    pub fn balancer(&self) -> Option<&str> {
        match self.obstacle {
            Obstacle::NoListener | Obstacle::NoBackend => self.name.as_deref(),
            _ => None,
        }
    }

    /// Returns true for what is routine in Kubernetes: Pods come and go, and not all nodes suit.
    pub(crate) fn is_routine(&self) -> bool {
        matches!(
            self.obstacle,
            Obstacle::NoPod
                | Obstacle::NoPodOfOneService
                | Obstacle::EndingPod
                | Obstacle::NewPod
                | Obstacle::NodeExcluded
                | Obstacle::OtherNetwork
        )
    }

    /// States the cause without its detail, e.g. `the DNS check fails on pi2`.
    pub fn summarize(&self, node: &str) -> String {
        match (self.obstacle, &self.name) {
            (Obstacle::NoLink, Some(name)) => format!("{name} has no link on {node}"),
            (Obstacle::NoInterface, Some(name)) => {
                format!("there is no interface {name} on {node}")
            }
            (Obstacle::HealthCheck | Obstacle::StrictCheck | Obstacle::DeadReplica, Some(name)) => {
                format!("the {name} check fails on {node}")
            }
            (Obstacle::NoListener, Some(name)) => {
                format!("the load balancer {name} can't open its port on {node}")
            }
            (Obstacle::NoBackend, Some(name)) => {
                format!("the load balancer {name} on {node} has no working backend")
            }
            (obstacle, _) => obstacle.meaning().fact.replace("NODE", node),
        }
    }

    /// States the cause with its detail, e.g. `the DNS check fails on pi2: connection refused`.
    pub fn describe(&self, node: &str) -> String {
        self.add_detail(self.summarize(node))
    }

    /// Like [`Self::summarize`], for an event that is over: `DNS check failed on pi2`.
    pub(crate) fn recall(&self, node: &str) -> String {
        match (self.obstacle, &self.name) {
            (Obstacle::NoLink, Some(name)) => format!("{name} lost its link on {node}"),
            (Obstacle::HealthCheck | Obstacle::StrictCheck | Obstacle::DeadReplica, Some(name)) => {
                format!("{name} check failed on {node}")
            }
            (Obstacle::NoListener, Some(name)) => format!("{name} couldn't listen on {node}"),
            (Obstacle::NoBackend, Some(name)) => format!("{name} on {node} had no backend"),
            (Obstacle::NoPod | Obstacle::NoPodOfOneService | Obstacle::EndingPod, _) => {
                format!("the Pod on {node} ended")
            }
            (Obstacle::Unsteady, _) => format!("{node} kept dropping out"),
            _ => self.summarize(node),
        }
    }

    /// Like [`Self::describe`], for an event that is over.
    pub(crate) fn recall_in_detail(&self, node: &str) -> String {
        self.add_detail(self.recall(node))
    }

    fn add_detail(&self, fact: String) -> String {
        match &self.detail {
            Some(detail) => format!("{fact}: {detail}"),
            None => fact,
        }
    }
}
