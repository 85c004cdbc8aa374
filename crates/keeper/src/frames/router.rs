//! The frames that write and read the lock of a pair. They go to the router's MAC address only.

use super::*;
use kube_vip_common::encoding;
use kube_vip_holds::{Echo, RouterEntry, RouterFrame};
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
    pub echo: Echo,
}

/// Returns a link-local address for a lock. Without `lockAddress`, the keeper sends from no others.
pub fn link_local_lock(number: u32) -> IpAddr {
    Ipv6Addr::from_bits(0xfe80 << 112 | 0x6b76_6970 << 32 | u128::from(number)).into()
}

pub fn is_link_local_lock(address: IpAddr) -> bool {
    matches!(address, IpAddr::V6(v6) if link_local_lock(v6.to_bits() as u32) == address)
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

/// Builds a frame from the interface with this `mac`. Returns `None` if the entry's addresses are of
/// different families.
///
/// A write asks for the router's own address. Routers may ignore an announcement, but not that.
pub fn build_for_router(
    content: RouterFrame,
    mac: MacAddress,
    entry: RouterEntry,
) -> Option<EthernetFrame> {
    let packet = match (content, entry.lock, entry.router) {
        (_, lock, router) if lock.is_ipv6() != router.is_ipv6() => return None,
        (RouterFrame::Write, lock, IpAddr::V6(router)) => {
            let body =
                [&SOLICITATION_HEAD[..], &router.octets(), &SOURCE_MAC_OPTION, &mac].concat();
            build_packet([lock, entry.router], NEIGHBOR_HOP_LIMIT, ICMPV6_PROTOCOL, body)
        }
        (RouterFrame::Write, lock, router) => {
            let mut frame = build_frame(FrameKind::Ask(router), mac, lock)?;
            frame.bytes[..6].copy_from_slice(&entry.mac);
            return Some(frame);
        }
        (RouterFrame::Read(echo), lock, router) => {
            let content = [&ECHO_ID[..], &ECHO_MAGIC, &encoding::encode(&echo).ok()?].concat();
            build_ping(lock, router, ECHO_HOP_LIMIT, &content)
        }
    };
    let mut frame = EthernetFrame::new();
    frame.put(&entry.mac).put(&mac).put(&layout(entry.lock.is_ipv6()).0).put(&packet);
    Some(frame)
}

/// Returns the reply in a frame, if it is one.
pub(crate) fn parse_router_reply(frame: &[u8]) -> Option<RouterReply> {
    let (_, reply_type, start) = layout(frame.get(12..14)? == IPV6_ETHERTYPE);
    let icmp = frame.get(start..).filter(|icmp| icmp.first() == Some(&reply_type))?;
    let echo = encoding::decode(icmp.get(8..)?.strip_prefix(&ECHO_MAGIC)?).ok()?;
    Some(RouterReply { from: *frame[6..].first_chunk()?, to: *frame.first_chunk()?, echo })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn build_reply(&(address, echo): &(IpAddr, Echo)) -> Vec<u8> {
        let entry = RouterEntry { lock: address, router: address, mac: [1; 6] };
        let frame = build_for_router(RouterFrame::Read(echo), [2; 6], entry);
        let mut bytes = frame.expect("one family").as_bytes().to_vec();
        assert_eq!(parse_router_reply(&bytes), None, "a request");
        let (_, reply_type, start) = layout(address.is_ipv6());
        bytes[start] = reply_type;
        bytes
    }

    #[test]
    fn the_longest_pings_pass_the_filter_and_only_whole_replies_are_read() {
        let (most, some) = (u64::MAX, u32::MAX);
        let json = format!(
            r#"{{"asker":{most},"sent_at":{most},"keep_until":{most},"rank":{{"fitness":{some},"tenure":{most}}}}}"#
        );
        let echo = encoding::decode(json.as_bytes()).expect("an echo");
        for address in [IpAddr::from([255; 4]), IpAddr::from([0xffff; 8])] {
            let bytes = build_reply(&(address, echo));
            assert!(bytes.len() <= kube_vip_sys::packet::MAX_SHORT_FRAME_BYTES as usize);
            let reply = RouterReply { from: [2; 6], to: [1; 6], echo };
            assert_eq!(parse_router_reply(&bytes), Some(reply));
            assert!((0..bytes.len()).all(|len| parse_router_reply(&bytes[..len]).is_none()));
        }
    }

    /// Each node reads the router's replies to the pings of the other one.
    #[test]
    fn pings_are_compatible() {
        let write = |echo: &Echo| build_reply(&(link_local_lock(1), *echo));
        let read = |frame: &[u8]| parse_router_reply(frame).map(|it| it.echo);
        compatibility::check_bytes("router-pings", compatibility::variants(), write, read);
    }
}
