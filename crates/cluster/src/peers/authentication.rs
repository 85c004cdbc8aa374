//! Proves that both ends of a connection know the cluster's secret, and that nobody changed a
//! frame. Pure. docs/how-it-stays-safe.md explains what this protects.
//!
//! ```text
//! caller ── preamble, random number a ──────────▶ called node
//!        ◀─ random number b, names of its secrets ─
//!        ── Hello, signed with a common secret ────▶  a and b are new: the frame is no replay
//!        ◀─ Welcome, signed ────────────────────────  then signed frames in both directions
//! ```
//!
//! All proofs are HMAC-SHA-256 (RFC 2104), truncated to 16 bytes. The keys of a connection are
//! derived from the secret, both random numbers and the whole `Hello`, which names both nodes. Each
//! direction has its own key, and each frame its own number. So recorded frames are useless: they
//! are rejected on another connection, in another order, and if sent back to their sender.

use super::error::ProtocolError;
use hmac::{Hmac, Mac};
use kube_vip_common::secret::{ClusterSecret, hmac, shorten};
use sha2::Sha256;
use std::cell::Cell;

/// A random number that is used only once.
pub type Nonce = [u8; 32];
/// Proves that a frame was made with the secret.
pub type FrameTag = [u8; 16];

fn derive_key(key: &[u8; 32], parts: &[&[u8]]) -> [u8; 32] {
    hmac(key, parts).finalize().into_bytes().into()
}

/// One secret combined with the random numbers of a connection. All other keys are derived from
/// this.
pub struct ConnectionKey {
    key: [u8; 32],
    pub secret: ClusterSecret,
}

impl ConnectionKey {
    fn new(secret: &ClusterSecret, a: &Nonce, b: &Nonce) -> Self {
        Self {
            key: derive_key(secret.bytes(), &[b"kube-vip connection", a, b]),
            secret: secret.clone(),
        }
    }

    /// Identifies the secret without revealing it, and proves that the called node knows it.
    fn secret_name(&self) -> Hmac<Sha256> {
        hmac(&self.key, &[b"name"])
    }

    fn hello_hmac(&self, hello: &[u8]) -> Hmac<Sha256> {
        hmac(&self.key, &[b"hello", hello])
    }

    /// Signs the `Hello` of the node that connects.
    pub fn sign_hello(&self, hello: &[u8]) -> FrameTag {
        shorten(self.hello_hmac(hello))
    }

    /// Returns the authenticators for all frames after this `Hello`: for those from the node that
    /// connected, and for those from the called node.
    pub fn authenticators(&self, hello: &[u8]) -> (FrameAuthenticator, FrameAuthenticator) {
        let authenticator = |direction: &[u8]| FrameAuthenticator {
            key: derive_key(&self.key, &[direction, hello]),
            frame_count: Cell::new(0),
        };
        (authenticator(b"caller"), authenticator(b"called"))
    }
}

/// Returns the called node's answer: its random number and a name for each of its secrets.
///
/// Without a secret, the random number may be zero.
pub fn offer_secrets(secrets: &[ClusterSecret], a: &Nonce, b: &Nonce) -> Vec<u8> {
    let names =
        secrets.iter().flat_map(|secret| shorten(ConnectionKey::new(secret, a, b).secret_name()));
    b.iter().copied().chain(names).collect()
}

/// Chooses the first of this node's secrets that the called node has too. Returns `None` if neither
/// node has any.
///
/// # Errors
/// The nodes have no secret in common.
pub fn choose_secret(
    secrets: &[ClusterSecret],
    a: &Nonce,
    offer: &[u8],
) -> Result<Option<ConnectionKey>, ProtocolError> {
    let (b, names) = offer.split_first_chunk::<32>().ok_or(ProtocolError::MalformedFrame)?;
    match (secrets.is_empty(), names.is_empty()) {
        (true, true) => return Ok(None),
        (true, false) => return Err(ProtocolError::OnlyPeerHasSecret),
        (false, true) => return Err(ProtocolError::OnlyThisNodeHasSecret),
        (false, false) => {}
    }
    let is_offered = |key: &ConnectionKey| {
        names
            .chunks(16)
            .any(|name| name.len() == 16 && key.secret_name().verify_truncated_left(name).is_ok())
    };
    secrets
        .iter()
        .map(|secret| ConnectionKey::new(secret, a, b))
        .find(is_offered)
        .map(Some)
        .ok_or(ProtocolError::DifferentSecret)
}

