//! One connection to another node, after both ends have introduced themselves.
//!
//! It works the same on both ends, whichever node connected.

use super::channel::Channel;
use super::error::{ConnectionError, ProtocolError};
use super::frame::{FrameBody, MAX_FRAME_BYTES, PeerMessage};
use super::network::{PeerEvent, PeerNetwork, Route};
use super::noise::Cipher;
use super::peer::RemotePeer;
use super::transport::PeerStream;
use crate::requests::{PeerRequest, PeerResponse};
use futures_channel::oneshot;
use kube_vip_common::encoding;
use kube_vip_common::secret::ClusterSecret;
use kube_vip_holds::{Instant, NodeId, RunId};
use kube_vip_sys::runtime::{self, Notify, now, sleep_between, spawn};
use smol::future::{FutureExt, yield_now};
use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::rc::Rc;
use std::time::Duration;

/// A connection on which nothing is answered for this time ends, even if datagrams still arrive.
/// That is enough for TCP to repeat a lost segment five times. No connection stays untested for long,
/// because the nodes ask each other for reports.
const STALL_TIMEOUT: Duration = Duration::from_secs(8);

/// Maximum number of unanswered requests from one peer. More are ignored, because the peer is
/// flooding this node.
const MAX_REQUESTS_PER_PEER: usize = 16;

/// Maximum number of messages that wait for the socket: a few for each of the most addresses.
const MAX_QUEUED_MESSAGES: usize = 100_000;

/// Maximum number of messages that are written at once.
const MAX_BATCH: usize = 64;

/// The state of a connection, without its socket.
#[derive(Default)]
pub(crate) struct PeerConnection {
    /// The peer's process.
    pub run: RunId,
    pub opened_at: Instant,
    /// The node with the lower id has opened it.
    pub is_from_lower: bool,
    cipher: Option<Rc<Cipher>>,
    send_queue: RefCell<VecDeque<FrameBody>>,
    queued: Notify,
    last_request_number: Cell<u64>,
    pending_requests: RefCell<Vec<(u64, oneshot::Sender<PeerResponse>)>>,
    /// When the first frame was sent that isn't an answer, if none has been received since.
    unanswered_since: Cell<Option<Instant>>,
    answer_wanted: Notify,
    /// Why this node ends it.
    shutdown_reason: Cell<Option<&'static str>>,
    shutdown_requested: Notify,
}

impl PeerConnection {
    pub(crate) fn new(run: RunId, is_from_lower: bool, cipher: Option<Rc<Cipher>>) -> Self {
        Self { run, opened_at: now(), is_from_lower, cipher, ..Self::default() }
    }

    /// Adds a message to the send queue. None is left out: if the queue is full, the connection ends.
    pub(crate) fn queue(&self, body: FrameBody) {
        let is_answer = matches!(
            body,
            FrameBody::Pong | FrameBody::Response(..) | FrameBody::Message(PeerMessage::Ack(_))
        );
        if !is_answer && self.unanswered_since.get().is_none() {
            self.unanswered_since.set(Some(now()));
            self.answer_wanted.notify();
        }
        if self.send_queue.borrow().len() >= MAX_QUEUED_MESSAGES {
            self.shut_down("it doesn't read");
        }
        if self.shutdown_reason.get().is_none() {
            self.send_queue.borrow_mut().push_back(body);
            self.queued.notify();
        }
    }

    /// Sends a request. The receiver fails if the connection ends, but has no time limit.
    pub(crate) fn send_request(&self, request: PeerRequest) -> oneshot::Receiver<PeerResponse> {
        self.last_request_number.update(|number| number + 1);
        let (number, (sender, receiver)) = (self.last_request_number.get(), oneshot::channel());
        self.queue(FrameBody::Request(number, request.into()));
        let mut pending = self.pending_requests.borrow_mut();
        pending.retain(|(_, sender)| !sender.is_canceled()); // their callers stopped waiting
        pending.push((number, sender));
        receiver
    }

    /// Returns a datagram from the node `me` that is only valid while this connection lasts.
    pub(crate) fn seal_datagram(&self, me: &NodeId, message: &PeerMessage) -> Option<Vec<u8>> {
        let payload = encoding::encode(message).ok()?;
        let payload = match &self.cipher {
            Some(cipher) => cipher.seal_datagram(&payload)?,
            None => payload,
        };
        Some([&me.fingerprint().to_be_bytes()[..], &payload].concat())
    }

    /// Returns the message in the rest of such a datagram, if the peer has sent it.
    pub(crate) fn open_datagram(&self, sealed: &[u8]) -> Option<PeerMessage> {
        let payload = match &self.cipher {
            Some(cipher) => &cipher.open_datagram(sealed)?,
            None => sealed,
        };
        encoding::decode(payload).ok().filter(PeerMessage::may_be_datagram)
    }

    /// Returns true if this connection would be accepted with these secrets.
    pub(crate) fn is_valid_with(&self, secrets: &[ClusterSecret]) -> bool {
        self.cipher.as_ref().map_or(secrets.is_empty(), |cipher| secrets.contains(&cipher.secret))
    }

