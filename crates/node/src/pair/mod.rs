//! Gives two listed nodes a [`Tiebreaker`]: their router, if it has passed its test.
//!
//! The node with the smaller id tests the router, and makes the proposals.

mod router_trial; // whether the router may vote

use crate::context::Context;
use crate::core::Input;
use crate::inventory::Voters;
use crate::stored;
use kube_vip_cluster::consensus::ConsensusTransport;
use kube_vip_cluster::requests::{
    PairReport, PeerRequest, PeerResponse, RouterCounts, RouterSettings,
};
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
use std::cell::RefCell;
use std::io;
use std::net::IpAddr;
use std::ops::RangeInclusive;
use std::time::Duration;

/// The file in the state directory with the [`Agreement`].
const FILE_NAME: &str = "pair";
/// Shortest and longest pause between two reports, while the nodes don't agree.
const REPORT_INTERVAL: RangeInclusive<Duration> =
    Duration::from_millis(50)..=Duration::from_secs(2);
/// The pause between two reports is the time since the last change, divided by this.
const REPORT_BACKOFF_DIVISOR: u32 = 8;

/// This node's side of the agreement on a tiebreaker.
#[derive(Default)]
pub(crate) struct Pair {
    negotiator: RefCell<Negotiator>,
    /// The last test, on the node that runs them.
    test: RefCell<Option<RouterTest>>,
    /// The partner's last report on the current connection.
    their_report: RefCell<Option<PairReport>>,
    counts: RefCell<RouterCounts>,
}

#[derive(Clone)]
struct RouterTest {
    /// The version of the list of members that was tested. Another list may have another machine.
    members: Option<EntryId>,
    result: Result<Router, RouterProblem>,
    /// How long the tests have taken that have failed in a row, with the pauses between them.
    failing_for: Duration,
}

/// Returns the other node of this node's pair. Returns `None` unless the configuration file lists
/// the nodes, and this node is one of exactly two voters.
pub(crate) fn partner(node: &Context) -> Option<NodeId> {
    if node.inventory().voters != Voters::Listed {
        return None;
    }

    let members = node.cluster()?.consensus.members();
    if !members.is_pair() || !members.has_vote(&node.me) {
        return None;
    }
    members.voters().into_iter().find(|id| *id != node.me)
}

pub(crate) fn is_partner(node: &Context, id: &NodeId) -> bool {
    partner(node).as_ref() == Some(id)
}

/// Returns true if this node should test the router and propose a tiebreaker now. In a pair, that
/// is the job of the node with the smaller id.
fn may_lead(node: &Context) -> bool {
    let has_smaller_id = partner(node).is_some_and(|partner| node.me < partner);
    has_smaller_id && is_steady(node)
}

/// Returns the lease of the router's vote.
fn router_lease(node: &Context) -> Duration {
    node.config().lease.min(Router::MAX_LEASE)
}

fn members_version(node: &Context) -> Option<EntryId> {
    node.cluster()?.consensus.members().version
}

fn router_settings(node: &Context) -> RouterSettings {
    let config = node.config();
    RouterSettings {
        is_off: config.tiebreaker == TiebreakerChoice::Off,
        host: config.tiebreaker.named(),
        lock_address: config.lock_address,
    }
}

/// Returns the index of this node's interface to the router.
fn find_interface(node: &Context, router: &Router) -> Option<u32> {
    host::find_interface_index(router.interfaces.get(&node.me)?)
}

/// Returns true if this node is ready for a new epoch.
///
/// An epoch is a period with one agreed tiebreaker. During a change of the epoch, a holder needs
/// the votes of both nodes. This node must therefore reach its partner, vote, and not be stopping.
fn is_steady(node: &Context) -> bool {
    let core = node.core();
    core.can_acquire() && !core.is_quiet() && !core.has_obstacle(Obstacle::Stopping)
}

