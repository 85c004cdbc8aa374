//! The kernel fence: nf_tables rules that block an address after its deadline, even if all processes
//! on this machine are dead or frozen.
//!
//! ```text
//! table inet kube-vip_<first address> {
//!     set guarded4 { addresses that are only allowed until a deadline }     guarded6 for IPv6
//!     set held4    { those that are allowed now, some with a timeout }      held6 for IPv6
//!     set alive    { IPv4 and IPv6, until the common deadline of all addresses }
//!     chain arriving { renews the common deadline, and drops packets to the others }
//!     chain leaving  { drops packets from the others }
//! }
//! table arp kube-vip_<first address> {
//!     set guarded  { all configured IPv4 addresses }    set held, set alive { the same as above }
//!     chain renewing { renews the common deadline }
//!     chain leaving  { drops ARP packets about the others, so nobody finds them }
//! }
//! ```
//!
//! Each change of the tables is a transaction, and the kernel only handles one at a time. A program
//! that loads thousands of rules (kube-proxy) can delay the next one for a second. So the deadline
//! is usually renewed without one: the keeper sends a frame to itself on `lo`, a rule in the tables
//! moves the common deadline, and the keeper reads it to see whether that has worked. A transaction
//! is only needed when an address comes or goes, or when its hold ends before the others.
//!
//! The rule only accepts frames with a random token of this process, so no other keeper on the host
//! renews this fence, and no later run does. Other machines can't reach `lo`, and local programs
//! need CAP_NET_RAW to send such frames, with which they could answer for the address themselves.
//!
//! Ports that all nodes serve (`spread`) are never blocked: any node may answer there.
//!
//! The rules only drop packets for addresses that are in `guarded` but no longer in `held`, so they
//! don't affect a node that holds no address. ARP packets of other hosts pass, because this host's
//! own neighbour entry must follow the address to its next holder. Frames that the keeper sends
//! itself pass. If it was frozen just before sending one, the next holder announces the address
//! again.
//!
//! Another interface may have a copy of an address (`lo`, `kube-ipvs0`), which other machines must
//! not find. So ARP is blocked whenever this node doesn't hold the address, even before the copy
//! exists. Other packets for a copy always pass, for clients on this machine. IPv6 needs no rule for
//! that: the kernel only answers for addresses of the interface that was asked.
//!
//! The tables look like those of any other program: `nft list ruleset` can be saved and loaded
//! again, even before the interfaces exist, and a firewall may delete them (`flush ruleset`). The
//! keeper creates them again as soon as another program has changed them ([`TableEvents`]).
//!
//! The name changes with the first address of the configuration. So an old copy may have another
//! name, and would block addresses for ever. It is deleted, unless it belongs to another keeper on
//! this host. Tables of other programs are never touched.

mod nft_messages;
mod redirect;
mod reset_rules;
mod spread;
mod table;
mod transactions;

pub use redirect::{LocalRedirect, RedirectedPort};
pub(super) use reset_rules::{STRAY_SEGMENT_ACK, add_reset_table, delete_reset_table};
pub(super) use spread::PacketLayout;
pub use spread::{
    FOR_OWNER, PROBE_MAGIC, RETURNED_PROBE, SPREAD_BATCH_BYTES, SPREAD_SUFFIX, SpreadRules,
    delete_spread_table, spread_table_name,
};
pub use table::{
    FenceChange, FenceTable, FencedAddress, MIN_FENCE_TIMEOUT_MS, RESETS_SUFFIX, TABLE_NAME_PREFIX,
    table_address, table_name,
};

