//! The unit files that `install` writes.
//!
//! Each begins with a checksum of the rest. So any version can tell the file of another version, which it
//! replaces, from one that the administrator has edited.

use super::systemd;
use crate::cli::files::list_directory;
use kube_vip_config::{Config, text_fingerprint};
use kube_vip_sys::capabilities;
use std::fs;

pub(super) const UNIT: &str = "/etc/systemd/system/kube-vip.service";
pub(super) const DRAIN_UNIT: &str = "/etc/systemd/system/kube-vip-drain.service";
pub(super) const DROP_IN_DIRECTORY: &str = "/etc/systemd/system/kube-vip.service.d";
/// For programs with a `user`. The `override.conf` of `systemctl edit` comes after it.
pub(super) const DROP_IN: &str = "/etc/systemd/system/kube-vip.service.d/10-programs.conf";

const UNIT_TEXT: &str = include_str!("../../../configs/kube-vip.service");
const DRAIN_UNIT_TEXT: &str = include_str!("../../../configs/kube-vip-drain.service");
const START_AS_ROOT: &str = include_str!("start-as-root.conf");
const NO_SANDBOX: &str = include_str!("no-sandbox.conf");

/// Other versions compare with this text, so it must never change.
const STAMP: &str = "# `kube-vip install` replaces this file unless it was edited. Checksum:";

pub(super) struct UnitFile {
    pub path: &'static str,
    pub text: String,
}

/// What has to change so that the units fit this binary and a configuration.
#[derive(Default)]
pub(super) struct UnitChanges {
    pub to_write: Vec<UnitFile>,
    pub removes_drop_in: bool,
    /// What the administrator should know, in sentences.
    pub notes: Vec<String>,
}

impl UnitChanges {
    pub(super) fn find(config: Option<&Config>) -> Self {
        let mut changes = Self::default();

        if let Some(config) = config
            && needs_root(config)
        {
            changes.allow_programs(config);
        } else if is_edited(DROP_IN) {
            changes.keep_edited(DROP_IN);
        } else {
            changes.removes_drop_in = fs::symlink_metadata(DROP_IN).is_ok();
        }

        if !systemd::has_package() {
            changes.want(DRAIN_UNIT, DRAIN_UNIT_TEXT);
            changes.want(UNIT, UNIT_TEXT);
        }
        changes
    }

    /// Plans the drop-in that starts the unit as root, so that programs can run as their `user`.
    fn allow_programs(&mut self, config: &Config) {
        let mut programs = config.programs_with_user();
        programs.sort();
        programs.dedup();
        for (user, command) in &programs {
            self.notes.push(format!("kube-vip may run as {user}: {command:?}"));
        }

        let mut text = START_AS_ROOT.to_owned();
        if lifts_sandbox(config) {
            text += NO_SANDBOX;
            self.notes.push(
                "For programs as root, the service has no sandbox. The daemon still runs without privileges.".to_owned(),
            );
        }
        self.want(DROP_IN, &text);
    }

    /// Plans to write `text` to `path`, unless the file is up to date or was edited.
    fn want(&mut self, path: &'static str, text: &str) {
        let text = add_stamp(text);
        if is_edited(path) {
            self.keep_edited(path);
        } else if !fs::read_to_string(path).is_ok_and(|current| current == text) {
            self.to_write.push(UnitFile { path, text });
        }
    }

    fn keep_edited(&mut self, path: &str) {
        self.notes.push(format!(
            "Kept {path}, because it was edited. To get this version's, remove it and install again."
        ));
    }
}

/// Returns true if the programs of `config` need a permission that the unit doesn't have yet.
pub(in crate::cli) fn lacks_permission(config: &Config) -> bool {
    UnitChanges::find(Some(config)).to_write.iter().any(|unit| unit.path == DROP_IN)
}

/// Returns true if the unit has to start as root, to run programs as their `user`.
pub(super) fn needs_root(config: &Config) -> bool {
    config.can_hold() && !config.programs_with_user().is_empty()
}

/// Returns true if the unit must run without its sandbox. That is the case if a configured program
/// runs as root, because the sandbox would restrict that program too.
pub(super) fn lifts_sandbox(config: &Config) -> bool {
    needs_root(config) && config.programs().filter_map(|program| program.user).any(is_root)
}

fn is_root(user: &str) -> bool {
    capabilities::find_user(user).is_ok_and(|(uid, _)| uid.is_root())
}

/// Returns true if the administrator may have changed the user of the unit, or which files it sees.
pub(super) fn is_customized() -> bool {
    let mut drop_ins =
        list_directory(DROP_IN_DIRECTORY).filter_map(|path| fs::read_to_string(path).ok());
    is_edited(UNIT) || drop_ins.any(|text| !is_ours(&text) && changes_access(&text))
}

fn changes_access(drop_in: &str) -> bool {
    const KEY_STARTS: [&str; 8] = [
        "User",
        "Group",
        "Supplementary",
        "Protect",
        "Private",
        "ReadWrite",
        "Bind",
        "StateDirectory",
    ];
    drop_in.lines().any(|line| KEY_STARTS.iter().any(|start| line.trim_start().starts_with(start)))
}

/// Returns true if there is a file, and somebody else has written or changed it.
pub(super) fn is_edited(path: &str) -> bool {
    let Ok(meta) = fs::symlink_metadata(path) else { return false };
    meta.is_symlink() || !fs::read_to_string(path).is_ok_and(|text| is_ours(&text))
}

/// Returns true if `text` is a unit file as kube-vip ships or writes it, without any edits.
fn is_ours(text: &str) -> bool {
    let is_copied_by_hand = text == UNIT_TEXT || text == DRAIN_UNIT_TEXT;
    let has_valid_stamp = text.split_once('\n').is_some_and(|(_, rest)| add_stamp(rest) == text);
    is_copied_by_hand || has_valid_stamp
}

fn add_stamp(text: &str) -> String {
    format!("{STAMP} {:016x}\n{text}", text_fingerprint(text))
}

#[cfg(test)]
mod tests {
    use super::*;

    const OF_ANOTHER_VERSION: &str = "\
# `kube-vip install` replaces this file unless it was edited. Checksum: ae6c63cff33bcfa3
[Unit]
";

    #[test]
    fn only_unedited_units_are_ours_whichever_version_wrote_them() {
        for text in [OF_ANOTHER_VERSION, UNIT_TEXT, &add_stamp(UNIT_TEXT)] {
            assert!(is_ours(text), "{text}");
            assert!(!is_ours(&format!("{text}Nice=0\n")));
            assert!(!is_ours(&format!("# mine\n{text}")));
        }
    }
}
