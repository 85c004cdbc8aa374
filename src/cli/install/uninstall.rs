//! `uninstall`: removes all that `install` and the unit have brought to this machine.

use super::staged::temporary_path;
use super::systemd::{self, DRAIN_UNIT_NAME, UNIT_NAME, run_command};
use super::units::{self, DRAIN_UNIT, DROP_IN, DROP_IN_DIRECTORY, UNIT};
use super::{
    BINARY, CONFIG_DIRECTORY, Lock, UNIT_USER, check_root, has_unit_user, outcome, remove,
};
use crate::cli::args::{DEFAULT_CONFIG_PATH, UninstallArgs};
use crate::cli::control::list_sockets_of_this_network;
use crate::cli::files::list_directory;
use crate::cli::start::describe_cleanup;
use crate::cli::{Failure, Outcome, load_config, print};
use kube_vip_common::os_error::OsError;
use kube_vip_config::{Config, RUNTIME_DIR, STATE_ROOT};
use kube_vip_keeper as keeper;
use kube_vip_sys::capabilities::find_user;
use kube_vip_sys::file::create_parent;
use nix::unistd::Group;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// What the archive of a release has besides the binary; see scripts/lib/archive.sh.
const RELEASE_FILES: [&str; 6] = [
    "/usr/local/bin/kube-vip-import",
    "/usr/local/share/bash-completion/completions/kube-vip",
    "/usr/local/share/doc/kube-vip",
    "/usr/local/share/fish/vendor_completions.d/kube-vip.fish",
    "/usr/local/share/man/man8/kube-vip.8",
    "/usr/local/share/zsh/site-functions/_kube-vip",
];
/// The Ansible role keeps its download, and during a play the previous binary.
const ROLE_FILES: [&str; 2] = ["/usr/local/bin/kube-vip.new", "/usr/local/bin/kube-vip.old"];
/// The files of kube-vip in [`CONFIG_DIRECTORY`], and what it or its Ansible role appends for a copy.
const OWN_FILES: [&str; 5] =
    ["config.yaml", "secret", UNIT_NAME, DRAIN_UNIT_NAME, "10-programs.conf"];
const COPY_ENDINGS: [&str; 5] = ["", ".old", ".new", ".installing", ".old.installing"];
/// `systemctl enable` creates this link.
const BOOT_LINK: &str = "/etc/systemd/system/multi-user.target.wants/kube-vip.service";

pub(in crate::cli) fn run(args: &UninstallArgs) -> Outcome {
    check_root("uninstall")?;
    if systemd::has_package() {
        let verb = if args.purge { "purge" } else { "remove" };
        return Err(
            format!("a package has installed kube-vip. Run `sudo apt {verb} kube-vip`").into()
        );
    }

    let running_nodes = list_sockets_of_this_network().len();
    let nodes_of_unit = usize::from(systemd::is_running());
    if running_nodes > nodes_of_unit {
        return Err("kube-vip runs on this machine, but not as the service. Stop it first".into());
    }

    let lock = Lock::take()?;
    let config = load_config(Path::new(DEFAULT_CONFIG_PATH)).ok().map(|resolved| resolved.config);

    stop_units()?;
    remove_units(args.purge)?;
    remove(RUNTIME_DIR)?;
    if args.purge {
        purge(config.as_ref())?;
    }

    // The binary goes last, so that this command can be typed again after a failure.
    for file in RELEASE_FILES.into_iter().chain(ROLE_FILES) {
        remove(file)?;
    }
    remove(temporary_path(BINARY))?;
    remove(BINARY)?;
    if let Some(config) = &config {
        outcome::forget(config);
    }
    lock.finish();

    print_what_is_left(config.as_ref(), args);
    Ok(print("kube-vip is removed from this machine."))
}

/// Stops both units, and removes what they leave in the kernel. The node hands its VIPs over first.
fn stop_units() -> Result<(), Failure> {
    for unit in [DRAIN_UNIT_NAME, UNIT_NAME] {
        let state = systemd::ask(&["is-active", unit]);
        if !["", "inactive", "failed"].contains(&state.as_str()) {
            run_command(&["systemctl", "stop", unit])?;
        }
        // Clear the state "failed", in which systemd would list the unit even after its removal.
        systemd::ask(&["reset-failed", unit]);
    }

    // Stopping the unit leaves the nftables rules of `spread` in place, so they are removed here.
    let keeps_spread = false;
    for line in describe_cleanup(keeper::remove_all_leftovers(keeps_spread)?) {
        print(&format!("+ {line}"));
    }
    Ok(())
}