use super::decisions::common_fence_timeouts;
use super::frames::{RenewalToken, build_renewals};
use super::netlink::{NetlinkBatch, NetlinkClient, errno_of};
use super::route_messages::{NetlinkEvent, NetlinkMessages};
use kube_vip_common::spread::SpreadPort;
use kube_vip_sys::clock::{self, Instant};
use kube_vip_sys::netlink::NetlinkSocket;
use kube_vip_sys::packet::FrameSender;
use nft_messages::{
    LOOPBACK_INDEX, NFPROTO_ARP, NFPROTO_INET, NFPROTO_IPV4, NFPROTO_IPV6, NftRequest, TableMention,
};
use std::collections::BTreeSet;
use std::hash::{BuildHasher, RandomState};
use std::io;
use std::net::IpAddr;
use std::os::fd::{AsFd, BorrowedFd};
use std::time::Duration;
use table::ALIVE_PROTOCOLS;
use transactions::TransactionSender;

/// How much earlier than requested the kernel may end a deadline. Its ticks are up to 10 ms apart.
const MAX_TICK: Duration = Duration::from_millis(20);

/// Result of a change of the fence.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FenceUpdate {
    /// The common deadline, or the error that prevented the change.
    pub result: Result<Instant, i32>,
    /// Another program has changed or deleted the tables, or the kernel refuses some rules. They have
    /// to be written again.
    pub must_repeat: bool,
    /// Another program had changed or deleted the tables, and they were created again.
    pub recreated: bool,
    /// When the change began.
    pub started_at: Instant,
}

/// The fence of one keeper. Only [`KernelFence::reserve`] allocates memory.
#[derive(Debug)]
pub struct KernelFence {
    /// An errno if this kernel has no nf_tables.
    transactions: Result<TransactionSender, i32>,
    /// For questions. The kernel also answers them during a transaction of another program.
    queries: Option<NetlinkClient>,
    table_name: String,
    token: RenewalToken,
    /// How long after a renewal the common deadline ends, for each kind of frames.
    common_timeouts: [Duration; 2],
    /// The common deadline in the kernel.
    common: Instant,
    /// Sends the frames that renew it. `None` if this process isn't allowed to.
    frame_sender: Option<FrameSender>,
    state: TableState,
    /// When the last transaction was sent.
    written_at: Instant,
    /// It also created the tables.
    has_written_tables: bool,
    /// Another program may have changed the tables since.
    has_changed_since: bool,
    can_change_packets: bool,
    /// Ports that are never blocked, because all nodes serve them.
    open_ports: Vec<(IpAddr, SpreadPort)>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum TableState {
    Absent,
    Installed,
    /// Another program has changed or deleted the tables.
    Outdated,
    /// Events were lost, so they may be outdated.
    Unknown,
}

/// What [`TableEvents`] say about the tables of one keeper.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TableChange {
    None,
    /// Events were lost.
    Possible,
    /// Another program has changed or deleted the tables.
    Certain,
}

impl KernelFence {
    /// Opens the sockets for the tables, but doesn't create them yet. If the kernel has no
    /// nf_tables, all changes return that error.
    pub fn open(table_name: String, max_hold: Duration) -> Self {
        let queries = NetlinkSocket::open_netfilter().ok();
        // The kernel seeds RandomState.
        let [token @ .., _, _] = RandomState::new().hash_one(&table_name).to_ne_bytes();
        Self {
            transactions: TransactionSender::open(8192).map_err(|e| errno_of(&e)),
            queries: queries.map(|socket| NetlinkClient::new(socket, 256, 1024)),
            table_name,
            token,
            common_timeouts: common_fence_timeouts(max_hold),
            common: Instant::default(),
            frame_sender: FrameSender::open().ok(),
            state: TableState::Absent,
            written_at: Instant::default(),
            has_written_tables: false,
            has_changed_since: false,
            can_change_packets: true,
            open_ports: Vec::new(),
        }
    }

    /// A fence that can't be changed, for a keeper without addresses.
    pub fn disabled() -> Self {
        Self { transactions: Err(libc::EOPNOTSUPP), ..Self::open(String::new(), Duration::ZERO) }
    }

    /// Adapts the length of the common deadline to a new maximum length of holds. The next
    /// [`KernelFence::write`] creates the tables again.
    pub fn set_max_hold(&mut self, max_hold: Duration) {
        let timeouts = common_fence_timeouts(max_hold);
        if std::mem::replace(&mut self.common_timeouts, timeouts) != timeouts {
            self.mark_outdated(TableChange::Possible);
        }
    }

