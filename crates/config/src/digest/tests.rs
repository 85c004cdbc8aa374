use super::*;
use crate::{ConfigOverrides, check_text};
use std::collections::BTreeSet;
use std::fmt;
use std::path::Path;

const SHORTEST: &str = "vip: 10.0.0.9\nnodes: [a:10.0.0.1, b:10.0.0.2]\n";

/// Each gives one key a value that isn't its default.
const OF_FILE: [&str; 22] = [
    "prefer: [a, b]",
    "prefer: [b, a]",
    "tiebreaker: off",
    "tiebreaker: 10.0.0.254",
    "lockAddress: 10.0.0.10",
    "lease: 10s",
    "statusPage: 8080",
    "drainTimeout: 0s",
    "spread: [443, 53/udp]",
    "redirect: [53/udp]",
    "hooks: {gaining: a}",
    "hooks: {gained: a}",
    "hooks: {losing: a}",
    "hooks: {lost: a}",
    "hooks: {unable: a}",
    "hooks: {gained: [a, b]}",
    "hooks: {gained: a, user: root}",
    "hooks: {gained: a, timeout: 30s}",
    "healthCheck: {tcp: 80}",
    "healthCheck: {tcp: 80, strict: true}",
    "healthCheck: {tcp: 80, localhost: true}",
    "healthCheck: {unit: web}",
];
const OF_BALANCER: [&str; 10] = [
    "",
    "name: web",
    "balance: leastConnections",
    "balance: sourceHash",
    "sendProxy: v1",
    "sendProxy: v2",
    "connectTimeout: 1s",
    "idleTimeout: 1s",
    "log: all",
    "log: none",
];
const OF_CHECK: [&str; 18] = [
    "tcp: 81",
    "tcp: 81, interval: 5s",
    "tcp: 81, timeout: 5s",
    "tcp: 81, rise: 1",
    "tcp: 81, fall: 1",
    "tcp: 81, tls: true",
    "tcp: 81, tls: web.lan",
    "tcp: 81, text: a",
    "tcp: 81, text: a, send: b",
    "dns: a.lan",
    "dns: b.lan",
    "http: /",
    "http: /up",
    "http: /, status: 200",
    "http: /, text: a",
    "http: 'http://web.lan/'",
    "command: a",
    "command: a, user: root",
];

fn with_balancer(listen: &str, keys: &str, backend: &str) -> String {
    format!("{SHORTEST}loadBalancers: [{{listen: '{listen}', backends: [{backend}], {keys}}}]")
}

fn list_different_files() -> Vec<String> {
    let mut files = vec![SHORTEST.to_owned()];
    files.extend(OF_FILE.map(|line| format!("{SHORTEST}{line}")));
    files.extend(OF_BALANCER.map(|keys| with_balancer("vip:80", keys, "10.0.0.7")));

    let checks = OF_CHECK.map(|keys| format!("healthCheck: {{{keys}}}"));
    let cutting = "healthCheck: {tcp: 81}, closeWhenDown: true".to_owned();
    files.extend(checks.iter().chain([&cutting]).map(|keys| with_balancer("vip:80", keys, "b")));

    for listen in ["80", "0.0.0.0:80", "10.0.0.9:80", "vip:80/udp", "vip:81"] {
        files.push(with_balancer(listen, "", "10.0.0.7"));
    }
    for keys in ["weight: 0", "weight: 2", "backup: true", "maxConnections: 1"] {
        let backends = format!("'[fd00::8]:80', {{address: 10.0.0.7, {keys}}}");
        files.push(with_balancer("vip:80", "", &backends));
    }
    for (from, to) in [
        ("10.0.0.9", "10.0.0.9/24"),
        ("10.0.0.9", "[10.0.0.9, 'fd00::9']"),
        ("10.0.0.9", "[{address: 10.0.0.9, group: g}, {address: 'fd00::9', group: g}]"),
        ("10.0.0.2", "10.0.0.2:10001"),
        ("b:10.0.0.2", "{id: b, address: 10.0.0.2, witness: true}"),
        ("b:10.0.0.2", "{id: b, address: 10.0.0.2, weight: 2}"),
        ("a:10.0.0.1, b:10.0.0.2", "a"),
    ] {
        files.push(SHORTEST.replace(from, to));
    }
    files
}

/// Returns the hashes of the keys that don't have their defaults, as a text.
fn describe_digest(file: &str) -> String {
    let checked = check_text(Path::new("f"), file, &ConfigOverrides::default());
    let checked = checked.unwrap_or_else(|problems| panic!("{file}\n{problems}"));
    let config = checked.resolve(&[[10, 0, 0, 1].into()], None).expect("this is a").config;

    let mut digest = serde_json::to_value(&config.digest).expect("it is a message");
    let keys = digest["keys"].as_object_mut().expect("it has keys");
    keys.retain(|_, found| *found != hash(&Value::Null));
    digest.to_string()
}

struct SampleFile(String);

impl fmt::Debug for SampleFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // The braces would let a sample grow.
        f.write_str(&describe_digest(&self.0).replace(['{', '}'], ""))
    }
}

fn check_samples(name: &str, files: Vec<String>) {
    let digests: BTreeSet<String> = files.iter().map(|file| describe_digest(file)).collect();
    assert_eq!(digests.len(), files.len(), "each key counts");

    let read = |file: &str| Some(SampleFile(file.to_owned()));
    compatibility::check_text(name, files.into_iter().map(SampleFile), |file| file.0.clone(), read);
}

#[test]
fn digests_are_compatible() {
    check_samples("digests", list_different_files());
}

#[test]
#[cfg(feature = "kubernetes")]
fn digests_for_kubernetes_are_compatible() {
    let keys = [
        "services: requested",
        "services: 10.0.0.200",
        "services: 10.0.0.200-10.0.0.209",
        "services: 10.0.0.200\nloadBalancerClass: x.io/two",
        "leaseName: other",
        "healthCheck: {http: 'https://localhost/'}",
    ];
    let files = keys.map(|keys| format!("vip: 10.0.0.9\nkubeconfig: /dev/null\n{keys}"));
    check_samples("digests-kubernetes", files.into());
}

#[test]
fn a_new_key_with_its_default_changes_no_hash() {
    let today = [("port", Value::from(80)), ("udp", true.into())];
    let with_key = |value: Value| hash(&fields(&[&[("new", value)], &today[..]].concat()));
    let minute = Duration::from_mins(1);

    let defaults = [unless_default(7, 7), duration(minute, minute), false.into(), set(Vec::new())];
    for default in defaults {
        assert_eq!(with_key(default), hash(&fields(&today)));
    }
    assert_ne!(with_key(unless_default(0, 7)), hash(&fields(&today)));
}

#[test]
fn defaults_and_order_change_no_hash() {
    let short = with_balancer("vip:53/udp", "healthCheck: dns", "10.0.0.7, 10.0.0.8")
        + "\nspread: [80, 443]\nhealthCheck: [{tcp: 80}, {http: /}]";
    let long = with_balancer(
        "vip:53/udp",
        "name: udp-53, balance: roundRobin, log: errors, connectTimeout: 2s, idleTimeout: 10m, healthCheck: dns",
        "{address: '10.0.0.8:53', weight: 1, backup: false}, 10.0.0.7",
    ) + "\nspread: [443/tcp, 80]\nlease: 3s\ndrainTimeout: 30s\ntiebreaker: on\n\
         healthCheck: [{http: /, status: 200-399}, {tcp: 80, interval: 2s, timeout: 2s, rise: 2, fall: 3}]";

    assert_eq!(describe_digest(&short), describe_digest(&long));
}
