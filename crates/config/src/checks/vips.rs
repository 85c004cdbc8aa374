//! Checks the shared addresses.

use super::health::build_follow;
use crate::diagnostics::{Diagnostics, SectionLocation};
use crate::schema::balancer::Listen;
use crate::schema::check::CheckPace;
use crate::schema::file::{AddressKeys, AddressSettings, FileKeys};
use crate::schema::section::Section;
use crate::types::{BindAddress, FollowConfig, HealthCheck, HealthCheckKind, VipConfig};
use kube_vip_common::ip_network::{is_ipv6_link_local, is_single_address};
use kube_vip_common::spread::{MAX_SPREAD_ADDRESSES, MAX_SPREAD_PORTS, SpreadPort, SpreadPorts};
use kube_vip_common::text::{find_nearest, join_all, printable_value};
use kube_vip_kubernetes::services::parse_pools;
use std::net::IpAddr;
use std::time::Duration;

/// The types of systemd units. Without one of these endings, a name means a service.
const UNIT_TYPES: [&str; 7] = ["service", "target", "mount", "socket", "timer", "path", "slice"];
/// The keeper's table of addresses has a fixed size.
pub const MAX_VIPS: usize = 256;
/// Maximum number of ports in `redirect` of one address.
const MAX_REDIRECT_PORTS: usize = 16;

/// Checks all shared addresses. The returned list is only complete if there is no problem.
pub(crate) fn check_vips(
    file: &Section<FileKeys>,
    diagnostics: &mut Diagnostics,
) -> Vec<VipConfig> {
    let (location, vips) = (&file.location, &file.vip);
    if !location.has("services") || location.has("vip") {
        let advice = "write the address to share, an unused one from the nodes' network";
        diagnostics.require_items(vips, location, "vip", advice);
    }
    if vips.len() > MAX_VIPS {
        diagnostics.add_problem(
            location,
            "vip",
            format!("has {} addresses; the maximum is {MAX_VIPS}", vips.len()),
        );
        return Vec::new();
    }
    check_router(file, diagnostics);
    check_settings(&file.settings, location, None, file, diagnostics);
    let follow = file.settings.follow.as_ref().map(|entry| build_follow(entry, diagnostics));
    let mut checked = Vec::new();
    for (n, vip) in vips.iter().enumerate() {
        let Some(mut config) = check_vip(n, file, diagnostics) else { continue };
        config.follow = config.follow.or_else(|| follow.clone());
        // A node without the service must not get clients.
        config.follow = config.follow.or_else(|| follow_ports(&config.spread.ports));
        // With a Lease, no node knows whether the service works on another one.
        config.follow.iter_mut().for_each(|follow| follow.strict |= file.config.has_lease());
        // The unit of a group runs with its first address.
        let has_same_unit = |other: &VipConfig| {
            config.group.is_some() && (other.group, &other.unit) == (config.group, &config.unit)
        };
        if checked.iter().any(has_same_unit) {
            config.unit = None;
        }
        let unit_location = if vip.settings.runs.is_some() { &vip.location } else { location };
        check_unit(&config, &checked, unit_location, diagnostics);
        checked.push(config);
    }
    let count = checked.iter().filter(|vip| !vip.spread.ports.is_empty()).count();
    if count > MAX_SPREAD_ADDRESSES {
        let text =
            format!("has {count} addresses with spread; the maximum is {MAX_SPREAD_ADDRESSES}");
        diagnostics.add_problem(location, "vip", text);
    }
    checked
}

/// Returns the ranges of `services`, separated by commas.
pub(crate) fn check_services(
    file: &Section<FileKeys>,
    diagnostics: &mut Diagnostics,
) -> Option<String> {
    let ranges: Vec<&str> =
        file.services.iter().map(String::as_str).filter(|it| !it.is_empty()).collect();
    let text = ranges.join(",");
    if file.location.has_valid("services") && (ranges.is_empty() || parse_pools(&text).is_err()) {
        let advice = "must be ranges like 10.0.0.200-10.0.0.250, or only the word `requested`";
        diagnostics.add_problem(&file.location, "services", advice);
    }
    (!text.is_empty()).then_some(text)
}

