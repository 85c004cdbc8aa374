//! What a node of a cluster has besides a single node: the Raft log, and what its peers report about
//! themselves.

use kube_vip_cluster::consensus::{
    Consensus, ConsensusRequest, ConsensusResponse, ConsensusTransport, NodeReport,
};
use kube_vip_cluster::peers::PeerNetwork;
use kube_vip_holds::{Instant, NodeId};
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;

pub(crate) struct Cluster {
    pub network: Rc<PeerNetwork>,
    pub consensus: Rc<Consensus>,
    /// When this node has last found that it has no quorum.
    pub no_quorum_at: Cell<Instant>,
    /// What each peer last reported about itself, and when.
    pub reports: RefCell<BTreeMap<NodeId, (NodeReport, Instant)>>,
}

impl Cluster {
    pub(crate) fn is_leader(&self) -> bool {
        self.consensus.raft_status().leading_term() > 0
    }

    /// Returns `None` if the peer doesn't answer in time.
    pub(crate) fn ask_for_report(
        &self,
        id: &NodeId,
    ) -> impl Future<Output = Option<NodeReport>> + use<> {
        let limit = self.network.request_timeout();
        let response = self.network.send_request(id, ConsensusRequest::GetReport, limit);
        async {
            let Ok(ConsensusResponse::Report(report)) = response.await else { return None };
            Some(*report)
        }
    }
}
