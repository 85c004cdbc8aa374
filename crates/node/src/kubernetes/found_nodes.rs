//! Nodes that find each other through a Kubernetes cluster, instead of being listed in the
//! configuration.

use super::{StartError, listed_vips, new_api_client, next_inventory, receive_or_retry};
use crate::context::Context;
use crate::daemon::Daemon;
use crate::driver::peers;
use crate::error::ReloadError;
use crate::inventory::{self, Inventory};
use kube_vip_cluster::consensus::VoterChoice;
use kube_vip_cluster::peers::PeerSockets;
use kube_vip_common::text::join_first;
use kube_vip_config::{ClusterNode, Config};
use kube_vip_holds::NodeId;
use kube_vip_keeper::{HoldSource, ToKeeper};
use kube_vip_kubernetes::api::find_node_address;
use kube_vip_kubernetes::api::thread_channel::{ThreadInbox, ThreadLink};
use kube_vip_kubernetes::nodes::{
    FoundNodes, NodesEvent, NodesInput, NodesThreadSettings, OwnLog, Voters, start_nodes_thread,
};
use kube_vip_kubernetes::services::allowed_pools;
use kube_vip_status::{Obstacle, Part};
use kube_vip_sys::host;
use kube_vip_sys::ipc::Queue;
use kube_vip_sys::runtime::{self, Notify};
use log::{error, info, warn};
use std::cell::{OnceCell, RefCell};
use std::collections::BTreeSet;
use std::net::IpAddr;
use std::rc::Rc;
use std::time::Duration;

/// How long a node that stops tries to say that it has left.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(2);

/// This node's entry in the Secret, and the others that it has found there.
pub(super) struct Registration {
    /// Where the other nodes reach this one. `None` if the machine has no such address.
    node_address: Option<IpAddr>,
    /// What the Secret says. Until an API server answers: what it said before this node's restart.
    pub found: RefCell<FoundNodes>,
    /// To the thread that reads and writes the Secret.
    outbox: OnceCell<Queue<NodesInput>>,
    has_left: Notify,
}

impl Registration {
    /// Reads the nodes that the last run has found. Blocks.
    pub(super) fn load(config: &Config) -> Self {
        let found = FoundNodes::read(&config.state_dir);
        Self {
            node_address: choose_node_address(config, &found),
            found: RefCell::new(found),
            outbox: OnceCell::new(),
            has_left: Notify::default(),
        }
    }

    /// Fills in the nodes and their secrets. A node that takes no part has neither.
    pub(super) fn extend(&self, inventory: &mut Inventory) {
        if let Some(address) = self.node_address {
            inventory.local.address.set_ip(address);
        }

        let found = self.found.borrow();
        let me = &inventory.local.id;
        if !found.takes_part(me) {
            inventory.secrets.clear();
            return;
        }

        let mut choice = VoterChoice {
            bootstrap: found.bootstrap,
            published_index: found.voters.index,
            bootstrap_nodes: found
                .bootstrap_nodes_for(me)
                .iter()
                .filter_map(|name| NodeId::new(name).ok())
                .collect(),
            ..VoterChoice::default()
        };
        for (name, node) in &found.nodes {
            let Ok(id) = NodeId::new(name) else { continue };
            if id != *me {
                inventory.peers.push(ClusterNode {
                    id: id.clone(),
                    address: node.address,
                    witness: false,
                });
            }
            if !found.can_vote(name) {
                choice.absent.insert(id.clone());
            }
            if node.is_preferred {
                choice.preferred.insert(id);
            }
        }
        inventory.voters = inventory::Voters::Chosen(choice);
        inventory.secrets.clone_from(&found.secrets);
    }

    /// Returns the node of the control plane, if there is exactly one.
    pub(super) fn only_api_server(&self) -> Option<NodeId> {
        let found = self.found.borrow();
        // The nodes of the control plane are the ones that are marked as preferred voters.
        let mut servers = found.nodes.iter().filter(|(_, node)| node.is_preferred);
        let (first, _) = servers.next()?;
        if servers.next().is_some() { None } else { NodeId::new(first).ok() }
    }

