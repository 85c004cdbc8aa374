//! Encodes nf_tables transactions (linux/netfilter/nfnetlink.h, nf_tables.h) without allocating
//! memory.
//!
//! Headers are in host byte order, numbers within attributes in network byte order.

use crate::netlink::{
    NETLINK_HEADER_LEN, NLM_F_APPEND, NLM_F_CREATE, NLM_F_DUMP, NetlinkAttributes, NetlinkBatch,
    read_u16, take_message,
};
use std::time::Duration;

const NFNL_SUBSYS_NFTABLES: u16 = 10;
const NFNL_MSG_BATCH_BEGIN: u16 = 0x10;
const NFNL_MSG_BATCH_END: u16 = 0x11;
const NFT_MSG_GETTABLE: u16 = 1;
/// NFT_MSG_NEWTABLE
const NEW_TABLE: u16 = NFNL_SUBSYS_NFTABLES << 8;
/// The message belongs to a list.
const NLM_F_MULTI: u16 = 2;
/// Families of tables: IPv4 and IPv6 packets together, IPv4, ARP, network devices, IPv6.
pub(super) const NFPROTO_INET: u8 = 1;
pub(super) const NFPROTO_IPV4: u8 = 2;
pub(super) const NFPROTO_ARP: u8 = 3;
pub(super) const NFPROTO_IPV6: u8 = 10;

const NLA_F_NESTED: u16 = 0x8000;
const LIST_ELEM: u16 = 1; // NFTA_LIST_ELEM
const DATA_VALUE: u16 = 1; // NFTA_DATA_VALUE
const DATA_VERDICT: u16 = 2; // NFTA_DATA_VERDICT

/// Type of a message: NFT_MSG_*.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u16)]
pub(super) enum NftRequest {
    NewTable = 0,
    DelTable = 2,
    NewChain = 3,
    NewRule = 6,
    DelRule = 8,
    NewSet = 9,
    NewElement = 12,
    GetElement = 13,
    DelElement = 14,
}

/// The header that an offset refers to: NFT_PAYLOAD_*_HEADER.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum PacketHeader {
    Network = 1,
    Transport = 2,
}

/// Metadata of a packet: NFT_META_*.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum PacketMeta {
    /// The Ethernet type of the packet's protocol (two bytes).
    Protocol = 1,
    /// A number that only this host's rules see (four bytes).
    Mark = 3,
    /// The index of the interface (four bytes, in host byte order).
    InputInterface = 4,
    /// 16 bytes, filled with zeros.
    InputInterfaceName = 6,
    /// The family of the packet, NFPROTO_IPV4 or NFPROTO_IPV6 (one byte).
    Family = 15,
    /// The protocol after all IP headers (one byte).
    L4Proto = 16,
}

const NF_ACCEPT: u32 = 1;
const NF_DROP: u32 = 0;
const NFT_GOTO: u32 = -4i32 as u32;

/// NFT_REG_1, the 16-byte register for comparisons.
pub(super) const VALUE_REGISTER: u32 = 1;
/// NFT_REG32_00, the first four bytes of the register.
pub(super) const FIRST_WORD: u32 = 8;

pub(super) const NF_INET_PRE_ROUTING: u32 = 0;
pub(super) const NF_INET_LOCAL_IN: u32 = 1;
pub(super) const NF_INET_LOCAL_OUT: u32 = 3;
pub(super) const NF_INET_POST_ROUTING: u32 = 4;
pub(super) const TCP_PROTOCOL: u8 = 6;
pub(super) const UDP_PROTOCOL: u8 = 17;
/// The index of `lo`.
pub(super) const LOOPBACK_INDEX: u32 = 1;

