//! Translates where a load balancer listens, its backends, and `addPeersAsBackends`.

use super::items_of;
use super::nodes::read_nodes;
use crate::diagnostics::Diagnostics;
use crate::schema::balancer::Listen;
use crate::schema::hosts::{self, ServerAddress};
use crate::schema::key::parse_choice;
use crate::schema::limits;
use crate::schema::validators::parse_switch;
use crate::tree::{Entry, Value};
use crate::types::BindAddress;
use std::net::{IpAddr, SocketAddr};

/// The keys that `listen` has replaced.
pub(super) const LISTEN_PARTS: [&str; 3] = ["port", "type", "bindToVip"];
const PORT_HINT: &str = "now belongs in the backend's address, e.g. 192.168.0.70:8080";

pub(super) fn translate_all(root: &mut Entry, diagnostics: &mut Diagnostics) {
    let add_nodes = root.take("addPeersAsBackends", diagnostics);
    let add_nodes = add_nodes.filter(|it| it.parse(diagnostics, parse_switch) == Some(true));
    let nodes = root.get("nodes").map(Entry::items).unwrap_or_default();
    let servers: Vec<IpAddr> =
        read_nodes(&nodes).filter(|node| !node.witness).filter_map(|node| node.ip()).collect();
    if let Some(key) = &add_nodes
        && root.get("loadBalancers").is_none_or(|list| list.items().is_empty())
    {
        diagnostics.add_warning_at(&key.place, "has no effect, because there are no loadBalancers");
    }
    for balancer in items_of(root, "loadBalancers") {
        join_listen(balancer, diagnostics);
        let backend_port = take_port(balancer, "backendPort", diagnostics);
        translate_backends(balancer, backend_port, diagnostics);
        let port = backend_port.or(read_listen(balancer).map(|listen| listen.port.port));
        if let Some((key, port)) = add_nodes.as_ref().zip(port) {
            add_backends(balancer, key, &servers, port);
        }
    }
}

fn read_listen(balancer: &Entry) -> Option<Listen> {
    Listen::parse(balancer.get("listen")?.text()?).ok()
}

/// Replaces [`LISTEN_PARTS`] by `listen`. If they are flags, they change that part of the file's.
fn join_listen(balancer: &mut Entry, diagnostics: &mut Diagnostics) {
    let parts = LISTEN_PARTS.map(|key| balancer.take(key, diagnostics));
    if let Some(listen) = balancer.get("listen") {
        for part in parts.iter().flatten().filter(|part| part.place.line.is_some()) {
            let text = format!("can't be combined with {}, which replaces it", listen.place);
            diagnostics.add_problem_at(&part.place, text);
        }
    }
    let [port, protocol, on_vips] = parts;
    let is_udp = |text: &str| parse_choice(text, &[("tcp", false), ("http", false), ("udp", true)]);
    let number = port.as_ref().map(|it| it.parse(diagnostics, |it| limits::PORT.parse_number(it)));
    let is_udp = protocol.and_then(|it| it.parse(diagnostics, is_udp));
    let on_vips = on_vips.and_then(|it| it.parse(diagnostics, parse_switch));

    let old = read_listen(balancer);
    let bind = match on_vips {
        Some(true) => BindAddress::Vips,
        Some(false) => BindAddress::All,
        None => old.map_or(BindAddress::All, |old| old.bind),
    };
    let is_udp = is_udp.unwrap_or(old.is_some_and(|old| old.port.is_udp));
    let number = number.unwrap_or(old.map(|old| old.port.port));
    let listen = number.map(|port| Listen::new(bind, port, is_udp));
    if let Some((port, listen)) = port.as_ref().zip(listen) {
        let value = crate::quote_yaml(&listen.to_string());
        let hint = format!("write `listen: {value}` instead of port, type and bindToVip");
        diagnostics.add_hint(&port.place, &hint);
    }
    let place = port.as_ref().or(balancer.get("listen"));
    let entry = match listen {
        Some(listen) => place.map(|place| place.with_text(listen)),
        None => port.map(|port| port.with(Value::Refused)),
    };
    if let Some(entry) = entry {
        balancer.set("listen", entry);
    }
}

/// Removes a key with the port of backends. 0 means that it isn't set.
fn take_port(section: &mut Entry, key: &str, diagnostics: &mut Diagnostics) -> Option<u16> {
    let port = section.take(key, diagnostics).filter(|port| port.text() != Some("0"))?;
    diagnostics.add_hint(&port.place, PORT_HINT);
    port.parse(diagnostics, |text| limits::PORT.parse_number(text))
}

fn translate_backends(
    balancer: &mut Entry,
    backend_port: Option<u16>,
    diagnostics: &mut Diagnostics,
) {
    if let Some(list) = balancer.get("backends") {
        let mut backends = list.items();
        backends.iter_mut().for_each(|it| translate_backend(it, backend_port, diagnostics));
        balancer.set("backends", list.with(Value::List(backends)));
    }
}

/// Moves `url`, `port` and the balancer's `backendPort` into the address.
fn translate_backend(
    backend: &mut Entry,
    backend_port: Option<u16>,
    diagnostics: &mut Diagnostics,
) {
    let has_text = |entry: &Entry| entry.text() != Some("");
    let urls = ["url", "rawURL"].map(|key| backend.take(key, diagnostics));
    let url = urls.into_iter().flatten().find(has_text);
    let port_place = backend.get("port").map(|port| port.place.clone());
    let own_port = take_port(backend, "port", diagnostics);
    if let Some(url) = url.filter(|_| !backend.get("address").is_some_and(has_text)) {
        diagnostics.add_hint(&url.place, "write `address: HOST:PORT` instead");
        backend.set("address", url);
    }
    let address = if backend.text().is_some() { Some(backend) } else { backend.get_mut("address") };
    let Some(address) = address.filter(|address| address.text().is_some()) else { return };
    let is_url = address.text().is_some_and(|text| text.contains("://"));
    let parse = if is_url { hosts::parse_url } else { hosts::parse_server };
    let Some(server) = address.parse(diagnostics, parse) else {
        address.value = Value::Refused;
        return;
    };
    if let (Some(own), Some(other), Some(place)) = (own_port, server.port, port_place)
        && own != other
        && !is_url
    {
        let text = format!("{own} contradicts port {other} in the address. Remove one of them");
        diagnostics.add_problem_at(&place, text);
    }
    if let Some(port) = own_port.or(server.port).or(backend_port) {
        *address = address.with_text(ServerAddress { port: Some(port), ..server }.target(port));
    }
}

/// `addPeersAsBackends`, which is `key`: adds each of the servers that isn't listed yet.
fn add_backends(balancer: &mut Entry, key: &Entry, servers: &[IpAddr], port: u16) {
    let list = balancer.get("backends");
    let mut backends = list.map(Entry::items).unwrap_or_default();
    let read = |backend: &Entry| {
        let text = backend.get("address").unwrap_or(backend).text()?;
        hosts::parse_server(text).ok()?.target(port).address()
    };
    let mut listed: Vec<SocketAddr> = backends.iter().filter_map(read).collect();
    for address in servers.iter().map(|ip| SocketAddr::new(*ip, port)) {
        if !listed.contains(&address) {
            listed.push(address);
            backends.push(key.with_text(address));
        }
    }
    let place = list.map_or_else(|| balancer.place.of_key("backends"), |list| list.place.clone());
    balancer.set("backends", Entry { place, value: Value::List(backends) });
}
