//! `install` makes systemd run this binary, and `uninstall` undoes that.
//!
//! ```text
//! check ─▶ write the new files beside the old ones ─▶ rename them ─▶ restart ─▶ wait for the cluster
//! ```
//!
//! Only what differs is changed, so the same steps install, upgrade, downgrade and repair. After each of
//! them the unit can start, and the next `install` does the rest.

mod change; // replaces the configuration, judges the result, and goes back
mod checks; // whether the unit would start
mod outcome; // whether the node can still serve
mod staged; // files that are written first, and put in place later
mod systemd; // questions and commands for systemd
mod uninstall;
mod unit_secret; // a secret that only the unit gets
mod units; // the unit files, and whether somebody has edited them
mod wait; // waits for the cluster after a start

pub(super) use change::{reload_and_judge, replace_config};
pub(super) use checks::{assume_unit_user, check_unit_can_read};
pub(super) use systemd::has_unit;
pub(super) use uninstall::run as uninstall;
pub(super) use unit_secret::{find_secret_place, read_unit_secrets};
pub(super) use units::lacks_permission;

use super::args::{DEFAULT_CONFIG_PATH, InstallArgs};
use super::control::refuse_new_names;
use super::files::share_with_unit;
use super::{ExitError, Failure, Outcome, ProgramExit, advise, own_command, print, version};
use change::ConfigChange;
use kube_vip_common::os_error::OsError;
use kube_vip_common::text::{join_with, to_printable};
use kube_vip_config::{self as config, CheckedFile, Config};
use kube_vip_control::socket;
use kube_vip_preflight as preflight;
use kube_vip_sys::capabilities;
use kube_vip_sys::writers::find_open_place;
use nix::libc::{S_IRGRP, S_IROTH};
use nix::unistd::{Gid, geteuid};
use staged::StagedFile;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::Path;
use std::process::Command;
use systemd::{UNIT_NAME, run_command};
use units::UnitChanges;

/// The user and group in the units.
pub(super) const UNIT_USER: &str = "kube-vip";
const SYSUSERS: &str = include_str!("../../../configs/sysusers.conf");
/// Where the units expect the binary.
pub(super) const BINARY: &str = "/usr/local/bin/kube-vip";
const THIS_BINARY: &str = "/proc/self/exe";
pub(super) const CONFIG_DIRECTORY: &str = "/etc/kube-vip";
/// The configuration before the last one that `install` or `join` has brought.
const OLD_CONFIG_PATH: &str = "/etc/kube-vip/config.yaml.old";
/// Locked while `install` or `uninstall` changes something. It stays if they don't come to their end.
const LOCK_FILE: &str = "/run/kube-vip-install.lock";

/// `install`: installs this binary as a service, with the configuration that `-c` names, or else
/// with the one at the default path.
pub(super) fn run(args: &InstallArgs) -> Outcome {
    check_possible()?;

    let default = Path::new(DEFAULT_CONFIG_PATH);
    let file = match &args.config {
        Some(file) => file,
        None if default.exists() => default,
        None => return install_without_config(),
    };
    preflight::check_file_owner(file)?;
    install(&config::check_file(file, &preflight::environment())?)
}

/// Installs this binary and the configuration `file` as the systemd service. Then reloads the
/// running node if that is enough, and otherwise starts or restarts the service.
///
/// Returns [`ProgramExit::NoAnswer`] if that has worked, but has left the node unable to serve.
pub(super) fn install(file: &CheckedFile) -> Outcome {
    refuse_new_names(&preflight::resolve_here(file)?.config)?;
    let config = checks::check_would_start(file)?;
    let lock = Lock::take()?;

    let mut change = ConfigChange::begin(&config);
    let was_running = systemd::is_running();
    let old_version = describe_old_version(was_running.then_some(&config));
    let has_new_units = write_files(Some(&mut change))?;

    let mut way_back = if change.replaces_file() {
        format!("run `sudo kube-vip install -c {OLD_CONFIG_PATH}`")
    } else {
        format!("undo any change in {DEFAULT_CONFIG_PATH}, and run `sudo kube-vip install`")
    };
    let has_new_binary = !systemd::runs_this_binary();
    if has_new_units || lock.was_abandoned || has_new_binary || !change.can_reload() {
        // After a failure, the lock file stays, so that the next `install` restarts the unit again.
        restart(&config, was_running).inspect_err(|_| {
            if change.replaces_file() {
                advise(&format!("To go back, {way_back}."));
            }
        })?;

        lock.finish();
        print_versions(old_version);
        wait::wait_for_cluster(&config.control_socket);
    } else {
        // The checks have printed the warnings already.
        let reloaded = change.reload();
        lock.finish();
        reloaded?;
        print(&format!("{} is installed and runs already.", version()));
        wait::wait_for_holders(&config.control_socket);
    }

    if has_new_binary {
        way_back += ", if necessary with the previous binary";
    }
    change.judge(&way_back, wait::print_summary)
}

