//! The tests with real processes, sockets and kernels. Each says what it needs from the machine; see
//! `lab::runner`. `cargo test --test system net::election` runs those of one file.
//!
//! They are one binary, so that their common code is compiled once, and all of them wait side by side.
#![allow(clippy::unwrap_used)]

#[macro_use]
extern crate lab_macros;

mod config; // configuration files and the command line
mod forwarder; // the load balancer with real sockets
mod keeper; // the keeper with the real kernel
mod layout; // which crate may use which
mod nemesis; // whole clusters under random faults
mod net; // whole clusters in private networks
mod static_build; // the scripts for the static binaries

use std::process::ExitCode;

/// These begin first, so that the run doesn't end with one of them alone. Tests about time still come last.
const LONGEST: [&str; 15] = [
    "two_new_disks",
    "pair::a_router",
    "nemesis::",
    "kubernetes",
    "go_program",
    "imported",
    "net::pair",
    "worn_card",
    "flapping",
    "half_closed",
    "health_checks",
    "members",
    "routed",
    "keeper::",
    "net::",
];

fn main() -> ExitCode {
    lab::node::set_built_binary(env!("CARGO_BIN_EXE_kube-vip"));

    let arguments: Vec<String> = std::env::args().skip(1).collect();
    match arguments.first().map(String::as_str) {
        Some("--nemesis") => nemesis::run::main(&arguments[1..]),
        Some("--upgrade-from") => net::upgrade::main(arguments.get(1).expect("a program")),
        Some(forwarder::ECHO_SERVER_FLAG) => forwarder::run_echo_server(),
        _ => lab::run_tests(&LONGEST),
    }
}
