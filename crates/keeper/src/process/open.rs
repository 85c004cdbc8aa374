//! Opens everything that the keeper needs, and removes what an earlier run left.

use super::spread::SpreadControl;
use super::{ExitNoticeSender, Keeper, KeeperConfig};
use crate::MAX_KEEPER_ADDRESSES;
use crate::cleanup::{self, OwnershipRecord};
use crate::connections::ConnectionCloser;
use crate::deadline_thread::DeadlineKeeper;
use crate::decisions::KeeperLifecycle;
use crate::error::{KeeperOpenError, KeeperOpenErrorKind};
use crate::fence::{
    KernelFence, LocalRedirect, SPREAD_SUFFIX, TableEvents, spread_table_name, table_address,
    table_name,
};
use crate::frames;
use crate::host_addresses::HostAddressTable;
use crate::locks::AddressLocks;
use crate::messages::MAX_KEEPER_MESSAGE_BYTES;
use crate::ownership::InterfaceAddress;
use kube_vip_sys::clock::{Instant, Timer};
use kube_vip_sys::host::InterfaceQuery;
use kube_vip_sys::netlink::{ADDRESS_EVENT_GROUPS, NetlinkSocket};
use kube_vip_sys::packet::{FrameListener, FrameSender};
use kube_vip_sys::process::{CONTROL_SIGNALS, SignalReader};
use nix::sys::signal::Signal;
use std::io;
use std::net::IpAddr;
use std::path::Path;

impl Keeper {
    /// Locks the addresses, opens all sockets, and removes addresses that an earlier run left.
    ///
    /// An address that another keeper on this host has stays off. [`Keeper::run`] reports it as
    /// [`KeeperReport::Foreign`](crate::KeeperReport), and tries again.
    ///
    /// Call it while the process has only one thread. It blocks SIGTERM, SIGINT, SIGHUP and
    /// SIGCHLD, also in processes that are forked later. They need a [`SignalReader`] of their own.
    pub fn open(config: &KeeperConfig) -> Result<Self, KeeperOpenError> {
        let failed_to =
            |task: &'static str| move |e: io::Error| KeeperOpenError::from_io_error(task, None, &e);
        check_count(&config.addresses)?;
        let interfaces = InterfaceQuery::open().map_err(failed_to("open a socket"))?;
        let mut locks = AddressLocks::default();
        let mut places = config.addresses.clone();
        if !config.old_services.is_empty() {
            let _ = kube_vip_sys::process::raise_fd_limit(); // each address has a lock
            places.extend(config.old_services.iter().cloned());
        }
        places.retain(|place| locks.wait_for_lock(place.address).is_ok());
        let mut host = HostAddressTable::open().map_err(failed_to("open a netlink socket"))?;
        let events = NetlinkSocket::open(ADDRESS_EVENT_GROUPS)
            .map_err(failed_to("open a netlink socket"))?;
        if !host.can_change() {
            let text = "can't change addresses: Operation not permitted (needs CAP_NET_ADMIN)";
            return Err(KeeperOpenError::new(KeeperOpenErrorKind::Privileges, text));
        }
        if !locks.can_detect_others() {
            log::warn!(
                "can't lock the addresses (needs CAP_NET_BIND_SERVICE): a second kube-vip on this host would not be detected"
            );
        }
        let (frame_sender, listeners) = open_packet_sockets(config, &interfaces)?;
        let mut spread = SpreadControl::default();
        let record =
            remove_old_addresses(&mut host, &places, config, &interfaces, &mut spread.old_tables)?;
        let [term, int, hup] = CONTROL_SIGNALS;
        let signals = SignalReader::open(&[term, int, hup, Signal::SIGCHLD])
            .map_err(failed_to("open a signalfd"))?;
        let timer = Timer::open().map_err(failed_to("open a timerfd"))?;
        let deadlines =
            DeadlineKeeper::open(config.max_hold).map_err(failed_to("open a timerfd"))?;
        let mut keeper = Self {
            config: config.clone(),
            locks,
            host,
            has_tables: false,
            table_events: None,
            redirect: None,
            spread,
            connections: None,
            fence: KernelFence::disabled(),
            lifecycle: KeeperLifecycle::default(),
            deadlines,
            terms: Default::default(),
            terms_valid_until: Instant::default(),
            has_new_terms: false,
            record,
            exit_sender: open_exit_sender(config),
            events,
            interfaces,
            row_interfaces: Vec::new(),
            own_macs: Vec::new(),
            own_interface: None,
            rows: Vec::new(),
            frame_sender,
            listeners,
            signals,
            timer,
            buffer: vec![0; 32 * 1024].into(),
            encoded: Vec::with_capacity(MAX_KEEPER_MESSAGE_BYTES),
            config_reader: None,
        };
        // The addresses of an earlier run need its fence, so they must have been removed before. The
        // new tables have the same name.
        keeper.open_tables();
        keeper.add_rows(&places);
        keeper.cover_addresses();
        while keeper.write_fence() {}
        Ok(keeper)
    }

