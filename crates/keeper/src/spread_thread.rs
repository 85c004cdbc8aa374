//! A thread of the keeper for the addresses that all nodes serve. It writes their rules, probes the
//! servers while this node is the holder, and looks for connections in former slots.
//!
//! All that can take long, so it has normal priority and its own connection to the daemon. Only the
//! keeper's loop says which addresses and ports it may touch. The rules stay when the keeper ends,
//! because the connections of this node go on.

use super::conntrack::ConntrackClient;
use super::fence::{
    FOR_OWNER, PROBE_MAGIC, PacketLayout, RETURNED_PROBE, SPREAD_BATCH_BYTES, SpreadRules,
    delete_spread_table,
};
use super::frames::build_ping;
use super::netlink::NetlinkClient;
use super::route_messages::address_bytes;
use kube_vip_common::encoding;
use kube_vip_common::spread::{
    BusySlots, Contact, ProbeHistory, Server, SlotTable, SpreadPort, SpreadPorts, SpreadState,
    slot_of,
};
use kube_vip_holds::NodeId;
use kube_vip_sys::clock::{self, Instant, Timer};
use kube_vip_sys::netlink::NetlinkSocket;
use kube_vip_sys::packet::{FrameListener, PacketSender};
use kube_vip_sys::{epoll, host, ipc, process};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::{AsFd, OwnedFd};
use std::time::Duration;

const STACK_BYTES: usize = 128 * 1024;
/// Enough for the slots of all addresses.
const MAX_SPREAD_MESSAGE_BYTES: usize = 96 * 1024;
/// Pause after the kernel has refused rules, or the daemon a report.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);
/// Connections of a server survive an interruption of this length.
const GONE_AFTER: Duration = Duration::from_secs(3);
/// Time between two searches for connections while this node drains, and while it only has former
/// slots. Searches that take long are rarer.
const SEARCH_INTERVALS: [Duration; 2] = [Duration::from_millis(250), Duration::from_secs(5)];

/// An address whose ports all nodes serve, according to the keeper's configuration.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct SpreadPlace {
    pub address: IpAddr,
    pub spread: SpreadPorts,
    /// This node's own address in that network, its prefix length, and the index of the interface.
    pub own: Option<(IpAddr, u8, u32)>,
}

/// The message from the keeper's loop.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct SpreadPlaces {
    pub places: Vec<SpreadPlace>,
    /// Increases when another program may have changed the tables, or the interfaces.
    pub change_count: u64,
    pub probe_interval_ms: u32,
}

/// The message from the daemon.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SpreadOrders {
    pub me: NodeId,
    pub state: SpreadState,
    /// Those of its addresses that this node has.
    pub held: Vec<IpAddr>,
    /// Those whose service works on this node.
    pub with_service: Vec<IpAddr>,
}

/// The message to the daemon.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SpreadReport {
    /// The [`SpreadState::version`] of the kernel's rules.
    pub version: u64,
    pub addresses: Vec<SpreadResult>,
    /// By the servers' own addresses.
    pub contacts: Vec<(IpAddr, Contact)>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SpreadResult {
    pub address: IpAddr,
    /// This node's own address in that network, if the rules work.
    pub own_address: Option<IpAddr>,
    /// The OS error number if the kernel has refused them, otherwise 0.
    pub errno: u32,
    pub busy: Option<BusySlots>,
}

/// Sends one of these messages without waiting. Returns false if that isn't possible now.
pub fn send_spread_message(socket: impl AsFd, message: &impl Serialize) -> bool {
    encoding::encode(message).is_ok_and(|bytes| ipc::send(socket, &bytes, None).is_ok())
}

/// Receives one without waiting.
pub fn receive_spread_message<T: DeserializeOwned>(socket: &OwnedFd) -> io::Result<T> {
    let mut buffer = vec![0; MAX_SPREAD_MESSAGE_BYTES];
    let (len, _) = ipc::receive(socket, &mut buffer)?;
    encoding::decode(&buffer[..len]).map_err(|_| io::ErrorKind::InvalidData.into())
}

