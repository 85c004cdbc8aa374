//! Translates the ports that `redirect` names from a shared address to this node's own, with nf_tables.
//!
//! ```text
//! table ip kube-vip_<first address> {                       and the same in the family ip6
//!     map own { shared address . protocol . port : this node's own address }
//!     chain apart    { uses a separate conntrack zone for UDP packets in the map }
//!     chain arriving { redirects packets in the map (dnat), unless a socket is bound to the shared
//!                      address, or a TCP server to all addresses }
//!     chain leaving  { redirects those of programs on this node … }
//!     chain looping  { … and replaces their source, which is the shared address }
//! }
//! ```
//!
//! A table only exists if it has such ports, because it makes the kernel track all connections of
//! its family. The separate zone is for clients whose packets this node has seen before it redirected
//! them: their old conntrack entries must not apply.
//!
//! The rules have no effect while this node doesn't have the address, so the map also contains
//! addresses that are on other nodes, and a dead process does no harm.

use super::KernelFence;
use super::nft_messages::{
    FIRST_WORD, NF_INET_LOCAL_OUT, NF_INET_POST_ROUTING, NF_INET_PRE_ROUTING, NftRequest,
    PacketHeader, PacketMeta, TCP_PROTOCOL, UDP_PROTOCOL, VALUE_REGISTER, redirect_to_register,
    set_conntrack_zone,
};
use super::spread::{PacketLayout, port_protocol};
use super::table::MAX_ELEMENTS_PER_MESSAGE;
use super::transactions::TransactionSender;
use crate::netlink::{NLM_F_CREATE as CREATE, NetlinkBatch};
use crate::route_messages::address_bytes;
use kube_vip_common::spread::SpreadPort;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::os::fd::BorrowedFd;

/// Name, type, hook and priority. `apart` comes before connection tracking, and the others after the
/// rules that publish ports of containers.
const CHAINS: [(&str, &str, u32, i32); 4] = [
    ("apart", "filter", NF_INET_PRE_ROUTING, -300),
    ("arriving", "nat", NF_INET_PRE_ROUTING, -90),
    ("leaving", "nat", NF_INET_LOCAL_OUT, -90),
    ("looping", "nat", NF_INET_POST_ROUTING, 110),
];
/// An arbitrary number that other programs are unlikely to use.
const CONNTRACK_ZONE: u16 = 107;
/// Enough for the tables with empty maps, and for one element of a map.
const TABLES_BYTES: usize = 16384;
const ELEMENT_BYTES: usize = 64;

/// A port of a shared address that is served at this node's own.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RedirectedPort {
    pub address: IpAddr,
    pub port: SpreadPort,
    pub own_address: IpAddr,
}

/// The tables of one keeper.
#[derive(Debug)]
pub struct LocalRedirect {
    transactions: TransactionSender,
    table_name: String,
    /// The ports of the last transaction.
    ports: Vec<RedirectedPort>,
    /// The kernel may have other tables, from an earlier run or a saved rule set.
    is_outdated: bool,
}

impl LocalRedirect {
    /// Opens the socket for the tables, which have the same name as those of the fence.
    ///
    /// # Errors
    /// If this kernel has no nf_tables.
    pub fn open(fence: &KernelFence) -> io::Result<Self> {
        Ok(Self {
            transactions: TransactionSender::open(TABLES_BYTES)?,
            table_name: fence.table.name.clone(),
            ports: Vec::new(),
            is_outdated: true,
        })
    }

    /// Lets a thread send the transactions from now on. Call it after the last fork.
    pub fn start_thread(&mut self) -> io::Result<()> {
        self.transactions.start_thread()
    }

    /// Allocates memory for this number of ports. Other methods don't allocate any.
    pub fn reserve(&mut self, max_ports: usize) {
        self.transactions.reserve(TABLES_BYTES + ELEMENT_BYTES * max_ports);
        self.ports.reserve(max_ports);
    }

