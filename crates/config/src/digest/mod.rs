//! Hashes what a configuration says, so that nodes can compare their files, whatever their releases.
//!
//! Each key's checked value becomes JSON. Defaults are left out, so a new key or a new default changes
//! no hash, and lists whose order means nothing are sorted. `tests/compatibility` has frozen samples.
//! The patterns name each field, so that a new one can't be forgotten.

use crate::checked_file::{DEFAULT_DRAIN_TIMEOUT, DEFAULT_LEASE};
use crate::schema::keys::NodeKeys;
use crate::{
    AddressRange, BackendConfig, BalancePolicy, BalancerConfig, BalancerTimeouts, BindAddress,
    Config, DEFAULT_LEASE_NAME, HealthCheck, HealthCheckKind, Hooks, LeaseName, LoggedConnections,
    Pool, ProxyVersion, ServiceClasses, ServiceRanges, TiebreakerChoice, VipConfig, VipHealthCheck,
    text_fingerprint,
};
use kube_vip_common::digest::SettingsDigest;
use kube_vip_spread::SpreadPort;
use serde_json::Value;
use std::fmt::Display;
use std::time::Duration;

/// Hashes each key whose value should be equal on all nodes.
pub(crate) fn make_digest(config: &Config, nodes: &[NodeKeys]) -> SettingsDigest {
    let keys = encode_keys(config, nodes).into_iter();
    SettingsDigest::new(keys.map(|(key, value)| (key.to_owned(), hash(&value))).collect())
}

fn hash(value: &Value) -> u64 {
    text_fingerprint(&value.to_string())
}

fn encode_keys(config: &Config, nodes: &[NodeKeys]) -> Vec<(&'static str, Value)> {
    let per_node = |encode: fn(&NodeKeys) -> Value| {
        section(nodes.iter().map(|node| (node.id.to_string(), encode(node))).collect())
    };
    let per_vip = |encode: fn(&VipConfig) -> Value| {
        section(config.vips.iter().map(|vip| (vip.address.to_string(), encode(vip))).collect())
    };
    let tiebreaker = match config.tiebreaker {
        TiebreakerChoice::On => Value::Null,
        TiebreakerChoice::Off => "off".into(),
        TiebreakerChoice::Named(host) => text(host),
    };

    let mut keys = vec![
        ("nodes", per_node(|node| node.address.map_or("single".into(), text))),
        ("weight", per_node(|node| unless_default(node.weight, 1))),
        ("vip", per_vip(encode_vip)),
        ("prefer", per_vip(|vip| vip.prefer.0.iter().map(text).collect())),
        ("healthCheck", per_vip(|vip| vip.health_check.as_ref().map(encode_vip_checks).into())),
        ("hooks", per_vip(|vip| encode_hooks(&vip.hooks))),
        ("redirect", per_vip(|vip| encode_ports(&vip.redirect))),
        ("spread", per_vip(|vip| encode_ports(&vip.spread))),
        ("tiebreaker", tiebreaker),
        ("lockAddress", config.lock_address.map(text).into()),
        ("loadBalancers", set(config.balancers.iter().map(encode_balancer).collect())),
        ("lease", duration(config.lease, DEFAULT_LEASE)),
        ("statusPage", config.status_page.map(|page| page.port()).into()),
        ("drainTimeout", duration(config.drain_timeout, DEFAULT_DRAIN_TIMEOUT)),
        ("services", config.services.as_ref().map(encode_ranges).into()),
        (
            "loadBalancerClass",
            unless_default(text(&config.service_classes), text(ServiceClasses::default())),
        ),
        (
            "leaseName",
            unless_default(text(&config.vip_lease.own), text(LeaseName::new(DEFAULT_LEASE_NAME))),
        ),
    ];
    // A file with `localPeer` doesn't say which of the other nodes are witnesses.
    if config.is_shared {
        keys.push(("witness", per_node(|node| node.witness.into())));
    }
    keys
}

fn encode_vip(vip: &VipConfig) -> Value {
    // The interface describes one machine. The others have keys of their own.
    let VipConfig {
        address,
        prefix_len,
        group,
        interface: _,
        prefer: _,
        health_check: _,
        hooks: _,
        spread: _,
        redirect: _,
    } = vip;
    fields(&[
        ("address", text(address)),
        ("prefix", (*prefix_len).into()),
        ("group", group.map(text).into()),
    ])
}

fn encode_ports(ports: &[SpreadPort]) -> Value {
    set(ports.iter().map(text).collect())
}

fn encode_hooks(hooks: &Hooks) -> Value {
    let Hooks { gaining, gained, losing, lost, unable, user, timeout } = hooks.clone();
    fields(&[
        ("gaining", gaining.into()),
        ("gained", gained.into()),
        ("losing", losing.into()),
        ("lost", lost.into()),
        ("unable", unable.into()),
        ("user", user.into()),
        ("timeout", timeout.map(|timeout| duration(timeout, Duration::ZERO)).into()),
    ])
}

fn encode_vip_checks(VipHealthCheck { checks, strict }: &VipHealthCheck) -> Value {
    let checks = checks.iter().map(|(_, check)| encode_check(check));
    fields(&[("checks", set(checks.collect())), ("strict", (*strict).into())])
}

