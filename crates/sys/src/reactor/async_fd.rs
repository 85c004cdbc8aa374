//! Async reads and writes on file descriptors. Each operation is tried first, and waits only if the
//! kernel returns EAGAIN.

use super::{FIRST_TASK_TOKEN, Reactor, current_reactor};
use crate::epoll::ReadyEvent;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use smol::io::{AsyncRead, AsyncWrite};
use socket2::{SockRef, Socket};
use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::io::{self, ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::net::{UnixListener, UnixStream};
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};

/// The readiness of a descriptor for reading or writing.
#[derive(Debug, Default)]
struct Direction {
    /// An operation may succeed: none has returned WouldBlock since the last event.
    ready: Cell<bool>,
    waiter: RefCell<Option<Waker>>,
}

impl Direction {
    fn mark_ready(&self) {
        self.ready.set(true);
        // A separate statement ends the borrow: waking a task can call back into this type.
        let waiter = self.waiter.borrow_mut().take();
        if let Some(waiter) = waiter {
            waiter.wake();
        }
    }

    fn set_waiter(&self, cx: &Context<'_>) {
        let mut waiter = self.waiter.borrow_mut();
        if !waiter.as_ref().is_some_and(|known| known.will_wake(cx.waker())) {
            let old = waiter.replace(cx.waker().clone());
            drop(waiter);
            drop(old); // after the borrow: this can call back into this type
        }
    }
}

/// The state of a registered descriptor. The kernel reports the initial state right after the
/// registration.
#[derive(Debug, Default)]
pub(super) struct IoSource {
    reading: Direction,
    writing: Direction,
    /// The end of the stream, an error or urgent data was reported. From then on a short read
    /// doesn't mean that nothing is left.
    read_until_blocked: Cell<bool>,
}

impl IoSource {
    pub(super) fn on_event(&self, event: ReadyEvent) {
        let broken = event.has_error() || event.is_hung_up();
        if broken || event.is_read_closed() || event.has_urgent_data() {
            self.read_until_blocked.set(true);
        }

        if broken || event.is_readable() || event.is_read_closed() {
            self.reading.mark_ready();
        }
        if broken || event.is_writable() {
            self.writing.mark_ready();
        }
    }
}

#[cfg(test)]
impl IoSource {
    /// Simulates an event for an earlier descriptor with the same number.
    pub(super) fn mark_all_ready(&self) {
        self.reading.mark_ready();
        self.writing.mark_ready();
    }
}

/// A file descriptor for async use by tasks of this thread: at most one that reads, and one that
/// writes.
#[derive(Debug)]
pub struct AsyncFd<T: AsFd> {
    inner: T,
    reactor: Rc<Reactor>,
    source: Rc<IoSource>,
    pub(super) source_index: usize,
}

impl<T: AsFd> AsyncFd<T> {
    /// Makes the descriptor non-blocking and registers it with this thread's reactor. For an
    /// outgoing connection, call connect(2) first.
    ///
    /// # Errors
    /// Returns the error of fcntl(2), epoll_ctl(2) or [`current_reactor`].
    pub fn new(inner: T) -> io::Result<Self> {
        let this = Self::unregistered(inner)?;
        this.reactor.add_connection(&this.inner, this.token())?;
        Ok(this)
    }

    /// Like [`Self::new`], if no task will wait to write. Sending a datagram then causes no event.
    pub fn for_reading(inner: T) -> io::Result<Self> {
        let this = Self::unregistered(inner)?;
        this.reactor.add_source(&this.inner, this.token())?;
        Ok(this)
    }

    fn token(&self) -> u64 {
        FIRST_TASK_TOKEN + self.source_index as u64
    }

    fn unregistered(inner: T) -> io::Result<Self> {
        SockRef::from(&inner).set_nonblocking(true)?;

        let reactor = current_reactor()?;
        let source = Rc::<IoSource>::default();
        let source_index = reactor.sources.borrow_mut().insert(source.clone());
        Ok(Self { inner, reactor, source, source_index })
    }

    /// Returns the descriptor, for calls that never wait.
    pub fn get_ref(&self) -> &T {
        &self.inner
    }

    /// Returns true if both directions are closed, e.g. because the process at the other end of a
    /// Unix socket has ended (`POLLHUP` in poll(2)).
    pub fn is_hung_up(&self) -> bool {
        let mut fds = [PollFd::new(self.inner.as_fd(), PollFlags::empty())];
        poll(&mut fds, PollTimeout::ZERO).is_ok()
            && fds[0].revents().is_some_and(|events| events.contains(PollFlags::POLLHUP))
    }

    /// Calls `op` if the descriptor may be readable. If it returns WouldBlock, the task is woken
    /// when the descriptor becomes readable.
    pub fn poll_read_with<R>(
        &self,
        cx: &Context<'_>,
        op: impl FnMut(&T) -> io::Result<R>,
    ) -> Poll<io::Result<R>> {
        self.poll_with(&self.source.reading, cx, op)
    }

