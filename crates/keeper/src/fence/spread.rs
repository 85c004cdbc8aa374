//! Rules with which all nodes serve the same ports of an address, each its own clients.
//!
//! ```text
//! table ip kube-vip_<address>_spread {                     or in the family ip6
//!     set ports       { protocols and ports }
//!     set network     { the interfaces in the address's network }
//!     set unanswered  { segments of connections that this node doesn't have }
//!     chain arriving  { returns probes, and finds the packets for the next three }
//!     chain client    { passes a packet on to the owner of the client's slot }
//!     chain shared    { does that too, and sends copies to the next and former owners }
//!     chain too_big   { sends "packet too big" messages to all servers }
//!     chain checked   { drops copies of connections that this node doesn't have }
//!     chain forwarded { drops packets that nothing on this node has taken }
//!     chain leaving   { hides this node's probes from connection tracking }
//!     chain own, own_out           { replace the address with this node's own … }
//!     chain served, served_out     { … for good, unless Docker or kube-proxy has a better one }
//!     chain replying, chain replied { for programs on the holder, with IPv6 }
//! }
//! ```
//!
//! **A packet takes at most one step between nodes**, whatever they know about slots and ports. Each
//! packet that is passed on gets a hop limit (TTL) that marks it, and no rule passes on a packet with
//! such a mark. Nor does routing: `forwarded` drops it. A machine without these rules may send it back,
//! but then it still has a mark.
//!
//! Connections don't depend on which node has the address, because they are redirected to the node's
//! own address even there. The rules name no interface that has to exist, so a saved rule set can be
//! loaded early in a boot.

use super::nft_messages::{
    CT_DIRECTION, ConntrackAddress, FIRST_WORD, NF_INET_LOCAL_IN, NF_INET_LOCAL_OUT,
    NF_INET_PRE_ROUTING, NFPROTO_IPV4, NFPROTO_IPV6, NftRequest, PacketHeader, PacketMeta,
    TCP_PROTOCOL, UDP_PROTOCOL, VALUE_REGISTER, load_conntrack, load_conntrack_address,
    redirect_to_register, set_conntrack_zone,
};
use crate::netlink::{NLM_F_CREATE as CREATE, NetlinkBatch};
use crate::route_messages::address_bytes;
use kube_vip_common::spread::{HASH_SEED, SLOT_COUNT, Server, Slots, SpreadPort, SpreadPorts};
use std::net::IpAddr;

/// Follows the name of these tables.
pub const SPREAD_SUFFIX: &str = "_spread";
/// Enough for the transaction that writes a table. A test verifies it.
pub const SPREAD_BATCH_BYTES: usize = 96 * 1024;

/// Hop limits with which packets arrive at a server. `dup` takes one hop off. All from here down to
/// [`MAX_USUAL_LIMIT`] are marks: hosts begin with 64, 128 or 255, rarely with a few more.
pub const FOR_OWNER: u8 = 171;
const COPY: u8 = 170;
const MAX_USUAL_LIMIT: u8 = 159;
/// The hop limit of a probe on its way back. A router would return it with [`COPY`].
pub const RETURNED_PROBE: u8 = 199;
/// Identifier and sequence number of the ICMP echo requests that are probes.
pub const PROBE_MAGIC: [u8; 4] = *b"kvip";

/// A client gets a reset if it has sent the same data more often than this, which takes at least 3 s.
/// Evidently no node has its connection any more.
const MAX_UNANSWERED: u32 = 5;
const UNANSWERED_TIMEOUT_MS: u64 = 30_000;