fn encode_check(check: &HealthCheck) -> Value {
    // `is_redirected` follows from `redirect`.
    let HealthCheck { kind, port, interval, timeout, rise, fall, is_private, is_redirected: _ } =
        check.clone();

    let (name, details) = match kind {
        // This is the default for a VIP with `spread`.
        HealthCheckKind::Ports(_) => return Value::Null,
        HealthCheckKind::Tcp => ("tcp", Value::Null),
        HealthCheckKind::Tls(host) => ("tls", host.into()),
        HealthCheckKind::Dns(name) => ("dns", name.into()),
        HealthCheckKind::Text { send, expected } => {
            ("text", fields(&[("send", send.into()), ("text", expected.into())]))
        }
        HealthCheckKind::Command { command, user } => {
            ("command", fields(&[("command", command.into()), ("user", user.into())]))
        }
        HealthCheckKind::Http { path, host, uses_tls, status, text } => {
            let (usual_first, usual_last) = HealthCheck::USUAL_STATUS;
            let details = fields(&[
                ("path", path.into()),
                ("host", host.into()),
                ("tls", uses_tls.into()),
                ("firstStatus", unless_default(status.0, usual_first)),
                ("lastStatus", unless_default(status.1, usual_last)),
                ("text", text.into()),
            ]);
            ("http", details)
        }
    };

    fields(&[
        ("kind", name.into()),
        ("details", details),
        ("port", port.into()),
        ("interval", duration(interval, HealthCheck::USUAL_INTERVAL)),
        ("timeout", duration(timeout, HealthCheck::usual_timeout(interval))),
        ("rise", unless_default(rise, HealthCheck::USUAL_RISE)),
        ("fall", unless_default(fall, HealthCheck::USUAL_FALL)),
        ("localhost", is_private.into()),
    ])
}

fn encode_balancer(balancer: &BalancerConfig) -> Value {
    let backends = set(balancer.backends.iter().map(encode_backend).collect());
    fields(&[("keys", encode_balancer_keys(balancer)), ("backends", backends)])
}

/// Encodes all keys of a load balancer but `backends`.
pub(crate) fn encode_balancer_keys(balancer: &BalancerConfig) -> Value {
    let BalancerConfig {
        name,
        udp,
        port,
        bind,
        backends,
        balance,
        health_checks,
        close_when_down,
        send_proxy,
        timeouts: BalancerTimeouts { connect, idle },
        log,
    } = balancer;
    let usual = BalancerTimeouts::usual(*udp, backends);

    let address = match bind {
        BindAddress::All => "all".into(),
        BindAddress::AllIpv4 => "allIpv4".into(),
        BindAddress::Vips => "vip".into(),
        BindAddress::Vip(vip) => text(vip),
    };
    let balance = match balance {
        BalancePolicy::RoundRobin => Value::Null,
        BalancePolicy::LeastConnections => "leastConnections".into(),
        BalancePolicy::SourceHash => "sourceHash".into(),
    };
    let send_proxy = send_proxy.map(|version| match version {
        ProxyVersion::V1 => "v1",
        ProxyVersion::V2 => "v2",
    });
    let log = match log {
        LoggedConnections::Errors => Value::Null,
        LoggedConnections::All => "all".into(),
        LoggedConnections::None => "none".into(),
    };

    fields(&[
        ("name", unless_default(text(name), text(balancer.default_name()))),
        ("address", address),
        ("port", (*port).into()),
        ("udp", (*udp).into()),
        ("balance", balance),
        ("healthCheck", set(health_checks.iter().map(encode_check).collect())),
        ("closeWhenDown", (*close_when_down).into()),
        ("sendProxy", send_proxy.into()),
        ("connectTimeout", duration(*connect, usual.connect)),
        ("idleTimeout", duration(*idle, usual.idle)),
        ("log", log),
    ])
}

pub(crate) fn encode_backend(backend: &BackendConfig) -> Value {
    let BackendConfig { target, weight, backup, max_connections } = backend;
    fields(&[
        ("address", text(target)),
        ("weight", unless_default(*weight, 1)),
        ("backup", (*backup).into()),
        ("maxConnections", (*max_connections).into()),
    ])
}

/// The order of the ranges decides which address a Service gets.
fn encode_ranges(ranges: &ServiceRanges) -> Value {
    let ServiceRanges::Listed(pools) = ranges else { return "requested".into() };
    let encode = |Pool { name, range: AddressRange { first, last, requested_only } }: &Pool| {
        fields(&[
            ("name", text(name)),
            ("first", text(first)),
            ("last", text(last)),
            ("requested", (*requested_only).into()),
        ])
    };
    pools.iter().map(encode).collect()
}

fn text(value: impl Display) -> Value {
    value.to_string().into()
}

fn duration(value: Duration, default: Duration) -> Value {
    unless_default(value.as_nanos() as u64, default.as_nanos() as u64)
}

fn unless_default<T: PartialEq + Into<Value>>(value: T, default: T) -> Value {
    if value == default { Value::Null } else { value.into() }
}

/// Returns true for a default: nothing, `false`, and an empty text or list.
fn is_empty(value: &Value) -> bool {
    match value {
        Value::Null | Value::Bool(false) => true,
        Value::String(text) => text.is_empty(),
        Value::Array(items) => items.is_empty(),
        _ => false,
    }
}

/// Returns a list whose order means nothing.
fn set(items: Vec<Value>) -> Value {
    let numbered = items.into_iter().enumerate().filter(|(_, item)| !is_empty(item));
    let sorted: serde_json::Map<_, _> =
        numbered.map(|(index, item)| (format!("{item} {index}"), item)).collect();
    if sorted.is_empty() { Value::Null } else { sorted.into_values().collect() }
}

fn fields(all: &[(&str, Value)]) -> Value {
    section(all.iter().map(|(name, value)| (name.to_string(), value.clone())).collect())
}

/// Returns the values that aren't defaults. A map of `serde_json` is sorted by name.
fn section(mut all: serde_json::Map<String, Value>) -> Value {
    all.retain(|_, value| !is_empty(value));
    if all.is_empty() { Value::Null } else { all.into() }
}

#[cfg(test)]
mod tests;
