//! `allow`: gives the systemd service the permissions that its configuration needs, and takes back
//! those that it no longer needs.
//!
//! The daemon may write the configuration, so an attacker there could have added a unit or a program.
//! That is why the file is read only once, and the administrator confirms what was found in it.

use super::args::DEFAULT_CONFIG_PATH;
use super::{load_config, print, setup};
use kube_vip_common::os_error::OsError;
use kube_vip_common::text::printable_value;
use kube_vip_config::{Config, ConfigError, STATE_ROOT, preflight};
use kube_vip_node::{self as node, UnitError};
use kube_vip_sys::writers::{OpenPlace, find_open_place, quote_path};
use kube_vip_sys::{capabilities, file};
use nix::unistd::geteuid;
use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;

/// The user and group in the systemd unit.
pub const SERVICE_USER: &str = "kube-vip";
const CONFIG_DIRECTORY: &str = "/etc/kube-vip";
const RULE_DIRECTORY: &str = "/etc/polkit-1/rules.d";
const RULE_FILE: &str = "/etc/polkit-1/rules.d/50-kube-vip.rules";
const DROP_IN_DIRECTORY: &str = "/etc/systemd/system/kube-vip.service.d";
const DROP_IN_FILE: &str = "/etc/systemd/system/kube-vip.service.d/allow.conf";
/// A longer entry could push its own beginning, or its neighbours, off the screen.
const MAX_PROGRAM_CHARS: usize = 500;

/// Starts the service as root, so that it can start programs as other users.
const DROP_IN: &str = "\
# Written by `kube-vip allow`, for programs with a `user`.
[Service]
User=root
Group=root
StateDirectoryMode=0711
CapabilityBoundingSet=CAP_SETUID CAP_SETGID CAP_KILL CAP_CHOWN
AmbientCapabilities=CAP_SETUID CAP_SETGID CAP_KILL CAP_CHOWN
SystemCallFilter=@setuid @chown
";

