//! What a node of a cluster has besides a single node: connections to its peers, and the Raft log.

use kube_vip_cluster::consensus::{Consensus, ConsensusTransport};
use kube_vip_cluster::peers::PeerNetwork;
use kube_vip_cluster::requests::{PeerRequest, PeerResponse};
use kube_vip_holds::{Instant, NodeId};
use kube_vip_status::{NodeFacts, NodeReport};
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

/// The longest wait for a peer's report. The usual request timeout grows with the lease, and could
/// be longer than `status` waits.
pub(crate) const REPORT_TIMEOUT: Duration = Duration::from_secs(2);

pub(crate) struct Cluster {
    pub network: Rc<PeerNetwork>,
    pub consensus: Rc<Consensus>,
    /// When this node has last found that it has no quorum.
    pub no_quorum_at: Cell<Instant>,
    /// What each peer has last said about itself, even if its connection has ended since.
    pub last_facts: RefCell<BTreeMap<NodeId, Arc<NodeFacts>>>,
}

impl Cluster {
    pub(crate) fn is_leader(&self) -> bool {
        self.consensus.raft_status().leading_term() > 0
    }

    /// Asks the peer `id` for its status report. The request is sent at once, even before the
    /// returned future is polled. The future yields `None` if no report arrives in time.
    pub(crate) fn ask_for_report(
        &self,
        id: &NodeId,
    ) -> impl Future<Output = Option<NodeReport>> + use<> {
        let limit = self.network.request_timeout().min(REPORT_TIMEOUT);
        let response = self.network.ask(id, PeerRequest::GetReport, limit);
        async {
            let Ok(PeerResponse::Report(report)) = response.await else { return None };
            Some(*report)
        }
    }
}
