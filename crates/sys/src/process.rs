//! Processes and threads: fork, signals, limits, locked memory and priorities.

use nix::sys::resource::{RLIM_INFINITY, Resource, getrlimit, rlim_t, setrlimit};
use nix::sys::signal::{SigSet, Signal, kill};
use nix::sys::signalfd::{SfdFlags, SignalFd};
use nix::sys::wait::{WaitPidFlag, WaitStatus, waitpid};
use nix::unistd::{ForkResult, Pid};
use rustix::mm::{MlockAllFlags, mlockall};
use rustix::process::{getpriority_process, setpriority_process};
use rustix::thread::CapabilitySet;
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, RawFd};
use std::os::unix::process::CommandExt;
use std::panic::AssertUnwindSafe;
use std::process::Command;

/// Which process returned from [`fork`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ForkSide {
    /// The parent, with the child's process ID.
    Parent(Pid),
    /// The new process.
    Child,
}

/// Returns the number of threads of this process. Under qemu-user this includes a thread of the
/// emulator.
pub fn count_threads() -> io::Result<usize> {
    Ok(std::fs::read_dir("/proc/self/task")?.count())
}

/// Forks this process.
///
/// Fails if the program has started threads, that is, if it has more than `initial_threads`: a lock
/// that another thread holds would stay locked in the child forever.
pub fn fork(initial_threads: usize) -> io::Result<ForkSide> {
    let started = count_threads()?.saturating_sub(initial_threads);
    if started != 0 {
        return Err(io::Error::other(format!(
            "can't fork while {started} other threads are running; start them after the fork"
        )));
    }

    // SAFETY: the program has one thread, so the child's memory is consistent and its locks can be
    // unlocked.
    match unsafe { nix::unistd::fork() }? {
        ForkResult::Parent { child } => Ok(ForkSide::Parent(child)),
        ForkResult::Child => Ok(ForkSide::Child),
    }
}

/// Runs `task` in a new process, which ends with its parent at the latest. Of this process's
/// descriptors, it keeps only `keep`, standard input, output and error.
///
/// Other threads must hold no lock that `task` needs, such as the lock of the log. Allocating
/// memory is safe, because libc handles the allocator's locks during a fork.
pub fn fork_task(keep: &impl AsRawFd, task: impl FnOnce()) -> io::Result<()> {
    // SAFETY: the child only runs `task`, and never returns to code that relies on other threads.
    if let ForkResult::Parent { .. } = unsafe { nix::unistd::fork() }? {
        return Ok(());
    }

    let _ = nix::sys::prctl::set_pdeathsig(Signal::SIGKILL);
    close_other_fds(keep.as_raw_fd());

    // a panic must not return to the parent's code
    let _ = std::panic::catch_unwind(AssertUnwindSafe(task));
    // SAFETY: _exit takes no pointers and runs nothing of this program.
    unsafe { libc::_exit(0) }
}

/// Lets a process of [`fork_task`] run on when its parent has ended. It needs another way to notice
/// when it must end.
pub(crate) fn outlive_parent() {
    let _ = nix::sys::prctl::set_pdeathsig(None);
}

/// Closes the descriptors that a fork copied. Otherwise file locks, for example, would outlive the
/// parent.
fn close_other_fds(keep: RawFd) {
    // List them all first, because reading the directory needs a descriptor, too.
    let entries = std::fs::read_dir("/proc/self/fd").into_iter().flatten().flatten();
    let open: Vec<RawFd> =
        entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok()).collect();

    for fd in open.into_iter().filter(|fd| *fd > libc::STDERR_FILENO && *fd != keep) {
        // SAFETY: close takes no pointers, and the owners of these descriptors never run in this
        // process.
        unsafe { libc::close(fd) };
    }
}

/// Collects one child process that has ended, or returns `None` if there is none. Returns the
/// child's ID and exit code. As in a shell, a killed child has 128 + the number of the signal.
pub fn reap_child() -> Option<(Pid, u8)> {
    match waitpid(None, Some(WaitPidFlag::WNOHANG)) {
        Ok(WaitStatus::Exited(child, code)) => Some((child, code as u8)),
        Ok(WaitStatus::Signaled(child, signal, _)) => Some((child, 128 + signal as u8)),
        _ => None,
    }
}

/// Sends SIGKILL to a child that [`reap_child`] hasn't returned yet. Later, another process may
/// have its ID.
pub fn kill_child(child: Pid) -> io::Result<()> {
    Ok(kill(child, Signal::SIGKILL)?)
}

/// Sends SIGHUP to a child that [`reap_child`] hasn't returned yet.
pub fn send_hangup(child: Pid) -> io::Result<()> {
    Ok(kill(child, Signal::SIGHUP)?)
}

