//! A process that starts programs as other users, which the daemon can't do without root's permissions.
//!
//! ```text
//!   daemon ── user, command, variables ──▶ launcher: does the configuration allow it? ──▶ program
//!     ▲                                       │
//!     └───────────────── result ──────────────┘
//! ```
//!
//! `kube-vip start` forks the launcher while it is root. The launcher reads the allowed programs
//! from the configuration file itself. So an attacker who controls the daemon can start these
//! programs, but no others and not as other users.
//!
//! The launcher and its programs end with the daemon. If the launcher ends first, the daemon stops.

use super::{KILL_TIMEOUT, ProgramError, unless};
use crate::capabilities::{self, UserLogin};
use crate::reactor::{self, AsyncFd};
use crate::{ipc, process};
use kube_vip_common::encoding;
use nix::sys::stat::{Mode, umask};
use serde::{Deserialize, Serialize};
use smol::LocalExecutor;
use smol::future::pending;
use smol::lock::Semaphore;
use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::net::IpAddr;
use std::os::fd::OwnedFd;
use std::rc::Rc;
use std::sync::OnceLock;

/// Maximum size of a request: a command and its variables.
const MAX_LAUNCH_REQUEST_BYTES: usize = 32 * 1024;
/// Maximum number of programs that run at once. Others wait.
const MAX_RUNNING_PROGRAMS: usize = 16;
/// Variables that the daemon may set for a program, apart from addresses and ports.
const ALLOWED_VARIABLES: [&str; 8] =
    ["interface", "node", "hook", "from", "to", "reason", "outage_ms", "text"];

/// The daemon's socket to the launcher.
static LAUNCHER: OnceLock<OwnedFd> = OnceLock::new();

/// A user, and a program with its arguments.
type UserCommand = (String, Vec<String>);

/// The programs that the configuration allows, each with its user's login.
type AllowedPrograms = BTreeMap<UserCommand, Rc<UserLogin>>;

#[derive(Serialize, Deserialize)]
struct LaunchRequest {
    program: UserCommand,
    variables: Vec<(String, String)>,
}

/// The daemon's end of the socket to a launcher. Every other process must drop it.
pub struct ProgramLauncher(OwnedFd);

impl ProgramLauncher {
    /// Forks the launcher. Call it as root and before starting threads.
    ///
    /// `read_programs` returns the programs of the configuration file, or `None` if users other
    /// than root could have changed the file.
    ///
    /// # Errors
    /// If socketpair(2) or fork(2) fails.
    pub fn start(read_programs: impl Fn() -> Option<Vec<UserCommand>>) -> io::Result<Self> {
        let (daemon_end, launcher_end) = ipc::socket_pair()?;
        process::fork_task(&launcher_end, || {
            if let Err(e) = run_launcher(&launcher_end, &read_programs) {
                log::error!("the process that runs programs as their `user` failed: {e}");
            }
        })?;
        Ok(Self(daemon_end))
    }

    /// Makes this process, the daemon, use the launcher.
    pub fn install_global(self) {
        let _ = LAUNCHER.set(self.0); // fails only if called twice
    }
}

/// The main function of the launcher's process.
fn run_launcher(
    daemon: &OwnedFd,
    read_programs: impl Fn() -> Option<Vec<UserCommand>>,
) -> io::Result<()> {
    // The launcher ends when the daemon closes its socket, and not by a signal. A service manager
    // signals all processes at once, but the daemon must end first.
    process::outlive_parent();
    process::set_normal_priority();
    process::block_all_signals();

    capabilities::clear_ambient();
    umask(Mode::S_IWGRP | Mode::S_IWOTH); // 022, which scripts expect

    serve_requests(daemon.try_clone()?, || read_programs().map(look_up_users))
}

/// Makes the launcher read the allowed programs again. The daemon calls this after a reload.
pub fn reload_programs() {
    if let Some(launcher) = LAUNCHER.get() {
        let _ = ipc::send(launcher, &[0], None);
    }
}

/// The launcher is gone, so no program with a `user` can run any more.
#[derive(Debug, thiserror::Error)]
#[error("the process that runs programs as their `user` has ended ({0})")]
pub struct LauncherEnded(io::Error);

