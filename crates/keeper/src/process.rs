//! The keeper process: opens everything that needs privileges, and then handles all addresses in
//! one loop.
//!
//! The loop neither allocates memory nor writes to the log, because both can block, and an address
//! must be removed in time. The daemon logs the keeper's reports. The table of addresses changes
//! only after a reload, for which a separate process reads the configuration file, and after the
//! end of another keeper that had one of the addresses.

mod event_loop;
mod events;
mod fence_updates;
mod open;
mod reload;
mod spread;

use super::cleanup::OwnershipRecord;
use super::connections::ConnectionCloser;
use super::deadline_thread::DeadlineKeeper;
use super::decisions::{
    AddressKeeper, AddressPresence, KeeperInput, KeeperLifecycle, PerSource, SourceTerms,
};
use super::fence::{KernelFence, LocalRedirect, RedirectedPort, TableEvents};
use super::host_addresses::HostAddressTable;
use super::locks::AddressLocks;
use super::ownership::{AddressOwner, InterfaceAddress, OwnershipRule};
use super::route_messages::{AddressChange, HostAddress, INFINITE_LIFETIME, full_prefix_len};
use kube_vip_common::exit_notice::ExitSecret;
use kube_vip_common::ip_network::IpNetwork;
use kube_vip_common::spread::SpreadPorts;
use kube_vip_sys::clock::{Instant, Timer};
use kube_vip_sys::host::{InterfaceInfo, InterfaceQuery};
use kube_vip_sys::netlink::NetlinkSocket;
use kube_vip_sys::packet::{FrameListener, FrameSender};
use kube_vip_sys::process::SignalReader;
use kube_vip_sys::tcp;
use nix::unistd::Pid;
use socket2::Type;
use std::io;
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::path::PathBuf;
use std::time::Duration;

pub use reload::{KeeperConfigReader, ReloadedKeeperConfig};
use spread::SpreadControl;

#[derive(Clone, Debug)]
pub struct KeeperConfig {
    /// At least one address, and at most [`super::MAX_KEEPER_ADDRESSES`].
    pub addresses: Vec<InterfaceAddress>,
    /// Maximum duration of a hold.
    pub max_hold: Duration,
    /// File for the ownership record, which only kernels before 5.18 need.
    pub state_file: PathBuf,
    /// `None` with `singleNode`.
    pub exit_notice: Option<ExitNoticeConfig>,
    /// The first reload will add the addresses of Kubernetes Services.
    pub has_services: bool,
    /// Those of the last run. Until then, their copies on other interfaces must stay silent.
    pub old_services: Vec<InterfaceAddress>,
}

/// The daemon, a child of the keeper.
#[derive(Clone, Copy, Debug)]
pub struct DaemonProcess {
    pub pid: Pid,
    /// The daemon runs as another user, so the keeper needs CAP_KILL to end it.
    pub other_user: bool,
}

/// Why [`Keeper::run`] returned.
#[derive(Debug)]
pub struct KeeperExit {
    /// The kernel no longer lists any of the addresses. Otherwise they disappear at the end of
    /// their lifetime.
    pub addresses_removed: bool,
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
        let is_clean = self.addresses_removed && self.error.is_none();
        match self.daemon_exit_code {
            Some(0) | None if !is_clean => 1,
            Some(code) => code,
            None => u8::from(!self.stopped),
        }
    }
}

/// A keeper that has opened everything, but holds no address yet.
///
/// The daemon's process must drop it right after the fork, because it contains the locks of the
/// addresses.
#[derive(Debug)]
pub struct Keeper {
    config: KeeperConfig,
    locks: AddressLocks,
    host: HostAddressTable,
    fence: KernelFence,
    lifecycle: KeeperLifecycle,
    deadlines: DeadlineKeeper,
    /// What the addresses know about their sources.
    terms: PerSource<SourceTerms>,
    /// No further hold expires before this time.
    terms_valid_until: Instant,
    /// Not all addresses have acted on `terms` yet.
    has_new_terms: bool,
    redirect: Option<LocalRedirect>,
    spread: SpreadControl,
    /// False until there is an address to name them after.
    has_tables: bool,
    /// `None` if this kernel has no nf_tables.
    table_events: Option<TableEvents>,
    /// `None` if this kernel can neither close nor reset connections.
    connections: Option<ConnectionCloser>,
    record: Option<OwnershipRecord>,
    exit_sender: Option<ExitNoticeSender>,
    events: NetlinkSocket,
    interfaces: InterfaceQuery,
    row_interfaces: Vec<RowInterface>,
    /// MAC addresses of all interfaces. Claims from them are our own.
    own_macs: Vec<[u8; 6]>,
    /// The interface that has this node's own address.
    own_interface: Option<InterfaceInfo>,
    /// Sorted by address.
    rows: Vec<AddressRow>,
    frame_sender: Option<FrameSender>,
    /// For claims to IPv4 and IPv6 addresses, and for hellos.
    listeners: Option<[FrameListener; 3]>,
    signals: SignalReader,
    timer: Timer,
    buffer: Box<[u8]>,
    /// For encoding messages.
    encoded: Vec<u8>,
    config_reader: Option<KeeperConfigReader>,
}

