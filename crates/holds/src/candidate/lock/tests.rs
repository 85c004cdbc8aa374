//! Races between a holder and a standby that can't reach each other. The rules of the lock cover for each
//! other in most of them, so a random search seldom finds one that needs a certain rule.

use super::*;
use crate::RouterEntry;

const HOLDER: usize = 0;
const STANDBY: usize = 1;
const RANK: Rank = Rank { fitness: 2, tenure: 0 };

struct Race {
    locks: [Lock; 2],
    /// The node that the router's entry names.
    entry: usize,
}

/// Returns the time so many milliseconds after the start of a race.
fn at(ms: u64) -> Instant {
    Instant::default() + Duration::from_millis(10_000 + ms)
}

impl Race {
    fn new() -> Self {
        let host = [10, 0, 0, 1].into();
        let entry = RouterEntry { lock: [10, 0, 0, 99].into(), router: host, mac: [2; 6] };
        let router =
            Router { host, entry, interfaces: Default::default(), lease: Router::MAX_LEASE };
        Self { locks: [0, 1].map(|asker| Lock::new(router.clone(), asker, at(0))), entry: HOLDER }
    }

    /// Lets one node act during this time. Its frames and their replies arrive at once.
    fn run(&mut self, node: usize, time: std::ops::Range<u64>) {
        for now in time.map(at) {
            if self.locks[node].next_deadline() <= now {
                let frames = self.locks[node].act(RANK, now);
                self.deliver(node, frames, now);
            }
        }
    }

    fn deliver(&mut self, from: usize, frames: Vec<RouterFrame>, now: Instant) {
        for frame in frames {
            match frame {
                RouterFrame::Write => self.entry = from,
                RouterFrame::Read(echo) => self.locks[self.entry].handle_echo(echo, now),
            }
        }

        let has_won = self.locks[STANDBY].won_at.is_some();
        assert!(!has_won || self.locks[HOLDER].keep_until <= now, "split brain");
    }

    /// The holder is frozen from now on, and the standby must win in the end.
    fn finish(mut self, from: u64) {
        self.run(STANDBY, from..6000);
        assert!(self.locks[STANDBY].won_at.is_some());
    }
}

#[test]
fn the_standbys_write_arrives_late() {
    let mut race = Race::new();
    let late_frames = race.locks[STANDBY].act(RANK, at(0));
    race.run(HOLDER, 430..431);
    race.deliver(STANDBY, late_frames, at(431));
    race.finish(432);
}

#[test]
fn the_holders_reply_arrives_late() {
    let mut race = Race::new();
    let Some(RouterFrame::Read(echo)) = race.locks[HOLDER].act(RANK, at(0)).pop() else {
        panic!("it doesn't read");
    };
    race.run(STANDBY, 1..1000);
    race.locks[HOLDER].handle_echo(echo, at(1000));
    race.finish(1000);
}

#[test]
fn the_holder_writes_just_before_the_end_of_the_wait() {
    let mut race = Race::new();
    race.run(STANDBY, 0..1900);
    race.run(HOLDER, 1900..1901);
    race.finish(1901);
}

#[test]
fn a_stray_write_names_a_standby_that_was_frozen() {
    let mut race = Race::new();
    race.run(STANDBY, 0..1);
    race.run(HOLDER, 1500..1501);
    race.entry = STANDBY;
    race.finish(2100);
}

#[test]
fn a_stray_write_hides_that_of_the_holder() {
    let mut race = Race::new();
    race.run(STANDBY, 0..1400);
    race.run(HOLDER, 1400..1401);
    race.entry = STANDBY;
    race.run(STANDBY, 1401..1800);
    race.run(HOLDER, 1800..1900);
    race.finish(1900);
}
