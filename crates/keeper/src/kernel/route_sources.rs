//! The addresses that routes name as their preferred source (rtnetlink(7)).

use super::{family_of, parse_octets};
use kube_vip_sys::netlink::{Message, Netlink, Protocol, Request, find};
use std::net::IpAddr;

/// Size of struct rtmsg, and the position of its `rtm_protocol`.
const ROUTE_HEADER_LEN: usize = 12;
const PROTOCOL_OFFSET: usize = 5;

/// Returns true if a route of any table has `address` as its preferred source. Routes that the kernel
/// has added for an address don't count.
pub(crate) fn is_route_source(address: IpAddr) -> nix::Result<bool> {
    let mut body = vec![0; ROUTE_HEADER_LEN];
    body[0] = family_of(address); // rtm_family
    let request = Request { kind: libc::RTM_GETROUTE, flags: libc::NLM_F_DUMP, body };

    let sources = Netlink::open(Protocol::NetlinkRoute, 0)?.list(request, parse_source)?;
    Ok(sources.contains(&address))
}

fn parse_source(Message { body, .. }: Message<'_>) -> Option<IpAddr> {
    let attributes = body.get(ROUTE_HEADER_LEN..)?;
    if body[PROTOCOL_OFFSET] == libc::RTPROT_KERNEL {
        return None;
    }
    parse_octets(find(attributes, &[libc::RTA_PREFSRC])?)
}
