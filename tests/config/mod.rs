//! Tests configuration files and the command line, with the real program and the library.
//!
//! `BLESS=1` updates the expected output: review the diff afterwards.

mod addresses; // the VIPs
mod balancers; // the keys of a load balancer and its backends
mod check_lists; // a list in the `healthCheck` of a VIP
mod cloud_init; // the file for a first boot
mod command_line; // help, version and error messages
mod commands; // commands that are written as one text
mod files; // whole files: valid ones, invalid ones, those of 2020
mod here; // `check --here`
mod holder_choice; // the keys that say who chooses the holder
mod hostile; // files that no person would write
mod imported; // files of other programs
mod old_spellings; // keys and flags that have other names now
mod sample; // `sample`, flags and environment variables
mod witnesses; // nodes that only vote, and keys without effect

use kube_vip_config::{Config, ConfigOverrides, check_text};
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

/// A configuration file of 2020, split into its top-level keys.
const OLD: [&str; 9] = [
    "remotePeers:\n- port: 10000\n  address: 192.168.0.2\n  id: server2\n- id: server3\n  port: \"10000\"\n  address: 192.168.0.3\n",
    "localPeer:\n  id: server1\n  address: 192.168.0.1\n  port: 10000\n",
    "vip: 192.168.0.75\n",
    "gratuitousARP: true\n",
    "singleNode: false\n",
    "startAsLeader: true\n",
    "interface: ens192\n",
    "addPeersAsBackends: false\n",
    "loadBalancers:\n- name: API Server\n  type: TCP\n  port: 6443\n  bindToVip: true\n  backendPort: 0\n  backends:\n  - port: 6444\n    address: 192.168.0.70\n    url: \"\"\n  - address: 192.168.0.71\n    port: 6444\n",
];

fn root() -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR"))
}

/// Returns the program under test, without the environment variables that `sample` reads.
fn kube_vip(args: &[&str]) -> Command {
    let mut command = lab::node::kube_vip();
    command.args(args);
    for (name, _) in std::env::vars_os().filter(|(n, _)| {
        n.to_string_lossy().starts_with("vip_") || n.to_string_lossy().starts_with("lb_")
    }) {
        command.env_remove(name);
    }
    command
}

fn run(args: &[&str]) -> (i32, String, String) {
    output_of(kube_vip(args).output().expect("the binary can be started"))
}

fn output_of(output: Output) -> (i32, String, String) {
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    (output.status.code().unwrap_or(-1), text(&output.stdout), text(&output.stderr))
}

/// Checks a configuration and loads it for a machine with these addresses.
fn load(text: &str, own: &[&str]) -> Result<Config, String> {
    let own: Vec<IpAddr> = own.iter().map(|a| a.parse().expect("an address")).collect();
    let draft =
        check_text(Path::new("f"), text, &ConfigOverrides::default()).map_err(|p| p.to_string())?;
    // Clear the original text, so that different texts with the same meaning are equal.
    draft
        .resolve(&own, None)
        .map(|placed| Config { text: Default::default(), ..placed.config })
        .map_err(|p| p.to_string())
}
