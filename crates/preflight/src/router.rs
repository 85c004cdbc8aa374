//! Finds the router that could be the tiebreaker of a pair.

use kube_vip_common::ip_network::is_ipv6_link_local;
use kube_vip_holds::{Echo, RouterEntry, RouterFrame, RouterProblem};
use kube_vip_keeper::frames::{self, MacAddress};
use kube_vip_keeper::kernel::octets;
use kube_vip_keeper::kernel::route::Route;
use kube_vip_sys::clock::now;
use kube_vip_sys::host::{self, HostInterface};
use kube_vip_sys::netlink::{Message, Netlink, Protocol, Request, find, read_u32};
use kube_vip_sys::packet::FrameSender;
use socket2::SockRef;
use std::net::{IpAddr, SocketAddr, SocketAddrV6, UdpSocket};
use std::num::NonZeroU32;
use std::thread::sleep;
use std::time::Duration;

/// linux/neighbour.h: the size of struct ndmsg, the place of its interface index, and two
/// attributes.
const NEIGHBOUR_HEADER_LEN: usize = 12;
const NEIGHBOUR_INDEX_OFFSET: usize = 4;
const NDA_DST: u16 = 1;
const NDA_LLADDR: u16 = 2;
/// RFC 863
const DISCARD_PORT: u16 = 9;
/// How long a host may take to answer. The kernel asks twice in this time.
const ANSWER_TIME: Duration = Duration::from_millis(1200);
/// How often [`try_router`] writes and reads the entry, and its pause after each frame.
const TRIAL_ROUNDS: usize = 3;
const TRIAL_PAUSE: Duration = Duration::from_millis(100);

/// MAC addresses that several routers share begin like this: VRRP and CARP (RFC 9568 §7.3), HSRP in
/// versions 1 and 2 and for IPv6, and GLBP.
const VIRTUAL_MACS: [&[u8]; 6] = [
    &[0x00, 0x00, 0x5e, 0x00, 0x01],
    &[0x00, 0x00, 0x5e, 0x00, 0x02],
    &[0x00, 0x00, 0x0c, 0x07, 0xac],
    &[0x00, 0x00, 0x0c, 0x9f],
    &[0x00, 0x05, 0x73, 0xa0],
    &[0x00, 0x07, 0xb4],
];

/// Returns the default routers with their interfaces, those for IPv6 first.
pub fn list_default_routers() -> Vec<(IpAddr, String)> {
    let mut found = Vec::new();
    for interface in host::list_interfaces().into_iter().flatten() {
        for is_ipv6 in [true, false] {
            if let Some(router) = find_default_router(&interface, is_ipv6) {
                found.push((router, interface.name.clone()));
            }
        }
    }

    found.sort_by_key(|(router, _)| router.is_ipv4());
    found
}

fn find_default_router(interface: &HostInterface, is_ipv6: bool) -> Option<IpAddr> {
    let own = interface.networks.iter().find(|network| network.addr().is_ipv6() == is_ipv6)?;
    let mut route = Route::open().ok()?;
    let index = host::find_interface_index(&interface.name)?;
    route.router(index, own.addr())
}

/// Checks that `router` could be the tiebreaker of two nodes. The nodes use one entry of the
/// router's ARP or NDP table as a lock: the entry for `lock_address`, which no machine may have.
/// Returns the name of the interface that leads to the router, and a description of that entry.
///
/// `usual_interface` is preferred if several interfaces lead to the router. It is also assumed for
/// a link-local router that no default route uses.
///
/// Blocks for about a second, and needs no privileges.
///
/// # Errors
/// Why the router can't be the tiebreaker.
pub fn locate_router(
    router: IpAddr,
    lock_address: IpAddr,
    usual_interface: &str,
) -> Result<(String, RouterEntry), RouterProblem> {
    let interface =
        find_interface_to(router, usual_interface).ok_or(RouterProblem::Silent(router))?;

    let is_same_family = lock_address.is_ipv6() == router.is_ipv6();
    let is_lock_near = is_same_family && is_in_network(&interface, lock_address);
    if !is_lock_near && !frames::is_link_local_lock(lock_address) {
        return Err(RouterProblem::LockElsewhere(lock_address, router));
    }

    // Ask the network for the MAC addresses of both IP addresses. The router must answer. An answer
    // for `lock_address` means that some machine uses that address.
    let index = host::find_interface_index(&interface).ok_or(RouterProblem::Silent(router))?;
    start_resolving(index, router);
    start_resolving(index, lock_address);
    sleep(ANSWER_TIME);

    let mac = find_neighbour(index, router).ok_or(RouterProblem::Silent(router))?;
    if VIRTUAL_MACS.iter().any(|prefix| mac.starts_with(prefix)) {
        return Err(RouterProblem::Virtual(router));
    }
    if find_neighbour(index, lock_address).is_some() {
        return Err(RouterProblem::LockInUse(lock_address));
    }

    // The entry needs the router's address in the family of `lock_address`. The families only
    // differ for an IPv4 router with an IPv6 link-local lock. The router's IPv6 address is unknown
    // then, and is derived from its MAC address.
    let router = if is_same_family { router } else { guess_link_local_address(mac) };
    Ok((interface, RouterEntry { lock: lock_address, router, mac }))
}

