//! `kube-vip` running on a host: its configuration, its two processes, and its status.

use super::net::{VIP4, VIP6};
use super::process::{alive, built_program, children};
use super::{
    Host, LAB_DIR, Lab, Process, is_timed_run, kubernetes, secs, sh, wait_for, wait_until,
};
use kube_vip_control::protocol::OutputFormat;
use kube_vip_control::socket::query_status;
use kube_vip_status::{BalancerStatus, Cause, NodeStatus, RaftRole};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use std::cell::RefCell;
use std::ffi::{OsStr, OsString};
use std::fmt::Write as _;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// Raft port of every node.
pub const RAFT_PORT: u16 = 10000;

/// The secret that nodes have by default. Each test in namespaces gets this file.
pub const SECRET_FILE: &str = "/run/lab-secret";

/// The lease in most tests. A node may react 2.4 s late before that costs it a VIP.
pub const LEASE: &str = "4s";
/// The lease in tests about time, which have a quiet machine.
pub const SHORT_LEASE: &str = "2s";
/// How long to watch for a move that must not happen: longer than a holder could go on without votes,
/// and than a failover with [`LEASE`].
pub const A_WHILE: Duration = secs(8);

/// Configuration of one node.
#[derive(Clone, Debug)]
pub struct NodeConfig {
    pub id: String,
    pub address: IpAddr,
    pub port: u16,
    /// Id, address and port of each other node.
    pub peers: Vec<(String, IpAddr, u16)>,
    pub vip: IpAddr,
    /// Value of `interface`. If it is empty, the file doesn't have that key.
    pub interface: String,
    /// Flow-style entries of `vip`, used instead of the single VIP.
    pub vips: Vec<String>,
    /// Writes a separate file with `localPeer` for this node, the format of 2020. Otherwise all
    /// nodes share the same file.
    pub own_file: bool,
    pub witness: bool,
    /// Value of `lease`. If it is empty, the file doesn't have that key.
    pub lease: String,
    /// Value of `secretFile`. With `None`, the node has no secret.
    pub secret_file: Option<PathBuf>,
    /// Flow-style entries of `loadBalancers`.
    pub balancers: Vec<String>,
    /// Additional top-level lines.
    pub extra: Vec<String>,
}

impl NodeConfig {
    /// Configures a node on its own on `host`, with IPv4.
    pub fn single(host: &Host) -> NodeConfig {
        NodeConfig {
            id: host.name().to_owned(),
            address: host.ip4().into(),
            port: RAFT_PORT,
            peers: Vec::new(),
            vip: VIP4.into(),
            interface: "eth0".to_owned(),
            vips: Vec::new(),
            own_file: false,
            witness: false,
            lease: LEASE.to_owned(),
            secret_file: Some(SECRET_FILE.into()),
            balancers: Vec::new(),
            extra: Vec::new(),
        }
    }

    /// Configures one of the cluster's `members`, with IPv4 or (`v6`) IPv6.
    pub fn member(host: &Host, members: &[Host], v6: bool) -> NodeConfig {
        let address =
            |host: &Host| if v6 { IpAddr::V6(host.ip6()) } else { IpAddr::V4(host.ip4()) };
        let others = members.iter().filter(|other| other.name() != host.name());
        NodeConfig {
            address: address(host),
            peers: others.map(|host| (host.name().to_owned(), address(host), RAFT_PORT)).collect(),
            vip: if v6 { VIP6.into() } else { VIP4.into() },
            ..NodeConfig::single(host)
        }
    }

    /// Adds a TCP balancer. `backends` are flow-style entries (see `Backend::yaml`).
    pub fn balancer(&mut self, name: &str, port: u16, bind_to_vip: bool, backends: &[String]) {
        let backends = backends.join(", ");
        let host = if bind_to_vip { "vip:" } else { "" };
        self.balancers
            .push(format!("{{name: {name}, listen: {host}{port}, backends: [{backends}]}}"));
    }

    fn node_entry(&self, id: &str, ip: IpAddr, port: u16) -> String {
        let witness = if self.witness && id == self.id { ", witness: true" } else { "" };
        format!("{{id: {id}, address: \"{}\"{witness}}}", std::net::SocketAddr::new(ip, port))
    }

