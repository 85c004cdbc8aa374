//! A deterministic simulator for whole nodes. It runs the product's own code (openraft, sessions,
//! peer connections, the keeper's decisions) with a virtual clock, an in-memory network, disks that
//! lose data that wasn't synced, and simulated kernels. Everything follows from one seed, so a
//! failure can be repeated exactly.
//!
//! ```text
//! world ── event queue (hub) ─┬▶ net ─▶ daemon (executor, env) ─▶ keeper ─▶ kernel ─▶ which node answers?
//!   ▲                         └▶ faults, single events                                     │
//!   └── check: the rules, after every step ◀───────────────────────────────────────────────┘
//! ```
//!
//! A world repeats these phases ([`phases`]):
//! - many faults at once, after which every address must get a holder again,
//! - a quiet time in which no address may move, and
//! - single events, each of which may only affect the addresses that it concerns.
//!
//! `rules.toml` lists rules of the product whose absence these checks notice. The protocol alone has
//! another simulator, in crates/holds.
#![allow(missing_docs, dead_code)]

pub mod calls; // this program's `write`, `fsync` and date
pub mod check; // the rules
pub mod clock; // true time and the nodes' clocks
pub mod daemon; // a daemon process
pub mod disk; // slow jobs, power cuts, full and damaged disks
pub mod env; // runtime of a daemon
pub mod faults; // what goes wrong, and when
pub mod host; // a machine
pub mod hub; // shared by all parts: time, event queue, record
pub mod keeper; // a keeper process
pub mod kernel; // addresses, lifetimes, fence, link
pub mod net; // delivers, delays and loses packets
pub mod phases; // faults, quiet times, single events
pub mod pipe; // connection between daemon and keeper
pub mod processes; // start, run, stop and kill processes
pub mod rng; // random numbers
pub mod run; // many worlds, on all cores
pub mod setup; // the properties of a world
pub mod sockets; // a daemon's ends of its connections
pub mod world; // a world and its main loop
