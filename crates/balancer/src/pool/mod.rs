//! Chooses the backend for each connection. Pure: has no clock, no sockets and no randomness.
//!
//! ```text
//!   configuration, host names ─▶ merge.rs ─▶ BackendPool ◀─ on_health_result ◀─ health checks
//!                                             │       ▲
//!                  pick_backend: counts one ◀─┘       └─ on_connected, on_connect_failed,
//!                  more connection                       on_connection_closed
//! ```
//!
//! The forwarder calls [`BackendPool::pick_backend`] until a connect succeeds or no backend is
//! left.
//!
//! Each backend has a slot number, which is all that a connection remembers. A backend that is
//! removed from the configuration keeps its slot until its last connection has ended.
//!
//! Backends marked as `backup` are in a second tier. They get connections only while no other
//! backend can take any. With UDP or `closeWhenDown`, only one tier has clients at a time: see
//! [`BackendPool::choose_tier`].

mod backend;
mod merge;
mod policy;
#[cfg(test)]
mod tests;

use backend::CheckState;
pub(crate) use backend::PoolBackend;
use kube_vip_status::BackendState;
pub(crate) use merge::{PoolChanges, ResolvedHosts};
pub(crate) use policy::hash_client;

use kube_vip_config::{BackendTarget, BalancePolicy};
use kube_vip_sys::clock::Instant;
use policy::{BackendCandidate, pick_candidate};
use std::net::{IpAddr, SocketAddr};

/// A slot number that no backend has.
pub(crate) const NO_BACKEND_SLOT: u16 = u16::MAX;

/// The connection that needs a backend.
#[derive(Debug)]
pub(crate) struct PickRequest<'a> {
    pub now: Instant,
    pub client: IpAddr,
    /// Backends that this connection has tried. The chosen one is added.
    pub tried: &'a mut TriedBackends,
}

/// The slots that one connection has tried, as one bit each.
///
/// Slots from 64 on share these bits. So with more than 64 backends, a connection fails after at
/// most 64 tries.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct TriedBackends(u64);

impl TriedBackends {
    pub(crate) const fn contains(self, slot: usize) -> bool {
        self.0 & (1 << (slot % 64)) != 0
    }

    pub(crate) const fn insert(&mut self, slot: usize) {
        self.0 |= 1 << (slot % 64);
    }

    pub(crate) const fn is_empty(self) -> bool {
        self.0 == 0
    }
}

/// A new state of a backend, for the log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct BackendChange {
    pub address: SocketAddr,
    /// The host name in the configuration, if there is one. Several names may have this address.
    pub host: Option<String>,
    pub state: BackendState,
    /// Why the backend is down.
    pub reason: Option<String>,
    /// Number of backends in the pool that are up now.
    pub up_count: usize,
}

/// Backends that can get connections, either the normal ones or the backups.
#[derive(Debug, Default)]
struct PoolTier {
    /// Slots in the order of the configuration.
    ring: Vec<u16>,
    /// Index in `ring` where the next choice begins.
    next: usize,
    has_equal_weights: bool,
}

/// The backends of one balancer.
#[derive(Debug, Default)]
pub(crate) struct BackendPool {
    slots: Vec<Option<PoolBackend>>,
    /// Slots in the order of the configuration, followed by draining backends.
    order: Vec<u16>,
    /// Normal backends, and backups.
    tiers: [PoolTier; 2],
    balance: BalancePolicy,
    has_checks: bool,
    is_udp: bool,
    /// The only tier that may have clients. `None` if both may.
    serving_tier: Option<usize>,
    /// Reused by each choice, to save allocations.
    candidates: Vec<BackendCandidate>,
    /// The state of a backend may have changed. Whoever passes that on resets it.
    pub has_changed: bool,
}

