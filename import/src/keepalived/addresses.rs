//! Reads `vrrp_instance` and `vrrp_sync_group`: shared addresses, and which of them move together.

use super::nodes::{self, Candidate, Neighbours};
use super::{Machine, global_setting, parse_address, read_value};
use crate::output::{Config, UNKNOWN_ADDRESS, Vip};
use crate::source::Statement;
use kube_vip_config::{MAX_VIPS, values};
use std::net::IpAddr;

/// A `vrrp_instance` of one machine.
pub struct Instance<'a> {
    /// Position of the machine, its own address, and all its statements.
    pub machine: usize,
    pub own: Option<IpAddr>,
    pub file: &'a [Statement],
    pub statement: &'a Statement,
    pub sync_group: Option<&'a Statement>,
    pub is_first_member: bool,
    /// Position of its first address in [`Config::vips`].
    pub vip: usize,
}

/// Adds the shared addresses and the nodes of all machines.
pub fn read<'a>(machines: &'a [Machine], config: &mut Config) -> Vec<Instance<'a>> {
    let found = machines.iter().enumerate().flat_map(|(n, machine)| {
        let all = machine.statements.iter().filter(|one| one.name() == "vrrp_instance");
        all.map(move |statement| (n, statement))
    });
    let neighbours: Vec<_> = found.clone().map(|(n, one)| read_neighbours(one, n)).collect();
    let names: Vec<_> = machines.iter().map(|machine| machine.name.as_deref()).collect();
    let own = nodes::list_nodes(&neighbours, &names, config);
    let mut instances: Vec<Instance<'_>> = Vec::new();
    let mut other_interfaces = Vec::new();
    for (machine, statement) in found {
        let (file, own) = (&machines[machine].statements[..], own[machine]);
        let interface = statement.take("interface").or(global_setting(file, "default_interface"));
        let vips = read_vips(statement, interface.map(|line| line.word(1)));
        // The same address in the files of several machines is one address.
        let find = |all: &[Vip], vip: &Vip| {
            all.iter()
                .position(|other| other.address == vip.address && vip.address != UNKNOWN_ADDRESS)
        };
        let known = vips.iter().filter_map(|vip| find(&config.vips, vip));
        if config.vips.len() + vips.len() - known.clone().count() > MAX_VIPS {
            statement.impossible(format!("There can only be {MAX_VIPS} shared addresses."));
            continue;
        }
        let known = known.min();
        let sync_group = find_sync_group(file, statement.word(1));
        let is_member = |other: &&Instance<'_>| {
            other.sync_group.zip(sync_group).is_some_and(|(a, b)| std::ptr::eq(a, b))
        };
        let member = instances.iter().find(is_member).map(|member| member.vip);
        let group = match known.or(member) {
            Some(position) => config.vips[position].group.clone(),
            None => name_group(sync_group.unwrap_or(statement).word(1), &config.vips),
        };
        if member.is_some_and(|member| config.vips[member].group != group) {
            statement
                .changed("It isn't in the `group` of the others, because the first file had none.");
        }
        let (vip, is_first_member) = (known.unwrap_or(config.vips.len()), member.is_none());
        for new in vips {
            match find(&config.vips, &new) {
                None => config.vips.push(Vip { group: group.clone(), ..new }),
                Some(n) if config.vips[n].interface == new.interface => {}
                Some(_) => {
                    other_interfaces.extend(new.interface.map(|name| (new.address, own, name)))
                }
            }
        }
        for source in sync_group.into_iter().chain([statement]) {
            source.done();
            source.write_notes_to(&config.vips[vip].notes);
        }
        instances.push(Instance {
            machine,
            own,
            file,
            statement,
            sync_group,
            is_first_member,
            vip,
        });
    }
    let has_one_interface = config.vips.iter().all(|vip| vip.interface == config.vips[0].interface);
    for (vip, own, interface) in other_interfaces {
        match config.nodes.iter_mut().find(|node| Some(node.address) == own) {
            Some(node) if has_one_interface => node.interface = Some(interface),
            _ => config.notes.add(format!("On one of the machines, {vip} was on {interface}. Give the interfaces the same name on all machines.")),
        }
    }
    instances
}

