//! For nodes of a Kubernetes cluster: a Lease decides which node holds the VIPs, and Services
//! of type LoadBalancer get VIPs.
#![cfg(feature = "enabled")] // see Cargo.toml
#![warn(missing_docs, unreachable_pub)]

pub mod address_use; // what depends on an address of this machine
pub mod api; // a client of the API server
pub mod lease; // decides with a Lease which node is the holder
pub mod nodes; // nodes find each other through a Secret
pub mod services; // gives VIPs to Services of type LoadBalancer
