//! Connects to each peer whenever there is no connection to it.

use super::channel::Channel;
use super::connection::with_timeout;
use super::error::{ConnectionError, ProtocolError};
use super::frame::{FrameBody, MAX_HELLO_BYTES};
use super::hello::PeerHello;
use super::network::PeerNetwork;
use super::peer::RemotePeer;
use super::transport::PeerTransport;
use kube_vip_holds::RunId;
use kube_vip_sys::runtime::{now, random_jitter, sleep, spawn};
use log::{Level, log};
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
/// Connects to all peers, including those that are added later.
pub(crate) async fn connect_to_peers(network: Rc<PeerNetwork>, transport: Rc<impl PeerTransport>) {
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
    network: &PeerNetwork,
    transport: &impl PeerTransport,
    peer: &Rc<RemotePeer>,
) {
    let mut backoff = RECONNECT_BACKOFF.0;
    loop {
        let had_connection = peer.connection().is_some();
        while !peer.is_wanted.get() || peer.connection().is_some() {
            peer.changed.wait().await;
        }
        let settings = network.settings.borrow().clone();
        let max_backoff = settings.lease.clamp(RECONNECT_BACKOFF.0 * 4, RECONNECT_BACKOFF.1);
        let (id, address) = (&peer.member.id, peer.member.address);
        match connect_and_greet(network, transport, peer).await {
            Ok((channel, run)) => {
                peer.use_channel(network, channel, (run, settings.me < *id)).await;
                if !peer.was_brief.get() {
                    backoff = RECONNECT_BACKOFF.0;
                }
            }
            Err(_) if peer.connection().is_some() => {} // the peer was faster
            Err(why) => {
                if had_connection {
                    backoff = RECONNECT_BACKOFF.0;
                }
                // Nodes that find each other don't learn everything at the same moment.
                let is_new = backoff < max_backoff && !settings.are_members_listed;
                if !is_new && peer.error_log.should_log(now(), why.to_string()) {
                    // Nodes start one after another.
                    let is_off = !why.is_refusal() && peer.last_contact().is_none();
                    log!(
                        if is_off { Level::Info } else { Level::Warn },
                        "node {id}: can't connect to {address}: {why} (trying again)"
                    );
                }
                peer.is_silent.set(!matches!(why, ConnectionError::Protocol(_)));
                if let Some(refusal) = why.refusal() {
                    network.handler.on_refusal(id, refusal);
                }
                // A node that falls silent still has the file that doesn't list this one.
                if !(peer.has_refused() && network.handler.has_no_log()) || why.is_refusal() {
                    peer.problem.replace(why);
                }
            }
        }
        sleep(backoff / 2 + random_jitter(backoff / 2)).await;
        backoff = (backoff * 2).min(max_backoff);
    }
}

/// Connects, proves that this node knows the secret, and introduces it.
async fn connect_and_greet<T: PeerTransport>(
    network: &PeerNetwork,
    transport: &T,
    peer: &RemotePeer,
) -> Result<(Channel<T::Stream>, RunId), ConnectionError> {
    let settings = network.settings.borrow().clone();
    let connect = async { Ok(transport.connect(peer.member.address).await?) };
    let connect_timeout = (settings.lease / 2).clamp(CONNECT_TIMEOUT.0, CONNECT_TIMEOUT.1);
    let stream = with_timeout(connect_timeout, connect).await?;
    let greet = async {
        let hello = PeerHello::new(&settings, &peer.member.id, network.handler.has_no_log());
        let channel = Channel::call(stream, &settings.secrets).await?;
        channel.send(&[FrameBody::Hello(hello)]).await?;
        match channel.receive_answer(MAX_HELLO_BYTES).await? {
            FrameBody::Welcome { run, has_log } => {
                if has_log {
                    network.handler.on_log_met(&peer.member.id);
                }
                Ok((channel, run))
            }
            _ => Err(ProtocolError::UnexpectedFrame.into()),
        }
    };
    with_timeout(network.answer_timeout(), greet).await
}