    /// Returns the part of the file that lists the nodes.
    fn nodes_yaml(&self) -> String {
        let mut listed = self.peers.clone();
        let mut text = if self.own_file && !self.peers.is_empty() {
            format!(
                "localPeer: {}\nremotePeers:\n",
                self.node_entry(&self.id, self.address, self.port)
            )
        } else {
            listed.push((self.id.clone(), self.address, self.port));
            listed.sort();
            "nodes:\n".to_owned()
        };

        for (id, ip, port) in listed {
            let _ = writeln!(text, "- {}", self.node_entry(&id, ip, port));
        }
        if self.peers.is_empty() {
            text += "singleNode: true\n"; // it keeps its node address that way
        }
        text
    }

    /// Returns the text of the configuration file.
    pub fn yaml(&self) -> String {
        let mut text = self.nodes_yaml();
        if self.vips.is_empty() {
            let _ = writeln!(text, "vip: \"{}\"", self.vip);
        } else {
            let _ = writeln!(text, "vip: [{}]", self.vips.join(", "));
        }

        if !self.interface.is_empty() {
            let _ = writeln!(text, "interface: {}", self.interface);
        }
        if !self.lease.is_empty() {
            let _ = writeln!(text, "lease: {}", self.lease);
        }
        if let Some(file) = &self.secret_file {
            let _ = writeln!(text, "secretFile: {}", file.display());
        }

        if !self.balancers.is_empty() {
            text += "loadBalancers:\n";
        }
        for entry in self.balancers.iter() {
            let _ = writeln!(text, "- {entry}");
        }
        for line in &self.extra {
            let _ = writeln!(text, "{line}");
        }
        text
    }
}

static BUILT_BINARY: OnceLock<&str> = OnceLock::new();
static NEEDS_KUBERNETES: AtomicBool = AtomicBool::new(false);

/// Makes this test use the program with support for Kubernetes. Each test is alone in its process.
pub fn use_program_with_kubernetes() {
    NEEDS_KUBERNETES.store(true, Ordering::Relaxed);
}

/// Names the program that Cargo has built with this test: `env!("CARGO_BIN_EXE_kube-vip")`.
pub fn set_built_binary(path: &'static str) {
    BUILT_BINARY.set(path).expect("it is set only once");
}

/// Returns the program to test: the one in `$KUBE_VIP_BIN` or `$KUBE_VIP_KUBERNETES_BIN`, or else the
/// one of [`set_built_binary`].
pub fn binary() -> OsString {
    let variable = if NEEDS_KUBERNETES.load(Ordering::Relaxed) {
        "KUBE_VIP_KUBERNETES_BIN"
    } else {
        "KUBE_VIP_BIN"
    };
    let built = || BUILT_BINARY.get().map(OsString::from);
    std::env::var_os(variable).or_else(built).unwrap_or_else(|| panic!("${variable} is not set"))
}

/// Returns a command that runs [`binary`].
pub fn kube_vip() -> Command {
    command_for(&binary())
}

fn command_for(program: &OsStr) -> Command {
    let mut command = built_program(program);
    command.envs(kubernetes::environment());
    command
}

/// What a command has printed, and how it has ended.
#[derive(Debug)]
pub struct CommandOutput {
    /// `status` succeeds whatever it has to say.
    pub success: bool,
    /// `None` after a signal.
    pub code: Option<i32>,
    pub stdout: String,
    pub stderr: String,
}

/// A running `kube-vip start` on a host.
pub struct Node {
    pub host: Host,
    pub config: NodeConfig,
    file: PathBuf,
    flags: Vec<String>,
    program: RefCell<OsString>,
    keeper: RefCell<Process>,
}

impl Node {
    /// Writes the configuration file and starts the program.
    pub fn start(host: &Host, config: &NodeConfig) -> Node {
        Self::start_with(host, config, &[])
    }

    /// Like [`Self::start`], with additional flags.
    pub fn start_with(host: &Host, config: &NodeConfig, flags: &[&str]) -> Node {
        Self::launch_file(&binary(), host, config, write_config(&config.id, &config.yaml()), flags)
    }

    /// Starts the program with an existing file. `config` must match the file, because the test
    /// reads details of the node from it.
    pub fn start_file(host: &Host, config: &NodeConfig, file: &Path) -> Node {
        Self::start_program(&binary(), host, config, file)
    }

