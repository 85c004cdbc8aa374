//! `start` runs this node; `cleanup` removes what an earlier run left behind.
//!
//! This process becomes the keeper, and its child the daemon. Everything that needs privileges is
//! opened before the fork. Then each process drops the privileges it doesn't need.

use super::args::DEFAULT_CONFIG_PATH;
use super::{
    CleanupArgs, ProgramExit, StartArgs, load_config, logger, print, print_failure, print_problems,
    print_usage_error,
};
use kube_vip_common::exit_notice::ExitSecret;
use kube_vip_common::text::join_all;
use kube_vip_config::preflight::{self, FileWriter};
use kube_vip_config::{
    self as config, Config, ConfigError, ConfigOverrides, HolderChoice, LastConfig, ResolvedConfig,
    VipConfig,
};
use kube_vip_keeper::{
    self as keeper, DaemonProcess, FenceCleanup, InterfaceAddress, Keeper, KeeperConfig,
    KeeperConfigReader, KeeperLink, KeeperLinkEnd, KeeperOpenErrorKind, ReloadedKeeperConfig,
};
use kube_vip_node::{self as node, DaemonParts};
use kube_vip_status::control_socket;
use kube_vip_status::explanation::describe_last_config;
use kube_vip_sys::process::{CONTROL_SIGNALS, ForkSide, SignalReader};
use kube_vip_sys::programs::ProgramLauncher;
use kube_vip_sys::service_manager::ServiceManager;
use kube_vip_sys::writers::find_open_place;
use kube_vip_sys::{capabilities, process};
use log::{error, info};
use nix::unistd::Pid;
use std::path::{Path, PathBuf};

pub fn run(args: &StartArgs) -> ProgramExit {
    let threads = process::count_threads();
    let overrides = args.overrides();
    let uses_default = args.config.as_os_str().is_empty() && overrides.values.is_empty();
    let file = if uses_default { Path::new(DEFAULT_CONFIG_PATH) } else { args.config.as_path() };
    if uses_default && !file.exists() && LastConfig::find(file).is_none() {
        return print_usage_error(&format!(
            "{DEFAULT_CONFIG_PATH} doesn't exist. Choose a configuration with `kube-vip start -c config.yaml`; `kube-vip sample config > config.yaml` creates one"
        ));
    }
    if let Err(reason) = become_writer(file, &overrides) {
        eprintln!("kube-vip: {reason}");
        return ProgramExit::BadConfig;
    }
    let resolved = config::load(file, &overrides);
    if let Ok(ResolvedConfig { config, .. }) = &resolved
        && let Err(reason) = control_socket::check_not_running(&config.control_socket)
    {
        return print_failure(&reason);
    }
    if kube_vip_kubernetes::ENABLED
        && let Ok(ResolvedConfig { config, .. }) = &resolved
    {
        match kube_vip_kubernetes::nodes::discard_foreign_state(&config.state_dir) {
            Ok(false) => {}
            Ok(true) => {
                eprintln!("kube-vip: deleted the votes of an earlier Kubernetes cluster");
                return run(args);
            }
            Err(reason) => return print_failure(&reason),
        }
    }
    let usable = resolved
        .and_then(|resolved| preflight::check_machine(resolved, None))
        .or_else(|problems| find_last_config(file, &overrides, &problems).ok_or(problems));
    let ResolvedConfig { config, warnings, .. } = match usable {
        Ok(resolved) => resolved,
        Err(problems) => return print_problems(&problems),
    };
    logger::start(args.log_filter());
    log_summary(&config);
    if let Some(problem) = &config.file_problem {
        error!("{}", describe_last_config(problem));
    }
    for warning in warnings {
        log::warn!("{warning}");
    }
    let manager = ServiceManager::take_from_environment().unwrap_or_else(|reason| {
        log::warn!("{reason}");
        None
    });
    let result = threads
        .map_err(failed_to("count this process's threads"))
        .and_then(|threads| start_processes(config, threads, manager));
    result.unwrap_or_else(|(exit, reason)| {
        error!("{reason}");
        exit
    })
}

