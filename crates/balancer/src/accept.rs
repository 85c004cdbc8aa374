//! Accepts clients: a few from each socket per turn, and none while a resource is exhausted.

use super::connection::{CONNECT_RETRIES, ConnectionSide, ConnectionStage, ForwardedConnection};
use super::engine::ForwardingEngine;
use super::listener::{ListenSocket, ListenerState};
use super::pool::{BackendPool, NO_BACKEND_SLOT, TriedBackends};
use super::transfer::ConnectionHalf;
use kube_vip_sys::tcp;
use std::io::ErrorKind::WouldBlock;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;

/// Maximum number of connections accepted per turn and socket. Each takes about 20 µs, including
/// the connect to its backend.
const MAX_ACCEPTS_PER_TURN: usize = 16;

impl ForwardingEngine {
    pub(super) fn accept_connections(&mut self) {
        for s in 0..self.sockets.len() {
            for _ in 0..MAX_ACCEPTS_PER_TURN {
                if !self.can_accept(s) {
                    break;
                }
                self.accept_connection(s);
            }
        }
    }

    /// Returns true if clients may be waiting at socket `s` and a backend can take them. Before the
    /// first checks, and while all backends are at their `maxConnections`, new clients wait in the
    /// kernel's backlog.
    pub(super) fn can_accept(&self, s: usize) -> bool {
        !self.accept_paused
            && self.sockets[s].as_ref().is_some_and(|socket| {
                let pool = &self.listeners[socket.listener].pool;
                socket.has_clients() && !pool.awaits_checks() && !pool.is_full(self.now)
            })
    }

    fn accept_connection(&mut self, s: usize) {
        if self.connections.len() >= self.max_connections {
            return self.pause_accepting(&format!(
                "reached the limit of {} open connections",
                self.max_connections
            ));
        }
        if self.spare_fd.is_none() {
            match self.reactor.duplicate_fd() {
                Ok(fd) => self.spare_fd = Some(fd),
                Err(e) => {
                    return self.pause_accepting(&format!(
                        "no file descriptor left for the connection to a backend: {e}"
                    ));
                }
            }
        }
        let Some(socket) = &mut self.sockets[s] else { return };
        match tcp::accept(&socket.fd) {
            Ok((client, peer)) => {
                // This node may have got the address after this turn began.
                let is_served = self.is_served(s) || {
                    self.apply_hold_changes();
                    self.is_served(s)
                };
                if is_served {
                    self.start_connection(s, client, peer)
                } else {
                    tcp::close_with_reset(client)
                }
            }
            Err(e) if e.kind() == WouldBlock => socket.ready = false,
            Err(e) if tcp::is_local_shortage(&e) => {
                self.pause_accepting(&format!("can't accept connections: {e}"))
            }
            // accept(2) also reports errors of the waiting connection. The next one may be fine.
            Err(_) => {}
        }
    }

    /// Closes a listening socket. The kernel resets the clients that wait to be accepted.
    pub(super) fn close_socket(&mut self, s: usize) {
        if let Some(socket) = self.sockets[s].take() {
            // UDP sessions send their answers through this socket.
            self.end_sessions_where(|session| session.flow.socket == s);
            self.free_drained_listener(socket.listener);
        }
    }

    /// Makes the listener's entry available again if it is no longer configured and its last client
    /// is gone.
    pub(super) fn free_drained_listener(&mut self, i: usize) {
        let listener = &mut self.listeners[i];
        if listener.state == ListenerState::Draining
            && listener.counters.open == 0
            && !self.sockets.iter().flatten().any(|socket| socket.listener == i)
        {
            (listener.state, listener.pool) = (ListenerState::Vacant, BackendPool::default());
        }
    }

    /// Updates the counters after a connection or UDP session has ended.
    pub(super) fn on_client_ended(&mut self, i: usize, backend_slot: u16) {
        self.listeners[i].counters.open -= 1;
        if backend_slot != NO_BACKEND_SLOT {
            self.listeners[i].pool.on_connection_closed(backend_slot);
        }
        self.free_drained_listener(i);
    }

    fn start_connection(&mut self, s: usize, client: OwnedFd, peer: SocketAddr) {
        let Some(&ListenSocket { listener: i, vip, .. }) = self.sockets[s].as_ref() else { return };
        let listener = &mut self.listeners[i];
        listener.counters.accepted += 1;
        listener.counters.open += 1;
        let local_address =
            vip.or_else(|| tcp::local_address(&client).map(|local| local.ip().to_canonical()));
        let conn = ForwardedConnection {
            client: ConnectionHalf::new(Some(client)),
            backend: ConnectionHalf::new(None),
            tried: TriedBackends::default(),
            last_active: self.now,
            client_address: peer,
            listener: i,
            local_address,
            backend_slot: NO_BACKEND_SLOT,
            stage: ConnectionStage::Connecting,
            flags: 0,
            retries_left: CONNECT_RETRIES,
        };
        let key = self.connections.insert(conn);
        match self.register_side(key, ConnectionSide::Client) {
            Ok(()) => self.connect_next_backend(key),
            Err(e) => self.pause_and_reset(key, &format!("can't add a socket to epoll: {e}")),
        }
    }

    /// Returns true if this node currently serves the address of socket `s`.
    pub(super) fn is_served(&self, s: usize) -> bool {
        let is_held = |vip| self.held_vips.contains(&vip);
        self.sockets[s]
            .as_ref()
            .is_some_and(|socket| self.serve_vip_always || socket.vip.is_none_or(is_held))
    }

    /// Returns true if socket `s` belongs to listener `i`.
    pub(super) fn is_socket_of(&self, s: usize, i: usize) -> bool {
        self.sockets[s].as_ref().is_some_and(|socket| socket.listener == i)
    }

    /// Stops accepting until the next sweep or until a connection has ended. New connections wait
    /// in the backlog.
    pub(super) fn pause_accepting(&mut self, reason: &str) {
        self.accept_paused = true;
        self.accept_pauses += 1;
        if self.log_once.should_log(self.now, "a pause") {
            log::warn!("new connections have to wait: {reason} (logged once a minute)");
        }
    }
}
