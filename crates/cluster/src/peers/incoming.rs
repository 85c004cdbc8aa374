//! Connections and datagrams that other nodes send to this one.
//!
//! Anybody can reach the same port. A refused connection costs one log line and nothing else.

use super::authentication::{FrameAuthenticator, offer_secrets, verify_hello};
use super::connection::{FrameReader, PeerConnection, read_raw_frame, with_timeout};
use super::error::{ConnectionError, ProtocolError};
use super::frame::{self, FrameBody, MAX_HELLO_BYTES};
use super::hello::check_hello;
use super::peer::{OccupiedSlot, RemotePeer};
use super::peer_network::PeerNetwork;
use super::transport::{PeerStream, PeerTransport};
use kube_vip_holds::{ReleaseProof, SenderInfo};
use kube_vip_sys::runtime::{now, sleep, spawn};
use log::{debug, info, warn};
use std::io::ErrorKind;
use std::net::IpAddr;
use std::rc::Rc;
use std::time::Duration;

/// How long a new connection may take to introduce itself.
const GREETING_TIMEOUT: Duration = Duration::from_secs(2);
/// Accepting pauses after this many connections in a row: a flood of them must not delay
/// heartbeats.
const MAX_ACCEPT_BURST: u32 = 16;
const ACCEPT_PAUSE: Duration = Duration::from_millis(10);
/// Pause after an error, for example when no file descriptors are left.
const ACCEPT_ERROR_PAUSE: Duration = Duration::from_millis(200);

/// Reading pauses after this many datagrams in a row, to let other tasks run.
const MAX_DATAGRAM_BURST: u32 = 16;
/// Pause after a burst of datagrams, and after an error.
const DATAGRAM_PAUSE: Duration = Duration::from_millis(1);

/// Accepts connections from peers forever.
pub async fn accept_peers(network: Rc<PeerNetwork>, transport: Rc<impl PeerTransport>) {
    for count in (1..=MAX_ACCEPT_BURST).cycle() {
        match transport.accept().await {
            Ok((stream, from)) => {
                let network = network.clone();
                spawn(async move { run_incoming(&network, stream, from.to_canonical()).await });
                if count == MAX_ACCEPT_BURST {
                    sleep(ACCEPT_PAUSE).await;
                }
            }
            Err(e) => {
                debug!("can't accept a peer's connection: {e}");
                if network.own_error_log.should_log(now(), "accept") {
                    warn!("can't accept connections from peers: {e} (trying again)");
                }
                sleep(ACCEPT_ERROR_PAUSE).await;
            }
        }
    }
}

async fn run_incoming(network: &Rc<PeerNetwork>, stream: impl PeerStream, from: IpAddr) {
    let (peer, connection, reader) =
        match with_timeout(GREETING_TIMEOUT, greet_caller(network, &stream, from)).await {
            Ok(greeted) => greeted,
            // A port scan, `kube-vip check` on another node, or a node with a different secret,
            // which logs that itself.
            Err(ConnectionError::Io(e)) => {
                return debug!("{from} connected and disconnected again: {e}");
            }
            Err(why) => return log_refusal(network, from, &why.to_string()),
        };
    debug!("peer {}: connected from {from}", peer.member.id);
    let connection = Rc::new(connection);
    let slot = OccupiedSlot::new(&peer.incoming, connection.clone());
    let why = connection.run(network, &peer, &stream, reader).await;
    drop(slot);
    match why {
        ConnectionError::Protocol(why) => log_refusal(network, from, &why.to_string()),
        why => debug!("peer {}: its connection ended: {why}", peer.member.id),
    }
}

