//! Questions and commands for systemd, through systemctl(1).

use super::is_this_binary;
use crate::cli::{Failure, print};
pub(super) use kube_vip_sys::service_manager::is_booted;
use std::path::Path;
use std::process::Command;

pub(super) const UNIT_NAME: &str = "kube-vip.service";
pub(super) const DRAIN_UNIT_NAME: &str = "kube-vip-drain.service";

/// Where packages put their units; see systemd.unit(5).
const PACKAGE_DIRECTORIES: [&str; 2] = ["/usr/lib/systemd/system", "/lib/systemd/system"];

/// Returns true if systemd runs on this machine, and has the unit of kube-vip.
pub(in crate::cli) fn has_unit() -> bool {
    !property("FragmentPath").is_empty()
}

/// Returns true if a package has brought the binary and the units.
pub(super) fn has_package() -> bool {
    PACKAGE_DIRECTORIES.iter().any(|directory| Path::new(directory).join(UNIT_NAME).exists())
}

pub(super) fn is_running() -> bool {
    main_pid().is_some()
}

pub(super) fn runs_this_binary() -> bool {
    main_pid().is_some_and(|pid| is_this_binary(&format!("/proc/{pid}/exe")))
}

pub(super) fn main_pid() -> Option<u32> {
    property("MainPID").parse().ok().filter(|pid| *pid != 0)
}

pub(super) fn is_enabled() -> bool {
    ask(&["is-enabled", UNIT_NAME]) == "enabled"
}

/// Returns true if the files of the unit have changed since systemd has read them.
pub(super) fn needs_daemon_reload() -> bool {
    property("NeedDaemonReload") == "yes"
}

/// Returns a property of the unit; see org.freedesktop.systemd1(5). It is empty if it has no value.
pub(super) fn property(name: &str) -> String {
    ask(&["show", "--value", "--property", name, UNIT_NAME])
}

/// Returns the output of systemctl. It is empty if there is no answer.
pub(super) fn ask(arguments: &[&str]) -> String {
    if !is_booted() {
        return String::new();
    }
    match Command::new("systemctl").args(arguments).output() {
        Ok(output) => String::from_utf8_lossy(&output.stdout).trim().to_owned(),
        Err(_) => String::new(),
    }
}

/// Runs a command that changes this machine, and says so.
pub(super) fn run_command(words: &[&str]) -> Result<(), Failure> {
    let line = words.join(" ");
    print(&format!("+ {line}"));

    match Command::new(words[0]).args(&words[1..]).status() {
        Ok(status) if status.success() => Ok(()),
        Ok(_) => Err(format!("`{line}` has failed").into()),
        Err(e) => Err(format!("can't run {}: {e}", words[0]).into()),
    }
}
