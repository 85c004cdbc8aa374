//! Stops the forwarder: lets the backends take what the clients have sent, and closes the rest.

use super::Forwarder;
use super::connection::{CONN_ABANDONED, CONN_MUST_RESET};
use super::engine::ForwardingEngine;
use super::listener::ListenSocket;
use kube_vip_sys::clock::now;
use kube_vip_sys::reactor::sleep;
use std::rc::Rc;
use std::time::Duration;

/// How often a stop looks whether the backends have all their data.
const DELIVERY_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// How long a stop waits for data whose client hasn't finished. That client is reset, so it knows of
/// the loss, and a single node has no VIP meanwhile.
const UNFINISHED_DELIVERY_TIME: Duration = Duration::from_secs(3);

impl Forwarder {
    /// See [`ForwarderHandle::finish_deliveries`](super::ForwarderHandle::finish_deliveries).
    pub(super) async fn finish_deliveries(self: Rc<Self>) {
        self.engine().abandon_all_clients();
        if self.engine().has_finished_upload() {
            log::info!("waiting for a backend to take an upload; a second signal skips the wait");
        }

        let mut deadline = now() + UNFINISHED_DELIVERY_TIME;
        while self.engine().has_clients() {
            if self.engine().has_finished_upload() {
                deadline = now() + UNFINISHED_DELIVERY_TIME;
            } else if now() >= deadline {
                log::warn!("stopping before a backend has taken all data of an unfinished upload");
                if self.engine().open_connections() == 0 {
                    return;
                }

                // A finished upload may wait for a place behind `maxConnections`.
                self.engine().end_all_connections();
                deadline = now() + UNFINISHED_DELIVERY_TIME;
            }
            sleep(DELIVERY_POLL_INTERVAL).await;
        }
    }
}

impl ForwardingEngine {
    /// [Abandons](CONN_ABANDONED) all clients. A listening socket is closed as soon as no client
    /// waits there, because a waiting client may have finished its upload.
    fn abandon_all_clients(&mut self) {
        for socket_index in 0..self.sockets.len() {
            let is_served = self.is_served(socket_index);
            let Some(socket) = &mut self.sockets[socket_index] else { continue };
            if is_served {
                socket.abandon_clients();
            }
            if !socket.has_abandoned_clients {
                self.close_socket(socket_index);
            }
        }
        self.stopped = true;

        for key in self.flag_connections(CONN_ABANDONED, &|_| true) {
            self.enqueue_connection(key);
        }
    }

    /// Returns true if a TCP client has a connection, or may be waiting to be accepted.
    fn has_clients(&self) -> bool {
        !self.connections.is_empty() || self.sockets.iter().flatten().any(ListenSocket::has_clients)
    }

    /// Returns true if a backend still has to take an upload that its client has finished.
    fn has_finished_upload(&mut self) -> bool {
        self.connections.iter_mut().any(|(_, conn)| conn.has_finished_upload())
    }

    /// Closes the listeners and resets every client.
    pub fn close_all(&mut self) {
        self.stopped = true;
        for socket_index in 0..self.sockets.len() {
            self.close_socket(socket_index);
        }
        self.end_all_connections();
    }

    fn end_all_connections(&mut self) {
        for key in self.flag_connections(CONN_MUST_RESET, &|_| true) {
            self.end_for_exit(key);
        }
    }
}
