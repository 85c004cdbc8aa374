//! The directories in which this process may keep its files.

use nix::unistd::{AccessFlags, access};
use std::path::{Path, PathBuf};

/// Returns the first directory in `$STATE_DIRECTORY`, which systemd sets (systemd.exec(5)).
pub fn state_directory() -> Option<PathBuf> {
    let value = std::env::var("STATE_DIRECTORY").ok()?;
    value.split(':').next().filter(|dir| dir.starts_with('/')).map(PathBuf::from)
}

/// Returns the user's state directory for this program (XDG Base Directory Specification).
pub fn user_state_directory() -> Option<PathBuf> {
    let base = match std::env::var_os("XDG_STATE_HOME") {
        Some(configured) => PathBuf::from(configured),
        None => PathBuf::from(std::env::var_os("HOME")?).join(".local/state"),
    };
    base.is_absolute().then(|| base.join("kube-vip"))
}

/// Returns true if this process can write to `directory`, or create it if it doesn't exist.
pub fn can_write(directory: &Path) -> bool {
    let existing = directory.ancestors().find(|dir| dir.is_dir());
    existing.is_some_and(|dir| access(dir, AccessFlags::W_OK | AccessFlags::X_OK).is_ok())
}
