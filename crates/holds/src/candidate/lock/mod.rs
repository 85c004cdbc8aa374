//! A router's ARP or NDP entry, used as the lock of a pair.
//!
//! The entry is for an address that no machine has, and it names one machine at a time. A node
//! *writes* it by asking for the router's MAC address in the name of that address. It *reads* it with a
//! ping from that address: the reply goes to the machine in the entry.
//!
//! 1. **Keep.** An answered read extends a node's holds until four fifths of a lease after it was sent.
//! 2. **Take.** A new hold needs two answered reads after the node's last write, the second one sent a
//!    whole lease after the first answer. From the second read on, the node needs its own vote.
//! 3. **Watch.** That wait begins again if a read and its repetition had no answer.
//! 4. **Listen.** Each read says how long its sender may keep its VIPs. The reply reaches the node that
//!    the entry names, and that node's wait doesn't end before then.
//!
//! If only a node's own writes name it, the entry has named it for the whole lease. Its partner has had
//! no answered read in that time, and has lost this node's vote. So the partner's hold has ended.
//!
//! Rules 3 and 4 are for *stray writes*: a repeater sends an old frame again, or an access point answers
//! the router for its client. The entry can then name the partner in the middle of a wait, and this
//! node again without a write of its own. Either this node misses a read, or it hears the partner.
//!
//! If both nodes run but can't reach each other, the one with the lower [`Rank`] stops writing. Safety
//! doesn't depend on that.
//!
//! Routers limit pings. So a node only repeats a read while it doesn't hear its partner, and both together
//! send no more than two reads in a [`Router::read_interval`].

use crate::{Instant, Router, time_to_outlast, usable_part};
use log::debug;
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// A node whose writes have had no answer for a lease doesn't write for this many leases.
const PAUSE_LEASES: u32 = 3;

/// The partner's rank counts for this many leases. That leaves one lease of a deaf partner's pause
/// to take the lock.
const RIVAL_LEASES: u32 = PAUSE_LEASES - 1;

/// A frame for the router, from the lock's address.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum RouterFrame {
    /// An ARP or NDP request, which makes the router's entry name the sender.
    Write,
    /// A ping, whose reply goes to the machine that the entry names.
    Read(Echo),
}

/// The content of a ping. Only a reply from the router's MAC address to this node's counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Echo {
    /// A random number that stands for the process that asks.
    pub asker: u64,
    /// When the ping was sent, on the asker's clock.
    pub sent_at: Instant,
    /// Until when earlier answers let the asker keep its VIPs, on its own clock.
    pub keep_until: Instant,
    /// `None` in a test of the router.
    pub rank: Option<Rank>,
}

impl Echo {
    /// Returns the content of a ping that tests whether a router is suitable as a tiebreaker.
    /// `asker` identifies the sender in the reply.
    pub fn for_test(asker: u64, sent_at: Instant) -> Self {
        Self { asker, sent_at, keep_until: Instant::LONG_AGO, rank: None }
    }
}

/// How much a node deserves the lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Rank {
    /// Greater the more VIPs the node can serve, and the better.
    pub(super) fitness: u32,
    /// [`Self::HOLDER`] if the node holds any VIP, so that two holders both keep theirs. Otherwise
    /// the fingerprint of its name.
    pub(super) tenure: u64,
}

impl Rank {
    pub(super) const HOLDER: u64 = u64::MAX;
}

#[derive(Clone, Debug, Hash)]
pub(super) struct Lock {
    pub router: Router,
    /// Until then, the partner takes no VIP that this node has.
    pub keep_until: Instant,
    /// When the newest read was sent that has ended a whole lease with the lock.
    pub won_at: Option<Instant>,
    /// When this node's own voter has granted it a VIP. Only a later read can take that.
    pub own_vote_since: Instant,
    /// Until then the partner may keep its VIPs, by its own word.
    partner_keeps_until: Instant,
    asker: u64,
    /// Earlier reads may have gone to another router.
    pub created_at: Instant,
    /// When the last read was sent, not counting a repetition.
    read_at: Instant,
    attempt: Attempt,
}

/// What has happened since this node has last had its partner's vote.
#[derive(Clone, Debug, Default, Hash)]
struct Attempt {
    written_at: Option<Instant>,
    /// When the first answer of the current wait has arrived.
    named_since: Option<Instant>,
    /// When the newest answered read was sent.
    answered_read_at: Instant,
    read: ReadState,
    /// The first write of those that no answer has followed.
    unanswered_since: Option<Instant>,
    no_writes_until: Instant,
    rival: Option<Rival>,
}

