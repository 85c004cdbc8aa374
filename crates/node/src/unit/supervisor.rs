//! Decides when a unit starts, when it stops, and whether it works on this node. Pure.
//!
//! ```text
//! Off ─▶ Starting ─▶ Up ◀─▶ Down
//!  ▲────────┴────────┴───────┘  the hold ends; or it crashes, keeps restarting or stays down
//! ```
//!
//! A failure makes other nodes a better choice. Time alone doesn't end it, because each move stops
//! the unit on another node. So if it fails everywhere, the VIP stays on the last node, and
//! only that one tries again.

use crate::core::address::backoff;
use crate::unit::systemctl::{Observation, UnitError};
use kube_vip_holds::Instant;
use kube_vip_keeper::HoldId;
use std::ops::RangeInclusive;
use std::time::Duration;

/// How often to look at the unit.
const LOOK_INTERVAL: Duration = Duration::from_secs(2);
/// The same while it is down, so that two short restarts don't look like a long one.
const DOWN_LOOK_INTERVAL: Duration = Duration::from_millis(250);
/// How often to try again to stop a unit that couldn't be stopped.
const STOP_RETRY_INTERVAL: Duration = Duration::from_secs(10);
/// Shortest and longest pause before the holder starts a failed unit again. It doubles each time.
const START_BACKOFF: RangeInclusive<Duration> = Duration::from_secs(10)..=Duration::from_secs(3600);
/// A unit has failed if systemd restarts it this often (`Restart=`) …
const MAX_RESTARTS: u32 = 3;
/// … and it never runs for this long in between.
const STEADY_TIME: Duration = Duration::from_secs(60);

#[derive(Debug)]
pub(super) enum UnitInput {
    /// The hold during which the unit should run has changed.
    Hold(Option<HoldId>),
    /// `None`: systemd hasn't answered.
    Seen(Option<Observation>),
    Started(Result<(), UnitError>),
    Stopped(Result<(), UnitError>),
}

/// What to do next. Its result is the next input.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum UnitAction {
    Start,
    Stop,
    /// Like `Stop`: somebody else has started this part, and the VIP isn't here.
    StopStray(String),
    /// Look at the unit after this time, unless the hold changes first.
    Look(Duration),
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum State {
    #[default]
    Off,
    /// Since then. Only systemd limits how long that takes: a database may have to recover.
    Starting(Instant),
    Up,
    /// Since then. It may be a restart.
    Down(Instant),
}

/// Counts events that follow each other closely.
#[derive(Debug, Default)]
struct Streak {
    count: u32,
    last: Instant,
}

impl Streak {
    /// Returns how many there are now. After a `gap`, the count begins anew.
    fn add(&mut self, count: u32, gap: Duration, now: Instant) -> u32 {
        let earlier = if now < self.last + gap { self.count } else { 0 };
        *self = Self { count: earlier.saturating_add(count), last: now };
        self.count
    }
}

/// The state of one unit on this node. Its first input is the result of a stop.
#[derive(Debug, Default)]
pub(super) struct Supervisor {
    state: State,
    hold: Option<HoldId>,
    /// Why another node should have the VIP.
    pub failure: Option<UnitError>,
    /// Why clients get no answer at the moment, although that is no failure yet.
    pub delay: Option<UnitError>,
    /// The holder starts the unit at this time in spite of a failure.
    retry_at: Instant,
    failures: Streak,
    restarts: Streak,
    /// systemd's count of restarts at the last look.
    restart_count: Option<u32>,
}

impl Supervisor {
    /// A restart may take up to `timeout`.
    pub(crate) fn handle(
        &mut self,
        input: UnitInput,
        timeout: Duration,
        now: Instant,
    ) -> UnitAction {
        let action = match input {
            UnitInput::Hold(hold) => {
                (self.hold, self.retry_at) = (hold, now);
                (self.state != State::Off).then(|| self.stop())
            }
            UnitInput::Started(Ok(())) => {
                self.state = State::Starting(now);
                (self.restarts, self.restart_count) = Default::default();
                None
            }
            UnitInput::Started(Err(why)) => Some(self.fail(why, now)),
            UnitInput::Stopped(result) => {
                self.failure.take_if(|it| matches!(it, UnitError::CantStop(..)));
                self.failure = result.err().or(self.failure.take());
                None
            }
            UnitInput::Seen(None) => None,
            UnitInput::Seen(Some(seen)) if self.state == State::Off => self.watch_stopped(seen),
            UnitInput::Seen(Some(seen)) => {
                self.watch_started(seen, timeout, now).map(|why| self.fail(why, now))
            }
        };
        action.unwrap_or(match (self.state, &self.failure) {
            _ if self.is_due(now) => UnitAction::Start,
            (State::Off, Some(UnitError::CantStop(..))) => UnitAction::Look(STOP_RETRY_INTERVAL),
            (State::Down(_), _) => UnitAction::Look(DOWN_LOOK_INTERVAL),
            _ => UnitAction::Look(LOOK_INTERVAL),
        })
    }

    fn is_due(&self, now: Instant) -> bool {
        let may_try = self.failure.is_none() || now >= self.retry_at;
        self.state == State::Off && self.hold.is_some() && may_try
    }

    /// Notices repairs, and a unit that somebody else has started.
    fn watch_stopped(&mut self, seen: Observation) -> Option<UnitAction> {
        match (&self.failure, seen.defect) {
            (_, Some(defect)) => self.failure = Some(defect),
            (Some(UnitError::CantStop(..)), None) => return Some(UnitAction::Stop),
            (Some(UnitError::Unusable(..) | UnitError::EmptyShell { .. }), None) => {
                self.failure = None;
                return Some(UnitAction::Stop); // shows whether that is allowed
            }
            (Some(UnitError::Failed { .. }), None) if seen.failed.is_none() => self.failure = None,
            _ => {}
        }
        let running = seen.running?;
        Some(if self.hold.is_some() { UnitAction::Start } else { UnitAction::StopStray(running) })
    }

    /// Returns why the unit has failed.
    fn watch_started(
        &mut self,
        seen: Observation,
        timeout: Duration,
        now: Instant,
    ) -> Option<UnitError> {
        let known = self.restart_count.replace(seen.restarts).unwrap_or(seen.restarts);
        if seen.failed.is_some() {
            return seen.failed;
        }
        if seen.restarts > known
            && self.restarts.add(seen.restarts - known, STEADY_TIME, now) >= MAX_RESTARTS
        {
            return Some(UnitError::KeepsRestarting(seen.restarted));
        }
        match (seen.down, self.state) {
            (None, _) => (self.state, self.failure, self.delay) = (State::Up, None, None),
            (Some(name), State::Starting(since)) if seen.is_starting => {
                self.delay = (now >= since + timeout).then_some(UnitError::StillStarts(name));
            }
            (Some(name), State::Down(since)) => {
                return (now >= since + timeout).then_some(UnitError::Ended(name));
            }
            (Some(name), _) => {
                (self.state, self.delay) = (State::Down(now), Some(UnitError::Down(name, timeout)));
            }
        }
        None
    }

    fn fail(&mut self, why: UnitError, now: Instant) -> UnitAction {
        let count = self.failures.add(1, *START_BACKOFF.end() * 2, now);
        (self.failure, self.retry_at) = (Some(why), now + backoff(START_BACKOFF, count - 1));
        self.stop()
    }

    fn stop(&mut self) -> UnitAction {
        (self.state, self.delay) = (State::Off, None);
        UnitAction::Stop
    }
}

#[cfg(test)]
mod tests;
