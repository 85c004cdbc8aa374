//! The keeper's loop: carries out the actions that `decisions` returns for each address, and waits.
//!
//! Requests for several addresses are combined: there is one transaction for the fence, and one
//! dump for each IP family. So eight addresses wake the keeper as often as one.

use super::reload::ConfigReaderProcess;
use super::{
    AddressRow, DaemonProcess, DumpedAddress, ExitNoticeSender, Keeper, KeeperExit, find_row,
};
use crate::decisions::{KeeperAction, KeeperInput};
use crate::frames;
use crate::hello::LanHello;
use crate::link::KeeperLinkEnd;
use crate::messages::{FromKeeper, send_message};
use crate::route_messages::{AddressChange, HostAddress};
use kube_vip_common::ip_network::IpNetwork;
use kube_vip_sys::clock::{self, Instant};
use kube_vip_sys::host::InterfaceInfo;
use kube_vip_sys::{capabilities, host, process};
use std::io;
use std::ops::ControlFlow;
use std::os::fd::OwnedFd;
use std::time::Duration;

pub(super) struct KeeperLoop {
    pub(super) keeper: Keeper,
    pub(super) daemon: Option<OwnedFd>,
    pub(super) child: Option<DaemonProcess>,
    pub(super) socket_full: bool,
    /// How many orders were read after the last wait.
    pub(super) order_count: usize,
    frame_budget: FrameBudget,
    /// No frames of other hosts are read before this time.
    pub(super) frames_paused_until: Option<Instant>,
    pub(super) stopped: bool,
    /// When to try again to lock the addresses that another keeper has.
    pub(super) lock_retry_at: Option<Instant>,
    pub(super) daemon_exit_code: Option<u8>,
    pub(super) reader_process: Option<ConfigReaderProcess>,
    /// The configuration file has to be read again when `reader_process` has finished.
    pub(super) must_read_again: bool,
}

/// Maximum number of frames in [`FRAME_INTERVAL`]. Announcing a thousand addresses at once takes half
/// a second; more frames could get lost in a slow network.
const MAX_FRAMES: u32 = 20;
const FRAME_INTERVAL: Duration = Duration::from_millis(5);

/// Limits the rate of frames.
#[derive(Debug, Default)]
pub(super) struct FrameBudget {
    left: u32,
    refill_at: Instant,
    /// Index of the address that is the next to send a frame, if not all could.
    first_row: usize,
}

impl FrameBudget {
    /// Returns how long addresses have to wait with their frames, if they have to.
    fn wait_time(&mut self, now: Instant, scale: u32) -> Option<Instant> {
        if now >= self.refill_at {
            if self.left > 0 {
                self.first_row = 0;
            }
            (self.left, self.refill_at) = (MAX_FRAMES * scale, now + FRAME_INTERVAL * scale);
        }
        (self.left == 0).then_some(self.refill_at)
    }

    fn on_frame_sent(&mut self, row: usize) {
        self.left = self.left.saturating_sub(1);
        if self.left == 0 {
            self.first_row = row;
        }
    }
}

/// Once changes of addresses have taken this fraction of the longest hold, further ones wait for the
/// next turn. A thousand would delay the next orders and reports.
const CHANGE_TIME_FRACTION: u32 = 16;
/// A change counts for at most this time. On a busy machine, it may have been interrupted, and there
/// would be a turn over all addresses for every few changes.
const MAX_CHANGE_COST: Duration = Duration::from_micros(150);
/// The keeper pauses after each turn for twice as long as that took, but at most for this time. It has
/// a higher priority than the daemon, and would look at all addresses after each single order.
const MAX_PAUSE: Duration = Duration::from_millis(3);
/// After so many orders at once, more are on their way. Those for Services wait for them, because one
/// may be for a configured address.
const MANY_ORDERS: usize = 64;
/// With so few addresses, turns are short enough without these limits.
const MAX_QUICK_ADDRESSES: usize = 16;

/// Requests to the kernel that are combined for all addresses.
#[derive(Clone, Copy, Debug, Default)]
struct BatchedWork {
    /// For IPv4 and IPv6.
    dump: [bool; 2],
    /// How many addresses had to close their connections.
    closed_count: u32,
}