    /// Registers this node in the cluster, and connects to the others as they come and go.
    pub(super) fn start(self: &Rc<Self>, daemon: &Rc<Daemon>) -> Result<(), StartError> {
        if self.node_address.is_none() {
            return Err(StartError::NoNodeAddress);
        }

        // Take no VIP until an API server has confirmed that the older kube-vip, written in Go,
        // doesn't hold the VIPs.
        daemon.node.set_source_obstacle(HoldSource::Sessions, Some(Obstacle::GoProgram));
        runtime::spawn(self.clone().join(daemon.clone()));
        Ok(())
    }

    /// Opens the port for the peers, registers this node in the Secret, and then follows the Secret.
    async fn join(self: Rc<Self>, daemon: Rc<Daemon>) {
        let node = &daemon.node;
        let (outbox, inbox) = node.start_part(Part::NodeSearch, || start_thread(node)).await;
        // A node that has saved no bootstrapped cluster from an earlier run may belong to a second
        // installation of kube-vip on this machine, and must not take the first one's port. Before
        // opening the port, it waits until the Secret is known not to be another installation's.
        let knows_its_cluster = self.found.borrow().is_complete();
        if !knows_its_cluster {
            wait_until_may_register(node, &inbox).await;
        }

        let sockets = node
            .start_part(Part::PeerPort, || PeerSockets::open(node.inventory().local.address))
            .await;

        let lock = daemon.command_lock.lock().await; // the inventory must not change meanwhile
        if let Err(error) = peers::join(node, sockets).await {
            node.finish(Err(error.into()));
            return;
        }
        drop(lock);

        outbox.push(NodesInput::Register);
        self.outbox.get_or_init(|| outbox.clone());
        runtime::spawn(keep_reporting_log(node.context.clone(), outbox));
        self.follow_secret(&daemon, inbox).await;
    }

    /// Handles the events of the thread that watches the Secret. If a new list of nodes can't be
    /// applied, it is tried again regularly, but the error is logged only once.
    async fn follow_secret(&self, daemon: &Daemon, inbox: ThreadInbox<NodesEvent>) {
        let node = &daemon.node;
        let mut has_failed = false;
        loop {
            let retry = has_failed.then(|| NodesEvent::Found(self.found.borrow().clone()));
            for event in receive_or_retry(&inbox, retry).await {
                match event {
                    NodesEvent::Found(found) => {
                        let result = self.apply(daemon, found).await;
                        if let Err(why) = &result
                            && !has_failed
                        {
                            error!(
                                "the nodes have changed, but this node can't use that yet: {why}"
                            );
                        }
                        has_failed = result.is_err();
                    }
                    NodesEvent::MayRegister => {}
                    NodesEvent::Left => self.has_left.notify(),
                    NodesEvent::GoProgram(may_hold) => {
                        node.set_source_obstacle(
                            HoldSource::Sessions,
                            may_hold.then_some(Obstacle::GoProgram),
                        );
                    }
                    NodesEvent::Problem(reason) => {
                        node.set_part_error(Part::NodeSearch, reason);
                    }
                }
            }
        }
    }

    /// Passes what the Secret says on to the keeper, and then to the node.
    async fn apply(&self, daemon: &Daemon, found: FoundNodes) -> Result<(), ReloadError> {
        let _lock = daemon.command_lock.lock().await;
        let node = &daemon.node;
        self.found.replace(found);

        let old = node.inventory();
        let new = next_inventory(node);
        if new == *old {
            return Ok(());
        }
        if let Err(why) = node.reload_keeper(ToKeeper::ReloadLists).await
            && node.concerns_keeper(&node.config(), &new)
        {
            return Err(why);
        }

        log_change(&old, &new);
        node.configure(node.config(), new);
        Ok(())
    }

    /// Makes the thread that watches the Secret write its state files again if they are missing.
    /// The message about the Raft log only serves to wake the thread.
    pub(super) fn save_again(&self, node: &Context) {
        let Some(outbox) = self.outbox.get() else { return };
        let Some(log) = own_log(node) else { return };
        outbox.push(NodesInput::Log(log));
    }

    /// Tells the other nodes that they needn't wait for this one. It has stopped voting.
    pub(super) async fn leave(&self) {
        if let Some(outbox) = self.outbox.get() {
            outbox.push(NodesInput::Leave);
            let _ = runtime::timeout(LEAVE_TIMEOUT, self.has_left.wait()).await;
        }
    }
}

