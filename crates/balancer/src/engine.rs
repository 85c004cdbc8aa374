//! The forwarder's event loop: handles events, accepts clients, and gives connections their turns.

use super::PoolState;
use super::connection::{CONN_MUST_RESET, CONN_QUEUED, ConnectionSide, ForwardedConnection};
use super::forwarder_handle::AddressHoldChange;
use super::listener::{BalancerListener, ClosedSocket, ListenSocket};
use super::pool::{PoolBackend, ResolvedHosts};
use super::slab::{Slab, SlabKey};
use super::transfer::ScratchBuffers;
use super::udp_sessions::{SESSION_TOKEN_KIND, UdpSessionTable};
use super::{ForwarderLimits, ListenError};
use futures_channel::mpsc::UnboundedReceiver;
use kube_vip_common::log_once::LogOnce;
use kube_vip_config::BackendConfig;
use kube_vip_status::{BackendState, BackendStatus, BalancerStatus};
use kube_vip_sys::clock::{self, Instant};
use kube_vip_sys::epoll::{MAX_EVENTS_PER_WAIT, ReadyEvent};
use kube_vip_sys::process;
use kube_vip_sys::reactor::{self, Reactor};
use std::collections::BTreeMap;
use std::collections::{HashSet, VecDeque};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::OwnedFd;
use std::rc::Rc;
use std::time::Duration;

/// Approximate time limit for a batch of connections, so that health checks and messages get their
/// turn.
const MAX_BATCH_TIME: Duration = Duration::from_millis(1);
/// How long the engine may spend on resetting the clients of a lost address before it serves other
/// clients again. The removal of the address waits for it.
const MAX_RESET_TIME: Duration = Duration::from_millis(3);
/// How often the engine checks timeouts and resumes accepting.
pub(crate) const SWEEP_INTERVAL: Duration = Duration::from_secs(1);

/// Forwards connections and datagrams. Owns all sockets, connections and backend pools.
pub struct ForwardingEngine {
    pub(super) reactor: Rc<Reactor>,
    pub(super) connections: Slab<ForwardedConnection>,
    pub(super) sessions: UdpSessionTable,
    ready_queue: VecDeque<SlabKey>,
    /// Connections refer to their listener by its index, so a listener never moves.
    pub(super) listeners: Vec<BalancerListener>,
    /// Events refer to a socket by its index, so a socket never moves.
    pub(super) sockets: Vec<Option<ListenSocket>>,
    /// The configured sockets that can't be opened. None before the first configuration.
    pub(super) closed_sockets: Option<Vec<ClosedSocket>>,
    /// Indexes of the configured listeners, in the order of the configuration.
    pub(super) listener_order: Vec<usize>,
    pub(super) host_addresses: ResolvedHosts,
    pub(super) scratch: ScratchBuffers,
    pub(super) limits: ForwarderLimits,
    /// Maximum number of file descriptors of this process.
    pub(super) max_fds: usize,
    pub(super) max_connections: usize,
    /// A reserved descriptor: an accepted client can always get a socket to its backend.
    pub(super) spare_fd: Option<OwnedFd>,
    pub(super) vips: Vec<IpAddr>,
    /// The VIPs that this node has, or is about to add.
    pub(super) held_vips: HashSet<IpAddr>,
    pub(super) node_addresses: Vec<IpAddr>,
    pub(super) serve_vip_always: bool,
    /// The forwarder is shutting down and accepts no more connections.
    pub(super) stopped: bool,
    hold_changes: UnboundedReceiver<AddressHoldChange>,
    pub(super) now: Instant,
    pub(super) next_sweep: Instant,
    pub(super) accept_paused: bool,
    pub(super) accept_pauses: u64,
    pub(super) log_once: LogOnce<&'static str>,
}

/// The epoll token of a connection's socket or a UDP session.
///
/// It consists of the generation (32 bits, never 0), the index (30 bits) and `kind`: a
/// [`ConnectionSide`] or [`SESSION_TOKEN_KIND`]. The token of a listening socket is its index.
pub(super) fn event_token(key: SlabKey, kind: u32) -> u64 {
    u64::from(key.generation) << 32 | u64::from(key.index << 2 | kind)
}

