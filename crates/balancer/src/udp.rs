//! Forwards UDP datagrams.
//!
//! Every client has a session: a socket of its own that is connected to a backend. The kernel uses
//! it to match answers and ICMP errors to the client.
//!
//! ```text
//!   clients ⇄ the load balancer's socket ⇄ the session's socket ⇄ backend
//! ```

use super::engine::ForwardingEngine;
use super::slab::SlabKey;
use super::udp_sessions::{BackendContact, FlowKey};
use kube_vip_sys::udp::{self, Endpoints, MAX_DATAGRAM_BYTES};
use kube_vip_sys::{epoll, tcp};
use std::io::{self, ErrorKind};
use std::os::fd::AsFd;

/// Maximum number of datagrams that are read from one socket before the others get their turn.
const DATAGRAMS_PER_TURN: usize = 16;

impl ForwardingEngine {
    /// Returns true if datagrams may be waiting.
    pub(super) fn has_session_work(&self) -> bool {
        !self.sessions.queue.is_empty() || (0..self.sockets.len()).any(|s| self.can_receive(s))
    }

    /// Before the first checks, datagrams wait in the socket.
    fn can_receive(&self, s: usize) -> bool {
        self.sockets[s].as_ref().is_some_and(|socket| {
            socket.has_datagrams() && !self.listeners[socket.listener].pool.awaits_checks()
        })
    }

    /// Gives one turn to each socket with datagrams.
    pub(super) fn run_sessions(&mut self) {
        if !self.has_session_work() {
            return;
        }
        let mut buffer = self.sessions.buffer.take().unwrap_or_else(|| vec![0; MAX_DATAGRAM_BYTES]);
        for s in 0..self.sockets.len() {
            self.receive_from_clients(s, &mut buffer);
        }
        for _ in 0..self.sessions.queue.len().min(epoll::MAX_EVENTS_PER_WAIT) {
            let Some(key) = self.sessions.dequeue() else { break };
            self.receive_from_backend(key, &mut buffer);
        }
        self.sessions.buffer = Some(buffer);
    }

    fn receive_from_clients(&mut self, s: usize, buffer: &mut [u8]) {
        for _ in 0..DATAGRAMS_PER_TURN {
            let can_receive = self.can_receive(s);
            let Some(socket) = self.sockets[s].as_mut().filter(|_| can_receive) else { return };
            let Ok((len, endpoints)) = udp::receive(socket.fd.as_fd(), buffer) else {
                socket.ready = false;
                return;
            };
            if !self.is_served(s) {
                // This node may have got the address after this turn began.
                self.apply_hold_changes();
            }
            if self.is_served(s) {
                self.forward_to_backend(s, endpoints, &buffer[..len]);
            }
        }
    }

    fn forward_to_backend(&mut self, s: usize, endpoints: Endpoints, datagram: &[u8]) {
        let flow = FlowKey { endpoints, socket: s };
        let Some(key) = self.find_or_start_session(flow) else { return };
        while let Some(session) = self.sessions.slab.get_mut(key) {
            let Some(fd) = &session.fd else { return };
            match tcp::send(fd.as_fd(), datagram, false) {
                Err(e) if is_backend_error(&e) => self.switch_session_backend(key, &e),
                // If the kernel has no room for the datagram, it is lost, as on any network.
                sent => {
                    if sent.is_err() {
                        udp::discard_errors(fd.as_fd());
                    }
                    session.record_client_datagram(datagram, self.now);
                    self.listeners[session.listener].counters.bytes_in += datagram.len() as u64;
                    return;
                }
            }
        }
    }

    /// Passes a backend's answers to the client of one session.
    fn receive_from_backend(&mut self, key: SlabKey, buffer: &mut [u8]) {
        for _ in 0..DATAGRAMS_PER_TURN {
            let Some(session) = self.sessions.slab.get_mut(key) else { return };
            let Some(fd) = &session.fd else { return };
            let answer = match tcp::recv(fd.as_fd(), buffer) {
                Ok(len) => &buffer[..len],
                Err(e) if e.kind() == ErrorKind::WouldBlock => return,
                Err(e) if is_backend_error(&e) => return self.switch_session_backend(key, &e),
                // After another error, answers may still be waiting.
                Err(_) => {
                    udp::discard_errors(fd.as_fd());
                    continue;
                }
            };
            if let Some(Some(socket)) = self.sockets.get(session.flow.socket) {
                // An answer that can't be sent is lost.
                let _ = udp::send(socket.fd.as_fd(), answer, session.flow.endpoints);
            }
            session.record_answer(answer, self.now);
            self.listeners[session.listener].counters.bytes_out += answer.len() as u64;
            let is_finished = session.is_finished();
            self.confirm_session_backend(key, BackendContact::Answered);
            if is_finished {
                return self.end_session(key);
            }
        }
        self.sessions.enqueue(key);
    }
}

/// Returns true if an ICMP error reported that the backend can't be reached.
fn is_backend_error(e: &io::Error) -> bool {
    matches!(
        e.kind(),
        ErrorKind::ConnectionRefused
            | ErrorKind::HostUnreachable
            | ErrorKind::NetworkUnreachable
            | ErrorKind::PermissionDenied
    )
}
