//! Encodes the Ethernet frames that announce an address or probe for it (ARP and IPv6 neighbour
//! discovery), and decodes the claims of other hosts. Also puts [`LanHello`]s into frames.

use super::route_messages::address_bytes;
use crate::hello::LanHello;
use kube_vip_common::encoding;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

pub type MacAddress = [u8; 6];

/// Returns a MAC address as text, e.g. `02:00:00:00:00:aa`.
pub fn format_mac(mac: MacAddress) -> String {
    mac.map(|byte| format!("{byte:02x}")).join(":")
}

/// Length of an Ethernet frame with an ARP packet. The kernel pads it to 60 bytes.
pub const ARP_FRAME_LEN: usize = 42;
/// Length of an Ethernet frame with a neighbour message and one link-layer option.
pub const NEIGHBOUR_FRAME_LEN: usize = 86;

/// Maximum length of the frames that this program sends.
const MAX_FRAME_LEN: usize = 160;

const ARP_ETHERTYPE: [u8; 2] = [0x08, 0x06];
const IPV6_ETHERTYPE: [u8; 2] = [0x86, 0xdd];
const ARP_REQUEST: [u8; 2] = [0, 1];
pub(super) const ARP_REPLY: [u8; 2] = [0, 2];
pub(super) const TCP_PROTOCOL: u8 = 6;
const ICMPV6_PROTOCOL: u8 = 58;
const NEIGHBOR_SOLICITATION: u8 = 135;
const NEIGHBOR_ADVERTISEMENT: u8 = 136;

/// For experiments and private protocols (IEEE 802, "Local Experimental Ethertype 1"). Switches and
/// access points forward it like any other.
pub const HELLO_ETHERTYPE: u16 = 0x88b5;
/// The first bytes after the header distinguish our hellos from other private protocols.
pub const HELLO_MAGIC: [u8; 4] = *b"kvh\x01";

const BROADCAST_MAC: MacAddress = [0xff; 6];
const ALL_NODES: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 1);
/// Beginning of every ARP packet: Ethernet, IPv4, and the lengths of their addresses.
const ARP_FOR_IPV4: [u8; 6] = [0, 1, 0x08, 0, 6, 4];
/// Neighbour messages are only valid with this hop limit, which no router forwards (RFC 4861).
const NEIGHBOR_HOP_LIMIT: u8 = 255;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EthernetFrame {
    bytes: [u8; MAX_FRAME_LEN],
    len: usize,
}

impl EthernetFrame {
    fn new() -> Self {
        Self { bytes: [0; MAX_FRAME_LEN], len: 0 }
    }

    fn put(&mut self, data: &[u8]) -> &mut Self {
        self.bytes[self.len..self.len + data.len()].copy_from_slice(data);
        self.len += data.len();
        self
    }

    /// Returns the frame, starting with the destination MAC address.
    pub fn as_bytes(&self) -> &[u8] {
        &self.bytes[..self.len]
    }
}

/// A frame about a shared address (VIP).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FrameKind {
    /// Announces that this host has the VIP: a gratuitous ARP request, or an unsolicited neighbour
    /// advertisement.
    Announce,
    /// A gratuitous ARP reply. Some hosts accept only this form. IPv4 only.
    AnnounceReply,
    /// Asks which host has the VIP without claiming it (RFC 5227 §2.1.1; RFC 4862 §5.4.2).
    Probe,
}

/// Builds a frame. Returns `None` for an [`FrameKind::AnnounceReply`] with IPv6.
pub fn build_frame(kind: FrameKind, mac: MacAddress, vip: IpAddr) -> Option<EthernetFrame> {
    Some(match (kind, vip) {
        (FrameKind::Announce, IpAddr::V4(vip)) => build_arp(ARP_REQUEST, mac, vip, [0; 6], vip),
        (FrameKind::AnnounceReply, IpAddr::V4(vip)) => build_arp(ARP_REPLY, mac, vip, mac, vip),
        (FrameKind::Probe, IpAddr::V4(vip)) => {
            build_arp(ARP_REQUEST, mac, Ipv4Addr::UNSPECIFIED, [0; 6], vip)
        }
        (FrameKind::Announce, IpAddr::V6(vip)) => build_advertisement(mac, vip),
        (FrameKind::Probe, IpAddr::V6(vip)) => build_solicitation(mac, vip),
        (FrameKind::AnnounceReply, IpAddr::V6(_)) => return None,
    })
}

