//! Limits repeated log lines.

use kube_vip_holds::Instant;
use std::cell::RefCell;
use std::time::Duration;

/// Remembers what was logged recently, so that neither a lasting problem nor a client that never
/// stops can flood the log.
#[derive(Debug)]
pub struct LogOnce<T> {
    /// The same thing may be logged again after this time.
    repeat_after: Duration,
    /// Maximum number of different things to log within that time.
    max_recent: usize,
    recent: RefCell<Vec<(Instant, T)>>,
}

impl<T: PartialEq> LogOnce<T> {
    pub const fn new(repeat_after: Duration, max_recent: usize) -> Self {
        Self { repeat_after, max_recent, recent: RefCell::new(Vec::new()) }
    }

    /// Logs everything, but the same thing only once a minute.
    pub const fn once_a_minute() -> Self {
        Self::new(Duration::from_secs(60), usize::MAX)
    }

    /// Forgets what was logged.
    pub fn clear(&mut self) {
        self.recent.get_mut().clear();
    }

    /// Returns true if `what` should be logged now, and counts it as logged.
    pub fn should_log(&self, now: Instant, what: T) -> bool {
        let mut recent = self.recent.borrow_mut();
        recent.retain(|(at, _)| now - *at < self.repeat_after);
        let is_new =
            recent.len() < self.max_recent && recent.iter().all(|(_, logged)| *logged != what);
        if is_new {
            recent.push((now, what));
        }
        is_new
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_thing_is_logged_once_and_their_number_is_limited() {
        let log_once = LogOnce::new(Duration::from_secs(600), 3);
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
