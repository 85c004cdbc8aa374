//! Commands that print or create files: `sample` and `import`.

use super::args::{SampleConfigArgs, SampleManifestArgs, SampleSecretArgs, format_flag};
use super::compat::with_environment;
use super::install::SERVICE_USER;
use super::{Outcome, print, usage_error};
use kube_vip_common::secret::{self, ClusterSecret};
use kube_vip_config::{
    self as config, ConfigOverrides, DEFAULT_LEASE_NAME, DEFAULT_NAMESPACE,
    DEFAULT_SERVICES_LEASE_NAME, KeyOverride, LeaseName, LeaseNames,
};
use kube_vip_preflight as preflight;
use kube_vip_sys::capabilities;
use std::fs::{File, Permissions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{MetadataExt, PermissionsExt, fchown};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;

const POD_TEMPLATE: &str = include_str!("manifest.yaml");
const DAEMONSET: &str = include_str!("../../configs/kubernetes/daemonset.yaml");
const RBAC: &str = include_str!("../../configs/kubernetes/rbac.yaml");
/// In [`RBAC`], the end of what the control plane's address needs.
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

/// `sample manifest`: prints a Kubernetes static Pod.
pub(crate) fn print_manifest(args: &SampleManifestArgs) -> Outcome {
    let default_image = format!("{IMAGE}:{}", env!("CARGO_PKG_VERSION"));
    let image = config::quote_yaml(args.image.as_deref().unwrap_or(&default_image));
    let path = args.config.to_str().filter(|path| path.starts_with('/')).ok_or_else(|| {
        usage_error("--config must be an absolute path on the node, e.g. /etc/kube-vip/config.yaml")
    })?;
    if args.rbac || args.daemonset || !args.flags().is_empty() {
        return if !kube_vip_config::HAS_KUBERNETES {
            Err(usage_error(config::BUILT_WITHOUT_KUBERNETES))
        } else if args.rbac {
            Ok(print(RBAC))
        } else {
            print_manifest_from_flags(&image, args.flags(), args.daemonset)
        };
    }
    let directory = args.config.parent().and_then(Path::to_str).unwrap_or("/");
    let args = format!("\"start\", \"-c\", {}", config::quote_yaml(path));
    Ok(print(&render_pod(&image, &args, &config::quote_yaml(directory), "Directory", "")))
}

/// Fills in the template. `path` is what the Pod needs of the node, and `path_type` its hostPath
/// type.
fn render_pod(image: &str, args: &str, path: &str, path_type: &str, mount_options: &str) -> String {
    [
        ("{IMAGE}", image),
        ("{ARGS}", args),
        ("{CONFIG}", path),
        ("{TYPE}", path_type),
        ("{ACCESS}", mount_options),
    ]
    .into_iter()
    .fold(POD_TEMPLATE.to_owned(), |text, (placeholder, value)| text.replace(placeholder, value))
}

/// Prints a manifest in which kube-vip is configured by flags instead of a file.
fn print_manifest_from_flags(
    image: &str,
    mut values: Vec<KeyOverride>,
    is_daemonset: bool,
) -> Outcome {
    let admin_kubeconfig = KeyOverride::flag("kubeconfig", ADMIN_KUBECONFIG);
    if !is_daemonset && !values.iter().any(|item| item.sets("nodes") || item.sets("kubeconfig")) {
        values.push(admin_kubeconfig.clone());
    }
    let quoted_flags = values.iter().map(|it| config::quote_yaml(&format_flag(&it.key, &it.value)));
    let args: String = quoted_flags.map(|flag| format!(", {flag}")).collect();
    let manifest = if is_daemonset {
        render_daemonset(image, &format!("start{args}"), &values)
    } else {
        let kubeconfig = values.iter().find(|item| item.sets("kubeconfig")).map(|item| &item.value);
        // The directory of a kubeconfig has the keys of the cluster's authority.
        let (path, path_type) = match kubeconfig {
            Some(file) => (file.as_str(), "File"),
            None => ("/etc/kube-vip", "DirectoryOrCreate"), // contains the cluster's secret
        };
        let args = format!("\"start\"{args}");
        render_pod(image, &args, &config::quote_yaml(path), path_type, ", readOnly: true")
    };
    let exit = print(&name_after_lease(manifest, &values));
    if is_daemonset {
        // It has a service account instead. Without either, the configuration would need `nodes`.
        values.push(admin_kubeconfig);
    }
    let overrides = ConfigOverrides { values, ..preflight::environment() };
    config::check_text(Path::new("flags"), "", &overrides)?;
    Ok(exit)
}

/// Returns the permissions and the DaemonSet of `configs/kubernetes`, with flags instead of a
/// configuration file.
fn render_daemonset(image: &str, args: &str, values: &[KeyOverride]) -> String {
    let has = |key| values.iter().any(|item| item.sets(key));
    let replace = |text: String, key: &str, value: &str| {
        let lines = text.lines().map(|line| match line.trim_start().strip_prefix(key) {
            Some(_) => format!("{}{key} {value}\n", &line[..line.len() - line.trim_start().len()]),
            None => format!("{line}\n"),
        });
        lines.collect()
    };
    let text = replace(DAEMONSET.to_owned(), "image:", image);
    let mut text = replace(text, "args:", &format!("[{args}]"));
    if !has("services") && values.iter().any(|it| it.value.starts_with("kube-apiserver")) {
        text = replace(text, "affinity:", ONLY_CONTROL_PLANE);
    }
    let permissions = match RBAC.split_once(END_OF_LEASE_RBAC) {
        Some((for_lease, _)) if !has("services") && !has("spread") => for_lease,
        _ => RBAC,
    };
    let permissions =
        allow_leases(permissions, DEFAULT_LEASE_NAME, find_leases(values, "leaseName"));
    let permissions = allow_leases(
        &permissions,
        DEFAULT_SERVICES_LEASE_NAME,
        find_leases(values, "servicesLeaseName"),
    );
    format!("{permissions}---\n{}", replace(text, "configMap:", "{name: kube-vip, optional: true}"))
}

/// Returns the Leases that a flag sets for this key.
fn find_leases(values: &[KeyOverride], key: &str) -> Option<LeaseNames> {
    let flag = values.iter().rfind(|flag| flag.sets(key))?;
    LeaseNames::parse(flag.value.trim_matches(['[', ']'])).ok()
}

/// Returns `permissions` for these Leases instead of the `default` one.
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

fn render_lease_role(LeaseName { namespace, name }: &LeaseName) -> String {
    let quoted_name = config::quote_yaml(name);
    let mut permissions = String::new();

    // After the account come the Role and the RoleBinding for one Lease.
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

/// Gives an installation with a Lease of its own also its own objects and directories, so that it can run
/// beside another one.
fn name_after_lease(mut manifest: String, values: &[KeyOverride]) -> String {
    let defaults = [DEFAULT_LEASE_NAME, DEFAULT_SERVICES_LEASE_NAME].map(LeaseName::new);
    let mut leases =
        ["leaseName", "servicesLeaseName"].into_iter().filter_map(|key| find_leases(values, key));
    let Some(LeaseNames { own: lease, .. }) = leases.find(|names| !defaults.contains(&names.own))
    else {
        return manifest;
    };

    let has_default_name = defaults.iter().any(|default| default.name == lease.name);
    let distinction = if has_default_name { lease.namespace } else { lease.name };
    let own = format!("kube-vip-{}", distinction.replace('.', "-"));
    for place in [
        "name: kube-vip-services",
        "name: kube-vip\n",
        "name: kube-vip,",
        "name: kube-vip}",
        "serviceAccountName: kube-vip",
        "{path: /var/lib/kube-vip",
        "{path: /run/kube-vip",
    ] {
        manifest = manifest.replace(place, &place.replace("kube-vip", &own));
    }
    manifest
}

/// `import`: runs the program that converts files of other programs.
pub(crate) fn import_config(files: &[PathBuf]) -> Outcome {
    let error = Command::new(find_importer_nearby().unwrap_or_else(|| IMPORT_PROGRAM.into()))
        .args(files)
        .exec();
    let reason = match error.kind() {
        ErrorKind::NotFound => format!(
            "{IMPORT_PROGRAM} is not installed. Copy it from a release to /usr/local/bin, or run scripts/import in a clone of kube-vip's repository"
        ),
        _ => format!("can't run {IMPORT_PROGRAM}: {error}"),
    };
    Err(reason.into())
}

/// Returns the importer in the directory of this binary. That may be /tmp, so a file of another user
/// doesn't count.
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
    let name = file.display();
    match write_secret_file(file, &format!("{}\n", secret.to_hex())) {
        Ok(()) => Ok(print(&format!("Created {name}. All nodes need it in the same place. Those that run already use it after `sudo kube-vip reload`."))),
        Err(e) if e.kind() == ErrorKind::AlreadyExists => Err(format!("{name} already exists, and nodes may be using it. To add a new secret to it, run `kube-vip sample secret >> {name}`").into()),
        Err(e) => Err(format!("can't write {name}: {e}").into()),
    }
}

/// Creates a file that only the owner and the group of the systemd unit can read.
pub(crate) fn write_secret_file(file: &Path, text: &str) -> io::Result<()> {
    kube_vip_sys::file::create_parent(file)?;
    secret::create_secret_file(file, text)?;
    // Without root or the unit's user, the file belongs to the user who runs the node.
    let _ = share_with_service(file);
    Ok(())
}

/// Lets the group of the systemd unit read a file, but not change it.
pub(crate) fn share_with_service(file: &Path) -> io::Result<()> {
    let (_, group) = capabilities::find_user(SERVICE_USER)?;
    let file = File::open(file)?;
    let mode = file.metadata()?.mode();
    file.set_permissions(Permissions::from_mode(mode & 0o604 | 0o040))?;
    fchown(&file, None, Some(group.as_raw()))
}