impl Keeper {
    /// Follows the daemon's orders until the daemon has ended and all addresses are gone.
    ///
    /// `daemon` is the keeper's end of [`crate::link::create_link`]. If the daemon isn't a
    /// child, it counts as ended when it closes its end.
    pub fn run(mut self, daemon: KeeperLinkEnd, child: Option<DaemonProcess>) -> KeeperExit {
        let kill = child.is_some_and(|child| child.other_user).then_some(capabilities::CAP_KILL);
        let needed: Vec<u32> = [
            capabilities::CAP_NET_ADMIN,
            capabilities::CAP_NET_RAW,
            capabilities::CAP_NET_BIND_SERVICE,
        ]
        .into_iter()
        .chain(kill)
        .collect();
        // Priorities and capabilities belong to threads. The loop logs the same errors.
        let prepare = || {
            let _ = process::set_realtime_priority(process::priority::KEEPER_PRIORITY);
            let _ = capabilities::keep_only_capabilities(&[capabilities::CAP_NET_ADMIN]);
        };
        if let Err(e) = self.deadlines.start(daemon.deadlines, prepare) {
            log::warn!("can't start a thread: {e}; changing many addresses may move all of them");
        }
        reserve_resources();
        if let Err(e) = capabilities::keep_only_capabilities(&needed) {
            log::warn!("can't drop capabilities that the keeper doesn't need: {e}");
        }
        let _ = process::raise_fd_limit(); // each address has a lock
        self.start_threads();
        self.spread.daemon = Some(daemon.spread_socket);
        let is_incomplete = self.rows.len() < self.config.addresses.len();
        let mut keeper_loop = KeeperLoop {
            keeper: self,
            daemon: Some(daemon.fd),
            child,
            socket_full: false,
            order_count: 0,
            frame_budget: FrameBudget::default(),
            frames_paused_until: None,
            stopped: false,
            lock_retry_at: is_incomplete.then(clock::now),
            daemon_exit_code: None,
            reader_process: None,
            must_read_again: false,
        };
        keeper_loop.refresh_interfaces();
        if keeper_loop.keeper.own_address().is_some() {
            keeper_loop.keeper.lifecycle.defend_own_address(clock::now());
        }
        keeper_loop.run_until_exit()
    }
}

impl KeeperLoop {
    fn run_until_exit(&mut self) -> KeeperExit {
        let mut error = None;
        let addresses_removed = loop {
            let (started, is_quick) = (clock::now(), self.keeper.rows.len() <= MAX_QUICK_ADDRESSES);
            let change_time = self.keeper.config.max_hold / CHANGE_TIME_FRACTION;
            let wake = match self.run_actions(if is_quick { Duration::MAX } else { change_time }) {
                ControlFlow::Break(addresses_removed) => break addresses_removed,
                ControlFlow::Continue(wake) => wake,
            };
            if !is_quick {
                std::thread::sleep((MAX_PAUSE * self.scale()).min((clock::now() - started) * 2));
            }
            if let Err(e) = self.keeper.timer.arm(Some(wake)).and_then(|()| self.wait_for_events())
            {
                // Without poll or timer, no deadline can be kept. The loop continues without
                // waiting until all addresses are gone.
                error = Some(e);
                self.handle_input_everywhere(KeeperInput::DaemonEnded);
            }
        };
        // Copies of the addresses must not answer until the next start, which replaces the tables.
        if addresses_removed && !self.keeper.rows.iter().any(|row| row.dumped.has_copy) {
            let _ = self.keeper.fence.delete_tables(); // the next start replaces them otherwise
        }
        KeeperExit {
            addresses_removed,
            stopped: self.stopped,
            daemon_exit_code: self.daemon_exit_code,
            error,
        }
    }

    /// Returns 1 up to a thousand addresses, and one more for each further thousand. Each turn looks
    /// at all of them, so there have to be fewer turns, with more frames in each.
    fn scale(&self) -> u32 {
        self.keeper.rows.len().div_ceil(1000).max(1) as u32
    }

    pub(super) fn handle_input(&mut self, row: usize, input: KeeperInput) {
        self.keeper.rows[row].address_keeper.handle_input(input, clock::now());
    }

