//! Encodes and parses the frames between two nodes. Pure.
//!
//! The node that connects sends the 8-byte [`PREAMBLE`] and a random number. The other one answers
//! with a frame that contains its own random number and the names of its secrets (see
//! `authentication`).
//!
//! After that, both send frames:
//! - length of the rest: `u32`, big endian
//! - tag: 16 bytes, only if the nodes have a secret
//! - payload: a list of [`FrameBody`], in an [encoding] that lets nodes
//!   of different releases understand each other
//!
//! A datagram has the fingerprint of its sender's name (`u64`, big endian), a tag, and a
//! [`PeerMessage`].
//!
//! The protocol doesn't encrypt. Anything confidential would need a new kind of [`FrameBody`] with
//! encrypted bytes, and a key derived like those for the tags.

use super::authentication::{FrameTag, Nonce};
use super::error::ProtocolError;
use super::hello::PeerHello;
use crate::consensus::{ConsensusRequest, ConsensusResponse};
use crate::history::Change;
use kube_vip_common::encoding;
use kube_vip_holds::{Ack, CandidateMessage, Heartbeat, NodeId, RunId, VoterMessage};
use serde::{Deserialize, Serialize};

/// Start of each connection. It never changes.
pub const PREAMBLE: [u8; 8] = *b"kubevip\x06";
/// Maximum length of a frame without its length field. The bids for 20,000 addresses fit.
pub const MAX_FRAME_BYTES: usize = 4608 << 10;
/// The same before the other node is authenticated.
pub const MAX_HELLO_BYTES: usize = 4 << 10;
/// Maximum number of messages in a frame.
pub const MAX_FRAME_MESSAGES: usize = 64;
const LENGTH_FIELD_BYTES: usize = 4;

#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum FrameBody {
    /// First frame from the node that connects.
    Hello(PeerHello),
    /// Accepts a `Hello`, and names the sender's process.
    Welcome(RunId),
    /// Refuses a `Hello`, for this reason.
    Refused(String),
    /// Asks for a `Pong`, to test the connection.
    Ping,
    Pong,
    Message(PeerMessage),
    /// A numbered request. The `Response` has the same number.
    Request(u64, Box<ConsensusRequest>),
    Response(u64, Box<ConsensusResponse>),
    /// Sent instead of `Hello` by a machine that wants to join the cluster. The answer is a
    /// `ConfigFile`. A `witness` only votes.
    JoinRequest {
        id: NodeId,
        witness: bool,
    },
    ConfigFile(String),
    /// A kind of frame that only newer versions know. Ignored.
    #[serde(other)]
    Unknown,
}

/// What a node sends without waiting for a response.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PeerMessage {
    Candidate(CandidateMessage),
    Voter(VoterMessage),
    Heartbeat(Heartbeat),
    Ack(Ack),
    History(Vec<Change>),
    /// A kind of message that only newer versions know. Ignored.
    #[serde(other)]
    Unknown,
}

impl PeerMessage {
    /// Returns true if it does no harm when it is lost, late or repeated.
    pub(super) fn may_be_datagram(&self) -> bool {
        matches!(self, Self::Heartbeat(_) | Self::Ack(_))
    }
}

/// Encodes the payload of a frame.
///
/// # Errors
/// It is longer than [`MAX_FRAME_BYTES`].
pub fn encode_payload(bodies: &[FrameBody]) -> Result<Vec<u8>, ProtocolError> {
    let payload = encoding::encode(bodies).ok().filter(|it| it.len() <= MAX_FRAME_BYTES);
    payload.ok_or(ProtocolError::MalformedFrame)
}

/// Returns a frame with this payload.
pub fn make_frame(tag: Option<FrameTag>, payload: &[u8]) -> Vec<u8> {
    let tag = tag.as_ref().map_or(&[][..], |tag| tag);
    let length = (tag.len() + payload.len()) as u32; // at most MAX_FRAME_BYTES and a tag
    [&length.to_be_bytes(), tag, payload].concat()
}

/// Removes the preamble and the random number from the front of `bytes`. Returns `None` if they
/// haven't arrived completely.
pub fn take_preamble(bytes: &mut Vec<u8>) -> Result<Option<Nonce>, ProtocolError> {
    let Some(first) = bytes.first_chunk::<8>().copied() else { return Ok(None) };
    if first != PREAMBLE {
        return Err(ProtocolError::WrongPreamble(first));
    }
    let Some(nonce) = bytes[8..].first_chunk::<32>().copied() else { return Ok(None) };
    bytes.drain(..40);
    Ok(Some(nonce))
}