impl ForwardingEngine {
    /// Creates an engine without balancers.
    pub(super) fn open(
        limits: ForwarderLimits,
        serve_vip_always: bool,
        hold_changes: UnboundedReceiver<AddressHoldChange>,
    ) -> Result<Self, ListenError> {
        let max_fds =
            process::raise_fd_limit().map_or(1024, |n| usize::try_from(n).unwrap_or(usize::MAX));
        let now = clock::now();
        Ok(Self {
            reactor: reactor::current_reactor()?,
            connections: Slab::default(),
            sessions: UdpSessionTable::default(),
            ready_queue: VecDeque::new(),
            listeners: Vec::new(),
            sockets: Vec::new(),
            closed_sockets: None,
            listener_order: Vec::new(),
            host_addresses: ResolvedHosts::new(),
            scratch: ScratchBuffers::new(limits.max_pipes),
            max_fds,
            max_connections: 0,
            limits,
            spare_fd: None,
            vips: Vec::new(),
            held_vips: HashSet::new(),
            node_addresses: Vec::new(),
            serve_vip_always,
            stopped: false,
            hold_changes,
            now,
            next_sweep: now,
            accept_paused: false,
            accept_pauses: 0,
            log_once: LogOnce::unless_recent(),
        })
    }

    /// Waits until there is work, then does one batch of it.
    pub fn run_turn(&mut self) -> io::Result<()> {
        let reactor = self.reactor.clone();
        self.now = reactor.wait(self.sleep_timeout(), |event| self.on_event(event))?;
        self.apply_hold_changes();
        self.accept_connections();
        self.run_sessions();
        self.run_connections();
        if self.now >= self.next_sweep {
            self.sweep_timeouts();
        }
        Ok(())
    }

    /// Returns how long the loop may sleep, or None if only an event can bring new work.
    fn sleep_timeout(&self) -> Option<Duration> {
        let can_accept = (0..self.sockets.len()).any(|s| self.can_accept(s));
        if can_accept || !self.ready_queue.is_empty() || self.has_session_work() {
            return Some(Duration::ZERO);
        }
        let needs_sweep = !self.connections.is_empty()
            || !self.sessions.is_empty()
            || self.accept_paused
            || !self.scratch.pipes.is_empty();
        needs_sweep.then(|| self.next_sweep.since(clock::now()))
    }

    fn on_event(&mut self, event: ReadyEvent) {
        let (generation, low) = ((event.token >> 32) as u32, event.token as u32);
        if generation == 0 {
            if let Some(Some(socket)) = self.sockets.get_mut(low as usize) {
                socket.ready = true;
            }
            return;
        }
        let (key, kind) = (SlabKey { index: low >> 2, generation }, low & 3);
        if kind >= SESSION_TOKEN_KIND {
            self.sessions.enqueue(key);
        } else if let Some(conn) = self.connections.get_mut(key) {
            let is_client = kind == ConnectionSide::Client as u32;
            conn.side(if is_client { ConnectionSide::Client } else { ConnectionSide::Backend })
                .on_event(event);
            self.enqueue_connection(key);
        }
    }

    /// Adds a connection to the end of the queue, unless it is in the queue already.
    pub(super) fn enqueue_connection(&mut self, key: SlabKey) {
        if let Some(conn) = self.connections.get_mut(key)
            && !conn.has_flag(CONN_QUEUED)
        {
            conn.flags |= CONN_QUEUED;
            self.ready_queue.push_back(key);
        }
    }

    fn run_connections(&mut self) {
        let deadline = self.now + MAX_BATCH_TIME;
        let mut bytes_since_check = 0;
        for turns in 1..=self.ready_queue.len().min(MAX_EVENTS_PER_WAIT) {
            let Some(key) = self.ready_queue.pop_front() else { return };
            bytes_since_check += self.run_connection(key);
            // Reading the clock is a system call on some ARM boards, so not after each small turn.
            if turns % 8 == 0 || bytes_since_check > 128 << 10 {
                bytes_since_check = 0;
                if clock::now() > deadline {
                    return;
                }
            }
        }
    }

    /// Logs that there was no free local port to connect to `backend`. That isn't the backend's
    /// fault, so its state stays the same.
    pub(super) fn log_ports_exhausted(&self, backend: SocketAddr, e: &io::Error) {
        if self.log_once.should_log(self.now, "no ports") {
            log::warn!(
                "no free local port to connect to backend {backend} ({e}); trying other backends. \
                 Widen sysctl net.ipv4.ip_local_port_range or add backends (logged once a minute)"
            );
        }
    }

    /// Applies the daemon's messages about addresses that this node got or lost.
    pub(super) fn apply_hold_changes(&mut self) {
        while let Ok(AddressHoldChange { address, held }) = self.hold_changes.try_recv() {
            if held {
                if self.held_vips.is_empty() {
                    for listener in &mut self.listeners {
                        listener.pool.forget_failed_connects();
                    }
                }
                self.held_vips.insert(address);
            } else if self.held_vips.remove(&address) && !self.serve_vip_always {
                self.reset_vip_clients(address);
            }
        }
    }

