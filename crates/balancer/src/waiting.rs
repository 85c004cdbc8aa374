//! Clients that wait for a place at a backend.
//!
//! They usually wait in the kernel's accept queue, which costs no descriptors. But that queue can't
//! tell who came before a move, and ends with its socket. So it is emptied when a VIP leaves or the
//! socket is closed. The clients that remain then wait in their listener's own queue, which goes first.

use super::accept::{AcceptedClient, MAX_ACCEPTS_PER_TURN};
use super::connection::{CONN_ABANDONED, ConnectionStage};
use super::engine::ForwardingEngine;
use super::slab::SlabKey;
use kube_vip_sys::tcp;
use std::io::ErrorKind::ConnectionAborted;
use std::net::IpAddr;
use std::os::fd::AsFd;

impl ForwardingEngine {
    /// Lets a connection wait until a backend of its listener has a place.
    pub(super) fn wait_for_place(&mut self, key: SlabKey) {
        let Some(conn) = self.connections.get_mut(key) else { return };
        conn.stage = ConnectionStage::AwaitingPlace;
        self.listeners[conn.listener].waiting.push_back(key);
        self.waiting_count += 1;
    }

    /// Returns true if a connection waits in the listener's queue, and may go on.
    pub(super) fn can_place_client(&self, listener_index: usize) -> bool {
        let listener = &self.listeners[listener_index];
        !listener.waiting.is_empty()
            && !listener.must_clients_wait(self.now)
            && self.count_free_descriptors() > 0
    }

    /// Gives the free places to the connections that have waited longest, a few in each turn.
    pub(super) fn place_waiting_clients(&mut self) {
        for listener_index in 0..self.listeners.len() {
            for _ in 0..MAX_ACCEPTS_PER_TURN {
                if !self.can_place_client(listener_index) {
                    break;
                }
                let Some(key) = self.listeners[listener_index].waiting.pop_front() else { break };
                if self.connections.get_mut(key).is_some() {
                    self.waiting_count -= 1;
                    self.begin_round_of_backends(key);
                }
            }
        }
    }

    /// [Abandons](CONN_ABANDONED) the clients of a lost VIP that wait in the kernel.
    pub(super) fn abandon_unaccepted_clients(&mut self, vip: IpAddr) {
        for socket_index in self.find_sockets_at(Some(vip)) {
            self.empty_accept_queue(socket_index);
        }
        for socket_index in self.find_sockets_at(None) {
            self.sort_accept_queue(socket_index, vip);
        }
    }

    /// Returns the sockets that are bound to a VIP, or with `None`, to all addresses.
    fn find_sockets_at(&self, vip: Option<IpAddr>) -> Vec<usize> {
        let is_at_vip =
            |&index: &usize| self.sockets[index].as_ref().is_some_and(|socket| socket.vip == vip);
        (0..self.sockets.len()).filter(is_at_vip).collect()
    }

    /// Abandons the clients of a socket that wait in its listener's queue.
    pub(super) fn abandon_waiting_clients(&mut self, socket_index: usize) {
        let Some(socket) = &self.sockets[socket_index] else { return };
        let vip = socket.vip;

        for key in self.listeners[socket.listener].waiting.clone() {
            let Some(conn) = self.connections.get_mut(key) else { continue };
            if vip.is_none() || conn.local_address == vip {
                conn.flags |= CONN_ABANDONED;
                self.run_connection(key);
            }
        }
    }

    /// Empties a socket's accept queue. Keeps the clients that have finished their requests, because
    /// they would never learn of a loss, and resets the others.
    pub(super) fn empty_accept_queue(&mut self, socket_index: usize) {
        let mut lost_requests = 0;
        for _ in 0..self.accept_queue_capacity() {
            let Some(client) = self.take_next_client(socket_index) else { break };

            if self.connections.len() < self.max_connections {
                self.keep_if_finished(client);
                continue;
            }
            if tcp::holds_whole_stream(client.fd.as_fd()) {
                lost_requests += 1;
            }
            tcp::close_with_reset(client.fd);
        }

        if lost_requests > 0
            && let Some(socket) = &self.sockets[socket_index]
        {
            log::warn!(
                "balancer {}: reset {lost_requests} waiting clients that had finished their requests, \
                 because this node has reached its limit of {} open connections",
                self.listeners[socket.listener].config.name,
                self.max_connections
            );
        }
    }

    /// Abandons the clients of `vip` in the accept queue of a socket for all addresses. The other
    /// clients go on waiting.
    ///
    /// Beyond the node's limit, the rest stay in the kernel, where the keeper resets those of the VIP.
    fn sort_accept_queue(&mut self, socket_index: usize, vip: IpAddr) {
        for _ in 0..self.accept_queue_capacity() {
            if self.connections.len() >= self.max_connections {
                return;
            }
            let Some(client) = self.take_next_client(socket_index) else { return };

            if client.local_address == Some(vip) {
                self.keep_if_finished(client);
            } else if let Some(key) = self.add_connection(client, 0) {
                self.wait_for_place(key);
            }
        }
    }

    fn keep_if_finished(&mut self, client: AcceptedClient) {
        if !tcp::holds_whole_stream(client.fd.as_fd()) {
            tcp::close_with_reset(client.fd);
            return;
        }

        if let Some(key) = self.add_connection(client, CONN_ABANDONED) {
            self.wait_for_place(key);
        }
    }

    /// Returns how many clients can wait at one socket. New clients can't keep a loop with this many
    /// rounds going.
    pub(super) fn accept_queue_capacity(&self) -> usize {
        self.limits.backlog as usize + 1
    }

    /// Accepts a client, whether or not a backend has a place. Returns `None` if there is none.
    fn take_next_client(&self, socket_index: usize) -> Option<AcceptedClient> {
        let socket = self.sockets[socket_index].as_ref().filter(|socket| !socket.udp)?;
        loop {
            match socket.accept() {
                Err(error) if error.kind() == ConnectionAborted => {}
                result => return result.ok(),
            }
        }
    }
}
