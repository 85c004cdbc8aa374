//! VIPs that all nodes serve together: passes their slots from the Raft log to the keeper, and
//! writes to the Raft log what [`kube_vip_spread`] plans.

use crate::context::Context;
use crate::context::cluster::Cluster;
use crate::core::Scope;
use crate::inventory::{Inventory, Vip};
use kube_vip_cluster::consensus::{ClusterCommand, WriteError};
use kube_vip_cluster::requests::PeerRequest;
use kube_vip_config::VipConfig;
use kube_vip_holds::{Fitness, Instant, NodeId};
use kube_vip_keeper::messages::{receive_spread_message, send_message};
use kube_vip_keeper::{SpreadOrders, SpreadReport};
use kube_vip_spread::{
    Contact, MAX_SERVERS, SLOT_COUNT, Server, SlotTable, SpreadChange, SpreadState, VipFacts,
};
use kube_vip_status::{DrainStatus, Obstacle, ServerStatus, explanation};
use kube_vip_sys::reactor::AsyncFd;
use kube_vip_sys::runtime::{self, now};
use log::{Level, info, log};
use smol::future::FutureExt;
use std::cell::{Cell, OnceCell, RefCell};
use std::net::IpAddr;
use std::os::fd::OwnedFd;
use std::rc::Rc;
use std::time::Duration;

