//! Processes started by a test. Each is killed by its id when dropped. Its output goes to a file
//! that is printed if the test fails.

use super::{LAB_DIR, wait_for};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use std::cell::RefCell;
use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::Duration;

/// A program started by the lab.
pub struct Process {
    child: RefCell<Child>,
    pid: i32,
    log: PathBuf,
}

impl Process {
    /// Starts `command`. Its stdout and stderr are appended to `LAB_DIR/<name>.log`, so that the
    /// output of a restarted program is in the same file.
    pub fn start(mut command: Command, name: &str) -> Process {
        let log = Path::new(LAB_DIR).join(format!("{name}.log"));
        let out = File::options()
            .create(true)
            .append(true)
            .open(&log)
            .expect("the lab's directory is writable");
        let err = out.try_clone().expect("a file can be duplicated");
        let child = command.stdin(Stdio::null()).stdout(out).stderr(err).spawn();
        let child = child.unwrap_or_else(|e| panic!("can't start {command:?}: {e}"));
        let pid = i32::try_from(child.id()).expect("process ids fit");
        Process { child: RefCell::new(child), pid, log }
    }

    /// Returns its process id.
    pub fn pid(&self) -> i32 {
        self.pid
    }

    /// Returns the path of its output file.
    pub fn log(&self) -> &Path {
        &self.log
    }

    /// Returns everything printed so far by this process and earlier ones of the same name.
    pub fn output(&self) -> String {
        let output = std::fs::read(&self.log).unwrap_or_default();
        String::from_utf8_lossy(&output).into_owned()
    }

    /// Waits until a line that contains `pattern` is printed, and returns the line.
    #[track_caller]
    pub fn wait_for_log(&self, pattern: &str, limit: Duration) -> String {
        wait_for(&format!("{} contains {pattern:?}", self.log.display()), limit, || {
            self.output().lines().find(|line| line.contains(pattern)).map(str::to_owned)
        })
    }

    /// Sends `signal` if the process is still running.
    pub fn signal(&self, signal: Signal) {
        if self.exited().is_none() {
            kill(Pid::from_raw(self.pid), signal).expect("own child can be signalled");
        }
    }

    /// Returns its exit status, or `None` if it is still running.
    pub fn exited(&self) -> Option<ExitStatus> {
        self.child.borrow_mut().try_wait().expect("own child can be waited for")
    }

