//! What works with the keeper, but doesn't run in its process.
#![warn(missing_docs, unreachable_pub)]

pub mod keeper_view; // what the daemon knows about the keeper
mod link; // the daemon's end of the connection

pub use link::{KeeperClient, KeeperLink};
