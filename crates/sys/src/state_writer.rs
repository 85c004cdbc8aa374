//! The only way to write to the state directory.
//!
//! The writer remembers what each file should contain. So it can write a file again that was deleted,
//! or whose last write has failed. It also knows whether the disk works: see [`StateWriter::fault`].
//!
//! All work runs on the disk thread of [`runtime::run_blocking`], in the order of the calls.

use crate::clock::Instant;
use crate::{file, runtime};
use kube_vip_common::disk_fault::DiskFault;
use nix::sys::statvfs::statvfs;
use nix::unistd::{AccessFlags, access};
use std::collections::{BTreeMap, VecDeque};
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

/// A disk counts as stalled if a job takes longer. A busy SD card needs a few seconds for a write.
const STALL_TIME: Duration = Duration::from_secs(10);
/// A disk with less room counts as full. That is enough to replace the usual files.
const MIN_FREE_BYTES: u64 = 64 * 1024;
/// A file that only exists while the writer tests the disk.
const TEST_FILE: &str = "test";

/// Writes the files of one state directory. All clones are the same writer, on any thread.
#[derive(Clone, Debug)]
pub struct StateWriter {
    directory: Arc<Path>,
    /// Never locked during a system call.
    state: Arc<Mutex<WriterState>>,
}

#[derive(Debug, Default)]
struct WriterState {
    /// False for a node that runs without a state directory, like some Pods. That is no fault.
    has_had_directory: bool,
    files: BTreeMap<&'static str, StateFile>,
    /// What the last check has found wrong with the file system.
    file_system_fault: Option<DiskFault>,
    /// When each unfinished job was queued, the oldest one first.
    queued_at: VecDeque<Instant>,
    /// A job of [`StateWriter::save_soon`] hasn't begun yet.
    is_save_queued: bool,
}

#[derive(Debug, Default)]
struct StateFile {
    /// What belongs on the disk. `None` if that is no file.
    content: Option<Arc<[u8]>>,
    /// [`StateWriter::remove`] has taken the content. Otherwise, no content may mean an unreadable file.
    is_removed: bool,
    /// The disk may have something else.
    is_outdated: bool,
    /// Why the last write has failed.
    fault: Option<DiskFault>,
}

impl StateWriter {
    /// Reads the files with these `names`. One that can't be read counts as missing. Blocks.
    pub fn open(directory: &Path, names: impl IntoIterator<Item = &'static str>) -> Self {
        let mut state =
            WriterState { has_had_directory: directory.is_dir(), ..WriterState::default() };
        for name in names {
            let content = fs::read(directory.join(name)).ok().map(Arc::from);
            state.files.insert(name, StateFile { content, ..StateFile::default() });
        }
        Self { directory: directory.into(), state: Arc::new(Mutex::new(state)) }
    }

    /// Returns the state directory.
    pub fn directory(&self) -> &Path {
        &self.directory
    }

    /// Returns what a file should contain, without reading it. `None` if there is no such file.
    pub fn content(&self, name: &str) -> Option<Arc<[u8]>> {
        self.state().files.get(name)?.content.clone()
    }

    /// Returns why the directory can't be written, or `None` if nothing is known to be wrong.
    pub fn fault(&self) -> Option<DiskFault> {
        let state = self.state();
        if !state.has_had_directory {
            return None;
        }
        if state.queued_at.front().is_some_and(|at| runtime::now() >= *at + STALL_TIME) {
            return Some(DiskFault::Stalled);
        }

        let failed_write = state.files.values().find_map(|file| file.fault.as_ref());
        state.file_system_fault.as_ref().or(failed_write).cloned()
    }

    /// Replaces a file, and waits until that is on the disk. Only its owner can read it. The caller
    /// must not start another write of this file meanwhile, or they would pile up on a stalled disk.
    ///
    /// # Errors
    /// The write has failed. The disk has the old or the new content, and later gets the old one back.
    pub async fn write(&self, name: &'static str, content: Vec<u8>) -> io::Result<()> {
        self.run(move |writer| {
            writer.write_file(name, Some(&content))?;
            writer.change_file(name, |file| file.content = Some(content.into()));
            Ok(())
        })
        .await?
    }

    /// Deletes a file, which also works on a full disk. If it fails, [`Self::check`] tries again.
    pub async fn remove(&self, name: &'static str) {
        let removal = self.run(move |writer| {
            writer.change_file(name, |file| {
                file.content = None;
                file.is_removed = true;
            });
            writer.write_file(name, None)
        });
        let _ = removal.await;
    }

