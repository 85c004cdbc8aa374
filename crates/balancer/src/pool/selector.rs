//! Which backends the argument of `--backend` stands for on this node.

use super::PoolBackend;
use super::merge::{ResolvedHosts, find_machine};
use kube_vip_common::backend_name::BackendName;
use kube_vip_config::BackendTarget;
use std::net::IpAddr;

/// A name with its addresses. A host name also selects the backends that are listed by those.
#[derive(Debug)]
pub(crate) struct BackendSelector {
    pub name: BackendName,
    addresses: Vec<IpAddr>,
}

impl BackendSelector {
    pub(crate) fn new(
        name: &BackendName,
        hosts: &ResolvedHosts,
        node_address: Option<IpAddr>,
    ) -> Self {
        let mut addresses = Vec::from_iter(name.host.parse());
        if let Some(Ok(ips)) = hosts.get(&name.host) {
            addresses.extend(ips.iter().map(|ip| find_machine(&name.host, *ip, node_address)));
        }
        Self { name: name.clone(), addresses }
    }

    pub(crate) fn matches(&self, backend: &PoolBackend) -> bool {
        // Not by its `address`: 127.0.1.1 is another machine on each node.
        let has_address = self.addresses.contains(&backend.machine);
        (has_address && self.has_port_of(&backend.target))
            || self.matches_host_name(&backend.target)
    }

    pub(crate) fn matches_host_name(&self, target: &BackendTarget) -> bool {
        target.host() == Some(&self.name.host) && self.has_port_of(target)
    }

    fn has_port_of(&self, target: &BackendTarget) -> bool {
        self.name.port.is_none_or(|port| port == target.port())
    }
}
