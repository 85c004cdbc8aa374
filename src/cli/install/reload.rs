//! Makes the running node use another configuration, without a restart.

use super::staged::StagedFile;
use super::{OLD_CONFIG_PATH, has_broken_node, outcome, report_outcome, start_command, wait};
use crate::cli::args::DEFAULT_CONFIG_PATH;
use crate::cli::control::{refuse_new_names, send_reload};
use crate::cli::{Failure, Outcome, ProgramExit, print};
use kube_vip_common::text::to_printable;
use kube_vip_config::{self as config, Config, ResolvedConfig};
use kube_vip_control::protocol::{ControlRequest, Reply};
use kube_vip_control::socket::{self, ControlError};
use kube_vip_preflight as preflight;
use std::fs;

/// Reloads the running node with `config`, whose text has this `fingerprint`. Fails like [`super::install`]
/// if that has left the node unable to serve. Otherwise says what is left to do on other nodes.
pub(in crate::cli) fn reload_and_judge(config: &Config, fingerprint: u64) -> Outcome {
    let current = socket::query_node_status(&config.control_socket).ok();
    let last_good = current.as_ref().and_then(|current| outcome::recall(current, config));
    let before = last_good.or(current);

    let exit = send_reload(&config.control_socket, Some(fingerprint))?;
    let is_old =
        |address| before.iter().flat_map(|old| &old.vips).any(|old| old.address == address);
    if !config.vips.iter().all(|vip| is_old(vip.address)) {
        wait::wait_for_holders(&config.control_socket);
    }

    let way_back = format!("undo the change in {}, and reload again", config.file.display());
    if has_broken_node(before.as_ref(), config, &way_back) {
        return Ok(ProgramExit::NoAnswer);
    }

    let outdated = socket::send_request(&config.control_socket, &ControlRequest::OutdatedPeers);
    match outdated {
        Ok(Reply::Done(advice)) if !advice.is_empty() => Ok(print(&advice)),
        _ => Ok(exit),
    }
}

/// Without systemd: replaces the configuration, and reloads the node if it runs.
pub(in crate::cli) fn replace_config(resolved: ResolvedConfig) -> Outcome {
    let config = resolved.config.clone();
    refuse_new_names(&config)?;
    let before = socket::query_node_status(&config.control_socket).ok();
    for warning in preflight::check_machine(resolved, None)?.warnings {
        eprintln!("{warning}");
    }

    let old_text = fs::read(DEFAULT_CONFIG_PATH).ok().filter(|old| old != config.text.as_bytes());
    if let Some(old_text) = &old_text {
        StagedFile::write(OLD_CONFIG_PATH, old_text, 0o600)?.put_in_place()?;
        StagedFile::write_like_old(DEFAULT_CONFIG_PATH, config.text.as_bytes())?.put_in_place()?;
    }

    if before.is_none() {
        return Ok(print(&format!("Start kube-vip with: {}", start_command())));
    }
    if !can_reload(&config) {
        return Ok(print("Restart kube-vip to apply the file."));
    }
    reload(&config, old_text.as_deref())?;

    let way_back =
        format!("run `sudo cp {OLD_CONFIG_PATH} {DEFAULT_CONFIG_PATH} && sudo kube-vip reload`");
    report_outcome(before.as_ref(), &config, &way_back)
}

/// Returns false if the running node needs a restart to use the configuration, or doesn't answer.
pub(super) fn can_reload(config: &Config) -> bool {
    match socket::send_request(&config.control_socket, &ControlRequest::PlanReload) {
        Ok(Reply::NeedsRestart(keys)) => {
            print(&format!("A change of {} needs a restart.", to_printable(&keys)));
            false
        }
        Ok(_) => true,
        // A restart must not force a change that the node refuses. `reload` will report the refusal.
        Err(ControlError::Refused(_)) => true,
        Err(_) => false,
    }
}

/// Tells the running node to read the new configuration file. If the node refuses the change as
/// harmful, the file gets its `old_text` back, so that no later restart forces the change.
pub(super) fn reload(config: &Config, old_text: Option<&[u8]>) -> Result<(), Failure> {
    let fingerprint = config::text_fingerprint(&config.text);
    let result = socket::send_reload(&config.control_socket, Some(fingerprint));

    if let Err(ControlError::Refused(_)) = &result
        && let Some(old_text) = old_text
    {
        print("Putting the previous configuration back.");
        StagedFile::write_like_old(DEFAULT_CONFIG_PATH, old_text)?.put_in_place()?;
    }
    // The checks have printed the warnings already.
    print(&result?.summary);
    Ok(())
}