    /// Replaces a file without waiting, unless it has this content. If the disk is slow, only the
    /// newest content is written. If it fails, [`Self::check`] tries again.
    pub fn save_soon(&self, name: &'static str, content: Vec<u8>) {
        if self.content(name).as_deref() == Some(&content) {
            return;
        }
        self.change_file(name, |file| {
            file.content = Some(content.into());
            file.is_outdated = true;
        });

        let is_queued = std::mem::replace(&mut self.state().is_save_queued, true);
        if !is_queued {
            let writer = self.clone();
            runtime::spawn(async move { writer.flush().await });
        }
    }

    /// Waits until each file of [`Self::save_soon`] is written, or has failed.
    pub async fn flush(&self) {
        let writes = self.run(|writer| {
            writer.state().is_save_queued = false;
            writer.write_outdated_files();
        });
        let _ = writes.await;
    }

    /// Finds out whether the disk works. If so, writes the files that are missing or whose last write
    /// has failed. Otherwise nothing is written, so regular calls don't wear the disk.
    ///
    /// Returns true if files were missing, and are there again.
    pub async fn check(&self) -> bool {
        self.run(Self::check_and_repair).await.unwrap_or(false)
    }

    /// Runs `work` on the disk thread. If it takes long, the disk counts as stalled.
    ///
    /// # Errors
    /// That thread can't be started.
    pub async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Self) -> T + Send + 'static,
    ) -> io::Result<T> {
        self.state().queued_at.push_back(runtime::now());

        let writer = self.clone();
        let job = runtime::run_blocking(move || {
            let result = work(&writer);
            writer.state().queued_at.pop_front();
            result
        });
        job.await.map_err(io::Error::other)
    }

    fn state(&self) -> MutexGuard<'_, WriterState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn change_file(&self, name: &'static str, change: impl FnOnce(&mut StateFile)) {
        change(self.state().files.entry(name).or_default());
    }

    fn list_files(&self, is_wanted: impl Fn(&StateFile) -> bool) -> Vec<&'static str> {
        let state = self.state();
        state.files.iter().filter(|(_, file)| is_wanted(file)).map(|(name, _)| *name).collect()
    }
}

/// These methods block, and run on the disk thread.
impl StateWriter {
    fn check_and_repair(&self) -> bool {
        let inspection = self.inspect();
        self.state().file_system_fault = inspection.as_ref().err().map(DiskFault::from);
        let Ok(missing) = inspection else { return false };

        for name in &missing {
            self.change_file(name, |file| file.is_outdated = true);
        }
        self.write_outdated_files();
        !missing.is_empty() && self.list_files(|file| file.is_outdated).is_empty()
    }

    /// Returns the missing files, or the error that a write would meet. Changes no existing directory.
    fn inspect(&self) -> io::Result<Vec<&'static str>> {
        self.restore_directory()?;
        access(self.directory(), AccessFlags::W_OK)?;
        check_free_space(self.directory())?;
        // On a frozen file system, this waits like a write, even if there is no such file.
        remove_if_present(&self.path(TEST_FILE))?;