    /// Sets the ports that are never blocked. If they have changed, the next [`KernelFence::write`]
    /// creates the tables again.
    pub fn set_open_ports(&mut self, ports: Vec<(IpAddr, SpreadPort)>) {
        if self.open_ports != ports {
            self.open_ports = ports;
            self.mark_outdated(TableChange::Possible);
        }
    }

    /// Lets a thread send the transactions from now on. Call it after the last fork.
    pub fn start_thread(&mut self) -> io::Result<()> {
        self.transactions.as_mut().map_or(Ok(()), TransactionSender::start_thread)
    }

    /// Allocates memory for this number of addresses.
    pub fn reserve(&mut self, max_addresses: usize) {
        if let Ok(transactions) = &mut self.transactions {
            transactions.reserve(FenceTable::max_batch_bytes(max_addresses, self.open_ports.len()));
        }
    }

    /// Must be called when another program may have changed the tables. The next
    /// [`KernelFence::write`] creates them again.
    pub fn mark_outdated(&mut self, change: TableChange) {
        self.has_changed_since = true;
        if matches!(self.state, TableState::Installed | TableState::Unknown) {
            let is_certain = change == TableChange::Certain;
            self.state = if is_certain { TableState::Outdated } else { TableState::Unknown };
        }
    }

    /// Returns true if the tables don't have to be created (again).
    pub fn is_installed(&self) -> bool {
        self.state == TableState::Installed
    }

    /// Returns what the next [`KernelFence::write`] does: true if it has to start the common deadline,
    /// and until when that may run afterwards.
    ///
    /// A transaction may be late. So it doesn't touch a common deadline that still runs.
    pub fn plan_common_deadline(&self) -> (bool, Instant) {
        let must_start = !self.is_installed() || self.common <= clock::now();
        let [long, short] = self.next_common_deadlines();
        (must_start, if must_start { long } else { self.common.max(short) })
    }

    /// Returns the common deadline after each kind of renewal: normally, and for a shorter time.
    pub fn next_common_deadlines(&self) -> [Instant; 2] {
        let now = clock::now();
        self.common_timeouts.map(|timeout| now + timeout)
    }

    /// Returns true while a transaction is in progress. Then there can't be another one.
    pub fn is_busy(&self) -> bool {
        self.transactions.as_ref().is_ok_and(TransactionSender::is_busy)
    }

