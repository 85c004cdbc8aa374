//! Encrypts the frames and datagrams between nodes with a secret, by the
//! [Noise protocol](https://noiseprotocol.org/noise.html). No I/O.
//!
//! ```text
//! caller ◀─ challenge ─────────────────────────────────────── called node
//!        ── psk, e: once for each of its secrets ───────────▶
//!        ◀─ which of them it has too, and e, ee; or nothing ─
//! ```
//!
//! The challenge is the prologue. So a recorded handshake fails before any curve arithmetic, and a
//! flood of them costs the called node little.

use super::error::ProtocolError;
use super::frame::Challenge;
use kube_vip_common::secret::{ClusterSecret, MAX_SECRETS};
use snow::{Builder, HandshakeState, StatelessTransportState};
use std::cell::Cell;

const PROTOCOL: &str = "Noise_NNpsk0_25519_ChaChaPoly_SHA256";
const TAG_BYTES: usize = 16;
/// A public key and a tag.
const HANDSHAKE_MESSAGE_BYTES: usize = 32 + TAG_BYTES;
/// The limit of Noise. Longer frames are split.
const MAX_MESSAGE_BYTES: usize = 65_535;
/// Datagrams have the nonces from here on, and frames those before.
const FIRST_DATAGRAM_NONCE: u64 = 1 << 63;

/// The handshakes that a caller has begun: one for each of its secrets.
pub struct Offers(Vec<Offer>);

struct Offer {
    secret: ClusterSecret,
    state: HandshakeState,
}

/// The keys of one connection.
pub struct Cipher {
    /// The secret that both ends have proved to know.
    pub secret: ClusterSecret,
    transport: StatelessTransportState,
    next_send_nonce: Cell<u64>,
    next_receive_nonce: Cell<u64>,
    next_datagram_nonce: Cell<u64>,
}

impl From<snow::Error> for ProtocolError {
    fn from(_: snow::Error) -> Self {
        Self::NotAuthentic
    }
}

fn builder<'a>(
    secret: &'a ClusterSecret,
    challenge: &'a Challenge,
) -> Result<Builder<'a>, snow::Error> {
    Builder::new(PROTOCOL.parse()?).psk(0, secret.bytes())?.prologue(challenge)
}

fn write_handshake(state: &mut HandshakeState) -> Result<Vec<u8>, snow::Error> {
    let mut message = vec![0; HANDSHAKE_MESSAGE_BYTES];
    state.write_message(&[], &mut message)?;
    Ok(message)
}

impl Offers {
    /// Begins the handshakes. Returns them with the frame for the called node.
    pub fn new(
        secrets: &[ClusterSecret],
        challenge: &Challenge,
    ) -> Result<(Self, Vec<u8>), ProtocolError> {
        let mut offers = Vec::new();
        let mut frame = Vec::new();
        for secret in secrets {
            let mut state = builder(secret, challenge)?.build_initiator()?;
            frame.extend(write_handshake(&mut state)?);
            offers.push(Offer { secret: secret.clone(), state });
        }
        Ok((Self(offers), frame))
    }

    /// Finishes the handshake that the called node has answered.
    ///
    /// # Errors
    /// The called node has none of the secrets.
    pub fn finish(self, answer: &[u8]) -> Result<Cipher, ProtocolError> {
        // The first byte says which offer was accepted. An empty answer accepts none.
        let (&index, message) = answer.split_first().ok_or(ProtocolError::DifferentSecret)?;
        let offer = self.0.into_iter().nth(index.into());
        let Offer { secret, mut state } = offer.ok_or(ProtocolError::MalformedFrame)?;

        state.read_message(message, &mut [])?;
        Cipher::new(secret, state)
    }
}

/// Answers the first offer that was made with one of these secrets. Returns the frame for the caller.
///
/// # Errors
/// There is no such offer.
pub fn accept_offer(
    secrets: &[ClusterSecret],
    challenge: &Challenge,
    offers: &[u8],
) -> Result<(Cipher, Vec<u8>), ProtocolError> {
    let offers = offers.chunks(HANDSHAKE_MESSAGE_BYTES).take(MAX_SECRETS);
    for (index, offer) in (0u8..).zip(offers) {
        for secret in secrets {
            let mut state = builder(secret, challenge)?.build_responder()?;
            // An offer can only be read with the secret that it was made with.
            if state.read_message(offer, &mut []).is_ok() {
                let answer = [vec![index], write_handshake(&mut state)?].concat();
                return Ok((Cipher::new(secret.clone(), state)?, answer));
            }
        }
    }
    Err(ProtocolError::SecretNotProven)
}

impl Cipher {
    fn new(secret: ClusterSecret, handshake: HandshakeState) -> Result<Self, ProtocolError> {
        Ok(Self {
            secret,
            transport: handshake.into_stateless_transport_mode()?,
            next_send_nonce: Cell::new(0),
            next_receive_nonce: Cell::new(0),
            next_datagram_nonce: Cell::new(FIRST_DATAGRAM_NONCE),
        })
    }

