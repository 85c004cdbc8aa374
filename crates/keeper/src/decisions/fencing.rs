//! When the kernel fence is armed and cleared.
//!
//! It is armed before the address is added, never for longer than the hold, and cleared when the
//! address is gone. A fence that doesn't work delays nothing: then only the lifetime of the address
//! limits it, so the kernel gets a shorter one.

use super::holds::CurrentHold;
use super::{AddressKeeper, KeeperAction};
use kube_vip_sys::clock::Instant;
use std::time::Duration;

/// Pause before retrying a fence that has worked before.
const FENCE_RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// Pause before retrying a fence that has never worked. This kernel may not have nf_tables.
const UNSUPPORTED_FENCE_RETRY_INTERVAL: Duration = Duration::from_secs(60);

#[derive(Debug, Default)]
pub(super) struct FenceState {
    /// When the kernel starts to block the address. `None` if it never does.
    confirmed: Option<Instant>,
    /// The same, including the change that the kernel has not answered yet.
    requested: Option<Instant>,
    /// The kernel has not answered the last change yet.
    is_pending: bool,
    /// The newest confirmed deadline of the current hold.
    armed: Option<Instant>,
    /// The kernel will block the address during the hold, because the deadline can't be updated.
    blocks_hold: bool,
    /// The last attempt to arm it for the current hold failed.
    has_failed: bool,
    retry_at: Instant,
    has_worked: bool,
}

impl FenceState {
    /// Forgets failures during the last hold.
    pub(super) fn on_hold_started(&mut self) {
        (self.armed, self.blocks_hold, self.has_failed) = (None, false, false);
        if self.has_worked {
            self.retry_at = Instant::default();
        }
    }

    /// The renewed hold doesn't depend on a fence that has failed, so the fence must not block it.
    pub(super) fn on_hold_renewed(&mut self) {
        self.blocks_hold |= self.confirmed.is_some() && self.has_failed;
    }

    /// Returns true if the kernel has a deadline of the current hold.
    pub(super) fn is_armed(&self) -> bool {
        self.armed.is_some()
    }

    /// Returns true if the last attempt to arm it for the current hold failed.
    pub(super) fn has_failed(&self) -> bool {
        self.has_failed
    }

    /// Returns true if the kernel needs the new deadline of the hold: it has a later one, or less
    /// than a third of the hold is left until the one it has.
    fn is_due(&self, current: CurrentHold, now: Instant) -> bool {
        let until = current.hold.until;
        let needs_update =
            |armed: Instant| armed > until || armed < until && now + current.length / 3 >= armed;
        !self.is_pending && now >= self.retry_at && self.armed.is_none_or(needs_update)
    }
}

impl AddressKeeper {
    /// Returns when the kernel should start to block the address, even if this process is dead.
    /// `None` if it should never do so.
    pub fn fence_deadline(&self) -> Option<Instant> {
        self.fence.requested
    }

    /// Returns true if the kernel wouldn't block the address at the end of the current hold.
    pub fn lacks_fence(&self) -> bool {
        self.hold.is_some() && self.fence.has_failed
    }

    /// Returns true if the kernel has not answered the last change of the fence yet.
    pub fn is_awaiting_fence(&self) -> bool {
        self.fence.is_pending
    }

    pub(super) fn arm_fence_if_due(
        &mut self,
        current: CurrentHold,
        now: Instant,
    ) -> Option<KeeperAction> {
        self.fence.is_due(current, now).then(|| self.request_fence(Some(current.hold.until)))
    }

    /// Updates the fence while the address is held.
    pub(super) fn next_fence_action(&mut self, now: Instant) -> Option<KeeperAction> {
        let is_free = self.pending_task.is_none() && !self.fence.is_pending;
        let current = self.hold.filter(|hold| hold.is_held && is_free)?;
        if std::mem::take(&mut self.fence.blocks_hold) {
            return Some(self.request_fence(None));
        }
        self.arm_fence_if_due(current, now)
    }

