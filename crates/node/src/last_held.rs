//! Remembers on disk when this node last knew a holder. After a power cut of all machines, the
//! length of the outage follows from that.

use super::Node;
use super::daemon::Daemon;
use kube_vip_sys::runtime::{self, now};
use kube_vip_sys::clock::{Instant, wall_time};
use std::fs::File;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// How often the time is saved. A shorter interval would wear out memory cards.
const SAVE_INTERVAL: Duration = Duration::from_secs(60);
/// How often to check if there is a holder after the start.
const FIRST_INTERVAL: Duration = Duration::from_secs(5);

/// The file's modification time is the information. It has no content.
fn file_path(state_dir: &Path) -> PathBuf {
    state_dir.join("last-held")
}

/// Returns when an earlier run last knew a holder, in seconds since 1970.
pub(super) fn read(state_dir: &Path) -> Option<u64> {
    let modified = std::fs::metadata(file_path(state_dir)).and_then(|file| file.modified()).ok()?;
    Some(modified.duration_since(UNIX_EPOCH).ok()?.as_secs())
}

impl Daemon {
    /// Saves the time while this node knows a holder.
    pub(super) async fn remember_last_held(self: Rc<Self>) {
        loop {
            let is_held = self.node_snapshot().addresses.iter().any(|a| a.holder.is_some());
            if is_held {
                let path = file_path(&self.config.state_dir);
                // Without this file, only the length of such an outage is unknown.
                let save = move || {
                    let file = File::options().create(true).append(true).open(path)?;
                    file.set_modified(SystemTime::now())
                };
                let _ = runtime::run_blocking(save).await;
            }
            runtime::sleep(if is_held { SAVE_INTERVAL } else { FIRST_INTERVAL }).await;
        }
    }
}

impl Node {
    /// Returns for how long no node had an address before `until`, if no node that runs now knows
    /// the last holder. `None` if there was none.
    pub(super) fn outage_since_last_run(&self, until: Instant) -> Option<Duration> {
        let reports = self.cluster.as_ref()?.reports.borrow();
        let reported = reports.values().filter_map(|peer| peer.report.held_before_start);
        let last_held = reported.chain(self.held_before_start.get()).max()?;
        let until = wall_time().saturating_sub(now() - until);
        Some(until.saturating_sub(Duration::from_secs(last_held)))
    }
}