impl BackendPool {
    /// Returns the slot of the backend to connect to next, and counts the connection.
    ///
    /// Backends whose latest connect failed come last. With health checks they still come before
    /// the backups, so that one lost connect doesn't move everybody to a backup.
    pub(crate) fn pick_backend(&mut self, request: &mut PickRequest<'_>) -> Option<u16> {
        let attempts = match self.has_checks {
            true => [(0, false), (0, true), (1, false), (1, true)],
            false => [(0, false), (1, false), (0, true), (1, true)],
        };
        // A client that is tried again must not go to a backup because the others are only busy.
        let is_merely_full =
            |backend: &PoolBackend| backend.is_full() && !backend.is_backing_off(request.now);
        let mut normal = self.tiers[0].ring.iter().filter_map(|&slot| self.get(slot));
        let spares_backups = !self.tiers[1].ring.is_empty() && normal.any(is_merely_full);

        let serving_tier = self.serving_tier.or(spares_backups.then_some(0));
        let slot = attempts
            .into_iter()
            .filter(|(tier, _)| serving_tier.is_none_or(|serving| serving == *tier))
            .find_map(|(tier, backing_off)| self.pick_from_tier(tier, backing_off, request))?;
        request.tried.insert(usize::from(slot));
        let backoff_end = self.backoff_end(request.now);
        self.get_mut(slot)?.on_connect_started(backoff_end);
        Some(slot)
    }

    fn backoff_end(&self, now: Instant) -> Instant {
        now + if self.is_udp { backend::UDP_BACKOFF } else { backend::CONNECT_BACKOFF }
    }

    /// Decides whether the normal backends or the backups serve, if only one tier may. Returns true
    /// if that has changed. The caller must then end the clients of all that [stand by].
    ///
    /// Clients leave working backups only for a backend that has passed a check. With TCP, only
    /// checks count against a backend, so that one lost connect doesn't reset everybody.
    ///
    /// [stand by]: Self::is_standing_by
    pub(crate) fn choose_tier(&mut self, now: Instant) -> bool {
        let Some(old) = self.serving_tier.filter(|_| !self.awaits_checks()) else { return false };
        let has = |tier: usize, condition: &dyn Fn(&PoolBackend) -> bool| {
            self.tiers[tier].ring.iter().filter_map(|&slot| self.get(slot)).any(condition)
        };
        let works = |tier| has(tier, &|backend| !self.is_udp || !backend.is_backing_off(now));
        let is_back = has(0, &|backend| self.has_checks && !backend.is_down());
        let new = match (works(0), works(1)) {
            (true, true) if old == 1 && !is_back => has(1, &|b| b.open_connections > 0).into(),
            (true, _) => 0,
            (false, true) => 1,
            // Backends whose connects have failed are the last resort.
            (false, false) if !has(old, &|_| true) && has(1 - old, &|_| true) => 1 - old,
            (false, false) => old,
        };
        self.serving_tier = Some(new);
        new != old
    }

    /// Returns true if the backend may have no clients, because the other tier serves.
    pub(crate) fn is_standing_by(&self, backend: &PoolBackend) -> bool {
        self.serving_tier.is_some_and(|tier| tier != usize::from(backend.backup))
    }

    /// Returns true if new clients should wait: no normal backend works yet, and one hasn't been
    /// checked.
    pub(crate) fn awaits_checks(&self) -> bool {
        self.tiers[0].ring.is_empty() && self.backends().any(|it| it.checks == CheckState::Pending)
    }

    /// Returns true if a backend may get connections, according to its checks.
    pub(crate) fn has_usable_backend(&self) -> bool {
        self.tiers.iter().any(|tier| !tier.ring.is_empty())
    }

    /// Returns true if a new connection should wait, because all backends that could take it have
    /// reached their `maxConnections`. A backup can't take it while a normal backend works.
    pub(crate) fn is_full(&self, now: Instant) -> bool {
        let mut usable = self
            .tiers
            .iter()
            .flat_map(|tier| &tier.ring)
            .filter_map(|&slot| self.get(slot))
            .filter(|backend| !backend.is_backing_off(now) && !self.is_standing_by(backend));
        let Some(first) = usable.next() else { return false };

        let mut rest_of_tier = usable.take_while(|backend| backend.backup == first.backup);
        first.is_full() && rest_of_tier.all(PoolBackend::is_full)
    }

