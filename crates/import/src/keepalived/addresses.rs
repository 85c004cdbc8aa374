//! Reads `vrrp_instance` and `vrrp_sync_group`: VIPs, and which of them move together.

use super::nodes::{self, Neighbours};
use super::{Machine, global_setting, parse_address};
use crate::output::{Config, UNKNOWN_ADDRESS, Vip};
use crate::source::{Statement, find_all, take_all};
use kube_vip_config::{MAX_VIPS, values};
use std::net::IpAddr;

/// A `vrrp_instance` of one machine.
pub struct Instance<'a> {
    /// Position of the machine, its node address, and all its statements.
    pub machine: usize,
    pub own: Option<IpAddr>,
    pub file: &'a [Statement],
    pub statement: &'a Statement,
    pub sync_group: Option<&'a Statement>,
    pub is_first_member: bool,
    /// Position of its first address in [`Config::vips`].
    pub vip: usize,
}

/// Adds the VIPs and the nodes of all machines.
pub fn read<'a>(machines: &'a [Machine], config: &mut Config) -> Vec<Instance<'a>> {
    let found = machines.iter().enumerate().flat_map(|(n, machine)| {
        take_all(&machine.statements, "vrrp_instance")
            .into_iter()
            .map(move |statement| (n, statement))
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
            statement.lost(&format!("There can only be {MAX_VIPS} VIPs."));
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
        sync_group.inspect(|group| group.used());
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
            _ => config.notes.push(format!("On one of the machines, {vip} was on {interface}. Give the interfaces the same name on all machines.")),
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
    let has_it =
        |group: &&Statement| group.take_list("group").iter().any(|line| line.has_word(name));
    find_all(file, "vrrp_sync_group").into_iter().find(has_it)
}

/// Reads the addresses of an instance. If none can be read, returns one that has to be filled in.
fn read_vips(instance: &Statement, interface: Option<&str>) -> Vec<Vip> {
    let own = read_neighbours(instance, 0).own;
    let mut vips = Vec::new();
    for entry in ["virtual_ipaddress", "virtual_ipaddress_excluded"]
        .map(|name| instance.take_list(name))
        .concat()
    {
        let Some(address) = parse_address(entry.name()) else {
            entry.lost("This isn't an IP address. Write the VIP under `vip`.");
            continue;
        };
        let mut vip = Vip::new(address);
        let device = entry.words.iter().position(|word| word == "dev").map(|at| entry.word(at + 1));
        // On `lo`, nobody could be told that the VIP has moved.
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

fn read_neighbours(instance: &Statement, machine: usize) -> Neighbours {
    let own = instance.take("unicast_src_ip").or(instance.take("mcast_src_ip"));
    let read = |entry: &Statement| entry.read_value(|_| parse_address(entry.name()));
    let peers = instance.take_list("unicast_peer").into_iter().filter_map(read).collect();
    Neighbours { machine, own: own.and_then(|own| own.read_value(parse_address)), peers }
}
