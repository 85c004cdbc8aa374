//! `join`: sets up another machine, with the configuration of one that waits or runs.

use super::{check_possible, find_secret, install_and_start, install_secret};
use crate::cli::args::DEFAULT_CONFIG_PATH;
use crate::cli::args::{JoinArgs, StartArgs};
use crate::cli::install::{self};
use crate::cli::{Failure, Outcome, print, start};
use kube_vip_cluster::peers::joining::{self};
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

/// `join`: gets the configuration from a running node or from `init`, and starts kube-vip.
pub(crate) fn run_join(args: &JoinArgs) -> Outcome {
    let (node, file, witness) = (&args.node, args.secret.as_deref(), args.witness);
    if witness && !install::has_service() && !install::can_install() {
        return run_witness(node, file);
    }
    check_possible()?;
    let (text, secret) = fetch_config(node, file, witness)?;
    install_secret(&secret)?; // first, because it fails if this machine has another
    put_old_config_aside(&text)?;
    install_and_start(&text)
}

/// Runs a node that only votes in the foreground, with its files in the user's own directory.
fn run_witness(node: &str, file: Option<&Path>) -> Outcome {
    let home = host::user_state_directory()
        .ok_or("can't find a directory for kube-vip's files. Set $HOME")?;
    let (config, secret) = (home.join("config.yaml"), home.join("secret"));
    let saved_secret = Some(&*secret).filter(|path| {
        file.is_none()
            && path.exists()
            && secret::read_secrets(None).is_ok_and(|s| s.all.is_empty())
    });
    let result =
        fetch_config(node, file.or(saved_secret), true).and_then(|(text, secret_value)| {
            let write = |file: &Path, text: &str| {
                std::fs::create_dir_all(&home)?;
                let _ = std::fs::remove_file(file); // from an earlier run
                secret::create_secret_file(file, text).map(drop)
            };
            let result =
                write(&secret, &secret_value.to_hex()).and_then(|()| write(&config, &text));
            result.map_err(|e| format!("can't write to {}: {e}", home.display()).into())
        });
    match result {
        Err(failure) if !config.exists() => return Err(failure),
        Err(reason) => {
            eprintln!("kube-vip: {reason}. Using the configuration of the last run")
        }
        Ok(()) => {}
    }
    let set = vec![KeyOverride::flag("secretFile", &secret.to_string_lossy())];
    start::run(&StartArgs { config: Some(config), set, ..StartArgs::default() })
}

/// Gets the configuration from `node`. Returns it with the cluster's secret.
fn fetch_config(
    node: &str,
    file: Option<&Path>,
    witness: bool,
) -> Result<(String, ClusterSecret), Failure> {
    let node = node.parse().or_else(|_| {
        node.parse().map(|address: IpAddr| SocketAddr::new(address, DEFAULT_NODE_PORT))
    });
    let node = node
        .map_err(|_| "write the IP address of a machine that is already set up, e.g. `kube-vip join 192.168.0.1`")?;
    let id = NodeId::new(&host::node_name())
        .map_err(|reason| format!("can't use the name of this machine: it {reason}"))?;
    let (secret, was_typed) = read_secret(file, node.ip())?;
    let node_address = host::find_interface_for(node.ip())
        .map_or_else(|| "ADDRESS".to_owned(), |(_, address)| address.to_string());
    let entry = format!(
        "{{id: {id}, address: {node_address}{}}}",
        if witness { ", witness: true" } else { "" }
    );
    let on_accepted = || {
        print(&format!(
            "The secret is correct. When all machines are there, press Enter on {}.",
            node.ip()
        ));
    };
    let text = joining::request_config_file(node, secret.clone(), id, witness, on_accepted)
        .map_err(|reason| match reason {
            ConnectionError::Protocol(ProtocolError::DifferentSecret) if was_typed => {
                format!("can't join {node}: the secret is wrong. {}", secret_hint(node.ip()))
            }
            ConnectionError::Io(e) => {
                format!("can't join {node}: {}", explain_join_error(node, &e))
            }
            reason => format!("can't join {node}: {reason}"),
        })?;
    let checked = config::check_text(Path::new("its file"), &text, &preflight::environment())?;
    let resolved = preflight::resolve_here(&checked)
        .map_err(|_| format!("this machine isn't in the configuration of {node}. First add `- {entry}` to `nodes` on all running nodes, and run `sudo kube-vip reload` on each"))?;
    if !resolved.config.is_shared {
        return Err(format!("the file of {node} has `localPeer`, so it only fits that machine. Write one for this machine, or list all nodes in `nodes` there").into());
    }
    Ok((text, secret))
}

/// Explains why a node can't be reached, and what to do.
fn explain_join_error(node: SocketAddr, error: &io::Error) -> String {
    let (address, port) = (node.ip(), node.port());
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
        "Type the one that `kube-vip init` printed on {node}. It is also in {} there",
        secret::DEFAULT_SECRET_PATH
    )
}

/// Reads the secret from a file, from this machine's configuration, or from standard input. The
/// second value is true if it was typed.
///
/// It can't be an argument of the command, because other users can see those, and the shell saves
/// them.
fn read_secret(file: Option<&Path>, node: IpAddr) -> Result<(ClusterSecret, bool), Failure> {
    let text;
    if let Some(file) = file {
        text = std::fs::read_to_string(file)
            .map_err(|e| format!("can't read {}: {e}", file.display()))?;
    } else if let Some(secret) = find_secret()? {
        return Ok((secret, false));
    } else {
        let prompt = format!("The secret (it is in {} on {node}): ", secret::DEFAULT_SECRET_PATH);
        text = read_hidden_line(&prompt).map_err(|e| format!("can't read the secret: {e}"))?;
    }
    match (secret::parse_secrets(&text, "the secret"), file) {
        (Ok(all), _) => Ok((all[0].clone(), file.is_none())),
        (Err(_), None) => Err(format!(
            "that isn't the secret. It has 64 digits from 0 to 9 and a to f. {}",
            secret_hint(node)
        )
        .into()),
        (Err(error), _) => Err(error.into()),
    }
}

/// Reads a line of standard input. A terminal shows the prompt, but not what is typed.
fn read_hidden_line(prompt: &str) -> io::Result<String> {
    let (stdin, mut line) = (io::stdin(), String::new());
    let Ok(usual) = termios::tcgetattr(&stdin) else {
        return stdin.read_line(&mut line).map(|_| line);
    };
    let mut hidden = usual.clone();
    hidden.local_flags = (usual.local_flags - LocalFlags::ECHO) | LocalFlags::ECHONL;
    termios::tcsetattr(&stdin, SetArg::TCSANOW, &hidden)?;
    eprint!("{prompt}");
    let result = stdin.read_line(&mut line);
    termios::tcsetattr(&stdin, SetArg::TCSANOW, &usual)?;
    result.map(|_| line)
}

/// Renames this machine's configuration if it differs from the one that the nodes use. That is so
/// if it was part of the cluster before, e.g. with another address.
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
