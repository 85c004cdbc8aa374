//! What SECURITY.md says about a keeper that was taken over, and about the reader of the file.

use kube_vip_keeper::{Reader, enter_sandbox};
use kube_vip_sys::capabilities::effective_capabilities;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::net::{UnixListener, UnixStream};
use std::process::Command;

/// Makes a process the one that a socket sends its signals to.
#[allow(unsafe_code)] // nix has no wrapper
fn send_signals_to(process: Pid) -> io::Result<()> {
    let (socket, _) = UnixStream::pair()?;
    // SAFETY: the descriptor is open, and F_SETOWN takes a number.
    let result = unsafe { libc::fcntl(socket.as_raw_fd(), libc::F_SETOWN, process.as_raw()) };
    Ok(nix::errno::Errno::result(result).map(drop)?)
}

#[test]
#[needs(Namespaces, NoEmulator)]
fn forbidden_calls_fail_and_kill_nobody() {
    let sleep = || Command::new("sleep").arg("100").spawn().expect("sleep");
    let [daemon, other] = [sleep(), sleep()].map(|child| Pid::from_raw(child.id() as i32));
    let _systemd = UnixListener::bind("/run/systemd.sock").expect("a socket");
    std::fs::write("/run/file", "text").expect("a file");
    let attempts = || {
        let results: [io::Result<()>; 8] = [
            std::fs::read("/run/file").map(drop),
            kill(daemon, Signal::SIGCONT).map_err(Into::into),
            kill(other, Signal::SIGCONT).map_err(Into::into),
            std::fs::write("/run/file", "more"),
            std::fs::create_dir_all("/run/directory").and(std::fs::remove_dir("/run/directory")),
            UnixStream::connect("/run/systemd.sock").map(drop),
            Command::new("true").status().map(drop),
            send_signals_to(other),
        ];
        results.map(|result| result.is_ok())
    };
    assert_eq!(attempts(), [true; 8], "without the filter");
    let in_sandbox = || enter_sandbox(Some(daemon)).ok().map(|()| attempts());
    let mut reader = Reader::start(in_sandbox).expect("a process");
    let results: Option<[bool; 8]> = reader.result().expect("it survives");
    let results = results.expect("the kernel has seccomp");
    assert_eq!(results, [true, true, false, false, false, false, false, false]);
}

#[test]
#[needs(Namespaces)]
fn the_reader_has_no_capabilities() {
    let read = || effective_capabilities().ok().map(|set| set.bits());
    assert!(read() > Some(0));
    let in_reader = Reader::start(read).and_then(|mut reader| reader.result());
    assert_eq!(in_reader.ok(), Some(Some(0u64)));
}
