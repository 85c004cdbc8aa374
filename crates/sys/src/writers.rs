//! Finds out who, apart from root, can change what is at a path.

use libc::{S_ISVTX, S_IWGRP, S_IWOTH};
use nix::sys::statvfs::{FsFlags, statvfs};
use nix::unistd::{Gid, Uid, User};
use std::fs::Metadata;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// The kernel's own limit on symbolic links in one path (path_resolution(7)).
const MAX_LINKS: usize = 40;

/// Who can change a file or directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Writer {
    /// The owner, who can always change the mode.
    Owner(Uid),
    /// The members of a group with permission to write.
    Group(Gid),
    /// Every user. Also assumed for a path with too many symbolic links.
    Anyone,
}

/// A file or directory that somebody other than root can change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OpenPlace {
    /// The checked path itself, a directory above it, or a place where a link leads.
    pub path: PathBuf,
    /// Who can change this place. If several can, the owner is named first.
    pub writer: Writer,
}

impl OpenPlace {
    /// Says what to do so that only root can change the checked file, e.g. "run `sudo chown …`".
    /// `usual_directory` is where such a file belongs.
    pub fn advice(&self, usual_directory: &str) -> String {
        // Giving a home directory to root would take it away from its user.
        if self.path.ancestors().any(is_home_directory) {
            return format!("copy the file to {usual_directory} with `sudo`, and use that copy");
        }
        format!("run `sudo chown root {0} && sudo chmod go-w {0}`", quote_path(&self.path))
    }
}

/// Returns true for a directory in /home, and for the home of any other user but root, such as
/// /var/lib/postgresql.
fn is_home_directory(path: &Path) -> bool {
    if path.parent() == Some(Path::new("/home")) {
        return true;
    }

    let Ok(meta) = path.metadata() else { return false };
    let Ok(Some(owner)) = User::from_uid(Uid::from_raw(meta.uid())) else { return false };
    !owner.uid.is_root() && owner.dir.canonicalize().ok() == path.canonicalize().ok()
}

/// Returns a path as one word that is safe to print, and to paste into a shell.
pub fn quote_path(path: &Path) -> String {
    let mut word = String::new();
    for &byte in path.as_os_str().as_bytes() {
        if byte.is_ascii_alphanumeric() || b"/._-+@:,=".contains(&byte) {
            word.push(byte.into());
        } else {
            word += &format!("\\x{byte:02x}");
        }
    }

    // A shell only understands these escapes inside `$'…'`.
    if word.contains('\\') { format!("$'{word}'") } else { word }
}

/// Returns the first place on the way to `path` that somebody other than root can change, also
/// where symbolic links lead. If there is none, only root can change what is at this path later.
///
/// Later places aren't examined, because whoever can change the first one controls the rest of the
/// path. `administrator` is a user, with that user's own group, who is trusted like root.
pub fn find_open_place(path: &Path, administrator: Option<(Uid, Gid)>) -> Option<OpenPlace> {
    first_open_place(&std::path::absolute(path).ok()?, administrator, &mut 0)
}

/// Goes from `/` down to the absolute `path`, and returns the first file or directory that somebody
/// other than root and the `administrator` can change. `None` if there is no such place.
///
/// The targets of symbolic links are searched too. `links` counts the links followed so far.
fn first_open_place(
    path: &Path,
    administrator: Option<(Uid, Gid)>,
    links: &mut usize,
) -> Option<OpenPlace> {
    let steps: Vec<&Path> = path.ancestors().collect();
    for step in steps.into_iter().rev() {
        let Some(parent) = step.parent() else { continue };

        let Ok(meta) = step.symlink_metadata() else {
            // This step doesn't exist. If its parent has the sticky bit, like /tmp, anyone can
            // create it.
            let is_shared = parent.metadata().is_ok_and(|meta| meta.mode() & S_ISVTX != 0);
            return is_shared.then(|| OpenPlace { path: step.to_owned(), writer: Writer::Anyone });
        };
        if let Some(writer) = find_writer(step, &meta, administrator) {
            return Some(OpenPlace { path: step.to_owned(), writer });
        }

        if let Ok(target) = step.read_link() {
            *links += 1;
            // The links probably form a loop. The path can't be verified, so assume the worst.
            if *links > MAX_LINKS {
                return Some(OpenPlace { path: step.to_owned(), writer: Writer::Anyone });
            }
            if let Some(place) = first_open_place(&parent.join(target), administrator, links) {
                return Some(place);
            }
        }
    }
    None
}

/// Returns who can change one file or directory, apart from root and the `administrator`.
fn find_writer(path: &Path, meta: &Metadata, administrator: Option<(Uid, Gid)>) -> Option<Writer> {
    let owner = Uid::from_raw(meta.uid());
    let group = Gid::from_raw(meta.gid());

    let is_owner_trusted = owner.is_root() || administrator.is_some_and(|(uid, _)| uid == owner);
    if !is_owner_trusted {
        return Some(Writer::Owner(owner));
    }

    // The mode of a symbolic link has no effect.
    let only_owner_writes = meta.mode() & (S_IWGRP | S_IWOTH) == 0 || meta.is_symlink();
    // With the sticky bit, others can't replace what isn't theirs.
    let is_sticky = meta.is_dir() && meta.mode() & S_ISVTX != 0;
    if only_owner_writes || is_sticky || is_config_map(path) {
        return None;
    }

    if meta.mode() & S_IWOTH != 0 {
        return Some(Writer::Anyone);
    }
    let is_group_trusted = administrator == Some((owner, group));
    if is_group_trusted { None } else { Some(Writer::Group(group)) }
}

/// Recognizes a ConfigMap, which Kubernetes mounts read-only as a directory with mode 777.
///
/// Any other read-only mount proves nothing, because its files may be writable by another path.
fn is_config_map(directory: &Path) -> bool {
    let Ok(data_link) = directory.join("..data").symlink_metadata() else { return false };
    data_link.is_symlink()
        && data_link.uid() == 0
        && statvfs(directory).is_ok_and(|mount| mount.flags().contains(FsFlags::ST_RDONLY))
}