/// Starts the thread. Returns the socket for [`SpreadPlaces`], and the number of the thread's netlink
/// socket in events.
pub(super) fn start_spread_thread(daemon: OwnedFd) -> io::Result<(OwnedFd, u32)> {
    let socket = NetlinkSocket::open_netfilter()?;
    let (port, (ours, keeper), timer) = (socket.port()?, ipc::socket_pair()?, Timer::open()?);
    let conntrack = ConntrackClient::open()?;
    std::thread::Builder::new().stack_size(STACK_BYTES).spawn(move || {
        process::set_normal_priority();
        let thread = SpreadThread {
            netlink: NetlinkClient::new(socket, SPREAD_BATCH_BYTES, 32 * 1024),
            conntrack,
            probes: [None, None],
            addresses: Vec::new(),
            servers: Vec::new(),
            next_probe: Instant::default(),
        };
        let _ = thread.run(&daemon, &keeper, timer); // ends with the daemon
    })?;
    Ok((ours, port))
}

struct SpreadThread {
    netlink: NetlinkClient,
    conntrack: ConntrackClient,
    /// For IPv4 and IPv6, once they are needed.
    probes: [Option<(PacketSender, FrameListener)>; 2],
    addresses: Vec<SpreadAddress>,
    servers: Vec<ProbedServer>,
    next_probe: Instant,
}

struct SpreadAddress {
    result: SpreadResult,
    /// The rules that were written last.
    rules: Option<SpreadRules>,
    /// When to repeat that after an error.
    retry_at: Instant,
    /// When to look for connections again.
    search_at: Instant,
}

struct ProbedServer {
    address: IpAddr,
    history: ProbeHistory,
    /// It has returned the last probe.
    has_answered: bool,
}

/// Returns the newest message, if there are any.
fn receive_newest<T: DeserializeOwned>(socket: &OwnedFd) -> io::Result<Option<T>> {
    let mut newest = None;
    loop {
        match receive_spread_message(socket) {
            Ok(message) => newest = Some(message),
            Err(e) if e.kind() == io::ErrorKind::WouldBlock => return Ok(newest),
            Err(e) => return Err(e),
        }
    }
}

impl SpreadThread {
    fn run(mut self, daemon: &OwnedFd, keeper: &OwnedFd, mut timer: Timer) -> io::Result<()> {
        let (mut config, mut orders) = (SpreadPlaces::default(), None);
        let mut reported = SpreadReport::default();
        loop {
            let ready = epoll::wait_readable(&[daemon.as_fd(), keeper.as_fd(), timer.as_fd()])?;
            if ready[0] {
                orders = receive_newest::<SpreadOrders>(daemon)?.or(orders);
            }
            if ready[1]
                && let Some(new) = receive_newest::<SpreadPlaces>(keeper)?
            {
                if new.change_count != config.change_count {
                    self.addresses.iter_mut().for_each(|address| address.rules = None);
                }
                config = new;
            }
            if ready[2] {
                timer.on_expired();
            }
            // Until the daemon has read the log, the rules of the last run are better than none.
            let Some(orders) = &orders else { continue };
            self.update_addresses(&config.places);
            let interval = Duration::from_millis(config.probe_interval_ms.into());
            let mut wake_at = self.probe_servers(orders, interval);
            for (index, place) in config.places.iter().enumerate() {
                let retry_at = self.write_rules(index, place, orders);
                let search_at = self.search_connections(index, place, orders);
                wake_at = [wake_at, retry_at, search_at].into_iter().flatten().min();
            }
            let gone_after =
                (GONE_AFTER.as_millis() as u32 / config.probe_interval_ms.max(1)).max(6);
            let contact = |server: &ProbedServer| {
                Some((server.address, server.history.contact(gone_after as i16)?))
            };
            let report = SpreadReport {
                version: orders.state.version,
                addresses: self.addresses.iter().map(|address| address.result.clone()).collect(),
                contacts: self.servers.iter().filter_map(contact).collect(),
            };
            if report == reported || send_spread_message(daemon, &report) {
                reported = report;
            } else {
                wake_at = wake_at.or(Some(clock::now() + RETRY_INTERVAL));
            }
            timer.arm(wake_at)?;
        }
    }

