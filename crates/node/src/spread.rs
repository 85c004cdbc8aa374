//! Addresses that all nodes serve together: passes their slots from the shared log to the keeper, and
//! writes to the log what [`kube_vip_common::spread`] plans.

use super::Node;
use super::cluster::Cluster;
use kube_vip_cluster::consensus::{ClusterCommand, ConsensusRequest, ConsensusResponse, ConsensusTransport};
use kube_vip_holds::NodeId;
use kube_vip_keeper::{
    SpreadOrders, SpreadReport, describe_spread_refusal, receive_spread_message,
    send_spread_message,
};
use kube_vip_sys::reactor::AsyncFd;
use kube_vip_sys::runtime::{self, Notify, now};
use kube_vip_common::spread::{
    AddressFacts, Contact, MAX_SERVERS, SLOT_COUNT, Server, SlotTable, SpreadChange, SpreadState,
};
use kube_vip_status::{ServerStatus, explanation};
use kube_vip_sys::clock::Instant;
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

/// This node's part in serving addresses together.
#[derive(Default)]
pub(super) struct SpreadWork {
    /// The connection to the keeper's thread.
    link: OnceCell<AsyncFd<OwnedFd>>,
    report: RefCell<SpreadReport>,
    /// Notified when something has changed that the plan depends on.
    pub(super) changed: Notify,
    /// From the configuration.
    pub(super) weight: Cell<u8>,
    /// The machine is shutting down.
    is_draining: Cell<bool>,
    is_writing: Cell<bool>,
    is_confirming: Cell<bool>,
    /// Why the last changes couldn't be written.
    write_error: RefCell<Option<String>>,
}

impl SpreadWork {
    pub(super) fn new(weight: u8) -> Self {
        Self { weight: Cell::new(weight), ..Self::default() }
    }
}

impl Node {
    /// Plans again, because something about this node has changed.
    pub(super) fn review_spread(&self) {
        self.cluster.iter().for_each(|cluster| cluster.spread.changed.notify());
    }

    /// Stops or continues to take new clients.
    pub(super) fn set_draining(&self, is_draining: bool) {
        let is_draining = is_draining && self.any_table(&|_| true);
        self.cluster.iter().for_each(|cluster| cluster.spread.is_draining.set(is_draining));
        self.review_spread();
    }

    /// Receives the reports of the keeper's thread, until that has ended.
    pub(super) async fn follow_spread_reports(self: Rc<Self>, socket: OwnedFd) {
        let (Some(cluster), Ok(socket)) = (&self.cluster, AsyncFd::new(socket)) else { return };
        let link = cluster.spread.link.get_or_init(|| socket);
        loop {
            cluster.spread.changed.notify();
            let Ok(report) = link.read_with(receive_spread_message::<SpreadReport>).await else {
                return;
            };
            let before = cluster.spread.report.replace(report.clone());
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
            self.handle_event_soon(|_, _| {}); // wakes `confirm_slots`
        }
    }

    /// Keeps the log and the kernel up to date. Sleeps while no address is served by all nodes.
    pub(super) async fn maintain_slots(self: Rc<Self>) {
        let Some(cluster) = &self.cluster else { return };
        let Some(consensus) = cluster.consensus() else { return };
        let work = &cluster.spread;
        let (mut losses, mut sent, mut leading_since) = (Vec::new(), None, now());
        let mut logged: Vec<String> = Vec::new();
        loop {
            let state = &consensus.state().spread;
            let (mut changes, orders) = self.plan_own_changes(work, state, &mut losses);
            if sent.as_ref() != Some(&orders)
                && work.link.get().is_some_and(|link| send_spread_message(link.get_ref(), &orders))
            {
                sent = Some(orders);
            }
            // A server may be back, but the log has to know who has served its clients meanwhile.
            changes.extend(losses.iter().cloned());
            if cluster.raft_status().is_none_or(|status| status.leading_term() == 0) {
                leading_since = now();
            } else if !state.tables.is_empty() {
                let running = self.running_peers(cluster, leading_since);
                let is_silent = |id: &NodeId| *id != self.me && !running.contains(id);
                let is_spread = |address| {
                    let vips = self.vips.borrow();
                    vips.iter().any(|vip| vip.address == address && !vip.spread.ports.is_empty())
                };
                let is_removed = |id: &NodeId| {
                    cluster.network().is_some_and(|all| all.peers().iter().all(|p| p.id != *id))
                };
                state.plan_as_leader(&is_silent, &is_removed, &is_spread, &mut changes);
                if state.tables.iter().any(|t| !t.is_known) && !work.is_confirming.replace(true) {
                    runtime::spawn(self.clone().confirm_with_all(state.version, running));
                }
            }
            if !changes.is_empty() && !work.is_writing.replace(true) {
                let node = self.clone();
                runtime::spawn(async move { node.write_changes(changes, |w| &w.is_writing).await });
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
                work.changed.wait().await;
            } else {
                work.changed.wait().or(runtime::sleep(CHECK_INTERVAL)).await;
            }
        }
    }

