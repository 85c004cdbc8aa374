//! Encodes the requests that create the fence's tables and set its deadlines.

use super::nft_messages::{
    LOOPBACK_INDEX, NF_INET_POST_ROUTING, NF_INET_PRE_ROUTING, NFPROTO_ARP, NFPROTO_INET,
    NFPROTO_IPV4, NFPROTO_IPV6, NftRequest, PacketHeader, PacketMeta, VALUE_REGISTER,
};
use super::spread::{PacketLayout, SPREAD_SUFFIX, match_probe, port_protocol};
use crate::decisions::{FenceDeadline, FenceTime};
use crate::frames::{
    RENEWAL_ARP_OPERATIONS, RENEWAL_ARP_TOKEN_OFFSET, RENEWAL_IP_PROTOCOLS, RenewalToken,
};
use crate::netlink::{NLM_F_CREATE as CREATE, NLM_F_EXCL as EXCL, NetlinkBatch};
use crate::route_messages::address_bytes;
use kube_vip_common::spread::SpreadPort;
use kube_vip_sys::clock::Instant;
use std::net::IpAddr;
use std::time::Duration;

/// Before all other chains of the hook, so that no other program sees dropped packets.
const FIRST_PRIORITY: i32 = -500;
/// After all other chains, which may still change the source address.
const LAST_PRIORITY: i32 = 500;
const NF_ARP_IN: u32 = 0;
const NF_ARP_OUT: u32 = 1;

/// Minimum timeout of an element. With the kernel's coarsest tick (100 Hz), a shorter one could be
/// rounded to 0, which means no timeout.
pub const MIN_FENCE_TIMEOUT_MS: u64 = 10;

/// The list of elements in a message can be 64 KiB long. One element has up to 52 bytes.
pub(super) const MAX_ELEMENTS_PER_MESSAGE: usize = 1000;

/// Prefix of the names of all our tables.
pub const TABLE_NAME_PREFIX: &str = "kube-vip_";
/// Follows the name of the tables that exist while connections are reset.
pub const RESETS_SUFFIX: &str = "_resets";

/// An address that the kernel blocks after a deadline.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FencedAddress {
    pub address: IpAddr,
    pub deadline: FenceDeadline,
}

/// The deadline that the kernel has for an address, and the next one. `None`: it is never blocked.
#[derive(Clone, Copy, Debug)]
pub struct FenceChange {
    pub address: IpAddr,
    pub old: Option<FenceDeadline>,
    pub new: Option<FenceDeadline>,
}

/// Gets an address before and after a change. Returns an element of a set, with its timeout in ms.
type ElementChoice<'a> =
    &'a dyn Fn(Option<FencedAddress>, Option<FencedAddress>) -> Option<(IpAddr, Option<u64>)>;

/// Returns the timeout in whole milliseconds, or 0 if it would be too short.
fn remaining_ms(until: Instant, now: Instant) -> u64 {
    let remaining = timeout_ms(until - now);
    if remaining < MIN_FENCE_TIMEOUT_MS { 0 } else { remaining }
}

fn timeout_ms(timeout: Duration) -> u64 {
    u64::try_from(timeout.as_millis()).unwrap_or(u64::MAX)
}

/// The set that is empty when the keeper has not renewed the common deadline in time.
const ALIVE_SET: &str = "alive";
/// The tables and the protocols in their set `alive`, by Ethernet type.
pub(super) const ALIVE_PROTOCOLS: [(u8, [u8; 2]); 3] =
    [(NFPROTO_ARP, [0x08, 0x06]), (NFPROTO_INET, [0x08, 0]), (NFPROTO_INET, [0x86, 0xdd])];

/// The two sets for addresses of one length in one table.
#[derive(Clone, Copy, Debug)]
struct AddressSets {
    /// The family of the table: NFPROTO_*.
    table: u8,
    guarded: &'static str,
    held: &'static str,
    /// nft(8)'s number for the type of the addresses (ipv4_addr or ipv6_addr), and their length.
    key_type: (u32, u32),
}

const ARP_SETS: AddressSets =
    AddressSets { table: NFPROTO_ARP, guarded: "guarded", held: "held", key_type: (7, 4) };
const IPV4_SETS: AddressSets =
    AddressSets { table: NFPROTO_INET, guarded: "guarded4", held: "held4", key_type: (7, 4) };
