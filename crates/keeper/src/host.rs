//! What this host has, and what that means for a VIP. Pure.

use crate::frames::MacAddress;
use crate::kernel::route::{HostAddress, Link};
use crate::ownership::OwnershipRule;
use kube_vip_common::ip_network::{IpNet, is_ipv6_link_local, is_single_address};
use kube_vip_sys::host::InterfaceRank;
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::net::IpAddr;

/// This host's interfaces, kept up to date by the kernel's events, and its addresses from the last dump.
#[derive(Debug, Default)]
pub(crate) struct Host {
    pub links: BTreeMap<u32, Link>,
    /// For IPv4 and IPv6.
    addresses: [Addresses; 2],
}

/// The addresses of one family, each with its position in the kernel's list.
#[derive(Debug, Default)]
struct Addresses {
    is_read: bool,
    /// Sorted by address.
    all: Vec<(usize, HostAddress)>,
    /// Those that programs use as their source, by interface.
    sources: BTreeMap<u32, Vec<(usize, HostAddress)>>,
    /// Those of them that are in a network.
    networks: Vec<HostAddress>,
}

/// A VIP on this host.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Situation {
    /// What this program has added, even if its interface was renamed or isn't the configured one.
    pub ours: Option<HostAddress>,
    /// It comes before all other IPv4 addresses of its interface, so the kernel would use it as the
    /// source of multicast.
    pub is_first: bool,
    /// Addresses of the host in the same network come after it, and may depend on it.
    pub has_secondaries: bool,
    /// Another program has added it to an interface in its network.
    pub foreign: bool,
    /// Another interface has it too: `lo` for direct routing, or `kube-ipvs0`.
    pub has_copy: bool,
    /// This node's address on the interface: if possible in the same network, and permanent.
    pub own: Option<IpNet>,
}

impl Host {
    /// Replaces the addresses of a family.
    pub(crate) fn set_addresses(&mut self, is_ipv6: bool, listed: Vec<HostAddress>) {
        let all = listed.into_iter().enumerate().collect();
        let mut addresses = Addresses { is_read: true, all, ..Addresses::default() };
        for &(position, it) in addresses.all.iter().filter(|(_, it)| it.is_usable_source()) {
            addresses.sources.entry(it.interface_index).or_default().push((position, it));
            addresses.networks.extend(Some(it).filter(|it| !is_single_address(it.network)));
        }
        addresses.all.sort_unstable_by_key(|(position, it)| (it.network.addr(), *position));
        self.addresses[usize::from(is_ipv6)] = addresses;
    }

    /// Finds an interface by its name or an alternative one.
    pub(crate) fn link_named(&self, name: &str) -> Option<&Link> {
        self.links.values().find(|link| link.is_named(name))
    }

    /// Returns the first interface that has a VIP.
    pub(crate) fn link_with(&self, address: IpAddr) -> Option<&Link> {
        self.links.get(&self.family(address).find(address).first()?.1.interface_index)
    }

    /// Returns the best interface whose network contains a VIP. `node_link` has the node address.
    pub(crate) fn choose_link(&self, vip: IpAddr, node_link: Option<u32>) -> Option<&Link> {
        let near = self.family(vip).networks.iter().filter(|own| own.network.contains(&vip));

        near.filter_map(|own| self.links.get(&own.interface_index)).max_by_key(|link| {
            InterfaceRank {
                has_node_address: node_link == Some(link.index),
                has_neighbors: link.mac.is_some(),
                has_carrier: link.up,
                position: Reverse(link.index as usize),
            }
        })
    }

    /// Returns the name of an interface, and of all others in the network of its `own` address.
    pub(crate) fn names_in_network(&self, index: u32, own: IpNet) -> Vec<String> {
        let networks = self.family(own.addr()).networks.iter();
        let same = networks.filter(|it| it.network.trunc() == own.trunc());
        let indexes = [index].into_iter().chain(same.map(|it| it.interface_index));
        indexes.filter_map(|index| Some(self.links.get(&index)?.name.clone())).collect()
    }

    /// Returns false before the first dump in the family of this address.
    pub(crate) fn knows_family_of(&self, address: IpAddr) -> bool {
        self.family(address).is_read
    }

    pub(crate) fn has_network_on(&self, index: u32) -> bool {
        let mut networks = self.addresses.iter().flat_map(|family| &family.networks);
        networks.any(|own| own.interface_index == index)
    }

    pub(crate) fn has_mac(&self, mac: MacAddress) -> bool {
        self.links.values().any(|link| link.mac == Some(mac))
    }

