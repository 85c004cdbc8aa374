//! `sample manifest`: prints the manifests for Kubernetes.

use super::args::{SampleManifestArgs, format_flag, sets_key};
use super::install::CONFIG_DIRECTORY;
use super::{Failure, Outcome, print, usage_error};
use kube_vip_config::{
    self as config, ConfigOverrides, DEFAULT_LEASE_NAME, DEFAULT_NAMESPACE,
    DEFAULT_SERVICES_LEASE_NAME, KeyOverride, LeaseName, LeaseNames,
};
use kube_vip_preflight as preflight;
use std::path::Path;

const POD_TEMPLATE: &str = include_str!("manifest.yaml");
const DAEMONSET: &str = include_str!("../../configs/kubernetes/daemonset.yaml");
const RBAC: &str = include_str!("../../configs/kubernetes/rbac.yaml");
/// In [`RBAC`], the end of what the control plane's VIP needs.
const END_OF_LEASE_RBAC: &str = "---\n# The rest";
const ONLY_CONTROL_PLANE: &str = "{nodeAffinity: {requiredDuringSchedulingIgnoredDuringExecution: {nodeSelectorTerms: [{matchExpressions: [{key: node-role.kubernetes.io/control-plane, operator: Exists}]}]}}}";
/// The image in which this program is published; `scripts/release` sets it. Any other build names
/// a local image, so that no node downloads a stranger's.
const IMAGE: &str = match option_env!("KUBE_VIP_IMAGE") {
    Some(name) => name,
    None => "localhost/kube-vip",
};
/// Where `kubeadm` puts the cluster's credentials.
pub(crate) const ADMIN_KUBECONFIG: &str = "/etc/kubernetes/admin.conf";

/// `sample manifest`: prints a static Pod, a DaemonSet, or its permissions.
pub(crate) fn print_manifest(args: &SampleManifestArgs) -> Outcome {
    let default_image = format!("{IMAGE}:{}", env!("CARGO_PKG_VERSION"));
    let image = config::quote_yaml(args.image.as_deref().unwrap_or(&default_image));
    let path = args.config.to_str().filter(|path| path.starts_with('/')).ok_or_else(|| {
        usage_error("--config must be an absolute path on the node, e.g. /etc/kube-vip/config.yaml")
    })?;

    let is_pod_with_file = !args.rbac && !args.daemonset && args.flags().is_empty();
    if is_pod_with_file {
        let directory = args.config.parent().and_then(Path::to_str).unwrap_or("/");
        let mount = HostMount { path: directory, path_type: "Directory", is_read_only: false };
        let pod_args = format!("\"start\", \"-c\", {}", config::double_quote_yaml(path));
        return Ok(print(&render_pod(&image, &pod_args, mount)));
    }

    if !config::HAS_KUBERNETES {
        return Err(usage_error(config::BUILT_WITHOUT_KUBERNETES));
    }
    if args.rbac {
        Ok(print(RBAC))
    } else if args.daemonset {
        print_daemonset(&image, args.flags())
    } else {
        print_pod_with_flags(&image, args.flags())
    }
}

/// The file or directory of the node that a static Pod needs.
struct HostMount<'a> {
    path: &'a str,
    /// The `type` of the hostPath volume.
    path_type: &'a str,
    is_read_only: bool,
}

/// Fills in the template of a static Pod. `image` and `args` must be quoted for YAML.
fn render_pod(image: &str, args: &str, mount: HostMount) -> String {
    POD_TEMPLATE
        .replace("{IMAGE}", image)
        .replace("{ARGS}", args)
        .replace("{CONFIG}", &config::double_quote_yaml(mount.path))
        .replace("{TYPE}", mount.path_type)
        .replace("{ACCESS}", if mount.is_read_only { ", readOnly: true" } else { "" })
}

/// Prints a static Pod in which kube-vip is configured by flags instead of a file.
fn print_pod_with_flags(image: &str, mut values: Vec<KeyOverride>) -> Outcome {
    if !sets_key(&values, "nodes") && !sets_key(&values, "kubeconfig") {
        values.push(KeyOverride::flag("kubeconfig", ADMIN_KUBECONFIG));
    }

    let mount = match values.iter().find(|flag| flag.sets("kubeconfig")) {
        // Mount only the kubeconfig, because its directory also has the keys of the cluster's
        // certificate authority.
        Some(flag) => HostMount { path: &flag.value, path_type: "File", is_read_only: true },
        // This directory has the secret of the nodes.
        None => {
            HostMount { path: CONFIG_DIRECTORY, path_type: "DirectoryOrCreate", is_read_only: true }
        }
    };
    let manifest = render_pod(image, &list_args("\"start\"", &values), mount);
    let exit = print(&name_after_lease(manifest, &values));

    check_flags(values)?;
    Ok(exit)
}

fn print_daemonset(image: &str, mut values: Vec<KeyOverride>) -> Outcome {
    let manifest =
        format!("{}---\n{}", render_permissions(&values), render_daemonset(image, &values));
    let exit = print(&name_after_lease(manifest, &values));

    // This flag is only for the check, and isn't in the manifest. The Pods will have a service
    // account, which this process lacks. Without any credentials, the check would demand `nodes`.
    values.push(KeyOverride::flag("kubeconfig", ADMIN_KUBECONFIG));
    check_flags(values)?;
    Ok(exit)
}

