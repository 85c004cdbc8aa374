//! What the health checks and the load balancers have last said about this node. Pure.

use crate::core::backends::{DeadPool, patience_for};
use crate::core::{Obstacles, Scope};
use crate::inventory::{Inventory, Origin, Vip};
use kube_vip_balancer::{CheckResult, HealthSummary, PoolState};
use kube_vip_config::Config;
use kube_vip_holds::Instant;
use kube_vip_keeper::HoldSource;
use kube_vip_status::{Cause, Obstacle};
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

#[derive(Default)]
pub(crate) struct Health {
    summary: HealthSummary,
    /// The load balancers that have no backend, and since when.
    without_backend: BTreeMap<String, Instant>,
}

/// Why the clients of a VIP would get no answer from this node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Failure {
    pub cause: Cause,
    pub since: Instant,
    /// Set if it only concerns the clients of this load balancer.
    pub balancer: Option<String>,
}

/// What the core says about this node and a VIP.
#[derive(Clone, Copy)]
pub(crate) struct Standing {
    pub is_holder: bool,
    /// For a while, a load balancer of the VIP has worked on a peer, but not here.
    pub has_better_peer: bool,
}

impl Health {
    /// Stores the newest results, and records since when each load balancer has had no working
    /// backend.
    pub(crate) fn update(&mut self, summary: HealthSummary, now: Instant) {
        let before = std::mem::take(&mut self.without_backend);
        for (name, pool) in &summary.pools {
            if pool.errors().is_none() {
                continue;
            }

            // If health checks have just taken the last backend out, the outage counts from the last
            // check that passed. Any other cause, such as a reload, begins now.
            let failures = summary.failing_since.get(name);
            let has_just_failed = failures != self.summary.failing_since.get(name);
            let start = match failures {
                Some(failures) if has_just_failed => failures.last_passed,
                _ => now,
            };
            let since = before.get(name).copied().unwrap_or(start);
            self.without_backend.insert(name.clone(), since);
        }
        self.summary = summary;
    }

    /// Returns the obstacles that come from health checks of the VIPs.
    pub(crate) fn obstacles(&self) -> BTreeMap<IpAddr, Obstacles> {
        let mut by_vip = BTreeMap::<IpAddr, Obstacles>::new();
        for failing in &self.summary.failing {
            // A doubtful check only keeps this node from taking the VIP. A pending or failed check
            // also counts while this node holds the VIP.
            let scope = match failing.result {
                CheckResult::InDoubt => Scope::Taking,
                CheckResult::Pending | CheckResult::Fails { .. } => Scope::Always,
            };

            // If several health checks cause one obstacle, the wider scope wins.
            let of_vip = by_vip.entry(failing.vip).or_default();
            let widest_scope = of_vip.entry(failing.obstacle).or_insert(scope);
            *widest_scope = scope.max(*widest_scope);
        }
        by_vip
    }

    /// Returns an entry for each combination of a load balancer whose backends all fail and a VIP
    /// that the load balancer serves. The core may move such a VIP to a node with working backends.
    pub(crate) fn dead_pools(&self, config: &Config, inventory: &Inventory) -> Vec<DeadPool> {
        let mut pools = Vec::new();
        for balancer in &config.balancers {
            // Skip a load balancer without health checks: no standby would know whether its own
            // backends work any better.
            let Some(check) = balancer.health_checks.first() else { continue };
            let pool = self.summary.pools.get(&balancer.name);
            if !matches!(pool, Some(PoolState::Dead(_) | PoolState::LastResort(_))) {
                continue;
            }

            // Only the VIPs that the nodes vote on (`Sessions`) move because of their backends.
            let voted_on = inventory.vips.iter().filter(|vip| vip.source == HoldSource::Sessions);
            for vip in voted_on.filter(|vip| vip.is_served_by(balancer)) {
                pools.push(DeadPool {
                    vip: vip.address(),
                    balancer: balancer.name.clone(),
                    patience: patience_for(check),
                });
            }
        }
        pools
    }

    pub(crate) fn working_balancers(&self) -> BTreeSet<String> {
        let working = self.summary.pools.iter().filter(|(_, pool)| **pool == PoolState::Working);
        working.map(|(name, _)| name.clone()).collect()
    }

    /// Returns the first of the VIP's health checks that causes this obstacle, with its error.
    pub(crate) fn explain(&self, vip: IpAddr, obstacle: Obstacle) -> Cause {
        let of_vip = self.summary.failing.iter().filter(|check| check.vip == vip);
        let checks = of_vip.filter(|check| check.obstacle == obstacle);

        let mut cause = Cause::from(obstacle);
        for check in checks {
            match &check.result {
                CheckResult::Pending => {}
                CheckResult::InDoubt => {
                    cause.detail = Some("failed or slow a moment ago".to_owned());
                }
                CheckResult::Fails { reason, .. } => {
                    return Cause {
                        obstacle,
                        name: Some(check.name.clone()),
                        detail: Some(reason.clone()),
                    };
                }
            }
        }
        cause
    }

