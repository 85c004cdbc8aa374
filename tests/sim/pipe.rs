//! The connection between daemon and keeper: a socket of limited size, and shared memory with the
//! deadlines of current holds. What the daemon concludes when the keeper is silent is the product's
//! own code ([`KeeperView`]).

use super::env::EffectSender;
use super::hub::Effect;
use kube_vip_holds::{Hold, HoldId};
use kube_vip_keeper::keeper_view::{KeeperView, OrderDelivery};
use kube_vip_keeper::{FromKeeper, KeeperClient, KeeperOrder, ToKeeper};
use kube_vip_sys::clock::Instant;
use kube_vip_sys::runtime::{self, Notify};
use smol::future::FutureExt;
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::net::IpAddr;
use std::pin::Pin;
use std::rc::Rc;
use std::time::Duration;

/// Number of reports that fit into the socket.
const SOCKET_CAPACITY: usize = 250;
/// How often to check for an address that only its lifetime can remove.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The deadlines of current holds, written by the daemon and read by the keeper whenever it runs.
#[derive(Default)]
pub struct Renewals(RefCell<BTreeMap<IpAddr, Renewal>>);

#[derive(Clone, Copy, Debug, Default)]
struct Renewal {
    latest: Option<Hold>,
    /// The deadline that the keeper last read.
    known: Instant,
}

impl Renewals {
    fn write(&self, address: IpAddr, latest: Option<Hold>) -> Instant {
        let mut all = self.0.borrow_mut();
        let slot = all.entry(address).or_default();
        slot.latest = latest;
        slot.known
    }

    fn known(&self, address: IpAddr) -> Instant {
        self.0.borrow().get(&address).map_or(Instant::default(), |slot| slot.known)
    }

    /// Called by the keeper.
    pub fn look(&self, address: IpAddr, id: HoldId, take: impl FnOnce(Hold) -> Option<Instant>) {
        let mut all = self.0.borrow_mut();
        let slot = all.entry(address).or_default();
        if let Some(known) = slot.latest.filter(|latest| latest.id == id).and_then(take) {
            slot.known = known;
        }
    }
}

/// The daemon's end of the connection.
pub struct KeeperConnection {
    effect_sender: EffectSender,
    addresses: Vec<IpAddr>,
    pub renewals: Rc<Renewals>,
    lines: RefCell<BTreeMap<IpAddr, KeeperView>>,
    reports: RefCell<VecDeque<FromKeeper>>,
    closed: Cell<bool>,
    /// The daemon has noticed that it is closed.
    ended: Cell<bool>,
    wake: Notify,
    /// The addresses present in this host's kernel.
    present: Rc<RefCell<Vec<bool>>>,
}

impl KeeperConnection {
    pub fn new(
        effect_sender: EffectSender,
        addresses: Vec<IpAddr>,
        present: Rc<RefCell<Vec<bool>>>,
    ) -> Rc<Self> {
        let (renewals, lines, reports) = Default::default();
        let (closed, ended, wake) = Default::default();
        Rc::new(Self {
            effect_sender,
            addresses,
            renewals,
            lines,
            reports,
            closed,
            ended,
            wake,
            present,
        })
    }

    /// Adds a report from the keeper. Returns false if the socket is full.
    pub fn put(&self, report: FromKeeper) -> bool {
        let room = self.has_room();
        if room {
            self.reports.borrow_mut().push_back(report);
            self.wake.notify();
        }
        room
    }

    pub fn has_room(&self) -> bool {
        self.reports.borrow().len() < SOCKET_CAPACITY
    }

    /// Called when the keeper has exited.
    pub fn close(&self) {
        self.closed.set(true);
        self.wake.notify();
    }

    fn line<T>(&self, address: IpAddr, act: impl FnOnce(&mut KeeperView) -> T) -> T {
        act(self.lines.borrow_mut().entry(address).or_insert_with(|| KeeperView::new(address)))
    }

    /// Withdraws renewals that the keeper hasn't read, so that it never will.
    fn give_up(&self, address: IpAddr) {
        let known = self.renewals.write(address, None);
        self.line(address, |line| line.give_up(known));
        self.wake.notify();
    }

    /// Returns a report for an address that the kernel removed without the keeper.
    fn overtaken(&self, now: Instant) -> Option<FromKeeper> {
        let is_there = |address| {
            self.addresses
                .iter()
                .zip(&*self.present.borrow())
                .any(|(a, there)| *a == address && *there)
        };
        self.lines.borrow_mut().iter_mut().find_map(|(address, line)| {
            let report = line.take_kernel_removal(now, || is_there(*address))?;
            Some(FromKeeper::Address(*address, report))
        })
    }

    async fn next_report(&self) -> io::Result<FromKeeper> {
        let mut soonest = Instant::default();
        loop {
            // Reports from the keeper come first, because it may have been the daemon that was
            // frozen.
            let next = self.reports.borrow_mut().pop_front();
            if let Some(report) = next {
                if let FromKeeper::Address(address, report) = &report {
                    self.line(*address, |line| line.handle_report(report));
                }
                return Ok(report);
            }
            if self.closed.get() && !self.ended.replace(true) {
                let known: Vec<IpAddr> = self.lines.borrow().keys().copied().collect();
                known.into_iter().for_each(|address| self.give_up(address));
            }
            let (now, due) = (
                runtime::now(),
                self.lines.borrow().values().filter_map(KeeperView::removal_due).min(),
            );
            match due.map(|due| due.max(soonest)) {
                None if self.ended.get() => return Err(io::ErrorKind::UnexpectedEof.into()),
                None => self.wake.wait().await,
                Some(due) if now < due => runtime::sleep_until(due).or(self.wake.wait()).await,
                Some(_) => match self.overtaken(now) {
                    Some(report) => return Ok(report),
                    None => soonest = now + POLL_INTERVAL,
                },
            }
        }
    }
}

impl KeeperClient for KeeperConnection {
    fn send(&self, order: ToKeeper) -> io::Result<()> {
        let now = runtime::now();
        let mut renewal = false;
        match order {
            ToKeeper::Address(address, KeeperOrder::Hold(hold)) => {
                let known = self.renewals.known(address);
                // Few addresses: the keeper never needs long for the others.
                let step = self
                    .line(address, |line| line.order_hold(hold, known, Instant::default(), now));
                match step {
                    OrderDelivery::Message | OrderDelivery::Renewal => {
                        self.renewals.write(address, Some(hold));
                    }
                    OrderDelivery::GiveUp => self.give_up(address),
                    OrderDelivery::Nothing => {}
                }
                if matches!(step, OrderDelivery::GiveUp | OrderDelivery::Nothing) {
                    return Ok(());
                }
                renewal = step == OrderDelivery::Renewal;
            }
            ToKeeper::Address(address, KeeperOrder::Release { hold }) => {
                let known = self.renewals.write(address, None);
                self.line(address, |line| line.release_hold(hold, known, now));
                self.wake.notify();
            }
            _ => {}
        }
        self.effect_sender.effect(Effect::Order { order, renewal });
        if self.closed.get() { Err(io::ErrorKind::BrokenPipe.into()) } else { Ok(()) }
    }

    fn receive(&self) -> Pin<Box<dyn Future<Output = io::Result<FromKeeper>> + '_>> {
        Box::pin(self.next_report())
    }
}
