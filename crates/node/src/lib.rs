//! One running node: connects all other parts.
//!
//! ```text
//! peers, keeper, checks,        ┌─ Core (pure) ───────────┐          peers, keeper, balancer,
//! log, timers ──────── Input ─▶ │ Sessions ◀─▶ VIP, … │ ─ Output ─▶ hooks, disk, log
//!                               └─────────────────────────┘
//! ```
//!
//! Each module only uses those in the rows below its own:
//!
//! | modules | what they are |
//! |---|---|
//! | `daemon` | the process: signals, commands, reloads, systemd |
//! | `driver` | turns events into the core's inputs, and carries out its outputs |
//! | `report` | reads all features, for `status` and the log |
//! | `node` | puts the features together |
//! | `hooks`, `pair`, `spread`, `leases`, … | the features. Each only sees the context |
//! | `context`, `settings` | the configuration, the peers and the keeper |
//! | `core` | all decisions about VIPs. Pure |
#![warn(unreachable_pub)]
// Without that feature, nothing produces the inputs that come from Kubernetes.
#![cfg_attr(not(feature = "kubernetes"), allow(dead_code))]

mod components; // restarts components that have failed
mod context;
mod core;
mod daemon;
mod drill; // tries the ports of a VIP for `kube-vip drill`
mod driver;
pub mod error; // why a node, a command or a reload has failed
mod history; // records moves, and passes them on
mod hooks; // runs programs when a VIP comes or goes
#[cfg_attr(not(feature = "kubernetes"), path = "leases/disabled.rs")]
mod leases; // holds that are based on Kubernetes Leases
mod node;
mod pair; // the tiebreaker of two nodes
pub mod report;
mod services; // results of health checks
mod settings;
mod spread; // which nodes serve a VIP together
mod stored; // small files in the state directory

pub use context::{Context, NodeParts, ProgramRunner};
pub use daemon::kubernetes::services::{allowed_service_vips, saved_service_vips};
pub use daemon::{DaemonParts, commands, run_daemon};
pub use node::Node;
pub use settings::{keeper_peers, max_hold_time};
