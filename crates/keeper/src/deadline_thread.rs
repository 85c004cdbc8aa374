//! Reads the daemon's deadlines and renews the kernel fence, in a thread that does nothing else.
//!
//! The keeper's loop can be busy for a long time: with thousands of addresses, or because another
//! program holds the kernel's lock for them. That must not end the holds. The thread also is all
//! that wakes up regularly, and it only wakes the loop if the addresses have something to do.

use crate::decisions::{Deadlines, PerSource, SourceTerms};
use crate::fence::FenceRenewer;
use crate::messages::HoldSource;
use crate::shared_deadlines::SharedDeadlines;
use kube_vip_sys::clock::{self, Instant, Timer};
use kube_vip_sys::epoll::{self, PollInterest};
use nix::sys::eventfd::{EfdFlags, EventFd};
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

const STACK_BYTES: usize = 64 * 1024;

/// The [`Deadlines`], for the keeper's loop and the thread. Whichever finds them due keeps them.
#[derive(Clone, Debug)]
pub(crate) struct DeadlineKeeper(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    state: Mutex<State>,
    /// The descriptor of [`State::timer`].
    timer: OwnedFd,
    /// Readable when the loop has something to do.
    news: EventFd,
}

#[derive(Debug)]
struct State {
    deadlines: Deadlines,
    /// `None` until there is a daemon.
    words: Option<Arc<SharedDeadlines>>,
    /// `None` without a fence.
    renewer: Option<FenceRenewer>,
    timer: Timer,
    /// What the loop has learned last.
    known_terms: PerSource<SourceTerms>,
}

impl DeadlineKeeper {
    pub(crate) fn open(max_hold: Duration) -> io::Result<Self> {
        let timer = Timer::open()?;
        Ok(Self(Arc::new(Shared {
            timer: timer.as_fd().try_clone_to_owned()?,
            news: EventFd::from_flags(EfdFlags::EFD_CLOEXEC | EfdFlags::EFD_NONBLOCK)?,
            state: Mutex::new(State {
                deadlines: Deadlines::new(max_hold),
                words: None,
                renewer: None,
                timer,
                known_terms: Default::default(),
            }),
        })))
    }

    pub(crate) fn set_renewer(&self, renewer: Option<FenceRenewer>) {
        self.lock().renewer = renewer;
    }

    /// Starts the thread, which calls `prepare` first. Call it after the daemon was forked.
    pub(crate) fn start(
        &self,
        words: Arc<SharedDeadlines>,
        prepare: impl FnOnce() + Send + 'static,
    ) -> io::Result<()> {
        self.lock().words = Some(words);
        let keeper = self.clone();
        let thread = std::thread::Builder::new().stack_size(STACK_BYTES).spawn(move || {
            prepare();
            keeper.run();
        });
        thread.map(drop)
    }

    /// Returns what the loop has to wait for: news from the thread, or the timer if there is none.
    pub(crate) fn waker(&self) -> BorrowedFd<'_> {
        let has_thread = Arc::strong_count(&self.0) > 1;
        if has_thread { self.0.news.as_fd() } else { self.0.timer.as_fd() }
    }

    /// Must be called when [`Self::waker`] is readable.
    pub(crate) fn on_woken(&self) {
        let _ = self.0.news.read(); // fails if it was the timer
        self.lock().timer.on_expired();
    }

    /// Calls `change`, and then does what is due.
    pub(crate) fn update<T>(&self, change: impl FnOnce(&mut Deadlines) -> T) -> T {
        let mut state = self.lock();
        let result = change(&mut state.deadlines);
        state.keep_deadlines();
        result
    }

    /// Does what is due. Returns the terms, and the time until which no further hold expires.
    pub(crate) fn terms(&self) -> (PerSource<SourceTerms>, Instant) {
        let mut state = self.lock();
        state.keep_deadlines();
        state.known_terms = state.deadlines.terms();
        (state.known_terms, state.deadlines.next_look().unwrap_or(Instant::NEVER))
    }

    fn run(&self) {
        while epoll::wait_ready([Some((self.0.timer.as_fd(), PollInterest::Read))]).is_ok() {
            let mut state = self.lock();
            state.timer.on_expired();
            state.keep_deadlines();
            if state.has_news() {
                let _ = self.0.news.write(1);
            }
        }
        let _ = self.0.news.write(1); // the loop has to watch the timer
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl State {
    fn keep_deadlines(&mut self) {
        let Self { deadlines, words: Some(words), renewer, timer, .. } = self else { return };
        for source in HoldSource::ALL {
            if deadlines.is_due(source, clock::now()) {
                words.read(source, |deadline, withdrawn| {
                    deadlines.follow(source, deadline, withdrawn, clock::now())
                });
                deadlines.renew(source, clock::now(), |renewal| renewer.as_mut()?.renew(renewal));
            }
        }
        // Without a timer, the fence closes and the daemon gives the keeper up.
        let _ = timer.arm(deadlines.next_look().or(Some(Instant::NEVER)));
    }

    fn has_news(&self) -> bool {
        self.deadlines.terms() != self.known_terms || self.deadlines.needs_transaction()
    }
}
