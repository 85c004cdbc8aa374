//! Derives the settings of the other parts from the configuration.

use super::address::{AddressHook, AddressSettings};
use super::promise_file;
use super::single_node::{SINGLE_NODE_HOLD_TIME, SINGLE_NODE_RENEW_INTERVAL};
use kube_vip_config::{ClusterNode, Config, HolderChoice, LeaseTiming, VipConfig};
use kube_vip_cluster::consensus::{ConfiguredNodes, VoterChoice};
use kube_vip_holds::faults::{HoldFault, has_fault};
use kube_vip_holds::release_proof::ReleaseKey;
use kube_vip_holds::{AddressPreference, HoldLimits, HoldSettings, NodeId, hold_duration};
use kube_vip_keeper::{MAX_UNFENCED_ADDRESS_LIFETIME, ReleaseSenderConfig};
use kube_vip_cluster::peers::{MemberAddress, PeerNetworkSettings};
use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

/// How much time between two heartbeats each address of a Service needs.
const HEARTBEAT_PER_ADDRESS: Duration = Duration::from_micros(50);

/// Returns all nodes of a configuration, starting with this one.
pub fn all_nodes(config: &Config) -> impl Iterator<Item = &ClusterNode> {
    std::iter::once(&config.local).chain(&config.remotes)
}

/// Returns the id of a configured node.
///
/// # Errors
/// The name can't be used as an id.
pub fn parse_node_id(node: &ClusterNode) -> Result<NodeId, String> {
    NodeId::new(&node.id).map_err(|e| format!("node {}: {e}", node.id))
}

/// Returns ids and addresses of all nodes, starting with this one.
///
/// # Errors
/// As [`parse_node_id`].
pub fn member_addresses(config: &Config) -> Result<Vec<MemberAddress>, String> {
    all_nodes(config)
        .map(|node| Ok(MemberAddress { id: parse_node_id(node)?, address: node.address }))
        .collect()
}

/// Returns the nodes that should belong to the cluster.
///
/// # Errors
/// As [`parse_node_id`].
pub fn configured_nodes(config: &Config) -> Result<ConfiguredNodes, String> {
    let ids = all_nodes(config).map(parse_node_id).collect::<Result<_, _>>()?;
    let to_ids =
        |names: &BTreeSet<String>| names.iter().filter_map(|name| NodeId::new(name).ok()).collect();
    let voter_choice = config.voter_names().map(|names| VoterChoice {
        founders: to_ids(&names.founders),
        preferred: to_ids(&names.preferred),
    });
    Ok(ConfiguredNodes { ids, voter_choice })
}

/// Returns the settings for the connections to the peers.
///
/// # Errors
/// As [`parse_node_id`].
pub fn peer_network_settings(config: &Config, me: &NodeId) -> Result<PeerNetworkSettings, String> {
    Ok(PeerNetworkSettings {
        me: me.clone(),
        members: member_addresses(config)?,
        heartbeat: config.timing.heartbeat,
        lease: config.timing.lease,
        are_members_listed: config.voter_names().is_none(),
        is_timing_agreed: false,
        secrets: config.secrets.clone(),
    })
}

/// Returns the nodes that should have the address, the best one first.
pub fn preferred_nodes(vip: &VipConfig) -> Vec<NodeId> {
    // All ids are valid: the configuration was checked.
    vip.prefer.0.iter().filter_map(|id| NodeId::new(id).ok()).collect()
}

/// Returns the first address of the group that the address belongs to.
pub fn group(vip: &VipConfig) -> Option<IpAddr> {
    vip.group.filter(|_| !has_fault(HoldFault::SplitGroups))
}

/// Returns the settings of each address, for its state on this node and for the hold source.
pub fn address_settings(
    config: &Config,
    never_holds: bool,
) -> Vec<(AddressSettings, AddressPreference)> {
    let settings = |vip: &VipConfig| {
        let is_configured = |hook: AddressHook| !hook.command(&vip.hooks).is_empty();
        (
            AddressSettings {
                address: vip.address,
                hooks: AddressHook::ALL.map(is_configured),
                has_unit: vip.unit.is_some() && !never_holds,
                never_holds,
                is_witness: config.witness,
                group: group(vip),
            },
            AddressPreference {
                preferred_nodes: preferred_nodes(vip),
                group: group(vip),
                releases_slowly: !vip.max_release_time().is_zero(),
                is_service: vip.spread.is_service,
            },
        )
    };
    config.vips.iter().map(settings).collect()
}

