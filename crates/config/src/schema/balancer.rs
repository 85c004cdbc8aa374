//! The keys of a load balancer, its backends and its health check. See [`super::key`].

use super::hosts::{self, ServerAddress};
use super::key::{ConfigSection, KeyInfo, KeyValues, SchemaKey, ValueBounds, define_key, key_info};
use super::section::ConfigEntry;
use super::validators;
use super::values::{BalancerProtocol, TextList};
use crate::types::{BackendConfig, BalancerConfig, BindAddress};
use std::net::IpAddr;
use std::time::Duration;

pub(crate) const PORT_BOUNDS: ValueBounds =
    ["1 there is no such port", "65535 there is no such port"];
/// 0 means that the port isn't set.
const OPTIONAL_PORT_BOUNDS: ValueBounds = ["0 there is no such port", PORT_BOUNDS[1]];
pub(crate) const CONNECTION_BOUNDS: ValueBounds = [
    "1 no client could connect. For no limit, remove the key",
    "1000000 this machine can't open that many",
];
pub(super) const MIN_CHECK_INTERVAL: &str = "100ms the checks themselves would cause too much load";
pub(super) const MAX_CHECK_INTERVAL: &str = "1h clients would notice a failure long before";
pub(super) const MIN_CHECK_TIMEOUT: &str = "10ms a service that is only busy would count as failed";
pub(super) const CHECK_COUNT_BOUNDS: ValueBounds =
    ["1 at least one check is needed", "100 it would take too long to react"];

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
    pub(crate) health_check: Option<ConfigEntry<HealthCheckKeys>>,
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
        define_key(|b| &mut b.health_check, key_info("healthCheck: # How to check that the backends work: tcp, http or dns, or with details, e.g. {type: http, path: /healthz}. Without it, a backend counts as down only after a client couldn't be connected to it")),
        define_key(|b| &mut b.config.close_when_down, key_info("closeWhenDown: false # true: when healthCheck takes a backend down, or it is removed, its open connections are reset. So the clients of a database reconnect, and reach the new primary")),
        define_key(|b| &mut b.config.send_proxy, key_info("sendProxy: # Send the client's address to the backends in a PROXY protocol header: v1 (text) or v2 (binary). The backends must expect that header")
            .one_of("v1 v2")),
        define_key(|b| &mut b.config.timeouts.connect, key_info("connectTimeout: 2s # How long to wait until a backend accepts a connection, before trying the next one")
            .within(&["100ms one lost packet causes a longer delay", "5m the kernel gives up sooner"])),
        define_key(|b| &mut b.config.timeouts.idle, key_info("idleTimeout: 1h # Close connections after this time without any data. With udp, the default is 2m")
            .within(&["1s connections that only pause would be closed", "30d TCP keepalive finds dead connections within minutes anyway"])),
    ];

    fn parse_shorthand(_: &str) -> Result<KeyValues, String> {
        Err("is not a load balancer. Write its keys, each on its own line; port and backends are required".to_owned())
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

    fn parse_shorthand(text: &str) -> Result<KeyValues, String> {
        Ok(vec![("address", text.to_owned())])
    }
}

/// The keys that `healthCheck` and `follow` have in common.
#[derive(Clone, Debug, Default)]
pub(crate) struct CheckKeys {
    pub(crate) tls: bool,
    pub(crate) send: String,
    pub(crate) text: TextList,
    pub(crate) status: (u16, u16),
    pub(crate) command: Vec<String>,
    pub(crate) user: Option<String>,
    pub(crate) interval: Option<Duration>,
    pub(crate) timeout: Option<Duration>,
    pub(crate) rise: u32,
    pub(crate) fall: u32,
}

pub(super) const SEND_KEY: KeyInfo = key_info("send: # With tcp: send this text. `text` must come back. In YAML's double quotes, \\r\\n is the end of a line").checked_by(validators::check_text);
pub(super) const TEXT_KEY: KeyInfo = key_info("text: # With tcp: text that the server must send. With http: text that the first 64 KiB of the response must contain. The texts of a list must come in this order").checked_by(validators::check_text);
pub(super) const STATUS_KEY: KeyInfo =
    key_info("status: 200-399 # With http: the status codes that are good, one code or a range");
pub(super) const USER_KEY: KeyInfo = key_info("user: # Run command as this user (name or number), with all its permissions. Works only if root starts kube-vip").checked_by(validators::check_account);

#[derive(Clone, Debug, Default)]
pub(crate) struct HealthCheckKeys {
    pub(crate) common: CheckKeys,
    pub(crate) check_type: &'static str,
    pub(crate) port: Option<u16>,
    pub(crate) path: String,
    pub(crate) host: Option<String>,
}

impl ConfigSection for HealthCheckKeys {
    #[rustfmt::skip]
    const KEYS: &'static [SchemaKey<Self>] = &[
        define_key(|c| &mut c.check_type, key_info("type: # tcp: connect to the port. http: request a path. dns: look up a name. command: run a program").one_of("tcp http dns command").checked_by(validators::check_health_type)),
        define_key(|c| &mut c.port, key_info("port: # The port to check. Default: the backend's port").within(&PORT_BOUNDS)),
        define_key(|c| &mut c.common.tls, key_info("tls: false # true: with tcp, the backend must answer the beginning of a TLS handshake. With http, https is used, which works in kube-vip-kubernetes only. Any certificate is accepted")),
        define_key(|c| &mut c.common.send, SEND_KEY),
        define_key(|c| &mut c.common.text, TEXT_KEY),
        define_key(|c| &mut c.path, key_info("path: / # With http: the path to request").checked_by(validators::check_http_path)),
        define_key(|c| &mut c.host, key_info("host: # With http: the Host header (default: the backend's name or address). With tcp and tls: the name for which the handshake asks (default: the backend's, if it has one). With dns: the name to look up (default: localhost)").checked_by(validators::check_http_host)),
        define_key(|c| &mut c.common.status, STATUS_KEY),
        define_key(|c| &mut c.common.command, key_info("command: # With command: this program, with its arguments, must exit with code 0. It runs without privileges, unless user is set, and finds the backend's address and port in KUBE_VIP_BACKEND and KUBE_VIP_BACKEND_PORT")),
        define_key(|c| &mut c.common.user, USER_KEY),
        define_key(|c| &mut c.common.interval, key_info("interval: 2s # Time between two checks, ± 10 %").within(&[MIN_CHECK_INTERVAL, MAX_CHECK_INTERVAL])),
        define_key(|c| &mut c.common.timeout, key_info("timeout: 1s # How long to wait for the whole response. Can't be longer than interval").within(&[MIN_CHECK_TIMEOUT, MAX_CHECK_INTERVAL])),
        define_key(|c| &mut c.common.rise, key_info("rise: 2 # After this many successful checks in a row, a backend that was down gets connections again").within(&CHECK_COUNT_BOUNDS)),
        define_key(|c| &mut c.common.fall, key_info("fall: 3 # After this many failed checks in a row, a backend gets no more connections").within(&CHECK_COUNT_BOUNDS)),
    ];

    fn parse_shorthand(text: &str) -> Result<KeyValues, String> {
        Ok(vec![("type", text.to_owned())])
    }
}
