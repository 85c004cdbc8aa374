//! Gives two listed nodes a [`Tiebreaker`]: their router, if it has passed its test.
//!
//! The node with the smaller id tests the router, and makes the proposals.

mod router_test; // whether the router may vote

use crate::context::Context;
use crate::core::Input;
use crate::inventory::Voters;
use crate::stored;
use kube_vip_cluster::consensus::ConsensusTransport;
use kube_vip_cluster::requests::{
    PairReport, PeerRequest, PeerResponse, RouterCounts, RouterSettings,
};
use kube_vip_common::os_error::OsError;
use kube_vip_config::TiebreakerChoice;
use kube_vip_holds::{
    Agreement, Candidate, CandidateInput, EntryId, Epoch, Negotiator, NodeId, Router, RouterFrame,
    RouterProblem, Tiebreaker,
};
use kube_vip_keeper::ToKeeper;
use kube_vip_keeper::frames::RouterReply;
use kube_vip_status::Obstacle;
use kube_vip_status::TiebreakerStatus;
use kube_vip_sys::host;
use kube_vip_sys::runtime::{self, now};
use log::warn;
use smol::future::FutureExt;
use smol::lock::Mutex;
use std::cell::RefCell;
use std::ops::RangeInclusive;
use std::time::Duration;

/// The file in the state directory with the [`Agreement`].
pub(crate) const FILE_NAME: &str = "pair";
/// Shortest and longest pause between two reports, while the nodes don't agree.
const REPORT_INTERVAL: RangeInclusive<Duration> =
    Duration::from_millis(50)..=Duration::from_secs(2);

#[derive(Default)]
pub(crate) struct Pair {
    negotiator: RefCell<Negotiator>,
    /// The last test, on the node that runs them.
    test: RefCell<Option<RouterTest>>,
    /// The partner's last report on the current connection.
    theirs: RefCell<Option<PairReport>>,
    counts: RefCell<RouterCounts>,
    /// Held while the file changes, so that an older agreement never replaces a newer one.
    file_lock: Mutex<()>,
}

#[derive(Clone, PartialEq)]
struct RouterTest {
    /// The version of the list of members that was tested. Another list may have another machine.
    members: Option<EntryId>,
    result: Result<Router, RouterProblem>,
}

/// Returns the other node, if there are two members, and the configuration lists its nodes.
pub(crate) fn partner(node: &Context) -> Option<NodeId> {
    let is_listed = node.inventory().voters == Voters::Listed;
    let members = node.cluster().filter(|_| is_listed)?.consensus.members();
    let is_pair = members.is_pair() && members.has_vote(&node.me);
    members.voters().into_iter().find(|id| is_pair && *id != node.me)
}

fn members_version(node: &Context) -> Option<EntryId> {
    node.cluster()?.consensus.members().version
}

fn router_settings(node: &Context) -> RouterSettings {
    let config = node.config();
    let (is_off, host) = (config.tiebreaker == TiebreakerChoice::Off, config.tiebreaker.named());
    RouterSettings { is_off, host, lock_address: config.lock_address }
}

/// Returns the index of this node's interface to the router.
fn find_interface(node: &Context, router: &Router) -> Option<u32> {
    host::find_interface_index(router.interfaces.get(&node.me)?)
}

/// While the epoch changes, each holder needs both votes. So both nodes must be ready to give theirs.
fn is_steady(node: &Context) -> bool {
    let core = node.core();
    core.can_acquire() && !core.is_quiet() && !core.has_obstacle(Obstacle::Stopping)
}