/// Removes the next frame from the front of `bytes`, without parsing it. Returns `None` if it
/// hasn't arrived completely.
pub fn take_frame(bytes: &mut Vec<u8>, max_bytes: usize) -> Result<Option<Vec<u8>>, ProtocolError> {
    let Some(length) = bytes.first_chunk::<LENGTH_FIELD_BYTES>() else { return Ok(None) };
    let length = u32::from_be_bytes(*length);
    let max_bytes = max_bytes + size_of::<FrameTag>();
    let end = LENGTH_FIELD_BYTES
        + Some(length as usize)
            .filter(|length| *length <= max_bytes)
            .ok_or(ProtocolError::FrameTooLong(length))?;
    let Some(frame) = bytes.get(LENGTH_FIELD_BYTES..end) else { return Ok(None) };
    let frame = frame.to_vec();
    bytes.drain(..end);
    Ok(Some(frame))
}

/// Parses the payload of a frame. Verify its tag first.
pub fn parse_payload(payload: &[u8]) -> Result<Vec<FrameBody>, ProtocolError> {
    // Millions of short messages would need a hundred times the memory of their frame.
    let count = encoding::decode_first::<u64>(payload).map(|(count, _)| count);
    let bodies =
        count.is_ok_and(|it| it <= MAX_FRAME_MESSAGES as u64).then(|| encoding::decode(payload));
    bodies.and_then(Result::ok).ok_or(ProtocolError::MalformedFrame)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_frame_has_a_limited_number_of_messages() {
        let is_accepted = |count| {
            encode_payload(&vec![FrameBody::Pong; count]).and_then(|it| parse_payload(&it)).is_ok()
        };
        assert!(is_accepted(MAX_FRAME_MESSAGES) && !is_accepted(MAX_FRAME_MESSAGES + 1));
    }

    fn encode(body: FrameBody) -> Vec<u8> {
        make_frame(None, &encode_payload(&[body]).unwrap())
    }

    fn take(bytes: &mut Vec<u8>) -> Result<Option<Vec<FrameBody>>, ProtocolError> {
        take_frame(bytes, MAX_HELLO_BYTES)?.map(|frame| parse_payload(&frame)).transpose()
    }

    #[test]
    fn frames_have_these_bytes() {
        assert_eq!(encode(FrameBody::Ping), [0, 0, 0, 2, 1, 6]);
        let request = FrameBody::Request(300, Box::new(ConsensusRequest::GetMemberInfo));
        assert_eq!(encode(request), [0, 0, 0, 6, 1, 13, 3, 0xac, 2, 0]);
    }

    #[test]
    fn frames_of_newer_versions_are_understood() {
        let parse = |body: &[u8]| parse_payload(&[&[1], body].concat()).unwrap().remove(0);
        assert!(matches!(parse(&[7, 1, 77]), FrameBody::Ping), "with a field");
        assert!(matches!(parse(&[101, 3, 7, 7, 7]), FrameBody::Unknown));
        assert!(matches!(parse(&[11, 3, 99, 1, 7]), FrameBody::Message(PeerMessage::Unknown)));
        assert!(matches!(parse(&[13, 2, 7, 98]), FrameBody::Request(7, _)));
    }

    #[test]
    fn a_frame_is_taken_once_it_is_complete() {
        let (mut bytes, mut all) = (Vec::new(), Vec::new());
        for byte in [encode(FrameBody::Ping), encode(FrameBody::Pong)].concat() {
            bytes.push(byte);
            all.extend(take(&mut bytes).unwrap().into_iter().flatten());
        }
        assert!(bytes.is_empty() && matches!(&all[..], [FrameBody::Ping, FrameBody::Pong]));
    }

    #[test]
    fn invalid_frames_are_rejected() {
        let error = |bytes: &[u8]| take(&mut bytes.to_vec()).unwrap_err();
        assert_eq!(error(&[0, 0, 0, 1, 1]), ProtocolError::MalformedFrame, "cut");
        assert_eq!(error(&[0, 0, 0, 3, 1, 6, 0]), ProtocolError::MalformedFrame, "a byte too many");
        assert_eq!(error(&[0, 0, 0, 0]), ProtocolError::MalformedFrame);
        assert_eq!(error(&[255, 0, 0, 2]), ProtocolError::FrameTooLong(0xff00_0002));
        assert!(encode_payload(&[FrameBody::ConfigFile("x".repeat(MAX_FRAME_BYTES))]).is_err());
    }

    #[test]
    fn other_programs_are_recognized() {
        let first = |bytes: &[u8]| take_preamble(&mut bytes.to_vec());
        let good = [&PREAMBLE[..], &[7; 32]].concat();
        assert_eq!((first(&good), first(&good[..39])), (Ok(Some([7; 32])), Ok(None)));
        let text = first(b"GET / HTTP").unwrap_err().to_string();
        assert_eq!(text, "it is not kube-vip (it sent \"GET / HT\")");
    }

    #[test]
    fn frames_are_frozen() {
        let write = |body: &FrameBody| encode(body.clone());
        let read = |bytes: &[u8]| take(&mut bytes.to_vec()).ok()??.pop();
        frozen::check_bytes("frames", frozen::variants(), write, read);
    }
}
