//! Promises that have to survive a restart of the daemon.

use kube_vip_holds::SavedPromises;
use kube_vip_sys::{file, host};
use log::warn;
use std::cell::{Cell, RefCell};
use std::fs::File;
use std::io::{self, ErrorKind};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The file in `/run` with this node's promises.
///
/// It is written without waiting for a disk, because it only has to last until the next boot.
///
/// Voting needs no free disk space. If promises can't be written, the file is emptied instead, so
/// that this node can't read older ones after a restart. Then it waits until all have expired.
#[derive(Debug)]
pub struct PromiseFile {
    path: PathBuf,
    boot_id: String,
    /// Stays open and is overwritten in place. So it can still be written or emptied if the disk
    /// is full or read-only by then, or if somebody has removed the directory.
    file: RefCell<Option<File>>,
    /// Promises that the file contradicts. Until that changes, this node must not send any promise.
    unwritten: RefCell<Option<SavedPromises>>,
    is_error_logged: Cell<bool>,
}

impl PromiseFile {
    pub fn new(path: PathBuf, boot_id: String) -> Self {
        Self {
            path,
            boot_id,
            file: RefCell::default(),
            unwritten: RefCell::default(),
            is_error_logged: Cell::new(false),
        }
    }

    /// Uses the boot id of the kernel. If there is none, promises of an earlier run can't be read.
    pub fn for_this_boot(path: PathBuf) -> Self {
        let boot_id =
            host::boot_id().unwrap_or_else(|| format!("unknown to process {}", std::process::id()));
        Self::new(path, boot_id)
    }

    /// Returns what earlier runs promised since the machine was booted. `None` if that isn't known.
    pub fn read(&self) -> Option<SavedPromises> {
        let saved = std::fs::read(&self.path);
        *self.file.borrow_mut() = self.open().ok(); // `ensure_written` tries again
        SavedPromises::decode(&saved.ok()?, &self.boot_id)
    }

    /// Writes the promises. [`PromiseFile::ensure_written`] tells whether they count.
    pub fn write(&self, promises: SavedPromises) {
        *self.unwritten.borrow_mut() = Some(promises);
        self.ensure_written();
    }

    /// Returns true if this node can't contradict its promises after a restart: they are in the
    /// file, or nothing is.
    pub fn ensure_written(&self) -> bool {
        let mut unwritten = self.unwritten.borrow_mut();
        let Some(promises) = &*unwritten else { return true };
        if let Err(e) = self.overwrite(&promises.encode(&self.boot_id)) {
            let is_empty = self.clear().is_ok();
            if !self.is_error_logged.replace(true) {
                let effect = match is_empty {
                    true => "After a restart, this node waits before it votes for address holders",
                    false => "This node doesn't vote for address holders until that works",
                };
                warn!("can't write {}: {e}. {effect}", self.path.display());
            }
            if !is_empty {
                return false;
            }
        }
        *unwritten = None;
        true
    }

    fn open(&self) -> io::Result<File> {
        let open = || File::options().write(true).create(true).truncate(false).open(&self.path);
        // a file of another user can't be written, but perhaps replaced
        open().or_else(|_| std::fs::remove_file(&self.path).and_then(|()| open()))
    }

    /// Replaces the content. If this is interrupted, the checksum is wrong and nothing can be read.
    fn overwrite(&self, content: &[u8]) -> io::Result<()> {
        let mut slot = self.file.borrow_mut();
        let file = match slot.take() {
            Some(file) => file,
            None => self.open()?,
        };
        let file = slot.insert(file);
        file.write_all_at(content, 0)?;
        file.set_len(content.len() as u64)
    }

    /// Makes sure that there are no promises in the file. This needs no disk space.
    fn clear(&self) -> io::Result<()> {
        match &*self.file.borrow() {
            Some(file) => file.set_len(0),
            None if self.path.try_exists()? => Err(ErrorKind::AlreadyExists.into()),
            None => Ok(()),
        }
    }
}

