//! What the nodes of a cluster have in common: connections, and a Raft log of decisions.
#![warn(missing_docs, unreachable_pub)]

pub mod consensus; // the Raft log of what administrators have decided: members, cordons, handovers
pub mod peers; // authenticated connections between the nodes
pub mod requests; // what a node can ask of another one