/// If this is root and another user can change the file, becomes that user.
fn become_writer(file: &Path, overrides: &ConfigOverrides) -> Result<(), String> {
    let Some(writer) = FileWriter::find(file).map_err(|e| e.to_string())? else { return Ok(()) };
    eprintln!("kube-vip: {}", writer.explain());
    let config = config::load(file, overrides).ok().map(|resolved| resolved.config);
    // The directories of a node that runs stay as they are.
    let is_running = |config: &Config| control_socket::check_not_running(&config.control_socket);
    config.as_ref().map_or(Ok(()), is_running).map_err(|e| e.to_string())?;
    writer.make_directories(config.as_ref());
    writer.take_role().map_err(|e| e.to_string())
}

/// Returns the last configuration that worked, if this machine can still run it.
fn find_last_config(
    file: &Path,
    overrides: &ConfigOverrides,
    problems: &ConfigError,
) -> Option<ResolvedConfig> {
    let last = LastConfig::find(file).filter(LastConfig::is_trusted)?;
    let last = last.resolve(overrides, &problems.to_string())?;
    control_socket::check_not_running(&last.config.control_socket).ok()?;
    preflight::check_machine(last, None).ok()
}

type StartFailure = (ProgramExit, String);

fn failed_to(what: &str) -> impl FnOnce(std::io::Error) -> StartFailure + '_ {
    move |e| (ProgramExit::Failed, format!("can't {what}: {e}"))
}

/// Logs the most important settings in one line.
fn log_summary(config: &Config) {
    let peers: Vec<String> =
        config.remotes.iter().map(|node| format!("{} ({})", node.id, node.address)).collect();
    let peers = match config.holder_choice {
        HolderChoice::SingleNode => "single node".to_string(),
        HolderChoice::Lease => "holder chosen by a Kubernetes Lease".to_string(),
        HolderChoice::FoundNodes(_) if peers.is_empty() => "other nodes not found yet".to_string(),
        HolderChoice::FoundNodes(_) | HolderChoice::ListedNodes => {
            format!("other nodes {}", peers.join(", "))
        }
    };
    let vips: Vec<String> = config
        .vips
        .iter()
        .map(|vip| match &vip.interface[..] {
            "" => format!("address {}", vip.address),
            interface => format!("address {} on {interface}", vip.address),
        })
        .chain(config.services.as_ref().map(|_| "addresses of Services".to_owned()))
        .collect();
    let timing = config.timing;
    info!(
        "starting kube-vip {} on {}: {}{}, {peers}, heartbeat {} ms, lease {} ms, {} load balancer(s)",
        env!("CARGO_PKG_VERSION"),
        config.local.id,
        vips.join(", "),
        match (config.disable_vip, config.witness) {
            (true, _) => " (never on this node: --disableVIP)",
            (false, true) => " (never on this node: it is a witness)",
            (false, false) => "",
        },
        timing.heartbeat.as_millis(),
        timing.lease.as_millis(),
        config.balancers.len()
    );
}

fn start_processes(
    config: Config,
    threads: usize,
    manager: Option<ServiceManager>,
) -> Result<ProgramExit, StartFailure> {
    let (uid, gid) = capabilities::find_user_ids(config.user.as_deref())
        .map_err(|e| (ProgramExit::BadConfig, e.to_string()))?;
    preflight::make_directories(&config, uid, gid);
    let secret = ExitSecret::random().map_err(failed_to("read random numbers"))?;
    if !config.can_hold() {
        return run_daemon(config, None, &secret, manager);
    }
    let (file, overrides) = (config.file.clone(), config.overrides.clone());
    let read_config = move || {
        let config = config::load(&file, &overrides).map(|resolved| resolved.config);

        let config = config.map(|mut config| {
            config.vips.extend(node::allowed_service_vips(&config));
            config
        });
        let to_keeper_config = |config: Config| ReloadedKeeperConfig {
            addresses: interface_addresses(&config),
            peers: config.remotes.iter().map(|node| node.address).collect(),
            max_hold: node::max_hold_time(&config),
        };
        config.map(to_keeper_config).map_err(|problems| problems.to_string())
    };
    let mut keeper = Keeper::open(&keeper_spec(&config, &secret))
        .map_err(|e| (exit_for_error(e.kind), e.to_string()))?;
    let launcher = start_launcher(&config)?;
    let (keeper_end, daemon_end) =
        keeper::link::create_link().map_err(failed_to("create a socket pair"))?;
    keeper.set_config_reader(KeeperConfigReader::new(read_config));
    match process::fork(threads).map_err(failed_to("start the daemon process"))? {
        ForkSide::Child => {
            // The keeper's open files mark the address as used on this machine. They must not stay
            // open in the daemon.
            drop((keeper, keeper_end));
            launcher.into_iter().for_each(ProgramLauncher::install_global);
            run_daemon(config, Some(daemon_end), &secret, manager)
        }
        ForkSide::Parent(pid) => {
            drop((daemon_end, manager, launcher));
            Ok(run_keeper(keeper, keeper_end, pid, config.user.is_some()))
        }
    }
}

