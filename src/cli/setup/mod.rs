//! `init` and `join`: set up a cluster with one command per machine. Here is what both share:
//! writing the files, and starting the node.

mod init;
mod join;
mod own_page;
mod review;

pub(super) use init::run_init;
pub(super) use join::run_join;

use super::args::{DEFAULT_CONFIG_PATH, InstallArgs};
use super::install::{self, CONFIG_DIRECTORY, start_command};
use super::{Failure, Outcome, control, files, print};
use kube_vip_common::secret::{self, ClusterSecret};
use kube_vip_config::Config;
use kube_vip_keeper::kernel::route::Route;
use kube_vip_preflight::{self as preflight, SecretPlace};
use kube_vip_sys::directories;
use std::io;
use std::net::{IpAddr, SocketAddr, TcpListener, UdpSocket};
use std::path::Path;

/// Returns the line that the user types, without spaces around it. Empty at the end of the input.
pub(super) fn ask(question: &str) -> String {
    eprint!("{question} ");
    let mut answer = String::new();
    let _ = io::stdin().read_line(&mut answer);
    answer.trim().to_owned()
}

/// Returns the secrets that this machine has. Fails if another user could have written their file.
fn read_stored_secrets(config: Option<&Config>) -> Result<Vec<ClusterSecret>, Failure> {
    let is_in_unit =
        config.is_some_and(|config| install::find_secret_place(config) == SecretPlace::Unit);
    if is_in_unit && let Some(secrets) = install::read_unit_secrets() {
        return Ok(secrets);
    }

    let named = config.and_then(|config| config.secret_file.as_deref());
    let file = named.unwrap_or(Path::new(secret::DEFAULT_SECRET_PATH));
    if file.exists() {
        preflight::check_file_owner(file)?;
    }
    Ok(secret::read_secrets(named)?.all)
}

/// Returns an error if this machine can't be set up. Called first, before anybody has to wait.
fn check_possible() -> Result<(), Failure> {
    if !directories::can_write(Path::new(CONFIG_DIRECTORY)) {
        return Err(format!("can't write to {CONFIG_DIRECTORY}. Try it with sudo").into());
    }
    if install::can_install() {
        install::check_possible()?;
    }
    Ok(())
}

/// Checks that no other program has the port for other nodes. `advise` says how to use a free one.
fn check_node_port(
    address: SocketAddr,
    advise: impl FnOnce(SocketAddr) -> String,
) -> Result<(), String> {
    let is_own_port = || !control::list_sockets_of_this_network().is_empty();
    if !is_port_taken(address) || is_own_port() {
        return Ok(());
    }

    let port = address.port();
    let mut higher = (port..=u16::MAX).map(|port| SocketAddr::new(address.ip(), port));
    let free = higher.find(|address| !is_port_taken(*address)).unwrap_or(address);
    Err(format!(
        "kube-vip needs port {port} on this machine, but another program uses it. `sudo ss -tulnp 'sport = :{port}'` shows which. To use another port, {}",
        advise(free)
    ))
}

fn is_port_taken(address: SocketAddr) -> bool {
    let errors = [TcpListener::bind(address).err(), UdpSocket::bind(address).err()];
    errors.iter().flatten().any(|error| error.kind() == io::ErrorKind::AddrInUse)
}

/// Tells the user if the node address expires, as those from DHCP do.
fn note_dynamic_address(node_address: IpAddr) {
    let addresses = Route::open().and_then(|mut route| route.all_addresses()).unwrap_or_default();
    let own = addresses.iter().find(|address| address.network.addr() == node_address);
    if own.is_some_and(|address| !address.is_permanent()) {
        let source = if node_address.is_ipv4() { "DHCP" } else { "DHCP or SLAAC" };
        print(&format!(
            "This machine has {node_address} from {source}. Make a reservation for it in your router, or make it static: kube-vip can't start if the address changes, as it may after a power cut."
        ));
    }
}

/// Creates a file that only its owner and the systemd unit can read. An existing file is never
/// changed: it is accepted if it contains `text`, also as one of several secrets.
fn install_file(file: &str, text: &str) -> Result<(), Failure> {
    match std::fs::read_to_string(file) {
        Ok(existing) if existing.contains(text.trim()) => Ok(()),
        Ok(_) => Err(format!(
            "{file} already exists with different content. If you don't need it, remove it and try again"
        )
        .into()),
        Err(_) => {
            files::write_secret_file(Path::new(file), text)
                .map_err(|e| format!("can't write {file}: {e}"))?;
            print(&format!("+ write {file}"));
            Ok(())
        }
    }
}

fn install_secret(secret: &ClusterSecret) -> Result<(), Failure> {
    install_file(secret::DEFAULT_SECRET_PATH, &format!("{}\n", secret.to_hex()))
}

/// Writes a configuration that was checked, and starts kube-vip. The file stays if this machine can't
/// run it yet, because the other machines have it too.
fn install_and_start(text: &str) -> Outcome {
    install_file(DEFAULT_CONFIG_PATH, text)?;
    start_node().inspect_err(|_| {
        eprintln!("This machine is configured. Fix this problem, then run `{}`:", start_command());
    })
}

/// Runs `install`. Without systemd, checks the configuration, and says how to start the node.
fn start_node() -> Outcome {
    if install::can_install() {
        return install::run(&InstallArgs::default());
    }

    let file = Path::new(DEFAULT_CONFIG_PATH);
    let resolved = preflight::load_trusted::<Failure>(file, &preflight::environment())?;
    preflight::check_machine(resolved, None)?;
    Ok(print(&format!("This machine is configured. Start kube-vip with: {}", start_command())))
}