impl Pair {
    /// Negotiates the tiebreaker with the partner, forever: exchanges reports, revises the
    /// agreement, and saves each new agreement before using it.
    pub(crate) async fn keep_agreeing(&self, node: &Context) {
        self.use_saved(node, stored::read(&node.state_writer, FILE_NAME));

        let mut last_sent = None;
        let mut report_changed_at = now();
        loop {
            let partner = node.wait_for(|| self.partner_to_inform(node, last_sent.as_ref())).await;
            // Start listening now, so that a change during the exchange isn't missed.
            let changed = node.next_change();

            let report = self.report(node);
            let request = PeerRequest::Pair(report.clone().into());
            // The partner answers at once, so no working time is added to the timeout.
            let response = ask(node, &partner, request, Duration::ZERO).await;
            if let Some(PeerResponse::Pair(their_report)) = response {
                self.on_report(node, *their_report);
                if last_sent.as_ref() != Some(&report) {
                    report_changed_at = now();
                }
                last_sent = Some(report);
            }

            let revised = self.revise(node, &partner);
            if revised.as_ref() != self.negotiator.borrow().saved() {
                let result = self.save_and_use(node, &partner, revised).await;
                // After a successful save, skip the pause to tell the partner at once. A failed
                // save is tried again in the next round.
                if result.is_ok() {
                    continue;
                }
            }

            // Always pause for `shortest`. Then pause further, unless something changes: the longer
            // this node's report has stayed the same, the longer this extra pause is.
            let (shortest, longest) = REPORT_INTERVAL.into_inner();
            runtime::sleep(shortest).await;
            let extra_pause = (now() - report_changed_at) / REPORT_BACKOFF_DIVISOR;
            changed.or(runtime::sleep(extra_pause.min(longest))).await;
        }
    }

    /// Returns the partner if a report is due: this node has news, or the two don't agree yet.
    fn partner_to_inform(&self, node: &Context, last_sent: Option<&PairReport>) -> Option<NodeId> {
        let partner = partner(node)?;
        let has_news = last_sent != Some(&self.report(node));
        if has_news || !self.is_settled(node) { Some(partner) } else { None }
    }

    /// Writes an agreement to disk, and only then acts on it. `agreement` is `None` if the partner
    /// has excluded this node from the pair, in which case the saved agreement is deleted.
    async fn save_and_use(
        &self,
        node: &Context,
        partner: &NodeId,
        agreement: Option<Agreement>,
    ) -> io::Result<()> {
        if agreement.is_none() {
            warn!(
                "{partner} has excluded this node from the pair, so this node can't take a VIP on its own"
            );
            // This node has to stop using the agreement even if its disk fails or hangs.
            self.use_saved(node, None);
            node.state_writer.remove(FILE_NAME).await;
            return Ok(());
        }

        stored::write(&node.state_writer, FILE_NAME, &agreement).await?;
        self.use_saved(node, agreement);
        Ok(())
    }

    /// Before this node stops, waits until its partner holds the VIPs and has agreed on a
    /// tiebreaker. The partner can achieve neither alone. Doesn't wait for a partner that is
    /// disconnected.
    pub(crate) async fn wait_for_partner(&self, node: &Context) {
        node.wait_until(|| !self.is_needed_by_partner(node)).await
    }

    /// Returns true if a connected partner still needs this node, either to agree on a tiebreaker
    /// or to vote for it as the new holder of a VIP.
    fn is_needed_by_partner(&self, node: &Context) -> bool {
        // The partner's report is cleared whenever the connection ends.
        let is_connected = self.their_report.borrow().is_some();
        if !is_connected {
            return false;
        }

        self.agreed_epoch().is_none()
            || node.core().vips().any(|vip| awaits_other_holder(node, vip.settings.address))
    }

    /// Starts using the `saved` agreement, which must be on disk. Tells the candidate which epoch
    /// (a period with one agreed tiebreaker) is in force now.
    fn use_saved(&self, node: &Context, saved: Option<Agreement>) {
        self.negotiator.borrow_mut().use_saved(saved, node.core().longest_lease(), now());
        let in_force = self.negotiator.borrow().in_force().cloned();
        node.handle(Input::Tiebreaker(CandidateInput::Epoch(in_force)));
        node.notify_change();
    }

