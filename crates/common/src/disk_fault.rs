//! Why the state directory can't be written, and what to do about it.

use std::io::{self, ErrorKind};

/// Why the state directory can't be written. The text continues "can't write to the state directory:".
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DiskFault {
    /// The file system is mounted read-only, or the kernel has made it so after an error.
    #[error(
        "the disk is read-only, which is typical of a worn SD card. See `dmesg`, and replace the card or remount it for writing"
    )]
    ReadOnly,
    /// The file system has no blocks or no inodes left.
    #[error("the disk is full. Free some space")]
    Full,
    /// Work on the directory has neither ended nor failed for a long time.
    #[error("the disk hangs. See `dmesg`, and replace the card or disk if this happens again")]
    Stalled,
    /// The daemon's user may not write there.
    #[error("permission denied. Make kube-vip's user the owner of the directory")]
    Denied,
    /// Any other error, with the kernel's text.
    #[error("{0}. The disk may be defective: see `dmesg`")]
    Other(String),
}

impl From<&io::Error> for DiskFault {
    fn from(error: &io::Error) -> Self {
        match error.kind() {
            ErrorKind::ReadOnlyFilesystem => Self::ReadOnly,
            ErrorKind::StorageFull | ErrorKind::QuotaExceeded => Self::Full,
            ErrorKind::PermissionDenied => Self::Denied,
            _ => Self::Other(error.to_string()),
        }
    }
}
