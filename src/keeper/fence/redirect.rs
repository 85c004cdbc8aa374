//! Redirects traffic for a shared address to services of this node that aren't bound to it, with
//! nf_tables.
//!
//! ```text
//! table ip kube-vip_<first address> {                       and the same in the family ip6
//!     map own { shared address : this node's own address }
//!     chain apart { uses a separate conntrack zone for packets to an address in the map }
//!     chain arriving { redirects them (dnat) to this node's own address, unless a socket is bound to
//!                      the shared address, or a TCP server to all addresses }
//!     chain before { shows the host's own firewall the address that the client used … }
//!     chain after  { … and redirects the packets again, and those of programs on this node }
//!     set services { ports of services that programs on this node reach in this way }
//!     chain replies { makes replies to these programs come from the shared address }
//! }
//! ```
//!
//! Without this, a UDP server that is bound to all addresses replies from the node's own address,
//! and clients ignore that. One that is bound to the node's own address gets no requests for the
//! shared one. The separate zone is for clients whose packets were only forwarded by this node
//! while another node had the address: their old conntrack entries must not apply.
//!
//! The rules have no effect while this node doesn't have the address, so the map also contains
//! addresses that are on other nodes, and a dead process does no harm. The rest of the program
//! doesn't depend on these tables.

use super::KernelFence;
use super::nft_messages::{
    NFPROTO_IPV4, NFPROTO_IPV6, NftRequest, PacketHeader, PacketMeta, VALUE_REGISTER,
};
use super::table::MAX_ELEMENTS_PER_MESSAGE;
use super::transactions::TransactionSender;
use crate::keeper::netlink::{NLM_F_CREATE as CREATE, NetlinkBatch, errno_of};
use crate::keeper::route_messages::address_bytes;
use std::io;
use std::net::IpAddr;
use std::os::fd::BorrowedFd;

/// For IPv4 and IPv6: NFPROTO_*, offset and length of the destination address in the packet, and
/// nft(8)'s number for the type of the address.
const REDIRECT_FAMILIES: [(u8, u32, u32, u32); 2] =
    [(NFPROTO_IPV4, 16, 4, 7), (NFPROTO_IPV6, 24, 16, 8)];
pub(super) const NF_INET_PRE_ROUTING: u32 = 0;
pub(super) const NF_INET_LOCAL_IN: u32 = 1;
pub(super) const NF_INET_LOCAL_OUT: u32 = 3;
/// Priorities of the chains `apart` (before connection tracking) and `arriving` (after the rules
/// that publish ports of containers).
const REDIRECT_PRIORITIES: [i32; 2] = [-300, -90];
/// An arbitrary number that other programs are unlikely to use.
const CONNTRACK_ZONE: u16 = 107;
/// Priorities of the chains `before` and `after`, around the input chains of the host's firewall.
pub(super) const FIREWALL_PRIORITIES: [i32; 2] = [-400, 400];
pub(super) const TCP_PROTOCOL: u8 = 6;
pub(super) const UDP_PROTOCOL: u8 = 17;
/// The index of `lo`.
pub(super) const LOOPBACK_INDEX: u32 = 1;
/// How long the kernel remembers a port in the set `services` after the last packet to it.
const SERVICE_TIMEOUT_MS: u64 = 24 * 60 * 60 * 1000;
/// Enough for the request that creates the tables.
const REDIRECT_BATCH_BYTES: usize = 16384;

/// The tables of one keeper.
#[derive(Debug)]
pub struct LocalRedirect {
    transactions: TransactionSender,
    table_name: String,
    /// In containers with their own users, the kernel refuses the chains `before` and `after`.
    has_firewall_chains: bool,
    /// Shared addresses, each with this node's own address that replaces it.
    targets: Vec<(IpAddr, IpAddr)>,
    /// The kernel has the tables with these targets.
    is_installed: bool,
}

