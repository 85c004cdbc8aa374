//! Interfaces, addresses and routes (rtnetlink(7)).

use super::{family_of, octets, parse_octets};
use crate::frames::MacAddress;
use kube_vip_common::ip_network::{IpNet, is_ipv6_link_local, is_single_address};
use kube_vip_sys::host;
use kube_vip_sys::netlink::{
    Message, Netlink, Protocol, Request, attribute, find, parse_attributes, read_text, read_u16,
    read_u32,
};
use libc::{
    IFA_ADDRESS, IFA_CACHEINFO, IFA_LOCAL, IFLA_ADDRESS, IFLA_AF_SPEC, IFLA_ALT_IFNAME,
    IFLA_IFNAME, IFLA_MTU, IFLA_PROP_LIST, NLM_F_ACK, NLM_F_DUMP, RTA_DST, RTA_GATEWAY, RTA_OIF,
    RTA_SRC,
};
use nix::errno::Errno;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::time::Duration;

// linux/if_addr.h, if_link.h and ip.h
const IFA_FLAGS: u16 = 8;
const IFA_PROTO: u16 = 11;
const IFA_F_SECONDARY: u8 = 0x01;
const IFA_F_NODAD: u32 = 0x02;
const IFA_F_NOPREFIXROUTE: u32 = 0x200;
const IFLA_INET_CONF: u16 = 1;
const IPV4_DEVCONF_PROMOTE_SECONDARIES: u16 = 20;
/// Sizes of struct ifaddrmsg, ifinfomsg and rtmsg.
const ADDRESS_HEADER_LEN: usize = 8;
const LINK_HEADER_LEN: usize = 16;
const ROUTE_HEADER_LEN: usize = 12;

/// The IFA_PROTO number that marks our addresses: ASCII `k`, which iproute2 shows as `proto 107`.
/// Kernels before 5.18 ignore the attribute and never report it.
pub(crate) const OUR_ADDRESS_PROTO: u8 = b'k';
/// Lifetime of an address that the kernel never removes.
pub(crate) const INFINITE_LIFETIME: u32 = u32::MAX;

/// Addresses that are in nobody's network, so only a default route leads there.
const FAR_ADDRESSES: [IpAddr; 2] = [
    IpAddr::V4(Ipv4Addr::new(240, 0, 0, 1)),
    IpAddr::V6(Ipv6Addr::new(0x2000, 0, 0, 0, 0, 0, 0, 1)),
];

/// What to do with an address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AddressChange {
    /// Fails with EEXIST if the interface has the address.
    Add,
    /// Resets lifetime and owner, and adds the address if it is missing.
    Renew,
    Remove,
}

/// An address of an interface.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HostAddress {
    pub interface_index: u32,
    pub network: IpNet,
    /// The kernel adds a route to the network.
    pub has_route: bool,
    /// An earlier IPv4 address of the interface is in the same network. Such addresses come last.
    pub is_secondary: bool,
    /// IFA_PROTO. `None` if the address has no owner or the kernel is older than 5.18.
    pub proto: Option<u8>,
    /// Remaining seconds until the kernel removes the address, or `INFINITE_LIFETIME`.
    pub valid_seconds: u32,
    /// Remaining seconds until new connections no longer use it as their source.
    pub preferred_seconds: u32,
}

impl HostAddress {
    /// Returns an address as this program adds it. `lifetime` is cut to whole seconds.
    pub fn ours(interface_index: u32, network: IpNet, lifetime: Duration) -> Self {
        Self {
            interface_index,
            network,
            has_route: false,
            is_secondary: false,
            proto: Some(OUR_ADDRESS_PROTO),
            valid_seconds: lifetime.as_secs().try_into().unwrap_or(INFINITE_LIFETIME),
            preferred_seconds: 0,
        }
    }

    /// Returns true if programs go on using it as their source until somebody removes it.
    pub(crate) const fn is_permanent(&self) -> bool {
        self.preferred_seconds == INFINITE_LIFETIME
    }

    /// Returns true if programs on this host use the address as their source by default.
    pub(crate) fn is_usable_source(&self) -> bool {
        self.preferred_seconds > 0 && !is_ipv6_link_local(self.network.addr())
    }
}

/// An interface.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Link {
    pub index: u32,
    pub name: String,
    /// `altname` in `ip link`.
    pub other_names: Vec<String>,
    /// `None` if the interface isn't Ethernet, or without ARP (loopback, tunnels, `dummy`).
    pub mac: Option<MacAddress>,
    /// It is enabled, and the driver reports that it can transmit.
    pub up: bool,
    /// The index of the interface below a macvlan or VLAN, if that is in this namespace.
    pub parent: Option<u32>,
}

impl Link {
    pub fn is_named(&self, name: &str) -> bool {
        self.name == name || self.other_names.iter().any(|other| other == name)
    }
}

