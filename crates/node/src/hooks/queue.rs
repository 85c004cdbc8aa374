//! When the programs of one VIP run. Pure.
//!
//! A hook describes a state, so a new one replaces all that haven't begun. Only one program runs at a
//! time. Together, that makes the last one that has run the true one.

use crate::core::vip::{Hook, backoff};
use kube_vip_holds::Instant;
use kube_vip_keeper::HoldId;
use kube_vip_sys::programs::{ProgramError, ProgramSpec};
use std::ops::RangeInclusive;
use std::time::Duration;

/// How often `gained` or `lost` runs again after a failure.
const MAX_RETRIES: u32 = 10;
/// How many retries a node that stops waits for. systemd's SIGTERM also ends the program that runs
/// at that moment.
const MAX_RETRIES_BEFORE_STOP: u32 = 1;
/// Shortest and longest pause before a retry. It doubles each time.
const RETRY_PAUSE: RangeInclusive<Duration> = Duration::from_secs(1)..=Duration::from_secs(60);
/// `status` warns if a program hasn't succeeded after this time.
const PATIENCE: Duration = Duration::from_secs(1);

/// A hook that has become true.
#[derive(Clone, Debug)]
pub(crate) struct Call {
    pub hook: Hook,
    pub hold: HoldId,
    /// Its command is empty if the file has no program for this hook.
    pub program: ProgramSpec,
}

pub(super) enum QueueInput {
    Call(Call),
    /// The program of the last [`HookAction::Start`] has ended.
    Ended(Result<(), ProgramError>),
    Timeout,
}

/// What the driver has to do for the hooks of one VIP.
pub(crate) enum HookAction {
    /// Run the program, and report its end.
    Start(Call),
    /// Kill the running program. Its end still has to be reported.
    Kill,
    /// Pass `Timeout` at this time.
    WakeAt(Instant),
    /// The move that waits for this `gaining` or `losing` may go on.
    Proceed(Hook, HoldId),
}

/// Why a program hasn't succeeded yet. The text continues a sentence about the hook.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum HookProblem {
    #[error("is still running")]
    Slow,
    #[error("has failed, and will run again: {0}")]
    Failing(ProgramError),
    #[error("has failed: {0}. Repair it, and restart kube-vip there")]
    GivenUp(ProgramError),
}

/// A call whose program hasn't come to its end yet.
struct Job {
    call: Call,
    called_at: Instant,
    state: JobState,
    failures: u32,
    last_error: Option<ProgramError>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum JobState {
    DueAt(Instant),
    Running,
    GivenUp,
}

#[derive(Default)]
pub(super) struct HookQueue {
    /// The hook whose program runs. A newer call may have replaced its job.
    running: Option<Hook>,
    /// The newest call, except for `unable`.
    job: Option<Job>,
    /// `unable` doesn't replace `lost`, but follows it: both are true.
    unable: Option<Call>,
    /// How often a program has failed since the start.
    pub failure_count: u64,
    actions: Vec<HookAction>,
}

impl HookQueue {
    /// Handles an input, and then starts the next due program if none is running. Returns the
    /// actions that the driver has to carry out, in order.
    pub(super) fn handle(&mut self, input: QueueInput, now: Instant) -> Vec<HookAction> {
        match input {
            QueueInput::Call(call) => self.on_call(call, now),
            QueueInput::Ended(result) => self.on_end(result, now),
            // A timeout only means that a retry may be due, which is checked below.
            QueueInput::Timeout => {}
        }

        if self.running.is_none()
            && let Some(call) = self.take_next(now)
        {
            self.running = Some(call.hook);
            self.actions.push(HookAction::Start(call));
        }
        std::mem::take(&mut self.actions)
    }

    /// Returns the hook whose program runs.
    pub(super) fn running(&self) -> Option<Hook> {
        self.running
    }

    /// Returns true if no program is left that a stopping node should wait for.
    pub(super) fn may_stop(&self) -> bool {
        self.running.is_none()
            && self.job.as_ref().is_none_or(|job| job.failures > MAX_RETRIES_BEFORE_STOP)
    }

    /// Returns the newest hook and its problem, if its program has failed or is taking long.
    pub(super) fn find_problem(&self, now: Instant) -> Option<(Hook, HookProblem)> {
        let job = self.job.as_ref()?;
        let problem = match job.last_error.clone() {
            Some(error) if job.state == JobState::GivenUp => HookProblem::GivenUp(error),
            Some(error) => HookProblem::Failing(error),
            None if now >= job.called_at + PATIENCE => HookProblem::Slow,
            None => return None,
        };
        Some((job.call.hook, problem))
    }

