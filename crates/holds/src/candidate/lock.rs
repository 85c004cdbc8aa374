//! A router's ARP or NDP entry, used as the lock of a pair.
//!
//! The entry is for an address that no machine has, and it names one machine at a time. A node
//! *writes* it by asking for the router's MAC address in the name of that address. It *reads* it with a
//! ping from that address: the reply goes to the machine in the entry.
//!
//! 1. **Keep.** An answered read extends a node's holds until four fifths of a lease after it was sent.
//! 2. **Take.** A new hold needs two answered reads after the node's last write, the second one sent a
//!    whole lease after the first answer. From the second read on, the node needs its own vote.
//!
//! Only a node's own writes name it, so the entry has named it for the whole lease. Its partner has had
//! no answered read in that time, and has lost this node's vote. So the partner's hold has ended.
//!
//! If both nodes run but can't reach each other, the one with the lower [`Rank`] stops writing. Safety
//! doesn't depend on that.

use crate::{Instant, Router};
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// A frame for the router, from the lock's address.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum RouterFrame {
    Write,
    Read(Echo),
}

/// The content of a ping. Only a reply from the router's MAC address to this node's counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Echo {
    /// A random number that stands for the process that asks.
    pub asker: u64,
    /// The time on its clock.
    pub sent_at: Instant,
    /// `None` in a test of the router.
    pub rank: Option<Rank>,
}

/// How much a node deserves the lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Rank {
    /// Greater the more addresses it can serve, and the better.
    pub(super) fitness: u32,
    /// `u64::MAX` if it holds any, so two such nodes both keep theirs. Otherwise it stands for its name.
    pub(super) tenure: u64,
}

#[derive(Clone, Debug, Hash)]
pub(super) struct Lock {
    pub router: Router,
    /// Until then, the partner takes no address that this node has.
    pub keep_until: Instant,
    /// When the newest read was sent that has ended a whole lease with the lock.
    pub won_at: Option<Instant>,
    asker: u64,
    /// Earlier reads may have gone to another router.
    created_at: Instant,
    /// When the last read was sent, not counting a repetition.
    read_at: Instant,
    attempt: Attempt,
}

/// What has happened since this node has last had its partner's vote.
#[derive(Clone, Debug, Default, Hash)]
struct Attempt {
    written_at: Option<Instant>,
    /// When the first answer after that write has arrived.
    named_since: Option<Instant>,
    read: ReadState,
    /// The first write of those that no answer has followed.
    unanswered_since: Option<Instant>,
    no_writes_until: Instant,
    /// The partner's rank, and until when it counts.
    rival: Option<(Rank, Instant)>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
enum ReadState {
    Sent,
    /// One lost frame must not restart the wait.
    #[default]
    Repeated,
    Answered,
}

impl Lock {
    pub(crate) fn new(router: Router, asker: u64, now: Instant) -> Self {
        let (keep_until, won_at, read_at, attempt) = Default::default();
        Self { router, keep_until, won_at, asker, created_at: now, read_at, attempt }
    }

    /// Returns how long an answered read counts. A fifth of the lease allows for clocks that run 10 %
    /// fast or slow.
    pub(crate) fn hold_time(&self) -> Duration {
        self.router.lease * 4 / 5
    }

    /// Ends the attempt. The next one begins with a write.
    pub(crate) fn reset(&mut self) {
        self.attempt = Attempt::default();
    }

    /// Returns when [`Self::act`] is due, while the partner's vote is missing.
    pub(crate) fn next_deadline(&self) -> Instant {
        let Attempt { read, named_since, .. } = self.attempt;
        let pause = self.router.read_interval() / if read == ReadState::Sent { 2 } else { 1 };
        let wait_end = named_since.map(|at| at + self.router.lease).filter(|at| *at > self.read_at);
        (self.read_at + pause).min(wait_end.unwrap_or(Instant::NEVER))
    }

    /// Returns the frames to send now, in order.
    pub(crate) fn act(&mut self, rank: Rank, now: Instant) -> Vec<RouterFrame> {
        let is_late = now >= self.read_at + self.router.read_interval();
        let read = RouterFrame::Read(Echo { asker: self.asker, sent_at: now, rank: Some(rank) });
        if self.attempt.read == ReadState::Sent && !is_late {
            self.attempt.read = ReadState::Repeated;
            return vec![read];
        }
        let writes = is_late && self.attempt.read != ReadState::Answered && self.write(rank, now);
        (self.attempt.read, self.read_at) = (ReadState::Sent, now);
        if writes { vec![RouterFrame::Write, read] } else { vec![read] }
    }

    /// Returns false if this node gives way.
    fn write(&mut self, rank: Rank, now: Instant) -> bool {
        let (attempt, lease) = (&mut self.attempt, self.router.lease);
        let is_outranked = attempt.rival.is_some_and(|(rival, until)| rival > rank && now < until);
        if is_outranked || now < attempt.no_writes_until {
            return false;
        }
        if now >= *attempt.unanswered_since.get_or_insert(now) + lease {
            // This node may be deaf, and would block its partner for ever.
            (attempt.no_writes_until, attempt.unanswered_since) = (now + lease * 3, None);
            return false;
        }
        (attempt.written_at, attempt.named_since) = (Some(now), None);
        true
    }

    pub(crate) fn handle_echo(&mut self, Echo { asker, sent_at, rank }: Echo, now: Instant) {
        let lease = self.router.lease;
        if asker != self.asker {
            // This ends before a deaf partner's pause does, and leaves a lease of that for the wait.
            self.attempt.rival = rank.map(|rank| (rank, now + lease * 2));
            return;
        } else if !(self.created_at..=now).contains(&sent_at) {
            return;
        }
        self.keep_until = self.keep_until.max(sent_at + self.hold_time());
        let attempt = &mut self.attempt;
        if attempt.written_at.is_some_and(|at| at <= sent_at) {
            attempt.unanswered_since = None;
            if sent_at >= self.read_at {
                attempt.read = ReadState::Answered;
            }
            if sent_at >= *attempt.named_since.get_or_insert(now) + lease {
                self.won_at = self.won_at.max(Some(sent_at));
            }
        }
    }
}
