//! One of the other nodes, and the connections to it.

use super::connection::PeerConnection;
use super::error::ConnectionError;
use super::peer_network::MemberAddress;
use kube_vip_holds::{NodeId, SenderInfo};
use kube_vip_common::log_once::LogOnce;
use kube_vip_sys::runtime::{Notify, now};
use kube_vip_sys::clock::Instant;
use std::cell::{Cell, RefCell};
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;

/// A problem that continues is logged again after this time.
pub const PEER_LOG_INTERVAL: Duration = Duration::from_secs(600);

/// What `status` shows of a peer.
#[derive(Clone, Debug)]
pub struct PeerView {
    pub id: NodeId,
    pub address: SocketAddr,
    /// When its last frame arrived.
    pub last_contact: Option<Instant>,
    /// It can be reached, but one of the two nodes rejects the other.
    pub refuses: bool,
    /// Why this node has no connection to it.
    pub problem: Option<String>,
    /// What it last reported about itself. `None` if it hasn't been in contact yet.
    pub says: Option<SenderInfo>,
    /// The random number of its last process that was stopped in order.
    pub stopped_run: Option<u64>,
}

/// A connection to a peer, if there is one.
pub type ConnectionSlot = RefCell<Option<Rc<PeerConnection>>>;

pub struct RemotePeer {
    pub member: MemberAddress,
    /// The connection that this node opened.
    pub outgoing: ConnectionSlot,
    /// The connection that the peer opened.
    pub incoming: ConnectionSlot,
    /// Notified when the peer has connected to this node.
    pub connected: Notify,
    /// Notified when it is no longer a member.
    pub removed: Notify,
    /// This node connects to it. Otherwise, only the peer may connect.
    pub is_wanted: Cell<bool>,
    /// Notified when that has changed.
    pub wanted_changed: Notify,
    last_contact: RefCell<Option<(Instant, SenderInfo)>>,
    stopped_run: Cell<Option<u64>>,
    problem: RefCell<Option<ConnectionError>>,
    pub error_log: LogOnce<String>,
    /// Number of its requests that are being answered, including those from connections that have
    /// ended.
    pub requests_in_progress: Cell<usize>,
}

impl RemotePeer {
    pub fn new(member: MemberAddress) -> Self {
        Self {
            member,
            outgoing: RefCell::default(),
            incoming: RefCell::default(),
            connected: Notify::default(),
            removed: Notify::default(),
            is_wanted: Cell::new(true),
            wanted_changed: Notify::default(),
            last_contact: RefCell::default(),
            stopped_run: Cell::default(),
            problem: RefCell::new(Some(ConnectionError::Closed("not connected yet".to_owned()))),
            error_log: LogOnce::new(PEER_LOG_INTERVAL, 8),
            requests_in_progress: Cell::new(0),
        }
    }

    /// Returns the best connection for a message.
    ///
    /// Answers use the connection that the peer opened, where they share packets with TCP's
    /// acknowledgements. If there is only one connection, it carries everything.
    pub fn connection_for(&self, is_answer: bool) -> Option<Rc<PeerConnection>> {
        let (first, second) = if is_answer {
            (&self.incoming, &self.outgoing)
        } else {
            (&self.outgoing, &self.incoming)
        };
        first.borrow().clone().or_else(|| second.borrow().clone())
    }

    /// Stores what the peer reports about itself. Returns it with what the frame doesn't repeat.
    pub fn record_contact(&self, mut sender: SenderInfo) -> SenderInfo {
        if sender.is_stopping {
            self.stopped_run.set(Some(sender.run));
        }
        let mut last_contact = self.last_contact.borrow_mut();
        sender.complete(last_contact.as_ref().map(|(_, known)| known));
        *last_contact = Some((now(), sender.clone()));
        sender
    }

    /// Called when the peer has connected to this node. `run` identifies its process.
    pub fn on_connected(&self, run: u64) {
        let restarted =
            self.last_contact.borrow().as_ref().is_some_and(|(_, sender)| sender.run != run);
        if let Some(connection) = self.outgoing.borrow().as_ref().filter(|_| restarted) {
            // if its machine restarted, the old connection wouldn't notice for a while
            connection.shut_down("it has restarted");
        }
        self.connected.notify();
    }

    /// Sets whether this node connects to it. Ends the connection that is no longer needed.
    pub fn set_wanted(&self, is_wanted: bool) {
        if self.is_wanted.replace(is_wanted) == is_wanted {
            return;
        }
        self.wanted_changed.notify();
        if let Some(connection) = self.outgoing.borrow().as_ref().filter(|_| !is_wanted) {
            connection.shut_down("neither node has a vote");
        }
    }

    /// Returns true if the two nodes should be connected, or are.
    pub fn is_relevant(&self) -> bool {
        self.is_wanted.get() || self.incoming.borrow().is_some()
    }

    /// Ends its connections, because it is no longer a member.
    pub fn remove(&self) {
        self.removed.notify();
        if let Some(connection) = &*self.incoming.borrow() {
            connection.shut_down("it was removed from the configuration");
        }
    }

    /// Sets the reason why this node has no connection to it. `None`: it has one.
    pub fn set_problem(&self, why: Option<ConnectionError>) {
        self.problem.replace(why);
    }

    pub fn view(&self) -> PeerView {
        let (last_contact, says) = self.last_contact.borrow().clone().unzip();
        let MemberAddress { id, address } = self.member.clone();
        let problem = self.problem.borrow();
        let refuses = matches!(&*problem, Some(ConnectionError::Protocol(_)));
        PeerView {
            id,
            address,
            last_contact,
            refuses,
            problem: problem.as_ref().map(ToString::to_string),
            says,
            stopped_run: self.stopped_run.get(),
        }
    }
}

/// Keeps a connection in its slot until this is dropped. A connection that was there before ends.
pub struct OccupiedSlot<'a> {
    slot: &'a ConnectionSlot,
    connection: Rc<PeerConnection>,
}

impl<'a> OccupiedSlot<'a> {
    pub fn new(slot: &'a ConnectionSlot, connection: Rc<PeerConnection>) -> Self {
        let previous = slot.replace(Some(connection.clone()));
        if let Some(previous) = previous {
            previous.shut_down("replaced by a newer connection");
        }
        Self { slot, connection }
    }
}

impl Drop for OccupiedSlot<'_> {
    fn drop(&mut self) {
        self.connection.cancel_requests();
        let mut slot = self.slot.borrow_mut();
        if slot.as_ref().is_some_and(|connection| Rc::ptr_eq(connection, &self.connection)) {
            *slot = None;
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use kube_vip_sys::runtime;

    #[test]
    fn old_connections_end_when_a_peer_has_restarted() {
        let peer = RemotePeer::new(MemberAddress {
            id: NodeId::new("b").unwrap(),
            address: "10.0.0.2:10000".parse().unwrap(),
        });
        let _entered = runtime::enter_env(runtime::real_env(Rc::default()));
        let connection = Rc::new(PeerConnection::new(None, None));
        let _slot = OccupiedSlot::new(&peer.outgoing, connection.clone());
        peer.record_contact(SenderInfo { run: 1, ..SenderInfo::default() });
        let shutdown_reason =
            || smol::block_on(smol::future::poll_once(connection.wait_for_shutdown()));
        peer.on_connected(1);
        assert_eq!(shutdown_reason(), None);
        peer.on_connected(2);
        assert_eq!(shutdown_reason(), Some("it has restarted"));
    }
}
