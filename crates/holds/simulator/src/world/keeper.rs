//! The VIPs on each machine, and the checks of everything that a candidate decides.
//!
//! A keeper does the worst that it may. A VIP counts as answering from `Acquire` on, and a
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
    vips: BTreeMap<IpAddr, Slot>,
    /// The VIPs answer until then.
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
    pub vip: IpAddr,
    pub previous: Option<Departure>,
}

#[derive(Clone, Debug)]
pub struct Released {
    pub node: usize,
    pub vip: IpAddr,
    pub release: Release,
}

impl Kernel {
    fn answers(&self, vip: IpAddr, now: Time) -> bool {
        self.fence > now && self.vips.contains_key(&vip)
    }
}

impl World {
    /// Returns the machine on which the VIP answers.
    pub fn holder(&self, vip: IpAddr) -> Option<usize> {
        self.machines.iter().position(|machine| machine.kernel.answers(vip, self.now))
    }

    /// The keeper removes all VIPs unasked, as if a renewal had reached it too late.
    pub fn expire(&mut self, node: usize) {
        let vips = &self.machines[node].kernel.vips;
        let acquisitions: Vec<_> = vips.iter().map(|(vip, slot)| (*vip, slot.serial)).collect();
        for (vip, serial) in acquisitions {
            self.finish_removal(node, vip, serial);
        }
    }

    /// A process that wakes up after its deadline may hear from the keeper first.
    pub(super) fn thaw(&mut self, node: usize) {
        if self.machines[node].kernel.fence <= self.now && self.random.percent(50) {
            self.expire(node);
        }
    }

    pub(super) fn clear_kernel(&mut self, node: usize) {
        for vip in self.vips_on(node) {
            self.remove_vip(node, vip);
        }
    }

    pub(super) fn order_keeper(&mut self, node: usize, event: HoldEvent) {
        if !matches!(event, HoldEvent::Deadline(_)) {
            self.trace(|| format!("c{node} >>> {event:?}"));
        }
        match event {
            HoldEvent::Deadline(deadline) => self.set_fence(node, deadline),
            HoldEvent::Acquire(vip, previous) => self.acquire(node, vip, previous),
            HoldEvent::Release(vip, release) => self.release(node, vip, release),
        }
    }

    pub(super) fn finish_adding(&mut self, node: usize, vip: IpAddr, serial: u64) {
        let slot = self.machines[node].kernel.vips.get_mut(&vip);
        let Some(slot) = slot.filter(|slot| slot.serial == serial && !slot.is_released) else {
            return;
        };
        if self.random.percent(self.refusals) {
            return self.finish_removal(node, vip, serial);
        }

        slot.is_added = true;
        self.tell_candidate(node, CandidateInput::Hold(HoldInput::Added(vip)));
    }

    pub(super) fn finish_removal(&mut self, node: usize, vip: IpAddr, serial: u64) {
        if self.machines[node].kernel.vips.get(&vip).is_some_and(|slot| slot.serial == serial) {
            self.remove_vip(node, vip);
            self.last_removed = self.now;
            self.tell_candidate(node, CandidateInput::Hold(HoldInput::Removed(vip)));
        }
    }

    fn vips_on(&self, node: usize) -> Vec<IpAddr> {
        self.machines[node].kernel.vips.keys().copied().collect()
    }

    fn remove_vip(&mut self, node: usize, vip: IpAddr) {
        let machine = &mut self.machines[node];
        let Some(slot) = machine.kernel.vips.remove(&vip) else { return };
        if slot.is_added {
            let node = machine.node;
            let fence = machine.kernel.fence;
            self.note_departure(vip, node, self.now.min(fence));
        }
    }

    fn set_fence(&mut self, node: usize, Deadline { until, is_fenced }: Deadline) {
        let machine = &mut self.machines[node];
        let was_closed = machine.kernel.fence <= self.now;
        machine.kernel.fence = machine.real_time(until + timing(0, is_fenced).removal_time);
        machine.kernel.is_fenced = is_fenced;

        if was_closed {
            for vip in self.vips_on(node) {
                self.check_alone(node, vip);
            }
        }
    }

