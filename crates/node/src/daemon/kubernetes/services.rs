//! Addresses of Kubernetes Services of type LoadBalancer, which the nodes hold in addition to those
//! of the configuration.
//!
//! The daemon writes them to a file for the keeper. The keeper trusts the daemon only so far: it
//! accepts addresses from that file if they lie in the `services` ranges of the configuration.

use super::receive_or_retry;
use crate::core::fitness::Obstacle;
use crate::daemon::Daemon;
use crate::error::{NodeError, ReloadError};
use crate::leases::new_api_client;
use crate::settings;
use kube_vip_common::os_error::OsError;
use kube_vip_common::text::{join_first, join_with};
use kube_vip_config::preflight::expected_interface;
use kube_vip_config::{Config, HolderChoice, Hooks, PreferredNodes, VipConfig};
use kube_vip_holds::{Fitness, Instant, NodeId};
use kube_vip_keeper::frames::{MacAddress, format_mac};
use kube_vip_keeper::{MAX_NODE_ADDRESSES, ToKeeper};
use kube_vip_kubernetes::services::controller::{
    ServiceControllerInput, ServiceControllerSettings, start_service_thread,
};
use kube_vip_kubernetes::services::{
    MAX_SERVICE_ADDRESSES, ServiceAddress, ServiceAddresses, ServiceObstacle, parse_pools,
    parse_ranges,
};
use kube_vip_spread::{MAX_SPREAD_PORTS, SpreadPort, SpreadPorts};
use kube_vip_sys::ipc::Queue;
use kube_vip_sys::runtime::{self, now};
use kube_vip_sys::{file, host};
use log::{error, info};
use smol::future::FutureExt;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::Duration;

/// How often to check if other machines claim addresses, and which Services have no ready Pod.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How long a node that Kubernetes lists may be unreachable before an event says so.
const FIRST_CONTACT_TIME: Duration = Duration::from_secs(10);
/// Each obstacle of a Service, the same for the core, and its word in the files below.
const OBSTACLES: [(ServiceObstacle, Obstacle, &str); 4] = [
    (ServiceObstacle::NodeExcluded, Obstacle::NodeExcluded, "excluded"),
    (ServiceObstacle::NodeNotReady, Obstacle::NodeNotReady, "not-ready"),
    (ServiceObstacle::EndingPod, Obstacle::EndingPod, "ending-pod"),
    (ServiceObstacle::NoPod, Obstacle::NoPod, "no-pod"),
];

/// Returns the file with the VIPs of Services, one on each line, for the keeper.
fn service_list_path(config: &Config) -> PathBuf {
    config.control_socket.with_extension("services")
}

/// Returns the copy of this file that survives a reboot, for a start without an API server.
fn saved_list_path(config: &Config) -> PathBuf {
    config.state_dir.join("services")
}

/// Returns the content of these files. A line has the VIP, this node's obstacle or `fit`, and the
/// ports that all nodes serve: `10.0.0.9 fit 80 53/udp`.
fn format_service_list(addresses: &ServiceAddresses) -> String {
    let mut text = String::new();
    for (address, ServiceAddress { obstacle, spread }) in addresses {
        let known = OBSTACLES.iter().find(|(it, ..)| Some(*it) == *obstacle);
        text += &format!("{address} {}", known.map_or("fit", |(.., word)| word));
        for port in spread {
            text += &format!(" {port}");
        }
        text.push('\n');
    }
    text
}

/// Reads the addresses that the configuration allows.
fn read_service_list(config: &Config, path: &Path) -> ServiceAddresses {
    if config.services.is_none() {
        return ServiceAddresses::new();
    }
    let allowed = parse_ranges(config.services.as_deref());
    let text = std::fs::read_to_string(path).unwrap_or_default();
    let mut addresses = parse_service_list(&text);
    addresses.retain(|address, _| allowed.iter().any(|range| range.contains(*address)));
    addresses
}

