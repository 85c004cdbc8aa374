//! Commands that users send to the running node over the control socket: hand over a VIP,
//! cordon a node, apply a configuration and others.

use crate::context::cluster::Cluster;
use crate::core::vip::{LocalVip, PROBE_TIME, VipInput};
use crate::daemon::Daemon;
use crate::daemon::reload::to_one_line;
use crate::error::{CommandError, HandoverError};
use crate::spread::Spread;
use crate::{Node, backend_commands, drill, report};
use kube_vip_cluster::consensus::{ClusterCommand, RecoveryAction};
use kube_vip_common::text::{join_all, to_printable};
use kube_vip_control::protocol::{ControlCommand, Reloaded, Reply};
use kube_vip_control::socket::{self, ControlHandler};
use kube_vip_holds::{Bidder, Fitness, NodeId, RunId};
use kube_vip_keeper::frames::format_mac;
use kube_vip_status::history::Event;
use kube_vip_status::{NodeStatus, explanation};
use kube_vip_sys::runtime::{self, now};
use log::{Level, debug, info, log};
use smol::lock::MutexGuard;
use std::net::IpAddr;
use std::rc::Rc;

impl ControlHandler for Daemon {
    async fn node_status(&self) -> NodeStatus {
        self.status_snapshot().await
    }

    async fn plan_reload(&self) -> Reply {
        self.check_reload().await.unwrap_or_else(Reply::refused)
    }

    async fn outdated_peers(&self) -> Reply {
        Reply::Done(report::peers::list_outdated_peers(&self.node).await.join("\n"))
    }

    fn blame_file(&self) -> Reply {
        self.node.is_file_blamed.set(true);
        Reply::Ready
    }

    fn config_file(&self) -> Reply {
        std::path::absolute(&self.config().file).map_or_else(Reply::refused, Reply::ConfigFile)
    }

    /// Runs a command and logs its result.
    async fn run_command(&self, command: ControlCommand) -> Reply {
        let description = command.describe();
        debug!("received over the control socket: {description}");

        match self.execute(&command).await {
            Ok(reply) => {
                if let Reply::Done(text) | Reply::Reloaded(Reloaded { summary: text, .. }) = &reply
                {
                    info!("{description}: {}", to_one_line(text));
                }
                reply
            }
            // This isn't logged as a failure: the user has yet to confirm that these nodes are off.
            Err(CommandError::NoPromise(nodes)) => Reply::NeedsPromise(nodes),
            Err(why) => {
                let level =
                    if matches!(why, CommandError::Reload(_)) { Level::Error } else { Level::Warn };
                log!(level, "{description}: {}", to_one_line(&why.to_string()));
                Reply::refused(why)
            }
        }
    }
}

impl Daemon {
    pub(crate) fn set_draining(&self, is_draining: bool) {
        if let Some(spread) = self.node.spread() {
            spread.set_draining(is_draining);
        }
    }

    /// Returns the [`Spread`] on which to wait for the node `id` to drain. Returns `None` if there
    /// is nothing to drain: the node serves no VIP whose clients another node could take.
    pub(crate) fn draining(&self, id: &NodeId) -> Option<Spread> {
        self.node.spread().filter(|spread| spread.must_drain(id))
    }

    /// Waits until the connections of `node` have ended, or for the drain timeout. Returns a
    /// message for the user in both cases, or `None` if the node had nothing to drain.
    async fn wait_for_drain(&self, node: &NodeId) -> Option<String> {
        let limit = self.config().drain_timeout;
        let is_drained = self.draining(node)?.wait_until_drained(node, limit).await;
        if is_drained {
            Some(format!("{node} has no clients any more"))
        } else {
            Some(CommandError::StillDraining(node.clone()).to_string())
        }
    }

