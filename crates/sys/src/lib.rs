//! Safe wrappers of system calls. This is the only crate with `unsafe` code, and each `unsafe`
//! block has a SAFETY comment.
#![warn(missing_docs, unreachable_pub)]
#![allow(unsafe_code)]

pub mod capabilities;
pub mod clock;
pub mod directories;
pub mod epoll;
pub mod file;
pub mod host;
pub mod ipc;
pub mod name_lookup;
pub mod netlink;
pub mod packet;
pub mod pod;
pub mod process;
pub mod programs; // runs hooks and the programs of health checks
pub mod reactor; // waits for sockets and timers of a thread
pub mod runtime; // clock, timers and tasks; the simulator replaces them
pub mod service_manager;
pub mod splice;
pub mod state_writer; // the only way to write to the state directory
pub mod tcp;
pub mod udp;
pub mod writers;

use nix::errno::{Errno, ErrnoSentinel};
use std::io;

/// Returns the result of a system call, or its error if that is -1.
fn check<T: ErrnoSentinel + PartialEq>(result: T) -> io::Result<T> {
    Ok(Errno::result(result)?)
}

/// Repeats a system call as long as signals interrupt it.
fn retry_interrupted(mut call: impl FnMut() -> nix::Result<usize>) -> io::Result<usize> {
    loop {
        match call() {
            Err(Errno::EINTR) => {}
            other => return Ok(other?),
        }
    }
}

/// Returns the text of an error without its number, for example `Connection refused`.
pub fn error_text(e: &io::Error) -> String {
    match e.raw_os_error() {
        Some(code) => Errno::from_raw(code).desc().to_string(),
        None => e.to_string(),
    }
}
