//! One change of this node's configuration, for `install`, `join` and `reload`: replaces the file, lets
//! the node apply it, judges the result, and goes back or says how to.

use super::staged::StagedFile;
use super::{OLD_CONFIG_PATH, outcome, start_command, wait};
use crate::cli::additions::warn_of_new_dead_backends;
use crate::cli::args::DEFAULT_CONFIG_PATH;
use crate::cli::control::{print_reloaded, refuse_new_names};
use crate::cli::{Failure, Outcome, ProgramExit, adapt_advice, advise, print};
use kube_vip_common::os_error::OsError;
use kube_vip_common::text::to_printable;
use kube_vip_config::{Config, ResolvedConfig, text_fingerprint};
use kube_vip_control::protocol::{ControlRequest, Reply};
use kube_vip_control::socket::{self, ControlError};
use kube_vip_preflight as preflight;
use kube_vip_status::NodeStatus;
use std::fs;
use std::io::ErrorKind;
use std::path::Path;

pub(super) struct ConfigChange<'a> {
    pub config: &'a Config,
    /// `None` if the node didn't run before the change.
    before: Option<NodeStatus>,
    /// If an earlier change has broken the node, the state before that one. It stays the way back.
    last_good: Option<NodeStatus>,
    /// The text that this change replaces, if it replaces one.
    old_text: Option<Vec<u8>>,
}

impl<'a> ConfigChange<'a> {
    /// Notes the state of the node, and changes nothing.
    pub(super) fn begin(config: &'a Config) -> Self {
        let before = socket::query_node_status(&config.control_socket).ok();
        let last_good = before.as_ref().and_then(|before| outcome::recall(before, config));
        Self { config, before, last_good, old_text: None }
    }

    /// Returns the copy of the old file and the new file, as far as they have to be written. `write`
    /// gives both the same owner and mode, so that moving the copy back works.
    pub(super) fn stage(
        &mut self,
        write: fn(&'static str, &[u8]) -> Result<StagedFile, OsError>,
    ) -> Result<Vec<StagedFile>, OsError> {
        let new_text = self.config.text.as_bytes();
        self.old_text = match fs::read(DEFAULT_CONFIG_PATH) {
            Ok(text) if text == new_text => return Ok(Vec::new()),
            Ok(text) => Some(text),
            Err(e) if e.kind() == ErrorKind::NotFound => None,
            Err(e) => return Err(OsError::for_file("read", DEFAULT_CONFIG_PATH.as_ref(), e)),
        };

        let keeps_copy = self.last_good.is_some() && Path::new(OLD_CONFIG_PATH).exists();
        let mut staged = Vec::new();
        if !keeps_copy && let Some(old_text) = &self.old_text {
            staged.push(write(OLD_CONFIG_PATH, old_text)?);
        }
        staged.push(write(DEFAULT_CONFIG_PATH, new_text)?);
        Ok(staged)
    }

    pub(super) fn replaces_file(&self) -> bool {
        self.old_text.is_some()
    }

    /// Returns false if the running node needs a restart to use the file, or doesn't answer.
    pub(super) fn can_reload(&self) -> bool {
        match socket::send_request(&self.config.control_socket, &ControlRequest::PlanReload) {
            Ok(Reply::NeedsRestart(keys)) => {
                print(&format!("A change of {} needs a restart.", to_printable(&keys)));
                false
            }
            // A restart must not force a change that the node refuses. `reload` will report the refusal.
            Ok(_) | Err(ControlError::Refused(_)) => true,
            Err(_) => false,
        }
    }

    /// Lets the running node apply the file, and returns its warnings. If the node refuses, the old file
    /// returns, so that no later restart forces the change.
    pub(super) fn reload(&self) -> Result<Vec<String>, Failure> {
        let Config { control_socket, text, .. } = self.config;
        let result = socket::send_reload(control_socket, Some(text_fingerprint(text)));
        if let (Err(ControlError::Refused(_)), Some(old_text)) = (&result, &self.old_text) {
            self.put_back(old_text)?;
        }
        let reloaded = result?;
        print_reloaded(&reloaded);
        Ok(reloaded.warnings)
    }

    fn put_back(&self, old_text: &[u8]) -> Result<(), OsError> {
        let staged = StagedFile::write_like_config(DEFAULT_CONFIG_PATH, old_text)?;
        if fs::read(DEFAULT_CONFIG_PATH).is_ok_and(|text| text != self.config.text.as_bytes()) {
            print(&format!("Kept {DEFAULT_CONFIG_PATH}, because it was edited meanwhile."));
            return Ok(());
        }

        print("Putting the previous configuration back.");
        staged.put_in_place()
    }

    /// Waits for the health checks. Returns the result of `report`, unless this node could serve before
    /// and can't now. Then it names the `way_back`.
    pub(super) fn judge(&self, way_back: &str, report: fn(&Path) -> Outcome) -> Outcome {
        let config = self.config;
        outcome::wait_for_checks(config);
        if let Some(before) = &self.before {
            warn_of_new_dead_backends(before, config);
        }

        let last_good = self.last_good.as_ref().or(self.before.as_ref());
        let fault = last_good.and_then(|last_good| outcome::find_new_fault(last_good, config));
        let (Some(last_good), Some(fault)) = (last_good, fault) else {
            outcome::forget(config);
            return report(&config.control_socket);
        };

        outcome::remember(last_good, config);
        // A node that doesn't answer offers no file anyway.
        let _ = socket::send_request(&config.control_socket, &ControlRequest::BlameFile);
        eprintln!(
            "kube-vip: this node could serve before, but now {}.\nDon't make this change on the other nodes. To go back, {}.",
            to_printable(&fault),
            adapt_advice(way_back)
        );
        Ok(ProgramExit::NoAnswer)
    }
}

/// `reload`: applies a file that was edited in place. Says what is left to do on other nodes.
pub(in crate::cli) fn reload_and_judge(config: &Config) -> Outcome {
    let change = ConfigChange::begin(config);
    for warning in change.reload()? {
        eprintln!("{warning}");
    }
    let old_vips = change.before.iter().flat_map(|before| &before.vips);
    if !config.vips.iter().all(|vip| old_vips.clone().any(|old| old.address == vip.address)) {
        wait::wait_for_holders(&config.control_socket);
    }

    let way_back = format!("undo the change in {}, and reload again", config.file.display());
    change.judge(&way_back, |socket| {
        match socket::send_request(socket, &ControlRequest::OutdatedPeers) {
            Ok(Reply::Done(advice)) if !advice.is_empty() => Ok(advise(&advice)),
            _ => Ok(ProgramExit::Success),
        }
    })
}

/// `join` without systemd: replaces the configuration, and reloads the node if it runs.
pub(in crate::cli) fn replace_config(resolved: ResolvedConfig) -> Outcome {
    refuse_new_names(&resolved.config)?;
    let runnable = preflight::check_machine(resolved, None)?;
    for warning in &runnable.warnings {
        eprintln!("{warning}");
    }

    let mut change = ConfigChange::begin(&runnable.config);
    for file in change.stage(StagedFile::write_like_config)? {
        file.put_in_place()?;
    }
    if change.before.is_none() {
        return Ok(print(&format!("Start kube-vip with: {}", start_command())));
    }
    if !change.can_reload() {
        return Ok(print("Restart kube-vip to apply the file."));
    }
    change.reload()?;
    wait::wait_for_holders(&runnable.config.control_socket);

    let way_back =
        format!("run `sudo cp {OLD_CONFIG_PATH} {DEFAULT_CONFIG_PATH} && sudo kube-vip reload`");
    change.judge(&way_back, wait::print_summary)
}
