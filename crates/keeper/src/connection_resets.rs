//! Resets connections on kernels that can't close them, such as Raspberry Pi OS.
//!
//! Only the local socket knows the sequence numbers that a valid reset needs. It answers a segment
//! that doesn't belong into its connection with an acknowledgement that contains them (RFC 9293
//! §3.10.7.4). So each socket gets two such segments, and temporary rules of nf_tables turn its
//! first answer into a reset for the client, and the second into one for the socket itself. All
//! this happens within this host, while it still has the address.

use super::connections::Connection;
use super::fence::{RESETS_SUFFIX, STRAY_SEGMENT_ACK, add_reset_table, delete_reset_table};
use super::frames::{TCP_PROTOCOL, internet_checksum};
use super::netlink::NetlinkClient;
use super::route_messages::address_bytes;
use kube_vip_common::spread::SpreadPort;
use kube_vip_sys::netlink::NetlinkSocket;
use kube_vip_sys::packet::PacketSender;
use std::io;
use std::net::IpAddr;

const IPV4_HEADER_LEN: usize = 20;
const IPV6_HEADER_LEN: usize = 40;
/// A TCP header and one byte. The kernel limits how often a socket answers segments without data.
const SEGMENT_LEN: usize = 21;
/// Sequence numbers of the two segments. At most one of them can be within the receive window.
const SEQUENCE_NUMBERS: [u32; 2] = [0, 1 << 31];

#[derive(Debug)]
pub(super) struct ConnectionResets {
    netlink: NetlinkClient,
    table_name: String,
    /// For IPv4 and IPv6. `None` if this host doesn't support the family.
    sockets: [Option<PacketSender>; 2],
}

impl ConnectionResets {
    /// Deletes the rules that a killed process may have left.
    ///
    /// # Errors
    /// If nf_tables doesn't support the rules.
    pub(super) fn open(table_name: &str) -> io::Result<Self> {
        let (ipv4, ipv6) = (IpAddr::from([0u8; 4]), IpAddr::from([0u8; 16]));
        let mut resets = Self {
            netlink: NetlinkClient::new(NetlinkSocket::open_netfilter()?, 8192, 8192),
            table_name: format!("{table_name}{RESETS_SUFFIX}"),
            sockets: [Some(PacketSender::open(ipv4)?), PacketSender::open(ipv6).ok()],
        };
        for address in [ipv4, ipv6] {
            let errno = resets.install_rules(address, None, &[]);
            if errno != 0 && address.is_ipv4() {
                return Err(io::Error::from_raw_os_error(errno));
            }
            resets.remove_rules(address);
        }
        Ok(resets)
    }

    /// From now on, packets of connections to this address become resets. Returns 0 or an errno.
    /// Those of `lasting_ports` stay as they are.
    pub(super) fn install_rules(
        &mut self,
        address: IpAddr,
        redirected_to: Option<IpAddr>,
        lasting_ports: &[SpreadPort],
    ) -> i32 {
        let name = &self.table_name;
        self.netlink.send_request(|b| {
            b.build_transaction(|b| add_reset_table(b, name, address, redirected_to, lasting_ports))
        })
    }

    pub(super) fn remove_rules(&mut self, address: IpAddr) {
        let name = &self.table_name;
        self.netlink
            .send_request(|b| b.build_transaction(|b| delete_reset_table(b, name, address)));
    }

    /// Makes the local socket of a connection answer twice.
    pub(super) fn provoke_answers(&self, connection: &Connection) {
        let Some(socket) = &self.sockets[usize::from(connection.local.is_ipv6())] else { return };

        for sequence in SEQUENCE_NUMBERS {
            let (packet, len) = build_stray_segment(connection, sequence);
            let _ = socket.send(connection.local.ip(), &packet[..len]); // the connection is listed again
        }
    }
}

/// Builds an IP packet from the client, with the wrong numbers. Returns it with its length.
fn build_stray_segment(
    Connection { local, remote }: &Connection,
    sequence: u32,
) -> ([u8; IPV6_HEADER_LEN + SEGMENT_LEN], usize) {
    let ((source, len), (destination, _)) = (address_bytes(remote.ip()), address_bytes(local.ip()));
    let (source, destination) = (&source[..len], &destination[..len]);
    let mut segment = [0; SEGMENT_LEN];
    segment[..2].copy_from_slice(&remote.port().to_be_bytes());
    segment[2..4].copy_from_slice(&local.port().to_be_bytes());
    segment[4..8].copy_from_slice(&sequence.to_be_bytes());
    segment[8..12].copy_from_slice(&STRAY_SEGMENT_ACK);
    (segment[12], segment[13]) = (5 << 4, 0x10); // length of the header in words, ACK
    let checksum = internet_checksum(source, destination, TCP_PROTOCOL, &segment);
    segment[16..18].copy_from_slice(&checksum.to_be_bytes());

    let mut packet = [0; IPV6_HEADER_LEN + SEGMENT_LEN];
    let header_len = if len == 4 {
        // The kernel adds the length, the identification and the checksum.
        (packet[0], packet[8], packet[9]) = (0x45, 64, TCP_PROTOCOL); // version and length, TTL
        packet[12..16].copy_from_slice(source);
        packet[16..20].copy_from_slice(destination);
        IPV4_HEADER_LEN
    } else {
        (packet[0], packet[5]) = (0x60, SEGMENT_LEN as u8); // version, length
        (packet[6], packet[7]) = (TCP_PROTOCOL, 64);
        packet[8..24].copy_from_slice(source);
        packet[24..40].copy_from_slice(destination);
        IPV6_HEADER_LEN
    };
    packet[header_len..header_len + SEGMENT_LEN].copy_from_slice(&segment);
    (packet, header_len + SEGMENT_LEN)
}
