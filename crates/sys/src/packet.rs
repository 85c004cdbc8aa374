//! AF_PACKET sockets (packet(7)): one sends Ethernet frames, the others receive claims to addresses
//! and frames of private protocols. Also the filters for these and other sockets.

use socket2::{Domain, SockAddr, SockFilter, SockRef, Socket, Type};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};

const ARP_PROTOCOL: u16 = 0x0806;
const IPV6_PROTOCOL: u16 = 0x86dd;
/// A few long frames would fill a socket.
pub const MAX_SHORT_FRAME_BYTES: u32 = 256;

/// Sends Ethernet frames. Receives nothing, so traffic never wakes it.
#[derive(Debug)]
pub struct FrameSender(Socket);

impl FrameSender {
    pub fn open() -> io::Result<Self> {
        Socket::new(Domain::PACKET, Type::RAW.nonblocking(), None).map(Self)
    }

    /// Sends a frame, including its headers. Fails with ENETDOWN if the interface is down.
    pub fn send(&self, interface_index: u32, frame: &[u8]) -> io::Result<()> {
        let protocol = frame.get(12..14).map_or(0, |p| u16::from_be_bytes([p[0], p[1]]));
        self.0.send_to(frame, &link_address(interface_index, protocol)).map(drop)
    }
}

/// Sends IP packets with any header (raw(7)).
#[derive(Debug)]
pub struct PacketSender(Socket);

impl PacketSender {
    /// Opens a socket for the family of this address. Needs CAP_NET_RAW.
    pub fn open(like: IpAddr) -> io::Result<Self> {
        let domain = if like.is_ipv4() { Domain::IPV4 } else { Domain::IPV6 };
        Socket::new(domain, Type::RAW.nonblocking(), Some(libc::IPPROTO_RAW.into())).map(Self)
    }

    /// Sends a packet to a neighbour, whatever destination its header has.
    pub fn send(&self, neighbour: IpAddr, packet: &[u8]) -> io::Result<()> {
        self.0.send_to(packet, &SocketAddr::new(neighbour, 0).into()).map(drop)
    }
}

/// Describes short frames by what they have at fixed offsets.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FramePattern(Vec<PatternWord>);

/// Four bytes of a frame, of which the bits in `mask` must equal `value`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct PatternWord {
    offset: usize,
    mask: u32,
    value: u32,
}

impl FramePattern {
    /// Requires these bytes. The frame must go on to the next multiple of four bytes after `offset`.
    pub fn require(&mut self, offset: usize, bytes: &[u8]) {
        for (n, chunk) in bytes.chunks(4).enumerate() {
            let mut value = [0; 4];
            value[..chunk.len()].copy_from_slice(chunk);
            let mask = u32::MAX << (8 * (4 - chunk.len()));
            let value = u32::from_be_bytes(value);
            self.0.push(PatternWord { offset: offset + 4 * n, mask, value });
        }
    }

    /// Requires that none of the bits in `mask` is set.
    pub fn require_zero_bits(&mut self, offset: usize, mask: [u8; 4]) {
        self.0.push(PatternWord { offset, mask: u32::from_be_bytes(mask), value: 0 });
    }

    pub fn matches(&self, frame: &[u8]) -> bool {
        self.0.iter().all(|word| {
            let bytes = frame.get(word.offset..).and_then(|rest| rest.first_chunk());
            bytes.is_some_and(|bytes| u32::from_be_bytes(*bytes) & word.mask == word.value)
        })
    }

    /// Returns instructions that accept a matching frame, and otherwise continue after their end.
    fn compile(&self) -> Vec<SockFilter> {
        let mut code = Vec::new();
        for (n, word) in self.0.iter().enumerate() {
            let remaining = 3 * (self.0.len() - 1 - n) + 1;
            code.extend([
                SockFilter::new(LDW, 0, 0, word.offset as u32),
                SockFilter::new(AND, 0, 0, word.mask),
                SockFilter::new(JEQ, 0, remaining as u8, word.value),
            ]);
        }
        code.push(ACCEPT_FRAME);
        code
    }
}

fn compile_patterns(patterns: &[FramePattern]) -> Vec<SockFilter> {
    let mut code = vec![
        SockFilter::new(LOAD_LENGTH, 0, 0, 0),
        SockFilter::new(JGT, 0, 1, MAX_SHORT_FRAME_BYTES),
        DROP_FRAME,
    ];
    code.extend(patterns.iter().flat_map(FramePattern::compile));
    code.push(DROP_FRAME);
    code
}

/// Receives some of the frames of one protocol. Listens on all interfaces.
#[derive(Debug)]
pub struct FrameListener(Socket);

