//! The error that prevents the keeper or `kube-vip node cleanup` from starting.

use std::io;

#[derive(Debug, thiserror::Error)]
#[error("{text}")]
pub struct KeeperOpenError {
    /// Decides the exit code.
    pub kind: KeeperOpenErrorKind,
    text: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeeperOpenErrorKind {
    Privileges,
    /// The interface doesn't exist or can't have the VIP.
    Interface,
    /// Another keeper on this host has the VIP.
    OtherKeeper,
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
        let kind =
            if is_denied { KeeperOpenErrorKind::Privileges } else { KeeperOpenErrorKind::Other };
        match capability.filter(|_| is_denied) {
            Some(capability) => Self::new(kind, format!("can't {task}: {e} (needs {capability})")),
            None => Self::new(kind, format!("can't {task}: {e}")),
        }
    }
}
