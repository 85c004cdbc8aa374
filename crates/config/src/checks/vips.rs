//! Checks the VIPs.

use super::health::build_vip_check;
use crate::diagnostics::{Diagnostics, item_path, key_path};
use crate::schema::hosts::Listen;
use crate::schema::keys::{AddressKeys, FileKeys};
use crate::types::{
    BindAddress, Config, HealthCheck, HealthCheckKind, PreferredNodes, VipConfig, VipHealthCheck,
};
use kube_vip_common::ip_network::{is_ipv6_link_local, is_single_address};
use kube_vip_common::text::{find_nearest, join_all, printable_value};
use kube_vip_holds::NodeId;
use kube_vip_spread::{MAX_SPREAD_PORTS, MAX_SPREAD_VIPS, SpreadPort};
use std::net::IpAddr;
use std::time::Duration;

/// The keeper's table of addresses has a fixed size.
pub const MAX_VIPS: usize = 256;
/// Maximum number of ports in `redirect` of one address.
const MAX_REDIRECT_PORTS: usize = 16;

/// Checks all VIPs. The returned list is only complete if there is no problem.
pub(crate) fn check_vips(
    file: &FileKeys,
    common: &Config,
    diagnostics: &mut Diagnostics,
) -> Vec<VipConfig> {
    let vips = &file.vip;
    if vips.is_empty() && file.services.is_none() {
        let text = "missing; write the virtual IP, an unused address of the nodes' network";
        diagnostics.add_problem("vip", text);
    }
    if vips.len() > MAX_VIPS {
        let text = format!("has {} addresses; the maximum is {MAX_VIPS}", vips.len());
        diagnostics.add_problem("vip", text);
        return Vec::new();
    }
    check_router(file, diagnostics);
    // The settings for one address, or for all.
    let mut check_settings = |path: &str, address, prefer: &[NodeId], spread, redirect| {
        let prefer = prefer.iter().map(|id| ("prefer", find_prefer_problem(id, file)));
        let ports = [
            ("spread", find_spread_problem(spread, file, common)),
            ("redirect", find_redirect_problem(redirect, address, file)),
        ];
        for (key, text) in prefer.chain(ports) {
            text.into_iter().for_each(|text| diagnostics.add_problem(&key_path(path, key), text));
        }
    };
    check_settings("", None, &file.prefer, &file.spread, &file.redirect);
    for (n, vip) in vips.iter().enumerate() {
        let [spread, redirect] =
            [&vip.spread, &vip.redirect].map(|it| it.as_deref().unwrap_or_default());
        check_settings(
            &item_path("vip", n),
            Some(vip.address.addr()),
            &vip.prefer,
            spread,
            redirect,
        );
    }
    let health_check =
        file.health_check.as_ref().map(|entry| build_vip_check(entry, "healthCheck", diagnostics));
    let mut checked = Vec::new();
    for n in 0..vips.len() {
        let mut config = check_vip(n, file, diagnostics);
        config.health_check = config.health_check.or_else(|| health_check.clone());
        // A node without the service must not get clients.
        config.health_check = config.health_check.or_else(|| check_spread_ports(&config.spread));
        for (key, check) in
            config.health_check.iter_mut().flat_map(|health_check| &mut health_check.checks)
        {
            let mut translated = config.redirect.iter().chain(&config.spread);
            check.is_redirected |=
                translated.any(|it| (Some(it.port), it.is_udp) == (check.port, *key == "dns"));
        }
        // With a Lease, no node knows whether the service works on another one.
        config
            .health_check
            .iter_mut()
            .for_each(|health_check| health_check.strict |= common.has_lease());
        checked.push(config);
    }
    let count = checked.iter().filter(|vip| !vip.spread.is_empty()).count();
    if count > MAX_SPREAD_VIPS {
        let text = format!("has {count} addresses with spread; the maximum is {MAX_SPREAD_VIPS}");
        diagnostics.add_problem("vip", text);
    }
    checked
}

/// Checks that the router and the lock of a pair have addresses of their own.
fn check_router(file: &FileKeys, diagnostics: &mut Diagnostics) {
    let router = file.tiebreaker.named();
    for (key, address, advice) in [
        (
            "tiebreaker",
            router,
            "Name another host that is always on, or remove the key to use the default router",
        ),
        ("lockAddress", file.lock_address, "Choose an unused address outside the DHCP range"),
    ] {
        let Some(address) = address else { continue };
        let what = if file.nodes.iter().any(|node| node.ip() == Some(address)) {
            "one of the nodes"
        } else if file.vip.iter().any(|vip| vip.address.addr() == address) {
            "a virtual IP"
        } else if address.is_unspecified() || address.is_loopback() || address.is_multicast() {
            "no address of a host in the network"
        } else if key != "tiebreaker" && Some(address) == router {
            "the router"
        } else {
            continue;
        };
        diagnostics.add_problem(key, format!("{address} is {what}. {advice}"));
    }
}

