//! VIPs that all nodes serve together: passes their slots from the Raft log to the keeper, and
//! writes to the log what [`kube_vip_spread`] plans.

use crate::context::Context;
use crate::context::cluster::Cluster;
use crate::core::Scope;
use crate::inventory::{Inventory, Vip};
use kube_vip_cluster::consensus::{ClusterCommand, WriteError};
use kube_vip_cluster::requests::{PeerRequest, PeerResponse};
use kube_vip_config::VipConfig;
use kube_vip_holds::{Fitness, Instant, NodeId};
use kube_vip_keeper::messages::{receive_spread_message, send_message};
use kube_vip_keeper::{SpreadOrders, SpreadReport};
use kube_vip_spread::{
    Contact, MAX_SERVERS, SLOT_COUNT, Server, SlotTable, SpreadChange, SpreadState, VipFacts,
};
use kube_vip_status::DrainStatus;
use kube_vip_status::Obstacle;
use kube_vip_status::{ServerStatus, explanation};
use kube_vip_sys::reactor::AsyncFd;
use kube_vip_sys::runtime::{self, now};

use log::{info, warn};
use smol::future::FutureExt;
use std::cell::{Cell, OnceCell, RefCell};
use std::net::IpAddr;
use std::os::fd::OwnedFd;
use std::rc::Rc;
use std::time::Duration;

/// How often to plan if nothing happens, and to repeat what has failed.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// After a change was written, this node's copy of the log needs a moment to contain it.
const LOG_DELAY: Duration = Duration::from_millis(20);
/// A node that doesn't confirm new slots within this time counts as not running.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(3);
/// A node doesn't wait for its clients if the log doesn't know after this time that it drains.
const DRAIN_START_TIMEOUT: Duration = Duration::from_secs(4);

/// This node's part in serving VIPs together.
#[derive(Default)]
pub(crate) struct SpreadWork {
    /// The connection to the keeper's worker.
    link: OnceCell<AsyncFd<OwnedFd>>,
    report: RefCell<SpreadReport>,
    /// The machine is shutting down.
    is_draining: Cell<bool>,
    /// Since when this node takes no new clients, but may still have some.
    draining_since: Cell<Option<Instant>>,
    is_writing: Cell<bool>,
    is_confirming: Cell<bool>,
    /// Why the last changes couldn't be written.
    write_error: RefCell<Option<WriteError>>,
}

/// A node of a cluster, as far as it serves VIPs together with the others.
#[derive(Clone)]
pub(crate) struct Spread {
    pub node: Rc<Context>,
    pub cluster: Rc<Cluster>,
    pub work: Rc<SpreadWork>,
}

impl Spread {
    /// Stops or continues to take new clients.
    pub(crate) fn set_draining(&self, is_draining: bool) {
        self.work.is_draining.set(is_draining && self.any_table(&|_| true));
        self.node.notify_change();
    }

    /// Receives the reports of the keeper's worker, until that has ended.
    pub(crate) async fn follow_reports(self, socket: OwnedFd) {
        let Ok(socket) = AsyncFd::new(socket) else { return };
        let link = self.work.link.get_or_init(|| socket);
        loop {
            self.node.notify_change();
            let Ok(report) =
                link.read_with(|link| receive_spread_message::<SpreadReport>(link)).await
            else {
                return;
            };
            let before = self.work.report.replace(report.clone());
            for contact @ (address, state) in &report.contacts {
                if *state == Contact::Gone && !before.contacts.contains(contact) {
                    warn!(
                        "can't pass clients on to {address}: {}",
                        explanation::UNREACHABLE_SERVER
                    );
                }
            }
            let before = before.addresses;
            for result in report.addresses.iter().filter(|result| result.errno != 0) {
                if !before
                    .iter()
                    .any(|old| (old.address, old.errno) == (result.address, result.errno))
                {
                    let reason = describe_spread_refusal(result.errno);
                    warn!("this node only serves {} while it has it: {reason}", result.address);
                }
            }
        }
    }