    /// Does the same as [`AsyncFd::poll_read_with`], but for writing.
    pub fn poll_write_with<R>(
        &self,
        cx: &Context<'_>,
        op: impl FnMut(&T) -> io::Result<R>,
    ) -> Poll<io::Result<R>> {
        self.poll_with(&self.source.writing, cx, op)
    }

    /// Tries `op` as long as `direction` may be ready. If `op` would block, registers the task to
    /// be woken by the next event.
    fn poll_with<R>(
        &self,
        direction: &Direction,
        cx: &Context<'_>,
        mut op: impl FnMut(&T) -> io::Result<R>,
    ) -> Poll<io::Result<R>> {
        while direction.ready.get() {
            match op(&self.inner) {
                Err(e) if e.kind() == ErrorKind::WouldBlock => direction.ready.set(false),
                Err(e) if e.kind() == ErrorKind::Interrupted => {}
                result => return Poll::Ready(result),
            }
        }

        direction.set_waiter(cx);
        Poll::Pending
    }

    /// Calls `op` whenever the descriptor is readable, until it returns something else than
    /// WouldBlock.
    ///
    /// # Errors
    /// Returns the error of `op`.
    pub async fn read_with<R>(&self, mut op: impl FnMut(&T) -> io::Result<R>) -> io::Result<R> {
        poll_fn(|cx| self.poll_read_with(cx, &mut op)).await
    }

    /// Waits until the descriptor is writable. For an outgoing connection, this means that the
    /// connect has succeeded or failed.
    pub async fn writable(&self) {
        let _ = poll_fn(|cx| self.poll_write_with(cx, |_| Ok(()))).await;
    }
}

impl<T: AsFd> Drop for AsyncFd<T> {
    fn drop(&mut self) {
        self.reactor.sources.borrow_mut().remove(self.source_index);
        // Remove the descriptor from epoll explicitly: closing it doesn't do that while another
        // process has a copy. The call fails harmlessly if the descriptor was never added.
        let _ = self.reactor.epoll.borrow().remove(&self.inner);
    }
}

impl<T: AsFd> AsFd for AsyncFd<T> {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.inner.as_fd()
    }
}

impl AsyncFd<TcpStream> {
    /// Connects a socket, which may be bound to a local address. The caller should limit the time.
    ///
    /// # Errors
    /// Returns the error of connect(2).
    pub async fn connect(socket: Socket, address: SocketAddr) -> io::Result<Self> {
        socket.set_nonblocking(true)?;
        match socket.connect(&address.into()) {
            Err(e) if e.raw_os_error() != Some(libc::EINPROGRESS) => return Err(e),
            _ => {}
        }

        let stream = Self::new(TcpStream::from(socket))?;
        stream.writable().await;
        match stream.get_ref().take_error()? {
            Some(error) => Err(error),
            None => Ok(stream),
        }
    }
}

impl AsyncFd<TcpListener> {
    /// Accepts the next connection.
    ///
    /// # Errors
    /// Returns the error of accept(2). Some errors concern only one connection, and the next call
    /// may succeed. After others, such as EMFILE, wait before the next call.
    pub async fn accept(&self) -> io::Result<(AsyncFd<TcpStream>, SocketAddr)> {
        let (stream, peer) = self.read_with(TcpListener::accept).await?;
        Ok((AsyncFd::new(stream)?, peer))
    }
}

impl AsyncFd<UnixListener> {
    /// Accepts the next connection.
    ///
    /// # Errors
    /// Returns the same errors as for TCP, and likewise `InvalidInput` after shutdown(2).
    pub async fn accept(&self) -> io::Result<AsyncFd<UnixStream>> {
        // For a Unix socket that doesn't block, the kernel keeps answering EAGAIN after a shutdown.
        let accept = |listener: &UnixListener| match listener.accept() {
            Err(_) if self.is_hung_up() => Err(io::ErrorKind::InvalidInput.into()),
            other => other,
        };
        let (stream, _) = self.read_with(accept).await?;
        AsyncFd::new(stream)
    }
}

/// For streams only: after a short read nothing is left (epoll(7)), which saves the read that would
/// return WouldBlock.
impl<T: AsFd> AsyncRead for &AsyncFd<T>
where
    for<'a> &'a T: Read,
{
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut [u8],
    ) -> Poll<io::Result<usize>> {
        let read = self.poll_read_with(cx, |mut io| io.read(buf));
        // A read that doesn't fill the buffer has emptied the socket, so the next read can wait for
        // an event. The exception is `read_until_blocked`: the end of the stream, an error or
        // urgent data may still be pending, and causes no further event.
        if let Poll::Ready(Ok(length)) = read
            && length < buf.len()
            && !self.source.read_until_blocked.get()
        {
            self.source.reading.ready.set(false);
        }
        read
    }
}

impl<T: AsFd> AsyncWrite for &AsyncFd<T>
where
    for<'a> &'a T: Write,
{
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_with(cx, |mut io| io.write(buf))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(())) // nothing is buffered
    }

    fn poll_close(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(())) // dropping the descriptor closes it
    }
}
