//! After a change of the view, all VIPs are reviewed, but only a few at a time.
//!
//! Thousands at once would delay the heartbeats of a busy machine. That would change the view
//! again, and the overload would never end. Nothing is unsafe meanwhile: the deadline follows the
//! grants, whether or not a VIP was reviewed.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::ops::Bound::{Excluded, Unbounded};

/// After this many VIPs, the caller gets a turn.
const REVIEWS_PER_INPUT: usize = 64;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Sweep {
    /// The last VIP that was reviewed, in the middle of a pass.
    position: Option<IpAddr>,
    /// How many passes have to end, including the current one.
    passes: u8,
}

impl Sweep {
    /// Asks for one more full pass. A pass that has begun ends first, so that the last VIPs get
    /// their turn, too.
    pub(crate) fn restart(&mut self) {
        self.passes = if self.position.is_some() { 2 } else { 1 };
    }

    pub(crate) fn is_running(&self) -> bool {
        self.passes > 0
    }

    /// Returns the next few VIPs to review, continuing the current pass over the keys of `all`.
    pub(crate) fn next_batch<T>(&mut self, all: &BTreeMap<IpAddr, T>) -> Vec<IpAddr> {
        if !self.is_running() {
            return Vec::new();
        }

        let start = self.position.map_or(Unbounded, Excluded);
        let mut rest = all.range((start, Unbounded)).map(|(ip, _)| *ip);
        let batch: Vec<IpAddr> = rest.by_ref().take(REVIEWS_PER_INPUT).collect();

        let is_pass_complete = rest.next().is_none();
        if is_pass_complete {
            self.position = None;
            self.passes -= 1;
        } else {
            self.position = batch.last().copied();
        }
        batch
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_vip_is_reviewed_after_the_last_change_and_none_waits_for_that() {
        let all: BTreeMap<IpAddr, ()> = (0..200).map(|n| ([10, 0, 0, n].into(), ())).collect();
        let (mut sweep, mut during, mut after) = (Sweep::default(), Vec::new(), Vec::new());
        for _ in 0..5 {
            sweep.restart();
            during.extend(sweep.next_batch(&all));
        }
        assert_eq!(during.len(), all.len() + REVIEWS_PER_INPUT);
        sweep.restart();
        while sweep.is_running() {
            after.extend(sweep.next_batch(&all));
        }
        assert!(all.keys().all(|ip| during.contains(ip) && after.contains(ip)));
    }
}
