//! Encodes and parses the frames between two nodes. Pure.
//!
//! The node that connects sends the 8-byte [`PREAMBLE`] and a random number. The other one answers
//! with a frame that contains its own random number and the names of its secrets (see
//! `authentication`).
//!
//! After that, both send frames:
//! - length of the rest: `u32`, big endian
//! - tag: 16 bytes, only if the nodes have a secret
//! - payload: [`SenderInfo`] and [`FrameBody`], in an [encoding](kube_vip_common::encoding) that
//!   lets nodes of different releases understand each other
//!
//! The protocol doesn't encrypt. Anything confidential would need a new kind of [`FrameBody`] with
//! encrypted bytes, and a key derived like those for the tags.

use super::authentication::{FrameAuthenticator, FrameTag, Nonce};
use super::error::ProtocolError;
use super::hello::PeerHello;
use crate::consensus::{ConsensusRequest, ConsensusResponse};
use kube_vip_common::encoding;
use kube_vip_holds::{HoldMessage, NodeId, SenderInfo};
use serde::{Deserialize, Serialize};

/// Start of each connection. It never changes.
pub const PREAMBLE: [u8; 8] = *b"kubevip\x05";
/// Maximum length of a frame without its length field. A snapshot of the log with two configuration
/// files and thousands of addresses fits.
pub const MAX_FRAME_BYTES: usize = 4608 << 10;
/// The same before the other node is authenticated.
pub const MAX_HELLO_BYTES: usize = 4 << 10;
const LENGTH_FIELD_BYTES: usize = 4;
/// With more less fit addresses than this, the first frame of a connection would be too long.
const MAX_LESS_FIT_IN_GREETING: usize = 32;

#[derive(Clone, Debug, Serialize, Deserialize)]
#[allow(clippy::large_enum_variant)] // each lives for one call
pub enum FrameBody {
    /// First frame from the node that connects.
    Hello(PeerHello),
    /// Accepts a `Hello`.
    Welcome,
    /// Asks for a `Pong`, to test the connection.
    Ping,
    Pong,
    /// A message about holds. If it needs an answer, `hold` sends it.
    Message(HoldMessage),
    /// A numbered request. The `Response` has the same number.
    Request(u64, ConsensusRequest),
    Response(u64, ConsensusResponse),
    /// Sent instead of `Hello` by a machine that wants to join the cluster. The answer is a
    /// `ConfigFile`. A `witness` only votes.
    JoinRequest {
        id: NodeId,
        witness: bool,
    },
    ConfigFile(String),
    /// Refuses a `Hello`, for this reason.
    Refused(String),
    /// A kind of frame that only newer versions know. Ignored.
    #[serde(other)]
    Unknown,
}

/// A parsed frame.
pub type PeerFrame = (SenderInfo, FrameBody);

/// Returns what the first frame of a connection says about its sender. The next one has the rest.
pub fn shorten_greeting(sender: SenderInfo) -> SenderInfo {
    let is_short = sender.less_fit.len() <= MAX_LESS_FIT_IN_GREETING;
    if is_short { sender } else { sender.without_fitness() }
}

/// Encodes the payload of a frame. Returns `None` if it is longer than [`MAX_FRAME_BYTES`].
pub fn encode_payload(sender: &SenderInfo, body: &FrameBody) -> Option<Vec<u8>> {
    encoding::encode(&(sender, body)).ok().filter(|payload| payload.len() <= MAX_FRAME_BYTES)
}

/// Appends a frame with this payload to `out`.
pub fn append_payload(out: &mut Vec<u8>, tag: Option<FrameTag>, payload: &[u8]) {
    let tag = tag.as_ref().map_or(&[][..], |tag| tag);
    let length = (tag.len() + payload.len()) as u32; // at most MAX_FRAME_BYTES and a tag
    out.extend_from_slice(&length.to_be_bytes());
    out.extend_from_slice(tag);
    out.extend_from_slice(payload);
}

