//! Commands that users send to the running node over the control socket: hand over a VIP,
//! cordon a node, apply a configuration and others.

use crate::context::cluster::Cluster;
use crate::core::address::{Address, AddressInput, PROBE_TIME};
use crate::daemon::Daemon;
use crate::daemon::reload::to_one_line;
use crate::error::{CommandError, HandoverError};
use crate::spread::Spread;
use crate::{Node, drill, report};
use kube_vip_cluster::consensus::{ClusterCommand, RecoveryAction};
use kube_vip_common::text::{join_all, to_printable};
use kube_vip_status::history::Event;

use kube_vip_control::protocol::{ControlCommand, Reply};
use kube_vip_control::socket::{self, ControlHandler};
use kube_vip_holds::{Bidder, Fitness, NodeId, RunId};
use kube_vip_keeper::frames::format_mac;
use kube_vip_status::{NodeStatus, explanation};
use kube_vip_sys::runtime::{self, now};
use log::{Level, debug, info, log};
use std::net::IpAddr;
use std::rc::Rc;

impl ControlHandler for Daemon {
    async fn node_status(&self) -> NodeStatus {
        self.status_snapshot().await
    }

    async fn plan_reload(&self) -> Reply {
        self.check_reload().await.unwrap_or_else(Reply::refused)
    }

