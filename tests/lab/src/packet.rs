//! Raw Ethernet frames: an AF_PACKET socket on eth0, and the few packet formats that the observers
//! need.

use nix::errno::Errno;
use nix::ifaddrs::getifaddrs;
use nix::poll::{PollFd, PollFlags, ppoll};
use nix::sys::socket::{
    AddressFamily, MsgFlags, SockFlag, SockProtocol, SockType, bind, recv, send, socket,
};
use nix::sys::time::TimeSpec;
use socket2::{SockFilter, SockRef};
use std::net::{Ipv4Addr, Ipv6Addr};
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::time::{Duration, Instant};

/// The Ethernet broadcast address.
pub const BROADCAST: [u8; 6] = [0xff; 6];

pub const ARP_REQUEST: u16 = 1;
pub const ARP_REPLY: u16 = 2;
/// Types of ICMPv6 (RFC 4861).
pub const NEIGHBOUR_SOLICITATION: u8 = 135;
pub const NEIGHBOUR_ADVERTISEMENT: u8 = 136;

const ETHERTYPE_ARP: [u8; 2] = [0x08, 0x06];
const ETHERTYPE_IPV6: [u8; 2] = [0x86, 0xdd];
/// The types and lengths of the addresses in an ARP packet.
const ETHERNET_AND_IPV4: [u8; 6] = [0, 1, 8, 0, 6, 4];
const ICMPV6: u8 = 58;

/// A raw socket on this namespace's eth0 that sees all incoming and outgoing frames.
pub struct PacketSocket {
    fd: OwnedFd,
    /// MAC address of eth0.
    pub mac: [u8; 6],
}

impl PacketSocket {
    /// Opens a socket on eth0 of the calling thread's namespace.
    pub fn open() -> PacketSocket {
        let flags = SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK;
        let fd = socket(AddressFamily::Packet, SockType::Raw, flags, SockProtocol::EthAll)
            .expect("root opens packet sockets");
        // getifaddrs returns links as packet addresses, so we don't have to build a sockaddr_ll.
        let links = getifaddrs().expect("interfaces can be listed");
        let eth0 = links
            .filter(|link| link.interface_name == "eth0")
            .find_map(|link| link.address?.as_link_addr().copied());
        let eth0 = eth0.expect("this host has eth0");
        bind(fd.as_raw_fd(), &eth0).expect("a packet socket can be bound to eth0");
        PacketSocket { fd, mac: eth0.addr().expect("eth0 has a MAC") }
    }

    /// Lets the kernel drop all frames that don't have these bytes at this offset.
    pub fn only_receive(&self, offset: u32, bytes: [u8; 4]) {
        use libc::{BPF_ABS, BPF_JEQ, BPF_JMP, BPF_K, BPF_LD, BPF_RET, BPF_W};

        // Classic BPF; see the kernel's Documentation/networking/filter.rst.
        let program = [
            SockFilter::new((BPF_LD | BPF_W | BPF_ABS) as u16, 0, 0, offset),
            SockFilter::new((BPF_JMP | BPF_JEQ | BPF_K) as u16, 0, 1, u32::from_be_bytes(bytes)),
            SockFilter::new((BPF_RET | BPF_K) as u16, 0, 0, u32::MAX),
            SockFilter::new((BPF_RET | BPF_K) as u16, 0, 0, 0),
        ];
        SockRef::from(&self.fd).attach_filter(&program).expect("the filter is valid");
    }

    /// Sends one frame. It is lost if the queue is full or the link is down, as on a real network.
    pub fn send(&self, frame: &[u8]) {
        match send(self.fd.as_raw_fd(), frame, MsgFlags::empty()) {
            Ok(_) | Err(Errno::ENOBUFS | Errno::ENETDOWN | Errno::EAGAIN) => {}
            Err(e) => panic!("can't send a frame: {e}"),
        }
    }

    /// Returns the length of the next frame, or `None` once `deadline` has passed.
    pub fn receive(&self, buffer: &mut [u8], deadline: Instant) -> Option<usize> {
        loop {
            match recv(self.fd.as_raw_fd(), buffer, MsgFlags::empty()) {
                Ok(n) => return Some(n),
                Err(Errno::EAGAIN) => {}
                Err(Errno::ENETDOWN | Errno::EINTR) => continue,
                Err(e) => panic!("can't receive frames: {e}"),
            }
            if !wait_readable(&self.fd, deadline) {
                return None;
            }
        }
    }
}

/// Waits until `fd` is readable. Returns false if `deadline` passes first.
pub fn wait_readable(fd: &impl AsFd, deadline: Instant) -> bool {
    let left = deadline.saturating_duration_since(Instant::now());
    if left.is_zero() {
        return false;
    }
    let mut fds = [PollFd::new(fd.as_fd(), PollFlags::POLLIN)];
    let timeout = TimeSpec::from_duration(left.min(Duration::from_secs(3600)));
    ppoll(&mut fds, Some(timeout), None).is_ok_and(|ready| ready > 0)
}

