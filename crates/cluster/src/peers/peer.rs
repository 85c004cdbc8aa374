//! One of the other nodes, and the connection to it.

use super::channel::Channel;
use super::connection::{Opener, PeerConnection};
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
pub(crate) const PEER_LOG_INTERVAL: Duration = Duration::from_mins(10);
/// How many different errors of one peer are logged within [`PEER_LOG_INTERVAL`].
const MAX_LOGGED_ERRORS: usize = 8;

/// A peer is gone if nothing has arrived from it for so many ping intervals. Holds don't depend on it.
const MAX_SILENT_INTERVALS: u32 = 3;

/// A connection is new for this long. If it ends by then, it counts as a failed attempt.
const NEW_CONNECTION_TIME: Duration = Duration::from_secs(1);

/// What this node knows about a peer.
#[derive(Clone, Debug)]
pub struct PeerView {
    /// The peer's name in the configuration.
    pub id: NodeId,
    /// Where the peer listens for other nodes.
    pub address: SocketAddr,
    /// When something last arrived from the peer.
    pub last_contact: Option<Instant>,
    /// Something has arrived from the peer within the last few ping intervals.
    pub is_present: bool,
    /// The peer's file doesn't list this node, or not at this address.
    pub excludes_this_node: bool,
    /// Why this node has no connection to the peer. `None` while it has one.
    pub problem: Option<NoConnection>,
}

impl PeerView {
    /// Returns true if the peer can be reached, but one of the two nodes rejects the other.
    pub fn refuses(&self) -> bool {
        self.problem.as_ref().is_some_and(NoConnection::is_refusal)
    }
}

pub(crate) struct RemotePeer {
    pub member: MemberAddress,
    connection: RefCell<Option<Rc<PeerConnection>>>,
    /// This node connects to the peer. Otherwise, only the peer may connect.
    pub is_wanted: Cell<bool>,
    /// Notified when `is_wanted` has changed, or when the connection has ended.
    pub changed: Notify,
    /// Notified when the peer is no longer configured.
    pub removed: Notify,
    last_contact: Cell<Option<Instant>>,
    /// Why the last connection, or the last attempt, has ended.
    pub problem: RefCell<ConnectionError>,
    /// The last connection has ended while it was new.
    pub was_brief: Cell<bool>,
    /// Nothing has answered the last attempt. [`Self::problem`] may still be an earlier refusal.
    pub is_silent: Cell<bool>,
    pub error_log: LogOnce<String>,
    /// Number of the peer's requests that are being answered, also from connections that have
    /// ended.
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
            error_log: LogOnce::new(PEER_LOG_INTERVAL, MAX_LOGGED_ERRORS),
            requests_in_progress: Cell::new(0),
        }
    }

    pub(crate) fn connection(&self) -> Option<Rc<PeerConnection>> {
        self.connection.borrow().clone()
    }

    pub(crate) fn is_connected(&self) -> bool {
        self.connection.borrow().is_some()
    }

    /// Makes a channel the connection to this peer, and uses it until it ends or is replaced.
    /// `run` is the peer's process.
    pub(crate) async fn use_channel(
        self: &Rc<Self>,
        network: &PeerNetwork,
        channel: Channel<impl PeerStream>,
        run: RunId,
        opener: Opener,
    ) {
        let MemberAddress { id, address } = &self.member;
        let new = Rc::new(PeerConnection::new(run, opener, channel.cipher.clone()));
        if !self.accepts(network, &new) {
            return;
        }

        // Only log at debug level if the last connection broke at once, or if this one merely
        // replaces another. A peer that keeps reconnecting must not flood the journal.
        let was_flapping = self.was_brief.get();
        let level = if was_flapping || self.is_connected() { Level::Debug } else { Level::Info };
        self.disconnect(network, "replaced by a newer connection");
        log!(level, "connected to {id} at {address}");

        self.connection.replace(Some(new.clone()));
        self.record_contact();
        network.handler.on_event(id, PeerEvent::Connected);

        let why = new.run(network, self, &channel).await;
        let is_current = self.connection().is_some_and(|current| Rc::ptr_eq(&current, &new));
        if !is_current {
            // Another task has called `disconnect` already.
            return;
        }

        self.disconnect(network, "the connection has ended");
        let was_brief = now() < new.opened_at + NEW_CONNECTION_TIME;
        self.was_brief.set(was_brief);

        let level = if was_flapping && was_brief { Level::Debug } else { Level::Info };
        log!(level, "lost the connection to {id} at {address}: {why}");
        self.problem.replace(why);
    }

    /// Returns true if `new` should become the connection to this peer.
    fn accepts(self: &Rc<Self>, network: &PeerNetwork, new: &PeerConnection) -> bool {
        // A reload during the greeting may have removed the secret, or this peer.
        let has_valid_secret = new.is_valid_with(&network.settings.borrow().secrets);
        let is_member =
            network.find_peer(&self.member.id).is_some_and(|peer| Rc::ptr_eq(&peer, self));
        if !has_valid_secret || !is_member {
            return false;
        }

        // If both nodes connect at the same time, both keep the connection that the lower id has
        // opened. Otherwise, the newer connection wins.
        let Some(old) = self.connection() else { return true };
        let are_simultaneous =
            old.run == new.run && new.opened_at < old.opened_at + NEW_CONNECTION_TIME;
        let old_wins =
            are_simultaneous && old.opener == Opener::LowerId && new.opener == Opener::HigherId;
        !old_wins
    }

    /// Ends the connection, if there is one.
    pub(crate) fn disconnect(&self, network: &PeerNetwork, reason: &'static str) {
        let Some(connection) = self.connection.take() else { return };

        connection.shut_down(reason);
        self.problem.replace(ConnectionError::Closed(reason.to_owned()));
        network.handler.on_event(&self.member.id, PeerEvent::Disconnected);
        self.changed.notify();
    }

    /// Returns true if the peer has refused this node's `Hello`, and accepted none since.
    pub(crate) fn has_refused(&self) -> bool {
        !self.is_connected() && self.problem.borrow().is_refusal()
    }

    /// Returns true if the peer has refused this node, or hasn't been asked yet.
    pub(crate) fn may_refuse(&self) -> bool {
        let is_untried = matches!(*self.problem.borrow(), ConnectionError::NotTried);
        self.has_refused() || (is_untried && !self.is_connected())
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
        let mut view = PeerView {
            id,
            address,
            last_contact: self.last_contact(),
            is_present: self.last_contact().is_some_and(|at| now() < at + max_silence),
            excludes_this_node: false,
            problem: None,
        };

        if !self.is_connected() {
            let problem = self.problem.borrow();
            view.excludes_this_node = problem.refusal().is_some_and(|refusal| refusal.is_excluded);
            view.problem = Some(NoConnection { kind: problem.kind(), error: problem.to_string() });
        }
        view
    }
}
