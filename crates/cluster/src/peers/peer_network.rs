//! This node's connections to all other nodes.

use super::authentication::Nonce;
use super::connection;
use super::frame::FrameBody;
use super::peer::{PEER_LOG_INTERVAL, PeerView, RemotePeer};
use super::transport::{PeerSockets, PeerTransport};
use super::{incoming, outgoing};
use crate::consensus::{ConsensusRequest, ConsensusResponse, ConsensusTransport};
use kube_vip_holds::{HoldMessage, NodeId, ReleaseProof, SenderInfo};
use kube_vip_common::log_once::LogOnce;
use kube_vip_sys::runtime::{self, LocalFuture, Notify};
use kube_vip_common::secret::{self, ClusterSecret};
use std::cell::RefCell;
use std::net::{IpAddr, SocketAddr};
use std::rc::Rc;
use std::time::Duration;

#[derive(Clone, Debug)]
pub struct PeerNetworkSettings {
    /// This node, one of `members`.
    pub me: NodeId,
    /// All configured nodes, this one included.
    pub members: Vec<MemberAddress>,
    /// True if they are listed in the configuration. Then the nodes of a new cluster must have the
    /// same list. False if they find each other, and may not have found all yet.
    pub are_members_listed: bool,
    pub heartbeat: Duration,
    pub lease: Duration,
    /// True if `heartbeat` and `lease` come from the configuration that the members agreed on. Then
    /// a peer with different values is accepted, because it gets the right ones from the log.
    /// Otherwise it is refused.
    pub is_timing_agreed: bool,
    /// Secrets that this node accepts. If there are none, nodes are identified by their addresses
    /// only.
    pub secrets: Vec<ClusterSecret>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemberAddress {
    pub id: NodeId,
    /// Where it listens for other nodes, with TCP and UDP.
    pub address: SocketAddr,
}

/// Receives what arrives from the peers.
///
/// All methods are called on the network's thread and must not block.
pub trait PeerHandler {
    /// Returns what this node reports about itself in every frame.
    fn sender_info(&self) -> SenderInfo;
    /// Called for every frame from a peer. Many contain no message.
    fn on_frame(&self, from: &NodeId, sender: SenderInfo, message: Option<HoldMessage>);
    /// Answers a request. Several requests can be in progress at once, even from the same peer.
    fn answer_request(
        &self,
        from: &NodeId,
        request: ConsensusRequest,
    ) -> LocalFuture<ConsensusResponse>;
    /// Returns this node's configuration file, for a machine that knows the secret and wants to
    /// join.
    fn read_config_file(&self) -> LocalFuture<Option<String>> {
        Box::pin(async { None })
    }
    /// Called for a release notice from a peer's address.
    ///
    /// Anybody can forge such a datagram, so only the proof in it counts.
    fn on_release_proof(&self, proof: &ReleaseProof);
}

/// The connections to all peers.
pub struct PeerNetwork {
    pub(super) settings: RefCell<PeerNetworkSettings>,
    pub(super) handler: Rc<dyn PeerHandler>,
    /// All configured nodes, this one included.
    pub(super) members: RefCell<Vec<MemberAddress>>,
    pub(super) peers: RefCell<Vec<Rc<RemotePeer>>>,
    /// The peers that this node connects to. `None`: all.
    wanted: RefCell<Option<Vec<NodeId>>>,
    /// Notified when there are new ones.
    pub(super) peers_added: Notify,
    pub(super) secrets: RefCell<Vec<ClusterSecret>>,
    /// Refused connections from addresses that belong to no peer. Each peer has a log of its own,
    /// so that neither can fill up the other.
    pub(super) stranger_log: LogOnce<String>,
    pub(super) own_error_log: LogOnce<&'static str>,
}

impl PeerNetwork {
    /// Listens for peers and starts connecting to them, on this thread's executor.
    ///
    /// # Errors
    /// This node's address or port can't be used.
    pub fn start(
        settings: PeerNetworkSettings,
        handler: Rc<dyn PeerHandler>,
    ) -> Result<Rc<PeerNetwork>, String> {
        let sockets = PeerSockets::open(&settings)?;
        Ok(Self::start_with(sockets, settings, handler))
    }

    /// Does the same as [`PeerNetwork::start`], with another transport.
    pub fn start_with(
        transport: impl PeerTransport,
        settings: PeerNetworkSettings,
        handler: Rc<dyn PeerHandler>,
    ) -> Rc<PeerNetwork> {
        let (network, transport) = (Rc::new(Self::new(settings, handler)), Rc::new(transport));
        runtime::spawn(incoming::accept_peers(network.clone(), transport.clone()));
        runtime::spawn(incoming::receive_release_notices(network.clone(), transport.clone()));
        runtime::spawn(outgoing::connect_to_peers(network.clone(), transport));
        network
    }

