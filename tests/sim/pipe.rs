//! The connection between daemon and keeper: a socket of limited size, and shared memory with the
//! deadline. What the daemon concludes when the keeper is silent is the product's own code
//! ([`KeeperView`]).

use super::env::EffectSender;
use super::hub::Effect;
use super::setup::vip_of;
use kube_vip_holds::Deadline;
use kube_vip_keeper::shared_deadlines::SharedDeadlines;
use kube_vip_keeper::{FromKeeper, HoldSource, KeeperOrder, ToKeeper};
use kube_vip_keeper_client::KeeperClient;
use kube_vip_keeper_client::keeper_view::KeeperView;
use kube_vip_sys::runtime::{self, Notify, now};
use smol::future::FutureExt;
use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::io;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;

/// Number of reports that fit into the socket.
const SOCKET_CAPACITY: usize = 250;
/// Why a daemon ends after its keeper.
pub const KEEPER_ENDED: &str = "the keeper process has ended";

/// The daemon's end of the connection.
pub struct KeeperConnection {
    effect_sender: EffectSender,
    view: RefCell<KeeperView>,
    reports: RefCell<VecDeque<FromKeeper>>,
    /// Reports about holds that the kernel has ended without the keeper.
    kernel_removals: RefCell<VecDeque<FromKeeper>>,
    closed: Cell<bool>,
    wake: Notify,
    /// The addresses present in this host's kernel.
    present: Rc<RefCell<Vec<bool>>>,
}

impl KeeperConnection {
    pub fn new(
        effect_sender: EffectSender,
        words: Arc<SharedDeadlines>,
        present: Rc<RefCell<Vec<bool>>>,
    ) -> Rc<Self> {
        let (reports, kernel_removals, closed, wake) = Default::default();
        let view = RefCell::new(KeeperView::new(words));
        Rc::new(Self { effect_sender, view, reports, kernel_removals, closed, wake, present })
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

    /// Reports from the keeper come first, because it may have been the daemon that was frozen.
    fn take_report(&self) -> Option<FromKeeper> {
        let (mut view, mut removals) = (self.view.borrow_mut(), self.kernel_removals.borrow_mut());
        if let Some(report) = removals.pop_front() {
            return Some(report);
        }
        while let Some(message) = self.reports.borrow_mut().pop_front() {
            match message {
                FromKeeper::Vip(address, report) if !view.handle_report(address, report, now()) => {
                }
                _ => return Some(message),
            }
        }
        if self.closed.get() && !view.has_keeper_ended() {
            view.on_keeper_ended();
        }
        if view.next_check().is_some_and(|due| due <= now()) {
            let ended = view.take_kernel_removals(now(), |vip| self.present.borrow()[vip_of(vip)]);
            removals.extend(ended.into_iter().map(|(at, report)| FromKeeper::Vip(at, report)));
        }
        removals.pop_front()
    }

    async fn next_report(&self) -> io::Result<FromKeeper> {
        loop {
            if let Some(report) = self.take_report() {
                return Ok(report);
            }
            let due = self.view.borrow().next_check();
            match due {
                None if self.closed.get() => return Err(io::Error::other(KEEPER_ENDED)),
                None => self.wake.wait().await,
                Some(due) => runtime::sleep_until(due).or(self.wake.wait()).await,
            }
        }
    }
}

impl KeeperClient for KeeperConnection {
    fn send(&self, message: ToKeeper) -> io::Result<()> {
        let mut view = self.view.borrow_mut();
        match message {
            ToKeeper::Vip(address, KeeperOrder::Hold { hold, source }) => {
                view.order_hold(address, hold, source, now());
            }
            ToKeeper::Vip(address, KeeperOrder::Release { .. } | KeeperOrder::Expire { .. })
                if !view.order_release(address, now()) =>
            {
                return Ok(());
            }
            _ => {}
        }
        self.wake.notify();
        self.effect_sender.effect(Effect::Order(message));
        if self.closed.get() { Err(io::ErrorKind::BrokenPipe.into()) } else { Ok(()) }
    }

    fn set_deadline(&self, source: HoldSource, deadline: Deadline) {
        if self.view.borrow_mut().set_deadline(source, deadline, now()) {
            self.wake.notify();
        }
        self.effect_sender.effect(Effect::Deadline(deadline.until));
    }

    fn receive(&self) -> Pin<Box<dyn Future<Output = io::Result<FromKeeper>> + '_>> {
        Box::pin(self.next_report())
    }
}