impl NetlinkBatch {
    /// Builds a transaction, which takes effect completely or not at all.
    ///
    /// The kernel only confirms the last message that `write` adds. An earlier success would hide a
    /// later error.
    pub fn build_transaction(&mut self, write: impl FnOnce(&mut Self)) {
        self.build_trial(write);
        self.add_netfilter_message(NFNL_MSG_BATCH_END, 0, 0, NFNL_SUBSYS_NFTABLES, |_| {});
    }

    /// Builds a transaction without an end. The kernel checks and answers it, but changes nothing.
    pub fn build_trial(&mut self, write: impl FnOnce(&mut Self)) {
        self.clear().add_netfilter_message(
            NFNL_MSG_BATCH_BEGIN,
            0,
            0,
            NFNL_SUBSYS_NFTABLES,
            |_| {},
        );
        write(self);
        self.request_ack();
    }

    /// Adds a message about a table, given by family and name. Attribute 1 of every type of message
    /// is the table's name.
    pub(super) fn add_nft_message(
        &mut self,
        (family, table): (u8, &str),
        request: NftRequest,
        flags: u16,
        attributes: impl FnOnce(&mut Self),
    ) {
        self.add_netfilter_message(
            NFNL_SUBSYS_NFTABLES << 8 | request as u16,
            flags,
            family,
            0,
            |b| {
                b.add_text(1, table);
                attributes(b);
            },
        );
    }

    /// Adds a message that begins with a struct nfgenmsg.
    pub(crate) fn add_netfilter_message(
        &mut self,
        kind: u16,
        flags: u16,
        family: u8,
        resource: u16,
        attributes: impl FnOnce(&mut Self),
    ) {
        self.add_message(kind, flags, |b| {
            let [high, low] = resource.to_be_bytes();
            b.put(&[family, 0, high, low]);
            attributes(b);
        });
    }

    /// Writes a request for all tables of all families.
    pub(super) fn request_tables(&mut self) {
        let kind = NFNL_SUBSYS_NFTABLES << 8 | NFT_MSG_GETTABLE;
        self.clear().add_netfilter_message(kind, NLM_F_DUMP, 0, 0, |_| {});
    }

    /// Creates an empty table. Deletes what another run or program left under its name.
    pub(super) fn replace_table(&mut self, table: (u8, &str)) {
        // A table must exist to be deleted.
        for request in [NftRequest::NewTable, NftRequest::DelTable, NftRequest::NewTable] {
            self.add_nft_message(table, request, 0, |_| {});
        }
    }

    /// Adds a chain with a type (`filter` or `nat`), a hook and its priority. Packets that no rule
    /// drops are accepted.
    pub(super) fn add_chain(
        &mut self,
        table: (u8, &str),
        (chain, chain_type): (&str, &str),
        (hook, priority): (u32, i32),
    ) {
        self.add_nft_message(table, NftRequest::NewChain, NLM_F_CREATE, |b| {
            b.add_text(3, chain); // NFTA_CHAIN_NAME, HOOK, POLICY, TYPE
            b.add_nested(4, |b| {
                b.add_u32(1, hook); // NFTA_HOOK_HOOKNUM, PRIORITY
                b.add_u32(2, priority as u32);
            });
            b.add_u32(5, NF_ACCEPT);
            b.add_text(7, chain_type);
        });
    }

    pub(crate) fn add_nested(&mut self, kind: u16, body: impl FnOnce(&mut Self)) {
        self.add_attribute(kind | NLA_F_NESTED, body);
    }

    pub(super) fn add_text(&mut self, kind: u16, text: &str) {
        self.add_attribute(kind, |b| {
            b.put(text.as_bytes());
            b.put(&[0]);
        });
    }

    pub(super) fn add_u32(&mut self, kind: u16, value: u32) {
        self.add_bytes(kind, &value.to_be_bytes());
    }

    pub(super) fn add_numbers(&mut self, attributes: &[(u16, u32)]) {
        attributes.iter().for_each(|(kind, value)| self.add_u32(*kind, *value));
    }

