//! What must hold for any frame, because any host can send one to the privileged process. A seeded
//! test checks it, and so does `scripts/fuzz neighbours`.
//!
//! The offsets are numbers on purpose: they don't depend on the constants of the parsers.

use crate::frames::{
    DefenceMark, FrameKind, MacAddress, RouterReply, build_for_router, build_frame, is_reply_to,
    link_local_lock, parse_claim, parse_router_reply, reply_pattern,
};
use kube_vip_holds::{Echo, Instant, RouterEntry, RouterFrame};
use std::net::IpAddr;

const MAC: MacAddress = [2, 0, 0, 0, 0, 0xaa];
const ROUTER_MAC: MacAddress = [2, 0, 0, 0, 0, 1];

/// What the keeper reads from a frame.
#[derive(Debug, PartialEq)]
pub(crate) struct Reading {
    pub claim: Option<(IpAddr, MacAddress)>,
    pub mark: Option<DefenceMark>,
    pub reply: Option<RouterReply>,
}

fn read(frame: &[u8]) -> Reading {
    let claim = parse_claim(frame);
    let mark = claim.and_then(|_| DefenceMark::parse(frame));
    let reply = parse_router_reply(frame, &entries().each_ref().map(reply_pattern));
    Reading { claim, mark, reply }
}

/// Returns the locks of a pair, for IPv4 and for IPv6.
fn entries() -> [RouterEntry; 2] {
    let entry = |lock, router| RouterEntry { lock, router, mac: ROUTER_MAC };
    let ipv6_router = [0xfe80, 0, 0, 0, 0, 0, 0, 1].into();
    [entry([10, 0, 0, 9].into(), [10, 0, 0, 1].into()), entry(link_local_lock(1), ipv6_router)]
}

/// Builds the router's reply to a ping. Its checksum is wrong, which the keeper doesn't look at.
fn build_reply(entry: RouterEntry, echo: Echo) -> Vec<u8> {
    let back = RouterEntry { lock: entry.router, router: entry.lock, mac: MAC };
    let ping = build_for_router(RouterFrame::Read(echo), ROUTER_MAC, back).expect("one family");

    let mut frame = ping.as_bytes().to_vec();
    let (icmp_start, echo_reply) = if entry.lock.is_ipv6() { (54, 129) } else { (34, 0) };
    frame[icmp_start] = echo_reply;
    frame
}

/// Returns one of the valid frames.
fn sample(choice: u8) -> Vec<u8> {
    let kinds =
        [FrameKind::Announce, FrameKind::AnnounceReply, FrameKind::Defend, FrameKind::Probe];
    let mut samples = Vec::new();
    for entry in entries() {
        let frames = kinds.iter().filter_map(|kind| build_frame(*kind, MAC, entry.lock));
        samples.extend(frames.map(|frame| frame.as_bytes().to_vec()));
        samples.push(build_reply(entry, Echo::for_test(1, Instant::from_nanos(1 << 40))));
    }
    samples.swap_remove(usize::from(choice) % samples.len())
}

/// Returns a valid frame with changes. The first byte of `choices` selects the frame, and each three
/// after it a change, its place and a value.
pub(crate) fn changed_sample(choices: &[u8]) -> Vec<u8> {
    let Some((&choice, changes)) = choices.split_first() else { return Vec::new() };

    let mut frame = sample(choice);
    for &[change, place, value] in changes.as_chunks().0 {
        let place = usize::from(place) % (frame.len() + 1);
        match change % 8 {
            _ if place == frame.len() => frame.push(value),
            0 => frame.truncate(place),
            1 => frame.insert(place, value),
            2 => _ = frame.remove(place),
            3 | 4 => frame[place] ^= 1 << (value % 8),
            _ => frame[place] = value,
        }
    }
    frame
}

/// Checks what the parsers make of any bytes, and returns it.
pub(crate) fn check(frame: &[u8]) -> Reading {
    let reading = read(frame);
    if let Some((address, mac)) = reading.claim {
        check_claim(frame, address, mac);
    }
    if let Some(reply) = reading.reply {
        check_reply(frame, reply);
    }

    // Bytes after the packet mean nothing, even if they look like options.
    let Some(packet) = packet_end(frame).and_then(|end| frame.get(..end)) else { return reading };
    for trailer in [&b""[..], b"\x02\x01abcdef\xfd\x01kvmark", b"\xfd\x01kvmark"] {
        assert_eq!(read(&[packet, trailer].concat()), reading, "{frame:02x?}");
    }
    reading
}

/// Returns where the packet in a frame ends, according to its header.
fn packet_end(frame: &[u8]) -> Option<usize> {
    let number = |at: usize| Some(u16::from_be_bytes(*frame.get(at..)?.first_chunk()?));
    match number(12)? {
        0x0806 => Some(42),
        0x0800 => Some(14 + usize::from(number(16)?)),
        0x86dd => Some(54 + usize::from(number(18)?)),
        _ => None,
    }
}

/// Only ARP for IPv4 and advertisements from this network claim something, and only what they say.
fn check_claim(frame: &[u8], address: IpAddr, mac: MacAddress) {
    let is_claimed = match address {
        IpAddr::V4(address) => {
            let is_arp = frame.len() >= 42 && frame[12..20] == [8, 6, 0, 1, 8, 0, 6, 4];
            is_arp && frame[22..28] == mac && frame[28..32] == address.octets()
        }
        IpAddr::V6(address) => {
            let is_from_neighbour = frame[12..14] == [0x86, 0xdd] && frame[20..22] == [58, 255];
            let has_mac = frame[6..12] == mac || frame[78..86] == [&[2, 1], &mac[..]].concat();
            is_from_neighbour && frame[54] == 136 && frame[62..78] == address.octets() && has_mac
        }
    };
    assert!(is_claimed, "{address} at {mac:02x?} in {frame:02x?}");
    assert!(frame[..6] == MAC || !is_reply_to(frame, MAC), "{frame:02x?}");

    let defence = build_frame(FrameKind::Defend, mac, address).expect("for both families");
    let (claim, mark) = (Some((address, mac)), Some(DefenceMark::of(mac)));
    assert_eq!(read(defence.as_bytes()), Reading { claim, mark, reply: None });
}

/// Only an unfragmented echo reply from the router to the lock counts.
fn check_reply(frame: &[u8], reply: RouterReply) {
    let [ipv4, ipv6] = entries();
    let (entry, fixed_fields) = if frame[12..14] == [8, 0] {
        assert_eq!([frame[20] & 0x3f, frame[21]], [0, 0], "a fragment: {frame:02x?}");
        (ipv4, [12..15, 23..24, 26..36, 42..46])
    } else {
        (ipv6, [12..14, 20..21, 22..56, 62..66])
    };

    let genuine = build_reply(entry, reply.echo);
    for field in fixed_fields {
        assert_eq!(frame[field.clone()], genuine[field], "{frame:02x?}");
    }
    assert_eq!(frame[..12], [reply.to, reply.from].concat(), "{frame:02x?}");
    assert_eq!(read(&genuine).reply.map(|reply| reply.echo), Some(reply.echo));
}
