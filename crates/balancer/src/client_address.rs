//! A compact form of a client's address, because every connection stores one.

use std::net::{IpAddr, Ipv6Addr, SocketAddr};

/// A client's address and port.
///
/// An IPv4 address is stored in its IPv6-mapped form, so a client is equal to itself whether an
/// IPv4 or an IPv6 socket accepted it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct ClientAddress {
    ip: [u8; 16],
    port: u16,
}

impl ClientAddress {
    /// Returns the address. A mapped IPv4 address becomes a plain one.
    pub(crate) fn ip(&self) -> IpAddr {
        Ipv6Addr::from(self.ip).to_canonical()
    }

    /// Returns the address and port. The zone of a link-local address isn't stored.
    pub(crate) fn socket_address(&self) -> SocketAddr {
        SocketAddr::new(self.ip(), self.port)
    }

    /// Returns the 16 bytes of the IPv6 or IPv6-mapped address.
    pub(crate) const fn ip_bytes(&self) -> &[u8; 16] {
        &self.ip
    }
}

impl From<SocketAddr> for ClientAddress {
    fn from(address: SocketAddr) -> Self {
        Self { ip: ipv6_mapped_octets(address.ip()), port: address.port() }
    }
}

/// Returns the bytes of an IPv6 address, or of an IPv4 address as `::ffff:a.b.c.d`.
pub(crate) const fn ipv6_mapped_octets(ip: IpAddr) -> [u8; 16] {
    match ip {
        IpAddr::V4(ip) => ip.to_ipv6_mapped().octets(),
        IpAddr::V6(ip) => ip.octets(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_ipv4_client_is_the_same_through_an_ipv4_and_an_ipv6_socket() {
        let plain: SocketAddr = "192.0.2.7:1234".parse().expect("an address");
        let mapped: SocketAddr = "[::ffff:192.0.2.7]:1234".parse().expect("an address");
        assert_eq!(ClientAddress::from(plain), ClientAddress::from(mapped));
        assert_eq!(ClientAddress::from(mapped).socket_address(), plain);
        let ipv6: SocketAddr = "[2001:db8::1]:9".parse().expect("an address");
        assert_eq!(ClientAddress::from(ipv6).socket_address(), ipv6);
    }
}
