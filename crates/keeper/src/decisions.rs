//! The keeper's decisions about one address: compares what the daemon orders with what the kernel
//! reports, and returns the next action.
//!
//! Everything here is pure. The caller passes all [`KeeperInput`]s that are available, then calls
//! [`AddressKeeper::next_action`] with the current time and carries the action out, until it has to
//! wait. So the deadline of a hold is checked before and after each change of the address, and
//! before each frame. After a delay, the keeper acts on the newest order, not on the oldest.

mod announcing;
mod fence_deadlines;
mod fencing;
mod holds;
mod lifecycle;
mod types;

pub use fence_deadlines::{FenceDeadline, FenceTime, KernelDeadline, common_fence_timeouts};
pub use lifecycle::KeeperLifecycle;
pub use types::{
    ADDRESS_LIFETIME, AddressKeeperConfig, DAEMON_STOP_TIMEOUT, KeeperAction, KeeperInput,
    MAX_ADDRESS_LIFETIME, MAX_UNFENCED_ADDRESS_LIFETIME, RENEWAL_MARGIN, UNFENCED_ADDRESS_LIFETIME,
};

use super::messages::{
    FromKeeper, KeeperOrder, KeeperReport, KernelTask, RefusalReason, RemovalReason,
};
use super::route_messages::AddressChange;
use crate::HoldId;
use announcing::{AddressClaims, FrameSchedule};
use fencing::FenceState;
use holds::{CurrentHold, EndingHold};
use kube_vip_sys::clock::Instant;
use lifecycle::ReportQueue;
use std::time::Duration;

/// The keeper looks for a renewal when this part of the hold is left.
///
/// A third is enough for a keeper that is late, and it means one look for two heartbeats: a hold
/// lasts for almost four.
const RENEWAL_CHECK_FRACTION: u32 = 3;
/// If there is none, it looks again whenever half of the rest has passed, down to this time.
const LAST_RENEWAL_CHECK: Duration = Duration::from_millis(10);
/// Pause before a request that the kernel refused is repeated.
const KERNEL_RETRY_INTERVAL: Duration = Duration::from_millis(10);
/// Minimum time between restorations of an address that another program keeps removing.
const MIN_RESTORE_INTERVAL: Duration = Duration::from_millis(50);
/// How much later than possible an address is renewed, unless the keeper is awake anyway. It
/// normally wakes up more often than that because of the hold.
const RENEWAL_SLACK: Duration = Duration::from_millis(150);
/// Interval between dumps without a reason. The kernel can lose events without reporting it.
const DUMP_INTERVAL: Duration = Duration::from_secs(10);
/// Minimum time between reports of kernel errors.
const MIN_ERROR_REPORT_INTERVAL: Duration = Duration::from_secs(1);
/// How often the keeper tries to add an address that exists according to the kernel (EEXIST), but
/// isn't in the dump.
const MAX_ADD_ATTEMPTS: u8 = 5;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Hold {
    pub id: HoldId,
    pub until: Instant,
    pub fenced: bool,
}

/// Which programs have added the address to this host, according to the last dump.
#[derive(Clone, Copy, Debug)]
struct AddressPresence {
    ours: bool,
    foreign: bool,
}

