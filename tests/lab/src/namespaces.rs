//! Runs a test or a benchmark as root of new mount, PID and network namespaces, by starting its binary
//! again under unshare(1). All processes that it starts end with it, because its PID namespace does.

use crate::process::{self, EMULATOR_VARIABLE, find_program, path_with_sbin};
use crate::{node, patient, sh};
use kube_vip_sys::capabilities::{CapabilitySet, effective_capabilities};
use std::os::unix::fs::MetadataExt;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::path::Path;
use std::process::Command;
use std::time::Duration;

/// Environment variable that is set inside the namespaces.
const INSIDE_VARIABLE: &str = "KUBE_VIP_LAB";

/// Kernel settings that can forbid user namespaces.
const KERNEL_SETTINGS: [KernelSetting; 3] = [
    KernelSetting {
        name: "kernel.apparmor_restrict_unprivileged_userns",
        forbids: "1",
        allows: "0",
    },
    KernelSetting { name: "kernel.unprivileged_userns_clone", forbids: "0", allows: "1" },
    KernelSetting { name: "user.max_user_namespaces", forbids: "0", allows: "15000" },
];

struct KernelSetting {
    name: &'static str,
    forbids: &'static str,
    allows: &'static str,
}

/// The users that exist inside the namespaces.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Users {
    /// A user namespace makes the caller root. There is no other user.
    OnlyRoot,
    /// There is no user namespace, so root keeps all privileges, such as real-time priority.
    OfMachine,
}

impl Users {
    /// In a user namespace, root can't enter another user's home, where the build may be. It then does
    /// without one.
    pub fn usual() -> Users {
        let is_closed = |directory: &Path| {
            directory.metadata().is_ok_and(|file| file.uid() != 0 && file.mode() & 1 == 0)
        };
        let is_hidden = std::env::current_exe().is_ok_and(|exe| exe.ancestors().any(is_closed));
        if is_hidden { Users::of_machine_if_root() } else { Users::OnlyRoot }
    }

    pub fn of_machine_if_root() -> Users {
        if nix::unistd::geteuid().is_root() { Users::OfMachine } else { Users::OnlyRoot }
    }
}

/// Returns true for root, unless it is only the root of a container or of a user namespace.
pub fn is_root_of_machine() -> bool {
    // See user_namespaces(7). A kernel without them has no such file.
    let has_all_users = match std::fs::read_to_string("/proc/self/uid_map") {
        Ok(map) => map.split_whitespace().eq(["0", "0", "4294967295"]),
        Err(_) => true,
    };
    let has_capabilities =
        effective_capabilities().is_ok_and(|set| set.contains(CapabilitySet::NET_ADMIN));
    nix::unistd::geteuid().is_root() && has_all_users && has_capabilities
}

/// For a program that is no test: runs it again with the same arguments in new namespaces, calls `body`
/// there, and exits.
pub fn isolated_program(users: Users, limit: Duration, body: impl FnOnce()) {
    if std::env::var_os(INSIDE_VARIABLE).is_some() {
        return run_inside(limit, body);
    }
    if let Some(refusal) = find_refusal(users) {
        eprintln!("this needs namespaces: {refusal}");
        std::process::exit(1);
    }

    let status = this_program_inside(users).args(std::env::args_os().skip(1)).status();
    std::process::exit(status.expect("unshare(1) can be started").code().unwrap_or(1));
}

/// Returns the command `unshare … -- this-binary`.
pub(crate) fn this_program_inside(users: Users) -> Command {
    let mut command = unshare(users);
    command.env(INSIDE_VARIABLE, "1");
    command.arg(std::env::current_exe().expect("the test binary has a path"));
    command
}

pub(crate) fn unshare(users: Users) -> Command {
    let mut command = Command::new("unshare");
    if users == Users::OnlyRoot {
        command.args(["--user", "--map-root-user"]);
    }
    command.args(["--mount", "--net", "--pid", "--fork", "--mount-proc", "--kill-child", "--"]);
    command.env("PATH", path_with_sbin());
    command
}

/// Tries what the lab does. Returns what to change on this machine, or `None` if it works.
pub(crate) fn find_refusal(users: Users) -> Option<String> {
    if find_program("unshare").is_none() || find_program("ip").is_none() {
        return Some("apt-get install util-linux iproute2".to_owned());
    }

    let trial = "mount -t tmpfs tmpfs /run; ip netns add host; ip netns exec host true
                 ip link add br0 type bridge; ip link add type veth";
    let output = unshare(users).args(["sh", "-ec", trial]).output().expect("unshare(1) is there");
    if !output.status.success() {
        let error = String::from_utf8_lossy(&output.stderr);
        let error = error.lines().next().unwrap_or_default();
        return Some(format!("{} ({error})", find_remedy()));
    }

    if std::env::var_os(EMULATOR_VARIABLE).is_some() {
        return Some("outside the container, apt-get install qemu-user-static".to_owned());
    }
    None
}

fn find_remedy() -> String {
    for KernelSetting { name, forbids, allows } in KERNEL_SETTINGS {
        let value = std::fs::read_to_string(format!("/proc/sys/{}", name.replace('.', "/")));
        if value.is_ok_and(|value| value.trim() == forbids) {
            return format!("run `sudo sysctl -w {name}={allows}`");
        }
    }
    "allow unshare(2) and mount(2), as scripts/cross does for its container".to_owned()
}

/// Prepares the new namespaces, and calls `body`. If that fails or hangs, prints the lab's logs.
pub(crate) fn run_inside(limit: Duration, body: impl FnOnce()) {
    mount_private_directories();
    node::write_default_secret();
    process::exit_after(patient(limit));

    if let Err(panic) = catch_unwind(AssertUnwindSafe(body)) {
        process::print_logs();
        resume_unwind(panic);
    }
}

/// Mounts a new `/run` and `/var/lib/kube-vip`, so that the test has its own default control socket
/// and state directory.
fn mount_private_directories() {
    sh("mount -t tmpfs -o mode=755 tmpfs /run && mkdir -p /run/lab /run/kube-vip");

    // A mount on the real /var/lib/kube-vip would vanish if somebody removed that directory. Tests
    // need nothing else from /var/lib, unless the build itself is in there.
    if !std::env::current_exe().is_ok_and(|exe| exe.starts_with("/var/lib")) {
        sh("mount -t tmpfs -o mode=755 tmpfs /var/lib && mkdir /var/lib/kube-vip");
    }
    sh("[ ! -d /var/lib/kube-vip ] || mount -t tmpfs -o mode=755 tmpfs /var/lib/kube-vip");
}
