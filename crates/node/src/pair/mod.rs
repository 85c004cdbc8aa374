//! Gives each address of two listed nodes a [`TieBreaker`]: their router if it has passed its test,
//! and otherwise the node that has the address.
//!
//! The holder of an address tests the router, and proposes the terms. The other node saves them
//! first, so a holder never gives up its old terms for a node that is gone, or whose disk is full.

pub mod router_test; // whether the router may vote

use crate::core::Input;
use crate::fitness::Obstacle;
use crate::{Node, stored};
use kube_vip_cluster::consensus::{
    ConsensusRequest, ConsensusResponse, ConsensusTransport, PairReport, RouterTest,
};
use kube_vip_config::{HolderChoice, RouterChoice, VipConfig};
use kube_vip_holds::{
    Agreement, Agreements, EntryId, Instant, NodeId, Router, Statement, Terms, TieBreaker,
};
use kube_vip_keeper::frames::RouterReply;
use kube_vip_status::ThirdVoteStatus;
use kube_vip_sys::runtime::{self, now};
use log::info;
use smol::future::FutureExt;
use std::cell::{Cell, RefCell};
use std::net::IpAddr;
use std::rc::Rc;
use std::time::Duration;

/// The file in the state directory with the agreements, and the routers that are proved.
const FILE_NAME: &str = "pair";
/// The ages in a report are only as exact as the network is fast.
const AGE_TOLERANCE: Duration = Duration::from_millis(100);
/// Shortest and longest pause between two reports, while the nodes don't agree.
const REPORT_INTERVAL: [Duration; 2] = [Duration::from_millis(50), Duration::from_secs(2)];
const MAX_PROVED_ROUTERS: usize = 8;

pub type Saved = (Vec<(IpAddr, Agreement)>, Vec<Router>);

#[derive(Default)]
pub struct Pair {
    agreements: RefCell<Agreements>,
    /// The routers that have followed an address in a move.
    proved: RefCell<Vec<Router>>,
    /// The newest test for each address, by whichever node, and its time.
    tests: RefCell<Vec<(RouterTest, Instant)>>,
    theirs: RefCell<Option<PairReport>>,
    /// This node's report has changed since it was last sent.
    is_report_due: Cell<bool>,
    replies: router_test::ReplyCounts,
}

/// Returns the other node, if there are two members, and the configuration lists its nodes.
pub fn partner(node: &Node) -> Option<NodeId> {
    let is_listed = node.config().holder_choice == HolderChoice::ListedNodes;
    let members = node.cluster().filter(|_| is_listed)?.consensus.members();
    let is_pair = members.is_pair() && members.has_vote(&node.me);
    members.voters().into_iter().find(|id| is_pair && *id != node.me)
}

fn members_version(node: &Node) -> Option<EntryId> {
    node.cluster()?.consensus.members().version
}

/// Returns the addresses that get a tie-breaker. Kubernetes Services may be thousands.
fn addresses(node: &Node) -> Vec<VipConfig> {
    node.config().vips.iter().filter(|vip| !vip.spread.is_service).cloned().collect()
}

fn is_held(node: &Node, address: IpAddr) -> bool {
    node.core().address(address).is_some_and(|it| it.held_since().is_some())
}

/// Keeps the agreements on the disk, in force, and in line with the tests.
pub async fn keep_agreeing(node: Rc<Node>) {
    let (pair, path) = (&node.pair, node.config().state_dir.join(FILE_NAME));
    let mut saved: Saved = stored::read(&path).unwrap_or_default();
    pair.proved.replace(saved.1.clone());
    pair.use_saved(&node, &saved);
    let (mut in_force, mut calm_since) = (Vec::new(), now());
    loop {
        let changed = node.next_change();
        pair.put_in_force(&node, &mut in_force);
        let Some(partner) = partner(&node).filter(|_| !pair.is_settled(&node, &saved)) else {
            changed.await;
            calm_since = now();
            continue;
        };
        pair.exchange_reports(&node, &partner).await;
        let revised = pair.revise(&node);
        let is_saved = if pair.is_behind(&node) {
            // Removing the file works even on a full disk.
            let _ = std::fs::remove_file(&path);
            true
        } else {
            revised != saved && stored::write(&path, &revised).await.is_ok()
        };
        if is_saved && revised != saved {
            (saved, calm_since) = (revised, now());
            pair.use_saved(&node, &saved);
            pair.is_report_due.set(true);
            continue;
        }
        let [shortest, longest] = REPORT_INTERVAL;
        runtime::sleep(shortest).await;
        changed.or(runtime::sleep(((now() - calm_since) / 8).min(longest))).await;
    }
}

/// For a node that stops: waits until the other one has the tie-breakers of the addresses that move
/// there, and no change of terms is half done.
pub async fn wait_until_settled(node: &Node) {
    let (pair, me) = (&node.pair, TieBreaker::Node(node.me.clone()));
    let find_end = || {
        let is_done = |own: &Statement| {
            let is_wanted = node.core().bidders(own.address).iter().any(|it| *it.node != node.me);
            pair.is_agreed(own) && !(is_wanted && own.agreement.terms.tie_breaker == me)
        };
        let is_gone = pair.theirs.borrow().is_none();
        (is_gone || pair.agreements.borrow().statements(now()).iter().all(is_done)).then_some(())
    };
    node.wait_for(find_end).await
}