    /// Chooses among those backends of a tier that are backing off, or among those that aren't.
    fn pick_from_tier(
        &mut self,
        tier: usize,
        backing_off: bool,
        request: &mut PickRequest<'_>,
    ) -> Option<u16> {
        let Self { slots, tiers, balance, candidates, .. } = self;
        let PoolTier { ring, next, has_equal_weights } = &mut tiers[tier];
        let (len, start, tried, now) = (ring.len(), *next, *request.tried, request.now);
        let is_candidate = |backend: &&PoolBackend, slot: usize| {
            !tried.contains(slot)
                && backend.is_backing_off(now) == backing_off
                && !backend.is_full()
        };
        let candidate = |offset: usize| {
            let ring_index =
                if start + offset < len { start + offset } else { start + offset - len };
            let slot = usize::from(ring[ring_index]);
            let backend = slots[slot].as_ref().filter(|backend| is_candidate(backend, slot))?;
            Some(BackendCandidate { ring_index, slot, weight: backend.weight.into() })
        };
        let picked = if *has_equal_weights && *balance == BalancePolicy::RoundRobin {
            (0..len).find_map(candidate) // the usual case: the first candidate is the right one
        } else {
            candidates.clear();
            candidates.extend((0..len).filter_map(candidate));
            pick_candidate(*balance, slots, candidates, request.client)
        };
        let picked = picked?;
        if tried.is_empty() {
            *next = if picked.ring_index + 1 < len { picked.ring_index + 1 } else { 0 };
        }
        Some(picked.slot as u16)
    }

    /// Must be called when the connect to the backend in `slot` has succeeded.
    pub(crate) fn on_connected(&mut self, slot: u16) -> Option<BackendChange> {
        let backend = self.get_mut(slot)?;
        backend.connect_successes += 1;
        if backend.backoff_until.take().is_some() && backend.checks != CheckState::Failing {
            backend.down_reason = None;
            backend.refused_until = backend.failed_until;
            self.has_changed = true;
        }
        self.take_state_change(slot)
    }

    /// Must be called instead of [`BackendPool::on_connection_closed`] when a connect has failed.
    ///
    /// Returns changes only from time to time if connects alternately fail and succeed.
    pub(crate) fn on_connect_failed(
        &mut self,
        slot: u16,
        now: Instant,
        reason: impl FnOnce() -> String,
    ) -> Option<BackendChange> {
        let backoff_end = self.backoff_end(now);
        let backend = self.get_mut(slot)?;
        let is_first_failure = backend.on_connect_failed(backoff_end);
        if is_first_failure && backend.checks != CheckState::Failing {
            backend.down_reason = Some(reason());
        }
        let should_log =
            !backend.draining && backend.state() == BackendState::Down && backend.can_log_down(now);
        self.has_changed |= is_first_failure;
        self.on_connection_closed(slot);
        if should_log { self.take_state_change(slot) } else { None }
    }

    /// Returns until when a backend that works again is known to have refused clients. `None` if checks tell.
    pub(crate) fn refused_until(&self) -> Option<Instant> {
        if self.has_checks {
            return None;
        }
        self.backends().filter_map(|backend| backend.refused_until).max()
    }

    /// Without checks, only clients show that a backend works again. So this is for a load balancer that
    /// has had none for a while.
    pub(crate) fn forget_failed_connects(&mut self) {
        if self.has_checks {
            return;
        }
        for backend in self.slots.iter_mut().flatten() {
            backend.clear_failure();
        }
        self.has_changed = true;
    }

