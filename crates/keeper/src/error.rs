//! The error that prevents the keeper or `kube-vip node cleanup` from starting.

use std::io;

/// Why the keeper can't start, with a text for the administrator.
#[derive(Debug, thiserror::Error)]
#[error("{text}")]
pub struct KeeperOpenError {
    /// Decides the exit code.
    pub kind: KeeperOpenErrorKind,
    text: String,
}

/// The cause of a [`KeeperOpenError`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeeperOpenErrorKind {
    /// The process lacks a capability.
    Privileges,
    /// The interface doesn't exist or can't have the VIP.
    Interface,
    /// Another keeper on this host has the VIP.
    OtherKeeper,
    /// Any other error of the operating system.
    Other,
}

impl KeeperOpenError {
    pub(super) fn new(kind: KeeperOpenErrorKind, text: impl Into<String>) -> Self {
        Self { kind, text: text.into() }
    }

    /// Creates an error from an OS error. `task` completes the sentence "can't …". `capability` is
    /// what the task needs, if it needs any.
    pub(super) fn from_io_error(task: &str, capability: Option<&str>, e: &io::Error) -> Self {
        let is_denied = matches!(e.raw_os_error(), Some(libc::EPERM | libc::EACCES));
        if !is_denied {
            return Self::new(KeeperOpenErrorKind::Other, format!("can't {task}: {e}"));
        }

        let text = match capability {
            Some(capability) => format!("can't {task}: {e} (needs {capability})"),
            None => format!("can't {task}: {e}"),
        };
        Self::new(KeeperOpenErrorKind::Privileges, text)
    }
}
