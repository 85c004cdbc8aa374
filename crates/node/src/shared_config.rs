//! `kube-vip reload` on any node applies that node's configuration file on all nodes.
//!
//! ```text
//! reload ─▶ can each node use it? ─▶ log: ChangeConfig ─▶ each node stores and applies it
//!                                    log: EndTrial ◀─ leader: does a majority use it? ◀─┘
//! ```
//!
//! This file has the part up to the log entry. The rest is in [`super::config_trial`].

use super::commands::cluster_with_majority;
use super::config_trial::AdoptedConfig;
use super::daemon::Daemon;
use super::error::{CommandError, ReloadError};
use super::settings;
use kube_vip_cluster::consensus::cluster_state::{MAX_CONFIG_BYTES, SharedConfig};
use kube_vip_cluster::consensus::{
    ClusterCommand, ConfigChange, Consensus, ConsensusRequest, ConsensusResponse,
    ConsensusTransport, Objection,
};
use kube_vip_cluster::peers::{PeerNetwork, authentication};
use kube_vip_common::gather::Gather;
use kube_vip_common::os_error::OsError;
use kube_vip_common::secret;
use kube_vip_common::text::join_all;
use kube_vip_config::preflight;
use kube_vip_config::{self as config, ClusterNode, Config, NodeChange, diff};
use kube_vip_holds::{EntryId, NodeId};
use kube_vip_status::explanation;
use kube_vip_sys::file;
use kube_vip_sys::runtime::{self, now};
use std::collections::BTreeSet;
use std::path::Path;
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
    pub(super) async fn reload_all(
        &self,
        checked_fingerprint: Option<u64>,
    ) -> Result<String, CommandError> {
        let Some((consensus, network)) = self.consensus_if_shared().zip(self.node.network.get())
        else {
            return Ok(self.reload(checked_fingerprint).await?);
        };

        let running = self.running.borrow().clone();
        let file = running.file.display();
        let replaceable = self.replaceable_config();
        let new = self.read_file(checked_fingerprint).await?.config;
        if let Some(newest) = &consensus.state().config
            && *newest.text == *new.text
            && new.secrets == running.secrets
        {
            // The other nodes have this text already, or get it from the log. They may not keep it.
            if let Some(previous_text) = &newest.previous_text {
                self.wait_until_kept(consensus, &newest.id, &new.text, previous_text).await?;
            }
            if self.confirmed_config(consensus).await?.is_some_and(|agreed| agreed.id == newest.id)
            {
                return Ok(self.reload(checked_fingerprint).await?);
            }
        }
        if new.text.len() > MAX_CONFIG_BYTES {
            return Err(ReloadError::TooLong(running.file.clone()).into());
        }
        let changes = diff::list_changes(&running, &new).map_err(ReloadError::NeedsRestarts)?;
        let nodes = |config| settings::all_nodes(config).cloned().collect::<Vec<ClusterNode>>();
        let node_change =
            NodeChange::find_change(&nodes(&running), &nodes(&new)).map_err(ReloadError::from)?;
        if let Some(change) = &node_change {
            self.check_node_change(consensus, change).await.map_err(ReloadError::from)?;
        }
        cluster_with_majority(&self.node)?;
        let agreed = self.confirmed_config(consensus).await?;
        if let Some(SharedConfig { id, text, is_ordered: true, .. }) = &agreed
            && **text != *running.text
            && **text != *new.text
            && (node_change.is_some() || replaceable.as_ref() != Some(id))
        {
            return Err(ReloadError::Behind(running.file.clone()).into());
        }
        let (absent, with_own_file) = self.check_on_all_nodes(network, &new).await?;
        let previous_text = agreed.as_ref().map_or(&*running.text, |agreed| &agreed.text);
        let change =
            ConfigChange { text: new.text.to_string(), previous_text: previous_text.to_owned() };
        let id = consensus.write_with_retry(ClusterCommand::ChangeConfig(change)).await?;
        self.wait_until_kept(consensus, &id, &new.text, previous_text).await?;
        let updated = &(&common_node_names(&running, &new) - &absent) - &with_own_file;
        let mut others = String::new();
        for id in absent {
            others += &format!("; {id} gets it when it is connected");
        }
        for id in with_own_file {
            others += &format!("; {id} has a file of its own: change it there");
        }
        let changes = if changes.is_empty() { "no key has changed" } else { &changes };
        Ok(format!("{file} was applied on {}{others}: {changes}", join_all(&updated)))
    }

    /// Returns the newest configuration of the cluster. This node's own log may lack it so far.
    async fn confirmed_config(
        &self,
        consensus: &Consensus,
    ) -> Result<Option<SharedConfig>, CommandError> {
        match consensus.confirmed_state().await {
            Ok(state) => Ok(state.config.clone()),
            Err(why) => Err(cluster_with_majority(&self.node).err().unwrap_or(why.into())),
        }
    }

    /// Returns the configuration that this node's file may replace: the node has applied it, or
    /// `status` says that an edit stands against it.
    fn replaceable_config(&self) -> Option<EntryId> {
        let edited = edited_file_error(&self.running.borrow()).to_string();
        let AdoptedConfig { id, result, .. } = self.adopted.borrow().clone()?;
        result.err().is_none_or(|Objection(why)| why == edited).then_some(id)
    }

    /// Replaces this node's file with the configuration that the nodes agreed on. That needs no
    /// majority, because the edit may be what cuts this node off. A newer one follows from the log.
    pub(super) async fn discard_own_changes(&self) -> Result<String, ReloadError> {
        let file = self.config.file.display();
        let agreed =
            self.consensus_if_shared().and_then(|consensus| consensus.state().config.clone());
        let agreed = agreed.ok_or_else(|| ReloadError::NothingAgreed(self.config.file.clone()))?;
        let own_text = self.read_own_text().await.unwrap_or_default();
        self.replace_file(&agreed.text, &own_text).await?;
        self.set_adopted(AdoptedConfig {
            id: agreed.id.clone(),
            result: Ok(()),
            tried_at: now(),
            is_on_trial: false,
        });
        Ok(format!("{file} has the configuration that the nodes agreed on"))
    }

    /// Returns the log if all nodes share one file. Files of the Go program are different on each node, because
    /// they say which node this is.
    pub(super) fn consensus_if_shared(&self) -> Option<&Consensus> {
        self.node
            .cluster()
            .map(|cluster| &cluster.consensus)
            .filter(|_| self.running.borrow().is_shared)
    }

    pub(super) async fn read_own_text(&self) -> Result<String, ReloadError> {
        let path = self.config.file.clone();
        Ok(runtime::run_blocking(move || read_text(&path)).await??)
    }

    /// Asks all nodes that are in both configurations whether they can use the new one. Returns the
    /// nodes that don't respond, and those that have a file of their own.
    async fn check_on_all_nodes(
        &self,
        network: &PeerNetwork,
        new: &Config,
    ) -> Result<(BTreeSet<String>, BTreeSet<String>), ReloadError> {
        let running = self.running.borrow().clone();
        let nonce = secret::random_bytes().map_err(|e| OsError::new("get random numbers", e))?;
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
        if problems.is_empty() {
            Ok((absent, with_own_file))
        } else {
            Err(ReloadError::Refused(problems.join("\n")))
        }
    }

    /// Waits until the nodes keep the text of a log entry.
    ///
    /// # Errors
    /// Why they don't. It then leaves this node's file too, so a copy is saved.
    async fn wait_until_kept(
        &self,
        consensus: &Consensus,
        id: &EntryId,
        text: &str,
        previous_text: &str,
    ) -> Result<(), ReloadError> {
        let Err(Objection(why)) = self.wait_for_trial_end(consensus, id).await else {
            return Ok(());
        };
        let is_edited = text != previous_text;
        let (path, text) = (self.config.file.with_extension("rejected"), text.to_owned());
        let save = move || file::replace_file(&path, text.as_bytes()).ok().map(|()| path);
        let copy = if is_edited { runtime::run_blocking(save).await.ok().flatten() } else { None };
        Err(ReloadError::FailedTrial { why, copy })
    }

    async fn wait_for_trial_end(
        &self,
        consensus: &Consensus,
        id: &EntryId,
    ) -> Result<(), Objection> {
        loop {
            match &consensus.state().config {
                Some(SharedConfig { last_failed: Some((failed, why)), .. }) if failed == id => {
                    return Err(Objection(why.clone()));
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
    pub(super) async fn check_config(&self, text: String) -> Result<Config, ReloadError> {
        let running = (**self.running.borrow()).clone();
        runtime::run_blocking(move || check_config_text(&running, &text)).await?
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
        match request {
            ConsensusRequest::CheckConfig { .. } if !self.running.borrow().is_shared => {
                ConsensusResponse::KeepsOwnConfig
            }
            ConsensusRequest::CheckConfig { text, nonce, secrets } => {
                // Without a common secret, the two nodes couldn't communicate any more.
                let checked = self.check_config(text).await.and_then(|config| {
                    let common = authentication::choose_secret(&config.secrets, &nonce, &secrets);
                    common.map_err(|_| ReloadError::OtherSecret)
                });
                checked.map_or_else(
                    |e| ConsensusResponse::Refused(e.to_string()),
                    |_| ConsensusResponse::Done,
                )
            }
            ConsensusRequest::HasAdoptedConfig(id) => {
                ConsensusResponse::ConfigAdopted(self.has_adopted(&id))
            }
            _ => ConsensusResponse::Refused("unexpected request".to_owned()),
        }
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
fn check_config_text(running: &Config, text: &str) -> Result<Config, ReloadError> {
    let path = &running.file;
    let resolved = config::check_text(path, text, &running.overrides)?.resolve_here()?;
    let config = preflight::check_machine(resolved, Some(running))?.config;
    diff::list_changes(running, &config)?;
    let own_text = read_text(path)?;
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
        let (id, command) = (running.local.id.clone(), command.join(" "));
        return Err(ReloadError::NewProgram { id, command });
    }
    if own_text != *running.text {
        return Err(edited_file_error(running));
    }
    config::check_writable(path)?;
    Ok(config)
}

fn read_text(path: &Path) -> Result<String, OsError> {
    std::fs::read_to_string(path).map_err(|e| OsError::for_file("read", path, e))
}

/// Returns the ids of the nodes that are in both configurations.
fn common_node_names(old: &Config, new: &Config) -> BTreeSet<String> {
    let ids = |config| -> BTreeSet<String> {
        settings::all_nodes(config).map(|node| node.id.clone()).gather()
    };
    &ids(old) & &ids(new)
}

pub(super) fn edited_file_error(running: &Config) -> ReloadError {
    ReloadError::Edited { file: running.file.clone(), id: running.local.id.clone() }
}
