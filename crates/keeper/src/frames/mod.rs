//! Encodes the Ethernet frames that announce an address or probe for it (ARP and IPv6 neighbour
//! discovery), and decodes the claims of other hosts. Also builds the other packets that the
//! keeper sends.

mod router; // for the lock of a pair

pub use router::{
    RouterReply, build_for_router, is_link_local_lock, link_local_lock, listen_for_router,
};
pub(crate) use router::{build_confirmation, parse_router_reply, reply_pattern};

use crate::kernel::{octets, parse_octets};
use kube_vip_holds::{fingerprint, mix_bits};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

pub type MacAddress = [u8; 6];

/// Returns a MAC address as text, e.g. `02:00:00:00:00:aa`.
pub fn format_mac(mac: MacAddress) -> String {
    mac.map(|byte| format!("{byte:02x}")).join(":")
}

/// Length of an Ethernet frame with an ARP packet. The kernel pads it to 60 bytes.
const ARP_FRAME_LEN: usize = 42;
/// Length of an Ethernet frame with a neighbour message and one link-layer option.
const NEIGHBOUR_FRAME_LEN: usize = 86;

/// Maximum length of the frames that this program sends.
pub const MAX_FRAME_LEN: usize = 384;

const ARP_ETHERTYPE: [u8; 2] = [0x08, 0x06];
const IPV4_ETHERTYPE: [u8; 2] = [0x08, 0x00];
const IPV6_ETHERTYPE: [u8; 2] = [0x86, 0xdd];
const ARP_REQUEST: [u8; 2] = [0, 1];
const ARP_REPLY: [u8; 2] = [0, 2];
const TCP_PROTOCOL: u8 = libc::IPPROTO_TCP as u8;
const ICMP_PROTOCOL: u8 = libc::IPPROTO_ICMP as u8;
const ICMPV6_PROTOCOL: u8 = libc::IPPROTO_ICMPV6 as u8;
/// The ICMPv6 header of a neighbour solicitation.
const SOLICITATION_HEAD: [u8; 8] = [135, 0, 0, 0, 0, 0, 0, 0];
const NEIGHBOR_ADVERTISEMENT: u8 = 136;
/// Flags of an advertisement, and the options with a MAC address (RFC 4861 §4.4, §4.6.1).
const ROUTER_FLAG: u8 = 0x80;
const SOLICITED_FLAG: u8 = 0x40;
const OVERRIDE_FLAG: u8 = 0x20;
const SOURCE_MAC_OPTION: [u8; 2] = [1, 1];
const TARGET_MAC_OPTION: [u8; 2] = [2, 1];
/// The acknowledgement number in [`build_stray_segments`]. It is arbitrary.
pub(super) const STRAY_SEGMENT_ACK: [u8; 4] = *b"kvip";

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

/// A frame about a VIP.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FrameKind {
    /// Announces that this host has the VIP: a gratuitous ARP request, or an unsolicited neighbour
    /// advertisement.
    Announce,
    /// The same advertisement with the Router flag. Without it, hosts would drop their routes over the
    /// VIP (RFC 4861 §7.2.5). IPv6 only.
    AnnounceRouter,
    /// An announcement against another host's claim. It has a [`DefenceMark`].
    Defend,
    /// The same with the Router flag. IPv6 only.
    DefendRouter,
    /// Asks for the MAC address of a neighbour in the VIP's name, so that it learns the VIP's.
    Ask(IpAddr),
    /// A gratuitous ARP reply. Some hosts accept only this form. IPv4 only.
    AnnounceReply,
    /// Asks which host has the VIP without claiming it (RFC 5227 §2.1.1; RFC 4862 §5.4.2).
    Probe,
}

/// Tells a holder of this program from a device that only answers ARP or NDP for others, and one such
/// holder from another. It is the same after a repeater has replaced the sender's MAC address.
///
/// It is in places that other hosts ignore: the target hardware address of an ARP request (RFC 5227
/// §2.3), or an experimental option of an advertisement (RFC 4727 §6.3, RFC 4861 §4.6).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct DefenceMark([u8; 6]);

impl DefenceMark {
    const MAGIC: [u8; 2] = *b"kv";
    const OPTION: [u8; 2] = [253, 1];

