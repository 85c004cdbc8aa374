//! Addresses of Kubernetes Services of type LoadBalancer, which the nodes hold in addition to those
//! of the configuration.

use super::{
    Kubernetes, StartError, new_api_client, next_inventory, receive_or_retry, service_list,
};
use crate::Node;
use crate::daemon::Daemon;
use crate::error::ReloadError;
use crate::extension::VipList;
use crate::inventory::Voters;
use kube_vip_common::os_error::OsError;
use kube_vip_common::text::{join_first, join_with};
use kube_vip_config::{Config, ServiceRanges};
use kube_vip_holds::{Fitness, Instant, NodeId};
use kube_vip_keeper::frames::{MacAddress, format_mac};
use kube_vip_keeper::{HoldSource, MAX_VIPS_PER_NODE, ToKeeper};
use kube_vip_kubernetes::api::thread_channel::ThreadLink;
use kube_vip_kubernetes::services::controller::{
    ServiceControllerInput, ServiceControllerSettings, start_service_thread,
};
use kube_vip_kubernetes::services::{ServiceVips, allowed_pools};
use kube_vip_status::{Obstacle, Part};
use kube_vip_sys::file;
use kube_vip_sys::ipc::Queue;
use kube_vip_sys::runtime::{self, now};
use log::{error, info};
use smol::future::FutureExt;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::rc::Rc;
use std::time::Duration;

/// How often to check if other machines claim addresses, and which Services have no ready Pod.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How long a node that Kubernetes lists may be unreachable before an event says so.
const FIRST_CONTACT_TIME: Duration = Duration::from_secs(10);

/// Connects the node with the thread that watches Services.
#[derive(Clone)]
pub(super) struct ServiceFollower {
    kubernetes: Rc<Kubernetes>,
    daemon: Rc<Daemon>,
    node: Rc<Node>,
}

impl ServiceFollower {
    pub(super) fn new(kubernetes: Rc<Kubernetes>, daemon: &Rc<Daemon>) -> Self {
        Self { kubernetes, daemon: daemon.clone(), node: daemon.node.clone() }
    }

    /// Keeps the VIPs of Services in the inventory.
    pub(super) async fn follow(self, ranges: ServiceRanges) {
        // Until an API server answers, the addresses stay as they were before a restart.
        let config = Config::clone(&self.node.config());
        let read = move || service_list::read(&config, VipList::Saved);
        let saved = runtime::run_blocking(read).await.unwrap_or_default();
        let mut unapplied = None;
        if !saved.is_empty() {
            self.try_to_apply(saved.clone(), &mut unapplied).await;
        }

        let start = || self.start_thread(&ranges, &saved);
        let (outbox, inbox) = self.node.start_part(Part::Services, start).await;
        runtime::spawn(self.clone().update_service_controller(outbox));

        while let Some(newest) = receive_or_retry(&inbox, unapplied.clone()).await.pop() {
            if *self.kubernetes.service_addresses.borrow() == newest && unapplied.is_none() {
                continue;
            }
            self.update_obstacles(&newest);
            self.save(&newest).await;

            // After an error, nobody knows which addresses the keeper has.
            if *self.kubernetes.service_addresses.borrow() != newest || unapplied.is_some() {
                self.try_to_apply(newest, &mut unapplied).await;
            }
        }
    }

    fn start_thread(
        &self,
        ranges: &ServiceRanges,
        saved: &ServiceVips,
    ) -> Result<ThreadLink<ServiceControllerInput, ServiceVips>, StartError> {
        let config = self.node.config();
        let settings = ServiceControllerSettings {
            client: new_api_client(&config)?,
            allowed: allowed_pools(ranges),
            saved: saved.clone(),
            classes: config.service_classes.clone(),
            has_one_holder: self.kubernetes.services_source != HoldSource::Sessions,
        };
        Ok(start_service_thread(settings)?)
    }

    /// If this fails, the next start only needs an API server.
    async fn save(&self, addresses: &ServiceVips) {
        let path = service_list::path(&self.node.config(), VipList::Saved);
        let text = service_list::format(addresses);
        let _ = runtime::run_blocking(move || std::fs::write(path, text)).await;
    }

    /// Writes the saved list again, after it was deleted.
    pub(super) async fn save_again(&self) {
        let addresses = self.kubernetes.service_addresses.borrow().clone();
        let is_missing = !service_list::path(&self.node.config(), VipList::Saved).exists();
        if is_missing && !addresses.is_empty() {
            self.save(&addresses).await;
        }
    }

