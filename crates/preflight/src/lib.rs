//! Checks whether this machine can run a configuration, before anything is changed.
#![warn(missing_docs, unreachable_pub)]

mod dns_server; // whether the DNS server needs `redirect`
mod files; // directories that the daemon writes to, and programs that it runs
mod lan; // network settings that could make this machine answer for a VIP it doesn't hold
mod next_start; // whether a running node could start again
mod privileges; // who may own the file and the directories
mod probe; // finds other hosts with a VIP
mod requirements; // everything that can be judged from `MachineFacts` alone
mod router; // finds the router of a pair
mod this_node; // finds this machine in a file

pub use dns_server::dns_server_redirects;
pub use files::{find_hook_problems, find_replaceable_program};
pub use lan::{explain_broadcast, find_unproven_interface, may_bypass_heartbeats};
pub use next_start::{find_file_that_blocks_start, start_reads_more};
pub use privileges::{UntrustedFile, check_file_owner, make_directories};
pub use probe::{OwnerProbe, describe_conflict, is_address_present};
pub use router::{list_default_routers, locate_router, try_router};
pub use this_node::{awaits_node_address, environment, load, load_trusted, resolve_here};

use kube_vip_common::secret::{self, ClusterSecret, ClusterSecrets};
use kube_vip_config::{
    Config, ConfigError, ConfigWarning, Diagnostics, HolderChoice, ResolvedConfig, SECRET_MARKER,
    VipConfig,
};
use kube_vip_sys::capabilities::{self, CapabilitySet};
use kube_vip_sys::host::{self, HostInterface};
use nix::unistd::{Gid, Group, getegid, geteuid};
use std::sync::OnceLock;

/// In checks, this `user` stands for the user of the systemd unit until `install` has created that.
/// Distributions give the number to no account.
pub const FUTURE_UNIT_USER: &str = "65533";

/// A configuration that this machine can run.
#[derive(Clone, Debug)]
pub struct Runnable {
    /// As it was passed in: the checks change nothing.
    pub config: Config,
    /// The secrets in `secretFile` or its default places. Nodes that find each other have none
    /// there.
    pub secrets: Vec<ClusterSecret>,
    /// Warnings about the file, followed by those about this machine.
    pub warnings: Vec<ConfigWarning>,
}

/// What a node runs with before a reload.
#[derive(Clone, Copy, Debug)]
pub struct Running<'a> {
    /// The configuration that the reload would replace.
    pub config: &'a Config,
    /// The node uses a secret, so a reload that finds none is refused.
    pub has_secret: bool,
}

/// Where the node gets its secrets from.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum SecretPlace {
    /// From where this process finds them too.
    #[default]
    Readable,
    /// From systemd, which only passes them to the unit. So they aren't checked.
    Unit,
}

/// Checks whether this machine can run the configuration, and reads the cluster's secrets.
///
/// `check`, `start` and `reload` all use this, so that none accepts what another one refuses.
///
/// A part of the configuration that can't work now, such as a VIP on a missing interface, only
/// causes a warning, because the other parts still work. But if a reload adds such a part to the
/// `running` configuration, that is an error, because it is probably a mistake in the file.
///
/// # Errors
/// All problems. [`ConfigError::lacks_only_privileges`] determines the exit code.
pub fn check_machine(
    resolved: ResolvedConfig,
    running: Option<Running>,
) -> Result<Runnable, ConfigError> {
    run_checks(resolved, running, SecretPlace::Readable)
}

/// Like [`check_machine`], for a node that another process would start.
///
/// # Errors
/// All problems.
pub fn check_machine_for_unit(
    resolved: ResolvedConfig,
    secret_place: SecretPlace,
) -> Result<Runnable, ConfigError> {
    run_checks(resolved, None, secret_place)
}