    /// Must be called when another program may have changed the tables. The next
    /// [`LocalRedirect::set_ports`] writes them again.
    pub fn mark_outdated(&mut self) {
        self.is_outdated = true;
    }

    /// Returns the number that identifies the socket in events.
    pub fn port(&self) -> u32 {
        self.transactions.port()
    }

    /// Returns a descriptor that is readable when [`LocalRedirect::set_ports`] has to be called
    /// again, because it could not wait for the kernel.
    pub fn finished(&self) -> Option<BorrowedFd<'_>> {
        self.transactions.finished()
    }

    /// Replaces the redirected ports. It is cheap if nothing has changed.
    ///
    /// Returns 0, or once the errno with which the kernel has refused them.
    pub fn set_ports(&mut self, ports: impl Iterator<Item = RedirectedPort> + Clone) -> i32 {
        let mut result = self.transactions.take_result();
        let is_same = !self.is_outdated && ports.clone().eq(self.ports.iter().copied());
        if !is_same && !self.transactions.is_busy() {
            self.is_outdated = false;
            self.ports.clear();
            self.ports.extend(ports);
            self.transactions.send(|b| {
                for like in [Ipv4Addr::UNSPECIFIED.into(), Ipv6Addr::UNSPECIFIED.into()] {
                    replace_table(b, &self.table_name, like, &self.ports);
                }
            });
            result = self.transactions.take_result();
        }
        // A kernel without nf_tables has no tables to delete.
        result.filter(|_| !self.ports.is_empty()).unwrap_or(0)
    }
}

/// Writes the table for the family of `like`, or deletes it if that has no ports.
fn replace_table(b: &mut NetlinkBatch, name: &str, like: IpAddr, ports: &[RedirectedPort]) {
    let layout = PacketLayout::of(like);
    let table = (layout.family, name);
    let ports = ports.iter().filter(|port| port.address.is_ipv4() == like.is_ipv4());
    b.replace_table(table);
    if ports.clone().next().is_none() {
        return b.add_nft_message(table, NftRequest::DelTable, 0, |_| {});
    }
    add_map(b, table, layout, ports.clone());
    for (chain, kind, hook, priority) in CHAINS {
        b.add_chain(table, (chain, kind), (hook, priority));
    }
    b.add_rule(table, "apart", |b| {
        b.match_meta(PacketMeta::L4Proto, &[UDP_PROTOCOL]);
        load_key(b, layout.destination, layout.len);
        b.match_set("own", true);
        match_local_address(b);
        set_conntrack_zone(b, udp_zone(ports));
    });
    // These services need no translation.
    b.add_rule(table, "arriving", |b| {
        match_socket(b, false);
        b.accept_packet();
    });
    b.add_rule(table, "arriving", |b| {
        b.match_meta(PacketMeta::L4Proto, &[TCP_PROTOCOL]);
        match_socket(b, true);
        b.accept_packet();
    });
    for chain in ["arriving", "leaving"] {
        b.add_rule(table, chain, |b| {
            match_local_address(b);
            load_own_address(b, layout.destination, layout.len);
            redirect_to_register(b, layout.family);
        });
    }
    // A UDP server on all addresses would answer the shared address from there, which NAT doesn't expect.
    b.add_rule(table, "looping", |b| {
        match_local_address(b);
        load_own_address(b, layout.source, layout.len);
        // NFTA_NAT_TYPE: NFT_NAT_SNAT, FAMILY, REG_ADDR_MIN
        b.add_expression("nat", |b| {
            b.add_numbers(&[(1, 0), (2, layout.family.into()), (3, VALUE_REGISTER)])
        });
    });
}

