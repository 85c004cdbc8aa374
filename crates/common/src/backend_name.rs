//! How an administrator names backends in a command.

use serde::{Deserialize, Serialize};
use std::fmt;

/// The argument of `--backend`: a machine, with one of its ports or with all.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct BackendName {
    /// An IP address in its usual form, or a host name in lower case.
    pub host: String,
    /// `None`: all ports.
    pub port: Option<u16>,
}

impl BackendName {
    /// Returns true if this name stands for all that `other` does, whatever the configuration is.
    pub fn includes(&self, other: &Self) -> bool {
        self.host == other.host && self.port.is_none_or(|port| other.port == Some(port))
    }
}

impl fmt::Display for BackendName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let host = &self.host;
        match self.port {
            None => f.write_str(host),
            Some(port) if host.contains(':') => write!(f, "[{host}]:{port}"),
            Some(port) => write!(f, "{host}:{port}"),
        }
    }
}
