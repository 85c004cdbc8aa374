//! The heartbeats of another node, as this member remembers them.
//!
//! A holder renews its promises 20 times a second. So that a thousand addresses don't make these
//! messages large, they contain only what is new or changed since an earlier batch, their *base*.
//! This member adds the rest from memory, and then treats the batch like one that was complete.

use super::faults::{HoldFault, has_fault};
use super::{Heartbeat, HeartbeatBatch};
use crate::sys::clock::Instant;

#[derive(Clone, Debug, Default)]
pub struct ReceivedHeartbeats {
    /// Random number of the sender's process.
    run: u64,
    /// When the newest batch was sent.
    sent_at: Instant,
    /// That batch was only a part, and the rest hasn't arrived.
    is_partial: bool,
    /// Sorted by address.
    pub heartbeats: Vec<Heartbeat>,
}

/// What a member does with a batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BatchState {
    /// All its heartbeats are known. Handle them.
    Complete,
    /// Don't answer it: a later batch completes it, or has replaced it.
    Ignored,
    /// The sender has to repeat everything, because this member doesn't know the base.
    UnknownBase,
}

impl ReceivedHeartbeats {
    /// Adds a batch, so that `heartbeats` is what the sender would have sent without a base.
    ///
    /// `run` identifies the sender's process. With more than `max_count` heartbeats, all are forgotten.
    pub fn add(&mut self, run: u64, batch: &mut HeartbeatBatch, max_count: usize) -> BatchState {
        let is_same_run = run == self.run;
        if is_same_run && batch.sent_at < self.sent_at {
            return BatchState::Ignored;
        }
        match batch.base {
            None => self.heartbeats.clear(),
            Some(base) if is_same_run && self.can_continue_from(base) => {}
            Some(_) if has_fault(HoldFault::UnknownBase) => {}
            // Each reply makes the sender repeat all parts, so only the last one gets it.
            Some(_) if batch.is_partial => return BatchState::Ignored,
            Some(_) => return BatchState::UnknownBase,
        }
        (self.run, self.sent_at, self.is_partial) = (run, batch.sent_at, batch.is_partial);
        if !batch.heartbeats.is_empty() {
            self.heartbeats.append(&mut batch.heartbeats);
            self.heartbeats.sort_by_key(|heartbeat| heartbeat.address);
            // The sort keeps the order of equal addresses, so the newer heartbeat comes second.
            self.heartbeats.dedup_by(|newer, older| {
                let is_newer = newer.address == older.address;
                if is_newer {
                    std::mem::swap(newer, older);
                }
                is_newer
            });
        }
        if self.heartbeats.len() > max_count {
            *self = Self::default();
            return BatchState::Ignored;
        }
        if batch.is_partial { BatchState::Ignored } else { BatchState::Complete }
    }

    /// Returns true if `heartbeats` and the changes since `base` are all that the sender means.
    ///
    /// A whole batch also stands in for earlier ones. A part doesn't: the heartbeats that it lacks may
    /// have been in the base, so no later batch would repeat them. Only the next part can follow it.
    fn can_continue_from(&self, base: Instant) -> bool {
        if self.is_partial && !has_fault(HoldFault::PartAsBase) {
            base == self.sent_at
        } else {
            base <= self.sent_at
        }
    }
}
