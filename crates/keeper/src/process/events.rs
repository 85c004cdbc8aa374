//! Waits for events and handles them: changes of addresses and interfaces, results of the worker,
//! orders from the daemon, and signals.

use super::{AddressRow, Keeper};
use crate::decisions::KeeperInput;
use crate::host::Host;
use crate::kernel::route::{HostAddress, Link, RouteEvent};
use crate::messages::{
    FromKeeper, KeeperOrder, KeeperReport, RefusalReason, RemovalReason, ToKeeper, receive_message,
};
use crate::worker::Outcome;
use kube_vip_common::ip_network::is_single_address;
use kube_vip_sys::clock::{self, Instant};
use kube_vip_sys::epoll::{self, PollInterest};
use kube_vip_sys::host::filters_by_route;
use kube_vip_sys::process;
use nix::errno::Errno;
use nix::sys::signal::Signal;

use std::io;
use std::net::IpAddr;
use std::os::fd::{AsFd, BorrowedFd};
use std::time::Duration;

/// Maximum number of events about this host that are read before others have their turn.
const MAX_EVENTS_PER_TURN: usize = 64;
/// The same for orders. Those that arrive together only need one change of the fence.
const MAX_ORDERS_PER_TURN: usize = 1024;

impl Keeper {
    pub(super) fn wait_for_events(&mut self, until: Instant) -> io::Result<()> {
        self.timer.arm(Some(until))?;
        let daemon_interest = match (self.daemon.is_full, self.lifecycle.is_backed_up()) {
            (true, true) => PollInterest::Write,
            (true, false) => PollInterest::ReadOrWrite,
            (false, _) => PollInterest::Read,
        };
        let frames = self.frames.as_ref().filter(|frames| frames.paused_until.is_none());
        let listener = |n: usize| frames.and_then(|frames| readable(&frames.listeners[n]));
        let is_paused = self.router_replies.paused_until().is_some();
        let replies = |n: usize| {
            self.router_replies.listeners[n].as_ref().filter(|_| !is_paused).and_then(readable)
        };
        let [
            host,
            deadlines,
            worker,
            daemon,
            signals,
            config,
            timer,
            ipv4_replies,
            ipv6_replies,
            frames @ ..,
        ] = epoll::wait_ready([
            readable(&self.host.events),
            readable(&self.deadlines),
            readable(&self.worker.outcomes),
            self.daemon.socket.as_ref().map(|socket| (socket.as_fd(), daemon_interest)),
            readable(&self.signals),
            self.reloads.reader.as_ref().and_then(readable),
            readable(&self.timer),
            replies(0),
            replies(1),
            listener(0),
            listener(1),
        ])?;
        // The decisions about everything else depend on these two.
        self.check_deadlines();
        if host {
            self.read_host_events(MAX_EVENTS_PER_TURN);
        }
        if deadlines {
            self.deadlines.on_woken();
        }
        if worker {
            self.worker.outcomes.take_all().into_iter().for_each(|it| self.handle_outcome(it));
        }
        if ipv4_replies || ipv6_replies {
            self.read_router_replies();
        }
        // Before the orders, because frames that have waited are no answers to a new probe.
        self.read_frames(frames.contains(&true), until);
        self.daemon.order_count = if daemon { self.read_orders() } else { 0 };
        if signals {
            self.read_signals();
        }
        if config {
            self.on_config_read();
        }
        if timer {
            self.timer.on_expired();
            if self.reloads.lock_retry_at.is_some_and(|at| clock::now() >= at) {
                self.use_addresses();
            }
        }
        Ok(())
    }

    /// Reads at most `count` datagrams with events. The work for each doesn't depend on the number
    /// of interfaces.
    pub(super) fn read_host_events(&mut self, count: usize) {
        let (mut events, mut were_lost) = (Vec::new(), false);
        for _ in 0..count {
            match self.host.events.receive(&mut |message| events.extend(RouteEvent::parse(message)))
            {
                Err(Errno::EAGAIN) => break,
                result => were_lost |= result.is_err(),
            }
        }
        let mut has_new_link = false;
        for event in events {
            match event {
                RouteEvent::Address(address) => self.on_address_changed(&address, true),
                RouteEvent::AddressRemoved(address) => self.on_address_changed(&address, false),
                RouteEvent::Link(link) => has_new_link |= self.set_link(link.index, Some(link)),
                RouteEvent::LinkRemoved(link) => has_new_link |= self.set_link(link.index, None),
            }
        }
        if were_lost {
            // Those that are left are older than what is read now.
            while self.host.events.receive(&mut |_| {}).is_ok() {}
            (self.host.needs_links, self.host.needs_addresses) = (true, [true; 2]);
        }
        if has_new_link || self.host.needs_links {
            self.update_links();
        }
    }

