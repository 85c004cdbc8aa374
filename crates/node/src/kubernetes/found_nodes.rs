//! Nodes that find each other through a Kubernetes cluster, instead of being listed in the
//! configuration.

use crate::core::Input;
use crate::daemon::Daemon;
use crate::error::NodeError;
use crate::fitness::Obstacle;
use crate::{cluster, settings};
use kube_vip_cluster::peers::PeerSockets;
use kube_vip_common::text::join_first;
use kube_vip_keeper::ToKeeper;
use kube_vip_kubernetes::api::ApiAccessSource;
use kube_vip_kubernetes::nodes::{FoundNodes, NodesEvent, NodesThreadSettings, start_nodes_thread};
use kube_vip_sys::runtime;
use log::{error, info, warn};

use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

const PART_NAME: &str = "the search for other nodes";

impl Daemon {
    /// Registers this node in the cluster, and connects to the others as they come and go.
    pub async fn follow_found_nodes(self: Rc<Self>) {
        if self.config.voter_names().is_none() {
            return;
        }
        let open = || PeerSockets::open(self.config.local.address);
        let sockets = self.off_parts.start("the port for other nodes (`peerPort`)", open).await;
        let lock = self.command_lock.lock().await; // the configuration must not change meanwhile
        if let Err(e) = cluster::join(&self.node, sockets).await {
            return self.node.finish(Err(e.into()));
        }
        drop(lock);
        let has_log = Arc::new(AtomicBool::new(false));
        let start = || {
            start_nodes_thread(NodesThreadSettings {
                source: ApiAccessSource::from_kubeconfig_or_pod(self.config.kubeconfig.as_deref())?,
                floating: self.config.vips.iter().map(|vip| vip.address).collect(),
                me: self.node.me.to_string(),
                address: self.config.local.address,
                has_services: self.config.services.is_some(),
                state_dir: self.config.state_dir.clone(),
                has_log: has_log.clone(),
            })
            .map_err(NodeError::ApiThread)
        };
        let mut inbox = self.off_parts.start(PART_NAME, start).await;
        let node = self.node.clone();
        runtime::spawn(async move {
            // Earlier, the founders may still need each other's votes.
            let knows_members = || (!node.cluster()?.consensus.members().is_empty()).then_some(());
            node.wait_for(knows_members).await;
            has_log.store(true, Relaxed);
        });

        while let Some(events) = inbox.receive().await {
            for event in events {
                match event {
                    NodesEvent::Found(found) => self.use_found_nodes(found).await,
                    NodesEvent::OtherCluster(reason) => {
                        return self.node.finish(Err(NodeError::OtherCluster(reason)));
                    }
                    NodesEvent::GoProgram(may_hold) => {
                        self.node.handle(Input::Obstacle(Obstacle::GoProgram, may_hold))
                    }
                    NodesEvent::Problem(reason) => self.off_parts.set_problem(PART_NAME, reason),
                }
            }
        }
    }

    /// If no majority is possible without this node's vote, lets another one vote before it stops. Otherwise a
    /// cluster of two would have no addresses until it is back.
    pub async fn pass_on_only_vote(&self) {
        let Some(consensus) = self.node.cluster().map(|it| &it.consensus) else { return };
        let voters = || consensus.members().voters();
        if self.config.voter_names().is_none()
            || voters().len() > 2
            || !voters().contains(&self.node.me)
            || consensus.query_members().await.values().filter(|info| info.caught_up).count() < 2
        {
            return;
        }
        let limit = consensus.give_up_vote();
        self.node.send_to_keeper(ToKeeper::DelayStop(limit));
        self.systemd_notifier.extend_timeout(limit * 2);
        let has_no_vote = || {
            let has_other_leader =
                consensus.raft_status().leader.is_some_and(|id| id != self.node.me);
            (has_other_leader && !voters().contains(&self.node.me)).then_some(())
        };
        if runtime::timeout(limit, self.node.wait_for(has_no_vote)).await.is_err() {
            warn!(
                "no other node has taken this node's vote. They have no addresses until it is back"
            );
        }
    }

    async fn use_found_nodes(&self, found: FoundNodes) {
        let _lock = self.command_lock.lock().await;
        let running = self.running.borrow().clone();
        let mut new = (*running).clone();
        new.set_found_nodes(&found);
        let directory = self.config.state_dir.clone();
        // First, because the keeper reads it too.
        let saved = runtime::run_blocking(move || found.save(&directory)).await;
        if let Ok(Err(why)) = saved {
            warn!("{why}. This node can't restart while no API server answers");
        }
        if new == *running {
            return;
        }
        let mut names: Vec<&str> = settings::all_nodes(&new).map(|node| &*node.id).collect();
        names.sort_unstable();
        let text = format!("the nodes are now {}", join_first(&names, ", "));
        let has_same_nodes = new.remotes == running.remotes;
        match self.apply_config(new).await {
            Ok(()) if has_same_nodes => {}
            Ok(()) => info!("{text}"),
            Err(why) => error!("{text}, but this node can't use that: {why}"),
        }
    }
}
