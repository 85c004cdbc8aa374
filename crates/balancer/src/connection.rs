//! A TCP connection from a client to a backend: connecting, forwarding, timeouts and its end.

use super::engine::{ForwardingEngine, SWEEP_INTERVAL, event_token};
use super::pool::{NO_BACKEND_SLOT, PickRequest, TriedBackends};
use super::proxy_protocol;
use super::slab::SlabKey;
use super::transfer::{
    ConnectionHalf, DEAD, FIN_SENT, READABLE, ScratchBuffers, TransferStep, WRITABLE,
};
use kube_vip_config::BalancerTimeouts;
use kube_vip_sys::clock::Instant;
use kube_vip_sys::tcp;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::OwnedFd;
use std::time::Duration;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ConnectionSide {
    Client = 0,
    Backend = 1,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ConnectionStage {
    /// Waiting for a backend to accept the connection.
    Connecting,
    /// No backend has accepted it in time. They are tried again at the next sweep.
    AwaitingRetry,
    Open,
}

/// The connection is in the queue for its next turn.
pub(crate) const CONN_QUEUED: u8 = 1;
/// The client's VIP is gone, or its backend stands by: reset the connection in its next turn.
pub(crate) const CONN_MUST_RESET: u8 = 1 << 1;
/// A timeout has passed, or the backend shouldn't be used any more: in its next turn, an open
/// connection is reset, and another one tries the next backend.
pub(crate) const CONN_EXPIRED: u8 = 1 << 2;
/// Set the socket options for long connections in the next turn.
const CONN_MUST_TUNE: u8 = 1 << 3;
/// The socket options for long connections are set.
const CONN_TUNED: u8 = 1 << 4;

/// How often backends that refuse or time out are tried again, as with HAProxy's `retries`. So
/// clients wait through a restart.
pub(crate) const CONNECT_RETRIES: u8 = 3;

/// A client's connection and its connection to a backend.
///
/// Kept small, because there can be very many idle connections. A test checks the size.
#[derive(Debug)]
pub(crate) struct ForwardedConnection {
    /// The client's socket and the data received from it.
    pub client: ConnectionHalf,
    /// The backend's socket and the data received from it.
    pub backend: ConnectionHalf,
    pub tried: TriedBackends,
    pub last_active: Instant,
    pub client_address: SocketAddr,
    /// The address that the client connected to. If that is a VIP, the connection is reset when
    /// this node loses it.
    pub local_address: Option<IpAddr>,
    /// Index of the listener.
    pub listener: usize,
    /// The backend whose connection count includes this connection, or [`NO_BACKEND_SLOT`].
    pub backend_slot: u16,
    pub stage: ConnectionStage,
    pub flags: u8,
    pub retries_left: u8,
}

/// What to do with a connection after its turn.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TurnOutcome {
    /// Wait for the next event.
    Idle,
    /// Queue it for another turn.
    Again,
    /// Both sides have sent everything, including their FIN: close the sockets.
    Complete,
    /// Reset both sides.
    Reset,
}

impl ForwardedConnection {
    /// Returns true if any of `flags` is set.
    pub(crate) const fn has_flag(&self, flags: u8) -> bool {
        self.flags & flags != 0
    }

    /// Returns true if a backend has accepted the connection.
    const fn is_open(&self) -> bool {
        matches!(self.stage, ConnectionStage::Open)
    }

    pub(crate) const fn side(&mut self, side: ConnectionSide) -> &mut ConnectionHalf {
        match side {
            ConnectionSide::Client => &mut self.client,
            ConnectionSide::Backend => &mut self.backend,
        }
    }

    /// Returns true if a FIN was passed on in at least one direction.
    const fn is_half_closed(&self) -> bool {
        self.client.has_flag(FIN_SENT) || self.backend.has_flag(FIN_SENT)
    }