    /// Returns the mark of the interface with this address.
    pub fn of(mac: MacAddress) -> Self {
        let [.., a, b, c, d] = mix_bits(fingerprint(mac.into_iter())).to_be_bytes();
        Self([Self::MAGIC[0], Self::MAGIC[1], a, b, c, d])
    }

    /// Returns the mark in a frame that [`parse_claim`] has accepted, if it has one.
    pub fn parse(frame: &[u8]) -> Option<Self> {
        let place = if frame.get(12..14)? == ARP_ETHERTYPE {
            // In a reply, that field is the address of whoever has asked.
            let is_request = frame.get(20..22)? == ARP_REQUEST;
            if !is_request {
                return None;
            }
            frame.get(32..)?
        } else {
            frame.get(NEIGHBOUR_FRAME_LEN..)?.strip_prefix(&Self::OPTION)?
        };

        let mark = *place.first_chunk::<6>()?;
        mark.starts_with(&Self::MAGIC).then_some(Self(mark))
    }
}

/// Builds a frame. Returns `None` if its kind doesn't exist for this IP version.
pub fn build_frame(kind: FrameKind, mac: MacAddress, vip: IpAddr) -> Option<EthernetFrame> {
    Some(match (kind, vip) {
        (FrameKind::Announce, IpAddr::V4(vip)) => build_arp(ARP_REQUEST, mac, vip, [0; 6], vip),
        (FrameKind::AnnounceReply, IpAddr::V4(vip)) => build_arp(ARP_REPLY, mac, vip, mac, vip),
        (FrameKind::Probe, IpAddr::V4(vip)) => {
            build_arp(ARP_REQUEST, mac, Ipv4Addr::UNSPECIFIED, [0; 6], vip)
        }
        (FrameKind::Ask(IpAddr::V4(other)), IpAddr::V4(vip)) => {
            build_arp(ARP_REQUEST, mac, vip, [0; 6], other)
        }
        (FrameKind::Defend, IpAddr::V4(vip)) => {
            build_arp(ARP_REQUEST, mac, vip, DefenceMark::of(mac).0, vip)
        }
        (FrameKind::Announce, IpAddr::V6(vip)) => build_advertisement(mac, vip, 0, None),
        (FrameKind::AnnounceRouter, IpAddr::V6(vip)) => {
            build_advertisement(mac, vip, ROUTER_FLAG, None)
        }
        (FrameKind::Defend, IpAddr::V6(vip)) => {
            build_advertisement(mac, vip, 0, Some(DefenceMark::of(mac)))
        }
        (FrameKind::DefendRouter, IpAddr::V6(vip)) => {
            build_advertisement(mac, vip, ROUTER_FLAG, Some(DefenceMark::of(mac)))
        }
        (FrameKind::Probe, IpAddr::V6(vip)) => build_solicitation(mac, Ipv6Addr::UNSPECIFIED, vip),
        (FrameKind::Ask(IpAddr::V6(other)), IpAddr::V6(vip)) => build_solicitation(mac, vip, other),
        _ => return None,
    })
}

/// ARP operation and IP protocol of the packets that renew the kernel fence. Both are for
/// experiments (RFC 5494, RFC 3692).
pub(super) const RENEWAL_ARP_OPERATION: u8 = 24;
pub(super) const RENEWAL_IP_PROTOCOL: u8 = 253;

/// A random number in the packets that renew a fence. All tables of a host see each packet on `lo`,
/// but only the one with the same token may react to it. The second half names the timer and its timeout.
pub(super) type RenewalToken = [u8; 10];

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
    let mut ipv4 = [0x45, 0, 0, 30, 0, 0, 0, 0, 1, protocol, 0, 0];
    let sum = checksum(&[&ipv4, &host, &host]);
    ipv4[10..].copy_from_slice(&sum.to_be_bytes());
    let ipv6 = [0x60, 0, 0, 0, 0, 10, protocol, 1];
    [
        build(ARP_ETHERTYPE, &[&ARP_FOR_IPV4, &[0, operation], &token, &[0; 6], &host]),
        build(IPV4_ETHERTYPE, &[&ipv4, &host, &host, &token]),
        build(IPV6_ETHERTYPE, &[&ipv6, &host6, &host6, &token]),
    ]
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

