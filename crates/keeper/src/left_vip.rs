//! Decides whether an address of this host is a VIP that the Go program kube-vip has left. Pure.
//!
//! Before its version 1.3, nothing marks such an address. So each one stays that the host may need for
//! itself. The daemon decides when a left VIP goes.

use crate::kernel::route::HostAddress;
use crate::ownership::may_be_vip;
use kube_vip_common::ip_network::{IpNet, is_single_address};
use serde::{Deserialize, Serialize};

/// A lifetime of a year counts as forever. On 32-bit machines, the Go program asks for 68 years.
const LASTING_SECONDS: u32 = 365 * 86400;

/// Since version 1.3, the Go program gives its addresses this protocol number, unless it has another.
const GO_ADDRESS_PROTO: u8 = 248;

/// What an address is that another program has added in the place of a VIP.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LeftVipVerdict {
    /// The Go program has left it, and the keeper removes it when the daemon says so.
    Removable,
    /// It isn't on the VIP's interface, or it has another prefix length, lifetime or owner than the
    /// Go program would give it.
    OtherForm,
    /// It may be the node's own address.
    OwnAddress,
    /// A route has it as its preferred source, and the kernel would delete that route with it.
    RouteSource,
    /// Another keeper has the VIP, the address is gone, or the kernel has refused a request.
    Unknown,
}

/// Returns the address that the Go program has left as `vip` on an interface. `addresses` are those
/// of the VIP's IP version, in the kernel's order. `go_proto` is that program's `vip_routingprotocol`.
/// The caller still has to look at the routes.
///
/// # Errors
/// Why no address may be removed.
pub(crate) fn find_left_vip(
    vip: IpNet,
    interface_index: u32,
    go_proto: Option<u8>,
    addresses: &[HostAddress],
) -> Result<HostAddress, LeftVipVerdict> {
    let is_foreign_copy =
        |address: &HostAddress| address.network.addr() == vip.addr() && !may_be_vip(address);
    if !addresses.iter().any(is_foreign_copy) {
        return Err(LeftVipVerdict::Unknown);
    }

    let has_go_form = |address: &&HostAddress| {
        address.network == vip
            && address.interface_index == interface_index
            && address.valid_seconds >= LASTING_SECONDS
            && [None, Some(GO_ADDRESS_PROTO), go_proto].contains(&address.proto)
    };
    let left = addresses.iter().find(has_go_form).ok_or(LeftVipVerdict::OtherForm)?;

    if may_be_own_address(left, addresses) {
        return Err(LeftVipVerdict::OwnAddress);
    }
    Ok(*left)
}

/// Returns false only if something shows that `address` was added beside the node's own.
fn may_be_own_address(address: &HostAddress, all: &[HostAddress]) -> bool {
    // Newer versions of the Go program deprecate their VIP, so that it is nobody's source address.
    let is_deprecated = address.preferred_seconds == 0;
    if is_deprecated || address.is_secondary {
        return false;
    }
    if !is_single_address(address.network) {
        return true;
    }

    // A node's own address may lack a network too, as in some clouds and with DHCPv6.
    let is_neighbour = |other: &&HostAddress| {
        other.interface_index == address.interface_index
            && other.network.addr() != address.network.addr()
            && other.is_usable_source()
    };
    let is_more_likely_own = |other: &HostAddress| {
        let is_from_dhcp = other.valid_seconds < LASTING_SECONDS;
        is_from_dhcp || !is_single_address(other.network)
    };
    if all.iter().filter(is_neighbour).any(is_more_likely_own) {
        return false;
    }

    // The kernel lists IPv4 addresses in the order in which they were added.
    let mut earlier = all.iter().take_while(|other| *other != address);
    let was_added_later =
        address.network.addr().is_ipv4() && earlier.any(|other| is_neighbour(&other));
    !was_added_later
}

#[cfg(test)]
mod tests {
    use super::LeftVipVerdict::{OtherForm, OwnAddress, Removable, Unknown};
    use super::*;
    use crate::kernel::route::{INFINITE_LIFETIME, OUR_ADDRESS_PROTO};
    use std::time::Duration;

    const ETH0: u32 = 2;

    /// Parses an address on eth0, followed by words that say what is special about it.
    fn parse_address(text: &str) -> HostAddress {
        let mut words = text.split(' ');
        let network = words.next().and_then(|word| word.parse().ok()).expect(text);
        let mut address = HostAddress {
            proto: None,
            valid_seconds: INFINITE_LIFETIME,
            preferred_seconds: INFINITE_LIFETIME,
            ..HostAddress::ours(ETH0, network, Duration::ZERO)
        };

        for word in words {
            match word {
                "secondary" => address.is_secondary = true,
                "deprecated" => address.preferred_seconds = 0,
                "dhcp" => address.valid_seconds = 86400,
                "arm" => address.valid_seconds = u32::MAX / 2,
                "lo" => address.interface_index = 1,
                "marked" => address.proto = Some(OUR_ADDRESS_PROTO),
                "go" => address.proto = Some(248),
                "configured" => address.proto = Some(77),
                "held" => address = HostAddress::ours(ETH0, network, Duration::from_secs(5)),
                _ => panic!("{text}"),
            }
        }
        address
    }

    #[test]
    fn only_what_the_go_program_has_left_is_removable() {
        for (vip, addresses, expected) in [
            ("10.0.0.9/32", "10.0.0.1/24, 10.0.0.9/32", Removable),
            ("10.0.0.9/32", "10.0.0.9/32, 10.0.0.1/24", Removable),
            ("10.0.0.9/32", "10.0.0.1/32, 10.0.0.9/32", Removable),
            ("10.0.0.9/32", "10.0.0.1/24, 10.0.0.9/32 arm", Removable),
            ("10.0.0.9/32", "10.0.0.1/24, 10.0.0.9/32 go", Removable),
            ("10.0.0.9/32", "10.0.0.1/24, 10.0.0.9/32 configured", Removable),
            ("10.0.0.9/24", "10.0.0.1/24, 10.0.0.9/24 secondary", Removable),
            ("fd00::9/64", "fd00::9/64 deprecated, fd00::1/64", Removable),
            ("fd00::9/128", "fd00::9/128, fd00::1/128 dhcp", Removable),
            ("10.0.0.9/32", "10.0.0.1/24, 10.0.0.9/24 secondary", OtherForm),
            ("10.0.0.9/32", "10.0.0.1/24, 10.0.0.9/32 lo", OtherForm),
            ("10.0.0.9/32", "10.0.0.1/24, 10.0.0.9/32 marked", OtherForm),
            ("fd00::9/128", "fd00::9/128 dhcp, fd00::1/64", OtherForm),
            ("10.0.0.9/24", "10.0.0.9/24, 10.0.0.1/24 secondary", OwnAddress),
            ("10.0.0.9/32", "127.0.0.1/8 lo, 10.0.0.9/32, 10.0.0.1/32", OwnAddress),
            ("10.0.0.9/32", "10.0.0.7/32 held, 10.0.0.9/32", OwnAddress),
            ("fd00::9/64", "fd00::9/64, fd00::1/64", OwnAddress),
            ("fd00::9/128", "fd00::9/128, fe80::1/64", OwnAddress),
            ("10.0.0.9/32", "10.0.0.1/24, 10.0.0.9/32 held", Unknown),
        ] {
            let all: Vec<_> = addresses.split(", ").map(parse_address).collect();
            let verdict = find_left_vip(vip.parse().expect(vip), ETH0, Some(77), &all).err();
            assert_eq!(verdict.unwrap_or(Removable), expected, "{vip} among {addresses}");
        }
    }
}
