//! A node's disk: the product's own files in an in-memory directory, with delayed disk jobs. After
//! a power cut all synced data is there. Of the rest, random files, sectors and file ends are
//! missing.

use super::calls::{self, DiskState, devices};
use super::clock::{MS, SEC, Time, US};
use super::env::JobDone;
use super::rng::Rng;
use kube_vip_cluster::consensus::store::SavedRaftState;
use kube_vip_sys::runtime::BlockingJob;
use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;
use std::rc::Rc;

/// The unit that a device usually writes completely or not at all.
const SECTOR: usize = 512;

/// The files, and the disk jobs of one daemon's run.
pub struct Disk {
    pub path: PathBuf,
    jobs: BTreeMap<u64, (BlockingJob, Rc<JobDone>)>,
    next: u64,
    /// When the last job finished.
    worked: Time,
    /// Until this time all jobs are slow.
    pub stalled_until: Time,
    pub disk_state: DiskState,
    /// The node had the whole log at the last check. Only a damaged or replaced disk may lose it.
    had_log: bool,
    /// It has started with an empty state since.
    has_lost_log: bool,
    /// No byte fits any more, whatever else happens.
    pub stays_full: bool,
}

impl Disk {
    pub fn new(path: PathBuf) -> Self {
        Self {
            path,
            jobs: BTreeMap::new(),
            next: 0,
            worked: 0,
            stalled_until: 0,
            disk_state: DiskState::Good,
            had_log: false,
            has_lost_log: false,
            stays_full: false,
        }
    }

    /// Adds a job. Returns its number and when it finishes.
    pub fn begin(
        &mut self,
        job: BlockingJob,
        done: Rc<JobDone>,
        now: Time,
        rng: &mut Rng,
    ) -> (u64, Time) {
        let id = self.next;
        self.next += 1;
        self.jobs.insert(id, (job, done));
        let takes = rng.spread(100 * US, 5 * MS);
        let stall = if now < self.stalled_until {
            rng.within(0, 3 * SEC).min(self.stalled_until - now + SEC)
        } else {
            0
        };
        (id, now + takes + stall)
    }

    /// Returns true if nothing has been written for a second and nothing is waiting.
    pub fn rests(&self, now: Time) -> bool {
        (self.jobs.is_empty() || self.stays_full) && now > self.worked + SEC
    }

    /// Runs a job. Returns false if it was lost in a crash.
    pub fn finish(&mut self, id: u64, now: Time) -> bool {
        let Some((job, done)) = self.jobs.remove(&id) else { return false };
        self.worked = if self.stays_full { self.worked } else { now };
        let state = if self.stays_full { DiskState::Full { room: 0 } } else { self.disk_state };
        calls::with_disk_state(state, job);
        self.has_lost_log |= self.had_log && !self.has_log();
        done.mark_done();
        true
    }

    /// The process was killed in the middle of its jobs. What the kernel had already accepted
    /// stays.
    pub fn killed(&mut self, rng: &mut Rng) {
        for (_, (job, _)) in std::mem::take(&mut self.jobs) {
            if !self.stays_full && rng.chance(0.7) {
                let after = rng.below(12) as u32;
                calls::with_disk_state(DiskState::Dies { after }, job);
            }
        }
    }

    /// The power failed. Returns how many files differ from what the daemon last wrote.
    pub fn crashed(&mut self, rng: &mut Rng) -> u64 {
        self.killed(rng);
        let Ok(meta) = fs::metadata(&self.path) else { return 0 };
        let directory = std::os::unix::fs::MetadataExt::ino(&meta);
        let now = calls::names(&self.path);
        let synced = devices(|all| all.names.get(&directory).cloned()).unwrap_or_default();
        let mut torn = 0;
        for name in synced.keys().chain(now.keys().filter(|name| !synced.contains_key(*name))) {
            let (old, new) = (synced.get(name), now.get(name));
            let inode = if rng.chance(0.5) { old } else { new };
            torn += u64::from(self.leave(name, inode.copied(), new == inode, rng));
        }
        devices(|all| all.names.insert(directory, calls::names(&self.path)));
        torn
    }

    /// Leaves this version of the file, or no file of that name. `newest` is true if it is the
    /// current version.
    fn leave(&self, name: &str, inode: Option<u64>, newest: bool, rng: &mut Rng) -> bool {
        let path = self.path.join(name);
        let Some(inode) = inode else {
            let _ = fs::remove_file(path);
            return true;
        };
        let synced = devices(|all| all.files.get(&inode).cloned()).unwrap_or_default();
        let now = if newest { fs::read(&path).unwrap_or_default() } else { synced.clone() };
        let left = if now == synced { now.clone() } else { mix(&synced, &now, rng) };
        let changed = !newest || left != now;
        if changed {
            let _ = fs::remove_file(&path);
            let _ = fs::write(&path, &left);
        }
        if let Ok(meta) = fs::metadata(&path) {
            devices(|all| all.files.insert(std::os::unix::fs::MetadataExt::ino(&meta), left));
        }
        changed
    }

    /// Flips one bit of synced data. Returns false if there was no data.
    pub fn flip_bit(&self, rng: &mut Rng) -> bool {
        let files: Vec<PathBuf> = fs::read_dir(&self.path)
            .into_iter()
            .flatten()
            .flatten()
            .map(|entry| entry.path())
            .collect();
        if files.is_empty() {
            return false;
        }
        let path = rng.pick(&files);
        let Ok(mut bytes) = fs::read(path) else { return false };
        if bytes.is_empty() {
            return false;
        }
        let at = rng.below(bytes.len() as u64 * 8) as usize;
        bytes[at / 8] ^= 1 << (at % 8);
        let _ = fs::write(path, bytes);
        true
    }

    /// Replaces the disk with an empty one.
    pub fn wipe(&mut self) {
        let _ = fs::remove_dir_all(&self.path);
        self.allow_loss();
    }

    /// Returns true if the file says that the node has caught up. A new state never does.
    pub fn has_log(&self) -> bool {
        let file = fs::read(self.path.join("agreed")).unwrap_or_default();
        SavedRaftState::decode(&file).is_ok_and(|saved| saved.caught_up)
    }

    /// Returns true if the node has kept its state since the last call, or was allowed to lose it.
    /// Call it when the node has written its files.
    pub fn has_kept_state(&mut self) -> bool {
        self.had_log = self.has_log();
        !self.has_lost_log
    }

    /// Allows the node to lose its state until the next check.
    pub fn allow_loss(&mut self) {
        (self.had_log, self.has_lost_log) = (false, false);
    }
}

/// Returns a file after a power cut during a write: each sector is old or new, and the end of
/// appended data may be missing.
fn mix(old: &[u8], new: &[u8], rng: &mut Rng) -> Vec<u8> {
    let length =
        rng.within(old.len().min(new.len()) as u64, old.len().max(new.len()) as u64) as usize;
    let length = *rng.pick(&[old.len(), new.len(), length]);
    let mut left = old.to_vec();
    left.resize(length, 0);
    for at in (0..length).step_by(SECTOR) {
        let end = (at + SECTOR).min(length).min(new.len());
        // Rarely a sector itself is only partly written.
        let end =
            if rng.chance(0.1) { at + rng.below(SECTOR as u64) as usize } else { end }.min(end);
        if at < end && (at >= old.len() || rng.chance(0.5)) {
            left[at..end].copy_from_slice(&new[at..end]);
        }
    }
    left
}
