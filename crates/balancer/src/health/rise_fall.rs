//! Decides from the results of its checks whether a server is up. Pure.
//!
//! A server goes down after `fall` bad results in a row, and up after `rise` good ones.
//!
//! It is different until the first good result, because there is no history yet:
//! - Each result counts at once. A node that has just started may become the holder a moment later,
//!   and must know its backends after one check of each.
//! - If that first check failed by chance (a lost packet, a network that comes up late), the next
//!   good one corrects it without waiting for `rise`.
//! - After `fall` bad results in a row the server is down like any other and needs `rise` good
//!   ones.

/// The state of one server and its latest results.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct RiseFallCounter {
    state: HealthState,
    /// Number of latest results that contradict the state. In [`HealthState::Unknown`], the number
    /// of bad ones.
    streak: u32,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum HealthState {
    /// No good result yet, and fewer than `fall` bad ones.
    #[default]
    Unknown,
    Up,
    Down,
}

impl RiseFallCounter {
    /// For a server that was up before a reload replaced its check. It goes down only after `fall`
    /// bad results.
    pub(super) const KNOWN_UP: Self = Self { state: HealthState::Up, streak: 0 };

    pub(super) fn record_result(&mut self, is_good: bool, rise: u32, fall: u32) {
        let contradicts_state = match self.state {
            HealthState::Unknown | HealthState::Up => !is_good,
            HealthState::Down => is_good,
        };
        self.streak = if contradicts_state { self.streak.saturating_add(1) } else { 0 };

        let new_state = match self.state {
            HealthState::Unknown if is_good => HealthState::Up,
            HealthState::Unknown | HealthState::Up if self.streak >= fall => HealthState::Down,
            HealthState::Down if self.streak >= rise => HealthState::Up,
            _ => return,
        };
        *self = Self { state: new_state, streak: 0 };
    }

    /// Returns true if the server is up, or `None` before the first result.
    pub(super) const fn is_up(&self) -> Option<bool> {
        match self.state {
            HealthState::Unknown if self.streak == 0 => None,
            // A server that has only had bad results counts as down, even before `fall` of them.
            HealthState::Unknown | HealthState::Down => Some(false),
            HealthState::Up => Some(true),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Records a result and returns the new state if it changed.
    fn record(counter: &mut RiseFallCounter, is_good: bool, rise: u32, fall: u32) -> Option<bool> {
        let before = counter.is_up();
        counter.record_result(is_good, rise, fall);
        counter.is_up().filter(|_| counter.is_up() != before)
    }

    /// Takes `+` for a good and `-` for a bad result. Returns for each `U` if the server went up,
    /// `D` if it went down, and `.` if nothing changed.
    fn changes(results: &str, rise: u32, fall: u32) -> String {
        let mut counter = RiseFallCounter::default();
        let change = |result| match record(&mut counter, result == '+', rise, fall) {
            Some(true) => 'U',
            Some(false) => 'D',
            None => '.',
        };
        results.chars().map(change).collect()
    }

    #[test]
    fn the_first_result_decides_and_later_ones_are_counted() {
        for (results, expected) in [
            ("+++", "U.."),
            ("+--+--+---", "U........D"),
            ("+---+-++", "U..D...U"),
            ("+---++---", "U..D.U..D"),
            ("-+", "DU"),
            ("--+---", "D.U..D"),
            ("---++", "D...U"),
            ("---+-++", "D.....U"),
            ("----------+", "D.........."),
        ] {
            assert_eq!(changes(results, 2, 3), expected, "{results}");
        }
    }

    #[test]
    fn a_server_that_worked_before_survives_the_first_bad_result() {
        let mut counter = RiseFallCounter::KNOWN_UP;
        assert_eq!(
            [false, false, true, false, false, false].map(|is_good| record(
                &mut counter,
                is_good,
                2,
                3
            )),
            [None, None, None, None, None, Some(false)]
        );
    }

    #[test]
    fn with_rise_and_fall_of_one_the_state_follows_each_result() {
        assert_eq!(changes("+-+--++", 1, 1), "UDUD.U.");
    }

    #[test]
    fn the_state_is_unknown_before_the_first_result() {
        let mut counter = RiseFallCounter::default();
        assert_eq!(counter.is_up(), None);
        counter.record_result(false, 2, 3);
        assert_eq!(counter.is_up(), Some(false));
    }

    /// Tries all sequences of 12 results.
    #[test]
    fn changes_alternate_and_agree_with_the_latest_result() {
        for bits in 0u32..1 << 12 {
            for (rise, fall) in [(1, 1), (2, 3), (3, 2), (5, 5)] {
                let (mut counter, mut last) = (RiseFallCounter::default(), None);
                for i in 0..12 {
                    let is_good = bits >> i & 1 == 1;
                    if let Some(is_up) = record(&mut counter, is_good, rise, fall) {
                        assert_eq!(is_up, is_good);
                        assert_ne!(last, Some(is_up));
                        last = Some(is_up);
                    }
                    assert_eq!(counter.is_up(), last);
                }
            }
        }
    }
}
