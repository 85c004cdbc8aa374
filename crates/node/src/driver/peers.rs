//! Connects a node to its cluster: passes on what the peers send, and what the Raft log says.

use crate::context::cluster::Cluster;
use crate::core::Input;
use crate::{Node, drill, pair, report, settings};
use kube_vip_cluster::consensus::{
    Consensus, ConsensusSettings, LOST_VOTER_TIMEOUT, RemovalEvidence, StorageError,
};
use kube_vip_cluster::peers::{
    MemberAddress, PeerEvent, PeerHandler, PeerMessage, PeerNetwork, PeerTransport, PeerView,
    Refusal, Route,
};
use kube_vip_cluster::requests::{PeerRequest, PeerResponse};
use kube_vip_holds::{Members, NodeId, RunId};
use kube_vip_status::Obstacle;
use kube_vip_sys::runtime::{self, LocalFuture, now};
use std::cell::Cell;
use std::rc::{Rc, Weak};
use std::time::Duration;

/// The pause in [`keep_checking`].
const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// Connects to the peers and reads the log. From then on the node takes part in the cluster.
pub(crate) async fn join(
    node: &Rc<Node>,
    transport: impl PeerTransport,
) -> Result<(), StorageError> {
    let inventory = node.inventory();
    let network_settings = settings::peer_network_settings(&inventory, node.run);
    let handler = Rc::new(Handler(Rc::downgrade(node)));
    let network = PeerNetwork::start(transport, network_settings, handler);
    let network = node.network.get_or_init(|| network).clone();
    let settings = ConsensusSettings {
        me: node.me.clone(),
        members: settings::configured_nodes(&inventory),
        state_dir: node.config().state_dir.clone(),
        longest_lease: settings::longest_lease(&inventory),
        lost_voter_timeout: LOST_VOTER_TIMEOUT,
    };
    let cluster = Rc::new(Cluster {
        consensus: Consensus::start(settings, network.clone()).await?,
        network,
        no_quorum_at: Cell::new(now()),
    });
    let cluster = node.cluster.get_or_init(|| cluster);
    runtime::spawn(follow_log(node.clone(), cluster.clone()));
    runtime::spawn(keep_checking(node.clone(), cluster.clone()));
    if let Some(spread) = node.spread() {
        runtime::spawn(spread.maintain_slots());
    }
    Ok(())
}

/// Passes the configuration on to the connections.
///
/// A node that has left `nodes` stays connected until it has left the log, too. Until then a
/// failover may need its vote, and the other files may still list it for a long time.
pub(crate) fn configure_network(node: &Node, cluster: &Cluster) {
    let (mut settings, members) =
        (settings::peer_network_settings(&node.inventory(), node.run), cluster.consensus.members());
    for PeerView { id, address, .. } in cluster.network.peers() {
        let is_listed = settings.members.iter().any(|member| member.id == id);
        if settings.are_members_listed && !is_listed && members.has_vote(&id) {
            settings.members.push(MemberAddress { id, address });
        }
    }
    cluster.network.configure(settings);
}

/// Passes each new state of the log to the core.
async fn follow_log(node: Rc<Node>, cluster: Rc<Cluster>) {
    let mut known = Members::default();
    loop {
        let is_cordoned = cluster.consensus.state().cordoned.contains(&node.me);
        node.handle(Input::Obstacle(Obstacle::Cordoned, is_cordoned));
        node.history.update_placements(&node);
        let members = cluster.consensus.members();
        // Otherwise, 50 nodes would have 1,225 connections. One or two voters soon become more,
        // and then the holders need the new one at once.
        let voters = Some(members.voters()).filter(|voters| voters.len() >= 3);
        cluster
            .network
            .connect_only_to(voters.filter(|_| cluster.consensus.is_permanent_learner()));
        if members != known {
            known = members.clone();
            node.handle(Input::Members(members));
            configure_network(&node, &cluster);
        }
        node.notify_change();
        cluster.consensus.wait_for_change().await;
    }
}

/// Looks regularly at what no event announces: a frozen keeper, a silent quorum, a peer's longer lease.
async fn keep_checking(node: Rc<Node>, cluster: Rc<Cluster>) {
    loop {
        node.ping_keeper();
        if !node.has_quorum() {
            cluster.no_quorum_at.set(now());
        }
        let in_use = node.core().longest_lease();
        cluster.consensus.set_longest_lease(in_use.max(settings::longest_lease(&node.inventory())));

        runtime::sleep_between(now() + CHECK_INTERVAL, now() + CHECK_INTERVAL * 6 / 5).await;
    }
}