    /// Opens the kernel's tables. They are named after an address that no other keeper can have.
    pub(super) fn open_tables(&mut self) {
        let Some(name) = self.locks.first().map(table_name) else { return };
        self.has_tables = true;
        self.connections = open_connection_closer(&name);
        self.fence = KernelFence::open(name);
        self.deadlines.set_renewer(self.fence.open_renewer().ok());
        self.redirect = LocalRedirect::open(&self.fence).ok();
        self.open_table_events();
    }

    pub(super) fn open_table_events(&mut self) {
        let spread_port = self.spread.thread.as_ref().map(|(_, port)| *port);
        self.table_events =
            TableEvents::open(&self.fence, self.redirect.as_ref(), spread_port).ok();
    }

    /// Lets threads send the transactions for these tables. Without them, another program that loads
    /// many rules delays everything.
    pub(super) fn start_threads(&mut self) {
        let redirect = self.redirect.as_mut().map_or(Ok(()), LocalRedirect::start_thread);
        if let Err(e) = self.fence.start_thread().and(redirect) {
            log::warn!(
                "can't start a thread: {e}; loading many firewall rules may move the addresses"
            );
        }
    }

    /// Returns this node's own address, which the other nodes use to reach it.
    pub(super) fn own_address(&self) -> Option<IpAddr> {
        self.exit_sender.as_ref().map(|sender| sender.config.from)
    }

    /// Updates the fence, the listeners and the ownership record after the rows have changed.
    pub(super) fn cover_addresses(&mut self) {
        let addresses: Vec<_> = self.rows.iter().map(|row| row.place.address).collect();
        let rows = self.rows.iter();
        let ports =
            rows.flat_map(|row| row.lasting_ports().iter().map(|p| (row.place.address, *p)));
        self.fence.set_open_ports(ports.collect());
        self.fence.reserve(addresses.len());
        if let Some(redirect) = &mut self.redirect {
            redirect.reserve(self.rows.iter().map(|row| row.place.redirect.len()).sum());
        }
        for (listener, ipv6) in self.listeners.iter().flatten().zip([false, true]) {
            let watched: Vec<_> = addresses
                .iter()
                .copied()
                .chain(self.own_address())
                .filter(|address| address.is_ipv6() == ipv6)
                .collect();
            // After an error, claims go unnoticed until the next change. Nothing depends on them.
            let _ = listener.listen_for(&watched);
        }
        if let Some(record) = &mut self.record {
            let _ = record.write(self.rows.iter().map(|row| &row.place));
        }
    }
}

fn open_connection_closer(table_name: &str) -> Option<ConnectionCloser> {
    let log_error = |e| {
        log::info!(
            "this kernel can't close connections ({e}): after an address has moved, a client that only receives waits until its own timeout"
        );
    };
    ConnectionCloser::open(table_name).map_err(log_error).ok()
}

fn check_count(places: &[InterfaceAddress]) -> Result<(), KeeperOpenError> {
    let error = |text: String| KeeperOpenError::new(KeeperOpenErrorKind::Interface, text);
    if places.len() > MAX_KEEPER_ADDRESSES {
        return Err(error(format!(
            "there are {} addresses; one node can have {MAX_KEEPER_ADDRESSES}",
            places.len()
        )));
    }
    Ok(())
}