impl LocalRedirect {
    /// Creates the tables without addresses. They have the same name as those of the fence.
    ///
    /// # Errors
    /// The OS error number if this kernel doesn't support it.
    pub fn open(fence: &KernelFence) -> Result<Self, i32> {
        let mut redirect = Self {
            transactions: TransactionSender::open(REDIRECT_BATCH_BYTES)
                .map_err(|e| errno_of(&e))?,
            table_name: fence.table_name.clone(),
            has_firewall_chains: true,
            targets: Vec::new(),
            is_installed: false,
        };
        if redirect.set_targets(std::iter::empty()) != 0 {
            redirect.has_firewall_chains = false;
            match redirect.set_targets(std::iter::empty()) {
                0 => {}
                errno => return Err(errno),
            }
        }
        Ok(redirect)
    }

    /// Lets a thread send the transactions from now on. Call it after the last fork.
    pub fn start_thread(&mut self) -> io::Result<()> {
        self.transactions.start_thread()
    }

    /// Allocates memory for this number of addresses. Other methods don't allocate any.
    pub fn reserve(&mut self, max_addresses: usize) {
        self.transactions.reserve(REDIRECT_BATCH_BYTES + 64 * max_addresses);
        self.targets.reserve(max_addresses);
    }

    /// Must be called when another program may have changed the tables. The next
    /// [`LocalRedirect::set_targets`] creates them again.
    pub fn mark_outdated(&mut self) {
        self.is_installed = false;
    }

    pub fn port(&self) -> u32 {
        self.transactions.port()
    }

    /// Returns a descriptor that is readable when [`LocalRedirect::set_targets`] has to be called
    /// again, because it could not wait for the kernel.
    pub fn finished(&self) -> Option<BorrowedFd<'_>> {
        self.transactions.finished()
    }

    /// Replaces the redirected addresses, each with this node's own address. Returns 0 or an errno.
    ///
    /// It is cheap if nothing has changed.
    pub fn set_targets(&mut self, targets: impl Iterator<Item = (IpAddr, IpAddr)> + Clone) -> i32 {
        if let Some(errno) = self.transactions.take_result() {
            self.is_installed &= errno == 0;
        }
        if self.transactions.is_busy() {
            return 0;
        }
        let has_changed = !targets.clone().eq(self.targets.iter().copied());
        if self.is_installed && !has_changed {
            return 0;
        }
        self.targets.clear();
        self.targets.extend(targets);
        let (name, targets, is_new) = (&self.table_name, &self.targets, !self.is_installed);
        let has_firewall_chains = self.has_firewall_chains;
        let write = |b: &mut NetlinkBatch| {
            for family in REDIRECT_FAMILIES {
                if is_new {
                    add_tables(b, name, family);
                    if has_firewall_chains {
                        add_firewall_chains(b, name, family);
                        add_local_clients(b, name, family);
                    }
                }
                replace_targets(b, name, family, targets);
            }
        };
        self.transactions.send(write);
        let errno = self.transactions.take_result().unwrap_or(0);
        self.is_installed = errno == 0;
        errno
    }
}

fn replace_targets(
    b: &mut NetlinkBatch,
    name: &str,
    (family, offset, len, _): (u8, u32, u32, u32),
    targets: &[(IpAddr, IpAddr)],
) {
    let table = (family, name);
    let own = || targets.iter().filter(|(address, _)| address.is_ipv6() == (len == 16));
    // Without a list of elements, this deletes all.
    b.add_nft_message(table, NftRequest::DelElement, 0, |b| b.add_text(2, "own"));
    let mut added = own().peekable();
    while added.peek().is_some() {
        b.add_nft_message(table, NftRequest::NewElement, CREATE, |b| {
            b.add_text(2, "own"); // NFTA_SET_ELEM_LIST_SET, ELEMENTS
            b.add_nested(3, |b| {
                let part = added.by_ref().take(MAX_ELEMENTS_PER_MESSAGE);
                part.for_each(|(address, own)| add_target(b, *address, *own))
            });
        });
    }
    // Deletes all rules of the chain.
    b.add_nft_message(table, NftRequest::DelRule, 0, |b| b.add_text(2, "apart"));
    // Packets of this host have passed connection tracking already, or must not be tracked.
    b.add_rule(table, "apart", |b| {
        b.match_meta(PacketMeta::InputInterface, &LOOPBACK_INDEX.to_ne_bytes());
        b.accept_packet();
    });
    add_zone_rule(b, table, (offset, len), Some((UDP_PROTOCOL, udp_zone(own()))));
    add_zone_rule(b, table, (offset, len), None);
}

