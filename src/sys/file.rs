//! Replaces files atomically: after a crash, a file has its old content or its new one.

use std::fs::File;
use std::io::{self, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, fchown};
use std::path::Path;

/// Writes a new file beside the old one and renames it. The new content survives a power failure as
/// soon as this returns.
pub fn replace_file(path: &Path, bytes: &[u8]) -> io::Result<()> {
    replace_with_mode(path, bytes, 0o666) // less the umask
}

/// Like [`replace_file`]. Only the owner can read the file.
pub fn replace_private_file(path: &Path, bytes: &[u8]) -> io::Result<()> {
    replace_with_mode(path, bytes, 0o600)
}

fn replace_with_mode(path: &Path, bytes: &[u8], mode: u32) -> io::Result<()> {
    let new = path.with_extension("new");
    let _ = std::fs::remove_file(&new); // a crash may have left one that belongs to another user
    let mut file = File::options().write(true).create_new(true).mode(mode).open(&new)?;
    file.write_all(bytes)?;
    file.sync_all()?;
    std::fs::rename(&new, path)?;
    sync_parent_directory(path)
}

/// Like [`replace_file`], but keeps the file's permissions and group, and replaces the target of a symbolic
/// link instead of the link.
pub fn replace_keeping_mode(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let path = path.canonicalize()?;
    let old = std::fs::metadata(&path)?;
    let new = path.with_extension("new");
    let _ = std::fs::remove_file(&new);
    let mut file = File::options().write(true).create_new(true).open(&new)?;
    // Only root and members of the group may set it. For others, the directory decides.
    let _ = fchown(&file, None, Some(old.gid()));
    file.set_permissions(old.permissions())?;
    file.write_all(bytes)?;
    file.sync_all()?;
    let replaced = std::fs::rename(&new, &path).and_then(|()| sync_parent_directory(&path));
    if replaced.is_err() {
        let _ = std::fs::remove_file(&new);
    }
    replaced
}

/// Makes the creation, renaming or removal of a file survive a power failure.
pub fn sync_parent_directory(path: &Path) -> io::Result<()> {
    path.parent().map_or(Ok(()), |directory| File::open(directory)?.sync_all())
}