/// Returns a name that no other group has.
fn name_group(name: &str, vips: &[Vip]) -> String {
    let is_used = name.is_empty() || vips.iter().any(|vip| vip.group == name);
    if is_used { format!("{name}{}", vips.len() + 1) } else { name.to_owned() }
}

/// Finds the `vrrp_sync_group` of the instance with this name.
fn find_sync_group<'a>(file: &'a [Statement], name: &str) -> Option<&'a Statement> {
    file.iter().filter(|one| one.name() == "vrrp_sync_group").find(|group| {
        let members = group.take_all("group").flat_map(|list| &list.block);
        members
            .filter(|line| line.words.iter().any(|word| word == name))
            .map(Statement::done)
            .count()
            > 0
    })
}

/// Returns the nodes that the addresses of a group prefer. `members` are its instances among `all`.
pub fn read_preferred(
    members: &[&Instance<'_>],
    all: &[Instance<'_>],
    config: &Config,
) -> Vec<IpAddr> {
    let mut candidates: Vec<Candidate<'_>> = Vec::new();
    // The first instance of each machine speaks for the others.
    for same_machine in members.chunk_by(|a, b| a.machine == b.machine) {
        let mut own = same_machine.iter().map(|instance| read_candidate(instance));
        let Some(mut candidate) = own.next() else { continue };
        own.for_each(|other| candidate.nopreempt = candidate.nopreempt.or(other.nopreempt));
        candidate.has_better = all.iter().any(|other| {
            other.machine == same_machine[0].machine
                && read_candidate(other).priority > candidate.priority
        });
        candidates.push(candidate);
    }
    let nodes: Vec<_> = config.nodes.iter().map(|node| node.address).collect();
    nodes::preferred_nodes(&candidates, &nodes)
}

/// Reads the addresses of an instance. If none can be read, returns one that has to be filled in.
fn read_vips(instance: &Statement, interface: Option<&str>) -> Vec<Vip> {
    let own = read_neighbours(instance, 0).own;
    let mut vips = Vec::new();
    let lists = ["virtual_ipaddress", "virtual_ipaddress_excluded"];
    for entry in lists.iter().flat_map(|name| instance.take_all(name)).flat_map(|list| &list.block)
    {
        let Some(address) = parse_address(entry.name()) else {
            entry.impossible("This isn't an IP address. Write the shared address under `vip`.");
            continue;
        };
        entry.done();
        let mut vip = Vip::new(address);
        let device = entry.words.iter().position(|word| word == "dev").map(|at| entry.word(at + 1));
        // On `lo`, nobody could be told that the address has moved.
        vip.interface = device
            .filter(|name| *name != "lo")
            .or(interface)
            .map(|name| name.split(':').next().unwrap_or(name).to_owned());
        if let Ok(network) = values::parse_vip(entry.name())
            && entry.name().contains('/')
            && (device.is_some() && device != interface
                || own.is_some_and(|own| {
                    own.is_ipv4() == address.is_ipv4() && !network.contains(&own)
                }))
        {
            vip.prefix_len = Some(network.prefix_len());
        }
        vips.push(vip);
    }
    if vips.is_empty() {
        vips.push(Vip { interface: interface.map(str::to_owned), ..Vip::new(UNKNOWN_ADDRESS) });
    }
    vips
}

fn read_neighbours(instance: &Statement, machine: usize) -> Neighbours<'_> {
    let own = instance.take("unicast_src_ip").or(instance.take("mcast_src_ip"));
    let entries = instance.take_all("unicast_peer").flat_map(|list| &list.block);
    let peers = entries.filter_map(|entry| match parse_address(entry.name()) {
        Some(address) => {
            entry.done();
            Some((address, entry))
        }
        None => {
            entry.impossible(
                "This isn't an IP address. Write the machine's own address under `nodes`.",
            );
            None
        }
    });
    Neighbours { machine, own: read_value(own, parse_address), peers: peers.collect() }
}

fn read_candidate<'a>(&Instance { statement: instance, own, .. }: &Instance<'a>) -> Candidate<'a> {
    let (state, priority) = (instance.take("state"), instance.take("priority"));
    Candidate {
        own,
        priority: read_value(priority, |text| text.parse().ok()).unwrap_or(100),
        is_master: state.is_some_and(|state| state.word(1) == "MASTER"),
        has_better: false,
        nopreempt: instance.take("nopreempt"),
        statement: priority.or(state).unwrap_or(instance),
    }
}