    /// Clears the fence when the address is gone. This is the last action, because nothing waits
    /// for it.
    ///
    /// If another program has added the same address, it would answer in addition to the next
    /// holder. So the kernel blocks the address until that program removes it, or until this one
    /// ends. A single node has no next holder.
    pub(super) fn next_unfence_action(&mut self, now: Instant) -> Option<KeeperAction> {
        let is_idle = self.hold.is_none()
            && self.ending.is_none()
            && self.pending_task.is_none()
            && !self.fence.is_pending
            && !self.needs_dump;
        let seen = self.seen.filter(|seen| is_idle && !seen.ours)?;
        let must_block =
            seen.foreign && self.config.has_peers && !self.not_configured && self.stop_at.is_none();
        let wanted = self.fence.confirmed.filter(|_| must_block).map(|until| until.min(now));
        (self.fence.confirmed != wanted && now >= self.fence.retry_at)
            .then(|| self.request_fence(wanted))
    }

    /// Updates the fence early, because another address needs an update anyway. From then on, all
    /// addresses are updated together.
    pub fn renew_fence_early(&mut self) {
        let can_update =
            self.pending_task.is_none() && !self.fence.is_pending && !self.fence.blocks_hold;
        let Some(current) = self.hold.filter(|hold| hold.is_held && can_update) else { return };
        if self.fence.armed != Some(current.hold.until) {
            self.request_fence(Some(current.hold.until));
        }
    }

    fn request_fence(&mut self, until: Option<Instant>) -> KeeperAction {
        (self.fence.is_pending, self.fence.requested) = (true, until);
        self.idle_until = Instant::default();
        KeeperAction::WriteFence
    }

    /// Handles the result of a change. An address that didn't wait for one gets to know that the
    /// fence works.
    pub(super) fn on_fence_answer(&mut self, result: Result<Instant, i32>, now: Instant) {
        let fence = &mut self.fence;
        let is_change = std::mem::take(&mut fence.is_pending);
        if is_change && result.is_ok() {
            fence.confirmed = fence.requested.min(result.ok());
            if fence.confirmed.is_none() {
                return; // clearing the fence doesn't prove that arming works again
            }
            (fence.armed, fence.blocks_hold, fence.has_failed) = (fence.confirmed, false, false);
        } else if is_change && std::mem::replace(&mut fence.requested, fence.confirmed).is_some() {
            self.on_arming_failed(now);
        }
        self.fence.retry_at = match result {
            Ok(_) => Instant::default(),
            Err(_) if self.fence.has_worked => now + FENCE_RETRY_INTERVAL,
            Err(_) => now + UNSUPPORTED_FENCE_RETRY_INTERVAL,
        };
        self.fence.has_worked |= result.is_ok();
    }

    /// Shortens a hold that depends on the fence to the deadline that the kernel has.
    ///
    /// It can be renewed when the peers know that there is no fence, and have made longer promises.
    fn on_arming_failed(&mut self, now: Instant) {
        self.fence.has_failed = true;
        let armed = self.fence.armed.take();
        if self.has_long_lifetime {
            self.renew_at = now; // with a short one
        }
        match self.hold.as_mut().filter(|current| current.hold.fenced) {
            Some(current) if current.is_held => {
                current.hold.until = current.hold.until.min(armed.unwrap_or(now))
            }
            Some(_) => {}
            None => self.fence.blocks_hold = self.fence.confirmed.is_some(),
        }
    }

    /// Returns the time of the next change to the fence, if no input comes earlier.
    pub(super) fn next_fence_time(&self) -> Option<Instant> {
        let FenceState { armed, confirmed, retry_at, .. } = self.fence;
        match self.hold {
            // With a quarter left. Normally, a renewal wakes the keeper before.
            Some(current) if current.is_held && armed != Some(current.hold.until) => {
                Some(armed.map_or(retry_at, |armed| (armed - current.length / 4).max(retry_at)))
            }
            None if confirmed.is_some() => Some(retry_at),
            _ => None,
        }
    }
}
