//! What a node can ask of another one, and the answers.

use crate::consensus::{ConsensusRequest, ConsensusResponse};
use kube_vip_holds::{Router, RouterEntry, RouterProblem, Statement};
use kube_vip_status::NodeReport;
use serde::{Deserialize, Serialize};
use std::net::IpAddr;

#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum PeerRequest {
    Consensus(Box<ConsensusRequest>),
    /// Asks for a [`NodeReport`].
    GetReport,
    /// Waits until the member's kernel has this version of the slots for `spread`.
    AwaitSlots(u64),
    /// Tells the other node of a pair, and asks for the same.
    Pair(Box<PairReport>),
    /// Asks the other node of a pair to help with a test of their router.
    TestRouter(Box<TestStep>),
    /// Asks the member to try the ports of a VIP, or this one, as a client would.
    AskAsClient(IpAddr, Option<u16>),
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum PeerResponse {
    Consensus(Box<ConsensusResponse>),
    /// The node can't or won't answer, for this reason.
    Refused(String),
    /// Answers `AwaitSlots`, and `AskAsClient` if all ports have answered.
    Done,
    /// Answers `AskAsClient` with the first port that hasn't, and its error.
    NoAnswerAt(String),
    Report(Box<NodeReport>),
    Pair(Box<PairReport>),
    /// Answers [`TestStep::Locate`] with the member's interface to the router.
    RouterLocated(Result<(String, RouterEntry), RouterProblem>),
    /// Answers the other steps.
    RouterCounts(RouterCounts),
}

/// What a node of a pair tells its partner.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PairReport {
    pub statement: Statement,
    pub settings: RouterSettings,
    /// How its last test of the router has ended.
    pub test: Option<Result<(), RouterProblem>>,
}

/// What a node's file says about the router.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RouterSettings {
    pub is_off: bool,
    pub host: Option<IpAddr>,
    pub lock_address: Option<IpAddr>,
}

/// One node's part in a test of the router.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum TestStep {
    /// Finds the router, and probes the lock's address.
    Locate {
        host: IpAddr,
        lock: IpAddr,
    },
    Write(Router),
    /// Reads at the rate of a split, for some seconds.
    Read(Router),
    ReadOnce(Router),
    Count,
}

/// Counted since the start of a process.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub struct RouterCounts {
    pub writes: u64,
    /// Replies to its own reads in tests, and to those of its partner.
    pub own_replies: u32,
    pub other_replies: u32,
}
