//! The forwarder with real sockets: data arrives completely or the connection visibly breaks, and
//! no connection has to wait for another.

mod bytes;
mod choice;
mod connection_log;
mod cordons;
mod ends;
mod freezes;
mod limits;
mod moves;
mod paths;
mod proxy_header;
mod proxy_peers;
mod queue;
mod random_endings;
mod reload;
pub mod rig;
mod slow_readers;
pub mod slow_transfer;
mod stops;
mod turns;
mod udp;
mod vip;
mod waiting;

use std::io::Read;
use std::process::ExitCode;

/// Makes the test binary call [`run_echo_server`].
pub const ECHO_SERVER_FLAG: &str = "--echo-server";

/// An echo server in another process, for tests that use up their own file descriptors. It prints its
/// address, and ends when its standard input does.
pub fn run_echo_server() -> ExitCode {
    println!("{}", rig::backend(rig::echo));
    let _ = std::io::stdin().read(&mut [0]);
    ExitCode::SUCCESS
}
