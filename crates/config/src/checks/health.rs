//! Builds the checks of `follow` and `healthCheck`.

use crate::diagnostics::Diagnostics;
use crate::schema::check::{CheckKeys, CheckPace, DEFAULT_STATUS};
use crate::schema::section::Section;
use crate::types::{FollowConfig, HealthCheck, HealthCheckKind};
use kube_vip_common::url::HttpUrl;

/// Keys that only work with certain types of checks, and how to name these in an error. Here, `tls`
/// stands for tcp with `tls`, and `tcp` only for tcp without it.
const KEYS_BY_TYPE: [(&str, &[&str], &str); 6] = [
    ("port", &["dns", "http", "command"], "dns, http or command"),
    ("status", &["http"], "http"),
    ("tls", &["tcp", "tls"], "tcp"),
    ("send", &["tcp"], "tcp, and without `tls`"),
    ("text", &["tcp", "http"], "http, or with tcp and without `tls`"),
    ("user", &["command"], "command"),
];

/// Checks `healthCheck` of a load balancer.
pub(super) fn build_backend_checks(
    entry: &Section<CheckKeys>,
    diagnostics: &mut Diagnostics,
) -> Vec<HealthCheck> {
    for key in ["unit", "strict"].into_iter().filter(|key| entry.location.has(key)) {
        diagnostics.add_problem(&entry.location, key, "works only in `follow`. Remove it");
    }
    let build = |(_, kind, port)| entry.pace.build(kind, port);
    list_checks(entry, diagnostics).map(build).collect()
}

/// Checks `follow`, of the file or of an address.
pub(super) fn build_follow(
    entry: &Section<CheckKeys>,
    diagnostics: &mut Diagnostics,
) -> FollowConfig {
    if entry.tcp.as_ref().is_some_and(|port| port.0.is_none()) {
        diagnostics.add_problem(&entry.location, "tcp", "needs a port here. Write e.g. {tcp: 443}");
    }
    let build = |(key, kind, port): (_, _, Option<u16>)| {
        let port = match kind {
            HealthCheckKind::Dns(_) => port.or(Some(53)),
            HealthCheckKind::Http { uses_tls: true, .. } => port.or(Some(443)),
            HealthCheckKind::Http { .. } => port.or(Some(80)),
            HealthCheckKind::Command { .. } => None,
            _ => port,
        };
        (key, entry.pace.build(kind, port))
    };
    FollowConfig {
        checks: list_checks(entry, diagnostics).map(build).collect(),
        strict: entry.strict,
    }
}

/// Returns each check of the section: its key, what it does, and its port if the file names one.
fn list_checks(
    entry: &Section<CheckKeys>,
    diagnostics: &mut Diagnostics,
) -> impl Iterator<Item = (&'static str, HealthCheckKind, Option<u16>)> + use<> {
    check_keys(entry, diagnostics);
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
            status: entry.status.unwrap_or(DEFAULT_STATUS),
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
fn check_keys(entry: &Section<CheckKeys>, diagnostics: &mut Diagnostics) {
    let location = &entry.location;
    let has_key = |name: &str| location.has(name);
    if !["dns", "tcp", "http", "unit", "command"].into_iter().any(has_key) {
        let text = "doesn't say what to check. Add dns, tcp, http, unit or command";
        return diagnostics.add_problem_at(&location.place, text);
    }
    let has_type = |name: &str| match name {
        "tls" | "tcp" => has_key("tcp") && entry.tls.is_on == (name == "tls"),
        _ => has_key(name),
    };
    for (key, types, type_text) in KEYS_BY_TYPE {
        if has_key(key) && !types.iter().copied().any(has_type) {
            let text = format!("works only with {type_text}. Use that, or remove this key");
            diagnostics.add_problem(location, key, text);
        }
    }
    if has_key("command") {
        let advice = "write the program to run, e.g. `command: /usr/local/bin/check`";
        diagnostics.require_items(&entry.command, location, "command", advice);
    }
    if has_type("tcp") && !entry.send.is_empty() {
        let advice = "write the text that must come back after `send`";
        diagnostics.require_items(&entry.text, location, "text", advice);
    }
}

impl CheckPace {
    pub(super) fn build(self, kind: HealthCheckKind, port: Option<u16>) -> HealthCheck {
        let Self { interval, timeout, rise, fall } = self;
        HealthCheck { kind, port, interval, timeout, rise, fall }
    }
}
