//! One connection to another node, after both ends have introduced themselves.
//!
//! It works the same on both ends, whichever node connected.

use super::authentication::FrameAuthenticator;
use super::error::{ConnectionError, ProtocolError};
use super::frame::{self, FrameBody, MAX_FRAME_BYTES, PeerFrame};
use super::peer::RemotePeer;
use super::peer_network::PeerNetwork;
use super::transport::PeerStream;
use crate::consensus::{ConsensusRequest, ConsensusResponse};
use kube_vip_holds::{HoldMessage, SenderInfo};
use kube_vip_sys::runtime::{self, Notify, now, random_jitter, sleep_between, spawn};
use kube_vip_common::secret::ClusterSecret;
use kube_vip_sys::clock::Instant;
use smol::channel::{Receiver, Sender, bounded};
use smol::future::{FutureExt, yield_now};
use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

/// An idle connection is tested with a ping after this time, so that a dead one is replaced before
/// it is needed. Up to half of it is added at random, so that both ends don't ping at once.
const PING_AFTER_SILENCE: Duration = Duration::from_secs(5);
/// Maximum number of unanswered requests from one peer. More are ignored, because the peer is
/// flooding this node. Each may take a megabyte.
const MAX_REQUESTS_PER_PEER: usize = 16;
/// Reading pauses after this many bytes, to let other tasks run. It is more than a few frames.
const YIELD_AFTER_BYTES: usize = 1024;

/// The state of a connection, without its socket.
pub struct PeerConnection {
    /// Encoded frames that wait for the socket.
    send_queue: RefCell<Vec<u8>>,
    /// Signs outgoing frames. `None` if the nodes have no secret.
    authenticator: RefCell<Option<FrameAuthenticator>>,
    secret: Option<ClusterSecret>,
    frame_queued: Notify,
    last_request_number: Cell<u64>,
    pending_requests: RefCell<Vec<(u64, Sender<ConsensusResponse>)>>,
    last_received: Cell<Instant>,
    ping_after_silence: Duration,
    /// When the first frame was sent that expects an answer, if nothing has been received since.
    unanswered_since: Cell<Option<Instant>>,
    is_ping_sent: Cell<bool>,
    answer_wanted: Notify,
    /// [`SenderInfo::fitness_version`] of the last frame that contained it.
    sent_fitness: Cell<u64>,
    shutdown_reason: Cell<&'static str>,
    shutdown_requested: Notify,
}

impl PeerConnection {
    pub fn new(secret: Option<ClusterSecret>, authenticator: Option<FrameAuthenticator>) -> Self {
        Self {
            send_queue: RefCell::default(),
            authenticator: RefCell::new(authenticator),
            secret,
            frame_queued: Notify::default(),
            last_request_number: Cell::new(0),
            pending_requests: RefCell::default(),
            last_received: Cell::new(now()),
            ping_after_silence: PING_AFTER_SILENCE + random_jitter(PING_AFTER_SILENCE / 2),
            unanswered_since: Cell::new(None),
            is_ping_sent: Cell::new(false),
            answer_wanted: Notify::default(),
            sent_fitness: Cell::new(0),
            shutdown_reason: Cell::new(""),
            shutdown_requested: Notify::default(),
        }
    }

