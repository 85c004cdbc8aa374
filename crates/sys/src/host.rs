//! This machine: its network interfaces, and its name.

use super::netlink::{self, Netlink, Protocol, Request};
use kube_vip_common::ip_network::{IpNet, is_single_address};
use nix::ifaddrs::{InterfaceAddress, getifaddrs};
use nix::net::if_::InterfaceFlags;
use nix::sys::socket::SockaddrStorage;
use std::cmp::Reverse;
use std::net::{IpAddr, Ipv6Addr, SocketAddr, UdpSocket};

/// A network interface with its addresses and ARP settings.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HostInterface {
    /// The kernel's name, or the label of an address, such as `eth0:1`.
    pub name: String,
    /// The administrator has switched the interface on (IFF_UP).
    pub up: bool,
    /// The link works (IFF_RUNNING).
    pub has_carrier: bool,
    /// False for loopback, and for interfaces without ARP.
    pub has_neighbors: bool,
    /// The interface's addresses, each with the prefix length of its network.
    pub networks: Vec<IpNet>,
    /// The kernel answers ARP requests for addresses behind other interfaces (`proxy_arp`). Set by
    /// [`HostInterface::read_settings`].
    pub proxy_arp: bool,
    /// The interface can't have IPv6 addresses (`disable_ipv6`). Set by
    /// [`HostInterface::read_settings`].
    pub ipv6_disabled: bool,
}

impl HostInterface {
    /// Returns true if `address` is in a network of this interface.
    pub fn is_in_network_of(&self, address: IpAddr) -> bool {
        self.network_of(address).is_some()
    }

    /// Returns the interface's node address in the network of `address`. An address with the prefix
    /// length 32 or 128 isn't in a network, so a copy of a VIP doesn't count.
    fn network_of(&self, address: IpAddr) -> Option<IpNet> {
        let mut networks = self.networks.iter().filter(|network| !is_single_address(**network));
        networks.find(|network| network.contains(&address)).copied()
    }

    /// Reads the interface's settings for ARP and IPv6.
    pub fn read_settings(&mut self) {
        self.proxy_arp = read_ipv4_setting(&self.name, "proxy_arp").is_some_and(|value| value > 0);
        self.ipv6_disabled = is_ipv6_disabled(&self.name);
    }
}

/// Returns the text of a file in /proc, without the end of its last line.
pub fn read_proc(path: &str) -> Option<String> {
    Some(std::fs::read_to_string(format!("/proc/{path}")).ok()?.trim().to_owned())
}

/// Returns the number in a file in /proc.
pub fn read_number(path: &str) -> Option<u32> {
    read_proc(path)?.parse().ok()
}

/// Reads an IPv4 sysctl both for `interface` and for `all` interfaces, and returns the larger
/// value. Use it only for keys that the kernel combines in this way (ip-sysctl.rst).
fn read_ipv4_setting(interface: &str, key: &str) -> Option<u32> {
    let for_all = read_number(&format!("sys/net/ipv4/conf/all/{key}"));
    let for_interface = read_number(&format!("sys/net/ipv4/conf/{interface}/{key}"));
    for_all.max(for_interface)
}

/// Returns true if the setting `promote_secondaries` of an interface is known to be on.
pub fn promotes_secondaries(index: u32) -> bool {
    let Some(name) = interface_name(index) else { return false };
    read_number(&format!("sys/net/ipv4/conf/{name}/promote_secondaries"))
        .is_some_and(|value| value > 0)
}

/// Returns true if an interface can't have IPv6 addresses (`disable_ipv6` in ip-sysctl.rst).
pub fn is_ipv6_disabled(interface: &str) -> bool {
    // A kernel without IPv6 doesn't have this file.
    read_number(&format!("sys/net/ipv6/conf/{interface}/disable_ipv6")) != Some(0)
}

/// Returns true if this host is an IPv6 router on an interface.
pub fn forwards_ipv6(interface: &str) -> bool {
    read_number(&format!("sys/net/ipv6/conf/{interface}/forwarding")).is_some_and(|value| value > 0)
}

/// Returns all interfaces, without their settings, or `None` if the kernel doesn't list them.
pub fn list_interfaces() -> Option<Vec<HostInterface>> {
    let mut interfaces: Vec<HostInterface> = Vec::new();

    // An interface has one entry for each of its addresses.
    for entry in getifaddrs().ok()? {
        let network = to_network(&entry);
        if let Some(known) = interfaces.iter_mut().find(|known| known.name == entry.interface_name)
        {
            known.networks.extend(network);
            continue;
        }

        let without_neighbors = InterfaceFlags::IFF_LOOPBACK | InterfaceFlags::IFF_NOARP;
        interfaces.push(HostInterface {
            name: entry.interface_name,
            up: entry.flags.contains(InterfaceFlags::IFF_UP),
            has_carrier: entry.flags.contains(InterfaceFlags::IFF_RUNNING),
            has_neighbors: !entry.flags.intersects(without_neighbors),
            networks: network.into_iter().collect(),
            ..HostInterface::default()
        });
    }
    Some(interfaces)
}

