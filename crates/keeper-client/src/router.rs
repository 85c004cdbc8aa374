//! Finds the router of a network, and tests whether it could be the third vote of a pair.

use crate::probe::find_owner;
use kube_vip_holds::{Echo, EchoKind, Router, RouterFrame};
use kube_vip_keeper::frames::{self, MAX_FRAME_LEN, MacAddress, format_mac};
use kube_vip_keeper::kernel::route::Route;
use kube_vip_keeper::kernel::{octets, parse_octets};
use kube_vip_sys::clock::now;
use kube_vip_sys::host::{self, InterfaceQuery};
use kube_vip_sys::netlink::{Message, Netlink, Protocol, Request, find, read_u32};
use kube_vip_sys::packet::{FrameListener, FrameSender};
use std::io;
use std::net::{IpAddr, SocketAddr, SocketAddrV6, UdpSocket};
use std::thread::sleep;
use std::time::Duration;

/// linux/neighbour.h: the size of struct ndmsg, and two attributes.
const NEIGHBOUR_HEADER_LEN: usize = 12;
const NDA_DST: u16 = 1;
const NDA_LLADDR: u16 = 2;
/// RFC 863
const DISCARD_PORT: u16 = 9;
/// How long a router may take to answer.
const ANSWER_TIME: Duration = Duration::from_millis(200);

/// MAC addresses that several routers share begin like this: VRRP and CARP (RFC 9568 §7.3), HSRP in
/// versions 1 and 2 and for IPv6, and GLBP.
const VIRTUAL_MACS: [&[u8]; 6] = [
    &[0x00, 0x00, 0x5e, 0x00, 0x01],
    &[0x00, 0x00, 0x5e, 0x00, 0x02],
    &[0x00, 0x00, 0x0c, 0x07, 0xac],
    &[0x00, 0x00, 0x0c, 0x9f],
    &[0x00, 0x05, 0x73, 0xa0],
    &[0x00, 0x07, 0xb4],
];

/// Why a router can't vote.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RouterProblem {
    #[error("its network has no default router. `router: ADDRESS` names any other host there")]
    Missing,
    #[error("the router {0} doesn't answer pings")]
    Silent(IpAddr),
    #[error("the router {0} has a virtual MAC address, so it may be two machines")]
    Virtual(IpAddr),
    #[error("the router {0} doesn't send its replies to the machine that has the address")]
    Misdirects(IpAddr),
    #[error("the router {0} answers only {1} of {2} pings. A slower `timing` needs fewer")]
    Slow(IpAddr, u32, u32),
}

/// Returns the default router in the network of an address, or the `named` host. Blocks for a moment,
/// and needs no privileges.
///
/// # Errors
/// Why there is none that could vote.
pub fn find_router(
    interface: &str,
    near: IpAddr,
    named: Option<IpAddr>,
    lease: Duration,
) -> Result<Router, RouterProblem> {
    let index = InterfaceQuery::open().and_then(|query| query.get(interface)).map(|it| it.index);
    let own = host::find_interface_for(near).map(|(_, own)| own);
    let (index, own) = index.ok().zip(own).ok_or(RouterProblem::Missing)?;
    let named = named.filter(|host| is_meant_for(*host, own));
    let default = || Route::open().ok()?.router(index, own);
    let address = named.or_else(default).ok_or(RouterProblem::Missing)?;
    // Any packet makes the kernel look for the router's MAC address.
    let target = match address {
        IpAddr::V6(address) => SocketAddrV6::new(address, DISCARD_PORT, 0, index).into(),
        address => SocketAddr::new(address, DISCARD_PORT),
    };
    let _ = UdpSocket::bind((own, 0)).and_then(|socket| socket.send_to(&[], target));
    sleep(ANSWER_TIME);
    match find_neighbour(index, address) {
        None => Err(RouterProblem::Silent(address)),
        Some(mac) if VIRTUAL_MACS.iter().any(|start| mac.starts_with(start)) => {
            Err(RouterProblem::Virtual(address))
        }
        Some(mac) => Ok(Router { address, mac, lease }),
    }
}

/// A host that the configuration names only votes in its own network.
fn is_meant_for(host: IpAddr, own: IpAddr) -> bool {
    let is_link_local = matches!(host, IpAddr::V6(host) if host.is_unicast_link_local());
    host.is_ipv6() == own.is_ipv6()
        && (is_link_local || host::find_interface_for(host).is_none_or(|(_, near)| near == own))
}

