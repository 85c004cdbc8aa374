//! The frames between two nodes. Pure.
//!
//! Both ends of a connection begin with the [`PREAMBLE`] and a [`Challenge`]. Then they send frames:
//! the length of the rest (`u32`, big endian), and a [`FrameBody`] in the usual [encoding]. With a
//! secret, the first frame of each end is the handshake, and the others are encrypted (`noise`).
//!
//! A datagram has the fingerprint of its sender's name (`u64`, big endian), and a [`PeerMessage`].

use super::error::ProtocolError;
use super::hello::PeerHello;
use crate::requests::{PeerRequest, PeerResponse};
use kube_vip_common::connections::ConnectionNews;
use kube_vip_common::encoding;
use kube_vip_holds::{Ack, CandidateMessage, Heartbeat, NodeId, RunId, VoterMessage};
use kube_vip_status::NodeFacts;
use kube_vip_status::cordons::Cordons;
use kube_vip_status::history::{Change, skip_unreadable};
use serde::de::{self, IgnoredAny, MapAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize};
use std::fmt;
use std::sync::Arc;

/// Start of each connection. It never changes.
pub const PREAMBLE: [u8; 8] = *b"kubevip\x07";
/// A random number for one connection. Zero if its sender has no secret.
pub type Challenge = [u8; 32];

/// Maximum length of a frame without its length field. The bids for 20,000 VIPs fit.
pub const MAX_FRAME_BYTES: usize = 16 << 20;
/// Maximum length of a frame until the other node is accepted. A `Hello` has the names of all
/// nodes, two more names, and a few small fields.
pub(crate) const MAX_HELLO_BYTES: usize = NodeId::MAX_LIST_BYTES + 512;
const LENGTH_FIELD_BYTES: usize = 4;

/// The content of a frame after the handshake.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum FrameBody {
    /// First frame from the node that connects.
    Hello(PeerHello),
    /// Accepts a `Hello`.
    Welcome {
        /// The sender's process.
        run: RunId,
        /// The sender has a Raft log.
        has_log: bool,
    },
    /// Refuses a `Hello`.
    Refused(Refusal),
    /// Asks for a `Pong`, to test the connection.
    Ping,
    /// Answers a `Ping`.
    Pong,
    /// Expects no response.
    Message(PeerMessage),
    /// A numbered request. The `Response` has the same number.
    Request(u64, Box<PeerRequest>),
    /// Answers the `Request` with this number.
    Response(u64, Box<PeerResponse>),
    /// Sent instead of `Hello` by a machine that wants to join the cluster.
    JoinRequest {
        /// The name that the machine wants to have.
        id: NodeId,
        /// The machine only wants to vote.
        witness: bool,
    },
    /// Answers a `JoinRequest` with the text of the configuration.
    ConfigFile(String),
    /// Stands for an optional message or request that this version can't read. It is never sent.
    #[serde(skip)]
    Unreadable {
        /// The number of the request, if it was one.
        request: Option<u64>,
    },
}

/// A node's answer to a `Hello` that it doesn't accept.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Refusal {
    /// What is wrong and what to do, for people.
    pub why: String,
    /// The refusing node's file doesn't list the caller, or not at its address.
    pub is_excluded: bool,
    /// The refusing node is connected to another machine that has the caller's name.
    pub is_replaced: bool,
    /// The refusing node has a Raft log.
    pub has_log: bool,
    /// The Raft term in which the refusing node's list of members was written. `None` for the first
    /// list, and if the caller wants another node: it may then belong to another cluster.
    pub members_term: Option<u64>,
}

/// What a node sends without waiting for a response.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PeerMessage {
    /// From a node that bids for VIPs to a voter.
    Candidate(CandidateMessage),
    /// From a voter to a node that bids for VIPs.
    Voter(VoterMessage),
    /// Asks a voter to extend the sender's grants by one lease.
    Heartbeat(Heartbeat),
    /// A voter's answer to a heartbeat.
    Ack(Ack),
    /// Moves and outages that the receiver may not know yet.
    History(#[serde(deserialize_with = "skip_unreadable")] Vec<Change>),
    /// Sent on each new connection, and after each change.
    Facts(Arc<NodeFacts>),
    /// The clients that the sender serves: all on each new connection, and then the changes.
    Clients(ConnectionNews),
    /// All orders about backends that the sender knows: on each new connection, and after each change.
    Cordons(Cordons),
}

