//! Replaces files atomically: after a crash, a file has its old content or its new one.

use std::fs::{self, DirBuilder, File, Permissions};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt, PermissionsExt};
use std::path::Path;

/// Writes a new file beside the old one and renames it. The new content survives a power failure as
/// soon as this returns. Only the owner can read the file.
pub fn replace_private_file(path: &Path, bytes: &[u8]) -> io::Result<()> {
    replace(path, bytes, &|_| Ok(()))
}

/// Like [`replace_private_file`], but everybody can read the file, whatever the umask is.
pub fn replace_public_file(path: &Path, bytes: &[u8]) -> io::Result<()> {
    replace(path, bytes, &|file| file.set_permissions(Permissions::from_mode(0o644)))
}

/// Creates a directory that only its owner can use. It survives a power failure as soon as this
/// returns.
pub fn create_private_directory(path: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(path)?;

    // The parent of a relative path with one part is "".
    let parent = path.parent().filter(|parent| !parent.as_os_str().is_empty());
    File::open(parent.unwrap_or(Path::new(".")))?.sync_all()
}

/// Creates the missing directories above a file. Everybody can read them, whatever the umask is.
pub fn create_parent(path: &Path) -> io::Result<()> {
    let Some(parent) = path.parent() else { return Ok(()) };
    if parent.as_os_str().is_empty() || parent.exists() {
        return Ok(());
    }

    create_parent(parent)?;
    fs::create_dir(parent)?;
    fs::set_permissions(parent, Permissions::from_mode(0o755))
}

/// Replaces the file at `path` atomically, by writing a temporary file and renaming it. The
/// temporary file is created with mode 0600, and passed to `prepare` while it is still empty.
fn replace(path: &Path, bytes: &[u8], prepare: &dyn Fn(&File) -> io::Result<()>) -> io::Result<()> {
    let new = path.with_extension("new");
    let _ = fs::remove_file(&new); // a crash may have left one that belongs to another user

    let mut file = File::options().write(true).create_new(true).mode(0o600).open(&new)?;
    prepare(&file)?;
    file.write_all(bytes)?;
    file.sync_all()?;

    if let Err(e) = fs::rename(&new, path) {
        let _ = fs::remove_file(&new);
        return Err(e);
    }

    // Until the directory is on disk, a power failure can undo the renaming.
    if let Some(directory) = path.parent() {
        File::open(directory)?.sync_all()?;
    }
    Ok(())
}