        let mut missing = Vec::new();
        for name in self.list_files(|file| file.content.is_some() && !file.is_outdated) {
            // After an error, ext4 may refuse this although it still seems to be mounted for
            // writing (`ext4_file_open` in fs/ext4/file.c).
            match File::options().write(true).open(self.path(name)) {
                Err(error) if error.kind() == ErrorKind::NotFound => missing.push(name),
                // A file of another user can still be replaced.
                Err(error) if error.kind() != ErrorKind::PermissionDenied => return Err(error),
                _ => {}
            }
        }
        Ok(missing)
    }

    fn write_outdated_files(&self) {
        for name in self.list_files(|file| file.is_outdated) {
            // Clear the flag before the write, so that new content during the write sets it again.
            self.change_file(name, |file| file.is_outdated = false);

            let is_removed = self.state().files[name].is_removed;
            let result = match self.content(name) {
                Some(content) => self.replace(name, Some(&content)),
                None if is_removed => self.replace(name, None),
                // The first write of this file has failed, so there is nothing to put back.
                None => self.write_test_file(),
            };
            self.record(name, &result);
        }
    }

    fn write_test_file(&self) -> io::Result<()> {
        self.replace(TEST_FILE, Some(b"test"))?;
        self.replace(TEST_FILE, None)
    }

    /// Like [`Self::replace`], and records the result.
    fn write_file(&self, name: &'static str, content: Option<&[u8]>) -> io::Result<()> {
        self.change_file(name, |file| file.is_outdated = false);
        let result = self.replace(name, content);
        self.record(name, &result);
        result
    }

    fn record(&self, name: &'static str, result: &io::Result<()>) {
        self.change_file(name, |file| {
            file.is_outdated |= result.is_err();
            file.fault = result.as_ref().err().map(DiskFault::from);
        });
    }

    /// Replaces a file, or deletes it if there is no `content`.
    fn replace(&self, name: &str, content: Option<&[u8]>) -> io::Result<()> {
        self.restore_directory()?;
        match content {
            Some(bytes) => file::replace_private_file(&self.path(name), bytes),
            None => remove_if_present(&self.path(name)),
        }
    }

    /// Creates the directory again if somebody has deleted it.
    fn restore_directory(&self) -> io::Result<()> {
        if self.directory.is_dir() {
            self.state().has_had_directory = true;
            return Ok(());
        }

        let was_deleted = self.state().has_had_directory;
        if !was_deleted {
            return Err(ErrorKind::NotFound.into());
        }
        file::create_private_directory(self.directory())
    }

    fn path(&self, name: &str) -> PathBuf {
        self.directory.join(name)
    }
}

/// Fails if the file system is full, as df(1) sees it.
fn check_free_space(directory: &Path) -> io::Result<()> {
    let usage = statvfs(directory)?;
    // Some file systems have no fixed number of blocks or inodes, and report 0.
    let free_bytes = u128::from(usage.blocks_available()) * u128::from(usage.fragment_size());
    let lacks_blocks = usage.blocks() > 0 && free_bytes < MIN_FREE_BYTES.into();
    let lacks_inodes = usage.files() > 0 && usage.files_available() == 0;

    if lacks_blocks || lacks_inodes { Err(ErrorKind::StorageFull.into()) } else { Ok(()) }
}

fn remove_if_present(path: &Path) -> io::Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        other => other,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs `test` with a writer that has written `old` to the file `a`, whose directory is then replaced
    /// by a file. `repair` brings the directory back.
    fn with_broken_disk(name: &str, test: impl AsyncFnOnce(&StateWriter, &dyn Fn())) {
        let directory =
            std::env::temp_dir().join(format!("kube-vip-{name}-{}", std::process::id()));
        let away = directory.with_extension("away");
        fs::create_dir(&directory).expect("a temporary directory");
        let writer = StateWriter::open(&directory, []);
        let repair = || {
            fs::remove_file(&directory).expect("the file is ours");
            fs::rename(&away, &directory).expect("the directory is ours");
        };

        let run = async {
            writer.write("a", b"old".into()).await.expect("the disk works");
            fs::rename(&directory, &away).expect("the directory is ours");
            fs::write(&directory, "").expect("a temporary file");
            test(&writer, &repair).await;
        };
        runtime::block_on(run).expect("epoll works");
        fs::remove_dir_all(&directory).expect("the directory is ours");
    }

    fn read(writer: &StateWriter, name: &str) -> Option<String> {
        fs::read_to_string(writer.path(name)).ok()
    }

    #[test]
    fn a_failed_write_is_a_fault_until_the_disk_works_and_never_follows() {
        with_broken_disk("write", async |writer, repair| {
            assert!(writer.write("a", b"new".into()).await.is_err());
            assert!(writer.write("b", b"new".into()).await.is_err());
            writer.check().await;
            assert!(writer.fault().is_some());

            repair();
            writer.check().await;
            assert_eq!(writer.fault(), None);
            assert_eq!([read(writer, "a"), read(writer, "b")], [Some("old".to_owned()), None]);
        });
    }

    #[test]
    fn what_nobody_has_waited_for_follows_when_the_disk_works() {
        with_broken_disk("save", async |writer, repair| {
            writer.remove("a").await;
            writer.save_soon("b", b"first".into());
            writer.save_soon("b", b"second".into());
            writer.flush().await;
            assert!(writer.fault().is_some());

            repair();
            writer.check().await;
            assert_eq!([read(writer, "a"), read(writer, "b")], [None, Some("second".to_owned())]);
        });
    }
}