    /// Runs a command and logs its result.
    async fn run_command(&self, command: ControlCommand) -> Reply {
        let description = command.describe();
        debug!("received over the control socket: {description}");

        match self.execute(&command).await {
            Ok(text) => {
                info!("{description}: {}", to_one_line(&text));
                Reply::Done(text)
            }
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
        self.node.spread().into_iter().for_each(|spread| spread.set_draining(is_draining));
    }

    /// Returns `None` unless the node has clients, or may get some, that others could serve.
    pub(crate) fn draining(&self, id: &NodeId) -> Option<Spread> {
        self.node.spread().filter(|spread| spread.must_drain(id))
    }

    /// Waits for the connections of a node that takes no new clients, and says how that has ended.
    /// `None` if it serves nothing together with others.
    async fn drain(&self, node: &NodeId) -> Option<String> {
        let limit = self.config().drain_timeout;
        Some(match self.draining(node)?.wait_until_drained(node, limit).await {
            true => format!("{node} has no clients any more"),
            false => CommandError::StillDraining(node.clone()).to_string(),
        })
    }

    async fn execute(&self, command: &ControlCommand) -> Result<String, CommandError> {
        match command {
            ControlCommand::Handover { address, to } => {
                self.run_alone(command, self.hand_over(*address, to.as_deref())).await
            }
            ControlCommand::Cordon { node, force } => {
                let id = self.find_node_id(node.as_deref().unwrap_or(&self.node.me))?;
                let text = self.run_alone(command, self.cordon_node(&id, *force)).await?;
                Ok(match self.drain(&id).await {
                    Some(drained) => format!("{text}\n{drained}"),
                    None => text,
                })
            }
            ControlCommand::Uncordon { node } => {
                self.run_alone(command, self.uncordon_node(node.as_deref())).await
            }
            ControlCommand::Reload { fingerprint } => {
                self.run_alone(command, async { Ok(self.reload(*fingerprint).await?) }).await
            }
            ControlCommand::Recover { is_promised } => {
                self.run_alone(command, recover(&self.node, *is_promised)).await
            }
            ControlCommand::Drain => self.drain_this_node().await,
            ControlCommand::AskAsClient { address, port } => {
                let asker = drill::ask_from_outside(&self.node, *address, *port).await?;
                Ok(format!("{asker} gets answers at {address}"))
            }
        }
    }

    /// Does the `work` of a command that changes something, unless another such command runs.
    async fn run_alone(
        &self,
        command: &ControlCommand,
        work: impl Future<Output = Result<String, CommandError>>,
    ) -> Result<String, CommandError> {
        let _lock = self.command_lock.try_lock().ok_or(CommandError::Busy)?;
        if self.stopping.get() {
            return Err(CommandError::Stopping(self.node.me.clone()));
        }

        let config = self.config();
        let timeout = socket::command_timeout(command, config.lease) + config.max_move_time();
        runtime::timeout(timeout, work).await.unwrap_or(Err(CommandError::TimedOut(timeout)))
    }

    async fn drain_this_node(&self) -> Result<String, CommandError> {
        let me = &self.node.me;
        self.set_draining(true);
        let text = self.drain(me).await.unwrap_or_else(|| format!("{me} has no clients to finish"));

        if self.draining(me).is_some() {
            return Err(CommandError::StillDraining(me.clone()));
        }
        Ok(text)
    }

    async fn hand_over(
        &self,
        address: Option<IpAddr>,
        to: Option<&str>,
    ) -> Result<String, CommandError> {
        let started = now();
        let to = to.map(|id| self.find_node_id(id));
        // All VIPs of a Lease move together.
        let first = self.config().vips.first().map(|vip| vip.address);
        let first = if self.node.inventory().addresses().all(|vip| is_leased(&self.node, vip)) {
            first
        } else {
            None
        };
        let address = self.choose_address(address.or(first))?;
        let holder = match &self.node.parts.extension {
            Some(extension) if is_leased(&self.node, address) => {
                if to.is_some() {
                    return Err(HandoverError::LeaseHasNoChoice.into());
                }
                extension.clone().hand_over(self.node.context.clone(), address).await?
            }
            _ => hand_over(&self.node, address, to.transpose()?.as_ref()).await?,
        };
        let text =
            format!("{holder} now holds {address} (moved in {} ms)", (now() - started).as_millis());
        let config = self.config();
        let vip = config.vips.iter().find(|vip| vip.address == address);
        Ok(match vip.and_then(|vip| vip.prefer.0.first()).filter(|id| *id != holder.as_str()) {
            Some(id) => format!(
                "{text}\nBecause of `prefer`, it will return to {id} if that is healthy. `kube-vip cordon {id}` keeps it away"
            ),
            None => text,
        })
    }

    /// Returns the VIP that the user means. It can be omitted if there is only one.
    fn choose_address(&self, address: Option<IpAddr>) -> Result<IpAddr, CommandError> {
        let addresses: Vec<IpAddr> = self.node.inventory().addresses().collect();

        match (address, &addresses[..]) {
            (Some(address), _) if addresses.contains(&address) => Ok(address),
            (Some(address), _) => Err(CommandError::UnknownAddress(address, addresses)),
            (None, [only]) => Ok(*only),
            (None, _) => Err(CommandError::WhichAddress(addresses)),
        }
    }

    fn find_node_id(&self, id: &str) -> Result<NodeId, CommandError> {
        let inventory = self.node.inventory();
        let found = inventory.nodes().find(|node| node.id == id).map(|node| node.id.clone());
        found.ok_or_else(|| {
            CommandError::UnknownNode(
                id.to_owned(),
                join_all(inventory.nodes().map(|node| &node.id)),
            )
        })
    }

    async fn cordon_node(&self, id: &NodeId, force: bool) -> Result<String, CommandError> {
        let started = now();
        cordon(&self.node, id, true, force).await?;
        let kept = addresses_held_by(&self.node, id);
        if !kept.is_empty() {
            return Ok(format!(
                "{id} is cordoned, but keeps {} until another node can take over",
                join_all(kept)
            ));
        }
        let argument = if *id == self.node.me { String::new() } else { format!(" {id}") };
        Ok(format!(
            "{id} is cordoned: it holds nothing until `kube-vip uncordon{argument}` (took {} ms)",
            (now() - started).as_millis()
        ))
    }

    async fn uncordon_node(&self, node: Option<&str>) -> Result<String, CommandError> {
        let id = self.find_node_id(node.unwrap_or(&self.config().local.id))?;
        if id == self.node.me {
            self.set_draining(false);
        }
        cordon(&self.node, &id, false, false).await?;
        Ok(format!("{id} is no longer cordoned: it can hold VIPs again"))
    }
}

/// Returns the cluster if commands can be written to its log now.
pub(crate) fn cluster_with_quorum(node: &Rc<Node>) -> Result<&Cluster, CommandError> {
    let cluster = node.cluster().ok_or(CommandError::NoCluster)?;
    if !node.has_quorum() {
        let why = explanation::explain_no_quorum(&report::node_status(node));
        return Err(CommandError::NoQuorum(why));
    }
    Ok(cluster)
}

/// Repairs a log in which the members can't agree on anything any more. Or goes on without a quorum,
/// if it `is_promised` that the other nodes are off. Returns what was done.
pub async fn recover(node: &Rc<Node>, is_promised: bool) -> Result<String, CommandError> {
    let consensus = &node.cluster().ok_or(CommandError::NoCluster)?.consensus;
    let plan = consensus.plan_recovery().await?;
    if let RecoveryAction::GoOnWithout { off, .. } = &plan {
        for address in node.inventory().addresses() {
            node.handle_address(address, AddressInput::Probe);
        }
        runtime::sleep(PROBE_TIME).await;
        let find_claim = |it: &Address| Some((it.settings.address, it.tally.conflicting_mac?));
        if let Some((address, mac)) = node.core().addresses().find_map(find_claim) {
            return Err(CommandError::AnswersElsewhere(address, format_mac(mac)));
        } else if !is_promised {
            return Err(CommandError::NoPromise(off.iter().cloned().collect()));
        }
    }
    Ok(consensus.recover(plan).await?)
}

/// Moves a VIP and its group to the given node, or to the best other one. Returns the new
/// holder once it has added the VIPs to its interfaces. Callers need a timeout.
pub async fn hand_over(
    node: &Rc<Node>,
    address: IpAddr,
    to: Option<&NodeId>,
) -> Result<NodeId, CommandError> {
    let cluster = cluster_with_quorum(node)?;
    if cluster.consensus.is_permanent_learner() {
        let leader = cluster.consensus.raft_status().leader;
        return Err(HandoverError::NoVote { me: node.me.clone(), leader }.into());
    }
    let (to, run) = match (choose_successor(node, address, to)?, to) {
        (Some(found), _) => found,
        (None, Some(to)) => {
            return Err(explain_missing_bid(node, cluster, address, to).await.into());
        }
        (None, None) => return Err(HandoverError::NoSuccessor(address).into()),
    };
    let inventory = node.inventory();
    let anchor = inventory.vip(address).and_then(|vip| vip.config.group);
    let group = inventory
        .vips
        .iter()
        .map(|vip| &vip.config)
        .filter(|vip| vip.address == address || anchor.is_some() && vip.group == anchor);
    let can_take = |address: &IpAddr| node.core().bidders(*address).iter().any(|it| it.run == run);
    let moving: Vec<IpAddr> = group.map(|vip| vip.address).filter(can_take).collect();
    let (address, ordered_by) = (anchor.unwrap_or(address), node.me.clone());
    let command = ClusterCommand::Handover { address, to: run, node: to.clone(), ordered_by };
    cluster.consensus.write_with_retry(command).await?;
    node.wait_for(|| {
        moving.iter().all(|it| holder_of(node, *it).as_ref() == Some(&to)).then_some(())
    })
    .await;
    Ok(to)
}

/// Returns the process of the node `to`, or the best other one, if it bids for the VIP.
fn choose_successor(
    node: &Node,
    address: IpAddr,
    to: Option<&NodeId>,
) -> Result<Option<(NodeId, RunId)>, HandoverError> {
    let core = node.core();
    let (holders, mut others): (Vec<Bidder>, Vec<Bidder>) =
        core.bidders(address).into_iter().partition(|it| it.bid.is_holding());
    if let Some(Bidder { node, .. }) = holders.iter().find(|holder| Some(holder.node) == to) {
        return Err(HandoverError::AlreadyThere((*node).clone(), address));
    }
    others.retain(|other| to.is_none_or(|to| other.node == to));
    match Bidder::choose(&others) {
        Some(best) if holders.iter().any(|holder| holder.bid.fitness > best.bid.fitness) => {
            Err(HandoverError::LessFit(best.node.clone(), address))
        }
        best => Ok(best.map(|best| (best.node.clone(), best.run))),
    }
}

async fn explain_missing_bid(
    node: &Rc<Node>,
    cluster: &Cluster,
    address: IpAddr,
    id: &NodeId,
) -> HandoverError {
    if cluster.consensus.state().cordoned.contains(id) {
        return HandoverError::Cordoned(id.clone());
    }

    let status = report::status_from(node, report::peers::fetch_reports(node).await);
    match status.find_machine(id).and_then(|machine| machine.cause(address)) {
        Some(cause) => HandoverError::Unable(id.clone(), address, to_printable(&cause.to_string())),
        None => HandoverError::Silent(id.clone()),
    }
}

/// Cordons or uncordons the node `id`. A cordon waits until it holds no VIP, unless no other
/// node could take one of them. Callers need a timeout.
pub async fn cordon(
    node: &Rc<Node>,
    id: &NodeId,
    is_cordoned: bool,
    force: bool,
) -> Result<(), CommandError> {
    let consensus = &cluster_with_quorum(node)?.consensus;
    // A node without a vote gets no bids, so it can't know.
    let find_unmovable = |must_serve| {
        let is_known = |it: &IpAddr| is_leased(node, *it) || !consensus.is_permanent_learner();
        addresses_held_by(node, id)
            .into_iter()
            .filter(is_known)
            .find(|address| !can_leave(node, *address, id, must_serve))
    };
    match find_unmovable(true).filter(|_| is_cordoned) {
        Some(address) if is_leased(node, address) => {
            return Err(CommandError::LastForLease(address));
        }
        Some(address) if !force => return Err(CommandError::LastServer(address, id.clone())),
        _ => {}
    }
    let is_change = consensus.state().cordoned.contains(id) != is_cordoned;
    consensus.write_with_retry(ClusterCommand::SetCordon { node: id.clone(), is_cordoned }).await?;
    if is_change {
        node.history.record(node, Event::CordonSet { node: id.clone(), is_cordoned });
    }
    let is_done = || addresses_held_by(node, id).is_empty() || find_unmovable(false).is_some();
    node.wait_for(|| (!is_cordoned || is_done()).then_some(())).await;
    Ok(())
}

/// Returns true if another node than `holder` bids for the VIP. With `must_serve`, it must be
/// as fit.
fn can_leave(node: &Rc<Node>, address: IpAddr, holder: &NodeId, must_serve: bool) -> bool {
    // Nobody bids for a Lease.
    if is_leased(node, address) {
        let mut facts = node.core().peer_facts.clone();
        facts.insert(node.me.clone(), report::facts::collect(node).into());
        return facts.iter().any(|(id, facts)| id != holder && facts.can_hold(address));
    }
    let core = node.core();
    let (own, others): (Vec<_>, Vec<_>) =
        core.bidders(address).into_iter().partition(|it| it.node == holder);
    let needed = own.first().filter(|_| must_serve).map_or(Fitness::Poor, |it| it.bid.fitness);
    others.iter().any(|other| other.bid.fitness >= needed)
}

fn is_leased(node: &Node, address: IpAddr) -> bool {
    node.core().address(address).is_some_and(Address::is_leased)
}

pub(super) fn holder_of(node: &Node, address: IpAddr) -> Option<NodeId> {
    Some(node.core().address(address)?.known_holder(&node.me)?.0)
}

/// Returns the VIPs that the node `id` holds, as far as this one knows.
fn addresses_held_by(node: &Node, id: &NodeId) -> Vec<IpAddr> {
    node.inventory()
        .addresses()
        .filter(|address| holder_of(node, *address).as_ref() == Some(id))
        .collect()
}
