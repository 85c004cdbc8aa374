//! Values that exist once for IPv4 and once for IPv6.

use std::net::IpAddr;

/// One value for each IP family.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PerFamily<T> {
    /// The value for IPv4, which includes ARP.
    pub ipv4: T,
    /// The value for IPv6.
    pub ipv6: T,
}

impl<T> PerFamily<T> {
    /// Returns the value for the family of `address`.
    pub(crate) const fn of(&self, address: IpAddr) -> &T {
        if address.is_ipv6() { &self.ipv6 } else { &self.ipv4 }
    }

    pub(crate) const fn of_mut(&mut self, address: IpAddr) -> &mut T {
        if address.is_ipv6() { &mut self.ipv6 } else { &mut self.ipv4 }
    }

    /// Returns both values, IPv4 first.
    pub(crate) fn iter(&self) -> impl Iterator<Item = &T> {
        [&self.ipv4, &self.ipv6].into_iter()
    }
}
