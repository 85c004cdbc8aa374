//! Which node serves which clients, if all nodes serve a VIP together. No I/O.
//!
//! A hash of the client's address chooses a slot, and each slot has an owner. The holder of the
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

mod jhash; // the kernel's hash of a client's address
mod plan; // what a node has to write to the Raft log
mod table; // the slots in the Raft log, and how they change

pub use plan::{BusySlots, Contact, ProbeHistory, VipFacts};
pub use table::{MAX_SERVERS, Server, SlotChange, SlotTable, SpreadChange, SpreadState};

use serde::{Deserialize, Serialize};
use std::fmt;
use std::net::IpAddr;
use std::time::Duration;

/// Number of slots of a VIP. It divides evenly among up to six nodes.
pub const SLOT_COUNT: u32 = 60;
/// Maximum number of VIPs that all nodes serve. Each one makes all packets a little slower.
pub const MAX_SPREAD_VIPS: usize = 32;
/// Maximum number of ports of one VIP that all nodes serve.
pub const MAX_SPREAD_PORTS: usize = 16;
/// The longest time that a node waits for its connections when it drains.
pub const MAX_DRAIN_TIMEOUT: Duration = Duration::from_hours(1);
/// The seed of the hash. All nodes use this one, so that they agree about the slot of a client.
pub const HASH_SEED: u32 = 0x6b76;

/// Some slots, one bit for each.
pub type Slots = u64;
/// The set of all [`SLOT_COUNT`] slots.
pub const ALL_SLOTS: Slots = (1 << SLOT_COUNT) - 1;

/// A port of `spread` or `redirect`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub struct SpreadPort {
    /// The number that clients connect to.
    pub port: u16,
    /// False for TCP.
    pub is_udp: bool,
}

impl SpreadPort {
    /// Parses `443`, `443/tcp` or `53/udp`.
    pub fn parse(text: &str) -> Option<Self> {
        let (number, protocol) = text.split_once('/').unwrap_or((text, "tcp"));
        let port = number.parse().ok().filter(|port| *port > 0)?;
        match protocol {
            "tcp" => Some(Self { port, is_udp: false }),
            "udp" => Some(Self { port, is_udp: true }),
            _ => None,
        }
    }
}

/// Writes the port as in the configuration.
impl fmt::Display for SpreadPort {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{}", self.port, if self.is_udp { "/udp" } else { "" })
    }
}

/// Returns the set that contains only the slot of a client, as the kernel computes it.
pub fn slot_of(client: IpAddr) -> Slots {
    let hash = jhash::hash_address(client, HASH_SEED);

    // The kernel's `reciprocal_scale` maps the range of the hash to that of the slots.
    let slot = (u64::from(hash) * u64::from(SLOT_COUNT)) >> u32::BITS;
    1 << slot
}
