//! `check`: finds all problems of a configuration, without changing anything.

use super::args::{CheckArgs, default_config_path};
use super::{ProgramExit, print, print_problems, print_result};
use kube_vip_balancer as balancer;
use kube_vip_cluster::peers::joining;
use kube_vip_config::preflight;
use kube_vip_config::{self as config, ConfigError, ConfigOverrides, LastConfig, ResolvedConfig};
use kube_vip_keeper_client::{check_router, check_spread, describe_conflict};
use kube_vip_sys::host;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

/// The lease of `timing: lan`, for a test without a configuration.
const DEFAULT_LEASE: Duration = Duration::from_millis(250);

/// Checks the file, and with `--here` also whether this machine can run it.
pub fn run(args: &CheckArgs) -> ProgramExit {
    if args.router {
        return print_result(check_routers(args));
    }
    match check_config(args) {
        Err(problems) => {
            let exit = print_problems(&problems);
            if LastConfig::find(&args.config).is_some() {
                eprintln!(
                    "Until you correct that, this node continues with the last configuration that worked, even after a restart."
                );
            }
            exit
        }
        Ok(summary) => print(&format!("{}: no problems. {summary}", args.config.display())),
    }
}

/// Tests the routers in the networks of the configured addresses. A machine that isn't set up yet
/// tests its default router.
fn check_routers(args: &CheckArgs) -> Result<String, String> {
    let has_file = args.config.exists() || args.config != default_config_path();
    let config = has_file.then(|| super::load_config(&args.config));
    let config = config.transpose().map_err(|e| e.to_string())?.map(|resolved| resolved.config);
    let mut places = Vec::new();
    for vip in config.iter().flat_map(|config| &config.vips) {
        let place =
            host::own_addresses_near(vip.address).first().map(|own| (*own, vip.router.named()));
        places.extend(place.filter(|place| !places.contains(place)));
    }
    if places.is_empty() {
        places.push((
            host::default_route_address().ok_or("this machine has no default router")?,
            None,
        ));
    }
    let lease = config.map_or(DEFAULT_LEASE, |config| config.timing.lease);
    let (mut lines, mut can_vote) = (Vec::new(), true);
    for (own, named) in places {
        let (line, is_good) = check_router(own, named, lease)
            .map_err(|e| format!("can't test the router near {own}: {e}. It needs sudo, Ethernet or Wi-Fi, and a free address"))?;
        lines.push(format!("kube-vip {}: {line}", env!("CARGO_PKG_VERSION")));
        can_vote &= is_good;
    }
    if can_vote { Ok(lines.join("\n")) } else { Err(lines.join("\n")) }
}

fn check_config(args: &CheckArgs) -> Result<String, ConfigError> {
    let print_warning = |text: &str| eprintln!("{}: warning: {text}", args.config.display());
    let checked = config::check_file(&args.config, &ConfigOverrides::default())?;
    checked.warnings.iter().for_each(|warning| eprintln!("{warning}"));
    if !args.here {
        return Ok(checked.summarize());
    }
    let resolved = checked.resolve_here()?;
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
    let servers = config.remotes.iter().filter(|node| !node.witness);
    let servers: Vec<IpAddr> = servers.map(|node| node.address.ip()).collect();
    for place in super::start::interface_addresses(&config) {
        if config.can_hold() && !place.spread.ports.is_empty() {
            let warnings = check_spread(&place, config.local.address.ip(), &servers);
            warnings.iter().for_each(|warning| print_warning(warning));
        }
    }
    if config.can_hold() {
        for advice in preflight::advise_on_listeners(&config) {
            eprintln!("{}: note: {advice}", args.config.display());
        }
    }
    let others: Vec<SocketAddr> = config.remotes.iter().map(|node| node.address).collect();
    for (n, reason) in joining::find_secret_mismatches(&others, &config.secrets) {
        print_warning(&format!("{}: {reason}", config.remotes[n].id));
    }
    Ok(format!("{}; this machine is {} and ready", checked.summarize(), config.local.id))
}
