//! Carries out the actions that `decisions` returns, in turns over all addresses.
//!
//! Requests for several addresses are combined: there is one transaction for the fence, one dump for
//! each IP family, and one search for connections. So eight addresses wake the keeper as often as one.

use super::Keeper;
use crate::decisions::{KeeperAction, KeeperInput};
use crate::kernel::errno_of;
use crate::kernel::route::AddressChange;
use crate::messages::{FromKeeper, send_message};
use crate::rules::resets::EndingConnections;
use crate::worker::{Job, Services};
use kube_vip_spread::MAX_SPREAD_VIPS;
use kube_vip_sys::clock::{self, Instant};
use kube_vip_sys::process;
use std::io;
use std::ops::ControlFlow;
use std::time::Duration;

/// Maximum number of frames in [`FRAME_INTERVAL`]. Announcing a thousand addresses at once takes half
/// a second; more frames could get lost in a slow network.
const MAX_FRAMES: u32 = 20;
const FRAME_INTERVAL: Duration = Duration::from_millis(5);
/// Once changes of addresses have taken this fraction of the longest hold, further ones wait for the
/// next turn. A thousand would delay the next orders and reports.
const CHANGE_TIME_FRACTION: u32 = 16;
/// A change counts for at most this time. On a busy machine, it may have been interrupted, and there
/// would be a turn over all addresses for every few changes.
const MAX_CHANGE_COST: Duration = Duration::from_micros(150);
/// The keeper pauses after each turn for twice as long as that took, but at most for this time. It has
/// a higher priority than the daemon, and would look at all VIPs after each single order.
const MAX_PAUSE: Duration = Duration::from_millis(3);
/// After so many orders at once, more are on their way. Those for Services wait for them, because one
/// may be for a configured address.
const MANY_ORDERS: usize = 64;
/// With so few addresses, turns are short enough without these limits.
const MAX_QUICK_ADDRESSES: usize = 16;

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

impl Keeper {
    /// Works until the daemon has ended. Returns true if all addresses are gone.
    pub(super) fn run_until_exit(&mut self) -> bool {
        loop {
            let (started, is_quick) = (clock::now(), self.rows.len() <= MAX_QUICK_ADDRESSES);
            let change_time = self.config.shortest_hold() / CHANGE_TIME_FRACTION;
            let wake_at = match self.run_actions(if is_quick { Duration::MAX } else { change_time })
            {
                ControlFlow::Break(are_gone) => return are_gone,
                ControlFlow::Continue(wake_at) => wake_at,
            };
            if !is_quick {
                std::thread::sleep((MAX_PAUSE * self.scale()).min((clock::now() - started) * 2));
            }
            if let Err(e) = self.wait_for_events(wake_at) {
                // No deadline can be kept. The loop continues without waiting until all are gone.
                self.exit.error = Some(e);
                self.tell_all(KeeperInput::DaemonEnded);
            }
        }
    }

    /// Returns 1 up to a thousand addresses, and one more for each further thousand. Each turn looks
    /// at all of them, so there have to be fewer turns, with more frames in each.
    fn scale(&self) -> u32 {
        self.rows.len().div_ceil(1000).max(1) as u32
    }

    /// Carries out all actions that are due. Returns when the next one is, or at the end whether
    /// all addresses are gone. `change_time`: how long changes of addresses may take.
    fn run_actions(&mut self, mut change_time: Duration) -> ControlFlow<bool, Instant> {
        loop {
            let rows_at = self.run_turn(&mut change_time);
            if self.dump_addresses() || self.update_fence() {
                continue;
            }
            self.remove_finished_rows();
            self.update_services();
            let are_gone = || self.rows.iter().all(|row| row.decisions.is_gone());
            match self.lifecycle.next_action(clock::now(), are_gone) {
                KeeperAction::SendReport(report) => self.send_report(None, &report),
                KeeperAction::SendFrame(kind) => self.send_node_address_frame(kind),
                KeeperAction::SendExitNotice => self.send_exit_notice(),
                KeeperAction::KillDaemon => {
                    // That fails if it has just ended.
                    let _ = self.daemon.process.map(|daemon| process::kill_child(daemon.pid));
                }
                KeeperAction::Exit { gone } => return ControlFlow::Break(gone),
                KeeperAction::Wait(at) => {
                    let fence_at =
                        self.deadlines.update(|it| it.next_transaction_time(clock::now()));
                    let frames_at = self.frames.as_ref().and_then(|frames| frames.paused_until);
                    let replies_at = self.router_replies.paused_until();
                    let times =
                        [rows_at, at, fence_at, frames_at, replies_at, self.reloads.lock_retry_at];
                    return ControlFlow::Continue(
                        times.into_iter().flatten().min().unwrap_or(Instant::NEVER),
                    );
                }
                _ => {} // only for VIPs
            }
        }
    }

