//! Gives VIPs to Services of type LoadBalancer.
//!
//! The nodes hold the VIPs of these Services, and one node chooses them.

mod address_pools; // ranges and permissions for namespaces
mod allocation; // decides which Service gets which VIP (pure)
pub mod controller; // watches Services and writes their VIPs, on its own thread
mod local_pods; // which Services have a ready Pod here
pub(crate) mod machines; // the fields of Nodes that kube-vip uses
mod networks; // addresses in the networks of this machine
mod refusal; // why a Service doesn't get a VIP
mod service; // the fields of a Service that kube-vip uses
mod updates; // writes to Services, and texts for their owners

pub use address_pools::AddressPools;
pub(crate) use allocation::plan_allocation;
pub use allocation::{
    AllocationPlan, LastChoice, MAX_SERVICE_VIPS, ServiceInventory, ServiceLimit, ServiceUpdate,
    ServiceVip, ServiceVips,
};
pub use local_pods::{EndpointSlice, LocalPods};
pub use networks::allowed_pools;
pub use refusal::Refusal;
pub use service::{IpFamily, KubernetesService};
