//! Translates the keys of the Go program of 2020 into today's.
//!
//! Each move of a value is recorded, so that messages name the key as the user wrote it.

use crate::diagnostics::{ConfigProblem, Diagnostics, Places, item_path, key_path};
use crate::schema::hosts::{self, Listen, ServerAddress};
use crate::schema::limits;
use crate::schema::read::{Parser, parse_text};
use crate::schema::validators::parse_switch;
use crate::{BindAddress, InvalidValue};
use kube_vip_common::text::join_all;
use serde_json::{Value, json};
use std::net::{IpAddr, SocketAddr};

/// The keys that `nodes` has replaced.
pub(crate) const NODE_KEYS: [&str; 3] = ["singleNode", "localPeer", "remotePeers"];
/// The Go program read these keys in any case, and wrote them with capitals.
const KEYS: &str = "singleNode localPeer remotePeers id address port vip interface addPeersAsBackends \
    loadBalancers name type bindToVip backendPort backends url rawURL";
/// Its other keys, which this program doesn't need.
const IGNORED_KEYS: &str = "gratuitousARP startAsLeader enableLeaderElection enableLoadBalancer \
    enablePacket packetAPIKey packetProject enableBGP bgpConfig bgpPeerConfig vipCIDR leaseDuration \
    renewDeadline retryPeriod parsedURL omitempty";

/// Spells the keys of the Go program in one way, and removes those that have no value or no effect.
///
/// # Errors
/// A key is there in two spellings.
pub(crate) fn normalize(
    root: &mut Value,
    diagnostics: &mut Diagnostics,
) -> Result<(), ConfigProblem> {
    let mut ignored = Vec::new();
    normalize_value(root, "", &mut ignored, &mut diagnostics.places)?;
    if let Some((first, others)) = ignored.split_first() {
        let text = match others {
            [] => "isn't needed any more. Remove it".to_owned(),
            _ => {
                format!("isn't needed any more, and neither is {}. Remove them", join_all(others))
            }
        };
        diagnostics.add_warning(first, text);
    }
    Ok(())
}

fn normalize_value(
    value: &mut Value,
    path: &str,
    ignored: &mut Vec<String>,
    places: &mut Places,
) -> Result<(), ConfigProblem> {
    for (n, item) in items_mut(value) {
        normalize_value(item, &item_path(path, n), ignored, places)?;
    }
    let Some(keys) = value.as_object_mut() else { return Ok(()) };
    for (written, mut value) in std::mem::take(keys) {
        let find =
            |all: &'static str| all.split(' ').find(|key| key.eq_ignore_ascii_case(&written));
        let written_path = key_path(path, &written);
        if find(IGNORED_KEYS).is_some() {
            ignored.extend((!value.is_null()).then_some(written_path));
            continue;
        }
        let key = match find(KEYS) {
            Some(_) if value.is_null() => continue,
            known => known.unwrap_or(&written),
        };
        if keys.contains_key(key) {
            return Err(places.problem(&written_path, "is there twice. Remove one of the two"));
        } else if key != written {
            places.record_move(&written_path, &key_path(path, key));
        }
        normalize_value(&mut value, &key_path(path, key), ignored, places)?;
        keys.insert(key.to_owned(), value);
    }
    Ok(())
}

/// What the old keys say about this machine, and `nodes` can't.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LocalNode {
    /// `localPeer`: it is the first in `nodes`.
    pub is_first: bool,
    /// `singleNode: true`: it talks to no other node, even if it has a node address.
    pub is_single: bool,
}

