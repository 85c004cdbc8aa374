//! `join`: sets up another machine, with the configuration of one that waits or runs.

use super::{check_possible, find_secret, install_and_start, install_secret};
use crate::cli::args::{DEFAULT_CONFIG_PATH, JoinArgs, StartArgs};
use crate::cli::{Failure, Outcome, install, print, start};
use kube_vip_cluster::peers::joining;
use kube_vip_cluster::peers::{ConnectionError, ProtocolError};
use kube_vip_common::secret::{self, ClusterSecret};
use kube_vip_config::{self as config, DEFAULT_NODE_PORT, KeyOverride};
use kube_vip_holds::NodeId;
use kube_vip_preflight as preflight;
use kube_vip_sys::host;
use nix::sys::termios::{self, LocalFlags, SetArg};
use std::io::{self, ErrorKind};
use std::net::{IpAddr, SocketAddr};
use std::path::Path;

/// The names of the files of a witness that runs without the unit, in its user's state directory.
const WITNESS_CONFIG: &str = "config.yaml";
const WITNESS_SECRET: &str = "secret";

/// What a machine needs to become a node of the cluster.
struct ClusterFiles {
    config_text: String,
    secret: ClusterSecret,
}

/// The secret with which this machine tries to join.
struct GivenSecret {
    secret: ClusterSecret,
    was_typed: bool,
}

/// `join`: gets the configuration from a running node or from `init`, and starts kube-vip.
pub(crate) fn run_join(args: &JoinArgs) -> Outcome {
    if args.witness && !install::has_unit() && !install::can_install() {
        return run_witness(args);
    }

    check_possible()?;
    let files = fetch_files(args, args.secret.as_deref())?;

    // The secret comes first, because installing it fails if this machine has another one.
    install_secret(&files.secret)?;
    put_old_config_aside(&files.config_text)?;
    install_and_start(&files.config_text)
}

/// Runs a witness in the foreground, with its files in the user's own directory.
fn run_witness(args: &JoinArgs) -> Outcome {
    let directory = host::user_state_directory()
        .ok_or("can't find a directory for kube-vip's files. Set $HOME")?;
    let config_file = directory.join(WITNESS_CONFIG);
    let secret_file = directory.join(WITNESS_SECRET);

    if let Err(failure) = update_witness_files(args, &directory) {
        if !config_file.exists() {
            return Err(failure);
        }
        eprintln!("kube-vip: {failure}. Using the configuration of the last run");
    }

    let set = vec![KeyOverride::flag("secretFile", &secret_file.to_string_lossy())];
    start::run(&StartArgs { config: Some(config_file), set, ..StartArgs::default() })
}

/// Fetches the configuration, and writes it to `directory` together with the secret.
fn update_witness_files(args: &JoinArgs, directory: &Path) -> Result<(), Failure> {
    let saved_secret = directory.join(WITNESS_SECRET);
    let secret_file = match &args.secret {
        Some(file) => Some(file.as_path()),
        None if saved_secret.exists() && machine_has_no_secret() => Some(saved_secret.as_path()),
        None => None,
    };
    let files = fetch_files(args, secret_file)?;

    write_witness_file(directory, WITNESS_SECRET, &files.secret.to_hex())
        .and_then(|()| write_witness_file(directory, WITNESS_CONFIG, &files.config_text))
        .map_err(|e| format!("can't write to {}: {e}", directory.display()).into())
}

fn machine_has_no_secret() -> bool {
    secret::read_secrets(None).is_ok_and(|secrets| secrets.all.is_empty())
}

fn write_witness_file(directory: &Path, name: &str, text: &str) -> io::Result<()> {
    let file = directory.join(name);
    std::fs::create_dir_all(directory)?;
    let _ = std::fs::remove_file(&file); // from an earlier run
    secret::create_secret_file(&file, text)?;
    Ok(())
}

/// Gets the configuration from the node in `args`, and checks that it fits this machine.
fn fetch_files(args: &JoinArgs, secret_file: Option<&Path>) -> Result<ClusterFiles, Failure> {
    let node = parse_node_address(&args.node).ok_or(
        "write the IP address of a machine that is already set up, e.g. `kube-vip join 192.168.0.11`",
    )?;
    let id = NodeId::new(&host::node_name())
        .map_err(|reason| format!("can't use the name of this machine: it {reason}"))?;
    let given = read_secret(secret_file, node.ip())?;
    let own_entry = suggest_own_entry(&id, node.ip(), args.witness);

    let config_text = request_config(node, &given, id, args.witness)?;
    check_fits_here(&config_text, node, &own_entry)?;
    Ok(ClusterFiles { config_text, secret: given.secret })
}

/// Parses an IP address, with or without a port.
fn parse_node_address(text: &str) -> Option<SocketAddr> {
    match text.parse::<IpAddr>() {
        Ok(address) => Some(SocketAddr::new(address, DEFAULT_NODE_PORT)),
        Err(_) => text.parse().ok(),
    }
}

/// Returns the entry that this machine needs in `nodes`, with its address in the network of `other_node`.
fn suggest_own_entry(id: &NodeId, other_node: IpAddr, is_witness: bool) -> String {
    let node_address = match host::find_interface_for(other_node) {
        Some((_, address)) => address.to_string(),
        None => "ADDRESS".to_owned(),
    };
    let role = if is_witness { ", witness: true" } else { "" };
    format!("{{id: {id}, address: {node_address}{role}}}")
}

