//! Where the control socket of a running node is.

use crate::STATE_ROOT;
use std::io;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};

/// Returns where the socket is if it can't be at `path`, e.g. `/var/lib/kube-vip/pi1/control.sock`.
pub fn second_path(path: &Path) -> PathBuf {
    Path::new(STATE_ROOT).join(path.file_stem().unwrap_or_default()).join("control.sock")
}

/// Connects to the running daemon.
pub fn connect(path: &Path) -> io::Result<UnixStream> {
    UnixStream::connect(path).or_else(|e| UnixStream::connect(second_path(path)).map_err(|_| e))
}
