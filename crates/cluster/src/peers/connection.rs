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

/// Maximum number of messages that wait for the socket: a few for each VIP of the largest
/// cluster.
const MAX_QUEUED_MESSAGES: usize = 100_000;

/// Maximum number of messages that are written at once.
const MAX_BATCH: usize = 64;

/// Which of its two nodes has opened a connection. Both ends see the same value.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Opener {
    LowerId,
    #[default]
    HigherId,
}

impl Opener {
    pub(crate) fn of(caller: &NodeId, called: &NodeId) -> Self {
        if caller < called { Self::LowerId } else { Self::HigherId }
    }
}

/// A request of this node that the peer hasn't answered yet.
struct PendingRequest {
    number: u64,
    caller: oneshot::Sender<PeerResponse>,
}

/// What to do, and when, if nothing arrives from the peer.
enum SilenceTimer {
    PingAt(Instant),
    GiveUpAt(Instant),
}

/// The state of a connection, without its socket.
#[derive(Default)]
pub(crate) struct PeerConnection {
    /// The peer's process.
    pub run: RunId,
    pub opened_at: Instant,
    pub opener: Opener,
    cipher: Option<Rc<Cipher>>,
    send_queue: RefCell<VecDeque<FrameBody>>,
    queued: Notify,
    last_request_number: Cell<u64>,
    pending_requests: RefCell<Vec<PendingRequest>>,
    /// When the first frame was sent that isn't an answer, if none has been received since.
    unanswered_since: Cell<Option<Instant>>,
    answer_wanted: Notify,
    /// Why this node ends the connection.
    shutdown_reason: Cell<Option<&'static str>>,
    shutdown_requested: Notify,
}

impl PeerConnection {
    pub(crate) fn new(run: RunId, opener: Opener, cipher: Option<Rc<Cipher>>) -> Self {
        Self { run, opened_at: now(), opener, cipher, ..Self::default() }
    }

    /// Adds a frame to the send queue. If the queue is full, ends the connection instead, so that
    /// the peer never sees a gap between frames.
    pub(crate) fn queue(&self, body: FrameBody) {
        // Sending anything but an answer starts the wait for a sign of life from the peer.
        let is_answer = matches!(
            body,
            FrameBody::Pong | FrameBody::Response(..) | FrameBody::Message(PeerMessage::Ack(_))
        );
        if !is_answer && self.unanswered_since.get().is_none() {
            self.unanswered_since.set(Some(now()));
            self.answer_wanted.notify();
        }

        if self.send_queue.borrow().len() >= MAX_QUEUED_MESSAGES {
            self.shut_down("the peer has stopped reading");
        }
        if self.shutdown_reason.get().is_none() {
            self.send_queue.borrow_mut().push_back(body);
            self.queued.notify();
        }
    }

