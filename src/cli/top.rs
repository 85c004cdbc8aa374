//! `top`: shows the status of the running node live, and runs commands when keys are pressed.

use super::args::{DEFAULT_CONFIG_PATH, DrillArgs, TopArgs};
use super::control::{self, format_for_terminal};
use super::{ProgramExit, drill, load_config, print, print_failure};
use kube_vip_status::protocol::{ControlCommand, OutputFormat, StatusQuery};
use kube_vip_status::{control_socket, table};
use kube_vip_sys::process::{CONTROL_SIGNALS, SignalReader};
use kube_vip_sys::terminal::Terminal;
use nix::sys::signal::Signal;
use std::io;
use std::net::IpAddr;
use std::path::Path;

const KEY_HELP: &str = "h hand over   c cordon this node   u uncordon   d drill   q quit";
const CTRL_C: u8 = 3;
/// Each address has one metric that starts like this, before the address.
const ADDRESS_METRIC: &str = "kube_vip_address_held{address=\"";

pub fn run(args: &TopArgs) -> ProgramExit {
    let socket = match control::find_socket(args.config.as_deref()) {
        Ok(socket) => socket,
        Err(exit) => return exit,
    };
    match SignalReader::open(&CONTROL_SIGNALS).and_then(|signals| Ok((signals, Terminal::open()?)))
    {
        Ok((signals, terminal)) => watch_node(args, &socket, &signals, terminal)
            .map_or(ProgramExit::Failed, |()| ProgramExit::Success),
        Err(e) => print_failure(&format!(
            "can't use this terminal: {e}. `kube-vip status` shows the same once"
        )),
    }
}

/// Shows the status until the user quits, a signal arrives or the terminal is closed.
fn watch_node(
    args: &TopArgs,
    socket: &Path,
    signals: &SignalReader,
    mut terminal: Terminal,
) -> io::Result<()> {
    let (mut previous_key, mut message, mut addresses) = (None, String::new(), Vec::new());
    while signals.next_signal().is_none() {
        let result =
            control_socket::query_status(socket, StatusQuery::Everything, OutputFormat::Live);
        let text = result.map_or_else(|reason| reason, |(text, _)| text);
        terminal.draw_text(&format!(
            "{KEY_HELP}\n{}\n{}",
            table::wrap_text(&message).trim_end(),
            format_for_terminal(&text)
        ))?;
        let Some(key) = terminal.read_key()? else { continue };
        if matches!(key, b'q' | CTRL_C) {
            return Ok(()); // without another request, because the node may hang
        }
        if matches!(key, b'h' | b'd') {
            // The numbers refer to the list on the screen, even if addresses change later.
            addresses = fetch_addresses(socket);
        }
        message = match interpret_key(previous_key, key, &addresses) {
            KeyAction::Nothing => continue,
            KeyAction::Prompt(text) => {
                previous_key = Some(key);
                message = text;
                continue;
            }
            KeyAction::Send(command) => {
                control_socket::send_command(socket, command).unwrap_or_else(|reason| reason)
            }
            KeyAction::Drill(address) => {
                drop(terminal);
                let report = drill_address(
                    args.config.as_deref().unwrap_or(Path::new(DEFAULT_CONFIG_PATH)),
                    address,
                );
                terminal = Terminal::open()?;
                report
            }
        };
        previous_key = None;
    }
    Ok(())
}

#[derive(Debug, PartialEq)]
enum KeyAction {
    Nothing,
    /// Show a text and wait for another key.
    Prompt(String),
    Send(ControlCommand),
    Drill(Option<IpAddr>),
}

/// Returns what to do after a key was pressed.
///
/// Each command needs two keys, because one is easily pressed by accident. `previous_key` is the
/// first of them.
fn interpret_key(previous_key: Option<u8>, key: u8, addresses: &[IpAddr]) -> KeyAction {
    let hand_over = |address| KeyAction::Send(ControlCommand::HandOver { address, to: None });
    let (action, description) = match key {
        b'h' | b'd' if addresses.len() > 1 => {
            let numbered: Vec<String> =
                addresses.iter().zip(1..=9).map(|(address, n)| format!("{n} {address}")).collect();
            let command = if key == b'h' { "handover" } else { "drill" };
            let hint = if addresses.len() > numbered.len() {
                format!("; for others, use `kube-vip {command} ADDRESS`")
            } else {
                String::new()
            };
            return KeyAction::Prompt(format!(
                "Which address? Press its number: {}{hint}",
                numbered.join(", ")
            ));
        }
        b'1'..=b'9' => match (previous_key, addresses.get(usize::from(key - b'1')).copied()) {
            (Some(b'h'), Some(address)) => return hand_over(Some(address)),
            (Some(b'd'), Some(address)) => return KeyAction::Drill(Some(address)),
            _ => return KeyAction::Nothing,
        },
        b'h' => (hand_over(None), "moves the address to another node"),
        b'd' => (
            KeyAction::Drill(None),
            "moves the address through all nodes and back, and measures how long a client waits",
        ),
        b'c' => (
            KeyAction::Send(ControlCommand::Cordon { node: None, force: false }),
            "moves all addresses away from this node",
        ),
        b'u' => (
            KeyAction::Send(ControlCommand::Uncordon { node: None }),
            "lets this node have addresses again",
        ),
        _ => return KeyAction::Nothing,
    };
    if previous_key == Some(key) {
        action
    } else {
        KeyAction::Prompt(format!("Press {} again: {description}", char::from(key)))
    }
}