/// Rewrites a file whose short forms are expanded.
///
/// # Errors
/// The first old key that is invalid, or contradicts another key.
pub(crate) fn translate(
    root: &mut Value,
    diagnostics: &mut Diagnostics,
) -> Result<LocalNode, ConfigProblem> {
    let is_first = root.get("localPeer").is_some();
    let is_single = take(root, "", "singleNode", parse_switch, &diagnostics.places)? == Some(true);
    join_nodes(root, is_single, diagnostics)?;
    let places = &mut diagnostics.places;
    let mut servers = Vec::new();
    for (n, node) in root.get_mut("nodes").into_iter().flat_map(items_mut) {
        move_node_port(node, &item_path("nodes", n), places)?;
        let is_witness = node["witness"].as_str().is_some_and(|it| parse_switch(it) == Ok(true));
        let address = node["address"].as_str().and_then(|it| hosts::parse_node_address(it).ok());
        servers.extend(address.filter(|_| !is_witness).map(|address| address.ip()));
    }
    if take(root, "", "addPeersAsBackends", parse_switch, places)? != Some(true) {
        servers.clear();
    }
    for (n, balancer) in root.get_mut("loadBalancers").into_iter().flat_map(items_mut) {
        let path = item_path("loadBalancers", n);
        join_listen(balancer, &path, places)?;
        let port = take(balancer, &path, "backendPort", parse_optional_port, places)?.flatten();
        let list = key_path(&path, "backends");
        for (n, backend) in balancer.get_mut("backends").into_iter().flat_map(items_mut) {
            join_backend_address(backend, &item_path(&list, n), port, places)?;
        }
        let listen = balancer["listen"].as_str().and_then(|text| Listen::parse(text).ok());
        if let Some(port) = port.or(listen.map(|listen| listen.port.port)) {
            add_backends(balancer, &list, &servers, port, places);
        }
    }
    Ok(LocalNode { is_first, is_single })
}

/// Replaces [`NODE_KEYS`] by `nodes`. Refuses files in which several nodes could each take the
/// address without asking.
fn join_nodes(
    root: &mut Value,
    is_single: bool,
    diagnostics: &mut Diagnostics,
) -> Result<(), ConfigProblem> {
    let (local, remotes) = (remove(root, "localPeer"), remove(root, "remotePeers"));
    let refuse = |path, text: &str| Err(diagnostics.places.problem(path, text));
    if let Some(nodes) = root["nodes"].as_array() {
        return match &nodes[..] {
            _ if local.is_some() || remotes.is_some() => refuse(
                "nodes",
                "can't be combined with localPeer and remotePeers. Remove those two, and list all nodes here",
            ),
            [_, _, ..] if is_single => refuse(
                "nodes",
                "lists several nodes, but singleNode is true: each of them would take the VIP. Remove singleNode, or the other nodes",
            ),
            _ => Ok(()),
        };
    }
    let mut others = remotes.as_ref().and_then(Value::as_array).cloned().unwrap_or_default();
    match (&local, &others[..]) {
        (_, [_, ..]) if is_single => {
            // Samples from 2020 contain `remotePeers` even for a single node.
            let text = "has no effect, because singleNode is true: this node takes the VIP without asking them. If they run kube-vip too, remove singleNode";
            diagnostics.add_warning("remotePeers", text);
            others.clear();
        }
        (_, []) if is_single => {}
        (None, _) if remotes.is_none() => return Ok(()),
        (None, _) => {
            let text = "needs localPeer with this node's id and address. Or list all nodes in `nodes` instead";
            return refuse("remotePeers", text);
        }
        (Some(_), []) => {
            let text = "there is no other node. List them in remotePeers; if this is the only one, write its entry in `nodes` instead, e.g. `nodes: [pi1:192.168.0.1]`";
            return refuse("localPeer", text);
        }
        (Some(_), _) => {}
    }
    diagnostics.places.record_move(if is_single { "singleNode" } else { "remotePeers" }, "nodes");
    diagnostics.places.record_move("localPeer", "nodes[0]");
    for (n, other) in others.iter().enumerate() {
        let path = item_path("remotePeers", n);
        if other.get("witness").is_some() {
            let text = "has no effect here. Set it in that node's own file";
            diagnostics.add_warning(&key_path(&path, "witness"), text);
        }
        diagnostics.places.record_move(&path, &item_path("nodes", n + 1));
    }
    others.insert(0, local.unwrap_or_else(|| json!({"id": "single"})));
    root["nodes"] = others.into();
    Ok(())
}

fn move_node_port(node: &mut Value, path: &str, places: &Places) -> Result<(), ConfigProblem> {
    let Some(port) = take(node, path, "port", parse_port, places)? else { return Ok(()) };
    let address = node["address"].as_str().unwrap_or_default();
    if let Ok(ip) = address.trim_matches(['[', ']']).parse::<IpAddr>() {
        node["address"] = SocketAddr::new(ip, port).to_string().into();
    } else if address.parse::<SocketAddr>().is_ok() {
        return Err(places.problem(path, "has a port in its address already. Remove `port`"));
    }
    Ok(())
}

