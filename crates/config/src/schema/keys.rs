//! The keys of the configuration file.
//!
//! A field is a key, and its comment goes into `docs/configuration.md`:
//! `BLESS=1 scripts/test reference` writes that. [`read`] has the parsers for single values.

use super::hosts::{Listen, ServerAddress};
use super::read;
use super::validators::{PortOrOwn, TlsChoice};
use crate::kubernetes_keys::{LeaseNames, ServiceClasses, ServiceRanges};
use crate::types::{BalancePolicy, ProxyVersion, TiebreakerChoice};
use kube_vip_common::ip_network::IpNet;
use kube_vip_holds::NodeId;
use kube_vip_spread::SpreadPort;
use serde::Deserialize;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

/// Required: `nodes` and `vip`, except in Kubernetes.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
pub(crate) struct FileKeys {
    /// All nodes. Each finds itself by its IP address. `[single]` takes the VIP without asking.
    #[serde(deserialize_with = "read::non_empty")]
    pub nodes: Vec<NodeKeys>,
    /// The virtual IP: an unused IPv4 or IPv6 address of the nodes' network, or a list of them.
    #[serde(deserialize_with = "read::non_empty")]
    pub vip: Vec<VipKeys>,
    /// The network interface that gets the VIP. Without it, the one in the same network. If there are
    /// several, the one with the node address.
    #[serde(deserialize_with = "read::interface")]
    pub interface: Option<String>,
    /// Nodes that should have the VIP, the best one first, e.g. [pi1, pi2]. It moves to the
    /// first that has been ready for 10s (longer after repeated failures), also after
    /// `kube-vip handover`. Without this key, it stays where it is.
    #[serde(deserialize_with = "read::node_ids")]
    pub prefer: Vec<NodeId>,
    /// A service that must work on the node with the VIP, e.g. dns or {tcp: 443}. If it fails
    /// there, the VIP moves.
    pub health_check: Option<CheckKeys>,
    /// Programs to run when the VIP moves, e.g. {gained: /usr/local/bin/start-it}.
    pub hooks: Option<Hooks>,
    /// Ports that NAT translates to the node's address, e.g. [53/udp], for a service that
    /// answers or listens only there. firewalld lets everybody reach them.
    #[serde(deserialize_with = "read::ports")]
    pub redirect: Vec<SpreadPort>,
    /// Ports that all nodes serve at the same time, e.g. [80, 443, 53/udp]. Their services must run
    /// on every node. Clients stay with their nodes when the VIP moves.
    #[serde(deserialize_with = "read::ports")]
    pub spread: Vec<SpreadPort>,
    /// Load balancers for TCP and UDP, e.g. [{listen: vip:80, backends: [web1:8080, web2:8080]}].
    pub load_balancers: Vec<BalancerKeys>,
    /// With spread: how long a node that is stopped or cordoned waits for its open connections.
    /// Default: `30s`.
    #[serde(deserialize_with = "read::drain_timeout")]
    pub drain_timeout: Option<Duration>,
    /// If the node with the VIP fails, another one takes over after this time. Pauses and lost
    /// packets of up to two thirds of it move nothing. From 50ms to 1m. A Lease in Kubernetes lasts at least
    /// 5s. Default: `3s`.
    #[serde(deserialize_with = "read::lease")]
    pub lease: Option<Duration>,
    /// With two nodes, the tiebreaker: true (the default router), the address of a host in one of their
    /// networks, or false (none, and so no failover). Default: `true`.
    #[serde(deserialize_with = "read::router")]
    pub tiebreaker: TiebreakerChoice,
    /// With two nodes whose router has no IPv6: an unused address in its network, outside the DHCP
    /// range. Its ARP entry is their lock. Without this key: a link-local IPv6 address.
    #[serde(deserialize_with = "read::lock_address")]
    pub lock_address: Option<IpAddr>,
    /// Port, or address:port, of a read-only status page. It has /metrics for Prometheus.
    #[serde(deserialize_with = "read::page")]
    pub status_page: Option<SocketAddr>,
    /// File with the secret by which the nodes recognize each other. Without this key:
    /// /etc/kube-vip/secret, if it exists.
    #[serde(deserialize_with = "read::path")]
    pub secret_file: Option<PathBuf>,
    /// Where the node remembers its votes, instead of /var/lib/kube-vip/ID or systemd's
    /// $STATE_DIRECTORY.
    #[serde(deserialize_with = "read::path")]
    pub state_dir: Option<PathBuf>,
    /// User of the process that talks to nodes and clients, instead of the one who starts kube-vip.
    #[serde(deserialize_with = "read::account")]
    pub user: Option<String>,
    /// Path of a kubeconfig file; not needed in a Pod. Without `nodes`, a Lease in that cluster
    /// decides who has the VIP.
    #[serde(deserialize_with = "read::path")]
    pub kubeconfig: Option<PathBuf>,
    /// That Lease, as NAME in kube-system or as NAMESPACE/NAME. Each installation in a cluster needs its
    /// own. Further names are [Leases to wait for](from-go-kube-vip.md#leases). Default: `plndr-cp-lock`.
    #[serde(deserialize_with = "read::lease_names")]
    pub lease_name: Option<LeaseNames>,
    /// Addresses for Kubernetes Services of type LoadBalancer, e.g. [10.0.0.200-10.0.0.250].
    /// `public=203.0.113.8/29` names a range; `requested` after it keeps it for Services that
    /// request it. `requested` alone allows any address of the nodes' networks.
    #[serde(deserialize_with = "read::services")]
    pub services: Option<ServiceRanges>,
    /// Only Services of these classes get addresses; none stands for those without a class. Leave that
    /// out beside another load balancer. Default: `[kube-vip.io/kube-vip-class, none]`.
    #[serde(deserialize_with = "read::classes")]
    pub load_balancer_class: ServiceClasses,
    /// Who chooses the node for a Service: nodes (they themselves, even while no API server
    /// answers), or lease (one Lease for all, as in the Go program). Default: `nodes`.
    pub election: Election,
    /// Like leaseName, for Services. With `election: nodes`, it only keeps the Go program away from them.
    /// Default: `plndr-svcs-lock`.
    #[serde(deserialize_with = "read::lease_names")]
    pub services_lease_name: Option<LeaseNames>,
    /// The TCP and UDP port of nodes that find each other through Kubernetes. Default: `10000`.
    #[serde(deserialize_with = "read::port")]
    pub cluster_port: Option<u16>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) enum Election {
    #[default]
    Nodes,
    Lease,
}