    /// Like [`Self::start_file`], with another build.
    pub fn start_program(program: &OsStr, host: &Host, config: &NodeConfig, file: &Path) -> Node {
        Self::launch_file(program, host, config, file.to_owned(), &[])
    }

    fn launch_file(
        program: &OsStr,
        host: &Host,
        config: &NodeConfig,
        file: PathBuf,
        flags: &[&str],
    ) -> Node {
        let flags: Vec<String> = flags.iter().map(|f| (*f).to_owned()).collect();
        let keeper = RefCell::new(launch(command_for(program), host, &config.id, &file, &flags));
        let program = RefCell::new(program.to_owned());
        Node { host: host.clone(), config: config.clone(), file, flags, program, keeper }
    }

    /// Uses another build for commands and restarts.
    pub fn install(&self, program: &OsStr) {
        self.program.replace(program.to_owned());
    }

    /// Returns the id of the node.
    pub fn id(&self) -> &str {
        &self.config.id
    }

    /// Returns the path of its configuration file.
    pub fn file(&self) -> &Path {
        &self.file
    }

    /// Edits its configuration file and runs `kube-vip reload` as systemd does, which doesn't judge the outcome.
    /// Returns the output or the error.
    pub fn reload_with(&self, edit: impl FnOnce(String) -> String) -> Result<String, String> {
        let text = std::fs::read_to_string(&self.file).expect("it has a file");
        std::fs::write(&self.file, edit(text)).expect("the lab's directory is writable");

        let reload = self
            .host
            .run(self.kube_vip().env("MAINPID", "1").args(["reload", "-c"]).arg(&self.file));
        let text = |bytes| String::from_utf8_lossy(bytes).into_owned();
        if reload.status.success() { Ok(text(&reload.stdout)) } else { Err(text(&reload.stderr)) }
    }

    /// Returns the exit code and the output of `kube-vip status`, with each paragraph in one line.
    pub fn status_text(&self) -> (i32, String) {
        self.query_status(OutputFormat::Table)
    }

    /// Tests poll the status, and starting the program each time would take most of their processor
    /// time. So this sends the program's request itself, if the node has its usual socket.
    fn query_status(&self, format: OutputFormat) -> (i32, String) {
        let socket = PathBuf::from(format!("/run/kube-vip/{}.sock", self.id()));
        if socket.exists() && *self.program.borrow() == binary() {
            return match query_status(&socket, format) {
                Ok(status) => (status.health.exit_code().into(), status.text),
                Err(_) => (-1, String::new()),
            };
        }

        let mut command = self.kube_vip();
        command.args(["status", "-c"]).arg(&self.file);
        if format == OutputFormat::Json {
            command.arg("--json");
        }
        let out = self.host.run(&command);
        (out.status.code().unwrap_or(-1), String::from_utf8_lossy(&out.stdout).into_owned())
    }

    /// Returns why this node can't serve its first VIP, or not well.
    pub fn obstacle(&self) -> Option<Cause> {
        let status = self.wait_status();
        status.machine.cause(status.vips[0].address)
    }

    /// Returns the error of a service behind its first VIP.
    pub fn service_problem(&self) -> Option<String> {
        let cause = self.obstacle().filter(|cause| cause.obstacle.is_behind_vip())?;
        Some(cause.describe("this node"))
    }

    /// Returns true if this node has a problem with this code.
    pub fn has_problem(&self, code: &str) -> bool {
        self.wait_status().machine.has_problem(code)
    }

    /// Waits until `kube-vip status` prints these words.
    #[track_caller]
    pub fn wait_status_says(&self, words: &str) {
        wait_until(&format!("status on {} says {words:?}", self.id()), secs(60), || {
            self.status_text().1.contains(words)
        });
    }

    /// Waits until `kube-vip status` ends with exit code 0.
    #[track_caller]
    pub fn wait_healthy(&self) {
        wait_until(&format!("status on {} is healthy", self.id()), secs(30), || {
            self.status_text().0 == 0
        });
    }

    /// Returns its default state directory.
    pub fn state_dir(&self) -> PathBuf {
        Path::new("/var/lib/kube-vip").join(self.id())
    }

    /// Starts the program again after it has exited.
    pub fn restart(&self) {
        assert!(self.keeper.borrow().exited().is_some(), "{} still runs", self.id());
        *self.keeper.borrow_mut() =
            launch(self.kube_vip(), &self.host, self.id(), &self.file, &self.flags);
    }

