//! Installs this binary as a systemd service, for `init` and `join`.

use super::allow::{self, SERVICE_USER, run_command, set_file};
use super::{Failure, print};
use kube_vip_common::os_error::OsError;
use kube_vip_config::Config;
use kube_vip_sys::{capabilities, file};
use nix::unistd::geteuid;
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

pub(super) const UNIT: &str = include_str!("../../configs/kube-vip.service");
const DRAIN_UNIT: &str = include_str!("../../configs/kube-vip-drain.service");
const SYSUSERS: &str = include_str!("../../configs/sysusers.conf");
const SYSUSERS_FILE: &str = "/usr/local/lib/sysusers.d/kube-vip.conf";
/// Where the units expect it.
const BINARY: &str = "/usr/local/bin/kube-vip";
/// See systemd.unit(5). The first is the administrator's.
const UNIT_DIRECTORIES: [&str; 5] = [
    "/etc/systemd/system",
    "/run/systemd/system",
    "/usr/local/lib/systemd/system",
    "/usr/lib/systemd/system",
    "/lib/systemd/system",
];

/// See sd_booted(3).
fn has_systemd() -> bool {
    Path::new("/run/systemd/system").exists()
}

/// Returns the text of a unit. It is empty if the file is there but can't be read.
fn find_unit(name: &str) -> Option<String> {
    let mut files = UNIT_DIRECTORIES.iter().map(|directory| Path::new(directory).join(name));
    let file = files.find(|file| file.symlink_metadata().is_ok())?;
    Some(fs::read_to_string(file).unwrap_or_default())
}

/// Returns true if systemd runs on this machine and has the unit of kube-vip.
pub(super) fn has_service() -> bool {
    has_systemd() && find_unit("kube-vip.service").is_some()
}

pub(super) fn can_install() -> bool {
    has_systemd() && geteuid().is_root()
}

/// Returns the command that starts kube-vip on this machine.
pub(super) fn start_command() -> String {
    match has_service() {
        true => "sudo systemctl start kube-vip".to_owned(),
        false => format!("sudo {} start", own_command()),
    }
}

/// Lets checks of `config` apply to the user as whom systemd starts the node, although root runs them.
///
/// # Errors
/// A warning, if that user can't do what `config` needs.
pub(super) fn assume_service_user(config: &mut Config) -> Result<(), &'static str> {
    if allow::may_start_as_root() {
        return Ok(());
    }
    if !config.programs_with_user().is_empty() {
        return Err(
            "the systemd unit can't run programs as their `user`. Run `sudo kube-vip allow`",
        );
    }
    if capabilities::can_change_user() {
        config.user.get_or_insert(SERVICE_USER.to_owned());
    }
    Ok(())
}

/// Returns how the user calls a binary that may not be installed.
pub(super) fn own_command() -> String {
    std::env::args().next().filter(|name| name.starts_with("./")).unwrap_or("kube-vip".to_owned())
}

/// Creates the user and the units if they are missing, and prints each file that it writes. Does
/// nothing without systemd or root.
pub(super) fn install_service() -> Result<(), Failure> {
    if !can_install() {
        return Ok(());
    }
    if capabilities::find_user(SERVICE_USER).is_err() {
        set_file(SYSUSERS_FILE, Some(SYSUSERS))?;
        run_command(&["systemd-sysusers", SYSUSERS_FILE])?;
    }
    let is_missing = |unit: String| unit.contains(BINARY) && !Path::new(BINARY).exists();
    if find_unit("kube-vip.service").is_none_or(is_missing) {
        print(&format!("+ write {BINARY}"));
        copy_binary(Path::new(BINARY))
            .map_err(|e| OsError::for_file("write", BINARY.as_ref(), e))?;
    }
    for (name, text) in [("kube-vip-drain.service", DRAIN_UNIT), ("kube-vip.service", UNIT)] {
        if find_unit(name).is_none() {
            set_file(&format!("{}/{name}", UNIT_DIRECTORIES[0]), Some(text))?;
        }
    }
    Ok(run_command(&["systemctl", "daemon-reload"])?)
}

/// The copy is root's, even if this very file was there and belonged to a user.
fn copy_binary(to: &Path) -> std::io::Result<()> {
    file::create_parent(to)?;
    file::replace_public_file(to, &fs::read("/proc/self/exe")?)?;
    fs::set_permissions(to, fs::Permissions::from_mode(0o755))
}

/// Starts kube-vip now and with each boot. If it runs already, it may use an old configuration, so
/// it is restarted. Returns false if this machine has no unit for it.
pub(super) fn start_service() -> Result<bool, Failure> {
    for verb in ["enable", "restart"].into_iter().filter(|_| has_service()) {
        run_command(&["systemctl", verb, "--quiet", "kube-vip"])
            .map_err(|e| format!("{e}. `systemctl status kube-vip` shows why"))?;
    }
    Ok(has_service())
}