/// In `nodes`. Short form: `pi1:192.168.0.11`.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct NodeKeys {
    /// A unique name.
    #[serde(deserialize_with = "read::node_id")]
    pub id: NodeId,
    /// The node's own IP address, optionally with the TCP and UDP port that the others connect to
    /// instead of 10000. The only node may have none: it then opens no port, and needs a restart to get a partner.
    #[serde(default, deserialize_with = "read::node_address")]
    pub address: Option<SocketAddr>,
    /// true: the node only votes and never gets the VIP. It needs no root. Default: `false`.
    #[serde(default, deserialize_with = "read::switch")]
    pub witness: bool,
    /// With spread: the node's share of the clients, up to 100. Default: `1`.
    #[serde(default = "one", deserialize_with = "read::node_weight")]
    pub weight: u8,
    /// Replaces `interface` of the file on this node.
    #[serde(default, deserialize_with = "read::interface")]
    pub interface: Option<String>,
}

impl NodeKeys {
    pub(crate) fn ip(&self) -> Option<IpAddr> {
        self.address.map(|address| address.ip())
    }
}

/// In `vip`. Short form: only the address.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub(crate) struct VipKeys {
    /// The VIP. If the interface has no other one in its network, add the prefix length,
    /// like 203.0.113.10/29.
    #[serde(deserialize_with = "read::vip")]
    pub address: IpNet,
    /// Any name. VIPs with the same one stay on the same node, e.g. the two of a router.
    #[serde(default)]
    pub group: String,
    /// Replaces that of the file for this VIP. So do the following keys.
    #[serde(default, deserialize_with = "read::interface")]
    pub interface: Option<String>,
    #[serde(default, deserialize_with = "read::node_ids")]
    pub prefer: Vec<NodeId>,
    pub health_check: Option<CheckKeys>,
    pub hooks: Option<Hooks>,
    #[serde(default, deserialize_with = "read::ports")]
    pub redirect: Option<Vec<SpreadPort>>,
    #[serde(default, deserialize_with = "read::ports")]
    pub spread: Option<Vec<SpreadPort>>,
}

