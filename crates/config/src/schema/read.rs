//! Reads the structs of [`keys`](super::keys) with serde, and explains what doesn't fit.

use super::hosts::{self, Listen, ServerAddress};
use super::keys::FileKeys;
use super::limits;
use super::validators::{self, PortOrOwn, TlsChoice};
use crate::diagnostics::{ConfigProblem, InvalidValue, Places, item_path, key_path};
use crate::kubernetes_keys::{LeaseNames, ServiceClasses, ServiceRanges};
use crate::{TiebreakerChoice, parse_node_id};
use kube_vip_common::ip_network::IpNet;
use kube_vip_common::text::{find_nearest, join_all, printable_value};
use kube_vip_holds::NodeId;
use kube_vip_spread::SpreadPort;
use serde::de::{Deserialize, Deserializer, Error};
use serde_json::Value;
use serde_path_to_error::Segment;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

/// Reads a file whose short forms are expanded.
///
/// # Errors
/// The first key or value that is invalid.
pub(crate) fn read_keys(root: &Value, places: &Places) -> Result<FileKeys, ConfigProblem> {
    serde_path_to_error::deserialize(root).map_err(|error| {
        let path = error.path().iter().fold(String::new(), |path, segment| match segment {
            Segment::Seq { index } => item_path(&path, *index),
            Segment::Map { key } => key_path(&path, key),
            Segment::Enum { .. } | Segment::Unknown => path,
        });
        places.problem(&path, explain(&error.inner().to_string()))
    })
}

/// Rewrites a message of `serde::de::Error` for users.
fn explain(message: &str) -> String {
    // Messages look like this: unknown field `x`, expected one of `a`, `b`, `c`
    let (found, expected) = message.rsplit_once(", expected ").unwrap_or((message, ""));
    let names: Vec<&str> = expected.split('`').skip(1).step_by(2).collect();

    match found.trim_end_matches('`').split_once(" `") {
        Some(("unknown field", key)) => explain_unknown_key(key, &names),
        Some(("unknown variant", word)) => explain_unknown_word(word, &names),
        Some(("missing field", key)) => format!("has no `{key}`. Add that key"),
        _ if found == "invalid type: null" => "is empty. Write a value, or remove the key".into(),
        _ if found.starts_with("invalid ") => "must be a single value, not a list or keys".into(),
        _ => message.to_owned(),
    }
}

fn explain_unknown_key(key: &str, known: &[&str]) -> String {
    if let Some(advice) = advise_on_key(key) {
        return format!("unknown key; {advice}");
    }

    match find_nearest(key, known.iter().copied()) {
        Some(nearest) => format!("unknown key; did you mean `{nearest}`?"),
        None => format!("unknown key; the keys here are {}", join_all(known)),
    }
}

fn explain_unknown_word(word: &str, known: &[&str]) -> String {
    let text = format!("{} is not one of {}", printable_value(word), join_all(known));
    match find_nearest(word, known.iter().copied()) {
        // Among words as short as `v1` and `v2`, a guess would be arbitrary.
        Some(nearest) if nearest.len() > 2 => format!("{text}; did you mean {nearest}?"),
        _ => text,
    }
}

/// Knows keys that people write in the wrong place, or expect from similar programs.
fn advise_on_key(key: &str) -> Option<&str> {
    match key {
        "preempt" | "preemptDelay" | "priority" => {
            Some("use `prefer: [pi1, pi2]` at the top level of the file, with the best node first")
        }
        "witness" => Some(
            "it is a key of a node. Write e.g. `{id: nas, address: 192.168.0.13, witness: true}` under `nodes`",
        ),
        "group" => Some(
            "it is a key of an address. Write e.g. `{address: 192.168.0.100, group: router}` under `vip`",
        ),
        _ => key.contains(':').then_some("put a space after the colon"),
    }
}

/// Defines functions for `deserialize_with`: for a field of this type, or an `Option` of it.
macro_rules! readers {
    ($($name:ident: $type:ty = $read:ident($parse:expr);)*) => {$(
        pub(super) fn $name<'de, D: Deserializer<'de>, T: From<$type>>(from: D) -> Result<T, D::Error> {
            $read(from, $parse).map(T::from)
        }
    )*};
}

