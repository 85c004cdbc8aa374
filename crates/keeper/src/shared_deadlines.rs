//! The deadlines of all current holds, in memory that daemon and keeper share.
//!
//! The daemon writes a new deadline after each acknowledged heartbeat. The keeper reads it when
//! only a third of the hold is left, when the hold expires, and whenever it is awake anyway. With a
//! message for each renewal, the keeper would wake up twenty times a second for nothing.
//!
//! The first order of a hold and its release are messages, because the keeper must act immediately.

use kube_vip_holds::{Hold, HoldId, MAX_NODE_ADDRESSES};
use kube_vip_sys::clock::Instant;
use kube_vip_sys::ipc::SharedNumbers;
use std::io;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release, SeqCst};
use std::sync::atomic::fence;

/// Maximum number of addresses that one keeper holds at the same time: those of the configuration, and
/// those of Kubernetes Services. Each needs 32 bytes, even if there are few.
pub const MAX_KEEPER_ADDRESSES: usize =
    256 + if cfg!(feature = "kubernetes") { MAX_NODE_ADDRESSES } else { 0 };
/// How often the keeper reads a slot that is being written. If the daemon is frozen while writing,
/// there is no renewal.
const MAX_SLOT_READS: u32 = 3;
const SLOT_WORDS: usize = 4;
/// Set in the last word of a slot while the keeper reads the slot. Because of this bit, deadlines
/// are exact to two nanoseconds.
const READING_BIT: u64 = 1;
/// Set in the deadline that the daemon writes if the hold depends on the kernel fence.
const FENCED_BIT: u64 = 1;

/// One slot of four words for each address.
///
/// The daemon writes the first three: a sequence number that is odd during the change, the number
/// of the hold (node and run are always the same), and its deadline. The keeper writes the fourth:
/// the deadline that it follows.
#[derive(Debug)]
pub(super) struct SharedDeadlines(SharedNumbers<{ SLOT_WORDS * MAX_KEEPER_ADDRESSES }>);

impl SharedDeadlines {
    pub(super) fn new() -> io::Result<Self> {
        SharedNumbers::new().map(Self)
    }

    fn slot(&self, slot: usize) -> [&AtomicU64; SLOT_WORDS] {
        let first = SLOT_WORDS * (slot % MAX_KEEPER_ADDRESSES);
        [0, 1, 2, 3].map(|n| &self.0[first + n])
    }

    /// Writes the newest deadline of a hold. For the daemon.
    pub(super) fn write_deadline(&self, slot: usize, hold: Hold) {
        let [sequence, number, until, _] = self.slot(slot);
        let before = sequence.load(Relaxed);
        sequence.store(before | 1, Relaxed);
        fence(Release);
        number.store(hold.id.number, Relaxed);
        until.store(hold.until.as_nanos() & !FENCED_BIT | u64::from(hold.fenced), Relaxed);
        sequence.store((before | 1).wrapping_add(1), Release);
    }

    /// Removes the deadline, so that the keeper finds no more renewals. For the daemon.
    ///
    /// Returns the deadline that the keeper follows from now on: the one that it read last. If it
    /// is reading at this moment, that can be `newest`, the last one written.
    pub(super) fn withdraw_deadline(&self, slot: usize, newest: Instant) -> Instant {
        self.write_deadline(slot, Hold::default());
        fence(SeqCst); // either the keeper reads no deadline from now on, or its bit is visible here
        let last_read = self.slot(slot)[3].load(Relaxed);
        if last_read & READING_BIT == 0 { Instant::from_nanos(last_read) } else { newest }
    }

    /// Returns the deadline that the keeper read last. For the daemon.
    pub(super) fn last_read_deadline(&self, slot: usize) -> Instant {
        Instant::from_nanos(self.slot(slot)[3].load(Relaxed) & !READING_BIT)
    }

    /// Passes the newest deadline of the hold `id` to `renew`, if there is one. For the keeper.
    ///
    /// `renew` returns the deadline that the keeper follows from now on. It is stored, so that the
    /// daemon can see that the keeper is alive.
    pub(super) fn read_latest(
        &self,
        slot: usize,
        id: HoldId,
        renew: impl FnOnce(Hold) -> Option<Instant>,
    ) {
        let last_read = self.slot(slot)[3];
        let before = last_read.load(Relaxed);
        last_read.store(before | READING_BIT, Relaxed);
        fence(SeqCst);
        let latest = self.read_slot(slot).filter(|(number, _)| *number == id.number);
        let followed = latest.and_then(|(_, until)| {
            let fenced = until & FENCED_BIT != 0;
            renew(Hold { id, until: Instant::from_nanos(until & !FENCED_BIT), fenced })
        });
        last_read.store(followed.map_or(before, Instant::as_nanos) & !READING_BIT, Release);
    }

