//! Commands that ask or change the running node over its control socket: `status`, `handover`,
//! `reload` and `node`.

use super::args::{DEFAULT_CONFIG_PATH, RecoverArgs, ReloadArgs, StatusArgs, default_config_path};
use super::files::list_directory;
use super::{
    ExitError, Failure, Outcome, ProgramExit, adapt_advice, advise, install, load_config, print,
    setup, usage_error,
};
use kube_vip_common::text::{join_all, to_printable};
use kube_vip_config::{Config, RUNTIME_DIR, ResolvedConfig, STATE_ROOT};
use kube_vip_control::protocol::{ControlCommand, ControlRequest, OutputFormat, Reloaded, Reply};
use kube_vip_control::socket::{self, ControlError};
use kube_vip_node::error::NodeChangeError;
use kube_vip_preflight as preflight;
use kube_vip_sys::{host, pod};
use std::collections::BTreeSet;
use std::io::{ErrorKind, IsTerminal};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};

/// The exit code of `status --holder` if another node has the VIP.
const EXIT_HELD_ELSEWHERE: u8 = 1;
/// The column "Flags" of a listening socket in /proc/net/unix.
const LISTENING_FLAGS: &str = " 00010000 ";

/// Finds the control socket of the running node.
///
/// `file` is the node's configuration, or the socket itself. Without a valid `file`, only
/// one node may run on this machine.
pub(super) fn find_socket(file: Option<&Path>) -> Result<PathBuf, Failure> {
    let Some(file) = file else { return choose_socket(&list_running_sockets()) };
    if is_socket(file) {
        return Ok(file.to_owned());
    }

    let problems = match load_config(file) {
        Ok(resolved) => return Ok(resolved.config.control_socket),
        Err(problems) => problems,
    };
    let sockets = list_sockets_of_this_network();
    if sockets.is_empty() {
        return Err(problems.into());
    }

    // The file is invalid, but a node is running. Use that node, because the file may have been
    // damaged after its start.
    eprintln!(
        "{problems}\nkube-vip still runs with its old configuration, but can't start with this file."
    );
    choose_socket(&sockets)
}

fn choose_socket(running: &[PathBuf]) -> Result<PathBuf, Failure> {
    match running {
        [socket] => Ok(socket.clone()),
        [] => Err(explain_no_socket().into()),
        sockets => {
            let options: BTreeSet<String> =
                sockets.iter().map(|socket| format!("-c {}", socket.display())).collect();
            let options = Vec::from_iter(options).join(" or ");
            Err(format!("several nodes run on this machine. Choose one with {options}").into())
        }
    }
}

fn explain_no_socket() -> String {
    if pod::is_pod() {
        return "kube-vip hasn't started yet in this Pod. If that lasts, see `kubectl logs`"
            .to_owned();
    }
    if std::fs::read_dir(RUNTIME_DIR).is_err_and(|e| e.kind() == ErrorKind::PermissionDenied) {
        return format!("no permission to read {RUNTIME_DIR}. Try it with sudo");
    }

    let advice = if !Path::new(DEFAULT_CONFIG_PATH).exists() {
        "Set up the first machine with `sudo kube-vip init --vip 192.168.0.100`, and each other one with `sudo kube-vip join ADDRESS`".to_owned()
    } else if install::has_unit() {
        format!(
            "`sudo journalctl -eu kube-vip` shows why it has ended. Start it with `{}`",
            install::start_command()
        )
    } else {
        format!("Start it with `{}`", install::start_command())
    };
    format!(
        "kube-vip isn't running on this machine. {advice}. If it does run, name its configuration with `-c FILE`"
    )
}

fn is_socket(path: &Path) -> bool {
    path.extension().is_some_and(|extension| extension == "sock")
}

/// Lists the sockets in the default directories, except those that a killed daemon left behind.
fn list_running_sockets() -> Vec<PathBuf> {
    let in_runtime_directory = list_directory(RUNTIME_DIR).filter(|path| is_socket(path));
    let in_state_directories = list_directory(STATE_ROOT)
        .map(|directory| directory.join("control.sock"))
        .filter(|path| path.exists());

    in_runtime_directory.chain(in_state_directories).filter(|path| !is_abandoned(path)).collect()
}

fn is_abandoned(socket: &Path) -> bool {
    UnixStream::connect(socket).is_err_and(|e| e.kind() == ErrorKind::ConnectionRefused)
}

/// Lists the control sockets of the nodes that run in this network namespace. Nodes in other
/// namespaces are left out, because their addresses and VIPs are separate.
pub(super) fn list_sockets_of_this_network() -> Vec<PathBuf> {
    let sockets = list_running_sockets();
    let Some(table) = host::read_proc("net/unix") else { return sockets };
    sockets.into_iter().filter(|socket| is_listed_as_listening(socket, &table)).collect()
}

/// `table` is the text of /proc/net/unix, which only has the sockets of this network namespace.
fn is_listed_as_listening(socket: &Path, table: &str) -> bool {
    let last_column = format!(" {}", socket.display());
    table.lines().any(|line| line.contains(LISTENING_FLAGS) && line.ends_with(&last_column))
}

/// Sends a command to the running node, and prints the result.
pub(crate) fn send_command(file: Option<PathBuf>, command: ControlCommand) -> Outcome {
    let socket = find_socket(file.as_deref())?;
    let answer = socket::send_command(&socket, command)?;
    Ok(advise(&answer))
}

