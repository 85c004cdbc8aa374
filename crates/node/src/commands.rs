//! Commands that users send to the running node over the control socket: hand over an address,
//! cordon a node, apply a configuration and others.

use super::daemon::Daemon;
use super::reload::to_one_line;
use super::{Node, settings};
use kube_vip_cluster::consensus::{
    AssignmentReason, ClusterCommand, Consensus, ConsensusRequest, ConsensusResponse,
    ConsensusTransport, placement,
};
use kube_vip_holds::NodeId;
use kube_vip_sys::runtime::{self, now};
use kube_vip_status::control_socket::{self, ControlHandler};
use kube_vip_status::protocol::{CommandResult, ControlCommand};
use kube_vip_status::{NodeStatus, explanation};
use kube_vip_common::text::join_all;
use log::{Level, debug, info, log};
use std::net::IpAddr;

use std::rc::Rc;
use std::time::Duration;

/// How long a new holder may take to add the address after it got the permission. The `gaining`
/// program runs in this time.
const GAIN_TIMEOUT: Duration = Duration::from_secs(5);

impl ControlHandler for Daemon {
    async fn node_status(&self) -> NodeStatus {
        self.status_snapshot().await
    }
    /// Runs a command and logs its result.
    async fn run_command(&self, command: ControlCommand) -> CommandResult {
        if command == ControlCommand::ListNodes {
            return self.list_nodes().await;
        }
        if command == ControlCommand::Drain {
            self.node.set_draining(true);
            let me = &self.node.me;
            let text =
                self.drain(me).await.unwrap_or_else(|| format!("{me} has no clients to finish"));
            info!("drain: {text}");
            return if self.node.must_drain(me) { Err(text) } else { Ok(text) };
        }
        let Some(lock) = self.command_lock.try_lock() else {
            return Err("another command is running: try again when it has finished".to_string());
        };
        if self.stopping.get() {
            return Err(format!("{} is stopping", self.config.local.id));
        }
        let description = command.describe();
        debug!("received over the control socket: {description}");
        let error_level = match command {
            ControlCommand::Reload { .. } => Level::Error,
            _ => Level::Warn,
        };
        let timeout = control_socket::command_timeout(&command, self.config.timing.lease);
        let cordoned = match &command {
            ControlCommand::Cordon { node, .. } => {
                self.find_node_id(node.as_deref().unwrap_or(&self.config.local.id)).ok()
            }
            _ => None,
        };
        let result = runtime::timeout(timeout, self.execute_command(command)).await;
        let mut result = result.unwrap_or_else(|_| {
            Err(format!("not finished within {} s: see `kube-vip status`", timeout.as_secs()))
        });
        drop(lock);
        if let (Ok(text), Some(node)) = (&mut result, cordoned)
            && let Some(drained) = self.drain(&node).await
        {
            *text = format!("{text}\n{drained}");
        }
        match &result {
            Ok(text) => info!("{description}: {}", to_one_line(text)),
            Err(why) => log!(error_level, "{description}: {}", to_one_line(why)),
        }
        result
    }
}

impl Daemon {
    /// Waits for the connections of a node that takes no new clients, and says how that has ended.
    /// `None` if it serves nothing together with others.
    async fn drain(&self, node: &NodeId) -> Option<String> {
        let limit = self.running.borrow().drain_timeout;
        self.node.must_drain(node).then_some(())?;
        Some(match self.node.wait_until_drained(node, limit).await {
            true => format!("{node} has no clients any more"),
            false => format!(
                "{node} still has connections. A reboot would break them; `kube-vip status` shows when they have ended"
            ),
        })
    }

    async fn execute_command(&self, command: ControlCommand) -> CommandResult {
        match command {
            ControlCommand::HandOver { address, to } => {
                self.hand_over(address, to.as_deref()).await
            }
            ControlCommand::Cordon { node, force } => {
                self.cordon_node(node.as_deref(), force).await
            }
            ControlCommand::Uncordon { node } => self.uncordon_node(node.as_deref()).await,
            ControlCommand::Reload { discard: true, .. } => self.discard_own_changes().await,
            ControlCommand::Reload { fingerprint, .. } => self.reload_all(fingerprint).await,
            ControlCommand::ListNodes | ControlCommand::Drain => self.list_nodes().await, // see above
            ControlCommand::Recover => self.node.recover().await,
        }
    }

