//! The flags of old keys, and the environment variables of 2020.

use crate::overrides::Flag;
use crate::types::KeyOverride;

/// Each variable and its key. Those that start with `lb_` are for the first load balancer.
const VARIABLES: [(&str, &str); 12] = [
    ("vip_localpeer", "localPeer"),
    ("vip_peers", "remotePeers"),
    ("vip_interface", "interface"),
    ("vip_address", "vip"),
    ("vip_addpeerstolb", "addPeersAsBackends"),
    ("vip_singlenode", "singleNode"),
    ("lb_name", "name"),
    ("lb_type", "type"),
    ("lb_port", "port"),
    ("lb_bindtovip", "bindToVip"),
    ("lb_backendport", "backendPort"),
    ("lb_backends", "backends"),
];

/// The old keys of the file, and of a load balancer.
const FILE_KEYS: [&str; 4] = ["localPeer", "remotePeers", "singleNode", "addPeersAsBackends"];
const BALANCER_KEYS: [&str; 4] = ["port", "type", "bindToVip", "backendPort"];
const SWITCHES: [&str; 3] = ["singleNode", "addPeersAsBackends", "bindToVip"];

pub(crate) fn all() -> impl Iterator<Item = Flag> {
    let flag =
        |key, is_for_balancer| Flag { key, is_for_balancer, is_switch: SWITCHES.contains(&key) };
    let of_file = FILE_KEYS.map(|key| flag(key, false));
    of_file.into_iter().chain(BALANCER_KEYS.map(|key| flag(key, true)))
}

/// Returns the key that has replaced that of the flag.
pub(crate) fn current_key(flag: &Flag) -> &'static str {
    match flag.key {
        "localPeer" | "remotePeers" | "singleNode" => "nodes",
        key if flag.is_for_balancer && super::balancers::LISTEN_PARTS.contains(&key) => "listen",
        key => key,
    }
}

/// Returns true for switches that no longer have an effect.
pub(crate) fn is_ignored(name: &str) -> bool {
    ["arp", "startAsLeader"].iter().any(|old| old.eq_ignore_ascii_case(name))
}

/// Returns the flag that a variable stands for. `--address` is the same as `vip_address`.
pub(crate) fn of_variable(name: &str) -> Option<String> {
    let name = if name == "address" { "vip_address" } else { name };
    let (variable, key) = VARIABLES.iter().find(|(variable, _)| *variable == name)?;
    Some(format!("{}{key}", if variable.starts_with("lb_") { "lb" } else { "" }))
}

/// Reads the environment variables that set keys.
pub fn read_environment() -> Vec<KeyOverride> {
    let read = |(variable, _): (&str, &str)| {
        let text = std::env::var(variable).ok().filter(|text| !text.is_empty())?;
        // Ports with a leading zero were common in 2020, and meant decimal numbers.
        let is_number = text.bytes().all(|b| b.is_ascii_digit()) && text.len() > 1;
        let value = if is_number { text.trim_start_matches('0').to_owned() } else { text };
        Some(KeyOverride { source: variable.to_owned(), value })
    };
    VARIABLES.into_iter().filter_map(read).collect()
}
