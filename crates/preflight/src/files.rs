//! Checks the directories that the daemon writes to, and the programs that the configuration names.
//!
//! Both are checked as this process sees them: the systemd unit hides some directories.

use kube_vip_config::{ConfiguredProgram, Diagnostics, HolderChoice, ResolvedConfig};
use kube_vip_sys::capabilities;
use kube_vip_sys::writers::{OpenPlace, Writer, find_open_place, quote_path};
use nix::errno::Errno;
use nix::unistd::{AccessFlags, Gid, Uid, access};
use std::collections::BTreeSet;
use std::fs::File;
use std::io;
use std::os::unix::fs::{FileTypeExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

/// Warns about programs that can't run. The node works without them, and `kube-vip status` shows
/// when they fail.
pub(super) fn check_programs(resolved: &ResolvedConfig, diagnostics: &mut Diagnostics) {
    let problems: BTreeSet<_> =
        resolved.config.programs().filter_map(|program| find_program_problem(&program)).collect();
    for (key, text) in problems {
        diagnostics.add_warning(key, text);
    }
}

/// Returns the key of the program and the problem.
fn find_program_problem(program: &ConfiguredProgram<'_>) -> Option<(&'static str, String)> {
    let name = &program.command[0];
    let error = find_executable(name).err()?;
    let is_hidden = ["/home/", "/root/"].iter().any(|home| name.starts_with(home));
    let advice = if is_hidden {
        ". The systemd unit can't see home directories. Move the program to /usr/local/bin"
    } else {
        ""
    };
    let name = quote_path(Path::new(name));
    Some((program.key, format!("{name} can't run on this machine: {}{advice}", error.desc())))
}

/// Returns where others than root and `user` can replace a command's program, or create it if it is
/// missing. An argument that is an absolute path counts too, because it may be a script.
pub fn find_replaceable_program(command: &[String], user: &str) -> Option<OpenPlace> {
    let (name, arguments) = command.split_first()?;
    let file = if name.contains('/') { Some(name.into()) } else { find_executable(name).ok() };
    let (uid, _) = capabilities::find_user(user).ok()?;
    let find = |path: &Path| {
        find_open_place(path, None).filter(|place| place.writer != Writer::Owner(uid))
    };
    let mut paths = arguments.iter().map(Path::new).filter(|path| path.is_absolute());
    let in_argument = |path| find(path).filter(|place| may_become_script(path, &place.path));
    file.and_then(|file| find(&file)).or_else(|| paths.find_map(in_argument))
}

/// Returns true if whoever can change `place` can put a script at `path`. That isn't so for
/// /dev/null or a service's own directory. A missing file in /tmp is taken for output.
fn may_become_script(path: &Path, place: &Path) -> bool {
    let kind = place.symlink_metadata().map(|meta| meta.file_type());
    let is_readable = kind.is_ok_and(|kind| kind.is_file() || kind.is_fifo() || kind.is_symlink());
    let is_of_kernel = place.starts_with("/proc") || path.parent() == Some(Path::new("/dev"));
    !is_of_kernel && (is_readable || path != place)
}

/// Reports why programs can't run as their own `user`. The daemon calls this, too, when it reloads
/// the file.
pub(super) fn check_program_users(
    resolved: &ResolvedConfig,
    daemon: Uid,
    diagnostics: &mut Diagnostics,
) {
    let config = &resolved.config;
    let users_by_key = config.programs().filter_map(|program| Some((program.key, program.user?)));
    let users: BTreeSet<(&'static str, &str)> = users_by_key.collect();
    let Some((first_key, _)) = users.first() else { return };
    for (key, reason) in
        users.iter().filter_map(|(key, user)| Some((key, capabilities::find_login(user).err()?)))
    {
        diagnostics.add_problem(key, reason.to_string());
    }
    let describe_replaceable = |program: ConfiguredProgram<'_>| {
        let user = program.user?;
        let place = find_replaceable_program(program.command, user)?;
        let (path, advice) = (quote_path(&place.path), place.advice());
        let text = format!(
            "other users can change {path}, and so could run any program as {user}. To prevent that, run {advice}. If it is only data in an argument, move the command into a script"
        );
        Some((program.key, text))
    };
    for (key, text) in config.programs().filter_map(describe_replaceable).collect::<BTreeSet<_>>() {
        diagnostics.add_problem(key, text);
    }
    if daemon.is_root() {
        let reason = "programs can only have their own `user` if the daemon doesn't run as root. Add `user: kube-vip`, or another user, at the top level of the file";
        diagnostics.add_problem(first_key, reason);
    }
}

/// Finds the program of a command, like execvp(3).
fn find_executable(name: &str) -> Result<PathBuf, Errno> {
    let check_executable = |file: &Path| {
        access(file, AccessFlags::X_OK)?;
        if file.is_dir() { Err(Errno::EISDIR) } else { Ok(file.to_owned()) }
    };
    if name.contains('/') {
        return check_executable(Path::new(name));
    }
    let path = std::env::var_os("PATH").unwrap_or_default();
    std::env::split_paths(&path)
        .map(|dir| check_executable(&dir.join(name)))
        .find(Result::is_ok)
        .unwrap_or(Err(Errno::ENOENT))
}

/// Reports if the daemon can't write to its state directory or to that of its control socket.
/// `start` creates missing directories, and makes the daemon's user their owner.
///
/// The node also works while these disks are full or read-only.
pub(super) fn check_directories(
    resolved: &ResolvedConfig,
    (uid, gid): (Uid, Gid),
    diagnostics: &mut Diagnostics,
) {
    let config = &resolved.config;
    let state = (config.holder_choice != HolderChoice::SingleNode).then_some((
        "stateDir",
        config.state_dir.as_path(),
        "set stateDir to another directory",
    ));
    let socket = config.control_socket.parent().map(|directory| ("", directory, "start as root"));
    for (key, directory, advice) in state.into_iter().chain(socket) {
        let existing =
            directory.ancestors().find(|ancestor| ancestor.exists()).unwrap_or(directory);
        let Err(error) = try_write(existing) else { continue };
        // Without CAP_DAC_OVERRIDE, root can't write to a directory that an earlier start gave to
        // the daemon's user. That's fine: the daemon can.
        let belongs_to_daemon = existing
            .metadata()
            .is_ok_and(|meta| meta.uid() == uid.as_raw() && meta.mode() & 0o300 == 0o300);
        if error.kind() == io::ErrorKind::PermissionDenied && belongs_to_daemon {
            continue;
        }
        let path = quote_path(directory);
        if matches!(
            error.kind(),
            io::ErrorKind::ReadOnlyFilesystem
                | io::ErrorKind::StorageFull
                | io::ErrorKind::QuotaExceeded
        ) {
            let text = format!(
                "can't write to {path}: {error}. Until that works, this node forgets its votes when it restarts, and then has to wait before it can vote again"
            );
            diagnostics.add_warning(key, text);
            continue;
        }
        let existing = quote_path(existing);
        let text = format!(
            "can't write to {existing}: {error}. Either {advice}, or run `sudo install -d -o {uid} -g {gid} {path}`"
        );
        if key.is_empty() {
            // The control socket can be in another directory.
            diagnostics.add_warning(key, text);
            continue;
        }
        diagnostics.add_problem(key, text);
        if let (io::ErrorKind::PermissionDenied, Some(problem)) =
            (error.kind(), diagnostics.problems.last_mut())
        {
            problem.is_missing_privilege = true;
        }
    }
}

/// Creates a file without a name, which disappears when it is closed.
fn try_write(directory: &Path) -> io::Result<()> {
    match File::options().write(true).custom_flags(libc::O_TMPFILE).open(directory) {
        // The permissions are fine, but this file system doesn't support files without a name.
        Err(e) if e.raw_os_error() == Some(libc::EOPNOTSUPP) => Ok(()),
        opened => opened.map(drop),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs::{self, Permissions};
    use std::os::unix::fs::PermissionsExt;

    #[test]
    fn a_script_in_an_argument_must_not_be_replaceable() {
        let open = std::env::temp_dir().join(format!("kube-vip-arguments-{}", std::process::id()));
        let (script, missing) = (open.join("hook.sh"), open.join("later.sh"));
        fs::create_dir(&open).expect("created");
        fs::write(&script, "true").expect("written");
        fs::set_permissions(&open, Permissions::from_mode(0o777)).expect("changed");
        let is_refused = |argument: &Path| {
            let command = ["/bin/sh".to_owned(), argument.display().to_string()];
            find_replaceable_program(&command, "root").is_some()
        };
        let found = [&script, &missing].map(|path| is_refused(path));
        fs::remove_dir_all(&open).expect("removed");
        assert_eq!(found, [true, true]);
        for harmless in
            ["-c", "/dev/null", "/dev/stdout", "/proc/self/status", "/run/no.pid", "/tmp"]
        {
            assert!(!is_refused(Path::new(harmless)), "{harmless}");
        }
    }

    #[test]
    fn advice_is_safe_to_print_and_to_paste() {
        let place = OpenPlace { path: "/a\u{1b}$(b)'".into(), writer: Writer::Anyone };
        assert!(place.advice().starts_with(r"`sudo chown root $'/a\x1b\x24\x28b\x29\x27' && "));
        assert_eq!(quote_path(Path::new("/etc/kube-vip")), "/etc/kube-vip");
    }
}
