//! Nodes that aren't in the file, because they find each other through a Kubernetes cluster.

use super::types::{ClusterNode, Config, HolderChoice, VoterNames};
use kube_vip_kubernetes::nodes::FoundNodes;
use kube_vip_kubernetes::services::parse_ranges;
use kube_vip_sys::host;
use std::collections::BTreeSet;
use std::net::IpAddr;

impl Config {
    /// Replaces the nodes, except this one, and their secret.
    pub fn set_found_nodes(&mut self, found: &FoundNodes) {
        let others = found.nodes.iter().filter(|(id, _)| **id != self.local.id);
        self.remotes = others
            .map(|(id, node)| ClusterNode { id: id.clone(), address: node.address, witness: false })
            .collect();
        self.secrets.clone_from(&found.secrets);
        let is_preferred = |id: &&String| found.nodes[*id].is_preferred;
        // A member that lost its disk must not found a second cluster.
        let is_member = found.nodes.get(&self.local.id).is_some_and(|own| own.is_member);
        self.holder_choice = HolderChoice::FoundNodes(VoterNames {
            founders: if is_member { BTreeSet::new() } else { found.founders.clone() },
            preferred: found.nodes.keys().filter(is_preferred).cloned().collect(),
        });
    }

    /// Uses what the nodes found before this one was restarted. Chooses this node's own address.
    pub(super) fn find_nodes(&mut self) {
        let found = FoundNodes::read(&self.state_dir);
        self.set_found_nodes(&found);
        let last = found.nodes.get(&self.local.id).map(|node| node.address.ip());
        let pool = parse_ranges(self.services.as_deref()).into_iter().find(|r| !r.requested_only);
        let vip = self.vips.first().map(|vip| vip.address).or(pool.map(|range| range.first));
        if let Some(address) = find_own_address(vip, last) {
            self.local.address.set_ip(address);
        }
    }
}

/// Returns the address at which the other nodes reach this one: the last one if the machine still
/// has it, or the one in the network of the shared address, or the one for the default route.
fn find_own_address(vip: Option<IpAddr>, last: Option<IpAddr>) -> Option<IpAddr> {
    last.filter(|last| host::list_addresses().contains(last))
        .or_else(|| Some(host::find_interface_for(vip?)?.1))
        .or_else(host::default_route_address)
}
