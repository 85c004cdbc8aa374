//! Runs the programs of the configuration: hooks, and the programs of health checks.
//!
//! The daemon starts programs without a `user` itself. It can't become another user, so the
//! [`launcher`] starts the others.

pub mod launcher;

pub use launcher::ProgramLauncher;

use crate::capabilities::UserLogin;
use crate::{error_text, process, reactor};
use futures_channel::oneshot;
use kube_vip_common::secret::SECRET_ENV_VAR;
use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;
use serde::{Deserialize, Serialize};
use smol::future::or;
use std::io::{self, PipeReader, Read};
use std::os::unix::process::CommandExt;
use std::os::unix::process::ExitStatusExt;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

/// How often to check whether a program has ended.
const EXIT_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// Maximum length of a program's output in an error.
const MAX_ERROR_BYTES: usize = 200;

/// How long to wait for the end of a killed program.
pub const KILL_TIMEOUT: Duration = Duration::from_secs(1);

/// Maximum number of killed programs that still hang in the kernel, for example on a broken disk.
/// No other program is started until one of them ends.
const MAX_HANGING_PROGRAMS: usize = 4;
/// A killed program that hasn't ended after this time hangs.
const HANGING_TIME: Duration = Duration::from_millis(100);
static HANGING_PROGRAMS: AtomicUsize = AtomicUsize::new(0);

/// A program to run once.
#[derive(Clone, Debug)]
pub struct ProgramSpec {
    /// The program and its arguments.
    pub command: Vec<String>,
    /// Name or number of the user to run it as. By default it runs as the daemon's user.
    pub user: Option<String>,
    /// Environment variables: `address` becomes `KUBE_VIP_ADDRESS`.
    pub variables: Vec<(String, String)>,
    /// The program is killed after this time.
    pub timeout: Duration,
}

/// Why a program hasn't succeeded. The launcher sends it to the daemon.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum ProgramError {
    /// The program couldn't be started or waited for.
    #[error("can't run {what}: {why}")]
    CantRun {
        /// The program, with its `user` if it has one.
        what: String,
        /// The cause, such as `No such file or directory`.
        why: String,
    },
    /// The program has ended with another code than 0, or by a signal.
    #[error("{status}{}{output}", if output.is_empty() { "" } else { ":" })]
    Failed {
        /// How the program has ended, such as `exit status: 3`.
        status: String,
        /// The first words that the program has printed, each after a space.
        output: String,
    },
    /// The program was still running at its timeout.
    #[error("killed, because it took longer than {0:?}")]
    TimedOut(Duration),
    /// The launcher hasn't found this user and command in the configuration file.
    #[error("the configuration doesn't allow this program for this user")]
    NotAllowed,
    /// The launcher has refused an environment variable.
    #[error("a variable isn't allowed or has an invalid value")]
    InvalidVariable,
    /// The caller has given up, so the program was killed or never started.
    #[error("nobody waits for it any more")]
    Cancelled,
    /// The forwarder's thread, which should run the program, hasn't sent a result.
    #[error("can't start it: the forwarder did not answer")]
    NoForwarder,
    /// systemd sends SIGTERM to all processes of a unit that it stops.
    #[error("ended by SIGTERM")]
    Terminated,
}

/// Asks for the end of a running program, from any thread. Dropping its sender does the same.
pub type KillRequest = oneshot::Receiver<()>;

impl ProgramSpec {
    /// Runs the program and waits for its end. After its timeout or a request through `kill`, the
    /// program is killed, and this waits up to [`KILL_TIMEOUT`] more.
    ///
    /// # Errors
    /// It can't be started, exits with another code than 0, takes too long, or was killed on request.
    pub async fn run(&self, kill: KillRequest) -> Result<(), ProgramError> {
        let cancelled = async {
            let _ = reactor::relay(kill).await;
            ProgramError::Cancelled
        };
        let timed_out = async {
            reactor::sleep(self.timeout).await;
            ProgramError::TimedOut(self.timeout)
        };

        let interruption = or(cancelled, timed_out);
        run_program(self.user.as_deref(), &self.command, &self.variables, interruption).await
    }
}

