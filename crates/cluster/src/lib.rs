//! What the nodes of a cluster have in common: connections, a log of decisions, and a history.
#![warn(unreachable_pub)]

pub mod consensus; // the log of what administrators have decided: members, cordons, handovers
pub mod history; // the last moves, which the nodes pass on to each other (pure)
pub mod peers; // authenticated connections between the nodes
