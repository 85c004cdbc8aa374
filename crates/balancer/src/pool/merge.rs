//! Updates the pool from the configuration and the addresses of host names. Backends that stay keep
//! their slot, counters and state.

use super::backend::PoolBackend;
use super::{BackendPool, NO_BACKEND_SLOT};
use kube_vip_config::{BackendConfig, BackendTarget, BalancerConfig};
use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr};

/// The latest addresses of host names, or why a name has none.
pub(crate) type ResolvedHosts = BTreeMap<String, io::Result<Vec<IpAddr>>>;

/// The differences between the old and the new configuration of a pool.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct PoolChanges {
    pub joined: Vec<SocketAddr>,
    /// Backends that were removed from the configuration, each with its number of open connections.
    pub left: Vec<(SocketAddr, u64)>,
}

impl BackendPool {
    /// Applies a load balancer's configuration. Connections to backends that are no longer in it
    /// continue.
    pub(crate) fn configure(
        &mut self,
        balancer: &BalancerConfig,
        hosts: &ResolvedHosts,
    ) -> PoolChanges {
        (self.balance, self.has_checks) = (balancer.balance, !balancer.health_checks.is_empty());
        self.is_udp = balancer.udp;
        self.serving_tier =
            (balancer.udp || balancer.close_when_down).then(|| self.serving_tier.unwrap_or(0));
        let wanted = list_backend_addresses(balancer, hosts);
        let existing_slots = self.match_slots(&wanted);
        let left = self.drain_others(&existing_slots);
        let mut joined = Vec::new();
        let mut order = Vec::with_capacity(wanted.len());
        for ((address, config), slot) in wanted.into_iter().zip(existing_slots) {
            match slot.and_then(|slot| self.get_mut(slot).map(|backend| (slot, backend))) {
                Some((slot, backend)) => {
                    backend.configure(config);
                    order.push(slot);
                }
                None => {
                    let Some(slot) = self.find_free_slot() else { continue };
                    self.slots[usize::from(slot)] = Some(PoolBackend::new(address, config));
                    order.push(slot);
                    joined.push(address);
                }
            }
        }
        let is_draining = |slot: &u16| self.get(*slot).is_some_and(|backend| backend.draining);
        order.extend(self.order.iter().copied().filter(is_draining));
        self.order = order;
        if !self.has_checks {
            for backend in self.slots.iter_mut().flatten() {
                if backend.mark_healthy() && !backend.draining {
                    backend.logged_state = backend.state();
                }
            }
        }
        self.refresh_tiers();
        PoolChanges { joined, left }
    }

    /// Returns the slot of each wanted backend that exists already. Prefers backends with the same
    /// target, then takes any with the same address.
    fn match_slots(&self, wanted: &[(SocketAddr, &BackendConfig)]) -> Vec<Option<u16>> {
        let mut is_taken = vec![false; self.slots.len()];
        let mut matches = vec![None; wanted.len()];
        for same_target in [true, false] {
            for (matching_slot, (address, config)) in
                matches.iter_mut().zip(wanted).filter(|(slot, _)| slot.is_none())
            {
                let is_match = |backend: &PoolBackend| {
                    backend.address == *address
                        && (!same_target || backend.target == config.target && !backend.draining)
                };
                let slot = (0..self.slots.len())
                    .find(|&i| !is_taken[i] && self.slots[i].as_ref().is_some_and(is_match));
                if let Some(slot) = slot {
                    is_taken[slot] = true;
                    *matching_slot = Some(slot as u16);
                }
            }
        }
        matches
    }

    /// Removes all backends whose slots aren't in `kept`, or drains them if they have connections.
    /// Returns those that weren't draining before, with their number of open connections.
    fn drain_others(&mut self, kept: &[Option<u16>]) -> Vec<(SocketAddr, u64)> {
        let mut left = Vec::new();
        for slot in self.order.clone() {
            let Some(backend) = self.get_mut(slot).filter(|_| !kept.contains(&Some(slot))) else {
                continue;
            };
            if !std::mem::replace(&mut backend.draining, true) {
                left.push((backend.address, backend.open_connections));
            }
            if backend.open_connections == 0 {
                self.remove_backend(slot);
            }
        }
        left
    }

    /// Returns a slot without a backend, or `None` if all numbers are in use.
    fn find_free_slot(&mut self) -> Option<u16> {
        let free = self.slots.iter().position(Option::is_none).unwrap_or(self.slots.len());
        let slot = u16::try_from(free).ok().filter(|&slot| slot != NO_BACKEND_SLOT)?;
        if free == self.slots.len() {
            self.slots.push(None);
        }
        Some(slot)
    }
}

/// Returns each address of each configured backend.
///
/// A backend that is listed twice counts twice. An address that a host name has twice counts once.
fn list_backend_addresses<'a>(
    balancer: &'a BalancerConfig,
    hosts: &ResolvedHosts,
) -> Vec<(SocketAddr, &'a BackendConfig)> {
    let mut addresses = Vec::new();
    for backend in &balancer.backends {
        match &backend.target {
            BackendTarget::Address(address) => addresses.push((*address, backend)),
            BackendTarget::Name { host, port } => {
                let mut ips: Vec<IpAddr> =
                    hosts.get(host).into_iter().flatten().flatten().copied().collect();
                ips.sort_unstable(); // DNS servers rotate the order
                ips.dedup();
                addresses.extend(ips.into_iter().map(|ip| (SocketAddr::new(ip, *port), backend)));
            }
        }
    }
    addresses
}
