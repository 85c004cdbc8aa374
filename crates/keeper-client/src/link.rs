//! The daemon's end of the connection to the keeper.

use crate::keeper_view::KeeperView;
use kube_vip_holds::Deadline;
use kube_vip_keeper::kernel::route::Route;
use kube_vip_keeper::messages::{receive_message, send_message};
use kube_vip_keeper::{
    FromKeeper, HoldSource, KeeperLinkEnd, KeeperOrder, MAX_KEEPER_VIPS, ToKeeper,
};
use kube_vip_sys::clock;
use kube_vip_sys::reactor::{self, AsyncFd};
use kube_vip_sys::runtime::Notify;
use nix::sys::eventfd::EventFd;
use smol::future::or;
use std::cell::{LazyCell, RefCell};
use std::collections::{BTreeSet, VecDeque};
use std::future::{pending, poll_fn};
use std::io;
use std::mem::discriminant;
use std::net::IpAddr;
use std::os::fd::OwnedFd;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

/// The keeper as the daemon sees it: a process behind a socket, or a model of one in a simulator.
///
/// Every ordered hold ends with exactly one [`kube_vip_keeper::KeeperReport::Removed`], for it or a
/// newer one. If the keeper is frozen or dead, the client creates that report itself once the kernel
/// has blocked the VIP
/// ([`kube_vip_keeper::RemovalReason::KeeperUnresponsive`]). So the daemon needs no timeouts of its own.
pub trait KeeperClient {
    /// Sends an order. Never waits.
    ///
    /// # Errors
    /// If the keeper has ended. [`KeeperClient::receive`] then reports the end of each hold.
    fn send(&self, message: ToKeeper) -> io::Result<()>;

    /// Sets the time until which all VIPs of a source may stay.
    ///
    /// Call it before the first [`KeeperOrder::Hold`], and whenever the deadline changes. It may be
    /// earlier than the last one if such an order follows.
    fn set_deadline(&self, source: HoldSource, deadline: Deadline);

    /// Receives the next report.
    ///
    /// # Errors
    /// If the keeper has ended and the end of every hold was reported.
    fn receive(&self) -> Pin<Box<dyn Future<Output = io::Result<FromKeeper>> + '_>>;
}

/// Probes and orders to close connections are dropped while this many messages are unsent. Each
/// VIP has at most one hold and one release among them.
const MAX_UNSENT_MESSAGES: usize = 4 * MAX_KEEPER_VIPS;

/// The daemon's end of the connection.
pub struct KeeperLink {
    fd: AsyncFd<OwnedFd>,
    /// For the tasks that talk to the keeper's worker.
    pub worker: Option<kube_vip_keeper::WorkerSockets>,
    view: RefCell<KeeperView>,
    new_deadline: Arc<EventFd>,
    /// Messages that didn't fit into the socket.
    unsent: RefCell<VecDeque<ToKeeper>>,
    /// Reports about holds that the kernel has ended without the keeper.
    kernel_removals: RefCell<VecDeque<FromKeeper>>,
    /// Wakes `receive` when a hold may end without the keeper, or when it has to wait for space in
    /// the socket.
    wake_receiver: Notify,
}

impl KeeperLink {
    /// Uses the daemon's end of [`kube_vip_keeper::create_link`]. Call it after the fork.
    pub fn new(end: KeeperLinkEnd) -> io::Result<Self> {
        let KeeperLinkEnd { fd, deadlines, new_deadline, worker } = end;
        Ok(Self {
            new_deadline,
            fd: AsyncFd::new(fd)?,
            worker: Some(worker),
            view: RefCell::new(KeeperView::new(deadlines)),
            unsent: RefCell::default(),
            kernel_removals: RefCell::default(),
            wake_receiver: Notify::default(),
        })
    }

