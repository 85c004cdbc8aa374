//! The parts of a node's kernel that matter for addresses: the addresses with their lifetimes, the
//! interface, the nf_tables fence, and the lock (RTNL) that serializes changes of addresses. Delays
//! are based on measurements.

use super::clock::{Clock, MS, Time, US};
use super::hub::{Hub, SimEvent};
use kube_vip_keeper::route_messages::AddressChange;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

/// Indexes of the interfaces that have the addresses. The nodes talk to each other over another one.
pub const LANS: [u32; 2] = [3, 4];

/// Returns the position of the address's interface in [`LANS`].
pub fn interface_of(vip: usize) -> usize {
    vip.min(1)
}

/// A keeper's request to the kernel. Addresses are given by their position in the configuration.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum KernelRequest {
    /// The last part is the lifetime of the address, on this machine's clock.
    Change(usize, AddressChange, Time),
    /// Lists all addresses.
    Dump,
    /// Removes leftover addresses when a keeper starts.
    Sweep,
    /// Replaces the addresses to guard, and starts the common deadline if there is a time. Times are
    /// true ones.
    Fence(Vec<(usize, GuardTime)>, Option<Time>),
    /// Only renews the common deadline.
    RenewFence(Time),
}

/// How long a guarded address may be used.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum GuardTime {
    /// Until the common deadline.
    Common,
    /// In true time. Not at all if it is 0.
    Own(Time),
}

/// The kernel's reply.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum KernelReply {
    /// 0 or an errno.
    Errno(i32),
    /// 0 or an errno, for the fence. `again` is true if somebody had deleted its table.
    Fenced { errno: i32, again: bool },
    /// False if the common deadline had passed, or if its frame got lost.
    Renewed(bool),
    /// Which addresses are present.
    Dump(Vec<bool>),
    /// Leftover addresses have been removed.
    Swept,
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
}

/// An address.
#[derive(Clone, Copy, Debug, Default)]
struct Vip {
    present: bool,
    /// Number of the newest lifetime. When an older one ends, nothing happens.
    lifetime: u64,
    /// The fence blocks this address unless it is held.
    guarded: bool,
    held: bool,
}

