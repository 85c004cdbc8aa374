//! `join`: sets up another machine, with the configuration of one that waits or runs. On a machine
//! that is set up already, it fetches and applies a changed configuration.

use super::own_page::keep_own_page;
use super::{
    check_node_port, check_possible, install_and_start, install_secret, note_dynamic_address,
    read_stored_secrets, review,
};
use crate::cli::args::{DEFAULT_CONFIG_PATH, JoinArgs, StartArgs};
use crate::cli::{Failure, Outcome, ProgramExit, install, print, start};
use kube_vip_cluster::peers::joining;
use kube_vip_cluster::peers::{ConnectionError, ProtocolError};
use kube_vip_common::ip_network::format_node_address;
use kube_vip_common::os_error::OsError;
use kube_vip_common::secret::{self, ClusterSecret, DEFAULT_SECRET_PATH};
use kube_vip_config::{self as config, CheckedFile, Config, DEFAULT_NODE_PORT, KeyOverride};
use kube_vip_holds::NodeId;
use kube_vip_preflight as preflight;
use kube_vip_sys::{directories, host};
use nix::sys::termios::{self, LocalFlags, SetArg};
use std::io::{self, ErrorKind};
use std::net::{IpAddr, SocketAddr};
use std::path::Path;

/// The names of the files of a witness that runs without the unit, in its user's state directory.
const WITNESS_CONFIG: &str = "config.yaml";
const WITNESS_SECRET: &str = "secret";
/// Keeps the secret that this machine had before it joined nodes with another one.
const OLD_SECRET_PATH: &str = "/etc/kube-vip/secret.old";

/// What a machine needs to become a node of the cluster.
struct ClusterFiles {
    config_text: String,
    secret: ClusterSecret,
}

/// `join`: gets the configuration from a running node or from `init`, and starts kube-vip.
pub(crate) fn run_join(args: &JoinArgs) -> Outcome {
    if args.witness && !install::has_unit() && !install::can_install() {
        return run_witness(args);
    }

    check_possible()?;
    let path = Path::new(DEFAULT_CONFIG_PATH);
    if path.exists() {
        preflight::check_file_owner(path)?;
    }
    let old = preflight::load(path, &preflight::environment()).ok().map(|old| old.config);
    let mut files = fetch_files(args, args.secret.as_deref(), old.as_ref())?;
    files.config_text = keep_own_page(files.config_text, old.as_ref())?;
    let checked = config::check_text(path, &files.config_text, &preflight::environment())?;
    let new = preflight::resolve_here(&checked)?.config;

    check_node_port(new.local.address, |free| {
        format!(
            "give {} the address {free} in `nodes` on the other nodes, run `sudo kube-vip reload` there, and join again",
            new.local.id
        )
    })?;
    if old.is_none() {
        note_dynamic_address(new.local.address.ip());
    }
    if let Ok(old_text) = std::fs::read_to_string(path) {
        review::print_changes(&old_text, &files.config_text);
    }
    review::confirm_privileges(old.as_ref(), &new)?;

    if path.exists() {
        return update(&checked, &files.secret, old.as_ref());
    }
    replace_secret(&files.secret)?;
    install_and_start(&files.config_text)
}

/// Applies a fetched file to a machine that has one. If the file is refused, the old one stays,
/// together with the old secret.
fn update(file: &CheckedFile, secret: &ClusterSecret, old: Option<&Config>) -> Outcome {
    let resolved = preflight::resolve_here(file)?;
    let is_known = read_stored_secrets(old)?.contains(secret);
    let has_replaced_secret = if is_known { false } else { replace_secret(secret)? };

    let outcome = if install::can_install() {
        install::install(file)
    } else {
        install::replace_config(resolved)
    };
    let is_unedited = || {
        secret::read_secrets(Some(DEFAULT_SECRET_PATH.as_ref()))
            .is_ok_and(|now| now.all == [secret.clone()])
    };
    match outcome {
        Err(_) if has_replaced_secret && is_unedited() => {
            rename(OLD_SECRET_PATH, DEFAULT_SECRET_PATH)?
        }
        Ok(ProgramExit::NoAnswer) if has_replaced_secret => {
            eprintln!("Before that, run `sudo mv {OLD_SECRET_PATH} {DEFAULT_SECRET_PATH}`.");
        }
        _ => {}
    }
    outcome
}

/// Makes `secret` the secret of this machine. Returns true if another one was put aside.
fn replace_secret(secret: &ClusterSecret) -> Result<bool, Failure> {
    let stored = std::fs::read_to_string(DEFAULT_SECRET_PATH);
    let has_another = stored.is_ok_and(|text| !text.contains(&secret.to_hex()));
    if has_another {
        rename(DEFAULT_SECRET_PATH, OLD_SECRET_PATH)?;
    }

    install_secret(secret)?;
    Ok(has_another)
}

fn rename(from: &str, to: &str) -> Result<(), OsError> {
    print(&format!("+ rename {from} to {to}"));
    std::fs::rename(from, to).map_err(|e| OsError::for_file("rename", from.as_ref(), e))
}

