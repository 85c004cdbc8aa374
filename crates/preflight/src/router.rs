//! Finds the router that could be the tiebreaker of a pair.

use kube_vip_common::ip_network::is_ipv6_link_local;
use kube_vip_holds::{Echo, RouterEntry, RouterFrame, RouterProblem};
use kube_vip_keeper::frames::{self, MacAddress};
use kube_vip_keeper::kernel::octets;
use kube_vip_keeper::kernel::route::Route;
use kube_vip_sys::clock::now;
use kube_vip_sys::host;
use kube_vip_sys::netlink::{Message, Netlink, Protocol, Request, find, read_u32};
use kube_vip_sys::packet::FrameSender;
use socket2::SockRef;
use std::net::{IpAddr, SocketAddr, SocketAddrV6, UdpSocket};
use std::num::NonZeroU32;
use std::thread::sleep;
use std::time::Duration;

/// linux/neighbour.h: the size of struct ndmsg, and two attributes.
const NEIGHBOUR_HEADER_LEN: usize = 12;
const NDA_DST: u16 = 1;
const NDA_LLADDR: u16 = 2;
/// RFC 863
const DISCARD_PORT: u16 = 9;
/// How long a host may take to answer. The kernel asks twice in this time.
const ANSWER_TIME: Duration = Duration::from_millis(1200);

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
            let find = || {
                let own = interface.networks.iter().find(|it| it.addr().is_ipv6() == is_ipv6)?;
                Route::open().ok()?.router(host::find_interface_index(&interface.name)?, own.addr())
            };
            found.extend(find().map(|router| (router, interface.name.clone())));
        }
    }
    found.sort_by_key(|(router, _)| router.is_ipv4());
    found
}

/// Returns this machine's interface to a router, and that router's entry for `lock`. A link-local
/// router without a default route is expected on `usual_interface`, which is also the first choice
/// if several interfaces lead to the router.
///
/// Blocks for about a second, and needs no privileges.
///
/// # Errors
/// Why it can't vote.
pub fn locate_router(
    router: IpAddr,
    lock: IpAddr,
    usual_interface: &str,
) -> Result<(String, RouterEntry), RouterProblem> {
    let network = |address| host::find_interface_for(address).map(|(name, _)| name);
    let routes = list_default_routers().into_iter().filter(|(default, _)| *default == router);
    let interface = match routes.min_by_key(|(_, interface)| interface != usual_interface) {
        _ if !is_ipv6_link_local(router) && is_in_network(usual_interface, router) => {
            usual_interface.to_owned()
        }
        Some((_, interface)) => interface,
        None if is_ipv6_link_local(router) => usual_interface.to_owned(),
        None => network(router).ok_or(RouterProblem::Silent(router))?,
    };
    let is_near = lock.is_ipv6() == router.is_ipv6() && is_in_network(&interface, lock);
    if !is_near && !frames::is_link_local_lock(lock) {
        return Err(RouterProblem::LockElsewhere(lock, router));
    }
    let index = host::find_interface_index(&interface).ok_or(RouterProblem::Silent(router))?;
    [router, lock].into_iter().for_each(|address| start_resolving(index, address));
    sleep(ANSWER_TIME);
    let mac = find_neighbour(index, router).ok_or(RouterProblem::Silent(router))?;
    if VIRTUAL_MACS.iter().any(|start| mac.starts_with(start)) {
        return Err(RouterProblem::Virtual(router));
    } else if find_neighbour(index, lock).is_some() {
        return Err(RouterProblem::LockInUse(lock));
    }
    // Most hosts make their link-local address from their MAC address (RFC 4291, appendix A).
    let [a, b, c, d, e, f] = mac;
    let link_local = [0xfe, 0x80, 0, 0, 0, 0, 0, 0, a ^ 2, b, c, 0xff, 0xfe, d, e, f].into();
    let router = if lock.is_ipv6() == router.is_ipv6() { router } else { link_local };
    Ok((interface, RouterEntry { lock, router, mac }))
}

/// Writes and reads an entry a few times, and returns whether the router answers. Blocks. Returns
/// `None` without CAP_NET_RAW.
pub fn try_router(interface: &str, entry: RouterEntry) -> Option<bool> {
    let link = Route::open().ok()?.links().ok()?.into_iter().find(|it| it.is_named(interface))?;
    let sender = FrameSender::open().ok()?;
    let listener = frames::listen_for_router(&entry).ok()?;
    let read = RouterFrame::Read(Echo::for_test(0, now()));
    for frame in [RouterFrame::Write, read].repeat(3) {
        let frame = frames::build_for_router(frame, link.mac?, entry)?;
        sender.send(link.index, frame.as_bytes()).ok()?;
        sleep(ANSWER_TIME / 12);
    }
    Some(listener.receive(&mut [0; frames::MAX_FRAME_LEN]).is_ok())
}

fn is_in_network(name: &str, address: IpAddr) -> bool {
    let mut interfaces = host::list_interfaces().into_iter().flatten();
    interfaces.any(|interface| interface.name == name && interface.is_in_network_of(address))
}

/// Any packet makes the kernel look for the MAC address of its destination.
fn start_resolving(index: u32, address: IpAddr) {
    let (any, target) = match address {
        IpAddr::V6(ipv6) => ("[::]:0", SocketAddrV6::new(ipv6, DISCARD_PORT, 0, index).into()),
        IpAddr::V4(_) => ("0.0.0.0:0", SocketAddr::new(address, DISCARD_PORT)),
    };
    let Ok(socket) = UdpSocket::bind(any) else { return };

    // The route may prefer another interface in the same network. Before Linux 5.7, only root may choose.
    let _ = SockRef::from(&socket).bind_device_by_index_v4(NonZeroU32::new(index));
    let _ = socket.send_to(&[], target);
}

fn find_neighbour(index: u32, address: IpAddr) -> Option<MacAddress> {
    let body = vec![0; NEIGHBOUR_HEADER_LEN];
    let request = Request { kind: libc::RTM_GETNEIGH, flags: libc::NLM_F_DUMP, body };
    let mut found = None;
    let mut read = |message: Message<'_>| {
        let attribute = |kind| find(message.body.get(NEIGHBOUR_HEADER_LEN..)?, &[kind]);
        if read_u32(message.body, 4) == Some(index) && attribute(NDA_DST) == Some(&octets(address))
        {
            found = attribute(NDA_LLADDR).and_then(|mac| mac.try_into().ok());
        }
    };
    Netlink::open(Protocol::NetlinkRoute, 0).ok()?.ask(&[request], &mut read).ok()?;
    found
}
