//! The connection between daemon and keeper: a socket pair for orders and reports, and shared
//! memory for renewals of running holds.

use super::host_addresses;
use super::keeper_view::{KeeperView, OrderDelivery};
use super::messages::{FromKeeper, KeeperOrder, ToKeeper, receive_message, send_message};
use super::shared_deadlines::{MAX_KEEPER_ADDRESSES, SharedDeadlines};
use kube_vip_sys::reactor::{self, AsyncFd};
use kube_vip_sys::runtime::Notify;
use kube_vip_sys::clock::{self, Instant};
use kube_vip_sys::ipc;
use smol::future::or;
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::future::{pending, poll_fn};
use std::io;
use std::mem::discriminant;
use std::net::IpAddr;
use std::os::fd::OwnedFd;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll};
use std::time::Duration;

/// One end of the connection.
#[derive(Debug)]
pub struct KeeperLinkEnd {
    pub(super) fd: OwnedFd,
    pub(super) deadlines: Rc<SharedDeadlines>,
    /// For the keeper's thread for addresses that all nodes serve.
    pub(super) spread_socket: OwnedFd,
}

/// Creates the connection. Returns the keeper's end and the daemon's. After the fork, each process
/// must drop the other's end.
pub fn create_link() -> io::Result<(KeeperLinkEnd, KeeperLinkEnd)> {
    let (keeper, daemon) = ipc::socket_pair()?;
    let (thread, to_thread) = ipc::socket_pair()?;
    let deadlines = Rc::new(SharedDeadlines::new()?);
    Ok((
        KeeperLinkEnd { fd: keeper, deadlines: deadlines.clone(), spread_socket: thread },
        KeeperLinkEnd { fd: daemon, deadlines, spread_socket: to_thread },
    ))
}

/// The keeper as the daemon sees it: a process behind a socket, or a model of one in a simulator.
///
/// Every ordered hold ends with a [`super::KeeperReport::Removed`]. If the keeper is frozen or
/// dead, the client creates that report itself once the kernel has blocked the address
/// ([`super::RemovalReason::KeeperUnresponsive`]). So the daemon needs no timeouts of its own.
pub trait KeeperClient {
    /// Sends an order. Never waits.
    ///
    /// # Errors
    /// If the keeper has ended. [`KeeperClient::receive`] then reports the end of each hold.
    fn send(&self, message: ToKeeper) -> io::Result<()>;

    /// Receives the next report.
    ///
    /// # Errors
    /// If the keeper has ended and the end of every hold was reported.
    fn receive(&self) -> Pin<Box<dyn Future<Output = io::Result<FromKeeper>> + '_>>;
}

/// How often to check whether the kernel has removed an address at the end of its lifetime.
const REMOVAL_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// A keeper that releases many addresses reports one after the other. It only counts as frozen after
/// this time without a report.
const MIN_REPORT_GAP: Duration = Duration::from_millis(50);

/// The daemon's end of the connection.
pub struct KeeperLink {
    fd: AsyncFd<OwnedFd>,
    deadlines: Rc<SharedDeadlines>,
    /// For [`super::SpreadOrders`] and [`super::SpreadReport`].
    pub spread_socket: Option<OwnedFd>,
    /// Each address that was ordered to be held or released. Its index is also its slot in `deadlines`.
    views: RefCell<Vec<KeeperView>>,
    /// The index of each address in `views`.
    slots: RefCell<BTreeMap<IpAddr, usize>>,
    /// Messages that didn't fit into the socket, each with the slot of its address.
    unsent: RefCell<VecDeque<(ToKeeper, u16)>>,
    keeper_ended: Cell<bool>,
    /// When the last report arrived.
    last_report: Cell<Instant>,
    /// Wakes `receive` when a hold may end without the keeper, or when it has to wait for space in
    /// the socket.
    receiver_news: Notify,
}

