//! Creates, locks and reads the state directory. All of this may block.

use crate::consensus::StorageError;
use kube_vip_sys::file;
use nix::errno::Errno;
use nix::fcntl::{Flock, FlockArg};
use nix::libc::{EOPNOTSUPP, O_TMPFILE};
use std::fs::File;
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

/// Returns the error of an action, for example "read".
pub(super) fn explain(action: &'static str, path: &Path, error: io::Error) -> StorageError {
    StorageError::Io { action, path: path.to_owned(), error }
}

/// Writes a file without a name to the directory, or to the one in which it would be created.
pub(super) fn try_write(path: &Path) -> io::Result<()> {
    let existing = path.ancestors().find(|ancestor| ancestor.symlink_metadata().is_ok());
    let directory = existing.unwrap_or(Path::new("."));

    match File::options().write(true).custom_flags(O_TMPFILE).open(directory) {
        // A full disk may still take an empty file.
        Ok(mut file) => file.write_all(&[0]),
        // The file system is writable, but has no files without a name.
        Err(error) if error.raw_os_error() == Some(EOPNOTSUPP) => Ok(()),
        Err(error) => Err(error),
    }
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
            file::create_private_directory(path)
                .map_err(|error| explain("create the state directory", path, error))?;
        }

        let file =
            File::open(path).map_err(|error| explain("open the state directory", path, error))?;
        match Flock::lock(file, FlockArg::LockExclusiveNonblock) {
            Ok(lock) => Ok(Self { path: path.to_path_buf(), _lock: lock }),
            Err((_, Errno::EWOULDBLOCK)) => Err(StorageError::InUse(path.to_owned())),
            Err((_, errno)) => Err(explain("lock the state directory", path, errno.into())),
        }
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