    /// Lets each address act until it waits. Returns when the next action is due.
    fn run_turn(&mut self, change_time: &mut Duration) -> Option<Instant> {
        self.read_limits();
        self.limits.are_new = false;
        let (count, first) = (self.rows.len(), self.frame_budget.first_row);
        let (mut wake_at, mut ending) = (None, Vec::new());
        // Configured addresses get time and frames before those of Services.
        for is_service in [false, true] {
            let has_to_wait = is_service && self.daemon.order_count >= MANY_ORDERS;
            let time = if has_to_wait { &mut Duration::default() } else { &mut *change_time };
            for row in (0..count).map(|n| (first + n) % count) {
                if self.rows[row].place.spread.is_service == is_service {
                    let at = self.run_row_actions(row, time, &mut ending);
                    wake_at = wake_at.into_iter().chain(at).min();
                }
            }
        }
        if !ending.is_empty() {
            self.worker.jobs.push(Job::Close(ending));
        }
        wake_at
    }

    fn run_row_actions(
        &mut self,
        row: usize,
        change_time: &mut Duration,
        ending: &mut Vec<EndingConnections>,
    ) -> Option<Instant> {
        if change_time.is_zero() {
            self.rows[row].decisions.delay_changes(clock::now() + MAX_PAUSE);
        }
        loop {
            let now = self.check_deadlines();
            if let Some(at) = self.frame_budget.wait_time(now, self.scale()) {
                self.rows[row].decisions.delay_frames(at);
            }
            match self.rows[row].decisions.next_action(now) {
                KeeperAction::ChangeAddress(change) => {
                    let errno = errno_of(self.rows[row].change(&mut self.host.route, change));
                    self.check_deadlines();
                    self.rows[row].tell(KeeperInput::KernelAnswer(errno));
                    self.read_host_events(1); // the one about this change would end the next wait
                    let took = (clock::now() - now).min(MAX_CHANGE_COST);
                    *change_time = change_time.saturating_sub(took);
                }
                KeeperAction::CloseConnections => ending.push(self.rows[row].ending_connections()),
                KeeperAction::DumpAddresses => {
                    let is_ipv6 = self.rows[row].place.address.is_ipv6();
                    self.host.needs_addresses[usize::from(is_ipv6)] = true;
                }
                KeeperAction::SendFrame(kind) => {
                    self.frame_budget.on_frame_sent(row);
                    self.send_row_frame(row, kind);
                }
                KeeperAction::SendReport(report) => self.send_report(Some(row), &report),
                KeeperAction::Wait(at) => return at,
                _ => return None, // only for the process
            }
        }
    }

    /// Reads the addresses that are needed, and tells all rows of their family. Returns false if there
    /// was nothing to do.
    fn dump_addresses(&mut self) -> bool {
        let Some(family) = self.host.needs_addresses.iter().position(|is_needed| *is_needed) else {
            return false;
        };
        self.host.needs_addresses[family] = false;
        let is_ipv6 = family == 1;
        let listed = self.host.route.addresses(is_ipv6);
        let result = listed.map(|listed| self.host.known.set_addresses(is_ipv6, listed));
        for row in self.rows.iter_mut().filter(|row| row.place.address.is_ipv6() == is_ipv6) {
            match result {
                Ok(()) => row.read_situation(&self.host.known),
                Err(errno) => row.tell(KeeperInput::KernelAnswer(errno as i32)),
            }
        }
        self.update_links();
        self.check_deadlines();
        let is_read =
            |row: &&mut super::AddressRow| result.is_ok() && row.place.address.is_ipv6() == is_ipv6;
        for row in self.rows.iter_mut().filter(is_read).filter(|row| row.must_move_back()) {
            // Open connections don't notice it. If adding fails, the event about the removal makes
            // the keeper restore the address.
            for change in [AddressChange::Remove, AddressChange::Renew] {
                let _ = row.change(&mut self.host.route, change);
            }
        }
        true
    }

    /// Tells the worker which tables are wanted for `spread` and `redirect`, if that has changed.
    fn update_services(&mut self) {
        let Some(fence) = &self.fence else { return };
        let mut addresses: Vec<_> =
            self.rows.iter().filter_map(|row| row.served(&self.host.known)).collect();
        let spread = addresses.iter_mut().filter(|served| !served.spread.ports.is_empty());
        spread.skip(MAX_SPREAD_VIPS).for_each(|served| served.spread.ports.clear());
        let services = Services {
            name: fence.rules.name.clone(),
            addresses,
            are_all_known: !self.config.has_services || self.reloads.has_reloaded,
            probe_interval: self.config.shortest_hold() / 2, // a server is lost after one and a half holds
        };
        if services != self.worker.services {
            self.worker.jobs.push(Job::Serve(services.clone()));
            self.worker.services = services;
        }
    }

    /// Sends a report to the daemon. `row` is the address that it comes from, or `None` if it comes
    /// from `lifecycle`.
    fn send_report(&mut self, row: Option<usize>, report: &FromKeeper) {
        match (self.daemon.socket.as_ref().map(|socket| send_message(socket, report)), row) {
            (Some(Ok(())), Some(row)) => self.rows[row].tell(KeeperInput::ReportSent),
            (Some(Ok(())), None) => {
                self.lifecycle.handle_input(KeeperInput::ReportSent, clock::now())
            }
            (Some(Err(e)), _) if e.kind() == io::ErrorKind::WouldBlock => {
                self.daemon.is_full = true;
                self.tell_all(KeeperInput::SocketFull(true));
            }
            _ => self.on_daemon_closed(),
        }
    }
}