/// Installs the binary and the units. systemd doesn't start them before there is a configuration.
fn install_without_config() -> Outcome {
    if systemd::is_running() {
        return Err(format!(
            "kube-vip runs, but couldn't start again without {DEFAULT_CONFIG_PATH}. Name its configuration with `-c FILE`"
        )
        .into());
    }

    let lock = Lock::take()?;
    let old_version = describe_old_version(None);
    write_files(None)?;
    lock.finish();

    print_versions(old_version);
    Ok(advise(
        "It doesn't run yet, because it has no configuration. Type one of these:
  sudo kube-vip init --vip ADDRESS   on the first machine, with an unused address
  sudo kube-vip join ADDRESS         on the others, with the first machine's address
  sudo kube-vip install -c FILE      with a file that you have written",
    ))
}

/// Returns true if this process can install the systemd service, as the last step of `init` and
/// `join`.
pub(super) fn can_install() -> bool {
    systemd::is_booted() && geteuid().is_root()
}

/// Checks the requirements of `install` that don't depend on the configuration.
pub(super) fn check_possible() -> Result<(), Failure> {
    check_root("install")?;
    if !systemd::is_booted() {
        return Err(
            "this machine doesn't run systemd. Copy the binary to /usr/local/bin, and have your init system run `kube-vip start` as root".into(),
        );
    }
    checks::check_unit()
}

fn check_root(command: &str) -> Result<(), Failure> {
    if geteuid().is_root() {
        return Ok(());
    }
    let text = format!("only root can {command} kube-vip. Try it with sudo");
    Err(ExitError(ProgramExit::MissingPrivilege, text).into())
}

/// Returns the command that starts kube-vip on this machine.
pub(super) fn start_command() -> String {
    // Unlike `systemctl start`, `install` brings what is missing, or says why the unit can't start.
    let command = if systemd::is_booted() { "install" } else { "start" };
    format!("sudo {} {command}", own_command())
}

/// Brings the files and the user up to date, and enables the unit. Returns true if a unit file has
/// changed.
fn write_files(change: Option<&mut ConfigChange>) -> Result<bool, Failure> {
    let config = change.as_ref().map(|change| change.config);
    let units = UnitChanges::find(config);

    let write_private = |path, text: &[u8]| StagedFile::write(path, text, 0o600);
    let unchanged = |why| format!("{why}. The service wasn't changed");
    let program_files = stage_program(&units).map_err(unchanged)?;
    let config_files = change.map_or(Ok(Vec::new()), |change| change.stage(write_private));
    let config_files = config_files.map_err(unchanged)?;

    create_user()?;
    if let Some(config) = config {
        share_files(config, &config_files)?;
    }

    // The unit must be able to start after each step. So unit files, which may grant permissions
    // that the new configuration needs, are put in place before the configuration. A drop-in whose
    // permissions only the old configuration needs is removed last.
    let has_new_units = !units.to_write.is_empty() || systemd::needs_daemon_reload();
    for file in program_files {
        file.put_in_place()?;
    }
    if has_new_units {
        run_command(&["systemctl", "daemon-reload"])?;
    }

    for file in config_files {
        file.put_in_place()?;
    }
    if units.removes_drop_in {
        remove(units::DROP_IN)?;
        let _ = fs::remove_dir(units::DROP_IN_DIRECTORY); // only if it is empty
        run_command(&["systemctl", "daemon-reload"])?;
    }

    if !systemd::is_enabled() {
        run_command(&["systemctl", "enable", "--quiet", UNIT_NAME])?;
    }
    for note in &units.notes {
        print(note);
    }
    Ok(has_new_units || units.removes_drop_in)
}

/// Returns the binary and the units, as far as they differ from those in place.
fn stage_program(units: &UnitChanges) -> Result<Vec<StagedFile>, OsError> {
    let mut staged = Vec::new();
    if !systemd::has_package() && !is_binary_in_place() {
        let bytes = fs::read(THIS_BINARY).map_err(|e| OsError::new("read this binary", e))?;
        staged.push(StagedFile::write(BINARY, &bytes, 0o755)?);
    }
    for unit in &units.to_write {
        staged.push(StagedFile::write(unit.path, unit.text.as_bytes(), 0o644)?);
    }
    Ok(staged)
}

/// Returns true if [`BINARY`] is a copy of this binary.
///
/// A copy that belongs to a user doesn't count, because root may run it.
pub(super) fn is_binary_in_place() -> bool {
    let Ok(meta) = fs::symlink_metadata(BINARY) else { return false };
    meta.uid() == 0 && meta.mode() & 0o7777 == 0o755 && is_this_binary(BINARY)
}

fn is_this_binary(path: &str) -> bool {
    let size = |path| fs::metadata(path).ok().map(|meta| meta.len());
    size(path) == size(THIS_BINARY) && fs::read(path).ok() == fs::read(THIS_BINARY).ok()
}

fn has_unit_user() -> bool {
    capabilities::find_user(UNIT_USER).is_ok()
}