    /// Gives each place an entry with the same index, and deletes the tables of all other addresses.
    fn update_addresses(&mut self, places: &[SpreadPlace]) {
        let mut old = std::mem::take(&mut self.addresses);
        for SpreadPlace { address, .. } in places {
            let known = old.iter().position(|known| known.result.address == *address);
            self.addresses.push(known.map(|index| old.swap_remove(index)).unwrap_or(
                SpreadAddress {
                    result: SpreadResult {
                        address: *address,
                        own_address: None,
                        errno: 0,
                        busy: None,
                    },
                    rules: None,
                    retry_at: Instant::default(),
                    search_at: Instant::default(),
                },
            ));
        }
        for SpreadAddress { result, .. } in old {
            let delete = |b: &mut _| delete_spread_table(b, result.address);
            self.netlink.send_request(|b| b.build_transaction(delete)); // fails if there is none
        }
    }

    /// Writes the rules of an address if they have changed. Returns when to try again.
    fn write_rules(
        &mut self,
        index: usize,
        place: &SpreadPlace,
        orders: &SpreadOrders,
    ) -> Option<Instant> {
        let known = &mut self.addresses[index];
        let Some((own_address, own_prefix, interface)) = place.own else {
            (known.result.own_address, known.rules) = (None, None);
            return None;
        };
        let table = orders.state.table(place.address);
        let servers = table.map_or(&[][..], |table| &table.servers);
        let is_other = |server: &&Server| {
            server.node != orders.me && server.address.is_ipv4() == place.address.is_ipv4()
        };
        let others: Vec<Server> = servers.iter().filter(is_other).cloned().collect();
        let known_names = known.rules.as_ref().map(|rules| rules.interfaces.clone());
        let rules = SpreadRules {
            address: place.address,
            spread: place.spread.clone(),
            interfaces: known_names
                .unwrap_or_else(|| find_interfaces(interface, own_address, own_prefix)),
            own_address,
            own_prefix,
            shared: table.map_or(0, SlotTable::shared_slots),
            has_service: orders.with_service.contains(&place.address),
            others,
        };
        let must_retry = known.result.errno != 0 && clock::now() >= known.retry_at;
        if must_retry || known.rules.as_ref() != Some(&rules) {
            for must_replace in [false, true] {
                let write = |b: &mut _| rules.add_table(b, must_replace);
                let errno = self.netlink.send_request(|b| b.build_transaction(write));
                known.result.errno = errno as u32;
                if errno == 0 {
                    break;
                }
            }
            known.result.own_address = Some(own_address).filter(|_| known.result.errno == 0);
            (known.rules, known.retry_at) = (Some(rules), clock::now() + RETRY_INTERVAL);
        }
        Some(known.retry_at).filter(|_| known.result.errno != 0)
    }

    /// Looks for connections in this node's former slots, if that is due. Returns when it is next.
    fn search_connections(
        &mut self,
        index: usize,
        place: &SpreadPlace,
        orders: &SpreadOrders,
    ) -> Option<Instant> {
        let (known, started) = (&mut self.addresses[index], clock::now());
        let table = orders.state.table(place.address)?;
        let own = table.server(&orders.me)?;
        if !orders.state.needs_busy_slots(&orders.me, place.address) {
            return None;
        }
        let is_new = known.result.busy.is_none_or(|busy| busy.version != table.version);
        if is_new || started >= known.search_at {
            let mut slots = 0;
            // A closed connection is forgotten. Another node may get a new one with the same ports,
            // and this one would answer its copies.
            let mut visit = |client: SocketAddr, port, is_open| {
                let slot = slot_of(client) & own.former;
                let is_ours = place.spread.ports.contains(&SpreadPort { port, is_udp: false })
                    && ![own.address, place.address].contains(&client.ip());
                slots |= if is_ours && is_open { slot } else { 0 };
                is_ours && !is_open && slot != 0
            };
            let is_complete = self.conntrack.visit_connections(place.address, &mut visit).is_ok();
            let slots = if is_complete { slots } else { own.former };
            known.result.busy = Some(BusySlots { version: table.version, slots });
            let (interval, factor) = if own.weight == 0 {
                (SEARCH_INTERVALS[0], 20)
            } else {
                (SEARCH_INTERVALS[1], 200)
            };
            known.search_at = started + interval.max((clock::now() - started) * factor);
        }
        Some(known.search_at)
    }

