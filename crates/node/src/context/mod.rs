//! What every feature of a node may use: the configuration, the core, the peers and the keeper.
//!
//! A feature reads these, and acts by sending an [`Input`]. It can't reach another feature.

pub(crate) mod cluster; // the connections and the Raft log
pub(crate) mod loop_delay; // how late this thread runs

use crate::core::vip::VipInput;
use crate::core::{Core, Input};
use crate::extension::Extension;
use crate::inventory::{Inventory, Voters};
use crate::settings;
use cluster::Cluster;
use event_listener::{Event, EventListener};
use kube_vip_balancer::ForwarderHandle;
use kube_vip_cluster::peers::{PeerMessage, PeerNetwork, PeerView, Route};
use kube_vip_config::{Config, VipConfig};
use kube_vip_holds::{Instant, NodeId, RunId};
use kube_vip_keeper::ToKeeper;
use kube_vip_keeper_client::KeeperClient;
use kube_vip_status::{ChangeTimes, Part, Problem};
use kube_vip_sys::programs::{KillRequest, ProgramError, ProgramSpec};
use kube_vip_sys::runtime::{self, LocalFuture, Notify, now};
use kube_vip_sys::state_writer::StateWriter;
use log::{debug, info, warn};
use loop_delay::LoopDelay;
use std::cell::{Cell, OnceCell, Ref, RefCell};
use std::fmt::Display;
use std::net::IpAddr;
use std::rc::Rc;
use std::time::Duration;

/// How long the keeper may take to answer a ping.
const KEEPER_REPLY_TIMEOUT: Duration = Duration::from_secs(3);

/// The pause before a part that couldn't start is tried again.
const START_RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// What a node needs besides its configuration. The simulator brings its own parts.
pub struct NodeParts {
    /// Identifies this process.
    pub run: RunId,
    /// Without a keeper, this node never holds a VIP.
    pub keeper: Option<Rc<dyn KeeperClient>>,
    /// Kubernetes, if the file needs it.
    pub extension: Option<Rc<dyn Extension>>,
    /// The thread that runs the load balancers and the health checks.
    pub balancer: ForwarderHandle,
    /// Runs the programs of hooks.
    pub run_program: ProgramRunner,
    /// False if `run_program` only simulates programs, so that their files needn't exist.
    pub are_programs_files: bool,
    /// If false, the kernel may drop pages of this process, which then waits for the disk.
    pub is_memory_locked: bool,
    /// The commit that this binary was built from, if that is known.
    pub revision: Option<&'static str>,
}

/// Runs a hook, as [`ProgramSpec::run`] does.
pub type ProgramRunner =
    Box<dyn Fn(ProgramSpec, KillRequest) -> LocalFuture<Result<(), ProgramError>>>;

/// The part of a node that all features share.
pub struct Context {
    pub(crate) me: NodeId,
    pub(crate) run: RunId,
    pub(crate) parts: NodeParts,
    /// The file that this node runs with.
    pub(crate) config: RefCell<Rc<Config>>,
    pub(crate) inventory: RefCell<Rc<Inventory>>,
    pub(crate) core: RefCell<Core>,
    pub(crate) state_writer: StateWriter,
    /// Wakes the driver after an input.
    pub(crate) has_outputs: Notify,
    /// Wakes all tasks that wait for the state of this node.
    changed: Event,
    pub(crate) network: OnceCell<Rc<PeerNetwork>>,
    pub(crate) cluster: OnceCell<Rc<Cluster>>,
    /// The problems that tasks have found. Others are derived from the state of the node.
    pub(crate) problems: RefCell<Vec<Problem>>,
    pub(crate) files_changed_at: Cell<ChangeTimes>,
    /// See [`kube_vip_status::FileFacts::is_blamed`].
    pub(crate) is_file_blamed: Cell<bool>,
    pub(crate) loop_delay: RefCell<LoopDelay>,
    /// When the first ping since the keeper's last answer was sent.
    pub(crate) keeper_pinged_at: Cell<Option<Instant>>,
}