impl Keeper {
    fn find_row(&self, address: IpAddr) -> Option<usize> {
        find_row(&self.rows, address)
    }

    /// Sets the function that reads the configuration file again after a reload.
    pub fn set_config_reader(&mut self, reader: KeeperConfigReader) {
        self.config_reader = Some(reader);
    }
}

/// `rows` are sorted by address.
fn find_row(rows: &[AddressRow], address: IpAddr) -> Option<usize> {
    rows.binary_search_by_key(&address, |row| row.place.address).ok()
}

/// An interface that has shared addresses.
#[derive(Debug)]
struct RowInterface {
    /// Its name in the configuration, which may be an alternative name.
    name: String,
    /// `None` if the interface doesn't exist at the moment.
    current: Option<InterfaceInfo>,
}

/// One shared address.
#[derive(Debug)]
struct AddressRow {
    place: InterfaceAddress,
    address_keeper: AddressKeeper,
    ownership: OwnershipRule,
    /// Index of its interface in [`Keeper::row_interfaces`].
    interface: usize,
    dumped: DumpedAddress,
    /// It had TCP connections when those of all addresses were listed last.
    has_connections: bool,
}

/// What the last dump contained about an address.
#[derive(Clone, Copy, Debug, Default)]
struct DumpedAddress {
    ours: bool,
    foreign: bool,
    /// An interface outside the address's network has it too: `lo` for direct routing, or
    /// `kube-ipvs0`.
    has_copy: bool,
    /// The other interface whose addresses are being read.
    other: OtherInterface,
    /// Index of the interface that has our address, if it isn't the configured one.
    stray_index: Option<u32>,
    /// Our IPv4 address comes before all others of its interface, so the kernel would use it as the
    /// source of multicast.
    is_first: bool,
    /// This node's own address for local services, and how suitable it is.
    own_address: Option<(SourceSuitability, IpAddr)>,
    /// The prefix length of that address.
    own_prefix: u8,
    /// The prefix length of our address, if it is there.
    our_prefix: Option<u8>,
}

/// An interface that isn't configured for the shared address.
#[derive(Clone, Copy, Debug, Default)]
struct OtherInterface {
    index: u32,
    has_address: bool,
    is_in_network: bool,
}

/// The address is in the same network as the shared one, and it is permanent.
type SourceSuitability = (bool, bool);

impl AddressRow {
    /// Adds, renews or removes the address. Returns 0 or an errno.
    ///
    /// Our address is removed from the interface that has it, even if that was renamed or replaced.
    fn change_address(&mut self, host: &mut HostAddressTable, change: AddressChange) -> i32 {
        let is_removal = change == AddressChange::Remove;
        let stray_index = self.dumped.stray_index.filter(|_| is_removal);
        let index = stray_index.unwrap_or(self.ownership.interface_index);
        let (address, prefix) = (self.place.address, self.dumped.our_prefix);
        let prefix = prefix.unwrap_or(self.wanted_prefix());
        let lifetime = self.address_keeper.address_lifetime();
        let errno = if is_removal && self.dumped.is_first {
            host.remove_alone((address, prefix), index)
        } else {
            host.change_address(change, (address, prefix), index, lifetime)
        };
        if errno == 0 {
            self.dumped.our_prefix = Some(prefix).filter(|_| !is_removal);
        }
        errno
    }

    /// Returns the prefix length for the address. If all nodes serve it, it is a secondary address in
    /// the network of this node's own. Only then do programs on this node use the own one as their
    /// source when they connect to it, so that their connections survive a move.
    fn wanted_prefix(&self) -> u8 {
        let SpreadPorts { ports, is_service } = &self.place.spread;
        match self.dumped.own_address {
            Some(((true, _), IpAddr::V4(own)))
                if !(ports.is_empty()
                    || *is_service
                    || self.ownership.has_record
                    || own.is_link_local()) =>
            {
                self.dumped.own_prefix
            }
            _ => full_prefix_len(self.place.address),
        }
    }

