//! Tests whether a router may vote. No client notices that.
//!
//! One node writes the lock, and the other one reads it as often as both would in a split. The
//! replies must reach only the writer. Then they change roles.
//!
//! Some routers log each change of an entry. So one that has passed is only tested once an hour, and in
//! between a single ping *checks* that it is still there.

use super::{
    Pair, RouterTest, ask, may_lead, members_version, partner, router_lease, router_settings,
};
use crate::context::Context;
use crate::core::{FenceState, Input};
use kube_vip_cluster::requests::{
    PeerRequest, PeerResponse, RouterCounts, RouterSettings, TestStep,
};
use kube_vip_holds::{
    CandidateInput, Echo, NodeId, Router, RouterEntry, RouterFrame, RouterProblem, Trial,
    fingerprint,
};
use kube_vip_keeper::ToKeeper;
use kube_vip_keeper::frames::link_local_lock;
use kube_vip_preflight::{list_default_routers, locate_router};
use kube_vip_sys::runtime::{self, now};
use log::info;
use smol::future::FutureExt;
use std::net::IpAddr;
use std::time::Duration;

/// The pause between two pings to a router that has passed.
const CHECK_INTERVAL: Duration = Duration::from_secs(60);
/// So many checks follow a test that was passed, unless one of them fails.
const CHECKS_PER_TEST: u32 = 60;
/// The pause after a test that the router has failed, and after one that was disturbed.
const FAILED_TEST_PAUSE: Duration = Duration::from_secs(15);
const DISTURBED_TEST_PAUSE: Duration = Duration::from_secs(1);
/// How long a frame may take.
const FRAME_TIME: Duration = Duration::from_millis(100);
/// No [`TestStep`] takes longer.
const STEP_TIME: Duration = Duration::from_secs(5);
/// How often a test writes the lock. After a lost write, the replies would seem misdirected.
const TEST_WRITES: u32 = 3;

/// Why a test hasn't found a router that may vote.
#[derive(Clone, Copy, PartialEq)]
enum TestFailure {
    Problem(RouterProblem),
    /// A node was disturbed, so nothing is known about the router.
    Disturbed,
}

impl TestFailure {
    /// Returns true if a short disturbance of the network could have caused this verdict.
    fn may_be_bad_luck(self) -> bool {
        use RouterProblem::{Misdirects, Silent, Slow};
        matches!(self, Self::Problem(Silent(_) | Slow(..) | Misdirects(_)))
    }
}

/// Returns the IP address that the pair uses as a lock. The router's neighbor table maps this
/// address to one of the two nodes, and that node has the router's vote.
fn lock_address(node: &Context) -> IpAddr {
    if let Some(configured) = node.config().lock_address {
        return configured;
    }

    // Derive the lock address from the addresses of both nodes. A new pair then gets a new lock,
    // which the machine that was replaced can't disturb. The hashes are summed, so that both nodes
    // get the same result although they list the nodes in different orders. A third node in
    // the file doesn't count: until it votes, the pair goes on with the lock that it has.
    let partner = partner(node);
    let pair_hash = node
        .inventory()
        .nodes()
        .filter(|member| member.id == node.me || Some(&member.id) == partner.as_ref())
        .map(|member| fingerprint(member.address.to_string().bytes()) as u32)
        .fold(0, u32::wrapping_add);
    link_local_lock(pair_hash)
}

/// Returns the number by which this process recognizes the replies to its own reads.
fn own_asker(node: &Context) -> u64 {
    node.run.0[0]
}

fn first_vip_interface(node: &Context) -> Option<String> {
    node.config().vips.first().map(|vip| node.interface_of(vip))
}

/// The two nodes in a test.
///
/// The holder writes last. If it fails soon after, the standby's write begins a new entry, which Linux
/// doesn't drop in the middle of the wait.
struct Roles<'a> {
    standby: &'a NodeId,
    holder: &'a NodeId,
}

impl<'a> Roles<'a> {
    fn new(node: &'a Context, partner: &'a NodeId) -> Self {
        if node.core().is_idle() {
            Self { standby: &node.me, holder: partner }
        } else {
            Self { standby: partner, holder: &node.me }
        }
    }
}