impl Context {
    pub(crate) fn new(
        me: NodeId,
        parts: NodeParts,
        config: Config,
        inventory: Inventory,
        core: Core,
        state_writer: StateWriter,
    ) -> Self {
        Self {
            me,
            run: parts.run,
            parts,
            config: RefCell::new(Rc::new(config)),
            inventory: RefCell::new(Rc::new(inventory)),
            core: RefCell::new(core),
            state_writer,
            has_outputs: Notify::default(),
            changed: Event::new(),
            network: OnceCell::new(),
            cluster: OnceCell::new(),
            problems: RefCell::default(),
            files_changed_at: Cell::default(),
            is_file_blamed: Cell::new(false),
            loop_delay: RefCell::default(),
            keeper_pinged_at: Cell::new(None),
        }
    }

    /// Passes an input to the core, and wakes the driver, which carries out the resulting outputs
    /// later. Never blocks.
    pub(crate) fn handle(&self, input: Input) {
        self.core.borrow_mut().handle(input, now());
        self.has_outputs.notify();
    }

    pub(crate) fn handle_vip(&self, vip: IpAddr, input: VipInput) {
        self.handle(Input::Vip(vip, input));
    }

    /// Tells the core which other node has a VIP, unless the core knows that already.
    pub(crate) fn set_other_holder(&self, vip: IpAddr, holder: Option<NodeId>) {
        let is_news = self.core().vip(vip).is_some_and(|local| local.holder.node != holder);
        if is_news {
            self.handle_vip(vip, VipInput::Holder(holder));
        }
    }

    /// Returns the node that has a VIP, as far as this one knows. That may be this node.
    pub(crate) fn holder_of(&self, vip: IpAddr) -> Option<NodeId> {
        let (holder, _since) = self.core().vip(vip)?.known_holder(&self.me)?;
        Some(holder)
    }

    /// Returns the longest lease that this node may ask for, or may have acknowledged.
    pub(crate) fn longest_possible_lease(&self) -> Duration {
        settings::longest_lease(&self.inventory()).max(self.core().longest_lease())
    }

