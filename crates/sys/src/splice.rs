//! Moves bytes between sockets through a pipe with splice(2), without copying them to user space.

use super::retry_interrupted;
use nix::errno::Errno;
use nix::fcntl::{FcntlArg, OFlag, SpliceFFlags, fcntl, splice};
use std::io;
use std::os::fd::{AsFd, OwnedFd};

/// A pipe for splicing.
#[derive(Debug)]
pub struct Pipe {
    read_end: OwnedFd,
    write_end: OwnedFd,
    /// Number of bytes in the pipe, which may be more than its nominal size.
    pub len: usize,
}

/// Nominal sizes to try in this order. The last one is the kernel's default. Splicing through
/// smaller pipes isn't worth it.
const PIPE_SIZES: [i32; 3] = [1 << 20, 1 << 18, 1 << 16];

/// MOVE lets old kernels move pages instead of copying them. MORE isn't used, because it would
/// delay the last bytes by up to a second.
const SPLICE_FLAGS: SpliceFFlags =
    SpliceFFlags::SPLICE_F_MOVE.union(SpliceFFlags::SPLICE_F_NONBLOCK);

impl Pipe {
    /// Creates a pipe of 1 MiB, or of 256 or 64 KiB if the user's quota allows no more (pipe(7),
    /// `pipe-user-pages-soft`). Fails if the pipe would be even smaller.
    pub fn new() -> io::Result<Self> {
        let (read_end, write_end) = nix::unistd::pipe2(OFlag::O_CLOEXEC | OFlag::O_NONBLOCK)?;
        if !PIPE_SIZES.iter().any(|&size| fcntl(&write_end, FcntlArg::F_SETPIPE_SZ(size)).is_ok()) {
            let size = fcntl(&write_end, FcntlArg::F_GETPIPE_SZ)?;
            if size < PIPE_SIZES[2] {
                return Err(Errno::EPERM.into());
            }
        }
        Ok(Self { read_end, write_end, len: 0 })
    }

    /// Moves as many bytes as fit from `socket` into the pipe. Returns their number, or 0 after a
    /// FIN.
    ///
    /// EAGAIN can mean that the socket is empty, or that the pipe is full. So it only proves an
    /// empty socket if the pipe was empty before the call.
    pub fn fill_from(&mut self, socket: impl AsFd) -> io::Result<usize> {
        let n = retry_interrupted(|| {
            splice(&socket, None, &self.write_end, None, 1 << 30, SPLICE_FLAGS)
        })?;
        self.len += n;
        Ok(n)
    }

    /// Moves bytes from the pipe to `socket` and returns their number.
    pub fn drain_to(&mut self, socket: impl AsFd) -> io::Result<usize> {
        let n = retry_interrupted(|| {
            splice(&self.read_end, None, &socket, None, self.len, SPLICE_FLAGS)
        })?;
        self.len = self.len.saturating_sub(n);
        Ok(n)
    }
}
