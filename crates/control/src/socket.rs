//! The control socket: a Unix socket for `kube-vip status` and other commands.
//!
//! Each connection has one request and one reply.

use super::protocol::{
    self, ControlCommand, ControlRequest, DrillPlan, MAX_CONTROL_REQUEST_BYTES, OutputFormat,
    Refusal, RenderedStatus, Reply,
};
use kube_vip_common::os_error::OsError;
use kube_vip_common::text::{join_first, to_printable};
use kube_vip_config::{MAX_LEASE, STATE_ROOT};
use kube_vip_spread::MAX_DRAIN_TIMEOUT;
use kube_vip_status::table::Style;
use kube_vip_status::{NodeStatus, VipStatus, explanation, metrics, table};
use kube_vip_sys::reactor::{self, AsyncFd};
use smol::future::FutureExt;
use smol::io::{AsyncReadExt, AsyncWriteExt};
use std::io::{self, Read, Write};
use std::net::{IpAddr, Shutdown};
use std::os::unix::fs::{FileTypeExt, MetadataExt, PermissionsExt};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Maximum time for a client to send its request, and also to read the response. On a busy machine, a
/// client may get no processor time for a second or two.
const CONTROL_CLIENT_TIMEOUT: Duration = Duration::from_secs(5);
/// How long to wait after a connection couldn't be accepted.
const ACCEPT_RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// How long the daemon may take for a status. It waits up to 2 s for the other nodes first.
const QUERY_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum duration of a command, in addition to three leases: the time to remove a VIP and
/// for what follows an election.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(10);

/// Maximum size of a response. The JSON of a VIP has about a kilobyte.
const MAX_RESPONSE_BYTES: u64 = 64 << 20;

/// How long a node may take to ask at all ports of a VIP.
pub const DRILL_TIMEOUT: Duration = Duration::from_secs(30);

/// Number of clients that can be served at the same time, each by one [`serve_clients`]. Others
/// wait in the socket's backlog.
const MAX_CONTROL_CLIENTS: usize = 4;

/// Handles requests from the control socket.
pub trait ControlHandler {
    /// Collects the current status, for which the daemon asks the other nodes.
    fn node_status(&self) -> impl Future<Output = NodeStatus>;
    /// Answers [`ControlRequest::PlanReload`].
    fn plan_reload(&self) -> impl Future<Output = Reply>;
    /// Answers [`ControlRequest::OutdatedPeers`].
    fn outdated_peers(&self) -> impl Future<Output = Reply>;
    /// Answers [`ControlRequest::BlameFile`].
    fn blame_file(&self) -> Reply;
    /// Answers [`ControlRequest::ConfigFile`].
    fn config_file(&self) -> Reply;
    /// Runs a command and returns its result, within [`command_timeout`]. Only a reload that has
    /// begun to apply its file runs to its end, however long that takes.
    fn run_command(&self, command: ControlCommand) -> impl Future<Output = Reply>;
}

/// Returns how long a command may take. The time suffices for moving a VIP, and for an election if
/// the move fails.
pub fn command_timeout(command: &ControlCommand, lease: Duration) -> Duration {
    let work = match command {
        ControlCommand::AskAsClient { .. } => DRILL_TIMEOUT,
        _ => Duration::ZERO,
    };
    COMMAND_TIMEOUT + lease * 3 + work
}

/// The daemon's control socket.
#[derive(Debug)]
pub struct ControlSocket {
    listener: UnixListener,
    path: PathBuf,
    inode: u64,
}

/// Why a daemon can't have its control socket.
#[derive(Debug, thiserror::Error)]
pub enum BindError {
    /// Another daemon answers on this socket.
    #[error(
        "kube-vip is already running and uses {0}. Stop it first, or give this node another id"
    )]
    Running(PathBuf),
    /// Another kind of file has this path, and is left alone.
    #[error("{0} exists, but isn't a socket. Remove it")]
    NotASocket(PathBuf),
    /// The socket or its directory can't be created, or an old socket can't be removed.
    #[error(transparent)]
    Os(#[from] OsError),
}

/// Creates the control socket. Replaces one that an earlier run left behind.
///
/// If the usual directory can't be used, because `/run` is full or a clean-up job has removed the
/// directory, the socket is in the default state directory.
///
/// # Errors
/// It can't be created, or the node is already running.
pub fn bind(path: &Path) -> Result<ControlSocket, BindError> {
    check_not_running(path)?;

    match bind_at(path) {
        Ok(socket) => Ok(socket),
        Err(first_error) => bind_at(&fallback_path(path)).map_err(|_| first_error),
    }
}

