//! Finds out whether this machine's DNS server needs `redirect` to answer at a VIP.

use kube_vip_spread::SpreadPort;
use kube_vip_sys::host;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, UdpSocket};
use std::time::Duration;

const DNS_PORT: u16 = 53;
/// Asks for the DNS servers of the root zone, without recursion.
const DNS_QUESTION: &[u8] = b"kv\0\0\0\x01\0\0\0\0\0\0\0\0\x02\0\x01";
const DNS_TIMEOUT: Duration = Duration::from_millis(500);

/// Returns the ports that the DNS server certainly needs in `redirect` for this address: it only
/// listens on the machine's address, or answers from there.
pub fn dns_server_redirects(vip: IpAddr) -> Vec<SpreadPort> {
    let own = host::node_addresses_near(vip);
    let is_needed = |&SpreadPort { port, is_udp }: &SpreadPort| {
        let listeners = host::list_listeners(is_udp);
        let has = |address: IpAddr| listeners.contains(&(address, port).into());
        // A socket for all IPv6 addresses usually gets IPv4, too.
        let has_all = has([0u8; 16].into()) || vip.is_ipv4() && has([0; 4].into());
        match has_all {
            _ if has(vip) => false,
            true => is_udp && answers_from_another_address(),
            false => own.iter().copied().any(has),
        }
    };
    let ports = [true, false].map(|is_udp| SpreadPort { port: DNS_PORT, is_udp });
    ports.into_iter().filter(is_needed).collect()
}

/// Asks the DNS server at a second loopback address, and looks where the answer comes from.
fn answers_from_another_address() -> bool {
    let server = SocketAddr::from(([127, 0, 0, 2], DNS_PORT));
    let answer = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).and_then(|socket| {
        socket.set_read_timeout(Some(DNS_TIMEOUT))?;
        socket.send_to(DNS_QUESTION, server)?;
        socket.recv_from(&mut [0; 512])
    });
    answer.is_ok_and(|(_, from)| from != server)
}
