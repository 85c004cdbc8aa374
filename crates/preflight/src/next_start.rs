//! Finds out whether a running node could start again with its files as they are now.

use crate::{Running, SecretPlace, StartPrivileges, check_file_owner, find_secrets, load};
use kube_vip_common::secret::{self, DEFAULT_SECRET_PATH, SecretError};
use kube_vip_config::Config;
use kube_vip_sys::capabilities::CapabilitySet;
use std::fs;
use std::io::ErrorKind;
use std::path::Path;

/// Returns true if `start` can read files that the daemon, which has given up its privileges, can't.
pub fn start_reads_more() -> bool {
    let StartPrivileges { capabilities, is_root, can_change_user } = StartPrivileges::get();
    let reading = CapabilitySet::DAC_OVERRIDE | CapabilitySet::DAC_READ_SEARCH;
    is_root || can_change_user || capabilities.is_some_and(|set| set.intersects(reading))
}

/// Returns the configuration file or the file of secrets if it would stop the next start. Blocks.
///
/// `had_file` is false if the daemon has never seen a configuration file, as with flags or a pipe.
pub fn find_file_that_blocks_start(running: Running<'_>, had_file: bool) -> Option<&Path> {
    let config = running.config;
    if had_file && is_config_unusable(config) {
        return Some(&config.file);
    }

    let secret_file = config.secret_file.as_deref();
    find_secrets(config, Some(running), SecretPlace::Readable).err()?;
    let is_forbidden = matches!(secret::read_secrets(secret_file), Err(SecretError::Forbidden(_)));
    if is_forbidden && start_reads_more() {
        return None;
    }
    Some(secret_file.unwrap_or(Path::new(DEFAULT_SECRET_PATH)))
}

fn is_config_unusable(running: &Config) -> bool {
    let file = &running.file;
    if check_file_owner(file).is_err() {
        return true;
    }

    // Reading a pipe would take its data away.
    if file.metadata().is_ok_and(|meta| !meta.is_file()) {
        return file.is_dir();
    }
    match fs::read(file) {
        Ok(text) => text != running.text.as_bytes() && load(file, &running.overrides).is_err(),
        Err(error) if error.kind() == ErrorKind::PermissionDenied => !start_reads_more(),
        Err(_) => true,
    }
}
