//! The kernel fence: nf_tables rules that block an address after its deadline, even if all processes
//! on this machine are dead or frozen.
//!
//! ```text
//! table inet kube-vip_<first address> {
//!     set guarded4 { addresses that are only allowed until a deadline }     guarded6 for IPv6
//!     set held4    { those that are held }                                  held6 for IPv6
//!     set alive    { IPv4 and IPv6, with a timeout: the timer for the held addresses }
//!     chain arriving { renews the timer, and drops packets to the others }
//!     chain leaving  { drops packets from the others }
//! }
//! table arp kube-vip_<first address> {
//!     set guarded  { all configured IPv4 addresses }    set held, set alive { the same as above }
//!     chain renewing { renews the timer }
//!     chain leaving  { drops ARP packets about the others, so nobody finds them }
//! }
//! ```
//!
//! The addresses of each Kubernetes Lease have sets `held` and `alive` of their own, which are created
//! with its first hold.
//!
//! Each change of the tables is a transaction, and the kernel only handles one at a time. A program
//! that loads thousands of rules (kube-proxy) can delay the next one for a second. So the deadline
//! is usually renewed without one: the keeper sends a frame to itself on `lo`, a rule in the tables
//! renews the timer, and the keeper reads it to see whether that has worked. A transaction
//! is only needed when an address comes or goes, or when the timer has ended.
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
mod renewer;
mod reset_rules;
mod spread;
mod table;
mod transactions;

pub use redirect::{LocalRedirect, RedirectedPort};
pub use renewer::FenceRenewer;
pub(super) use reset_rules::{STRAY_SEGMENT_ACK, add_reset_table, delete_reset_table};
pub(super) use spread::PacketLayout;
pub use spread::{
    FOR_OWNER, PROBE_MAGIC, RETURNED_PROBE, SPREAD_BATCH_BYTES, SPREAD_SUFFIX, SpreadRules,
    delete_spread_table, spread_table_name,
};
pub use table::{FenceChange, RESETS_SUFFIX, TABLE_NAME_PREFIX, table_address, table_name};

use super::decisions::PerSource;
use super::messages::HoldSource;
use super::netlink::{NetlinkBatch, NetlinkClient, errno_of};
use super::ownership::is_release_at_least;
use super::route_messages::{NetlinkEvent, NetlinkMessages};
use kube_vip_common::spread::SpreadPort;
use kube_vip_sys::clock::{self, Instant};
use kube_vip_sys::host;
use kube_vip_sys::netlink::NetlinkSocket;
use nft_messages::{
    NFPROTO_ARP, NFPROTO_INET, NFPROTO_IPV4, NFPROTO_IPV6, NftRequest, TableMention,
};
use std::collections::BTreeSet;
use std::hash::{BuildHasher, RandomState};
use std::io;
use std::net::IpAddr;
use std::os::fd::{AsFd, BorrowedFd};
use table::FenceTable;
use transactions::TransactionSender;

/// Result of a change of the fence.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FenceUpdate {
    /// 0 or an errno. `None` if the tables have to be written again: another program has changed or
    /// deleted them, or the kernel refuses some rules.
    pub errno: Option<i32>,
    /// Another program had changed or deleted the tables, and they were created again.
    pub recreated: bool,
}

/// The fence of one keeper. Only [`KernelFence::reserve`] allocates memory.
#[derive(Debug)]
pub struct KernelFence {
    /// An errno if this kernel has no nf_tables.
    transactions: Result<TransactionSender, i32>,
    table: FenceTable,
    state: TableState,
    /// The last transaction created the tables.
    has_written_tables: bool,
    /// Another program may have changed the tables since.
    has_changed_since: bool,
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
    pub fn open(name: String) -> Self {
        // The kernel seeds RandomState.
        let [token @ .., _, _] = RandomState::new().hash_one(&name).to_ne_bytes();
        let release = host::read_proc("sys/kernel/osrelease").unwrap_or_default();
        Self {
            transactions: TransactionSender::open(8192).map_err(|e| errno_of(&e)),
            table: FenceTable {
                name,
                token,
                sources: HoldSource::ALL.map(|source| source == HoldSource::Sessions),
                can_change_packets: true,
                can_set_expiration: is_release_at_least(&release, (5, 3)),
            },
            state: TableState::Absent,
            has_written_tables: false,
            has_changed_since: false,
            open_ports: Vec::new(),
        }
    }

    /// A fence that can't be changed, for a keeper without addresses.
    pub fn disabled() -> Self {
        Self { transactions: Err(libc::EOPNOTSUPP), ..Self::open(String::new()) }
    }

    /// Opens the sockets for renewals. Without them, each renewal needs a transaction.
    pub fn open_renewer(&self) -> io::Result<FenceRenewer> {
        FenceRenewer::open(self.table.clone())
    }

    /// Provides for addresses of this source. If it is new, the next [`KernelFence::write`] creates
    /// the tables again.
    pub fn add_source(&mut self, source: HoldSource) {
        if !std::mem::replace(&mut self.table.sources[source as usize], true) {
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

    /// Returns true while a transaction is in progress. Then there can't be another one.
    pub fn is_busy(&self) -> bool {
        self.transactions.as_ref().is_ok_and(TransactionSender::is_busy)
    }

    /// Returns a descriptor that is readable when [`KernelFence::take_update`] has a late result.
    pub fn finished(&self) -> Option<BorrowedFd<'_>> {
        self.transactions.as_ref().ok()?.finished()
    }

    /// Starts to write the entries of all addresses, and to start the `timers` that have an end.
    /// Creates the tables if necessary.
    ///
    /// The kernel gets relative timeouts. If this process is frozen between reading the clock and
    /// the system call, they end too late. So the caller has to check the time afterwards.
    pub fn write(
        &mut self,
        entries: impl Iterator<Item = FenceChange> + Clone,
        timers: PerSource<Option<Instant>>,
    ) {
        let Ok(transactions) = &mut self.transactions else { return };
        let is_installed = self.state == TableState::Installed;
        let changes = entries.map(|c| FenceChange { old: c.old.filter(|_| is_installed), ..c });
        transactions.send(|b| {
            if !is_installed {
                self.table.add_tables(b, &self.open_ports);
            }
            for (source, until) in HoldSource::ALL.into_iter().zip(timers) {
                if let Some(until) = until {
                    self.table.start_timer(b, source, until - clock::now());
                }
            }
            self.table.change_elements(b, changes);
        });
        (self.has_written_tables, self.has_changed_since) = (!is_installed, false);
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
            errno == libc::EPERM && std::mem::replace(&mut self.table.can_change_packets, false);
        if were_deleted {
            self.mark_outdated(TableChange::Certain);
        } else if errno == 0 && !self.has_changed_since {
            self.state = TableState::Installed;
        }
        let must_repeat = were_deleted || is_too_much || errno == 0 && self.has_changed_since;
        Some(FenceUpdate { errno: (!must_repeat).then_some(errno), recreated })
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
        delete_tables(wait_idle(&mut self.transactions)?, &self.table.name, families)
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
            table_name: fence.table.name.clone(),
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
