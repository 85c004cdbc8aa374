//! Finds out who, apart from root, can change what is at a path.

use nix::sys::statvfs::{FsFlags, statvfs};
use nix::unistd::{Gid, Uid};
use std::fs::Metadata;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// The kernel follows no more symbolic links either (path_resolution(7)).
const MAX_LINKS: usize = 40;

/// Who can change a file or directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Writer {
    Owner(Uid),
    Group(Gid),
    Anyone,
}

/// A file or directory that somebody other than root can change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OpenPlace {
    pub path: PathBuf,
    pub writer: Writer,
}

impl OpenPlace {
    /// Returns the commands after which only root can change it.
    pub fn advice(&self) -> String {
        format!("`sudo chown root {0} && sudo chmod go-w {0}`", quote_path(&self.path))
    }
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
    if word.contains('\\') { format!("$'{word}'") } else { word }
}

/// Returns the first place on the way to `path` that somebody other than root can change, also
/// where symbolic links lead. If there is none, only root can change what is at this path later.
///
/// Only the first one means anything, because its writer decides what comes after it. The user
/// `administrator`, with its own group, counts as root.
pub fn find_open_place(path: &Path, administrator: Option<(Uid, Gid)>) -> Option<OpenPlace> {
    walk(&std::path::absolute(path).ok()?, administrator, &mut 0)
}

fn walk(path: &Path, administrator: Option<(Uid, Gid)>, links: &mut usize) -> Option<OpenPlace> {
    let steps: Vec<(&Path, &Path)> = path.ancestors().zip(path.ancestors().skip(1)).collect();
    for (step, parent) in steps.into_iter().rev() {
        let open = |writer| Some(OpenPlace { path: step.to_owned(), writer });
        let Ok(meta) = step.symlink_metadata() else {
            // In a directory like /tmp, anyone can still create it.
            let is_shared = parent.metadata().is_ok_and(|meta| meta.mode() & 0o1000 != 0);
            return open(Writer::Anyone).filter(|_| is_shared);
        };
        if let Some(writer) = find_writer(step, &meta, administrator) {
            return open(writer);
        }
        if let Ok(target) = step.read_link() {
            *links += 1;
            if *links > MAX_LINKS {
                return open(Writer::Anyone);
            }
            if let Some(place) = walk(&parent.join(target), administrator, links) {
                return Some(place);
            }
        }
    }
    None
}

fn find_writer(path: &Path, meta: &Metadata, administrator: Option<(Uid, Gid)>) -> Option<Writer> {
    let (owner, group) = (Uid::from_raw(meta.uid()), Gid::from_raw(meta.gid()));
    if !owner.is_root() && administrator.is_none_or(|(uid, _)| uid != owner) {
        return Some(Writer::Owner(owner));
    }
    // With the sticky bit, others can't replace what isn't theirs.
    let is_sticky = meta.is_dir() && meta.mode() & 0o1000 != 0;
    // Kubernetes mounts a ConfigMap read-only, as a directory with mode 777. Elsewhere, a read-only
    // mount says nothing: the same files may be writable by another path.
    let is_config_map = || {
        path.join("..data").symlink_metadata().is_ok_and(|it| it.is_symlink() && it.uid() == 0)
            && statvfs(path).is_ok_and(|fs| fs.flags().contains(FsFlags::ST_RDONLY))
    };
    if meta.mode() & 0o022 == 0 || meta.is_symlink() || is_sticky || is_config_map() {
        None
    } else if meta.mode() & 0o002 != 0 {
        Some(Writer::Anyone)
    } else {
        (administrator != Some((owner, group))).then_some(Writer::Group(group))
    }
}