    /// Returns what the log doesn't know yet of what this node knows, and the orders for its kernel.
    fn plan_own_changes(
        &self,
        work: &SpreadWork,
        state: &SpreadState,
        losses: &mut Vec<SpreadChange>,
    ) -> (Vec<SpreadChange>, SpreadOrders) {
        let (core, report) = (self.core.borrow(), work.report.borrow());
        let (mut planned, mut changes) = (state.clone(), Vec::new());
        let (mut held, mut with_service) = (Vec::new(), Vec::new());
        let vips = self.vips.borrow();
        let configured =
            vips.iter().filter(|vip| !vip.spread.ports.is_empty()).map(|vip| vip.address);
        let listed = state.tables.iter().map(|table| table.address);
        for address in configured.filter(|address| state.table(*address).is_none()).chain(listed) {
            let result = report.addresses.iter().find(|result| result.address == address);
            let server = state.table(address).and_then(|table| table.server(&self.me));
            let is_serving = server.is_some_and(|server| server.weight > 0);
            let local = core.address(address);
            let can_serve = local.is_some_and(|local| local.can_serve(is_serving));
            let facts = AddressFacts {
                address,
                own_address: result.and_then(|result| result.own_address),
                weight: if can_serve && !work.is_draining.get() { work.weight.get() } else { 0 },
                has_service: local.is_some_and(|local| local.has_service(is_serving)),
                is_holder: core.held_since(address).is_some(),
                contacts: &report.contacts,
                busy: result.and_then(|result| result.busy),
            };
            planned.plan_address(&self.me, &facts, &mut changes);
            held.extend(facts.is_holder.then_some(address));
            // The rules stay when the daemon ends, and the service may be stopped next.
            if facts.has_service && (facts.is_holder || !work.is_draining.get()) {
                with_service.push(address);
            }
        }
        let state = state.with_losses(losses, &changes);
        (changes, SpreadOrders { me: self.me.clone(), state, held, with_service })
    }

    /// Writes changes to the log, and clears a flag when more can be planned.
    async fn write_changes(
        &self,
        changes: Vec<SpreadChange>,
        flag: fn(&SpreadWork) -> &Cell<bool>,
    ) {
        let (Some(cluster), Some(consensus)) = (&self.cluster, self.consensus()) else { return };
        let error = consensus.write_command(ClusterCommand::ChangeSlots(changes)).await.err();
        runtime::sleep(if error.is_some() { CHECK_INTERVAL } else { LOG_DELAY }).await;
        cluster.spread.write_error.replace(error);
        flag(&cluster.spread).set(false);
        cluster.spread.changed.notify();
    }

    /// Returns the peers that have sent something recently. A new leader gives all of them time.
    fn running_peers(&self, cluster: &Cluster, leading_since: Instant) -> Vec<NodeId> {
        let oldest = now() - cluster.placement_rules.get().node_timeout();
        let peers = cluster.network().map(|network| network.peers()).unwrap_or_default();
        let running =
            peers.into_iter().filter(|p| p.last_contact.max(Some(leading_since)) > Some(oldest));
        running.map(|peer| peer.id).collect()
    }

