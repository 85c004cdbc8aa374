//! Where HAProxy listened.

use super::proxy::Proxy;
use crate::sockets::{CANNOT_LISTEN, parse_listen};
use crate::source::{Statement, take_all};
use std::collections::BTreeSet;
use std::net::IpAddr;

/// One address and port of a `frontend`.
pub struct Listener<'a> {
    /// Its `bind`, or the section if the address is beside its name, as in old files.
    line: &'a Statement,
    pub address: Option<IpAddr>,
    pub port: u16,
}

impl<'a> Listener<'a> {
    /// Returns a parameter of its `bind`.
    pub fn parameter(&self, name: &str) -> Option<&'a Statement> {
        self.line.block.iter().find(|parameter| self.line.is("bind") && parameter.is(name))
    }
}

/// Returns each address and port once.
pub fn list_listeners<'a>(front: &Proxy<'a>) -> Vec<Listener<'a>> {
    let beside_name = (front.section, front.section.word(2));
    let beside_name = Some(beside_name).filter(|(_, text)| *text != "from");
    let binds = take_all(&front.section.block, "bind").into_iter().map(|bind| (bind, bind.word(1)));
    let tcp_prefix = regex!("^(ip|ipv[46]|(mp)?tcp[46]?)@");
    let mut listeners = Vec::new();
    for (line, text) in beside_name.into_iter().chain(binds) {
        for text in text.split(',').filter(|text| !text.is_empty()) {
            match parse_listen(&tcp_prefix.replace(text, "")) {
                Some((address, ports)) => {
                    listeners.extend(ports.map(|port| Listener { line, address, port }))
                }
                None => line.lost(CANNOT_LISTEN),
            }
        }
    }
    // One load balancer hears IPv4 and IPv6. If it listens on all addresses, it includes the others.
    let everywhere: Vec<_> =
        listeners.iter().filter(|one| one.address.is_none()).map(|one| one.port).collect();
    let mut seen = BTreeSet::new();
    listeners.retain(|&Listener { address, port, .. }| {
        (address.is_none() || !everywhere.contains(&port)) && seen.insert((address, port))
    });
    listeners
}
