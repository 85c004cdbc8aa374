//! How a hold begins and ends. Each hold begins once, and after its end the peers get the proof of
//! release.

use super::Hold;
use super::{AddressKeeper, DAEMON_STOP_TIMEOUT};
use crate::HoldId;
use crate::messages::{KeeperReport, RefusalReason, RemovalReason};
use kube_vip_sys::clock::Instant;
use std::time::Duration;

#[derive(Clone, Copy, Debug)]
pub(super) struct CurrentHold {
    pub(super) hold: Hold,
    /// Time from the last renewal until the deadline.
    pub(super) length: Duration,
    pub(super) ordered_at: Instant,
    /// The kernel has added the address.
    pub(super) is_held: bool,
    pub(super) held_since: Instant,
    pub(super) add_attempts: u8,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct EndingHold {
    pub(super) id: HoldId,
    pub(super) why: RemovalReason,
    pub(super) since: Instant,
}

impl AddressKeeper {
    pub(super) fn handle_hold_order(&mut self, mut hold: Hold, now: Instant) {
        hold.until = hold.until.min(now + self.config.max_hold);
        if hold.until <= now {
            return;
        }
        if let Some(current) = self.hold.as_mut().filter(|current| current.hold.id == hold.id) {
            if hold.fenced && self.fence.has_failed() {
                return; // the hold keeps its deadline, and the daemon knows about the fence
            }
            if std::mem::replace(&mut self.relies_on_fence, hold.fenced) && !hold.fenced {
                self.renew_at = now;
            }
            if !hold.fenced && self.has_long_lifetime {
                return; // the hold keeps its deadline until the kernel has the shorter lifetime
            }
            if hold.until > current.hold.until {
                current.length = hold.until - now;
            }
            current.hold = hold;
            return self.fence.on_hold_renewed();
        }
        let is_outdated = |known: HoldId| hold.id.0 <= known.0;
        if self.last_ended.is_some_and(is_outdated)
            || self.hold.is_some_and(|current| is_outdated(current.hold.id))
        {
            return self.refuse_once(hold.id, RefusalReason::AlreadyEnded);
        }
        if self.not_configured {
            return self.refuse_once(hold.id, RefusalReason::NotConfigured);
        }
        if self.stop_at.is_some() {
            return self.refuse_once(hold.id, RefusalReason::Stopping);
        }
        self.end_hold(RemovalReason::Released, now);
        self.fence.on_hold_started();
        self.relies_on_fence = hold.fenced;
        self.hold = Some(CurrentHold {
            hold,
            length: hold.until - now,
            ordered_at: now,
            is_held: false,
            held_since: now,
            add_attempts: 0,
        });
        if self.link.is_some_and(|(present, _)| !present) {
            self.refuse_hold(RefusalReason::NoInterface, now);
        }
    }

    /// Ends the current hold. The daemon gets a report even if the order to hold the address never
    /// arrived, because it waits for one.
    pub(super) fn release_hold(&mut self, id: HoldId, now: Instant) {
        self.expire_hold(now);
        self.end_hold(RemovalReason::Released, now);
        let newest = self.last_ended.filter(|ended| ended.0 >= id.0).unwrap_or(id);
        self.last_ended = Some(newest);
        match &mut self.ending {
            Some(ending) => ending.id = newest,
            None => {
                self.ending =
                    Some(EndingHold { id: newest, why: RemovalReason::Released, since: now });
                self.needs_dump = true;
            }
        }
    }

    /// Ends the current hold, if there is one. Its removal is reported once the address is gone.
    pub(super) fn end_hold(&mut self, why: RemovalReason, now: Instant) {
        let Some(current) = self.hold.take() else { return };
        let id = current.hold.id;
        // Without a cable, clients wouldn't notice it, and this node may get the address back.
        let is_final = self.stop_at.is_some() || self.not_configured || self.has_link();
        self.must_close_connections |= current.is_held && why.ends_connections() && is_final;
        self.last_ended = Some(id);
        self.ending =
            Some(EndingHold { id, why, since: self.ending.map_or(now, |ending| ending.since) });
        self.needs_dump |= !self.seen.is_some_and(|seen| seen.ours);
        self.retry_at = now;
        (self.announcing, self.watching) = (None, None);
        (self.needs_reply_form, self.lost_since, self.last_restored) = (false, None, None);
    }

    pub(super) fn expire_hold(&mut self, now: Instant) {
        if self.hold.is_some_and(|current| now >= current.hold.until) {
            self.end_hold(RemovalReason::Deadline, now);
        }
        if self.stop_at.is_some_and(|at| now >= at) {
            self.end_hold(RemovalReason::Stopping, now);
        }
    }

    pub(super) fn refuse_hold(&mut self, why: RefusalReason, now: Instant) {
        let Some(current) = self.hold else { return };
        self.queue_report(KeeperReport::Refused { hold: current.hold.id, why });
        self.end_hold(RemovalReason::Refused, now);
    }

    /// Refuses a hold that can't begin. Repeated orders for it are ignored.
    fn refuse_once(&mut self, id: HoldId, why: RefusalReason) {
        if self.last_refused.replace(id) != Some(id) {
            self.queue_report(KeeperReport::Refused { hold: id, why });
        }
    }

    /// Gives the daemon time to hand over. After that, the hold ends.
    pub(super) fn begin_stop(&mut self, now: Instant) {
        self.stop_at.get_or_insert(now + DAEMON_STOP_TIMEOUT);
    }

    pub(super) fn on_daemon_closed(&mut self, now: Instant) {
        self.reports.close();
        self.begin_stop(now);
        self.end_hold(RemovalReason::Released, now);
        self.needs_dump = true; // the keeper must verify that the address is gone before it exits
    }

    pub(super) fn set_configured(&mut self, is_configured: bool, now: Instant) {
        self.not_configured = !is_configured;
        if !is_configured {
            self.end_hold(RemovalReason::NotConfigured, now);
        }
    }
}