fn parse_service_list(text: &str) -> ServiceAddresses {
    let parse_line = |line: &str| {
        let mut words = line.split(' ');
        let (address, word) = (words.next()?.parse().ok()?, words.next()?);
        let obstacle = OBSTACLES.iter().find(|(.., it)| *it == word).map(|(it, ..)| *it);
        let spread = words.filter_map(SpreadPort::parse).collect();
        Some((address, ServiceAddress { obstacle, spread }))
    };
    text.lines().filter_map(parse_line).collect()
}

/// For the keeper: returns the addresses of Services that the configuration allows.
pub fn allowed_service_vips(config: &Config) -> Vec<VipConfig> {
    service_vips(config, &read_service_list(config, &service_list_path(config)))
}

/// The same for the VIPs that the last run has saved.
pub fn saved_service_vips(config: &Config) -> Vec<VipConfig> {
    service_vips(config, &read_service_list(config, &saved_list_path(config)))
}

/// Returns how many addresses of Services a node uses. Without peers, it holds all of them.
fn max_service_addresses(config: &Config) -> usize {
    if config.has_cluster() { MAX_SERVICE_ADDRESSES } else { MAX_NODE_ADDRESSES }
}

fn service_vips(config: &Config, addresses: &ServiceAddresses) -> Vec<VipConfig> {
    if addresses.is_empty() {
        return Vec::new();
    }
    let is_configured = |address: IpAddr| config.vips.iter().any(|vip| vip.address == address);
    let interfaces = host::list_interfaces().unwrap_or_default();
    // An address that is in none of the machine's networks gets the interface of the first `vip`.
    let fallback = config.vips.first().map(|vip| expected_interface(config, vip));
    let find_interface = |address: IpAddr| {
        let is_near = interfaces.iter().any(|interface| interface.is_in_network_of(address));
        if is_near || !config.interface.is_empty() {
            Some(&config.interface)
        } else {
            fallback.as_ref()
        }
    };
    let spread_ports = |ports: &Vec<SpreadPort>| {
        let is_possible = ports.len() <= MAX_SPREAD_PORTS && config.has_cluster();
        SpreadPorts {
            ports: if is_possible { ports.clone() } else { Vec::new() },
            is_service: true,
        }
    };
    addresses
        .iter()
        .filter(|(address, _)| !is_configured(**address))
        .take(max_service_addresses(config))
        .map(|(address, service)| VipConfig {
            prefix_len: None,
            address: *address,
            interface: find_interface(*address).cloned().unwrap_or_default(),
            prefer: PreferredNodes::default(),
            group: None,
            health_check: None,
            hooks: Hooks::default(),
            spread: spread_ports(&service.spread),
            redirect: Vec::new(),
        })
        .collect()
}

impl Daemon {
    /// Returns the configuration with the VIPs of Services added.
    pub(crate) fn with_service_addresses(&self, config: &Config) -> Config {
        let mut config = config.clone();
        let services = service_vips(&config, &self.kubernetes.service_addresses.borrow());
        config.vips.extend(services);
        config
    }

    /// Watches Services, if that is configured.
    pub(crate) async fn follow_kubernetes_services(self: Rc<Self>) {
        if self.config().services.is_none() {
            return;
        }
        // Until an API server answers, the addresses stay as they were before a restart.
        let config = Config::clone(&self.config());
        let read = move || read_service_list(&config, &saved_list_path(&config));
        let saved = runtime::run_blocking(read).await.unwrap_or_default();
        let mut failed = None;
        if !saved.is_empty() && !self.set_service_addresses(&saved).await {
            failed = Some(saved.clone());
        }
        let start = || {
            start_service_thread(ServiceControllerSettings {
                client: new_api_client(&self.config())?,
                allowed: parse_pools(self.config().services.as_deref().unwrap_or_default())
                    .unwrap_or_default(),
                saved: saved.clone(),
            })
            .map_err(NodeError::ApiThread)
        };
        let (outbox, inbox) = self.node.failed_components.start("`services`", start).await;
        runtime::spawn(self.clone().update_service_controller(outbox));
        while let Some(newest) = receive_or_retry(&inbox, failed.clone()).await.pop() {
            if *self.kubernetes.service_addresses.borrow() == newest && failed.is_none() {
                continue;
            }
            self.set_service_obstacles(&newest);
            let (copy, text) = (saved_list_path(&self.config()), format_service_list(&newest));
            let _ = runtime::run_blocking(move || std::fs::write(copy, text)).await;
            // After an error, nobody knows which addresses the keeper has.
            if *self.kubernetes.service_addresses.borrow() != newest || failed.is_some() {
                failed = (!self.set_service_addresses(&newest).await).then_some(newest);
            }
        }
    }