    /// Carries out a command, and returns the message for the user.
    async fn execute(&self, command: &ControlCommand) -> Result<Reply, CommandError> {
        let text = match command {
            ControlCommand::Handover { vip, to } => {
                self.run_alone(command, self.hand_over(*vip, to.as_deref())).await
            }
            ControlCommand::Cordon { node, force } => {
                let id = self.find_node_id(node.as_deref().unwrap_or(&self.node.me))?;
                let text = self.run_alone(command, self.cordon_node(&id, *force)).await?;
                // Wait for the drain outside `run_alone`, so that other commands can run meanwhile.
                Ok(match self.wait_for_drain(&id).await {
                    Some(drained) => format!("{text}\n{drained}"),
                    None => text,
                })
            }
            ControlCommand::Uncordon { node } => {
                self.run_alone(command, self.uncordon_node(node.as_deref())).await
            }
            ControlCommand::Reload { fingerprint } => {
                let _lock = self.lock_commands()?;
                return Ok(Reply::Reloaded(self.reload(*fingerprint).await?));
            }
            ControlCommand::Recover { is_promised } => {
                self.run_alone(command, recover(&self.node, *is_promised)).await
            }
            ControlCommand::Backend { name, step } => {
                self.check_not_stopping()?;
                return backend_commands::run(&self.node, name, *step).await.map(Reply::Progress);
            }
            ControlCommand::Drain => self.drain_this_node().await,
            ControlCommand::AskAsClient { vip, port } => {
                let asker = drill::ask_from_outside(&self.node, *vip, *port).await?;
                Ok(format!("{asker} gets answers at {vip}"))
            }
        };
        text.map(Reply::Done)
    }

    /// Lets a command that changes something begin, unless another one runs or the node stops.
    fn lock_commands(&self) -> Result<MutexGuard<'_, ()>, CommandError> {
        let lock = self.command_lock.try_lock().ok_or(CommandError::Busy)?;
        self.check_not_stopping()?;
        Ok(lock)
    }

    fn check_not_stopping(&self) -> Result<(), CommandError> {
        if self.stopping.get() {
            return Err(CommandError::Stopping(self.node.me.clone()));
        }
        Ok(())
    }

    /// Does the `work` of a command that changes something, and cancels it after its timeout.
    async fn run_alone<T>(
        &self,
        command: &ControlCommand,
        work: impl Future<Output = Result<T, CommandError>>,
    ) -> Result<T, CommandError> {
        let _lock = self.lock_commands()?;

        let config = self.config();
        let timeout = socket::command_timeout(command, config.lease) + config.max_move_time();
        runtime::timeout(timeout, work).await.unwrap_or(Err(CommandError::TimedOut(timeout)))
    }

    /// Stops taking new clients, and waits for the open connections to end.
    async fn drain_this_node(&self) -> Result<String, CommandError> {
        let me = &self.node.me;
        self.set_draining(true);
        let outcome = self.wait_for_drain(me).await;
        let text = outcome.unwrap_or_else(|| format!("{me} has no clients to finish"));

        // `wait_for_drain` also returns a text after a timeout, so check for open connections.
        if self.draining(me).is_some() {
            return Err(CommandError::StillDraining(me.clone()));
        }
        Ok(text)
    }

    /// Runs `kube-vip handover`: moves a VIP to another node, and returns the message for the user.
    async fn hand_over(
        &self,
        vip: Option<IpAddr>,
        to: Option<&str>,
    ) -> Result<String, CommandError> {
        let started = now();
        let vip = self.choose_vip(vip.or(self.default_leased_vip()))?;

        let holder = if let Some(extension) = &self.node.parts.extension
            && is_leased(&self.node, vip)
        {
            if to.is_some() {
                return Err(HandoverError::LeaseHasNoChoice.into());
            }
            extension.clone().hand_over(self.node.context.clone(), vip).await?
        } else {
            let to = to.map(|id| self.find_node_id(id)).transpose()?;
            hand_over(&self.node, vip, to.as_ref()).await?
        };

        let mut text =
            format!("{holder} now holds {vip} (moved in {} ms)", (now() - started).as_millis());
        if let Some(id) = self.most_preferred_node(vip)
            && id != holder
        {
            text += &format!(
                "\nBecause of `prefer`, it will return to {id} if that is healthy. `sudo kube-vip cordon {id}` keeps it away"
            );
        }
        Ok(text)
    }

    fn most_preferred_node(&self, vip: IpAddr) -> Option<NodeId> {
        let config = self.config();
        let listed = config.vips.iter().find(|listed| listed.address == vip)?;
        listed.prefer.0.first().cloned()
    }

    /// Returns the first VIP if Leases elect all holders. The VIPs of a Lease move together, so the
    /// user needn't name one.
    fn default_leased_vip(&self) -> Option<IpAddr> {
        let are_all_leased =
            self.node.inventory().vip_addresses().all(|vip| is_leased(&self.node, vip));
        if !are_all_leased {
            return None;
        }
        self.config().vips.first().map(|vip| vip.address)
    }

    /// Returns the VIP that the user means. It can be omitted if there is only one.
    fn choose_vip(&self, vip: Option<IpAddr>) -> Result<IpAddr, CommandError> {
        let vips: Vec<IpAddr> = self.node.inventory().vip_addresses().collect();

        match (vip, &vips[..]) {
            (Some(vip), _) if vips.contains(&vip) => Ok(vip),
            (Some(vip), _) => Err(CommandError::UnknownVip(vip, vips)),
            (None, [only]) => Ok(*only),
            (None, _) => Err(CommandError::WhichVip(vips)),
        }
    }

    fn find_node_id(&self, id: &str) -> Result<NodeId, CommandError> {
        let inventory = self.node.inventory();
        if let Some(node) = inventory.nodes().find(|node| node.id == id) {
            return Ok(node.id.clone());
        }

        let known = join_all(inventory.nodes().map(|node| &node.id));
        Err(CommandError::UnknownNode(id.to_owned(), known))
    }

    async fn cordon_node(&self, id: &NodeId, force: bool) -> Result<String, CommandError> {
        let started = now();
        set_cordon(&self.node, id, force).await?;

        let kept = vips_held_by(&self.node, id);
        if !kept.is_empty() {
            return Ok(format!(
                "{id} is cordoned, but keeps {} until another node can take over",
                join_all(kept)
            ));
        }

        let argument = if *id == self.node.me { String::new() } else { format!(" {id}") };
        Ok(format!(
            "{id} is cordoned: it holds nothing until `sudo kube-vip uncordon{argument}` (took {} ms)",
            (now() - started).as_millis()
        ))
    }

    async fn uncordon_node(&self, node: Option<&str>) -> Result<String, CommandError> {
        let id = self.find_node_id(node.unwrap_or(&self.config().local.id))?;
        // Uncordoning this node also ends a drain that an earlier command has started here.
        if id == self.node.me {
            self.set_draining(false);
        }
        lift_cordon(&self.node, &id).await?;
        Ok(format!("{id} is no longer cordoned: it can hold VIPs again"))
    }
}

