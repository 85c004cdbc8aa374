//! The process that starts all programs.
//!
//! ```text
//!   daemon ── user, command, variables ──▶ launcher: does the configuration allow it? ──▶ program
//!     ▲                                       │
//!     └───────────────── result ──────────────┘
//! ```
//!
//! A program without a `user` gets the daemon's user and no capabilities, so the daemon may ask for
//! any. The launcher has no more rights than that, unless a program has a `user`.
//!
//! Then it stays root, and reads the allowed programs from the configuration file itself. So an attacker
//! who controls the daemon can start these programs, but no others and not as other users.
//!
//! The launcher and its programs end with the daemon. What a program has left in the background lives
//! on. If the launcher ends first, the daemon stops.

use super::running::{Children, Identity, RunningProgram};
use super::{KILL_TIMEOUT, ProgramError, unless};
use crate::capabilities::{self, CapabilitySet, UserLogin};
use crate::reactor::{self, AsyncFd};
use crate::{error_text, ipc, process};
use kube_vip_common::encoding;
use nix::sys::socket::{SockType, getsockopt, sockopt};
use nix::sys::stat::{Mode, umask};
use nix::unistd::getppid;
use serde::{Deserialize, Serialize};
use smol::LocalExecutor;
use smol::future::{FutureExt, pending};
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, ErrorKind};
use std::net::IpAddr;
use std::os::fd::OwnedFd;
use std::rc::Rc;
use std::sync::OnceLock;
use std::time::Duration;

/// Maximum size of a request: a command and its variables.
const MAX_LAUNCH_REQUEST_BYTES: usize = 128 * 1024;
/// A killed program that hasn't ended after this time hangs.
const HANGING_TIME: Duration = Duration::from_millis(500);
/// How often to look again if the launcher's socket is full, or a killed program hasn't ended.
const RETRY_INTERVAL: Duration = Duration::from_millis(10);
/// Variables that the daemon may set for a program with a `user`, apart from addresses and ports.
const ALLOWED_VARIABLES: [&str; 8] =
    ["interface", "node", "hook", "from", "to", "reason", "outage_ms", "text"];

/// The daemon's socket to the launcher.
static LAUNCHER: OnceLock<OwnedFd> = OnceLock::new();

/// A user, and a program with its arguments.
type UserCommand = (String, Vec<String>);

/// The programs that the configuration allows, each with its user's login.
type AllowedPrograms = BTreeMap<UserCommand, Rc<UserLogin>>;

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
struct LaunchRequest {
    user: Option<String>,
    command: Vec<String>,
    variables: Vec<(String, String)>,
}

/// As which users the launcher can start programs.
pub enum LauncherRights<'a> {
    /// Only as the daemon's. It gives up all other rights.
    DaemonOnly,
    /// Also as the `user` of each program that this function returns. It reads the configuration
    /// file, and returns `None` if users other than root could have changed that.
    Users(&'a dyn Fn() -> Option<Vec<UserCommand>>),
}

/// The daemon's end of the socket to a launcher. Every other process must drop it.
pub struct ProgramLauncher(OwnedFd);