    /// Returns a command that runs the program as this node.
    fn kube_vip(&self) -> Command {
        let mut command = command_for(&self.program.borrow());
        command.env("NODE_NAME", self.id()); // as in the Pod, where it is part of default paths
        command
    }

    /// Returns the process id of the keeper, which is the process that was started.
    pub fn keeper_pid(&self) -> i32 {
        self.keeper.borrow().pid()
    }

    /// Returns the process id of the daemon, which is the keeper's child. Waits until it exists.
    #[track_caller]
    pub fn daemon_pid(&self) -> i32 {
        wait_for(&format!("the keeper of {} has a child", self.id()), secs(10), || {
            // The other children only read the file, and have no event loop.
            children(self.keeper_pid()).into_iter().find(|&pid| has_event_loop(pid))
        })
    }

    /// Sends a signal to the keeper.
    pub fn signal(&self, signal: Signal) {
        self.keeper.borrow().signal(signal);
    }

    /// Sends a signal to the daemon.
    #[track_caller]
    pub fn signal_daemon(&self, signal: Signal) {
        kill(Pid::from_raw(self.daemon_pid()), signal)
            .expect("the daemon runs and may be signalled");
    }

    /// Sends a signal to the keeper, waits for both processes to exit, and returns the keeper's
    /// exit status.
    #[track_caller]
    pub fn stop(&self, signal: Signal) -> ExitStatus {
        let daemon = children(self.keeper_pid());
        self.signal(signal);
        let status = self.wait_exit(secs(15));
        wait_until(&format!("the daemon of {} ends", self.id()), secs(15), || {
            !daemon.iter().any(|&pid| alive(pid))
        });
        status
    }

    /// Kills both processes with SIGKILL. The daemon is frozen first so that it can't react to the
    /// keeper's death.
    #[track_caller]
    pub fn kill_both(&self) {
        let daemon = Pid::from_raw(self.daemon_pid());
        kill(daemon, Signal::SIGSTOP).expect("the daemon runs");
        self.signal(Signal::SIGKILL);
        kill(daemon, Signal::SIGKILL).expect("the daemon was frozen");
        self.wait_exit(secs(5));
        wait_until("a killed daemon is gone", secs(5), || !alive(daemon.as_raw()));
    }

    /// Waits until the keeper exits.
    #[track_caller]
    pub fn wait_exit(&self, limit: Duration) -> ExitStatus {
        self.keeper.borrow().wait_exit(limit)
    }

    /// Returns true if the keeper has exited.
    pub fn ended(&self) -> bool {
        self.keeper.borrow().exited().is_some()
    }

    /// Waits for a log line that contains `pattern`, and returns it.
    #[track_caller]
    pub fn wait_for_log(&self, pattern: &str, limit: Duration) -> String {
        self.keeper.borrow().wait_for_log(pattern, limit)
    }

    /// Returns its log so far, including that of earlier runs.
    pub fn log(&self) -> String {
        self.keeper.borrow().output()
    }

    /// Runs a command for this node, e.g. `["cordon", "n2"]`.
    pub fn run_command(&self, words: &[&str]) -> CommandOutput {
        let output = self.host.run(self.kube_vip().args(words).arg("-c").arg(&self.file));
        let stdout = String::from_utf8_lossy(&output.stdout).into_owned();

        let has_shown_status =
            words[0] == "status" && !words.contains(&"--holder") && !stdout.is_empty();
        CommandOutput {
            success: output.status.success() || has_shown_status,
            code: output.status.code(),
            stdout,
            stderr: String::from_utf8_lossy(&output.stderr).into_owned(),
        }
    }

    /// Runs `kube-vip handover` with these arguments, as soon as this node counts a successor's bid.
    ///
    /// A voter that has just started ignores heartbeats until it has the list of members, and counts
    /// a bid only after the next one. No status shows that wait, only the command's refusal.
    #[track_caller]
    pub fn hand_over(&self, arguments: &[&str]) -> CommandOutput {
        let words = [&["handover"], arguments].concat();
        wait_for(&format!("{} counts a successor's bid", self.id()), secs(10), || {
            let output = self.run_command(&words);
            let lacks_bid = output.stderr.contains("or has just started")
                || output.stderr.contains("no other node can take");
            (!lacks_bid).then_some(output)
        })
    }

