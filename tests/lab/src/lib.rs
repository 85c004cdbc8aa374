//! A virtual network for tests: hosts on a bridge, each in its own network namespace, with real
//! daemons running on them and observers watching.
//!
//! ```text
//!   test (own user, mount, PID and network namespaces)          `isolated`
//!     └─ br0 ─┬─ p1 ── eth0 of host n1   10.99.0.1, fd00:99::1      `Lab`, `Host`
//!             ├─ p2 ── eth0 of host n2   10.99.0.2, fd00:99::2      `Node`: keeper + daemon on a host
//!             ├─ …                                                  `Backend`: a server thread on a host
//!             └─ pN ── eth0 of host client                          `ArpWatch`, `Prober`, `Capture`: see what a LAN sees
//! ```
//!
//! Every process that a test starts runs in the test's PID namespace and ends with it. Every file
//! that it writes is on the test's own `/run` and disappears too.
//!
//! A network test looks like this:
//!
//! ```text
//! isolated(|| {
//!     let cluster = Cluster::start(&Lab::new(), 3);
//!     let holder = cluster.wait_settled();
//!     …
//! });
//! ```

pub mod backend;
pub mod browser;
pub mod dns;
pub mod fence;
#[cfg(feature = "keeper")]
pub mod keeper_process;
pub mod kubernetes;
pub mod net;
pub mod node;
pub mod observe;
pub mod packet;
pub mod process;
pub mod sessions;

pub use backend::{Backend, Kind};
pub use browser::Browser;
pub use dns::Dns;
pub use net::{Host, Lab};
pub use node::{Cluster, Node, NodeConfig, STEADY};
pub use observe::{ArpWatch, Capture, Prober};
pub use process::Process;

use std::io::Write as _;
use std::os::unix::fs::MetadataExt;
use std::process::Command;
use std::sync::{OnceLock, RwLock};
use std::time::{Duration, Instant};

/// Directory for logs, configurations and state. It is on the private `/run`, so it disappears with
/// the test.
pub const LAB_DIR: &str = "/run/lab";

/// Time limit of an isolated test. After that it is stopped and its logs are printed.
const TIME_LIMIT: Duration = Duration::from_secs(120);

/// Environment variable that is set inside the namespaces of a test.
const INSIDE_VARIABLE: &str = "KUBE_VIP_LAB";

/// Number of arguments at the start of [`UNSHARE`] that create the user namespace.
const USER_ARGUMENTS: usize = 2;
const UNSHARE: [&str; 8] = [
    "--user",
    "--map-root-user",
    "--mount",
    "--net",
    "--pid",
    "--fork",
    "--mount-proc",
    "--kill-child",
];

/// Runs `body` as root in new user, mount, PID and network namespaces, by running this test again
/// under unshare(1).
///
/// Works for root and for ordinary users. All processes started by `body` end with it, because its
/// PID namespace does.
pub fn isolated(body: impl FnOnce()) {
    isolated_for(TIME_LIMIT, body);
}

/// Like [`isolated`], but with all users of this machine. That needs root.
pub fn isolated_with_users(body: impl FnOnce()) {
    isolated_with_users_for(TIME_LIMIT, body);
}

/// Like [`isolated_with_users`], with a different time limit.
pub fn isolated_with_users_for(limit: Duration, body: impl FnOnce()) {
    if nix::unistd::geteuid().is_root() {
        return isolate(&UNSHARE[USER_ARGUMENTS..], limit, body);
    }
    skip("only root can be several users");
}

/// Like [`isolated`], with a different time limit.
pub fn isolated_for(limit: Duration, body: impl FnOnce()) {
    isolate(usual_namespaces(), limit, body);
}

/// In a user namespace, root can't enter another user's home, where the build may be. It then does
/// without one.
fn usual_namespaces() -> &'static [&'static str] {
    let is_closed = |directory: &std::path::Path| {
        directory.metadata().is_ok_and(|it| it.uid() != 0 && it.mode() & 1 == 0)
    };
    let is_hidden = std::env::current_exe().is_ok_and(|exe| exe.ancestors().any(is_closed));
    if is_hidden && nix::unistd::geteuid().is_root() {
        &UNSHARE[USER_ARGUMENTS..]
    } else {
        &UNSHARE
    }
}

fn isolate(namespaces: &[&str], limit: Duration, body: impl FnOnce()) {
    if is_inside() {
        return inside(limit, body);
    }
    // `cargo test` runs tests as threads of one process. Those about time get the machine alone.
    static MACHINE: RwLock<()> = RwLock::new(());
    let name = test_name();
    let is_timed = name.contains("::timed_");
    let _turn = (is_timed.then(|| MACHINE.write()), (!is_timed).then(|| MACHINE.read()));
    let mut command = unshared(namespaces);
    command.args(["--exact", &name, "--nocapture", "--test-threads=1", "--include-ignored"]);
    let out = command.output().expect("unshare(1) of util-linux can be started");
    let text = String::from_utf8_lossy(&out.stdout);
    print!("{text}{}", String::from_utf8_lossy(&out.stderr));
    assert!(text.contains("running 1 test"), "there is no test {name}");
    assert!(out.status.success(), "{name} failed inside its namespaces ({})", out.status);
}