    /// Resets all clients of a lost address. If that takes more than [`MAX_RESET_TIME`], the rest
    /// are reset when they have their turn.
    fn reset_vip_clients(&mut self, vip: IpAddr) {
        self.end_sessions_where(|session| session.local_address == vip);
        let lost = self.flag_connections(CONN_MUST_RESET, &|conn| conn.local_address == Some(vip));
        let deadline = clock::now() + MAX_RESET_TIME;
        let mut late = false;
        for (i, key) in lost.into_iter().enumerate() {
            late |= i % 16 == 15 && clock::now() > deadline;
            match late {
                true => self.enqueue_connection(key),
                false => self.end_connection(key, true),
            }
        }
    }

    /// Sets a flag of the connections that fulfil a condition, and returns them.
    pub(super) fn flag_connections(
        &mut self,
        flag: u8,
        condition: &dyn Fn(&ForwardedConnection) -> bool,
    ) -> Vec<SlabKey> {
        let mut keys = Vec::new();
        for (key, conn) in self.connections.iter_mut().filter(|(_, conn)| condition(conn)) {
            conn.flags |= flag;
            keys.push(key);
        }
        keys
    }

    /// Closes the listeners and resets every connection.
    pub fn close_all(&mut self) {
        self.stopped = true;
        (0..self.sockets.len()).for_each(|s| self.close_socket(s));
        for key in self.flag_connections(CONN_MUST_RESET, &|_| true) {
            self.end_connection(key, true);
        }
    }

    pub fn open_connections(&self) -> usize {
        self.connections.len()
    }

    /// How often accepting was paused because the limit on connections, open files or memory was
    /// reached.
    pub fn accept_pauses(&self) -> u64 {
        self.accept_pauses
    }

    /// Returns the number of pipes, and how often a connection had to copy because none was free.
    pub fn pipe_counts(&self) -> (usize, u64) {
        (self.scratch.pipes.count(), self.scratch.pipes.refused)
    }

    /// See [`ForwarderHandle::counters`](super::ForwarderHandle::counters).
    pub fn counters(&self) -> Vec<BalancerStatus> {
        let status = |&index: &usize| {
            let listener = &self.listeners[index];
            let unresolved =
                listener.config.backends.iter().filter_map(|b| self.unresolved_status(b));
            BalancerStatus {
                name: listener.config.name.clone(),
                serving: (0..self.sockets.len())
                    .any(|s| self.is_socket_of(s, index) && self.is_served(s)),
                backends: listener.pool.backends().map(backend_status).chain(unresolved).collect(),
                ..listener.counters.clone()
            }
        };
        self.listener_order.iter().map(status).collect()
    }

    pub(crate) fn pool_states(&self) -> BTreeMap<String, PoolState> {
        let mut states = BTreeMap::new();
        for (&index, status) in self.listener_order.iter().zip(self.counters()) {
            let passes_checks = self.listeners[index].pool.has_usable_backend();
            states.insert(status.name, PoolState::new(&status.backends, passes_checks));
        }
        states
    }

    /// See [`HealthSummary::refused_until`](crate::HealthSummary::refused_until).
    pub(crate) fn refused_until(&self) -> BTreeMap<String, Instant> {
        let listeners = self.listener_order.iter().map(|&index| &self.listeners[index]);
        listeners
            .filter_map(|listener| {
                Some((listener.config.name.clone(), listener.pool.refused_until()?))
            })
            .collect()
    }

    /// Returns true if the state of a backend may have changed since the last call.
    pub(crate) fn take_pool_changes(&mut self) -> bool {
        let mut has_changed = false;
        for listener in &mut self.listeners {
            has_changed |= std::mem::take(&mut listener.pool.has_changed);
        }
        has_changed
    }

    /// Returns the status of a backend whose host name has no addresses.
    fn unresolved_status(&self, backend: &BackendConfig) -> Option<BackendStatus> {
        let reason = match self.host_addresses.get(backend.target.host()?) {
            Some(result) => result.as_ref().err()?.to_string(),
            None => "no answer yet".to_owned(),
        };
        Some(BackendStatus {
            host: Some(backend.target.to_string()),
            state: BackendState::Down,
            why: Some(format!("can't look up its name: {reason}")),
            weight: backend.weight,
            backup: backend.backup,
            ..BackendStatus::default()
        })
    }
}

fn backend_status(backend: &PoolBackend) -> BackendStatus {
    BackendStatus {
        address: Some(backend.address),
        is_local: false,
        host: backend.target.host().map(str::to_string),
        state: backend.state(),
        why: backend.down_reason.clone(),
        weight: backend.weight,
        backup: backend.backup,
        open: backend.open_connections,
        connected: backend.connect_successes,
        failed: backend.connect_failures,
    }
}
