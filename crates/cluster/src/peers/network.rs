//! This node's connections to all other nodes.

use super::frame::{FrameBody, PeerMessage, Refusal};
use super::peer::{PEER_LOG_INTERVAL, PeerView, RemotePeer};
use super::transport::PeerTransport;
use super::{incoming, outgoing};
use crate::consensus::{ConsensusRequest, ConsensusResponse, ConsensusTransport, RequestError};
use crate::requests::{PeerRequest, PeerResponse};
use kube_vip_common::log_once::LogOnce;
use kube_vip_common::secret::ClusterSecret;
use kube_vip_holds::{NodeId, RunId};
use kube_vip_sys::runtime::{self, LocalFuture, Notify};
use std::cell::RefCell;
use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::rc::Rc;
use std::time::Duration;

/// With a short lease, the waits for a peer don't get shorter than these. No failover needs them.
const MIN_REQUEST_TIMEOUT: Duration = Duration::from_millis(500);
const MIN_PING_INTERVAL: Duration = Duration::from_secs(1);

/// How many different problems are logged within [`PEER_LOG_INTERVAL`].
const MAX_LOGGED_STRANGERS: usize = 64;
const MAX_LOGGED_OWN_ERRORS: usize = 8;

/// Who this node is, and which nodes it accepts.
#[derive(Clone, Debug)]
pub struct PeerNetworkSettings {
    /// This node, one of `members`.
    pub me: NodeId,
    /// This process.
    pub run: RunId,
    /// All configured nodes, this one included.
    pub members: Vec<MemberAddress>,
    /// True if a file lists the `members`. Then the nodes of a new cluster must have the same list.
    /// False if they find each other, and may not have found all yet.
    pub are_members_listed: bool,
    /// The configured lease. Timeouts and pauses follow from it.
    pub lease: Duration,
    /// Secrets that this node accepts. If there are none, nodes are identified by their addresses
    /// only.
    pub secrets: Vec<ClusterSecret>,
}

/// A configured node, and where to reach it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemberAddress {
    /// The name by which the node must introduce itself.
    pub id: NodeId,
    /// Where the node listens for other nodes, with TCP and UDP.
    pub address: SocketAddr,
}

/// How a message travels.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Route {
    /// Over TCP: in order, and without gaps while the connection lasts.
    Connection,
    /// Over UDP. Only for heartbeats and their acknowledgements.
    Datagram,
}

/// Something about a peer. Its messages only come between `Connected` and `Disconnected`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PeerEvent {
    /// A new connection is ready, whichever node has opened it.
    Connected,
    /// The connection has ended. Messages that were under way may be lost.
    Disconnected,
    /// A message has arrived by this route.
    Message(PeerMessage, Route),
}

/// Receives what arrives from the peers.
///
/// All methods are called on the network's thread and must not block.
pub trait PeerHandler {
    /// Called for each message, and when a connection begins or ends.
    fn on_event(&self, peer: &NodeId, event: PeerEvent);

    /// Called when a keeper has proved that the process `run` has ended, and that its VIPs are
    /// gone.
    fn on_exit(&self, run: RunId);

    /// Called when a peer has refused this node.
    fn on_refusal(&self, _peer: &NodeId, _refusal: &Refusal) {}

    /// Called when a listed peer says in a greeting that it has a Raft log.
    fn on_log_met(&self, _peer: &NodeId) {}

    /// Returns [`Refusal::members_term`].
    fn members_term(&self) -> Option<u64> {
        None
    }

    /// Answers a request. Several requests can be in progress at once, even from the same peer.
    fn answer_request(&self, from: &NodeId, request: PeerRequest) -> LocalFuture<PeerResponse>;

    /// Returns true if this node is known to have no Raft log yet.
    fn has_no_log(&self) -> bool;

    /// Returns the text of the configuration that this node runs with, for a machine that knows the
    /// secret and wants to join.
    fn config_text(&self) -> Option<String> {
        None
    }
}

type DatagramSender = Box<dyn Fn(SocketAddr, &[u8])>;