    /// Handles an input that concerns the process and all addresses.
    pub(super) fn handle_input_everywhere(&mut self, input: KeeperInput) {
        self.keeper.lifecycle.handle_input(input, clock::now());
        (0..self.keeper.rows.len()).for_each(|row| self.handle_input(row, input));
    }

    /// Carries out all actions that are due. Returns when the next one is, or at the end whether
    /// all addresses are gone. `change_time`: how long changes of addresses may take.
    fn run_actions(&mut self, mut change_time: Duration) -> ControlFlow<bool, Instant> {
        loop {
            let mut wake_at = None;
            let mut batch = BatchedWork::default();
            self.keeper.read_terms();
            self.keeper.has_new_terms = false;
            let (count, first) = (self.keeper.rows.len(), self.frame_budget.first_row);
            // Configured addresses get time and frames before those of Services.
            for is_service in [false, true] {
                let has_to_wait = is_service && self.order_count >= MANY_ORDERS;
                let time = if has_to_wait { &mut Duration::default() } else { &mut change_time };
                for row in (0..count).map(|n| (first + n) % count) {
                    if self.keeper.rows[row].place.spread.is_service == is_service {
                        let at = self.run_row_actions(row, time, &mut batch);
                        wake_at = wake_at.into_iter().chain(at).min();
                    }
                }
            }
            if self.run_batched_work(batch) {
                continue;
            }
            self.remove_finished_rows();
            self.keeper.update_spread();
            let Keeper { rows, lifecycle, .. } = &mut self.keeper;
            let progress = rows.iter().map(|row| row.address_keeper.is_gone());
            let progress = || { progress }.all(|is_gone| is_gone);
            match lifecycle.next_action(clock::now(), progress) {
                KeeperAction::SendReport(report) => self.send_report(None, &report),
                KeeperAction::SendFrame(kind) => self.send_own_address_frame(kind),
                KeeperAction::SendExitNotice => {
                    self.keeper.exit_sender.iter().for_each(ExitNoticeSender::send)
                }
                KeeperAction::KillDaemon => {
                    if let Some(child) = self.child {
                        let _ = process::kill_child(child.pid); // fails if it has just ended
                    }
                }
                KeeperAction::Exit { gone } => return ControlFlow::Break(gone),
                KeeperAction::Wait(at) => {
                    self.update_redirect();
                    let fence_at =
                        self.keeper.deadlines.update(|d| d.next_transaction_time(clock::now()));
                    let times =
                        [wake_at, at, fence_at, self.frames_paused_until, self.lock_retry_at];
                    let times = times.into_iter().flatten();
                    return ControlFlow::Continue(
                        times.min().unwrap_or(Instant::from_nanos(u64::MAX)),
                    );
                }
                _ => {} // only for shared addresses
            }
        }
    }

    /// Carries out the actions for one address until it waits, and adds its batched work. Returns
    /// when its next action is due.
    fn run_row_actions(
        &mut self,
        row: usize,
        change_time: &mut Duration,
        batch: &mut BatchedWork,
    ) -> Option<Instant> {
        let (mut now, scale) = (clock::now(), self.scale());
        if change_time.is_zero() {
            self.keeper.rows[row].address_keeper.delay_changes(now + MAX_PAUSE);
        }
        loop {
            // A system call may have taken longer than what was left of the hold.
            self.check_deadlines(now);
            let address_row = &mut self.keeper.rows[row];
            let address = address_row.place.address;
            if let Some(at) = self.frame_budget.wait_time(now, scale) {
                address_row.address_keeper.delay_frames(at);
            }
            match address_row.address_keeper.next_action(now) {
                KeeperAction::ChangeAddress(change) => {
                    let errno = self.keeper.rows[row].change_address(&mut self.keeper.host, change);
                    self.check_deadlines(clock::now());
                    self.handle_input(row, KeeperInput::KernelAnswer(errno));
                    // Reads the event about this change, which would end the next wait immediately.
                    self.read_event();
                    let took = (clock::now() - now).min(MAX_CHANGE_COST);
                    *change_time = change_time.saturating_sub(took);
                }
                KeeperAction::CloseConnections => {
                    batch.closed_count += 1;
                    self.keeper.close_connections(row, batch.closed_count);
                    *change_time = change_time.saturating_sub(clock::now() - now);
                }
                KeeperAction::DumpAddresses => batch.dump[usize::from(address.is_ipv6())] = true,
                KeeperAction::SendFrame(kind) => {
                    self.frame_budget.on_frame_sent(row);
                    self.send_frame(row, kind);
                }
                KeeperAction::SendReport(report) => self.send_report(Some(row), &report),
                KeeperAction::Wait(at) => return at,
                _ => return None, // only for the process
            }
            now = clock::now();
        }
    }

