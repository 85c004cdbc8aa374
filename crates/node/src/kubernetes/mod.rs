//! What a node does in a Kubernetes cluster. Each entry checks
//! [`ENABLED`](kube_vip_kubernetes::ENABLED), so that none of this is in the plain program.

pub mod found_nodes; // nodes that find each other through a Secret
pub mod leases; // holds that are based on Leases
pub mod services; // addresses of Services