/// A partner that was heard to read the lock, too.
#[derive(Clone, Copy, Debug, Hash)]
struct Rival {
    rank: Rank,
    counts_until: Instant,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
enum ReadState {
    /// The read will be repeated, because one lost frame must not restart the wait.
    FirstTry,
    /// If the read stays unanswered, the entry counts as lost.
    #[default]
    LastTry,
    Answered,
}

impl Lock {
    pub(crate) fn new(router: Router, asker: u64, now: Instant) -> Self {
        Self {
            router,
            keep_until: Instant::LONG_AGO,
            won_at: None,
            own_vote_since: now,
            partner_keeps_until: Instant::LONG_AGO,
            asker,
            created_at: now,
            read_at: Instant::LONG_AGO,
            attempt: Attempt::default(),
        }
    }

    /// Returns how long an answered read counts.
    pub(crate) fn hold_time(&self) -> Duration {
        usable_part(self.router.lease)
    }

    /// Ends the attempt. The next one begins with a write.
    pub(crate) fn reset(&mut self) {
        if self.attempt.written_at.is_some() {
            debug!("lock: this node no longer asks the router");
        }
        self.attempt = Attempt::default();
    }

    /// Ends the pause that follows unanswered writes. Called when a link comes back, because the
    /// missing link explains why no answers have arrived.
    pub(crate) fn end_pause(&mut self) {
        self.attempt.no_writes_until = Instant::LONG_AGO;
        self.attempt.unanswered_since = None;
    }

    /// Returns the longest heartbeat interval at which the router's vote survives one missed read.
    /// The interval matters because a vote only counts while it outlasts the next heartbeat.
    pub(crate) fn longest_heartbeat_interval(&self) -> Duration {
        self.router.lease * 3 / 10
    }

    /// Returns when [`Self::act`] is due, while the partner's vote is missing.
    pub(crate) fn next_deadline(&self) -> Instant {
        let interval = self.router.read_interval();
        match self.attempt.read {
            ReadState::FirstTry => self.read_at + interval / 2,
            ReadState::LastTry => self.read_at + interval,
            ReadState::Answered => self.next_read_after_answer(),
        }
    }

    /// Returns when to read the lock again after an answered read: after the usual interval, or
    /// earlier if a read at that earlier time could win the lock.
    fn next_read_after_answer(&self) -> Instant {
        let next_read = self.read_at + self.router.read_interval();
        let Some(named_since) = self.attempt.named_since else { return next_read };

        // A read can win once this node has its own vote, and the router's entry has named this
        // node for a whole lease. That moment only matters if no read has been sent since.
        let can_win_at = self.own_vote_since.max(named_since + self.router.lease);
        if can_win_at > self.read_at { next_read.min(can_win_at) } else { next_read }
    }

    /// Returns the frames to send to the router now, in order. A write points the router's entry
    /// (the lock) at this node. A read is a ping whose answer only arrives while the entry points
    /// here. `rank` says how much this node deserves the lock.
    pub(crate) fn act(&mut self, rank: Rank, now: Instant) -> Vec<RouterFrame> {
        let read = RouterFrame::Read(Echo {
            asker: self.asker,
            sent_at: now,
            keep_until: self.keep_until,
            rank: Some(rank),
        });

        // Repeat an unanswered read once, unless the next regular read is due anyway.
        let is_late = now >= self.read_at + self.router.read_interval();
        if self.attempt.read == ReadState::FirstTry && !is_late {
            self.attempt.read = ReadState::LastTry;
            return vec![read];
        }

        // Begin a regular read. If the previous read had no answer, the entry counts as lost, and
        // has to be written again.
        let has_lost_entry = self.attempt.read != ReadState::Answered;
        let partner_rank = self.partner_rank(now);
        // Routers limit pings. So the new read gets a second try only while this node has the
        // router's vote to lose, and the partner isn't heard reading too.
        let may_repeat = now < self.keep_until && partner_rank.is_none();
        self.attempt.read = if may_repeat { ReadState::FirstTry } else { ReadState::LastTry };
        self.read_at = now;
        if !has_lost_entry {
            return vec![read];
        }

        let is_outranked = partner_rank.is_some_and(|theirs| theirs > rank);
        if is_outranked {
            // Leave the lock to the partner, and don't write. A holder still reads, because the
            // replies tell the partner how long the holder may keep its VIPs (rule "Listen").
            return if rank.tenure == Rank::HOLDER { vec![read] } else { Vec::new() };
        }

        let should_write = self.try_write(now);
        if should_write { vec![RouterFrame::Write, read] } else { vec![read] }
    }

    /// Returns `None` unless this node has recently heard its partner read.
    fn partner_rank(&self, now: Instant) -> Option<Rank> {
        let Rival { rank, counts_until } = self.attempt.rival?;
        (now < counts_until).then_some(rank)
    }

