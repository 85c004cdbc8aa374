//! Authenticated connections between the nodes.
//!
//! ```text
//!  send, send_request ─▶ PeerConnection: send queue ─▶ PeerStream ─▶ peer
//!         PeerHandler ◀──────────── frames ◀───────────────┘
//! ```
//!
//! Two nodes have one TCP connection, which either may open, and both ends run the same code.
//! Heartbeats are UDP datagrams to the same port, and so are the notices of the peers' keepers.
//!
//! A node accepts a connection only from a configured node, from that node's configured address
//! (`hello`). If the cluster has a secret, both ends prove first that they know it, and then encrypt
//! every frame and datagram (`noise`).

mod admission; // limits what callers can cost before they are known
mod channel; // a connection that carries frames
mod connection; // one connection, after both ends have introduced themselves
mod error; // why a connection failed or ended
pub mod frame; // encodes and parses frames
mod hello; // decides whether a node may connect
mod incoming; // accepts connections and datagrams
pub mod joining; // used by commands before this machine is a node
mod network; // all other nodes
pub mod noise; // the handshake and the encryption
mod outgoing; // connects to each peer
mod peer; // one of the other nodes
mod transport; // TCP and UDP sockets; the simulator replaces them

pub use error::{ConnectionError, ProtocolError};
pub use frame::{PeerMessage, Refusal};
pub use hello::PeerHello;
pub use network::{MemberAddress, PeerEvent, PeerHandler, PeerNetwork, PeerNetworkSettings, Route};
pub use peer::PeerView;
pub use transport::{ListenError, PeerSockets, PeerStream, PeerTransport};