    /// Keeps the log and the kernel up to date. Sleeps while no VIP is served by all nodes.
    pub(crate) async fn maintain_slots(self) {
        let Self { node, cluster, work } = &self;
        let (mut losses, mut sent, mut leading_since) = (Vec::new(), None, now());
        let mut logged: Vec<String> = Vec::new();
        let mut inventory = node.inventory();
        let mut configured = list_spread_addresses(&inventory);
        loop {
            // This runs after each change of any VIP, and there may be thousands.
            if !Rc::ptr_eq(&inventory, &node.inventory()) {
                inventory = node.inventory();
                configured = list_spread_addresses(&inventory);
            }
            let state = &cluster.consensus.state().spread;
            let is_draining = state.tables.iter().any(|table| table.is_draining(&node.me));
            let since = work.draining_since.get().unwrap_or_else(now);
            work.draining_since.set(is_draining.then_some(since));
            let (mut changes, orders) =
                self.plan_own_changes(work, state, &configured, &mut losses);
            if sent.as_ref() != Some(&orders)
                && work.link.get().is_some_and(|link| send_message(link.get_ref(), &orders).is_ok())
            {
                sent = Some(orders);
            }
            // A server may be back, but the log has to know who has served its clients meanwhile.
            changes.extend(losses.iter().cloned());
            if !cluster.is_leader() {
                leading_since = now();
            } else if !state.tables.is_empty() {
                // A new leader gives all peers time.
                let (peers, is_new) = (node.peers(), now() < leading_since + CONFIRM_TIMEOUT);
                let running = peers.iter().filter(|peer| is_new || peer.is_present);
                let running: Vec<NodeId> = running.map(|peer| peer.id.clone()).collect();
                let is_silent = |id: &NodeId| *id != node.me && !running.contains(id);
                let is_spread = |address| configured.contains(&address);
                let is_removed = |id: &NodeId| peers.iter().all(|peer| peer.id != *id);
                state.plan_as_leader(&is_silent, &is_removed, &is_spread, &mut changes);
                if state.tables.iter().any(|t| !t.is_known) && !work.is_confirming.replace(true) {
                    runtime::spawn(self.clone().confirm_with_all(state.version, running));
                }
            }
            if !changes.is_empty() && !work.is_writing.replace(true) {
                let spread = self.clone();
                runtime::spawn(
                    async move { spread.write_changes(changes, |w| &w.is_writing).await },
                );
            }
            let settled = state.tables.iter().filter_map(|table| {
                let mut servers = server_status(table);
                servers.retain(|server| server.percent > 0);
                let names = explanation::describe_servers(&servers);
                (!servers.is_empty()).then(|| format!("{} is served by {names}", table.address))
            });
            if state.tables.iter().all(|table| table.is_known) {
                let before = std::mem::replace(&mut logged, settled.collect());
                logged.iter().filter(|new| !before.contains(new)).for_each(|new| info!("{new}"));
            }
            if state.tables.is_empty() && work.report.borrow().addresses.is_empty() {
                node.next_change().await;
            } else {
                node.next_change().or(runtime::sleep(CHECK_INTERVAL)).await;
            }
        }
    }