    fn on_address_changed(&mut self, changed: &HostAddress, exists: bool) {
        let address = changed.network.addr();
        if let Some(row) = self.find_row(address).map(|row| &mut self.rows[row]) {
            let is_own_renewal = exists
                && row.decisions.is_holding()
                && changed.interface_index == row.ownership.interface_index
                && row.ownership.is_ours(changed);
            if !is_own_renewal {
                row.tell(KeeperInput::AddressEvent);
            }
            return;
        }
        // Many interfaces of containers only have a link-local address, and kube-proxy's has
        // thousands that are in no network.
        let link = self.host.known.links.get(&changed.interface_index);
        self.host.needs_addresses[usize::from(address.is_ipv6())] |= Some(address)
            == self.node_address()
            || changed.is_usable_source()
                && (!is_single_address(changed.network)
                    || link.is_some_and(|it| self.has_rows(it)));
    }

    /// Returns true if the change concerns a VIP.
    fn set_link(&mut self, index: u32, link: Option<Link>) -> bool {
        let old = self.host.known.links.remove(&index);
        let has_network = self.host.known.has_network_on(index);
        let is_used =
            old.iter().chain(&link).any(|link| self.has_rows(link) || link.parent.is_some());
        let is_news = old != link && (is_used || has_network);
        let was_up = old.is_some_and(|old| old.up);
        let is_up = link.as_ref().is_some_and(|new| new.up);

        if let Some(link) = link {
            self.host.known.links.insert(index, link);
        }
        if has_network && was_up != is_up {
            self.refresh_peer_entries();
        }
        is_news
    }

    fn has_rows(&self, link: &Link) -> bool {
        self.host.row_interfaces.iter().any(|name| link.is_named(name))
    }

    /// Tells all addresses about their interfaces. Chooses those that the configuration doesn't name.
    pub(super) fn update_links(&mut self) {
        // If that fails, interfaces are changing, so there will be another event.
        if self.host.needs_links
            && let Ok(links) = self.host.route.links()
        {
            self.host.known.links = links.into_iter().map(|link| (link.index, link)).collect();
            self.host.needs_links = false;
        }
        self.choose_interfaces();

        let host = &self.host.known;
        let links: Vec<&Link> =
            self.host.row_interfaces.iter().filter_map(|it| host.link_named(it)).collect();
        for row in &mut self.rows {
            let awaits_choice = !row.is_interface_named && !host.knows_family_of(row.place.address);
            if awaits_choice {
                continue;
            }
            let link = links.iter().find(|link| link.is_named(&row.place.interface));
            row.set_link(link.copied());
        }

        if let Some(fence) = &mut self.fence {
            fence.rules.interfaces = list_arp_interfaces(&self.rows, host);
        }
    }

    /// A VIP keeps its last interface while none is in its network.
    fn choose_interfaces(&mut self) {
        if self.rows.iter().all(|row| row.is_interface_named) {
            return;
        }

        // With a strict filter, only the interface with the best route gets packets. That is the cable,
        // even if the node address is on Wi-Fi.
        let node_link = self.node_address().and_then(|address| self.host.known.link_with(address));
        let preferred =
            node_link.filter(|link| !filters_by_route(&link.name)).map(|link| link.index);

        let mut has_changed = false;
        self.check_deadlines();

        for row in self.rows.iter_mut().filter(|row| !row.is_interface_named) {
            if let Some(link) = self.host.known.choose_link(row.place.address, preferred)
                && row.should_move_to(link)
            {
                row.move_to(link, &mut self.host.route);
                has_changed = true;
            }
        }
        if has_changed {
            self.on_rows_changed();
        }
    }