    pub(crate) fn core(&self) -> Ref<'_, Core> {
        self.core.borrow()
    }

    pub(crate) fn config(&self) -> Rc<Config> {
        self.config.borrow().clone()
    }

    pub(crate) fn inventory(&self) -> Rc<Inventory> {
        self.inventory.borrow().clone()
    }

    /// `None` if the configuration lists no other nodes, and while the node starts.
    pub(crate) fn cluster(&self) -> Option<&Rc<Cluster>> {
        self.cluster.get()
    }

    /// Returns the peers that this node should be connected to, or is.
    pub(crate) fn peers(&self) -> Vec<PeerView> {
        self.network.get().map_or(Vec::new(), |network| network.peers())
    }

    /// Completes at the next change of the core, the Raft log or anything else that tasks wait for.
    pub(crate) fn next_change(&self) -> EventListener {
        self.changed.listen()
    }

    pub(crate) fn notify_change(&self) {
        self.changed.notify(usize::MAX);
    }

    /// Waits until `find` returns a value. It is called again after every change.
    pub(crate) async fn wait_for<T>(&self, find: impl Fn() -> Option<T>) -> T {
        loop {
            match find() {
                Some(found) => return found,
                None => self.next_change().await,
            }
        }
    }

    /// Waits until `condition` is true. It is called again after every change.
    pub(crate) async fn wait_until(&self, condition: impl Fn() -> bool) {
        while !condition() {
            self.next_change().await;
        }
    }

    /// Removes `old` from the problems that `status` shows, and adds `new`. Either may be `None`.
    pub(crate) fn replace_problem(&self, old: Option<&Problem>, new: Option<Problem>) {
        let mut problems = self.problems.borrow_mut();
        problems.retain(|problem| Some(problem) != old);
        problems.extend(new);
        self.notify_change();
    }

    /// Records the `error` that keeps a part of the node from working, or `None` if the part works.
    /// Returns true if the recorded error has changed.
    pub(crate) fn set_part_error(&self, part: Part, error: Option<String>) -> bool {
        let old = self.problems.borrow().iter().find(|problem| is_about(problem, part)).cloned();
        let new = error.map(|error| Problem::PartIsOff { part, error });
        if old == new {
            return false;
        }

        self.replace_problem(old.as_ref(), new);
        true
    }

    /// Starts an optional part of the node by calling `try_start` until it succeeds. Meanwhile,
    /// `status` shows the last error. Each new error is logged once, and so is a success that
    /// follows an error.
    pub(crate) async fn start_part<T, E: Display>(
        &self,
        part: Part,
        mut try_start: impl FnMut() -> Result<T, E>,
    ) -> T {
        loop {
            let result = try_start();
            let has_changed = self.set_part_error(part, result.as_ref().err().map(E::to_string));
            match result {
                Ok(started) => {
                    if has_changed {
                        info!("{part} works now");
                    }
                    return started;
                }
                Err(error) if has_changed => {
                    warn!("{part} is off: {error}. The rest of kube-vip keeps running")
                }
                Err(_) => {} // an earlier attempt has logged this error
            }
            runtime::sleep(START_RETRY_INTERVAL).await;
        }
    }

    pub(crate) fn send(&self, to: &NodeId, message: PeerMessage, route: Route) {
        if let Some(network) = self.network.get() {
            network.send(to, message, route);
        }
    }

    pub(crate) fn send_to_keeper(&self, message: ToKeeper) {
        let Some(keeper) = &self.parts.keeper else { return };
        if let Err(error) = keeper.send(message) {
            debug!("can't send a message to the keeper: {error}");
        }
    }

    /// Asks the keeper for a sign of life. A standby sends no orders to its keeper, so only a ping
    /// can show that the keeper is frozen.
    pub(crate) fn ping_keeper(&self) {
        if self.parts.keeper.is_none() {
            return;
        }

        // Keep the time of the oldest unanswered ping, to know how long the keeper has been silent.
        if self.keeper_pinged_at.get().is_none() {
            self.keeper_pinged_at.set(Some(now()));
        }
        self.send_to_keeper(ToKeeper::Ping);
    }

    /// Pings the keeper and sleeps for `time`. Returns true if the keeper has answered meanwhile.
    pub(crate) async fn is_keeper_alive_during(&self, time: Duration) -> bool {
        self.ping_keeper();
        let pinged_at = self.keeper_pinged_at.get();
        runtime::sleep(time).await;

        // The keeper's answer clears `keeper_pinged_at`, and only then can a later ping store a new
        // time. Any change of the value therefore proves that the keeper has answered.
        self.keeper_pinged_at.get() != pinged_at
    }

    pub(crate) fn is_keeper_silent(&self) -> bool {
        self.keeper_pinged_at.get().is_some_and(|at| now() >= at + KEEPER_REPLY_TIMEOUT)
    }

    /// Returns true if this node and the peers that it can reach form a quorum.
    pub(crate) fn has_quorum(&self) -> bool {
        let peers = self.peers();
        if let Some(cluster) = self.cluster() {
            let members = cluster.consensus.members();
            if !members.is_empty() {
                return members.has_quorum(|id| {
                    *id == self.me || peers.iter().any(|peer| peer.is_present && peer.id == *id)
                });
            }
        }

        // The Raft log has no list of members yet. Nodes that find each other through Kubernetes
        // (`Voters::Chosen`) have no other list to count, and therefore no quorum.
        if matches!(self.inventory().voters, Voters::Chosen(_)) {
            return false;
        }
        // Count the peers that the configuration file lists instead.
        let present = peers.iter().filter(|peer| peer.is_present).count();
        // Half of the peers and this node together are more than half of all nodes.
        present * 2 >= peers.len()
    }

    /// Returns the name of a VIP's interface: the configured one, or else the one that the keeper
    /// has chosen. Returns an empty string if there is neither.
    pub(crate) fn interface_of(&self, vip: &VipConfig) -> String {
        let chosen = self.core().vip(vip.address).and_then(|local| local.chosen_interface);
        match chosen {
            Some(name) if vip.interface.is_empty() => name.to_string(),
            _ => vip.interface.clone(),
        }
    }
}

fn is_about(problem: &Problem, part: Part) -> bool {
    matches!(problem, Problem::PartIsOff { part: failed, .. } if *failed == part)
}

/// Sleeps for `time` or up to a fifth longer, so that regular checks can share a wake-up.
pub(crate) fn sleep_roughly(time: Duration) -> LocalFuture<()> {
    runtime::sleep_between(now() + time, now() + time * 6 / 5)
}