/// Returns the cluster if commands can be written to its Raft log now.
pub(crate) fn cluster_with_quorum(node: &Rc<Node>) -> Result<&Cluster, CommandError> {
    let cluster = node.cluster().ok_or(CommandError::NoCluster)?;
    if !node.has_quorum() {
        let why = explanation::explain_no_quorum(&report::node_status(node));
        return Err(CommandError::NoQuorum(why.to_string()));
    }
    Ok(cluster)
}

/// Repairs a Raft log in which the members can't agree on anything any more, or lets the cluster go
/// on without the unreachable nodes. The latter needs `is_promised`: the user's promise that those
/// nodes are off. Returns a description of what was done.
///
/// # Errors
/// The promise is missing, another machine answers for a VIP, or the recovery itself fails.
pub async fn recover(node: &Rc<Node>, is_promised: bool) -> Result<String, CommandError> {
    let consensus = &node.cluster().ok_or(CommandError::NoCluster)?.consensus;
    let plan = consensus.plan_recovery().await?;

    if let RecoveryAction::GoOnWithout { off, .. } = &plan {
        check_that_no_other_host_answers(node).await?;
        if !is_promised {
            return Err(CommandError::NoPromise(off.iter().cloned().collect()));
        }
    }

    Ok(consensus.recover(plan).await?)
}

/// Probes the network for each VIP, and fails if another machine answers. An answer shows that a
/// node which is believed to be off is still running.
async fn check_that_no_other_host_answers(node: &Node) -> Result<(), CommandError> {
    for vip in node.inventory().vip_addresses() {
        node.handle_vip(vip, VipInput::Probe);
    }
    runtime::sleep(PROBE_TIME).await;

    for vip in node.core().vips() {
        if let Some(mac) = vip.tally.conflicting_mac {
            return Err(CommandError::AnswersElsewhere(vip.settings.address, format_mac(mac)));
        }
    }
    Ok(())
}