    /// Ends the holds that have expired.
    fn check_deadlines(&mut self, now: Instant) {
        if now >= self.keeper.terms_valid_until {
            self.keeper.read_terms();
        }
    }

    /// Keeps the rules for `redirect` up to date.
    fn update_redirect(&mut self) {
        let Some(redirect) = &mut self.keeper.redirect else { return };
        let errno =
            redirect.set_ports(self.keeper.rows.iter().flat_map(AddressRow::redirected_ports));
        if errno != 0 {
            self.handle_input_everywhere(KeeperInput::RedirectFailed(errno));
        }
    }

    /// Returns false if there was nothing to do.
    fn run_batched_work(&mut self, BatchedWork { dump, .. }: BatchedWork) -> bool {
        for ipv6 in [false, true].into_iter().filter(|ipv6| dump[usize::from(*ipv6)]) {
            self.dump_addresses(ipv6);
        }
        if dump != [false; 2] || self.keeper.write_fence() {
            return true;
        }
        self.keeper.report_source_use();
        self.keeper.read_terms();
        self.keeper.has_new_terms || self.keeper.deadlines.update(|d| d.needs_transaction())
    }

    /// Reads all addresses of one family, and passes the result to every row of that family.
    fn dump_addresses(&mut self, ipv6: bool) {
        let rows = &mut self.keeper.rows;
        let own = |row: &&mut AddressRow| row.place.address.is_ipv6() == ipv6;
        let indexes = self.keeper.row_interfaces.iter().filter_map(|i| Some(i.current?.index));
        // A single address of another interface, like those of `kube-ipvs0`, only concerns itself.
        let concerns_all = |a: &HostAddress| {
            let network = IpNetwork { address: a.address, prefix_len: a.prefix };
            a.is_usable_source()
                && (!network.is_single_address()
                    || indexes.clone().any(|index| index == a.interface_index))
        };
        let Some(like) = rows.iter_mut().find(own).map(|row| row.place.address) else { return };
        let dumped = self.keeper.host.dump_addresses(like, |a| match a {
            None => {
                rows.iter_mut().filter(own).for_each(|row| row.dumped = DumpedAddress::default())
            }
            Some(a) if concerns_all(a) => {
                rows.iter_mut().filter(own).for_each(|row| row.record_address(a))
            }
            Some(a) => {
                if let Some(row) = find_row(rows, a.address) {
                    rows[row].record_address(a);
                }
            }
        });
        for row in rows.iter_mut().filter(own) {
            let input = dumped.map_or_else(KeeperInput::KernelAnswer, |()| row.dump_result());
            row.address_keeper.handle_input(input, clock::now());
        }
        self.check_deadlines(clock::now());
        for row in self.keeper.rows.iter_mut().filter(own).filter(|row| row.must_move_back()) {
            // Open connections don't notice it. If adding fails, the event about the removal makes
            // the keeper restore the address.
            for change in [AddressChange::Remove, AddressChange::Renew] {
                row.change_address(&mut self.keeper.host, change);
            }
        }
    }

    fn send_frame(&self, row: usize, kind: frames::FrameKind) {
        let row = &self.keeper.rows[row];
        let Some((interface, sender)) = self.keeper.row_interfaces[row.interface]
            .current
            .zip(self.keeper.frame_sender.as_ref())
        else {
            return;
        };
        let frame = interface.mac.and_then(|mac| frames::build_frame(kind, mac, row.place.address));
        // A frame that can't be sent is like one that gets lost. The schedule contains repetitions.
        let _ = frame.map(|frame| sender.send(interface.index, frame.as_bytes()));
    }