    /// Sends probes to the servers of the addresses that this node has, if that is due. Returns when
    /// it is next.
    ///
    /// A probe goes the way of a client's packet, and comes back the way of a reply: it has the shared
    /// address as its source and this node as its destination, and the server's rules return it.
    fn probe_servers(&mut self, orders: &SpreadOrders, interval: Duration) -> Option<Instant> {
        if clock::now() < self.next_probe {
            return Some(self.next_probe);
        }
        self.read_probes();
        let mut last = std::mem::take(&mut self.servers);
        for known in self.addresses.iter().filter(|a| orders.held.contains(&a.result.address)) {
            let Some(rules) = &known.rules else { continue };
            let sockets = &mut self.probes[usize::from(rules.address.is_ipv6())];
            if sockets.is_none() {
                *sockets = open_probe_sockets(rules.address, PROBE_MAGIC).ok();
            }
            for Server { address, .. } in &rules.others {
                if self.servers.iter().any(|server| server.address == *address) {
                    continue;
                }
                let mut history = ProbeHistory::default();
                if let Some(index) = last.iter().position(|server| server.address == *address) {
                    let server = last.swap_remove(index);
                    history = server.history;
                    history.record(server.has_answered);
                }
                self.servers.push(ProbedServer { address: *address, history, has_answered: false });
                let content = [&PROBE_MAGIC[..], &address_bytes(*address).0].concat();
                let probe = build_ping(rules.address, rules.own_address, FOR_OWNER, &content);
                // A probe that can't be sent is like one that gets lost.
                let _ = sockets.as_ref().map(|(sender, _)| sender.send(*address, &probe));
            }
        }
        self.next_probe = clock::now() + interval;
        Some(self.next_probe).filter(|_| !self.servers.is_empty())
    }

    fn read_probes(&mut self) {
        let mut frame = [0; 128];
        for (_, listener) in self.probes.iter().flatten() {
            // Anybody in the network could send more.
            for _ in 0..1000 {
                let Ok((len, _)) = listener.receive(&mut frame) else { break };
                for server in &mut self.servers {
                    let layout = PacketLayout::of(server.address);
                    let content = probe_offset(layout) as usize + PROBE_MAGIC.len();
                    server.has_answered |= frame[14 + layout.hop_limit as usize] == RETURNED_PROBE
                        && frame[..len].get(content..content + 16)
                            == Some(&address_bytes(server.address).0);
                }
            }
        }
    }
}

/// Returns the name of the interface with this index, and of all in the same network.
fn find_interfaces(index: u32, own_address: IpAddr, prefix: u8) -> Vec<String> {
    let mut names = vec![host::interface_name(index).unwrap_or_default()];
    for interface in host::list_interfaces().unwrap_or_default() {
        if interface.networks.iter().any(|n| n.prefix_len == prefix && n.contains(own_address)) {
            names.push(interface.name);
        }
    }
    names
}

/// Returns where an Ethernet frame with a probe has [`PROBE_MAGIC`].
fn probe_offset(layout: &PacketLayout) -> u32 {
    14 + layout.destination + layout.len + 4
}

/// Opens sockets that send pings, and receive those with this identifier and sequence number.
pub(super) fn open_probe_sockets(
    like: IpAddr,
    magic: [u8; 4],
) -> io::Result<(PacketSender, FrameListener)> {
    let ethertype = if like.is_ipv4() { 0x0800 } else { 0x86dd };
    let offset = probe_offset(PacketLayout::of(like));
    Ok((PacketSender::open(like)?, FrameListener::open_for_protocol(ethertype, offset, magic)?))
}

/// Explains why the kernel has refused the rules for `spread`.
pub fn describe_spread_refusal(errno: u32) -> String {
    format!(
        "its kernel refuses the rules for `spread` ({}). They need the modules nft_dup_ipv4 or nft_dup_ipv6, \
         nft_hash, nft_limit, nft_ct and nft_nat, and don't work in a container with its own users",
        io::Error::from_raw_os_error(errno as i32)
    )
}
