//! `check`: finds all problems of a configuration, without changing anything.

use super::args::{CheckArgs, default_config_path};
use super::{Failure, ProgramExit, allow, print, print_problems, print_result, setup};
use kube_vip_balancer as balancer;
use kube_vip_cluster::peers::joining;
use kube_vip_config::preflight;
use kube_vip_config::{
    self as config, Config, ConfigError, ConfigOverrides, LastConfig, ResolvedConfig,
};
use kube_vip_keeper_client::{check_router, check_spread, describe_conflict};
use kube_vip_node::{self as node, UnitFacts};
use kube_vip_sys::{capabilities, host};
use std::cell::Cell;
use std::net::{IpAddr, SocketAddr};

/// Checks the file, and with `--here` also whether this machine can run it.
pub fn run(args: &CheckArgs) -> ProgramExit {
    if args.router {
        return print_result(check_routers(args));
    }
    if let (true, Err(reason)) = (args.here, preflight::check_file_owner(&args.config)) {
        return super::print_untrusted(&reason);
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
        Ok(None) => ProgramExit::BadConfig,
        Ok(Some(summary)) => print(&format!("{}: {summary}", args.config.display())),
    }
}

/// Tests the routers in the networks of the configured addresses. A machine that isn't set up yet
/// tests its default router.
fn check_routers(args: &CheckArgs) -> Result<String, Failure> {
    let has_file = args.config.exists() || args.config != default_config_path();
    let config = has_file.then(|| super::load_config(&args.config));
    let config = config.transpose()?.map(|resolved| resolved.config);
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
    let lease = config.map_or(config::LeaseTiming::LAN.lease, |config| config.timing.lease);
    let (mut lines, mut can_vote) = (Vec::new(), true);
    for (own, named) in places {
        let (line, is_good) = check_router(own, named, lease)
            .map_err(|e| format!("can't test the router near {own}: {e}. It needs sudo, Ethernet or Wi-Fi, and a free address"))?;
        lines.push(format!("kube-vip {}: {line}", env!("CARGO_PKG_VERSION")));
        can_vote &= is_good;
    }
    if can_vote { Ok(lines.join("\n")) } else { Err(lines.join("\n").into()) }
}

/// Returns a summary, or `None` after it has printed why systemd wouldn't do its part.
fn check_config(args: &CheckArgs) -> Result<Option<String>, ConfigError> {
    let has_warned = Cell::new(false);
    let print_warning = |text: &str| {
        has_warned.set(true);
        eprintln!("{}: warning: {text}", args.config.display());
    };
    let checked = config::check_file(&args.config, &ConfigOverrides::default())?;
    checked.warnings.iter().chain(&checked.hints).for_each(|line| eprintln!("{line}"));
    if !args.here {
        return Ok(Some(format!("no problems. {}", checked.summarize())));
    }
    let mut resolved = checked.resolve_here()?;
    let is_service = args.config == default_config_path() && setup::has_systemd_unit();
    if is_service && !allow::may_start_as_root() {
        if !resolved.config.programs_with_user().is_empty() {
            print_warning(
                "the systemd unit can't run programs as their `user`. Run `sudo kube-vip allow`",
            );
        } else if capabilities::can_change_user() {
            // Root only types this command. systemd starts the node as this user.
            resolved.config.user.get_or_insert(allow::SERVICE_USER.to_owned());
        }
    }
    if !resolved.config.witness {
        let problems = balancer::health::probe_services_once(&resolved.config);
        problems.iter().for_each(|problem| print_warning(problem));
    }
    preflight::find_unknown_backends(&resolved.config).iter().for_each(|text| print_warning(text));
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

/// Asks systemd about the units, as the user that the daemon will be. Returns the problems.
fn check_units(config: &Config, print_warning: &dyn Fn(&str)) -> Vec<String> {
    const HERE: &str = "this machine";
    let user = config.user.as_deref();
    let mut problems = Vec::new();
    for unit in config.units() {
        let login = user.filter(|_| capabilities::can_change_user());
        match node::inspect_unit(unit, login.and_then(|user| capabilities::find_login(user).ok())) {
            Err(why) => problems.push(format!("runs: {}", why.explain(HERE))),
            Ok(UnitFacts { enabled, forbidden_part, .. }) => {
                forbidden_part.iter().for_each(|why| print_warning(&why.explain(HERE)));
                for name in enabled {
                    print_warning(&format!(
                        "{name} starts whenever this machine boots, also without the address, so it would run twice. Run `sudo systemctl disable {name}`"
                    ));
                }
            }
        }
    }
    problems
}
