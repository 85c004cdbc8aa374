//! Nodes that aren't in the file, because they find each other through a Kubernetes cluster.

use super::types::{ClusterNode, Config, HolderChoice, VoterNames};
use kube_vip_kubernetes::nodes::FoundNodes;
use kube_vip_kubernetes::services::parse_ranges;
use kube_vip_sys::host;

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

impl Config {
    /// Replaces the nodes, except this one, and their secret. A node that takes no part has neither.
    pub fn set_found_nodes(&mut self, found: &FoundNodes) {
        let nothing = FoundNodes::default();
        let found = if found.takes_part(&self.local.id) { found } else { &nothing };
        let others = found.nodes.iter().filter(|(id, _)| **id != self.local.id);
        self.remotes = others
            .map(|(id, node)| ClusterNode { id: id.clone(), address: node.address, witness: false })
            .collect();
        self.secrets.clone_from(&found.secrets);
        let is_preferred = |id: &&String| found.nodes[*id].is_preferred;
        self.holder_choice = HolderChoice::FoundNodes(VoterNames {
            bootstrap: found.bootstrap,
            published_index: found.voters.index,
            absent: found.nodes.keys().filter(|id| !found.can_vote(id)).cloned().collect(),
            bootstrap_nodes: found.bootstrap_nodes_for(&self.local.id),
            preferred: found.nodes.keys().filter(is_preferred).cloned().collect(),
        });
    }

    /// Returns this machine's API server, if it is the health check of the VIPs. It is at the machine's
    /// node address, because workers may have a proxy at 127.0.0.1.
    pub fn own_api_server(&self) -> Option<SocketAddr> {
        let own = find_node_address(self.vips.first().map(|vip| vip.address), None);
        Some((own.unwrap_or(Ipv4Addr::LOCALHOST.into()), self.api_server_port?).into())
    }

    /// Uses what the nodes found before this one was restarted. Chooses this node's address.
    pub(super) fn find_nodes(&mut self) {
        let found = FoundNodes::read(&self.state_dir);
        self.set_found_nodes(&found);
        let last = found.nodes.get(&self.local.id).map(|node| node.address.ip());
        let pool = parse_ranges(self.services.as_deref()).into_iter().find(|r| !r.requested_only);
        let vip = self.vips.first().map(|vip| vip.address).or(pool.map(|range| range.first));
        if let Some(address) = find_node_address(vip, last) {
            self.local.address.set_ip(address);
        }
    }
}

/// Returns the address at which the other nodes reach this one: the last one if the machine still
/// has it, or the one in the network of the VIP, or the one for the default route.
fn find_node_address(vip: Option<IpAddr>, last: Option<IpAddr>) -> Option<IpAddr> {
    last.filter(|last| host::list_addresses().contains(last))
        .or_else(|| Some(host::find_interface_for(vip?)?.1))
        .or_else(host::default_route_address)
}
