//! The launcher's child processes. Nothing here waits for the disk: not even for execve(2).

use super::{KILL_TIMEOUT, ProgramError, unless};
use crate::capabilities::{self, CapabilitySet, UserLogin};
use crate::error_text;
use crate::process::{self, SignalReader};
use crate::reactor::{self, AsyncFd};
use event_listener::Event;
use kube_vip_common::secret::SECRET_ENV_VAR;
use nix::sys::signal::{Signal, kill, killpg};
use nix::unistd::{ForkResult, Pid, getsid, setsid};
use smol::future::{FutureExt, pending, yield_now};
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::io::{self, ErrorKind, PipeReader, Read, Write};
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::process::{Command, ExitStatus, Stdio};
use std::rc::Rc;

/// Maximum length of a program's output in an error.
const MAX_ERROR_BYTES: usize = 200;
/// The exit code of a process that couldn't become its program, as in a shell.
const EXEC_FAILED: i32 = 127;

/// Who a program runs as.
#[derive(Clone)]
pub(super) enum Identity {
    /// The daemon's user, without any capability. `None` if this process has that user already.
    Daemon(Option<String>),
    /// The program's `user`.
    Login(Rc<UserLogin>),
}

/// Starts programs and collects their ends. A process has at most one of these.
pub(super) struct Children {
    /// The programs that somebody waits for, with the status of those that have ended.
    awaited: RefCell<BTreeMap<Pid, Option<ExitStatus>>>,
    /// Notified after any child has ended.
    has_reaped: Event,
}

/// A program that was started. It is killed on drop, with all processes of its session.
pub(super) struct RunningProgram<'a> {
    children: &'a Children,
    /// Also the ID of its session.
    pid: Pid,
    identity: Identity,
    name: String,
    /// Says why the process couldn't become the program. Empty if it could.
    exec_error: AsyncFd<PipeReader>,
    /// Its standard output and error, which the processes that it starts inherit.
    pipe: AsyncFd<PipeReader>,
    /// The first bytes that the program has printed.
    output: RefCell<Vec<u8>>,
}

impl Children {
    /// Also makes this process the parent of all that its programs leave behind. Otherwise nobody
    /// might collect those in a container, and their session would seem to hang.
    pub(super) fn new() -> Self {
        let _ = nix::sys::prctl::set_child_subreaper(true); // qemu-user may lack that
        Self { awaited: RefCell::default(), has_reaped: Event::new() }
    }

    /// Collects each child that ends. SIGCHLD must be blocked in all threads.
    ///
    /// # Errors
    /// Signals can't be read. It doesn't return otherwise.
    pub(super) async fn keep_reaping(&self) -> io::Result<()> {
        let signals = AsyncFd::new(SignalReader::open(&[Signal::SIGCHLD])?)?;
        loop {
            while let Some((pid, status)) = reap_child() {
                if let Some(awaited) = self.awaited.borrow_mut().get_mut(&pid) {
                    awaited.get_or_insert(status);
                }
            }
            self.has_reaped.notify(usize::MAX);

            signals
                .read_with(|reader| reader.next_signal().ok_or(ErrorKind::WouldBlock.into()))
                .await?;
        }
    }

    /// Starts a program in a session of its own, so that its children can be killed with it.
    pub(super) fn start(
        &self,
        identity: Identity,
        command: &[String],
        variables: &[(String, String)],
    ) -> io::Result<RunningProgram<'_>> {
        let (name, arguments) = command.split_first().ok_or(ErrorKind::InvalidInput)?;
        let (pipe, output) = io::pipe()?;
        let (exec_error, mut error_writer) = io::pipe()?;
        let pipe = AsyncFd::for_reading(pipe)?;
        let exec_error = AsyncFd::for_reading(exec_error)?;

        let variables = variables
            .iter()
            .map(|(name, value)| (format!("KUBE_VIP_{}", name.to_ascii_uppercase()), value));
        let mut program = Command::new(name);
        program.args(arguments).envs(variables);
        program.stdin(Stdio::null()).stdout(output.try_clone()?).stderr(output);