/// Returns the longest promise that this node may have made before it started, or makes from now
/// on: `needed`, or what an earlier run needed.
///
/// The value is on the disk when this returns: after a restart of the machine, which deletes the
/// promises themselves, the node has to wait this long before it makes new ones.
///
/// # Errors
/// A message for the user.
pub fn save_max_promise(state_dir: &Path, needed: Duration) -> Result<Duration, String> {
    let path = state_dir.join("longest-promise");
    let error = |verb: &str, e: io::Error| format!("can't {verb} {}: {e}", path.display());
    let saved = match std::fs::read(&path) {
        // A damaged file counts as zero: the timing rarely changes, so `needed` is nearly always
        // right.
        Ok(bytes) => String::from_utf8_lossy(&bytes)
            .trim()
            .parse()
            .map(Duration::from_millis)
            .unwrap_or_default(),
        Err(e) if e.kind() == ErrorKind::NotFound => Duration::ZERO,
        Err(e) => return Err(error("read", e)),
    };
    if saved >= needed {
        return Ok(saved);
    }
    let text = format!("{}\n", needed.as_micros().div_ceil(1000));
    std::fs::create_dir_all(state_dir)
        .and_then(|()| file::replace_file(&path, text.as_bytes()))
        .map_err(|e| error("write", e))?;
    Ok(needed)
}

#[cfg(test)]
mod tests {
    use super::*;
    use kube_vip_holds::release_proof::ReleaseHash;
    use kube_vip_holds::{HoldId, Rank, SavedPromise};
    use nix::fcntl::{FcntlArg, SealFlag, fcntl};
    use nix::sys::memfd::{MFdFlags, memfd_create};
    use std::os::fd::AsRawFd;

    fn directory(name: &str) -> PathBuf {
        std::env::temp_dir().join(format!("kube-vip-{name}-{}", std::process::id()))
    }

    #[test]
    fn promises_can_be_read_until_the_next_boot() {
        let dir = directory("memory");
        let file = |boot: &str| PromiseFile::new(dir.join("n1.holds"), boot.to_string());
        let first = file("a");
        assert_eq!(first.read(), None);
        first.write(SavedPromises::default());
        assert!(first.ensure_written() && file("a").read().is_none(), "its directory is missing");
        std::fs::create_dir_all(&dir).expect("the temporary directory is writable");
        first.write(SavedPromises::default());
        assert!(first.ensure_written());
        assert_eq!((file("a").read(), file("b").read()), (Some(SavedPromises::default()), None));
        std::fs::remove_dir_all(&dir).expect("removed");
    }

    #[test]
    fn no_promise_counts_while_older_ones_are_in_the_file() {
        let path = directory("occupied");
        let file = PromiseFile::new(path.clone(), String::new());
        std::fs::create_dir_all(&path).expect("the temporary directory is writable");
        file.write(SavedPromises::default());
        assert!(!file.ensure_written(), "something is there that can't be changed");
        std::fs::remove_dir(&path).expect("removed");
        assert!(file.ensure_written(), "it tries again");
        assert_eq!(file.read(), Some(SavedPromises::default()));
        std::fs::remove_file(&path).expect("removed");
    }

    #[test]
    fn a_full_disk_leaves_no_older_promises_in_the_file() {
        let storage = memfd_create(c"full", MFdFlags::MFD_ALLOW_SEALING).expect("a file");
        let path = PathBuf::from(format!("/proc/self/fd/{}", storage.as_raw_fd()));
        let file = PromiseFile::new(path, String::new());
        file.write(SavedPromises::default());
        assert_eq!(file.read(), Some(SavedPromises::default()));
        // from now on, the file can't grow
        fcntl(&storage, FcntlArg::F_ADD_SEALS(SealFlag::F_SEAL_GROW)).expect("sealed");
        let promise = SavedPromise {
            hold: HoldId::default(),
            rank: Rank::default(),
            release_hash: ReleaseHash::default(),
            duration: Duration::ZERO,
        };
        file.write(SavedPromises { promises: [([10, 0, 0, 1].into(), promise)].into() });
        assert!(file.ensure_written(), "the promise counts");
        assert_eq!(file.read(), None, "the next run has to wait");
    }

    #[test]
    fn the_longest_promise_of_all_runs_is_saved() {
        let dir = directory("longest");
        for (needed, longest) in [(250, 250), (7000, 7000), (60, 7000)] {
            assert_eq!(
                save_max_promise(&dir, Duration::from_millis(needed)),
                Ok(Duration::from_millis(longest))
            );
        }
        std::fs::write(dir.join("longest-promise"), [0xb7, b'0']).expect("written");
        assert_eq!(
            save_max_promise(&dir, Duration::from_millis(60)),
            Ok(Duration::from_millis(60)),
            "a damaged file counts as zero"
        );
        std::fs::remove_dir_all(&dir).expect("removed");
    }
}
