//! Finds out whether a machine outside the cluster uses an address. Pure.
//!
//! A node may only take an address that a node of the cluster had a moment ago, or that nobody has
//! answered a probe for a moment ago. So a takeover or handover never waits for a probe, and after
//! any longer gap, the network is asked first. The reason for the gap doesn't matter.

use kube_vip_holds::faults::{HoldFault, has_fault};
use kube_vip_keeper::frames::MacAddress;
use kube_vip_sys::clock::Instant;
use std::time::Duration;

/// How long after a hold or an unanswered probe the address counts as free.
const FREE_TIME: Duration = Duration::from_secs(3);
/// The next probe begins this long before that ends, so that a slow takeover isn't interrupted.
const PROBE_LEAD: Duration = Duration::from_millis(1500);
/// How long other hosts may take to answer. The keeper asks twice in this time, because a frame can
/// get lost and a host can be asleep.
const PROBE_TIME: Duration = Duration::from_millis(900);
/// The same for a host that has answered before. The keeper asks four times.
const IN_USE_PROBE_TIME: Duration = Duration::from_secs(3);
/// Pause before such a host is asked again.
const IN_USE_PAUSE: Duration = Duration::from_secs(10);
/// Frames of a holder may be reported until this long after its hold.
const LATE_FRAME_TIME: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, Debug)]
enum Probe {
    /// It is ordered at once, even if this node can't have the address.
    Due,
    /// None begins before this time.
    Paused(Instant),
    /// The keeper hasn't replied yet. Silence means nothing while it doesn't run.
    Ordered,
    /// The address is free if nobody answers until this time.
    Running(Instant),
}

/// What this node knows about other users of one address.
#[derive(Debug)]
pub struct ConflictCheck {
    /// Until when a node of the cluster had the address, or may have it.
    held_until: Option<Instant>,
    /// When the last probe ended, unless a host has answered since.
    unanswered_at: Option<Instant>,
    /// The machine outside the cluster that has answered.
    in_use_by: Option<MacAddress>,
    probe: Probe,
}

impl ConflictCheck {
    /// Nothing is known at first.
    pub const fn new() -> Self {
        Self { held_until: None, unanswered_at: None, in_use_by: None, probe: Probe::Due }
    }

    /// Returns the machine that uses the address. No node takes it from that one.
    pub const fn in_use_by(&self) -> Option<MacAddress> {
        self.in_use_by
    }

    /// Returns true if this node may take the address.
    pub fn is_free(&self, now: Instant) -> bool {
        now < self.free_until() || has_fault(HoldFault::NoConflictCheck)
    }

    fn free_until(&self) -> Instant {
        let known_at = self.held_until.max(self.unanswered_at).filter(|_| self.in_use_by.is_none());
        known_at.map_or(Instant::default(), |at| at + FREE_TIME)
    }

    /// Handles the news that a node has the address, or had it, until this time.
    pub fn on_held(&mut self, now: Instant, until: Instant) {
        if Some(until) > self.held_until && now < until + FREE_TIME {
            self.held_until = Some(until);
            if self.in_use_by.take().is_some() && matches!(self.probe, Probe::Paused(_)) {
                self.probe = Probe::Paused(now);
            }
        }
    }

    /// Handles the end of this node's hold, which may come before its deadline.
    pub fn on_removed(&mut self, now: Instant) {
        self.held_until = self.held_until.min(Some(now));
    }

    /// Handles a host that answers for the address. If it `may_be_member`, that proves nothing, and
    /// the probe is repeated.
    pub fn on_answer(&mut self, now: Instant, mac: MacAddress, may_be_member: bool) {
        if self.held_until.is_some_and(|until| now < until + LATE_FRAME_TIME) {
            return;
        }
        self.unanswered_at = None;
        if !may_be_member {
            self.in_use_by = Some(mac);
        }
        let pause = if self.in_use_by.is_some() { IN_USE_PAUSE } else { PROBE_TIME };
        self.probe = Probe::Paused(now + pause);
    }

    /// Makes the next [`ConflictCheck::tick`] order a probe, which the keeper has to reply to.
    pub fn ask_keeper(&mut self) {
        self.probe = Probe::Due;
    }

    /// Handles any report of the keeper: it runs.
    pub fn on_keeper_report(&mut self, now: Instant) {
        if matches!(self.probe, Probe::Ordered) {
            let time = if self.in_use_by.is_some() { IN_USE_PROBE_TIME } else { PROBE_TIME };
            self.probe = Probe::Running(now + time);
        }
    }

