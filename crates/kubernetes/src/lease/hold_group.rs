//! Holds that don't depend on promises: for a single node, or for the holder of a Kubernetes Lease.

use super::{Fitness, Hold, HoldAction, HoldId, ReleaseReason};
use kube_vip_sys::clock::Instant;
use std::collections::BTreeMap;
use std::net::IpAddr;

/// Addresses with a common deadline. Each has its own hold.
#[derive(Debug)]
pub struct HoldGroup {
    run: u64,
    last_hold_number: u64,
    addresses: BTreeMap<IpAddr, Box<GroupedAddress>>,
    actions: Vec<HoldAction>,
}

#[derive(Debug, Default)]
struct GroupedAddress {
    fitness: Fitness,
    hold: Option<Hold>,
    /// The keeper is removing the address. No new hold begins before it is gone.
    is_releasing: bool,
}

impl HoldGroup {
    /// Creates a group without holds. `run` is the random number of this daemon process.
    pub fn new(run: u64, addresses: impl IntoIterator<Item = IpAddr>) -> Self {
        let addresses = addresses.into_iter().map(|address| (address, Box::default())).collect();
        Self { run, last_hold_number: 0, addresses, actions: Vec::new() }
    }

    /// Replaces the addresses after the configuration has changed.
    pub fn set_addresses(&mut self, addresses: &[IpAddr]) {
        for (address, state) in &mut self.addresses {
            if !addresses.contains(address) {
                state.fitness = Fitness::Broken;
                self.actions.extend(state.start_release(*address, ReleaseReason::NotConfigured));
            }
        }
        self.addresses.retain(|address, state| addresses.contains(address) || state.hold.is_some());
        for address in addresses {
            self.addresses.entry(*address).or_default();
        }
    }

    /// Sets how well this node could serve the address. Below [`Fitness::Poor`] it is released.
    pub fn set_fitness(&mut self, address: IpAddr, fitness: Fitness) {
        let Some(state) = self.addresses.get_mut(&address) else { return };
        state.fitness = fitness;
        if fitness < Fitness::Poor {
            self.actions.extend(state.start_release(address, ReleaseReason::NodeUnfit));
        }
    }

    /// Returns how well this node could serve all addresses that it can have.
    ///
    /// The addresses move together, so the worst one counts.
    pub fn common_fitness(&self) -> Fitness {
        let all = || self.addresses.values().map(|state| state.fitness);
        let usable = all().filter(|fitness| *fitness >= Fitness::Poor);
        usable.min().or(all().max()).unwrap_or_default()
    }

    /// Ends a hold whose address the keeper has removed. Returns false if a newer hold has begun.
    pub fn on_address_removed(&mut self, address: IpAddr, hold: HoldId) -> bool {
        let Some(state) = self.addresses.get_mut(&address) else { return false };
        let is_current = state.hold.is_none_or(|current| current.id <= hold);
        if is_current {
            (state.hold, state.is_releasing) = (None, false);
        }
        is_current
    }

    /// Begins or extends the holds of all addresses that this node is fit for.
    pub fn extend_holds(&mut self, now: Instant, until: Instant, fenced: bool) {
        for (address, state) in &mut self.addresses {
            if state.fitness < Fitness::Poor
                || state.is_releasing
                || state.hold.is_some_and(|hold| hold.until == until)
            {
                continue;
            }
            // If this process was frozen until its hold expired, a new hold begins.
            let current = state.hold.filter(|hold| now < hold.until).map(|hold| hold.id);
            let id = current.unwrap_or_else(|| {
                self.last_hold_number += 1;
                HoldId { node: 0, run: self.run, number: self.last_hold_number }
            });
            let hold = Hold { id, until, fenced };
            state.hold = Some(hold);
            self.actions.push(HoldAction::Hold { address: *address, hold });
        }
    }

    pub fn release_all(&mut self, reason: &ReleaseReason) {
        for (address, state) in &mut self.addresses {
            self.actions.extend(state.start_release(*address, reason.clone()));
        }
    }

    /// Returns true if this node has the address, or is removing it.
    pub fn has_hold(&self, address: IpAddr) -> bool {
        self.addresses.get(&address).is_some_and(|state| state.hold.is_some())
    }

    /// Returns true if this node has none of the addresses, and none is being removed.
    pub fn has_no_holds(&self) -> bool {
        self.addresses.values().all(|state| state.hold.is_none())
    }

    pub fn take_actions(&mut self) -> Vec<HoldAction> {
        std::mem::take(&mut self.actions)
    }
}

impl GroupedAddress {
    fn start_release(&mut self, address: IpAddr, reason: ReleaseReason) -> Option<HoldAction> {
        let hold = self.hold.filter(|_| !self.is_releasing)?.id;
        self.is_releasing = true;
        Some(HoldAction::Release { address, hold, reason })
    }
}