fn run_checks(
    mut resolved: ResolvedConfig,
    running: Option<Running>,
    secret_place: SecretPlace,
) -> Result<Runnable, ConfigError> {
    let mut diagnostics = resolved.diagnostics();
    let facts = gather_facts(&resolved, running, secret_place, &mut diagnostics);
    if let Some(problem) = find_unproven_interface(&resolved.config) {
        diagnostics.add_warning("interface", problem.describe(&resolved.config.local.id));
    }
    let named = with_expected_interfaces(&resolved);
    requirements::check_requirements(
        &named,
        &facts,
        running.map(|running| running.config),
        &mut diagnostics,
    );

    let warnings = diagnostics.finish(&resolved.config.file)?;
    resolved.warnings.extend(warnings);
    Ok(Runnable {
        config: resolved.config,
        secrets: facts.secrets.all,
        warnings: resolved.warnings,
    })
}

/// Returns the kernel's name of the interface that a VIP would get now. The name is empty if the
/// configuration names no interface, and no interface is in the VIP's network.
///
/// This is for checks and commands. In a running node, the keeper chooses.
pub fn expected_interface(vip: &VipConfig) -> String {
    if !vip.interface.is_empty() {
        return host::find_interface_name(&vip.interface).unwrap_or_else(|| vip.interface.clone());
    }

    let interfaces = host::list_interfaces().unwrap_or_default();
    let chosen = host::choose_interface(&interfaces, vip.address);
    chosen.map(|interface| interface.name.clone()).unwrap_or_default()
}

/// Returns why this machine can't have a VIP now, because its interface is missing or turned off.
pub fn find_interface_problem(vip: &VipConfig) -> Option<String> {
    let named = VipConfig { interface: expected_interface(vip), ..vip.clone() };
    requirements::find_interface_problem(&named, &list_interfaces()?)
}

/// Returns a copy in which each VIP names its [`expected_interface`].
fn with_expected_interfaces(resolved: &ResolvedConfig) -> ResolvedConfig {
    let mut named = resolved.clone();
    for vip in &mut named.config.vips {
        vip.interface = expected_interface(vip);
    }
    named
}

/// The permissions with which this program was started. The daemon gives most of them up, but the
/// next start has them again.
#[derive(Clone, Copy, Debug)]
struct StartPrivileges {
    capabilities: Option<CapabilitySet>,
    is_root: bool,
    can_change_user: bool,
}

impl StartPrivileges {
    /// Returns the privileges that this process had at the first call. The `start` command makes
    /// that call before it drops any, and the processes that it forks inherit the saved result.
    fn get() -> Self {
        static AT_START: OnceLock<StartPrivileges> = OnceLock::new();
        *AT_START.get_or_init(|| Self {
            capabilities: capabilities::effective_capabilities().ok(),
            is_root: geteuid().is_root(),
            can_change_user: capabilities::can_change_user(),
        })
    }
}

/// What the checks need to know about this machine.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct MachineFacts {
    /// The network interfaces. `None` if the kernel didn't return them; they aren't checked then.
    pub interfaces: Option<Vec<HostInterface>>,
    /// Effective capabilities. `None` if unknown.
    pub capabilities: Option<CapabilitySet>,
    /// True if this process is root.
    pub is_root: bool,
    /// Ports below this need CAP_NET_BIND_SERVICE (sysctl net.ipv4.ip_unprivileged_port_start).
    pub first_unprivileged_port: u16,
    /// True if the daemon will run as another user or group than this process.
    pub changes_user: bool,
    /// The group through which the daemon reads root's files. `None` if the daemon is root.
    pub daemon_group: Option<String>,
    pub secret_place: SecretPlace,
    /// Empty for [`SecretPlace::Unit`].
    pub secrets: ClusterSecrets,
}

