//! Rules that reset the connections to an address, for kernels that can't close them.
//!
//! ```text
//! table ip kube-vip_<first address>_resets {              or in the family ip6
//!     set answered { connections that have sent a packet since the table exists }
//!     chain leaving { turns the first packet of each connection into a reset for the client, and
//!                     answers all others with a reset for the local socket }
//!     chain untracked { hides `STRAY_SEGMENT_ACK` from connection tracking, or a firewall could
//!                       drop such a segment as invalid }
//! }
//! ```
//!
//! The table only exists while the connections are being closed.

use super::nft_messages::{
    ConntrackAddress, NF_INET_LOCAL_OUT, NftRequest, PacketHeader, PacketMeta, TCP_PROTOCOL,
    VALUE_REGISTER, load_conntrack_address,
};
use crate::netlink::{NLM_F_CREATE as CREATE, NetlinkBatch};
use crate::route_messages::{address_bytes, address_family};
use kube_vip_common::spread::SpreadPort;
use std::net::IpAddr;

/// Maximum number of connections that are reset at once.
const MAX_CONNECTIONS: u32 = 65536;
/// The acknowledgement number of the segments that make a socket send a packet. It is arbitrary.
pub const STRAY_SEGMENT_ACK: [u8; 4] = *b"kvip";
const RST_AND_ACK: u8 = 0x14;
/// Priorities before connection tracking, and after the host's firewall.
const FIREWALL_PRIORITIES: [i32; 2] = [-400, 400];

/// Creates the table for an address, or replaces it. The rules also apply to connections that were
/// redirected from this address to `redirected_to`, but not to `lasting_ports`.
pub fn add_reset_table(
    b: &mut NetlinkBatch,
    name: &str,
    address: IpAddr,
    redirected_to: Option<IpAddr>,
    lasting_ports: &[SpreadPort],
) {
    let (octets, len) = address_bytes(address);
    let (source, kind) = if len == 4 { (12, 7) } else { (8, 8) };
    let (table, destination, len) = (table_id(name, address), source + len as u32, len as u32);
    b.replace_table(table);
    b.add_nft_message(table, NftRequest::NewSet, CREATE, |b| {
        b.add_text(2, "answered"); // NFTA_SET_NAME, FLAGS: NFT_SET_EVAL, KEY_TYPE, KEY_LEN, ID
        let key_type = (kind << 6 | 13) << 6 | 13; // the address and two ports (inet_service)
        b.add_numbers(&[(3, 0x20), (4, key_type), (5, len + 8), (10, 1)]);
        b.add_nested(9, |b| b.add_u32(1, MAX_CONNECTIONS)); // NFTA_SET_DESC_SIZE
    });
    let [before, after] = FIREWALL_PRIORITIES;
    b.add_chain(table, ("untracked", "filter"), (NF_INET_LOCAL_OUT, before));
    b.add_chain(table, ("leaving", "filter"), (NF_INET_LOCAL_OUT, after));
    let mut rule = |chain: &str, expressions: &dyn Fn(&mut NetlinkBatch)| {
        b.add_rule(table, chain, |b| {
            b.match_meta(PacketMeta::L4Proto, &[TCP_PROTOCOL]);
            expressions(b);
        });
    };
    rule("untracked", &|b| {
        b.match_payload(PacketHeader::Transport, 8, &STRAY_SEGMENT_ACK);
        b.add_expression("notrack", |_| {});
    });
    for port in lasting_ports.iter().filter(|port| !port.is_udp) {
        // From the service, and from a program on this host.
        for offset in [0, 2] {
            rule("leaving", &|b| {
                b.match_payload(PacketHeader::Transport, offset, &port.port.to_be_bytes());
                b.accept_packet();
            });
        }
    }
    for local in [Some(address), redirected_to].into_iter().flatten() {
        let load_connection = |b: &mut NetlinkBatch| {
            b.match_payload(PacketHeader::Network, source, &address_bytes(local).0[..len as usize]);
            if local != address {
                load_conntrack_address(b, ConntrackAddress::Requested, len);
                b.match_register(&octets[..len as usize]);
            }
            // A key of the set `answered`: the client's address and port, and the local port.
            b.load_payload(PacketHeader::Network, destination, len);
            // NFT_REG32_00 is 8, the first part of the 16-byte register.
            for (register, offset) in (8 + len / 4..).zip([2, 0]) {
                b.load_payload_into(register, PacketHeader::Transport, offset, 2);
            }
        };
        rule("leaving", &|b| {
            load_connection(b);
            b.match_set("answered", true);
            b.add_expression("reject", |b| b.add_u32(1, 1)); // NFTA_REJECT_TYPE: NFT_REJECT_TCP_RST
        });
        rule("leaving", &|b| {
            load_connection(b);
            b.add_expression("dynset", |b| {
                b.add_text(1, "answered"); // NFTA_DYNSET_SET_NAME, OP: add, SREG_KEY
                b.add_u32(3, 0);
                b.add_u32(4, VALUE_REGISTER);
            });
            b.load_value(&[RST_AND_ACK]);
            b.store_payload(PacketHeader::Transport, 13, 1); // the checksum is added later
            b.accept_packet();
        });
    }
}

/// Deletes the table that was created for this address. Fails with ENOENT if there is none.
pub fn delete_reset_table(b: &mut NetlinkBatch, name: &str, address: IpAddr) {
    b.add_nft_message(table_id(name, address), NftRequest::DelTable, 0, |_| {});
}

fn table_id(name: &str, address: IpAddr) -> (u8, &str) {
    (address_family(address), name) // NFPROTO_* has the numbers of AF_*
}