    async fn hand_over(&self, address: Option<IpAddr>, to: Option<&str>) -> CommandResult {
        let started = now();
        #[cfg(feature = "kubernetes")]
        if self.config.holder_choice == kube_vip_config::HolderChoice::Lease {
            if to.is_some() {
                return Err(
                    "`--to` doesn't work with a Kubernetes Lease, because the first node that \
                     asks gets the address: omit it, or list the nodes in `peers`"
                        .into(),
                );
            }
            let first = self.config.vips.first().map(|vip| vip.address);
            let address = self.choose_address(address.or(first))?;
            let holder = self.node.hand_over_lease(address).await?;
            let elapsed = (now() - started).as_millis();
            return Ok(format!("{holder} now holds {address} (moved in {elapsed} ms)"));
        }
        let to = to.map(|id| self.find_node_id(id)).transpose()?;
        let address = self.choose_address(address)?;
        let holder = self.node.hand_over(address, to.as_ref()).await?;
        let elapsed = (now() - started).as_millis();
        Ok(format!("{holder} now holds {address} (moved in {elapsed} ms)"))
    }

    /// Returns the address that the user means. It can be omitted if there is only one.
    fn choose_address(&self, address: Option<IpAddr>) -> Result<IpAddr, String> {
        let config = self.with_service_addresses(&self.running.borrow());
        let addresses: Vec<IpAddr> = config.vips.iter().map(|vip| vip.address).collect();
        let list = || join_all(&addresses);
        match (address, &addresses[..]) {
            (Some(address), _) if addresses.contains(&address) => Ok(address),
            (Some(address), _) => {
                Err(format!("{address} is not in the configuration. Its addresses: {}", list()))
            }
            (None, [only]) => Ok(*only),
            (None, _) => Err(format!(
                "which address? Use `kube-vip handover ADDRESS` with one of {}",
                list()
            )),
        }
    }

    fn find_node_id(&self, id: &str) -> Result<NodeId, String> {
        let running = self.running.borrow();
        let ids: Vec<&str> = settings::all_nodes(&running).map(|node| node.id.as_str()).collect();
        if !ids.contains(&id) {
            return Err(format!(
                "{id} is not a node of this cluster. Its nodes: {}",
                ids.join(", ")
            ));
        }
        NodeId::new(id)
    }

    async fn cordon_node(&self, node: Option<&str>, force: bool) -> CommandResult {
        let started = now();
        let id = self.find_node_id(node.unwrap_or(&self.config.local.id))?;
        self.node.cordon(&id, true, force).await?;
        let kept = self.node.addresses_held_by(&id);
        if !kept.is_empty() {
            return Ok(format!(
                "{id} is cordoned, but keeps {} until another node can take over",
                join_all(kept)
            ));
        }
        let argument =
            if id.as_str() == self.config.local.id { String::new() } else { format!(" {id}") };
        Ok(format!(
            "{id} is cordoned: it holds nothing until `kube-vip uncordon{argument}` (took {} ms)",
            (now() - started).as_millis()
        ))
    }

    async fn uncordon_node(&self, node: Option<&str>) -> CommandResult {
        let id = self.find_node_id(node.unwrap_or(&self.config.local.id))?;
        if id == self.node.me {
            self.node.set_draining(false);
        }
        self.node.cordon(&id, false, false).await?;
        Ok(format!("{id} is no longer cordoned: it can hold addresses again"))
    }
}

/// Commands that concern all nodes. They are written to the shared log, and each node follows it.
impl Node {
    /// Returns the shared log if commands can be written to it now.
    fn consensus_with_majority(&self) -> Result<&Consensus, String> {
        let Some(cluster) = &self.cluster else {
            return Err(
                "this node has no cluster: its configuration lists no other nodes in `peers`"
                    .to_owned(),
            );
        };
        let consensus = cluster.consensus().ok_or("this node is starting")?;
        let status = self.node_snapshot(now());
        if !status.majority {
            return Err(format!(
                "the nodes can't agree on anything now: {}",
                explanation::explain_no_majority(&status)
            ));
        }
        Ok(consensus)
    }

    /// Repairs a log in which the members can't agree on anything any more. Returns what was done.
    ///
    /// # Errors
    /// Why this failed, and what the user can do instead.
    pub async fn recover(&self) -> Result<String, String> {
        self.consensus_with_majority()?.recover().await
    }

    /// Moves an address and its group to the given node, or to the best other one. Returns the new
    /// holder once it has added the addresses to its interfaces. Callers need a timeout.
    ///
    /// # Errors
    /// Why the address didn't move, or hasn't moved yet.
    pub async fn hand_over(&self, address: IpAddr, to: Option<&NodeId>) -> Result<NodeId, String> {
        let consensus = self.consensus_with_majority()?;
        if consensus.is_permanent_learner() {
            let leader = consensus
                .raft_status()
                .leader
                .map_or_else(String::new, |id| format!(", for example {id}"));
            return Err(format!(
                "{} has no vote and doesn't know which nodes can take the address: run the command on a node that votes{leader}",
                self.me
            ));
        }
        let view = self.cluster_view(false).ok_or("this node is starting")?;
        if let Some(to) = to.filter(|to| self.lacks_address(to, address)) {
            return Err(format!(
                "{to} has no {address} in its file: add it there, then run `kube-vip reload`"
            ));
        }
        let facts = view.placement_facts();
        let (to, run) = placement::plan_ordered_move(&facts, address, to)?;
        let is_movable =
            |other: &IpAddr| placement::plan_ordered_move(&facts, *other, Some(&to)).is_ok();
        let others = facts.rest_of_group(address).filter(is_movable);
        let moves: Vec<_> = std::iter::once(address)
            .chain(others)
            .filter_map(|address| {
                let node = self.weak_self.upgrade()?;
                Some(runtime::spawn(node.assign_and_wait(address, to.clone(), run)))
            })
            .collect();
        for done in moves {
            done.await.map_err(|_| "this node is stopping")??;
        }
        Ok(to)
    }