    /// Ends the connection. Nothing more is delivered from it. The reason is for the log.
    pub(crate) fn shut_down(&self, reason: &'static str) {
        self.shutdown_reason.update(|first| first.or(Some(reason)));
        self.pending_requests.take();
        self.shutdown_requested.notify();
    }

    /// Sends and receives frames until the connection breaks or the peer stops answering.
    pub(crate) async fn run(
        self: &Rc<Self>,
        network: &PeerNetwork,
        peer: &Rc<RemotePeer>,
        channel: &Channel<impl PeerStream>,
    ) -> ConnectionError {
        let shut_down = async {
            self.shutdown_requested.wait().await;
            Err(ConnectionError::Closed(self.shutdown_reason.get().unwrap_or_default().to_owned()))
        };
        let read = async {
            loop {
                self.handle_frame(network, peer, channel.receive(MAX_FRAME_BYTES).await?)?;
            }
        };
        let write = async {
            loop {
                channel.send(&self.next_batch().await).await?;
                yield_now().await;
            }
        };
        let silent = self.wait_until_silent(network, peer);
        let Err::<std::convert::Infallible, _>(why) = shut_down.or(read).or(write).or(silent).await;
        why
    }

    async fn next_batch(&self) -> Vec<FrameBody> {
        while self.send_queue.borrow().is_empty() {
            self.send_queue.borrow_mut().shrink_to(MAX_BATCH);
            self.queued.wait().await;
        }
        let mut queue = self.send_queue.borrow_mut();
        let count = queue.len().min(MAX_BATCH);
        queue.drain(..count).collect()
    }

    /// Pings the peer if nothing arrives, and fails if it doesn't answer.
    ///
    /// TCP alone recovers too slowly: after an interruption of the network it waits about as long
    /// again as the interruption took. A new connection is faster. But while datagrams arrive, the
    /// network only loses some packets, and the session must not end with the connection.
    async fn wait_until_silent<T>(
        &self,
        network: &PeerNetwork,
        peer: &RemotePeer,
    ) -> Result<T, ConnectionError> {
        let mut pinged_at = None;
        loop {
            let (now, timeout) = (now(), network.answer_timeout());
            let last_contact = peer.last_contact().unwrap_or(self.opened_at);
            let (due, is_ping) = match self.unanswered_since.get() {
                Some(since) if pinged_at < Some(since) => (since + timeout / 2, true),
                Some(since) => (
                    (since.max(last_contact) + timeout).min(since + STALL_TIMEOUT.max(timeout)),
                    false,
                ),
                None => (last_contact + network.ping_interval(), true),
            };
            if now < due {
                // may be a little late, to coincide with another wake-up of this thread
                sleep_between(due, due + (due - now) / 2).or(self.answer_wanted.wait()).await;
            } else if is_ping {
                self.queue(FrameBody::Ping);
                pinged_at = self.unanswered_since.get();
            } else {
                return Err(ConnectionError::TimedOut(timeout));
            }
        }
    }

    fn handle_frame(
        self: &Rc<Self>,
        network: &PeerNetwork,
        peer: &Rc<RemotePeer>,
        body: FrameBody,
    ) -> Result<(), ProtocolError> {
        if self.shutdown_reason.get().is_some() {
            return Ok(());
        }
        self.unanswered_since.set(None);
        peer.record_contact();
        match body {
            FrameBody::Hello(_)
            | FrameBody::Welcome { .. }
            | FrameBody::Refused(_)
            | FrameBody::JoinRequest { .. }
            | FrameBody::ConfigFile(_) => return Err(ProtocolError::UnexpectedFrame),
            FrameBody::Message(message) => network
                .handler
                .on_event(&peer.member.id, PeerEvent::Message(message, Route::Connection)),
            FrameBody::Ping => self.queue(FrameBody::Pong),
            FrameBody::Pong => {}
            FrameBody::Request(number, request) => {
                self.answer_request(network, peer, number, *request)
            }
            FrameBody::Response(number, response) => {
                let mut pending = self.pending_requests.borrow_mut();
                if let Some(index) = pending.iter().position(|(id, _)| *id == number) {
                    let _ = pending.swap_remove(index).1.send(*response); // nobody may wait for it
                }
            }
        }
        Ok(())
    }

    /// Answers a request in a task of its own, because the answer may wait for the disk.
    fn answer_request(
        self: &Rc<Self>,
        network: &PeerNetwork,
        peer: &Rc<RemotePeer>,
        number: u64,
        request: PeerRequest,
    ) {
        if peer.requests_in_progress.get() >= MAX_REQUESTS_PER_PEER {
            return;
        }
        peer.requests_in_progress.update(|count| count + 1);
        let response = network.handler.answer_request(&peer.member.id, request);
        let (peer, connection) = (peer.clone(), self.clone());
        spawn(async move {
            connection.queue(FrameBody::Response(number, response.await.into()));
            peer.requests_in_progress.update(|count| count - 1);
        });
    }
}

/// Runs `work`, and fails if it takes longer than `limit`.
pub(crate) async fn with_timeout<T>(
    limit: Duration,
    work: impl Future<Output = Result<T, ConnectionError>>,
) -> Result<T, ConnectionError> {
    runtime::timeout(limit, work).await.unwrap_or(Err(ConnectionError::TimedOut(limit)))
}
