//! Applies a new configuration from the shared log on this node.
//!
//! At first the configuration is on trial: if a node can't apply it, or if the nodes can't reach
//! each other with it, all of them return to the previous one. The raft leader ends the trial.

use super::cluster::Cluster;
use super::daemon::Daemon;
use super::error::ReloadError;
use super::shared_config::edited_file_error;
use super::{settings, stored};
use kube_vip_cluster::consensus::cluster_state::SharedConfig;
use kube_vip_cluster::consensus::{
    ClusterCommand, ConsensusRequest, ConsensusResponse, ConsensusTransport, Objection,
};
use kube_vip_common::os_error::OsError;
use kube_vip_config as config;
use kube_vip_holds::EntryId;
use kube_vip_status::control_socket::CONFIG_TRIAL_DURATION;
use kube_vip_sys::clock::Instant;
use kube_vip_sys::file;
use kube_vip_sys::runtime::{self, now};
use log::{info, warn};
use smol::future::FutureExt;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

/// The file in the state directory with the id of the last configuration that was settled on this node.
/// If its file differs from that one later, an administrator has edited it.
const HAD_CONFIG_FILE_NAME: &str = "had-config";
/// How long to wait before this node tries again to apply a configuration.
const CONFIG_RETRY_INTERVAL: Duration = Duration::from_secs(10);
/// How often the leader asks whether the nodes use the new configuration.
const TRIAL_CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// After this time, a majority is enough. Nodes that don't respond apply the configuration when
/// they are back.
const ABSENT_AFTER: Duration = Duration::from_secs(3);

/// What a node tells its peers: `Ok` if it uses the new configuration, or why it can't.
type ApplyResult = Result<(), Objection>;

/// The newest configuration in the log, and whether this node could apply it.
#[derive(Clone, Debug)]
pub struct AdoptedConfig {
    /// The log entry with the configuration.
    pub id: EntryId,
    pub result: ApplyResult,
    pub tried_at: Instant,
    /// This node hasn't checked yet whether it can reach a majority with it.
    pub is_on_trial: bool,
}

impl AdoptedConfig {
    /// Returns when to end this node's trial, or when to try again.
    fn next_check(&self) -> Option<Instant> {
        match self.result {
            Ok(()) => self.is_on_trial.then(|| self.tried_at + CONFIG_TRIAL_DURATION),
            Err(_) => Some(self.tried_at + CONFIG_RETRY_INTERVAL),
        }
    }
}

impl Daemon {
    /// Returns whether this node uses the configuration of a log entry. `None` while it is being
    /// applied. A node with a file of its own always agrees.
    pub(super) fn has_adopted(&self, id: &EntryId) -> Option<ApplyResult> {
        if !self.running.borrow().is_shared {
            return Some(Ok(()));
        }
        let adopted = self.adopted.borrow();
        adopted.as_ref().filter(|adopted| adopted.id == *id).map(|adopted| adopted.result.clone())
    }

    /// Applies each new configuration in the log. Returns to the previous one if this node can't
    /// reach a majority with the new one.
    pub(super) async fn follow_config(self: Rc<Self>) {
        // A reload can turn a file for one node into a shared one, and back.
        let wait_until_shared = || self.node.wait_for(|| self.consensus_if_shared());
        let consensus = wait_until_shared().await;
        let had_path = self.config.state_dir.join(HAD_CONFIG_FILE_NAME);
        let mut had: Option<EntryId> = stored::read(&had_path);
        if let Some(config) = &consensus.state().config
            && *config.text == *self.running.borrow().text
        {
            self.set_adopted(AdoptedConfig {
                id: config.id.clone(),
                result: Ok(()),
                tried_at: now(),
                is_on_trial: true,
            });
        }
        loop {
            wait_until_shared().await;
            let (changed, state) = (self.node.next_change(), consensus.state());
            let newest = &state.config;
            if let Some(config) = newest.as_ref().filter(|config| self.needs_adoption(config)) {
                let is_behind = had.as_ref().is_none_or(|had| {
                    *had != config.id && state.has_had_text(&self.running.borrow().text)
                });
                let result = self.adopt_config(config, is_behind).await;
                let result = result.map_err(|e| Objection(e.to_string()));
                self.set_adopted(AdoptedConfig {
                    id: config.id.clone(),
                    result,
                    tried_at: now(),
                    is_on_trial: true,
                });
            }

            if let Some(SharedConfig { id, text, is_ordered, previous_text: None, .. }) = newest
                && had.as_ref() != Some(id)
                && (!is_ordered || **text == *self.running.borrow().text)
            {
                had = Some(id.clone());
                let _ = stored::write(&had_path, id).await; // at worst, an earlier text is replaced
            }

            let next = self.adopted.borrow().as_ref().and_then(AdoptedConfig::next_check);
            if next.is_some_and(|next| now() >= next)
                && let Some(config) = newest
            {
                self.end_own_trial(config).await;
            }

            match next.filter(|next| *next > now()) {
                Some(next) => changed.or(runtime::sleep_until(next)).await,
                None => changed.await,
            }
        }
    }

