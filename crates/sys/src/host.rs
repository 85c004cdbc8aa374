//! This machine: its network interfaces, its name and its directories.

use super::netlink::{self, Netlink, Protocol, Request};
use kube_vip_common::ip_network::{IpNet, is_single_address};
use nix::ifaddrs::getifaddrs;
use nix::net::if_::InterfaceFlags;
use nix::sys::socket::SockaddrStorage;
use nix::unistd::{AccessFlags, access};
use std::cmp::Reverse;
use std::net::{IpAddr, Ipv6Addr, SocketAddr, UdpSocket};
use std::path::{Path, PathBuf};

/// A network interface with its addresses and ARP settings.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HostInterface {
    pub name: String,
    pub up: bool,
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
        self.node_address_near(address).is_some()
    }

    /// Returns the interface's node address in the network of `address`. An address with the prefix
    /// length 32 or 128 isn't in a network, so a copy of a VIP doesn't count.
    fn node_address_near(&self, address: IpAddr) -> Option<IpAddr> {
        let is_near = |n: &&IpNet| !is_single_address(**n) && n.contains(&address);
        self.networks.iter().find(is_near).map(|network| network.addr())
    }

    /// Reads the interface's settings for ARP and IPv6. For ARP, the larger value of `all` and the
    /// interface counts (ip-sysctl.rst).
    pub fn read_settings(&mut self) {
        let setting = |key: &str| {
            let value = |conf: &str| read_number(&format!("sys/net/ipv4/conf/{conf}/{key}"));
            value("all").max(value(&self.name)).unwrap_or(0u32)
        };
        self.proxy_arp = setting("proxy_arp") > 0;
        self.ipv6_disabled =
            read_number(&format!("sys/net/ipv6/conf/{}/disable_ipv6", self.name)) != Some(0);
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

/// Returns true if the setting `promote_secondaries` of an interface is known to be on.
pub fn promotes_secondaries(index: u32) -> bool {
    let read = |name| read_number(&format!("sys/net/ipv4/conf/{name}/promote_secondaries"));
    interface_name(index).and_then(read) > Some(0)
}

/// Returns true if an interface ignores hosts to which another one has the better route (`rp_filter` and
/// `arp_filter` in ip-sysctl.rst).
pub fn filters_by_route(interface: &str) -> bool {
    ["rp_filter", "arp_filter"].iter().any(|key| {
        let read = |name| read_number(&format!("sys/net/ipv4/conf/{name}/{key}"));
        read("all").max(read(interface)) == Some(1)
    })
}

/// Returns true if this host is an IPv6 router on an interface.
pub fn forwards_ipv6(interface: &str) -> bool {
    read_number(&format!("sys/net/ipv6/conf/{interface}/forwarding")) > Some(0)
}

/// Returns all interfaces, without their settings, or `None` if the kernel doesn't list them.
pub fn list_interfaces() -> Option<Vec<HostInterface>> {
    let ip = |address: SockaddrStorage| {
        let v4 = address.as_sockaddr_in().map(|a| IpAddr::V4(a.ip()));
        v4.or_else(|| address.as_sockaddr_in6().map(|a| IpAddr::V6(a.ip())))
    };
    let mut interfaces: Vec<HostInterface> = Vec::new();
    for entry in getifaddrs().ok()? {
        let (name, up) = (entry.interface_name, entry.flags.contains(InterfaceFlags::IFF_UP));
        let network = entry.address.and_then(ip).zip(entry.netmask.and_then(ip));
        let network = network.and_then(|(address, mask)| IpNet::with_netmask(address, mask).ok());
        match interfaces.iter_mut().find(|known| known.name == name) {
            Some(known) => known.networks.extend(network),
            None => interfaces.push(HostInterface {
                name,
                up,
                has_carrier: entry.flags.contains(InterfaceFlags::IFF_RUNNING),
                has_neighbors: !entry
                    .flags
                    .intersects(InterfaceFlags::IFF_LOOPBACK | InterfaceFlags::IFF_NOARP),
                networks: network.into_iter().collect(),
                ..HostInterface::default()
            }),
        }
    }
    Some(interfaces)
}

/// Returns the addresses of all interfaces, including loopback.
pub fn list_addresses() -> Vec<IpAddr> {
    list_interfaces()
        .into_iter()
        .flatten()
        .flat_map(|i| i.networks)
        .map(|network| network.addr())
        .collect()
}

/// Returns the addresses of the TCP or UDP sockets that wait for clients.
pub fn list_listeners(is_udp: bool) -> Vec<SocketAddr> {
    let protocol = if is_udp { "udp" } else { "tcp" };
    let read = |family| read_proc(&format!("self/net/{protocol}{family}")).unwrap_or_default();
    ["", "6"].map(read).join("\n").lines().filter_map(parse_listener).collect()
}

/// Returns the local address in a line of /proc/net/tcp or udp, if there is no remote one.
fn parse_listener(line: &str) -> Option<SocketAddr> {
    let mut fields = line.split_whitespace().skip(1);
    let (hex, port) = fields.next()?.split_once(':')?;
    fields.next().filter(|remote| remote.ends_with(":0000"))?;
    let mut octets = Vec::new();
    for start in (0..hex.len()).step_by(8) {
        octets.extend(u32::from_str_radix(hex.get(start..start + 8)?, 16).ok()?.to_ne_bytes());
    }
    let address = match <[u8; 4]>::try_from(&octets[..]) {
        Ok(ipv4) => IpAddr::from(ipv4),
        Err(_) => IpAddr::from(<[u8; 16]>::try_from(octets).ok()?).to_canonical(),
    };
    Some(SocketAddr::new(address, u16::from_str_radix(port, 16).ok()?))
}

/// Returns this machine's addresses in the network of a shared one.
pub fn node_addresses_near(vip: IpAddr) -> Vec<IpAddr> {
    let networks = list_interfaces().into_iter().flatten().flat_map(|i| i.networks);
    networks.filter(|n| n.addr() != vip && n.contains(&vip)).map(|n| n.addr()).collect()
}

/// Orders the interfaces in the network of a VIP, if the configuration names none. The first field that
/// differs decides, and the greater one wins.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct InterfaceRank {
    /// The administrator has chosen that one for the cluster.
    pub has_node_address: bool,
    /// A VPN may cover the same network, but no client asks for the VIP there.
    pub has_neighbors: bool,
    pub has_carrier: bool,
    /// The kernel lists a board's Ethernet before its Wi-Fi.
    pub position: Reverse<usize>,
}

