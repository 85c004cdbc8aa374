//! Encodes the requests that create the fence's tables and start its timers.

use super::nft_messages::{
    LOOPBACK_INDEX, NF_INET_POST_ROUTING, NF_INET_PRE_ROUTING, NFPROTO_ARP, NFPROTO_INET,
    NFPROTO_IPV4, NFPROTO_IPV6, NftRequest, PacketHeader, PacketMeta, VALUE_REGISTER,
};
use super::spread::{PacketLayout, SPREAD_SUFFIX, match_probe, port_protocol};
use crate::decisions::{FenceEntry, PerSource, RENEWAL_TIMEOUTS};
use crate::frames::{
    RENEWAL_ARP_OPERATION, RENEWAL_ARP_TOKEN_OFFSET, RENEWAL_IP_PROTOCOL, RenewalToken,
};
use crate::messages::HoldSource;
use crate::netlink::{NLM_F_CREATE as CREATE, NLM_F_EXCL as EXCL, NetlinkBatch};
use crate::route_messages::address_bytes;
use kube_vip_common::spread::SpreadPort;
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
const MIN_TIMEOUT: Duration = Duration::from_millis(10);

/// The list of elements in a message can be 64 KiB long. One element has up to 52 bytes.
pub(super) const MAX_ELEMENTS_PER_MESSAGE: usize = 1000;

/// Prefix of the names of all our tables.
pub const TABLE_NAME_PREFIX: &str = "kube-vip_";
/// Follows the name of the tables that exist while connections are reset.
pub const RESETS_SUFFIX: &str = "_resets";

/// The entry that the kernel has for an address, and the next one.
#[derive(Clone, Copy, Debug)]
pub struct FenceChange {
    pub address: IpAddr,
    pub old: Option<FenceEntry>,
    pub new: Option<FenceEntry>,
}

fn timeout_ms(timeout: Duration) -> u64 {
    u64::try_from(timeout.as_millis()).unwrap_or(u64::MAX)
}

/// The timer of each source: a set that is empty when the keeper has not renewed it in time.
const ALIVE_SETS: PerSource<&str> = ["alive", "alive_lease", "alive_services"];
/// The chain with a rule for each source and timeout.
const RENEWAL_CHAIN: &str = "renewals";
/// The tables and the protocols in their set `alive`, by Ethernet type.
pub(super) const ALIVE_PROTOCOLS: [(u8, [u8; 2]); 3] =
    [(NFPROTO_ARP, [0x08, 0x06]), (NFPROTO_INET, [0x08, 0]), (NFPROTO_INET, [0x86, 0xdd])];

/// The sets for addresses of one length in one table.
#[derive(Clone, Copy, Debug)]
struct AddressSets {
    /// The family of the table: NFPROTO_*.
    table: u8,
    guarded: &'static str,
    held: PerSource<&'static str>,
    /// nft(8)'s number for the type of the addresses (ipv4_addr or ipv6_addr), and their length.
    key_type: (u32, u32),
}

const ARP_SETS: AddressSets = AddressSets {
    table: NFPROTO_ARP,
    guarded: "guarded",
    held: ["held", "held_lease", "held_services"],
    key_type: (7, 4),
};
const IPV4_SETS: AddressSets = AddressSets {
    table: NFPROTO_INET,
    guarded: "guarded4",
    held: ["held4", "held4_lease", "held4_services"],
    key_type: (7, 4),
};
const IPV6_SETS: AddressSets = AddressSets {
    table: NFPROTO_INET,
    guarded: "guarded6",
    held: ["held6", "held6_lease", "held6_services"],
    key_type: (8, 16),
};

impl AddressSets {
    const ALL: [Self; 3] = [ARP_SETS, IPV4_SETS, IPV6_SETS];

    /// Returns the entry if it concerns these sets.
    fn own_entry(&self, address: IpAddr, entry: Option<FenceEntry>) -> Option<FenceEntry> {
        let has_family = (self.key_type.1 == 4) == address.is_ipv4();
        entry.filter(|entry| has_family && (self.table == NFPROTO_ARP || !entry.only_arp))
    }
}

/// The tables of one keeper.
#[derive(Clone, Debug)]
pub(super) struct FenceTable {
    /// The [`table_name`] of an address that this keeper has locked.
    pub(super) name: String,
    /// Only frames with this token renew a timer.
    pub(super) token: RenewalToken,
    /// The sources that have sets and rules.
    pub(super) sources: PerSource<bool>,
    /// The kernel allows rules that change packets. It doesn't in containers with their own users.
    pub(super) can_change_packets: bool,
    /// The kernel lets an element expire before its timeout (since Linux 5.3).
    pub(super) can_set_expiration: bool,
}

impl FenceTable {
    /// Returns the maximum length of a transaction with this number of addresses and open ports. A test
    /// verifies it.
    pub(super) fn max_batch_bytes(addresses: usize, open_ports: usize) -> usize {
        36 * 1024 + 64 * addresses + 2048 * open_ports
    }