    /// Records an order that begins or ends a hold. Returns false if the order should be dropped
    /// instead of being sent to the keeper.
    fn record_order(&self, vip: IpAddr, order: KeeperOrder) -> bool {
        let mut view = self.view.borrow_mut();
        match order {
            KeeperOrder::Hold { hold, source } => {
                view.order_hold(vip, hold, source, clock::now());
                true
            }
            KeeperOrder::Release { .. } | KeeperOrder::Expire { .. } => {
                // The result is false if the VIP has no hold left to release.
                view.order_release(vip, clock::now())
            }
            KeeperOrder::Probe | KeeperOrder::CloseConnections => {
                // No hold depends on these orders, so they are dropped if the queue is full.
                self.unsent.borrow().len() < MAX_UNSENT_MESSAGES
            }
        }
    }

    /// Receives the next report from the keeper. Returns `None` if the report is outdated, or if
    /// the keeper has just ended. All calls after the keeper's end wait forever.
    async fn receive_report(&self) -> Option<FromKeeper> {
        if self.view.borrow().has_keeper_ended() {
            pending::<()>().await;
        }

        // A closed socket, an invalid message and a read error all count as the keeper's end.
        let Ok(Some(message)) = poll_fn(|cx| self.poll_report(cx)).await else {
            self.view.borrow_mut().on_keeper_ended();
            return None;
        };

        if let FromKeeper::Vip(vip, report) = message {
            let is_news = self.view.borrow_mut().handle_report(vip, report, clock::now());
            if !is_news {
                return None;
            }
        }
        Some(message)
    }

    /// Sleeps until the next check of the holds is due, or forever if there are no holds. Then
    /// queues a report for each hold that the kernel has ended because the keeper didn't respond.
    async fn check_holds_when_due(&self) {
        let Some(due) = self.view.borrow().next_check() else { return pending().await };
        reactor::sleep_until(due).await;

        // The closure tells whether a VIP is still on this host. It is only called for holds
        // without a fence, so the host's addresses are listed lazily.
        let addresses = LazyCell::new(list_host_addresses);
        let removals =
            self.view.borrow_mut().take_kernel_removals(clock::now(), |vip| match &*addresses {
                Ok(addresses) => addresses.contains(&vip),
                // Without the list, it is safer to assume that the VIP is present.
                Err(_) => true,
            });

        let reports = removals.into_iter().map(|(vip, report)| FromKeeper::Vip(vip, report));
        self.kernel_removals.borrow_mut().extend(reports);
    }

    /// Reads the next report, and sends unsent messages as soon as they fit.
    fn poll_report(&self, cx: &Context<'_>) -> Poll<io::Result<Option<FromKeeper>>> {
        if !self.unsent.borrow().is_empty() {
            // Ignore write errors. If the keeper has ended, the read below detects the end, after
            // returning the keeper's remaining reports.
            let _ = self.fd.poll_write_with(cx, |fd| self.flush_unsent(fd));
        }
        self.fd.poll_read_with(cx, receive_message)
    }

    /// Sends the queued messages in order. After an error, the remaining ones stay queued.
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
    /// Queues a message, and sends as much of the queue as fits into the socket. The rest is sent
    /// by later calls of `send` or [`KeeperClient::receive`].
    fn send(&self, message: ToKeeper) -> io::Result<()> {
        if let ToKeeper::Vip(vip, order) = message {
            let must_send = self.record_order(vip, order);
            if !must_send {
                return Ok(());
            }
            // Wake `receive`, which watches whether the keeper answers the order in time.
            self.wake_receiver.notify();
        } else {
            // A message that isn't about a VIP replaces any unsent message of the same kind.
            self.unsent.borrow_mut().retain(|older| discriminant(older) != discriminant(&message));
        }

        self.unsent.borrow_mut().push_back(message);
        match self.flush_unsent(self.fd.get_ref()) {
            Err(e) if e.kind() == io::ErrorKind::WouldBlock => {
                // Wake `receive`, which sends the rest when the socket has space again.
                self.wake_receiver.notify();
                Ok(())
            }
            result => result,
        }
    }

    fn set_deadline(&self, source: HoldSource, deadline: Deadline) {
        let were_holds_given_up =
            self.view.borrow_mut().set_deadline(source, deadline, clock::now());
        if were_holds_given_up {
            // Wake `receive`, which has to report the end of these holds.
            self.wake_receiver.notify();
        }
        // Wake the keeper through its eventfd. The write only fails if the eventfd's counter is
        // full, and then a wake-up is pending anyway.
        let _ = self.new_deadline.write(1);
    }

