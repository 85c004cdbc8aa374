//! Builds the checks of `healthCheck` and `follow`, which have most of their keys in common.

use crate::diagnostics::{Diagnostics, SectionLocation};
use crate::schema::balancer::{CheckKeys, HealthCheckKeys};
use crate::schema::file::FollowKeys;
use crate::schema::hosts::parse_host_name;
use crate::schema::section::ConfigEntry;
use crate::schema::validators::{HTTPS_ADVICE, format_duration};
use crate::types::{FollowConfig, HealthCheck, HealthCheckKind};
use kube_vip_common::text::printable_value;
use kube_vip_common::url::HttpUrl;
use std::time::Duration;

/// Keys that only work with certain types of checks, and how to name these in an error. Here, `tls`
/// stands for tcp with `tls: true`, and `tcp` only for tcp without it.
const KEYS_BY_TYPE: [(&str, &str, &str); 8] = [
    ("path", "http", "http"),
    ("host", "http tls dns", "http, dns, or tcp and `tls: true`"),
    ("status", "http", "http"),
    ("tls", "tcp tls https", "tcp or https"),
    ("send", "tcp", "tcp, and without `tls: true`"),
    ("text", "tcp http", "http, or with tcp and without `tls: true`"),
    ("command", "command", "command"),
    ("user", "command", "command"),
];

/// Checks `healthCheck` of a load balancer.
pub(super) fn build_health_check(
    entry: &ConfigEntry<HealthCheckKeys>,
    diagnostics: &mut Diagnostics,
) -> HealthCheck {
    let (location, keys, host) = (&entry.location, &entry.common, entry.host.clone());
    diagnostics.require_key(location, "type", "write e.g. `type: tcp`, which connects to the port");
    if !entry.check_type.is_empty() {
        let has_type =
            |name: &str| name == entry.check_type || name == "https" && entry.check_type == "http";
        check_keys(keys, location, has_type, diagnostics);
    }
    let kind = match entry.check_type {
        "http" => {
            if keys.tls && !kube_vip_kubernetes::ENABLED {
                diagnostics.add_problem(location, "tls", format!("https {HTTPS_ADVICE}"));
            }
            let (path, uses_tls) = (entry.path.clone(), keys.tls);
            let (status, text) = (keys.status, keys.text.0.clone());
            HealthCheckKind::Http { path, host, uses_tls, status, text }
        }
        "dns" => {
            let name = host.unwrap_or_else(|| "localhost".to_owned());
            if let Err(reason) = parse_host_name(&name) {
                let text = format!("{} {reason}", printable_value(&name));
                diagnostics.add_problem(location, "host", text);
            }
            HealthCheckKind::Dns(name)
        }
        "command" => keys.command_check(),
        _ => keys.tcp_check(host, keys.text.0.clone()),
    };
    let mut check = keys.build(kind, entry.port, Duration::ZERO, Duration::ZERO);
    if location.key_line("timeout").is_none() {
        check.timeout = check.timeout.min(check.interval);
    } else if check.timeout > check.interval
        && location.key_line("interval") == location.valid_key_line("interval")
    {
        let text = format!(
            "{} is longer than interval ({}), so the next check would start before this one ends. Lower timeout or raise interval",
            format_duration(check.timeout),
            format_duration(check.interval)
        );
        diagnostics.add_problem(location, "timeout", text);
    }
    check
}