    /// Must be called when a connection has ended, or when its connect was cancelled.
    pub(crate) fn on_connection_closed(&mut self, slot: u16) {
        let Some(backend) = self.get_mut(slot) else { return };
        backend.open_connections -= 1;
        if backend.draining && backend.open_connections == 0 {
            self.remove_backend(slot);
        }
    }

    /// Records the result of a health check.
    ///
    /// It applies to all backends with this address and target. Another host name with the same
    /// address has its own checks.
    pub(crate) fn on_health_result(
        &mut self,
        (address, target): (SocketAddr, &BackendTarget),
        is_up: bool,
        reason: &str,
        now: Instant,
    ) -> Vec<BackendChange> {
        let mut updated = Vec::new();
        for (slot, backend) in self.slots.iter_mut().enumerate() {
            let Some(backend) = backend else { continue };
            let is_checked = backend.address == address && backend.target == *target;
            if !is_checked || backend.draining || is_up && backend.state() == BackendState::Up {
                continue;
            }
            if !is_up {
                backend.checks = CheckState::Failing;
                backend.down_reason = Some(reason.to_string());
            } else if !backend.mark_healthy() {
                backend.on_check_passed(now);
            }
            updated.push(slot as u16);
            self.has_changed = true;
        }
        self.refresh_tiers();
        updated.into_iter().filter_map(|slot| self.take_state_change(slot)).collect()
    }

    /// Returns the state of the backend in `slot` if it differs from the last one that was logged.
    fn take_state_change(&mut self, slot: u16) -> Option<BackendChange> {
        let backend = self.get_mut(slot)?;
        let state = backend.state();
        if backend.draining || state == backend.logged_state {
            return None;
        }
        backend.logged_state = state;
        let backend = self.get(slot)?;
        Some(BackendChange {
            address: backend.address,
            host: backend.target.host().map(str::to_owned),
            state,
            reason: backend.down_reason.clone().filter(|_| state == BackendState::Down),
            up_count: self.backends().filter(|other| other.state() == BackendState::Up).count(),
        })
    }

    pub(crate) fn get(&self, slot: u16) -> Option<&PoolBackend> {
        self.slots.get(usize::from(slot))?.as_ref()
    }

    /// Returns the slots of the backends that fulfil a condition.
    pub(crate) fn find_slots(&self, condition: impl Fn(&PoolBackend) -> bool) -> Vec<u16> {
        let is_match = |slot: &u16| self.get(*slot).is_some_and(&condition);
        self.order.iter().copied().filter(is_match).collect()
    }

    fn get_mut(&mut self, slot: u16) -> Option<&mut PoolBackend> {
        self.slots.get_mut(usize::from(slot))?.as_mut()
    }

    /// Returns all backends in the order of the configuration, followed by draining ones.
    pub(crate) fn backends(&self) -> impl Iterator<Item = &PoolBackend> {
        self.order.iter().filter_map(|&slot| self.get(slot))
    }

    fn remove_backend(&mut self, slot: u16) {
        self.slots[usize::from(slot)] = None;
        self.order.retain(|&s| s != slot);
    }

    /// Assigns the backends that can get connections to their tiers. Must be called after every
    /// change of a backend except a connect.
    fn refresh_tiers(&mut self) {
        for (i, tier) in self.tiers.iter_mut().enumerate() {
            let belongs_here = |slot: &u16| {
                let backend = self.slots[usize::from(*slot)].as_ref();
                backend.is_some_and(|b| b.can_take_connections() && usize::from(b.backup) == i)
            };
            tier.ring.clear();
            tier.ring.extend(self.order.iter().filter(|slot| belongs_here(slot)));
            if tier.next >= tier.ring.len() {
                tier.next = 0;
            }
            let weight = |slot: &u16| self.slots[usize::from(*slot)].as_ref().map(|b| b.weight);
            tier.has_equal_weights = tier.ring.windows(2).all(|w| weight(&w[0]) == weight(&w[1]));
        }
    }
}
