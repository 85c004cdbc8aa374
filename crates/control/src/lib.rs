//! How people and programs talk to a running node.
#![warn(missing_docs, unreachable_pub)]

pub mod page; // the status page
pub mod protocol; // messages on the control socket
pub mod socket; // the control socket, for `kube-vip status` and other commands
