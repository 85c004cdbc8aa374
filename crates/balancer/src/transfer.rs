//! Moves data from one socket of a connection to the other, until the end of the stream or a reset.
//!
//! The sockets are edge-triggered, so flags remember what epoll reported until a call returns
//! EAGAIN. Data is only stored while its destination is blocked. A direction starts by copying
//! through a buffer that all connections share. After two full reads in a row it uses splice(2)
//! through a borrowed pipe, and after four small splices in a row it copies again.
//!
//! epoll also reports a reset as "the peer has sent FIN" (RDHUP). After any call has returned the
//! reset's error, read(2) returns 0 as it does after a FIN. To avoid passing on a truncated stream
//! as a complete one, [`DEAD`] remembers the reset and is checked first.

use super::pipe_pool::PipePool;
use kube_vip_sys::epoll::ReadyEvent;
use kube_vip_sys::{splice::Pipe, tcp};
use std::io::{self, ErrorKind::WouldBlock};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

/// Maximum number of bytes per read, and the size of the shared buffer.
const MAX_READ_BYTES: usize = 64 << 10;
/// Maximum number of bytes per read if the destination was blocked recently. What it doesn't accept
/// has to be stored.
const SLOW_READ_BYTES: usize = 16 << 10;
/// Splices of fewer bytes aren't worth a pipe.
const MIN_SPLICE_BYTES: usize = 16 << 10;

/// The socket may have data to read.
pub(crate) const READABLE: u16 = 1;
/// The socket has room to send.
pub(crate) const WRITABLE: u16 = 1 << 1;
/// epoll reported that the peer has sent FIN, or a reset.
const RDHUP: u16 = 1 << 2;
/// Both directions are shut down.
const HUP: u16 = 1 << 3;
/// The connection is broken: sending fails, and the data that can still be read is incomplete.
pub(crate) const DEAD: u16 = 1 << 4;
/// All data up to the peer's FIN was read.
const EOF: u16 = 1 << 5;
pub(crate) const FIN_SENT: u16 = 1 << 6;
const USE_SPLICE: u16 = 1 << 7;
/// This direction has used splice at least once.
const HAS_SPLICED: u16 = 1 << 8;
/// The destination was blocked at the last send.
const DESTINATION_SLOW: u16 = 1 << 9;
/// Urgent data arrived. From then on a short read doesn't mean that the socket is empty, and
/// splice(2) never gets past the urgent mark.
const URGENT: u16 = 1 << 10;

/// Buffers that all connections share.
#[derive(Debug)]
pub(crate) struct ScratchBuffers {
    buf: Box<[u8]>,
    pub pipes: PipePool,
    /// Bytes read since the caller last set this to 0.
    pub bytes_read: usize,
    /// Bytes of stored data sent since the caller last set this to 0.
    pub bytes_flushed: usize,
}

impl ScratchBuffers {
    pub(crate) fn new(max_pipes: usize) -> Self {
        Self {
            buf: vec![0; MAX_READ_BYTES].into_boxed_slice(),
            pipes: PipePool::new(max_pipes),
            bytes_read: 0,
            bytes_flushed: 0,
        }
    }
}

/// What to do after [`ConnectionHalf::transfer_to`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TransferStep {
    /// Wait for the next event.
    Idle,
    /// Call it again after other connections had their turn.
    Again,
    /// The source was reset, and the data that it had sent before is passed on.
    Broken,
}

#[derive(Debug)]
enum UnsentData {
    Nothing,
    Bytes(Box<UnsentBytes>),
    Pipe(Pipe),
}

#[derive(Debug)]
struct UnsentBytes {
    bytes: Box<[u8]>,
    sent: usize,
}

/// One socket of a connection, and the data that was read from it.
#[derive(Debug)]
pub(crate) struct ConnectionHalf {
    /// None until the connect has started.
    fd: Option<OwnedFd>,
    flags: u16,
    /// Number of full reads in a row while copying, or of small ones while splicing.
    streak: u8,
    /// Data that was read from this socket and waits for the other one.
    unsent: UnsentData,
}

impl ConnectionHalf {
    pub(crate) const fn new(fd: Option<OwnedFd>) -> Self {
        Self { fd, flags: 0, streak: 0, unsent: UnsentData::Nothing }
    }

    /// Returns true if any of `flags` is set.
    pub(crate) const fn has_flag(&self, flags: u16) -> bool {
        self.flags & flags != 0
    }

    fn set_flags(&mut self, flags: u16) {
        self.flags |= flags;
    }

    fn clear_flags(&mut self, flags: u16) {
        self.flags &= !flags;
    }