    /// For the leader: waits until these peers and this node know a version, and writes that to the log.
    async fn confirm_with_all(self: Rc<Self>, version: u64, peers: Vec<NodeId>) {
        let Some(network) = self.cluster.as_ref().and_then(Cluster::network) else { return };
        let ask = |id| {
            let request = ConsensusRequest::AwaitSlots(version);
            runtime::spawn(network.send_request(id, request, CONFIRM_TIMEOUT))
        };
        let answers: Vec<_> = peers.iter().map(ask).collect();
        self.confirm_slots(version).await;
        for answer in answers {
            let _ = answer.await;
        }
        self.write_changes(vec![SpreadChange::Known(version)], |work| &work.is_confirming).await;
    }

    /// Waits until the kernel has this version of the slots, or a newer one.
    pub(super) async fn confirm_slots(&self, version: u64) -> ConsensusResponse {
        let is_known = || {
            let report = self.cluster.as_ref()?.spread.report.borrow();
            (report.version >= version || report.addresses.is_empty()).then_some(())
        };
        let _ = runtime::timeout(CONFIRM_TIMEOUT, self.wait_for(is_known)).await;
        ConsensusResponse::Done
    }

    /// Returns true if a node has clients, or may get some, that others could serve.
    pub(super) fn must_drain(&self, node: &NodeId) -> bool {
        self.any_table(&|table| {
            table.server(node).is_some()
                && table.servers.iter().any(|server| server.node != *node && server.is_open())
        })
    }

    fn any_table(&self, applies: &dyn Fn(&SlotTable) -> bool) -> bool {
        self.consensus()
            .is_some_and(|consensus| consensus.state().spread.tables.iter().any(applies))
    }

    /// Waits until a node that takes no new clients has no connections left, at most for `limit`.
    /// Returns false if it still has some.
    pub(super) async fn wait_until_drained(&self, node: &NodeId, limit: Duration) -> bool {
        let started = now();
        loop {
            let is_drained = || (!self.must_drain(node)).then_some(());
            if runtime::timeout(CHECK_INTERVAL, self.wait_for(is_drained)).await.is_ok() {
                return true;
            }
            let is_draining = self.any_table(&|table| table.is_draining(node));
            if now() - started >= if is_draining { limit } else { limit.min(DRAIN_START_TIMEOUT) } {
                return false;
            }
        }
    }

    /// Returns the servers of an address, and why this node isn't among them if that is a problem.
    pub(super) fn spread_status(&self, address: IpAddr) -> (Vec<ServerStatus>, Option<String>) {
        let (Some(cluster), Some(consensus)) = (&self.cluster, self.consensus()) else {
            return Default::default();
        };
        let (state, report) = (&consensus.state().spread, cluster.spread.report.borrow());
        let table = state.table(address);
        let result = report.addresses.iter().find(|result| result.address == address);
        let problem = match result {
            _ if cluster.spread.is_draining.get() && !self.is_stopping.get() => {
                Some("it was drained. `kube-vip uncordon` on this node ends that".into())
            }
            _ if self.keeper.is_none() || table.is_some_and(|t| t.server(&self.me).is_some()) => {
                None
            }
            Some(result) if result.errno != 0 => Some(describe_spread_refusal(result.errno)),
            Some(result) if result.own_address.is_none() => {
                Some("it has no address of its own on that interface".into())
            }
            _ if table.is_some_and(|table| table.servers.len() >= MAX_SERVERS) => {
                Some(format!("at most {MAX_SERVERS} nodes can serve one address"))
            }
            Some(_) => cluster.spread.write_error.borrow().clone(),
            None => Some("its kernel has no rules for that".into()),
        };
        (table.map(server_status).unwrap_or_default(), problem)
    }
}

fn server_status(table: &SlotTable) -> Vec<ServerStatus> {
    let to_status = |server: &Server| ServerStatus {
        node: server.node.to_string(),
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
