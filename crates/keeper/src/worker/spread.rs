//! Finds out what the daemon needs to know about the addresses that all nodes serve: which servers
//! this node reaches while it is the holder, and which of its former slots still have connections.

use super::Services;
use crate::frames::build_ping;
use crate::kernel::conntrack::{Conntrack, Tracked};
use crate::kernel::{errno_of, octets};
use crate::messages::{SpreadOrders, SpreadReport, SpreadResult, send_message};
use crate::rules::ServedVip;
use crate::rules::spread::{FOR_OWNER, PROBE_MAGIC, RETURNED_PROBE, neighbours};
use kube_vip_spread::{BusySlots, ProbeHistory, Server, SpreadPort, slot_of};
use kube_vip_sys::clock::{self, Instant};
use kube_vip_sys::packet::{FrameListener, PacketSender};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;
use std::os::fd::OwnedFd;
use std::time::Duration;

/// Pause after the daemon's socket was full.
const REPORT_RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// Connections of a server survive an interruption of this length.
const GONE_AFTER: Duration = Duration::from_secs(3);
/// Time between two searches for connections while this node drains, and while it only has former
/// slots. It is also at least so many times as long as the last search took.
const DRAINING_PAUSE: (Duration, u32) = (Duration::from_millis(250), 20);
const USUAL_PAUSE: (Duration, u32) = (Duration::from_secs(5), 200);
/// Anybody in the network could send more frames that look like probes.
const MAX_READ_PROBES: usize = 1000;

#[derive(Default)]
pub(super) struct SpreadWatch {
    /// For IPv4 and IPv6, once they are needed.
    probe_sockets: [Option<(PacketSender, FrameListener)>; 2],
    /// The servers that got the last probe.
    probed: BTreeMap<IpAddr, ProbeHistory>,
    next_probe: Instant,
    /// The result of the last search for each VIP, and when the next one is due.
    busy: BTreeMap<IpAddr, (BusySlots, Instant)>,
    search: Option<Search>,
    reported: SpreadReport,
}

/// A search for the connections in this node's former slots. The kernel may track a million.
struct Search {
    conntrack: Conntrack,
    served: ServedVip,
    server: Server,
    started: Instant,
    found: BusySlots,
    closed: Vec<Tracked>,
}

impl SpreadWatch {
    /// Probes and searches, as far as that is due. Returns when it is next.
    pub(super) fn look(&mut self, services: &Services, orders: &SpreadOrders) -> Instant {
        self.probe_servers(services, orders).min(self.search_connections(services, orders))
    }

    /// Tells the daemon what has changed. Returns when to try again if that isn't possible.
    pub(super) fn report(
        &mut self,
        daemon: &OwnedFd,
        services: &Services,
        orders: &SpreadOrders,
        table_result: &dyn Fn(IpAddr) -> Option<nix::Result<()>>,
    ) -> Instant {
        let interval = services.probe_interval.as_millis().max(1);
        let gone_after = (GONE_AFTER.as_millis() / interval).max(6) as i16;
        let contact =
            |(at, history): (&_, &ProbeHistory)| Some((*at, history.contact(gone_after)?));
        let to_result = |&ServedVip { address, own, .. }: &ServedVip| {
            let result = table_result(address);
            SpreadResult {
                address,
                node_address: own.filter(|_| result == Some(Ok(()))).map(|own| own.addr()),
                errno: result.map_or(0, errno_of) as u32,
                busy: self.busy.get(&address).map(|(busy, _)| *busy),
            }
        };
        let report = SpreadReport {
            version: orders.state.version,
            addresses: spread_addresses(services).map(to_result).collect(),
            contacts: self.probed.iter().filter_map(contact).collect(),
        };
        if report != self.reported && send_message(daemon, &report).is_err() {
            return clock::now() + REPORT_RETRY_INTERVAL;
        }
        self.reported = report;
        Instant::NEVER
    }

    /// A probe goes the way of a client's packet, and comes back the way of a reply: it has the shared
    /// address as its source and this node as its destination, and the server's rules return it.
    fn probe_servers(&mut self, services: &Services, orders: &SpreadOrders) -> Instant {
        if clock::now() < self.next_probe {
            return self.next_probe;
        }
        let (answered, mut last) = (self.read_probes(), std::mem::take(&mut self.probed));
        last.iter_mut().for_each(|(server, history)| history.record(answered.contains(server)));
        for served in spread_addresses(services).filter(|it| orders.held.contains(&it.address)) {
            let Some((own, slots)) = served.own.zip(orders.state.table(served.address)) else {
                continue;
            };
            let sockets = &mut self.probe_sockets[usize::from(served.address.is_ipv6())];
            if sockets.is_none() {
                *sockets = open_probe_sockets(served.address).ok();
            }
            for &Server { ref node, address, .. } in &slots.servers {
                if *node == orders.me || self.probed.contains_key(&address) {
                    continue;
                }
                self.probed.insert(address, last.remove(&address).unwrap_or_default());
                if let Some((sender, _)) =
                    sockets.as_ref().filter(|_| neighbours(own).contains(&address))
                {
                    let content = [&PROBE_MAGIC[..], &octets(address)].concat();
                    let probe = build_ping(served.address, own.addr(), FOR_OWNER, &content);
                    let _ = sender.send(address, &probe); // like one that gets lost
                }
            }
        }
        if self.probed.is_empty() {
            return Instant::NEVER;
        }
        self.next_probe = clock::now() + services.probe_interval;
        self.next_probe
    }