    /// Returns true if the configuration is new to this node, or if it is time to try again: the
    /// problem may have been fixed.
    fn needs_adoption(&self, config: &SharedConfig) -> bool {
        self.adopted.borrow().as_ref().is_none_or(|adopted| {
            adopted.id != config.id
                || adopted.result.is_err()
                    && config.previous_text.is_none()
                    && now() >= adopted.tried_at + CONFIG_RETRY_INTERVAL
        })
    }

    /// Saves the result of applying the newest configuration, for the peers and for `status`.
    pub(super) fn set_adopted(&self, adopted: AdoptedConfig) {
        let problem = adopted.result.clone().err().map(|why| why.0);
        if let Some(cluster) = self.node.cluster()
            && cluster.config_problem.replace(problem.clone()) != problem
            && let Some(why) = problem
        {
            warn!("this node doesn't use the configuration that the nodes agreed on: {why}");
        }
        self.adopted.replace(Some(adopted));
    }

    /// Stores the configuration that the members agreed on in this node's file, and applies it.
    /// A different file is only replaced if the node `is_behind`: it is new, or has an earlier version.
    async fn adopt_config(
        &self,
        agreed: &SharedConfig,
        is_behind: bool,
    ) -> Result<(), ReloadError> {
        let running = self.running.borrow().clone();
        if !agreed.is_ordered {
            return if *running.text == *agreed.text {
                Ok(())
            } else {
                Err(edited_file_error(&running))
            };
        }
        let own_text = self.read_own_text().await?;
        if own_text == agreed.text {
            return self.reload(None).await.map(drop); // perhaps only the secrets have changed
        }
        if own_text != *running.text || !is_behind {
            return Err(edited_file_error(&running));
        }
        if let Ok(draft) = config::check_text(&running.file, &agreed.text, &running.overrides)
            && !draft.has_node(&running.local.id)
        {
            info!("this node was removed from the cluster's configuration: you can switch it off");
            return Ok(());
        }
        self.check_config(agreed.text.clone()).await?;
        self.replace_file(&agreed.text, &own_text).await?;
        if agreed.previous_text.is_none() {
            info!("applied the configuration that the nodes agreed on while this node was away");
        }
        Ok(())
    }

    /// Writes a new text to this node's file and applies it. If that fails, restores the old text.
    pub(super) async fn replace_file(&self, new: &str, old: &str) -> Result<(), ReloadError> {
        let _lock = self.file_lock.lock().await;
        self.write_file(new).await?;
        let applied = self.reload(None).await;
        if applied.is_err() {
            self.write_file(old).await?;
        }
        applied.map(drop)
    }

    async fn write_file(&self, text: &str) -> Result<(), ReloadError> {
        let (path, text) = (self.config.file.clone(), text.to_owned());
        Ok(runtime::run_blocking(move || config::write_file(&path, &text)).await??)
    }

    /// Keeps the new configuration if this node reaches a majority some time after the change.
    /// Otherwise returns to the previous one, if it is still on trial.
    async fn end_own_trial(&self, config: &SharedConfig) {
        if self.adopted.borrow().as_ref().is_some_and(|adopted| adopted.result.is_err()) {
            return;
        }
        let result = match &config.previous_text {
            Some(previous_text) if !crate::snapshot::has_majority(&self.node) => {
                let why = format!(
                    "this node couldn't reach a majority for {} s after the change, so it returned \
                     to the previous configuration",
                    CONFIG_TRIAL_DURATION.as_secs()
                );
                warn!("{why}");
                match self.return_to_previous(previous_text, &config.text).await {
                    Ok(()) => Err(Objection(why)),
                    Err(e) => Err(Objection(format!(
                        "this node can't reach a majority, and can't return to the previous \
                         configuration: {e}"
                    ))),
                }
            }
            _ => Ok(()),
        };
        let adopted = self.adopted.borrow().clone();
        if let Some(adopted) = adopted {
            self.set_adopted(AdoptedConfig { result, is_on_trial: false, ..adopted });
        }
    }

    /// If somebody has edited the file during the trial, keeps a copy of it.
    async fn return_to_previous(&self, previous: &str, on_trial: &str) -> Result<(), ReloadError> {
        let own_text = self.read_own_text().await.unwrap_or_else(|_| on_trial.to_owned());
        if own_text != on_trial && own_text != previous {
            let (copy, text) = (self.config.file.with_extension("edited"), own_text.clone());
            warn!("the file was edited meanwhile. That text goes to {}", copy.display());
            let save = move || {
                file::replace_private_file(&copy, text.as_bytes())
                    .map_err(|e| OsError::for_file("write", &copy, e))
            };
            runtime::run_blocking(save).await??;
        }
        self.replace_file(previous, &own_text).await
    }