    /// Writes the copy of the list again, after it was deleted.
    pub(crate) async fn save_services_again(&self) {
        let copy = saved_list_path(&self.config());
        let text = format_service_list(&self.kubernetes.service_addresses.borrow());
        if !text.is_empty() && !copy.exists() {
            let _ = runtime::run_blocking(move || std::fs::write(copy, text)).await;
        }
    }

    /// Updates the obstacles of the addresses that are in use. That needs no keeper.
    fn set_service_obstacles(&self, newest: &ServiceAddresses) {
        for (address, known) in self.kubernetes.service_addresses.borrow_mut().iter_mut() {
            known.obstacle = newest.get(address).map_or(known.obstacle, |it| it.obstacle);
        }
        self.report_service_fitness();
    }

    /// Applies the addresses and logs the result. Returns false after an error.
    async fn set_service_addresses(&self, addresses: &ServiceAddresses) -> bool {
        let _lock = self.command_lock.lock().await;
        let (count, result) = (addresses.len(), self.apply_service_addresses(addresses).await);
        let max = max_service_addresses(&self.config());
        match &result {
            Ok(()) if count > max => {
                error!(
                    "Kubernetes Services have {count} addresses, but only the first {max} work: delete some"
                )
            }
            Ok(()) => {
                let ending = if count == 1 { "" } else { "es" };
                info!("Kubernetes Services now have {count} address{ending}")
            }
            Err(why) => error!("can't apply the addresses of Kubernetes Services: {why}"),
        }
        result.is_ok()
    }

    /// The keeper learns the addresses first. Until then, no other part of the daemon sees them.
    async fn apply_service_addresses(
        &self,
        addresses: &ServiceAddresses,
    ) -> Result<(), ReloadError> {
        let (path, text) = (service_list_path(&self.config()), format_service_list(addresses));
        let write = move || {
            // The keeper may be another user, and may be reading it for another change.
            file::replace_public_file(&path, text.as_bytes())
                .map_err(|e| OsError::for_file("write", &path, e))
        };
        runtime::run_blocking(write).await??;
        self.node.reload_keeper(ToKeeper::ReloadLists).await?;
        self.kubernetes.service_addresses.replace(addresses.clone());
        self.report_service_fitness(); // first, so that no bid is too good
        self.node.configure(&self.with_service_addresses(&self.config()));
        Ok(())
    }

    /// Returns the addresses that other nodes should have, each with the reason.
    pub(crate) fn service_obstacles(&self) -> Vec<(IpAddr, Obstacle)> {
        // With a Lease, one node holds all VIPs.
        if self.config().holder_choice == HolderChoice::Lease {
            return Vec::new();
        }
        let find = |(address, service): (&IpAddr, &ServiceAddress)| {
            let (_, obstacle, _) =
                OBSTACLES.iter().find(|(it, ..)| Some(*it) == service.obstacle)?;
            Some((*address, *obstacle))
        };
        self.kubernetes.service_addresses.borrow().iter().filter_map(find).collect()
    }

    /// Returns true if the address needs a Pod on its holder, and this node has none that serves.
    fn lacks_pod(&self, address: IpAddr) -> bool {
        let addresses = self.kubernetes.service_addresses.borrow();
        addresses.get(&address).is_some_and(|it| it.obstacle == Some(ServiceObstacle::NoPod))
    }

