//! The keeper: a small privileged process that adds, renews, announces and removes addresses, each
//! only until the deadline of its [source](HoldSource).
//!
//! ```text
//! daemon ── KeeperOrder ──▶ link ─▶ process ─▶ decisions (pure, one for each address)
//!   │    ◀─ KeeperReport ──     ▲     │ ▲          │
//!   │                           │     │ └──────────┘ KeeperAction
//!   └─ deadlines ─▶ deadline_thread   ├─▶ kernel: address, fence, frames
//!                     └─▶ fence timer └─▶ peers: exit notice (UDP)
//! ```
//!
//! Three mechanisms remove an address, the fastest first:
//! 1. The keeper removes it at the deadline, or when the daemon ends. This takes milliseconds.
//!    In the second case, the peers are notified.
//! 2. The kernel fence, an nf_tables element with a timeout, blocks it even if all processes are
//!    dead or frozen. It is exact to one tick of the kernel.
//! 3. The lifetime of the address itself ends ([`MAX_ADDRESS_LIFETIME`]).
//!
//! Every hold that was ordered ends with a [`KeeperReport::Removed`], and never begins
//! again. The keeper reads the configuration file itself, so the daemon can't add other addresses.
//! Both processes use CLOCK_BOOTTIME.

mod cleanup; // removes what earlier runs left
mod connection_resets; // resets connections if the kernel can't close them
pub mod connections; // closes the connections to an address before it moves
mod conntrack; // finds the address that a client used
mod deadline_thread; // follows the deadlines and renews the fence
pub mod decisions; // what to do about deadlines and addresses (pure)
mod error;
pub mod fence; // nf_tables rules that block an address after its deadline
pub mod frames; // ARP and neighbour discovery
mod hello; // the message by which nodes find each other in a network
mod host_addresses; // lists and changes this host's addresses
pub mod keeper_view; // what the daemon knows about the keeper
pub mod link; // connects daemon and keeper
mod locks; // one keeper for each address
mod messages; // orders and reports
pub mod netlink; // requests to the kernel
mod ownership; // which addresses are ours (pure)
mod probe; // finds other hosts with an address
pub mod process; // the keeper's process and its loop
pub mod route_messages; // netlink messages about addresses
pub mod shared_deadlines; // the deadlines in shared memory
mod spread_check; // whether all nodes could serve an address
mod spread_thread; // rules and probes for addresses that all nodes serve

pub use cleanup::{FenceCleanup, FoundAddress, remove_leftovers};
pub use decisions::{MAX_ADDRESS_LIFETIME, MAX_UNFENCED_ADDRESS_LIFETIME};
pub use error::{KeeperOpenError, KeeperOpenErrorKind};
pub use hello::LanHello;
pub use host_addresses::is_address_present;
pub use link::{KeeperClient, KeeperLink, KeeperLinkEnd};
pub use locks::lock_address;
pub use messages::{
    FromKeeper, HoldId, HoldSource, KeeperOrder, KeeperReloadError, KeeperReport, KernelTask,
    RefusalReason, RemovalReason, ToKeeper,
};
pub use ownership::InterfaceAddress;
pub use probe::{OwnerProbe, describe_conflict};
pub use process::{
    DaemonProcess, ExitNoticeConfig, Keeper, KeeperConfig, KeeperConfigReader, ReloadedKeeperConfig,
};
pub use spread_check::check_spread;
pub use spread_thread::{
    SpreadOrders, SpreadReport, describe_spread_refusal, receive_spread_message,
    send_spread_message,
};

/// Maximum number of addresses that one node bids for.
pub const MAX_NODE_ADDRESSES: usize = 4096;
/// Maximum number of addresses that one keeper has: those of the configuration, and those of
/// Kubernetes Services.
pub const MAX_KEEPER_ADDRESSES: usize = 256 + MAX_NODE_ADDRESSES;