    pub(crate) fn situation(&self, rule: OwnershipRule) -> Situation {
        let (vip, addresses) = (rule.vip, self.family(rule.vip));
        let sources = addresses.sources.get(&rule.interface_index).into_iter().flatten();
        let sources = sources.filter(|(_, it)| it.network.addr() != vip);
        let suitability = |it: &HostAddress| (it.network.contains(&vip), it.is_permanent());
        let best = sources.clone().rev().max_by_key(|(_, it)| suitability(it));
        let mut found = Situation { own: best.map(|(_, it)| it.network), ..Situation::default() };
        for &(position, it) in addresses.find(vip) {
            if rule.is_ours(&it) {
                let depends_on_ours =
                    |other: &HostAddress| other.network.trunc() == it.network.trunc();
                let mut later = sources.clone().filter(|(other, _)| *other > position);
                // No address can get behind the secondary ones of another network.
                let can_pass = |first: &HostAddress| !first.is_secondary || depends_on_ours(first);
                let first = sources.clone().next();
                found.ours = Some(it);
                found.is_first = vip.is_ipv4()
                    && it.interface_index == rule.interface_index
                    && first.is_some_and(|(at, first)| position < *at && can_pass(first));
                found.has_secondaries = later.any(|(_, other)| depends_on_ours(other));
            } else if it.interface_index == rule.interface_index {
                found.foreign = true;
            } else if !is_ipv6_link_local(it.network.addr()) {
                let is_near = |other: &HostAddress| {
                    other.interface_index == it.interface_index && other.network.contains(&vip)
                };
                found.has_copy = true;
                found.foreign |=
                    !is_single_address(it.network) || addresses.networks.iter().any(is_near);
            }
        }
        found
    }

    fn family(&self, like: IpAddr) -> &Addresses {
        &self.addresses[usize::from(like.is_ipv6())]
    }
}

impl Addresses {
    fn find(&self, address: IpAddr) -> &[(usize, HostAddress)] {
        let start = self.all.partition_point(|(_, it)| it.network.addr() < address);
        let end = self.all.partition_point(|(_, it)| it.network.addr() <= address);
        &self.all[start..end]
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kernel::route::INFINITE_LIFETIME;
    use std::time::Duration;

    /// Returns the situation of an address on interface 2. `addresses` are like `2 10.0.0.1/24`, and
    /// ours begin with `*`.
    fn situation(vip: &str, addresses: &[&str]) -> Situation {
        let parse = |text: &&str| {
            let words: Vec<&str> = text.trim_start_matches('*').split([' ', '/']).collect();
            let (address, prefix_len) = (words[1].parse().ok()?, words[2].parse().ok()?);
            let network = IpNet::new(address, prefix_len).ok()?;
            let ours = HostAddress::ours(words[0].parse().ok()?, network, Duration::from_secs(2));
            let (valid_seconds, preferred_seconds) = (INFINITE_LIFETIME, INFINITE_LIFETIME);
            let is_secondary = words.len() > 3;
            let other =
                HostAddress { proto: None, is_secondary, valid_seconds, preferred_seconds, ..ours };
            Some(if text.starts_with('*') { ours } else { other })
        };
        let (vip, mut host): (IpAddr, _) = (vip.parse().expect("an address"), Host::default());
        host.set_addresses(vip.is_ipv6(), addresses.iter().filter_map(parse).collect());
        host.situation(OwnershipRule { vip, interface_index: 2, has_record: false })
    }

    #[test]
    fn only_an_interface_in_the_same_network_makes_the_address_foreign() {
        let judge = |vip, addresses: &[&str]| {
            let Situation { has_copy, foreign, .. } = situation(vip, addresses);
            (has_copy, foreign)
        };
        assert_eq!(judge("10.0.0.9", &["2 10.0.0.9/32"]), (false, true));
        assert_eq!(judge("10.0.0.9", &["1 127.0.0.1/8", "1 10.0.0.9/32"]), (true, false));
        assert_eq!(judge("10.0.0.9", &["3 10.0.0.2/24", "3 10.0.0.9/32"]), (true, true));
        assert_eq!(judge("fe80::1", &["3 fe80::1/64"]), (false, false), "each link has its own");
    }

    #[test]
    fn the_node_address_is_the_first_one_in_the_same_network() {
        let all = ["1 10.0.0.7/24", "2 10.1.0.1/24", "2 10.0.0.1/24", "2 10.0.0.2/24"];
        let own = situation("10.0.0.9", &all).own.map(|own| own.to_string());
        assert_eq!(own.as_deref(), Some("10.0.0.1/24"));
    }

    #[test]
    fn addresses_that_come_after_ours_are_noticed() {
        let judge = |addresses: &[&str]| {
            let Situation { is_first, has_secondaries, .. } = situation("10.0.0.9", addresses);
            (is_first, has_secondaries)
        };
        assert_eq!(judge(&["2 10.0.0.1/24", "*2 10.0.0.9/24"]), (false, false));
        assert_eq!(judge(&["*2 10.0.0.9/32", "2 10.0.0.1/24"]), (true, false));
        assert_eq!(judge(&["*2 10.0.0.9/32", "2 10.0.0.2/24 secondary"]), (false, false));
        assert_eq!(judge(&["*2 10.0.0.9/24", "2 10.0.0.1/24 secondary"]), (true, true));
        assert_eq!(judge(&["2 10.1.0.1/24", "*2 10.0.0.9/24", "2 10.0.0.1/24"]), (false, true));
    }
}
