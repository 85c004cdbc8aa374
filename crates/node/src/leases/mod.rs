//! Holds that are based on Leases of a Kubernetes cluster. The rules are in `kubernetes::lease`;
//! threads send their requests to the API server and return its answers.

use crate::context::Context;
use crate::core::address::AddressInput;
use crate::core::fitness::Obstacle;
use crate::core::{FenceState, Input};
use crate::error::{HandoverError, NodeError};
use kube_vip_config::{Config, HolderChoice};
use kube_vip_holds::{CandidateInput, HoldInput, Instant, NodeId, RunId};
use kube_vip_keeper::{HoldSource, MAX_UNFENCED_ADDRESS_LIFETIME};
use kube_vip_kubernetes::api::thread_channel::ThreadInbox;
use kube_vip_kubernetes::api::{ApiAccessSource, ApiClient, NoApiAccess};
use kube_vip_kubernetes::lease::thread::{LeaseEvent, LeaseThreadSettings, start_lease_thread};
use kube_vip_kubernetes::lease::{LeaseHolds, LeaseRequest, LeaseSettings};
use kube_vip_kubernetes::nodes::{CLOSED_BY, LEASE_NAMES};
use kube_vip_status::LeaseStatus;
use kube_vip_sys::clock;
use kube_vip_sys::ipc::Queue;
use kube_vip_sys::runtime::{self, Notify, now};
use log::error;
use smol::future::FutureExt;
use std::cell::{OnceCell, RefCell};
use std::net::IpAddr;
use std::rc::Rc;
use std::time::Duration;

/// For a node that returns to Leases.
const CLOSED_LEASE_ADVICE: &str = "this node takes no VIP of a Service, because the nodes agreed \
    to decide without a Lease. Remove `election: lease`. Or stop kube-vip on all nodes, run `kubectl \
    -n kube-system delete lease plndr-svcs-lock`, and start it again";

/// How long a node that stops waits until its Leases are released. If it doesn't, the other nodes
/// wait until they expire.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(1);

/// How long the other nodes may take to acquire a Lease that this node hands over.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(3);

/// The tiebreaker of two nodes that have found each other.
const TIEBREAKER_NAME: &str = "kube-vip-tiebreaker";
/// How long a node may rely on that Lease after it has last needed it.
const TIEBREAKER_SPAN: Duration = Duration::from_secs(3);

/// The Lease for the VIPs of the configuration, and the one for those of Services. Each is
/// missing if these holders are chosen in another way.
pub(crate) struct Leases {
    sources: Vec<Rc<Lease>>,
    /// Only after the nodes have been a pair.
    tiebreaker: OnceCell<Rc<Lease>>,
}

struct Lease {
    source: HoldSource,
    holds: RefCell<LeaseHolds>,
    /// Where to send its requests. Empty until its thread is started.
    outbox: OnceCell<Queue<LeaseRequest>>,
    changed: Notify,
}

impl Leases {
    pub(crate) fn new(config: &Config, run: RunId) -> Self {
        let has_services = config.holder_choice == HolderChoice::Lease && config.services.is_some();
        let sources =
            [(HoldSource::Lease, config.has_lease()), (HoldSource::ServicesLease, has_services)];
        let lease = |(source, _)| {
            let lease = Lease::new(source, config, run);
            // Its holder chooses the VIPs.
            lease.holds.borrow_mut().is_always_wanted = source == HoldSource::ServicesLease;
            lease
        };
        let sources = sources.into_iter().filter(|(_, is_used)| *is_used).map(lease).collect();
        Self { sources, tiebreaker: OnceCell::new() }
    }

    /// Starts the threads that talk to the API server.
    pub(crate) fn start(&self, node: &Rc<Context>, config: &Config) -> Result<(), NodeError> {
        for (lease, name) in self.all().zip(LEASE_NAMES) {
            lease.start_thread(node, name, config)?;
            runtime::spawn(lease.clone().drive(node.clone()));
        }
        Ok(())
    }

    /// Takes the Lease that breaks ties whenever this node is one of two, and misses the other. It is
    /// free otherwise, so that the loss of either node costs only one request.
    ///
    /// # Errors
    /// Its thread can't be started.
    pub(crate) async fn break_ties(&self, node: Rc<Context>) -> Result<(), NodeError> {
        node.wait_for(|| is_pair(&node).then_some(())).await;
        let lease = Lease::new(HoldSource::Sessions, &node.config(), node.run);
        lease.start_thread(&node, TIEBREAKER_NAME, &node.config())?;
        let (lease, mut needed_until) = (self.tiebreaker.get_or_init(|| lease), Instant::default());
        let mut was_mine = false;
        loop {
            let is_stopping = node.core().has_obstacle(Obstacle::Stopping);
            if is_pair(&node) && !node.core().can_acquire() && !is_stopping {
                needed_until = now() + TIEBREAKER_SPAN;
            }
            let is_unused = is_stopping && node.core().is_idle();
            let is_wanted = !is_unused && now() < needed_until + MAX_UNFENCED_ADDRESS_LIFETIME;
            let (mut next, until) = lease.want(is_wanted);
            node.handle(Input::Tiebreaker(CandidateInput::Lease(until.min(needed_until))));
            let is_mine = lease.holds.borrow().is_mine();
            if std::mem::replace(&mut was_mine, is_mine) != is_mine {
                node.notify_change();
            }
            if is_wanted {
                next = next.min(now() + TIEBREAKER_SPAN / 3);
            }
            runtime::sleep_until(next).or(lease.changed.wait()).or(node.next_change()).await;
        }
    }