/// Waits until the launcher ends, which happens before the daemon's end only if something kills it.
///
/// # Errors
/// Always.
pub async fn wait_for_exit() -> Result<(), LauncherEnded> {
    let Some(launcher) = LAUNCHER.get() else { return pending().await };

    // The launcher never writes to this socket. When the launcher ends, the socket is closed, which
    // `ipc::receive` reports as the error `UnexpectedEof`. So `Err` is the expected result.
    let received = async {
        let launcher = AsyncFd::new(launcher.try_clone()?)?;
        launcher.read_with(|launcher| ipc::receive(launcher, &mut [0])).await
    };
    match received.await {
        Err(cause) => Err(LauncherEnded(cause)),
        Ok(_) => Err(LauncherEnded(io::Error::other("it sent an unexpected message"))),
    }
}

/// Runs a program through the launcher; see [`super::run_program`].
pub(super) async fn run_as_user(
    user: &str,
    command: &[String],
    variables: &[(String, String)],
    interruption: impl Future<Output = ProgramError>,
) -> Result<(), ProgramError> {
    match LAUNCHER.get() {
        Some(launcher) => request_launch(launcher, user, command, variables, interruption).await,
        None => {
            Err(cant_run(user, command, "root must start kube-vip for that, without --disableVIP"))
        }
    }
}

fn cant_run(user: &str, command: &[String], why: &str) -> ProgramError {
    ProgramError::CantRun { what: format!("{} as {user}", command[0]), why: why.to_owned() }
}

async fn request_launch(
    launcher: &OwnedFd,
    user: &str,
    command: &[String],
    variables: &[(String, String)],
    interruption: impl Future<Output = ProgramError>,
) -> Result<(), ProgramError> {
    let program = (user.to_owned(), command.to_vec());
    let request = LaunchRequest { program, variables: variables.to_vec() };
    let socket =
        send_request(launcher, &request).map_err(|e| cant_run(user, command, &e.to_string()))?;

    match unless(interruption, receive_result(&socket)).await {
        Ok(Ok(program_result)) => program_result,
        Ok(Err(socket_error)) => Err(cant_run(user, command, &socket_error.to_string())),
        Err(interrupted) => {
            // Any message makes the launcher kill the program. The answer comes when the program has ended.
            let _ = ipc::send(socket.get_ref(), &[0], None);
            let _ = unless(reactor::sleep(KILL_TIMEOUT), receive_result(&socket)).await;
            Err(interrupted)
        }
    }
}

/// Sends a request to the launcher. Returns a new socket, on which the result will arrive.
fn send_request(launcher: &OwnedFd, request: &LaunchRequest) -> io::Result<AsyncFd<OwnedFd>> {
    let (own_end, launcher_end) = ipc::socket_pair()?;
    let bytes = encoding::encode(request).map_err(io::Error::other)?;
    ipc::send(launcher, &bytes, Some(&launcher_end))?;

    drop(launcher_end);
    AsyncFd::new(own_end)
}

async fn receive_result(socket: &AsyncFd<OwnedFd>) -> io::Result<Result<(), ProgramError>> {
    let mut buffer = [0; 4096];
    let (length, _) = socket.read_with(|socket| ipc::receive(socket, &mut buffer)).await?;
    encoding::decode(&buffer[..length]).map_err(io::Error::other)
}

