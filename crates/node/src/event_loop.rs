//! [`Node`] connects the other parts. Every event goes to [`NodeCore`], which decides what to do.
//! The node then carries out these actions in order.

use super::address::{AddressEvent, AddressLogEvent};
use super::cluster::Cluster;
use super::core::{HoldSource, NodeAction, NodeCore};
use super::hooks::HookQueues;
use super::promise_file::PromiseFile;
use super::single_node::SingleNodeHolds;
use super::{settings, status_snapshot};
use kube_vip_balancer::ForwarderHandle;
use kube_vip_config::{Config, HolderChoice, VipConfig};
use kube_vip_cluster::consensus::{ConsensusRequest, ConsensusResponse};
use kube_vip_holds::release_proof::ReleaseKey;
use kube_vip_holds::{HoldMessage, NodeId, QuorumHolds, ReleaseProof, SenderInfo};
use kube_vip_keeper::{FromKeeper, KeeperClient, KeeperReloadError, ToKeeper};
use kube_vip_common::log_once::LogOnce;
use kube_vip_cluster::peers::{PeerHandler, PeerTransport};
use kube_vip_sys::programs::ProgramSpec;
use kube_vip_sys::runtime::{self, LocalFuture, Notify, now};
use kube_vip_sys::clock::Instant;
use log::{debug, log, warn};
use smol::future::FutureExt;
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::future::poll_fn;
use std::net::IpAddr;
use std::path::PathBuf;
use std::rc::{Rc, Weak};
use std::task::{Poll, Waker};
use std::time::Duration;

/// What a node needs besides its configuration. The simulator brings its own parts.
pub struct NodeParts {
    /// Without a keeper, this node never holds an address.
    pub keeper: Option<Rc<dyn KeeperClient>>,
    pub balancer: ForwarderHandle,
    pub run_program: ProgramRunner,
    /// The secrets that prove a release are derived from this key. The keeper has the same one.
    pub key: ReleaseKey,
    pub promise_file: PromiseFile,
    /// The longest promise that this node makes, or made before a restart: [`super::max_promise`].
    pub max_promise: Duration,
}

/// Runs a program to its end, for hooks and units.
pub type ProgramRunner = Box<dyn Fn(ProgramSpec) -> LocalFuture<Result<String, String>>>;

/// How often the log repeats that this node requests an address.
const REQUEST_LOG_INTERVAL: Duration = Duration::from_secs(60);

/// How long the longest delay is shown, and the minimum time between two warnings.
const DELAY_WINDOW: Duration = Duration::from_secs(60);

/// A running node.
pub struct Node {
    pub(super) me: NodeId,
    /// The address at which the other nodes reach this one.
    pub(super) address: IpAddr,
    pub(super) weak_self: Weak<Node>,
    pub(super) core: RefCell<NodeCore>,
    /// Actions that are still to be carried out, in this order.
    actions: RefCell<VecDeque<NodeAction>>,
    is_running_actions: Cell<bool>,
    /// When `core` needs its next tick.
    next_deadline: Cell<Instant>,
    /// Notified when `next_deadline` becomes earlier.
    deadline_changed: Notify,
    pub(super) loop_delay: RefCell<LoopDelay>,
    /// Time between the end of a hold and the end of the promises that it is based on.
    pub(super) hold_margin: Cell<Duration>,
    pub(super) keeper: Option<Rc<dyn KeeperClient>>,
    pub(super) balancer: ForwarderHandle,
    pub(super) run_program: ProgramRunner,
    promise_file: PromiseFile,
    /// `None` if the configuration lists no other nodes.
    pub(super) cluster: Option<Cluster>,
    pub(super) vips: RefCell<Vec<VipConfig>>,
    pub(super) hook_queues: HookQueues,
    /// Units of addresses that were started and haven't been stopped.
    pub(super) running_units: Cell<u32>,
    /// For the fencing tokens of units.
    pub(super) runtime_dir: PathBuf,
    /// The last fencing token of a single node.
    pub(super) token_file: PathBuf,
    /// Limits how often the log repeats which addresses this node requests, and from which lost
    /// node.
    pub(super) request_log: LogOnce<(IpAddr, Option<NodeId>)>,
    pub(super) known_holders: RefCell<BTreeMap<IpAddr, status_snapshot::KnownHolder>>,
    /// When an earlier run last knew a holder, in seconds since 1970.
    pub(super) held_before_start: Cell<Option<u64>>,
    /// This node's own address, if the machine has lost it.
    pub(super) lost_address: Cell<Option<IpAddr>>,
    /// The node was asked to stop.
    pub(super) is_stopping: Cell<bool>,
    /// Why the node has to stop: `Ok` if the keeper was asked to stop, or an error.
    end_result: RefCell<Option<Result<(), String>>>,
    ended: Notify,
    /// Tasks in [`Node::wait_for`].
    waiting_tasks: RefCell<Vec<Waker>>,
    /// The keeper's reply after it has read the configuration file again.
    pub(super) keeper_reload_result: Cell<Option<Result<(), KeeperReloadError>>>,
    #[cfg(feature = "kubernetes")]
    pub(super) lease_outboxes: super::kubernetes_leases::LeaseOutboxes,
}