/// The connections to all peers.
pub struct PeerNetwork {
    pub(super) settings: RefCell<PeerNetworkSettings>,
    pub(super) handler: Rc<dyn PeerHandler>,
    send_datagram: DatagramSender,
    pub(super) peers: RefCell<Vec<Rc<RemotePeer>>>,
    /// The peers that this node connects to. `None`: all.
    wanted: RefCell<Option<BTreeSet<NodeId>>>,
    /// Notified when `peers` may have new entries.
    pub(super) peers_added: Notify,
    /// Limits the lines about refused connections from addresses that belong to no peer. Each peer
    /// has a limit of its own, so that strangers can't use that up.
    pub(super) stranger_log: LogOnce<String>,
    pub(super) own_error_log: LogOnce<&'static str>,
}

impl PeerNetwork {
    /// Listens for peers and starts connecting to them, on this thread's executor.
    pub fn start(
        transport: impl PeerTransport,
        settings: PeerNetworkSettings,
        handler: Rc<dyn PeerHandler>,
    ) -> Rc<Self> {
        let transport = Rc::new(transport);
        let sender = transport.clone();
        let network = Rc::new(Self {
            settings: RefCell::new(settings.clone()),
            handler,
            send_datagram: Box::new(move |to, datagram| sender.send_datagram(to, datagram)),
            peers: RefCell::default(),
            wanted: RefCell::default(),
            peers_added: Notify::default(),
            stranger_log: LogOnce::new(PEER_LOG_INTERVAL, MAX_LOGGED_STRANGERS),
            own_error_log: LogOnce::new(PEER_LOG_INTERVAL, MAX_LOGGED_OWN_ERRORS),
        });
        network.configure(settings);

        runtime::spawn(incoming::accept_peers(network.clone(), transport.clone()));
        runtime::spawn(incoming::receive_datagrams(network.clone(), transport.clone()));
        runtime::spawn(outgoing::connect_to_peers(network.clone(), transport));
        network
    }

    /// Replaces the settings after a reload. A connection stays open if both its peer and the
    /// secret that it uses are still configured.
    pub fn configure(&self, settings: PeerNetworkSettings) {
        let mut peers = Vec::new();
        for peer in self.peers.take() {
            if !settings.members.contains(&peer.member) {
                peer.removed.notify();
                peer.disconnect(self, "the peer was removed from the configuration");
                continue;
            }

            let has_old_secret = peer
                .connection()
                .is_some_and(|connection| !connection.is_valid_with(&settings.secrets));
            if has_old_secret {
                peer.disconnect(self, "the secret was replaced");
            }
            peers.push(peer);
        }

        for member in settings.members.iter().filter(|member| member.id != settings.me) {
            if !peers.iter().any(|peer| peer.member == *member) {
                peers.push(Rc::new(RemotePeer::new(member.clone())));
            }
        }

        self.peers.replace(peers);
        self.settings.replace(settings);
        // Apply the current set of wanted peers again, so that it also covers the new peers.
        self.connect_only_to(self.wanted.take());
        self.peers_added.notify();
    }

    /// Limits the peers that this node connects to. `None`: all. The others may still connect to it.
    pub fn connect_only_to(&self, wanted: Option<BTreeSet<NodeId>>) {
        for peer in &*self.peers.borrow() {
            let is_wanted = wanted.as_ref().is_none_or(|ids| ids.contains(&peer.member.id));
            if peer.is_wanted.get() == is_wanted {
                continue;
            }

            peer.is_wanted.set(is_wanted);
            peer.changed.notify();
            if !is_wanted {
                peer.disconnect(self, "neither node has a vote");
            }
        }
        self.wanted.replace(wanted);
    }

    /// Sends a message. It is lost if the peer is not connected.
    pub fn send(&self, to: &NodeId, message: PeerMessage, route: Route) {
        let Some(peer) = self.find_peer(to) else { return };
        let Some(connection) = peer.connection() else { return };

        match route {
            Route::Connection => connection.queue(FrameBody::Message(message)),
            Route::Datagram => {
                let me = &self.settings.borrow().me;
                if let Some(datagram) = connection.seal_datagram(me, &message) {
                    (self.send_datagram)(peer.member.address, &datagram);
                }
            }
        }
    }

