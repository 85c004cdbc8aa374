//! What a node of a cluster has besides a single node: the log that all members share, and what its
//! peers report about themselves.

use crate::core::Input;
use crate::core::address::{Address, AddressInput};
use crate::core::fitness::Obstacle;
use crate::pair::{self, router_test};
use crate::report::machine;
use crate::spread::{Spread, SpreadWork};
use crate::{Node, drill, history, report, settings};
use kube_vip_cluster::consensus::{
    Consensus, ConsensusRequest, ConsensusResponse, ConsensusSettings, ConsensusTransport,
    LOST_VOTER_TIMEOUT, NodeReport, StorageError,
};
use kube_vip_cluster::peers::{
    MemberAddress, PeerEvent, PeerHandler, PeerMessage, PeerNetwork, PeerTransport, PeerView,
};
use kube_vip_config::{ClusterNode, Config};
use kube_vip_holds::{Instant, Members, NodeId, RunId};
use kube_vip_sys::runtime::{self, LocalFuture, now};
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::{Rc, Weak};
use std::time::Duration;

/// Shortest and longest pause between two rounds of reports. It doubles after the start.
const REPORT_INTERVAL: [Duration; 2] = [Duration::from_millis(300), Duration::from_secs(5)];

pub struct Cluster {
    pub network: Rc<PeerNetwork>,
    pub consensus: Consensus,
    pub spread: SpreadWork,
    /// When this node has last found that it has no quorum.
    pub no_quorum_at: Cell<Instant>,
    /// What each peer last reported about itself, and when.
    pub reports: RefCell<BTreeMap<NodeId, (NodeReport, Instant)>>,
}

pub fn start_network(node: &Rc<Node>, transport: impl PeerTransport) -> Rc<PeerNetwork> {
    let settings = settings::peer_network_settings(&node.config(), node.run);
    PeerNetwork::start(transport, settings, Rc::new(Handler(Rc::downgrade(node))))
}

/// Connects to the peers and reads the log. From then on the node takes part in the cluster.
pub async fn join(node: &Rc<Node>, transport: impl PeerTransport) -> Result<(), StorageError> {
    let (config, network) = (node.config(), start_network(node, transport));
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
        spread: SpreadWork::default(),
        no_quorum_at: Cell::new(now()),
        reports: RefCell::default(),
    });
    let cluster = node.cluster.get_or_init(|| cluster);
    runtime::spawn(cluster.clone().follow_log(node.clone()));
    runtime::spawn(cluster.clone().follow_reports(node.clone()));
    runtime::spawn(Spread { node: node.clone(), cluster: cluster.clone() }.maintain_slots());
    Ok(())
}

impl Cluster {
    pub fn is_leader(&self) -> bool {
        self.consensus.raft_status().leading_term() > 0
    }

    /// Passes the configuration on to the connections.
    ///
    /// A node that has left `nodes` stays connected until it has left the log, too. Until then a
    /// failover may need its vote, and the other files may still list it for a long time.
    pub fn configure_network(&self, node: &Node) {
        let (mut settings, members) =
            (settings::peer_network_settings(&node.config(), node.run), self.consensus.members());
        for PeerView { id, address, .. } in self.network.peers() {
            let is_listed = settings.members.iter().any(|member| member.id == id);
            if settings.are_members_listed && !is_listed && members.has_vote(&id) {
                settings.members.push(MemberAddress { id, address });
            }
        }
        self.network.configure(settings);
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
                self.configure_network(&node);
            }
            node.notify_change();
            self.consensus.wait_for_change().await;
        }
    }

    /// Asks the peers regularly what only they know.
    async fn follow_reports(self: Rc<Self>, node: Rc<Node>) {
        let mut pause = REPORT_INTERVAL[0];
        loop {
            runtime::sleep_between(now() + pause, now() + pause * 6 / 5).await;
            pause = (pause * 2).min(REPORT_INTERVAL[1]);
            let config = node.config();
            node.ping_keeper();
            if !report::has_majority(&node) {
                self.no_quorum_at.set(now());
            }
            self.update_reports(&node).await;
            let in_use = node.core().longest_lease();
            self.consensus.set_longest_lease(in_use.max(settings::longest_lease(&config)));
        }
    }

    /// Returns `None` if the peer doesn't answer in time.
    pub fn ask_for_report(&self, id: &NodeId) -> impl Future<Output = Option<NodeReport>> + use<> {
        let limit = self.network.request_timeout();
        let response = self.network.send_request(id, ConsensusRequest::GetReport, limit);
        async {
            let Ok(ConsensusResponse::Report(report)) = response.await else { return None };
            Some(*report)
        }
    }

    /// Asks all peers for their reports. Of a peer that doesn't answer, it keeps the addresses.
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
                    (old.machine, old.settings) = Default::default();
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
        let reports = self.reports.borrow();
        machine::compare_backends(
            node,
            &Vec::from_iter(reports.values().map(|(it, _)| &it.machine)),
        );
        // A node without a vote gets no bids, so it only knows the holders from the voters.
        for vip in node.config().vips.iter().filter(|_| members.others.contains(&node.me)) {
            let holder = holders.remove(&vip.address);
            let is_news = |known: &Address| !known.is_leased() && known.holder.0 != holder;
            if node.core().address(vip.address).is_some_and(is_news) {
                node.handle_address(vip.address, AddressInput::Holder(holder));
            }
        }
    }

    /// Returns a line for each peer that may still need this node's file, according to the last
    /// reports.
    pub fn list_outdated_peers(&self, node: &Node) -> Vec<String> {
        let (config, reports) = (node.config(), self.reports.borrow());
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
        config
            .remotes
            .iter()
            .filter(|_| config.voter_names().is_none())
            .filter_map(describe)
            .collect()
    }
}