    /// Returns true if this node is one of two, and could get the Lease that is their tiebreaker.
    pub(crate) fn could_break_ties(&self, node: &Context) -> bool {
        let has_api_server = |lease: &Rc<Lease>| lease.holds.borrow().has_api_server(now());
        self.tiebreaker.get().is_some_and(has_api_server) && is_pair(node)
    }

    fn all(&self) -> impl Iterator<Item = &Rc<Lease>> {
        self.sources.iter()
    }

    fn find(&self, source: HoldSource) -> Option<&Rc<Lease>> {
        self.all().find(|lease| lease.source == source)
    }

    pub(crate) fn handle(&self, source: HoldSource, input: HoldInput) {
        if let Some(lease) = self.find(source) {
            lease.update(|holds| holds.handle(input, now()));
        }
    }

    /// Returns the node that has the Lease of the first VIP.
    pub(crate) fn first_holder(&self) -> Option<NodeId> {
        self.all().find_map(|lease| lease.holder())
    }

    /// Returns `None` unless a Lease is this source.
    pub(crate) fn status(&self, source: HoldSource) -> Option<LeaseStatus> {
        let has_api_server = self.find(source)?.holds.borrow().has_api_server(now());
        Some(if has_api_server { LeaseStatus::Watched } else { LeaseStatus::NoApiServer })
    }

    /// Returns true if this node has the Lease of Services.
    pub(crate) fn has_services(&self) -> bool {
        self.find(HoldSource::ServicesLease).is_some_and(|lease| lease.holds.borrow().is_mine())
    }

    /// Hands over a VIP, with all others of its Lease, to the first node that acquires the
    /// Lease. Returns that node.
    pub(crate) async fn hand_over(
        &self,
        node: &Context,
        address: IpAddr,
    ) -> Result<NodeId, HandoverError> {
        let source = node.core().address(address).map(|it| it.settings.source);
        let lease = source.and_then(|source| self.find(source));
        let (lease, holder) =
            lease.zip(lease.and_then(|it| it.holder())).ok_or(HandoverError::NoHolder(address))?;
        if holder != node.me {
            return Err(HandoverError::NotHere(holder, address));
        }
        lease.update(|holds| holds.step_aside(now() + HANDOVER_TIMEOUT));
        let new_holder = node.wait_for(|| lease.holder().filter(|id| *id != node.me));
        let new_holder = runtime::timeout(HANDOVER_TIMEOUT, new_holder).await;
        new_holder.map_err(|_| HandoverError::NotTaken(address, HANDOVER_TIMEOUT))
    }

    /// Waits until the Leases are released, so that the other nodes don't have to wait until they
    /// expire.
    pub(crate) async fn wait_for_release(&self, node: &Context) {
        self.all().for_each(|lease| lease.update(|holds| holds.is_always_wanted = false));
        let all = || self.all().chain(self.tiebreaker.get());
        let is_released = || all().all(|lease| !lease.holds.borrow().is_mine()).then_some(());
        let _ = runtime::timeout(RELEASE_TIMEOUT, node.wait_for(is_released)).await;
    }
}

fn is_pair(node: &Context) -> bool {
    node.cluster().is_some_and(|it| it.consensus.members().is_pair())
}

impl Lease {
    fn new(source: HoldSource, config: &Config, run: RunId) -> Rc<Self> {
        let settings = LeaseSettings {
            holder_identity: format!("{}_{:x}", config.local.id, run.0[1]),
            lease: config.kubernetes_lease,
            kernel_removal_delay: MAX_UNFENCED_ADDRESS_LIFETIME,
            wall_clock: clock::wall_time,
        };
        let holds = LeaseHolds::new(settings, now()).into();
        Rc::new(Self { source, holds, outbox: OnceCell::new(), changed: Notify::default() })
    }

