//! Root trusts a configuration file that only root can change, and refuses any other.
//!
//! The file names users, programs and paths. Whoever can change it could act as root.

use kube_vip_config::{Config, RUNTIME_DIR, SECRET_MARKER, STATE_FILES, STATE_ROOT};
use kube_vip_sys::capabilities;
use kube_vip_sys::writers::{OpenPlace, Writer, find_open_place, quote_path};
use nix::unistd::{Gid, Uid};
use std::fs::{File, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt, fchown, lchown};
use std::path::{Path, PathBuf};

const ROOT_UID: u32 = 0;

// Bits of a file's mode.
const GROUP_WRITE: u32 = 0o020;
const OTHERS_WRITE: u32 = 0o002;
/// Marks a directory that many users share, like /tmp.
const STICKY: u32 = 0o1000;

/// Why root doesn't use a configuration file.
#[derive(Debug, thiserror::Error)]
pub enum UntrustedFile {
    /// The file doesn't exist, and another user could create it.
    #[error("{0} doesn't exist")]
    Missing(PathBuf),
    /// Another user can change the file, or a part of its path.
    #[error(
        "other users can change {}, and so could run any program as root. To prevent that, {}",
        quote_path(&.0.path),
        .0.advice("/etc/kube-vip")
    )]
    Open(OpenPlace),
}

/// Checks that a configuration file is safe to act on. Call this before reading the file.
///
/// # Errors
/// kube-vip was started as root, and another user can change the file or could create it.
pub fn check_file_owner(file: &Path) -> Result<(), UntrustedFile> {
    let Some(writable) = find_untrusted(file) else { return Ok(()) };
    // A process that can't act as other users has no root privileges to protect.
    if !super::StartPrivileges::get().can_change_user {
        return Ok(());
    }

    // `writable` is the first step on the way to `file` that another user controls. If that step
    // doesn't exist, as with a free name in /tmp, then `file` doesn't exist either. Saying so helps
    // more than advice about permissions.
    if writable.path.exists() {
        Err(UntrustedFile::Open(writable))
    } else {
        Err(UntrustedFile::Missing(file.to_owned()))
    }
}

/// Returns the first file or directory on the way to `path` that an untrusted user can change.
/// Trusted are root and the user who has typed `sudo`, who has root's permissions anyway.
fn find_untrusted(path: &Path) -> Option<OpenPlace> {
    find_open_place(path, find_sudo_user())
}

/// Returns the IDs of the user who has started this process with `sudo`.
fn find_sudo_user() -> Option<(Uid, Gid)> {
    let uid = std::env::var("SUDO_UID").ok()?.parse().ok()?;
    let gid = std::env::var("SUDO_GID").ok()?.parse().ok()?;
    Some((Uid::from_raw(uid), Gid::from_raw(gid)))
}

/// Returns why root can't let a daemon that runs as `uid` use the state directory.
pub(super) fn find_state_problem(config: &Config, uid: Uid) -> Option<String> {
    let state = config.state_dir.as_path();
    if !uid.is_root() && is_reserved_for_root(state) && has_other_use(state) {
        return Some(format!(
            "{0} contains other files, so the daemon's user (uid {uid}) doesn't get it. Set stateDir to a directory of its own, e.g. {0}/kube-vip",
            state.display()
        ));
    }

    if config.has_cluster() && stays_closed_to(state, uid) {
        return Some(describe_foreign(state, uid));
    }

    // For a default directory, only `STATE_ROOT` above it is checked: `give_directory` hands the
    // directory itself to the daemon's user, whoever owns it now.
    let checked = if is_default_directory(state) { Path::new(STATE_ROOT) } else { state };
    let place = find_untrusted(checked)?;
    let is_foreign = match place.writer {
        Writer::Owner(owner) => owner != uid,
        Writer::Group(_) => uid.is_root(),
        Writer::Anyone => false, // as in a Pod's emptyDir
    };
    is_foreign.then(|| describe_foreign(&place.path, uid))
}

fn describe_foreign(directory: &Path, uid: Uid) -> String {
    format!(
        "{} belongs to other users than the daemon's (uid {uid}). Set stateDir to another directory, or `user` to its owner",
        directory.display()
    )
}

/// Returns true if only another user can write to the directory, and `give_directory` won't change
/// that. This also stops a daemon with uid 0, which has dropped its capabilities.
fn stays_closed_to(directory: &Path, uid: Uid) -> bool {
    let Ok(meta) = directory.metadata() else { return false };
    let has_other_owner = meta.uid() != ROOT_UID && meta.uid() != uid.as_raw();
    let is_shared = meta.mode() & (GROUP_WRITE | OTHERS_WRITE) != 0;
    has_other_owner && !is_shared && !is_default_directory(directory)
}

