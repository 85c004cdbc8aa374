//! Limits repeated log lines.

use kube_vip_holds::Instant;
use std::cell::RefCell;
use std::time::Duration;

/// Remembers what has happened recently, so that neither a lasting problem nor a client that never
/// stops can flood the log.
#[derive(Debug)]
pub struct LogOnce<T> {
    /// A thing is forgotten after this time.
    memory: Duration,
    counts_from: CountsFrom,
    /// Maximum number of different things to remember. Further ones aren't logged.
    max_recent: usize,
    recent: RefCell<Vec<Recent<T>>>,
}

#[derive(Debug, PartialEq)]
enum CountsFrom {
    LastOccurrence,
    LastLine,
}

#[derive(Debug)]
struct Recent<T> {
    what: T,
    since: Instant,
}

impl<T: PartialEq> LogOnce<T> {
    /// Creates a filter that lets a recurring event be logged only once. The event counts as new
    /// again after it hasn't occurred for the time `memory`.
    pub const fn new(memory: Duration, max_recent: usize) -> Self {
        let counts_from = CountsFrom::LastOccurrence;
        Self { memory, counts_from, max_recent, recent: RefCell::new(Vec::new()) }
    }

    /// Creates a filter that lets a recurring event be logged once per `interval`.
    pub fn repeating(interval: Duration, max_recent: usize) -> Self {
        Self { counts_from: CountsFrom::LastLine, ..Self::new(interval, max_recent) }
    }

    /// Creates a filter that lets an event be logged unless it has occurred in the last minute.
    pub const fn unless_recent() -> Self {
        Self::new(Duration::from_secs(60), usize::MAX)
    }

    /// Forgets what was logged.
    pub fn clear(&mut self) {
        self.recent.get_mut().clear();
    }

    /// Records that `what` has occurred. Returns true if it should be logged.
    pub fn should_log(&self, now: Instant, what: T) -> bool {
        let mut recent = self.recent.borrow_mut();
        recent.retain(|known| now - known.since < self.memory);

        if let Some(known) = recent.iter_mut().find(|known| known.what == what) {
            if self.counts_from == CountsFrom::LastOccurrence {
                known.since = now;
            }
            return false;
        }
        if recent.len() >= self.max_recent {
            return false;
        }

        recent.push(Recent { what, since: now });
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lasting_fault_is_logged_once() {
        let log_once = LogOnce::unless_recent();
        let occurs_at =
            |secs: u64| log_once.should_log(Instant::from_nanos(secs * 1_000_000_000), ());

        assert!(occurs_at(0));
        assert!(!(1..1000).any(occurs_at));
        assert!(occurs_at(1060), "it had ended");
    }

    #[test]
    fn each_thing_is_logged_once_and_their_number_is_limited() {
        let log_once = LogOnce::repeating(Duration::from_mins(10), 3);
        let at = |secs| Instant::default() + Duration::from_secs(secs);
        let events = [
            (0, 'a'),
            (1, 'a'),
            (2, 'b'),
            (3, 'c'),
            (4, 'd'),
            (5, 'a'),
            (601, 'a'),
            (602, 'd'),
            (602, 'e'),
        ];
        let logged = events.map(|(now, what)| log_once.should_log(at(now), what));
        assert_eq!(logged, [true, false, true, true, false, false, true, true, false]);
    }
}