    /// Updates the obstacles of the addresses that are in use. That needs no keeper.
    fn update_obstacles(&self, newest: &ServiceVips) {
        for (address, known) in self.kubernetes.service_addresses.borrow_mut().iter_mut() {
            if let Some(new) = newest.get(address) {
                known.obstacle = new.obstacle;
            }
        }
        self.node.update_obstacles();
    }

    /// Applies the addresses and logs the result. After an error, they are left in `unapplied`.
    async fn try_to_apply(&self, addresses: ServiceVips, unapplied: &mut Option<ServiceVips>) {
        if let Err(why) = self.apply(&addresses).await {
            if unapplied.is_none() {
                error!("can't apply the addresses of Kubernetes Services: {why}");
            }
            *unapplied = Some(addresses);
            return;
        }
        *unapplied = None;

        let count = addresses.len();
        let max = service_list::max_length(&self.node.config());
        if count > max {
            error!(
                "Kubernetes Services have {count} addresses, but only the first {max} work: delete some"
            );
        } else {
            let ending = if count == 1 { "" } else { "es" };
            info!("Kubernetes Services now have {count} address{ending}");
        }
    }

    /// The keeper learns the addresses first. Until then, no other part of the daemon sees them.
    async fn apply(&self, addresses: &ServiceVips) -> Result<(), ReloadError> {
        let _lock = self.daemon.command_lock.lock().await;
        let path = service_list::path(&self.node.config(), VipList::Current);
        let text = service_list::format(addresses);
        let write = move || {
            // The keeper may be another user, and may be reading it for another change.
            file::replace_public_file(&path, text.as_bytes())
                .map_err(|e| OsError::for_file("write", &path, e))
        };
        runtime::run_blocking(write).await??;
        self.node.reload_keeper(ToKeeper::ReloadLists).await?;

        self.kubernetes.service_addresses.replace(addresses.clone());
        self.node.configure(self.node.config(), next_inventory(&self.node));
        Ok(())
    }

    /// Returns true if the address needs a Pod on its holder, and this node has none that serves.
    fn lacks_pod(&self, address: IpAddr) -> bool {
        let addresses = self.kubernetes.service_addresses.borrow();
        addresses.get(&address).is_some_and(|it| it.obstacle == Some(Obstacle::NoPod))
    }

    /// Returns what is wrong with the port for other nodes. `silent_since` remembers the nodes that
    /// have never answered.
    fn find_port_problem(&self, silent_since: &mut BTreeMap<NodeId, Instant>) -> Option<String> {
        let port = self.node.config().local.address.port();
        if self.kubernetes.registration.is_some() && self.node.cluster().is_none() {
            return (now() >= self.daemon.started + FIRST_CONTACT_TIME).then(|| {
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
        let found = self.kubernetes.registration.as_ref()?.found.borrow();
        let peers = self.node.peers();
        let silent = peers.iter().filter(|peer| !peer.is_present);
        let silent = silent
            .map(|peer| peer.id.as_str())
            .filter(|id| found.voters.names.contains(*id) && found.can_vote(id));
        let silent: Vec<&str> =
            silent.map(|id| found.nodes[id].node_name.as_deref().unwrap_or(id)).collect();
        let is_lost = !silent.is_empty() && !self.node.has_quorum();
        *since = is_lost.then(|| since.unwrap_or_else(now));
        let consequence = match self.kubernetes.leases.could_break_ties(&self.node) {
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
    async fn update_service_controller(self, outbox: Queue<ServiceControllerInput>) {
        let (mut is_allocator, mut conflicts, mut has_pod) =
            (false, BTreeMap::new(), BTreeMap::new());
        let (mut nodes, mut silent_since, mut minority_since) = (None, BTreeMap::new(), None);
        let (mut known_problems, mut held) = (Vec::new(), BTreeSet::new());
        loop {
            let role_change =
                self.node.wait_for(|| (self.is_service_allocator() != is_allocator).then_some(()));
            role_change.or(runtime::sleep(CHECK_INTERVAL)).await;
            let peers: Vec<String> =
                self.node.inventory().peers.iter().map(|peer| peer.id.to_string()).collect();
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
        self.node.inventory().voters == Voters::OnlyThisNode
            || self.kubernetes.leases.is_mine(self.kubernetes.services_source)
            || self.node.cluster().is_some_and(|cluster| cluster.is_leader())
    }

    /// Returns how many addresses Services may get: as many as the nodes can hold if one of them
    /// fails.
    fn service_capacity(&self) -> usize {
        let config = self.node.config();
        if !config.has_cluster() {
            return MAX_VIPS_PER_NODE;
        }
        let count = self.node.inventory().nodes().filter(|node| !node.witness).count();
        (count.max(2) - 1) * MAX_VIPS_PER_NODE - config.vips.len()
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