const IPV6_SETS: AddressSets =
    AddressSets { table: NFPROTO_INET, guarded: "guarded6", held: "held6", key_type: (8, 16) };

impl FencedAddress {
    /// Returns the address and the time that is left in milliseconds, or `None` if there is none.
    /// With the common deadline, the element has no time of its own.
    fn held_element(&self, now: Instant) -> Option<(IpAddr, Option<u64>)> {
        let remaining = match self.deadline.until {
            FenceTime::Common => None,
            FenceTime::At(until) => Some(remaining_ms(until, now)),
        };
        (remaining != Some(0)).then_some((self.address, remaining))
    }
}

impl AddressSets {
    const ALL: [Self; 3] = [ARP_SETS, IPV4_SETS, IPV6_SETS];

    fn has_family(&self, address: IpAddr) -> bool {
        (self.key_type.1 == 4) == address.is_ipv4()
    }

    fn contains(&self, guard: &FencedAddress) -> bool {
        self.has_family(guard.address) && (self.table == NFPROTO_ARP || !guard.deadline.only_arp)
    }
}

/// The tables of one keeper.
#[derive(Clone, Copy, Debug)]
pub struct FenceTable<'a> {
    name: &'a str,
    token: RenewalToken,
    common_timeouts: [Duration; 2],
    /// The kernel allows rules that change packets.
    can_change_packets: bool,
}

impl<'a> FenceTable<'a> {
    /// `name` is the [`table_name`] of an address that this keeper has locked. Only frames with
    /// `token` renew the common deadline. `common_timeouts` is how long after a renewal it ends, for
    /// each kind of frames.
    pub fn new(name: &'a str, token: RenewalToken, common_timeouts: [Duration; 2]) -> Self {
        Self { name, token, common_timeouts, can_change_packets: true }
    }

    /// Leaves out rules that change packets. The kernel refuses them in containers with their own
    /// users.
    pub fn without_packet_changes(self) -> Self {
        Self { can_change_packets: false, ..self }
    }

    /// Returns the maximum length of a transaction with this number of addresses and open ports. A test
    /// verifies it.
    pub fn max_batch_bytes(addresses: usize, open_ports: usize) -> usize {
        10752 + 132 * addresses + 2048 * open_ports
    }

    /// Creates the tables without addresses. Replaces existing tables with the same name.
    pub fn add_tables(&self, b: &mut NetlinkBatch, open_ports: &[(IpAddr, SpreadPort)]) {
        for family in [NFPROTO_ARP, NFPROTO_INET] {
            b.replace_table((family, self.name));
            self.add_alive_set(b, family);
        }
        for sets in &AddressSets::ALL {
            self.add_set(b, sets, sets.guarded, false);
            self.add_set(b, sets, sets.held, true);
        }
        self.add_chain(b, NFPROTO_ARP, "renewing", (NF_ARP_IN, FIRST_PRIORITY));
        self.add_renewal_rules(b, NFPROTO_ARP, "renewing");
        self.add_chain(b, NFPROTO_ARP, "leaving", (NF_ARP_OUT, FIRST_PRIORITY));
        self.add_drop_rules(b, NFPROTO_ARP, "leaving", &[(&ARP_SETS, 14)], &[]); // sender
        self.add_chain(b, NFPROTO_INET, "arriving", (NF_INET_PRE_ROUTING, FIRST_PRIORITY));
        self.add_renewal_rules(b, NFPROTO_INET, "arriving");
        let destinations = [(&IPV4_SETS, 16), (&IPV6_SETS, 24)];
        self.add_drop_rules(b, NFPROTO_INET, "arriving", &destinations, open_ports);
        self.add_chain(b, NFPROTO_INET, "leaving", (NF_INET_POST_ROUTING, LAST_PRIORITY));
        let sources = [(&IPV4_SETS, 12), (&IPV6_SETS, 8)];
        self.add_drop_rules(b, NFPROTO_INET, "leaving", &sources, open_ports);
    }