/// Collects what the checks need to know, and reports problems that it notices on the way.
fn gather_facts(
    resolved: &ResolvedConfig,
    running: Option<Running>,
    secret_place: SecretPlace,
    diagnostics: &mut Diagnostics,
) -> MachineFacts {
    let config = &resolved.config;
    let StartPrivileges { capabilities, is_root, can_change_user } = StartPrivileges::get();
    let own_ids = (geteuid(), getegid());

    // After a problem, go on with a substitute, so that all problems are reported at once.
    let (daemon_uid, daemon_gid) = match capabilities::find_user_ids(config.user.as_deref()) {
        Ok(ids) => ids,
        Err(error) => {
            diagnostics.add_problem("user", error.to_string());
            own_ids
        }
    };
    let secrets = match find_secrets(config, running, secret_place) {
        Ok(secrets) => secrets,
        Err(reason) => {
            diagnostics.add_problem("secretFile", reason);
            ClusterSecrets::default()
        }
    };

    // A reload skips the directories, because only a restart can change them.
    if running.is_none() {
        files::check_directories(resolved, daemon_uid, daemon_gid, diagnostics);
        if can_change_user && let Some(problem) = privileges::find_state_problem(config, daemon_uid)
        {
            diagnostics.add_problem("stateDir", problem);
        }
    }
    files::check_programs(resolved, diagnostics);
    files::check_program_users(resolved, daemon_uid, diagnostics);
    files::check_bus(config, running.map(|running| running.config), daemon_uid, diagnostics);

    MachineFacts {
        interfaces: list_interfaces(),
        capabilities,
        is_root,
        first_unprivileged_port: first_unprivileged_port(),
        changes_user: (daemon_uid, daemon_gid) != own_ids,
        daemon_group: (!daemon_uid.is_root()).then(|| name_daemon_group(config, daemon_gid)),
        secret_place,
        secrets,
    }
}

/// Returns the daemon's group as an argument for `chgrp`.
fn name_daemon_group(config: &Config, gid: Gid) -> String {
    if config.user.as_deref() == Some(FUTURE_UNIT_USER) {
        return "kube-vip".to_owned();
    }
    Group::from_gid(gid).ok().flatten().map_or_else(|| gid.to_string(), |group| group.name)
}

/// Returns the cluster's secrets.
///
/// # Errors
/// The secrets can't be read. Or this node had a secret and finds none now: without it, the node
/// would trust any program that uses the address of another node.
fn find_secrets(
    config: &Config,
    running: Option<Running>,
    place: SecretPlace,
) -> Result<ClusterSecrets, String> {
    if config.holder_choice != HolderChoice::ListedNodes || place == SecretPlace::Unit {
        return Ok(ClusterSecrets::default());
    }

    let secrets =
        secret::read_secrets(config.secret_file.as_deref()).map_err(|error| error.to_string())?;
    if !secrets.all.is_empty() {
        return Ok(secrets);
    }

    // No secret was found, which is an error if this node had one before. To remember that across
    // restarts, a daemon with a secret creates a marker file. An attacker who controls the daemon
    // could create that file too, so it is never opened, and can at worst prevent a start.
    let marker = config.state_dir.join(SECRET_MARKER);
    let had_secret = match running {
        Some(running) => running.has_secret,
        None => marker.symlink_metadata().is_ok(),
    };
    if had_secret {
        return Err(format!(
            "this node had a secret, and finds none now. Copy {} from another node. If the nodes no longer use a secret, stop kube-vip, remove {} and start it again",
            secret::DEFAULT_SECRET_PATH,
            marker.display()
        ));
    }
    Ok(secrets)
}

/// Returns the interfaces with their sysctl settings, or `None` if they can't be listed.
fn list_interfaces() -> Option<Vec<HostInterface>> {
    let mut interfaces = host::list_interfaces()?;
    for interface in &mut interfaces {
        interface.read_settings();
    }
    Some(interfaces)
}

fn first_unprivileged_port() -> u16 {
    const KERNEL_DEFAULT: u16 = 1024;
    host::read_number("sys/net/ipv4/ip_unprivileged_port_start")
        .map_or(KERNEL_DEFAULT, |port| port as u16)
}