    /// Adds a frame to the send queue.
    ///
    /// # Errors
    /// The queue is full, or the frame is too long.
    pub fn queue_frame(&self, sender: &SenderInfo, body: &FrameBody) -> Result<(), &'static str> {
        let mut queue = self.send_queue.borrow_mut();
        if queue.len() > MAX_FRAME_BYTES {
            return Err("the peer does not read");
        }
        let mut authenticator = self.authenticator.borrow_mut();
        // With many addresses, the fitness is much longer than the rest.
        let is_repeated =
            self.sent_fitness.get() == sender.fitness_version && sender.fitness_version > 0;
        let short_info = is_repeated.then(|| sender.without_fitness());
        let info = short_info.as_ref().unwrap_or(sender);
        if !frame::append_frame(&mut queue, authenticator.as_mut(), info, body) {
            return Err("too long for a frame");
        }
        if !info.omits_fitness {
            self.sent_fitness.set(info.fitness_version);
        }
        drop(queue);
        self.frame_queued.notify();
        if wants_answer(body) && self.unanswered_since.get().is_none() {
            self.unanswered_since.set(Some(now()));
            self.answer_wanted.notify();
        }
        Ok(())
    }

    /// Sends a request and returns a receiver for the response.
    ///
    /// The receiver fails if the connection ends first. It has no time limit of its own.
    ///
    /// # Errors
    /// The same as [`PeerConnection::queue_frame`].
    pub fn send_request(
        &self,
        sender: &SenderInfo,
        request: ConsensusRequest,
    ) -> Result<Receiver<ConsensusResponse>, &'static str> {
        let number = self.last_request_number.get() + 1;
        self.last_request_number.set(number);
        self.queue_frame(sender, &FrameBody::Request(number, request))?;
        let (response_sender, response_receiver) = bounded(1);
        let mut pending = self.pending_requests.borrow_mut();
        pending.retain(|(_, sender)| !sender.is_closed()); // their callers stopped waiting
        pending.push((number, response_sender));
        Ok(response_receiver)
    }

    /// Passes a response to the caller that waits for it.
    fn on_response(&self, number: u64, response: ConsensusResponse) {
        let mut pending = self.pending_requests.borrow_mut();
        let Some(index) = pending.iter().position(|(id, _)| *id == number) else { return };
        let (_, sender) = pending.swap_remove(index);
        drop(pending);
        let _ = sender.try_send(response); // fails if the caller stopped waiting
    }

    fn on_frame_received(&self) {
        self.last_received.set(now());
        self.unanswered_since.set(None);
        self.is_ping_sent.set(false);
    }

    /// Waits for frames in the send queue and removes them. Returns whole frames only.
    async fn next_output(&self) -> Vec<u8> {
        loop {
            let output = std::mem::take(&mut *self.send_queue.borrow_mut());
            if !output.is_empty() {
                return output;
            }
            self.frame_queued.wait().await;
        }
    }

    /// Pings the peer if nothing arrives, and returns if it doesn't answer within `timeout`.
    ///
    /// TCP alone recovers too slowly: after an interruption of the network it waits about as long
    /// again as the interruption took. A new connection is faster.
    async fn wait_until_silent(&self, timeout: Duration, sender: impl Fn() -> SenderInfo) {
        loop {
            let (now, last_received) = (now(), self.last_received.get());
            let due = match self.unanswered_since.get() {
                Some(since) if now >= since + timeout => return,
                Some(since) if self.is_ping_sent.get() => since + timeout,
                Some(since) => since + timeout / 2,
                None => last_received + self.ping_after_silence,
            };
            if now < due {
                // may be a little late, to coincide with another wake-up of this thread
                sleep_between(due, due + (due - now) / 10).or(self.answer_wanted.wait()).await;
            } else {
                self.is_ping_sent.set(true);
                if self.queue_frame(&sender(), &FrameBody::Ping).is_err() {
                    return;
                }
            }
        }
    }

    /// Returns true if this connection would be accepted with these secrets.
    pub fn is_valid_with(&self, secrets: &[ClusterSecret]) -> bool {
        self.secret.as_ref().map_or(secrets.is_empty(), |secret| secrets.contains(secret))
    }

    /// Ends the connection. The reason is for the log.
    pub fn shut_down(&self, reason: &'static str) {
        self.shutdown_reason.set(reason);
        self.shutdown_requested.notify();
    }

    pub async fn wait_for_shutdown(&self) -> &'static str {
        self.shutdown_requested.wait().await;
        self.shutdown_reason.get()
    }

    /// Makes all pending requests fail, because the connection has ended.
    pub fn cancel_requests(&self) {
        drop(self.pending_requests.take());
    }

    /// Sends and receives frames until the connection breaks or the peer stops answering.
    pub async fn run(
        self: &Rc<Self>,
        network: &Rc<PeerNetwork>,
        peer: &Rc<RemotePeer>,
        stream: &impl PeerStream,
        mut reader: FrameReader,
    ) -> ConnectionError {
        let read = async {
            loop {
                let received = reader.read_frame(stream, MAX_FRAME_BYTES).await;
                let handled =
                    received.and_then(|frame| Ok(self.handle_frame(network, peer, frame)?));
                if let Err(error) = handled {
                    return error;
                }
            }
        };
        let write = async {
            loop {
                if let Err(e) = stream.write(&self.next_output().await).await {
                    return ConnectionError::Io(e);
                }
            }
        };
        let silent = async {
            let timeout = network.answer_timeout();
            self.wait_until_silent(timeout, || network.handler.sender_info()).await;
            ConnectionError::TimedOut(timeout)
        };
        let shut_down =
            async { ConnectionError::Closed(self.wait_for_shutdown().await.to_owned()) };
        read.or(write).or(silent).or(shut_down).await
    }

    fn handle_frame(
        self: &Rc<Self>,
        network: &Rc<PeerNetwork>,
        peer: &Rc<RemotePeer>,
        (sender, body): PeerFrame,
    ) -> Result<(), ProtocolError> {
        self.on_frame_received();
        let sender = peer.record_contact(sender);
        let notify_handler = |message| network.handler.on_frame(&peer.member.id, sender, message);
        match body {
            FrameBody::Hello(_)
            | FrameBody::Welcome
            | FrameBody::Refused(_)
            | FrameBody::JoinRequest { .. }
            | FrameBody::ConfigFile(_) => return Err(ProtocolError::UnexpectedFrame),
            FrameBody::Message(message) => notify_handler(Some(message)),
            FrameBody::Ping => {
                notify_handler(None);
                // if the queue is full, the peer doesn't read and wouldn't see the pong either
                let _ = self.queue_frame(&network.handler.sender_info(), &FrameBody::Pong);
            }
            FrameBody::Pong | FrameBody::Unknown => notify_handler(None),
            FrameBody::Request(number, request) => {
                notify_handler(None);
                self.answer_request(network, peer, number, request);
            }
            FrameBody::Response(number, response) => {
                notify_handler(None);
                self.on_response(number, response);
            }
        }
        Ok(())
    }

    /// Answers a request in a task of its own: the answer may wait for the disk, and heartbeats
    /// must not be delayed by that.
    fn answer_request(
        self: &Rc<Self>,
        network: &Rc<PeerNetwork>,
        peer: &Rc<RemotePeer>,
        number: u64,
        request: ConsensusRequest,
    ) {
        if peer.requests_in_progress.get() >= MAX_REQUESTS_PER_PEER {
            return;
        }
        peer.requests_in_progress.set(peer.requests_in_progress.get() + 1);
        let response = network.handler.answer_request(&peer.member.id, request);
        let (network, peer, connection) = (network.clone(), peer.clone(), self.clone());
        spawn(async move {
            let body = FrameBody::Response(number, response.await);
            peer.requests_in_progress.set(peer.requests_in_progress.get() - 1);
            // if this fails, the peer's request times out
            let _ = connection.queue_frame(&network.handler.sender_info(), &body);
        });
    }
}

