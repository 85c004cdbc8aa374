//! Nodes that find each other through a Kubernetes cluster, instead of being listed in the
//! configuration.

use super::receive_or_retry;
use crate::core::Input;
use crate::core::fitness::Obstacle;
use crate::daemon::Daemon;
use crate::driver::peers;
use crate::error::NodeError;
use crate::leases::new_api_client;
use crate::settings;
use kube_vip_cluster::peers::PeerSockets;
use kube_vip_common::text::join_first;
use kube_vip_config::Config;
use kube_vip_holds::NodeId;
use kube_vip_keeper::ToKeeper;
use kube_vip_kubernetes::nodes::{
    FoundNodes, NodesEvent, NodesInput, NodesThreadSettings, OwnLog, Voters, start_nodes_thread,
};
use kube_vip_sys::ipc::Queue;
use kube_vip_sys::runtime::{self, Notify};
use log::{error, info, warn};
use std::cell::{OnceCell, RefCell};
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

const PART_NAME: &str = "the search for other nodes";

/// How long a node that stops tries to say that it has left.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(2);

/// The connection to the thread that keeps this node registered.
#[derive(Default)]
pub(crate) struct Registration {
    outbox: OnceCell<Queue<NodesInput>>,
    /// What the Secret says.
    pub found: RefCell<FoundNodes>,
    has_left: Notify,
}

impl Daemon {
    /// Registers this node in the cluster, and connects to the others as they come and go.
    pub(crate) async fn follow_found_nodes(self: Rc<Self>) {
        if self.config().voter_names().is_none() {
            return;
        }
        let open = || PeerSockets::open(self.config().local.address);
        let sockets = self
            .node
            .failed_components
            .start("the port for other nodes (`clusterPort`)", open)
            .await;
        let lock = self.command_lock.lock().await; // the configuration must not change meanwhile
        if let Err(e) = peers::join(&self.node, sockets).await {
            return self.node.finish(Err(e.into()));
        }
        drop(lock);
        let node = self.node.clone();
        runtime::spawn(async move {
            if let Err(why) = node.leases.break_ties(node.context.clone()).await {
                warn!("{why}. Two nodes need each other");
            }
        });
        let start = || {
            start_nodes_thread(NodesThreadSettings {
                client: new_api_client(&self.config())?,
                me: self.node.me.to_string(),
                address: self.config().local.address,
                has_services: self.config().services.is_some(),
                state_dir: self.config().state_dir.clone(),
            })
            .map_err(NodeError::ApiThread)
        };
        let (outbox, inbox) = self.node.failed_components.start(PART_NAME, start).await;
        runtime::spawn(self.clone().report_log(outbox));
        let mut is_applied = true;
        loop {
            let failed = (!is_applied)
                .then(|| NodesEvent::Found(self.kubernetes.registration.found.borrow().clone()));
            for event in receive_or_retry(&inbox, failed).await {
                match event {
                    NodesEvent::Found(found) => is_applied = self.use_found_nodes(found).await,
                    NodesEvent::Left => self.kubernetes.registration.has_left.notify(),
                    NodesEvent::GoProgram(may_hold) => {
                        self.node.handle(Input::Obstacle(Obstacle::GoProgram, may_hold))
                    }
                    NodesEvent::Problem(reason) => {
                        self.node.failed_components.set_problem(PART_NAME, reason)
                    }
                }
            }
        }
    }

    /// Keeps the thread informed about this node's log.
    async fn report_log(self: Rc<Self>, outbox: Queue<NodesInput>) {
        let outbox = self.kubernetes.registration.outbox.get_or_init(|| outbox);
        let mut known = None;
        loop {
            let log = self
                .node
                .wait_for(|| self.own_log().filter(|log| known.as_ref() != Some(log)))
                .await;
            outbox.push(NodesInput::Log(known.insert(log).clone()));
        }
    }

    fn own_log(&self) -> Option<OwnLog> {
        let consensus = &self.node.cluster()?.consensus;
        let names = |ids: BTreeSet<NodeId>| ids.iter().map(NodeId::to_string).collect();
        let (bootstrap, voters) = consensus.log_summary();
        let voters = voters.map(|(index, ids)| Voters { index, names: names(ids) });
        let next_voters = names(consensus.members().voter_sets.pop().unwrap_or_default());
        let in_use = self.node.core().longest_lease();
        let longest_lease = in_use.max(settings::longest_lease(&self.config()));
        Some(OwnLog { bootstrap, voters, next_voters, longest_lease })
    }

    /// Wakes the thread, which then writes its files if they are missing.
    pub(crate) fn save_found_nodes_again(&self) {
        let Some(outbox) = self.kubernetes.registration.outbox.get() else { return };
        let Some(log) = self.own_log() else { return };
        outbox.push(NodesInput::Log(log));
    }

    /// Tells the other nodes that they needn't wait for this one. It has stopped voting.
    pub(crate) async fn leave_found_nodes(&self) {
        if let Some(outbox) = self.kubernetes.registration.outbox.get() {
            outbox.push(NodesInput::Leave);
            let _ =
                runtime::timeout(LEAVE_TIMEOUT, self.kubernetes.registration.has_left.wait()).await;
        }
    }

    /// If no quorum is possible without this node's vote, gives it up before this node stops. The
    /// Lease of a pair would only help while an API server runs, which may stop with this machine.
    pub(crate) async fn pass_on_only_vote(&self) {
        let Some(consensus) = self.node.cluster().map(|it| &it.consensus) else { return };
        let voters = || consensus.members().voters();
        if self.config().voter_names().is_none()
            || voters().len() > 2
            || !voters().contains(&self.node.me)
        {
            return;
        }
        // The query also wakes the leader.
        let (limit, answers) = (consensus.give_up_vote(), consensus.query_members().await);
        if !answers.values().any(|info| info.caught_up && !info.is_leaving) {
            return;
        }
        let has_no_vote = || {
            let has_other_leader =
                consensus.raft_status().leader.is_some_and(|id| id != self.node.me);
            (has_other_leader && !voters().contains(&self.node.me)).then_some(())
        };
        if runtime::timeout(limit, self.node.wait_for(has_no_vote)).await.is_err() {
            warn!("no other node has taken this node's vote. They need an API server to go on");
        }
    }

    /// Returns false after an error.
    async fn use_found_nodes(&self, found: FoundNodes) -> bool {
        let _lock = self.command_lock.lock().await;
        let running = self.config();
        let mut new = (*running).clone();
        new.set_found_nodes(&found);
        self.kubernetes.registration.found.replace(found);
        if new == *running {
            return true;
        }
        let mut names: Vec<&str> = settings::all_nodes(&new).map(|node| &*node.id).collect();
        names.sort_unstable();
        let text = format!("the nodes are now {}", join_first(&names, ", "));
        let bootstrap = |config: &Config| config.voter_names()?.bootstrap;
        let is_anew = bootstrap(&running).zip(bootstrap(&new)).is_some_and(|(old, new)| old != new);
        let has_same_nodes = new.remotes == running.remotes;
        let result = self.apply_config(new, ToKeeper::ReloadLists).await;
        match &result {
            Ok(()) if is_anew => warn!(
                "no quorum of the voters could return, so the cluster was bootstrapped again: {text}"
            ),
            Ok(()) if has_same_nodes => {}
            Ok(()) => info!("{text}"),
            Err(why) => error!("{text}, but this node can't use that yet: {why}"),
        }
        result.is_ok()
    }
}
