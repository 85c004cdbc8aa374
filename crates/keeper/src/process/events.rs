//! Waits for events and handles them: changes of addresses and interfaces, orders from the daemon,
//! signals, and frames of other hosts.

use super::event_loop::KeeperLoop;
use super::spread::is_unused_table;
use super::{AddressRow, Keeper, find_row};
use crate::decisions::KeeperInput;
use crate::fence::{LocalRedirect, SPREAD_SUFFIX, TableChange};
use crate::frames;
use crate::messages::{
    FromKeeper, KeeperOrder, KeeperReport, RefusalReason, RemovalReason, ToKeeper, receive_message,
    send_message,
};
use crate::ownership::AddressOwner;
use crate::route_messages::{HostAddress, NetlinkEvent, NetlinkMessages};
use kube_vip_common::ip_network::IpNetwork;
use kube_vip_sys::clock;
use kube_vip_sys::epoll::{self, PollInterest};
use kube_vip_sys::host;
use kube_vip_sys::packet::FrameListener;
use kube_vip_sys::process;
use nix::sys::signal::Signal;
use std::io;
use std::os::fd::AsFd;
use std::time::Duration;

/// Maximum number of messages of one kind that are read before other kinds have their turn.
const MAX_READS_PER_TURN: usize = 64;
/// The same for orders. Those that arrive together only need one change of the fence.
const MAX_ORDERS_PER_TURN: usize = 1024;
/// Minimum time between reading frames of other hosts.
///
/// Any machine on the network can send as many as it likes, and the keeper has a higher priority
/// than all other programs.
const FRAME_READ_INTERVAL: Duration = Duration::from_millis(100);

impl KeeperLoop {
    pub(super) fn wait_for_events(&mut self) -> io::Result<()> {
        let daemon_interest = match (self.socket_full, self.keeper.lifecycle.is_backed_up()) {
            (true, true) => PollInterest::Write,
            (true, false) => PollInterest::ReadOrWrite,
            (false, _) => PollInterest::Read,
        };
        let listeners =
            self.keeper.listeners.as_ref().filter(|_| self.frames_paused_until.is_none());
        let [arp, advertisements, hellos] =
            listeners.map_or([None; 3], |l| l.each_ref().map(|l| Some(l.as_fd())));
        let tables = self.keeper.table_events.as_ref();
        let fence = self.keeper.fence.finished();
        let redirect = self.keeper.redirect.as_ref().and_then(LocalRedirect::finished);
        // After the last one, `update_redirect` does the rest.
        let [
            timer,
            daemon,
            events,
            tables,
            signals,
            arp,
            advertisements,
            hellos,
            config,
            fence,
            deadlines,
            ..,
        ] = epoll::wait_ready([
            Some((self.keeper.timer.as_fd(), PollInterest::Read)),
            self.daemon.as_ref().map(|fd| (fd.as_fd(), daemon_interest)),
            Some((self.keeper.events.as_fd(), PollInterest::Read)),
            tables.map(|events| (events.as_fd(), PollInterest::Read)),
            Some((self.keeper.signals.as_fd(), PollInterest::Read)),
            arp.map(|fd| (fd, PollInterest::Read)),
            advertisements.map(|fd| (fd, PollInterest::Read)),
            hellos.map(|fd| (fd, PollInterest::Read)),
            self.reader_process.as_ref().map(|r| (r.as_fd(), PollInterest::Read)),
            fence.map(|fd| (fd, PollInterest::Read)),
            Some((self.keeper.deadlines.waker(), PollInterest::Read)),
            redirect.map(|fd| (fd, PollInterest::Read)),
        ])?;
        // Changes of addresses come first, because the decisions about orders depend on them.
        if events {
            self.read_events();
        }
        if deadlines {
            self.keeper.deadlines.on_woken();
        }
        if fence {
            self.keeper.finish_fence_write();
        }
        if tables {
            self.read_table_events();
        }
        self.order_count = if daemon { self.read_orders() } else { 0 };
        if signals {
            self.read_signals();
        }
        if arp || advertisements || hellos {
            self.read_frames();
        }
        if config {
            self.on_config_read();
        }
        if timer {
            self.keeper.timer.on_expired();
            self.frames_paused_until =
                self.frames_paused_until.filter(|until| clock::now() < *until);
            if self.lock_retry_at.is_some_and(|at| clock::now() >= at) {
                self.use_addresses();
            }
        }
        Ok(())
    }

