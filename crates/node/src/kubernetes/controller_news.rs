//! Tells the thread that watches Services about this node and its VIPs.

use super::Kubernetes;
use crate::Node;
use crate::daemon::Daemon;
use crate::extension::Extension;
use crate::inventory::Voters;
use kube_vip_common::text::{join_first, join_with};
use kube_vip_holds::{Instant, NodeId};
use kube_vip_keeper::MAX_VIPS_PER_NODE;
use kube_vip_keeper::frames::{MacAddress, format_mac};
use kube_vip_kubernetes::services::controller::ServiceControllerInput;
use kube_vip_status::Obstacle;
use kube_vip_sys::ipc::Queue;
use kube_vip_sys::runtime::{self, now};
use smol::future::FutureExt;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::rc::Rc;
use std::time::Duration;

/// How often to check if other machines claim VIPs, and which Services have no ready Pod.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How long a node that Kubernetes lists may be unreachable before an event says so.
const FIRST_CONTACT_TIME: Duration = Duration::from_secs(10);
/// A VIP that has had no holder for this long isn't just starting or moving.
const MAX_MOVE_TIME: Duration = Duration::from_secs(5);

pub(super) struct ControllerInformant {
    kubernetes: Rc<Kubernetes>,
    daemon: Rc<Daemon>,
    node: Rc<Node>,
}

impl ControllerInformant {
    pub(super) fn new(kubernetes: Rc<Kubernetes>, daemon: &Rc<Daemon>) -> Self {
        Self { kubernetes, daemon: daemon.clone(), node: daemon.node.clone() }
    }

    /// Returns a message if this node can't open its cluster port, or if some peers have never
    /// answered. The caller keeps `silent_since` between calls: it says when each such peer was
    /// first seen.
    fn find_port_problem(&self, silent_since: &mut BTreeMap<NodeId, Instant>) -> Option<String> {
        let port = self.node.config().local.address.port();
        // A node with a `registration` finds its peers through Kubernetes, and only gets a cluster
        // after opening its port. If the cluster is still missing after a while, blame the port.
        if self.kubernetes.registration.is_some() && self.node.cluster().is_none() {
            if now() < self.daemon.started + FIRST_CONTACT_TIME {
                return None;
            }
            return Some(format!(
                "kube-vip can't use port {port}, so this node has no VIPs of Services. Choose another `clusterPort`"
            ));
        }

        // Rebuild the map, so that peers which have answered or were removed drop out.
        let before = std::mem::take(silent_since);
        for peer in self.node.peers() {
            if peer.last_contact.is_none() {
                let since = before.get(&peer.id).copied().unwrap_or_else(now);
                silent_since.insert(peer.id, since);
            }
        }

        let unreached: Vec<&NodeId> = silent_since
            .iter()
            .filter(|(_, since)| now() >= **since + FIRST_CONTACT_TIME)
            .map(|(id, _)| id)
            .collect();
        if unreached.is_empty() {
            return None;
        }
        Some(format!(
            "kube-vip can't reach {}. If it runs there, open TCP and UDP port {port} between the nodes. Otherwise Services may lose their VIPs when a node fails",
            join_first(&unreached, ", ")
        ))
    }

    /// Returns advice for the user if silent voters have left this node without a quorum for a
    /// while. Only applies to nodes that find each other through Kubernetes. The caller keeps
    /// `lost_at` between calls: it says when the quorum was lost.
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

        // Give the voters as much time to return as a new node gets for its first contact.
        let since = *lost_at.get_or_insert_with(now);
        if now() < since + FIRST_CONTACT_TIME {
            return None;
        }

