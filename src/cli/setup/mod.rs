//! `init` and `join`: set up a cluster with one command per machine. Here is what both share:
//! writing the files, and starting the node.

mod init;
mod join;

pub(super) use init::run_init;
pub(super) use join::run_join;

use super::args::DEFAULT_CONFIG_PATH;
use super::install::{self, own_command, start_command};
use super::{Failure, Outcome, files, print};
use kube_vip_common::secret::{self, ClusterSecret};
use kube_vip_config::{self as config, ConfigOverrides, ResolvedConfig, preflight};
use kube_vip_control::protocol::{OutputFormat, StatusQuery};
use kube_vip_control::socket::query_status;
use kube_vip_status::pair;
use kube_vip_sys::clock::now;
use kube_vip_sys::host;
use std::io::{self};
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// How long to wait until all nodes are connected and the address has a holder.
const FIRST_ELECTION_TIMEOUT: Duration = Duration::from_secs(10);
/// Two nodes may need this much longer to test their router.
const ROUTER_TEST_TIMEOUT: Duration = Duration::from_secs(50);

/// Returns the line that the user types, without spaces around it. Empty at the end of the input.
pub(super) fn ask(question: &str) -> String {
    eprint!("{question} ");
    let mut answer = String::new();
    let _ = io::stdin().read_line(&mut answer);
    answer.trim().to_owned()
}

/// Returns the secret of this machine, unless another user could have put it there.
fn find_secret() -> Result<Option<ClusterSecret>, Failure> {
    let file = Path::new(secret::DEFAULT_SECRET_PATH);
    if file.exists() {
        preflight::check_file_owner(file)?;
    }
    Ok(secret::read_secrets(None)?.all.into_iter().next())
}

/// Returns an error if the configuration can't be written. Called first, before anybody has to
/// wait.
fn check_config_writable() -> Result<(), Failure> {
    if host::can_write(Path::new("/etc/kube-vip")) {
        Ok(())
    } else {
        Err("can't write to /etc/kube-vip. Try it with sudo".into())
    }
}

/// A machine that was set up.
struct InstalledNode {
    address: IpAddr,
    /// `None` if kube-vip has to be started by hand.
    control_socket: Option<PathBuf>,
}

impl InstalledNode {
    /// Waits for the first election, then prints where the VIP is.
    fn print_result(&self) -> Outcome {
        let Some(socket) = &self.control_socket else {
            return Ok(print(&format!(
                "This machine is configured. Start kube-vip with: {}",
                start_command()
            )));
        };
        let (deadline, mut is_announced) = (now() + FIRST_ELECTION_TIMEOUT, false);
        loop {
            let result = query_status(socket, StatusQuery::Summary, OutputFormat::Table);
            let is_testing = result.as_ref().is_ok_and(|(text, _)| text.contains(pair::TESTING));
            if is_testing && !std::mem::replace(&mut is_announced, true) {
                print("Testing whether the router can be the tiebreaker of these two machines.");
            }
            let deadline = if is_testing { deadline + ROUTER_TEST_TIMEOUT } else { deadline };
            match result {
                Ok((text, 0)) => return Ok(print(&text)),
                _ if now() >= deadline => return Ok(print(&result?.0)),
                _ => std::thread::sleep(Duration::from_millis(200)),
            }
        }
    }
}

/// Writes a file that only root and the program can read. Does nothing if it exists already.
fn install_file(file: &str, text: &str) -> Result<(), Failure> {
    match std::fs::read_to_string(file) {
        Ok(existing) if existing.contains(text.trim()) => Ok(()),
        Ok(_) => Err(format!(
            "{file} already exists with different content. If you don't need it, remove it and try again").into()),
        Err(_) => files::write_secret_file(Path::new(file), text).map(|()| _ = print(&format!("+ write {file}")))
            .map_err(|e| format!("can't write {file}: {e}").into()),
    }
}

fn install_secret(secret: &ClusterSecret) -> Result<(), Failure> {
    install_file(secret::DEFAULT_SECRET_PATH, &format!("{}\n", secret.to_hex()))
}

/// Writes a configuration that was checked, and starts kube-vip.
fn install_and_start(text: &str) -> Result<InstalledNode, Failure> {
    install_file(DEFAULT_CONFIG_PATH, text)?;
    start_node()
}

/// Installs the service if it is missing, and starts it with this machine's configuration.
fn start_node() -> Result<InstalledNode, Failure> {
    let file = Path::new(DEFAULT_CONFIG_PATH);
    let files = [file, Path::new(secret::DEFAULT_SECRET_PATH)].into_iter().filter(|it| it.exists());
    files.clone().try_for_each(preflight::check_file_owner)?;
    let refuse = |problems: config::ConfigError| {
        eprintln!("{problems}");
        format!(
            "kube-vip wasn't started. Fix these problems, then run `sudo {} init`",
            own_command()
        )
    };
    let mut resolved = config::load(file, &ConfigOverrides::default()).map_err(refuse)?;
    install::install_service()?;
    // Fails if /etc is read-only. The administrator has then seen to it.
    files.for_each(|file| _ = files::share_with_service(file));
    if install::has_service() {
        install::assume_service_user(&mut resolved.config).unwrap_or_else(|why| _ = print(why));
    }
    let ResolvedConfig { config, .. } = preflight::check_machine(resolved, None).map_err(refuse)?;
    let node_address = config.local.address.ip();
    let is_started = install::start_service()?;
    Ok(InstalledNode {
        address: node_address,
        control_socket: is_started.then_some(config.control_socket),
    })
}
