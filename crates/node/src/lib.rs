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

// Decisions.
mod address; // the life of one address on this node
mod core; // all addresses, and what this node offers for them
mod fitness; // why a node can't serve an address, or not well
mod sessions; // this node's voter and candidate
mod settings; // derives the settings of the other parts from the configuration
mod unit_supervisor; // when a systemd unit starts and stops, and whether it works

// Effects.
mod cluster; // the log that the members share, and their reports
mod drill; // tries the ports of an address for `kube-vip drill`
mod driver; // `Node`: passes inputs to the core, and carries out its outputs
mod hooks; // runs the configured programs when an address comes or goes
mod journal; // keeps the history of moves, and passes it on
#[cfg_attr(not(feature = "kubernetes"), path = "kubernetes/disabled.rs")]
mod kubernetes; // Leases, Services, and nodes that find each other
mod log_lines; // what the log says about addresses
mod machine; // this machine's row in the picture of the cluster
mod pair; // the tiebreaker of two nodes
mod spread; // writes to the log which nodes serve an address together
mod stored; // small files in the state directory
mod unit; // runs a systemd unit only where the address is
mod unit_parts; // the other systemd units that belong to one

// The process around the node.
pub mod commands; // `kube-vip handover`, `cordon`, `recover` and others
mod daemon; // starts and stops the node, the balancer and the control socket
pub mod error; // why a node, a command or a reload has failed
mod node_list; // lists the nodes, and checks changes of `nodes`
mod off_parts; // parts that may fail while the others work
mod reload; // applies a changed configuration file on this node
pub mod snapshot; // what `kube-vip status` shows
mod systemd_notifier; // reports the state to systemd

pub use daemon::{DaemonParts, run_daemon};
pub use driver::{Node, NodeParts, ProgramRunner};
pub use kubernetes::services::{allowed_service_vips, saved_service_vips};
pub use settings::{keeper_peers, max_hold_time};
pub use unit::{UnitFacts, inspect_unit, kill_units};
pub use unit_parts::UnitError;
