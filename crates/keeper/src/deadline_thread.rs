//! Reads the daemon's deadlines and renews the kernel fence, in a thread that does nothing else.
//!
//! The keeper's loop can be busy for a long time: with thousands of VIPs, or because another
//! program holds the kernel's lock for them. That must not end the holds. The thread also is all
//! that wakes up regularly, and it only wakes the loop if the VIPs have something to do.

use crate::decisions::{Deadlines, PerSource, SourceLimits};
use crate::messages::HoldSource;
use crate::renewer::FenceRenewer;
use crate::shared_deadlines::SharedDeadlines;
use kube_vip_sys::clock::{self, Instant, Timer};
use kube_vip_sys::epoll::{self, PollInterest};
use nix::sys::eventfd::{EfdFlags, EventFd};
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

/// The [`Deadlines`], for the keeper's loop and the thread. Whichever finds them due keeps them.
#[derive(Clone, Debug)]
pub(crate) struct DeadlineKeeper(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    state: Mutex<State>,
    /// The descriptor of [`State::timer`].
    timer: OwnedFd,
    /// Wakes the keeper's loop.
    news: EventFd,
}

#[derive(Debug)]
struct State {
    deadlines: Deadlines,
    /// `None` until there is a daemon.
    shared: Option<Arc<SharedDeadlines>>,
    /// `None` without a fence.
    renewer: Option<FenceRenewer>,
    timer: Timer,
    /// What the loop has learned last.
    known_limits: PerSource<SourceLimits>,
}

impl DeadlineKeeper {
    pub(crate) fn open(max_holds: PerSource<Duration>) -> io::Result<Self> {
        let timer = Timer::open()?;
        Ok(Self(Arc::new(Shared {
            timer: timer.as_fd().try_clone_to_owned()?,
            news: EventFd::from_flags(EfdFlags::EFD_CLOEXEC | EfdFlags::EFD_NONBLOCK)?,
            state: Mutex::new(State {
                deadlines: Deadlines::new(max_holds),
                shared: None,
                renewer: None,
                timer,
                known_limits: Default::default(),
            }),
        })))
    }

    pub(crate) fn set_renewer(&self, renewer: Option<FenceRenewer>) {
        self.lock().renewer = renewer;
    }

    /// Resets the descriptor that wakes the loop. Call it when the descriptor is readable.
    pub(crate) fn on_woken(&self) {
        let _ = self.0.news.read();
    }

    /// Calls `change`, and then reads the deadlines and renews the fence's timers that are due.
    pub(crate) fn update<T>(&self, change: impl FnOnce(&mut Deadlines) -> T) -> T {
        let mut state = self.lock();
        let result = change(&mut state.deadlines);
        state.keep_deadlines();
        result
    }

    /// Reads the deadlines and renews the fence's timers that are due. Returns the limits of the
    /// sources, and the time until which no further hold expires.
    pub(crate) fn limits(&self) -> (PerSource<SourceLimits>, Instant) {
        let mut state = self.lock();
        state.keep_deadlines();
        state.known_limits = state.deadlines.limits();
        (state.known_limits, state.deadlines.next_look().unwrap_or(Instant::NEVER))
    }

    /// Sets the daemon's deadlines.
    pub(crate) fn follow(&self, shared: Arc<SharedDeadlines>) {
        self.lock().shared = Some(shared);
    }

    /// The body of the deadline thread: follows the daemon's deadlines, renews the fence, and wakes
    /// the keeper's loop when the loop has something to do. Never returns.
    pub(crate) fn run(&self, new_deadline: &EventFd) {
        loop {
            let mut state = self.lock();
            if new_deadline.read().is_ok() {
                state.deadlines.on_new_deadline();
            }
            state.timer.on_expired();
            state.keep_deadlines();
            if state.has_news() {
                let _ = self.0.news.write(1);
            }
            drop(state);

            // A failed wait is harmless: the next round just begins earlier than necessary.
            let _ = epoll::wait_ready([
                Some((self.0.timer.as_fd(), PollInterest::Read)),
                Some((new_deadline.as_fd(), PollInterest::Read)),
            ]);
        }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Readable when the loop has something to do.
impl AsFd for DeadlineKeeper {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.news.as_fd()
    }
}

impl State {
    /// Reads each deadline that is due, renews its fence, and sets the timer for the next look.
    fn keep_deadlines(&mut self) {
        let Self { deadlines, shared: Some(shared), renewer, timer, .. } = self else { return };

        for source in HoldSource::ALL {
            if deadlines.is_due(source, clock::now()) {
                shared.read(source, |deadline, withdrawn| {
                    deadlines.follow(source, deadline, withdrawn, clock::now())
                });
                deadlines.renew(source, clock::now(), |renewal| renewer.as_mut()?.renew(renewal));
            }
        }

        // A failure to arm the timer is safe to ignore. At worst the fence isn't renewed and blocks
        // the VIPs, and the daemon treats the keeper as frozen.
        let next_look = deadlines.next_look().unwrap_or(Instant::NEVER);
        let _ = timer.arm(Some(next_look));
    }

    fn has_news(&self) -> bool {
        self.deadlines.limits() != self.known_limits || self.deadlines.needs_transaction()
    }
}
