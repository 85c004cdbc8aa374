//! The programs to compare: finds, configures, starts and stops them one after the other.

use super::cost::family;
use super::figures::Program;
use super::load::{Load, Work};
use super::pattern::{Pattern, RESPONSE};
use super::pin;
use super::scene::{FORWARDER, SERVER, Scene, VIP, until};
use lab::node::kube_vip;
use lab::process::alive;
use lab::{Host, LAB_DIR, Process, secs};
use nix::sys::signal::Signal;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;

/// Port of all programs, which run one at a time.
const PORT: u16 = 8000;
/// Port for DNS queries. The forwarders need to know that a session ends with its reply.
pub const DNS_PORT: u16 = 53;
/// Maximum number of waiting connections, for each program.
const BACKLOG: u32 = 4096;
/// Maximum number of open connections, for each program. More than the benchmark ever opens.
const CONNECTIONS: u32 = 9500;

/// What is measured.
pub struct Subject {
    pub who: Program,
    pub target: SocketAddr,
    /// Its processes, or none for the kernel.
    pub pids: Vec<i32>,
}

/// Number of pipes for each program that splices. As many as kube-vip has, and few enough that they
/// and the connections stay within the limit of open files.
const PIPES: u32 = 64;

/// A running program.
pub struct Running {
    pub subject: Subject,
    process: Option<Process>,
    forwarder: Host,
}

/// Returns why the program can't take part, or `None` if it can.
pub fn missing(who: Program) -> Option<String> {
    let (program, word) = match who {
        Program::Ours => return None,
        Program::Copy | Program::Splice | Program::BigPipes => ("haproxy", "-v"),
        Program::Nginx => ("nginx", "-v"),
        Program::Dnat => ("nft", "--version"),
    };
    let found = Command::new(program).arg(word).output().is_ok_and(|out| out.status.success());
    if !found {
        return Some(format!("{program} is not installed"));
    }
    (who == Program::Nginx && stream_module().is_none())
        .then(|| "nginx's stream module (libnginx-mod-stream) is missing".to_owned())
}

/// Returns the versions of HAProxy and nginx in one line.
pub fn versions() -> String {
    let first_line = |program: &str| {
        let out = Command::new(program).arg("-v").output().ok()?;
        let text = [out.stdout, out.stderr].concat();
        String::from_utf8_lossy(&text).lines().next().map(str::to_owned)
    };
    let all: Vec<String> = ["haproxy", "nginx"].into_iter().filter_map(first_line).collect();
    all.join("; ")
}

fn stream_module() -> Option<PathBuf> {
    let files =
        ["lib", "lib64"].map(|lib| format!("/usr/{lib}/nginx/modules/ngx_stream_module.so"));
    files.into_iter().map(PathBuf::from).find(|file| file.exists())
}

/// Starts the program on the forwarder host, pinned to `cpu`, and waits until it forwards.
pub fn start(
    who: Program,
    scene: &Scene,
    cpu: Option<usize>,
    pattern: &Pattern,
) -> Result<Running, String> {
    let target = SocketAddr::new(if who == Program::Ours { VIP } else { FORWARDER }.into(), PORT);
    let subject = Subject { who, target, pids: Vec::new() };
    let mut running = Running { subject, process: None, forwarder: scene.forwarder.clone() };
    if who == Program::Dnat {
        scene.forwarder.sh(&format!("nft -f {}", write("dnat.nft", &dnat()).display()));
    } else {
        let command = command(who)?;
        let process = std::thread::scope(|scope| {
            let thread = scope.spawn(|| {
                pin(cpu); // inherited by the process that it starts
                scene.forwarder.spawn(who.name(), &command)
            });
            thread.join().map_err(|_| format!("{} can't be started", who.title()))
        })?;
        running.process = Some(process);
    }
    let ended = || {
        running.process.as_ref().filter(|p| p.exited().is_some()).map(|p| last_line(&p.output()))
    };
    running.subject.wait_ready(scene, pattern, ended)?;
    if let Some(process) = &running.process {
        running.subject.pids = family(process.pid());
    }
    Ok(running)
}

fn last_line(log: &str) -> String {
    format!("it has ended: {}", log.lines().last().unwrap_or("without a word"))
}

impl Subject {
    /// `ended` returns the last log line of a process that has exited.
    fn wait_ready(
        &self,
        scene: &Scene,
        pattern: &Pattern,
        ended: impl Fn() -> Option<String>,
    ) -> Result<(), String> {
        let one = Work { requests: 1, length: RESPONSE, fresh: true };
        let answers = || scene.client.enter(|| Load::new(self.target, 1, pattern).run(one)).ok();
        let state = || answers().map(|_| Ok(())).or_else(|| ended().map(Err));
        until(&format!("{} forwards", self.who.title()), secs(15), state)?
    }
}