        // One of two voters can replace the missing vote with a Lease from the API server.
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
    pub(super) async fn run(self, outbox: Queue<ServiceControllerInput>) {
        let mut controller = ControllerLink::new(outbox);
        let mut silent_since = BTreeMap::new();
        let mut quorum_lost_at = None;
        loop {
            let role_change =
                self.node.wait_until(|| self.is_service_allocator() != controller.is_allocator);
            role_change.or(runtime::sleep(CHECK_INTERVAL)).await;

            // What the peers say decides whether this node may take a VIP in another network.
            if !self.kubernetes.far_vips().is_empty() {
                self.node.update_obstacles();
            }

            // Without an API server, the thread makes no new list.
            let other_vips = self.kubernetes.list_other_vips(&self.node);
            if other_vips.iter().any(|vip| self.kubernetes.service_vips.borrow().contains_key(vip))
            {
                self.kubernetes.list_outdated.notify();
            }
            controller.set_other_vips(other_vips);

            let peers =
                self.node.inventory().peers.iter().map(|peer| peer.id.to_string()).collect();
            controller.set_nodes(self.service_capacity(), peers);
            controller.set_allocator(self.is_service_allocator());
            controller.set_problem("PeerPort", self.find_port_problem(&mut silent_since));
            controller.set_problem("NoQuorum", self.find_quorum_problem(&mut quorum_lost_at));
            controller.set_held(self.held_service_vips());
            controller.set_claims(self.claimed_vips());

            // Only the allocator, the node that assigns VIPs to Services, reports which VIPs have a
            // Pod.
            let mut has_pod = BTreeMap::new();
            if controller.is_allocator {
                // Assume that each VIP of the last report has a Pod now, so that recoveries are
                // reported. The second loop overwrites the VIPs that have none.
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

    /// Returns true if this node is the one that assigns VIPs to Services: a node without peers,
    /// the holder of the Services' Lease, or the Raft leader.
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

    /// Returns the VIPs that need a Pod on their holder, but for which no node seems to have one.
    /// Another node that had one would take the VIP.
    fn vips_without_pod(&self) -> Vec<IpAddr> {
        let core = self.node.core();
        let mut vips = Vec::new();
        for (&address, vip) in self.kubernetes.service_vips.borrow().iter() {
            let Some(local) = core.vip(address) else { continue };
            let has_settled = now() >= local.holder.since.max(core.quorum_since) + MAX_MOVE_TIME;
            let has_other_holder = !local.is_held() && local.holder.node.is_some();
            let lacks_pod = vip.obstacle.is_some_and(Obstacle::is_missing_pod) && !has_other_holder;

            if has_settled && (lacks_pod || vip.has_no_pod_to_follow()) {
                vips.push(address);
            }
        }
        vips
    }

    /// Returns the VIPs that another machine claims, each with that machine's MAC address.
    fn claimed_vips(&self) -> BTreeMap<IpAddr, MacAddress> {
        let is_allocator = self.is_service_allocator();
        let core = self.node.core();
        // Each node reports claims of the VIPs that it holds. The allocator, which assigns VIPs to
        // Services, reports claims of all VIPs, because a claimed VIP may have no holder at all.
        let vips = core.vips().filter(|vip| is_allocator || vip.is_held());
        vips.filter_map(|vip| Some((vip.settings.address, vip.tally.conflicting_mac?))).collect()
    }
}

/// Remembers what the thread that watches Services was last told, and sends it only changes.
struct ControllerLink {
    outbox: Queue<ServiceControllerInput>,
    /// `None` until the first message.
    capacity: Option<usize>,
    peers: Vec<String>,
    /// `None` until the first message.
    other_vips: Option<BTreeSet<IpAddr>>,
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
            other_vips: None,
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

    fn set_other_vips(&mut self, vips: BTreeSet<IpAddr>) {
        if self.other_vips.as_ref() != Some(&vips) {
            self.outbox.push(ServiceControllerInput::OtherVips(vips.clone()));
            self.other_vips = Some(vips);
        }
    }

    fn set_allocator(&mut self, is_allocator: bool) {
        if self.is_allocator != is_allocator {
            self.outbox.push(ServiceControllerInput::IsAllocator(is_allocator));
            self.is_allocator = is_allocator;
        }
    }

    /// Sends a problem to the thread if its `text` is new for this `reason`. With `None`, the
    /// problem is over: nothing is sent, but the problem will be sent again if it returns.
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