    /// Returns true if a load balancer of the VIP works here, or if a health check passes at another
    /// of its ports.
    pub(crate) fn has_working_port(&self, config: &Config, vip: &Vip) -> bool {
        let of_vip = self.summary.failing.iter().filter(|check| check.vip == vip.address());
        let (closed, failing_checks): (Vec<_>, Vec<_>) =
            of_vip.partition(|check| check.obstacle == Obstacle::NoListener);

        let mut dead_ports = Vec::new();
        for balancer in config.balancers.iter().filter(|balancer| vip.is_served_by(balancer)) {
            let is_closed = closed.iter().any(|socket| socket.name == balancer.name);
            let pool = self.summary.pools.get(&balancer.name);
            if !is_closed && pool.is_some_and(|pool| pool.errors().is_none()) {
                return true;
            }
            dead_ports.push(balancer.port);
        }

        let checks = vip.config.health_check.iter().flat_map(|health_check| &health_check.checks);
        let mut checked_ports =
            checks.filter(|(_, check)| !check.is_private).filter_map(|(_, check)| check.port);
        failing_checks.is_empty() && checked_ports.any(|port| !dead_ports.contains(&port))
    }

    /// Returns why the VIP's clients would get no answer here: first a failed health check, if any,
    /// and then each load balancer without a backend. Pending and doubtful checks don't count.
    pub(crate) fn list_failures(
        &self,
        config: &Config,
        vip: &Vip,
        standing: Standing,
    ) -> Vec<Failure> {
        // The VIPs of Kubernetes Services have neither health checks nor load balancers.
        if vip.origin != Origin::File {
            return Vec::new();
        }

        let balancers = config.balancers.iter().filter(|balancer| vip.is_served_by(balancer));
        let of_balancers =
            balancers.filter_map(|balancer| self.find_pool_failure(&balancer.name, standing));
        self.find_failed_check(vip.address()).into_iter().chain(of_balancers).collect()
    }

    fn find_failed_check(&self, vip: IpAddr) -> Option<Failure> {
        for check in self.summary.failing.iter().filter(|check| check.vip == vip) {
            if let CheckResult::Fails { reason, since } = &check.result {
                let cause = Cause {
                    obstacle: check.obstacle,
                    name: Some(check.name.clone()),
                    detail: Some(reason.clone()),
                };
                return Some(Failure { cause, since: *since, balancer: None });
            }
        }
        None
    }

    /// Returns a failure if the load balancer `name` has no working backend.
    fn find_pool_failure(&self, name: &str, standing: Standing) -> Option<Failure> {
        let pool = self.summary.pools.get(name)?;
        // Ignore `Refusing` on a standby. That state comes from failed client connections, and may
        // be outdated, because a standby has no clients whose success would clear it.
        if matches!(pool, PoolState::Refusing(_)) && !standing.is_holder {
            return None;
        }
        // The backends probably lack the Internet. If they work for a peer, this node lacks them.
        if matches!(pool, PoolState::LastResort(_)) && !standing.has_better_peer {
            return None;
        }

        Some(Failure {
            cause: Cause {
                obstacle: Obstacle::NoBackend,
                name: Some(name.to_owned()),
                detail: Some(pool.errors()?.to_owned()),
            },
            since: *self.without_backend.get(name)?,
            balancer: Some(name.to_owned()),
        })
    }

    /// For a load balancer without health checks: returns until when its backends are known to have
    /// refused clients. It only notices a recovery with its next client, maybe hours later.
    pub(crate) fn last_refusal(&self, failure: &Failure) -> Option<Instant> {
        let end = *self.summary.refused_until.get(failure.balancer.as_ref()?)?;
        (end > failure.since).then_some(end)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_outage_counts_from_the_last_passed_check_whichever_backend_goes_down_first() {
        let at = Instant::from_nanos;
        for passed in [[1, 2], [2, 1]] {
            let mut health = Health::default();
            let mut summary = HealthSummary::default();

            let states = [PoolState::Working, PoolState::Dead("refused".to_owned())];
            for (passed, state) in passed.into_iter().zip(states) {
                summary.failing_since.entry("web".to_owned()).or_default().record(at(passed));
                summary.pools.insert("web".to_owned(), state);
                health.update(summary.clone(), at(9));
            }

            assert_eq!(health.without_backend["web"], at(2), "{passed:?}");
        }
    }
}
