//! What the daemon knows about one address of the keeper. Pure.
//!
//! It decides how a renewal gets to the keeper, and detects that the kernel has ended a hold
//! without the keeper. A healthy keeper looks for renewals long before its deadline. If that has
//! passed, the keeper is frozen, or so late that the kernel fence has blocked the address. The
//! daemon must know that immediately, because nothing answers for the address any more.

use super::decisions::MAX_ADDRESS_LIFETIME;
use super::messages::{KeeperReport, RefusalReason, RemovalReason};
use kube_vip_holds::{Hold, HoldId};
use kube_vip_sys::clock::Instant;
use std::net::IpAddr;
use std::time::Duration;

/// A healthy keeper reports the end of a hold within this time.
const EXPIRY_REPORT_TIMEOUT: Duration = Duration::from_millis(10);
/// How much later than the hold the kernel fence may take effect.
///
/// Its timeout starts when the kernel processes the message, not when the keeper reads the clock. A
/// keeper that was killed in between can't correct that. In addition, the kernel's tick can be 10
/// ms long, and this machine's clock one tenth fast.
const FENCE_TOLERANCE: Duration = Duration::from_millis(20);
/// A healthy keeper begins a hold within this time after its last report. Another program's change of
/// addresses can delay it. With many addresses, the last one has to wait for all others.
const HOLD_START_TIMEOUT: Duration = Duration::from_secs(1);
/// A healthy keeper releases an address within this time. After that, the kernel fence is faster.
const HOLD_RELEASE_TIMEOUT: Duration = Duration::from_millis(50);

/// How to deliver an order to hold an address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OrderDelivery {
    /// Send a message.
    Message,
    /// Only store the new deadline in shared memory. The keeper reads it there.
    Renewal,
    /// Withdraw the stored deadline and call [`KeeperView::give_up`], because the keeper is frozen.
    GiveUp,
    /// Do nothing. The keeper has been given up before.
    Nothing,
}

/// A hold that the keeper has not reported as ended.
#[derive(Clone, Copy, Debug)]
struct OrderedHold {
    id: HoldId,
    ordered_at: Instant,
    /// The latest deadline that the keeper may know.
    until: Instant,
    /// The latest deadline that didn't rely on the kernel fence, until the keeper follows a later one.
    /// `None`: the kernel blocks the address at the deadline.
    unfenced_until: Option<Instant>,
    /// The keeper has reported that it has the address. From then on it reads renewals by itself.
    is_held: bool,
    /// When the hold ends even if the keeper never responds. `None` while it is being renewed.
    ends_by: Option<Instant>,
}

#[derive(Clone, Copy, Debug)]
pub struct KeeperView {
    pub address: IpAddr,
    ordered: Option<OrderedHold>,
    /// Number of the newest hold that has ended. The keeper refuses it, but doesn't always report
    /// that.
    last_ended: u64,
}

impl KeeperView {
    pub const fn new(address: IpAddr) -> Self {
        Self { address, ordered: None, last_ended: 0 }
    }

    /// Returns true if no report about a hold is missing.
    pub const fn is_idle(&self) -> bool {
        self.ordered.is_none()
    }

    /// Returns the latest deadline that the keeper may know.
    pub fn latest_deadline(&self) -> Instant {
        self.ordered.map_or(Instant::default(), |ordered| ordered.until)
    }

    /// Handles an order to hold the address. `last_read` is the deadline that the keeper read last,
    /// and `last_report` is when its last report about any address arrived.
    pub fn order_hold(
        &mut self,
        hold: Hold,
        last_read: Instant,
        last_report: Instant,
        now: Instant,
    ) -> OrderDelivery {
        let Hold { id, until, fenced } = hold;
        if id.number <= self.last_ended {
            return OrderDelivery::Message;
        }
        let Some(ordered) = self.ordered.as_mut().filter(|ordered| ordered.id == id) else {
            self.ordered = Some(OrderedHold {
                id,
                ordered_at: now,
                until,
                unfenced_until: (!fenced).then_some(until),
                is_held: false,
                ends_by: None,
            });
            return OrderDelivery::Message;
        };
        if ordered.ends_by.is_some() {
            return OrderDelivery::Nothing;
        }
        let response_due = if ordered.is_held {
            last_read + EXPIRY_REPORT_TIMEOUT
        } else {
            ordered.ordered_at.max(last_report) + HOLD_START_TIMEOUT
        };
        if now > response_due {
            return OrderDelivery::GiveUp;
        }
        ordered.until = until;
        if !fenced {
            ordered.unfenced_until = Some(until);
        } else if ordered.is_held {
            ordered.unfenced_until.take_if(|unfenced| last_read > *unfenced);
        }
        if ordered.is_held { OrderDelivery::Renewal } else { OrderDelivery::Message }
    }