    /// Returns what is wrong with the port for other nodes. `silent_since` remembers the nodes that
    /// have never answered.
    fn find_port_problem(&self, silent_since: &mut BTreeMap<NodeId, Instant>) -> Option<String> {
        let port = self.config().local.address.port();
        if self.config().has_cluster() && self.node.cluster().is_none() {
            return (now() >= self.started + FIRST_CONTACT_TIME).then(|| {
                format!("kube-vip can't use port {port}, so this node has no VIPs of Services. Choose another `clusterPort`")
            });
        }
        let silent = self.node.peers().into_iter().filter(|peer| peer.last_contact.is_none());
        *silent_since = silent
            .map(|peer| (peer.id.clone(), *silent_since.get(&peer.id).unwrap_or(&now())))
            .collect();
        let late = silent_since.iter().filter(|(_, since)| now() >= **since + FIRST_CONTACT_TIME);
        let late: Vec<&NodeId> = late.map(|(id, _)| id).collect();
        (!late.is_empty()).then(|| {
            format!(
                "kube-vip can't reach {}. If it runs there, open TCP and UDP port {port} between the nodes. Otherwise Services may lose their VIPs when a node fails",
                join_first(&late, ", ")
            )
        })
    }

    /// Returns what to do if most voters don't answer. `since` remembers when that began.
    fn find_quorum_problem(&self, since: &mut Option<Instant>) -> Option<String> {
        let (peers, found) = (self.node.peers(), self.kubernetes.registration.found.borrow());
        let silent = peers.iter().filter(|peer| !peer.is_present);
        let silent = silent
            .map(|peer| peer.id.as_str())
            .filter(|id| found.voters.names.contains(*id) && found.can_vote(id));
        let silent: Vec<&str> =
            silent.map(|id| found.nodes[id].node_name.as_deref().unwrap_or(id)).collect();
        let is_lost = !silent.is_empty() && !self.node.has_quorum();
        *since = is_lost.then(|| since.unwrap_or_else(now));
        let consequence = match self.node.leases.could_break_ties(&self.node) {
            true => "so Services depend on the API server",
            false => "so this node can have no VIPs of Services",
        };
        (now() >= (*since)? + FIRST_CONTACT_TIME).then(|| {
            format!(
                "kube-vip has no quorum, {consequence}. Start {}. Only for machines that are off and stay off: kubectl delete node {}",
                join_with(&silent, "or"),
                silent.join(" ")
            )
        })
    }

    /// Keeps the thread that watches Services informed whether this node assigns their addresses,
    /// and which addresses other machines claim.
    async fn update_service_controller(self: Rc<Self>, outbox: Queue<ServiceControllerInput>) {
        let (mut is_allocator, mut conflicts, mut has_pod) =
            (false, BTreeMap::new(), BTreeMap::new());
        let (mut nodes, mut silent_since, mut minority_since) = (None, BTreeMap::new(), None);
        let (mut known_problems, mut held) = (Vec::new(), BTreeSet::new());
        loop {
            let role_change =
                self.node.wait_for(|| (self.is_service_allocator() != is_allocator).then_some(()));
            role_change.or(runtime::sleep(CHECK_INTERVAL)).await;
            let peers: Vec<String> = self.config().remotes.iter().map(|it| it.id.clone()).collect();
            let now_known = (self.service_capacity(), peers);
            if nodes.as_ref() != Some(&now_known) {
                let (capacity, peers) = nodes.insert(now_known).clone();
                outbox.push(ServiceControllerInput::Nodes(capacity, peers));
            }
            if self.is_service_allocator() != is_allocator {
                is_allocator = !is_allocator;
                outbox.push(ServiceControllerInput::IsAllocator(is_allocator));
            }
            let problems = vec![
                ("PeerPort", self.find_port_problem(&mut silent_since)),
                ("NoQuorum", self.find_quorum_problem(&mut minority_since)),
            ];
            for (reason, text) in problems.iter().filter(|it| !known_problems.contains(*it)) {
                text.iter().for_each(|text| {
                    outbox.push(ServiceControllerInput::NodeProblem(reason, text.clone()))
                });
            }
            known_problems = problems;
            let now_held = self.held_service_addresses();
            let arrived: Vec<IpAddr> = now_held.difference(&held).copied().collect();
            if !arrived.is_empty() {
                outbox.push(ServiceControllerInput::Arrived(arrived));
            }
            held = now_held;
            let new_claims = self.claimed_addresses();
            for (address, mac) in &new_claims {
                if conflicts.get(address) != Some(mac) {
                    outbox.push(ServiceControllerInput::Conflict(*address, format_mac(*mac)));
                }
            }
            conflicts = new_claims;
            let mut new_has_pod = BTreeMap::new();
            if is_allocator {
                new_has_pod.extend(has_pod.keys().map(|address| (*address, true)));
                new_has_pod.extend(self.addresses_without_pod().into_iter().map(|ip| (ip, false)));
            }
            if new_has_pod != has_pod {
                outbox.push(ServiceControllerInput::HasPod(new_has_pod.clone()));
                has_pod = new_has_pod;
            }
        }
    }

