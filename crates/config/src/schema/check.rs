//! The keys of a check, in `follow` and in `healthCheck`.

use super::key::{Key, any_text, command, duration, key, number, parsed, switch, text, texts};
use super::section::{KeyValues, Keys};
use super::{hosts, limits, validators};
use crate::InvalidValue;
use std::time::Duration;

pub(crate) const DEFAULT_STATUS: (u16, u16) = (200, 399);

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
    pub(crate) text: Vec<String>,
    pub(crate) status: Option<(u16, u16)>,
    pub(crate) user: Option<String>,
    pub(crate) pace: CheckPace,
    pub(crate) strict: bool,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct CheckPace {
    pub(crate) interval: Duration,
    pub(crate) timeout: Duration,
    pub(crate) rise: u32,
    pub(crate) fall: u32,
}

impl Default for CheckPace {
    /// A service may restart for 3 s, and one that stays down is found within 8 s.
    fn default() -> Self {
        Self { interval: Duration::from_secs(2), timeout: Duration::from_secs(1), rise: 2, fall: 3 }
    }
}

/// A port, or `true` for the one that the service has anyway.
#[derive(Clone, Debug)]
pub(crate) struct PortOrOwn(pub(crate) Option<u16>);

impl PortOrOwn {
    fn parse(text: &str) -> Result<Self, InvalidValue> {
        (text != "true").then(|| limits::PORT.parse_number(text)).transpose().map(Self)
    }
}

/// `true`, `false`, or the host name that a TLS handshake asks for.
#[derive(Clone, Debug, Default)]
pub(crate) struct TlsChoice {
    pub(crate) is_on: bool,
    pub(crate) host: Option<String>,
}

impl TlsChoice {
    fn parse(text: &str) -> Result<Self, InvalidValue> {
        match validators::parse_switch(text) {
            Ok(is_on) => Ok(Self { is_on, host: None }),
            Err(_) => {
                hosts::parse_server(text).map(|_| Self { is_on: true, host: Some(text.into()) })
            }
        }
    }
}

impl Keys for CheckKeys {
    #[rustfmt::skip]
    fn keys(&mut self) -> Vec<Key<'_>> {
        let (first, last) = DEFAULT_STATUS;
        vec![
            key("dns", text(&mut self.dns, |text| hosts::parse_host_name(text).map(drop)), "The server must answer a query for this name, with anything but SERVFAIL and REFUSED"),
            key("tcp", parsed(&mut self.tcp, PortOrOwn::parse), "This port must accept connections. true: the backend's own"),
            key("http", text(&mut self.http, validators::check_http_target), "The server must answer a request for this path or URL. The host of a URL only goes into the Host header. https needs kube-vip-kubernetes, and accepts any certificate"),
            key("unit", any_text(&mut self.unit), "Only in follow: this systemd unit must be active"),
            key("command", command(&mut self.command), "This program must exit with code 0. It finds a backend in KUBE_VIP_BACKEND and KUBE_VIP_BACKEND_PORT"),
            key("port", number(&mut self.port, &limits::PORT), "With dns, http or command. Default: that of the URL, the backend or the protocol"),
            key("tls", parsed(&mut self.tls, TlsChoice::parse), "With tcp: true, or the host name to ask for. The port must begin a TLS handshake"),
            key("send", text(&mut self.send, validators::check_text), "With tcp: send this text, e.g. \"PING\\r\\n\". `text` must come back"),
            key("text", texts(&mut self.text, validators::check_text), "With tcp or http: the response (of http, its first 64 KiB) must contain this text, or these texts in order"),
            key("status", parsed(&mut self.status, validators::parse_status_range).with_default(Some(format!("{first}-{last}"))), "With http: the good status code, or a range"),
            key("user", text(&mut self.user, validators::check_account), "Run command as this user, not without privileges. Works only if root starts kube-vip"),
            key("interval", duration(&mut self.pace.interval, &limits::CHECK_INTERVAL), "Time between two checks"),
            key("timeout", duration(&mut self.pace.timeout, &limits::CHECK_TIMEOUT), "How long a check may take"),
            key("rise", number(&mut self.pace.rise, &limits::CHECK_COUNT), "After this many successes in a row, the service works again"),
            key("fall", number(&mut self.pace.fall, &limits::CHECK_COUNT), "After this many failures in a row, it has failed"),
            key("strict", switch(&mut self.strict), "Only in follow. true: if the service works on no node, none has the address. Always true with a Kubernetes Lease"),
        ]
    }

    /// Parses `tcp`, `http`, `dns`, `kube-apiserver` or `kube-apiserver:PORT`.
    fn expand(text: &str) -> Result<KeyValues, InvalidValue> {
        let (name, port) = text.split_once(':').unwrap_or((text, "6443"));
        // An API server without its database can't do anything about it. Other errors than 5xx are
        // fine: k3s refuses this request, and a busy server answers 429. One that has ended refuses
        // connections at once, and a busy one gets time. None restarts within seconds.
        let url = format!("https://localhost:{port}/livez?exclude=etcd");
        let keys: &[_] = match &*text.to_ascii_lowercase() {
            "tcp" => &[("tcp", "true")],
            "http" => &[("http", "/")],
            "dns" => &[("dns", "localhost")],
            _ if name != "kube-apiserver" => {
                return Err(
                    "doesn't say what to check. Write e.g. dns, {tcp: 443} or {http: /healthz}"
                        .into(),
                );
            }
            _ if kube_vip_kubernetes::ENABLED => {
                &[("http", &url), ("status", "200-499"), ("interval", "1s"), ("timeout", "3s")]
            }
            _ => &[("tcp", port), ("tls", "true"), ("interval", "1s"), ("timeout", "3s")],
        };
        Ok(keys.iter().map(|(key, value)| (*key, (*value).to_owned())).collect())
    }
}
