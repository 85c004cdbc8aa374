//! Reports to the daemon which VIPs this node can't serve: those whose `healthCheck` fails here,
//! and those at which a load balancer can't listen. Another node should then have the VIP.

use super::health::{
    self, CheckSubject, FindingCallback, HealthChecker, HealthFinding, RequestedCheck,
};
use super::task_spawner::TaskSpawner;
use event_listener::Event;
use kube_vip_config::{HealthCheck, VipHealthCheck};
use kube_vip_status::Obstacle;
use kube_vip_sys::clock::{Instant, now};
use kube_vip_sys::host;
use log::{Level, info, log};
use std::cell::{Cell, RefCell};
use std::net::IpAddr;
use std::rc::Rc;
use std::time::Duration;

/// How long a failure that shows only at the VIP still counts after the VIP has left. A standby
/// can't test for such a failure, so each new try means a move of the VIP.
const FIRST_RETRY_PAUSE: Duration = Duration::from_secs(60);
/// Each further failure in a row multiplies the pause by this, up to [`MAX_RETRY_PAUSE`].
const RETRY_PAUSE_FACTOR: u32 = 4;
const MAX_RETRY_PAUSE: Duration = Duration::from_secs(3600);

/// Everything that fails on this node. A VIP may be listed several times.
pub type FailingChecks = Vec<FailingCheck>;

/// A health check or a load balancer of a VIP that isn't known to work on this node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FailingCheck {
    /// The VIP.
    pub vip: IpAddr,
    /// The kind of failure, which decides how much it counts against this node.
    pub obstacle: Obstacle,
    /// The name of the load balancer, or the kind of health check, such as `DNS`.
    pub name: String,
    /// How certain the failure is.
    pub result: CheckResult,
}

/// Why a server doesn't count as working.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CheckResult {
    /// The node has just started. No VIP should come to it before its health checks have passed.
    Pending,
    /// The last checks are inconclusive: this node may keep the VIP, but shouldn't get it.
    InDoubt,
    /// The failure is confirmed.
    Fails {
        /// For example `SERVFAIL`, or why a load balancer can't listen.
        reason: String,
        /// When the failure was first seen.
        since: Instant,
    },
}

/// One health check of a VIP.
struct VipCheck {
    vip: IpAddr,
    /// The configuration key of the check.
    key: &'static str,
    strict: bool,
    /// Why the server fails, or None if it works.
    failure: Option<CheckResult>,
    /// The last failure wouldn't show in a standby's check.
    fails_only_at_vip: bool,
    /// The last failure was an answer, such as that of a replica.
    has_declined: bool,
    in_doubt: bool,
    /// How often in a row the health check has failed at the VIP only.
    holder_failures: u32,
    /// Until when a failure at the VIP counts. Set when the check first passes without the VIP.
    retry_at: Option<Instant>,
}

/// Runs the health checks of the VIPs.
pub(crate) struct VipMonitor {
    /// Not the checker of the backends: a thousand dead backends would delay these checks.
    checker: HealthChecker,
    checks: Rc<RefCell<Vec<VipCheck>>>,
    /// The load balancers that can't listen.
    balancers: RefCell<FailingChecks>,
    /// The result of [`Self::list_failing`] may have changed.
    changed: Rc<Event>,
    /// The first configuration has been applied, so any further one is a reload.
    started: Cell<bool>,
}

impl VipMonitor {
    pub(crate) fn new(spawner: TaskSpawner, changed: Rc<Event>) -> Self {
        let checks: Rc<RefCell<Vec<VipCheck>>> = Rc::default();
        let on_finding = record_findings_in(checks.clone(), changed.clone());

        Self {
            checker: HealthChecker::new(spawner, on_finding),
            checks,
            balancers: RefCell::default(),
            changed,
            started: Cell::default(),
        }
    }

    pub(crate) fn list_failing(&self) -> FailingChecks {
        let mut failing: FailingChecks =
            self.checks.borrow().iter().filter_map(VipCheck::to_failing).collect();
        failing.extend_from_slice(&self.balancers.borrow());
        failing
    }

    /// Replaces the list of load balancers that can't listen.
    pub(crate) fn update_balancers(&self, failing: FailingChecks) {
        self.balancers.replace(failing);
        self.changed.notify(usize::MAX);
    }

    pub(crate) fn has_undecided_checks(&self) -> bool {
        self.checker.has_undecided_checks()
    }

    pub(crate) fn check_now(&self) {
        self.checker.check_now();
    }

    /// Replaces the health checks of all VIPs. Those that stay keep their results.
    ///
    /// A health check that a reload adds counts as passing until it fails: the VIP must not move
    /// just because of a new line in the configuration.
    pub(crate) fn set_health_checks(
        &self,
        configured: &[(IpAddr, VipHealthCheck)],
        node_address: IpAddr,
    ) {
        let initial_failure = if self.started.get() { None } else { Some(CheckResult::Pending) };
        self.started.set(true);

        let mut old_checks = self.checks.take();
        let mut checks = Vec::new();
        let mut requests = Vec::new();
        for (vip, health_check) in configured {
            for (key, settings) in &health_check.checks {
                let mut check = match old_checks.iter().position(|old| old.is(*vip, key)) {
                    Some(index) => old_checks.swap_remove(index),
                    None => VipCheck::new(*vip, key, initial_failure.clone()),
                };
                check.strict = health_check.strict;

                requests.push(check.to_request(settings, node_address));
                checks.push(check);
            }
        }

        self.checks.replace(checks);
        self.checker.set_checks(requests);
        self.changed.notify(usize::MAX);
    }
}

