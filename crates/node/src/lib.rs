//! One running node: connects all other parts.
//!
//! ```text
//! peers: heartbeats, promises ─▶ ┌────────────────┐ ─▶ keeper: adds and removes addresses
//! keeper: reports ─────────────▶ │ Node, NodeCore │ ─▶ balancer: serves clients, resets them
//! commands, reload, timers ────▶ └────────────────┘ ─▶ peers, promise file, hooks, log
//! ```
//!
//! The path of a heartbeat: `event_loop` receives it from `peers`, `core` passes it to the rules in
//! `hold` and their decision to `address`, and `event_loop` sends the order to the keeper.

mod address; // one address on this node: when to add, serve and release it
mod assignments; // on raft's leader: writes to the log which node should have which address
mod cluster; // the connections to the peers and the log that they share
mod commands; // `kube-vip handover`, `cordon`, `recover` and others
mod config_trial; // applies a configuration from the log, or returns to the previous one
mod conflict_check; // whether a machine outside the cluster uses an address
mod core; // what a node decides about its addresses
mod daemon; // the process: starts and stops the node, the balancer and the control socket
mod event_log; // log lines about addresses and holds
mod event_loop; // `Node`: passes events to the core and carries out its actions
mod fencing_token; // a number for each holder, so that storage can refuse an earlier one
#[cfg(feature = "kubernetes")]
mod found_nodes; // nodes that find each other through a Kubernetes cluster
mod hooks; // runs the configured programs when an address comes or goes
#[cfg(feature = "kubernetes")]
mod kubernetes_leases; // holds that are based on Leases of a Kubernetes cluster
mod last_held; // remembers when there was a holder, to know the length of a power cut
mod node_list; // `kube-vip node`: lists the nodes and checks changes of the list
mod off_parts; // parts that may fail while the others work
mod promise_file; // promises that have to survive a restart
mod reload; // applies a changed configuration file on this node
#[cfg(feature = "kubernetes")]
mod service_addresses; // addresses of Kubernetes Services
mod settings; // derives the settings of the other parts from the configuration
mod shared_config; // `kube-vip reload`: applies a changed configuration file on all nodes
mod single_node; // holds of a node without a cluster
mod spread; // writes to the log which nodes serve an address together
mod status_snapshot; // what `kube-vip status` shows
mod systemd_notifier; // reports the state to systemd
mod unit; // runs a systemd unit only where the address is
mod unit_parts; // the other systemd units that belong to one

pub use daemon::{DaemonParts, run_daemon};
pub use event_loop::{Node, NodeParts, ProgramRunner};
pub use promise_file::PromiseFile;
#[cfg(feature = "kubernetes")]
pub use service_addresses::{allowed_service_vips, saved_service_vips};
pub use settings::{max_hold_time, max_promise, release_notice_settings};
pub use unit::kill_units;
