//! Finds out whether this machine's DNS server needs `redirect` to answer at a VIP.

use kube_vip_spread::SpreadPort;
use kube_vip_sys::host;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::time::Duration;

const DNS_PORT: u16 = 53;
/// Asks for the DNS servers of the root zone, without recursion.
const DNS_QUESTION: &[u8] = b"kv\0\0\0\x01\0\0\0\0\0\0\0\0\x02\0\x01";
const DNS_TIMEOUT: Duration = Duration::from_millis(500);

/// Returns the ports that this machine's DNS server certainly needs in `redirect` to serve `vip`. A
/// port needs that if the server listens only on a node address, or if its answers would come from
/// a node address instead of the VIP.
pub fn dns_server_redirects(vip: IpAddr) -> Vec<SpreadPort> {
    let node_addresses = host::node_addresses_near(vip);
    let udp = SpreadPort { port: DNS_PORT, is_udp: true };
    let tcp = SpreadPort { port: DNS_PORT, is_udp: false };
    [udp, tcp].into_iter().filter(|&port| needs_redirect(port, vip, &node_addresses)).collect()
}

fn needs_redirect(port: SpreadPort, vip: IpAddr, node_addresses: &[IpAddr]) -> bool {
    let listeners = host::list_listeners(port.is_udp);
    if listeners.contains(&SocketAddr::new(vip, port.port)) {
        return false;
    }

    // A socket for all IPv6 addresses usually gets IPv4, too.
    let has_all_ipv6 = listeners.contains(&(Ipv6Addr::UNSPECIFIED, port.port).into());
    let has_all_ipv4 = listeners.contains(&(Ipv4Addr::UNSPECIFIED, port.port).into());
    if has_all_ipv6 || (vip.is_ipv4() && has_all_ipv4) {
        // Queries to the VIP arrive. But with UDP, the answer may come from the wrong address.
        return port.is_udp && answers_from_another_address();
    }

    node_addresses.iter().any(|&address| listeners.contains(&SocketAddr::new(address, port.port)))
}

/// Returns true if this machine's DNS server answers from another address than the one that was
/// asked. The test uses 127.0.0.2 in place of a VIP, because every machine has that address.
fn answers_from_another_address() -> bool {
    let server = SocketAddr::from(([127, 0, 0, 2], DNS_PORT));
    find_answer_source(server).is_ok_and(|source| source != server)
}

/// Sends a DNS query to `server`, and returns the sender of the answer.
fn find_answer_source(server: SocketAddr) -> io::Result<SocketAddr> {
    let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0))?;
    socket.set_read_timeout(Some(DNS_TIMEOUT))?;
    socket.send_to(DNS_QUESTION, server)?;

    let (_, source) = socket.recv_from(&mut [0; 512])?;
    Ok(source)
}
