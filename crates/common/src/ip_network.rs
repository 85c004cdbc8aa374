//! Networks in CIDR notation (RFC 4632, RFC 4291 §2.3).

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

/// An address and its prefix length, for example `10.0.0.0/8`. IPv4-mapped IPv6 addresses count as
/// IPv4.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct IpNetwork {
    pub address: IpAddr,
    pub prefix_len: u8,
}

impl IpNetwork {
    /// Returns the network that contains only this address.
    pub const fn single(address: IpAddr) -> Self {
        Self { address, prefix_len: if address.is_ipv4() { 32 } else { 128 } }
    }

    pub fn contains(&self, ip: IpAddr) -> bool {
        let address = ip.to_canonical();
        address.is_ipv4() == self.is_ipv4()
            && Self { address, ..*self }.without_host_bits() == self.without_host_bits()
    }

    /// Returns the same network with all bits after the prefix set to zero.
    #[must_use]
    pub fn without_host_bits(self) -> Self {
        Self { address: self.ends()[0], ..self }
    }

    /// Returns the first address and the last one.
    pub fn ends(self) -> [IpAddr; 2] {
        match self.address {
            IpAddr::V4(ip) => {
                let host_bits = u32::MAX.checked_shr(self.prefix_len.into()).unwrap_or(0);
                [ip.to_bits() & !host_bits, ip.to_bits() | host_bits]
                    .map(|it| Ipv4Addr::from_bits(it).into())
            }
            IpAddr::V6(ip) => {
                let host_bits = u128::MAX.checked_shr(self.prefix_len.into()).unwrap_or(0);
                [ip.to_bits() & !host_bits, ip.to_bits() | host_bits]
                    .map(|it| Ipv6Addr::from_bits(it).into())
            }
        }
    }

    /// Returns true for an address in fe80::/10, which each link can have for itself.
    pub const fn is_ipv6_link_local(self) -> bool {
        matches!(self.address, IpAddr::V6(address) if address.is_unicast_link_local())
    }

    /// Returns true for a prefix length of 32 (IPv4) or 128 (IPv6).
    pub const fn is_single_address(self) -> bool {
        self.prefix_len >= if self.is_ipv4() { 32 } else { 128 }
    }

    pub const fn is_ipv4(self) -> bool {
        self.address.is_ipv4()
    }
}

impl fmt::Display for IpNetwork {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.address, self.prefix_len)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_network_contains_addresses_with_the_same_prefix() {
        let address = |text: &str| text.parse::<IpAddr>().expect("an address");
        for (network, prefix, inside, outside) in [
            ("10.0.0.0", 8, "10.255.0.1", "11.0.0.1"),
            ("10.0.0.128", 25, "10.0.0.200", "10.0.0.127"),
            ("0.0.0.0", 0, "203.0.113.9", "2001:db8::1"),
            ("2001:db8::1", 32, "2001:db8:1::1", "2001:db9::1"),
            ("2001:db8::1", 128, "2001:db8::1", "2001:db8::2"),
        ] {
            let network = IpNetwork { address: address(network), prefix_len: prefix };
            assert!(
                network.contains(address(inside)) && !network.contains(address(outside)),
                "{network}"
            );
        }
    }
}