fn add_map<'a>(
    b: &mut NetlinkBatch,
    table: (u8, &str),
    layout: &PacketLayout,
    ports: impl Iterator<Item = &'a RedirectedPort>,
) {
    // nft(8)'s numbers for the types of an address, a protocol and a port.
    let (len, address_type) = (layout.len, if layout.len == 4 { 7 } else { 8 });
    let key_type = (address_type << 6 | 12) << 6 | 13;
    b.add_nft_message(table, NftRequest::NewSet, CREATE, |b| {
        b.add_text(2, "own"); // NFTA_SET_NAME, FLAGS, KEY_TYPE, KEY_LEN, DATA_TYPE, DATA_LEN, ID
        b.add_u32(3, 0x8); // NFT_SET_MAP
        b.add_numbers(&[(4, key_type), (5, len + 8), (6, address_type), (7, len), (10, 1)]);
    });
    let mut ports = ports.peekable();
    while ports.peek().is_some() {
        b.add_nft_message(table, NftRequest::NewElement, CREATE, |b| {
            b.add_text(2, "own"); // NFTA_SET_ELEM_LIST_SET, ELEMENTS
            let part = ports.by_ref().take(MAX_ELEMENTS_PER_MESSAGE);
            b.add_nested(3, |b| part.for_each(|port| add_element(b, port)));
        });
    }
}

fn add_element(
    b: &mut NetlinkBatch,
    RedirectedPort { address, port, own_address }: &RedirectedPort,
) {
    let ((octets, len), mut key) = (address_bytes(*address), [0; 24]);
    key[..len].copy_from_slice(&octets[..len]);
    key[len] = port_protocol(port);
    key[len + 4..len + 6].copy_from_slice(&port.port.to_be_bytes());
    b.add_list_element(|b| {
        b.add_value(1, &key[..len + 8]); // NFTA_SET_ELEM_KEY, DATA
        b.add_value(2, &address_bytes(*own_address).0[..len]);
    });
}

/// Returns the conntrack zone for UDP packets. It is a different one after this node's own address
/// has changed, because the kernel would redirect the packets of known clients to the old address.
fn udp_zone<'a>(ports: impl Iterator<Item = &'a RedirectedPort> + Clone) -> u16 {
    let own = ports.map(|port| port.own_address);
    let is_first = |(n, address): &(usize, IpAddr)| !own.clone().take(*n).any(|a| a == *address);
    let hash = |own: IpAddr| {
        let bytes = address_bytes(own).0;
        bytes.iter().fold(0u16, |hash, byte| hash.wrapping_mul(31).wrapping_add((*byte).into()))
    };
    let distinct = own.clone().enumerate().filter(is_first);
    distinct.fold(CONNTRACK_ZONE, |zone, (_, own)| zone.wrapping_add(hash(own))).max(1)
}

/// Loads the map's value for the packet. Skips the rest of the rule if there is none.
fn load_own_address(b: &mut NetlinkBatch, offset: u32, len: u32) {
    load_key(b, offset, len);
    b.add_expression("lookup", |b| {
        b.add_text(1, "own"); // NFTA_LOOKUP_SET, SREG, DREG
        b.add_numbers(&[(2, VALUE_REGISTER), (3, VALUE_REGISTER)]);
    });
}

/// Loads a key for the map, with the address at this offset of the packet.
fn load_key(b: &mut NetlinkBatch, offset: u32, len: u32) {
    let next_word = FIRST_WORD + len / 4;
    b.load_payload(PacketHeader::Network, offset, len);
    // NFTA_META_DREG, KEY
    b.add_expression("meta", |b| b.add_numbers(&[(1, next_word), (2, PacketMeta::L4Proto as u32)]));
    b.load_payload_into(next_word + 1, PacketHeader::Transport, 2, 2); // the destination's port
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

/// Skips the rest of the rule unless a socket would receive the packet, and is bound to all addresses
/// or not.
fn match_socket(b: &mut NetlinkBatch, is_wildcard: bool) {
    // NFTA_SOCKET_KEY: NFT_SOCKET_WILDCARD, DREG
    b.add_expression("socket", |b| b.add_numbers(&[(1, 2), (2, VALUE_REGISTER)]));
    b.match_register(&[is_wildcard.into()]);
}
