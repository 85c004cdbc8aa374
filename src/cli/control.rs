//! Commands that ask or change the running node over its control socket: `status`, `handover`,
//! `cordon`, `uncordon`, `reload` and `node`.

use super::args::{DEFAULT_CONFIG_PATH, RecoverArgs, ReloadArgs, StatusArgs};
use super::{ExitError, Failure, Outcome, ProgramExit, install, load_config, print, setup};
use kube_vip_config::{RUNTIME_DIR, ResolvedConfig, STATE_ROOT};
use kube_vip_control::protocol::{
    ControlCommand, EXIT_NO_ANSWER, OutputFormat, PROMISE_QUESTION, StatusQuery,
};
use kube_vip_control::socket;
use kube_vip_preflight as preflight;
use kube_vip_status::table;
use kube_vip_sys::host;
use std::collections::BTreeSet;
use std::io::{ErrorKind, IsTerminal};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};

/// The column "Flags" of a listening socket in /proc/net/unix.
const LISTENING_FLAGS: &str = " 00010000 ";

/// Finds the control socket of the running node.
///
/// `file` is the node's configuration, or the socket itself. Without it, or if it is invalid, only
/// one node may run on this machine.
fn find_socket(file: Option<&Path>) -> Result<PathBuf, Failure> {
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

    // The file may have been damaged after the node's start.
    eprintln!(
        "{problems}\nA running node keeps its configuration, but can't start with this file."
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
    if std::fs::read_dir(RUNTIME_DIR).is_err_and(|e| e.kind() == ErrorKind::PermissionDenied) {
        return format!("no permission to read {RUNTIME_DIR}. Try it with sudo");
    }
    let advice = if !Path::new(DEFAULT_CONFIG_PATH).exists() {
        "Set up the first machine with `sudo kube-vip init --vip 192.168.0.100`, and each other one with `sudo kube-vip join ADDRESS`".to_owned()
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
    let is_running = |path: &PathBuf| {
        !UnixStream::connect(path).is_err_and(|e| e.kind() == ErrorKind::ConnectionRefused)
    };
    let list = |directory| {
        std::fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path())
    };
    let second_paths =
        list(STATE_ROOT).map(|state| state.join("control.sock")).filter(|path| path.exists());
    list(RUNTIME_DIR)
        .filter(|path| is_socket(path))
        .chain(second_paths)
        .filter(is_running)
        .collect()
}

/// Lists the sockets of the nodes in this network namespace. Others have other addresses and VIPs.
pub(super) fn list_sockets_of_this_network() -> Vec<PathBuf> {
    let sockets = list_running_sockets();
    let Some(table) = host::read_proc("net/unix") else { return sockets };

    let is_listed = |socket: &PathBuf| {
        let last_column = format!(" {}", socket.display());
        table.lines().any(|line| line.contains(LISTENING_FLAGS) && line.ends_with(&last_column))
    };
    sockets.into_iter().filter(is_listed).collect()
}

/// Sends a command to the running node, and prints the result.
pub(crate) fn send_command(file: Option<PathBuf>, command: ControlCommand) -> Outcome {
    Ok(print(&socket::send_command(&find_socket(file.as_deref())?, command)?))
}

/// `node recover`: asks for the administrator's promise, if the node needs one.
pub(crate) fn recover(args: &RecoverArgs) -> Outcome {
    let socket = find_socket(args.config.as_deref())?;
    let send = |is_promised| socket::send_command(&socket, ControlCommand::Recover { is_promised });
    match send(args.yes) {
        Err(question) if question.to_string().ends_with(PROMISE_QUESTION) => {
            match setup::ask(&format!("kube-vip: {question} Type yes:")).as_str() {
                "yes" => Ok(print(&send(true)?)),
                _ => Err("nothing was changed. In a script, add --yes".into()),
            }
        }
        result => Ok(print(&result?)),
    }
}

/// `status`: prints what the running node knows. Exits with the code that the node returns.
pub(crate) fn show_status(args: &StatusArgs) -> Outcome {
    let socket = find_socket(args.config.as_deref())?;
    let only_holder = args.holder || args.address.is_some();
    let query = match (args.ready, only_holder) {
        (true, _) => StatusQuery::Ready,
        (false, true) => StatusQuery::Holder(args.address),
        (false, false) => StatusQuery::Everything,
    };
    let format = if args.json { OutputFormat::Json } else { OutputFormat::Table };
    let (text, code) = socket::query_status(&socket, query, format)?;
    if only_holder && code == EXIT_NO_ANSWER {
        // Standard output stays empty for scripts that expect the name of a node.
        return Err(ExitError(ProgramExit::NoAnswer, text).into());
    }
    Ok(match print(&format_for_terminal(&text)) {
        ProgramExit::Success => ProgramExit::from_code(code),
        exit => exit,
    })
}

/// On a terminal, breaks long lines, and colours problems red unless NO_COLOR is set
/// (no-color.org). Scripts get whole lines.
fn format_for_terminal(text: &str) -> String {
    if !std::io::stdout().is_terminal() {
        return text.to_owned();
    }
    let text = table::wrap_text(text);
    if std::env::var_os("NO_COLOR").is_some_and(|value| !value.is_empty()) {
        return text;
    }
    let mut is_problem = false;
    let highlight_line = |line: &str| {
        let starts_problem =
            ["NOBODY HOLDS", "NO ANSWER", " refuses this node", "ERROR: ", "WARNING: "]
                .iter()
                .any(|mark| line.contains(mark));
        // The rest of a wrapped line is indented.
        is_problem = starts_problem || (is_problem && line.starts_with("          "));
        if is_problem { format!("\x1b[31m{line}\x1b[0m") } else { line.to_owned() }
    };
    text.lines().map(highlight_line).collect::<Vec<_>>().join("\n")
}

/// `reload`: checks the file, then has this node use it.
pub(crate) fn reload(args: &ReloadArgs) -> Outcome {
    let default = Some(Path::new(DEFAULT_CONFIG_PATH)).filter(|file| file.exists());
    let Some(file) = args.config.as_deref().or(default) else {
        return send_command(None, ControlCommand::Reload { fingerprint: None });
    };
    preflight::check_file_owner(file)?;
    let resolved = load_config(file)?;
    let unreachable = preflight::find_unreachable_vips(&resolved);
    let ResolvedConfig { config, warnings, fingerprint, .. } = resolved;
    warnings.iter().chain(&unreachable).for_each(|warning| eprintln!("{warning}"));
    let command = ControlCommand::Reload { fingerprint: Some(fingerprint) };
    match socket::send_command(&config.control_socket, command) {
        Err(reason) if !config.control_socket.exists() => {
            Err(format!("{reason}. If you changed this node's id in the file, restart kube-vip")
                .into())
        }
        result => Ok(print(&result?)),
    }
}