/// Returns `None` for an entry without an IP address, such as the one with the MAC address.
fn to_network(entry: &InterfaceAddress) -> Option<IpNet> {
    let address = to_ip(entry.address?)?;
    let netmask = to_ip(entry.netmask?)?;
    IpNet::with_netmask(address, netmask).ok()
}

fn to_ip(address: SockaddrStorage) -> Option<IpAddr> {
    if let Some(ipv4) = address.as_sockaddr_in() {
        return Some(ipv4.ip().into());
    }
    address.as_sockaddr_in6().map(|ipv6| ipv6.ip().into())
}

/// Returns the addresses of all interfaces, each with the prefix length of its network.
fn list_networks() -> impl Iterator<Item = IpNet> {
    list_interfaces().into_iter().flatten().flat_map(|interface| interface.networks)
}

/// Returns the addresses of all interfaces, including loopback.
pub fn list_addresses() -> Vec<IpAddr> {
    list_networks().map(|network| network.addr()).collect()
}

/// Returns the addresses of the TCP or UDP sockets that wait for clients.
pub fn list_listeners(is_udp: bool) -> Vec<SocketAddr> {
    let protocol = if is_udp { "udp" } else { "tcp" };

    let mut listeners = Vec::new();
    for path in [format!("self/net/{protocol}"), format!("self/net/{protocol}6")] {
        if let Some(table) = read_proc(&path) {
            listeners.extend(table.lines().filter_map(parse_listener));
        }
    }
    listeners
}

/// Returns the local address in a line of /proc/net/tcp or udp, if there is no remote one.
fn parse_listener(line: &str) -> Option<SocketAddr> {
    // A line begins like `0: 0100007F:0035 00000000:0000`.
    let mut fields = line.split_whitespace().skip(1);
    let local = fields.next()?;
    let remote = fields.next()?;
    if !remote.ends_with(":0000") {
        return None;
    }

    let (address, port) = local.split_once(':')?;
    let port = u16::from_str_radix(port, 16).ok()?;
    Some(SocketAddr::new(parse_hex_address(address)?, port))
}

/// Parses an address in /proc/net: one or four words of eight digits, each in host byte order.
fn parse_hex_address(hex: &str) -> Option<IpAddr> {
    let mut octets = Vec::new();
    for start in (0..hex.len()).step_by(8) {
        let word = u32::from_str_radix(hex.get(start..start + 8)?, 16).ok()?;
        octets.extend(word.to_ne_bytes());
    }

    if let Ok(ipv4) = <[u8; 4]>::try_from(octets.as_slice()) {
        return Some(IpAddr::from(ipv4));
    }
    let ipv6 = <[u8; 16]>::try_from(octets).ok()?;
    Some(IpAddr::from(ipv6).to_canonical())
}

/// Returns this machine's addresses in the network of a VIP, without the VIP itself.
pub fn node_addresses_near(vip: IpAddr) -> Vec<IpAddr> {
    list_networks()
        .filter(|network| network.addr() != vip && network.contains(&vip))
        .map(|network| network.addr())
        .collect()
}

/// Orders the interfaces in the network of a VIP, if the configuration names none. The first field that
/// differs decides, and the greater one wins.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct InterfaceRank {
    /// A VPN may cover the same network, but no client asks for the VIP there.
    pub has_neighbors: bool,
    /// Heartbeats and replies follow the kernel's route, so they only prove this interface.
    pub has_route: bool,
    /// An interface without a link reaches no client.
    pub has_carrier: bool,
    /// The kernel lists a board's Ethernet before its Wi-Fi.
    pub position: Reverse<usize>,
}

/// Returns the best interface whose network contains `address`.
pub fn choose_interface(interfaces: &[HostInterface], address: IpAddr) -> Option<&HostInterface> {
    let networks = interfaces.iter().filter_map(|interface| interface.network_of(address));
    let network = networks.max_by_key(IpNet::prefix_len)?;
    let netlink = Netlink::open(Protocol::NetlinkRoute, 0).ok();
    let routed = netlink.and_then(|mut netlink| find_route(&mut netlink, network));
    let routed = routed.and_then(interface_name);

    let near = interfaces.iter().filter(|interface| interface.is_in_network_of(address));
    let (_, best) = near.enumerate().max_by_key(|(position, interface)| InterfaceRank {
        has_neighbors: interface.has_neighbors,
        has_route: routed.as_ref() == Some(&interface.name),
        has_carrier: interface.has_carrier,
        position: Reverse(*position),
    })?;
    Some(best)
}

