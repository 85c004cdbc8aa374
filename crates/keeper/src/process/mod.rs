//! The keeper's loop. It has real-time priority, and adds, removes and announces all addresses.
//!
//! It neither writes to the log nor waits for nf_tables, because both can block, and an address must
//! be removed in time. The daemon logs its reports, and the [worker](crate::worker) writes the tables.

mod actions; // carries out what the decisions return
mod address; // one VIP
mod events; // waits, and passes on what has happened
mod fencing; // connects the addresses with their deadlines and the fence
mod network; // frames to and from other hosts
mod open; // the start and the end
mod reload; // changes of the configuration
mod router; // frames to and from the router of a pair

use crate::config::{KeeperConfig, ReadConfig, Reader};
use crate::deadline_thread::DeadlineKeeper;
use crate::decisions::{KeeperInput, KeeperLifecycle};
use crate::host::Host;
use crate::kernel::route::Route;
use crate::locks::SharedLocks;
use crate::ownership::OwnershipRecord;
use crate::worker::{Job, Outcome, Services};
use actions::FrameBudget;
use address::AddressRow;
use fencing::{Fence, KnownLimits};
use kube_vip_sys::clock::{self, Instant, Timer};
use kube_vip_sys::ipc::Queue;
use kube_vip_sys::netlink::Netlink;
use kube_vip_sys::process::SignalReader;
use network::{ExitSender, FrameSockets};
use nix::unistd::Pid;
use router::RouterReplies;
use std::collections::BTreeSet;
use std::io;
use std::net::IpAddr;
use std::os::fd::OwnedFd;

/// The daemon, a child of the keeper.
#[derive(Clone, Copy, Debug)]
pub struct DaemonProcess {
    pub pid: Pid,
    /// The daemon runs as another user, so the keeper needs CAP_KILL to end it.
    pub other_user: bool,
}

/// Why [`Keeper::run`] returned.
#[derive(Debug, Default)]
pub struct KeeperExit {
    /// The kernel no longer lists any of the addresses. Otherwise they disappear at the end of
    /// their lifetime.
    pub vips_removed: bool,
    /// The keeper was stopped by a signal.
    pub stopped: bool,
    /// The daemon's exit code, or 128 + the signal that ended it. `None` if it wasn't a child or
    /// can't be ended.
    pub daemon_exit_code: Option<u8>,
    pub error: Option<io::Error>,
}

impl KeeperExit {
    /// Returns the keeper's exit code: the daemon's, but never 0 after an error.
    pub fn exit_code(&self) -> u8 {
        let is_clean = self.vips_removed && self.error.is_none();
        match self.daemon_exit_code {
            Some(0) | None if !is_clean => 1,
            Some(code) => code,
            None => u8::from(!self.stopped),
        }
    }
}

pub struct Keeper {
    config: KeeperConfig,
    reloads: Reloads,
    locks: SharedLocks,
    record: Option<OwnershipRecord>,
    /// Sorted by address.
    rows: Vec<AddressRow>,
    lifecycle: KeeperLifecycle,
    deadlines: DeadlineKeeper,
    limits: KnownLimits,
    /// `None` until there is an address to name its tables after.
    fence: Option<Fence>,
    host: HostWatch,
    worker: WorkerLink,
    daemon: DaemonLink,
    /// `None` without CAP_NET_RAW.
    frames: Option<FrameSockets>,
    router_replies: RouterReplies,
    frame_budget: FrameBudget,
    exit_sender: Option<ExitSender>,
    signals: SignalReader,
    timer: Timer,
    exit: KeeperExit,
}

struct Reloads {
    read_config: ReadConfig,
    reader: Option<Reader>,
    /// The file has to be read again when `reader` has finished.
    must_read_again: bool,
    /// One of the requests that have no reply yet is for the file, and not only for the lists.
    includes_file: bool,
    has_reloaded: bool,
    /// When to try again to lock the addresses that another keeper has.
    lock_retry_at: Option<Instant>,
}

struct HostWatch {
    route: Route,
    events: Netlink,
    known: Host,
    /// The names of the interfaces that have VIPs. Events about others change nothing.
    row_interfaces: BTreeSet<String>,
    /// Events about interfaces were lost.
    needs_links: bool,
    /// The IPv4 addresses have to be read again, and the IPv6 addresses.
    needs_addresses: [bool; 2],
}

struct WorkerLink {
    jobs: Queue<Job>,
    outcomes: Queue<Outcome>,
    /// What it was told last.
    services: Services,
}

#[derive(Default)]
struct DaemonLink {
    socket: Option<OwnedFd>,
    process: Option<DaemonProcess>,
    is_full: bool,
    /// How many orders were read after the last wait.
    order_count: usize,
}

impl Keeper {
    fn find_row(&self, address: IpAddr) -> Option<usize> {
        self.rows.binary_search_by_key(&address, |row| row.place.address).ok()
    }

    /// Returns this node's address, which the other nodes use to reach it.
    fn node_address(&self) -> Option<IpAddr> {
        self.config.peers.as_ref().map(|peers| peers.node_address)
    }

    /// Handles an input that concerns the process and all addresses.
    fn tell_all(&mut self, input: KeeperInput) {
        self.lifecycle.handle_input(input, clock::now());
        self.rows.iter_mut().for_each(|row| row.tell(input));
    }
}