    /// Returns the servers whose probes have come back.
    fn read_probes(&self) -> BTreeSet<IpAddr> {
        let (mut answered, mut frame) = (BTreeSet::new(), [0; 128]);
        for (_, listener) in self.probe_sockets.iter().flatten() {
            for _ in 0..MAX_READ_PROBES {
                let Ok((len, _)) = listener.receive(&mut frame) else { break };
                let is_answer = |server: &&IpAddr| {
                    let (hop_limit, magic) = probe_offsets(**server);
                    let content = frame[..len].get(magic + PROBE_MAGIC.len()..).unwrap_or_default();
                    frame[hop_limit] == RETURNED_PROBE && content.starts_with(&octets(**server))
                };
                answered.extend(self.probed.keys().filter(is_answer));
            }
        }
        answered
    }

    /// Continues the search that has begun, or begins the one that is due.
    fn search_connections(&mut self, services: &Services, orders: &SpreadOrders) -> Instant {
        let now = clock::now();
        if let Some(mut search) = self.search.take() {
            match search.advance() {
                Ok(false) => self.search = Some(search),
                result => {
                    _ = self.busy.insert(search.served.address, search.finish(result.is_ok()))
                }
            }
            return now;
        }
        self.busy.retain(|address, _| spread_addresses(services).any(|it| it.address == *address));
        let mut next = Instant::NEVER;
        for served in spread_addresses(services) {
            let Some(slots) = orders.state.table(served.address) else { continue };
            let is_needed = orders.state.needs_busy_slots(&orders.me, served.address);
            let Some(server) = slots.server(&orders.me).filter(|_| is_needed) else { continue };
            match self.busy.get(&served.address) {
                Some((busy, due)) if busy.version == slots.version && now < *due => {
                    next = next.min(*due)
                }
                _ => {
                    self.search = Search::start(served, server, slots.version).ok();
                    if self.search.is_none() {
                        let all = BusySlots {
                            version: slots.version,
                            slots: server.former,
                            connections: 0,
                        };
                        self.busy.insert(served.address, (all, now + USUAL_PAUSE.0));
                    }
                    return now;
                }
            }
        }
        next
    }
}

impl Search {
    fn start(served: &ServedVip, server: &Server, version: u64) -> nix::Result<Self> {
        let (started, mut conntrack) = (clock::now(), Conntrack::open()?);
        conntrack.start_list(served.address)?;
        let (served, server, found) =
            (served.clone(), server.clone(), BusySlots { version, slots: 0, connections: 0 });
        Ok(Self { conntrack, served, server, started, found, closed: Vec::new() })
    }

    /// Looks at some more connections. Returns true if they were the last ones.
    fn advance(&mut self) -> nix::Result<bool> {
        let Self { conntrack, served, server, found, closed, .. } = self;
        conntrack.continue_list(|tracked| {
            let (client, port) = (tracked.client.ip(), tracked.server.port());
            let is_ours = tracked.server.ip() == served.address
                && served.spread.ports.contains(&SpreadPort { port, is_udp: false })
                && ![server.address, served.address].contains(&client);
            match slot_of(client) & server.former {
                slot @ 1.. if is_ours && tracked.is_open => {
                    found.slots |= slot;
                    found.connections = found.connections.saturating_add(1);
                }
                1.. if is_ours => closed.push(tracked),
                _ => {}
            }
        })
    }

    /// Returns the result, and when to search again.
    fn finish(mut self, is_complete: bool) -> (BusySlots, Instant) {
        // Another node may get a new connection with the same ports, and this one would answer its
        // copies.
        self.closed.iter().for_each(|tracked| self.conntrack.forget(*tracked));
        let slots = if is_complete { self.found.slots } else { self.server.former };
        let (pause, factor) = if self.server.weight == 0 { DRAINING_PAUSE } else { USUAL_PAUSE };
        let pause = pause.max((clock::now() - self.started) * factor);
        (BusySlots { slots, ..self.found }, self.started + pause)
    }
}

fn spread_addresses(services: &Services) -> impl Iterator<Item = &ServedVip> {
    services.addresses.iter().filter(|served| !served.spread.ports.is_empty())
}

/// Returns where an Ethernet frame with a ping has the hop limit, and the identifier.
const fn probe_offsets(like: IpAddr) -> (usize, usize) {
    if like.is_ipv4() { (14 + 8, 14 + 20 + 4) } else { (14 + 7, 14 + 40 + 4) }
}

/// Opens sockets that send and receive probes.
fn open_probe_sockets(like: IpAddr) -> io::Result<(PacketSender, FrameListener)> {
    let ethertype = if like.is_ipv4() { libc::ETH_P_IP } else { libc::ETH_P_IPV6 };
    let listener = FrameListener::open_for_protocol(
        ethertype as u16,
        probe_offsets(like).1 as u32,
        PROBE_MAGIC,
    )?;
    Ok((PacketSender::open(like)?, listener))
}
