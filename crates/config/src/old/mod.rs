//! Translates the spellings of the Go program of 2020 into today's. No other module knows them.
//!
//! Each value keeps its place, so that messages name the line and the key as the user wrote them.

mod balancers; // `listen` and backends
pub(crate) mod flags; // flags and environment variables
mod nodes; // the list of nodes

use crate::diagnostics::Diagnostics;
use crate::tree::{Entry, Place, Value};
use kube_vip_common::text::join_all;

/// Keys of the Go program that this one doesn't need.
const IGNORED: [&str; 16] = [
    "gratuitousARP",
    "startAsLeader",
    "enableLeaderElection",
    "enableLoadBalancer",
    "enablePacket",
    "packetAPIKey",
    "packetProject",
    "enableBGP",
    "bgpConfig",
    "bgpPeerConfig",
    "vipCIDR",
    "leaseDuration",
    "renewDeadline",
    "retryPeriod",
    "parsedURL",
    "omitempty",
];

/// Rewrites a whole file. Returns true if it says which node this machine is: the first in `nodes`.
pub(crate) fn translate(root: &mut Entry, diagnostics: &mut Diagnostics) -> bool {
    let mut ignored = Vec::new();
    remove_ignored(root, &mut ignored);
    warn_ignored(ignored, diagnostics);
    nodes::check_lone_node(root, diagnostics);
    let first_is_local = nodes::translate(root, diagnostics);
    balancers::translate_all(root, diagnostics);
    first_is_local
}

/// Returns true if the file has a key that can't be replaced without a loss.
pub(crate) fn needs_old_keys(root: &Entry) -> bool {
    ["localPeer", "remotePeers", "addPeersAsBackends"].iter().any(|key| root.get(key).is_some())
}

/// Returns true for `nodes`, and for the old key that is a list of nodes.
pub(crate) fn lists_nodes(name: &str) -> bool {
    ["nodes", "remotePeers"].iter().any(|key| name.eq_ignore_ascii_case(key))
}

/// Returns true if a flag for `key` replaces what the file has under `name`.
pub(crate) fn is_replaced_by(name: &str, key: &str) -> bool {
    let is_part = || balancers::LISTEN_PARTS.iter().any(|part| name.eq_ignore_ascii_case(part));
    name.eq_ignore_ascii_case(key) || key == "listen" && is_part()
}

fn items_of<'a>(section: &'a mut Entry, key: &str) -> &'a mut [Entry] {
    section.get_mut(key).map(Entry::items_mut).unwrap_or_default()
}

/// Removes the keys without effect from all sections, and collects those that have a value.
fn remove_ignored(entry: &mut Entry, found: &mut Vec<Place>) {
    let removed = entry.remove(&|name| IGNORED.iter().any(|old| old.eq_ignore_ascii_case(name)));
    let removed = removed.into_iter().filter(|entry| !matches!(entry.value, Value::Empty));
    found.extend(removed.map(|entry| entry.place));
    match &mut entry.value {
        Value::List(items) => items.iter_mut().for_each(|item| remove_ignored(item, found)),
        Value::Map(keys) => keys.iter_mut().for_each(|(_, value)| remove_ignored(value, found)),
        Value::Empty | Value::Refused | Value::Text(_) => {}
    }
}

fn warn_ignored(places: Vec<Place>, diagnostics: &mut Diagnostics) {
    let Some(first) = places.first() else { return };
    let (verb, object) = if places.len() == 1 { ("has", "it") } else { ("have", "them") };
    let names = join_all(places.iter().map(|place| &place.path));
    let place = Place { line: first.line, path: String::new() };
    diagnostics
        .add_warning_at(&place, format!("{names} {verb} no effect any more. Remove {object}"));
}