    /// Sends a request. The receiver fails if the connection ends, but has no time limit.
    pub(crate) fn send_request(&self, request: PeerRequest) -> oneshot::Receiver<PeerResponse> {
        let number = self.last_request_number.get() + 1;
        self.last_request_number.set(number);
        self.queue(FrameBody::Request(number, request.into()));

        // Forget the requests whose callers have stopped waiting.
        let mut pending = self.pending_requests.borrow_mut();
        pending.retain(|request| !request.caller.is_canceled());

        let (caller, receiver) = oneshot::channel();
        pending.push(PendingRequest { number, caller });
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

    /// Returns the message in a datagram, if the peer has sent it. `sealed` is what follows the
    /// sender's fingerprint.
    pub(crate) fn open_datagram(&self, sealed: &[u8]) -> Option<PeerMessage> {
        let payload = match &self.cipher {
            Some(cipher) => &cipher.open_datagram(sealed)?,
            None => sealed,
        };
        encoding::decode(payload).ok().filter(PeerMessage::may_be_datagram)
    }

    /// Returns true if this connection would be accepted with these secrets.
    pub(crate) fn is_valid_with(&self, secrets: &[ClusterSecret]) -> bool {
        match &self.cipher {
            Some(cipher) => secrets.contains(&cipher.secret),
            None => secrets.is_empty(),
        }
    }

    /// Ends the connection. Nothing more is delivered from it. The reason is for the log.
    pub(crate) fn shut_down(&self, reason: &'static str) {
        if self.shutdown_reason.get().is_none() {
            self.shutdown_reason.set(Some(reason));
        }

        // Dropping a pending request wakes its caller with an error.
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
        self.wait_for_shutdown()
            .or(self.read_frames(network, peer, channel))
            .or(self.write_frames(channel))
            .or(self.wait_until_silent(network, peer))
            .await
    }

    async fn wait_for_shutdown(&self) -> ConnectionError {
        loop {
            self.shutdown_requested.wait().await;
            if let Some(reason) = self.shutdown_reason.get() {
                return ConnectionError::Closed(reason.to_owned());
            }
        }
    }

    /// Handles the peer's frames until the first error.
    async fn read_frames(
        self: &Rc<Self>,
        network: &PeerNetwork,
        peer: &Rc<RemotePeer>,
        channel: &Channel<impl PeerStream>,
    ) -> ConnectionError {
        loop {
            let body = match channel.receive(MAX_FRAME_BYTES).await {
                Ok(body) => body,
                Err(error) => return error,
            };
            if let Err(error) = self.handle_frame(network, peer, body) {
                return error.into();
            }
        }
    }

    /// Sends what is queued until the first error.
    async fn write_frames(&self, channel: &Channel<impl PeerStream>) -> ConnectionError {
        loop {
            let batch = self.next_batch().await;
            if let Err(error) = channel.send(&batch).await {
                return error;
            }
            // A long queue must not delay heartbeats.
            yield_now().await;
        }
    }

    /// Waits for queued messages, and takes the oldest ones.
    async fn next_batch(&self) -> Vec<FrameBody> {
        while self.send_queue.borrow().is_empty() {
            // Give back the memory of a burst.
            self.send_queue.borrow_mut().shrink_to(MAX_BATCH);
            self.queued.wait().await;
        }

        let mut queue = self.send_queue.borrow_mut();
        let count = queue.len().min(MAX_BATCH);
        queue.drain(..count).collect()
    }

    /// Pings the peer if nothing arrives, and fails if it doesn't answer.
    ///
    /// Giving up makes way for a new connection, which is faster than waiting for TCP: after an
    /// interruption of the network, TCP waits about as long again before it retransmits. The peer
    /// gets more time while its datagrams still arrive. The network then only loses some packets,
    /// and closing the connection would needlessly end the session in which VIPs are granted.
    async fn wait_until_silent(&self, network: &PeerNetwork, peer: &RemotePeer) -> ConnectionError {
        let mut pinged_for = None;
        loop {
            let now = now();
            match self.silence_timer(network, peer, pinged_for) {
                SilenceTimer::PingAt(due) | SilenceTimer::GiveUpAt(due) if now < due => {
                    // The timer may be late, to coincide with another wake-up of this thread.
                    let latest = due + (due - now) / 2;
                    sleep_between(due, latest).or(self.answer_wanted.wait()).await;
                }
                SilenceTimer::PingAt(_) => {
                    self.queue(FrameBody::Ping);
                    pinged_for = self.unanswered_since.get();
                    debug_assert!(pinged_for.is_some(), "a ping waits for an answer");
                }
                SilenceTimer::GiveUpAt(_) => {
                    return ConnectionError::TimedOut(network.answer_timeout());
                }
            }
        }
    }

    /// Returns the next step if the peer stays silent. `pinged_for` is the value that
    /// `unanswered_since` had after the last ping.
    fn silence_timer(
        &self,
        network: &PeerNetwork,
        peer: &RemotePeer,
        pinged_for: Option<Instant>,
    ) -> SilenceTimer {
        let last_contact = peer.last_contact().unwrap_or(self.opened_at);
        let Some(since) = self.unanswered_since.get() else {
            return SilenceTimer::PingAt(last_contact + network.ping_interval());
        };

        // Send a ping before giving up. Some frames need no answer, so only an unanswered ping
        // shows that the connection is broken.
        let timeout = network.answer_timeout();
        let has_pinged = pinged_for >= Some(since);
        if !has_pinged {
            return SilenceTimer::PingAt(since + timeout / 2);
        }

        // Give up when nothing at all has arrived for `timeout`. Datagrams update `last_contact`
        // and postpone that moment, so `stalled_at` limits the wait if only TCP is stuck.
        let silent_at = since.max(last_contact) + timeout;
        let stalled_at = since + STALL_TIMEOUT.max(timeout);
        SilenceTimer::GiveUpAt(silent_at.min(stalled_at))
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
            FrameBody::Message(message) => {
                let event = PeerEvent::Message(message, Route::Connection);
                network.handler.on_event(&peer.member.id, event);
            }
            FrameBody::Ping => self.queue(FrameBody::Pong),
            FrameBody::Pong | FrameBody::Unreadable { request: None } => {}
            FrameBody::Unreadable { request: Some(number) } => {
                self.queue(FrameBody::refuse_as_unknown(number))
            }
            FrameBody::Request(number, request) => {
                self.answer_request(network, peer, number, *request)
            }
            FrameBody::Response(number, response) => self.deliver_response(number, *response),
        }
        Ok(())
    }

    /// Passes a response on to the caller of its request, if that still waits.
    fn deliver_response(&self, number: u64, response: PeerResponse) {
        let mut pending = self.pending_requests.borrow_mut();
        if let Some(index) = pending.iter().position(|request| request.number == number) {
            let request = pending.swap_remove(index);
            let _ = request.caller.send(response);
        }
    }

    /// Answers a request in a task of its own, because the answer may wait for the disk.
    fn answer_request(
        self: &Rc<Self>,
        network: &PeerNetwork,
        peer: &Rc<RemotePeer>,
        number: u64,
        request: PeerRequest,
    ) {
        // Ignore the request if the peer floods this node. The peer's wait for it then times out.
        if peer.requests_in_progress.get() >= MAX_REQUESTS_PER_PEER {
            return;
        }

        peer.requests_in_progress.update(|count| count + 1);
        let response = network.handler.answer_request(&peer.member.id, request);
        let peer = peer.clone();
        let connection = self.clone();
        spawn(async move {
            let response = response.await;
            connection.queue(FrameBody::Response(number, response.into()));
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