    /// Queues the program of a hook. A hook describes the VIP's current state, so a new call
    /// replaces all calls whose programs haven't started.
    fn on_call(&mut self, call: Call, now: Instant) {
        let has_program = !call.program.command.is_empty();
        // `unable` is the exception. It has a slot of its own, because a queued `lost` still
        // applies and has to run first.
        if call.hook == Hook::Unable {
            self.unable = has_program.then_some(call);
            return;
        }

        self.job = None;
        self.unable = None;
        // Kill a running `gained` program, which could otherwise start a service for a VIP that is
        // leaving this node. The programs of all other hooks may finish.
        if self.running == Some(Hook::Gained) {
            self.actions.push(HookAction::Kill);
        }

        // Skip `losing` if a `lost` or `unable` program is still running from before this node took
        // the VIP. Programs run one at a time, so `gaining` and `gained` can't have run since, and
        // `losing` has nothing to undo.
        let is_standby_hook_running = matches!(self.running, Some(Hook::Lost | Hook::Unable));
        let is_needless = call.hook == Hook::Losing && is_standby_hook_running;
        if has_program && !is_needless {
            let state = JobState::DueAt(now);
            self.job = Some(Job { call, called_at: now, state, failures: 0, last_error: None });
        } else if delays_move(call.hook) {
            // The VIP's move waits for this hook. No program will run, so let the move go on now.
            self.actions.push(HookAction::Proceed(call.hook, call.hold));
        }
    }

    /// Handles the end of the running program. After `gaining` or `losing`, the VIP's move goes on,
    /// even if the program has failed. A failed `gained` or `lost` is retried after a pause.
    fn on_end(&mut self, result: Result<(), ProgramError>, now: Instant) {
        debug_assert!(self.running.is_some(), "each program ends once");
        self.running = None;
        if result.as_ref().is_err_and(|error| *error != ProgramError::Cancelled) {
            self.failure_count += 1;
        }

        // Take the job that belongs to the ended program. There is none if a newer call has
        // replaced the job, or if the program was `unable`, which is never retried.
        let Some(mut job) = self.job.take_if(|job| job.state == JobState::Running) else { return };

        // Run `losing` once more if SIGTERM has ended it, as happens when systemd stops this node.
        // The next holder relies on that hook having done its work.
        let was_cut_short =
            job.call.hook == Hook::Losing && result == Err(ProgramError::Terminated);
        if was_cut_short && job.failures == 0 {
            self.job = Some(Job { state: JobState::DueAt(now), failures: 1, ..job });
            return;
        }

        if delays_move(job.call.hook) {
            self.actions.push(HookAction::Proceed(job.call.hook, job.call.hold));
            return;
        }
        let Err(error) = result else { return };

        if job.failures < MAX_RETRIES {
            let retry_at = now + backoff(RETRY_PAUSE, job.failures);
            job.state = JobState::DueAt(retry_at);
            self.actions.push(HookAction::WakeAt(retry_at));
        } else {
            job.state = JobState::GivenUp;
        }
        job.failures += 1;
        job.last_error = Some(error);
        self.job = Some(job);
    }

    /// Returns the call whose program should start now. A due job comes first: it is marked as
    /// running, and stays stored for a possible retry. Otherwise a waiting `unable` call is taken.
    fn take_next(&mut self, now: Instant) -> Option<Call> {
        if let Some(job) = &mut self.job
            && matches!(job.state, JobState::DueAt(time) if time <= now)
        {
            job.state = JobState::Running;
            return Some(job.call.clone());
        }
        self.unable.take()
    }
}

/// Returns true if a move waits for this hook. Such a program isn't repeated if it fails.
fn delays_move(hook: Hook) -> bool {
    matches!(hook, Hook::Gaining | Hook::Losing)
}

#[cfg(test)]
mod tests {
    use super::Hook::{Gained, Gaining, Losing, Lost, Unable};
    use super::QueueInput::Timeout;
    use super::*;

    const ERROR: ProgramError = ProgramError::NotAllowed;
    const SUCCEEDS: QueueInput = QueueInput::Ended(Ok(()));
    const FAILS: QueueInput = QueueInput::Ended(Err(ERROR));
    const IS_KILLED: QueueInput = QueueInput::Ended(Err(ProgramError::Cancelled));

    fn at(seconds: u64) -> Instant {
        Instant::default() + Duration::from_secs(seconds)
    }

    fn call(hook: Hook) -> QueueInput {
        call_with(hook, vec!["program".to_owned()])
    }

    fn call_without_program(hook: Hook) -> QueueInput {
        call_with(hook, Vec::new())
    }