impl ProgramLauncher {
    /// Forks the launcher. Call it before dropping privileges and before starting threads.
    /// `daemon_user` is the user that the caller will change to.
    ///
    /// # Errors
    /// If socketpair(2) or fork(2) fails.
    pub fn start(daemon_user: Option<&str>, rights: LauncherRights) -> io::Result<Self> {
        let (daemon_end, launcher_end) = ipc::socket_pair()?;
        process::fork_task(&launcher_end, || {
            if let Err(e) = run_launcher(&launcher_end, daemon_user, rights) {
                log::error!("the process that runs hooks and checks failed: {e}");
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
    daemon_user: Option<&str>,
    rights: LauncherRights,
) -> io::Result<()> {
    // The launcher ends when the daemon closes its socket, and not by a signal. A service manager
    // signals all processes at once, but the daemon must end first.
    process::outlive_parent();
    process::set_normal_priority();
    process::block_all_signals();

    capabilities::clear_ambient();
    umask(Mode::S_IWGRP | Mode::S_IWOTH); // 022, which scripts expect
    let _ = process::raise_fd_limit(); // the old limit is enough for hundreds of programs

    let daemon = daemon.try_clone()?;
    match rights {
        LauncherRights::DaemonOnly => {
            capabilities::drop_privileges(daemon_user, CapabilitySet::empty())?;
            serve_requests(daemon, Identity::Daemon(None), || None)
        }
        LauncherRights::Users(read_programs) => {
            let identity = Identity::Daemon(daemon_user.map(str::to_owned));
            serve_requests(daemon, identity, || read_programs().map(look_up_users))
        }
    }
}

/// Makes the launcher read the allowed programs again. The daemon calls this after a reload.
pub fn reload_programs() {
    if let Some(launcher) = LAUNCHER.get() {
        let _ = ipc::send(launcher, &[0], None);
    }
}

/// The launcher is gone, so no program can run any more.
#[derive(Debug, thiserror::Error)]
#[error("the process that runs hooks and checks has ended ({0})")]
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
        Ok(_) => Err(LauncherEnded(io::Error::other("unexpected message"))),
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
    let request = LaunchRequest {
        user: user.map(str::to_owned),
        command: command.to_vec(),
        variables: variables.to_vec(),
    };
    match LAUNCHER.get() {
        Some(launcher) => request_launch(launcher, &request, interruption).await,
        None => Err(request.cant_run(&io::Error::other("there is no launcher"))),
    }
}

impl LaunchRequest {
    fn cant_run(&self, error: &io::Error) -> ProgramError {
        let mut what = self.command.first().cloned().unwrap_or_default();
        if let Some(user) = &self.user {
            what += &format!(" as {user}");
        }
        ProgramError::CantRun { what, why: error_text(error) }
    }

    /// Returns the key for [`AllowedPrograms`], or `None` if the program has no `user`.
    fn user_command(&self) -> Option<UserCommand> {
        Some((self.user.clone()?, self.command.clone()))
    }
}

async fn request_launch(
    launcher: &OwnedFd,
    request: &LaunchRequest,
    interruption: impl Future<Output = ProgramError>,
) -> Result<(), ProgramError> {
    let (own_end, launcher_end) = ipc::socket_pair().map_err(|e| request.cant_run(&e))?;
    let socket = AsyncFd::new(own_end).map_err(|e| request.cant_run(&e))?;

    let exchange = async {
        send_request(launcher, request, launcher_end).await?;
        receive_result(&socket).await
    };
    match unless(interruption, exchange).await {
        Ok(Ok(program_result)) => program_result,
        Ok(Err(socket_error)) => Err(request.cant_run(&socket_error)),
        Err(interrupted) => {
            // Any message makes the launcher kill the program. The answer comes when the program has ended.
            let _ = ipc::send(socket.get_ref(), &[0], None);
            let _ = unless(reactor::sleep(KILL_TIMEOUT), receive_result(&socket)).await;
            Err(interrupted)
        }
    }
}

/// Sends a request to the launcher, with the socket on which it should `answer`.
async fn send_request(
    launcher: &OwnedFd,
    request: &LaunchRequest,
    answer: OwnedFd,
) -> io::Result<()> {
    let bytes = encoding::encode(request).map_err(io::Error::other)?;
    if bytes.len() > MAX_LAUNCH_REQUEST_BYTES {
        return Err(ErrorKind::ArgumentListTooLong.into());
    }

    loop {
        match ipc::send(launcher, &bytes, Some(&answer)) {
            Err(e) if e.kind() == ErrorKind::WouldBlock => reactor::sleep(RETRY_INTERVAL).await,
            sent => return sent,
        }
    }
}

async fn receive_result(socket: &AsyncFd<OwnedFd>) -> io::Result<Result<(), ProgramError>> {
    let mut buffer = vec![0; 4096]; // an array would enlarge the future of each caller
    let (length, _) = socket.read_with(|socket| ipc::receive(socket, &mut buffer)).await?;
    encoding::decode(&buffer[..length]).map_err(io::Error::other)
}

/// What the launcher's tasks share.
struct Launcher {
    children: Children,
    /// The requests whose program was killed, but hasn't ended.
    hanging: RefCell<BTreeSet<LaunchRequest>>,
}

/// The launcher's main loop. Returns when the daemon closes its socket.
fn serve_requests(
    daemon: OwnedFd,
    daemon_identity: Identity,
    read_programs: impl Fn() -> Option<AllowedPrograms>,
) -> io::Result<()> {
    let daemon = AsyncFd::new(daemon)?;
    let launcher = Launcher { children: Children::new(), hanging: RefCell::default() };
    let executor = LocalExecutor::new();
    let mut allowed = read_programs().unwrap_or_default();
    let mut buffer = vec![0; MAX_LAUNCH_REQUEST_BYTES];

    let serve = async {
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

            if !is_from_daemon(&caller) {
                continue;
            }

            // An unknown program may come from a reload that the daemon hasn't reported yet, so
            // read the file again. The list only grows here: until that report, the daemon may
            // still run the hooks of VIPs that the reload has removed.
            if request.user_command().is_some_and(|program| !allowed.contains_key(&program))
                && let Some(current) = read_programs()
            {
                allowed.extend(current);
            }

            let identity = choose_identity(&request, &daemon_identity, &allowed);
            executor.spawn(launcher.handle_request(request, identity, caller)).detach();
        }
    };
    reactor::block_on(executor.run(serve.or(launcher.children.keep_reaping())))?
}

/// Returns true if the daemon has created the other end of a socket. Otherwise an attacker could have
/// the answer sent to some service, which would take it for a message of root.
fn is_from_daemon(socket: &OwnedFd) -> bool {
    getsockopt(socket, sockopt::SockType) == Ok(SockType::SeqPacket)
        && getsockopt(socket, sockopt::PeerCredentials)
            .is_ok_and(|peer| peer.pid() == getppid().as_raw())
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

/// Returns who the program of a request runs as.
///
/// # Errors
/// It has a `user`, and isn't allowed. The errors don't repeat anything from the request, which an
/// attacker may have written.
fn choose_identity(
    request: &LaunchRequest,
    daemon: &Identity,
    allowed: &AllowedPrograms,
) -> Result<Identity, ProgramError> {
    let Some(program) = request.user_command() else { return Ok(daemon.clone()) };

    let login = allowed.get(&program).ok_or(ProgramError::NotAllowed)?;
    if !request.variables.iter().all(|(name, value)| is_allowed_variable(name, value)) {
        return Err(ProgramError::InvalidVariable);
    }
    Ok(Identity::Login(login.clone()))
}

impl Launcher {
    /// Runs a program and sends its result to `caller`. Kills it if `caller` sends anything, or is
    /// closed.
    async fn handle_request(
        &self,
        request: LaunchRequest,
        identity: Result<Identity, ProgramError>,
        caller: OwnedFd,
    ) {
        let Ok(caller) = AsyncFd::new(caller) else { return };
        let program = match self.start(&request, identity, &caller).await {
            Ok(program) => program,
            Err(why) => return send_result(&caller, &Err(why)),
        };

        let interruption = async {
            let why = wait_for_cancellation(&caller).await;
            // Record this at once, because the next run of a check may be due already.
            self.hanging.borrow_mut().insert(request.clone());
            why
        };
        let result = program.finish(interruption).await;
        send_result(&caller, &result);

        if result == Err(ProgramError::Cancelled) {
            program.wait_for_session().await;
            self.hanging.borrow_mut().remove(&request);
        }
    }

    async fn start(
        &self,
        request: &LaunchRequest,
        identity: Result<Identity, ProgramError>,
        caller: &AsyncFd<OwnedFd>,
    ) -> Result<RunningProgram<'_>, ProgramError> {
        let identity = identity?;

        // A program that was killed a moment ago needs that moment to end.
        let has_ended = async {
            while self.hanging.borrow().contains(request) {
                reactor::sleep(RETRY_INTERVAL).await;
            }
        };
        unless(reactor::sleep(HANGING_TIME), has_ended)
            .await
            .map_err(|()| ProgramError::StillHanging)?;

        // If the caller has given up meanwhile, the program must not start any more: the VIP may be
        // on another node by now.
        let received = ipc::receive(caller.get_ref(), &mut [0]);
        let caller_still_waits = received.is_err_and(|e| e.kind() == ErrorKind::WouldBlock);
        if !caller_still_waits {
            return Err(ProgramError::Cancelled);
        }

        let started = self.children.start(identity, &request.command, &request.variables);
        started.map_err(|error| request.cant_run(&error))
    }
}

fn send_result(caller: &AsyncFd<OwnedFd>, result: &Result<(), ProgramError>) {
    let answer = encoding::encode(result).unwrap_or_default();
    let _ = ipc::send(caller.get_ref(), &answer, None); // fails if the caller has given up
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

    use std::cell::Cell;
    use std::path::{Path, PathBuf};

    fn own_user() -> String {
        nix::unistd::getuid().to_string()
    }

    fn request(user: Option<&str>, command: &[&str]) -> LaunchRequest {
        let command = command.iter().map(|word| (*word).to_owned()).collect();
        LaunchRequest { user: user.map(str::to_owned), command, variables: Vec::new() }
    }

    fn shell(script: &str) -> LaunchRequest {
        request(None, &["sh", "-c", script])
    }

    /// Forks a launcher. Its configuration allows the program `before`, and after a reload the program
    /// `after`. Call it before this thread has a reactor.
    fn start_launcher(before: &str, after: &str) -> OwnedFd {
        let next = Cell::new(before);
        // In a container, the user who runs the tests may have no entry in /etc/passwd.
        let read_programs = || {
            let program = (own_user(), vec![next.replace(after).to_owned()]);
            Some(AllowedPrograms::from([(program, Rc::new(UserLogin::of_this_process()))]))
        };

        let (daemon, launcher_end) = ipc::socket_pair().expect("a socket");
        let serve = || {
            process::outlive_parent();
            process::block_all_signals();
            let socket = launcher_end.try_clone().expect("a descriptor");
            serve_requests(socket, Identity::Daemon(None), read_programs).expect("epoll works");
        };
        process::fork_task(&launcher_end, serve).expect("a process");
        daemon
    }

    fn launch(launcher: &OwnedFd, request: &LaunchRequest) -> Result<(), ProgramError> {
        reactor::block_on(request_launch(launcher, request, pending())).expect("epoll works")
    }

    fn temporary_file(name: &str) -> PathBuf {
        std::env::temp_dir().join(format!("kube-vip-{name}-{}", std::process::id()))
    }

    /// Waits until a program has written a number to the file, and deletes that.
    async fn take_number(file: &Path) -> i32 {
        for _ in 0..6000 {
            let text = std::fs::read_to_string(file).unwrap_or_default();
            if let Ok(number) = text.trim().parse() {
                std::fs::remove_file(file).expect("the file is ours");
                return number;
            }
            reactor::sleep(RETRY_INTERVAL).await;
        }
        panic!("no program has written {}", file.display());
    }

    fn wait_for_end(pid: i32) {
        for _ in 0..6000 {
            let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
            if stat.is_empty() || stat.contains(") Z ") {
                return;
            }
            std::thread::sleep(RETRY_INTERVAL);
        }
        panic!("process {pid} is still there");
    }

    #[test]
    fn only_programs_of_the_configuration_run_and_only_as_their_user() {
        let launcher = start_launcher("/no/old", "/no/new");
        let reloaded = start_launcher("/no/old", "/no/new");
        let is_started = |program: &str| {
            launch(&launcher, &request(Some(&own_user()), &[program])).is_err_and(|error| {
                error.to_string().starts_with(&format!("can't run {program}: "))
            })
        };

        assert!(is_started("/no/old"));
        let as_stranger = request(Some("4294967294"), &["/no/old"]);
        assert_eq!(launch(&launcher, &as_stranger), Err(ProgramError::NotAllowed));
        assert!(is_started("/no/new"), "an unknown program makes the launcher reload");
        assert!(is_started("/no/old"), "a VIP of the old file may still need it");

        ipc::send(&reloaded, &[0], None).expect("the launcher runs");
        let old = request(Some(&own_user()), &["/no/old"]);
        assert_eq!(launch(&reloaded, &old), Err(ProgramError::NotAllowed));
    }

    #[test]
    fn the_exit_code_decides_and_an_error_has_the_output_on_one_line() {
        let launcher = start_launcher("", "");
        let run = |request| launch(&launcher, &request).map_err(|error| error.to_string());

        assert_eq!(run(shell("echo fine")), Ok(()));
        assert_eq!(
            run(shell("echo 'no  disk'; printf '\\033[1mred' >&2; exit 3")),
            Err("exit code 3: no disk [1mred".into())
        );
        let long_output = run(shell("head -c 1000000 /dev/zero | tr '\\0' x; exit 1"));
        assert!(long_output.is_err_and(|error| error.len() < 300), "the program never has to wait");
        assert_eq!(
            run(request(None, &["/no/such"])),
            Err("can't run /no/such: No such file or directory".into())
        );
        assert!(run(request(None, &[])).is_err());
    }

    #[test]
    fn a_background_process_may_print_after_its_program_and_the_launcher_have_ended() {
        let launcher = start_launcher("", "");
        let [parent, go, done] = ["parent", "go", "done"].map(temporary_file);
        let script = format!(
            "echo $PPID > {}; (for i in $(seq 600); do test -e {} && break; sleep 0.1; done
             head -c 1000000 /dev/zero && echo 1 > {}) &",
            parent.display(),
            go.display(),
            done.display()
        );
        assert_eq!(launch(&launcher, &shell(&script)), Ok(()));

        drop(launcher);
        wait_for_end(reactor::block_on(take_number(&parent)).expect("epoll works"));
        std::fs::write(&go, "").expect("a temporary file");
        reactor::block_on(take_number(&done)).expect("epoll works");
        std::fs::remove_file(&go).expect("the file is ours");
    }

    #[test]
    fn an_interrupted_program_is_killed_with_its_children() {
        let launcher = start_launcher("", "");
        let file = temporary_file("killed");
        let program = shell(&format!(
            "timeout 100 sh -c 'echo $$ > {}; exec sleep 100' & wait",
            file.display()
        ));

        let child = Cell::new(0);
        let interruption = async {
            child.set(take_number(&file).await);
            ProgramError::TimedOut(Duration::ZERO)
        };
        let result = reactor::block_on(request_launch(&launcher, &program, interruption));
        assert_eq!(result.expect("epoll works"), Err(ProgramError::TimedOut(Duration::ZERO)));
        wait_for_end(child.get());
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
    fn no_answer_is_sent_to_another_service() {
        let launcher = start_launcher("", "");
        let (service, socket) = std::os::unix::net::UnixDatagram::pair().expect("a socket");
        service.set_nonblocking(true).expect("a socket");

        let missing = request(None, &["/no/such"]);
        let sent = reactor::block_on(send_request(&launcher, &missing, socket.into()));
        sent.flatten().expect("the launcher runs");
        assert_eq!(launch(&launcher, &shell("sleep 0.2")), Ok(()));
        assert!(service.recv(&mut [0; 64]).is_err());
    }

    #[test]
    fn a_program_is_not_started_after_its_caller_has_given_up() {
        let launcher = start_launcher("", "");
        let (own_end, caller_end) = ipc::socket_pair().expect("a socket");
        ipc::send(&own_end, &[0], None).expect("there is room");

        let exchange = async {
            send_request(&launcher, &request(None, &["/no/such"]), caller_end).await?;
            receive_result(&AsyncFd::new(own_end)?).await
        };
        let result = reactor::block_on(exchange).flatten().expect("the launcher answers");
        assert_eq!(result, Err(ProgramError::Cancelled));
    }
}
