//! Shows what a fetched configuration would change, and asks before it grants any privilege.
//!
//! The text comes from another node's daemon, which has no privileges and faces the network.

use super::ask;
use crate::cli::args::DEFAULT_CONFIG_PATH;
use crate::cli::install::{self, UNIT_USER};
use crate::cli::{Failure, print};
use kube_vip_config::{Config, STATE_ROOT};
use similar::{Algorithm, ChangeTag};
use std::collections::BTreeSet;

/// How many unchanged lines are shown around a change.
const CONTEXT_LINES: usize = 1;

/// Prints the lines that differ, as diff(1) does.
pub(super) fn print_changes(old: &str, new: &str) {
    let old: Vec<&str> = old.lines().collect();
    let new: Vec<&str> = new.lines().collect();
    if old == new {
        return;
    }

    print(&format!("This changes in {DEFAULT_CONFIG_PATH}:"));
    let edits = similar::capture_diff_slices(Algorithm::Myers, &old, &new);
    for edit in similar::group_diff_ops(edits, CONTEXT_LINES).concat() {
        for change in edit.iter_changes(&old, &new) {
            let sign = match change.tag() {
                ChangeTag::Equal => ' ',
                ChangeTag::Delete => '-',
                ChangeTag::Insert => '+',
            };
            print(&format!("  {sign} {}", escape_controls(change.value())));
        }
    }
}

/// Shows a whole line. YAML also ends a line at a lone carriage return, so a comment could hide a key.
fn escape_controls(line: &str) -> String {
    let mut shown = String::new();
    for character in line.chars() {
        match character {
            '\r' => shown.push_str("\\r\n    "),
            '"' | '\'' | '\\' => shown.push(character),
            _ => shown.extend(character.escape_debug()),
        }
    }
    shown
}

/// Asks the administrator about each privilege that `new` needs, and `old` doesn't.
///
/// # Errors
/// The answer isn't yes.
pub(super) fn confirm_privileges(old: Option<&Config>, new: &Config) -> Result<(), Failure> {
    let granted = old.map(list_privileges).unwrap_or_default();
    let mut needed = list_privileges(new);
    if old.is_some_and(|old| daemon_user(old) != daemon_user(new)) {
        needed.insert(format!("run its daemon as {}", daemon_user(new).escape_debug()));
    }
    if needed.is_subset(&granted) {
        return Ok(());
    }

    for privilege in needed.difference(&granted) {
        print(&format!("With this file, kube-vip would {privilege}"));
    }
    if matches!(ask("Allow that on this machine? Type yes:").as_str(), "yes" | "y") {
        return Ok(());
    }
    Err("nothing was changed, because the answer was not `yes`".into())
}

/// Lists what a configuration does beyond the rights of the service's own user. Each text has its
/// values in full, with control characters escaped.
fn list_privileges(config: &Config) -> BTreeSet<String> {
    let mut privileges = BTreeSet::new();
    for program in config.programs() {
        let user = program.user.unwrap_or(daemon_user(config));
        if user != UNIT_USER {
            privileges.insert(format!("run as {}: {:?}", user.escape_debug(), program.command));
        }
    }

    // Root creates or opens these, and hands them to the daemon.
    let has_usual_state = config.state_dir.parent() == Some(STATE_ROOT.as_ref())
        && config.state_dir.file_name().is_some();
    if !has_usual_state {
        privileges.insert(format!("own the directory {:?}", config.state_dir));
    }
    for file in config.secret_file.iter().chain(&config.kubeconfig) {
        privileges.insert(format!("read {file:?}"));
    }
    privileges
}

fn daemon_user(config: &Config) -> &str {
    let default = if install::can_install() { UNIT_USER } else { "root" };
    config.user.as_deref().unwrap_or(default)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_comment_hides_no_key() {
        let line = format!("# note{}\rstatusPage: '81'\x1b[2K", " ".repeat(5000));
        assert!(escape_controls(&line).ends_with("\n    statusPage: '81'\\u{1b}[2K"));
    }
}
