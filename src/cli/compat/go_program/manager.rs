//! `manager`, the command of the Go program's Pods.

use super::Treatment::Missing;
use super::{DEFAULT_VALUES, parse_flags, settings, translate};
use crate::cli::args::format_flag;
use crate::cli::files::ADMIN_KUBECONFIG;
use crate::cli::{Failure, usage_error};
use kube_vip_common::os_error::OsError;
use kube_vip_common::secret::SECRET_ENV_VAR;
use kube_vip_kubernetes::api::{
    ApiAccessSource, ApiClient, ApiRequest, ApiResponse, pod_namespace,
};
use kube_vip_kubernetes::nodes::{GoProgramLeases, LEASE_NAMES};
use kube_vip_sys::runtime;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

const LEASE_API: &str = "/apis/coordination.k8s.io/v1";
/// How long to wait for an API server, and then before the next attempt.
const API_TIMEOUT: Duration = Duration::from_secs(2);
/// With these variables, the Go program has other Leases than the two that this program respects.
/// The first two replace [`LEASE_NAMES`].
const LEASE_VARIABLES: [&str; 4] =
    ["vip_leasename", "svc_leasename", "cp_namespace", "svc_election"];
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
    let lease_settings = LEASE_VARIABLES.map(|name| values.remove(name));
    let is_unusual = |value: &String| !DEFAULT_VALUES.contains(&value.as_str());
    let has_other_leases =
        lease_settings.iter().chain([&pod_namespace()]).flatten().any(is_unusual);
    let mut flags = translate(&values).map_err(usage_error)?;
    // Without such a file, the Go program uses its service account, too.
    let kubeconfig = values.get("k8s_config_file").map(String::as_str);
    let kubeconfigs = kubeconfig.into_iter().chain([ADMIN_KUBECONFIG]);
    let kubeconfig = kubeconfigs.map(Path::new).find(|file| file.exists());
    let has_flag = |name| flags.iter().any(|flag| flag.starts_with(name));
    let (has_vip, has_services) = (has_flag("--vip="), has_flag("--services="));
    if has_other_leases {
        let names = lease_settings.into_iter().zip(LEASE_NAMES).zip([has_vip, has_services]);
        let names = names.filter(|(_, is_used)| *is_used);
        let names = names.map(|((name, usual), _)| name.unwrap_or(usual.to_owned())).collect();
        let mut leases = GoProgramLeases::new(names, has_services);
        ask_api_server(kubeconfig, &format!("{LEASE_API}/leases"), &mut |response| {
            Ok(leases.check_abandoned(runtime::now(), response)?)
        });
    }
    if let Some(file) = kubeconfig {
        flags.push(format!("--kubeconfig={}", file.display()));
    }
    flags.push(format_flag("election", "lease"));
    flags.extend(other_args);
    for (variable, _, treatment, text) in settings() {
        let value = values.get(variable).filter(|value| !DEFAULT_VALUES.contains(&value.as_str()));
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

/// Reads `path` until `check` accepts the response, and logs why it doesn't. Does nothing if there is no
/// cluster to ask: `start` reports that.
fn ask_api_server(
    kubeconfig: Option<&Path>,
    path: &str,
    check: &mut dyn FnMut(&ApiResponse) -> Result<(), Failure>,
) {
    let Ok(source) = ApiAccessSource::from_kubeconfig_or_pod(kubeconfig) else { return };
    let _ = runtime::block_on(async {
        let mut client = ApiClient::new(source, Vec::new());
        let (request, mut last_problem) = (ApiRequest::get(path), String::new());
        loop {
            let response =
                client.send_request(&request, API_TIMEOUT).await.map_err(|e| e.to_string().into());
            let Err(problem) = response.and_then(|it| check(&it)).map_err(|e| e.to_string()) else {
                return;
            };
            if problem != last_problem {
                eprintln!("kube-vip: {problem}. Trying again every 2 s");
                last_problem = problem;
            }
            runtime::sleep(API_TIMEOUT).await;
        }
    });
}