impl Pair {
    fn use_saved(&self, node: &Node, (agreements, _): &Saved) {
        let lease = node.core().longest_lease();
        self.agreements.borrow_mut().use_saved(agreements.clone(), lease, now());
        // Before any report: it may confirm that the old terms have ended.
        self.put_in_force(node, &mut Vec::new());
        node.notify_change();
    }

    /// Passes the terms that differ from the `known` ones to the core, and ends those of addresses
    /// that have left the configuration.
    fn put_in_force(&self, node: &Node, known: &mut Vec<(IpAddr, Option<Terms>)>) {
        let find_terms = |vip: &VipConfig| (vip.address, self.terms_in_force(vip));
        let all: Vec<_> = addresses(node).iter().map(find_terms).collect();
        let gone = known.iter().filter(|(old, _)| all.iter().all(|(address, _)| address != old));
        let gone = gone.map(|(address, _)| (*address, None));
        for (address, terms) in all.iter().filter(|it| !known.contains(it)).cloned().chain(gone) {
            node.handle(Input::Terms(address, terms));
        }
        *known = all;
    }

    fn terms_in_force(&self, vip: &VipConfig) -> Option<Terms> {
        let is_allowed = |terms: &Terms| {
            vip.router != RouterChoice::Off || matches!(terms.tie_breaker, TieBreaker::Node(_))
        };
        self.agreements.borrow().in_force(vip.address).cloned().filter(is_allowed)
    }

    fn is_settled(&self, node: &Node, saved: &Saved) -> bool {
        let (agreements, version) = (self.agreements.borrow(), members_version(node));
        let is_granted = |(address, proposal): &(IpAddr, TieBreaker)| {
            agreements
                .in_force(*address)
                .is_some_and(|it| (&it.members, &it.tie_breaker) == (&version, proposal))
        };
        !self.is_report_due.get()
            && self.revise(node) == *saved
            && self.proposals(node).iter().all(is_granted)
            && agreements.statements(now()).iter().all(|own| self.is_agreed(own))
    }

    fn is_agreed(&self, own: &Statement) -> bool {
        own.agreement.is_in_force && self.is_in_force_there(own.address, &own.agreement.terms)
    }

    /// Returns true if the other node has a newer list of members. It may have gone on alone, so
    /// the terms end before this node has that list.
    fn is_behind(&self, node: &Node) -> bool {
        self.theirs.borrow().as_ref().is_some_and(|it| it.members > members_version(node))
    }

    fn is_in_force_there(&self, address: IpAddr, terms: &Terms) -> bool {
        let is_same = |it: &Statement| it.address == address && it.agreement.terms == *terms;
        let theirs = self.theirs.borrow();
        theirs
            .iter()
            .flat_map(|it| &it.statements)
            .any(|it| is_same(it) && it.agreement.is_in_force)
    }

    fn revise(&self, node: &Node) -> Saved {
        let (agreements, theirs, version) =
            (self.agreements.borrow(), self.theirs.borrow(), members_version(node));
        let theirs = theirs.as_ref().filter(|it| it.members == version);
        // While the terms change, the holder needs the vote of this node.
        let proposals = theirs.filter(|_| !node.core().is_quiet()).map(|it| &it.proposals);
        let revise = |vip: &VipConfig| {
            let statement =
                theirs.and_then(|it| it.statements.iter().find(|it| it.address == vip.address));
            let proposal =
                proposals.and_then(|it| it.iter().find(|(address, _)| *address == vip.address));
            let proposal = proposal.map(|(_, proposal)| proposal.clone());
            Some((vip.address, agreements.revise(vip.address, statement, &version, proposal)?))
        };
        let all = if self.is_behind(node) { Vec::new() } else { addresses(node) };
        (all.iter().filter_map(revise).collect(), self.proved.borrow().clone())
    }

    /// Returns the tie-breakers that this node proposes for the addresses that it has and keeps.
    fn proposals(&self, node: &Node) -> Vec<(IpAddr, TieBreaker)> {
        let agreements = self.agreements.borrow();
        let propose = |address: IpAddr| {
            let current = agreements.saved(address).map(|it| &it.terms.tie_breaker);
            match (self.test(address).map(|(test, _)| test.result), current) {
                (Some(Ok(router)), _) | (None, Some(&TieBreaker::Router(router))) => {
                    (address, TieBreaker::Router(router))
                }
                _ => (address, TieBreaker::Node(node.me.clone())),
            }
        };
        let stays = !node.core().has_obstacle(Obstacle::Stopping);
        let own = addresses(node)
            .into_iter()
            .map(|vip| vip.address)
            .filter(|it| stays && is_held(node, *it));
        own.map(propose).collect()
    }

