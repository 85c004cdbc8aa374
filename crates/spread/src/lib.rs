//! Which node serves which clients, if all nodes serve a VIP together. Pure.
//!
//! A hash of the client's address chooses a slot, and each slot has an owner. The holder of the shared
//! VIP passes the client's packets on to that node, which replies directly.
//!
//! A slot changes hands without breaking a TCP connection, because several nodes can receive it for a
//! while. Only the owner accepts new connections. The others get copies of all packets, and ignore
//! those of connections that they don't have.
//!
//! ```text
//! owner A  ─▶  owner A, next B  ─▶  owner B, former A  ─▶  owner B
//!                      all nodes know this     all nodes know this, and A has no connection left
//! ```
#![warn(missing_docs, unreachable_pub)]

mod plan; // what a node has to write to the log
mod table; // the slots in the log, and how they change

pub use plan::{BusySlots, Contact, ProbeHistory, VipFacts};
pub use table::{MAX_SERVERS, Server, SlotChange, SlotTable, SpreadChange, SpreadState};

use serde::{Deserialize, Serialize};
use std::fmt;
use std::net::IpAddr;
use std::time::Duration;

/// Up to six nodes get equal shares.
pub const SLOT_COUNT: u32 = 60;
/// Maximum number of VIPs that all nodes serve. Each one makes all packets a little slower.
pub const MAX_SPREAD_VIPS: usize = 32;
/// Maximum number of such ports of one VIP.
pub const MAX_SPREAD_PORTS: usize = 16;
/// The longest time that a node waits for its connections when it drains.
pub const MAX_DRAIN_TIMEOUT: Duration = Duration::from_secs(3600);
/// The same on all nodes, so that they agree about the slot of a client.
pub const HASH_SEED: u32 = 0x6b76;

/// Some slots, one bit for each.
pub type Slots = u64;
pub const ALL_SLOTS: Slots = (1 << SLOT_COUNT) - 1;

/// A port of `spread` or `redirect`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub struct SpreadPort {
    pub port: u16,
    /// False for TCP.
    pub is_udp: bool,
}

impl SpreadPort {
    /// Parses `443`, `443/tcp` or `53/udp`.
    pub fn parse(text: &str) -> Option<Self> {
        let (number, protocol) = text.split_once('/').unwrap_or((text, "tcp"));
        let port = number.parse().ok().filter(|port| *port > 0)?;
        matches!(protocol, "tcp" | "udp").then_some(Self { port, is_udp: protocol == "udp" })
    }
}

/// Writes it as in the configuration.
impl fmt::Display for SpreadPort {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{}", self.port, if self.is_udp { "/udp" } else { "" })
    }
}

/// The ports of a VIP that all nodes serve.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SpreadPorts {
    pub ports: Vec<SpreadPort>,
    /// They belong to a Kubernetes Service, so kube-proxy delivers their packets.
    pub is_service: bool,
}

/// Returns the slot of a client as the kernel computes it: `jhash` in linux/jhash.h (Bob Jenkins'
/// lookup3).
pub fn slot_of(client: IpAddr) -> Slots {
    let start = |len: u32| 0xdead_beef + len + HASH_SEED;
    let mut h = match client {
        IpAddr::V4(address) => {
            [start(4).wrapping_add(address.to_bits().swap_bytes()), start(4), start(4)]
        }
        IpAddr::V6(address) => {
            let word = |n: usize| (address.to_bits().swap_bytes() >> (32 * n)) as u32;
            let mut h = [0, 1, 2].map(|n| start(16).wrapping_add(word(n)));
            for (n, bits) in [4, 6, 8, 16, 19, 4].into_iter().enumerate() {
                let (a, b, c) = (n % 3, (n + 1) % 3, (n + 2) % 3);
                h[a] = h[a].wrapping_sub(h[c]) ^ h[c].rotate_left(bits);
                h[c] = h[c].wrapping_add(h[b]);
            }
            [h[0].wrapping_add(word(3)), h[1], h[2]]
        }
    };
    for (n, bits) in [14, 11, 25, 16, 4, 14, 24].into_iter().enumerate() {
        let (b, c) = ((n + 1) % 3, (n + 2) % 3);
        h[c] = (h[c] ^ h[b]).wrapping_sub(h[b].rotate_left(bits));
    }
    1 << ((u64::from(h[2]) * u64::from(SLOT_COUNT)) >> 32)
}
