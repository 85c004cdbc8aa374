//! For `check --here`: finds out whether this machine could serve an address together with others.

use super::fence::{PacketLayout, SPREAD_BATCH_BYTES, SpreadRules};
use super::frames::build_ping;
use super::host_addresses::HostAddressTable;
use super::netlink::{NetlinkClient, errno_of};
use super::probe::find_owner;
use super::route_messages::address_bytes;
use super::spread_thread::{describe_spread_refusal, open_probe_sockets};
use super::{InterfaceAddress, is_address_present};
use kube_vip_common::spread::{ALL_SLOTS, Server, SpreadPort};
use kube_vip_sys::host;
use kube_vip_sys::netlink::NetlinkSocket;
use kube_vip_sys::packet::FrameListener;
use std::io;
use std::net::{IpAddr, TcpStream};
use std::time::Duration;

const ANSWER_TIMEOUT: Duration = Duration::from_millis(300);
/// Identifier and sequence number of the pings.
const PING_MAGIC: [u8; 4] = *b"kvck";

/// Returns warnings for the user. `me` and `peers` are the addresses at which the nodes talk to each other.
pub fn check_spread(place: &InterfaceAddress, me: IpAddr, peers: &[IpAddr]) -> Vec<String> {
    let InterfaceAddress { address, interface, spread, .. } = place.clone();
    let interfaces = host::list_interfaces().unwrap_or_default();
    let mut networks = interfaces.iter().filter(|i| i.name == interface).flat_map(|i| &i.networks);
    let own = networks.rfind(|own| own.address != address && own.contains(address));
    // Other checks report a missing network.
    let Some(own) = own.map(|own| own.address) else { return Vec::new() };
    let mut warnings = Vec::new();
    let mut warn = |text: String| warnings.push(format!("spread of {address}: {text}"));
    let closed_port = |host: IpAddr| {
        spread.ports.iter().filter(|port| !port.is_udp).find_map(|SpreadPort { port, .. }| {
            let error = TcpStream::connect_timeout(&(host, *port).into(), ANSWER_TIMEOUT).err()?;
            Some(format!(
                "port {port} doesn't answer at {host} ({error}). Its service has to listen on all addresses, or on that one, \
                 and no firewall may block connections between the nodes to this port"
            ))
        })
    };
    closed_port(own).map(&mut warn);
    if !HostAddressTable::open().is_ok_and(|mut table| table.can_change()) {
        warn("only root can check the kernel and the network for it".into());
        return warnings;
    }
    if let errno @ 1.. = try_rules(place, own) {
        warn(format!(
            "this node would only serve while it has the address: {}",
            describe_spread_refusal(errno as u32)
        ));
    }
    // If the nodes talk over another interface, their addresses on this one are unknown.
    let has_me = |i: &host::HostInterface| i.networks.iter().any(|own| own.address == me);
    if !interfaces.iter().any(|i| i.name == interface && has_me(i)) {
        return warnings;
    }
    // Where the address is in use, the network evidently allows it.
    let mut can_test = me.is_ipv4() == address.is_ipv4()
        && find_owner(&interface, address).is_none()
        && is_address_present(address).is_ok_and(|is_here| !is_here);
    for peer in peers.iter().copied() {
        if find_owner(&interface, peer).is_none() {
            warn(format!(
                "{peer} doesn't answer on {interface}. If it is running, it is in another layer-2 network and can't share clients with this node"
            ));
            continue;
        }
        closed_port(peer).map(&mut warn);
        if std::mem::take(&mut can_test) && is_filtered(address, own, peer).unwrap_or(false) {
            warn(format!(
                "{peer} gets packets from {own}, but none from the shared address. A switch or hypervisor seems to filter them: allow the address for this machine"
            ));
        }
    }
    warnings
}

/// Lets the kernel check the rules without applying them. Returns 0 or an errno.
fn try_rules(place: &InterfaceAddress, own: IpAddr) -> i32 {
    let (node, address, owned) = (Default::default(), own, ALL_SLOTS);
    let rules = SpreadRules {
        address: place.address,
        spread: place.spread.clone(),
        interfaces: vec![place.interface.clone()],
        own_address: own,
        own_prefix: 0,
        others: vec![Server {
            node,
            address,
            weight: 1,
            is_reachable: true,
            owned,
            next: 0,
            former: 0,
        }],
        shared: 0,
        has_service: true,
    };
    NetlinkSocket::open_netfilter().map_or_else(
        |e| errno_of(&e),
        |socket| {
            let mut netlink = NetlinkClient::new(socket, SPREAD_BATCH_BYTES, SPREAD_BATCH_BYTES);
            netlink.send_request(|b| b.build_trial(|b| rules.add_table(b, true)))
        },
    )
}

/// Pings a peer from this machine's own address and from an unused one. It replies to the first ping,
/// and asks the network for the sender of the second one. Returns true if only the first arrives.
fn is_filtered(unused: IpAddr, own: IpAddr, peer: IpAddr) -> io::Result<bool> {
    let (sender, replies) = open_probe_sockets(own, PING_MAGIC)?;
    // The end of the target in an ARP request or a neighbour solicitation.
    let (ethertype, offset) = if own.is_ipv4() { (0x0806, 38) } else { (0x86dd, 74) };
    let (octets, len) = (address_bytes(unused).0, PacketLayout::of(unused).len as usize);
    let end = std::array::from_fn(|n| octets[len - 4 + n]);
    let questions = FrameListener::open_for_protocol(ethertype, offset, end)?;
    for source in [own, unused] {
        sender.send(peer, &build_ping(source, peer, 64, &PING_MAGIC))?;
    }
    std::thread::sleep(ANSWER_TIMEOUT);
    Ok(replies.receive(&mut [0; 128]).is_ok() && questions.receive(&mut [0; 128]).is_err())
}