/// The keeper's state for one address.
#[derive(Debug, Default)]
pub struct AddressKeeper {
    config: AddressKeeperConfig,
    hold: Option<CurrentHold>,
    /// A hold that has ended, but whose removal has not been reported yet.
    ending: Option<EndingHold>,
    /// The newest hold that has ended.
    last_ended: Option<HoldId>,
    /// The newest hold whose refusal was reported. Each is reported once.
    last_refused: Option<HoldId>,
    /// `None` if unknown. The keeper then reads the addresses before it does anything else.
    seen: Option<AddressPresence>,
    /// The daemon knows that another program has added the address.
    is_foreign_reported: bool,
    /// `seen` may be outdated.
    needs_dump: bool,
    /// A request that the kernel has not answered yet.
    pending_task: Option<KernelTask>,
    /// The kernel has answered a removal since the last dump.
    was_removed: bool,
    /// This node has given the address up, or another node has it, so its connections are over.
    must_close_connections: bool,
    /// When another program removed the address during a hold.
    lost_since: Option<Instant>,
    /// The last restoration: when it was needed first, and when it succeeded. A program that keeps
    /// removing the address makes the keeper restore it again and again.
    last_restored: Option<(Instant, Instant)>,
    renew_at: Instant,
    /// The members' promises rely on the fence, according to the newest order.
    relies_on_fence: bool,
    /// Lifetime in the last request to add or renew the address.
    requested_lifetime: Duration,
    /// The kernel may keep the address for longer than the members' promises last without a fence.
    has_long_lifetime: bool,
    /// No requests to the kernel before this time.
    retry_at: Instant,
    /// No restoration before this time.
    restore_at: Instant,
    dump_at: Instant,
    /// Announcements during a hold.
    announcing: Option<FrameSchedule>,
    /// A gratuitous ARP request was sent, and the reply form has to follow.
    needs_reply_form: bool,
    /// Probes ordered by the daemon.
    probing: Option<FrameSchedule>,
    /// Probes during a hold.
    watching: Option<FrameSchedule>,
    /// No frames before this time.
    frames_from: Instant,
    /// No changes of the address or its connections before this time.
    changes_from: Instant,
    claims: AddressClaims,
    fence: FenceState,
    /// The interface exists, and it is up.
    link: Option<(bool, bool)>,
    /// The newest [`KeeperReport::Lan`].
    lan: Option<u32>,
    reports: ReportQueue,
    next_error_report_at: Instant,
    stop_at: Option<Instant>,
    /// The address was removed from the configuration.
    not_configured: bool,
    /// There is nothing to do before, unless there is an input. The default means that this isn't
    /// known.
    idle_until: Instant,
}

impl AddressKeeper {
    pub fn new(config: AddressKeeperConfig) -> Self {
        Self { config, ..Self::default() }
    }

    /// Returns true if the kernel has added the address for the current hold.
    pub fn is_holding(&self) -> bool {
        self.hold.is_some_and(|current| current.is_held)
    }

    /// Returns true if the address is on this host, as far as is known.
    pub fn has_address(&self) -> bool {
        self.seen.is_none_or(|seen| seen.ours)
    }

    /// Returns false if the address was removed from the configuration.
    pub fn is_configured(&self) -> bool {
        !self.not_configured
    }

    /// Raises the maximum duration of a hold.
    pub fn raise_max_hold(&mut self, max_hold: Duration) {
        self.config.max_hold = self.config.max_hold.max(max_hold);
    }

    /// Doesn't add, renew or remove the address before this time, because many others were changed.
    /// Until then, only the fence ends its hold.
    pub fn delay_changes(&mut self, until: Instant) {
        self.changes_from = until;
    }

    pub fn current_hold(&self) -> Option<Hold> {
        self.hold.map(|current| current.hold)
    }

    /// Returns true if there is no hold, and the kernel has confirmed that the address is gone.
    pub fn is_gone(&self) -> bool {
        let is_idle = self.pending_task.is_none()
            && !self.is_awaiting_fence()
            && !self.needs_dump
            && self.hold.is_none()
            && self.ending.is_none();
        is_idle && self.seen.is_some_and(|seen| !seen.ours)
    }

    /// Returns true if the address was removed from the configuration and there is nothing left to
    /// do for it.
    pub fn can_be_forgotten(&self) -> bool {
        self.not_configured
            && self.is_gone()
            && self.reports.is_empty()
            && self.fence_deadline().is_none()
    }

    pub fn handle_input(&mut self, input: KeeperInput, now: Instant) {
        self.idle_until = Instant::default();
        match input {
            KeeperInput::Order(KeeperOrder::Hold { .. }) => {}
            KeeperInput::Hold(hold) => self.handle_hold_order(hold, now),
            KeeperInput::Order(KeeperOrder::Release { hold }) => self.release_hold(hold, now),
            KeeperInput::Order(KeeperOrder::Probe) => {
                self.start_probing(now);
                // This may be the first order for a new address. The daemon didn't know it yet when
                // the first reports arrived.
                if self.lan.is_some() || self.is_foreign_reported || !self.has_link() {
                    self.report_state();
                }
            }
            KeeperInput::Order(KeeperOrder::CloseConnections) => {
                self.must_close_connections |= self.hold.is_none()
            }
            KeeperInput::KernelAnswer(errno) => self.on_kernel_answer(errno, now),
            KeeperInput::AddressesDumped { ours, foreign } => {
                self.on_dump(AddressPresence { ours, foreign }, now)
            }
            KeeperInput::FenceAnswer(result) => self.on_fence_answer(result, now),
            KeeperInput::FenceLost => {
                self.report_kernel_error(KernelTask::Fence, libc::ENOENT, now)
            }
            KeeperInput::RedirectFailed(errno) => {
                self.report_kernel_error(KernelTask::Redirect, errno, now)
            }
            KeeperInput::AddressEvent => self.on_address_event(now),
            KeeperInput::Link { present, up } => self.on_link_changed(present, up, now),
            KeeperInput::Lan(interface) => {
                if std::mem::replace(&mut self.lan, interface) != interface {
                    self.queue_report(KeeperReport::Lan { interface });
                }
            }
            KeeperInput::Claim(mac) => self.on_claim(mac, now),
            KeeperInput::Stop => self.begin_stop(now),
            KeeperInput::DaemonClosed | KeeperInput::DaemonEnded => self.on_daemon_closed(now),
            KeeperInput::Configured(is_configured) => self.set_configured(is_configured, now),
            KeeperInput::ReportSent => self.reports.remove_sent(),
            KeeperInput::SocketFull(true) => self.reports.block(),
            KeeperInput::SocketFull(false) => self.on_socket_writable(),
        }
    }

