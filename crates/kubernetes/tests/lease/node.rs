//! A machine: a clock that runs too fast or too slow, the rules under test, and a keeper.

use kube_vip_holds::{Fitness, HoldEvent, HoldInput, Instant, Offer};
use kube_vip_kubernetes::lease::{LeaseHolds, LeaseRequest, LeaseResponse, LeaseSettings};
use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

pub const VIP: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 0, 0, 100));
pub const LEASE: Duration = Duration::from_secs(5);
/// How long an address without a kernel fence stays on a dead machine after its hold has ended.
pub const UNFENCED_DELAY: Duration = Duration::from_secs(3);
const MS: u64 = 1_000_000;
/// Wall clock time. It never repeats, as in reality.
static WALL: AtomicU64 = AtomicU64::new(0);

/// An address that answers on a machine.
#[derive(Clone, Copy, Debug)]
pub struct PresentAddress {
    /// In true time.
    pub until: u64,
    /// It is being removed and disappears at this time.
    leaves: Option<u64>,
}

impl PresentAddress {
    fn ends(&self) -> u64 {
        self.leaves.map_or(self.until, |at| at.min(self.until))
    }
}

pub struct Node {
    pub name: String,
    pub rules: LeaseHolds,
    /// Speed of the clock in thousandths: 900 is 10 % too slow.
    rate: u64,
    offset: u64,
    pub fenced: bool,
    /// When all VIPs stop answering, in true time.
    deadline: u64,
    pub present: BTreeMap<IpAddr, PresentAddress>,
    /// The VIPs were left by a machine that died, so nothing renews them.
    pub left: bool,
    /// The daemon is frozen until then.
    pub frozen: u64,
    /// Number of the daemon's current run. Replies to an earlier run are lost.
    pub run: u64,
    pub has_read: bool,
    pub wake: u64,
}

impl Node {
    pub fn new(name: &str, run: u64, rate: u64, offset: u64, fenced: bool, now: u64) -> Self {
        let set = LeaseSettings {
            holder_identity: format!("{name}_{run}"),
            lease: LEASE,
            kernel_removal_delay: UNFENCED_DELAY,
            wall_clock: || Duration::from_micros(WALL.fetch_add(1, Relaxed)),
        };
        let started = local(now, rate, offset);
        let rules = LeaseHolds::new(set, started);
        let (present, left, frozen) = (BTreeMap::new(), false, 0);
        let mut node = Self {
            name: name.into(),
            rules,
            rate,
            offset,
            fenced,
            deadline: 0,
            present,
            left,
            frozen,
            run,
            has_read: false,
            wake: now,
        };
        node.offer(now, Fitness::Fit);
        node.rules.set_fenced(fenced);
        node
    }

    pub fn clock(&self) -> (u64, u64) {
        (self.rate, self.offset)
    }

    pub fn local(&self, world: u64) -> Instant {
        local(world, self.rate, self.offset)
    }

    fn world(&self, local: Instant) -> u64 {
        local.as_nanos().saturating_sub(self.offset).min(1 << 60) / self.rate * 1000
    }

    /// Does what is due. Returns requests for the API server, and VIPs that were added or
    /// renewed. A node probes for a VIP without a last holder.
    pub fn turn(&mut self, now: u64, is_probe_answered: bool) -> (Vec<LeaseRequest>, Vec<IpAddr>) {
        self.keep(now);
        if now < self.frozen {
            self.wake = self.frozen;
            return (Vec::new(), Vec::new());
        }
        let (mut gained, mut asks) = (Vec::new(), Vec::new());
        let mut next;
        loop {
            next = self.rules.tick(self.local(now));
            asks.extend(self.rules.take_requests());
            let out: Vec<_> = std::iter::from_fn(|| self.rules.poll_event()).collect();
            if out.is_empty() {
                break;
            }
            for event in out {
                match event {
                    HoldEvent::Acquire(address, None) if is_probe_answered => {
                        self.offer(now, Fitness::Unable);
                        self.rules.handle(HoldInput::Removed(address), self.local(now));
                    }
                    event => gained.extend(self.obey(now, event)),
                }
            }
        }
        let due = self.present.values().map(PresentAddress::ends).min();
        self.wake = due.unwrap_or(u64::MAX).min(self.world(next) + MS);
        (asks, gained)
    }

    fn obey(&mut self, now: u64, event: HoldEvent) -> Vec<IpAddr> {
        match event {
            HoldEvent::Deadline(deadline) => {
                self.deadline = self.world(deadline.until).max(now + MS / 1000);
                self.present.values_mut().for_each(|present| present.until = self.deadline);
                return self.present.keys().copied().collect();
            }
            HoldEvent::Acquire(address, _) => {
                self.present.insert(address, PresentAddress { until: self.deadline, leaves: None });
                self.rules.handle(HoldInput::Added(address), self.local(now));
                return vec![address];
            }
            HoldEvent::Release(address, _) => {
                let takes = if (now / MS).is_multiple_of(2) { 20 } else { 3 };
                if let Some(present) = self.present.get_mut(&address) {
                    present.leaves.get_or_insert(now + takes * MS);
                }
            }
        }
        Vec::new()
    }

    /// The keeper removes a VIP at its deadline, whatever the daemon does. The daemon is
    /// notified when it runs.
    fn keep(&mut self, now: u64) {
        if now < self.frozen {
            return;
        }
        let over: Vec<IpAddr> = self
            .present
            .iter()
            .filter(|(_, present)| now >= present.ends())
            .map(|(address, _)| *address)
            .collect();
        for address in over {
            self.present.remove(&address);
            self.rules.handle(HoldInput::Removed(address), self.local(now));
            self.left = false;
        }
    }

    /// Returns the VIPs that remain if this machine dies now. They answer for `outlives`
    /// longer than their holds.
    pub fn left_from(&self, now: u64, outlives: u64) -> BTreeMap<IpAddr, PresentAddress> {
        let all = self.present.iter().filter(|(_, present)| present.ends() > now);
        all.map(|(address, present)| {
            (*address, PresentAddress { until: present.ends() + outlives, leaves: None })
        })
        .collect()
    }

    /// Returns until when the address answers here, in true time.
    pub fn answers_until(&self, address: IpAddr) -> Option<u64> {
        self.present.get(&address).map(PresentAddress::ends)
    }

    pub fn offer(&mut self, now: u64, fitness: Fitness) {
        let offer = Offer { fitness, ..Offer::default() };
        self.rules.handle(HoldInput::Offer(VIP, Some(offer)), self.local(now));
    }

    pub fn step_aside(&mut self, now: u64) {
        self.rules.step_aside(self.local(now) + LEASE);
    }

    pub fn on_response(&mut self, now: u64, response: LeaseResponse) {
        self.rules.handle_response(self.local(now), response);
    }
}

fn local(world: u64, rate: u64, offset: u64) -> Instant {
    Instant::from_nanos(world / 1000 * rate + offset)
}
