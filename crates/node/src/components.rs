//! Parts of a node that the others don't need. One that can't start is off: `status` shows why, and
//! it is started again and again until it works.
//!
//! VIPs and balancers are retried in the same way, where they are started: by the keeper and
//! the forwarder.

use kube_vip_sys::runtime;
use log::{info, warn};
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fmt::Display;
use std::time::Duration;

const RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// The parts that are off at the moment, each with the reason.
#[derive(Debug, Default)]
pub(crate) struct FailedComponents(RefCell<BTreeMap<&'static str, String>>);

impl FailedComponents {
    /// Starts a part. If that fails, tries again until it works.
    pub(crate) async fn start<T, E: Display>(
        &self,
        part: &'static str,
        mut try_start: impl FnMut() -> Result<T, E>,
    ) -> T {
        loop {
            let reason = match try_start() {
                Ok(started) => {
                    if self.0.borrow_mut().remove(part).is_some() {
                        info!("{part} works now");
                    }
                    return started;
                }
                Err(reason) => reason.to_string(),
            };
            if self.0.borrow_mut().insert(part, reason.clone()).as_ref() != Some(&reason) {
                warn!("{part} is off: {reason}. Everything else works");
            }
            runtime::sleep(RETRY_INTERVAL).await;
        }
    }

    /// Sets why a running part doesn't work at the moment. `None`: it works.
    pub(crate) fn set_problem(&self, part: &'static str, reason: Option<String>) {
        match reason {
            Some(reason) => drop(self.0.borrow_mut().insert(part, reason)),
            None => drop(self.0.borrow_mut().remove(part)),
        }
    }

    /// Returns a line for each part that is off.
    pub(crate) fn describe(&self) -> Vec<String> {
        self.0.borrow().iter().map(|(part, reason)| format!("{part} is off: {reason}")).collect()
    }
}
