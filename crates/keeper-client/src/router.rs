//! Finds the router of a network, which could be the third vote of a pair.

use kube_vip_holds::Router;
use kube_vip_keeper::frames::MacAddress;
use kube_vip_keeper::kernel::octets;
use kube_vip_keeper::kernel::route::Route;
use kube_vip_sys::host;
use kube_vip_sys::netlink::{Message, Netlink, Protocol, Request, find, read_u32};
use std::net::{IpAddr, SocketAddr, SocketAddrV6, UdpSocket};
use std::thread::sleep;
use std::time::Duration;

/// linux/neighbour.h: the size of struct ndmsg, and two attributes.
const NEIGHBOUR_HEADER_LEN: usize = 12;
const NDA_DST: u16 = 1;
const NDA_LLADDR: u16 = 2;
/// RFC 863
const DISCARD_PORT: u16 = 9;
/// How long a router may take to answer.
const ANSWER_TIME: Duration = Duration::from_millis(200);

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

/// Why a router can't vote.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RouterProblem {
    #[error("its network has no default router. `router: ADDRESS` names any other host there")]
    Missing,
    #[error("the router {0} doesn't answer pings")]
    Silent(IpAddr),
    #[error("the router {0} has a virtual MAC address, so it may be two machines")]
    Virtual(IpAddr),
    #[error("the router {0} doesn't send its replies to the machine that has the address")]
    Misdirects(IpAddr),
    #[error("the router {0} answers only {1} of {2} pings. A longer `lease` needs fewer")]
    Slow(IpAddr, u32, u32),
}

/// Returns the default router in the network of an address, or the `named` host. Blocks for a moment,
/// and needs no privileges.
///
/// # Errors
/// Why there is none that could vote.
pub fn find_router(
    interface: &str,
    near: IpAddr,
    named: Option<IpAddr>,
    lease: Duration,
) -> Result<Router, RouterProblem> {
    let index = host::find_interface_index(interface);
    let own = host::find_interface_for(near).map(|(_, own)| own);
    let (index, own) = index.zip(own).ok_or(RouterProblem::Missing)?;
    let named = named.filter(|host| is_meant_for(*host, own));
    let default = || Route::open().ok()?.router(index, own);
    let address = named.or_else(default).ok_or(RouterProblem::Missing)?;
    // Any packet makes the kernel look for the router's MAC address.
    let target = match address {
        IpAddr::V6(address) => SocketAddrV6::new(address, DISCARD_PORT, 0, index).into(),
        address => SocketAddr::new(address, DISCARD_PORT),
    };
    let _ = UdpSocket::bind((own, 0)).and_then(|socket| socket.send_to(&[], target));
    sleep(ANSWER_TIME);
    match find_neighbour(index, address) {
        None => Err(RouterProblem::Silent(address)),
        Some(mac) if VIRTUAL_MACS.iter().any(|start| mac.starts_with(start)) => {
            Err(RouterProblem::Virtual(address))
        }
        Some(mac) => Ok(Router { address, mac, lease }),
    }
}

/// A host that the configuration names only votes in its own network.
fn is_meant_for(host: IpAddr, own: IpAddr) -> bool {
    let is_link_local = matches!(host, IpAddr::V6(host) if host.is_unicast_link_local());
    host.is_ipv6() == own.is_ipv6()
        && (is_link_local || host::find_interface_for(host).is_none_or(|(_, near)| near == own))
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
