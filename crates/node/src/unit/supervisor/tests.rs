use super::UnitAction::{Look, Start, Stop, StopStray};
use super::UnitInput::{Hold, Started, Stopped};
use super::*;

const TIMEOUT: Duration = Duration::from_secs(30);
const IDLE: UnitAction = Look(LOOK_INTERVAL);

fn db() -> String {
    "db".to_owned()
}

fn stopped() -> Observation {
    Observation { down: Some(db()), ..Observation::default() }
}

fn starting() -> Observation {
    Observation { is_starting: true, running: Some(db()), ..stopped() }
}

fn up(restarts: u32) -> Observation {
    Observation { running: Some(db()), restarts, restarted: db(), ..Observation::default() }
}

fn crashed() -> Observation {
    Observation { failed: Some(UnitError::Failed { name: db(), all: db() }), ..stopped() }
}

fn cant_stop() -> UnitInput {
    Stopped(Err(UnitError::CantStop(db(), UnitError::Forbidden(db()).into())))
}

impl Supervisor {
    fn holding() -> Self {
        let mut unit = Self::default();
        assert_eq!(unit.at(0, Hold(Some(HoldId(1)))), Start);
        assert_eq!(unit.at(0, Started(Ok(()))), IDLE);
        unit
    }

    fn running() -> Self {
        let mut unit = Self::holding();
        assert_eq!(unit.sees(0, up(0)), IDLE);
        unit
    }

    fn at(&mut self, secs: u64, input: UnitInput) -> UnitAction {
        self.handle(input, TIMEOUT, Instant::default() + Duration::from_secs(secs))
    }

    fn sees(&mut self, secs: u64, seen: Observation) -> UnitAction {
        self.at(secs, UnitInput::Seen(Some(seen)))
    }

    /// Completes the stop after a failure, and lets the VIP move.
    fn leave(&mut self, secs: u64) {
        assert_eq!(self.at(secs, Stopped(Ok(()))), IDLE);
        assert_eq!(self.at(secs, Hold(None)), IDLE);
    }
}

#[test]
fn it_stops_when_the_hold_ends_or_another_one_begins() {
    for (hold, next) in [(None, IDLE), (Some(HoldId(2)), Start)] {
        let mut unit = Supervisor::running();
        assert_eq!(unit.at(1, Hold(hold)), Stop);
        assert_eq!(unit.at(2, Stopped(Ok(()))), next);
    }
}

#[test]
fn a_crash_counts_at_once_and_until_systemd_has_forgotten_it() {
    let mut unit = Supervisor::running();
    assert_eq!(unit.sees(2, crashed()), Stop);
    unit.leave(2);
    unit.sees(100_000, crashed());
    unit.at(100_002, UnitInput::Seen(None));
    assert!(unit.failure.is_some());
    assert_eq!((unit.sees(100_004, stopped()), unit.failure), (IDLE, None));
}

#[test]
fn a_restart_within_the_timeout_is_reported_and_moves_nothing() {
    let mut unit = Supervisor::running();
    for begin in [10, 40, 70, 100] {
        assert_eq!(unit.sees(begin, stopped()), Look(DOWN_LOOK_INTERVAL));
        assert_eq!(unit.sees(begin + 29, starting()), Look(DOWN_LOOK_INTERVAL));
        assert_eq!((&unit.failure, &unit.delay), (&None, &Some(UnitError::Down(db(), TIMEOUT))));
        assert_eq!((unit.sees(begin + 29, up(0)), &unit.delay), (IDLE, &None));
    }
}

#[test]
fn a_unit_that_stays_down_has_failed_and_time_does_not_repair_it() {
    for (mut unit, later) in
        [(Supervisor::running(), starting()), (Supervisor::holding(), stopped())]
    {
        unit.sees(10, stopped());
        assert_eq!(unit.sees(40, later), Stop);
        unit.leave(40);
        assert_eq!(unit.sees(100_000, stopped()), IDLE);
        assert_eq!(unit.failure, Some(UnitError::Ended(db())));
    }
}

#[test]
fn a_slow_first_start_is_only_reported() {
    let mut unit = Supervisor::holding();
    assert_eq!((unit.sees(29, starting()), &unit.delay), (IDLE, &None));
    assert_eq!(unit.sees(1000, starting()), IDLE);
    assert_eq!((unit.failure, unit.delay), (None, Some(UnitError::StillStarts(db()))));
}

#[test]
fn restarts_only_count_if_they_follow_each_other_closely() {
    let mut unit = Supervisor::holding();
    for (secs, count) in [(2, 7), (10, 8), (20, 9), (80, 10), (90, 0), (100, 1)] {
        assert_eq!(unit.sees(secs, up(count)), IDLE, "{secs}");
    }
    assert_eq!(unit.sees(159, up(2)), Stop);
    assert_eq!(unit.failure, Some(UnitError::KeepsRestarting(db())));
}

#[test]
fn the_last_holder_tries_again_ever_later() {
    let (mut unit, mut secs) = (Supervisor::running(), 0);
    for (works_for, pause) in [(0, 10), (0, 20), (300, 40), (0, 80), (7200, 10)] {
        secs += works_for;
        assert_eq!((unit.sees(secs, crashed()), unit.at(secs, Stopped(Ok(())))), (Stop, IDLE));
        secs += pause;
        assert_eq!((unit.sees(secs - 1, crashed()), unit.sees(secs, crashed())), (IDLE, Start));
        unit.at(secs, Started(Ok(())));
        assert!(unit.failure.is_some(), "it hasn't run yet");
        assert_eq!((unit.sees(secs, up(0)), &unit.failure), (IDLE, &None));
    }
}

#[test]
fn a_unit_that_somebody_starts_is_stopped_on_a_standby_and_kept_on_the_holder() {
    let mut standby = Supervisor::default();
    assert_eq!(standby.sees(2, starting()), StopStray(db()));
    assert_eq!((standby.at(3, Stopped(Ok(()))), &standby.failure), (IDLE, &None));
    assert_eq!((standby.sees(5, crashed()), standby.failure), (IDLE, None), "it was killed");

    let mut holder = Supervisor::running();
    holder.sees(2, crashed());
    holder.at(2, Stopped(Ok(())));
    assert_eq!(holder.sees(4, up(0)), Start);
}

#[test]
fn a_unit_that_can_not_be_stopped_or_is_missing_counts_until_that_is_over() {
    let mut unit = Supervisor::default();
    assert_eq!(unit.at(0, cant_stop()), Look(STOP_RETRY_INTERVAL));
    assert_eq!(unit.sees(10, up(0)), Stop);
    assert_eq!((unit.at(10, Stopped(Ok(()))), &unit.failure), (IDLE, &None));

    let missing = || Some(UnitError::Unusable(db(), "masked".to_owned()));
    unit.sees(12, Observation { defect: missing(), ..stopped() });
    assert_eq!(unit.failure, missing());
    assert_eq!((unit.sees(14, stopped()), unit.failure), (Stop, None));
}
