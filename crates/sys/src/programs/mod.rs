//! Runs the programs of the configuration: hooks, and the programs of health checks.
//!
//! The daemon starts none of them itself, because that may wait for the disk. It asks the [`launcher`].

pub mod launcher;
mod running;

pub use launcher::{LauncherRights, ProgramLauncher, run_program};

use crate::reactor;
use futures_channel::oneshot;
use serde::{Deserialize, Serialize};
use smol::future::or;
use std::time::Duration;

/// How long to wait for the end of a killed program.
pub const KILL_TIMEOUT: Duration = Duration::from_secs(1);

/// A program to run once.
#[derive(Clone, Debug)]
pub struct ProgramSpec {
    /// The program and its arguments.
    pub command: Vec<String>,
    /// Name or number of the user to run it as. By default it runs as the daemon's user.
    pub user: Option<String>,
    /// Environment variables: `address` becomes `KUBE_VIP_ADDRESS`.
    pub variables: Vec<(String, String)>,
    /// The program is killed after this time.
    pub timeout: Duration,
}

/// Why a program hasn't succeeded. The launcher sends it to the daemon.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum ProgramError {
    /// The program couldn't be started or waited for.
    #[error("can't run {what}: {why}")]
    CantRun {
        /// The program, with its `user` if it has one.
        what: String,
        /// The cause, such as `No such file or directory`.
        why: String,
    },
    /// The program has ended with another code than 0, or by a signal.
    #[error("{status}{}{output}", if output.is_empty() { "" } else { ":" })]
    Failed {
        /// How the program has ended, such as `exit code 3`.
        status: String,
        /// The first words that the program has printed, each after a space.
        output: String,
    },
    /// The program was still running at its timeout.
    #[error("timed out after {0:?}")]
    TimedOut(Duration),
    /// The launcher hasn't found this user and command in the configuration file.
    #[error("the configuration doesn't allow this program for this user")]
    NotAllowed,
    /// The launcher has refused an environment variable.
    #[error("a variable isn't allowed or has an invalid value")]
    InvalidVariable,
    /// The caller has given up, so the program was killed or never started.
    #[error("cancelled")]
    Cancelled,
    /// The last run of this program was killed, but hasn't ended. Another one would hang, too.
    #[error(
        "the previous run was killed, but still hangs in the kernel. Check the disks that it uses"
    )]
    StillHanging,
    /// systemd sends SIGTERM to all processes of a unit that it stops.
    #[error("ended by SIGTERM")]
    Terminated,
}

/// Asks for the end of a running program, from any thread. Dropping its sender does the same.
pub type KillRequest = oneshot::Receiver<()>;

impl ProgramSpec {
    /// Runs the program and waits for its end. After its timeout or a request through `kill`, the
    /// program is killed, and this waits up to [`KILL_TIMEOUT`] more.
    ///
    /// # Errors
    /// It can't be started, exits with another code than 0, takes too long, or was killed on request.
    pub async fn run(&self, kill: KillRequest) -> Result<(), ProgramError> {
        let cancelled = async {
            let _ = reactor::relay(kill).await;
            ProgramError::Cancelled
        };
        let timed_out = async {
            reactor::sleep(self.timeout).await;
            ProgramError::TimedOut(self.timeout)
        };

        let interruption = or(cancelled, timed_out);
        run_program(self.user.as_deref(), &self.command, &self.variables, interruption).await
    }
}

/// Returns the result of `work`, unless `interruption` completes first.
async fn unless<T, E>(
    interruption: impl Future<Output = E>,
    work: impl Future<Output = T>,
) -> Result<T, E> {
    or(async { Ok(work.await) }, async { Err(interruption.await) }).await
}