    async fn exchange_reports(&self, node: &Node, partner: &NodeId) {
        self.is_report_due.set(false);
        let request = ConsensusRequest::Pair(self.report(node));
        if let Some(ConsensusResponse::Pair(theirs)) =
            ask(node, partner, request, Duration::ZERO).await
        {
            self.on_report(node, theirs);
        }
    }

    pub fn report(&self, node: &Node) -> PairReport {
        let with_age = |(test, at): &(RouterTest, Instant)| (test.clone(), now() - *at);
        PairReport {
            members: members_version(node),
            statements: self.agreements.borrow().statements(now()),
            proposals: self.proposals(node),
            tests: self.tests.borrow().iter().map(with_age).collect(),
            proved: self.proved.borrow().clone(),
        }
    }

    pub fn on_report(&self, node: &Node, mut report: PairReport) {
        for (test, age) in std::mem::take(&mut report.tests) {
            let is_newer =
                self.test(test.address).is_none_or(|(_, at)| at + AGE_TOLERANCE + age < now());
            if is_newer && test.holder != node.me && node.core().address(test.address).is_some() {
                self.record_test(test, now() - age);
            }
        }
        let proved = std::mem::take(&mut report.proved);
        proved.into_iter().take(MAX_PROVED_ROUTERS).for_each(|router| self.add_proved(router));
        let report = Some(report);
        if self.theirs.replace(report.clone()) != report {
            node.notify_change();
        }
    }

    /// Forgets the other node's report, because that node may have lost its disk since.
    pub fn on_connection_changed(&self) {
        self.theirs.take();
    }

    /// Records that a router has followed an address to this node. That only counts as proof if its
    /// entry named the other node before.
    pub fn on_router_follows(&self, node: &Node, address: IpAddr, router: Router) {
        if self
            .test(address)
            .is_some_and(|(test, _)| test.holder != node.me && test.result == Ok(router))
        {
            self.add_proved(router);
            self.is_report_due.set(true);
            node.notify_change();
        }
    }

    fn is_proved(&self, router: Router) -> bool {
        self.proved.borrow().iter().any(|it| (it.address, it.mac) == (router.address, router.mac))
    }

    fn add_proved(&self, router: Router) {
        if !self.is_proved(router) {
            let mut proved = self.proved.borrow_mut();
            proved.insert(0, router);
            proved.truncate(MAX_PROVED_ROUTERS);
        }
    }

    fn test(&self, address: IpAddr) -> Option<(RouterTest, Instant)> {
        self.tests.borrow().iter().find(|(test, _)| test.address == address).cloned()
    }

    fn record_test(&self, test: RouterTest, at: Instant) {
        let address = test.address;
        if self.test(address).is_none_or(|(old, _)| old.result != test.result) {
            match &test.result {
                Ok(router) => info!(
                    "{address}: the router {} has passed its test, and gets the third vote",
                    router.address
                ),
                Err(why) => {
                    info!("{address}: the node that has it gets the third vote, because {why}")
                }
            }
        }
        let mut tests = self.tests.borrow_mut();
        tests.retain(|(old, _)| old.address != address);
        tests.push((test, at));
    }

    /// Handles a reply that claims to be from a router.
    pub fn on_reply(&self, node: &Node, reply: RouterReply) {
        self.replies.count(&reply);
        let is_agreed = |terms: &Terms| matches!(terms.tie_breaker, TieBreaker::Router(it) if it.mac == reply.from);
        if self.agreements.borrow().in_force(reply.address).is_some_and(is_agreed) {
            node.handle(Input::Echo(reply.address, reply.echo, reply.asker));
        }
    }

    /// Returns `None` unless the address belongs to a pair.
    pub fn status(&self, node: &Node, vip: &VipConfig) -> Option<ThirdVoteStatus> {
        let version = partner(node).map(|_| members_version(node))?;
        let (test, terms) = (self.test(vip.address), self.terms_in_force(vip));
        let is_known_there = |terms: &Terms| {
            self.theirs.borrow().is_none() || self.is_in_force_there(vip.address, terms)
        };
        let mut status = ThirdVoteStatus {
            tested_secs_ago: test.as_ref().map(|(_, at)| (now() - *at).as_secs()),
            problem: test.and_then(|(test, _)| test.result.err()).map(|why| why.0),
            ..ThirdVoteStatus::default()
        };
        match terms
            .filter(|it| it.members == version && is_known_there(it))
            .map(|it| it.tie_breaker)
        {
            Some(TieBreaker::Router(router)) => {
                (status.router, status.is_proved) =
                    (Some(router.address.to_string()), self.is_proved(router));
            }
            Some(TieBreaker::Node(id)) => status.node = Some(id.to_string()),
            None => {}
        }
        (!vip.spread.is_service).then_some(status)
    }
}

/// Sends a request that keeps the other node busy for the time of `work`.
async fn ask(
    node: &Node,
    to: &NodeId,
    request: ConsensusRequest,
    work: Duration,
) -> Option<ConsensusResponse> {
    let network = &node.cluster()?.network;
    network.send_request(to, request, work + network.request_timeout()).await.ok()
}
