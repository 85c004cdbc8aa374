//! Simulations of this crate's decisions, and its client against a small server. The tests with a real
//! API server are in the workspace's `tests/net`.

mod bootstrap; // nodes that come and go, with outdated views of the Secret
mod kube; // the client
mod lease; // candidates for a Lease under random faults
