//! Encodes and decodes NETLINK_ROUTE messages about addresses (linux/rtnetlink.h, if_addr.h).
//!
//! Numbers are in host byte order, addresses in network byte order.

use super::netlink::{
    NETLINK_HEADER_LEN, NLM_F_CREATE, NLM_F_DUMP, NLM_F_EXCL, NLM_F_REPLACE, NLMSG_DONE,
    NetlinkAttributes, NetlinkBatch, read_result, read_u16, read_u32, take_message,
};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

const RTM_NEWLINK: u16 = 16;
const RTM_DELLINK: u16 = 17;
const RTM_SETLINK: u16 = 19;
const RTM_NEWADDR: u16 = 20;
const RTM_DELADDR: u16 = 21;
const RTM_GETADDR: u16 = 22;

const NLM_F_DUMP_INTR: u16 = 0x10; // in replies

const IFA_ADDRESS: u16 = 1;
const IFA_LOCAL: u16 = 2;
const IFA_CACHEINFO: u16 = 6;
const IFA_FLAGS: u16 = 8;
const IFA_PROTO: u16 = 11;

const IFA_F_NODAD: u32 = 0x02;
const IFA_F_NOPREFIXROUTE: u32 = 0x200;

/// The IFA_PROTO number that marks our addresses: 107, ASCII `k`. The kernel itself uses 1–3;
/// iproute2 shows it as `proto 107`.
///
/// Kernels before 5.18 ignore the attribute and never report it.
pub const OUR_ADDRESS_PROTO: u8 = b'k';

/// Lifetime of an address that the kernel never removes (INFINITY_LIFE_TIME).
pub const INFINITE_LIFETIME: u32 = u32::MAX;

/// What to do with an address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AddressChange {
    /// RTM_NEWADDR with CREATE and EXCL. Fails with EEXIST if the interface has the address.
    Add,
    /// RTM_NEWADDR with REPLACE. Resets lifetime and owner, and adds the address if it is missing.
    Renew,
    Remove,
}

/// Maximum length of a request. A test verifies it.
pub const MAX_ROUTE_REQUEST_BYTES: usize = 128;

/// Writes a request to change one address.
///
/// The address gets no prefix route, no duplicate address detection,
/// `preferred_lft` 0, and [`OUR_ADDRESS_PROTO`] as its owner. The kernel removes it after
/// `lifetime` seconds (`valid_lft`).
pub fn write_change(
    b: &mut NetlinkBatch,
    change: AddressChange,
    (address, prefix): (IpAddr, u8),
    index: u32,
    lifetime: u32,
) {
    let (kind, flags) = match change {
        AddressChange::Add => (RTM_NEWADDR, NLM_F_CREATE | NLM_F_EXCL),
        AddressChange::Renew => (RTM_NEWADDR, NLM_F_REPLACE),
        AddressChange::Remove => (RTM_DELADDR, 0),
    };
    b.add_message(kind, flags, |b| {
        b.put(&[address_family(address), prefix, 0, 0]);
        b.put(&index.to_ne_bytes());
        let (octets, len) = address_bytes(address);
        b.add_bytes(IFA_LOCAL, &octets[..len]);
        b.add_bytes(IFA_ADDRESS, &octets[..len]);
        if change != AddressChange::Remove {
            let nodad = if address.is_ipv6() { IFA_F_NODAD } else { 0 };
            b.add_bytes(IFA_FLAGS, &(IFA_F_NOPREFIXROUTE | nodad).to_ne_bytes());
            let mut life = [0; 16]; // struct ifa_cacheinfo: preferred, valid, created, updated
            life[4..8].copy_from_slice(&lifetime.to_ne_bytes());
            b.add_bytes(IFA_CACHEINFO, &life);
            b.add_bytes(IFA_PROTO, &[OUR_ADDRESS_PROTO]);
        }
    });
    b.request_ack();
}

/// Writes a request to set `promote_secondaries` for an interface. Without that, the kernel removes the
/// other IPv4 addresses of a network together with the first one.
pub fn write_promote_request(b: &mut NetlinkBatch, index: u32, is_on: bool) {
    b.add_message(RTM_SETLINK, 0, |b| {
        [0, index, 0, 0].iter().for_each(|word| b.put(&word.to_ne_bytes())); // struct ifinfomsg
        // IFLA_AF_SPEC, AF_INET, IFLA_INET_CONF, IPV4_DEVCONF_PROMOTE_SECONDARIES
        let set = |b: &mut NetlinkBatch| b.add_bytes(20, &u32::from(is_on).to_ne_bytes());
        b.add_attribute(26, |b| b.add_attribute(2, |b| b.add_attribute(1, set)));
    });
    b.request_ack();
}

/// Writes a request for all addresses of the same family as `like`, on all interfaces.
pub fn write_dump_request(b: &mut NetlinkBatch, like: IpAddr) {
    b.add_message(RTM_GETADDR, NLM_F_DUMP, |b| b.put(&[address_family(like), 0, 0, 0, 0, 0, 0, 0]));
}