    /// Returns what the log doesn't know yet of what this node knows, and the orders for its kernel.
    fn plan_own_changes(
        &self,
        work: &SpreadWork,
        state: &SpreadState,
        configured: &[IpAddr],
        losses: &mut Vec<SpreadChange>,
    ) -> (Vec<SpreadChange>, SpreadOrders) {
        let (core, report) = (self.node.core(), work.report.borrow());
        let (mut planned, mut changes) = (state.clone(), Vec::new());
        let (mut held, mut with_service) = (Vec::new(), Vec::new());
        let (config, me) = (self.node.config(), &self.node.me);
        let configured = configured.iter().copied();
        let listed = state.tables.iter().map(|table| table.address);
        for address in configured.filter(|address| state.table(*address).is_none()).chain(listed) {
            let result = report.addresses.iter().find(|result| result.address == address);
            let server = state.table(address).and_then(|table| table.server(me));
            let is_serving = server.is_some_and(|server| server.weight > 0);
            let local = core.address(address);
            // A node that serves continues if it is only in doubt, or only can't have the VIP.
            let scope = if is_serving { Scope::Always } else { Scope::Taking };
            let lacks = |test: &dyn Fn(Obstacle) -> bool| {
                local.is_none_or(|it| core.obstacles(it, scope).any(test))
            };
            let has_service = !lacks(&Obstacle::is_service);
            let can_serve = has_service
                && !lacks(&|it| {
                    it == Obstacle::EndingPod
                        || it.fitness() == Fitness::Cordoned
                        || !is_serving && it.fitness() < Fitness::Poor
                });
            let facts = VipFacts {
                address,
                node_address: result.and_then(|result| result.node_address),
                weight: if can_serve && !work.is_draining.get() { config.weight } else { 0 },
                has_service,
                is_holder: local.is_some_and(|local| local.held_since().is_some()),
                contacts: &report.contacts,
                busy: result.and_then(|result| result.busy),
            };
            planned.plan_vip(me, &facts, &mut changes);
            held.extend(facts.is_holder.then_some(address));
            // The rules stay when the daemon ends, and the service may be stopped next.
            if facts.has_service && (facts.is_holder || !work.is_draining.get()) {
                with_service.push(address);
            }
        }
        let state = state.with_losses(losses, &changes);
        (changes, SpreadOrders { me: me.clone(), state, held, with_service })
    }

    /// Writes changes to the log, and clears a flag when more can be planned.
    async fn write_changes(
        &self,
        changes: Vec<SpreadChange>,
        flag: fn(&SpreadWork) -> &Cell<bool>,
    ) {
        let (consensus, work) = (&self.cluster.consensus, &*self.work);
        let error = consensus.write_command(ClusterCommand::ChangeSlots(changes)).await.err();
        runtime::sleep(if error.is_some() { CHECK_INTERVAL } else { LOG_DELAY }).await;
        work.write_error.replace(error);
        flag(work).set(false);
        self.node.notify_change();
    }

    /// For the leader: waits until these peers and this node know a version, and writes that to the log.
    async fn confirm_with_all(self, version: u64, peers: Vec<NodeId>) {
        let ask = |id| {
            let request = PeerRequest::AwaitSlots(version);
            runtime::spawn(self.cluster.network.ask(id, request, CONFIRM_TIMEOUT))
        };
        let answers: Vec<_> = peers.iter().map(ask).collect();
        self.confirm_slots(version).await;
        for answer in answers {
            let _ = answer.await;
        }
        self.write_changes(vec![SpreadChange::Known(version)], |work| &work.is_confirming).await;
    }

    /// Waits until the kernel has this version of the slots, or a newer one.
    pub(crate) async fn confirm_slots(&self, version: u64) -> PeerResponse {
        let is_known = || {
            let report = self.work.report.borrow();
            (report.version >= version || report.addresses.is_empty()).then_some(())
        };
        let _ = runtime::timeout(CONFIRM_TIMEOUT, self.node.wait_for(is_known)).await;
        PeerResponse::Done
    }

    /// Returns true if a node has clients, or may get some, that others could serve.
    pub(crate) fn must_drain(&self, node: &NodeId) -> bool {
        self.any_table(&|table| {
            table.server(node).is_some()
                && table.servers.iter().any(|server| server.node != *node && server.is_open())
        })
    }

    fn any_table(&self, applies: &dyn Fn(&SlotTable) -> bool) -> bool {
        self.cluster.consensus.state().spread.tables.iter().any(applies)
    }

    /// Waits until a node that takes no new clients has no connections left, at most for `limit`.
    /// Returns false if it still has some.
    pub(crate) async fn wait_until_drained(&self, node: &NodeId, limit: Duration) -> bool {
        let started = now();
        loop {
            let is_drained = || (!self.must_drain(node)).then_some(());
            if runtime::timeout(CHECK_INTERVAL, self.node.wait_for(is_drained)).await.is_ok() {
                return true;
            }
            let is_draining = self.any_table(&|table| table.is_draining(node));
            if now() - started >= if is_draining { limit } else { DRAIN_START_TIMEOUT } {
                // The rules outlast a daemon that stops, so they must no longer choose its service.
                self.confirm_slots(self.cluster.consensus.state().spread.version).await;
                return false;
            }
        }
    }