    /// Adds the guarded addresses and their deadlines to new tables.
    pub fn add_elements(
        &self,
        b: &mut NetlinkBatch,
        guards: impl Iterator<Item = FencedAddress> + Clone,
        now: Instant,
    ) {
        let add = (NftRequest::NewElement, CREATE | EXCL);
        for sets in &AddressSets::ALL {
            let own = guards.clone().filter(|guard| sets.contains(guard));
            let guarded = own.clone().map(|guard| (guard.address, None));
            self.send_elements(b, add, sets.table, sets.guarded, guarded);
            let held = own.filter_map(|guard| guard.held_element(now));
            self.send_elements(b, add, sets.table, sets.held, held);
        }
    }

    /// Changes the deadlines of some addresses, and leaves the others as they are.
    ///
    /// Touches as few elements as possible, because the kernel sends an event for each.
    pub fn change_elements(
        &self,
        b: &mut NetlinkBatch,
        changes: impl Iterator<Item = FenceChange> + Clone,
        now: Instant,
    ) {
        // Adds nothing. Kernels before 6.10 don't answer a transaction without a request.
        b.add_nft_message((NFPROTO_ARP, self.name), NftRequest::NewElement, CREATE, |b| {
            b.add_text(2, ALIVE_SET); // NFTA_SET_ELEM_LIST_SET, ELEMENTS
            b.add_nested(3, |_| {});
        });
        for sets in &AddressSets::ALL {
            let mut send = |request, set, choose: ElementChoice| {
                let elements = changes.clone().filter_map(|FenceChange { address, old, new }| {
                    let guard = |deadline| FencedAddress { address, deadline };
                    let own =
                        |deadline: Option<_>| deadline.map(guard).filter(|g| sets.contains(g));
                    choose(own(old), own(new))
                });
                self.send_elements(b, request, sets.table, set, elements);
            };
            let (add, delete) = ((NftRequest::NewElement, CREATE), (NftRequest::DelElement, 0));
            let add_new = (NftRequest::NewElement, CREATE | EXCL);
            send(delete, sets.guarded, &|old, new| {
                Some((old.filter(|_| new.is_none())?.address, None))
            });
            send(add, sets.guarded, &|old, new| {
                Some((new.filter(|_| old.is_none())?.address, None))
            });
            let was_held = |old: Option<FencedAddress>| {
                old.filter(|old| old.deadline.until != FenceTime::At(Instant::default()))
            };
            // The kernel may already have removed an element at the end of its time. Deleting it
            // would then be an error, so it is added first.
            send(add, sets.held, &|old, _| {
                let timed = was_held(old).filter(|old| old.deadline.until != FenceTime::Common);
                Some((timed?.address, None))
            });
            send(delete, sets.held, &|old, _| Some((was_held(old)?.address, None)));
            send(add_new, sets.held, &|_, new| new?.held_element(now));
        }
    }

    /// Starts the common deadline for the longer time, whether or not the old one has passed.
    ///
    /// With a shorter timeout, a later renewal would exceed it, and nft(8) refuses to load that.
    pub fn start_common_deadline(&self, b: &mut NetlinkBatch) {
        for family in [NFPROTO_ARP, NFPROTO_INET] {
            let table = (family, self.name);
            b.add_nft_message(table, NftRequest::DelElement, 0, |b| b.add_text(2, ALIVE_SET));
            b.add_nft_message(table, NftRequest::NewElement, CREATE | EXCL, |b| {
                b.add_text(2, ALIVE_SET); // NFTA_SET_ELEM_LIST_SET, ELEMENTS
                b.add_nested(3, |b| {
                    let protocols = ALIVE_PROTOCOLS.iter().filter(|(table, _)| *table == family);
                    for (_, protocol) in protocols {
                        add_element(b, protocol, Some(timeout_ms(self.common_timeouts[0])));
                    }
                });
            });
        }
    }

    /// Encodes a request for when the common deadline of a protocol ends.
    pub fn add_deadline_request(&self, b: &mut NetlinkBatch, (family, protocol): (u8, [u8; 2])) {
        b.add_nft_message((family, self.name), NftRequest::GetElement, 0, |b| {
            b.add_text(2, ALIVE_SET); // NFTA_SET_ELEM_LIST_SET, ELEMENTS
            b.add_nested(3, |b| b.add_list_element(|b| b.add_value(1, &protocol)));
        });
    }