    /// Returns what `kube-vip status --json` prints, or `None` if the node doesn't respond.
    pub fn status(&self) -> Option<NodeStatus> {
        let (_exit_code, json) = self.query_status(OutputFormat::Json);
        (!json.is_empty()).then(|| serde_json::from_str(&json).expect("the node's status as JSON"))
    }

    /// Like [`Self::status`], but waits until the node responds.
    #[track_caller]
    pub fn wait_status(&self) -> NodeStatus {
        wait_for(&format!("{} answers `status`", self.id()), secs(10), || self.status())
    }

    /// Returns its first load balancer. A status lacks them if the forwarder has answered late.
    #[track_caller]
    pub fn wait_balancer(&self) -> BalancerStatus {
        wait_for(&format!("{} shows its load balancers", self.id()), secs(10), || {
            self.status()?.machine.balancers.into_iter().next()
        })
    }

    /// Returns the raft term from its status.
    #[track_caller]
    pub fn term(&self) -> u64 {
        self.wait_status().term
    }

    /// Returns the role from its status.
    #[track_caller]
    pub fn role(&self) -> RaftRole {
        self.wait_status().raft_role
    }

    /// Returns true if its status says that it holds the VIP.
    #[track_caller]
    pub fn held(&self) -> bool {
        self.wait_status().vips[0].held
    }

    /// Returns true if the kernel of its host has the VIP.
    pub fn has_vip(&self) -> bool {
        self.host.has(self.config.vip)
    }
}

fn has_event_loop(pid: i32) -> bool {
    let Ok(descriptors) = std::fs::read_dir(format!("/proc/{pid}/fd")) else { return false };
    let mut targets =
        descriptors.flatten().filter_map(|entry| std::fs::read_link(entry.path()).ok());
    targets.any(|target| target.ends_with("anon_inode:[eventpoll]"))
}

/// Writes [`SECRET_FILE`]. As after `init`, only root and the daemon's group may read it.
pub(crate) fn write_default_secret() {
    sh(&format!("umask 027; printf '%064d\\n' 1 > {SECRET_FILE}"));

    // For nodes with `user: nobody`. A user namespace has neither that user nor its group.
    sh(&format!("chgrp 65534 {SECRET_FILE} 2>/dev/null || true"));
}

/// Writes `<id>.yaml` to the lab's directory.
pub fn write_config(id: &str, yaml: &str) -> PathBuf {
    let file = Path::new(LAB_DIR).join(format!("{id}.yaml"));
    std::fs::write(&file, yaml).expect("the lab's directory is writable");
    file
}

/// Starts the program. Each node has its own working directory, so that a shared configuration file
/// can refer to different files on each host (`/proc/self/cwd/secret`).
fn launch(mut command: Command, host: &Host, name: &str, file: &Path, flags: &[String]) -> Process {
    let own = Path::new(LAB_DIR).join(name);
    std::fs::create_dir_all(&own).expect("the lab's directory is writable");
    command.env("NODE_NAME", name).current_dir(own).args(["start", "-c"]).arg(file).args(flags);
    if !flags.iter().any(|flag| flag == "--log") {
        command.args(["--log", "5"]);
    }
    host.spawn(name, &command)
}

/// The nodes of one cluster, and a client host.
pub struct Cluster {
    pub nodes: Vec<Node>,
    pub client: Host,
    pub vip: IpAddr,
}

impl Cluster {
    /// Starts `count` nodes n1, n2, … with IPv4.
    pub fn start(lab: &Lab, count: usize) -> Cluster {
        Self::start_with(lab, count, false, |_| {})
    }

    /// Like [`Self::start`], and applies `edit` to each configuration.
    pub fn start_with(
        lab: &Lab,
        count: usize,
        v6: bool,
        edit: impl Fn(&mut NodeConfig),
    ) -> Cluster {
        let hosts: Vec<Host> = (1..=count).map(|n| lab.host(&format!("n{n}"))).collect();
        let client = lab.host("client");
        let nodes = hosts.iter().map(|host| {
            let mut config = NodeConfig::member(host, &hosts, v6);
            edit(&mut config);
            Node::start(host, &config)
        });
        let nodes: Vec<Node> = nodes.collect();
        let vip = nodes[0].config.vip;
        Cluster { nodes, client, vip }
    }

