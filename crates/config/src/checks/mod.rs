//! Checks whether the keys of a file fit together. Single values were already checked when they
//! were read.

pub(crate) mod balancers; // load balancers and their backends
mod health; // health checks of backends and of VIPs
pub(crate) mod nodes; // nodes, and how they decide who has a VIP
pub(crate) mod vips; // VIPs