/// Moves a VIP and its group to the given node, or to the best other one. Returns the new
/// holder once it has added the VIPs to its interfaces. Callers need a timeout.
///
/// # Errors
/// The Raft log can't be written, or a [`HandoverError`] says why the VIP can't move.
pub async fn hand_over(
    node: &Rc<Node>,
    vip: IpAddr,
    to: Option<&NodeId>,
) -> Result<NodeId, CommandError> {
    let cluster = cluster_with_quorum(node)?;
    // A permanent learner is a node without a vote. It receives no bids, so it can't choose a
    // successor.
    if cluster.consensus.is_permanent_learner() {
        let leader = cluster.consensus.raft_status().leader;
        return Err(HandoverError::NoVote { me: node.me.clone(), leader }.into());
    }

    let Some((successor, run)) = choose_successor(node, vip, to)? else {
        let error = match to {
            Some(to) => explain_missing_bid(node, cluster, vip, to).await,
            None => HandoverError::NoSuccessor(vip),
        };
        return Err(error.into());
    };

    // A group moves as a whole. Its handover is stored under its first VIP, the anchor.
    let anchor = node.inventory().vip(vip).and_then(|known| known.config.group);
    let moving = list_moving_vips(node, vip, anchor, run);
    let command = ClusterCommand::Handover {
        vip: anchor.unwrap_or(vip),
        to: run,
        node: successor.clone(),
        ordered_by: node.me.clone(),
    };
    cluster.consensus.write_with_retry(command).await?;

    node.wait_until(|| moving.iter().all(|vip| is_held_by(node, *vip, &successor))).await;
    Ok(successor)
}

/// Returns the VIPs that a handover moves: `vip` and the rest of its group, whose first VIP is
/// `anchor`. VIPs for which the `successor` doesn't bid are left out.
fn list_moving_vips(
    node: &Node,
    vip: IpAddr,
    anchor: Option<IpAddr>,
    successor: RunId,
) -> Vec<IpAddr> {
    let mut moving = Vec::new();
    for other in &node.inventory().vips {
        let is_in_group = anchor.is_some() && other.config.group == anchor;
        if other.address() != vip && !is_in_group {
            continue;
        }

        if node.core().bidders(other.address()).iter().any(|bidder| bidder.run == successor) {
            moving.push(other.address());
        }
    }
    moving
}

/// Chooses the next holder among the standbys that bid for the VIP: the node `to` if given, or else
/// the best bidder. Returns its node id and [`RunId`], or `None` without such a bid.
fn choose_successor(
    node: &Node,
    vip: IpAddr,
    to: Option<&NodeId>,
) -> Result<Option<(NodeId, RunId)>, HandoverError> {
    let core = node.core();
    let (holders, mut others): (Vec<Bidder>, Vec<Bidder>) =
        core.bidders(vip).into_iter().partition(|bidder| bidder.bid.is_holding());
    if let Some(holder) = holders.iter().find(|holder| Some(holder.node) == to) {
        return Err(HandoverError::AlreadyThere(holder.node.clone(), vip));
    }

    if let Some(to) = to {
        others.retain(|other| other.node == to);
    }
    let Some(best) = Bidder::choose(&others) else { return Ok(None) };

    // Refuse a successor that is less fit than the holder. The voters rank bids by fitness first,
    // so they would ignore the handover.
    if holders.iter().any(|holder| holder.bid.fitness > best.bid.fitness) {
        return Err(HandoverError::LessFit(best.node.clone(), vip));
    }
    Ok(Some((best.node.clone(), best.run)))
}

/// Finds out why the node `id`, which should take over the VIP, doesn't bid for it.
async fn explain_missing_bid(
    node: &Rc<Node>,
    cluster: &Cluster,
    vip: IpAddr,
    id: &NodeId,
) -> HandoverError {
    if cluster.consensus.state().cordoned.contains(id) {
        return HandoverError::Cordoned(id.clone());
    }

    let status = report::status_from(node, report::peers::fetch_reports(node).await);
    match status.find_machine(id).and_then(|machine| machine.cause(vip)) {
        Some(cause) => HandoverError::Unable(id.clone(), vip, to_printable(&cause.describe(id))),
        None => HandoverError::Silent(id.clone()),
    }
}