    /// Returns how far this node's drain has come.
    pub(crate) fn drain_status(&self) -> Option<DrainStatus> {
        let since = self.work.draining_since.get().filter(|_| self.must_drain(&self.node.me))?;
        let report = self.work.report.borrow();
        let counts = report.addresses.iter().filter_map(|it| it.busy).map(|it| it.connections);
        let left = self.node.config().drain_timeout.saturating_sub(now() - since);
        Some(DrainStatus { open: counts.reduce(u32::saturating_add), left_secs: left.as_secs() })
    }

    /// Returns true if the node gets new clients of the VIP, whether or not it holds that.
    pub(crate) fn has_share(&self, address: IpAddr, node: &NodeId) -> bool {
        self.any_table(&|table| {
            table.address == address && table.server(node).is_some_and(|server| server.owned != 0)
        })
    }

    /// Returns true if some node is ready for the clients that the holder of the VIP passes on.
    pub(crate) fn has_open_server(&self, address: IpAddr) -> bool {
        self.any_table(&|table| {
            table.address == address && table.servers.iter().any(Server::is_open)
        })
    }

    pub(crate) fn servers(&self, address: IpAddr) -> Vec<ServerStatus> {
        self.cluster.consensus.state().spread.table(address).map(server_status).unwrap_or_default()
    }

    /// Returns why this node isn't among the servers of a VIP, if that is a problem.
    pub(crate) fn find_problem(&self, vip: &VipConfig) -> Option<String> {
        let (Self { node, cluster, .. }, address) = (self, vip.address);
        if vip.spread.is_empty() {
            return None;
        }
        let (state, report) = (&cluster.consensus.state().spread, self.work.report.borrow());
        let is_stopping = node.core().address(address).and_then(|it| node.core().obstacle(it))
            == Some(Obstacle::Stopping);
        let table = state.table(address);
        let result = report.addresses.iter().find(|result| result.address == address);
        match result {
            _ if self.work.is_draining.get() && !is_stopping => {
                Some("it was drained. `kube-vip uncordon` on this node ends that".into())
            }
            _ if node.parts.keeper.is_none()
                || table.is_some_and(|t| t.server(&node.me).is_some()) =>
            {
                None
            }
            Some(result) if result.errno != 0 => Some(describe_spread_refusal(result.errno)),
            Some(result) if result.node_address.is_none() => {
                Some("it has no address of its own on that interface".into())
            }
            _ if table.is_some_and(|table| table.servers.len() >= MAX_SERVERS) => {
                Some(format!("at most {MAX_SERVERS} nodes can serve one address"))
            }
            Some(_) => self.work.write_error.borrow().as_ref().map(WriteError::to_string),
            None => Some("its kernel has no rules for that".into()),
        }
    }
}

fn list_spread_addresses(inventory: &Inventory) -> Vec<IpAddr> {
    inventory.vips.iter().filter(|vip| !vip.config.spread.is_empty()).map(Vip::address).collect()
}

fn server_status(table: &SlotTable) -> Vec<ServerStatus> {
    let to_status = |server: &Server| ServerStatus {
        node: server.node.clone(),
        percent: (server.owned.count_ones() * 100 + SLOT_COUNT / 2) / SLOT_COUNT,
        draining: server.weight == 0,
        reachable: server.is_reachable,
    };
    let mut servers: Vec<ServerStatus> = Vec::new();
    for server in table.servers.iter().map(to_status) {
        servers.insert(servers.partition_point(|other| other.node < server.node), server);
    }
    servers
}

/// Explains why the kernel has refused the rules for `spread`.
fn describe_spread_refusal(errno: u32) -> String {
    format!(
        "its kernel refuses the rules for `spread` ({}). They need the modules nft_dup_ipv4 or nft_dup_ipv6, \
         nft_hash, nft_limit, nft_ct and nft_nat, and don't work in a container with its own users",
        std::io::Error::from_raw_os_error(errno as i32)
    )
}
