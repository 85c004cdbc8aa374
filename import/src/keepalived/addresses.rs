//! Reads `vrrp_instance` and `vrrp_sync_group`: shared addresses, what they follow, and their programs.

use super::hooks;
use super::nodes::{self, Candidate, Neighbours};
use super::programs::{self, Need, TrackedCheck};
use super::statements::{Quotes, split_words};
use super::{Machine, default_user, named, parse_address, parse_seconds, read_value};
use crate::outcome::Notes;
use crate::output::{Config, Pace, UNKNOWN_ADDRESS, Vip};
use crate::source::Statement;
use std::collections::BTreeMap;
use std::net::IpAddr;

/// A `vrrp_instance` and its addresses.
struct Instance<'a> {
    statement: &'a Statement,
    vips: Vec<Vip>,
}

/// Adds the shared addresses and the nodes of all machines.
pub fn read(machines: &[Machine], config: &mut Config) {
    // Comments about an address are at one place, whichever file they come from.
    let mut notes = BTreeMap::new();
    let mut instances: Vec<(usize, Instance<'_>)> = Vec::new();
    for (n, machine) in machines.iter().enumerate() {
        instances.extend(
            read_instances(&machine.statements, &mut notes).into_iter().map(|one| (n, one)),
        );
    }
    let neighbours: Vec<_> = instances
        .iter()
        .map(|(machine, instance)| read_neighbours(instance.statement, *machine))
        .collect();
    let names: Vec<_> = machines.iter().map(|machine| machine.name.as_deref()).collect();
    let own = nodes::list_nodes(&neighbours, &names, config);
    let all_nodes: Vec<IpAddr> = config.nodes.iter().map(|node| node.address).collect();

    // The same address in the files of several machines is one address.
    let mut vips: Vec<(Vip, Vec<Candidate<'_>>)> = Vec::new();
    let mut other_interfaces = Vec::new();
    for (machine, instance) in &instances {
        for vip in &instance.vips {
            let mut candidate = read_candidate(instance.statement, own[*machine]);
            candidate.has_better = instances.iter().any(|(other, instance)| {
                other == machine
                    && read_candidate(instance.statement, None).priority > candidate.priority
            });
            let Some((first, candidates)) = vips
                .iter_mut()
                .find(|(other, _)| other.address == vip.address && vip.address != UNKNOWN_ADDRESS)
            else {
                vips.push((vip.clone(), vec![candidate]));
                continue;
            };
            if (&first.follow, &first.hooks, &first.unit) != (&vip.follow, &vip.hooks, &vip.unit) {
                instance.statement.changed("Its scripts and programs differ from those of the first file, which are used on all machines.");
            }
            if let Some(interface) =
                vip.interface.clone().filter(|_| first.interface != vip.interface)
            {
                other_interfaces.push((vip.address, own[*machine], interface));
            }
            candidates.push(candidate);
        }
    }
    let has_one_interface = vips.iter().all(|(vip, _)| vip.interface == vips[0].0.interface);
    for (vip, own, interface) in other_interfaces {
        match config.nodes.iter_mut().find(|node| Some(node.address) == own) {
            Some(node) if has_one_interface => node.interface = Some(interface),
            _ => config.notes.add(format!("On one of the machines, {vip} was on {interface}. Give the interfaces the same name on all machines.")),
        }
    }
    for (mut vip, candidates) in vips {
        vip.prefer = nodes::preferred_nodes(vip.address, &candidates, &all_nodes);
        // Addresses that move together prefer the same nodes.
        if let Some(first) = config.vips.iter().find(|other| other.group == vip.group) {
            vip.prefer.clone_from(&first.prefer);
        }
        config.vips.push(vip);
    }
}

/// Reads all instances of a machine, with what their `vrrp_sync_group` adds.
fn read_instances<'a>(
    statements: &'a [Statement],
    all_notes: &mut BTreeMap<IpAddr, Notes>,
) -> Vec<Instance<'a>> {
    let user = default_user(statements);
    let usual_interface = statements
        .iter()
        .filter(|one| one.name() == "global_defs")
        .find_map(|defs| defs.take("default_interface"));
    let groups: Vec<(&Statement, Vec<&str>)> = statements
        .iter()
        .filter(|statement| statement.name() == "vrrp_sync_group")
        .map(|group| {
            group.done();
            let members = group.take_all("group").flat_map(|list| &list.block);
            (
                group,
                members
                    .inspect(|name| name.done())
                    .flat_map(|names| &names.words)
                    .map(String::as_str)
                    .collect(),
            )
        })
        .collect();
    let mut groups_seen: Vec<&str> = Vec::new();
    let mut instances = Vec::new();
    for instance in statements.iter().filter(|statement| statement.name() == "vrrp_instance") {
        instance.done();
        let interface = instance
            .take("interface")
            .or(usual_interface)
            .map(|statement| statement.word(1).to_owned());
        let mut vips = read_vips(instance, interface.as_deref());
        for vip in vips.iter_mut().filter(|vip| vip.address != UNKNOWN_ADDRESS) {
            vip.notes = all_notes.entry(vip.address).or_default().clone();
        }
        let notes = vips[0].notes.clone();
        instance.write_notes_to(&notes);

        let group = groups.iter().find(|(_, members)| members.contains(&instance.word(1)));
        // All addresses of a group move together, so they follow the same services.
        let mut sources = vec![instance];
        let mut events = vec![(instance, "INSTANCE")];
        if let Some((group, members)) = group {
            group.write_notes_to(&notes);
            sources = members
                .iter()
                .filter_map(|name| named(statements, "vrrp_instance", name))
                .chain([*group])
                .collect();
            if !groups_seen.contains(&group.word(1)) {
                groups_seen.push(group.word(1));
                events.push((*group, "GROUP"));
            }
        }
        // The interfaces of the addresses are always watched.
        let mut watched: Vec<String> =
            vips.iter().filter_map(|vip| vip.interface.clone()).collect();
        watched.extend(
            sources
                .iter()
                .filter_map(|source| source.take("interface"))
                .map(|name| name.word(1).to_owned()),
        );
        let mut checks: Vec<TrackedCheck> = Vec::new();
        for source in sources {
            for check in read_tracked(source, statements, user.as_deref(), &watched, &notes) {
                if !checks.contains(&check) {
                    checks.push(check);
                }
            }
        }
        let follow = programs::follow_all(&checks);
        let (hooks, unit) = hooks::read(&events, user.as_deref());
        let name = group.map_or(instance, |(group, _)| *group).word(1);
        for vip in &mut vips {
            vip.group =
                Some(name.replace(|c: char| !c.is_ascii_alphanumeric() && !"._-".contains(c), "-"));
            vip.follow.clone_from(&follow);
        }
        // The addresses arrive together, and the programs run once.
        (vips[0].hooks, vips[0].unit) = (hooks, unit);
        instances.push(Instance { statement: instance, vips });
    }
    instances
}