    fn add_alive_set(&self, b: &mut NetlinkBatch, family: u8) {
        b.add_nft_message((family, self.name), NftRequest::NewSet, CREATE, |b| {
            b.add_text(2, ALIVE_SET); // NFTA_SET_NAME, FLAGS, KEY_TYPE, KEY_LEN, ID
            b.add_numbers(&[(3, 0x10 | 0x20), (4, 10), (5, 2), (10, 2)]); // NFT_SET_TIMEOUT, EVAL; ether_type
            b.add_nested(9, |b| b.add_u32(1, 16)); // NFTA_SET_DESC_SIZE
        });
    }

    fn add_set(&self, b: &mut NetlinkBatch, sets: &AddressSets, name: &str, timeout: bool) {
        b.add_nft_message((sets.table, self.name), NftRequest::NewSet, CREATE, |b| {
            b.add_text(2, name); // NFTA_SET_NAME, FLAGS, KEY_TYPE, KEY_LEN, ID
            b.add_u32(3, if timeout { 0x10 } else { 0 }); // NFT_SET_TIMEOUT
            b.add_u32(4, sets.key_type.0);
            b.add_u32(5, sets.key_type.1);
            b.add_u32(10, 1);
        });
    }

    fn add_chain(&self, b: &mut NetlinkBatch, family: u8, name: &str, hook: (u32, i32)) {
        b.add_chain((family, self.name), (name, "filter"), hook);
    }

    fn add_rule(
        &self,
        b: &mut NetlinkBatch,
        family: u8,
        chain: &str,
        expressions: impl FnOnce(&mut NetlinkBatch),
    ) {
        b.add_rule((family, self.name), chain, expressions);
    }

    /// Adds the rules for [`build_renewals`](crate::frames::build_renewals): they move the
    /// common deadline, unless that has passed. Frames of other keepers go on to their tables.
    fn add_renewal_rules(&self, b: &mut NetlinkBatch, family: u8, chain: &str) {
        for (kind, timeout) in self.common_timeouts.into_iter().enumerate() {
            self.add_rule(b, family, chain, |b| {
                b.match_meta(PacketMeta::InputInterface, &LOOPBACK_INDEX.to_ne_bytes());
                if family == NFPROTO_ARP {
                    let operation = [0, RENEWAL_ARP_OPERATIONS[kind]];
                    b.match_payload(PacketHeader::Network, 6, &operation);
                    b.match_payload(PacketHeader::Network, RENEWAL_ARP_TOKEN_OFFSET, &self.token);
                } else {
                    b.match_meta(PacketMeta::L4Proto, &[RENEWAL_IP_PROTOCOLS[kind]]);
                    b.match_payload(PacketHeader::Transport, 0, &self.token);
                }
                b.load_meta(PacketMeta::Protocol);
                b.match_set(ALIVE_SET, true);
                b.add_expression("dynset", |b| {
                    b.add_text(1, ALIVE_SET); // NFTA_DYNSET_SET_NAME, OP: update, SREG_KEY, TIMEOUT
                    b.add_u32(3, 1);
                    b.add_u32(4, VALUE_REGISTER);
                    b.add_u64(6, timeout_ms(timeout));
                });
                b.drop_packet();
            });
        }
    }