/// One boot of a node's kernel.
pub struct Kernel {
    hub: Rc<Hub>,
    node: usize,
    boot: u64,
    clock: Clock,
    /// nf_tables is available.
    pub has_fence: bool,
    /// Somebody deleted the fence's table, and the keeper hasn't created it again yet.
    pub fence_deleted: bool,
    /// When the keeper first learned that the table can't be created again.
    pub told: Option<Time>,
    vips: Vec<Vip>,
    /// For each address, the number of its newest element in the fence. The last one is the common
    /// deadline.
    elements: Vec<u64>,
    /// The common deadline has not passed.
    alive: bool,
    /// No renewal of the common deadline gets lost, and no other program delays transactions.
    pub is_reliable: bool,
    /// The interfaces exist, e.g. the USB adapter is plugged in.
    pub has_interface: bool,
    /// The first address has an interface of its own, like the outside address of a router.
    pub links_up: [bool; 2],
    rtnl_free: Time,
    operations: BTreeMap<u64, Operation>,
    next: u64,
    /// Shared with the daemon, which can check for addresses itself.
    pub present: Rc<RefCell<Vec<bool>>>,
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
            fence_deleted: false,
            told: None,
            vips: vec![Vip::default(); vips],
            elements: vec![0; vips + 1],
            alive: false,
            is_reliable: true,
            has_interface: true,
            links_up: [true; 2],
            rtnl_free: 0,
            operations: BTreeMap::new(),
            next: 0,
            present: Rc::new(RefCell::new(vec![false; vips])),
        }
    }

    /// For each interface, returns true if it exists, and true if it is up.
    pub fn links(&self) -> [(bool, bool); 2] {
        self.links_up.map(|up| (self.has_interface, self.has_interface && up))
    }

    /// Returns true if the interface with this index is up.
    pub fn is_up(&self, lan: u32) -> bool {
        LANS.iter().zip(self.links()).any(|(known, (_, up))| *known == lan && up)
    }

    /// Removes the interfaces with their addresses.
    pub fn remove_interface(&mut self) {
        self.has_interface = false;
        (0..self.vips.len()).for_each(|vip| self.set(vip, false));
    }

    /// Returns true if the kernel answers requests for the address.
    pub fn answers(&self, vip: usize) -> bool {
        let Vip { present, guarded, held, .. } = self.vips[vip];
        present && self.links_up[interface_of(vip)] && (!guarded || held && self.alive)
    }

    pub fn is_guarded(&self, vip: usize) -> bool {
        self.vips[vip].guarded
    }

    /// Simulates a driver that holds the lock for this long.
    pub fn stall(&mut self, time: Time) {
        self.rtnl_free = self.rtnl_free.max(self.hub.now() + time);
    }

    /// Returns until when changes of addresses are blocked.
    pub fn stalled_until(&self) -> Time {
        self.rtnl_free
    }

    /// Starts an operation for this run of the keeper.
    pub fn ask(&mut self, ask: KernelRequest, keeper: u64) {
        let mut rng = self.hub.rng();
        let long = rng.chance(0.02);
        let takes = if long { rng.within(MS, 6 * MS) } else { rng.spread(15 * US, 400 * US) };
        drop(rng);
        let at = match ask {
            KernelRequest::RenewFence(_) => self.hub.now() + self.hub.rng().spread(5 * US, 50 * US),
            // Another program may be loading thousands of rules.
            KernelRequest::Fence(..) if !self.is_reliable && self.hub.rng().chance(0.02) => {
                self.hub.now() + self.hub.rng().within(10 * MS, 500 * MS)
            }
            KernelRequest::Fence(..) => self.hub.now() + takes,
            _ => {
                self.rtnl_free = self.rtnl_free.max(self.hub.now()) + takes;
                self.rtnl_free
            }
        };
        let op = self.next;
        self.next += 1;
        self.operations.insert(op, Operation { ask, keeper });
        self.hub.at(at, SimEvent::Kernel { node: self.node, boot: self.boot, op });
    }

    /// Completes an operation.
    pub fn done(&mut self, op: u64) -> Option<(Operation, KernelReply, Option<Event>)> {
        let operation = self.operations.remove(&op)?;
        let (reply, event) = match &operation.ask {
            KernelRequest::Change(..) if !self.has_interface => {
                (KernelReply::Errno(libc::ENODEV), None)
            }
            KernelRequest::Change(vip, AddressChange::Add, _) if self.vips[*vip].present => {
                (KernelReply::Errno(libc::EEXIST), None)
            }
            KernelRequest::Change(vip, AddressChange::Add | AddressChange::Renew, lifetime) => {
                let event = (!self.vips[*vip].present).then_some(Event::Added(*vip));
                self.put(*vip, *lifetime);
                (KernelReply::Errno(0), event)
            }
            KernelRequest::Change(vip, AddressChange::Remove, _) if !self.vips[*vip].present => {
                (KernelReply::Errno(libc::EADDRNOTAVAIL), None)
            }
            KernelRequest::Change(vip, AddressChange::Remove, _) => {
                self.set(*vip, false);
                (KernelReply::Errno(0), Some(Event::Gone(*vip)))
            }
            KernelRequest::Dump => (KernelReply::Dump(self.present.borrow().clone()), None),
            KernelRequest::Sweep => {
                (0..self.vips.len()).for_each(|vip| self.set(vip, false));
                self.delete_fence();
                (self.fence_deleted, self.told) = (false, None);
                (KernelReply::Swept, None)
            }
            KernelRequest::RenewFence(time) => {
                let lost = !self.is_reliable && self.hub.rng().chance(0.01);
                let is_renewed = self.alive && !self.fence_deleted && !lost;
                if is_renewed {
                    self.start_element(self.vips.len(), *time);
                }
                (KernelReply::Renewed(is_renewed), None)
            }
            KernelRequest::Fence(..) if !self.has_fence => {
                self.told.get_or_insert(self.hub.now());
                (KernelReply::Fenced { errno: libc::EOPNOTSUPP, again: false }, None)
            }
            KernelRequest::Fence(_, None) if self.fence_deleted => {
                (KernelReply::Fenced { errno: libc::ENOENT, again: false }, None)
            }
            KernelRequest::Fence(guards, common) => {
                self.fence(&guards.clone());
                if let Some(time) = common {
                    self.start_element(self.vips.len(), *time);
                    self.alive = true;
                }
                self.told = None;
                (
                    KernelReply::Fenced {
                        errno: 0,
                        again: std::mem::take(&mut self.fence_deleted),
                    },
                    None,
                )
            }
        };
        Some((operation, reply, event))
    }

    /// Adds the address. A lifetime never ends early, and up to 1.5 s late.
    fn put(&mut self, vip: usize, lifetime: Time) {
        self.set(vip, true);
        let mut rng = self.hub.rng();
        let late = if rng.chance(0.2) { rng.within(0, 1500 * MS) } else { rng.within(0, 60 * MS) };
        drop(rng);
        let at = self.hub.now() + self.clock.span(lifetime) + late;
        self.hub.at(
            at,
            SimEvent::Lifetime {
                node: self.node,
                boot: self.boot,
                vip,
                turn: self.vips[vip].lifetime,
            },
        );
    }

    fn set(&mut self, vip: usize, present: bool) {
        self.vips[vip].present = present;
        self.vips[vip].lifetime += 1;
        self.present.borrow_mut()[vip] = present;
    }

    /// In one transaction, sets which addresses are guarded and updates the deadlines of some.
    fn fence(&mut self, guards: &[(usize, GuardTime)]) {
        for vip in 0..self.vips.len() {
            let guard = guards.iter().find(|(guarded, _)| *guarded == vip).map(|(_, time)| *time);
            let v = &mut self.vips[vip];
            v.guarded = guard.is_some();
            v.held = guard.is_some_and(|time| time != GuardTime::Own(0));
            self.elements[vip] += 1; // the old one is gone
            if let Some(GuardTime::Own(time)) = guard.filter(|_| self.vips[vip].held) {
                self.start_element(vip, time);
            }
        }
    }

    fn start_element(&mut self, vip: usize, time: Time) {
        self.elements[vip] += 1;
        let (turn, late) = (self.elements[vip], self.hub.rng().within(0, 5 * MS));
        let ends = SimEvent::Element { node: self.node, boot: self.boot, vip, turn };
        self.hub.after(time + late, ends);
    }

    /// Deletes the table, so that no address is guarded.
    pub fn delete_fence(&mut self) {
        for vip in &mut self.vips {
            (vip.guarded, vip.held) = (false, false);
        }
        (self.fence_deleted, self.alive) = (true, false);
    }

    /// Ends a lifetime, which needs the same lock. Returns true if that removed the address.
    pub fn lifetime_ends(&mut self, vip: usize, turn: u64) -> bool {
        if turn != self.vips[vip].lifetime || !self.vips[vip].present {
            return false;
        }
        if self.rtnl_free > self.hub.now() {
            self.hub.at(
                self.rtnl_free,
                SimEvent::Lifetime { node: self.node, boot: self.boot, vip, turn },
            );
            return false;
        }
        self.set(vip, false);
        true
    }

    pub fn element_ends(&mut self, vip: usize, turn: u64) {
        if turn != self.elements[vip] {
            return;
        }
        match self.vips.get_mut(vip) {
            Some(vip) => vip.held = false,
            None => self.alive = false,
        }
    }

    /// Removes the address, as another program on this machine might. Returns false if it wasn't
    /// there.
    pub fn remove_address(&mut self, vip: usize) -> bool {
        let was = self.vips[vip].present;
        self.set(vip, false);
        was
    }
}