/// Returns the conntrack zone for UDP packets. It is a different one after this node's own address
/// has changed, because the kernel would redirect the packets of known clients to the old address.
fn udp_zone<'a>(targets: impl Iterator<Item = &'a (IpAddr, IpAddr)> + Clone) -> u16 {
    let is_first =
        |(n, own): &(usize, IpAddr)| !targets.clone().take(*n).any(|(_, earlier)| earlier == own);
    let hash = |own: IpAddr| {
        let bytes = address_bytes(own).0;
        bytes.iter().fold(0u16, |hash, byte| hash.wrapping_mul(31).wrapping_add((*byte).into()))
    };
    let own = targets.clone().map(|(_, own)| *own).enumerate().filter(is_first);
    own.fold(CONNTRACK_ZONE, |zone, (_, own)| zone.wrapping_add(hash(own))).max(1)
}

/// Adds a rule that uses a separate conntrack zone for packets to an address in the map, or only
/// for one protocol.
fn add_zone_rule(
    b: &mut NetlinkBatch,
    table: (u8, &str),
    (offset, len): (u32, u32),
    only: Option<(u8, u16)>,
) {
    b.add_rule(table, "apart", |b| {
        b.load_payload(PacketHeader::Network, offset, len);
        b.match_set("own", true);
        if let Some((protocol, _)) = only {
            b.match_meta(PacketMeta::L4Proto, &[protocol]);
        }
        match_local_address(b);
        set_conntrack_zone(b, only.map_or(CONNTRACK_ZONE, |(_, zone)| zone));
    });
}

/// Chooses the zone for packets from the client, unless an earlier rule has done that.
pub(super) fn set_conntrack_zone(b: &mut NetlinkBatch, zone: u16) {
    b.load_value(&zone.to_ne_bytes());
    b.add_expression("ct", |b| {
        b.add_u32(2, 17); // NFTA_CT_KEY: NFT_CT_ZONE, DIRECTION: from the client, SREG
        b.add_bytes(3, &[0]);
        b.add_u32(4, VALUE_REGISTER);
    });
}

fn add_target(b: &mut NetlinkBatch, address: IpAddr, own: IpAddr) {
    b.add_list_element(|b| {
        for (kind, address) in [(1, address), (2, own)] {
            let (octets, len) = address_bytes(address);
            b.add_value(kind, &octets[..len]); // NFTA_SET_ELEM_KEY, DATA
        }
    });
}

fn add_tables(b: &mut NetlinkBatch, name: &str, (family, offset, len, kind): (u8, u32, u32, u32)) {
    let table = (family, name);
    b.replace_table(table);
    b.add_nft_message(table, NftRequest::NewSet, CREATE, |b| {
        b.add_text(2, "own"); // NFTA_SET_NAME, FLAGS, KEY_TYPE, KEY_LEN, DATA_TYPE, DATA_LEN, ID
        b.add_u32(3, 0x8); // NFT_SET_MAP
        b.add_numbers(&[(4, kind), (5, len), (6, kind), (7, len), (10, 1)]);
    });
    b.add_chain(table, ("apart", "filter"), (NF_INET_PRE_ROUTING, REDIRECT_PRIORITIES[0]));
    b.add_chain(table, ("arriving", "nat"), (NF_INET_PRE_ROUTING, REDIRECT_PRIORITIES[1]));
    add_arriving_rules(b, table, (offset, len));
}

/// Adds the chains `before` and `after`.
fn add_firewall_chains(
    b: &mut NetlinkBatch,
    name: &str,
    (family, offset, len, _): (u8, u32, u32, u32),
) {
    let chains = [("before", ConntrackAddress::Requested), ("after", ConntrackAddress::Redirected)];
    for ((chain, address), priority) in chains.into_iter().zip(FIREWALL_PRIORITIES) {
        b.add_chain((family, name), (chain, "filter"), (NF_INET_LOCAL_IN, priority));
        b.add_rule((family, name), chain, |b| {
            load_conntrack(b, CT_DIRECTION, None);
            b.match_register(&[0]); // from the client
            load_conntrack_address(b, ConntrackAddress::Requested, len);
            b.match_set("own", true);
            load_conntrack_address(b, address, len);
            store_address(b, offset, len);
        });
    }
}

