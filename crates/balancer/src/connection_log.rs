//! The lines of the log that say how a TCP connection or a UDP session has ended.

use crate::engine::ForwardingEngine;
use kube_vip_config::LoggedConnections;
use kube_vip_sys::clock::Instant;
use std::collections::BTreeMap;
use std::fmt::{self, Display};
use std::net::SocketAddr;
use std::time::Duration;

/// The target of the lines of `log: all`. They can be a flood, so the logger keeps them apart.
pub const ALL_CONNECTIONS_TARGET: &str = "kube_vip_all_connections";
/// The target of those among them that `log: errors` would have too. No flood may crowd them out.
pub const FIRST_ERRORS_TARGET: &str = "kube_vip_first_errors";

/// With `log: errors`, equal errors get one line in this time, which spares SD cards.
const REPEAT_INTERVAL: Duration = Duration::from_mins(1);

/// Who has ended a connection or session, and why. docs/load-balancing.md explains the words.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum EndCause {
    Closed,
    ClientReset,
    /// The client's machine has stopped answering.
    ClientTimeout,
    BackendReset,
    /// The backend's machine has stopped answering.
    Timeout,
    NoBackend,
    Idle,
    /// Like `Idle`, but it was the backend's turn.
    Unanswered,
    /// The backend has failed its health check, or refuses datagrams.
    BackendDown,
    /// All clients go to a backup, or return from it.
    Switched,
    /// `cordon --backend --close`.
    Cordoned,
    /// A reload has removed the backend, the load balancer or its VIP.
    Removed,
    /// This node lacks descriptors, ports or memory.
    Overload,
    Moved,
    Stopped,
}

impl EndCause {
    const fn word(self) -> &'static str {
        match self {
            Self::Closed => "closed",
            Self::ClientReset => "client-reset",
            Self::ClientTimeout => "client-timeout",
            Self::BackendReset => "backend-reset",
            Self::Timeout => "timeout",
            Self::NoBackend => "no-backend",
            Self::Idle | Self::Unanswered => "idle",
            Self::BackendDown => "backend-down",
            Self::Switched => "switched",
            Self::Cordoned => "cordoned",
            Self::Removed => "removed",
            Self::Overload => "overload",
            Self::Moved => "moved",
            Self::Stopped => "stopped",
        }
    }

    /// Returns false if the client has ended it. A move and a stop have lines of their own.
    const fn is_error(self) -> bool {
        use EndCause::{ClientReset, ClientTimeout, Closed, Moved, Stopped};
        !matches!(self, Closed | ClientReset | ClientTimeout | Moved | Stopped)
    }
}

/// What a connection or session has done so far.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Traffic {
    pub started_at: Instant,
    pub bytes_from_client: u64,
    pub bytes_to_client: u64,
}

impl Traffic {
    pub(crate) const fn new(started_at: Instant) -> Self {
        Self { started_at, bytes_from_client: 0, bytes_to_client: 0 }
    }
}

/// A connection or session that ends now.
#[derive(Clone, Copy)]
pub(crate) struct EndedClient {
    /// Index of the listener.
    pub listener: usize,
    pub address: SocketAddr,
    pub backend_slot: u16,
    pub traffic: Traffic,
    pub cause: EndCause,
}

/// The fields of a line, apart from the load balancer.
#[derive(Clone, Copy, Debug)]
struct Fields {
    client: SocketAddr,
    backend: Option<SocketAddr>,
    duration: Duration,
    traffic: Traffic,
    cause: EndCause,
}

/// A line of the log.
struct Line<'a> {
    balancer: &'a str,
    fields: Fields,
    /// How many lines with this backend and cause were left out since the last one.
    skipped: u64,
}

impl Display for Line<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { balancer, skipped, .. } = self;
        let Fields { client, backend, duration, traffic, cause } = self.fields;

        let needs_no_quotes = |letter: char| letter.is_alphanumeric() || "-_.:/".contains(letter);
        if balancer.chars().all(needs_no_quotes) {
            write!(f, "balancer={balancer}")?;
        } else {
            write!(f, "balancer={balancer:?}")?;
        }

        // A socket for all addresses shows IPv4 clients as IPv6.
        write!(f, " client={}", SocketAddr::new(client.ip().to_canonical(), client.port()))?;
        match backend {
            Some(backend) => write!(f, " backend={backend}")?,
            None => f.write_str(" backend=-")?,
        }

        write!(f, " seconds={}.{:03}", duration.as_secs(), duration.subsec_millis())?;
        write!(f, " in={} out={}", traffic.bytes_from_client, traffic.bytes_to_client)?;
        write!(f, " end={}", cause.word())?;
        if *skipped > 0 {
            write!(f, " skipped={skipped}")?;
        }
        Ok(())
    }
}

/// Errors that share one line a minute.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct ErrorKind {
    balancer: String,
    backend: Option<SocketAddr>,
    cause: EndCause,
}

/// The errors of one kind since its last line.
#[derive(Debug)]
struct Repeats {
    logged_at: Instant,
    count: u64,
    latest: Fields,
}

/// Decides which errors get a line. Pure.
#[derive(Debug, Default)]
pub(crate) struct RecentErrors(BTreeMap<ErrorKind, Repeats>);