/// Starts the process that runs programs as their own `user`, if the configuration has any.
fn start_launcher(config: &Config) -> Result<Option<ProgramLauncher>, StartFailure> {
    let (file, overrides) = (config.file.clone(), config.overrides.clone());
    let read_programs = move || {
        if find_open_place(&file, None).is_some() {
            return None;
        }
        let mut programs = config::load(&file, &overrides).ok()?.config.programs_with_user();
        programs.retain(|(user, command)| {
            preflight::find_replaceable_program(&command[0], user).is_none()
        });
        Some(programs)
    };
    let launcher =
        (!config.programs_with_user().is_empty()).then(|| ProgramLauncher::start(read_programs));
    launcher.transpose().map_err(failed_to("start the process that runs programs as their `user`"))
}

fn run_keeper(keeper: Keeper, link: KeeperLinkEnd, pid: Pid, other_user: bool) -> ProgramExit {
    let exit = keeper.run(link, Some(DaemonProcess { pid, other_user }));
    if let Some(signal) =
        exit.daemon_exit_code.and_then(|code| code.checked_sub(128)).filter(|signal| *signal > 0)
    {
        let result = if exit.addresses_removed {
            "Its addresses were removed"
        } else {
            "Its addresses could not be removed"
        };
        error!("the daemon was killed by signal {signal}. {result}. Stopping");
    }
    if let Some(e) = &exit.error {
        error!("the keeper failed: {e}");
    }
    if !exit.addresses_removed {
        error!(
            "the addresses could not be removed. The kernel removes them when their lifetime ends"
        );
    }
    ProgramExit::from_code(exit.exit_code())
}

fn run_daemon(
    config: Config,
    link: Option<KeeperLinkEnd>,
    secret: &ExitSecret,
    manager: Option<ServiceManager>,
) -> Result<ProgramExit, StartFailure> {
    let signals = SignalReader::open(&CONTROL_SIGNALS).map_err(failed_to("open a signalfd"))?;
    raise_priority();
    capabilities::drop_privileges(config.user.as_deref())
        .map_err(|e| (ProgramExit::MissingPrivilege, e.to_string()))?;
    let link =
        link.map(KeeperLink::new).transpose().map_err(failed_to("use the socket to the keeper"))?;
    Ok(
        if node::run_daemon(
            config,
            DaemonParts { keeper_link: link, signals, run: secret.run(), service_manager: manager },
        ) {
            ProgramExit::Success
        } else {
            ProgramExit::Failed
        },
    )
}

/// Gives the daemon a higher priority than other processes, and keeps its memory from being swapped
/// out, as far as this machine allows it.
fn raise_priority() {
    let scheduled = process::set_realtime_priority(process::priority::DAEMON_PRIORITY)
        .map_err(|e| format!("can't use real-time scheduling ({e})"));
    let locked = process::lock_growing_memory().map_err(|e| format!("can't lock memory ({e})"));
    let failures: Vec<String> = [scheduled, locked].into_iter().filter_map(Result::err).collect();
    if !failures.is_empty() {
        info!(
            "{}: the daemon may react late if this machine is busy. To allow it, add CAP_SYS_NICE and CAP_SYS_RESOURCE, or raise the limits",
            failures.join(", ")
        );
    }
}

