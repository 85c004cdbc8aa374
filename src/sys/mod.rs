//! Safe wrappers of system calls. This is the only module with `unsafe` code, and each `unsafe`
//! block has a SAFETY comment.
#![allow(unsafe_code)]

pub mod capabilities;
pub mod clock;
pub mod epoll;
pub mod file;
pub mod host;
pub mod ipc;
pub mod name_lookup;
pub mod netlink;
pub mod packet;
pub mod process;
pub mod service_manager;
pub mod splice;
pub mod tcp;
pub mod terminal;
pub mod udp;
pub mod writers;

/// Returns the text of an error without its number, for example `Connection refused`.
pub fn error_text(e: &std::io::Error) -> String {
    e.raw_os_error()
        .map_or_else(|| e.to_string(), |code| nix::errno::Errno::from_raw(code).desc().to_string())
}
