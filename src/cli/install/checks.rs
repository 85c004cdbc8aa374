//! Whether the unit would start with this binary and a configuration. Changes nothing.
//!
//! Root runs these checks, but the unit has another user, and a sandbox.

use super::{BINARY, UNIT_USER, find_secret_place, has_unit_user, is_this_binary, systemd, units};
use crate::cli::additions::find_added_problem;
use crate::cli::args::DEFAULT_CONFIG_PATH;
use crate::cli::check::{check_no_foreign_vip, check_port_and_state};
use crate::cli::files::list_directory;
use crate::cli::{ExitError, Failure, ProgramExit};
use kube_vip_common::secret::{self, ClusterSecret, DEFAULT_SECRET_PATH};
use kube_vip_config::{CheckedFile, Config, STATE_FILES, STATE_ROOT};
use kube_vip_control::socket;
use kube_vip_node::error::ReloadError;
use kube_vip_node::node_change;
use kube_vip_preflight::{self as preflight, Runnable, UntrustedFile};
use kube_vip_sys::capabilities;
use kube_vip_sys::writers::{find_open_place, quote_path};
use nix::libc::{S_IXGRP, S_IXOTH};
use std::os::unix::fs::MetadataExt;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;

/// What `ProtectHome` and `PrivateTmp` hide from the unit.
const HIDDEN_DIRECTORIES: [&str; 5] = ["/home", "/root", "/run/user", "/tmp", "/var/tmp"];

/// Checks that the systemd unit will run this binary after `install`. A unit that comes from a
/// package or was edited may name another binary, and `install` doesn't replace such a unit.
pub(super) fn check_unit() -> Result<(), Failure> {
    if systemd::property("LoadState") == "masked" {
        return Err("kube-vip.service is masked. Run `sudo systemctl unmask kube-vip` first".into());
    }

    // The property looks like `{ path=/usr/bin/kube-vip ; argv[]=/usr/bin/kube-vip start … }`.
    let command = systemd::property("ExecStart");
    let Some(program) = command.split(' ').find_map(|word| word.strip_prefix("path=")) else {
        return Ok(());
    };
    if is_this_binary(program) {
        return Ok(());
    }

    if systemd::has_package() {
        return Err(format!(
            "a package has installed another kube-vip. Use its {program}, upgrade the package, or remove it first with `sudo apt remove kube-vip`"
        )
        .into());
    }
    if !command.contains(BINARY) {
        return Err(format!(
            "the service was edited to run {program}. Write {BINARY} in its ExecStart; `systemctl cat kube-vip` shows where"
        )
        .into());
    }
    Ok(())
}

/// Checks that the systemd unit could start with `file`. Returns the configuration of this node,
/// and prints its warnings.
pub(super) fn check_would_start(file: &CheckedFile) -> Result<Config, Failure> {
    let mut resolved = preflight::resolve_here(file)?;
    if !systemd::is_running() && socket::check_not_running(&resolved.config.control_socket).is_err()
    {
        return Err("kube-vip runs on this machine, but not as the service. Stop it first".into());
    }

    // The limits of the unit's user and sandbox are only checked if the unit is unchanged, because
    // an administrator's changes may have lifted them.
    let has_usual_unit = !units::is_customized();
    if has_usual_unit {
        check_keys(&resolved.config)?;
    }

    assume_unit_user(&mut resolved.config);
    let secret_place = find_secret_place(&resolved.config);
    let Runnable { config, secrets, warnings } =
        preflight::check_machine_for_unit(resolved, secret_place)?;
    check_no_foreign_vip(&config)?;

    for file in [Path::new(DEFAULT_CONFIG_PATH)].into_iter().chain(secret_file(&config)) {
        // Unlike `check_file_owner`, the unit doesn't trust the user who has typed `sudo`.
        if let Some(place) = find_open_place(file, None) {
            return Err(UntrustedFile::Open(place).into());
        }
        if has_usual_unit {
            check_reachable(file, &config)?;
        }
    }

    // A running service has the port, even if the new file gives the node another socket.
    if !systemd::is_running() {
        check_port_and_state(&config)?;
        check_not_renamed(&config)?;
    }
    if units::needs_root(&config) {
        check_binary_directory()?;
    }
    if has_usual_unit && !units::lifts_sandbox(&config) {
        check_programs_visible(&config)?;
    }
    check_node_allows(&config, &secrets)?;

    for warning in warnings {
        eprintln!("{warning}");
    }
    Ok(config)
}

/// Refuses what the running node would refuse. It isn't asked if it restarts for a new binary or
/// unit, and might not understand the new file anyway.
fn check_node_allows(config: &Config, secrets: &[ClusterSecret]) -> Result<(), Failure> {
    let Ok(status) = socket::query_node_status(&config.control_socket) else { return Ok(()) };
    if let Some(problem) = find_added_problem(config, &status) {
        return refuse(format!("{}: {problem}", config.file.display()));
    }

    let Some(facts) = &status.machine.facts else { return Ok(()) };
    node_change::check_node_change(&status, &facts.files.settings, config)?;

    // Some node has to be the first to use a secret.
    let is_same = facts.files.secrets_fingerprint == Some(secret::fingerprint(secrets));
    let replaces_secrets = facts.files.has_secret() && !secrets.is_empty() && !is_same;
    if replaces_secrets && node_change::would_cut_off(&status, secrets) {
        return Err(ReloadError::OtherSecret.into());
    }
    Ok(())
}

