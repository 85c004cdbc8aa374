//! Commands that print or create files: `sample config`, `sample secret` and `import`.

use super::args::{SampleConfigArgs, SampleSecretArgs};
use super::compat::with_environment;
use super::install::UNIT_USER;
use super::{Outcome, print};
use kube_vip_common::secret::{self, ClusterSecret};
use kube_vip_config as config;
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

/// Installed beside this program. It is a program of its own because most people need it only once.
const IMPORT_PROGRAM: &str = "kube-vip-import";

/// `sample config`: prints a configuration to edit. Problems with the values from flags go to
/// standard error.
pub(crate) fn print_config(args: &SampleConfigArgs) -> Outcome {
    let text = config::render_sample(&with_environment(args.flags()))?;
    let exit = print(&text);
    config::check_text(Path::new("sample"), &text, &preflight::environment())?;
    Ok(exit)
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
