//! A connection that carries frames, for nodes and for commands alike.

use super::error::{ConnectionError, ProtocolError};
use super::frame::{self, Challenge, FrameBody, MAX_HELLO_BYTES, PREAMBLE};
use super::noise::{self, Cipher, Offers};
use super::transport::PeerStream;
use kube_vip_common::secret::{self, ClusterSecret};
use kube_vip_common::text::to_printable;
use smol::future::yield_now;
use std::cell::RefCell;
use std::rc::Rc;

/// Reading pauses after this many bytes, to let other tasks run. It is more than a few frames.
const YIELD_AFTER_BYTES: usize = 2048;
/// The challenge of a node that has no secret.
const NO_SECRET: Challenge = [0; 32];

/// What both ends of a connection have sent after the preamble.
struct Challenges {
    own: Challenge,
    theirs: Challenge,
}

/// A stream whose other end has proved that it knows the secret, if there is one.
pub(crate) struct Channel<S> {
    pub stream: S,
    /// Received, but not parsed yet.
    buffer: RefCell<Vec<u8>>,
    /// `None` if the nodes have no secret.
    pub cipher: Option<Rc<Cipher>>,
}

impl<S: PeerStream> Channel<S> {
    /// Begins a connection that this end has opened.
    ///
    /// # Errors
    /// Among others: the two ends have no secret in common, unless neither has any.
    pub(crate) async fn call(
        stream: S,
        secrets: &[ClusterSecret],
    ) -> Result<Self, ConnectionError> {
        let (mut channel, challenges) = Self::greet(stream, secrets).await?;
        if secrets.is_empty() {
            return Ok(channel);
        }
        if challenges.theirs == NO_SECRET {
            return Err(ProtocolError::OnlyThisNodeHasSecret.into());
        }

        let (offers, payload) = Offers::new(secrets, &challenges.theirs)?;
        channel.stream.write(&frame::make_frame(&payload)).await?;
        let answer = channel.read_frame(MAX_HELLO_BYTES).await?;
        channel.cipher = Some(offers.finish(&answer)?.into());
        Ok(channel)
    }

    /// Begins a connection that the other end has opened.
    ///
    /// # Errors
    /// The same as [`Self::call`].
    pub(crate) async fn answer(
        stream: S,
        secrets: &[ClusterSecret],
    ) -> Result<Self, ConnectionError> {
        let (mut channel, challenges) = Self::greet(stream, secrets).await?;
        if secrets.is_empty() {
            return Ok(channel);
        }
        if challenges.theirs == NO_SECRET {
            return Err(ProtocolError::SecretNotProven.into());
        }

        let offers = channel.read_frame(MAX_HELLO_BYTES).await?;
        match noise::accept_offer(secrets, &challenges.own, &offers) {
            Ok((cipher, answer)) => {
                channel.stream.write(&frame::make_frame(&answer)).await?;
                channel.cipher = Some(cipher.into());
                Ok(channel)
            }
            Err(error) => {
                // An empty answer tells the caller that the secrets differ.
                channel.stream.write(&frame::make_frame(&[])).await?;
                Err(error.into())
            }
        }
    }

    /// Exchanges the preambles and the challenges. The returned channel has no cipher yet.
    async fn greet(
        stream: S,
        secrets: &[ClusterSecret],
    ) -> Result<(Self, Challenges), ConnectionError> {
        let own = if secrets.is_empty() { NO_SECRET } else { secret::random_bytes()? };
        stream.write(&[&PREAMBLE[..], &own].concat()).await?;

        let mut buffer = Vec::new();
        let theirs = loop {
            match frame::take_preamble(&mut buffer)? {
                Some(challenge) => break challenge,
                None => stream.read(&mut buffer).await?,
            }
        };

        if secrets.is_empty() && theirs != NO_SECRET {
            return Err(ProtocolError::OnlyPeerHasSecret.into());
        }
        Ok((Self { stream, buffer: buffer.into(), cipher: None }, Challenges { own, theirs }))
    }

    /// Sends a frame for each of the bodies. Only one task may do that at a time.
    pub(crate) async fn send(&self, bodies: &[FrameBody]) -> Result<(), ConnectionError> {
        let mut bytes = Vec::new();
        for body in bodies {
            let mut payload = body.encode()?;
            if let Some(cipher) = &self.cipher {
                payload = cipher.seal_frame(&payload)?;
            }
            bytes.extend(frame::make_frame(&payload));
        }
        Ok(self.stream.write(&bytes).await?)
    }

    /// Receives one frame. If this is cancelled or fails, part of the frame may be lost.
    pub(crate) async fn receive(&self, max_bytes: usize) -> Result<FrameBody, ConnectionError> {
        let frame = self.read_frame(max_bytes).await?;
        let payload = match &self.cipher {
            Some(cipher) => cipher.open_frame(&frame)?,
            None => frame,
        };
        Ok(FrameBody::decode(&payload)?)
    }

    /// Receives the answer to the first frame. A refusal becomes an error.
    pub(crate) async fn receive_answer(
        &self,
        max_bytes: usize,
    ) -> Result<FrameBody, ConnectionError> {
        match self.receive(max_bytes).await? {
            FrameBody::Refused(mut refusal) => {
                refusal.why = to_printable(&refusal.why);
                Err(ProtocolError::Refused(refusal).into())
            }
            answer => Ok(answer),
        }
    }

    /// Reads the next frame without decrypting or parsing it.
    async fn read_frame(&self, max_bytes: usize) -> Result<Vec<u8>, ConnectionError> {
        // Take the buffer out of its `RefCell`, so that no borrow lasts across an await. It is only
        // put back on success, because an error ends the connection.
        let mut buffer = self.buffer.take();
        loop {
            if let Some(frame) = frame::take_frame(&mut buffer, max_bytes)? {
                // Give back the memory of a long frame.
                buffer.shrink_to(2 * YIELD_AFTER_BYTES);
                self.buffer.replace(buffer);
                return Ok(frame);
            }

            self.stream.read(&mut buffer).await?;
            if buffer.len() >= YIELD_AFTER_BYTES {
                yield_now().await; // a peer that never stops sending must not delay heartbeats
            }
        }
    }
}