/// Returns what to do if a peer runs with other settings than this node.
pub fn explain_other_settings(config: &Config, peer: &str, report: &NodeReport) -> Option<String> {
    let (keys, me) = (config.digest.differences(&report.settings).join(", "), &config.local.id);
    // A file with `localPeer` only fits its own machine.
    let fix = if config.is_shared { "Copy the right one to" } else { "Make the same change on" };
    (!keys.is_empty()).then(|| {
        format!(
            "the files of {peer} and {me} differ in {keys}. {fix} the other machine, and run `sudo kube-vip reload` there"
        )
    })
}

/// Handles what the peers send. Once the node has ended, that is ignored.
struct Handler(Weak<Node>);

impl PeerHandler for Handler {
    fn on_event(&self, peer: &NodeId, event: PeerEvent) {
        let Some(node) = self.0.upgrade() else { return };
        match event {
            PeerEvent::Message(PeerMessage::History(changes), _) => {
                history::merge(&node, peer, changes)
            }
            PeerEvent::Message(..) => node.handle(Input::Peer(peer.clone(), event)),
            PeerEvent::Connected | PeerEvent::Disconnected => {
                node.handle(Input::Peer(peer.clone(), event));
                node.pair.on_connection_changed();
                history::share(&node, peer);
                node.notify_change();
            }
        }
    }

    fn on_exit(&self, run: RunId) {
        self.0.upgrade().into_iter().for_each(|node| node.handle(Input::Exited(run)));
    }

    fn on_refusal(&self) {
        self.0.upgrade().into_iter().for_each(|node| node.notify_change());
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
            match request {
                ConsensusRequest::AwaitSlots(version) => spread.confirm_slots(version).await,
                ConsensusRequest::Pair(theirs) => {
                    if pair::partner(node).as_ref() == Some(&from) {
                        node.pair.on_report(node, *theirs);
                    }
                    ConsensusResponse::Pair(node.pair.report(node).into())
                }
                ConsensusRequest::TestRouter(step)
                    if pair::partner(node).as_ref() == Some(&from) =>
                {
                    router_test::do_step(node, *step).await
                }
                ConsensusRequest::GetReport => {
                    machine::refresh(node).await;
                    ConsensusResponse::Report(report::own_report(node, cluster).into())
                }
                ConsensusRequest::AskAsClient(address, port) => {
                    let problem = drill::ask_as_client(node, address, port).await;
                    problem.map_or(ConsensusResponse::Done, ConsensusResponse::Refused)
                }
                request => cluster.consensus.handle_request(&from, request).await,
            }
        })
    }

    fn has_no_log(&self) -> bool {
        // Only a node without a log waits for its disk before it has a cluster.
        let has_none =
            |node: Rc<Node>| node.cluster().is_none_or(|it| it.consensus.raft_status().has_no_log);
        self.0.upgrade().is_some_and(has_none)
    }

    fn config_text(&self) -> Option<String> {
        self.0.upgrade().map(|node| node.config().text.to_string())
    }
}
