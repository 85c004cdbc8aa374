//! What the health checks and the load balancers say about the services of this node.

use crate::context::Context;
use crate::core::address::AddressInput;
use crate::core::fitness::{Obstacle, Scope};
use crate::inventory::{Origin, Vip};
use kube_vip_balancer::FailingService;
use kube_vip_config::BalancerConfig;
use kube_vip_holds::Instant;
use kube_vip_keeper::HoldSource;
use kube_vip_status::cluster_status::{MachineStatus, ObstacleStatus};
use kube_vip_status::{BackendState, BackendStatus, BalancerStatus};
use kube_vip_sys::runtime::{self, now};
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

/// How long to wait for the load balancer's counters. If it is too busy, the last ones are shown.
const COUNTERS_TIMEOUT: Duration = Duration::from_millis(200);

/// What the forwarder's thread has last said.
#[derive(Default)]
pub(crate) struct Services {
    /// The services that fail or are in doubt, and since when.
    failing: RefCell<Vec<(FailingService, Instant)>>,
    pub balancers: RefCell<Vec<BalancerStatus>>,
    /// The VIPs whose backends only other nodes reach, and since when.
    without_backend: RefCell<BTreeMap<IpAddr, Instant>>,
}

impl Services {
    pub(crate) fn set_failing(&self, failing: &[FailingService]) {
        let before = self.failing.take();
        let with_time = |new: &FailingService| {
            let known = before.iter().find(|(old, _)| old.address == new.address);
            (new.clone(), known.map_or_else(now, |(_, since)| *since))
        };
        self.failing.replace(failing.iter().map(with_time).collect());
    }

    /// Returns why the services of a VIP fail, and since when.
    pub(crate) fn explain(&self, address: IpAddr) -> Option<(String, Instant)> {
        let failing = self.failing.borrow();
        let own = || failing.iter().filter(|(it, _)| it.address == address);
        let reasons: Vec<&str> = own().filter_map(|(it, _)| it.reason.as_deref()).collect();
        let text =
            if reasons.is_empty() { "its last check has failed" } else { &reasons.join("; ") };
        Some((text.to_owned(), own().next()?.1))
    }

    /// Gets the state of the load balancers.
    pub(crate) async fn refresh(&self, node: &Context) {
        let config = node.config();
        let counters = match config.balancers.is_empty() {
            true => Ok(Vec::new()),
            false => runtime::timeout(COUNTERS_TIMEOUT, node.parts.balancer.counters()).await,
        };
        let Ok(mut balancers) = counters else { return };
        // Without checks and clients, nothing would ever show that a backend works again.
        let is_standby = node.cluster().is_some() && node.core().is_idle();
        let is_blind = |it: &&mut BalancerStatus| {
            (!it.serving || is_standby && it.open == 0)
                && config.balancers.iter().any(|b| b.name == it.name && b.health_checks.is_empty())
        };
        for backend in balancers.iter_mut().filter(is_blind).flat_map(|it| &mut it.backends) {
            if backend.state == BackendState::Up
                || backend.state == BackendState::Down && backend.failed > 0
            {
                (backend.state, backend.why) = (BackendState::Unknown, None);
            }
        }
        self.balancers.replace(balancers);
    }

    /// Lowers the bid for each VIP with a load balancer that has no working backend here, but on one of
    /// the `peers`.
    ///
    /// If a backend fails or recovers, the nodes notice that one after another. So a VIP only leaves
    /// when the difference has outlasted two more checks.
    pub(crate) fn compare_backends(&self, node: &Context, peers: &[&MachineStatus]) {
        let (config, own) = (node.config(), self.balancers.borrow());
        let before = self.without_backend.take();
        let inventory = node.inventory();
        let has_bids =
            |vip: &&Vip| vip.origin == Origin::File && vip.source == HoldSource::Sessions;
        for address in inventory.vips.iter().filter(has_bids).map(|vip| &vip.config.address) {
            let find_patience = |balancer: &BalancerConfig| {
                let check =
                    balancer.health_checks.first().filter(|_| balancer.bind.includes(*address))?;
                let find = |all: &'_ [BalancerStatus], condition: fn(&BackendStatus) -> bool| {
                    let found = all.iter().find(|it| it.name == balancer.name)?;
                    Some(found.backends.iter().any(condition))
                };
                let works_on = |peer: &&MachineStatus| {
                    !peer
                        .obstacles
                        .get(&address.to_string())
                        .is_some_and(ObstacleStatus::keeps_away)
                        && find(&peer.balancers, |it| it.weight > 0 && it.state == BackendState::Up)
                            == Some(true)
                };
                let is_worse =
                    !find(&own, BackendStatus::takes_clients)? && peers.iter().any(works_on);
                is_worse.then(|| check.interval * 2 + check.timeout)
            };
            let scope = config.balancers.iter().filter_map(find_patience).min().map(|patience| {
                let since = before.get(address).copied().unwrap_or_else(now);
                self.without_backend.borrow_mut().insert(*address, since);
                if now() < since + patience { Scope::Taking } else { Scope::Always }
            });
            if scope.is_some() || before.contains_key(address) {
                node.handle_address(*address, AddressInput::Obstacle(Obstacle::NoBackend, scope));
            }
        }
    }
}
