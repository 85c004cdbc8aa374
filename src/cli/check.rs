//! `check`: finds all problems of a configuration, without changing anything.

use super::args::{CheckArgs, default_config_path};
use super::{Outcome, install, print};
use kube_vip_balancer as balancer;
use kube_vip_cluster::peers::joining;
use kube_vip_common::text::join_all;
use kube_vip_config::{self as config, Config, ConfigError};
use kube_vip_preflight::{self as preflight, Runnable, describe_conflict};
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

    let summary = check_config(args)?;
    Ok(print(&format!("{}: {summary}", args.config.display())))
}

/// Prints the warnings, and returns a summary.
fn check_config(args: &CheckArgs) -> Result<String, ConfigError> {
    let has_warned = Cell::new(false);
    let print_warning = |text: &str| {
        has_warned.set(true);
        eprintln!("{}: warning: {text}", args.config.display());
    };
    let checked = config::check_file(&args.config, &preflight::environment())?;
    checked.warnings.iter().for_each(|line| eprintln!("{line}"));
    if !args.here {
        return Ok(format!("no problems. {}", checked.summarize()));
    }
    let mut resolved = preflight::resolve_here(&checked)?;
    let is_service = args.config == default_config_path() && install::has_service();
    if is_service {
        install::assume_service_user(&mut resolved.config);
        if install::lacks_permission(&resolved.config) {
            print_warning(
                "the service can't run programs as their `user` yet. Run `sudo kube-vip install`",
            );
        }
    }
    if !resolved.config.witness {
        let problems = balancer::health::probe_services_once(&resolved.config);
        problems.iter().for_each(|problem| print_warning(problem));
    }
    let nodes: Vec<IpAddr> = resolved.config.remotes.iter().map(|node| node.address.ip()).collect();
    for vip in &resolved.config.vips {
        let interface = preflight::expected_interface(&resolved.config, vip);
        if let Some(conflict) = describe_conflict(&interface, vip.address, &nodes) {
            print_warning(&conflict);
        }
    }
    let Runnable { config, secrets, warnings } = preflight::check_machine(resolved, None)?;
    warnings.iter().skip(checked.warnings.len()).for_each(|warning| eprintln!("{warning}"));
    let is_spread = config.vips.iter().any(|vip| !vip.spread.is_empty());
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
    for (n, reason) in joining::find_secret_mismatches(&others, &secrets) {
        print_warning(&format!("{}: {reason}", config.remotes[n].id));
    }
    let (contents, id) = (checked.summarize(), &config.local.id);
    let summary = if has_warned.get() || warnings.len() > checked.warnings.len() {
        format!("{contents}; this machine is {id} and can start, but see the warnings above")
    } else {
        format!("no problems. {contents}; this machine is {id} and ready")
    };
    Ok(summary)
}

fn find_missing_redirects(config: &Config) -> Option<String> {
    config.vips.iter().filter(|_| config.can_hold()).find_map(|vip| {
        let mut ports = preflight::dns_server_redirects(vip.address);
        ports.retain(|port| !vip.redirect.contains(port) && !vip.spread.contains(port));
        ports.retain(|port| config.balancers.iter().all(|it| it.port != port.port));
        (!ports.is_empty()).then(|| join_all(ports))
    })
}