/// Redirects packets of programs on this node, which use the shared address as their source, too.
///
/// NAT can't do that: it would have to decide before the packet leaves the program's socket, when
/// nf_tables can't look for the socket that will receive it.
fn add_local_clients(
    b: &mut NetlinkBatch,
    name: &str,
    (family, destination, len, _): (u8, u32, u32, u32),
) {
    let (table, source) = ((family, name), destination - len);
    b.add_nft_message(table, NftRequest::NewSet, CREATE, |b| {
        b.add_text(2, "services"); // NFTA_SET_NAME, FLAGS, KEY_TYPE, KEY_LEN, ID
        b.add_numbers(&[(3, 0x10 | 0x20), (4, 13), (5, 2), (10, 2)]); // NFT_SET_TIMEOUT, EVAL; inet_service
        b.add_nested(9, |b| b.add_u32(1, u16::MAX.into())); // NFTA_SET_DESC_SIZE
        b.add_u64(11, SERVICE_TIMEOUT_MS); // NFTA_SET_TIMEOUT
    });
    // Before connection tracking, which must see replies from the shared address.
    b.add_chain(table, ("replies", "filter"), (NF_INET_LOCAL_OUT, FIREWALL_PRIORITIES[0]));
    let mut rule = |chain: &str, interface: PacketMeta, expressions: &dyn Fn(&mut NetlinkBatch)| {
        b.add_rule(table, chain, |b| {
            b.match_meta(interface, &LOOPBACK_INDEX.to_ne_bytes());
            b.load_payload(PacketHeader::Network, destination, len);
            b.match_set("own", true);
            expressions(b);
        });
    };
    // If a socket would receive the packet, nothing changes.
    rule("after", PacketMeta::InputInterface, &|b| {
        match_socket(b, SocketKey::Transparent, false);
        b.accept_packet();
    });
    for protocol in [TCP_PROTOCOL, UDP_PROTOCOL] {
        rule("after", PacketMeta::InputInterface, &|b| {
            b.load_payload(PacketHeader::Network, source, len);
            b.match_set("own", true);
            b.match_meta(PacketMeta::L4Proto, &[protocol]);
            b.load_payload(PacketHeader::Transport, 2, 2); // the destination's port
            b.add_expression("dynset", |b| {
                b.add_text(1, "services"); // NFTA_DYNSET_SET_NAME, OP: update, SREG_KEY
                b.add_u32(3, 1);
                b.add_u32(4, VALUE_REGISTER);
            });
            b.load_payload(PacketHeader::Network, destination, len);
            load_own_address(b);
            store_address(b, destination, len);
        });
    }
    rule("replies", PacketMeta::OutputInterface, &|b| {
        b.load_payload(PacketHeader::Transport, 0, 2); // the source's port
        b.match_set("services", true);
        b.load_payload(PacketHeader::Network, destination, len);
        store_address(b, source, len);
    });
}

/// Replaces the shared address in the register with this node's own. Skips the rest of the rule if it
/// is another address.
fn load_own_address(b: &mut NetlinkBatch) {
    b.add_expression("lookup", |b| {
        b.add_text(1, "own"); // NFTA_LOOKUP_SET, SREG, DREG
        b.add_u32(2, VALUE_REGISTER);
        b.add_u32(3, VALUE_REGISTER);
    });
}

/// Adds the rules of the chain `arriving`. Offset and length are those of the destination address in
/// the packet.
fn add_arriving_rules(b: &mut NetlinkBatch, table: (u8, &str), (offset, len): (u32, u32)) {
    let mut rule =
        |expressions: &dyn Fn(&mut NetlinkBatch)| b.add_rule(table, "arriving", expressions);
    let match_shared_address = |b: &mut NetlinkBatch| {
        b.load_payload(PacketHeader::Network, offset, len);
        b.match_set("own", true);
    };
    rule(&|b| {
        match_shared_address(b);
        match_socket(b, SocketKey::Wildcard, false);
        b.accept_packet();
    });
    rule(&|b| {
        match_shared_address(b);
        b.match_meta(PacketMeta::L4Proto, &[TCP_PROTOCOL]);
        match_socket(b, SocketKey::Wildcard, true);
        b.accept_packet();
    });
    rule(&|b| {
        match_local_address(b);
        b.load_payload(PacketHeader::Network, offset, len);
        load_own_address(b);
        redirect_to_register(b, table.0);
    });
}