const NF_INET_FORWARD: u32 = 2;
/// Chains with a hook: name, type, hook and priority. `arriving` comes after fragments were joined, and
/// before `LocalRedirect` and connection tracking. `checked` comes before NAT. Docker and kube-proxy
/// have -100.
const CHAINS: [(&str, &str, u32, i32); 10] = [
    ("arriving", "filter", NF_INET_PRE_ROUTING, -350),
    ("checked", "filter", NF_INET_PRE_ROUTING, -150),
    ("forwarded", "filter", NF_INET_FORWARD, -150),
    ("leaving", "filter", NF_INET_LOCAL_OUT, -350),
    ("own", "nat", NF_INET_PRE_ROUTING, -101),
    ("own_out", "nat", NF_INET_LOCAL_OUT, -101),
    ("served", "nat", NF_INET_PRE_ROUTING, -95),
    ("served_out", "nat", NF_INET_LOCAL_OUT, -95),
    ("replying", "route", NF_INET_LOCAL_OUT, -80),
    ("replied", "filter", NF_INET_LOCAL_IN, -450),
];

/// NFT_CT_STATE and its bits.
const CT_STATE: u32 = 0;
const INVALID: u32 = 1;
const NEW: u32 = 8;
const SYN: u8 = 2;
const PSH: u8 = 8;

/// What the rules of one address depend on.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SpreadRules {
    pub address: IpAddr,
    pub spread: SpreadPorts,
    /// The kernel's names for the interfaces in the address's network. A Raspberry Pi often has two,
    /// and both answer ARP requests for all its addresses.
    pub interfaces: Vec<String>,
    /// This node's address there, at which its services answer.
    pub own_address: IpAddr,
    /// The prefix length of that address.
    pub own_prefix: u8,
    /// The other servers.
    pub others: Vec<Server>,
    /// [`SlotTable::shared_slots`](kube_vip_common::spread::SlotTable::shared_slots)
    pub shared: Slots,
    /// This node's service works, so it serves all programs on this node, and clients on other
    /// interfaces. Otherwise their packets go to the holder.
    pub has_service: bool,
}

/// Where packets of one IP version have what the rules need.
pub(crate) struct PacketLayout {
    pub family: u8,
    pub hop_limit: u32,
    /// Offsets of the addresses, and their length.
    pub source: u32,
    pub destination: u32,
    pub len: u32,
    /// The protocol ICMP.
    pub icmp: u8,
    /// Type and code of messages that a packet was too big.
    too_big: [u8; 2],
    /// Offsets in such a message: protocol and source port of the packet.
    inner: [u32; 2],
}

impl PacketLayout {
    pub fn of(address: IpAddr) -> &'static Self {
        const IPV4: PacketLayout = PacketLayout {
            family: NFPROTO_IPV4,
            hop_limit: 8,
            source: 12,
            destination: 16,
            len: 4,
            icmp: 1,
            too_big: [3, 4],
            inner: [17, 28],
        };
        const IPV6: PacketLayout = PacketLayout {
            family: NFPROTO_IPV6,
            hop_limit: 7,
            source: 8,
            destination: 24,
            len: 16,
            icmp: 58,
            too_big: [2, 0],
            inner: [14, 48],
        };
        if address.is_ipv4() { &IPV4 } else { &IPV6 }
    }
}

