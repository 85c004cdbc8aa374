//! What a test can need from the machine, and whether this machine has it.

use crate::fence::has_nf_tables;
use crate::namespaces::{self, Users};
use crate::process::{find_program, is_emulated};
use std::collections::BTreeMap;
use std::sync::Mutex;

/// Something without which a test can't run. A test lists them as `#[needs(Namespaces, Root)]`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Need {
    /// The test runs as root of its own mount, PID and network namespaces, with a private `/run`.
    /// Without [`Need::Root`], it has a user namespace too, so every user can run it.
    Namespaces,
    /// The root of the whole machine, who can become other users.
    Root,
    /// nf_tables in the kernel, and nft(8).
    NfTables,
    /// Tables that only their owner may change: `flags owner` in nft(8).
    TableOwners,
    /// No QEMU between the program and the kernel. It lacks seccomp and some socket options,
    /// needs memory for each socket, and is many times slower.
    NoEmulator,
    /// The programs of a control plane, for [`crate::kubernetes::Kubernetes`].
    Kubernetes,
    /// Much processor time, because it computes rather than waits. Fewer tests run beside it.
    Processor,
    /// A program on the `PATH`, or a file with this absolute path.
    Program(&'static str),
}

/// Why this machine doesn't meet a need.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Lack {
    /// Completes "the test needs …".
    pub what: String,
    /// How to get it.
    pub remedy: String,
    /// The emulator and its container can't provide it, so CI accepts its absence there.
    pub is_due_to_emulator: bool,
}

const KUBERNETES_PROGRAMS: [&str; 6] =
    ["kubeadm", "kube-apiserver", "kube-proxy", "kubectl", "etcd", "curl"];

/// Returns what this machine lacks for a test with these needs: the first thing, if there are several.
pub fn find_lack(needs: &[Need]) -> Option<Lack> {
    needs.iter().find_map(|need| match need {
        Need::Namespaces => lack_of_namespaces(users_for(needs)),
        Need::Root => lack_of_root(),
        Need::NfTables => lack_of_nf_tables(),
        Need::TableOwners => lack_of_nf_tables().or_else(|| lack_of_table_owners(users_for(needs))),
        Need::NoEmulator => is_emulated().then(|| emulator_lacks("a machine without an emulator")),
        Need::Kubernetes => lack_of_nf_tables()
            .or_else(|| KUBERNETES_PROGRAMS.into_iter().find_map(lack_of_program)),
        Need::Processor => None,
        Need::Program(name) => lack_of_program(name),
    })
}

/// Returns what this machine lacks for a test about time.
pub fn lack_of_quiet() -> Option<Lack> {
    if crate::is_timed_run() {
        return None;
    }
    if is_emulated() {
        return Some(emulator_lacks("a fast machine"));
    }

    let remedy = "set KUBE_VIP_TIMED_TESTS=1 if it is fast and idle, as `.ci/run` does".to_owned();
    Some(Lack { what: "a quiet machine".to_owned(), remedy, is_due_to_emulator: false })
}

/// Returns the users that a test with these needs has in its namespaces.
pub fn users_for(needs: &[Need]) -> Users {
    if needs.contains(&Need::Root) { Users::of_machine_if_root() } else { Users::usual() }
}

fn lack_of_namespaces(users: Users) -> Option<Lack> {
    static REFUSALS: Mutex<BTreeMap<Users, Option<String>>> = Mutex::new(BTreeMap::new());

    let mut refusals = REFUSALS.lock().expect("no check panics");
    let refusal = refusals.entry(users).or_insert_with(|| namespaces::find_refusal(users));
    let remedy = refusal.clone()?;
    Some(Lack { what: "namespaces".to_owned(), remedy, is_due_to_emulator: false })
}

fn lack_of_root() -> Option<Lack> {
    if namespaces::is_root_of_machine() {
        return None;
    }

    let remedy = "run `sudo -E env \"PATH=$PATH\" cargo test`, outside a container".to_owned();
    Some(Lack { what: "root".to_owned(), remedy, is_due_to_emulator: false })
}

fn lack_of_nf_tables() -> Option<Lack> {
    if has_nf_tables() {
        return lack_of_program("nft");
    }
    if is_emulated() {
        return Some(emulator_lacks("nf_tables"));
    }

    let remedy = "use a kernel with CONFIG_NF_TABLES".to_owned();
    Some(Lack { what: "nf_tables".to_owned(), remedy, is_due_to_emulator: false })
}

fn lack_of_table_owners(users: Users) -> Option<Lack> {
    let trial = ["nft", "add table ip trial { flags owner; }"];
    if namespaces::unshare(users).args(trial).output().is_ok_and(|output| output.status.success()) {
        return None;
    }

    let remedy = "use a newer kernel and a newer nft".to_owned();
    Some(Lack {
        what: "tables with an owner".to_owned(),
        remedy,
        is_due_to_emulator: is_emulated(),
    })
}

fn emulator_lacks(what: &str) -> Lack {
    let remedy = "run the tests on the machine's own architecture".to_owned();
    Lack { what: what.to_owned(), remedy, is_due_to_emulator: true }
}

fn lack_of_program(name: &str) -> Option<Lack> {
    if find_program(name).is_some() {
        return None;
    }

    let remedy = match debian_packages(name) {
        Some(packages) => format!("apt-get install {packages}"),
        None => "install micromamba, and run `scripts/test --kubernetes`".to_owned(),
    };
    // The container of `cross` has no large servers.
    let is_large =
        ["chromedriver", "chromium", "etcd", "helm", "patroni", "promtool"].contains(&name);
    Some(Lack { what: name.to_owned(), remedy, is_due_to_emulator: is_large && is_emulated() })
}

/// Returns `None` for the programs that come from conda-forge.
fn debian_packages(program: &str) -> Option<&str> {
    let packages = match program {
        "etcd" | "helm" | "kube-apiserver" | "kube-proxy" | "kubeadm" | "kubectl" => return None,
        "/usr/lib/nginx/modules/ngx_stream_module.so" => "libnginx-mod-stream",
        "bird" => "bird2",
        "chromedriver" => "chromium-driver",
        "dig" => "bind9-dnsutils",
        "dnsmasq" => "dnsmasq-base",
        "nft" => "nftables netbase",
        "patroni" => "patroni python3-etcd postgresql",
        "ping" => "iputils-ping",
        "promtool" => "prometheus",
        "systemd-analyze" => "systemd",
        same_name => same_name,
    };
    Some(packages)
}