/// Runs a witness in the foreground, with its files in the user's own directory.
fn run_witness(args: &JoinArgs) -> Outcome {
    let directory = directories::user_state_directory()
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
    let files = fetch_files(args, secret_file, None)?;
    review_for_witness(&files.config_text, &directory.join(WITNESS_CONFIG))?;

    write_witness_file(directory, WITNESS_SECRET, &files.secret.to_hex())
        .and_then(|()| write_witness_file(directory, WITNESS_CONFIG, &files.config_text))
        .map_err(|e| format!("can't write to {}: {e}", directory.display()).into())
}

/// Checks that a fetched file makes this machine a witness, which runs none of its programs.
fn review_for_witness(text: &str, saved: &Path) -> Result<(), Failure> {
    let checked = config::check_text(saved, text, &preflight::environment())?;
    let new = preflight::resolve_here(&checked)?.config;
    if !new.witness {
        return Err(format!(
            "{} is no witness in that configuration. Add `witness: true` to its entry in `nodes`, or join without --witness",
            new.local.id
        ).into());
    }
    if !checked.has_state_dir() && new.kubeconfig.is_none() {
        return Ok(());
    }

    let old = preflight::load(saved, &preflight::environment()).ok();
    review::confirm_privileges(old.as_ref().map(|old| &old.config), &new)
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

/// Gets the configuration from the node in `args`, and checks that it fits this machine. `old` is
/// the configuration that this machine has so far.
fn fetch_files(
    args: &JoinArgs,
    secret_file: Option<&Path>,
    old: Option<&Config>,
) -> Result<ClusterFiles, Failure> {
    let node = parse_node_address(&args.node).ok_or(
        "write the IP address of a machine that is already set up, e.g. `sudo kube-vip join 192.168.0.11`",
    )?;
    let id = NodeId::new(&host::node_name())
        .map_err(|reason| format!("can't use the name of this machine: it {reason}"))?;
    if old.is_some_and(|old| old.local.address == node) {
        return Err("that is this machine. Name the node that has the right configuration, or apply this machine's file with `sudo kube-vip reload`".into());
    }

    let known = match secret_file {
        Some(file) => secret::read_secrets(Some(file))?.all,
        None => read_stored_secrets(old)?,
    };
    let mut files = try_secrets(node, &known, &id, args.witness)?;
    if files.is_none() && secret_file.is_none() {
        if !known.is_empty() {
            eprintln!("{} has another secret than this machine.", node.ip());
        }
        files = try_secrets(node, &ask_for_secret(node.ip())?, &id, args.witness)?;
    }

    let files = files.ok_or_else(|| {
        format!("can't join {node}: the secret is wrong. {}", secret_hint(node.ip()))
    })?;
    check_fits_here(&files.config_text, node, &suggest_own_entry(&id, node.ip(), args.witness))?;
    Ok(files)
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

/// Asks `node` for its configuration. Returns `None` if it accepts none of the `secrets`.
///
/// If `init` runs there, the answer only comes when the user presses Enter on that machine.
fn try_secrets(
    node: SocketAddr,
    secrets: &[ClusterSecret],
    id: &NodeId,
    is_witness: bool,
) -> Result<Option<ClusterFiles>, Failure> {
    for secret in secrets {
        let on_waiting = || prepare_for_init(node, id).map_err(io::Error::other);
        let result =
            joining::request_config_file(node, secret.clone(), id.clone(), is_witness, on_waiting);

        let reason = match result {
            Ok(config_text) => {
                return Ok(Some(ClusterFiles { config_text, secret: secret.clone() }));
            }
            Err(ConnectionError::Protocol(ProtocolError::DifferentSecret)) => continue,
            Err(ConnectionError::Io(e)) => explain_join_error(node, &e),
            Err(other) => other.to_string(),
        };
        return Err(format!("can't join {node}: {reason}").into());
    }
    Ok(None)
}

/// Checks that this machine has the port that a waiting `init` would give it, and says how to go on.
fn prepare_for_init(node: SocketAddr, id: &NodeId) -> Result<(), String> {
    let first = format_node_address(node);
    if let Some(own_address) = host::source_address_for(node.ip()) {
        check_node_port((own_address, DEFAULT_NODE_PORT).into(), |free| {
            format!(
                "press Ctrl-C on {first}, and repeat `init` there with `--nodes NAME:{first},{id}:{free}`, with a name for that machine. Then join again"
            )
        })?;
    }

    print(&format!("The secret is correct. When all machines are there, press Enter on {first}."));
    Ok(())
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
            "nothing listens there. Name the node address of a machine on which kube-vip runs, not the VIP. Or start `sudo kube-vip init` on {address} first"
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
        "Type the one that `kube-vip init` printed on {node}. It is also in {} there. If that cluster has no secret, use `sudo kube-vip install -c FILE` instead",
        DEFAULT_SECRET_PATH
    )
}

/// Reads the secret from standard input.
///
/// The secret can't be an argument of the command, because other users can see arguments, and the shell
/// saves them.
fn ask_for_secret(node: IpAddr) -> Result<Vec<ClusterSecret>, Failure> {
    let prompt = format!("The secret (it is in {} on {node}): ", DEFAULT_SECRET_PATH);
    let text = read_hidden_line(&prompt).map_err(|e| format!("can't read the secret: {e}"))?;
    let secrets = secret::parse_secrets(&text, "the secret").map_err(|_| {
        format!(
            "that isn't the secret. It has 64 digits from 0 to 9 and a to f. {}",
            secret_hint(node)
        )
    })?;
    Ok(secrets)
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