/// Returns an address as bytes, and how many of them are used.
pub(super) fn address_bytes(address: IpAddr) -> ([u8; 16], usize) {
    let mut bytes = [0; 16];
    match address {
        IpAddr::V4(a) => {
            bytes[..4].copy_from_slice(&a.octets());
            (bytes, 4)
        }
        IpAddr::V6(a) => (a.octets(), 16),
    }
}

/// Returns 32 for IPv4, 128 for IPv6.
pub const fn full_prefix_len(address: IpAddr) -> u8 {
    match address {
        IpAddr::V4(_) => 32,
        IpAddr::V6(_) => 128,
    }
}

pub(super) const fn address_family(address: IpAddr) -> u8 {
    match address {
        IpAddr::V4(_) => 2,  // AF_INET
        IpAddr::V6(_) => 10, // AF_INET6
    }
}

/// An address as the kernel reports it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HostAddress {
    pub interface_index: u32,
    pub address: IpAddr,
    pub prefix: u8,
    /// IFA_PROTO. `None` if the address has no owner or the kernel is older than 5.18.
    pub proto: Option<u8>,
    /// Remaining seconds until the kernel removes the address, or [`INFINITE_LIFETIME`].
    pub valid_seconds: u32,
    /// Remaining seconds until new connections no longer use it as their source. 0 for our
    /// addresses.
    pub preferred_seconds: u32,
}

impl HostAddress {
    /// Returns true if programs on this host use the address as their source by default.
    pub fn is_usable_source(&self) -> bool {
        let link_local = matches!(self.address, IpAddr::V6(v6) if v6.is_unicast_link_local());
        self.preferred_seconds > 0 && !link_local
    }
}

/// One message from the kernel.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NetlinkEvent {
    /// The result of a request: 0 or a positive errno.
    Answer(i32),
    /// The end of a dump: 0 or a positive errno.
    Done(i32),
    /// An address that exists (in a dump), or that was added or changed (in an event).
    Address(HostAddress),
    AddressRemoved(HostAddress),
    /// An interface was added, changed or removed.
    Link,
    /// An irrelevant or invalid message.
    Other,
}

/// A message with the relevant parts of its header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NetlinkMessage {
    pub seq: u32,
    /// The addresses changed during the dump, so it must be repeated (NLM_F_DUMP_INTR).
    pub interrupted: bool,
    pub event: NetlinkEvent,
}

/// Iterates over the messages in a datagram. Stops at an invalid length.
pub struct NetlinkMessages<'a>(pub &'a [u8]);

impl Iterator for NetlinkMessages<'_> {
    type Item = NetlinkMessage;

    fn next(&mut self) -> Option<NetlinkMessage> {
        let message = take_message(&mut self.0)?;
        let flags = read_u16(message, 6)?;
        Some(NetlinkMessage {
            seq: read_u32(message, 8)?,
            interrupted: flags & NLM_F_DUMP_INTR != 0,
            event: parse_event(message),
        })
    }
}

fn parse_event(message: &[u8]) -> NetlinkEvent {
    let body = &message[NETLINK_HEADER_LEN..];
    if let Some(errno) = read_result(message) {
        return NetlinkEvent::Answer(errno);
    }
    let parsed = match read_u16(message, 4) {
        Some(NLMSG_DONE) => {
            Some(NetlinkEvent::Done(read_u32(body, 0).map_or(0, |e| (e as i32).saturating_neg())))
        }
        Some(RTM_NEWADDR) => parse_address(body).map(NetlinkEvent::Address),
        Some(RTM_DELADDR) => parse_address(body).map(NetlinkEvent::AddressRemoved),
        Some(RTM_NEWLINK | RTM_DELLINK) => Some(NetlinkEvent::Link),
        _ => None,
    };
    parsed.unwrap_or(NetlinkEvent::Other)
}

fn parse_address(body: &[u8]) -> Option<HostAddress> {
    let (family, prefix, index) = (*body.first()?, *body.get(1)?, read_u32(body, 4)?);
    let mut found = HostAddress {
        interface_index: index,
        address: Ipv4Addr::UNSPECIFIED.into(),
        prefix,
        proto: None,
        valid_seconds: INFINITE_LIFETIME,
        preferred_seconds: INFINITE_LIFETIME,
    };
    // On point-to-point interfaces IFA_ADDRESS is the other end, and IFA_LOCAL is the address.
    let (mut local, mut address) = (None, None);
    for (kind, data) in NetlinkAttributes(body.get(8..)?) {
        match kind {
            IFA_LOCAL => local = parse_ip(family, data),
            IFA_ADDRESS => address = parse_ip(family, data),
            IFA_PROTO => found.proto = data.first().copied(),
            IFA_CACHEINFO => {
                found.preferred_seconds = read_u32(data, 0)?;
                found.valid_seconds = read_u32(data, 4)?;
            }
            _ => {}
        }
    }
    found.address = local.or(address)?;
    Some(found)
}