/// Finds the secret that the `Hello` was signed with. Returns it with the frame's payload, which
/// hasn't been parsed yet.
///
/// # Errors
/// The frame was signed with none of the secrets.
pub fn verify_hello<'a>(
    secrets: &[ClusterSecret],
    a: &Nonce,
    b: &Nonce,
    frame: &'a [u8],
) -> Result<(Option<ConnectionKey>, &'a [u8]), ProtocolError> {
    if secrets.is_empty() {
        return Ok((None, frame));
    }
    let (tag, hello) = frame.split_first_chunk::<16>().ok_or(ProtocolError::SecretNotProven)?;
    let key = secrets
        .iter()
        .map(|secret| ConnectionKey::new(secret, a, b))
        .find(|key| key.hello_hmac(hello).verify_truncated_left(tag).is_ok());
    key.map(|key| (Some(key), hello)).ok_or(ProtocolError::SecretNotProven)
}

/// Signs or verifies the frames of one direction, in their order, and its datagrams in any order.
pub struct FrameAuthenticator {
    key: [u8; 32],
    frame_count: Cell<u64>,
}

/// Datagrams are signed like a frame with this number, which no frame has.
const DATAGRAM_NUMBER: u64 = 0;

impl FrameAuthenticator {
    pub fn sign_frame(&self, frame: &[u8]) -> FrameTag {
        shorten(self.hmac(self.next_number(), frame))
    }

    pub fn sign_datagram(&self, payload: &[u8]) -> FrameTag {
        shorten(self.hmac(DATAGRAM_NUMBER, payload))
    }