    /// Returns a descriptor that is readable when [`KernelFence::take_update`] has a late result.
    pub fn finished(&self) -> Option<BorrowedFd<'_>> {
        self.transactions.as_ref().ok()?.finished()
    }

    /// Starts to replace the guarded addresses, and the common deadline if `must_start` is true.
    /// Creates the tables if necessary.
    ///
    /// The kernel gets relative timeouts. If this process is frozen between reading the clock and
    /// the system call, they end too late. So the caller has to check the time afterwards.
    ///
    /// `changes` are those addresses whose deadlines differ from the last successful write.
    pub fn write(
        &mut self,
        guards: impl Iterator<Item = FencedAddress> + Clone,
        changes: impl Iterator<Item = FenceChange> + Clone,
        must_start: bool,
    ) {
        let Ok(transactions) = &mut self.transactions else { return };
        let now = clock::now();
        let is_installed = self.state == TableState::Installed;
        let mut table = FenceTable::new(&self.table_name, self.token, self.common_timeouts);
        if !self.can_change_packets {
            table = table.without_packet_changes();
        }
        transactions.send(|b| {
            if !is_installed {
                table.add_tables(b, &self.open_ports);
            }
            if must_start {
                table.start_common_deadline(b);
            }
            if is_installed {
                table.change_elements(b, changes, clock::now());
            } else {
                table.add_elements(b, guards, clock::now());
            }
        });
        (self.written_at, self.has_written_tables, self.has_changed_since) =
            (now, !is_installed, false);
        if must_start {
            self.common = now + self.common_timeouts[0];
        }
    }

    /// Returns the result of the last [`KernelFence::write`] once, as soon as it is known.
    pub fn take_update(&mut self) -> Option<FenceUpdate> {
        let errno = match &mut self.transactions {
            Ok(transactions) => transactions.take_result()?,
            Err(errno) => *errno,
        };
        let recreated = errno == 0 && self.state == TableState::Outdated && self.has_written_tables;
        let were_deleted = matches!(errno, libc::ENOENT | libc::EEXIST) && !self.has_written_tables;
        let is_too_much =
            errno == libc::EPERM && std::mem::replace(&mut self.can_change_packets, false);
        if were_deleted {
            self.mark_outdated(TableChange::Certain);
        } else if errno == 0 && !self.has_changed_since {
            self.state = TableState::Installed;
        }
        Some(FenceUpdate {
            result: if errno == 0 { Ok(self.common) } else { Err(errno) },
            must_repeat: were_deleted || is_too_much || errno == 0 && self.has_changed_since,
            recreated,
            started_at: self.written_at,
        })
    }

    /// Renews the common deadline without a transaction, for IPv4 and for IPv6 addresses. `kind` is
    /// an index in [`KernelFence::next_common_deadlines`]. Returns the new deadline, or `None` if that
    /// didn't work. Then the next transaction starts it again.
    pub fn renew_common_deadline(&mut self, kind: usize, families: [bool; 2]) -> Option<Instant> {
        let renewed = self.send_renewals(kind, families);
        self.common = renewed.unwrap_or_default();
        renewed
    }

    fn send_renewals(&mut self, kind: usize, [ipv4, ipv6]: [bool; 2]) -> Option<Instant> {
        let is_used = [ipv4, ipv4, ipv6]; // ARP belongs to IPv4
        let wanted = self.next_common_deadlines()[kind];
        let frames = build_renewals(kind, self.token);
        for (frame, _) in frames.iter().zip(is_used).filter(|(_, is_used)| *is_used) {
            self.frame_sender.as_ref()?.send(LOOPBACK_INDEX, frame.as_bytes()).ok()?;
        }
        let table = FenceTable::new(&self.table_name, self.token, self.common_timeouts);
        let mut renewed = wanted;
        for (protocol, _) in ALIVE_PROTOCOLS.iter().zip(is_used).filter(|(_, is_used)| *is_used) {
            let asked_at = clock::now();
            let remaining = self.queries.as_mut()?.request_message(
                |b| table.add_deadline_request(b.clear(), *protocol),
                nft_messages::parse_remaining_time,
            )?;
            renewed = renewed.min(asked_at + remaining);
        }
        Some(renewed).filter(|renewed| *renewed + MAX_TICK >= wanted)
    }

    /// Deletes the tables, and those of [`LocalRedirect`]. Call it only when all addresses are gone.
    /// Returns false if there were none.
    pub fn delete_tables(&mut self) -> Result<bool, i32> {
        self.state = TableState::Absent;
        let has_fence = self.delete_families(&[NFPROTO_ARP, NFPROTO_INET])?;
        Ok(self.delete_families(&[NFPROTO_IPV4, NFPROTO_IPV6])? || has_fence)
    }

    /// Deletes all tables with this name, which no keeper uses.
    pub fn delete_old_copy(&mut self, name: &str) {
        let all = [NFPROTO_ARP, NFPROTO_INET, NFPROTO_IPV4, NFPROTO_IPV6];
        if let Ok(netlink) = wait_idle(&mut self.transactions) {
            let _ = delete_tables(netlink, name, &all);
        }
    }

    fn delete_families(&mut self, families: &[u8]) -> Result<bool, i32> {
        delete_tables(wait_idle(&mut self.transactions)?, &self.table_name, families)
    }
}

fn wait_idle(transactions: &mut Result<TransactionSender, i32>) -> Result<&mut NetlinkClient, i32> {
    transactions.as_mut().map_err(|errno| *errno)?.wait_idle()
}