/// Refuses to start a node under a new name. Its partner would take that for its own removal.
fn check_not_renamed(config: &Config) -> Result<(), Failure> {
    let has_state = |directory: &Path| STATE_FILES.iter().any(|name| directory.join(name).exists());
    let is_new_member = !config.remotes.is_empty() && !has_state(&config.state_dir);
    if !is_new_member || !config.state_dir.starts_with(STATE_ROOT) {
        return Ok(());
    }

    let Some(old) = list_directory(STATE_ROOT).find(|directory| has_state(directory)) else {
        return Ok(());
    };
    refuse(format!(
        "the file calls this machine {}, but it has run under another name: see {}. To rename nodes, first stop kube-vip on all of them. Then, or if the old node was removed from its cluster, run `sudo rm -r {STATE_ROOT}` here",
        config.local.id,
        quote_path(&old)
    ))
}

/// Sets `config.user` to the user who runs the daemon under systemd, so that later checks apply to
/// that user. If `install` has yet to create the user, a number stands in.
pub(in crate::cli) fn assume_unit_user(config: &mut Config) {
    if !capabilities::can_change_user() {
        return;
    }

    if config.user.is_none() && !units::needs_root(config) {
        let user =
            if units::is_customized() { systemd::property("User") } else { UNIT_USER.to_owned() };
        if !user.is_empty() {
            config.user = Some(user);
        }
    }

    if config.user.as_deref() == Some(UNIT_USER) && !has_unit_user() {
        config.user = Some(preflight::FUTURE_UNIT_USER.to_owned());
    }
}

/// Checks that the unit's user can read the configuration and the secret as they are now. `install`
/// needs no such check, because it shares both files with that user.
pub(in crate::cli) fn check_unit_can_read(config: &Config) -> Result<(), Failure> {
    let Ok((uid, gid)) = capabilities::find_user(UNIT_USER) else { return Ok(()) };
    if units::is_customized() || units::needs_root(config) {
        return Ok(());
    }

    let mut files = vec![config.file.as_path()];
    if config.has_cluster() {
        files.extend(secret_file(config));
    }

    for file in files {
        // Only the kernel knows the answer, because the file may have an ACL.
        let mut test = Command::new("test");
        test.arg("-r").arg(file).uid(uid.as_raw()).gid(gid.as_raw());
        if test.status().is_ok_and(|status| !status.success()) {
            check_reachable(file, config)?;

            let file = quote_path(file);
            return refuse(format!(
                "the service can't start, because it may not read {file}. Run `sudo chgrp {UNIT_USER} {file} && sudo chmod 640 {file}`"
            ));
        }
    }
    Ok(())
}

/// Returns the file from which a checked configuration has its secrets.
pub(super) fn secret_file(config: &Config) -> Option<&Path> {
    let file = config.secret_file.as_deref().unwrap_or(Path::new(DEFAULT_SECRET_PATH));
    file.exists().then_some(file)
}

/// Refuses values of `user` and `stateDir` that work with `kube-vip start`, but not in the unit.
fn check_keys(config: &Config) -> Result<(), Failure> {
    let file = config.file.display();
    if config.user.as_ref().is_some_and(|user| user != UNIT_USER) {
        return refuse(format!(
            "{file}: user: the service has a user of its own. Write `user: {UNIT_USER}`"
        ));
    }
    if !config.state_dir.starts_with(STATE_ROOT) && !units::lifts_sandbox(config) {
        return refuse(format!(
            "{file}: stateDir: the service can only write to {STATE_ROOT}. Remove the key, or add ReadWritePaths with `sudo systemctl edit --force kube-vip`"
        ));
    }
    Ok(())
}

/// For a unit that starts as root, checks that only root can change the directory of [`BINARY`].
/// Anybody who can replace the binary would become root at the next start. A package's unit is
/// exempt, because its binary is elsewhere.
fn check_binary_directory() -> Result<(), Failure> {
    let open_place =
        Path::new(BINARY).parent().and_then(|directory| find_open_place(directory, None));
    match open_place {
        Some(place) if !systemd::has_package() => refuse(format!(
            "programs with a `user` need a service that starts as root, so only root may be able to replace {BINARY}. But others can change {}",
            quote_path(&place.path)
        )),
        _ => Ok(()),
    }
}

fn check_programs_visible(config: &Config) -> Result<(), Failure> {
    for program in config.programs() {
        if let Some(name) = program.command.first()
            && is_hidden(Path::new(name))
        {
            let name = quote_path(Path::new(name));
            return refuse(format!(
                "{}: {}: the service can't see {name}. Move it to /usr/local/bin",
                config.file.display(),
                program.key
            ));
        }
    }
    Ok(())
}

fn is_hidden(file: &Path) -> bool {
    HIDDEN_DIRECTORIES.iter().any(|hidden| file.starts_with(hidden))
}

/// Checks that the unit can enter the directories above a file.
fn check_reachable(file: &Path, config: &Config) -> Result<(), Failure> {
    let file = file.canonicalize().unwrap_or(file.to_owned());
    if is_hidden(&file) && !units::lifts_sandbox(config) {
        let file = quote_path(&file);
        return refuse(format!("the service can't see {file}. Move it to /etc/kube-vip"));
    }

    let group = nix::unistd::Group::from_name(UNIT_USER).ok().flatten();
    for directory in file.ancestors().skip(1) {
        let Ok(meta) = directory.metadata() else { continue };
        let is_of_group = group.as_ref().is_some_and(|group| group.gid.as_raw() == meta.gid());
        let search_permission = if is_of_group { S_IXGRP } else { S_IXOTH };
        if meta.mode() & search_permission == 0 {
            let directory = quote_path(directory);
            return refuse(format!(
                "the service may not enter {directory}. To allow that, run `sudo chmod go+x {directory}`"
            ));
        }
    }
    Ok(())
}

fn refuse(text: String) -> Result<(), Failure> {
    Err(ExitError(ProgramExit::BadConfig, text).into())
}
