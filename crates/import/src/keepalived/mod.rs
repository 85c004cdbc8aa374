//! Reads keepalived.conf.
//!
//! Each machine of a group has its own file, and priorities in it that only mean something together
//! with those of the others. The readers therefore collect [`Machine`]s first, and then make one
//! configuration for all of them.

mod addresses; // vrrp_instance: VIPs
mod clients; // curl, dig and the like, as built-in checks
mod hooks; // notify_*: programs that run when an address moves
mod lines; // includes, variables, conditions and lists
mod nodes; // which machines there are, and which of them is preferred
mod programs; // scripts, and what they ask for
mod rows; // what to say about statements that aren't converted
mod servers; // virtual_server: load balancers
mod statements;
mod tracking; // track_*: what an address needs // blocks and words

use crate::output::{Balancer, Config};
use crate::replaced::OldBalancer;
use crate::source::{SourceFile, Statement, find_all, take_all};
use addresses::Instance;
use lines::LineReader;
use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

pub use rows::ROWS;

/// Maximum number of machines that one file may describe with `@name` lines.
const MAX_HOSTS: usize = 16;

/// The configuration of one machine.
pub struct Machine {
    /// Its name in `@name` lines.
    name: Option<String>,
    pub statements: Vec<Statement>,
}

/// Adds the nodes, addresses and load balancers of the machines to the configuration.
pub fn read<'a>(machines: &'a [Machine], config: &mut Config) -> Vec<Instance<'a>> {
    for balancer in machines.iter().flat_map(|machine| servers::read(&machine.statements)) {
        let is_same = |other: &&Balancer| other.name == balancer.name && other.udp == balancer.udp;
        match config.balancers.iter().find(is_same) {
            None => config.balancers.push(balancer),
            Some(first) if *first == balancer => {}
            Some(first) => config.notes.push(format!("{}: Only the first `virtual_server` for this port is converted. A later one has other servers or settings.", first.name)),
        }
    }
    addresses::read(machines, config)
}

/// Adds what each address prefers, runs and follows. That depends on the rest of the configuration, so
/// it comes last. `replaced` are the programs that don't run any more.
pub fn read_services(instances: &[Instance<'_>], replaced: &[&OldBalancer], config: &mut Config) {
    // The addresses of an instance arrive together, so its programs run with the first one.
    for n in 0..config.vips.len() {
        let own: Vec<_> = instances.iter().filter(|instance| instance.vip == n).collect();
        config.vips[n].hooks = hooks::read(&own, replaced);
    }
    // All addresses of a group move together, so they prefer and follow the same.
    for group in config.vips.iter().map(|vip| vip.group.clone()).collect::<BTreeSet<_>>() {
        let vips: Vec<_> = config.vips.iter().filter(|vip| vip.group == group).collect();
        let members: Vec<_> =
            instances.iter().filter(|one| config.vips[one.vip].group == group).collect();
        let prefer = nodes::read_preferred(&members, instances, &config.nodes);
        let health_check = tracking::read(&members, &vips, replaced);
        for vip in config.vips.iter_mut().filter(|vip| vip.group == group) {
            (vip.prefer, vip.health_check) = (prefer.clone(), health_check.clone());
        }
    }
}

/// Finds out which files belong to which machine.
pub fn read_machines(files: &[SourceFile]) -> Vec<Machine> {
    let mut machines: Vec<Machine> = Vec::new();
    let mut included = BTreeSet::new();
    for file in files {
        if included.contains(&lines::real_path(&file.name)) {
            continue;
        }
        let mut reader = LineReader::read(file, None);
        included.append(&mut reader.included);
        let mut names: Vec<_> = reader.hosts.iter().take(MAX_HOSTS).cloned().collect();
        if names.is_empty() {
            let statements = statements::parse(reader.lines);
            let addresses = shared_addresses(&statements);
            match machines.last_mut() {
                // Two machines share an address. Otherwise, this is another part of the same file.
                Some(last) if addresses.is_disjoint(&shared_addresses(&last.statements)) => {
                    last.statements.extend(statements);
                }
                _ => machines.push(Machine { name: None, statements }),
            }
            continue;
        }
        // The file describes all machines. If it names only one, the others have no name.
        if names.len() == 1 {
            names.push(String::new());
        }
        for name in names {
            let statements = statements::parse(LineReader::read(file, Some(&name)).lines);
            machines.push(Machine { name: Some(name).filter(|name| !name.is_empty()), statements });
        }
    }
    machines
}

/// Returns the first words in all `virtual_ipaddress` blocks.
fn shared_addresses(statements: &[Statement]) -> BTreeSet<String> {
    let instances = find_all(statements, "vrrp_instance").into_iter();
    let addresses = instances.flat_map(|instance| instance.take_list("virtual_ipaddress"));
    addresses.map(|address| address.name().to_owned()).collect()
}

/// Parses an address with or without a prefix length.
fn parse_address(text: &str) -> Option<IpAddr> {
    text.split('/').next()?.parse().ok()
}

/// Parses seconds, which may have a fraction.
fn parse_seconds(text: &str) -> Option<Duration> {
    let seconds = text.parse::<f64>().ok()?;
    let millis = (seconds * 1000.0).ceil();
    (0.0..1e12).contains(&millis).then(|| Duration::from_millis(millis as u64))
}

/// Returns a setting in `global_defs`.
fn global_setting<'a>(statements: &'a [Statement], name: &str) -> Option<&'a Statement> {
    take_all(statements, "global_defs").into_iter().filter_map(|defs| defs.take(name)).last()
}

/// Returns the user as whom programs ran, unless that was a user without privileges.
fn default_user(statements: &[Statement]) -> Option<&str> {
    // Then keepalived runs programs as its own user, or not at all.
    let is_secure = global_setting(statements, "enable_script_security").is_some();
    let user = global_setting(statements, "script_user").map(|user| user.word(1));
    user.filter(|user| !user.is_empty()).or((!is_secure).then_some("root"))
}