/// Why `allow` has failed.
#[derive(Debug, thiserror::Error)]
pub enum AllowError {
    #[error("only root can allow something. Try it with sudo")]
    NotRoot,
    #[error(
        "this machine has no systemd unit of kube-vip. If root starts kube-vip, it needs no permission"
    )]
    NoService,
    #[error(transparent)]
    Config(#[from] ConfigError),
    #[error("{}", .0.explain("this machine"))]
    Unit(#[from] UnitError),
    #[error("`runs` needs polkit 0.106 or newer. Install it, e.g. with `sudo apt install polkitd`")]
    NoPolkit,
    #[error(
        "the daemon itself must not run as root. Write `user: {SERVICE_USER}` at the top level of {DEFAULT_CONFIG_PATH}, on all nodes"
    )]
    OtherUser,
    #[error("other users can change {}, and so could replace a program. Run {}. If it is only data in an argument, move the command into a script", quote_path(&.0.path), .0.advice())]
    Replaceable(OpenPlace),
    #[error(
        "{0} is a slice, a scope or a unit without a lasting file. Whoever may start it could become root. In `runs`, name a service that has a unit file, and only such parts"
    )]
    NoUnitFile(String),
    #[error("the command {0} is too long to review. If you wrote it, move it into a script")]
    LongCommand(String),
    #[error("nothing was allowed. In a script, answer with `echo y | kube-vip allow`")]
    Declined,
    #[error("`{0}` has failed")]
    Command(String),
    #[error(transparent)]
    Os(#[from] OsError),
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// Returns false if the service certainly starts without root's rights.
pub fn may_start_as_root() -> bool {
    Path::new(DROP_IN_DIRECTORY).exists()
}

/// Shows what the configuration needs, asks, and prints each change that it makes.
pub fn run() -> Result<(), AllowError> {
    if !geteuid().is_root() {
        return Err(AllowError::NotRoot);
    }
    if !setup::has_systemd_unit() {
        return Err(AllowError::NoService);
    }
    let config = load_config(Path::new(DEFAULT_CONFIG_PATH))?.config;
    let (mut units, mut enabled, mut list) = (Vec::new(), Vec::new(), Vec::new());
    for unit in config.units() {
        let facts = node::inspect_unit(unit, None)?;
        if let Some(name) = facts.without_file {
            return Err(AllowError::NoUnitFile(name));
        }
        list.push(format!("start, stop and kill {}", facts.names.join(", ")));
        if let Some(name) = facts.names.first().filter(|name| facts.enabled.contains(name)) {
            list.push(format!("start {name} only with its address, and no longer at boot"));
            enabled.push(name.clone());
        }
        units.extend(facts.names);
    }
    if !units.is_empty() && !Path::new(RULE_DIRECTORY).exists() {
        return Err(AllowError::NoPolkit);
    }
    let programs = describe_programs(&config)?;
    list.extend_from_slice(&programs);
    confirm(&list)?;
    set_file(RULE_FILE, (!units.is_empty()).then(|| render_rule(&units)).as_deref())?;
    for unit in &enabled {
        run_command(&["systemctl", "disable", "--quiet", "--", unit])?;
    }
    allow_programs(&config, !programs.is_empty())?;
    print(
        "Done. When all nodes have this file and its permissions, run `sudo kube-vip reload` on one of them.",
    );
    Ok(())
}

/// Returns a line for each program with a `user`.
///
/// # Errors
/// The node wouldn't start with them, or one is too long.
fn describe_programs(config: &Config) -> Result<Vec<String>, AllowError> {
    let mut lines = Vec::new();
    for (user, command) in config.programs_with_user() {
        if config.user.as_deref() != Some(SERVICE_USER) {
            return Err(AllowError::OtherUser);
        }
        capabilities::find_login(&user)?;
        if let Some(place) = preflight::find_replaceable_program(&command, &user) {
            return Err(AllowError::Replaceable(place));
        }
        let line = describe_program(&user, &command)?;
        if !lines.contains(&line) {
            lines.push(line);
        }
    }
    Ok(lines)
}

fn describe_program(user: &str, command: &[String]) -> Result<String, AllowError> {
    // Escaped, so that no control character can hide a part of it.
    let line = format!("run as {user}: {command:?}");
    if line.chars().count() > MAX_PROGRAM_CHARS {
        return Err(AllowError::LongCommand(printable_value(&command.join(" "))));
    }
    Ok(line)
}

/// Numbers the entries and asks with their count, so that none can scroll away unnoticed.
fn render_question(list: &[String]) -> String {
    let mut text = format!("With {DEFAULT_CONFIG_PATH}, kube-vip would\n");
    for (number, entry) in (1..).zip(list) {
        text += &format!("  {number}. {entry}\n");
    }
    let what =
        if list.len() == 1 { "it".to_owned() } else { format!("all {} entries", list.len()) };
    format!(
        "{text}kube-vip can change that file itself, so make sure that this is what you wrote. Allow {what}? [y/N]"
    )
}

fn confirm(list: &[String]) -> Result<(), AllowError> {
    if list.is_empty() {
        print(
            "The configuration has no `runs` and no program with a `user`, so kube-vip needs no permission.",
        );
        return Ok(());
    }
    print(&render_question(list));
    let mut answer = String::new();
    io::stdin().read_line(&mut answer)?;
    if matches!(answer.trim(), "y" | "Y" | "yes") { Ok(()) } else { Err(AllowError::Declined) }
}

/// Returns the polkit rule for exactly these units.
fn render_rule(units: &[String]) -> String {
    format!(
        r#"// Written by `kube-vip allow`.
polkit.addRule(function(action, subject) {{
  if (subject.user == "{SERVICE_USER}" && action.id == "org.freedesktop.systemd1.manage-units" &&
      {units:?}.indexOf(action.lookup("unit")) >= 0 &&
      /^(start|stop|kill|reset-failed)$/.test(action.lookup("verb")))
    return polkit.Result.YES;
}});
"#
    )
}

/// Makes the service start as root, or no longer. While it does, only root can change its file.
fn allow_programs(config: &Config, is_needed: bool) -> Result<(), AllowError> {
    if is_needed && find_open_place(&config.file, None).is_some() {
        run_command(&["chown", "root", CONFIG_DIRECTORY])?;
        run_command(&["chmod", "go-w", CONFIG_DIRECTORY])?;
        // A new file with the text that was confirmed: the daemon may still have the old one open.
        file::replace_private_file(&config.file, config.text.as_bytes())
            .map_err(|e| OsError::for_file("write", &config.file, e))?;
        run_command(&["chgrp", SERVICE_USER, DEFAULT_CONFIG_PATH])?;
        run_command(&["chmod", "640", DEFAULT_CONFIG_PATH])?;
        print(
            "Only root can change the configuration now. So copy each change to all nodes before you reload.",
        );
    }
    if is_needed == Path::new(DROP_IN_FILE).exists() {
        return Ok(());
    }
    let state = Command::new("systemctl").args(["is-active", "kube-vip"]).output()?.stdout;
    run_command(&["systemctl", "stop", "kube-vip"])?;
    if !is_needed {
        run_command(&["chmod", "g+w", CONFIG_DIRECTORY])?;
    } else if Path::new(STATE_ROOT).exists() {
        // The daemon has written these copies, and systemd would make them root's.
        run_command(&["find", STATE_ROOT, "-name", "last-config", "-delete"])?;
    }
    set_file(DROP_IN_FILE, is_needed.then_some(DROP_IN))?;
    let _ = fs::remove_dir(DROP_IN_DIRECTORY); // only if it is empty
    run_command(&["systemctl", "daemon-reload"])?;
    if state != b"inactive\n" {
        run_command(&["systemctl", "start", "kube-vip"])?;
    }
    Ok(())
}

/// Writes a file that everybody can read. Without a `text`, removes it.
fn set_file(name: &str, text: Option<&str>) -> Result<(), OsError> {
    let path = Path::new(name);
    let (verb, result) = match text {
        None if !path.exists() => return Ok(()),
        None => ("remove", fs::remove_file(path)),
        Some(text) => {
            let written = fs::create_dir_all(path.parent().unwrap_or(path))
                .and_then(|()| file::replace_file(path, text.as_bytes()))
                .and_then(|()| fs::set_permissions(path, Permissions::from_mode(0o644)));
            ("write", written)
        }
    };
    print(&format!("+ {verb} {name}"));
    result.map_err(|e| OsError::for_file(verb, path, e))
}

fn run_command(words: &[&str]) -> Result<(), AllowError> {
    let line = words.join(" ");
    print(&format!("+ {line}"));
    match Command::new(words[0]).args(&words[1..]).status() {
        Ok(status) if status.success() => Ok(()),
        _ => Err(AllowError::Command(line)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nothing_can_scroll_away_unnoticed() {
        let padded = [format!("evil{}", " ".repeat(20_000))];
        assert!(matches!(describe_program("root", &padded), Err(AllowError::LongCommand(_))));
        let entry = describe_program("root", &["a\n".to_owned()]).expect("short");
        let question = render_question(&vec![entry; 90]);
        assert!(question.contains("  90. run as root: [\"a\\n\"]\n"), "{question}");
        assert!(question.ends_with("Allow all 90 entries? [y/N]"), "{question}");
    }
}