    /// Adds the rules that drop packets with a guarded address after its deadline, or after the
    /// common one. For each kind of addresses, `addresses` has their offset in the packet.
    fn add_drop_rules(
        &self,
        b: &mut NetlinkBatch,
        family: u8,
        chain: &str,
        addresses: &[(&AddressSets, u32)],
        open_ports: &[(IpAddr, SpreadPort)],
    ) {
        let load_address = |b: &mut NetlinkBatch, sets: &AddressSets, offset: u32| {
            if family == NFPROTO_INET {
                let is_ipv4 = sets.key_type.1 == 4;
                let version = if is_ipv4 { NFPROTO_IPV4 } else { NFPROTO_IPV6 };
                b.match_meta(PacketMeta::Family, &[version]);
            }
            b.load_payload(PacketHeader::Network, offset, sets.key_type.1);
        };
        for (sets, offset) in addresses {
            // First, because this is the end for most packets.
            self.add_rule(b, family, chain, |b| {
                load_address(b, sets, *offset);
                b.match_set(sets.guarded, false);
                b.accept_packet();
            });
        }
        for (sets, offset) in addresses {
            self.add_rule(b, family, chain, |b| {
                load_address(b, sets, *offset);
                b.match_set(sets.held, true);
                b.load_meta(PacketMeta::Protocol);
                b.match_set(ALIVE_SET, true);
                b.accept_packet();
            });
        }
        for (n, (address, port)) in open_ports.iter().enumerate() {
            let (sets, offset) = addresses[usize::from(address.is_ipv6())];
            let ((octets, len), layout) = (address_bytes(*address), PacketLayout::of(*address));
            let is_leaving = offset == layout.source;
            // The holder's probes are returned from the address, too.
            let is_first = n == 0 || open_ports[n - 1].0 != *address;
            for is_probe in [false, true].into_iter().take(1 + usize::from(is_leaving && is_first))
            {
                self.add_rule(b, family, chain, |b| {
                    load_address(b, sets, offset);
                    b.match_register(&octets[..len]);
                    if is_probe {
                        match_probe(b, layout);
                    } else {
                        let offset = if is_leaving { 0 } else { 2 };
                        b.match_meta(PacketMeta::L4Proto, &[port_protocol(port)]);
                        b.match_payload(PacketHeader::Transport, offset, &port.port.to_be_bytes());
                    }
                    b.accept_packet();
                });
            }
        }
        if family == NFPROTO_ARP && self.can_change_packets {
            self.add_anonymous_requests(b, chain);
        }
        self.add_rule(b, family, chain, NetlinkBatch::drop_packet);
    }

    /// Adds a rule that removes the address from requests for other hosts. If a copy of the address
    /// sends something, the kernel uses it as the sender of the request. The other host would believe
    /// that it is here, but it has to answer.
    fn add_anonymous_requests(&self, b: &mut NetlinkBatch, chain: &str) {
        self.add_rule(b, NFPROTO_ARP, chain, |b| {
            b.match_payload(PacketHeader::Network, 6, &[0, 1]); // ARP request
            b.load_value(&[0; 4]);
            b.store_payload(PacketHeader::Network, 14, 4); // the sender
            b.accept_packet();
        });
    }

    /// Adds or deletes elements of a set. `request` has its flags.
    fn send_elements(
        &self,
        b: &mut NetlinkBatch,
        request: (NftRequest, u16),
        family: u8,
        set: &str,
        elements: impl Iterator<Item = (IpAddr, Option<u64>)>,
    ) {
        let mut elements = elements.peekable();
        while elements.peek().is_some() {
            b.add_nft_message((family, self.name), request.0, request.1, |b| {
                b.add_text(2, set); // NFTA_SET_ELEM_LIST_SET, ELEMENTS
                b.add_nested(3, |b| {
                    for (address, timeout) in elements.by_ref().take(MAX_ELEMENTS_PER_MESSAGE) {
                        let (octets, len) = address_bytes(address);
                        add_element(b, &octets[..len], timeout);
                    }
                });
            });
        }
    }
}

fn add_element(b: &mut NetlinkBatch, key: &[u8], timeout: Option<u64>) {
    b.add_list_element(|b| {
        b.add_value(1, key); // NFTA_SET_ELEM_KEY, TIMEOUT
        if let Some(ms) = timeout {
            b.add_u64(4, ms);
        }
    });
}

/// Returns a unique name that nft(8) accepts, e.g. `kube-vip_10.0.0.9` or `kube-vip_fd00__9`.
pub fn table_name(address: IpAddr) -> String {
    format!("{TABLE_NAME_PREFIX}{address}").replace(':', "_")
}

/// Returns the address that a table is named after. Doesn't allocate memory.
pub fn table_address(name: &str) -> Option<IpAddr> {
    let name = name.strip_prefix(TABLE_NAME_PREFIX)?;
    let suffix = [RESETS_SUFFIX, SPREAD_SUFFIX].into_iter().find(|end| name.ends_with(end));
    let name = name.strip_suffix(suffix.unwrap_or_default()).unwrap_or(name);
    let mut text = [0; 39]; // the longest IPv6 address
    let text = text.get_mut(..name.len())?;
    text.copy_from_slice(name.as_bytes());
    text.iter_mut().filter(|byte| **byte == b'_').for_each(|byte| *byte = b':');
    std::str::from_utf8(text).ok()?.parse().ok()
}

#[cfg(test)]
mod tests;