impl VipCheck {
    fn new(vip: IpAddr, key: &'static str, failure: Option<CheckResult>) -> Self {
        Self {
            vip,
            key,
            strict: false,
            failure,
            fails_only_at_vip: false,
            has_declined: false,
            in_doubt: false,
            holder_failures: 0,
            retry_at: None,
        }
    }

    fn is(&self, vip: IpAddr, key: &str) -> bool {
        self.vip == vip && self.key == key
    }

    /// Returns the kind of check as people write it.
    fn name(&self) -> String {
        match self.key {
            "dns" | "tcp" | "http" => self.key.to_uppercase(),
            key => key.to_owned(),
        }
    }

    fn to_request(&self, settings: &HealthCheck, node_address: IpAddr) -> RequestedCheck {
        RequestedCheck {
            subject: CheckSubject::Vip(self.vip, self.key),
            probes: vec![health::build_vip_probe(self.vip, settings, node_address)],
            was_up: self.failure.is_none(),
            // After a failure, require two extra passes before the VIP may move to this node,
            // unless the check is `strict`. If the checked server recovers on all nodes at once,
            // the holder then has time to notice its own recovery, and keeps the VIP.
            extra_rise: if self.strict { 0 } else { 2 },
        }
    }

    fn record(&mut self, finding: HealthFinding<'_>) {
        match finding {
            HealthFinding::InDoubt(in_doubt) => self.in_doubt = in_doubt,
            HealthFinding::Up => self.record_pass(),
            HealthFinding::Down { reason, since, is_only_at_vip, has_declined } => {
                self.has_declined = has_declined;
                self.record_failure(reason, since, is_only_at_vip)
            }
        }
    }

    /// Records that the health check has passed, which usually clears the failure. A failure that
    /// showed only at the VIP is an exception: a standby can't test for it, and so clears it only
    /// after a pause.
    fn record_pass(&mut self) {
        // Forget the earlier failures at the VIP if this machine has the VIP now. Only then does
        // the pass prove that the server answers at the VIP again.
        if self.holder_failures > 0 && host::list_addresses().contains(&self.vip) {
            self.holder_failures = 0;
            self.retry_at = None;
        }
        if self.failure.is_none() {
            return;
        }

        if self.holder_failures > 0 && self.fails_only_at_vip {
            let pause = retry_pause(self.holder_failures);
            let retry_at = *self.retry_at.get_or_insert(now() + pause);
            if now() < retry_at {
                return;
            }
        }

        self.failure = None;
        info!("{}: the {} check passes on this node", self.vip, self.name());
    }

    /// Stores a failure, and logs it unless the health check was failing already.
    fn record_failure(&mut self, reason: &str, since: Instant, is_only_at_vip: bool) {
        self.fails_only_at_vip = is_only_at_vip;
        if is_only_at_vip {
            self.holder_failures = self.holder_failures.saturating_add(1);
            self.retry_at = None;
        }

        let was_failing = matches!(self.failure, Some(CheckResult::Fails { .. }));
        if !was_failing {
            // With `strict`, failing is the normal state of a standby.
            let level = if self.strict { Level::Info } else { Level::Warn };
            log!(level, "{}: the {} check fails on this node: {reason}", self.vip, self.name());
        }
        self.failure = Some(CheckResult::Fails { reason: reason.to_owned(), since });
    }

    fn to_failing(&self) -> Option<FailingCheck> {
        let result = match &self.failure {
            Some(failure) => failure.clone(),
            None if self.in_doubt => CheckResult::InDoubt,
            None => return None,
        };

        // Only HTTP tells a replica from a dead server.
        let is_dead =
            self.key == "http" && matches!(result, CheckResult::Fails { .. }) && !self.has_declined;
        let obstacle = match (self.strict, is_dead) {
            (false, _) => Obstacle::HealthCheck,
            (true, false) => Obstacle::StrictCheck,
            (true, true) => Obstacle::DeadReplica,
        };
        Some(FailingCheck { vip: self.vip, obstacle, name: self.name(), result })
    }
}

/// Returns a callback that records each finding in its health check, and notifies `changed`.
fn record_findings_in(checks: Rc<RefCell<Vec<VipCheck>>>, changed: Rc<Event>) -> FindingCallback {
    Box::new(move |subject, finding| {
        if let CheckSubject::Vip(vip, key) = subject {
            let mut checks = checks.borrow_mut();
            if let Some(check) = checks.iter_mut().find(|check| check.is(*vip, key)) {
                check.record(finding);
            }
        }
        changed.notify(usize::MAX);
    })
}

/// Returns how long to wait after this many failures in a row that showed only at the VIP.
fn retry_pause(failures: u32) -> Duration {
    debug_assert!(failures > 0);
    let factor = RETRY_PAUSE_FACTOR.saturating_pow(failures - 1);
    FIRST_RETRY_PAUSE.saturating_mul(factor).min(MAX_RETRY_PAUSE)
}