/// Returns false if there were none.
fn delete_tables(netlink: &mut NetlinkClient, name: &str, families: &[u8]) -> Result<bool, i32> {
    let mut has_deleted = false;
    for family in families {
        let table = (*family, name);
        let delete =
            |b: &mut NetlinkBatch| b.add_nft_message(table, NftRequest::DelTable, 0, |_| {});
        match netlink.send_request(|b| b.build_transaction(delete)) {
            0 => has_deleted = true,
            libc::ENOENT | libc::EAFNOSUPPORT => {}
            errno => return Err(errno),
        }
    }
    Ok(has_deleted)
}

/// Maximum number of datagrams that are read before the keeper does something else.
const MAX_EVENTS_PER_TURN: usize = 64;

/// Reports when other programs change the tables of one keeper.
#[derive(Debug)]
pub struct TableEvents {
    socket: NetlinkSocket,
    /// A request for the names of all tables.
    list_tables: NetlinkBatch,
    table_name: String,
}

impl TableEvents {
    /// Ignores the changes by these two themselves, and by the netlink socket `other_port`.
    pub fn open(
        fence: &KernelFence,
        redirect: Option<&LocalRedirect>,
        other_port: Option<u32>,
    ) -> io::Result<Self> {
        let own = [
            fence.transactions.as_ref().ok().map(TransactionSender::port),
            redirect.map(LocalRedirect::port),
            other_port,
        ];
        let mut list_tables = NetlinkBatch::new(32);
        list_tables.request_tables();
        Ok(Self {
            socket: NetlinkSocket::open_netfilter_events(own.into_iter().flatten())?,
            list_tables,
            table_name: fence.table_name.clone(),
        })
    }

    /// Reads the events that have arrived, and returns what they say about the tables. Calls
    /// `on_other` with the name of each other table of a keeper, and with true if it may be new.
    pub fn read_all(&self, buffer: &mut [u8], mut on_other: impl FnMut(&str, bool)) -> TableChange {
        let mut change = TableChange::None;
        for _ in 0..MAX_EVENTS_PER_TURN {
            match self.socket.receive(buffer) {
                Ok(len) => {
                    for (name, mention) in nft_messages::parse_table_names(&buffer[..len]) {
                        if name != self.table_name {
                            if name.starts_with(TABLE_NAME_PREFIX) {
                                on_other(name, mention != TableMention::Changed);
                            }
                        } else if mention != TableMention::Listed {
                            change = TableChange::Certain;
                        }
                    }
                }
                Err(e) if e.kind() == io::ErrorKind::WouldBlock => break,
                Err(_) => {
                    // Events were lost. The kernel's list arrives like events.
                    if change == TableChange::None {
                        change = TableChange::Possible;
                    }
                    let _ = self.list_tables.as_bytes().and_then(|list| self.socket.send(list));
                }
            }
        }
        change
    }
}

impl AsFd for TableEvents {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }
}

/// Returns the names of all tables of keepers on this host, including those of other keepers.
pub fn list_table_names() -> io::Result<Vec<String>> {
    let socket = NetlinkSocket::open_netfilter()?;
    let mut request = NetlinkBatch::new(32);
    request.request_tables();
    socket.send(request.as_bytes()?)?;
    let (mut names, mut buffer) = (BTreeSet::new(), vec![0; 32 * 1024]);
    loop {
        let len = socket.receive(&mut buffer)?;
        names.extend(
            nft_messages::parse_table_names(&buffer[..len])
                .filter(|(name, _)| name.starts_with(TABLE_NAME_PREFIX))
                .map(|(name, _)| name.to_owned()),
        );
        for message in NetlinkMessages(&buffer[..len]) {
            match message.event {
                NetlinkEvent::Done(0) => return Ok(names.into_iter().collect()),
                NetlinkEvent::Done(errno) | NetlinkEvent::Answer(errno) => {
                    return Err(io::Error::from_raw_os_error(errno));
                }
                _ => {}
            }
        }
    }
}
