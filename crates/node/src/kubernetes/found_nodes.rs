//! Nodes that find each other through a Kubernetes cluster, instead of being listed in the
//! configuration.

use super::node_address::{self, choose_node_address};
use super::{StartError, new_api_client, next_inventory, receive_or_retry};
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
use kube_vip_kubernetes::api::thread_channel::{ThreadInbox, ThreadLink};
use kube_vip_kubernetes::nodes::{
    FoundNodes, NodesEvent, NodesInput, NodesThreadSettings, OwnLog, Voters, start_nodes_thread,
};
use kube_vip_status::{NoConnectionKind, Obstacle, Part};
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
/// How often a node that passes on its vote checks that its successor doesn't stop too.
const SUCCESSOR_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// This node's entry in the Secret, and the others that it has found there.
pub(super) struct Registration {
    /// Where the other nodes reach this one. `None` if the machine has no such address.
    node_address: Option<IpAddr>,
    /// What the Secret says. Until an API server answers: what it said before this node's restart.
    pub found: RefCell<FoundNodes>,
    /// To the thread that reads and writes the Secret.
    outbox: OnceCell<Queue<NodesInput>>,
    /// The VIPs that other installations have on this machine, until there is an `outbox`.
    other_vips: RefCell<BTreeSet<IpAddr>>,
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
            other_vips: RefCell::default(),
            has_left: Notify::default(),
        }
    }

    /// Adds to the inventory what was found through Kubernetes: this node's address, the peers, the
    /// facts for choosing voters, and the cluster's secrets.
    pub(super) fn extend(&self, inventory: &mut Inventory) {
        if let Some(address) = self.node_address {
            inventory.local.address.set_ip(address);
        }

        let found = self.found.borrow();
        let me = &inventory.local.id;
        // This node gets no peers and no secrets until the cluster is bootstrapped and lists this
        // node as a member that hasn't left.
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

        // Block the VIPs that the nodes vote on, because the older kube-vip, written in Go, may
        // still hold them. `follow_secret` clears the obstacle when an API server has shown
        // otherwise.
        daemon.node.set_source_obstacle(HoldSource::Sessions, Some(Obstacle::GoProgram));
        runtime::spawn(self.clone().join(daemon.clone()));
        runtime::spawn(node_address::restart_after_change(daemon.node.clone()));
        Ok(())
    }

    /// Opens the port for the peers, and registers this node in the Kubernetes Secret that lists
    /// all nodes. Then applies each change of that Secret, forever.
    async fn join(self: Rc<Self>, daemon: Rc<Daemon>) {
        let node = &daemon.node;
        let (outbox, inbox) = node.start_part(Part::NodeSearch, || start_thread(node)).await;
        // If no earlier run has saved a cluster, wait until the thread confirms that the Secret
        // belongs to this installation of kube-vip. A second installation on the same machine must
        // not take the port of the first.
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

        outbox.push(NodesInput::OtherVips(self.other_vips.take()));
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
            // `apply` stores its list in `self.found` even if it fails, so a retry takes it from
            // there.
            let retry = has_failed.then(|| NodesEvent::Found(self.found.borrow().clone()));
            for event in receive_or_retry(&inbox, retry).await {
                match event {
                    NodesEvent::Found(found) => {
                        let result = self.apply(daemon, found).await;
                        if let Err(why) = &result
                            && !has_failed
                        {
                            error!("can't apply the new list of nodes yet: {why}");
                        }
                        has_failed = result.is_err();
                    }
                    // This node has registered already.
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

    /// Applies `found`, the nodes that the Kubernetes Secret lists now, first to the keeper and
    /// then to this node's inventory.
    async fn apply(&self, daemon: &Daemon, found: FoundNodes) -> Result<(), ReloadError> {
        let _lock = daemon.command_lock.lock().await;
        let node = &daemon.node;
        // Store the nodes first: `next_inventory` reads `self.found`, by way of `Self::extend`.
        self.found.replace(found);

        let old = node.inventory();
        let new = next_inventory(node);
        if new == *old {
            return Ok(());
        }

        if node.concerns_keeper(&node.config(), &new) {
            node.reload_keeper(ToKeeper::ReloadLists).await?;
        }

        log_change(&old, &new);
        node.configure(node.config(), new);
        Ok(())
    }

    /// Has these VIPs of other installations added to the Secret, also after somebody removes them.
    pub(super) fn set_other_vips(&self, vips: BTreeSet<IpAddr>) {
        match self.outbox.get() {
            Some(outbox) => outbox.push(NodesInput::OtherVips(vips)),
            None => *self.other_vips.borrow_mut() = vips,
        }
    }

    /// Tells the other nodes that they needn't wait for this one. It has stopped voting.
    pub(super) async fn leave(&self) {
        if let Some(outbox) = self.outbox.get() {
            outbox.push(NodesInput::Leave);
            let _ = runtime::timeout(LEAVE_TIMEOUT, self.has_left.wait()).await;
        }
    }
}

/// Waits until the thread that watches the Secret allows this node to register. Meanwhile, the
/// thread's problems are shown in `status`, and its other events are dropped.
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

/// Starts the thread that reads and writes the Kubernetes Secret in which the nodes register.
fn start_thread(node: &Context) -> Result<ThreadLink<NodesInput, NodesEvent>, StartError> {
    let config = node.config();
    let settings = NodesThreadSettings {
        client: new_api_client(&config)?,
        me: node.me.to_string(),
        // The names of its two Leases tell this installation of kube-vip from others.
        installation: format!("{},{}", config.vip_lease.own, config.services_lease.own),
        address: node.inventory().local.address,
        services_lease: config.services.is_some().then(|| config.services_lease.own.clone()),
        state_writer: node.state_writer.clone(),
    };
    Ok(start_nodes_thread(settings)?)
}

/// Logs the names of all nodes if the peers have changed, or if the cluster was bootstrapped again.
fn log_change(old: &Inventory, new: &Inventory) {
    let mut names: Vec<&str> = new.nodes().map(|node| node.id.as_str()).collect();
    names.sort_unstable();
    let text = format!("the nodes are now {}", join_first(&names, ", "));

    // Each bootstrap has its own ID. The first bootstrap, from `None` to an ID, needs no warning.
    let is_new_log = old.bootstrap().zip(new.bootstrap()).is_some_and(|(old, new)| old != new);
    if is_new_log {
        warn!(
            "no quorum of the voters could return, so the cluster was bootstrapped again: {text}"
        );
    } else if new.peers != old.peers {
        info!("{text}");
    }
}

/// Sends a summary of this node's Raft log to the thread that writes the Secret, after each change.
async fn keep_reporting_log(node: Rc<Context>, outbox: Queue<NodesInput>) {
    let mut sent = None;
    loop {
        let log = node.wait_for(|| own_log(&node).filter(|log| sent.as_ref() != Some(log))).await;
        outbox.push(NodesInput::Log(log.clone()));
        sent = Some(log);
    }
}

/// Summarizes this node's Raft log for the Kubernetes Secret. Returns `None` without a cluster.
fn own_log(node: &Context) -> Option<OwnLog> {
    let consensus = &node.cluster()?.consensus;
    let (bootstrap, voters) = consensus.log_summary();
    Some(OwnLog {
        bootstrap,
        voters: voters.map(|(index, ids)| Voters { index, names: to_names(&ids) }),
        // While the voters change, there are two sets, and the last is the new one.
        next_voters: consensus.members().voter_sets.last().map(to_names).unwrap_or_default(),
        longest_lease: node.longest_possible_lease(),
    })
}

fn to_names(ids: &BTreeSet<NodeId>) -> BTreeSet<String> {
    ids.iter().map(NodeId::to_string).collect()
}

/// Before this node stops, lets another node become a voter in its place. This is only done if this
/// node is one of at most two voters, because the cluster would then lose its quorum. The
/// tiebreaker Lease is no substitute: it needs an API server, which may stop with this machine.
pub(super) async fn pass_on_only_vote(node: &Context) {
    let Some(cluster) = node.cluster() else { return };
    let consensus = &cluster.consensus;
    let voters = consensus.members().voters();
    if voters.len() > 2 || !voters.contains(&node.me) {
        return;
    }

    // Announce that this node is leaving. The call returns how long replacing a voter may take.
    let max_wait = consensus.give_up_vote();
    let passed_on = async {
        let mut successors = BTreeSet::new();
        while !consensus.has_given_up_vote() {
            // Ask the members whether one of them could take over the vote. The query also wakes the
            // Raft leader, which has to change the voters.
            for (id, info) in consensus.query_members().await {
                if info.caught_up && !info.is_leaving {
                    successors.insert(id);
                } else {
                    successors.remove(&id);
                }
            }

            // A successor that doesn't answer still counts, unless its program has ended.
            for peer in node.peers() {
                if peer.problem.is_some_and(|problem| problem.kind == NoConnectionKind::PortClosed)
                {
                    successors.remove(&peer.id);
                }
            }
            if successors.is_empty() {
                return;
            }
            runtime::sleep(SUCCESSOR_POLL_INTERVAL).await;
        }
    };
    if runtime::timeout(max_wait, passed_on).await.is_err() {
        warn!(
            "stopping before another node has taken over this node's vote. The other nodes need an API server to continue"
        );
    }
}