impl KeeperLink {
    /// Uses the daemon's end of [`create_link`]. Call it in the daemon's process, after the fork.
    pub fn new(KeeperLinkEnd { fd, deadlines, spread_socket }: KeeperLinkEnd) -> io::Result<Self> {
        Ok(Self {
            fd: AsyncFd::new(fd)?,
            deadlines,
            spread_socket: Some(spread_socket),
            views: RefCell::default(),
            slots: RefCell::default(),
            unsent: RefCell::default(),
            keeper_ended: Cell::new(false),
            last_report: Cell::default(),
            receiver_news: Notify::default(),
        })
    }

    /// Stores an order. Returns true if it must also be sent as a message.
    fn record_order(&self, slot: usize, order: KeeperOrder) -> bool {
        let view = &mut self.views.borrow_mut()[slot];
        match order {
            KeeperOrder::Hold(hold) => {
                let last_read = self.deadlines.last_read_deadline(slot);
                let delivery =
                    view.order_hold(hold, last_read, self.last_report.get(), clock::now());
                match delivery {
                    OrderDelivery::Message | OrderDelivery::Renewal => {
                        self.deadlines.write_deadline(slot, hold)
                    }
                    OrderDelivery::GiveUp => self.give_up(slot, view),
                    OrderDelivery::Nothing => {}
                }
                delivery == OrderDelivery::Message
            }
            KeeperOrder::Release { hold } => {
                // This comes first, because the keeper must not find a renewal after the order.
                let last_read = self.deadlines.withdraw_deadline(slot, view.latest_deadline());
                view.release_hold(hold, last_read, clock::now());
                self.receiver_news.notify();
                true
            }
            KeeperOrder::Probe | KeeperOrder::CloseConnections => true,
        }
    }

    fn find_slot(&self, address: IpAddr) -> Option<usize> {
        self.slots.borrow().get(&address).copied()
    }

    /// Gives an address a free slot, or that of an idle address if all slots are used.
    fn add_slot(&self, address: IpAddr) -> usize {
        let mut slots = self.slots.borrow_mut();
        let mut views = self.views.borrow_mut();
        let is_full = views.len() >= MAX_KEEPER_ADDRESSES;
        let idle = is_full.then(|| views.iter().position(KeeperView::is_idle)).flatten();
        let slot = match idle {
            Some(slot) => {
                slots.remove(&views[slot].address);
                views[slot] = KeeperView::new(address);
                slot
            }
            None => {
                views.push(KeeperView::new(address));
                views.len() - 1
            }
        };
        slots.insert(address, slot);
        slot
    }

    /// Stops renewing a hold, because the keeper doesn't respond.
    fn give_up(&self, slot: usize, view: &mut KeeperView) {
        view.give_up(self.deadlines.withdraw_deadline(slot, view.latest_deadline()));
        self.receiver_news.notify();
    }

    /// Returns when a hold has ended without the keeper, if the keeper sends no report before.
    fn removal_due(&self) -> Option<Instant> {
        let due = self.views.borrow().iter().filter_map(KeeperView::removal_due).min()?;
        let is_frozen_at = self.last_report.get() + MIN_REPORT_GAP;
        Some(if self.keeper_ended.get() { due } else { due.max(is_frozen_at) })
    }

    /// Returns a report about an address that the kernel has blocked or removed without the keeper.
    fn next_kernel_removal(&self, now: Instant) -> Option<FromKeeper> {
        // If the addresses can't be read, it counts as present.
        let is_present = |address| host_addresses::is_address_present(address).unwrap_or(true);
        self.views.borrow_mut().iter_mut().find_map(|view| {
            let address = view.address;
            view.take_kernel_removal(now, || is_present(address))
                .map(|report| FromKeeper::Address(address, report))
        })
    }

