//! The addresses on each machine, and the checks of everything that a candidate decides.
//!
//! A keeper does the worst that it may. An address counts as answering from `Acquire` on, and a
//! later deadline even opens a closed fence.

use super::{MS, OwnEvent, SECOND, Time, World, micros, number, timing};
use kube_vip_holds::CandidateMessage::{Bid, Hello};
use kube_vip_holds::{
    CandidateInput, Deadline, Departure, HoldEvent, HoldInput, Reason, Release, Stance, VoterInput,
};
use std::collections::BTreeMap;
use std::net::IpAddr;

/// A message waits no longer in a stalled or slow connection.
const LONGEST_DELAY: Time = 1500 * MS;

#[derive(Default)]
pub(super) struct Kernel {
    addresses: BTreeMap<IpAddr, Slot>,
    /// The addresses answer until then.
    pub fence: Time,
    /// The deadline relies on the kernel fence.
    is_fenced: bool,
}

struct Slot {
    /// Tells this acquisition from others.
    serial: u64,
    is_added: bool,
    is_released: bool,
}

#[derive(Clone, Debug)]
pub struct Acquired {
    pub at: Time,
    pub node: usize,
    pub address: IpAddr,
    pub previous: Option<Departure>,
}

#[derive(Clone, Debug)]
pub struct Released {
    pub node: usize,
    pub address: IpAddr,
    pub release: Release,
}

impl Kernel {
    fn answers(&self, address: IpAddr, now: Time) -> bool {
        self.fence > now && self.addresses.contains_key(&address)
    }
}

impl World {
    /// Returns the machine on which the address answers.
    pub fn holder(&self, address: IpAddr) -> Option<usize> {
        self.machines.iter().position(|it| it.kernel.answers(address, self.now))
    }

    /// The keeper removes all VIPs unasked, as if a renewal had reached it too late.
    pub fn expire(&mut self, node: usize) {
        let addresses = &self.machines[node].kernel.addresses;
        for (address, serial) in Vec::from_iter(addresses.iter().map(|(at, it)| (*at, it.serial))) {
            self.finish_removal(node, address, serial);
        }
    }

    /// A process that wakes up after its deadline may hear from the keeper first.
    pub(super) fn thaw(&mut self, node: usize) {
        if self.machines[node].kernel.fence <= self.now && self.random.percent(50) {
            self.expire(node);
        }
    }

    pub(super) fn clear_kernel(&mut self, node: usize) {
        for address in self.addresses_on(node) {
            self.remove_address(node, address);
        }
    }

    pub(super) fn order_keeper(&mut self, node: usize, event: HoldEvent) {
        if !matches!(event, HoldEvent::Deadline(_)) {
            self.trace(|| format!("c{node} >>> {event:?}"));
        }
        match event {
            HoldEvent::Deadline(deadline) => self.set_fence(node, deadline),
            HoldEvent::Acquire(address, previous) => self.acquire(node, address, previous),
            HoldEvent::Release(address, release) => self.release(node, address, release),
        }
    }

    pub(super) fn finish_adding(&mut self, node: usize, address: IpAddr, serial: u64) {
        let slot = self.machines[node].kernel.addresses.get_mut(&address);
        let Some(slot) = slot.filter(|it| it.serial == serial && !it.is_released) else { return };
        if self.random.percent(self.refusals) {
            return self.finish_removal(node, address, serial);
        }
        slot.is_added = true;
        self.tell_candidate(node, CandidateInput::Hold(HoldInput::Added(address)));
    }

    pub(super) fn finish_removal(&mut self, node: usize, address: IpAddr, serial: u64) {
        if self.machines[node].kernel.addresses.get(&address).is_some_and(|it| it.serial == serial)
        {
            self.remove_address(node, address);
            self.last_removed = self.now;
            self.tell_candidate(node, CandidateInput::Hold(HoldInput::Removed(address)));
        }
    }

    fn addresses_on(&self, node: usize) -> Vec<IpAddr> {
        self.machines[node].kernel.addresses.keys().copied().collect()
    }

    fn remove_address(&mut self, node: usize, address: IpAddr) {
        let machine = &mut self.machines[node];
        if machine.kernel.addresses.remove(&address).is_some_and(|slot| slot.is_added) {
            let (node, fence) = (machine.node, machine.kernel.fence);
            self.note_departure(address, node, self.now.min(fence));
        }
    }

