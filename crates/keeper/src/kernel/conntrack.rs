//! The TCP connections that the kernel tracks (linux/netfilter/nfnetlink_conntrack.h).

use super::sockets::Connection;
use super::{family_of, netfilter_attributes, netfilter_request, octets, parse_octets};
use kube_vip_sys::netlink::{Message, Netlink, Protocol, Request, attribute, find, nested};
use libc::{NFNL_SUBSYS_CTNETLINK, NLM_F_ACK, NLM_F_DUMP};
use std::net::{IpAddr, SocketAddr};

const IPCTNL_MSG_CT_GET: (i32, i32) = (NFNL_SUBSYS_CTNETLINK, 1);
const IPCTNL_MSG_CT_DELETE: (i32, i32) = (NFNL_SUBSYS_CTNETLINK, 2);
const CTA_TUPLE_ORIG: u16 = 1;
const CTA_TUPLE_REPLY: u16 = 2;
const CTA_PROTOINFO: u16 = 4;
const CTA_PROTOINFO_TCP: u16 = 1;
const CTA_PROTOINFO_TCP_STATE: u16 = 1;
const CTA_TUPLE_IP: u16 = 1;
const CTA_TUPLE_PROTO: u16 = 2;
const CTA_PROTO_NUM: u16 = 1;
/// Each for the source and the destination.
const CTA_IP_V4: [u16; 2] = [1, 2];
const CTA_IP_V6: [u16; 2] = [3, 4];
const CTA_PROTO_PORT: [u16; 2] = [2, 3];
const TCP_CONNTRACK_TIME_WAIT: u8 = 7;
const TCP_CONNTRACK_CLOSE: u8 = 8;

/// A connection as its client sees it, before any translation.
#[derive(Clone, Copy, Debug)]
pub struct Tracked {
    pub client: SocketAddr,
    pub server: SocketAddr,
    pub is_open: bool,
}

#[derive(Debug)]
pub struct Conntrack(Netlink);

impl Conntrack {
    pub fn open() -> nix::Result<Self> {
        Netlink::open(Protocol::NetlinkNetFilter, 0).map(Self)
    }

    /// Returns the address that the client of a socket has connected to. It differs from the local
    /// one if the connection was redirected. `None` if the kernel doesn't track it.
    pub(crate) fn requested_address(&mut self, connection: &Connection) -> Option<IpAddr> {
        let ends = [connection.local, connection.remote];
        let found = self.0.list(request(IPCTNL_MSG_CT_GET, CTA_TUPLE_REPLY, ends), parse);
        Some(found.ok()?.pop()?.server.ip())
    }

    /// Begins a list of all connections in the family of an address. Nothing else can be asked until
    /// it has ended.
    pub(crate) fn start_list(&mut self, like: IpAddr) -> nix::Result<()> {
        self.0.send(&[netfilter_request(IPCTNL_MSG_CT_GET, NLM_F_DUMP, family_of(like), &[])])
    }

    /// Passes the next connections of the list to `each`. Returns true if they were the last ones.
    pub(crate) fn continue_list(&self, mut each: impl FnMut(Tracked)) -> nix::Result<bool> {
        self.0.receive_part(&mut |message| parse(message).into_iter().for_each(&mut each))
    }

    /// Makes the kernel forget a connection, unless it has done that already.
    pub fn forget(&mut self, Tracked { client, server, .. }: Tracked) {
        let delete = request(IPCTNL_MSG_CT_DELETE, CTA_TUPLE_ORIG, [client, server]);
        let _ = self.0.ask(&[delete], &mut |_| {});
    }
}

/// Builds a request about the connection that has this source and destination in one `direction`.
fn request(kind: (i32, i32), direction: u16, ends: [SocketAddr; 2]) -> Request {
    let address_kinds = if ends[0].is_ipv4() { CTA_IP_V4 } else { CTA_IP_V6 };
    let address = |n: usize| attribute(address_kinds[n], &octets(ends[n].ip()));
    let port = |n: usize| attribute(CTA_PROTO_PORT[n], &ends[n].port().to_be_bytes());
    let tcp = attribute(CTA_PROTO_NUM, &[libc::IPPROTO_TCP as u8]);
    let tuple = [
        nested(CTA_TUPLE_IP, &[address(0), address(1)]),
        nested(CTA_TUPLE_PROTO, &[tcp, port(0), port(1)]),
    ];
    netfilter_request(kind, NLM_F_ACK, family_of(ends[0].ip()), &[nested(direction, &tuple)])
}

fn parse(message: Message<'_>) -> Option<Tracked> {
    let attributes = netfilter_attributes(message)?;
    let get = |part, kind| find(attributes, &[CTA_TUPLE_ORIG, part, kind]);
    let end = |n: usize| {
        let address =
            get(CTA_TUPLE_IP, CTA_IP_V4[n]).or_else(|| get(CTA_TUPLE_IP, CTA_IP_V6[n]))?;
        let port = u16::from_be_bytes(*get(CTA_TUPLE_PROTO, CTA_PROTO_PORT[n])?.first_chunk()?);
        Some(SocketAddr::new(parse_octets(address)?, port))
    };
    let state = find(attributes, &[CTA_PROTOINFO, CTA_PROTOINFO_TCP, CTA_PROTOINFO_TCP_STATE])?;
    let is_open = ![TCP_CONNTRACK_TIME_WAIT, TCP_CONNTRACK_CLOSE].contains(state.first()?);
    Some(Tracked { client: end(0)?, server: end(1)?, is_open })
}