fn bind_at(path: &Path) -> Result<ControlSocket, BindError> {
    if let Some(dir) = path.parent() {
        std::fs::create_dir_all(dir).map_err(|error| OsError::for_file("create", path, error))?;
    }
    remove_stale_socket(path)?;

    let socket = create_socket(path).map_err(|error| OsError::for_file("create", path, error))?;
    Ok(socket)
}

fn create_socket(path: &Path) -> io::Result<ControlSocket> {
    let listener = UnixListener::bind(path)?;
    // Only for the owner and its group, because the status contains VIPs and counters.
    std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o660))?;

    let inode = std::fs::symlink_metadata(path)?.ino();
    Ok(ControlSocket { listener, path: path.to_owned(), inode })
}

/// Returns an error if a node with this control socket is running.
pub fn check_not_running(path: &Path) -> Result<(), BindError> {
    match connect(path) {
        Ok(_) => Err(BindError::Running(path.to_owned())),
        Err(_) => Ok(()),
    }
}

fn remove_stale_socket(path: &Path) -> Result<(), BindError> {
    let Ok(meta) = std::fs::symlink_metadata(path) else { return Ok(()) };
    if !meta.file_type().is_socket() {
        return Err(BindError::NotASocket(path.to_owned()));
    }
    std::fs::remove_file(path)
        .map_err(|error| OsError::for_file("remove the old control socket", path, error).into())
}

/// Removes the socket when the daemon stops.
pub fn remove(path: &Path) {
    for path in [path, &fallback_path(path)] {
        let _ = std::fs::remove_file(path); // only one of them exists
    }
}

impl ControlSocket {
    /// Returns a descriptor for each [`serve_clients`].
    pub fn clone_listeners(&self) -> Result<Vec<UnixListener>, OsError> {
        let listeners = (0..MAX_CONTROL_CLIENTS).map(|_| self.listener.try_clone());
        listeners.collect::<Result<_, _>>().map_err(|error| OsError::new("share it", error))
    }

    /// Returns false if somebody has removed or replaced the socket.
    pub fn is_reachable(&self) -> bool {
        std::fs::symlink_metadata(&self.path).is_ok_and(|meta| meta.ino() == self.inode)
    }
}

/// Ends [`serve_clients`].
impl Drop for ControlSocket {
    fn drop(&mut self) {
        let _ = socket2::SockRef::from(&self.listener).shutdown(Shutdown::Both);
    }
}

/// Serves clients one after the other, until the [`ControlSocket`] is dropped.
///
/// `MAX_CONTROL_CLIENTS` of these run at the same time, each with its own descriptor of the same
/// listener, so that a slow command doesn't block `status`.
pub async fn serve_clients(listener: UnixListener, handler: &impl ControlHandler) {
    let listener = match AsyncFd::new(listener) {
        Ok(listener) => listener,
        Err(error) => {
            log::error!(
                "can't accept connections on the control socket: {error}. `kube-vip status` and other commands don't work"
            );
            return;
        }
    };

    loop {
        let stream = match listener.accept().await {
            Ok(stream) => stream,
            // The socket was shut down.
            Err(error) if error.kind() == io::ErrorKind::InvalidInput => return,
            Err(_) => {
                // Probably too many files are open. Try again in a moment.
                reactor::sleep(ACCEPT_RETRY_INTERVAL).await;
                continue;
            }
        };

        // With the box, a listener without a client needs almost no memory.
        if let Err(error) = Box::pin(answer_client(stream, handler)).await {
            log::debug!("control socket: {error}");
        }
    }
}

async fn answer_client(
    stream: AsyncFd<UnixStream>,
    handler: &impl ControlHandler,
) -> io::Result<()> {
    let mut request = Vec::new();
    with_timeout((&stream).take(MAX_CONTROL_REQUEST_BYTES).read_to_end(&mut request)).await?;
    // Skip the request if the client has disconnected. The request may have waited while the daemon
    // hung, and a user who has given up doesn't expect the command to run later.
    if stream.is_hung_up() {
        return Ok(());
    }

    let reply = match protocol::decode_message(&request) {
        Some(request) => answer(request, handler).await.unwrap_or_else(Reply::Refused),
        None => Reply::refused("the running kube-vip doesn't know this command. Restart it"),
    };
    with_timeout((&stream).write_all(&protocol::encode_message(&reply))).await
}

