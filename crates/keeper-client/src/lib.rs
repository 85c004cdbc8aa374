//! What works with the keeper, but doesn't run in its process.
#![warn(unreachable_pub)]

pub mod keeper_view; // what the daemon knows about the keeper
mod link; // the daemon's end of the connection
mod probe; // finds other hosts with a VIP
mod router; // finds the router of a pair

pub use link::{KeeperClient, KeeperLink};
pub use probe::{OwnerProbe, describe_conflict, is_address_present};
pub use router::{list_default_routers, locate_router, try_router};