/// An ARP packet (RFC 826) for Ethernet and IPv4, with the hardware and protocol addresses of
/// sender and target.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Arp {
    /// [`ARP_REQUEST`] or [`ARP_REPLY`].
    pub op: u16,
    pub sha: [u8; 6],
    pub spa: Ipv4Addr,
    pub tha: [u8; 6],
    pub tpa: Ipv4Addr,
}

impl Arp {
    /// Returns the 42 bytes of the frame.
    pub fn frame(&self, dst: [u8; 6], src: [u8; 6]) -> Vec<u8> {
        let header =
            [&dst[..], &src, &ETHERTYPE_ARP, &ETHERNET_AND_IPV4, &self.op.to_be_bytes()].concat();
        [&header[..], &self.sha, &self.spa.octets(), &self.tha, &self.tpa.octets()].concat()
    }

    /// Parses a frame. Returns `None` if it isn't ARP for Ethernet and IPv4.
    pub fn parse(frame: &[u8]) -> Option<Arp> {
        let arp = frame.get(14..42)?;
        if frame[12..14] != ETHERTYPE_ARP || arp[..6] != ETHERNET_AND_IPV4 {
            return None;
        }
        let ip = |at: usize| Ipv4Addr::new(arp[at], arp[at + 1], arp[at + 2], arp[at + 3]);
        let mac = |at: usize| arp[at..at + 6].try_into().expect("six bytes");
        Some(Arp {
            op: u16::from_be_bytes([arp[6], arp[7]]),
            sha: mac(8),
            spa: ip(14),
            tha: mac(18),
            tpa: ip(24),
        })
    }
}

/// Builds an unsolicited neighbour advertisement (86 bytes, RFC 4861 sections 4.4 and 7.2.6) with
/// the Override flag.
pub fn unsolicited_na(src: [u8; 6], from: Ipv6Addr, target: Ipv6Addr) -> Vec<u8> {
    let all_nodes = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 1);
    let header = [NEIGHBOUR_ADVERTISEMENT, 0, 0, 0, 0x20, 0, 0, 0];
    let target_mac_option = [2, 1];
    multicast_icmp6(
        src,
        from,
        all_nodes,
        [&header[..], &target.octets(), &target_mac_option, &src].concat(),
    )
}

/// Builds a neighbour solicitation (86 bytes, RFC 4861 section 4.3) that asks for the answer to be
/// sent to the MAC address `asker`.
pub fn solicitation(src: [u8; 6], asker: [u8; 6], from: Ipv6Addr, target: Ipv6Addr) -> Vec<u8> {
    let [.., a, b, c] = target.octets();
    let group = Ipv6Addr::from([0xff, 2, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1, 0xff, a, b, c]);

    let header = [NEIGHBOUR_SOLICITATION, 0, 0, 0, 0, 0, 0, 0];
    let source_mac_option = [1, 1];
    multicast_icmp6(
        src,
        from,
        group,
        [&header[..], &target.octets(), &source_mac_option, &asker].concat(),
    )
}

/// Builds the frame for an ICMPv6 message to a group, and fills in its checksum (RFC 4443 section 2.3).
fn multicast_icmp6(src: [u8; 6], from: Ipv6Addr, group: Ipv6Addr, mut message: Vec<u8>) -> Vec<u8> {
    let length = u8::try_from(message.len()).expect("a short message");
    let addresses = [from.octets(), group.octets()].concat();
    let sum = internet_checksum(
        &[&addresses[..], &[0, 0, 0, length, 0, 0, 0, ICMPV6], &message].concat(),
    );
    message[2..4].copy_from_slice(&sum.to_be_bytes());

    // RFC 2464 section 7 has the group's MAC address. NDP needs the hop limit 255.
    let ethernet = [&[0x33, 0x33], &group.octets()[12..], &src, &ETHERTYPE_IPV6].concat();
    let ip = vec![0x60, 0, 0, 0, 0, length, ICMPV6, 255];
    [ethernet, ip, addresses, message].concat()
}

/// Computes the checksum of RFC 1071 for an even number of bytes.
pub(crate) fn internet_checksum(bytes: &[u8]) -> u16 {
    let (words, _) = bytes.as_chunks();
    let mut sum: u32 = words.iter().map(|word| u32::from(u16::from_be_bytes(*word))).sum();
    while sum > 0xffff {
        sum = (sum & 0xffff) + (sum >> 16);
    }
    !u16::try_from(sum).expect("folded to 16 bits")
}

/// Returns the ICMPv6 type of a frame, or `None` if it isn't IPv6 with ICMPv6 directly after the
/// header.
pub fn icmp6_type(frame: &[u8]) -> Option<u8> {
    let is_icmp6 = frame.get(12..14)? == ETHERTYPE_IPV6 && *frame.get(20)? == ICMPV6;
    if is_icmp6 { frame.get(54).copied() } else { None }
}
