//! Collects what the other nodes report about themselves.

use crate::context::cluster::Cluster;
use crate::core::address::{Address, AddressInput};
use crate::{Node, settings};
use kube_vip_cluster::consensus::NodeReport;
use kube_vip_config::{ClusterNode, Config};
use kube_vip_holds::NodeId;
use kube_vip_sys::runtime::{self, now};
use std::collections::BTreeMap;

/// Asks all peers for their reports. Of a peer that doesn't answer, it keeps the VIPs.
pub(crate) async fn update_reports(node: &Node) {
    let Some(cluster) = node.cluster() else { return node.services.refresh(node).await };
    let peers: Vec<NodeId> = cluster.network.peers().into_iter().map(|peer| peer.id).collect();
    cluster.reports.borrow_mut().retain(|id, _| peers.contains(id));
    let ask = |id| runtime::spawn(cluster.ask_for_report(id));
    let queries: Vec<_> = peers.iter().map(ask).collect();
    node.services.refresh(node).await;
    let (members, mut holders) = (cluster.consensus.members(), BTreeMap::new());
    for (id, query) in peers.into_iter().zip(queries) {
        let Ok(Some(report)) = query.await else {
            if let Some((old, _)) = cluster.reports.borrow_mut().get_mut(&id) {
                (old.machine, old.settings) = Default::default();
            }
            continue;
        };
        if members.has_vote(&id) && members.others.contains(&node.me) {
            let held = report.addresses.iter().filter_map(|(ip, it)| Some((*ip, it.clone()?.0)));
            holders.extend(held.filter(|(_, holder)| *holder != node.me));
        }
        cluster.reports.borrow_mut().insert(id, (report, now()));
    }
    let reports = cluster.reports.borrow();
    node.services
        .compare_backends(node, &Vec::from_iter(reports.values().map(|(it, _)| &it.machine)));
    // A node without a vote gets no bids, so it only knows the holders from the voters.
    for address in node.inventory().addresses().filter(|_| members.others.contains(&node.me)) {
        let holder = holders.remove(&address);
        let is_news = |known: &Address| !known.is_leased() && known.holder.0 != holder;
        if node.core().address(address).is_some_and(is_news) {
            node.handle_address(address, AddressInput::Holder(holder));
        }
    }
}

/// Returns a line for each peer that may still need this node's file, according to the last
/// reports.
pub(crate) fn list_outdated_peers(node: &Node, cluster: &Cluster) -> Vec<String> {
    let (config, reports) = (node.config(), cluster.reports.borrow());
    let describe = |peer: &ClusterNode| {
        let report = reports.get(&settings::node_id(&peer.id)).map(|(report, _)| report);
        match report.filter(|report| report.machine.connected.is_some()) {
            Some(report) => explain_other_settings(&config, &peer.id, report),
            None => Some(format!(
                "{} doesn't answer. Make sure that it has this file and the same secret",
                peer.id
            )),
        }
    };
    config.remotes.iter().filter_map(describe).collect()
}

/// Returns what to do if a peer runs with other settings than this node.
pub(crate) fn explain_other_settings(
    config: &Config,
    peer: &str,
    report: &NodeReport,
) -> Option<String> {
    let (keys, me) = (config.digest.differences(&report.settings).join(", "), &config.local.id);
    // A file with `localPeer` only fits its own machine.
    let fix = if config.is_shared { "Copy the right one to" } else { "Make the same change on" };
    (!keys.is_empty()).then(|| {
        format!(
            "the files of {peer} and {me} differ in {keys}, or one isn't applied. {fix} the other machine, and run `sudo kube-vip reload` there"
        )
    })
}
