//! Builds the checks of `healthCheck`.

use crate::diagnostics::{Diagnostics, key_path};
use crate::schema::keys::CheckKeys;
use crate::types::{HealthCheck, HealthCheckKind, VipHealthCheck};
use kube_vip_common::url::HttpUrl;
use std::time::Duration;

/// Checks the `healthCheck` of a load balancer, which is at `path`.
pub(super) fn build_backend_checks(
    entry: &CheckKeys,
    path: &str,
    diagnostics: &mut Diagnostics,
) -> Vec<HealthCheck> {
    for (key, is_set) in
        [("unit", entry.unit.is_some()), ("localhost", entry.localhost), ("strict", entry.strict)]
    {
        if is_set {
            diagnostics.add_problem(
                &key_path(path, key),
                "works only in the `healthCheck` of a VIP. Remove it",
            );
        }
    }
    check_keys(entry, path, diagnostics);
    list_checks(entry).map(|(_, kind, port)| build_check(entry, kind, port)).collect()
}

/// Checks the `healthCheck` at `path`, of the file or of an address.
pub(super) fn build_vip_check(
    entry: &CheckKeys,
    path: &str,
    diagnostics: &mut Diagnostics,
) -> VipHealthCheck {
    if entry.tcp.as_ref().is_some_and(|port| port.0.is_none()) {
        diagnostics.add_problem(&key_path(path, "tcp"), "needs a port here. Write e.g. {tcp: 443}");
    }
    check_keys(entry, path, diagnostics);
    let build = |(key, kind, port): (_, _, Option<u16>)| {
        let port = match kind {
            HealthCheckKind::Dns(_) => port.or(Some(53)),
            HealthCheckKind::Http { uses_tls: true, .. } => port.or(Some(443)),
            HealthCheckKind::Http { .. } => port.or(Some(80)),
            HealthCheckKind::Command { .. } => None,
            _ => port,
        };
        let url = entry.http.as_deref().and_then(HttpUrl::parse).filter(|_| key == "http");
        let is_private =
            entry.localhost || url.is_some_and(|url| matches!(url.host, "localhost" | "127.0.0.1"));
        (key, HealthCheck { is_private, ..build_check(entry, kind, port) })
    };
    VipHealthCheck { checks: list_checks(entry).map(build).collect(), strict: entry.strict }
}

/// With the defaults, a service may restart for 3 s, and one that stays down is found within 8 s.
fn build_check(entry: &CheckKeys, kind: HealthCheckKind, port: Option<u16>) -> HealthCheck {
    HealthCheck {
        kind,
        port,
        interval: entry.interval.unwrap_or(Duration::from_secs(2)),
        timeout: entry.timeout.unwrap_or(Duration::from_secs(1)),
        rise: entry.rise.unwrap_or(2),
        fall: entry.fall.unwrap_or(3),
        ..HealthCheck::default()
    }
}

/// Returns each check of the section: its key, what it does, and its port if the file names one.
fn list_checks(
    entry: &CheckKeys,
) -> impl Iterator<Item = (&'static str, HealthCheckKind, Option<u16>)> {
    // If both types of checks could use `text`, it belongs to `send`, or else to http.
    let (expected, text) = match entry.http.is_none() || !entry.send.is_empty() {
        true => (entry.text.clone(), Vec::new()),
        false => (Vec::new(), entry.text.clone()),
    };
    let tcp = match expected.is_empty() {
        _ if entry.tls.is_on => HealthCheckKind::Tls(entry.tls.host.clone()),
        true => HealthCheckKind::Tcp,
        false => HealthCheckKind::Text { send: entry.send.clone(), expected },
    };
    let http = |target: &str| {
        let url = HttpUrl::parse(target);
        let kind = HealthCheckKind::Http {
            path: url.map_or(target, |url| url.path).to_owned(),
            host: url.map(|url| url.authority.to_owned()).filter(|host| !host.is_empty()),
            uses_tls: url.is_some_and(|url| url.is_https),
            status: entry.status.unwrap_or((200, 399)),
            text,
        };
        let named = url.filter(|url| url.authority.ends_with(&format!(":{}", url.port)));
        ("http", kind, entry.port.or(named.map(|url| url.port)))
    };
    let program =
        |key, command, user| (key, HealthCheckKind::Command { command, user }, entry.port);
    let is_active = |unit: &str| ["systemctl", "is-active", "--", unit].map(str::to_owned).into();
    let checks = [
        entry.dns.clone().map(|name| ("dns", HealthCheckKind::Dns(name), entry.port)),
        entry.tcp.as_ref().map(|port| ("tcp", tcp, port.0)),
        entry.http.as_deref().map(http),
        entry.unit.as_deref().map(|unit| program("unit", is_active(unit), None)),
        (!entry.command.is_empty())
            .then(|| program("command", entry.command.clone(), entry.user.clone())),
    ];
    checks.into_iter().flatten()
}

/// Reports keys that don't belong to any of the checks, and keys that are missing.
fn check_keys(entry: &CheckKeys, path: &str, diagnostics: &mut Diagnostics) {
    if list_checks(entry).next().is_none() {
        let text = "doesn't say what to check. Add dns, tcp, http, unit or command";
        return diagnostics.add_problem(path, text);
    }
    let (has_http, has_command) = (entry.http.is_some(), !entry.command.is_empty());
    let is_plain_tcp = entry.tcp.is_some() && !entry.tls.is_on;
    // Each key, whether it is set, whether it works, and with what.
    for (key, is_set, works, types) in [
        (
            "port",
            entry.port.is_some(),
            entry.dns.is_some() || has_http || has_command,
            "dns, http or command",
        ),
        ("status", entry.status.is_some(), has_http, "http"),
        ("tls", entry.tls.is_on, entry.tcp.is_some(), "tcp"),
        (
            "send",
            !entry.send.is_empty(),
            is_plain_tcp && !entry.text.is_empty(),
            "tcp and `text`, and without `tls`",
        ),
        (
            "text",
            !entry.text.is_empty(),
            is_plain_tcp || has_http,
            "http, or with tcp and without `tls`",
        ),
        ("user", entry.user.is_some(), has_command, "command"),
    ] {
        if is_set && !works {
            let text = format!("works only with {types}. Use that, or remove this key");
            diagnostics.add_problem(&key_path(path, key), text);
        }
    }
}