    /// Remembers what epoll reported.
    pub(crate) fn on_event(&mut self, event: ReadyEvent) {
        // HUP without an error is a reset whose error was already returned by another call, unless
        // we have sent FIN.
        let dead = event.has_error() || event.is_hung_up() && !self.has_flag(FIN_SENT);
        let ended = event.is_read_closed() || event.is_hung_up() || dead;
        for (is_set, flag) in [
            (event.is_readable() || ended, READABLE),
            (event.is_writable(), WRITABLE),
            (event.is_read_closed(), RDHUP),
            (event.is_hung_up(), HUP),
            (event.has_urgent_data(), URGENT),
            (dead, DEAD),
        ] {
            if is_set {
                self.set_flags(flag);
            }
        }
        if event.has_urgent_data()
            && let Some(fd) = self.fd()
        {
            tcp::keep_urgent_inline(fd);
        }
    }

    pub(crate) fn fd(&self) -> Option<BorrowedFd<'_>> {
        self.fd.as_ref().map(AsFd::as_fd)
    }

    /// Returns true if this side has sent FIN and all its data was passed on.
    pub(crate) const fn is_finished(&self) -> bool {
        self.has_flag(EOF) && matches!(self.unsent, UnsentData::Nothing)
    }

    /// Sends FIN on this socket. Returns false if the connection is broken.
    pub(crate) fn send_fin(&mut self) -> bool {
        self.set_flags(FIN_SENT);
        let sent = self.fd().is_none_or(|fd| tcp::shutdown_write(fd).is_ok());
        if !sent {
            self.mark_broken();
        }
        sent
    }

    /// Sends `bytes` to the other side before any data from this socket, of which none may have
    /// been read yet.
    pub(crate) fn prepend_bytes(&mut self, bytes: &[u8]) {
        self.unsent = match bytes.is_empty() {
            true => UnsentData::Nothing,
            false => UnsentData::Bytes(Box::new(UnsentBytes { bytes: bytes.into(), sent: 0 })),
        };
    }

    /// Takes the socket out, and returns a borrowed pipe to the pool.
    pub(crate) fn take_socket(&mut self, pipes: &mut PipePool) -> Option<OwnedFd> {
        self.drop_unsent(pipes);
        self.flags = 0;
        self.fd.take()
    }

    /// Remembers that a send has failed. The next turn reads the remaining data from this socket
    /// and then resets the other side.
    fn mark_broken(&mut self) {
        self.set_flags(DEAD | READABLE);
    }

    fn drop_unsent(&mut self, pipes: &mut PipePool) {
        if let UnsentData::Pipe(pipe) = std::mem::replace(&mut self.unsent, UnsentData::Nothing) {
            pipes.return_pipe(pipe);
        }
    }

    /// Sends the stored data to `dst`, then reads once from this socket and sends that too.
    pub(crate) fn transfer_to(
        &mut self,
        dst: &mut ConnectionHalf,
        buffers: &mut ScratchBuffers,
    ) -> TransferStep {
        if dst.has_flag(DEAD) {
            self.drop_unsent(&mut buffers.pipes);
            return if self.has_flag(DEAD) { TransferStep::Broken } else { TransferStep::Idle };
        }
        if !dst.has_flag(WRITABLE) {
            return TransferStep::Idle;
        }
        match self.flush_to(dst, buffers) {
            Ok(true) => {}
            Ok(false) => return TransferStep::Idle,
            Err(_) => {
                dst.mark_broken();
                return TransferStep::Again;
            }
        }
        if self.has_flag(EOF) || !self.has_flag(READABLE) {
            return TransferStep::Idle;
        }
        let step = if self.has_flag(USE_SPLICE) && !self.has_flag(URGENT) {
            self.splice_to(dst, buffers)
        } else {
            self.copy_to(dst, buffers)
        };
        let can_continue = dst.has_flag(DEAD)
            || self.has_flag(READABLE) && !self.has_flag(EOF) && dst.has_flag(WRITABLE);
        if step == TransferStep::Idle && can_continue { TransferStep::Again } else { step }
    }

    /// Sends the stored data. Returns true if everything was sent, false if `dst` is blocked, and
    /// an error if `dst` is broken.
    fn flush_to(
        &mut self,
        dst: &mut ConnectionHalf,
        buffers: &mut ScratchBuffers,
    ) -> io::Result<bool> {
        let Some(to) = dst.fd() else { return Ok(false) };
        let blocked = match &mut self.unsent {
            UnsentData::Nothing => return Ok(true),
            UnsentData::Bytes(rest) => match tcp::send(to, &rest.bytes[rest.sent..], false) {
                Ok(n) => {
                    rest.sent += n;
                    buffers.bytes_flushed += n;
                    rest.sent < rest.bytes.len()
                }
                Err(e) if e.kind() == WouldBlock => true,
                Err(e) => return Err(e),
            },
            UnsentData::Pipe(pipe) => {
                let len_before = pipe.len;
                let blocked = drain_pipe(pipe, to)?;
                buffers.bytes_flushed += len_before - pipe.len;
                blocked
            }
        };
        match blocked {
            true => dst.clear_flags(WRITABLE),
            false => self.drop_unsent(&mut buffers.pipes),
        }
        Ok(!blocked)
    }

    fn copy_to(&mut self, dst: &mut ConnectionHalf, buffers: &mut ScratchBuffers) -> TransferStep {
        let (Some(from), Some(to)) = (self.fd(), dst.fd()) else { return TransferStep::Idle };
        let max = if self.has_flag(DESTINATION_SLOW) { SLOW_READ_BYTES } else { MAX_READ_BYTES };
        let n = match tcp::recv(from, &mut buffers.buf[..max]) {
            Ok(0) => return self.on_end_of_stream(dst),
            Ok(n) => n,
            Err(e) => return self.on_read_error(&e),
        };
        buffers.bytes_read += n;
        // A short read has emptied the socket. If the peer has also sent FIN, and didn't reset the
        // connection, this was the last data.
        let drained = n < max && !self.has_flag(URGENT | HUP | DEAD);
        let last = drained && self.has_flag(RDHUP);
        let sent = match tcp::send(to, &buffers.buf[..n], last) {
            Ok(sent) => sent,
            Err(e) if e.kind() == WouldBlock => 0,
            Err(_) => {
                dst.mark_broken();
                return TransferStep::Idle;
            }
        };
        self.clear_flags(if drained { READABLE | DESTINATION_SLOW } else { DESTINATION_SLOW });
        self.set_flags(if last { EOF } else { 0 });
        if sent < n {
            self.prepend_bytes(&buffers.buf[sent..n]);
            self.set_flags(DESTINATION_SLOW);
            dst.clear_flags(WRITABLE);
        }
        self.streak = if n == max { self.streak.saturating_add(1) } else { 0 };
        if self.streak >= 2 && !self.has_flag(URGENT) {
            self.streak = 0;
            self.set_flags(USE_SPLICE);
        }
        TransferStep::Idle
    }

    fn splice_to(
        &mut self,
        dst: &mut ConnectionHalf,
        buffers: &mut ScratchBuffers,
    ) -> TransferStep {
        let Some(from) = self.fd() else { return TransferStep::Idle };
        let Some(mut pipe) = buffers.pipes.borrow_pipe() else {
            self.clear_flags(USE_SPLICE);
            return self.copy_to(dst, buffers);
        };
        let filled = pipe.fill_from(from);
        if matches!(filled, Ok(1..)) {
            self.unsent = UnsentData::Pipe(pipe);
        } else {
            buffers.pipes.return_pipe(pipe);
        }
        let n = match filled {
            Ok(0) => return self.on_end_of_stream(dst),
            Ok(n) => n,
            Err(e) if matches!(e.raw_os_error(), Some(libc::EINVAL | libc::ENOSYS)) => {
                buffers.pipes.disable();
                self.clear_flags(USE_SPLICE);
                return TransferStep::Idle;
            }
            Err(e) => return self.on_read_error(&e),
        };
        buffers.bytes_read += n;
        self.set_flags(HAS_SPLICED);
        self.streak = if n < MIN_SPLICE_BYTES { self.streak + 1 } else { 0 };
        if self.streak >= 4 {
            self.streak = 0;
            self.clear_flags(USE_SPLICE);
        }
        if self.flush_to(dst, buffers).is_err() {
            dst.mark_broken();
        }
        TransferStep::Idle
    }

    /// Handles a read that returned 0: a FIN, or a reset whose error another call has returned.
    ///
    /// A splice into this socket can lose the error, because it returns the number of bytes moved
    /// before the reset. If there was such a splice, the socket's state in the kernel decides.
    fn on_end_of_stream(&mut self, dst: &ConnectionHalf) -> TransferStep {
        let lost_error = dst.has_flag(HAS_SPLICED)
            && !self.has_flag(FIN_SENT)
            && self.fd().is_some_and(tcp::is_closed);
        if self.has_flag(DEAD) || lost_error {
            return TransferStep::Broken;
        }
        self.set_flags(EOF);
        self.clear_flags(READABLE);
        TransferStep::Idle
    }

    fn on_read_error(&mut self, e: &io::Error) -> TransferStep {
        if e.kind() != WouldBlock || self.has_flag(DEAD) {
            return TransferStep::Broken;
        }
        self.clear_flags(READABLE);
        TransferStep::Idle
    }
}

/// Sends the content of `pipe` to `to`. Returns true if that blocked before the pipe was empty.
fn drain_pipe(pipe: &mut Pipe, to: BorrowedFd<'_>) -> io::Result<bool> {
    while pipe.len > 0 {
        match pipe.drain_to(to) {
            Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
            Ok(_) => {}
            Err(e) if e.kind() == WouldBlock => return Ok(true),
            Err(e) => return Err(e),
        }
    }
    Ok(false)
}
