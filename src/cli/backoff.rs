//! Keeps a unit that can't start from filling the journal, although systemd restarts it every 2 s.
//!
//! The first start fails at once, so that it holds up neither the boot nor `systemctl`. Each further one
//! takes longer to fail. Only a start that fails leaves a file that says so, and so `systemctl restart`
//! gets its answer at once.
//!
//! `RestartSteps` needs systemd 254, and would delay a node whose address is only late.

use super::start::START_POLL_INTERVAL;
use super::{Failure, Outcome, ProgramExit};
use kube_vip_common::text::to_printable;
use kube_vip_sys::service_manager::ServiceManager;
use nix::fcntl::OFlag;
use std::fs::File;
use std::io::{self, Read, Write};
use std::ops::RangeInclusive;
use std::os::unix::fs::OpenOptionsExt;
use std::path::PathBuf;
use std::time::{Duration, Instant};

/// A time that doubles with each failure, and the file in the unit's runtime directory that passes it on.
struct Delay {
    file_name: &'static str,
    range: RangeInclusive<Duration>,
}

/// How long a start keeps checking whether this machine can run its configuration.
const PATIENCE: Delay =
    Delay { file_name: "start-patience", range: Duration::from_secs(15)..=Duration::from_mins(10) };
/// The pause before a start, if the last one has passed that check and then failed.
const PAUSE: Delay =
    Delay { file_name: "start-pause", range: Duration::from_secs(2)..=Duration::from_secs(60) };

/// A daemon that fails sooner has failed to start.
const START_TIME: Duration = Duration::from_secs(5);
/// The unit's `TimeoutStartSec`, which begins again after each wait.
const START_TIMEOUT: Duration = Duration::from_secs(60);

/// What earlier starts of this unit mean for this one. The default is for a program that is no unit.
#[derive(Default)]
pub(super) struct StartBackoff {
    runtime_directory: Option<PathBuf>,
    pause: Duration,
}

impl StartBackoff {
    /// Calls `prepare` until it succeeds, for as long as the earlier failures call for.
    pub(super) fn prepare<T>(
        &mut self,
        manager: &ServiceManager,
        prepare: impl Fn() -> Result<T, Failure>,
    ) -> Result<T, Failure> {
        self.runtime_directory = std::env::var_os("RUNTIME_DIRECTORY").map(PathBuf::from);
        let patience = self.take(&PATIENCE);
        self.pause = self.take(&PAUSE);
        if !self.pause.is_zero() {
            wait(manager, self.pause, "see the journal");
        }

        let give_up_at = Instant::now() + patience;
        loop {
            let failure = match prepare() {
                Ok(prepared) => return Ok(prepared),
                Err(failure) => failure,
            };
            if Instant::now() >= give_up_at {
                self.leave_doubled(&PATIENCE, patience);
                return Err(failure);
            }
            wait(manager, START_POLL_INTERVAL, &failure.to_string());
        }
    }

    /// Runs the daemon. If that fails at once, the next start pauses.
    pub(super) fn run(&self, run_daemon: impl FnOnce() -> Outcome) -> Outcome {
        let started = Instant::now();
        let outcome = run_daemon();

        let has_failed = !matches!(outcome, Ok(ProgramExit::Success));
        if has_failed && started.elapsed() < START_TIME {
            self.leave_doubled(&PAUSE, self.pause);
        }
        outcome
    }

    /// Returns the time that the last start has left, and deletes its file.
    fn take(&self, delay: &Delay) -> Duration {
        let Some(directory) = &self.runtime_directory else { return Duration::ZERO };
        let path = directory.join(delay.file_name);

        // The daemon's user may have put anything there, and this process may be root's.
        let flags = OFlag::O_NOFOLLOW | OFlag::O_NONBLOCK;
        let file = File::options().read(true).custom_flags(flags.bits()).open(&path);
        let text = file.and_then(|file| io::read_to_string(file.take(8))).unwrap_or_default();
        let _ = std::fs::remove_file(&path);

        Duration::from_secs(text.parse().unwrap_or(0)).min(*delay.range.end())
    }

    fn leave_doubled(&self, delay: &Delay, last: Duration) {
        let Some(directory) = &self.runtime_directory else { return };
        let next = (last * 2).max(*delay.range.start());

        // A unit with a `user` for its hooks runs as root, so this must not follow a link.
        let file = File::create_new(directory.join(delay.file_name));
        let _ = file.and_then(|mut file| write!(file, "{}", next.as_secs())); // at worst, no delay
    }
}

/// Sleeps, and tells systemd why.
fn wait(manager: &ServiceManager, time: Duration, why: &str) {
    let why = to_printable(why.lines().next().unwrap_or_default());
    let timeout = (time + START_TIMEOUT).as_micros();
    manager.send_lines(&format!("STATUS=can't start: {why}\nEXTEND_TIMEOUT_USEC={timeout}"));
    std::thread::sleep(time);
}
