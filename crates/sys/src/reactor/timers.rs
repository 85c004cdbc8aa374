//! The timers of a thread.

use super::{Reactor, current_reactor};
use crate::clock::{self, Instant};
use std::collections::BTreeMap;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

/// Completes after `duration`.
pub fn sleep(duration: Duration) -> Sleep {
    sleep_until(clock::now() + duration)
}

/// Completes at `deadline` (CLOCK_BOOTTIME), or immediately if that has passed.
pub fn sleep_until(deadline: Instant) -> Sleep {
    sleep_between(deadline, deadline)
}

/// Completes between `earliest` and `latest`: as soon as something else wakes this thread in that
/// time, or else at `latest`.
///
/// Use it for work that isn't urgent, to avoid an extra wake-up.
pub fn sleep_between(earliest: Instant, latest: Instant) -> Sleep {
    Sleep { deadline: earliest, latest: latest.max(earliest), timer: None }
}

/// A future that completes at a certain time. Its timer starts when it is first polled.
#[derive(Debug)]
#[must_use = "it does nothing unless awaited"]
pub struct Sleep {
    deadline: Instant,
    latest: Instant,
    /// The timer's key in the reactor's [`TimerQueue`].
    timer: Option<(Rc<Reactor>, u64)>,
}

impl Future for Sleep {
    type Output = ();

    /// # Panics
    /// Panics if this thread has no reactor yet and can't create one. The daemon creates its own
    /// before anything else.
    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        if let Some((reactor, key)) = &self.timer {
            let state = reactor.timers.borrow_mut().update_waker(self.deadline, *key, cx.waker());
            return match state {
                TimerState::Expired => Poll::Ready(()),
                TimerState::Pending { replaced_waker } => {
                    drop(replaced_waker); // after the borrow: this can call back into the reactor
                    Poll::Pending
                }
            };
        }

        if clock::now() >= self.deadline {
            return Poll::Ready(());
        }

        let reactor = current_reactor().expect("epoll, eventfd and timerfd can be opened");
        let key = reactor.timers.borrow_mut().add(self.deadline, self.latest, cx.waker().clone());
        self.timer = Some((reactor, key));
        Poll::Pending
    }
}

impl Drop for Sleep {
    fn drop(&mut self) {
        if let Some((reactor, key)) = self.timer.take() {
            let waker = reactor.timers.borrow_mut().remove(self.deadline, key);
            drop(waker); // after the borrow: this can call back into the reactor
        }
    }
}

/// The pending timers, in the order of their deadlines.
///
/// Its methods return wakers instead of waking or dropping them, because both can call back into
/// the reactor while the queue is borrowed.
#[derive(Debug, Default)]
pub(super) struct TimerQueue {
    last_key: u64,
    /// The key is the deadline and a number that is unique.
    pending: BTreeMap<(Instant, u64), PendingTimer>,
}

#[derive(Debug)]
struct PendingTimer {
    waker: Waker,
    /// When the thread has to wake up for this timer, unless something else has woken it after the
    /// deadline.
    latest: Instant,
}

/// What [`TimerQueue::update_waker`] has found.
enum TimerState {
    /// The timer was due, and has left the queue.
    Expired,
    Pending {
        replaced_waker: Option<Waker>,
    },
}

impl TimerQueue {
    /// Adds a timer, and returns its key. See [`sleep_between`].
    pub(super) fn add(&mut self, deadline: Instant, latest: Instant, waker: Waker) -> u64 {
        debug_assert!(deadline <= latest, "`next_wakeup` relies on this order");

        self.last_key += 1;
        self.pending.insert((deadline, self.last_key), PendingTimer { waker, latest });
        self.last_key
    }

    /// Sets the task that a timer wakes.
    fn update_waker(&mut self, deadline: Instant, key: u64, waker: &Waker) -> TimerState {
        let Some(timer) = self.pending.get_mut(&(deadline, key)) else {
            return TimerState::Expired;
        };
        if timer.waker.will_wake(waker) {
            return TimerState::Pending { replaced_waker: None };
        }

        let replaced = std::mem::replace(&mut timer.waker, waker.clone());
        TimerState::Pending { replaced_waker: Some(replaced) }
    }

    /// Removes a timer if it still exists.
    pub(super) fn remove(&mut self, deadline: Instant, key: u64) -> Option<Waker> {
        self.pending.remove(&(deadline, key)).map(|timer| timer.waker)
    }

    /// Returns when the thread has to wake up, or `None` without timers. Each timer may fire at any
    /// time in a window from `earliest` to `latest`. The thread can sleep until the first window
    /// ends.
    pub(super) fn next_wakeup(&self) -> Option<Instant> {
        let mut wakeup: Option<Instant> = None;
        for ((earliest, _), timer) in &self.pending {
            // The timers are sorted by the start of their windows. If this window starts at
            // `wakeup` or later, neither it nor any following one can end before `wakeup`.
            if wakeup.is_some_and(|wakeup| wakeup <= *earliest) {
                break;
            }
            if wakeup.is_none_or(|wakeup| timer.latest < wakeup) {
                wakeup = Some(timer.latest);
            }
        }
        wakeup
    }

    /// Removes the first timer if it is due.
    pub(super) fn pop_due(&mut self, now: Instant) -> Option<Waker> {
        let first = self.pending.first_entry()?;
        let (deadline, _) = *first.key();
        if now < deadline {
            return None;
        }
        Some(first.remove().waker)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timers_are_due_in_order_and_can_be_removed() {
        let mut timers = TimerQueue::default();
        let (at, waker) = (Instant::from_nanos, Waker::noop());
        let [late, early, same, gone] =
            [20, 10, 10, 5].map(|n| timers.add(at(n), at(n), waker.clone()));
        assert!(timers.remove(at(5), gone).is_some() && timers.remove(at(5), gone).is_none());
        assert_eq!(timers.next_wakeup(), Some(at(10)));
        assert!(timers.pop_due(at(9)).is_none());
        assert!(timers.pop_due(at(10)).is_some());
        assert!(
            matches!(timers.update_waker(at(10), early, waker), TimerState::Expired),
            "of two timers with the same deadline, the older one is due first"
        );
        assert!(matches!(timers.update_waker(at(10), same, waker), TimerState::Pending { .. }));
        assert!(timers.pop_due(at(15)).is_some() && timers.pop_due(at(15)).is_none());
        assert!(matches!(timers.update_waker(at(20), late, waker), TimerState::Pending { .. }));
        assert!(timers.pop_due(at(25)).is_some());
        assert_eq!(timers.next_wakeup(), None);
    }

    #[test]
    fn a_timer_that_may_wait_is_due_with_the_next_wakeup_or_at_its_latest() {
        let mut timers = TimerQueue::default();
        let (at, waker) = (Instant::from_nanos, Waker::noop());
        for (from, latest, earliest) in
            [(10, 30, 30), (40, 41, 30), (20, 25, 25), (24, 24, 24), (5, 90, 24)]
        {
            timers.add(at(from), at(latest), waker.clone());
            assert_eq!(timers.next_wakeup(), Some(at(earliest)), "with {from} to {latest}");
        }
        let due = std::iter::from_fn(|| timers.pop_due(at(24))).count();
        assert_eq!(
            (due, timers.next_wakeup()),
            (4, Some(at(41))),
            "all due timers use the wake-up of the one that can't wait"
        );
    }
}