    /// Waits until the process exits.
    #[track_caller]
    pub fn wait_exit(&self, limit: Duration) -> ExitStatus {
        wait_for(&format!("process {} ({}) ends", self.pid, self.log.display()), limit, || {
            self.exited()
        })
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        if self.exited().is_none() {
            let child = self.child.get_mut();
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}

/// Names the emulator, if the kernel can't start the programs of this build by itself. See cross/emulate.
pub(crate) const EMULATOR_VARIABLE: &str = "KUBE_VIP_EMULATOR";

/// Returns a command that starts a program of this build, which may be for another architecture.
pub fn built_program(program: impl AsRef<OsStr>) -> Command {
    let Some(emulator) = std::env::var_os(EMULATOR_VARIABLE) else {
        return Command::new(program);
    };

    let mut command = Command::new(emulator);
    command.arg(program);
    command
}

/// Returns a command that starts this test binary again.
pub fn this_program() -> Command {
    built_program(std::env::current_exe().expect("the test binary has a path"))
}

/// Returns `$PATH` with the directories that an ordinary user's lacks on Debian.
pub(crate) fn path_with_sbin() -> OsString {
    let mut path = std::env::var_os("PATH").unwrap_or_default();
    path.push(":/usr/local/sbin:/usr/sbin:/sbin");
    path
}

/// Finds an installed program.
pub fn find_program(name: &str) -> Option<PathBuf> {
    let path = path_with_sbin();
    std::env::split_paths(&path).map(|directory| directory.join(name)).find(|file| file.is_file())
}

/// Ends this process if it still runs after `limit`, and prints the lab's logs.
pub(crate) fn exit_after(limit: Duration) {
    std::thread::spawn(move || {
        std::thread::sleep(limit);
        eprintln!("\nstill not done after {limit:?}: ending this test");
        print_logs();
        std::process::exit(102);
    });
}

/// Returns true if this process exists and isn't a zombie.
pub fn alive(pid: i32) -> bool {
    stat(pid).is_some_and(|(state, _)| state != 'Z' && state != 'X')
}

/// Returns the running children of `pid`. Checks the parent of every process.
pub fn children(pid: i32) -> Vec<i32> {
    let all = std::fs::read_dir("/proc").expect("/proc is mounted");
    let ids = all.filter_map(|entry| entry.ok()?.file_name().to_str()?.parse::<i32>().ok());
    ids.filter(|&id| stat(id).is_some_and(|(state, parent)| parent == pid && state != 'Z'))
        .collect()
}

/// Returns `pid` and then all its running descendants.
pub fn family(pid: i32) -> Vec<i32> {
    [pid].into_iter().chain(children(pid).into_iter().flat_map(family)).collect()
}

/// Returns the memory that processes of one program would need on a machine of their own, in KiB:
/// all their anonymous memory, and the mapped files of the process that has most of them.
pub fn resident_kib(pids: &[i32]) -> u64 {
    let file_kib = pids.iter().map(|pid| memory_kib(*pid, "Rss:") - memory_kib(*pid, "Anonymous:"));
    anonymous_kib(pids) + file_kib.max().unwrap_or(0)
}

/// Returns the size of the heaps and stacks, in KiB. A page that the processes share counts once.
pub fn anonymous_kib(pids: &[i32]) -> u64 {
    pids.iter().map(|pid| memory_kib(*pid, "Pss_Anon:")).sum()
}

fn memory_kib(pid: i32, key: &str) -> u64 {
    sum(&format!("/proc/{pid}/smaps_rollup"), key)
}

/// Returns the state letter and parent of a process (proc(5): after the last `)` of
/// `/proc/PID/stat`).
fn stat(pid: i32) -> Option<(char, i32)> {
    let text = std::fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    let mut rest = text[text.rfind(')')? + 1..].split_whitespace();
    Some((rest.next()?.chars().next()?, rest.next()?.parse().ok()?))
}

/// Returns a value from `/proc/PID/status`, e.g. `"2876 kB"` for `VmRSS`.
#[track_caller]
pub fn proc_status(pid: i32, key: &str) -> String {
    let text = std::fs::read_to_string(format!("/proc/{pid}/status"))
        .unwrap_or_else(|e| panic!("process {pid}: {e}"));
    let line = text.lines().find_map(|line| line.strip_prefix(key)?.strip_prefix(':'));
    line.unwrap_or_else(|| panic!("no {key} in /proc/{pid}/status")).trim().to_owned()
}

/// Returns true if the process runs under QEMU's user mode emulation. The kernel's memory figures
/// are then those of the emulator.
pub fn emulated(pid: i32) -> bool {
    // Check its first thread, because QEMU intercepts /proc/PID/exe for the emulated program
    // itself.
    let exe = std::fs::read_link(format!("/proc/{pid}/task/{pid}/exe")).unwrap_or_default();
    exe.file_name().is_some_and(|name| name.to_string_lossy().starts_with("qemu-"))
}

/// Returns true if this test is [`emulated`].
pub fn is_emulated() -> bool {
    emulated(std::process::id() as i32)
}

/// Returns the number of threads of a process, without the emulator's own thread.
#[track_caller]
pub fn threads(pid: i32) -> u32 {
    let all: u32 = proc_status(pid, "Threads").parse().expect("a number");
    all - u32::from(emulated(pid))
}

/// Panics if the resident memory of a process has grown by more than `bound` KiB since it was
/// `before`.
#[track_caller]
pub fn assert_growth_below(bound: u64, pid: i32, before: u64, what: &str) {
    // The emulator keeps the code that it has translated.
    let bound = if emulated(pid) { bound + (32 << 10) } else { bound };
    let grown = rss_kib(pid).saturating_sub(before);
    println!("{what}: grew by {grown} KiB");
    assert!(grown < bound, "{what}: grew by {grown} KiB, bound {bound}");
}

/// Returns the resident memory of a process in KiB.
#[track_caller]
pub fn rss_kib(pid: i32) -> u64 {
    let text = proc_status(pid, "VmRSS");
    text.trim_end_matches(" kB").trim().parse().expect("VmRSS is a number of kB")
}

/// Prints the last lines of every log in this lab, for the reader of a failed test.
pub fn print_logs() {
    let Ok(entries) = std::fs::read_dir(LAB_DIR) else { return };
    let mut files: Vec<PathBuf> = entries.filter_map(|entry| Some(entry.ok()?.path())).collect();
    files.retain(|file| file.extension().is_some_and(|extension| extension == "log"));
    files.sort();

    for file in files {
        let text = String::from_utf8_lossy(&std::fs::read(&file).unwrap_or_default()).into_owned();
        let lines: Vec<&str> = text.lines().collect();
        let last = &lines[lines.len().saturating_sub(60)..];
        eprintln!("---- {} (last {} of {} lines)", file.display(), last.len(), lines.len());
        for line in last {
            eprintln!("     {line}");
        }
    }
}

/// Returns the CPU time of a process, including that of threads that have ended.
pub fn cpu_time(pid: i32) -> Duration {
    let clock = nix::time::clock_getcpuclockid(Pid::from_raw(pid));
    clock.and_then(|clock| clock.now()).expect("it runs").into()
}

/// What all threads of a process have used so far.
pub struct Spent {
    pub sleeps: u64,
    pub nanoseconds: u64,
}

pub fn spent(pid: i32) -> Spent {
    let mut spent = Spent { sleeps: 0, nanoseconds: cpu_time(pid).as_nanos() as u64 };
    for task in std::fs::read_dir(format!("/proc/{pid}/task")).expect("it runs").flatten() {
        let task = task.path().display().to_string();
        spent.sleeps += sum(&format!("{task}/status"), "voluntary_ctxt");
    }
    spent
}

/// Adds up the first numbers of the lines that begin with `key`.
pub fn sum(file: &str, key: &str) -> u64 {
    let text = std::fs::read_to_string(file).expect("the process runs");
    let lines = text.lines().filter(|line| line.starts_with(key));
    lines.filter_map(|line| line.split_whitespace().find_map(|word| word.parse::<u64>().ok())).sum()
}
