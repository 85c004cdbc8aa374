//! What the daemon needs to know of the health checks and the backends. It is told of each change.

use crate::FailingChecks;
use kube_vip_common::text::join_all;
use kube_vip_holds::Instant;
use kube_vip_status::{BackendState, BackendStatus, BalancerStatus};
use std::collections::BTreeMap;

/// Maximum number of backends that a [`PoolState`] names.
const MAX_NAMED_BACKENDS: usize = 3;

/// Everything from the forwarder that affects which node should hold a VIP.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HealthSummary {
    /// The health checks of VIPs that don't pass, and the load balancers that can't listen.
    pub failing: FailingChecks,
    /// The state of each load balancer's backends, by its name.
    pub pools: BTreeMap<String, PoolState>,
    /// For load balancers with health checks, by name.
    pub failing_since: BTreeMap<String, CheckFailures>,
    /// For load balancers without health checks, by name: until when the last failure is known to
    /// have lasted. The client that shows the recovery may come hours later.
    pub refused_until: BTreeMap<String, Instant>,
}

/// The times that health checks have found a backend of one load balancer down.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CheckFailures {
    /// The last time that any of these backends has passed a check.
    pub last_passed: Instant,
    /// Makes each failure a change. The last backend to go down may not be the last to have passed.
    count: u64,
}

impl CheckFailures {
    /// Adds a backend that has gone down.
    pub fn record(&mut self, last_passed: Instant) {
        self.last_passed = self.last_passed.max(last_passed);
        self.count += 1;
    }
}

/// Whether a load balancer has a backend for its clients. Each text names some backends with their
/// errors.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PoolState {
    /// At least one backend is up and takes clients.
    Working,
    /// The first checks are still running.
    Pending,
    /// No health check rules out all backends, but the last connection to each backend has failed.
    Refusing(String),
    /// Each backend fails its `dns` check, but clients may still get answers.
    LastResort(String),
    /// Each backend fails its checks, has no address, or has the weight 0.
    Dead(String),
}

impl PoolState {
    /// Sums up the states of a load balancer's backends. `passes_checks` is true if the health
    /// checks allow connections to at least one backend.
    pub(crate) fn new(balancer: &BalancerStatus, passes_checks: bool) -> Self {
        let backends = &balancer.backends;
        let mut usable = backends.iter().filter(|backend| backend.takes_clients());
        if usable.clone().any(|backend| backend.state == BackendState::Up) {
            return Self::Working;
        }
        if usable.next().is_some() {
            return Self::Pending;
        }

        let errors = join_all(backends.iter().take(MAX_NAMED_BACKENDS).map(describe));
        if passes_checks {
            Self::Refusing(errors)
        } else if balancer.is_last_resort {
            Self::LastResort(errors)
        } else {
            Self::Dead(errors)
        }
    }

    /// Returns some backends with their errors, if none works.
    pub fn errors(&self) -> Option<&str> {
        match self {
            Self::Working | Self::Pending => None,
            Self::Refusing(errors) | Self::LastResort(errors) | Self::Dead(errors) => Some(errors),
        }
    }
}

fn describe(backend: &BackendStatus) -> String {
    if !backend.cordons.is_empty() {
        return format!("{backend} (cordoned)");
    }
    if backend.weight == 0 {
        return format!("{backend} (weight 0)");
    }
    format!("{backend} ({})", backend.why.as_deref().unwrap_or(backend.state.name()))
}
