//! What a node of a cluster has besides a single node: connections to its peers, and the log that
//! all members share.

use super::address::AddressEvent;
use super::assignments::NewHold;
use super::spread::SpreadWork;
use super::{Node, settings};
use kube_vip_config::{Config, LeaseTiming};
use kube_vip_cluster::consensus::placement::{Placement, PlacementRules};
use kube_vip_cluster::consensus::{
    Consensus, ConsensusRequest, ConsensusResponse, ConsensusSettings, ConsensusTransport,
    LOST_VOTER_TIMEOUT, NodeReport, RaftStatus,
};
use kube_vip_holds::{HoldMessage, NodeId, SenderInfo};
use kube_vip_cluster::peers::{PeerNetwork, PeerTransport, PeerView};
use kube_vip_sys::runtime::{self, LocalFuture, Notify, now};
use kube_vip_status::PeerConfigStatus;
use kube_vip_sys::clock::Instant;
use log::info;
use std::cell::{Cell, OnceCell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::PathBuf;
use std::rc::Rc;
use std::time::Duration;

/// How long the nodes check whether another host uses an address that was added.
const NEW_ADDRESS_PROBE_TIME: Duration = Duration::from_secs(1);
/// How often to compare this node's addresses with those of its peers.
const ADDRESS_CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// How long to wait for a peer's report. `status` waits for it, too.
const REPORT_TIMEOUT: Duration = Duration::from_millis(300);

type ConfigRequestHandler = Box<dyn Fn(ConsensusRequest) -> LocalFuture<ConsensusResponse>>;

/// What a peer reported about itself.
pub(super) struct PeerReport {
    /// The addresses in its configuration.
    addresses: Vec<IpAddr>,
    /// Why it doesn't use the configuration that the members agreed on.
    config_problem: Option<String>,
    pub(super) report: NodeReport,
    pub(super) received_at: Instant,
}

impl PeerReport {
    /// Returns true if the peer has received something from this node recently.
    pub(super) fn has_contact_with(&self, node: &str) -> bool {
        self.report.connected.iter().any(|id| id.as_str() == node)
    }
}

/// The connections to the peers and the shared log.
pub struct Cluster {
    network: OnceCell<Rc<PeerNetwork>>,
    /// `None` until the log has been read.
    consensus: OnceCell<Consensus>,
    /// A copy that is updated with each change, because every frame to a peer needs it.
    raft_status: RefCell<Option<RaftStatus>>,
    /// Notified when the log or this node's role has changed.
    pub(super) changed: Notify,
    /// While this node is the leader: its term, and what it has observed.
    pub(super) placement: RefCell<Option<(u64, Placement)>>,
    pub(super) placement_rules: Cell<PlacementRules>,
    /// The configured timing that the members agreed on.
    pub(super) agreed_timing: Cell<LeaseTiming>,
    /// The most addresses that Services had since the start. They [slow it down](settings::service_timing).
    /// Never lowered, because the keeper can't return to a faster timing before a restart.
    pub(super) peak_service_count: Cell<usize>,
    /// There may be Services, so other nodes may have a slower timing than this one.
    pub(super) has_services: bool,
    /// Addresses that this node has got, as long as the log doesn't know everything about that.
    pub(super) new_holds: RefCell<BTreeMap<IpAddr, Box<NewHold>>>,
    /// Notified when there are new ones, or when the log has changed.
    pub(super) holds_changed: Notify,
    /// This node's configuration file. Nodes that join get a copy.
    pub(super) config_file: PathBuf,
    /// Answers the peers' requests about configuration files.
    pub(super) config_handler: OnceCell<ConfigRequestHandler>,
    /// Why this node doesn't use the configuration that the members agreed on.
    pub(super) config_problem: RefCell<Option<String>>,
    /// Notified when the log may contain a new configuration.
    pub(super) config_changed: Notify,
    /// The same for the task that ends the trial of a new configuration.
    pub(super) trial_changed: Notify,
    pub(super) spread: SpreadWork,
    /// What each peer last reported about itself.
    pub(super) reports: RefCell<BTreeMap<NodeId, Box<PeerReport>>>,
    /// The peers that don't have the same addresses in their configuration as this node.
    pub(super) config_differences: RefCell<BTreeMap<NodeId, Box<PeerConfigStatus>>>,
}

impl Cluster {
    pub fn new(config: &Config, max_promise: Duration) -> Self {
        Self {
            network: OnceCell::default(),
            consensus: OnceCell::default(),
            raft_status: RefCell::default(),
            changed: Notify::default(),
            placement: RefCell::default(),
            placement_rules: Cell::new(PlacementRules {
                lease: config.timing.lease,
                max_promise,
                first_assignment_delay: NEW_ADDRESS_PROBE_TIME,
            }),
            agreed_timing: Cell::new(config.timing),
            peak_service_count: Cell::new(0),
            has_services: config.services.is_some(),
            new_holds: RefCell::default(),
            holds_changed: Notify::default(),
            config_file: config.file.clone(),
            config_handler: OnceCell::default(),
            config_problem: RefCell::default(),
            config_changed: Notify::default(),
            trial_changed: Notify::default(),
            spread: SpreadWork::new(config.weight),
            reports: RefCell::default(),
            config_differences: RefCell::default(),
        }
    }

    /// Connects to the nodes of a changed configuration. They can vote once the configurations of
    /// most members list them.
    ///
    /// # Errors
    /// A node has an invalid id.
    pub fn configure(&self, config: &Config) -> Result<(), String> {
        let members = settings::member_addresses(config)?;
        self.spread.weight.set(config.weight);
        if let (Some(network), Some(consensus)) = (self.network(), self.consensus()) {
            network.set_members(members);
            consensus.set_configured_members(settings::configured_nodes(config)?);
        }
        Ok(())
    }

    /// Sends a message. It is dropped if the peer can't be reached.
    pub fn send(&self, to: &NodeId, message: HoldMessage) {
        if let Some(network) = self.network.get() {
            network.send(to, message);
        }
    }

    /// Returns the connections to the peers. `None` while the node starts.
    pub fn network(&self) -> Option<&Rc<PeerNetwork>> {
        self.network.get()
    }

    /// Returns the shared log. `None` until it has been read.
    pub fn consensus(&self) -> Option<&Consensus> {
        self.consensus.get()
    }

    pub fn raft_status(&self) -> Option<RaftStatus> {
        self.raft_status.borrow().clone()
    }
}

impl Node {
    /// Connects to the peers and reads the log. From then on this node takes part in the cluster.
    pub(super) async fn join_cluster(
        self: &Rc<Self>,
        config: &Config,
        transport: impl PeerTransport,
    ) -> Result<(), String> {
        let Some(cluster) = &self.cluster else { return Ok(()) };
        let network = PeerNetwork::start_with(
            transport,
            settings::peer_network_settings(config, &self.me)?,
            Rc::new(Rc::downgrade(self)),
        );
        let _ = cluster.network.set(network.clone()); // this is called once
        let settings = ConsensusSettings {
            me: self.me.clone(),
            members: settings::configured_nodes(config)?,
            state_dir: config.state_dir.clone(),
            max_promise: cluster.placement_rules.get().max_promise,
            lost_voter_timeout: LOST_VOTER_TIMEOUT,
        };
        let _ = cluster.consensus.set(Consensus::start(settings, network).await?);
        self.read_log();
        runtime::spawn(self.clone().follow_log());
        runtime::spawn(self.clone().maintain_assignments());
        runtime::spawn(self.clone().confirm_holds());
        runtime::spawn(self.clone().compare_addresses());
        runtime::spawn(self.clone().maintain_slots());
        Ok(())
    }

    /// Returns the connections to the peers. `None` without a cluster, and while the node starts.
    pub(super) fn network(&self) -> Option<&Rc<PeerNetwork>> {
        self.cluster.as_ref()?.network()
    }

    /// Returns the peers that this node should be connected to, or is.
    pub(super) fn peers(&self) -> Vec<PeerView> {
        self.network().map_or(Vec::new(), |network| network.peers())
    }

    /// Returns the log that the members share. `None` without a cluster, and while the node starts.
    pub(super) fn consensus(&self) -> Option<&Consensus> {
        self.cluster.as_ref()?.consensus()
    }

    async fn follow_log(self: Rc<Self>) {
        let Some(consensus) = self.consensus() else { return };
        loop {
            consensus.wait_for_change().await;
            self.read_log();
        }
    }

    /// Applies the newest state of the log to this node.
    fn read_log(&self) {
        let Some(cluster) = &self.cluster else { return };
        let Some(consensus) = cluster.consensus() else { return };
        *cluster.raft_status.borrow_mut() = Some(consensus.raft_status());
        let view = consensus.consensus_view();
        if let Some(network) = cluster.network() {
            // Otherwise, 50 nodes would have 2,450 connections. One or two voters soon become more,
            // and then the holders need the new one at once.
            let needs_only_voters =
                consensus.is_permanent_learner() && view.members.unique_voters().len() >= 3;
            network.connect_only_to(needs_only_voters.then(|| view.members.unique_voters()));
        }
        let state = consensus.state();
        let is_cordoned = state.cordoned.contains(&self.me);
        self.handle_event(|core, now| {
            if let Some(holds) = core.holds() {
                holds.set_consensus(view);
            }
            core.handle_event_for_all(now, AddressEvent::Cordoned(is_cordoned));
        });
        cluster.changed.notify();
        cluster.holds_changed.notify();
        cluster.config_changed.notify();
        cluster.trial_changed.notify();
        cluster.spread.changed.notify();
    }

    /// Returns what every frame to a peer contains about this node.
    pub(super) fn sender_info(&self) -> SenderInfo {
        let now = now();
        let info =
            self.core.borrow_mut().holds().map(|holds| holds.sender_info(now)).unwrap_or_default();
        let Some(cluster) = &self.cluster else { return info };
        // Until the log has been read, the peers must not take this node for a new one.
        let info = SenderInfo { is_stopping: self.is_stopping.get(), ..info };
        match &*cluster.raft_status.borrow() {
            Some(raft) => SenderInfo { has_no_log: raft.has_no_log, ..info },
            None => info,
        }
    }

    /// Answers a request of a peer.
    pub(super) async fn answer_request(
        &self,
        from: &NodeId,
        request: ConsensusRequest,
    ) -> ConsensusResponse {
        let starting = || ConsensusResponse::Refused("it is starting".to_owned());
        let Some(cluster) = &self.cluster else { return starting() };
        match (request, cluster.config_handler.get()) {
            (ConsensusRequest::AwaitAddress(address), _) => self.wait_until_held(address).await,
            (ConsensusRequest::AwaitSlots(version), _) => self.confirm_slots(version).await,
            (ConsensusRequest::GetConfigStatus, _) => ConsensusResponse::ConfigStatus {
                addresses: self.addresses(),
                problem: cluster.config_problem.borrow().clone(),
                report: self.own_report(),
            },
            (
                request @ (ConsensusRequest::CheckConfig { .. }
                | ConsensusRequest::HasAdoptedConfig(_)),
                Some(answer),
            ) => answer(request).await,
            (request, _) => match cluster.consensus() {
                Some(consensus) => consensus.handle_request(from, request).await,
                None => starting(),
            },
        }
    }

    /// Asks all peers what only they know. Keeps the last report of a peer that doesn't answer.
    pub(super) async fn update_reports(&self) {
        let Some(cluster) = &self.cluster else { return };
        let Some(network) = cluster.network() else { return };
        let peers: Vec<NodeId> = network.peers().into_iter().map(|peer| peer.id).collect();
        cluster.reports.borrow_mut().retain(|id, _| peers.contains(id));
        let ask = |id: NodeId| {
            let request = ConsensusRequest::GetConfigStatus;
            let response = network.send_request(&id, request, REPORT_TIMEOUT);
            runtime::spawn(async move { (id, response.await) })
        };
        let queries: Vec<_> = peers.into_iter().map(ask).collect();
        for query in queries {
            if let Ok((id, Ok(ConsensusResponse::ConfigStatus { addresses, problem, report }))) =
                query.await
            {
                let report =
                    PeerReport { addresses, config_problem: problem, report, received_at: now() };
                cluster.reports.borrow_mut().insert(id, Box::new(report));
            }
        }
    }

    /// Regularly compares the addresses in the peers' configurations with this node's. A node whose
    /// configuration doesn't contain an address can't take it over.
    ///
    /// Only a difference that is found twice in a row counts: a change needs some time to reach all
    /// nodes, for example by a script.
    async fn compare_addresses(self: Rc<Self>) {
        let Some(cluster) = &self.cluster else { return };
        let mut last_found = BTreeMap::new();
        loop {
            let next = now() + ADDRESS_CHECK_INTERVAL;
            runtime::sleep_between(next, next + ADDRESS_CHECK_INTERVAL / 5).await;
            self.update_reports().await;
            let own_addresses = self.addresses();
            let found: BTreeMap<NodeId, Box<PeerConfigStatus>> = cluster
                .reports
                .borrow()
                .iter()
                .filter_map(|(id, peer)| {
                    let problem = peer.config_problem.clone();
                    let found = find_difference(&own_addresses, &peer.addresses, problem)?;
                    Some((id.clone(), Box::new(found)))
                })
                .collect();
            let mut confirmed = found.clone();
            confirmed.retain(|id, difference| last_found.get(id) == Some(&*difference));
            let before = cluster.config_differences.replace(confirmed.clone());
            last_found = found;
            for (id, difference) in &confirmed {
                if before.get(id) != Some(difference) {
                    info!("{id}: {difference}");
                }
            }
            for id in before.keys().filter(|id| !last_found.contains_key(*id)) {
                info!("{id}: its configuration has the same addresses as this node's again");
            }
        }
    }

    /// Returns the addresses of this node's configuration, sorted.
    pub(super) fn addresses(&self) -> Vec<IpAddr> {
        let mut addresses: Vec<_> = self.vips.borrow().iter().map(|vip| vip.address).collect();
        addresses.sort_unstable();
        addresses
    }

    /// Returns true if the node is known not to have this address in its configuration.
    pub(super) fn lacks_address(&self, node: &NodeId, address: IpAddr) -> bool {
        self.cluster.as_ref().is_some_and(|cluster| {
            let differences = cluster.config_differences.borrow();
            differences
                .get(node)
                .is_some_and(|difference| difference.lacks.binary_search(&address).is_ok())
        })
    }
}

/// Compares a peer's addresses with this node's. Returns `None` if there is nothing to report,
/// otherwise sorted addresses.
fn find_difference(
    own: &[IpAddr],
    peers: &[IpAddr],
    problem: Option<String>,
) -> Option<PeerConfigStatus> {
    if own == peers && problem.is_none() {
        return None; // the usual case, which has to be fast with thousands of addresses
    }
    let set = |all: &[IpAddr]| all.iter().copied().collect::<BTreeSet<_>>();
    let (own, peers) = (set(own), set(peers));
    let difference = PeerConfigStatus {
        lacks: own.difference(&peers).copied().collect(),
        more: peers.difference(&own).copied().collect(),
        problem,
    };
    (difference != PeerConfigStatus::default()).then_some(difference)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_peer_with_other_addresses_is_reported() {
        let addresses =
            |last: &[u8]| last.iter().map(|n| IpAddr::from([10, 0, 0, *n])).collect::<Vec<_>>();
        for (own, peers, text) in [
            (&[1, 2][..], &[2, 1][..], None),
            (&[1], &[2], Some("its configuration has no 10.0.0.1, but 10.0.0.2")),
            (&[1, 2], &[2], Some("its configuration has no 10.0.0.1")),
            (&[1], &[1, 2], Some("its configuration also has 10.0.0.2")),
        ] {
            assert_eq!(
                find_difference(&addresses(own), &addresses(peers), None)
                    .map(|difference| difference.to_string())
                    .as_deref(),
                text
            );
        }
    }
}