/// Returns the file in which the keeper records its addresses. It is beside the control socket,
/// because like the addresses it must not survive a reboot.
pub fn state_file(config: &Config) -> PathBuf {
    config.control_socket.with_extension("vip")
}

fn keeper_spec(config: &Config, secret: &ExitSecret) -> KeeperConfig {
    KeeperConfig {
        addresses: interface_addresses(config),
        max_hold: node::max_hold_time(config),
        state_file: state_file(config),
        exit_notice: node::exit_notice_settings(config, secret),
        has_services: config.services.is_some(),

        old_services: node::saved_service_vips(config).iter().map(interface_address).collect(),
    }
}

/// Returns the addresses that this node may have, and their interfaces.
pub fn interface_addresses(config: &Config) -> Vec<InterfaceAddress> {
    config.vips.iter().map(interface_address).collect()
}

fn interface_address(vip: &VipConfig) -> InterfaceAddress {
    let (interface, spread) = (vip.interface.clone(), vip.spread.clone());
    InterfaceAddress { address: vip.address, interface, spread, redirect: vip.redirect.clone() }
}

/// Returns the exit code for an error of the keeper.
pub fn exit_for_error(kind: KeeperOpenErrorKind) -> ProgramExit {
    match kind {
        KeeperOpenErrorKind::Privileges => ProgramExit::MissingPrivilege,
        KeeperOpenErrorKind::Interface => ProgramExit::BadConfig,
        KeeperOpenErrorKind::OtherKeeper | KeeperOpenErrorKind::Other => ProgramExit::Failed,
    }
}

/// `cleanup`: removes shared addresses that an earlier run left on this machine, with their firewall
/// rules, and kills their units.
pub fn clean_up(args: &CleanupArgs) -> ProgramExit {
    if let Err(reason) = preflight::act_as_writer(&args.config) {
        return print_failure(&reason);
    }
    // If the file is invalid, the last configuration that worked names the units.
    let last = || {
        LastConfig::find(&args.config).filter(|last| preflight::act_as_writer(&last.path).is_ok())
    };
    let resolved = load_config(&args.config).or_else(|problems| {
        last().and_then(|last| last.resolve(&ConfigOverrides::default(), "")).ok_or(problems)
    });
    let config = match resolved {
        Ok(resolved) => resolved.config,
        Err(problems) => return print_problems(&problems),
    };
    // systemd sets this variable after it has stopped the program. The clients stay connected.
    let keeps_spread = std::env::var_os("SERVICE_RESULT").is_some();
    let removed =
        keeper::remove_leftovers(&interface_addresses(&config), &state_file(&config), keeps_spread);

    let units = match &removed {
        Err(e) if e.kind == KeeperOpenErrorKind::OtherKeeper => Vec::new(),
        _ => node::kill_units(&config),
    };
    let report = match removed {
        Ok(report) => report,
        Err(e) => {
            eprintln!("kube-vip: {e}");
            return exit_for_error(e.kind);
        }
    };
    let mut lines: Vec<String> =
        report.removed.iter().map(|address| format!("removed {address}")).collect();
    lines.extend(
        report
            .foreign
            .iter()
            .map(|address| format!("kept {address}: it was not added by kube-vip")),
    );
    match &report.fence {
        FenceCleanup::Absent => {}
        FenceCleanup::Removed(tables) => {
            lines.extend(tables.iter().map(|table| format!("removed the nf_tables table {table}")));
        }
        FenceCleanup::Unknown(errno) => lines.push(format!(
            "can't check for leftover nf_tables tables: {}. Try it with sudo",
            std::io::Error::from_raw_os_error(*errno)
        )),
    }
    lines.extend(units);
    if lines.is_empty() {
        let vips = join_all(config.vips.iter().map(|vip| vip.address));
        lines.push(format!("nothing to do: {vips} isn't on this machine"));
    }
    print(&lines.join("\n"))
}
