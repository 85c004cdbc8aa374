//! The door through which nodes, VIPs and holds come that aren't in the file.
//!
//! Kubernetes is the only [`Extension`]. A node without one has only its file.

use crate::context::Context;
use crate::core::Input;
use crate::daemon::Daemon;
use crate::error::{HandoverError, NodeError};
use crate::inventory::{Inventory, Vip};
use kube_vip_common::secret::ClusterSecret;
use kube_vip_config::Config;
use kube_vip_holds::{HoldEvent, HoldInput, NodeId};
use kube_vip_keeper::{HoldSource, LeftVipVerdict};
use kube_vip_status::{LeaseStatus, Obstacle, ServiceStatus};
use kube_vip_sys::runtime::LocalFuture;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;
use std::rc::Rc;

/// All that a node asks of Kubernetes.
pub trait Extension {
    /// Adds the nodes and VIPs that are known now to those of the file.
    fn extend(&self, config: &Config, inventory: &mut Inventory);

    /// For the keeper: reads the VIPs that the daemon has written down, as far as `config` allows them.
    /// Blocks.
    ///
    /// # Errors
    /// The list is missing or damaged.
    fn read_vips(&self, config: &Config, list: VipList) -> io::Result<Vec<Vip>>;

    /// Starts its threads and tasks, before any task of the node has run.
    ///
    /// # Errors
    /// The node can't run.
    fn start(self: Rc<Self>, daemon: &Rc<Daemon>) -> Result<(), NodeError>;

    /// Does its part of a step of the daemon, which waits for that.
    fn take_part(self: Rc<Self>, daemon: Rc<Daemon>, step: Step) -> LocalFuture<()>;

    /// Takes news about a VIP whose source is a Lease. The Lease answers by [`Context::on_hold_event`].
    fn handle(&self, source: HoldSource, input: HoldInput);

    /// Takes the keeper's verdict about an address that the Go program may have left.
    fn on_left_vip(&self, vip: IpAddr, verdict: LeftVipVerdict);

    /// Moves a VIP whose source is a Lease to another node, and returns that node.
    fn hand_over(
        self: Rc<Self>,
        node: Rc<Context>,
        vip: IpAddr,
    ) -> LocalFuture<Result<NodeId, HandoverError>>;

    /// Returns the VIPs that other nodes should have, each with the reason.
    fn obstacles(&self, node: &Context) -> Vec<(IpAddr, Obstacle)>;

    /// Returns the VIPs that this node only reaches through a router, or not at all.
    fn far_vips(&self) -> BTreeSet<IpAddr>;

    /// Returns the VIPs of other installations on this machine, which no Service gets.
    fn other_vips(&self) -> BTreeSet<IpAddr>;

    /// Returns the Services that have a VIP.
    fn services(&self, vip: IpAddr) -> Vec<ServiceStatus>;

    /// Returns what `status` shows about its Leases.
    fn report(&self, node: &Context) -> LeaseReport;
}

/// A list of VIPs that the daemon writes.
#[derive(Clone, Copy, Debug)]
pub enum VipList {
    /// The VIPs that the daemon wants now.
    Current,
    /// The VIPs of the daemon's last run. This list survives a reboot.
    Saved,
}

/// A moment in the life of the daemon.
#[derive(Clone, Copy, Debug)]
pub enum Step {
    /// The daemon stops in order, and still votes and holds its VIPs.
    Stopping,
    /// The daemon stops, and no VIP is left on this machine.
    Released,
    /// The daemon has stopped in order, and votes no more.
    Stopped,
}

/// The state of the Leases that a node uses. The default: it has none.
#[derive(Debug, Default)]
pub struct LeaseReport {
    /// For each Lease that elects holders, whether this node reaches an API server.
    pub sources: BTreeMap<HoldSource, LeaseStatus>,
    /// The node that has the Lease of the first VIP.
    pub first_holder: Option<NodeId>,
    /// This node is one of two, and could get the Lease that is their tiebreaker.
    pub could_break_ties: bool,
    /// The only node of the control plane. Without it, nobody gets a Lease.
    pub only_api_server: Option<NodeId>,
}

impl Inventory {
    /// Returns what the file says, with what the `extension` knows now.
    pub fn new(
        config: &Config,
        secrets: Vec<ClusterSecret>,
        extension: Option<&dyn Extension>,
    ) -> Self {
        let mut inventory = Self::from_file(config, secrets);
        if let Some(extension) = extension {
            extension.extend(config, &mut inventory);
        }
        inventory
    }
}

/// The inputs that only an extension has for the core.
impl Context {
    /// Passes on a decision of a Lease.
    pub fn on_hold_event(&self, source: HoldSource, event: HoldEvent) {
        self.handle(Input::Lease(source, event));
    }

    /// Sets or removes the obstacle for all VIPs whose holder this source elects.
    pub fn set_source_obstacle(&self, source: HoldSource, obstacle: Option<Obstacle>) {
        self.handle(Input::SourceObstacle(source, obstacle));
    }
}
