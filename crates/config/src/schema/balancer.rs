//! The keys of a load balancer and its backends.

use super::check::CheckKeys;
use super::hosts::{self, ServerAddress};
use super::key::{Key, any_text, choice, duration, key, number, parsed, section, sections, switch};
use super::limits;
use super::section::{KeyValues, Keys, Section};
use crate::InvalidValue;
use crate::types::{BalancePolicy, BalancerConfig, BindAddress, ProxyVersion};
use kube_vip_common::spread::SpreadPort;
use std::fmt;
use std::net::IpAddr;

const POLICIES: &[(&str, BalancePolicy)] = &[
    ("roundRobin", BalancePolicy::RoundRobin),
    ("leastConnections", BalancePolicy::LeastConnections),
    ("sourceHash", BalancePolicy::SourceHash),
];
const PROXY_VERSIONS: &[(&str, Option<ProxyVersion>)] =
    &[("v1", Some(ProxyVersion::V1)), ("v2", Some(ProxyVersion::V2))];

/// The value of `listen`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Listen {
    pub bind: BindAddress,
    pub port: SpreadPort,
}

impl Listen {
    pub const fn new(bind: BindAddress, port: u16, is_udp: bool) -> Self {
        Self { bind, port: SpreadPort { port, is_udp } }
    }

    /// Parses `80`, `vip:80` or `192.168.0.100:80`, each with `/udp` if it isn't TCP.
    pub(crate) fn parse(text: &str) -> Result<Self, InvalidValue> {
        const ADVICE: &str = "is not a place to listen. Write a port from 1 to 65535, e.g. 80, 53/udp, vip:80 (on the shared addresses) or 192.168.0.100:80 (on one of them)";
        let (host, port) = text.rsplit_once(':').unwrap_or(("", text));
        let bind = match host.trim_matches(['[', ']']) {
            "" => BindAddress::All,
            "vip" => BindAddress::Vips,
            host => BindAddress::Vip(hosts::parse_host_address(host).map_err(|_| ADVICE)?),
        };
        Ok(Self { bind, port: SpreadPort::parse(port).ok_or(ADVICE)? })
    }
}

impl fmt::Display for Listen {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.bind {
            BindAddress::All => write!(f, "{}", self.port),
            BindAddress::Vips => write!(f, "vip:{}", self.port),
            BindAddress::Vip(IpAddr::V4(address)) => write!(f, "{address}:{}", self.port),
            BindAddress::Vip(IpAddr::V6(address)) => write!(f, "[{address}]:{}", self.port),
        }
    }
}

/// One entry of `loadBalancers`.
#[derive(Clone, Debug, Default)]
pub(crate) struct BalancerKeys {
    /// Keys that the program uses as they are in the file.
    pub(crate) config: BalancerConfig,
    pub(crate) listen: Option<Listen>,
    pub(crate) backends: Vec<Section<BackendKeys>>,
    pub(crate) health_check: Option<Section<CheckKeys>>,
}

impl Keys for BalancerKeys {
    #[rustfmt::skip]
    fn keys(&mut self) -> Vec<Key<'_>> {
        let config = &mut self.config;
        vec![
            key("name", any_text(&mut config.name), "Name in the log and in `kube-vip status`. Default: like port-80"),
            key("listen", parsed(&mut self.listen, Listen::parse), "`80`: this port on all addresses of every node, always. `vip:80`: on the shared addresses, while the node has them. `192.168.0.100:80`: on this shared address only. For UDP, add `/udp`"),
            key("backends", sections(&mut self.backends), "The servers that get the connections"),
            key("balance", choice(&mut config.balance, POLICIES), "roundRobin (each backend in turn), leastConnections, or sourceHash (a client always gets the same one)"),
            key("healthCheck", section(&mut self.health_check), "How to check the backends, e.g. tcp or {http: /healthz}. Without it, a backend is down only after a client couldn't be connected to it"),
            key("closeWhenDown", switch(&mut config.close_when_down), "true: reset the connections of a backend that healthCheck takes down, or that is removed, so that the clients of a database reach the new primary. A backup never has clients at the same time as the others"),
            key("sendProxy", choice(&mut config.send_proxy, PROXY_VERSIONS), "v1 or v2: send the client's address in a PROXY protocol header. The backends must expect it"),
            key("connectTimeout", duration(&mut config.timeouts.connect, &limits::CONNECT_TIMEOUT), "How long to wait for a backend before trying the next one"),
            key("idleTimeout", duration(&mut config.timeouts.idle, &limits::IDLE_TIMEOUT), "Close connections after this time without data. With UDP, the default is 2m"),
        ]
    }

    fn expand(_: &str) -> Result<KeyValues, InvalidValue> {
        Err("is not a load balancer. Write e.g. {listen: vip:80, backends: [192.168.0.70:8080]}"
            .into())
    }
}

/// One entry of `backends`.
#[derive(Clone, Debug)]
pub(crate) struct BackendKeys {
    pub(crate) address: Option<ServerAddress>,
    pub(crate) weight: u16,
    pub(crate) backup: bool,
    pub(crate) max_connections: Option<u32>,
}

impl Default for BackendKeys {
    fn default() -> Self {
        Self { address: None, weight: 1, backup: false, max_connections: None }
    }
}

impl Keys for BackendKeys {
    #[rustfmt::skip]
    fn keys(&mut self) -> Vec<Key<'_>> {
        vec![
            key("address", parsed(&mut self.address, hosts::parse_server), "IP address or host name, optionally with a port (default: that of listen). All addresses of a name are used"),
            key("weight", number(&mut self.weight, &limits::BACKEND_WEIGHT), "The backend's share of the connections. 0: no new ones"),
            key("backup", switch(&mut self.backup), "true: gets connections only while no other backend can take any"),
            key("maxConnections", number(&mut self.max_connections, &limits::CONNECTIONS), "For each address of the backend. When all backends are full, new clients wait"),
        ]
    }

    fn expand(text: &str) -> Result<KeyValues, InvalidValue> {
        Ok(vec![("address", text.to_owned())])
    }
}
