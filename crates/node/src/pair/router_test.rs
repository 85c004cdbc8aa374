//! Tests whether a router may vote. No client notices that.
//!
//! One node writes the lock, and the other one reads it as often as both would in a split. The
//! replies must reach only the writer. Then they change roles.
//!
//! Some routers log each change of an entry. So one that has passed is only tested once an hour, and in
//! between a single ping *checks* that it is still there.

use super::{Pair, RouterTest, ask, is_steady, members_version, partner, router_settings};
use crate::context::Context;
use crate::core::{FenceState, Input};
use kube_vip_cluster::requests::{
    PeerRequest, PeerResponse, RouterCounts, RouterSettings, TestStep,
};
use kube_vip_holds::{
    CandidateInput, Echo, NodeId, Router, RouterFrame, RouterProblem, Trial, fingerprint,
};
use kube_vip_keeper::frames::link_local_lock;
use kube_vip_preflight::{list_default_routers, locate_router};
use kube_vip_sys::runtime::{self, now};
use log::info;
use smol::future::FutureExt;
use std::net::IpAddr;
use std::time::Duration;

const CHECK_INTERVAL: Duration = Duration::from_secs(60);
/// So many checks follow a test that was passed, unless one of them fails.
const CHECKS_PER_TEST: u32 = 60;
/// The pause after a test that the router has failed, and after one that was disturbed.
const FAILED_TEST_PAUSE: Duration = Duration::from_secs(15);
const DISTURBED_TEST_PAUSE: Duration = Duration::from_secs(1);
/// How long a frame may take.
const FRAME_TIME: Duration = Duration::from_millis(100);
/// No step takes longer.
const STEP_TIME: Duration = Duration::from_secs(5);

/// `None`: a node was disturbed, so nothing is known about the router.
type Outcome<T> = Result<T, Option<RouterProblem>>;

/// A pair with other nodes has another lock, so a former partner doesn't get in its way.
fn lock_address(node: &Context) -> IpAddr {
    let inventory = node.inventory();
    let number = |text: String| fingerprint(text.bytes()) as u32;
    let numbers = inventory.nodes().map(|node| number(node.address.to_string()));
    node.config().lock_address.unwrap_or(link_local_lock(numbers.fold(0, u32::wrapping_add)))
}

/// The holder writes last. If it fails soon after, the standby's write begins a new entry, which Linux
/// doesn't drop in the middle of the wait.
fn standby_and_holder<'a>(node: &'a Context, partner: &'a NodeId) -> [&'a NodeId; 2] {
    if node.core().is_idle() { [&node.me, partner] } else { [partner, &node.me] }
}

/// All that a test depends on. After a change, the router is tested again.
#[derive(PartialEq)]
struct Situation {
    partner: NodeId,
    own_settings: RouterSettings,
    their_settings: RouterSettings,
    lease: Duration,
    /// That of the first VIP. The agreement has its name, which may change.
    interface: Option<String>,
}

impl Pair {
    /// Returns `None` unless this node is the one that tests, and could do that now.
    fn situation(&self, node: &Context) -> Option<Situation> {
        let config = node.config();
        Some(Situation {
            partner: partner(node).filter(|partner| node.me < *partner && is_steady(node))?,
            own_settings: router_settings(node),
            their_settings: self.theirs.borrow().as_ref()?.settings,
            lease: config.lease,
            interface: config.vips.first().map(|vip| node.interface_of(vip)),
        })
    }

    /// Tests the router regularly, after each new connection, and after a change of its settings.
    pub(crate) async fn keep_testing(&self, node: &Context) {
        let situation = || self.situation(node);
        loop {
            let before = node.wait_for(situation).await;
            let mut result = if before.own_settings.is_off {
                Err(Some(RouterProblem::Off))
            } else if before.own_settings != before.their_settings {
                Err(Some(RouterProblem::OtherSettings))
            } else {
                self.test_routers(node, &before.partner).await
            };
            // One disturbance of the network is no reason to alarm anybody.
            if let Err(Some(
                RouterProblem::Silent(_) | RouterProblem::Slow(..) | RouterProblem::Misdirects(_),
            )) = result
            {
                result = self.test_routers(node, &before.partner).await;
            }
            if situation().as_ref() != Some(&before) {
                continue;
            }

            let wait_for_next_test = async {
                match result {
                    Ok(router) => {
                        self.record(node, Ok(router.clone()));
                        self.keep_checking(node, &before.partner, &router).await;
                    }
                    Err(Some(problem)) => {
                        self.record(node, Err(problem));
                        runtime::sleep(FAILED_TEST_PAUSE).await;
                    }
                    Err(None) => runtime::sleep(DISTURBED_TEST_PAUSE).await,
                }
            };
            let has_changed = || (situation().as_ref() != Some(&before)).then_some(());
            node.wait_for(has_changed).or(wait_for_next_test).await;
        }
    }

