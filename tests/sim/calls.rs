//! Replaces the C library's `write`, `pwrite`, `fsync` and `fdatasync` in this program, so that the
//! simulator knows what has reached a simulated disk, and `clock_gettime`, so that it sets the date.
//! The product needs no special code for that. Outside of a simulated world these functions work as
//! usual.

use super::clock::{SEC, Time};
use libc::{c_int, c_void, off64_t, size_t, ssize_t};
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, HashMap};
use std::fs;
use std::mem::ManuallyDrop;
use std::os::fd::FromRawFd;
use std::os::unix::fs::MetadataExt;

/// How a simulated disk behaves during a daemon's disk job.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DiskState {
    /// Everything works.
    Good,
    /// Only `room` more bytes fit.
    Full { room: u64 },
    /// Nothing reaches the device.
    Fails,
    /// The process or machine dies after this many more syncs.
    Dies { after: u32 },
}

/// What has reached the simulated devices of this thread's world, by inode.
pub struct Devices {
    pub disk_state: DiskState,
    pub files: HashMap<u64, Vec<u8>>,
    pub names: HashMap<u64, BTreeMap<String, u64>>,
}

thread_local! {
    static DEVICES: RefCell<Option<Devices>> = const { RefCell::new(None) };
    /// Nanoseconds since 1970 in this thread's world.
    pub static DATE: Cell<Option<Time>> = const { Cell::new(None) };
}

/// Starts or stops simulating devices for the files of this thread.
pub fn watch(watched: bool) {
    let new =
        || Devices { disk_state: DiskState::Good, files: HashMap::new(), names: HashMap::new() };
    DEVICES.set(watched.then(new));
    DATE.set(None);
}

/// Gives access to the simulated devices.
pub fn devices<T>(look: impl FnOnce(&mut Devices) -> T) -> T {
    DEVICES.with_borrow_mut(|devices| look(devices.as_mut().expect("a world runs on this thread")))
}

/// Runs `work` while the disk behaves like this.
pub fn with_disk_state(disk_state: DiskState, work: impl FnOnce()) {
    devices(|all| all.disk_state = disk_state);
    work();
    devices(|all| all.disk_state = DiskState::Good);
}

/// Returns how many of the `wanted` bytes may be written, or an errno.
fn may_write(fd: c_int, at: Option<u64>, wanted: usize) -> Result<usize, c_int> {
    if fd <= libc::STDERR_FILENO {
        return Ok(wanted);
    }
    ask(|devices| match &mut devices.disk_state {
        DiskState::Dies { after: 0 } => Err(libc::EIO),
        DiskState::Dies { after } => {
            *after -= 1;
            Ok(wanted)
        }
        DiskState::Full { room } => {
            let Some(length) = regular(fd) else { return Ok(wanted) };
            let new = (at.unwrap_or(length) + wanted as u64).saturating_sub(length);
            let fits = wanted - new.saturating_sub(*room) as usize;
            *room = room.saturating_sub(new);
            if fits == 0 { Err(libc::ENOSPC) } else { Ok(fits) }
        }
        DiskState::Good | DiskState::Fails => Ok(wanted),
    })
    .unwrap_or(Ok(wanted))
}

/// Returns `None` on threads without a world, and for accesses by the simulator itself.
fn ask<T>(what: impl FnOnce(&mut Devices) -> T) -> Option<T> {
    DEVICES.try_with(|devices| devices.try_borrow_mut().ok()?.as_mut().map(what)).ok().flatten()
}

/// Returns the length of a regular file.
fn regular(fd: c_int) -> Option<u64> {
    file(fd).metadata().ok().filter(fs::Metadata::is_file).map(|meta| meta.len())
}

#[allow(unsafe_code)]
fn file(fd: c_int) -> ManuallyDrop<fs::File> {
    // SAFETY: the caller of `write` etc. has the file open, and it isn't closed here.
    ManuallyDrop::new(unsafe { fs::File::from_raw_fd(fd) })
}

fn sync(fd: c_int) -> c_int {
    let synced = ask(|devices| {
        match &mut devices.disk_state {
            DiskState::Fails | DiskState::Dies { after: 0 } => return Err(libc::EIO),
            DiskState::Dies { after } => *after -= 1,
            DiskState::Good | DiskState::Full { .. } => {}
        }
        devices.note(fd);
        Ok(())
    });
    match synced {
        Some(Err(errno)) => fail(errno) as c_int,
        _ => 0, // no real sync is needed, because the disks are in memory
    }
}

impl Devices {
    fn note(&mut self, fd: c_int) -> Option<()> {
        let (meta, path) = (file(fd).metadata().ok()?, format!("/proc/self/fd/{fd}"));
        if meta.is_dir() {
            self.names.insert(meta.ino(), names(path.as_ref()));
        } else {
            self.files.insert(meta.ino(), fs::read(path).ok()?);
        }
        Some(())
    }
}

/// Returns the files in a directory with their inodes.
pub fn names(path: &std::path::Path) -> BTreeMap<String, u64> {
    let entries = fs::read_dir(path).into_iter().flatten().flatten();
    entries
        .filter_map(|e| Some((e.file_name().into_string().ok()?, e.metadata().ok()?.ino())))
        .collect()
}

#[allow(unsafe_code)]
fn fail(errno: c_int) -> ssize_t {
    // SAFETY: errno belongs to this thread.
    unsafe { *libc::__errno_location() = errno };
    -1
}

/// # Safety
/// See write(2).
#[allow(unsafe_code)]
#[unsafe(no_mangle)]
pub unsafe extern "C" fn write(fd: c_int, from: *const c_void, count: size_t) -> ssize_t {
    match may_write(fd, None, count) {
        // SAFETY: the caller's own arguments, or fewer bytes.
        Ok(count) => unsafe { libc::syscall(libc::SYS_write, fd, from, count) as ssize_t },
        Err(errno) => fail(errno),
    }
}

/// # Safety
/// See pwrite(2).
#[allow(unsafe_code)]
#[unsafe(no_mangle)]
pub unsafe extern "C" fn pwrite64(
    fd: c_int,
    from: *const c_void,
    count: size_t,
    at: off64_t,
) -> ssize_t {
    match may_write(fd, u64::try_from(at).ok(), count) {
        // SAFETY: as above.
        Ok(count) => unsafe { libc::syscall(libc::SYS_pwrite64, fd, from, count, at) as ssize_t },
        Err(errno) => fail(errno),
    }
}

#[unsafe(no_mangle)]
#[allow(unsafe_code)]
pub extern "C" fn fsync(fd: c_int) -> c_int {
    sync(fd)
}

#[unsafe(no_mangle)]
#[allow(unsafe_code)]
pub extern "C" fn fdatasync(fd: c_int) -> c_int {
    sync(fd)
}

/// # Safety
/// See clock_gettime(2).
#[allow(unsafe_code)]
#[unsafe(no_mangle)]
pub unsafe extern "C" fn clock_gettime(clock: libc::clockid_t, time: *mut libc::timespec) -> c_int {
    let Some(date) = DATE.get().filter(|_| clock == libc::CLOCK_REALTIME) else {
        // SAFETY: the caller's own arguments.
        return unsafe { libc::syscall(libc::SYS_clock_gettime, clock, time) as c_int };
    };
    // SAFETY: the caller has passed room for the result.
    unsafe { ((*time).tv_sec, (*time).tv_nsec) = ((date / SEC) as _, (date % SEC) as _) };
    0
}
