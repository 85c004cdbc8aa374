//! Sends nf_tables transactions without being delayed by other programs.
//!
//! The kernel handles one transaction at a time. While another program loads thousands of rules, the
//! next one has to wait for a second. So a thread of its own sends them, and the keeper goes on.

use crate::netlink::{NetlinkBatch, NetlinkClient, errno_of};
use kube_vip_sys::netlink::NetlinkSocket;
use kube_vip_sys::process;
use nix::sys::eventfd::{EfdFlags, EventFd};
use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

/// Most transactions need less than this, so it is simpler to wait for them.
const USUAL_DURATION: Duration = Duration::from_millis(2);
const STACK_BYTES: usize = 32 * 1024;

#[derive(Debug)]
pub(super) struct TransactionSender {
    /// `None` during a transaction.
    netlink: Option<Box<NetlinkClient>>,
    /// Result of the last transaction: 0 or an errno.
    result: Option<i32>,
    /// Without it, each transaction is waited for.
    thread: Option<TransactionThread>,
    /// Identifies the socket in events.
    port: u32,
    buffer_bytes: usize,
}

#[derive(Debug)]
struct TransactionThread {
    shared: Arc<SharedJob>,
    /// Readable after each transaction.
    finished: Arc<EventFd>,
}

/// What the keeper's loop and the thread pass to each other.
#[derive(Debug, Default)]
struct SharedJob {
    state: Mutex<JobState>,
    changed: Condvar,
}

#[derive(Debug, Default)]
enum JobState {
    #[default]
    Idle,
    Encoded(Box<NetlinkClient>),
    Running,
    /// With 0 or an errno.
    Finished(Box<NetlinkClient>, i32),
}

impl SharedJob {
    fn set(&self, state: JobState) {
        *self.lock() = state;
        self.changed.notify_all();
    }

    fn lock(&self) -> MutexGuard<'_, JobState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Sends transactions forever. For the thread.
    fn run(&self, finished: &EventFd) {
        loop {
            let is_waiting = |state: &mut JobState| !matches!(state, JobState::Encoded(_));
            let state = self.changed.wait_while(self.lock(), is_waiting);
            let mut state = state.unwrap_or_else(PoisonError::into_inner);
            let job = std::mem::replace(&mut *state, JobState::Running);
            drop(state);
            if let JobState::Encoded(mut netlink) = job {
                let errno = netlink.exchange().unwrap_or_else(|e| errno_of(&e));
                self.set(JobState::Finished(netlink, errno));
                let _ = finished.write(1);
            }
        }
    }
}

impl TransactionSender {
    pub(super) fn open(buffer_bytes: usize) -> io::Result<Self> {
        let socket = NetlinkSocket::open_netfilter()?;
        let port = socket.port()?;
        let netlink = Some(Box::new(NetlinkClient::new(socket, buffer_bytes, buffer_bytes)));
        Ok(Self { netlink, result: None, thread: None, port, buffer_bytes })
    }

    pub(super) fn port(&self) -> u32 {
        self.port
    }

    /// Starts the thread. Call it after the last fork.
    pub(super) fn start_thread(&mut self) -> io::Result<()> {
        let shared = Arc::new(SharedJob::default());
        let finished =
            Arc::new(EventFd::from_flags(EfdFlags::EFD_CLOEXEC | EfdFlags::EFD_NONBLOCK)?);
        let (job, event) = (shared.clone(), finished.clone());
        std::thread::Builder::new().stack_size(STACK_BYTES).spawn(move || {
            // Like the keeper. It has logged an error.
            let _ = process::set_realtime_priority(process::priority::KEEPER_PRIORITY);
            job.run(&event);
        })?;
        self.thread = Some(TransactionThread { shared, finished });
        Ok(())
    }

    /// Provides for transactions of this length.
    pub(super) fn reserve(&mut self, max_bytes: usize) {
        self.buffer_bytes = self.buffer_bytes.max(max_bytes);
        if let Some(netlink) = &mut self.netlink {
            netlink.reserve(max_bytes);
        }
    }

    pub(super) fn is_busy(&self) -> bool {
        self.netlink.is_none()
    }

    /// Sends a transaction. There must be no other in progress.
    pub(super) fn send(&mut self, write: impl FnOnce(&mut NetlinkBatch)) {
        let Some(mut netlink) = self.netlink.take() else { return };
        netlink.reserve(self.buffer_bytes);
        netlink.batch.build_transaction(write);
        if let Some(thread) = &self.thread {
            thread.shared.set(JobState::Encoded(netlink));
            self.receive_result(Some(USUAL_DURATION));
        } else {
            self.result = Some(netlink.exchange().unwrap_or_else(|e| errno_of(&e)));
            self.netlink = Some(netlink);
        }
    }

    /// Returns the result of the last transaction once, as soon as it is known: 0 or an errno.
    pub(super) fn take_result(&mut self) -> Option<i32> {
        if self.is_busy() {
            self.receive_result(Some(Duration::ZERO));
        }
        self.result.take()
    }

    /// Waits for the end of the transaction, and returns the socket.
    pub(super) fn wait_idle(&mut self) -> Result<&mut NetlinkClient, i32> {
        if self.is_busy() {
            self.receive_result(None);
        }
        self.netlink.as_deref_mut().ok_or(libc::EPIPE)
    }

    /// Waits for the result, at most for `timeout`.
    fn receive_result(&mut self, timeout: Option<Duration>) {
        let Some(thread) = &self.thread else { return };
        let _ = thread.finished.read(); // fails if nothing was written
        let is_busy = |state: &mut JobState| !matches!(state, JobState::Finished(..));
        let timeout = timeout.unwrap_or(Duration::MAX);
        let state =
            thread.shared.changed.wait_timeout_while(thread.shared.lock(), timeout, is_busy);
        let (mut state, _) = state.unwrap_or_else(PoisonError::into_inner);
        if matches!(*state, JobState::Finished(..))
            && let JobState::Finished(netlink, errno) = std::mem::take(&mut *state)
        {
            (self.netlink, self.result) = (Some(netlink), Some(errno));
        }
    }

    /// Returns a descriptor that is readable when the result is known, if that takes longer.
    pub(super) fn finished(&self) -> Option<BorrowedFd<'_>> {
        self.thread.as_ref().filter(|_| self.is_busy()).map(|thread| thread.finished.as_fd())
    }
}