/// ARP operation and IP protocol of the packets that renew the kernel fence. Both are for
/// experiments (RFC 5494, RFC 3692).
pub(super) const RENEWAL_ARP_OPERATION: u8 = 24;
pub(super) const RENEWAL_IP_PROTOCOL: u8 = 253;

/// A random number in the packets that renew a fence. All tables of a host see each packet on `lo`,
/// but only the one with the same token may react to it. The last byte names the timer and its time.
pub(super) type RenewalToken = [u8; 6];
/// Where an ARP packet has the token: in place of the sender's MAC address. In IP packets, it
/// follows the header.
pub(super) const RENEWAL_ARP_TOKEN_OFFSET: u32 = 8;

/// Returns the frames that renew the kernel fence, for ARP, IPv4 and IPv6. They are only sent on
/// `lo`, where a rule of the fence drops them.
pub(super) fn build_renewals(token: RenewalToken) -> [EthernetFrame; 3] {
    let (operation, protocol) = (RENEWAL_ARP_OPERATION, RENEWAL_IP_PROTOCOL);
    let (host, host6) = (Ipv4Addr::LOCALHOST.octets(), Ipv6Addr::LOCALHOST.octets());
    let build = |ethertype: [u8; 2], parts: &[&[u8]]| {
        let mut frame = EthernetFrame::new();
        frame.put(&[0; 12]).put(&ethertype); // interfaces like `lo` have no addresses
        for part in parts {
            frame.put(part);
        }
        frame
    };
    let ipv4 = [0x45, 0, 0, 26, 0, 0, 0, 0, 1, protocol, 0xba, 0xe5];
    let ipv6 = [0x60, 0, 0, 0, 0, 6, protocol, 1];
    [
        build(ARP_ETHERTYPE, &[&ARP_FOR_IPV4, &[0, operation], &token, &host, &[0; 6], &host]),
        build([8, 0], &[&ipv4, &host, &host, &token]),
        build(IPV6_ETHERTYPE, &[&ipv6, &host6, &host6, &token]),
    ]
}

/// Builds a broadcast frame with a hello, which is encoded in `buffer` first.
pub fn build_hello(
    mac: MacAddress,
    hello: &LanHello,
    buffer: &mut Vec<u8>,
) -> Option<EthernetFrame> {
    let mut frame = EthernetFrame::new();
    frame.put(&BROADCAST_MAC).put(&mac).put(&HELLO_ETHERTYPE.to_be_bytes()).put(&HELLO_MAGIC);
    let content = encoding::encode_into(hello, buffer).ok()?;
    (frame.len + content.len() <= MAX_FRAME_LEN).then(|| *frame.put(content))
}

/// Returns the hello in a frame. Any machine may have sent it.
pub fn parse_hello(frame: &[u8]) -> Option<LanHello> {
    let content = frame.get(12..)?.strip_prefix(&HELLO_ETHERTYPE.to_be_bytes())?;
    // Short frames are padded with zeros.
    encoding::decode_first(content.strip_prefix(&HELLO_MAGIC)?).ok().map(|(hello, _)| hello)
}

/// Builds a broadcast ARP packet (RFC 826).
fn build_arp(
    operation: [u8; 2],
    sender_mac: MacAddress,
    sender_ip: Ipv4Addr,
    target_mac: MacAddress,
    target_ip: Ipv4Addr,
) -> EthernetFrame {
    let mut frame = EthernetFrame::new();
    frame.put(&BROADCAST_MAC).put(&sender_mac).put(&ARP_ETHERTYPE);
    frame.put(&ARP_FOR_IPV4).put(&operation);
    frame.put(&sender_mac).put(&sender_ip.octets()).put(&target_mac).put(&target_ip.octets());
    frame
}

