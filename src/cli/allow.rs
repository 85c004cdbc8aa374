//! `allow`: gives the systemd service the permissions that its configuration needs, and takes back
//! those that it no longer needs.

use super::args::DEFAULT_CONFIG_PATH;
use super::{ProgramExit, install, load_config, print};
use kube_vip_common::os_error::OsError;
use kube_vip_config::preflight::{self, UntrustedFile};
use kube_vip_config::{Config, ConfigError};
use kube_vip_sys::writers::{OpenPlace, find_open_place, quote_path};
use kube_vip_sys::{capabilities, file};
use nix::unistd::geteuid;
use std::fs;
use std::io;
use std::path::Path;
use std::process::Command;

/// The user and group in the systemd unit.
pub(crate) const SERVICE_USER: &str = "kube-vip";
const DROP_IN_DIRECTORY: &str = "/etc/systemd/system/kube-vip.service.d";
const DROP_IN_FILE: &str = "/etc/systemd/system/kube-vip.service.d/allow.conf";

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

/// Added for programs that run as root. They share the daemon's sandbox, so that has to go.
const NO_SANDBOX: &str = "\
# A program with `user: root` can do all that root can.
CapabilityBoundingSet=~
SystemCallFilter=
SystemCallArchitectures=
RestrictAddressFamilies=
DevicePolicy=auto
KeyringMode=shared
ProtectProc=default
";
/// The switches of that sandbox, see systemd.exec(5).
const SANDBOX_SWITCHES: &str = "NoNewPrivileges RestrictNamespaces RestrictRealtime RestrictSUIDSGID \
    LockPersonality MemoryDenyWriteExecute PrivateTmp PrivateMounts PrivateDevices ProtectSystem \
    ProtectHome ProtectClock ProtectControlGroups ProtectHostname ProtectKernelLogs \
    ProtectKernelModules ProtectKernelTunables";

/// Why `allow` has failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum AllowError {
    #[error("only root can allow something. Try it with sudo")]
    NotRoot,
    #[error(
        "this machine has no systemd unit of kube-vip. If root starts kube-vip, it needs no permission"
    )]
    NoService,
    #[error(transparent)]
    Untrusted(#[from] UntrustedFile),
    #[error(transparent)]
    Config(#[from] ConfigError),
    #[error(
        "the daemon itself must not run as root. Write `user: {SERVICE_USER}` at the top level of {DEFAULT_CONFIG_PATH}, on all nodes"
    )]
    OtherUser,
    #[error("other users can change {}, and so could replace a program. Run {}. If it is only data in an argument, move the command into a script", quote_path(&.0.path), .0.advice())]
    Replaceable(OpenPlace),
    #[error("`{0}` has failed")]
    Command(String),
    #[error(transparent)]
    Os(#[from] OsError),
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// Returns false if the service certainly starts without root's permissions.
pub(crate) fn may_start_as_root() -> bool {
    Path::new(DROP_IN_DIRECTORY).exists()
}

/// Allows what the configuration needs, and prints each change that it makes.
pub(crate) fn run() -> Result<ProgramExit, AllowError> {
    if !geteuid().is_root() {
        return Err(AllowError::NotRoot);
    }
    if !install::has_service() {
        return Err(AllowError::NoService);
    }
    let file = Path::new(DEFAULT_CONFIG_PATH);
    // The service doesn't know who has typed `sudo`, so that user isn't trusted here either.
    if let Some(place) = find_open_place(file, None) {
        return Err(UntrustedFile::Open(place).into());
    }
    let config = load_config(file)?.config;
    check_programs(&config)?;
    let programs = config.programs_with_user();
    let mut drop_in = DROP_IN.to_owned();
    if programs
        .iter()
        .any(|(user, _)| capabilities::find_user(user).is_ok_and(|(uid, _)| uid.is_root()))
    {
        drop_in += NO_SANDBOX;
        drop_in.extend(SANDBOX_SWITCHES.split(' ').map(|key| format!("{key}=no\n")));
        print(
            "For programs as root, the service loses systemd's sandbox. The daemon still runs without privileges.",
        );
    }
    allow_programs(Some(drop_in).filter(|_| !programs.is_empty()))?;
    for (user, command) in programs {
        print(&format!("kube-vip may run as {user}: {command:?}"));
    }
    Ok(print("Done. Run `sudo kube-vip reload` to apply the configuration."))
}

/// Checks that the node would start with the programs that have a `user`.
fn check_programs(config: &Config) -> Result<(), AllowError> {
    for (user, command) in config.programs_with_user() {
        if config.user.as_deref() != Some(SERVICE_USER) {
            return Err(AllowError::OtherUser);
        }
        capabilities::find_login(&user)?;
        if let Some(place) = preflight::find_replaceable_program(&command, &user) {
            return Err(AllowError::Replaceable(place));
        }
    }
    Ok(())
}

/// Makes the service start as root, or no longer.
fn allow_programs(drop_in: Option<String>) -> Result<(), AllowError> {
    if drop_in == fs::read_to_string(DROP_IN_FILE).ok() {
        return Ok(());
    }
    let state = Command::new("systemctl").args(["is-active", "kube-vip"]).output()?.stdout;
    run_command(&["systemctl", "stop", "kube-vip"])?;
    set_file(DROP_IN_FILE, drop_in.as_deref())?;
    let _ = fs::remove_dir(DROP_IN_DIRECTORY); // only if it is empty
    run_command(&["systemctl", "daemon-reload"])?;
    if state != b"inactive\n" {
        run_command(&["systemctl", "start", "kube-vip"])?;
    }
    Ok(())
}

/// Writes a file that everybody can read. Without a `text`, removes it.
pub(super) fn set_file(name: &str, text: Option<&str>) -> Result<(), OsError> {
    let path = Path::new(name);
    let (verb, result) = match text {
        None if !path.exists() => return Ok(()),
        None => ("remove", fs::remove_file(path)),
        Some(text) => {
            let written = file::create_parent(path)
                .and_then(|()| file::replace_public_file(path, text.as_bytes()));
            ("write", written)
        }
    };
    print(&format!("+ {verb} {name}"));
    result.map_err(|e| OsError::for_file(verb, path, e))
}

pub(super) fn run_command(words: &[&str]) -> Result<(), AllowError> {
    let line = words.join(" ");
    print(&format!("+ {line}"));
    match Command::new(words[0]).args(&words[1..]).status() {
        Ok(status) if status.success() => Ok(()),
        _ => Err(AllowError::Command(line)),
    }
}
