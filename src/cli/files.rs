//! Commands that print or create files: `sample` and `import`.

use super::args::{SampleConfigArgs, SampleManifestArgs, SampleSecretArgs, format_flag, sets_key};
use super::compat::with_environment;
use super::install::{CONFIG_DIRECTORY, UNIT_USER};
use super::{Failure, Outcome, print, usage_error};
use kube_vip_common::secret::{self, ClusterSecret};
use kube_vip_config::{
    self as config, ConfigOverrides, DEFAULT_LEASE_NAME, DEFAULT_NAMESPACE,
    DEFAULT_SERVICES_LEASE_NAME, KeyOverride, LeaseName, LeaseNames,
};
use kube_vip_preflight as preflight;
use kube_vip_sys::capabilities;
use kube_vip_sys::writers::quote_path;
use nix::libc::{S_IRGRP, S_IROTH, S_IRUSR, S_IWUSR};
use std::fs::{File, Permissions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{MetadataExt, PermissionsExt, fchown};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;

const POD_TEMPLATE: &str = include_str!("manifest.yaml");
const DAEMONSET: &str = include_str!("../../configs/kubernetes/daemonset.yaml");
const RBAC: &str = include_str!("../../configs/kubernetes/rbac.yaml");
/// In [`RBAC`], the end of what the control plane's VIP needs.
const END_OF_LEASE_RBAC: &str = "---\n# The rest";
const ONLY_CONTROL_PLANE: &str = "{nodeAffinity: {requiredDuringSchedulingIgnoredDuringExecution: {nodeSelectorTerms: [{matchExpressions: [{key: node-role.kubernetes.io/control-plane, operator: Exists}]}]}}}";
/// Installed beside this program. It is a program of its own because most people need it only once.
const IMPORT_PROGRAM: &str = "kube-vip-import";
/// The image in which this program is published; `scripts/release` sets it. Any other build names
/// a local image, so that no node downloads a stranger's.
const IMAGE: &str = match option_env!("KUBE_VIP_IMAGE") {
    Some(name) => name,
    None => "localhost/kube-vip",
};
/// Where `kubeadm` puts the cluster's credentials.
pub(crate) const ADMIN_KUBECONFIG: &str = "/etc/kubernetes/admin.conf";

/// `sample config`: prints a configuration to edit. Problems with the values from flags go to
/// standard error.
pub(crate) fn print_config(args: &SampleConfigArgs) -> Outcome {
    let text = config::render_sample(&with_environment(args.flags()));
    let exit = print(&text);
    config::check_text(Path::new("sample"), &text, &preflight::environment())?;
    Ok(exit)
}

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

/// `import`: runs the program that converts files of other programs.
pub(crate) fn import_config(files: &[PathBuf]) -> Outcome {
    let importer = find_importer_nearby().unwrap_or_else(|| IMPORT_PROGRAM.into());

    // `exec` only returns if it fails.
    let error = Command::new(importer).args(files).exec();
    let reason = match error.kind() {
        ErrorKind::NotFound => format!(
            "{IMPORT_PROGRAM} is not installed. Copy it from a release to /usr/local/bin, or run scripts/import in a clone of kube-vip's repository"
        ),
        _ => format!("can't run {IMPORT_PROGRAM}: {error}"),
    };
    Err(reason.into())
}

/// Returns the importer in the directory of this binary, if it belongs to root or to this binary's
/// owner. The directory may be /tmp, where any user could have put a program with that name.
fn find_importer_nearby() -> Option<PathBuf> {
    let this_binary = std::env::current_exe().ok()?;
    let importer = this_binary.with_file_name(IMPORT_PROGRAM);

    let owner = importer.symlink_metadata().ok()?.uid();
    let is_trusted = owner == 0 || owner == this_binary.metadata().ok()?.uid();
    is_trusted.then_some(importer)
}

/// `sample secret`: prints a new secret, or writes it to a new file.
pub(crate) fn create_secret(args: &SampleSecretArgs) -> Outcome {
    let secret = ClusterSecret::random()?;
    let Some(file) = &args.file else { return Ok(print(&secret.to_hex())) };

    let name = quote_path(file);
    match write_secret_file(file, &format!("{}\n", secret.to_hex())) {
        Ok(()) => Ok(print(&format!("Created {name}. All nodes need it in the same place.\nWhere the service is installed already, a copy needs its group: run `sudo chown root:{UNIT_USER} {name} && sudo chmod 640 {name}` there, and then `sudo kube-vip reload`."))),
        Err(e) if e.kind() == ErrorKind::AlreadyExists => Err(format!("{name} already exists, and nodes may be using it. To add a new secret to it, run `kube-vip sample secret | sudo tee -a {name} >/dev/null`").into()),
        Err(e) => Err(format!("can't write {name}: {e}").into()),
    }
}

/// Creates a file that only the owner and the group of the systemd unit can read.
pub(crate) fn write_secret_file(file: &Path, text: &str) -> io::Result<()> {
    kube_vip_sys::file::create_parent(file)?;
    secret::create_secret_file(file, text)?;
    // Sharing fails if this process isn't root, or if the unit's user doesn't exist. That is fine:
    // the file then belongs to the user who runs the node.
    let _ = share_with_unit(file);
    Ok(())
}

/// Lets the group of the systemd unit read a file, but not change it.
pub(crate) fn share_with_unit(file: &Path) -> io::Result<()> {
    let (_, group) = capabilities::find_user(UNIT_USER)?;
    let file = File::open(file)?;

    let kept_mode = file.metadata()?.mode() & (S_IRUSR | S_IWUSR | S_IROTH);
    file.set_permissions(Permissions::from_mode(kept_mode | S_IRGRP))?;
    fchown(&file, None, Some(group.as_raw()))
}

/// Returns the paths in a directory. A directory that is missing or can't be read counts as empty.
pub(crate) fn list_directory(directory: &str) -> impl Iterator<Item = PathBuf> {
    let entries = std::fs::read_dir(directory).into_iter().flatten();
    entries.filter_map(Result::ok).map(|entry| entry.path())
}