    /// Returns when a router that has passed needs its next test.
    async fn keep_checking(&self, node: &Context, partner: &NodeId, router: &Router) {
        for _ in 0..CHECKS_PER_TEST {
            runtime::sleep(CHECK_INTERVAL).await;
            if !self.is_still_there(node, partner, router).await {
                return;
            }
        }
    }

    /// Returns true if both nodes find the router where it was, and it answers a ping.
    async fn is_still_there(&self, node: &Context, partner: &NodeId, router: &Router) -> bool {
        let located = self.locate(node, partner, router.host, router.entry.lock).await;
        if located.as_ref() != Ok(router) {
            return false;
        }

        let [standby, holder] = standby_and_holder(node, partner);
        let trial = self.run_trial(node, router, holder, standby, TestStep::ReadOnce).await;
        trial.is_some_and(|trial| trial.at_writer > 0 && trial.at_reader == 0)
    }

    fn record(&self, node: &Context, result: Result<Router, RouterProblem>) {
        let test = RouterTest { members: members_version(node), result: result.clone() };
        if self.test.replace(Some(test.clone())) != Some(test) {
            match result {
                Ok(router) => {
                    info!("the router {} has passed its test as the tiebreaker", router.host)
                }
                Err(problem) => {
                    let why = self.explain(node, problem);
                    info!("no router has passed the test as the tiebreaker: {why}");
                }
            }
            node.notify_change();
        }
    }

    /// Describes a problem, with the remedy if the link-local lock may be its cause.
    pub(super) fn explain(&self, node: &Context, problem: RouterProblem) -> String {
        let has_link_local_lock = node.config().lock_address.is_none();
        let has_worked = self.allowed_router(node).is_some();
        if !has_link_local_lock || has_worked || !problem.depends_on_lock() {
            return problem.to_string();
        }

        format!(
            "over IPv6, {problem}. Set `lockAddress` on both nodes to an unused IPv4 address of the router's network, outside the DHCP range"
        )
    }

    /// Returns the router on the disk, if it was tested with today's partner, and the configuration
    /// still allows it.
    pub(super) fn allowed_router(&self, node: &Context) -> Option<Router> {
        if self.negotiator.borrow().saved()?.epoch.members != members_version(node) {
            return None;
        }

        let named = node.config().tiebreaker.named();
        let is_allowed = |it: &Router| {
            named.is_none_or(|host| host == it.host) && it.entry.lock == lock_address(node)
        };
        self.saved_router().filter(is_allowed)
    }

    /// Returns the first router that passes, or else the problem of the first one. That is the one which
    /// votes, if there is any.
    async fn test_routers(&self, node: &Context, partner: &NodeId) -> Outcome<Router> {
        let (mut hosts, lock) =
            (Vec::from_iter(node.config().tiebreaker.named()), lock_address(node));
        if hosts.is_empty() {
            let defaults = runtime::run_blocking(list_default_routers).await.map_err(|_| None)?;
            let current = self.allowed_router(node).map(|it| it.host);
            let is_other = |it: &IpAddr| Some(*it) != current && (lock.is_ipv6() || it.is_ipv4());
            hosts
                .extend(current.into_iter().chain(defaults.iter().map(|it| it.0).filter(is_other)));
        }
        let mut first_problem = None;
        for host in hosts {
            match self.test_router(node, partner, host, lock).await {
                Err(Some(why)) => first_problem.get_or_insert(why),
                result => return result,
            };
        }
        Err(first_problem.or(Some(RouterProblem::Missing)))
    }

    async fn test_router(
        &self,
        node: &Context,
        partner: &NodeId,
        host: IpAddr,
        lock: IpAddr,
    ) -> Outcome<Router> {
        let router = self.locate(node, partner, host, lock).await?;

        let [standby, holder] = standby_and_holder(node, partner);
        let first =
            self.run_trial(node, &router, standby, holder, TestStep::Read).await.ok_or(None)?;
        let second =
            self.run_trial(node, &router, holder, standby, TestStep::Read).await.ok_or(None)?;

        router.judge([first, second])?;
        Ok(router)
    }

