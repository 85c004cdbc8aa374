//! Messages, descriptors and numbers that the program's processes and threads share with each other.

use nix::cmsg_space;
use nix::sys::eventfd::{EfdFlags, EventFd};
use nix::sys::mman::{MapFlags, ProtFlags, mmap_anonymous, munmap};
use nix::sys::socket::{
    AddressFamily, ControlMessage, ControlMessageOwned, MsgFlags, SockFlag, SockType, recvmsg,
    sendmsg, socketpair,
};
use std::ffi::c_void;
use std::io::{self, ErrorKind, IoSlice, IoSliceMut};
use std::num::NonZeroUsize;
use std::ops::Deref;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, FromRawFd, OwnedFd, RawFd};
use std::ptr::NonNull;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Mutex, PoisonError};

/// Returns two connected sockets that preserve message boundaries.
pub fn socket_pair() -> io::Result<(OwnedFd, OwnedFd)> {
    Ok(socketpair(AddressFamily::Unix, SockType::SeqPacket, None, SockFlag::SOCK_CLOEXEC)?)
}

/// Sends a message, with a copy of a descriptor if there is one. Never waits: fails if the socket's
/// buffer is full.
pub fn send(socket: impl AsFd, message: &[u8], descriptor: Option<&OwnedFd>) -> io::Result<()> {
    let descriptor = descriptor.map(|fd| [fd.as_raw_fd()]);
    let control: Vec<ControlMessage<'_>> =
        descriptor.iter().map(|fd| ControlMessage::ScmRights(fd)).collect();
    let flags = MsgFlags::MSG_DONTWAIT | MsgFlags::MSG_NOSIGNAL;
    let message = [IoSlice::new(message)];
    sendmsg::<()>(socket.as_fd().as_raw_fd(), &message, &control, flags, None)?;
    Ok(())
}

/// Receives a message. Returns its length, and the descriptor if one came with it.
///
/// Never waits. Fails with `UnexpectedEof` if the other end is closed.
pub fn receive(socket: impl AsFd, buffer: &mut [u8]) -> io::Result<(usize, Option<OwnedFd>)> {
    let mut message = [IoSliceMut::new(buffer)];
    let mut control = cmsg_space!(RawFd);
    let flags = MsgFlags::MSG_DONTWAIT | MsgFlags::MSG_CMSG_CLOEXEC;
    let fd = socket.as_fd().as_raw_fd();
    let received = recvmsg::<()>(fd, &mut message, Some(&mut control), flags)?;

    // If several descriptors have come, all but the last are closed.
    let mut descriptor = None;
    for control_message in received.cmsgs()? {
        if let ControlMessageOwned::ScmRights(fds) = control_message {
            for fd in fds {
                // SAFETY: the kernel has just created `fd` for this process, and nothing else uses it.
                descriptor = Some(unsafe { OwnedFd::from_raw_fd(fd) });
            }
        }
    }

    match received.bytes {
        0 => Err(ErrorKind::UnexpectedEof.into()),
        len => Ok((len, descriptor)),
    }
}

/// Passes values to a thread that waits with poll(2). Its descriptor is readable while values wait.
#[derive(Debug)]
pub struct Queue<T>(Arc<SharedQueue<T>>);

#[derive(Debug)]
struct SharedQueue<T> {
    values: Mutex<Vec<T>>,
    event: EventFd,
}

impl<T> Queue<T> {
    /// Creates an empty queue. Its clones share the values.
    ///
    /// # Errors
    /// No descriptor or no kernel memory is left.
    pub fn new() -> io::Result<Self> {
        let event = EventFd::from_flags(EfdFlags::EFD_CLOEXEC | EfdFlags::EFD_NONBLOCK)?;
        Ok(Self(Arc::new(SharedQueue { values: Mutex::default(), event })))
    }

    /// Adds a value, and wakes the waiting thread. The queue has no limit.
    pub fn push(&self, value: T) {
        let SharedQueue { values, event } = &*self.0;
        values.lock().unwrap_or_else(PoisonError::into_inner).push(value);
        let _ = event.write(1); // only fails after 2^64 values that nobody has taken
    }

    /// Returns the values in the order in which they were pushed.
    pub fn take_all(&self) -> Vec<T> {
        let SharedQueue { values, event } = &*self.0;
        let _ = event.read(); // fails if there are none
        std::mem::take(&mut values.lock().unwrap_or_else(PoisonError::into_inner))
    }
}

impl<T> Clone for Queue<T> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

impl<T> AsFd for Queue<T> {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.event.as_fd()
    }
}

/// `N` numbers in memory that this process shares with all that it forks later. They start at 0.
///
/// Each process unmaps them for itself.
#[derive(Debug)]
pub struct SharedNumbers<const N: usize>(NonNull<[AtomicU64; N]>);

// SAFETY: the pointer leads only to atomics, and no thread owns the mapping.
unsafe impl<const N: usize> Send for SharedNumbers<N> {}
// SAFETY: as above.
unsafe impl<const N: usize> Sync for SharedNumbers<N> {}

impl<const N: usize> SharedNumbers<N> {
    /// Maps the numbers.
    ///
    /// # Errors
    /// `N` is 0, or mmap(2) fails.
    pub fn new() -> io::Result<Self> {
        let len = NonZeroUsize::new(size_of::<[AtomicU64; N]>()).ok_or(ErrorKind::InvalidInput)?;
        // SAFETY: a new anonymous mapping aliases nothing. It is zeroed, aligned to a page, and as
        // long as the numbers.
        let page = unsafe {
            mmap_anonymous(
                None,
                len,
                ProtFlags::PROT_READ | ProtFlags::PROT_WRITE,
                MapFlags::MAP_SHARED,
            )?
        };
        Ok(Self(page.cast()))
    }
}

impl<const N: usize> Deref for SharedNumbers<N> {
    type Target = [AtomicU64; N];

    fn deref(&self) -> &Self::Target {
        // SAFETY: mapped from `new` to `drop`, initialised (0 is a valid number), and accessed only
        // as atomics by every process.
        unsafe { self.0.as_ref() }
    }
}

impl<const N: usize> Drop for SharedNumbers<N> {
    fn drop(&mut self) {
        // SAFETY: `new` created this mapping, and every borrow of it has ended.
        let _ = unsafe { munmap(self.0.cast::<c_void>(), size_of::<[AtomicU64; N]>()) };
    }
}