/// Builds an unsolicited neighbour advertisement to all nodes (RFC 4861 §7.2.6).
fn build_advertisement(
    mac: MacAddress,
    vip: Ipv6Addr,
    flags: u8,
    mark: Option<DefenceMark>,
) -> EthernetFrame {
    let head = [NEIGHBOR_ADVERTISEMENT, 0, 0, 0, OVERRIDE_FLAG | flags, 0, 0, 0];
    let mut body = [&head[..], &vip.octets(), &TARGET_MAC_OPTION, &mac].concat();
    if let Some(DefenceMark(mark)) = mark {
        body.extend(DefenceMark::OPTION);
        body.extend(mark);
    }
    build_neighbour_message(mac, vip, ALL_NODES, body)
}

/// Builds a neighbour solicitation. From the unspecified address it is like duplicate address
/// detection, and the owner replies to all nodes.
fn build_solicitation(mac: MacAddress, source: Ipv6Addr, target: Ipv6Addr) -> EthernetFrame {
    let [.., x, y, z] = target.octets();
    // The solicited-node multicast address: ff02::1:ffxx:yyzz.
    let group = Ipv6Addr::from([0xff, 0x02, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1, 0xff, x, y, z]);
    let mut body = [&SOLICITATION_HEAD[..], &target.octets()].concat();
    if !source.is_unspecified() {
        body.extend([&SOURCE_MAC_OPTION[..], &mac].concat());
    }
    build_neighbour_message(mac, source, group, body)
}

/// Builds a frame with an ICMPv6 message for a multicast group (RFC 2464 §7).
fn build_neighbour_message(
    mac: MacAddress,
    source: Ipv6Addr,
    group: Ipv6Addr,
    body: Vec<u8>,
) -> EthernetFrame {
    let packet =
        build_packet([source.into(), group.into()], NEIGHBOR_HOP_LIMIT, ICMPV6_PROTOCOL, body);
    let mut frame = EthernetFrame::new();
    frame.put(&[0x33, 0x33]).put(&group.octets()[12..]).put(&mac).put(&IPV6_ETHERTYPE).put(&packet);
    frame
}

/// Builds an IP packet with an ICMP echo request (RFC 792, RFC 4443). `content` begins with identifier
/// and sequence number.
pub fn build_ping(source: IpAddr, destination: IpAddr, hop_limit: u8, content: &[u8]) -> Vec<u8> {
    let (protocol, kind) =
        if source.is_ipv4() { (ICMP_PROTOCOL, 8) } else { (ICMPV6_PROTOCOL, 128) };
    build_packet([source, destination], hop_limit, protocol, [&[kind, 0, 0, 0], content].concat())
}

/// Builds two IP packets that look like a client's, but have wrong numbers. At most one of them can be
/// within the receive window. Each has one byte of data, because the kernel limits how often a socket
/// answers segments without any.
pub(super) fn build_stray_segments(client: SocketAddr, server: SocketAddr) -> [Vec<u8>; 2] {
    let ports = [client.port(), server.port()].map(u16::to_be_bytes).concat();
    let rest = [5 << 4, 0x10, 0, 0, 0, 0, 0, 0, 0]; // five words of header, ACK
    [0u32, 1 << 31].map(|sequence| {
        let segment = [&ports[..], &sequence.to_be_bytes(), &STRAY_SEGMENT_ACK, &rest].concat();
        build_packet([client.ip(), server.ip()], 64, TCP_PROTOCOL, segment)
    })
}

/// Puts a short TCP, UDP or ICMP message with a zero checksum into an IP packet from the first address
/// to the second, and fills in all checksums (RFC 791, RFC 8200 §8.1).
pub fn build_packet(ends: [IpAddr; 2], hop_limit: u8, protocol: u8, mut body: Vec<u8>) -> Vec<u8> {
    let (addresses, len) = (ends.map(octets).concat(), body.len() as u8);
    let with_pseudo_header = checksum(&[&addresses, &[0, protocol, 0, len], &body]);
    let (at, sum) = match protocol {
        ICMP_PROTOCOL => (2, checksum(&[&body])),
        ICMPV6_PROTOCOL => (2, with_pseudo_header),
        TCP_PROTOCOL => (16, with_pseudo_header),
        _ => (6, with_pseudo_header),
    };
    body[at..at + 2].copy_from_slice(&sum.to_be_bytes());
    if ends[0].is_ipv6() {
        return [&[0x60, 0, 0, 0, 0, len, protocol, hop_limit], &addresses[..], &body].concat();
    }
    let head = [0x45, 0, 0, 20 + len, 0, 0, 0, 0, hop_limit, protocol];
    [&head[..], &checksum(&[&head, &addresses]).to_be_bytes(), &addresses, &body].concat()
}

