//! `kube-vip`: a highly available virtual IP (VIP) and load balancer. At most one node holds each VIP.
//!
//! This package is only the command line. The parts are in `crates/`, and each uses only those
//! below it:
//!
//! | crate | what it does |
//! |---|---|
//! | `import` | a binary of its own, which converts files of keepalived, HAProxy and nginx |
//! | `node` | one running node: connects all other parts |
//! | `control` | the control socket and the status page |
//! | `cluster` | connections between the nodes, and the Raft log |
//! | `preflight` | whether this machine and its network can run a configuration |
//! | `keeper-client` | the daemon's end of the link to the keeper |
//! | `keeper` | the privileged process that adds VIPs, and removes them at their deadline |
//! | `balancer` | the load balancer and all health checks |
//! | `kubernetes` | holders elected by a Lease, and VIPs for Services |
//! | `config` | reads and checks the file |
//! | `status` | the state of the cluster, as a table, JSON and metrics |
//! | `sys` | system calls, the event loop and child processes; the only crate with `unsafe` |
//! | `common`, `spread` | shared formats; which node serves which clients |
//! | `holds` | why there is no split brain: sessions, bids and grants. Begin here |
//!
//! Decisions are pure: they take facts and the time, and return what to do. Effects are thin.
#![warn(missing_docs, unreachable_pub)]

pub mod cli;