/// libtest names each thread after its test.
fn test_name() -> String {
    std::thread::current().name().unwrap_or_default().to_owned()
}

/// Like [`isolated`] for a program without libtest: runs it again with the same arguments, and its
/// output isn't captured.
pub fn isolated_program(limit: Duration, body: impl FnOnce()) {
    isolate_program(usual_namespaces(), limit, body);
}

/// Like [`isolated_program`]. If root starts it, it keeps all privileges, so that nodes have real-time
/// priority as on a real machine.
pub fn isolated_program_with_users(limit: Duration, body: impl FnOnce()) {
    let first = if nix::unistd::geteuid().is_root() { USER_ARGUMENTS } else { 0 };
    isolate_program(&UNSHARE[first..], limit, body);
}

fn isolate_program(namespaces: &[&str], limit: Duration, body: impl FnOnce()) {
    if is_inside() {
        return inside(limit, body);
    }
    let status = unshared(namespaces).args(std::env::args_os().skip(1)).status();
    std::process::exit(status.expect("unshare(1) can be started").code().unwrap_or(1));
}

fn is_inside() -> bool {
    std::env::var_os(INSIDE_VARIABLE).is_some()
}

/// Returns the command `unshare … -- this-binary`, after checking that namespaces can be created.
fn unshared(namespaces: &[&str]) -> Command {
    static REFUSAL: OnceLock<Option<String>> = OnceLock::new();
    if let Some(why) = REFUSAL.get_or_init(namespaces_refused) {
        panic!("{why}");
    }
    let mut command = Command::new("unshare");
    command
        .args(namespaces)
        .env(INSIDE_VARIABLE, "1")
        .arg("--")
        .arg(std::env::current_exe().expect("the test binary has a path"));
    command
}

/// Returns why this user can't create namespaces on this machine and how to fix that, or `None` if
/// it works.
fn namespaces_refused() -> Option<String> {
    let probe = Command::new("unshare")
        .args(UNSHARE)
        .args(["--", "sh", "-c", "mount -t tmpfs tmpfs /run && ip link show"])
        .output();
    let out = match probe {
        Err(e) => {
            return Some(format!(
                "can't start unshare(1): {e}; install it: apt-get install util-linux iproute2"
            ));
        }
        Ok(out) if out.status.success() => return None,
        Ok(out) => out,
    };
    let mut text = format!(
        "this machine refuses the namespaces that network tests run in: {}",
        String::from_utf8_lossy(&out.stderr).trim()
    );
    for (path, bad, cure) in KERNEL_SETTINGS {
        let value = std::fs::read_to_string(format!("/proc/sys/{path}")).unwrap_or_default();
        if value.trim() == bad {
            text +=
                &format!("\n  {} is {bad}; as root: sysctl -w {}", path.replace('/', "."), cure);
        }
    }
    text += "\n  in a container: allow unshare(2) and mount(2), e.g. docker run --security-opt seccomp=unconfined --cap-add SYS_ADMIN";
    text += "\n  `ip: not found` means: apt-get install iproute2";
    Some(text)
}

/// Kernel settings that can forbid user namespaces: file under /proc/sys, the value that forbids
/// them, and the setting that allows them.
const KERNEL_SETTINGS: [(&str, &str, &str); 3] = [
    (
        "kernel/apparmor_restrict_unprivileged_userns",
        "1",
        "kernel.apparmor_restrict_unprivileged_userns=0",
    ),
    ("kernel/unprivileged_userns_clone", "0", "kernel.unprivileged_userns_clone=1"),
    ("user/max_user_namespaces", "0", "user.max_user_namespaces=15000"),
];

fn inside(limit: Duration, body: impl FnOnce()) {
    let limit = patient(limit);
    private_directories();
    node::write_default_secret();
    std::thread::spawn(move || {
        std::thread::sleep(limit);
        eprintln!("\nstill not done after {limit:?}: ending this test");
        process::print_logs();
        std::process::exit(102); // PID 1 of its namespace: all other processes end with it
    });
    if let Err(panic) = std::panic::catch_unwind(std::panic::AssertUnwindSafe(body)) {
        process::print_logs();
        std::panic::resume_unwind(panic);
    }
}