    fn acquire(&mut self, node: usize, vip: IpAddr, previous: Option<Departure>) {
        self.tally.acquired += 1;
        self.sequence += 1;
        let serial = self.sequence;
        let slot = Slot { serial, is_added: false, is_released: false };
        let old_slot = self.machines[node].kernel.vips.insert(vip, slot);

        if old_slot.is_some() {
            self.fail(format!("{node} acquires {vip} twice"));
        } else if self.machines[node].kernel.is_fenced != self.machines[node].timing.is_fenced {
            self.fail(format!("outdated deadline: {node} acquires {vip}"));
        }
        self.check_alone(node, vip);
        if let Some(departure) = &previous {
            self.check_departure(node, vip, departure);
        }

        self.acquired.push(Acquired { at: self.now, node, vip, previous });
        let delay = self.random.below(self.probe);
        self.schedule_own(delay, node, OwnEvent::Added(vip, serial));
    }

    fn release(&mut self, node: usize, vip: IpAddr, release: Release) {
        let Some(slot) = self.machines[node].kernel.vips.get_mut(&vip) else {
            return self.fail(format!("{node} releases {vip}, which it doesn't have"));
        };
        slot.is_released = true;

        let removed = OwnEvent::Removed(vip, slot.serial);
        let stop = if release.reason == Reason::NoQuorum { 0 } else { self.slow_stop };
        let delay = self.random.below(self.removal) + self.random.below(stop);
        self.schedule_own(delay, node, removed);
        self.released.push(Released { node, vip, release });
    }

    fn check_alone(&mut self, node: usize, vip: IpAddr) {
        if self.machines.iter().filter(|machine| machine.kernel.answers(vip, self.now)).count() > 1
        {
            self.fail(format!("split brain: {node} and another one have {vip}"));
        }
    }

    /// A voter that was frozen can't know how long a message has waited. If that says that a node
    /// holds a VIP, the voter may believe that the hold has lasted until now.
    pub(super) fn allow_for_delayed_bids(&mut self, input: &VoterInput, due: Time) {
        if self.now <= due + LONGEST_DELAY {
            return;
        }

        let (from, bids) = match input {
            VoterInput::Message(from, Hello { bids, .. }) => (from, bids.clone()),
            VoterInput::Message(from, Bid { vip, bid: Some(bid) }) => (from, vec![(*vip, *bid)]),
            _ => return,
        };
        for (vip, _) in bids.iter().filter(|(_, bid)| bid.stance == Stance::Holding) {
            self.note_departure(*vip, number(from), self.now);
        }
    }

    fn note_departure(&mut self, vip: IpAddr, node: usize, at: Time) {
        let latest = self.departures.entry((vip, node)).or_default();
        *latest = at.max(*latest);
    }

    /// Returns until when a VIP has answered on a node, or `None` if it was never added there.
    fn last_answered(&self, node: usize, vip: IpAddr) -> Option<Time> {
        let mut latest = self.departures.get(&(vip, node)).copied();
        for machine in &self.machines {
            let is_still_added = machine.kernel.vips.get(&vip).is_some_and(|slot| slot.is_added);
            if machine.node == node && is_still_added {
                latest = latest.max(Some(machine.kernel.fence));
            }
        }
        latest
    }

    /// Checks that the node in a departure has had the VIP, and not much longer ago than claimed.
    fn check_departure(&mut self, node: usize, vip: IpAddr, departure: &Departure) {
        let left_at = self.last_answered(number(&departure.node), vip);

        // A clock may be 10 % slow.
        let error = self.longest_lease + 2 * LONGEST_DELAY;
        let limit = (micros(departure.ago) + error) * 10 / 9;
        let ago = left_at.map(|at| self.now.saturating_sub(at));
        if ago.is_none_or(|ago| ago > limit) {
            let seconds = ago.map(|ago| ago / SECOND);
            self.fail(format!(
                "wrong departure: {node} gets {vip} with {departure:?}, {seconds:?} s"
            ));
        }
    }
}
