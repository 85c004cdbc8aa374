//! Nodes find each other through a Secret in the cluster, so that nobody has to list them.
//!
//! ```text
//! data:
//!   secret: the nodes' secret, as in the file of `kube-vip keygen`
//!   founders: n1,n2,n3                       the voters of a new cluster; written once
//!   node.n1: 10.0.0.1:10000 preferred member one for each node, which writes it itself
//! ```
//!
//! The Secret only proposes members. The nodes that vote decide when to change the list that counts
//! (`consensus`). Each node saves what it found, so that it can restart while no API server answers.

mod go_program; // waits until the Go program kube-vip has given up the addresses (pure)
mod node_list; // what the Secret contains, and who writes what (pure)
mod saved; // the last list, for a restart
mod thread; // reads and writes the Secret on a thread of its own

pub use go_program::{CLOSED_BY, GoProgramLeases, LEASE_NAMES, MayBeRunning};
pub use node_list::{FoundNode, FoundNodes};
pub use saved::discard_foreign_state;
pub use thread::{NodesEvent, NodesThreadSettings, start_nodes_thread};