/// Mounts a new `/run` and `/var/lib/kube-vip`, so that the test has its own default control socket
/// and state directory.
fn private_directories() {
    sh("mount -t tmpfs -o mode=755 tmpfs /run && mkdir -p /run/lab /run/kube-vip");
    // A mount on the real /var/lib/kube-vip would vanish if somebody removed that directory. Tests
    // need nothing else from /var/lib, unless the build itself is in there.
    if !std::env::current_exe().is_ok_and(|exe| exe.starts_with("/var/lib")) {
        sh("mount -t tmpfs -o mode=755 tmpfs /var/lib && mkdir /var/lib/kube-vip");
    }
    sh("[ ! -d /var/lib/kube-vip ] || mount -t tmpfs -o mode=755 tmpfs /var/lib/kube-vip");
}

/// Runs a shell line in this namespace and returns its standard output. Panics with all output if
/// it fails.
pub fn sh(line: &str) -> String {
    let out = Command::new("sh").args(["-ec", line]).output().expect("sh can be started");
    let text = String::from_utf8_lossy(&out.stdout).into_owned();
    assert!(
        out.status.success(),
        "`{line}` failed: {}\n{text}{}",
        out.status,
        String::from_utf8_lossy(&out.stderr)
    );
    text
}

/// Scales a timeout to this machine: returns `limit` times `$KUBE_VIP_TEST_SLOW`, which is e.g. 4
/// under an emulator. Only for waiting until something happens, never for checking that something
/// doesn't.
pub fn patient(limit: Duration) -> Duration {
    limit * slowness()
}

fn slowness() -> u32 {
    let text = std::env::var("KUBE_VIP_TEST_SLOW").unwrap_or_default();
    if text.is_empty() { 1 } else { text.parse().expect("KUBE_VIP_TEST_SLOW is a whole number") }
}

/// Ends a test that lacks something. Only an emulator is an excuse, because a test can't know that
/// before it runs.
///
/// # Panics
/// Anywhere else. Such a test needs `#[ignore = "needs …"]`, so that it is reported as skipped.
pub fn skip(why: &str) {
    assert!(process::emulated(std::process::id() as i32), "this test can't run here: {why}");
    skip_part(why);
}

/// Reports that a part of this test can't run on this machine. The scripts show these lines at the
/// end.
pub fn skip_part(why: &str) {
    let test = test_name();
    println!("SKIP {test}: {why}");
    let Some(file) = std::env::var_os("KUBE_VIP_TEST_SKIPPED") else { return };
    let file = std::fs::File::options().append(true).create(true).open(file);
    file.and_then(|mut file| file.write_all(format!("{test}: {why}\n").as_bytes()))
        .expect("the list of skipped tests is writable");
}

/// Returns true, and reports the test as skipped, if an emulator has no nf_tables: QEMU's user mode
/// lacks NETLINK_NETFILTER sockets.
pub fn emulator_has_no_nftables() -> bool {
    let is_absent = fence::refuses_netfilter() && process::emulated(std::process::id() as i32);
    if is_absent {
        skip("this emulator has no nf_tables");
    }
    is_absent
}

/// Polls `condition` until it returns a value, and returns that. Panics with `what`
/// after `limit` (scaled by [`patient`]).
#[track_caller]
pub fn wait_for<T>(what: &str, limit: Duration, mut condition: impl FnMut() -> Option<T>) -> T {
    let limit = patient(limit);
    let end = Instant::now() + limit;
    loop {
        let asked = Instant::now();
        if let Some(value) = condition() {
            return value;
        }
        if Instant::now() > end {
            panic!("waited {limit:?} in vain until {what}");
        }
        pause_after_poll(asked, patient(ms(100)));
    }
}

/// Many conditions start programs. Polling those without a rest would use a whole core, and starve
/// the nodes of this test and of others.
fn pause_after_poll(asked: Instant, longest: Duration) {
    std::thread::sleep((asked.elapsed() * 4).clamp(ms(5), longest));
}

/// Polls `condition` until it returns true, like [`wait_for`].
#[track_caller]
pub fn wait_until(what: &str, limit: Duration, mut condition: impl FnMut() -> bool) {
    wait_for(what, limit, || condition().then_some(()));
}

/// Panics with `what` if `condition` returns a value within `span`. For things that
/// must not happen.
#[track_caller]
pub fn never_within<T: std::fmt::Debug>(
    what: &str,
    span: Duration,
    mut condition: impl FnMut() -> Option<T>,
) {
    let end = Instant::now() + span;
    while Instant::now() < end {
        let asked = Instant::now();
        if let Some(seen) = condition() {
            panic!("{what}: {seen:?}");
        }
        pause_after_poll(asked, ms(100));
    }
}

/// Shorthand for a duration in seconds.
pub const fn secs(n: u64) -> Duration {
    Duration::from_secs(n)
}

/// Shorthand for a duration in milliseconds.
pub const fn ms(n: u64) -> Duration {
    Duration::from_millis(n)
}