    /// Encrypts the payload of the next frame.
    pub(crate) fn seal_frame(&self, payload: &[u8]) -> Result<Vec<u8>, ProtocolError> {
        let mut parts = Vec::new();
        for part in payload.chunks(MAX_MESSAGE_BYTES - TAG_BYTES) {
            let nonce = take_nonce(&self.next_send_nonce);
            debug_assert!(nonce < FIRST_DATAGRAM_NONCE, "frames and datagrams share no nonce");
            parts.push(self.seal(nonce, part)?);
        }
        Ok(parts.concat())
    }

    /// Decrypts the next frame, which consists of separately encrypted parts. The frame's length
    /// isn't authenticated, so an attacker could cut off whole parts. The shortened payload would
    /// then fail to decode.
    ///
    /// # Errors
    /// The frame is not what the other end has sent next.
    pub fn open_frame(&self, frame: &[u8]) -> Result<Vec<u8>, ProtocolError> {
        let mut parts = Vec::new();
        for part in frame.chunks(MAX_MESSAGE_BYTES) {
            let nonce = take_nonce(&self.next_receive_nonce);
            parts.push(self.open(nonce, part)?);
        }
        Ok(parts.concat())
    }

    /// Returns the nonce (`u64`, big endian) and the encrypted payload.
    pub(crate) fn seal_datagram(&self, payload: &[u8]) -> Option<Vec<u8>> {
        let nonce = take_nonce(&self.next_datagram_nonce);
        let sealed = self.seal(nonce, payload).ok()?;
        Some([&nonce.to_be_bytes()[..], &sealed].concat())
    }

    /// Decrypts a datagram. Returns `None` unless the other end has sealed it as a datagram. A
    /// replay of an earlier datagram is not detected.
    pub fn open_datagram(&self, datagram: &[u8]) -> Option<Vec<u8>> {
        let (nonce, sealed) = datagram.split_first_chunk()?;
        let nonce = u64::from_be_bytes(*nonce);

        // A recorded frame must not pass as a datagram.
        if nonce < FIRST_DATAGRAM_NONCE {
            return None;
        }
        self.open(nonce, sealed).ok()
    }

    fn seal(&self, nonce: u64, payload: &[u8]) -> Result<Vec<u8>, snow::Error> {
        let mut sealed = vec![0; payload.len() + TAG_BYTES];
        self.transport.write_message(nonce, payload, &mut sealed)?;
        Ok(sealed)
    }

    fn open(&self, nonce: u64, sealed: &[u8]) -> Result<Vec<u8>, snow::Error> {
        let mut payload = vec![0; sealed.len().saturating_sub(TAG_BYTES)];
        self.transport.read_message(nonce, sealed, &mut payload)?;
        Ok(payload)
    }
}

fn take_nonce(counter: &Cell<u64>) -> u64 {
    let nonce = counter.get();
    counter.set(nonce + 1);
    nonce
}

#[cfg(test)]
mod tests {
    use super::*;

    const CHALLENGE: Challenge = [9; 32];

    fn secrets(bytes: &[u8]) -> Vec<ClusterSecret> {
        bytes.iter().map(|byte| ClusterSecret::new([*byte; 32])).collect()
    }

    fn connect(caller: &[u8], called: &[u8]) -> Result<[Cipher; 2], ProtocolError> {
        let (offers, frame) = Offers::new(&secrets(caller), &CHALLENGE)?;
        let (called, answer) = accept_offer(&secrets(called), &CHALLENGE, &frame)?;
        Ok([offers.finish(&answer)?, called])
    }

    #[test]
    fn nodes_use_a_secret_that_both_have() {
        let ends = connect(&[1, 2, 3], &[4, 2]).unwrap();
        assert!(ends.iter().all(|end| end.secret == secrets(&[2])[0]));
        assert_eq!(connect(&[1, 2], &[3]).err(), Some(ProtocolError::SecretNotProven));
    }

    #[test]
    fn an_offer_only_counts_on_its_connection() {
        let (_, frame) = Offers::new(&secrets(&[1]), &CHALLENGE).unwrap();
        assert!(accept_offer(&secrets(&[1]), &[8; 32], &frame).is_err(), "a replay is answered");
    }

    #[test]
    fn only_the_next_frame_from_the_other_end_is_accepted() {
        let long = vec![7; 3 * MAX_MESSAGE_BYTES];
        let [caller, called] = connect(&[1], &[1]).unwrap();
        let frames = [&long[..], b"second"].map(|payload| caller.seal_frame(payload).unwrap());
        assert!(caller.open_frame(&frames[0]).is_err(), "sent back");
        assert_eq!(called.open_frame(&frames[0]), Ok(long));
        assert!(called.open_frame(&frames[0]).is_err(), "repeated");
    }

    /// A nonce that is used twice reveals both payloads, and lets anybody forge tags.
    #[test]
    fn frames_and_datagrams_share_no_nonce() {
        let [caller, called] = connect(&[1], &[1]).unwrap();
        let frame = caller.seal_frame(b"text").unwrap();
        let datagrams = [(); 2].map(|()| caller.seal_datagram(b"text").unwrap());
        assert!(datagrams[0][8..] != frame && datagrams[0] != datagrams[1], "the same nonce");
        assert_eq!(called.open_datagram(&datagrams[1]), Some(b"text".to_vec()));
        assert_eq!(called.open_datagram(&[&[0; 8], &frame[..]].concat()), None, "a frame");
    }
}