fn create_user() -> Result<(), Failure> {
    if has_unit_user() {
        return Ok(());
    }
    let mut command = vec!["systemd-sysusers", "--inline"];
    command.extend(SYSUSERS.lines().filter(|line| !line.starts_with('#')));
    run_command(&command)
}

/// Lets the unit read its secret, and the `staged` configurations or else the one in place.
fn share_files(config: &Config, staged: &[StagedFile]) -> Result<(), OsError> {
    let (_, group) = capabilities::find_user(UNIT_USER)
        .map_err(|e| OsError::new("find the user of the service", e))?;

    let in_place = staged.is_empty().then_some(Path::new(DEFAULT_CONFIG_PATH));
    let configs = staged.iter().map(StagedFile::temporary_path).chain(in_place);
    for file in configs.chain(checks::secret_file(config)) {
        share_file(file, group)
            .map_err(|e| OsError::for_file("let the group kube-vip read", file, e))?;
    }
    Ok(())
}

fn share_file(file: &Path, unit_group: Gid) -> io::Result<()> {
    let meta = file.metadata()?;
    let is_shared = meta.gid() == unit_group.as_raw() && meta.mode() & S_IRGRP != 0;
    if is_shared {
        return Ok(());
    }

    // Changing the file's group may fail, for example if /etc/kube-vip is read-only. The error is
    // ignored if everybody can read the file anyway.
    let is_public = meta.mode() & S_IROTH != 0;
    let result = share_with_unit(file);
    if is_public { Ok(()) } else { result }
}

/// Says what clients will notice of a restart.
fn announce_stop(config: &Config) {
    let Ok(status) = socket::query_node_status(&config.control_socket) else { return };
    if let Some(redundancy) = status.redundancy.filter(|redundancy| !redundancy.is_safe) {
        print(&format!(
            "The restart may interrupt clients, because {}.",
            to_printable(&redundancy.text)
        ));
    } else if status.vips.iter().any(|vip| vip.held) {
        print("This node hands its VIPs over before it stops.");
    }
}

/// Starts or restarts the unit in one job of systemd, which goes on if this process is killed.
fn restart(config: &Config, was_running: bool) -> Result<(), Failure> {
    let others: Vec<&str> = config.remotes.iter().map(|node| node.id.as_str()).collect();
    if !others.is_empty() {
        if was_running {
            announce_stop(config);
        }
        print(&format!("Starting. That waits up to 15 s for {}.", join_with(others, "and")));
    }

    run_command(&["systemctl", "restart", "--quiet", UNIT_NAME])
        .map_err(|why| format!("{why}. `journalctl -eu kube-vip` shows why"))?;
    if !systemd::runs_this_binary() {
        return Err(
            "the service doesn't run this binary. See `systemctl status kube-vip`, and ExecStart in `systemctl cat kube-vip`".into(),
        );
    }
    Ok(())
}

/// Returns the version that this binary replaces: the installed one, or else that of the `running` node.
fn describe_old_version(running: Option<&Config>) -> Option<String> {
    // Root must not run a file that another user has put there.
    let is_trusted = find_open_place(Path::new(BINARY), None).is_none();
    if is_trusted && !systemd::has_package() && !is_this_binary(BINARY) {
        let output = Command::new(BINARY).arg("--version").output().ok()?;
        return String::from_utf8_lossy(&output.stdout).lines().next().map(str::to_owned);
    }
    if systemd::runs_this_binary() {
        return None;
    }

    let status = socket::query_node_status(&running?.control_socket).ok()?;
    Some(format!("kube-vip {}", to_printable(status.version())))
}

fn print_versions(old: Option<String>) {
    match old {
        Some(old) => print(&format!("Installed {} in place of {old}.", version())),
        None => print(&format!("Installed {}.", version())),
    };
}

/// Removes a file, or a directory with all that is in it, and says so. Follows no symbolic link.
fn remove(path: impl AsRef<Path>) -> Result<(), OsError> {
    let path = path.as_ref();
    let Ok(meta) = path.symlink_metadata() else { return Ok(()) };

    print(&format!("+ remove {}", path.display()));
    let result = if meta.is_dir() { fs::remove_dir_all(path) } else { fs::remove_file(path) };
    result.map_err(|e| OsError::for_file("remove", path, e))
}

/// The right to change the installation.
struct Lock {
    _file: File,
    /// The last command didn't come to its end, so the node may still run under the old unit files.
    was_abandoned: bool,
}

impl Lock {
    fn take() -> Result<Self, Failure> {
        let path = Path::new(LOCK_FILE);
        let was_abandoned = path.exists();

        let file = File::options().append(true).create(true).mode(0o600).open(path);
        let file = file.map_err(|e| OsError::for_file("create", path, e))?;
        if file.try_lock().is_err() {
            return Err("another `kube-vip install` or `uninstall` runs. Wait for its end".into());
        }
        Ok(Self { _file: file, was_abandoned })
    }

    /// Releases the lock, and records that the command has come to its end.
    fn finish(self) {
        let _ = fs::remove_file(LOCK_FILE); // otherwise the next `install` restarts the unit
    }
}
