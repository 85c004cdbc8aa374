//! Replaces this folder in the plain program, whose configuration can't ask for Kubernetes.

use crate::daemon::Daemon;
use crate::fitness::Obstacle;
use kube_vip_config::Config;
use std::net::IpAddr;

#[derive(Default)]
pub struct KubernetesState {}

impl Daemon {
    pub fn with_service_addresses(&self, config: &Config) -> Config {
        config.clone()
    }

    pub fn service_obstacles(&self) -> Vec<(IpAddr, Obstacle)> {
        Vec::new()
    }
}

pub mod services {
    use kube_vip_config::{Config, VipConfig};

    /// There are no Services.
    pub fn allowed_service_vips(_: &Config) -> Vec<VipConfig> {
        Vec::new()
    }

    pub use allowed_service_vips as saved_service_vips;
}

pub mod leases {
    use crate::Node;
    use crate::error::{HandoverError, NodeError};
    use kube_vip_config::Config;
    use kube_vip_holds::{HoldInput, NodeId, RunId};
    use kube_vip_keeper::HoldSource;
    use kube_vip_status::LeaseStatus;
    use std::net::IpAddr;

    pub struct Leases;

    impl Leases {
        pub fn new(_: &Config, _: RunId) -> Self {
            Self
        }

        pub fn start(_: &Node, _: &Config) -> Result<(), NodeError> {
            Ok(())
        }

        pub fn could_break_ties(&self, _: &Node) -> bool {
            false
        }

        pub fn handle(&self, _: HoldSource, _: HoldInput) {}

        pub fn first_holder(&self) -> Option<NodeId> {
            None
        }

        pub fn status(&self, _: HoldSource) -> Option<LeaseStatus> {
            None
        }

        pub async fn hand_over(&self, _: &Node, address: IpAddr) -> Result<NodeId, HandoverError> {
            Err(HandoverError::NoHolder(address))
        }

        pub async fn wait_for_release(&self, _: &Node) {}
    }
}
