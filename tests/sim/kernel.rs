//! The parts of a node's kernel that matter for addresses: the addresses with their lifetimes, the
//! interface, the nf_tables fence, and the lock (RTNL) that serializes changes of addresses. Delays
//! are based on measurements.

use super::clock::{Clock, MS, Time, US};
use super::hub::{Hub, SimEvent};
use kube_vip_keeper::decisions::{FenceEntry, TimerEnd};
use kube_vip_keeper::kernel::route::AddressChange;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

/// How much later than requested a timer of the fence may end.
const MAX_TICK: Time = 4 * MS;

/// Returns which of two interfaces has the VIP. The nodes talk to each other over a third one.
pub fn interface_of(vip: usize) -> usize {
    vip.min(1)
}

/// A keeper's request to the kernel. Addresses are given by their position in the configuration, and
/// times are on this machine's clock.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum KernelRequest {
    /// The last part is the lifetime of the address.
    Change(usize, AddressChange, Time),
    /// Lists all addresses.
    Dump,
    /// Removes leftover addresses when a keeper starts.
    Sweep,
    /// Changes entries of the fence, and may start its timer.
    Fence { creates_tables: bool, entries: Vec<(usize, Option<FenceEntry>)>, timer: Option<Time> },
}

/// An operation in progress. It completes even if its process is stopped or killed meanwhile.
#[derive(Clone, Debug)]
pub struct Operation {
    pub ask: KernelRequest,
    /// Run of the keeper that waits for it.
    pub keeper: u64,
}

/// An event that the kernel sends to the keeper.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Event {
    Added(usize),
    Gone(usize),
    Link,
    TablesDeleted,
}

/// What the kernel knows about an address, besides whether it is present.
#[derive(Clone, Copy, Debug, Default)]
struct Vip {
    /// Number of the newest lifetime. When an older one ends, nothing happens.
    lifetime: u64,
    entry: Option<FenceEntry>,
}

/// One boot of a node's kernel.
pub struct Kernel {
    hub: Rc<Hub>,
    node: usize,
    boot: u64,
    clock: Clock,
    /// nf_tables is available.
    pub has_fence: bool,
    has_tables: bool,
    /// Somebody deleted the fence's tables, and the keeper hasn't created them again yet.
    pub fence_deleted: bool,
    /// When the keeper first learned that the tables can't be created again.
    pub told: Option<Time>,
    vips: Vec<Vip>,
    /// When the fence's timer ends. `None` if it doesn't run.
    timer: Option<Time>,
    /// When the last timer ends whose transaction was delayed by another program.
    pub late_timer_end: Time,
    /// No renewal of the timer gets lost, and no other program delays transactions.
    pub is_reliable: bool,
    /// The interfaces exist, e.g. the USB adapter is plugged in.
    pub has_interface: bool,
    /// The first address has an interface of its own, like the outside address of a router.
    links_up: [bool; 2],
    rtnl_free: Time,
    stalled_until: Time,
    operations: BTreeMap<u64, Operation>,
    next: u64,
    /// Shared with the daemon, which can check for addresses itself.
    pub present: Rc<RefCell<Vec<bool>>>,
    /// The addresses for which [`Self::answers`] may have changed since the last check.
    pub changed: Vec<usize>,
}

impl Kernel {
    pub fn new(
        hub: Rc<Hub>,
        node: usize,
        boot: u64,
        clock: Clock,
        has_fence: bool,
        vips: usize,
    ) -> Self {
        Self {
            hub,
            node,
            boot,
            clock,
            has_fence,
            has_tables: false,
            fence_deleted: false,
            told: None,
            vips: vec![Vip::default(); vips],
            timer: None,
            late_timer_end: 0,
            is_reliable: true,
            has_interface: true,
            links_up: [true; 2],
            rtnl_free: 0,
            stalled_until: 0,
            operations: BTreeMap::new(),
            next: 0,
            present: Rc::new(RefCell::new(vec![false; vips])),
            changed: Vec::new(),
        }
    }