    pub(super) fn add_u64(&mut self, kind: u16, value: u64) {
        self.add_bytes(kind, &value.to_be_bytes());
    }

    pub(super) fn add_list_element(&mut self, body: impl FnOnce(&mut Self)) {
        self.add_nested(LIST_ELEM, body);
    }

    /// Adds a value as NFTA_DATA_VALUE within `kind`.
    pub(super) fn add_value(&mut self, kind: u16, value: &[u8]) {
        self.add_nested(kind, |b| b.add_bytes(DATA_VALUE, value));
    }

    /// Adds a rule to the end of a chain.
    pub(super) fn add_rule(
        &mut self,
        table: (u8, &str),
        chain: &str,
        expressions: impl FnOnce(&mut Self),
    ) {
        self.add_nft_message(table, NftRequest::NewRule, NLM_F_CREATE | NLM_F_APPEND, |b| {
            b.add_text(2, chain); // NFTA_RULE_CHAIN, EXPRESSIONS
            b.add_nested(4, expressions);
        });
    }

    /// Adds an expression to a rule: NFTA_EXPR_NAME and NFTA_EXPR_DATA.
    pub(super) fn add_expression(&mut self, name: &str, data: impl FnOnce(&mut Self)) {
        self.add_list_element(|b| {
            b.add_text(1, name);
            b.add_nested(2, data);
        });
    }

    /// Skips the rest of the rule unless the metadata has this value.
    pub(super) fn match_meta(&mut self, key: PacketMeta, value: &[u8]) {
        self.load_meta(key);
        self.match_register(value);
    }

    /// Loads metadata into the register (NFTA_META_DREG, KEY).
    pub(super) fn load_meta(&mut self, key: PacketMeta) {
        self.add_expression("meta", |b| {
            b.add_u32(1, VALUE_REGISTER);
            b.add_u32(2, key as u32);
        });
    }

    /// Loads a constant into the register (NFTA_IMMEDIATE_DREG, DATA).
    pub(super) fn load_value(&mut self, value: &[u8]) {
        self.add_expression("immediate", |b| {
            b.add_u32(1, VALUE_REGISTER);
            b.add_value(2, value);
        });
    }

    /// Loads `len` bytes at this offset into the register.
    pub(super) fn load_payload(&mut self, base: PacketHeader, offset: u32, len: u32) {
        self.load_payload_into(VALUE_REGISTER, base, offset, len);
    }

    pub(super) fn load_payload_into(
        &mut self,
        register: u32,
        base: PacketHeader,
        offset: u32,
        len: u32,
    ) {
        self.add_expression("payload", |b| {
            b.add_u32(1, register); // NFTA_PAYLOAD_DREG, BASE, OFFSET, LEN
            b.add_u32(2, base as u32);
            b.add_u32(3, offset);
            b.add_u32(4, len);
        });
    }

    /// Replaces `len` bytes at this offset with the register's value. Doesn't update checksums.
    pub(super) fn store_payload(&mut self, base: PacketHeader, offset: u32, len: u32) {
        self.add_expression("payload", |b| {
            // NFTA_PAYLOAD_BASE, OFFSET, LEN, SREG
            b.add_numbers(&[(2, base as u32), (3, offset), (4, len), (5, VALUE_REGISTER)]);
        });
    }

    /// Skips the rest of the rule unless the bytes at this offset have this value.
    pub(super) fn match_payload(&mut self, base: PacketHeader, offset: u32, value: &[u8]) {
        self.load_payload(base, offset, value.len() as u32);
        self.match_register(value);
    }

    /// Skips the rest of the rule unless the register has this value.
    pub(super) fn match_register(&mut self, value: &[u8]) {
        self.compare_register(0, value);
    }

    /// The same with any operator (NFT_CMP_*).
    pub(super) fn compare_register(&mut self, operator: u32, value: &[u8]) {
        self.add_expression("cmp", |b| {
            b.add_u32(1, VALUE_REGISTER); // NFTA_CMP_SREG, OP, DATA
            b.add_u32(2, operator);
            b.add_value(3, value);
        });
    }