/// Returns the index of the interface by which the kernel sends to other hosts in `network`, as
/// `ip route get` shows it (rtnetlink(7)).
pub fn find_route(netlink: &mut Netlink, network: IpNet) -> Option<u32> {
    // A struct rtmsg begins with the family and the prefix length of the destination.
    const RTMSG_LEN: usize = 12;
    const TYPE_OFFSET: usize = 7;
    const MAX_LOOKUPS: usize = 64;

    // The first hosts are often routers with routes of their own.
    for host in network.hosts().skip(2).take(MAX_LOOKUPS) {
        let (family, octets) = match host {
            IpAddr::V4(host) => (libc::AF_INET, host.octets().to_vec()),
            IpAddr::V6(host) => (libc::AF_INET6, host.octets().to_vec()),
        };
        let mut body = vec![family as u8, network.max_prefix_len()];
        body.resize(RTMSG_LEN, 0);
        body.extend(netlink::attribute(libc::RTA_DST, &octets));

        let request = Request { kind: libc::RTM_GETROUTE, flags: 0, body };
        let found = netlink.list(request, |route| {
            let index = netlink::find(route.body.get(RTMSG_LEN..)?, &[libc::RTA_OIF])?;
            let is_other_host = route.body[TYPE_OFFSET] == libc::RTN_UNICAST;
            if is_other_host { netlink::read_u32(index, 0) } else { None }
        });
        if let Some(index) = found.ok()?.pop() {
            return Some(index);
        }
    }
    None
}

/// Finds the interface for `address` with [`choose_interface`]. Returns its name and its node address
/// in that network.
pub fn find_interface_for(address: IpAddr) -> Option<(String, IpAddr)> {
    let interfaces = list_interfaces()?;
    let interface = choose_interface(&interfaces, address)?;
    Some((interface.name.clone(), interface.network_of(address)?.addr()))
}

/// Returns the address from which this machine sends packets by its default route. Sends none.
pub fn default_route_address() -> Option<IpAddr> {
    // These addresses are reserved for documentation. No real network has them, so only the default
    // route leads there.
    let far_ipv4 = IpAddr::from([192, 0, 2, 1]);
    let far_ipv6 = IpAddr::from(Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1));
    source_address_for(far_ipv4).or_else(|| source_address_for(far_ipv6))
}

/// Returns the address from which this machine would send packets to `remote`, or `None` if it has no
/// route. Sends none.
pub fn source_address_for(remote: IpAddr) -> Option<IpAddr> {
    let socket = UdpSocket::bind(if remote.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" }).ok()?;
    // Connecting a UDP socket only looks up the route, so any port will do.
    socket.connect((remote, 9)).ok()?;
    Some(socket.local_addr().ok()?.ip())
}

/// Returns the index of the interface with this name or alternative name (`altname` in `ip link`).
pub fn find_interface_index(name: &str) -> Option<u32> {
    // if_nametoindex(3) accepts alternative names too, but only short ones.
    if name.len() < libc::IFNAMSIZ {
        nix::net::if_::if_nametoindex(name).ok()
    } else {
        find_by_alternative_name(name)
    }
}

/// Returns the kernel's name of the interface with this name or alternative name.
pub fn find_interface_name(name: &str) -> Option<String> {
    interface_name(find_interface_index(name)?)
}

/// Returns the kernel's name of an interface.
pub fn interface_name(index: u32) -> Option<String> {
    nix::net::if_::if_indextoname(index).ok()?.into_string().ok()
}

/// Returns the index of the interface with this alternative name (rtnetlink(7)).
fn find_by_alternative_name(name: &str) -> Option<u32> {
    // Request and answer begin with a struct ifinfomsg.
    const IFINFOMSG_LEN: usize = 16;
    const INDEX_OFFSET: usize = 4;

    let body = [vec![0; IFINFOMSG_LEN], netlink::text(libc::IFLA_ALT_IFNAME, name)].concat();
    let request = Request { kind: libc::RTM_GETLINK, flags: 0, body };

    let mut netlink = Netlink::open(Protocol::NetlinkRoute, 0).ok()?;
    netlink.list(request, |link| netlink::read_u32(link.body, INDEX_OFFSET)).ok()?.pop()
}

/// Returns this node's name: `$NODE_NAME`, which a Pod's manifest may set, or the hostname.
pub fn node_name() -> String {
    match std::env::var("NODE_NAME") {
        Ok(name) if !name.is_empty() => name,
        _ => read_proc("sys/kernel/hostname").unwrap_or_default(),
    }
}

/// Returns the kernel's random identifier of the current boot.
pub fn boot_id() -> Option<String> {
    read_proc("sys/kernel/random/boot_id")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_names_of_interfaces_are_found() {
        assert_eq!(find_interface_name("lo").as_deref(), Some("lo"));
        for name in ["nosuch0", "a-name-longer-than-fifteen", ""] {
            assert_eq!(find_interface_name(name), None, "{name:?}");
        }
    }
}