impl RecentErrors {
    /// Returns true if the error is the first of its kind, and should be logged at once. The others
    /// get a line later, unless they have one by `log: all`.
    fn add(
        &mut self,
        balancer: &str,
        fields: Fields,
        log: LoggedConnections,
        now: Instant,
    ) -> bool {
        let Fields { backend, cause, .. } = fields;
        let kind = ErrorKind { balancer: balancer.to_owned(), backend, cause };
        let Some(repeats) = self.0.get_mut(&kind) else {
            self.0.insert(kind, Repeats { logged_at: now, count: 0, latest: fields });
            return true;
        };

        repeats.count += u64::from(log == LoggedConnections::Errors);
        repeats.latest = fields;
        false
    }

    /// Returns the latest error of each kind whose minute is over. Forgets the kinds without one.
    fn take_due_lines(&mut self, now: Instant) -> Vec<String> {
        let mut lines = Vec::new();
        self.0.retain(|kind, repeats| {
            if now < repeats.logged_at + REPEAT_INTERVAL {
                return true;
            }
            let Some(skipped) = repeats.count.checked_sub(1) else { return false };

            let line = Line { balancer: &kind.balancer, fields: repeats.latest, skipped };
            lines.push(line.to_string());
            repeats.logged_at = now;
            repeats.count = 0;
            true
        });
        lines
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Logs the errors that have waited until `now`.
    pub(crate) fn log_due_lines(&mut self, now: Instant) {
        for line in self.take_due_lines(now) {
            log::info!("{line}");
        }
    }
}

impl ForwardingEngine {
    /// Logs the end of a client, as far as its load balancer's `log` asks for that.
    pub(crate) fn log_end(&mut self, client: EndedClient) {
        let listener = &self.listeners[client.listener];
        let log = listener.config.log;
        let is_error = client.cause.is_error() && !listener.config.udp;
        let is_logged = match log {
            LoggedConnections::Errors => is_error,
            LoggedConnections::All => true,
            LoggedConnections::None => false,
        };
        if !is_logged {
            return;
        }

        let fields = Fields {
            client: client.address,
            backend: listener.pool.get(client.backend_slot).map(|backend| backend.address),
            duration: self.now - client.traffic.started_at,
            traffic: client.traffic,
            cause: client.cause,
        };
        let line = Line { balancer: &listener.config.name, fields, skipped: 0 };

        let is_first_error =
            is_error && self.recent_errors.add(line.balancer, fields, log, self.now);
        match log {
            LoggedConnections::All if is_first_error => {
                log::info!(target: FIRST_ERRORS_TARGET, "{line}")
            }
            LoggedConnections::All => log::info!(target: ALL_CONNECTIONS_TARGET, "{line}"),
            _ if is_first_error => log::info!("{line}"),
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use LoggedConnections::Errors;

    fn at(secs: u64) -> Instant {
        Instant::default() + Duration::from_secs(secs)
    }

    fn reset_by(backend: u8, client_port: u16) -> Fields {
        Fields {
            client: SocketAddr::new("::ffff:192.0.2.50".parse().expect("an address"), client_port),
            backend: Some(SocketAddr::from(([192, 0, 2, backend], 8080))),
            duration: Duration::from_millis(4),
            traffic: Traffic { bytes_from_client: 412, ..Traffic::new(at(0)) },
            cause: EndCause::BackendReset,
        }
    }

    #[test]
    fn no_name_can_forge_a_field() {
        let rest = "client=192.0.2.50:1 backend=192.0.2.71:8080 seconds=0.004 in=412 out=0 end=backend-reset";
        for (balancer, written) in [
            ("büro-1", "büro-1"),
            ("a b", r#""a b""#),
            ("end=closed", r#""end=closed""#),
            (r#"a\" client=1"#, r#""a\\\" client=1""#),
            ("a\u{a0}b", r#""a\u{a0}b""#),
        ] {
            let line = Line { balancer, fields: reset_by(71, 1), skipped: 0 };
            assert_eq!(line.to_string(), format!("balancer={written} {rest}"));
        }
    }

    #[test]
    fn equal_errors_get_one_line_a_minute_and_all_are_counted() {
        let mut errors = RecentErrors::default();
        assert!(errors.add("web", reset_by(71, 1), Errors, at(0)));
        assert!((2..=1000).all(|port| !errors.add("web", reset_by(71, port), Errors, at(1))));
        assert!(errors.add("web", reset_by(72, 1), Errors, at(1)), "another backend");
        assert!(errors.add(
            "web",
            Fields { cause: EndCause::Idle, ..reset_by(71, 1) },
            Errors,
            at(1)
        ));

        assert_eq!(errors.take_due_lines(at(59)), [""; 0]);
        let [line] = &errors.take_due_lines(at(61))[..] else { panic!("one kind has repeated") };
        assert!(
            line.contains("client=192.0.2.50:1000 ") && line.ends_with(" skipped=998"),
            "{line}"
        );

        assert!(!errors.add("web", reset_by(71, 1), Errors, at(62)), "it has just had a line");
        assert_eq!(errors.take_due_lines(at(121)).len(), 1);
        assert_eq!(errors.take_due_lines(at(181)), [""; 0]);
        assert!(errors.is_empty());
    }
}
