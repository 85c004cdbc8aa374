//! A node is its [`Context`] and its features.

use crate::clients::Clients;
use crate::context::Context;
use crate::cordons::SharedCordons;
use crate::error::NodeError;
use crate::health::Health;
use crate::history::SharedHistory;
use crate::hooks::HookQueues;
use crate::outages::Outages;
use crate::pair::Pair;
use crate::report::own_files::OwnFiles;
use crate::spread::{Spread, SpreadWork};
use futures_channel::oneshot;
use kube_vip_balancer::HoldDeadline;
use kube_vip_keeper::{HoldSource, KeeperReloadError};
use kube_vip_status::NodeFacts;
use smol::lock::Mutex;
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::ops::Deref;
use std::rc::Rc;
use std::sync::Arc;

/// A running node. Only the reports, the driver and the daemon see all of it.
pub struct Node {
    pub(crate) context: Rc<Context>,
    pub(crate) history: Rc<SharedHistory>,
    pub(crate) cordons: SharedCordons,
    pub(crate) pair: Pair,
    pub(crate) clients: Clients,
    /// Only the driver changes the hooks.
    pub(crate) hooks: RefCell<HookQueues>,
    /// Dropping a VIP's sender kills the program that its last hook has started.
    pub(crate) hook_programs: RefCell<BTreeMap<IpAddr, oneshot::Sender<()>>>,
    pub(crate) own_files: OwnFiles,
    pub(crate) spread: Rc<SpreadWork>,
    pub(crate) health: RefCell<Health>,
    /// The deadline of each [`HoldSource`], shared with the forwarder.
    pub(crate) hold_deadlines: [HoldDeadline; HoldSource::ALL.len()],
    pub(crate) outages: RefCell<Outages>,
    /// What the peers were last told.
    pub(crate) published: RefCell<Option<Arc<NodeFacts>>>,
    /// A task waits for [`Self::keeper_reloaded`].
    pub(crate) is_reloading_keeper: Cell<bool>,
    /// The keeper's reply after it has read the configuration file again.
    pub(crate) keeper_reloaded: Cell<Option<Result<(), KeeperReloadError>>>,
    /// Held while the longest lease is written, so that an older value never replaces a newer one.
    pub(crate) lease_file_lock: Mutex<()>,
    /// Why the node has to stop: `Ok` if the keeper was asked to stop, or an error.
    pub(crate) end: Cell<Option<Result<(), NodeError>>>,
}

impl Node {
    /// Returns `None` without a cluster.
    pub(crate) fn spread(&self) -> Option<Spread> {
        let cluster = self.cluster()?.clone();
        Some(Spread { node: self.context.clone(), cluster, work: self.spread.clone() })
    }
}

impl Deref for Node {
    type Target = Context;

    fn deref(&self) -> &Context {
        &self.context
    }
}