/// Builds an unsolicited neighbour advertisement to all nodes, with Override 1, Solicited 0 and the
/// target link-layer address (RFC 4861 §7.2.6).
fn build_advertisement(mac: MacAddress, vip: Ipv6Addr) -> EthernetFrame {
    let mut body = [0; 32];
    body[0] = NEIGHBOR_ADVERTISEMENT;
    body[4] = 0x20; // Override
    body[8..24].copy_from_slice(&vip.octets());
    body[24] = 2; // option: target link-layer address
    body[25] = 1; // length in units of 8 bytes
    body[26..32].copy_from_slice(&mac);
    build_neighbour_message([0x33, 0x33, 0, 0, 0, 1], mac, vip, ALL_NODES, &mut body)
}

/// Builds a solicitation from the unspecified address, like duplicate address detection. The owner
/// replies to all nodes.
fn build_solicitation(mac: MacAddress, vip: Ipv6Addr) -> EthernetFrame {
    let octets = vip.octets();
    let [.., x, y, z] = octets;
    // The solicited-node multicast address: ff02::1:ffxx:yyzz.
    let group = Ipv6Addr::from([0xff, 0x02, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1, 0xff, x, y, z]);
    let mut body = [0; 24];
    body[0] = NEIGHBOR_SOLICITATION;
    body[8..24].copy_from_slice(&octets);
    let group_mac = [0x33, 0x33, 0xff, x, y, z];
    build_neighbour_message(group_mac, mac, Ipv6Addr::UNSPECIFIED, group, &mut body)
}

/// Builds an ICMPv6 message and writes the checksum into `body`.
fn build_neighbour_message(
    destination_mac: MacAddress,
    source_mac: MacAddress,
    source: Ipv6Addr,
    destination: Ipv6Addr,
    body: &mut [u8],
) -> EthernetFrame {
    let checksum =
        internet_checksum(&source.octets(), &destination.octets(), ICMPV6_PROTOCOL, body);
    body[2..4].copy_from_slice(&checksum.to_be_bytes());
    let mut frame = EthernetFrame::new();
    frame.put(&destination_mac).put(&source_mac).put(&IPV6_ETHERTYPE);
    frame.put(&[0x60, 0, 0, 0]).put(&(body.len() as u16).to_be_bytes()); // version 6, length
    frame.put(&[ICMPV6_PROTOCOL, NEIGHBOR_HOP_LIMIT]);
    frame.put(&source.octets()).put(&destination.octets()).put(body);
    frame
}

/// Builds an IP packet with an ICMP echo request (RFC 792, RFC 4443). `content` begins with identifier
/// and sequence number. The kernel adds the checksum of an IPv4 header.
pub fn build_ping(source: IpAddr, destination: IpAddr, hop_limit: u8, content: &[u8]) -> Vec<u8> {
    let ((from, len), (to, _)) = (address_bytes(source), address_bytes(destination));
    let (from, to) = (&from[..len], &to[..len]);
    let mut body = [&[if len == 4 { 8 } else { 128 }, 0, 0, 0], content].concat();
    let size = body.len() as u8;
    let (header, checksum): (&[u8], _) = if len == 4 {
        // There is no pseudo header. Adding the complement of the length takes that out of the sum.
        let checksum = internet_checksum(&[0xff, !size], &[], 0, &body);
        (&[0x45, 0, 0, 20 + size, 0, 0, 0, 0, hop_limit, 1, 0, 0], checksum)
    } else {
        let checksum = internet_checksum(from, to, ICMPV6_PROTOCOL, &body);
        (&[0x60, 0, 0, 0, 0, size, ICMPV6_PROTOCOL, hop_limit], checksum)
    };
    body[2..4].copy_from_slice(&checksum.to_be_bytes());
    [header, from, to, &body].concat()
}