/// Reads the addresses of an instance. If none can be read, returns one that has to be filled in.
fn read_vips(instance: &Statement, interface: Option<&str>) -> Vec<Vip> {
    let own = instance
        .take("unicast_src_ip")
        .or(instance.take("mcast_src_ip"))
        .and_then(|own| parse_address(own.word(1)));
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
        if let Some((_, length)) = entry.name().split_once('/')
            && (device.is_some() && device != interface
                || own.is_some_and(|own| !is_same_network(own, address, length)))
        {
            vip.prefix_len = length.parse().ok().filter(|len| can_be_in_network(address, *len));
        }
        vips.push(vip);
    }
    if vips.is_empty() {
        vips.push(Vip { interface: interface.map(str::to_owned), ..Vip::new(UNKNOWN_ADDRESS) });
    }
    vips
}

/// Returns true if a network with this prefix length has more addresses, and a machine can have this one.
fn can_be_in_network(address: IpAddr, prefix_len: u8) -> bool {
    match address {
        IpAddr::V4(v4) => {
            let host_bits = u32::MAX.checked_shr(prefix_len.into()).unwrap_or(0);
            (1..32).contains(&prefix_len)
                && (prefix_len == 31 || ![0, host_bits].contains(&(v4.to_bits() & host_bits)))
        }
        IpAddr::V6(_) => (1..128).contains(&prefix_len),
    }
}

fn is_same_network(a: IpAddr, b: IpAddr, length: &str) -> bool {
    let bits = |ip: IpAddr| match ip {
        IpAddr::V4(v4) => u128::from(v4.to_bits()) << 96,
        IpAddr::V6(v6) => v6.to_bits(),
    };
    let length: u32 = length.parse().unwrap_or(0);
    let different = bits(a) ^ bits(b);
    a.is_ipv4() != b.is_ipv4() || different.leading_zeros() >= length
}

/// Reads what an instance or group tracks.
fn read_tracked(
    source: &Statement,
    statements: &[Statement],
    user: Option<&str>,
    watched: &[String],
    notes: &Notes,
) -> Vec<TrackedCheck> {
    let mut checks = Vec::new();
    for entry in source.take_all("track_script").flat_map(|list| &list.block) {
        checks.extend(
            find_tracked(entry, "vrrp_script", statements, notes)
                .map(|script| read_script(script, user)),
        );
    }
    for entry in source.take_all("track_process").flat_map(|list| &list.block) {
        checks
            .extend(find_tracked(entry, "vrrp_track_process", statements, notes).map(read_process));
    }
    for entry in source.take_all("track_interface").flat_map(|list| &list.block) {
        let name = entry.name();
        let is_name = name.chars().all(|c| c.is_ascii_alphanumeric() || "._-@".contains(c));
        if watched.iter().any(|own| own == name) {
            entry.not_needed("The interfaces of the addresses are always watched.");
        } else if entry.words.iter().any(|word| word == "reverse") || !is_name {
            entry.impossible(NO_REVERSE);
        } else {
            entry.changed(format!("track_interface {name} is a command now, which looks whether the link of {name} is up."));
            let command =
                ["grep", "-q", "1", &format!("/sys/class/net/{name}/carrier")].map(str::to_owned);
            checks.push(TrackedCheck {
                needs: vec![Need::Program(command.into())],
                ..TrackedCheck::default()
            });
        }
    }
    checks
}

