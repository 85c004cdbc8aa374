//! The systemd unit: systemd accepts it, and its commands work with exactly the privileges that it
//! grants.
//!
//! `scripts/test systemd` runs it with a real systemd, including its system call filter and its user.

use kube_vip_control::socket::query_node_status;
use lab::net::VIP4;
use lab::node::{kube_vip, write_config};
use lab::process::{children, proc_status};
use lab::{Host, Lab, NodeConfig, Process, secs, wait_for};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

/// Where the unit expects the program and the configuration.
const PROGRAM: &str = "/usr/local/bin/kube-vip";
const CONFIG: &str = "/etc/kube-vip/config.yaml";

fn text() -> String {
    std::fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join("configs/kube-vip.service"))
        .expect("the unit")
}

/// Returns the values of a key in the order of the file. Later lines add to earlier ones.
fn values(key: &str) -> Vec<String> {
    let text = text();
    let lines = text.lines().filter_map(|line| line.strip_prefix(key)?.strip_prefix('='));
    let values: Vec<String> = lines.map(str::to_owned).collect();
    assert!(!values.is_empty(), "the unit has no {key}");
    values
}

fn analyze(words: &[&str], unit: &Path) -> Output {
    let output = Command::new("systemd-analyze").args(words).arg(unit).output();
    output.expect("systemd-analyze can be started")
}

/// Writes a copy of the unit that refers to the program of this build.
fn unit_for_this_build(name: &str) -> PathBuf {
    let dir = std::env::temp_dir().join(format!("kube-vip-{name}-{}", std::process::id()));
    std::fs::create_dir_all(&dir).expect("a temporary directory");
    let unit = dir.join("kube-vip.service");
    let program = kube_vip().get_program().to_string_lossy().into_owned();
    std::fs::write(&unit, text().replace(PROGRAM, &program))
        .expect("the temporary directory is writable");
    unit
}

#[test]
#[needs(Program("systemd-analyze"))]
fn systemd_understands_every_line() {
    let unit = unit_for_this_build("verify");
    let out = analyze(&["verify", "--man=no"], &unit);
    let told = String::from_utf8_lossy(&out.stderr).into_owned();
    assert!(out.status.success() && !told.contains("kube-vip.service"), "{told}");
    std::fs::remove_dir_all(unit.parent().expect("its directory")).expect("removed");
}

/// The threshold is in tenths. What remains is the host's network with two capabilities, packet
/// sockets, capset, which drops the capabilities, a 64-bit binary on a 32-bit system, and the host's
/// /dev, whose devices it can't open.
#[test]
#[needs(Program("systemd-analyze"))]
fn the_security_exposure_does_not_grow() {
    let unit = unit_for_this_build("security");
    let out = analyze(&["security", "--offline=true", "--no-pager", "--threshold=26"], &unit);
    assert!(out.status.success(), "{}", String::from_utf8_lossy(&out.stdout));
    let stricter = analyze(&["security", "--offline=true", "--no-pager", "--threshold=5"], &unit);
    assert!(!stricter.status.success(), "the threshold is looked at");
    std::fs::remove_dir_all(unit.parent().expect("its directory")).expect("removed");
}

/// Returns the first command of this key that doesn't run as root, for this node's configuration
/// and with exactly the unit's capabilities: uid 0 has no special permissions.
fn command(key: &str, config: &Path) -> Command {
    let lower = |c: &str| c.trim_start_matches("CAP_").to_lowercase();
    let set = |key: &str| {
        let names: Vec<String> = values(key)
            .iter()
            .flat_map(|v| v.split_whitespace())
            .map(|c| format!("+{}", lower(c)))
            .collect();
        format!("-all,{}", names.join(","))
    };
    let ambient = set("AmbientCapabilities");
    assert_eq!(values("NoNewPrivileges"), ["yes"]);
    let mut command = Command::new("setpriv");
    command.args([
        "--securebits",
        "+noroot,+noroot_locked",
        "--no-new-privs",
        "--bounding-set",
        &set("CapabilityBoundingSet"),
    ]);
    command.args(["--inh-caps", &ambient, "--ambient-caps", &ambient, "--"]);
    let all = values(key);
    let line = all.iter().find(|line| !line.starts_with('+')).expect("one that is not root's");
    let mut words = line.trim_start_matches('-').split_whitespace();
    assert_eq!(words.next(), Some(PROGRAM), "{line}");
    command.arg(kube_vip().get_program()).args(kube_vip().get_args());
    assert!(line.contains(CONFIG), "{line}");
    command.args(words.map(|word| {
        if word == CONFIG { config.to_string_lossy().into_owned() } else { word.to_owned() }
    }));
    command.env("STATE_DIRECTORY", "/var/lib/kube-vip");
    command
}