/// Returns the Internet checksum (RFC 1071). Only the last part may have an odd length.
fn checksum(parts: &[&[u8]]) -> u16 {
    let words = parts.iter().flat_map(|part| part.chunks(2));
    let mut sum: u32 =
        words.map(|it| u32::from(it[0]) << 8 | u32::from(*it.get(1).unwrap_or(&0))).sum();
    while sum > 0xffff {
        sum = (sum & 0xffff) + (sum >> 16);
    }
    !(sum as u16)
}

/// Returns the address that an ARP packet or a neighbour advertisement claims, and the MAC address of
/// its host. Returns `None` for any other frame, including truncated ones.
pub fn parse_claim(frame: &[u8]) -> Option<(IpAddr, MacAddress)> {
    let (address, mac) = if frame.get(12..14)? == ARP_ETHERTYPE {
        let arp = frame.get(14..ARP_FRAME_LEN).filter(|arp| arp[..6] == ARP_FOR_IPV4)?;
        (&arp[14..18], &arp[8..14])
    } else {
        // 40 bytes of IPv6 header, and 24 of the advertisement.
        let ip = frame.get(14..78).filter(|ip| {
            frame[12..14] == IPV6_ETHERTYPE
                && ip[6..8] == [ICMPV6_PROTOCOL, NEIGHBOR_HOP_LIMIT]
                && ip[40] == NEIGHBOR_ADVERTISEMENT
        })?;
        let option =
            frame.get(78..NEIGHBOUR_FRAME_LEN).and_then(|it| it.strip_prefix(&TARGET_MAC_OPTION));
        (&ip[48..64], option.unwrap_or(&frame[6..12]))
    };
    Some((parse_octets(address)?, mac.try_into().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;
    use kube_vip_holds::RunId;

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

    #[test]
    fn icmpv6_checksums_are_valid() {
        for kind in [FrameKind::Announce, FrameKind::Defend, FrameKind::Probe] {
            let f = build_frame(kind, MAC, V6).map(|f| f.as_bytes().to_vec()).unwrap_or_default();
            assert_eq!(checksum(&[&f[22..54], &[0, ICMPV6_PROTOCOL, 0, f[19]], &f[54..]]), 0);
        }
    }

    #[test]
    fn only_claims_of_other_hosts_are_decoded() {
        let claimant = |frame: &[u8], vip, own| {
            parse_claim(frame)
                .filter(|(address, mac)| *address == vip && *mac != own)
                .map(|(_, mac)| mac)
        };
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

    #[test]
    fn only_a_defence_has_a_mark() {
        let build = |kind, vip| build_frame(kind, MAC, vip).expect("a frame").as_bytes().to_vec();
        for vip in [V4, V6] {
            let defence = build(FrameKind::Defend, vip);
            assert_eq!(parse_claim(&defence), Some((vip, MAC)));
            assert_eq!(DefenceMark::parse(&defence), Some(DefenceMark::of(MAC)));
            assert_eq!(DefenceMark::parse(&defence[..37]), None);
            assert_eq!(DefenceMark::parse(&build(FrameKind::Announce, vip)), None);
        }
        assert_ne!(DefenceMark::of(MAC), DefenceMark::of(OTHER));

        let mut reply = build(FrameKind::Defend, V4);
        reply[20..22].copy_from_slice(&ARP_REPLY);
        assert_eq!(DefenceMark::parse(&reply), None, "a reply to a defence");
    }

    #[test]
    fn the_exit_notice_is_compatible() {
        use kube_vip_common::exit_notice::ExitSecret;
        let secret = ExitSecret([7; 32]);
        let write = |_: &RunId| secret.notice().to_vec();
        compatibility::check_bytes("exit-notice", [secret.run()], write, ExitSecret::parse_notice);
    }
}
