//! The connection from this node to each peer. It is made again whenever it ends.

use super::authentication::choose_secret;
use super::connection::{FrameReader, PeerConnection, read_raw_frame, with_timeout};
use super::error::{ConnectionError, ProtocolError};
use super::frame::{self, FrameBody, MAX_HELLO_BYTES, PREAMBLE};
use super::hello::PeerHello;
use super::peer::{OccupiedSlot, RemotePeer};
use super::peer_network::PeerNetwork;
use super::transport::{PeerStream, PeerTransport};
use kube_vip_sys::runtime::{now, random_jitter, sleep, spawn};
use log::{Level, log, warn};
use smol::future::FutureExt;
use std::rc::Rc;
use std::time::Duration;

/// First and longest pause between two attempts. The pause doubles each time, but is at most one
/// lease. Up to half of it is random.
const RECONNECT_BACKOFF: (Duration, Duration) =
    (Duration::from_millis(20), Duration::from_millis(640));
/// Shortest and longest time for an attempt, otherwise half a lease. A new attempt is faster than
/// TCP, which repeats a lost SYN only after 1 s.
const CONNECT_TIMEOUT: (Duration, Duration) = (Duration::from_millis(60), Duration::from_secs(1));
/// A connection that ends sooner counts as a failed attempt.
const MIN_CONNECTION_TIME: Duration = Duration::from_secs(1);

/// Connects to all peers, including those that are added later.
pub async fn connect_to_peers(network: Rc<PeerNetwork>, transport: Rc<impl PeerTransport>) {
    let mut known_peers: Vec<Rc<RemotePeer>> = Vec::new();
    loop {
        let peers = network.peers.borrow().clone();
        for peer in &peers {
            if !known_peers.iter().any(|known| Rc::ptr_eq(known, peer)) {
                let (network, transport, peer) = (network.clone(), transport.clone(), peer.clone());
                spawn(async move {
                    keep_connected(&network, &*transport, &peer).or(peer.removed.wait()).await
                });
            }
        }
        known_peers = peers;
        network.peers_added.wait().await;
    }
}

async fn keep_connected(
    network: &Rc<PeerNetwork>,
    transport: &impl PeerTransport,
    peer: &Rc<RemotePeer>,
) {
    let (mut backoff, mut was_brief) = (RECONNECT_BACKOFF.0, false);
    let max_backoff = network.lease().clamp(RECONNECT_BACKOFF.0 * 4, RECONNECT_BACKOFF.1);
    loop {
        while !peer.is_wanted.get() {
            peer.wanted_changed.wait().await;
        }
        let is_brief = match connect_and_greet(network, transport, peer).await {
            Ok((stream, connection, reader)) => {
                was_brief =
                    run_outgoing(network, peer, &stream, (connection, reader), was_brief).await;
                if !was_brief {
                    backoff = RECONNECT_BACKOFF.0;
                }
                was_brief
            }
            Err(why) => {
                // Nodes that find each other don't learn everything at the same moment.
                let is_new = backoff < max_backoff && !network.settings.borrow().are_members_listed;
                if !is_new && peer.error_log.should_log(now(), why.to_string()) {
                    warn!(
                        "peer {}: can't connect to {}: {why} (trying again)",
                        peer.member.id, peer.member.address
                    );
                }
                peer.set_problem(Some(why));
                false
            }
        };
        // If the peer just connected to this node, it can probably be reached too. So both
        // connections are back at once after a restart or a network partition.
        let peer_connected = async {
            if is_brief {
                // otherwise two nodes that reject each other would reconnect without a pause
                std::future::pending().await
            }
            peer.connected.wait().await;
        };
        sleep(backoff / 2 + random_jitter(backoff / 2)).or(peer_connected).await;
        backoff = (backoff * 2).min(max_backoff);
    }
}

/// Uses a connection until it ends. Returns true if it was a brief one.
///
/// `was_brief`: the connection before was brief too, so this one isn't worth a line in the log.
async fn run_outgoing(
    network: &Rc<PeerNetwork>,
    peer: &Rc<RemotePeer>,
    stream: &impl PeerStream,
    (connection, reader): (PeerConnection, FrameReader),
    was_brief: bool,
) -> bool {
    let (since, level) = (now(), if was_brief { Level::Debug } else { Level::Info });
    log!(level, "peer {}: connected to {}", peer.member.id, peer.member.address);
    peer.set_problem(None);
    let connection = Rc::new(connection);
    let slot = OccupiedSlot::new(&peer.outgoing, connection.clone());
    let why = connection.run(network, peer, stream, reader).await;
    drop(slot);
    let is_brief = now() - since < MIN_CONNECTION_TIME;
    let level = if is_brief { level } else { Level::Info };
    log!(level, "peer {}: connection to {} lost: {why}", peer.member.id, peer.member.address);
    peer.set_problem(Some(why));
    is_brief
}

/// Connects, proves that this node knows the secret, and introduces it.
async fn connect_and_greet<T: PeerTransport>(
    network: &PeerNetwork,
    transport: &T,
    peer: &RemotePeer,
) -> Result<(T::Stream, PeerConnection, FrameReader), ConnectionError> {
    let connect = async { Ok(transport.connect(peer.member.address).await?) };
    let connect_timeout = (network.lease() / 2).clamp(CONNECT_TIMEOUT.0, CONNECT_TIMEOUT.1);
    let stream = with_timeout(connect_timeout, connect).await?;
    let greet = async {
        let mut buffer = Vec::new();
        let nonce = network.new_nonce()?;
        stream.write(&[&PREAMBLE[..], &nonce].concat()).await?;
        let offer = read_raw_frame(&stream, &mut buffer, MAX_HELLO_BYTES).await?;
        let key = choose_secret(&network.secrets.borrow(), &nonce, &offer)?;
        let hello =
            PeerHello::new(&network.settings.borrow(), &network.members.borrow(), &peer.member.id);
        let own_info = frame::shorten_greeting(network.handler.sender_info());
        let hello = frame::encode_payload(&own_info, &FrameBody::Hello(hello))
            .ok_or(ProtocolError::UnexpectedFrame)?; // a few names are never too long
        let mut first_frame = Vec::new();
        let tag = key.as_ref().map(|key| key.sign_hello(&hello));
        frame::append_payload(&mut first_frame, tag, &hello);
        stream.write(&first_frame).await?;
        let (own_authenticator, peer_authenticator) =
            key.as_ref().map(|key| key.authenticators(&hello)).unzip();
        let mut reader = FrameReader { buffer, authenticator: peer_authenticator };
        let sender = match reader.read_frame(&stream, MAX_HELLO_BYTES).await? {
            (sender, FrameBody::Welcome) => sender,
            (_, FrameBody::Refused(why)) => {
                return Err(ProtocolError::Refused(frame::to_printable(&why)).into());
            }
            _ => return Err(ProtocolError::UnexpectedFrame.into()),
        };
        let connection = PeerConnection::new(key.map(|key| key.secret), own_authenticator);
        if !connection.is_valid_with(&network.secrets.borrow()) {
            let why = "the secret was replaced while connecting";
            return Err(ConnectionError::Closed(why.to_owned()));
        }
        Ok((sender, connection, reader))
    };
    let (sender, connection, reader) = with_timeout(network.answer_timeout(), greet).await?;
    let sender = peer.record_contact(sender);
    network.handler.on_frame(&peer.member.id, sender, None);
    Ok((stream, connection, reader))
}