/// Accepts or refuses a new connection.
///
/// If this node has a secret, nothing from the other end is parsed before it has proven that it
/// knows the secret, and that it isn't replaying an old connection.
async fn greet_caller(
    network: &PeerNetwork,
    stream: &impl PeerStream,
    from: IpAddr,
) -> Result<(Rc<RemotePeer>, PeerConnection, FrameReader), ConnectionError> {
    let mut buffer = Vec::new();
    let caller_nonce = loop {
        if let Some(nonce) = frame::take_preamble(&mut buffer)? {
            break nonce;
        }
        stream.read(&mut buffer).await?;
    };
    let (own_nonce, mut answer) = (network.new_nonce()?, Vec::new());
    let offer = offer_secrets(&network.secrets.borrow(), &caller_nonce, &own_nonce);
    frame::append_payload(&mut answer, None, &offer);
    stream.write(&answer).await?;
    let frame = read_raw_frame(stream, &mut buffer, MAX_HELLO_BYTES).await?;
    // borrowed again: a reload may have replaced the secrets while this waited
    let (key, payload) =
        verify_hello(&network.secrets.borrow(), &caller_nonce, &own_nonce, &frame)?;
    let (sender, hello) = match (frame::parse_payload(payload)?, &key) {
        ((sender, FrameBody::Hello(hello)), _) => (sender, hello),
        ((_, FrameBody::JoinRequest { .. }), Some(key)) => {
            let (_, own_authenticator) = key.authenticators(payload);
            return Err(send_config_file(network, stream, from, own_authenticator).await);
        }
        _ => return Err(ProtocolError::UnexpectedFrame.into()),
    };
    let own_info = network.handler.sender_info();
    let checked = check_hello(
        &hello,
        from,
        &network.settings.borrow(),
        &network.members.borrow(),
        own_info.has_no_log || sender.has_no_log,
    );
    let (peer_authenticator, mut own_authenticator) =
        key.as_ref().map(|key| key.authenticators(payload)).unzip();
    if let Err(why) = checked {
        let (mut answer, refused) = (Vec::new(), FrameBody::Refused(why.clone()));
        let no_info = SenderInfo::default();
        frame::append_frame(&mut answer, own_authenticator.as_mut(), &no_info, &refused);
        let _ = stream.write(&answer).await; // if this fails, the log still gets the reason
        return Err(ConnectionError::Closed(why));
    }
    let Some(peer) = network.find_peer(&hello.id) else {
        return Err(ProtocolError::UnexpectedFrame.into());
    };
    let connection = PeerConnection::new(key.map(|key| key.secret), own_authenticator);
    let own_info = frame::shorten_greeting(own_info);
    let _ = connection.queue_frame(&own_info, &FrameBody::Welcome); // an empty queue has room
    peer.on_connected(sender.run);
    let sender = peer.record_contact(sender);
    network.handler.on_frame(&peer.member.id, sender, None);
    Ok((peer, connection, FrameReader { buffer, authenticator: peer_authenticator }))
}

/// Sends the configuration to a machine that knows the secret and wants to join the cluster.
async fn send_config_file(
    network: &PeerNetwork,
    stream: &impl PeerStream,
    from: IpAddr,
    mut authenticator: FrameAuthenticator,
) -> ConnectionError {
    let mut answer = Vec::new();
    let file = network.handler.read_config_file().await.map(FrameBody::ConfigFile);
    if !file.is_some_and(|file| {
        frame::append_frame(&mut answer, Some(&mut authenticator), &SenderInfo::default(), &file)
    }) {
        return ConnectionError::Closed(
            "it wants to join, but this node's configuration file can't be read or is too long"
                .to_owned(),
        );
    }
    info!("sending the configuration to {from}, which knows the secret and wants to join");
    stream.write(&answer).await.err().unwrap_or_else(|| ErrorKind::UnexpectedEof.into()).into()
}

fn log_refusal(network: &PeerNetwork, from: IpAddr, why: &str) {
    let peer = network.find_peer_at(from);
    let peer_id = peer
        .as_ref()
        .map_or_else(String::new, |peer| format!(" (the address of {})", peer.member.id));
    let line = format!("refused a connection from {from}{peer_id}: {why}");
    let log_once = peer.as_ref().map_or(&network.stranger_log, |peer| &peer.error_log);
    let is_new = log_once.should_log(now(), line.clone());
    log::log!(if is_new { log::Level::Warn } else { log::Level::Debug }, "{line}");
}

/// Receives release notices from the peers' keepers forever.
///
/// Anybody can send datagrams, with any sender address. So handling one has to be cheap, and its
/// sender address proves nothing.
pub async fn receive_release_notices(network: Rc<PeerNetwork>, transport: Rc<impl PeerTransport>) {
    let mut buffer = [0; ReleaseProof::NOTICE_BYTES];
    let mut burst = 0;
    loop {
        burst += 1;
        match transport.receive_datagram(&mut buffer).await {
            Ok((length, from)) => {
                handle_release_notice(&network, from, buffer.get(..length).unwrap_or_default())
            }
            Err(e) => {
                // for example an ICMP error from a peer that isn't listening
                if network.own_error_log.should_log(now(), "notices") {
                    warn!("can't receive notices from the peers' keepers: {e} (trying again)");
                }
                burst = MAX_DATAGRAM_BURST;
            }
        }
        if burst >= MAX_DATAGRAM_BURST {
            burst = 0;
            sleep(DATAGRAM_PAUSE).await;
        }
    }
}

fn handle_release_notice(network: &PeerNetwork, from: IpAddr, datagram: &[u8]) {
    let Some(peer) = network.find_peer_at(from) else { return };
    match ReleaseProof::decode(datagram) {
        Some(proof) => network.handler.on_release_proof(&proof),
        None => {
            let (length, id) = (datagram.len(), &peer.member.id);
            debug!("ignored {length} bytes from the address of {id}: not a release notice");
        }
    }
}