    /// Creates our tables again if another program has changed or deleted them: it may have loaded
    /// an old copy. Deletes copies that have another name.
    fn read_table_events(&mut self) {
        let Keeper { table_events, buffer, fence, locks, rows, spread, .. } = &mut self.keeper;
        let Some(events) = table_events else { return };
        let change = events.read_all(buffer, |name, is_new| {
            if is_new && is_unused_table(name, rows, locks) {
                fence.delete_old_copy(name);
            } else if name.ends_with(SPREAD_SUFFIX) {
                spread.mark_outdated(name);
            }
        });
        if change == TableChange::None {
            return;
        }
        self.keeper.fence.mark_outdated(change);
        if let Some(redirect) = &mut self.keeper.redirect {
            redirect.mark_outdated(); // updated before the next wait
        }
        self.keeper.spread.is_outdated = true;
    }

    fn read_events(&mut self) {
        for _ in 0..MAX_READS_PER_TURN {
            if !self.read_event() {
                return;
            }
        }
    }

    /// Reads and handles one datagram of events. Returns false if there is none.
    pub(super) fn read_event(&mut self) -> bool {
        match self.keeper.events.receive(&mut self.keeper.buffer) {
            Ok(n) => self.handle_events(n),
            Err(e) if e.kind() == io::ErrorKind::WouldBlock => return false,
            Err(_) => {
                // Events were lost (ENOBUFS), so everything has to be read again.
                for row in 0..self.keeper.rows.len() {
                    self.handle_input(row, KeeperInput::AddressEvent);
                }
                self.refresh_interfaces();
            }
        }
        true
    }

    /// Handles the first `len` bytes in the buffer.
    fn handle_events(&mut self, len: usize) {
        let now = clock::now();
        let mut has_link_event = false;
        for message in NetlinkMessages(&self.keeper.buffer[..len]) {
            match message.event {
                NetlinkEvent::Address(a) => {
                    recheck_address(&mut self.keeper.rows, &a, true, now);
                    has_link_event |= self.keeper.row_interfaces.iter().any(|i| i.name.is_empty());
                    // The host has a new address of its own. If it was only removed and added
                    // again, it comes after ours.
                    for row in self.keeper.rows.iter_mut().take_while(|_| a.is_usable_source()) {
                        let is_own_address = a.address.is_ipv4() == row.place.address.is_ipv4()
                            && a.interface_index == row.ownership.interface_index;
                        if is_own_address && row.service_address() != Some(a.address) {
                            row.address_keeper.handle_input(KeeperInput::AddressEvent, now);
                        }
                        // Clients may arrive on another interface now.
                        self.keeper.spread.is_outdated |= !is_own_address
                            && !row.lasting_ports().is_empty()
                            && IpNetwork { address: a.address, prefix_len: a.prefix }
                                .contains(row.place.address);
                    }
                }
                NetlinkEvent::AddressRemoved(a) => {
                    recheck_address(&mut self.keeper.rows, &a, false, now);
                    let rows = &mut self.keeper.rows;
                    let owner = find_row(rows, a.address).map(|n| rows[n].ownership.find_owner(&a));
                    for row in rows.iter_mut().take_while(|_| owner != Some(AddressOwner::Ours)) {
                        if row.service_address() == Some(a.address) {
                            row.address_keeper.handle_input(KeeperInput::AddressEvent, now);
                        }
                    }
                }
                NetlinkEvent::Link => has_link_event = true,
                _ => {}
            }
        }
        if has_link_event {
            self.refresh_interfaces();
        }
    }