/// All that a test depends on. After a change, the router is tested again.
#[derive(PartialEq)]
struct Situation {
    partner: NodeId,
    own_settings: RouterSettings,
    their_settings: RouterSettings,
    lease: Duration,
    /// The interface of the first VIP. The agreement has its name, which may change.
    interface: Option<String>,
}

impl Pair {
    /// Returns everything that a test of the router depends on. Returns `None` if this node
    /// shouldn't run a test now, or if the partner hasn't reported its settings yet.
    fn situation(&self, node: &Context) -> Option<Situation> {
        if !may_lead(node) {
            return None;
        }

        Some(Situation {
            partner: partner(node)?,
            own_settings: router_settings(node),
            their_settings: self.their_report.borrow().as_ref()?.settings,
            lease: node.config().lease,
            interface: first_vip_interface(node),
        })
    }

    /// Tests the router regularly, after each new connection, and after a change of its settings.
    pub(crate) async fn keep_testing(&self, node: &Context) {
        loop {
            let situation = node.wait_for(|| self.situation(node)).await;
            let began_at = now();
            let result = self.test_with_retry(node, &situation).await;
            let took = now() - began_at;
            // Discard the result if the partner or the settings have changed during the test.
            if self.is_outdated(node, &situation) {
                continue;
            }

            // Record the result and wait for the next test. A new situation ends the wait early.
            let outdated = node.wait_until(|| self.is_outdated(node, &situation));
            outdated.or(self.record_and_pause(node, &situation.partner, result, took)).await;
        }
    }

    fn is_outdated(&self, node: &Context, situation: &Situation) -> bool {
        self.situation(node).as_ref() != Some(situation)
    }

    /// Looks for a router that may vote, if the settings of both nodes allow one.
    async fn test_with_retry(
        &self,
        node: &Context,
        situation: &Situation,
    ) -> Result<Router, TestFailure> {
        if situation.own_settings.is_off {
            return Err(TestFailure::Problem(RouterProblem::Off));
        }
        if situation.own_settings != situation.their_settings {
            return Err(TestFailure::Problem(RouterProblem::OtherSettings));
        }

        match self.test_routers(node, &situation.partner).await {
            // Test once more before reporting a failure that a few lost frames could have caused.
            Err(failure) if failure.may_be_bad_luck() => {
                self.test_routers(node, &situation.partner).await
            }
            result => result,
        }
    }

    /// Records the result of a test, and waits until the next test is due.
    async fn record_and_pause(
        &self,
        node: &Context,
        partner: &NodeId,
        result: Result<Router, TestFailure>,
        took: Duration,
    ) {
        match result {
            Ok(router) => {
                self.record(node, Ok(router.clone()), took);
                self.keep_checking(node, partner, &router).await;
            }
            Err(TestFailure::Problem(problem)) => {
                self.record(node, Err(problem), took);
                runtime::sleep(FAILED_TEST_PAUSE).await;
            }
            // A disturbed test says nothing about the router, so there is no result to record.
            Err(TestFailure::Disturbed) => runtime::sleep(DISTURBED_TEST_PAUSE).await,
        }
    }

    /// Regularly checks a router that has passed its test, with a single ping each time. Returns
    /// when a full test is due: after a failed check, or after [`CHECKS_PER_TEST`] checks.
    async fn keep_checking(&self, node: &Context, partner: &NodeId, router: &Router) {
        for _ in 0..CHECKS_PER_TEST {
            runtime::sleep(CHECK_INTERVAL).await;
            if !self.is_still_there(node, partner, router).await {
                return;
            }
        }
    }

    /// Returns true if both nodes still find the router unchanged, and it passes a trial with one
    /// ping.
    async fn is_still_there(&self, node: &Context, partner: &NodeId, router: &Router) -> bool {
        let located = self.locate(node, partner, router.host, router.entry.lock).await;
        if located.as_ref() != Ok(router) {
            return false;
        }

        let Roles { standby, holder } = Roles::new(node, partner);
        let trial = self.run_trial(node, router, holder, standby, TestStep::ReadOnce).await;
        // The holder (the writer) has pointed the lock address at itself, and the standby (the
        // reader) has sent a ping from that address. The reply must therefore reach only the
        // writer.
        trial.is_ok_and(|trial| trial.at_writer > 0 && trial.at_reader == 0)
    }