    /// Lets both nodes look for a router. They must find the same one.
    async fn locate(
        &self,
        node: &Context,
        partner: &NodeId,
        host: IpAddr,
        lock: IpAddr,
    ) -> Outcome<Router> {
        let locate = async |on| match self.run_step(node, on, TestStep::Locate { host, lock }).await
        {
            Some(PeerResponse::RouterLocated(result)) => result.map_err(Some),
            _ => Err(None),
        };
        let (own, theirs) = smol::future::zip(locate(&node.me), locate(partner)).await;
        let ((own, entry), (theirs, their_entry)) = (own?, theirs?);
        if entry != their_entry {
            return Err(Some(RouterProblem::Misdirects(host)));
        }
        let interfaces = [(node.me.clone(), own), (partner.clone(), theirs)].into();
        let lease = node.config().lease.min(Router::MAX_LEASE);
        Ok(Router { host, entry, interfaces, lease })
    }

    async fn run_trial(
        &self,
        node: &Context,
        router: &Router,
        writer: &NodeId,
        reader: &NodeId,
        read: fn(Router) -> TestStep,
    ) -> Option<Trial> {
        let count = async |on, step| match self.run_step(node, on, step).await? {
            PeerResponse::RouterCounts(counts) => Some(counts),
            _ => None,
        };
        let reader_before = count(reader, TestStep::Count).await?;
        let writer_before = count(writer, TestStep::Write(router.clone())).await?;
        let reader_after = count(reader, read(router.clone())).await?;
        let writer_after = count(writer, TestStep::Count).await?;
        let trial = Trial {
            at_writer: writer_after.other_replies.checked_sub(writer_before.other_replies)?,
            at_reader: reader_after.own_replies.checked_sub(reader_before.own_replies)?,
        };
        // The reader may have needed the lock meanwhile.
        (reader_after.writes == reader_before.writes).then_some(trial)
    }

    async fn run_step(&self, node: &Context, on: &NodeId, step: TestStep) -> Option<PeerResponse> {
        match *on == node.me {
            true => Some(self.do_step(node, step).await),
            false => ask(node, on, PeerRequest::TestRouter(step.into()), STEP_TIME).await,
        }
    }

    /// Does this node's part of a test.
    pub(crate) async fn do_step(&self, node: &Context, step: TestStep) -> PeerResponse {
        let send = |router: &Router, frame| self.send_to_router(node, router, frame);
        match step {
            _ if node.parts.keeper.is_none() => {
                return PeerResponse::RouterLocated(Err(RouterProblem::Witness));
            }
            // Without the fence, an address needs longer to go than the lock lasts.
            _ if matches!(node.core().fence, FenceState::Unavailable { .. }) => {
                return PeerResponse::RouterLocated(Err(RouterProblem::NoFence));
            }
            TestStep::Locate { host, lock } => {
                let usual = node.config().vips.first().map(|vip| node.interface_of(vip));
                let locate = move || locate_router(host, lock, &usual.unwrap_or_default());
                if let Ok(result) = runtime::run_blocking(locate).await {
                    return PeerResponse::RouterLocated(result);
                }
            }
            TestStep::Write(router) => {
                // After a lost write, the replies would seem misdirected.
                for _ in 0..3 {
                    node.handle(Input::Tiebreaker(CandidateInput::TestWrite));
                    send(&router, RouterFrame::Write);
                    runtime::sleep(FRAME_TIME).await;
                }
            }
            TestStep::Read(router) if router.is_valid() => {
                for _ in 0..router.test_reads() {
                    let echo = Echo::for_test(node.run.0[0], now());
                    send(&router, RouterFrame::Read(echo));
                    runtime::sleep(router.test_interval()).await;
                }
            }
            TestStep::ReadOnce(router) => {
                send(&router, RouterFrame::Read(Echo::for_test(node.run.0[0], now())));
            }
            TestStep::Read(_) | TestStep::Count => {}
        }
        // Silence is only the router's fault if the keeper has sent the frames, and passed on the replies.
        match node.is_keeper_alive_during(FRAME_TIME).await {
            true => PeerResponse::RouterCounts(*self.counts.borrow()),
            false => PeerResponse::Refused("its keeper process is late".to_owned()),
        }
    }

    pub(super) fn count_reply(&self, node: &Context, echo: Echo) {
        let RouterCounts { own_replies, other_replies, .. } = &mut *self.counts.borrow_mut();
        let count = if echo.asker == node.run.0[0] { own_replies } else { other_replies };
        *count = count.wrapping_add(1);
    }
}