fn parse_ip(family: u8, data: &[u8]) -> Option<IpAddr> {
    match family {
        2 => Some(Ipv4Addr::from(<[u8; 4]>::try_from(data).ok()?).into()),
        10 => Some(Ipv6Addr::from(<[u8; 16]>::try_from(data).ok()?).into()),
        _ => None,
    }
}

#[cfg(test)]
#[cfg(target_endian = "little")]
mod tests {
    use super::*;

    const V4: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 0, 0, 9));
    const V6: IpAddr = IpAddr::V6(Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 9));

    fn request(change: AddressChange, address: IpAddr, index: u32, lifetime: u32) -> Vec<u8> {
        let mut b = NetlinkBatch::new(MAX_ROUTE_REQUEST_BYTES);
        b.set_next_seq(7);
        write_change(b.clear(), change, (address, full_prefix_len(address)), index, lifetime);
        b.as_bytes().expect("the request fits").to_vec()
    }

    #[test]
    fn a_request_to_add_an_address_is_byte_exact() {
        #[rustfmt::skip]
        let want: &[u8] = &[
            // RTM_NEWADDR, REQUEST|ACK|EXCL|CREATE
            76, 0, 0, 0, 20, 0, 0x05, 0x06, 7, 0, 0, 0, 0, 0, 0, 0,
            2, 32, 0, 0, 3, 0, 0, 0,                                // AF_INET, /32, index 3
            8, 0, 2, 0, 10, 0, 0, 9, 8, 0, 1, 0, 10, 0, 0, 9,       // IFA_LOCAL, IFA_ADDRESS
            8, 0, 8, 0, 0, 2, 0, 0,                                 // IFA_FLAGS: NOPREFIXROUTE
            // IFA_CACHEINFO: preferred 0, valid 2
            20, 0, 6, 0, 0, 0, 0, 0, 2, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0,
            5, 0, 11, 0, 107, 0, 0, 0,                              // IFA_PROTO
        ];
        assert_eq!(request(AddressChange::Add, V4, 3, 2), want);
    }

    #[test]
    fn every_request_fits_and_contains_its_length() {
        for change in [AddressChange::Add, AddressChange::Renew, AddressChange::Remove] {
            for address in [V4, V6] {
                let m = request(change, address, u32::MAX, INFINITE_LIFETIME);
                assert_eq!(read_u32(&m, 0).map(|n| n as usize), Some(m.len()));
            }
        }
        let mut b = NetlinkBatch::new(24);
        write_dump_request(b.clear(), V6);
        assert_eq!(b.as_bytes().map(<[u8]>::len).ok(), Some(24));
    }

    #[test]
    fn requests_are_decoded_unchanged() {
        for address in [V4, V6] {
            let m = request(AddressChange::Renew, address, 5, 2);
            let want = HostAddress {
                interface_index: 5,
                address,
                prefix: full_prefix_len(address),
                proto: Some(OUR_ADDRESS_PROTO),
                valid_seconds: 2,
                preferred_seconds: 0,
            };
            let got: Vec<_> = NetlinkMessages(&m).collect();
            assert_eq!(
                got,
                [NetlinkMessage { seq: 7, interrupted: false, event: NetlinkEvent::Address(want) }]
            );
        }
    }

    #[test]
    fn results_and_interrupted_dumps_are_decoded() {
        let mut error = vec![20, 0, 0, 0, 2, 0, 0, 0, 4, 0, 0, 0, 0, 0, 0, 0];
        error.extend((-libc::EEXIST).to_ne_bytes());
        let mut done = vec![20, 0, 0, 0, 3, 0, 0x12, 0, 5, 0, 0, 0, 0, 0, 0, 0];
        done.extend(0i32.to_ne_bytes());
        let both: Vec<_> = NetlinkMessages(&[error, done].concat()).collect();
        assert_eq!(
            both[0],
            NetlinkMessage {
                seq: 4,
                interrupted: false,
                event: NetlinkEvent::Answer(libc::EEXIST)
            }
        );
        assert_eq!(
            both[1],
            NetlinkMessage { seq: 5, interrupted: true, event: NetlinkEvent::Done(0) }
        );
    }

    #[test]
    fn truncated_and_damaged_messages_cause_no_panic() {
        let m = request(AddressChange::Add, V6, 3, 2);
        for len in 0..=m.len() {
            let mut bytes = m[..len].to_vec();
            let _ = NetlinkMessages(&bytes).count();
            for at in 0..len {
                for value in [0, 1, 3, 4, 5, 0x7f, 0x80, 0xff] {
                    let old = std::mem::replace(&mut bytes[at], value);
                    assert!(NetlinkMessages(&bytes).count() <= 6);
                    bytes[at] = old;
                }
            }
        }
    }
}
