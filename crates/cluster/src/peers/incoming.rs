//! Connections and datagrams that other nodes send to this one.
//!
//! Anybody can reach the same port. A refused connection costs one log line and nothing else.

use super::admission::{Admission, Ticket};
use super::channel::Channel;
use super::connection::with_timeout;
use super::error::{ConnectionError, ProtocolError};
use super::frame::{FrameBody, MAX_HELLO_BYTES, Refusal};
use super::hello::{PeerHello, check_hello};
use super::network::{MemberAddress, PeerEvent, PeerNetwork, Route};
use super::transport::{PeerStream, PeerTransport};
use kube_vip_common::exit_notice::ExitSecret;
use kube_vip_sys::runtime::{now, sleep, spawn};
use log::{debug, info, warn};
use smol::future::FutureExt;
use std::io::ErrorKind;
use std::net::IpAddr;
use std::rc::Rc;
use std::time::Duration;

/// With a short lease, a new connection may still take this long to introduce itself.
const MIN_GREETING_TIMEOUT: Duration = Duration::from_secs(2);
/// Accepting pauses after this many connections in a row: a flood of them must not delay
/// heartbeats.
const MAX_ACCEPT_BURST: u32 = 16;
const ACCEPT_PAUSE: Duration = Duration::from_millis(10);
/// Pause after an error, for example when no file descriptors are left.
const ACCEPT_ERROR_PAUSE: Duration = Duration::from_millis(200);

/// Reading pauses after this many datagrams in a row, to let other tasks run.
const MAX_DATAGRAM_BURST: u32 = 64;
/// Pause after a burst of datagrams, and after an error.
const DATAGRAM_PAUSE: Duration = Duration::from_millis(1);

/// Longer datagrams are cut. A heartbeat has less than 400 bytes.
const MAX_DATAGRAM_BYTES: usize = 512;

/// Accepts connections from other nodes forever.
pub(crate) async fn accept_peers(network: Rc<PeerNetwork>, transport: Rc<impl PeerTransport>) {
    let mut admission = Admission::new(network.clone(), transport.clone());
    for count in (1..=MAX_ACCEPT_BURST).cycle() {
        match transport.accept().await {
            Ok((stream, from)) => {
                let network = network.clone();
                let from = from.to_canonical();
                let ticket = admission.admit(from);
                spawn(async move { run_incoming(&network, stream, from, ticket).await });
                if count == MAX_ACCEPT_BURST {
                    sleep(ACCEPT_PAUSE).await;
                }
            }
            Err(e) => {
                debug!("can't accept a node's connection: {e}");
                if network.own_error_log.should_log(now(), "accept") {
                    warn!("can't accept connections from other nodes: {e} (trying again)");
                }
                sleep(ACCEPT_ERROR_PAUSE).await;
            }
        }
    }
}

async fn run_incoming(
    network: &PeerNetwork,
    stream: impl PeerStream,
    from: IpAddr,
    ticket: Ticket,
) {
    let limit = network.answer_timeout().max(MIN_GREETING_TIMEOUT);
    let displaced = async {
        ticket.wait_until_displaced().await;
        Err(ConnectionError::Closed("too many connections haven't finished their greeting".into()))
    };
    let greeted = with_timeout(limit, greet_caller(network, stream, from).or(displaced)).await;

    match greeted {
        Ok((channel, PeerHello { id, run, called_id, .. })) => {
            if let Some(peer) = network.find_peer(&id) {
                peer.use_channel(network, channel, (run, id < called_id)).await;
            }
        }
        // A port scan, or `kube-vip check` on another node.
        Err(ConnectionError::Io(e)) => debug!("{from} connected and disconnected again: {e}"),
        Err(why) => log_refusal(network, from, &why.to_string()),
    }
}

