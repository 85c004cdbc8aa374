//! Why a connection between two nodes failed or ended. The texts are for the log, and "it" is the
//! other node.

use std::time::Duration;
use std::{fmt, io};

#[derive(Debug)]
pub enum ConnectionError {
    /// The first attempt hasn't ended yet.
    NotTried,
    /// The connection ended or failed.
    Io(io::Error),
    /// The other end broke the protocol or is not allowed to connect.
    Protocol(ProtocolError),
    TimedOut(Duration),
    /// This node closed the connection, for this reason.
    Closed(String),
}

impl From<io::Error> for ConnectionError {
    fn from(error: io::Error) -> Self {
        ConnectionError::Io(error)
    }
}

impl From<ProtocolError> for ConnectionError {
    fn from(error: ProtocolError) -> Self {
        ConnectionError::Protocol(error)
    }
}

impl ConnectionError {
    pub fn is_refusal(&self) -> bool {
        matches!(self, Self::Protocol(ProtocolError::Refused { .. }))
    }
}

impl fmt::Display for ConnectionError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ConnectionError::NotTried => f.write_str("not connected yet"),
            ConnectionError::Io(error) if error.kind() == io::ErrorKind::UnexpectedEof => {
                f.write_str("it closed the connection")
            }
            ConnectionError::Io(error) => {
                let text = error.to_string(); // e.g. `No route to host (os error 113)`
                f.write_str(text.split(" (os error").next().unwrap_or_default())
            }
            ConnectionError::Protocol(error) => write!(f, "{error}"),
            ConnectionError::TimedOut(limit) => {
                write!(f, "no answer within {} ms", limit.as_millis())
            }
            ConnectionError::Closed(why) => f.write_str(why),
        }
    }
}

/// What is wrong with the bytes from the other node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ProtocolError {
    /// The connection doesn't start with kube-vip's preamble.
    WrongPreamble([u8; 8]),
    /// The peer refused the connection. If its file doesn't list this node here, that `is_excluded`.
    Refused { why: String, is_excluded: bool },
    /// The frame is longer than allowed. Its length in bytes.
    FrameTooLong(u32),
    /// The frame can't be parsed.
    MalformedFrame,
    /// The frame is valid, but not at this point of the connection.
    UnexpectedFrame,
    /// The other node has a secret, and this one has none.
    OnlyPeerHasSecret,
    /// This node has a secret, and the other one has none.
    OnlyThisNodeHasSecret,
    /// Both nodes have secrets, but none in common.
    DifferentSecret,
    /// The node that connected didn't prove that it knows the secret.
    SecretNotProven,
    /// The frame was changed, repeated or reordered, or one before it is missing.
    NotAuthentic,
}

impl fmt::Display for ProtocolError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ProtocolError::WrongPreamble(bytes) => write!(f, "it is not kube-vip (it sent \"{}\")", bytes.escape_ascii()),
            ProtocolError::Refused { why, .. } => f.write_str(why),
            ProtocolError::FrameTooLong(length) => write!(f, "it sent a frame of {length} bytes, which is too long"),
            ProtocolError::MalformedFrame => f.write_str("it sent an invalid frame"),
            ProtocolError::UnexpectedFrame => f.write_str("it sent an unexpected kind of frame"),
            ProtocolError::OnlyPeerHasSecret => {
                f.write_str("it has a secret and this node has none: copy its secret file to this node, then run `sudo kube-vip reload` here")
            }
            ProtocolError::OnlyThisNodeHasSecret => {
                f.write_str("this node has a secret and it has none: copy this node's secret file there, then run `sudo kube-vip reload` there")
            }
            ProtocolError::DifferentSecret => f.write_str(
                "it has a different secret: copy the secret file of one node to all others, then run `sudo kube-vip reload` there",
            ),
            ProtocolError::SecretNotProven => f.write_str("it does not know this node's secret"),
            ProtocolError::NotAuthentic => f.write_str("a frame was changed, lost or repeated on the way"),
        }
    }
}