/// The launcher's main loop. Returns when the daemon closes its socket.
fn serve_requests(
    daemon: OwnedFd,
    read_programs: impl Fn() -> Option<AllowedPrograms>,
) -> io::Result<()> {
    let daemon = AsyncFd::new(daemon)?;
    let executor = LocalExecutor::new();
    let slots = Rc::new(Semaphore::new(MAX_RUNNING_PROGRAMS));
    let mut allowed = read_programs().unwrap_or_default();
    let mut buffer = vec![0; MAX_LAUNCH_REQUEST_BYTES];

    reactor::block_on(executor.run(async {
        loop {
            let received = daemon.read_with(|daemon| ipc::receive(daemon, &mut buffer)).await;
            let (length, caller) = match received {
                Ok(message) => message,
                Err(e) if e.kind() == ErrorKind::UnexpectedEof => return Ok(()),
                Err(e) => return Err(e),
            };

            let request = encoding::decode::<LaunchRequest>(&buffer[..length]).ok();
            let Some((request, caller)) = request.zip(caller) else {
                // A launch request always comes with a socket for the answer. The daemon's only
                // other message is the single byte from `reload_programs`. That byte says that the
                // previous configuration's programs are no longer needed, so the list is replaced.
                allowed = read_programs().unwrap_or(allowed);
                continue;
            };

            // An unknown program may come from a reload that the daemon hasn't reported yet, so
            // read the file again. The list only grows here: until that report, the daemon may
            // still run the hooks of VIPs that the reload has removed.
            if !allowed.contains_key(&request.program)
                && let Some(current) = read_programs()
            {
                allowed.extend(current);
            }

            let login = allowed.get(&request.program).cloned();
            let slots = slots.clone();
            let task = executor.spawn(async move {
                let _ = handle_request(request, login, &slots, caller).await;
            });
            task.detach();
        }
    }))?
}

/// Looks up each program's user. This may be slow, so it happens after a reload and not before each
/// start of a program.
fn look_up_users(programs: Vec<UserCommand>) -> AllowedPrograms {
    let mut allowed = AllowedPrograms::new();
    for (user, command) in programs {
        match capabilities::find_login(&user) {
            Ok(login) => {
                allowed.insert((user, command), Rc::new(login));
            }
            Err(e) => log::error!("can't run {} as {user}: {e}", command[0]),
        }
    }
    allowed
}

/// Runs a program and sends its result to `caller`. Kills it if `caller` sends anything, or is closed.
async fn handle_request(
    request: LaunchRequest,
    login: Option<Rc<UserLogin>>,
    slots: &Semaphore,
    caller: OwnedFd,
) -> io::Result<()> {
    let caller = AsyncFd::new(caller)?;
    let result = run_if_allowed(&request, login, slots, &caller).await;
    let answer = encoding::encode(&result).unwrap_or_default();
    ipc::send(caller.get_ref(), &answer, None)
}

/// Runs a program as soon as one of the `slots` is free. `login` is `None` if the configuration doesn't
/// have this program.
async fn run_if_allowed(
    request: &LaunchRequest,
    login: Option<Rc<UserLogin>>,
    slots: &Semaphore,
    caller: &AsyncFd<OwnedFd>,
) -> Result<(), ProgramError> {
    // These errors don't repeat anything from the request, which an attacker may have written.
    let login = login.ok_or(ProgramError::NotAllowed)?;
    if !request.variables.iter().all(|(name, value)| is_allowed_variable(name, value)) {
        return Err(ProgramError::InvalidVariable);
    }

    let _slot = unless(wait_for_cancellation(caller), slots.acquire()).await?;

    // If the caller has given up meanwhile, the program must not start any more: the VIP may be on
    // another node by now.
    let received = ipc::receive(caller.get_ref(), &mut [0]);
    let caller_still_waits = received.is_err_and(|e| e.kind() == ErrorKind::WouldBlock);
    if !caller_still_waits {
        return Err(ProgramError::Cancelled);
    }

    let (_, command) = &request.program;
    super::run_as_login(Some(&login), command, &request.variables, wait_for_cancellation(caller))
        .await
}

/// Completes when the caller sends anything, or closes its socket.
async fn wait_for_cancellation(caller: &AsyncFd<OwnedFd>) -> ProgramError {
    let _ = caller.read_with(|caller| ipc::receive(caller, &mut [0])).await;
    ProgramError::Cancelled
}

