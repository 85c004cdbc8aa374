//! `kube-vip`: a few machines share IP addresses, each of which is always on exactly one of them,
//! and balance the TCP and UDP traffic that arrives there.
//!
//! This package is only the command line. The parts are in `crates/`, and each uses only those
//! below it:
//!
//! | crate | what it does |
//! |---|---|
//! | `node` | one running node: connects all other parts |
//! | `cluster` | connections between the nodes, and the log of what an administrator decided |
//! | `keeper-client` | the daemon's end of the link to the keeper, and checks of the network |
//! | `keeper` | the privileged process that adds addresses, and removes them at their deadline |
//! | `balancer` | accepts connections and datagrams, picks a backend and forwards |
//! | `status` | shows the state of a node as a table, JSON, metrics and a web page |
//! | `config` | reads and checks the configuration, and whether this machine can run it |
//! | `kubernetes` | holders elected by a Lease, and addresses for Services |
//! | `sys` | system calls, the event loop and child processes; the only crate with `unsafe` |
//! | `common` | formats and small decisions that several parts share |
//! | `holds` | why an address has at most one holder: sessions, bids and grants. Begin here |
//!
//! Decisions are pure: they take facts and the time, and return what to do. Effects are thin.

pub mod cli;