impl PeerMessage {
    /// Returns true if the message does no harm when it is lost, late or repeated.
    pub(super) fn may_be_datagram(&self) -> bool {
        matches!(self, Self::Heartbeat(_) | Self::Ack(_))
    }
}

impl FrameBody {
    /// Returns the payload of a frame, before any encryption.
    ///
    /// # Errors
    /// The encoding can't express a value.
    pub fn encode(&self) -> Result<Vec<u8>, ProtocolError> {
        encoding::encode(self).map_err(|_| ProtocolError::MalformedFrame)
    }

    /// Parses the decrypted payload of a frame.
    ///
    /// # Errors
    /// The payload is malformed, or has an unknown variant in something that holds depend on.
    pub fn decode(payload: &[u8]) -> Result<Self, ProtocolError> {
        if let Ok(body) = encoding::decode(payload) {
            return Ok(body);
        }

        match encoding::decode(payload) {
            Ok(OptionalFrame::Message(_)) => Ok(Self::Unreadable { request: None }),
            Ok(OptionalFrame::Request(number, _)) => Ok(Self::Unreadable { request: Some(number) }),
            Ok(OptionalFrame::Response(number, _)) => Ok(Self::refuse_as_unknown(number)),
            Err(_) => Err(ProtocolError::MalformedFrame),
        }
    }

    /// Returns the response to a request that fails because the nodes have different versions.
    pub(super) fn refuse_as_unknown(request: u64) -> Self {
        let why = "the nodes run different versions of kube-vip".to_owned();
        Self::Response(request, PeerResponse::Refused(why).into())
    }
}

/// The kinds of messages, requests and responses that holds depend on: bids, grants, the pair's
/// agreement and Raft. A node must understand each of them, or else end the connection.
const STRICT_KINDS: [&str; 6] = ["Candidate", "Voter", "Heartbeat", "Ack", "Pair", "Consensus"];

/// The outline of a [`FrameBody`] that a node can do without.
#[derive(Deserialize)]
enum OptionalFrame {
    Message(OptionalKind),
    Request(u64, OptionalKind),
    Response(u64, OptionalKind),
}

/// Any variant with any content, unless it is one of the [`STRICT_KINDS`].
struct OptionalKind;

impl<'de> Deserialize<'de> for OptionalKind {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(Self)
    }
}

impl<'de> Visitor<'de> for OptionalKind {
    type Value = Self;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an optional kind of message")
    }

    fn visit_str<E: de::Error>(self, kind: &str) -> Result<Self, E> {
        if STRICT_KINDS.contains(&kind) {
            return Err(E::invalid_value(de::Unexpected::Str(kind), &self));
        }
        Ok(self)
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Self, A::Error> {
        match map.next_entry()? {
            Some((kind, IgnoredAny)) => Ok(kind),
            None => Err(de::Error::invalid_length(0, &self)),
        }
    }
}

/// Returns a frame with this payload.
pub fn make_frame(payload: &[u8]) -> Vec<u8> {
    // A length that doesn't fit becomes `u32::MAX`, which the receiver refuses as too long.
    let length = u32::try_from(payload.len()).unwrap_or(u32::MAX);
    [&length.to_be_bytes(), payload].concat()
}

/// Removes the preamble and the challenge from the front of `bytes`. Returns `None` if they
/// haven't arrived completely.
///
/// # Errors
/// The other end isn't kube-vip.
pub fn take_preamble(bytes: &mut Vec<u8>) -> Result<Option<Challenge>, ProtocolError> {
    let Some((&preamble, rest)) = bytes.split_first_chunk() else { return Ok(None) };
    if preamble != PREAMBLE {
        return Err(ProtocolError::WrongPreamble(preamble));
    }

    let Some(&challenge) = rest.first_chunk() else { return Ok(None) };
    bytes.drain(..PREAMBLE.len() + size_of::<Challenge>());
    Ok(Some(challenge))
}

