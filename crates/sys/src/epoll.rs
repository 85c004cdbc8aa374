//! Waits for file descriptors: many with edge-triggered epoll(7), a few with poll(2).

use nix::errno::Errno;
use nix::sys::epoll::{EpollCreateFlags, EpollEvent, EpollFlags, EpollTimeout};
use nix::sys::eventfd::{EfdFlags, EventFd};
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::sync::atomic::{AtomicU8, Ordering::SeqCst};
use std::time::Duration;

/// What happened on a registered descriptor.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReadyEvent {
    /// The number with which the descriptor was registered.
    pub token: u64,
    flags: EpollFlags,
}

impl ReadyEvent {
    /// Returns true if there are bytes, a FIN or an error to read, or on a listener, a connection
    /// to accept.
    pub fn is_readable(&self) -> bool {
        self.flags.contains(EpollFlags::EPOLLIN)
    }

    /// Returns true if there is room to send, or on a connecting socket, if the connect has ended.
    pub fn is_writable(&self) -> bool {
        self.flags.contains(EpollFlags::EPOLLOUT)
    }

    /// Returns true if the peer sent a FIN, **or if the connection was reset**. Then
    /// [`ReadyEvent::has_error`] or [`ReadyEvent::is_hung_up`] is true as well.
    pub fn is_read_closed(&self) -> bool {
        self.flags.contains(EpollFlags::EPOLLRDHUP)
    }

    /// Returns true if both directions are shut down.
    pub fn is_hung_up(&self) -> bool {
        self.flags.contains(EpollFlags::EPOLLHUP)
    }

    /// Returns true if the socket has an error: reset, timed out or unreachable.
    pub fn has_error(&self) -> bool {
        self.flags.contains(EpollFlags::EPOLLERR)
    }

    /// Returns true if there is urgent data. Then a short read doesn't mean that nothing is left,
    /// because recv(2) stops at the urgent mark.
    pub fn has_urgent_data(&self) -> bool {
        self.flags.contains(EpollFlags::EPOLLPRI)
    }
}

/// Maximum number of events that [`Epoll::wait`] returns. This limits how long everything else has
/// to wait.
pub const MAX_EVENTS_PER_WAIT: usize = 64;

/// An epoll instance with its latest events. All descriptors are edge-triggered and registered
/// once.
#[derive(Debug)]
pub struct Epoll {
    inner: nix::sys::epoll::Epoll,
    batch: [EpollEvent; MAX_EVENTS_PER_WAIT],
}

impl Epoll {
    /// Creates an instance without descriptors.
    ///
    /// # Errors
    /// No descriptor or no kernel memory is left.
    pub fn new() -> io::Result<Self> {
        let inner = nix::sys::epoll::Epoll::new(EpollCreateFlags::EPOLL_CLOEXEC)?;
        Ok(Self { inner, batch: [EpollEvent::empty(); MAX_EVENTS_PER_WAIT] })
    }

    /// Returns a second descriptor of this epoll instance, as a spare: a process that has run out
    /// of descriptors can close the spare to open something else.
    pub fn duplicate(&self) -> io::Result<OwnedFd> {
        self.inner.0.try_clone()
    }

    /// Registers a connection's socket for all events. Closing the socket removes it.
    pub fn add_connection(&self, fd: impl AsFd, token: u64) -> io::Result<()> {
        use EpollFlags as F;
        let flags = F::EPOLLIN | F::EPOLLOUT | F::EPOLLRDHUP | F::EPOLLPRI | F::EPOLLET;
        Ok(self.inner.add(fd, EpollEvent::new(flags, token))?)
    }

    /// Registers a descriptor, like a listener or an eventfd, only for being readable.
    pub fn add_source(&self, fd: impl AsFd, token: u64) -> io::Result<()> {
        Ok(self.inner.add(fd, EpollEvent::new(EpollFlags::EPOLLIN | EpollFlags::EPOLLET, token))?)
    }

