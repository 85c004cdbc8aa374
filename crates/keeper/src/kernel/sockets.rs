//! Lists and closes the TCP connections of this host (sock_diag(7), linux/inet_diag.h).

use super::{family_of, octets, parse_octets};
use kube_vip_common::ip_network::IpNet;
use kube_vip_sys::netlink::{Message, Netlink, Protocol, Request, attribute, read_u16};
use libc::{AF_INET, AF_INET6, NLM_F_ACK, NLM_F_DUMP};
use nix::errno::Errno;
use std::net::{IpAddr, SocketAddr};

const SOCK_DIAG_BY_FAMILY: u16 = 20;
const SOCK_DESTROY: u16 = 21;
const INET_DIAG_REQ_BYTECODE: u16 = 1;
const INET_DIAG_BC_JMP: u8 = 1;
const INET_DIAG_BC_S_COND: u8 = 7;
const TCP_TIME_WAIT: u32 = 6;
const TCP_CLOSE: u32 = 7;
const TCP_LISTEN: u32 = 10;
/// A bit for each of the other eleven states.
const OPEN_STATES: u32 = 0xffe & !(1 << TCP_TIME_WAIT | 1 << TCP_CLOSE | 1 << TCP_LISTEN);

/// The kernel compares each socket with each address of a filter. With more, it lists all sockets.
const MAX_FILTER_ADDRESSES: usize = 32;

/// A struct inet_diag_sockid.
type SocketId = [u8; 48];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Connection {
    pub local: SocketAddr,
    pub remote: SocketAddr,
    family: u8,
    id: SocketId,
}

#[derive(Debug)]
pub struct Sockets(Netlink);

impl Sockets {
    pub fn open() -> nix::Result<Self> {
        Netlink::open(Protocol::NetlinkSockDiag, 0).map(Self)
    }

    /// Returns false if the kernel lacks CONFIG_INET_DIAG_DESTROY. This also loads its module.
    pub(crate) fn can_close(&mut self) -> bool {
        let no_connection = request(SOCK_DESTROY, NLM_F_ACK, AF_INET as u8, &[0; _]);
        matches!(self.0.ask(&[no_connection], &mut |_| {}), Ok(()) | Err(Errno::ENOENT))
    }

    /// Closes some connections with a reset, unless they have ended.
    pub fn close(&mut self, connections: &[Connection]) {
        let to_request = |it: &Connection| request(SOCK_DESTROY, 0, it.family, &it.id);
        // Only errors are answered.
        let _ = self.0.ask(&connections.iter().map(to_request).collect::<Vec<_>>(), &mut |_| {});
    }

    /// Returns at least the connections with these local addresses. The kernel can skip some if
    /// others end meanwhile.
    pub fn list(&mut self, addresses: &[IpAddr]) -> Vec<Connection> {
        // A service that listens on `::` has IPv6 sockets for its IPv4 clients, too.
        let has_ipv4 = addresses.iter().any(IpAddr::is_ipv4);
        let families = has_ipv4.then_some(AF_INET).into_iter().chain([AF_INET6]);
        let list = |family| {
            let mut request = request(SOCK_DIAG_BY_FAMILY, NLM_F_DUMP, family as u8, &[0; _]);
            if addresses.len() <= MAX_FILTER_ADDRESSES {
                request.body.extend(attribute(INET_DIAG_REQ_BYTECODE, &build_filter(addresses)));
            }
            self.0.list(request, parse).unwrap_or_default()
        };
        families.flat_map(list).collect()
    }
}

/// Builds a request with a struct inet_diag_req_v2.
fn request(kind: u16, flags: i32, family: u8, id: &SocketId) -> Request {
    let body = [&[family, libc::IPPROTO_TCP as u8, 0, 0], &OPEN_STATES.to_ne_bytes(), &id[..]];
    Request { kind, flags, body: body.concat() }
}

/// Builds a program that accepts a socket by reaching its end, and refuses it by jumping beyond that.
fn build_filter(addresses: &[IpAddr]) -> Vec<u8> {
    // A struct inet_diag_bc_op: how many bytes to go on if it applies, and if not.
    let instruction =
        |code, yes: usize, no: usize| [[code, yes as u8], (no as u16).to_ne_bytes()].concat();
    addresses.iter().fold(Vec::new(), |rest, &address| {
        // A struct inet_diag_hostcond, for any port.
        let head = [family_of(address), IpNet::from(address).prefix_len(), 0, 0];
        let condition = [&head[..], &(-1i32).to_ne_bytes(), &octets(address)].concat();
        let len = 4 + condition.len();
        let mut program = [instruction(INET_DIAG_BC_S_COND, len, len + 4), condition].concat();
        if !rest.is_empty() {
            program.extend([instruction(INET_DIAG_BC_JMP, 4, 4 + rest.len()), rest].concat());
        }
        program
    })
}

/// Reads a struct inet_diag_msg.
fn parse(Message { body, .. }: Message<'_>) -> Option<Connection> {
    let (id, family): (SocketId, _) = (*body.get(4..)?.first_chunk()?, body[0]);
    let len = if i32::from(family) == AF_INET { 4 } else { 16 };
    let end = |port_at, address_at: usize| {
        let address = parse_octets(&id[address_at..address_at + len])?.to_canonical();
        Some(SocketAddr::new(address, u16::from_be(read_u16(&id, port_at)?)))
    };
    Some(Connection { local: end(0, 4)?, remote: end(2, 20)?, family, id })
}