    /// Keeps the result of a test, and logs it if it differs from the last one.
    fn record(&self, node: &Context, result: Result<Router, RouterProblem>, took: Duration) {
        let members = members_version(node);
        let old = self.test.take().filter(|old| old.members == members);
        let failed_before = old.as_ref().filter(|old| old.result.is_err());
        let failing_for = match failed_before {
            _ if result.is_ok() => Duration::ZERO,
            Some(old) => old.failing_for + FAILED_TEST_PAUSE + took,
            None => took,
        };
        self.test.replace(Some(RouterTest { members, result: result.clone(), failing_for }));
        node.notify_change();

        // A router that was cut off may have missed a move.
        if result.is_ok() && failed_before.is_some() {
            node.send_to_keeper(ToKeeper::Announce);
        }

        if old.is_some_and(|old| old.result == result) {
            return;
        }
        match result {
            Ok(router) => {
                info!("the router {} has passed its test as the tiebreaker", router.host)
            }
            Err(problem) => {
                let why = self.explain(node, problem);
                info!("no router has passed the test as the tiebreaker: {why}");
            }
        }
    }

    /// Describes why a router has failed its test. Without `lockAddress`, the test uses an IPv6
    /// link-local address. If that choice may be the cause, the text also advises an IPv4 address.
    pub(super) fn explain(&self, node: &Context, problem: RouterProblem) -> String {
        let has_link_local_lock = node.config().lock_address.is_none();
        if !has_link_local_lock || !problem.depends_on_lock() {
            return problem.to_string();
        }

        let has_worked = self.allowed_router(node).is_some();
        let set = if has_worked { "If the router runs, set" } else { "Set" };
        format!(
            "over IPv6, {problem}. {set} `lockAddress` on both nodes to an unused IPv4 address of the router's network, outside the DHCP range"
        )
    }

    /// Returns the router of the saved agreement, if the agreement was made for the current
    /// members, and the router's address and the lock address still match the configuration.
    pub(super) fn allowed_router(&self, node: &Context) -> Option<Router> {
        if self.negotiator.borrow().saved()?.epoch.members != members_version(node) {
            return None;
        }

        let router = self.saved_router()?;
        let is_allowed_host =
            node.config().tiebreaker.named().is_none_or(|named| named == router.host);
        if is_allowed_host && router.entry.lock == lock_address(node) { Some(router) } else { None }
    }

    /// Tests the possible routers in turn, and returns the first one that passes. If all fail,
    /// returns the problem of the first one. Stops early if a test is disturbed by trouble on one
    /// of the nodes.
    async fn test_routers(&self, node: &Context, partner: &NodeId) -> Result<Router, TestFailure> {
        let lock = lock_address(node);

        let mut first_problem = None;
        for host in self.list_hosts(node, lock).await? {
            match self.test_router(node, partner, host, lock).await {
                Ok(router) => return Ok(router),
                Err(TestFailure::Disturbed) => return Err(TestFailure::Disturbed),
                Err(TestFailure::Problem(problem)) => {
                    first_problem.get_or_insert(problem);
                }
            }
        }
        Err(TestFailure::Problem(first_problem.unwrap_or(RouterProblem::Missing)))
    }

    /// Returns the addresses of the routers to test. If the configuration names a tiebreaker, that
    /// is the only one. Otherwise the current tiebreaker comes first, followed by the default
    /// routers.
    async fn list_hosts(&self, node: &Context, lock: IpAddr) -> Result<Vec<IpAddr>, TestFailure> {
        if let Some(named) = node.config().tiebreaker.named() {
            return Ok(vec![named]);
        }

        let defaults = runtime::run_in_thread(list_default_routers)
            .await
            .map_err(|_| TestFailure::Disturbed)?;
        let current = self.allowed_router(node).map(|router| router.host);

        let mut hosts = Vec::from_iter(current);
        for (host, _interface) in defaults {
            // An IPv4 lock needs a host with an IPv4 address.
            let fits_lock = lock.is_ipv6() || host.is_ipv4();
            if fits_lock && Some(host) != current {
                hosts.push(host);
            }
        }
        Ok(hosts)
    }