    /// Does what is due. Returns true if the keeper has to be ordered to probe.
    ///
    /// `could_take`: nothing else keeps the address from this node. Until then, probes would only
    /// become outdated.
    pub fn tick(&mut self, now: Instant, has_link: bool, could_take: bool) -> bool {
        match self.probe {
            Probe::Running(_) if !has_link => self.probe = Probe::Paused(now),
            Probe::Running(end) if now >= end => {
                (self.unanswered_at, self.in_use_by) = (Some(end), None);
                self.probe = Probe::Paused(now);
            }
            _ => {}
        }
        let is_due = self.next_probe(has_link, could_take).is_some_and(|at| now >= at);
        if is_due {
            self.probe = Probe::Ordered;
        }
        is_due
    }

    fn next_probe(&self, has_link: bool, could_take: bool) -> Option<Instant> {
        match self.probe {
            Probe::Due => Some(Instant::default()),
            Probe::Paused(until) if could_take || has_link && self.in_use_by.is_some() => {
                Some(until.max(self.free_until() - PROBE_LEAD))
            }
            _ => None,
        }
    }

    /// Returns when the next [`ConflictCheck::tick`] is due, if its arguments stay the same.
    pub fn next_deadline(&self, now: Instant, has_link: bool, could_take: bool) -> Option<Instant> {
        let probe = match self.probe {
            Probe::Running(end) => Some(end),
            _ => self.next_probe(has_link, could_take),
        };
        probe.into_iter().chain([self.free_until()]).filter(|at| now < *at).min()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOST: MacAddress = [2; 6];

    fn at(ms: u64) -> Instant {
        Instant::from_nanos(ms * 1_000_000)
    }

    /// Lets time pass with a keeper that replies at once. Returns when the address was free, in steps
    /// of 100 ms.
    fn free_times(check: &mut ConflictCheck, from: u64, to: u64, could_take: bool) -> Vec<u64> {
        let is_free = |ms: &u64| {
            if check.tick(at(*ms), true, could_take) {
                check.on_keeper_report(at(*ms));
            }
            check.is_free(at(*ms))
        };
        (from..to).step_by(100).filter(is_free).collect()
    }

    #[test]
    fn a_takeover_never_waits_however_long_it_takes() {
        let mut check = ConflictCheck::new();
        check.on_held(at(0), at(200));
        assert_eq!(free_times(&mut check, 0, 20_000, true).len(), 200);
    }

    #[test]
    fn a_node_that_could_not_take_the_address_for_a_while_probes_first() {
        let mut check = ConflictCheck::new();
        check.on_held(at(0), at(1000));
        assert_eq!(free_times(&mut check, 0, 20_000, false).last(), Some(&3900));
        assert_eq!(free_times(&mut check, 20_000, 21_000, true), [20_900]);
    }

    #[test]
    fn silence_means_nothing_without_a_keeper_or_a_link() {
        let mut check = ConflictCheck::new();
        assert!(check.tick(at(0), true, true));
        assert_eq!(free_times(&mut check, 0, 5000, true), [0; 0]);
        check.on_keeper_report(at(5000));
        check.tick(at(5100), false, false);
        assert_eq!(free_times(&mut check, 5900, 6900, true), [6800]);
    }

    #[test]
    fn an_answer_that_may_come_from_a_member_neither_frees_the_address_nor_counts_as_a_conflict() {
        let mut check = ConflictCheck::new();
        assert_eq!(free_times(&mut check, 0, 1000, true), [900]);
        check.on_answer(at(1000), HOST, true);
        assert_eq!(check.in_use_by(), None);
        assert_eq!(free_times(&mut check, 1000, 2900, true), [2800]);
    }

    #[test]
    fn only_newer_news_of_a_holder_ends_a_conflict() {
        let mut check = ConflictCheck::new();
        check.on_held(at(0), at(200));
        check.on_answer(at(300), HOST, false);
        assert_eq!(check.in_use_by(), None, "a late frame of the holder");
        check.on_answer(at(2000), HOST, false);
        check.on_held(at(2000), at(200));
        assert_eq!((check.in_use_by(), check.is_free(at(2000))), (Some(HOST), false));
        check.on_held(at(2100), at(2300));
        assert_eq!((check.in_use_by(), check.is_free(at(2100))), (None, true));
    }
}