    fn call_with(hook: Hook, command: Vec<String>) -> QueueInput {
        let program =
            ProgramSpec { command, user: None, variables: Vec::new(), timeout: Duration::ZERO };
        QueueInput::Call(Call { hook, hold: HoldId(1), program })
    }

    fn describe(action: HookAction) -> String {
        match action {
            HookAction::Start(call) => call.hook.key().to_owned(),
            HookAction::Kill => "kill".to_owned(),
            HookAction::WakeAt(time) => format!("wake at {}", (time - at(0)).as_secs()),
            HookAction::Proceed(..) => "proceed".to_owned(),
        }
    }

    impl HookQueue {
        /// Passes each input at its time in seconds, and expects exactly these actions.
        #[track_caller]
        fn expect<const N: usize>(&mut self, steps: [(u64, QueueInput, &str); N]) {
            for (seconds, input, expected) in steps {
                let actions = self.handle(input, at(seconds));
                let found: Vec<String> = actions.into_iter().map(describe).collect();
                assert_eq!(found.join(", "), expected, "after {seconds} s");
            }
        }
    }

    #[test]
    fn losing_runs_once_more_if_sigterm_has_ended_it() {
        const IS_TERMINATED: QueueInput = QueueInput::Ended(Err(ProgramError::Terminated));
        HookQueue::default().expect([
            (0, call(Losing), "losing"),
            (1, IS_TERMINATED, "losing"),
            (2, IS_TERMINATED, "proceed"),
        ]);
    }

    #[test]
    fn a_vip_returns_during_a_slow_lost_and_gained_follows() {
        HookQueue::default().expect([
            (0, call(Lost), "lost"),
            (1, call_without_program(Gaining), "proceed"),
            (2, call(Gained), ""),
            (9, FAILS, "gained"),
            (10, SUCCEEDS, ""),
            (99, Timeout, ""),
        ]);
    }

    #[test]
    fn a_slow_lost_does_not_delay_the_next_holder() {
        HookQueue::default().expect([
            (0, call(Lost), "lost"),
            (1, call(Gained), ""),
            (2, call(Losing), "proceed"),
            (3, call(Lost), ""),
            (9, SUCCEEDS, "lost"),
            (18, SUCCEEDS, ""),
        ]);
    }

    #[test]
    fn the_next_program_begins_after_the_end_of_a_killed_gained() {
        let mut queue = HookQueue::default();
        queue.expect([
            (0, call(Gained), "gained"),
            (1, call(Losing), "kill"),
            (2, IS_KILLED, "losing"),
            (3, FAILS, "proceed"),
        ]);
        assert_eq!(queue.failure_count, 1);
    }

    #[test]
    fn a_hook_without_a_program_also_ends_the_retries_of_the_last_one() {
        for (old, new) in [(Lost, Gained), (Gained, Lost)] {
            HookQueue::default().expect([
                (0, call(old), old.key()),
                (1, FAILS, "wake at 2"),
                (1, call_without_program(new), ""),
                (2, Timeout, ""),
            ]);
        }
    }

    #[test]
    fn unable_follows_lost_unless_it_is_outdated_by_then() {
        HookQueue::default().expect([
            (0, call(Lost), "lost"),
            (1, call(Unable), ""),
            (2, FAILS, "wake at 3, unable"),
            (3, Timeout, ""),
            (4, SUCCEEDS, "lost"),
            (5, call(Unable), ""),
            (6, call(Gained), ""),
            (7, SUCCEEDS, "gained"),
            (8, SUCCEEDS, ""),
        ]);
    }

    #[test]
    fn a_failed_program_runs_ten_more_times_and_a_stop_waits_for_one_of_them() {
        let mut queue = HookQueue::default();
        queue.expect([(0, call(Lost), "lost")]);
        assert_eq!(queue.find_problem(at(0)), None);
        assert_eq!(queue.find_problem(at(1)), Some((Lost, HookProblem::Slow)));

        let mut now = 1;
        for pause in [1, 2, 4, 8, 16, 32, 60, 60, 60, 60] {
            queue.expect([(now, FAILS, &format!("wake at {}", now + pause))]);
            assert_eq!(queue.may_stop(), pause > 1);
            assert_eq!(queue.find_problem(at(now)), Some((Lost, HookProblem::Failing(ERROR))));

            now += pause;
            queue.expect([(now - 1, Timeout, ""), (now, Timeout, "lost")]);
        }

        queue.expect([(now, FAILS, ""), (9999, Timeout, "")]);
        assert_eq!(queue.find_problem(at(9999)), Some((Lost, HookProblem::GivenUp(ERROR))));
    }
}
