//! The TCP connections to VIPs, which the nodes tell each other so that a new holder can tickle the
//! clients. They are only a hint: a wrong or missing one changes no hold, and breaks no connection.

use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

/// A node reports at most this many connections.
pub const MAX_CONNECTIONS: usize = 4096;
/// A message has at most this many connections, so that it doesn't delay a heartbeat.
pub const CONNECTIONS_PER_MESSAGE: usize = 128;

/// A TCP connection as its client sees it, before any NAT on the node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ClientConnection {
    /// The VIP, with the port of the service.
    pub vip: SocketAddr,
    /// The other end.
    pub client: SocketAddr,
}

/// A change of a node's list of connections.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ConnectionNews {
    /// These are on the list now.
    Opened(Vec<ClientConnection>),
    /// These have left the list.
    Closed(Vec<ClientConnection>),
}

impl ClientConnection {
    /// Returns true if the client is one other host, with the VIP's version of IP.
    pub fn is_plausible(&self) -> bool {
        let client = self.client.ip();
        let is_special = client.is_unspecified()
            || client.is_loopback()
            || client.is_multicast()
            || client != client.to_canonical()
            || matches!(client, IpAddr::V4(client) if client.is_broadcast());
        !is_special && client != self.vip.ip() && client.is_ipv4() == self.vip.is_ipv4()
    }
}

impl ConnectionNews {
    /// Applies the change to a copy of the list.
    pub fn apply_to(&self, list: &mut BTreeSet<ClientConnection>) {
        match self {
            Self::Opened(connections) => list.extend(connections),
            Self::Closed(connections) => {
                for connection in connections {
                    list.remove(connection);
                }
            }
        }
    }
}