impl Node {
    /// Starts a node. With a `transport`, it joins the cluster of its configuration. Its tasks end
    /// with this thread's executor.
    ///
    /// # Errors
    /// A message for the user.
    pub async fn start<N: PeerTransport>(
        config: &Config,
        parts: NodeParts,
        transport: Option<N>,
    ) -> Result<Rc<Self>, String> {
        let NodeParts { keeper, balancer, run_program, key, promise_file, max_promise } = parts;
        let (now, run) = (now(), runtime::random_u64().max(1));
        let me = settings::parse_node_id(&config.local)?;
        let (addresses, preferences): (Vec<_>, Vec<_>) =
            settings::address_settings(config, keeper.is_none())
                .into_iter()
                .map(|(settings, preference)| (settings, (settings.address, preference)))
                .unzip();
        let hold_source = match config.holder_choice {
            HolderChoice::ListedNodes | HolderChoice::FoundNodes(_) => {
                let settings = settings::hold_settings(config, me.clone(), run, key, max_promise);
                let holds = QuorumHolds::new(settings, promise_file.read(), &preferences, now);
                HoldSource::Members(Box::new(holds))
            }
            #[cfg(feature = "kubernetes")]
            HolderChoice::Lease => {
                let leases = super::kubernetes_leases::KubernetesLeases::new(config, run, now);
                HoldSource::Lease(Box::new(leases))
            }
            #[cfg(not(feature = "kubernetes"))]
            HolderChoice::Lease => return Err(kube_vip_config::BUILT_WITHOUT_KUBERNETES.to_owned()),
            HolderChoice::SingleNode => {
                let addresses = config.vips.iter().map(|vip| vip.address);
                HoldSource::SingleNode(SingleNodeHolds::new(run, addresses, now))
            }
        };
        let node = Rc::new_cyclic(|weak_self| Self {
            me,
            address: config.local.address.ip(),
            weak_self: weak_self.clone(),
            core: RefCell::new(NodeCore::new(hold_source, now, &addresses)),
            actions: RefCell::default(),
            is_running_actions: Cell::new(false),
            next_deadline: Cell::new(now),
            deadline_changed: Notify::default(),
            loop_delay: RefCell::default(),
            hold_margin: Cell::new(settings::hold_margin(config)),
            keeper: keeper.clone(),
            balancer,
            run_program,
            promise_file,
            cluster: transport.is_some().then(|| Cluster::new(config, max_promise)),
            vips: RefCell::new(config.vips.clone()),
            hook_queues: RefCell::default(),
            running_units: Cell::default(),
            runtime_dir: config.control_socket.with_file_name(""),
            token_file: config.state_dir.join("fencing-token"),
            request_log: LogOnce::new(REQUEST_LOG_INTERVAL, 64),
            known_holders: RefCell::default(),
            held_before_start: Cell::default(),
            lost_address: Cell::default(),
            is_stopping: Cell::default(),
            end_result: RefCell::default(),
            ended: Notify::default(),
            waiting_tasks: RefCell::default(),
            keeper_reload_result: Cell::new(None),
            #[cfg(feature = "kubernetes")]
            lease_outboxes: Default::default(),
        });
        node.manage_units(&[]);
        if let Some(transport) = transport {
            node.join_cluster(config, transport).await?;
        }
        runtime::spawn(node.clone().run_timers());
        if let Some(keeper) = keeper {
            runtime::spawn(node.clone().handle_keeper_messages(keeper));
        }
        Ok(node)
    }

