//! Derives the settings of the other parts from the configuration.

use crate::core::Timings;
use crate::core::address::AddressSettings;
use kube_vip_cluster::consensus::{ConfiguredNodes, VoterChoice};
use kube_vip_cluster::peers::{MemberAddress, PeerNetworkSettings};
use kube_vip_config::{ClusterNode, Config, HolderChoice, TiebreakerChoice, VipConfig};
use kube_vip_holds::{NodeId, RunId, Timing};
use kube_vip_keeper::{HoldSource, MAX_UNFENCED_ADDRESS_LIFETIME, Peers};
use std::collections::BTreeSet;
use std::time::Duration;

/// No peer waits for the end of a single node's hold, so it can be long. That saves wake-ups.
const SINGLE_NODE_LEASE: Duration = Duration::from_secs(3);
/// A Lease in Kubernetes grows up to this while writes are slow.
const GROWN_KUBERNETES_LEASE: Duration = Duration::from_secs(15);
const HEARTBEATS_PER_LEASE: u32 = 5;
/// How long after its deadline the kernel fence may still let a VIP answer.
const REMOVAL_TIME: Duration = Duration::from_millis(10);

/// Returns all nodes of a configuration, starting with this one.
pub(crate) fn all_nodes(config: &Config) -> impl Iterator<Item = &ClusterNode> {
    std::iter::once(&config.local).chain(&config.remotes)
}

/// Returns the id for a name in the configuration, which was checked.
pub(crate) fn node_id(name: &str) -> NodeId {
    NodeId::new(name).unwrap_or_default()
}

/// Returns the nodes that should belong to the cluster.
pub(crate) fn configured_nodes(config: &Config) -> ConfiguredNodes {
    let to_ids = |names: &BTreeSet<String>| names.iter().map(|name| node_id(name)).collect();
    let voter_choice = config.voter_names().map(|names| VoterChoice {
        bootstrap: names.bootstrap,
        published_index: names.published_index,
        absent: to_ids(&names.absent),
        bootstrap_nodes: to_ids(&names.bootstrap_nodes),
        preferred: to_ids(&names.preferred),
    });
    ConfiguredNodes { ids: all_nodes(config).map(|node| node_id(&node.id)).collect(), voter_choice }
}

pub(crate) fn peer_network_settings(config: &Config, run: RunId) -> PeerNetworkSettings {
    let member =
        |node: &ClusterNode| MemberAddress { id: node_id(&node.id), address: node.address };
    PeerNetworkSettings {
        me: node_id(&config.local.id),
        run,
        members: all_nodes(config).map(member).collect(),
        are_members_listed: config.voter_names().is_none(),
        lease: config.lease,
        secrets: config.secrets.clone(),
    }
}

pub(crate) fn address_settings(config: &Config) -> Vec<AddressSettings> {
    let settings = |vip: &VipConfig| {
        let is_service = vip.spread.is_service;
        let place = vip.prefer.0.iter().position(|id| *id == config.local.id);
        AddressSettings {
            address: vip.address,
            source: match config.holder_choice {
                HolderChoice::Lease if is_service => HoldSource::ServicesLease,
                _ if config.has_lease() && !is_service => HoldSource::Lease,
                _ => HoldSource::Sessions,
            },
            has_hooks: vip.hooks.commands().next().is_some(),
            has_unable_hook: !vip.hooks.unable.is_empty(),
            is_service,
            anchor: vip.group,
            preference: place.map_or(0, |place| u8::MAX - place.min(254) as u8),
            needs_partner: config.tiebreaker == TiebreakerChoice::Off,
            patience: config.lease,
        }
    };
    config.vips.iter().map(settings).collect()
}

/// Returns the lease of the holds that end first.
fn shortest_lease(config: &Config) -> Duration {
    match config.holder_choice {
        HolderChoice::SingleNode => SINGLE_NODE_LEASE,
        HolderChoice::Lease => config.kubernetes_lease,
        HolderChoice::ListedNodes | HolderChoice::FoundNodes(_) => config.lease,
    }
}

/// Returns how long a node may hold a VIP after it sent an acknowledged heartbeat. One fifth
/// of the lease allows for clocks that run up to 10 % fast or slow.
fn hold_time(lease: Duration) -> Duration {
    (lease * 4 / 5).saturating_sub(REMOVAL_TIME)
}

/// Returns the timing with and without a kernel fence.
///
/// Without it, the next holder has to wait until the kernel has removed the VIPs of a dead one.
pub(crate) fn timing(config: &Config) -> Timings {
    let lease = shortest_lease(config);
    let heartbeat = lease / HEARTBEATS_PER_LEASE;
    let fenced = Timing { heartbeat, lease, removal_time: REMOVAL_TIME, is_fenced: true };
    let delay = if config.has_cluster() { MAX_UNFENCED_ADDRESS_LIFETIME } else { Duration::ZERO };
    let (lease, removal_time) = (lease + delay * 5 / 4, REMOVAL_TIME + delay);
    Timings { fenced, unfenced: Timing { heartbeat, lease, removal_time, is_fenced: false } }
}

/// Returns the longest lease that a node with this configuration can ask for.
pub(crate) fn longest_lease(config: &Config) -> Duration {
    timing(config).unfenced.lease
}

/// Returns how far ahead the keeper follows a deadline of this node.
pub fn max_hold_time(config: &Config) -> Duration {
    let in_kubernetes =
        config.has_lease().then_some(config.kubernetes_lease.max(GROWN_KUBERNETES_LEASE));
    hold_time(shortest_lease(config).max(in_kubernetes.unwrap_or_default()))
}

/// Returns how late this node can react without losing what it holds.
pub(crate) fn hold_margin(config: &Config) -> Duration {
    let lease = shortest_lease(config);
    hold_time(lease).saturating_sub(lease / HEARTBEATS_PER_LEASE)
}

/// Returns the nodes that get the keeper's exit notice.
pub fn keeper_peers(config: &Config) -> Option<Peers> {
    config.has_cluster().then(|| Peers {
        node_address: config.local.address.ip(),
        max_hold: hold_time(config.lease),
        lock_address: config.lock_address,
        addresses: config.remotes.iter().map(|node| node.address).collect(),
    })
}
