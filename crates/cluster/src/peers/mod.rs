//! Authenticated connections between the nodes.
//!
//! ```text
//!  send, send_request ─▶ PeerConnection: send queue ─▶ PeerStream ─▶ peer
//!         PeerHandler ◀──────────── frames ◀───────────────┘
//! ```
//!
//! Each node connects to every other node over TCP. Both connections of a pair can carry
//! everything, so one is enough, and both ends run the same code. The keepers of other nodes also
//! send release notices to this node, over UDP.
//!
//! A node accepts a connection only from a configured node, from that node's configured address,
//! and with matching settings (`hello`). If the cluster has a secret, both ends prove first that
//! they know it, and then sign every frame (`authentication`).

pub mod authentication; // proves that both ends know the cluster's secret
mod connection; // one connection, after both ends have introduced themselves
mod error; // why a connection failed or ended
pub mod frame; // encodes and parses frames
mod hello; // decides whether a node may connect
mod incoming; // accepts connections from peers, receives their keepers' notices
pub mod joining; // used by commands before this machine is a node
mod outgoing; // connects to each peer
mod peer; // one of the other nodes
mod peer_network; // all other nodes
mod transport; // TCP and UDP sockets; the simulator replaces them

pub use error::{ConnectionError, ProtocolError};
pub use hello::PeerHello;
pub use peer::PeerView;
pub use peer_network::{MemberAddress, PeerHandler, PeerNetwork, PeerNetworkSettings};
pub use transport::{PeerSockets, PeerStream, PeerTransport};