    /// Returns the next action: first the end of connections, then changes of the fence and the address, then frames, then reports.
    pub fn next_action(&mut self, now: Instant) -> KeeperAction {
        if now < self.idle_until {
            return KeeperAction::Wait(Some(self.idle_until));
        }
        self.expire_hold(now);
        if now >= self.changes_from && std::mem::take(&mut self.must_close_connections) {
            return KeeperAction::CloseConnections; // while the address is still there
        }
        self.next_fence_action(now)
            .or_else(|| self.next_address_action(now))
            .or_else(|| self.next_frame(now))
            .or_else(|| self.reports.next_to_send().map(KeeperAction::SendReport))
            .or_else(|| self.next_unfence_action(now))
            .unwrap_or_else(|| {
                let next = self.next_wake_time(now);
                self.idle_until = next.unwrap_or_default();
                KeeperAction::Wait(next)
            })
    }

    fn next_address_action(&mut self, now: Instant) -> Option<KeeperAction> {
        if self.pending_task.is_some() || now < self.retry_at {
            return None;
        }
        let Some(seen) = self.seen.filter(|_| !self.needs_dump && now < self.dump_at) else {
            (self.needs_dump, self.pending_task) = (false, Some(KernelTask::Dump));
            return Some(KeeperAction::DumpAddresses);
        };
        if !seen.ours {
            let ended = self.ending.take();
            if let Some(EndingHold { id, why, since }) = ended {
                self.queue_report(KeeperReport::Removed { hold: id, why, took: now - since });
            }
        }
        match self.hold {
            _ if now < self.changes_from => None,
            Some(current) if self.ending.is_none() => self.next_hold_action(current, seen, now),
            None if !seen.ours => None,
            _ => Some(self.request_change(AddressChange::Remove)),
        }
    }

    fn next_hold_action(
        &mut self,
        current: CurrentHold,
        seen: AddressPresence,
        now: Instant,
    ) -> Option<KeeperAction> {
        match (seen.ours, seen.foreign, current.is_held) {
            (false, true, false) => self.refuse_hold(RefusalReason::Foreign, now),
            (false, true, true) => self.end_hold(RemovalReason::Foreign, now),
            (true, _, true) if now < self.renew_at => return None,
            (false, false, true) if self.cannot_restore(now) => {
                self.refuse_hold(RefusalReason::KeepsDisappearing, now)
            }
            (false, false, true) if now < self.restore_at => return None,
            (true, ..) => return self.change_after_fence(current, AddressChange::Renew, now),
            (false, false, _) => return self.change_after_fence(current, AddressChange::Add, now),
        }
        self.next_address_action(now)
    }

    /// Returns when the address disappeared. If it was restored since, but never stayed for the
    /// length of a hold, this is when it first disappeared.
    fn first_lost(&self) -> Option<Instant> {
        let lost = self.lost_since?;
        let recently = self.last_restored.filter(|(_, at)| lost < *at + self.config.max_hold);
        Some(recently.map_or(lost, |(first, _)| first))
    }

    /// Returns true if another node should have the address, because this one could not put it back
    /// for the length of a hold.
    fn cannot_restore(&self, now: Instant) -> bool {
        self.config.has_peers
            && self.first_lost().is_some_and(|first| now >= first + self.config.max_hold)
    }

