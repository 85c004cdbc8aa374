//! Sends openraft's requests to the other members and checks their responses.

use super::ConsensusTransport;
use super::cluster_state::ClusterState;
use super::membership_rules::voters_fingerprint_for;
use super::store::RaftStore;
use super::types::{
    AppendEntriesRequest, AppendError, ConfiguredNodes, ConsensusRequest, ConsensusResponse,
    NodeId, RPCError, RaftRequest, RaftSnapshot, SnapshotResponse, StreamingError, TypeConfig,
    Unreachable, Vote, VoteRequest, VoteResponse,
};
use super::validate::{self, RaftRefusal};
use kube_vip_common::log_once::LogOnce;
use kube_vip_sys::runtime::{Notify, now, sleep};
use log::warn;
use openraft::errors::ReplicationClosed;
use openraft::network::RPCOption;
use openraft::raft::AppendResult;
use openraft::{RaftNetworkFactory, RaftNetworkV2};
use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

/// Minimum duration of a failed request. openraft repeats some of them immediately.
const RPC_FAILURE_DELAY: Duration = Duration::from_millis(20);

/// What is needed to reach the other members.
pub(crate) struct RaftClient {
    pub me: NodeId,
    pub transport: Rc<dyn ConsensusTransport>,
    pub store: RaftStore,
    /// The nodes that should belong to the cluster.
    pub configured: RefCell<ConfiguredNodes>,
    pub refusals: LogOnce<(NodeId, RaftRefusal)>,
    /// Wakes the task that maintains the list of members.
    pub membership_wakeup: Notify,
}

impl RaftClient {
    /// Returns false if the Raft log belongs to another bootstrap than the configured one. It must
    /// not be sent to other nodes then.
    pub(crate) fn has_current_log(&self) -> bool {
        let configured = self.configured.borrow();
        // Only nodes that find each other number their bootstraps.
        let Some(choice) = &configured.voter_choice else { return true };
        choice.bootstrap.is_some() && choice.bootstrap == self.store.saved().bootstrap
    }

    /// Returns true if this node is the only voter of a new cluster.
    pub(crate) fn bootstraps_alone(&self) -> bool {
        self.configured.borrow().bootstrap_nodes().iter().eq([&self.me])
    }

    /// Logs a refusal if it is new. Returns the text for the sender.
    pub(crate) fn log_refusal(&self, from: &NodeId, reason: RaftRefusal) -> String {
        if self.refusals.should_log(now(), (from.clone(), reason)) {
            warn!(
                "refused a Raft message from {from}, whose state directory may be damaged: {reason}"
            );
        }
        format!("refused: {reason}")
    }
}

/// Creates a [`RaftPeer`] for each member. Never blocks, because openraft waits for it.
pub(crate) struct RaftPeerFactory(pub Rc<RaftClient>);

pub(crate) struct RaftPeer {
    client: Rc<RaftClient>,
    target: NodeId,
}

impl RaftNetworkFactory<TypeConfig> for RaftPeerFactory {
    type Network = RaftPeer;

    async fn new_client(&mut self, target: NodeId, _node: &()) -> RaftPeer {
        RaftPeer { client: self.0.clone(), target }
    }
}

impl RaftPeer {
    /// Sends a request, and waits up to `limit` for a response of any kind.
    async fn send(
        &self,
        request: RaftRequest,
        limit: Duration,
    ) -> Result<ConsensusResponse, Unreachable> {
        if !self.client.has_current_log() {
            return Err(fail_after_delay("the log is outdated".to_string()).await);
        }

        let list = self.client.store.newest_membership();
        let fingerprint =
            list.and_then(|list| voters_fingerprint_for(list.membership(), &self.target));
        let request = ConsensusRequest::Raft(fingerprint, request);

        let result = self.client.transport.send_request(&self.target, request, limit).await;
        match result {
            Ok(response) => Ok(response),
            Err(error) => Err(fail_after_delay(error.to_string()).await),
        }
    }

