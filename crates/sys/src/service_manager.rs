//! Notifies the service manager that started this program, with the protocol of sd_notify(3):
//! datagrams of `KEY=value` lines.

use kube_vip_common::os_error::OsError;
use socket2::{Domain, SockAddr, Socket, Type};
use std::env;
use std::ffi::OsStr;
use std::io::{self, ErrorKind};
use std::os::linux::net::SocketAddrExt;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::path::Path;
use std::time::Duration;

const NOTIFY_VARIABLES: [&str; 3] = ["NOTIFY_SOCKET", "WATCHDOG_USEC", "WATCHDOG_PID"];

const SYSTEM_BUS: &str = "/run/dbus/system_bus_socket";

/// Returns true if systemd is the init system; see sd_booted(3).
pub fn is_booted() -> bool {
    Path::new("/run/systemd/system").exists()
}

/// Returns true if systemd runs without D-Bus, as on DietPi. `systemctl` then only works for root.
pub fn lacks_bus() -> bool {
    if !is_booted() || env::var_os("DBUS_SYSTEM_BUS_ADDRESS").is_some() {
        return false;
    }

    // The socket's file stays when D-Bus is stopped.
    let connect = || {
        let socket = Socket::new(Domain::UNIX, Type::STREAM.nonblocking(), None)?;
        socket.connect(&SockAddr::unix(SYSTEM_BUS)?)
    };
    connect().is_err_and(|e| matches!(e.kind(), ErrorKind::NotFound | ErrorKind::ConnectionRefused))
}

/// Returns false if `systemctl` fails for this process, whatever the state of a unit is.
pub fn can_ask_systemd() -> bool {
    nix::unistd::geteuid().is_root() || !lacks_bus()
}

/// The connection to the service manager.
#[derive(Debug)]
pub struct ServiceManager {
    socket: UnixDatagram,
    address: SocketAddr,
    watchdog: Option<Duration>,
}

impl ServiceManager {
    /// Finds the service manager through the environment variables that it has set, if there is
    /// one.
    ///
    /// Removes these variables, so that programs which this one starts don't send notifications in
    /// its name. Call it in the process that the service manager started, and before starting
    /// threads.
    ///
    /// # Errors
    /// If the variables are set but notifications can't be sent.
    pub fn take_from_environment() -> Result<Option<Self>, OsError> {
        let [socket, usec, pid] = NOTIFY_VARIABLES.map(env::var_os);
        for name in NOTIFY_VARIABLES {
            // SAFETY: the caller has only one thread, so nothing else reads the environment now.
            unsafe { env::remove_var(name) };
        }

        let Some(name) = socket.filter(|name| !name.is_empty()) else { return Ok(None) };
        let watchdog = parse_watchdog(usec.as_deref(), pid.as_deref(), std::process::id());
        let opened = parse_address(&name).and_then(|address| Self::open(address, watchdog));

        match opened {
            Ok(manager) => Ok(Some(manager)),
            Err(e) => {
                let action =
                    format!("notify the service manager at NOTIFY_SOCKET={}", name.display());
                Err(OsError::new(action, e))
            }
        }
    }

    /// Opens a socket to send notifications to `address`. See [`ServiceManager::watchdog`].
    pub fn open(address: SocketAddr, watchdog: Option<Duration>) -> io::Result<Self> {
        let socket = UnixDatagram::unbound()?;
        socket.set_nonblocking(true)?;
        Ok(Self { socket, address, watchdog })
    }

    /// Returns the time after which the service manager kills this program unless it receives
    /// `WATCHDOG=1`.
    pub fn watchdog(&self) -> Option<Duration> {
        self.watchdog
    }

    /// Sends one or more lines without waiting. Returns false if they couldn't be sent.
    pub fn send_lines(&self, lines: &str) -> bool {
        self.socket.send_to_addr(lines.as_bytes(), &self.address).is_ok()
    }
}

/// Parses a path, or `@` and an abstract name.
fn parse_address(name: &OsStr) -> io::Result<SocketAddr> {
    match name.as_bytes() {
        [b'@', rest @ ..] if !rest.is_empty() => SocketAddr::from_abstract_name(rest),
        [b'/', ..] => SocketAddr::from_pathname(name),
        _ => Err(io::Error::new(io::ErrorKind::Unsupported, "neither a path nor an abstract name")),
    }
}

/// Returns the watchdog's time if `pid` is this process or not set.
fn parse_watchdog(usec: Option<&OsStr>, pid: Option<&OsStr>, own_pid: u32) -> Option<Duration> {
    if let Some(pid) = pid
        && parse_number(pid) != Some(own_pid.into())
    {
        return None;
    }

    match parse_number(usec?)? {
        0 => None,
        micros => Some(Duration::from_micros(micros)),
    }
}

fn parse_number(text: &OsStr) -> Option<u64> {
    text.to_str()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sending_works_with_both_kinds_of_addresses_and_never_waits() {
        let unique = format!("kube-vip-notify-{}", std::process::id());
        let path = env::temp_dir().join(&unique);
        for name in [path.clone().into_os_string(), format!("@{unique}").into()] {
            let address = parse_address(&name).expect("an address");
            let listener = UnixDatagram::bind_addr(&address).expect("bound");
            let manager = ServiceManager::open(address, None).expect("opened");
            assert!(manager.send_lines("READY=1\nSTATUS=follower of n2"));
            let mut buffer = [0; 64];
            let n = listener.recv(&mut buffer).expect("a notification");
            assert_eq!(&buffer[..n], b"READY=1\nSTATUS=follower of n2");
            let queued = (0..100_000).take_while(|_| manager.send_lines("WATCHDOG=1")).count();
            assert!(queued < 100_000, "sending must fail when the queue is full");
        }
        std::fs::remove_file(path).expect("removed");
    }

    #[test]
    fn other_addresses_are_rejected() {
        for name in ["", "@", "run/notify", "vsock:2:1234"] {
            assert!(parse_address(OsStr::new(name)).is_err(), "{name}");
        }
    }

    #[test]
    fn the_watchdog_applies_only_to_its_process() {
        let parse = |usec: &str, pid: Option<&str>| {
            parse_watchdog(Some(OsStr::new(usec)), pid.map(OsStr::new), 7)
        };
        assert_eq!(parse("10000000", Some("7")), Some(Duration::from_secs(10)));
        assert_eq!(parse("10000000", None), Some(Duration::from_secs(10)));
        for (usec, pid) in [
            ("10000000", Some("8")),
            ("10000000", Some("x")),
            ("0", Some("7")),
            ("ten", None),
            ("-1", None),
        ] {
            assert_eq!(parse(usec, pid), None, "{usec} {pid:?}");
        }
        assert_eq!(parse_watchdog(None, None, 7), None);
    }
}