    /// Reads all interfaces again. They may have been removed, or replaced by others with the same
    /// name and a new index.
    pub(super) fn refresh_interfaces(&mut self) {
        self.find_missing_interfaces();
        self.keeper.find_own_interface();
        self.keeper.own_macs = self.keeper.interfaces.list_macs();
        for n in 0..self.keeper.row_interfaces.len() {
            let interface = &mut self.keeper.row_interfaces[n];
            interface.current = self.keeper.interfaces.get(&interface.name).ok();
            self.refresh_rows_of(n);
        }
    }

    /// Looks for the interfaces of addresses that weren't in any network when the file was read.
    fn find_missing_interfaces(&mut self) {
        let mut has_found = false;
        for row in self.keeper.rows.iter_mut().filter(|row| row.place.interface.is_empty()) {
            if let Some((interface, _)) = host::find_interface_for(row.place.address) {
                (row.place.interface, has_found) = (interface, true);
            }
        }
        if has_found {
            self.keeper.add_rows(&[]);
            self.keeper.cover_addresses();
        }
    }

    /// Updates all addresses of one interface.
    fn refresh_rows_of(&mut self, interface: usize) {
        let current = self.keeper.row_interfaces[interface].current;
        let (present, up) = (current.is_some(), current.is_some_and(|i| i.up));
        let index = current.map_or(0, |i| i.index);
        let own_index = self.keeper.own_interface.map(|own| own.index);
        let lan = current
            .filter(|i| i.mac.is_some() && own_index.is_some_and(|own| own != i.index))
            .map(|i| i.index);
        for row in 0..self.keeper.rows.len() {
            if self.keeper.rows[row].interface != interface {
                continue;
            }
            let old_index = self.keeper.rows[row].ownership.interface_index;
            if index != old_index {
                if old_index != 0 {
                    self.handle_input(row, KeeperInput::Link { present: false, up: false });
                }
                self.handle_input(row, KeeperInput::AddressEvent);
                self.keeper.rows[row].ownership.interface_index = index;
            }
            self.handle_input(row, KeeperInput::Lan(lan));
            self.handle_input(row, KeeperInput::Link { present, up });
        }
    }

    /// Returns the number of orders.
    fn read_orders(&mut self) -> usize {
        if std::mem::take(&mut self.socket_full) {
            self.handle_input_everywhere(KeeperInput::SocketFull(false));
        }
        for count in 0..MAX_ORDERS_PER_TURN {
            // The reply to an order for an unknown address must not be dropped.
            let daemon = self.daemon.as_ref().filter(|_| !self.keeper.lifecycle.is_backed_up());
            match daemon.map(receive_message) {
                Some(Ok(Some(message))) => self.handle_message(message),
                Some(Err(e)) if e.kind() == io::ErrorKind::WouldBlock => return count,
                Some(Ok(None) | Err(_)) => self.on_daemon_closed(),
                None => return count,
            }
        }
        MAX_ORDERS_PER_TURN
    }

    fn handle_message(&mut self, message: ToKeeper) {
        let (address, order) = match message {
            ToKeeper::Address(address, order) => (address, order),
            ToKeeper::Reload => return self.start_reload(),
            ToKeeper::SayHello { lan, hello } => return self.keeper.say_hello(lan, &hello),
            ToKeeper::DelayStop(delay) => return self.keeper.lifecycle.delay_exit(delay),
        };
        if let Some(row) = self.keeper.find_row(address) {
            return match order {
                KeeperOrder::Hold { hold, source } => self.keeper.begin_hold(row, hold, source),
                _ => self.handle_input(row, KeeperInput::Order(order)),
            };
        }
        let report = match order {
            KeeperOrder::Hold { hold, .. } => {
                let refused = KeeperReport::Refused { hold, why: RefusalReason::NotConfigured };
                self.keeper.lifecycle.queue_report(FromKeeper::Address(address, refused));
                KeeperReport::Removed { hold, why: RemovalReason::Refused, took: Duration::ZERO }
            }
            // The keeper only forgets addresses that are gone.
            KeeperOrder::Release { hold } | KeeperOrder::Expire { hold } => {
                KeeperReport::Removed { hold, why: RemovalReason::Released, took: Duration::ZERO }
            }
            KeeperOrder::Probe => KeeperReport::Probing, // a hold would be refused
            KeeperOrder::CloseConnections => return,
        };
        self.keeper.lifecycle.queue_report(FromKeeper::Address(address, report));
    }