/// Cordons the node `id`, and waits for its VIPs to move away. Callers need a timeout.
///
/// # Errors
/// The Raft log can't be written, or no other node could serve one of the VIPs as well. `force`
/// accepts the latter, except for the VIPs of a Lease.
pub async fn set_cordon(node: &Rc<Node>, id: &NodeId, force: bool) -> Result<(), CommandError> {
    let cluster = cluster_with_quorum(node)?;
    if let Some(vip) = find_unmovable(node, cluster, id, Successor::AsFit) {
        if is_leased(node, vip) {
            return Err(CommandError::LastForLease(vip));
        }
        if !force {
            return Err(CommandError::LastServer(vip, id.clone()));
        }
    }

    write_cordon(node, cluster, id, true).await?;

    // Wait until all VIPs have left. Stop waiting early if no node at all can take one of the VIPs,
    // because the cordoned node keeps such a VIP.
    node.wait_until(|| {
        vips_held_by(node, id).is_empty()
            || find_unmovable(node, cluster, id, Successor::Any).is_some()
    })
    .await;
    Ok(())
}

/// Lets the node `id` hold VIPs again. Callers need a timeout.
///
/// # Errors
/// The Raft log can't be written.
pub async fn lift_cordon(node: &Rc<Node>, id: &NodeId) -> Result<(), CommandError> {
    let cluster = cluster_with_quorum(node)?;
    write_cordon(node, cluster, id, false).await
}

/// Writes a node's cordon to the Raft log, and to the history if it is a change.
async fn write_cordon(
    node: &Node,
    cluster: &Cluster,
    id: &NodeId,
    is_cordoned: bool,
) -> Result<(), CommandError> {
    let was_cordoned = cluster.consensus.state().cordoned.contains(id);
    let command = ClusterCommand::SetCordon { node: id.clone(), is_cordoned };
    cluster.consensus.write_with_retry(command).await?;

    if is_cordoned != was_cordoned {
        node.history.record(node, Event::CordonSet { node: id.clone(), is_cordoned });
    }
    Ok(())
}

/// Which nodes are good enough to take a VIP over.
#[derive(Clone, Copy)]
enum Successor {
    /// Every node that can hold the VIP.
    Any,
    /// Only a node that is at least as fit as the holder.
    AsFit,
}

/// Returns a VIP of `holder` for which this node knows that no successor of the `wanted` kind
/// exists.
fn find_unmovable(
    node: &Node,
    cluster: &Cluster,
    holder: &NodeId,
    wanted: Successor,
) -> Option<IpAddr> {
    vips_held_by(node, holder).into_iter().find(|&vip| {
        // Skip a VIP whose successors this node can't know. For a leased VIP, every node knows them
        // from the peers' facts. For other VIPs they are known from bids, which a permanent learner
        // (a node without a vote) doesn't receive.
        let can_know = is_leased(node, vip) || !cluster.consensus.is_permanent_learner();
        can_know && !has_successor(node, vip, holder, wanted)
    })
}

/// Returns true if another node than `holder` could take the VIP.
fn has_successor(node: &Node, vip: IpAddr, holder: &NodeId, wanted: Successor) -> bool {
    // A VIP whose holder a Kubernetes Lease elects has no bids, so there is no fitness to compare,
    // and `wanted` is ignored. Use the facts that each node publishes about itself.
    if is_leased(node, vip) {
        let mut facts = node.core().peer_facts.clone();
        facts.insert(node.me.clone(), report::facts::collect(node).into());
        return facts.iter().any(|(id, facts)| id != holder && facts.can_hold(vip));
    }

    let core = node.core();
    let bidders = core.bidders(vip);
    let of_holder = bidders.iter().find(|bidder| bidder.node == holder);
    let min_fitness = match (wanted, of_holder) {
        (Successor::AsFit, Some(bidder)) => bidder.bid.fitness,
        // `Poor` is the lowest fitness with which a node still takes a VIP.
        _ => Fitness::Poor,
    };
    bidders.iter().any(|bidder| bidder.node != holder && bidder.bid.fitness >= min_fitness)
}

fn is_leased(node: &Node, vip: IpAddr) -> bool {
    node.core().vip(vip).is_some_and(LocalVip::is_leased)
}

fn is_held_by(node: &Node, vip: IpAddr, id: &NodeId) -> bool {
    node.holder_of(vip).as_ref() == Some(id)
}

/// Returns the VIPs that the node `id` holds, as far as this one knows.
fn vips_held_by(node: &Node, id: &NodeId) -> Vec<IpAddr> {
    node.inventory().vip_addresses().filter(|vip| is_held_by(node, *vip, id)).collect()
}
