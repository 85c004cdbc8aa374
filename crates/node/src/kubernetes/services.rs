//! VIPs of Kubernetes Services of type LoadBalancer, which the nodes hold in addition to those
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

/// How often to check if other machines claim VIPs, and which Services have no ready Pod.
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
        // Until an API server answers, the VIPs stay as they were before a restart.
        let config = Config::clone(&self.node.config());
        let saved = runtime::run_blocking(move || service_list::read(&config, VipList::Saved))
            .await
            .unwrap_or_default();
        let mut unapplied = None;
        if !saved.is_empty() {
            self.try_to_apply(saved.clone(), &mut unapplied).await;
        }

        let (outbox, inbox) =
            self.node.start_part(Part::Services, || self.start_thread(&ranges, &saved)).await;
        runtime::spawn(self.clone().update_service_controller(outbox));

        while let Some(newest) = receive_or_retry(&inbox, unapplied.clone()).await.pop() {
            if *self.kubernetes.service_vips.borrow() == newest && unapplied.is_none() {
                continue;
            }
            self.update_obstacles(&newest);
            self.save(&newest).await;

            // Compare again, because `update_obstacles` may have removed the only difference. After
            // a failed attempt, apply even an unchanged list: the keeper may have another one.
            if *self.kubernetes.service_vips.borrow() != newest || unapplied.is_some() {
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

    /// Saves the VIPs for the next start. If this fails, that start has to wait for an API server.
    async fn save(&self, vips: &ServiceVips) {
        let path = service_list::path(&self.node.config(), VipList::Saved);
        let text = service_list::format(vips);
        let _ = runtime::run_blocking(move || std::fs::write(path, text)).await;
    }

    /// Writes the saved list again, after it was deleted.
    pub(super) async fn save_again(&self) {
        let vips = self.kubernetes.service_vips.borrow().clone();
        let is_missing = !service_list::path(&self.node.config(), VipList::Saved).exists();
        if is_missing && !vips.is_empty() {
            self.save(&vips).await;
        }
    }

    /// Updates the obstacles of the VIPs that are in use. That needs no keeper.
    fn update_obstacles(&self, newest: &ServiceVips) {
        for (vip, known) in self.kubernetes.service_vips.borrow_mut().iter_mut() {
            if let Some(new) = newest.get(vip) {
                known.obstacle = new.obstacle;
            }
        }
        self.node.update_obstacles();
    }

    /// Applies the VIPs and logs the result. After an error, they are left in `unapplied`.
    async fn try_to_apply(&self, vips: ServiceVips, unapplied: &mut Option<ServiceVips>) {
        if let Err(why) = self.apply(&vips).await {
            if unapplied.is_none() {
                error!("can't apply the addresses of Kubernetes Services: {why}");
            }
            *unapplied = Some(vips);
            return;
        }
        *unapplied = None;

        let count = vips.len();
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

    /// Puts the VIPs into the inventory.
    ///
    /// The keeper learns the VIPs first. Until then, no other part of the daemon sees them.
    async fn apply(&self, vips: &ServiceVips) -> Result<(), ReloadError> {
        let _lock = self.daemon.command_lock.lock().await;
        let path = service_list::path(&self.node.config(), VipList::Current);
        let text = service_list::format(vips);
        runtime::run_blocking(move || {
            // Make the file readable for all, because the keeper may run as another user. Replace
            // it atomically, because the keeper may be reading it right now.
            file::replace_public_file(&path, text.as_bytes())
                .map_err(|error| OsError::for_file("write", &path, error))
        })
        .await??;
        self.node.reload_keeper(ToKeeper::ReloadLists).await?;

        self.kubernetes.service_vips.replace(vips.clone());
        self.node.configure(self.node.config(), next_inventory(&self.node));
        Ok(())
    }

    /// Returns true if the VIP needs a Pod on its holder, and this node has none that serves.
    fn lacks_pod(&self, vip: IpAddr) -> bool {
        let vips = self.kubernetes.service_vips.borrow();
        vips.get(&vip).is_some_and(|service| service.obstacle == Some(Obstacle::NoPod))
    }

    /// Returns what is wrong with the port for other nodes. `silent_since` remembers the nodes that
    /// have never answered.
    fn find_port_problem(&self, silent_since: &mut BTreeMap<NodeId, Instant>) -> Option<String> {
        let port = self.node.config().local.address.port();
        // A node that finds its peers through Kubernetes joins the cluster once it has opened its
        // port. If it still has no cluster after a while, the port is the likely cause.
        if self.kubernetes.registration.is_some() && self.node.cluster().is_none() {
            if now() < self.daemon.started + FIRST_CONTACT_TIME {
                return None;
            }
            return Some(format!(
                "kube-vip can't use port {port}, so this node has no VIPs of Services. Choose another `clusterPort`"
            ));
        }

        let before = std::mem::take(silent_since);
        for peer in self.node.peers() {
            if peer.last_contact.is_none() {
                let since = before.get(&peer.id).copied().unwrap_or_else(now);
                silent_since.insert(peer.id, since);
            }
        }

        let late: Vec<&NodeId> = silent_since
            .iter()
            .filter(|(_, since)| now() >= **since + FIRST_CONTACT_TIME)
            .map(|(id, _)| id)
            .collect();
        if late.is_empty() {
            return None;
        }
        Some(format!(
            "kube-vip can't reach {}. If it runs there, open TCP and UDP port {port} between the nodes. Otherwise Services may lose their VIPs when a node fails",
            join_first(&late, ", ")
        ))
    }

    /// Returns what to do if most voters don't answer. `lost_at` remembers when that began.
    fn find_quorum_problem(&self, lost_at: &mut Option<Instant>) -> Option<String> {
        let found = self.kubernetes.registration.as_ref()?.found.borrow();
        let peers = self.node.peers();
        // List the voters that don't answer by their Kubernetes Node names, because the message
        // puts them into a `kubectl` command.
        let silent_voters: Vec<&str> = peers
            .iter()
            .filter(|peer| !peer.is_present)
            .map(|peer| peer.id.as_str())
            .filter(|id| found.voters.names.contains(*id) && found.can_vote(id))
            .map(|id| found.nodes[id].node_name.as_deref().unwrap_or(id))
            .collect();
        if silent_voters.is_empty() || self.node.has_quorum() {
            *lost_at = None;
            return None;
        }

        let since = *lost_at.get_or_insert_with(now);
        if now() < since + FIRST_CONTACT_TIME {
            return None;
        }

        let consequence = if self.kubernetes.leases.could_break_ties(&self.node) {
            "so Services depend on the API server"
        } else {
            "so this node can have no VIPs of Services"
        };
        Some(format!(
            "kube-vip has no quorum, {consequence}. Start {}. Only for machines that are off and stay off: kubectl delete node {}",
            join_with(&silent_voters, "or"),
            silent_voters.join(" ")
        ))
    }

    /// Keeps the thread that watches Services informed about this node and its VIPs.
    async fn update_service_controller(self, outbox: Queue<ServiceControllerInput>) {
        let mut controller = ControllerLink::new(outbox);
        let mut silent_since = BTreeMap::new();
        let mut quorum_lost_at = None;
        loop {
            let role_change =
                self.node.wait_until(|| self.is_service_allocator() != controller.is_allocator);
            role_change.or(runtime::sleep(CHECK_INTERVAL)).await;

            let peers =
                self.node.inventory().peers.iter().map(|peer| peer.id.to_string()).collect();
            controller.set_nodes(self.service_capacity(), peers);
            controller.set_allocator(self.is_service_allocator());
            controller.set_problem("PeerPort", self.find_port_problem(&mut silent_since));
            controller.set_problem("NoQuorum", self.find_quorum_problem(&mut quorum_lost_at));
            controller.set_held(self.held_service_vips());
            controller.set_claims(self.claimed_vips());

            // Only the node that assigns VIPs to Services reports which VIPs lack a Pod. Each VIP
            // that was reported before is set to true first, so that the return of its Pod is
            // reported, too.
            let mut has_pod = BTreeMap::new();
            if controller.is_allocator {
                for &vip in controller.has_pod.keys() {
                    has_pod.insert(vip, true);
                }
                for vip in self.vips_without_pod() {
                    has_pod.insert(vip, false);
                }
            }
            controller.set_has_pod(has_pod);
        }
    }

    fn held_service_vips(&self) -> BTreeSet<IpAddr> {
        self.node
            .core()
            .vips()
            .filter(|vip| vip.settings.is_service && vip.is_held())
            .map(|vip| vip.settings.address)
            .collect()
    }

    /// Returns true if this node assigns VIPs to Services. That is a single node, the holder
    /// of their Lease, or the raft leader.
    fn is_service_allocator(&self) -> bool {
        self.node.inventory().voters == Voters::OnlyThisNode
            || self.kubernetes.leases.is_mine(self.kubernetes.services_source)
            || self.node.cluster().is_some_and(|cluster| cluster.is_leader())
    }

    /// Returns how many VIPs Services may get: as many as the nodes can hold if one of them
    /// fails.
    fn service_capacity(&self) -> usize {
        let config = self.node.config();
        if !config.has_cluster() {
            return MAX_VIPS_PER_NODE;
        }

        let holders = self.node.inventory().nodes().filter(|node| !node.witness).count();
        let survivors = holders.saturating_sub(1).max(1);
        survivors * MAX_VIPS_PER_NODE - config.vips.len()
    }

    /// Returns the VIPs whose Pod is neither on this node nor on another that bids for them.
    fn vips_without_pod(&self) -> Vec<IpAddr> {
        let core = self.node.core();
        let services = self.kubernetes.service_vips.borrow();
        services
            .keys()
            .copied()
            .filter(|vip| self.lacks_pod(*vip))
            .filter(|vip| core.bidders(*vip).iter().all(|other| other.bid.fitness < Fitness::Fit))
            .collect()
    }

    /// Returns the VIPs that another machine claims, each with that machine's MAC address. A node
    /// reports the VIPs that it holds. The allocator also reports all others, because a claim may
    /// keep every node from taking a VIP.
    fn claimed_vips(&self) -> BTreeMap<IpAddr, MacAddress> {
        let is_allocator = self.is_service_allocator();
        let core = self.node.core();
        let known = core.vips().filter(|vip| is_allocator || vip.is_held());
        known.filter_map(|vip| Some((vip.settings.address, vip.tally.conflicting_mac?))).collect()
    }
}

/// Remembers what the thread that watches Services was last told, and sends it only changes.
struct ControllerLink {
    outbox: Queue<ServiceControllerInput>,
    /// `None` until the first message.
    capacity: Option<usize>,
    peers: Vec<String>,
    is_allocator: bool,
    /// The text of each current problem, by the reason of its Kubernetes event.
    problems: BTreeMap<&'static str, String>,
    held: BTreeSet<IpAddr>,
    claims: BTreeMap<IpAddr, MacAddress>,
    has_pod: BTreeMap<IpAddr, bool>,
}

impl ControllerLink {
    fn new(outbox: Queue<ServiceControllerInput>) -> Self {
        Self {
            outbox,
            capacity: None,
            peers: Vec::new(),
            is_allocator: false,
            problems: BTreeMap::new(),
            held: BTreeSet::new(),
            claims: BTreeMap::new(),
            has_pod: BTreeMap::new(),
        }
    }

    fn set_nodes(&mut self, capacity: usize, peers: Vec<String>) {
        if self.capacity != Some(capacity) || self.peers != peers {
            self.outbox.push(ServiceControllerInput::Nodes(capacity, peers.clone()));
            self.capacity = Some(capacity);
            self.peers = peers;
        }
    }

    fn set_allocator(&mut self, is_allocator: bool) {
        if self.is_allocator != is_allocator {
            self.outbox.push(ServiceControllerInput::IsAllocator(is_allocator));
            self.is_allocator = is_allocator;
        }
    }

    /// Reports a problem that is new, or has another text. The end of a problem isn't reported.
    fn set_problem(&mut self, reason: &'static str, text: Option<String>) {
        let Some(text) = text else {
            self.problems.remove(reason);
            return;
        };

        if self.problems.get(reason) != Some(&text) {
            self.outbox.push(ServiceControllerInput::NodeProblem(reason, text.clone()));
            self.problems.insert(reason, text);
        }
    }

    fn set_held(&mut self, held: BTreeSet<IpAddr>) {
        let arrived: Vec<IpAddr> = held.difference(&self.held).copied().collect();
        if !arrived.is_empty() {
            self.outbox.push(ServiceControllerInput::Arrived(arrived));
        }
        self.held = held;
    }

    fn set_claims(&mut self, claims: BTreeMap<IpAddr, MacAddress>) {
        for (vip, mac) in &claims {
            if self.claims.get(vip) != Some(mac) {
                self.outbox.push(ServiceControllerInput::Conflict(*vip, format_mac(*mac)));
            }
        }
        self.claims = claims;
    }

    fn set_has_pod(&mut self, has_pod: BTreeMap<IpAddr, bool>) {
        if self.has_pod != has_pod {
            self.outbox.push(ServiceControllerInput::HasPod(has_pod.clone()));
            self.has_pod = has_pod;
        }
    }
}
