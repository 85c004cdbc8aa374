//! The keys of the configuration file. Each has one row, from which its parser, help and
//! documentation are made.

pub(crate) mod balancer; // keys of load balancers
pub(crate) mod check; // keys of `follow` and `healthCheck`
pub(crate) mod file; // all other keys
pub(crate) mod hosts; // parses addresses and host names
pub(crate) mod key; // describes a key
#[cfg(test)]
mod reference; // writes docs/configuration.md
pub(crate) mod section; // reads maps of keys, and lists of them
pub(crate) mod validators; // checks durations, names and paths
pub(crate) mod values; // parses each type of value
