//! An attacker has the daemon's user, or can write the configuration. Root's commands must not run or
//! change anything for them.

use kube_vip_sys::capabilities::CapabilitySet;
use lab::node::{binary, kube_vip, use_program_with_kubernetes, write_config};
use lab::process::{emulated, proc_status};
use lab::{Host, Lab, Node, NodeConfig, secs, sh, wait_until};
use nix::sys::signal::Signal;
use std::path::Path;

const FILE: &str = "/run/lab/etc/config.yaml";
const AS_NOBODY: &str = "setpriv --reuid nobody --regid nogroup --clear-groups";
/// Records as whom programs run.
const HOOK: &str = "hooks: {gained: [sh, -c, \"id -u >>/run/lab/said/users\"]}";

/// Creates a directory for the configuration that nobody's group may write to, and one that only root can use.
fn machine() -> (Host, NodeConfig) {
    let host = Lab::new().host("n1");
    sh("cd /run/lab; install -d -g nogroup -m 2775 etc; install -d -m 1777 said
        install -m 666 /dev/null said/users; install -d -m 700 private");
    let config = NodeConfig { ..NodeConfig::single(&host) };
    (host, config)
}

fn attacker(script: &str) {
    sh(&format!("cd /run/lab; {AS_NOBODY} sh -ec '{script}'"));
}

/// Starts a node as root, and returns as whom its hook ran. `None`: it refused to start.
fn user_of_hook(host: &Host, config: &NodeConfig, file: &str) -> Option<String> {
    sh(": >/run/lab/said/users");
    let node = Node::start_file(host, config, Path::new(file));
    let said = || std::fs::read_to_string("/run/lab/said/users").expect("it exists");
    wait_until("it runs the hook, or ends", secs(30), || node.ended() || !said().is_empty());
    if !node.ended() {
        node.stop(Signal::SIGTERM);
    }
    said().lines().next().map(str::to_owned)
}

fn assert_private_is_untouched() {
    assert_eq!(sh("cd /run/lab; find private ! -user root -o -name 'planted*'"), "");
}

#[test]
#[needs(Namespaces, Root)]
fn a_script_that_anybody_can_change_is_found_in_the_directory_of_its_own_user() {
    let script = "/run/lab/home/hook";
    sh(&format!("install -d -o nobody /run/lab/home; install -o nobody /dev/null {script}"));
    let find = || kube_vip_preflight::find_replaceable_program(&[script.to_owned()], "nobody");
    assert!(find().is_none());

    sh(&format!("chmod o+w {script}"));
    assert!(find().is_some_and(|place| place.path == Path::new(script)));
}

#[test]
#[needs(Namespaces, Root)]
fn no_advice_gives_a_home_directory_to_root() {
    let (host, config) = machine();
    sh("cd /run/lab
        { cat /etc/passwd; echo db:x:4321:4321::/run/lab/db:/bin/sh; } >passwd
        mount --bind passwd /etc/passwd
        install -d -o 4321 db other");
    let check = |file: &str| {
        let out = host.run(kube_vip().args(["check", "--here", "-c", file]).env_remove("SUDO_UID"));
        String::from_utf8_lossy(&out.stderr).into_owned()
    };

    for (directory, is_home) in [("/run/lab/db", true), ("/run/lab/other", false)] {
        let hook = format!("user: nobody\nhooks: {{gained: {directory}/up, user: root}}");
        let yaml = config.yaml() + &hook;
        let open_file = format!("{directory}/config.yaml");
        let safe_file = "/run/lab/config.yaml";
        std::fs::write(&open_file, &yaml).expect("writable");
        std::fs::write(safe_file, &yaml).expect("writable");

        for (file, place) in [(&*open_file, "/etc/kube-vip"), (safe_file, "/usr/local/bin")] {
            let error = check(file);
            assert!(error.contains(&format!("other users can change {directory},")), "{error}");
            assert_eq!(error.contains("chown"), !is_home, "{error}");
            assert_eq!(error.contains(&format!("copy the file to {place}")), is_home, "{error}");
        }
    }
}

/// As in a Pod, the limit can't be removed. The keeper's worker has dropped CAP_IPC_LOCK by then.
/// The emulator runs in a user namespace, where that capability has no effect.
#[test]
#[needs(Namespaces, Root, NoEmulator, Processor)]
fn other_threads_get_memory_while_the_limit_on_locking_is_tested() {
    use kube_vip_sys::capabilities::{CapabilitySet, keep_only_capabilities};

    keep_only_capabilities(CapabilitySet::IPC_LOCK).expect("root has it");
    let worker = std::thread::spawn(|| {
        keep_only_capabilities(CapabilitySet::empty()).expect("anybody may drop them");
        for _ in 0..20_000 {
            // So large that the allocator asks the kernel each time.
            Vec::<u8>::new().try_reserve(256 << 20).expect("there is memory");
        }
    });

    while !worker.is_finished() {
        let needed = kube_vip_sys::process::lift_memory_lock_limit();
        assert!(needed.is_ok(), "{needed:?}");
    }
    worker.join().expect("no allocation has failed");
}

#[test]
#[needs(Namespaces, Root)]
fn root_refuses_a_file_that_another_user_can_change() {
    let (host, config) = machine();
    let assert_refused = |place: &str| {
        for words in [&["start"][..], &["reload"], &["check", "--here"], &["node", "cleanup"]] {
            let out = host.run(kube_vip().args(words).args(["-c", FILE]).env_remove("SUDO_UID"));
            let error = String::from_utf8_lossy(&out.stderr);
            let says_why = error.contains(&format!("other users can change {place},"));
            assert!(out.status.code() == Some(78) && says_why, "{words:?}: {out:?}");
        }
    };
    std::fs::write(FILE, format!("{}{HOOK}", config.yaml())).expect("writable");
    assert_refused("/run/lab/etc");
    sh(&format!("chmod go-w /run/lab/etc; chown nobody {FILE}"));
    assert_refused(FILE);
    sh(&format!("chown root: {FILE}; chmod o+w {FILE}"));
    assert_refused(FILE);
    sh("mount --bind -o ro /run/lab/etc /run/lab/etc"); // others may see it without that
    assert_refused(FILE);
    sh(&format!("umount /run/lab/etc; chmod o-w {FILE}"));
    assert_eq!(user_of_hook(&host, &config, FILE).as_deref(), Some("0"));

    // A daemon that is no longer root refuses it too, because its keeper still is.
    sh(&format!("echo '\nuser: nobody' >>{FILE}"));
    let node = Node::start_file(&host, &config, Path::new(FILE));
    node.wait_status();
    sh("chmod g+w /run/lab/etc");
    node.signal(Signal::SIGHUP);
    node.wait_for_log("the change was refused: other users can change", secs(10));
}

#[test]
#[needs(Namespaces, Root)]
fn the_daemons_user_cannot_choose_which_path_root_changes() {
    let (host, config) = machine();
    sh("touch /run/lab/private/services");
    // Only root can change this file, but the way to its state directory is the attacker's.
    attacker("ln -s /run/lab/private etc/state");
    let roots = format!("{}user: nobody\nstateDir: /run/lab/etc/state\n{HOOK}", config.yaml());
    std::fs::write("/run/lab/roots.yaml", roots).expect("writable");
    user_of_hook(&host, &config, "/run/lab/roots.yaml");
    assert_private_is_untouched();

    // Root takes its directories back, but doesn't write through what was left in them.
    attacker("ln -s /run/lab/private/planted /run/kube-vip/n1.vip.link");
    std::fs::write("/run/lab/roots.yaml", format!("{}{HOOK}", config.yaml())).expect("writable");
    assert_eq!(user_of_hook(&host, &config, "/run/lab/roots.yaml").as_deref(), Some("0"));
    assert_eq!(sh("find /run/kube-vip -type l"), "");
}

#[test]
#[needs(Namespaces, Root)]
fn root_gives_no_directory_away_that_has_another_use() {
    let (host, config) = machine();
    sh("cd /run/lab; touch private/passwd private/services; mkdir -m 1777 shared
        mkdir state; touch state/had-secret");
    for (state, starts, owner) in [
        ("private", false, "root 700\n"),
        ("shared", true, "root 1777\n"),
        ("state", true, "nobody 755\n"),
    ] {
        let (file, state) = (format!("/run/lab/{state}.yaml"), format!("/run/lab/{state}"));
        let text = format!("{}user: nobody\nstateDir: {state}\n{HOOK}", config.yaml());
        std::fs::write(&file, text).expect("writable");
        assert_eq!(user_of_hook(&host, &config, &file).is_some(), starts, "{state}");
        assert_eq!(sh(&format!("stat -c '%U %a' {state}")), owner, "{state}");
    }
    assert_private_is_untouched();
}

/// Otherwise a secret that has leaked would stay valid.
#[test]
#[needs(Namespaces, Root)]
fn a_reload_fails_if_the_daemon_may_not_read_the_secret() {
    let lab = Lab::new();
    let hosts = [lab.host("n1"), lab.host("n2")];
    sh("umask 77; printf '%064d\\n' 7 >/run/lab/roots-secret");
    let mut config = NodeConfig::member(&hosts[0], &hosts, false);
    config.secret_file = Some("/run/lab/roots-secret".into());
    config.extra.push("user: nobody".to_owned());
    let node = Node::start(&hosts[0], &config);
    node.wait_status();

    sh("printf '%064d\\n' 8 >/run/lab/roots-secret");
    let why = node.reload_with(|text| text).expect_err("the new secret isn't in use");
    assert!(why.contains("may not read /run/lab/roots-secret"), "{why}");
}

#[test]
#[needs(Namespaces, Root)]
fn a_program_that_the_daemons_user_can_replace_never_runs_as_root() {
    let (host, config) = machine();
    attacker("printf \"#!/bin/sh\\nid -u >>/run/lab/said/users\" >etc/hook; chmod 755 etc/hook");
    let hooks = "user: nobody\nhooks: {gained: /run/lab/etc/hook, user: root}";
    std::fs::write("/run/lab/roots.yaml", config.yaml() + hooks).expect("writable");
    assert_eq!(user_of_hook(&host, &config, "/run/lab/roots.yaml"), None);
}

/// See SECURITY.md.
#[test]
#[needs(Namespaces, Root)]
fn each_process_only_has_the_privileges_that_it_needs() {
    let (host, config) = machine();
    let config = NodeConfig { extra: vec!["user: nobody".to_owned()], ..config };
    let node = Node::start(&host, &config);
    wait_until("it has the VIP", secs(30), || node.has_vip());
    let (keeper, daemon) = (node.keeper_pid(), node.daemon_pid());
    let permitted = |pid| {
        sh(&format!("cat /proc/{pid}/task/*/status | awk '/^CapPrm/ {{print $2}}' | sort -u"))
    };
    let has_limit =
        !sh(&format!("grep 'locked memory' /proc/{daemon}/limits")).contains("unlimited");
    let is_locked = !proc_status(daemon, "VmLck").starts_with('0');
    let ipc_lock = if has_limit && is_locked { CapabilitySet::IPC_LOCK.bits() } else { 0 };

    // NET_ADMIN, NET_RAW, NET_BIND_SERVICE, and KILL for the daemon. The emulator has a thread of its own.
    if !emulated(keeper) {
        assert_eq!(
            permitted(keeper),
            format!("0000000000001000\n0000000000003400\n{:016x}\n", 0x3420 | ipc_lock)
        );
    }
    assert_eq!(proc_status(daemon, "CapPrm"), format!("{:016x}", 0x400 | ipc_lock));
    assert!(proc_status(daemon, "Uid").starts_with("65534"));
}

/// Starts the larger binary with a limit of locked memory that it can't lift, as in a Pod.
fn start_like_a_pod(dropped_capabilities: &str) -> Node {
    use_program_with_kubernetes();
    let (host, config) = machine();
    let wrapper = "/run/lab/private/pod";
    let program = binary().to_string_lossy().into_owned();
    let script = format!(
        "#!/bin/sh\nexec prlimit --memlock=1000000 setpriv --bounding-set={dropped_capabilities} '{program}' \"$@\""
    );
    std::fs::write(wrapper, script).expect("writable");
    sh(&format!("chmod +x {wrapper}"));

    let node =
        Node::start_program(wrapper.as_ref(), &host, &config, &write_config("n1", &config.yaml()));
    wait_until("it has the VIP", secs(30), || node.has_vip());
    node
}

#[test]
#[needs(Namespaces, Root, NoEmulator)]
fn a_pod_locks_its_memory() {
    let node = start_like_a_pod("-sys_resource");
    node.reload_with(|text| text + "drainTimeout: 7s\n").expect("applied");

    for pid in [node.keeper_pid(), node.daemon_pid()] {
        assert!(!proc_status(pid, "VmLck").starts_with('0'));

        // Without the capability, a stack that grows would end the process.
        let effective = u64::from_str_radix(&proc_status(pid, "CapEff"), 16).expect("a number");
        assert!(CapabilitySet::from_bits_retain(effective).contains(CapabilitySet::IPC_LOCK));
    }
    assert!(!node.status_text().1.contains("IPC_LOCK"));
}

#[test]
#[needs(Namespaces, Root, NoEmulator)]
fn status_warns_of_a_pod_that_can_not_lock_its_memory() {
    start_like_a_pod("-sys_resource,-ipc_lock").wait_status_says("IPC_LOCK");
}