/// Removes the next frame from the front of `bytes`, without parsing it. Returns `None` if it
/// hasn't arrived completely.
///
/// # Errors
/// The length field exceeds `max_bytes`.
pub fn take_frame(bytes: &mut Vec<u8>, max_bytes: usize) -> Result<Option<Vec<u8>>, ProtocolError> {
    let Some(length) = bytes.first_chunk::<LENGTH_FIELD_BYTES>() else { return Ok(None) };
    let length = u32::from_be_bytes(*length);
    if length as usize > max_bytes {
        return Err(ProtocolError::FrameTooLong(length));
    }

    let end = LENGTH_FIELD_BYTES + length as usize;
    let Some(frame) = bytes.get(LENGTH_FIELD_BYTES..end) else { return Ok(None) };
    let frame = frame.to_vec();
    bytes.drain(..end);
    Ok(Some(frame))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn encode(body: FrameBody) -> Vec<u8> {
        make_frame(&body.encode().unwrap())
    }

    fn take(bytes: &mut Vec<u8>) -> Result<Option<FrameBody>, ProtocolError> {
        take_frame(bytes, MAX_HELLO_BYTES)?.map(|frame| FrameBody::decode(&frame)).transpose()
    }

    #[test]
    fn an_unknown_field_is_skipped_and_an_unknown_frame_is_refused() {
        let newer =
            FrameBody::decode(br#"{"Welcome":{"new":[{"x":1}],"run":[1,2],"has_log":true}}"#);
        assert!(matches!(newer, Ok(FrameBody::Welcome { run: RunId([1, 2]), .. })));
        assert!(FrameBody::decode(br#"{"New":1}"#).is_err());
    }

    #[test]
    fn a_new_variant_only_ends_the_connection_if_holds_depend_on_it() {
        use {PeerMessage as Message, PeerRequest as Request, PeerResponse as Response};

        let renamed = compatibility::rename_each_variant::<FrameBody>();
        assert!(renamed.len() > 200);

        for compatibility::Renamed { original, name, depth, json } in renamed {
            let decoded = FrameBody::decode(json.as_bytes());
            let is_router_problem = json.contains(&format!(r#""test":{{"Err":"{name}"#))
                || json.contains(&format!(r#""test":{{"Err":{{"{name}"#))
                || json.contains(&format!(r#""test":{{"{name}"#));
            let is_strict = match &original {
                FrameBody::Message(message) => !matches!(
                    message,
                    Message::History(_) | Message::Facts(_) | Message::Clients(_)
                ),
                FrameBody::Request(_, request) => {
                    matches!(**request, Request::Consensus(_) | Request::Pair(_))
                }
                FrameBody::Response(_, response) => {
                    matches!(**response, Response::Consensus(_) | Response::Pair(_))
                }
                _ => true,
            };

            // Depth 1 is the kind of frame, and depth 2 the kind of message in it.
            let must_fail = depth == 1 || (depth > 2 && is_strict && !is_router_problem);
            assert_eq!(decoded.is_err(), must_fail, "{json}");

            let is_shown = ["Facts", "Report", "History"]
                .into_iter()
                .find(|kind| json.contains(&format!(r#"{{"{kind}":"#)));
            if let (Some(kind), Ok(decoded)) = (is_shown, decoded) {
                assert!(format!("{decoded:?}").contains(kind), "all else is still read: {json}");
            }
        }
    }

    #[test]
    fn a_frame_is_taken_once_it_is_complete() {
        let (mut bytes, mut all) = (Vec::new(), Vec::new());
        for byte in [encode(FrameBody::Ping), encode(FrameBody::Pong)].concat() {
            bytes.push(byte);
            all.extend(take(&mut bytes).unwrap());
        }
        assert!(bytes.is_empty() && matches!(&all[..], [FrameBody::Ping, FrameBody::Pong]));
    }

    #[test]
    fn invalid_frames_are_rejected() {
        let error = |bytes: &[u8]| take(&mut bytes.to_vec()).unwrap_err();
        assert_eq!(error(b"\0\0\0\x05\"Ping"), ProtocolError::MalformedFrame, "cut");
        assert_eq!(error(&[0, 0, 0, 0]), ProtocolError::MalformedFrame);
        assert_eq!(error(&[255, 0, 0, 2]), ProtocolError::FrameTooLong(0xff00_0002));
    }

    #[test]
    fn other_programs_are_recognized() {
        let first = |bytes: &[u8]| take_preamble(&mut bytes.to_vec());
        let good = [&PREAMBLE[..], &[7; 32]].concat();
        assert_eq!((first(&good), first(&good[..39])), (Ok(Some([7; 32])), Ok(None)));
        let text = first(b"GET / HTTP").unwrap_err().to_string();
        assert_eq!(text, "the peer is not kube-vip (it sent \"GET / HT\")");
    }

    #[test]
    fn frames_are_compatible() {
        compatibility::check_type::<FrameBody>("frames");
    }
}
