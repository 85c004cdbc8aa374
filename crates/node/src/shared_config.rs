//! `kube-vip reload` on any node applies that node's configuration file on all nodes.
//!
//! ```text
//! reload ─▶ can each node use it? ─▶ log: ChangeConfig ─▶ each node stores and applies it
//!                                    log: EndTrial ◀─ leader: does a majority use it? ◀─┘
//! ```
//!
//! This file has the part up to the log entry. The rest is in [`super::config_trial`].

use super::config_trial::AdoptedConfig;
use super::daemon::Daemon;

use super::settings;
use kube_vip_cluster::consensus::cluster_state::{MAX_CONFIG_BYTES, SharedConfig};
use kube_vip_cluster::consensus::{
    ClusterCommand, ConfigChange, Consensus, ConsensusRequest, ConsensusResponse,
    ConsensusTransport,
};
use kube_vip_cluster::peers::authentication;
use kube_vip_common::secret::{self, ClusterSecret};
use kube_vip_common::text::join_all;
use kube_vip_config::preflight;
use kube_vip_config::{self as config, ClusterNode, Config, NodeChange, ResolvedConfig, diff};
use kube_vip_holds::{EntryId, NodeId};
use kube_vip_status::explanation;
use kube_vip_sys::file;
use kube_vip_sys::runtime::{self, now};
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

/// How long a node may take to check a configuration.
const CONFIG_CHECK_TIMEOUT: Duration = Duration::from_secs(4);
/// How long `status` waits for this node's file.
const CONFIG_READ_TIMEOUT: Duration = Duration::from_millis(300);
/// How often to check whether the trial of a new configuration has ended.
const TRIAL_POLL_INTERVAL: Duration = Duration::from_millis(50);

impl Daemon {
    /// Applies this node's file on all nodes, or only here if the file is for this node only. With
    /// `checked_fingerprint`, the text must be the same that the command has checked.
    ///
    /// # Errors
    /// Why nothing has changed, and what to do.
    pub(super) async fn reload_all(
        &self,
        checked_fingerprint: Option<u64>,
    ) -> Result<String, String> {
        let Some(consensus) = self.consensus_if_shared() else {
            return self.reload(checked_fingerprint).await;
        };
        let failed = |why: String| format!("nothing has changed: {why}");
        let running = self.running.borrow().clone();
        let file = running.file.display();
        let (new, _) = self.read_file(checked_fingerprint).await.map_err(failed)?;
        let previous_text = match &consensus.state().config {
            Some(agreed) => agreed.text.clone(),
            None => running.text.to_string(),
        };
        if *previous_text == *new.text && new.secrets == running.secrets {
            // The other nodes have this text already, or get it from the log.
            return self.reload(checked_fingerprint).await;
        }
        if new.text.len() > MAX_CONFIG_BYTES {
            return Err(failed(format!("{file} is longer than {} KiB", MAX_CONFIG_BYTES >> 10)));
        }
        let changes = diff::list_changes(&running, &new).map_err(|why| {
            failed(format!(
                "{why}. Alternatively, copy the file to each node and restart the nodes one by one"
            ))
        })?;
        let nodes = |config| settings::all_nodes(config).cloned().collect::<Vec<ClusterNode>>();
        if let Some(change) = NodeChange::find_change(&nodes(&running), &nodes(&new))
            .map_err(|e| failed(e.to_string()))?
        {
            self.check_node_change(&change).await.map_err(failed)?;
        }
        let (absent, with_own_file) = self.check_on_all_nodes(&new).await.map_err(failed)?;
        let is_edited = *previous_text != *new.text;
        let change = ConfigChange { text: new.text.to_string(), previous_text };
        let id = consensus
            .write_with_retry(ClusterCommand::ChangeConfig(change))
            .await
            .map_err(|e| failed(e.to_string()))?;
        if let Err(why) = self.wait_for_trial_end(consensus, &id).await {
            if !is_edited {
                return Err(failed(why));
            }
            // By now, this node's file has the previous text again.
            let rejected = running.file.with_extension("rejected");
            let (path, text) = (rejected.clone(), new.text.clone());
            let saved =
                runtime::run_blocking(move || file::replace_file(&path, text.as_bytes())).await;
            let hint = match saved {
                Ok(Ok(())) => format!("\nYour changes are in {}", rejected.display()),
                _ => String::new(),
            };
            return Err(failed(format!("{why}{hint}")));
        }
        let updated = &(&common_node_names(&running, &new) - &absent) - &with_own_file;
        let mut others = String::new();
        for id in absent {
            others += &format!("; {id} gets it when it is connected");
        }
        for id in with_own_file {
            others += &format!("; {id} has a file of its own (`localPeer`): change it there");
        }
        let changes = if changes.is_empty() { "no key has changed" } else { &changes };
        Ok(format!("{file} was applied on {}{others}: {changes}", join_all(&updated)))
    }

