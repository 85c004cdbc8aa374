//! `manager`, the command of the Go program's Pods.

use super::Treatment::Missing;
use super::{FALSE_WORDS, Surroundings, parse_flags, settings, translate};
use crate::cli::args::format_flag;
use crate::cli::files::ADMIN_KUBECONFIG;
use crate::cli::{Failure, usage_error};
use kube_vip_common::os_error::OsError;
use kube_vip_common::secret::SECRET_ENV_VAR;
use kube_vip_kubernetes::api::pod_namespace;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;

/// The Go program has more variables that begin like this.
const VARIABLE_PREFIXES: [&str; 9] =
    ["vip_", "bgp_", "lb_", "cp_", "svc_", "control_plane_", "enable", "zebra_", "mpbgp_"];

/// `manager`: starts a node with the settings of the Go program. As there, Leases choose all holders.
///
/// The process replaces itself by `kube-vip start`, so the rest of the program doesn't know about
/// these settings, and a list of processes shows what they mean.
pub(crate) fn run(args: &[String]) -> Result<(), Failure> {
    let (mut values, other_args) = parse_flags(args);
    let variables = settings().map(|(variable, ..)| variable);
    let from_environment = variables.filter_map(|name| Some((name, std::env::var(name).ok()?)));
    values.extend(from_environment.filter(|(_, value)| !value.is_empty()));

    let namespace = pod_namespace();
    let surroundings = Surroundings { pod_namespace: namespace.as_deref(), is_switching: true };
    let mut flags = translate(&values, surroundings).map_err(usage_error)?;

    // Without such a file, the Go program uses its service account, too.
    let kubeconfig = values.get("k8s_config_file").map(String::as_str);
    let kubeconfigs = kubeconfig.into_iter().chain([ADMIN_KUBECONFIG]);
    let kubeconfig = kubeconfigs.map(Path::new).find(|file| file.exists());
    if let Some(file) = kubeconfig {
        flags.push(format!("--kubeconfig={}", file.display()));
    }
    flags.push(format_flag("election", "lease"));
    flags.extend(other_args);
    for (variable, _, treatment, text) in settings() {
        let value = values.get(variable).filter(|value| !FALSE_WORDS.contains(&value.as_str()));
        if let Some(value) = value.filter(|_| treatment == Missing) {
            eprintln!("kube-vip: {variable}={value} has no effect: {text}");
        }
    }
    for name in std::env::vars_os().filter_map(|(name, _)| name.into_string().ok()) {
        let is_known = settings().any(|(variable, ..)| variable == name)
            || name == SECRET_ENV_VAR
            || crate::cli::compat::SETTINGS.iter().any(|(variable, ..)| *variable == name);
        if !is_known && VARIABLE_PREFIXES.iter().any(|prefix| name.starts_with(prefix)) {
            eprintln!("kube-vip: {name} has no effect: this program has nothing like it");
        }
    }
    eprintln!(
        "kube-vip: these settings of the Go program mean: kube-vip start {}",
        flags.join(" ")
    );
    let mut command = Command::new("/proc/self/exe");
    command.arg0("kube-vip").arg("start").args(flags);
    for (variable, ..) in settings() {
        command.env_remove(variable);
    }
    command.envs(values.get("vip_nodename").map(|name| ("NODE_NAME", name)));
    Err(OsError::new("start itself", command.exec()).into())
}