/// Checks that a host which is named as the third vote is a third machine.
fn check_router(file: &Section<FileKeys>, diagnostics: &mut Diagnostics) {
    let Some(host) = file.router.named() else { return };
    let what = if file.nodes.iter().any(|node| node.ip() == Some(host)) {
        "one of the nodes"
    } else if file.vip.iter().any(|vip| vip.address() == Some(host)) {
        "a shared address"
    } else if host.is_unspecified() || host.is_loopback() || host.is_multicast() {
        "no other machine"
    } else {
        return;
    };
    let text = format!(
        "{host} is {what}, so it can't be the third vote. Name another host that is always on, or remove the key to use the default router"
    );
    diagnostics.add_problem(&file.location, "router", text);
}

/// Checks that the unit belongs to one address, and that nodes without it can get the address.
fn check_unit(
    vip: &VipConfig,
    earlier: &[VipConfig],
    location: &SectionLocation,
    diagnostics: &mut Diagnostics,
) {
    let Some(unit) = &vip.unit else { return };
    if let Some(other) = earlier.iter().find(|other| other.unit == vip.unit) {
        let text = format!(
            "{unit} already runs where {} is, and {} may be on another node. A unit can only have one address, or a `group` of them",
            other.address, vip.address
        );
        diagnostics.add_problem(location, "runs", text);
    }
    let follows_it = |(key, check): &(&str, HealthCheck)| match &check.kind {
        HealthCheckKind::Command { command, .. } if *key == "unit" => {
            command.last().is_some_and(|followed| full_unit_name(followed) == *unit)
        }
        _ => false,
    };
    if vip.follow.iter().flat_map(|follow| &follow.checks).any(follows_it) {
        let text = format!(
            "{unit} only runs on the node with the address, so `follow` would find it on no other node. Remove it there: the address moves anyway if the unit fails"
        );
        diagnostics.add_problem(location, "runs", text);
    }
}

/// Returns the name as systemd completes it.
fn full_unit_name(unit: &str) -> String {
    match unit.rsplit_once('.') {
        Some((_, kind)) if UNIT_TYPES.contains(&kind) => unit.to_owned(),
        _ => format!("{unit}.service"),
    }
}

/// Checks the address at this position in the list.
fn check_vip(index: usize, file: &FileKeys, diagnostics: &mut Diagnostics) -> Option<VipConfig> {
    let (earlier, vip) = (&file.vip[..index], &file.vip[index]);
    diagnostics.require_key(&vip.location, "address", "write the address to share");
    let (own, common, nodes) = (&vip.settings, &file.settings, &file.nodes);
    let network = vip.network?;
    let address = network.addr();
    let has_interface = !(own.interface.is_empty() && common.interface.is_empty())
        || nodes.iter().any(|node| !node.interface.is_empty());
    if is_ipv6_link_local(address) && !has_interface {
        let text = format!("{address} is link-local, so it fits every interface. Set `interface`");
        diagnostics.add_problem(&vip.location, "address", text);
    }
    if let Some(node) = nodes.iter().find(|node| node.ip() == Some(address)) {
        let text = format!(
            "{address} is the own address of {}. Choose an address that no machine uses",
            node.location.place
        );
        diagnostics.add_problem(&vip.location, "address", text);
    }
    if let Some(other) = earlier.iter().find(|other| other.address() == Some(address)) {
        diagnostics.add_problem(
            &vip.location,
            "address",
            format!("{address} is already in {}. Remove one of the two", other.location.place),
        );
    }
    check_settings(own, &vip.location, Some(address), file, diagnostics);
    let settings_for = |key| if vip.location.has_valid(key) { own } else { common };
    let is_together = |other: &&Section<AddressKeys>| {
        std::ptr::eq(*other, vip) || !vip.group.is_empty() && other.group == vip.group
    };
    let mut group = file.vip.iter().filter(is_together);
    let first = group.clone().find_map(|other| other.address());
    // What one address of a group prefers counts for all.
    let chooser = group.find(|other| !other.settings.prefer.0.is_empty());
    if let Some(chooser) = chooser.filter(|chooser| own.prefer != chooser.settings.prefer)
        && !own.prefer.0.is_empty()
    {
        let text = format!(
            "differs from {}, but both addresses are in the group {}, so they are on the same node. Remove one of the two",
            chooser.location.place,
            printable_value(&vip.group)
        );
        diagnostics.add_problem(&vip.location, "prefer", text);
    }
    Some(VipConfig {
        address,
        prefix_len: (!is_single_address(network)).then_some(network.prefix_len()),
        interface: own.interface.clone(),
        prefer: chooser.map_or(common, |chooser| &chooser.settings).prefer.clone(),
        group: first.filter(|_| !vip.group.is_empty()),
        follow: own.follow.as_ref().map(|entry| build_follow(entry, diagnostics)),
        hooks: settings_for("hooks").hooks.as_deref().cloned().unwrap_or_default(),
        unit: settings_for("runs").runs.as_deref().map(full_unit_name),
        spread: SpreadPorts { ports: settings_for("spread").spread.clone(), is_service: false },
        redirect: settings_for("redirect").redirect.clone(),
        router: file.router,
    })
}