    fn receive(&self) -> Pin<Box<dyn Future<Output = io::Result<FromKeeper>> + '_>> {
        Box::pin(async {
            loop {
                if let Some(report) = self.kernel_removals.borrow_mut().pop_front() {
                    return Ok(report);
                }

                // Fail only when the keeper has ended and the end of every hold has been reported.
                // `next_check` is `None` once no hold is left.
                if self.view.borrow().has_keeper_ended()
                    && self.view.borrow().next_check().is_none()
                {
                    let text = "the keeper process has ended";
                    return Err(io::Error::new(io::ErrorKind::UnexpectedEof, text));
                }

                // Restart the loop without a report after a check of the holds, or when `send` or
                // `set_deadline` has changed what to wait for.
                let wake_up = async {
                    or(self.check_holds_when_due(), self.wake_receiver.wait()).await;
                    None
                };
                // `or` polls its first argument first, so waiting reports are read before the holds
                // are checked. Otherwise a daemon that was itself frozen would take the keeper for
                // unresponsive, although the keeper has answered in time.
                if let Some(report) = or(self.receive_report(), wake_up).await {
                    return Ok(report);
                }
            }
        })
    }
}

fn list_host_addresses() -> io::Result<BTreeSet<IpAddr>> {
    let all = Route::open()?.all_addresses()?;
    Ok(all.into_iter().map(|found| found.network.addr()).collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use kube_vip_keeper::{HoldId, KeeperReport, create_link};
    use kube_vip_sys::reactor::block_on;

    fn order(number: u32, order: KeeperOrder) -> ToKeeper {
        ToKeeper::Vip(number.to_be_bytes().into(), order)
    }

    fn hold(number: u32) -> ToKeeper {
        order(number, KeeperOrder::Hold { hold: HoldId(number.into()), source: HoldSource::Lease })
    }

    fn connect() -> (KeeperLinkEnd, KeeperLink) {
        let (keeper, daemon) = create_link().expect("a socket pair");
        (keeper, KeeperLink::new(daemon).expect("a link"))
    }

    #[test]
    fn orders_wait_in_their_sequence_while_the_keeper_does_not_read() {
        let (keeper, link) = connect();
        let mut expected = Vec::new();
        while link.unsent.borrow().is_empty() {
            expected.push(hold(expected.len() as u32 + 1));
            link.send(expected[expected.len() - 1]).expect("a full socket is no error");
        }
        let release = order(1, KeeperOrder::Release { hold: HoldId(1) });
        for message in [ToKeeper::Ping, release, ToKeeper::Ping] {
            link.send(message).expect("a full socket is no error");
        }
        expected.extend([release, ToKeeper::Ping]);
        let read = || std::iter::from_fn(|| receive_message(&keeper.fd).ok().flatten());
        let mut received: Vec<ToKeeper> = read().collect();
        link.flush_unsent(link.fd.get_ref()).expect("the socket has space");
        received.extend(read());
        assert_eq!(received, expected);
    }

    #[test]
    fn receiving_fails_if_the_keeper_ends_or_sends_garbage() {
        for garbage in [false, true] {
            let (keeper, link) = connect();
            let report = FromKeeper::Vip([10, 0, 0, 1].into(), KeeperReport::Probing);
            send_message(&keeper.fd, &report).expect("the socket has space");
            let alive = garbage.then_some(keeper);
            if let Some(keeper) = &alive {
                send_message(&keeper.fd, &[0xee_u8; 20]).expect("space");
            }
            assert_eq!(block_on(link.receive()).expect("epoll").ok(), Some(report));
            assert_eq!(
                block_on(link.receive()).expect("epoll").map_err(|e| e.kind()),
                Err(io::ErrorKind::UnexpectedEof)
            );
            assert_eq!(link.send(hold(1)).is_ok(), alive.is_some());
        }
    }
}
