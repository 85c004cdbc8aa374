//! What happens to a small board over time: its card fails, a thread hangs, and its date is wrong.
#![allow(unsafe_code)] // neither the standard library nor nix has leases, or ptrace(2) for all targets

use crate::{LAB_DIR, secs, sh, wait_for, wait_until};
use nix::errno::Errno;
use std::fs::File;
use std::os::fd::AsRawFd;
use std::path::Path;
use std::process::Command;
use std::ptr::null_mut;

/// Makes the file system at this mount point read-only, or writable again.
pub fn set_read_only(mount_point: &Path, is_read_only: bool) {
    let mode = if is_read_only { "remount,ro" } else { "remount,rw" };
    // In another mount namespace this only changes the file system. A node that starts meanwhile would
    // otherwise keep its read-only copy of the mount.
    let mut mount = Command::new("unshare");
    mount.args(["--mount", "mount", "--options-mode", "ignore", "-o", mode]).arg(mount_point);

    // The kernel refuses this while a file is open for writing.
    wait_until("the disk is remounted", secs(10), || {
        mount.output().is_ok_and(|output| output.status.success())
    });
}

/// Files that nobody can open or run until this is dropped: the system call waits, as on a card that
/// hangs. That needs no privileges, but only lasts for 45 s (F_SETLEASE(2const)).
pub struct StalledFiles {
    _leases: Vec<File>,
}

impl StalledFiles {
    /// Stalls a file, or all files below a directory.
    pub fn new(path: &Path) -> Self {
        let paths = sh(&format!("find {} -type f ! -name '*.new'", path.display()));
        Self { _leases: paths.lines().filter_map(take_lease).collect() }
    }
}

/// Returns `None` if the file is gone.
fn take_lease(path: &str) -> Option<File> {
    wait_for("nobody else has the file open", secs(10), || {
        let Ok(file) = File::open(path) else { return Some(None) };
        // SAFETY: these calls take no pointers. SIGIO would tell that somebody waits for the file.
        let is_leased = unsafe {
            libc::signal(libc::SIGIO, libc::SIG_IGN);
            libc::fcntl(file.as_raw_fd(), libc::F_SETLEASE, libc::F_WRLCK) == 0
        };
        is_leased.then_some(Some(file))
    })
}

/// A thread that stands still until this is dropped. If it is killed meanwhile, its parent isn't told, as
/// with a process that hangs in the kernel.
pub struct FrozenThread(libc::pid_t);

impl FrozenThread {
    /// Stops the thread with this ID. The calling thread has to drop the result.
    pub fn new(id: i32) -> Self {
        for request in [libc::PTRACE_SEIZE, libc::PTRACE_INTERRUPT] {
            // SAFETY: these requests use neither pointer.
            let result = unsafe { libc::ptrace(request, id, null_mut::<u8>(), null_mut::<u8>()) };
            Errno::result(result).expect("a test may trace its own processes");
        }

        // SAFETY: waitpid accepts a null pointer.
        unsafe { libc::waitpid(id, null_mut(), libc::__WALL) };
        Self(id)
    }
}

impl Drop for FrozenThread {
    fn drop(&mut self) {
        // SAFETY: both calls accept null pointers. The first fails if the thread was killed, and the
        // second then passes it on to its parent.
        unsafe {
            libc::ptrace(libc::PTRACE_DETACH, self.0, null_mut::<u8>(), null_mut::<u8>());
            libc::waitpid(self.0, null_mut(), libc::__WALL | libc::WNOHANG);
        }
    }
}

/// Returns the ID of a process's thread with this name.
pub fn find_thread(pid: i32, name: &str) -> i32 {
    let file = sh(&format!("grep -lx {name} /proc/{pid}/task/*/comm"));
    file.split('/').nth(4).and_then(|id| id.parse().ok()).expect("one thread has this name")
}

/// Adds the seconds that the link `$DATE_ERROR` points to, so that the date can jump.
const WRONG_DATE_SOURCE: &str = r#"
#define _GNU_SOURCE
#include <dlfcn.h>
#include <stdlib.h>
#include <time.h>
#include <unistd.h>

int clock_gettime(clockid_t clock, struct timespec *time) {
    static int (*real)(clockid_t, struct timespec *);
    if (!real) real = dlsym(RTLD_NEXT, "clock_gettime");
    int result = real(clock, time);

    char seconds[32] = "";
    if (clock == CLOCK_REALTIME && readlink(getenv("DATE_ERROR"), seconds, sizeof seconds - 1) > 0)
        time->tv_sec += atoll(seconds);
    return result;
}
"#;

/// Returns the words that give the following command a date which [`set_date_error`] changes through the
/// same `link`. Linux has no namespace for the date, so this has no effect on a static program.
pub fn with_own_date(link: &str) -> String {
    let library = format!("{LAB_DIR}/date.so");
    if !Path::new(&library).exists() {
        std::fs::write(format!("{LAB_DIR}/date.c"), WRONG_DATE_SOURCE).expect("a writable lab");
        sh(&format!("cc -shared -fPIC -o {library} {LAB_DIR}/date.c -ldl"));
    }
    format!("env LD_PRELOAD={library} DATE_ERROR={link}")
}

/// Makes the date so many seconds wrong; see [`with_own_date`].
pub fn set_date_error(link: &str, seconds: i64) {
    sh(&format!("ln -sfn -- {seconds} {link}"));
}