/// Redirects the connection to the address in the register.
pub(super) fn redirect_to_register(b: &mut NetlinkBatch, family: u8) {
    b.add_expression("nat", |b| {
        // NFTA_NAT_TYPE: NFT_NAT_DNAT, FAMILY, REG_ADDR_MIN
        b.add_numbers(&[(1, 1), (2, family.into()), (3, VALUE_REGISTER)]);
    });
}

/// An address that conntrack has stored for a connection.
#[derive(Clone, Copy)]
pub(super) enum ConntrackAddress {
    /// The client's own.
    Client,
    /// The address that the client used.
    Requested,
    /// The address that it was replaced with, if any.
    Redirected,
}

/// NFT_CT_DIRECTION
pub(super) const CT_DIRECTION: u32 = 1;

pub(super) fn load_conntrack_address(b: &mut NetlinkBatch, address: ConntrackAddress, len: u32) {
    // NFT_CT_SRC_IP, DST_IP, SRC_IP6, DST_IP6. nft(8) can't print the keys for both families.
    let (source, destination) = if len == 4 { (19, 20) } else { (21, 22) };
    match address {
        ConntrackAddress::Client => load_conntrack(b, source, Some(0)),
        ConntrackAddress::Requested => load_conntrack(b, destination, Some(0)),
        // Replies come from there.
        ConntrackAddress::Redirected => load_conntrack(b, source, Some(1)),
    }
}

pub(super) fn load_conntrack(b: &mut NetlinkBatch, key: u32, direction: Option<u8>) {
    b.add_expression("ct", |b| {
        b.add_u32(1, VALUE_REGISTER); // NFTA_CT_DREG, KEY, DIRECTION
        b.add_u32(2, key);
        if let Some(direction) = direction {
            b.add_bytes(3, &[direction]);
        }
    });
}

/// Replaces an address of the packet with the register's value, and updates its checksums.
pub(super) fn store_address(b: &mut NetlinkBatch, offset: u32, len: u32) {
    // Only IPv4 has a checksum in its own header: NFT_PAYLOAD_CSUM_INET at offset 10.
    let (checksum_type, checksum_offset) = if len == 4 { (1, 10) } else { (0, 0) };
    b.add_expression("payload", |b| {
        // NFTA_PAYLOAD_BASE: the network header, OFFSET, LEN, SREG, CSUM_TYPE, CSUM_OFFSET,
        // CSUM_FLAGS: NFT_PAYLOAD_L4CSUM_PSEUDOHDR
        b.add_numbers(&[
            (2, PacketHeader::Network as u32),
            (3, offset),
            (4, len),
            (5, VALUE_REGISTER),
            (6, checksum_type),
            (7, checksum_offset),
            (8, 1),
        ]);
    });
}

/// Skips the rest of the rule unless this host has the address. A frozen keeper leaves an address
/// in the map after the kernel has removed it from the interface.
fn match_local_address(b: &mut NetlinkBatch) {
    b.add_expression("fib", |b| {
        // NFTA_FIB_DREG, RESULT: NFT_FIB_RESULT_ADDRTYPE, FLAGS: NFTA_FIB_F_DADDR
        b.add_u32(1, VALUE_REGISTER);
        b.add_u32(2, 3);
        b.add_u32(3, 2);
    });
    b.match_register(&u32::from(libc::RTN_LOCAL).to_ne_bytes());
}

/// A property of a socket: NFT_SOCKET_*.
#[derive(Clone, Copy)]
enum SocketKey {
    /// It receives packets to any address of any machine. Also known of sockets whose connection
    /// begins or ends.
    Transparent = 0,
    /// It is bound to all addresses of this host.
    Wildcard = 2,
}

/// Skips the rest of the rule unless a socket would receive the packet, and has this property or
/// not.
fn match_socket(b: &mut NetlinkBatch, key: SocketKey, has_property: bool) {
    b.add_expression("socket", |b| {
        b.add_u32(1, key as u32); // NFTA_SOCKET_KEY, DREG
        b.add_u32(2, VALUE_REGISTER);
    });
    b.match_register(&[has_property.into()]);
}
