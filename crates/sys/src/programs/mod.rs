//! Runs the programs of the configuration: hooks, and those that check whether a service works.
//!
//! The daemon starts programs without a `user` itself. It can't become another user, so the
//! [`launcher`] starts the others.

pub mod launcher;

pub use launcher::ProgramLauncher;

use crate::capabilities::UserLogin;
use crate::{error_text, process, reactor};
use kube_vip_common::secret::SECRET_ENV_VAR;
use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;
use serde::{Deserialize, Serialize};
use smol::future::or;
use std::io::{self, PipeReader, Read};
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

/// How often the program checks whether a started one has ended.
const EXIT_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// Maximum length of a program's output in an error.
const MAX_ERROR_BYTES: usize = 200;
/// How much of a program's output is kept.
const MAX_OUTPUT_BYTES: usize = 64 * 1024;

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
    /// `what` is the program, with its `user` if it has one.
    #[error("can't run {what}: {why}")]
    CantRun { what: String, why: String },
    /// `output` has the first words that it printed, each after a space.
    #[error("{status}:{output}")]
    Failed { status: String, output: String },
    #[error("killed, because it took longer than {0:?}")]
    TimedOut(Duration),
    #[error("the configuration doesn't allow this program for this user")]
    NotAllowed,
    #[error("a variable isn't allowed or has an invalid value")]
    InvalidVariable,
    #[error("nobody waits for it any more")]
    Cancelled,
    #[error("can't start it: the forwarder did not answer")]
    NoForwarder,
}

impl ProgramSpec {
    /// Runs the program to its end. Returns its output, unless it has a `user`.
    ///
    /// # Errors
    /// If it can't be started, exits with another code than 0 or takes longer than its timeout.
    pub async fn run(&self) -> Result<String, ProgramError> {
        self.run_as(None).await
    }

    /// Like [`Self::run`]. With a `login`, this process must be root, and starts it as that user.
    ///
    /// # Errors
    /// The same.
    pub async fn run_as(&self, login: Option<&UserLogin>) -> Result<String, ProgramError> {
        let Self { command, user, variables, timeout } = self;
        let ended = async {
            match login {
                Some(_) => run_as_login(login, command, variables).await,
                None => run_program(user.as_deref(), command, variables).await,
            }
        };
        let timed_out = async {
            reactor::sleep(*timeout).await;
            Err(ProgramError::TimedOut(*timeout))
        };
        or(ended, timed_out).await
    }
}

/// Runs a program to its end, as `user` if there is one. Dropping the future kills the program.
/// Without `user`, returns the output.
///
/// # Errors
/// If the program can't be started or exits with another code than 0.
pub async fn run_program(
    user: Option<&str>,
    command: &[String],
    variables: &[(String, String)],
) -> Result<String, ProgramError> {
    match user {
        None => run_as_login(None, command, variables).await,
        Some(user) => launcher::run_as_user(user, command, variables).await.map(|()| String::new()),
    }
}

/// Starts a program from this process. Changing to the user of `login` requires root.
async fn run_as_login(
    login: Option<&UserLogin>,
    command: &[String],
    variables: &[(String, String)],
) -> Result<String, ProgramError> {
    match run_to_exit(login, command, variables).await {
        Ok((status, output)) if status.success() => Ok(String::from_utf8_lossy(&output).into()),
        Ok((status, output)) => {
            let output = String::from_utf8_lossy(&output[..output.len().min(MAX_ERROR_BYTES)]);
            let words = output
                .split(|c: char| c.is_whitespace() || c.is_control())
                .filter(|word| !word.is_empty());
            let output = words.fold(String::new(), |line, word| line + " " + word);
            Err(ProgramError::Failed { status: status.to_string(), output })
        }
        Err(e) => Err(ProgramError::CantRun { what: command[0].clone(), why: error_text(&e) }),
    }
}

/// Returns the exit status and the beginning of the output.
async fn run_to_exit(
    login: Option<&UserLogin>,
    command: &[String],
    variables: &[(String, String)],
) -> io::Result<(ExitStatus, Vec<u8>)> {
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
    let mut running = RunningProgram(Some(process.spawn()?));
    let mut output = Vec::new();
    loop {
        reactor::sleep(EXIT_POLL_INTERVAL).await;
        let status = running.0.as_mut().map(Child::try_wait).transpose()?.flatten();
        read_output(&reader, &mut output);
        if let Some(status) = status {
            running.0 = None;
            return Ok((status, output));
        }
    }
}

/// Empties the pipe, so that the program never has to wait, and keeps only the first bytes.
fn read_output(mut reader: &PipeReader, output: &mut Vec<u8>) {
    let mut chunk = [0; 4096];
    for _ in 0..16 {
        let Ok(n @ 1..) = reader.read(&mut chunk) else { return };
        output.extend_from_slice(&chunk[..n.min(MAX_OUTPUT_BYTES - output.len())]);
    }
}

/// A program that is killed on drop, with all processes of its group.
struct RunningProgram(Option<Child>);

impl Drop for RunningProgram {
    fn drop(&mut self) {
        if let Some(mut child) = self.0.take() {
            let _ = killpg(Pid::from_raw(child.id() as i32), Signal::SIGKILL);
            // A process that hangs in the kernel ends later, so another thread waits for it.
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

    fn run(command: &[&str]) -> Result<String, String> {
        let command: Vec<String> = command.iter().map(|word| (*word).to_owned()).collect();
        let ended = reactor::block_on(run_as_login(None, &command, &[])).expect("epoll works");
        ended.map_err(|e| e.to_string())
    }

    #[test]
    fn the_exit_code_decides_and_an_error_has_the_output_on_one_line() {
        let shell = |script: &str| run(&["sh", "-c", script]);
        assert_eq!(shell("echo fine"), Ok("fine\n".into()));
        assert_eq!(
            shell("echo 'no  disk'; printf '\\033[1mred' >&2; exit 3"),
            Err("exit status: 3: no disk [1mred".into())
        );
        assert_eq!(
            shell("sleep 100 & exit 0"),
            Ok(String::new()),
            "background processes don't matter"
        );
        let long_output = shell("head -c 1000000 /dev/zero | tr '\\0' x; exit 1");
        assert!(long_output.is_err_and(|error| error.len() < 300), "the program never has to wait");
        assert_eq!(run(&["/no/such"]), Err("can't run /no/such: No such file or directory".into()));
    }

    #[test]
    fn dropping_a_program_kills_it_and_its_children() {
        let mut command = Command::new("sh");
        command.args(["-c", "echo; sleep 100 & sleep 100"]).process_group(0).stdout(Stdio::piped());
        let mut child = command.spawn().expect("sh");
        let mut output = child.stdout.take().expect("a pipe");
        output.read_exact(&mut [0]).expect("the program runs");
        drop(RunningProgram(Some(child)));
        assert_eq!(output.read(&mut [0]).expect("readable"), 0, "all processes closed the pipe");
    }
}