    /// Skips the rest of the rule unless the register's value is in the set, or unless it isn't if
    /// `is_member` is false.
    pub(super) fn match_set(&mut self, set: &str, is_member: bool) {
        self.add_expression("lookup", |b| {
            b.add_text(1, set); // NFTA_LOOKUP_SET, SREG, FLAGS
            b.add_u32(2, VALUE_REGISTER);
            if !is_member {
                b.add_u32(5, 1);
            }
        });
    }

    pub(super) fn drop_packet(&mut self) {
        self.add_verdict(|b| b.add_u32(1, NF_DROP));
    }

    pub(super) fn accept_packet(&mut self) {
        self.add_verdict(|b| b.add_u32(1, NF_ACCEPT));
    }

    /// Continues with the first rule of another chain, and doesn't return.
    pub(super) fn goto_chain(&mut self, chain: &str) {
        self.add_verdict(|b| {
            b.add_u32(1, NFT_GOTO); // NFTA_VERDICT_CODE, CHAIN
            b.add_text(2, chain);
        });
    }

    fn add_verdict(&mut self, verdict: impl FnOnce(&mut Self)) {
        self.add_expression("immediate", |b| {
            b.add_u32(1, 0);
            b.add_nested(2, |b| b.add_nested(DATA_VERDICT, verdict));
        });
    }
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
}

/// NFT_CT_DIRECTION
pub(super) const CT_DIRECTION: u32 = 1;

pub(super) fn load_conntrack_address(b: &mut NetlinkBatch, address: ConntrackAddress, len: u32) {
    // NFT_CT_SRC_IP, DST_IP, SRC_IP6, DST_IP6. nft(8) can't print the keys for both families.
    let (source, destination) = if len == 4 { (19, 20) } else { (21, 22) };
    let key = match address {
        ConntrackAddress::Client => source,
        ConntrackAddress::Requested => destination,
    };
    load_conntrack(b, key, Some(0));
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

/// What a message from the kernel says about a table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum TableMention {
    /// It was created.
    Created,
    /// It is in the list that was requested.
    Listed,
    /// Its content was changed, or it was deleted.
    Changed,
}

/// Returns the names of the tables that a datagram from the kernel is about.
pub(super) fn parse_table_names(mut bytes: &[u8]) -> impl Iterator<Item = (&str, TableMention)> {
    let messages = std::iter::from_fn(move || take_message(&mut bytes));
    messages.filter_map(|message| {
        let (_, name) = NetlinkAttributes(message.get(NETLINK_HEADER_LEN + 4..)?)
            .find(|(kind, _)| *kind == 1)?; // NFTA_TABLE_NAME
        let mention = match (read_u16(message, 4)?, read_u16(message, 6)? & NLM_F_MULTI) {
            (NEW_TABLE, 0) => TableMention::Created,
            (NEW_TABLE, _) => TableMention::Listed,
            _ => TableMention::Changed,
        };
        Some((std::str::from_utf8(name.strip_suffix(&[0])?).ok()?, mention))
    })
}

/// Returns how long an element of a set still exists, from the kernel's reply.
pub(super) fn parse_remaining_time(message: &[u8]) -> Option<Duration> {
    let find = |bytes, kind| NetlinkAttributes(bytes).find(|(k, _)| *k == kind).map(|(_, v)| v);
    // NFTA_SET_ELEM_LIST_ELEMENTS, LIST_ELEM, NFTA_SET_ELEM_EXPIRATION
    let element = find(find(message.get(NETLINK_HEADER_LEN + 4..)?, 3)?, LIST_ELEM)?;
    let milliseconds = find(element, 5)?.try_into().ok()?;
    Some(Duration::from_millis(u64::from_be_bytes(milliseconds)))
}