    /// Stores an address from a dump.
    fn record_address(&mut self, a: &HostAddress) {
        match self.ownership.find_owner(a) {
            AddressOwner::Ours => {
                (self.dumped.ours, self.dumped.our_prefix) = (true, Some(a.prefix))
            }
            // Our address, but its interface was renamed or is no longer the configured one.
            AddressOwner::Foreign if self.ownership.is_left_over(a) => {
                (self.dumped.ours, self.dumped.our_prefix) = (true, Some(a.prefix));
                self.dumped.stray_index = Some(a.interface_index);
            }
            _ if a.interface_index != self.ownership.interface_index => self.record_elsewhere(a),
            AddressOwner::Foreign => self.dumped.foreign = true,
            AddressOwner::Unrelated if a.is_usable_source() => {
                self.dumped.is_first |=
                    self.dumped.ours && self.dumped.own_address.is_none() && a.address.is_ipv4();
                let network = IpNetwork { address: a.address, prefix_len: a.prefix };
                let is_permanent = a.preferred_seconds == INFINITE_LIFETIME;
                let suitability = (network.contains(self.place.address), is_permanent);
                if self.dumped.own_address.is_none_or(|(best, _)| best < suitability) {
                    self.dumped.own_address = Some((suitability, a.address));
                    self.dumped.own_prefix = a.prefix;
                }
            }
            AddressOwner::Unrelated => {}
        }
    }

    /// Stores an address of another interface. The kernel lists all addresses of one interface
    /// before those of the next.
    ///
    /// The shared address belongs to another program if that interface is in the same network.
    /// Otherwise it is only a copy, and this node can hold the address.
    fn record_elsewhere(&mut self, a: &HostAddress) {
        let (vip, dumped) = (self.place.address, &mut self.dumped);
        if dumped.other.index != a.interface_index {
            dumped.other = OtherInterface { index: a.interface_index, ..Default::default() };
        }
        let network = IpNetwork { address: a.address, prefix_len: a.prefix };
        dumped.other.has_address |= a.address == vip;
        dumped.other.is_in_network |= !network.is_single_address() && network.contains(vip);
        dumped.has_copy |= dumped.other.has_address;
        dumped.foreign |= dumped.other.has_address && dumped.other.is_in_network;
    }

    /// Returns this node's own address, at which its services answer for the shared one.
    ///
    /// If there is a copy, the program that added it handles the traffic.
    fn service_address(&self) -> Option<IpAddr> {
        self.dumped.own_address.filter(|_| !self.dumped.has_copy).map(|(_, own)| own)
    }

    /// Returns the ports of `redirect`, if there is an address to redirect them to.
    fn redirected_ports(&self) -> impl Iterator<Item = RedirectedPort> + Clone {
        let (address, own) = (self.place.address, self.service_address());
        let ports = self.place.redirect.iter();
        ports.filter_map(move |&port| Some(RedirectedPort { address, port, own_address: own? }))
    }

    /// Returns true if the address has to be added again, behind the host's own address or with
    /// another prefix.
    fn must_move_back(&self) -> bool {
        (self.dumped.is_first
            || self.dumped.our_prefix.is_some_and(|is| is != self.wanted_prefix()))
            && self.dumped.stray_index.is_none()
            && self.address_keeper.is_holding()
    }

    /// Returns the result of a complete dump.
    fn dump_result(&self) -> KeeperInput {
        let DumpedAddress { ours, foreign, has_copy, .. } = self.dumped;
        // For IPv6, the kernel only answers for addresses of the interface that was asked.
        let has_copy = has_copy && self.place.address.is_ipv4();
        KeeperInput::AddressesDumped(AddressPresence { ours, foreign, has_copy })
    }
}

/// How the peers learn that the daemon has ended and that its addresses are gone.
#[derive(Clone, Debug)]
pub struct ExitNoticeConfig {
    /// The address at which the peers reach this node.
    pub from: IpAddr,
    /// The notice goes to these over UDP.
    pub peers: Vec<SocketAddr>,
    pub secret: ExitSecret,
}

#[derive(Debug)]
struct ExitNoticeSender {
    socket: UdpSocket,
    config: ExitNoticeConfig,
}

impl ExitNoticeSender {
    fn open(config: &ExitNoticeConfig) -> io::Result<Self> {
        // At boot, an IPv6 address may not be usable yet.
        let socket = tcp::bind_socket(Type::DGRAM, (config.from, 0).into(), true)?;
        Ok(Self { socket: socket.into(), config: config.clone() })
    }

    /// Errors are ignored, because the notice is repeated, and without it the peers wait until the
    /// lease expires.
    fn send(&self) {
        for peer in &self.config.peers {
            let _ = self.socket.send_to(&self.config.secret.notice(), peer);
        }
    }
}
