//! The keys of a check, in `follow` and in `healthCheck`. See [`super::key`].

use super::balancer::PORT_BOUNDS;
use super::key::{ConfigSection, KeyValues, SchemaKey, ValueBounds, define_key, key_info};
use super::values::{PortOrOwn, TextList, TlsChoice};
use super::{hosts, validators};
use crate::InvalidValue;
use kube_vip_yaml::{YamlNode, YamlValue};
use std::time::Duration;

const MAX_INTERVAL: &str = "1h clients would notice a failure long before";
const COUNT_BOUNDS: ValueBounds =
    ["1 at least one check is needed", "100 it would take too long to react"];

/// How to check a service: one that an address follows, or a backend.
#[derive(Clone, Debug, Default)]
pub(crate) struct CheckKeys {
    pub(crate) dns: Option<String>,
    pub(crate) tcp: Option<PortOrOwn>,
    pub(crate) http: Option<String>,
    pub(crate) unit: Option<String>,
    pub(crate) command: Vec<String>,
    pub(crate) port: Option<u16>,
    pub(crate) tls: TlsChoice,
    pub(crate) send: String,
    pub(crate) text: TextList,
    pub(crate) status: (u16, u16),
    pub(crate) user: Option<String>,
    pub(crate) interval: Option<Duration>,
    pub(crate) timeout: Option<Duration>,
    pub(crate) rise: u32,
    pub(crate) fall: Option<u32>,
    pub(crate) strict: bool,
}

impl ConfigSection for CheckKeys {
    #[rustfmt::skip]
    const KEYS: &'static [SchemaKey<Self>] = &[
        define_key(|c| &mut c.dns, key_info("dns: # The server must answer a query for this name. Every answer except SERVFAIL and REFUSED is good").checked_by(|text| hosts::parse_host_name(text).map(drop))),
        define_key(|c| &mut c.tcp, key_info("tcp: # This port must accept connections. true: the backend's own port").within(&PORT_BOUNDS)),
        define_key(|c| &mut c.http, key_info("http: # The server must answer a request for this path or URL, e.g. /healthz or http://web.example/healthz. The host of a URL is only sent in the Host header. https works in kube-vip-kubernetes only, and accepts any certificate").checked_by(validators::check_http_target)),
        define_key(|c| &mut c.unit, key_info("unit: # Only in follow: this systemd unit must be active, e.g. nginx")),
        define_key(|c| &mut c.command, key_info("command: # This program, with its arguments, must exit with code 0. It runs without privileges, unless user is set. It finds a backend's address and port in KUBE_VIP_BACKEND and KUBE_VIP_BACKEND_PORT")),
        define_key(|c| &mut c.port, key_info("port: # With dns, http or command: the port to check. Default: the one in the URL, or the backend's, or the usual one of the protocol").within(&PORT_BOUNDS)),
        define_key(|c| &mut c.tls, key_info("tls: false # With tcp: true, or the host name to ask for. The port must answer the beginning of a TLS handshake. Any certificate is accepted")),
        define_key(|c| &mut c.send, key_info("send: # With tcp: send this text. `text` must come back. In YAML's double quotes, \\r\\n is the end of a line").checked_by(validators::check_text)),
        define_key(|c| &mut c.text, key_info("text: # With tcp: text that the server must send. With http: text that the first 64 KiB of the response must contain. The texts of a list must come in this order").checked_by(validators::check_text)),
        define_key(|c| &mut c.status, key_info("status: 200-399 # With http: the status codes that are good, one code or a range")),
        define_key(|c| &mut c.user, key_info("user: # Run command as this user (name or number), with all its permissions. Works only if root starts kube-vip").checked_by(validators::check_account)),
        define_key(|c| &mut c.interval, key_info("interval: # Time between two checks, ± 10 %. Default: 2s for backends, unit and command, otherwise 500ms").within(&["100ms the checks themselves would cause too much load", MAX_INTERVAL])),
        define_key(|c| &mut c.timeout, key_info("timeout: # How long a check may take. Default: 1s, but in follow 500ms for tcp and 800ms for dns").within(&["10ms a service that is only busy would count as failed", MAX_INTERVAL])),
        define_key(|c| &mut c.rise, key_info("rise: 2 # After this many successful checks in a row, the service works again").within(&COUNT_BOUNDS)),
        define_key(|c| &mut c.fall, key_info("fall: # After this many failed checks in a row, the service has failed. Default: 3 for backends, 2 in follow").within(&COUNT_BOUNDS)),
        define_key(|c| &mut c.strict, key_info("strict: false # Only in follow: what happens if the service works on no node. false: the address stays where it is. true: no node has it. With a Kubernetes Lease, it is always true")),
    ];

    /// Parses `tcp`, `http`, `dns`, `kube-apiserver` or `kube-apiserver:PORT`.
    fn parse_shorthand(text: &str) -> Result<KeyValues, InvalidValue> {
        let (name, port) = text.split_once(':').unwrap_or((text, "6443"));
        // An API server without its database can't do anything about it. Other errors than 5xx are
        // fine: k3s refuses this request, and a busy server answers 429. One that has ended refuses
        // connections at once, and a busy one gets time.
        let url = format!("https://localhost:{port}/livez?exclude=etcd");
        let keys: &[_] = match &*text.to_ascii_lowercase() {
            "tcp" => &[("tcp", "true")],
            "http" => &[("http", "/")],
            "dns" => &[("dns", "localhost")],
            _ if name != "kube-apiserver" => {
                return Err("doesn't say what to check. Write e.g. {tcp: 443}, {http: /healthz} or {dns: example.com}".into());
            }
            _ if kube_vip_kubernetes::ENABLED => {
                &[("http", &url), ("status", "200-499"), ("timeout", "3s")]
            }
            _ => &[("tcp", port), ("tls", "true"), ("timeout", "3s")],
        };
        Ok(keys.iter().map(|(key, value)| (*key, (*value).to_owned())).collect())
    }

    /// Translates the earlier spelling, e.g. `{type: http, path: /up}` to `{http: /up}`.
    fn translate_earlier_keys(entries: &mut Vec<(YamlNode, YamlNode)>) {
        let line = entries.first().map_or(0, |(key, _)| key.line);
        let mut rest = entries.clone();
        let mut take = |name: &str| {
            let is_it = |key: &YamlNode| matches!(&key.value, YamlValue::Scalar(key) if key.eq_ignore_ascii_case(name));
            let index = rest.iter().position(|(key, _)| is_it(key))?;
            let YamlValue::Scalar(text) = rest[index].1.value.clone() else { return None };
            rest.remove(index);
            Some(text)
        };
        let keys = match &*take("type").unwrap_or_default().to_ascii_lowercase() {
            "tcp" => {
                let tls = take("tls").map(|tls| ("tls", take("host").unwrap_or(tls)));
                [Some(("tcp", take("port").unwrap_or("true".into()))), tls]
            }
            "http" => {
                let scheme = if take("tls").is_some_and(|tls| tls == "true") { "s" } else { "" };
                let (host, path) = (take("host").unwrap_or_default(), take("path"));
                let target = match path.unwrap_or("/".into()) {
                    path if path.starts_with('/') => format!("http{scheme}://{host}{path}"),
                    invalid => invalid,
                };
                [Some(("http", target)), None]
            }
            "dns" => [Some(("dns", take("host").unwrap_or("localhost".into()))), None],
            "command" => [None, None],
            _ => return,
        };
        rest.extend(super::section::scalar_entries(keys.into_iter().flatten().collect(), line));
        *entries = rest;
    }
}