fn run(host: &Host, key: &str, config: &Path) {
    let out = host.run(&command(key, config));
    let told =
        String::from_utf8_lossy(&out.stderr).into_owned() + &String::from_utf8_lossy(&out.stdout);
    assert!(out.status.success(), "{key} on {}: {}\n{told}", host.name(), out.status);
}

fn start(host: &Host, config: &Path) -> Process {
    host.spawn(host.name(), &command("ExecStart", config))
}

/// Signals both processes, as systemd does with `KillMode=control-group`.
fn signal_both(keeper: &Process, signal: Signal) {
    assert_eq!(values("KillMode"), ["control-group"]);
    let both = children(keeper.pid()).into_iter().chain([keeper.pid()]);
    both.for_each(|pid| kill(Pid::from_raw(pid), signal).expect("it runs"));
}

#[test]
#[needs(Namespaces)]
fn three_nodes_work_with_only_the_units_privileges() {
    let lab = Lab::new();
    let hosts: Vec<Host> = ["n1", "n2", "n3"].iter().map(|name| lab.host(name)).collect();
    let files: Vec<PathBuf> = hosts
        .iter()
        .map(|host| {
            let mut config = NodeConfig::member(host, &hosts, false);
            config.balancer("low", 80, false, &["10.99.0.1:9".into()]);
            write_config(&config.id, &config.yaml())
        })
        .collect();
    let nodes: Vec<Process> =
        hosts.iter().zip(&files).map(|(host, file)| start(host, file)).collect();
    let holder = |not: usize| (0..3).find(|&i| i != not && hosts[i].has(VIP4));
    let first = wait_for("one holds", secs(30), || holder(3));
    let daemon = children(nodes[first].pid())[0];
    for (pid, capabilities) in
        [(nodes[first].pid(), "0000000000003400"), (daemon, "0000000000000400")]
    {
        assert_eq!(
            proc_status(pid, "CapPrm"),
            capabilities,
            "NET_ADMIN, NET_RAW and NET_BIND_SERVICE; the last alone"
        );
        assert_eq!(proc_status(pid, "CapAmb"), "0000000000000000");
    }
    let socket = PathBuf::from(format!("/run/kube-vip/{}.sock", hosts[first].name()));
    let status = query_node_status(&socket).expect("it runs");
    assert_eq!(
        status.vips[0].fence_armed,
        lab::fence::has_nf_tables(),
        "{}",
        nodes[first].output()
    );

    signal_both(&nodes[first], Signal::SIGTERM);
    assert!(nodes[first].wait_exit(secs(15)).success());
    assert!(!hosts[first].has(VIP4), "ended in order, with the VIP");
    run(&hosts[first], "ExecStopPost", &files[first]);
    let second = wait_for("another holds", secs(30), || holder(first));

    // All its processes are dead, but the kernel still has the VIP. ExecStopPost= handles
    // that.
    signal_both(&nodes[second], Signal::SIGSTOP);
    let pids = children(nodes[second].pid());
    nodes[second].signal(Signal::SIGKILL);
    for pid in pids.iter() {
        kill(Pid::from_raw(*pid), Signal::SIGKILL).expect("it runs");
    }
    nodes[second].wait_exit(secs(5));
    run(&hosts[second], "ExecStopPost", &files[second]);
    assert!(!hosts[second].has(VIP4), "swept");
}

#[test]
#[needs(Namespaces)]
fn a_missing_capability_is_named() {
    let host = Lab::new().host("n1");
    let file = write_config("n1", &NodeConfig::single(&host).yaml());
    let mut poorer = Command::new("setpriv");
    let granted = command("ExecStart", &file);
    let words = granted
        .get_args()
        .map(|w| w.to_string_lossy().replace("+net_admin,", "").replace("+net_admin", ""));
    poorer.args(words).env("STATE_DIRECTORY", "/var/lib/kube-vip");
    let out = host.run(&poorer);
    let told = String::from_utf8_lossy(&out.stderr).into_owned();
    assert_eq!(out.status.code(), Some(77), "{told}");
    assert!(told.contains("CAP_NET_ADMIN"), "{told}");
    assert!(!host.has(VIP4));
}