impl FrameListener {
    /// Opens a socket for frames in which another machine claims one of some addresses: ARP packets
    /// for IPv4, or neighbour advertisements for IPv6. It has no addresses at first. Needs
    /// CAP_NET_RAW.
    pub fn open_for_claims(ipv6: bool) -> io::Result<Self> {
        Self::open(if ipv6 { IPV6_PROTOCOL } else { ARP_PROTOCOL }, &[DROP_FRAME])
    }

    /// Opens a socket for short frames with this Ethernet type that have `magic` at an offset. Needs
    /// CAP_NET_RAW.
    pub fn open_for_protocol(ethertype: u16, offset: u32, magic: [u8; 4]) -> io::Result<Self> {
        let mut pattern = FramePattern::default();
        pattern.require(offset as usize, &magic);
        Self::open_for_pattern(ethertype, pattern)
    }

    /// Opens a socket for the frames with this Ethernet type that match. Needs CAP_NET_RAW.
    pub fn open_for_pattern(ethertype: u16, pattern: FramePattern) -> io::Result<Self> {
        Self::open(ethertype, &compile_patterns(&[pattern]))
    }

    /// From now on, receives the frames that match any of these patterns.
    pub fn set_patterns(&self, patterns: &[FramePattern]) -> io::Result<()> {
        self.0.attach_filter(&compile_patterns(patterns))
    }

    fn open(ethertype: u16, filter: &[SockFilter]) -> io::Result<Self> {
        let socket = Socket::new(Domain::PACKET, Type::RAW.nonblocking(), None)?;
        socket.attach_filter(filter)?; // before bind, so that no unfiltered frame arrives
        socket.bind(&link_address(0, ethertype))?;
        Ok(Self(socket))
    }

    /// Replaces the addresses whose claims arrive. They must belong to the socket's family.
    pub fn listen_for(&self, addresses: &[IpAddr]) -> io::Result<()> {
        self.0.attach_filter(&build_filter(addresses))
    }

    /// Receives a frame. Returns its length and the index of its interface. Fails with `WouldBlock`
    /// if there is none.
    pub fn receive(&self, buffer: &mut [u8]) -> io::Result<(usize, u32)> {
        // SAFETY: sockaddr_ll consists of integers, for which zero is valid.
        let mut from: libc::sockaddr_ll = unsafe { std::mem::zeroed() };
        let mut size = size_of::<libc::sockaddr_ll>() as libc::socklen_t;
        // SAFETY: `buffer` is writable for its length, and `size` is the size of `from`.
        let got = unsafe {
            let (fd, data) = (self.0.as_raw_fd(), buffer.as_mut_ptr().cast());
            libc::recvfrom(
                fd,
                data,
                buffer.len(),
                libc::MSG_DONTWAIT,
                (&raw mut from).cast(),
                &mut size,
            )
        };
        Ok((super::check(got)? as usize, from.sll_ifindex as u32))
    }
}