    /// For each interface, returns true if it exists, and true if it is up.
    pub fn links(&self) -> [(bool, bool); 2] {
        self.links_up.map(|up| (self.has_interface, self.has_interface && up))
    }

    pub fn set_links(&mut self, links_up: [bool; 2]) {
        self.links_up = links_up;
        self.change_all();
    }

    /// Removes the interfaces with their VIPs.
    pub fn remove_interface(&mut self) {
        self.has_interface = false;
        self.remove_all();
    }

    pub fn remove_all(&mut self) {
        (0..self.vips.len()).for_each(|vip| self.set(vip, false));
    }

    pub fn is_present(&self, vip: usize) -> bool {
        self.present.borrow()[vip]
    }

    /// Returns true if the kernel answers requests for the VIP.
    pub fn answers(&self, vip: usize) -> bool {
        let is_held = self.vips[vip].entry.is_some_and(|entry| entry.source.is_some());
        let passes = !self.is_guarded(vip) || is_held && self.timer.is_some();
        self.is_present(vip) && self.links_up[interface_of(vip)] && passes
    }

    /// Clients that know the way don't need ARP, so an entry that only blocks that doesn't count.
    pub fn is_guarded(&self, vip: usize) -> bool {
        self.vips[vip].entry.is_some_and(|entry| !entry.only_arp)
    }

    /// Simulates a driver that holds the lock for this long.
    pub fn stall(&mut self, time: Time) {
        self.rtnl_free = self.rtnl_free.max(self.hub.now() + time);
        self.stalled_until = self.rtnl_free;
    }

    /// Returns until when a driver has blocked changes of addresses.
    pub fn stalled_until(&self) -> Time {
        self.stalled_until
    }

    /// Starts an operation for this run of the keeper.
    pub fn ask(&mut self, ask: KernelRequest, keeper: u64) {
        let (now, mut rng) = (self.hub.now(), self.hub.rng());
        let long = rng.chance(0.02);
        let takes = if long { rng.within(MS, 6 * MS) } else { rng.spread(15 * US, 400 * US) };
        let at = match ask {
            // Another program may be loading thousands of rules.
            KernelRequest::Fence { timer, .. } if !self.is_reliable && rng.chance(0.1) => {
                let at = now + rng.within(10 * MS, 500 * MS);
                self.late_timer_end =
                    timer.map_or(self.late_timer_end, |time| at + self.clock.span(time + MAX_TICK));
                at
            }
            KernelRequest::Fence { .. } => now + takes,
            _ => {
                self.rtnl_free = self.rtnl_free.max(now) + takes;
                self.rtnl_free
            }
        };
        let op = self.next;
        self.next += 1;
        self.operations.insert(op, Operation { ask, keeper });
        self.hub.at(at, SimEvent::Kernel { node: self.node, boot: self.boot, op });
    }