    /// Tests the router at `host` with two trials. In each, one node writes the lock and the other
    /// one reads it. The standby is the writer in the first trial, and the holder in the second.
    async fn test_router(
        &self,
        node: &Context,
        partner: &NodeId,
        host: IpAddr,
        lock: IpAddr,
    ) -> Result<Router, TestFailure> {
        let router = self.locate(node, partner, host, lock).await?;

        let Roles { standby, holder } = Roles::new(node, partner);
        let first = self.run_trial(node, &router, standby, holder, TestStep::Read).await?;
        let second = self.run_trial(node, &router, holder, standby, TestStep::Read).await?;

        router.judge([first, second]).map_err(TestFailure::Problem)?;
        Ok(router)
    }

    /// Lets both nodes look for the router at `host` at the same time, and combines their results.
    async fn locate(
        &self,
        node: &Context,
        partner: &NodeId,
        host: IpAddr,
        lock: IpAddr,
    ) -> Result<Router, TestFailure> {
        let (own, theirs) = smol::future::zip(
            self.locate_on(node, &node.me, host, lock),
            self.locate_on(node, partner, host, lock),
        )
        .await;
        let (own_interface, entry) = own?;
        let (their_interface, their_entry) = theirs?;
        // If the nodes see different routers at this address, they can't share a lock. This is
        // reported like a router that sends its replies to the wrong node.
        if entry != their_entry {
            return Err(TestFailure::Problem(RouterProblem::Misdirects(host)));
        }

        let interfaces =
            [(node.me.clone(), own_interface), (partner.clone(), their_interface)].into();
        Ok(Router { host, entry, interfaces, lease: router_lease(node) })
    }

    /// Lets `actor`, which is this node or its partner, look for the router at `host`. Returns the
    /// name of the actor's interface to the router, and the addresses needed to use the lock there.
    async fn locate_on(
        &self,
        node: &Context,
        actor: &NodeId,
        host: IpAddr,
        lock: IpAddr,
    ) -> Result<(String, RouterEntry), TestFailure> {
        match self.run_step(node, actor, TestStep::Locate { host, lock }).await {
            Some(PeerResponse::RouterLocated(result)) => result.map_err(TestFailure::Problem),
            _ => Err(TestFailure::Disturbed),
        }
    }

    /// Runs one trial of a router, and counts how many of its replies arrive at each node.
    ///
    /// `writer` writes the lock: it makes the router map the lock address to the writer's machine.
    /// `reader` then reads the lock: it pings the router from the lock address. A suitable router
    /// sends all replies to the writer.
    async fn run_trial(
        &self,
        node: &Context,
        router: &Router,
        writer: &NodeId,
        reader: &NodeId,
        read_step: fn(Router) -> TestStep,
    ) -> Result<Trial, TestFailure> {
        // Each step returns the counters of its node. "Before" and "after" refer to the pings.
        let reader_before = self.count_after(node, reader, TestStep::Count).await?;
        let writer_before = self.count_after(node, writer, TestStep::Write(router.clone())).await?;
        let reader_after = self.count_after(node, reader, read_step(router.clone())).await?;
        let writer_after = self.count_after(node, writer, TestStep::Count).await?;

        // Discard the trial if the reader has also written the lock meanwhile, which it does when
        // it really needs the router's vote. Such a write redirects the router's replies.
        if reader_after.writes != reader_before.writes {
            return Err(TestFailure::Disturbed);
        }

        // Count the replies to the reader's pings. The reader counts them as `own_replies`, and the
        // writer as `other_replies`. A subtraction only fails if a node has restarted and lost its
        // counters.
        let at_writer = writer_after.other_replies.checked_sub(writer_before.other_replies);
        let at_reader = reader_after.own_replies.checked_sub(reader_before.own_replies);
        Ok(Trial {
            at_writer: at_writer.ok_or(TestFailure::Disturbed)?,
            at_reader: at_reader.ok_or(TestFailure::Disturbed)?,
        })
    }

