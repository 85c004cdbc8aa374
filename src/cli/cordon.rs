//! `cordon` and `uncordon`. For a node, the daemon does all. For a backend, this process asks again and
//! again, and shows the progress.

use super::args::{CordonArgs, UncordonArgs};
use super::control::{find_socket, send_command};
use super::{ExitError, Failure, Outcome, ProgramExit, advise, usage_error};
use kube_vip_common::backend_name::BackendName;
use kube_vip_control::protocol::{
    BackendStep, Consent, ControlCommand, ControlRequest, Progress, Reply,
};
use kube_vip_control::socket::{self, ControlError};
use std::path::PathBuf;
use std::time::{Duration, Instant};

const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// A count that keeps changing gets a line this often.
const PRINT_INTERVAL: Duration = Duration::from_secs(1);

const NOT_BOTH: &str = "name a node or `--backend`, not both. A backend is cordoned on all nodes";

pub(super) fn cordon(args: CordonArgs) -> Outcome {
    let CordonArgs { config, backend, close, force, node } = args;
    let name = match (backend, node) {
        (Some(name), None) => name,
        (Some(_), Some(_)) => return Err(usage_error(NOT_BOTH)),
        (None, _) if close => return Err(usage_error("`--close` only works with `--backend`")),
        (None, node) => return send_command(config, ControlCommand::Cordon { node, force }),
    };

    let backend = Backend { socket: find_socket(config.as_deref())?, name };
    show(&backend.ask(BackendStep::Cordon(Consent { force, close }))?);
    let drain = backend.wait(BackendStep::WatchDrain)?;
    if close {
        return Ok(show(&backend.ask(BackendStep::Close)?));
    }
    conclude(
        &drain,
        "It stays cordoned. Run the command again to wait longer, or add `--close` to reset them",
    )
}

pub(super) fn uncordon(args: UncordonArgs) -> Outcome {
    let UncordonArgs { config, backend, node } = args;
    let name = match (backend, node) {
        (Some(name), None) => name,
        (Some(_), Some(_)) => return Err(usage_error(NOT_BOTH)),
        (None, node) => return send_command(config, ControlCommand::Uncordon { node }),
    };

    let backend = Backend { socket: find_socket(config.as_deref())?, name };
    show(&backend.ask(BackendStep::Uncordon)?);
    conclude(
        &backend.wait(BackendStep::WatchReturn)?,
        "It gets clients as soon as its health check passes",
    )
}

/// A backend, and the node that is asked about it.
struct Backend {
    socket: PathBuf,
    name: BackendName,
}

impl Backend {
    fn ask(&self, step: BackendStep) -> Result<Progress, Failure> {
        let command = ControlCommand::Backend { name: self.name.clone(), step };
        match socket::send_request(&self.socket, &ControlRequest::Command(command))? {
            Reply::Progress(progress) => Ok(progress),
            _ => Err(ControlError::Unexpected.into()),
        }
    }

    /// Repeats a question until there is nothing to wait for, or the time is over. Returns the last
    /// answer, and shows the earlier ones.
    fn wait(&self, step: BackendStep) -> Result<Progress, Failure> {
        let started = Instant::now();
        let mut shown = String::new();
        // Most waits are over before this.
        let mut next_line = started + POLL_INTERVAL;
        loop {
            let progress = self.ask(step)?;
            if progress.patience.is_none_or(|patience| started.elapsed() >= patience) {
                return Ok(progress);
            }

            if progress.text != shown && Instant::now() >= next_line {
                show(&progress);
                shown = progress.text;
                next_line = Instant::now() + PRINT_INTERVAL;
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }
}

fn show(progress: &Progress) -> ProgramExit {
    advise(&progress.text)
}

/// Shows the end of a wait. If that was in vain, fails with this `advice`.
fn conclude(progress: &Progress, advice: &str) -> Outcome {
    if progress.patience.is_some() {
        return Err(ExitError(ProgramExit::Degraded, format!("{}. {advice}", progress.text)).into());
    }
    Ok(show(progress))
}