    /// Receives the next report from the keeper. Returns `None` once when the keeper ends, and then
    /// waits forever.
    async fn receive_report(&self) -> Option<FromKeeper> {
        if self.keeper_ended.get() {
            pending::<()>().await;
        }
        let message = poll_fn(|cx| self.poll_report(cx)).await.ok().flatten();
        self.last_report.set(clock::now());
        match message {
            Some(FromKeeper::Address(address, report)) => {
                if let Some(slot) = self.find_slot(address) {
                    self.views.borrow_mut()[slot].handle_report(&report);
                }
            }
            Some(_) => {}
            None => {
                self.keeper_ended.set(true);
                for (slot, view) in self.views.borrow_mut().iter_mut().enumerate() {
                    self.give_up(slot, view);
                }
            }
        }
        message
    }

    /// Reads the next report. While there is none, sends unsent messages as soon as they fit.
    fn poll_report(&self, cx: &Context<'_>) -> Poll<io::Result<Option<FromKeeper>>> {
        let report = self.fd.poll_read_with(cx, receive_message);
        if report.is_pending()
            && !self.unsent.borrow().is_empty()
            && let Poll::Ready(Err(e)) = self.fd.poll_write_with(cx, |fd| self.flush_unsent(fd))
        {
            return Poll::Ready(Err(e));
        }
        report
    }

    fn flush_unsent(&self, fd: &OwnedFd) -> io::Result<()> {
        let mut unsent = self.unsent.borrow_mut();
        while let Some(first) = unsent.front() {
            send_message(fd, first)?;
            unsent.pop_front();
        }
        Ok(())
    }
}

impl KeeperClient for KeeperLink {
    /// Sends an order.
    ///
    /// If the socket is full because the keeper doesn't read, the order is sent by the next call of
    /// `send` or [`KeeperClient::receive`], unless a newer one replaces it. Renewals of a hold that
    /// the keeper has aren't sent: it reads them from shared memory.
    fn send(&self, message: ToKeeper) -> io::Result<()> {
        let mut slot = 0;
        if let ToKeeper::Address(address, order) = message
            && is_about_hold(order)
        {
            slot = self.find_slot(address).unwrap_or_else(|| self.add_slot(address));
            if !self.record_order(slot, order) {
                return Ok(());
            }
        }
        let mut unsent = self.unsent.borrow_mut();
        // Thousands of probes may come at once, but only one for each address.
        if !matches!(message, ToKeeper::Address(_, KeeperOrder::Probe)) {
            unsent.retain(|(older, _)| !is_replaced(older, &message));
        }
        unsent.push_back((message, slot as u16));
        drop(unsent);
        match self.flush_unsent(self.fd.get_ref()) {
            Err(e) if e.kind() == io::ErrorKind::WouldBlock => {
                self.receiver_news.notify();
                Ok(())
            }
            result => result,
        }
    }

    fn receive(&self) -> Pin<Box<dyn Future<Output = io::Result<FromKeeper>> + '_>> {
        Box::pin(async {
            let mut next_poll = Instant::default();
            loop {
                if self.keeper_ended.get() && self.removal_due().is_none() {
                    let text = "the keeper process has ended";
                    return Err(io::Error::new(io::ErrorKind::UnexpectedEof, text));
                }
                let timer = async {
                    match self.removal_due() {
                        Some(due) => reactor::sleep_until(due.max(next_poll)).await,
                        None => pending().await,
                    }
                };
                let wake_up = async {
                    or(timer, self.receiver_news.wait()).await;
                    None
                };
                // Reports come first: it may be this process that was frozen, not the keeper.
                match or(async { Some(self.receive_report().await) }, wake_up).await {
                    Some(Some(message)) => return Ok(message),
                    Some(None) => {} // the keeper has ended; its holds are due next
                    None => {
                        let now = clock::now();
                        if self.removal_due().is_some_and(|due| due <= now) {
                            if let Some(message) = self.next_kernel_removal(now) {
                                return Ok(message);
                            }
                            next_poll = now + REMOVAL_POLL_INTERVAL; // the address still exists
                        }
                    }
                }
            }
        })
    }
}