/// Returns the addresses of the node, in its order.
fn fetch_addresses(socket: &Path) -> Vec<IpAddr> {
    control_socket::query_status(socket, StatusQuery::Everything, OutputFormat::Metrics)
        .map(|(metrics, _)| find_addresses(&metrics))
        .unwrap_or_default()
}

fn find_addresses(metrics: &str) -> Vec<IpAddr> {
    let series = metrics.lines().filter_map(|line| line.strip_prefix(ADDRESS_METRIC));
    series.filter_map(|labels| labels.split('"').next()?.parse().ok()).collect()
}

/// Runs a drill on the normal screen, so that its output stays visible. Ctrl-C moves the address
/// back; so does a signal that ends `top`, before the program exits.
fn drill_address(file: &Path, address: Option<IpAddr>) -> String {
    let Ok(resolved) = load_config(file) else {
        return format!(
            "a drill needs the node's configuration, and {} isn't valid. Choose it with `kube-vip top -c FILE`",
            file.display()
        );
    };
    let args = DrillArgs { config: None, address, port: None };
    let report = drill::run_drill(&args, &resolved.config, &[Signal::SIGINT])
        .unwrap_or_else(|reason| reason);
    print(&report);
    report
}

#[cfg(test)]
mod tests {
    use super::*;
    use kube_vip_status::{AddressStatus, NodeStatus, metrics};

    #[test]
    fn the_metrics_contain_all_addresses_in_their_order() {
        let texts = ["fd00::2", "10.0.0.1"];
        let status =
            |text: &str| AddressStatus { address: text.to_owned(), ..AddressStatus::default() };
        let node = NodeStatus { addresses: texts.map(status).to_vec(), ..NodeStatus::default() };
        let found = find_addresses(&metrics::render_metrics(&node));
        assert_eq!(found, texts.map(|text| text.parse::<IpAddr>().expect("an address")));
    }

    #[test]
    fn commands_need_two_keys_and_a_number_if_there_are_several_addresses() {
        let all: Vec<IpAddr> =
            ["10.0.0.1", "fd00::2"].iter().map(|text| text.parse().expect("an address")).collect();
        let hand_over = |address| KeyAction::Send(ControlCommand::HandOver { address, to: None });
        assert_eq!(
            interpret_key(None, b'h', &all[..1]),
            KeyAction::Prompt("Press h again: moves the address to another node".to_owned())
        );
        assert_eq!(interpret_key(Some(b'h'), b'h', &all[..1]), hand_over(None));
        let which = interpret_key(None, b'h', &all);
        assert!(
            matches!(&which, KeyAction::Prompt(text) if text.ends_with("1 10.0.0.1, 2 fd00::2")),
            "{which:?}"
        );
        assert_eq!(interpret_key(Some(b'h'), b'2', &all), hand_over(Some(all[1])));
        assert_eq!(interpret_key(Some(b'd'), b'1', &all), KeyAction::Drill(Some(all[0])));
        for (before, key) in
            [(Some(b'h'), b'3'), (None, b'2'), (Some(b'c'), b'2'), (Some(b'c'), b'x')]
        {
            assert_eq!(interpret_key(before, key, &all), KeyAction::Nothing);
        }
        assert!(
            matches!(interpret_key(Some(b'h'), b'c', &all), KeyAction::Prompt(_)),
            "another key starts a new command"
        );
        let ten = [all[0]; 10];
        let which = interpret_key(None, b'd', &ten);
        assert!(
            matches!(&which, KeyAction::Prompt(text) if text.ends_with("9 10.0.0.1; for others, use `kube-vip drill ADDRESS`")),
            "{which:?}"
        );
    }
}