impl Pair {
    /// Keeps the agreement on the disk, in force, and in line with the tests.
    pub(crate) async fn keep_agreeing(&self, node: &Context) {
        let path = node.config().state_dir.join(FILE_NAME);
        self.use_saved(node, stored::read(&path));
        let (mut sent, mut calm_since) = (None, now());
        loop {
            let is_due = || sent != Some(self.report(node)) || !self.is_settled(node);
            let partner = node.wait_for(|| partner(node).filter(|_| is_due())).await;
            let (changed, report) = (node.next_change(), self.report(node));
            let request = PeerRequest::Pair(report.clone().into());
            if let Some(PeerResponse::Pair(theirs)) =
                ask(node, &partner, request, Duration::ZERO).await
            {
                self.on_report(node, *theirs);
                if sent.replace(report.clone()) != Some(report) {
                    calm_since = now();
                }
            }
            let revised = self.revise(node, &partner);
            if revised.as_ref() != self.negotiator.borrow().saved() {
                let _lock = self.file_lock.lock().await;
                if revised.is_none() {
                    warn!(
                        "{partner} has gone on without this node, which takes no VIP alone any more"
                    );
                    let _ = std::fs::remove_file(&path); // that works even on a full disk
                }
                if revised.is_none() || stored::write(&path, &revised).await.is_ok() {
                    self.use_saved(node, revised);
                    continue;
                }
            }
            let (shortest, longest) = REPORT_INTERVAL.into_inner();
            runtime::sleep(shortest).await;
            changed.or(runtime::sleep(((now() - calm_since) / 8).min(longest))).await;
        }
    }

    pub(crate) fn has_agreement(&self) -> bool {
        self.negotiator.borrow().saved().is_some()
    }

    /// Writes the agreement again, after its file was deleted.
    pub(crate) async fn save_again(&self, node: &Context) -> Result<(), OsError> {
        let _lock = self.file_lock.lock().await;
        let Some(agreement) = self.negotiator.borrow().saved().cloned() else { return Ok(()) };

        let file = node.config().state_dir.join(FILE_NAME);
        stored::write(&file, &agreement).await.map_err(|e| OsError::for_file("write", &file, e))
    }

    /// For a node that stops: waits until its partner has the VIPs and an epoch in force. It needs
    /// this node for both.
    pub(crate) async fn wait_for_partner(&self, node: &Context) {
        let is_done = || {
            let core = node.core();
            let is_taken = |address| {
                let bidders = core.bidders(address);
                bidders.is_empty()
                    || bidders.iter().any(|it| it.bid.is_holding() && *it.node != node.me)
            };
            self.theirs.borrow().is_none()
                || self.agreed_epoch().is_some()
                    && core.addresses().all(|it| is_taken(it.settings.address))
        };
        node.wait_for(|| is_done().then_some(())).await
    }

    fn use_saved(&self, node: &Context, saved: Option<Agreement>) {
        self.negotiator.borrow_mut().use_saved(saved, node.core().longest_lease(), now());
        let in_force = self.negotiator.borrow().in_force().cloned();
        node.handle(Input::Tiebreaker(CandidateInput::Epoch(in_force)));
        node.notify_change();
    }

    /// Returns the epoch that is in force here, unless the partner reports something else.
    fn agreed_epoch(&self) -> Option<Epoch> {
        let (own, theirs) = (self.negotiator.borrow(), self.theirs.borrow());
        let is_same =
            theirs.as_ref().is_none_or(|it| it.statement.agreement.as_ref() == own.saved());
        own.in_force().filter(|_| is_same).cloned()
    }

    fn is_settled(&self, node: &Context) -> bool {
        let Some((theirs, epoch)) = self.theirs.borrow().clone().zip(self.agreed_epoch()) else {
            return false;
        };
        let is_met =
            |proposal: Option<Tiebreaker>| proposal.is_none_or(|it| it == epoch.tiebreaker);
        [&theirs.statement.members, &members_version(node)] == [&epoch.members; 2]
            && is_met(theirs.statement.proposal)
            && is_met(self.proposal(node))
    }

    /// Returns what should be on the disk.
    fn revise(&self, node: &Context, partner: &NodeId) -> Option<Agreement> {
        let negotiator = self.negotiator.borrow();
        match self.theirs.borrow().clone() {
            _ if node.peers().iter().any(|it| it.id == *partner && it.excludes_this_node) => None,
            None => negotiator.saved().cloned(),
            Some(PairReport { mut statement, .. }) => {
                statement.proposal.take_if(|_| !is_steady(node));
                negotiator.revise(&statement, &members_version(node))
            }
        }
    }