    /// Assigns an address to a node, and waits until it is there.
    async fn assign_and_wait(
        self: Rc<Self>,
        address: IpAddr,
        to: NodeId,
        run: u64,
    ) -> Result<(), String> {
        let reason = AssignmentReason::Order;
        let command =
            ClusterCommand::Assign { addresses: vec![address], to: to.clone(), run, reason };
        let consensus = self.consensus().ok_or("this node is starting")?;
        let assignment = consensus.write_with_retry(command).await?;
        self.wait_for(|| {
            let holder = self.core.borrow().holder(now(), address)?;
            (holder.node == to && holder.assignment >= assignment).then_some(())
        })
        .await;

        let answer = match self.network().filter(|_| to != self.me) {
            Some(network) => {
                let request = ConsensusRequest::AwaitAddress(address);
                network.send_request(&to, request, GAIN_TIMEOUT).await
            }
            None => Ok(self.wait_until_held(address).await),
        };
        match answer {
            Ok(ConsensusResponse::Done) => Ok(()),
            _ => Err(format!(
                "{to} has the right to hold {address} now, but hasn't added it yet. Perhaps its `gaining` \
                 program is still running: see `kube-vip status`"
            )),
        }
    }

    /// Waits until this node has added the address to its interface, up to [`GAIN_TIMEOUT`].
    pub(super) async fn wait_until_held(&self, address: IpAddr) -> ConsensusResponse {
        let is_held = || self.addresses_held_by(&self.me).contains(&address).then_some(());
        match runtime::timeout(GAIN_TIMEOUT, self.wait_for(is_held)).await {
            Ok(()) => ConsensusResponse::Done,
            Err(_) => ConsensusResponse::Refused(format!("{address} hasn't been added yet")),
        }
    }

    /// Cordons or uncordons a node. A cordon waits until the node holds no address, unless no other
    /// node could take one of them. Callers need a timeout.
    ///
    /// # Errors
    /// Why this failed, as a message for the user.
    pub async fn cordon(
        &self,
        node: &NodeId,
        is_cordoned: bool,
        force: bool,
    ) -> Result<(), String> {
        let consensus = self.consensus_with_majority()?;
        if is_cordoned
            && !force
            && let Some(address) = self.unmovable_addresses(node, true).first()
        {
            return Err(format!(
                "no other node could take {address} and serve it now. Use `--force` to cordon \
                 {node} anyway"
            ));
        }
        let command = ClusterCommand::SetCordon { node: node.clone(), is_cordoned };
        consensus.write_with_retry(command).await?;
        if is_cordoned && self.unmovable_addresses(node, false).is_empty() {
            self.wait_for(|| self.addresses_held_by(node).is_empty().then_some(())).await;
        }
        Ok(())
    }

    /// Returns the addresses that a node holds, as far as this node knows.
    pub(super) fn addresses_held_by(&self, node: &NodeId) -> Vec<IpAddr> {
        let (core, now) = (self.core.borrow(), now());
        let timeout = self
            .cluster
            .as_ref()
            .map(|cluster| cluster.placement_rules.get().node_timeout())
            .unwrap_or_default();
        let is_held = |address: IpAddr| {
            if *node == self.me {
                return core.held_since(address).is_some();
            }
            core.holder(now, address)
                .is_some_and(|holder| holder.node == *node && holder.heard_at >= now - timeout)
        };
        core.addresses().map(|(address, _)| *address).filter(|address| is_held(*address)).collect()
    }

    /// Returns the addresses of a node that no other node could take. With `must_serve`, the other
    /// node must also be able to serve them well.
    fn unmovable_addresses(&self, node: &NodeId, must_serve: bool) -> Vec<IpAddr> {
        let Some(view) = self.cluster_view(false) else { return Vec::new() };
        let facts = view.placement_facts();
        let mut addresses = self.addresses_held_by(node);
        addresses.retain(|address| !placement::can_leave(&facts, *address, node, must_serve));
        addresses
    }
}
