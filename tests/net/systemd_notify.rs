//! Messages to the service manager: what the program reports, from which process, and when the
//! watchdog messages stop.

use kube_vip_sys::clock;
use lab::node::{kube_vip, write_config};
use lab::process::children;
use lab::{Host, LAB_DIR, Lab, NodeConfig, Process, ms, never_within, secs, wait_for, wait_until};
use nix::cmsg_space;
use nix::sys::signal::{Signal, kill};
use nix::sys::socket::{
    ControlMessageOwned, MsgFlags, UnixCredentials, recvmsg, setsockopt, sockopt::PassCred,
};
use nix::unistd::Pid;
use std::io::IoSliceMut;
use std::os::fd::AsRawFd;
use std::os::unix::net::UnixDatagram;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

/// A fake service manager: only its notification socket.
struct Manager {
    socket: UnixDatagram,
    path: PathBuf,
    heard: Vec<NotifyMessage>,
}

/// One message line and the process that sent it.
#[derive(Clone, Debug)]
struct NotifyMessage {
    line: String,
    pid: i32,
    at: clock::Instant,
}

impl Manager {
    fn listen(name: &str) -> Manager {
        let path = PathBuf::from(LAB_DIR).join(format!("{name}.notify"));
        let socket = UnixDatagram::bind(&path).expect("the lab's directory is writable");
        socket.set_nonblocking(true).expect("a socket");
        setsockopt(&socket, PassCred, &true).expect("a UNIX socket tells who sent");
        Manager { socket, path, heard: Vec::new() }
    }

    /// Starts a node like a service manager.
    fn start(&self, host: &Host, config: &NodeConfig, watchdog: Option<Duration>) -> Process {
        let file = write_config(&config.id, &config.yaml());
        let mut command = Command::new("sh");
        command.args(["-c", "export WATCHDOG_PID=$$; exec \"$@\"", "sh"]);
        command
            .arg(kube_vip().get_program())
            .args(kube_vip().get_args())
            .args(["start", "-c"])
            .arg(file);
        command.env("NOTIFY_SOCKET", &self.path);
        if let Some(watchdog) = watchdog {
            command.env("WATCHDOG_USEC", watchdog.as_micros().to_string());
        }
        host.spawn(&config.id, &command)
    }

    /// Reads all waiting messages and returns them.
    fn read_new(&mut self) -> Vec<NotifyMessage> {
        let before = self.heard.len();
        let (mut text, mut space) = ([0; 4096], cmsg_space!(UnixCredentials));
        loop {
            let mut parts = [IoSliceMut::new(&mut text)];
            let received = recvmsg::<()>(
                self.socket.as_raw_fd(),
                &mut parts,
                Some(&mut space),
                MsgFlags::empty(),
            );
            let Ok(message) = received else { return self.heard[before..].to_vec() };
            let pid = message.cmsgs().expect("room for it").find_map(|c| match c {
                ControlMessageOwned::ScmCredentials(who) => Some(who.pid()),
                _ => None,
            });
            let (n, pid, at) = (message.bytes, pid.expect("who sent it"), clock::now());
            let lines = String::from_utf8_lossy(&text[..n]).into_owned();
            self.heard.extend(lines.lines().map(|line| NotifyMessage {
                line: line.to_owned(),
                pid,
                at,
            }));
        }
    }

    fn count(&mut self, line: &str) -> usize {
        self.read_new();
        self.heard.iter().filter(|heard| heard.line == line).count()
    }

    /// Waits for a line that begins with `line`.
    #[track_caller]
    fn wait_for(&mut self, line: &str, limit: Duration) -> NotifyMessage {
        wait_for(&format!("{line:?} is told"), limit, || {
            self.read_new();
            self.heard.iter().rev().find(|heard| heard.line.starts_with(line)).cloned()
        })
    }

    fn statuses(&mut self) -> Vec<String> {
        self.read_new();
        self.heard
            .iter()
            .filter_map(|heard| heard.line.strip_prefix("STATUS=").map(str::to_owned))
            .collect()
    }
}

#[test]
#[needs(Namespaces)]
fn a_single_node_notifies_its_manager_until_it_hangs() {
    let host = Lab::new().host("n1");
    let mut manager = Manager::listen("n1");
    let limit = ms(1200);
    let keeper = manager.start(&host, &NodeConfig::single(&host), Some(limit));
    let daemon =
        wait_for("the keeper has a child", secs(10), || children(keeper.pid()).first().copied());
    manager.wait_for("READY=1", secs(10));
    manager.wait_for("STATUS=10.99.0.100 is on n1", secs(10));
    let fed = manager.count("WATCHDOG=1");
    wait_until("the watchdog is fed again and again", secs(20), || {
        manager.count("WATCHDOG=1") >= fed + 10
    });
    let times: Vec<_> =
        manager.heard.iter().filter(|h| h.line == "WATCHDOG=1").map(|h| h.at).collect();
    let mut gaps: Vec<Duration> = times.windows(2).map(|pair| pair[1] - pair[0]).collect();
    gaps.sort();
    if lab::is_timed_run() {
        let usual_gap = gaps[gaps.len() / 2];
        assert!(usual_gap < limit / 2, "systemd expects two within its time: {gaps:?}");
    }

    let signal = |signal| kill(Pid::from_raw(daemon), signal).expect("the daemon runs");
    signal(Signal::SIGSTOP);
    wait_until("its hold ends", secs(10), || !host.has(lab::net::VIP4));
    manager.read_new();
    never_within("a daemon that hangs is alive to its manager", limit * 2, || {
        manager.read_new().pop()
    });
    signal(Signal::SIGCONT);
    let fed = manager.count("WATCHDOG=1");
    wait_until("it is alive again", secs(10), || manager.count("WATCHDOG=1") > fed);

    keeper.signal(Signal::SIGTERM);
    assert!(keeper.wait_exit(secs(15)).success());
    manager.wait_for("STOPPING=1", secs(1));
    assert_eq!(
        (manager.count("READY=1"), manager.count("STOPPING=1")),
        (1, 1),
        "{:?}",
        manager.heard
    );
    let strangers: Vec<_> = manager.heard.iter().filter(|h| h.pid != daemon).collect();
    assert!(strangers.is_empty(), "all comes from the daemon: {strangers:?}");
    let statuses = manager.statuses();
    assert!(statuses.windows(2).all(|pair| pair[0] != pair[1]), "changes only: {statuses:?}");
}