/// Returns the name of an interface that leads to `router`, preferably `usual_interface`.
fn find_interface_to(router: IpAddr, usual_interface: &str) -> Option<String> {
    let with_default_route: Vec<String> = list_default_routers()
        .into_iter()
        .filter(|(default, _)| *default == router)
        .map(|(_, interface)| interface)
        .collect();

    // Every interface is in the link-local network, so that network tells nothing.
    let is_link_local = is_ipv6_link_local(router);
    let is_in_usual_network = !is_link_local && is_in_network(usual_interface, router);
    if is_in_usual_network || with_default_route.iter().any(|name| name == usual_interface) {
        return Some(usual_interface.to_owned());
    }

    match with_default_route.into_iter().next() {
        Some(interface) => Some(interface),
        None if is_link_local => Some(usual_interface.to_owned()),
        None => host::find_interface_for(router).map(|(name, _)| name),
    }
}

/// Most hosts make their IPv6 link-local address from their MAC address (RFC 4291, appendix A).
fn guess_link_local_address(mac: MacAddress) -> IpAddr {
    const UNIVERSAL_LOCAL_BIT: u8 = 0x02;
    let interface_id =
        [mac[0] ^ UNIVERSAL_LOCAL_BIT, mac[1], mac[2], 0xff, 0xfe, mac[3], mac[4], mac[5]];

    let mut address = [0; 16];
    address[..2].copy_from_slice(&[0xfe, 0x80]);
    address[8..].copy_from_slice(&interface_id);
    IpAddr::from(address)
}

/// Tests whether the router works as a tiebreaker: writes this machine's MAC address into the
/// router's ARP or NDP `entry`, and reads the entry back with a ping. Blocks for a few such rounds.
///
/// Returns whether any reply has arrived, or `None` if the test can't be made, for example without
/// CAP_NET_RAW, or because the interface is missing, down or not Ethernet.
pub fn try_router(interface: &str, entry: RouterEntry) -> Option<bool> {
    let links = Route::open().ok()?.links().ok()?;
    let link = links.into_iter().find(|link| link.is_named(interface))?;
    let sender = FrameSender::open().ok()?;
    let listener = frames::listen_for_router(&entry).ok()?;

    // `for_test` builds the ping for a test of the router. Any reply counts here, so the number
    // that identifies the asking process doesn't matter.
    let asker = 0;
    let read = RouterFrame::Read(Echo::for_test(asker, now()));
    for frame in [RouterFrame::Write, read].repeat(TRIAL_ROUNDS) {
        let frame = frames::build_for_router(frame, link.mac?, entry)?;
        sender.send(link.index, frame.as_bytes()).ok()?;
        sleep(TRIAL_PAUSE);
    }

    Some(listener.receive(&mut [0; frames::MAX_FRAME_LEN]).is_ok())
}

fn is_in_network(name: &str, address: IpAddr) -> bool {
    let mut interfaces = host::list_interfaces().into_iter().flatten();
    interfaces.any(|interface| interface.name == name && interface.is_in_network_of(address))
}

/// Makes the kernel look for the MAC address of `address` on the interface with this index, by
/// sending an empty datagram there. [`find_neighbour`] reads the result later.
fn start_resolving(index: u32, address: IpAddr) {
    let (any, target) = match address {
        IpAddr::V6(ipv6) => ("[::]:0", SocketAddrV6::new(ipv6, DISCARD_PORT, 0, index).into()),
        IpAddr::V4(_) => ("0.0.0.0:0", SocketAddr::new(address, DISCARD_PORT)),
    };
    let Ok(socket) = UdpSocket::bind(any) else { return };

    // Bind to the interface, because the routing table may prefer another one in the same network.
    // Despite its name, this call also works for IPv6: on Linux it sets SO_BINDTOIFINDEX. Before
    // Linux 5.7 it fails without privileges, and the routing table decides after all.
    let _ = SockRef::from(&socket).bind_device_by_index_v4(NonZeroU32::new(index));
    let _ = socket.send_to(&[], target);
}

/// Returns the MAC address that the kernel knows for `address` on the interface with this index.
fn find_neighbour(index: u32, address: IpAddr) -> Option<MacAddress> {
    let body = vec![0; NEIGHBOUR_HEADER_LEN];
    let request = Request { kind: libc::RTM_GETNEIGH, flags: libc::NLM_F_DUMP, body };
    let mut netlink = Netlink::open(Protocol::NetlinkRoute, 0).ok()?;

    let mut found = None;
    let result = netlink.ask(&[request], &mut |message: Message<'_>| {
        let Some(attributes) = message.body.get(NEIGHBOUR_HEADER_LEN..) else { return };
        let is_on_interface = read_u32(message.body, NEIGHBOUR_INDEX_OFFSET) == Some(index);
        if is_on_interface && find(attributes, &[NDA_DST]) == Some(&octets(address)) {
            found = find(attributes, &[NDA_LLADDR]).and_then(|mac| mac.try_into().ok());
        }
    });
    if result.is_ok() { found } else { None }
}