readers! {
    account: String = checked(validators::check_account);
    backend_weight: u16 = single(|text| limits::BACKEND_WEIGHT.parse_number(text));
    check_count: u32 = single(|text| limits::CHECK_COUNT.parse_number(text));
    check_interval: Duration = single(|text| limits::CHECK_INTERVAL.parse_duration(text));
    check_timeout: Duration = single(|text| limits::CHECK_TIMEOUT.parse_duration(text));
    classes: ServiceClasses = joined(ServiceClasses::parse);
    connect_timeout: Duration = single(|text| limits::CONNECT_TIMEOUT.parse_duration(text));
    connections: u32 = single(|text| limits::CONNECTIONS.parse_number(text));
    dns_name: String = checked(validators::check_dns_name);
    drain_timeout: Duration = single(|text| limits::DRAIN_TIMEOUT.parse_duration(text));
    hook_timeout: Duration = single(|text| limits::HOOK_TIMEOUT.parse_duration(text));
    http_target: String = checked(validators::check_http_target);
    idle_timeout: Duration = single(|text| limits::IDLE_TIMEOUT.parse_duration(text));
    interface: String = checked(validators::check_interface);
    lease: Duration = single(|text| limits::LEASE.parse_duration(text));
    lease_names: LeaseNames = joined(LeaseNames::parse);
    listen: Listen = single(Listen::parse);
    lock_address: IpAddr = single(|text| Ok(text.parse().or(Err("is not an IP address"))?));
    node_address: SocketAddr = single(hosts::parse_node_address);
    node_id: NodeId = single(|text| Ok(parse_node_id(text)?));
    node_ids: Vec<NodeId> = set(|text| Ok(parse_node_id(text)?));
    node_weight: u8 = single(|text| limits::NODE_WEIGHT.parse_number(text));
    page: SocketAddr = single(hosts::parse_page);
    path: PathBuf = single(validators::parse_path);
    port: u16 = single(|text| limits::PORT.parse_number(text));
    port_or_own: PortOrOwn = single(PortOrOwn::parse);
    ports: Vec<SpreadPort> = set(hosts::parse_port);
    router: TiebreakerChoice = single(validators::parse_router);
    server: ServerAddress = single(hosts::parse_server);
    services: ServiceRanges = joined(ServiceRanges::parse);
    status_range: (u16, u16) = single(validators::parse_status_range);
    switch: bool = single(validators::parse_switch);
    text: String = checked(validators::check_text);
    texts: Vec<String> = list(|text| validators::check_text(text).map(|()| text.to_owned()));
    tls: TlsChoice = single(TlsChoice::parse);
    unit: String = checked(validators::check_unit);
    vip: IpNet = single(hosts::parse_vip);
}

/// The error continues a sentence that starts with the text.
pub(crate) type Parser<T> = fn(&str) -> Result<T, InvalidValue>;

/// Returns the value, or a whole sentence about why it is invalid.
pub(crate) fn parse_text<T>(text: &str, parse: Parser<T>) -> Result<T, String> {
    parse(text).map_err(|reason| format!("{} {reason}", printable_value(text)))
}

/// Reads one text, and parses it.
fn single<'de, D: Deserializer<'de>, T>(from: D, parse: Parser<T>) -> Result<T, D::Error> {
    parse_text(&String::deserialize(from)?, parse).map_err(Error::custom)
}

/// Reads one text, and returns it unchanged if `check` accepts it.
fn checked<'de, D: Deserializer<'de>>(from: D, check: Parser<()>) -> Result<String, D::Error> {
    let text = String::deserialize(from)?;
    parse_text(&text, check).map_err(Error::custom)?;
    Ok(text)
}

/// Reads a list as one text with commas.
fn joined<'de, D: Deserializer<'de>, T>(from: D, parse: Parser<T>) -> Result<T, D::Error> {
    let items: Vec<String> = non_empty(from)?;
    parse_text(&items.join(","), parse).map_err(Error::custom)
}

fn list<'de, D: Deserializer<'de>, T>(from: D, parse: Parser<T>) -> Result<Vec<T>, D::Error> {
    let texts = Vec::<String>::deserialize(from)?;
    texts.iter().map(|text| parse_text(text, parse).map_err(Error::custom)).collect()
}

/// Reads a list, and leaves out values that are repeated.
fn set<'de, D: Deserializer<'de>, T: PartialEq>(
    from: D,
    parse: Parser<T>,
) -> Result<Vec<T>, D::Error> {
    let mut values = Vec::new();
    for value in list(from, parse)? {
        if !values.contains(&value) {
            values.push(value);
        }
    }
    Ok(values)
}

pub(super) fn non_empty<'de, D: Deserializer<'de>, T: Deserialize<'de>>(
    from: D,
) -> Result<Vec<T>, D::Error> {
    let items = Vec::deserialize(from)?;
    if items.is_empty() {
        return Err(Error::custom("is empty. Write at least one entry"));
    }
    Ok(items)
}