async fn answer(request: ControlRequest, handler: &impl ControlHandler) -> Result<Reply, Refusal> {
    match request {
        ControlRequest::Status(format) => {
            render(&handler.node_status().await, format).map(Reply::Status)
        }
        ControlRequest::Holder(vip) => find_holder(&handler.node_status().await, vip),
        ControlRequest::Ready => check_ready(&handler.node_status().await),
        ControlRequest::PlanDrill(vip) => {
            plan_drill(&handler.node_status().await, vip).map(Reply::DrillPlans)
        }
        ControlRequest::PlanReload => Ok(handler.plan_reload().await),
        ControlRequest::OutdatedPeers => Ok(handler.outdated_peers().await),
        ControlRequest::BlameFile => Ok(handler.blame_file()),
        ControlRequest::ConfigFile => Ok(handler.config_file()),
        ControlRequest::Command(command) => Ok(handler.run_command(command).await),
    }
}

fn check_ready(status: &NodeStatus) -> Result<Reply, Refusal> {
    match explanation::explain_not_ready(status) {
        Some(why) => Err(Refusal(format!("this node isn't ready: {why}"))),
        None => Ok(Reply::Ready),
    }
}

fn render(status: &NodeStatus, format: OutputFormat) -> Result<RenderedStatus, Refusal> {
    let text = match format {
        OutputFormat::Table => table::render_table(status, Style::Plain),
        OutputFormat::ColoredTable => table::render_table(status, Style::Colored),
        OutputFormat::Json => serde_json::to_string_pretty(status).map_err(Refusal::new)?,
        OutputFormat::Metrics => metrics::render_metrics(status),
        OutputFormat::Summary => table::render_summary(status),
    };
    Ok(RenderedStatus { text, health: status.health })
}

fn plan_drill(status: &NodeStatus, which: Option<IpAddr>) -> Result<Vec<DrillPlan>, Refusal> {
    let vips = match which {
        Some(_) => std::slice::from_ref(find_vip(status, which)?),
        None => &status.vips,
    };
    vips.iter().map(|vip| explanation::plan_drill(status, vip).map_err(Refusal)).collect()
}

fn find_holder(status: &NodeStatus, which: Option<IpAddr>) -> Result<Reply, Refusal> {
    let vip = find_vip(status, which)?;
    Ok(match &vip.holder {
        Some(node) => Reply::Holder { node: node.clone(), is_this_node: *node == status.id },
        None => Reply::NoHolder(to_printable(&explanation::describe_no_holder(status, vip))),
    })
}

/// Finds a VIP. Without `which`, there must be only one.
fn find_vip(status: &NodeStatus, which: Option<IpAddr>) -> Result<&VipStatus, Refusal> {
    let found = match (which, &status.vips[..]) {
        (Some(wanted), vips) => vips.iter().find(|vip| vip.address == wanted),
        (None, [only]) => Some(only),
        (None, _) => None,
    };

    found.ok_or_else(|| {
        let all: Vec<IpAddr> = status.vips.iter().map(|vip| vip.address).collect();
        Refusal(format!("choose one of these addresses: {}", join_first(&all, ", ")))
    })
}

/// Returns an error if `work` takes longer than [`CONTROL_CLIENT_TIMEOUT`], so that a slow client
/// doesn't block others.
pub(super) async fn with_timeout<T>(work: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    let timeout = async {
        reactor::sleep(CONTROL_CLIENT_TIMEOUT).await;
        Err(io::ErrorKind::TimedOut.into())
    };
    work.or(timeout).await
}

/// Why a request to the daemon has failed, and what to do.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ControlError {
    /// The daemon has answered with [`Reply::Refused`].
    #[error(transparent)]
    Refused(#[from] Refusal),
    /// The socket is missing, or nobody listens on it.
    #[error(
        "kube-vip isn't running with this configuration (nothing answers on {0}). Start it with `sudo kube-vip install`, or `sudo kube-vip start -c FILE`"
    )]
    NotRunning(PathBuf),
    /// This user may not connect to the socket.
    #[error("no permission to use {0}. Try it with sudo")]
    NoPermission(PathBuf),
    /// The daemon was silent for this number of seconds.
    #[error("no answer on {0} within {1} s. The daemon is busy or hangs")]
    TimedOut(PathBuf, u64),
    /// The socket has failed in another way.
    #[error("can't use {0}: {1}")]
    Unusable(PathBuf, io::ErrorKind),
    /// The connection ended without a byte of the reply.
    #[error(
        "the daemon stopped before it could answer. Its log and `sudo kube-vip status` may show why"
    )]
    Stopped,
    /// The reply can't be decoded.
    #[error(
        "can't read the answer on {0}: it is incomplete. The command may have worked; the log shows that"
    )]
    Incomplete(PathBuf),
    /// The reply doesn't fit the request, probably because the daemon has another version.
    #[error("the running kube-vip has answered something else. Restart it")]
    Unexpected,
}

