//! The keeper's decisions about one address: compares what the daemon orders with what the kernel
//! reports, and returns the next action.
//!
//! Everything here is pure. The caller passes all [`KeeperInput`]s that are available, then calls
//! [`VipKeeper::next_action`] with the current time and carries the action out, until it has to
//! wait. After a delay, the keeper acts on the newest order, not on the oldest.
//!
//! An address doesn't know its deadline. [`Deadlines`] has one for each source, and the caller passes
//! on its [`SourceLimits`] before each action if a hold may have expired.

mod announcing;
mod deadlines;
mod fencing;
mod holds;
mod lifecycle;
mod types;

pub use deadlines::{
    Deadlines, PerSource, Protection, Renewal, SourceLimits, TimerEnd, Transaction, TransactionKind,
};
pub(crate) use deadlines::{MIN_TIMEOUT, renewal_timeouts};
pub use fencing::{FenceEntry, FenceState};
pub use lifecycle::KeeperLifecycle;
pub(crate) use types::{
    ADDRESS_LIFETIME, LONGEST_ADDRESS_LIFETIME, MAX_CLOSING_TIME, UNFENCED_ADDRESS_LIFETIME,
};
pub use types::{
    KeeperAction, KeeperInput, MAX_UNFENCED_VIP_LIFETIME, MAX_VIP_LIFETIME, VIP_CERTAINLY_GONE,
    VipKeeperConfig, VipPresence,
};

use super::messages::{
    FromKeeper, InterfaceName, KeeperOrder, KeeperReport, KernelTask, RefusalReason, RemovalReason,
};
use crate::HoldId;
use crate::kernel::octets;
use crate::kernel::route::AddressChange;
use announcing::{AddressClaims, FrameSchedule};
use holds::{CurrentHold, EndingHold};
use kube_vip_holds::fingerprint;
use kube_vip_sys::clock::Instant;
use lifecycle::ReportQueue;
use std::time::Duration;

/// Pause before a request that the kernel refused is repeated.
const KERNEL_RETRY_INTERVAL: Duration = Duration::from_millis(10);
/// Minimum time between restorations of an address that another program keeps removing.
const MIN_RESTORE_INTERVAL: Duration = Duration::from_millis(50);
/// The addresses of Services are renewed at this many different times, because the kernel needs
/// longer than a second for thousands.
const RENEWAL_SLOTS: u64 = 29;
/// A renewal that is this late no longer waits for the changes of other addresses.
const MAX_RENEWAL_DELAY: Duration = Duration::from_millis(250);
/// Interval between dumps without a reason. The kernel can lose events without reporting it.
const DUMP_INTERVAL: Duration = Duration::from_secs(10);
/// Minimum time between reports of kernel errors.
const MIN_ERROR_REPORT_INTERVAL: Duration = Duration::from_secs(1);
/// How often the keeper tries to add a VIP that exists according to the kernel (EEXIST), but
/// isn't in the dump.
const MAX_ADD_ATTEMPTS: u8 = 5;

/// The connections are over when this node has given the address up, or another node has it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Closing {
    #[default]
    Done,
    Needed,
    /// Their resets only reach the clients while the address is there. So it stays until then.
    Running {
        until: Instant,
    },
}

/// The keeper's state for one address.
#[derive(Debug, Default)]
pub struct VipKeeper {
    config: VipKeeperConfig,
    hold: Option<CurrentHold>,
    /// A hold that has ended, but whose removal has not been reported yet.
    ending: Option<EndingHold>,
    /// The newest hold that has ended.
    last_ended: Option<HoldId>,
    limits: PerSource<SourceLimits>,
    /// `None` if unknown. The keeper then reads the addresses before it does anything else.
    seen: Option<VipPresence>,
    /// The result of the last complete dump.
    last_seen: VipPresence,
    /// `seen` may be outdated.
    needs_dump: bool,
    /// A request that the kernel has not answered yet.
    pending_task: Option<KernelTask>,
    /// The kernel has answered a removal since the last dump.
    was_removed: bool,
    closing: Closing,
    /// When another program removed the address during a hold.
    lost_since: Option<Instant>,
    /// The last restoration: when it was needed first, and when it succeeded. A program that keeps
    /// removing the address makes the keeper restore it again and again.
    last_restored: Option<(Instant, Instant)>,
    renew_at: Instant,
    /// For how long this process may stall without losing a hold by the votes of its peers.
    longest_stall: Duration,
    /// Lifetime in the last request to add or renew the address.
    requested_lifetime: Duration,
    /// The kernel may keep the address for longer than the voters wait without a fence.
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
    /// No changes of the address before this time.
    changes_from: Instant,
    claims: AddressClaims,
    fence: FenceState,
    /// The interface exists, and it is up.
    link: Option<(bool, bool)>,
    chosen_interface: Option<InterfaceName>,
    lacks_own_address: bool,
    reports: ReportQueue,
    next_error_report_at: Instant,
    is_stopping: bool,
    /// The address was removed from the configuration.
    not_configured: bool,
    /// There is nothing to do before, unless there is an input. The default means that this isn't
    /// known.
    idle_until: Instant,
}