    /// Handles an order to release the address. `last_read` is the same as for
    /// [`KeeperView::give_up`].
    ///
    /// The keeper reports the end even if there was no hold.
    pub fn release_hold(&mut self, id: HoldId, last_read: Instant, now: Instant) {
        self.give_up(last_read);
        let (newest, end) =
            self.ordered.map_or((id, now), |ordered| (ordered.id, ordered.ends_by.unwrap_or(now)));
        let id = if newest.number > id.number { newest } else { id };
        self.ordered = Some(OrderedHold {
            id,
            ordered_at: now,
            until: end,
            unfenced_until: self.ordered.map_or(Some(now), |ordered| ordered.unfenced_until),
            is_held: false,
            ends_by: Some(end.max(now + HOLD_RELEASE_TIMEOUT)),
        });
    }

    /// Stops waiting for the keeper. The hold is no longer renewed.
    ///
    /// `last_read` is the deadline that the keeper will follow if it ever continues. If it hasn't
    /// begun the hold, it may still receive all earlier orders.
    pub fn give_up(&mut self, last_read: Instant) {
        if let Some(ordered) = self.ordered.as_mut().filter(|ordered| ordered.ends_by.is_none()) {
            ordered.ends_by = Some(if ordered.is_held { last_read } else { ordered.until });
        }
    }

    pub fn handle_report(&mut self, report: &KeeperReport) {
        match *report {
            KeeperReport::Held { hold, .. } => {
                if let Some(ordered) = self.ordered.as_mut().filter(|ordered| ordered.id == hold) {
                    ordered.is_held = true;
                }
            }
            // After these refusals there is no `Removed`, or it has already arrived.
            KeeperReport::Removed { hold, .. }
            | KeeperReport::Refused {
                hold,
                why:
                    RefusalReason::AlreadyEnded | RefusalReason::Stopping | RefusalReason::NotConfigured,
            } => {
                self.last_ended = self.last_ended.max(hold.number);
                self.ordered = self.ordered.filter(|ordered| ordered.id.number > hold.number);
            }
            _ => {}
        }
    }

    /// Returns when to check whether the kernel has ended the hold without the keeper.
    pub fn removal_due(&self) -> Option<Instant> {
        self.ordered?.ends_by.map(|end| end + FENCE_TOLERANCE)
    }