/// A part of a rule. Conditions skip the rest of the rule if they don't apply.
#[derive(Clone, Copy)]
enum Step {
    // Conditions:
    Always,
    ToAddress,
    ToOtherAddress,
    /// The destination is in the network of this node's own address.
    ToNeighbour,
    /// The client has connected to the address, whatever has replaced it since.
    WasToAddress,
    /// A reply to a program on this node that has the address as its source.
    ReplyToAddress,
    ToPorts,
    ToOtherPorts,
    /// A message that a packet was too big.
    TooBig,
    /// That packet came from this port.
    InnerPort(SpreadPort),
    Probe,
    /// It has arrived from the address's network, or not.
    FromNetwork(bool),
    HopLimit(u8),
    /// The hop limit is a mark, and at most this one.
    Marked(u8),
    Tcp,
    TcpFlag(u8),
    InSlots(Slots),
    State(u32),
    /// Counts how often this segment has arrived, and requires more than [`MAX_UNANSWERED`].
    Unanswered,
    // Actions:
    SetHopLimit(u8),
    SetDestination(IpAddr),
    /// Takes the packet out of `LocalRedirect`'s zone, which only applies on the holder.
    UseMainZone,
    DontTrack,
    /// Sends a copy to a neighbour, or to its destination.
    Send(Option<IpAddr>),
    /// Changes the destination of the whole connection.
    Redirect(IpAddr),
    Goto(&'static str),
    Accept,
    Drop,
}

/// NFT_CMP_*
const EQUAL: u32 = 0;
const NOT_EQUAL: u32 = 1;
const AT_MOST: u32 = 3;
const ABOVE: u32 = 4;
const AT_LEAST: u32 = 5;

struct RuleWriter<'a> {
    b: &'a mut NetlinkBatch,
    table: (u8, &'a str),
    rules: &'a SpreadRules,
    layout: &'static PacketLayout,
    chain: &'static str,
    /// Identifies the newest set within the transaction.
    set_id: u32,
}

impl SpreadRules {
    /// Creates the table, or replaces its rules.
    ///
    /// With `must_replace`, it replaces the whole table. That repairs any content, but a packet can
    /// miss both the old chains and the new ones.
    pub fn add_table(&self, b: &mut NetlinkBatch, must_replace: bool) {
        let (layout, name) = (PacketLayout::of(self.address), spread_table_name(self.address));
        let table = (layout.family, name.as_str());
        if must_replace {
            b.replace_table(table);
        }
        b.add_nft_message(table, NftRequest::NewTable, 0, |_| {});
        b.add_nft_message(table, NftRequest::DelRule, 0, |_| {}); // all of them
        let mut writer = RuleWriter { b, table, rules: self, layout, chain: "", set_id: 0 };
        writer.add_chains_and_sets();
        writer.add_passing_rules();
        writer.add_receiving_rules();
        if !self.spread.is_service {
            writer.add_redirect_rules();
        }
    }
}

/// Deletes the table of an address. Fails with ENOENT if there is none.
pub fn delete_spread_table(b: &mut NetlinkBatch, address: IpAddr) {
    let (family, name) = (PacketLayout::of(address).family, spread_table_name(address));
    b.add_nft_message((family, &name), NftRequest::DelTable, 0, |_| {});
}

/// Returns the name of the table of an address.
pub fn spread_table_name(address: IpAddr) -> String {
    super::table_name(address) + SPREAD_SUFFIX
}

use Step::*;

impl RuleWriter<'_> {
    fn add_chains_and_sets(&mut self) {
        let (table, len) = (self.table, self.layout.len);
        let count = match len {
            _ if self.rules.spread.is_service => 4,
            4 => 8,
            _ => CHAINS.len(),
        };
        for (chain, kind, hook, priority) in &CHAINS[..count] {
            self.b.add_chain(table, (chain, kind), (*hook, *priority));
        }
        for chain in ["client", "shared", "too_big"] {
            self.b.add_nft_message(table, NftRequest::NewChain, CREATE, |b| b.add_text(3, chain));
        }
        // NFTA_SET_FLAGS: TIMEOUT and EVAL; KEY_TYPE: the address, inet_service and mark; KEY_LEN
        let key_type = ((if len == 4 { 7 } else { 8 }) << 6 | 13) << 6 | 19;
        self.add_set("unanswered", &[(3, 0x30), (4, key_type), (5, len + 8)]);
        let ports = self.rules.spread.ports.iter().map(|port| {
            let [high, low] = port.port.to_be_bytes();
            vec![port_protocol(port), 0, 0, 0, high, low, 0, 0]
        });
        self.fill_set("ports", 12 << 6 | 13, 8, &mut { ports }); // inet_proto and inet_service
        let names = self.rules.interfaces.iter().map(|name| name.as_bytes().to_vec());
        self.fill_set(NETWORK_SET, 41, 16, &mut { names }); // ifname
    }

