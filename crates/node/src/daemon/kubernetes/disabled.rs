//! Replaces this folder in the plain program, whose configuration can't ask for Kubernetes.

use crate::core::fitness::Obstacle;
use crate::daemon::Daemon;
use kube_vip_config::Config;
use std::net::IpAddr;

#[derive(Default)]
pub(crate) struct KubernetesState {}

impl Daemon {
    pub(crate) fn with_service_addresses(&self, config: &Config) -> Config {
        config.clone()
    }

    pub(crate) fn service_obstacles(&self) -> Vec<(IpAddr, Obstacle)> {
        Vec::new()
    }
}

pub(crate) mod services {
    use kube_vip_config::{Config, VipConfig};

    /// There are no Services.
    pub fn allowed_service_vips(_: &Config) -> Vec<VipConfig> {
        Vec::new()
    }

    pub use allowed_service_vips as saved_service_vips;
}
