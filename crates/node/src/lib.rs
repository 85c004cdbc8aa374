//! One running node: connects all other parts.
//!
//! ```text
//! peers, keeper, checks,        ┌─ Core (pure) ───────────┐          peers, keeper, balancer,
//! Raft log, timers ─── Input ─▶ │ Sessions ◀─▶ VIP, …     │ ─ Output ─▶ hooks, disk, log lines
//!                               └─────────────────────────┘
//! ```
//!
//! Each module only uses those in the rows below its own:
//!
//! | modules | what they are |
//! |---|---|
//! | `kubernetes` | only in the larger binary. The others know it as an [`Extension`] |
//! | `daemon` | the process: signals, commands, reloads, systemd |
//! | `driver` | turns events into the core's inputs, and carries out its outputs |
//! | `report` | reads all features, for `status` and log lines |
//! | `node` | puts the features together |
//! | `hooks`, `pair`, `spread`, … | the features. Each is pure, or only sees the context |
//! | `context`, `inventory`, `settings` | the file, the VIPs, the peers and the keeper |
//! | `core` | all decisions about VIPs. Pure |
#![warn(missing_docs, unreachable_pub)]

mod backend_commands; // `cordon --backend` and `uncordon --backend`
mod clients; // lets a new holder tickle the clients of the last one
mod context;
mod cordons; // the backends that are taken out, on all nodes
mod core;
mod daemon;
mod drill; // tries the ports of a VIP for `kube-vip drill`
mod driver;
pub mod error; // why a node, a command or a reload has failed
mod extension; // all that the other modules know of Kubernetes
mod health; // results of health checks, and the state of the backends
mod history; // records moves, and passes them on
mod hooks; // which programs run when a VIP comes or goes
mod inventory; // the nodes and VIPs that this node works with
#[cfg(feature = "kubernetes")]
pub mod kubernetes; // Leases, Services, and nodes that find each other
mod node;
mod outages; // notices when what runs behind a held VIP fails
mod pair; // the tiebreaker of two nodes
pub mod report;
mod settings;
mod spread; // which nodes serve a VIP together
mod stored; // small files in the state directory

pub use context::{Context, NodeParts, ProgramRunner};
pub use daemon::{Daemon, DaemonParts, commands, node_change, run_daemon};
pub use extension::{Extension, LeaseReport, Step, VipList};
pub use inventory::{Inventory, Origin, Vip, Voters};
pub use node::Node;
pub use settings::{keeper_config, keeper_vip};
