//! Checks the shared addresses.

use super::health::build_follow;
use crate::diagnostics::{Diagnostics, SectionLocation};
use crate::schema::check::CheckKeys;
use crate::schema::file::{AddressKeys, FileKeys, NodeKeys};
use crate::schema::section::ConfigEntry;
use crate::schema::values::BalancerProtocol;
use crate::types::{FollowConfig, HealthCheck, HealthCheckKind, PreferredNodes, VipConfig};
use kube_vip_common::ip_network::{is_ipv6_link_local, is_single_address};
use kube_vip_common::spread::{MAX_SPREAD_ADDRESSES, MAX_SPREAD_PORTS, SpreadPort, SpreadPorts};
use kube_vip_common::text::{find_nearest, join_all, printable_value};
use std::net::IpAddr;

/// The types of systemd units. Without one of these endings, a name means a service.
const UNIT_TYPES: [&str; 7] = ["service", "target", "mount", "socket", "timer", "path", "slice"];
/// The keeper's table of addresses has a fixed size.
pub const MAX_VIPS: usize = 256;
/// Maximum number of ports in `redirect` of one address.
const MAX_REDIRECT_PORTS: usize = 16;

/// Checks all shared addresses. The returned list is only complete if there is no problem.
pub(crate) fn check_vips(
    file_keys: &ConfigEntry<FileKeys>,
    nodes: &[ConfigEntry<NodeKeys>],
    diagnostics: &mut Diagnostics,
) -> Vec<VipConfig> {
    let (location, vips) = (&file_keys.location, &file_keys.vip);
    if file_keys.config.services.is_none() {
        diagnostics.require_key(
            location,
            "vip",
            "write the address to share, an unused one from the nodes' network",
        );
    }
    if vips.is_empty() && location.valid_key_line("vip").is_some() {
        diagnostics.add_problem(location, "vip", "is empty. List at least one address");
    } else if vips.len() > MAX_VIPS {
        diagnostics.add_problem(
            location,
            "vip",
            format!("has {} addresses; the maximum is {MAX_VIPS}", vips.len()),
        );
        return Vec::new();
    }
    check_preferred_nodes(&file_keys.prefer, location, file_keys, nodes, diagnostics);
    check_router(file_keys, nodes, diagnostics);
    check_spread(location, file_keys, &file_keys.spread, diagnostics);
    check_redirect(location, file_keys, None, &file_keys.redirect, diagnostics);
    let follow = file_keys.follow.as_ref().map(|entry| build_follow(entry, diagnostics));
    let mut checked = Vec::new();
    for (n, vip) in vips.iter().enumerate() {
        let Some(mut config) = check_vip(n, file_keys, nodes, diagnostics) else { continue };
        config.follow = config.follow.or_else(|| follow.clone());
        // A node without the service must not get clients.
        config.follow = config.follow.or_else(|| follow_ports(&config.spread.ports));
        // With a Lease, no node knows whether the service works on another one.
        config.follow.iter_mut().for_each(|follow| follow.strict |= file_keys.config.has_lease());
        // The unit of a group runs with its first address.
        let has_same_unit = |other: &VipConfig| {
            config.group.is_some() && (other.group, &other.unit) == (config.group, &config.unit)
        };
        if checked.iter().any(has_same_unit) {
            config.unit = None;
        }
        check_unit(&config, &checked, &vip.location, diagnostics);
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

/// Checks that a host which is named as the third vote is a third machine.
fn check_router(
    file_keys: &ConfigEntry<FileKeys>,
    nodes: &[ConfigEntry<NodeKeys>],
    diagnostics: &mut Diagnostics,
) {
    let Some(host) = file_keys.router.named() else { return };
    let what = if nodes.iter().any(|node| node.address == Some(host)) {
        "one of the nodes"
    } else if file_keys.vip.iter().any(|vip| vip.address() == Some(host)) {
        "a shared address"
    } else if host.is_unspecified() || host.is_loopback() || host.is_multicast() {
        "no other machine"
    } else {
        return;
    };
    let text = format!(
        "{host} is {what}, so it can't be the third vote. Name another host that is always on, or remove the key to use the default router"
    );
    diagnostics.add_problem(&file_keys.location, "router", text);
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
        diagnostics.add_problem(location, "unit", text);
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
        diagnostics.add_problem(location, "unit", text);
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
fn check_vip(
    index: usize,
    file_keys: &FileKeys,
    nodes: &[ConfigEntry<NodeKeys>],
    diagnostics: &mut Diagnostics,
) -> Option<VipConfig> {
    let (earlier, vip) = (&file_keys.vip[..index], &file_keys.vip[index]);
    diagnostics.add_missing_if(
        vip.network.is_none(),
        &vip.location,
        "address",
        "write the address to share",
    );
    let network = vip.network?;
    let address = network.addr();
    let has_interface = !(vip.interface.is_empty() && file_keys.interface.is_empty())
        || nodes.iter().any(|node| !node.interface.is_empty());
    if is_ipv6_link_local(address) && !has_interface {
        let text = format!("{address} is link-local, so it fits every interface. Set `interface`");
        diagnostics.add_problem(&vip.location, "address", text);
    }
    if let Some(node) = nodes.iter().find(|node| node.address == Some(address)) {
        let text = format!(
            "{address} is the own address of {} (line {}). Choose an address that no machine uses",
            node.location.path, node.location.line
        );
        diagnostics.add_problem(&vip.location, "address", text);
    }
    if let Some(other) = earlier.iter().find(|other| other.address() == Some(address)) {
        diagnostics.add_problem(
            &vip.location,
            "address",
            format!("{address} is already on line {}. Remove one of the two", other.location.line),
        );
    }
    check_preferred_nodes(&vip.prefer, &vip.location, file_keys, nodes, diagnostics);
    let has_own_ports = vip.location.valid_key_line("spread").is_some();
    let spread = if has_own_ports { &vip.spread } else { &file_keys.spread };
    check_spread(&vip.location, file_keys, &vip.spread, diagnostics);
    let has_own_redirect = vip.location.valid_key_line("redirect").is_some();
    let redirect = if has_own_redirect { &vip.redirect } else { &file_keys.redirect };
    check_redirect(&vip.location, file_keys, Some(address), &vip.redirect, diagnostics);
    let hooks = (*vip.hooks.clone().or(file_keys.hooks.clone()).unwrap_or_default()).clone();
    let unit = vip.unit.as_ref().or(file_keys.unit.as_ref()).map(|unit| full_unit_name(unit));
    let is_together = |other: &&ConfigEntry<AddressKeys>| {
        std::ptr::eq(*other, vip) || !vip.group.is_empty() && other.group == vip.group
    };
    let mut group = file_keys.vip.iter().filter(is_together);
    let first = group.clone().find_map(|other| other.address());
    // What one address of a group prefers counts for all.
    let chooser = group.find(|other| !other.prefer.0.is_empty());
    if let Some(chooser) = chooser.filter(|chooser| vip.prefer != chooser.prefer)
        && !vip.prefer.0.is_empty()
    {
        let text = format!(
            "differs from line {}, but both addresses are in the group {}, so they are on the same node. Remove one of the two",
            chooser.location.line,
            printable_value(&vip.group)
        );
        diagnostics.add_problem(&vip.location, "prefer", text);
    }
    Some(VipConfig {
        address,
        prefix_len: (!is_single_address(network)).then_some(network.prefix_len()),
        interface: vip.interface.clone(),
        prefer: chooser.map_or(&file_keys.prefer, |chooser| &chooser.prefer).clone(),
        group: first.filter(|_| !vip.group.is_empty()),
        follow: vip.follow.as_ref().map(|entry| build_follow(entry, diagnostics)),
        hooks,
        unit,
        spread: SpreadPorts { ports: spread.clone(), is_service: false },
        redirect: redirect.clone(),
        router: file_keys.router,
    })
}

/// Returns a check of all these ports, if there are any.
fn follow_ports(spread: &[SpreadPort]) -> Option<FollowConfig> {
    let kind = HealthCheckKind::Ports(spread.to_vec());
    let check = CheckKeys::default().build(kind, None, [500, 500], 0);
    (!spread.is_empty()).then(|| FollowConfig { checks: vec![("spread", check)], strict: false })
}

/// Checks that all nodes can serve these ports.
fn check_spread(
    location: &SectionLocation,
    file_keys: &FileKeys,
    spread: &[SpreadPort],
    diagnostics: &mut Diagnostics,
) {
    let is_bound = |port: &&SpreadPort| {
        file_keys.balancers.iter().any(|balancer| {
            (balancer.bind_to_vip || balancer.vip.is_some()) && balancer.config.port == port.port
        })
    };
    let text = if spread.len() > MAX_SPREAD_PORTS {
        format!("has {} ports; the maximum is {MAX_SPREAD_PORTS}", spread.len())
    } else if !spread.is_empty() && !file_keys.config.has_cluster() {
        "needs nodes that agree with each other. Remove it, or remove singleNode and election"
            .to_owned()
    } else if let Some(port) = spread.iter().find(is_bound) {
        format!(
            "port {0} belongs to a load balancer that only works on the node with the address. Remove \
             {0} here, or bindToVip and vip there",
            port.port
        )
    } else {
        return;
    };
    diagnostics.add_problem(location, "spread", text);
}

/// Checks the ports of `redirect`, for one address or for all.
fn check_redirect(
    location: &SectionLocation,
    file_keys: &FileKeys,
    address: Option<IpAddr>,
    ports: &[SpreadPort],
    diagnostics: &mut Diagnostics,
) {
    let is_bound = |port: &&SpreadPort| {
        file_keys.balancers.iter().any(|balancer| {
            let is_here = |vip| address.is_none_or(|address| address == vip);
            (balancer.config.port, balancer.protocol == BalancerProtocol::Udp)
                == (port.port, port.is_udp)
                && balancer.vip.map_or(balancer.bind_to_vip, is_here)
        })
    };
    let text = if ports.len() > MAX_REDIRECT_PORTS {
        format!("has {} ports; the maximum is {MAX_REDIRECT_PORTS}", ports.len())
    } else if let Some(port) = ports.iter().find(is_bound) {
        format!(
            "port {port} belongs to a load balancer that listens on the shared address itself. Remove {port} here"
        )
    } else {
        return;
    };
    diagnostics.add_problem(location, "redirect", text);
}

/// Checks that the nodes in `prefer` exist and can have an address.
fn check_preferred_nodes(
    prefer: &PreferredNodes,
    location: &SectionLocation,
    file_keys: &FileKeys,
    nodes: &[ConfigEntry<NodeKeys>],
    diagnostics: &mut Diagnostics,
) {
    let ids = || nodes.iter().map(|node| node.id.as_str());
    for id in prefer.0.iter().filter(|_| !nodes.is_empty() && !file_keys.single_node) {
        let text = match nodes.iter().find(|node| node.id == *id) {
            Some(node) if node.witness => {
                format!("{id} is a witness, which never gets an address. Choose another node")
            }
            Some(_) => continue,
            None => match find_nearest(id, ids()) {
                Some(nearest) => format!("there is no node {id}; did you mean {nearest}?"),
                None => format!("there is no node {id}. The nodes are {}", join_all(ids())),
            },
        };
        diagnostics.add_problem(location, "prefer", text);
    }
}