        let pid = fork_program(|| {
            let error = become_program(&identity, program, Lifetime::Launcher);
            let _ = error_writer.write_all(error_text(&error).as_bytes());
        })?;
        self.awaited.borrow_mut().insert(pid, None);

        let output = RefCell::default();
        Ok(RunningProgram {
            children: self,
            pid,
            identity,
            name: name.clone(),
            exec_error,
            pipe,
            output,
        })
    }

    /// Waits until `find` returns a value. It is called again whenever a child has ended.
    async fn wait_for<T>(&self, find: impl Fn() -> Option<T>) -> T {
        loop {
            match find() {
                Some(found) => return found,
                None => self.has_reaped.listen().await,
            }
        }
    }
}

impl RunningProgram<'_> {
    /// Waits for the program's end. If `interruption` completes first, kills its session, and waits up
    /// to [`KILL_TIMEOUT`] for that to end.
    pub(super) async fn finish(
        &self,
        interruption: impl Future<Output = ProgramError>,
    ) -> Result<(), ProgramError> {
        let exit = self.children.wait_for(|| self.status()).or(self.keep_reading());
        let status = match unless(interruption, exit).await {
            Ok(status) => status,
            Err(why) => {
                self.kill();
                let _ = unless(reactor::sleep(KILL_TIMEOUT), self.wait_for_session()).await;
                return Err(why);
            }
        };

        let mut why = String::new();
        let _ = self.exec_error.get_ref().read_to_string(&mut why); // at worst there is no text
        if !why.is_empty() {
            return Err(ProgramError::CantRun { what: self.name.clone(), why });
        }
        if status.success() {
            return Ok(());
        }
        if status.signal() == Some(libc::SIGTERM) {
            return Err(ProgramError::Terminated);
        }

        let _ = self.read_output();
        let output = to_one_line(&self.output.borrow());
        let status = match status.code() {
            Some(code) => format!("exit code {code}"),
            None => format!("killed by signal {}", status.signal().unwrap_or_default()),
        };
        Err(ProgramError::Failed { status, output })
    }

    /// Waits until no process of the program's session is left. A killed one may hang in the kernel
    /// for a long time, for example on a broken disk.
    pub(super) async fn wait_for_session(&self) {
        let is_gone = || self.status().is_some() && list_session(self.pid).is_empty();
        self.children.wait_for(|| is_gone().then_some(())).await
    }

    fn status(&self) -> Option<ExitStatus> {
        *self.children.awaited.borrow().get(&self.pid)?
    }

    /// Keeps emptying the pipe, so that the program never has to wait. Never returns.
    async fn keep_reading<T>(&self) -> T {
        while let Ok(1..) = self.pipe.read_with(|_| self.read_output()).await {
            yield_now().await; // an endless output must not block this thread
        }
        pending().await
    }

    /// Reads from the pipe once. Returns 0 if it is empty, and no process can write to it any more.
    fn read_output(&self) -> io::Result<usize> {
        let mut chunk = [0; 16 * 1024];
        let length = self.pipe.get_ref().read(&mut chunk)?;

        let mut output = self.output.borrow_mut();
        let room = MAX_ERROR_BYTES - output.len();
        output.extend_from_slice(&chunk[..length.min(room)]);
        Ok(length)
    }

    /// Lets cat(1) read the pipe for as long as anybody writes to it, even after kube-vip has ended.
    /// Without a reader, a writer would be killed by SIGPIPE. So only the program's user may end that.
    fn discard_output(&self) -> io::Result<()> {
        let pipe = self.pipe.get_ref();
        socket2::SockRef::from(pipe).set_nonblocking(false)?;
        let mut cat = Command::new("cat");
        cat.stdin(pipe.try_clone()?).stdout(Stdio::null()).stderr(Stdio::null());

        fork_program(|| drop(become_program(&self.identity, cat, Lifetime::Unlimited)))?;
        Ok(())
    }

    fn kill(&self) {
        // After the program's end, what it has started in the background lives on. And another
        // process may have its ID.
        if self.status().is_some() {
            return;
        }

        // The process may not have its session yet. A signal to the group can't miss a new child.
        let _ = kill(self.pid, Signal::SIGKILL);
        let _ = killpg(self.pid, Signal::SIGKILL);
        for member in list_session(self.pid) {
            let _ = kill(member, Signal::SIGKILL);
        }
    }
}

