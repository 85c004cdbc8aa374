//! For `check --here`: finds out whether this machine could serve a VIP together with others.

use crate::probe::{find_owner, is_address_present};
use kube_vip_common::ip_network::IpNet;
use kube_vip_keeper::InterfaceAddress;
use kube_vip_keeper::frames::build_ping;
use kube_vip_keeper::kernel::nft::{Nft, Table};
use kube_vip_keeper::kernel::octets;
use kube_vip_keeper::kernel::route::Route;
use kube_vip_keeper::rules::{self, ServedAddress};
use kube_vip_keeper::worker::spread::open_probe_sockets;
use kube_vip_spread::{ALL_SLOTS, Server, SpreadPort};
use kube_vip_sys::host;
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
    let own = networks.rfind(|own| own.addr() != address && own.contains(&address));
    // Other checks report a missing network.
    let Some(own) = own.map(|own| own.addr()) else { return Vec::new() };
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
    if !Route::open().is_ok_and(|mut route| route.can_change()) {
        warn("only root can check the kernel and the network for it".into());
        return warnings;
    }
    let mut nft = Nft::open();
    if nft.tables().is_ok_and(|tables| tables.iter().any(|table| table.name == "firewalld")) {
        warn("firewalld lets these ports pass for everybody who reaches the VIP, whatever its zones say, because it accepts all that NAT has redirected. Only name ports in `spread` that may be open".into());
    }
    if let Err(errno) = nft.check(&sample_table(place, own)) {
        warn(format!(
            "this node would only serve while it has the VIP: {}",
            describe_spread_refusal(errno as u32)
        ));
    }
    // If the nodes talk over another interface, their addresses on this one are unknown.
    let has_me = |i: &host::HostInterface| i.networks.iter().any(|own| own.addr() == me);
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
                "{peer} gets packets from {own}, but none from the VIP. A switch or hypervisor seems to filter them: allow the address for this machine"
            ));
        }
    }
    warnings
}

/// Explains why the kernel has refused the rules for `spread`.
pub fn describe_spread_refusal(errno: u32) -> String {
    format!(
        "its kernel refuses the rules for `spread` ({}). They need the modules nft_dup_ipv4 or nft_dup_ipv6, \
         nft_hash, nft_limit, nft_ct and nft_nat, and don't work in a container with its own users",
        io::Error::from_raw_os_error(errno as i32)
    )
}

/// Returns a table with every kind of rule that `spread` needs.
fn sample_table(place: &InterfaceAddress, own: IpAddr) -> Table {
    let InterfaceAddress { address, interface, spread, redirect, .. } = place.clone();
    let own = IpNet::from(own);
    let served =
        ServedAddress { address, spread, redirect, own: Some(own), interfaces: vec![interface] };
    let (node, address) = (Default::default(), own.addr());
    let other = Server {
        node,
        address,
        weight: 1,
        is_reachable: true,
        owned: ALL_SLOTS,
        next: 0,
        former: 0,
    };
    rules::spread::build_table(&served, own, vec![&other], 0, true)
}

/// Pings a peer from this machine's address and from an unused one. It replies to the first ping,
/// and asks the network for the sender of the second one. Returns true if only the first arrives.
fn is_filtered(unused: IpAddr, own: IpAddr, peer: IpAddr) -> io::Result<bool> {
    let (sender, replies) = open_probe_sockets(own, PING_MAGIC)?;
    // The end of the target in an ARP request or a neighbour solicitation.
    let (ethertype, offset) = if own.is_ipv4() { (0x0806, 38) } else { (0x86dd, 74) };
    let end = octets(unused).last_chunk().copied().unwrap_or_default();
    let questions = FrameListener::open_for_protocol(ethertype, offset, end)?;
    for source in [own, unused] {
        sender.send(peer, &build_ping(source, peer, 64, &PING_MAGIC))?;
    }
    std::thread::sleep(ANSWER_TIMEOUT);
    Ok(replies.receive(&mut [0; 128]).is_ok() && questions.receive(&mut [0; 128]).is_err())
}
