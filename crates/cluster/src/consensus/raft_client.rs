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
    /// Returns false if the log belongs to another bootstrap than the configured one. It must not be
    /// sent to other nodes then.
    pub(crate) fn has_current_log(&self) -> bool {
        self.configured.borrow().voter_choice.as_ref().is_none_or(|choice| {
            choice.bootstrap.is_some() && choice.bootstrap == self.store.saved().bootstrap
        })
    }

    /// Returns true if this node is the only voter of a new cluster.
    pub(crate) fn bootstraps_alone(&self) -> bool {
        self.configured.borrow().bootstrap_nodes().iter().eq([&self.me])
    }
}

impl RaftClient {
    /// Logs a refusal if it is new. Returns the text for the sender.
    pub(crate) fn log_refusal(&self, from: &NodeId, reason: RaftRefusal) -> String {
        if self.refusals.should_log(now(), (from.clone(), reason)) {
            warn!(
                "refused data for the members' log from {from}: {reason} (is its state directory damaged?)"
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
    /// Sends a request. `parse_response` extracts and checks the matching kind of response.
    async fn send_raft_request<T>(
        &self,
        request: RaftRequest,
        limit: Duration,
        parse_response: impl FnOnce(ConsensusResponse) -> Result<T, Option<RaftRefusal>>,
    ) -> Result<T, Unreachable> {
        if !self.client.has_current_log() {
            sleep(RPC_FAILURE_DELAY).await;
            return Err(Unreachable::from_string("the log is outdated"));
        }
        let list = self.client.store.newest_membership();
        let voters = list.and_then(|list| voters_fingerprint_for(list.membership(), &self.target));
        let result = self
            .client
            .transport
            .send_request(&self.target, ConsensusRequest::Raft(voters, request), limit)
            .await;
        let why = match result.map(|response| (response.refusal_reason(), parse_response(response)))
        {
            Ok((_, Ok(answer))) => return Ok(answer),
            Ok((_, Err(Some(reason)))) => self.client.log_refusal(&self.target, reason),
            Ok((Some(why), _)) => why,
            Ok((None, _)) => "the response does not match the request".to_string(),
            Err(why) => why.to_string(),
        };
        sleep(RPC_FAILURE_DELAY).await;
        Err(Unreachable::from_string(why))
    }

    async fn request_vote(
        &self,
        rpc: VoteRequest,
        is_pre_vote: bool,
        limit: Duration,
    ) -> Result<VoteResponse, RPCError> {
        let sent = rpc.vote.clone();
        let request = if is_pre_vote { RaftRequest::PreVote(rpc) } else { RaftRequest::Vote(rpc) };
        let answer = |response| match response {
            ConsensusResponse::Vote(mut answer) => {
                validate::check_vote_response(&answer)?;
                if answer.vote != sent {
                    answer.vote = self.attribute_vote(answer.vote);
                }
                Ok(answer)
            }
            _ => Err(None),
        };
        Ok(self.send_raft_request(request, limit, answer).await?)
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
        let sent = rpc.clone();
        let answer = |response| match response {
            ConsensusResponse::Append(answer) => {
                validate::check_append_response(&sent, &answer)?;
                Ok(answer.map_err(|error| match error {
                    AppendError::HigherVote(vote) => {
                        AppendError::HigherVote(self.attribute_vote(vote)).into()
                    }
                    conflict => conflict.into(),
                }))
            }
            _ => Err(None),
        };
        Ok(self.send_raft_request(RaftRequest::Append(rpc), option.hard_ttl(), answer).await?)
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest,
        option: RPCOption,
    ) -> Result<VoteResponse, RPCError> {
        self.request_vote(rpc, false, option.hard_ttl()).await
    }

    async fn pre_vote(
        &mut self,
        rpc: VoteRequest,
        option: RPCOption,
    ) -> Result<VoteResponse, RPCError> {
        self.request_vote(rpc, true, option.hard_ttl()).await
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: RaftSnapshot,
        _cancel: impl Future<Output = ReplicationClosed> + 'static,
        option: RPCOption,
    ) -> Result<SnapshotResponse, StreamingError> {
        let sent = vote.clone();
        let answer = |response| match response {
            ConsensusResponse::Snapshot(answer) => {
                validate::check_vote(&answer.vote)?;
                Ok(SnapshotResponse {
                    vote: if answer.vote == sent { sent } else { self.attribute_vote(answer.vote) },
                })
            }
            _ => Err(None),
        };
        Ok(self
            .send_raft_request(
                RaftRequest::Snapshot(vote, snapshot.meta, snapshot.snapshot),
                option.hard_ttl(),
                answer,
            )
            .await?)
    }
}

impl ConsensusResponse {
    fn refusal_reason(&self) -> Option<String> {
        match self {
            ConsensusResponse::Refused(why) => Some(why.clone()),
            ConsensusResponse::DifferentMembers => {
                Some("it lost its state, and its configuration has other nodes than the current list of members".to_string())
            }
            _ => None,
        }
    }
}