/// How often to plan if nothing happens, and to repeat what has failed.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// After a change was written, this node's copy of the Raft log needs a moment to contain it.
const LOG_DELAY: Duration = Duration::from_millis(20);
/// A node that doesn't confirm new slots within this time counts as not running.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(3);
/// A node doesn't wait for its clients if the Raft log doesn't know after this time that it drains.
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
    /// A task writes planned changes to the Raft log.
    is_writing: Cell<bool>,
    /// A task waits until all nodes know the newest slots.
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
    /// Starts or ends a drain, during which this node takes no new clients. No drain starts if the
    /// cluster has no spread VIP.
    pub(crate) fn set_draining(&self, is_draining: bool) {
        let has_spread_vips = !self.cluster.consensus.state().spread.tables.is_empty();
        self.work.is_draining.set(is_draining && has_spread_vips);
        self.node.notify_change();
    }

    /// Receives the reports of the keeper's worker, until the worker has ended.
    pub(crate) async fn follow_reports(self, socket: OwnedFd) {
        let Ok(socket) = AsyncFd::new(socket) else { return };
        let link = self.work.link.get_or_init(|| socket);
        loop {
            // Wake the other tasks: in the first round the link is new, and later the report is.
            self.node.notify_change();
            let received =
                link.read_with(|link| receive_spread_message::<SpreadReport>(link)).await;
            let Ok(report) = received else { return };

            let before = self.work.report.replace(report.clone());
            log_new_problems(&before, &report, &self.node.config().vips);
        }
    }

    /// Runs forever, and keeps the slots up to date, which divide a spread VIP's clients among the
    /// nodes. Each round sends the slots to the keeper, and writes the needed changes to the Raft
    /// log.
    pub(crate) async fn maintain_slots(self) {
        let Self { node, cluster, work } = &self;
        let mut inventory = node.inventory();
        let mut configured = list_spread_vips(&inventory);
        // A loss is a change that marks a server as unreachable. `plan_own_changes` adds losses to
        // this list, and removes them once the Raft log contains them.
        let mut losses = Vec::new();
        let mut sent_orders = None;
        let mut leading_since = now();
        let mut logged_lines = Vec::new();

        loop {
            // Only rebuild `configured` if the inventory was replaced. This loop wakes after each
            // change of any VIP, and there may be thousands of VIPs.
            if !Rc::ptr_eq(&inventory, &node.inventory()) {
                inventory = node.inventory();
                configured = list_spread_vips(&inventory);
            }
            let state = &cluster.consensus.state().spread;
            self.track_drain(state);

            let (mut changes, orders) = self.plan_own_changes(state, &configured, &mut losses);
            self.send_new_orders(orders, &mut sent_orders);

            // Write each loss even if its server is reachable again. Other nodes have served that
            // server's clients meanwhile, and the Raft log has to record which ones.
            changes.extend(losses.iter().cloned());
            if cluster.is_leader() {
                self.plan_as_leader(state, &configured, leading_since, &mut changes);
            } else {
                // A follower keeps resetting this time, so it stops at about the moment of
                // election.
                leading_since = now();
            }
            self.start_writing(changes);
            log_servers(state, &mut logged_lines);

            // Without a spread VIP in the Raft log or the kernel, no periodic check is needed.
            let is_unused = state.tables.is_empty() && work.report.borrow().vips.is_empty();
            if is_unused {
                node.next_change().await;
            } else {
                node.next_change().or(runtime::sleep(CHECK_INTERVAL)).await;
            }
        }
    }

    /// Notes since when the Raft log says that this node drains.
    fn track_drain(&self, state: &SpreadState) {
        let is_draining = state.tables.iter().any(|table| table.is_draining(&self.node.me));
        if !is_draining {
            self.work.draining_since.set(None);
        } else if self.work.draining_since.get().is_none() {
            self.work.draining_since.set(Some(now()));
        }
    }

    /// Sends orders to the keeper's worker, unless it has them already.
    fn send_new_orders(&self, orders: SpreadOrders, last_sent: &mut Option<SpreadOrders>) {
        if last_sent.as_ref() == Some(&orders) {
            return;
        }

        let Some(link) = self.work.link.get() else { return };
        // After an error, `last_sent` stays as it is, so the next call sends the orders again.
        if send_message(link.get_ref(), &orders).is_ok() {
            *last_sent = Some(orders);
        }
    }

    /// Adds the changes that only the leader makes, and asks the nodes to confirm new slots.
    fn plan_as_leader(
        &self,
        state: &SpreadState,
        configured: &[IpAddr],
        leading_since: Instant,
        changes: &mut Vec<SpreadChange>,
    ) {
        if state.tables.is_empty() {
            return;
        }

        // A new leader counts all peers as running, until they have had time to answer.
        let peers = self.node.peers();
        let is_new_leader = now() < leading_since + CONFIRM_TIMEOUT;
        let running: Vec<NodeId> = peers
            .iter()
            .filter(|peer| is_new_leader || peer.is_present)
            .map(|peer| peer.id.clone())
            .collect();

        let is_silent = |id: &NodeId| *id != self.node.me && !running.contains(id);
        let is_removed = |id: &NodeId| peers.iter().all(|peer| peer.id != *id);
        let is_spread = |vip| configured.contains(&vip);
        state.plan_as_leader(&is_silent, &is_removed, &is_spread, changes);

        let has_unconfirmed_slots = state.tables.iter().any(|table| !table.is_known);
        if has_unconfirmed_slots && !self.work.is_confirming.get() {
            self.work.is_confirming.set(true);
            runtime::spawn(self.clone().confirm_with_all(state.version, running));
        }
    }

    /// Plans this node's part in each spread VIP. Returns the changes to write to the Raft log, and
    /// the orders for the keeper. Also updates `losses`, the changes that mark servers as
    /// unreachable and aren't in the Raft log yet.
    fn plan_own_changes(
        &self,
        state: &SpreadState,
        configured: &[IpAddr],
        losses: &mut Vec<SpreadChange>,
    ) -> (Vec<SpreadChange>, SpreadOrders) {
        let me = &self.node.me;
        let report = self.work.report.borrow();
        let new_vips = configured.iter().copied().filter(|vip| state.table(*vip).is_none());
        let known_vips = state.tables.iter().map(|table| table.vip);

        // Plan on a scratch copy of the state. Only the resulting `changes` are used.
        let mut planned = state.clone();
        let mut changes = Vec::new();
        let mut held = Vec::new();
        let mut with_service = Vec::new();
        for vip in new_vips.chain(known_vips) {
            let facts = self.collect_facts(vip, state, &report);
            planned.plan_vip(me, &facts, &mut changes);

            if facts.is_holder {
                held.push(vip);
            }
            // Leave the VIP out of `with_service` on a draining standby, even if the program behind
            // the VIP still works. That program may be stopped next, and the nftables rules that
            // are made from these orders stay after the daemon has exited.
            let is_leaving = self.work.is_draining.get() && !facts.is_holder;
            if facts.has_service && !is_leaving {
                with_service.push(vip);
            }
        }

        // The keeper gets the losses at once, without waiting for the Raft log, because the Raft
        // leader may be unreachable too.
        let mut state = state.with_losses(losses, &changes);
        state.forget_gone_servers(&report.contacts);
        (changes, SpreadOrders { me: me.clone(), state, held, with_service })
    }

    /// Returns what the core and the kernel know about this node's ability to serve a VIP.
    fn collect_facts<'a>(
        &self,
        vip: IpAddr,
        state: &SpreadState,
        report: &'a SpreadReport,
    ) -> VipFacts<'a> {
        let server = state.table(vip).and_then(|table| table.server(&self.node.me));
        let is_serving = server.is_some_and(|server| server.weight > 0);

        // Choose which obstacles count. For a node that already serves, only those of
        // `Scope::Always` do. `Scope::Taking` adds the milder ones, such as a doubtful health
        // check.
        let scope = if is_serving { Scope::Always } else { Scope::Taking };
        let core = self.node.core();
        let local = core.vip(vip);
        // The service is the program behind the VIP. It works unless an obstacle concerns it.
        let has_service =
            local.is_some_and(|local| !core.obstacles(local, scope).any(Obstacle::is_behind_vip));
        let is_hindered = local.is_some_and(|local| {
            core.obstacles(local, scope).any(|obstacle| keeps_clients_away(obstacle, is_serving))
        });
        let takes_clients = has_service && !is_hindered && !self.work.is_draining.get();

        let in_kernel = report.vips.iter().find(|result| result.vip == vip);
        VipFacts {
            address: vip,
            node_address: in_kernel.and_then(|result| result.node_address),
            weight: if takes_clients { self.node.config().weight } else { 0 },
            has_service,
            is_holder: local.is_some_and(|local| local.is_held()),
            contacts: &report.contacts,
            busy: in_kernel.and_then(|result| result.busy),
        }
    }

    /// Writes changes to the Raft log in a background task. If an earlier write is still running,
    /// the changes are dropped: the caller plans them again after that write.
    fn start_writing(&self, changes: Vec<SpreadChange>) {
        if changes.is_empty() || self.work.is_writing.get() {
            return;
        }

        self.work.is_writing.set(true);
        let spread = self.clone();
        runtime::spawn(async move {
            spread.write_changes(changes).await;
            spread.work.is_writing.set(false);
            spread.node.notify_change();
        });
    }

    /// Writes changes to the Raft log, and waits until more can be planned.
    async fn write_changes(&self, changes: Vec<SpreadChange>) {
        let command = ClusterCommand::ChangeSlots(changes);
        let error = self.cluster.consensus.write_command(command).await.err();

        // After an error, pause before the retry. After a success, give this node's copy of the
        // Raft log time to receive the changes, so that they aren't planned twice.
        let pause = if error.is_some() { CHECK_INTERVAL } else { LOG_DELAY };
        runtime::sleep(pause).await;
        self.work.write_error.replace(error);
    }

    /// For the leader: waits until `peers` and this node have applied this `version` of the slots,
    /// or have timed out. In both cases, it then marks the version as known in the Raft log.
    async fn confirm_with_all(self, version: u64, peers: Vec<NodeId>) {
        let mut answers = Vec::with_capacity(peers.len());
        for peer in &peers {
            let request = PeerRequest::AwaitSlots(version);
            answers.push(runtime::spawn(self.cluster.network.ask(peer, request, CONFIRM_TIMEOUT)));
        }

        self.wait_for_slots(version).await;
        for answer in answers {
            let _ = answer.await; // a peer that doesn't answer counts as not running
        }

        self.write_changes(vec![SpreadChange::Known(version)]).await;
        self.work.is_confirming.set(false);
        self.node.notify_change();
    }

    /// Waits until the kernel has at least this version of the slots, or for [`CONFIRM_TIMEOUT`].
    pub(crate) async fn wait_for_slots(&self, version: u64) {
        let applied = self.node.wait_until(|| {
            let report = self.work.report.borrow();
            // A kernel without any spread VIP has no slots to update.
            report.version >= version || report.vips.is_empty()
        });
        let _ = runtime::timeout(CONFIRM_TIMEOUT, applied).await;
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

    /// Waits until `node` has no clients left that other nodes could serve, and returns true.
    /// Returns false if the wait times out, normally after `limit`.
    pub(crate) async fn wait_until_drained(&self, node: &NodeId, limit: Duration) -> bool {
        let started = now();
        loop {
            let drained = self.node.wait_until(|| !self.must_drain(node));
            if runtime::timeout(CHECK_INTERVAL, drained).await.is_ok() {
                return true;
            }

            // If the Raft log doesn't mark the node as draining, the drain hasn't begun, and the
            // node still gets new clients. Wait only for `DRAIN_START_TIMEOUT` in that case.
            let is_draining = self.any_table(&|table| table.is_draining(node));
            let max_wait = if is_draining { limit } else { DRAIN_START_TIMEOUT };
            if now() - started >= max_wait {
                // Before giving up, wait until the kernel has the newest slots. Its nftables rules
                // outlast a stopping daemon, and must not send new clients to the draining node.
                self.wait_for_slots(self.cluster.consensus.state().spread.version).await;
                return false;
            }
        }
    }

    /// Returns the open connections and the remaining time of this node's drain, or `None` if the
    /// node isn't draining. `open` is `None` until the keeper has counted the connections.
    pub(crate) fn drain_status(&self) -> Option<DrainStatus> {
        let since = self.work.draining_since.get()?;
        if !self.must_drain(&self.node.me) {
            return None;
        }

        let report = self.work.report.borrow();
        let counts =
            report.vips.iter().filter_map(|result| result.busy).map(|busy| busy.connections);
        let left = self.node.config().drain_timeout.saturating_sub(now() - since);
        Some(DrainStatus { open: counts.reduce(u32::saturating_add), left_secs: left.as_secs() })
    }

    /// For the holder of a VIP: returns true if the connections that `peer` had there are lost.
    pub(crate) fn is_gone(&self, vip: IpAddr, peer: &NodeId) -> bool {
        let state = &self.cluster.consensus.state().spread;
        match state.table(vip).and_then(|table| table.server(peer)) {
            Some(server) => {
                self.work.report.borrow().contacts.contains(&(server.address, Contact::Gone))
            }
            None => true,
        }
    }

    /// Returns true if some node is ready for the clients that the holder of the VIP passes on.
    pub(crate) fn has_open_server(&self, vip: IpAddr) -> bool {
        self.any_table(&|table| table.vip == vip && table.servers.iter().any(Server::is_open))
    }

    pub(crate) fn servers(&self, vip: IpAddr) -> Vec<ServerStatus> {
        self.cluster.consensus.state().spread.table(vip).map(server_status).unwrap_or_default()
    }

    /// Explains why this node gets no share of a spread VIP's clients. In the texts, "it" is this
    /// node. Returns `None` if no problem is known.
    pub(crate) fn find_problem(&self, vip: &VipConfig) -> Option<String> {
        if vip.spread.is_empty() {
            return None;
        }

        let core = self.node.core();
        let obstacle = core.vip(vip.address).and_then(|local| core.obstacle(local));
        // Report a drain that a command has started. The drain of a stopping daemon is normal.
        if self.work.is_draining.get() && obstacle != Some(Obstacle::Stopping) {
            return Some(
                "the node was drained. Run `sudo kube-vip uncordon` there to undo that".into(),
            );
        }

        let state = &self.cluster.consensus.state().spread;
        let table = state.table(vip.address);
        let is_server = table.is_some_and(|table| table.server(&self.node.me).is_some());
        // Nothing is wrong if this node serves the VIP, or has no keeper and isn't meant to serve.
        if is_server || self.node.parts.keeper.is_none() {
            return None;
        }

        let report = self.work.report.borrow();
        let in_kernel = report.vips.iter().find(|result| result.vip == vip.address);
        if let Some(result) = in_kernel {
            if result.errno != 0 {
                return Some(describe_spread_refusal(result.errno));
            }
            if result.node_address.is_none() {
                return Some("the node has no address of its own on the VIP's interface".into());
            }
        }

        if table.is_some_and(|table| table.servers.len() >= MAX_SERVERS) {
            return Some(format!("at most {MAX_SERVERS} nodes can serve one address"));
        }
        if in_kernel.is_none() {
            return Some("the kernel has no rules for `spread`".into());
        }
        self.work.write_error.borrow().as_ref().map(WriteError::to_string)
    }
}