/// Creates the directories that the daemon writes to, and makes its user their owner.
///
/// Errors are ignored: `check_machine` has reported them, and the node also works without these
/// directories.
pub fn make_directories(config: &Config, uid: Uid, gid: Gid) {
    make_directory(&config.state_dir, uid, gid);
    if let Some(directory) = config.control_socket.parent() {
        make_directory(directory, uid, gid);
    }
}

fn make_directory(directory: &Path, uid: Uid, gid: Gid) {
    if !capabilities::can_change_user() {
        let _ = std::fs::create_dir_all(directory);
        return;
    }

    if let Err(error) = give_directory(directory, uid, gid) {
        log::debug!("can't give {} to uid {uid}: {error}", directory.display());
    }
}

/// Returns true if root owns the directory, and it isn't writable for everybody.
fn is_reserved_for_root(directory: &Path) -> bool {
    directory.metadata().is_ok_and(|meta| meta.uid() == ROOT_UID && meta.mode() & OTHERS_WRITE == 0)
}

fn is_default_directory(path: &Path) -> bool {
    path == Path::new(RUNTIME_DIR) || path.parent() == Some(Path::new(STATE_ROOT))
}

/// Returns true if this is a shared directory like /tmp, or contains more than a node's state.
fn has_other_use(directory: &Path) -> bool {
    if is_default_directory(directory) {
        return false;
    }
    if directory.metadata().is_ok_and(|meta| meta.mode() & STICKY != 0) {
        return true;
    }

    let Ok(entries) = std::fs::read_dir(directory) else { return false };
    entries.flatten().any(|entry| !belongs_in_state_directory(&entry.path()))
}

/// Returns true if a node's state directory is expected to contain this file. The extension is
/// ignored, so that the temporary copy of a state file counts too.
fn belongs_in_state_directory(file: &Path) -> bool {
    let mut names = STATE_FILES.iter().chain(&[SECRET_MARKER, "lost+found"]);
    names.any(|name| file.file_stem() == Some(name.as_ref()))
}

/// Creates `directory` if it is missing, and makes `uid` and `gid` own it and its state files.
///
/// An existing directory only changes its owner if it is one of kube-vip's default directories, or
/// if it belongs to root and has no other use. Nothing is done if another user can change the
/// parent, because that user could replace the directory by a symbolic link.
fn give_directory(directory: &Path, uid: Uid, gid: Gid) -> io::Result<()> {
    let Some(parent) = directory.parent() else { return Ok(()) };
    if find_untrusted(parent).is_some() {
        return Ok(());
    }

    std::fs::create_dir_all(directory)?;
    let flags = libc::O_NOFOLLOW | libc::O_DIRECTORY;
    let opened = File::options().read(true).custom_flags(flags).open(directory)?;

    let meta = opened.metadata()?;
    let is_given_already = meta.uid() == uid.as_raw();
    let is_foreign = meta.uid() != ROOT_UID && !is_default_directory(directory);
    if is_given_already || is_foreign || has_other_use(directory) {
        return Ok(());
    }

    // Root takes the directory first, so that the old owner can't swap files in it while they are
    // given to the new owner.
    fchown(&opened, Some(ROOT_UID), None)?;
    opened.set_permissions(Permissions::from_mode(meta.mode() & !(GROUP_WRITE | OTHERS_WRITE)))?;

    give_state_files(directory, uid, gid)?;
    fchown(&opened, Some(uid.as_raw()), Some(gid.as_raw()))
}

/// Gives the state files in `directory` to a user, and removes symbolic links that aren't root's.
fn give_state_files(directory: &Path, uid: Uid, gid: Gid) -> io::Result<()> {
    for entry in std::fs::read_dir(directory)?.flatten() {
        let Ok(meta) = entry.metadata() else { continue };
        if meta.is_symlink() && meta.uid() != ROOT_UID {
            std::fs::remove_file(entry.path())?; // the next daemon would write through the link
            continue;
        }

        // With a second hard link, this could be any other file of the machine.
        let is_plain_file = meta.is_file() && meta.nlink() == 1;
        let is_state = STATE_FILES.iter().any(|name| entry.file_name() == *name);
        if is_state && is_plain_file {
            lchown(entry.path(), Some(uid.as_raw()), Some(gid.as_raw()))?;
        }
    }
    Ok(())
}