/// Returns the Internet checksum of pseudo header and message (RFC 9293 §3.1, RFC 4443 §2.3). The
/// checksum field must be zero.
pub fn internet_checksum(source: &[u8], destination: &[u8], protocol: u8, body: &[u8]) -> u16 {
    let words = |bytes: &[u8]| {
        bytes
            .chunks(2)
            .map(|c| u32::from(c[0]) << 8 | u32::from(*c.get(1).unwrap_or(&0)))
            .sum::<u32>()
    };
    let mut sum =
        words(source) + words(destination) + body.len() as u32 + u32::from(protocol) + words(body);
    while sum > 0xffff {
        sum = (sum & 0xffff) + (sum >> 16);
    }
    !(sum as u16)
}

/// Returns the MAC address of the host that claims `vip` with this ARP packet or neighbour
/// advertisement. Returns `None` for any other frame, including truncated ones.
pub fn parse_claim(frame: &[u8], vip: IpAddr) -> Option<MacAddress> {
    Some(match (frame.get(12..14)?, vip) {
        (ethertype, IpAddr::V4(vip)) if ethertype == ARP_ETHERTYPE => {
            let arp = frame.get(14..ARP_FRAME_LEN)?;
            (arp[..6] == ARP_FOR_IPV4 && arp[14..18] == vip.octets()).then_some(())?;
            arp[8..14].try_into().ok()?
        }
        (ethertype, IpAddr::V6(vip)) if ethertype == IPV6_ETHERTYPE => {
            let ip = frame.get(14..78)?; // 40 bytes of IPv6 header, 24 of neighbour advertisement
            (ip[6..8] == [ICMPV6_PROTOCOL, NEIGHBOR_HOP_LIMIT]
                && ip[40] == NEIGHBOR_ADVERTISEMENT
                && ip[48..64] == vip.octets())
            .then_some(())?;
            match frame.get(78..NEIGHBOUR_FRAME_LEN) {
                Some([2, 1, target_mac @ ..]) => target_mac.try_into().ok()?,
                _ => frame.get(6..12)?.try_into().ok()?,
            }
        }
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use kube_vip_holds::{NodeId, RunId};
    use kube_vip_sys::clock::Instant;

    const MAC: MacAddress = [0x02, 0, 0, 0, 0, 0xaa];
    const OTHER: MacAddress = [0x02, 0, 0, 0, 0, 0xbb];
    const V4: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 1, 2, 100));
    const V6: IpAddr = IpAddr::V6(Ipv6Addr::new(0xfd00, 0, 0, 0, 0, 0, 0, 0x64));

    #[rustfmt::skip]
    const GARP: [u8; ARP_FRAME_LEN] = [
        0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0x02, 0, 0, 0, 0, 0xaa, 0x08, 0x06,
        0, 1, 0x08, 0, 6, 4, 0, 1, 0x02, 0, 0, 0, 0, 0xaa, 10, 1, 2, 100, 0, 0, 0, 0, 0, 0, 10, 1, 2, 100,
    ];
    #[rustfmt::skip]
    const NA: [u8; NEIGHBOUR_FRAME_LEN] = [
        0x33, 0x33, 0, 0, 0, 1, 0x02, 0, 0, 0, 0, 0xaa, 0x86, 0xdd,
        0x60, 0, 0, 0, 0, 32, 58, 255,
        0xfd, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0x64, 0xff, 0x02, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1,
        136, 0, 0x59, 0x2c, 0x20, 0, 0, 0, 0xfd, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0x64, 2, 1, 0x02, 0, 0, 0, 0, 0xaa,
    ];

    #[test]
    fn arp_packets_are_byte_exact() {
        assert_eq!(
            build_frame(FrameKind::Announce, MAC, V4).map(|f| f.as_bytes().to_vec()),
            Some(GARP.to_vec())
        );
        let mut reply = GARP;
        reply[21] = 2;
        reply[32..38].copy_from_slice(&MAC);
        assert_eq!(
            build_frame(FrameKind::AnnounceReply, MAC, V4).map(|f| f.as_bytes().to_vec()),
            Some(reply.to_vec())
        );
        let mut probe = GARP;
        probe[28..32].fill(0);
        assert_eq!(
            build_frame(FrameKind::Probe, MAC, V4).map(|f| f.as_bytes().to_vec()),
            Some(probe.to_vec())
        );
    }

    #[test]
    fn neighbour_messages_are_byte_exact() {
        assert_eq!(
            build_frame(FrameKind::Announce, MAC, V6).map(|f| f.as_bytes().to_vec()),
            Some(NA.to_vec())
        );
        assert_eq!(build_frame(FrameKind::AnnounceReply, MAC, V6), None);
        let probe = build_frame(FrameKind::Probe, MAC, V6)
            .map(|f| f.as_bytes().to_vec())
            .unwrap_or_default();
        assert_eq!(probe[..6], [0x33, 0x33, 0xff, 0, 0, 0x64]);
        assert_eq!(probe[22..38], [0; 16], "from the unspecified address");
        assert_eq!(probe[38..54], [0xff, 2, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1, 0xff, 0, 0, 0x64]);
        assert_eq!((probe[54], probe.len()), (135, 78));
    }

    /// Any machine can send them.
    #[test]
    fn only_complete_hellos_are_decoded() {
        let nodes: Vec<NodeId> = (u64::MAX - 40..u64::MAX).map(NodeId::from).collect();
        let heard = nodes.iter().map(|node| (node, true));
        let sent_at = Instant::from_nanos(u64::MAX);
        let hello = LanHello::new(&nodes[0], RunId([1, 2]), sent_at, heard);
        let frame = build_hello(MAC, &hello, &mut Vec::new())
            .map(|f| f.as_bytes().to_vec())
            .unwrap_or_default();
        assert_eq!(parse_hello(&frame), Some(hello), "the longest one fits");
        for len in 0..frame.len() {
            assert_eq!(parse_hello(&frame[..len]), None);
        }
        for at in 0..frame.len() {
            let mut damaged = frame.clone();
            damaged[at] ^= 0xff;
            assert!(parse_hello(&damaged).is_none_or(|read| at < 12 || read != hello));
        }
    }

    #[test]
    fn icmpv6_checksums_are_valid() {
        for kind in [FrameKind::Announce, FrameKind::Probe] {
            let f = build_frame(kind, MAC, V6).map(|f| f.as_bytes().to_vec()).unwrap_or_default();
            assert_eq!(internet_checksum(&f[22..38], &f[38..54], ICMPV6_PROTOCOL, &f[54..]), 0);
        }
    }

    #[test]
    fn only_claims_of_other_hosts_are_decoded() {
        let claimant = |frame: &[u8], vip, own| parse_claim(frame, vip).filter(|mac| *mac != own);
        assert_eq!(claimant(&GARP, V4, OTHER), Some(MAC));
        assert_eq!(claimant(&NA, V6, OTHER), Some(MAC));
        assert_eq!(claimant(&GARP, V4, MAC), None, "our own");
        assert_eq!(claimant(&NA, V6, MAC), None, "our own");
        assert_eq!(
            claimant(&GARP, IpAddr::V4(Ipv4Addr::LOCALHOST), OTHER),
            None,
            "another address"
        );
        assert_eq!(claimant(&NA, V4, OTHER), None, "another family");
        assert_eq!(
            claimant(&NA[..78], V6, OTHER),
            Some(MAC),
            "without the option, the sender of the frame counts"
        );
        let probe = build_frame(FrameKind::Probe, MAC, V4)
            .map(|f| f.as_bytes().to_vec())
            .unwrap_or_default();
        assert_eq!(claimant(&probe, V4, OTHER), None, "a probe claims nothing");
        for cut in 0..ARP_FRAME_LEN {
            assert_eq!(claimant(&GARP[..cut], V4, OTHER), None);
        }
        for cut in 0..78 {
            assert_eq!(claimant(&NA[..cut], V6, OTHER), None);
        }
    }
}