impl Running {
    /// Stops it and waits until it has exited.
    pub fn end(self) -> Result<(), String> {
        let Subject { who, pids, .. } = &self.subject;
        if *who == Program::Dnat {
            self.forwarder.sh("nft delete table ip bench");
            return Ok(());
        }
        let Some(process) = &self.process else { return Ok(()) };
        let signal = if *who == Program::Ours { Signal::SIGTERM } else { Signal::SIGKILL };
        process.signal(signal);
        let gone = || process.exited().is_some() && !pids.iter().any(|pid| alive(*pid));
        until(&format!("{} is gone", who.title()), secs(15), || gone().then_some(()))
    }
}

fn write(name: &str, text: &str) -> PathBuf {
    let file = Path::new(LAB_DIR).join(name);
    std::fs::write(&file, text).expect("the lab's directory is writable");
    file
}

fn command(who: Program) -> Result<Command, String> {
    let mut command = match who {
        Program::Ours => {
            let mut command = kube_vip();
            command.args(["start", "-c"]).arg(write("ours.yaml", &ours()));
            command
        }
        Program::Nginx => {
            let module = stream_module().ok_or("nginx's stream module is missing")?;
            let mut command = Command::new("nginx");
            command
                .args(["-p", LAB_DIR, "-e", "stderr", "-c"])
                .arg(write("nginx.conf", &nginx(&module)));
            command
        }
        _ => {
            let mut command = Command::new("haproxy");
            command.args(["-db", "-f"]).arg(write(&format!("{}.cfg", who.name()), &haproxy(who)));
            command
        }
    };
    command.env_remove("NOTIFY_SOCKET");
    Ok(command)
}

/// Returns one configuration for all measurements.
fn ours() -> String {
    format!(
        "nodes: [n1]\nvip: {VIP}\ninterface: eth0\n\
         loadBalancers:\n\
         - {{name: tcp, listen: vip:{PORT}, backends: [\"{SERVER}\"]}}\n\
         - {{name: udp, listen: vip:{PORT}/udp, backends: [\"{SERVER}\"]}}\n\
         - {{name: dns, listen: vip:{DNS_PORT}/udp, backends: [\"{SERVER}\"]}}\n"
    )
}

/// No log, no health checks, one thread. Timeouts are too long to matter.
fn haproxy(who: Program) -> String {
    let pipes = if who == Program::BigPipes { "  tune.pipesize 1048576\n" } else { "" };
    let splice = if who == Program::Copy {
        ""
    } else {
        "  option splice-request\n  option splice-response\n"
    };
    format!(
        "global\n  nbthread 1\n  maxconn {CONNECTIONS}\n  maxpipes {PIPES}\n{pipes}\
         defaults\n  mode tcp\n  maxconn {CONNECTIONS}\n  backlog {BACKLOG}\n{splice}  timeout connect 2s\n  timeout client 1h\n  timeout server 1h\n\
         listen bench\n  bind {FORWARDER}:{PORT}\n  server s {SERVER}\n"
    )
}

/// Only a worker without a master process, which couldn't change its user inside a user namespace.
fn nginx(module: &Path) -> String {
    format!(
        "load_module {};\nworker_processes 1;\nmaster_process off;\ndaemon off;\npid {LAB_DIR}/nginx.pid;\nerror_log stderr error;\n\
         events {{ worker_connections {}; }}\n\
         stream {{\n  access_log off;\n  tcp_nodelay on;\n  proxy_timeout 1h;\n  proxy_connect_timeout 2s;\n\
         server {{ listen {FORWARDER}:{PORT} backlog={BACKLOG}; proxy_pass {SERVER}; }}\n\
         server {{ listen {FORWARDER}:{PORT} udp; proxy_pass {SERVER}; proxy_timeout 2m; }}\n\
         server {{ listen {FORWARDER}:{DNS_PORT} udp; proxy_pass {SERVER}; proxy_timeout 2m; proxy_responses 1; }}\n}}\n",
        module.display(),
        2 * CONNECTIONS
    )
}

fn dnat() -> String {
    format!(
        "table ip bench {{\n chain pre {{\n  type nat hook prerouting priority dstnat;\n  ip daddr {FORWARDER} tcp dport {PORT} dnat to {SERVER}\n\
         ip daddr {FORWARDER} udp dport {{ {PORT}, {DNS_PORT} }} dnat to {SERVER}\n }}\n}}\n"
    )
}