    /// Completes an operation. Returns it with 0 or an errno.
    pub fn done(&mut self, op: u64) -> Option<(Operation, i32, Option<Event>)> {
        let operation = self.operations.remove(&op)?;
        let (errno, event) = match &operation.ask {
            KernelRequest::Change(..) if !self.has_interface => (libc::ENODEV, None),
            KernelRequest::Change(vip, AddressChange::Add, _) if self.is_present(*vip) => {
                (libc::EEXIST, None)
            }
            KernelRequest::Change(vip, AddressChange::Add | AddressChange::Renew, lifetime) => {
                let event = (!self.is_present(*vip)).then_some(Event::Added(*vip));
                self.put(*vip, *lifetime);
                (0, event)
            }
            KernelRequest::Change(vip, AddressChange::Remove, _) => {
                if self.remove_address(*vip) {
                    (0, Some(Event::Gone(*vip)))
                } else {
                    (libc::EADDRNOTAVAIL, None)
                }
            }
            KernelRequest::Dump => (0, None),
            KernelRequest::Sweep => {
                self.remove_all();
                self.delete_tables();
                (self.fence_deleted, self.told) = (false, None);
                self.operations.clear(); // the last keeper has only ended after its transaction
                (0, None)
            }
            KernelRequest::Fence { .. } if !self.has_fence => {
                self.told.get_or_insert(self.hub.now());
                (libc::EOPNOTSUPP, None)
            }
            KernelRequest::Fence { creates_tables: false, .. } if !self.has_tables => {
                (libc::ENOENT, None)
            }
            KernelRequest::Fence { creates_tables, entries, timer } => {
                if *creates_tables {
                    self.delete_tables();
                }
                for (vip, entry) in entries {
                    self.vips[*vip].entry = *entry;
                    self.changed.push(*vip);
                }
                for time in timer.iter() {
                    _ = self.start_timer(*time)
                }
                (self.has_tables, self.fence_deleted, self.told) = (true, false, None);
                (0, None)
            }
        };
        Some((operation, errno, event))
    }

    /// Adds the address. A lifetime never ends early, and up to 1.5 s late.
    fn put(&mut self, vip: usize, lifetime: Time) {
        self.set(vip, true);
        let mut rng = self.hub.rng();
        let late = if rng.chance(0.2) { rng.within(0, 1500 * MS) } else { rng.within(0, 60 * MS) };
        let (node, boot, turn) = (self.node, self.boot, self.vips[vip].lifetime);
        let ends = SimEvent::Lifetime { node, boot, vip, turn };
        self.hub.after(self.clock.span(lifetime) + late, ends);
    }

    fn set(&mut self, vip: usize, present: bool) {
        self.vips[vip].lifetime += 1;
        self.present.borrow_mut()[vip] = present;
        self.changed.push(vip);
    }

    fn change_all(&mut self) {
        self.changed.extend(0..self.vips.len());
    }

    /// Renews the fence's timer without a transaction, and reads when it ends.
    pub fn renew_timer(&mut self, time: Time) -> Option<TimerEnd> {
        let old_end = self.timer?;
        let is_lost = !self.is_reliable && self.hub.rng().chance(0.01);
        let end = if is_lost { old_end } else { self.start_timer(time) };
        let end = self.clock.show(end);
        Some(TimerEnd { earliest: end, latest: end })
    }

    /// Returns its end, which waits for a tick of the kernel.
    fn start_timer(&mut self, time: Time) -> Time {
        let end = self.hub.now() + self.clock.span(time + self.hub.rng().within(0, MAX_TICK));
        if self.timer.replace(end).is_none() {
            self.change_all();
        }
        self.hub.at(end, SimEvent::FenceTimer { node: self.node });
        end
    }

    pub fn check_timer(&mut self) {
        if self.timer.take_if(|end| *end <= self.hub.now()).is_some() {
            self.change_all();
        }
    }

    /// Deletes the tables, so that no address is guarded. Returns false if there were none.
    pub fn delete_tables(&mut self) -> bool {
        self.vips.iter_mut().for_each(|vip| vip.entry = None);
        self.timer = None;
        self.change_all();
        std::mem::take(&mut self.has_tables)
    }

    /// Ends a lifetime, which needs the same lock. Returns true if that removed the address.
    pub fn lifetime_ends(&mut self, vip: usize, turn: u64) -> bool {
        if turn != self.vips[vip].lifetime {
            return false;
        }
        if self.stalled_until > self.hub.now() {
            let again = SimEvent::Lifetime { node: self.node, boot: self.boot, vip, turn };
            self.hub.at(self.stalled_until, again);
            return false;
        }
        self.remove_address(vip)
    }

    /// Returns false if the address wasn't there.
    pub fn remove_address(&mut self, vip: usize) -> bool {
        let was = self.is_present(vip);
        self.set(vip, false);
        was
    }
}