fn find_neighbour(index: u32, address: IpAddr) -> Option<MacAddress> {
    let body = vec![0; NEIGHBOUR_HEADER_LEN];
    let request = Request { kind: libc::RTM_GETNEIGH, flags: libc::NLM_F_DUMP, body };
    let mut found = None;
    let mut read = |message: Message<'_>| {
        let attribute = |kind| find(message.body.get(NEIGHBOUR_HEADER_LEN..)?, &[kind]);
        if read_u32(message.body, 4) == Some(index) && attribute(NDA_DST) == Some(&octets(address))
        {
            found = attribute(NDA_LLADDR).and_then(|mac| mac.try_into().ok());
        }
    };
    Netlink::open(Protocol::NetlinkRoute, 0).ok()?.ask(&[request], &mut read).ok()?;
    found
}

/// `kube-vip check --router`: tests the router near one of this machine's own addresses, with an
/// unused one. Returns a line for reports, and whether the router can vote. Takes a few seconds.
///
/// # Errors
/// It can't send frames, or finds no unused address.
pub fn check_router(
    own: IpAddr,
    named: Option<IpAddr>,
    lease: Duration,
) -> io::Result<(String, bool)> {
    let (interface, _) = host::find_interface_for(own).ok_or(io::ErrorKind::NotFound)?;
    let info = InterfaceQuery::open()?.get(&interface)?;
    let (sender, listener) = (FrameSender::open()?, frames::listen_for_router(own)?);
    let router = match find_router(&interface, own, named, lease) {
        Ok(router) => router,
        Err(problem) => return Ok((format!("{own} on {interface}: {problem}"), false)),
    };
    let is_free = |address: &IpAddr| {
        host::own_addresses_near(*address).contains(&own)
            && find_owner(&interface, *address).is_none()
    };
    let unused = list_neighbours(own).find(is_free).ok_or(io::ErrorKind::AddrNotAvailable)?;
    let mac = info.mac.ok_or(io::ErrorKind::Unsupported)?;
    let addresses = [unused, own];
    let result = RouterCheck { sender, listener, index: info.index, mac, addresses, router }.run();
    let maker = &format_mac(router.mac)[..8];
    Ok(match result {
        Ok((answered, sent)) => {
            let text = format!(
                "the router {} ({maker}) can vote: it follows writes, and has answered {answered} of {sent} pings",
                router.address
            );
            (text, true)
        }
        Err(problem) => (format!("{problem} ({maker})"), false),
    })
}

/// Returns some addresses that differ from this one in the last byte, the most distant ones first.
fn list_neighbours(own: IpAddr) -> impl Iterator<Item = IpAddr> {
    (0..8).rev().filter_map(move |bit| {
        let mut bytes = octets(own);
        *bytes.last_mut()? ^= 1 << bit;
        parse_octets(&bytes)
    })
}

struct RouterCheck {
    sender: FrameSender,
    listener: FrameListener,
    index: u32,
    mac: MacAddress,
    /// The unused address, and this machine's own.
    addresses: [IpAddr; 2],
    router: Router,
}

impl RouterCheck {
    /// Returns how many reads were answered at the rate of a holder, and how many were sent.
    fn run(&self) -> Result<(u32, u32), RouterProblem> {
        let (address, mut nobody) = (self.router.address, self.mac);
        nobody[0] ^= 0x0c; // still a unicast address
        nobody[5] ^= 0xff;
        match [self.mac, nobody, self.mac].map(|mac| self.write_and_read(mac, 2) > 0) {
            [false, ..] => return Err(RouterProblem::Silent(address)),
            [true, false, true] => {}
            _ => return Err(RouterProblem::Misdirects(address)),
        }
        let sent = self.router.trial_reads(1);
        let answered = self.write_and_read(self.mac, sent);
        let problem = RouterProblem::Slow(address, answered, sent);
        Router::passes_trial(answered, sent).then_some((answered, sent)).ok_or(problem)
    }

    /// Writes a MAC address to the entry. Returns how many of `count` reads are answered here.
    fn write_and_read(&self, entry: MacAddress, count: u32) -> u32 {
        self.send(RouterFrame::Write, entry);
        let echo = Echo { kind: EchoKind::Test, asker: 0, sent_at: now() };
        for _ in 0..count {
            self.send(RouterFrame::Echo(echo), self.mac);
            sleep(self.router.read_interval());
        }
        sleep(ANSWER_TIME);
        let (mut buffer, mut answered) = ([0; MAX_FRAME_LEN], 0);
        while let Ok((len, _)) = self.listener.receive(&mut buffer) {
            let reply = frames::parse_router_reply(&buffer[..len]).filter(|it| it.echo == echo);
            answered +=
                u32::from(reply.is_some_and(|it| (it.from, it.to) == (self.router.mac, self.mac)));
        }
        answered
    }

    /// The frame itself always comes from this machine, so that Wi-Fi and port security accept it.
    fn send(&self, content: RouterFrame, mac: MacAddress) {
        if let Some(frame) = frames::build_for_router(content, mac, self.addresses, self.router) {
            let frame = frame.as_bytes();
            let _ = self.sender.send(self.index, &[&frame[..6], &self.mac, &frame[12..]].concat());
        }
    }
}
