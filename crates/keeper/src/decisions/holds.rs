//! How a hold begins and ends. Each hold begins at most once, and its end is always reported.

use super::deadlines::{PerSource, SourceLimits};
use super::{ADDRESS_LIFETIME, Closing, VipKeeper};
use crate::messages::{HoldId, HoldSource, KeeperReport, RefusalReason, RemovalReason};
use kube_vip_sys::clock::Instant;

#[derive(Clone, Copy, Debug)]
pub(super) struct CurrentHold {
    pub id: HoldId,
    pub source: HoldSource,
    pub ordered_at: Instant,
    /// The kernel has added the VIP.
    pub is_held: bool,
    pub held_since: Instant,
    pub add_attempts: u8,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct EndingHold {
    pub id: HoldId,
    pub why: RemovalReason,
    pub since: Instant,
}

impl VipKeeper {
    /// Replaces the current hold with the ordered one. Refuses the order if its ID isn't newer than
    /// all known holds, or if the VIP can't be held now.
    pub(super) fn handle_hold_order(&mut self, id: HoldId, source: HoldSource, now: Instant) {
        let newest_known = self.last_ended.max(self.hold.map(|current| current.id));
        if newest_known.is_some_and(|newest| id <= newest) {
            let why = RefusalReason::AlreadyEnded;
            self.queue_report(KeeperReport::Refused { hold: id, why });
            // The daemon waits for a `Removed` even for a refused hold, and `release_hold` causes
            // that report. If there is a current hold, its own `Removed` will cover both holds.
            if self.hold.is_none() {
                self.release_hold(id, RemovalReason::Released, now);
            }
            return;
        }

        self.end_hold(RemovalReason::Released, now);
        self.hold = Some(CurrentHold {
            id,
            source,
            ordered_at: now,
            is_held: false,
            held_since: now,
            add_attempts: 0,
        });

        // These checks come after storing the hold, because `refuse_hold` acts on the stored hold.
        if self.not_configured {
            self.refuse_hold(RefusalReason::NotConfigured, now);
        } else if self.is_stopping {
            self.refuse_hold(RefusalReason::Stopping, now);
        } else if self.link.is_some_and(|link| !link.is_present) {
            self.refuse_hold(RefusalReason::NoInterface, now);
        }
    }

    pub(super) fn set_limits(&mut self, limits: PerSource<SourceLimits>, now: Instant) {
        self.limits = limits;
        self.expire_hold(now);

        // If the VIP has a long lifetime in the kernel, but the new limits only allow a short one,
        // renew the VIP at once to shorten its lifetime.
        if self.has_long_lifetime && self.vip_lifetime() < ADDRESS_LIFETIME {
            self.renew_at = now;
        }
    }

    /// Ends the current hold, and arranges a `Removed` report that covers the hold `id`. The daemon
    /// waits for that report even if the keeper has never begun this hold.
    pub(super) fn release_hold(&mut self, id: HoldId, why: RemovalReason, now: Instant) {
        // If the hold has already expired, report the expiry as the reason instead of `why`.
        self.expire_hold(now);
        self.end_hold(why, now);

        let newest = self.last_ended.map_or(id, |ended| ended.max(id));
        self.last_ended = Some(newest);

        // A `Removed` report also covers all earlier holds, so only the newest ID is reported. If
        // no hold is ending yet, a dump of the host's addresses must first show that the VIP is
        // gone.
        match &mut self.ending {
            Some(ending) => ending.id = newest,
            None => {
                self.ending = Some(EndingHold { id: newest, why, since: now });
                self.needs_dump = true;
            }
        }
    }

    /// Ends the current hold, if there is one. Its removal is reported once the VIP is gone.
    pub(super) fn end_hold(&mut self, why: RemovalReason, now: Instant) {
        let Some(current) = self.hold.take() else { return };

        // Close the VIP's connections, unless the hold may only be ending because the link is down.
        // Without a link, clients wouldn't get the resets, and this node may get the VIP back.
        let is_final = self.is_stopping || self.not_configured || self.has_link();
        if current.is_held && why.ends_connections() && is_final {
            self.closing = Closing::Needed;
        }

        // If an earlier hold is still ending, one report covers both.
        let since = self.ending.map_or(now, |ending| ending.since);
        self.ending = Some(EndingHold { id: current.id, why, since });
        self.last_ended = Some(current.id);

        // Unless the VIP is known to be present, read the host's addresses again. Only a fresh dump
        // proves that there is nothing to remove.
        let is_known_present = self.seen.is_some_and(|seen| seen.ours);
        if !is_known_present {
            self.needs_dump = true;
        }
        // Cancel any pause after a kernel error, so that the removal isn't delayed.
        self.retry_at = now;

        self.announcing = None;
        self.watching = None;
        self.needs_reply_form = false;
        self.lost_since = None;
        self.last_restored = None;
    }

    /// Ends the current hold if its deadline has passed.
    pub(super) fn expire_hold(&mut self, now: Instant) {
        self.block_if_expired();
        if self.hold.is_some_and(|hold| hold.id <= self.limits[hold.source as usize].expired) {
            self.end_hold(RemovalReason::Deadline, now);
        }
    }

    pub(super) fn refuse_hold(&mut self, why: RefusalReason, now: Instant) {
        let Some(current) = self.hold else { return };
        self.queue_report(KeeperReport::Refused { hold: current.id, why });
        self.end_hold(RemovalReason::Refused, now);
    }

    pub(super) fn on_daemon_closed(&mut self, now: Instant) {
        self.reports.close();
        self.is_stopping = true;
        self.end_hold(RemovalReason::Released, now);
        self.needs_dump = true; // the keeper must verify that the VIP is gone before it exits
    }

    pub(super) fn set_configured(&mut self, is_configured: bool, now: Instant) {
        self.not_configured = !is_configured;
        if !is_configured {
            self.end_hold(RemovalReason::NotConfigured, now);
        }
    }
}