/// Encodes a frame, signs it if there is an authenticator, and appends it to `out`.
///
/// Returns false, and appends nothing, if the frame would be too long.
pub fn append_frame(
    out: &mut Vec<u8>,
    authenticator: Option<&mut FrameAuthenticator>,
    sender: &SenderInfo,
    body: &FrameBody,
) -> bool {
    let Some(payload) = encode_payload(sender, body) else { return false };
    append_payload(
        out,
        authenticator.map(|authenticator| authenticator.sign_frame(&payload)),
        &payload,
    );
    true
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

/// Makes a text from another node safe for the log: one line of limited length.
pub fn to_printable(text: &str) -> String {
    text.chars().filter(|c| !c.is_control()).take(500).collect()
}

/// Parses the payload of a frame. Verify its tag first.
pub fn parse_payload(payload: &[u8]) -> Result<PeerFrame, ProtocolError> {
    encoding::decode(payload).map_err(|_| ProtocolError::MalformedFrame)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use kube_vip_holds::Fitness;

    fn sender() -> SenderInfo {
        SenderInfo { run: 300, best_fitness: Fitness::Fit, awake: true, ..SenderInfo::default() }
    }

    fn encode(body: &FrameBody) -> Vec<u8> {
        let mut bytes = Vec::new();
        assert!(append_frame(&mut bytes, None, &sender(), body));
        bytes
    }

    fn take(bytes: &mut Vec<u8>, max_bytes: usize) -> Result<Option<PeerFrame>, ProtocolError> {
        take_frame(bytes, max_bytes)?.map(|frame| parse_payload(&frame)).transpose()
    }

    #[test]
    fn frames_have_these_bytes() {
        let sender = encoding::encode(&sender()).unwrap();
        let frame = |body: &[u8]| {
            [&[0, 0, 0, (sender.len() + body.len()) as u8], sender.as_slice(), body].concat()
        };
        assert_eq!(encode(&FrameBody::Ping), frame(&[4]));
        assert_eq!(encode(&FrameBody::Message(HoldMessage::KeepAlive)), frame(&[9, 1, 6]));
        assert_eq!(
            encode(&FrameBody::Request(300, ConsensusRequest::GetMemberInfo)),
            frame(&[11, 3, 0xac, 2, 0])
        );
        assert_eq!(
            encode(&FrameBody::Response(300, ConsensusResponse::DifferentMembers)),
            frame(&[13, 3, 0xac, 2, 8])
        );
        let [a, b] = ["a", "b"].map(|name| NodeId::new(name).unwrap());
        let members = [a.clone(), b.clone()].into();
        let hello = PeerHello { id: b, called_id: a, members, timing: Some((50, 250)) };
        let ids = [1, b'b', 1, b'a', 2, 1, b'a', 1, b'b'];
        assert_eq!(
            encode(&FrameBody::Hello(hello)),
            frame(&[&[1, 14, 13], &ids[..], &[1, 50, 250, 1]].concat())
        );
    }

    #[test]
    fn frames_of_newer_versions_are_understood() {
        let mut sender_bytes = encoding::encode(&sender()).unwrap();
        sender_bytes[0] += 1; // its length, with one more field
        sender_bytes.push(77);
        let parse = |body: &[u8]| {
            let (parsed, body) = parse_payload(&[&sender_bytes[..], body].concat()).unwrap();
            assert_eq!(parsed, sender());
            body
        };
        assert!(matches!(parse(&[5, 1, 77]), FrameBody::Ping), "with a field");
        assert!(matches!(parse(&[100]), FrameBody::Unknown));
        assert!(matches!(parse(&[101, 3, 7, 7, 7]), FrameBody::Unknown));
        assert!(matches!(parse(&[9, 3, 99, 1, 7]), FrameBody::Message(HoldMessage::Unknown)));
        assert!(matches!(parse(&[11, 2, 7, 98]), FrameBody::Request(7, ConsensusRequest::Unknown)));
        assert!(matches!(
            parse(&[13, 2, 7, 98]),
            FrameBody::Response(7, ConsensusResponse::Unknown)
        ));
        let hello = [1, 11, 10, 1, b'b', 1, b'a', 1, 1, b'a', 0, 77, 77];
        assert!(matches!(parse(&hello), FrameBody::Hello(PeerHello { timing: None, .. })));
    }

    #[test]
    fn a_frame_is_taken_once_it_is_complete() {
        let sent = [encode(&FrameBody::Ping), encode(&FrameBody::Message(HoldMessage::KeepAlive))]
            .concat();
        let (mut bytes, mut all) = (Vec::new(), Vec::new());
        for byte in sent {
            bytes.push(byte);
            all.extend(take(&mut bytes, MAX_FRAME_BYTES).unwrap());
        }
        assert!(bytes.is_empty() && all.iter().all(|(of, _)| *of == sender()));
        assert!(matches!(
            &all[..],
            [(_, FrameBody::Ping), (_, FrameBody::Message(HoldMessage::KeepAlive))]
        ));
    }

    #[test]
    fn invalid_frames_are_rejected() {
        let good = encode(&FrameBody::Ping);
        let changed = |at: usize, to: u8| {
            let mut bytes = good.clone();
            bytes[at] = to;
            take(&mut bytes, MAX_HELLO_BYTES).unwrap_err()
        };
        assert_eq!(changed(7, 98), ProtocolError::MalformedFrame, "no such fitness");
        assert_eq!(changed(3, 6), ProtocolError::MalformedFrame, "cut");
        assert_eq!(changed(2, 17), ProtocolError::FrameTooLong(17 << 8 | u32::from(good[3])));
        assert_eq!(changed(0, 255), ProtocolError::FrameTooLong(0xff00_0000 | u32::from(good[3])));
        let mut longer = [&[0, 0, 0, good[3] + 1], &good[4..], &[0]].concat();
        assert_eq!(
            take(&mut longer, MAX_FRAME_BYTES).unwrap_err(),
            ProtocolError::MalformedFrame,
            "one byte too many"
        );
        assert_eq!(
            take(&mut vec![0; LENGTH_FIELD_BYTES], MAX_FRAME_BYTES).unwrap_err(),
            ProtocolError::MalformedFrame
        );
        assert_eq!(to_printable(&"a\n\x1b[1mb".repeat(200)).len(), 500);
    }

    #[test]
    fn a_frame_that_is_too_long_is_not_sent() {
        let sender = SenderInfo {
            less_fit: vec![([10, 0, 0, 1].into(), Fitness::Poor); MAX_FRAME_BYTES / 6],
            ..sender()
        };
        let mut bytes = vec![1];
        assert!(!append_frame(&mut bytes, None, &sender, &FrameBody::Ping));
        assert_eq!(bytes, [1]);
    }

    #[test]
    fn other_programs_are_recognized() {
        let first = |bytes: &[u8]| take_preamble(&mut bytes.to_vec());
        let good = [&PREAMBLE[..], &[7; 32]].concat();
        assert_eq!(
            (first(&good), first(&good[..39]), first(&good[..7])),
            (Ok(Some([7; 32])), Ok(None), Ok(None))
        );
        let error_text = |bytes| first(bytes).unwrap_err().to_string();
        assert_eq!(error_text(b"GET / HTTP"), "it is not kube-vip (it sent \"GET / HT\")");
    }
}