/// Returns the best interface whose network contains `address`.
pub fn choose_interface(
    interfaces: &[HostInterface],
    address: IpAddr,
    node_address: Option<IpAddr>,
) -> Option<&HostInterface> {
    let near = interfaces.iter().filter(|interface| interface.is_in_network_of(address));
    let (_, best) = near.enumerate().max_by_key(|(position, interface)| InterfaceRank {
        has_node_address: interface.networks.iter().any(|own| Some(own.addr()) == node_address),
        has_neighbors: interface.has_neighbors,
        has_carrier: interface.has_carrier,
        position: Reverse(*position),
    })?;
    Some(best)
}

/// Finds the interface for `address` with [`choose_interface`]. Returns its name and its node address
/// in that network.
pub fn find_interface_for(address: IpAddr) -> Option<(String, IpAddr)> {
    let interfaces = list_interfaces()?;
    let interface = choose_interface(&interfaces, address, None)?;
    Some((interface.name.clone(), interface.node_address_near(address)?))
}

/// Returns the address from which this machine sends packets by its default route. Sends none.
pub fn default_route_address() -> Option<IpAddr> {
    // Addresses for documentation, which are in nobody's own network.
    let far_ipv4 = IpAddr::from([192, 0, 2, 1]);
    let far_ipv6 = IpAddr::from(Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1));
    source_address_for(far_ipv4).or_else(|| source_address_for(far_ipv6))
}

/// Returns the address from which this machine would send packets to `remote`, or `None` if it has no
/// route. Sends none.
pub fn source_address_for(remote: IpAddr) -> Option<IpAddr> {
    let socket = UdpSocket::bind(if remote.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" }).ok()?;
    socket.connect((remote, 9)).ok()?;
    Some(socket.local_addr().ok()?.ip())
}

/// Returns the index of the interface with this name or alternative name (`altname` in `ip link`).
pub fn find_interface_index(name: &str) -> Option<u32> {
    // This accepts alternative names too, but only short ones.
    match name.len() < libc::IFNAMSIZ {
        true => nix::net::if_::if_nametoindex(name).ok(),
        false => find_by_alternative_name(name),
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
    let body = [vec![0; 16], netlink::text(libc::IFLA_ALT_IFNAME, name)].concat(); // struct ifinfomsg
    let request = Request { kind: libc::RTM_GETLINK, flags: 0, body };
    let mut netlink = Netlink::open(Protocol::NetlinkRoute, 0).ok()?;
    netlink.list(request, |link| netlink::read_u32(link.body, 4)).ok()?.pop()
}

/// Returns true if this process runs in a Kubernetes Pod.
pub fn is_pod() -> bool {
    std::env::var_os("KUBERNETES_SERVICE_HOST").is_some()
}

/// Returns this node's name: `$NODE_NAME`, which a Pod's manifest may set, or the hostname.
pub fn node_name() -> String {
    let host = || read_proc("sys/kernel/hostname").unwrap_or_default();
    std::env::var("NODE_NAME").ok().filter(|name| !name.is_empty()).unwrap_or_else(host)
}

/// Returns the kernel's random identifier of the current boot.
pub fn boot_id() -> Option<String> {
    read_proc("sys/kernel/random/boot_id")
}

/// Returns the first directory in `$STATE_DIRECTORY`, which systemd sets (systemd.exec(5)).
pub fn state_directory() -> Option<PathBuf> {
    let value = std::env::var("STATE_DIRECTORY").ok()?;
    value.split(':').next().filter(|dir| dir.starts_with('/')).map(PathBuf::from)
}

/// Returns the user's state directory for this program (XDG Base Directory Specification).
pub fn user_state_directory() -> Option<PathBuf> {
    let configured = std::env::var_os("XDG_STATE_HOME").map(PathBuf::from);
    let default = || Some(PathBuf::from(std::env::var_os("HOME")?).join(".local/state"));
    configured.or_else(default).filter(|dir| dir.is_absolute()).map(|dir| dir.join("kube-vip"))
}

/// Returns true if this process can write to `directory`, or create it if it doesn't exist.
pub fn can_write(directory: &Path) -> bool {
    let existing = directory.ancestors().find(|dir| dir.is_dir());
    existing.is_some_and(|dir| access(dir, AccessFlags::W_OK | AccessFlags::X_OK).is_ok())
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