    /// Changes the address, but writes the fence first if the hold has just begun.
    ///
    /// If the hold depends on the fence, the address has to wait until the fence works.
    fn change_after_fence(
        &mut self,
        current: CurrentHold,
        change: AddressChange,
        now: Instant,
    ) -> Option<KeeperAction> {
        if !current.is_held {
            if let Some(write_fence) = self.arm_fence_if_due(current, now) {
                return Some(write_fence);
            }
            if self.is_awaiting_fence() || current.hold.fenced && !self.fence.is_armed() {
                return None;
            }
        }
        Some(self.request_change(change))
    }

    /// Returns the lifetime for the address. It is long only if the fence ends the hold in time.
    pub fn address_lifetime(&self) -> Duration {
        let is_fenced = self.relies_on_fence && self.fence.is_armed();
        if is_fenced { ADDRESS_LIFETIME } else { UNFENCED_ADDRESS_LIFETIME }
    }

    fn request_change(&mut self, change: AddressChange) -> KeeperAction {
        if change != AddressChange::Remove {
            self.requested_lifetime = self.address_lifetime();
            self.has_long_lifetime |= self.requested_lifetime > UNFENCED_ADDRESS_LIFETIME;
        }
        self.pending_task = Some(match change {
            AddressChange::Add => KernelTask::Add,
            AddressChange::Renew => KernelTask::Renew,
            AddressChange::Remove => KernelTask::Remove,
        });
        KeeperAction::ChangeAddress(change)
    }

    fn on_kernel_answer(&mut self, errno: i32, now: Instant) {
        let Some(task) = self.pending_task.take() else { return };
        self.expire_hold(now);
        match (task, errno) {
            (KernelTask::Add | KernelTask::Renew, 0) => self.on_address_present(now),
            (KernelTask::Remove, _) => (self.seen, self.was_removed) = (None, true),
            (KernelTask::Add, libc::EEXIST) => self.on_address_exists(now),
            _ => self.seen = None,
        }
        if errno == 0
            || errno == libc::EEXIST
            || (task == KernelTask::Remove && matches!(errno, libc::EADDRNOTAVAIL | libc::ENODEV))
        {
            return;
        }
        match task {
            KernelTask::Add if !self.is_holding() => {
                return self.refuse_hold(RefusalReason::Kernel(errno), now);
            }
            KernelTask::Add => self.restore_at = now + MIN_RESTORE_INTERVAL,
            KernelTask::Renew => self.renew_at = now + MIN_RESTORE_INTERVAL,
            KernelTask::Remove | KernelTask::Dump => self.retry_at = now + KERNEL_RETRY_INTERVAL,
            KernelTask::Fence | KernelTask::Redirect => {} // have their own inputs
        }
        self.report_kernel_error(task, errno, now);
    }

    /// Handles a successful addition or renewal.
    fn on_address_present(&mut self, now: Instant) {
        self.seen = Some(AddressPresence {
            ours: true,
            foreign: self.seen.is_some_and(|seen| seen.foreign),
        });
        self.has_long_lifetime = self.requested_lifetime > UNFENCED_ADDRESS_LIFETIME;
        self.renew_at = next_renewal(self.requested_lifetime, now);
        let Some(current) = &mut self.hold else { return };
        if !std::mem::replace(&mut current.is_held, true) {
            current.held_since = now;
            let took = now - current.ordered_at;
            let report = KeeperReport::Held { hold: current.hold.id, took };
            self.queue_report(report);
            self.start_announcing(now);
        } else if let Some(lost_since) = self.lost_since {
            self.last_restored = self.first_lost().map(|first| (first, now));
            self.lost_since = None;
            self.restore_at = now + MIN_RESTORE_INTERVAL;
            self.queue_report(KeeperReport::Restored { took: now - lost_since });
            self.start_announcing(now);
        }
    }

    /// Handles an addition that failed because the address exists, although the last dump didn't
    /// contain it.
    fn on_address_exists(&mut self, now: Instant) {
        self.seen = None;
        let Some(current) = &mut self.hold else { return };
        current.add_attempts = current.add_attempts.saturating_add(1);
        if current.add_attempts < MAX_ADD_ATTEMPTS {
            return;
        }
        if current.is_held {
            self.restore_at = now + MIN_RESTORE_INTERVAL;
        } else {
            self.refuse_hold(RefusalReason::Kernel(libc::EEXIST), now);
        }
    }

