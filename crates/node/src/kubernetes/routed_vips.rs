//! Finds interfaces for the VIPs of Services in networks where this machine has no address.
//!
//! A direct route names the interface, as for a VLAN. Without one, the VIP is *far*: it is left to
//! the nodes in its network, and only if there are none, this node tries its route to the VIP.

use super::node_address::read_host_ip;
use crate::context::Context;
use kube_vip_config::Config;
use kube_vip_keeper::kernel::route::{MainRoute, Route};
use kube_vip_kubernetes::api::find_node_address;
use kube_vip_kubernetes::services::ServiceVips;
use kube_vip_sys::host;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

/// Where this machine would add a VIP.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct RoutedVip {
    /// Empty if there is none.
    pub interface: String,
    pub is_far: bool,
}

pub(super) type RoutedVips = BTreeMap<IpAddr, RoutedVip>;

/// Looks up the VIPs whose interface follows neither from `interface` nor from an address.
pub(super) fn look_up(config: &Config, services: &ServiceVips) -> RoutedVips {
    if services.is_empty() || !config.interface.is_empty() {
        return RoutedVips::new();
    }

    let interfaces = host::list_interfaces().unwrap_or_default();
    let is_near =
        |vip: &IpAddr| interfaces.iter().any(|interface| interface.is_in_network_of(*vip));
    let others: Vec<IpAddr> = services.keys().copied().filter(|vip| !is_near(vip)).collect();
    if others.is_empty() {
        return RoutedVips::new();
    }

    // Asking for the route to one VIP wouldn't do: on its holder, that leads to `lo`.
    let routes = list_ethernet_routes().unwrap_or_default();
    let without_route = RoutedVip { interface: find_node_interface(config), is_far: true };

    let mut vips = RoutedVips::new();
    for vip in others {
        let routed = match routes.iter().find(|(route, _)| route.network.contains(&vip)) {
            Some((route, name)) => RoutedVip { interface: name.clone(), is_far: !route.is_direct },
            None => without_route.clone(),
        };
        vips.insert(vip, routed);
    }
    vips
}

/// Returns routes with the names of their interfaces, the most specific first. Leaves out tunnels,
/// in which no client asks for a VIP.
fn list_ethernet_routes() -> Option<Vec<(MainRoute, String)>> {
    let mut kernel = Route::open().ok()?;
    let links = kernel.links().ok()?;

    let mut routes = Vec::new();
    for route in kernel.main_routes().ok()? {
        if let Some(link) = links.iter().find(|link| link.index == route.interface_index)
            && link.mac.is_some()
        {
            routes.push((route, link.name.clone()));
        }
    }
    routes.sort_by_key(|(route, _)| Reverse(route.network.prefix_len()));
    Some(routes)
}

fn find_node_interface(config: &Config) -> String {
    let address = read_host_ip(&[]).or_else(|| find_node_address(&super::listed_vips(config)));
    address.and_then(host::find_interface_for).map(|(name, _)| name).unwrap_or_default()
}

/// Returns those of the `far` VIPs in whose network another node is, or may turn out to be.
pub(super) fn left_to_others(node: &Context, mut far: BTreeSet<IpAddr>) -> BTreeSet<IpAddr> {
    let Some(cluster) = node.cluster() else { return BTreeSet::new() };
    let peers = node.peers();
    // The facts of failed nodes count too: their VIPs wouldn't answer here.
    let last_facts = cluster.last_facts.borrow();

    far.retain(|vip| {
        peers.iter().any(|peer| {
            let Some(facts) = last_facts.get(&peer.id) else { return false };
            if facts.holders.contains_key(vip) {
                return !facts.far_vips.contains(vip);
            }
            // The peer is about to learn of the VIP. That is no reason to give it up.
            peer.is_present && !node.core().vip(*vip).is_some_and(|local| local.is_held())
        })
    });
    far
}