    /// Returns the indexes of the nodes whose kernel has the VIP.
    pub fn holders(&self) -> Vec<usize> {
        (0..self.nodes.len()).filter(|&i| self.nodes[i].has_vip()).collect()
    }

    /// Waits until exactly one kernel has the VIP, and returns the index of that node.
    #[track_caller]
    pub fn wait_holder(&self) -> usize {
        self.wait_holder_other_than(usize::MAX)
    }

    /// Waits until exactly one kernel has the VIP and it isn't that of node `old`.
    #[track_caller]
    pub fn wait_holder_other_than(&self, old: usize) -> usize {
        wait_for("exactly one (other) node has the VIP", secs(30), || match self.holders()[..] {
            [one] if one != old => Some(one),
            _ => None,
        })
    }

    /// Waits until the cluster is stable: all running nodes report the same raft leader and the
    /// same holder, and only that holder has the VIP. Returns the index of the holder.
    #[track_caller]
    pub fn wait_settled(&self) -> usize {
        wait_for("all running nodes agree on who holds the VIP", secs(30), || self.settled())
    }

    /// Returns the index of the holder if the cluster is stable (see [`Self::wait_settled`]).
    pub fn settled(&self) -> Option<usize> {
        // The kernels are much cheaper to ask than the nodes.
        if self.holders().len() != 1 {
            return None;
        }

        let running: Vec<&Node> = self.nodes.iter().filter(|node| !node.ended()).collect();
        let views: Vec<NodeStatus> =
            running.iter().map(|node| node.status()).collect::<Option<_>>()?;
        let holder = views[0].vips[0].holder.clone()?;
        let index = self.nodes.iter().position(|node| holder == node.id())?;

        let all_agree =
            views.iter().all(|view| view.leader == views[0].leader && self.is_calm(view, &holder));
        (all_agree && self.holders() == [index]).then_some(index)
    }

    /// Returns true if a node votes, reaches all running peers, and knows how the VIP came to `holder`.
    fn is_calm(&self, view: &NodeStatus, holder: &str) -> bool {
        let vip = &view.vips[0];
        let knows_holder = vip.holder.as_deref() == Some(holder);
        let knows_move = view.last_move(vip.address).is_some_and(|last| last.change.node == holder);

        let votes =
            view.leader.is_some() && !matches!(view.raft_role, RaftRole::Quiet | RaftRole::Joining);
        let reaches_all =
            view.peers.iter().all(|peer| peer.problem.is_none() || !self.runs(&peer.id));
        knows_holder && knows_move && votes && reaches_all
    }

    fn runs(&self, id: &str) -> bool {
        self.nodes.iter().any(|node| node.id() == id && !node.ended())
    }
}

/// Returns the text of a file without the entry of a node.
pub fn without_node(text: String, id: &str) -> String {
    text.split_inclusive('\n').filter(|line| !line.starts_with(&format!("- {{id: {id},"))).collect()
}

/// Returns the text of a file with a node at this host, instead of any other one with that id.
pub fn with_node(text: String, id: &str, host: &Host) -> String {
    let entry = format!("nodes:\n- {{id: {id}, address: {}}}\n", host.ip4());
    without_node(text, id).replace("nodes:\n", &entry)
}

/// Panics unless all logs stand still for longer than a watch, a health check or a retry pauses.
///
/// The debug log mentions each late answer, so it only counts on a quiet machine.
#[track_caller]
pub fn assert_quiet(read_logs: impl Fn() -> Vec<String>) {
    const SETTLING_TIME: Duration = Duration::from_secs(30);
    const QUIET_TIME: Duration = Duration::from_secs(25);

    let counts = |line: &&str| is_timed_run() || !line.contains(" DEBUG ");
    let count_lines = || read_logs().concat().lines().filter(counts).count();

    let mut lines = count_lines();
    let mut changed_at = std::time::Instant::now();
    wait_until("the nodes log nothing", SETTLING_TIME + QUIET_TIME, || {
        let new_lines = count_lines();
        if new_lines != lines {
            lines = new_lines;
            changed_at = std::time::Instant::now();
        }
        changed_at.elapsed() > QUIET_TIME
    });
}