    pub(super) fn on_daemon_closed(&mut self) {
        self.daemon = None;
        self.handle_input_everywhere(if self.child.is_some() {
            KeeperInput::DaemonClosed
        } else {
            KeeperInput::DaemonEnded
        });
        self.reap_children();
    }

    fn read_signals(&mut self) {
        while let Some(signal) = self.keeper.signals.next_signal() {
            match signal {
                Signal::SIGCHLD => self.reap_children(),
                // The daemon handles it. For a reload, it also sends an order to the keeper.
                Signal::SIGHUP => {
                    if let Some(child) = self.child {
                        let _ = process::send_hangup(child.pid); // fails if it has just ended
                    }
                }
                _ => {
                    self.stopped = true;
                    self.handle_input_everywhere(KeeperInput::Stop);
                }
            }
        }
    }

    fn reap_children(&mut self) {
        while let Some((pid, code)) = process::reap_child() {
            if self.child.is_some_and(|c| c.pid == pid) {
                (self.child, self.daemon_exit_code) = (None, Some(code));
                self.handle_input_everywhere(KeeperInput::DaemonEnded);
            }
        }
    }

    fn read_frames(&mut self) {
        let Some(listeners) = &self.keeper.listeners else { return };
        self.frames_paused_until = Some(clock::now() + FRAME_READ_INTERVAL);
        let own_address = self.keeper.own_address();
        for listener in listeners {
            receive_frames(listener, &mut self.keeper.buffer, |frame, index| {
                if let Some(hello) = frames::parse_hello(frame) {
                    let is_ours =
                        self.keeper.rows.iter().any(|r| r.ownership.interface_index == index);
                    if let Some(daemon) = self.daemon.as_ref().filter(|_| is_ours) {
                        // If the daemon doesn't read, this is like a lost frame.
                        let message = FromKeeper::Hello { lan: index, hello };
                        let _ = send_message(daemon, &message, &mut self.keeper.encoded);
                    }
                    return;
                }
                let claim = |address| {
                    frames::parse_claim(frame, address)
                        .filter(|mac| !self.keeper.own_macs.contains(mac))
                };
                for row in
                    self.keeper.rows.iter_mut().filter(|row| row.ownership.interface_index == index)
                {
                    if let Some(mac) = claim(row.place.address) {
                        row.address_keeper.handle_input(KeeperInput::Claim(mac), clock::now());
                    }
                }
                // On another network, another machine may use the same address.
                let own = own_address
                    .filter(|_| self.keeper.own_interface.is_some_and(|own| own.index == index));
                if let Some(mac) = own.and_then(claim) {
                    self.keeper.lifecycle.handle_input(KeeperInput::Claim(mac), clock::now());
                }
            });
        }
    }
}

/// Handles a change of a host's address. Our own renewals of a held address are ignored.
fn recheck_address(rows: &mut [AddressRow], a: &HostAddress, exists: bool, now: clock::Instant) {
    let Some(row) = find_row(rows, a.address).map(|row| &mut rows[row]) else { return };
    let is_own_renewal = exists
        && row.address_keeper.is_holding()
        && row.ownership.find_owner(a) == AddressOwner::Ours;
    if !is_own_renewal {
        row.address_keeper.handle_input(KeeperInput::AddressEvent, now);
    }
}

/// Passes waiting frames, each with its interface's index, to `each`.
fn receive_frames(listener: &FrameListener, buffer: &mut [u8], mut each: impl FnMut(&[u8], u32)) {
    for _ in 0..MAX_READS_PER_TURN {
        match listener.receive(buffer) {
            Ok((len, index)) => each(&buffer[..len], index),
            Err(e) if e.kind() == io::ErrorKind::WouldBlock => return,
            Err(_) => {} // ENETDOWN once; there is a link event too
        }
    }
}