    /// Sends a request at once. The returned future waits for the response.
    ///
    /// # Errors
    /// The peer isn't connected, its connection ends, or it doesn't answer within `limit`.
    pub fn ask(
        &self,
        to: &NodeId,
        request: PeerRequest,
        limit: Duration,
    ) -> LocalFuture<Result<PeerResponse, RequestError>> {
        let Some(connection) = self.find_peer(to).and_then(|peer| peer.connection()) else {
            return Box::pin(async { Err(RequestError::NotConnected) });
        };

        let response = connection.send_request(request);
        Box::pin(async move {
            match runtime::timeout(limit, response).await {
                Ok(Ok(response)) => Ok(response),
                Ok(Err(_canceled)) => Err(RequestError::ConnectionEnded),
                Err(_timed_out) => Err(RequestError::TimedOut(limit)),
            }
        })
    }

    /// Returns all members that this node should be connected to, or is.
    pub fn peers(&self) -> Vec<PeerView> {
        let peers = self.peers.borrow();
        let relevant = peers.iter().filter(|peer| peer.is_wanted.get() || peer.is_connected());
        relevant.map(|peer| peer.view(self)).collect()
    }

    /// Returns true if the peer has a connection, and something has just arrived from it.
    pub(super) fn is_in_contact_with(&self, id: &NodeId) -> bool {
        // Half of the request timeout is at least half a lease, which spans several heartbeats.
        let recently = runtime::now() - self.request_timeout() / 2;
        let Some(peer) = self.find_peer(id) else { return false };
        peer.is_connected() && peer.last_contact() > Some(recently)
    }

    /// Returns true if the nodes find each other, and this one hasn't got their secret yet.
    pub(super) fn awaits_secret(&self) -> bool {
        let settings = self.settings.borrow();
        !settings.are_members_listed && settings.secrets.is_empty()
    }

    pub(super) fn find_peer(&self, id: &NodeId) -> Option<Rc<RemotePeer>> {
        self.find_peer_by(|member| member.id == *id)
    }

    pub(super) fn find_peer_by(
        &self,
        predicate: impl Fn(&MemberAddress) -> bool,
    ) -> Option<Rc<RemotePeer>> {
        self.peers.borrow().iter().find(|peer| predicate(&peer.member)).cloned()
    }

    /// How long to wait for an answer before reconnecting.
    ///
    /// TCP may need this long to repeat a lost segment. After a longer interruption, a new
    /// connection is faster.
    pub(super) fn answer_timeout(&self) -> Duration {
        (self.settings.borrow().lease * 2).max(MIN_REQUEST_TIMEOUT)
    }

    /// Returns the length of silence after which a peer counts as having been cut off or paused.
    pub(super) fn outage_time(&self) -> Duration {
        self.ping_interval() * 2
    }

    /// Returns the length of silence after which a peer gets a ping.
    pub(super) fn ping_interval(&self) -> Duration {
        (self.settings.borrow().lease / 2).max(MIN_PING_INTERVAL)
    }
}

impl MemberAddress {
    pub(super) fn is_at(&self, address: IpAddr) -> bool {
        self.address.ip().to_canonical() == address.to_canonical()
    }
}

impl ConsensusTransport for PeerNetwork {
    fn send_request(
        &self,
        to: &NodeId,
        request: ConsensusRequest,
        limit: Duration,
    ) -> LocalFuture<Result<ConsensusResponse, RequestError>> {
        let response = self.ask(to, PeerRequest::Consensus(request.into()), limit);
        Box::pin(async move {
            Ok(match response.await? {
                PeerResponse::Consensus(response) => *response,
                PeerResponse::Refused(why) => ConsensusResponse::Refused(why),
                _ => {
                    ConsensusResponse::Refused("the response does not match the request".to_owned())
                }
            })
        })
    }

    fn request_timeout(&self) -> Duration {
        self.settings.borrow().lease.max(MIN_REQUEST_TIMEOUT)
    }

    fn is_running(&self, id: &NodeId) -> bool {
        if self.is_in_contact_with(id) {
            return true;
        }

        // A refusal is a sign of life, unless a later attempt got no answer.
        let Some(peer) = self.find_peer(id) else { return false };
        peer.view(self).refuses() && !peer.is_silent.get()
    }

    fn may_be_refused(&self) -> bool {
        self.settings.borrow().are_members_listed
            && self.peers.borrow().iter().any(|peer| peer.may_refuse())
    }
}
