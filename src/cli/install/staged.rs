//! Files that are written beside their place first. A full disk then shows before anything has changed,
//! and a crash leaves the old file or the new one.

use crate::cli::args::DEFAULT_CONFIG_PATH;
use crate::cli::print;
use kube_vip_common::os_error::OsError;
use kube_vip_sys::file::create_parent;
use std::fs::{self, File, Permissions};
use std::io::{self, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt, lchown};
use std::path::{Path, PathBuf};

/// A complete file under a temporary name. Dropping it removes that file.
pub(super) struct StagedFile {
    path: &'static Path,
    temporary: PathBuf,
}

/// Returns where the next content of `path` is staged. The name is fixed, so that the next command finds
/// what a killed one has left.
pub(super) fn temporary_path(path: &str) -> PathBuf {
    format!("{path}.installing").into()
}

impl StagedFile {
    /// Writes the next content of `path`. It gets exactly this `mode`, whatever the umask is.
    pub(super) fn write(path: &'static str, bytes: &[u8], mode: u32) -> Result<Self, OsError> {
        let staged = Self { path: Path::new(path), temporary: temporary_path(path) };
        staged.fill(bytes, mode).map_err(|e| OsError::for_file("write", staged.path, e))?;
        Ok(staged)
    }

    /// Like [`Self::write`], with the owner, group and mode that the configuration has now.
    pub(super) fn write_like_config(path: &'static str, bytes: &[u8]) -> Result<Self, OsError> {
        let failed = |error| OsError::for_file("write", path.as_ref(), error);
        let model = fs::metadata(DEFAULT_CONFIG_PATH).map_err(failed)?;
        let staged = Self::write(path, bytes, model.mode())?;
        lchown(&staged.temporary, Some(model.uid()), Some(model.gid())).map_err(failed)?;
        Ok(staged)
    }

    fn fill(&self, bytes: &[u8], mode: u32) -> io::Result<()> {
        create_parent(self.path)?;
        let _ = fs::remove_file(&self.temporary); // usually there is none

        let mut file =
            File::options().write(true).create_new(true).mode(0o600).open(&self.temporary)?;
        file.write_all(bytes)?;
        file.set_permissions(Permissions::from_mode(mode))?;
        file.sync_all()
    }

    pub(super) fn temporary_path(&self) -> &Path {
        &self.temporary
    }

    /// Replaces the old file, and says so. That survives a power cut as soon as this returns.
    pub(super) fn put_in_place(self) -> Result<(), OsError> {
        print(&format!("+ write {}", self.path.display()));
        self.rename_and_sync().map_err(|e| OsError::for_file("write", self.path, e))
    }

    fn rename_and_sync(&self) -> io::Result<()> {
        fs::rename(&self.temporary, self.path)?;

        let directory = self.path.parent().unwrap_or(self.path);
        File::open(directory)?.sync_all()
    }
}

impl Drop for StagedFile {
    fn drop(&mut self) {
        let _ = fs::remove_file(&self.temporary); // fails after it was put in place
    }
}