    fn set_fence(&mut self, node: usize, Deadline { until, is_fenced }: Deadline) {
        let machine = &mut self.machines[node];
        let was_closed = machine.kernel.fence <= self.now;
        machine.kernel.fence = machine.real_time(until + timing(0, is_fenced).removal_time);
        machine.kernel.is_fenced = is_fenced;
        if was_closed {
            self.addresses_on(node).into_iter().for_each(|address| self.check_alone(node, address));
        }
    }

    fn acquire(&mut self, node: usize, address: IpAddr, previous: Option<Departure>) {
        self.tally.acquired += 1;
        self.sequence += 1;
        let serial = self.sequence;
        let slot = Slot { serial, is_added: false, is_released: false };
        if self.machines[node].kernel.addresses.insert(address, slot).is_some() {
            self.fail(format!("{node} acquires {address} twice"));
        } else if self.machines[node].kernel.is_fenced != self.machines[node].timing.is_fenced {
            self.fail(format!("outdated deadline: {node} acquires {address}"));
        }
        self.check_alone(node, address);
        if let Some(departure) = &previous {
            self.check_departure(node, address, departure);
        }
        self.acquired.push(Acquired { at: self.now, node, address, previous });
        let delay = self.random.below(self.probe);
        self.schedule_own(delay, node, OwnEvent::Added(address, serial));
    }

    fn release(&mut self, node: usize, address: IpAddr, release: Release) {
        let Some(slot) = self.machines[node].kernel.addresses.get_mut(&address) else {
            return self.fail(format!("{node} releases {address}, which it doesn't have"));
        };
        slot.is_released = true;
        let removed = OwnEvent::Removed(address, slot.serial);
        let stop = if release.reason == Reason::NoQuorum { 0 } else { self.slow_stop };
        let delay = self.random.below(self.removal) + self.random.below(stop);
        self.schedule_own(delay, node, removed);
        self.released.push(Released { node, address, release });
    }

    fn check_alone(&mut self, node: usize, address: IpAddr) {
        if self.machines.iter().filter(|it| it.kernel.answers(address, self.now)).count() > 1 {
            self.fail(format!("split brain: {node} and another one have {address}"));
        }
    }

    /// A voter that was frozen can't know how long a message has waited. If that says that a node
    /// holds a VIP, the voter may believe that the hold has lasted until now.
    pub(super) fn allow_for_delayed_bids(&mut self, input: &VoterInput, due: Time) {
        let (from, bids) = match input {
            _ if self.now <= due + LONGEST_DELAY => return,
            VoterInput::Message(from, Hello { bids, .. }) => (from, bids.clone()),
            VoterInput::Message(from, Bid { vip: address, bid: Some(bid) }) => {
                (from, vec![(*address, *bid)])
            }
            _ => return,
        };
        for (address, _) in bids.iter().filter(|(_, bid)| bid.stance == Stance::Holding) {
            self.note_departure(*address, number(from), self.now);
        }
    }

    fn note_departure(&mut self, address: IpAddr, node: usize, at: Time) {
        let latest = self.departures.entry((address, node)).or_default();
        *latest = at.max(*latest);
    }

    /// The named node has had the VIP, and not much longer ago than it says.
    fn check_departure(&mut self, node: usize, address: IpAddr, departure: &Departure) {
        let named = number(&departure.node);
        let lingering = self.machines.iter().filter(|it| it.node == named).filter_map(|it| {
            it.kernel.addresses.get(&address)?.is_added.then_some(it.kernel.fence)
        });
        let left_at = lingering.chain(self.departures.get(&(address, named)).copied()).max();
        // A clock may be 10 % slow.
        let error = self.longest_lease + 2 * LONGEST_DELAY;
        let limit = (micros(departure.ago) + error) * 10 / 9;
        let ago = left_at.map(|at| self.now.saturating_sub(at));
        if ago.is_none_or(|ago| ago > limit) {
            let seconds = ago.map(|ago| ago / SECOND);
            self.fail(format!(
                "wrong departure: {node} gets {address} with {departure:?}, {seconds:?} s"
            ));
        }
    }
}