    /// Doesn't connect to any peer yet.
    pub(super) fn new(settings: PeerNetworkSettings, handler: Rc<dyn PeerHandler>) -> Self {
        let members = settings.members.clone();
        let network = Self {
            members: RefCell::default(),
            peers: RefCell::default(),
            wanted: RefCell::default(),
            peers_added: Notify::default(),
            secrets: RefCell::new(settings.secrets.clone()),
            stranger_log: LogOnce::new(PEER_LOG_INTERVAL, 64),
            own_error_log: LogOnce::new(PEER_LOG_INTERVAL, 8),
            settings: RefCell::new(settings),
            handler,
        };
        network.set_members(members);
        network
    }

    /// Replaces the members after a reload. Connections to those that stay are not affected.
    pub fn set_members(&self, members: Vec<MemberAddress>) {
        let me = self.settings.borrow().me.clone();
        let others = || members.iter().filter(|member| member.id != me);
        let mut peers = self.peers.borrow_mut();
        peers.retain(|peer| {
            let stays = others().any(|member| *member == peer.member);
            if !stays {
                peer.remove();
            }
            stays
        });
        for member in others() {
            if !peers.iter().any(|peer| peer.member == *member) {
                peers.push(Rc::new(RemotePeer::new(member.clone())));
            }
        }
        drop(peers);
        *self.members.borrow_mut() = members;
        self.update_wanted();
        self.peers_added.notify();
    }

    /// Limits the peers that this node connects to. `None`: all. The others may still connect to it.
    pub fn connect_only_to(&self, wanted: Option<Vec<NodeId>>) {
        *self.wanted.borrow_mut() = wanted;
        self.update_wanted();
    }

    fn update_wanted(&self) {
        let wanted = self.wanted.borrow();
        for peer in &*self.peers.borrow() {
            peer.set_wanted(wanted.as_ref().is_none_or(|ids| ids.contains(&peer.member.id)));
        }
    }

    /// Replaces the timing with the one that the members agreed on. Connections are not affected.
    pub fn set_timing(&self, heartbeat: Duration, lease: Duration) {
        let mut settings = self.settings.borrow_mut();
        (settings.heartbeat, settings.lease, settings.is_timing_agreed) = (heartbeat, lease, true);
    }

    pub(super) fn lease(&self) -> Duration {
        self.settings.borrow().lease
    }

    /// Replaces the secrets after a reload. Connections that use a removed one are closed and made
    /// again.
    pub fn set_secrets(&self, secrets: Vec<ClusterSecret>) {
        for peer in &*self.peers.borrow() {
            for connection in [&peer.outgoing, &peer.incoming]
                .into_iter()
                .filter_map(|place| place.borrow().clone())
            {
                if !connection.is_valid_with(&secrets) {
                    connection.shut_down("its secret was replaced");
                }
            }
        }
        *self.secrets.borrow_mut() = secrets;
    }

    /// Returns this node's random number for a new connection. Without a secret there is nothing to
    /// prove, so it may be zero.
    pub(super) fn new_nonce(&self) -> std::io::Result<Nonce> {
        if self.secrets.borrow().is_empty() { Ok([0; 32]) } else { secret::random_bytes() }
    }

    /// Sends a message. It is lost if the peer is not connected or does not read.
    pub fn send(&self, to: &NodeId, message: HoldMessage) {
        if let Some(connection) =
            self.find_peer(to).and_then(|peer| peer.connection_for(connection::is_answer(&message)))
        {
            let _ =
                connection.queue_frame(&self.handler.sender_info(), &FrameBody::Message(message));
        }
    }

    /// Returns all members that this node should be connected to, or is.
    pub fn peers(&self) -> Vec<PeerView> {
        let peers = self.peers.borrow();
        peers.iter().filter(|peer| peer.is_relevant()).map(|peer| peer.view()).collect()
    }

    pub(super) fn find_peer(&self, id: &NodeId) -> Option<Rc<RemotePeer>> {
        self.peers.borrow().iter().find(|peer| peer.member.id == *id).cloned()
    }

    pub(super) fn find_peer_at(&self, address: IpAddr) -> Option<Rc<RemotePeer>> {
        let address = address.to_canonical();
        self.peers
            .borrow()
            .iter()
            .find(|peer| peer.member.address.ip().to_canonical() == address)
            .cloned()
    }

    /// How long to wait for an answer before reconnecting.
    ///
    /// TCP may need this long to repeat a lost segment. After a longer interruption, a new
    /// connection is faster.
    pub(super) fn answer_timeout(&self) -> Duration {
        (self.lease() * 2).clamp(Duration::from_millis(250), Duration::from_secs(6))
    }
}

impl ConsensusTransport for PeerNetwork {
    /// Sends a request and waits for the response. Fails at once if the peer is not connected.
    fn send_request(
        &self,
        to: &NodeId,
        request: ConsensusRequest,
        limit: Duration,
    ) -> LocalFuture<Result<ConsensusResponse, String>> {
        let connection =
            self.find_peer(to).and_then(|peer| peer.connection_for(false)).ok_or("not connected");
        let response = connection
            .and_then(|connection| connection.send_request(&self.handler.sender_info(), request));
        Box::pin(async move {
            match runtime::timeout(limit, response?.recv()).await {
                Ok(answer) => {
                    answer.map_err(|_| "the connection ended before the answer".to_owned())
                }
                Err(_) => Err(format!("no answer within {} ms", limit.as_millis())),
            }
        })
    }
}