    /// Returns a report that the hold has ended, if the kernel ended it without the keeper.
    ///
    /// With a fence, that is the case as soon as it is due. Otherwise the address must have
    /// disappeared, or its lifetime must have ended.
    pub fn take_kernel_removal(
        &mut self,
        now: Instant,
        is_present: impl FnOnce() -> bool,
    ) -> Option<KeeperReport> {
        let due = self.removal_due().filter(|due| now >= *due)?;
        let OrderedHold { id: hold, unfenced_until, .. } = self.ordered?;
        if unfenced_until.is_some() && now < due + MAX_ADDRESS_LIFETIME && is_present() {
            return None;
        }
        self.ordered = None;
        self.last_ended = self.last_ended.max(hold.number);
        let why = RemovalReason::KeeperUnresponsive;
        Some(KeeperReport::Removed { hold, why, took: now - due })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::Ipv4Addr;

    const VIP: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 0, 0, 9));

    fn at(ms: u64) -> Instant {
        Instant::from_nanos(1_000_000_000 + ms * 1_000_000)
    }

    fn id(number: u64) -> HoldId {
        HoldId { node: 1, run: 1, number }
    }

    fn hold(number: u64, until: u64) -> Hold {
        Hold { id: id(number), until: at(until), fenced: true }
    }

    fn removed(number: u64, why: RemovalReason, took: u64) -> KeeperReport {
        KeeperReport::Removed { hold: id(number), why, took: Duration::from_millis(took) }
    }

    /// Returns a view of a keeper that holds the address until 190 ms.
    fn held(fenced: bool) -> KeeperView {
        let mut view = KeeperView::new(VIP);
        let first = Hold { fenced, ..hold(1, 190) };
        assert_eq!(view.order_hold(first, at(0), at(0), at(0)), OrderDelivery::Message);
        view.handle_report(&KeeperReport::Held { hold: id(1), took: Duration::ZERO });
        view
    }

    #[test]
    fn a_keeper_that_misses_its_deadline_is_given_up() {
        let mut view = held(true);
        for ms in [50, 100, 150, 200] {
            assert_eq!(
                view.order_hold(hold(1, ms + 190), at(190), at(0), at(ms)),
                OrderDelivery::Renewal
            );
        }
        assert_eq!(view.order_hold(hold(1, 440), at(190), at(0), at(201)), OrderDelivery::GiveUp);
        view.give_up(at(190));
        assert_eq!(view.order_hold(hold(1, 440), at(190), at(0), at(250)), OrderDelivery::Nothing);
        let why = "the kernel may have processed the fence 8 ms late, and ended it 5 ms late";
        assert_eq!(
            view.take_kernel_removal(at(190 + 8 + 5), || unreachable!("the fence works")),
            None,
            "{why}"
        );
        assert_eq!(
            view.take_kernel_removal(at(211), || unreachable!("the fence works")),
            Some(removed(1, RemovalReason::KeeperUnresponsive, 1))
        );
        assert_eq!((view.removal_due(), view.is_idle()), (None, true), "reported once");
        assert_eq!(
            view.order_hold(hold(1, 440), at(190), at(0), at(260)),
            OrderDelivery::Message,
            "the keeper refuses it if it is alive"
        );
        assert!(view.is_idle());
    }

    #[test]
    fn a_keeper_frozen_while_reading_a_renewal_may_still_follow_it() {
        let mut view = held(true);
        view.order_hold(hold(1, 380), at(190), at(0), at(190));
        view.give_up(at(380));
        assert_eq!(view.take_kernel_removal(at(399), || true), None);
        assert!(view.take_kernel_removal(at(400), || true).is_some());
    }

    #[test]
    fn without_a_fence_the_address_must_disappear() {
        let mut view = held(false);
        view.give_up(at(190));
        assert_eq!(view.take_kernel_removal(at(1000), || true), None);
        assert!(view.clone().take_kernel_removal(at(1000), || false).is_some());
        let last = 210 + MAX_ADDRESS_LIFETIME.as_millis() as u64;
        assert_eq!(view.take_kernel_removal(at(last - 1), || true), None);
        assert!(view.take_kernel_removal(at(last), || true).is_some(), "its lifetime has ended");
    }

    #[test]
    fn a_hold_that_never_begins_is_given_up() {
        let mut view = KeeperView::new(VIP);
        assert_eq!(view.order_hold(hold(1, 190), at(0), at(0), at(0)), OrderDelivery::Message);
        assert_eq!(view.order_hold(hold(1, 1190), at(0), at(0), at(1000)), OrderDelivery::Message);
        assert_eq!(view.order_hold(hold(1, 1240), at(0), at(0), at(1050)), OrderDelivery::GiveUp);
        view.give_up(at(0));
        assert_eq!(
            view.removal_due(),
            Some(at(1210)),
            "the newest order may still be in the socket"
        );
        assert_eq!(
            view.order_hold(hold(2, 1500), at(0), at(0), at(1400)),
            OrderDelivery::Message,
            "a new hold is always sent"
        );
    }

    #[test]
    fn a_keeper_that_begins_many_holds_is_not_given_up() {
        let mut view = KeeperView::new(VIP);
        assert_eq!(view.order_hold(hold(1, 190), at(0), at(0), at(0)), OrderDelivery::Message);
        let last_report = at(900);
        for (ms, expected) in [(1900, OrderDelivery::Message), (1901, OrderDelivery::GiveUp)] {
            let delivery = view.order_hold(hold(1, ms + 190), at(0), last_report, at(ms));
            assert_eq!(delivery, expected, "after {ms} ms");
        }
    }

    #[test]
    fn a_healthy_keeper_reports_the_end_itself() {
        for (released, reported, idle) in [(1, 1, true), (1, 2, true), (2, 1, false)] {
            let mut view = held(true);
            view.release_hold(id(released), at(190), at(20));
            assert_eq!(view.removal_due(), Some(at(210)));
            view.handle_report(&removed(reported, RemovalReason::Released, 0));
            assert_eq!(view.is_idle(), idle, "released {released}, reported {reported}");
        }
        let mut view = KeeperView::new(VIP);
        view.release_hold(id(3), at(0), at(20));
        assert_eq!(
            view.take_kernel_removal(at(90), || true),
            None,
            "nothing is known about the fence"
        );
        assert_eq!(
            view.take_kernel_removal(at(90), || false),
            Some(removed(3, RemovalReason::KeeperUnresponsive, 0)),
            "reported even if there was no hold"
        );
    }
}
