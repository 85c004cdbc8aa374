//! Nodes find each other through a Secret in the cluster, so that nobody has to list them.
//!
//! ```text
//! data:
//!   secret: the nodes' secret, as in the file of `kube-vip sample secret`
//!   bootstrap: 5be3a1c09f7d2e46               a random number for the Raft log that the nodes share
//!   voters: 12 n1,n2,n3                      a copy of its voters, with the index of their entry
//!   node.n1: 10.0.0.1:10000 node=n1 member   one for each node, which writes it itself
//! ```
//!
//! The Secret only proposes members. The nodes that vote decide when to change the list that counts
//! (`consensus`). Each node saves what it found, so that it can restart while no API server answers.
//! If no quorum of the voters can return, the others bootstrap the cluster again (`writer`).

mod node_list; // what the Secret contains (pure)
mod saved; // the last list, for a restart
mod thread; // reads and writes the Secret on a thread of its own
mod writer; // what a node writes into the Secret, and when (pure)

pub use node_list::{FoundNode, FoundNodes, LogState, Voters};
pub use thread::{NodesEvent, NodesInput, NodesThreadSettings, start_nodes_thread};
pub use writer::{Fresh, NextWrite, OwnLog, SecretWriter};
