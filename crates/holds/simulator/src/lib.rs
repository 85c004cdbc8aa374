//! Three ways to test the protocol. Each finds mistakes that the other two miss.
//!
//! - [`chaos`] injects random faults into a [`World`], and then expects the best holders.
//!   [`pair`] does the same with two machines and a router.
//! - [`explore`] visits every state of a very small system.
//! - The scenes in `../tests` arrange races, and events that must not move a VIP.
//!
//! `../tests/rules.toml` says which of them finds the absence of each rule.

pub mod chaos;
pub mod explore;
pub mod pair;
mod random;
pub mod trials;
mod world;

pub use random::Random;
pub use world::*;