/// Returns the text of `node`'s configuration. If `init` runs there, the text only comes when the
/// user presses Enter on that machine.
fn request_config(
    node: SocketAddr,
    given: &GivenSecret,
    id: NodeId,
    is_witness: bool,
) -> Result<String, Failure> {
    let result = joining::request_config_file(node, given.secret.clone(), id, is_witness, || {
        print(&format!(
            "The secret is correct. When all machines are there, press Enter on {}.",
            node.ip()
        ));
    });

    let reason = match result {
        Ok(text) => return Ok(text),
        Err(ConnectionError::Protocol(ProtocolError::DifferentSecret)) if given.was_typed => {
            format!("the secret is wrong. {}", secret_hint(node.ip()))
        }
        Err(ConnectionError::Io(e)) => explain_join_error(node, &e),
        Err(other) => other.to_string(),
    };
    Err(format!("can't join {node}: {reason}").into())
}

/// Checks that this machine can use the configuration of `node` as it is.
fn check_fits_here(text: &str, node: SocketAddr, own_entry: &str) -> Result<(), Failure> {
    let checked = config::check_text(Path::new("its file"), text, &preflight::environment())?;

    let Ok(resolved) = preflight::resolve_here(&checked) else {
        return Err(format!(
            "this machine isn't in the configuration of {node}. First add `- {own_entry}` to `nodes` on all running nodes, and run `sudo kube-vip reload` on each"
        )
        .into());
    };
    if !resolved.config.is_shared {
        return Err(format!(
            "the file of {node} has `localPeer`, so it only fits that machine. Write one for this machine, or list all nodes in `nodes` there"
        )
        .into());
    }
    Ok(())
}

/// Explains why a node can't be reached, and what to do.
fn explain_join_error(node: SocketAddr, error: &io::Error) -> String {
    let address = node.ip();
    let port = node.port();

    match error.kind() {
        ErrorKind::TimedOut | ErrorKind::WouldBlock => format!(
            "no answer. Is that its address? If it has a firewall, open port {port} there, TCP and UDP"
        ),
        ErrorKind::ConnectionRefused => format!(
            "nothing listens there. Name the node address of a machine on which kube-vip runs, not the VIP. Or start `kube-vip init` on {address} first"
        ),
        ErrorKind::UnexpectedEof => format!(
            "it closed the connection. If `kube-vip init` was ended on {address}, type it again there, and then this command here. If kube-vip runs there, its log says why"
        ),
        _ => error.to_string(),
    }
}

/// Explains where to find the secret, for users who mistyped it.
fn secret_hint(node: IpAddr) -> String {
    format!(
        "Type the one that `kube-vip init` printed on {node}. It is also in {} there. If that cluster has no secret, use `kube-vip install -c FILE` instead",
        secret::DEFAULT_SECRET_PATH
    )
}

/// Reads the secret from a file, from this machine's configuration, or from standard input.
///
/// The secret can't be an argument of the command, because other users can see arguments, and the shell
/// saves them.
fn read_secret(file: Option<&Path>, node: IpAddr) -> Result<GivenSecret, Failure> {
    if let Some(file) = file {
        let text = std::fs::read_to_string(file)
            .map_err(|e| format!("can't read {}: {e}", file.display()))?;
        let secrets = secret::parse_secrets(&text, "the secret")?;
        return Ok(GivenSecret { secret: secrets[0].clone(), was_typed: false });
    }

    if let Some(secret) = find_secret()? {
        return Ok(GivenSecret { secret, was_typed: false });
    }

    let prompt = format!("The secret (it is in {} on {node}): ", secret::DEFAULT_SECRET_PATH);
    let text = read_hidden_line(&prompt).map_err(|e| format!("can't read the secret: {e}"))?;
    let secrets = secret::parse_secrets(&text, "the secret").map_err(|_| {
        format!(
            "that isn't the secret. It has 64 digits from 0 to 9 and a to f. {}",
            secret_hint(node)
        )
    })?;
    Ok(GivenSecret { secret: secrets[0].clone(), was_typed: true })
}

/// Reads a line of standard input. A terminal shows the prompt, but not what is typed.
fn read_hidden_line(prompt: &str) -> io::Result<String> {
    let stdin = io::stdin();
    let mut line = String::new();
    let Ok(usual) = termios::tcgetattr(&stdin) else {
        // Standard input is not a terminal.
        stdin.read_line(&mut line)?;
        return Ok(line);
    };

    let mut hidden = usual.clone();
    hidden.local_flags = (usual.local_flags - LocalFlags::ECHO) | LocalFlags::ECHONL;
    termios::tcsetattr(&stdin, SetArg::TCSANOW, &hidden)?;

    eprint!("{prompt}");
    let result = stdin.read_line(&mut line);
    termios::tcsetattr(&stdin, SetArg::TCSANOW, &usual)?;
    result.map(|_| line)
}

/// Renames this machine's configuration if it differs from the one that the nodes use. That happens
/// if this machine was part of the cluster before, e.g. with another address.
fn put_old_config_aside(new_text: &str) -> Result<(), Failure> {
    let old_text = std::fs::read_to_string(DEFAULT_CONFIG_PATH);
    if old_text.is_ok_and(|old| old.trim() != new_text.trim()) {
        let kept = format!("{DEFAULT_CONFIG_PATH}.old");
        std::fs::rename(DEFAULT_CONFIG_PATH, &kept)
            .map_err(|e| format!("can't rename {DEFAULT_CONFIG_PATH}: {e}"))?;
        print(&format!("This machine had another configuration. It is in {kept} now."));
    }
    Ok(())
}