/// Returns true if the peer answers such a frame.
///
/// Answers and keep-alives are never answered. Otherwise two idle nodes would answer each other
/// forever.
fn wants_answer(body: &FrameBody) -> bool {
    match body {
        FrameBody::Message(message) => {
            !is_answer(message) && !matches!(message, HoldMessage::KeepAlive)
        }
        FrameBody::Ping | FrameBody::Request(..) => true,
        _ => false,
    }
}

/// Returns true if the message answers one from the peer.
pub fn is_answer(message: &HoldMessage) -> bool {
    matches!(message, HoldMessage::Acks(_) | HoldMessage::QuietReply(_))
}

/// Reads and verifies the frames that arrive on a connection.
pub struct FrameReader {
    /// Received, but not parsed yet.
    pub buffer: Vec<u8>,
    /// Verifies that the peer sent a frame. `None` if the nodes have no secret.
    pub authenticator: Option<FrameAuthenticator>,
}

impl FrameReader {
    pub async fn read_frame(
        &mut self,
        stream: &impl PeerStream,
        max_bytes: usize,
    ) -> Result<PeerFrame, ConnectionError> {
        let frame = read_raw_frame(stream, &mut self.buffer, max_bytes).await?;
        let payload = match &mut self.authenticator {
            Some(authenticator) => authenticator.verify_frame(&frame)?,
            None => &frame[..],
        };
        Ok(frame::parse_payload(payload)?)
    }
}

