//! The address at which nodes that find each other reach this one.

use super::listed_vips;
use crate::Node;
use crate::context::sleep_roughly;
use crate::error::NodeError;
use kube_vip_common::ip_network::is_single_address;
use kube_vip_config::{Config, Pool};
use kube_vip_kubernetes::api::find_node_address;
use kube_vip_kubernetes::nodes::FoundNodes;
use kube_vip_kubernetes::services::allowed_pools;
use kube_vip_sys::host::{self, HostInterface};
use kube_vip_sys::runtime::now;
use std::net::IpAddr;
use std::rc::Rc;
use std::time::Duration;

const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// A network manager may remove an address for a moment, and add it again.
const MAX_ABSENCE: Duration = Duration::from_secs(10);

/// Chooses the address at which peers reach this node: if possible the one that Kubernetes knows,
/// which the DaemonSet puts into `$NODE_IP`, or else that of the last run.
pub(super) fn choose_node_address(config: &Config, found: &FoundNodes) -> Option<IpAddr> {
    let listed = listed_vips(config);
    let pools: Vec<_> = config.services.iter().flat_map(allowed_pools).collect();

    if let Some(address) = read_host_ip(&pools).filter(|address| !listed.contains(address)) {
        return Some(address);
    }
    if let Some(own) = found.nodes.get(config.local.id.as_str())
        && host::list_addresses().contains(&own.address.ip())
    {
        return Some(own.address.ip());
    }

    // The network of Services is the last choice, because it may be a DMZ that not all nodes reach.
    find_node_address(&listed).or_else(|| {
        let pool = pools.iter().find(|pool| !pool.range.requested_only)?;
        find_node_address(&[pool.range.first])
    })
}

/// Returns `$NODE_IP` if this machine has it, unless the kubelet has mistaken the VIP of a Service
/// for its own address.
pub(super) fn read_host_ip(pools: &[Pool]) -> Option<IpAddr> {
    let address: IpAddr = std::env::var("NODE_IP").ok()?.parse().ok()?;
    let mut networks =
        host::list_interfaces()?.into_iter().flat_map(|interface| interface.networks);
    let network = networks.find(|network| network.addr() == address)?;

    let is_vip =
        is_single_address(network) && pools.iter().any(|pool| pool.range.contains(address));
    (!is_vip).then_some(address)
}

/// Ends the daemon when the machine has got another address. Sockets, fence and Secret all depend on
/// it, so only a new process can rejoin the others.
pub(super) async fn restart_after_change(node: Rc<Node>) {
    let old = node.inventory().local.address.ip();
    let at_start = host::list_interfaces().unwrap_or_default();
    let mut gone_since = None;
    loop {
        sleep_roughly(CHECK_INTERVAL).await;
        if node.inventory().peers.is_empty() || is_local(old) {
            gone_since = None;
            continue;
        }

        if now() >= *gone_since.get_or_insert_with(now) + MAX_ABSENCE
            && let Some(new) = choose_node_address(&node.config(), &FoundNodes::default())
            && !is_vip(&node, new)
            && is_successor(old, new, &at_start, &host::list_interfaces().unwrap_or_default())
        {
            let why = format!("this machine's address has changed from {old} to {new}");
            return node.finish(Err(NodeError::NeedsRestart(why)));
        }
    }
}

/// The first test is cheap even with thousands of VIPs, but misses secondary addresses.
fn is_local(address: IpAddr) -> bool {
    host::source_address_for(address) == Some(address) || host::list_addresses().contains(&address)
}

fn is_vip(node: &Node, address: IpAddr) -> bool {
    let mut of_others = node.parts.extension.iter().flat_map(|extension| extension.other_vips());
    node.inventory().vip(address).is_some() || of_others.any(|vip| vip == address)
}

/// Returns true if `new` has come in the place of `old`. What else a machine has during an outage of its
/// switch or DHCP server may not reach the other nodes, and the new process would keep it for good.
fn is_successor(
    old: IpAddr,
    new: IpAddr,
    at_start: &[HostInterface],
    now: &[HostInterface],
) -> bool {
    let find_interface = |interfaces: &[HostInterface], address: IpAddr| {
        let has_it =
            |interface: &&HostInterface| interface.networks.iter().any(|own| own.addr() == address);
        interfaces.iter().find(has_it).map(|interface| interface.name.clone())
    };

    let is_link_local = matches!(new, IpAddr::V4(new) if new.is_link_local());
    let is_fresh = find_interface(at_start, new).is_none();
    let is_in_its_place = find_interface(now, new) == find_interface(at_start, old);
    is_fresh && is_in_its_place && new.is_ipv4() == old.is_ipv4() && !is_link_local
}
