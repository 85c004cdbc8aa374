//! What a node can ask of another one, and the answers.

use crate::consensus::{ConsensusRequest, ConsensusResponse};
use kube_vip_common::backend_name::BackendName;
use kube_vip_common::encoding::read_if_known;
use kube_vip_holds::{Router, RouterEntry, RouterProblem, Statement};
use kube_vip_status::NodeReport;
use kube_vip_status::cordons::survey::{BackendStep, BackendSurvey, Progress};
use serde::{Deserialize, Deserializer, Serialize};
use std::net::IpAddr;

/// A question or an order that expects a [`PeerResponse`].
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum PeerRequest {
    /// Concerns the Raft log.
    Consensus(Box<ConsensusRequest>),
    /// Asks for a [`NodeReport`].
    GetReport,
    /// Waits until the member's kernel has this version of the slots for `spread`.
    AwaitSlots(u64),
    /// Gives the other node of a pair the sender's report, and asks for that node's own.
    Pair(Box<PairReport>),
    /// Asks the other node of a pair to help with a test of their router.
    TestRouter(Box<TestStep>),
    /// Asks the member to try a VIP as a client would: the given port, or else all of its ports.
    AskAsClient(IpAddr, Option<u16>),
    /// Asks what the member knows about some backends.
    SurveyBackends {
        /// Which ones.
        name: BackendName,
        /// Those that are cordoned then lose their clients.
        close: bool,
    },
    /// Has a voter, which reaches all nodes, do a step of `cordon --backend` or `uncordon --backend`.
    BackendStep {
        /// The backend.
        name: BackendName,
        /// What to do.
        step: BackendStep,
    },
}

/// Answers a [`PeerRequest`].
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum PeerResponse {
    /// Answers [`PeerRequest::Consensus`].
    Consensus(Box<ConsensusResponse>),
    /// The node can't or won't answer, for this reason.
    Refused(String),
    /// Answers `AwaitSlots`, and `AskAsClient` if all ports have answered.
    Done,
    /// Answers `AskAsClient` with the first port that gave no answer, and its error.
    NoAnswerAt(String),
    /// Answers [`PeerRequest::GetReport`].
    Report(Box<NodeReport>),
    /// Answers [`PeerRequest::Pair`].
    Pair(Box<PairReport>),
    /// Answers [`TestStep::Locate`] with the member's interface to the router.
    RouterLocated(
        #[serde(deserialize_with = "read_location")] Result<(String, RouterEntry), RouterProblem>,
    ),
    /// Answers each [`TestStep`] except `Locate`.
    RouterCounts(RouterCounts),
    /// Answers [`PeerRequest::SurveyBackends`].
    BackendSurvey(Box<BackendSurvey>),
    /// Answers [`PeerRequest::BackendStep`].
    BackendProgress(Progress),
}

/// What a node of a pair tells its partner.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PairReport {
    /// The sender's side of the agreement on the tiebreaker.
    pub statement: Statement,
    /// What the sender's file says about the router.
    pub settings: RouterSettings,
    /// How the sender's last test of the router has ended.
    #[serde(deserialize_with = "read_test")]
    pub test: Option<Result<(), RouterProblem>>,
}

/// Reads the result of a router's test. An unknown problem is still a failure.
fn read_test<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Option<Result<(), RouterProblem>>, D::Error> {
    Ok(read_if_known(deserializer)?.unwrap_or(Some(Err(RouterProblem::Unknown))))
}

/// Reads where a router is. An unknown problem is still a failure.
fn read_location<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Result<(String, RouterEntry), RouterProblem>, D::Error> {
    Ok(read_if_known(deserializer)?.unwrap_or(Err(RouterProblem::Unknown)))
}

/// What a node's file says about the router.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RouterSettings {
    /// The router must not be the tiebreaker.
    pub is_off: bool,
    /// The router's address, if the file names one.
    pub host: Option<IpAddr>,
    /// The address whose entry in the router serves as the lock, if the file names one.
    pub lock_address: Option<IpAddr>,
}

/// One node's part in a test of the router.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum TestStep {
    /// Finds the router, and probes the lock's address.
    Locate {
        /// The router's address.
        host: IpAddr,
        /// The address whose entry in the router serves as the lock.
        lock: IpAddr,
    },
    /// Points the router's entry for the lock to the asked node.
    Write(Router),
    /// Reads the lock for some seconds, as often as a node does that has lost its partner.
    Read(Router),
    /// Reads the lock a single time.
    ReadOnce(Router),
    /// Only asks for the [`RouterCounts`].
    Count,
}

/// A node's traffic with the router, since the start of its process.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub struct RouterCounts {
    /// How often the node has written the lock.
    pub writes: u64,
    /// Replies that the node has received to its own reads in tests.
    pub own_replies: u32,
    /// Replies that the node has received to its partner's reads in tests.
    pub other_replies: u32,
}
