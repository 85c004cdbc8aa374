//! The deadline of each source of holds, in memory that daemon and keeper share.
//!
//! The daemon writes a new deadline after each acknowledged heartbeat, and wakes the keeper. Unlike
//! messages, this memory tells the daemon which deadline a frozen keeper has read.

use crate::messages::{HoldId, HoldSource};
use kube_vip_holds::Deadline;
use kube_vip_sys::clock::Instant;
use kube_vip_sys::ipc::SharedNumbers;
use std::io;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::SeqCst;

/// Set in a deadline that depends on the kernel fence. So deadlines are exact to two nanoseconds.
const FENCED_BIT: u64 = 1;
/// Set in [`SourceWords::followed`] while the keeper reads.
const READING_BIT: u64 = 1;
const WORDS_PER_SOURCE: usize = 3;

/// The shared memory. Neither process ever waits for the other to use it.
#[derive(Debug)]
pub struct SharedDeadlines(SharedNumbers<{ WORDS_PER_SOURCE * HoldSource::ALL.len() }>);

struct SourceWords<'a> {
    /// Written by the daemon: the time, and [`FENCED_BIT`].
    deadline: &'a AtomicU64,
    /// Written by the daemon: no deadline is valid for this hold and earlier ones.
    withdrawn: &'a AtomicU64,
    /// Written by the keeper: the latest time that it has ever followed.
    followed: &'a AtomicU64,
}

impl SharedDeadlines {
    /// Maps the memory. Call it before the fork.
    pub fn new() -> io::Result<Self> {
        SharedNumbers::new().map(Self)
    }

    fn words(&self, source: HoldSource) -> SourceWords<'_> {
        let first = WORDS_PER_SOURCE * source as usize;
        SourceWords {
            deadline: &self.0[first],
            withdrawn: &self.0[first + 1],
            followed: &self.0[first + 2],
        }
    }

    /// Replaces the deadline. For the daemon.
    pub fn write(&self, source: HoldSource, Deadline { until, is_fenced }: Deadline) {
        let word = (until.as_nanos() & !FENCED_BIT) | u64::from(is_fenced);
        self.words(source).deadline.store(word, SeqCst);
    }

    /// Removes the deadline of a source. No deadline written later applies to the hold `newest` or
    /// to earlier holds. Called by the daemon.
    ///
    /// Returns when these holds end even if the keeper is frozen: at the deadline that the keeper
    /// has followed. If the keeper is in the middle of a read, that deadline is unknown, and the
    /// result is `latest`, the latest deadline that the daemon has ever written.
    pub fn withdraw(&self, source: HoldSource, newest: HoldId, latest: Instant) -> Instant {
        let words = self.words(source);
        words.withdrawn.store(newest.0, SeqCst);
        words.deadline.store(0, SeqCst);

        // The keeper sets `READING_BIT` before it loads the deadline. If the bit is clear here, the
        // keeper's next read will see the withdrawal, so `followed` is final for these holds.
        let followed = words.followed.load(SeqCst);
        if followed & READING_BIT == 0 { Instant::from_nanos(followed) } else { latest }
    }

    /// Returns the latest time that the keeper has followed. For the daemon.
    pub fn followed(&self, source: HoldSource) -> Instant {
        Instant::from_nanos(self.words(source).followed.load(SeqCst) & !READING_BIT)
    }

    /// Passes the deadline and the newest withdrawn hold to `follow`, which returns the time that
    /// the keeper follows from now on. For the keeper.
    pub fn read(&self, source: HoldSource, follow: impl FnOnce(Deadline, HoldId) -> Instant) {
        let words = self.words(source);
        let before = words.followed.fetch_or(READING_BIT, SeqCst);

        // Load the deadline before `withdrawn`. If the daemon withdraws holds and then writes a new
        // deadline, the keeper must not see the new deadline without the withdrawal.
        let word = words.deadline.load(SeqCst);
        let withdrawn = HoldId(words.withdrawn.load(SeqCst));
        let until = Instant::from_nanos(word & !FENCED_BIT);
        let followed = follow(Deadline { until, is_fenced: word & FENCED_BIT != 0 }, withdrawn);

        // Publish the followed time, but never lower it: the fence's timer may still be running for
        // a longer deadline that was read before.
        words.followed.store(before.max(followed.as_nanos()) & !READING_BIT, SeqCst);
    }
}
