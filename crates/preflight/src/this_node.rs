//! Finds out which node of a file this machine is.

use crate::privileges::{UntrustedFile, check_file_owner};
use kube_vip_config::{
    CheckedFile, Config, ConfigError, ConfigOverrides, ResolvedConfig, check_file,
};
use kube_vip_sys::{directories, host, pod};
use std::path::Path;

/// Returns the overrides that come from the surroundings of this process, without command-line
/// flags.
pub fn environment() -> ConfigOverrides {
    ConfigOverrides {
        is_pod: pod::is_pod(),
        node_name: Some(host::node_name()),
        ..ConfigOverrides::default()
    }
}

/// Reads and checks the file at `path`, and finds out which of its nodes this machine is.
///
/// # Errors
/// All problems of the file, or that none or several of its nodes are this machine.
pub fn load(path: &Path, overrides: &ConfigOverrides) -> Result<ResolvedConfig, ConfigError> {
    resolve_here(&check_file(path, overrides)?)
}

/// Like [`load`], for a file that kube-vip acts on.
///
/// # Errors
/// Also if somebody who isn't trusted can change the file.
pub fn load_trusted<E: From<UntrustedFile> + From<ConfigError>>(
    path: &Path,
    overrides: &ConfigOverrides,
) -> Result<ResolvedConfig, E> {
    check_file_owner(path)?;
    Ok(load(path, overrides)?)
}

/// Returns the configuration of this machine.
///
/// # Errors
/// None or several of the file's nodes are this machine.
pub fn resolve_here(file: &CheckedFile) -> Result<ResolvedConfig, ConfigError> {
    let mut resolved =
        file.resolve(&host::list_addresses(), directories::state_directory().as_deref())?;
    if resolved.config.witness {
        use_home_directory(&mut resolved.config, file);
    }
    Ok(resolved)
}

/// Moves a witness's control socket and default state directory into the user's home directory, if
/// the user can't write to the usual places. This lets any user run a witness.
fn use_home_directory(config: &mut Config, file: &CheckedFile) {
    let Some(home) = directories::user_state_directory() else { return };
    let directory = home.join(config.local.id.as_str());

    if !directories::can_write(&config.control_socket) {
        config.control_socket = directory.join("control.sock");
    }
    if !file.has_state_dir() && !directories::can_write(&config.state_dir) {
        config.state_dir = directory;
    }
}

/// Returns true if this machine has run as one of the listed nodes before, but has none of their
/// addresses now. Usually DHCP hasn't answered yet.
pub fn awaits_node_address(file: &CheckedFile) -> bool {
    let own_addresses = host::list_addresses();
    let listed = file.node_addresses();
    if listed.iter().any(|address| address.is_loopback() || own_addresses.contains(address)) {
        return false;
    }

    let state_directory = directories::state_directory();
    // Assume each listed address in turn. If the state directory of that node exists here, this
    // machine has run as that node.
    listed.into_iter().any(|address| {
        let resolved = file.resolve(&[address], state_directory.as_deref());
        resolved.is_ok_and(|resolved| resolved.config.state_dir.is_dir())
    })
}