/// Runs a program to its end, as `user` if there is one.
///
/// If `interruption` completes first, this kills the program and waits for its end. Dropping the future
/// kills it without waiting.
///
/// # Errors
/// The program can't be started or exits with another code than 0, or the result of `interruption`.
pub async fn run_program(
    user: Option<&str>,
    command: &[String],
    variables: &[(String, String)],
    interruption: impl Future<Output = ProgramError>,
) -> Result<(), ProgramError> {
    match user {
        None => run_as_login(None, command, variables, interruption).await,
        Some(user) => launcher::run_as_user(user, command, variables, interruption).await,
    }
}

/// Starts a program from this process. Changing to the user of `login` requires root.
async fn run_as_login(
    login: Option<&UserLogin>,
    command: &[String],
    variables: &[(String, String)],
    interruption: impl Future<Output = ProgramError>,
) -> Result<(), ProgramError> {
    let mut program = start(login, command, variables).map_err(|e| cant_run(command, &e))?;

    let status = match unless(interruption, program.wait()).await {
        Ok(exit) => exit.map_err(|e| cant_run(command, &e))?,
        Err(why) => {
            program.kill();
            let _ = unless(reactor::sleep(KILL_TIMEOUT), program.wait()).await;
            return Err(why);
        }
    };

    if status.success() {
        return Ok(());
    }
    if status.signal() == Some(libc::SIGTERM) {
        return Err(ProgramError::Terminated);
    }
    Err(ProgramError::Failed { status: status.to_string(), output: to_one_line(&program.output) })
}