/// In `healthCheck`. If you set several checks, all must succeed. Short forms: `tcp`, `http` (for
/// `/`), `dns` (for `localhost`), `kube-apiserver` and `kube-apiserver:PORT`.
///
/// For a load balancer, each node checks all backends. For a VIP, it checks its own services: the
/// holder at the VIP, and a standby at its node address.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct CheckKeys {
    /// The server must answer a query for this name, with anything but SERVFAIL and REFUSED.
    #[serde(deserialize_with = "read::host_name")]
    pub dns: Option<String>,
    /// This port must accept connections. true: the backend's own.
    #[serde(deserialize_with = "read::port_or_own")]
    pub tcp: Option<PortOrOwn>,
    /// The server must answer a request for this path or URL. The host of a URL goes into the
    /// Host header, and localhost also sets the key of that name. https needs kube-vip-kubernetes,
    /// and accepts any certificate.
    #[serde(deserialize_with = "read::http_target")]
    pub http: Option<String>,
    /// Only for a VIP: this systemd unit must be active.
    #[serde(deserialize_with = "read::unit")]
    pub unit: Option<String>,
    /// This program must exit with code 0. It finds a backend in KUBE_VIP_BACKEND and
    /// KUBE_VIP_BACKEND_PORT.
    #[serde(deserialize_with = "read::non_empty")]
    pub command: Vec<String>,
    /// With dns, http or command: instead of the port of the URL, the backend or the protocol.
    #[serde(deserialize_with = "read::port")]
    pub port: Option<u16>,
    /// With tcp: true, or the host name to ask for. The port must begin a TLS handshake.
    #[serde(deserialize_with = "read::tls")]
    pub tls: TlsChoice,
    /// With tcp: send this text, e.g. "PING\r\n". `text` must come back.
    #[serde(deserialize_with = "read::text")]
    pub send: String,
    /// With tcp or http: the response (of http, its first 64 KiB) must contain this text, or these
    /// texts in order.
    #[serde(deserialize_with = "read::texts")]
    pub text: Vec<String>,
    /// With http: the good status code, or a range. Default: `200-399`.
    #[serde(deserialize_with = "read::status_range")]
    pub status: Option<(u16, u16)>,
    /// Run command as this user, not without privileges. Works only if root starts kube-vip.
    #[serde(deserialize_with = "read::account")]
    pub user: Option<String>,
    /// Time between two checks. Default: `2s`.
    #[serde(deserialize_with = "read::check_interval")]
    pub interval: Option<Duration>,
    /// How long a check may take. Default: `1s`.
    #[serde(deserialize_with = "read::check_timeout")]
    pub timeout: Option<Duration>,
    /// After this many successes in a row, the service works again. Default: `2`.
    #[serde(deserialize_with = "read::check_count")]
    pub rise: Option<u32>,
    /// After this many failures in a row, it has failed. Default: `3`.
    #[serde(deserialize_with = "read::check_count")]
    pub fall: Option<u32>,
    /// Only for a VIP. true: ask at 127.0.0.1 or else at the node's address, for a service
    /// that isn't meant for clients.
    /// Default: `false`.
    #[serde(deserialize_with = "read::switch")]
    pub localhost: bool,
    /// Only for a VIP. true: if the service works on no node, none has the VIP, and it is normal
    /// that it fails on a standby. Always true with a Kubernetes Lease. Default: `false`.
    #[serde(deserialize_with = "read::switch")]
    pub strict: bool,
}