/// The signals that stop or reload the program. SIGTERM and SIGINT stop it. SIGHUP makes it read
/// its configuration again, or stops it if its terminal was closed.
pub const CONTROL_SIGNALS: [Signal; 3] = [Signal::SIGTERM, Signal::SIGINT, Signal::SIGHUP];

/// Receives signals through a file descriptor. It is readable when a signal has arrived.
#[derive(Debug)]
pub struct SignalReader(SignalFd);

impl SignalReader {
    /// Blocks the signals, so that none is lost or interrupts the program, and opens the
    /// descriptor. Call it before starting threads.
    pub fn open(signals: &[Signal]) -> io::Result<Self> {
        let set: SigSet = signals.iter().copied().collect();
        set.thread_block()?;
        Ok(Self(SignalFd::with_flags(&set, SfdFlags::SFD_CLOEXEC | SfdFlags::SFD_NONBLOCK)?))
    }

    /// Returns the next signal that has arrived, or `None`.
    pub fn next_signal(&self) -> Option<Signal> {
        let info = self.0.read_signal().ok().flatten()?;
        Signal::try_from(info.ssi_signo as i32).ok()
    }
}

impl AsFd for SignalReader {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

/// Blocks all signals in this thread. Only SIGKILL and SIGSTOP still work.
pub(crate) fn block_all_signals() {
    let _ = SigSet::all().thread_set_mask();
}

/// Makes `command` start without blocked signals. Otherwise it would inherit those that this thread
/// blocks.
pub(crate) fn unblock_signals_for(command: &mut Command) {
    // SAFETY: only async-signal-safe functions are allowed between fork and exec, and this is one.
    unsafe { command.pre_exec(|| Ok(SigSet::empty().thread_set_mask()?)) };
}

/// Makes the kernel kill the process of `command` when the thread that starts it ends. The kernel
/// forgets this setting if the process changes its user afterwards (PR_SET_PDEATHSIG(2const)).
pub(crate) fn end_with_this_thread(command: &mut Command) {
    // SAFETY: only async-signal-safe functions are allowed between fork and exec. This is a system call.
    unsafe { command.pre_exec(|| Ok(nix::sys::prctl::set_pdeathsig(Signal::SIGKILL)?)) };
}

/// Returns true if this process has a controlling terminal that is still open (tty_ioctl(4),
/// vhangup(2)).
pub fn has_terminal() -> bool {
    std::fs::File::open("/dev/tty").is_ok()
}

/// Raises the soft limit of open files to the hard one. Returns the limit that applies now.
pub fn raise_fd_limit() -> io::Result<rlim_t> {
    let (soft, hard) = getrlimit(Resource::RLIMIT_NOFILE)?;
    if soft < hard && setrlimit(Resource::RLIMIT_NOFILE, hard, hard).is_ok() {
        return Ok(hard);
    }
    Ok(soft)
}

/// Maps the part of the stack that the caller will need. Call it once, before [`lock_memory`].
#[inline(never)]
pub fn reserve_stack() {
    let mut stack = [1u8; 64 * 1024];
    std::hint::black_box(&mut stack);
}

/// Frees this process from RLIMIT_MEMLOCK. Returns the capabilities that it has to keep for that: none if
/// the limit could be removed, and else CAP_IPC_LOCK, as in a Pod. Call it before any memory is locked.
///
/// A process above its limit gets no more locked memory. If its stack has to grow, the kernel ends it with
/// SIGSEGV (`acct_stack_growth` in mm/vma.c).
///
/// # Errors
/// The limit stays in force.
pub fn lift_memory_lock_limit() -> io::Result<CapabilitySet> {
    if setrlimit(Resource::RLIMIT_MEMLOCK, RLIM_INFINITY, RLIM_INFINITY).is_ok() {
        return Ok(CapabilitySet::empty());
    }

    // The limit can't be removed, but CAP_IPC_LOCK would exempt this process from it. In a user
    // namespace that capability has no effect, so test it: with the limit set to 0 for a moment,
    // mlock(2) only succeeds for an exempt thread (`can_do_mlock` in mm/mlock.c). The test must lock
    // nothing, or allocations of other threads would fail meanwhile.
    let (_, limit) = getrlimit(Resource::RLIMIT_MEMLOCK)?;
    setrlimit(Resource::RLIMIT_MEMLOCK, 0, limit)?;
    // SAFETY: the range is empty, so the kernel touches no memory.
    let is_exempt = unsafe { libc::mlock(std::ptr::null(), 0) } == 0;
    setrlimit(Resource::RLIMIT_MEMLOCK, limit, limit)?;

    if !is_exempt {
        return Err(io::Error::other(format!("locked memory is limited to {} KiB", limit >> 10)));
    }
    Ok(CapabilitySet::IPC_LOCK)
}

/// Locks the memory that this process uses now, for a small process that doesn't grow. Fails with
/// EPERM or ENOMEM if RLIMIT_MEMLOCK is too low.
///
/// It avoids two flags:
/// - With MCL_FUTURE, later allocations would fail at the limit instead of staying unlocked.
/// - With MCL_ONFAULT, code that runs for the first time would have to wait for the disk. This way the
///   whole binary stays in memory, also for the other processes that run it.
pub fn lock_memory() -> io::Result<()> {
    Ok(mlockall(MlockAllFlags::CURRENT)?)
}

/// Locks the memory that this process uses now and later, each page when it is first used. Returns the
/// capabilities that it has to keep for that.
///
/// # Errors
/// [`lift_memory_lock_limit`] fails, or the kernel is older than 4.4 and can't lock pages on first use.
pub fn lock_growing_memory() -> io::Result<CapabilitySet> {
    let needed = lift_memory_lock_limit()?;
    mlockall(MlockAllFlags::CURRENT | MlockAllFlags::FUTURE | MlockAllFlags::ONFAULT)?;
    Ok(needed)
}

/// Gives the calling thread real-time priority (SCHED_RR), from 1 to 99. The threads and processes
/// that it starts have normal priority.
///
/// Fails with EPERM if CAP_SYS_NICE is missing and RLIMIT_RTPRIO is too low, or in a control group
/// without real-time budget (CONFIG_RT_GROUP_SCHED, cpu.rt_runtime_us).
pub fn set_realtime_priority(priority: u8) -> io::Result<()> {
    set_scheduler(libc::SCHED_RR | libc::SCHED_RESET_ON_FORK, priority)
}

/// Removes the calling thread's real-time priority, and a nice value below 0, which the process may
/// have been started with. Does nothing if that isn't allowed.
pub fn set_normal_priority() {
    let _ = set_scheduler(libc::SCHED_OTHER, 0);
    // In Linux, each thread has its own nice value.
    if getpriority_process(None).is_ok_and(|nice| nice < 0) {
        let _ = setpriority_process(None, 0);
    }
}

fn set_scheduler(policy: libc::c_int, priority: u8) -> io::Result<()> {
    // SAFETY: sched_param consists of integers, for which zero is valid. musl's has more fields
    // than the priority.
    let mut param: libc::sched_param = unsafe { std::mem::zeroed() };
    param.sched_priority = priority.into();

    // musl's wrapper fails with ENOSYS, because POSIX defines this for processes and Linux for
    // threads. So this makes the system call itself.
    // SAFETY: `param` begins with the priority, which is all that the kernel reads, and outlives
    // the call. 0 is the calling thread.
    let result =
        unsafe { libc::syscall(libc::SYS_sched_setscheduler, 0, policy, &raw const param) };
    super::check(result)?;
    Ok(())
}

/// Values for [`set_realtime_priority`].
pub mod priority {
    /// The keeper's worker: the lowest, because it can be busy for longer than a heartbeat may wait.
    pub const WORKER_PRIORITY: u8 = 5;
    /// The daemon, which sends the heartbeats.
    pub const DAEMON_PRIORITY: u8 = 10;
    /// The keeper: the highest, because it has to remove VIPs in time.
    pub const KEEPER_PRIORITY: u8 = 20;
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns policy and nice value of the calling thread (proc(5): fields 41 and 19 of `stat`).
    fn scheduling() -> (String, String) {
        let stat = std::fs::read_to_string("/proc/thread-self/stat").expect("procfs");
        let (_, fields) = stat.rsplit_once(')').expect("a name in parentheses");
        let fields: Vec<&str> = fields.split_whitespace().collect();
        (fields[38].into(), fields[16].into())
    }

    #[test]
    fn set_normal_priority_removes_inherited_priorities() {
        let test = || {
            let allowed =
                setpriority_process(None, -20).is_ok() && set_scheduler(libc::SCHED_RR, 1).is_ok();
            assert!(!allowed || scheduling() == ("2".into(), "-20".into()), "{:?}", scheduling());

            // If a user has started the tests with nice(1), that value stays.
            let nice = getpriority_process(None).expect("a thread has a nice value").max(0);
            let child = std::thread::spawn(|| {
                set_normal_priority();
                scheduling()
            });
            let scheduling = child.join().expect("no panic");
            assert_eq!(scheduling, ("0".into(), nice.to_string()), "SCHED_OTHER, nice {nice}");
        };
        std::thread::spawn(test).join().expect("no panic");
    }
}