/// Accepts or refuses a new connection.
async fn greet_caller<S: PeerStream>(
    network: &PeerNetwork,
    stream: S,
    from: IpAddr,
) -> Result<(Channel<S>, PeerHello), ConnectionError> {
    let secrets = network.settings.borrow().secrets.clone();
    let channel = Channel::answer(stream, &secrets).await?;
    let hello = match channel.receive(MAX_HELLO_BYTES).await? {
        FrameBody::Hello(hello) => hello,
        FrameBody::JoinRequest { .. } if channel.cipher.is_some() => {
            return Err(send_config_file(network, &channel, from).await);
        }
        _ => return Err(ProtocolError::UnexpectedFrame.into()),
    };
    let settings = network.settings.borrow().clone();
    let has_log = !network.handler.has_no_log();
    let is_listed = settings.members.iter().any(|node| node.id == hello.id && node.is_at(from));
    if is_listed && !hello.has_no_log {
        network.handler.on_log_met(&hello.id);
    }

    if let Err(why) = check_hello(&hello, from, &settings, !has_log) {
        let is_meant = hello.called_id == settings.me;
        let has_namesake = network.is_in_contact_with(&hello.id);
        let refusal = FrameBody::Refused(Refusal {
            is_replaced: is_meant && !is_listed && has_namesake,
            why: why.to_string(),
            is_excluded: why.is_exclusion(),
            has_log,
            members_term: if is_meant { network.handler.members_term() } else { None },
        });
        let _ = channel.send(&[refusal]).await; // the log gets it anyway
        return Err(ConnectionError::Closed(why.to_string()));
    }
    channel.send(&[FrameBody::Welcome { run: settings.run, has_log }]).await?;
    Ok((channel, hello))
}

/// Sends the configuration to a machine that knows the secret and wants to join the cluster.
async fn send_config_file(
    network: &PeerNetwork,
    channel: &Channel<impl PeerStream>,
    from: IpAddr,
) -> ConnectionError {
    let Some(text) = network.handler.config_text() else {
        return ConnectionError::Closed("it wants to join, but this node is stopping".to_owned());
    };
    info!("sending the configuration to {from}, which knows the secret and wants to join");
    let sent = channel.send(&[FrameBody::ConfigFile(text)]).await;
    sent.err().unwrap_or(ConnectionError::Io(ErrorKind::UnexpectedEof.into()))
}

fn log_refusal(network: &PeerNetwork, from: IpAddr, why: &str) {
    let peer = network.find_peer_by(|member| member.is_at(from));
    let peer_id = peer
        .as_ref()
        .map_or_else(String::new, |peer| format!(" (the address of {})", peer.member.id));
    let line = format!("refused a connection from {from}{peer_id}: {why}");
    let log_once = peer.as_ref().map_or(&network.stranger_log, |peer| &peer.error_log);
    if log_once.should_log(now(), line.clone()) {
        log::warn!("{line}");
    }
}

/// Receives heartbeats, their acknowledgements and the notices of the peers' keepers forever.
///
/// Anybody can send datagrams, with any sender address. So handling one has to be cheap, and its
/// sender address proves nothing.
pub(crate) async fn receive_datagrams(network: Rc<PeerNetwork>, transport: Rc<impl PeerTransport>) {
    let mut buffer = [0; MAX_DATAGRAM_BYTES];
    let mut burst = 0;
    loop {
        burst += 1;
        match transport.receive_datagram(&mut buffer).await {
            Ok((length, from)) => {
                handle_datagram(&network, from, buffer.get(..length).unwrap_or_default());
            }
            Err(e) => {
                // for example an ICMP error from a peer that isn't listening
                if network.own_error_log.should_log(now(), "datagrams") {
                    warn!("can't receive datagrams from other nodes: {e} (trying again)");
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

/// Returns `None` if the datagram is ignored.
fn handle_datagram(network: &PeerNetwork, from: IpAddr, datagram: &[u8]) -> Option<()> {
    network.find_peer_by(|member| member.is_at(from))?;
    if let Some(run) = ExitSecret::parse_notice(datagram) {
        network.handler.on_exit(run);
        return Some(());
    }
    let (sender, sealed) = datagram.split_first_chunk()?;
    let is_sender =
        |it: &MemberAddress| it.is_at(from) && it.id.fingerprint().to_be_bytes() == *sender;
    let peer = network.find_peer_by(is_sender)?;
    let message = peer.connection()?.open_datagram(sealed)?;

    // The sessions have expired. New ones need TCP, whose backoff would last as long again as the outage.
    let was_cut_off = peer.last_contact().is_some_and(|at| now() - at > network.outage_time());
    if was_cut_off {
        let reason = "it was silent for a lease";
        log::info!("node {}: connecting again, because {reason}", peer.member.id);
        peer.disconnect(network, reason);
        return None;
    }

    peer.record_contact();
    network.handler.on_event(&peer.member.id, PeerEvent::Message(message, Route::Datagram));
    Some(())
}