/// Returns a check of all these ports, if there are any.
fn follow_ports(spread: &[SpreadPort]) -> Option<FollowConfig> {
    let kind = HealthCheckKind::Ports(spread.to_vec());
    // It only asks the kernel, and no connection ends with its result. So it can be fast.
    let interval = Duration::from_millis(500);
    let check = CheckPace { interval, timeout: interval, rise: 0, fall: 0 }.build(kind, None);
    (!spread.is_empty()).then(|| FollowConfig { checks: vec![("spread", check)], strict: false })
}

/// Checks the settings for one address, or for all.
fn check_settings(
    settings: &AddressSettings,
    location: &SectionLocation,
    address: Option<IpAddr>,
    file: &FileKeys,
    diagnostics: &mut Diagnostics,
) {
    let prefer = settings.prefer.0.iter().map(|id| ("prefer", find_prefer_problem(id, file)));
    let ports = [
        ("spread", find_spread_problem(&settings.spread, file)),
        ("redirect", find_redirect_problem(&settings.redirect, address, file)),
    ];
    for (key, text) in prefer.chain(ports) {
        text.into_iter().for_each(|text| diagnostics.add_problem(location, key, text));
    }
}

/// Returns the first of these ports on which a balancer listens only at the shared `address`, or at
/// any if that is `None`.
fn find_bound_port(
    ports: &[SpreadPort],
    address: Option<IpAddr>,
    file: &FileKeys,
) -> Option<SpreadPort> {
    let is_bound = |Listen { bind, port }: &Listen| {
        ports.contains(port)
            && *bind != BindAddress::All
            && address.is_none_or(|it| bind.includes(it))
    };
    file.balancers.iter().filter_map(|it| it.listen).find(is_bound).map(|listen| listen.port)
}

/// Returns why not all nodes can serve these ports.
fn find_spread_problem(ports: &[SpreadPort], file: &FileKeys) -> Option<String> {
    if ports.len() > MAX_SPREAD_PORTS {
        return Some(format!("has {} ports; the maximum is {MAX_SPREAD_PORTS}", ports.len()));
    }
    if !ports.is_empty() && !file.config.has_cluster() {
        return Some(
            "needs several nodes that agree with each other. Remove it, or list them in `nodes`"
                .into(),
        );
    }
    let port = find_bound_port(ports, None, file)?;
    Some(format!(
        "port {port} belongs to a load balancer that only works on the node with the address. Remove {port} here, or write `listen: {port}` there"
    ))
}

fn find_redirect_problem(
    ports: &[SpreadPort],
    address: Option<IpAddr>,
    file: &FileKeys,
) -> Option<String> {
    if ports.len() > MAX_REDIRECT_PORTS {
        return Some(format!("has {} ports; the maximum is {MAX_REDIRECT_PORTS}", ports.len()));
    }
    let port = find_bound_port(ports, address, file)?;
    Some(format!(
        "port {port} belongs to a load balancer that listens on the shared address itself. Remove {port} here"
    ))
}

/// Returns why a node in `prefer` can't have an address.
fn find_prefer_problem(id: &str, file: &FileKeys) -> Option<String> {
    let ids = || file.nodes.iter().map(|node| node.id.as_str());
    match file.nodes.iter().find(|node| node.id == id) {
        _ if file.nodes.len() < 2 => None,
        Some(node) => node.witness.then(|| {
            format!("{id} is a witness, which never gets an address. Choose another node")
        }),
        None => Some(match find_nearest(id, ids()) {
            Some(nearest) => format!("there is no node {id}; did you mean {nearest}?"),
            None => format!("there is no node {id}. The nodes are {}", join_all(ids())),
        }),
    }
}