    /// Replaces this node's file with the configuration that the nodes agreed on.
    ///
    /// # Errors
    /// Why nothing has changed.
    pub(super) async fn discard_own_changes(&self) -> Result<String, String> {
        let file = self.config.file.display();
        let agreed =
            self.consensus_if_shared().and_then(|consensus| consensus.state().config.clone());
        let Some(agreed) = agreed else {
            return Err(format!(
                "the nodes haven't agreed on a configuration yet: run `sudo kube-vip reload` to \
                 apply {file} on all of them"
            ));
        };
        let own_text = self.read_own_text().await.unwrap_or_default();
        self.replace_file(&agreed.text, &own_text).await?;
        self.set_adopted(AdoptedConfig {
            id: agreed.id.clone(),
            result: Ok(()),
            tried_at: now(),
            is_on_trial: false,
        });
        self.file_from.replace(Some(agreed));
        Ok(format!("{file} has the configuration that the nodes agreed on"))
    }

    /// Returns the log if all nodes share one file. Files of the Go program are different on each node, because
    /// they name it in `localPeer`.
    pub(super) fn consensus_if_shared(&self) -> Option<&Consensus> {
        self.node
            .cluster()
            .map(|cluster| &cluster.consensus)
            .filter(|_| self.running.borrow().is_shared)
    }

    pub(super) async fn read_own_text(&self) -> Result<String, String> {
        let path = self.config.file.clone();
        runtime::run_blocking(move || {
            std::fs::read_to_string(&path)
                .map_err(|e| format!("can't read {}: {e}", path.display()))
        })
        .await
        .map_err(|e| e.to_string())?
    }

    /// Asks all nodes that are in both configurations whether they can use the new one. Returns the
    /// nodes that don't respond, and those that have a file of their own.
    ///
    /// # Errors
    /// Why a node can't use the configuration.
    async fn check_on_all_nodes(
        &self,
        new: &Config,
    ) -> Result<(BTreeSet<String>, BTreeSet<String>), String> {
        let network = self.node.network.get().ok_or("this node is starting")?;
        let running = self.running.borrow().clone();
        let nonce = secret::random_bytes().map_err(|e| format!("can't get random numbers: {e}"))?;
        let request = ConsensusRequest::CheckConfig {
            text: new.text.to_string(),
            nonce,
            secrets: authentication::offer_secrets(&new.secrets, &nonce, &nonce),
        };
        let answers: Vec<_> = common_node_names(&running, new)
            .into_iter()
            .filter(|id| *id != running.local.id)
            .filter_map(|id| NodeId::new(&id).ok())
            .map(|id| (network.send_request(&id, request.clone(), CONFIG_CHECK_TIMEOUT), id))
            .collect();
        let (mut absent, mut with_own_file) = (BTreeSet::new(), BTreeSet::new());
        let mut problems = Vec::new();
        for (answer, id) in answers {
            match answer.await {
                Ok(ConsensusResponse::Done) => {}
                Ok(ConsensusResponse::KeepsOwnConfig) => _ = with_own_file.insert(id.to_string()),
                Ok(ConsensusResponse::Refused(why)) => problems.push(format!("{id}: {why}")),
                _ => _ = absent.insert(id.to_string()),
            }
        }
        if problems.is_empty() { Ok((absent, with_own_file)) } else { Err(problems.join("\n")) }
    }

    /// Waits until the nodes keep the new configuration.
    ///
    /// # Errors
    /// Why they return to the previous one.
    async fn wait_for_trial_end(&self, consensus: &Consensus, id: &EntryId) -> Result<(), String> {
        loop {
            match &consensus.state().config {
                Some(SharedConfig { last_failed: Some((failed, why)), .. }) if failed == id => {
                    return Err(why.clone());
                }
                Some(config) if config.id > *id => return Ok(()),
                Some(config) if config.id == *id && config.previous_text.is_none() => {
                    return Ok(());
                }
                _ => {} // the trial continues, or this node hasn't received the entry yet
            }
            // Needed if there is no leader that could end the trial.
            if let Some(AdoptedConfig { id: adopted, result: Err(why), .. }) =
                &*self.adopted.borrow()
                && adopted == id
            {
                return Err(why.clone());
            }
            runtime::sleep(TRIAL_POLL_INTERVAL).await;
        }
    }

    /// Checks whether this node can use a configuration.
    pub(super) async fn check_config(&self, text: String) -> Result<Config, String> {
        let running = (**self.running.borrow()).clone();
        runtime::run_blocking(move || check_config_text(&running, &text))
            .await
            .map_err(|e| e.to_string())?
    }