    /// Reads once from each side and sends the data to the other.
    ///
    /// Also returns the number of bytes read from the client and from the backend.
    fn transfer_once(&mut self, buffers: &mut ScratchBuffers) -> (TurnOutcome, [usize; 2]) {
        let (client, backend) = (&mut self.client, &mut self.backend);
        (buffers.bytes_read, buffers.bytes_flushed) = (0, 0);
        let from_client = client.transfer_to(backend, buffers);
        let bytes_in = std::mem::take(&mut buffers.bytes_read);
        let from_backend = backend.transfer_to(client, buffers);
        let outcome = match [from_client, from_backend] {
            [TransferStep::Broken, _] | [_, TransferStep::Broken] => TurnOutcome::Reset,
            [TransferStep::Idle, TransferStep::Idle] => self.pass_fins(TurnOutcome::Idle),
            _ => self.pass_fins(TurnOutcome::Again),
        };
        (outcome, [bytes_in, buffers.bytes_read])
    }

    /// Passes FINs on, and returns `otherwise` unless the connection is complete or broken.
    fn pass_fins(&mut self, otherwise: TurnOutcome) -> TurnOutcome {
        let (client, backend) = (&mut self.client, &mut self.backend);
        if client.has_flag(DEAD) && client.is_finished()
            || backend.has_flag(DEAD) && backend.is_finished()
        {
            return TurnOutcome::Reset;
        }
        if client.is_finished() && backend.is_finished() {
            return TurnOutcome::Complete; // close(2) sends the missing FINs
        }
        let broke_backend =
            client.is_finished() && !backend.has_flag(FIN_SENT) && !backend.send_fin();
        let broke_client =
            backend.is_finished() && !client.has_flag(FIN_SENT) && !client.send_fin();
        if broke_backend || broke_client { TurnOutcome::Again } else { otherwise }
    }

    /// Sets the flags for an expired timeout and for socket options that are due. Returns true if
    /// the connection needs a turn for them.
    fn mark_due_work(&mut self, now: Instant, timeouts: &BalancerTimeouts) -> bool {
        let timeout = match self.stage {
            ConnectionStage::Connecting => timeouts.connect,
            ConnectionStage::AwaitingRetry => Duration::ZERO,
            ConnectionStage::Open => timeouts.idle,
        };
        if now >= self.last_active + timeout {
            self.flags |= CONN_EXPIRED;
        }
        // Most short connections end before the first sweep, and so avoid the system calls.
        if self.is_open() && !self.has_flag(CONN_TUNED) {
            self.flags |= CONN_MUST_TUNE;
        }
        self.has_flag(CONN_EXPIRED | CONN_MUST_TUNE)
    }
}

impl ForwardingEngine {
    /// Starts to connect to the next backend that this connection hasn't tried. If there is
    /// none, the client waits for a retry, or is reset.
    pub(super) fn connect_next_backend(&mut self, key: SlabKey) {
        while let Some(conn) = self.connections.get_mut(key) {
            let listener = &mut self.listeners[conn.listener];
            let mut request = PickRequest {
                now: self.now,
                client: conn.client_address.ip(),
                tried: &mut conn.tried,
            };
            let Some(slot) = listener.pool.pick_backend(&mut request) else {
                if conn.retries_left > 0 && listener.pool.has_usable_backend() {
                    (conn.stage, conn.tried) =
                        (ConnectionStage::AwaitingRetry, TriedBackends::default());
                    conn.retries_left -= 1;
                    return;
                }
                listener.counters.no_backend += 1;
                return self.end_connection(key, true);
            };
            conn.backend_slot = slot;
            if self.start_connect(key, slot) {
                return;
            }
        }
    }

    /// Starts to connect to the backend in `slot`. Returns false if that failed immediately and
    /// another backend should be tried.
    fn start_connect(&mut self, key: SlabKey, slot: u16) -> bool {
        let Some(conn) = self.connections.get_mut(key) else { return true };
        let pool = &mut self.listeners[conn.listener].pool;
        let Some(address) = pool.get(slot).map(|backend| backend.address) else { return false };
        let connected = match tcp::connect(address) {
            Err(e) if tcp::is_local_shortage(&e) && self.spare_fd.take().is_some() => {
                tcp::connect(address)
            }
            result => result,
        };
        match connected {
            Ok(fd) => self.on_connect_started(key, fd),
            Err(e) if tcp::is_local_shortage(&e) => {
                self.pause_and_reset(key, &format!("can't connect to backends: {e}"))
            }
            Err(e)
                if e.kind() == io::ErrorKind::AddrNotAvailable
                    && !tcp::has_no_source_address(address, &e) =>
            {
                // The kernel counts local ports per destination, so the next backend may have some.
                conn.backend_slot = NO_BACKEND_SLOT;
                pool.on_connection_closed(slot);
                self.log_ports_exhausted(address, &e);
                return false;
            }
            Err(e) => {
                self.on_connect_failed(key, &e);
                return false;
            }
        }
        true
    }