/// Returns true if the keeper doesn't need `older` any more once it has `newer`.
fn is_replaced(older: &ToKeeper, newer: &ToKeeper) -> bool {
    match (older, newer) {
        (ToKeeper::Address(a, older), ToKeeper::Address(b, newer)) => {
            a == b && (older == newer || is_about_hold(*older) && is_about_hold(*newer))
        }
        _ => discriminant(older) == discriminant(newer),
    }
}

/// Returns true for orders that come with the slot of their address.
pub(super) fn is_about_hold(order: KeeperOrder) -> bool {
    matches!(order, KeeperOrder::Hold(_) | KeeperOrder::Release { .. })
}

#[cfg(test)]
mod tests {
    use super::*;
    use kube_vip_holds::Hold;
    use kube_vip_holds::HoldId;
    use crate::messages::{KeeperReport, RefusalReason, RemovalReason};
    use kube_vip_sys::reactor::block_on;
    use std::net::Ipv4Addr;

    const ONE: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 0, 0, 1));
    const TWO: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 0, 0, 2));

    fn id(number: u64) -> HoldId {
        HoldId { node: 1, run: 1, number }
    }

    fn hold(address: IpAddr, number: u64, until: u64) -> ToKeeper {
        ToKeeper::Address(
            address,
            KeeperOrder::Hold(Hold {
                id: id(number),
                until: Instant::from_nanos(until),
                fenced: false,
            }),
        )
    }

    fn release(address: IpAddr) -> ToKeeper {
        ToKeeper::Address(address, KeeperOrder::Release { hold: id(9) })
    }

    fn connect() -> (KeeperLinkEnd, KeeperLink) {
        let (keeper, daemon) = create_link().expect("a socket pair");
        (keeper, KeeperLink::new(daemon).expect("a link"))
    }

    /// Reads all messages that the keeper has received.
    fn read_messages(keeper: &KeeperLinkEnd) -> Vec<ToKeeper> {
        std::iter::from_fn(|| receive_message(&keeper.fd).ok().flatten())
            .map(|(message, _): (_, u16)| message)
            .collect()
    }

    fn deliver_report(keeper: &KeeperLinkEnd, link: &KeeperLink, message: FromKeeper) {
        send_message(&keeper.fd, &message).expect("the socket has space");
        assert_eq!(block_on(link.receive()).expect("epoll").ok(), Some(message));
    }

    #[test]
    fn only_the_newest_orders_are_kept_while_the_keeper_does_not_read() {
        let (keeper, link) = connect();
        let mut sent = 0;
        while link.unsent.borrow().is_empty() {
            sent += 1;
            link.send(hold(ONE, sent, sent)).expect("a full socket is no error");
            assert!(sent < 1_000_000, "the socket never gets full");
        }
        for order in [
            release(TWO),
            ToKeeper::Reload,
            hold(ONE, sent + 1, 1),
            ToKeeper::Reload,
            hold(TWO, sent + 2, 2),
        ] {
            link.send(order).expect("a full socket is no error");
        }
        let newest = [hold(ONE, sent + 1, 1), ToKeeper::Reload, hold(TWO, sent + 2, 2)];
        assert!(link.unsent.borrow().iter().map(|(message, _)| *message).eq(newest));
        let read = read_messages(&keeper);
        assert_eq!(read.last(), Some(&hold(ONE, sent - 1, sent - 1)));
        send_message(&keeper.fd, &FromKeeper::Stopping).expect("the socket has space");
        let both = smol::future::zip(link.receive(), smol::future::yield_now());
        assert_eq!(block_on(both).expect("epoll").0.ok(), Some(FromKeeper::Stopping));
        link.send(release(ONE)).expect("the socket has space");
        assert_eq!(
            read_messages(&keeper),
            [ToKeeper::Reload, hold(TWO, sent + 2, 2), release(ONE)],
            "the older release of the second address was replaced"
        );
    }

    #[test]
    fn renewals_are_sent_only_until_the_keeper_has_the_address() {
        let (keeper, link) = connect();
        let renew =
            |address, until| link.send(hold(address, 3, until)).expect("the socket has space");
        let stored = |slot| {
            let mut stored = None;
            keeper.deadlines.read_latest(slot, id(3), |latest| {
                stored = Some((latest.id.number, latest.until.as_nanos()));
                None
            });
            stored
        };
        (1..4).for_each(|until| renew(ONE, until));
        assert_eq!(read_messages(&keeper).len(), 3, "the first one may have arrived too late");
        // The keeper is alive.
        keeper.deadlines.read_latest(0, id(3), |_| Some(clock::now() + Duration::from_secs(60)));
        deliver_report(
            &keeper,
            &link,
            FromKeeper::Address(ONE, KeeperReport::Held { hold: id(3), took: Duration::ZERO }),
        );
        (4..9).for_each(|until| renew(ONE, until));
        assert_eq!((read_messages(&keeper), stored(0)), (vec![], Some((3, 8))));
        renew(TWO, 10);
        assert_eq!(
            (read_messages(&keeper).len(), stored(0), stored(1)),
            (1, Some((3, 8)), Some((3, 10))),
            "another address"
        );
        link.send(hold(ONE, 4, 9)).expect("the socket has space");
        assert_eq!(read_messages(&keeper).len(), 1, "a new hold is a message");
        let gone = KeeperReport::Removed {
            hold: id(3),
            why: RemovalReason::Deadline,
            took: Duration::ZERO,
        };
        deliver_report(&keeper, &link, FromKeeper::Address(ONE, gone));
        renew(ONE, 12);
        assert_eq!(
            read_messages(&keeper).len(),
            1,
            "the keeper has to refuse a hold that has ended"
        );
        link.send(release(ONE)).expect("the socket has space");
        assert_eq!(
            (read_messages(&keeper).len(), stored(0)),
            (1, None),
            "the release is a message, and the deadline is withdrawn"
        );
        assert_eq!(stored(1), Some((3, 10)), "the other address is unchanged");
    }

    #[test]
    fn each_order_contains_the_slot_of_its_address() {
        let (keeper, link) = connect();
        let slot_of = |order| {
            link.send(order).expect("the socket has space");
            let sent: Option<(ToKeeper, u16)> = receive_message(&keeper.fd).expect("one");
            usize::from(sent.expect("it lives").1)
        };
        let address = |n: usize| IpAddr::from((n as u32).to_be_bytes());
        slot_of(ToKeeper::Address(TWO, KeeperOrder::Probe)); // needs no slot
        for n in 0..MAX_KEEPER_ADDRESSES {
            assert_eq!(slot_of(hold(address(n), 1, 1)), n);
        }
        let (why, took) = (RemovalReason::Deadline, Duration::ZERO);
        let removed = KeeperReport::Removed { hold: id(1), why, took };
        deliver_report(&keeper, &link, FromKeeper::Address(address(7), removed));
        assert_eq!(slot_of(hold(ONE, 2, 1)), 7, "reuses the slot of an address without a hold");
    }

    #[test]
    fn receiving_fails_if_the_keeper_ends_or_sends_garbage() {
        for garbage in [false, true] {
            let (keeper, link) = connect();
            let report = FromKeeper::Address(
                ONE,
                KeeperReport::Refused { hold: id(1), why: RefusalReason::AlreadyEnded },
            );
            send_message(&keeper.fd, &report).expect("the socket has space");
            let alive = garbage.then_some(keeper);
            alive.iter().for_each(|keeper| {
                send_message(&keeper.fd, &[0xee_u8; 20]).expect("the socket has space")
            });
            assert_eq!(block_on(link.receive()).expect("epoll").ok(), Some(report));
            assert_eq!(
                block_on(link.receive()).expect("epoll").map_err(|e| e.kind()),
                Err(io::ErrorKind::UnexpectedEof)
            );
            assert_eq!(link.send(release(ONE)).is_ok(), alive.is_some());
        }
    }
}
