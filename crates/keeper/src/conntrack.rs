//! Asks connection tracking which address a client used, and which clients an address has
//! (linux/netfilter/nfnetlink_conntrack.h).

use super::connections::Connection;
use super::frames::TCP_PROTOCOL;
use super::netlink::{
    NETLINK_HEADER_LEN, NLM_F_DUMP, NLMSG_DONE, NetlinkAttributes, NetlinkBatch, NetlinkClient,
    read_result, read_u16, read_u32, take_message,
};
use super::route_messages::{address_bytes, address_family};
use kube_vip_sys::netlink::NetlinkSocket;
use std::io;
use std::net::{IpAddr, SocketAddr};

const GET_CONNECTION: u16 = 1 << 8 | 1; // NFNL_SUBSYS_CTNETLINK, IPCTNL_MSG_CT_GET
const DELETE_CONNECTION: u16 = 1 << 8 | 2;

/// TCP_CONNTRACK_TIME_WAIT and TCP_CONNTRACK_CLOSE
const CLOSED_STATES: [u8; 2] = [7, 8];

const CTA_TUPLE_ORIG: u16 = 1;
const CTA_TUPLE_REPLY: u16 = 2;
const CTA_PROTOINFO: u16 = 4;
const CTA_TUPLE_IP: u16 = 1;
const CTA_TUPLE_PROTO: u16 = 2;

#[derive(Debug)]
pub(super) struct ConntrackClient(NetlinkClient);

impl ConntrackClient {
    pub(super) fn open() -> io::Result<Self> {
        Ok(Self(NetlinkClient::new(NetlinkSocket::open_netfilter()?, 256, 8192)))
    }

    /// Returns the address that the client of a connection has connected to. It differs from the
    /// local one if the connection was redirected. `None` if the kernel doesn't track it.
    pub(super) fn requested_address(&mut self, connection: &Connection) -> Option<IpAddr> {
        let Connection { local, remote } = connection;
        let family = address_family(local.ip());
        let write = |b: &mut NetlinkBatch| {
            b.clear().add_netfilter_message(GET_CONNECTION, 0, family, 0, |b| {
                b.add_nested(CTA_TUPLE_REPLY, |b| {
                    b.add_nested(CTA_TUPLE_IP, |b| {
                        // CTA_IP_V4_SRC, DST, V6_SRC, DST
                        let first = if local.is_ipv4() { 1 } else { 3 };
                        for (kind, end) in [(first, local), (first + 1, remote)] {
                            let (octets, len) = address_bytes(end.ip());
                            b.add_bytes(kind, &octets[..len]);
                        }
                    });
                    b.add_nested(CTA_TUPLE_PROTO, |b| {
                        b.add_bytes(1, &[TCP_PROTOCOL]); // CTA_PROTO_NUM, SRC_PORT, DST_PORT
                        b.add_bytes(2, &local.port().to_be_bytes());
                        b.add_bytes(3, &remote.port().to_be_bytes());
                    });
                });
            })
        };
        self.0.request_message(write, |message| {
            parse_address(find(message.get(NETLINK_HEADER_LEN + 4..)?, &[CTA_TUPLE_ORIG])?, 1)
        })
    }

    /// Calls `visit` for each TCP connection to an address, with the client, the port, and false if the
    /// connection is closed. The kernel forgets those for which it returns true.
    pub(super) fn visit_connections(
        &mut self,
        address: IpAddr,
        visit: &mut dyn FnMut(SocketAddr, u16, bool) -> bool,
    ) -> io::Result<()> {
        let NetlinkClient { socket, batch, buffer } = &mut self.0;
        let family = address_family(address);
        batch.clear().add_netfilter_message(GET_CONNECTION, NLM_F_DUMP, family, 0, |_| {});
        socket.send(batch.as_bytes()?)?;
        let mut parse = |message: &[u8]| {
            let attributes = message.get(NETLINK_HEADER_LEN + 4..)?;
            let tuple = find(attributes, &[CTA_TUPLE_ORIG])?;
            let state = find(attributes, &[CTA_PROTOINFO, 1, 1])?.first()?; // TCP, STATE
            // CTA_PROTO_SRC_PORT, DST_PORT
            let port = |kind| read_u16(find(tuple, &[CTA_TUPLE_PROTO, kind])?, 0).map(u16::from_be);
            let client = SocketAddr::new(parse_address(tuple, 0)?, port(2)?);
            let is_open = !CLOSED_STATES.contains(state);
            (parse_address(tuple, 1)? == address && visit(client, port(3)?, is_open))
                .then(|| tuple.to_vec())
        };
        let (mut forgotten, mut is_last) = (Vec::new(), false);
        while !is_last {
            let len = socket.receive(buffer)?;
            let mut datagram = &buffer[..len];
            while let Some(message) = take_message(&mut datagram) {
                if !read_u32(message, 8).is_some_and(|seq| batch.contains_seq(seq)) {
                    continue;
                }
                if let Some(errno) = read_result(message) {
                    return Err(io::Error::from_raw_os_error(errno));
                }
                is_last |= read_u16(message, 4) == Some(NLMSG_DONE);
                forgotten.extend(parse(message));
            }
        }
        for tuple in forgotten {
            self.0.send_request(|b| {
                let add_tuple =
                    |b: &mut _| NetlinkBatch::add_nested(b, CTA_TUPLE_ORIG, |b| b.put(&tuple));
                b.clear().add_netfilter_message(DELETE_CONNECTION, 0, family, 0, add_tuple);
                b.request_ack();
            });
        }
        Ok(())
    }
}

/// Returns the value of an attribute within others.
fn find<'a>(attributes: &'a [u8], path: &[u16]) -> Option<&'a [u8]> {
    path.iter().try_fold(attributes, |bytes, wanted| {
        NetlinkAttributes(bytes).find(|(kind, _)| kind == wanted).map(|(_, value)| value)
    })
}

/// Returns the source (`end` is 0) or the destination (1) in a tuple.
fn parse_address(tuple: &[u8], end: u16) -> Option<IpAddr> {
    // CTA_IP_V4_SRC, DST, V6_SRC, DST
    match find(tuple, &[CTA_TUPLE_IP, 1 + end]) {
        Some(value) => <[u8; 4]>::try_from(value).ok().map(IpAddr::from),
        None => <[u8; 16]>::try_from(find(tuple, &[CTA_TUPLE_IP, 3 + end])?).ok().map(IpAddr::from),
    }
}
