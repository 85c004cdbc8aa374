//! Reports to the daemon which services fail on this node: those in `healthCheck` of a VIP, which are
//! checked here, and balancers that can't listen. Another node should then have the address.

use super::health::{self, CheckSubject, HealthChecker, HealthFinding};
use super::task_spawner::TaskSpawner;
use event_listener::Event;
use kube_vip_config::VipHealthCheck;
use kube_vip_status::Obstacle;
use kube_vip_sys::clock::{Instant, now};
use kube_vip_sys::host;
use log::{Level, info, log};
use std::cell::{Cell, RefCell};
use std::net::IpAddr;
use std::rc::Rc;
use std::time::Duration;

/// Shortest and longest time for which a failure at the VIP counts after that has left. A
/// standby can't check it, and each try is a move. It is four times as long each time.
const RETRY_PAUSE: [Duration; 2] = [Duration::from_secs(60), Duration::from_secs(3600)];

pub type FailingServices = Vec<FailingService>;

/// A VIP with a service that fails on this node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FailingService {
    pub address: IpAddr,
    pub obstacle: Obstacle,
    pub result: CheckResult,
}

/// Why a service doesn't count as working.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CheckResult {
    /// The node has just started. No VIP should come to it before its services are known to work.
    Pending,
    /// The last checks are inconclusive: this node may keep the VIP, but shouldn't get it.
    InDoubt,
    /// `reason` is for example `dns: SERVFAIL`, or why a load balancer can't listen.
    Fails { reason: String, since: Instant },
}

/// One health check of a VIP.
struct CheckedService {
    address: IpAddr,
    /// The configuration key of the check.
    key: &'static str,
    strict: bool,
    /// Why the service fails, or None if it works.
    failure: Option<CheckResult>,
    /// That failure wouldn't show in a standby's check.
    fails_only_at_vip: bool,
    in_doubt: bool,
    /// How often in a row it has failed at the VIP only, and until when that counts.
    holder_failures: u32,
    retry_at: Option<Instant>,
}

/// Runs the health checks of the VIPs.
pub(crate) struct ServiceMonitor {
    /// Not the checker of the backends: a thousand dead backends would delay these checks.
    checker: HealthChecker,
    services: Rc<RefCell<Vec<CheckedService>>>,
    /// The load balancers that can't listen.
    balancers: RefCell<FailingServices>,
    /// The failing services may have changed.
    changed: Rc<Event>,
    started: Cell<bool>,
}

impl ServiceMonitor {
    pub(crate) fn new(spawner: TaskSpawner, changed: Rc<Event>) -> Self {
        let services = Rc::<RefCell<Vec<CheckedService>>>::default();
        let (checked_services, on_change) = (services.clone(), changed.clone());
        let on_finding = move |subject: &CheckSubject, finding: HealthFinding<'_>| {
            if let CheckSubject::Service(address, key) = subject
                && let Some(service) =
                    checked_services.borrow_mut().iter_mut().find(|known| known.is(*address, key))
            {
                match finding {
                    HealthFinding::InDoubt(in_doubt) => service.in_doubt = in_doubt,
                    HealthFinding::Up if service.must_wait() => {}
                    HealthFinding::Up if service.failure.is_some() => {
                        service.failure = None;
                        info!("{address}: the health check passes on this node: {key}")
                    }
                    HealthFinding::Down { reason, since, is_only_at_vip }
                        if service.record_failure(reason, since, is_only_at_vip) =>
                    {
                        // With `strict`, that is the normal state of a standby.
                        log!(
                            if service.strict { Level::Info } else { Level::Warn },
                            "{address}: the health check fails on this node: {key}: {reason}"
                        )
                    }
                    HealthFinding::Up | HealthFinding::Down { .. } => {}
                }
            }
            on_change.notify(usize::MAX);
        };
        Self {
            checker: HealthChecker::new(spawner, Box::new(on_finding)),
            services,
            balancers: RefCell::default(),
            changed,
            started: Cell::default(),
        }
    }

    pub(crate) fn list_failing(&self) -> FailingServices {
        let mut failing: FailingServices =
            self.services.borrow().iter().filter_map(CheckedService::to_failing).collect();
        failing.extend_from_slice(&self.balancers.borrow());
        failing
    }

    /// Replaces the load balancers that can't listen.
    pub(crate) fn update_balancers(&self, services: FailingServices) {
        self.balancers.replace(services);
        self.changed.notify(usize::MAX);
    }

    pub(crate) fn check_now(&self) {
        self.checker.check_now();
    }

    /// Replaces the set of services to check. They are expected at `node_address`.
    ///
    /// A service that a reload adds to an existing address counts as working until a check fails:
    /// the address must not move just because of a new line in the configuration.
    pub(crate) fn monitor_services(
        &self,
        health_check: &[(IpAddr, VipHealthCheck)],
        node_address: IpAddr,
    ) {
        let is_reload = self.started.replace(true);
        let mut old_services = self.services.take();
        let (mut services, mut checks) = (Vec::new(), Vec::new());
        for (address, health_check) in health_check {
            let (address, strict) = (*address, health_check.strict);
            let add_service = |key| {
                let known = old_services.iter().position(|known| known.is(address, key));
                let service = match known {
                    Some(index) => CheckedService { strict, ..old_services.swap_remove(index) },
                    None => {
                        let failure = (!is_reload).then_some(CheckResult::Pending);
                        CheckedService {
                            address,
                            key,
                            strict,
                            failure,
                            in_doubt: false,
                            fails_only_at_vip: false,
                            holder_failures: 0,
                            retry_at: None,
                        }
                    }
                };
                let works = service.failure.is_none();
                services.push(service);
                works
            };
            let new_checks =
                health::build_vip_checks(address, health_check, node_address, add_service);
            checks.extend(new_checks);
        }
        self.services.replace(services);
        self.checker.set_checks(checks);
        self.changed.notify(usize::MAX);
    }
}

impl CheckedService {
    fn is(&self, address: IpAddr, key: &str) -> bool {
        (self.address, self.key) == (address, key)
    }

    /// For a check that has passed: returns true if it says nothing about the last failure yet.
    fn must_wait(&mut self) -> bool {
        if self.holder_failures == 0 {
            return false;
        }
        if host::list_addresses().contains(&self.address) {
            (self.holder_failures, self.retry_at) = (0, None);
            return false;
        }
        let pause = RETRY_PAUSE[0] * 4_u32.pow(self.holder_failures.min(4) - 1);
        self.failure.is_some()
            && self.fails_only_at_vip
            && now() < *self.retry_at.get_or_insert(now() + pause.min(RETRY_PAUSE[1]))
    }

    /// Returns true if the service wasn't known to fail.
    fn record_failure(&mut self, reason: &str, since: Instant, is_only_at_vip: bool) -> bool {
        self.fails_only_at_vip = is_only_at_vip;
        if is_only_at_vip {
            self.holder_failures = self.holder_failures.saturating_add(1);
            self.retry_at = None;
        }

        let is_news = !matches!(self.failure, Some(CheckResult::Fails { .. }));
        self.failure =
            Some(CheckResult::Fails { reason: format!("{}: {reason}", self.key), since });
        is_news
    }

    fn to_failing(&self) -> Option<FailingService> {
        let result = self.failure.clone().or(self.in_doubt.then_some(CheckResult::InDoubt))?;
        let obstacle = if self.strict { Obstacle::StrictCheck } else { Obstacle::HealthCheck };
        Some(FailingService { address: self.address, obstacle, result })
    }
}
