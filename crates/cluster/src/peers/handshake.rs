//! The beginning of each connection, for nodes and for commands alike. `authentication` has a
//! picture of it.

use super::authentication::{
    ConnectionKey, FrameAuthenticator, Nonce, choose_secret, offer_secrets, verify_hello,
};
use super::error::{ConnectionError, ProtocolError};
use super::frame::{self, FrameBody, MAX_HELLO_BYTES, PREAMBLE};
use super::transport::PeerStream;
use kube_vip_common::secret::{self, ClusterSecret};
use kube_vip_common::text::to_printable;
use smol::future::yield_now;
use std::cell::RefCell;
use std::io;

/// Reading pauses after this many bytes, to let other tasks run. It is more than a few frames.
const YIELD_AFTER_BYTES: usize = 1024;

/// A stream whose other end has proved that it knows the secret, if there is one.
pub struct Channel<S> {
    pub stream: S,
    /// Received, but not parsed yet.
    buffer: RefCell<Vec<u8>>,
    /// `None` if the nodes have no secret.
    pub keys: Option<std::rc::Rc<ChannelKeys>>,
}

pub struct ChannelKeys {
    pub secret: ClusterSecret,
    pub sending: FrameAuthenticator,
    pub receiving: FrameAuthenticator,
}

/// Asks the other end for its secrets. Returns a common one, or `None` if neither end has any.
pub async fn find_common_secret(
    stream: &impl PeerStream,
    secrets: &[ClusterSecret],
) -> Result<Option<ConnectionKey>, ConnectionError> {
    let nonce = new_nonce(secrets)?;
    stream.write(&[&PREAMBLE[..], &nonce].concat()).await?;
    let offer = read_raw_frame(stream, &mut Vec::new(), MAX_HELLO_BYTES).await?;
    Ok(choose_secret(secrets, &nonce, &offer)?)
}

/// Begins a connection that this end has opened, and sends its first frame.
pub async fn call<S: PeerStream>(
    stream: S,
    secrets: &[ClusterSecret],
    greeting: FrameBody,
) -> Result<Channel<S>, ConnectionError> {
    let key = find_common_secret(&stream, secrets).await?;
    let payload = frame::encode_payload(&[greeting])?;
    let tag = key.as_ref().map(|key| key.sign_hello(&payload));
    stream.write(&frame::make_frame(tag, &payload)).await?;
    let keys = key.map(|key| {
        let (sending, receiving) = key.authenticators(&payload);
        ChannelKeys { secret: key.secret, sending, receiving }.into()
    });
    Ok(Channel { stream, buffer: RefCell::default(), keys })
}

/// Begins a connection that the other end has opened, and returns its first frame.
///
/// If there is a secret, nothing is parsed before the other end has proved that it knows it, and
/// that it isn't replaying an old connection.
pub async fn answer<S: PeerStream>(
    stream: S,
    secrets: &[ClusterSecret],
) -> Result<(Channel<S>, FrameBody), ConnectionError> {
    let mut buffer = Vec::new();
    let caller_nonce = loop {
        match frame::take_preamble(&mut buffer)? {
            Some(nonce) => break nonce,
            None => stream.read(&mut buffer).await?,
        }
    };
    let nonce = new_nonce(secrets)?;
    stream.write(&frame::make_frame(None, &offer_secrets(secrets, &caller_nonce, &nonce))).await?;
    let first = read_raw_frame(&stream, &mut buffer, MAX_HELLO_BYTES).await?;
    let (key, payload) = verify_hello(secrets, &caller_nonce, &nonce, &first)?;
    let keys = key.map(|key| {
        let (receiving, sending) = key.authenticators(payload);
        ChannelKeys { secret: key.secret, sending, receiving }.into()
    });
    let greeting = only_body(frame::parse_payload(payload)?)?;
    Ok((Channel { stream, buffer: buffer.into(), keys }, greeting))
}

impl<S: PeerStream> Channel<S> {
    /// Sends one frame. Only one task may do that at a time.
    pub async fn send(&self, bodies: &[FrameBody]) -> Result<(), ConnectionError> {
        let payload = frame::encode_payload(bodies)?;
        let tag = self.keys.as_ref().map(|keys| keys.sending.sign_frame(&payload));
        Ok(self.stream.write(&frame::make_frame(tag, &payload)).await?)
    }

    /// Receives one frame. If this is cancelled or fails, part of the frame may be lost.
    pub async fn receive(&self, max_bytes: usize) -> Result<Vec<FrameBody>, ConnectionError> {
        let mut buffer = self.buffer.take();
        let frame = read_raw_frame(&self.stream, &mut buffer, max_bytes).await?;
        buffer.shrink_to(2 * YIELD_AFTER_BYTES);
        self.buffer.replace(buffer);
        let payload = match &self.keys {
            Some(keys) => keys.receiving.verify_frame(&frame)?,
            None => &frame[..],
        };
        Ok(frame::parse_payload(payload)?)
    }

    /// Receives the answer to the first frame.
    pub async fn receive_answer(&self, max_bytes: usize) -> Result<FrameBody, ConnectionError> {
        match only_body(self.receive(max_bytes).await?)? {
            FrameBody::Refused(why) => Err(ProtocolError::Refused(to_printable(&why)).into()),
            answer => Ok(answer),
        }
    }
}

fn only_body(bodies: Vec<FrameBody>) -> Result<FrameBody, ProtocolError> {
    let [body] = bodies.try_into().map_err(|_| ProtocolError::UnexpectedFrame)?;
    Ok(body)
}

/// Without a secret there is nothing to prove, so the number needn't be random.
fn new_nonce(secrets: &[ClusterSecret]) -> io::Result<Nonce> {
    if secrets.is_empty() { Ok([0; 32]) } else { secret::random_bytes() }
}

/// Reads the next frame without verifying or parsing it. `buffer` keeps bytes that arrived early.
async fn read_raw_frame(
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