    /// Begins to release all addresses, and takes no new clients.
    pub(super) fn begin_stop(&self) {
        if !self.is_stopping.replace(true) {
            self.handle_event(|core, now| core.handle_event_for_all(now, AddressEvent::Stop));
            self.set_draining(true);
        }
    }

    /// Releases all addresses and returns when none is left on this machine.
    ///
    /// If this takes too long, the keeper removes the addresses without the daemon.
    pub async fn stop(&self) {
        self.begin_stop();
        let is_done = || {
            self.core.borrow().is_idle()
                && self.has_finished_hooks()
                && self.running_units.get() == 0
        };
        self.wait_for(|| is_done().then_some(())).await;
        #[cfg(feature = "kubernetes")]
        self.wait_for_lease_release().await;
        if let Some(consensus) = self.consensus() {
            consensus.stop().await;
        }
    }

    /// Makes [`Node::wait_for_end`] return. Only the first result counts.
    pub(super) fn finish(&self, result: Result<(), String>) {
        self.end_result.borrow_mut().get_or_insert(result);
        self.ended.notify();
    }

    /// Waits until the keeper asks the daemon to stop, or until the node can't continue.
    pub async fn wait_for_end(&self) -> Result<(), String> {
        loop {
            if let Some(result) = self.end_result.borrow_mut().take() {
                return result;
            }
            self.ended.wait().await;
        }
    }

    /// Passes an event to the core and carries out the resulting actions. Never blocks.
    pub fn handle_event(&self, event: impl FnOnce(&mut NodeCore, Instant)) {
        let now = now();
        let mut core = self.core.borrow_mut();
        event(&mut core, now);
        let next = core.tick(now);
        self.actions.borrow_mut().extend(core.take_actions());
        drop(core);
        if next < self.next_deadline.replace(next) {
            self.deadline_changed.notify();
        }
        self.run_actions();
        self.waiting_tasks.take().into_iter().for_each(Waker::wake);
    }

    /// Does the same for an event that often comes with many others: a message of a peer or the
    /// keeper, or an event of one address. What follows from all of them is decided together, because
    /// that takes a while if there are a thousand addresses.
    pub(super) fn handle_event_soon(&self, event: impl FnOnce(&mut NodeCore, Instant)) {
        let now = now();
        event(&mut self.core.borrow_mut(), now);
        if now < self.next_deadline.get() {
            self.next_deadline.set(now);
            self.deadline_changed.notify();
        }
    }

    /// Waits until `find` returns a value. It is called again after every event.
    pub(super) async fn wait_for<T>(&self, find: impl Fn() -> Option<T>) -> T {
        poll_fn(|cx| {
            if let Some(found) = find() {
                return Poll::Ready(found);
            }
            self.waiting_tasks.borrow_mut().push(cx.waker().clone());
            Poll::Pending
        })
        .await
    }

    /// Carries out the queued actions. If one of them causes another event, the actions that follow
    /// from it are appended to the queue, so the order is kept.
    fn run_actions(&self) {
        if self.is_running_actions.replace(true) {
            return;
        }
        loop {
            let next = self.actions.borrow_mut().pop_front();
            let Some(action) = next else { break };
            self.run_action(action);
        }
        self.is_running_actions.set(false);
    }

