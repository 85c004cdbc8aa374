//! The keys of the configuration file. Each has one row, from which come its parser, its flag,
//! `kube-vip sample config` and `docs/configuration.md`.

pub(crate) mod balancer; // keys of load balancers
pub(crate) mod check; // keys of `follow` and `healthCheck`
pub(crate) mod file; // all other keys
pub(crate) mod hosts; // parses addresses and host names
pub(crate) mod key; // a key, and the types of values
pub mod limits; // the allowed numbers and durations
#[cfg(test)]
mod reference; // writes docs/configuration.md
pub(crate) mod section; // reads maps of keys
pub(crate) mod validators; // checks names and paths