    fn start_thread(
        self: &Rc<Self>,
        node: &Rc<Context>,
        name: &str,
        config: &Config,
    ) -> Result<(), NodeError> {
        let own_server = config.own_api_server().filter(|_| self.source == HoldSource::Lease);
        if own_server.is_some() {
            set_api_obstacle(node, Some(Obstacle::Worker));
        }
        let (outbox, inbox) = start_lease_thread(LeaseThreadSettings {
            client: new_api_client(config)?,
            name: name.into(),
            own_server,
        })
        .map_err(NodeError::ApiThread)?;
        self.outbox.get_or_init(|| outbox);
        runtime::spawn(self.clone().receive_events(node.clone(), inbox));
        Ok(())
    }

    /// For a Lease without addresses: takes, keeps or releases it. Returns when that is due again, and
    /// until when this node has it. It never counts on a kernel fence.
    fn want(&self, is_wanted: bool) -> (Instant, Instant) {
        let mut holds = self.holds.borrow_mut();
        holds.is_always_wanted = is_wanted;
        let next = holds.tick(now());
        while holds.poll_event().is_some() {}
        self.send_requests(&mut holds);
        (next, holds.hold_end(now()))
    }

    fn send_requests(&self, holds: &mut LeaseHolds) {
        for request in holds.take_requests() {
            self.outbox.get().into_iter().for_each(|outbox| outbox.push(request.clone()));
        }
    }

    fn update(&self, change: impl FnOnce(&mut LeaseHolds)) {
        change(&mut self.holds.borrow_mut());
        self.changed.notify();
    }

    fn holder(&self) -> Option<NodeId> {
        let holds = self.holds.borrow();
        holds.holder_node(now()).filter(|_| holds.holder() != Some(CLOSED_BY))
    }

    /// Passes the decisions of this Lease to the core, and its requests to its thread. Returns when
    /// that is due again, and if this node has the Lease.
    fn pass_on(&self, node: &Context) -> (Instant, bool) {
        let mut holds = self.holds.borrow_mut();
        holds.set_fenced(node.core().fence == FenceState::Armed);
        let deadline = holds.tick(now());
        while let Some(event) = holds.poll_event() {
            node.handle(Input::Lease(self.source, event));
        }
        self.send_requests(&mut holds);
        (deadline, holds.is_mine())
    }

    async fn drive(self: Rc<Self>, node: Rc<Context>) {
        let (mut known, mut config) = (None, node.config());
        loop {
            let (deadline, is_mine) = self.pass_on(&node);
            let holder = self.holder().filter(|id| *id != node.me);
            let state = Some((is_mine, holder.clone()));
            // This runs after each change of any VIP, and there may be thousands.
            if known != state || !Rc::ptr_eq(&config, &node.config()) {
                (known, config) = (state, node.config());
                self.set_holder(&node, holder);
                node.notify_change();
            }
            runtime::sleep_until(deadline).or(self.changed.wait()).or(node.next_change()).await;
        }
    }

    fn set_holder(&self, node: &Context, holder: Option<NodeId>) {
        let outdated: Vec<IpAddr> = (node.core().addresses())
            .filter(|it| it.settings.source == self.source && it.holder.0 != holder)
            .map(|it| it.settings.address)
            .collect();
        for address in outdated {
            node.handle_address(address, AddressInput::Holder(holder.clone()));
        }
    }

    async fn receive_events(self: Rc<Self>, node: Rc<Context>, inbox: ThreadInbox<LeaseEvent>) {
        let (mut had_server, mut was_closed) = (false, false);
        loop {
            for event in inbox.receive().await {
                match event {
                    LeaseEvent::Response(response) => {
                        self.update(|holds| holds.handle_response(now(), response))
                    }
                    LeaseEvent::OwnServer(has_answered) => {
                        had_server |= has_answered;
                        let config = node.config();
                        let is_labeled = config
                            .voter_names()
                            .is_some_and(|it| it.preferred.contains(&config.local.id));
                        let obstacle = if had_server || is_labeled {
                            Obstacle::NoApiServer
                        } else {
                            Obstacle::Worker
                        };
                        set_api_obstacle(&node, Some(obstacle).filter(|_| !has_answered));
                    }
                }
            }
            let is_closed = self.holds.borrow().holder() == Some(CLOSED_BY);
            if !std::mem::replace(&mut was_closed, is_closed) && is_closed {
                error!("{CLOSED_LEASE_ADVICE}");
            }
        }
    }
}

/// Sets why this machine's API server can't serve the VIPs of the control plane.
fn set_api_obstacle(node: &Context, new: Option<Obstacle>) {
    for obstacle in [Obstacle::NoApiServer, Obstacle::Worker] {
        node.handle(Input::Obstacle(obstacle, new == Some(obstacle)));
    }
}

/// Returns a client for the API server that `config` names, or else for that of this Pod.
pub(crate) fn new_api_client(config: &Config) -> Result<ApiClient, NoApiAccess> {
    let source = ApiAccessSource::from_kubeconfig_or_pod(config.kubeconfig.as_deref())?;
    Ok(ApiClient::new(source, config.vips.iter().map(|vip| vip.address).collect()))
}