    /// Returns the epoch (a period with one agreed tiebreaker) that is in force on this node.
    /// Returns `None` if the partner reports an agreement that differs from the one saved here.
    fn agreed_epoch(&self) -> Option<Epoch> {
        let negotiator = self.negotiator.borrow();
        if let Some(theirs) = &*self.their_report.borrow()
            && theirs.statement.agreement.as_ref() != negotiator.saved()
        {
            return None;
        }
        negotiator.in_force().cloned()
    }

    /// Returns true if nothing is left to negotiate: the nodes have agreed on a tiebreaker, both
    /// still have the list of members for which they agreed, and neither proposes another
    /// tiebreaker.
    fn is_settled(&self, node: &Context) -> bool {
        let Some(theirs) = self.their_report.borrow().clone() else { return false };
        let Some(epoch) = self.agreed_epoch() else { return false };

        if theirs.statement.members != epoch.members || members_version(node) != epoch.members {
            return false;
        }
        theirs.statement.proposal.is_none_or(|proposal| proposal == epoch.tiebreaker)
            && self.proposal(node).is_none_or(|proposal| proposal == epoch.tiebreaker)
    }

    /// Returns the agreement on the tiebreaker that this node should save, given the partner's last
    /// report. `None` means that this node should have no agreement.
    fn revise(&self, node: &Context, partner: &NodeId) -> Option<Agreement> {
        // Drop the agreement if the partner says that this node was removed from the pair, so that
        // this node can't take VIPs with the router's vote. See docs/safety.md: "A node that
        // learns of its removal holds no VIP".
        let is_excluded =
            node.peers().iter().any(|peer| peer.id == *partner && peer.excludes_this_node);
        if is_excluded {
            return None;
        }

        let negotiator = self.negotiator.borrow();
        let Some(mut theirs) = self.their_report.borrow().clone() else {
            return negotiator.saved().cloned();
        };
        if !is_steady(node) {
            // Ignore the partner's proposal for now. While the tiebreaker changes, the holder needs
            // this node's vote, which this node can't promise at the moment.
            theirs.statement.proposal = None;
        }
        negotiator.revise(&theirs.statement, &members_version(node))
    }

    fn saved_router(&self) -> Option<Router> {
        self.negotiator.borrow().saved()?.epoch.tiebreaker.router().cloned()
    }

    /// Returns the result of the last test of the router, unless the members have changed since.
    fn test_result(&self, node: &Context) -> Option<Result<Router, RouterProblem>> {
        let test = self.test.borrow().clone()?;
        (test.members == members_version(node)).then_some(test.result)
    }

    /// Returns true if this node could get the router's vote if its partner failed. The router must
    /// be the agreed tiebreaker and still be there, the configuration must still allow it, and this
    /// node's interface to it must exist.
    pub(crate) fn can_use_router(&self, node: &Context) -> bool {
        let is_in_force = node.core().candidate().is_some_and(Candidate::has_router);
        if !is_in_force || router_settings(node).is_off {
            return false;
        }

        let Some(router) = self.allowed_router(node) else { return false };
        !self.is_replaced(node, &router) && find_interface(node, &router).is_some()
    }

    /// Returns true if the last test has found another router than the `agreed` one. That lasts for
    /// as long as one of the nodes can't save a new agreement.
    fn is_replaced(&self, node: &Context, agreed: &Router) -> bool {
        let tested_here = self.test_result(node).and_then(Result::ok);
        let their_report = self.their_report.borrow();
        let tested_there =
            their_report.as_ref().and_then(|report| report.statement.proposal.as_ref()?.router());

        tested_here.as_ref().or(tested_there).is_some_and(|tested| {
            tested.entry != agreed.entry || tested.interfaces != agreed.interfaces
        })
    }

    /// Returns the tiebreaker that the last test suggests, if it is up to this node to propose one.
    fn proposal(&self, node: &Context) -> Option<Tiebreaker> {
        if !may_lead(node) {
            return None;
        }

        // The partner would give up the agreement that works, for one that this node can't save.
        if node.state_writer.fault().is_some() {
            return None;
        }

        let current = self.allowed_router(node);
        let failing_for =
            self.test.borrow().as_ref().map_or(Duration::ZERO, |test| test.failing_for);
        let mut proposal =
            Tiebreaker::after_test(current.as_ref(), self.test_result(node).as_ref(), failing_for);
        if let Tiebreaker::Router(router) = &mut proposal {
            // Use the lease that is configured now, which may have changed since the router's test.
            router.lease = router_lease(node);
        }
        Some(proposal)
    }

