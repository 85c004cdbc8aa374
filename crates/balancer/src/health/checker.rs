//! Runs health checks at their intervals: one task for each.

use super::probe::{HealthProbe, ProbeOutcome};
use super::rise_fall::RiseFallCounter;
use crate::CheckedBackend;
use crate::task_spawner::TaskSpawner;
use event_listener::Event;
use kube_vip_common::log_once::LogOnce;
use kube_vip_config::{BackendTarget, HealthCheck};
use kube_vip_sys::clock::{Instant, now};
use kube_vip_sys::reactor::sleep_until;
use smol::Task;
use smol::future::{or, pending};
use smol::lock::Semaphore;
use std::cell::RefCell;
use std::collections::HashMap;
use std::net::{IpAddr, SocketAddr};
use std::rc::Rc;
use std::time::Duration;

/// Maximum number of checks that run at once, each with a descriptor. Others wait.
///
/// With a thousand dead backends, checking all of them once takes 16 × `timeout`.
pub(crate) const MAX_PARALLEL_CHECKS: usize = 64;

/// The first checks of new backends are spread over this time per backend, at most over
/// [`MAX_START_SPREAD`].
const START_SPREAD_PER_CHECK: Duration = Duration::from_millis(8);
const MAX_START_SPREAD: Duration = Duration::from_millis(500);

/// Receives the results of checks.
pub type FindingCallback = Box<dyn Fn(&CheckSubject, HealthFinding<'_>)>;

/// The result of a check, together with earlier ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HealthFinding<'a> {
    /// The service works. Reported after each good check of a service that is up, because failed
    /// connections may have marked it as down meanwhile.
    Up,
    /// The service doesn't work, for this reason. Reported again when the reason changes.
    Down {
        reason: &'a str,
        /// When the first of the checks in a row has failed.
        since: Instant,
        /// It would pass as a standby's check.
        is_only_at_vip: bool,
    },
    /// `true` while the service is unreliable: its VIP may stay on this node,
    /// but none should move here. Reported after each check.
    InDoubt(bool),
}

type RunningChecks = HashMap<(CheckSubject, Vec<HealthProbe>), Option<Task<()>>>;

/// A set of running checks. Dropping it ends them.
pub struct HealthChecker {
    context: Rc<CheckerContext>,
    checks: RefCell<RunningChecks>,
}

/// What all checks share.
struct CheckerContext {
    spawner: TaskSpawner,
    report: FindingCallback,
    check_slots: Semaphore,
    shortage_log: LogOnce<()>,
    hurry: Event,
}

/// A check to run from now on.
#[derive(Debug)]
pub struct RequestedCheck {
    pub(super) subject: CheckSubject,
    /// At least one. They run one after another, with the timing of the first, and all must succeed.
    pub(super) probes: Vec<HealthProbe>,
    /// The service worked according to the check that this one replaces.
    pub(super) was_up: bool,
    /// How many more good results than `rise` end a doubt.
    pub(super) extra_rise: u32,
}

/// What a check is about.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum CheckSubject {
    Backend(CheckedBackendId),
    /// A service on this node: its VIP, and the key in `healthCheck`.
    Service(IpAddr, &'static str),
}

/// Identifies one address of a backend.
///
/// Two host names of one balancer may have the same address. Each has its own checks, because the
/// requests contain the name.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct CheckedBackendId {
    pub balancer: String,
    pub address: SocketAddr,
    /// The backend as configured.
    pub target: BackendTarget,
}

struct HealthCheckTask {
    subject: CheckSubject,
    probes: Vec<HealthProbe>,
    counter: RiseFallCounter,
    /// Counts the same results with stricter limits, for [`HealthFinding::InDoubt`].
    strict_counter: RiseFallCounter,
    extra_rise: u32,
    /// The last reported reason, while the service is down.
    down_reason: Option<String>,
    /// When the first of the last checks in a row has failed.
    failing_since: Option<Instant>,
}

impl HealthChecker {
    pub fn new(spawner: TaskSpawner, report: FindingCallback) -> Self {
        let check_slots = Semaphore::new(MAX_PARALLEL_CHECKS);
        let context = CheckerContext {
            spawner,
            report,
            check_slots,
            shortage_log: LogOnce::unless_recent(),
            hurry: Event::new(),
        };
        Self { context: Rc::new(context), checks: RefCell::default() }
    }

    /// Checks these backends from now on, and no others. Backends without a check are skipped.
    ///
    /// Checks that haven't changed continue. New ones start soon.
    pub(crate) fn check_backends(&self, backends: Vec<CheckedBackend>) {
        let request_check = |backend: CheckedBackend| {
            let build_probe = |check| {
                let probe = HealthProbe::new(check, backend.address, &backend.target);
                // Other ports of the backend don't expect the header.
                let proxy_version = backend.send_proxy.filter(|_| probe.to == backend.address);
                HealthProbe { proxy_version, ..probe }
            };
            let probes: Vec<_> = backend.checks.iter().map(build_probe).collect();
            let was_up = backend.is_in_use;
            let subject = CheckSubject::Backend(CheckedBackendId {
                balancer: backend.balancer,
                address: backend.address,
                target: backend.target,
            });
            (!probes.is_empty()).then_some(RequestedCheck {
                subject,
                probes,
                was_up,
                extra_rise: 0,
            })
        };
        self.set_checks(backends.into_iter().filter_map(request_check).collect());
    }