    /// Removes a descriptor that stays open, or that has been duplicated. Others are removed when
    /// they are closed.
    pub fn remove(&self, fd: impl AsFd) -> io::Result<()> {
        Ok(self.inner.delete(fd)?)
    }

    /// Waits for events, at most for `timeout` (rounded up to milliseconds), or forever with
    /// `None`. Returns the number of events, which [`Epoll::event`] returns. A signal ends the wait
    /// with 0.
    pub fn wait(&mut self, timeout: Option<Duration>) -> io::Result<usize> {
        let timeout = match timeout {
            None => EpollTimeout::NONE,
            Some(duration) => round_up_to_millis(duration).unwrap_or(EpollTimeout::MAX),
        };

        match self.inner.wait(&mut self.batch, timeout) {
            Err(Errno::EINTR) => Ok(0),
            other => Ok(other?),
        }
    }

    /// Returns an event of the latest [`Epoll::wait`].
    pub fn event(&self, index: usize) -> ReadyEvent {
        ReadyEvent { token: self.batch[index].data(), flags: self.batch[index].events() }
    }
}

/// Returns `None` if the duration is too long for epoll_wait(2).
fn round_up_to_millis(duration: Duration) -> Option<EpollTimeout> {
    let millis = i32::try_from(duration.as_nanos().div_ceil(1_000_000)).ok()?;
    EpollTimeout::try_from(millis).ok()
}

// The states of the thread of an `EpollWaker`.
const AWAKE: u8 = 0;
const NOTIFIED: u8 = 1;
const ASLEEP: u8 = 2;

/// Wakes a thread that sleeps in [`Epoll::wait`]. That takes one write(2) per sleep at most, and
/// none while the thread is awake.
///
/// The eventfd is registered edge-triggered. Each write is a new event, so nothing has to read it.
#[derive(Debug)]
pub struct EpollWaker {
    fd: EventFd,
    state: AtomicU8,
}

impl EpollWaker {
    /// Creates a waker that counts as notified, so that the thread checks everything before its
    /// first sleep.
    pub fn new() -> io::Result<Self> {
        let fd = EventFd::from_flags(EfdFlags::EFD_CLOEXEC | EfdFlags::EFD_NONBLOCK)?;
        Ok(Self { fd, state: AtomicU8::new(NOTIFIED) })
    }

    /// Ends the thread's sleep, or prevents its next one. Any thread may call this.
    pub fn notify(&self) {
        let previous = self.state.swap(NOTIFIED, SeqCst);
        if previous == ASLEEP {
            // can only fail if the counter overflows, after 2^64 − 2 sleeps
            let _ = self.fd.write(1);
        }
    }

    /// Must be called before the thread sleeps. Returns false if it must not sleep, because there
    /// was a notification.
    pub(crate) fn try_sleep(&self) -> bool {
        self.state.compare_exchange(AWAKE, ASLEEP, SeqCst, SeqCst).is_ok()
    }

    /// Marks the thread as awake, so that [`Self::notify`] no longer writes to the eventfd. Call it
    /// after each sleep. If a notification has arrived meanwhile, the state stays `NOTIFIED`.
    pub(crate) fn end_sleep(&self) {
        let _ = self.state.compare_exchange(ASLEEP, AWAKE, SeqCst, SeqCst);
    }

    /// Returns true if there was a notification since the last call.
    pub(crate) fn take_notification(&self) -> bool {
        self.state.swap(AWAKE, SeqCst) == NOTIFIED
    }
}

impl AsFd for EpollWaker {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.fd.as_fd()
    }
}

impl std::task::Wake for EpollWaker {
    fn wake(self: std::sync::Arc<Self>) {
        self.notify();
    }
}

/// What [`wait_ready`] waits for, besides errors and a closed other end.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(i16)]
pub enum PollInterest {
    /// There is something to read.
    Read = libc::POLLIN,
    /// There is room to write.
    Write = libc::POLLOUT,
    /// There is something to read, or room to write.
    ReadOrWrite = libc::POLLIN | libc::POLLOUT,
}

