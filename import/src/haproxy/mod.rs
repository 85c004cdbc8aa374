//! Reads haproxy.cfg.
//!
//! ```text
//! lines ▶ sections ─ proxy ▶ what applies to each ─ balancers, checks ▶ load balancers
//! ```

mod balancers; // makes load balancers of `frontend` and `listen`
mod checks; // how servers are checked
mod limits; // rules that refused some clients
mod lines; // splits the file
mod listeners; // ports and addresses
mod proxy; // sections with what they inherit
mod rows; // what becomes of each statement
#[cfg(test)]
mod tests;

pub(crate) use rows::ROWS;

use crate::output::Config;
use crate::replaced::OldBalancer;
use crate::sockets::parse_target;
use crate::source::{SourceFile, Statement};
use crate::table::{self, Fate};
use std::net::IpAddr;

/// Reads all files together, as HAProxy does, and adds what they mean to `config`.
pub(crate) fn read(files: &[SourceFile], config: &mut Config) -> (Vec<Statement>, OldBalancer) {
    let mut variables = lines::Variables::default();
    let parse = |file| lines::parse(file, &mut variables);
    let sections: Vec<Statement> = files.iter().flat_map(parse).collect();
    let proxies = proxy::list(&sections);
    let fronts = proxies.iter().filter(|proxy| proxy.section.name() != "backend");
    let balancers: Vec<_> = fronts.flat_map(|front| balancers::read(front, &proxies)).collect();
    let mut backends = balancers.iter().flat_map(|balancer| &balancer.backends);
    let uses_names = backends.any(|backend| backend.host.parse::<IpAddr>().is_err());
    let listeners = proxies.iter().flat_map(listeners::list_listeners);
    let ports = listeners.map(|listener| listener.port).collect();
    let has_rules = proxies.iter().any(|front| balancers::loses_rules(front, &proxies));
    let still_needed = has_rules.then_some("If you need the rules of `use_backend`, keep haproxy for their ports, and remove the load balancers for these ports here.");
    let old = OldBalancer {
        name: "haproxy",
        ports,
        balancers: config.add_balancers(balancers),
        still_needed,
    };
    for section in &sections {
        match section.name() {
            "peers" => read_nodes(section, config),
            "defaults" => leave_out_rest(section),
            "backend" if section.fate().is_none() => {
                section.not_needed("No load balancer uses it.")
            }
            "resolvers" if uses_names && section.take("nameserver").is_some() => {
                section.impossible("Names are looked up with the name servers of the machine. They must know the names of the servers, too.");
            }
            _ => {}
        }
    }
    (sections, old)
}

/// HAProxy's peers are the machines that share the address.
fn read_nodes(section: &Statement, config: &mut Config) {
    section.done();
    for line in &section.block {
        let address = parse_target(line.word(2)).host.parse::<IpAddr>();
        match (line.name(), address) {
            ("peer" | "server", Ok(address))
                if !address.is_loopback() && !address.is_unspecified() =>
            {
                line.done();
                config.add_node(address, Some(line.word(1).to_owned()));
            }
            _ => line.not_needed("The entries of `nodes` only need a name and an address."),
        }
    }
}

/// Settings in `defaults` can be there for nothing.
pub(super) fn leave_out_rest(section: &Statement) {
    for line in section.block.iter().filter(|line| line.fate().is_none()) {
        let row = table::find(ROWS, section.name(), &line.words);
        let http = table::find(ROWS, rows::HTTP, &line.words);
        if row.or(http).is_some_and(|row| row.fate == Fate::Translated || row.section == rows::HTTP)
        {
            line.not_needed("No load balancer uses it.");
        }
    }
}