    fn add_passing_rules(&mut self) {
        let SpreadRules { spread, others, shared, .. } = self.rules;
        self.chain = "arriving";
        let back = SetHopLimit(RETURNED_PROBE + 1);
        self.rule(&[Probe, HopLimit(FOR_OWNER), FromNetwork(true), ToNeighbour, back, Send(None)]);
        self.rule(&[Probe, Drop]);
        self.rule(&[ToOtherAddress, Accept]);
        self.rule(&[ToPorts, Goto("client")]);
        for port in &spread.ports {
            self.rule(&[TooBig, InnerPort(*port), Goto("too_big")]);
        }
        for chain in ["client", "too_big"] {
            self.chain = chain;
            self.rule(&[UseMainZone, Marked(FOR_OWNER), Accept]);
            self.rule(&[FromNetwork(false), Accept]);
        }
        for server in others {
            self.rule(&[SetHopLimit(COPY + 1), Send(Some(server.address))]);
        }

        self.chain = "client";
        self.rule(&[Tcp, InSlots(*shared), Goto("shared")]);
        for Server { address, owned, .. } in others {
            self.rule(&[InSlots(*owned), SetHopLimit(FOR_OWNER + 1), Send(Some(*address)), Drop]);
        }

        // The others need a copy of the first packet, too. It ends what their connection tracking
        // remembers of an earlier connection with the same ports.
        self.chain = "shared";
        self.rule(&[SetHopLimit(COPY + 1)]);
        for server in others {
            self.rule(&[InSlots(server.copied()), Send(Some(server.address))]);
        }
        self.rule(&[TcpFlag(SYN), SetHopLimit(FOR_OWNER + 1)]);
        let mut own = *shared;
        for server in others {
            self.rule(&[InSlots(server.owned & shared), Send(Some(server.address))]);
            own &= !server.owned;
        }
        self.rule(&[TcpFlag(SYN), InSlots(own), Accept]);
        self.rule(&[SetHopLimit(COPY)]);

        self.chain = "leaving";
        self.rule(&[Probe, DontTrack]);
    }

    fn add_receiving_rules(&mut self) {
        self.chain = "checked";
        self.rule(&[ToOtherAddress, Accept]);
        self.rule(&[ToOtherPorts, Accept]);
        self.rule(&[State(INVALID), Drop]);
        self.rule(&[State(NEW), Marked(COPY), TcpFlag(PSH), Unanswered, Accept]);
        self.rule(&[State(NEW), Marked(COPY), Drop]);

        // This node may have fewer ports than the one that has passed the packet on.
        self.chain = "forwarded";
        self.rule(&[ToOtherAddress, Accept]);
        self.rule(&[FromNetwork(false), Accept]);
        self.rule(&[ToPorts, Drop]);
        self.rule(&[Marked(FOR_OWNER), Drop]);
    }

    /// NAT only looks at the first packet of a connection. Rules that publish ports on this node's own
    /// address see that packet between `own` and `served`.
    fn add_redirect_rules(&mut self) {
        let SpreadRules { address, own_address, has_service, .. } = *self.rules;
        let from = if has_service { Always } else { FromNetwork(true) };
        let chains = [("own", "served"), ("own_out", "served_out")];
        for (first, second) in chains.into_iter().take(1 + usize::from(has_service)) {
            self.chain = first;
            self.rule(&[ToAddress, ToPorts, from, SetDestination(own_address)]);
            // With IPv6, the kernel's own checksum of the packet is wrong until the address is back.
            self.chain = second;
            self.rule(&[
                WasToAddress,
                ToPorts,
                from,
                SetDestination(address),
                Redirect(own_address),
            ]);
        }
        // With IPv6, programs on the holder have the address as their source (RFC 6724, rule 1). After
        // a move, the replies would go to the next holder.
        if address.is_ipv6() {
            self.chain = "replying";
            self.rule(&[ToAddress, ReplyToAddress, SetDestination(own_address)]);
            self.chain = "replied";
            self.rule(&[ReplyToAddress, SetDestination(address)]);
        }
    }

    fn add_set(&mut self, name: &str, attributes: &[(u16, u32)]) {
        self.set_id += 1;
        self.b.add_nft_message(self.table, NftRequest::NewSet, CREATE, |b| {
            b.add_text(2, name); // NFTA_SET_NAME, ID
            b.add_u32(10, self.set_id);
            b.add_numbers(attributes);
            if [SLOT_SET, NETWORK_SET].contains(&name) {
                // NFTA_SET_USERDATA tells nft(8) that the keys are in host byte order.
                b.add_bytes(13, &[&[0, 4], &1u32.to_ne_bytes()[..]].concat());
            }
        });
    }