impl Drop for RunningProgram<'_> {
    fn drop(&mut self) {
        self.kill();
        let has_ended = self.children.awaited.borrow_mut().remove(&self.pid).flatten().is_some();

        let has_writers = !self.pipe.is_hung_up();
        if has_ended
            && has_writers
            && let Err(error) = self.discard_output()
        {
            log::warn!(
                "can't discard the output of {} ({error}). Its background processes may get SIGPIPE",
                self.name
            );
        }
    }
}

/// How long a program may run.
#[derive(PartialEq)]
enum Lifetime {
    /// A hook that ran on could undo the work of a hook that the next daemon starts.
    Launcher,
    Unlimited,
}

/// Calls `exec` in a new process with a session of its own, and doesn't wait for it. `exec` only
/// returns if it has failed.
///
/// [`Command::spawn`] would wait for execve(2), which reads the program from a disk that may hang.
fn fork_program(exec: impl FnOnce()) -> io::Result<Pid> {
    // SAFETY: the launcher has one thread, so the child's memory is consistent and no lock is held.
    if let ForkResult::Parent { child } = unsafe { nix::unistd::fork() }? {
        return Ok(child);
    }

    let _ = setsid(); // only fails for the leader of a group
    exec();
    // SAFETY: _exit takes no pointers and runs nothing of this program.
    unsafe { libc::_exit(EXEC_FAILED) }
}

/// Replaces this process by `program`. Only returns if that fails.
fn become_program(identity: &Identity, mut program: Command, lifetime: Lifetime) -> io::Error {
    let changed_user = match identity {
        Identity::Daemon(user) => {
            capabilities::drop_privileges(user.as_deref(), CapabilitySet::empty())
        }
        Identity::Login(login) => login.configure_command(&mut program),
    };
    if let Err(error) = changed_user {
        return error;
    }

    process::unblock_signals_for(&mut program);
    if lifetime == Lifetime::Launcher {
        process::end_with_this_thread(&mut program);
    }
    program.env_remove(SECRET_ENV_VAR).exec()
}

/// Returns the processes of a session. Its first group isn't enough: timeout(1), for example, begins
/// another one.
fn list_session(session: Pid) -> Vec<Pid> {
    let entries = std::fs::read_dir("/proc").into_iter().flatten().flatten();
    let ids = entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
    ids.map(Pid::from_raw).filter(|pid| getsid(Some(*pid)) == Ok(session)).collect()
}

/// Collects one child process that has ended, or returns `None` if there is none.
fn reap_child() -> Option<(Pid, ExitStatus)> {
    let mut status = 0;
    // SAFETY: `status` outlives the call. nix's wrapper would lose a child that a real-time signal
    // has killed.
    let pid = unsafe { libc::waitpid(-1, &raw mut status, libc::WNOHANG) };
    (pid > 0).then(|| (Pid::from_raw(pid), ExitStatus::from_raw(status)))
}

/// Returns the words of a program's output, each after a space, and without control characters.
fn to_one_line(output: &[u8]) -> String {
    let output = String::from_utf8_lossy(output);
    let words = output.split(|letter: char| letter.is_whitespace() || letter.is_control());

    let mut line = String::new();
    for word in words.filter(|word| !word.is_empty()) {
        line.push(' ');
        line.push_str(word);
    }
    line
}