/// Rejects variables that could change how a program runs, because an attacker may control the
/// daemon.
fn is_allowed_variable(name: &str, value: &str) -> bool {
    match name {
        "address" | "backend" => value.parse::<IpAddr>().is_ok(),
        "backend_port" => value.parse::<u16>().is_ok(),
        _ => ALLOWED_VARIABLES.contains(&name) && !value.contains(char::is_control),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn own_user() -> String {
        nix::unistd::getuid().to_string()
    }

    fn own_command(command: &[&str]) -> UserCommand {
        (own_user(), command.iter().map(|word| (*word).to_owned()).collect())
    }

    /// In a container, the user who runs the tests may have no entry in /etc/passwd.
    fn allow(program: UserCommand) -> AllowedPrograms {
        AllowedPrograms::from([(program, Rc::new(UserLogin::of_this_process()))])
    }

    /// Runs `test` with a launcher whose configuration allows the program `before`, and after a
    /// reload the program `after`.
    fn with_launcher<T>(before: &str, after: &str, test: impl FnOnce(&OwnedFd) -> T) -> T {
        let before = own_command(&[before]);
        let after = own_command(&[after]);
        let (daemon, launcher_end) = ipc::socket_pair().expect("a socket");
        let thread = std::thread::spawn(move || {
            let first = std::cell::Cell::new(Some(before));
            serve_requests(launcher_end, || Some(allow(first.take().unwrap_or(after.clone()))))
        });
        let result = test(&daemon);
        drop(daemon);
        thread.join().expect("no panic").expect("the launcher ends with the daemon");
        result
    }

    fn launch(daemon: &OwnedFd, user: &str, command: &[&str]) -> Result<(), ProgramError> {
        let (_, command) = own_command(command);
        reactor::block_on(request_launch(daemon, user, &command, &[], pending()))
            .expect("epoll works")
    }

    #[test]
    fn only_programs_of_the_configuration_run_and_only_as_their_user() {
        with_launcher("/no/old", "/no/new", |daemon| {
            let is_started = |program: &str| {
                launch(daemon, &own_user(), &[program]).is_err_and(|error| {
                    error.to_string().starts_with(&format!("can't run {program}: "))
                })
            };
            assert!(is_started("/no/old"));
            assert_eq!(launch(daemon, "4294967294", &["/no/old"]), Err(ProgramError::NotAllowed));
            assert!(is_started("/no/new"), "an unknown program makes the launcher reload");
            assert!(is_started("/no/old"), "a VIP of the old file may still need it");
        });
        let after_reload = with_launcher("/no/old", "/no/new", |daemon| {
            ipc::send(daemon, &[0], None).expect("the launcher runs");
            launch(daemon, &own_user(), &["/no/old"])
        });
        assert_eq!(after_reload, Err(ProgramError::NotAllowed));
    }

    #[test]
    fn variables_describe_an_address_or_backend_and_nothing_else() {
        for (name, value, allowed) in [
            ("address", "10.0.0.9", true),
            ("address", "$(id)", false),
            ("backend", "2001:db8::7", true),
            ("backend", "db", false),
            ("backend_port", "5432", true),
            ("backend_port", "-1", false),
            ("text", "10.0.0.9 is on pi1", true),
            ("text", "one\ntwo", false),
            ("ld_preload", "/x", false),
        ] {
            assert_eq!(is_allowed_variable(name, value), allowed, "{name} {value}");
        }
    }

    #[test]
    fn a_program_is_not_started_after_its_caller_has_given_up() {
        let file = std::env::temp_dir().join(format!("kube-vip-late-{}", std::process::id()));
        let touch = ["touch", file.to_str().expect("UTF-8")];
        let program = own_command(&touch);
        let (daemon, launcher_end) = ipc::socket_pair().expect("a socket");
        let (own_end, caller_end) = ipc::socket_pair().expect("a socket");
        let request = LaunchRequest { program: program.clone(), variables: vec![] };
        let request = encoding::encode(&request).expect("serializable");
        ipc::send(&daemon, &request, Some(&caller_end)).expect("there is room");
        drop((own_end, caller_end));
        let thread = std::thread::spawn(move || {
            serve_requests(launcher_end, || Some(allow(program.clone())))
        });
        launch(&daemon, &own_user(), &["no such"]).expect_err("handled after the first request");
        assert!(!file.exists());
        assert_eq!(launch(&daemon, &own_user(), &touch), Ok(()));
        std::fs::remove_file(&file).expect("the program created it");
        drop(daemon);
        thread.join().expect("no panic").expect("the launcher ends with the daemon");
    }
}
