//! Ranges of IP addresses.

use kube_vip_common::ip_network::{IpNet, is_single_address};
use kube_vip_sys::host;
use std::net::IpAddr;

/// In `services`, for addresses that Services only get if they request them.
const REQUESTED_ONLY: &str = "requested";

/// All addresses from `first` to `last`, including both. They are of the same family.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct AddressRange {
    pub first: IpAddr,
    pub last: IpAddr,
    /// True if a Service only gets an address of this range if it requests it.
    pub requested_only: bool,
}

/// A text that is no [`AddressRange`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "{0} is not a range of addresses: use a form like 10.0.0.200-10.0.0.250, 10.0.0.192/26 or 10.0.0.200"
)]
pub struct InvalidRange(String);

fn to_number(address: IpAddr) -> u128 {
    match address {
        IpAddr::V4(v4) => u32::from(v4).into(),
        IpAddr::V6(v6) => v6.into(),
    }
}

impl AddressRange {
    /// Parses a range like `10.0.0.200-10.0.0.250`, a network like `10.0.0.192/26`, or a single
    /// address.
    pub fn parse(text: &str) -> Option<Self> {
        let address = |text: &str| text.trim().parse::<IpAddr>().ok();
        if let Some((first, last)) = text.split_once('-') {
            let (first, last) = (address(first)?, address(last)?);
            let is_valid = first.is_ipv4() == last.is_ipv4() && first <= last;
            return is_valid.then_some(Self { first, last, requested_only: false });
        }
        let network = text.parse().ok().or_else(|| address(text).map(IpNet::from))?;
        Some(Self::of_network(network))
    }

    fn of_network(network: IpNet) -> Self {
        Self { first: network.network(), last: network.broadcast(), requested_only: false }
    }

    /// Like [`parse_pools`], without the names.
    ///
    /// # Errors
    /// The same.
    pub(crate) fn parse_list(text: &str) -> Result<Vec<Self>, InvalidRange> {
        Ok(parse_pools(text)?.into_iter().map(|(_, range)| range).collect())
    }

    fn address_at(&self, number: u128) -> IpAddr {
        if self.first.is_ipv4() {
            IpAddr::from((number as u32).to_be_bytes())
        } else {
            IpAddr::from(number.to_be_bytes())
        }
    }

    /// Returns true if the address is in the range.
    pub fn contains(&self, address: IpAddr) -> bool {
        self.first.is_ipv4() == address.is_ipv4() && self.first <= address && address <= self.last
    }

    /// Returns the addresses that are in both ranges.
    pub(crate) fn intersect(&self, other: &Self) -> Option<Self> {
        let (first, last) = (self.first.max(other.first), self.last.min(other.last));
        (self.first.is_ipv4() == other.first.is_ipv4() && first <= last).then_some(Self {
            first,
            last,
            requested_only: self.requested_only || other.requested_only,
        })
    }

    /// Returns the addresses that kube-vip may choose, but not more than about 16 million.
    pub fn addresses(self) -> impl Iterator<Item = IpAddr> {
        // An IPv6 network has more addresses than anybody could use.
        let (first, last) = (to_number(self.first), to_number(self.last));
        let count = u64::try_from(last - first).unwrap_or(u64::MAX).min(1 << 24);
        let numbers = (0..=count).take_while(move |_| !self.requested_only);
        numbers.map(move |n| self.address_at(first + u128::from(n)))
    }
}

/// Returns the networks that this machine's interfaces are in, except loopback.
fn local_networks() -> Vec<AddressRange> {
    let networks = host::list_interfaces().into_iter().flatten().flat_map(|i| i.networks);
    let shared = networks.filter(|n| !is_single_address(*n) && !n.addr().is_loopback());
    let ranges = shared.map(AddressRange::of_network);
    ranges.map(|range| AddressRange { requested_only: true, ..range }).collect()
}

/// Returns the first and the last address of this machine's networks. They are for the whole network
/// (RFC 919; RFC 4291, section 2.6.1).
pub(crate) fn reserved_addresses() -> Vec<IpAddr> {
    let is_large = |range: &AddressRange| to_number(range.last) - to_number(range.first) > 1;
    local_networks()
        .into_iter()
        .filter(is_large)
        .flat_map(|range| [range.first, range.last])
        .collect()
}

/// Parses a list of ranges, separated by commas. Returns each with the name of its pool, which may be
/// empty: `10.0.0.200-10.0.0.250, public=203.0.113.8/29 requested`. `requested` alone stands for all
/// networks of this machine.
///
/// # Errors
/// The first invalid part.
pub fn parse_pools(text: &str) -> Result<Vec<(String, AddressRange)>, InvalidRange> {
    if text.trim() == REQUESTED_ONLY {
        return Ok(local_networks().into_iter().map(|range| (String::new(), range)).collect());
    }
    let parse = |part: &str| {
        let (name, text) = part.split_once('=').unwrap_or(("", part));
        let requested = text.strip_suffix(REQUESTED_ONLY);
        let range = AddressRange::parse(requested.unwrap_or(text).trim());
        let range = range.ok_or_else(|| InvalidRange(part.into()))?;
        Ok((name.trim().to_owned(), AddressRange { requested_only: requested.is_some(), ..range }))
    };
    text.split(',').map(str::trim).filter(|part| !part.is_empty()).map(parse).collect()
}

/// Parses the ranges in a configuration that has already been checked.
pub fn parse_ranges(text: Option<&str>) -> Vec<AddressRange> {
    AddressRange::parse_list(text.unwrap_or_default()).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requested_addresses_can_be_in_any_network_of_this_machine() {
        let own = host::list_interfaces().into_iter().flatten().flat_map(|i| i.networks);
        let own: Vec<_> = own.filter(|n| !is_single_address(*n)).collect();
        let ranges = AddressRange::parse_list("requested").expect("a known word");
        for network in own {
            let is_allowed = ranges.iter().any(|range| range.contains(network.addr()));
            assert_eq!(is_allowed, !network.addr().is_loopback(), "{network}");
        }
        assert_eq!(ranges.iter().copied().flat_map(AddressRange::addresses).next(), None);
    }

    #[test]
    fn ranges_have_three_forms() {
        for (text, first, last, count) in [
            ("10.0.0.200-10.0.0.202", "10.0.0.200", "10.0.0.202", 3),
            ("10.0.0.5/30", "10.0.0.4", "10.0.0.7", 4),
            ("10.0.0.5", "10.0.0.5", "10.0.0.5", 1),
            ("fd00::/126", "fd00::", "fd00::3", 4),
            ("0.0.0.0/0", "0.0.0.0", "255.255.255.255", (1 << 24) + 1),
            ("::/0", "::", "ffff:ffff:ffff:ffff:ffff:ffff:ffff:ffff", (1 << 24) + 1),
        ] {
            let range = AddressRange::parse(text).expect(text);
            assert_eq!(
                (range.first.to_string(), range.last.to_string()),
                (first.to_owned(), last.to_owned())
            );
            assert_eq!(range.addresses().count(), count, "{text}");
        }
        for text in ["", "a", "10.0.0.9-10.0.0.1", "10.0.0.1-fd00::", "10.0.0.0/33", "10.0.0.0/"] {
            assert!(AddressRange::parse(text).is_none(), "{text}");
        }
        assert!(
            AddressRange::parse_list("10.0.0.1, x")
                .is_err_and(|why| why.to_string().starts_with("x is not a range"))
        );
    }
}