    fn handle_outcome(&mut self, outcome: Outcome) {
        match outcome {
            Outcome::Fence(result) => self.finish_transaction(result),
            Outcome::FenceOutdated => self.fence.iter_mut().for_each(|it| it.has_tables = false),
            Outcome::FenceRestored => {
                self.rows.iter_mut().take(1).for_each(|row| row.tell(KeeperInput::FenceLost))
            }
            Outcome::RedirectFailed(errno) => {
                self.tell_all(KeeperInput::RedirectFailed(errno as i32))
            }
            Outcome::Closed(addresses) => {
                for address in addresses {
                    if let Some(row) = self.find_row(address) {
                        self.rows[row].tell(KeeperInput::ConnectionsClosed);
                    }
                }
            }
        }
    }

    /// Returns the number of orders.
    fn read_orders(&mut self) -> usize {
        if std::mem::take(&mut self.daemon.is_full) {
            self.tell_all(KeeperInput::SocketFull(false));
        }
        for count in 0..MAX_ORDERS_PER_TURN {
            // The reply to an order for an unknown address must not be dropped.
            let socket = self.daemon.socket.as_ref().filter(|_| !self.lifecycle.is_backed_up());
            match socket.map(receive_message) {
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
            ToKeeper::Vip(address, order) => (address, order),
            ToKeeper::Reload => return self.start_reload(true),
            ToKeeper::ReloadLists => return self.start_reload(false),
            ToKeeper::Router(index, entry, frame) => {
                return self.send_to_router(index, entry, frame);
            }
            ToKeeper::DelayStop(delay) => return self.lifecycle.delay_exit(delay),
            ToKeeper::Ping => return self.lifecycle.queue_report(FromKeeper::Pong),
        };
        let report = match (self.find_row(address), order) {
            (Some(row), KeeperOrder::Hold { hold, source }) => {
                return self.begin_hold(row, hold, source);
            }
            (Some(row), _) => return self.rows[row].tell(KeeperInput::Order(order)),
            (None, KeeperOrder::Hold { hold, .. }) => {
                let refused = KeeperReport::Refused { hold, why: RefusalReason::NotConfigured };
                self.lifecycle.queue_report(FromKeeper::Vip(address, refused));
                KeeperReport::Removed { hold, why: RemovalReason::Refused, took: Duration::ZERO }
            }
            // The keeper only forgets addresses that are gone.
            (None, KeeperOrder::Release { hold } | KeeperOrder::Expire { hold }) => {
                KeeperReport::Removed { hold, why: RemovalReason::Released, took: Duration::ZERO }
            }
            (None, KeeperOrder::Probe) => KeeperReport::Probing, // a hold would be refused
            (None, KeeperOrder::CloseConnections) => return,
        };
        self.lifecycle.queue_report(FromKeeper::Vip(address, report));
    }

    pub(super) fn on_daemon_closed(&mut self) {
        self.daemon.socket = None;
        let is_child = self.daemon.process.is_some();
        self.tell_all(if is_child { KeeperInput::DaemonClosed } else { KeeperInput::DaemonEnded });
        self.reap_children();
    }

    fn read_signals(&mut self) {
        while let Some(signal) = self.signals.next_signal() {
            match signal {
                Signal::SIGCHLD => self.reap_children(),
                // The daemon handles it, unless it has just ended.
                Signal::SIGHUP => _ = self.daemon.process.map(|it| process::send_hangup(it.pid)),
                _ => {
                    self.exit.stopped = true;
                    self.tell_all(KeeperInput::Stop);
                }
            }
        }
    }

    fn reap_children(&mut self) {
        while let Some((pid, code)) = process::reap_child() {
            if self.daemon.process.take_if(|daemon| daemon.pid == pid).is_some() {
                self.exit.daemon_exit_code = Some(code);
                self.tell_all(KeeperInput::DaemonEnded);
            }
        }
    }
}

/// Returns each VIP with the interfaces that may speak for it: its own, and those on top of that.
/// Containers in a macvlan network only reach their host through such a one.
fn list_arp_interfaces(rows: &[AddressRow], host: &Host) -> Vec<(IpAddr, u32)> {
    let stacked: Vec<&Link> = host.links.values().filter(|link| link.parent.is_some()).collect();

    let mut pairs = Vec::new();
    for row in rows.iter().filter(|row| row.uses_arp()) {
        let own = row.ownership.interface_index;
        pairs.push((row.place.address, own));
        for link in stacked.iter().filter(|link| link.parent == Some(own)) {
            pairs.push((row.place.address, link.index));
        }
    }
    pairs
}

fn readable(source: &impl AsFd) -> Option<(BorrowedFd<'_>, PollInterest)> {
    Some((source.as_fd(), PollInterest::Read))
}