    /// Creates a set, or replaces its elements. `kind` is nft(8)'s number for their type.
    fn fill_set(
        &mut self,
        set: &str,
        kind: u32,
        len: u32,
        keys: &mut dyn Iterator<Item = Vec<u8>>,
    ) {
        if set == SLOT_SET {
            self.add_set(set, &[(3, 3), (4, kind), (5, len)]); // NFT_SET_ANONYMOUS and CONSTANT
        } else {
            self.add_set(set, &[(3, 0), (4, kind), (5, len)]);
            self.b.add_nft_message(self.table, NftRequest::DelElement, 0, |b| b.add_text(2, set));
        }
        self.b.add_nft_message(self.table, NftRequest::NewElement, CREATE, |b| {
            b.add_text(2, set); // NFTA_SET_ELEM_LIST_SET, SET_ID, ELEMENTS
            b.add_u32(4, self.set_id);
            b.add_nested(3, |b| {
                for mut key in keys {
                    key.resize(len as usize, 0);
                    b.add_list_element(|b| b.add_value(1, &key));
                }
            });
        });
    }

    /// Adds a rule to the current chain, unless it is for no slots.
    fn rule(&mut self, steps: &[Step]) {
        for step in steps {
            let InSlots(slots) = *step else { continue };
            if slots == 0 {
                return;
            }
            let keys = (0..SLOT_COUNT).filter(|slot| slots >> slot & 1 == 1);
            self.fill_set(SLOT_SET, 4, 4, &mut keys.map(|slot| slot.to_ne_bytes().to_vec())); // integer
        }
        let (rules, set_id) = (self.rules, self.set_id);
        let add_all = |b: &mut _| steps.iter().for_each(|step| step.add(b, rules, set_id));
        self.b.add_rule(self.table, self.chain, add_all);
    }
}

/// The kernel gives each such set a number, and deletes it together with its rule.
const SLOT_SET: &str = "__set%d";
const NETWORK_SET: &str = "network";