/// Checks `follow`, of the file or of an address.
pub(super) fn build_follow(
    entry: &ConfigEntry<FollowKeys>,
    diagnostics: &mut Diagnostics,
) -> FollowConfig {
    let (location, keys) = (&entry.location, &entry.common);
    let has_key = |name: &str| location.key_line(name).is_some();
    check_keys(keys, location, has_key, diagnostics);
    if !["dns", "tcp", "http", "unit", "command"].into_iter().any(has_key) {
        let text = "doesn't say what to check. Add dns, tcp, http, unit or command";
        diagnostics.add_problem(location, "", text);
    }
    let url = HttpUrl::parse(&entry.http);
    // If both types of checks could use `text`, it belongs to `send`, or else to http.
    let (tcp_text, text) = match url.is_none() || !keys.send.is_empty() {
        true => (keys.text.0.clone(), Vec::new()),
        false => (Vec::new(), keys.text.0.clone()),
    };
    let tcp = keys.tcp_check(None, tcp_text);
    let http = |url: HttpUrl<'_>| HealthCheckKind::Http {
        path: url.path.to_owned(),
        host: Some(url.authority.to_owned()),
        uses_tls: url.is_https,
        status: keys.status,
        text,
    };
    let unit_check = |unit: &String| HealthCheckKind::Command {
        command: ["systemctl", "is-active", "--", unit].map(str::to_owned).into(),
        user: None,
    };
    let command = (!keys.command.is_empty()).then(|| keys.command_check());
    // Each with its default for `interval` and for `timeout`, in ms. A name server may have to ask
    // others, so two checks in a row have to outlast a slow response. To start a program, a small
    // machine needs some 50 ms of processor time.
    let checks = [
        ("dns", 500, 800, entry.dns.clone().map(|name| (HealthCheckKind::Dns(name), Some(53)))),
        ("tcp", 500, 500, entry.tcp.map(|port| (tcp, Some(port)))),
        ("http", 500, 1000, url.map(|url| (http(url), Some(url.port)))),
        ("unit", 2000, 1000, entry.unit.as_ref().map(|unit| (unit_check(unit), None))),
        ("command", 2000, 1000, command.map(|command| (command, None))),
    ];
    let build = |(key, interval, timeout, check): (_, _, _, Option<(_, _)>)| {
        let (kind, port) = check?;
        let [interval, timeout] = [interval, timeout].map(Duration::from_millis);
        Some((key, keys.build(kind, port, interval, timeout)))
    };
    FollowConfig { checks: checks.into_iter().filter_map(build).collect(), strict: entry.strict }
}

/// Reports keys that don't belong to any of the checks, and keys that are missing. `has_type`
/// returns true for the types of checks in the file.
fn check_keys(
    keys: &CheckKeys,
    location: &SectionLocation,
    has_type: impl Fn(&str) -> bool,
    diagnostics: &mut Diagnostics,
) {
    let has_type = |name: &str| match name {
        "tls" => has_type("tcp") && keys.tls,
        "tcp" => has_type("tcp") && !keys.tls,
        _ => has_type(name),
    };
    for (key, types, type_text) in KEYS_BY_TYPE {
        if location.key_line(key).is_some() && !types.split(' ').any(has_type) {
            let text = format!("works only with {type_text}. Use that, or remove this key");
            diagnostics.add_problem(location, key, text);
        }
    }
    diagnostics.add_missing_if(
        has_type("command") && keys.command.is_empty(),
        location,
        "command",
        "write the program to run, e.g. `command: /usr/local/bin/check`",
    );
    diagnostics.add_missing_if(
        has_type("tcp") && !keys.send.is_empty() && keys.text.0.is_empty(),
        location,
        "text",
        "write the text that must come back after `send`",
    );
}

impl CheckKeys {
    /// Returns a check over TCP. `host` is the name for which a TLS handshake asks.
    fn tcp_check(&self, host: Option<String>, expected: Vec<String>) -> HealthCheckKind {
        match expected.is_empty() {
            _ if self.tls => HealthCheckKind::Tls(host),
            true => HealthCheckKind::Tcp,
            false => HealthCheckKind::Text { send: self.send.clone(), expected },
        }
    }

    fn command_check(&self) -> HealthCheckKind {
        HealthCheckKind::Command { command: self.command.clone(), user: self.user.clone() }
    }

    /// Creates a check. `interval` and `timeout` are the defaults.
    pub(super) fn build(
        &self,
        kind: HealthCheckKind,
        port: Option<u16>,
        interval: Duration,
        timeout: Duration,
    ) -> HealthCheck {
        HealthCheck {
            kind,
            port,
            interval: self.interval.unwrap_or(interval),
            timeout: self.timeout.unwrap_or(timeout),
            rise: self.rise,
            fall: self.fall,
        }
    }
}