/// Returns what a refusal says about a removal of this node.
fn find_evidence(refusal: &Refusal) -> Option<RemovalEvidence> {
    if !refusal.is_excluded {
        return None;
    }
    if refusal.is_replaced {
        return Some(RemovalEvidence::Namesake);
    }
    refusal.members_term.map(|term| RemovalEvidence::NewerList { term })
}

/// Handles what the peers send. Once the node has ended, that is ignored.
struct Handler(Weak<Node>);

impl PeerHandler for Handler {
    fn on_event(&self, peer: &NodeId, event: PeerEvent) {
        let Some(node) = self.0.upgrade() else { return };
        match event {
            PeerEvent::Message(PeerMessage::History(changes), _) => {
                node.history.merge(&node, peer, changes)
            }
            PeerEvent::Message(PeerMessage::Facts(facts), _) => {
                node.handle(Input::PeerFacts(peer.clone(), facts))
            }
            PeerEvent::Message(..) => node.handle(Input::Peer(peer.clone(), event)),
            PeerEvent::Connected | PeerEvent::Disconnected => {
                if event == PeerEvent::Connected
                    && let Some(cluster) = node.cluster()
                {
                    cluster.consensus.record_acceptance(peer);
                }
                node.handle(Input::Peer(peer.clone(), event));
                node.pair.on_connection_changed();
                node.history.share(&node, peer);
                if let Some(facts) = node.published.borrow().clone() {
                    node.send(peer, PeerMessage::Facts(facts), Route::Connection);
                }
                node.notify_change();
            }
        }
    }

    fn on_exit(&self, run: RunId) {
        self.0.upgrade().into_iter().for_each(|node| node.handle(Input::Exited(run)));
    }

    fn on_refusal(&self, peer: &NodeId, refusal: &Refusal) {
        let Some(node) = self.0.upgrade() else { return };
        if refusal.has_log {
            self.on_log_met(peer);
        }
        if let Some(evidence) = find_evidence(refusal)
            && let Some(cluster) = node.cluster()
        {
            cluster.consensus.record_exclusion(peer, evidence);
        }
        node.notify_change();
    }

    fn on_log_met(&self, peer: &NodeId) {
        let Some(node) = self.0.upgrade() else { return };
        if let Some(cluster) = node.cluster() {
            cluster.consensus.record_log_met(peer);
        }
    }

    fn members_term(&self) -> Option<u64> {
        let members = self.0.upgrade()?.cluster()?.consensus.members();
        Some(members.version?.term)
    }

    fn answer_request(&self, from: &NodeId, request: PeerRequest) -> LocalFuture<PeerResponse> {
        let (node, from) = (self.0.upgrade(), from.clone());
        Box::pin(async move {
            let Some((node, spread)) = node.as_ref().and_then(|it| Some((it, it.spread()?))) else {
                return PeerResponse::Refused("it is starting or stopping".to_owned());
            };
            let cluster = &spread.cluster;
            match request {
                PeerRequest::AwaitSlots(version) => spread.confirm_slots(version).await,
                PeerRequest::Pair(theirs) => {
                    if pair::partner(node).as_ref() == Some(&from) {
                        node.pair.on_report(node, *theirs);
                    }
                    PeerResponse::Pair(node.pair.report(node).into())
                }
                PeerRequest::TestRouter(step) if pair::partner(node).as_ref() == Some(&from) => {
                    node.pair.do_step(node, *step).await
                }
                PeerRequest::GetReport => {
                    PeerResponse::Report(report::own_report(node).await.into())
                }
                PeerRequest::AskAsClient(address, port) => {
                    let problem = drill::ask_as_client(node, address, port).await;
                    problem.map_or(PeerResponse::Done, PeerResponse::NoAnswerAt)
                }
                PeerRequest::TestRouter(_) => {
                    PeerResponse::Refused("it has another partner".to_owned())
                }
                PeerRequest::Consensus(request) => PeerResponse::Consensus(
                    cluster.consensus.handle_request(&from, *request).await.into(),
                ),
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