/// Returns true if a node with this obstacle should get no new clients.
fn keeps_clients_away(obstacle: Obstacle, is_serving: bool) -> bool {
    let is_unreliable =
        matches!(obstacle, Obstacle::EndingPod | Obstacle::NewPod | Obstacle::Unsteady);
    if is_unreliable || obstacle.fitness() == Fitness::Cordoned {
        return true;
    }

    // A fitness below `Poor` means that the node can't hold the VIP. Such an obstacle keeps a node
    // from starting to serve, but a node that already serves continues.
    !is_serving && obstacle.fitness() < Fitness::Poor
}

/// Logs each problem that is in the keeper's `report`, but wasn't in the report `before`. It is only
/// a warning if one of the `listed` VIPs asks for `spread`. Services get it unasked.
fn log_new_problems(before: &SpreadReport, report: &SpreadReport, listed: &[VipConfig]) {
    let is_asked_for = listed.iter().any(|vip| !vip.spread.is_empty());
    let level = if is_asked_for { Level::Warn } else { Level::Info };

    for (server, contact) in &report.contacts {
        if *contact == Contact::Gone && !before.contacts.contains(&(*server, Contact::Gone)) {
            log!(level, "can't pass clients on to {server}: {}", explanation::UNREACHABLE_SERVER);
        }
    }

    // A nonzero `errno` means that the kernel has refused the nftables rules for spreading a VIP.
    // Without the rules, this node gets no share of the clients from another holder: it serves the
    // VIP only while it holds the VIP itself.
    for refused in report.vips.iter().filter(|result| result.errno != 0) {
        let was_logged =
            before.vips.iter().any(|old| old.vip == refused.vip && old.errno == refused.errno);
        if !was_logged {
            let reason = describe_spread_refusal(refused.errno);
            log!(level, "this node serves {} only as the holder, because {reason}", refused.vip);
        }
    }
}