const NO_REVERSE: &str = "An address can't go where a check fails. Write a program that succeeds where the address may be, under `follow: {command: …}`.";

/// Finds the definition of what an entry tracks.
fn find_tracked<'a>(
    entry: &Statement,
    kind: &str,
    statements: &'a [Statement],
    notes: &Notes,
) -> Option<&'a Statement> {
    let Some(found) = named(statements, kind, entry.name()) else {
        entry.impossible(format!("There is no `{kind} {}`, so nothing is checked.", entry.name()));
        return None;
    };
    found.write_notes_to(notes);
    found.done();
    let weight = found.block.iter().find(|statement| statement.name() == "weight");
    let weight = entry.words.iter().skip(1).chain(weight.iter().flat_map(|weight| &weight.words));
    if weight.clone().any(|word| word == "reverse") {
        entry.impossible(NO_REVERSE);
        found.impossible(NO_REVERSE);
        return None;
    }
    entry.done();
    if weight.clone().find(|word| *word != "weight").is_none_or(|weight| weight == "0") {
        found.changed("If it fails on all machines, the address stays where it is. To take it away then, as before, add `strict: true` to `follow`.");
    }
    Some(found)
}

fn read_script(script: &Statement, user: Option<&str>) -> TrackedCheck {
    let own_user = script.take("user").map(|user| user.word(1).to_owned());
    let mut pace = Pace {
        interval: read_value(script.take("interval"), parse_seconds),
        timeout: read_value(script.take("timeout"), parse_seconds),
        rise: read_value(script.take("rise"), |text| text.parse().ok()),
        fall: read_value(script.take("fall"), |text| text.parse().ok()),
    };
    let Some(statement) = script.take("script") else {
        script.impossible("It has no `script`.");
        return TrackedCheck::default();
    };
    let words = split_words(&statement.text, Quotes::Removed);
    // Only what is in quotes is the program.
    let is_quoted =
        statement.text.trim_start_matches("script").trim_start().starts_with(['"', '\'']);
    let end = if is_quoted { words.len().min(2) } else { words.len() };
    if end < words.len() {
        statement
            .impossible("keepalived ignored what follows the program. Write it on its own line.");
    }
    // Files that a shell wrote have `\"` around the program.
    let command = words.get(1..end).unwrap_or_default().join(" ").replace("\\\"", "\"");
    let needs = programs::command_needs(&command);
    for need in &needs {
        match need {
            Need::Unit(unit) => statement.changed(format!("systemd says whether the unit {unit} is active. If {unit} isn't a systemd unit, but a container for example, write `follow: {{tcp: PORT}}`.")),
            Need::Port(port) => statement.changed(format!("Port {port} of the node must accept connections.")),
            Need::Processes(_) => statement.impossible("The unit of kube-vip hides processes from scripts, so this would always fail. Write `follow: {unit: NAME}` or `follow: {tcp: PORT}`."),
            Need::Program(program) => {
                if let Some(advice) = programs::inspect_script(program) {
                    statement.changed(advice);
                }
                // keepalived gives a script as much time as there is between two runs.
                pace.timeout = pace.timeout.or(pace.interval.filter(|interval| interval.as_secs() > 1));
            }
            Need::Shell(_) => pace.timeout = pace.timeout.or(pace.interval.filter(|interval| interval.as_secs() > 1)),
        }
    }
    TrackedCheck { needs, pace, user: own_user.or(user.map(str::to_owned)) }
}

fn read_process(process: &Statement) -> TrackedCheck {
    let Some(statement) = process.take("process") else { return TrackedCheck::default() };
    let need = programs::process_need(statement.word(1));
    if let Some(quorum) = process.take("quorum").filter(|quorum| quorum.word(1) != "1") {
        quorum.impossible(
            "The number of processes isn't checked, only whether the systemd unit is active.",
        );
    }
    match &need {
        Need::Processes(_) => statement.impossible("This process doesn't tell which service it is. Write `follow: {unit: NAME}` or `follow: {tcp: PORT}`."),
        _ => statement.changed("systemd says whether the service works. If it isn't a systemd unit, but a container for example, write `follow: {tcp: PORT}`."),
    }
    TrackedCheck { needs: vec![need], ..TrackedCheck::default() }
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
                "This isn't an IP address. Write the machine's own address under `peers`.",
            );
            None
        }
    });
    Neighbours { machine, own: read_value(own, parse_address), peers: peers.collect() }
}

fn read_candidate(instance: &Statement, own: Option<IpAddr>) -> Candidate<'_> {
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