    fn held_service_addresses(&self) -> BTreeSet<IpAddr> {
        let core = self.node.core();
        let held =
            core.addresses().filter(|it| it.settings.is_service && it.held_since().is_some());
        held.map(|it| it.settings.address).collect()
    }

    /// Returns true if this node assigns addresses to Services. That is a single node, the holder
    /// of their Lease, or the raft leader.
    fn is_service_allocator(&self) -> bool {
        self.config().holder_choice == HolderChoice::SingleNode
            || self.node.leases.has_services()
            || self.node.cluster().is_some_and(|cluster| cluster.is_leader())
    }

    /// Returns how many addresses Services may get: as many as the nodes can hold if one of them
    /// fails.
    fn service_capacity(&self) -> usize {
        let config = self.config();
        if !config.has_cluster() {
            return MAX_NODE_ADDRESSES;
        }
        let count = settings::all_nodes(&config).filter(|node| !node.witness).count();
        (count.max(2) - 1) * MAX_NODE_ADDRESSES - config.vips.len()
    }

    /// Returns the addresses whose Pod is neither on this node nor on another that bids for them.
    fn addresses_without_pod(&self) -> Vec<IpAddr> {
        let (core, services) = (self.node.core(), self.kubernetes.service_addresses.borrow());
        let without = services.keys().copied().filter(|address| self.lacks_pod(*address));
        without
            .filter(|it| core.bidders(*it).iter().all(|other| other.bid.fitness < Fitness::Fit))
            .collect()
    }

    /// Returns the machines that claim an address which this node holds, or which no node takes
    /// because of that machine.
    fn claimed_addresses(&self) -> BTreeMap<IpAddr, MacAddress> {
        let (is_allocator, core) = (self.is_service_allocator(), self.node.core());
        let known = core.addresses().filter(|it| is_allocator || it.held_since().is_some());
        known.filter_map(|it| Some((it.settings.address, it.tally.conflicting_mac?))).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_list_of_services_is_compatible() {
        use ServiceObstacle as It;
        let obstacles =
            compatibility::all![It::NodeExcluded, It::NodeNotReady, It::EndingPod, It::NoPod];
        let spread = [false, true].map(|is_udp| SpreadPort { port: 53, is_udp }).to_vec();
        let lists = obstacles.map(Some).into_iter().chain([None]).map(|obstacle| {
            let address = ServiceAddress { obstacle, spread: spread.clone() };
            ServiceAddresses::from([(IpAddr::from([10, 0, 0, 9]), address)])
        });
        let read = |text: &str| Some(parse_service_list(text));
        compatibility::check_text("state-services", lists, format_service_list, read);
    }
}