    /// Logs why the member's response is invalid, and returns the error for openraft.
    async fn reject(&self, reason: RaftRefusal) -> Unreachable {
        fail_after_delay(self.client.log_refusal(&self.target, reason)).await
    }

    /// Sends a `request` for a vote or a pre-vote, in which this node proposes `sent_vote`.
    async fn request_vote(
        &self,
        sent_vote: Vote,
        request: RaftRequest,
        limit: Duration,
    ) -> Result<VoteResponse, RPCError> {
        let mut answer = match self.send(request, limit).await? {
            ConsensusResponse::Vote(answer) => answer,
            other => return Err(fail_after_delay(explain_unexpected(other)).await.into()),
        };
        if let Err(reason) = validate::check_vote_response(&answer) {
            return Err(self.reject(reason).await.into());
        }

        if answer.vote != sent_vote {
            answer.vote = self.attribute_vote(answer.vote);
        }
        Ok(answer)
    }

    /// If a response contains a vote for this node, puts the id of the member that responded in its
    /// place.
    ///
    /// If this node lost its state, that vote may be from long ago. openraft would take it
    /// for a current candidacy or even a leadership.
    fn attribute_vote(&self, vote: Vote) -> Vote {
        if vote.leader_id.node_id == self.client.me {
            Vote::new(vote.leader_id.term, self.target.clone())
        } else {
            vote
        }
    }
}

impl RaftNetworkV2<TypeConfig> for RaftPeer {
    type SnapshotData = ClusterState;

    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest,
        option: RPCOption,
    ) -> Result<AppendResult<TypeConfig>, RPCError> {
        let answer = match self.send(RaftRequest::Append(rpc.clone()), option.hard_ttl()).await? {
            ConsensusResponse::Append(answer) => answer,
            other => return Err(fail_after_delay(explain_unexpected(other)).await.into()),
        };
        if let Err(reason) = validate::check_append_response(&rpc, &answer) {
            return Err(self.reject(reason).await.into());
        }

        Ok(answer.map_err(|error| match error {
            AppendError::HigherVote(vote) => {
                AppendError::HigherVote(self.attribute_vote(vote)).into()
            }
            conflict => conflict.into(),
        }))
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest,
        option: RPCOption,
    ) -> Result<VoteResponse, RPCError> {
        self.request_vote(rpc.vote.clone(), RaftRequest::Vote(rpc), option.hard_ttl()).await
    }

    async fn pre_vote(
        &mut self,
        rpc: VoteRequest,
        option: RPCOption,
    ) -> Result<VoteResponse, RPCError> {
        self.request_vote(rpc.vote.clone(), RaftRequest::PreVote(rpc), option.hard_ttl()).await
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: RaftSnapshot,
        _cancel: impl Future<Output = ReplicationClosed> + 'static,
        option: RPCOption,
    ) -> Result<SnapshotResponse, StreamingError> {
        let request = RaftRequest::Snapshot(vote.clone(), snapshot.meta, snapshot.snapshot);
        let mut answer = match self.send(request, option.hard_ttl()).await? {
            ConsensusResponse::Snapshot(answer) => answer,
            other => return Err(fail_after_delay(explain_unexpected(other)).await.into()),
        };
        if let Err(reason) = validate::check_vote(&answer.vote) {
            return Err(self.reject(reason).await.into());
        }

        if answer.vote != vote {
            answer.vote = self.attribute_vote(answer.vote);
        }
        Ok(answer)
    }
}

/// Returns the error of a failed request, but not at once: openraft would retry in a busy loop.
async fn fail_after_delay(why: String) -> Unreachable {
    sleep(RPC_FAILURE_DELAY).await;
    Unreachable::from_string(why)
}

/// Describes a response that isn't of the kind that the request asked for.
fn explain_unexpected(response: ConsensusResponse) -> String {
    match response {
        ConsensusResponse::Refused(why) => why,
        ConsensusResponse::DifferentMembers => {
            "the peer has lost its state, and its configuration has other nodes than the current list of members".to_string()
        }
        _ => "the response does not match the request".to_string(),
    }
}