async fn wait_until_may_register(node: &Context, inbox: &ThreadInbox<NodesEvent>) {
    let mut may_register = false;
    while !may_register {
        for event in inbox.receive().await {
            match event {
                NodesEvent::MayRegister => may_register = true,
                NodesEvent::Problem(reason) => {
                    node.set_part_error(Part::NodeSearch, reason);
                }
                _ => {}
            }
        }
    }
}

/// Returns the last node address if the machine still has it, and else one near the VIPs.
fn choose_node_address(config: &Config, found: &FoundNodes) -> Option<IpAddr> {
    if let Some(own) = found.nodes.get(config.local.id.as_str())
        && host::list_addresses().contains(&own.address.ip())
    {
        return Some(own.address.ip());
    }

    let mut vips = listed_vips(config);
    let pools = config.services.iter().flat_map(allowed_pools);
    vips.extend(pools.filter(|pool| !pool.range.requested_only).map(|pool| pool.range.first));
    find_node_address(&vips)
}

fn start_thread(node: &Context) -> Result<ThreadLink<NodesInput, NodesEvent>, StartError> {
    let config = node.config();
    let settings = NodesThreadSettings {
        client: new_api_client(&config)?,
        me: node.me.to_string(),
        installation: format!("{},{}", config.vip_lease.own, config.services_lease.own),
        address: node.inventory().local.address,
        services_lease: config.services.is_some().then(|| config.services_lease.own.clone()),
        state_dir: config.state_dir.clone(),
    };
    Ok(start_nodes_thread(settings)?)
}

fn log_change(old: &Inventory, new: &Inventory) {
    let mut names: Vec<&str> = new.nodes().map(|node| node.id.as_str()).collect();
    names.sort_unstable();
    let text = format!("the nodes are now {}", join_first(&names, ", "));

    let is_anew = old.bootstrap().zip(new.bootstrap()).is_some_and(|(old, new)| old != new);
    if is_anew {
        warn!(
            "no quorum of the voters could return, so the cluster was bootstrapped again: {text}"
        );
    } else if new.peers != old.peers {
        info!("{text}");
    }
}

/// Sends a summary of this node's Raft log to the thread that writes the Secret, after each change.
async fn keep_reporting_log(node: Rc<Context>, outbox: Queue<NodesInput>) {
    let mut known = None;
    loop {
        let log = node.wait_for(|| own_log(&node).filter(|log| known.as_ref() != Some(log))).await;
        outbox.push(NodesInput::Log(log.clone()));
        known = Some(log);
    }
}

fn own_log(node: &Context) -> Option<OwnLog> {
    let consensus = &node.cluster()?.consensus;
    let (bootstrap, voters) = consensus.log_summary();
    Some(OwnLog {
        bootstrap,
        voters: voters.map(|(index, ids)| Voters { index, names: to_names(&ids) }),
        next_voters: consensus.members().voter_sets.last().map(to_names).unwrap_or_default(),
        longest_lease: node.longest_possible_lease(),
    })
}

fn to_names(ids: &BTreeSet<NodeId>) -> BTreeSet<String> {
    ids.iter().map(NodeId::to_string).collect()
}

/// Before this node stops, passes its vote on if it is one of at most two voters, because the other
/// nodes would have no quorum without it. They can't rely on their tiebreaker Lease instead: that
/// needs an API server, which may stop with this machine.
pub(super) async fn pass_on_only_vote(node: &Context) {
    let Some(cluster) = node.cluster() else { return };
    let consensus = &cluster.consensus;
    let voters = consensus.members().voters();
    if voters.len() > 2 || !voters.contains(&node.me) {
        return;
    }

    let limit = consensus.give_up_vote();
    // Ask the members whether one of them could take over the vote. The query also wakes the Raft
    // leader, which has to change the voters.
    let answers = consensus.query_members().await;
    let has_successor = answers.values().any(|info| info.caught_up && !info.is_leaving);
    if !has_successor {
        return;
    }

    let passed_on = node.wait_until(|| {
        let has_other_leader = consensus.raft_status().leader.is_some_and(|id| id != node.me);
        let has_vote = consensus.members().voters().contains(&node.me);
        has_other_leader && !has_vote
    });
    if runtime::timeout(limit, passed_on).await.is_err() {
        warn!("no other node has taken this node's vote. They need an API server to go on");
    }
}