/// A change that the kernel reports.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RouteEvent {
    /// It was added or changed.
    Address(HostAddress),
    AddressRemoved(HostAddress),
    /// It was added or changed.
    Link(Link),
    LinkRemoved(Link),
}

impl RouteEvent {
    /// Opens a socket that receives these events.
    pub fn subscribe() -> nix::Result<Netlink> {
        let groups = libc::RTMGRP_LINK | libc::RTMGRP_IPV4_IFADDR | libc::RTMGRP_IPV6_IFADDR;
        Netlink::open(Protocol::NetlinkRoute, groups as u32)
    }

    pub fn parse(message: Message<'_>) -> Option<Self> {
        match message.kind {
            libc::RTM_NEWADDR => parse_address(message).map(Self::Address),
            libc::RTM_DELADDR => parse_address(message).map(Self::AddressRemoved),
            libc::RTM_NEWLINK => parse_link(message).map(Self::Link),
            libc::RTM_DELLINK => parse_link(message).map(Self::LinkRemoved),
            _ => None,
        }
    }
}

#[derive(Debug)]
pub struct Route(Netlink);

impl Route {
    pub fn open() -> nix::Result<Self> {
        Netlink::open(Protocol::NetlinkRoute, 0).map(Self)
    }

    /// Adds, renews or removes an address. IPv6 gets no duplicate address detection.
    pub fn change(&mut self, change: AddressChange, address: &HostAddress) -> nix::Result<()> {
        self.0.ask(&[change_request(change, address)], &mut |_| {})
    }

    /// Removes an address that may be the first one of its network. The kernel would remove the
    /// others with it, unless `promote_secondaries` is on. So it is on for that moment.
    pub(crate) fn remove_alone(&mut self, address: &HostAddress) -> nix::Result<()> {
        let HostAddress { network, interface_index, .. } = *address;
        if network.addr().is_ipv6()
            || is_single_address(network)
            || host::promotes_secondaries(interface_index)
        {
            return self.change(AddressChange::Remove, address);
        }
        self.set_promotion(interface_index, true);
        let result = self.change(AddressChange::Remove, address);
        self.set_promotion(interface_index, false);
        result
    }

    fn set_promotion(&mut self, index: u32, is_on: bool) {
        let setting = attribute(IPV4_DEVCONF_PROMOTE_SECONDARIES, &u32::from(is_on).to_ne_bytes());
        let ipv4 = attribute(libc::AF_INET as u16, &attribute(IFLA_INET_CONF, &setting));
        let header = [0, index, 0, 0].map(u32::to_ne_bytes).concat();
        let body = [header, attribute(IFLA_AF_SPEC, &ipv4)].concat();
        let request = Request { kind: libc::RTM_SETLINK, flags: NLM_F_ACK, body };
        let _ = self.0.ask(&[request], &mut |_| {}); // the address has to go in any case
    }

    /// Returns true if this process may change addresses. It tries a change that can't succeed.
    pub fn can_change(&mut self) -> bool {
        let network = IpNet::from(IpAddr::from(Ipv4Addr::LOCALHOST));
        let nowhere = HostAddress::ours(0, network, Duration::ZERO);
        !matches!(self.change(AddressChange::Remove, &nowhere), Err(Errno::EPERM | Errno::EACCES))
    }

    /// Returns the IPv4 or the IPv6 addresses of this host, in the order in which the kernel has them.
    pub fn addresses(&mut self, is_ipv6: bool) -> nix::Result<Vec<HostAddress>> {
        let mut body = vec![0; ADDRESS_HEADER_LEN];
        body[0] = family_of(FAR_ADDRESSES[usize::from(is_ipv6)]);
        let request = Request { kind: libc::RTM_GETADDR, flags: NLM_F_DUMP, body };
        let mut all = self.0.list(request, parse_address)?;
        all.retain(|it| it.network.addr().is_ipv6() == is_ipv6); // a kernel without IPv6 lists all
        Ok(all)
    }

    /// Returns the addresses of both kinds.
    pub fn all_addresses(&mut self) -> nix::Result<Vec<HostAddress>> {
        Ok([self.addresses(false)?, self.addresses(true)?].concat())
    }

    pub fn links(&mut self) -> nix::Result<Vec<Link>> {
        let body = vec![0; LINK_HEADER_LEN];
        self.0.list(Request { kind: libc::RTM_GETLINK, flags: NLM_F_DUMP, body }, parse_link)
    }

    /// Returns the default router on an interface, for packets from an address of this host.
    pub fn router(&mut self, index: u32, source: IpAddr) -> Option<IpAddr> {
        let (bits, index) = (IpNet::from(source).prefix_len(), index.to_ne_bytes());
        let mut body = vec![family_of(source), bits, bits];
        body.resize(ROUTE_HEADER_LEN, 0);
        body.extend(attribute(RTA_DST, &octets(FAR_ADDRESSES[usize::from(source.is_ipv6())])));
        body.extend(attribute(RTA_SRC, &octets(source)));
        body.extend(attribute(RTA_OIF, &index));
        let request = Request { kind: libc::RTM_GETROUTE, flags: 0, body };
        let parse = |message: Message<'_>| {
            let attributes = message.body.get(ROUTE_HEADER_LEN..)?;
            let router = parse_octets(find(attributes, &[RTA_GATEWAY])?)?;
            Some((router, *find(attributes, &[RTA_OIF])?.first_chunk()?))
        };
        let (router, found_index) = self.0.list(request, parse).ok()?.pop()?;
        (found_index == index && router != source).then_some(router)
    }
}

