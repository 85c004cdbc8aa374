//! `check`: finds all problems of a configuration, without changing anything.

use super::additions::find_port_problem;
use super::args::{CheckArgs, default_config_path};
use super::{ExitError, Failure, Outcome, ProgramExit, install, print};
use kube_vip_balancer as balancer;
use kube_vip_cluster::consensus::StorageError;
use kube_vip_cluster::consensus::store::RaftStore;
use kube_vip_cluster::peers::{PeerSockets, joining};
use kube_vip_common::os_error::OsError;
use kube_vip_common::secret::ClusterSecret;
use kube_vip_common::text::join_all;
use kube_vip_config::{self as config, CheckedFile, Config, HolderChoice, STATE_ROOT};
use kube_vip_control::socket;
use kube_vip_keeper::find_foreign_vips;
use kube_vip_preflight::{self as preflight, Runnable, SecretPlace, describe_conflict};
use kube_vip_sys::capabilities::{self, CapabilitySet};
use kube_vip_sys::host;
use kube_vip_sys::programs::{LauncherRights, ProgramLauncher};
use kube_vip_sys::writers::quote_path;
use nix::unistd::geteuid;
use std::io::ErrorKind;
use std::net::SocketAddr;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

/// Exists if firewalld has run since the machine was started.
pub(super) const FIREWALLD_DIRECTORY: &str = "/run/firewalld";

/// Checks the file, and with `--here` also whether this machine can run it.
pub(crate) fn run(args: &CheckArgs) -> Outcome {
    if args.here {
        preflight::check_file_owner(&args.config)?;
    }

    let checked = config::check_file(&args.config, &preflight::environment())?;
    for warning in &checked.warnings {
        eprintln!("{warning}");
    }

    let summary = if args.here {
        check_here(&args.config, &checked)?
    } else {
        format!("no problems. {}", checked.summarize())
    };
    Ok(print(&format!("{}: {summary}", args.config.display())))
}

/// Checks whether this machine can run a valid file. Prints warnings, and returns a summary.
fn check_here(file: &Path, checked: &CheckedFile) -> Result<String, Failure> {
    let mut findings = Findings { file, has_warnings: false };
    let mut resolved = preflight::resolve_here(checked)?;

    if install::has_unit() {
        // Any other file would also be used by the service, after `install -c`.
        install::assume_unit_user(&mut resolved.config);
        if file == default_config_path() {
            findings.check_unit_permission(&resolved.config);
            install::check_unit_can_read(&resolved.config)?;
        }
    }
    findings.run_health_checks(&resolved.config)?;
    findings.check_vip_conflicts(&resolved.config);

    let secret_place = install::find_secret_place(&resolved.config);
    let Runnable { config, secrets, warnings } =
        preflight::check_machine_for_unit(resolved, secret_place)?;
    check_port_and_state(&config)?;

    // The list begins with the warnings about the file, which were printed already.
    for warning in warnings.iter().skip(checked.warnings.len()) {
        eprintln!("{warning}");
        findings.has_warnings = true;
    }

    findings.check_balancer_ports(&config);
    findings.check_firewalld(&config);
    findings.note_missing_redirects(&config);
    if secret_place == SecretPlace::Readable {
        findings.compare_secrets(&config, &secrets);
    }
    check_no_foreign_vip(&config)?;
    check_state_as_daemon(&config)?;

    let contents = checked.summarize();
    let id = &config.local.id;
    if findings.has_warnings {
        Ok(format!("{contents}; this machine is {id} and can start, but see the warnings above"))
    } else {
        Ok(format!("no problems. {contents}; this machine is {id} and ready"))
    }
}

/// Refuses a VIP that another program has added to this machine. It isn't removed, because with a
/// mistake in the file it is an address that the machine needs.
pub(super) fn check_no_foreign_vip(config: &Config) -> Result<(), Failure> {
    // The VIPs of such a node are another program's business.
    if config.disable_vip {
        return Ok(());
    }

    let mut commands = String::new();
    for vip in &config.vips {
        // If the addresses can't be listed now, the running node reports the VIP.
        let found = find_foreign_vips(vip.address, &preflight::expected_interface(vip));
        for address in found.unwrap_or_default() {
            let interface = host::interface_name(address.interface_index).unwrap_or_default();
            let interface = quote_path(Path::new(&interface));
            commands += &format!("\n  sudo ip address del {} dev {interface}", address.network);
        }
    }
    if commands.is_empty() {
        return Ok(());
    }

    let text = format!(
        "another program has added a VIP to this machine, so it could never move. If that is this machine's own address, correct `vip`. Otherwise stop that program, and if the address stays, run:{commands}"
    );
    Err(ExitError(ProgramExit::BadConfig, text).into())
}

/// Tries what the daemon can't start without: its port for the other nodes, and its state directory.
pub(super) fn check_port_and_state(config: &Config) -> Result<(), Failure> {
    // A running node has both in use. Nodes that aren't listed start without them.
    let is_running = socket::check_not_running(&config.control_socket).is_err();
    if is_running || config.holder_choice != HolderChoice::ListedNodes {
        return Ok(());
    }

    PeerSockets::check(config.local.address)?;
    match RaftStore::check(&config.state_dir, &config.local.id) {
        // Without CAP_DAC_OVERRIDE, root can't enter a directory that the daemon's user can.
        Err(StorageError::Io { error, .. })
            if error.kind() == ErrorKind::PermissionDenied && geteuid().is_root() =>
        {
            Ok(())
        }
        result => Ok(result?),
    }
}