/// Gets the status from the running daemon. Blocks; only for the command line.
pub fn query_status(path: &Path, format: OutputFormat) -> Result<RenderedStatus, ControlError> {
    match send_request(path, &ControlRequest::Status(format))? {
        Reply::Status(status) => Ok(status),
        _ => Err(ControlError::Unexpected),
    }
}

/// Like [`query_status`], for a program that decides from the status.
pub fn query_node_status(path: &Path) -> Result<NodeStatus, ControlError> {
    let json = query_status(path, OutputFormat::Json)?.text;
    serde_json::from_str(&json).map_err(|_| ControlError::Unexpected)
}

/// Gets the plans for a drill of this VIP, or of all. Blocks; only for the command line.
pub fn query_drill_plans(path: &Path, vip: Option<IpAddr>) -> Result<Vec<DrillPlan>, ControlError> {
    match send_request(path, &ControlRequest::PlanDrill(vip))? {
        Reply::DrillPlans(plans) => Ok(plans),
        _ => Err(ControlError::Unexpected),
    }
}

/// Sends a command to the running daemon, waits until it is finished, and returns what was done.
/// Blocks; only for the command line.
pub fn send_command(path: &Path, command: ControlCommand) -> Result<String, ControlError> {
    match send_request(path, &ControlRequest::Command(command))? {
        Reply::Done(text) => Ok(text),
        _ => Err(ControlError::Unexpected),
    }
}

/// Like [`send_command`], for [`ControlCommand::Reload`].
pub fn send_reload(
    path: &Path,
    fingerprint: Option<u64>,
) -> Result<protocol::Reloaded, ControlError> {
    match send_request(path, &ControlRequest::Command(ControlCommand::Reload { fingerprint }))? {
        Reply::Reloaded(reloaded) => Ok(reloaded),
        _ => Err(ControlError::Unexpected),
    }
}

/// Sends a request to the running daemon. Blocks; only for the command line.
///
/// # Errors
/// There is no reply, or it is [`Reply::Refused`].
pub fn send_request(path: &Path, request: &ControlRequest) -> Result<Reply, ControlError> {
    let timeout = reply_timeout(request);
    let bytes = exchange(path, request, timeout)
        .map_err(|error| explain_io_error(&error, path, timeout))?;

    match protocol::decode_message(&bytes) {
        Some(Reply::Refused(refusal)) => Err(refusal.into()),
        Some(reply) => Ok(reply),
        None if bytes.is_empty() => Err(ControlError::Stopped),
        None => Err(ControlError::Incomplete(path.to_owned())),
    }
}

/// Returns how long a client waits for the reply to `request`.
fn reply_timeout(request: &ControlRequest) -> Duration {
    let command = match request {
        ControlRequest::Command(command) => command,
        // Planning a reload may take as long as the reload itself.
        ControlRequest::PlanReload => &ControlCommand::Reload { fingerprint: None },
        _ => return QUERY_TIMEOUT,
    };

    // Only the daemon knows its lease, and how long it waits for clients and hooks. So assume the
    // longest times that can be configured.
    let waiting_time = match command {
        ControlCommand::Handover { .. } | ControlCommand::Cordon { .. } | ControlCommand::Drain => {
            MAX_DRAIN_TIMEOUT * 2
        }
        _ => Duration::ZERO,
    };
    command_timeout(command, MAX_LEASE) + waiting_time + CONTROL_CLIENT_TIMEOUT * 2
}

/// Sends a request on a new connection, and returns the bytes of the reply.
fn exchange(path: &Path, request: &ControlRequest, timeout: Duration) -> io::Result<Vec<u8>> {
    let mut stream = connect(path)?;
    stream.set_read_timeout(Some(timeout))?;
    stream.set_write_timeout(Some(timeout))?;

    stream.write_all(&protocol::encode_message(request))?;
    stream.shutdown(Shutdown::Write)?; // marks the end of the request

    let mut reply = Vec::new();
    stream.take(MAX_RESPONSE_BYTES).read_to_end(&mut reply)?;
    Ok(reply)
}