/// `node recover`: tells the running node to recover. If that node can't reach some others, the
/// administrator must first promise that they are switched off.
pub(crate) fn recover(args: &RecoverArgs) -> Outcome {
    let socket = find_socket(args.config.as_deref())?;
    let request = ControlRequest::Command(ControlCommand::Recover { is_promised: args.yes });
    let unreachable = match socket::send_request(&socket, &request)? {
        Reply::Done(text) => return Ok(print(&text)),
        Reply::NeedsPromise(nodes) => join_all(nodes),
        _ => return Err(ControlError::Unexpected.into()),
    };

    let answer = setup::ask(&format!(
        "kube-vip: there is no connection to {unreachable}. Going on causes split brain if a missing node still runs. Do you promise that every missing node is off, and will reach this node when it starts? Type yes:"
    ));
    if answer != "yes" {
        return Err(
            "nothing was changed, because the answer was not `yes`. In a script, add --yes".into(),
        );
    }

    let summary = socket::send_command(&socket, ControlCommand::Recover { is_promised: true })?;
    Ok(print(&summary))
}

/// `status`: prints what the running node knows.
pub(crate) fn show_status(args: &StatusArgs) -> Outcome {
    if args.json && (args.ready || args.holder || args.vip.is_some()) {
        return Err(usage_error(
            "`status --json` shows all VIPs with their holders. Leave out the address, --holder and --ready",
        ));
    }

    let request = if args.ready {
        ControlRequest::Ready
    } else if args.holder || args.vip.is_some() {
        ControlRequest::Holder(args.vip)
    } else {
        ControlRequest::Status(choose_format(args))
    };

    let socket = find_socket(args.config.as_deref())?;
    match socket::send_request(&socket, &request)? {
        Reply::Status(status) => {
            let text = if args.json { status.text } else { adapt_advice(&status.text) };
            Ok(print_with_code(&text, status.health.exit_code()))
        }
        Reply::Holder { node, is_this_node: true } => Ok(print(&node)),
        Reply::Holder { node, is_this_node: false } => {
            Ok(print_with_code(&node, EXIT_HELD_ELSEWHERE))
        }
        // Standard output stays empty for scripts that expect the name of a node.
        Reply::NoHolder(why) => Err(ExitError(ProgramExit::NoAnswer, why).into()),
        Reply::Ready => Ok(print("ready")),
        _ => Err(ControlError::Unexpected.into()),
    }
}

/// A terminal gets colours, unless NO_COLOR is set (no-color.org).
fn choose_format(args: &StatusArgs) -> OutputFormat {
    let allows_color = std::env::var_os("NO_COLOR").is_none_or(|value| value.is_empty());
    if args.json {
        OutputFormat::Json
    } else if allows_color && std::io::stdout().is_terminal() {
        OutputFormat::ColoredTable
    } else {
        OutputFormat::Table
    }
}

/// Prints `text`, and returns the exit `code` unless printing fails.
fn print_with_code(text: &str, code: u8) -> ProgramExit {
    match print(text) {
        ProgramExit::Success => ProgramExit::from_code(code),
        exit => exit,
    }
}

/// Reloads the running node, and prints its reply, with the warnings on standard error.
fn send_reload(socket: &Path, fingerprint: Option<u64>) -> Outcome {
    let reloaded = socket::send_reload(socket, fingerprint)?;
    for warning in &reloaded.warnings {
        eprintln!("{warning}");
    }
    Ok(print_reloaded(&reloaded))
}

/// Prints what a reload has changed.
pub(super) fn print_reloaded(reloaded: &Reloaded) -> ProgramExit {
    let details = reloaded.details.iter().map(|line| format!("\n  {}", to_printable(line)));
    print(&(reloaded.summary.clone() + &String::from_iter(details)))
}

/// `reload`: checks the file, and then tells the running node to use it.
pub(crate) fn reload(args: &ReloadArgs) -> Outcome {
    let file = match &args.config {
        Some(file) => file.clone(),
        None if Path::new(DEFAULT_CONFIG_PATH).exists() => default_config_path(),
        // The file may be incomplete without the node's flags. Then only the node can check it.
        None => match find_running_file().filter(|file| load_config(file).is_ok()) {
            Some(file) => file,
            None => return send_reload(&find_socket(None)?, None),
        },
    };

    preflight::check_file_owner(&file)?;
    let ResolvedConfig { config, fingerprint, .. } = load_config(&file)?;
    refuse_new_names(&config)?;

    // systemd sets this for ExecReload, which must neither wait nor fail after the file is applied.
    if std::env::var_os("MAINPID").is_some() {
        return send_reload(&config.control_socket, Some(fingerprint));
    }
    install::reload_and_judge(&config)
}

/// Returns the configuration file of the only node that runs on this machine.
pub(super) fn find_running_file() -> Option<PathBuf> {
    let socket = find_socket(None).ok()?;
    match socket::send_request(&socket, &ControlRequest::ConfigFile) {
        Ok(Reply::ConfigFile(file)) if file.is_file() => Some(file),
        _ => None,
    }
}

/// Refuses a configuration that renames the node that runs on this machine, or a running peer.
///
/// The node can't refuse its own new name, because its socket is named after the old one.
pub(super) fn refuse_new_names(config: &Config) -> Result<(), NodeChangeError> {
    for socket in list_sockets_of_this_network() {
        let Ok(status) = socket::query_node_status(&socket) else { continue };
        // A node without voters has never joined, perhaps because of a wrong name.
        if status.peers.is_empty() || status.voters.is_empty() || !status.are_nodes_listed {
            continue;
        }

        for machine in status.machines().filter(|machine| machine.is_running) {
            let mut nodes = config.remotes.iter().chain([&config.local]);
            if let Some(listed) = nodes.find(|node| node.address == machine.address)
                && listed.id != machine.id
            {
                return Err(NodeChangeError::Renamed {
                    old: machine.id.clone(),
                    new: listed.id.clone(),
                });
            }
        }
    }
    Ok(())
}