    fn sources(&self) -> impl Iterator<Item = HoldSource> {
        HoldSource::ALL.into_iter().filter(|source| self.sources[*source as usize])
    }

    /// Returns the token of the frames that renew a timer for one of the [`RENEWAL_TIMEOUTS`].
    pub(super) fn renewal_token(&self, source: HoldSource, step: usize) -> RenewalToken {
        let mut token = self.token;
        token[5] = (source as usize * RENEWAL_TIMEOUTS.len() + step) as u8;
        token
    }

    /// Creates the tables without addresses. Replaces existing tables with the same name.
    pub(super) fn add_tables(&self, b: &mut NetlinkBatch, open_ports: &[(IpAddr, SpreadPort)]) {
        for family in [NFPROTO_ARP, NFPROTO_INET] {
            b.replace_table((family, &self.name));
            self.sources().for_each(|source| self.add_alive_set(b, family, source));
        }
        for sets in &AddressSets::ALL {
            self.add_set(b, sets, sets.guarded);
            self.sources().for_each(|source| self.add_set(b, sets, sets.held[source as usize]));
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

    /// Changes the entries of some addresses, and leaves the others as they are.
    ///
    /// Touches as few elements as possible, because the kernel sends an event for each.
    pub(super) fn change_elements(
        &self,
        b: &mut NetlinkBatch,
        changes: impl Iterator<Item = FenceChange> + Clone,
    ) {
        // Adds nothing. Kernels before 6.10 don't answer a transaction without a request.
        b.add_nft_message((NFPROTO_ARP, &self.name), NftRequest::NewElement, CREATE, |b| {
            b.add_text(2, ARP_SETS.guarded); // NFTA_SET_ELEM_LIST_SET, ELEMENTS
            b.add_nested(3, |_| {});
        });
        let (add, delete) = ((NftRequest::NewElement, CREATE | EXCL), (NftRequest::DelElement, 0));
        for sets in &AddressSets::ALL {
            let held = self.sources().map(|source| (sets.held[source as usize], Some(source)));
            for (set, source) in [(sets.guarded, None)].into_iter().chain(held) {
                let contains = |address, entry| {
                    let entry = sets.own_entry(address, entry);
                    entry.is_some_and(|entry| source.is_none() || entry.source == source)
                };
                for (request, is_new) in [(delete, false), (add, true)] {
                    let changed = changes.clone().filter(|c| {
                        c.old != c.new
                            && contains(c.address, c.new) == is_new
                            && contains(c.address, c.old) != is_new
                    });
                    self.send_elements(b, request, sets.table, set, changed.map(|c| c.address));
                }
            }
        }
    }

    /// Starts the timer of a source, whether or not it still runs.
    pub(super) fn start_timer(&self, b: &mut NetlinkBatch, source: HoldSource, time: Duration) {
        // A later renewal may exceed the timeout, and nft(8) can't load such an element.
        let longest = RENEWAL_TIMEOUTS[RENEWAL_TIMEOUTS.len() - 1];
        let timeout = if self.can_set_expiration { time.max(longest) } else { time };
        for family in [NFPROTO_ARP, NFPROTO_INET] {
            let (table, set) = ((family, self.name.as_str()), ALIVE_SETS[source as usize]);
            b.add_nft_message(table, NftRequest::DelElement, 0, |b| b.add_text(2, set));
            if time < MIN_TIMEOUT {
                continue;
            }
            b.add_nft_message(table, NftRequest::NewElement, CREATE | EXCL, |b| {
                b.add_text(2, set); // NFTA_SET_ELEM_LIST_SET, ELEMENTS
                b.add_nested(3, |b| {
                    let protocols = ALIVE_PROTOCOLS.iter().filter(|(table, _)| *table == family);
                    for (_, protocol) in protocols {
                        b.add_list_element(|b| {
                            b.add_value(1, protocol); // NFTA_SET_ELEM_KEY, TIMEOUT, EXPIRATION
                            b.add_u64(4, timeout_ms(timeout));
                            b.add_u64(5, timeout_ms(time));
                        });
                    }
                });
            });
        }
    }

    /// Encodes a request for when the timer of a source ends for a protocol.
    pub(super) fn add_timer_request(
        &self,
        b: &mut NetlinkBatch,
        source: HoldSource,
        (family, protocol): (u8, [u8; 2]),
    ) {
        b.add_nft_message((family, &self.name), NftRequest::GetElement, 0, |b| {
            b.add_text(2, ALIVE_SETS[source as usize]); // NFTA_SET_ELEM_LIST_SET, ELEMENTS
            b.add_nested(3, |b| b.add_list_element(|b| b.add_value(1, &protocol)));
        });
    }

    fn add_alive_set(&self, b: &mut NetlinkBatch, family: u8, source: HoldSource) {
        b.add_nft_message((family, &self.name), NftRequest::NewSet, CREATE, |b| {
            b.add_text(2, ALIVE_SETS[source as usize]); // NFTA_SET_NAME, FLAGS, KEY_TYPE, KEY_LEN, ID
            b.add_numbers(&[(3, 0x10 | 0x20), (4, 10), (5, 2), (10, 2)]); // NFT_SET_TIMEOUT, EVAL; ether_type
            b.add_nested(9, |b| b.add_u32(1, 16)); // NFTA_SET_DESC_SIZE
        });
    }

    fn add_set(&self, b: &mut NetlinkBatch, sets: &AddressSets, name: &str) {
        b.add_nft_message((sets.table, &self.name), NftRequest::NewSet, CREATE, |b| {
            b.add_text(2, name); // NFTA_SET_NAME, KEY_TYPE, KEY_LEN, ID
            b.add_numbers(&[(4, sets.key_type.0), (5, sets.key_type.1), (10, 1)]);
        });
    }

    fn add_chain(&self, b: &mut NetlinkBatch, family: u8, name: &str, hook: (u32, i32)) {
        b.add_chain((family, &self.name), (name, "filter"), hook);
    }

    fn add_rule(
        &self,
        b: &mut NetlinkBatch,
        family: u8,
        chain: &str,
        expressions: impl FnOnce(&mut NetlinkBatch),
    ) {
        b.add_rule((family, &self.name), chain, expressions);
    }

    /// Adds the rules for [`build_renewals`](crate::frames::build_renewals): they renew a timer,
    /// unless that has ended. Frames of other keepers go on to their tables.
    fn add_renewal_rules(&self, b: &mut NetlinkBatch, family: u8, chain: &str) {
        let (header, offset) = match family {
            NFPROTO_ARP => (PacketHeader::Network, RENEWAL_ARP_TOKEN_OFFSET),
            _ => (PacketHeader::Transport, 0),
        };
        b.add_nft_message((family, &self.name), NftRequest::NewChain, CREATE, |b| {
            b.add_text(3, RENEWAL_CHAIN); // NFTA_CHAIN_NAME
        });
        for source in self.sources() {
            for (step, timeout) in RENEWAL_TIMEOUTS.into_iter().enumerate() {
                self.add_rule(b, family, RENEWAL_CHAIN, |b| {
                    b.match_payload(header, offset + 5, &self.renewal_token(source, step)[5..]);
                    renew_timer(b, ALIVE_SETS[source as usize], timeout);
                });
            }
        }
        self.add_rule(b, family, RENEWAL_CHAIN, NetlinkBatch::drop_packet);
        self.add_rule(b, family, chain, |b| {
            b.match_meta(PacketMeta::InputInterface, &LOOPBACK_INDEX.to_ne_bytes());
            if family == NFPROTO_ARP {
                b.match_payload(PacketHeader::Network, 6, &[0, RENEWAL_ARP_OPERATION]);
            } else {
                b.match_meta(PacketMeta::L4Proto, &[RENEWAL_IP_PROTOCOL]);
            }
            b.match_payload(header, offset, &self.token[..5]);
            b.goto_chain(RENEWAL_CHAIN);
        });
    }

    /// Adds the rules that drop packets with a guarded address unless it is held and the timer
    /// of its source runs. For each kind of addresses, `addresses` has their offset in the packet.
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
        for source in self.sources() {
            for (sets, offset) in addresses {
                self.add_rule(b, family, chain, |b| {
                    load_address(b, sets, *offset);
                    b.match_set(sets.held[source as usize], true);
                    b.load_meta(PacketMeta::Protocol);
                    b.match_set(ALIVE_SETS[source as usize], true);
                    b.accept_packet();
                });
            }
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
        elements: impl Iterator<Item = IpAddr>,
    ) {
        let mut elements = elements.peekable();
        while elements.peek().is_some() {
            b.add_nft_message((family, &self.name), request.0, request.1, |b| {
                b.add_text(2, set); // NFTA_SET_ELEM_LIST_SET, ELEMENTS
                b.add_nested(3, |b| {
                    for address in elements.by_ref().take(MAX_ELEMENTS_PER_MESSAGE) {
                        let (octets, len) = address_bytes(address);
                        b.add_list_element(|b| b.add_value(1, &octets[..len])); // NFTA_SET_ELEM_KEY
                    }
                });
            });
        }
    }
}

/// Gives the packet's protocol a new timeout in `set`, if it is still there.
fn renew_timer(b: &mut NetlinkBatch, set: &str, timeout: Duration) {
    b.load_meta(PacketMeta::Protocol);
    b.match_set(set, true);
    b.add_expression("dynset", |b| {
        b.add_text(1, set); // NFTA_DYNSET_SET_NAME, OP: update, SREG_KEY, TIMEOUT
        b.add_numbers(&[(3, 1), (4, VALUE_REGISTER)]);
        b.add_u64(6, timeout_ms(timeout));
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