pub fn hold_settings(
    config: &Config,
    me: NodeId,
    run: u64,
    key: ReleaseKey,
    max_promise: Duration,
) -> HoldSettings {
    HoldSettings { me, run, key, max_promise, ..timing_settings(config.timing) }
}

/// Returns settings with the timing only, which determines how long holds and promises last.
fn timing_settings(timing: LeaseTiming) -> HoldSettings {
    HoldSettings {
        me: NodeId::default(),
        run: 0,
        key: ReleaseKey::from_bytes([0; 32]),
        heartbeat: timing.heartbeat,
        lease: timing.lease,
        max_promise: Duration::ZERO,
        kernel_removal_delay: MAX_UNFENCED_ADDRESS_LIFETIME,
        limits: HoldLimits::default(),
    }
}

/// Returns the timing for a cluster with this many addresses of Services: `lan` stays the same up to
/// 1,000, is twice as slow up to 2,000, and so on.
///
/// Heartbeats, changes of the log and takeovers take longer the more addresses there are. If that
/// exceeds the lease, nodes lose addresses faster than others can take them.
///
/// The lease never gets longer than the promises for a node without a kernel fence. All members allow
/// for those anyway, so they needn't agree on the number of addresses. But such a node can't slow down.
pub fn service_timing(configured: LeaseTiming, address_count: usize) -> LeaseTiming {
    let LeaseTiming { heartbeat, lease } = configured;
    let ratio =
        |long: Duration, short: Duration| (long.as_micros() / short.as_micros().max(1)) as usize;
    let max_factor = ratio(timing_settings(configured).promise_duration(false), lease);
    let needed = address_count.div_ceil(ratio(heartbeat, HEARTBEAT_PER_ADDRESS).max(1));
    let factor = needed.min(max_factor).max(1) as u32;
    LeaseTiming { heartbeat: heartbeat * factor, lease: lease * factor }
}

/// Returns the longest promise that this node makes, or made before a restart, and saves it to
/// disk.
///
/// # Errors
/// A message for the user.
pub fn max_promise(config: &Config) -> Result<Duration, String> {
    let needed = timing_settings(config.timing).promise_duration(false);
    promise_file::save_max_promise(&config.state_dir, needed)
}

/// Returns the longest hold that the keeper accepts from this node.
pub fn max_hold_time(config: &Config) -> Duration {
    if config.holder_choice == HolderChoice::SingleNode {
        return SINGLE_NODE_HOLD_TIME;
    }
    let services = config.vips.iter().filter(|vip| vip.spread.is_service && config.has_cluster());
    hold_duration(service_timing(config.timing, services.count()).lease)
}

/// Returns how late this node can react without losing what it holds.
pub fn hold_margin(config: &Config) -> Duration {
    if config.holder_choice == HolderChoice::SingleNode {
        SINGLE_NODE_HOLD_TIME - SINGLE_NODE_RENEW_INTERVAL
    } else {
        config.timing.lease.saturating_sub(max_hold_time(config))
    }
}

/// Returns where the keeper sends a notice after it has removed an address. `None` without peers.
pub fn release_notice_settings(config: &Config, key: &ReleaseKey) -> Option<ReleaseSenderConfig> {
    config.has_cluster().then(|| ReleaseSenderConfig {
        from: config.local.address.ip(),
        peers: config.remotes.iter().map(|node| node.address).collect(),
        key: key.clone(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn thousands_of_addresses_slow_down_the_timing_as_far_as_all_members_allow() {
        let timing = |(heartbeat, lease)| LeaseTiming {
            heartbeat: Duration::from_millis(heartbeat),
            lease: Duration::from_millis(lease),
        };
        for (configured, count, used) in [
            ((50, 250), 0, (50, 250)),
            ((50, 250), 1000, (50, 250)),
            ((50, 250), 1001, (100, 500)),
            ((50, 250), 20_000, (900, 4500)), // promises last up to 4.6 s
            ((50, 2000), 10_000, (150, 6000)), // 6.4 s
            ((500, 3000), 10_000, (500, 3000)),
            ((50, 60_000), 20_000, (50, 60_000)),
        ] {
            assert_eq!(service_timing(timing(configured), count), timing(used), "{count}");
        }
    }
}