fn remove_units(is_purge: bool) -> Result<(), Failure> {
    remove(BOOT_LINK)?;
    for path in [UNIT, DRAIN_UNIT, DROP_IN] {
        if !is_purge && units::is_edited(path) {
            keep_copy(Path::new(path))?;
        }
        remove(path)?;
        remove(temporary_path(path))?;
    }

    // Drop-ins that the administrator has written count as configuration: only a purge removes
    // them.
    let _ = fs::remove_dir(DROP_IN_DIRECTORY); // only if it is empty
    if is_purge {
        remove(DROP_IN_DIRECTORY)?;
    }

    if systemd::is_booted() {
        run_command(&["systemctl", "daemon-reload"])?;
    }
    Ok(())
}

/// Saves a copy of an edited unit file beside the configuration. A symbolic link needs no copy,
/// because `uninstall` removes only the link and not its target.
fn keep_copy(unit: &Path) -> Result<(), OsError> {
    if unit.is_symlink() {
        return Ok(());
    }
    let name = unit.file_name().unwrap_or_default().display();
    let copy = Path::new(CONFIG_DIRECTORY).join(format!("{name}.old"));

    print(&format!("+ write {}", copy.display()));
    copy_privately(unit, &copy).map_err(|e| OsError::for_file("write", &copy, e))
}

fn copy_privately(from: &Path, to: &Path) -> std::io::Result<()> {
    create_parent(to)?;
    let text = fs::read(from)?;
    kube_vip_sys::file::replace_private_file(to, &text)
}

/// Removes the configuration, the secret, their copies, the state, the user and its group.
fn purge(config: Option<&Config>) -> Result<(), Failure> {
    for (name, ending) in OWN_FILES.iter().flat_map(|name| COPY_ENDINGS.map(|end| (name, end))) {
        remove(format!("{CONFIG_DIRECTORY}/{name}{ending}"))?;
    }
    let secret_file = config.and_then(|config| config.secret_file.as_ref());
    if let Some(file) = secret_file.filter(|file| file.starts_with(CONFIG_DIRECTORY)) {
        remove(file)?;
    }
    remove(STATE_ROOT)?;

    let others: Vec<PathBuf> = list_directory(CONFIG_DIRECTORY).collect();
    for path in &others {
        print(&format!("Kept {}. If you don't need it, remove it.", path.display()));
    }
    if others.is_empty() {
        remove(CONFIG_DIRECTORY)?;
    }
    if others.iter().any(|path| may_belong_to_unit(path)) {
        print(&format!("Kept the user {UNIT_USER}, so that no other user gets its files."));
        return Ok(());
    }

    if has_unit_user() {
        run_command(&["userdel", UNIT_USER])?;
    }
    // userdel(8) leaves a group that has other members.
    if Group::from_name(UNIT_USER).is_ok_and(|group| group.is_some()) {
        run_command(&["groupdel", UNIT_USER])?;
    }
    Ok(())
}

fn may_belong_to_unit(path: &Path) -> bool {
    let (Ok(meta), Ok((uid, gid))) = (path.metadata(), find_user(UNIT_USER)) else { return false };
    meta.is_dir() || meta.uid() == uid.as_raw() || meta.gid() == gid.as_raw()
}

fn print_what_is_left(config: Option<&Config>, args: &UninstallArgs) {
    for path in [CONFIG_DIRECTORY, STATE_ROOT, DROP_IN_DIRECTORY] {
        if Path::new(path).exists() && !args.purge {
            print(&format!("Kept {path}, for the next `install`. Otherwise, remove it."));
        }
    }
    let Some(config) = config else { return };

    // Files outside the usual directories are never removed, because they may have other uses.
    for path in config.secret_file.iter().chain([&config.state_dir]) {
        if path.exists() && !path.starts_with(CONFIG_DIRECTORY) && !path.starts_with(STATE_ROOT) {
            print(&format!("Kept {}, which isn't in a usual place.", path.display()));
        }
    }
    if !config.remotes.is_empty() {
        print(&format!(
            "If the other nodes still list {} in `nodes`, they count it as failed.",
            config.local.id
        ));
    }
}