/// Reads the next frame without verifying or parsing it. `buffer` keeps bytes that arrived early.
pub async fn read_raw_frame(
    stream: &impl PeerStream,
    buffer: &mut Vec<u8>,
    max_bytes: usize,
) -> Result<Vec<u8>, ConnectionError> {
    loop {
        if let Some(frame) = frame::take_frame(buffer, max_bytes)? {
            return Ok(frame);
        }
        stream.read(buffer).await?;
        if buffer.len() >= YIELD_AFTER_BYTES {
            yield_now().await; // a peer that never stops sending must not delay heartbeats
        }
    }
}

/// Runs `work`, and fails if it takes longer than `limit`.
pub async fn with_timeout<T>(
    limit: Duration,
    work: impl Future<Output = Result<T, ConnectionError>>,
) -> Result<T, ConnectionError> {
    let timed_out = |_| Err(ConnectionError::TimedOut(limit));
    runtime::timeout(limit, work).await.unwrap_or_else(timed_out)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::super::peer_network::MemberAddress;
    use super::*;
    use kube_vip_holds::{Fitness, NodeId};
    use std::net::{IpAddr, Ipv4Addr};

    #[test]
    fn frames_repeat_the_fitness_only_if_it_changed() {
        let _entered = runtime::enter_env(runtime::real_env(Rc::default()));
        let peer = RemotePeer::new(MemberAddress {
            id: NodeId::new("b").unwrap(),
            address: "10.0.0.2:10000".parse().unwrap(),
        });
        let (first, second) = (PeerConnection::new(None, None), PeerConnection::new(None, None));
        // Sends a frame, and returns its length and what the peer then knows.
        let send = |connection: &PeerConnection, fitness_version, less_fit: u32| {
            let less_fit =
                (0..less_fit).map(|ip| (IpAddr::from(Ipv4Addr::from(ip)), Fitness::Poor));
            let info = SenderInfo {
                run: 1,
                best_fitness: Fitness::Fit,
                less_fit: less_fit.collect(),
                fitness_version,
                ..SenderInfo::default()
            };
            connection.queue_frame(&info, &FrameBody::Ping).unwrap();
            let mut bytes = smol::block_on(connection.next_output());
            let length = bytes.len();
            let frame = frame::take_frame(&mut bytes, MAX_FRAME_BYTES).unwrap().unwrap();
            (length, peer.record_contact(frame::parse_payload(&frame).unwrap().0).less_fit.len())
        };
        assert!(send(&first, 1, 1000).0 > 5000);
        assert_eq!(send(&first, 1, 1000), (14, 1000));
        assert_eq!(send(&first, 2, 1).1, 1);
        assert_eq!(send(&second, 1, 1000).1, 1, "an older frame that arrives late");
        assert_eq!(send(&second, 2, 1).1, 1);
    }
}