fn explain_io_error(error: &io::Error, path: &Path, timeout: Duration) -> ControlError {
    let path = path.to_owned();
    match error.kind() {
        io::ErrorKind::NotFound | io::ErrorKind::ConnectionRefused => {
            ControlError::NotRunning(path)
        }
        io::ErrorKind::PermissionDenied => ControlError::NoPermission(path),
        io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut => {
            ControlError::TimedOut(path, timeout.as_secs())
        }
        kind => ControlError::Unusable(path, kind),
    }
}

/// Returns where the socket is if it can't be at `path`, e.g. `/var/lib/kube-vip/pi1/control.sock`.
fn fallback_path(path: &Path) -> PathBuf {
    Path::new(STATE_ROOT).join(path.file_stem().unwrap_or_default()).join("control.sock")
}

/// Connects to the running daemon.
fn connect(path: &Path) -> io::Result<UnixStream> {
    match UnixStream::connect(path) {
        Ok(stream) => Ok(stream),
        Err(first_error) => UnixStream::connect(fallback_path(path)).map_err(|_| first_error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use smol::LocalExecutor;
    use smol::channel::{Receiver, Sender, bounded};
    use std::rc::Rc;

    fn status_of_node_1() -> NodeStatus {
        let mut status = NodeStatus { id: 1.into(), ..NodeStatus::default() };
        status.machine.id = 1.into();
        status
    }

    /// A handler whose commands only end when the test wants it.
    struct Slow {
        begun: Sender<ControlCommand>,
        end: Receiver<Reply>,
    }

    impl ControlHandler for Slow {
        async fn node_status(&self) -> NodeStatus {
            status_of_node_1()
        }

        async fn outdated_peers(&self) -> Reply {
            Reply::refused("it has no peers")
        }

        fn blame_file(&self) -> Reply {
            Reply::Ready
        }

        fn config_file(&self) -> Reply {
            Reply::refused("it has no file")
        }

        async fn plan_reload(&self) -> Reply {
            Reply::Ready
        }

        fn run_command(&self, command: ControlCommand) -> impl Future<Output = Reply> {
            Box::pin(async move {
                let _ = self.begun.send(command).await;
                self.end.recv().await.unwrap_or(Reply::refused("the test is over"))
            })
        }
    }

    /// Sends the whole request before the server, which shares this thread, can accept the client.
    /// So the server's timeout never expires. The future returns the reply.
    fn ask(path: &Path, request: &ControlRequest) -> impl Future<Output = Option<Reply>> + use<> {
        let mut stream = UnixStream::connect(path).expect("it listens");
        stream.write_all(&protocol::encode_message(request)).expect("there is room");
        stream.shutdown(Shutdown::Write).expect("it is connected");

        let stream = AsyncFd::new(stream).expect("registered");
        async move {
            let mut reply = Vec::new();
            let timeout = async {
                reactor::sleep(Duration::from_secs(60)).await;
                panic!("no reply");
            };
            (&stream).read_to_end(&mut reply).or(timeout).await.expect("a reply");
            protocol::decode_message(&reply)
        }
    }

    /// Starts a server that sends `reply` to one client, and has no timeout. Returns its path.
    fn serve_once(name: &str, reply: &Reply) -> PathBuf {
        let file = format!("kube-vip-{name}-{}.sock", std::process::id());
        let path = std::env::temp_dir().join(file);
        let socket = bind(&path).expect("a socket in the temporary directory");
        let bytes = protocol::encode_message(reply);
        std::thread::spawn(move || {
            let (mut stream, _) = socket.listener.accept()?;
            stream.read_to_end(&mut Vec::new())?;
            stream.write_all(&bytes)
        });
        path
    }

    #[test]
    fn slow_commands_and_silent_clients_do_not_block_others() {
        let path =
            std::env::temp_dir().join(format!("kube-vip-socket-{}.sock", std::process::id()));
        let listener = bind(&path).expect("a socket in the temporary directory");
        let (begun, begins) = bounded(1);
        let (ends, end) = bounded(1);
        let handler = Rc::new(Slow { begun, end });
        let executor = LocalExecutor::new();
        for listener in listener.clone_listeners().expect("descriptors") {
            let handler = handler.clone();
            executor.spawn(async move { serve_clients(listener, &*handler).await }).detach();
        }
        let talk = executor.run(async {
            let silent = UnixStream::connect(&path).expect("it listens");
            let handover = ControlCommand::Handover { vip: None, to: Some(2.into()) };
            let moved = ask(&path, &ControlRequest::Command(handover.clone()));
            assert_eq!(begins.recv().await, Ok(handover));

            let shown = ask(&path, &ControlRequest::Status(OutputFormat::Table)).await;
            let Some(Reply::Status(status)) = shown else { panic!("no status: {shown:?}") };
            assert!(status.text.contains("1 (here)"));

            let refusal = Reply::refused("no node is ready");
            ends.send(refusal.clone()).await.expect("the command waits for it");
            assert_eq!(moved.await, Some(refusal));

            let cordon = ControlCommand::Cordon { node: None, force: false };
            let cordoned = ask(&path, &ControlRequest::Command(cordon.clone()));
            assert_eq!(begins.recv().await, Ok(cordon));
            let done = Reply::Done("cordoned".to_string());
            ends.send(done.clone()).await.expect("the command waits for it");
            assert_eq!(cordoned.await, Some(done));
            drop(silent);
        });
        reactor::block_on(talk).expect("a reactor");
        std::fs::remove_file(&path).expect("removed");
    }

    #[test]
    fn a_command_returns_what_was_done_or_the_refusal() {
        for (name, reply, expected) in [
            ("done", Reply::Done("drained".into()), Ok("drained".to_string())),
            ("refused", Reply::refused("no"), Err(Refusal::new("no").into())),
        ] {
            let path = serve_once(name, &reply);
            let result = send_command(&path, ControlCommand::Drain);
            remove(&path);
            assert_eq!(result, expected);
        }
    }

    #[test]
    fn a_command_is_not_begun_after_its_client_has_given_up() {
        for has_given_up in [false, true] {
            let (mut client, server) = UnixStream::pair().expect("two sockets");
            let request = protocol::encode_message(&ControlRequest::Command(ControlCommand::Drain));
            client.write_all(&request).expect("there is room");
            let closed = if has_given_up { Shutdown::Both } else { Shutdown::Write };
            client.shutdown(closed).expect("it is connected");
            let ((begun, begins), (_, end)) = (bounded(1), bounded(1));
            let answer = async { answer_client(AsyncFd::new(server)?, &Slow { begun, end }).await };
            let _ = reactor::block_on(answer);
            assert_eq!(begins.is_empty(), has_given_up);
        }
    }

    #[test]
    fn json_contains_the_whole_status() {
        let all = status_of_node_1();
        let json = render(&all, OutputFormat::Json).expect("it is there").text;
        assert_eq!(serde_json::from_str::<NodeStatus>(&json).expect("JSON"), all);
    }

    #[test]
    fn the_reply_says_who_has_the_vip() {
        let vip = |n: u8, holder: Option<u64>| VipStatus {
            holder: holder.map(Into::into),
            ..VipStatus::new([10, 0, 0, n].into())
        };
        let status = NodeStatus {
            vips: vec![vip(1, Some(1)), vip(2, Some(2)), vip(3, None)],
            ..status_of_node_1()
        };
        let ask = |n: u8| find_holder(&status, Some([10, 0, 0, n].into()));

        assert_eq!(ask(1), Ok(Reply::Holder { node: 1.into(), is_this_node: true }));
        assert_eq!(ask(2), Ok(Reply::Holder { node: 2.into(), is_this_node: false }));
        assert!(matches!(ask(3), Ok(Reply::NoHolder(_))));

        let which =
            Err(Refusal::new("choose one of these addresses: 10.0.0.1, 10.0.0.2, 10.0.0.3"));
        assert_eq!(ask(4), which);
        assert_eq!(find_holder(&status, None), which);
    }

    #[test]
    fn the_status_of_ten_thousand_vips_arrives_whole() {
        let vips = vec![VipStatus::new([10, 0, 0, 9].into()); 10_000];
        let status = NodeStatus { vips, ..NodeStatus::default() };
        let answer = render(&status, OutputFormat::Json).expect("JSON");
        let path = serve_once("large", &Reply::Status(answer.clone()));
        let received = query_status(&path, OutputFormat::Json);
        remove(&path);
        assert!(received == Ok(answer));
    }

    #[test]
    fn the_timeout_depends_on_the_lease() {
        assert_eq!(
            command_timeout(&ControlCommand::Drain, Duration::from_secs(3)),
            Duration::from_secs(19)
        );
    }
}
