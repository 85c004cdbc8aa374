//! What a node of a cluster has besides a single node: the log that all members share, and what its
//! peers report about themselves.

use crate::address::{Address, AddressInput};
use crate::core::Input;
use crate::fitness::Obstacle;
use crate::pair::{self, router_test};
use crate::spread::{Spread, SpreadWork};
use crate::{Node, journal, machine, ports, settings, snapshot};
use kube_vip_cluster::consensus::cluster_state::MAX_CONFIG_BYTES;
use kube_vip_cluster::consensus::{
    ClusterCommand, Consensus, ConsensusRequest, ConsensusResponse, ConsensusSettings,
    ConsensusTransport, LOST_VOTER_TIMEOUT, NodeReport, PortFinding, StorageError,
};
use kube_vip_cluster::peers::{PeerEvent, PeerHandler, PeerMessage, PeerNetwork, PeerTransport};
use kube_vip_common::gather::Gather;
use kube_vip_config::Config;
use kube_vip_holds::{Instant, Members, NodeId, RunId, fingerprint};
use kube_vip_status::picture::PeerConfigStatus;
use kube_vip_sys::runtime::{self, LocalFuture, now};
use log::info;
use std::cell::{OnceCell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::rc::{Rc, Weak};
use std::time::Duration;

/// Shortest and longest pause between two rounds of reports. It doubles after the start.
const REPORT_INTERVAL: [Duration; 2] = [Duration::from_millis(300), Duration::from_secs(5)];
/// How long to wait for a peer's report. `status` waits for it, too.
const REPORT_TIMEOUT: Duration = Duration::from_millis(700);

type ConfigRequestHandler = Box<dyn Fn(ConsensusRequest) -> LocalFuture<ConsensusResponse>>;

pub struct Cluster {
    pub network: Rc<PeerNetwork>,
    pub consensus: Consensus,
    /// Answers the peers' requests about configuration files.
    pub config_handler: OnceCell<ConfigRequestHandler>,
    /// Why this node doesn't use the configuration that the members agreed on.
    pub config_problem: RefCell<Option<String>>,
    pub spread: SpreadWork,
    /// What each peer last reported about itself, and when.
    pub reports: RefCell<BTreeMap<NodeId, (NodeReport, Instant)>>,
    /// What this node has found at the ports of the others.
    pub port_findings: RefCell<Vec<PortFinding>>,
    /// The peers that don't have the same configuration as this node.
    pub config_differences: RefCell<BTreeMap<NodeId, PeerConfigStatus>>,
}

/// Connects to the peers and reads the log. From then on the node takes part in the cluster.
pub async fn join(node: &Rc<Node>, transport: impl PeerTransport) -> Result<(), StorageError> {
    let config = node.config();
    let network_settings = settings::peer_network_settings(&config, node.run);
    let network =
        PeerNetwork::start(transport, network_settings, Rc::new(Handler(Rc::downgrade(node))));
    let network = node.network.get_or_init(|| network).clone();
    let settings = ConsensusSettings {
        me: node.me.clone(),
        members: settings::configured_nodes(&config),
        state_dir: config.state_dir.clone(),
        longest_lease: settings::longest_lease(&config),
        lost_voter_timeout: LOST_VOTER_TIMEOUT,
    };
    let cluster = Rc::new(Cluster {
        consensus: Consensus::start(settings, network.clone()).await?,
        network,
        config_handler: OnceCell::new(),
        config_problem: RefCell::default(),
        spread: SpreadWork::default(),
        reports: RefCell::default(),
        port_findings: RefCell::default(),
        config_differences: RefCell::default(),
    });
    let cluster = node.cluster.get_or_init(|| cluster);
    runtime::spawn(cluster.clone().follow_log(node.clone()));
    runtime::spawn(cluster.clone().follow_reports(node.clone()));
    runtime::spawn(crate::lan::watch(node.clone()));
    runtime::spawn(Spread { node: node.clone(), cluster: cluster.clone() }.maintain_slots());
    Ok(())
}

impl Cluster {
    pub fn is_leader(&self) -> bool {
        self.consensus.raft_status().leading_term() > 0
    }

    /// Passes each new state of the log to the core.
    async fn follow_log(self: Rc<Self>, node: Rc<Node>) {
        let mut known = Members::default();
        loop {
            let is_cordoned = self.consensus.state().cordoned.contains(&node.me);
            node.handle(Input::Obstacle(Obstacle::Cordoned, is_cordoned));
            node.update_wishes();
            let members = self.consensus.members();
            // Otherwise, 50 nodes would have 1,225 connections. One or two voters soon become more,
            // and then the holders need the new one at once.
            let voters = Some(members.voters()).filter(|voters| voters.len() >= 3);
            self.network.connect_only_to(voters.filter(|_| self.consensus.is_permanent_learner()));
            if members != known {
                known = members.clone();
                node.handle(Input::Members(members));
            }
            node.notify_change();
            self.consensus.wait_for_change().await;
        }
    }

    /// Asks the peers regularly what only they know.
    async fn follow_reports(self: Rc<Self>, node: Rc<Node>) {
        let (mut pause, mut last_found) = (REPORT_INTERVAL[0], BTreeMap::new());
        loop {
            runtime::sleep_between(now() + pause, now() + pause * 6 / 5).await;
            pause = (pause * 2).min(REPORT_INTERVAL[1]);
            let (asked_at, config) = (now(), node.config());
            node.ping_keeper();
            self.update_reports(&node).await;
            let in_use = node.core().longest_lease();
            self.consensus.set_longest_lease(in_use.max(settings::longest_lease(&config)));
            last_found = self.compare_addresses(&config, &last_found);
            if let Some(command) = self.find_common_config(&node.me, &config, asked_at) {
                let _ = self.consensus.write_command(command).await; // the next round tries again
            }
        }
    }

    /// Returns `None` if the peer doesn't answer in time.
    pub fn ask_for_report(&self, id: &NodeId) -> impl Future<Output = Option<NodeReport>> + use<> {
        let response = self.network.send_request(id, ConsensusRequest::GetReport, REPORT_TIMEOUT);
        async {
            let Ok(ConsensusResponse::Report(report)) = response.await else { return None };
            Some(*report)
        }
    }

    /// Asks all peers for their reports. Of a peer that doesn't answer, it keeps what the last one
    /// said about its configuration.
    pub async fn update_reports(&self, node: &Node) {
        let peers: Vec<NodeId> = self.network.peers().into_iter().map(|peer| peer.id).collect();
        self.reports.borrow_mut().retain(|id, _| peers.contains(id));
        let ask = |id| runtime::spawn(self.ask_for_report(id));
        let queries: Vec<_> = peers.iter().map(ask).collect();
        machine::refresh(node).await;
        let (members, mut holders) = (self.consensus.members(), BTreeMap::new());
        for (id, query) in peers.into_iter().zip(queries) {
            let Ok(Some(report)) = query.await else {
                if let Some((old, _)) = self.reports.borrow_mut().get_mut(&id) {
                    (old.machine, old.ports) = Default::default();
                }
                continue;
            };
            if members.has_vote(&id) && members.others.contains(&node.me) {
                let held =
                    report.addresses.iter().filter_map(|(ip, it)| Some((*ip, it.clone()?.0)));
                holders.extend(held.filter(|(_, holder)| *holder != node.me));
            }
            self.reports.borrow_mut().insert(id, (report, now()));
        }
        // A node without a vote gets no bids, so it only knows the holders from the voters.
        for vip in node.config().vips.iter().filter(|_| members.others.contains(&node.me)) {
            let holder = holders.remove(&vip.address);
            let is_news = |known: &Address| !known.is_leased() && known.holder.0 != holder;
            if node.core().address(vip.address).is_some_and(is_news) {
                node.handle_address(vip.address, AddressInput::Holder(holder));
            }
        }
    }

    /// Compares the peers' addresses with this node's, and returns the differences. A node whose
    /// configuration doesn't contain an address can't take it over.
    ///
    /// Only a difference that is found twice in a row counts: a change needs some time to reach all
    /// nodes, for example by a script.
    fn compare_addresses(
        &self,
        config: &Config,
        last_found: &BTreeMap<NodeId, PeerConfigStatus>,
    ) -> BTreeMap<NodeId, PeerConfigStatus> {
        let own: BTreeSet<IpAddr> = config.vips.iter().map(|vip| vip.address).gather();
        let mut found = BTreeMap::new();
        for (id, (report, _)) in &*self.reports.borrow() {
            if !report.addresses.keys().eq(&own) || report.config_problem.is_some() {
                let theirs = report.addresses.keys().copied().gather();
                let difference = PeerConfigStatus {
                    lacks: own.difference(&theirs).copied().collect(),
                    more: theirs.difference(&own).copied().collect(),
                    problem: report.config_problem.clone(),
                };
                found.insert(id.clone(), difference);
            }
        }
        let mut confirmed = found.clone();
        confirmed.retain(|id, difference| last_found.get(id) == Some(difference));
        let before = self.config_differences.replace(confirmed.clone());
        for (id, difference) in confirmed.iter().filter(|(id, it)| before.get(id) != Some(it)) {
            info!("{id}: {difference}");
        }
        for id in before.keys().filter(|id| !found.contains_key(*id)) {
            info!("{id}: its configuration has the same addresses as this node's again");
        }
        found
    }

    /// On the leader: returns the command that makes its configuration the agreed one, if most nodes
    /// of a new cluster have it, or if all nodes were restarted with it.
    fn find_common_config(
        &self,
        me: &NodeId,
        config: &Config,
        since: Instant,
    ) -> Option<ClusterCommand> {
        let (state, members, reports) =
            (self.consensus.state(), self.consensus.members(), self.reports.borrow());
        let own = fingerprint(config.text.bytes());
        let same = |id: &NodeId| {
            reports.get(id).filter(|(it, at)| *at >= since && it.config_fingerprint == own)
        };
        let is_common = match &state.config {
            None => members.has_majority(|id| id == me || same(id).is_some()),
            Some(agreed) => {
                let differs = |id: &NodeId| {
                    id == me || same(id).is_some_and(|(it, _)| it.config_problem.is_some())
                };
                *agreed.text != *config.text
                    && agreed.previous_text.is_none()
                    && members.voters().iter().chain(&members.others).all(differs)
            }
        };
        let replaces = state.config.as_ref().map(|agreed| agreed.id.clone());
        (is_common && self.is_leader() && config.is_shared && config.text.len() <= MAX_CONFIG_BYTES)
            .then(|| ClusterCommand::CommonConfig { text: config.text.to_string(), replaces })
    }
}

/// Handles what the peers send. Once the node has ended, that is ignored.
struct Handler(Weak<Node>);

impl PeerHandler for Handler {
    fn on_event(&self, peer: &NodeId, event: PeerEvent) {
        let Some(node) = self.0.upgrade() else { return };
        match event {
            PeerEvent::Message(PeerMessage::History(changes), _) => {
                journal::merge(&node, peer, changes)
            }
            PeerEvent::Message(..) => node.handle(Input::Peer(peer.clone(), event)),
            PeerEvent::Connected | PeerEvent::Disconnected => {
                node.handle(Input::Peer(peer.clone(), event));
                node.pair.on_connection_changed();
                journal::share(&node, peer);
                node.notify_change();
            }
        }
    }

    fn on_exit(&self, run: RunId) {
        self.0.upgrade().into_iter().for_each(|node| node.handle(Input::Exited(run)));
    }

    fn answer_request(
        &self,
        from: &NodeId,
        request: ConsensusRequest,
    ) -> LocalFuture<ConsensusResponse> {
        let (node, from) = (self.0.upgrade(), from.clone());
        Box::pin(async move {
            let Some(spread) = node.as_ref().and_then(Spread::of) else {
                return ConsensusResponse::Refused("it is starting or stopping".to_owned());
            };
            let Spread { node, cluster } = &spread;
            match (request, cluster.config_handler.get()) {
                (ConsensusRequest::AwaitSlots(version), _) => spread.confirm_slots(version).await,
                (ConsensusRequest::Pair(theirs), _) => {
                    if pair::partner(node).as_ref() == Some(&from) {
                        node.pair.on_report(node, theirs);
                    }
                    ConsensusResponse::Pair(node.pair.report(node))
                }
                (ConsensusRequest::ReadRouter(reads), _)
                    if pair::partner(node).as_ref() == Some(&from) =>
                {
                    router_test::send_reads(node, reads).await
                }
                (ConsensusRequest::GetReport, _) => {
                    machine::refresh(node).await;
                    ConsensusResponse::Report(snapshot::own_report(node, cluster).into())
                }
                (ConsensusRequest::AskAsClient(address, port), _) => {
                    let problem = ports::ask_as_client(node, address, port).await;
                    problem.map_or(ConsensusResponse::Done, ConsensusResponse::Refused)
                }
                (
                    request @ (ConsensusRequest::CheckConfig { .. }
                    | ConsensusRequest::HasAdoptedConfig(_)),
                    Some(answer),
                ) => answer(request).await,
                (request, _) => cluster.consensus.handle_request(&from, request).await,
            }
        })
    }

    fn has_no_log(&self) -> bool {
        // Only a node without a log waits for its disk before it has a cluster.
        let has_none =
            |node: Rc<Node>| node.cluster().is_none_or(|it| it.consensus.raft_status().has_no_log);
        self.0.upgrade().is_some_and(has_none)
    }

    fn read_config_file(&self) -> LocalFuture<Option<String>> {
        let file = self.0.upgrade().map(|node| node.config().file.clone());
        Box::pin(async move {
            let file = file?;
            runtime::run_blocking(move || std::fs::read_to_string(file).ok()).await.ok().flatten()
        })
    }
}