/// The listeners are for claims to IPv4 and IPv6 addresses, and for hellos.
type PacketSockets = (Option<FrameSender>, Option<[FrameListener; 3]>);

/// Opens the sockets for announcements and claims.
///
/// If no interface needs announcements, the sockets are only for probes, and an error is ignored.
fn open_packet_sockets(
    config: &KeeperConfig,
    interfaces: &InterfaceQuery,
) -> Result<PacketSockets, KeeperOpenError> {
    let mut is_announced = config.has_services;
    for place in &config.addresses {
        // An interface that doesn't exist yet may be Ethernet.
        let can_announce =
            interfaces.get(&place.interface).map_or(true, |interface| interface.mac.is_some());
        is_announced |= can_announce;
        if !can_announce {
            log::info!(
                "{} isn't an Ethernet interface: not announcing {}",
                place.interface,
                place.address
            );
        }
    }
    let open_listeners = || -> io::Result<[FrameListener; 3]> {
        Ok([
            FrameListener::open_for_claims(false)?,
            FrameListener::open_for_claims(true)?,
            FrameListener::open_for_protocol(frames::HELLO_ETHERTYPE, 14, frames::HELLO_MAGIC)?,
        ])
    };
    match FrameSender::open().and_then(|sender| Ok((sender, open_listeners()?))) {
        Ok((sender, listeners)) => Ok((Some(sender), Some(listeners))),
        Err(_) if !is_announced => Ok((None, None)),
        Err(e) => {
            let task = "open a packet socket to announce addresses";
            Err(KeeperOpenError::from_io_error(task, Some("CAP_NET_RAW"), &e))
        }
    }
}

fn open_exit_sender(config: &KeeperConfig) -> Option<ExitNoticeSender> {
    let config = config.exit_notice.as_ref()?;
    let log_error = |e| {
        log::warn!(
            "can't send from {}: {e}; if the daemon crashes, the other nodes have to wait until the lease expires",
            config.from
        )
    };
    ExitNoticeSender::open(config).map_err(log_error).ok()
}

/// Removes the addresses and fences that an earlier run left. Returns the ownership record if this
/// kernel needs one. Adds the tables to `old_tables` that Services may still need.
fn remove_old_addresses(
    host: &mut HostAddressTable,
    places: &[InterfaceAddress],
    config: &KeeperConfig,
    interfaces: &InterfaceQuery,
    old_tables: &mut Vec<String>,
) -> Result<Option<OwnershipRecord>, KeeperOpenError> {
    let state_file = &config.state_file;
    let index = |name: &str| interfaces.get(name).map_or(0, |i| i.index);
    let ours = cleanup::ownership_rules(places, index, state_file);
    let report = cleanup::remove_old_addresses(host, &ours).map_err(|e| {
        let task = "remove addresses of an earlier run";
        KeeperOpenError::from_io_error(task, Some("CAP_NET_ADMIN"), &e)
    })?;
    for address in report.removed {
        log::info!("removed {address}, which an earlier run left");
    }
    // A table with the name of ours is replaced without a gap. It may silence copies, or serve
    // clients.
    let served = places.iter().filter(|place| !place.spread.ports.is_empty());
    let mut kept: Vec<String> = served.map(|place| spread_table_name(place.address)).collect();
    kept.extend(places.first().map(|place| table_name(place.address)));
    cleanup::remove_dead_fences(host, &ours, &mut |name| {
        let is_configured = places.iter().any(|place| table_address(name) == Some(place.address));
        let is_for_service = config.has_services && name.ends_with(SPREAD_SUFFIX) && !is_configured;
        old_tables.extend(is_for_service.then(|| name.to_owned()));
        is_for_service || kept.iter().any(|kept| kept == name)
    });
    Ok(if cleanup::kernel_has_proto() { None } else { create_record(state_file) })
}

fn create_record(path: &Path) -> Option<OwnershipRecord> {
    let log_error = |e| {
        log::warn!(
            "can't write {}: {e}. Before Linux 5.18, kube-vip needs this file to recognize its own addresses after a crash",
            path.display()
        )
    };
    OwnershipRecord::create(path).map_err(log_error).ok()
}