/// Logs which nodes serve each VIP, except for the lines that are in `logged_lines` already. Logs
/// nothing until all nodes have confirmed the slots of all tables (`is_known`).
fn log_servers(state: &SpreadState, logged_lines: &mut Vec<String>) {
    if state.tables.iter().any(|table| !table.is_known) {
        return;
    }

    let lines: Vec<String> = state.tables.iter().filter_map(describe_table).collect();
    for line in &lines {
        if !logged_lines.contains(line) {
            info!("{line}");
        }
    }
    *logged_lines = lines;
}

/// Names the nodes that have a share of the clients. `None` if no node has one.
fn describe_table(table: &SlotTable) -> Option<String> {
    let mut servers = server_status(table);
    servers.retain(|server| server.percent > 0);
    if servers.is_empty() {
        return None;
    }

    Some(format!("{} is served by {}", table.vip, explanation::describe_servers(&servers)))
}

fn list_spread_vips(inventory: &Inventory) -> Vec<IpAddr> {
    inventory.vips.iter().filter(|vip| !vip.config.spread.is_empty()).map(Vip::address).collect()
}

/// Returns the servers of a VIP, sorted by name.
fn server_status(table: &SlotTable) -> Vec<ServerStatus> {
    let mut sorted: Vec<ServerStatus> = Vec::new();
    for server in &table.servers {
        // `owned` has one bit for each slot in which the server accepts new clients.
        let slots = server.owned.count_ones();
        let rounded_percent = (slots * 100 + SLOT_COUNT / 2) / SLOT_COUNT;
        let status = ServerStatus {
            node: server.node.clone(),
            percent: rounded_percent,
            draining: server.weight == 0,
            reachable: server.is_reachable,
        };

        let place = sorted.partition_point(|other| other.node < server.node);
        sorted.insert(place, status);
    }
    sorted
}

/// Explains why the kernel has refused the rules for `spread`.
fn describe_spread_refusal(errno: u32) -> String {
    format!(
        "the kernel refuses the rules for `spread` ({}). They need the modules nft_dup_ipv4 or nft_dup_ipv6, \
         nft_hash, nft_limit, nft_ct and nft_nat, and don't work in a rootless container",
        std::io::Error::from_raw_os_error(errno as i32)
    )
}
