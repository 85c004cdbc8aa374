//! The keys of a load balancer and its backends. See [`super::key`].

use super::check::CheckKeys;
use super::hosts::{self, ServerAddress};
use super::key::{ConfigSection, KeyValues, SchemaKey, ValueBounds, define_key, key_info};
use super::section::ConfigEntry;
use super::values::BalancerProtocol;
use crate::InvalidValue;
use crate::types::{BackendConfig, BalancerConfig, BindAddress};
use std::net::IpAddr;

pub(crate) const PORT_BOUNDS: ValueBounds =
    ["1 there is no such port", "65535 there is no such port"];
/// 0 means that the port isn't set.
const OPTIONAL_PORT_BOUNDS: ValueBounds = ["0 there is no such port", PORT_BOUNDS[1]];
pub(crate) const CONNECTION_BOUNDS: ValueBounds = [
    "1 no client could connect. For no limit, remove the key",
    "1000000 this machine can't open that many",
];

/// One entry of `loadBalancers`.
#[derive(Clone, Debug, Default)]
pub(crate) struct BalancerKeys {
    /// Keys that the program uses as they are in the file.
    pub(crate) config: BalancerConfig,
    pub(crate) protocol: BalancerProtocol,
    pub(crate) bind_to_vip: bool,
    pub(crate) vip: Option<IpAddr>,
    pub(crate) backend_port: u16,
    pub(crate) backends: Vec<ConfigEntry<BackendKeys>>,
    pub(crate) health_check: Option<ConfigEntry<CheckKeys>>,
}

impl ConfigSection for BalancerKeys {
    #[rustfmt::skip]
    const KEYS: &'static [SchemaKey<Self>] = &[
        define_key(|b| &mut b.config.name, key_info("name: # Name in the log and in `kube-vip status`. Default: made from the port, e.g. port-80").legacy_name("lb_name")),
        define_key(|b| &mut b.protocol, key_info("type: tcp # tcp or udp. http is the same as tcp: connections are forwarded unchanged").one_of("tcp http udp").legacy_name("lb_type")),
        define_key(|b| &mut b.config.port, key_info("port: # The port that clients connect to").within(&PORT_BOUNDS).legacy_name("lb_port")),
        define_key(|b| &mut b.bind_to_vip, key_info("bindToVip: false # true: listen only on the shared addresses, while this node has them. false: listen on all addresses of every node, always")
            .legacy_name("lb_bindtovip")),
        define_key(|b| &mut b.vip, key_info("vip: # Listen only on this shared address").checked_by(|text| hosts::parse_vip(text).map(drop))),
        define_key(|b| &mut b.backend_port, key_info("backendPort: 0 # Port of the backends that don't have their own. 0: the same as port").within(&OPTIONAL_PORT_BOUNDS).legacy_name("lb_backendport")),
        define_key(|b| &mut b.backends, key_info("backends: # The servers that get the connections").legacy_name("lb_backends")),
        define_key(|b| &mut b.config.balance, key_info("balance: roundRobin # How to choose a backend: roundRobin (each in turn), leastConnections (the one with the fewest open connections) or sourceHash (a client always gets the same one)")
            .one_of("roundRobin leastConnections sourceHash")),
        define_key(|b| &mut b.health_check, key_info("healthCheck: # How to check that the backends work, written like follow, e.g. tcp or {http: /healthz}. Without it, a backend counts as down only after a client couldn't be connected to it")),
        define_key(|b| &mut b.config.close_when_down, key_info("closeWhenDown: false # true: when healthCheck takes a backend down, or it is removed, its open connections are reset. So the clients of a database reconnect, and reach the new primary. A backup never has clients at the same time as the other backends")),
        define_key(|b| &mut b.config.send_proxy, key_info("sendProxy: # Send the client's address to the backends in a PROXY protocol header: v1 (text) or v2 (binary). The backends must expect that header")
            .one_of("v1 v2")),
        define_key(|b| &mut b.config.timeouts.connect, key_info("connectTimeout: 2s # How long to wait until a backend accepts a connection, before trying the next one")
            .within(&["100ms one lost packet causes a longer delay", "5m the kernel gives up sooner"])),
        define_key(|b| &mut b.config.timeouts.idle, key_info("idleTimeout: 1h # Close connections after this time without any data. With udp, the default is 2m")
            .within(&["1s connections that only pause would be closed", "30d TCP keepalive finds dead connections within minutes anyway"])),
    ];

    fn parse_shorthand(_: &str) -> Result<KeyValues, InvalidValue> {
        Err("is not a load balancer. Write its keys, each on its own line; port and backends are required".into())
    }
}

impl BalancerConfig {
    /// A balancer with these settings and the defaults of all others.
    pub fn new(name: String, port: u16, bind: BindAddress, backends: Vec<BackendConfig>) -> Self {
        let defaults = ConfigEntry::<BalancerKeys>::default();
        Self { name, port, bind, backends, ..defaults.config.clone() }
    }
}

#[derive(Clone, Debug, Default)]
pub(crate) struct BackendKeys {
    pub(crate) address: Option<ServerAddress>,
    pub(crate) url: Option<ServerAddress>,
    pub(crate) port: u16,
    pub(crate) weight: u16,
    pub(crate) backup: bool,
    pub(crate) max_connections: Option<u32>,
}

impl ConfigSection for BackendKeys {
    #[rustfmt::skip]
    const KEYS: &'static [SchemaKey<Self>] = &[
        define_key(|b| &mut b.address, key_info("address: # IP address or host name, optionally with a port. If a name has several addresses, all of them are used")),
        define_key(|b| &mut b.port, key_info("port: 0 # Port of the backend. 0: the load balancer's backendPort").within(&OPTIONAL_PORT_BOUNDS)),
        define_key(|b| &mut b.url, key_info("url: # Replaces address and port in configurations from 2020, e.g. http://192.168.0.70:8080").legacy_name("rawURL")),
        define_key(|b| &mut b.weight, key_info("weight: 1 # Share of the connections: a backend with weight 2 gets twice as many as one with weight 1. 0: no new connections")
            .within(&["0 0 already means no new connections", "256 only the ratio between the weights matters"])),
        define_key(|b| &mut b.backup, key_info("backup: false # true: gets connections only while no other backend can take any")),
        define_key(|b| &mut b.max_connections, key_info("maxConnections: # Maximum number of open connections. When all backends have reached theirs, new clients wait. If a host name has several addresses, each of them can have this many").within(&CONNECTION_BOUNDS)),
    ];

    fn parse_shorthand(text: &str) -> Result<KeyValues, InvalidValue> {
        Ok(vec![("address", text.to_owned())])
    }
}