impl VipKeeper {
    pub fn new(config: VipKeeperConfig) -> Self {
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

    pub(crate) const fn set_max_hold(&mut self, max_hold: Duration) {
        self.config.max_hold = max_hold;
    }

    pub(crate) const fn set_longest_stall(&mut self, time: Duration) {
        self.longest_stall = time;
    }

    /// Doesn't add, renew or remove the VIP before this time, because many others were changed.
    pub(crate) fn delay_changes(&mut self, until: Instant) {
        self.changes_from = until;
    }

    /// Returns true if the kernel may keep the address for longer than is safe without a fence.
    pub const fn has_long_lifetime(&self) -> bool {
        self.has_long_lifetime
    }

    /// Keeps what the kernel's fence has for the VIP from an earlier state.
    pub(crate) fn with_fence(self, fence: FenceState) -> Self {
        Self { fence, ..self }
    }

    /// Returns true if there is no hold, and the kernel has confirmed that the address is gone.
    pub fn is_gone(&self) -> bool {
        let is_idle = self.pending_task.is_none()
            && !self.needs_dump
            && self.hold.is_none()
            && self.ending.is_none();
        is_idle && self.seen.is_some_and(|seen| !seen.ours)
    }

    /// Returns true if the address was removed from the configuration and there is nothing left to
    /// do for it.
    pub(crate) fn can_be_forgotten(&self) -> bool {
        self.not_configured
            && self.is_gone()
            && self.reports.is_empty()
            && [self.fence.current, self.fence.next] == [None; 2]
    }

    pub fn handle_input(&mut self, input: KeeperInput, now: Instant) {
        self.idle_until = Instant::default();
        match input {
            KeeperInput::Order(KeeperOrder::Hold { hold, source }) => {
                self.handle_hold_order(hold, source, now)
            }
            KeeperInput::Limits(limits) => self.set_limits(limits, now),
            KeeperInput::Order(KeeperOrder::Release { hold }) => {
                self.release_hold(hold, RemovalReason::Released, now)
            }
            KeeperInput::Order(KeeperOrder::Expire { hold }) => {
                self.release_hold(hold, RemovalReason::Deadline, now)
            }
            KeeperInput::Order(KeeperOrder::Probe) => {
                self.start_probing(now);
                // This may be the first order for a new address. The daemon didn't know it yet when
                // the first reports arrived.
                let has_fault =
                    self.last_seen.foreign || !self.has_link() || self.lacks_own_address;
                if has_fault || self.chosen_interface.is_some() {
                    self.report_state();
                }
            }
            KeeperInput::Order(KeeperOrder::CloseConnections) if self.hold.is_some() => {}
            KeeperInput::Order(KeeperOrder::CloseConnections) => self.closing = Closing::Needed,
            KeeperInput::ConnectionsClosed if self.closing == Closing::Needed => {} // an earlier time
            KeeperInput::ConnectionsClosed => self.closing = Closing::Done,
            KeeperInput::NewMac if self.is_holding() => self.start_announcing(now),
            KeeperInput::NewMac => {}
            KeeperInput::KernelAnswer(errno) => self.on_kernel_answer(errno, now),
            KeeperInput::AddressesDumped(seen) => self.on_dump(seen, now),
            KeeperInput::FenceLost => {
                self.report_kernel_error(KernelTask::Fence, libc::ENOENT, now)
            }
            KeeperInput::RedirectFailed(errno) => {
                self.report_kernel_error(KernelTask::Redirect, errno, now)
            }
            KeeperInput::AddressEvent => self.on_address_event(now),
            KeeperInput::Link { present, up } => self.on_link_changed(present, up, now),
            KeeperInput::InterfaceChosen(name) if self.chosen_interface != Some(name) => {
                self.chosen_interface = Some(name);
                self.queue_report(KeeperReport::InterfaceChosen(name));
            }
            KeeperInput::OwnAddress { missing } if self.lacks_own_address != missing => {
                self.lacks_own_address = missing;
                self.queue_report(KeeperReport::OwnAddress { missing });
            }
            KeeperInput::InterfaceChosen(_) | KeeperInput::OwnAddress { .. } => {}
            KeeperInput::Claim(mac) => self.on_claim(mac, now),
            KeeperInput::Rival(rival) => self.on_rival(rival, now),
            KeeperInput::Stop => self.is_stopping = true,
            KeeperInput::DaemonClosed | KeeperInput::DaemonEnded => self.on_daemon_closed(now),
            KeeperInput::Configured(is_configured) => self.set_configured(is_configured, now),
            KeeperInput::ReportSent => self.reports.remove_sent(),
            KeeperInput::SocketFull(true) => self.reports.block(),
            KeeperInput::SocketFull(false) => self.on_socket_writable(),
        }
    }

    /// Returns the next action: first the end of connections, then changes of the address,
    /// then frames, then reports.
    pub fn next_action(&mut self, now: Instant) -> KeeperAction {
        if now < self.idle_until {
            return KeeperAction::Wait(Some(self.idle_until));
        }
        self.expire_hold(now);
        if self.closing == Closing::Needed {
            self.closing = Closing::Running { until: now + MAX_CLOSING_TIME };
            return KeeperAction::CloseConnections;
        }
        self.next_address_action(now)
            .or_else(|| self.next_frame(now))
            .or_else(|| self.reports.next_to_send().map(KeeperAction::SendReport))
            .unwrap_or_else(|| {
                let next = self.next_wake_time(now);
                self.idle_until = next.unwrap_or_default();
                KeeperAction::Wait(next)
            })
    }

    fn next_address_action(&mut self, now: Instant) -> Option<KeeperAction> {
        if self.pending_task.is_some() {
            return None;
        }
        if now < self.retry_at {
            return self.renew_without_dump(now);
        }
        let Some(seen) = self.seen.filter(|_| !self.needs_dump && now < self.dump_at) else {
            (self.needs_dump, self.pending_task) = (false, Some(KernelTask::Dump));
            return Some(KeeperAction::DumpAddresses);
        };
        if self.has_open_copy() {
            return None;
        }
        if !seen.ours {
            let ended = self.ending.take();
            if ended.is_some() || self.hold.is_none() {
                self.has_long_lifetime = false;
                self.unguard(seen.foreign);
            }
            if let Some(EndingHold { id, why, since }) = ended {
                self.queue_report(KeeperReport::Removed { hold: id, why, took: now - since });
            }
        }
        let is_urgent = self.is_holding() && now >= self.renew_at + MAX_RENEWAL_DELAY;
        match self.hold {
            _ if now < self.changes_from && !is_urgent => None,
            Some(current) if self.ending.is_none() => self.next_hold_action(current, seen, now),
            None if !seen.ours => None,
            _ if self.closing_until().is_some_and(|until| now < until) => None,
            _ => Some(self.request_change(AddressChange::Remove)),
        }
    }

    /// Returns until when the removal waits for the end of the connections. Never beyond the deadline.
    fn closing_until(&self) -> Option<Instant> {
        let Closing::Running { until } = self.closing else { return None };
        self.is_within_deadline().then_some(until)
    }

    /// Keeps a held address from expiring while dumps fail. They do for seconds if the kernel removes
    /// thousands of other addresses.
    fn renew_without_dump(&mut self, now: Instant) -> Option<KeeperAction> {
        if !self.is_holding()
            || self.seen.is_some()
            || self.last_seen.foreign
            || now < self.renew_at
        {
            return None;
        }
        (self.needs_dump, self.lost_since) = (true, None);
        Some(self.request_change(AddressChange::Renew))
    }

    fn next_hold_action(
        &mut self,
        current: CurrentHold,
        seen: VipPresence,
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
            (true, ..) => return self.change_after_fence(current, AddressChange::Renew),
            (false, false, _) => return self.change_after_fence(current, AddressChange::Add),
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

    /// Returns true if another node should have the VIP, because this one could not put it back
    /// for the length of a hold.
    fn cannot_restore(&self, now: Instant) -> bool {
        self.config.has_peers
            && self.first_lost().is_some_and(|first| now >= first + self.config.max_hold)
    }

    /// Changes the address. If the hold has just begun, it has to wait for the fence.
    fn change_after_fence(
        &mut self,
        current: CurrentHold,
        change: AddressChange,
    ) -> Option<KeeperAction> {
        (current.is_held || self.guard_hold(current.source, current.id))
            .then(|| self.request_change(change))
    }

    /// Returns the lifetime for the VIP. It is long only if the fence ends the hold in time.
    pub fn vip_lifetime(&self) -> Duration {
        let is_long = self.hold.is_some_and(|c| self.limits[c.source as usize].has_long_lifetime);
        if is_long { self.long_lifetime() } else { UNFENCED_ADDRESS_LIFETIME }
    }

    /// Half of the lifetime is left at each renewal. That must outlast any stall which the hold survives.
    fn long_lifetime(&self) -> Duration {
        let whole_seconds = Duration::from_secs((self.longest_stall * 2).as_secs() + 1);
        whole_seconds.clamp(ADDRESS_LIFETIME, LONGEST_ADDRESS_LIFETIME)
    }

    fn request_change(&mut self, change: AddressChange) -> KeeperAction {
        if change != AddressChange::Remove {
            self.requested_lifetime = self.vip_lifetime();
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
        // While thousands of addresses expire, each dump is interrupted. The next one will succeed.
        if (task, errno) != (KernelTask::Dump, libc::EAGAIN) {
            self.report_kernel_error(task, errno, now);
        }
    }

    /// Handles a successful addition or renewal.
    fn on_address_present(&mut self, now: Instant) {
        self.seen = Some(VipPresence { ours: true, ..self.last_seen });
        self.has_long_lifetime = self.requested_lifetime > UNFENCED_ADDRESS_LIFETIME;
        let is_too_long = self.requested_lifetime > self.vip_lifetime();
        self.renew_at = if is_too_long { now } else { self.next_renewal(now) };
        let Some(current) = &mut self.hold else { return };
        if !std::mem::replace(&mut current.is_held, true) {
            current.held_since = now;
            let took = now - current.ordered_at;
            let report = KeeperReport::Held { hold: current.id, took };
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

    /// Returns when to renew the address. Many have the same time, so that one wake-up renews them.
    fn next_renewal(&self, now: Instant) -> Instant {
        let period = (self.requested_lifetime / 2).as_nanos() as u64;

        let slot = if self.config.is_service {
            fingerprint(octets(self.config.address).into_iter())
        } else {
            0
        };
        let offset = period / RENEWAL_SLOTS * (slot % RENEWAL_SLOTS);
        now + Duration::from_nanos(period - now.as_nanos().wrapping_add(offset) % period)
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

    fn on_dump(&mut self, seen: VipPresence, now: Instant) {
        self.pending_task = None;
        self.seen = Some(seen);
        self.dump_at = now + DUMP_INTERVAL;
        if std::mem::replace(&mut self.last_seen, seen).foreign != seen.foreign {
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
        let times = [
            held.map(|_| self.renew_at),
            held.map(|_| self.restore_at),
            Some(self.retry_at),
            Some(self.changes_from),
            Some(self.dump_at),
            self.next_frame_time(),
            self.closing_until(),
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
        if let Some(name) = self.chosen_interface {
            self.queue_report(KeeperReport::InterfaceChosen(name));
        }
        self.queue_report(KeeperReport::OwnAddress { missing: self.lacks_own_address });
        if let Some((_, up)) = self.link {
            self.queue_report(KeeperReport::Link { up });
        }
        if self.last_seen.foreign {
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
        self.reports.push(FromKeeper::Vip(self.config.address, report));
    }
}

#[cfg(test)]
mod tests;