    /// While this node is the raft leader, ends the trials of new configurations.
    pub(super) async fn end_trials(self: Rc<Self>) {
        let Some(Cluster { consensus, .. }) = self.node.cluster().map(Rc::as_ref) else { return };
        let mut trial: Option<(EntryId, Instant)> = None;
        loop {
            let on_trial = consensus
                .state()
                .config
                .as_ref()
                .filter(|config| config.previous_text.is_some())
                .map(|config| config.id.clone());
            let Some(id) = on_trial.filter(|_| consensus.raft_status().leading_term() > 0) else {
                trial = None;
                self.node.next_change().await;
                continue;
            };
            let started = match trial {
                Some((current, started)) if current == id => started,
                _ => now(),
            };
            trial = Some((id.clone(), started));
            let results = self.request_trial_results(&id).await;
            let failed = match judge_trial(&results, now() - started) {
                TrialState::Running => None,
                TrialState::Passed => Some(None),
                TrialState::Failed(why) => Some(Some(why)),
            };
            if let Some(failed) = failed {
                // If this fails, the next round tries again.
                let _ = consensus.write_command(ClusterCommand::EndTrial { id, failed }).await;
            }
            runtime::sleep(TRIAL_CHECK_INTERVAL).await;
        }
    }

    /// Asks all members that stay in the cluster whether they use the new configuration. The result
    /// is `None` for a member that doesn't respond or is still applying it.
    async fn request_trial_results(&self, id: &EntryId) -> BTreeMap<String, Option<ApplyResult>> {
        let Some(Cluster { consensus, network, .. }) = self.node.cluster().map(Rc::as_ref) else {
            return BTreeMap::new();
        };
        let me = self.config.local.id.clone();
        let mut results = BTreeMap::new();
        results.insert(me.clone(), self.has_adopted(id));
        let running = self.running.borrow().clone();
        let is_configured = |id: &str| settings::all_nodes(&running).any(|node| node.id == id);
        let answers: Vec<_> = consensus
            .members()
            .voters()
            .into_iter()
            .filter(|member| member.as_str() != me && is_configured(member.as_str()))
            .map(|member| {
                let request = ConsensusRequest::HasAdoptedConfig(id.clone());
                (network.send_request(&member, request, TRIAL_CHECK_INTERVAL * 4), member)
            })
            .collect();
        for (answer, member) in answers {
            let result = match answer.await {
                Ok(ConsensusResponse::ConfigAdopted(result)) => result,
                _ => None,
            };
            results.insert(member.to_string(), result);
        }
        results
    }
}

#[derive(Debug, PartialEq)]
enum TrialState {
    Running,
    /// The nodes keep the new configuration.
    Passed,
    /// All nodes return to the previous configuration.
    Failed(String),
}

fn judge_trial(results: &BTreeMap<String, Option<ApplyResult>>, age: Duration) -> TrialState {
    for (id, result) in results {
        if let Some(Err(why)) = result {
            return TrialState::Failed(format!("{id}: {why}"));
        }
    }
    let (all, users) = (results.len(), results.values().filter(|result| result.is_some()).count());
    if users == all || users * 2 > all && age >= ABSENT_AFTER {
        TrialState::Passed
    } else if age >= CONFIG_TRIAL_DURATION {
        TrialState::Failed(format!(
            "after {} s, only {users} of {all} nodes use the new configuration",
            CONFIG_TRIAL_DURATION.as_secs()
        ))
    } else {
        TrialState::Running
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_trial_ends_when_most_nodes_use_the_configuration_or_one_can_not() {
        let (uses, waits) = (Some(Ok(())), None);
        let fails = Some(Err(Objection("no such interface".into())));
        let failed = |why: &str| TrialState::Failed(why.to_owned());
        let too_few = failed("after 30 s, only 1 of 3 nodes use the new configuration");
        for (a, b, c, secs, expected) in [
            (&uses, &uses, &uses, 0, TrialState::Passed),
            (&uses, &uses, &waits, 1, TrialState::Running),
            (&uses, &uses, &waits, 3, TrialState::Passed),
            (&uses, &waits, &waits, 3, TrialState::Running),
            (&uses, &waits, &waits, 30, too_few),
            (&uses, &fails, &waits, 0, failed("b: no such interface")),
        ] {
            let results = [("a", a), ("b", b), ("c", c)]
                .map(|(id, result)| (id.to_owned(), result.clone()))
                .into();
            let state = judge_trial(&results, Duration::from_secs(secs));
            assert_eq!(state, expected, "{a:?} {b:?} {c:?} {secs}");
        }
    }
}
