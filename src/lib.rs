//! `kube-vip`: a few machines share IP addresses, each of which is always on exactly one of them,
//! and balance the TCP and UDP traffic that arrives there.
//!
//! ```text
//! config.yaml ─▶ config ─▶ node ─┬▶ hold ◀── heartbeats ── peers ◀─▶ other nodes
//!                                │   │ may have the         │ which node should
//!                                │   ▼ address until …      ▼ have which address
//!                                ├▶ keeper (own process)   consensus (raft log)
//!                                ├▶ balancer (own thread) ──▶ backends
//!                                └▶ status ◀── commands, browsers, Prometheus
//! ```
//!
//! Four ideas carry the design:
//! - The members agree where each address should be (`consensus`).
//! - Promises of a majority ensure that only one node has it (`hold`).
//! - The keeper removes it when the permission ends (`keeper`).
//! - The balancer forwards connections and datagrams (`balancer`).
//!
//! Decisions are pure: they take facts and the time, and return actions. Effects are thin. Modules
//! import each other in one direction only.

pub mod balancer; // accepts connections, picks a backend and forwards
pub mod cli; // one file per command
pub mod config; // reads and checks config.yaml
pub mod consensus; // the log that all members share: members, assignments, configuration
pub mod encoding; // the format of messages and files, in which unknown fields can be skipped (pure)
mod faults; // breaks rules on purpose, to test the simulators
pub mod hold; // the rules that allow only one holder of each address (pure)
mod ip_network; // networks in CIDR notation
pub mod keeper; // the privileged process that adds, announces and removes addresses
#[cfg(feature = "kubernetes")]
pub mod kubernetes; // holders elected by a Lease, and addresses for Services
pub mod lan; // whether the nodes hear each other in the networks of the addresses (pure)
pub mod log_once; // limits repeated log lines
pub mod node; // one running node: connects all other parts
pub mod peers; // authenticated connections between the nodes
pub mod preflight; // checks whether this machine can run a configuration
pub mod programs; // runs hooks and the programs of health checks
pub mod random; // pseudo-random numbers and bit mixing
pub mod reactor; // waits for sockets and timers of a thread
pub mod runtime; // clock, timers and tasks; the simulator replaces them
pub mod secret; // the secret that the nodes of a cluster share
pub mod spread; // which node serves which clients, if all nodes serve an address (pure)
pub mod status; // shows a node's state as a table, JSON, metrics and a web page
pub mod sys; // safe wrappers of system calls; the only module with `unsafe`
mod text; // formats text for people: suggestions for typos, shortened lists
mod url; // splits http and https URLs
mod yaml; // parses YAML into a tree that knows each line