    /// Starts to follow the configuration in the log, and to answer the peers' requests about it.
    pub(super) fn share_config(self: &Rc<Self>) {
        let Some(cluster) = self.node.cluster() else { return };
        let daemon = Rc::downgrade(self);
        let answer_request = Box::new(move |request| {
            let daemon = daemon.upgrade();
            Box::pin(async move {
                match daemon {
                    Some(daemon) => daemon.answer_about_config(request).await,
                    None => ConsensusResponse::Refused("it has stopped".to_owned()),
                }
            }) as runtime::LocalFuture<_>
        });
        let _ = cluster.config_handler.set(answer_request); // this is called once
        runtime::spawn(self.clone().follow_config());
        runtime::spawn(self.clone().end_trials());
    }

    async fn answer_about_config(&self, request: ConsensusRequest) -> ConsensusResponse {
        let answer = match request {
            ConsensusRequest::CheckConfig { .. } if !self.running.borrow().is_shared => {
                Ok(ConsensusResponse::KeepsOwnConfig)
            }
            ConsensusRequest::CheckConfig { text, nonce, secrets } => {
                self.check_config(text).await.and_then(|config| {
                    check_common_secret(&config.secrets, &nonce, &secrets)?;
                    Ok(ConsensusResponse::Done)
                })
            }
            ConsensusRequest::HasAdoptedConfig(id) => {
                Ok(ConsensusResponse::ConfigAdopted(self.has_adopted(&id)))
            }
            _ => Err("unexpected request".to_owned()),
        };
        answer.unwrap_or_else(ConsensusResponse::Refused)
    }

    /// For `status`: returns what to do if this node's file has changes that aren't applied.
    pub(super) async fn unused_changes(&self) -> Option<String> {
        let running = self.running.borrow().clone();
        if let Some(problem) = &running.file_problem {
            return Some(explanation::describe_last_config(problem));
        }
        let text = runtime::timeout(CONFIG_READ_TIMEOUT, self.read_own_text()).await.ok()?.ok()?;
        let where_applied = if self.consensus_if_shared().is_some() { " on all nodes" } else { "" };
        (*text != *running.text).then(|| {
            format!(
                "{} has changes that aren't applied yet: run `sudo kube-vip reload` to apply \
                 them{where_applied}",
                running.file.display()
            )
        })
    }
}

/// Checks whether this node can use a configuration that another node wants to apply on all nodes.
fn check_config_text(running: &Config, text: &str) -> Result<Config, String> {
    let path = &running.file;
    let resolved = config::check_text(path, text, &running.overrides)
        .and_then(|draft| draft.resolve_here())
        .and_then(|resolved| preflight::check_machine(resolved, Some(running)))
        .map_err(|problems| problems.to_string())?;
    let ResolvedConfig { config, .. } = resolved;
    diff::list_changes(running, &config).map_err(|e| e.to_string())?;
    let own_text =
        std::fs::read_to_string(path).map_err(|e| format!("can't read {}: {e}", path.display()))?;
    if own_text == text {
        return Ok(config); // an administrator of this machine has copied it here
    }
    // A witness runs none of them, but later it may become another node.
    let list_programs = |text: &str| {
        let checked = config::check_text(path, text, &running.overrides);
        checked.map(|file| file.list_programs()).unwrap_or_default()
    };
    let known_programs = list_programs(&running.text);
    if let Some((command, _)) =
        list_programs(text).iter().find(|program| !known_programs.contains(program))
    {
        return Err(format!(
            "the file runs a program that the file on {id} doesn't contain (`{}`). A machine \
             accepts programs only from its own administrator: copy the file to {id}, then reload \
             again",
            command.join(" "),
            id = running.local.id
        ));
    }
    if own_text != *running.text {
        return Err(edited_file_error(running));
    }
    config::check_writable(path).map_err(|e| e.to_string())?;
    Ok(config)
}

/// Checks that this node and the sender of `offer` will have a common secret. Otherwise they
/// couldn't communicate any more.
fn check_common_secret(
    own: &[ClusterSecret],
    nonce: &[u8; 32],
    offer: &[u8],
) -> Result<(), String> {
    authentication::choose_secret(own, nonce, offer).map(drop).map_err(|_| {
        "it has a different secret: copy the secret file to all nodes before you reload \
         (`secretFile`, usually /etc/kube-vip/secret)"
            .to_owned()
    })
}

/// Returns the ids of the nodes that are in both configurations.
fn common_node_names(old: &Config, new: &Config) -> BTreeSet<String> {
    let ids = |config| -> BTreeSet<String> {
        settings::all_nodes(config).map(|node| node.id.clone()).collect()
    };
    &ids(old) & &ids(new)
}

/// Tells an administrator how to keep or discard an edit that would be lost otherwise.
pub(super) fn edited_file_error(running: &Config) -> String {
    let (file, id) = (running.file.display(), &running.local.id);
    format!(
        "{file} on {id} was edited and differs from the configuration that the nodes agreed on. On \
         {id}, run `sudo kube-vip reload` to apply it on all nodes, or `sudo kube-vip reload \
         --discard` to undo the edit"
    )
}