    /// Returns the payload of the next frame.
    ///
    /// # Errors
    /// It is not the frame that the other end sent next.
    pub fn verify_frame<'a>(&self, frame: &'a [u8]) -> Result<&'a [u8], ProtocolError> {
        self.verify(self.next_number(), frame)
    }

    /// Returns the payload of a datagram, which may be a repetition.
    ///
    /// # Errors
    /// The other end hasn't sent it during this connection.
    pub fn verify_datagram<'a>(&self, signed: &'a [u8]) -> Result<&'a [u8], ProtocolError> {
        self.verify(DATAGRAM_NUMBER, signed)
    }

    fn verify<'a>(&self, number: u64, signed: &'a [u8]) -> Result<&'a [u8], ProtocolError> {
        let (tag, payload) =
            signed.split_first_chunk::<16>().ok_or(ProtocolError::WrongFrameTag)?;
        let verified = self.hmac(number, payload).verify_truncated_left(tag);
        verified.map(|()| payload).map_err(|_| ProtocolError::WrongFrameTag)
    }

    fn next_number(&self) -> u64 {
        self.frame_count.update(|count| count + 1);
        self.frame_count.get()
    }

    fn hmac(&self, number: u64, payload: &[u8]) -> Hmac<Sha256> {
        hmac(&self.key, &[&number.to_be_bytes(), payload])
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    const A: Nonce = [1; 32];
    const B: Nonce = [2; 32];

    fn secrets<const N: usize>(of: [u8; N]) -> [ClusterSecret; N] {
        of.map(|n| ClusterSecret::new([n; 32]))
    }

    #[test]
    fn derived_keys_are_hmac_sha_256() {
        let mut jefe = [0; 32];
        jefe[..4].copy_from_slice(b"Jefe");
        let hash = derive_key(&jefe, &[b"what do ya want ", b"for nothing?"]);
        assert_eq!(hash[..8], [0x5b, 0xdc, 0xc1, 0x46, 0xbf, 0x60, 0x75, 0x4e], "RFC 4231, case 2");
    }

    #[test]
    fn nodes_choose_a_secret_that_both_have() {
        let chosen = |caller: &[ClusterSecret], called: &[ClusterSecret]| {
            choose_secret(caller, &A, &offer_secrets(called, &A, &B))
                .map(|key| key.map(|key| key.secret.bytes()[0]))
        };
        assert_eq!(chosen(&secrets([7]), &secrets([7])), Ok(Some(7)));
        assert_eq!(
            chosen(&secrets([8, 7]), &secrets([7])),
            Ok(Some(7)),
            "the called node has only the old one"
        );
        assert_eq!(chosen(&secrets([8, 7]), &secrets([7, 8])), Ok(Some(8)));
        assert_eq!(chosen(&[], &[]), Ok(None));
        assert_eq!(chosen(&secrets([7]), &secrets([8])), Err(ProtocolError::DifferentSecret));
        assert_eq!(chosen(&secrets([7]), &[]), Err(ProtocolError::OnlyThisNodeHasSecret));
        assert_eq!(chosen(&[], &secrets([7])), Err(ProtocolError::OnlyPeerHasSecret));
        let old_offer = offer_secrets(&secrets([7]), &[3; 32], &B);
        assert!(
            choose_secret(&secrets([7]), &A, &old_offer).is_err(),
            "an answer to another random number"
        );
        assert!(choose_secret(&secrets([7]), &A, &old_offer[..31]).is_err());
    }

    #[test]
    fn a_hello_is_accepted_only_on_its_connection() {
        let known = secrets([7, 8]);
        let tag = ConnectionKey::new(&secrets([8])[0], &A, &B).sign_hello(b"I am b");
        let frame = [&tag[..], b"I am b"].concat();
        let (key, hello) = verify_hello(&known, &A, &B, &frame).unwrap();
        assert_eq!((key.unwrap().secret, hello), (ClusterSecret::new([8; 32]), &b"I am b"[..]));
        assert!(verify_hello(&known, &A, &[3; 32], &frame).is_err(), "replayed");
        assert!(verify_hello(&known, &A, &B, &[&tag[..], b"I am c"].concat()).is_err());
        assert!(verify_hello(&known, &A, &B, &tag[..15]).is_err());
        assert_eq!(verify_hello(&[], &A, &B, b"I am b").unwrap().1, b"I am b");
    }

    #[test]
    fn only_the_next_frame_from_the_other_end_is_accepted() {
        let key = ConnectionKey::new(&secrets([7])[0], &A, &B);
        let sent = |authenticator: &FrameAuthenticator, frame: &[u8]| {
            [&authenticator.sign_frame(frame)[..], frame].concat()
        };
        let (caller, called) = key.authenticators(b"b calls a");
        let (one, two, back) = (sent(&caller, b"1"), sent(&caller, b"2"), sent(&called, b"1"));
        let read = |frames: &[&Vec<u8>]| {
            let authenticator = key.authenticators(b"b calls a").0;
            frames
                .iter()
                .map(|frame| authenticator.verify_frame(frame).map(<[u8]>::to_vec))
                .collect::<Result<Vec<_>, _>>()
        };
        assert_eq!(read(&[&one, &two]), Ok(vec![b"1".to_vec(), b"2".to_vec()]));
        for (frames, what) in [
            (vec![&one, &one], "repeated"),
            (vec![&two], "one is missing"),
            (vec![&back], "sent back to its sender"),
        ] {
            assert_eq!(read(&frames), Err(ProtocolError::WrongFrameTag), "{what}");
        }
        for bit in 0..one.len() * 8 {
            let mut flipped = one.clone();
            flipped[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(read(&[&flipped]), Err(ProtocolError::WrongFrameTag), "bit {bit}");
        }
        assert!(
            key.authenticators(b"c calls a").0.verify_frame(&one).is_err(),
            "another pair of nodes"
        );
    }
}
