//! Creates, locks and reads the state directory. All of this may block.

use crate::consensus::StorageError;
use nix::errno::Errno;
use nix::fcntl::{Flock, FlockArg};
use std::fs::{DirBuilder, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

/// Returns the error of an action, for example "read".
pub(super) fn explain(action: &'static str, path: &Path, error: io::Error) -> StorageError {
    StorageError::Io { action, path: path.to_owned(), error }
}

/// The state directory, locked for this process until dropped.
pub(crate) struct StateDir {
    path: PathBuf,
    _lock: Flock<File>,
}

impl StateDir {
    /// Locks the directory. Creates it with mode 0700 if it doesn't exist.
    pub(crate) fn open(path: &Path) -> Result<Self, StorageError> {
        if !path.is_dir() {
            create_directory(path)?;
        }

        let file =
            File::open(path).map_err(|error| explain("open the state directory", path, error))?;
        match Flock::lock(file, FlockArg::LockExclusiveNonblock) {
            Ok(lock) => Ok(Self { path: path.to_path_buf(), _lock: lock }),
            Err((_, Errno::EWOULDBLOCK)) => Err(StorageError::InUse(path.to_owned())),
            Err((_, errno)) => Err(explain("lock the state directory", path, errno.into())),
        }
    }

    /// Creates the directory again if somebody has deleted it. The new one isn't locked.
    pub(crate) fn restore(&self) -> Result<(), StorageError> {
        if self.path.is_dir() { Ok(()) } else { create_directory(&self.path) }
    }

    pub(crate) fn file_path(&self, name: &str) -> PathBuf {
        self.path.join(name)
    }

    /// Returns a file's contents, or `None` if it doesn't exist.
    pub(crate) fn read_file(&self, name: &str) -> Result<Option<Vec<u8>>, StorageError> {
        let path = self.file_path(name);
        match std::fs::read(&path) {
            Ok(bytes) => Ok(Some(bytes)),
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            Err(error) => Err(explain("read", &path, error)),
        }
    }
}

fn create_directory(path: &Path) -> Result<(), StorageError> {
    let created = DirBuilder::new().recursive(true).mode(0o700).create(path);
    created.map_err(|error| explain("create the state directory", path, error))?;

    // Until its parent is synced, a power failure could remove the directory with the votes in it.
    // The parent of a relative path with one part is "".
    let parent =
        path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."));
    let synced = File::open(parent).and_then(|parent| parent.sync_all());
    synced.map_err(|error| explain("sync the directory", parent, error))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_say_how_to_fix_the_problem() {
        let text =
            |kind| explain("write", Path::new("/state/vote"), io::Error::from(kind)).to_string();
        assert!(text(ErrorKind::ReadOnlyFilesystem).contains("remount"));
        assert!(text(ErrorKind::StorageFull).contains("free some space"));
        assert!(
            text(ErrorKind::PermissionDenied)
                .starts_with("can't write /state/vote: permission denied")
        );
    }
}