    fn saved_router(&self) -> Option<Router> {
        self.negotiator.borrow().saved()?.epoch.tiebreaker.router().cloned()
    }

    /// Returns the result of the last test with today's partner.
    fn test_result(&self, node: &Context) -> Option<Result<Router, RouterProblem>> {
        let test = self.test.borrow().clone()?;
        (test.members == members_version(node)).then_some(test.result)
    }

    /// Returns true if the router would vote for this node, should its partner fail. A router that the
    /// configuration no longer allows doesn't count: the nodes are about to give it up.
    pub(crate) fn can_use_router(&self, node: &Context) -> bool {
        let is_in_force = node.core().candidate().is_some_and(Candidate::has_router);
        is_in_force
            && !router_settings(node).is_off
            && self
                .allowed_router(node)
                .is_some_and(|router| find_interface(node, &router).is_some())
    }

    fn proposal(&self, node: &Context) -> Option<Tiebreaker> {
        partner(node).filter(|partner| node.me < *partner && is_steady(node))?;
        let current = self.allowed_router(node);
        let mut proposal =
            Tiebreaker::after_test(current.as_ref(), self.test_result(node).as_ref());
        if let Tiebreaker::Router(router) = &mut proposal {
            router.lease = node.config().lease.min(Router::MAX_LEASE);
        }
        Some(proposal)
    }

    pub(crate) fn report(&self, node: &Context) -> PairReport {
        let (members, proposal) = (members_version(node), self.proposal(node));
        PairReport {
            statement: self.negotiator.borrow().statement(members, proposal, now()),
            settings: router_settings(node),
            test: self.test_result(node).map(|result| result.map(drop)),
        }
    }

    pub(crate) fn on_report(&self, node: &Context, report: PairReport) {
        if self.theirs.replace(Some(report.clone())) != Some(report) {
            node.notify_change();
        }
    }

    /// Forgets the partner's report, because that node may have lost its disk since.
    pub(crate) fn on_connection_changed(&self) {
        self.theirs.take();
    }

    pub(crate) fn send_to_router(&self, node: &Context, router: &Router, frame: RouterFrame) {
        self.counts.borrow_mut().writes += u64::from(frame == RouterFrame::Write);
        if let Some(index) = find_interface(node, router) {
            node.send_to_keeper(ToKeeper::Router(index, router.entry, frame));
        }
    }

    /// Handles a reply that claims to be from a router.
    pub(crate) fn on_reply(&self, node: &Context, RouterReply { from, echo, .. }: RouterReply) {
        if echo.rank.is_none() {
            self.count_reply(node, echo);
        } else if self.saved_router().is_some_and(|it| it.entry.mac == from) {
            node.handle(Input::Tiebreaker(CandidateInput::Echo(echo)));
        }
    }

    /// Returns `None` unless this node is one of a pair.
    pub(crate) fn status(&self, node: &Context) -> Option<TiebreakerStatus> {
        let version = partner(node).map(|_| members_version(node))?;
        let epoch = self.agreed_epoch().filter(|it| it.members == version);
        let their_test = || self.theirs.borrow().as_ref()?.test;
        let test = self.report(node).test.or_else(their_test);
        Some(TiebreakerStatus {
            is_agreed: epoch.is_some(),
            router: epoch.and_then(|epoch| Some(epoch.tiebreaker.router()?.host)),
            problem: test.and_then(Result::err).map(|problem| self.explain(node, problem)),
        })
    }
}

/// Sends a request that keeps the other node busy for the time of `work`.
async fn ask(
    node: &Context,
    to: &NodeId,
    request: PeerRequest,
    work: Duration,
) -> Option<PeerResponse> {
    let network = &node.cluster()?.network;
    network.ask(to, request, work + network.request_timeout()).await.ok()
}
