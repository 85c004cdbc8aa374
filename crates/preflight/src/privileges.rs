//! Root trusts a configuration file that only root can change, and refuses any other.
//!
//! The file names users, programs and paths. Whoever can change it could act as root.

use kube_vip_config::{Config, RUNTIME_DIR, SECRET_MARKER, STATE_FILES, STATE_ROOT};
use kube_vip_sys::capabilities;
use kube_vip_sys::writers::{OpenPlace, Writer, find_open_place, quote_path};
use nix::unistd::{Gid, Uid};
use std::fs::{File, Metadata, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt, fchown, lchown};
use std::path::{Path, PathBuf};

/// Why root doesn't use a configuration file.
#[derive(Debug, thiserror::Error)]
pub enum UntrustedFile {
    /// Another user could still create it.
    #[error("{0} doesn't exist")]
    Missing(PathBuf),
    #[error(
        "other users can change {}, and so could run any program as root. To prevent that, run {}",
        quote_path(&.0.path),
        .0.advice()
    )]
    Open(OpenPlace),
}

/// Call it before reading a configuration file that this process may act on.
///
/// # Errors
/// kube-vip was started as root, and another user can change the file.
pub fn check_file_owner(file: &Path) -> Result<(), UntrustedFile> {
    match find_untrusted(file).filter(|_| super::StartPrivileges::get().can_change_user) {
        None => Ok(()),
        Some(place) if !place.path.exists() => Err(UntrustedFile::Missing(file.to_owned())),
        Some(place) => Err(UntrustedFile::Open(place)),
    }
}

/// Like [`find_open_place`]. Whoever has typed `sudo` is trusted, having root's permissions anyway.
fn find_untrusted(path: &Path) -> Option<OpenPlace> {
    let number = |name| std::env::var(name).ok()?.parse().ok();
    let ids = number("SUDO_UID").zip(number("SUDO_GID"));
    find_open_place(path, ids.map(|(uid, gid)| (Uid::from_raw(uid), Gid::from_raw(gid))))
}

/// Returns why root can't run the daemon as `uid`.
pub(super) fn find_state_problem(config: &Config, uid: Uid) -> Option<String> {
    let state = config.state_dir.as_path();
    let is_closed = |meta: Metadata| meta.uid() == 0 && meta.mode() & 0o002 == 0;
    if !uid.is_root() && state.metadata().is_ok_and(is_closed) && has_other_use(state) {
        return Some(format!(
            "{0} contains other files, so the daemon's user (uid {uid}) doesn't get it. Set stateDir to a directory of its own, e.g. {0}/kube-vip",
            state.display()
        ));
    }
    let checked = if is_default_directory(state) { Path::new(STATE_ROOT) } else { state };
    let place = find_untrusted(checked).filter(|place| match place.writer {
        Writer::Owner(owner) => owner != uid,
        Writer::Group(_) => uid.is_root(),
        Writer::Anyone => false, // as in a Pod's emptyDir
    })?;
    Some(format!(
        "{} belongs to other users than the daemon's (uid {uid}). Set stateDir to another directory, or `user` to its owner",
        place.path.display()
    ))
}

/// Creates the directories that the daemon writes to, and makes its user their owner.
///
/// Errors don't matter here: `check_machine` has reported them, and the node works without.
pub fn make_directories(config: &Config, uid: Uid, gid: Gid) {
    for directory in [config.state_dir.as_path()].into_iter().chain(config.control_socket.parent())
    {
        if capabilities::can_change_user() {
            give_directory(directory, uid, gid);
        } else {
            let _ = std::fs::create_dir_all(directory);
        }
    }
}

fn is_default_directory(path: &Path) -> bool {
    path == Path::new(RUNTIME_DIR) || path.parent() == Some(Path::new(STATE_ROOT))
}

/// Returns true if this is a shared directory like /tmp, or contains more than a node's state.
fn has_other_use(directory: &Path) -> bool {
    let is_state = |file: PathBuf| {
        let mut names = STATE_FILES.iter().chain(&[SECRET_MARKER, "lost+found"]);
        names.any(|name| file.file_stem() == Some(name.as_ref()))
    };
    let is_shared = directory.metadata().is_ok_and(|meta| meta.mode() & 0o1000 != 0);
    let mut entries = std::fs::read_dir(directory).into_iter().flatten().flatten();
    !is_default_directory(directory) && (is_shared || !entries.all(|entry| is_state(entry.path())))
}

/// Creates a directory for a user. An existing one changes its owner if it is one of kube-vip's own,
/// or root's and has no other use. Does nothing if another user could replace it by a link.
fn give_directory(directory: &Path, uid: Uid, gid: Gid) {
    if directory.parent().is_none_or(|parent| find_untrusted(parent).is_some()) {
        return;
    }
    let give = || -> io::Result<()> {
        std::fs::create_dir_all(directory)?;
        let flags = libc::O_NOFOLLOW | libc::O_DIRECTORY;
        let opened = File::options().read(true).custom_flags(flags).open(directory)?;
        let meta = opened.metadata()?;
        let is_foreign = meta.uid() != 0 && !is_default_directory(directory);
        if meta.uid() == uid.as_raw() || is_foreign || has_other_use(directory) {
            return Ok(());
        }
        // The old owner must not change anything from here on.
        fchown(&opened, Some(0), None)?;
        opened.set_permissions(Permissions::from_mode(meta.mode() & !0o022))?;
        for entry in std::fs::read_dir(directory)?.flatten() {
            let Ok(meta) = entry.metadata() else { continue };
            let is_state = STATE_FILES.iter().any(|name| entry.file_name() == *name);
            if meta.is_symlink() && meta.uid() != 0 {
                std::fs::remove_file(entry.path())?; // the next daemon would write through it
            } else if is_state && meta.is_file() && meta.nlink() == 1 {
                lchown(entry.path(), Some(uid.as_raw()), Some(gid.as_raw()))?;
            }
        }
        fchown(&opened, Some(uid.as_raw()), Some(gid.as_raw()))
    };
    if let Err(e) = give() {
        log::debug!("can't give {} to uid {uid}: {e}", directory.display());
    }
}
