//! Finds the backends that `cordon --backend` means, and tells the command about them.
//!
//! The pool gives a cordoned backend the weight 0, so everything else only knows that.

use crate::engine::ForwardingEngine;
use crate::listener::ListenerState;
use crate::pool::{BackendPool, BackendSelector, PoolBackend};
use kube_vip_common::backend_name::BackendName;
use kube_vip_config::BalancerConfig;
use kube_vip_status::BackendState;
use kube_vip_status::cordons::survey::BackendSurvey;

impl ForwardingEngine {
    /// Replaces the list of cordons. Returns true if a backend now waits for its next health check.
    pub(crate) fn set_cordons(&mut self, cordons: Vec<BackendName>) -> bool {
        self.cordons = cordons;
        for listener_index in 0..self.listeners.len() {
            if self.listeners[listener_index].state != ListenerState::Vacant {
                self.update_backends(listener_index);
                self.listeners[listener_index].pool.has_changed = true;
            }
        }

        let mut backends = self.listeners.iter().flat_map(|listener| listener.pool.backends());
        backends.any(|backend| backend.is_returning)
    }

    /// Returns the cordons, with the addresses that their host names have now.
    pub(crate) fn select_cordoned(&self) -> Vec<BackendSelector> {
        self.cordons.iter().map(|name| self.select(name)).collect()
    }

    fn select(&self, name: &BackendName) -> BackendSelector {
        BackendSelector::new(name, &self.host_addresses, self.node_address())
    }

    /// Resets the connections and ends the sessions of the cordoned backends of this name.
    pub(crate) fn close_cordoned(&mut self, name: &BackendName) {
        let selector = self.select(name);
        for listener_index in 0..self.listeners.len() {
            let slots = self.listeners[listener_index].pool.find_slots(|backend| {
                selector.matches(backend) && backend.is_cordoned() && backend.open_connections > 0
            });
            for slot in slots {
                self.close_backend_clients(listener_index, slot);
            }
        }
    }

    /// Describes the backends of this name in all load balancers.
    pub(crate) fn survey_backends(&self, name: &BackendName) -> BackendSurvey {
        let selector = self.select(name);
        let mut survey = BackendSurvey::default();
        for listener in &self.listeners {
            count_clients(&mut survey, &selector, &listener.config, &listener.pool);
        }
        for &listener_index in &self.listener_order {
            self.survey_balancer(&mut survey, &selector, listener_index);
            self.survey_unresolved(&mut survey, &selector, &self.listeners[listener_index].config);
        }
        survey
    }

    fn survey_balancer(
        &self,
        survey: &mut BackendSurvey,
        selector: &BackendSelector,
        listener_index: usize,
    ) {
        let (config, pool) =
            (&self.listeners[listener_index].config, &self.listeners[listener_index].pool);
        let configured = pool.backends().filter(|backend| !backend.draining);
        let (named, others): (Vec<_>, Vec<_>) =
            configured.partition(|backend| selector.matches(backend));
        if named.is_empty() {
            return;
        }

        // Without health checks, only a node with clients knows which backends work now.
        let is_informed =
            !config.health_checks.is_empty() || self.serve_vip_always || !self.held_vips.is_empty();
        let takes_clients = |backend: &&PoolBackend| backend.can_take_connections();
        let works =
            |backend: &&PoolBackend| takes_clients(backend) && !(is_informed && backend.is_down());
        let serves =
            |backend: &&PoolBackend| takes_clients(backend) && !pool.is_standing_by(backend);

        let is_last_working = named.iter().any(works) && !others.iter().any(works);
        let is_last_to_try = named.iter().any(takes_clients) && !others.iter().any(takes_clients);
        if is_last_working || is_last_to_try {
            survey.dependent_balancers.insert(config.name.clone());
        }

        let would_switch = named.iter().any(serves)
            && !others.iter().any(serves)
            && others.iter().any(takes_clients);
        if would_switch && !config.udp {
            survey.switching_balancers.insert(config.name.clone());
        }

        let Some(check) = config.health_checks.first() else {
            survey.unchecked_balancers.insert(config.name.clone());
            return;
        };
        let rise_time = (check.interval + check.timeout) * (check.rise + 1);
        survey.rise_secs = survey.rise_secs.max(rise_time.as_secs() + 1);

        for backend in named {
            let state = self.backend_state(pool, backend);
            if backend.is_returning || state == BackendState::Unknown {
                survey.not_up_because = Some("its health check hasn't passed yet".to_owned());
            } else if state == BackendState::Down {
                survey.not_up_because = Some(backend.down_reason.clone().unwrap_or_default());
            } else if state == BackendState::Passive {
                survey.passive_balancers.insert(config.name.clone());
            }
        }
    }

    /// Adds the backends whose host names have no address.
    fn survey_unresolved(
        &self,
        survey: &mut BackendSurvey,
        selector: &BackendSelector,
        config: &BalancerConfig,
    ) {
        for backend in &config.backends {
            let Some(status) = self.unresolved_status(backend) else { continue };
            if selector.matches_host_name(&backend.target) {
                survey.balancers.insert(config.name.clone());
                survey.cordons.extend(status.cordons);
                survey.not_up_because = status.why;
            } else {
                survey.other_cordons.extend(status.cordons);
            }
        }
    }
}

/// Adds the clients and the cordons of a pool. Backends that a reload has removed may still have some.
fn count_clients(
    survey: &mut BackendSurvey,
    selector: &BackendSelector,
    config: &BalancerConfig,
    pool: &BackendPool,
) {
    for backend in pool.backends() {
        if !selector.matches(backend) {
            survey.other_cordons.extend(backend.cordons.iter().cloned());
            continue;
        }

        survey.balancers.insert(config.name.clone());
        survey.cordons.extend(backend.cordons.iter().cloned());
        let clients = if config.udp { &mut survey.sessions } else { &mut survey.connections };
        *clients += backend.open_connections;
    }
}
