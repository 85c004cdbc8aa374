//! Decides which addresses of this host belong to kube-vip. It never touches an address without
//! proof that kube-vip added it.

use super::decisions::ADDRESS_LIFETIME;
use super::route_messages::{self, HostAddress, INFINITE_LIFETIME, OUR_ADDRESS_PROTO};
use kube_vip_common::spread::{SpreadPort, SpreadPorts};
use serde::{Deserialize, Serialize};
use std::net::IpAddr;

/// A shared address and its interface.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct InterfaceAddress {
    pub address: IpAddr,
    /// Name of the interface, e.g. `eth0`. If it is empty, the keeper waits for an interface in the
    /// address's network.
    pub interface: String,
    /// The ports that all nodes serve, whichever has the address.
    pub spread: SpreadPorts,
    /// The ports that are translated to this node's own address.
    pub redirect: Vec<SpreadPort>,
}

/// The relation of a host's address to a shared address (VIP).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AddressOwner {
    /// A different address.
    Unrelated,
    /// The VIP, added by this program.
    Ours,
    /// The VIP, but without proof that this program added it.
    Foreign,
}

/// What identifies the addresses that this program has added for one VIP.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OwnershipRule {
    pub vip: IpAddr,
    /// The VIP's interface.
    pub interface_index: u32,
    /// The kernel is older than 5.18 and doesn't store IFA_PROTO, but our record on disk contains
    /// the VIP and its interface.
    pub has_record: bool,
}

impl OwnershipRule {
    /// Returns the owner of `a`. Only an address on the VIP's interface can be ours.
    pub fn find_owner(&self, a: &HostAddress) -> AddressOwner {
        match () {
            _ if a.address != self.vip => AddressOwner::Unrelated,
            _ if a.interface_index == self.interface_index && self.is_marked(a) => {
                AddressOwner::Ours
            }
            _ => AddressOwner::Foreign,
        }
    }

    /// Returns true if an earlier run left the address, possibly on another interface.
    ///
    /// Only valid for a process that has the VIP's lock.
    pub fn is_left_over(&self, a: &HostAddress) -> bool {
        a.address == self.vip
            && self.is_marked(a)
            && (a.proto == Some(OUR_ADDRESS_PROTO) || a.interface_index == self.interface_index)
    }

    fn is_marked(&self, a: &HostAddress) -> bool {
        // Without IFA_PROTO, the properties of the address are proof only together with our record.
        let has_our_prefix =
            a.prefix == route_messages::full_prefix_len(self.vip) || looks_like_ours(a);
        a.proto == Some(OUR_ADDRESS_PROTO) && has_our_prefix
            || (self.has_record && a.proto.is_none() && looks_like_ours(a))
    }
}

/// Returns true if the address has the properties that we give to addresses. No other program uses
/// a full prefix length, no preferred lifetime and a lifetime of a few seconds.
pub fn looks_like_ours(a: &HostAddress) -> bool {
    let is_short_lived = a.valid_seconds != INFINITE_LIFETIME
        && u64::from(a.valid_seconds) <= ADDRESS_LIFETIME.as_secs();
    // With `spread`, an IPv4 address has the prefix of its network.
    (a.prefix == route_messages::full_prefix_len(a.address) || a.proto.is_some())
        && a.preferred_seconds == 0
        && is_short_lived
        && a.proto.is_none_or(|proto| proto == OUR_ADDRESS_PROTO)
}

/// Returns the line of our record on disk for one address. The record is only valid until the next
/// boot, like the addresses themselves.
pub fn format_record(interface: &str, vip: IpAddr, boot_id: &str) -> String {
    format!("kube-vip manages {vip} on {interface} since boot {boot_id}\n")
}

/// Returns true if a kernel release (`uname -r`) is 5.18 or later, which stores IFA_PROTO. An
/// invalid release counts as older.
pub fn release_has_proto(release: &str) -> bool {
    is_release_at_least(release, (5, 18))
}

/// Returns true if a kernel release is this version or a later one.
pub fn is_release_at_least(release: &str, version: (u32, u32)) -> bool {
    let mut numbers =
        release.split(|c: char| !c.is_ascii_digit()).map(|n| n.parse::<u32>().unwrap_or(0));
    (numbers.next().unwrap_or(0), numbers.next().unwrap_or(0)) >= version
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::Ipv4Addr;

    const VIP: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 0, 0, 9));
    const ME: OwnershipRule = OwnershipRule { vip: VIP, interface_index: 3, has_record: false };
    const OURS: HostAddress = HostAddress {
        interface_index: 3,
        address: VIP,
        prefix: 32,
        proto: Some(OUR_ADDRESS_PROTO),
        valid_seconds: 2,
        preferred_seconds: 0,
    };
    const PERMANENT: HostAddress =
        HostAddress { prefix: 24, valid_seconds: INFINITE_LIFETIME, ..OURS };

    #[test]
    fn only_a_marked_address_on_our_interface_is_ours() {
        let bare = HostAddress { proto: None, ..OURS };
        for (a, owner, why) in [
            (OURS, AddressOwner::Ours, "added by us"),
            (
                HostAddress { address: IpAddr::V4(Ipv4Addr::LOCALHOST), ..OURS },
                AddressOwner::Unrelated,
                "another address",
            ),
            (HostAddress { prefix: 24, ..OURS }, AddressOwner::Ours, "added by us, for spread"),
            (PERMANENT, AddressOwner::Foreign, "another prefix and lifetime"),
            (
                HostAddress { interface_index: 4, ..OURS },
                AddressOwner::Foreign,
                "another interface",
            ),
            (HostAddress { proto: Some(3), ..OURS }, AddressOwner::Foreign, "another owner"),
            (bare, AddressOwner::Foreign, "no owner on a kernel that stores owners"),
        ] {
            assert_eq!(ME.find_owner(&a), owner, "{why}");
        }
    }

    #[test]
    fn without_proto_the_record_and_the_properties_are_needed() {
        let old = OwnershipRule { has_record: true, ..ME };
        let bare = HostAddress { proto: None, ..OURS };
        assert_eq!(old.find_owner(&bare), AddressOwner::Ours);
        for foreign in [
            HostAddress { valid_seconds: INFINITE_LIFETIME, ..bare },
            HostAddress { valid_seconds: 8, ..bare },
            HostAddress { preferred_seconds: 2, ..bare },
            HostAddress { proto: Some(2), ..bare },
            HostAddress { prefix: 24, ..bare },
        ] {
            assert_eq!(old.find_owner(&foreign), AddressOwner::Foreign, "{foreign:?}");
        }
    }

    #[test]
    fn leftover_addresses_on_other_interfaces_need_our_proto() {
        assert!(
            ME.is_left_over(&OURS) && ME.is_left_over(&HostAddress { interface_index: 9, ..OURS })
        );
        assert!(
            !ME.is_left_over(&PERMANENT) && !ME.is_left_over(&HostAddress { proto: None, ..OURS })
        );
        let old = OwnershipRule { has_record: true, ..ME };
        assert!(old.is_left_over(&HostAddress { proto: None, ..OURS }));
        assert!(!old.is_left_over(&HostAddress { proto: None, interface_index: 9, ..OURS }));
    }

    #[test]
    fn kernels_since_5_18_store_the_owner() {
        for (release, keeps) in [
            ("5.18.0", true),
            ("6.1.0-rpi7-rpi-v8", true),
            ("5.17.99", false),
            ("4.19.97+", false),
            ("", false),
        ] {
            assert_eq!(release_has_proto(release), keeps, "{release}");
        }
    }
}