    /// Lets the node `actor` do a step, and returns its counts after that step.
    async fn count_after(
        &self,
        node: &Context,
        actor: &NodeId,
        step: TestStep,
    ) -> Result<RouterCounts, TestFailure> {
        match self.run_step(node, actor, step).await {
            Some(PeerResponse::RouterCounts(counts)) => Ok(counts),
            _ => Err(TestFailure::Disturbed),
        }
    }

    /// Lets this node or its partner do a step. Returns `None` if the partner doesn't answer.
    async fn run_step(
        &self,
        node: &Context,
        actor: &NodeId,
        step: TestStep,
    ) -> Option<PeerResponse> {
        if *actor == node.me {
            Some(self.do_step(node, step).await)
        } else {
            ask(node, actor, PeerRequest::TestRouter(step.into()), STEP_TIME).await
        }
    }

    /// Carries out one step of a router test on this node. Answers `Locate` with the router that
    /// was found, and the other steps with this node's counters of writes and replies.
    ///
    /// A node that can't use any router answers every step with a failed `RouterLocated`.
    pub(crate) async fn do_step(&self, node: &Context, step: TestStep) -> PeerResponse {
        // Only a keeper can send frames to the router, and a witness has no keeper.
        if node.parts.keeper.is_none() {
            return PeerResponse::RouterLocated(Err(RouterProblem::Witness));
        }
        // Refuse to use a router if this node has no fence. After a crash, its VIPs would still
        // answer when the router's vote has already passed to the partner.
        if matches!(node.core().fence, FenceState::Unavailable { .. }) {
            return PeerResponse::RouterLocated(Err(RouterProblem::NoFence));
        }

        match step {
            // The partner may be waiting for the lock, and a test's writes would restart that wait.
            // So this node lets the test count as disturbed.
            TestStep::Locate { .. } if node.core().is_starting_beside_router() => {}
            TestStep::Locate { host, lock } => {
                let usual_interface = first_vip_interface(node).unwrap_or_default();
                let search =
                    runtime::run_in_thread(move || locate_router(host, lock, &usual_interface));
                // If the search couldn't run, the counters are returned below instead. The testing
                // node treats that unexpected response as a disturbed test.
                if let Ok(result) = search.await {
                    return PeerResponse::RouterLocated(result);
                }
            }
            TestStep::Write(router) => {
                for _ in 0..TEST_WRITES {
                    node.handle(Input::Tiebreaker(CandidateInput::TestWrite));
                    self.send_to_router(node, &router, RouterFrame::Write);
                    runtime::sleep(FRAME_TIME).await;
                }
            }
            TestStep::Read(router) if router.is_valid() => {
                for _ in 0..router.test_reads() {
                    self.send_test_read(node, &router);
                    runtime::sleep(router.test_interval()).await;
                }
            }
            TestStep::ReadOnce(router) => self.send_test_read(node, &router),
            // A `Read` with an invalid router is skipped. `Count` only asks for the counters.
            TestStep::Read(_) | TestStep::Count => {}
        }

        // Wait for the last replies, and check that the keeper runs. The keeper sends and receives
        // the frames, so the router would otherwise be blamed for a frozen keeper.
        if !node.is_keeper_alive_during(FRAME_TIME).await {
            return PeerResponse::Refused("its keeper process is late".to_owned());
        }
        PeerResponse::RouterCounts(*self.counts.borrow())
    }

    fn send_test_read(&self, node: &Context, router: &Router) {
        let echo = Echo::for_test(own_asker(node), now());
        self.send_to_router(node, router, RouterFrame::Read(echo));
    }

    /// Counts the router's reply to a test read of this node or of its partner.
    pub(super) fn count_reply(&self, node: &Context, echo: Echo) {
        let mut counts = self.counts.borrow_mut();
        if echo.asker == own_asker(node) {
            counts.own_replies = counts.own_replies.wrapping_add(1);
        } else {
            counts.other_replies = counts.other_replies.wrapping_add(1);
        }
    }
}