/// Replaces `port`, `type` and `bindToVip` by `listen`.
fn join_listen(balancer: &mut Value, path: &str, places: &mut Places) -> Result<(), ConfigProblem> {
    let port = take(balancer, path, "port", parse_port, places)?;
    let is_udp = take(balancer, path, "type", parse_type, places)?;
    let is_on_vips = take(balancer, path, "bindToVip", parse_switch, places)?;
    let listen_path = key_path(path, "listen");
    if balancer.get("listen").is_some() && (port, is_udp, is_on_vips) != (None, None, None) {
        let text =
            "can't be combined with port, type and bindToVip, which it replaces. Remove those";
        return Err(places.problem(&listen_path, text));
    }
    if let Some(port) = port {
        let bind = if is_on_vips == Some(true) { BindAddress::Vips } else { BindAddress::All };
        balancer["listen"] = Listen::new(bind, port, is_udp == Some(true)).to_string().into();
        places.record_move(&key_path(path, "port"), &listen_path);
    }
    Ok(())
}

/// Moves `url`, `port` and the load balancer's `backendPort` into the address, which may be a URL too.
fn join_backend_address(
    backend: &mut Value,
    path: &str,
    backend_port: Option<u16>,
    places: &Places,
) -> Result<(), ConfigProblem> {
    let own_port = take(backend, path, "port", parse_optional_port, places)?.flatten();
    let keys = ["address", "url", "rawURL"];
    let Some(key) = keys.into_iter().find(|key| backend.get(key).is_some_and(|it| it != "")) else {
        return Ok(());
    };
    let is_url = backend[key].as_str().is_some_and(|text| text.contains("://"));
    let parse = if is_url { hosts::parse_url } else { hosts::parse_server };
    let (written, server) = (backend[key].clone(), take(backend, path, key, parse, places)?);
    let port_in_address = server.as_ref().and_then(|server| server.port);
    if let Some((own, other)) = own_port.zip(port_in_address).filter(|(a, b)| a != b && !is_url) {
        let text = format!("{own} contradicts port {other} in the address. Remove one of them");
        return Err(places.problem(&key_path(path, "port"), text));
    }
    keys.iter().for_each(|key| drop(remove(backend, key)));
    backend["address"] = match server.zip(own_port.or(port_in_address).or(backend_port)) {
        Some((server, port)) => {
            ServerAddress { port: None, ..server }.target(port).to_string().into()
        }
        None => written,
    };
    Ok(())
}

/// `addPeersAsBackends`: adds each of the servers that isn't in the list at `path` yet.
fn add_backends(
    balancer: &mut Value,
    path: &str,
    servers: &[IpAddr],
    port: u16,
    places: &mut Places,
) {
    for address in servers.iter().map(|ip| SocketAddr::new(*ip, port)) {
        let mut backends = balancer["backends"].as_array().cloned().unwrap_or_default();
        let listed =
            backends.iter().filter_map(|it| hosts::parse_server(it["address"].as_str()?).ok());
        if listed.into_iter().all(|server| server.target(port).address() != Some(address)) {
            places.record_move("addPeersAsBackends", &item_path(path, backends.len()));
            backends.push(json!({"address": address.to_string()}));
            balancer["backends"] = backends.into();
        }
    }
}

fn items_mut(list: &mut Value) -> impl Iterator<Item = (usize, &mut Value)> {
    list.as_array_mut().into_iter().flatten().enumerate()
}

fn remove(section: &mut Value, key: &str) -> Option<Value> {
    section.as_object_mut()?.remove(key)
}

/// Removes a key from the section at `path`, and parses its value.
fn take<T>(
    section: &mut Value,
    path: &str,
    key: &str,
    parse: Parser<T>,
    places: &Places,
) -> Result<Option<T>, ConfigProblem> {
    let parsed = remove(section, key).map(|value| match value {
        Value::String(text) => parse_text(&text, parse),
        _ => Err("must be a single value, not a list or keys".to_owned()),
    });
    parsed.transpose().map_err(|text| places.problem(&key_path(path, key), text))
}

fn parse_port(text: &str) -> Result<u16, InvalidValue> {
    limits::PORT.parse_number(text)
}

/// 0 means that the port isn't set.
fn parse_optional_port(text: &str) -> Result<Option<u16>, InvalidValue> {
    (text != "0").then(|| parse_port(text)).transpose()
}

/// Returns true for UDP.
fn parse_type(text: &str) -> Result<bool, InvalidValue> {
    match &*text.to_ascii_lowercase() {
        "tcp" | "http" => Ok(false),
        "udp" => Ok(true),
        _ => Err("is not one of tcp, http, udp".into()),
    }
}