impl Step {
    fn add(self, b: &mut NetlinkBatch, rules: &SpreadRules, set_id: u32) {
        let layout = PacketLayout::of(rules.address);
        let PacketLayout { source, destination, len, .. } = *layout;
        let address = &address_bytes(rules.address).0[..len as usize];
        let (network, transport) = (PacketHeader::Network, PacketHeader::Transport);
        let load_client = |b: &mut NetlinkBatch| {
            b.load_payload(network, source, len);
            b.load_payload_into(FIRST_WORD + len / 4, transport, 0, 2);
        };
        let load_address = |b: &mut NetlinkBatch, address| {
            b.load_value(&address_bytes(address).0[..len as usize]);
        };
        match self {
            Always => {}
            ToAddress | ToOtherAddress => {
                b.load_payload(network, destination, len);
                b.compare_register(if let ToAddress = self { EQUAL } else { NOT_EQUAL }, address);
            }
            ToNeighbour => {
                // DHCPv6 gives addresses without the prefix of their network.
                let prefix = u32::from(rules.own_prefix).min(64);
                let own = u128::from_be_bytes(address_bytes(rules.own_address).0);
                let host_bits = u128::MAX >> prefix;
                for (operator, end) in [(AT_LEAST, own & !host_bits), (AT_MOST, own | host_bits)] {
                    b.load_payload(network, destination, len);
                    b.compare_register(operator, &end.to_be_bytes()[..len as usize]);
                }
            }
            WasToAddress => {
                load_conntrack_address(b, ConntrackAddress::Requested, len);
                b.match_register(address);
            }
            ReplyToAddress => {
                load_conntrack(b, CT_DIRECTION, None);
                b.match_register(&[1]);
                for end in [ConntrackAddress::Client, ConntrackAddress::Requested] {
                    load_conntrack_address(b, end, len);
                    b.match_register(address);
                }
                b.load_meta(PacketMeta::L4Proto);
                b.load_payload_into(FIRST_WORD + 1, transport, 0, 2);
                b.match_set("ports", true);
            }
            ToPorts | ToOtherPorts => {
                b.load_meta(PacketMeta::L4Proto);
                b.load_payload_into(FIRST_WORD + 1, transport, 2, 2);
                b.match_set("ports", matches!(self, ToPorts));
            }
            TooBig => {
                b.match_meta(PacketMeta::L4Proto, &[layout.icmp]);
                b.match_payload(transport, 0, &layout.too_big);
            }
            InnerPort(port) => {
                b.match_payload(transport, layout.inner[0], &[port_protocol(&port)]);
                b.match_payload(transport, layout.inner[1], &port.port.to_be_bytes());
            }
            Probe => {
                b.match_payload(network, source, address);
                match_probe(b, layout);
            }
            FromNetwork(is_from) => {
                b.load_meta(PacketMeta::InputInterfaceName);
                b.match_set(NETWORK_SET, is_from);
            }
            HopLimit(value) => b.match_payload(network, layout.hop_limit, &[value]),
            Marked(max) => {
                for (operator, value) in [(ABOVE, MAX_USUAL_LIMIT), (AT_MOST, max)] {
                    b.load_payload(network, layout.hop_limit, 1);
                    b.compare_register(operator, &[value]);
                }
            }
            Tcp => b.match_meta(PacketMeta::L4Proto, &[TCP_PROTOCOL]),
            TcpFlag(flag) => {
                b.match_meta(PacketMeta::L4Proto, &[TCP_PROTOCOL]);
                b.load_payload(transport, 13, 1);
                match_any_bit(b, &[flag]);
            }
            State(state) => {
                load_conntrack(b, CT_STATE, None);
                match_any_bit(b, &state.to_ne_bytes());
            }
            InSlots(_) => {
                load_client(b);
                b.add_expression("hash", |b| {
                    // NFTA_HASH_SREG, DREG, LEN, MODULUS, SEED
                    b.add_numbers(&[(1, VALUE_REGISTER), (2, VALUE_REGISTER), (3, len + 4)]);
                    b.add_numbers(&[(4, SLOT_COUNT), (5, HASH_SEED)]);
                });
                b.add_expression("lookup", |b| {
                    b.add_text(1, SLOT_SET); // NFTA_LOOKUP_SET, SREG, SET_ID
                    b.add_numbers(&[(2, VALUE_REGISTER), (4, set_id)]);
                });
            }
            Unanswered => {
                // nft(8) can't read a set with a sequence number, so that becomes the packet's mark.
                let (mark, register) = (PacketMeta::Mark as u32, FIRST_WORD + len / 4 + 1);
                let set_mark = |b: &mut NetlinkBatch| {
                    b.add_expression("meta", |b| b.add_numbers(&[(2, mark), (3, VALUE_REGISTER)]))
                };
                b.load_payload(transport, 4, 4);
                set_mark(b);
                load_client(b);
                b.add_expression("meta", |b| b.add_numbers(&[(1, register), (2, mark)]));
                b.add_expression("dynset", |b| {
                    b.add_text(1, "unanswered"); // NFTA_DYNSET_SET_NAME, OP: update, SREG_KEY, TIMEOUT
                    b.add_numbers(&[(3, 1), (4, VALUE_REGISTER)]);
                    b.add_u64(6, UNANSWERED_TIMEOUT_MS);
                    b.add_nested(7, |b| {
                        b.add_text(1, "limit"); // NFTA_DYNSET_EXPR
                        b.add_nested(2, |b| {
                            b.add_u64(1, 1); // NFTA_LIMIT_RATE, UNIT: an hour, BURST, FLAGS: over
                            b.add_u64(2, 3600);
                            b.add_numbers(&[(3, MAX_UNANSWERED), (5, 1)]);
                        });
                    });
                });
                b.load_value(&[0; 4]);
                set_mark(b);
            }
            SetHopLimit(value) => {
                b.load_value(&[value]);
                b.add_expression("payload", |b| {
                    // NFTA_PAYLOAD_BASE, OFFSET, LEN, SREG; for IPv4 CSUM_TYPE, CSUM_OFFSET
                    let offset = layout.hop_limit;
                    b.add_numbers(&[(2, network as u32), (3, offset), (4, 1), (5, VALUE_REGISTER)]);
                    b.add_numbers(if len == 4 { &[(6, 1), (7, 10)] } else { &[] });
                });
            }
            SetDestination(address) => {
                load_address(b, address);
                store_address(b, destination, len);
            }
            UseMainZone => set_conntrack_zone(b, 0),
            DontTrack => b.add_expression("notrack", |_| {}),
            Send(neighbour) => {
                match neighbour {
                    Some(address) => load_address(b, address),
                    None => b.load_payload(network, destination, len),
                }
                b.add_expression("dup", |b| b.add_u32(1, VALUE_REGISTER)); // NFTA_DUP_SREG_ADDR
            }
            Redirect(address) => {
                load_address(b, address);
                redirect_to_register(b, layout.family);
            }
            Goto(chain) => b.goto_chain(chain),
            Accept => b.accept_packet(),
            Drop => b.drop_packet(),
        }
    }
}