/// Waits until at least one of the descriptors is ready or has an error, and returns true for each
/// such descriptor. A `None` is never ready. If a signal interrupts the wait, all are false.
pub fn wait_ready<const N: usize>(
    fds: [Option<(BorrowedFd<'_>, PollInterest)>; N],
) -> io::Result<[bool; N]> {
    let mut polled = fds.map(|slot| match slot {
        // poll(2) ignores a negative descriptor.
        None => libc::pollfd { fd: -1, events: 0, revents: 0 },
        Some((fd, interest)) => {
            libc::pollfd { fd: fd.as_raw_fd(), events: interest as i16, revents: 0 }
        }
    });
    poll(&mut polled, FOREVER)?;
    Ok(polled.map(|entry| entry.revents != 0))
}

/// Like [`wait_ready`] for any number of descriptors: waits until one can be read, is closed or has
/// an error.
pub fn wait_readable(fds: &[BorrowedFd<'_>]) -> io::Result<Vec<bool>> {
    let mut polled: Vec<libc::pollfd> = fds
        .iter()
        .map(|fd| libc::pollfd { fd: fd.as_raw_fd(), events: libc::POLLIN, revents: 0 })
        .collect();
    poll(&mut polled, FOREVER)?;
    Ok(polled.iter().map(|entry| entry.revents != 0).collect())
}

/// Returns what epoll would report now about reading from a socket. The event's token is 0.
pub fn peek_event(fd: BorrowedFd<'_>) -> io::Result<ReadyEvent> {
    let events = libc::POLLIN | libc::POLLRDHUP;
    let mut polled = [libc::pollfd { fd: fd.as_raw_fd(), events, revents: 0 }];
    poll(&mut polled, 0)?;

    // poll(2) and epoll have the same bits.
    Ok(ReadyEvent { token: 0, flags: EpollFlags::from_bits_truncate(polled[0].revents.into()) })
}

/// The timeout of a [`poll`] that has none.
const FOREVER: libc::c_int = -1;

/// If a signal interrupts the wait, no entry is ready.
fn poll(entries: &mut [libc::pollfd], timeout_ms: libc::c_int) -> io::Result<()> {
    let count = entries.len() as libc::nfds_t;
    // SAFETY: the pointer and the length describe a valid slice, which outlives the call.
    let result = unsafe { libc::poll(entries.as_mut_ptr(), count, timeout_ms) };
    match super::check(result) {
        Err(e) if e.kind() != io::ErrorKind::Interrupted => Err(e),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::Arc;

    #[test]
    fn a_notification_from_another_thread_always_ends_the_sleep() {
        let mut epoll = Epoll::new().expect("epoll");
        let waker = Arc::new(EpollWaker::new().expect("eventfd"));
        epoll.add_source(&waker, 7).expect("add");
        assert!(waker.take_notification() && !waker.take_notification());
        for _ in 0..200 {
            assert!(waker.try_sleep());
            let other = {
                let waker = waker.clone();
                std::thread::spawn(move || waker.notify())
            };

            // A wait also ends without events if this process was stopped and continued.
            let limit = Duration::from_secs(60);
            let started_at = std::time::Instant::now();
            let mut n = 0;
            while n == 0 && started_at.elapsed() < limit {
                n = epoll.wait(Some(limit)).expect("wait");
            }
            assert_eq!(
                (n, epoll.event(0).token),
                (1, 7),
                "the notification must end the sleep, not the timeout"
            );
            waker.end_sleep();
            assert!(waker.take_notification(), "the notification that ended the sleep isn't lost");
            other.join().expect("no panic");
        }
    }

    #[test]
    fn a_notification_while_awake_prevents_the_sleep_without_a_write() {
        let mut epoll = Epoll::new().expect("epoll");
        let waker = EpollWaker::new().expect("eventfd");
        epoll.add_source(&waker, 7).expect("add");
        assert!(waker.take_notification());
        waker.notify();
        assert!(!waker.try_sleep());
        assert_eq!(epoll.wait(Some(Duration::ZERO)).expect("wait"), 0);
        assert!(waker.take_notification());
    }
}
