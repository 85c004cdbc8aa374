//! Ranges of IP addresses.

use kube_vip_common::ip_network::IpNet;
use std::net::IpAddr;

/// In `services`, for addresses that Services only get if they request them.
pub(crate) const REQUESTED_ONLY: &str = "requested";

/// All addresses from `first` to `last`, including both. They are of the same family.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct AddressRange {
    /// The lowest address.
    pub first: IpAddr,
    /// The highest address, which may be equal to `first`.
    pub last: IpAddr,
    /// True if a Service only gets an address of this range if it requests it.
    pub requested_only: bool,
}

/// A range in `services`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Pool {
    /// Empty if the range has no name. Several ranges can have the same name.
    pub name: String,
    /// The addresses, and whether Services must request them.
    pub range: AddressRange,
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
        if let Some((first, last)) = text.split_once('-') {
            let first: IpAddr = first.trim().parse().ok()?;
            let last: IpAddr = last.trim().parse().ok()?;
            let is_valid = first.is_ipv4() == last.is_ipv4() && first <= last;
            return is_valid.then_some(Self { first, last, requested_only: false });
        }
        if let Ok(network) = text.parse::<IpNet>() {
            return Some(Self::of_network(network));
        }

        let address: IpAddr = text.trim().parse().ok()?;
        Some(Self::of_network(address.into()))
    }

    /// Returns all addresses of a network.
    pub fn of_network(network: IpNet) -> Self {
        Self { first: network.network(), last: network.broadcast(), requested_only: false }
    }

    /// Like [`parse_pools`], without the names.
    ///
    /// # Errors
    /// The first invalid part.
    pub fn parse_list(text: &str) -> Result<Vec<Self>, InvalidRange> {
        Ok(parse_pools(text)?.into_iter().map(|pool| pool.range).collect())
    }

    /// The inverse of [`to_number`], in the family of this range.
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
    pub fn intersect(&self, other: &Self) -> Option<Self> {
        let first = self.first.max(other.first);
        let last = self.last.min(other.last);
        if self.first.is_ipv4() != other.first.is_ipv4() || first > last {
            return None;
        }

        Some(Self { first, last, requested_only: self.requested_only || other.requested_only })
    }

    /// Returns the addresses that kube-vip may choose, but not more than about 16 million.
    pub fn addresses(self) -> impl Iterator<Item = IpAddr> {
        // An IPv6 network has more addresses than anybody could use.
        const MAX_OFFSET: u128 = 1 << 24;

        let first = to_number(self.first);
        let last_offset = (to_number(self.last) - first).min(MAX_OFFSET);
        let count = if self.requested_only { 0 } else { last_offset + 1 };
        (0..count).map(move |offset| self.address_at(first + offset))
    }
}

/// Parses ranges that are separated by commas: `10.0.0.200-10.0.0.250, public=203.0.113.8/29 requested`.
///
/// # Errors
/// The first invalid part.
pub fn parse_pools(text: &str) -> Result<Vec<Pool>, InvalidRange> {
    text.split(',').map(str::trim).filter(|part| !part.is_empty()).map(parse_pool).collect()
}

fn parse_pool(part: &str) -> Result<Pool, InvalidRange> {
    let (name, text) = part.split_once('=').unwrap_or(("", part));
    let requested = text.strip_suffix(REQUESTED_ONLY);
    let Some(mut range) = AddressRange::parse(requested.unwrap_or(text).trim()) else {
        return Err(InvalidRange(part.into()));
    };

    range.requested_only = requested.is_some();
    Ok(Pool { name: name.trim().to_owned(), range })
}

#[cfg(test)]
mod tests {
    use super::*;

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