    fn on_dump(&mut self, seen: AddressPresence, now: Instant) {
        self.pending_task = None;
        self.seen = Some(seen);
        self.dump_at = now + DUMP_INTERVAL;
        if std::mem::replace(&mut self.is_foreign_reported, seen.foreign) != seen.foreign {
            self.queue_report(KeeperReport::Foreign { present: seen.foreign });
        }
        if std::mem::take(&mut self.was_removed) && seen.ours {
            // The kernel reported a successful removal, but the address still exists.
            self.retry_at = now + KERNEL_RETRY_INTERVAL;
        }
        if seen.ours {
            self.lost_since = None;
        } else if self.is_holding() {
            self.lost_since.get_or_insert(now);
        }
    }

    fn on_address_event(&mut self, now: Instant) {
        self.needs_dump = true;
        if self.is_holding() {
            self.lost_since.get_or_insert(now);
        }
    }

    fn on_link_changed(&mut self, present: bool, up: bool, now: Instant) {
        let old = self.link.replace((present, up));
        if old.is_none_or(|(_, was_up)| was_up != up) {
            self.queue_report(KeeperReport::Link { up });
            if up && self.is_holding() {
                self.start_announcing(now); // the cable may be in another switch now
            }
        }
        if !present {
            self.end_hold(RemovalReason::InterfaceRemoved, now);
        }
    }

    /// Returns when the next action is due if there is no input before.
    fn next_wake_time(&self, now: Instant) -> Option<Instant> {
        let held = self.hold.filter(|current| current.is_held);
        let must_shorten_lifetime =
            self.has_long_lifetime && self.address_lifetime() < ADDRESS_LIFETIME;
        let renewal_slack = if must_shorten_lifetime { Duration::ZERO } else { RENEWAL_SLACK };
        let times = [
            self.hold.map(|current| current.hold.until),
            self.hold.and_then(|current| next_renewal_check(current, now)),
            held.map(|_| self.renew_at + renewal_slack),
            held.map(|_| self.restore_at),
            Some(self.retry_at),
            Some(self.changes_from),
            Some(self.dump_at),
            self.next_frame_time(),
            self.next_fence_time(),
            self.stop_at,
        ];
        times.into_iter().flatten().filter(|at| *at > now).min()
    }

    /// Continues to send reports. If some were dropped because the daemon didn't read, the current
    /// state is reported again.
    fn on_socket_writable(&mut self) {
        if self.reports.unblock() {
            self.report_state();
        }
    }

    fn has_link(&self) -> bool {
        self.link.is_none_or(|(_, up)| up)
    }

    fn report_state(&mut self) {
        self.queue_report(KeeperReport::Lan { interface: self.lan });
        if let Some((_, up)) = self.link {
            self.queue_report(KeeperReport::Link { up });
        }
        if self.is_foreign_reported {
            self.queue_report(KeeperReport::Foreign { present: true });
        }
    }

    fn report_kernel_error(&mut self, task: KernelTask, errno: i32, now: Instant) {
        if now >= self.next_error_report_at {
            self.next_error_report_at = now + MIN_ERROR_REPORT_INTERVAL;
            self.queue_report(KeeperReport::KernelError { task, errno });
        }
    }

    fn queue_report(&mut self, report: KeeperReport) {
        self.reports.push(FromKeeper::Address(self.config.address, report));
    }
}

/// Returns when to look for a later deadline of the hold.
///
/// It may only come shortly before the old one: heartbeats were lost, or the lease is shorter now. A
/// look at the deadline itself would be too late, because the fence has closed by then.
fn next_renewal_check(current: CurrentHold, now: Instant) -> Option<Instant> {
    let first = current.length / RENEWAL_CHECK_FRACTION;
    let halve = |left: &Duration| Some(*left / 2).filter(|left| *left >= LAST_RENEWAL_CHECK);
    let times_left = std::iter::successors(Some(first), halve);
    times_left.map(|left| current.hold.until - left).find(|at| *at > now)
}

/// Returns when to renew an address. It is the same time for all addresses, so that one wake-up
/// renews them together.
fn next_renewal(lifetime: Duration, now: Instant) -> Instant {
    let step = (lifetime - RENEWAL_MARGIN).as_nanos() as u64;
    Instant::from_nanos((now.as_nanos() / step + 1).saturating_mul(step))
}

#[cfg(test)]
mod tests;