impl AsFd for FrameListener {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

fn link_address(interface_index: u32, protocol: u16) -> SockAddr {
    // SAFETY: the closure fills a sockaddr_ll, whose other fields `try_init` has zeroed, and sets
    // its size.
    let result = unsafe {
        SockAddr::try_init(|storage, len| {
            let ll = storage.cast::<libc::sockaddr_ll>();
            (*ll).sll_family = libc::AF_PACKET as libc::sa_family_t;
            (*ll).sll_protocol = protocol.to_be();
            (*ll).sll_ifindex = interface_index as libc::c_int;
            (*ll).sll_halen = 6;
            *len = size_of::<libc::sockaddr_ll>() as libc::socklen_t;
            Ok(())
        })
    };
    result.expect("the closure can't fail").1
}

// Classic BPF: load a half word, byte or word from an absolute offset, jump if equal, greater or
// equal, or greater, keep some bits, return.
const LOAD_LENGTH: u16 = 0x80;
const LDH: u16 = 0x28;
const LDB: u16 = 0x30;
const LDW: u16 = 0x20;
const JEQ: u16 = 0x15;
const JGE: u16 = 0x35;
const JGT: u16 = 0x25;
const AND: u16 = 0x54;
const RET: u16 = 0x06;
const ACCEPT_FRAME: SockFilter = SockFilter::new(RET, 0, 0, u32::MAX);
const DROP_FRAME: SockFilter = SockFilter::new(RET, 0, 0, 0);
/// A filter can have 4096 instructions, and a range of IPv6 addresses needs ten.
const MAX_FILTER_RANGES: usize = 400;

/// Makes the kernel drop all packets for an IP socket, except those from `senders`. They must belong
/// to the socket's family. Connections that a listener accepts inherit the filter.
///
/// # Errors
/// Recent kernels (seen with 7.3) refuse this for a TCP socket, unless the caller has CAP_NET_ADMIN.
pub fn admit_only(socket: impl AsFd, senders: &[IpAddr]) -> io::Result<()> {
    // Offsets from here on are relative to the IP header.
    let ip_header = libc::SKF_NET_OFF as u32 as usize;

    let mut code = Vec::new();
    for sender in senders {
        let mut pattern = FramePattern::default();
        match sender.to_canonical() {
            IpAddr::V4(address) => pattern.require(ip_header + 12, &address.octets()),
            IpAddr::V6(address) => pattern.require(ip_header + 8, &address.octets()),
        }
        code.extend(pattern.compile());
    }
    code.push(DROP_FRAME);
    SockRef::from(&socket).attach_filter(&code)
}

/// Ends the effect of [`admit_only`].
pub fn admit_all(socket: impl AsFd) -> io::Result<()> {
    SockRef::from(&socket).detach_filter()
}

/// Returns a filter for frames that claim one of the addresses. The socket receives only the right
/// protocol already. If there are too many to compare, all claims pass.
fn build_filter(addresses: &[IpAddr]) -> Vec<SockFilter> {
    let ranges = find_ranges(addresses);
    let Some((first, _)) = ranges.first() else { return vec![DROP_FRAME] };
    // The address is in these four bytes, and before them for IPv6.
    let (fields, prefix_offsets, offset): (&[_], &[u32], u32) = if first.0 == [0; 3] {
        // ARP for IPv4; the sender's address
        (&[(LDH, 16, 0x0800)], &[], 28)
    } else {
        // ICMPv6, neighbour advertisement; the target address
        (&[(LDB, 20, 58), (LDB, 54, 136)], &[62, 66, 70], 74)
    };
    let mut code = Vec::with_capacity(10 * ranges.len() + 7);
    for (load, offset, value) in fields {
        code.extend([
            SockFilter::new(*load, 0, 0, *offset),
            SockFilter::new(JEQ, 1, 0, *value),
            DROP_FRAME,
        ]);
    }
    if ranges.len() > MAX_FILTER_RANGES {
        code.push(ACCEPT_FRAME);
        return code;
    }
    for ((prefix, low), high) in ranges {
        for (n, (part, offset)) in prefix.into_iter().zip(prefix_offsets).enumerate() {
            // if this part differs, jump to the next range
            let remaining = 2 * (prefix_offsets.len() - 1 - n) as u8 + 4;
            code.extend([
                SockFilter::new(LDW, 0, 0, *offset),
                SockFilter::new(JEQ, 0, remaining, part),
            ]);
        }
        code.extend([
            SockFilter::new(LDW, 0, 0, offset),
            SockFilter::new(JGE, 0, 2, low),
            SockFilter::new(JGT, 1, 0, high),
            ACCEPT_FRAME,
        ]);
    }
    code.push(DROP_FRAME);
    code
}

/// The first twelve bytes of an IPv6 address, or zeros, and the last four of any address.
type SplitAddress = ([u32; 3], u32);

/// Joins consecutive addresses: returns the first one of each range, and the end of the last one.
fn find_ranges(addresses: &[IpAddr]) -> Vec<(SplitAddress, u32)> {
    let split = |address: &IpAddr| match address {
        IpAddr::V4(a) => ([0; 3], a.to_bits()),
        IpAddr::V6(a) => {
            let bits = a.to_bits();
            ([96, 64, 32].map(|shift| (bits >> shift) as u32), bits as u32)
        }
    };
    let mut all: Vec<SplitAddress> = addresses.iter().map(split).collect();
    all.sort_unstable();
    let mut ranges: Vec<(SplitAddress, u32)> = Vec::new();
    for (prefix, last) in all {
        match ranges.last_mut() {
            Some((first, end)) if first.0 == prefix && last <= end.saturating_add(1) => *end = last,
            _ => ranges.push(((prefix, last), last)),
        }
    }
    ranges
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn consecutive_addresses_are_one_range() {
        let addresses = |text: &str| -> Vec<IpAddr> {
            text.split(' ').map(|address| address.parse().expect("an address")).collect()
        };
        let v4 = find_ranges(&addresses("10.0.0.2 10.0.0.9 10.0.0.1 10.0.0.3 10.0.0.3"));
        assert_eq!(v4, [(([0; 3], 0x0a000001), 0x0a000003), (([0; 3], 0x0a000009), 0x0a000009)]);
        let v6 = find_ranges(&addresses("fd00::2 fd00::1 fd01::3"));
        let prefix = |first| [first, 0, 0];
        assert_eq!(v6, [((prefix(0xfd000000), 1), 2), ((prefix(0xfd010000), 3), 3)]);
    }

    #[test]
    fn filters_never_have_too_many_instructions() {
        for count in [400, 401, 4352] {
            let v6: Vec<IpAddr> =
                (0..count).map(|n| std::net::Ipv6Addr::from((1 << 64) | (n * 2)).into()).collect();
            assert!(build_filter(&v6).len() <= 4096, "{count} addresses");
        }
    }
}