    /// Sends a frame about this node's own address, on the interface that has it.
    fn send_own_address_frame(&mut self, kind: frames::FrameKind) {
        let Some(address) = self.keeper.own_address() else { return };
        if kind == frames::FrameKind::Probe {
            self.refresh_interfaces(); // the address may be on another one now
        }
        let (Some(InterfaceInfo { index, mac: Some(mac), .. }), Some(sender)) =
            (self.keeper.own_interface, &self.keeper.frame_sender)
        else {
            return;
        };
        let _ = frames::build_frame(kind, mac, address)
            .map(|frame| sender.send(index, frame.as_bytes()));
    }

    /// Sends a report to the daemon. `row` is the address that it comes from, or `None` if it comes
    /// from `lifecycle`.
    fn send_report(&mut self, row: Option<usize>, report: &FromKeeper) {
        let sent =
            self.daemon.as_ref().map(|fd| send_message(fd, report, &mut self.keeper.encoded));
        match (sent, row) {
            (Some(Ok(())), Some(row)) => self.handle_input(row, KeeperInput::ReportSent),
            (Some(Ok(())), None) => {
                self.keeper.lifecycle.handle_input(KeeperInput::ReportSent, clock::now())
            }
            (Some(Err(e)), _) if e.kind() == io::ErrorKind::WouldBlock => {
                self.socket_full = true;
                self.handle_input_everywhere(KeeperInput::SocketFull(true));
            }
            _ => self.on_daemon_closed(),
        }
    }
}

impl Keeper {
    /// Closes the connections to an address. `count`: how many addresses have done that in this turn,
    /// including this one.
    fn close_connections(&mut self, row: usize, count: u32) {
        let Self { connections: Some(connections), rows, .. } = self else { return };
        // Each search takes a millisecond or two. Most of many addresses have no connection.
        if count == 2 {
            rows.iter_mut().for_each(|row| row.has_connections = false);
            let is_complete = connections.list_addresses(|address| {
                find_row(rows, address).into_iter().for_each(|n| rows[n].has_connections = true)
            });
            rows.iter_mut().for_each(|row| row.has_connections |= !is_complete);
        }
        let row = &rows[row];
        // The NAT of a Service is kube-proxy's, and its connections may have any local port.
        let is_spread = !row.place.spread.ports.is_empty() && !row.place.spread.is_service;
        let has_nat = is_spread || !row.place.redirect.is_empty();
        let redirected_to = row.service_address().filter(|_| has_nat);
        if (count == 1 || row.has_connections)
            && (row.address_keeper.has_address() || !connections.needs_address())
        {
            connections.close_all(row.place.address, redirected_to, row.lasting_ports());
        }
    }

    /// Finds the interface that has this node's own address.
    pub(super) fn find_own_interface(&mut self) {
        let Some(address) = self.own_address() else { return };
        let has_address = |interface: &host::HostInterface| {
            interface.networks.iter().any(|network| network.address == address)
        };
        let interface = host::list_interfaces().into_iter().flatten().find(has_address);
        self.own_interface =
            interface.and_then(|interface| self.interfaces.get(&interface.name).ok());
    }

    /// Broadcasts a hello on an interface that has shared addresses, and on no other.
    pub(super) fn say_hello(&mut self, lan: u32, hello: &LanHello) {
        let mut interfaces = self.row_interfaces.iter().filter_map(|interface| interface.current);
        let mac = interfaces.find(|interface| interface.index == lan).and_then(|i| i.mac);
        if let Some(frame) = mac.and_then(|mac| frames::build_hello(mac, hello, &mut self.encoded))
            && let Some(sender) = &self.frame_sender
        {
            let _ = sender.send(lan, frame.as_bytes()); // the next one follows in a second
        }
    }
}

/// Locks memory and sets a real-time priority, so that the keeper is never late.
fn reserve_resources() {
    if let Err(e) = process::lock_memory() {
        log::warn!(
            "can't lock the keeper's memory: {e}; it may react late when memory is scarce (set LimitMEMLOCK to at least 16M)"
        );
    }
    if let Err(e) = process::set_realtime_priority(process::priority::KEEPER_PRIORITY) {
        log::info!(
            "the keeper runs without real-time priority: {e}; it may react late on a busy machine (needs CAP_SYS_NICE or LimitRTPRIO={}, and RestrictRealtime=no with systemd)",
            process::priority::KEEPER_PRIORITY
        );
    }
}