/// Checks that these flags are a valid configuration without any file.
fn check_flags(values: Vec<KeyOverride>) -> Result<(), Failure> {
    let overrides = ConfigOverrides { values, ..preflight::environment() };
    config::check_text(Path::new("flags"), "", &overrides)?;
    Ok(())
}

/// Returns `command` and its flags as the items of a YAML list, without the brackets.
fn list_args(command: &str, values: &[KeyOverride]) -> String {
    let mut args = vec![command.to_owned()];
    for flag in values {
        args.push(config::quote_yaml(&format_flag(&flag.key, &flag.value)));
    }
    args.join(", ")
}

/// Returns the DaemonSet of `configs/kubernetes`, with flags instead of a configuration file.
fn render_daemonset(image: &str, values: &[KeyOverride]) -> String {
    let mut text = replace_value(DAEMONSET, "image:", image);
    text = replace_value(&text, "args:", &format!("[{}]", list_args("start", values)));

    let checks_api_server = values.iter().any(|flag| flag.value.starts_with("kube-apiserver"));
    if checks_api_server && !sets_key(values, "services") {
        text = replace_value(&text, "affinity:", ONLY_CONTROL_PLANE);
    }

    replace_value(&text, "configMap:", "{name: kube-vip, optional: true}")
}

/// Replaces the rest of each line of `yaml` that begins with `key`, however far it is indented.
fn replace_value(yaml: &str, key: &str, value: &str) -> String {
    let mut result = String::new();
    for line in yaml.lines() {
        if let Some((indent, _old_value)) = line.split_once(key)
            && indent.trim().is_empty()
        {
            result += &format!("{indent}{key} {value}");
        } else {
            result += line;
        }
        result.push('\n');
    }
    result
}

/// Returns the permissions that a DaemonSet with these flags needs.
fn render_permissions(values: &[KeyOverride]) -> String {
    let needs_only_lease = !sets_key(values, "services") && !sets_key(values, "spread");
    let permissions = match RBAC.split_once(END_OF_LEASE_RBAC) {
        Some((for_lease, _)) if needs_only_lease => for_lease,
        _ => RBAC,
    };

    let vip_leases = find_leases(values, "leaseName");
    let services_leases = find_leases(values, "servicesLeaseName");
    let permissions = allow_leases(permissions, DEFAULT_LEASE_NAME, vip_leases);
    allow_leases(&permissions, DEFAULT_SERVICES_LEASE_NAME, services_leases)
}

/// Returns the Leases that a flag sets for this key.
fn find_leases(values: &[KeyOverride], key: &str) -> Option<LeaseNames> {
    let flag = values.iter().rfind(|flag| flag.sets(key))?;
    LeaseNames::parse(flag.value.trim_matches(['[', ']'])).ok()
}

/// Rewrites the RBAC manifest `permissions` so that it gives access to `leases` instead of the
/// Lease named `default`.
fn allow_leases(permissions: &str, default: &str, leases: Option<LeaseNames>) -> String {
    let Some(LeaseNames { own, awaited }) = leases else { return permissions.to_owned() };

    let mut permissions = permissions.replace(default, &config::quote_yaml(&own.name));
    if own.namespace != DEFAULT_NAMESPACE {
        permissions += &render_lease_role(&own);
    }
    for lease in awaited {
        if let config::GoLease::Named(name) = lease {
            permissions += &render_lease_role(&name);
        }
    }
    permissions
}

/// Returns a Role and a RoleBinding that give access to one Lease.
fn render_lease_role(LeaseName { namespace, name }: &LeaseName) -> String {
    let quoted_name = config::quote_yaml(name);
    let mut permissions = String::new();

    // In `RBAC`, the service account is followed by the Role and the RoleBinding for one Lease.
    let metadata = format!("metadata: {{name: kube-vip-{name}, namespace: {namespace}}}");
    for object in RBAC.split("---\n").skip(1).take(2) {
        permissions += "---\n";
        permissions += &object
            .replace(DEFAULT_LEASE_NAME, &quoted_name)
            .replace("metadata: {name: kube-vip, namespace: kube-system}", &metadata)
            .replace("Role, name: kube-vip", &format!("Role, name: kube-vip-{name}"));
    }
    permissions
}

/// If the flags choose another Lease than the default, renames the objects and host directories in
/// `manifest` after that Lease. This lets two installations run in one cluster.
fn name_after_lease(mut manifest: String, values: &[KeyOverride]) -> String {
    let defaults = [DEFAULT_LEASE_NAME, DEFAULT_SERVICES_LEASE_NAME].map(LeaseName::new);
    let custom_lease = ["leaseName", "servicesLeaseName"]
        .into_iter()
        .filter_map(|key| find_leases(values, key))
        .map(|names| names.own)
        .find(|lease| !defaults.contains(lease));
    let Some(lease) = custom_lease else { return manifest };

    let has_default_name = defaults.iter().any(|default| default.name == lease.name);
    let distinction = if has_default_name { lease.namespace } else { lease.name };
    let own_name = format!("kube-vip-{}", distinction.replace('.', "-"));

    for place in [
        "name: kube-vip-services",
        "name: kube-vip\n",
        "name: kube-vip,",
        "name: kube-vip}",
        "serviceAccountName: kube-vip",
        "{path: /var/lib/kube-vip",
        "{path: /run/kube-vip",
    ] {
        manifest = manifest.replace(place, &place.replace("kube-vip", &own_name));
    }
    manifest
}
