//! Finds services of this machine that need a setting to answer at a shared address.

use crate::{Config, VipConfig};
use kube_vip_common::gather::Gather;
use kube_vip_common::spread::SpreadPort;
use kube_vip_sys::host;
use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, UdpSocket};
use std::time::Duration;

/// The port of name servers.
const DNS_PORT: SpreadPort = SpreadPort { port: 53, is_udp: true };
/// UDP ports that have nothing to do with a shared address: DHCP, DHCPv6, mDNS and LLMNR.
const LINK_PORTS: [u16; 6] = [67, 68, 546, 547, 5353, 5355];
/// From here on, UDP ports usually belong to clients.
const FIRST_CLIENT_PORT: u16 = 32768;
/// Asks for the name servers of the root zone, without recursion.
const DNS_QUESTION: &[u8] = b"kv\0\0\0\x01\0\0\0\0\0\0\0\0\x02\0\x01";
const DNS_TIMEOUT: Duration = Duration::from_millis(500);

/// Why a service may not work at a shared address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Obstacle {
    /// It listens only on the machine's own address.
    OnlyOwn,
    /// It listens on all addresses for UDP, and answers from the machine's own.
    WrongSource,
    /// It listens on all addresses for UDP, and can't be asked.
    UnknownSource,
    /// It listens only on the shared address, which the machine doesn't always have.
    OnlyShared,
}

/// The sockets of this machine that wait for clients.
#[derive(Debug)]
struct Listeners(Vec<(SpreadPort, IpAddr)>);

impl Listeners {
    fn read() -> Self {
        let list = |is_udp| {
            host::list_listeners(is_udp)
                .into_iter()
                .map(move |at| (SpreadPort { port: at.port(), is_udp }, at.ip()))
        };
        Self(list(false).chain(list(true)).collect())
    }

    fn find_obstacle(&self, port: SpreadPort, vip: IpAddr, own: &[IpAddr]) -> Option<Obstacle> {
        let has = |address: IpAddr| self.0.contains(&(port, address));
        // A socket for all IPv6 addresses usually gets IPv4, too.
        let has_all = has([0u8; 16].into()) || vip.is_ipv4() && has([0; 4].into());
        match (has_all, has(vip), own.iter().copied().any(has)) {
            (true, false, _) if port == DNS_PORT => ask_name_server(),
            (true, false, _) if port.is_udp => Some(Obstacle::UnknownSource),
            (false, false, true) => Some(Obstacle::OnlyOwn),
            (false, true, false) => Some(Obstacle::OnlyShared),
            _ => None,
        }
    }
}

/// Asks the name server at a second loopback address, and looks where the answer comes from.
fn ask_name_server() -> Option<Obstacle> {
    let server = SocketAddr::from(([127, 0, 0, 2], DNS_PORT.port));
    let answer = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).and_then(|socket| {
        socket.set_read_timeout(Some(DNS_TIMEOUT))?;
        socket.send_to(DNS_QUESTION, server)?;
        socket.recv_from(&mut [0; 512])
    });
    match answer {
        Ok((_, from)) => (from != server).then_some(Obstacle::WrongSource),
        Err(_) => Some(Obstacle::UnknownSource),
    }
}

/// Returns the ports that this machine's name server certainly needs in `redirect` for this address.
pub fn name_server_redirects(vip: IpAddr) -> Vec<SpreadPort> {
    let (listeners, own) = (Listeners::read(), host::own_addresses_near(vip));
    let is_needed = |port: &SpreadPort| {
        let obstacle = listeners.find_obstacle(*port, vip, &own);
        matches!(obstacle, Some(Obstacle::OnlyOwn | Obstacle::WrongSource))
    };
    [DNS_PORT, SpreadPort { is_udp: false, ..DNS_PORT }].into_iter().filter(is_needed).collect()
}

/// Returns a line for each service that may need a setting. Only the user knows which services are
/// meant for the shared addresses.
pub fn advise_on_listeners(config: &Config) -> Vec<String> {
    let listeners = Listeners::read();
    let ports: BTreeSet<SpreadPort> = listeners.0.iter().map(|(port, _)| *port).gather();
    let mut lines = Vec::new();
    for vip in &config.vips {
        let own = host::own_addresses_near(vip.address);
        for &port in ports.iter().filter(|port| may_need_setting(config, vip, **port)) {
            let obstacle = listeners.find_obstacle(port, vip.address, &own);
            let line = obstacle.and_then(|obstacle| advise(obstacle, port, vip));
            lines.extend(line.filter(|line| !lines.contains(line)));
        }
    }
    lines
}

/// Returns false for ports of this program, and for those that no client would ask at the address.
fn may_need_setting(config: &Config, vip: &VipConfig, port: SpreadPort) -> bool {
    let SpreadPort { port: number, is_udp } = port;
    let is_ours = number == config.local.address.port()
        || config.page.is_some_and(|page| page.port() == number)
        || config.balancers.iter().any(|b| (b.port, b.udp) == (number, is_udp));
    let is_no_service = is_udp && (number >= FIRST_CLIENT_PORT || LINK_PORTS.contains(&number));
    !(is_ours || is_no_service || vip.spread.ports.contains(&port))
}

fn advise(obstacle: Obstacle, port: SpreadPort, vip: &VipConfig) -> Option<String> {
    let text = match obstacle {
        Obstacle::OnlyShared => return advise_nonlocal_bind(port, vip),
        _ if vip.redirect.contains(&port) => return None,
        Obstacle::OnlyOwn => {
            "listens only on this machine's own address. If clients should reach it at the shared one"
        }
        Obstacle::WrongSource => {
            "answers from this machine's own address, which clients ignore. If they should reach it at the shared one"
        }
        Obstacle::UnknownSource => {
            "listens on all addresses, and may answer from this machine's own. If its clients get no answers at the shared one"
        }
    };
    Some(format!(
        "the service on port {port} {text}, write `redirect: [{port}]`. With firewalld, that opens the port"
    ))
}

fn advise_nonlocal_bind(port: SpreadPort, vip: &VipConfig) -> Option<String> {
    let family = if vip.address.is_ipv4() { "ipv4" } else { "ipv6" };
    let setting = host::read_number(&format!("sys/net/{family}/ip_nonlocal_bind"));
    // What the address `runs` only starts where the address is.
    (vip.unit.is_none() && setting == Some(0)).then(|| {
        format!(
            "the service on port {port} listens only on {}. To let it start while another machine has that address, write `net.{family}.ip_nonlocal_bind = 1` into /etc/sysctl.d/kube-vip.conf on all machines, and run `sysctl --system`",
            vip.address
        )
    })
}
