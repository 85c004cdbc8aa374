//! The frames that write and read a router's neighbour entry. They go to its MAC address only.

use super::*;
use kube_vip_common::encoding;
use kube_vip_holds::{Echo, EchoKind, Router, RouterFrame};
use kube_vip_sys::packet::FrameListener;
use serde::{Deserialize, Serialize};

/// The ICMP identifier and sequence number. Both nodes use the same, so that a firewall keeps one
/// entry, and a bundle of links chooses one path.
const ECHO_ID: [u8; 4] = *b"kv\0\0";
const ECHO_MAGIC: [u8; 4] = *b"kvr\x01";
const ECHO_HOP_LIMIT: u8 = 64;

/// The reply to a ping of one of the nodes. Any machine may have sent it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RouterReply {
    pub from: MacAddress,
    pub to: MacAddress,
    /// The shared address that it is about.
    pub address: IpAddr,
    pub echo: Echo,
    /// The own address of the node that has sent the ping.
    pub asker: IpAddr,
}

/// Returns the Ethernet type, the ICMP type of a reply, and where the ICMP header is in a frame.
fn layout(is_ipv6: bool) -> ([u8; 2], u8, usize) {
    if is_ipv6 { (IPV6_ETHERTYPE, 129, 54) } else { (IPV4_ETHERTYPE, 0, 34) }
}

/// Opens a socket for the replies in the family of this address. Needs CAP_NET_RAW.
pub fn listen_for_router(like: IpAddr) -> std::io::Result<FrameListener> {
    let (ethertype, _, start) = layout(like.is_ipv6());
    FrameListener::open_for_protocol(u16::from_be_bytes(ethertype), start as u32 + 8, ECHO_MAGIC)
}

/// Builds a frame about a shared address, on a node with its own one. Returns `None` if the
/// addresses are of different families.
///
/// A write asks for the router's own address. Routers may ignore an announcement, but not that.
pub fn build_for_router(
    content: RouterFrame,
    mac: MacAddress,
    [shared, own]: [IpAddr; 2],
    router: Router,
) -> Option<EthernetFrame> {
    let packet = match (content, shared, router.address) {
        (RouterFrame::Write, IpAddr::V4(shared), IpAddr::V4(target)) => {
            let mut frame = build_arp(ARP_REQUEST, mac, shared, [0; 6], target);
            frame.bytes[..6].copy_from_slice(&router.mac);
            return Some(frame);
        }
        (RouterFrame::Write, IpAddr::V6(_), IpAddr::V6(target)) => {
            let body =
                [&SOLICITATION_HEAD[..], &target.octets(), &SOURCE_MAC_OPTION, &mac].concat();
            build_packet([shared, router.address], NEIGHBOR_HOP_LIMIT, ICMPV6_PROTOCOL, body)
        }
        (RouterFrame::Write, ..) => return None,
        (RouterFrame::Echo(echo), ..) => {
            let source = match echo.kind {
                EchoKind::Read | EchoKind::Knock | EchoKind::Test => shared,
                EchoKind::Ping => own,
                EchoKind::Objection(asker) => asker,
            };
            if source.is_ipv6() != router.address.is_ipv6() {
                return None;
            }
            let content = encoding::encode(&(shared, echo, own)).ok()?;
            let content = [&ECHO_ID[..], &ECHO_MAGIC, &content].concat();
            build_ping(source, router.address, ECHO_HOP_LIMIT, &content)
        }
    };
    let mut frame = EthernetFrame::new();
    frame.put(&router.mac).put(&mac).put(&layout(router.address.is_ipv6()).0);
    (frame.len + packet.len() <= MAX_FRAME_LEN).then(|| *frame.put(&packet))
}

/// Returns the reply in a frame, if it is one.
pub fn parse_router_reply(frame: &[u8]) -> Option<RouterReply> {
    let (_, reply_type, start) = layout(frame.get(12..14)? == IPV6_ETHERTYPE);
    let icmp = frame.get(start..).filter(|icmp| icmp.first() == Some(&reply_type))?;
    let content = icmp.get(8..)?.strip_prefix(&ECHO_MAGIC)?;
    let (address, echo, asker) = encoding::decode(content).ok()?;
    let (to, from) = (*frame.first_chunk()?, *frame[6..].first_chunk()?);
    Some(RouterReply { from, to, address, echo, asker })
}

#[cfg(test)]
mod tests {
    use super::*;
    use kube_vip_holds::Instant;

    #[test]
    fn the_longest_pings_fit_and_only_whole_replies_are_read() {
        for address in [IpAddr::from([255; 4]), IpAddr::from([0xffff; 8])] {
            let router = Router { address, mac: [1; 6], lease: Default::default() };
            let kind = EchoKind::Objection(address);
            let echo = Echo { kind, asker: u64::MAX, sent_at: Instant::NEVER };
            let frame = build_for_router(RouterFrame::Echo(echo), [2; 6], [address; 2], router);
            let mut bytes = frame.expect("it fits").as_bytes().to_vec();
            assert_eq!(parse_router_reply(&bytes), None, "a request");
            let (_, reply_type, start) = layout(address.is_ipv6());
            bytes[start] = reply_type;
            let reply = RouterReply { from: [2; 6], to: [1; 6], address, echo, asker: address };
            assert_eq!(parse_router_reply(&bytes), Some(reply));
            assert!((0..bytes.len()).all(|len| parse_router_reply(&bytes[..len]).is_none()));
        }
    }

    /// Each node reads the router's replies to the pings of the other one.
    #[test]
    fn pings_are_frozen() {
        let write = |(address, echo): &(IpAddr, Echo)| {
            let router = Router { address: *address, mac: [1; 6], lease: Default::default() };
            let frame = build_for_router(RouterFrame::Echo(*echo), [2; 6], [*address; 2], router);
            let mut bytes = frame.expect("it fits").as_bytes().to_vec();
            let (_, reply_type, start) = layout(address.is_ipv6());
            bytes[start] = reply_type;
            bytes
        };
        let read = |frame: &[u8]| parse_router_reply(frame).map(|it| (it.address, it.echo));
        frozen::check_bytes("router-pings", frozen::variants(), write, read);
    }
}