    fn on_connect_started(&mut self, key: SlabKey, fd: OwnedFd) {
        if let Some(conn) = self.connections.get_mut(key) {
            conn.backend = ConnectionHalf::new(Some(fd));
            conn.last_active = self.now;
        }
        if let Err(e) = self.register_side(key, ConnectionSide::Backend) {
            self.pause_and_reset(key, &format!("can't add a socket to epoll: {e}"));
        }
    }

    /// Adds the socket of one side to epoll, for all events.
    pub(super) fn register_side(&mut self, key: SlabKey, side: ConnectionSide) -> io::Result<()> {
        match self.connections.get_mut(key).and_then(|conn| conn.side(side).fd()) {
            Some(fd) => self.reactor.add_connection(fd, event_token(key, side as u32)),
            None => Ok(()),
        }
    }

    fn on_connect_failed(&mut self, key: SlabKey, e: &io::Error) {
        let Some(conn) = self.connections.get_mut(key) else { return };
        let slot = std::mem::replace(&mut conn.backend_slot, NO_BACKEND_SLOT);
        self.listeners[conn.listener].on_backend_failed(slot, self.now, e);
    }

    pub(super) fn pause_and_reset(&mut self, key: SlabKey, reason: &str) {
        self.end_connection(key, true);
        self.pause_accepting(reason);
    }

    /// Gives a connection its turn, and returns the number of bytes it read.
    pub(super) fn run_connection(&mut self, key: SlabKey) -> usize {
        let Some(conn) = self.connections.get_mut(key) else { return 0 };
        conn.flags &= !CONN_QUEUED;
        if conn.has_flag(CONN_MUST_RESET) {
            self.end_connection(key, true);
            return 0;
        }
        if conn.has_flag(CONN_MUST_TUNE) {
            conn.flags = conn.flags & !CONN_MUST_TUNE | CONN_TUNED;
            if let Some(fd) = conn.backend.fd() {
                tcp::set_keepalive(fd, Some(self.limits.user_timeout));
            }
        }
        match conn.stage {
            ConnectionStage::Connecting => return self.run_connecting(key),
            ConnectionStage::AwaitingRetry if conn.has_flag(CONN_EXPIRED) => {
                conn.stage = ConnectionStage::Connecting;
                conn.flags &= !CONN_EXPIRED;
                self.connect_next_backend(key)
            }
            ConnectionStage::AwaitingRetry => {}
            ConnectionStage::Open if conn.has_flag(CONN_EXPIRED) => self.end_connection(key, true),
            ConnectionStage::Open => return self.run_open(key),
        }
        0
    }

    fn run_connecting(&mut self, key: SlabKey) -> usize {
        let Some(conn) = self.connections.get_mut(key) else { return 0 };
        let expired = conn.has_flag(CONN_EXPIRED);
        conn.flags &= !CONN_EXPIRED;
        if conn.client.has_flag(DEAD) {
            self.end_connection(key, true);
        } else if conn.backend.has_flag(DEAD) || expired {
            let error = conn.backend.fd().filter(|_| !expired).and_then(tcp::take_error);
            conn.backend.take_socket(&mut self.scratch.pipes);
            self.on_connect_failed(key, &error.unwrap_or_else(|| io::ErrorKind::TimedOut.into()));
            self.connect_next_backend(key);
        } else if conn.backend.has_flag(WRITABLE) {
            return self.on_backend_connected(key);
        }
        0
    }