    fn run_action(&self, action: NodeAction) {
        match action {
            NodeAction::OrderKeeper(address, order) => {
                self.send_to_keeper(ToKeeper::Address(address, order))
            }
            NodeAction::Serve(address, true) => self.balancer.start_serving(address),
            NodeAction::Serve(address, false) => self.reset_clients(address),
            NodeAction::RunHook(address, hook, hold) => self.queue_hook(address, hook, hold),
            NodeAction::SavePromises(promises) => self.promise_file.write(promises),
            NodeAction::Send(to, message) => {
                // A promise counts only if it survives a restart.
                if let Some(cluster) = &self.cluster
                    && self.promise_file.ensure_written()
                {
                    cluster.send(&to, message);
                }
            }
            NodeAction::SayHello(lan, hello) => {
                self.send_to_keeper(ToKeeper::SayHello { lan, hello })
            }
            #[cfg(feature = "kubernetes")]
            NodeAction::RequestLease(lease, request) => {
                if let Some(outbox) = self.lease_outboxes[lease].get() {
                    outbox.push(request);
                }
            }
            NodeAction::LogHoldEvent(event) => {
                self.remember_reason(&event);
                self.log_hold_event(&event);
            }
            NodeAction::LogAddressEvent(address, event) => {
                log!(event.level(), "{}", event.to_text(&self.name_with_interface(address)));
                if let AddressLogEvent::Held { .. } = event {
                    self.record_hold(address);
                }
            }
            NodeAction::LogOwnAddressClaimed(mac) => self.log_own_address_claimed(mac),
        }
    }

    pub(super) fn send_to_keeper(&self, message: ToKeeper) {
        if let Some(keeper) = &self.keeper
            && let Err(e) = keeper.send(message)
        {
            debug!("can't send a message to the keeper: {e}");
        }
    }

    /// Resets the connections to an address and reports to the core when that is done.
    fn reset_clients(&self, address: IpAddr) {
        let (resets, node) = (self.balancer.stop_serving(address), self.weak_self.clone());
        runtime::spawn(async move {
            resets.await;
            if let Some(node) = node.upgrade() {
                node.handle_event_soon(|core, now| {
                    core.handle_event(now, address, AddressEvent::ClientsReset)
                });
            }
        });
    }

    /// Gives the core a tick at each deadline.
    async fn run_timers(self: Rc<Self>) {
        loop {
            runtime::sleep_until(self.next_deadline.get()).or(self.deadline_changed.wait()).await;
            let (now, deadline) = (now(), self.next_deadline.get());
            if now >= deadline {
                self.record_delay(now, now - deadline);
                self.handle_event(|_, _| {});
            }
        }
    }

    /// Records that a deadline was handled late, and warns if the delay endangers a hold.
    fn record_delay(&self, now: Instant, delay: Duration) {
        let margin = self.hold_margin.get();
        if self.loop_delay.borrow_mut().record_delay(now, delay, margin) {
            warn!(
                "this node reacted {} ms late. With a delay of {} ms it loses its addresses. Is \
                 the machine overloaded, or was its clock changed? A longer timing.lease tolerates \
                 longer delays",
                delay.as_millis(),
                margin.as_millis()
            );
        }
    }

    /// Handles the keeper's messages until its process has ended.
    async fn handle_keeper_messages(self: Rc<Self>, keeper: Rc<dyn KeeperClient>) {
        loop {
            match keeper.receive().await {
                Ok(FromKeeper::Address(address, report)) => {
                    self.handle_event_soon(|core, now| core.on_keeper_report(now, address, report))
                }
                Ok(FromKeeper::OwnAddressClaimed { mac }) => {
                    self.handle_event(|core, now| core.on_own_address_claimed(now, mac))
                }
                Ok(FromKeeper::Fence { errno }) => {
                    self.log_fence_change(errno);
                    self.handle_event(|core, now| core.on_fence_changed(now, errno));
                    #[cfg(feature = "kubernetes")]
                    self.adapt_timing();
                }
                // Any machine can send hellos, so they must cost little.
                Ok(FromKeeper::Hello { lan, hello }) => {
                    self.core.borrow_mut().on_hello(now(), lan, hello)
                }
                Ok(FromKeeper::Stopping) => self.finish(Ok(())),
                Ok(FromKeeper::Reloaded(result)) => {
                    self.keeper_reload_result.set(Some(result));
                    self.handle_event(|_, _| {}); // wakes `configure`
                }
                Err(why) => {
                    return self.finish(Err(format!("the keeper process has ended: {why}")));
                }
            }
        }
    }
}

/// Handles what the peers send. Once the node has ended, messages are ignored.
impl PeerHandler for Weak<Node> {
    fn sender_info(&self) -> SenderInfo {
        self.upgrade().map(|node| node.sender_info()).unwrap_or_default()
    }

