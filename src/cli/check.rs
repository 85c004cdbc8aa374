//! `check`: finds all problems of a configuration, without changing anything.

use super::args::{CheckArgs, default_config_path};
use super::{Outcome, ProgramExit, install, print};
use kube_vip_balancer as balancer;
use kube_vip_cluster::peers::joining;
use kube_vip_common::text::join_all;
use kube_vip_config::{
    self as config, Config, ConfigError, ConfigOverrides, ResolvedConfig, preflight,
};
use kube_vip_keeper_client::describe_conflict;
use kube_vip_node::{self as node, UnitFacts};
use kube_vip_sys::capabilities;
use std::cell::Cell;
use std::net::{IpAddr, SocketAddr};
use std::path::Path;

/// Exists if firewalld has run since the machine was started.
pub(super) const FIREWALLD_DIRECTORY: &str = "/run/firewalld";

/// Checks the file, and with `--here` also whether this machine can run it.
pub(crate) fn run(args: &CheckArgs) -> Outcome {
    if args.here {
        preflight::check_file_owner(&args.config)?;
    }

    let Some(summary) = check_config(args)? else { return Ok(ProgramExit::BadConfig) };
    Ok(print(&format!("{}: {summary}", args.config.display())))
}

/// Returns a summary, or `None` after it has printed why systemd wouldn't do its part.
fn check_config(args: &CheckArgs) -> Result<Option<String>, ConfigError> {
    let has_warned = Cell::new(false);
    let print_warning = |text: &str| {
        has_warned.set(true);
        eprintln!("{}: warning: {text}", args.config.display());
    };
    let checked = config::check_file(&args.config, &ConfigOverrides::default())?;
    checked.warnings.iter().for_each(|line| eprintln!("{line}"));
    if !args.here {
        return Ok(Some(format!("no problems. {}", checked.summarize())));
    }
    let mut resolved = checked.resolve_here()?;
    let is_service = args.config == default_config_path() && install::has_service();
    if is_service {
        install::assume_service_user(&mut resolved.config).unwrap_or_else(print_warning);
    }
    if !resolved.config.witness {
        let problems = balancer::health::probe_services_once(&resolved.config);
        problems.iter().for_each(|problem| print_warning(problem));
    }
    let nodes: Vec<IpAddr> = resolved.config.remotes.iter().map(|node| node.address.ip()).collect();
    let conflicts = resolved
        .config
        .vips
        .iter()
        .filter_map(|vip| describe_conflict(&vip.interface, vip.address, &nodes));
    conflicts.for_each(|conflict| print_warning(&conflict));
    let ResolvedConfig { config, warnings, .. } = preflight::check_machine(resolved, None)?;
    warnings.iter().skip(checked.warnings.len()).for_each(|warning| eprintln!("{warning}"));
    let is_spread = config.vips.iter().any(|vip| !vip.spread.ports.is_empty());
    if is_spread && Path::new(FIREWALLD_DIRECTORY).exists() {
        print_warning(
            "firewalld lets the ports in `spread` pass for everybody who reaches the VIP, whatever its zones say, because it accepts all that NAT has redirected. Only name ports that may be open",
        );
    }
    if let Some(ports) = find_missing_redirects(&config) {
        eprintln!(
            "{}: note: the DNS server of this machine needs `redirect: [{ports}]` to answer at the VIP. With firewalld, that opens the port",
            args.config.display()
        );
    }
    let others: Vec<SocketAddr> = config.remotes.iter().map(|node| node.address).collect();
    for (n, reason) in joining::find_secret_mismatches(&others, &config.secrets) {
        print_warning(&format!("{}: {reason}", config.remotes[n].id));
    }
    let problems = check_units(&config, &print_warning);
    problems.iter().for_each(|problem| eprintln!("{}: {problem}", args.config.display()));
    let (contents, id) = (checked.summarize(), &config.local.id);
    let summary = if has_warned.get() || warnings.len() > checked.warnings.len() {
        format!("{contents}; this machine is {id} and can start, but see the warnings above")
    } else {
        format!("no problems. {contents}; this machine is {id} and ready")
    };
    Ok(problems.is_empty().then_some(summary))
}

fn find_missing_redirects(config: &Config) -> Option<String> {
    config.vips.iter().filter(|_| config.can_hold()).find_map(|vip| {
        let mut ports = preflight::dns_server_redirects(vip.address);
        ports.retain(|port| !vip.redirect.contains(port) && !vip.spread.ports.contains(port));
        ports.retain(|port| config.balancers.iter().all(|it| it.port != port.port));
        (!ports.is_empty()).then(|| join_all(ports))
    })
}

/// Asks systemd about the units, as the user that the daemon will be. Returns the problems.
fn check_units(config: &Config, print_warning: &dyn Fn(&str)) -> Vec<String> {
    const HERE: &str = "this machine";
    let user = config.user.as_deref();
    let mut problems = Vec::new();
    for unit in config.units() {
        let login = user.filter(|_| capabilities::can_change_user());
        match node::inspect_unit(unit, login.and_then(|user| capabilities::find_login(user).ok())) {
            Err(why) => problems.push(format!("systemdUnit: {}", why.explain(HERE))),
            Ok(UnitFacts { enabled, forbidden_part, .. }) => {
                forbidden_part.iter().for_each(|why| print_warning(&why.explain(HERE)));
                for name in enabled {
                    print_warning(&format!(
                        "{name} starts whenever this machine boots, also without the VIP, so it would run twice. Run `sudo systemctl disable {name}`"
                    ));
                }
            }
        }
    }
    problems
}