/// In `hooks`. Those of one VIP run one after another, and without privileges unless `user` is set. Their
/// environment has `KUBE_VIP_ADDRESS`, `_INTERFACE`, `_NODE`, `_HOOK`, `_FROM`, `_TO` and `_REASON`.
/// The reason is a fixed code, such as `lease-expired`. `gained` also gets `_TEXT`, a sentence about the move.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Hooks {
    /// Runs before the node gets the VIP, which waits for it.
    pub gaining: Vec<String>,
    /// Runs whenever the VIP has been added, and up to ten more times until it succeeds. So it
    /// must be safe to repeat. It is killed when the VIP leaves.
    pub gained: Vec<String>,
    /// Runs before the VIP leaves, which waits for it. Doesn't run if the node fails.
    pub losing: Vec<String>,
    /// Runs when the VIP is gone from the node, and when the node starts. Like gained, it is repeated
    /// until it succeeds. No other node waits for it.
    pub lost: Vec<String>,
    /// Runs when a fault, such as a broken link, keeps the VIP from the node. lost follows when the
    /// fault has ended.
    pub unable: Vec<String>,
    /// Run the programs as this user. Works only if root starts kube-vip.
    #[serde(deserialize_with = "read::account")]
    pub user: Option<String>,
    /// A program that takes longer is killed. Without this key: 30s for gained and lost, and 2s for
    /// the others.
    #[serde(deserialize_with = "read::hook_timeout")]
    pub timeout: Option<Duration>,
}

impl Hooks {
    /// Returns the configured programs, each with its arguments.
    pub fn commands(&self) -> impl Iterator<Item = &Vec<String>> {
        let all = [&self.gaining, &self.gained, &self.losing, &self.lost, &self.unable];
        all.into_iter().filter(|command| !command.is_empty())
    }

    /// Returns the timeout of the programs that can delay a move.
    pub fn short_timeout(&self) -> Duration {
        self.timeout.unwrap_or(Duration::from_secs(2))
    }

    /// Returns the timeout of `gained` and `lost`, which may call an API or stop a service.
    pub fn long_timeout(&self) -> Duration {
        self.timeout.unwrap_or(Duration::from_secs(30))
    }
}

/// In `loadBalancers`. Required: `listen` and `backends`.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub(crate) struct BalancerKeys {
    /// Name in the log and in `kube-vip status`, instead of one like port-80.
    #[serde(default)]
    pub name: String,
    /// `80`: this port on all addresses of every node, always. `vip:80`: on the VIPs,
    /// while the node has them. `192.168.0.100:80`: on this VIP only. For UDP, add `/udp`.
    #[serde(deserialize_with = "read::listen")]
    pub listen: Listen,
    /// The servers that get the connections.
    #[serde(deserialize_with = "read::non_empty")]
    pub backends: Vec<BackendKeys>,
    /// roundRobin (each backend in turn), leastConnections, or sourceHash (a client always gets the
    /// same one). Default: `roundRobin`.
    #[serde(default)]
    pub balance: BalancePolicy,
    /// How to check the backends, e.g. tcp or {http: /healthz}. Without it, a backend is down only
    /// after a client couldn't be connected to it.
    pub health_check: Option<CheckKeys>,
    /// true: reset the connections of a backend that healthCheck takes down, or that is removed, so
    /// that the clients of a database reach the new primary. A backup never has clients at the same
    /// time as the others. Default: `false`.
    #[serde(default, deserialize_with = "read::switch")]
    pub close_when_down: bool,
    /// v1 or v2: send the client's address in a PROXY protocol header. The backends must expect it.
    pub send_proxy: Option<ProxyVersion>,
    /// How long to wait for a backend before trying the next one. Default: `2s`.
    #[serde(default, deserialize_with = "read::connect_timeout")]
    pub connect_timeout: Option<Duration>,
    /// Close connections after this time without data. With UDP, the default is 2m. Default: `1h`.
    #[serde(default, deserialize_with = "read::idle_timeout")]
    pub idle_timeout: Option<Duration>,
}

/// In `backends`. Short form: only the address, e.g. `web1` or `192.168.0.70:8080`.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub(crate) struct BackendKeys {
    /// IP address or host name, with a port unless it is that of listen. All IPv4 addresses of a
    /// name are used, or its IPv6 addresses if it has none.
    #[serde(deserialize_with = "read::server")]
    pub address: ServerAddress,
    /// The backend's share of the connections, up to 256. 0: no new ones. Default: `1`.
    #[serde(default = "one", deserialize_with = "read::backend_weight")]
    pub weight: u16,
    /// true: gets connections only while no other backend works. Default: `false`.
    #[serde(default, deserialize_with = "read::switch")]
    pub backup: bool,
    /// For each address of the backend. When all backends are full, new clients wait.
    #[serde(default, deserialize_with = "read::connections")]
    pub max_connections: Option<u32>,
}

fn one<T: From<u8>>() -> T {
    1.into()
}
