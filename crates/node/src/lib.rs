//! One running node: connects all other parts.
//!
//! ```text
//! peers, keeper, checks,        ┌─ Core (pure) ───────────┐          peers, keeper, balancer,
//! log, timers ──────── Input ─▶ │ Sessions ◀─▶ Address, … │ ─ Output ─▶ hooks, disk, log
//!                               └─────────────────────────┘
//! ```
//!
//! [`Node`] is the driver of that. What is a sequence rather than a state, such as a reload, a
//! command or the life of a unit, is an async function that sends inputs and waits for changes.

// Without that feature, nothing produces the inputs that come from Kubernetes.
#![cfg_attr(not(feature = "kubernetes"), allow(dead_code))]

mod cluster;
mod components;
mod core;
mod daemon;
mod drill;
mod driver;
pub mod error;
mod history;
mod hooks;
#[cfg_attr(not(feature = "kubernetes"), path = "leases/disabled.rs")]
mod leases;
mod pair;
pub mod report;
mod settings;
mod spread;
mod stored;
mod unit;

pub use daemon::kubernetes::services::{allowed_service_vips, saved_service_vips};
pub use daemon::{DaemonParts, commands, run_daemon};
pub use driver::{Node, NodeParts, ProgramRunner};
pub use settings::{keeper_peers, max_hold_time};
pub use unit::{UnitError, UnitFacts, inspect_unit, kill_units};