fn cant_run(command: &[String], error: &io::Error) -> ProgramError {
    ProgramError::CantRun { what: command[0].clone(), why: error_text(error) }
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

/// Returns the result of `work`, unless `interruption` completes first.
async fn unless<T, E>(
    interruption: impl Future<Output = E>,
    work: impl Future<Output = T>,
) -> Result<T, E> {
    or(async { Ok(work.await) }, async { Err(interruption.await) }).await
}

/// Starts a program in a process group of its own, so that its children can be killed with it.
fn start(
    login: Option<&UserLogin>,
    command: &[String],
    variables: &[(String, String)],
) -> io::Result<RunningProgram> {
    let (reader, writer) = io::pipe()?;
    socket2::SockRef::from(&reader).set_nonblocking(true)?;

    let variables = variables
        .iter()
        .map(|(name, value)| (format!("KUBE_VIP_{}", name.to_ascii_uppercase()), value));
    let mut process = Command::new(&command[0]);
    process
        .args(&command[1..])
        .env_remove(SECRET_ENV_VAR)
        .envs(variables)
        .process_group(0)
        .stdin(Stdio::null())
        .stdout(writer.try_clone()?)
        .stderr(writer);

    if HANGING_PROGRAMS.load(Ordering::Relaxed) >= MAX_HANGING_PROGRAMS {
        return Err(io::Error::other("earlier programs were killed but still hang in the kernel"));
    }

    process::unblock_signals_for(&mut process);
    if let Some(login) = login {
        login.configure_command(&mut process)?;
    }
    // The program must not outlive a daemon that is killed. A hook that ran on could undo the work
    // of a hook that the next daemon starts.
    process::end_with_this_thread(&mut process);

    Ok(RunningProgram { child: Some(process.spawn()?), pipe: reader, output: Vec::new() })
}

/// A program that is killed on drop, with all processes of its group.
struct RunningProgram {
    /// `None` after the program has ended.
    child: Option<Child>,
    pipe: PipeReader,
    /// The first bytes that the program has printed.
    output: Vec<u8>,
}

impl RunningProgram {
    async fn wait(&mut self) -> io::Result<ExitStatus> {
        loop {
            reactor::sleep(EXIT_POLL_INTERVAL).await;
            let status = match &mut self.child {
                Some(child) => child.try_wait()?,
                None => None,
            };
            self.read_output();

            if let Some(status) = status {
                self.child = None;
                return Ok(status);
            }
        }
    }

    /// Empties the pipe, so that the program never has to wait.
    fn read_output(&mut self) {
        // Enough for a pipe of 64 KiB. The limit keeps an endless output from blocking this thread.
        const MAX_READS: usize = 16;

        let mut chunk = [0; 4096];
        for _ in 0..MAX_READS {
            let Ok(length @ 1..) = self.pipe.read(&mut chunk) else { return };
            let room = MAX_ERROR_BYTES - self.output.len();
            self.output.extend_from_slice(&chunk[..length.min(room)]);
        }
    }

    fn kill(&self) {
        if let Some(child) = &self.child {
            let _ = killpg(Pid::from_raw(child.id() as i32), Signal::SIGKILL);
        }
    }
}

impl Drop for RunningProgram {
    fn drop(&mut self) {
        self.kill();
        if let Some(mut child) = self.child.take() {
            // A killed process may hang in the kernel for a long time, so another thread waits for
            // it. The process counts as hanging from `HANGING_TIME` until its end. If it has ended
            // by then, `wait` returns at once, and the count goes right back down.
            let _ = std::thread::Builder::new().spawn(move || {
                std::thread::sleep(HANGING_TIME);
                HANGING_PROGRAMS.fetch_add(1, Ordering::Relaxed);
                let _ = child.wait();
                HANGING_PROGRAMS.fetch_sub(1, Ordering::Relaxed);
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn run(command: &[&str]) -> Result<(), String> {
        let command: Vec<String> = command.iter().map(|word| (*word).to_owned()).collect();
        let ended = reactor::block_on(run_as_login(None, &command, &[], std::future::pending()))
            .expect("epoll works");
        ended.map_err(|e| e.to_string())
    }

    #[test]
    fn the_exit_code_decides_and_an_error_has_the_output_on_one_line() {
        let shell = |script: &str| run(&["sh", "-c", script]);
        assert_eq!(shell("echo fine"), Ok(()));
        assert_eq!(
            shell("echo 'no  disk'; printf '\\033[1mred' >&2; exit 3"),
            Err("exit status: 3: no disk [1mred".into())
        );
        assert_eq!(shell("sleep 100 & exit 0"), Ok(()), "background processes don't matter");
        let long_output = shell("head -c 1000000 /dev/zero | tr '\\0' x; exit 1");
        assert!(long_output.is_err_and(|error| error.len() < 300), "the program never has to wait");
        assert_eq!(run(&["/no/such"]), Err("can't run /no/such: No such file or directory".into()));
    }

    #[test]
    fn an_interrupted_program_has_ended_when_its_result_comes() {
        let file = std::env::temp_dir().join(format!("kube-vip-killed-{}", std::process::id()));
        let script = format!("echo $$ >{}; exec sleep 100", file.display());
        let command = ["sh", "-c", &script].map(str::to_owned);
        let read_pid = || std::fs::read_to_string(&file).ok()?.trim().parse::<i32>().ok();
        let interruption = async {
            while read_pid().is_none() {
                reactor::sleep(EXIT_POLL_INTERVAL).await;
            }
            ProgramError::Cancelled
        };

        let result = reactor::block_on(run_program(None, &command, &[], interruption));
        assert_eq!(result.expect("epoll works"), Err(ProgramError::Cancelled));
        let pid = Pid::from_raw(read_pid().expect("it has run"));
        assert!(nix::sys::signal::kill(pid, None).is_err(), "it is still there");
        std::fs::remove_file(&file).expect("removed");
    }

    #[test]
    fn dropping_a_program_kills_it_and_its_children() {
        let mut command = Command::new("sh");
        command.args(["-c", "echo; sleep 100 & sleep 100"]).process_group(0).stdout(Stdio::piped());
        let mut child = command.spawn().expect("sh");
        let mut output = child.stdout.take().expect("a pipe");
        output.read_exact(&mut [0]).expect("the program runs");
        let (pipe, _) = io::pipe().expect("a pipe");
        drop(RunningProgram { child: Some(child), pipe, output: Vec::new() });
        assert_eq!(output.read(&mut [0]).expect("readable"), 0, "all processes closed the pipe");
    }
}