/// Checks the address at this position in the list.
fn check_vip(index: usize, file: &FileKeys, diagnostics: &mut Diagnostics) -> VipConfig {
    let vip = &file.vip[index];
    let (address, path) = (vip.address.addr(), |key| key_path(&item_path("vip", index), key));
    let has_interface = vip.interface.is_some()
        || file.interface.is_some()
        || file.nodes.iter().any(|node| node.interface.is_some());
    if is_ipv6_link_local(address) && !has_interface {
        let text = format!("{address} is link-local, so it fits every interface. Set `interface`");
        diagnostics.add_problem(&path("address"), text);
    }
    if let Some(n) = file.nodes.iter().position(|node| node.ip() == Some(address)) {
        let node = diagnostics.places.describe(&item_path("nodes", n));
        let text = format!(
            "{address} is the node address of {node}. Choose an address that no machine uses"
        );
        diagnostics.add_problem(&path("address"), text);
    }
    if let Some(n) = file.vip[..index].iter().position(|other| other.address.addr() == address) {
        let other = diagnostics.places.describe(&item_path("vip", n));
        let text = format!("{address} is already in {other}. Remove one of the two");
        diagnostics.add_problem(&path("address"), text);
    }
    let is_in_group = |other: &&AddressKeys| !vip.group.is_empty() && other.group == vip.group;
    let group = file.vip.iter().filter(is_in_group);
    // What one address of a group prefers counts for all.
    let chooser = group.clone().chain([vip]).find(|other| !other.prefer.is_empty());
    if let Some(chooser) = chooser.filter(|it| !vip.prefer.is_empty() && it.prefer != vip.prefer) {
        let text = format!(
            "differs from that of {}, but both addresses are in the group {}, so they are on the same node. Remove one of the two",
            chooser.address.addr(),
            printable_value(&vip.group)
        );
        diagnostics.add_problem(&path("prefer"), text);
    }
    let ports = vip.spread.as_ref().unwrap_or(&file.spread).clone();
    VipConfig {
        address,
        prefix_len: (!is_single_address(vip.address)).then_some(vip.address.prefix_len()),
        interface: vip.interface.clone().unwrap_or_default(),
        prefer: PreferredNodes(chooser.map_or(&file.prefer, |chooser| &chooser.prefer).clone()),
        group: group.map(|first| first.address.addr()).next(),
        health_check: vip
            .health_check
            .as_ref()
            .map(|entry| build_vip_check(entry, &path("healthCheck"), diagnostics)),
        hooks: vip.hooks.as_ref().or(file.hooks.as_ref()).cloned().unwrap_or_default(),
        spread: ports,
        redirect: vip.redirect.as_ref().unwrap_or(&file.redirect).clone(),
    }
}

/// Returns a check of all these ports, if there are any.
fn check_spread_ports(spread: &[SpreadPort]) -> Option<VipHealthCheck> {
    let kind = HealthCheckKind::Ports(spread.to_vec());
    // It only asks the kernel, and no connection ends with its result. So it can be fast.
    let interval = Duration::from_millis(500);
    let check = HealthCheck {
        kind,
        interval,
        timeout: interval,
        is_redirected: true,
        ..HealthCheck::default()
    };
    (!spread.is_empty()).then(|| VipHealthCheck { checks: vec![("spread", check)], strict: false })
}

/// Returns the first of these ports on which a load balancer listens only at the shared `address`, or at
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
    file.load_balancers.iter().map(|it| it.listen).find(is_bound).map(|listen| listen.port)
}

/// Returns why not all nodes can serve these ports.
fn find_spread_problem(ports: &[SpreadPort], file: &FileKeys, common: &Config) -> Option<String> {
    if ports.len() > MAX_SPREAD_PORTS {
        return Some(format!("has {} ports; the maximum is {MAX_SPREAD_PORTS}", ports.len()));
    }
    if !ports.is_empty() && !common.has_cluster() {
        return Some(
            "needs several nodes that agree with each other. Remove it, or list them in `nodes`"
                .into(),
        );
    }
    let port = find_bound_port(ports, None, file)?;
    Some(format!(
        "port {port} belongs to a load balancer that only works on the node with the VIP. Remove {port} here, or write `listen: {port}` there"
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
        "port {port} belongs to a load balancer that listens on the VIP itself. Remove {port} here"
    ))
}

/// Returns why a node in `prefer` can't have a VIP.
fn find_prefer_problem(id: &str, file: &FileKeys) -> Option<String> {
    let ids = || file.nodes.iter().map(|node| node.id.as_str());
    match file.nodes.iter().find(|node| node.id == id) {
        _ if file.nodes.len() < 2 => None,
        Some(node) => node
            .witness
            .then(|| format!("{id} is a witness, which never gets a VIP. Choose another node")),
        None => Some(match find_nearest(id, ids()) {
            Some(nearest) => format!("there is no node {id}; did you mean {nearest}?"),
            None => format!("there is no node {id}. The nodes are {}", join_all(ids())),
        }),
    }
}