    /// Runs these checks from now on, and no others. Checks that haven't changed continue.
    pub(crate) fn set_checks(&self, requested: Vec<RequestedCheck>) {
        let (mut running, mut checks) = (self.checks.take(), HashMap::new());
        let start_spread = START_SPREAD_PER_CHECK
            .saturating_mul(u32::try_from(requested.len()).unwrap_or(u32::MAX))
            .min(MAX_START_SPREAD);
        for RequestedCheck { subject, probes, was_up, extra_rise } in requested {
            let key = (subject, probes);
            let start = || {
                let (subject, probes) = key.clone();
                let delay = start_spread.min(probes[0].check.interval).mul_f64(fastrand::f64());
                let counter =
                    if was_up { RiseFallCounter::KNOWN_UP } else { RiseFallCounter::default() };
                let check = HealthCheckTask {
                    subject,
                    probes,
                    counter,
                    strict_counter: counter,
                    extra_rise,
                    down_reason: None,
                    failing_since: None,
                };
                self.context.spawner.spawn(check.run(self.context.clone(), now() + delay))
            };
            checks.entry(key.clone()).or_insert_with(|| running.remove(&key).unwrap_or_else(start));
        }
        self.checks.replace(checks);
    }

    /// Runs the next round of all checks now.
    pub(crate) fn check_now(&self) {
        self.context.hurry.notify(usize::MAX);
    }

    #[cfg(test)]
    pub fn check_count(&self) -> usize {
        self.checks.borrow().len()
    }
}

impl HealthCheckTask {
    /// Runs the check forever.
    ///
    /// Intervals begin when a check starts. A check that is late or slow delays the next one, so
    /// that checks never overlap.
    async fn run(mut self, context: Rc<CheckerContext>, first_start: Instant) {
        let mut next_start = first_start;
        loop {
            // A doubt has to last until the other nodes have noticed the recovery too.
            let must_keep_pace = self.extra_rise > 0 && self.strict_counter.is_up() == Some(false);
            if must_keep_pace {
                sleep_until(next_start).await;
            } else {
                or(sleep_until(next_start), context.hurry.listen()).await;
            }

            let slot = context.check_slots.acquire().await;
            let jitter = 0.9 + 0.2 * fastrand::f64();
            next_start = now() + self.probes[0].check.interval.mul_f64(jitter);
            let outcome = or(self.run_probes(), self.report_slow_response(&context)).await;
            drop(slot);
            self.record_outcome(outcome, &context);
        }
    }

    async fn run_probes(&self) -> ProbeOutcome {
        for probe in &self.probes {
            match probe.run_probe().await {
                ProbeOutcome::Good => {}
                other => return other,
            }
        }
        ProbeOutcome::Good
    }

    /// Reports a DNS server as unreliable if half of the timeout passes without a response.
    ///
    /// When the upstream of DNS servers is slow, they are slow on all nodes at once, so moving an
    /// address wouldn't help.
    async fn report_slow_response<T>(&self, context: &CheckerContext) -> T {
        if self.probes[0].is_dns() {
            sleep_until(now() + self.probes[0].check.timeout / 2).await;
            (context.report)(&self.subject, HealthFinding::InDoubt(true));
        }
        pending().await
    }

    fn record_outcome(&mut self, outcome: ProbeOutcome, context: &CheckerContext) {
        let HealthCheck { rise, fall, .. } = self.probes[0].check;
        let is_only_at_vip = matches!(outcome, ProbeOutcome::BadAtVip(_));
        let failure = match outcome {
            ProbeOutcome::Good => None,
            ProbeOutcome::Bad(reason)
            | ProbeOutcome::BadAtVip(reason)
            | ProbeOutcome::Refused(reason) => Some(reason),
            ProbeOutcome::Inconclusive(reason) => {
                if context.shortage_log.should_log(now(), ()) {
                    log::warn!(
                        "can't run health checks ({reason}); keeping the last known state of the backends"
                    );
                }
                return;
            }
        };
        let since = self.failing_since.unwrap_or_else(now);
        let target = self.probes[0].to;
        match (&failure, self.failing_since) {
            (Some(reason), None) => log::debug!(
                "health check of {target} has failed, and counts after {fall} in a row: {reason}"
            ),
            (None, Some(_)) => {
                log::debug!("health check of {target} has passed, and counts after {rise} in a row")
            }
            _ => {}
        }
        self.failing_since = failure.is_some().then_some(since);

        let is_good = failure.is_none();
        let (counter, strict_counter) = (&mut self.counter, &mut self.strict_counter);
        counter.record_result(is_good, rise, fall);
        // One bad result is enough for doubt.
        strict_counter.record_result(is_good, rise.saturating_add(self.extra_rise), 1);
        let in_doubt = strict_counter.is_up() == Some(false);
        let report = |finding| (context.report)(&self.subject, finding);
        report(HealthFinding::InDoubt(in_doubt));
        match (&failure, counter.is_up()) {
            (None, Some(true)) => {
                self.down_reason = None;
                report(HealthFinding::Up);
            }
            (Some(reason), Some(false)) if self.down_reason != failure => {
                self.down_reason.clone_from(&failure);
                report(HealthFinding::Down { reason, since, is_only_at_vip });
            }
            _ => {}
        }
    }
}