/// Checks that the daemon, which has fewer rights than root, can use a `stateDir` of the user's choice.
/// This must be the last check, because it drops the privileges of this process.
fn check_state_as_daemon(config: &Config) -> Result<(), Failure> {
    let path = &config.state_dir;
    let needs_state = config.holder_choice == HolderChoice::ListedNodes;
    if !needs_state || path.starts_with(STATE_ROOT) || !capabilities::can_change_user() {
        return Ok(());
    }

    capabilities::drop_privileges(config.user.as_deref(), CapabilitySet::empty())?;
    match path.metadata() {
        Ok(meta) if meta.uid() == geteuid().as_raw() => check_state_of_owner(config),
        Err(error) if error.kind() == ErrorKind::PermissionDenied => Err(format!(
            "the daemon may not enter the directories above {}. Set stateDir to another directory",
            path.display()
        )
        .into()),
        // `start` creates the directory, or gives it to the daemon's user.
        _ => Ok(()),
    }
}

fn check_state_of_owner(config: &Config) -> Result<(), Failure> {
    match RaftStore::check(&config.state_dir, &config.local.id) {
        // After `check_port_and_state`, only this node can have the lock.
        Err(StorageError::InUse(_)) => Ok(()),
        result => Ok(result?),
    }
}

/// Prints what `--here` finds out about this machine, as soon as it is known.
struct Findings<'a> {
    file: &'a Path,
    has_warnings: bool,
}

impl Findings<'_> {
    fn warn(&mut self, text: &str) {
        self.has_warnings = true;
        eprintln!("{}: warning: {text}", self.file.display());
    }

    fn check_unit_permission(&mut self, config: &Config) {
        if install::lacks_permission(config) {
            self.warn(
                "the service can't run programs as their `user` yet. Run `sudo kube-vip install`",
            );
        }
    }

    /// Call this before any thread is started, because it may fork.
    fn run_health_checks(&mut self, config: &Config) -> Result<(), OsError> {
        if config.witness {
            return Ok(());
        }

        if config.asks_systemd() {
            let launcher = ProgramLauncher::start(None, LauncherRights::DaemonOnly)
                .map_err(|e| OsError::new("start the process that runs checks", e))?;
            launcher.install_global();
        }
        for problem in balancer::health::probe_vips_once(config) {
            self.warn(&problem);
        }
        Ok(())
    }

    fn check_vip_conflicts(&mut self, config: &Config) {
        for vip in &config.vips {
            let interface = preflight::expected_interface(vip);
            if let Some(conflict) = describe_conflict(&interface, vip.address, Some(config)) {
                self.warn(&conflict);
            }
        }
    }

    fn check_balancer_ports(&mut self, config: &Config) {
        let status = socket::query_node_status(&config.control_socket);
        let running = status.map(|status| status.machine.balancers).unwrap_or_default();
        for wanted in &config.balancers {
            if let Some(problem) = find_port_problem(wanted, config, &running) {
                self.warn(&problem);
            }
        }
    }

    fn check_firewalld(&mut self, config: &Config) {
        let has_spread = config.vips.iter().any(|vip| !vip.spread.is_empty());
        if has_spread && Path::new(FIREWALLD_DIRECTORY).exists() {
            self.warn(
                "firewalld lets the ports in `spread` pass for everybody who reaches the VIP, whatever its zones say, because it accepts all that NAT has redirected. Only name ports that may be open",
            );
        }
    }

    fn note_missing_redirects(&self, config: &Config) {
        if let Some(ports) = find_missing_redirects(config) {
            eprintln!(
                "{}: note: the DNS server of this machine needs `redirect: [{ports}]` to answer at the VIP. With firewalld, that opens the port",
                self.file.display()
            );
        }
    }

    /// Connects to the other nodes, and warns about each one that doesn't accept `secrets`.
    fn compare_secrets(&mut self, config: &Config, secrets: &[ClusterSecret]) {
        let others: Vec<SocketAddr> = config.remotes.iter().map(|node| node.address).collect();
        for (index, reason) in joining::find_secret_mismatches(&others, secrets) {
            self.warn(&format!("{}: {reason}", config.remotes[index].id));
        }
    }
}

/// Returns the ports that this machine's DNS server needs in `redirect`, for the first VIP that lacks any.
fn find_missing_redirects(config: &Config) -> Option<String> {
    if !config.can_hold() {
        return None;
    }

    for vip in &config.vips {
        let mut ports = preflight::dns_server_redirects(vip.address);
        ports.retain(|port| !vip.redirect.contains(port) && !vip.spread.contains(port));
        ports.retain(|port| config.balancers.iter().all(|balancer| balancer.port != port.port));
        if !ports.is_empty() {
            return Some(join_all(ports));
        }
    }
    None
}