    /// Returns what this node tells its partner.
    pub(crate) fn report(&self, node: &Context) -> PairReport {
        let members = members_version(node);
        let proposal = self.proposal(node);
        PairReport {
            statement: self.negotiator.borrow().statement(members, proposal, now()),
            settings: router_settings(node),
            // The partner only learns whether the test has passed, so the `Router` is dropped.
            test: self.test_result(node).map(|result| result.map(drop)),
        }
    }

    pub(crate) fn on_report(&self, node: &Context, report: PairReport) {
        let old = self.their_report.replace(Some(report.clone()));
        if old != Some(report) {
            node.notify_change();
        }
    }

    /// Forgets the partner's report when a connection begins or ends. The partner may have
    /// restarted and lost the agreement that it has reported.
    pub(crate) fn on_connection_changed(&self) {
        self.their_report.take();
    }

    /// Lets the keeper send a frame to the router. Sends nothing if this node's interface to the
    /// router doesn't exist. Writes are counted, so that a test can tell whether one has disturbed
    /// it.
    pub(crate) fn send_to_router(&self, node: &Context, router: &Router, frame: RouterFrame) {
        if frame == RouterFrame::Write {
            self.counts.borrow_mut().writes += 1;
        }
        if let Some(index) = find_interface(node, router) {
            node.send_to_keeper(ToKeeper::Router(index, router.entry, frame));
        }
    }

    /// Handles the reply to a ping that was sent to a router. A reply to a test is only counted.
    /// Any other reply goes to the candidate, but only if it comes from the agreed router's MAC
    /// address.
    pub(crate) fn on_reply(&self, node: &Context, RouterReply { from, echo, .. }: RouterReply) {
        // The pings that test the router carry no rank, unlike those that ask for its vote.
        let is_for_test = echo.rank.is_none();
        if is_for_test {
            self.count_reply(node, echo);
        } else if self.saved_router().is_some_and(|router| router.entry.mac == from) {
            node.handle(Input::Tiebreaker(CandidateInput::Echo(echo)));
        }
    }

    /// Returns the state of the tiebreaker for `kube-vip status`, or `None` if this node has no
    /// partner.
    pub(crate) fn status(&self, node: &Context) -> Option<TiebreakerStatus> {
        let _partner = partner(node)?;
        // An agreement only counts if it was made for the current list of members.
        let epoch = self.agreed_epoch().filter(|epoch| epoch.members == members_version(node));

        // Only one of the two nodes tests the router, so use the result of whichever node has one.
        let their_test = self.their_report.borrow().as_ref().and_then(|report| report.test);
        let test = self.report(node).test.or(their_test);

        Some(TiebreakerStatus {
            is_agreed: epoch.is_some(),
            router: epoch.and_then(|epoch| Some(epoch.tiebreaker.router()?.host)),
            problem: test.and_then(Result::err).map(|problem| self.explain(node, problem)),
        })
    }
}

/// Returns true if some node bids for the VIP, but no other node holds it yet.
fn awaits_other_holder(node: &Context, vip: IpAddr) -> bool {
    let core = node.core();
    let bidders = core.bidders(vip);
    let is_held_elsewhere =
        bidders.iter().any(|bidder| bidder.bid.is_holding() && *bidder.node != node.me);
    !bidders.is_empty() && !is_held_elsewhere
}

/// Sends a request, and returns the response if it arrives in time. `work_time` is how long the
/// other node needs to carry out the request, and is added to the usual timeout.
async fn ask(
    node: &Context,
    to: &NodeId,
    request: PeerRequest,
    work_time: Duration,
) -> Option<PeerResponse> {
    let network = &node.cluster()?.network;
    network.ask(to, request, work_time + network.request_timeout()).await.ok()
}
