//! One of the other nodes, and the connection to it.

use super::channel::Channel;
use super::connection::PeerConnection;
use super::error::ConnectionError;
use super::network::{MemberAddress, PeerEvent, PeerNetwork};
use super::transport::PeerStream;
use kube_vip_common::log_once::LogOnce;
use kube_vip_holds::{Instant, NodeId, RunId};
use kube_vip_status::NoConnection;
use kube_vip_sys::runtime::{Notify, now};
use log::{Level, log};
use std::cell::{Cell, RefCell};
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;

/// A problem is logged again if it hasn't occurred for this long.
pub(crate) const PEER_LOG_INTERVAL: Duration = Duration::from_secs(600);

/// A peer is gone if nothing has arrived from it for so many ping intervals. Holds don't depend on it.
const MAX_SILENT_INTERVALS: u32 = 3;

/// A connection is new for this long. If it ends by then, it counts as a failed attempt.
const NEW_CONNECTION_TIME: Duration = Duration::from_secs(1);

/// What this node knows about a peer.
#[derive(Clone, Debug)]
pub struct PeerView {
    pub id: NodeId,
    pub address: SocketAddr,
    /// When something last arrived from it.
    pub last_contact: Option<Instant>,
    /// Its last contact is recent.
    pub is_present: bool,
    /// Its file doesn't list this node, or not at this address.
    pub excludes_this_node: bool,
    /// Why this node has no connection to it.
    pub problem: Option<NoConnection>,
}

impl PeerView {
    /// Returns true if it can be reached, but one of the two nodes rejects the other.
    pub fn refuses(&self) -> bool {
        self.problem.as_ref().is_some_and(NoConnection::is_refusal)
    }
}

pub(crate) struct RemotePeer {
    pub member: MemberAddress,
    connection: RefCell<Option<Rc<PeerConnection>>>,
    /// This node connects to it. Otherwise, only the peer may connect.
    pub is_wanted: Cell<bool>,
    /// Notified when that has changed, or when the connection has ended.
    pub changed: Notify,
    /// Notified when it is no longer a member.
    pub removed: Notify,
    last_contact: Cell<Option<Instant>>,
    /// Why the last connection, or the last attempt, has ended.
    pub problem: RefCell<ConnectionError>,
    /// The last connection has ended while it was new.
    pub was_brief: Cell<bool>,
    /// Nothing has answered the last attempt. [`Self::problem`] may still be an earlier refusal.
    pub is_silent: Cell<bool>,
    pub error_log: LogOnce<String>,
    /// Number of its requests that are being answered, also from connections that have ended.
    pub requests_in_progress: Cell<usize>,
}

impl RemotePeer {
    pub(crate) fn new(member: MemberAddress) -> Self {
        Self {
            member,
            connection: RefCell::default(),
            is_wanted: Cell::new(true),
            changed: Notify::default(),
            removed: Notify::default(),
            last_contact: Cell::default(),
            problem: RefCell::new(ConnectionError::NotTried),
            was_brief: Cell::new(false),
            is_silent: Cell::new(false),
            error_log: LogOnce::new(PEER_LOG_INTERVAL, 8),
            requests_in_progress: Cell::new(0),
        }
    }

    pub(crate) fn connection(&self) -> Option<Rc<PeerConnection>> {
        self.connection.borrow().clone()
    }

    /// Makes a channel the connection to this peer, and uses it until it ends or is replaced.
    ///
    /// If both nodes connect at the same time, both keep the one that the lower id has opened.
    pub(crate) async fn use_channel(
        self: &Rc<Self>,
        network: &PeerNetwork,
        channel: Channel<impl PeerStream>,
        (run, is_from_lower): (RunId, bool),
    ) {
        let (id, address) = (&self.member.id, self.member.address);
        let new = Rc::new(PeerConnection::new(run, is_from_lower, channel.cipher.clone()));
        let is_better = |old: Rc<PeerConnection>| {
            (old.run, old.is_from_lower, is_from_lower) == (run, true, false)
                && new.opened_at < old.opened_at + NEW_CONNECTION_TIME
        };
        // A reload may have come between.
        let is_valid = new.is_valid_with(&network.settings.borrow().secrets)
            && network.find_peer(id).is_some_and(|peer| Rc::ptr_eq(&peer, self));
        if !is_valid || self.connection().is_some_and(is_better) {
            return;
        }
        let is_news = !self.disconnect(network, "replaced by a newer connection");
        let level = if self.was_brief.get() { Level::Debug } else { Level::Info };
        log!(if is_news { level } else { Level::Debug }, "node {id}: connected to {address}");
        self.connection.replace(Some(new.clone()));
        self.record_contact();
        network.handler.on_event(id, PeerEvent::Connected);

        let why = new.run(network, self, &channel).await;
        if self.connection().is_some_and(|current| Rc::ptr_eq(&current, &new)) {
            self.disconnect(network, "it has ended");
            self.was_brief.set(now() < new.opened_at + NEW_CONNECTION_TIME);
            let level = if self.was_brief.get() { level } else { Level::Info };
            log!(level, "node {id}: connection to {address} lost: {why}");
            self.problem.replace(why);
        }
    }

    /// Ends the connection. Returns false if there is none.
    pub(crate) fn disconnect(&self, network: &PeerNetwork, reason: &'static str) -> bool {
        let Some(connection) = self.connection.take() else { return false };
        connection.shut_down(reason);
        self.problem.replace(ConnectionError::Closed(reason.to_owned()));
        network.handler.on_event(&self.member.id, PeerEvent::Disconnected);
        self.changed.notify();
        true
    }

    /// Returns true if it has refused this node's `Hello`, and accepted none since.
    pub(crate) fn has_refused(&self) -> bool {
        self.connection().is_none() && self.problem.borrow().is_refusal()
    }

    /// Returns true if it has refused this node, or hasn't been asked yet.
    pub(crate) fn may_refuse(&self) -> bool {
        let is_untried = matches!(*self.problem.borrow(), ConnectionError::NotTried);
        self.has_refused() || is_untried && self.connection().is_none()
    }

    pub(crate) fn record_contact(&self) {
        self.last_contact.set(Some(now()));
    }

    pub(crate) fn last_contact(&self) -> Option<Instant> {
        self.last_contact.get()
    }

    pub(crate) fn view(&self, network: &PeerNetwork) -> PeerView {
        let max_silence = network.ping_interval() * MAX_SILENT_INTERVALS;
        let MemberAddress { id, address } = self.member.clone();
        let (is_connected, problem) = (self.connection().is_some(), self.problem.borrow());
        PeerView {
            id,
            address,
            last_contact: self.last_contact(),
            is_present: self.last_contact().is_some_and(|at| now() < at + max_silence),
            excludes_this_node: !is_connected
                && problem.refusal().is_some_and(|refusal| refusal.is_excluded),
            problem: (!is_connected)
                .then(|| NoConnection { kind: problem.kind(), error: problem.to_string() }),
        }
    }
}