    /// Returns the hold's number and its deadline, including [`FENCED_BIT`].
    fn read_slot(&self, slot: usize) -> Option<(u64, u64)> {
        let [sequence, number, until, _] = self.slot(slot);
        for _ in 0..MAX_SLOT_READS {
            let before = sequence.load(Acquire);
            let (number, until) = (number.load(Relaxed), until.load(Relaxed));
            fence(Acquire);
            if before % 2 == 0 && sequence.load(Relaxed) == before {
                return (until != 0).then_some((number, until));
            }
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::Arc;

    fn at(nanos: u64) -> Instant {
        Instant::from_nanos(nanos)
    }

    fn id(number: u64) -> HoldId {
        HoldId { number, ..HoldId::default() }
    }

    fn hold(number: u64, until: Instant, fenced: bool) -> Hold {
        Hold { id: id(number), until, fenced }
    }

    #[test]
    fn the_newest_deadline_is_read_until_it_is_withdrawn() {
        let deadlines = SharedDeadlines::new().expect("a page");
        let last = MAX_KEEPER_ADDRESSES - 1;
        for slot in [0, 1, last] {
            assert_eq!(deadlines.read_slot(slot), None);
            deadlines.write_deadline(slot, hold(3, at(10), false));
            deadlines.write_deadline(slot, hold(3, at(20 + 2 * slot as u64), slot == 0));
        }
        deadlines.withdraw_deadline(1, at(0));
        assert_eq!(
            [0, 1, last].map(|n| deadlines.read_slot(n)),
            [Some((3, 21)), None, Some((3, 20 + 2 * last as u64))]
        );
    }

    #[test]
    fn the_daemon_sees_the_deadline_that_the_keeper_read() {
        let deadlines = SharedDeadlines::new().expect("a page");
        deadlines.write_deadline(2, hold(7, at(20), true));
        deadlines.read_latest(2, id(7), |latest| {
            assert_eq!(latest, hold(7, at(20), true));
            Some(latest.until)
        });
        assert_eq!(
            (deadlines.last_read_deadline(2), deadlines.last_read_deadline(1)),
            (at(20), at(0))
        );
        deadlines.read_latest(2, id(8), |_| unreachable!("another hold"));
        assert_eq!(
            deadlines.last_read_deadline(2),
            at(20),
            "the deadline of another hold changes nothing"
        );
    }

    #[test]
    fn a_withdrawn_hold_ends_with_the_deadline_that_the_keeper_read_or_is_reading() {
        let deadlines = SharedDeadlines::new().expect("a page");
        deadlines.write_deadline(2, hold(7, at(20), false));
        deadlines.read_latest(2, id(7), |latest| Some(latest.until));
        deadlines.write_deadline(2, hold(7, at(40), false));
        assert_eq!(deadlines.withdraw_deadline(2, at(40)), at(20));
        deadlines.write_deadline(2, hold(7, at(60), false));
        deadlines.read_latest(2, id(7), |latest| {
            assert_eq!(
                deadlines.withdraw_deadline(2, at(60)),
                at(60),
                "if the keeper is frozen here, it continues with what it has read"
            );
            Some(latest.until)
        });
        deadlines.read_latest(2, id(7), |_| unreachable!("there is no deadline to read"));
        assert_eq!(deadlines.last_read_deadline(2), at(60));
    }

    #[test]
    fn a_deadline_that_is_only_partly_written_is_ignored() {
        let deadlines = SharedDeadlines::new().expect("a page");
        deadlines.write_deadline(0, hold(3, at(10), false));
        deadlines.0[0].fetch_add(1, Relaxed);
        deadlines.0[1].store(4, Relaxed);
        assert_eq!(deadlines.read_slot(0), None);
        deadlines.write_deadline(0, hold(4, at(20), false));
        assert_eq!(deadlines.read_slot(0), Some((4, 20)), "the next change repairs the slot");
    }

    #[test]
    fn a_deadline_is_never_read_with_the_number_of_another_hold() {
        let deadlines = Arc::new(SharedDeadlines::new().expect("a page"));
        let reader = deadlines.clone();
        let read = std::thread::spawn(move || {
            let mut seen = 0;
            while seen < 400_000 {
                if let Some((number, until)) = reader.read_slot(5) {
                    assert_eq!(number, until / 2);
                    seen = until;
                }
            }
        });
        for n in 1..=200_000 {
            deadlines.write_deadline(5, hold(n, at(2 * n), false));
        }
        read.join().expect("number and deadline always belong together");
    }
}
