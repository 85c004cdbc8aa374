//! Which addresses the networks of this machine offer to Services.

use kube_vip_common::ip_network::{IpNet, is_single_address};
use kube_vip_config::{AddressRange, Pool, ServiceRanges};
use kube_vip_sys::host;
use std::net::IpAddr;

/// Returns the ranges that `services` stands for on this machine.
pub fn allowed_pools(services: &ServiceRanges) -> Vec<Pool> {
    match services {
        ServiceRanges::Listed(pools) => pools.clone(),
        ServiceRanges::AnyRequested => local_networks().map(pool_for_requests).collect(),
    }
}

fn pool_for_requests(network: IpNet) -> Pool {
    let range = AddressRange { requested_only: true, ..AddressRange::of_network(network) };
    Pool { name: String::new(), range }
}

/// Returns the networks that this machine's interfaces are in, except loopback.
fn local_networks() -> impl Iterator<Item = IpNet> {
    let interfaces = host::list_interfaces().into_iter().flatten();
    let networks = interfaces.flat_map(|interface| interface.networks);
    networks.filter(|network| !is_single_address(*network) && !network.addr().is_loopback())
}

/// Returns the first and the last address of each of this machine's networks. No machine can have
/// these addresses (RFC 919; RFC 4291, section 2.6.1). Networks of only two addresses are skipped,
/// because both of their addresses are usable (RFC 3021).
pub(crate) fn reserved_addresses() -> Vec<IpAddr> {
    local_networks()
        .filter(|network| network.max_prefix_len() - network.prefix_len() > 1)
        .flat_map(|network| [network.network(), network.broadcast()])
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requested_addresses_can_be_in_any_network_of_this_machine() {
        let pools = allowed_pools(&ServiceRanges::AnyRequested);

        let own =
            host::list_interfaces().into_iter().flatten().flat_map(|interface| interface.networks);
        for network in own.filter(|network| !is_single_address(*network)) {
            let is_allowed = pools.iter().any(|pool| pool.range.contains(network.addr()));
            assert_eq!(is_allowed, !network.addr().is_loopback(), "{network}");
        }
        assert_eq!(pools.iter().flat_map(|pool| pool.range.addresses()).next(), None);
    }
}