    /// Decides whether to write the lock now, which points the router's ARP or NDP entry at this
    /// node. Returns true if the caller has to send the write, and false while writing is paused.
    fn try_write(&mut self, now: Instant) -> bool {
        let lease = self.router.lease;
        let attempt = &mut self.attempt;
        if now < attempt.no_writes_until {
            return false;
        }

        let unanswered_since = *attempt.unanswered_since.get_or_insert(now);
        if now >= unanswered_since + lease {
            // Pause after a whole lease without an answer. This node may be able to send but not to
            // receive, and its writes would then keep the lock from its partner for ever.
            attempt.no_writes_until = now + lease * PAUSE_LEASES;
            attempt.unanswered_since = None;
            return false;
        }

        if attempt.written_at.is_none() {
            debug!(
                "lock: the partner's vote is missing, so this node asks the router {}",
                self.router.host
            );
        } else if attempt.named_since.is_some() {
            // The entry did name this node after the previous write. But this function is only
            // called when the latest read has had no answer, so the entry counts as lost.
            debug!("lock: the router no longer names this node, so it writes again");
        }

        // Forget since when the router's entry has named this node. To take VIPs, a node must be
        // named for a whole lease after its last write (rule "Take").
        attempt.written_at = Some(now);
        attempt.named_since = None;
        true
    }

    /// Handles a reply of the router that has reached this machine, whichever node has asked.
    pub(crate) fn handle_echo(&mut self, echo: Echo, now: Instant) {
        if echo.asker != self.asker {
            return self.handle_partners_echo(echo, now);
        }

        // This node reads the lock by pinging the router. The echo answers the read of `sent_at`.
        let sent_at = echo.sent_at;
        // Ignore a time in the future, and a read from before this lock was created, which may have
        // gone to another router.
        if !(self.created_at..=now).contains(&sent_at) {
            return;
        }

        // Rule "Keep": an answered read extends this node's holds, counted from when it was sent.
        self.keep_until = self.keep_until.max(sent_at + self.hold_time());

        // Only a read that was sent after this node's last write counts towards taking new VIPs.
        let follows_write = self.attempt.written_at.is_some_and(|written_at| written_at <= sent_at);
        if follows_write {
            self.advance_wait(sent_at, now);
        }
    }

    /// Records that the router has answered the read that this node sent at `sent_at`. An answer
    /// proves that the router's entry names this node. To take VIPs, this node has to wait until
    /// the entry has named it for a whole lease.
    fn advance_wait(&mut self, sent_at: Instant, now: Instant) {
        let attempt = &mut self.attempt;
        attempt.unanswered_since = None;
        // A late answer to an earlier read doesn't mark the current read as answered.
        if sent_at >= self.read_at {
            attempt.read = ReadState::Answered;
        }

        // Rule "Watch": the wait begins again after a gap in the answered reads, because the entry
        // may have named the partner meanwhile. A frozen process causes such a gap, too.
        let has_gap = sent_at >= attempt.answered_read_at + self.router.read_interval() * 2;
        if has_gap {
            attempt.named_since = None;
        }
        attempt.answered_read_at = attempt.answered_read_at.max(sent_at);

        if attempt.named_since.is_none() {
            debug!("lock: the router names this node, which may keep its VIPs");
        }

        // This node wins the lock once the entry has named it for a whole lease (rule "Take"), and
        // the holds that the partner has announced have ended (rule "Listen").
        let named_since = *attempt.named_since.get_or_insert(now);
        let has_waited = sent_at >= named_since + self.router.lease;
        if has_waited && now >= self.partner_keeps_until {
            let is_new_win = self.won_at.is_none_or(|won_at| won_at < named_since);
            if is_new_win {
                debug!(
                    "lock: the router has named this node for a whole lease, so it may take VIPs"
                );
            }
            self.won_at = self.won_at.max(Some(sent_at));
        }
    }

    /// Handles the router's reply to a read of the partner. The reply contains the partner's rank,
    /// and how long the partner may keep its VIPs. This node doesn't win the lock before that time
    /// is over (rule "Listen").
    fn handle_partners_echo(&mut self, echo: Echo, now: Instant) {
        let counts_until = now + self.router.lease * RIVAL_LEASES;
        self.attempt.rival = echo.rank.map(|rank| Rival { rank, counts_until });

        // Convert the partner's remaining time to this node's clock, with a margin for drift. A
        // correct partner never has more than `hold_time` left, so a greater claim is capped.
        let time_left = echo.keep_until.since(echo.sent_at).min(self.hold_time());
        self.partner_keeps_until = self.partner_keeps_until.max(now + time_to_outlast(time_left));
    }
}

#[cfg(test)]
mod tests;