    fn on_frame(&self, from: &NodeId, sender: SenderInfo, message: Option<HoldMessage>) {
        let Some(node) = self.upgrade() else { return };
        node.handle_event_soon(|core, now| {
            if let Some(holds) = core.holds() {
                holds.handle_message(now, from, &sender, message.unwrap_or(HoldMessage::KeepAlive));
            }
        });
    }

    fn answer_request(
        &self,
        from: &NodeId,
        request: ConsensusRequest,
    ) -> LocalFuture<ConsensusResponse> {
        let (node, from) = (self.upgrade(), from.clone());
        Box::pin(async move {
            match node {
                Some(node) => node.answer_request(&from, request).await,
                None => ConsensusResponse::Refused("it has stopped".to_owned()),
            }
        })
    }

    fn read_config_file(&self) -> LocalFuture<Option<String>> {
        let file = self.upgrade().and_then(|node| Some(node.cluster.as_ref()?.config_file.clone()));
        Box::pin(async move {
            let file = file?;
            runtime::run_blocking(move || std::fs::read_to_string(file).ok()).await.ok().flatten()
        })
    }

    fn on_release_proof(&self, proof: &ReleaseProof) {
        let Some(node) = self.upgrade() else { return };
        // Anyone can send datagrams, so invalid ones must cost little.
        if node.core.borrow_mut().holds().is_some_and(|holds| holds.is_valid_proof(proof)) {
            node.handle_event_soon(|core, now| {
                if let Some(holds) = core.holds() {
                    holds.on_release_proof(now, proof);
                }
            });
        }
    }
}

/// How late this thread handles its deadlines. If heartbeats or acknowledgements are late, a hold
/// may end although the lease hasn't.
#[derive(Debug)]
pub struct LoopDelay {
    last: Duration,
    /// When the longest delay occurred, and its length.
    longest: (Instant, Duration),
    warning_log: LogOnce<()>,
}

impl Default for LoopDelay {
    fn default() -> Self {
        Self {
            last: Duration::ZERO,
            longest: Default::default(),
            warning_log: LogOnce::new(DELAY_WINDOW, 1),
        }
    }
}

impl LoopDelay {
    /// Records how late a deadline was handled. Returns true if that deserves a warning: the delay
    /// is more than half of `margin`, and the last warning is at least a minute old.
    pub fn record_delay(&mut self, now: Instant, delay: Duration, margin: Duration) -> bool {
        self.last = delay;
        if delay >= self.longest(now) {
            self.longest = (now, delay);
        }
        delay > margin / 2 && self.warning_log.should_log(now, ())
    }

    pub fn last(&self) -> Duration {
        self.last
    }

    /// Returns the longest delay of the last minute.
    pub fn longest(&self, now: Instant) -> Duration {
        let (at, longest) = self.longest;
        if now - at < DELAY_WINDOW { longest } else { Duration::ZERO }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MARGIN: Duration = Duration::from_millis(60);

    fn at(ms: u64) -> Instant {
        Instant::from_nanos(1_000_000_000_000 + ms * 1_000_000)
    }
    fn ms(n: u64) -> Duration {
        Duration::from_millis(n)
    }

    #[test]
    fn the_longest_delay_is_kept_for_a_minute() {
        let mut delays = LoopDelay::default();
        assert_eq!((delays.last(), delays.longest(at(0))), (ms(0), ms(0)));
        delays.record_delay(at(0), ms(7), MARGIN);
        for second in 1..50 {
            delays.record_delay(at(second * 1000), ms(1), MARGIN);
            assert_eq!(
                (delays.last(), delays.longest(at(second * 1000))),
                (ms(1), ms(7)),
                "after {second} s"
            );
        }
        for second in 50..75 {
            delays.record_delay(at(second * 1000), ms(2), MARGIN);
        }
        assert_eq!(delays.longest(at(75_000)), ms(2));
        assert_eq!(delays.longest(at(600_000)), ms(0), "no deadline for a long time");
    }

    #[test]
    fn a_delay_of_more_than_half_the_margin_is_logged_once_a_minute() {
        let mut delays = LoopDelay::default();
        let warnings = [(0, 30), (1, 31), (2, 200), (60_000, 40), (60_001, 31), (60_002, 31)]
            .map(|(t, delay)| delays.record_delay(at(t), ms(delay), MARGIN));
        assert_eq!(warnings, [false, true, false, false, true, false]);
    }
}