    /// Starts to forward after the backend has accepted the connection.
    ///
    /// The kernel delays the last ACK of the handshake, so that it leaves together with the
    /// client's first data. If there is no data yet, the ACK is sent alone.
    fn on_backend_connected(&mut self, key: SlabKey) -> usize {
        let Some(conn) = self.connections.get_mut(key) else { return 0 };
        (conn.stage, conn.last_active) = (ConnectionStage::Open, self.now);
        self.listeners[conn.listener].on_backend_connected(conn.backend_slot);
        let sent_header = self.send_proxy_header(key);
        let bytes = self.run_open(key);
        match self.connections.get_mut(key).and_then(|conn| conn.backend.fd()) {
            Some(fd) if sent_header => tcp::flush_pending(fd),
            Some(fd) if bytes == 0 => tcp::acknowledge_now(fd),
            _ => {}
        }
        bytes
    }

    /// Sends the PROXY protocol header to a backend that has just accepted the connection. Returns
    /// false if the backend expects none.
    ///
    /// The kernel holds the header back so that it leaves together with the client's first data.
    /// The caller must call `tcp::flush_pending` after trying to send that data.
    fn send_proxy_header(&mut self, key: SlabKey) -> bool {
        let Some(conn) = self.connections.get_mut(key) else { return false };
        let Some(version) = self.listeners[conn.listener].config.send_proxy else {
            return false;
        };
        let destination = conn.client.fd().and_then(tcp::local_address);
        let header = proxy_protocol::proxy_header(
            version,
            destination.map(|destination| [conn.client_address, destination]),
        );
        let more = conn.client.has_flag(READABLE);
        let sent = conn.backend.fd().map_or(0, |fd| tcp::send(fd, &header, more).unwrap_or(0));
        // This also discards what is left of the header for a backend tried before. If sending
        // failed, the next attempt reports the error.
        conn.client.prepend_bytes(&header[sent..]);
        true
    }

    fn run_open(&mut self, key: SlabKey) -> usize {
        let Some(conn) = self.connections.get_mut(key) else { return 0 };
        let half_closed = conn.is_half_closed();
        let (outcome, [bytes_in, bytes_out]) = conn.transfer_once(&mut self.scratch);
        let bytes = bytes_in + bytes_out;
        if bytes > 0 || self.scratch.bytes_flushed > 0 || conn.is_half_closed() != half_closed {
            conn.last_active = self.now;
        }
        let counters = &mut self.listeners[conn.listener].counters;
        counters.bytes_in += bytes_in as u64;
        counters.bytes_out += bytes_out as u64;
        match outcome {
            TurnOutcome::Idle => {}
            TurnOutcome::Again => self.enqueue_connection(key),
            TurnOutcome::Complete => self.end_connection(key, false),
            TurnOutcome::Reset => self.end_connection(key, true),
        }
        bytes
    }

    /// Closes both sockets, with a RST if `reset` is true.
    pub(super) fn end_connection(&mut self, key: SlabKey, reset: bool) {
        let Some(mut conn) = self.connections.remove(key) else { return };
        self.on_client_ended(conn.listener, conn.backend_slot);
        for half in [&mut conn.client, &mut conn.backend] {
            match half.take_socket(&mut self.scratch.pipes) {
                Some(fd) if reset => tcp::close_with_reset(fd),
                fd => drop(fd),
            }
        }
        self.accept_paused = false; // the next accept pauses again if it still fails
    }

    /// Runs once a second: finds expired connections, resumes accepting and closes unused pipes.
    pub(super) fn sweep_timeouts(&mut self) {
        self.next_sweep = self.now + SWEEP_INTERVAL;
        self.accept_paused = false;
        self.scratch.pipes.trim();
        self.sweep_sessions();
        let mut due = Vec::new();
        for (key, conn) in self.connections.iter_mut() {
            let timeouts = &self.listeners[conn.listener].config.timeouts;
            if conn.mark_due_work(self.now, timeouts) {
                due.push(key);
            }
        }
        for key in due {
            self.enqueue_connection(key);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_idle_connection_is_small() {
        let size = size_of::<ForwardedConnection>();
        assert!(size <= 160, "{size} bytes");
    }
}