fn change_request(change: AddressChange, address: &HostAddress) -> Request {
    let (kind, flags) = match change {
        AddressChange::Add => (libc::RTM_NEWADDR, libc::NLM_F_CREATE | libc::NLM_F_EXCL),
        AddressChange::Renew => (libc::RTM_NEWADDR, libc::NLM_F_REPLACE),
        AddressChange::Remove => (libc::RTM_DELADDR, 0),
    };
    let (ip, prefix_len) = (address.network.addr(), address.network.prefix_len());
    let mut body = vec![family_of(ip), prefix_len, 0, 0];
    body.extend(address.interface_index.to_ne_bytes());
    body.extend([IFA_LOCAL, IFA_ADDRESS].map(|kind| attribute(kind, &octets(ip))).concat());
    if change != AddressChange::Remove {
        // An IPv4 /32 gets no route anyway, and FRR 10 announces no address with this flag.
        let is_single = ip.is_ipv4() && prefix_len == 32;
        let no_route = if address.has_route || is_single { 0 } else { IFA_F_NOPREFIXROUTE };
        let no_dad = if ip.is_ipv6() { IFA_F_NODAD } else { 0 };
        let lifetimes = [address.preferred_seconds, address.valid_seconds, 0, 0];
        body.extend(attribute(IFA_FLAGS, &(no_route | no_dad).to_ne_bytes()));
        body.extend(attribute(IFA_CACHEINFO, lifetimes.map(u32::to_ne_bytes).as_flattened()));
        body.extend(attribute(IFA_PROTO, &[address.proto.unwrap_or(0)]));
    }
    Request { kind, flags: flags | NLM_F_ACK, body }
}

fn parse_address(Message { body, .. }: Message<'_>) -> Option<HostAddress> {
    let attributes = body.get(ADDRESS_HEADER_LEN..)?;
    let get = |kind| find(attributes, &[kind]);
    // On point-to-point interfaces IFA_ADDRESS is the other end, and IFA_LOCAL is the address.
    let address = parse_octets(get(IFA_LOCAL).or_else(|| get(IFA_ADDRESS))?)?;
    let number = |kind, at| read_u32(get(kind)?, at);
    Some(HostAddress {
        interface_index: read_u32(body, 4)?,
        network: IpNet::new(address, body[1]).ok()?,
        has_route: !(address.is_ipv4() && body[1] == 32)
            && number(IFA_FLAGS, 0).is_none_or(|flags| flags & IFA_F_NOPREFIXROUTE == 0),
        is_secondary: address.is_ipv4() && body[2] & IFA_F_SECONDARY != 0,
        proto: get(IFA_PROTO).and_then(|value| value.first().copied()),
        preferred_seconds: number(IFA_CACHEINFO, 0).unwrap_or(INFINITE_LIFETIME),
        valid_seconds: number(IFA_CACHEINFO, 4).unwrap_or(INFINITE_LIFETIME),
    })
}

fn parse_link(Message { body, .. }: Message<'_>) -> Option<Link> {
    let attributes = body.get(LINK_HEADER_LEN..)?;
    let get = |kind| find(attributes, &[kind]);
    // Bridges send such messages about their ports, and Wi-Fi sends incomplete ones.
    if i32::from(body[0]) != libc::AF_UNSPEC || get(IFLA_MTU).is_none() {
        return None;
    }
    let (flags, up_and_running) = (read_u32(body, 8)? as i32, libc::IFF_UP | libc::IFF_RUNNING);
    let has_arp = read_u16(body, 2)? == libc::ARPHRD_ETHER && flags & libc::IFF_NOARP == 0;
    let properties = parse_attributes(get(IFLA_PROP_LIST).unwrap_or_default());
    let other_names = properties.filter(|(kind, _)| *kind == IFLA_ALT_IFNAME);
    let parent = match get(libc::IFLA_LINK_NETNSID) {
        Some(_) => None,
        None => get(libc::IFLA_LINK).and_then(|index| read_u32(index, 0)),
    };
    Some(Link {
        index: read_u32(body, 4)?,
        name: read_text(get(IFLA_IFNAME)?)?,
        other_names: other_names.filter_map(|(_, name)| read_text(name)).collect(),
        mac: get(IFLA_ADDRESS).filter(|_| has_arp).and_then(|mac| mac.try_into().ok()),
        up: flags & up_and_running == up_and_running,
        parent,
    })
}