#[test]
#[needs(Namespaces)]
fn a_watchdog_of_another_process_is_not_fed() {
    let host = Lab::new().host("n1");
    let mut manager = Manager::listen("n1");
    let file = write_config("n1", &NodeConfig::single(&host).yaml());
    let mut command = kube_vip();
    command.args(["start", "-d", "-c"]).arg(file).env("NOTIFY_SOCKET", &manager.path);
    let keeper = host.spawn("n1", command.env("WATCHDOG_USEC", "400000").env("WATCHDOG_PID", "1"));
    manager.wait_for("READY=1", secs(10));
    never_within("fed", secs(1), || {
        manager.read_new().into_iter().find(|h| h.line == "WATCHDOG=1")
    });
    keeper.signal(Signal::SIGTERM);
    assert!(keeper.wait_exit(secs(15)).success());
}

#[test]
#[needs(Namespaces)]
fn each_node_of_a_cluster_reports_the_holder() {
    let lab = Lab::new();
    let hosts: Vec<Host> = ["n1", "n2", "n3"].iter().map(|name| lab.host(name)).collect();
    let mut managers: Vec<Manager> =
        ["n1", "n2", "n3"].iter().map(|name| Manager::listen(name)).collect();
    let start = |managers: &[Manager], i: usize| {
        let config = NodeConfig { ..NodeConfig::member(&hosts[i], &hosts, false) };
        managers[i].start(&hosts[i], &config, Some(secs(10)))
    };
    // Its peers are down. The boot continues anyway, but not immediately.
    let begun = clock::now();
    let first = start(&managers, 0);
    let waiting = "STATUS=this node has no quorum, so the holder of 10.99.0.100 is unknown here: 2 of 3 nodes are needed, but ";
    managers[0].wait_for(waiting, secs(30));
    managers[0].wait_for("READY=1", secs(30));
    assert!(clock::now() - begun > secs(14), "{:?}", managers[0].heard);

    let all = [first, start(&managers, 1), start(&managers, 2)];
    let vip = lab::net::VIP4;
    let holder = wait_for("one of them holds", secs(30), || (0..3).find(|&i| hosts[i].has(vip)));
    let on = |i: usize| format!("STATUS={vip} is on n{}", i + 1);
    for manager in &mut managers {
        manager.wait_for(&on(holder), secs(30));
        manager.wait_for("READY=1", secs(10));
    }
    all[holder].signal(Signal::SIGTERM);
    assert!(all[holder].wait_exit(secs(15)).success());
    managers[holder].wait_for("STOPPING=1", secs(1));
    let next =
        wait_for("another holds", secs(30), || (0..3).find(|&i| i != holder && hosts[i].has(vip)));
    managers[next].wait_for(&on(next), secs(30));
}

#[test]
#[needs(Namespaces)]
fn after_a_failed_start_the_next_one_waits_for_the_node_address() {
    let lab = Lab::new();
    let hosts = ["n1", "n2"].map(|name| lab.host(name));
    let host = &hosts[0];
    let [first, second] = hosts.each_ref().map(Host::ip4);
    let nodes = format!("nodes: [{{id: n1, address: {first}}}, {{id: n2, address: {second}}}]");
    let file = write_config("n1", &format!("{nodes}\nvip: 10.99.0.100\ninterface: eth0\n"));
    host.sh("ip addr flush dev eth0");

    let mut manager = Manager::listen("n1");
    let mut start = kube_vip();
    start.args(["start", "-c"]).arg(file);
    start.env("NOTIFY_SOCKET", &manager.path).env("RUNTIME_DIRECTORY", LAB_DIR);
    assert!(!host.spawn("first", &start).wait_exit(secs(10)).success());

    let second = host.spawn("second", &start);
    manager.wait_for("STATUS=can't start", secs(10));
    assert_eq!(second.output(), "");
    host.sh(&format!("ip addr add {}/24 dev eth0", host.ip4()));
    second.wait_for_log("starting kube-vip", secs(10));
}

#[test]
#[needs(Namespaces)]
fn after_a_daemon_has_failed_at_once_the_next_start_pauses() {
    let lab = Lab::new();
    let hosts = ["n1", "n2"].map(|name| lab.host(name));
    let file = write_config("n1", &NodeConfig::member(&hosts[0], &hosts, false).yaml());
    lab::sh("mkdir -p /var/lib/kube-vip/n1/agreed");

    let mut manager = Manager::listen("n1");
    let mut start = kube_vip();
    start.args(["start", "-c"]).arg(file);
    start.env("NOTIFY_SOCKET", &manager.path).env("RUNTIME_DIRECTORY", LAB_DIR);

    // On a slow machine, a failure may come too late to count.
    wait_until("a start pauses", secs(20), || {
        assert!(!hosts[0].spawn("n1", &start).wait_exit(secs(10)).success());
        manager.count("STATUS=can't start: see the journal") > 0
    });
}
