//! Ends a connection: asks the sockets for the facts, and carries out what the
//! [rules](super::ending_rules) decide.

use super::ending_rules::{
    AbandonedDownload, AbandonedRequest, BackendRole, Breakage, CloseWith, Stall,
};
use super::{CONN_ABANDONED, ConnectionSide, ConnectionStage, ForwardedConnection};
use crate::engine::ForwardingEngine;
use crate::slab::SlabKey;
use crate::transfer::{ConnectionHalf, DEAD, FIN_RECEIVED, FIN_SENT, READABLE};
use kube_vip_sys::tcp;
use std::time::Duration;

/// When a connection that has begun [`ConnectionStage::Resetting`] looks for the last ACK, for which
/// the kernel has no event. Linux delays an ACK by 40 ms, and Windows by up to 200 ms. After these
/// times, each sweep looks.
const ACK_POLL_TIMES: [Duration; 3] =
    [Duration::from_millis(5), Duration::from_millis(50), Duration::from_millis(250)];

impl ForwardedConnection {
    /// Returns the side of a broken connection that still gets the other one's data.
    const fn survivor(&self) -> ConnectionSide {
        if self.client.has_flag(DEAD) { ConnectionSide::Backend } else { ConnectionSide::Client }
    }

    const fn half(&self, side: ConnectionSide) -> &ConnectionHalf {
        match side {
            ConnectionSide::Client => &self.client,
            ConnectionSide::Backend => &self.backend,
        }
    }

    /// Returns the facts about a broken connection.
    pub(super) fn breakage(&self) -> Breakage {
        let survivor = self.half(self.survivor());
        let gone = self.half(self.survivor().other());

        let gone_sent_fin = gone.has_flag(DEAD) && gone.has_flag(FIN_RECEIVED);
        let has_refused_data =
            gone_sent_fin && gone.fd().is_some_and(|fd| tcp::count_undelivered(fd) > 0);
        Breakage {
            survivor: self.survivor(),
            is_abandoned: self.has_flag(CONN_ABANDONED),
            gone_sent_fin,
            survivor_sent_more: has_refused_data || survivor.has_flag(READABLE),
            is_fin_passed_on: survivor.has_flag(FIN_SENT),
        }
    }

    /// Asks the kernel why the survivor of a broken connection may take no data.
    pub(super) fn stall(&self) -> Stall {
        let survivor = self.half(self.survivor());
        Stall { is_silent: survivor.is_silent(), undeliverable_bytes: survivor.count_unread() }
    }

    /// Returns true if the client is abandoned, and has left nothing that a backend should get.
    pub(super) fn is_obsolete(&self) -> bool {
        if !self.has_flag(CONN_ABANDONED) {
            return false;
        }

        let is_finished = self.client.has_flag(FIN_RECEIVED);
        AbandonedRequest { is_finished, backend: self.backend_role() }.is_obsolete()
    }

    fn backend_role(&self) -> BackendRole {
        let has_sent_fin = self.backend.has_flag(FIN_RECEIVED) || self.client.has_flag(FIN_SENT);
        if !self.is_open() {
            BackendRole::Unconnected
        } else if self.backend.is_silent() {
            BackendRole::Silent
        } else if !has_sent_fin && self.backend.has_sent_data() {
            BackendRole::InDialogue
        } else {
            BackendRole::Receiver
        }
    }

    /// Returns true if the client is abandoned, and its socket is still open.
    pub(super) fn has_abandoned_socket(&self) -> bool {
        self.has_flag(CONN_ABANDONED) && self.client.fd().is_some()
    }

    /// Returns true if the client has finished its upload, and a backend is connected to take it.
    pub(crate) const fn has_finished_upload(&self) -> bool {
        self.is_open() && self.client.has_flag(FIN_RECEIVED)
    }

    /// Closes the socket of an abandoned client. See [`AbandonedDownload::can_linger`].
    fn close_client(&mut self, can_linger: bool) {
        let Some(fd) = self.client.fd() else { return };
        let download = AbandonedDownload {
            is_fin_passed_on: self.client.has_flag(FIN_SENT),
            is_acknowledged: tcp::count_undelivered(fd) == 0,
            can_linger,
        };

        self.client.set_reset_on_close(download.close_with() == CloseWith::Reset);
        self.client.close_socket();
    }
}

impl ForwardingEngine {
    /// Ends a broken connection as soon as the side that is left has all its data.
    pub(super) fn end_after_delivery(&mut self, key: SlabKey) {
        let Some(conn) = self.connections.get_mut(key) else { return };

        // Nothing is read any more, so the kernel must not acknowledge more.
        if conn.has_abandoned_socket() {
            // A stop abandons the clients of node addresses. Those of VIPs are reset by then.
            conn.close_client(self.stopped);
        }

        if conn.count_unacknowledged() == 0 {
            self.end_broken_connection(key);
            return;
        }

        conn.stage = ConnectionStage::Resetting;
        for delay in ACK_POLL_TIMES {
            self.enqueue_connection_at(self.now + delay, key);
        }
    }

    /// Ends a broken connection whose data is delivered.
    pub(super) fn end_broken_connection(&mut self, key: SlabKey) {
        let Some(conn) = self.connections.get_mut(key) else { return };
        let close_with = conn.breakage().close_with();
        self.end_connection(key, close_with);
    }

    /// Ends a connection at once, and sends a RST to both sides.
    pub(crate) fn reset_connection(&mut self, key: SlabKey) {
        self.end_connection(key, CloseWith::Reset);
    }

    /// Ends a connection because the forwarder ends. If the backend's socket has the client's whole
    /// stream, the kernel goes on delivering it. Not with `closeWhenDown`: nobody could stop that.
    pub(crate) fn end_for_exit(&mut self, key: SlabKey) {
        let Some(conn) = self.connections.get_mut(key) else { return };
        let may_deliver = !self.listeners[conn.listener].config.close_when_down;
        if may_deliver && conn.backend.has_flag(FIN_SENT) {
            conn.backend.close_socket();
        }
        self.reset_connection(key);
    }

    pub(super) fn end_connection(&mut self, key: SlabKey, close_with: CloseWith) {
        let Some(mut conn) = self.connections.remove(key) else { return };
        self.on_client_ended(conn.listener, conn.backend_slot);

        for half in [&mut conn.client, &mut conn.backend] {
            let Some(fd) = half.take_socket(&mut self.scratch.pipes) else { continue };
            match close_with {
                CloseWith::Fin => drop(fd),
                CloseWith::Reset => tcp::close_with_reset(fd),
            }
        }

        // Resume accepting, because this connection's file descriptors are free now. If there are
        // still too few, the next accept pauses again.
        self.accept_paused = false;
    }
}
