//! Connects to each peer whenever there is no connection to it.

use super::channel::Channel;
use super::connection::{Opener, with_timeout};
use super::error::{ConnectionError, ProtocolError};
use super::frame::{FrameBody, MAX_HELLO_BYTES};
use super::hello::PeerHello;
use super::network::{MemberAddress, PeerNetwork, PeerNetworkSettings};
use super::peer::RemotePeer;
use super::transport::{PeerStream, PeerTransport};
use kube_vip_holds::RunId;
use kube_vip_status::NoConnectionKind;
use kube_vip_sys::runtime::{now, random_jitter, sleep, spawn};
use log::{Level, log};
use smol::future::FutureExt;
use std::rc::Rc;
use std::time::Duration;

/// First pause between two attempts. The pause doubles each time, and up to half of it is random.
const FIRST_BACKOFF: Duration = Duration::from_millis(20);
/// The pause between two attempts grows to one lease, within these limits.
const MIN_FINAL_BACKOFF: Duration = Duration::from_millis(80);
const MAX_FINAL_BACKOFF: Duration = Duration::from_millis(640);

/// An attempt may take half a lease, within these limits. A new attempt is faster than TCP, which
/// repeats a lost SYN only after 1 s.
const MIN_CONNECT_TIMEOUT: Duration = Duration::from_millis(60);
const MAX_CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// Connects to all peers, including those that are added later.
pub(crate) async fn connect_to_peers(network: Rc<PeerNetwork>, transport: Rc<impl PeerTransport>) {
    let mut known_peers: Vec<Rc<RemotePeer>> = Vec::new();
    loop {
        let peers = network.peers.borrow().clone();
        for peer in &peers {
            if known_peers.iter().any(|known| Rc::ptr_eq(known, peer)) {
                continue;
            }

            let network = network.clone();
            let transport = transport.clone();
            let peer = peer.clone();
            spawn(async move {
                keep_connected(&network, &*transport, &peer).or(peer.removed.wait()).await
            });
        }

        known_peers = peers;
        network.peers_added.wait().await;
    }
}

/// Connects to `peer` whenever a connection is wanted and there is none. Never returns.
async fn keep_connected(
    network: &PeerNetwork,
    transport: &impl PeerTransport,
    peer: &Rc<RemotePeer>,
) {
    let mut backoff = FIRST_BACKOFF;
    loop {
        let had_connection = peer.is_connected();
        while !peer.is_wanted.get() || peer.is_connected() {
            peer.changed.wait().await;
        }

        let settings = network.settings.borrow().clone();
        let final_backoff = settings.lease.clamp(MIN_FINAL_BACKOFF, MAX_FINAL_BACKOFF);
        match connect_and_greet(network, transport, peer).await {
            Ok((channel, run)) => {
                let opener = Opener::of(&settings.me, &peer.member.id);
                peer.use_channel(network, channel, run, opener).await;
                if !peer.was_brief.get() {
                    backoff = FIRST_BACKOFF;
                }
            }
            Err(_) if peer.is_connected() => {} // The peer has connected to this node meanwhile.
            Err(why) => {
                if had_connection {
                    backoff = FIRST_BACKOFF;
                }
                // If the nodes find each other, only log once the backoff has reached its maximum.
                // Their first failures are normal, because the peer may not know this node yet.
                if settings.are_members_listed || backoff >= final_backoff {
                    log_failed_attempt(peer, &why, settings.are_members_listed);
                }
                record_failed_attempt(network, peer, why);
            }
        }

        sleep(backoff / 2 + random_jitter(backoff / 2)).await;
        backoff = (backoff * 2).min(final_backoff);
    }
}

fn log_failed_attempt(peer: &RemotePeer, why: &ConnectionError, is_listed: bool) {
    if !peer.error_log.should_log(now(), why.to_string()) {
        return;
    }

    // Nodes start one after another, so a peer that was never seen needs no warning. Nor does a
    // Pod, which each update replaces, or a peer whose port is closed, as during each restart.
    let is_port_closed = why.kind() == NoConnectionKind::PortClosed;
    let is_missed = is_listed && peer.last_contact().is_some() && !is_port_closed;
    // A new Pod is refused until its peer has found it.
    let is_unwanted = why.refusal().is_some_and(|refusal| is_listed || refusal.is_excluded);
    let level = if is_missed || is_unwanted { Level::Warn } else { Level::Info };
    let MemberAddress { id, address } = &peer.member;
    log!(level, "can't connect to {id} at {address}: {why} (trying again)");
}

fn record_failed_attempt(network: &PeerNetwork, peer: &RemotePeer, why: ConnectionError) {
    let has_answered = matches!(why, ConnectionError::Protocol(_));
    peer.is_silent.set(!has_answered);
    if let Some(refusal) = why.refusal() {
        network.handler.on_refusal(&peer.member.id, refusal);
    }

    // While this node has no Raft log, only another refusal may overwrite a recorded refusal. A
    // peer that stops answering still has the configuration that made it refuse, so this node must
    // keep out of the cluster. See docs/safety.md, "A new node takes no part while a running node
    // refuses it".
    let must_stay_refused = peer.has_refused() && network.handler.has_no_log();
    if why.is_refusal() || !must_stay_refused {
        peer.problem.replace(why);
    }
}

/// Makes one attempt to connect. Returns the channel, and the peer's process.
async fn connect_and_greet<T: PeerTransport>(
    network: &PeerNetwork,
    transport: &T,
    peer: &RemotePeer,
) -> Result<(Channel<T::Stream>, RunId), ConnectionError> {
    let settings = network.settings.borrow().clone();
    let connect = async { Ok(transport.connect(peer.member.address).await?) };
    let connect_timeout = (settings.lease / 2).clamp(MIN_CONNECT_TIMEOUT, MAX_CONNECT_TIMEOUT);
    let stream = with_timeout(connect_timeout, connect).await?;

    with_timeout(network.answer_timeout(), greet(network, &settings, peer, stream)).await
}

/// Proves to the peer that this node knows the secret, and sends this node's `Hello`. Returns the
/// channel, and the id of the peer's process.
async fn greet<S: PeerStream>(
    network: &PeerNetwork,
    settings: &PeerNetworkSettings,
    peer: &RemotePeer,
    stream: S,
) -> Result<(Channel<S>, RunId), ConnectionError> {
    let hello = PeerHello::new(settings, &peer.member.id, network.handler.has_no_log());
    let channel = Channel::call(stream, &settings.secrets).await?;
    channel.send(&[FrameBody::Hello(hello)]).await?;

    let answer = channel.receive_answer(MAX_HELLO_BYTES).await?;
    let FrameBody::Welcome { run, has_log } = answer else {
        return Err(ProtocolError::UnexpectedFrame.into());
    };
    if has_log {
        network.handler.on_log_met(&peer.member.id);
    }
    Ok((channel, run))
}
