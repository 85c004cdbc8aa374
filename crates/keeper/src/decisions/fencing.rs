//! What the kernel fence has to do with one VIP.
//!
//! The VIP is in the fence before it is added, and until it is gone. While its hold lasts, the
//! timer of its source decides whether it passes.

use super::deadlines::{Protection, TransactionKind};
use super::{VipKeeper, VipPresence};
use crate::messages::{HoldId, HoldSource};
use kube_vip_sys::clock::Instant;

/// How the fence treats a VIP. One without an entry is never blocked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FenceEntry {
    /// The VIP's packets pass while the timer of this source runs. `None`: never.
    pub source: Option<HoldSource>,
    /// Only ARP packets are blocked.
    pub only_arp: bool,
}

/// Why a VIP needs the fence.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Guard {
    #[default]
    Unneeded,
    /// The VIP may be on its interface for this hold.
    Held(HoldSource, HoldId),
    /// The VIP may be there although its hold has expired, or another program has added it.
    Blocked,
}

/// What the kernel's fence has for one VIP.
#[derive(Clone, Copy, Debug, Default)]
pub struct FenceState {
    guard: Guard,
    /// The entry that the kernel has.
    pub current: Option<FenceEntry>,
    /// The entry that the kernel will have after the transaction that is in progress.
    pub next: Option<FenceEntry>,
}

impl VipKeeper {
    /// Returns the VIP's entry in the fence, before and after the current transaction.
    pub const fn fence(&self) -> &FenceState {
        &self.fence
    }

    /// Returns true if the VIP needs the deadline of this source.
    pub fn uses_source(&self, source: HoldSource) -> bool {
        self.hold.is_some_and(|current| current.source == source)
            || matches!(self.fence.guard, Guard::Held(guarded, _) if guarded == source)
    }

    /// Returns true if a transaction of this kind would change the entry.
    pub fn needs_fence_change(&self, kind: TransactionKind) -> bool {
        self.entry_after(kind) != self.fence.current
    }

    /// Chooses the entry for the transaction that begins now.
    pub fn start_fence_change(&mut self, kind: TransactionKind) {
        self.fence.next = self.entry_after(kind);
    }

    /// Handles the end of the transaction that [`Self::start_fence_change`] has prepared.
    pub fn finish_fence_change(&mut self, has_succeeded: bool) {
        if self.fence.current == self.fence.next {
            return;
        }

        if has_succeeded {
            self.fence.current = self.fence.next;
        } else {
            self.fence.next = self.fence.current;
        }
        // End the idle time, because adding or removing the VIP may have waited for this change.
        self.idle_until = Instant::default();
    }

    /// Returns the entry that the VIP should have in the fence after a transaction of this kind.
    fn entry_after(&self, kind: TransactionKind) -> Option<FenceEntry> {
        match kind {
            TransactionKind::Update | TransactionKind::Recreate => self.wanted_entry(),
            TransactionKind::Clear if self.is_held_without_fence() => None,
            TransactionKind::Clear => self.fence.current,
        }
    }

    /// Returns how the fence should treat the VIP now. An entry with a `source` lets packets pass
    /// while that source's timer runs. An entry without a `source` always blocks.
    ///
    /// If another interface has a copy of the VIP, only ARP is blocked. Other machines then can't
    /// find the copy, but it still gets the packets from a load balancer or from local Pods.
    fn wanted_entry(&self) -> Option<FenceEntry> {
        let VipPresence { foreign, has_copy, .. } = self.last_seen;
        let has_ended = self.hold.is_none() || self.ending.is_some();
        let block_arp = FenceEntry { source: None, only_arp: true };

        match self.fence.guard {
            Guard::Held(..) if has_copy && has_ended => Some(block_arp),
            Guard::Held(source, _) => Some(FenceEntry { source: Some(source), only_arp: has_copy }),
            Guard::Blocked => Some(FenceEntry { source: None, only_arp: has_copy }),
            // Don't block a VIP that another program has added, or that is no longer configured.
            Guard::Unneeded if foreign || self.not_configured => None,
            // Block ARP even without a hold, because a copy may appear at any time.
            Guard::Unneeded => Some(block_arp),
        }
    }

    /// Returns true if the fence guards the VIP for a hold whose deadline hasn't passed. The hold
    /// may have been released already.
    pub(super) const fn is_within_deadline(&self) -> bool {
        matches!(self.fence.guard, Guard::Held(..))
    }

    fn is_held_without_fence(&self) -> bool {
        let Guard::Held(source, _) = self.fence.guard else { return false };
        self.limits[source as usize].protection == Protection::Lifetime
    }

    /// Makes the next transaction put the VIP into the fence for this hold.
    pub(super) fn guard_hold(&mut self, source: HoldSource, hold: HoldId) {
        self.fence.guard = Guard::Held(source, hold);
    }

    /// Returns true if the VIP may be added, because the kernel would end it in time even if the
    /// keeper froze ("The kernel enforces the deadline" in docs/safety.md).
    pub(super) fn is_protected(&self, source: HoldSource) -> bool {
        match self.limits[source as usize].protection {
            Protection::Missing => false,
            Protection::Timer => {
                // The kernel has the entry, and no transaction in progress replaces it.
                let wanted = self.wanted_entry();
                self.fence.current == wanted && self.fence.next == wanted
            }
            Protection::Lifetime => true,
        }
    }

    /// Blocks the VIP if its hold has expired. All VIPs of a source share one timer in the fence,
    /// so this VIP would otherwise pass again when the timer is started for a newer hold.
    pub(super) fn block_if_expired(&mut self) {
        if let Guard::Held(source, hold) = self.fence.guard
            && hold <= self.limits[source as usize].expired
        {
            self.fence.guard = Guard::Blocked;
        }
    }

    /// Takes the VIP out of the fence when it is gone.
    ///
    /// If another program has added the same VIP (`is_foreign`), this host would answer in addition
    /// to the next holder. In that case the VIP stays blocked until the other program removes it,
    /// or until kube-vip stops. A node without peers needn't block it, because there is no next
    /// holder.
    pub(super) fn unguard(&mut self, is_foreign: bool) {
        let must_block = is_foreign
            && self.fence.guard != Guard::Unneeded
            && self.config.has_peers
            && !self.not_configured
            && !self.is_stopping;
        self.fence.guard = if must_block { Guard::Blocked } else { Guard::Unneeded };
    }

    /// Returns true if the hold has ended, but the fence still lets the kernel answer ARP requests
    /// for a copy of the VIP on another interface. The VIP's removal has to wait for the fence,
    /// because the next holder may begin as soon as the removal is reported.
    pub(super) fn has_open_copy(&self) -> bool {
        // Waiting is only useful while the fence guards the VIP.
        let is_fenced = self.is_within_deadline() && !self.is_held_without_fence();
        // An entry with a `source` lets packets pass while that source's timer runs.
        let entries = [self.fence.current, self.fence.next];
        let may_pass = entries.iter().flatten().any(|entry| entry.source.is_some());

        self.last_seen.has_copy && self.ending.is_some() && is_fenced && may_pass
    }
}