/// Replaces an address of the packet with the register's value, and updates its checksums.
fn store_address(b: &mut NetlinkBatch, offset: u32, len: u32) {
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

pub(super) fn port_protocol(port: &SpreadPort) -> u8 {
    if port.is_udp { UDP_PROTOCOL } else { TCP_PROTOCOL }
}

/// Skips the rest of the rule unless the packet looks like a probe.
pub(super) fn match_probe(b: &mut NetlinkBatch, layout: &PacketLayout) {
    b.match_meta(PacketMeta::L4Proto, &[layout.icmp]);
    // In these pieces, nft(8) prints it so that it can read it again.
    b.match_payload(PacketHeader::Transport, 0, &[if layout.len == 4 { 8 } else { 128 }]);
    b.match_payload(PacketHeader::Transport, 4, &PROBE_MAGIC[..2]);
    b.match_payload(PacketHeader::Transport, 6, &PROBE_MAGIC[2..]);
}

/// Skips the rest of the rule unless the register has one of these bits, in at most four bytes.
fn match_any_bit(b: &mut NetlinkBatch, bits: &[u8]) {
    let zero = &[0; 4][..bits.len()];
    b.add_expression("bitwise", |b| {
        // NFTA_BITWISE_SREG, DREG, LEN, MASK, XOR
        b.add_numbers(&[(1, VALUE_REGISTER), (2, VALUE_REGISTER), (3, bits.len() as u32)]);
        b.add_value(4, bits);
        b.add_value(5, zero);
    });
    b.compare_register(NOT_EQUAL, zero);
}

#[cfg(test)]
mod tests {
    use super::*;
    use kube_vip_common::spread::{ALL_SLOTS, MAX_SERVERS, MAX_SPREAD_PORTS};

    #[test]
    fn the_largest_table_fits_into_a_transaction() {
        let address: IpAddr = [0xfd; 16].into();
        let server = |n: usize| {
            let (node, owned) =
                (kube_vip_holds::NodeId::new("n1").expect("a valid name"), 7 << (3 * n));
            let former = ALL_SLOTS & !owned;
            Server { node, address, weight: 1, is_reachable: true, owned, next: 0, former }
        };
        let ports = vec![SpreadPort { port: 443, is_udp: true }; MAX_SPREAD_PORTS];
        let rules = SpreadRules {
            address,
            spread: SpreadPorts { ports, is_service: false },
            interfaces: vec!["fifteen-letters".into(); 8],
            own_address: address,
            own_prefix: 64,
            others: (0..MAX_SERVERS).map(server).collect(),
            shared: ALL_SLOTS,
            has_service: true,
        };
        let mut batch = NetlinkBatch::new(SPREAD_BATCH_BYTES);
        batch.build_transaction(|b| rules.add_table(b, true));
        let len = batch.as_bytes().expect("it fits").len();
        assert!(len > SPREAD_BATCH_BYTES / 2, "{len} bytes need a smaller buffer");
    }
}
